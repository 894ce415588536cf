//! Collects the observations of all clients, and passes them to the oracle, which finds lost, changed and duplicated
//! records. Also provides the counts for the report at the end.
//!
//! All clients share one [`HistoryRecorder`]. It numbers records in the order in which they are first sent. All
//! its methods take the same lock, so a cause at one client is always reported before its effect at
//! another client.
//!
//! Each record identifies itself: its topic is `chaos/<run>/even|odd/<topic>`, its key is `k<number>` or empty,
//! and its payload is the number of the record. Any other record does not belong to this run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use aklight_common::clock::SharedClock;
use aklight_common::{BrokerId, PartitionId, Term};
use aklight_oracle::{
    Event, ObservedRecord, Oracle, ProduceOutcome, ProducerSequence, QueueCounts, RecordCounts,
    RecordId, StreamEvent, StreamOracle, TimeLimits, Violation,
};
use aklight_protocol::wire::Reply;
use aklight_workloads::{EventRecorder, parse_key};

/// The number of topics to which records are sent. Each consumer reads either all topics, or only the even-numbered
/// ones, or only the odd-numbered ones.
pub const TOPICS: u16 = 16;

/// The maximum time, in seconds, that the cluster may take to recover after the last fault. By then, the cluster must
/// serve all clients, and all brokers must hold the same records. The time allows for an election or two and a restart
/// of every broker. It also allows for a client's timeout (10 s) and its wait between attempts (5 s).
pub const CONVERGENCE_TIMEOUT_S: u64 = 60;

/// How long brokers keep records. They run with the default of `--retention`, which is seven days.
pub const RETENTION_US: u64 = 7 * 24 * 3600 * 1_000_000;

const LIMITS: TimeLimits = TimeLimits {
    converge_us_max: CONVERGENCE_TIMEOUT_S * 1_000_000,
    retention_us: RETENTION_US,
};

/// Placeholders for the key number and the topic number. They are reported for a record that does not
/// belong to this run.
const FOREIGN_KEY: u32 = u32::MAX;
const FOREIGN_TOPIC: u16 = u16::MAX;

/// The topics that a consumer follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TopicSubset {
    All,
    Even,
    Odd,
}

impl TopicSubset {
    /// Returns the index of each topic in this set.
    pub fn numbers(self) -> Vec<u16> {
        (0..TOPICS).filter(|topic| self.contains(*topic)).collect()
    }

    fn contains(self, topic: u16) -> bool {
        match self {
            Self::All => true,
            Self::Even => topic.is_multiple_of(2),
            Self::Odd => !topic.is_multiple_of(2),
        }
    }
}

/// The longest time in which no producer received an ACK.
#[derive(Debug, Clone, Copy, Default)]
pub struct AckGap {
    /// The length of the time without an ACK, in microseconds.
    pub longest_us: u64,
    /// The time of the ACK that ended the longest period without ACKs, in microseconds on the chaos run's clock.
    pub ended_us: u64,
}

/// What went wrong in a run.
pub struct RunFindings {
    /// The errors that were reported with [`HistoryRecorder::record_error`].
    pub errors: Vec<String>,
    /// The first violations that the oracles found.
    pub violations: Vec<Violation>,
    /// The number of further violations.
    pub omitted: u64,
}

/// Records the history of a run for the oracle.
pub struct HistoryRecorder {
    run_id: String,
    clock: SharedClock,
    state: Mutex<RecorderState>,
}

struct RecorderState {
    oracle: Oracle,
    streams: StreamOracle,
    /// The partitions that have acknowledged a record that was reported to `oracle`.
    partitions: BTreeSet<PartitionId>,
    next_record: u64,
    next_connection: u32,
    next_request_id: u64,
    last_ack_us: Option<u64>,
    ack_gap: AckGap,
    /// The latest observed term of each partition and of the metadata. A term begins with the election of a leader.
    terms: BTreeMap<u32, Term>,
    elections: u64,
    /// Errors that cannot be found by comparing records, such as a broker that exited unexpectedly.
    errors: Vec<String>,
}

impl HistoryRecorder {
    /// Creates an empty collector of observations. The name `run_id` distinguishes this run's records from all others.
    pub fn new(run_id: &str, clock: SharedClock) -> Self {
        let state = RecorderState {
            oracle: Oracle::new(LIMITS),
            streams: StreamOracle::default(),
            partitions: BTreeSet::new(),
            next_record: 0,
            next_connection: 0,
            next_request_id: 0,
            last_ack_us: None,
            ack_gap: AckGap::default(),
            terms: BTreeMap::new(),
            elections: 0,
            errors: Vec::new(),
        };
        Self {
            run_id: run_id.to_owned(),
            clock,
            state: Mutex::new(state),
        }
    }

    fn state(&self) -> MutexGuard<'_, RecorderState> {
        // A poisoned lock is used anyway, because the history up to the panic is valid, and the panic ends the
        // run.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a partition has acknowledged a record on one of the run's numbered topics.
    pub fn has_records_in(&self, partition: PartitionId) -> bool {
        self.state().partitions.contains(&partition)
    }

    /// Returns the name of the topic with this number.
    pub fn topic(&self, topic: u16) -> String {
        let parity = if topic.is_multiple_of(2) {
            "even"
        } else {
            "odd"
        };
        format!("chaos/{}/{parity}/{topic}", self.run_id)
    }

    /// Returns the pattern to which a consumer subscribes.
    pub fn pattern(&self, topics: TopicSubset) -> String {
        let run_id = &self.run_id;
        match topics {
            TopicSubset::All => format!("chaos/{run_id}/#"),
            TopicSubset::Even => format!("chaos/{run_id}/even/+"),
            TopicSubset::Odd => format!("chaos/{run_id}/odd/+"),
        }
    }

    /// Reports that a broker is about to be queried for the end offsets of the partitions. Returns an id for this
    /// request.
    pub fn record_end_offsets_request(&self) -> u64 {
        let mut state = self.state();
        let request_id = state.next_request_id;
        state.next_request_id += 1;
        state
            .oracle
            .observe(&Event::EndOffsetsRequested { request_id });
        request_id
    }

    /// Reports that `broker` leads a Raft group (a partition or the metadata) in `term`. Returns true if the term is
    /// new.
    pub fn record_leader(&self, group: u32, term: Term, broker: BrokerId) -> bool {
        let mut state = self.state();
        state.oracle.observe(&Event::LeaderObserved {
            group,
            term,
            broker,
        });

        let before = state.terms.get(&group).copied();
        let is_new = before < Some(term);
        if is_new {
            state.terms.insert(group, term);
        }

        // The first leader of a group is not counted, because it was elected before the first fault.
        if is_new && before.is_some() {
            state.elections += 1;
        }
        is_new
    }

    pub fn elections(&self) -> u64 {
        self.state().elections
    }

    /// Adds an error that cannot be found by comparing records, such as a broker that exited unexpectedly.
    pub fn record_error(&self, text: String) {
        self.state().errors.push(text);
    }

    /// Like [`Self::record_error`], for an error that recurs with each retry.
    pub fn record_error_once(&self, text: String) {
        let mut state = self.state();
        if !state.errors.contains(&text) {
            state.errors.push(text);
        }
    }

    /// Returns the counts so far, and the longest time without an ACK.
    pub fn counts(&self) -> (RecordCounts, AckGap) {
        let state = self.state();
        (state.oracle.counts(), state.ack_gap)
    }

    /// Ends the observation. Nothing may be reported afterwards.
    pub fn finish(&self) -> RunFindings {
        let mut state = self.state();
        let oracle = std::mem::replace(&mut state.oracle, Oracle::new(LIMITS));
        let errors = std::mem::take(&mut state.errors);
        let (in_streams, omitted_in_streams) = std::mem::take(&mut state.streams).finish();
        drop(state);
        let (mut violations, omitted) = oracle.finish();
        violations.extend(in_streams);
        RunFindings {
            errors,
            violations,
            omitted: omitted + omitted_in_streams,
        }
    }

    /// Returns the record in a MESSAGE line, or `None` for any other line.
    pub fn parse_record(&self, reply: &Reply<'_>) -> Option<ObservedRecord> {
        let Reply::Message {
            topic,
            offset,
            partition,
            key,
            payload,
            ..
        } = reply
        else {
            return None;
        };

        let partition = *partition;
        let offset = *offset;
        if let Some(topic) = self.topic_number(topic)
            && let Some(key) = parse_key(key)
            && let Ok(payload) = str::from_utf8(payload)
            && let Ok(number) = payload.parse()
        {
            return Some(ObservedRecord {
                partition,
                offset,
                record: RecordId(number),
                key,
                topic,
            });
        }

        let record = RecordId::foreign(digest(&[topic.as_bytes(), key, payload]));
        Some(ObservedRecord {
            partition,
            offset,
            record,
            key: FOREIGN_KEY,
            topic: FOREIGN_TOPIC,
        })
    }

    fn topic_number(&self, topic: &str) -> Option<u16> {
        let rest = topic
            .strip_prefix("chaos/")?
            .strip_prefix(&self.run_id)?
            .strip_prefix('/')?;
        rest.split_once('/')?
            .1
            .parse()
            .ok()
            .filter(|topic| *topic < TOPICS)
    }
}

impl EventRecorder for HistoryRecorder {
    fn observe(&self, event: &Event) {
        self.state().oracle.observe(event);
    }

    fn stream(&self, event: &StreamEvent) {
        self.state()
            .streams
            .observe(self.clock.monotonic_us(), event);
    }

    fn with_streams<T>(&self, inspect: impl FnOnce(&StreamOracle) -> T) -> T {
        inspect(&self.state().streams)
    }

    fn next_connection_id(&self) -> u32 {
        let mut state = self.state();
        state.next_connection += 1;
        state.next_connection
    }

    fn now_us(&self) -> u64 {
        self.clock.monotonic_us()
    }

    fn send(
        &self,
        connection: u32,
        key: u32,
        topic: u16,
        sequence: Option<ProducerSequence>,
    ) -> RecordId {
        let mut state = self.state();
        let record = RecordId(state.next_record);
        state.next_record += 1;
        state.oracle.observe(&Event::Sent {
            record,
            connection,
            key,
            topic,
            sequence,
        });
        record
    }

    fn complete(&self, record: RecordId, outcome: ProduceOutcome) {
        let at_us = self.clock.monotonic_us();
        let mut state = self.state();
        state.oracle.observe(&Event::ProduceCompleted {
            record,
            outcome,
            at_us,
        });

        if let ProduceOutcome::Acked(partition, _) = outcome {
            state.partitions.insert(partition);
            let since_us = state
                .last_ack_us
                .map_or(0, |last_us| at_us.saturating_sub(last_us));
            if since_us > state.ack_gap.longest_us {
                state.ack_gap = AckGap {
                    longest_us: since_us,
                    ended_us: at_us,
                };
            }
            state.last_ack_us = Some(at_us);
        }
    }

    fn queue_counts(&self) -> QueueCounts {
        self.state().oracle.queue_counts()
    }
}

/// Returns the FNV-1a hash of the fields, with a separator after each. The hash is enough to detect that a record has
/// changed.
fn digest(fields: &[&[u8]]) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0100_0000_01b3;
    let bytes = fields
        .iter()
        .flat_map(|field| field.iter().copied().chain(*b"|"));
    bytes.fold(OFFSET_BASIS, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(PRIME)
    })
}

#[cfg(test)]
mod tests {
    use aklight_common::clock::{ManualClock, SystemClock};
    use aklight_common::{Offset, PartitionId, Pattern};

    use super::*;

    fn message<'a>(topic: &'a str, key: &'a [u8], payload: &'a [u8]) -> Reply<'a> {
        let key = key.into();
        let payload = payload.into();
        let offset = Offset(4);
        let partition = PartitionId(1);
        let attributes = Default::default();
        Reply::Message {
            topic,
            offset,
            partition,
            key,
            payload,
            attributes,
        }
    }

    #[test]
    fn a_record_is_identified_by_topic_key_and_payload() {
        let recorder = HistoryRecorder::new("r1", SystemClock::shared());
        let topic = recorder.topic(3);
        let observed = recorder
            .parse_record(&message(&topic, b"k12", b"99"))
            .expect("a record");
        assert_eq!(
            (observed.record, observed.key, observed.topic),
            (RecordId(99), 12, 3)
        );
        assert_eq!(
            (observed.partition, observed.offset),
            (PartitionId(1), Offset(4))
        );

        let keyless = recorder
            .parse_record(&message(&topic, b"", b"1"))
            .expect("a record");
        assert_eq!(keyless.key, 0);
        assert!(
            Pattern::new(&recorder.pattern(TopicSubset::Odd))
                .expect("a pattern")
                .matches(&topic)
        );
        assert!(
            !Pattern::new(&recorder.pattern(TopicSubset::Even))
                .expect("a pattern")
                .matches(&topic)
        );
    }

    #[test]
    fn foreign_records_are_distinguished_by_content() {
        let recorder = HistoryRecorder::new("r1", SystemClock::shared());
        let parse_record = |topic, key, payload| {
            recorder
                .parse_record(&message(topic, key, payload))
                .expect("a record")
                .record
        };
        let other = parse_record("metrics/docker/p/cpu", b"1", b"2");
        assert!(other.is_foreign());
        assert_ne!(other, parse_record("metrics/docker/p/cpu", b"12", b""));
        assert!(parse_record("chaos/r2/even/2", b"", b"7").is_foreign());
        assert!(parse_record("chaos/r1/even/999", b"", b"7").is_foreign());
        assert!(parse_record("chaos/r1/even/2", b"k", b"7").is_foreign());
        assert!(recorder.parse_record(&Reply::Ok).is_none());
    }

    #[test]
    fn the_longest_gap_is_measured_between_acks() {
        let clock = ManualClock::at(1_000);
        let recorder = HistoryRecorder::new("r1", clock.clone());

        for (offset, later_us) in [(0, 5_000), (1, 20), (2, 700), (3, 9_000)] {
            let record = recorder.send(1, 0, 0, None);
            clock.advance_us(later_us);
            // `ProduceOutcome::Unknown` must not count as an ACK.
            let unknown = recorder.send(1, 0, 0, None);
            recorder.complete(unknown, ProduceOutcome::Unknown);
            recorder.complete(
                record,
                ProduceOutcome::Acked(PartitionId(0), Offset(offset)),
            );
        }

        let (counts, ack_gap) = recorder.counts();
        assert_eq!((counts.sent, counts.acked, counts.unknown), (8, 4, 4));
        assert_eq!((ack_gap.longest_us, ack_gap.ended_us), (9_000, 15_720));
    }
}
