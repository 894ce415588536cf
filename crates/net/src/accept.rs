//! The accept loop of every port: the line protocol, Kafka, MQTT, HTTP and the port for other brokers.
//!
//! The loop only accepts a socket, acquires its permits and starts its task. It never reads from a socket, so a slow
//! client cannot delay the others. A [`ConnectionHandler`] supplies what depends on the protocol.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::connection_limit::{ConnectionLimiter, ConnectionPermit};

/// The delay before `accept` is retried after it has failed for lack of file descriptors or memory.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The part of a server that depends on its protocol.
pub trait ConnectionHandler: Send + Sync + 'static {
    /// Serves a connection, in its own task. The connection must end when one of its permits is evicted.
    fn serve(&self, connection: AcceptedConnection) -> impl Future<Output = ()> + Send;

    /// Closes a connection that got no permit. This runs in the accept loop, so it must not block.
    fn reject(&self, _socket: TcpStream, _peer: SocketAddr, _reason: RejectReason) {}

    /// Reports that `accept` has failed. The loop tries again after a pause.
    fn report_accept_error(&self, error: io::Error);
}

/// A new connection with its permits. Both permits are marked as idle.
pub struct AcceptedConnection {
    /// The socket, from which nothing has been read.
    pub socket: TcpStream,
    /// The peer's address.
    pub peer: SocketAddr,
    /// The index in [`AcceptLoop::listeners`] of the listener that accepted the socket.
    pub listener: usize,
    /// The permit under the port's connection limit.
    pub permit: ConnectionPermit,
    /// The permit under the pre-auth limit, if the port has one. The handler drops it after the login.
    pub pre_auth_permit: Option<ConnectionPermit>,
}

/// Why a connection got no permit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RejectReason {
    /// Too many clients have not logged in yet.
    PreAuthLimit,
    /// The port has reached its limit, which is this number of connections.
    ConnectionLimit(usize),
}

/// The limits of a port, and what happens to a new connection if no other can be evicted for it.
pub enum AdmissionPolicy {
    /// The connection waits for a permit. Later connections wait in the kernel's accept queue.
    Wait(Arc<ConnectionLimiter>),
    /// The connection is passed to [`ConnectionHandler::reject`].
    Reject {
        /// The limit for all connections.
        limiter: Arc<ConnectionLimiter>,
        /// An additional limit for the connections that have not logged in.
        pre_auth: Option<Arc<ConnectionLimiter>>,
    },
}

impl AdmissionPolicy {
    /// Returns the permit and the pre-auth permit for a new connection.
    async fn admit(
        &self,
        peer: SocketAddr,
    ) -> Result<(ConnectionPermit, Option<ConnectionPermit>), RejectReason> {
        match self {
            Self::Wait(limiter) => {
                // These limiters evict an idle connection at once. Yielding lets earlier connections read their
                // requests, so that in a burst the later ones do not evict them.
                yield_now().await;
                Ok((limiter.acquire(peer.ip()).await, None))
            }
            Self::Reject { limiter, pre_auth } => {
                // The pre-auth permit comes first, so that a client that is rejected evicts no authenticated one.
                let pre_auth_permit = match pre_auth {
                    Some(pre_auth) => Some(
                        pre_auth
                            .try_acquire(peer.ip())
                            .ok_or(RejectReason::PreAuthLimit)?,
                    ),
                    None => None,
                };
                let permit = limiter
                    .try_acquire(peer.ip())
                    .ok_or(RejectReason::ConnectionLimit(limiter.limit()))?;
                Ok((permit, pre_auth_permit))
            }
        }
    }
}

/// The listening sockets of one server, with its limits.
pub struct AcceptLoop {
    /// The listeners. There must be at least one.
    pub listeners: Vec<Arc<TcpListener>>,
    /// The limits that the connections of all listeners share.
    pub admission: AdmissionPolicy,
    /// Ends the loop when it is cancelled.
    pub stopping: CancellationToken,
    /// How long the connections may take to end after the loop has ended.
    pub drain_timeout: Duration,
}

impl AcceptLoop {
    /// Accepts connections until `stopping` is cancelled. Then closes the listeners, and waits for the connections to
    /// end. Returns the number of connections that are still open after `drain_timeout`. Their tasks are not aborted.
    pub async fn run(self, handler: impl ConnectionHandler) -> usize {
        let Self {
            listeners,
            admission,
            stopping,
            drain_timeout,
        } = self;
        let handler = Arc::new(handler);
        let connections = TaskTracker::new();

        loop {
            let accepting = accept_one(&listeners, &admission, &handler, &connections);
            if stopping.run_until_cancelled(accepting).await.is_none() {
                break;
            }
        }
        drop(listeners);
        connections.close();

        // The returned count shows whether the drain timed out.
        let _ = timeout(drain_timeout, connections.wait()).await;
        connections.len()
    }
}

/// Accepts the next connection, and either rejects it or serves it in a task of `connections`.
async fn accept_one(
    listeners: &[Arc<TcpListener>],
    admission: &AdmissionPolicy,
    handler: &Arc<impl ConnectionHandler>,
    connections: &TaskTracker,
) {
    let IncomingConnection {
        socket,
        peer,
        listener,
    } = accept(listeners, |error| handler.report_accept_error(error)).await;
    match admission.admit(peer).await {
        Ok((permit, pre_auth_permit)) => {
            if let Some(pre_auth_permit) = &pre_auth_permit {
                pre_auth_permit.set_busy(false);
            }
            permit.set_busy(false);
            let connection = AcceptedConnection {
                socket,
                peer,
                listener,
                permit,
                pre_auth_permit,
            };
            let handler = handler.clone();
            connections.spawn(async move { handler.serve(connection).await });
        }
        Err(reason) => handler.reject(socket, peer, reason),
    }
}

/// A connection that has no permit yet.
pub struct IncomingConnection {
    /// The socket of the connection.
    pub socket: TcpStream,
    /// The address of the client.
    pub peer: SocketAddr,
    /// The index of the listener that has accepted the connection.
    pub listener: usize,
}

/// Returns the next connection of any listener. After an error, calls `report_error` and tries again.
pub async fn accept(
    listeners: &[Arc<TcpListener>],
    report_error: impl Fn(io::Error),
) -> IncomingConnection {
    loop {
        match select_all(listeners.iter().map(|listener| Box::pin(listener.accept()))).await {
            (Ok((socket, peer)), listener, _) => {
                return IncomingConnection {
                    socket,
                    peer,
                    listener,
                };
            }
            // Only this connection has failed, while it was in the accept queue.
            (Err(error), ..) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            (Err(error), ..) => {
                report_error(error);
                sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}
