//! Fetch, ListOffsets and OffsetForLeaderEpoch.
//!
//! Topics share the offsets of a partition. A client knows that it has read everything when its position equals the
//! high watermark. So the high watermark is the offset after the topic's own last record, or the client's position if
//! no record follows it.

use std::collections::HashMap;
use std::time::Duration;

use aklight_common::limits::FETCH_WAIT_MS_MAX;
use aklight_common::{Offset, PartitionId, Pattern};
use aklight_store::{OffsetRange, PartitionView};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::consume_budget;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::codec::batch::BatchEncoder;
use super::codec::request::{FetchPartition, FetchRequest, ListOffsetsPartition, TopicList};
use super::codec::wire::Encoder;
use super::error::{self, KafkaError, NONE, OFFSET_OUT_OF_RANGE, UNKNOWN_TOPIC_OR_PARTITION};
use super::server::KafkaClient;
use super::topic_names::to_pattern;

/// The maximum size of the records in a response, in bytes. The last record may exceed it.
const BYTES_MAX: usize = 4 << 20;

/// The limit that replaces `BYTES_MAX` while other connections use all the memory for large responses.
const BYTES_MIN: usize = 64 << 10;

/// The maximum number of (pattern, partition) pairs for which a connection remembers how far it has scanned.
const SCANNED_MAX: usize = 4096;

/// A Fetch that has found too little data pauses before it builds its response again. The pause is
/// `PAUSE_PER_PARTITION` for each requested partition, plus `PAUSE_BELOW_MIN_BYTES` if some records were found.
const PAUSE_PER_PARTITION: Duration = Duration::from_micros(10);
const PAUSE_BELOW_MIN_BYTES: Duration = Duration::from_millis(20);

/// The sentinel timestamps of ListOffsets.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;

/// The state that a connection keeps between two fetches.
#[derive(Default)]
pub(super) struct FetchScanState {
    /// For each pattern and partition, the range of offsets that is known to have no matching record. The range begins
    /// at the client's position.
    scanned: HashMap<(Pattern, PartitionId), (Offset, Offset)>,
}

/// One attempt to build a Fetch response.
struct FetchAttempt<'a> {
    client: &'a KafkaClient,
    partitions: Vec<PartitionView>,
    /// The number of bytes of records that may still be added.
    remaining: usize,
    records: u64,
    /// Whether waiting would not improve the response.
    is_complete: bool,
}

fn find_partition(partitions: &[PartitionView], index: i32) -> Result<PartitionView, KafkaError> {
    let found = usize::try_from(index).ok().and_then(|index| partitions.get(index)).copied();
    found.ok_or_else(|| KafkaError::new(UNKNOWN_TOPIC_OR_PARTITION, "there is no such partition"))
}

impl FetchScanState {
    /// Handles a fetch. For a large response, returns a permit for its memory. The caller holds the permit until the
    /// response is written.
    pub(super) async fn fetch(
        &mut self,
        client: &KafkaClient,
        fetch: FetchRequest<'_>,
        out: &mut Encoder,
    ) -> Option<OwnedSemaphorePermit> {
        let to_usize = |value: i32| usize::try_from(value).unwrap_or_default();
        let wait_ms = FETCH_WAIT_MS_MAX.min(to_usize(fetch.wait_ms) as u64);
        let deadline = Instant::now() + Duration::from_millis(wait_ms);
        let patterns: Vec<_> = fetch.topics.clone().map(|(name, _)| to_pattern(name)).collect();
        let (mut commits, stopping) = (client.handle.commits(), client.handle.stopping());
        out.throttle(1).since(7).i16(NONE).since(7).i32(0).count(patterns.len());
        let (header_len, items) =
            (out.bytes.len(), fetch.topics.clone().map(|it| 1 + it.1.len()).sum::<usize>());
        loop {
            commits.mark_unchanged();
            let permit =
                client.server.fetch_budget.clone().try_acquire_many_owned(BYTES_MAX as u32).ok();
            let remaining = to_usize(fetch.bytes_max)
                .clamp(1, if permit.is_some() { BYTES_MAX } else { BYTES_MIN });
            let partitions = client.handle.partitions();
            let mut attempt =
                FetchAttempt { client, partitions, remaining, records: 0, is_complete: false };
            for ((name, requested), pattern) in fetch.topics.clone().zip(&patterns) {
                out.string(name).count(requested.len());
                for requested in requested {
                    self.fetch_partition(&mut attempt, pattern, requested, out).await;
                    consume_budget().await;
                }
            }
            let has_enough =
                attempt.is_complete || remaining - attempt.remaining >= to_usize(fetch.bytes_min);
            if has_enough || Instant::now() >= deadline || stopping.is_cancelled() {
                client.server.shared.store.stats().records_pushed.inc_by(attempt.records);
                return permit.filter(|_| out.bytes.len() > BYTES_MIN);
            }
            drop(permit);
            out.bytes.truncate(header_len);
            out.bytes.shrink_to(BYTES_MIN);
            let pause = if attempt.records > 0 { PAUSE_BELOW_MIN_BYTES } else { Duration::ZERO };
            let pause = pause + PAUSE_PER_PARTITION * items as u32;
            // A pause of less than a millisecond is skipped, because the timer cannot wait so briefly.
            if pause.as_millis() > 0 {
                sleep_until(deadline.min(Instant::now() + pause)).await;
            }
            // The result is ignored, because the response is built again after a commit, a timeout or a shutdown alike.
            let _ = stopping.run_until_cancelled(timeout_at(deadline, commits.changed())).await;
        }
    }

    /// Writes the part of the response for one partition.
    async fn fetch_partition(
        &mut self,
        attempt: &mut FetchAttempt<'_>,
        pattern: &Result<Pattern, KafkaError>,
        FetchPartition { index, offset, bytes_max }: FetchPartition,
        out: &mut Encoder,
    ) {
        let header_start = out.i32(index).bytes.len();
        let put_header = |out: &mut Encoder, code, start: i64, end: i64, length: usize| {
            out.i16(code).i64(end).i64(end).since(5).i64(start).count(0);
            out.since(11).i32(-1).count(length);
        };
        put_header(out, NONE, 0, 0, 0);
        if out.is_full() {
            attempt.is_complete = true;
            return;
        }
        let records_start = out.bytes.len();
        let read = async {
            let pattern = pattern.as_ref().map_err(KafkaError::clone)?;
            let partition = find_partition(&attempt.partitions, index)?;
            let remaining =
                usize::try_from(bytes_max).unwrap_or_default().max(1).min(attempt.remaining);
            self.read(attempt, (pattern, partition), offset, remaining, &mut out.bytes).await
        };
        let read = read.await;
        if read.is_err() {
            out.bytes.truncate(records_start);
            attempt.is_complete = true;
        }
        let length = out.bytes.len() - records_start;
        attempt.remaining = attempt.remaining.saturating_sub(length);
        let (start, end) =
            read.as_ref().map_or((-1, -1), |it| (it.0.0.cast_signed(), it.1.0.cast_signed()));
        let mut header = Encoder::new(out.version);
        put_header(&mut header, error::code_and_message(&read).0, start, end, length);
        out.bytes[header_start..records_start].copy_from_slice(&header.bytes[4..]);
    }

    /// Appends about `remaining` bytes of records, starting at `offset`. Returns the log start offset and the high
    /// watermark to report to the client.
    async fn read(
        &mut self,
        attempt: &mut FetchAttempt<'_>,
        (pattern, partition): (&Pattern, PartitionView),
        offset: i64,
        remaining: usize,
        out: &mut Vec<u8>,
    ) -> Result<(Offset, Offset), KafkaError> {
        let (handle, id) = (&attempt.client.handle, partition.id);
        let out_of_range = || KafkaError::new(OFFSET_OUT_OF_RANGE, "the topic has no such offset");
        let offset = Offset(u64::try_from(offset).map_err(|_| out_of_range())?);
        if offset > partition.end {
            // This broker catches up with the log before it refuses the offset. The client may have got the offset from
            // a broker whose replica is further ahead.
            handle.strict_read_barrier().await?;
            if handle.ends().get(id.0 as usize).is_none_or(|end| offset > *end) {
                return Err(out_of_range());
            }
        }
        let is_pattern = pattern.as_literal().is_none();
        let scanned = self.scanned.get(&(pattern.clone(), id)).filter(|it| it.0 == offset);
        let from = scanned.map_or(offset, |it| it.1);
        // For a pattern, the bounds of the whole partition are used unless retention may have deleted requested
        // records. Computing the exact range would visit every matching topic.
        let range = if is_pattern && from >= partition.start {
            handle.authorize_read(std::slice::from_ref(pattern))?;
            OffsetRange { start: partition.start, end: partition.end, lost_before: Offset(0) }
        } else {
            handle.offset_range(pattern, id).await?
        };
        if from < range.lost_before {
            return Err(out_of_range());
        }
        let (from, start) = (from.max(range.start), range.start.min(offset));
        if remaining == 0 {
            return Ok((start, range.end.max(offset)));
        }
        let (mut end, mut scanned_to, mut is_truncated) = (offset, partition.end.max(from), false);
        if from < range.end {
            let (mut batches, limit, filter) =
                (BatchEncoder::default(), out.len() + remaining, handle.filter(pattern)?);
            let initial_len = out.len();
            let reading = handle.read_from((id, from), &filter, |offset, record| {
                // The first record is sent whatever its size, so that the client makes progress.
                is_truncated = out.len() > initial_len && out.len() + record.payload.len() >= limit;
                if !is_truncated {
                    batches.push(out, offset.0, record, is_pattern);
                    (end, attempt.records) = (offset.next(), attempt.records + 1);
                }
                !is_truncated
            });
            scanned_to = reading.await?;
            batches.close(out);
        }
        if is_pattern {
            if self.scanned.len() >= SCANNED_MAX {
                self.scanned.clear();
            }
            self.scanned.insert((pattern.clone(), id), (end, scanned_to));
        }
        attempt.is_complete |= is_truncated;
        Ok((start, if is_truncated { range.end.max(scanned_to.next()) } else { end }))
    }
}

pub(super) async fn list_offsets(
    client: &KafkaClient,
    topics: TopicList<'_, ListOffsetsPartition>,
    out: &mut Encoder,
) {
    // This broker catches up with the log first. An outdated end offset would make a new consumer begin too early.
    client.handle.read_barrier(None).await;
    let partitions = client.handle.partitions();
    out.throttle(2).count(topics.len());
    for (name, requested) in topics {
        out.string(name).count(requested.len());
        for ListOffsetsPartition { index, time_ms } in requested {
            let found = async {
                offset_for_timestamp(
                    client,
                    &to_pattern(name)?,
                    find_partition(&partitions, index)?.id,
                    time_ms,
                )
                .await
            };
            let found = found.await;
            consume_budget().await;
            let (time_ms, offset) = *found.as_ref().unwrap_or(&(-1, -1));
            out.i32(index)
                .i16(error::code_and_message(&found).0)
                .i64(time_ms)
                .i64(offset)
                .since(4)
                .i32(-1);
        }
    }
}

/// Returns the time and the offset of the first record at or after a time, or -1 twice if there is none.
async fn offset_for_timestamp(
    client: &KafkaClient,
    pattern: &Pattern,
    partition: PartitionId,
    time_ms: i64,
) -> Result<(i64, i64), KafkaError> {
    let range = client.handle.offset_range(pattern, partition).await?;
    match time_ms {
        LATEST => return Ok((-1, range.end.0.cast_signed())),
        EARLIEST => return Ok((-1, range.start.0.cast_signed())),
        _ => {}
    }
    let time_us = u64::try_from(time_ms).unwrap_or_default().saturating_mul(1000);
    let from = client.handle.offset_for_time(partition, time_us)?.max(range.start);
    let (filter, mut found) = (client.handle.filter(pattern)?, (-1, -1));
    let reading = client.handle.read_from((partition, from), &filter, |offset, record| {
        let is_earlier = record.time_us < time_us;
        if !is_earlier {
            found = ((record.time_us / 1000).cast_signed(), offset.0.cast_signed());
        }
        is_earlier
    });
    reading.await?;
    Ok(found)
}

/// Handles OffsetForLeaderEpoch. Clients see only committed records, so no record that they saw is ever truncated.
pub(super) async fn offset_for_leader_epoch(
    client: &KafkaClient,
    topics: TopicList<'_, i32>,
    out: &mut Encoder,
) {
    let caught_up = client.handle.strict_read_barrier().await;
    let partitions = client.handle.partitions();
    out.throttle(2).count(topics.len());
    for (name, requested) in topics {
        out.string(name).count(requested.len());
        let allowed = to_pattern(name).and_then(|pattern| {
            client.handle.authorize_read(&[pattern])?;
            Ok(caught_up.clone()?)
        });
        for index in requested {
            let found = allowed.clone().and_then(|()| find_partition(&partitions, index));
            let end = found.as_ref().map_or(-1, |partition| partition.end.0.cast_signed());
            out.i16(error::code_and_message(&found).0).i32(index).since(1).i32(0).i64(end);
        }
    }
}
