//! Connecting to a broker, for the async clients.

use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::config::{ClientConfig, Greeting};
use super::login::LoginError;
use super::socket::{self, plain};
use super::stream::Stream;

/// The reason why there is no connection to a broker.
#[derive(Debug, thiserror::Error)]
pub(super) enum DialError {
    #[error(transparent)]
    Login(#[from] LoginError),
    #[error("{0}")]
    Other(String),
}

impl From<DialError> for String {
    fn from(error: DialError) -> Self {
        error.to_string()
    }
}

/// Connects to one broker. Its name is resolved again each time, and all its addresses are tried. Returns the
/// connection, and the greeting with which the client must log in.
pub(super) async fn dial(
    config: &ClientConfig,
    broker: &str,
) -> Result<(Stream, Greeting), DialError> {
    let credentials = config.login.read()?;
    let waited = config.connect_timeout;
    let stream = match timeout(waited, TcpStream::connect(broker)).await {
        Ok(connected) => connected.map_err(|error| DialError::Other(plain(&error)))?,
        Err(_) => return Err(DialError::Other(format!("no connection within {waited:?}"))),
    };
    let peer = socket::configure(&SockRef::from(&stream), config.request_timeout)
        .and_then(|()| stream.peer_addr())
        .map_err(|error| DialError::Other(format!("the socket cannot be set up: {error}")))?;
    let greeting = config.greeting(&credentials, peer.ip())?;
    let Some(trust) = credentials.trust() else { return Ok((Stream::new(stream), greeting)) };
    let name = trust.name_of(broker).map_err(LoginError)?;
    // The handshake is boxed because its state is large. Otherwise it would enlarge every future that calls `dial`.
    let handshake = Box::pin(TlsConnector::from(trust.config()).connect(name, stream));
    let waited = config.greeting_timeout;
    match timeout(waited, handshake).await {
        Ok(Ok(stream)) => Ok((Stream::new(stream), greeting)),
        Ok(Err(error)) => Err(match LoginError::of_handshake(&error) {
            Some(error) => error.into(),
            None => DialError::Other(format!(
                "the connection ended during the TLS handshake: {}",
                plain(&error)
            )),
        }),
        Err(_) => Err(DialError::Other(format!("no TLS handshake within {waited:?}"))),
    }
}

/// Whether a connection to `broker` can be opened. With TLS, the broker must also present a trusted certificate. The
/// login key is not sent.
pub async fn can_connect(config: &ClientConfig, broker: &str) -> bool {
    dial(config, broker).await.is_ok()
}
