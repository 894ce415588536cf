//! Work queues on the partitions' logs. The crate `aklight-queue` implements the rules of queues. This module runs them
//! on the partition's leader, reads messages from the disk, and forwards requests between brokers.
//!
//! ```text
//! access ─▶ asking ─┬─ this broker leads ────────────────▶ serving ─▶ desk ─▶ dispatcher ─▶ the partition's log
//!                   └─ another one leads ─▶ peer door ─▶ ──┘   └─ reading: the records of the messages
//! ```
//!
//! This module does not handle sending, because a message is an ordinary record (`writer.rs`). `control/moves.rs`
//! writes dead letters.

mod asking;
mod dispatcher;
mod reading;
mod request;
mod serving;
mod tasks;

pub use asking::{ask, carry};
pub use dispatcher::dispatch;
pub use reading::read;
pub use request::Request;
pub use serving::{serve_peer, write};
pub use tasks::{Task, Tasks};
