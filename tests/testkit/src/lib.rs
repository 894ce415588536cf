//! Shared test helpers: processes, brokers, clusters, a fake broker, and polling.
//!
//! Functions panic instead of returning errors, because a failure here is a failure of the test. This crate starts
//! brokers as programs and does not depend on the broker's crates, so that the tests of a client build without them.
#![expect(
    clippy::disallowed_methods,
    reason = "runs real processes in real directories"
)]

pub mod batches;
mod broker;
pub mod cluster;
pub mod fake_broker;
pub mod http;
mod line_client;
pub mod process;
mod wait;

pub use broker::{BrokerProcess, broker_command, free_port, free_ports};
pub use line_client::{FetchedRecord, LineClient};
pub use wait::{LONG_TIMEOUT, PollResult, TIMEOUT, until, wait_until, wait_within};

/// Returns how often a test repeats a random experiment: `long` times if `LONG_TESTS` is set, otherwise a fifth of
/// that.
pub fn repetitions(long: u32) -> u32 {
    if std::env::var_os("LONG_TESTS").is_some() {
        long
    } else {
        long.div_ceil(5)
    }
}
