//! Accepts connections in plain text or with TLS, up to a maximum number.
//!
//! At the maximum, a new connection replaces one that has not logged in within a second ([`ConnectionLimiter`]). A
//! client that has logged in is kept even if idle. A refused connection is simply closed, because Kafka and MQTT cannot
//! send an error before the client's first request.
//!
//! If authentication is required, there is also a pre-auth limit ([`ConnectionLimiter::pre_auth`]).

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::AuthError;
use aklight_common::clock::SharedClock;
use aklight_store::{Fault, Store};
use futures_util::future::select_all;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::TaskTracker;

use super::{ClientConnection, LOGIN_TIMEOUT};
use crate::connection_limit::{ConnectionLimiter, ConnectionPermit};
use crate::tls::Acceptor;

/// How long a connection that has not logged in is safe from being replaced when the connection limit is reached.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a connection may take to log in when the pre-auth limit is reached. Kafka with TLS needs five
/// round trips, and MQTT devices may be on a mobile network.
const PRE_AUTH_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause before `accept` is retried after it has failed for lack of file descriptors or memory.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// How long connections may take to end when the broker shuts down.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a connection must be silent before TCP checks whether the client still exists.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// The maximum number of unsent bytes that the kernel buffers for a connection. The default is megabytes. For a client
/// that reads slowly, the response to a ping would wait behind all those bytes.
const UNSENT_BYTES_MAX: u32 = 32 << 10;

/// The minimum time between two warnings about clients. A client may repeat its error many times a second.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// The listening sockets and connection settings of one protocol, Kafka or MQTT.
pub struct Listener {
    /// The listeners. If the list is empty, the protocol is disabled.
    pub listeners: Vec<TcpListener>,
    /// Detects whether a client uses TLS or plain text.
    pub acceptor: Acceptor,
    /// The maximum number of connections.
    pub connections_max: usize,
    /// The clock that measures how long connections have been waiting to log in.
    pub clock: SharedClock,
}

/// The state that the tasks of all connections share.
struct AcceptContext {
    store: Arc<Store>,
    acceptor: Acceptor,
    protocol: &'static str,
    last_warning: parking_lot::Mutex<Option<Instant>>,
}

impl Listener {
    /// Accepts clients until the broker shuts down, then waits for their connections to end. `serve_connection` serves
    /// one client. Its second argument is the index of the listener that accepted the client.
    pub async fn serve<F>(
        self,
        store: Arc<Store>,
        protocol: &'static str,
        serve_connection: impl Fn(ClientConnection, usize) -> F + Clone + Send + Sync + 'static,
    ) where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        let Self { listeners, acceptor, connections_max, clock } = self;
        if listeners.is_empty() {
            return;
        }
        let context =
            Arc::new(AcceptContext { store, acceptor, protocol, last_warning: None.into() });
        let (store, connections) = (&context.store, TaskTracker::new());
        let pre_auth = (!store.authenticator().allows_anonymous())
            .then(|| ConnectionLimiter::pre_auth(PRE_AUTH_TIMEOUT, clock.clone()));
        let limiter = ConnectionLimiter::new(connections_max, IDLE_TIMEOUT, clock);
        let accept = || select_all(listeners.iter().map(|listener| Box::pin(listener.accept())));
        while let Some((accepted, nth, _)) = store.stopping().run_until_cancelled(accept()).await {
            let (socket, peer) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    context.warn(format_args!("a connection cannot be accepted: {error}"));
                    sleep(ACCEPT_BACKOFF).await;
                    continue;
                }
            };
            let pre_auth_permit = pre_auth.as_ref().map(|pre_auth| pre_auth.try_acquire(peer.ip()));
            if let Some(None) = pre_auth_permit {
                store.stats().connections_refused.inc();
                context.warn(format_args!("{peer} is refused: too many clients are logging in"));
                continue;
            }
            let pre_auth_permit =
                pre_auth_permit.flatten().inspect(|permit| permit.set_busy(false));
            let Some(permit) = limiter.try_acquire(peer.ip()).map(Arc::new) else {
                store.stats().connections_refused.inc();
                context.warn(format_args!(
                    "{peer} is refused: this port has reached its limit of {connections_max} connections (--max-connections)"
                ));
                continue;
            };
            let (context, serve_connection) = (context.clone(), serve_connection.clone());
            connections.spawn(async move {
                let evicted = pre_auth_permit.as_ref().unwrap_or(&permit).evicted().clone();
                let result = async {
                    let connection =
                        Box::pin(context.handshake(socket, permit.clone(), pre_auth_permit))
                            .await?;
                    // The future is boxed, so that the task does not reserve memory for it twice.
                    Box::pin(serve_connection(connection, nth)).await
                };
                let mut fault = context.store.fault();
                context.store.stats().connections.inc();
                tokio::select! {
                    biased;
                    _ = fault.wait_for(|fault| *fault == Some(Fault::Dead)) => {}
                    () = permit.evicted().cancelled() => {}
                    () = evicted.cancelled() => {}
                    result = result => context.log_close(peer, result),
                }
                context.store.stats().connections.dec();
            });
        }
        drop(listeners);
        connections.close();
        if timeout(DRAIN_TIMEOUT, connections.wait()).await.is_err() {
            tracing::warn!(
                "{} {protocol} clients did not read their last responses",
                connections.len()
            );
        }
    }
}

impl AcceptContext {
    async fn handshake(
        &self,
        socket: TcpStream,
        permit: Arc<ConnectionPermit>,
        pre_auth_permit: Option<ConnectionPermit>,
    ) -> io::Result<ClientConnection> {
        socket.set_nodelay(true)?;
        let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE / 4);
        SockRef::from(&socket).set_tcp_keepalive(&keepalive)?;
        SockRef::from(&socket).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
        let (authenticator, stopping) = (self.store.authenticator(), self.store.stopping());
        let read_timeout =
            if authenticator.allows_anonymous() { Duration::MAX } else { LOGIN_TIMEOUT };
        let accepted = self.acceptor.accept(socket, &permit, stopping, read_timeout).await?;
        if self.acceptor.is_required() && !accepted.is_tls() {
            let auth_error =
                AuthError::Forbidden("this broker accepts only TLS (--tls required)".into());
            authenticator.record_denial(permit.peer_ip(), "connect in plain text", &auth_error);
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let (reading, writing) = accepted.split();
        Ok(ClientConnection { reader: reading, writer: writing, permit, pre_auth_permit })
    }

    fn log_close(&self, peer: SocketAddr, result: io::Result<()>) {
        let Err(error) = result else { return };
        match error.kind() {
            io::ErrorKind::TimedOut => {
                self.store.stats().slow_clients_disconnected.inc();
                self.warn(format_args!("{peer} was cut off: it was too slow to read or to send"));
            }
            io::ErrorKind::InvalidData | io::ErrorKind::FileTooLarge => {
                self.warn(format_args!("{peer} was disconnected: {error}"));
            }
            _ => tracing::debug!(%peer, %error, "a connection broke"),
        }
    }

    fn warn(&self, text: std::fmt::Arguments<'_>) {
        let mut last_warning = self.last_warning.lock();
        if last_warning.is_none_or(|last_warning| last_warning.elapsed() >= WARN_INTERVAL) {
            *last_warning = Some(Instant::now());
            self.store.events().warn(self.protocol, text.to_string());
        } else {
            tracing::debug!(self.protocol, "{text}");
        }
    }
}
