//! Authentication of a new connection: if it is required, the client must send `AUTH` before anything else.
//!
//! Until then, the connection has one small buffer and no task of its own. The client can send a few KiB, for a few
//! seconds, and try one credential. Other lines get an error, so that a user of `nc` learns what to do.

use std::io::{self, Cursor};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{AuthError, AuthRequest, ConnectionGuard, Credential, Principal};
use aklight_protocol::wire::{Command, Reply};
use aklight_store::Store;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::errors;
use super::reader::BoxedReader;
use super::write_buffer::BoxedWriter;

/// The maximum number of bytes that a client may send before it has logged in. An `AUTH` line has less than 1 KiB.
const BYTES_MAX: usize = 4096;

/// A client is disconnected once it has sent this many lines without sending `AUTH`.
const OTHER_LINES_MAX: usize = 3;

/// How long a client may take to log in. A person needs some time to paste a key.
pub(super) const LOGIN_TIMEOUT: Duration = Duration::from_secs(30);

/// A client that has logged in.
pub(super) struct AuthenticatedClient {
    pub(super) principal: Principal,
    /// Counts the connection towards the limit of the account. `None` if authentication is off.
    pub(super) _connection_guard: Option<ConnectionGuard>,
}

/// Authenticates the client of a new connection. Returns `None` if the client was refused or has disconnected.
/// Afterwards, `reader` begins with the bytes that followed the `AUTH` line.
pub(super) async fn authenticate(
    store: &Arc<Store>,
    connections_max: usize,
    peer_ip: IpAddr,
    reader: &mut BoxedReader,
    writer: &mut BoxedWriter,
) -> io::Result<Option<AuthenticatedClient>> {
    let anonymous = AuthRequest {
        credential: Credential::None,
        from: peer_ip,
        action: "connect",
    };
    if let Ok(principal) = store.authenticator().try_authenticate(&anonymous) {
        return Ok(Some(AuthenticatedClient {
            principal,
            _connection_guard: None,
        }));
    }

    let mut login = LoginExchange {
        store,
        connections_max,
        peer_ip,
        writer,
        buffer: Vec::new(),
        remaining: BYTES_MAX,
    };
    let Ok(client) = timeout(LOGIN_TIMEOUT, login.run(reader)).await else {
        return Ok(None);
    };

    if !login.buffer.is_empty() {
        let rest = std::mem::replace(reader, Box::new(tokio::io::empty()));
        *reader = Box::new(Cursor::new(login.buffer).chain(rest));
    }
    client
}

struct LoginExchange<'a> {
    store: &'a Arc<Store>,
    connections_max: usize,
    peer_ip: IpAddr,
    writer: &'a mut BoxedWriter,
    buffer: Vec<u8>,
    /// The number of bytes that may still be read.
    remaining: usize,
}

impl LoginExchange<'_> {
    async fn run(&mut self, reader: &mut BoxedReader) -> io::Result<Option<AuthenticatedClient>> {
        for _ in 0..OTHER_LINES_MAX {
            let Some(line) = self.read_line(reader).await? else {
                break;
            };
            if let Some(error) = errors::reject_http(&line) {
                self.send(&Reply::Err(error)).await?;
                return Ok(None);
            }

            match Command::decode(&line) {
                Ok(Command::Auth { token, restriction }) => {
                    return self.auth(token, restriction).await;
                }
                Ok(Command::Join { token }) => {
                    self.join(token).await?;
                    return Ok(None);
                }
                Ok(Command::Quit) => {
                    self.send(&Reply::Bye).await?;
                    return Ok(None);
                }
                // The line is valid, so its first field is the name of a command and cannot be a secret.
                Ok(_) => {
                    let name = line.split(|byte| *byte == b'|').next().unwrap_or_default();
                    self.refuse(&String::from_utf8_lossy(name)).await?;
                }
                Err(_) => self.refuse("an invalid line").await?,
            }
        }
        Ok(None)
    }

    /// Returns the next line that is not empty, without its line break. Returns `None` if the client has disconnected,
    /// or has sent too much.
    async fn read_line(&mut self, reader: &mut BoxedReader) -> io::Result<Option<Vec<u8>>> {
        loop {
            while let Some(end) = memchr::memchr(b'\n', &self.buffer) {
                let line: Vec<_> = self.buffer.drain(..=end).collect();
                if !line.trim_ascii().is_empty() {
                    return Ok(Some(line.trim_ascii_end().to_vec()));
                }
            }

            if self.remaining == 0 {
                self.refuse("a long line").await?;
                return Ok(None);
            }

            self.buffer.reserve_exact(self.remaining);
            let mut limited = (&mut *reader).take(self.remaining as u64);
            match limited.read_buf(&mut self.buffer).await? {
                0 => return Ok(None),
                read => self.remaining -= read,
            }
        }
    }

    async fn auth(
        &mut self,
        token: &[u8],
        restriction: Option<&str>,
    ) -> io::Result<Option<AuthenticatedClient>> {
        let credential = Credential::parse(std::str::from_utf8(token).unwrap_or_default());
        let request = AuthRequest {
            credential,
            from: self.peer_ip,
            action: "AUTH",
        };
        let client = self
            .store
            .authenticate(&request)
            .await
            .and_then(|principal| {
                let principal = principal.restricted_to(restriction)?;
                Ok(AuthenticatedClient {
                    _connection_guard: Some(principal.connect("line", self.connections_max)?),
                    principal,
                })
            });

        match client {
            Ok(client) => {
                self.send(&Reply::Ok).await?;
                Ok(Some(client))
            }
            Err(auth_error) => {
                let error = errors::from_auth_error(&auth_error);
                self.send(&Reply::Err(error)).await?;
                Ok(None)
            }
        }
    }

    /// Sends the key for which a join token is exchanged. The connection is closed afterwards.
    async fn join(&mut self, token: &[u8]) -> io::Result<()> {
        match self
            .store
            .redeem_join_token(self.peer_ip, &String::from_utf8_lossy(token))
            .await
        {
            Ok(key) => {
                let name = b"key"[..].into();
                let payload = key.as_bytes().into();
                self.send(&Reply::Row {
                    name,
                    ms: 0,
                    payload,
                })
                .await?;
                self.send(&Reply::End {
                    count: 1,
                    next: None,
                })
                .await
            }
            Err(error) => {
                self.send(&Reply::Err(errors::from_store_error(&error)))
                    .await
            }
        }
    }

    async fn refuse(&mut self, action: &str) -> io::Result<()> {
        let auth_error = AuthError::Unauthorized(
            "this broker needs a key: send AUTH|id.secret first, or give the program --key-file; `aklight keys` makes keys"
                .to_owned(),
        );
        self.store
            .authenticator()
            .record_denial(self.peer_ip, action, &auth_error);
        self.send(&Reply::Err(errors::from_auth_error(&auth_error)))
            .await
    }

    async fn send(&mut self, reply: &Reply<'_>) -> io::Result<()> {
        let mut line = Vec::new();
        reply.encode(&mut line);
        self.writer.write_all(&line).await?;
        self.writer.flush().await
    }
}
