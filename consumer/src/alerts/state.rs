//! The state that a consumer keeps from one run to the next.
//!
//! Invariants: in each partition, the next offset to read (`next_offsets`) is greater than every processed offset
//! (`processed`). The alert events that wait for the broker (`alert_events`) have consecutive sequence numbers in
//! ascending order, and the last one is `next_sequence` minus one.

use std::collections::{BTreeMap, HashMap, VecDeque};

use aklight_common::{Offset, PartitionId, Topic};
use aklight_rules::alert::Alert;
use aklight_rules::container_names::NamedContainer;
use aklight_rules::evaluator::ContainerLabels;
use aklight_rules::silence::Silence;
use aklight_rules::state_machine::AlertInstanceState;
use serde::{Deserialize, Serialize};

use super::notification_log::LoggedAlert;

/// The maximum number of alert events that wait for a broker. At this limit, the consumer evaluates no samples until
/// half of them are stored. They then take a few megabytes of the state file.
///
/// After a crash, the events are resent, so they must fit into the broker's deduplication window. The window is twice
/// this limit, because the limit is checked only before a sample or a tick, which can add one event for each alert
/// instance.
pub(crate) const ALERT_EVENTS_MAX: usize = 4_096;

/// The maximum number of topics whose offsets are listed in the state file. The list is meant for humans who read the
/// file. Without a limit, short-lived topics would fill the file. The topics that were least
/// recently written are evicted first.
pub(crate) const TOPICS_MAX: usize = 10_000;

/// A record of an alert's change, kept until the broker has stored it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlertEvent {
    /// The producer sequence number, by which the broker deduplicates retries.
    pub sequence: u64,
    /// The topic of the record.
    pub topic: String,
    /// The payload of the record: JSON text.
    pub payload: String,
}

/// The state of an alert instance, as the state file holds it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct AlertState {
    pub rule: String,
    pub topic: String,
    #[serde(flatten)]
    pub state: AlertInstanceState,
}

/// The complete state that a consumer keeps between runs.
#[derive(Debug, Clone, PartialEq)]
pub struct ConsumerState {
    /// The id of the consumer.
    pub(crate) consumer: String,
    /// The producer id under which this consumer stores alert events. Each new state file gets a new id, because the
    /// sequence numbers start at 1 again. Under the old id, the broker would treat the new records as duplicates.
    pub(crate) producer: String,
    /// The sequence number of the next alert event.
    pub next_sequence: u64,
    pub(crate) next_notification_id: u64,
    /// The next offset to be processed, for each partition.
    pub(crate) next_offsets: BTreeMap<PartitionId, Offset>,
    /// The last offset that was processed, for each topic and partition.
    pub(crate) processed: HashMap<(Topic, PartitionId), Offset>,
    /// The container labels that define alert rules.
    pub(crate) labels: Vec<ContainerLabels>,
    /// The last known name of each container.
    pub(crate) names: Vec<NamedContainer>,
    /// The state of each alert instance.
    pub(crate) alert_states: Vec<AlertState>,
    /// When the job of each heartbeat had last failed at the last poll, in Unix milliseconds, or 0.
    pub(crate) job_failures_ms: BTreeMap<String, u64>,
    pub(crate) silences: Vec<Silence>,
    /// The alerts that the console has yet to show.
    pub(crate) unprinted: Vec<Alert>,
    pub(crate) notification_log: Vec<LoggedAlert>,
    /// The alert events that the broker has not stored yet.
    pub alert_events: VecDeque<AlertEvent>,
}

impl ConsumerState {
    /// Creates the state of a consumer that has processed no record. The consumer writes its alert events under a
    /// producer id that contains `now_ms`, so each new state file has a new producer id.
    #[must_use]
    pub fn new(consumer: &str, now_ms: u64) -> Self {
        // The consumer's name is shortened so that the producer id, with the timestamp, stays within its limit of 128
        // bytes.
        let prefix: String = consumer.chars().take(24).collect();
        Self {
            consumer: consumer.to_owned(),
            producer: format!("{prefix}.alerts.{now_ms}"),
            next_sequence: 1,
            next_notification_id: 1,
            next_offsets: BTreeMap::new(),
            processed: HashMap::new(),
            labels: Vec::new(),
            names: Vec::new(),
            alert_states: Vec::new(),
            job_failures_ms: BTreeMap::new(),
            silences: Vec::new(),
            unprinted: Vec::new(),
            notification_log: Vec::new(),
            alert_events: VecDeque::new(),
        }
    }

    /// Returns when this state was created, in Unix milliseconds, which is a part of the producer id.
    pub(crate) fn created_ms(&self) -> Option<u64> {
        self.producer.rsplit('.').next()?.parse().ok()
    }

    pub(crate) fn has_processed(&self, partition: PartitionId, offset: Offset) -> bool {
        self.next_offsets
            .get(&partition)
            .is_some_and(|next| offset < *next)
    }

    pub(crate) fn mark_processed(&mut self, topic: &Topic, partition: PartitionId, offset: Offset) {
        debug_assert!(
            !self.has_processed(partition, offset),
            "p{partition}@{offset} twice"
        );
        self.next_offsets.insert(partition, offset.next());
        self.processed.insert((topic.clone(), partition), offset);
        if self.processed.len() > TOPICS_MAX {
            self.evict_stale_topics();
        }
    }

    /// Evicts the half of `processed` that lags furthest behind the read positions.
    fn evict_stale_topics(&mut self) {
        let lag = |partition: &PartitionId, offset: &Offset| {
            self.next_offsets
                .get(partition)
                .map_or(u64::MAX, |next| next.0 - offset.0)
        };
        let mut lags: Vec<_> = self
            .processed
            .iter()
            .map(|((_, partition), offset)| lag(partition, offset))
            .collect();
        let (_, max_lag, _) = lags.select_nth_unstable(TOPICS_MAX / 2);
        self.processed
            .retain(|(_, partition), offset| lag(partition, offset) < *max_lag);
    }

    /// Sets the read position of a partition to `offset`. This is needed when the partition's log was
    /// replaced, for example after the broker's data was deleted, or when its stream was deleted.
    pub(crate) fn reset_partition(&mut self, partition: PartitionId, offset: Offset) {
        match offset {
            Offset(0) => self.next_offsets.remove(&partition),
            _ => self.next_offsets.insert(partition, offset),
        };
        self.processed.retain(|(_, other), _| *other != partition);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With a new state file, sequence numbers begin with 1 again, so the consumer needs a new producer id. Under the
    /// old id, the broker would treat the new records as duplicates and not store them.
    #[test]
    fn a_new_state_has_a_unique_and_valid_producer_id() {
        let one = ConsumerState::new("c", 5);
        let two = ConsumerState::new("c", 6);
        assert_ne!(one.producer, two.producer);
        let long = ConsumerState::new(&"é".repeat(64), u64::MAX).producer;
        aklight_protocol::wire::command::check_client_id(long.as_bytes()).expect("an id");
    }

    #[test]
    fn short_lived_topics_do_not_fill_the_file() {
        let mut state = ConsumerState::new("c", 5);
        let topic = |n: u64| Topic::new(&format!("metrics/docker/run{n}/cpu")).expect("a topic");
        for n in 0..25_000 {
            state.mark_processed(&topic(n), PartitionId(0), Offset(2 * n));
            // The test keeps using topic 0, to check that the oldest topic is not evicted while it is in use.
            state.mark_processed(&topic(0), PartitionId(0), Offset(2 * n + 1));
        }

        assert!((TOPICS_MAX / 2..=TOPICS_MAX).contains(&state.processed.len()));
        let listed = |n: u64| state.processed.contains_key(&(topic(n), PartitionId(0)));
        assert!(listed(0) && listed(24_999) && listed(20_000) && !listed(1) && !listed(10_000));
        assert!(
            state.has_processed(PartitionId(0), Offset(20_001)),
            "also for unlisted topics"
        );
    }

    #[test]
    fn resetting_a_partition_removes_its_topics() {
        let mut state = ConsumerState::new("c", 5);
        let topic = Topic::new("a/b").expect("a topic");
        for partition in [PartitionId(0), PartitionId(1)] {
            state.mark_processed(&topic, partition, Offset(9));
            assert!(state.has_processed(partition, Offset(9)));
            assert!(!state.has_processed(partition, Offset(10)));
        }

        state.reset_partition(PartitionId(0), Offset(2));
        assert!(!state.has_processed(PartitionId(0), Offset(2)));
        assert_eq!(
            state.processed.keys().map(|(_, p)| p.0).collect::<Vec<_>>(),
            [1]
        );
    }
}
