//! The state that protocol servers save for their clients, such as the offsets of a Kafka group or an MQTT session.
//! This table is a part of the metadata, so every broker has it. The store does not interpret the values.
//!
//! A change is a compare-and-swap on the state's version, so it is idempotent. If two brokers change a state at the
//! same time, only one succeeds.
//!
//! Invariant: all states together take at most [`STATES_BYTES_MAX`] bytes.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use aklight_common::quota::QuotaUsage;
use aklight_common::record::{ProducerSequence, Record, RecordBatchBuilder, Records};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// The maximum size of all states as JSON, in bytes. The whole metadata must fit into one message between brokers.
pub const STATES_BYTES_MAX: u64 = 56 << 20;

/// The maximum size of the states of one account, in bytes, so that one account cannot lock out the others.
const ACCOUNT_BYTES_MAX: u64 = STATES_BYTES_MAX / 4 * 3;

/// This many bytes are reserved for two uses: states that are not kept after their connection ends, and the growth of
/// existing small states. So clients can still connect and receive messages even if abandoned sessions fill all other
/// space.
const RESERVE_BYTES: u64 = STATES_BYTES_MAX / 8;

/// An existing state may grow into the reserve (`RESERVE_BYTES`) as long as its size stays within this many bytes.
const SMALL_STATE_BYTES_MAX: u64 = 32 << 10;

/// The saved state of a client, or of a group of clients.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientState {
    /// The data that the Kafka or MQTT server saves for the client. The store does not interpret it.
    pub value: String,
    /// If no connection owns the state, it expires this many milliseconds after its last change.
    pub keep_ms: u64,
    /// The connection that uses the state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<StateOwner>,
    /// The client's will (as in MQTT).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub will: Option<Will>,
    /// A random number that the protocol server chooses for a new state. It stays the same when the state changes.
    pub id: u32,
    /// The time of the last change, in milliseconds since the Unix epoch. The store sets this field and the others
    /// below.
    pub since_ms: u64,
    /// A random number other than 0, which is new after each change.
    pub version: u64,
    /// The account that made the last change; empty on a broker that requires no login.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub account: String,
    /// The size of the state and its key as JSON, in bytes.
    pub bytes: u64,
}

/// Identifies the client connection that currently uses a saved state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StateOwner {
    /// The broker's id.
    pub broker: u64,
    /// A random number that distinguishes the connection from the broker's other connections.
    pub token: u64,
}

/// A record that a client registers in advance. It is stored when the connection is lost, unless the client withdrew
/// it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Will {
    /// The body of a batch with this one record, in base64.
    record: String,
    /// The account whose permissions and quotas apply; `None` without authentication.
    account: Option<String>,
    /// How long the client may be disconnected before the record is stored, in milliseconds.
    pub delay_ms: u64,
}

/// Creates a will from a record, whose topic must be valid.
///
/// Servers can name the type, but must not choose the account. So this is not a method.
pub fn create_will(record: &Record<'_>, account: Option<&str>, delay_ms: u64) -> Will {
    // With a producer id of its own, the record is stored once, whoever publishes it and however often.
    let producer = format!(
        "{}:will.{:016x}",
        account.unwrap_or_default(),
        rand::random::<u64>()
    );
    let mut body = RecordBatchBuilder::new();
    body.push(&Record {
        sequence: Some(ProducerSequence {
            producer: &producer,
            sequence: 1,
        }),
        ..*record
    });
    Will {
        record: STANDARD.encode(body.finish().bytes),
        account: account.map(str::to_owned),
        delay_ms,
    }
}

impl Will {
    /// Returns the account whose permissions and quotas apply; `None` without authentication.
    pub fn account(&self) -> Option<&str> {
        self.account.as_deref()
    }

    /// Decodes the will's record and passes it to `f`. Returns `None` if the record cannot be decoded.
    pub fn with_record<T>(&self, f: impl FnOnce(&Record<'_>) -> T) -> Option<T> {
        let bytes = STANDARD.decode(&self.record).ok()?;
        Some(f(&Records::new(&bytes, 0).next()?.ok()?))
    }
}

impl ClientState {
    /// Whether no connection owns the state, and `keep_ms` has passed since its last change.
    #[must_use]
    pub const fn has_expired(&self, now_ms: u64) -> bool {
        self.owner.is_none() && now_ms.saturating_sub(self.since_ms) >= self.keep_ms
    }

    /// Returns the will if it must be stored now. That is when no connection owns the state, and either the will's
    /// delay is over or the state has expired.
    #[must_use]
    pub fn publishable_will(&self, now_ms: u64) -> Option<&Will> {
        if self.owner.is_some() {
            return None;
        }
        let waited_ms = now_ms.saturating_sub(self.since_ms);
        self.will
            .as_ref()
            .filter(|will| waited_ms >= will.delay_ms.min(self.keep_ms))
    }
}

/// Creates, replaces or deletes a state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientStateChange {
    /// The key of the state.
    pub key: String,
    /// The change takes effect only if the state has this version. 0 means that the state must not exist yet.
    pub replaces: u64,
    /// The new state, or `None` to delete it.
    pub state: Option<Arc<ClientState>>,
}

/// All states, by their keys.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ClientStateTable {
    states: BTreeMap<String, Arc<ClientState>>,
    /// The total size in bytes of each account's states. Accounts without states have no entry.
    bytes: BTreeMap<String, u64>,
}

impl ClientStateTable {
    pub(crate) fn is_empty(&self) -> bool {
        self.states.is_empty()
    }

    /// Returns the number of states.
    pub fn len(&self) -> usize {
        self.states.len()
    }

    /// Returns the state with this key.
    pub fn get(&self, key: &str) -> Option<&Arc<ClientState>> {
        self.states.get(key)
    }

    /// Returns the states whose keys begin with `prefix`, in the order of their keys.
    pub fn with_prefix<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a String, &'a Arc<ClientState>)> {
        self.states
            .range(prefix.to_owned()..)
            .take_while(move |(key, _)| key.starts_with(prefix))
    }

    /// Applies a change. Does nothing if the state has another version, or if there is no space.
    pub(super) fn apply(&mut self, change: &ClientStateChange) {
        self.apply_all(std::slice::from_ref(change));
    }

    /// Applies changes of different states, or none of them if [`Self::apply`] would refuse one. Returns whether it
    /// has.
    pub(super) fn apply_all(&mut self, changes: &[ClientStateChange]) -> bool {
        let mut total_bytes = 0;
        for change in changes {
            let old = self.states.get(&change.key).map(Arc::as_ref);
            if old.map_or(0, |old| old.version) != change.replaces {
                return false;
            }
            if let Some(new) = &change.state {
                let growth = growth(old, new);
                total_bytes += growth.added_bytes;
                if total_bytes > self.remaining_bytes(&new.account, growth.reserve_bytes) {
                    return false;
                }
            }
        }

        for change in changes {
            self.replace(change);
        }
        true
    }

    fn replace(&mut self, change: &ClientStateChange) {
        let old = match &change.state {
            Some(new) => {
                *self.bytes.entry(new.account.clone()).or_default() += new.bytes;
                self.states.insert(change.key.clone(), new.clone())
            }
            None => self.states.remove(&change.key),
        };
        if let Some(old) = old
            && let Some(bytes) = self.bytes.get_mut(&old.account)
        {
            *bytes = bytes.saturating_sub(old.bytes);
            if *bytes == 0 {
                self.bytes.remove(&old.account);
            }
        }
    }

    /// Whether a change leaves `RESERVE_BYTES` of its account's quota free. This is checked before the change is
    /// written.
    pub fn leaves_account_reserve(&self, change: &ClientStateChange) -> bool {
        let Some(new) = &change.state else {
            return true;
        };
        let growth = growth(self.get(&change.key).map(Arc::as_ref), new);
        let remaining_bytes = self.account_remaining_bytes(&new.account);
        growth.added_bytes <= remaining_bytes.saturating_sub(growth.reserve_bytes)
    }

    /// Returns the bytes of an account's states and of all states.
    pub fn usage(&self, account: &str) -> QuotaUsage {
        let own = self.bytes.get(account).copied().unwrap_or(0);
        let used = self.bytes.values().sum();
        QuotaUsage {
            own,
            used,
            limit: STATES_BYTES_MAX,
        }
    }

    fn remaining_bytes(&self, account: &str, reserve: u64) -> u64 {
        let total_remaining =
            (STATES_BYTES_MAX - reserve).saturating_sub(self.bytes.values().sum());
        total_remaining.min(self.account_remaining_bytes(account))
    }

    fn account_remaining_bytes(&self, account: &str) -> u64 {
        match self.bytes.get(account) {
            Some(own) if !account.is_empty() => ACCOUNT_BYTES_MAX.saturating_sub(*own),
            _ => u64::MAX,
        }
    }
}

/// The space that the change of a state needs.
struct Growth {
    /// By how much the state grows.
    added_bytes: u64,
    /// How much of the quota must remain free after the change.
    reserve_bytes: u64,
}

fn growth(old: Option<&ClientState>, new: &ClientState) -> Growth {
    let added_bytes = new.bytes.saturating_sub(old.map_or(0, |old| old.bytes));
    let may_use_reserve = new.keep_ms == 0 || old.is_some() && new.bytes <= SMALL_STATE_BYTES_MAX;
    Growth {
        added_bytes,
        reserve_bytes: if may_use_reserve { 0 } else { RESERVE_BYTES },
    }
}

/// Wakes the connections of this broker that wait for the change of a state.
#[derive(Default)]
pub struct StateListeners(Mutex<HashMap<Arc<str>, watch::Sender<()>>>);

impl StateListeners {
    /// Returns a receiver that is notified when the state changes. Pass it to [`Self::unsubscribe`] when done.
    pub fn subscribe(&self, key: &Arc<str>) -> watch::Receiver<()> {
        self.0.lock().entry(key.clone()).or_default().subscribe()
    }

    /// Drops a receiver from `subscribe`, and removes the entry for `key` if that was its last receiver.
    pub fn unsubscribe(&self, key: &str, receiver: watch::Receiver<()>) {
        drop(receiver);
        let mut senders = self.0.lock();
        if senders.get(key).is_some_and(watch::Sender::is_closed) {
            senders.remove(key);
        }
    }

    pub(super) fn wake(&self, key: &str) {
        if let Some(sender) = self.0.lock().get(key) {
            sender.send_replace(());
        }
    }

    pub(super) fn wake_all(&self) {
        for sender in self.0.lock().values() {
            sender.send_replace(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(
        table: &mut ClientStateTable,
        key: &str,
        versions: (u64, u64),
        account: &str,
        bytes: u64,
    ) {
        let (replaces, version) = versions;
        let state = ClientState {
            version,
            account: account.into(),
            bytes,
            ..Default::default()
        };
        let state = (version > 0).then(|| Arc::new(state));
        table.apply(&ClientStateChange {
            key: key.into(),
            replaces,
            state,
        });
    }

    fn create(key: &str, state: ClientState) -> ClientStateChange {
        ClientStateChange {
            key: key.into(),
            replaces: 0,
            state: Some(state.into()),
        }
    }

    #[test]
    fn a_change_of_an_older_version_has_no_effect() {
        let mut table = ClientStateTable::default();
        for versions in [(0, 1), (1, 2), (0, 1), (1, 3), (1, 0)] {
            put(&mut table, "a", versions, "", 10);
        }
        assert_eq!(table.get("a").map(|state| state.version), Some(2));
        put(&mut table, "a", (2, 0), "", 0);
        assert!(table.is_empty() && table.bytes.is_empty());
    }

    #[test]
    fn persistent_states_leave_space_for_ephemeral_ones() {
        let mut table = ClientStateTable::default();
        put(
            &mut table,
            "a",
            (0, 1),
            "",
            STATES_BYTES_MAX - RESERVE_BYTES,
        );

        for (key, keep_ms) in [("persistent", 1), ("ephemeral", 0)] {
            let state = ClientState {
                version: 1,
                keep_ms,
                bytes: 1,
                ..Default::default()
            };
            table.apply(&create(key, state));
        }
        assert!(table.get("persistent").is_none() && table.get("ephemeral").is_some());
    }

    #[test]
    fn an_account_quota_has_a_reserve_too() {
        let mut table = ClientStateTable::default();
        put(
            &mut table,
            "a",
            (0, 1),
            "fleet",
            ACCOUNT_BYTES_MAX - RESERVE_BYTES,
        );

        let allowed = [1, 0].map(|keep_ms| {
            let state = ClientState {
                account: "fleet".into(),
                keep_ms,
                bytes: 1,
                ..Default::default()
            };
            table.leaves_account_reserve(&create("b", state))
        });
        assert_eq!(allowed, [false, true]);
    }

    #[test]
    fn an_account_at_its_quota_leaves_space_for_others_and_can_update_its_states() {
        let mut table = ClientStateTable::default();
        put(&mut table, "a", (0, 1), "greedy", ACCOUNT_BYTES_MAX);
        put(&mut table, "b", (0, 1), "greedy", 1);
        put(
            &mut table,
            "c",
            (0, 1),
            "other",
            STATES_BYTES_MAX - ACCOUNT_BYTES_MAX,
        );
        put(&mut table, "d", (0, 1), "third", 1);
        put(&mut table, "a", (1, 2), "greedy", ACCOUNT_BYTES_MAX);

        let stored: Vec<_> = table
            .with_prefix("")
            .map(|(key, state)| (key.as_str(), state.version))
            .collect();
        assert_eq!(stored, [("a", 2), ("c", 1)]);
    }
}
