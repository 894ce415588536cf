//! Makes a read wait until the local replica is up to date. The read then sees every record that any broker had
//! acknowledged or shown to a client before the read began.
//!
//! A broker's replica may lag its leader by some milliseconds. This matters for a read that needs the end of a
//! partition: the newest records, a count, or the last offset. Such a read first fetches the commit index from the
//! leader, and waits until this replica has reached that point. A read of older records skips this, because old records
//! never change. A broker that has the only replica skips it too.

use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::time::sleep;

use crate::partition::{Partition, Partitions};
use crate::replication::ProposeError;

/// How long a read waits for the leader to confirm that the local replica is up to date. This is enough for two
/// elections. If no response comes, for example because there is no majority to elect a leader, the read uses the
/// replica anyway and may return stale data. A read that returns before this timeout is linearizable.
pub const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// A shorter wait for a partition's leader. It is used when the broker can reply to its client even without the
/// leader's response.
pub(crate) const SHORT_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits until the local replicas of these partitions have every record that any broker has committed. If a partition's
/// leader does not confirm that the replica is up to date, the function waits the full [`READ_TIMEOUT`] and then
/// returns anyway. The read that follows may then see stale data.
pub async fn read_barrier<'a>(partitions: impl IntoIterator<Item = &'a Partition>) {
    let timeout = sleep(READ_TIMEOUT);
    let barriers = partitions.into_iter().map(|partition| partition.group().barrier(READ_TIMEOUT));
    let results = join_all(barriers).await;
    if let Some(error) = results.iter().find_map(|result| result.as_ref().err()) {
        tracing::debug!(%error, "a read may return stale data");
        timeout.await;
    }
}

/// Waits until this broker can read everything that is committed on any broker, in all partitions.
///
/// # Errors
/// When the deadline has passed before a majority has responded for every partition.
pub async fn catch_up(partitions: &Partitions, wait: Duration) -> Result<(), ProposeError> {
    try_join_all(partitions.iter().map(|partition| partition.group().barrier(wait))).await?;
    Ok(())
}

/// Waits like `catch_up`, but returns for each partition whether the local replica is known to have caught up with the
/// leader.
pub async fn caught_up(partitions: &Partitions, wait: Duration) -> Vec<bool> {
    let barriers = partitions.iter().map(|partition| partition.group().barrier(wait));
    join_all(barriers).await.iter().map(Result::is_ok).collect()
}
