//! Reads the records of partitions through their proxies, whether or not this broker has a replica.

use std::sync::Arc;
use std::time::Duration;

use aklight_common::record::Record;
use aklight_common::{Offset, PartitionId};
use aklight_log::Batch;
use tokio::time::sleep;

use super::queries::{BatchesQuery, EncodedBatch, RecordsQuery};
use super::reader;
use crate::error::StoreError;
use crate::partition::remote_cache::{CachedRange, FAILURE_BACKOFF};
use crate::partition::{PartitionProxy, Partitions};

/// How long a request waits for new records. Readers that are still there then send the next one.
const POLL_WAIT: Duration = Duration::from_secs(5);

/// A partition that has had no record during a poll gets another one only while this many are free.
const IDLE_POLLS_RESERVE: usize = 256;

/// Like [`reader::read`], but does not wait. Also returns the offset up to which the batches are all that there are, if
/// that is known. The result is `None` if another broker has to send them; readers are then notified when it has.
pub(crate) fn try_read(
    proxy: &Arc<PartitionProxy>,
    from: Offset,
    to: Offset,
) -> Option<Result<(Vec<Batch>, Offset), StoreError>> {
    if let Some(local) = proxy.local() {
        // The caller may have `to` from another replica.
        let to = to.min(local.end()).max(from);
        return Some(reader::read(&local, from, to).map(|batches| {
            let end = batches.last().map_or(to, |last| last.header.end_offset());
            (batches, end)
        }));
    }
    let Some(range) = proxy.context.cache.get(proxy.id, from) else {
        prefetch(proxy, from);
        return None;
    };

    let is_needed =
        |batch: &&Batch| batch.header.end_offset() > from && batch.header.base_offset < to;
    Some(match &range.batches {
        Ok(batches) => Ok((
            batches.iter().filter(is_needed).cloned().collect(),
            range.offsets.end.min(to),
        )),
        Err(gap) => Err(gap.clone().into()),
    })
}

/// Requests the records from `from` on from another broker in the background, and waits there if they do not exist yet.
/// Readers are notified when the request has ended.
#[cold]
pub fn prefetch(proxy: &Arc<PartitionProxy>, from: Offset) {
    let cache = &proxy.context.cache;
    let is_poll = from >= proxy.end();
    let permit = is_poll
        .then(|| cache.polls.clone().try_acquire_owned().ok())
        .flatten();
    let is_scarce = || {
        cache.polls.available_permits() < IDLE_POLLS_RESERVE
            && cache
                .get(proxy.id, Offset(from.0.saturating_sub(1)))
                .is_none()
    };
    if is_poll && (permit.is_none() || is_scarce()) || !cache.begin_request(proxy.id, from) {
        return;
    }

    let proxy = proxy.clone();
    tokio::spawn(
        proxy
            .context
            .stop
            .clone()
            .run_until_cancelled_owned(async move {
                let cache = &proxy.context.cache;
                let _fetch = if is_poll {
                    None
                } else {
                    cache.fetches.acquire().await.ok()
                };
                let wait = if is_poll { POLL_WAIT } else { Duration::ZERO };
                let range = match proxy
                    .query(&BatchesQuery {
                        offsets: from.0..u64::MAX,
                        pattern: None,
                        wait,
                    })
                    .await
                {
                    Ok((batches, next)) => {
                        let batches =
                            Ok(batches.into_iter().map(EncodedBatch::into_batch).collect());
                        Some(CachedRange {
                            offsets: from..Offset(next),
                            batches,
                        })
                    }
                    Err(StoreError::Gap(gap)) => Some(CachedRange {
                        offsets: from..gap.resume.max(from.next()),
                        batches: Err(gap),
                    }),
                    Err(_) if is_poll => None,
                    Err(error) => {
                        cache.set_error(proxy.id, from, error.to_string());
                        None
                    }
                };

                if range.as_ref().is_none_or(|range| range.offsets.is_empty()) {
                    sleep(FAILURE_BACKOFF).await;
                }
                drop(permit);
                cache.end_request(proxy.id, from, range);
                proxy.context.notify_readers();
            }),
    );
}

/// Passes the records at these positions to `sink`, in the order of the log. Records that were deleted or are corrupt
/// beyond repair are left out.
///
/// # Errors
/// When a partition cannot be read.
pub async fn read_at_positions(
    partitions: &Partitions,
    mut positions: Vec<(PartitionId, Offset)>,
    mut sink: impl FnMut(PartitionId, Offset, &Record<'_>),
) -> Result<(), StoreError> {
    positions.sort_unstable();
    for in_partition in positions.chunk_by(|one, next| one.0 == next.0) {
        let Some(proxy) = partitions.get(in_partition[0].0) else {
            continue;
        };
        if let Some(local) = proxy.local() {
            let offsets: Vec<_> = in_partition.iter().map(|(_, offset)| *offset).collect();
            reader::read_at_offsets(&local, &offsets, &mut sink)?;
            continue;
        }

        let mut query = RecordsQuery(in_partition.iter().map(|(_, offset)| offset.0).collect());
        while !query.0.is_empty() {
            let page = match proxy.query(&query).await {
                Err(_) if proxy.is_deleted() => break,
                page => page?,
            };
            query
                .0
                .retain(|offset| page.overflow.is_some_and(|first| *offset >= first));
            page.visit(|offset, record| sink(proxy.id, offset, record))?;
        }
    }
    Ok(())
}
