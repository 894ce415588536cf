//! The types and functions that all parts of AKLight share.
//!
//! The modules [`ids`], [`topic`] and [`pattern`] define names, and [`record`] defines stored data. This crate does no
//! I/O, and needs no async runtime.
//!
//! The log (crate `aklight-log`) and Raft (crate `aklight-store`) are deliberately not part of this crate.

pub mod byte_scan;
pub mod clock;
pub mod histogram;
pub mod ids;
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
pub mod record;
pub mod sample;
pub mod series;
pub mod text;
pub mod tls;
pub mod topic;
pub mod tree;
pub mod varint;

pub use ids::{BrokerId, Offset, PartitionId, RaftIndex, Term};
pub use partition_offsets::PartitionOffsets;
pub use pattern::{Pattern, PatternError};
pub use topic::{Topic, TopicError};
