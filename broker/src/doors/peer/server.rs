//! Accepts connections of other brokers, and passes their messages to a [`PeerHandler`].
//!
//! Each connection runs in a task of its own, and so does each message or stream on it. If the sending broker gives up
//! or disconnects, the handler of its message is dropped at an `await`. The handler must therefore not leave an
//! operation half done at any `await`. Work that must continue belongs in a task of its own.
//!
//! A shutdown has these steps: new connections are no longer accepted; streams end with an error, because
//! they could last forever; messages that are being answered have [`DRAIN`] to finish; then all connections
//! are closed.
//!
//! A connection that sends no data is closed, because a broker connects only when it has something to send. A
//! connection that does not speak HTTP/2 is closed too. When there are too many connections, a new one replaces a
//! connection that has not sent a valid message yet. If all have sent one, the new connection replaces the connection
//! that has been quiet for longest. Untrusted clients therefore cannot lock brokers out.
//!
//! With a secret, a new connection first waits in a separate pool (the lobby), which has its own limit. It counts as a
//! broker's connection only after its TLS handshake. So an untrusted client can never replace a broker's connection.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aklight_common::clock::SharedClock;
use aklight_store::transport::{Answers, Envelope, Kind, PeerHandler};
use futures_util::future::ready;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::codegen::Service;
use tonic::{Request, Response, Status, Streaming};

use super::connection::prepare;
use super::wire::peer_server::{Peer, PeerServer};
use super::wire::{self, Reply};
use super::{
    CONNECTION_WINDOW, FRAME_BYTES_MAX, PING_EVERY, SILENCE_MAX, STREAM_WINDOW, WIRE_BYTES_MAX,
};
use crate::places::{Noting, Place, Places};
use crate::tls::{Accepted, PeerTls, Proven};

/// The maximum number of connections at once. Each other broker opens several connections, one for each class of
/// messages (such as heartbeats or snapshots). Its old connections may still be closing while it connects again.
const CONNECTIONS_MAX: usize = 128;

/// The maximum number of connections that have not finished their TLS handshake.
const LOBBY_MAX: usize = 128;

/// How long a handshake may take when the lobby is full. A handshake between two continents needs less. Within this
/// time, a connection is replaced only if its address has more than its share of the lobby.
const LOBBY_TIME: Duration = Duration::from_millis(500);

/// The maximum number of messages and streams in progress on one connection. The sender holds back any others. This
/// allows for one stream for each partition, and for the requests of many connected clients.
const STREAMS_MAX: u32 = 1024;

/// The time within which a new connection must send the complete header of its first message.
const FIRST_MESSAGE_MAX: Duration = Duration::from_secs(10);

/// The pause before `accept` is retried after it has failed for lack of file descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How long a shutdown waits for messages that are being answered. A longer wait is not useful, because other brokers
/// have long switched to the next leader by then.
const DRAIN: Duration = Duration::from_secs(2);

/// The state that all connections of other brokers share.
#[derive(Clone)]
pub struct PeerDoor {
    handler: Arc<dyn PeerHandler>,
    stopping: CancellationToken,
    first_message_max: Duration,
}

impl PeerDoor {
    /// Creates the server state for connections from other brokers. Their messages are passed to `handler` until
    /// `stopping` is cancelled.
    #[must_use]
    pub fn new(handler: Arc<dyn PeerHandler>, stopping: CancellationToken) -> Self {
        Self { handler, stopping, first_message_max: FIRST_MESSAGE_MAX }
    }
}

/// Serves other brokers until `stopping` is cancelled. Then closes all connections within about two seconds. Without
/// `tls`, everybody who connects counts as a broker.
///
/// # Errors
/// When the listener fails, so that no broker could connect any more.
pub async fn serve(
    listener: TcpListener,
    tls: Option<PeerTls>,
    handler: Arc<dyn PeerHandler>,
    clock: SharedClock,
    stopping: CancellationToken,
) -> io::Result<()> {
    serve_with(listener, tls, handler, clock, stopping, FIRST_MESSAGE_MAX).await
}

pub(super) async fn serve_with(
    listener: TcpListener,
    tls: Option<PeerTls>,
    handler: Arc<dyn PeerHandler>,
    clock: SharedClock,
    stopping: CancellationToken,
    first_message_max: Duration,
) -> io::Result<()> {
    // If the listener fails, this function cancels `stopping` itself. It therefore uses a child token,
    // because cancelling the caller's token would stop the whole broker.
    let stopping = stopping.child_token();
    let door = PeerDoor { first_message_max, ..PeerDoor::new(handler, stopping.clone()) };
    let lobby = Places::new(LOBBY_MAX, LOBBY_TIME, clock.clone());
    let places = Places::new(CONNECTIONS_MAX, Duration::ZERO, clock);
    let connections = TaskTracker::new();
    let cut = CancellationToken::new();
    // Closes all connections when this function ends, even if its future is dropped.
    let _cut_at_the_end = cut.clone().drop_guard();
    let accepting = async {
        loop {
            let Some((socket, from)) = accept(&listener).await? else { continue };
            // The loop never waits for a slot in the lobby, because a real broker may be next in the accept queue.
            let place = if tls.is_some() {
                lobby.take(from.ip())
            } else {
                Some(places.wait(from.ip()).await)
            };
            let Some(place) = place else { continue };
            // `serve(false)` allows this connection to be closed to make room for a new one. The other broker then
            // reconnects when it has something to send.
            place.serve(false);
            let (tls, places, door, cut) = (tls.clone(), places.clone(), door.clone(), cut.clone());
            connections.spawn(async move {
                let served = cut.run_until_cancelled(admit(socket, place, tls, places, door));
                if let Some(Err(error)) = served.await {
                    tracing::debug!(%error, "a connection of another broker broke");
                }
            });
        }
    };
    let accepted = stopping.run_until_cancelled(accepting).await.unwrap_or(Ok(()));
    drop(listener);
    stopping.cancel();
    connections.close();
    if timeout(DRAIN, connections.wait()).await.is_err() {
        tracing::debug!(left = connections.len(), "closing connections of other brokers");
    }
    accepted
}

/// Accepts the next connection. Returns `None` if this attempt failed but a later one may succeed.
async fn accept(listener: &TcpListener) -> io::Result<Option<(TcpStream, SocketAddr)>> {
    match listener.accept().await {
        Ok(accepted) => Ok(Some(accepted)),
        // accept(2) returns this error for a socket that does not listen. The error is permanent.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Err(error),
        Err(error) => {
            tracing::warn!(%error, "a connection of another broker cannot be accepted");
            sleep(ACCEPT_PAUSE).await;
            Ok(None)
        }
    }
}

/// Performs the handshake if there is a secret, and then serves the connection. If there is a secret, `place` is a slot
/// in the lobby, and is exchanged for one of `places` after the handshake.
async fn admit(
    socket: TcpStream,
    place: Place,
    tls: Option<PeerTls>,
    places: Arc<Places>,
    door: PeerDoor,
) -> io::Result<()> {
    prepare(&socket)?;
    let Some(tls) = tls else {
        let plain = Proven { stream: Accepted::Plain(socket), withdrawn: CancellationToken::new() };
        return converse_on(plain, door, place).await;
    };
    let from = socket.peer_addr()?.ip();
    let admitting = async { Some((tls.accept(socket, from).await?, places.wait(from).await)) };
    let admitted = tokio::select! {
        admitted = Box::pin(admitting) => admitted,
        () = place.lost().cancelled() => None,
        () = door.stopping.cancelled() => None,
    };
    drop(place);
    let Some((proven, place)) = admitted else { return Ok(()) };
    place.serve(false);
    converse_on(proven, door, place).await
}

async fn converse_on(proven: Proven<Accepted>, door: PeerDoor, place: Place) -> io::Result<()> {
    let ((reading, writing), place) = (proven.stream.split(), Arc::new(place));
    tokio::select! {
        ended = Box::pin(converse(reading, writing, door, place.clone())) => ended,
        () = place.lost().cancelled() => Err(io::Error::other("another connection has its place")),
        () = proven.withdrawn.cancelled() => Err(io::Error::other("a secret was removed")),
    }
}

/// Serves another broker over a reader and a writer, until either side ends the connection.
///
/// # Errors
/// When the connection breaks, or the other side does not speak HTTP/2.
pub async fn converse(
    reading: impl AsyncRead + Unpin,
    writing: impl AsyncWrite + Unpin,
    door: PeerDoor,
    place: Arc<Place>,
) -> io::Result<()> {
    let PeerDoor { handler, stopping, first_message_max } = door;
    let socket = Noting { under: tokio::io::join(reading, writing), place: place.clone() };
    let desk = Desk { handler, stopping: stopping.clone(), place };
    let heard = Arc::new(AtomicBool::new(false));
    let peer = PeerServer::new(desk).max_decoding_message_size(WIRE_BYTES_MAX);
    let service = {
        let heard = heard.clone();
        service_fn(move |request: hyper::Request<Incoming>| {
            heard.store(true, Ordering::Relaxed);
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
        .keep_alive_interval(PING_EVERY)
        .keep_alive_timeout(SILENCE_MAX);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(socket), service));
    let mut patience = pin!(sleep(first_message_max));
    let (mut patient, mut open) = (true, true);
    loop {
        tokio::select! {
            ended = connection.as_mut() => return ended.map_err(io::Error::other),
            () = patience.as_mut(), if patient => patient = false,
            () = stopping.cancelled(), if open => {
                open = false;
                connection.as_mut().graceful_shutdown();
            }
        }
        // Either the time limit for the first message has expired, or the broker is stopping. In both cases, the
        // connection is closed if it has not sent a message yet.
        if !heard.load(Ordering::Relaxed) {
            return Ok(());
        }
    }
}

/// Passes the messages of one connection to the handler.
struct Desk {
    handler: Arc<dyn PeerHandler>,
    stopping: CancellationToken,
    place: Arc<Place>,
}

#[tonic::async_trait]
impl Peer for Desk {
    type StreamStream = BoxStream<'static, Result<Reply, Status>>;

    async fn call(&self, request: Request<wire::Envelope>) -> Result<Response<Reply>, Status> {
        let message: Envelope = request.into_inner().into();
        // A successful request proves that the sender is a broker. A `Hello` request proves nothing, because anyone
        // gets an answer to it.
        let proves = Kind::from_number(message.kind).is_some_and(|kind| kind != Kind::Hello);
        let answer = self.handler.call(message).await;
        if proves && answer.is_ok() {
            self.place.note_valid();
        }
        Ok(Response::new(answer.into()))
    }

    async fn stream(
        &self,
        request: Request<Streaming<wire::Envelope>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        let broken = Arc::new(OnceLock::new());
        let messages = up_to_a_broken_one(request.into_inner(), broken.clone());
        let place = self.place.clone();
        let answers = self.handler.stream(messages.boxed());
        let answers = answers.inspect(move |answer| {
            if answer.is_ok() {
                place.note_valid();
            }
        });
        let answers = answers.boxed();
        let answering = Answering { answers, broken, stopping: self.stopping.clone() };
        Ok(Response::new(stream::unfold(Some(answering), Answering::next).boxed()))
    }
}

/// Passes on the messages of a stream, and ends the stream at the first message that cannot be read.
fn up_to_a_broken_one(
    messages: Streaming<wire::Envelope>,
    broken: Arc<OnceLock<Status>>,
) -> impl Stream<Item = Envelope> + Send {
    messages.scan(broken, |broken, message| {
        // The stream ends at the first error, so `broken` is set only once.
        ready(message.map_err(|status| broken.set(status)).ok().map(Envelope::from))
    })
}

/// The answers that are still to be sent for another broker's stream of messages.
struct Answering {
    answers: Answers,
    /// The error for a message that could not be read. It is sent after the answers to all earlier messages.
    broken: Arc<OnceLock<Status>>,
    stopping: CancellationToken,
}

impl Answering {
    async fn next(answering: Option<Self>) -> Option<(Result<Reply, Status>, Option<Self>)> {
        let mut answering = answering?;
        match answering.stopping.run_until_cancelled(answering.answers.next()).await {
            Some(Some(answer)) => {
                let rest = answer.is_ok().then_some(answering);
                Some((Ok(Reply::from(answer)), rest))
            }
            Some(None) => answering.broken.get().map(|status| (Err(status.clone()), None)),
            None => Some((Err(Status::unavailable("this broker is stopping")), None)),
        }
    }
}
