//! The parts that the doors for Kafka and MQTT share. Both protocols send frames that begin with their length.
//!
//! `port` accepts connections. `input` reads frames from a connection, and `output` writes to it. Both may be cancelled
//! at any time without losing a byte, and both limit the memory and the time that a client can take.

mod input;
mod output;
mod port;

use std::hash::BuildHasher;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{Attempt, CountedConnection, Credential, Denial};
use aklight_store::{Access, Store};
use foldhash::fast::FixedState;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Mutex, MutexGuard, Semaphore};

use crate::config::Limits;
use crate::places::Place;

pub(super) use input::{Frame, Input};
pub(super) use output::Output;
pub use port::Port;

/// How long a client may take to log in.
pub(super) const LOGIN_WAIT: Duration = Duration::from_secs(10);

/// The maximum size of a frame from a client that has not logged in, in bytes. It leaves room for the last-will message
/// in an MQTT CONNECT packet.
pub(super) const LOGIN_BYTES_MAX: usize = 32 << 10;

/// The memory that all connections of a door may use for large frames, in bytes.
const LARGE_FRAMES_BYTES: usize = 128 << 20;

/// The connection of a client.
pub struct Link {
    /// The bytes from the client.
    pub reading: Box<dyn AsyncRead + Send + Sync + Unpin>,
    /// The bytes for the client.
    pub writing: Box<dyn AsyncWrite + Send + Sync + Unpin>,
    /// The slot that the connection holds under the connection limit.
    pub place: Arc<Place>,
    /// The slot that the connection holds under the limit on pending logins. `None` if the broker requires no login.
    pub in_lobby: Option<Place>,
}

/// The state that all connections of one protocol (Kafka or MQTT) share.
pub(super) struct Common {
    pub(super) store: Arc<Store>,
    pub(super) stalled_max: Duration,
    large_frames: Arc<Semaphore>,
    turns: [Mutex<()>; 32],
}

impl Common {
    pub(super) fn new(store: Arc<Store>, limits: Limits) -> Self {
        let large_frames = Arc::new(Semaphore::new(LARGE_FRAMES_BYTES));
        Self { store, stalled_max: limits.stalled_max, large_frames, turns: Default::default() }
    }

    /// Returns the two halves of a connection. `length` tells the length of a frame from its first bytes.
    pub(super) fn open(&self, link: Link, length: input::Length) -> (Input, Output) {
        let budget = self.large_frames.clone();
        let input = Input::new(link.reading, link.in_lobby, length, budget, self.stalled_max);
        (input, Output::new(link.writing, self.stalled_max))
    }

    /// Authenticates a client. The password is a whole key, a token, or the secret of the key whose id is `user`.
    pub(super) async fn admit(
        &self,
        from: IpAddr,
        action: &str,
        login: Option<(&str, &[u8])>,
    ) -> Result<(Access, CountedConnection), Denial> {
        let login = login.map(|(user, text)| (user, std::str::from_utf8(text).unwrap_or_default()));
        let credential = match login {
            None => Credential::None,
            Some((_, password)) if password.contains('.') => Credential::of(password),
            Some((id, secret)) => Credential::Key { id, secret },
        };
        let caller = self.store.admit(&Attempt { credential, from, action }).await?;
        let counted = caller.connect()?;
        Ok((self.store.access(caller), counted))
    }

    /// Locks the client state that is saved under `key`, so that connections change it one at a time. Without the lock,
    /// all but one of several concurrent changes would fail and need a retry.
    pub(super) async fn turn(&self, key: &str) -> MutexGuard<'_, ()> {
        self.turns[FixedState::default().hash_one(key) as usize % self.turns.len()].lock().await
    }
}

/// Converts a duration to milliseconds. Returns `u64::MAX` if the result does not fit.
pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
