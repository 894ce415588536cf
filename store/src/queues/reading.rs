//! Reads the records of messages from the leader's log.

use aklight_common::Offset;
use aklight_common::queue::QueueName;
use aklight_common::record::Record;
use aklight_queue::{Fact, Ids, Piece, Removal, Topic, original};

use crate::error::StoreError;
use crate::partition::Partition;
use crate::partition::desk::Work;
use crate::read::reader;

/// Passes the messages of `pieces` to `sink` in order. `sink` gets each message's id, and its record as the client sent
/// it.
///
/// A message whose record is gone is left out. Usually retention has just copied the message to the end of the log.
/// Otherwise the record is damaged and has no copy. The message is then removed, because it would block its group and
/// retention forever.
///
/// # Errors
/// When the disk cannot be read, or damage is being repaired.
pub async fn read(
    partition: &Partition,
    queue: &QueueName,
    pieces: &[Piece],
    mut sink: impl FnMut(&Piece, u64, &Record<'_>),
) -> Result<(), StoreError> {
    let mut wanted = Places { pieces, used: 0 };
    let mut lost = Vec::new();
    while let Some((_, id, from)) = wanted.first() {
        if from >= partition.end().0 {
            // The queue learns of a message just before the high watermark makes its record readable, so wait for that.
            partition.reach(Offset(from + 1)).await;
        }
        let batches = match reader::read_one(partition, Offset(from)) {
            Err(StoreError::Gap(_)) => Vec::new(),
            read => read?,
        };
        for record in batches.iter().take(1).flat_map(|batch| reader::records(batch, Offset(from)))
        {
            let (offset, record) = record?;
            let end = batches[0].header.end_offset().0;
            let next = wanted.first().filter(|(_, _, at)| (offset.0..end).contains(at));
            let Some((piece, id, at)) = next else { break };
            if at == offset.0 {
                as_sent(&record, |record| sink(piece, id, record));
                wanted.advance();
            }
        }
        if wanted.first().is_some_and(|(_, next, _)| next == id) {
            let table = partition.desk.table();
            if table.get(queue.as_str()).and_then(|queue| queue.place_of(id)) == Some(from) {
                Ids(id, 1).add_to(&mut lost);
            }
            wanted.advance();
        }
        tokio::task::consume_budget().await;
    }
    if !lost.is_empty() {
        tracing::error!(%queue, ?lost, "messages are removed, because their records are damaged");
        let fact = Fact::Remove { messages: lost, why: Removal::Damaged };
        // A failed write is ignored, because the next read finds the same damaged messages and tries again.
        let _ = partition.desk.submit(queue.clone(), Work::Fact(fact)).await;
    }
    Ok(())
}

fn as_sent(record: &Record<'_>, sink: impl FnOnce(&Record<'_>)) {
    let is_carried = !record.extras.is_none()
        && Topic::read(record.topic).is_some_and(|(_, topic)| topic == Topic::Carried);
    match is_carried.then(|| original(record)).flatten() {
        Some((time_us, extras)) => sink(&Record { time_us, extras: extras.get(), ..*record }),
        None => sink(record),
    }
}

/// A cursor over the messages that remain to be read. Each `Piece` is a range of messages with consecutive ids.
struct Places<'a> {
    pieces: &'a [Piece],
    /// The number of messages of `pieces[0]` that were already read.
    used: u32,
}

impl<'a> Places<'a> {
    /// Returns the next message: its piece, its id and the offset of its record.
    fn first(&self) -> Option<(&'a Piece, u64, u64)> {
        let (piece, used) = (self.pieces.first()?, u64::from(self.used));
        Some((piece, piece.receipt.id + used, piece.at + used))
    }

    fn advance(&mut self) {
        self.used += 1;
        if let Some((piece, rest)) = self.pieces.split_first()
            && self.used == piece.receipt.count
        {
            (self.pieces, self.used) = (rest, 0);
        }
    }
}
