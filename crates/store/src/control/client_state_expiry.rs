//! Releases and deletes the saved states of disconnected clients (`metadata/client_state.rs`), and stores their wills.
//!
//! ```text
//! owned ──the connection or its broker is lost──▶ released ──delay──▶ will stored ──keep time──▶ deleted
//! ```
//!
//! A connection normally releases its state itself. Otherwise its broker does so, for example after a restart. The
//! leader of the metadata takes all other steps. A will (as in MQTT) is written before it is removed from the state.
//! Its sequence number keeps it from being stored twice.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use aklight_cluster::metadata::{
    ClientState, ClientStateChange, MetadataCommand, StateOwner, Will,
};
use aklight_common::BrokerId;
use aklight_partition::StoreError;
use aklight_partition::read::barrier::READ_TIMEOUT;
use aklight_raft::Role;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::store::Store;
use crate::writer::BatchWriter;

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
    let mut reaper = ClientStateReaper {
        store: &store,
        dead_rounds: BTreeMap::new(),
        expired: HashMap::new(),
        publishing: BTreeMap::new(),
    };
    loop {
        sleep(CHECK_INTERVAL).await;
        if let Err(error) = reaper.run_round().await {
            tracing::debug!(%error, "the states of disconnected clients cannot be changed yet");
        }
    }
}

/// Publishes wills. A will that the cluster refuses, for example because its account may no longer write it or its
/// stream is full, is reported and dropped.
///
/// # Errors
/// When it is not certain that the other wills are stored. The call can be repeated.
pub async fn store_wills(store: &Arc<Store>, wills: &[&Will]) -> Result<(), StoreError> {
    let mut writers = Vec::new();
    for wills in wills.chunk_by(|one, next| one.account() == next.account()) {
        let mut principal = None;
        if let Some(account) = wills[0].account() {
            principal = store.authenticator().deferred_principal(account)?;
            if principal.is_none() {
                store.events.warn(
                    "will",
                    format!("the will of a client is not stored, because {account} was deleted"),
                );
                continue;
            }
        }

        let mut writer = BatchWriter::new(store.clone(), principal);
        for will in wills {
            if let Some(Err(error)) = will.with_record(|record| writer.add_by_topic(record)) {
                drop_unless_temporary(store, error)?;
            }
        }
        writers.push(writer);
    }

    let flushes: Vec<_> = writers
        .iter_mut()
        .map(BatchWriter::flush_by_topic)
        .collect();
    for (_, error) in join_all(flushes).await.into_iter().flatten() {
        drop_unless_temporary(store, error)?;
    }
    Ok(())
}

/// Reports that a will is dropped because of `error`, or returns the error if a retry may succeed.
fn drop_unless_temporary(store: &Store, error: StoreError) -> Result<(), StoreError> {
    if matches!(error, StoreError::Unavailable(_) | StoreError::Unknown(_)) {
        return Err(error);
    }

    // A stream can stay full for ever, and retries would block the client's session.
    store.events.warn(
        "will",
        format!("the will of a client is not stored: {error}"),
    );
    Ok(())
}

/// Takes one step for each of some states.
async fn take_steps(store: Arc<Store>, steps: Vec<PendingStep>) -> Result<(), StoreError> {
    let mut changes = Vec::new();
    let mut wills = Vec::new();
    let mut bytes = 0;
    for (index, pending) in steps.iter().enumerate() {
        let PendingStep {
            key,
            state: old,
            step,
        } = pending;
        let version = rand::random::<u64>().max(1);
        let new = ClientState {
            version,
            owner: None,
            ..(**old).clone()
        };
        let state = match step {
            CleanupStep::Release => Some(ClientState {
                since_ms: store.timestamps.now_ms(),
                ..new
            }),
            CleanupStep::StoreWill => Some(ClientState { will: None, ..new }),
            CleanupStep::Delete => None,
        };

        if *step == CleanupStep::StoreWill {
            wills.extend(&old.will);
        }
        changes.push(ClientStateChange {
            key: key.clone(),
            replaces: old.version,
            state: state.map(Arc::new),
        });

        bytes += old.bytes;
        if bytes >= COMMAND_BYTES || index + 1 == steps.len() {
            store_wills(&store, &std::mem::take(&mut wills)).await?;
            store
                .metadata
                .write(&MetadataCommand::States(std::mem::take(&mut changes)))
                .await?;
            bytes = 0;
        }
    }
    Ok(())
}

struct ClientStateReaper<'a> {
    store: &'a Arc<Store>,
    /// For each connection that owns a saved state: the number of rounds for which its broker has appeared dead.
    /// A restarted broker accepts connections before the others see it, and those begin at 0.
    dead_rounds: BTreeMap<StateOwner, u32>,
    /// The time at which each state was first found expired. The key is the state's version.
    expired: HashMap<u64, Instant>,
    /// The task that publishes the wills of each stream. One whose partition is offline does not delay the others.
    publishing: BTreeMap<Option<u64>, AbortOnDropHandle<Result<(), StoreError>>>,
}

/// The next step in the cleanup of a client's saved state, after it has disconnected.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CleanupStep {
    Release,
    StoreWill,
    Delete,
}

/// A step that is due for the saved state with this key.
struct PendingStep {
    key: String,
    state: Arc<ClientState>,
    step: CleanupStep,
}

impl ClientStateReaper<'_> {
    async fn run_round(&mut self) -> Result<(), StoreError> {
        let Store {
            metadata,
            failure_detector,
            ..
        } = &**self.store;
        self.dead_rounds
            .retain(|owner, _| !failure_detector.is_alive(BrokerId(owner.broker)));
        for rounds in self.dead_rounds.values_mut() {
            *rounds = rounds.saturating_add(1);
        }
        if self.pending_steps().is_empty() {
            return Ok(());
        }

        // This broker first catches up with the metadata. Otherwise it could store the will of a reconnected client.
        metadata.barrier(READ_TIMEOUT).await?;

        self.publishing.retain(|_, task| !task.is_finished());
        let mut steps = self.pending_steps();
        let streams = self.store.partitions.streams();
        let mut wills = BTreeMap::<_, Vec<_>>::new();
        for pending in steps.extract_if(.., |pending| pending.step == CleanupStep::StoreWill) {
            let stream = pending
                .state
                .will
                .as_ref()
                .and_then(|will| will.with_record(|record| streams.for_topic(record.topic).id));
            wills.entry(stream).or_default().push(pending);
        }

        for (stream, steps) in wills {
            let spawn =
                || AbortOnDropHandle::new(tokio::spawn(take_steps(self.store.clone(), steps)));
            self.publishing.entry(stream).or_insert_with(spawn);
        }
        take_steps(self.store.clone(), steps).await
    }

    fn now_ms(&self) -> u64 {
        self.store.timestamps.now_ms()
    }

    /// Returns the states for which this broker must take the next step now, each with its key and that step.
    fn pending_steps(&mut self) -> Vec<PendingStep> {
        let metadata = &self.store.metadata;
        let is_leader = matches!(metadata.group().role(), Role::Leader(_));
        let now_ms = self.now_ms();
        let now = Instant::now();
        let previously_expired = std::mem::take(&mut self.expired);
        let mut steps = Vec::new();
        metadata.state().states(|table| {
            self.store
                .stats
                .client_states
                .set(table.len().try_into().unwrap_or(i64::MAX));
            for (key, state) in table.with_prefix("") {
                let step = match state.owner {
                    Some(owner) => self
                        .is_disconnected(owner, is_leader)
                        .then_some(CleanupStep::Release),
                    None if state.publishable_will(now_ms).is_some() => {
                        is_leader.then_some(CleanupStep::StoreWill)
                    }
                    None if state.has_expired(now_ms) => {
                        let since = previously_expired
                            .get(&state.version)
                            .copied()
                            .unwrap_or(now);
                        self.expired.insert(state.version, since);
                        let grace = Duration::from_millis(state.keep_ms / 10).min(GRACE_MAX);
                        (is_leader && now.duration_since(since) >= grace)
                            .then_some(CleanupStep::Delete)
                    }
                    None => None,
                };
                if let Some(step) = step {
                    steps.push(PendingStep {
                        key: key.clone(),
                        state: state.clone(),
                        step,
                    });
                }
            }
        });
        steps
    }

    fn is_disconnected(&mut self, owner: StateOwner, is_leader: bool) -> bool {
        if owner.broker == self.store.broker.0 {
            return !self.store.state_owners.lock().contains(&owner.token);
        }
        let dead_rounds = *self.dead_rounds.entry(owner).or_default();
        is_leader && dead_rounds >= DEAD_ROUNDS
    }
}
