//! Takes over, saves and releases a session in the cluster's metadata.
//!
//! The metadata names the connection that owns a session. A newer connection replaces that name, at any broker. The
//! older connection then cannot save any more, and ends. Each account has its own client ids.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::PartitionId;
pub(super) use aklight_store::client_formats::MQTT_SESSION as SESSION;
use aklight_store::reading::ReadScope;
use aklight_store::{
    ClientState, ClientStateHandle, ClientStateWatch, StateOwnerGuard, StoreHandle, Will,
};
use tokio::time::{Instant, timeout, timeout_at};

use super::reason::{Reason, SERVER_BUSY};
use super::server::{MqttServer, SessionLock};
use super::session::Session;
use super::topic_names::parse_filter;

/// How long a new connection waits for the old connection at another broker to release the session. Without the wait,
/// the takeover could publish the will of a client that has just sent DISCONNECT there.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(250);

/// How long a new connection waits for the store to publish the session's will, which normally takes less than a
/// second. After that it publishes the will itself, because the store may be delayed by that of another client.
const WILL_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of attempts to take over a session that another connection keeps changing.
const ATTEMPTS_MAX: usize = 16;

/// A session that this connection owns.
pub(super) struct OwnedSession {
    /// How long the session outlives the connection, in milliseconds.
    pub(super) ttl_ms: u64,
    /// Whether an earlier connection has used the session.
    pub(super) is_resumed: bool,
    pub(super) watch: ClientStateWatch,
    pub(super) lock: SessionLock,
    stored: ClientStateHandle,
    owner_guard: StateOwnerGuard,
}

impl OwnedSession {
    /// Takes the session of a client id. Also returns the session if one is present and `clean_start` is not set.
    pub(super) async fn acquire(
        server: &Arc<MqttServer>,
        handle: &StoreHandle,
        client_id: &str,
        clean_start: bool,
        ttl_ms: u64,
        will: Option<Will>,
    ) -> Result<(Self, Option<Session>), Reason> {
        let stored = handle.client_states().account_state(SESSION, client_id);
        let lock = server.lock_session(stored.key()).await;
        let mut watch = stored.watch();
        let owner_guard = handle.client_states().state_owner();
        let is_owned_elsewhere = || {
            let owner = stored.get().and_then(|state| state.owner);
            owner.is_some_and(|owner| owner.broker != owner_guard.owner.broker)
        };
        let released = async {
            while is_owned_elsewhere() {
                watch.changed().await;
            }
        };

        // A timeout is ignored. The session is taken over even if the other connection has not released it.
        let _ = timeout(RELEASE_TIMEOUT, released).await;

        let will_deadline = Instant::now() + WILL_TIMEOUT;
        let mut has_stored_will = false;
        for _ in 0..ATTEMPTS_MAX {
            handle.client_states().refresh().await?;
            let old = stored.get();
            let now_ms = handle.now_ms();

            // The store may be publishing this will. It must not arrive after the messages of the new connection.
            let is_will_due = old
                .as_ref()
                .is_some_and(|old| old.publishable_will(now_ms).is_some());
            if is_will_due && timeout_at(will_deadline, watch.changed()).await.is_ok() {
                continue;
            }

            let resumable = old
                .as_ref()
                .filter(|old| !clean_start && old.keep_ms > 0 && !old.has_expired(now_ms));
            let session = resumable
                .map(|state| serde_json::from_str::<Session>(&state.value).unwrap_or_default());
            let new = ClientState {
                value: resumable
                    .map(|state| state.value.clone())
                    .unwrap_or_default(),
                id: resumable.map_or_else(rand::random, |state| state.id),
                owner: Some(owner_guard.owner),
                will: will.clone(),
                keep_ms: ttl_ms,
                ..ClientState::default()
            };

            if let Some(session) = &session {
                // This broker catches up with the log, because the session may refer to records that its replica does
                // not have yet.
                let partitions = used_partitions(handle, session);
                handle
                    .strict_read_barrier(ReadScope::Partitions(&partitions))
                    .await?;
            }

            // The will of the previous connection is published now, unless the client resumes its session before the
            // will's delay has passed.
            let should_publish = |will: &&Will| {
                resumable
                    .is_none_or(|old| will.delay_ms == 0 || old.publishable_will(now_ms).is_some())
            };
            let will_to_publish = old
                .as_ref()
                .and_then(|old| old.will.as_ref())
                .filter(should_publish);
            if !has_stored_will && let Some(will) = will_to_publish {
                handle.client_states().store_will(will).await?;
                has_stored_will = true;
            }

            if stored.replace(old.as_deref(), Some(new)).await? {
                let is_resumed = session.is_some();
                let owned = Self {
                    ttl_ms,
                    is_resumed,
                    watch,
                    lock,
                    stored,
                    owner_guard,
                };
                return Ok((owned, session));
            }
        }

        Err(Reason::new(
            SERVER_BUSY,
            "another connection keeps using this client id",
        ))
    }

    /// Returns the saved state, if this connection still owns it.
    pub(super) fn state(&self) -> Result<Arc<ClientState>, Reason> {
        let state = self
            .stored
            .get()
            .filter(|state| state.owner == Some(self.owner_guard.owner));
        state.ok_or_else(Reason::taken_over)
    }

    /// Saves the session, if it outlives the connection.
    pub(super) async fn save(&self, session: &mut Session) -> Result<(), Reason> {
        if self.ttl_ms > 0 {
            let old = self.state()?;
            self.replace(&old, Some(with_session(session, &old)))
                .await?;
        }
        session.must_save = false;
        session.has_changed = false;
        Ok(())
    }

    async fn replace(&self, old: &ClientState, new: Option<ClientState>) -> Result<(), Reason> {
        if self.stored.replace(Some(old), new).await? {
            Ok(())
        } else {
            Err(Reason::taken_over())
        }
    }

    /// Releases the session. Publishes the will, or leaves that to the store if the will has a delay. If `session` is
    /// `None`, the saved session is kept. Returns false if the saved session differs from the one in memory.
    pub(super) async fn release(
        self,
        handle: &StoreHandle,
        session: Option<&Session>,
        keeps_will: bool,
    ) -> Result<bool, Reason> {
        if keeps_will && self.state()?.will.is_some() {
            // The saved state is refreshed before the will is published. This broker may have been partitioned from the
            // cluster, and the client may have reconnected to another one.
            handle.client_states().refresh().await?;
        }

        let old = self.state()?;
        let mut will = if keeps_will { old.will.clone() } else { None };
        if let Some(will) = will.take_if(|will| will.delay_ms.min(self.ttl_ms) == 0) {
            handle.client_states().store_will(&will).await?;
        }
        if self.ttl_ms == 0 {
            self.replace(&old, None).await?;
            return Ok(true);
        }

        let released = ClientState {
            owner: None,
            will,
            keep_ms: self.ttl_ms,
            ..(*old).clone()
        };
        if let Some(session) = session {
            let new = with_session(session, &released);
            if self.replace(&old, Some(new)).await.is_ok() {
                return Ok(true);
            }
        }

        // There is no new session to save, or saving it failed, for example for lack of space. The session is then
        // released with its old content, because the change to the will must be saved in any case.
        self.replace(&old, Some(released)).await?;
        Ok(false)
    }
}

/// Returns the partitions that a session reads, those of its messages in flight, and those of the stream `default`.
fn used_partitions(handle: &StoreHandle, session: &Session) -> Vec<PartitionId> {
    let filters = session
        .subscriptions
        .keys()
        .filter_map(|filter| parse_filter(filter).ok());
    let patterns: Vec<_> = filters.map(|(_, pattern)| pattern).collect();
    let sent = session
        .sent
        .iter()
        .filter_map(|message| Some(message.delivery.as_ref()?.at.partition));
    let partitions: BTreeSet<_> = sent.chain(handle.covering_partitions(&patterns)).collect();
    partitions.into_iter().collect()
}

fn with_session(session: &Session, state: &ClientState) -> ClientState {
    ClientState {
        value: serde_json::to_string(session).unwrap_or_default(),
        ..state.clone()
    }
}
