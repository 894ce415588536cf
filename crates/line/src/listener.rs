//! Accepts the connections of clients, up to a maximum number.
//!
//! When the maximum is reached, a new connection evicts a less useful one, for example an idle one
//! ([`ConnectionLimiter`]). The evicted connection receives the reason and is closed. If no connection can be evicted,
//! the new one receives an error line and is closed.
//!
//! If authentication is required, a connection also needs a permit under the pre-auth limit until it has logged in.
//! This bounds the memory that unauthenticated clients can take, and keeps them from using up the permits of
//! authenticated clients.
//!
//! A connection has two tasks: one reads commands, and one sends replies. They end together. When the client leaves,
//! the pending replies are still written. When the replies cannot be written, the broker stops reading from the
//! client.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{AuthError, Principal};
use aklight_common::clock::SharedClock;
use aklight_net::connection_limit::{ActivityTracker, ConnectionLimiter, ConnectionPermit};
use aklight_net::socket_writer;
use aklight_net::tls::{Acceptor, MaybeTlsStream};
use aklight_protocol::wire::{ErrorCode, Reply, WireError};
use aklight_store::Fault;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::LineServer;
use super::handler::CommandHandler;
use super::login::{self, AuthenticatedClient};
use super::reader::{BoxedReader, CommandReader, WORK_MAX};
use super::worker::QueueWorker;
use super::write_buffer::{BoxedWriter, WriteBuffer};

/// How long the broker keeps reading a client's input after the broker has ended the connection. If the socket were
/// closed at once with unread input, the kernel could discard the last reply.
const LINGER: Duration = Duration::from_secs(1);

/// A refused connection stays open briefly, so that the client can read the error message. At most this many stay open
/// at once. Any others are closed as soon as the message is sent.
const LINGERING_MAX: usize = 64;

/// How long a connection may take to log in when the pre-auth limit is reached. A login with TLS takes less, even
/// between two continents. Within this time, a connection is evicted only if its address has more than its share of the
/// permits.
const PRE_AUTH_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause before `accept` is retried after it has failed for lack of file descriptors or memory.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// How long clients have to read their pending replies when the broker shuts down. This is less than the ten
/// seconds that containers are given to stop.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a connection must be idle before it may be evicted. A producer with default settings is never idle for this
/// long. The time is shorter than a client's timeout, so a new client can evict an idle connection before giving up.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a connection must be silent before TCP checks whether the client still exists. Without this check, the
/// connection of a host that vanished would stay open.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// How long a starting broker lets clients wait in the kernel's accept queue before it begins to refuse them. A broker
/// usually starts within this time.
const STARTUP_GRACE: Duration = Duration::from_secs(3);

/// Refuses clients with an error message until the caller drops this future. This is used while the broker
/// starts or waits for the rest of its cluster, and so cannot handle commands. The message tells clients to
/// try another broker.
pub async fn reject_while_starting(listener: Arc<TcpListener>) -> Infallible {
    tokio::time::sleep(STARTUP_GRACE).await;
    let error = ErrorCode::Unavailable.with_message(
        "this broker is starting, or waits for the others of its cluster: try another broker, or this one later (/debug/events on its HTTP port shows what it waits for)",
    );
    loop {
        match listener.accept().await {
            // Errors are ignored. A client that has already disconnected does not need the error message.
            Ok((socket, _)) => drop(send_error_and_close(socket, error.clone())),
            Err(_) => tokio::time::sleep(ACCEPT_BACKOFF).await,
        }
    }
}

/// Accepts clients until the broker shuts down, then waits until their replies are written.
pub async fn serve(
    listener: Arc<TcpListener>,
    acceptor: Acceptor,
    server: Arc<LineServer>,
    connections_max: usize,
    clock: SharedClock,
) {
    let store = &server.store;
    let fault = store.fault();
    let limiter = ConnectionLimiter::new(connections_max, IDLE_TIMEOUT, clock.clone());
    let pre_auth = (!store.authenticator().allows_anonymous())
        .then(|| ConnectionLimiter::pre_auth(PRE_AUTH_TIMEOUT, clock.clone()));
    let lingering = Arc::new(Semaphore::new(LINGERING_MAX));
    let connections = TaskTracker::new();
    while let Some(accepted) = store.stopping().run_until_cancelled(listener.accept()).await {
        let (socket, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                store.events().warn("accept", format!("a connection cannot be accepted: {error}"));
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        if *fault.borrow() == Some(Fault::Dead) {
            continue;
        }
        let pre_auth_permit = pre_auth.as_ref().map(|pre_auth| pre_auth.try_acquire(peer.ip()));
        if let Some(None) = pre_auth_permit {
            store.stats().connections_refused.inc();
            drop(send_error_and_close(
                socket,
                ErrorCode::Busy.with_message("too many clients are logging in: try again"),
            ));
            continue;
        }
        let pre_auth_permit = pre_auth_permit.flatten().inspect(|permit| permit.set_busy(false));
        let Some(permit) = limiter.try_acquire(peer.ip()) else {
            store.stats().connections_refused.inc();
            // `refuse` sends the client an error message. If that fails, the failure is ignored, because a client that
            // has already disconnected does not need the message.
            if let Ok(refused) = reject_at_limit(socket, connections_max)
                && let Ok(permit) = lingering.clone().try_acquire_owned()
            {
                tokio::spawn(async move {
                    let _ = timeout(LINGER, read_to_end(refused)).await;
                    drop(permit);
                });
            }
            continue;
        };
        let (acceptor, server) = (acceptor.clone(), server.clone());
        connections.spawn(async move {
            server.store.stats().connections.inc();
            if let Err(error) =
                serve_socket(socket, &acceptor, server.clone(), (permit, pre_auth_permit)).await
            {
                log_close(&server, peer, &error);
            }
            server.store.stats().connections.dec();
        });
    }
    connections.close();
    if timeout(DRAIN_TIMEOUT, connections.wait()).await.is_err() {
        let remaining = connections.len();
        store
            .events()
            .warn("stop", format!("{remaining} clients did not read their last responses"));
    }
}

/// Serves a new connection. If authentication is required, it holds `pre_auth_permit` until it logs in.
async fn serve_socket(
    socket: TcpStream,
    acceptor: &Acceptor,
    server: Arc<LineServer>,
    (permit, pre_auth_permit): (ConnectionPermit, Option<ConnectionPermit>),
) -> io::Result<()> {
    let permit = Arc::new(permit);
    // The future is boxed, so that the memory of the handshake and the login is freed when they are over.
    let connecting = Box::pin(handshake(socket, acceptor, &server, &permit));
    let connected = match pre_auth_permit {
        Some(pre_auth_permit) => {
            pre_auth_permit.evicted().run_until_cancelled(connecting).await.unwrap_or(Ok(None))
        }
        None => connecting.await,
    };
    let Some(client) = connected? else { return Ok(()) };
    // The future is boxed, so that its memory is allocated only for an authenticated client.
    Box::pin(serve_client(client, server, permit)).await
}

/// Performs the TLS handshake if the client starts one, and authenticates the client.
async fn handshake(
    socket: TcpStream,
    acceptor: &Acceptor,
    server: &LineServer,
    permit: &Arc<ConnectionPermit>,
) -> io::Result<Option<AuthenticatedConnection>> {
    socket.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE / 4);
    SockRef::from(&socket).set_tcp_keepalive(&keepalive)?;
    let (authenticator, stopping) = (server.store.authenticator(), server.store.stopping());
    let read_timeout =
        if authenticator.allows_anonymous() { Duration::MAX } else { login::LOGIN_TIMEOUT };
    let (reader, writer) = match acceptor.accept(socket, permit, stopping, read_timeout).await? {
        MaybeTlsStream::Plain(socket) if acceptor.is_required() => {
            let text = "this broker accepts only TLS (--tls required): give the program --ca";
            authenticator.record_denial(
                permit.peer_ip(),
                "connect in plain text",
                &AuthError::Forbidden(text.to_owned()),
            );
            let refused = send_error_and_close(socket, ErrorCode::Unauthorized.with_message(text))?;
            return timeout(LINGER, read_to_end(refused)).await.unwrap_or(Ok(())).map(|()| None);
        }
        // A plain socket is split directly, to avoid a second `Box` that every read and write would pass through.
        MaybeTlsStream::Plain(socket) => track_activity(socket_writer::split(socket), permit),
        encrypted @ MaybeTlsStream::Tls(_) => track_activity(encrypted.split(), permit),
    };
    log_in(reader, writer, server, permit).await
}

/// Makes both halves of a connection record the client's activity in the connection's permit.
fn track_activity<R, W>(
    (reader, writer): (R, W),
    permit: &Arc<ConnectionPermit>,
) -> (BoxedReader, BoxedWriter)
where
    R: AsyncRead + Send + Sync + Unpin + 'static,
    W: AsyncWrite + Send + Sync + Unpin + 'static,
{
    let reader = Box::new(ActivityTracker { inner: reader, permit: permit.clone() });
    (reader, Box::new(ActivityTracker { inner: writer, permit: permit.clone() }))
}

/// Serves one client over any bidirectional byte stream. Returns when either side ends the connection, or
/// when the broker evicts it for another client.
///
/// # Errors
/// When the client has disconnected, or the broker has cut it off ([`io::ErrorKind::TimedOut`]).
pub async fn serve_connection(
    reader: BoxedReader,
    writer: BoxedWriter,
    server: Arc<LineServer>,
    permit: Arc<ConnectionPermit>,
) -> io::Result<()> {
    let Some(client) = log_in(reader, writer, &server, &permit).await? else { return Ok(()) };
    serve_client(client, server, permit).await
}

struct AuthenticatedConnection {
    reader: BoxedReader,
    writer: BoxedWriter,
    login: AuthenticatedClient,
}

/// Authenticates the client. Returns `None` if the connection has ended before that.
async fn log_in(
    mut reader: BoxedReader,
    mut writer: BoxedWriter,
    server: &LineServer,
    permit: &ConnectionPermit,
) -> io::Result<Option<AuthenticatedConnection>> {
    // A connection that has not logged in may be evicted for any other client that needs its permit.
    permit.set_busy(false);
    let login = tokio::select! {
        biased;
        login = login::authenticate(&server.store, permit.peer_ip(), &mut reader, &mut writer) => login?,
        () = permit.evicted().cancelled() => return Ok(None),
        () = server.store.stopping().cancelled() => return Ok(None),
    };
    let Some(login) = login else {
        let closed = async { writer.shutdown().await.and(read_to_end(reader).await) };
        return timeout(LINGER, closed).await.unwrap_or(Ok(())).map(|()| None);
    };
    permit.set_busy(true);
    Ok(Some(AuthenticatedConnection { reader, writer, login }))
}

async fn serve_client(
    client: AuthenticatedConnection,
    server: Arc<LineServer>,
    permit: Arc<ConnectionPermit>,
) -> io::Result<()> {
    let AuthenticatedConnection { reader, writer, login } = client;
    let closed = server.store.stopping().child_token();
    let handle = server.store.handle(login.principal.clone());
    let (queue, work) = mpsc::channel(WORK_MAX);
    let out = WriteBuffer::new(writer, server.limits.stall_timeout);
    let command_reader = CommandReader::new(
        server.clone(),
        handle.clone(),
        reader,
        queue,
        permit.clone(),
        closed.clone(),
    );
    let input_closed = closed.child_token();
    let worker = QueueWorker::new(
        handle.clone(),
        server.response_budget.clone(),
        permit.clone(),
        closed.clone(),
        input_closed.clone(),
    );
    let command_reader = tokio::spawn(async move {
        let _input_guard = input_closed.drop_guard();
        command_reader.read().await
    });
    let mut fault = server.store.fault();
    let handler =
        CommandHandler::new(server.clone(), handle, worker, out, permit.clone(), closed.clone());
    let result = tokio::select! {
        result = handler.run(work) => result,
        () = close_on_eviction(&permit, &login.principal, &closed) => Err(io::ErrorKind::ConnectionAborted.into()),
        Ok(_) = fault.wait_for(|fault| *fault == Some(Fault::Dead)) => {
            Err(io::ErrorKind::ConnectionAborted.into())
        }
    };
    // No more replies can be sent, so the reader task is cancelled. It is not aborted, because it must still pass the
    // records that it has accepted to their partitions.
    closed.cancel();
    if let Ok(reader) = command_reader.await
        && result.is_ok()
        && !permit.evicted().is_cancelled()
    {
        // The remaining input is read and discarded. Closing a socket with unread input resets the connection, and the
        // client may then lose the last replies.
        let _ = timeout(LINGER, read_to_end(reader)).await;
    }
    result
}

/// Waits until the broker evicts this connection, or the principal's credential is
/// revoked. Then cancels `closed`, and waits for `LINGER` so that the reason can be sent to the client.
async fn close_on_eviction(
    permit: &ConnectionPermit,
    principal: &Principal,
    closed: &CancellationToken,
) {
    permit.evicted().run_until_cancelled(principal.revoked()).await;
    closed.cancel();
    tokio::time::sleep(LINGER).await;
}

fn log_close(server: &LineServer, peer: SocketAddr, error: &io::Error) {
    if error.kind() == io::ErrorKind::TimedOut {
        server.store.stats().slow_clients_disconnected.inc();
        let seconds = server.limits.stall_timeout.as_secs();
        server
            .store
            .events()
            .warn("slow_client", format!("{peer} was cut off: it read nothing for {seconds} s"));
    } else {
        tracing::debug!(%peer, %error, "a connection broke");
    }
}

/// Rejects a client because the broker has too many connections.
fn reject_at_limit(socket: TcpStream, max: usize) -> io::Result<TcpStream> {
    let error = ErrorCode::Busy.with_message(&format!(
        "this broker has reached its limit of {max} connections (--max-connections): try again later, or another broker"
    ));
    send_error_and_close(socket, error)
}

/// Sends `error` as one line, and shuts down the sending side of the socket. The line fits into the empty buffer of a
/// new socket, so this function never waits.
fn send_error_and_close(socket: TcpStream, error: WireError) -> io::Result<TcpStream> {
    let mut line = Vec::new();
    Reply::Err(error).encode(&mut line);
    let socket = socket.into_std()?;
    io::Write::write_all(&mut &socket, &line)?;
    socket.shutdown(std::net::Shutdown::Write)?;
    TcpStream::from_std(socket)
}

/// Reads and discards everything that a client still sends.
async fn read_to_end(mut socket: impl AsyncRead + Unpin) -> io::Result<()> {
    let mut rest = [0; 1024];
    while socket.read(&mut rest).await? > 0 {}
    Ok(())
}
