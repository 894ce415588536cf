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

/// The maximum number of (pattern, partition) pairs for which a connection remembers how far it has searched.
const SEARCHED_MAX: usize = 4096;

/// A Fetch that has found too little data pauses before it builds its response again. The pause is
/// `PAUSE_PER_PARTITION` for each requested partition, plus `PAUSE_FOR_MORE` if some records were found.
const PAUSE_PER_PARTITION: Duration = Duration::from_micros(10);
const PAUSE_FOR_MORE: Duration = Duration::from_millis(20);

/// The special timestamps with which ListOffsets asks for the end or the start of a topic.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;

/// The state that a connection keeps between two fetches.
#[derive(Default)]
pub(super) struct FetchSession {
    /// For each pattern and partition, the range of offsets that is known to have no matching record. The range begins
    /// at the client's position.
    searched: HashMap<(Pattern, PartitionId), (Offset, Offset)>,
}

/// One response that is being built.
struct FetchRound<'a> {
    client: &'a KafkaClient,
    partitions: Vec<PartitionView>,
    /// The number of bytes of records that may still be added.
    remaining: usize,
    records: u64,
    /// Whether waiting would not improve the response.
    is_complete: bool,
}

fn find(partitions: &[PartitionView], index: i32) -> Result<PartitionView, KafkaError> {
    let found = usize::try_from(index).ok().and_then(|index| partitions.get(index)).copied();
    found.ok_or_else(|| KafkaError::new(UNKNOWN_TOPIC_OR_PARTITION, "there is no such partition"))
}

impl FetchSession {
    /// Handles a fetch. For a large response, returns a permit for its memory. The caller holds the permit until the
    /// response is written.
    pub(super) async fn fetch(
        &mut self,
        client: &KafkaClient,
        fetch: FetchRequest<'_>,
        out: &mut Encoder,
    ) -> Option<OwnedSemaphorePermit> {
        let number = |value: i32| usize::try_from(value).unwrap_or_default();
        let wait_ms = FETCH_WAIT_MS_MAX.min(number(fetch.wait_ms) as u64);
        let deadline = Instant::now() + Duration::from_millis(wait_ms);
        let patterns: Vec<_> = fetch.topics.clone().map(|(name, _)| to_pattern(name)).collect();
        let (mut commits, stopping) = (client.handle.commits(), client.handle.stopping());
        out.throttle(1).since(7).i16(NONE).since(7).i32(0).count(patterns.len());
        let (head, items) =
            (out.bytes.len(), fetch.topics.clone().map(|it| 1 + it.1.len()).sum::<usize>());
        loop {
            commits.mark_unchanged();
            let permit =
                client.server.fetch_budget.clone().try_acquire_many_owned(BYTES_MAX as u32).ok();
            let remaining = number(fetch.bytes_max)
                .clamp(1, if permit.is_some() { BYTES_MAX } else { BYTES_MIN });
            let partitions = client.handle.partitions();
            let mut round =
                FetchRound { client, partitions, remaining, records: 0, is_complete: false };
            for ((name, requested), pattern) in fetch.topics.clone().zip(&patterns) {
                out.string(name).count(requested.len());
                for requested in requested {
                    self.partition(&mut round, pattern, requested, out).await;
                    consume_budget().await;
                }
            }
            let has_enough =
                round.is_complete || remaining - round.remaining >= number(fetch.bytes_min);
            if has_enough || Instant::now() >= deadline || stopping.is_cancelled() {
                client.server.shared.store.stats().records_pushed.inc_by(round.records);
                return permit.filter(|_| out.bytes.len() > BYTES_MIN);
            }
            drop(permit);
            out.bytes.truncate(head);
            out.bytes.shrink_to(BYTES_MIN);
            let pause = if round.records > 0 { PAUSE_FOR_MORE } else { Duration::ZERO };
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
    async fn partition(
        &mut self,
        round: &mut FetchRound<'_>,
        pattern: &Result<Pattern, KafkaError>,
        FetchPartition { index, offset, bytes_max }: FetchPartition,
        out: &mut Encoder,
    ) {
        let at = out.i32(index).bytes.len();
        let put_head = |out: &mut Encoder, code, start: i64, end: i64, length: usize| {
            out.i16(code).i64(end).i64(end).since(5).i64(start).count(0);
            out.since(11).i32(-1).count(length);
        };
        put_head(out, NONE, 0, 0, 0);
        if out.is_full() {
            round.is_complete = true;
            return;
        }
        let records_at = out.bytes.len();
        let read = async {
            let pattern = pattern.as_ref().map_err(KafkaError::clone)?;
            let partition = find(&round.partitions, index)?;
            let remaining =
                usize::try_from(bytes_max).unwrap_or_default().max(1).min(round.remaining);
            self.read(round, (pattern, partition), offset, remaining, &mut out.bytes).await
        };
        let read = read.await;
        if read.is_err() {
            out.bytes.truncate(records_at);
            round.is_complete = true;
        }
        let length = out.bytes.len() - records_at;
        round.remaining = round.remaining.saturating_sub(length);
        let (start, end) =
            read.as_ref().map_or((-1, -1), |it| (it.0.0.cast_signed(), it.1.0.cast_signed()));
        let mut head = Encoder::new(out.version);
        put_head(&mut head, error::split(&read).0, start, end, length);
        out.bytes[at..records_at].copy_from_slice(&head.bytes[4..]);
    }

    /// Appends about `remaining` bytes of records, starting at `offset`. Returns the log start offset and the high
    /// watermark to report to the client.
    async fn read(
        &mut self,
        round: &mut FetchRound<'_>,
        (pattern, partition): (&Pattern, PartitionView),
        offset: i64,
        remaining: usize,
        out: &mut Vec<u8>,
    ) -> Result<(Offset, Offset), KafkaError> {
        let (handle, id) = (&round.client.handle, partition.id);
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
        let searched = self.searched.get(&(pattern.clone(), id)).filter(|it| it.0 == offset);
        let from = searched.map_or(offset, |it| it.1);
        // For a pattern, the bounds of the whole partition are used unless retention may have deleted requested
        // records. Computing the exact extent would visit every matching topic.
        let extent = if is_pattern && from >= partition.start {
            handle.authorize_read(std::slice::from_ref(pattern))?;
            OffsetRange { start: partition.start, end: partition.end, lost_before: Offset(0) }
        } else {
            handle.offset_range(pattern, id).await?
        };
        if from < extent.lost_before {
            return Err(out_of_range());
        }
        let (from, start) = (from.max(extent.start), extent.start.min(offset));
        if remaining == 0 {
            return Ok((start, extent.end.max(offset)));
        }
        let (mut end, mut reached, mut is_truncated) = (offset, partition.end.max(from), false);
        if from < extent.end {
            let (mut batches, full, filter) =
                (BatchEncoder::default(), out.len() + remaining, handle.filter(pattern)?);
            let first_bytes = out.len();
            let reading = handle.read_from((id, from), &filter, |offset, record| {
                // The first record is sent whatever its size, so that the client can go on.
                is_truncated = out.len() > first_bytes && out.len() + record.payload.len() >= full;
                if !is_truncated {
                    batches.push(out, offset.0, record, is_pattern);
                    (end, round.records) = (offset.next(), round.records + 1);
                }
                !is_truncated
            });
            reached = reading.await?;
            batches.close(out);
        }
        if is_pattern {
            if self.searched.len() >= SEARCHED_MAX {
                self.searched.clear();
            }
            self.searched.insert((pattern.clone(), id), (end, reached));
        }
        round.is_complete |= is_truncated;
        Ok((start, if is_truncated { extent.end.max(reached.next()) } else { end }))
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
                offset_at(client, &to_pattern(name)?, find(&partitions, index)?.id, time_ms).await
            };
            let found = found.await;
            consume_budget().await;
            let (time_ms, offset) = *found.as_ref().unwrap_or(&(-1, -1));
            out.i32(index).i16(error::split(&found).0).i64(time_ms).i64(offset).since(4).i32(-1);
        }
    }
}

/// Returns the time and the offset of the first record at or after a time, or -1 twice if there is none.
async fn offset_at(
    client: &KafkaClient,
    pattern: &Pattern,
    partition: PartitionId,
    time_ms: i64,
) -> Result<(i64, i64), KafkaError> {
    let extent = client.handle.offset_range(pattern, partition).await?;
    match time_ms {
        LATEST => return Ok((-1, extent.end.0.cast_signed())),
        EARLIEST => return Ok((-1, extent.start.0.cast_signed())),
        _ => {}
    }
    let time_us = u64::try_from(time_ms).unwrap_or_default().saturating_mul(1000);
    let from = client.handle.offset_for_time(partition, time_us)?.max(extent.start);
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
pub(super) async fn end_of_epoch(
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
            let found = allowed.clone().and_then(|()| find(&partitions, index));
            let end = found.as_ref().map_or(-1, |partition| partition.end.0.cast_signed());
            out.i16(error::split(&found).0).i32(index).since(1).i32(0).i64(end);
        }
    }
}
