//! Reads the records of one partition, from an offset on.
//!
//! Invariant: only [`read_uncommitted`] returns an aborted record.

use std::ops::Range;

use aklight_common::record::{Record, RecordBatchBuilder};
use aklight_common::{Offset, PartitionId};
use aklight_log::{Batch, ReadError};
use aklight_protocol::wire::format_resume_offset;

use crate::base::{BaseReadError, PartitionBase, batch_of_run};
use crate::error::{LogGap, StoreError};
use crate::partition::Partition;
use crate::partition::offset_ranges::OffsetRanges;

/// The number of bytes of the log that are read at once. It is large enough that the system call costs
/// little, and small enough that many readers can each have a buffer of this size.
const READ_BYTES: usize = 256 << 10;

/// The size in bytes of the first read, and of each read after the reader has skipped ahead in the log. The reader
/// skips ahead only if the matching topics are rare, so a large read would mostly return non-matching records. One
/// block of the log's index covers about this many bytes.
const FIRST_READ_BYTES: usize = 16 << 10;

/// The maximum number of records that are scanned without an index. For so few records, an index lookup would take
/// longer than the scan.
const SHORT_RANGE_RECORDS: u64 = 512;

/// Whether there are so few records between two offsets that an index lookup is not worthwhile.
#[inline]
pub const fn is_short_range(from: Offset, to: Offset) -> bool {
    to.0.saturating_sub(from.0) <= SHORT_RANGE_RECORDS
}

/// The size of the next read when a log is read in chunks. It is small at first and after records were skipped, and
/// grows as long as each read begins where the previous one ended.
#[derive(Default)]
pub struct ReadAheadSize(usize);

impl ReadAheadSize {
    /// Returns the size in bytes of the next read, which begins at `from`. The previous read ended at `previous_end`.
    pub fn next(&mut self, previous_end: Offset, from: Offset) -> usize {
        let is_sequential = from == previous_end && self.0 > 0;
        self.0 = if is_sequential {
            (4 * self.0).min(READ_BYTES)
        } else {
            FIRST_READ_BYTES
        };
        self.0
    }

    /// Returns true for the first read of a pass over the log, and for the first read after records were skipped.
    pub(crate) const fn is_first(&self) -> bool {
        self.0 == FIRST_READ_BYTES
    }
}

/// The function that receives the records that were read.
pub type RecordSink<'a> = &'a mut dyn FnMut(PartitionId, Offset, &Record<'_>);

/// Reads batches, starting with the batch that contains the offset `from`, up to the offset `to` (exclusive) or
/// the last stable offset. The list is empty only if there is no committed record in that range.
///
/// # Errors
/// A [`LogGap`] if the records were deleted, or are corrupt and have no other replica; `Unavailable` if they are
/// corrupt and replicated. Any other error ends the read.
#[inline]
pub fn read(partition: &Partition, from: Offset, to: Offset) -> Result<Vec<Batch>, StoreError> {
    read_with_byte_limit(partition, from, to, READ_BYTES)
}

/// Reads batches from a committed offset on, at least the one that holds it. Unlike [`read`], it also finds a record
/// before the log start offset that outlives retention. The first batch begins after `offset` if that record is gone.
///
/// The read is not limited to the high watermark, because the caller may learn of a committed batch just before the
/// high watermark advances past it.
///
/// # Errors
/// Fails in the same cases as [`read`].
pub(crate) fn read_one(partition: &Partition, offset: Offset) -> Result<Vec<Batch>, StoreError> {
    read_committed(partition, offset..Offset(u64::MAX), 1, |partition, _| {
        partition.deleted_before()
    })
}

/// Reads like `read_with_byte_limit`, but also the records before the log start offset that are still stored.
///
/// # Errors
/// Fails in the same cases as [`read`].
#[inline]
pub fn read_including_deleted(
    partition: &Partition,
    from: Offset,
    to: Offset,
    bytes_max: usize,
) -> Result<Vec<Batch>, StoreError> {
    read_committed(
        partition,
        from..to.min(partition.end()),
        bytes_max,
        |_, _| Offset(0),
    )
}

/// Reads like [`read`], but stops after about `bytes_max` bytes.
///
/// # Errors
/// Fails in the same cases as [`read`].
pub(crate) fn read_with_byte_limit(
    partition: &Partition,
    from: Offset,
    to: Offset,
    bytes_max: usize,
) -> Result<Vec<Batch>, StoreError> {
    read_committed(
        partition,
        from..to.min(partition.end()),
        bytes_max,
        first_readable,
    )
}

/// Reads like `read_with_byte_limit`, but also the records of open transactions, and those aborted ones that are still
/// stored. `to` may be the high watermark.
///
/// # Errors
/// Fails in the same cases as [`read`].
pub fn read_uncommitted(
    partition: &Partition,
    from: Offset,
    to: Offset,
    bytes_max: usize,
) -> Result<Vec<Batch>, StoreError> {
    read_base_or_log(partition, from..to, bytes_max, first_readable)
}

fn first_readable(partition: &Partition, base: &PartitionBase) -> Offset {
    Offset(base.bounds.start).max(partition.deleted_before())
}

/// Like [`read_base_or_log`], but leaves out the aborted records.
fn read_committed(
    partition: &Partition,
    offsets: Range<Offset>,
    bytes_max: usize,
    start: fn(&Partition, &PartitionBase) -> Offset,
) -> Result<Vec<Batch>, StoreError> {
    let Some(aborted) = partition.transactions().aborted() else {
        return read_base_or_log(partition, offsets, bytes_max, start);
    };

    // The first record of the read is not aborted, so the result is not empty without need.
    let from = aborted.next_absent(offsets.start);
    let in_doubt = partition.transactions().in_doubt();
    let next_in_doubt = in_doubt
        .next(offsets.start)
        .filter(|offset| *offset < offsets.end);
    if let Some(offset) = next_in_doubt
        && offset < from
    {
        let resume = in_doubt.next_absent(offset);
        let text = format!(
            "partition {}: the outcome of a transaction was corrupt on disk, so its records from offset {offset} on are lost: {}",
            partition.id,
            format_resume_offset(resume)
        );
        return Err(StoreError::Gap(LogGap { resume, text }));
    }

    let mut committed = Vec::new();
    for batch in read_base_or_log(partition, from..offsets.end, bytes_max, start)? {
        match aborted.count(batch.header.base_offset.0..batch.header.end_offset().0) {
            0 => committed.push(batch),
            count if count == u64::from(batch.header.records) => {}
            _ => push_committed_runs(&batch, from, &aborted, &mut committed)?,
        }
    }

    // The next read reports the loss.
    committed.retain(|batch| next_in_doubt.is_none_or(|offset| batch.header.base_offset < offset));
    Ok(committed)
}

/// Adds a batch to `batches` for each run of records at or after `from` that are not aborted.
fn push_committed_runs(
    batch: &Batch,
    from: Offset,
    aborted: &OffsetRanges,
    batches: &mut Vec<Batch>,
) -> Result<(), StoreError> {
    let mut run = RecordBatchBuilder::new();
    for record in records(batch, from) {
        let (offset, record) = record?;
        if aborted.contains(offset) {
            continue;
        }
        run.push(&record);
        let end = offset.next();
        if end == batch.header.end_offset() || aborted.contains(end) {
            let first = Offset(end.0 - u64::from(run.records()));
            batches.push(batch_of_run(first, std::mem::take(&mut run)));
        }
    }
    Ok(())
}

/// Reads from the base or from the log. `start` returns the first offset that may be read.
fn read_base_or_log(
    partition: &Partition,
    offsets: Range<Offset>,
    bytes_max: usize,
    start: fn(&Partition, &PartitionBase) -> Offset,
) -> Result<Vec<Batch>, StoreError> {
    let from = offsets.start;
    let to = offsets.end;
    if from >= to {
        return Ok(Vec::new());
    }

    let id = partition.id;
    let base = partition.base();
    let deleted = |first: Offset| {
        let resume = first.max(partition.start());
        StoreError::Gap(LogGap {
            resume,
            text: format!("the start offset of partition {id} is {resume}"),
        })
    };

    let first = start(partition, &base);
    if from < first {
        return Err(deleted(first));
    }

    if from < base.end() {
        let batches = base
            .read(from, to, bytes_max)
            .map_err(|error| base_error(partition, &error))?;
        if !batches.is_empty() || to <= base.end() {
            return Ok(batches);
        }
    }

    match partition
        .log
        .read_offsets(from.max(base.end()), to, bytes_max)
    {
        Ok(batches) => Ok(batches),
        // The files of a closed replica may be deleted, which must not look like a loss of records.
        Err(_) if partition.is_detached() => Err(StoreError::Unavailable(format!(
            "partition {id} has moved or was deleted: try again"
        ))),
        // The records were moved to the base during this call.
        Err(ReadError::Purged { .. }) if partition.base().end() > base.end() => {
            read_base_or_log(partition, from..to, bytes_max, start)
        }
        Err(ReadError::Purged { first, .. }) => Err(deleted(first)),
        Err(ReadError::Corrupt { from, file, .. }) if partition.group().is_replicated() => {
            Err(StoreError::Unavailable(format!(
                "the records from offset {from} on in partition {id} are corrupt on this broker's disk (quarantined in {}) and are being fetched from another broker: try again, or use another broker",
                file.display()
            )))
        }
        Err(ReadError::Corrupt {
            from, resume, file, ..
        }) => Err(StoreError::Gap(LogGap {
            resume,
            text: format!(
                "the records from offset {from} on in partition {id} are corrupt on disk (quarantined in {}): {}",
                file.display(),
                format_resume_offset(resume)
            ),
        })),
        Err(error) => {
            tracing::error!(partition = id.0, %error, "the log cannot be read");
            Err(StoreError::Internal(format!(
                "partition {id} cannot be read: {error}"
            )))
        }
    }
}

/// Reports records of the base that cannot be read. A corrupt file is repaired if there are other replicas.
pub fn base_error(partition: &Partition, error: &BaseReadError) -> StoreError {
    let id = partition.id;
    let resume = error.resume;
    if error.is_recorded_loss {
        let text = format!(
            "records of partition {id} were corrupt or missing on disk, and had no other replica: {}",
            format_resume_offset(resume)
        );
        return StoreError::Gap(LogGap { resume, text });
    }
    if error.is_remote {
        return StoreError::Unavailable(format!("partition {id}: {error}"));
    }
    if !error.is_corruption() {
        return StoreError::Internal(format!("partition {id}: {error}"));
    }

    partition.group().quarantine(&error.file);
    if partition.group().is_replicated() {
        return StoreError::Unavailable(format!(
            "partition {id}: {error}; its records are being fetched from another broker: try again, or use another broker"
        ));
    }
    let text = format!("partition {id}: {error}; {}", format_resume_offset(resume));
    StoreError::Gap(LogGap { resume, text })
}

/// Passes the committed records at these offsets to `sink`. The offsets must be in ascending order. Records that were
/// deleted or are corrupt beyond repair are left out.
///
/// # Errors
/// When a disk read fails, or the stored records do not decode.
pub fn read_at_offsets(
    partition: &Partition,
    mut offsets: &[Offset],
    sink: RecordSink<'_>,
) -> Result<(), StoreError> {
    while let Some(&first) = offsets.first() {
        let batches = match read_one(partition, first) {
            Err(StoreError::Gap(_)) => Vec::new(),
            read => read?,
        };
        let end = batches
            .last()
            .map_or(first, |batch| batch.header.end_offset())
            .max(first.next());
        let (in_batch, later) = offsets.split_at(offsets.partition_point(|offset| *offset < end));
        for record in batches.iter().flat_map(|batch| records(batch, first)) {
            let (offset, record) = record?;
            match in_batch.binary_search(&offset) {
                Ok(_) => sink(partition.id, offset, &record),
                Err(after) if after == in_batch.len() => break,
                Err(_) => {}
            }
        }
        offsets = later;
    }
    Ok(())
}

/// Returns the records of a batch from the offset `from` on, each with its offset.
#[inline]
pub fn records(
    batch: &Batch,
    from: Offset,
) -> impl Iterator<Item = Result<(Offset, Record<'_>), StoreError>> {
    filtered_records(batch, from, |_| true)
}

/// Returns the records of a batch that have a matching topic and are at or after `from`, each with its offset. The
/// names of the other topics are not checked for valid UTF-8, which saves time in a batch with many topics.
pub fn filtered_records(
    batch: &Batch,
    from: Offset,
    predicate: impl Fn(&[u8]) -> bool,
) -> impl Iterator<Item = Result<(Offset, Record<'_>), StoreError>> {
    let base = batch.header.base_offset.0;
    let mut records = batch.records();
    let read = std::iter::from_fn(move || records.next_matching(&predicate));
    read.zip(base..)
        .skip_while(move |(_, offset)| *offset < from.0)
        .filter_map(|(record, offset)| {
            let record = record.transpose()?.map(|record| (Offset(offset), record));
            Some(record.map_err(StoreError::from))
        })
}
