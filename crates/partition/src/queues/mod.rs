//! Work queues on the partitions' logs. The crate `aklight-queue` implements the rules of queues. This module runs them
//! on the partition's leader, reads messages from the disk, and forwards requests between brokers.
//!
//! ```text
//! handle ─▶ client ─┬─ this broker leads ───────────────▶ handler ─▶ queues ─▶ dispatcher ─▶ the partition's log
//!                   └─ another one leads ─▶ peer RPC ─▶ ──┘   └─ read: the records of the messages
//! ```
//!
//! This module does not handle sending, because a message is an ordinary record (`writer.rs`). `control/dead_letter.rs`
//! writes dead letters.

mod client;
mod dispatcher;
mod handler;
mod read;
mod request;

pub use client::send_to_leader;
pub use dispatcher::dispatch;
pub use handler::{serve_peer, write};
pub use read::{read, read_available};
pub use request::{DeliveredMessage, DeliveredMessages, QueueRequest};
