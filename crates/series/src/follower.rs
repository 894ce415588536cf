//! Appends the committed records of a partition to its series store, and flushes the head.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use aklight_common::{Offset, boxed};
use aklight_log::Batch;
use aklight_partition::StoreError;
use aklight_partition::partition::Partition;
use aklight_partition::partition::series::{is_sample_topic, may_have_samples};
use aklight_partition::read::reader::{self, ReadAheadSize};
use aklight_partition::stats::Irregularity;
use aklight_raft::blocking::spawn_blocking_io;
use parking_lot::MutexGuard;

use crate::decode::SampleDecoder;

/// The number of reads of the log, of up to 256 KiB each, for which [`catch_up`] holds the lock.
const READS_PER_LOCK: usize = 8;

/// Passes the batches that may have samples to `visit`, until it returns false. `visit` also gets the offsets that the
/// batches cover, which include any that were skipped. Deleted records are read too, so that all replicas see the same.
///
/// # Errors
/// A [`LogGap`](aklight_partition::LogGap) if records are purged or lost, and the other errors of a read.
pub(crate) fn read_records(
    partition: &Partition,
    offsets: Range<Offset>,
    mut visit: impl FnMut(Range<Offset>, &[Batch]) -> Result<bool, StoreError>,
) -> Result<(), StoreError> {
    let predicate = |topic: &str| is_sample_topic(topic.as_bytes());
    let mut search = partition.log.topic_search(&predicate);
    let mut read_ahead = ReadAheadSize::default();
    let mut next = offsets.start;
    let end = offsets.end;
    while next < end {
        let next_match = if !partition.series().has_samples_from(next.0) {
            end
        } else if reader::is_short_range(next, end) {
            next
        } else {
            let candidate = search.next(next, end);
            if partition.is_indexed(next) {
                candidate
            } else {
                next
            }
        };

        let batches = reader::read_including_deleted(
            partition,
            next_match,
            end,
            read_ahead.next(next, next_match),
        )?;
        let covered_end = batches
            .last()
            .map_or(end, |batch| batch.header.end_offset());
        let covered = next..covered_end;
        next = covered.end;
        if !visit(covered, &batches)? {
            break;
        }
    }
    Ok(())
}

/// Appends the records that are committed now. Returns false if `is_cancelled` has ended that early. Blocks on the
/// disk.
///
/// # Errors
/// When the log cannot be read.
pub fn catch_up(
    partition: &Partition,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<bool, StoreError> {
    let series = partition.series();
    let end = partition.end();
    while series.tsdb.next_offset() < end.0 {
        if is_cancelled() {
            return Ok(false);
        }

        // The lock is released now and then, so that a waiting caller can notice that it is done or cancelled.
        // Unless the lock is handed over, this loop takes it again before the caller has woken.
        let guard = series.append_lock.lock();
        let mut reads = 0;
        let start = Offset(series.tsdb.next_offset());
        let result = read_records(partition, start..end, |offsets, batches| {
            reads += 1;
            Ok(append(partition, offsets, batches)? && reads < READS_PER_LOCK)
        });
        match result {
            Err(StoreError::Gap(gap)) => skip_gap(partition, gap.resume),
            result => result?,
        }
        series.shared.progress.notify_waiters();
        MutexGuard::unlock_fair(guard);
    }

    if series.tsdb.next_offset() >= partition.end().0
        && series.lag_bytes.swap(0, Ordering::Relaxed) > 0
    {
        series.shared.progress.notify_waiters();
    }
    Ok(true)
}

/// Returns false if a snapshot has replaced the store since the batches were requested.
fn append(
    partition: &Partition,
    offsets: Range<Offset>,
    batches: &[Batch],
) -> Result<bool, StoreError> {
    let series = partition.series();
    let mut appender = series.tsdb.appender();
    if appender.next_offset() != offsets.start.0 {
        return Ok(false);
    }

    let mut decoder = SampleDecoder::new(&mut appender);
    let irregular_samples = &series.shared.irregular_samples;
    let records = batches
        .iter()
        .flat_map(|batch| reader::filtered_records(batch, offsets.start, is_sample_topic));
    for record in records {
        let (offset, record) = record?;
        if may_have_samples(record.payload) {
            let arrival_ms = (record.time_us / 1000).cast_signed();
            decoder.sink().begin_record(offset.0, arrival_ms);
            let decoded = decoder.decode(&record);
            if decoded.invalid.is_some() {
                irregular_samples.add(record.topic, Irregularity::Invalid, 1);
            } else if decoded.has_replaced_time {
                irregular_samples.add(record.topic, Irregularity::ReplacedTime, 1);
            }
            series.appended_ms.store(arrival_ms, Ordering::Relaxed);
        }
    }

    appender.advance(offsets.end.0);
    let bytes: usize = batches.iter().map(|batch| batch.uncompressed_len()).sum();
    series
        .lag_bytes
        .update(Ordering::Relaxed, Ordering::Relaxed, |lag| {
            lag.saturating_sub(bytes as u64)
        });
    Ok(true)
}

/// Continues after records that no replica has.
fn skip_gap(partition: &Partition, resume: Offset) {
    let mut appender = partition.series().tsdb.appender();
    let id = partition.id;
    let next = appender.next_offset();
    if (1..resume.0).contains(&next) {
        tracing::warn!(
            "partition {id}: the samples from offset {next} up to {resume} are missing in the series store"
        );
    }
    appender.advance(resume.0);
}

/// Returns the time up to which a store has seen its log, in Unix milliseconds. It is the clock's unless the store
/// lags.
pub(crate) fn log_time_ms(partition: &Partition) -> i64 {
    let series = partition.series();
    if series.has_samples_from(series.tsdb.next_offset()) {
        series.appended_ms.load(Ordering::Relaxed)
    } else {
        partition.now_ms().cast_signed()
    }
}

/// Writes the head to blocks, and saves the manifest. The caller holds the lock on the partition's files.
///
/// # Errors
/// When the disk fails or is full, or the partition is being closed.
pub(crate) async fn flush(partition: &Arc<Partition>) -> io::Result<()> {
    let flushed = partition.clone();
    spawn_blocking_io(move || {
        let tsdb = &flushed.series().tsdb;
        let now_ms = log_time_ms(&flushed);
        tsdb.expire_series(now_ms);
        tsdb.flush(now_ms, &|| flushed.stop.is_cancelled())
    })
    .await?;
    partition.series().shared.wake.notify_one();
    save(partition).await
}

/// Saves the manifest, and then removes the files that it no longer names. The caller holds the lock on the
/// partition's files.
pub async fn save(partition: &Arc<Partition>) -> io::Result<()> {
    let partition = partition.clone();
    partition.group().checkpoint().await?;
    spawn_blocking_io(move || partition.series().tsdb.remove_unused()).await
}

/// Makes sure that the blocks have the samples of all records before `end`, so that these can be purged. The caller
/// holds the lock on the partition's files, and writes a checkpoint before it purges.
///
/// # Errors
/// When the log cannot be read, or the blocks cannot be written.
#[boxed]
pub async fn flush_before(partition: &Arc<Partition>, end: Offset) -> io::Result<()> {
    let is_flushed = || partition.series().tsdb.manifest().next_offset >= end.0;
    if is_flushed() {
        return Ok(());
    }

    let behind = partition.clone();
    spawn_blocking_io(move || {
        catch_up(&behind, &|| behind.stop.is_cancelled()).map_err(io::Error::other)
    })
    .await?;
    if !is_flushed() {
        flush(partition).await?;
    }

    if is_flushed() {
        Ok(())
    } else {
        Err(io::Error::other(
            "their samples are not in the series store yet",
        ))
    }
}
