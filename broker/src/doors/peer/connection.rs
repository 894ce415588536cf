//! One connection to another broker, over HTTP/2, with the interface that tonic needs.
//!
//! [`Caller`] is the service that tonic's generated client calls. It uses h2 directly, because tonic's own
//! channel (which is hyper's client) cannot cancel a stream whose receiver has stopped reading. The sender
//! then waits for room in the flow-control window, and does not notice that the call was cancelled. The
//! stream stays open forever and occupies part of the connection's window. A broker that repeats its request
//! would accumulate such streams. In this module, the body of the reply holds a guard. When the body is
//! dropped, the guard resets the stream, even if the sender is waiting.
//!
//! This module does not reconnect. When a connection is broken, [`Connection::is_broken`] reports it, and
//! the caller creates a new connection.

use std::error::Error;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use h2::client::SendRequest;
use h2::{Ping, PingPong, Reason, RecvStream, SendStream};
use hyper::body::{Body, Frame};
use hyper::{Request, Response};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::body::Body as Outgoing;
use tonic::codegen::Service;

use super::{CONNECTION_WINDOW, FRAME_BYTES_MAX, PING_EVERY, SILENCE_MAX, STREAM_WINDOW};
use crate::tls::{DialError, PeerTls, Proven};

/// The time limit for each of two steps: resolving a host name, and connecting to one of its addresses. A longer limit
/// is not useful. If the first packet of a connection is lost, the kernel retransmits it only after a second, and by
/// then it is better to start a new attempt.
const CONNECT_MAX: Duration = Duration::from_secs(1);

/// The maximum number of bytes of a stream that are buffered before they are sent.
const SEND_BUFFER_MAX: usize = 1 << 20;

type BoxError = Box<dyn Error + Send + Sync>;

/// A connection that is being made, is open, or is broken.
pub(super) struct Connection {
    /// The result of connecting, which all waiting callers share.
    made: Shared<BoxFuture<'static, Result<SendRequest<Bytes>, Arc<io::Error>>>>,
    broken: CancellationToken,
}

impl Connection {
    /// Starts to connect. The attempt continues even if all callers have stopped waiting. Otherwise, callers
    /// with short timeouts could never connect to a host whose name resolves slowly.
    pub(super) fn new(address: &str, tls: Option<PeerTls>) -> Self {
        let broken = CancellationToken::new();
        let connecting = tokio::spawn(connect(address.to_owned(), tls, broken.clone()));
        let made = async move { connecting.await.map_err(io::Error::other)?.map_err(Arc::new) };
        Self { made: made.boxed().shared(), broken }
    }

    /// Returns whether the connection could not be made, or has ended.
    pub(super) fn is_broken(&self) -> bool {
        self.broken.is_cancelled()
    }

    #[cfg(test)]
    pub(super) async fn until_broken(&self) {
        self.broken.cancelled().await;
    }
}

async fn connect(
    address: String,
    tls: Option<PeerTls>,
    broken: CancellationToken,
) -> io::Result<SendRequest<Bytes>> {
    let breaks = broken.drop_guard();
    let Proven { stream: socket, withdrawn } = open(&address, tls).await?;
    let mut builder = h2::client::Builder::new();
    builder
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_send_buffer_size(SEND_BUFFER_MAX)
        .enable_push(false);
    let (sender, mut connection) = builder.handshake(socket).await.map_err(io::Error::other)?;
    let pings = connection.ping_pong();
    tokio::spawn(async move {
        let _breaks = breaks;
        tokio::select! {
            ended = connection => if let Err(error) = ended {
                tracing::debug!(address, %error, "a connection to another broker broke");
            },
            () = withdrawn.cancelled() => {}
            () = silence(pings) => {
                tracing::debug!(address, "a connection to another broker fell silent");
            }
        }
    });
    Ok(sender)
}

/// A socket, with or without TLS.
trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

/// Connects to another broker, with TLS if this broker has a secret.
async fn open(address: &str, tls: Option<PeerTls>) -> io::Result<Proven<Box<dyn Socket>>> {
    if let Some(tls) = tls {
        match tls.dial(dial(address).await?).await {
            Ok(Proven { stream, withdrawn }) => {
                return Ok(Proven { stream: Box::new(stream), withdrawn });
            }
            Err(DialError::NoTls) if tls.allows_plain() => {}
            Err(error) => return Err(io::Error::other(error)),
        }
    }
    Ok(Proven { stream: Box::new(dial(address).await?), withdrawn: CancellationToken::new() })
}

/// Connects to one of the addresses of a name.
async fn dial(address: &str) -> io::Result<TcpStream> {
    let too_late = |what: &str| io::Error::new(io::ErrorKind::TimedOut, what.to_owned());
    let found = timeout(CONNECT_MAX, lookup_host(address)).await;
    let found: Vec<_> = found.map_err(|_| too_late("its name is not resolved in time"))??.collect();
    let mut last = io::Error::new(io::ErrorKind::NotFound, "its name has no address");
    let share = CONNECT_MAX / u32::try_from(found.len().max(1)).unwrap_or(u32::MAX);
    for address in found {
        match timeout(share, TcpStream::connect(address)).await {
            Ok(Ok(socket)) => {
                prepare(&socket)?;
                return Ok(socket);
            }
            Ok(Err(error)) => last = error,
            Err(_) => last = too_late("no answer from its address"),
        }
    }
    Err(last)
}

/// Sets the socket options that both ends of a connection need.
pub(super) fn prepare(socket: &TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    // Without this option, the kernel retransmits unacknowledged data for a quarter of an hour, with ever longer
    // pauses. It would therefore be slow to notice that the network works again.
    SockRef::from(socket).set_tcp_user_timeout(Some(SILENCE_MAX))
}

/// Pings the other side periodically. Returns only when a ping is not answered in time.
async fn silence(pings: Option<PingPong>) {
    let Some(mut pings) = pings else { return std::future::pending().await };
    loop {
        sleep(PING_EVERY).await;
        match timeout(SILENCE_MAX, pings.ping(Ping::opaque())).await {
            Ok(Ok(_)) => {}
            // The ping failed with an error. The connection itself reports that error, so it is ignored here.
            Ok(Err(_)) => return std::future::pending().await,
            Err(_) => return,
        }
    }
}

/// Sends the calls of tonic's client over a connection.
#[derive(Clone)]
pub(super) struct Caller {
    connection: Arc<Connection>,
}

impl Caller {
    pub(super) const fn new(connection: Arc<Connection>) -> Self {
        Self { connection }
    }
}

impl Service<Request<Outgoing>> for Caller {
    type Response = Response<Incoming>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Outgoing>) -> Self::Future {
        let made = self.connection.made.clone();
        Box::pin(async move { send(made.await?, request).await })
    }
}

async fn send(
    sender: SendRequest<Bytes>,
    request: Request<Outgoing>,
) -> Result<Response<Incoming>, BoxError> {
    let (head, body) = request.into_parts();
    // This waits if the other side's limit on open streams has been reached.
    let (response, stream) =
        sender.ready().await?.send_request(Request::from_parts(head, ()), false)?;
    let ended = CancellationToken::new();
    let guard = ended.clone().drop_guard();
    tokio::spawn(async move {
        let mut stream = stream;
        let sent = ended.run_until_cancelled(send_body(body, &mut stream)).await;
        if !matches!(sent, Some(Ok(()))) {
            stream.send_reset(Reason::CANCEL);
        }
    });
    let response = response.await?;
    Ok(response.map(|stream| Incoming { stream, data_done: false, _guard: guard }))
}

async fn send_body(body: Outgoing, stream: &mut SendStream<Bytes>) -> Result<(), BoxError> {
    let mut body = pin!(body);
    loop {
        let frame = poll_fn(|context| {
            // The stream is checked for a reset even if there is nothing to send, so that the sender notices when the
            // other side stops reading.
            if let Poll::Ready(reset) = stream.poll_reset(context) {
                return Poll::Ready(Err(BoxError::from(h2::Error::from(reset?))));
            }
            body.as_mut().poll_frame(context).map(Ok)
        });
        let Some(frame) = frame.await? else { break };
        // A frame without data would hold HTTP trailers. Requests have no trailers, so nothing is lost by skipping it.
        let Ok(mut data) = frame?.into_data() else { continue };
        while !data.is_empty() {
            stream.reserve_capacity(data.len());
            let room = poll_fn(|context| stream.poll_capacity(context)).await;
            let room = room.ok_or("the stream is closed")??;
            stream.send_data(data.split_to(room.min(data.len())), false)?;
        }
    }
    Ok(stream.send_data(Bytes::new(), true)?)
}

/// The body of a reply, as it arrives. Dropping it ends the whole call.
pub(super) struct Incoming {
    stream: RecvStream,
    data_done: bool,
    _guard: DropGuard,
}

impl Body for Incoming {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        if !self.data_done {
            match ready!(self.stream.poll_data(context)) {
                Some(Ok(data)) => {
                    self.stream.flow_control().release_capacity(data.len())?;
                    return Poll::Ready(Some(Ok(Frame::data(data))));
                }
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => self.data_done = true,
            }
        }
        let trailers = ready!(self.stream.poll_trailers(context))?;
        Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn all_who_wait_for_a_connection_are_told_the_same() {
        let address = aklight_common::ports::reserve(0).expect("a port").to_string();
        let connection = Connection::new(&address, None);
        let (one, two) = tokio::join!(connection.made.clone(), connection.made.clone());
        let (one, two) = (one.expect_err("an error"), two.expect_err("an error"));
        assert!(Arc::ptr_eq(&one, &two));
        assert_eq!(one.kind(), io::ErrorKind::ConnectionRefused);
        assert!(connection.is_broken());
    }

    #[tokio::test]
    async fn connecting_goes_on_when_nobody_waits() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let connection = Connection::new(&listener.local_addr().expect("bound").to_string(), None);
        assert!(connection.made.clone().now_or_never().is_none());
        let forever = Duration::from_secs(30);
        let (mut other_end, _) = listener.accept().await.expect("connected");
        let mut preface = [0; 3];
        let read = timeout(forever, other_end.read_exact(&mut preface)).await;
        read.expect("it goes on").expect("connected");
        assert_eq!(&preface, b"PRI");
        assert!(connection.made.clone().await.is_ok());
        assert!(!connection.is_broken());
        drop(other_end);
        timeout(forever, connection.until_broken()).await.expect("it breaks");
    }

    #[tokio::test]
    async fn a_name_that_does_not_exist_is_told() {
        let error = Connection::new("nobody.invalid:1", None).made.await.expect_err("an error");
        assert!(!error.to_string().is_empty());
    }
}
