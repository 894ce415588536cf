//! Makes a read wait until the local replica is up to date. The read then sees every record that any broker had
//! acknowledged or shown to a client before the read began.
//!
//! A broker's replica may lag its leader by some milliseconds. This matters for a read that needs the end of a
//! partition: the newest records, a count, or the last offset. Such a read first fetches the commit index from the
//! leader, and waits until this replica has reached that point. A read of older records skips this, because old records
//! never change. A broker that has the only replica skips it too. A broker that has no replica lets another one do
//! this, and learns the partition's end from it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::{PartitionId, Pattern, boxed};
use aklight_raft::{ProposeError, confirm_current};
use futures_util::future::{join, join_all, try_join};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout_at};

use crate::error::StoreError;
use crate::partition::query::{PartitionQuery, query_remote};
use crate::partition::{Partition, PartitionProxy, Partitions};
use crate::streams::StreamTable;

/// How long a request waits for the leader to confirm that the local replica is up to date, before it fails with an
/// error that can be retried.
pub const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// A shorter wait for a partition's leader. It is used when the broker can reply to its client even without the
/// leader's response.
pub const SHORT_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// From this number on, quiescent partitions are checked together before their leaders are asked. Fewer would not save
/// the time of the additional round trip.
const QUIESCENT_BATCH_MIN: usize = 4;

/// How long that check waits for a broker that does not respond.
const QUIESCENT_TIMEOUT: Duration = Duration::from_millis(250);

/// The partitions that a read needs.
#[derive(Debug, Clone, Copy)]
pub enum ReadScope<'a> {
    /// All partitions.
    All,
    /// The partitions that may hold records for one of these patterns.
    Patterns(&'a [Pattern]),
    /// These partitions, as far as they exist.
    Partitions(&'a [PartitionId]),
}

impl ReadScope<'_> {
    /// Returns the ids of the partitions in this scope.
    pub fn resolve(self, streams: &StreamTable) -> Vec<PartitionId> {
        match self {
            Self::All => streams.partitions().collect(),
            Self::Patterns(patterns) => streams.covering(patterns),
            Self::Partitions(ids) => ids
                .iter()
                .copied()
                .filter(|id| streams.for_partition(*id).is_some())
                .collect(),
        }
    }
}

/// Like [`catch_up`], but tolerates a leader that does not confirm that a local replica is up to date. The function
/// then waits the full [`Partitions::read_timeout`], and the read that follows may see stale data. A read that returns
/// earlier is linearizable.
///
/// # Errors
/// `Unavailable` if a partition of which this broker has no replica cannot be reached.
pub async fn read_barrier(partitions: &Partitions, scope: ReadScope<'_>) -> Result<(), StoreError> {
    let timeout = sleep(partitions.read_timeout());
    if let Err(error) = catch_up(partitions, scope, partitions.read_timeout()).await {
        tracing::debug!(%error, "a read may return stale data");
        timeout.await;

        let streams = partitions.streams();
        let mut remote = scope.resolve(&streams);
        remote.retain(|id| streams.assignment(*id).is_some() && partitions.local(*id).is_none());
        let proxies = remote
            .into_iter()
            .map(|id| partitions.find(id))
            .collect::<Result<Vec<_>, _>>()?;
        confirm(&proxies, Instant::now())
            .await
            .into_iter()
            .collect::<Result<(), _>>()?;
    }
    Ok(())
}

/// Waits until this broker can read everything in `scope` that is committed on any broker. That includes the records of
/// a stream that another broker has just created.
///
/// # Errors
/// When the deadline has passed before a majority has responded for every partition.
#[boxed]
pub async fn catch_up<'a>(
    partitions: &'a Partitions,
    scope: ReadScope<'a>,
    wait: Duration,
) -> Result<(), ProposeError> {
    let deadline = Instant::now() + wait;
    let resolved = scope.resolve(&partitions.streams());
    if matches!(scope, ReadScope::Partitions(ids) if ids.len() == resolved.len()) {
        return catch_up_with(partitions, &resolved, deadline).await;
    }

    // The future is boxed because of its size: many connections keep space for the future of this function.
    Box::pin(try_join(
        partitions.metadata_group.barrier(wait),
        catch_up_with(partitions, &resolved, deadline),
    ))
    .await?;

    let mut new = scope.resolve(&partitions.streams());
    let newest = resolved.iter().max();
    // Ids are never reused, so a new partition has a higher id than all known ones.
    new.retain(|id| Some(id) > newest);
    catch_up_with(partitions, &new, deadline).await
}

async fn catch_up_with(
    partitions: &Partitions,
    ids: &[PartitionId],
    deadline: Instant,
) -> Result<(), ProposeError> {
    let not_open =
        |_| ProposeError::Unknown("this broker is still creating a partition".to_owned());
    timeout_at(deadline, partitions.wait_until_open(ids))
        .await
        .map_err(not_open)?;
    let confirmed = confirm(&partitions.select(ids.iter().copied()), deadline).await;
    confirmed
        .into_iter()
        .collect::<Result<(), _>>()
        .map_err(|error| ProposeError::Unknown(error.to_string()))
}

/// Brings partitions up to date. Returns a result for each; that of a deleted partition is a success.
#[boxed]
pub async fn confirm(
    proxies: &[Arc<PartitionProxy>],
    deadline: Instant,
) -> Vec<Result<(), StoreError>> {
    let replicas: Vec<_> = proxies.iter().map(|proxy| proxy.local()).collect();
    let wait = || deadline.saturating_duration_since(Instant::now());
    let local = confirm_replicas(replicas.iter().flatten().collect(), deadline);
    let remote: Vec<_> = proxies
        .iter()
        .zip(&replicas)
        .filter(|(_, replica)| replica.is_none())
        .map(|(proxy, _)| proxy.clone())
        .collect();
    let (local, remote) = if remote.is_empty() {
        (local.await, Vec::new())
    } else {
        Box::pin(join(local, query_remote(&remote, &BarrierQuery, wait()))).await
    };

    let mut local = local.into_iter();
    let mut remote = remote.into_iter();
    let mut results = Vec::new();
    for (proxy, replica) in proxies.iter().zip(&replicas) {
        let confirmed = if replica.is_some() {
            local.next()
        } else {
            remote.next()
        };
        let result = match confirmed.unwrap_or(Ok(())) {
            Err(_) if proxy.is_deleted() => Ok(()),
            // The replica has moved away during the wait.
            Err(_) if replica.is_some() && !proxy.is_local() => proxy.query(&BarrierQuery).await,
            result => result,
        };
        results.push(result);
    }
    results
}

/// Returns for each replica whether it has caught up with its leader.
#[boxed]
pub async fn confirm_replicas(
    replicas: Vec<&Arc<Partition>>,
    deadline: Instant,
) -> Vec<Result<(), StoreError>> {
    let quiescent: Vec<_> = replicas
        .iter()
        .map(|replica| replica.group())
        .filter(|group| group.is_quiescent())
        .collect();
    let mut current = BTreeSet::new();
    if quiescent.len() >= QUIESCENT_BATCH_MIN {
        let confirmed = Box::pin(confirm_current(&quiescent, QUIESCENT_TIMEOUT)).await;
        for (group, is_current) in quiescent.iter().zip(confirmed) {
            if is_current {
                current.insert(group.id());
            }
        }
    }

    let wait = deadline.saturating_duration_since(Instant::now());
    let current = &current;
    let mut barriers = Vec::new();
    for group in replicas.into_iter().map(|replica| replica.group()) {
        barriers.push(async move {
            if current.contains(&group.id()) {
                return Ok(());
            }
            group
                .barrier(wait)
                .await
                .map_err(|error| StoreError::Unavailable(error.to_string()))
        });
    }
    join_all(barriers).await
}

/// Brings the state of a proxy up to date.
#[derive(Serialize, Deserialize)]
pub struct BarrierQuery;

impl PartitionQuery for BarrierQuery {
    const NAME: &'static str = "barrier";
    const IS_LINEARIZABLE: bool = true;
    type Output = ();

    fn timeout(&self) -> Duration {
        // A broker that hangs must leave time for another replica.
        SHORT_READ_TIMEOUT * 5 / 4
    }

    async fn run(&self, _: &Arc<Partition>) -> Result<(), StoreError> {
        Ok(())
    }
}
