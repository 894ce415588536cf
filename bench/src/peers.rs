//! The systems that are measured. Each has a driver that implements the same few traits.
//!
//! A driver is only a codec: it appends requests to a buffer and parses answers from a slice, which may end
//! in the middle of an answer. The load generator (`drive`) handles sockets, clocks and the limit on
//! unacknowledged records. Every system therefore gets the same load from the same code. Requests are
//! pipelined as the system's best client would pipeline them. The code that starts a system's server is in
//! the same file as its codec.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use crate::load::Load;
use crate::wire::Wire;

pub mod aklight;
pub mod doors;
pub mod kafka;
pub mod mosquitto;
pub mod nats;
pub mod rabbitmq;
pub mod redis;
mod resp;

/// The part of the load that one connection sends: the records numbered `first`, `first + step`, `first + 2 step`, …
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Share {
    /// The index of the first record that the connection sends.
    pub first: u64,
    /// The number of connections that share the load.
    pub step: u64,
}

impl Share {
    /// The whole load: one connection sends all records.
    pub const WHOLE: Self = Self { first: 0, step: 1 };
}

/// The result of parsing bytes received from the measured server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Taken {
    /// The number of bytes that are parsed. The remaining bytes are passed again when more have arrived.
    pub consumed: usize,
    /// The number of records that these bytes acknowledge.
    pub acknowledged: u64,
}

/// Encodes the records that a connection sends, and parses the server's acknowledgements.
pub trait Publisher {
    /// Logs a new connection in, if the server asks for that.
    ///
    /// # Errors
    /// When the server refuses.
    fn log_in(&self, _wire: &mut Wire) -> anyhow::Result<()> {
        Ok(())
    }

    /// Appends the first bytes that a client sends on a connection.
    fn begin(&mut self, out: &mut Vec<u8>);

    /// Whether the server has answered the first bytes of the connection, so that records can be sent.
    fn is_ready(&self) -> bool;

    /// Appends this connection's next record to `out`.
    fn publish(&mut self, out: &mut Vec<u8>);

    /// Parses the bytes received from the server. If the server expects a reply, appends it to `out`.
    ///
    /// # Errors
    /// When the server refuses something, or sends a wrong acknowledgement.
    fn take(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> anyhow::Result<Taken>;

    /// Whether the server acknowledges records.
    fn is_acknowledged(&self) -> bool {
        true
    }

    /// Makes the publisher remember the partition and offset of each record that is acknowledged after this
    /// call. Has no effect if the server's acknowledgements do not contain them.
    fn keep_places(&mut self) {}

    /// Returns the partition and offset of each acknowledged record, in the order in which the records were
    /// sent.
    fn places(&self) -> &[StoredAt] {
        &[]
    }
}

/// Where a record is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredAt {
    /// The partition.
    pub partition: u64,
    /// The offset in the partition.
    pub offset: u64,
}

/// A record that a reading connection received.
#[derive(Debug, Clone, Copy)]
pub struct Found<'a> {
    /// The payload.
    pub payload: &'a [u8],
    /// The bytes that the server sent before the record's payload. [`Way::place`] can parse the record's partition,
    /// offset and topic from them.
    pub head: &'a [u8],
}

impl<'a> Found<'a> {
    /// Creates a received record with only a payload, for servers that do not report where a record is stored.
    pub fn bare(payload: &'a [u8]) -> Self {
        Self { payload, head: &[] }
    }
}

/// Parses the records that a connection receives. Either the server pushes the records, or the client
/// requests them in batches.
pub trait Feed {
    /// Logs a new connection in, if the server asks for that.
    ///
    /// # Errors
    /// When the server refuses.
    fn log_in(&self, _wire: &mut Wire) -> anyhow::Result<()> {
        Ok(())
    }

    /// Appends the first bytes that a client sends on a connection.
    fn begin(&mut self, out: &mut Vec<u8>);

    /// Whether the server has accepted the client's opening request. From then on, the connection misses no new
    /// record.
    fn is_ready(&self) -> bool;

    /// Whether all stored records have been received. Always false if the server's answers do not mark the end.
    fn is_over(&self) -> bool {
        false
    }

    /// Parses the records in `bytes`, passes each to `sink`, and appends the requests for further records to `out`.
    /// Returns the number of parsed bytes.
    ///
    /// # Errors
    /// When the peer refuses something.
    fn take(
        &mut self,
        bytes: &[u8],
        out: &mut Vec<u8>,
        sink: &mut dyn FnMut(Found<'_>),
    ) -> anyhow::Result<usize>;
}

/// The name of the measured work queue. AKLight assigns this name to partition 0, so [`Way::leader`] returns the
/// queue's leader.
pub const QUEUE: &str = "work";

/// The number of messages that a client of a work queue sends or receives at a time.
pub const BATCH: u64 = 1_000;

/// The work queue of a measured system.
pub trait Queue {
    /// Prepares a new server, so that messages can be sent to the queue [`QUEUE`].
    ///
    /// # Errors
    /// When the server refuses.
    fn create(&self, server: SocketAddr) -> anyhow::Result<()>;

    /// Creates the encoder and parser for a connection that sends messages. The only topic of `load` is [`QUEUE`].
    fn sender(&self, load: &Arc<Load>) -> Box<dyn Publisher>;

    /// Creates the encoder and parser for a connection that receives messages and marks them as finished.
    fn worker(&self) -> Box<dyn Worker>;
}

/// Encodes the requests and parses the answers of a worker, which receives messages and finishes (acknowledges) them.
pub trait Worker {
    /// Prepares a new connection, if the server asks for that.
    ///
    /// # Errors
    /// When the server refuses.
    fn open(&self, _wire: &mut Wire) -> anyhow::Result<()> {
        Ok(())
    }

    /// Appends a request for `count` messages, at most [`BATCH`]. The request waits if the queue is empty.
    fn request(&mut self, count: u64, out: &mut Vec<u8>);

    /// Appends the requests that finish all messages received since the last call. At least one must be pending.
    fn finish(&mut self, out: &mut Vec<u8>);

    /// Whether all requests are answered completely.
    fn is_answered(&self) -> bool;

    /// Parses the answers in `bytes`, and passes each message to `sink`. Returns the number of parsed bytes.
    ///
    /// # Errors
    /// When the server refuses something.
    fn take(
        &mut self,
        bytes: &[u8],
        out: &mut Vec<u8>,
        sink: &mut dyn FnMut(Found<'_>),
    ) -> anyhow::Result<usize>;
}

/// The server's durability setting: how safely a record must be stored before it is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Safety {
    /// The record is on the disk before it is acknowledged.
    Synced,
    /// The record is in the page cache when it is acknowledged. A crash of the process loses no record, but a loss of
    /// power may.
    Cached,
}

/// The records that a reading connection asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wanted {
    /// All stored records.
    All,
    /// The records of one topic, given by its index.
    Topic(usize),
    /// The records of all topics that end in `/cpu`. These are a quarter of all records.
    Quarter,
    /// All records that arrive from now on.
    Live,
}

/// The settings that a server is started with.
pub struct Setup<'a> {
    /// The server's folder. It is either empty or holds the data from an earlier run of the server.
    pub dir: &'a Path,
    /// The addresses of this server.
    pub own: Member,
    /// Whether a record must be on the disk before it is acknowledged, or only in the page cache.
    pub safety: Safety,
    /// Whether to configure the server for low latency and not for high throughput, if it has such a setting.
    pub is_prompt: bool,
    /// The addresses of all servers of the cluster; empty for a single server.
    pub members: &'a [Member],
    /// The index of this server in `members`.
    pub number: usize,
}

/// The addresses of one server.
#[derive(Debug, Clone, Copy)]
pub struct Member {
    /// The address for clients.
    pub clients: SocketAddr,
    /// The address that the other servers of the cluster connect to.
    pub peers: SocketAddr,
    /// The address for a further service: AKLight's HTTP, or the port mapper that RabbitMQ needs.
    pub service: SocketAddr,
}

/// One way to use one of the measured systems, such as Redis with one stream for all topics.
pub trait Way: Sync {
    /// Returns the name that reports use for this configuration. It begins with the system's name: `redis streams`.
    fn name(&self) -> &'static str;

    /// Whether records are stored, so that a reader may connect after they were sent.
    fn is_stored(&self) -> bool;

    /// Returns the path of the server's program, if it is found.
    fn program(&self) -> Option<PathBuf>;

    /// Returns the command that starts the server.
    ///
    /// # Errors
    /// When the configuration cannot be written to the server's folder.
    fn command(&self, program: &Path, setup: &Setup<'_>) -> anyhow::Result<Command>;

    /// Returns the command of a process that must run beside the server. That process is not measured.
    fn companion(&self, _own: Member) -> Option<Command> {
        None
    }

    /// Sends a greeting on a new connection, and waits for the answer that shows that the server is ready.
    ///
    /// # Errors
    /// When the server is not ready yet.
    fn greet(&self, wire: &mut Wire) -> anyhow::Result<()>;

    /// Prepares a new server to receive records, for example by creating a stream.
    ///
    /// # Errors
    /// When the server refuses.
    fn prepare(&self, _server: SocketAddr, _replicas: usize) -> anyhow::Result<()> {
        Ok(())
    }

    /// Asks a server for the leader of the partition or stream that stores the records. Returns the leader's
    /// index among the servers of the cluster. Returns `None` if there is currently no leader, or if the system
    /// does not use leaders.
    ///
    /// # Errors
    /// When the server does not answer.
    fn leader(&self, _server: SocketAddr) -> anyhow::Result<Option<usize>> {
        Ok(None)
    }

    /// Creates the encoder and parser for a connection that sends records.
    fn publisher(&self, load: &Arc<Load>, share: Share) -> Box<dyn Publisher>;

    /// Parses the bytes before a record's payload, and returns the record's partition, offset and topic.
    /// Returns `None` if the server does not send this information.
    fn place<'a>(&self, _head: &'a [u8]) -> Option<(StoredAt, &'a [u8])> {
        None
    }

    /// Creates the parser for a connection that reads records, or returns `None` if the server cannot deliver these
    /// records.
    fn feed(&self, load: &Arc<Load>, wanted: Wanted) -> Option<Box<dyn Feed>>;

    /// Returns the driver for the system's work queue, if it has one.
    fn queue(&self) -> Option<&dyn Queue> {
        None
    }
}

/// Returns all configurations of all measured systems, AKLight first. Systems whose program is missing are included.
pub fn all(aklight: &Path, is_closed: bool) -> Vec<Box<dyn Way>> {
    let own = |kind| aklight::Aklight { kind, is_closed, ..aklight::Aklight::new(aklight) };
    vec![
        Box::new(own(aklight::Kind::Own)),
        Box::new(own(aklight::Kind::Cumulative)),
        Box::new(own(aklight::Kind::OnePartition)),
        Box::new(doors::Door::new(aklight, doors::Protocol::Mqtt)),
        Box::new(doors::Door::new(aklight, doors::Protocol::Kafka)),
        Box::new(redis::Redis::Streams),
        Box::new(redis::Redis::Stream),
        Box::new(redis::Redis::PubSub),
        Box::new(nats::Nats::JetStream),
        Box::new(nats::Nats::Core),
        Box::new(mosquitto::Mosquitto::Qos0),
        Box::new(mosquitto::Mosquitto::Qos1),
        Box::new(rabbitmq::RabbitMq),
    ]
}

#[cfg(test)]
mod tests;
