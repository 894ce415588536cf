//! The content of a Raft group's log entries, and the types that openraft uses for them.

use std::fmt;

use aklight_common::Offset;
use aklight_common::record::Body;
use aklight_log::BatchKind;
use bytes::Bytes;

/// The content of a new entry that is proposed to a Raft group. It becomes one entry of the group's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    /// What `body` holds, such as records or a command.
    pub kind: BatchKind,
    /// The records, or a command that changes the cluster's metadata.
    pub body: Body,
    /// The offset of the first record, if it is already known. Otherwise the offset is looked up in the log when the
    /// entry is applied.
    pub base_offset: Option<Offset>,
}

impl Proposal {
    /// Creates a proposal for a batch of records.
    #[must_use]
    pub const fn records(body: Body) -> Self {
        Self { kind: BatchKind::Records, body, base_offset: None }
    }

    /// Creates a proposal for a command that changes the cluster's metadata. Unlike a record, a command does
    /// not get an offset.
    #[must_use]
    pub fn command(bytes: Bytes, time_us: u64) -> Self {
        let body = Body { first_time_us: time_us, last_time_us: time_us, ..Body::other(bytes) };
        Self { kind: BatchKind::Command, body, base_offset: None }
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Body { records, bytes, .. } = &self.body;
        write!(f, "{:?} of {records} records, {} bytes", self.kind, bytes.len())
    }
}

/// The answer to the caller that proposed an entry, once the entry is committed and applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Applied {
    /// The offset of the entry's first record. For an entry without records, the offset of the next record.
    pub base_offset: Offset,
}

impl fmt::Display for Applied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "applied at offset {}", self.base_offset)
    }
}

openraft::declare_raft_types!(
    /// The types that openraft uses here. Leader ids are those of standard Raft: a term has at most one leader, so the
    /// term is enough to identify the leader that wrote a log entry.
    pub(super) Types:
        D = Proposal,
        R = Applied,
        NodeId = u64,
        Node = openraft::BasicNode,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
);

pub(super) use openraft::type_config::alias;

pub(super) type LogId = alias::LogIdOf<Types>;
pub(super) type Entry = alias::EntryOf<Types>;
pub(super) type Payload = alias::PayloadOf<Types>;
pub(super) type Vote = alias::VoteOf<Types>;
pub(super) type StoredMembership = alias::StoredMembershipOf<Types>;
pub(super) type Membership = openraft::Membership<u64, openraft::BasicNode>;
pub(super) type SnapshotMeta = alias::SnapshotMetaOf<Types>;
pub(super) type Snapshot = alias::SnapshotOf<Types, Bytes>;

/// Creates a log id from its parts.
pub(super) fn log_id(term: u64, index: u64) -> LogId {
    LogId { leader_id: openraft::vote::leader_id_std::CommittedLeaderId::new(term), index }
}

/// The reason why a proposed entry was not confirmed as committed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The group has no leader, or another broker leads it. The entry was not appended and never will be.
    #[error("no broker leads this group at the moment")]
    NoLeader,
    /// The leader's disk is nearly full. The entry was not appended.
    #[error("{0}")]
    NoRoom(String),
    /// The leader changed. It is not known whether the entry is stored.
    #[error("the result is not known: {0}")]
    Unknown(String),
    /// The group stopped. Only a restart shows whether the entry is stored.
    #[error("the log accepts no more writes until the broker is restarted: {0}")]
    Stopped(String),
}
