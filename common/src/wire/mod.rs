//! The line protocol, version 1, between a broker and its clients.
//!
//! [`mod@line`] splits a stream of bytes into lines, [`escape`] replaces the four bytes that a field
//! must not hold, [`command`] has the commands of clients and [`reply`] the replies of brokers. None of
//! these modules does I/O: they only convert between bytes and values.
//!
//! Decoding borrows from the line and allocates only if a field holds an escape.

pub mod command;
mod error;
pub mod escape;
mod field;
mod headers;
pub mod line;
mod lines;
pub mod reply;

pub use command::{Command, ProducerMode, With};
pub use error::{ErrorCode, WireError};
pub use line::{Line, LineCutter, Lines};
pub use lines::{AckLines, MessageLines};
pub use reply::{Reply, put_task};
