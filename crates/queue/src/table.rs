//! The queues of one partition.
//!
//! The table remembers how far it has applied the log, and ignores records before that point. So it is harmless if a
//! snapshot already includes some of the records that are applied after it.

use std::collections::BTreeMap;
use std::io;

use aklight_common::queue::QueueName;
use aklight_common::record::Record;

use crate::dedup::DedupWindow;
use crate::event::QueueEvent;
use crate::message::{QueueTopic, SendOptions};
use crate::queue::{Queue, QueueCheckpoint};
use crate::range::ClockReading;

/// The maximum number of queues in a partition. The leader checks each of them before it writes events.
pub const QUEUES_MAX: usize = 4096;

/// Sending is rejected when a snapshot of the table would have about this many bytes. A snapshot must fit into one
/// message between brokers, which has at most 72 MiB.
pub const CHECKPOINT_BYTES_MAX: usize = 52 << 20;

/// The size in bytes of a deduplication id in a snapshot.
pub const DEDUP_BYTES: usize = 36;

/// The queues of one partition, by name.
#[derive(Debug, Default)]
pub struct QueueTable {
    queues: BTreeMap<QueueName, Queue>,
    dedup: DedupWindow,
    /// The offset after the last applied record. Only records in the topics of queues advance it.
    end: u64,
}

impl QueueTable {
    /// Applies a committed record. Records of other topics, and events that this release does not know, are ignored.
    pub fn apply(&mut self, offset: u64, record: &Record<'_>, now: ClockReading) {
        let Some((name, topic)) = QueueTopic::parse(record.topic) else {
            return;
        };
        if offset < self.end {
            return;
        }

        self.end = offset + 1;
        let time_ms = record.time_us / 1000;
        self.dedup.evict_expired(time_ms);
        match topic {
            QueueTopic::Messages => self.apply_message(name, record, offset, time_ms, now),
            QueueTopic::State => {
                if let Ok(event) = serde_json::from_slice(record.payload) {
                    self.apply_event(name, event, offset, time_ms, now);
                }
            }
        }
    }

    /// Adds a message to its queue, unless it is a duplicate. The queue is created if it does not exist.
    fn apply_message(
        &mut self,
        name: &str,
        record: &Record<'_>,
        offset: u64,
        time_ms: u64,
        now: ClockReading,
    ) {
        let queue = match self.queues.get_mut(name) {
            Some(queue) => Some(queue),
            None => create_queue(&mut self.queues, name, offset, time_ms),
        };
        let Some(queue) = queue else {
            return;
        };

        let options = SendOptions::from_attributes(record.attributes);
        if let Some(dedup) = options.dedup
            && !self
                .dedup
                .try_insert(queue.created(), dedup, time_ms, offset)
        {
            return;
        }
        queue.add(offset, record, options, now);
    }

    fn apply_event(
        &mut self,
        name: &str,
        event: QueueEvent,
        offset: u64,
        time_ms: u64,
        now: ClockReading,
    ) {
        match event {
            QueueEvent::Settings {
                settings,
                expected_offset,
            } => {
                if let Some(queue) = self.queues.get_mut(name) {
                    if expected_offset == Some(queue.changed()) {
                        queue.configure(settings, offset, time_ms);
                    }
                } else if expected_offset.is_none()
                    && let Some(queue) = create_queue(&mut self.queues, name, offset, time_ms)
                {
                    queue.configure(settings, offset, time_ms);
                }
            }
            QueueEvent::Delete {} => {
                self.queues.remove(name);
            }
            event => {
                if let Some(queue) = self.queues.get_mut(name) {
                    queue.apply(event, offset, time_ms, now);
                }
            }
        }
    }

    /// Returns the queue with this name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Queue> {
        self.queues.get(name)
    }

    /// Returns the queues in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = &Queue> {
        self.queues.values()
    }

    /// Checks the effect of an event that was just applied. Returns one flag per receipt, which is true if all messages
    /// of the receipt are in the requested state. For `QueueEvent::Settings`, one flag reports whether the settings are
    /// in effect.
    #[must_use]
    pub fn confirms(&self, name: &QueueName, event: &QueueEvent) -> Vec<bool> {
        match (self.queues.get(name), event) {
            (Some(queue), _) => queue.confirms(event),
            (None, QueueEvent::Settings { .. }) => vec![false],
            (None, _) => Queue::new(name.clone(), 0, 0).confirms(event),
        }
    }

    /// Returns the id of the message that used a deduplication id first.
    #[must_use]
    pub fn dedup_original_id(&self, name: &QueueName, dedup: &[u8]) -> Option<u64> {
        self.dedup
            .original_id(self.queues.get(name)?.created(), dedup)
    }

    /// Marks messages as ready if their delay or visibility timeout has passed.
    pub fn advance(&mut self, now: ClockReading) {
        for queue in self.queues.values_mut() {
            queue.ranges.advance(now);
        }
    }

    /// Restarts the visibility timeout of every in-flight message. A new leader does this, because it does not know
    /// when the previous leader delivered the messages.
    pub fn restart_timeouts(&mut self, now: ClockReading) {
        for queue in self.queues.values_mut() {
            queue.ranges.restart_timeouts(now);
        }
    }

    /// Returns the size of all unacknowledged messages.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.iter().map(|queue| queue.ranges.bytes).sum()
    }

    /// Returns how many more bytes a queue accepts after `pending_bytes`, which are not stored yet.
    /// `retention_bytes` is the retention limit of the partition.
    ///
    /// One queue may hold a quarter of `retention_bytes`, and all queues together half. Retention keeps the records of
    /// unacknowledged messages, so it could free no space if they filled the partition.
    ///
    /// # Errors
    /// When the queue accepts no more messages. The error text gives the reason.
    pub fn remaining_capacity(
        &self,
        name: &str,
        pending_bytes: u64,
        retention_bytes: u64,
        now: ClockReading,
    ) -> Result<u64, String> {
        let queue = self.queues.get(name);
        let queue_bytes = queue.map_or(0, |queue| queue.ranges.bytes) + pending_bytes;
        let total_bytes = self.bytes() + pending_bytes;
        let remedy =
            "let workers finish messages, or give the broker more space (--retention-size)";

        if queue.is_none() && self.queues.len() >= QUEUES_MAX {
            return Err(format!(
                "the partition of {name} has {QUEUES_MAX} queues: delete some"
            ));
        }
        if queue_bytes >= retention_bytes / 4 {
            return Err(format!(
                "queue {name} holds {queue_bytes} bytes, a quarter of what its partition keeps: {remedy}"
            ));
        }
        if total_bytes >= retention_bytes / 2 {
            return Err(format!(
                "the queues in the partition of {name} hold half of what it keeps: {remedy}"
            ));
        }
        if self.checkpoint_bytes(now) >= CHECKPOINT_BYTES_MAX {
            return Err(format!(
                "the partition of {name} tracks about a million single messages and deduplication ids, \
                 which is its limit: let workers finish messages"
            ));
        }

        Ok((retention_bytes / 4 - queue_bytes).min(retention_bytes / 2 - total_bytes))
    }

    fn checkpoint_bytes(&self, now: ClockReading) -> usize {
        self.iter().map(Queue::checkpoint_bytes).sum::<usize>()
            + self.dedup_count(now) * DEDUP_BYTES
    }

    /// Returns the number of deduplication ids. Expired ones are not counted: only a new record removes them, so
    /// counting them could block sending forever.
    #[must_use]
    pub fn dedup_count(&self, now: ClockReading) -> usize {
        self.dedup.unexpired_count(now.log_ms)
    }

    /// Encodes the table for a checkpoint. The result is empty if the partition has never had a queue.
    ///
    /// # Errors
    /// When the table cannot be encoded.
    pub fn save(&self) -> io::Result<Vec<u8>> {
        if self.end == 0 {
            return Ok(Vec::new());
        }
        let queues: Vec<_> = self.iter().map(Queue::save).collect();
        postcard::to_vec(&(self.end, &self.dedup.entries, queues)).map_err(invalid_data_error)
    }

    /// Decodes a table that [`Self::save`] encoded. All timers start at `now`.
    ///
    /// # Errors
    /// When the bytes are not a valid encoded table.
    pub fn restore(saved: &[u8], now: ClockReading) -> io::Result<Self> {
        if saved.is_empty() {
            return Ok(Self::default());
        }

        let (end, dedup_entries, checkpoints): (u64, _, Vec<QueueCheckpoint<_>>) =
            postcard::from_bytes(saved).map_err(invalid_data_error)?;
        let mut queues = BTreeMap::new();
        for checkpoint in checkpoints {
            let queue = Queue::restore(checkpoint, now).map_err(invalid_data_error)?;
            queues.insert(queue.name().clone(), queue);
        }

        Ok(Self {
            queues,
            dedup: DedupWindow::new(dedup_entries),
            end,
        })
    }
}

fn create_queue<'a>(
    queues: &'a mut BTreeMap<QueueName, Queue>,
    name: &str,
    offset: u64,
    time_ms: u64,
) -> Option<&'a mut Queue> {
    let name: QueueName = name.parse().ok()?;
    let queue = queues
        .entry(name.clone())
        .or_insert_with(|| Queue::new(name, offset, time_ms));
    Some(queue)
}

fn invalid_data_error(error: impl std::fmt::Display) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("the state of the queues: {error}"),
    )
}
