//! A read-only client for the HTTP API of a container engine.
//!
//! The client can only send GET requests. An error elsewhere in this program therefore cannot start, stop or remove a
//! container.
//!
//! An engine supports several versions of its API and refuses requests for older or newer ones. The client therefore
//! first queries which versions the engine supports (`/version`, a request that needs no API version). It then uses the
//! newest version that both the engine and the client support.
//!
//! Each request has its own connection and a time limit. `hyper` reads the replies, and their size is limited. TLS and
//! ssh are not supported, but a proxy or a tunnel can provide them. Named pipes are not supported either.
//! [`super::api_types`] defines only the parts of the engine's replies that are needed.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;
use std::{fmt, io};

use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::HOST;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tracing::debug;

use super::api_types::{EngineVersion, ErrorResponse, EventMessage};
use super::logs::{LOG_LINES_MAX, last_lines};

/// The newest version of the container engine's API that was tested. Docker 29 supports it.
const API_NEWEST: ApiVersion = ApiVersion(1, 52);

/// How long the client waits for a reply. A busy container engine takes a second or two.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of a reply. A list of a thousand containers takes about 2 MiB.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// The maximum size of an event, in bytes. A limit is needed because an event contains the container's
/// labels, which can have any size.
const EVENT_BYTES_MAX: usize = 1 << 20;

/// The default TCP port of a container engine without TLS.
const TCP_PORT: u16 = 2375;

/// The configured address of the container engine. An empty environment variable counts as not set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DockerHostArg(pub Option<EngineAddress>);

impl FromStr for DockerHostArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.is_empty() {
            Ok(Self(None))
        } else {
            text.parse().map(|address| Self(Some(address)))
        }
    }
}

/// The address of a container engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EngineAddress {
    /// A Unix socket on this host.
    Unix(PathBuf),
    /// A host and a port: a container engine on another host, or a proxy that allows only GET requests.
    Tcp(String),
}

impl FromStr for EngineAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || {
            format!(
                "write the address of an engine as unix:///PATH or tcp://HOST:PORT, not '{text}'; \
                 for TLS or ssh, use the address of a proxy or a tunnel"
            )
        };
        if let Some(path) = text.strip_prefix("unix://").filter(|path| path.starts_with('/')) {
            return Ok(Self::Unix(PathBuf::from(path)));
        }
        let host_port =
            text.strip_prefix("tcp://").map(|host_port| host_port.trim_end_matches('/'));
        match host_port.ok_or_else(invalid)?.rsplit_once(':') {
            Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => {
                Ok(Self::Tcp(format!("{host}:{port}")))
            }
            None if host_port.is_some_and(|host| !host.is_empty()) => {
                Ok(Self::Tcp(format!("{}:{TCP_PORT}", host_port.unwrap_or_default())))
            }
            _ => Err(invalid()),
        }
    }
}

impl fmt::Display for EngineAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
            Self::Tcp(host_port) => write!(f, "tcp://{host_port}"),
        }
    }
}

/// A version of the container engine's API, such as `1.41`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ApiVersion(u32, u32);

impl ApiVersion {
    fn parse(text: &str) -> Option<Self> {
        let (major, minor) = text.split_once('.')?;
        Some(Self(major.parse().ok()?, minor.parse().ok()?))
    }
}

/// The reason why a request to the container engine failed.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The container engine does not run, or this process may not connect to it.
    #[error("{address} cannot be reached: {source}{}", hint(source))]
    Unreachable {
        /// The address of the container engine.
        address: EngineAddress,
        /// The cause.
        source: io::Error,
    },
    /// The connection broke.
    #[error("the connection broke: {0}")]
    Broken(#[from] hyper::Error),
    /// No reply came within the time limit.
    #[error("no response to {0} within {RESPONSE_TIMEOUT:?}")]
    Timeout(String),
    /// The container engine replied with an error status.
    #[error("{path} returned {status}: {message}")]
    ErrorStatus {
        /// The requested path.
        path: String,
        /// The HTTP status.
        status: StatusCode,
        /// The container engine's error message.
        message: String,
    },
    /// The reply is not valid.
    #[error("invalid response to {path}: {reason}")]
    InvalidResponse {
        /// The requested path.
        path: String,
        /// The reason why the reply is not valid.
        reason: String,
    },
    /// The container engine closed the stream of events, because it stops or restarts.
    #[error("the engine ended the stream of events")]
    EventStreamClosed,
}

fn hint(source: &io::Error) -> &'static str {
    match source.kind() {
        io::ErrorKind::PermissionDenied => {
            " (run the producer as root or in the group docker, or name a proxy with DOCKER_HOST)"
        }
        _ => "",
    }
}

/// A container engine that has replied to a first request.
#[derive(Debug)]
pub struct DockerClient {
    address: EngineAddress,
    version: ApiVersion,
    product: String,
    /// Whether the container engine is Podman.
    pub is_podman: bool,
}

impl DockerClient {
    /// Queries the container engine for its name and its supported API versions, and chooses the version to use.
    ///
    /// # Errors
    /// When the engine does not reply, or the reply is not valid.
    pub async fn connect(address: &EngineAddress) -> Result<Self, EngineError> {
        let path = "/version";
        let info: EngineVersion = require_present(path, get(address, path).await?)?;
        let version =
            ApiVersion::parse(&info.api_version).ok_or_else(|| EngineError::InvalidResponse {
                path: path.to_owned(),
                reason: format!("'{}' is not a version", info.api_version),
            })?;
        let oldest = ApiVersion::parse(&info.min_api_version).unwrap_or(version);
        Ok(Self {
            address: address.clone(),
            version: version.min(API_NEWEST).max(oldest),
            product: info.description(),
            is_podman: info.is_podman(),
        })
    }

    /// Returns the container engine's name, address and API version, for the log.
    #[must_use]
    pub fn description(&self) -> String {
        let ApiVersion(major, minor) = self.version;
        format!("{} at {}, API {major}.{minor}", self.product, self.address)
    }

    /// Sends a GET request. Returns `None` if the requested object does not exist.
    ///
    /// # Errors
    /// When there is no reply, or the reply is not valid.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, EngineError> {
        get(&self.address, &self.versioned(path)).await
    }

    /// Returns the last lines that a container printed between `since_ms` and `until_ms`. The result is
    /// empty if the container engine does not provide the output, as with some logging drivers.
    pub async fn last_logs(&self, id: &str, since_ms: Option<u64>, until_ms: u64) -> String {
        let timestamp = |ms: u64| format!("{}.{:03}", ms / 1000, ms % 1000);
        let since = since_ms.map_or_else(String::new, |ms| format!("&since={}", timestamp(ms)));
        let until = timestamp(until_ms);
        let path = format!(
            "/containers/{id}/logs?stdout=true&stderr=true&tail={LOG_LINES_MAX}{since}&until={until}999999"
        );
        match get_bytes(&self.address, &self.versioned(&path)).await {
            Ok(response) => last_lines(&response.unwrap_or_default()),
            Err(error) => {
                debug!("the last output of a container cannot be read: {error}");
                String::new()
            }
        }
    }

    /// Requests a stream of events. `since` and `until` are Unix times in nanoseconds. The stream begins at
    /// `since`, or now if `since` is `None`. It ends at `until`, or never if `until` is `None`. It includes
    /// past events only if the container engine still remembers them.
    ///
    /// # Errors
    /// When there is no reply.
    pub async fn events(
        &self,
        filters: &str,
        since: Option<u64>,
        until: Option<u64>,
    ) -> Result<EventStream, EngineError> {
        let mut path = format!("/events?filters={}", percent_encode(filters));
        for (name, nanos) in [("since", since), ("until", until)] {
            if let Some(nanos) = nanos {
                let (seconds, rest) = (nanos / 1_000_000_000, nanos % 1_000_000_000);
                path.push_str(&format!("&{name}={seconds}.{rest:09}"));
            }
        }
        let response = send_get(&self.address, &self.versioned(&path)).await?;
        Ok(EventStream { body: response.into_body(), rest: Vec::new() })
    }

    fn versioned(&self, path: &str) -> String {
        let ApiVersion(major, minor) = self.version;
        format!("/v{major}.{minor}{path}")
    }
}

/// A stream of events from the container engine.
#[derive(Debug)]
pub struct EventStream {
    body: Incoming,
    rest: Vec<u8>,
}

impl EventStream {
    /// Returns the next event. This method is cancel safe: after a cancelled call, the next call continues
    /// at the same point in the stream.
    ///
    /// # Errors
    /// When the stream ends or breaks, or contains something that is not an event.
    pub async fn next(&mut self) -> Result<EventMessage, EngineError> {
        let invalid = |reason| EngineError::InvalidResponse { path: "/events".to_owned(), reason };
        loop {
            if let Some(end) = self.rest.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.rest.drain(..=end).collect();
                if line.trim_ascii().is_empty() {
                    continue;
                }
                return serde_json::from_slice(&line).map_err(|error| invalid(error.to_string()));
            }
            if self.rest.len() > EVENT_BYTES_MAX {
                return Err(invalid("an event is too long".to_owned()));
            }
            let frame = self.body.frame().await.ok_or(EngineError::EventStreamClosed)??;
            if let Some(bytes) = frame.data_ref() {
                self.rest.extend_from_slice(bytes);
            }
        }
    }
}

async fn get<T: DeserializeOwned>(
    address: &EngineAddress,
    path: &str,
) -> Result<Option<T>, EngineError> {
    let Some(bytes) = get_bytes(address, path).await? else { return Ok(None) };
    let invalid = |reason| EngineError::InvalidResponse { path: path.to_owned(), reason };
    serde_json::from_slice(&bytes).map(Some).map_err(|error| invalid(error.to_string()))
}

/// Returns the body of the reply, or `None` if the requested object does not exist or the body is empty.
async fn get_bytes(address: &EngineAddress, path: &str) -> Result<Option<Bytes>, EngineError> {
    let response = match send_get(address, path).await {
        Err(EngineError::ErrorStatus { status: StatusCode::NOT_FOUND, .. }) => return Ok(None),
        response => response?,
    };
    let invalid = |reason| EngineError::InvalidResponse { path: path.to_owned(), reason };
    let bytes = with_timeout(path, read_body(response)).await?.map_err(invalid)?;
    // Podman sends an empty reply for the measurements of a container that has just ended.
    Ok(Some(bytes).filter(|bytes| !bytes.is_empty()))
}

/// Reads the whole body of a reply.
async fn read_body(response: Response<Incoming>) -> Result<Bytes, String> {
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
    body.map(http_body_util::Collected::to_bytes).map_err(|error| error.to_string())
}

/// Sends the request. Returns when the header of a successful reply has arrived.
async fn send_get(address: &EngineAddress, path: &str) -> Result<Response<Incoming>, EngineError> {
    let mut connection = with_timeout(path, connect(address)).await??;
    let request =
        Request::get(path).header(HOST, "engine").body(Empty::<Bytes>::new()).map_err(|error| {
            EngineError::InvalidResponse { path: path.to_owned(), reason: error.to_string() }
        })?;
    let response = with_timeout(path, connection.send_request(request)).await??;
    let status = response.status();
    if status == StatusCode::OK {
        return Ok(response);
    }
    let body = with_timeout(path, read_body(response)).await?.unwrap_or_default();
    let message = match serde_json::from_slice(&body) {
        Ok(ErrorResponse { message }) => message,
        Err(_) => String::from_utf8_lossy(&body).trim().to_owned(),
    };
    Err(EngineError::ErrorStatus { path: path.to_owned(), status, message })
}

async fn with_timeout<T>(path: &str, response: impl Future<Output = T>) -> Result<T, EngineError> {
    timeout(RESPONSE_TIMEOUT, response).await.map_err(|_| EngineError::Timeout(path.to_owned()))
}

async fn connect(address: &EngineAddress) -> Result<SendRequest<Empty<Bytes>>, EngineError> {
    let unreachable = |source| EngineError::Unreachable { address: address.clone(), source };
    match address {
        EngineAddress::Unix(path) => {
            handshake(UnixStream::connect(path).await.map_err(unreachable)?).await
        }
        EngineAddress::Tcp(host_port) => {
            handshake(TcpStream::connect(host_port).await.map_err(unreachable)?).await
        }
    }
}

async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<SendRequest<Empty<Bytes>>, EngineError> {
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // This task ends when the reply is complete. Its result is ignored, because the code that reads the reply gets the
    // same errors.
    tokio::spawn(connection);
    Ok(sender)
}

/// Escapes a text for a query (RFC 3986). Every byte except letters and digits becomes `%` and two hexadecimal digits.
fn percent_encode(text: &str) -> String {
    let mut out = String::with_capacity(text.len() * 3);
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}

/// Returns the container engine's reply to a request for an object that must exist.
///
/// # Errors
/// When the engine reports that the object does not exist.
pub fn require_present<T>(path: &str, response: Option<T>) -> Result<T, EngineError> {
    let reason = "the object does not exist".to_owned();
    response.ok_or_else(|| EngineError::InvalidResponse { path: path.to_owned(), reason })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_engine_is_a_socket_or_a_host() {
        let unix = EngineAddress::Unix(PathBuf::from("/run/docker.sock"));
        assert_eq!("unix:///run/docker.sock".parse(), Ok(unix));
        assert_eq!("tcp://proxy:2376".parse(), Ok(EngineAddress::Tcp("proxy:2376".to_owned())));
        assert_eq!("tcp://proxy".parse(), Ok(EngineAddress::Tcp("proxy:2375".to_owned())));
        assert_eq!("tcp://[::1]:1/".parse(), Ok(EngineAddress::Tcp("[::1]:1".to_owned())));
        for text in
            ["ssh://host", "/run/docker.sock", "npipe://x", "unix://x", "tcp://", "tcp://x:y"]
        {
            let error = text.parse::<EngineAddress>().expect_err(text);
            assert!(error.contains("unix:///PATH or tcp://HOST:PORT"), "{error}");
        }
    }

    #[test]
    fn an_empty_variable_counts_as_unset() {
        assert_eq!("".parse(), Ok(DockerHostArg(None)));
        assert_eq!(
            "tcp://x".parse(),
            Ok(DockerHostArg(Some(EngineAddress::Tcp("x:2375".to_owned()))))
        );
        assert!("x".parse::<DockerHostArg>().is_err());
    }

    #[test]
    fn versions_compare_by_their_numbers() {
        let parse = |text| ApiVersion::parse(text).expect("a version");
        assert!(parse("1.9") < parse("1.41"));
        assert_eq!(ApiVersion::parse("one"), None);
    }

    #[test]
    fn a_query_is_percent_encoded() {
        assert_eq!(percent_encode("{\"a\":[1]}"), "%7B%22a%22%3A%5B1%5D%7D");
    }
}
