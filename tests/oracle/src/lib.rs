//! Checks the guarantees of AKLight against a history of what clients saw.
//!
//! A test harness injects faults into a cluster, simulated or real. It reports each action of a client and each reply
//! to an [`Oracle`] as an [`Event`], in the order in which they happened. In the end it also reports the contents of
//! every replica. The oracle returns the [`Violation`]s: the guarantees of the protocol that this history breaks.
//!
//! ```text
//! Event ──▶ Oracle ──▶ each invariant (one file each in `invariants`) ──▶ Violation
//!                └──▶ EventHistory: what was sent, and what was observed at each offset
//! ```
//!
//! The oracle uses no clock, disk or network, so a test can make up a history. A record takes about 32 bytes of memory,
//! and one more bit for each consumer that gets it, so the history of an hour fits into memory.
//!
//! The harness must give each record a unique number and write that number into the payload. It must
//! report an outcome as unknown exactly when it cannot determine whether the record was stored.
//!
//! The messages of work queues have events of their own ([`QueueClientEvent`]), and take about 500 bytes each.
//! A workload that changes streams has an oracle of its own ([`StreamOracle`]).

mod event;
mod history;
mod invariants;
mod messages;
mod offset_maps;
mod oracle;
mod queue_event;
mod streams;
mod violation;

pub use event::{Event, ObservedRecord, ProduceOutcome, ProducerSequence, RecordId};
use history::EventHistory;
pub use history::RecordCounts;
pub use messages::QueueCounts;
pub use oracle::{Oracle, TimeLimits};
pub use queue_event::{QueueClientEvent, ReceivedMessage};
pub use streams::{RecordKind, StoredRecord, StreamEvent, StreamOracle};
pub use violation::{Rule, Violation};
