//! The content of a Raft group's log entries, and the types that openraft uses for them.

use std::fmt;

use aklight_common::Offset;
use aklight_common::record::RecordBatch;
use aklight_log::BatchKind;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The content of a new entry that is proposed to a Raft group. It becomes one entry of the group's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    pub(crate) kind: BatchKind,
    /// The records, or a command that changes the cluster's metadata.
    pub body: RecordBatch,
    /// The offset of the first record, if it is already known. Otherwise the offset is looked up in the log when the
    /// entry is applied.
    pub(crate) base_offset: Option<Offset>,
}

impl Proposal {
    /// Proposes records, whose offsets the log assigns.
    pub const fn records(body: RecordBatch) -> Self {
        Self {
            kind: BatchKind::Records,
            body,
            base_offset: None,
        }
    }

    /// Creates a proposal for a command that changes the cluster's metadata. Unlike a record, a command does
    /// not get an offset.
    pub fn command(bytes: Bytes, time_us: u64) -> Self {
        let body = RecordBatch {
            first_time_us: time_us,
            last_time_us: time_us,
            ..RecordBatch::opaque(bytes)
        };
        Self {
            kind: BatchKind::Command,
            body,
            base_offset: None,
        }
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RecordBatch { records, bytes, .. } = &self.body;
        write!(
            f,
            "{:?} of {records} records, {} bytes",
            self.kind,
            bytes.len()
        )
    }
}

/// The response to the caller that proposed an entry, once the entry is committed and applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppliedEntry {
    /// The offset of the entry's first record. For an entry without records, the offset of the next record.
    pub base_offset: Offset,
}

impl fmt::Display for AppliedEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "applied at offset {}", self.base_offset)
    }
}

openraft::declare_raft_types!(
    /// The types that openraft uses here. Leader ids are those of standard Raft: a term has at most one leader, so the
    /// term is enough to identify the leader that wrote a log entry.
    pub(crate) RaftTypes:
        D = Proposal,
        R = AppliedEntry,
        NodeId = u64,
        Node = openraft::BasicNode,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
);

pub(crate) use openraft::type_config::alias;

pub(crate) type LogId = alias::LogIdOf<RaftTypes>;
pub(crate) type Entry = alias::EntryOf<RaftTypes>;
pub(crate) type Payload = alias::PayloadOf<RaftTypes>;
pub(crate) type Vote = alias::VoteOf<RaftTypes>;
pub(crate) type StoredMembership = alias::StoredMembershipOf<RaftTypes>;
pub(crate) type Membership = openraft::Membership<u64, openraft::BasicNode>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<RaftTypes>;
pub(crate) type Snapshot = alias::SnapshotOf<RaftTypes, Bytes>;

pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    LogId {
        leader_id: openraft::vote::leader_id_std::CommittedLeaderId::new(term),
        index,
    }
}

/// Identifies an entry of a group's log. The order is that in which Raft compares logs: by term, and then by index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "(u64, u64)", into = "(u64, u64)")]
pub struct EntryId {
    /// The term of the leader that wrote the entry.
    pub term: u64,
    /// The index of the entry.
    pub index: u64,
}

impl EntryId {
    pub(crate) fn from_log_id(id: LogId) -> Self {
        Self {
            term: id.leader_id.term,
            index: id.index,
        }
    }

    pub(crate) fn to_log_id(self) -> LogId {
        log_id(self.term, self.index)
    }
}

impl From<(u64, u64)> for EntryId {
    fn from((term, index): (u64, u64)) -> Self {
        Self { term, index }
    }
}

impl From<EntryId> for (u64, u64) {
    fn from(id: EntryId) -> Self {
        (id.term, id.index)
    }
}

/// The reason why a proposed entry was not confirmed as committed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The group has no leader, or another broker leads it. The entry was not appended and never will be.
    #[error("no broker leads this group")]
    NoLeader,
    /// The leader's disk is nearly full. The entry was not appended.
    #[error("{0}")]
    DiskFull(String),
    /// The leader changed. It is not known whether the entry is stored.
    #[error("the result is not known: {0}")]
    Unknown(String),
    /// The group stopped. Only a restart shows whether the entry is stored.
    #[error("the log accepts no more writes until the broker is restarted: {0}")]
    Stopped(String),
}
