//! The line protocol, version 1, between a broker and its clients.
//!
//! [`line_decoder`] splits a stream of bytes into lines, [`escape`] replaces the four bytes that a field
//! must not contain, [`command`] has the commands of clients, [`batch`] compresses them, and [`reply`] has the replies
//! of brokers. None of these modules does I/O: they only convert between bytes and values.
//!
//! Decoding borrows from the line and allocates only if a field holds an escape.

pub mod batch;
pub mod command;
mod error;
pub mod escape;
mod field;
mod headers;
pub mod line_decoder;
mod line_encoder;
pub mod reply;

pub use command::{
    Command, HISTORY_PAGE_BYTES, HistoryCursor, HistoryScope, ProduceOptions, ProducerMode,
};
pub use error::{BROKER_STARTING, ErrorCode, WireError, format_resume_offset, parse_resume_offset};
pub use line_decoder::{Line, LineDecoder, Lines};
pub use line_encoder::{AckLineEncoder, MessageLineEncoder};
pub use reply::{Reply, put_task};
