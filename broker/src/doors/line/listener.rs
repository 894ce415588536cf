//! Accepts the connections of clients, up to a maximum number.
//!
//! When the maximum is reached, a new connection replaces a less useful one, for example a quiet one ([`Places`]). The
//! replaced connection receives the reason and is closed. If no connection can be replaced, the new one receives an
//! error line and is closed.
//!
//! On a closed broker, a connection also needs a slot in a small pool (the lobby) until it has logged in. This bounds
//! the memory that unauthenticated clients can take, and keeps them from using up the slots of known clients.
//!
//! A connection has two tasks: one reads commands, and one sends replies. They end together. When the client leaves,
//! the replies that are due are still written. When the replies cannot be written, the broker stops reading from the
//! client.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{Caller, Denial};
use aklight_common::clock::SharedClock;
use aklight_common::wire::{ErrorCode, Reply, WireError};
use aklight_store::Fault;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::LineDoor;
use super::answers::Answers;
use super::intake::{Intake, Reading, WORK_MAX};
use super::login::{self, Admitted};
use super::outbox::{Outbox, Writing};
use super::worker::Worker;
use crate::places::{Noting, Place, Places};
use crate::sending;
use crate::tls::{Accepted, Acceptor};

/// How long the broker keeps reading a client's input after the broker has ended the connection. If the socket were
/// closed at once with unread input, the kernel could discard the last reply.
const LINGER: Duration = Duration::from_secs(1);

/// A refused connection stays open briefly, so that the client can read the error message. At most this many stay open
/// at once. Any others are closed as soon as the message is sent.
const REFUSALS_MAX: usize = 64;

/// How long a connection may take to log in when the lobby is full. A login with TLS takes less, even between two
/// continents. Within this time, a connection is replaced only if its address has more than its share of the lobby.
const LOBBY_TIME: Duration = Duration::from_secs(1);

/// The pause before `accept` is retried after it has failed for lack of file descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How long clients have to read their pending replies when the broker shuts down. This is less than the ten
/// seconds that containers are given to stop.
const DRAIN: Duration = Duration::from_secs(5);

/// How long a connection must be quiet before the broker may close it to make room for another one. A producer with
/// default settings is never quiet for this long. The time is shorter than a client's timeout, so a new client can
/// replace a quiet connection before giving up.
const QUIET: Duration = Duration::from_secs(5);

/// How long a connection must be silent before TCP checks whether the client still exists. Without this check, the
/// connection of a machine that vanished would stay open.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// How long a starting broker lets clients wait in the kernel's accept queue before it begins to refuse them. A broker
/// usually starts within this time.
const START_PATIENCE: Duration = Duration::from_secs(3);

/// Refuses clients with an error message until the caller drops this future. This is used while the broker
/// starts or waits for the rest of its cluster, and so cannot answer commands. The message tells clients to
/// try another broker.
pub async fn turn_away(listener: Arc<TcpListener>) -> Infallible {
    tokio::time::sleep(START_PATIENCE).await;
    let error = ErrorCode::Unavailable.with(
        "this broker is starting, or waits for the others of its cluster: try another broker, or this one later (/debug/events on its HTTP port says what it waits for)",
    );
    loop {
        match listener.accept().await {
            // Errors are ignored. A client that has already disconnected does not need the error message.
            Ok((socket, _)) => drop(say_and_close(socket, error.clone())),
            Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
        }
    }
}

/// Accepts clients until the broker shuts down, then waits until their replies are written.
pub async fn serve(
    listener: Arc<TcpListener>,
    acceptor: Acceptor,
    door: Arc<LineDoor>,
    connections_max: usize,
    clock: SharedClock,
) {
    let store = &door.store;
    let fault = store.fault();
    let places = Places::new(connections_max, QUIET, clock.clone());
    let lobby = (!store.gate().is_open()).then(|| Places::lobby(LOBBY_TIME, clock.clone()));
    let refusals = Arc::new(Semaphore::new(REFUSALS_MAX));
    let connections = TaskTracker::new();
    while let Some(accepted) = store.stopping().run_until_cancelled(listener.accept()).await {
        let (socket, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                store.events().warn("accept", format!("a connection cannot be accepted: {error}"));
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        if *fault.borrow() == Some(Fault::Dead) {
            continue;
        }
        let in_lobby = lobby.as_ref().map(|lobby| lobby.take(peer.ip()));
        if let Some(None) = in_lobby {
            store.stats().connections_refused.inc();
            drop(say_and_close(
                socket,
                ErrorCode::Busy.with("too many clients are logging in: try again"),
            ));
            continue;
        }
        let in_lobby = in_lobby.flatten().inspect(|place| place.serve(false));
        let Some(place) = places.take(peer.ip()) else {
            store.stats().connections_refused.inc();
            // `refuse` sends the client an error message. If that fails, the failure is ignored, because a client that
            // has already disconnected does not need the message.
            if let Ok(refused) = refuse(socket, connections_max)
                && let Ok(place) = refusals.clone().try_acquire_owned()
            {
                tokio::spawn(async move {
                    let _ = timeout(LINGER, read_to_end(refused)).await;
                    drop(place);
                });
            }
            continue;
        };
        let (acceptor, door) = (acceptor.clone(), door.clone());
        connections.spawn(async move {
            door.store.stats().connections.inc();
            if let Err(error) =
                converse_on(socket, &acceptor, door.clone(), (place, in_lobby)).await
            {
                note_end(&door, peer, &error);
            }
            door.store.stats().connections.dec();
        });
    }
    connections.close();
    if timeout(DRAIN, connections.wait()).await.is_err() {
        let left = connections.len();
        store.events().warn("stop", format!("{left} clients did not read their last answers"));
    }
}

/// Serves a new connection. If the broker is closed, `in_lobby` is the slot that the connection holds until it logs in.
async fn converse_on(
    socket: TcpStream,
    acceptor: &Acceptor,
    door: Arc<LineDoor>,
    (place, in_lobby): (Place, Option<Place>),
) -> io::Result<()> {
    let place = Arc::new(place);
    // The future is boxed, so that the memory of the handshake and the login is freed when they are over.
    let entering = Box::pin(enter(socket, acceptor, &door, &place));
    let entered = match in_lobby {
        Some(in_lobby) => in_lobby.lost().run_until_cancelled(entering).await.unwrap_or(Ok(None)),
        None => entering.await,
    };
    let Some(client) = entered? else { return Ok(()) };
    // The future is boxed, so that its memory is allocated only for a client that was admitted.
    Box::pin(serve_client(client, door, place)).await
}

/// Performs the TLS handshake if the client asks for one, and admits the client.
async fn enter(
    socket: TcpStream,
    acceptor: &Acceptor,
    door: &LineDoor,
    place: &Arc<Place>,
) -> io::Result<Option<Client>> {
    socket.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE / 4);
    SockRef::from(&socket).set_tcp_keepalive(&keepalive)?;
    let (gate, stopping) = (door.store.gate(), door.store.stopping());
    let silence_max = if gate.is_open() { Duration::MAX } else { login::LOGIN_WAIT };
    let (reading, writing) = match acceptor.accept(socket, place, stopping, silence_max).await? {
        Accepted::Plain(socket) if acceptor.is_required() => {
            let text = "this broker accepts only TLS (--tls required): give the program --ca";
            gate.refuse(place.from(), "connect in plain text", &Denial::Forbidden(text.to_owned()));
            let refused = say_and_close(socket, ErrorCode::Unauthorized.with(text))?;
            return timeout(LINGER, read_to_end(refused)).await.unwrap_or(Ok(())).map(|()| None);
        }
        // A plain socket is split directly, to avoid a second `Box` that every read and write would pass through.
        Accepted::Plain(socket) => noting(sending::split(socket), place),
        encrypted @ Accepted::Tls(_) => noting(encrypted.split(), place),
    };
    log_in(reading, writing, door, place).await
}

/// Makes both halves of a connection record the client's activity in the connection's slot.
fn noting<R, W>((reading, writing): (R, W), place: &Arc<Place>) -> (Reading, Writing)
where
    R: AsyncRead + Send + Sync + Unpin + 'static,
    W: AsyncWrite + Send + Sync + Unpin + 'static,
{
    let reading = Box::new(Noting { under: reading, place: place.clone() });
    (reading, Box::new(Noting { under: writing, place: place.clone() }))
}

/// Serves one client over any bidirectional byte stream. Returns when either side ends the connection, or
/// when the broker closes it to make room for another client.
///
/// # Errors
/// When the client has disconnected, or the broker has cut it off ([`io::ErrorKind::TimedOut`]).
pub async fn converse(
    reading: Reading,
    writing: Writing,
    door: Arc<LineDoor>,
    place: Arc<Place>,
) -> io::Result<()> {
    let Some(client) = log_in(reading, writing, &door, &place).await? else { return Ok(()) };
    serve_client(client, door, place).await
}

/// A connection that was admitted.
struct Client {
    reading: Reading,
    writing: Writing,
    admitted: Admitted,
}

/// Admits the client. Returns `None` if the connection has ended before that.
async fn log_in(
    mut reading: Reading,
    mut writing: Writing,
    door: &LineDoor,
    place: &Place,
) -> io::Result<Option<Client>> {
    // A connection that has not logged in may be evicted for any other client that needs its slot.
    place.serve(false);
    let admitted = tokio::select! {
        biased;
        admitted = login::admit(&door.store, place.from(), &mut reading, &mut writing) => admitted?,
        () = place.lost().cancelled() => return Ok(None),
        () = door.store.stopping().cancelled() => return Ok(None),
    };
    let Some(admitted) = admitted else {
        let closed = async { writing.shutdown().await.and(read_to_end(reading).await) };
        return timeout(LINGER, closed).await.unwrap_or(Ok(())).map(|()| None);
    };
    place.serve(true);
    Ok(Some(Client { reading, writing, admitted }))
}

async fn serve_client(client: Client, door: Arc<LineDoor>, place: Arc<Place>) -> io::Result<()> {
    let Client { reading, writing, admitted } = client;
    let ended = door.store.stopping().child_token();
    let access = door.store.access(admitted.caller.clone());
    let (queue, work) = mpsc::channel(WORK_MAX);
    let out = Outbox::new(writing, door.limits.stalled_max);
    let intake =
        Intake::new(door.clone(), access.clone(), reading, queue, place.clone(), ended.clone());
    let unheard = ended.child_token();
    let worker = Worker::new(
        access.clone(),
        door.unread.clone(),
        place.clone(),
        ended.clone(),
        unheard.clone(),
    );
    let intake = tokio::spawn(async move {
        let _unheard = unheard.drop_guard();
        intake.read().await
    });
    let mut fault = door.store.fault();
    let answers = Answers::new(door.clone(), access, worker, out, place.clone(), ended.clone());
    let answered = tokio::select! {
        answered = answers.run(work) => answered,
        () = outstay(&place, &admitted.caller, &ended) => Err(io::ErrorKind::ConnectionAborted.into()),
        Ok(_) = fault.wait_for(|fault| *fault == Some(Fault::Dead)) => {
            Err(io::ErrorKind::ConnectionAborted.into())
        }
    };
    // No more replies can be sent, so the task that reads from the client (the intake) is told to stop. It is
    // not aborted, because it must still pass the records that it has accepted to their partitions.
    ended.cancel();
    if let Ok(reading) = intake.await
        && answered.is_ok()
        && !place.lost().is_cancelled()
    {
        // The remaining input is read and discarded. Closing a socket with unread input resets the connection, and the
        // client may then lose the last replies.
        let _ = timeout(LINGER, read_to_end(reading)).await;
    }
    answered
}

/// Waits until the broker evicts this connection to make room for another client, or the caller's credential is
/// revoked. Then cancels `ended`, and waits for `LINGER` so that the reason can be sent to the client.
async fn outstay(place: &Place, caller: &Caller, ended: &CancellationToken) {
    place.lost().run_until_cancelled(caller.revoked()).await;
    ended.cancel();
    tokio::time::sleep(LINGER).await;
}

fn note_end(door: &LineDoor, peer: SocketAddr, error: &io::Error) {
    if error.kind() == io::ErrorKind::TimedOut {
        door.store.stats().clients_cut_off.inc();
        let seconds = door.limits.stalled_max.as_secs();
        door.store
            .events()
            .warn("slow_client", format!("{peer} was cut off: it read nothing for {seconds} s"));
    } else {
        tracing::debug!(%peer, %error, "a connection broke");
    }
}

/// Tells a client that the broker has too many connections.
fn refuse(socket: TcpStream, max: usize) -> io::Result<TcpStream> {
    let error = ErrorCode::Busy.with(&format!(
        "this broker has reached its limit of {max} connections (--max-connections): try again later, or another broker"
    ));
    say_and_close(socket, error)
}

/// Sends `error` as one line, and shuts down the sending side of the socket. The line fits into the empty buffer of a
/// new socket, so this function never waits.
fn say_and_close(socket: TcpStream, error: WireError) -> io::Result<TcpStream> {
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
