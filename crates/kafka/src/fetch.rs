//! Fetch, ListOffsets and OffsetForLeaderEpoch.
//!
//! A client knows that it has read everything when its position equals the high watermark. A topic with a stream of its
//! own has the offsets of its partitions. Any other topic shares them, so its high watermark is the offset after its
//! own last record, or the client's position if no record follows it.
//!
//! The broker leaves out aborted records itself, and the end of a transaction takes no offset. So a client gets no list
//! of aborted transactions, and a control batch only in place of aborted records at the end. A pattern is always read
//! with the level `read_committed`.
//!
//! A batch that its producer has compressed is sent as it is stored. It is decoded only for a pattern, if the fetch
//! begins within it, or after compaction, tiering or an abort has divided its log entry.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::time::Duration;

use aklight_common::limits::FETCH_WAIT_MS_MAX;
use aklight_common::record::RawRecord;
use aklight_common::{Offset, PartitionId, Pattern};
use aklight_compression::Codec;
use aklight_compression::kafka::BatchHeader;
use aklight_store::reading::{IsolationLevel, ReadScope};
use aklight_store::{OffsetRange, PartitionView, RecordVisitor, StoreHandle};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::consume_budget;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::codec::batch::{BatchEncoder, put_gap_batch};
use super::codec::request::{FetchPartition, FetchRequest, ListOffsetsPartition, TopicList};
use super::codec::wire::Encoder;
use super::error::{ErrorCode, KafkaError, NONE, NOT_LEADER_OR_FOLLOWER, OFFSET_OUT_OF_RANGE};
use super::server::KafkaClient;
use super::time_search::{ListedOffset, MAX_TIMESTAMP, offset_for_timestamp};
use super::topics::{TopicPartition, readable_partitions};

/// The maximum size of the records in a response, in bytes. The last record may exceed it.
const BYTES_MAX: usize = 4 << 20;

/// The limit that replaces `BYTES_MAX` while other connections use all the memory for large responses.
const BYTES_MIN: usize = 64 << 10;

/// The first version of Fetch whose clients can decompress zstd (KIP-110).
const ZSTD_VERSION_MIN: i16 = 10;

/// The maximum number of (pattern, partition) pairs for which a connection remembers how far it has scanned.
const SCANNED_MAX: usize = 4096;

/// A Fetch that has found too little data pauses before it builds its response again. The pause is
/// `PAUSE_PER_PARTITION` for each requested partition, plus `PAUSE_BELOW_MIN_BYTES` if some records were found.
const PAUSE_PER_PARTITION: Duration = Duration::from_micros(10);
const PAUSE_BELOW_MIN_BYTES: Duration = Duration::from_millis(20);

/// The state that a connection keeps between two fetches.
#[derive(Default)]
pub(super) struct FetchScanState {
    /// For each pattern and partition, the range of offsets that is known to have no matching record. The range begins
    /// at the client's position.
    scanned: HashMap<(Pattern, PartitionId), Range<Offset>>,
}

/// One attempt to build a Fetch response.
struct FetchAttempt<'a> {
    client: &'a KafkaClient,
    version: i16,
    isolation: IsolationLevel,
    /// The end of each partition for its reader's level, before it was read.
    ends: BTreeMap<PartitionId, (IsolationLevel, Offset)>,
    /// The number of bytes of records that may still be added.
    remaining: usize,
    records: u64,
    /// Whether waiting would not improve the response.
    is_complete: bool,
}

/// Appends the records of one partition to a response.
struct FetchedRecords<'a> {
    out: &'a mut Vec<u8>,
    batches: BatchEncoder,
    /// The length of `out` before the first record, and the length that it should not reach.
    initial_len: usize,
    limit: usize,
    is_pattern: bool,
    version: i16,
    count: u64,
    /// The offset after the last record that was appended.
    end: Offset,
    is_truncated: bool,
}

impl FetchedRecords<'_> {
    /// Whether this many more bytes fit. The first ones always do, so that the client makes progress.
    #[inline]
    fn try_reserve(&mut self, bytes: usize) -> bool {
        self.is_truncated =
            self.out.len() > self.initial_len && self.out.len() + bytes >= self.limit;
        !self.is_truncated
    }
}

impl RecordVisitor for FetchedRecords<'_> {
    #[inline]
    fn visit_record(&mut self, offset: Offset, record: &RawRecord<'_, &[u8]>) -> bool {
        if !self.try_reserve(record.payload.len()) {
            return false;
        }
        self.batches
            .push(self.out, offset.0, record, self.is_pattern);
        self.end = offset.next();
        self.count += 1;
        true
    }

    /// The records of a pattern need a header with their topic.
    fn accepts_kafka_batch(&self, batch: &[u8]) -> bool {
        let codec = BatchHeader::parse(batch).and_then(|header| header.codec());
        !self.is_pattern && (self.version >= ZSTD_VERSION_MIN || codec != Some(Codec::Zstd))
    }

    fn visit_kafka_batch(&mut self, offsets: Range<Offset>, batch: &[u8]) -> bool {
        if !self.try_reserve(batch.len()) {
            return false;
        }
        self.batches.push_stored(self.out, offsets.start.0, batch);
        self.end = offsets.end;
        self.count += offsets.end.0 - offsets.start.0;
        true
    }
}

/// The offsets that a response reports for a partition.
#[derive(Clone, Copy)]
struct ReportedOffsets {
    start: Offset,
    last_stable: Offset,
    high_watermark: Offset,
}

impl ReportedOffsets {
    /// Returns the offsets of a topic without an open transaction.
    const fn stable(start: Offset, end: Offset) -> Self {
        Self {
            start,
            last_stable: end,
            high_watermark: end,
        }
    }
}

impl TopicPartition {
    /// Returns the level with which the partition is read for a client that has requested `isolation`.
    const fn isolation(&self, isolation: IsolationLevel) -> IsolationLevel {
        if self.is_exclusive {
            isolation
        } else {
            IsolationLevel::ReadCommitted
        }
    }
}

/// Returns this broker's replica of a partition. It opens and closes replicas a moment after a change of the streams.
fn local_replica(handle: &StoreHandle, id: PartitionId) -> Result<PartitionView, KafkaError> {
    let text = "the partition is on other brokers, or is being created or deleted";
    handle
        .partitions()
        .get(id)
        .filter(|partition| partition.is_local)
        .ok_or_else(|| KafkaError::new(NOT_LEADER_OR_FOLLOWER, text))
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
        let stopping = client.handle.stopping();
        out.throttle(1)
            .since(7)
            .i16(NONE)
            .since(7)
            .i32(0)
            .count(fetch.topics.len());

        let header_len = out.bytes.len();
        let items: usize = fetch
            .topics
            .clone()
            .map(|(_, partitions)| 1 + partitions.len())
            .sum();
        loop {
            let resolved =
                readable_partitions(client, fetch.topics.clone(), |partition| partition.index)
                    .await;
            let permit = client
                .server
                .fetch_budget
                .clone()
                .try_acquire_many_owned(BYTES_MAX as u32)
                .ok();
            let bytes_max = if permit.is_some() {
                BYTES_MAX
            } else {
                BYTES_MIN
            };
            let remaining = to_usize(fetch.bytes_max).clamp(1, bytes_max);

            let mut resolved = resolved.into_iter();
            let mut attempt = FetchAttempt {
                client,
                version: out.version,
                isolation: fetch.isolation,
                ends: BTreeMap::new(),
                remaining,
                records: 0,
                is_complete: false,
            };
            for (name, requested) in fetch.topics.clone() {
                out.string(name).count(requested.len());
                for (requested, resolved) in requested.zip(&mut resolved) {
                    self.fetch_partition(&mut attempt, resolved, requested, out)
                        .await;
                    consume_budget().await;
                }
            }

            let has_enough =
                attempt.is_complete || remaining - attempt.remaining >= to_usize(fetch.bytes_min);
            if has_enough || Instant::now() >= deadline || stopping.is_cancelled() {
                let stats = client.server.shared.store.stats();
                stats.records_pushed.inc_by(attempt.records);
                return if out.bytes.len() > BYTES_MIN {
                    permit
                } else {
                    None
                };
            }

            drop(permit);
            out.bytes.truncate(header_len);
            out.bytes.shrink_to(BYTES_MIN);
            let pause = if attempt.records > 0 {
                PAUSE_BELOW_MIN_BYTES
            } else {
                Duration::ZERO
            };
            let pause = pause + PAUSE_PER_PARTITION * items as u32;

            // A pause of less than a millisecond is skipped, because the timer cannot wait so briefly.
            if pause.as_millis() > 0 {
                sleep_until(deadline.min(Instant::now() + pause)).await;
            }
            let records = client.handle.wait_for_records(&attempt.ends);
            // The result is ignored, because the response is built again after a commit, a timeout or a shutdown alike.
            let _ = stopping
                .run_until_cancelled(timeout_at(deadline, records))
                .await;
        }
    }

    /// Writes the part of the response for one partition.
    async fn fetch_partition(
        &mut self,
        attempt: &mut FetchAttempt<'_>,
        resolved: Result<TopicPartition, ErrorCode>,
        requested: FetchPartition,
        out: &mut Encoder,
    ) {
        let FetchPartition {
            index,
            offset,
            bytes_max,
        } = requested;
        out.i32(index);
        let header_start = out.bytes.len();
        put_partition_header(out, Err(NONE), 0);
        if out.is_full() {
            attempt.is_complete = true;
            return;
        }

        let records_start = out.bytes.len();
        let remaining = usize::try_from(bytes_max)
            .unwrap_or_default()
            .max(1)
            .min(attempt.remaining);
        let read = match &resolved {
            Ok(resolved) => {
                let read = self
                    .read(attempt, resolved, offset, remaining, &mut out.bytes)
                    .await;
                read.map_err(|error| error.code)
            }
            Err(code) => Err(*code),
        };
        if read.is_err() {
            out.bytes.truncate(records_start);
            attempt.is_complete = true;
        }

        let length = out.bytes.len() - records_start;
        attempt.remaining = attempt.remaining.saturating_sub(length);
        let mut header = Encoder::new(out.version);
        put_partition_header(&mut header, read, length);
        out.bytes[header_start..records_start].copy_from_slice(&header.bytes[4..]);
    }

    /// Appends about `remaining` bytes of records, starting at `offset`.
    async fn read(
        &mut self,
        attempt: &mut FetchAttempt<'_>,
        resolved: &TopicPartition,
        offset: i64,
        remaining: usize,
        out: &mut Vec<u8>,
    ) -> Result<ReportedOffsets, KafkaError> {
        let handle = &attempt.client.handle;
        let pattern = &resolved.pattern;
        let id = resolved.id;
        let out_of_range = || KafkaError::new(OFFSET_OUT_OF_RANGE, "the topic has no such offset");
        let offset = Offset(u64::try_from(offset).map_err(|_| out_of_range())?);
        if resolved.is_deleted {
            return Ok(ReportedOffsets::stable(Offset(0), offset));
        }

        let mut partition = local_replica(handle, id)?;
        if offset > partition.high_watermark {
            // This broker catches up with the log before it refuses the offset. The client may have got the offset from
            // a broker whose replica is further ahead.
            Box::pin(handle.strict_read_barrier(ReadScope::Partitions(&[id]))).await?;
            partition = local_replica(handle, id)?;
            if offset > partition.high_watermark {
                return Err(out_of_range());
            }
        }

        let isolation = resolved.isolation(attempt.isolation);
        let partition_end = partition.end_for(isolation);
        attempt.ends.entry(id).or_insert((isolation, partition_end));

        let report = |start, end| reported_offsets(resolved, isolation, &partition, start, end);

        let is_pattern = pattern.as_literal().is_none();
        let from = self.scan_start(pattern, id, offset);
        let range = match range_without_search(resolved, &partition, from, partition_end) {
            Some(range) => range,
            None => handle.offset_range(pattern, id).await?,
        };

        if from < range.lost_before {
            return Err(out_of_range());
        }
        let from = from.max(range.start);
        let start = range.start.min(offset);
        if remaining == 0 {
            return Ok(report(start, range.end.max(offset)));
        }

        let mut end = offset;
        let mut scanned_to = partition_end.max(from);
        let mut is_truncated = false;
        if from < range.end {
            let filter = handle.filter(pattern)?.with_isolation(isolation);
            let mut records = FetchedRecords {
                batches: BatchEncoder::new(resolved.uses_log_append_time),
                initial_len: out.len(),
                limit: out.len() + remaining,
                out,
                is_pattern,
                version: attempt.version,
                count: 0,
                end,
                is_truncated,
            };
            scanned_to = handle.read_into(id, from, &filter, &mut records).await?;
            records.batches.close(records.out);
            attempt.records += records.count;
            end = records.end;
            is_truncated = records.is_truncated;

            // The read skips records that retention has deleted in the meantime.
            if resolved.is_exclusive && local_replica(handle, id)?.start > offset {
                return Err(out_of_range());
            }

            // The last records are aborted or compacted, and the client must still reach the end.
            if resolved.is_exclusive && !is_truncated && end < scanned_to {
                put_gap_batch(
                    out,
                    scanned_to.0 - 1,
                    local_replica(handle, id)?.has_transactions,
                );
                end = scanned_to;
            }
        }

        if is_pattern {
            self.remember_scan(pattern, id, end..scanned_to);
        }

        if is_truncated {
            attempt.is_complete = true;
            end = range.end.max(scanned_to.next());
        }
        Ok(report(start, end))
    }

    /// Returns where a read continues for a client at `offset`: after the range that is known to have no match.
    fn scan_start(&self, pattern: &Pattern, id: PartitionId, offset: Offset) -> Offset {
        match self.scanned.get(&(pattern.clone(), id)) {
            Some(scanned) if scanned.start == offset => scanned.end,
            _ => offset,
        }
    }

    /// Records that a range of offsets has no record that matches `pattern`, so that the next fetch skips it.
    fn remember_scan(&mut self, pattern: &Pattern, id: PartitionId, range: Range<Offset>) {
        if self.scanned.len() >= SCANNED_MAX {
            self.scanned.clear();
        }
        self.scanned.insert((pattern.clone(), id), range);
    }
}

/// Returns the offsets of a topic if the bounds of its partition can stand for them. For a pattern they do, unless
/// retention may have deleted requested records. Computing the exact range would visit every matching topic.
fn range_without_search(
    resolved: &TopicPartition,
    partition: &PartitionView,
    from: Offset,
    end: Offset,
) -> Option<OffsetRange> {
    let start = partition.start;
    if resolved.is_exclusive {
        return Some(OffsetRange {
            start,
            end,
            lost_before: start,
        });
    }
    if resolved.pattern.as_literal().is_none() && from >= start {
        return Some(OffsetRange {
            start,
            end,
            lost_before: Offset(0),
        });
    }
    None
}

/// Returns the offsets for a response. `end` is where the topic ends for this client. It may be beyond the offsets in
/// `partition`, which were read earlier.
fn reported_offsets(
    resolved: &TopicPartition,
    isolation: IsolationLevel,
    partition: &PartitionView,
    start: Offset,
    end: Offset,
) -> ReportedOffsets {
    match isolation {
        _ if !resolved.is_exclusive => ReportedOffsets::stable(start, end),
        IsolationLevel::ReadUncommitted => ReportedOffsets {
            start,
            last_stable: partition.end.min(end),
            high_watermark: end,
        },
        IsolationLevel::ReadCommitted => ReportedOffsets {
            start,
            last_stable: end,
            high_watermark: partition.high_watermark.max(end),
        },
    }
}

/// Writes the fields of a partition that precede its `length` bytes of records. Their size depends only on the version.
fn put_partition_header(
    out: &mut Encoder,
    read: Result<ReportedOffsets, ErrorCode>,
    length: usize,
) {
    match read {
        Ok(offsets) => out
            .i16(NONE)
            .i64(offsets.high_watermark.0.cast_signed())
            .i64(offsets.last_stable.0.cast_signed())
            .since(5)
            .i64(offsets.start.0.cast_signed()),
        Err(code) => out.i16(code).i64(-1).i64(-1).since(5).i64(-1),
    };
    out.count(0).since(11).i32(-1).count(length);
}

/// Replaces the partitions that are on other brokers by the error that sends a client to their leaders.
fn on_this_broker(
    client: &KafkaClient,
    resolved: Vec<Result<TopicPartition, ErrorCode>>,
) -> Vec<Result<TopicPartition, ErrorCode>> {
    resolved
        .into_iter()
        .map(|result| match result {
            Ok(partition) if client.handle.partitions().is_remote(partition.id) => {
                Err(NOT_LEADER_OR_FOLLOWER)
            }
            result => result,
        })
        .collect()
}

/// Returns the distinct partitions among the results of [`readable_partitions`].
fn partition_ids(resolved: &[Result<TopicPartition, ErrorCode>]) -> Vec<PartitionId> {
    let mut ids: Vec<_> = resolved
        .iter()
        .flatten()
        .map(|partition| partition.id)
        .collect();
    ids.sort_unstable();
    ids.dedup();
    ids
}

pub(super) async fn list_offsets(
    client: &KafkaClient,
    isolation: IsolationLevel,
    topics: TopicList<'_, ListOffsetsPartition>,
    out: &mut Encoder,
) {
    let resolved = on_this_broker(
        client,
        readable_partitions(client, topics.clone(), |partition| partition.index).await,
    );

    // This broker catches up with the log first. An outdated end offset would make a new consumer begin too early.
    let caught_up = client
        .handle
        .read_barrier(ReadScope::Partitions(&partition_ids(&resolved)))
        .await;
    let mut resolved = resolved.into_iter();
    out.throttle(2).count(topics.len());

    for (name, requested) in topics {
        out.string(name).count(requested.len());
        for (ListOffsetsPartition { index, time_ms }, resolved) in requested.zip(&mut resolved) {
            let result = match resolved {
                Ok(_) if caught_up.is_err() => Err(NOT_LEADER_OR_FOLLOWER),
                // A negative time stands for the start or the end. No record has any other time.
                Ok(resolved) if resolved.is_deleted && time_ms < 0 && time_ms != MAX_TIMESTAMP => {
                    Ok(ListedOffset::bound(Offset(0)))
                }
                Ok(resolved) if resolved.is_deleted => Ok(ListedOffset::NONE),
                Ok(resolved) => offset_for_timestamp(
                    &client.handle,
                    &client.server.time_indexes,
                    &resolved.pattern,
                    resolved.id,
                    resolved.isolation(isolation),
                    time_ms,
                )
                .await
                .map_err(|error| error.code),
                Err(code) => Err(code),
            };
            let ListedOffset { time_ms, offset } = result.unwrap_or(ListedOffset::NONE);
            out.i32(index).i16(result.err().unwrap_or(NONE));
            out.i64(time_ms)
                .i64(offset)
                .since(4)
                .i32(-1)
                .tagged_fields();
            consume_budget().await;
        }
        out.tagged_fields();
    }
    out.tagged_fields();
}

/// Handles OffsetForLeaderEpoch. Clients see only replicated records, so no record that they saw is ever truncated.
pub(super) async fn offset_for_leader_epoch(
    client: &KafkaClient,
    topics: TopicList<'_, i32>,
    out: &mut Encoder,
) {
    let resolved = on_this_broker(
        client,
        readable_partitions(client, topics.clone(), |index| index).await,
    );
    let ids = partition_ids(&resolved);
    let caught_up = client
        .handle
        .strict_read_barrier(ReadScope::Partitions(&ids))
        .await;
    let caught_up = caught_up.map_err(|error| KafkaError::from(error).code);
    let mut resolved = resolved.into_iter();
    out.throttle(2).count(topics.len());

    for (name, requested) in topics {
        out.string(name).count(requested.len());
        for (index, resolved) in requested.zip(&mut resolved) {
            let end = resolved.and_then(|resolved| {
                caught_up?;
                let replica = client.handle.partitions().get(resolved.id);
                Ok(replica.map_or(0, |replica| replica.high_watermark.0.cast_signed()))
            });
            out.i16(end.err().unwrap_or(NONE))
                .i32(index)
                .since(1)
                .i32(0)
                .i64(end.unwrap_or(-1));
        }
    }
}
