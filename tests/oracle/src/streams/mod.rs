//! Checks a workload in which streams are created, changed, compacted and deleted.
//!
//! The invariants in `invariants` assume that a key stays in one partition, and that offsets have no gaps. Neither
//! holds here, so this workload has an oracle of its own. It relies on one rule: a producer repeats a record with
//! PRODUCE_ONCE until it is acknowledged, and only then sends the next record of the same topic and key. The records of
//! a key thus have a known order, which is that of their ids.
//!
//! A request whose result is unknown may take effect at any later time. So a record counts as deleted as soon as its
//! deletion is requested. A deleted stream also loses its sequence numbers, so its records may be stored again.

mod event;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use aklight_common::{BrokerId, Offset, PartitionId, Pattern};
pub use event::{RecordKind, StoredRecord, StreamEvent};

use crate::violation::Violations;
use crate::{RecordCounts, RecordId, Rule, Violation};

type Position = (PartitionId, Offset);

/// A topic and a key.
type TopicKey = (String, String);

#[derive(Debug)]
struct SentRecord {
    key: TopicKey,
    kind: RecordKind,
    sent_us: u64,
    /// The position and the time of the first acknowledgement.
    acked: Option<(Position, u64)>,
    /// Every position at which the record was acknowledged or read.
    positions: Vec<Position>,
    last_error: Option<String>,
}

#[derive(Debug)]
struct ConsumerState {
    pattern: Pattern,
    /// For each key, the records after the newest one that the consumer has received.
    undelivered: BTreeMap<TopicKey, VecDeque<RecordId>>,
}

/// Checks a history of [`StreamEvent`]s against the guarantees of streams.
#[derive(Debug, Default)]
pub struct StreamOracle {
    records: BTreeMap<RecordId, SentRecord>,
    by_key: BTreeMap<TopicKey, Vec<RecordId>>,
    by_position: BTreeMap<Position, RecordId>,
    consumers: BTreeMap<u32, ConsumerState>,
    /// The stream of each partition that was listed.
    streams: BTreeMap<PartitionId, String>,
    /// The streams whose deletion was requested.
    deleting: BTreeSet<String>,
    deleting_before: BTreeMap<PartitionId, Offset>,
    /// The time at which the deletion of a partition's stream returned.
    deleted_us: BTreeMap<PartitionId, u64>,
    counts: RecordCounts,
    /// Each read finds a lost record again, but it is reported only once.
    reported: BTreeSet<(Rule, RecordId)>,
    violations: Violations,
}

fn seconds(us: u64) -> String {
    format!("{:.3} s", us as f64 / 1e6)
}

impl StreamOracle {
    /// Processes the next event. `at_us` is its time on the test harness's monotonic clock.
    pub fn observe(&mut self, at_us: u64, event: &StreamEvent) {
        match event {
            StreamEvent::Subscribed { consumer, pattern } => {
                let state = ConsumerState {
                    pattern: pattern.clone(),
                    undelivered: BTreeMap::new(),
                };
                self.consumers.insert(*consumer, state);
            }
            StreamEvent::Sent {
                record,
                topic,
                key,
                kind,
            } => {
                self.add_record(*record, (topic.clone(), key.clone()), *kind, at_us);
            }
            StreamEvent::Acked { record, position } => self.check_ack(*record, *position, at_us),
            StreamEvent::Failed { record, reason } => {
                self.counts.unknown += 1;
                if let Some(sent) = self.records.get_mut(record) {
                    sent.last_error = Some(reason.clone());
                }
            }
            StreamEvent::Delivered {
                consumer,
                broker,
                stored,
            } => {
                let observer = format!(
                    "consumer {consumer} at broker {broker}, at {},",
                    seconds(at_us)
                );
                self.check_delivery(*consumer, stored, &observer);
            }
            StreamEvent::Listed { stream, partitions } => {
                self.streams
                    .extend(partitions.iter().map(|id| (*id, stream.clone())));
            }
            StreamEvent::DeletingRecords { partition, before } => {
                let highest = self.deleting_before.entry(*partition).or_default();
                *highest = (*highest).max(*before);
            }
            StreamEvent::Deleting { stream } => {
                self.deleting.insert(stream.clone());
            }
            StreamEvent::Deleted { partitions } => {
                self.deleted_us
                    .extend(partitions.iter().map(|id| (*id, at_us)));
            }
            StreamEvent::Read {
                broker,
                started_us,
                records,
            } => {
                self.check_read(*broker, *started_us, records);
            }
        }
    }

    /// Returns how many records were sent, acknowledged and read so far.
    #[must_use]
    pub const fn counts(&self) -> RecordCounts {
        self.counts
    }

    /// Returns the violations found so far.
    #[must_use]
    pub fn violations(&self) -> &[Violation] {
        &self.violations.list
    }

    /// Describes a record that is not acknowledged yet, if there is one.
    #[must_use]
    pub fn unacknowledged(&self) -> Option<String> {
        let (id, _) = self.records.iter().find(|(_, sent)| sent.acked.is_none())?;
        Some(format!("the acknowledgement of {}", self.describe(*id)))
    }

    /// Describes an acknowledged record that a consumer has yet to receive, if there is one.
    #[must_use]
    pub fn undelivered(&self) -> Option<String> {
        self.consumers.iter().find_map(|(consumer, state)| {
            let id = state
                .undelivered
                .values()
                .flatten()
                .find(|id| self.must_exist(**id))?;
            Some(format!(
                "the delivery to consumer {consumer} of {}",
                self.describe(*id)
            ))
        })
    }

    /// Runs the final check. Returns the violations, and the number of further ones that did not fit into the list.
    #[must_use]
    pub fn finish(mut self) -> (Vec<Violation>, u64) {
        if let Some(text) = self.undelivered() {
            self.violations.add(
                Rule::AtLeastOnce,
                format!("the run has ended without {text}"),
            );
        }
        (self.violations.list, self.violations.omitted)
    }

    fn add_record(&mut self, id: RecordId, key: TopicKey, kind: RecordKind, sent_us: u64) {
        self.counts.sent += 1;
        for consumer in self
            .consumers
            .values_mut()
            .filter(|consumer| consumer.pattern.matches(&key.0))
        {
            consumer
                .undelivered
                .entry(key.clone())
                .or_default()
                .push_back(id);
        }

        self.by_key.entry(key.clone()).or_default().push(id);
        let sent = SentRecord {
            key,
            kind,
            sent_us,
            acked: None,
            positions: Vec::new(),
            last_error: None,
        };
        self.records.insert(id, sent);
    }

    /// Whether the deletion of a partition's stream was requested. A partition that was never listed may belong to any
    /// stream.
    fn is_deleting(&self, partition: PartitionId) -> bool {
        match self.streams.get(&partition) {
            Some(stream) => self.deleting.contains(stream),
            None => !self.deleting.is_empty(),
        }
    }

    /// Whether a record is acknowledged, and no request may have deleted it.
    fn must_exist(&self, id: RecordId) -> bool {
        self.records[&id]
            .acked
            .is_some_and(|((partition, offset), _)| {
                !self.is_deleting(partition)
                    && self
                        .deleting_before
                        .get(&partition)
                        .is_none_or(|before| offset >= *before)
            })
    }

    fn check_ack(&mut self, id: RecordId, position: Position, at_us: u64) {
        let Some(sent) = self.records.get_mut(&id) else {
            return;
        };
        if sent.acked.is_none() {
            self.counts.acked += 1;
            sent.acked = Some((position, at_us));
        }

        let deleted_us = self
            .deleted_us
            .get(&position.0)
            .copied()
            .filter(|us| *us < sent.sent_us);
        self.check_position(id, position, &format!("a producer, at {},", seconds(at_us)));

        if let Some(deleted_us) = deleted_us {
            let text = format!(
                "the deletion of the stream of partition {} returned at {}, but the partition acknowledged",
                position.0,
                seconds(deleted_us)
            );
            self.report(Rule::Durability, id, &text);
        }
    }

    /// Checks a record that a client has read. Returns whether it was sent.
    fn check_record(&mut self, stored: &StoredRecord, observer: &str) -> bool {
        let sent = self.records.get(&stored.record);
        let was_sent =
            sent.is_some_and(|sent| sent.key.0 == stored.topic && sent.key.1 == stored.key);
        if was_sent {
            self.check_position(stored.record, stored.position, observer);
        } else {
            let text = format!("{observer} finds {stored:?}, which differs from");
            self.report(Rule::NoPhantomRecords, stored.record, &text);
        }
        was_sent
    }

    fn check_position(&mut self, id: RecordId, position: Position, observer: &str) {
        let positions = &self.records[&id].positions;
        if positions.contains(&position) {
            return;
        }

        let is_duplicate = !self.is_deleting(position.0)
            && positions
                .iter()
                .any(|(partition, _)| !self.is_deleting(*partition));
        self.records
            .entry(id)
            .and_modify(|sent| sent.positions.push(position));
        if is_duplicate {
            self.report(
                Rule::NoDuplicates,
                id,
                &format!("{observer} finds another position of"),
            );
        }

        let previous = *self.by_position.entry(position).or_insert(id);
        if previous != id {
            let text = format!("in place of {}, {observer} finds", self.describe(previous));
            self.report(Rule::Immutability, id, &text);
        }
    }

    /// Checks that the consumer has already received the earlier records of the key. A record may be delivered again.
    fn check_delivery(&mut self, consumer: u32, stored: &StoredRecord, observer: &str) {
        self.counts.delivered += 1;
        if !self.check_record(stored, observer) {
            return;
        }

        let key = &self.records[&stored.record].key;
        let state = self.consumers.get_mut(&consumer);
        let Some(undelivered) = state.and_then(|state| state.undelivered.get_mut(key)) else {
            return;
        };
        let count = undelivered.partition_point(|id| *id <= stored.record);
        let passed: Vec<_> = undelivered.drain(..count).collect();
        let skipped = passed
            .into_iter()
            .find(|id| *id != stored.record && self.must_exist(*id));
        if let Some(skipped) = skipped {
            let text = format!(
                "{observer} receives {} before",
                self.describe(stored.record)
            );
            self.report(Rule::DeliveryOrder, skipped, &text);
        }
    }

    /// Checks that a read of all partitions has the records that were acknowledged before it began.
    fn check_read(&mut self, broker: BrokerId, started_us: u64, records: &[StoredRecord]) {
        self.counts.read += records.len() as u64;
        let observer = format!("a read at broker {broker}, from {},", seconds(started_us));
        let mut read_records = BTreeSet::new();
        for stored in records {
            if self.check_record(stored, &observer) {
                read_records.insert(stored.record);
            }
        }

        let mut violations = Vec::new();
        for ids in self.by_key.values() {
            let kind = |id: RecordId| self.records[&id].kind;
            let is_acked = |id: &RecordId| {
                self.records[id]
                    .acked
                    .is_some_and(|(_, us)| us < started_us)
            };
            let Some(last) = ids.iter().copied().rfind(is_acked) else {
                continue;
            };

            let lacks = |id: RecordId| (Rule::Durability, id, format!("{observer} lacks"));
            if kind(last) == RecordKind::Plain {
                let is_lost = |id: &RecordId| {
                    *id <= last && !read_records.contains(id) && self.must_exist(*id)
                };
                violations.extend(ids.iter().copied().filter(is_lost).map(lacks));
                continue;
            }

            let may_be_absent = ids
                .iter()
                .any(|id| *id >= last && kind(*id) == RecordKind::Tombstone);
            match ids.iter().copied().rfind(|id| read_records.contains(id)) {
                Some(newest) if newest >= last => {}
                Some(newest) if kind(newest) == RecordKind::Value => {
                    let is_deleted = kind(last) == RecordKind::Tombstone;
                    let rule = if is_deleted {
                        Rule::Tombstones
                    } else {
                        Rule::Durability
                    };
                    let text = format!("{observer} finds {}, but not", self.describe(newest));
                    violations.push((rule, last, text));
                }
                _ if may_be_absent => {}
                _ => violations.push(lacks(last)),
            }
        }

        for (rule, id, text) in violations {
            self.report(rule, id, &text);
        }
    }

    /// Adds a violation, whose text is `text` followed by the description of a record.
    fn report(&mut self, rule: Rule, id: RecordId, text: &str) {
        if self.reported.insert((rule, id)) {
            let text = format!("{text} {}", self.describe(id));
            self.violations.add(rule, text);
        }
    }

    fn describe(&self, id: RecordId) -> String {
        let Some(sent) = self.records.get(&id) else {
            return format!("{id} (never sent)");
        };
        let SentRecord {
            key: (topic, key),
            kind,
            ..
        } = sent;
        let mut facts = vec![format!(
            "{kind:?} {topic} {key}, sent at {}",
            seconds(sent.sent_us)
        )];
        if let Some(error) = &sent.last_error {
            facts.push(format!("last error: {error}"));
        }
        if let Some(((partition, offset), us)) = sent.acked {
            let time = seconds(us);
            facts.push(format!("acknowledged as {partition}:{offset} at {time}"));
        }
        facts.extend(sent.positions.iter().map(|(partition, offset)| {
            let stream = self
                .streams
                .get(partition)
                .map_or("an unlisted stream", String::as_str);
            format!("offset {offset} of partition {partition} in {stream}")
        }));
        format!("{id} ({})", facts.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use RecordKind::{Plain, Tombstone, Value};

    /// The partition of the stream `old`, and that of the stream `new`.
    const OLD: u32 = 0;
    const NEW: u32 = 4;

    fn stored((record, partition, offset): (u64, u32, u64)) -> StoredRecord {
        let position = (PartitionId(partition), Offset(offset));
        StoredRecord {
            record: RecordId(record),
            topic: "t".into(),
            key: "k".into(),
            position,
        }
    }

    fn sent(record: u64, kind: RecordKind) -> StreamEvent {
        StreamEvent::Sent {
            record: RecordId(record),
            topic: "t".into(),
            key: "k".into(),
            kind,
        }
    }

    fn acked(record: u64, partition: u32, offset: u64) -> StreamEvent {
        let position = (PartitionId(partition), Offset(offset));
        StreamEvent::Acked {
            record: RecordId(record),
            position,
        }
    }

    fn delivered(record: (u64, u32, u64)) -> StreamEvent {
        StreamEvent::Delivered {
            consumer: 1,
            broker: BrokerId(1),
            stored: stored(record),
        }
    }

    fn read(records: &[(u64, u32, u64)]) -> StreamEvent {
        let records = records.iter().copied().map(stored).collect();
        StreamEvent::Read {
            broker: BrokerId(1),
            started_us: u64::MAX,
            records,
        }
    }

    fn deleting(stream: &str) -> StreamEvent {
        StreamEvent::Deleting {
            stream: stream.to_owned(),
        }
    }

    /// Returns the rules that `first` followed by `rest` violates. The time of an event is its index.
    fn violated(first: &[StreamEvent], rest: &[StreamEvent]) -> Vec<Rule> {
        let listed = [("old", OLD), ("new", NEW)].map(|(stream, id)| StreamEvent::Listed {
            stream: stream.to_owned(),
            partitions: vec![PartitionId(id)],
        });
        let mut oracle = StreamOracle::default();
        for (at_us, event) in (0..).zip(listed.iter().chain(first).chain(rest)) {
            oracle.observe(at_us, event);
        }

        oracle
            .finish()
            .0
            .iter()
            .map(|violation| violation.rule)
            .collect()
    }

    #[test]
    fn only_a_request_may_delete_a_record() {
        let history = [sent(0, Plain), acked(0, NEW, 5)];
        let before = |offset| StreamEvent::DeletingRecords {
            partition: PartitionId(NEW),
            before: Offset(offset),
        };
        assert_eq!(violated(&history, &[read(&[(0, NEW, 5)])]), []);
        assert_eq!(violated(&history, &[deleting("new"), read(&[])]), []);
        assert_eq!(violated(&history, &[before(6), read(&[])]), []);
        assert_eq!(
            violated(&history, &[before(5), read(&[])]),
            [Rule::Durability]
        );
        assert_eq!(
            violated(&history, &[deleting("old"), read(&[])]),
            [Rule::Durability]
        );
    }

    #[test]
    fn a_deleted_stream_acknowledges_no_later_record() {
        let deleted = || StreamEvent::Deleted {
            partitions: vec![PartitionId(NEW)],
        };
        let history = [deleting("new")];
        assert_eq!(
            violated(&history, &[sent(0, Plain), deleted(), acked(0, NEW, 0)]),
            []
        );
        let late = [deleted(), sent(0, Plain), acked(0, NEW, 0)];
        assert_eq!(violated(&history, &late), [Rule::Durability]);
    }

    #[test]
    fn a_record_is_stored_again_only_if_its_stream_is_deleted() {
        let history = [sent(0, Plain), acked(0, NEW, 0)];
        assert_eq!(
            violated(&history, &[acked(0, OLD, 0)]),
            [Rule::NoDuplicates]
        );
        assert_eq!(
            violated(&history, &[read(&[(0, NEW, 1)])]),
            [Rule::NoDuplicates]
        );
        assert_eq!(violated(&history, &[deleting("new"), acked(0, OLD, 0)]), []);
    }

    #[test]
    fn a_consumer_receives_the_records_of_a_key_in_order() {
        let subscribed = StreamEvent::Subscribed {
            consumer: 1,
            pattern: Pattern::all(),
        };
        let history = [
            subscribed,
            sent(0, Plain),
            acked(0, OLD, 0),
            sent(1, Plain),
            acked(1, NEW, 0),
        ];

        let first = || delivered((0, OLD, 0));
        let second = || delivered((1, NEW, 0));
        assert_eq!(violated(&history, &[first(), second(), first()]), []);
        assert_eq!(
            violated(&history, &[second(), first()]),
            [Rule::DeliveryOrder]
        );
        assert_eq!(violated(&history, &[deleting("old"), second()]), []);
        assert_eq!(violated(&history, &[first()]), [Rule::AtLeastOnce]);
    }

    #[test]
    fn compaction_keeps_the_newest_value_of_a_key() {
        let history = [
            sent(0, Value),
            acked(0, NEW, 0),
            sent(1, Value),
            acked(1, NEW, 1),
        ];
        assert_eq!(violated(&history, &[read(&[(1, NEW, 1)])]), []);
        assert_eq!(
            violated(&history, &[sent(2, Value), read(&[(2, NEW, 2)])]),
            []
        );
        assert_eq!(violated(&history, &[sent(2, Tombstone), read(&[])]), []);
        assert_eq!(
            violated(&history, &[read(&[(0, NEW, 0)])]),
            [Rule::Durability]
        );
        assert_eq!(violated(&history, &[read(&[])]), [Rule::Durability]);
    }

    #[test]
    fn a_deleted_key_does_not_reappear() {
        let history = [
            sent(0, Value),
            acked(0, NEW, 0),
            sent(1, Tombstone),
            acked(1, NEW, 1),
        ];
        assert_eq!(
            violated(&history, &[read(&[(0, NEW, 0), (1, NEW, 1)]), read(&[])]),
            []
        );
        assert_eq!(
            violated(&history, &[read(&[(0, NEW, 0)])]),
            [Rule::Tombstones]
        );
    }

    #[test]
    fn every_kind_of_record_carries_its_id() {
        for kind in [Plain, Value, Tombstone] {
            let (payload, attributes) = kind.encode(RecordId(7));
            let expected = stored((7, NEW, 0));
            let decoded =
                StoredRecord::decode(expected.position, b"t", b"k", &payload, attributes.get());
            assert_eq!(decoded, expected);
            assert_eq!(attributes.get().has_null_payload(), kind == Tombstone);
        }
    }
}
