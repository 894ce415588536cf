//! Example histories for the tests of the invariants. By default, they use consumer 7, partition 0,
//! topic 0 and connection 1. Records are numbered in the order in which they are sent.

use aklight_common::{BrokerId, Offset, PartitionId};

use crate::{
    Event, ObservedRecord, Oracle, ProduceOutcome, ProducerSequence, RecordId, Rule, TimeLimits,
};

pub(crate) const CONVERGE_US: u64 = 1000;
pub(crate) const RETENTION_US: u64 = 500;
const CONSUMER: u32 = 7;

pub(crate) struct HistoryBuilder {
    events: Vec<Event>,
    keys: Vec<u32>,
    equal_ends: bool,
}

/// Returns the record with the id `record`, as a client read it at `offset`. Its key is `record + 1`.
pub(crate) fn observed(offset: u64, record: u64) -> ObservedRecord {
    ObservedRecord {
        partition: PartitionId(0),
        offset: Offset(offset),
        record: RecordId(record),
        key: u32::try_from(record).expect("small") + 1,
        topic: 0,
    }
}

impl HistoryBuilder {
    pub(crate) fn new() -> Self {
        Self {
            events: Vec::new(),
            keys: Vec::new(),
            equal_ends: true,
        }
    }

    pub(crate) fn event(mut self, event: Event) -> Self {
        self.events.push(event);
        self
    }

    fn send(mut self, record: u64, key: u32, idempotent: bool) -> Self {
        if usize::try_from(record).expect("small") == self.keys.len() {
            self.keys.push(key);
        }
        let sequence = idempotent.then_some(ProducerSequence {
            producer: 1,
            sequence: record + 1,
        });
        let record = RecordId(record);
        self.event(Event::Sent {
            record,
            connection: 1,
            key,
            topic: 0,
            sequence,
        })
    }

    pub(crate) fn sent(self, key: u32) -> Self {
        let record = self.keys.len() as u64;
        self.send(record, key, false)
    }

    pub(crate) fn sent_once(self, key: u32) -> Self {
        let record = self.keys.len() as u64;
        self.send(record, key, true)
    }

    pub(crate) fn resent(self, record: u64) -> Self {
        let key = self.key(record);
        self.send(record, key, true)
    }

    fn key(&self, record: u64) -> u32 {
        self.keys
            .get(usize::try_from(record).expect("small"))
            .copied()
            .unwrap_or(0)
    }

    fn completed(self, record: u64, outcome: ProduceOutcome) -> Self {
        self.event(Event::ProduceCompleted {
            record: RecordId(record),
            outcome,
            at_us: 0,
        })
    }

    pub(crate) fn acked(self, record: u64, offset: u64) -> Self {
        self.acked_in(0, record, offset)
    }

    pub(crate) fn acked_in(self, partition: u32, record: u64, offset: u64) -> Self {
        self.completed(
            record,
            ProduceOutcome::Acked(PartitionId(partition), Offset(offset)),
        )
    }

    pub(crate) fn refused(self, record: u64) -> Self {
        self.completed(record, ProduceOutcome::Refused)
    }

    pub(crate) fn unknown(self, record: u64) -> Self {
        self.completed(record, ProduceOutcome::Unknown)
    }

    fn observation(&self, offset: u64, record: u64) -> ObservedRecord {
        ObservedRecord {
            key: self.key(record),
            ..observed(offset, record)
        }
    }

    pub(crate) fn read(self, offset: u64, record: u64) -> Self {
        let observed = self.observation(offset, record);
        self.event(Event::Read(observed))
    }

    pub(crate) fn registered(self, position: u64) -> Self {
        self.register(None, position)
    }

    pub(crate) fn registered_for(self, topics: &[u16], position: u64) -> Self {
        self.register(Some(topics.to_vec()), position)
    }

    fn register(self, topics: Option<Vec<u16>>, position: u64) -> Self {
        let positions = vec![(PartitionId(0), Offset(position))];
        self.event(Event::Registered {
            consumer: CONSUMER,
            topics,
            positions,
        })
    }

    pub(crate) fn delivered(self, offset: u64, record: u64) -> Self {
        let observed = self.observation(offset, record);
        self.event(Event::Delivered {
            consumer: CONSUMER,
            observed,
        })
    }

    pub(crate) fn acking(self, upto: u64) -> Self {
        let partition = PartitionId(0);
        let upto = Offset(upto);
        self.event(Event::Acking {
            consumer: CONSUMER,
            partition,
            upto,
        })
    }

    pub(crate) fn confirmed(self, upto: u64) -> Self {
        let partition = PartitionId(0);
        let offset = Offset(upto);
        self.acking(upto).event(Event::Confirmed {
            consumer: CONSUMER,
            partition,
            upto: offset,
        })
    }

    /// Adds the replica of one broker, which holds these records from offset 0.
    pub(crate) fn replica(mut self, broker: u64, records: &[u64]) -> Self {
        let broker = BrokerId(broker);
        let partition = PartitionId(0);
        self = self.event(Event::ReplicaStart {
            broker,
            partition,
            start: Offset(0),
        });
        for (offset, record) in (0..).zip(records) {
            let observed = self.observation(offset, *record);
            self = self.event(Event::Stored { broker, observed });
        }

        let end = Offset(records.len() as u64);
        self.event(Event::ReplicaEnd {
            broker,
            partition,
            end,
        })
    }

    /// Adds two identical replicas with these records, one for broker 1 and one for broker 2.
    pub(crate) fn replicas(self, records: &[u64]) -> Self {
        self.replica(1, records).replica(2, records)
    }

    /// Sets whether all replicas must end at the same offset. If not, violations of `Rule::ReplicaAgreement` are
    /// ignored.
    pub(crate) fn equal_ends(mut self, equal: bool) -> Self {
        self.equal_ends = equal;
        self
    }
}

/// Passes the events of `history` to the oracle, and asserts that it reports violations of exactly the given `rules`.
pub(crate) fn expect(rules: &[Rule], history: HistoryBuilder) {
    let mut oracle = Oracle::new(TimeLimits {
        converge_us_max: CONVERGE_US,
        retention_us: RETENTION_US,
    });
    for event in &history.events {
        oracle.observe(event);
    }

    let (violations, _) = oracle.finish();
    let mut found: Vec<_> = violations.iter().map(|violation| violation.rule).collect();
    found.sort();
    found.dedup();
    if !history.equal_ends {
        found.retain(|rule| *rule != Rule::ReplicaAgreement);
    }

    let mut rules = rules.to_vec();
    rules.sort();
    assert_eq!(found, rules, "{violations:#?}");
}
