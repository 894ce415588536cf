//! The state of work queues: which messages are waiting, which are held by a worker ("in hand"), and which are moving
//! to another queue. This crate has no log, no clock and no protocol.
//!
//! ```text
//!              take                 done
//!   waiting ─────────▶ in hand ─────────────────────────────▶ done
//!    ▲   ▲              │   │                                  ▲
//!    │   └──── back, ───┘   └─ last attempt ─▶ moving ─ remove ┘
//! delayed   or a timeout         (`move`)
//! ```
//!
//! Every replica of a partition passes its committed records to a [`Table`]. A record is a message, a state change (a
//! [`Fact`]), or a *carried* message: a new copy of an unfinished message, made because retention is about to delete
//! the old record. The leader asks the table which facts to write next ([`Offers`], [`Queue::chores`], [`Arrivals`]).
//! These queries do not change the state; only committed records change it.
//!
//! Timers are the only part of the state that is not replicated. Each replica runs them on its own monotonic clock, and
//! only the leader's timers have an effect.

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
