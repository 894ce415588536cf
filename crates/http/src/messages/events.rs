//! Writes the server-sent events of one stream, and tracks the stream's position in the log.
//!
//! ```text
//! id: 0:46,1:49
//! data: {"topic":"news","partition":0,"offset":45,"time":1795233755011,"key":"news","data":"hello"}
//! ```
//!
//! The id holds the next offset of every partition. So a client can resume after any event, at any broker. The id
//! differs between streams. The `data` line does not, so it is encoded once for all of them ([`FanoutCache`]).

use std::borrow::Cow;
use std::collections::VecDeque;
use std::io::Write;

use aklight_common::record::RawRecord;
use aklight_common::{Offset, PartitionId};
use aklight_net::fanout_cache::{BatchLines, FanoutCache};
use aklight_store::reading::{Batch, PendingRecords, SubscriptionSet};
use aklight_store::{StoreError, StoreHandle};
use bytes::Bytes;
use serde::Serialize;
use serde_json::Value;

use super::content::Encoding;

/// One read of the log produces about this many bytes of events, for all partitions together. If a client stops
/// reading, the broker holds at most this much for it, plus one long record for each partition, plus hyper's write
/// buffer of 8 KiB.
const READ_BYTES: usize = 32 << 10;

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
    (partition, offset): (PartitionId, Offset),
    topic: &[u8],
    record: &RawRecord<'_, T>,
) -> usize {
    let RawRecord { key, payload, attributes, time_us, .. } = *record;
    let encoding = Encoding::for_message(key, payload, attributes);
    let event = RecordEvent {
        topic: String::from_utf8_lossy(topic),
        partition: partition.0,
        offset: offset.0,
        time: time_us / 1000,
        key: (!attributes.has_null_key()).then(|| encoding.encode(key)),
        data: (!attributes.has_null_payload()).then(|| encoding.encode(payload)),
        headers: attributes.headers().map(|(name, value)| (name, encoding.encode(value))).collect(),
        encoding,
    };
    let start = out.len();
    out.extend_from_slice(b"data: ");
    // Writing into memory cannot fail. The JSON is one line, because it escapes all line breaks.
    let _ = serde_json::to_writer(&mut *out, &event);
    out.extend_from_slice(b"\n\n");
    out.len() - start
}

/// The events that wait to be sent.
pub(super) struct SseBuffer {
    /// For each partition, the offset at which a client continues after the last event.
    positions: Vec<Offset>,
    /// For each partition, the number of bytes that the current read may still add.
    budgets: Vec<usize>,
    chunks: VecDeque<Bytes>,
    /// The bytes that are sent after all of `chunks`.
    tail: Vec<u8>,
}

impl SseBuffer {
    pub(super) fn new(positions: Vec<Offset>) -> Self {
        let budgets = vec![0; positions.len()];
        Self { positions, budgets, chunks: VecDeque::new(), tail: Vec::new() }
    }

    /// Returns the next bytes to send.
    pub(super) fn pop(&mut self) -> Option<Bytes> {
        let tail = || (!self.tail.is_empty()).then(|| std::mem::take(&mut self.tail).into());
        self.chunks.pop_front().or_else(tail)
    }

    /// Adds a status event, such as `alive` or `gap`, that carries no record.
    pub(super) fn push_status(&mut self, name: &str, data: &Value) {
        self.put_id();
        let _ = write!(self.tail, "event: {name}\ndata: {data}\n\n");
    }

    /// Adds the id of the next event. Returns its length.
    fn put_id(&mut self) -> usize {
        let start = self.tail.len();
        for (partition, offset) in self.positions.iter().enumerate() {
            let separator = if partition == 0 { "id: " } else { "," };
            let _ = write!(self.tail, "{separator}{partition}:{offset}");
        }
        self.tail.push(b'\n');
        self.tail.len() - start
    }

    /// Adds a line that is encoded already. Returns its length.
    fn put_shared(&mut self, lines: &BatchLines, line: usize) -> usize {
        let (start, end) = (lines.start(line), lines.start(line + 1));
        if end - start < LONG_LINE_BYTES {
            self.tail.extend_from_slice(&lines.text()[start..end]);
        } else {
            let buffered = std::mem::take(&mut self.tail).into();
            self.chunks.extend([buffered, lines.text().slice(start..end)]);
        }
        end - start
    }

    /// Prepares for a read of the log. Each partition gets an equal share, so that a busy partition starves no other.
    pub(super) fn begin_read(&mut self) {
        let share = READ_BYTES.div_ceil(self.budgets.len());
        self.budgets.fill(share);
    }

    /// Updates the positions after a successful read of the log, so that they also pass the records of other topics.
    pub(super) fn end_read(&mut self, subscriptions: &SubscriptionSet) {
        for (position, partition) in self.positions.iter_mut().zip(0..) {
            *position = subscriptions.next(PartitionId(partition));
        }
    }

    /// Adds an event for each subscribed record of a batch, until the partition's byte budget in `budgets` is used up.
    /// Returns their number, and the offset at which the next read must continue.
    pub(super) fn push_batch(
        &mut self,
        pending: &PendingRecords<'_>,
        batch: &Batch,
        store: &StoreHandle,
        fanout: &FanoutCache,
    ) -> Result<(u64, Offset), StoreError> {
        let (partition, index, base) =
            (pending.partition, pending.partition.0 as usize, batch.header.base_offset);
        let filter = |topic| {
            let subscribed =
                std::str::from_utf8(topic).ok().filter(|topic| pending.is_subscribed(topic));
            let from = subscribed.map(|name| store.deleted_before(name, partition));
            Some(from.map(|from| (topic, from.max(pending.from))))
        };
        // `lines` is filled only when the first subscribed record is found. So a batch that no stream subscribes to is
        // never encoded.
        let (mut records, mut lines) = (batch.stored_records(), None);
        let (mut sent, mut next) = (0, base);
        while self.budgets[index] > 0
            && let Some(record) = records.next(filter)
        {
            let (record, offset) = (record?, next);
            next = offset.next();
            let Some((topic, _)) = record.topic.filter(|(_, from)| offset >= *from) else {
                continue;
            };
            if lines.is_none() {
                lines = Some(fanout.sse_lines(pending, batch, |out, offset, topic, record| {
                    put_data(out, (partition, offset), topic, record);
                })?);
            }
            self.positions[index] = next;
            let mut bytes = self.put_id();
            bytes += match lines.as_ref().and_then(Option::as_ref) {
                Some(lines) => self.put_shared(lines, (offset.0 - base.0) as usize),
                None => put_data(&mut self.tail, (partition, offset), topic, &record),
            };
            self.budgets[index] = self.budgets[index].saturating_sub(bytes);
            sent += 1;
        }
        Ok((sent, next.max(pending.from)))
    }
}
