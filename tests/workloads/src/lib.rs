//! The clients that both the simulator and `aklight-chaos` run: producers, consumers, the senders and workers of
//! [`queues`], the clients of [`streams`], and the steps of the final [`audit`].
//!
//! They speak the line protocol without the client library, because the oracle must see every response and every lost
//! connection. They reach brokers, the clock and the oracle only through a [`ClientHarness`], and spawn no tasks.
//!
//! A simulated run depends on the order in which a client draws random numbers, writes and waits. A change to that
//! order changes the run of every seed.

pub mod audit;
mod connection;
pub mod consumer;
mod harness;
pub mod producer;
pub mod queues;
pub mod rng;
pub mod streams;

use std::str::FromStr;

pub use connection::{
    Connection, ConnectionError, ConnectionInfo, FetchResult, OffsetRange, PADDING,
};
pub use harness::{ClientHarness, EventRecorder, RunPhase};

/// The number of different record keys, not counting the empty key.
pub const KEYS: u32 = 12;

/// The id that stands for a key that no client has sent.
pub const UNKNOWN_KEY: u32 = u32::MAX;

/// The number that stands for a payload that no client has sent.
pub const UNKNOWN_PAYLOAD: u64 = u64::MAX;

/// Returns the record key with the id `key`, such as `k7`. Id 0 stands for the empty key.
pub fn key_name(key: u32) -> String {
    if key == 0 {
        String::new()
    } else {
        format!("k{key}")
    }
}

/// Reverses [`key_name`]. Returns `None` for any other key.
pub fn parse_key(name: &[u8]) -> Option<u32> {
    if name.is_empty() {
        return Some(0);
    }
    str::from_utf8(name).ok()?.strip_prefix('k')?.parse().ok()
}

/// Returns the number that follows `prefix` in `name`, or `fallback` if the name does not have that form.
pub fn parse_number<T: FromStr>(name: &[u8], prefix: &str, fallback: T) -> T {
    str::from_utf8(name)
        .ok()
        .and_then(|name| name.strip_prefix(prefix)?.parse().ok())
        .unwrap_or(fallback)
}
