//! Shows the log to the SQL engine as a folder of immutable files.
//!
//! A file is a [`Piece`]: the records of some topics in a range of offsets of one partition. Its path encodes all
//! of this, so a worker needs only the path to read it. [`LogStore`] reads pieces. [`Snapshot`] fixes the offsets of a
//! run and cuts them into pieces. [`TopicTable`] is a table over pieces, and [`builtin`] defines the tables of metrics,
//! events and alerts. `narrow` uses the filters of a query to reduce the topics and offsets that are read.

pub mod builtin;
mod narrow;
mod piece;
mod snapshot;
mod store;
mod table;

pub use piece::{Piece, Shape};
pub use snapshot::{Snapshot, Window};
pub use store::{LOG_URL, LogStore};
pub use table::{Encoding, TopicTable};
