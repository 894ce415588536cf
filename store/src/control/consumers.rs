//! Deletes the positions of persistent consumers: when a user requests it, or when they have expired
//! (`sessions/expiry.rs`). Also rewinds positions. The positions of a connected consumer are not changed.

use std::sync::Arc;

use aklight_common::Offset;
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::sleep;

use super::level::raise;
use super::quorum::ANSWER_WAIT;
use crate::cluster::{BrokerStatus, from_json};
use crate::error::StoreError;
use crate::replication::{GroupId, Kind, Role};
use crate::sessions::{LEVEL_FORGET, LEVEL_QUEUES, MetaCommand, Overdue};
use crate::store::Store;

/// Deletes the positions of a persistent consumer. If the consumer reconnects, it begins at the end of the log,
/// as a new consumer does.
///
/// # Errors
/// When no consumer has that id, when the consumer is connected, or when a broker of the cluster runs a release
/// that does not know this command yet.
pub(super) async fn forget_consumer(store: &Store, id: &str) -> Result<String, StoreError> {
    check_idle(store, id).await?;
    // The cluster's format level (the version of its data formats) is raised only after all checks have passed. Raising
    // it prevents a downgrade to the previous release, and a refused request must not have this effect.
    raise(store, LEVEL_FORGET).await?;
    delete(store, id).await
}

/// Sets the positions of a persistent consumer back to `positions`.
///
/// # Errors
/// Fails in the same cases as [`forget_consumer`].
pub async fn rewind_consumer(
    store: &Store,
    id: &str,
    positions: &[Offset],
) -> Result<(), StoreError> {
    check_idle(store, id).await?;
    raise(store, LEVEL_QUEUES).await?;
    Ok(store.sessions.rewind(id, positions).await?)
}

/// Checks that a persistent consumer exists and is not connected.
async fn check_idle(store: &Store, id: &str) -> Result<(), StoreError> {
    if !store.sessions.is_registered(id).await? {
        return Err(StoreError::NoConsumer(format!("no persistent consumer is called '{id}'")));
    }
    if is_connected(store, id).await {
        return Err(StoreError::Refused(format!(
            "the consumer '{id}' is connected: stop it first"
        )));
    }
    Ok(())
}

async fn delete(store: &Store, id: &str) -> Result<String, StoreError> {
    store.sessions.write(&MetaCommand::Forget { consumer: id.to_owned() }).await?;
    Ok(format!("the positions of consumer '{id}' are deleted"))
}

/// Deletes the positions of consumers that have been disconnected for too long. Runs until the broker stops. Only the
/// leader of the metadata's Raft group deletes positions. But every broker times the consumers' grace periods, so that
/// a new leader need not start them again.
pub async fn expire_consumers(store: Arc<Store>) {
    let (sessions, mut overdue) = (&store.sessions, Overdue::default());
    let expiry = sessions.expiry();
    let mut last_obstacle = None;
    let checking = async {
        loop {
            sleep(expiry.check_every()).await;
            sessions.hear_connected().await;
            let consumers = sessions.overdue();
            // `barrier` fails while a majority of brokers is unavailable. Consumers cannot reconnect during that time,
            // so it does not count towards the grace period after which their positions are deleted.
            if !consumers.is_empty() && sessions.group().barrier(ANSWER_WAIT).await.is_err() {
                continue;
            }
            let expired = overdue.expired(consumers, expiry.check_every(), expiry.grace());
            if !matches!(sessions.group().role(), Role::Leads(_)) {
                continue;
            }
            let obstacle = forget_expired(&store, expired).await.err().map(|why| why.to_string());
            // An obstacle such as a broker of an older release may last for weeks, so it is reported only once.
            if let Some(why) = obstacle.as_ref().filter(|_| obstacle != last_obstacle) {
                let text = format!("the positions of expired consumers are not deleted yet: {why}");
                store.events.warn("expiry", text);
            }
            last_obstacle = obstacle;
        }
    };
    store.stopping.run_until_cancelled(checking).await;
}

async fn forget_expired(store: &Store, expired: Vec<(String, u64)>) -> Result<(), StoreError> {
    for (id, heard_us) in expired {
        // Older versions of the data format cannot record that a consumer's offsets were deleted. `raise` switches the
        // cluster to a version that can, and fails if the cluster cannot switch yet.
        raise(store, LEVEL_FORGET).await?;
        // Call `is_connected` first, and then check that the time of the consumer's last activity (`heard_us`) is
        // unchanged. In this order, the second check notices a consumer that reconnects while `is_connected` asks the
        // other brokers.
        if !is_connected(store, &id).await
            && store.sessions.metadata().heard_us(&id) == Some(heard_us)
        {
            let done = delete(store, &id).await?;
            let text = format!("{done}: it was not connected for longer than --consumer-expiry");
            store.events.info("expiry", text);
        }
    }
    Ok(())
}

/// Returns whether the consumer is connected to any broker. Brokers that do not reply are ignored.
async fn is_connected(store: &Store, id: &str) -> bool {
    let ask = |broker| {
        let body = Bytes::copy_from_slice(id.as_bytes());
        store.peers.call(broker, GroupId::Metadata, Kind::Status, body, ANSWER_WAIT)
    };
    let answers = join_all(store.peers.others().into_iter().map(|peer| ask(peer.id))).await;
    let said =
        answers.into_iter().flatten().filter_map(|body| from_json::<BrokerStatus>(&body).ok());
    said.into_iter().any(|status| status.has_consumer) || store.sessions.is_connected(id)
}
