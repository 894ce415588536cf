//! Saves the state of clients in the metadata, for protocols that need more than the positions of a consumer.
//!
//! The protocol server chooses the `kind` of a state, which must not contain a slash. A state belongs either to the
//! caller's account or to a consumer id. The key is `kind/account/name` or `kind//id`.

use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{Denial, Permission, Rights};
use aklight_common::Pattern;
use aklight_common::queue::TOPIC_PREFIX;
use aklight_common::record::Record;
use aklight_queue::Options;
use tokio::sync::watch;

use super::Access;
use crate::control;
use crate::error::StoreError;
use crate::read::barrier::READ_WAIT;
use crate::sessions::{
    ClientState, Holder, MetaCommand, STATES_BYTES_MAX, SessionError, StateChange, Will,
};
use crate::store::Store;
use crate::writer::audit::audited_write;

/// The maximum size of one state as JSON, in bytes. Each change writes the whole state.
const STATE_BYTES_MAX: u64 = 4 << 20;

/// The handle of one saved state, which need not exist.
#[derive(Clone)]
pub struct Saved {
    access: Access,
    key: Arc<str>,
}

/// Waits for the changes of a saved state.
pub struct StateWatch {
    saved: Saved,
    receiver: Option<watch::Receiver<()>>,
}

/// Represents a connection that may hold saved states. After this value is dropped, the broker releases the states that
/// the connection still holds.
pub struct Holding {
    store: Arc<Store>,
    /// The value for [`ClientState::holder`].
    pub holder: Holder,
}

fn may_see(rights: &Rights, consumer: &str) -> bool {
    rights.may_consume_as(consumer) || rights.has(Permission::Read, &Pattern::all())
}

impl Access {
    /// Makes sure that every broker of the cluster supports saved states, retained records, and producers that may not
    /// skip sequence numbers. This includes [`Self::allow_headers`].
    ///
    /// # Errors
    /// When a broker runs an older release.
    pub async fn allow_states(&self) -> Result<(), StoreError> {
        control::allow_states(&self.store).await
    }

    /// Waits until this broker has every state that any broker has saved.
    ///
    /// # Errors
    /// When that cannot be confirmed within two seconds.
    pub async fn refresh_states(&self) -> Result<(), StoreError> {
        Ok(self.store.sessions.group().barrier(READ_WAIT).await.map_err(SessionError::from)?)
    }

    /// Returns how long the positions of a consumer are kept without a connection (`--consumer-expiry`).
    #[must_use]
    pub fn consumer_expiry(&self) -> Duration {
        self.store.sessions.expiry().after()
    }

    /// Returns the handle of a state that only the caller's account can see.
    #[must_use]
    pub fn own_state(&self, kind: &str, name: &str) -> Saved {
        let account = self.caller.account_name().unwrap_or_default();
        Saved { access: self.clone(), key: format!("{kind}/{account}/{name}").into() }
    }

    /// Returns the handle of a consumer's state.
    ///
    /// # Errors
    /// When the caller may not use the id.
    pub fn consumer_state(&self, kind: &str, id: &str) -> Result<Saved, StoreError> {
        self.check_consumer(id)?;
        Ok(Saved { access: self.clone(), key: format!("{kind}//{id}").into() })
    }

    /// Returns a consumer's state for a caller that may use the id, or may read all topics.
    ///
    /// # Errors
    /// When the caller may do neither.
    pub fn show_state(&self, kind: &str, id: &str) -> Result<Option<Arc<ClientState>>, StoreError> {
        if !may_see(&self.caller.rights()?, id) {
            self.check_consumer(id)?;
        }
        let key = format!("{kind}//{id}");
        Ok(self.store.sessions.metadata().states(|table| table.get(&key).cloned()))
    }

    /// Returns the ids of the consumers that have a state of this `kind`, if the caller may see it
    /// ([`Self::show_state`]).
    ///
    /// # Errors
    /// When the caller's credential was revoked.
    pub fn consumers_with_state(&self, kind: &str) -> Result<Vec<String>, StoreError> {
        let (rights, prefix) = (self.caller.rights()?, format!("{kind}//"));
        Ok(self.store.sessions.metadata().states(|table| {
            let ids = table.below(&prefix).map(|(key, _)| &key[prefix.len()..]);
            ids.filter(|id| may_see(&rights, id)).map(str::to_owned).collect()
        }))
    }

    /// Registers a client's connection, so that it can mark saved states as in use. The marks are released after the
    /// returned value is dropped.
    #[must_use]
    pub fn holding(&self) -> Holding {
        let holder = Holder { broker: self.store.broker.0, token: rand::random() };
        self.store.holders.lock().insert(holder.token);
        Holding { store: self.store.clone(), holder }
    }

    /// Creates a will (as in MQTT): a record to be stored when the client's connection is lost. Its topic must be
    /// valid. [`Self::store_will`] does not check the right again, so the will is stored even if the connection ends
    /// because its key was deleted.
    ///
    /// # Errors
    /// When the caller may not write to the topic, or a message for a queue has a header that clients may not set.
    /// When the record would be audited, because the broker stores a will without a caller.
    pub fn will(&self, record: &Record<'_>, delay_ms: u64) -> Result<Will, StoreError> {
        self.check_writing(record.topic)?;
        if let Some(account) = self.caller.account_name()
            && !matches!(audited_write(account, record), Ok(None))
        {
            let text = format!("a will cannot act on alerts: publish to {} directly", record.topic);
            return Err(self.caller.refuse("set a will", Denial::Forbidden(text)).into());
        }
        if record.topic.starts_with(TOPIC_PREFIX) {
            Options::check(record.extras).map_err(|error| StoreError::Invalid(error.0))?;
        }
        Ok(Will::new(record, delay_ms))
    }

    /// Stores the record of a will.
    ///
    /// # Errors
    /// When it is not certain that the record is stored.
    pub async fn store_will(&self, will: &Will) -> Result<(), StoreError> {
        control::store_wills(&self.store, &[will]).await
    }
}

impl Saved {
    /// Returns the name of the state, which is unique in the cluster.
    #[must_use]
    pub const fn key(&self) -> &Arc<str> {
        &self.key
    }

    /// Returns the state from this broker's copy of the metadata, or `None` if the state does not exist.
    #[must_use]
    pub fn get(&self) -> Option<Arc<ClientState>> {
        self.access.store.sessions.metadata().states(|table| table.get(&self.key).cloned())
    }

    /// Replaces the state `old` by `new`. `None` stands for a state that does not exist. Returns false if the state was
    /// no longer `old`, or if another change has already overwritten `new`.
    ///
    /// # Errors
    /// When there is no room for the state, or it is not certain that the change is stored.
    pub async fn replace(
        &self,
        old: Option<&ClientState>,
        new: Option<ClientState>,
    ) -> Result<bool, StoreError> {
        let state = new.map(|new| self.completed(new)).transpose()?;
        let version = |state: Option<&ClientState>| state.map_or(0, |state| state.version);
        let (replaces, wanted) = (version(old), version(state.as_deref()));
        self.access.allow_states().await?;
        let change = StateChange { key: self.key.to_string(), replaces, state };
        let sessions = &self.access.store.sessions;
        if sessions.metadata().states(|table| table.keeps_reserve_of_account(&change)) {
            sessions.write(&MetaCommand::States(vec![change])).await?;
        }
        match version(self.get().as_deref()) {
            now if now == wanted => Ok(true),
            now if now == replaces => Err(StoreError::Busy(format!(
                "the sessions and groups of clients have used up their {} MiB, or this account its share: wait until some expire",
                STATES_BYTES_MAX >> 20
            ))),
            _ => Ok(false),
        }
    }

    /// Fills in the fields that the store maintains: time, version, account and size.
    fn completed(&self, state: ClientState) -> Result<Arc<ClientState>, StoreError> {
        let mut state = ClientState {
            since_ms: self.access.now_us() / 1000,
            version: u64::MAX,
            account: self.access.caller.account_name().unwrap_or_default().to_owned(),
            bytes: STATE_BYTES_MAX,
            ..state
        };
        let json = serde_json::to_vec(&(&self.key, &state));
        state.bytes = json.map_or(u64::MAX, |json| json.len() as u64);
        state.version = rand::random::<u64>().max(1);
        if state.bytes > STATE_BYTES_MAX {
            let mib = STATE_BYTES_MAX >> 20;
            let text = format!("a session or a group has at most {mib} MiB of state: use patterns");
            return Err(StoreError::Invalid(text));
        }
        Ok(Arc::new(state))
    }

    /// Begins to watch the state.
    #[must_use]
    pub fn watch(&self) -> StateWatch {
        let receiver = self.access.store.sessions.metadata().listeners.listen(&self.key);
        StateWatch { saved: self.clone(), receiver: Some(receiver) }
    }
}

impl StateWatch {
    /// Waits until the state may have changed since the last call.
    pub async fn changed(&mut self) {
        if let Some(receiver) = &mut self.receiver {
            // `changed` cannot fail, because the channel's sender is kept as long as it has receivers.
            let _ = receiver.changed().await;
        }
    }
}

impl Drop for StateWatch {
    fn drop(&mut self) {
        if let Some(receiver) = self.receiver.take() {
            self.saved.access.store.sessions.metadata().listeners.leave(&self.saved.key, receiver);
        }
    }
}

impl Drop for Holding {
    fn drop(&mut self) {
        self.store.holders.lock().remove(&self.holder.token);
    }
}
