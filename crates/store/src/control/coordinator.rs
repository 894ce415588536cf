//! Decides which broker coordinates the groups and transactions of Kafka clients.
//!
//! The leader of the metadata coordinates, if the metadata lists a Kafka listener for it. Otherwise the first broker that a client
//! asks claims the role for the current Raft term, by a compare-and-swap on a saved state. The leader releases the claim of a
//! broker that it cannot reach (`client_state_expiry.rs`). Brokers may disagree about who is alive, but the metadata names at
//! most one coordinator at each position of its log.
//!
//! So a broker that has written a command, and is still in the same [`CoordinatorEpoch`] afterwards, was the only coordinator
//! when that command took effect.

use std::sync::Arc;
use std::time::Duration;

use aklight_cluster::metadata::{ClientState, ClientStateChange, MetadataCommand, StateOwner};
use aklight_common::{BrokerId, boxed};
use aklight_partition::StoreError;
use aklight_raft::Role;
use tokio::time::Instant;

use crate::store::Store;

/// The key of the claim. Its owner is the process of the coordinator, and its value names the Raft term.
const CLAIM_KEY: &str = "kafka-coordinator//";

/// An upper bound for the JSON of a claim with its key, in bytes.
const CLAIM_BYTES: u64 = 256;

/// Identifies a period in which this broker is the only coordinator.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CoordinatorEpoch {
    /// The Raft term of the metadata. The epoch ends with it, at the latest.
    pub term: u64,
    /// The version of the claim, or 0 at the leader of the metadata.
    claim: u64,
}

/// How long the addresses of a former coordinator are kept. librdkafka caches a coordinator for `metadata.max.age.ms`, which
/// has this default.
const FORMER_COORDINATOR_TTL: Duration = Duration::from_mins(15);

/// What a broker knows about the coordinator.
enum CoordinatorState {
    /// This broker coordinates.
    Local(CoordinatorEpoch),
    Remote(BrokerId),
    /// This broker may write a claim with this value.
    Claimable(String),
    Unknown,
}

fn stored_claim(store: &Store) -> Option<Arc<ClientState>> {
    store
        .metadata
        .state()
        .states(|table| table.get(CLAIM_KEY).cloned())
}

fn coordinator_state(store: &Store) -> CoordinatorState {
    let role = store.metadata.group().role();
    let brokers = store.metadata.state().brokers();
    let (Some(leader), term) = (role.leader(store.broker), store.metadata_term()) else {
        return CoordinatorState::Unknown;
    };

    let has_listener = |id| brokers.get(&id).is_some_and(|info| !info.kafka.is_empty());
    match role {
        Role::Follower(_) if has_listener(leader) => return CoordinatorState::Remote(leader),
        // The role is published later than the entries of a new leader arrive.
        Role::Leader(own) if own.0 < term => return CoordinatorState::Unknown,
        Role::Leader(own) if has_listener(leader) => {
            return CoordinatorState::Local(CoordinatorEpoch {
                term: own.0,
                claim: 0,
            });
        }
        // The leader may have released the claim that this broker still sees.
        _ if !store.failure_detector.is_alive(leader) => return CoordinatorState::Unknown,
        _ => {}
    }

    // A leader can announce a listener and then be removed. A claim from before that must not become valid again.
    let value = format!(
        "{term} {}",
        if brokers.contains_key(&leader) {
            "member"
        } else {
            "removed"
        }
    );
    let claim = stored_claim(store).filter(|claim| claim.value == value);
    match claim.and_then(|claim| Some((claim.owner?, claim.version))) {
        Some((owner, _))
            if owner.broker != store.broker.0 && has_listener(BrokerId(owner.broker)) =>
        {
            CoordinatorState::Remote(BrokerId(owner.broker))
        }
        _ if !has_listener(store.broker) => CoordinatorState::Unknown,
        // After a restart, the metadata that this broker has applied may end at a claim that another one has replaced.
        Some((owner, claim)) if store.coordinator_token.get() == Some(&owner.token) => {
            CoordinatorState::Local(CoordinatorEpoch { term, claim })
        }
        _ => CoordinatorState::Claimable(value),
    }
}

/// Adds the current coordinator to `Store::recent_coordinators`, and removes the expired entries.
pub fn record_coordinator(store: &Store) {
    let brokers = store.metadata.state().brokers();
    let current = store
        .coordinator()
        .and_then(|id| Some((id, brokers.get(&id)?)));
    let mut recent = store.recent_coordinators.lock();
    recent.retain(|_, (_, seen)| seen.elapsed() < FORMER_COORDINATOR_TTL);
    recent.extend(current.map(|(id, info)| (id, (info.kafka.clone(), Instant::now()))));
}

impl Store {
    /// Returns the broker that coordinates the groups and transactions of Kafka clients, if this broker knows one.
    #[must_use]
    pub fn coordinator(&self) -> Option<BrokerId> {
        match coordinator_state(self) {
            CoordinatorState::Local(_) => Some(self.broker),
            CoordinatorState::Remote(broker) => Some(broker),
            CoordinatorState::Claimable(_) | CoordinatorState::Unknown => None,
        }
    }

    /// Returns the epoch in which this broker is the coordinator, or `None` if it is not.
    #[must_use]
    pub fn coordinator_epoch(&self) -> Option<CoordinatorEpoch> {
        let CoordinatorState::Local(epoch) = coordinator_state(self) else {
            return None;
        };
        Some(epoch)
    }

    /// Makes this broker the [`Self::coordinator`], if the leader of the metadata cannot be that and no other broker is.
    ///
    /// # Errors
    /// When the metadata cannot be written.
    #[boxed]
    pub async fn claim_coordinator(&self) -> Result<(), StoreError> {
        // This is read first, so that only one of several concurrent calls begins an epoch.
        let replaces = stored_claim(self).map_or(0, |claim| claim.version);
        let CoordinatorState::Claimable(value) = coordinator_state(self) else {
            return Ok(());
        };

        let token = *self.coordinator_token.get_or_init(rand::random);
        self.state_owners.lock().insert(token);
        let claim = ClientState {
            value,
            owner: Some(StateOwner {
                broker: self.broker.0,
                token,
            }),
            version: rand::random::<u64>().max(1),
            bytes: CLAIM_BYTES,
            ..ClientState::default()
        };
        let change = ClientStateChange {
            key: CLAIM_KEY.to_owned(),
            replaces,
            state: Some(Arc::new(claim)),
        };
        Ok(Box::pin(self.metadata.write(&MetadataCommand::States(vec![change]))).await?)
    }
}
