//! Checks and heartbeats: what their settings mean, what is recorded of them, and which state follows from that.
//!
//! ```text
//!  CheckSetting ─┬─▶ Probe ──(an agent runs it)──▶ ProbeResult ─┬─▶ CheckStatus ─▶ views, alerts
//!                └─▶ Heartbeat ◀─(a job calls it)─ Ping ────────┘
//! ```
//!
//! Invariant: this crate does no I/O, and reads no clock. A state depends only on the setting, the newest records and
//! the time, so no restart changes it.

pub mod heartbeat;
pub mod probe;
pub mod result;
pub mod schedule;
mod setting;
pub mod status;

pub use setting::validate;
