// The broker generates settings.js in crates/http/src/assets.rs.

/** The shell command that runs `aklight` on the broker's host. */
export const CLI: string;
