//! Raft on the segmented log. Only this folder uses openraft.
//!
//! A [`Group`] is one replicated log: that of a partition, or that of the metadata. Its Raft log *is* the segmented log
//! of crate `aklight-log` (`log_store`). Committed entries are passed in order and once to a [`Machine`]
//! (`state_machine`). No type of openraft is visible outside this folder.
//!
//! ```text
//! Proposal ──propose──▶ openraft ──append──▶ Log (fsync) ──commit──▶ Machine::apply ──▶ Applied
//! ```
//!
//! Invariant: applied ≤ committed ≤ the log's end. A majority of the brokers has acknowledged each committed entry, but
//! this broker may not have synced it yet.
//!
//! If this broker has the only copy of a group, the group runs without openraft (`alone`), on the same files.
//!
//! Other brokers are reached through [`Peers`] over a [`PeerTransport`] that carries opaque bytes (`transport`,
//! `wire`). `network` sends openraft's messages and `inbound` receives them. `asking` handles the requests that any
//! broker sends to the leader. `members` manages which brokers have copies, and `role` tracks which broker leads.
//! Values from another broker are checked in two places: `wire` refuses those that are invalid by themselves, and
//! `terms` refuses terms that cannot have been reached yet.

mod alone;
mod asking;
mod codec;
mod core;
mod error;
mod group;
mod inbound;
mod log_store;
mod machine;
mod members;
mod network;
mod peers;
mod questions;
mod role;
mod state_machine;
mod terms;
mod transport;
mod types;
mod wire;

pub use error::{GroupError, too_new};
pub use group::{Begin, Group, GroupConfig, GroupStatus};
pub use inbound::committed_entries;
pub use log_store::{committed_hint, committed_index};
pub use machine::{Committed, Machine};
#[cfg(test)]
pub use members::Members;
pub use members::View;
pub use peers::Peers;
pub use role::Role;
pub(crate) use state_machine::{end_of_snapshot, off_the_runtime, state_of_checkpoint};
pub use transport::{
    Answers, Envelope, GroupId, Kind, Lane, MESSAGE_BYTES_MAX, NoPeers, Peer, PeerError,
    PeerHandler, PeerTransport, WIRE_VERSION,
};
pub use types::{Applied, Proposal, ProposeError};
pub use wire::decode_entries;

#[cfg(test)]
mod tests;
