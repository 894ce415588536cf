//! Accepts the connections of Kafka and MQTT clients, in plain text or with TLS.
//!
//! At the connection limit, a new connection replaces one that has not logged in within a second. A client that has
//! logged in is kept even if idle. A rejected connection is simply closed, because Kafka and MQTT cannot send an error
//! before the client's first request.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::AuthError;
use aklight_common::boxed;
use aklight_store::{InjectedFault, Store};
use futures_util::future::BoxFuture;
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::{ClientConnection, LOGIN_TIMEOUT};
use crate::accept::{AcceptedConnection, ConnectionHandler, RejectReason};
use crate::client_listener::{ClientListener, EvictionTimeouts, open_stream};
use crate::connection_limit::ConnectionPermit;
use crate::tls::MaybeTlsAcceptor;

/// A login gets five seconds, because Kafka with TLS needs five round trips, and MQTT devices may be on a mobile
/// network.
const EVICTION_TIMEOUTS: EvictionTimeouts = EvictionTimeouts {
    idle: Duration::from_secs(1),
    pre_auth: Duration::from_secs(5),
};

/// The maximum number of unsent bytes that the kernel buffers for a connection. The default is megabytes. For a client
/// that reads slowly, the response to a ping would wait behind all those bytes.
const UNSENT_BYTES_MAX: u32 = 32 << 10;

/// The minimum time between two warnings about clients. A client may repeat its error many times a second.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// Serves one client. The second argument is the index of the listener that accepted the client.
pub type ServeConnectionFn =
    Box<dyn Fn(ClientConnection, usize) -> BoxFuture<'static, io::Result<()>> + Send + Sync>;

/// Accepts clients until the broker shuts down, then waits for their connections to end.
#[boxed]
pub async fn serve(
    listener: ClientListener,
    store: Arc<Store>,
    protocol: &'static str,
    serve_connection: ServeConnectionFn,
) {
    let handler = FramedHandler {
        store: store.clone(),
        acceptor: listener.acceptor.clone(),
        protocol,
        last_warning: None.into(),
        serve_connection,
    };
    listener
        .serve(store, protocol, EVICTION_TIMEOUTS, handler)
        .await;
}

struct FramedHandler {
    store: Arc<Store>,
    acceptor: MaybeTlsAcceptor,
    protocol: &'static str,
    last_warning: parking_lot::Mutex<Option<Instant>>,
    serve_connection: ServeConnectionFn,
}

impl ConnectionHandler for FramedHandler {
    async fn serve(&self, connection: AcceptedConnection) {
        let AcceptedConnection {
            socket,
            peer,
            listener,
            permit,
            pre_auth_permit,
        } = connection;
        let evicted = pre_auth_permit
            .as_ref()
            .unwrap_or(&permit)
            .evicted()
            .clone();
        let permit = Arc::new(permit);
        let result = async {
            let connection =
                Box::pin(self.handshake(socket, permit.clone(), pre_auth_permit)).await?;
            (self.serve_connection)(connection, listener).await
        };
        let mut fault = self.store.fault();
        tokio::select! {
            biased;
            _ = fault.wait_for(|fault| *fault == Some(InjectedFault::Dead)) => {}
            () = permit.evicted().cancelled() => {}
            () = evicted.cancelled() => {}
            result = result => self.log_close(peer, result),
        }
    }

    fn reject(&self, _socket: TcpStream, peer: SocketAddr, reason: RejectReason) {
        match reason {
            RejectReason::PreAuthLimit => {
                self.warn(format_args!("{peer} is refused: too many clients are logging in"));
            }
            RejectReason::ConnectionLimit(max) => self.warn(format_args!(
                "{peer} is refused: this port has reached its limit of {max} connections (--max-connections)"
            )),
        }
    }

    fn report_accept_error(&self, error: io::Error) {
        self.warn(format_args!("a connection cannot be accepted: {error}"));
    }
}

impl FramedHandler {
    async fn handshake(
        &self,
        socket: TcpStream,
        permit: Arc<ConnectionPermit>,
        pre_auth_permit: Option<ConnectionPermit>,
    ) -> io::Result<ClientConnection> {
        SockRef::from(&socket).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
        let stream =
            open_stream(socket, &permit, &self.acceptor, &self.store, LOGIN_TIMEOUT).await?;
        if self.acceptor.is_required() && !stream.is_tls() {
            let auth_error =
                AuthError::Forbidden("this broker accepts only TLS (--tls required)".into());
            let authenticator = self.store.authenticator();
            authenticator.record_denial(permit.peer_ip(), "connect in plain text", &auth_error);
            return Err(io::ErrorKind::PermissionDenied.into());
        }

        let (reader, writer) = stream.split();
        Ok(ClientConnection {
            reader,
            writer,
            permit,
            pre_auth_permit,
        })
    }

    fn log_close(&self, peer: SocketAddr, result: io::Result<()>) {
        let Err(error) = result else { return };
        match error.kind() {
            io::ErrorKind::TimedOut => {
                self.store.stats().slow_clients_disconnected.inc();
                self.warn(format_args!(
                    "{peer} was disconnected: it was too slow to read or to send"
                ));
            }
            io::ErrorKind::InvalidData | io::ErrorKind::FileTooLarge => {
                self.warn(format_args!("{peer} was disconnected: {error}"));
            }
            _ => tracing::debug!(%peer, %error, "a connection failed"),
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
