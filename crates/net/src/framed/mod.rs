//! The parts that the Kafka and MQTT servers share. Both protocols send frames that begin with their length.
//!
//! `listener` accepts connections. `input` reads frames from a connection, and `output` writes to it. Both may be
//! cancelled at any time without losing a byte, and both limit the memory and the time that a client can take.

mod input;
mod listener;
mod output;

use std::hash::BuildHasher;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{AuthError, AuthRequest, ConnectionGuard, Credential};
use aklight_store::{Store, StoreHandle};
use foldhash::fast::FixedState;
pub use input::{Frame, FrameReader};
pub use listener::serve;
pub use output::FrameWriter;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Mutex, MutexGuard, Semaphore};

use crate::Limits;
use crate::connection_limit::ConnectionPermit;

/// How long a client may take to log in.
pub const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of a frame from a client that has not logged in, in bytes. It leaves space for the last-will
/// message in an MQTT CONNECT packet.
pub(super) const LOGIN_BYTES_MAX: usize = 32 << 10;

/// The memory that all connections of a protocol may use for large frames, in bytes.
const LARGE_FRAMES_BYTES: usize = 128 << 20;

/// The connection of a client.
pub struct ClientConnection {
    /// The bytes from the client.
    pub reader: Box<dyn AsyncRead + Send + Sync + Unpin>,
    /// The bytes for the client.
    pub writer: Box<dyn AsyncWrite + Send + Sync + Unpin>,
    /// The connection's permit.
    pub permit: Arc<ConnectionPermit>,
    /// The permit under the pre-auth limit. `None` if authentication is off.
    pub pre_auth_permit: Option<ConnectionPermit>,
}

/// The state that all connections of one protocol (Kafka or MQTT) share.
pub struct SharedState {
    /// The store that the connections use.
    pub store: Arc<Store>,
    /// How long a client may read nothing of its pending output.
    pub stall_timeout: Duration,
    frame_budget: Arc<Semaphore>,
    state_locks: [Mutex<()>; 32],
}

impl SharedState {
    /// Creates the state, with a full budget for large frames.
    pub fn new(store: Arc<Store>, limits: Limits) -> Self {
        let frame_budget = Arc::new(Semaphore::new(LARGE_FRAMES_BYTES));
        Self {
            store,
            stall_timeout: limits.stall_timeout,
            frame_budget,
            state_locks: Default::default(),
        }
    }

    /// Returns the two halves of a connection. `length` returns the length of a frame from its first bytes.
    pub fn split(
        &self,
        connection: ClientConnection,
        length: input::FrameLengthFn,
    ) -> (FrameReader, FrameWriter) {
        let budget = self.frame_budget.clone();
        let input = FrameReader::new(
            connection.reader,
            connection.pre_auth_permit,
            length,
            budget,
            self.stall_timeout,
        );
        (input, FrameWriter::new(connection.writer, self.stall_timeout))
    }

    /// Authenticates a client. The password is a whole key, a token, or the secret of the key whose id is `user`.
    pub async fn authenticate(
        &self,
        peer_ip: IpAddr,
        action: &str,
        login: Option<(&str, &[u8])>,
    ) -> Result<(StoreHandle, ConnectionGuard), AuthError> {
        let login = login.map(|(user, text)| (user, std::str::from_utf8(text).unwrap_or_default()));
        let credential = match login {
            None => Credential::None,
            Some((_, password)) if password.contains('.') => Credential::parse(password),
            Some((id, secret)) => Credential::Key { id, secret },
        };
        let principal =
            self.store.authenticate(&AuthRequest { credential, from: peer_ip, action }).await?;
        let counted = principal.connect()?;
        Ok((self.store.handle(principal), counted))
    }

    /// Locks the client state that is saved under `key`, so that connections change it one at a time. Without the lock,
    /// all but one of several concurrent changes would fail and need a retry.
    pub async fn lock_state(&self, key: &str) -> MutexGuard<'_, ()> {
        self.state_locks[FixedState::default().hash_one(key) as usize % self.state_locks.len()]
            .lock()
            .await
    }
}

/// Converts a duration to milliseconds. Returns `u64::MAX` if the result does not fit.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
