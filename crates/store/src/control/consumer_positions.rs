//! Deletes the positions of persistent consumers: when a user requests it, or when they have expired
//! (`metadata/consumer_expiry.rs`). Also resets positions. The positions of a connected consumer are not changed.

use std::sync::Arc;

use aklight_cluster::metadata::{MetadataCommand, OverdueConsumer, OverdueConsumers};
use aklight_cluster::request_status;
use aklight_common::PartitionOffsets;
use aklight_partition::StoreError;
use aklight_raft::Role;
use futures_util::future::join_all;
use tokio::time::sleep;

use super::quorum::RPC_TIMEOUT;
use crate::store::Store;

/// Deletes the positions of a persistent consumer. If the consumer reconnects, it begins at the end of the log,
/// as a new consumer does.
///
/// # Errors
/// When no consumer has that id, or the consumer is connected.
pub(super) async fn delete_consumer(store: &Store, id: &str) -> Result<String, StoreError> {
    check_disconnected(store, id).await?;
    delete(store, id).await
}

/// Rewinds a persistent consumer to `positions`.
///
/// # Errors
/// Fails in the same cases as [`delete_consumer`].
pub async fn rewind_consumer(
    store: &Store,
    id: &str,
    positions: &PartitionOffsets,
) -> Result<(), StoreError> {
    check_disconnected(store, id).await?;
    let command = MetadataCommand::Rewind {
        consumer: id.to_owned(),
        positions: positions.clone(),
    };
    Ok(store.metadata.reset(&command).await?)
}

/// Sets the positions of a persistent consumer in the partitions that `positions` names.
///
/// # Errors
/// When no consumer has that id, or the consumer is connected.
pub async fn reset_consumer(
    store: &Store,
    id: &str,
    positions: PartitionOffsets,
) -> Result<(), StoreError> {
    check_disconnected(store, id).await?;
    let command = MetadataCommand::SetPositions {
        consumer: id.to_owned(),
        positions,
    };
    Ok(store.metadata.reset(&command).await?)
}

/// Checks that a persistent consumer exists and is not connected.
async fn check_disconnected(store: &Store, id: &str) -> Result<(), StoreError> {
    if !store.metadata.is_registered(id).await? {
        return Err(StoreError::NoConsumer(format!(
            "no persistent consumer is called '{id}'"
        )));
    }
    if is_connected(store, id).await {
        let text = format!("the consumer '{id}' is connected: stop it first");
        return Err(StoreError::Refused(text));
    }
    Ok(())
}

async fn delete(store: &Store, id: &str) -> Result<String, StoreError> {
    store
        .metadata
        .write(&MetadataCommand::DeleteConsumer {
            consumer: id.to_owned(),
        })
        .await?;
    Ok(format!("the positions of consumer '{id}' are deleted"))
}

/// Deletes the positions of consumers that have been disconnected for too long. Only the leader of the metadata's Raft
/// group deletes positions. But every broker times the consumers' grace periods, so that a new leader need not start
/// them again.
pub async fn expire_consumers(store: Arc<Store>) {
    let metadata = &store.metadata;
    let mut overdue = OverdueConsumers::default();
    let expiry = metadata.expiry();
    let mut last_error = None;
    loop {
        sleep(expiry.check_interval()).await;
        metadata.touch_connected().await;
        let consumers = metadata.overdue();
        // `barrier` fails while a majority of brokers is unavailable. Consumers cannot reconnect during that time,
        // so it does not count towards the grace period after which their positions are deleted.
        if !consumers.is_empty() && metadata.group().barrier(RPC_TIMEOUT).await.is_err() {
            continue;
        }

        let expired = overdue.expired(consumers, expiry.check_interval(), expiry.grace());
        if !matches!(metadata.group().role(), Role::Leader(_)) {
            continue;
        }

        let error = delete_expired(&store, expired)
            .await
            .err()
            .map(|reason| reason.to_string());

        // An error such as a full disk may last for a long time, so it is reported only once.
        if error != last_error
            && let Some(reason) = &error
        {
            let text = format!("the positions of expired consumers are not deleted yet: {reason}");
            store.events.warn("expiry", text);
        }
        last_error = error;
    }
}

async fn delete_expired(store: &Store, expired: Vec<OverdueConsumer>) -> Result<(), StoreError> {
    for OverdueConsumer { id, last_seen_us } in expired {
        // Call `is_connected` first, and then check that the time of the consumer's last activity (`last_seen_us`) is
        // unchanged. In this order, the second check notices a consumer that reconnects while `is_connected` queries
        // the other brokers.
        if !is_connected(store, &id).await
            && store.metadata.state().last_seen_us(&id) == Some(last_seen_us)
        {
            let message = delete(store, &id).await?;
            let text = format!("{message}: it was not connected for longer than --consumer-expiry");
            store.events.info("expiry", text);
        }
    }
    Ok(())
}

/// Returns whether the consumer is connected to any broker. Brokers that do not reply are ignored.
async fn is_connected(store: &Store, id: &str) -> bool {
    let others = store.peers.others();
    let requests = others
        .iter()
        .map(|peer| request_status(&store.peers, peer.id, id, RPC_TIMEOUT));
    let mut statuses = join_all(requests).await.into_iter().flatten();
    statuses.any(|status| status.has_consumer) || store.metadata.is_connected(id)
}
