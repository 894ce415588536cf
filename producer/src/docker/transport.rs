//! The connections over which bollard sends its requests.
//!
//! bollard's own transports send any method and read responses of any size. This one sends only GET requests, opens a
//! connection for each, and stops reading at a limit.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bollard::BollardRequest;
use bollard::errors::Error;
use http_body_util::BodyExt;
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::header::{HOST, HeaderValue};
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::Notify;

use super::engine::{EngineAddress, EngineError};

/// The limit of a connection's buffer. The log of each container has a connection, and hyper's default is 400 KiB.
const READ_BUFFER_BYTES_MAX: usize = 32 << 10;

/// The transport of one call to the container engine.
pub struct EngineTransport {
    address: EngineAddress,
    limit_bytes: usize,
    read_bytes: AtomicUsize,
    /// Notified when the header of a successful response has arrived.
    pub accepted: Notify,
}

impl EngineTransport {
    /// Creates a transport that fails when it has read more than `limit_bytes`.
    pub fn new(address: &EngineAddress, limit_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            address: address.clone(),
            limit_bytes,
            read_bytes: AtomicUsize::new(0),
            accepted: Notify::new(),
        })
    }

    /// Starts counting again, for the next message of a stream.
    pub fn reset_limit(&self) {
        self.read_bytes.store(0, Relaxed);
    }

    pub fn is_over_limit(&self) -> bool {
        self.read_bytes.load(Relaxed) > self.limit_bytes
    }

    /// Sends a request, and returns when the header of the response has arrived.
    ///
    /// # Errors
    /// An I/O error that contains [`EngineError::Unreachable`] if there is no connection.
    pub async fn send(
        self: Arc<Self>,
        request: BollardRequest,
    ) -> Result<Response<Incoming>, Error> {
        if request.method() != Method::GET {
            return Err(io::Error::other("only GET requests are allowed").into());
        }

        let unreachable = |source| {
            io::Error::other(EngineError::Unreachable {
                address: self.address.clone(),
                source,
            })
        };
        match &self.address {
            EngineAddress::Unix(path) => {
                let socket = UnixStream::connect(path).await.map_err(unreachable)?;
                self.send_on(socket, request).await
            }
            EngineAddress::Tcp(host) => {
                let socket = TcpStream::connect(host).await.map_err(unreachable)?;
                self.send_on(socket, request).await
            }
        }
    }

    /// Sends a GET request without bollard, and returns the whole body of a successful response.
    pub async fn get(self: Arc<Self>, uri: String) -> Result<Bytes, Error> {
        Ok(self.open(uri).await?.collect().await?.to_bytes())
    }

    /// Like [`Self::get`], but returns before the body is read.
    pub async fn open(self: Arc<Self>, uri: String) -> Result<Incoming, Error> {
        let request = Request::get(uri).body(bollard::body_full(Bytes::new()))?;
        let response = self.send(request).await?;
        let status = response.status();
        if status.is_success() {
            return Ok(response.into_body());
        }

        let body = response.into_body().collect().await?.to_bytes();
        let json: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        let text = String::from_utf8_lossy(&body);
        let message = json["message"].as_str().unwrap_or(&text).to_owned();
        Err(Error::DockerResponseServerError {
            status_code: status.as_u16(),
            message,
        })
    }

    async fn send_on(
        self: &Arc<Self>,
        socket: impl AsyncRead + AsyncWrite + Send + 'static,
        mut request: BollardRequest,
    ) -> Result<Response<Incoming>, Error> {
        let (reader, writer) = tokio::io::split(socket);
        let reader = LimitedReader {
            reader,
            transport: self.clone(),
        };
        let socket = tokio::io::join(reader, writer);
        let (mut sender, connection) = http1::Builder::new()
            .max_buf_size(READ_BUFFER_BYTES_MAX)
            .handshake(TokioIo::new(socket))
            .await?;
        // This task ends with the response. Its result is ignored, because the reader of the response gets the same
        // errors.
        tokio::spawn(connection);

        // hyper sends the URI as it is, and only a proxy expects the scheme and the host in it.
        if let Some(path) = request.uri().path_and_query().cloned() {
            *request.uri_mut() = path.into();
        }
        request
            .headers_mut()
            .insert(HOST, HeaderValue::from_static("engine"));

        let response = sender.send_request(request).await?;
        if response.status().is_success() {
            self.accepted.notify_one();
        }
        Ok(response)
    }
}

struct LimitedReader<R> {
    reader: R,
    transport: Arc<EngineTransport>,
}

impl<R: AsyncRead + Unpin> AsyncRead for LimitedReader<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.transport.is_over_limit() {
            return Poll::Ready(Err(io::ErrorKind::FileTooLarge.into()));
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.reader).poll_read(context, buffer))?;
        self.transport
            .read_bytes
            .fetch_add(buffer.filled().len() - before, Relaxed);
        Poll::Ready(Ok(()))
    }
}
