//! Accepts client connections, and starts their tasks.
//!
//! At the connection limit, a new connection evicts a less useful one, for example an idle one. The evicted connection
//! is closed. It receives the reason unless it has sent nothing or has not logged in. If no connection can be evicted,
//! the new one receives an error line and is closed.
//!
//! A connection has two tasks: one reads commands, and one sends replies. They end together. When the client
//! disconnects, the pending replies are still written. When the replies cannot be written, the broker stops reading
//! from the client.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{AuthError, Principal};
use aklight_common::boxed;
use aklight_net::accept::{AcceptedConnection, ConnectionHandler, RejectReason, accept};
use aklight_net::client_listener::{ClientListener, EvictionTimeouts, open_stream};
use aklight_net::connection_limit::{ActivityTracker, ConnectionPermit};
use aklight_net::socket_writer;
use aklight_net::tls::{MaybeTlsAcceptor, MaybeTlsStream};
use aklight_protocol::wire::{BROKER_STARTING, ErrorCode, Reply, WireError};
use aklight_store::InjectedFault;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::LineServer;
use super::handler::CommandHandler;
use super::login::{self, AuthenticatedClient};
use super::reader::{BoxedReader, CommandReader, WORK_ITEMS_MAX};
use super::worker::QueueWorker;
use super::write_buffer::{BoxedWriter, WriteBuffer};

/// How long the broker keeps reading a client's input after the broker has ended the connection. If the socket were
/// closed at once with unread input, the kernel could discard the last reply.
const LINGER: Duration = Duration::from_secs(1);

/// The size of the buffer for input that is discarded. It is small, because it is part of a connection's future.
const DRAIN_BUFFER_BYTES: usize = 1024;

/// A refused connection stays open briefly, so that the client can read the error message. At most this many stay open
/// at once. Any others are closed as soon as the message is sent.
const LINGERING_MAX: usize = 64;

const EVICTION_TIMEOUTS: EvictionTimeouts = EvictionTimeouts {
    // A producer with default settings is never idle for this long. The time is shorter than a client's timeout, so a
    // new client can evict an idle connection before it times out.
    idle: Duration::from_secs(5),
    // A login with TLS takes less, even between two continents.
    pre_auth: Duration::from_secs(1),
};

/// How long a starting broker lets clients wait in the kernel's accept queue before it begins to refuse them. A broker
/// usually starts within this time.
const STARTUP_GRACE: Duration = Duration::from_secs(3);

/// Refuses clients with an error message until the caller drops this future. This is used while the broker
/// starts or waits for the rest of its cluster, and so cannot handle commands. The message tells clients to
/// try another broker.
#[boxed]
pub async fn reject_while_starting(listener: Arc<TcpListener>) -> ! {
    tokio::time::sleep(STARTUP_GRACE).await;
    let error = ErrorCode::Unavailable.with_message(
        &format!("{BROKER_STARTING}, or waits for the others of its cluster: try another broker, or this one later (/debug/events on its HTTP port shows what it waits for)"),
    );
    let listeners = [listener];
    loop {
        let socket = accept(&listeners, drop).await.socket;
        // Errors are ignored. A client that has already disconnected does not need the error message.
        drop(send_error_and_close(socket, error.clone()));
    }
}

/// Accepts clients until the broker shuts down, then waits until their replies are written.
#[boxed]
pub async fn serve(listener: ClientListener, server: Arc<LineServer>) {
    let store = server.store.clone();
    let acceptor = listener.acceptor.clone();
    let lingering = Arc::new(Semaphore::new(LINGERING_MAX));
    let handler = LineConnectionHandler {
        server,
        acceptor,
        lingering,
    };
    listener
        .serve(store, "line protocol", EVICTION_TIMEOUTS, handler)
        .await;
}

struct LineConnectionHandler {
    server: Arc<LineServer>,
    acceptor: MaybeTlsAcceptor,
    /// The permits for rejected connections that are still open.
    lingering: Arc<Semaphore>,
}

impl ConnectionHandler for LineConnectionHandler {
    async fn serve(&self, connection: AcceptedConnection) {
        let peer = connection.peer;
        if let Err(error) = serve_socket(connection, &self.acceptor, self.server.clone()).await {
            log_close(&self.server, peer, &error);
        }
    }

    fn reject(&self, socket: TcpStream, _peer: SocketAddr, reason: RejectReason) {
        let text = match reason {
            RejectReason::PreAuthLimit => "too many clients are logging in: try again".to_owned(),
            RejectReason::ConnectionLimit(max) => format!(
                "this broker has reached its limit of {max} connections (--max-connections): try again later, or another broker"
            ),
        };
        // A failure is ignored, because a client that has already disconnected does not need the message.
        if let Ok(socket) = send_error_and_close(socket, ErrorCode::Busy.with_message(&text))
            && reason != RejectReason::PreAuthLimit
            && let Ok(permit) = self.lingering.clone().try_acquire_owned()
        {
            tokio::spawn(async move {
                let _ = timeout(LINGER, drain(socket)).await;
                drop(permit);
            });
        }
    }

    fn report_accept_error(&self, error: io::Error) {
        let text = format!("a connection cannot be accepted: {error}");
        self.server.store.events().warn("accept", text);
    }
}

/// Serves a new connection. If authentication is required, it holds `pre_auth_permit` until it logs in.
async fn serve_socket(
    connection: AcceptedConnection,
    acceptor: &MaybeTlsAcceptor,
    server: Arc<LineServer>,
) -> io::Result<()> {
    let AcceptedConnection {
        socket,
        permit,
        pre_auth_permit,
        ..
    } = connection;
    let permit = Arc::new(permit);
    // The future is boxed, so that the memory of the handshake and the login is freed when they are over.
    let connecting = Box::pin(handshake(socket, acceptor, &server, &permit));
    let connected = match pre_auth_permit {
        Some(pre_auth_permit) => pre_auth_permit
            .evicted()
            .run_until_cancelled(connecting)
            .await
            .unwrap_or(Ok(None)),
        None => connecting.await,
    };
    let Some(client) = connected? else {
        return Ok(());
    };
    // The future is boxed, so that its memory is allocated only for an authenticated client.
    Box::pin(serve_client(client, server, permit)).await
}

/// Performs the TLS handshake if the client starts one, and authenticates the client.
async fn handshake(
    socket: TcpStream,
    acceptor: &MaybeTlsAcceptor,
    server: &LineServer,
    permit: &Arc<ConnectionPermit>,
) -> io::Result<Option<AuthenticatedConnection>> {
    let stream = open_stream(
        socket,
        permit,
        acceptor,
        &server.store,
        login::LOGIN_TIMEOUT,
    )
    .await?;
    let (reader, writer) = match stream {
        MaybeTlsStream::Plain(socket) if acceptor.is_required() => {
            let text = "this broker accepts only TLS (--tls required): give the program --ca";
            let peer_ip = permit.peer_ip();
            let denial = AuthError::Forbidden(text.to_owned());
            server
                .store
                .authenticator()
                .record_denial(peer_ip, "connect in plain text", &denial);

            let refused = send_error_and_close(socket, ErrorCode::Unauthorized.with_message(text))?;
            timeout(LINGER, drain(refused)).await.unwrap_or(Ok(()))?;
            return Ok(None);
        }
        // A plain socket is split directly, to avoid a second `Box` that every read and write would pass through.
        MaybeTlsStream::Plain(socket) => {
            let (reader, writer) = socket_writer::split(socket);
            track_activity(reader, writer, permit)
        }
        encrypted @ MaybeTlsStream::Tls(_) => {
            let (reader, writer) = encrypted.split();
            track_activity(reader, writer, permit)
        }
    };
    log_in(reader, writer, server, permit).await
}

/// Makes both halves of a connection record the client's activity in the connection's permit.
fn track_activity<R, W>(
    reader: R,
    writer: W,
    permit: &Arc<ConnectionPermit>,
) -> (BoxedReader, BoxedWriter)
where
    R: AsyncRead + Send + Sync + Unpin + 'static,
    W: AsyncWrite + Send + Sync + Unpin + 'static,
{
    let reader = Box::new(ActivityTracker {
        inner: reader,
        permit: permit.clone(),
    });
    let writer = Box::new(ActivityTracker {
        inner: writer,
        permit: permit.clone(),
    });
    (reader, writer)
}

/// Serves one client over any bidirectional byte stream. Returns when either side ends the connection, or
/// when the broker evicts it for another client.
///
/// # Errors
/// When the client has disconnected, or the broker has closed a stalled connection ([`io::ErrorKind::TimedOut`]).
#[boxed]
pub async fn serve_connection(
    reader: BoxedReader,
    writer: BoxedWriter,
    server: Arc<LineServer>,
    permit: Arc<ConnectionPermit>,
) -> io::Result<()> {
    let Some(client) = log_in(reader, writer, &server, &permit).await? else {
        return Ok(());
    };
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
        login = login::authenticate(&server.store, server.limits.connections_max, permit.peer_ip(), &mut reader, &mut writer) => login?,
        () = permit.evicted().cancelled() => return Ok(None),
        () = server.store.stopping().cancelled() => return Ok(None),
    };
    let Some(login) = login else {
        let closed = async { writer.shutdown().await.and(drain(reader).await) };
        timeout(LINGER, closed).await.unwrap_or(Ok(()))?;
        return Ok(None);
    };

    permit.set_busy(true);
    Ok(Some(AuthenticatedConnection {
        reader,
        writer,
        login,
    }))
}

async fn serve_client(
    client: AuthenticatedConnection,
    server: Arc<LineServer>,
    permit: Arc<ConnectionPermit>,
) -> io::Result<()> {
    let AuthenticatedConnection {
        reader,
        writer,
        login,
    } = client;
    let closed = server.store.stopping().child_token();
    let handle = server.store.handle(login.principal.clone());
    let (queue, work) = mpsc::channel(WORK_ITEMS_MAX);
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
    let has_refusal = command_reader.retry_order.has_refusal.clone();
    let command_reader = tokio::spawn(async move {
        let _input_guard = input_closed.drop_guard();
        command_reader.read().await
    });
    let mut fault = server.store.fault();
    let handler = CommandHandler::new(
        server.clone(),
        handle,
        worker,
        out,
        permit.clone(),
        closed.clone(),
        has_refusal,
    );

    let result = tokio::select! {
        result = handler.run(work) => result,
        () = close_on_eviction(&permit, &login.principal, &closed) => Err(io::ErrorKind::ConnectionAborted.into()),
        Ok(_) = fault.wait_for(|fault| *fault == Some(InjectedFault::Dead)) => {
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
        let _ = timeout(LINGER, drain(reader)).await;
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
    permit
        .evicted()
        .run_until_cancelled(principal.revoked())
        .await;
    closed.cancel();
    tokio::time::sleep(LINGER).await;
}

fn log_close(server: &LineServer, peer: SocketAddr, error: &io::Error) {
    if error.kind() == io::ErrorKind::TimedOut {
        server.store.stats().slow_clients_disconnected.inc();
        let seconds = server.limits.stall_timeout.as_secs();
        let text = format!("{peer} was disconnected: it read nothing for {seconds} s");
        server.store.events().warn("slow_client", text);
    } else {
        tracing::debug!(%peer, %error, "a connection broke");
    }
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
async fn drain(mut socket: impl AsyncRead + Unpin) -> io::Result<()> {
    let mut rest = [0; DRAIN_BUFFER_BYTES];
    while socket.read(&mut rest).await? > 0 {}
    Ok(())
}
