//! The types and functions that all parts of AKLight share.
//!
//! The modules [`ids`], [`topic`] and [`pattern`] define names, [`record`] defines stored data, and
//! [`wire`] defines the protocol on a socket. This crate decides nothing about storage. It needs no
//! async runtime unless a program uses the async clients.
//!
//! The log (crate `aklight-log`) and Raft (crate `aklight-store`) are deliberately not part of this crate.

pub mod byte_scan;
pub mod clock;
pub mod ids;
pub mod limits;
pub mod matcher;
pub mod metrics;
pub mod partitioner;
pub mod pattern;
pub mod queue;
pub mod record;
mod renamed_field;
pub mod series;
pub mod text;
pub mod tls;
pub mod topic;
pub mod tree;

pub use ids::{BrokerId, Offset, PartitionId, RaftIndex, Term};
pub use pattern::{Pattern, PatternError};
pub use topic::{Topic, TopicError};
