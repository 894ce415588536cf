//! Makes a read wait until this broker's copy is up to date. The read then sees every record that any broker
//! had acknowledged or shown to a client before the read began.
//!
//! A broker's copy may be some milliseconds behind its leader. This matters for a read that needs the end of
//! a partition: the newest records, a count, or the last offset. Such a read first asks the leader how far
//! the partition is committed, and waits until this copy has reached that point. A read of older records does
//! not ask, because old records never change. A broker that has the only copy does not ask either.

use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::time::sleep;

use crate::partition::{Partition, Partitions};
use crate::replication::ProposeError;

/// How long a read waits for the leader to confirm that this broker's copy of the log is up to date. This is enough for
/// two elections. If no answer comes, for example because there is no majority to elect a leader, the read uses the
/// copy anyway and may return outdated data. A read that returns before this timeout is never outdated.
pub const READ_WAIT: Duration = Duration::from_secs(2);

/// A shorter wait for a partition's leader. It is used when the broker can reply to its client even without the
/// leader's answer.
pub(crate) const GLANCE_WAIT: Duration = Duration::from_secs(1);

/// Waits until this broker's copies of these partitions have every record that any broker has committed. If a
/// partition's leader does not confirm that the copy is up to date, the function waits the full [`READ_WAIT`] and then
/// returns anyway. The read that follows may then see outdated data.
pub async fn before_reading<'a>(partitions: impl IntoIterator<Item = &'a Partition>) {
    let out_of_time = sleep(READ_WAIT);
    let asked = partitions.into_iter().map(|partition| partition.group().barrier(READ_WAIT));
    let answers = join_all(asked).await;
    if let Some(error) = answers.iter().find_map(|answer| answer.as_ref().err()) {
        tracing::debug!(%error, "a read may return outdated data");
        out_of_time.await;
    }
}

/// Waits until this broker can read everything that is committed on any broker, in all partitions.
///
/// # Errors
/// When the time is up before a majority has answered for every partition.
pub async fn catch_up(partitions: &Partitions, wait: Duration) -> Result<(), ProposeError> {
    try_join_all(partitions.iter().map(|partition| partition.group().barrier(wait))).await?;
    Ok(())
}

/// Waits like `catch_up`, but returns for each partition whether this broker's copy is known to have caught up with the
/// leader.
pub async fn caught_up(partitions: &Partitions, wait: Duration) -> Vec<bool> {
    let asked = partitions.iter().map(|partition| partition.group().barrier(wait));
    join_all(asked).await.iter().map(Result::is_ok).collect()
}
