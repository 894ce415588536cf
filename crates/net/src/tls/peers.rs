//! Mutual TLS 1.3 between brokers. Each side proves with its certificate that it knows a secret of the cluster.
//!
//! A client without the secret is recorded in the audit log. Only its handshake is ever parsed.
//!
//! When a secret is removed from the file, all connections between brokers are closed. Those brokers that have a
//! remaining secret connect again at once.
//!
//! A broker with `--insecure` and a secret also accepts plain text, and uses it for a broker that does not speak TLS.
//! So a cluster gets its secret without an outage: all brokers are first restarted one by one with `--insecure` and the
//! secret, and then without `--insecure`.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use aklight_auth::{AuthError, Authenticator};
use aklight_common::boxed;
use aklight_common::tls::BROKER_NAME;
use rustls::pki_types::ServerName;
use rustls::{AlertDescription, Error};
use tokio::io::AsyncBufReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::sync::CancellationToken;

use super::acceptor::{HANDSHAKE_TIMEOUT, MaybeTlsStream, begins_with_tls, handshake, refuse};
use super::configs::{PeerConfigs, SharedConfigs};

/// The refusal that is sent to a broker that connects without TLS. The refused broker shows this text in its own
/// errors, so the text is worded from its point of view.
const PLAINTEXT_REFUSAL: &str =
    "that broker needs the cluster's secret, and this one has no secret: see --cluster-secret-file";

/// A connection to another broker.
pub struct PeerTlsStream<S> {
    /// The connection, after the handshake.
    pub stream: S,
    /// Cancelled when the connection must be closed, because a secret was removed.
    pub revoked: CancellationToken,
}

/// Why a handshake with another broker failed.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The other broker does not use TLS.
    #[error(
        "the other broker has no secret, or closed the connection: give all brokers the same --cluster-secret-file"
    )]
    NoTls,
    /// The certificate of the other broker is from another cluster.
    #[error("the other broker has another secret: give all brokers the same --cluster-secret-file")]
    OtherSecret,
    /// The connection failed.
    #[error(transparent)]
    Io(io::Error),
}

/// Opens and accepts connections to other brokers. Only a broker that has the cluster's secret uses this type.
#[derive(Clone)]
pub struct PeerTls {
    pub(super) configs: SharedConfigs,
    pub(super) authenticator: Arc<Authenticator>,
    pub(super) allows_plain: bool,
}

impl PeerTls {
    /// Whether plain text may be used with a broker that does not speak TLS.
    pub const fn allows_plain(&self) -> bool {
        self.allows_plain
    }

    fn configs(&self) -> PeerConfigs {
        self.configs
            .read()
            .peers
            .clone()
            .expect("only a broker with a secret has a `PeerTls`")
    }

    /// Accepts a connection from another broker. Returns `None`, and closes the connection, if the other side does not
    /// prove that it has the cluster's secret. Plain text needs no proof if `allows_plain` is set.
    #[boxed]
    pub async fn accept(
        &self,
        socket: TcpStream,
        peer_ip: IpAddr,
    ) -> Option<PeerTlsStream<MaybeTlsStream>> {
        let is_tls = timeout(HANDSHAKE_TIMEOUT, begins_with_tls(&socket))
            .await
            .ok()?
            .ok()?;
        let PeerConfigs {
            server, revoked, ..
        } = self.configs();
        if !is_tls && self.allows_plain {
            return Some(PeerTlsStream {
                stream: MaybeTlsStream::Plain(socket),
                revoked,
            });
        }

        if !is_tls {
            // A connection that sends nothing is not recorded, because it only checks whether the port is open.
            if socket.peek(&mut [0]).await.is_ok_and(|read| read > 0) {
                let reason = "it sent plain text, but brokers must use the cluster's secret";
                self.audit_refusal(peer_ip, reason);
                refuse(socket, &goaway_frames()).await;
            }
            return None;
        }

        let accepted = handshake(socket, server).await.inspect_err(|error| {
            let reason = match tls_error(error) {
                Some(Error::NoCertificatesPresented) => "it has no certificate",
                Some(cause) if is_other_secret(cause) => "it has another secret",
                _ => "its TLS handshake failed",
            };
            self.audit_refusal(peer_ip, reason);
        });
        Some(PeerTlsStream {
            stream: accepted.ok()?.with_buffer(),
            revoked,
        })
    }

    fn audit_refusal(&self, peer_ip: IpAddr, reason: &str) {
        let error = AuthError::Unauthorized(reason.to_owned());
        self.authenticator
            .record_denial(peer_ip, "connect as a broker", &error);
    }

    /// Performs the handshake with another broker.
    #[boxed]
    pub async fn dial(
        &self,
        socket: TcpStream,
    ) -> Result<PeerTlsStream<TlsStream<TcpStream>>, DialError> {
        let PeerConfigs {
            client, revoked, ..
        } = self.configs();
        let name = ServerName::try_from(BROKER_NAME).expect("the constant is a host name");
        let connecting = async {
            let mut stream = TlsConnector::from(client).connect(name, socket).await?;
            // In TLS 1.3, the server checks the client's certificate after the client has finished. The server's first
            // bytes are therefore either its refusal, or the HTTP/2 SETTINGS frame, which are left unread.
            stream.fill_buf().await?;
            Ok(stream)
        };

        let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "the TLS handshake timed out");
        match timeout(HANDSHAKE_TIMEOUT, connecting)
            .await
            .map_err(timed_out)
            .flatten()
        {
            Ok(stream) => Ok(PeerTlsStream { stream, revoked }),
            Err(error) => Err(match (tls_error(&error), error.kind()) {
                (Some(cause), _) if is_other_secret(cause) => DialError::OtherSecret,
                (Some(Error::InvalidMessage(_)), _)
                | (None, io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset) => {
                    DialError::NoTls
                }
                _ => DialError::Io(error),
            }),
        }
    }
}

fn tls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Returns whether one of the two sides does not trust the other side's CA.
const fn is_other_secret(error: &Error) -> bool {
    matches!(
        error,
        Error::InvalidCertificate(_) | Error::AlertReceived(AlertDescription::UnknownCA)
    )
}

/// Returns two HTTP/2 frames: an empty SETTINGS, and a GOAWAY with the code INADEQUATE_SECURITY and a text (RFC 9113,
/// sections 6.5 and 6.8).
fn goaway_frames() -> Vec<u8> {
    const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    const LAST_STREAM_AND_CODE: [u8; 8] = [0, 0, 0, 0, 0, 0, 0, 12];
    const LENGTH: usize = LAST_STREAM_AND_CODE.len() + PLAINTEXT_REFUSAL.len();
    const GO_AWAY: [u8; 9] = [0, (LENGTH >> 8) as u8, LENGTH as u8, 7, 0, 0, 0, 0, 0];
    [
        &SETTINGS[..],
        &GO_AWAY,
        &LAST_STREAM_AND_CODE,
        PLAINTEXT_REFUSAL.as_bytes(),
    ]
    .concat()
}
