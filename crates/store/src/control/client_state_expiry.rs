//! Releases and deletes the saved states of disconnected clients (`metadata/client_state.rs`), and stores their wills.
//!
//! ```text
//! owned ──the connection or its broker is lost──▶ released ──delay──▶ will stored ──keep time──▶ deleted
//! ```
//!
//! A connection normally releases its state itself. Otherwise its broker does so, for example after a restart. The
//! leader of the metadata takes all other steps. A will (as in MQTT) is written before it is removed from the state, so
//! after a crash it may be written twice.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use aklight_common::BrokerId;
use tokio::time::{Instant, sleep};

use crate::error::StoreError;
use crate::metadata::{ClientState, ClientStateChange, MetadataCommand, StateOwner, Will};
use crate::read::barrier::READ_TIMEOUT;
use crate::replication::Role;
use crate::store::Store;
use crate::writer::{BatchWriter, may_write_record};

/// The interval between rounds. Wills and sessions are timed in whole seconds.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A broker's clients count as disconnected only after the broker has appeared dead for this many rounds. The delay is
/// needed because a broker that has just started, or was suspended, sees all others as dead briefly.
const DEAD_ROUNDS: u32 = 3;

/// The approximate total size, in bytes, of the states that one metadata command may change.
const COMMAND_BYTES: u64 = 2 << 20;

/// An expired state is deleted after a grace period: a tenth of its `keep_ms`, but at most this long. The period does
/// not depend on the wall clock, so a wrong clock does not delete states at once.
const GRACE_MAX: Duration = Duration::from_hours(48);

/// Periodically releases and deletes saved states and stores wills.
pub async fn expire_client_states(store: Arc<Store>) {
    let mut reaper =
        ClientStateReaper { store: &store, dead_rounds: BTreeMap::new(), expired: HashMap::new() };
    loop {
        sleep(CHECK_INTERVAL).await;
        if let Err(error) = reaper.run_round().await {
            tracing::debug!(%error, "the states of disconnected clients cannot be changed yet");
        }
    }
}

/// Publishes wills. A will that the cluster refuses, for example because its queue or its stream is full, is reported
/// and dropped.
///
/// # Errors
/// When it is not certain that the other wills are stored.
pub async fn store_wills(store: &Arc<Store>, wills: &[&Will]) -> Result<(), StoreError> {
    let mut writer = BatchWriter::new(store.clone(), None);
    let report = |error: StoreError| {
        store.events.warn("will", format!("the will of a client is not stored: {error}"));
    };
    for will in wills {
        if let Some(Err(error)) = will.with_record(|record| writer.add_by_topic(record)) {
            report(error);
        }
    }
    for (_, error) in writer.flush_by_topic().await {
        match error {
            // A stream can stay full for ever. Retries would repeat the other wills, and block the client's session.
            StoreError::Busy(_) => report(error),
            _ => return Err(error),
        }
    }
    Ok(())
}

struct ClientStateReaper<'a> {
    store: &'a Arc<Store>,
    /// For each connection that owns a saved state, given as broker and token: the number of rounds for which its broker
    /// has appeared dead. A restarted broker accepts connections before the others see it, and those begin at 0.
    dead_rounds: BTreeMap<(u64, u64), u32>,
    /// The time at which each state was first found expired. The key is the state's version.
    expired: HashMap<u64, Instant>,
}

/// The next step in the cleanup of a client's saved state, after it has disconnected.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CleanupStep {
    Release,
    StoreWill,
    Delete,
}

impl ClientStateReaper<'_> {
    async fn run_round(&mut self) -> Result<(), StoreError> {
        let Store { metadata, failure_detector, .. } = &**self.store;
        self.dead_rounds.retain(|(broker, _), _| !failure_detector.is_alive(BrokerId(*broker)));
        self.dead_rounds.values_mut().for_each(|rounds| *rounds = rounds.saturating_add(1));
        if self.pending_steps().is_empty() {
            return Ok(());
        }
        // This broker first catches up with the metadata. Otherwise it could store the will of a reconnected client.
        metadata.barrier(READ_TIMEOUT).await?;
        let (mut changes, mut wills, mut bytes) = (Vec::new(), Vec::new(), 0);
        let steps = self.pending_steps();
        for (index, (key, old, step)) in steps.iter().enumerate() {
            let version = rand::random::<u64>().max(1);
            let new = ClientState { version, owner: None, ..(**old).clone() };
            let state = match step {
                CleanupStep::Release => Some(ClientState { since_ms: self.now_ms(), ..new }),
                CleanupStep::StoreWill => Some(ClientState { will: None, ..new }),
                CleanupStep::Delete => None,
            };
            if *step == CleanupStep::StoreWill {
                wills.extend(self.allowed_will(old)?);
            }
            let state = state.map(Arc::new);
            changes.push(ClientStateChange { key: key.clone(), replaces: old.version, state });
            bytes += old.bytes;
            if bytes >= COMMAND_BYTES || index + 1 == steps.len() {
                store_wills(self.store, &std::mem::take(&mut wills)).await?;
                metadata.write(&MetadataCommand::States(std::mem::take(&mut changes))).await?;
                bytes = 0;
            }
        }
        Ok(())
    }

    /// Returns the will of a state, if the state's account may still write it. A will can be delayed for weeks, and must
    /// not outlast the revocation of a key.
    fn allowed_will<'s>(&self, state: &'s ClientState) -> Result<Option<&'s Will>, StoreError> {
        let Some(will) = &state.will else { return Ok(None) };
        // The account is empty if the broker requires no login. There are then no permissions to check.
        if state.account.is_empty() {
            return Ok(Some(will));
        }
        let acl = self.store.authenticator().acl_of(&state.account)?;
        let is_allowed = acl.and_then(|acl| will.with_record(|it| may_write_record(&acl, it)));
        if is_allowed == Some(true) {
            return Ok(Some(will));
        }
        let text = format!(
            "a will is not stored, because {} no longer has permission to write it",
            state.account
        );
        self.store.events.warn("will", text);
        Ok(None)
    }

    fn now_ms(&self) -> u64 {
        self.store.timestamps.now_us() / 1000
    }

    /// Returns the states for which this broker must take the next step now, each with its key and that step.
    fn pending_steps(&mut self) -> Vec<(String, Arc<ClientState>, CleanupStep)> {
        let metadata = &self.store.metadata;
        let is_leader = matches!(metadata.group().role(), Role::Leader(_));
        let (now_ms, now) = (self.now_ms(), Instant::now());
        let (previously_expired, mut steps) = (std::mem::take(&mut self.expired), Vec::new());
        metadata.state().states(|table| {
            self.store.stats.client_states.set(table.len().try_into().unwrap_or(i64::MAX));
            for (key, state) in table.with_prefix("") {
                let step = match state.owner {
                    Some(owner) => {
                        self.is_disconnected(owner, is_leader).then_some(CleanupStep::Release)
                    }
                    None if state.publishable_will(now_ms).is_some() => {
                        is_leader.then_some(CleanupStep::StoreWill)
                    }
                    None if state.has_expired(now_ms) => {
                        let since = previously_expired.get(&state.version).copied().unwrap_or(now);
                        self.expired.insert(state.version, since);
                        let grace = Duration::from_millis(state.keep_ms / 10).min(GRACE_MAX);
                        (is_leader && now.duration_since(since) >= grace)
                            .then_some(CleanupStep::Delete)
                    }
                    None => None,
                };
                steps.extend(step.map(|step| (key.clone(), state.clone(), step)));
            }
        });
        steps
    }

    fn is_disconnected(&mut self, owner: StateOwner, is_leader: bool) -> bool {
        if owner.broker == self.store.broker.0 {
            return !self.store.state_owners.lock().contains(&owner.token);
        }
        *self.dead_rounds.entry((owner.broker, owner.token)).or_default() >= DEAD_ROUNDS
            && is_leader
    }
}
