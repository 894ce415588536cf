//! Accepts connections of other brokers, and passes their messages to a [`PeerHandler`].
//!
//! Each connection runs in a task of its own, and so does each message or stream on it. If the sending broker cancels
//! the call or disconnects, or the time limit of a batched call expires, the handler of the message is dropped at an
//! `await`. The handler must therefore not leave an operation half done at any `await`. Work that must continue belongs
//! in a task of its own.
//!
//! A shutdown has these steps: new connections are no longer accepted; streams end with an error, because
//! they could last forever; messages that are being handled have [`DRAIN_TIMEOUT`] to finish; then all connections
//! are closed.
//!
//! A connection that sends no data is closed, because a broker connects only when it has something to send. A
//! connection that does not speak HTTP/2 is closed too. When there are too many connections, a new one replaces a
//! connection that has not sent a valid message yet. If all have sent one, the new connection replaces the connection
//! that has been idle for longest. Untrusted clients therefore cannot lock brokers out.
//!
//! With a secret, a new connection first counts towards a separate pre-auth limit. It counts as a broker's connection
//! only after its TLS handshake. So an untrusted client can never evict a broker's connection.

use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aklight_common::clock::SharedClock;
use aklight_net::accept::{AcceptLoop, AcceptedConnection, AdmissionPolicy, ConnectionHandler};
use aklight_net::connection_limit::{ActivityTracker, ConnectionLimiter, ConnectionPermit};
use aklight_net::tls::{MaybeTlsStream, PeerTls, PeerTlsStream};
use aklight_store::transport::{Envelope, PeerHandler, ResponseStream, RpcKind};
use futures_util::future::ready;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, Stream, StreamExt};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::codegen::Service;
use tonic::{Request, Response, Status, Streaming};

use super::batch_server::serve_batches;
use super::connection::configure_socket;
use super::wire::peer_server::{Peer, PeerServer};
use super::wire::{self, Batch, Reply};
use super::{
    CONNECTION_WINDOW, ERROR_RESETS_MAX, FRAME_BYTES_MAX, PING_INTERVAL, PING_TIMEOUT,
    STREAM_WINDOW, STREAMS_MAX, WIRE_BYTES_MAX, stopping_status,
};

/// The maximum number of connections at once. Each other broker opens several connections, one for each lane. Its old
/// connections may still be closing while it connects again.
const CONNECTIONS_MAX: usize = 1024;

/// The maximum number of connections that have not finished their TLS handshake.
const PRE_AUTH_MAX: usize = 128;

/// How long a handshake may take when the pre-auth limit is reached. A handshake between two continents needs less.
/// Within this time, a connection is evicted only if its address has more than its share of the permits.
const PRE_AUTH_TIMEOUT: Duration = Duration::from_millis(500);

/// The time within which a new connection must send the complete header of its first message.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a shutdown waits for messages that are being handled. A longer wait is not useful, because other brokers
/// have long switched to the next leader by then.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The state that all connections of other brokers share.
#[derive(Clone)]
pub struct PeerRpcServer {
    handler: Arc<dyn PeerHandler>,
    stopping: CancellationToken,
    pub(super) first_message_timeout: Duration,
}

impl PeerRpcServer {
    /// Creates the server state for connections from other brokers. Their messages are passed to `handler` until
    /// `stopping` is cancelled.
    #[must_use]
    pub fn new(handler: Arc<dyn PeerHandler>, stopping: CancellationToken) -> Self {
        Self {
            handler,
            stopping,
            first_message_timeout: FIRST_MESSAGE_TIMEOUT,
        }
    }
}

/// Serves other brokers until `server` is stopped. Then closes all connections within about two seconds. Without
/// `tls`, everybody who connects counts as a broker.
///
/// # Errors
/// When the listener fails, so that no broker could connect any more.
pub async fn serve(
    listener: TcpListener,
    tls: Option<PeerTls>,
    mut server: PeerRpcServer,
    clock: SharedClock,
) -> io::Result<()> {
    // If the listener fails, this function cancels `stopping` itself. It therefore uses a child token,
    // because cancelling the caller's token would stop the whole broker.
    let stopping = server.stopping.child_token();
    server.stopping = stopping.clone();
    let limiter = ConnectionLimiter::new(CONNECTIONS_MAX, Duration::ZERO, clock.clone());
    let admission = match tls {
        // The loop never waits for a pre-auth permit, because a real broker may be next in the accept queue.
        Some(_) => AdmissionPolicy::Reject {
            limiter: ConnectionLimiter::new(PRE_AUTH_MAX, PRE_AUTH_TIMEOUT, clock),
            pre_auth: None,
        },
        None => AdmissionPolicy::Wait(limiter.clone()),
    };

    let abort = CancellationToken::new();
    let failure = Arc::new(Mutex::new(None));
    // Closes all connections when this function ends, even if its future is dropped.
    let _abort_guard = abort.clone().drop_guard();
    let accept_loop = AcceptLoop {
        listeners: vec![Arc::new(listener)],
        admission,
        stopping,
        drain_timeout: DRAIN_TIMEOUT,
    };
    let handler = PeerConnectionHandler {
        server,
        tls,
        limiter,
        abort,
        failure: failure.clone(),
    };

    let remaining = accept_loop.run(handler).await;
    if remaining > 0 {
        tracing::debug!(remaining, "closing peer connections");
    }
    match failure.lock().take() {
        Some(error) => Err(error),
        None => Ok(()),
    }
}

struct PeerConnectionHandler {
    server: PeerRpcServer,
    tls: Option<PeerTls>,
    /// The limit for the connections that count as brokers.
    limiter: Arc<ConnectionLimiter>,
    abort: CancellationToken,
    /// The permanent error of the listener, if it has failed.
    failure: Arc<Mutex<Option<io::Error>>>,
}

impl ConnectionHandler for PeerConnectionHandler {
    async fn serve(&self, AcceptedConnection { socket, permit, .. }: AcceptedConnection) {
        let served = authenticate(
            socket,
            permit,
            self.tls.as_ref(),
            &self.limiter,
            self.server.clone(),
        );
        if let Some(Err(error)) = self.abort.run_until_cancelled(served).await {
            tracing::debug!(%error, "a peer connection failed");
        }
    }

    fn report_accept_error(&self, error: io::Error) {
        // accept(2) returns this error for a socket that does not listen. The error is permanent.
        if error.kind() == io::ErrorKind::InvalidInput {
            *self.failure.lock() = Some(error);
            self.server.stopping.cancel();
        } else {
            tracing::warn!(%error, "cannot accept a peer connection");
        }
    }
}

/// Performs the handshake if there is a secret, and then serves the connection. If there is a secret, `permit` is a
/// pre-auth permit, and is exchanged for one of `limiter` after the handshake.
async fn authenticate(
    socket: TcpStream,
    permit: ConnectionPermit,
    tls: Option<&PeerTls>,
    limiter: &Arc<ConnectionLimiter>,
    server: PeerRpcServer,
) -> io::Result<()> {
    configure_socket(&socket)?;
    let Some(tls) = tls else {
        let stream = MaybeTlsStream::Plain(socket);
        let revoked = CancellationToken::new();
        return serve_stream(PeerTlsStream { stream, revoked }, server, permit).await;
    };

    let from = socket.peer_addr()?.ip();
    let authenticating = async {
        let stream = tls.accept(socket, from).await?;
        let broker_permit = limiter.acquire(from).await;
        Some((stream, broker_permit))
    };
    let authenticated = tokio::select! {
        authenticated = Box::pin(authenticating) => authenticated,
        () = permit.evicted().cancelled() => None,
        () = server.stopping.cancelled() => None,
    };
    drop(permit);

    let Some((stream, permit)) = authenticated else {
        return Ok(());
    };
    permit.set_busy(false);
    serve_stream(stream, server, permit).await
}

async fn serve_stream(
    stream: PeerTlsStream<MaybeTlsStream>,
    server: PeerRpcServer,
    permit: ConnectionPermit,
) -> io::Result<()> {
    let (reader, writer) = stream.stream.split();
    let permit = Arc::new(permit);
    tokio::select! {
        ended = Box::pin(serve_connection(reader, writer, server, permit.clone())) => ended,
        () = permit.evicted().cancelled() => Err(io::Error::other("evicted by another connection")),
        () = stream.revoked.cancelled() => Err(io::Error::other("a secret was removed")),
    }
}

/// Serves another broker over a reader and a writer, until either side ends the connection.
///
/// # Errors
/// When the connection breaks, or the other side does not speak HTTP/2.
pub async fn serve_connection(
    reader: impl AsyncRead + Unpin,
    writer: impl AsyncWrite + Unpin,
    server: PeerRpcServer,
    permit: Arc<ConnectionPermit>,
) -> io::Result<()> {
    let PeerRpcServer {
        handler,
        stopping,
        first_message_timeout,
    } = server;
    let socket = ActivityTracker {
        inner: tokio::io::join(reader, writer),
        permit: permit.clone(),
    };

    let peer_service = PeerService {
        handler,
        stopping: stopping.clone(),
        permit,
        has_batch_stream: AtomicBool::new(false),
    };
    let has_message = Arc::new(AtomicBool::new(false));
    let peer = PeerServer::new(peer_service).max_decoding_message_size(WIRE_BYTES_MAX);
    let service = {
        let has_message = has_message.clone();
        service_fn(move |request: hyper::Request<Incoming>| {
            has_message.store(true, Ordering::Relaxed);
            peer.clone().call(request)
        })
    };

    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_concurrent_streams(STREAMS_MAX)
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        .max_local_error_reset_streams(ERROR_RESETS_MAX)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);

    let mut connection = pin!(builder.serve_connection(TokioIo::new(socket), service));
    let mut first_message_timer = pin!(sleep(first_message_timeout));
    let mut is_timer_armed = true;
    let mut is_open = true;
    loop {
        tokio::select! {
            ended = connection.as_mut() => return ended.map_err(io::Error::other),
            () = first_message_timer.as_mut(), if is_timer_armed => is_timer_armed = false,
            () = stopping.cancelled(), if is_open => {
                is_open = false;
                connection.as_mut().graceful_shutdown();
            }
        }
        // Either the time limit for the first message has expired, or the broker is stopping. In both cases, the
        // connection is closed if it has not sent a message yet.
        if !has_message.load(Ordering::Relaxed) {
            return Ok(());
        }
    }
}

/// Passes the messages of one connection to the handler.
struct PeerService {
    handler: Arc<dyn PeerHandler>,
    stopping: CancellationToken,
    permit: Arc<ConnectionPermit>,
    has_batch_stream: AtomicBool,
}

#[tonic::async_trait]
impl Peer for PeerService {
    type StreamStream = BoxStream<'static, Result<Reply, Status>>;
    type CallsStream = BoxStream<'static, Result<Batch, Status>>;

    async fn call(&self, request: Request<wire::Envelope>) -> Result<Response<Reply>, Status> {
        let reply = respond(
            self.handler.clone(),
            self.permit.clone(),
            request.into_inner(),
        )
        .await;
        Ok(Response::new(reply))
    }

    async fn calls(
        &self,
        request: Request<Streaming<Batch>>,
    ) -> Result<Response<Self::CallsStream>, Status> {
        // The limits on batched calls apply to each stream, so more streams would multiply them.
        if self.has_batch_stream.swap(true, Ordering::Relaxed) {
            return Err(Status::resource_exhausted(
                "a connection has only one stream of calls: open another connection",
            ));
        }

        let handler = self.handler.clone();
        let permit = self.permit.clone();
        let respond_to = move |message: wire::Envelope| {
            respond(handler.clone(), permit.clone(), message).boxed()
        };
        let batches = serve_batches(request.into_inner(), respond_to, self.stopping.clone());
        Ok(Response::new(batches))
    }

    async fn stream(
        &self,
        request: Request<Streaming<wire::Envelope>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        let read_error = Arc::new(OnceLock::new());
        let messages = until_error(request.into_inner(), read_error.clone());
        let permit = self.permit.clone();
        let responses = self.handler.stream(messages.boxed());
        let responses = responses.inspect(move |response| {
            if response.is_ok() {
                permit.mark_valid();
            }
        });

        let replies = ReplyStream {
            responses: responses.boxed(),
            read_error,
            stopping: self.stopping.clone(),
        };
        Ok(Response::new(
            stream::unfold(Some(replies), ReplyStream::next).boxed(),
        ))
    }
}

/// Passes the message of a call to the handler.
async fn respond(
    handler: Arc<dyn PeerHandler>,
    permit: Arc<ConnectionPermit>,
    message: wire::Envelope,
) -> Reply {
    // A successful request proves that the sender is a broker. A `Handshake` request proves nothing, because anyone
    // gets a response to it.
    let is_authenticating =
        RpcKind::from_number(message.kind).is_some_and(|kind| kind != RpcKind::Handshake);
    let response = handler.call(Envelope::from(message)).await;
    if is_authenticating && response.is_ok() {
        permit.mark_valid();
    }
    Reply::from(response)
}

/// Passes on the messages of a stream, and ends the stream at the first message that cannot be read.
fn until_error(
    messages: Streaming<wire::Envelope>,
    read_error: Arc<OnceLock<Status>>,
) -> impl Stream<Item = Envelope> + Send {
    messages.scan(read_error, |read_error, message| match message {
        Ok(message) => ready(Some(Envelope::from(message))),
        Err(status) => {
            // The stream ends at the first error, so `read_error` is set only once.
            let _ = read_error.set(status);
            ready(None)
        }
    })
}

/// The responses that are still to be sent for another broker's stream of messages.
struct ReplyStream {
    responses: ResponseStream,
    /// The error for a message that could not be read. It is sent after the responses to all earlier messages.
    read_error: Arc<OnceLock<Status>>,
    stopping: CancellationToken,
}

impl ReplyStream {
    async fn next(replies: Option<Self>) -> Option<(Result<Reply, Status>, Option<Self>)> {
        let mut replies = replies?;
        match replies
            .stopping
            .run_until_cancelled(replies.responses.next())
            .await
        {
            Some(Some(response)) => {
                let rest = response.is_ok().then_some(replies);
                Some((Ok(Reply::from(response)), rest))
            }
            Some(None) => replies
                .read_error
                .get()
                .map(|status| (Err(status.clone()), None)),
            None => Some((Err(stopping_status()), None)),
        }
    }
}
