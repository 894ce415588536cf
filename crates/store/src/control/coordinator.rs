//! Decides which broker coordinates the groups and transactions of Kafka clients.
//!
//! The leader of the metadata coordinates, if the metadata lists a Kafka listener for it. Otherwise another broker claims the
//! role for the current Raft term, by a compare-and-swap on a saved state. Brokers may disagree about who is alive, and thus
//! about who should claim it, but the metadata names at most one coordinator at each position of its log. The leader releases
//! the claim of a dead broker (`client_state_expiry.rs`).
//!
//! So a broker that has written a command, and is still in the same [`CoordinatorEpoch`] afterwards, was the only coordinator
//! when that command took effect.

use std::sync::Arc;

use aklight_common::BrokerId;

use super::raise_format_version;
use crate::error::StoreError;
use crate::metadata::{
    ClientState, ClientStateChange, FORMAT_CLIENT_STATES, MetadataCommand, StateOwner,
};
use crate::replication::Role;
use crate::store::Store;

/// The key of the claim. Its owner is the process of the coordinator, and its value is the Raft term.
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

fn stored_claim(store: &Store) -> Option<Arc<ClientState>> {
    store.metadata.state().states(|table| table.get(CLAIM_KEY).cloned())
}

/// Returns the coordinator, or the broker that should claim the role. Also returns the epoch, if this broker coordinates.
pub fn find_coordinator(store: &Store) -> Option<(BrokerId, Option<CoordinatorEpoch>)> {
    let (role, mut brokers) = (store.metadata.group().role(), store.metadata.state().brokers());
    let (leader, term) = (role.leader(store.broker)?, store.metadata_term());
    brokers.retain(|_, info| !info.kafka.is_empty());
    if brokers.contains_key(&leader) {
        // The role is published later than the entries of a new leader arrive.
        let epoch = match role {
            Role::Leader(own) if own.0 >= term => Some(CoordinatorEpoch { term: own.0, claim: 0 }),
            _ => None,
        };
        return Some((leader, epoch));
    }
    let claimed = stored_claim(store).filter(|it| it.value == term.to_string()).and_then(|claim| {
        let StateOwner { broker, token } = claim.owner?;
        // After a restart, the metadata that this broker has applied may end at a claim that another one has replaced.
        let is_own = broker == store.broker.0 && store.coordinator_token.get() == Some(&token);
        let epoch = is_own.then_some(CoordinatorEpoch { term, claim: claim.version });
        brokers.contains_key(&BrokerId(broker)).then_some((BrokerId(broker), epoch))
    });
    claimed.or_else(|| {
        Some((brokers.into_keys().find(|id| store.failure_detector.is_alive(*id))?, None))
    })
}

/// Claims the role of the coordinator, if this broker should have it and is not in an epoch.
///
/// # Errors
/// When the metadata cannot be written.
pub async fn claim_coordinator(store: &Store) -> Result<(), StoreError> {
    // This is read first, so that only one of several concurrent calls begins an epoch.
    let replaces = stored_claim(store).map_or(0, |claim| claim.version);
    if find_coordinator(store) != Some((store.broker, None)) {
        return Ok(());
    }
    Box::pin(raise_format_version(store, FORMAT_CLIENT_STATES)).await?;
    let token = *store.coordinator_token.get_or_init(rand::random);
    store.state_owners.lock().insert(token);
    let claim = ClientState {
        value: store.metadata_term().to_string(),
        owner: Some(StateOwner { broker: store.broker.0, token }),
        version: rand::random::<u64>().max(1),
        bytes: CLAIM_BYTES,
        ..ClientState::default()
    };
    let change =
        ClientStateChange { key: CLAIM_KEY.to_owned(), replaces, state: Some(Arc::new(claim)) };
    Ok(Box::pin(store.metadata.write(&MetadataCommand::States(vec![change]))).await?)
}
