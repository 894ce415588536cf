//! Raft on the segmented log. Only this crate uses openraft.
//!
//! A [`RaftGroup`] is one replicated log: that of a partition, or that of the metadata. Its Raft log *is* the segmented
//! log of crate `aklight-log` (`log_store`). Committed entries are passed in order and once to a
//! [`ReplicatedStateMachine`] (`state_machine`). No type of openraft is visible outside this crate.
//!
//! ```text
//! Proposal ──propose──▶ openraft ──append──▶ Log (fsync) ──commit──▶ state machine ──▶ AppliedEntry
//! ```
//!
//! Invariant: applied ≤ committed ≤ the log's end. A majority of the brokers has acknowledged each committed entry, but
//! this broker may not have synced it yet.
//!
//! If this broker has the only replica of a group, the group runs without openraft (`single_replica`), on the same
//! files.
//!
//! Other brokers are reached through [`Peers`] over a [`PeerTransport`] that carries opaque bytes (`transport`,
//! `wire`). `network` sends openraft's messages and `inbound` receives them. `group::leader_rpc` handles the requests
//! that any broker sends to the leader. `members` manages which brokers have replicas, and `role` tracks which broker
//! leads. `snapshot_files` fetches the files that a snapshot names, and `group::files` serves them.
//! `group::quiescence` stops the heartbeats of idle groups. `campaign_limiter` paces the elections of thousands of
//! groups.
//!
//! Values from another broker are checked in two places: `wire` refuses those that are invalid by themselves, and
//! `term_validator` refuses terms that cannot have been reached yet.

mod backup;
pub mod blocking;
mod campaign_limiter;
mod codec;
mod consensus;
mod election_timeout;
mod error;
mod group;
mod inbound;
mod log_store;
mod members;
mod network;
pub mod peer_message;
mod peers;
mod role;
mod single_replica;
mod snapshot_files;
mod state_machine;
mod term_validator;
mod transport;
mod types;
mod wire;

pub use backup::LogRestorer;
pub use campaign_limiter::CampaignLimiter;
pub use election_timeout::ElectionTimeout;
pub use error::{GroupError, unsupported_format_error};
pub use group::quiescence::confirm_current;
pub use group::{BootstrapMode, GroupConfig, GroupHealth, RaftGroup};
pub use inbound::committed_entries;
pub use log_store::{committed_hint, committed_index};
pub use members::{GroupMembers, RaftGroupState};
pub use peers::Peers;
pub use role::Role;
pub use snapshot_files::{
    BASE_FILE_SUFFIX, PARTIAL_SUFFIX, QUARANTINE_SUFFIX, SnapshotFile, fetch_snapshot_files,
};
pub use state_machine::{CommittedEntry, ReplicatedStateMachine};
pub use state_machine::{end_of_snapshot, state_of_checkpoint};
pub use transport::{
    Envelope, GroupId, MESSAGE_BYTES_MAX, NoPeers, Peer, PeerError, PeerHandler, PeerTransport,
    ResponseStream, RpcKind, RpcLane, WIRE_VERSION,
};
pub use types::{AppliedEntry, EntryId, Proposal, ProposeError};
pub use wire::decode_entries;

#[cfg(test)]
mod tests;
