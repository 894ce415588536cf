//! The partitions of a broker: their replicas, the order of their records, and the ways to read them.
//!
//! ```text
//! streams    which partitions exist, which topics they hold, and where their replicas are
//! base       immutable files with the records before the log
//! partition  a proxy and an actor for each partition, and the state machine of its Raft group
//! read       subscriptions, scans and queries
//! queues     the leader assigns messages to workers
//! ```
//!
//! A module of this list may import only those above it. The other modules serve all crates of the store.
//!
//! Nothing here checks the permissions of a client, so only the crates of the store may use this crate.

pub mod base;
pub mod blocking;
mod error;
pub mod events;
pub mod grace_period;
pub mod partition;
pub mod queues;
pub mod read;
pub mod stats;
pub mod streams;
pub mod timestamp;

pub use error::{LogGap, StoreError};
