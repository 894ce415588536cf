//! The types and functions that all parts of AKLight share.
//!
//! The modules [`ids`], [`topic`] and [`pattern`] define names, and [`record`] defines stored data. This crate does no
//! I/O, and needs no async runtime.
//!
//! The log (crate `aklight-log`) and Raft (crate `aklight-raft`) are deliberately not part of this crate.

pub mod budget;
pub mod byte_scan;
pub mod clock;
mod float;
pub mod histogram;
pub mod ids;
pub mod json;
mod json_float;
pub mod labels;
pub mod limits;
pub mod matcher;
pub mod metrics;
pub mod mqtt_topic;
mod partition_offsets;
pub mod partitioner;
pub mod pattern;
pub mod queue;
pub mod quota;
pub mod re2;
pub mod record;
pub mod sample;
pub mod series;
pub mod text;
pub mod tls;
pub mod topic;
pub mod tree;
pub mod varint;

/// Makes an `async fn` return a boxed future, which costs one allocation for each call.
///
/// The body of an `async fn` is compiled in every crate that awaits it, with all the async and generic code that it
/// calls. A boxed function that is not generic is compiled once, in its own crate. So a function that other crates
/// await has this attribute, unless it is called for each record. A parameter such as `Record<'_>` needs a
/// named lifetime, which a reference among the parameters must have too.
#[doc(hidden)]
pub use async_recursion::async_recursion as boxed;
pub use ids::{BrokerId, Offset, PartitionId, RaftIndex, Term};
pub use partition_offsets::PartitionOffsets;
pub use pattern::{Pattern, PatternError};
pub use topic::{Topic, TopicError};
