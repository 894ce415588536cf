//! Reads the records of messages from the log.

use aklight_common::Offset;
use aklight_common::queue::QueueName;
use aklight_common::record::Record;
use aklight_queue::{IdRange, MessageSlice, QueueEvent, QueueTopic, RemovalReason, original};

use crate::error::StoreError;
use crate::partition::Partition;
use crate::partition::queues::QueueOp;
use crate::read::reader;

/// Passes the messages of `slices` to `sink` in order. `sink` gets each message's id, and its record as the client sent
/// it.
///
/// A message whose record is missing is left out. Usually it was finished in the meantime. Otherwise the record is
/// corrupt and has no other replica. The message is then removed, because it would block its group forever.
///
/// # Errors
/// When the disk cannot be read, or corruption is being repaired.
pub async fn read(
    partition: &Partition,
    queue: &QueueName,
    slices: &[MessageSlice],
    sink: impl FnMut(&MessageSlice, u64, &Record<'_>),
) -> Result<(), StoreError> {
    let lost = read_available(partition, queue, slices, sink).await?;
    if !lost.is_empty() {
        tracing::error!(%queue, ?lost, "messages are removed, because their records are corrupt");
        let event = QueueEvent::Remove { messages: lost, reason: RemovalReason::Corrupt };
        // A failed write is ignored, because the next read finds the same corrupt messages and tries again.
        let _ = partition.queues.submit(queue.clone(), QueueOp::Event(event)).await;
    }
    Ok(())
}

/// Like [`read`], but changes nothing, so any replica may call it. Returns the messages whose records are missing.
pub async fn read_available(
    partition: &Partition,
    queue: &QueueName,
    slices: &[MessageSlice],
    mut sink: impl FnMut(&MessageSlice, u64, &Record<'_>),
) -> Result<Vec<IdRange>, StoreError> {
    let mut cursor = MessageCursor { slices, consumed: 0 };
    let mut lost = Vec::new();
    while let Some((_, id, from)) = cursor.first() {
        if from >= partition.end().0 {
            // The queue learns of a message just before the high watermark makes its record readable, so wait for that.
            partition.wait_for_offset(Offset(from + 1)).await;
        }
        let batches = match reader::read_one(partition, Offset(from)) {
            Err(StoreError::Gap(_)) => Vec::new(),
            read => read?,
        };
        for record in batches.iter().take(1).flat_map(|batch| reader::records(batch, Offset(from)))
        {
            let (offset, record) = record?;
            let end = batches[0].header.end_offset().0;
            let next = cursor
                .first()
                .filter(|(_, _, record_offset)| (offset.0..end).contains(record_offset));
            let Some((slice, id, record_offset)) = next else { break };
            if record_offset == offset.0 {
                with_original(&record, |record| sink(slice, id, record));
                cursor.advance();
            }
        }
        if cursor.first().is_some_and(|(_, next, _)| next == id) {
            let table = partition.queues.table();
            if table.get(queue.as_str()).and_then(|queue| queue.offset_of(id)) == Some(from) {
                IdRange(id, 1).add_to(&mut lost);
            }
            cursor.advance();
        }
        tokio::task::consume_budget().await;
    }
    Ok(lost)
}

fn with_original(record: &Record<'_>, sink: impl FnOnce(&Record<'_>)) {
    let is_rewritten = !record.attributes.is_none()
        && QueueTopic::parse(record.topic).is_some_and(|(_, topic)| topic == QueueTopic::Carried);
    match is_rewritten.then(|| original(record)).flatten() {
        Some((time_us, attributes)) => {
            sink(&Record { time_us, attributes: attributes.get(), ..*record })
        }
        None => sink(record),
    }
}

/// A cursor over the messages that remain to be read. Each `MessageSlice` is a range of messages with consecutive ids.
struct MessageCursor<'a> {
    slices: &'a [MessageSlice],
    /// The number of messages of `slices[0]` that were already read.
    consumed: u32,
}

impl<'a> MessageCursor<'a> {
    /// Returns the next message: its slice, its id and the offset of its record.
    fn first(&self) -> Option<(&'a MessageSlice, u64, u64)> {
        let (slice, consumed) = (self.slices.first()?, u64::from(self.consumed));
        Some((slice, slice.receipt.id + consumed, slice.offset + consumed))
    }

    fn advance(&mut self) {
        self.consumed += 1;
        if let Some((slice, rest)) = self.slices.split_first()
            && self.consumed == slice.receipt.count
        {
            (self.slices, self.consumed) = (rest, 0);
        }
    }
}
