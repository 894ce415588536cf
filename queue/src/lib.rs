//! The state of work queues: which messages wait, which a worker holds, and which are on their way to another queue.
//! This crate has no log, no clock and no protocol.
//!
//! ```text
//!              take                 done
//!   waiting ─────────▶ in hand ─────────────────────────────▶ done
//!    ▲   ▲              │   │                                  ▲
//!    │   └──── back, ───┘   └─ last attempt ─▶ moving ─ remove ┘
//! delayed   or a timeout         (`move`)
//! ```
//!
//! Every copy of a partition passes its committed records to a [`Table`]. A record is a message, a [`Fact`] about
//! messages, or a message that retention has written again. The leader asks the table which facts to write next
//! ([`Offers`], [`Queue::chores`], [`Arrivals`]). These questions change nothing: only committed records do.
//!
//! Timers are the one part of the state that is not replicated. Each copy counts them on its own monotonic clock, and
//! only those of the leader have an effect.

mod arrivals;
mod dedup;
mod fact;
mod history;
mod message;
mod offers;
mod queue;
mod run;
mod runs;
mod table;

pub use arrivals::Arrivals;
pub use fact::{Fact, Ids, Removal};
pub use message::{Options, Topic, carried_headers, moved_headers, original, size};
pub use offers::Offers;
pub use queue::{Piece, Queue};
pub use run::{Moment, Move};
pub use table::Table;

#[cfg(test)]
mod tests;
