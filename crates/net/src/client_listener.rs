//! What the ports of the line protocol, Kafka and MQTT add to the accept loop.
//!
//! Each protocol has at most `--max-connections` connections, which are counted in the broker's metrics. If
//! authentication is required, a connection also needs a permit under the pre-auth limit until it has logged in. This
//! bounds the memory that unauthenticated clients can take, and keeps them from using up the permits of others.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::boxed;
use aklight_common::clock::SharedClock;
use aklight_store::{InjectedFault, Store};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};

use crate::accept::{
    AcceptLoop, AcceptedConnection, AdmissionPolicy, ConnectionHandler, RejectReason,
};
use crate::connection_limit::{ConnectionLimiter, ConnectionPermit};
use crate::tls::{MaybeTlsAcceptor, MaybeTlsStream};

/// The maximum number of connections of a protocol that have not logged in yet, if authentication is required. Each
/// takes up to 30 KiB for TLS, and as much for its first message.
const PRE_AUTH_MAX: usize = 256;

/// How long clients have to read their pending responses when the broker shuts down. This is less than the ten seconds
/// that containers are given to stop.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The idle time before TCP keepalive probes start. Without them, a half-open connection would never be closed.
const TCP_KEEPALIVE_IDLE: Duration = Duration::from_secs(60);

/// The listening sockets and connection settings of one client protocol.
pub struct ClientListener {
    /// The listeners. If the list is empty, the protocol is disabled.
    pub listeners: Vec<Arc<TcpListener>>,
    /// Detects whether a client uses TLS or plain text.
    pub acceptor: MaybeTlsAcceptor,
    /// The maximum number of connections.
    pub connections_max: usize,
    /// The clock that measures how long connections have been idle.
    pub clock: SharedClock,
}

/// How long a connection is safe from eviction. Within these times, it is evicted only if its address has more than its
/// share of the permits.
#[derive(Debug, Clone, Copy)]
pub struct EvictionTimeouts {
    /// How long a connection may be idle when the connection limit is reached.
    pub idle: Duration,
    /// How long a connection may take to log in when the pre-auth limit is reached.
    pub pre_auth: Duration,
}

impl ClientListener {
    /// Accepts clients until the store stops, then waits for their connections to end. `protocol` is a name for the
    /// log.
    pub async fn serve(
        self,
        store: Arc<Store>,
        protocol: &str,
        timeouts: EvictionTimeouts,
        handler: impl ConnectionHandler,
    ) {
        let Self {
            listeners,
            connections_max,
            clock,
            ..
        } = self;
        if listeners.is_empty() {
            return;
        }

        let pre_auth = (!store.authenticator().allows_anonymous())
            .then(|| ConnectionLimiter::new(PRE_AUTH_MAX, timeouts.pre_auth, clock.clone()));
        let limiter = ConnectionLimiter::new(connections_max, timeouts.idle, clock);
        let accept_loop = AcceptLoop {
            listeners,
            admission: AdmissionPolicy::Reject { limiter, pre_auth },
            stopping: store.stopping().clone(),
            drain_timeout: DRAIN_TIMEOUT,
        };
        let remaining = accept_loop
            .run(CountingHandler {
                store: store.clone(),
                handler,
            })
            .await;
        if remaining > 0 {
            let text = format!("{remaining} {protocol} clients did not read their last responses");
            store.events().warn("stop", text);
        }
    }
}

/// Sets the TCP options of a client's socket, and performs the TLS handshake if the client starts one.
///
/// # Errors
/// When the handshake fails, or when authentication is required and the client sends nothing within `login_timeout`.
#[boxed]
pub async fn open_stream(
    socket: TcpStream,
    permit: &ConnectionPermit,
    acceptor: &MaybeTlsAcceptor,
    store: &Store,
    login_timeout: Duration,
) -> io::Result<MaybeTlsStream> {
    socket.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(TCP_KEEPALIVE_IDLE)
        .with_interval(TCP_KEEPALIVE_IDLE / 4);
    SockRef::from(&socket).set_tcp_keepalive(&keepalive)?;

    let read_timeout = if store.authenticator().allows_anonymous() {
        Duration::MAX
    } else {
        login_timeout
    };
    acceptor
        .accept(socket, permit, store.stopping(), read_timeout)
        .await
}

/// Counts open and rejected connections. While the fault `dead` is injected, it closes new ones without a response.
struct CountingHandler<H> {
    store: Arc<Store>,
    handler: H,
}

impl<H> CountingHandler<H> {
    fn is_dead(&self) -> bool {
        *self.store.fault().borrow() == Some(InjectedFault::Dead)
    }
}

impl<H: ConnectionHandler> ConnectionHandler for CountingHandler<H> {
    async fn serve(&self, connection: AcceptedConnection) {
        if !self.is_dead() {
            self.store.stats().connections.inc();
            self.handler.serve(connection).await;
            self.store.stats().connections.dec();
        }
    }

    fn reject(&self, socket: TcpStream, peer: SocketAddr, reason: RejectReason) {
        if !self.is_dead() {
            self.store.stats().connections_refused.inc();
            self.handler.reject(socket, peer, reason);
        }
    }

    fn report_accept_error(&self, error: io::Error) {
        self.handler.report_accept_error(error);
    }
}
