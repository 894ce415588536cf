//! Messages between brokers: envelopes that a [`PeerTransport`] carries and a [`PeerHandler`] receives.
//!
//! A message between brokers is an [`Envelope`]: its sender and receiver, its cluster and group, its kind, and bytes.
//! The transport (gRPC, or a simulated network) only needs to know where to deliver it. The receiver first checks every
//! field of the envelope, because a message that reaches the wrong broker, or a broker of another cluster, must have no
//! effect.
//!
//! ```text
//! RaftGroup, Partition, … ──Envelope──▶ PeerTransport ~~~ network ~~~▶ PeerHandler ──▶ RaftGroup, …
//! ```
//!
//! Versions: a broker of version N understands N - 1 and N + 1. New fields are only ever added at the end of a body,
//! and a reader ignores the bytes after the fields that it knows.

use std::time::Duration;

use aklight_common::{BrokerId, PartitionId};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use futures_util::stream::BoxStream;
use serde::{Deserialize, Serialize};

/// The version of the messages between brokers. A broker refuses all messages of another version.
pub const WIRE_VERSION: u32 = 20;

/// The maximum size of a message's body in bytes. A replication message usually takes at most a little more
/// than 1 MiB, headers included. The limit is much higher because a single record may be as long as the
/// longest line of the protocol, 64 MiB.
pub const MESSAGE_BYTES_MAX: usize = 72 << 20;

/// The kind of a message. It decides which connection carries the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u32)]
pub enum RpcKind {
    /// Raft: AppendEntries. A message without entries only carries the commit index.
    Append = 1,
    /// Raft: RequestVote.
    Vote = 2,
    /// Raft: a pre-vote request.
    PreVote = 3,
    /// Raft: InstallSnapshot.
    Snapshot = 4,
    /// Raft: a leadership transfer to the receiver.
    TransferLeader = 5,
    /// Records that a broker forwards, in order, to the leader of their partition.
    Produce = 6,
    /// A command for the leader of the Raft group that stores the cluster's metadata.
    Command = 7,
    /// ReadIndex: fetches the commit index from a group's leader.
    Barrier = 8,
    /// Identifies a broker and its cluster.
    Handshake = 9,
    /// Makes a broker an initial member of a new cluster.
    Bootstrap = 10,
    /// Fetches committed entries of a Raft group's log, to repair a corrupt replica of it.
    FetchEntries = 11,
    /// Fetches the status of a broker and of each of its groups.
    Status = 12,
    /// Injects a fault into a broker, or removes the fault.
    Fault = 13,
    /// Requests that a group's leader transfer its leadership to another broker.
    RequestLeaderTransfer = 14,
    /// Raft: a heartbeat.
    Heartbeat = 15,
    /// A queue request for the leader of a partition.
    Queue = 16,
    /// Like `Queue`, but the leader may delay its response until messages arrive for a worker.
    Receive = 17,
    /// Fetches a snapshot, to repair a corrupt replica of a log. It is needed if the receiver has purged the lost
    /// entries.
    FetchSnapshot = 18,
    /// Fetches a chunk of a file that a snapshot names.
    FetchFile = 19,
    /// Fetches the list of idle groups that a broker leads.
    IdleGroups = 20,
    /// Like `Status`, but without the groups that are quiescent.
    ActiveStatus = 21,
    /// Fetches the index of the last entry of several groups.
    LastIndexes = 22,
    /// Requests the list of a day's blocks, to replace a corrupt one.
    FetchBlocks = 23,
    /// A read of partitions of which the sender has no replica.
    Query = 24,
}

/// The connections to a broker. They are separate so that small, urgent messages never wait for large ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum RpcLane {
    /// Heartbeats, votes and queries.
    Control,
    /// Entries for followers.
    Append,
    /// Snapshots, and entries that are sent to repair a corrupt replica of a log.
    Bulk,
    /// Records and commands that a broker forwards to the leader of a Raft group.
    Forward,
    /// Long polls of queue workers. Such a request can stay open for minutes.
    LongPoll,
    /// Reads for the clients of a broker that has no replica.
    Read,
}

impl RpcKind {
    const ALL: [Self; 24] = [
        Self::Append,
        Self::Vote,
        Self::PreVote,
        Self::Snapshot,
        Self::TransferLeader,
        Self::Produce,
        Self::Command,
        Self::Barrier,
        Self::Handshake,
        Self::Bootstrap,
        Self::FetchEntries,
        Self::Status,
        Self::Fault,
        Self::RequestLeaderTransfer,
        Self::Heartbeat,
        Self::Queue,
        Self::Receive,
        Self::FetchSnapshot,
        Self::FetchFile,
        Self::IdleGroups,
        Self::ActiveStatus,
        Self::LastIndexes,
        Self::FetchBlocks,
        Self::Query,
    ];

    /// Returns the message kind that is encoded as `number`, or `None` if this release does not know it.
    #[must_use]
    pub fn from_number(number: u32) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| *kind as u32 == number)
    }

    /// Returns the lane that carries messages of this kind.
    #[must_use]
    pub const fn lane(self) -> RpcLane {
        match self {
            Self::Append => RpcLane::Append,
            Self::Snapshot
            | Self::FetchEntries
            | Self::FetchSnapshot
            | Self::FetchFile
            | Self::FetchBlocks => RpcLane::Bulk,
            Self::Produce | Self::Command | Self::Queue => RpcLane::Forward,
            Self::Receive => RpcLane::LongPoll,
            Self::Query => RpcLane::Read,
            _ => RpcLane::Control,
        }
    }
}

/// The replicated log (Raft group) that a message is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum GroupId {
    /// The cluster's metadata.
    Metadata,
    /// A partition.
    Partition(PartitionId),
}

impl GroupId {
    /// Returns the number that identifies the group in messages between brokers: 0 for the metadata, 1 for partition 0,
    /// and so on.
    #[must_use]
    pub const fn number(self) -> u32 {
        match self {
            Self::Metadata => 0,
            Self::Partition(id) => id.0 + 1,
        }
    }

    /// Returns the group with this numeric id: 0 is the metadata, 1 is partition 0, and so on.
    #[must_use]
    pub const fn from_number(number: u32) -> Self {
        match number.checked_sub(1) {
            None => Self::Metadata,
            Some(partition) => Self::Partition(PartitionId(partition)),
        }
    }
}

impl std::fmt::Display for GroupId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Metadata => f.write_str("metadata"),
            Self::Partition(id) => write!(f, "partition {id}"),
        }
    }
}

/// A broker and the address at which other brokers reach it. It is stored and sent as the pair `[id, address]`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "(u64, String)", into = "(u64, String)")]
pub struct Peer {
    /// The broker's id.
    pub id: BrokerId,
    /// `host:port`; the name is resolved at each new connection.
    pub address: String,
}

impl From<(u64, String)> for Peer {
    fn from((id, address): (u64, String)) -> Self {
        Self {
            id: BrokerId(id),
            address,
        }
    }
}

impl From<Peer> for (u64, String) {
    fn from(peer: Peer) -> Self {
        (peer.id.0, peer.address)
    }
}

/// A message between two brokers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    /// The version that the sender writes: see [`WIRE_VERSION`].
    pub version: u32,
    /// The cluster's id as text. It is empty if the sender does not belong to a cluster yet.
    pub cluster: String,
    /// The broker that sends the message.
    pub from: u64,
    /// The broker that the message is for.
    pub to: u64,
    /// The id of the Raft group: see [`GroupId::number`].
    pub group: u32,
    /// The kind's number: see [`RpcKind`].
    pub kind: u32,
    /// The content. Its format depends on the kind.
    pub body: Bytes,
}

/// Why a message has no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// The message or its response did not arrive. It is not known whether the request was carried out.
    #[error("cannot be reached: {0}")]
    Unreachable(String),
    /// The message arrived and was refused. It had no effect.
    #[error("refuses: {0}")]
    Refused(String),
}

impl PeerError {
    /// Creates the error for a message that its receiver does not accept.
    pub fn refused(reason: impl std::fmt::Display) -> Self {
        Self::Refused(reason.to_string())
    }
}

/// The responses to a stream of messages, in the order of the messages.
pub type ResponseStream = BoxStream<'static, Result<Bytes, PeerError>>;

/// Carries messages to other brokers.
pub trait PeerTransport: Send + Sync + 'static {
    /// Sends one message and waits for its response, no longer than `timeout`.
    fn call(
        &self,
        to: &Peer,
        message: Envelope,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>>;

    /// Sends a stream of messages in order and returns one response for each, in the same order. All messages belong to
    /// one group and have the same `kind`. No response follows an error, and it is then not known whether the in-flight
    /// messages arrived. `timeout` limits the time to connect.
    fn stream(
        &self,
        to: &Peer,
        kind: RpcKind,
        messages: BoxStream<'static, Envelope>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<ResponseStream, PeerError>>;
}

/// A transport that carries no messages, for a cluster of one broker.
pub struct NoPeers;

impl PeerTransport for NoPeers {
    fn call(
        &self,
        _to: &Peer,
        _message: Envelope,
        _ttl: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        ready(Err(no_peers_error())).boxed()
    }

    fn stream(
        &self,
        _to: &Peer,
        _kind: RpcKind,
        _messages: BoxStream<'static, Envelope>,
        _ttl: Duration,
    ) -> BoxFuture<'static, Result<ResponseStream, PeerError>> {
        ready(Err(no_peers_error())).boxed()
    }
}

fn no_peers_error() -> PeerError {
    PeerError::Unreachable("this broker was started without --peers".to_owned())
}

/// Handles messages from other brokers.
pub trait PeerHandler: Send + Sync + 'static {
    /// Handles one message.
    fn call(&self, message: Envelope) -> BoxFuture<'static, Result<Bytes, PeerError>>;

    /// Handles a stream of messages, in order. No response follows an error.
    fn stream(&self, messages: BoxStream<'static, Envelope>) -> ResponseStream;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_and_groups_round_trip_through_their_numbers() {
        for kind in RpcKind::ALL {
            assert_eq!(RpcKind::from_number(kind as u32), Some(kind));
        }
        for group in [GroupId::Metadata, GroupId::Partition(PartitionId(7))] {
            assert_eq!(GroupId::from_number(group.number()), group);
        }
    }
}
