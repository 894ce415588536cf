//! One connection to another broker, over HTTP/2, with the interface that tonic needs.
//!
//! [`H2Service`] is the service that tonic's generated client calls. It uses h2 directly, because tonic's hyper-based
//! channel cannot cancel a stream whose receiver has stopped reading. The sender then waits for capacity in the
//! flow-control window, and does not notice that the call was cancelled. The stream stays open forever and occupies
//! part of the connection's window. A broker that repeats its request would accumulate such streams. In this module,
//! the body of the reply holds a guard. When the body is dropped, the guard resets the stream, even if the sender is
//! waiting.
//!
//! This module does not reconnect. When a connection is broken, [`H2Connection::is_broken`] reports it, and
//! the caller creates a new connection.

use std::error::Error;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use aklight_net::tls::{DialError, PeerTls, PeerTlsStream};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use h2::client::SendRequest;
use h2::{Ping, PingPong, Reason, RecvStream, SendStream};
use hyper::body::{Body, Frame};
use hyper::{Request, Response};
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::body::Body as RequestBody;
use tonic::codegen::Service;

use super::{
    CONNECTION_WINDOW, ERROR_RESETS_MAX, FRAME_BYTES_MAX, PING_INTERVAL, PING_TIMEOUT,
    STREAM_WINDOW, STREAMS_MAX,
};

/// The time limit for each of two steps: resolving a host name, and connecting to one of its addresses. A longer limit
/// is not useful. If the first packet of a connection is lost, the kernel retransmits it only after a second, and by
/// then it is better to start a new attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of bytes of a stream that are buffered before they are sent.
const SEND_BUFFER_MAX: usize = 1 << 20;

type BoxError = Box<dyn Error + Send + Sync>;

/// A connection that is being made, is open, or is broken.
pub(super) struct H2Connection {
    /// The result of connecting, which all waiting callers share.
    connected: Shared<BoxFuture<'static, Result<SendRequest<Bytes>, Arc<io::Error>>>>,
    broken: CancellationToken,
    /// The time of the first timeout since the other side last sent a part of a response.
    first_timeout: Mutex<Option<Instant>>,
}

impl H2Connection {
    /// Starts to connect. The attempt continues even if all callers have stopped waiting. Otherwise, callers
    /// with short timeouts could never connect to a host whose name resolves slowly.
    pub(super) fn new(address: &str, tls: Option<PeerTls>) -> Self {
        let broken = CancellationToken::new();
        let connecting = tokio::spawn(connect(address.to_owned(), tls, broken.clone()));
        let connected = async move {
            connecting
                .await
                .map_err(io::Error::other)?
                .map_err(Arc::new)
        };
        Self {
            connected: connected.boxed().shared(),
            broken,
            first_timeout: Mutex::new(None),
        }
    }

    /// Returns whether the connection could not be made, has ended, or accepts no new streams because the other side is
    /// closing it. The failure of a single stream does not break it.
    pub(super) fn is_broken(&self) -> bool {
        if let Some(Ok(sender)) = self.connected.peek()
            && let Some(Err(_)) = sender.clone().ready().now_or_never()
        {
            return true;
        }
        self.broken.is_cancelled()
    }

    /// Records that a call timed out. Returns for how long calls have been timing out without any response in between.
    pub(super) fn record_timeout(&self, now: Instant) -> Duration {
        let first = *self.first_timeout.lock().get_or_insert(now);
        now.saturating_duration_since(first)
    }

    /// Records that the other side responds. An error, a late response and a part of a long one count too.
    pub(super) fn record_response(&self) {
        *self.first_timeout.lock() = None;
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
    let broken_guard = broken.drop_guard();
    let PeerTlsStream {
        stream: socket,
        revoked,
    } = open(&address, tls).await?;

    let mut builder = h2::client::Builder::new();
    builder
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_send_buffer_size(SEND_BUFFER_MAX)
        .max_concurrent_reset_streams(STREAMS_MAX as usize)
        .max_local_error_reset_streams(Some(ERROR_RESETS_MAX))
        .enable_push(false);
    let (sender, mut connection) = builder.handshake(socket).await.map_err(io::Error::other)?;

    let pings = connection.ping_pong();
    tokio::spawn(async move {
        let _broken_guard = broken_guard;
        tokio::select! {
            ended = connection => if let Err(error) = ended {
                tracing::debug!(address, %error, "a connection to another broker broke");
            },
            () = revoked.cancelled() => {}
            () = ping_timeout(pings) => {
                tracing::debug!(address, "a connection to another broker timed out");
            }
        }
    });
    Ok(sender)
}

/// A socket, with or without TLS.
trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

/// Connects to another broker, with TLS if this broker has a secret.
async fn open(address: &str, tls: Option<PeerTls>) -> io::Result<PeerTlsStream<Box<dyn Socket>>> {
    if let Some(tls) = tls {
        match tls.dial(dial(address).await?).await {
            Ok(PeerTlsStream { stream, revoked }) => {
                return Ok(PeerTlsStream {
                    stream: Box::new(stream),
                    revoked,
                });
            }
            Err(DialError::NoTls) if tls.allows_plain() => {}
            Err(error) => return Err(io::Error::other(error)),
        }
    }
    Ok(PeerTlsStream {
        stream: Box::new(dial(address).await?),
        revoked: CancellationToken::new(),
    })
}

/// Connects to one of the addresses of a name.
async fn dial(address: &str) -> io::Result<TcpStream> {
    let timed_out = |what: &str| io::Error::new(io::ErrorKind::TimedOut, what.to_owned());
    let addresses = timeout(CONNECT_TIMEOUT, lookup_host(address)).await;
    let addresses: Vec<_> = addresses
        .map_err(|_| timed_out("its name is not resolved in time"))??
        .collect();

    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "its name has no address");
    let attempt_timeout =
        CONNECT_TIMEOUT / u32::try_from(addresses.len().max(1)).unwrap_or(u32::MAX);
    for address in addresses {
        match timeout(attempt_timeout, TcpStream::connect(address)).await {
            Ok(Ok(socket)) => {
                configure_socket(&socket)?;
                return Ok(socket);
            }
            Ok(Err(error)) => last_error = error,
            Err(_) => last_error = timed_out("connection timed out"),
        }
    }
    Err(last_error)
}

/// Sets the socket options that both ends of a connection need.
pub(super) fn configure_socket(socket: &TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    // Without this option, the kernel retransmits unacknowledged data for a quarter of an hour, with ever longer
    // pauses. It would therefore be slow to notice that the network works again.
    SockRef::from(socket).set_tcp_user_timeout(Some(PING_TIMEOUT))
}

/// Pings the other side periodically. Returns only when a ping gets no reply in time.
async fn ping_timeout(pings: Option<PingPong>) {
    let Some(mut pings) = pings else {
        return std::future::pending().await;
    };
    loop {
        sleep(PING_INTERVAL).await;
        match timeout(PING_TIMEOUT, pings.ping(Ping::opaque())).await {
            Ok(Ok(_)) => {}
            // The ping failed with an error. The connection itself reports that error, so it is ignored here.
            Ok(Err(_)) => return std::future::pending().await,
            Err(_) => return,
        }
    }
}

/// Sends the calls of tonic's client over a connection.
#[derive(Clone)]
pub(super) struct H2Service(pub(super) Arc<H2Connection>);

impl Service<Request<RequestBody>> for H2Service {
    type Response = Response<ResponseBody>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<RequestBody>) -> Self::Future {
        Box::pin(send(self.0.clone(), request))
    }
}

async fn send(
    connection: Arc<H2Connection>,
    request: Request<RequestBody>,
) -> Result<Response<ResponseBody>, BoxError> {
    let sender = connection.connected.clone().await?;
    let (parts, body) = request.into_parts();
    // This waits if the other side's limit on open streams has been reached.
    let (response, stream) = sender
        .ready()
        .await?
        .send_request(Request::from_parts(parts, ()), false)?;

    let ended = CancellationToken::new();
    let guard = ended.clone().drop_guard();
    tokio::spawn(async move {
        let mut stream = stream;
        let sent = ended
            .run_until_cancelled(send_body(body, &mut stream))
            .await;
        if !matches!(sent, Some(Ok(()))) {
            stream.send_reset(Reason::CANCEL);
        }
    });

    let response = response.await?;
    connection.record_response();
    Ok(response.map(|stream| ResponseBody {
        connection,
        stream,
        data_done: false,
        _guard: guard,
    }))
}

async fn send_body(body: RequestBody, stream: &mut SendStream<Bytes>) -> Result<(), BoxError> {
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
        let Ok(mut data) = frame?.into_data() else {
            continue;
        };
        while !data.is_empty() {
            stream.reserve_capacity(data.len());
            let capacity = poll_fn(|context| stream.poll_capacity(context)).await;
            let capacity = capacity.ok_or("the stream is closed")??;
            stream.send_data(data.split_to(capacity.min(data.len())), false)?;
        }
    }
    Ok(stream.send_data(Bytes::new(), true)?)
}

/// The body of a reply, as it arrives. Dropping it ends the whole call.
pub(super) struct ResponseBody {
    connection: Arc<H2Connection>,
    stream: RecvStream,
    data_done: bool,
    _guard: DropGuard,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        if !self.data_done {
            match ready!(self.stream.poll_data(context)) {
                Some(Ok(data)) => {
                    self.connection.record_response();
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
    async fn all_waiters_for_a_connection_get_the_same_error() {
        let address = aklight_app::port_reservation::reserve(0)
            .expect("a port")
            .to_string();
        let connection = H2Connection::new(&address, None);
        let (one, two) = tokio::join!(connection.connected.clone(), connection.connected.clone());
        let one = one.expect_err("an error");
        let two = two.expect_err("an error");
        assert!(Arc::ptr_eq(&one, &two));
        assert_eq!(one.kind(), io::ErrorKind::ConnectionRefused);
        assert!(connection.is_broken());
    }

    #[tokio::test]
    async fn connecting_continues_without_waiters() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let connection =
            H2Connection::new(&listener.local_addr().expect("bound").to_string(), None);
        assert!(connection.connected.clone().now_or_never().is_none());

        let time_limit = Duration::from_secs(30);
        let (mut server_socket, _) = listener.accept().await.expect("connected");
        let mut preface = [0; 3];
        let read = timeout(time_limit, server_socket.read_exact(&mut preface)).await;
        read.expect("in time").expect("connected");
        assert_eq!(&preface, b"PRI");
        assert!(connection.connected.clone().await.is_ok());
        assert!(!connection.is_broken());

        drop(server_socket);
        timeout(time_limit, connection.until_broken())
            .await
            .expect("it breaks");
    }

    #[tokio::test]
    async fn an_unknown_host_name_is_reported() {
        let error = H2Connection::new("nobody.invalid:1", None)
            .connected
            .await
            .expect_err("an error");
        assert!(!error.to_string().is_empty());
    }
}
