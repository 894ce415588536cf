//! Writes the server-sent events of one stream, and tracks the stream's position in the log.
//!
//! ```text
//! id: 0:46,1:49
//! data: {"topic":"news","partition":0,"offset":45,"time":1795233755011,"key":"news","data":"hello"}
//! ```
//!
//! The id holds the next offset of every partition that the stream reads. So a client can resume after any event, at
//! any broker. Outside the stream `default`, it leaves out the partitions that are at offset 0, and those in which the
//! principal may read nothing. The id differs between event streams. The `data` line does not, so it is encoded once
//! for all of them ([`FanoutCache`]).

use std::borrow::Cow;
use std::collections::VecDeque;
use std::io::Write;

use aklight_common::record::RawRecord;
use aklight_common::{Offset, PartitionId, PartitionOffsets};
use aklight_net::fanout_cache::{BatchLines, FanoutCache};
use aklight_protocol::api::Encoding;
use aklight_store::reading::{Batch, PendingRecords, SubscriptionSet};
use aklight_store::{StoreError, StoreHandle};
use bytes::Bytes;
use serde::Serialize;
use serde_json::Value;

use super::content::{encode, encoding_for};

/// One read of the log produces about this many bytes of events, for all partitions together. If a client stops
/// reading, the broker holds at most this much for it, plus one long record, plus hyper's write buffer of 8 KiB.
const READ_BYTES: usize = 32 << 10;

/// The maximum number of partitions in an id. A client must be able to send the id back, and the headers of a request
/// are limited to 8 KiB. The stream `default` has at most 256 partitions.
pub(super) const ID_PARTITIONS_MAX: usize = 300;

/// The id that replaces one with too many partitions. Without any id, a client would resume at an older event.
pub(super) const OVERFLOW_ID: &str = "overflow";

/// A line from `FanoutCache` is sent without copying if it has at least this many bytes. Shorter lines are copied,
/// because that is cheaper and does not keep the lines of the whole batch in memory.
const LONG_LINE_BYTES: usize = 8 << 10;

#[derive(Serialize)]
struct RecordEvent<'a> {
    topic: Cow<'a, str>,
    partition: u32,
    offset: u64,
    time: u64,
    key: Option<Cow<'a, str>>,
    data: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    headers: Vec<(&'a str, Cow<'a, str>)>,
    #[serde(skip_serializing_if = "Encoding::is_text")]
    encoding: Encoding,
}

/// Writes the `data` line of a record, and the empty line that ends its event. Returns their length.
fn put_data<T>(
    out: &mut Vec<u8>,
    partition: PartitionId,
    offset: Offset,
    topic: &[u8],
    record: &RawRecord<'_, T>,
) -> usize {
    let RawRecord {
        key,
        payload,
        attributes,
        time_us,
        ..
    } = *record;
    let encoding = encoding_for(key, payload, attributes);
    let event = RecordEvent {
        topic: String::from_utf8_lossy(topic),
        partition: partition.0,
        offset: offset.0,
        time: time_us / 1000,
        key: (!attributes.has_null_key()).then(|| encode(encoding, key)),
        data: (!attributes.has_null_payload()).then(|| encode(encoding, payload)),
        headers: attributes
            .headers()
            .map(|(name, value)| (name, encode(encoding, value)))
            .collect(),
        encoding,
    };

    let start = out.len();
    out.extend_from_slice(b"data: ");
    // Writing into memory cannot fail. The JSON is one line, because it escapes all line breaks.
    let _ = serde_json::to_writer(&mut *out, &event);
    out.extend_from_slice(b"\n\n");
    out.len() - start
}

/// Limits the events of one read of the log. A read visits the partitions in the order of their ids. If the budget does
/// not last for all of them, the next read begins with the first one that got nothing. So a busy partition starves no
/// other.
#[derive(Default)]
struct ReadBudget {
    bytes: usize,
    /// The partitions before this one are skipped.
    first: PartitionId,
    /// The last partition that was admitted.
    current: PartitionId,
    next_first: Option<PartitionId>,
}

impl ReadBudget {
    /// Whether a partition may add events now.
    fn admit(&mut self, partition: PartitionId) -> bool {
        let is_admitted = self.bytes > 0 && partition >= self.first;
        if is_admitted {
            self.current = partition;
        } else if self.bytes == 0 && partition > self.current {
            self.next_first = self.next_first.or(Some(partition));
        }
        is_admitted
    }
}

/// The events that wait to be sent.
pub(super) struct SseBuffer {
    /// The offsets at which a client continues after the last event.
    positions: PartitionOffsets,
    /// The partitions in which the principal may read nothing. Their offsets are not used.
    hidden: PartitionOffsets,
    budget: ReadBudget,
    chunks: VecDeque<Bytes>,
    /// The bytes that are sent after all of `chunks`.
    tail: Vec<u8>,
}

impl SseBuffer {
    pub(super) fn new(mut positions: PartitionOffsets, hidden: PartitionOffsets) -> Self {
        positions.retain(|id, _| !hidden.contains(id));
        let budget = ReadBudget::default();
        Self {
            positions,
            hidden,
            budget,
            chunks: VecDeque::new(),
            tail: Vec::new(),
        }
    }

    /// Returns the next bytes to send.
    pub(super) fn pop(&mut self) -> Option<Bytes> {
        if let Some(chunk) = self.chunks.pop_front() {
            return Some(chunk);
        }
        if self.tail.is_empty() {
            return None;
        }
        Some(std::mem::take(&mut self.tail).into())
    }

    /// Adds a status event, such as `alive` or `gap`, that carries no record.
    pub(super) fn push_status(&mut self, name: &str, data: &Value) {
        self.put_id();
        let _ = write!(self.tail, "event: {name}\ndata: {data}\n\n");
    }

    /// Adds the id of the next event. Returns its length.
    fn put_id(&mut self) -> usize {
        let start = self.tail.len();
        let _ = if self.positions.len() <= ID_PARTITIONS_MAX {
            writeln!(self.tail, "id: {}", self.positions)
        } else {
            writeln!(self.tail, "id: {OVERFLOW_ID}")
        };
        self.tail.len() - start
    }

    /// Adds a line that is encoded already. Returns its length.
    fn put_shared(&mut self, lines: &BatchLines, line: usize) -> usize {
        let start = lines.start(line);
        let end = lines.start(line + 1);
        if end - start < LONG_LINE_BYTES {
            self.tail.extend_from_slice(&lines.text()[start..end]);
        } else {
            let buffered = std::mem::take(&mut self.tail).into();
            self.chunks
                .extend([buffered, lines.text().slice(start..end)]);
        }
        end - start
    }

    /// Prepares for a read of the log.
    pub(super) fn begin_read(&mut self) {
        let first = self.budget.next_first.unwrap_or_default();
        self.budget = ReadBudget {
            bytes: READ_BYTES,
            first,
            ..ReadBudget::default()
        };
    }

    /// Updates the positions after a successful read of the log, so that they also pass the records of other topics.
    pub(super) fn end_read(&mut self, subscriptions: &SubscriptionSet, store: &StoreHandle) {
        let cursor = subscriptions.positions();
        self.positions.retain(|id, _| cursor.contains(id));
        self.hidden.retain(|id, _| cursor.contains(id));
        for (id, next) in cursor.iter().filter(|(_, next)| next.0 > 0) {
            if self.positions.contains(id)
                || !self.hidden.contains(id) && store.partitions().is_visible(id)
            {
                self.positions.set(id, next);
            } else {
                self.hidden.set(id, next);
            }
        }
    }

    /// Adds an event for each subscribed record of a batch, until the budget of the read is used up.
    /// Returns their number, and the offset at which the next read must continue.
    pub(super) fn push_batch(
        &mut self,
        pending: &PendingRecords<'_>,
        batch: &Batch,
        store: &StoreHandle,
        fanout: &FanoutCache,
    ) -> Result<(u64, Offset), StoreError> {
        let partition = pending.partition;
        let base = batch.header.base_offset;
        let filter = |topic| {
            let subscribed = std::str::from_utf8(topic)
                .ok()
                .filter(|topic| pending.is_subscribed(topic));
            let from = subscribed.map(|name| store.topics().deleted_before(name, partition));
            Some(from.map(|from| (topic, from.max(pending.from))))
        };

        // `lines` is filled only when the first subscribed record is found. So a batch that no stream subscribes to is
        // never encoded.
        let mut records = batch.stored_records();
        let mut lines = None;
        let mut sent = 0;
        let mut next = base;
        while self.budget.admit(partition)
            && let Some(record) = records.next(filter)
        {
            let record = record?;
            let offset = next;
            next = offset.next();
            let Some((topic, _)) = record.topic.filter(|(_, from)| offset >= *from) else {
                continue;
            };

            if lines.is_none() {
                lines = Some(
                    fanout.sse_lines(pending, batch, |out, offset, topic, record| {
                        put_data(out, partition, offset, topic, record);
                    })?,
                );
            }

            self.positions.set(partition, next);
            let mut bytes = self.put_id();
            bytes += match lines.as_ref().and_then(Option::as_ref) {
                Some(lines) => self.put_shared(lines, (offset.0 - base.0) as usize),
                None => put_data(&mut self.tail, partition, offset, topic, &record),
            };
            self.budget.bytes = self.budget.bytes.saturating_sub(bytes);
            sent += 1;
        }
        Ok((sent, next.max(pending.from)))
    }
}
