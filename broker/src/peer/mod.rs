//! gRPC between brokers: carries their messages (envelopes) over sockets. Only this module uses tonic and prost.
//!
//! ```text
//! sending broker     Peers ─▶ GrpcTransport ─▶ LinkPool ─▶ H2Connection ─▶ network
//! receiving broker   network ─▶ serve ─▶ PeerHandler
//! ```
//!
//! - `client` makes unary and bidirectional streaming calls.
//! - `links` keeps one connection for each address and lane, and drops those that fail.
//! - `connection` is a single connection, over h2.
//! - `server` accepts connections and passes their messages to a handler.
//! - `wire` converts envelopes and replies to the messages of `proto/peer.proto`, and back.
//!
//! This module does not read the contents of a message. The handler does, and checks whether the message is for this
//! broker and from this cluster.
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

mod client;
mod connection;
mod links;
mod server;
mod wire;

use std::time::Duration;

use aklight_store::transport::MESSAGE_BYTES_MAX;
pub use client::GrpcTransport;
pub use server::{PeerRpcServer, serve, serve_connection};

/// The maximum length of a message on the wire, in bytes. It allows for the largest body plus the fields of
/// the envelope. Among these fields, only the cluster's name has a variable length.
const WIRE_BYTES_MAX: usize = MESSAGE_BYTES_MAX + (4 << 10);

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

#[cfg(test)]
mod tests;
