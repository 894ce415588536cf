//! Accepts connections in plain text or with TLS, up to a maximum number.
//!
//! At the maximum, a new connection replaces one that has not logged in within a second ([`Places`]). A client that has
//! logged in is kept even if idle. A refused connection is simply closed, because Kafka and MQTT cannot send an error
//! before the client's first request.
//!
//! If the broker requires a login, it also limits the connections that have not logged in yet ([`Places::lobby`]).

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::Denial;
use aklight_common::clock::SharedClock;
use aklight_store::{Fault, Store};
use futures_util::future::select_all;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::TaskTracker;

use super::{LOGIN_WAIT, Link};
use crate::places::{Place, Places};
use crate::tls::Acceptor;

/// How long a connection that has not logged in is safe from being replaced when the connection limit is reached.
const QUIET: Duration = Duration::from_secs(1);

/// How long a connection may take to log in when the limit on pending logins is reached. Kafka with TLS needs five
/// round trips, and MQTT devices may be on a mobile network.
const LOBBY_TIME: Duration = Duration::from_secs(5);

/// The pause before `accept` is retried after it has failed for lack of file descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How long connections may take to end when the broker shuts down.
const DRAIN: Duration = Duration::from_secs(5);

/// How long a connection must be silent before TCP checks whether the client still exists.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// The maximum number of unsent bytes that the kernel buffers for a connection. The default is megabytes. For a client
/// that reads slowly, the answer to a ping would wait behind all those bytes.
const UNSENT_BYTES_MAX: u32 = 32 << 10;

/// The minimum time between two warnings about clients. A client may repeat its mistake many times a second.
const WARN_EVERY: Duration = Duration::from_secs(10);

/// The listening sockets and connection settings of one protocol, Kafka or MQTT.
pub struct Port {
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
struct Serving {
    store: Arc<Store>,
    acceptor: Acceptor,
    protocol: &'static str,
    warned: parking_lot::Mutex<Option<Instant>>,
}

impl Port {
    /// Accepts clients until the broker shuts down, then waits for their connections to end. `converse` serves one
    /// client. Its second argument is the index of the listener that accepted the client.
    pub(in crate::doors) async fn serve<F>(
        self,
        store: Arc<Store>,
        protocol: &'static str,
        converse: impl Fn(Link, usize) -> F + Clone + Send + Sync + 'static,
    ) where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        let Self { listeners, acceptor, connections_max, clock } = self;
        if listeners.is_empty() {
            return;
        }
        let serving = Arc::new(Serving { store, acceptor, protocol, warned: None.into() });
        let (store, connections) = (&serving.store, TaskTracker::new());
        let lobby = (!store.gate().is_open()).then(|| Places::lobby(LOBBY_TIME, clock.clone()));
        let places = Places::new(connections_max, QUIET, clock);
        let accept = || select_all(listeners.iter().map(|listener| Box::pin(listener.accept())));
        while let Some((accepted, nth, _)) = store.stopping().run_until_cancelled(accept()).await {
            let (socket, peer) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    serving.warn(format_args!("a connection cannot be accepted: {error}"));
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let in_lobby = lobby.as_ref().map(|lobby| lobby.take(peer.ip()));
            if let Some(None) = in_lobby {
                store.stats().connections_refused.inc();
                serving.warn(format_args!("{peer} is refused: too many clients are logging in"));
                continue;
            }
            let in_lobby = in_lobby.flatten().inspect(|place| place.serve(false));
            let Some(place) = places.take(peer.ip()).map(Arc::new) else {
                store.stats().connections_refused.inc();
                serving.warn(format_args!(
                    "{peer} is refused: this port has reached its limit of {connections_max} connections (--max-connections)"
                ));
                continue;
            };
            let (serving, converse) = (serving.clone(), converse.clone());
            connections.spawn(async move {
                let evicted = in_lobby.as_ref().unwrap_or(&place).lost().clone();
                let served = async {
                    let link = Box::pin(serving.enter(socket, place.clone(), in_lobby)).await?;
                    // The future is boxed, so that the task does not reserve memory for it twice.
                    Box::pin(converse(link, nth)).await
                };
                let mut fault = serving.store.fault();
                serving.store.stats().connections.inc();
                tokio::select! {
                    biased;
                    _ = fault.wait_for(|fault| *fault == Some(Fault::Dead)) => {}
                    () = place.lost().cancelled() => {}
                    () = evicted.cancelled() => {}
                    served = served => serving.note_end(peer, served),
                }
                serving.store.stats().connections.dec();
            });
        }
        drop(listeners);
        connections.close();
        if timeout(DRAIN, connections.wait()).await.is_err() {
            tracing::warn!(
                "{} {protocol} clients did not read their last answers",
                connections.len()
            );
        }
    }
}

impl Serving {
    async fn enter(
        &self,
        socket: TcpStream,
        place: Arc<Place>,
        in_lobby: Option<Place>,
    ) -> io::Result<Link> {
        socket.set_nodelay(true)?;
        let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE / 4);
        SockRef::from(&socket).set_tcp_keepalive(&keepalive)?;
        SockRef::from(&socket).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
        let (gate, stopping) = (self.store.gate(), self.store.stopping());
        let silence_max = if gate.is_open() { Duration::MAX } else { LOGIN_WAIT };
        let accepted = self.acceptor.accept(socket, &place, stopping, silence_max).await?;
        if self.acceptor.is_required() && !accepted.is_tls() {
            let denial = Denial::Forbidden("this broker accepts only TLS (--tls required)".into());
            gate.refuse(place.from(), "connect in plain text", &denial);
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let (reading, writing) = accepted.split();
        Ok(Link { reading, writing, place, in_lobby })
    }

    fn note_end(&self, peer: SocketAddr, served: io::Result<()>) {
        let Err(error) = served else { return };
        match error.kind() {
            io::ErrorKind::TimedOut => {
                self.store.stats().clients_cut_off.inc();
                self.warn(format_args!("{peer} was cut off: it was too slow to read or to send"));
            }
            io::ErrorKind::InvalidData | io::ErrorKind::FileTooLarge => {
                self.warn(format_args!("{peer} was disconnected: {error}"));
            }
            _ => tracing::debug!(%peer, %error, "a connection broke"),
        }
    }

    fn warn(&self, text: std::fmt::Arguments<'_>) {
        let mut warned = self.warned.lock();
        if warned.is_none_or(|warned| warned.elapsed() >= WARN_EVERY) {
            *warned = Some(Instant::now());
            self.store.events().warn(self.protocol, text.to_string());
        } else {
            tracing::debug!(self.protocol, "{text}");
        }
    }
}
