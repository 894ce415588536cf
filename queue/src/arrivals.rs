//! Chooses messages for waiting workers from a batch that is not written yet.
//!
//! The leader adds the `take` record, which assigns messages to a worker, to the same batch. So a message needs only
//! one commit on its way from the sender to the worker. This is only an optimization. A message that is not chosen
//! here is handed out after its batch is committed.

use std::collections::{BTreeSet, VecDeque};

use aklight_common::queue::{IN_HAND_MAX, QueueName};
use aklight_common::record::Body;

use crate::fact::Ids;
use crate::message::{Options, Topic, group_of, size};
use crate::offers::ANSWER_BYTES;
use crate::table::Table;

/// The messages in an unwritten batch that one queue can hand out immediately. Each item holds a message's index in the
/// batch and its size in bytes.
pub struct Arrivals(VecDeque<(u64, u32)>);

impl Arrivals {
    /// Finds up to `max` messages in `body` that the queue `name` can hand out immediately. The caller must ensure that
    /// all earlier messages for this queue have been applied to `table`.
    #[must_use]
    pub fn new(table: &Table, name: &QueueName, body: &Body, max: u64) -> Self {
        let queue = table.get(name.as_str());
        let max = match queue.map(|queue| &queue.runs) {
            // No message is chosen while older ones are ready, because those must be handed out first.
            Some(runs) if !runs.ready.is_empty() => 0,
            runs => max.min(IN_HAND_MAX.saturating_sub(runs.map_or(0, |r| r.counts.in_hand))),
        };
        let delay_ms = queue.map_or(0, |queue| queue.settings().delay_ms);
        let is_known = |group| queue.is_some_and(|q| q.runs.of_group(group).next().is_some());
        let (mut found, mut groups) = (VecDeque::new(), BTreeSet::new());
        let records = (0..).zip(body.records().map_while(Result::ok));
        let own = Some((name.as_str(), Topic::Messages));
        for (position, record) in records.filter(|(_, record)| Topic::read(record.topic) == own) {
            let options = Options::of(record.extras);
            // The search stops at a message with a deduplication id, which may later turn out to be a duplicate.
            if found.len() as u64 == max || options.dedup.is_some() {
                break;
            }
            let group = group_of(record.key);
            let is_first = group == 0 || groups.insert(group) && !is_known(group);
            if is_first && options.delay_ms.unwrap_or(delay_ms) == 0 {
                found.push_back((position, size(&record)));
            }
        }
        Self(found)
    }

    /// Returns the positions of up to `max` messages for one worker.
    pub fn pick(&mut self, max: u32) -> Vec<Ids> {
        let (mut picked, mut bytes) = (Vec::new(), 0);
        for _ in 0..max {
            let Some((position, size)) = self.0.pop_front() else { break };
            Ids(position, 1).add_to(&mut picked);
            bytes += u64::from(size);
            if bytes >= ANSWER_BYTES {
                break;
            }
        }
        picked
    }

    /// Whether no message is left.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
