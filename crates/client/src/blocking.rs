//! Sends records to a broker from a program that has one poll loop, no threads and no async runtime.
//!
//! The caller owns the loop. It polls [`ProducerLink::fd`] for reading, and also for writing if
//! [`ProducerLink::wants_write`] returns true. The poll must end by the time
//! [`ProducerLink::next_wake_ms`]. The caller then calls [`ProducerLink::drive`]. That method connects,
//! reads, writes and checks timeouts without waiting for the network, and returns what happened.
//!
//! ```text
//!  Idle ──time of the next attempt──► Connecting ──connected──► Connected
//!   ▲                                     │                         │
//!   └────────── error, timeout ───────────┴─────────────────────────┘
//! ```
//!
//! A connected link first logs in and registers the producer, and then sends records. After an error or a timeout,
//! `dialer` chooses the next broker and the time of the next attempt.
//!
//! Only one step may block: resolving a broker's name (`getaddrinfo`). This is usually fast, but in the
//! worst case it lasts until the resolver times out. A name is resolved once, and again only after its
//! address has failed for half a minute (see `dns_cache`). A caller that must never block gives addresses
//! instead of names.
//!
//! The caller must ensure that one producer id never uses a sequence number for two different records, even after a
//! restart. So the caller keeps [`ProducerLink::next_sequence`] and the unacknowledged records with their sequence
//! numbers, and sends these records again with [`ProducerLink::send_with_sequence`]. The program `aklight producer`
//! does this with its spool.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::fd::{AsFd, BorrowedFd};

use aklight_common::clock::SharedClock;
use aklight_common::record::RecordAttributes;
use aklight_common::{Offset, PartitionId};
use aklight_protocol::wire::WireError;
use bytes::Buf;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use socket2::{Domain, SockRef, Socket, Type};

use super::config::{ClientConfig, timeout_to_ms};
use super::dialer::Dialer;
use super::disconnect::DisconnectReason;
use super::dns_cache::DnsCache;
use super::login::Credentials;
use super::login_error::LoginError;
use super::pipeline::ProducerPipeline;
pub use super::pipeline::WindowFull;
use super::socket::{self, NonblockingSocket, eof_error, error_text};
use super::types::RecordMetadata;

/// The maximum number of bytes that one call of `drive` reads, rounded up to a chunk. Without this
/// limit, a broker that never stops sending would starve the caller's other descriptors. Any remaining data is reported
/// by the next `poll`.
const READ_BYTES_MAX: usize = 1 << 20;

/// The size of the buffer for one read, in bytes.
const CHUNK_BYTES: usize = 16 << 10;

/// An event on the connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProducerEvent {
    /// A broker accepted the registration. Records can be sent.
    Connected {
        /// The broker's address, as it was configured.
        broker: String,
    },
    /// A connection was lost, or an attempt to connect failed.
    Disconnected {
        /// The reason.
        reason: DisconnectReason,
        /// The time until the next attempt.
        retry_in_ms: u64,
    },
    /// A record is stored durably.
    Stored {
        /// The sequence number of the record.
        sequence: u64,
        /// The offset of the record in its partition.
        offset: Offset,
        /// The partition of the record.
        partition: PartitionId,
    },
    /// A record of a link [with compression](ProducerLink::with_compression) is stored durably.
    Acknowledged {
        /// The sequence number of the record.
        sequence: u64,
    },
    /// A record is rejected permanently; it will not be sent again.
    Rejected {
        /// The sequence number of the record.
        sequence: u64,
        /// The reason.
        error: WireError,
    },
}

#[derive(Debug)]
enum LinkState {
    Idle {
        retry_at_ms: u64,
    },
    Connecting {
        socket: Socket,
        deadline_ms: u64,
        remaining: VecDeque<SocketAddr>,
        credentials: Credentials,
    },
    Connected {
        stream: NonblockingSocket,
    },
}

/// A producer's connection that reconnects by itself.
pub struct ProducerLink {
    config: ClientConfig,
    clock: SharedClock,
    dialer: Dialer,
    dns_cache: DnsCache,
    pipeline: ProducerPipeline,
    state: LinkState,
    connect_reported: bool,
}

impl std::fmt::Debug for ProducerLink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ProducerLink")
            .field("state", &self.state)
            .field("unacked", &self.pipeline.unacked())
            .finish_non_exhaustive()
    }
}

impl ProducerLink {
    /// Returns a link that connects at the first call of `drive`. For a new producer, pass 1 as
    /// `next_sequence`. For a restarted producer, pass the value that the method `next_sequence` last
    /// returned before the restart.
    #[must_use]
    pub fn new(config: ClientConfig, next_sequence: u64, clock: SharedClock) -> Self {
        Self {
            dialer: Dialer::new(config.brokers.clone(), config.backoff),
            dns_cache: DnsCache::default(),
            pipeline: ProducerPipeline::new(config.clone(), next_sequence),
            config,
            clock,
            state: LinkState::Idle { retry_at_ms: 0 },
            connect_reported: false,
        }
    }

    /// Adds a record under the next sequence number. The next call of `drive` sends it. If the topic is
    /// invalid or the record is too long for a line, the link reports [`ProducerEvent::Rejected`], as if a broker
    /// had rejected the record.
    ///
    /// # Errors
    /// Returns an error if too many records are unacknowledged. Call `drive` and then try again.
    pub fn send(&mut self, topic: &str, key: &[u8], payload: &[u8]) -> Result<u64, WindowFull> {
        self.pipeline.send(topic, key, payload)
    }

    /// Adds a record that already has a sequence number, for example a record that the caller saved in a file before a
    /// restart. If an unacknowledged record has the same sequence, it is taken to be the same record, and the call does
    /// nothing. Records are sent in the order of their sequences, so add the lowest first.
    ///
    /// # Errors
    /// Returns an error if too many records are unacknowledged. Call `drive` and then try again.
    pub fn send_with_sequence(
        &mut self,
        sequence: u64,
        topic: &str,
        key: &[u8],
        payload: &[u8],
    ) -> Result<(), WindowFull> {
        self.pipeline
            .add(sequence, topic, key, payload, RecordAttributes::NONE)
    }

    /// Makes the link send the records that wait at each `drive` as one compressed batch, which the brokers also store
    /// compressed. It then reports [`ProducerEvent::Acknowledged`] in place of `Stored`, and so no offsets.
    #[must_use]
    pub fn with_compression(mut self) -> Self {
        self.pipeline.enable_compression();
        self
    }

    /// Changes the producer id under which records are sent. While there is a connection, call it only when no
    /// record is unacknowledged. Otherwise the unacknowledged records are sent under the new id.
    ///
    /// # Errors
    /// When `id` is not a valid id, or the broker has not yet confirmed the previous id.
    pub fn set_id(&mut self, id: &str) -> Result<(), DisconnectReason> {
        self.pipeline.set_id(id, self.clock.monotonic_ms())
    }

    /// Returns the sequence number that the next `send` will use. The caller keeps this number across restarts.
    #[must_use]
    pub fn next_sequence(&self) -> u64 {
        self.pipeline.next_sequence()
    }

    /// Returns the number of records that no broker has acknowledged yet.
    #[must_use]
    pub fn unacked(&self) -> usize {
        self.pipeline.unacked()
    }

    /// Whether a broker has accepted the registration on the current connection.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.pipeline.is_ready()
    }

    /// Returns the descriptor to poll, if there is a socket. Each connection has a new descriptor, so call
    /// this method before each poll.
    #[must_use]
    pub fn fd(&self) -> Option<BorrowedFd<'_>> {
        match &self.state {
            LinkState::Idle { .. } => None,
            LinkState::Connecting { socket, .. } => Some(socket.as_fd()),
            LinkState::Connected { stream } => Some(stream.fd()),
        }
    }

    /// Whether the caller must poll the socket for writing as well as for reading.
    #[must_use]
    pub fn wants_write(&self) -> bool {
        match &self.state {
            LinkState::Idle { .. } => false,
            LinkState::Connecting { .. } => true,
            LinkState::Connected { stream } => stream.has_unsent() || self.pipeline.wants_write(),
        }
    }

    /// Returns the time at which `drive` must be called even if nothing arrives, in milliseconds of the monotonic
    /// clock.
    #[must_use]
    pub fn next_wake_ms(&self) -> Option<u64> {
        match self.state {
            LinkState::Idle { retry_at_ms } => Some(retry_at_ms),
            LinkState::Connecting { deadline_ms, .. } => Some(deadline_ms),
            LinkState::Connected { .. } => self.pipeline.wake_ms(),
        }
    }

    /// Waits until `drive` has something to do, but at most `timeout_ms`. A signal also ends the wait. For callers that
    /// have no other descriptors to poll.
    pub fn wait(&mut self, timeout_ms: u64) {
        let now_ms = self.clock.monotonic_ms();
        let until_wake_ms = self
            .next_wake_ms()
            .map_or(u64::MAX, |wake| wake.saturating_sub(now_ms));
        let timeout = i32::try_from(timeout_ms.min(until_wake_ms)).unwrap_or(i32::MAX);
        let timeout = PollTimeout::try_from(timeout).unwrap_or(PollTimeout::ZERO);
        let mut events = PollFlags::POLLIN;
        if self.wants_write() {
            events |= PollFlags::POLLOUT;
        }

        let mut fds = Vec::new();
        if let Some(fd) = self.fd() {
            fds.push(PollFd::new(fd, events));
        }
        // An interrupted poll needs no handling, because `drive` checks for itself what is ready.
        let _ = poll(&mut fds, timeout);
    }

    /// Connects, sends and receives as far as possible without blocking. Returns the resulting events in order.
    pub fn drive(&mut self) -> Vec<ProducerEvent> {
        let now_ms = self.clock.monotonic_ms();
        let mut events = Vec::new();
        if let Err(reason) = self.advance(now_ms, &mut events) {
            self.collect_results(&mut events);
            self.pipeline.on_disconnected();
            self.connect_reported = false;
            if let Some(broker) = self.dialer.broker() {
                self.dns_cache.on_failure(broker, now_ms);
            }

            let retry_in_ms = self.dialer.on_failure(&reason);
            self.state = LinkState::Idle {
                retry_at_ms: now_ms + retry_in_ms,
            };
            events.push(ProducerEvent::Disconnected {
                reason,
                retry_in_ms,
            });
        }
        self.collect_results(&mut events);
        events
    }

    fn collect_results(&mut self, events: &mut Vec<ProducerEvent>) {
        for sequence in self.pipeline.take_acknowledged() {
            events.push(ProducerEvent::Acknowledged { sequence });
        }
        for (sequence, result) in self.pipeline.take_results() {
            events.push(match result {
                Ok(RecordMetadata { offset, partition }) => ProducerEvent::Stored {
                    sequence,
                    offset,
                    partition,
                },
                Err(error) => ProducerEvent::Rejected { sequence, error },
            });
        }
    }

    /// Advances the connection by one step. Returns the reason as an error if connecting fails or the connection ends.
    fn advance(
        &mut self,
        now_ms: u64,
        events: &mut Vec<ProducerEvent>,
    ) -> Result<(), DisconnectReason> {
        if matches!(self.state, LinkState::Idle { retry_at_ms } if now_ms >= retry_at_ms) {
            let broker = self
                .dialer
                .broker()
                .ok_or_else(|| DisconnectReason::other("no broker was given"))?;
            let credentials = self.config.login.read()?;
            let addresses = self.dns_cache.addresses(broker, now_ms, resolve)?;
            self.dial(addresses, credentials, now_ms)?;
        }

        if matches!(self.state, LinkState::Connecting { .. }) {
            self.check_connecting(now_ms)?;
        }
        if matches!(self.state, LinkState::Connected { .. }) {
            let read = self.read(now_ms);
            self.report_connected(events);
            read?;
            self.write(now_ms)?;
            self.pipeline.check_timeout(now_ms)?;
        }
        Ok(())
    }

    /// Starts to connect to the first of `addresses`. An address that fails at once is skipped.
    fn dial(
        &mut self,
        mut addresses: VecDeque<SocketAddr>,
        credentials: Credentials,
        now_ms: u64,
    ) -> Result<(), DisconnectReason> {
        let mut reason = "its name has no address".to_owned();
        while let Some(address) = addresses.pop_front() {
            match start_connect(address) {
                Ok(socket) => {
                    let deadline_ms = now_ms + timeout_to_ms(self.config.connect_timeout);
                    self.state = LinkState::Connecting {
                        socket,
                        deadline_ms,
                        remaining: addresses,
                        credentials,
                    };
                    return Ok(());
                }
                Err(error) => reason = format!("{address}: {error}"),
            }
        }
        Err(DisconnectReason::Other(reason))
    }

    fn check_connecting(&mut self, now_ms: u64) -> Result<(), DisconnectReason> {
        let idle = LinkState::Idle {
            retry_at_ms: now_ms,
        };
        let LinkState::Connecting {
            socket,
            deadline_ms,
            remaining,
            credentials,
        } = std::mem::replace(&mut self.state, idle)
        else {
            return Ok(());
        };

        let reason = match (socket.take_error(), socket.peer_addr()) {
            (Ok(None), Ok(peer)) => {
                socket::configure(&SockRef::from(&socket), self.config.request_timeout).map_err(
                    |error| {
                        DisconnectReason::Other(format!("the socket cannot be set up: {error}"))
                    },
                )?;
                let peer = peer
                    .as_socket()
                    .ok_or_else(|| DisconnectReason::other("the broker has no IP address"))?;
                let handshake = self.config.handshake(&credentials, peer.ip())?;
                let broker = self.dialer.broker().unwrap_or_default();
                let stream =
                    NonblockingSocket::new(socket.into(), credentials.tls_config(), broker)?;
                self.state = LinkState::Connected { stream };
                return self.pipeline.on_connected(handshake, now_ms);
            }
            (Ok(None), Err(_)) if now_ms < deadline_ms => {
                self.state = LinkState::Connecting {
                    socket,
                    deadline_ms,
                    remaining,
                    credentials,
                };
                return Ok(());
            }
            (Ok(None), Err(_)) => {
                format!(
                    "no connection within {} ms",
                    timeout_to_ms(self.config.connect_timeout)
                )
            }
            (Ok(Some(error)) | Err(error), _) => error_text(&error),
        };

        // A name may have several addresses (::1 and 127.0.0.1), and the broker may listen on only one of them.
        if remaining.is_empty() {
            Err(DisconnectReason::Other(reason))
        } else {
            self.dial(remaining, credentials, now_ms)
        }
    }

    fn read(&mut self, now_ms: u64) -> Result<(), DisconnectReason> {
        let LinkState::Connected { stream } = &mut self.state else {
            return Ok(());
        };
        let mut chunk = [0_u8; CHUNK_BYTES];
        let mut total = 0;
        while total < READ_BYTES_MAX || stream.has_unread() {
            match stream.read(&mut chunk) {
                Ok(0) => return Err(DisconnectReason::other(eof_error())),
                Ok(read) => {
                    total += read;
                    self.pipeline.on_input(&chunk[..read], now_ms)?;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => {
                    return Err(match LoginError::from_tls_error(&error) {
                        Some(login_error) => DisconnectReason::Login(login_error),
                        None => DisconnectReason::other(&error),
                    });
                }
            }
        }
        Ok(())
    }

    fn write(&mut self, now_ms: u64) -> Result<(), DisconnectReason> {
        let LinkState::Connected { stream } = &mut self.state else {
            return Ok(());
        };
        loop {
            self.pipeline.fill(now_ms);
            let out = self.pipeline.out();
            let written = if out.is_empty() {
                stream.flush().map(|()| 0)
            } else {
                stream.write(out)
            };
            match written {
                Ok(0) => return Ok(()),
                Ok(written) => out.advance(written),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(DisconnectReason::other(error)),
            }
        }
    }

    /// Adds the event `Connected` if the broker has just accepted the registration. It is called before the
    /// delivery results are collected, so that `Connected` precedes them in `events`.
    fn report_connected(&mut self, events: &mut Vec<ProducerEvent>) {
        if self.pipeline.is_ready() && !self.connect_reported {
            self.connect_reported = true;
            self.dialer.on_connected();
            let broker = self.dialer.broker().unwrap_or_default().to_owned();
            self.dns_cache.on_success(&broker);
            events.push(ProducerEvent::Connected { broker });
        }
        if self.pipeline.has_made_progress() {
            self.dialer.on_progress();
        }
    }
}

fn resolve(broker: &str) -> Result<VecDeque<SocketAddr>, DisconnectReason> {
    match broker.to_socket_addrs() {
        Ok(addresses) => Ok(addresses.collect()),
        Err(error) => Err(DisconnectReason::Other(format!(
            "the name of {broker} cannot be resolved: {error}"
        ))),
    }
}

/// Returns a socket that has started to connect.
fn start_connect(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    match socket.connect(&address.into()) {
        Ok(()) => Ok(socket),
        Err(error) if error.raw_os_error() == Some(nix::libc::EINPROGRESS) => Ok(socket),
        Err(error) => Err(error),
    }
}
