//! The state of work queues: which messages are ready, which are in flight, and which are moving to another queue. This
//! crate does no I/O and reads no clock.
//!
//! ```text
//!             assign                 ack
//!    ready ──────────▶ in flight ───────────────────────────▶ done
//!    ▲   ▲              │   │                                  ▲
//!    │   └──── nack ────┘   └─ last attempt ─▶ moving ─ remove ┘
//! delayed   or a timeout         (`move`)
//! ```
//!
//! Every replica of a partition passes its committed records to a [`QueueTable`]. A record is a message or a state
//! change (a [`QueueEvent`]). The leader queries the table for the events to write next ([`MessageSelector`],
//! [`Queue::maintenance_events`], [`EarlyAssigner`]). These queries do not change the state; only committed records
//! change it.
//!
//! Timers are the only part of the state that is not replicated. Each replica runs them on its own monotonic clock, and
//! only the leader's timers have an effect.

mod dedup;
mod early_assign;
mod event;
mod failures;
mod message;
mod queue;
mod range;
mod range_index;
mod select;
mod table;

pub use early_assign::EarlyAssigner;
pub use event::{IdRange, QueueEvent, RemovalReason};
pub use message::{QueueTopic, SendOptions, moved_headers, size};
pub use queue::{MessageSlice, PeekedSlice, Queue};
pub use range::{ClockReading, MessageMove};
pub use select::{GroupDelivery, MessageSelector};
pub use table::{CHECKPOINT_BYTES_MAX, DEDUP_BYTES, QUEUES_MAX, QueueTable};

#[cfg(test)]
mod tests;
