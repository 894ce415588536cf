//! The workload with streams. An administrator creates, changes and deletes streams, while producers and consumers use
//! their topics. Another producer writes values and tombstones to a compacted stream.
//!
//! The test harness creates the compacted stream and registers the [`CONSUMERS`] before the first record is sent.

mod admin;
mod consumer;
mod producer;

pub use admin::{StreamAdmin, StreamChange, StreamRequest, administer, list_streams};
pub use consumer::{CONSUMERS, StreamConsumerSpec, consume};
pub use producer::{PRODUCERS, StreamProducerSpec, produce};

/// The topics whose stream changes.
pub const TOPICS: [&str; 5] = ["s/a/1", "s/a/2", "s/b/1", "s/b/2", "s/c"];

/// The claims of the administrator's streams. They are nested up to three deep, and the first matches all [`TOPICS`].
pub const CLAIMS: [&str; 6] = ["s/#", "s/a/#", "s/a/1", "s/b/+", "s/b/2", "s/c"];

/// The name of the compacted stream, which is also its only topic.
pub const COMPACTED: &str = "table";

/// The payload of the records with which an audit tests a partition. They are not reported to the oracle.
pub const PROBE_PAYLOAD: &[u8] = b"probe";
