//! gRPC between brokers: carries their messages (envelopes) over sockets. Only this module uses tonic and prost.
//!
//! ```text
//! sending broker     Peers ─▶ GrpcTransport ─▶ LinkPool ─▶ H2Connection ─▶ network
//! receiving broker   network ─▶ serve ─▶ PeerHandler
//! ```
//!
//! - `client` makes calls and opens streams.
//! - `batch_client` and `batch_server` carry all calls of the control lane over one stream.
//! - `links` keeps one connection for each address and lane, and drops those that fail.
//! - `connection` is a single connection, over h2.
//! - `server` accepts connections and passes their messages to a handler.
//! - `wire` converts envelopes and replies to the messages of `proto/peer.proto`, and back.
//!
//! This module does not read the contents of a message. The handler does, and checks whether the message is for this
//! broker and from this cluster.
//!
//! # Many Raft groups
//!
//! The limits allow for 10,000 groups. Each group has streams of its own for entries and for forwarded records. Its
//! heartbeats, votes and read barriers are calls on the control lane, and all those share one stream. With an HTTP/2
//! stream for each call, every timeout would be a reset, and h2 closes a connection that has too many resets.
//!
//! # Flow control
//!
//! Each lane (traffic class) has its own connection, so a snapshot that fills one does not delay heartbeats. Within
//! a connection, each stream has a window. If a handler stops reading messages, their sender has to wait once
//! `STREAM_WINDOW` bytes are in flight. The same is true for replies that are not read. All streams of a connection
//! share `CONNECTION_WINDOW`. When so many streams have stalled that they fill it, the other streams of the lane stall
//! too.
//!
//! # Authentication
//!
//! Brokers that have a secret use mutual TLS (`aklight_net::tls`), and a connection gets here only after its handshake.
//! Brokers without a secret trust everybody who can connect.

mod batch_client;
mod batch_server;
mod client;
mod connection;
mod links;
mod server;
mod wire;

use std::time::Duration;

use aklight_store::transport::MESSAGE_BYTES_MAX;
use tonic::Status;

pub use self::client::GrpcTransport;
pub use self::server::{PeerRpcServer, serve, serve_connection};

/// The length in bytes at which a batch is complete. A longer one would save nothing, and would delay its first call.
const BATCH_BYTES: usize = 64 << 10;

/// The maximum length of a message on the wire, in bytes. It allows for the largest body at the end of a batch, plus
/// the fields of the envelope. Among these fields, only the cluster's name has a variable length.
const WIRE_BYTES_MAX: usize = BATCH_BYTES + MESSAGE_BYTES_MAX + (4 << 10);

/// The maximum number of unary calls and streams in progress on one connection. The sender delays any others. This
/// allows for one stream for each of 10,000 groups, and for the requests of many connected clients. All of them can be
/// cancelled at once, so the limits on streams that were just reset are the same.
const STREAMS_MAX: u32 = 1 << 14;

/// The number of frames for closed or invalid streams after which a connection is closed. h2 answers each with a reset,
/// and counts them over the whole life of the connection. Brokers cause them too, when one ends a stream while the
/// other is sending. Without a limit, a client that never reads could fill the memory with resets.
const ERROR_RESETS_MAX: usize = 8 * STREAMS_MAX as usize;

/// The flow-control window of a stream: the maximum number of bytes that are sent but not yet read by the
/// other side. Replication sends the log in chunks of about 1 MiB, so the next chunks can be in transit
/// while the other side writes one. With a round-trip time of 50 ms, this window still allows 80 MB/s.
const STREAM_WINDOW: u32 = 4 << 20;

/// The maximum number of unread bytes of all streams of a connection together. Eight stalled streams are enough to
/// reach this limit.
const CONNECTION_WINDOW: u32 = 8 * STREAM_WINDOW;

/// The maximum size of an HTTP/2 frame in bytes. With the default of 16 KiB, each MiB would need 64 frames.
const FRAME_BYTES_MAX: u32 = 256 << 10;

/// How often a connection is checked with a ping, even if it is not used. Otherwise, a broken connection would only be
/// noticed by the first message after a long pause.
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// How long the reply to a ping may take. The same limit applies to the TCP acknowledgement of sent data. That
/// acknowledgement never arrives if the other host has lost power or the network is partitioned.
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the error with which a shutdown ends the streams of other brokers.
fn stopping_status() -> Status {
    Status::unavailable("this broker is stopping")
}

#[cfg(test)]
mod tests;
