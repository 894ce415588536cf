//! One SMTP session: the connection, its protection, the login and one e-mail.
//!
//! lettre speaks the protocol. The connection and TLS come from `aklight_outbound`, because lettre's transport takes
//! neither a proxy nor a verifier of certificates.

use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use lettre::Message;
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{AsyncSmtpConnection, AsyncTokioStream};
use lettre::transport::smtp::commands::Starttls;
use lettre::transport::smtp::extension::{ClientId, Extension};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// How the connection to a mail server is protected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TlsMode {
    None,
    /// STARTTLS if the server offers it.
    Opportunistic,
    /// STARTTLS.
    Required,
    /// TLS from the first byte.
    Implicit,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum SmtpError {
    #[error(transparent)]
    Connection(#[from] io::Error),
    #[error("STARTTLS is not supported")]
    NoStarttls,
    #[error(transparent)]
    Protocol(#[from] lettre::transport::smtp::Error),
}

#[derive(Clone)]
pub(super) struct SmtpServer {
    pub host: String,
    pub port: u16,
    pub tls_mode: TlsMode,
    pub credentials: Option<Credentials>,
    pub ehlo_name: ClientId,
    pub connect_timeout: Duration,
}

impl SmtpServer {
    /// Sends an e-mail on a new connection. Only connecting has a timeout.
    pub async fn send(&self, mail: &Message) -> Result<(), SmtpError> {
        let mut session = self.open().await?;
        if let Some(credentials) = &self.credentials {
            session.auth(DEFAULT_MECHANISMS, credentials).await?;
        }
        session.send(mail.envelope(), &mail.formatted()).await?;
        // The server has accepted the e-mail, so a failure to end the session must not cause a retry.
        let _ = tokio::time::timeout(self.connect_timeout, session.quit()).await;
        Ok(())
    }

    async fn open(&self) -> Result<AsyncSmtpConnection, SmtpError> {
        let mut stream =
            aklight_outbound::connect(&self.host, self.port, self.connect_timeout).await?;
        let peer = stream.peer_addr()?;

        let mut greeting = None;
        if self.tls_mode != TlsMode::Implicit {
            // lettre does not give its stream back, so it gets a duplicate of the socket.
            let socket = stream.into_std()?;
            let plain = Box::new(TcpStream::from_std(socket.try_clone()?)?);
            let mut session =
                AsyncSmtpConnection::connect_with_transport(plain, &self.ehlo_name).await?;
            let offers_starttls = session.server_info().supports_feature(Extension::StartTls);
            match (self.tls_mode, offers_starttls) {
                (TlsMode::None, _) | (TlsMode::Opportunistic, false) => return Ok(session),
                (_, false) => return Err(SmtpError::NoStarttls),
                (_, true) => session.command(Starttls).await?,
            };

            drop(session);
            stream = TcpStream::from_std(socket)?;
            // A server does not greet again after STARTTLS (RFC 3207, section 4.2), but a new session waits for that.
            greeting = Some(&b"220 continued\r\n"[..]);
        }

        let stream = aklight_outbound::start_tls(stream, &self.host).await?;
        let stream = Box::new(SecureStream {
            stream,
            greeting,
            peer,
        });
        Ok(AsyncSmtpConnection::connect_with_transport(stream, &self.ehlo_name).await?)
    }
}

/// A stream with TLS, in the form that lettre takes.
#[derive(Debug)]
struct SecureStream<S> {
    stream: S,
    /// What the first read returns instead of data from the server.
    greeting: Option<&'static [u8]>,
    peer: SocketAddr,
}

impl<S: AsyncRead + AsyncWrite + Send + Sync + Unpin + fmt::Debug> AsyncTokioStream
    for SecureStream<S>
{
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.peer)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for SecureStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match &mut self.greeting {
            Some(greeting) if !greeting.is_empty() => Pin::new(greeting).poll_read(cx, buffer),
            _ => Pin::new(&mut self.stream).poll_read(cx, buffer),
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for SecureStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
