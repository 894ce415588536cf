//! Exposes the log to the SQL engine as a directory of immutable files.
//!
//! A file is a [`LogSplit`]: the records of some topics in a range of offsets of one partition, or their
//! samples in a range of times of the series store. Its path encodes all of
//! this, so a worker needs only the path to read it. [`LogStore`] reads splits. [`LogSnapshot`] fixes the offsets of a
//! run and divides them into splits. [`TopicTable`] is a table over splits, and [`builtin`] defines the tables of
//! metrics, events and alerts. `pushdown` uses the filters of a query to reduce the topics and offsets that are read.

pub mod builtin;
mod pushdown;
mod snapshot;
mod split;
mod store;
mod table;

pub use snapshot::{LogSnapshot, OffsetWindow, PartitionScan, RecordScope};
pub use split::{FramedRecord, LineFormat, LogSplit, SplitRange};
pub use store::{LOG_URL, LogStore};
pub use table::{PayloadFormat, TopicTable};
