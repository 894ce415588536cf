//! Saves the state of clients in the metadata, for protocols that need more than the positions of a consumer.
//!
//! The protocol server chooses the `kind` of a state, which must not contain a slash. A state belongs either to the
//! principal's account or to a consumer id. The key is `kind/account/name` or `kind//id`.

use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{Acl, AuthError, Permission, SharedResource};
use aklight_cluster::metadata::{
    ClientState, ClientStateChange, MetadataCommand, STATES_BYTES_MAX, StateOwner, Will,
    create_will,
};
use aklight_common::queue::TOPIC_PREFIX;
use aklight_common::record::Record;
use aklight_common::{Pattern, boxed};
use aklight_partition::StoreError;
use aklight_partition::read::barrier::READ_TIMEOUT;
use aklight_queue::SendOptions;
use tokio::sync::watch;

use super::StoreHandle;
use crate::control;
use crate::store::Store;
use crate::writer::audit::audited_write;

/// The maximum size of one state as JSON, in bytes. Each change writes the whole state.
const STATE_BYTES_MAX: u64 = 4 << 20;

/// The handle of one saved state, which need not exist.
#[derive(Clone)]
pub struct ClientStateHandle {
    handle: StoreHandle,
    key: Arc<str>,
}

/// Waits for the changes of a saved state.
pub struct ClientStateWatch {
    state: ClientStateHandle,
    receiver: Option<watch::Receiver<()>>,
}

/// Represents a connection that may own saved states. Dropping it makes the broker release them.
pub struct StateOwnerGuard {
    store: Arc<Store>,
    /// The value for [`ClientState::owner`].
    pub owner: StateOwner,
}

fn version(state: Option<&ClientState>) -> u64 {
    state.map_or(0, |state| state.version)
}

fn no_space() -> StoreError {
    StoreError::Busy(format!(
        "the sessions and groups of clients have used up their {} MiB, or this account its share: wait until some expire",
        STATES_BYTES_MAX >> 20
    ))
}

pub(super) fn can_view(acl: &Acl, consumer: &str) -> bool {
    acl.can_consume_as(consumer) || acl.has(Permission::Read, &Pattern::all())
}

/// The operations of a [`StoreHandle`] on the saved states of Kafka and MQTT clients.
#[derive(Clone, Copy)]
pub struct ClientStatesHandle<'a> {
    handle: &'a StoreHandle,
}

impl StoreHandle {
    /// Returns the operations on the saved states of Kafka and MQTT clients.
    #[must_use]
    pub const fn client_states(&self) -> ClientStatesHandle<'_> {
        ClientStatesHandle { handle: self }
    }
}

impl ClientStatesHandle<'_> {
    /// Waits until this broker has every state that any broker has saved.
    ///
    /// # Errors
    /// When that cannot be confirmed within two seconds.
    #[boxed]
    pub async fn refresh(&self) -> Result<(), StoreError> {
        Ok(self.handle.store.metadata.barrier(READ_TIMEOUT).await?)
    }

    /// Returns how long the positions of a consumer are kept without a connection (`--consumer-expiry`).
    #[must_use]
    pub fn consumer_expiry(&self) -> Duration {
        self.handle.store.metadata.expiry().timeout()
    }

    /// Returns how long the offsets of a Kafka group are kept without a member, in milliseconds.
    #[must_use]
    pub fn offsets_ttl_ms(&self) -> u64 {
        u64::try_from(self.consumer_expiry().as_millis())
            .unwrap_or(u64::MAX)
            .min(u64::MAX / 2)
    }

    /// Returns the handle of a state that only the principal's account can see.
    #[must_use]
    pub fn account_state(&self, kind: &str, name: &str) -> ClientStateHandle {
        let account = self.handle.principal.account_name().unwrap_or_default();
        ClientStateHandle {
            handle: self.handle.clone(),
            key: format!("{kind}/{account}/{name}").into(),
        }
    }

    /// Returns the handle of a consumer's state.
    ///
    /// # Errors
    /// When the principal may not use the id.
    pub fn consumer_state(&self, kind: &str, id: &str) -> Result<ClientStateHandle, StoreError> {
        self.handle.authorize_consumer(id)?;
        Ok(ClientStateHandle {
            handle: self.handle.clone(),
            key: format!("{kind}//{id}").into(),
        })
    }

    /// Returns a consumer's state for a principal that may use the id, or may read all topics.
    ///
    /// # Errors
    /// When the principal may do neither.
    pub fn get_consumer_state(
        &self,
        kind: &str,
        id: &str,
    ) -> Result<Option<Arc<ClientState>>, StoreError> {
        if !can_view(&self.handle.principal.acl()?, id) {
            self.handle.authorize_consumer(id)?;
        }
        let key = format!("{kind}//{id}");
        Ok(self
            .handle
            .store
            .metadata
            .state()
            .states(|table| table.get(&key).cloned()))
    }

    /// Returns the ids of the consumers that have a state of this `kind`, if the principal may see it
    /// ([`Self::get_consumer_state`]).
    ///
    /// # Errors
    /// When the principal's credential was revoked.
    pub fn consumers_with_state(&self, kind: &str) -> Result<Vec<String>, StoreError> {
        let acl = self.handle.principal.acl()?;
        let prefix = format!("{kind}//");
        Ok(self.handle.store.metadata.state().states(|table| {
            table
                .with_prefix(&prefix)
                .map(|(key, _)| &key[prefix.len()..])
                .filter(|id| can_view(&acl, id))
                .map(str::to_owned)
                .collect()
        }))
    }

    /// Returns the states of one kind with their keys. The caller checks the permissions.
    pub(super) fn states_of_kind(&self, kind: &str) -> Vec<(String, Arc<ClientState>)> {
        let prefix = format!("{kind}/");
        self.handle.store.metadata.state().states(|table| {
            table
                .with_prefix(&prefix)
                .map(|(key, state)| (key.clone(), state.clone()))
                .collect()
        })
    }

    /// Returns a state of any account. `account` is empty for a consumer's state. The caller checks the permissions.
    pub(super) fn saved_state(
        &self,
        kind: &str,
        account: &str,
        name: &str,
    ) -> Option<Arc<ClientState>> {
        let key = format!("{kind}/{account}/{name}");
        self.handle
            .store
            .metadata
            .state()
            .states(|table| table.get(&key).cloned())
    }

    /// Replaces or deletes the state of another client, which keeps its account and the time of its last change. The
    /// caller checks the permissions.
    pub(super) async fn update_state(
        &self,
        key: &str,
        old: &ClientState,
        new: Option<ClientState>,
    ) -> Result<(), StoreError> {
        let state = ClientStateHandle {
            handle: self.handle.clone(),
            key: key.into(),
        };
        if state.write(Some(old), new).await? {
            return Ok(());
        }
        let text = "a client has used the consumer during the request: stop it, and try again";
        Err(StoreError::Refused(text.to_owned()))
    }

    /// Registers a client's connection, so that it can mark saved states as in use. The marks are released after the
    /// returned value is dropped.
    #[must_use]
    pub fn state_owner(&self) -> StateOwnerGuard {
        let owner = StateOwner {
            broker: self.handle.store.broker.0,
            token: rand::random(),
        };
        self.handle.store.state_owners.lock().insert(owner.token);
        StateOwnerGuard {
            store: self.handle.store.clone(),
            owner,
        }
    }

    /// Creates a will (as in MQTT): a record to be stored when the client's connection is lost. Its topic must be
    /// valid. [`Self::store_will`] checks the permission again.
    ///
    /// # Errors
    /// When the principal may not write to the topic, or a message for a queue has a header that clients may not set.
    /// When the record would act on alerts.
    pub fn will(&self, record: &Record<'_>, delay_ms: u64) -> Result<Will, StoreError> {
        self.handle.authorize_write(record.topic)?;
        if let Some(account) = self.handle.principal.account_name()
            && !matches!(audited_write(account, record), Ok(None))
        {
            let text = format!(
                "a will cannot act on alerts: publish to {} directly",
                record.topic
            );
            let error = AuthError::Forbidden(text);
            return Err(self.handle.principal.deny("set a will", error).into());
        }

        if record.topic.starts_with(TOPIC_PREFIX) {
            SendOptions::check(record.attributes).map_err(|error| StoreError::Invalid(error.0))?;
        }
        let account = self.handle.principal.account_name();
        Ok(create_will(record, account, delay_ms))
    }

    /// Stores the record of a will.
    ///
    /// # Errors
    /// When it is not certain that the record is stored.
    #[boxed]
    pub async fn store_will(&self, will: &Will) -> Result<(), StoreError> {
        control::store_wills(&self.handle.store, &[will]).await
    }
}

impl ClientStateHandle {
    /// Returns the name of the state, which is unique in the cluster.
    #[must_use]
    pub const fn key(&self) -> &Arc<str> {
        &self.key
    }

    /// Returns the state from the local replica of the metadata, or `None` if the state does not exist.
    #[must_use]
    pub fn get(&self) -> Option<Arc<ClientState>> {
        self.handle
            .store
            .metadata
            .state()
            .states(|table| table.get(&self.key).cloned())
    }

    /// Replaces the state `old` by `new`. `None` stands for a state that does not exist. Returns false if the state was
    /// no longer `old`, or if another change has already overwritten `new`.
    ///
    /// # Errors
    /// When there is no space for the state, or it is not certain that the change is stored.
    #[boxed]
    pub async fn replace(
        &self,
        old: Option<&ClientState>,
        new: Option<ClientState>,
    ) -> Result<bool, StoreError> {
        self.write(old, new.map(|new| self.changed_by_principal(new)))
            .await
    }

    pub(super) fn changed_by_principal(&self, state: ClientState) -> ClientState {
        let account = self
            .handle
            .principal
            .account_name()
            .unwrap_or_default()
            .to_owned();
        ClientState {
            since_ms: self.handle.now_ms(),
            account,
            ..state
        }
    }

    async fn write(
        &self,
        old: Option<&ClientState>,
        new: Option<ClientState>,
    ) -> Result<bool, StoreError> {
        let change = match self.change(old, new) {
            // The space was computed for a state that another change has replaced.
            Err(StoreError::Busy(_)) if version(self.get().as_deref()) != version(old) => {
                return Ok(false);
            }
            change => change?,
        };

        let new_version = version(change.state.as_deref());
        self.handle
            .store
            .metadata
            .write(&MetadataCommand::States(vec![change]))
            .await?;

        match version(self.get().as_deref()) {
            current if current == new_version => Ok(true),
            current if current == version(old) => Err(no_space()),
            _ => Ok(false),
        }
    }

    /// Returns the change that replaces `old` by `new`, if the account's quota allows it.
    pub(super) fn change(
        &self,
        old: Option<&ClientState>,
        new: Option<ClientState>,
    ) -> Result<ClientStateChange, StoreError> {
        let state = new.map(|new| self.finalize(new)).transpose()?;
        let metadata = self.handle.store.metadata.state();
        // A state that exists may grow, and one that ends with its connection is limited by the quota of connections.
        if old.is_none()
            && let Some(new) = &state
            && new.keep_ms > 0
        {
            let usage = metadata.states(|table| table.usage(&new.account));
            self.handle
                .principal
                .check_quota(SharedResource::Sessions, usage, new.bytes)
                .map_err(StoreError::Busy)?;
        }

        let change = ClientStateChange {
            key: self.key.to_string(),
            replaces: version(old),
            state,
        };
        if metadata.states(|table| table.leaves_account_reserve(&change)) {
            Ok(change)
        } else {
            Err(no_space())
        }
    }

    /// Fills in the version and the size.
    fn finalize(&self, state: ClientState) -> Result<Arc<ClientState>, StoreError> {
        let mut state = ClientState {
            version: u64::MAX,
            bytes: STATE_BYTES_MAX,
            ..state
        };
        let json = serde_json::to_vec(&(&self.key, &state));
        state.bytes = json.map_or(u64::MAX, |json| json.len() as u64);
        state.version = rand::random::<u64>().max(1);
        if state.bytes > STATE_BYTES_MAX {
            let mib = STATE_BYTES_MAX >> 20;
            let text =
                format!("a session or a group must have at most {mib} MiB of state: use patterns");
            return Err(StoreError::Invalid(text));
        }
        Ok(Arc::new(state))
    }

    /// Begins to watch the state.
    #[must_use]
    pub fn watch(&self) -> ClientStateWatch {
        let receiver = self
            .handle
            .store
            .metadata
            .state()
            .listeners
            .subscribe(&self.key);
        ClientStateWatch {
            state: self.clone(),
            receiver: Some(receiver),
        }
    }
}

impl ClientStateWatch {
    /// Waits until the state may have changed since the last call.
    pub async fn changed(&mut self) {
        if let Some(receiver) = &mut self.receiver {
            // `changed` cannot fail, because the channel's sender is kept as long as it has receivers.
            let _ = receiver.changed().await;
        }
    }
}

impl Drop for ClientStateWatch {
    fn drop(&mut self) {
        if let Some(receiver) = self.receiver.take() {
            let ClientStateHandle { handle, key } = &self.state;
            handle
                .store
                .metadata
                .state()
                .listeners
                .unsubscribe(key, receiver);
        }
    }
}

impl Drop for StateOwnerGuard {
    fn drop(&mut self) {
        self.store.state_owners.lock().remove(&self.owner.token);
    }
}
