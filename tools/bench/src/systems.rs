//! The systems that are measured. Each has a driver that implements the same few traits.
//!
//! A driver is only a codec: it appends requests to a buffer and parses responses from a slice, which may end
//! in the middle of a response. The load generator (`sender`) handles sockets, clocks and the limit on
//! unacknowledged records. Every system therefore gets the same load from the same code. Requests are
//! pipelined as the system's best client would pipeline them. The code that starts a system's server is in
//! the same file as its codec.
//!
//! Each method that reads a response fails if the server rejects the request.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::Result;

use crate::connection::Connection;
use crate::record_generator::RecordGenerator;

pub mod aklight;
pub mod kafka;
pub mod listeners;
pub mod mosquitto;
pub mod nats;
pub mod rabbitmq;
pub mod redis;
mod resp;

/// The part of the load that one connection sends: the records numbered `first`, `first + step`, `first + 2 step`, …
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoadShard {
    /// The index of the first record that the connection sends.
    pub first: u64,
    /// The number of connections that share the load.
    pub step: u64,
}

impl LoadShard {
    /// The whole load: one connection sends all records.
    pub const ALL: Self = Self { first: 0, step: 1 };

    /// Returns the number of the record that the connection sends after `sent` others.
    pub const fn record_number(self, sent: u64) -> u64 {
        self.first + sent * self.step
    }
}

/// Encodes the records that a connection sends, and parses the server's acknowledgements.
pub trait PublishCodec {
    /// Authenticates a new connection, if the server requires it.
    fn authenticate(&self, _conn: &mut Connection) -> Result<()> {
        Ok(())
    }

    /// Appends the first bytes that a client sends on a connection.
    fn start(&mut self, _out: &mut Vec<u8>) {}

    /// Whether the handshake is complete, so that records can be sent.
    fn is_ready(&self) -> bool {
        true
    }

    /// Appends this connection's next record to `out`.
    fn publish(&mut self, out: &mut Vec<u8>);

    /// Parses the bytes received from the server, and adds the number of acknowledged records to `acked`. If the server
    /// expects a reply, appends it to `out`. Returns the number of parsed bytes; the rest is passed again later.
    ///
    /// # Errors
    /// When the server rejects a request, or sends a wrong acknowledgement.
    fn parse(&mut self, bytes: &[u8], out: &mut Vec<u8>, acked: &mut u64) -> Result<usize>;

    /// Makes the publisher remember the partition and offset of each record that is acknowledged after this
    /// call. Has no effect if the server's acknowledgements do not contain them.
    fn track_positions(&mut self) {}

    /// Returns the partition and offset of each acknowledged record, in the order in which the records were
    /// sent.
    fn positions(&self) -> &[RecordPosition] {
        &[]
    }
}

/// Where a record is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordPosition {
    pub partition: u64,
    pub offset: u64,
}

/// A record that a reading connection received.
#[derive(Debug, Clone, Copy)]
pub struct ReceivedRecord<'a> {
    pub payload: &'a [u8],
    /// The bytes that the server sent before the record's payload. [`SystemDriver::parse_position`] can parse the
    /// record's partition, offset and topic from them.
    pub header: &'a [u8],
}

impl<'a> ReceivedRecord<'a> {
    /// Creates a received record with only a payload, for servers that do not report where a record is stored.
    pub fn from_payload(payload: &'a [u8]) -> Self {
        Self {
            payload,
            header: &[],
        }
    }
}

/// The function to which a parser passes each received record.
pub type RecordSink<'a> = &'a mut dyn FnMut(ReceivedRecord<'_>);

/// Passes each complete frame in `bytes` to `handle`, and returns their total length. `decode` must return the first
/// frame of its input with its length, or `None` if that frame is incomplete.
#[inline]
fn parse_frames<'a, T>(
    bytes: &'a [u8],
    decode: impl Fn(&'a [u8]) -> Result<Option<(T, usize)>>,
    mut handle: impl FnMut(T) -> Result<()>,
) -> Result<usize> {
    let mut consumed = 0;
    while let Some((frame, length)) = decode(&bytes[consumed..])? {
        handle(frame)?;
        consumed += length;
    }
    Ok(consumed)
}

/// Parses the records that a connection receives. Either the server pushes the records, or the client
/// requests them in batches.
pub trait ConsumeCodec {
    /// Authenticates a new connection, if the server requires it.
    fn authenticate(&self, _conn: &mut Connection) -> Result<()> {
        Ok(())
    }

    /// Appends the first bytes that a client sends on a connection.
    fn start(&mut self, _out: &mut Vec<u8>) {}

    /// Whether the server has accepted the client's opening request. From then on, the connection misses no new
    /// record.
    fn is_ready(&self) -> bool {
        true
    }

    /// Whether all stored records have been received. Always false if the server's responses do not mark the end.
    fn is_finished(&self) -> bool {
        false
    }

    /// Parses the records in `bytes`, passes each to `sink`, and appends the requests for further records to `out`.
    /// Returns the number of parsed bytes.
    fn parse(&mut self, bytes: &[u8], out: &mut Vec<u8>, sink: RecordSink<'_>) -> Result<usize>;
}

/// The name of the measured work queue. AKLight assigns this name to partition 0, so [`SystemDriver::leader`] returns
/// the queue's leader.
pub const QUEUE_NAME: &str = "work";

/// The number of messages that a client of a work queue sends or receives at a time.
pub const BATCH_SIZE: u64 = 1_000;

/// The work queue of a measured system.
pub trait QueueDriver: SystemDriver {
    /// Prepares a new server, so that messages can be sent to the queue [`QUEUE_NAME`].
    fn create(&self, server: SocketAddr) -> Result<()>;

    /// Creates the encoder and parser for a connection that sends messages. The only topic of `load` is [`QUEUE_NAME`].
    fn sender(&self, load: &Arc<RecordGenerator>) -> Box<dyn PublishCodec> {
        self.publisher(load, LoadShard::ALL)
    }

    /// Creates the encoder and parser for a connection that receives messages and acknowledges them.
    fn worker(&self) -> Box<dyn WorkerCodec>;
}

/// Encodes the requests and parses the responses of a worker, which receives and acknowledges messages.
pub trait WorkerCodec {
    /// Prepares a new connection, if the server requires it.
    fn open(&self, _conn: &mut Connection) -> Result<()> {
        Ok(())
    }

    /// Appends a request for `count` messages, at most [`BATCH_SIZE`]. The request waits if the queue is empty.
    fn request(&mut self, count: u64, out: &mut Vec<u8>);

    /// Appends the requests that acknowledge all messages received since the last call. At least one must be pending.
    fn ack(&mut self, out: &mut Vec<u8>);

    /// Whether no response is outstanding.
    fn is_idle(&self) -> bool;

    /// Parses the responses in `bytes`, and passes each message to `sink`. Returns the number of parsed bytes.
    fn parse(&mut self, bytes: &[u8], out: &mut Vec<u8>, sink: RecordSink<'_>) -> Result<usize>;
}

/// How durably a record must be stored before it is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Durability {
    /// The record is on the disk before it is acknowledged.
    Synced,
    /// The record is in the page cache when it is acknowledged. A crash of the process loses no record, but a loss of
    /// power may.
    Cached,
}

/// The records that a reading connection requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadSelection {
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
pub struct ServerConfig<'a> {
    /// The server's directory. It is either empty or holds the data from an earlier run of the server.
    pub dir: &'a Path,
    pub own: ServerAddresses,
    pub durability: Durability,
    /// Whether to configure the server for low latency and not for high throughput, if it has such a setting.
    pub low_latency: bool,
    /// The addresses of all servers of the cluster; empty for a single server.
    pub members: &'a [ServerAddresses],
    /// The index of this server in `members`.
    pub number: usize,
}

/// The addresses of one server.
#[derive(Debug, Clone, Copy)]
pub struct ServerAddresses {
    pub clients: SocketAddr,
    /// The address that the other servers of the cluster connect to.
    pub peers: SocketAddr,
    /// The address for a further service: AKLight's HTTP, or the port mapper that RabbitMQ needs.
    pub service: SocketAddr,
}

/// The driver for one configuration of a measured system, such as Redis with one stream for all topics.
pub trait SystemDriver: Sync {
    /// Returns the name that reports use for this configuration. It begins with the system's name: `redis streams`.
    fn name(&self) -> &'static str;

    /// Whether records are stored, so that a reader may connect after they were sent.
    fn is_persistent(&self) -> bool;

    /// Returns the path of the server's program, if it is found.
    fn program(&self) -> Option<PathBuf>;

    /// Returns the command that starts the server.
    ///
    /// # Errors
    /// When the configuration cannot be written to the server's directory.
    fn command(&self, program: &Path, config: &ServerConfig<'_>) -> Result<Command>;

    /// Returns the command of a process that must run alongside the server. That process is not measured.
    fn sidecar(&self, _own: ServerAddresses) -> Option<Command> {
        None
    }

    /// Performs the handshake on a new connection, which shows that the server is ready.
    ///
    /// # Errors
    /// When the server is not ready yet.
    fn handshake(&self, conn: &mut Connection) -> Result<()>;

    /// Prepares a new server to receive records, for example by creating a stream.
    fn prepare(&self, _server: SocketAddr, _replicas: usize) -> Result<()> {
        Ok(())
    }

    /// Queries a server for the leader of the partition or stream that stores the records. Returns the leader's
    /// index among the servers of the cluster. Returns `None` if there is currently no leader, or if the system
    /// does not use leaders.
    fn leader(&self, _server: SocketAddr) -> Result<Option<usize>> {
        Ok(None)
    }

    /// Creates the encoder and parser for a connection that sends records.
    fn publisher(&self, load: &Arc<RecordGenerator>, shard: LoadShard) -> Box<dyn PublishCodec>;

    /// Parses the bytes before a record's payload, and returns the record's partition, offset and topic.
    /// Returns `None` if the server does not send this information.
    fn parse_position<'a>(&self, _header: &'a [u8]) -> Option<(RecordPosition, &'a [u8])> {
        None
    }

    /// Creates the parser for a connection that reads records, or returns `None` if the server cannot deliver these
    /// records.
    fn read_codec(
        &self,
        load: &Arc<RecordGenerator>,
        selection: ReadSelection,
    ) -> Option<Box<dyn ConsumeCodec>>;

    /// Returns the driver for the system's work queue, if it has one.
    fn queue(&self) -> Option<&dyn QueueDriver> {
        None
    }
}

/// Returns all configurations of all measured systems, AKLight first. Systems whose program is missing are included.
pub fn all(aklight: &Path, require_auth: bool) -> Vec<Box<dyn SystemDriver>> {
    let with_mode = |kind| aklight::Aklight {
        kind,
        require_auth,
        ..aklight::Aklight::new(aklight)
    };
    vec![
        Box::new(with_mode(aklight::AklightMode::PerRecord)),
        Box::new(with_mode(aklight::AklightMode::Cumulative)),
        Box::new(with_mode(aklight::AklightMode::OnePartition)),
        Box::new(listeners::AklightListener::new(
            aklight,
            listeners::ListenerProtocol::Mqtt,
        )),
        Box::new(listeners::AklightListener::new(
            aklight,
            listeners::ListenerProtocol::Kafka,
        )),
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
