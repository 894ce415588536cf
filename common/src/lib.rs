//! The types and functions that all parts of AKLight share.
//!
//! The modules [`ids`], [`topic`] and [`pattern`] define names, [`record`] defines stored data, and
//! [`wire`] defines the protocol on a socket. This crate decides nothing about storage. It needs no
//! async runtime unless a program uses the async clients.
//!
//! The log (crate `aklight-log`) and Raft (crate `aklight-store`) are deliberately not part of this crate.

pub mod atomic_file;
mod byte_scan;
#[cfg(feature = "client")]
pub mod client;
pub mod clock;
pub mod file_mode;
pub mod ids;
#[cfg(feature = "client")]
pub mod jobs;
pub mod limits;
pub mod logging;
pub mod matcher;
pub mod metrics;
pub mod partitioner;
pub mod pattern;
pub mod ports;
pub mod queue;
pub mod record;
#[cfg(feature = "client")]
pub mod series;
pub mod settings;
pub mod text;
pub mod tls;
pub mod topic;
pub mod tree;
pub mod wire;
pub mod worker;

pub use ids::{BrokerId, Offset, PartitionId, RaftIndex, Term};
pub use pattern::{Pattern, PatternError};
pub use topic::{Topic, TopicError};
