//! The integration tests of this crate. They form one binary, because each binary takes seconds to link.
#![allow(clippy::disallowed_methods, reason = "tests use real files and time")]

mod consume;
mod link;

use std::time::Duration;

use aklight_client::ClientConfig;

/// A timeout that a test lets expire at one broker. Another broker must respond within it, even on a busy host.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

fn config(brokers: &[String]) -> ClientConfig {
    let mut config = ClientConfig::new(brokers.to_vec(), "client1");
    // The backoff delays are short enough for a test, and still grow exponentially.
    config.backoff.initial = Duration::from_millis(4);
    config.backoff.max = Duration::from_millis(50);
    config
}
