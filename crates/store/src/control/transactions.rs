//! Finishes transactions: writes their markers, aborts those that have timed out, and removes idle transactional ids.
//!
//! The request that decides a transaction writes its markers. The leader of the metadata repeats that if it has failed,
//! and then records the transaction as complete. Timeouts are measured with the monotonic clock, from the moment at
//! which a broker has first seen the transaction. So neither a wrong clock nor a new leader changes them.
//!
//! The leader of a partition also looks for branches that the metadata does not know, and aborts them. A restored
//! backup has such branches, and so has a cluster that has lost the end of its metadata.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use aklight_cluster::data_dir::BACKUP_LOCK_FILE;
use aklight_cluster::metadata::transactions::{
    TransactionChange, TransactionMetadata, TransactionState, TransactionalProducer, split_key,
};
use aklight_cluster::metadata::{ClientStateChange, MetadataCommand};
use aklight_common::{PartitionId, boxed};
use aklight_partition::StoreError;
use aklight_partition::partition::transactions::TransactionMarker;
use futures_util::future::{join, join_all};
use tokio::time::{Instant, sleep, timeout_at};

use crate::store::Store;

/// The interval between checks of the unfinished transactions.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The interval between searches for unknown branches and for idle transactional ids.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

/// How long one attempt to write the markers of a transaction takes at most. It allows for an election.
const MARKER_TIMEOUT: Duration = Duration::from_secs(3);

/// The interval between checks whether a backup still holds [`BACKUP_LOCK_FILE`].
const BACKUP_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// How long a transactional id is kept without a request. Kafka's `transactional.id.expiration.ms` has the same
/// default.
const ID_TTL_MS: u64 = 7 * 24 * 3600 * 1000;

/// Writes a command for the table of transactions.
///
/// # Errors
/// When it is not certain that the command is stored.
#[boxed]
pub async fn change_transactions(
    store: &Store,
    change: TransactionChange,
) -> Result<(), StoreError> {
    Ok(Box::pin(store.metadata.write(&MetadataCommand::Transaction(change))).await?)
}

/// Replaces a producer and the offsets of its groups, if it still has the revision `replaces`. Returns the new
/// producer, or `None` if the change was refused, or another one has already overwritten it.
///
/// # Errors
/// Those of [`change_transactions`].
#[boxed]
pub async fn replace_producer(
    store: &Store,
    key: &str,
    replaces: u64,
    new: TransactionalProducer,
    offsets: Vec<ClientStateChange>,
) -> Result<Option<Arc<TransactionalProducer>>, StoreError> {
    let revision = rand::random::<u64>().max(1);
    let updated_ms = store.timestamps.now_ms();
    let producer = Box::new(TransactionalProducer {
        revision,
        updated_ms,
        ..new
    });
    change_transactions(
        store,
        TransactionChange::Replace {
            key: key.to_owned(),
            replaces,
            producer,
            offsets,
        },
    )
    .await?;
    Ok(store.metadata.state().transactions(|table| {
        table
            .get(key)
            .filter(|stored| stored.revision == revision)
            .cloned()
    }))
}

/// Whether this broker has written all markers of a prepared transaction.
pub fn is_marked(store: &Store, transaction: &TransactionMetadata) -> bool {
    store
        .marked_transactions
        .lock()
        .contains(&transaction.number)
}

/// Makes sure that all partitions of a transaction know its decision, if it is prepared in this broker's metadata.
///
/// # Errors
/// When it is not certain that every partition has stored its marker.
#[boxed]
pub async fn write_markers(
    store: &Store,
    transaction: &TransactionMetadata,
) -> Result<(), StoreError> {
    if !transaction.state.is_prepared() || is_marked(store, transaction) {
        return Ok(());
    }
    let partitions = transaction.branches.keys().copied().map(PartitionId);
    let markers = store
        .metadata
        .state()
        .transactions(|table| table.markers(partitions));
    write_all(store, &markers).await?;
    store.marked_transactions.lock().insert(transaction.number);
    Ok(())
}

/// Waits while a backup of the data directory determines the ends of the logs. The lock is released at once: a backup
/// that takes it later has everything that was committed before this call.
pub(super) async fn wait_for_backup(store: &Store) -> Result<(), StoreError> {
    let deadline = Instant::now() + MARKER_TIMEOUT;
    let log = store.metadata.group().log();
    while let Err(error) = log.disk().lock(&log.dir().join(BACKUP_LOCK_FILE)).map(drop) {
        if error.kind() != ErrorKind::WouldBlock || Instant::now() >= deadline {
            return Err(StoreError::Unavailable(format!(
                "{BACKUP_LOCK_FILE} cannot be locked: {error}"
            )));
        }
        sleep(BACKUP_POLL_INTERVAL).await;
    }
    Ok(())
}

async fn write_all(
    store: &Store,
    markers: &BTreeMap<PartitionId, TransactionMarker>,
) -> Result<(), StoreError> {
    let deadline = Instant::now() + MARKER_TIMEOUT;
    wait_for_backup(store).await?;
    let writes = markers
        .iter()
        .map(|(id, marker)| write_marker(store, *id, marker, deadline));
    join_all(writes).await.into_iter().collect()
}

async fn write_marker(
    store: &Store,
    id: PartitionId,
    marker: &TransactionMarker,
    deadline: Instant,
) -> Result<(), StoreError> {
    let write = Box::pin(async {
        store
            .partitions
            .find(id)?
            .query_leader(marker, deadline)
            .await
    });
    let timed_out = |_| {
        Err(StoreError::Unavailable(format!(
            "partition {id} does not respond"
        )))
    };
    let written = timeout_at(deadline, write).await.unwrap_or_else(timed_out);
    match written {
        Err(_) if store.partitions.streams().is_deleted(id) => Ok(()),
        written => written,
    }
}

/// Runs the background work for transactions.
pub async fn finish_transactions(store: Arc<Store>) {
    let report = |result: Result<(), StoreError>| {
        if let Err(error) = result {
            tracing::debug!(%error, "a transaction cannot be finished yet");
        }
    };
    let checks = async {
        let mut first_seen = BTreeMap::new();
        loop {
            sleep(CHECK_INTERVAL).await;
            report(check_unfinished(&store, &mut first_seen).await);
        }
    };

    let searches = async {
        let mut suspected = BTreeSet::new();
        loop {
            sleep(SEARCH_INTERVAL).await;
            report(abort_unknown_branches(&store, &mut suspected).await);
            report(expire_ids(&store).await);
        }
    };
    join(checks, searches).await;
}

/// An unfinished transaction, before or after it is prepared.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TransactionPhase {
    number: u64,
    is_prepared: bool,
}

/// `first_seen` has the time at which this broker has first seen each unfinished transaction in its current phase.
async fn check_unfinished(
    store: &Store,
    first_seen: &mut BTreeMap<TransactionPhase, Instant>,
) -> Result<(), StoreError> {
    // The marks are read first: a later one can belong to a transaction that `unfinished` shows as ongoing.
    let marked: Vec<_> = store.marked_transactions.lock().iter().copied().collect();
    let unfinished: Vec<_> = store.metadata.state().transactions(|table| {
        table
            .unfinished()
            .map(|(key, producer)| (key.clone(), producer.clone()))
            .collect()
    });
    let previously_seen = std::mem::take(first_seen);
    let now = Instant::now();

    let mut overdue = Vec::new();
    for (key, producer) in &unfinished {
        let is_prepared = producer.transaction.state.is_prepared();
        let phase = TransactionPhase {
            number: producer.transaction.number,
            is_prepared,
        };
        let since = previously_seen.get(&phase).copied();
        first_seen.insert(phase, since.unwrap_or(now));

        // The request that has prepared a transaction gets the time until the next check to write its markers.
        let (account, _) = split_key(key);
        // Nobody can end the transaction of an account that has been removed.
        let is_due =
            is_prepared || !account.is_empty() && store.authenticator.is_unknown_account(account);
        let limit = if is_due {
            Duration::ZERO
        } else {
            Duration::from_millis(producer.timeout_ms.into())
        };
        if since.is_some_and(|since| now.duration_since(since) >= limit) {
            overdue.push((key, producer));
        }
    }

    let (marked, completed): (BTreeSet<_>, BTreeSet<_>) = marked.into_iter().partition(|number| {
        first_seen.contains_key(&TransactionPhase {
            number: *number,
            is_prepared: true,
        })
    });
    store
        .marked_transactions
        .lock()
        .retain(|number| !completed.contains(number));
    if !store.metadata.group().is_leader() {
        return Ok(());
    }

    if !marked.is_empty() {
        change_transactions(store, TransactionChange::Complete(marked)).await?;
    }
    let finishing = overdue
        .into_iter()
        .map(|(key, producer)| finish_overdue(store, key, producer));
    join_all(finishing).await.into_iter().collect()
}

async fn finish_overdue(
    store: &Store,
    key: &str,
    producer: &TransactionalProducer,
) -> Result<(), StoreError> {
    if producer.transaction.state != TransactionState::Ongoing {
        return write_markers(store, &producer.transaction).await;
    }
    let fenced = producer.fenced(Some(producer.current));
    let Some(aborted) = replace_producer(store, key, producer.revision, fenced, Vec::new()).await?
    else {
        return Ok(());
    };

    // Not an event, because any producer could then flood the buffer of recent events.
    let (account, id) = split_key(key);
    let timeout_ms = producer.timeout_ms;
    tracing::info!(
        account,
        id,
        timeout_ms,
        "a transaction is aborted, because it has timed out or its account is removed"
    );
    write_markers(store, &aborted.transaction).await
}

/// Writes a marker to each partition that this broker leads, if it has a branch that is not ongoing in this broker's
/// metadata, and had that branch in the previous search too. `suspected` holds those of the previous search.
async fn abort_unknown_branches(
    store: &Store,
    suspected: &mut BTreeSet<(PartitionId, u64)>,
) -> Result<(), StoreError> {
    let mut open = BTreeSet::new();
    for partition in store.partitions.all().iter() {
        let branches = partition.transactions().open_branches();
        if partition.group().is_leader() {
            open.extend(branches.into_iter().map(|branch| (partition.id, branch)));
        }
    }

    let markers_for = |branches: &BTreeSet<(PartitionId, u64)>| {
        store
            .metadata
            .state()
            .transactions(|table| table.markers(branches.iter().map(|(id, _)| *id)))
    };
    let markers = markers_for(&open);
    open.retain(|(id, branch)| !markers[id].ongoing.contains(branch));

    let previous = std::mem::replace(suspected, open);
    let unknown = &previous & suspected;
    let Some(highest) = unknown.iter().map(|(_, branch)| *branch).max() else {
        return Ok(());
    };

    // This also brings the local metadata up to date. A lost branch may be from a clock that was ahead.
    change_transactions(store, TransactionChange::RaiseVersion(highest)).await?;
    write_all(store, &markers_for(&unknown)).await
}

async fn expire_ids(store: &Store) -> Result<(), StoreError> {
    let before_ms = store.timestamps.now_ms().saturating_sub(ID_TTL_MS);
    if store.metadata.group().is_leader()
        && store
            .metadata
            .state()
            .transactions(|table| table.expired(before_ms).next().is_some())
        && store.timestamps.is_steady()
    {
        change_transactions(store, TransactionChange::Expire { before_ms }).await?;
    }
    Ok(())
}
