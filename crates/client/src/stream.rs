//! Opens and drives the connection of an async client to a broker, with or without TLS.
//!
//! TLS keeps written bytes in a buffer of its own while the socket is full. [`MaybeTlsStream::transfer`] therefore always
//! flushes, even if the caller has nothing more to write. Otherwise the end of a large request would never be sent.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::config::{ClientConfig, Handshake};
use super::disconnect::DisconnectReason;
use super::error::ClientError;
use super::login_error::LoginError;
use super::socket::{self, eof_error, error_text};

/// A TCP stream or a TLS stream.
trait AsyncStream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> AsyncStream for T {}

pub(super) struct MaybeTlsStream(Box<dyn AsyncStream>);

impl MaybeTlsStream {
    fn new(stream: impl AsyncStream + 'static) -> Self {
        Self(Box::new(stream))
    }

    /// Waits until some bytes of `out` were sent, or some received bytes were appended to `input`. The end of the
    /// stream is an error. Cancel safe.
    pub(super) async fn transfer(
        &mut self,
        mut input: Option<&mut BytesMut>,
        out: &mut impl Buf,
    ) -> io::Result<()> {
        poll_fn(|context| {
            let written = self.poll_write(context, out);
            let Some(input) = input.as_deref_mut() else {
                return written;
            };

            // Received bytes take precedence over a failed write, because they may explain why the broker has closed.
            match pin!(self.0.read_buf(input)).poll(context) {
                Poll::Pending => written,
                Poll::Ready(Ok(0)) => Poll::Ready(Err(eof_error())),
                Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    Poll::Ready(Err(eof_error()))
                }
                Poll::Ready(read) => Poll::Ready(read.map(drop)),
            }
        })
        .await
    }

    fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        out: &mut impl Buf,
    ) -> Poll<io::Result<()>> {
        let stream = Pin::new(&mut self.0);
        if out.has_remaining() {
            return stream
                .poll_write(context, out.chunk())
                .map_ok(|written| out.advance(written));
        }
        match stream.poll_flush(context) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
        }
    }
}

/// The reason why there is no connection to a broker.
#[derive(Debug, thiserror::Error)]
pub(super) enum DialError {
    #[error(transparent)]
    Login(#[from] LoginError),
    #[error("{}", error_text(.0))]
    Connect(io::Error),
    #[error("no connection within {0:?}")]
    ConnectTimedOut(Duration),
    #[error("the socket cannot be set up: {0}")]
    SocketOptions(io::Error),
    #[error("the connection ended during the TLS handshake: {}", error_text(.0))]
    Tls(io::Error),
    #[error("no TLS handshake within {0:?}")]
    TlsTimedOut(Duration),
    /// The connection was opened, but its first commands failed.
    #[error(transparent)]
    Handshake(ClientError),
}

impl DialError {
    pub(super) fn is_broker_starting(&self) -> bool {
        matches!(self, Self::Handshake(ClientError::Rejected(error)) if error.is_broker_starting())
    }
}

impl From<DialError> for DisconnectReason {
    fn from(error: DialError) -> Self {
        match error {
            DialError::Login(error) => Self::Login(error),
            error => Self::other(error),
        }
    }
}

/// Connects to one broker. Its name is resolved again each time, and all its addresses are tried. Returns the
/// connection, and the handshake with which the client must log in.
pub(super) async fn dial(
    config: &ClientConfig,
    broker: &str,
) -> Result<(MaybeTlsStream, Handshake), DialError> {
    let credentials = config.login.read()?;
    let limit = config.connect_timeout;
    let stream = match timeout(limit, TcpStream::connect(broker)).await {
        Ok(connected) => connected.map_err(DialError::Connect)?,
        Err(_) => return Err(DialError::ConnectTimedOut(limit)),
    };
    let peer = socket::configure(&SockRef::from(&stream), config.request_timeout)
        .and_then(|()| stream.peer_addr())
        .map_err(DialError::SocketOptions)?;
    let handshake = config.handshake(&credentials, peer.ip())?;
    let Some(tls_config) = credentials.tls_config() else {
        return Ok((MaybeTlsStream::new(stream), handshake));
    };

    let name = tls_config.server_name(broker)?;
    // The handshake is boxed because its state is large. Otherwise it would enlarge every future that calls `dial`.
    let tls_handshake = Box::pin(TlsConnector::from(tls_config.config()).connect(name, stream));
    let limit = config.handshake_timeout;
    match timeout(limit, tls_handshake).await {
        Ok(Ok(stream)) => Ok((MaybeTlsStream::new(stream), handshake)),
        Ok(Err(error)) => Err(match LoginError::from_tls_error(&error) {
            Some(error) => error.into(),
            None => DialError::Tls(error),
        }),
        Err(_) => Err(DialError::TlsTimedOut(limit)),
    }
}

/// Whether a connection to `broker` can be opened. With TLS, the broker must also present a trusted certificate. The
/// login key is not sent.
pub async fn can_connect(config: &ClientConfig, broker: &str) -> bool {
    dial(config, broker).await.is_ok()
}

#[cfg(test)]
mod tests {
    use aklight_protocol::wire::{BROKER_STARTING, ErrorCode};
    use tokio::io::{AsyncWriteExt, BufWriter, duplex};

    use super::*;

    #[test]
    fn a_starting_broker_is_recognized_only_by_its_own_refusal() {
        let refusal =
            |code: ErrorCode, text: &str| DialError::Handshake(code.with_message(text).into());
        assert!(refusal(ErrorCode::Unavailable, BROKER_STARTING).is_broker_starting());
        assert!(!refusal(ErrorCode::Unavailable, "no leader").is_broker_starting());
        assert!(!refusal(ErrorCode::BadCommand, BROKER_STARTING).is_broker_starting());
    }

    /// Like TLS, a `BufWriter` accepts more bytes than the connection can take.
    #[tokio::test]
    async fn buffered_bytes_are_flushed_while_waiting_for_a_reply() {
        let (client, mut server) = duplex(4);
        let mut stream = MaybeTlsStream::new(BufWriter::new(client));
        let broker = tokio::spawn(async move {
            server.read_exact(&mut [0; 100]).await?;
            server.write_all(b"OK\n").await
        });
        let mut input = BytesMut::new();
        let mut out = &[b'x'; 100][..];
        while input.is_empty() {
            let step = stream.transfer(Some(&mut input), &mut out);
            timeout(Duration::from_secs(30), step)
                .await
                .expect("in time")
                .expect("open");
        }
        broker.await.expect("no panic").expect("replied");
    }
}
