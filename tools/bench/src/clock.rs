//! The bench's clock: nanoseconds since the first call.
//!
//! This is the only module of the bench that reads the system's clock. Other crates of AKLight use a clock that tests
//! can replace. The bench does not, because it measures real time.

use std::sync::OnceLock;
use std::time::Instant;

pub const SECOND_NS: u64 = 1_000_000_000;

/// Returns the nanoseconds since the first call; monotonic.
pub fn now_ns() -> u64 {
    static FIRST: OnceLock<Instant> = OnceLock::new();
    let since = FIRST.get_or_init(Instant::now).elapsed();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

/// Returns the seconds that have passed since `begin_ns`, an earlier result of `now_ns`.
pub fn seconds_since(begin_ns: u64) -> f64 {
    seconds(now_ns().saturating_sub(begin_ns))
}

#[expect(
    clippy::cast_precision_loss,
    reason = "a span of a run is far below 2^53 ns"
)]
pub fn seconds(ns: u64) -> f64 {
    ns as f64 / SECOND_NS as f64
}
