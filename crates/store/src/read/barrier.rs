//! Makes a read wait until the local replica is up to date. The read then sees every record that any broker had
//! acknowledged or shown to a client before the read began.
//!
//! A broker's replica may lag its leader by some milliseconds. This matters for a read that needs the end of a
//! partition: the newest records, a count, or the last offset. Such a read first fetches the commit index from the
//! leader, and waits until this replica has reached that point. A read of older records skips this, because old records
//! never change. A broker that has the only replica skips it too.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::{PartitionId, Pattern};
use futures_util::future::{join_all, try_join, try_join_all};
use tokio::time::{Instant, sleep, timeout_at};

use crate::partition::{Partition, Partitions};
use crate::replication::{ProposeError, confirm_current};
use crate::streams::StreamTable;

/// How long a read waits for the leader to confirm that the local replica is up to date. This is enough for two
/// elections. If no response comes, for example because there is no majority to elect a leader, the read uses the
/// replica anyway and may return stale data. A read that returns before this timeout is linearizable.
pub const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// A shorter wait for a partition's leader. It is used when the broker can reply to its client even without the
/// leader's response.
pub(crate) const SHORT_READ_TIMEOUT: Duration = Duration::from_secs(1);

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
    fn resolve(self, streams: &StreamTable) -> Vec<PartitionId> {
        match self {
            Self::All => streams.partitions().collect(),
            Self::Patterns(patterns) => streams.covering(patterns),
            Self::Partitions(ids) => {
                ids.iter().copied().filter(|id| streams.for_partition(*id).is_some()).collect()
            }
        }
    }
}

/// Like [`catch_up`], but cannot fail. If a leader does not confirm that the replica is up to date, the function waits
/// the full [`READ_TIMEOUT`] and then returns anyway. The read that follows may then see stale data.
pub async fn read_barrier(partitions: &Partitions, scope: ReadScope<'_>) {
    let timeout = sleep(READ_TIMEOUT);
    if let Err(error) = catch_up(partitions, scope, READ_TIMEOUT).await {
        tracing::debug!(%error, "a read may return stale data");
        timeout.await;
    }
}

/// Waits until this broker can read everything in `scope` that is committed on any broker. That includes the records of
/// a stream that another broker has just created.
///
/// # Errors
/// When the deadline has passed before a majority has responded for every partition.
pub async fn catch_up(
    partitions: &Partitions,
    scope: ReadScope<'_>,
    wait: Duration,
) -> Result<(), ProposeError> {
    let deadline = Instant::now() + wait;
    let known = scope.resolve(&partitions.streams());
    if matches!(scope, ReadScope::Partitions(ids) if ids.len() == known.len()) {
        return catch_up_with(partitions, &known, deadline).await;
    }
    // The future is boxed because of its size: many connections keep space for the future of this function.
    Box::pin(try_join(
        partitions.metadata_group.barrier(wait),
        catch_up_with(partitions, &known, deadline),
    ))
    .await?;
    let (mut new, newest) = (scope.resolve(&partitions.streams()), known.iter().max());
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
    timeout_at(deadline, partitions.wait_until_open(ids)).await.map_err(not_open)?;
    let mut selected = partitions.select(ids.iter().copied());
    let quiescent: Vec<_> =
        selected.iter().map(|it| it.group()).filter(|it| it.is_quiescent()).collect();
    if quiescent.len() >= QUIESCENT_BATCH_MIN {
        let confirmed = Box::pin(confirm_current(&quiescent, QUIESCENT_TIMEOUT)).await;
        let current: BTreeSet<_> =
            quiescent.iter().zip(confirmed).filter(|it| it.1).map(|it| it.0.id()).collect();
        selected.retain(|partition| !current.contains(&partition.group().id()));
    }
    let wait = deadline.saturating_duration_since(Instant::now());
    let barrier = async |partition: Arc<Partition>| match partition.group().barrier(wait).await {
        Err(_) if partitions.streams().is_deleted(partition.id) => Ok(()),
        result => result,
    };
    try_join_all(selected.into_iter().map(barrier)).await.map(drop)
}

/// Returns for each partition whether the local replica is known to have caught up with the leader.
pub async fn caught_up(partitions: &[Arc<Partition>], wait: Duration) -> Vec<bool> {
    let barriers = partitions.iter().map(|partition| partition.group().barrier(wait));
    join_all(barriers).await.iter().map(Result::is_ok).collect()
}
