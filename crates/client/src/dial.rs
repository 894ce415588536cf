//! Connecting to a broker, for the async clients.

use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::config::{ClientConfig, Handshake};
use super::login::LoginError;
use super::socket::{self, error_text};
use super::stream::MaybeTlsStream;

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
/// connection, and the handshake with which the client must log in.
pub(super) async fn dial(
    config: &ClientConfig,
    broker: &str,
) -> Result<(MaybeTlsStream, Handshake), DialError> {
    let credentials = config.login.read()?;
    let limit = config.connect_timeout;
    let stream = match timeout(limit, TcpStream::connect(broker)).await {
        Ok(connected) => connected.map_err(|error| DialError::Other(error_text(&error)))?,
        Err(_) => return Err(DialError::Other(format!("no connection within {limit:?}"))),
    };
    let peer = socket::configure(&SockRef::from(&stream), config.request_timeout)
        .and_then(|()| stream.peer_addr())
        .map_err(|error| DialError::Other(format!("the socket cannot be set up: {error}")))?;
    let handshake = config.handshake(&credentials, peer.ip())?;
    let Some(tls_config) = credentials.tls_config() else {
        return Ok((MaybeTlsStream::new(stream), handshake));
    };
    let name = tls_config.server_name(broker).map_err(LoginError)?;
    // The handshake is boxed because its state is large. Otherwise it would enlarge every future that calls `dial`.
    let tls_handshake = Box::pin(TlsConnector::from(tls_config.config()).connect(name, stream));
    let limit = config.handshake_timeout;
    match timeout(limit, tls_handshake).await {
        Ok(Ok(stream)) => Ok((MaybeTlsStream::new(stream), handshake)),
        Ok(Err(error)) => Err(match LoginError::from_tls_error(&error) {
            Some(error) => error.into(),
            None => DialError::Other(format!(
                "the connection ended during the TLS handshake: {}",
                error_text(&error)
            )),
        }),
        Err(_) => Err(DialError::Other(format!("no TLS handshake within {limit:?}"))),
    }
}

/// Whether a connection to `broker` can be opened. With TLS, the broker must also present a trusted certificate. The
/// login key is not sent.
pub async fn can_connect(config: &ClientConfig, broker: &str) -> bool {
    dial(config, broker).await.is_ok()
}
