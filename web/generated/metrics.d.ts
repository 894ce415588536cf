// The broker generates metrics.js in crates/http/src/assets.rs.

/** The descriptions of the container metrics. */
export const METRICS: { name: string; title: string; short: string; unit: string; directions: string[] }[];
