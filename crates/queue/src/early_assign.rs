//! Chooses messages for waiting workers from a batch that is not written yet.
//!
//! The leader adds the `AssignNew` record, which assigns messages to a worker, to the same batch. So a message needs
//! only one commit on its way from the sender to the worker. This is only an optimization. A message that is not chosen
//! here is delivered after its batch is committed.

use std::collections::{BTreeSet, VecDeque};

use aklight_common::queue::{IN_FLIGHT_MAX, QueueName};
use aklight_common::record::RecordBatch;

use crate::event::IdRange;
use crate::message::{QueueTopic, SendOptions, group_of, size};
use crate::select::RESPONSE_BYTES_MAX;
use crate::table::QueueTable;

/// The messages in an unwritten batch that one queue can deliver immediately.
pub struct EarlyAssigner {
    candidates: VecDeque<Candidate>,
}

struct Candidate {
    /// The index of the message in the batch.
    position: u64,
    bytes: u32,
}

impl EarlyAssigner {
    /// Finds up to `max` messages in `batch` that the queue `name` can deliver immediately. The caller must ensure that
    /// all earlier messages for this queue have been applied to `table`.
    #[must_use]
    pub fn new(table: &QueueTable, name: &QueueName, batch: &RecordBatch, max: u64) -> Self {
        let queue = table.get(name.as_str());
        let max = match queue {
            // No message is chosen while older ones are ready, because those must be delivered first.
            Some(queue) if !queue.ranges.ready.is_empty() => 0,
            Some(queue) => max.min(IN_FLIGHT_MAX.saturating_sub(queue.ranges.counts.in_flight)),
            None => max.min(IN_FLIGHT_MAX),
        };
        let delay_ms = queue.map_or(0, |queue| queue.settings().delay_ms);
        let has_messages =
            |group| queue.is_some_and(|queue| queue.ranges.group_ranges(group).next().is_some());

        let mut candidates = VecDeque::new();
        let mut groups = BTreeSet::new();
        for (position, record) in (0..).zip(batch.records().map_while(Result::ok)) {
            if QueueTopic::parse(record.topic) != Some((name.as_str(), QueueTopic::Messages)) {
                continue;
            }
            let options = SendOptions::from_attributes(record.attributes);
            // The search stops at a message with a deduplication id, which may later turn out to be a duplicate.
            if candidates.len() as u64 == max || options.dedup.is_some() {
                break;
            }

            let group = group_of(record.key);
            let is_first = group == 0 || (groups.insert(group) && !has_messages(group));
            if is_first && options.delay_ms.unwrap_or(delay_ms) == 0 {
                candidates.push_back(Candidate {
                    position,
                    bytes: size(&record),
                });
            }
        }
        Self { candidates }
    }

    /// Returns the positions of up to `max` messages for one worker.
    pub fn pick(&mut self, max: u32) -> Vec<IdRange> {
        let mut picked = Vec::new();
        let mut bytes = 0;
        for _ in 0..max {
            let Some(candidate) = self.candidates.pop_front() else {
                break;
            };
            IdRange(candidate.position, 1).add_to(&mut picked);
            bytes += u64::from(candidate.bytes);
            if bytes >= RESPONSE_BYTES_MAX {
                break;
            }
        }
        picked
    }

    /// Whether no message is left.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.candidates.is_empty()
    }
}
