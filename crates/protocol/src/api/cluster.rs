//! The response to `GET /cluster`.
//!
//! Unknown fields are ignored, and missing fields are treated as empty. So a client also works with a broker of
//! another version.

use serde::{Deserialize, Serialize};

/// The cluster, as one of its brokers sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct ClusterView {
    /// The cluster's name: the first digits of its id. Only the cluster's brokers know the whole id.
    pub cluster: String,
    /// The broker that replied.
    pub reported_by: u64,
    /// The version of the broker that replied.
    pub version: String,
    /// The brokers in the order of their ids, including those that are expected to join.
    pub brokers: Vec<BrokerView>,
    /// The Raft group of the metadata, followed by those of the partitions.
    pub groups: Vec<RaftGroupView>,
}

impl ClusterView {
    /// Whether more than half of the metadata's voters are alive.
    #[must_use]
    pub fn has_majority(&self) -> bool {
        let voters = self.brokers.iter().filter(|broker| broker.voter);
        let alive = voters
            .clone()
            .filter(|broker| broker.state == BrokerState::Alive);
        2 * alive.count() > voters.count()
    }

    /// Returns the partitions that lack a replica.
    pub fn under_replicated(&self) -> impl Iterator<Item = &RaftGroupView> {
        self.groups
            .iter()
            .filter(|group| group.under_replicated && group.group != "metadata")
    }

    /// Returns the partitions whose replicas are being moved.
    pub fn reassigning(&self) -> impl Iterator<Item = &RaftGroupView> {
        self.groups
            .iter()
            .filter(|group| group.reassignment_percent.is_some())
    }

    /// Names the partitions that lack a replica in a sentence, if there are any.
    #[must_use]
    pub fn describe_under_replicated(&self) -> Option<String> {
        let mut groups = self.under_replicated();
        let first = groups.next()?;
        let stream = first
            .stream
            .as_ref()
            .map(|name| format!(" of the stream {name}"))
            .unwrap_or_default();
        Some(match groups.count() {
            0 => format!("{}{stream} is under-replicated", first.group),
            count => format!(
                "{}{stream} and {count} more are under-replicated",
                first.group
            ),
        })
    }
}

/// A broker.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct BrokerView {
    /// The id of the broker.
    pub id: u64,
    /// The broker's address for clients; empty until the broker has announced it.
    pub address: String,
    /// The broker's address for other brokers.
    pub peer: String,
    /// The broker's address for HTTP.
    pub http: String,
    /// Whether the broker replies.
    pub state: BrokerState,
    /// Whether the broker votes in the Raft group of the metadata.
    pub voter: bool,
    /// The broker's `--rack`; empty if it has none.
    pub rack: String,
    /// Whether the broker's replicas are being moved to other brokers, after which it is removed.
    pub decommissioning: bool,
    /// The size of the broker's records on disk in bytes, if the broker has reported it.
    pub disk_bytes: Option<u64>,
    /// The fault that a test injected into the broker. Null if the broker has no fault or does not reply.
    pub fault: Option<String>,
}

/// Whether a broker replies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum BrokerState {
    /// The broker replies.
    Alive,
    /// The broker does not reply.
    Dead,
    /// The broker was added, but has not joined yet.
    Expected,
    /// A state that only a later release knows. Brokers never send this value.
    #[default]
    #[serde(other)]
    Unknown,
}

impl BrokerState {
    /// Returns the state as it is written in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Dead => "dead",
            Self::Expected => "expected",
            Self::Unknown => "unknown",
        }
    }
}

/// A Raft group (a partition or the metadata), as its leader knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = GroupView))]
#[serde(default)]
pub struct RaftGroupView {
    /// The name of the group: `metadata`, or `partition` and its number.
    pub group: String,
    /// The stream that the partition belongs to. It is missing for the metadata.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stream: Option<String>,
    /// The broker that leads.
    pub leader: Option<u64>,
    /// The current Raft term.
    pub term: u64,
    /// The brokers that vote.
    pub voters: Vec<u64>,
    /// The brokers that receive all entries but do not vote.
    pub learners: Vec<u64>,
    /// Whether fewer complete replicas are on live brokers than the replication factor requires.
    pub under_replicated: bool,
    /// The brokers that have the replicas when the current reassignment is complete; empty if there is none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub target_replicas: Vec<u64>,
    /// How much of the partition the new replicas of a reassignment have received, in percent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reassignment_percent: Option<u8>,
    /// The index of the last committed entry.
    pub committed: Option<u64>,
    /// The log start offset.
    pub start: u64,
    /// The high watermark: the offset after the last record that readers may see.
    pub end: u64,
    /// The replicas of the group's log; empty if no leader has reported them.
    pub replicas: Vec<ReplicaView>,
}

/// A broker's replica of a Raft group's log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct ReplicaView {
    /// The broker that has the replica.
    pub broker: u64,
    /// The index of the last entry in the replica, as far as the leader knows.
    pub last: Option<u64>,
    /// The number of entries that the leader has and this replica lacks.
    pub lag: u64,
}
