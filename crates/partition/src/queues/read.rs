//! Reads the records of messages from the log.

use aklight_common::Offset;
use aklight_common::queue::QueueName;
use aklight_common::record::Record;
use aklight_queue::{IdRange, MessageSlice, QueueEvent, RemovalReason};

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
        let event = QueueEvent::Remove {
            messages: lost,
            reason: RemovalReason::Corrupt,
        };
        // A failed write is ignored, because the next read finds the same corrupt messages and tries again.
        let _ = partition
            .queues
            .submit(queue.clone(), QueueOp::Event(event))
            .await;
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
    let mut cursor = MessageCursor {
        slices,
        consumed: 0,
    };
    let mut lost = Vec::new();
    while let Some((_, from)) = cursor.first() {
        if from >= partition.end().0 {
            // The queue learns of a message just before the high watermark makes its record readable, so wait for that.
            partition.wait_for_offset(Offset(from + 1)).await;
        }
        let batches = match reader::read_one(partition, Offset(from)) {
            Err(StoreError::Gap(_)) => Vec::new(),
            read => read?,
        };
        for record in batches
            .iter()
            .take(1)
            .flat_map(|batch| reader::records(batch, Offset(from)))
        {
            let (offset, record) = record?;
            let end = batches[0].header.end_offset().0;
            let next = cursor
                .first()
                .filter(|(_, id)| (offset.0..end).contains(id));
            let Some((slice, id)) = next else { break };
            if id == offset.0 {
                sink(slice, id, &record);
                cursor.advance();
            }
        }

        if cursor.first().is_some_and(|(_, next)| next == from) {
            let table = partition.queues.table();
            if table
                .get(queue.as_str())
                .is_some_and(|queue| queue.contains(from))
            {
                IdRange(from, 1).add_to(&mut lost);
            }
            cursor.advance();
        }
        tokio::task::consume_budget().await;
    }
    Ok(lost)
}

/// A cursor over the messages that remain to be read. Each `MessageSlice` is a range of messages with consecutive ids.
struct MessageCursor<'a> {
    slices: &'a [MessageSlice],
    /// The number of messages of `slices[0]` that were already read.
    consumed: u32,
}

impl<'a> MessageCursor<'a> {
    /// Returns the next message: its slice, and its id, which is the offset of its record.
    fn first(&self) -> Option<(&'a MessageSlice, u64)> {
        let slice = self.slices.first()?;
        Some((slice, slice.receipt.id + u64::from(self.consumed)))
    }

    fn advance(&mut self) {
        self.consumed += 1;
        if let Some((slice, rest)) = self.slices.split_first()
            && self.consumed == slice.receipt.count
        {
            self.slices = rest;
            self.consumed = 0;
        }
    }
}
