//! Tests the rules of a queue with fixed scenarios, and checks properties that must hold for any sequence of events.

use aklight_common::PartitionId;
use aklight_common::queue::{IN_FLIGHT_MAX, QueueCounts, QueueName, QueueSettings, Receipt};
use aklight_common::record::{Record, RecordAttributesBuf, RecordBatchBuilder};
use proptest::prelude::*;

use super::*;

const TIMEOUT_MS: u32 = 100;

/// The topic, the key, the payload, the headers and the time of a record.
type LogRecord = (String, Vec<u8>, Vec<u8>, RecordAttributesBuf, u64);

/// A partition with one queue: its log, its table and its clocks.
#[derive(Default)]
struct TestPartition {
    log: Vec<LogRecord>,
    table: QueueTable,
    ms: u64,
}

fn jobs() -> QueueName {
    "jobs".parse().expect("a name")
}

fn receipts(text: &str) -> Vec<Receipt> {
    text.split_terminator(' ')
        .map(|one| one.parse().expect("a receipt"))
        .collect()
}

fn headers(pairs: &[(&str, &str)]) -> RecordAttributesBuf {
    let mut attributes = RecordAttributesBuf::default();
    pairs
        .iter()
        .for_each(|(name, value)| attributes.push(name, value.as_bytes()));
    attributes
}

impl TestPartition {
    fn now(&self) -> ClockReading {
        ClockReading {
            log_ms: 1_000_000 + self.ms,
            monotonic_ms: self.ms,
        }
    }

    fn replay(&self, table: &mut QueueTable, offsets: std::ops::Range<usize>) {
        for offset in offsets {
            let (topic, key, payload, attributes, time_us) = &self.log[offset];
            let record = Record::new(topic, key, payload);
            let record = Record {
                time_us: *time_us,
                attributes: attributes.get(),
                ..record
            };
            table.apply(offset as u64, &record, self.now());
        }
    }

    fn append(
        &mut self,
        topic: QueueTopic,
        key: &str,
        payload: Vec<u8>,
        attributes: RecordAttributesBuf,
    ) {
        let time_us = self.now().log_ms * 1000;
        self.log.push((
            topic.name_for(&jobs()),
            key.into(),
            payload,
            attributes,
            time_us,
        ));
        let mut table = std::mem::take(&mut self.table);
        self.replay(&mut table, self.log.len() - 1..self.log.len());
        self.table = table;
    }

    fn send(&mut self, group: &str, pairs: &[(&str, &str)]) {
        self.append(QueueTopic::Messages, group, b"x".to_vec(), headers(pairs));
    }

    fn write(&mut self, event: &QueueEvent) -> Vec<bool> {
        self.append(
            QueueTopic::State,
            "",
            event.encode(),
            RecordAttributesBuf::default(),
        );
        self.table.confirms(&jobs(), event)
    }

    fn queue(&self) -> &Queue {
        self.table.get("jobs").expect("the queue")
    }

    /// Advances the time, and writes the events that a leader would then write (`Queue::maintenance_events`).
    fn advance(&mut self, ms: u64) {
        self.ms += ms;
        self.table.advance(self.now());
        let events: Vec<_> = self
            .table
            .iter()
            .flat_map(|queue| queue.maintenance_events(self.now(), self.ms))
            .collect();
        events.iter().for_each(|event| drop(self.write(event)));
    }

    fn pick(&mut self, max: u32, delivery: GroupDelivery) -> Vec<Receipt> {
        let Some(queue) = self.table.get("jobs") else {
            return Vec::new();
        };
        let messages = MessageSelector::new(queue, self.now()).pick(max, delivery);
        self.write(&QueueEvent::Assign {
            messages: messages.clone(),
            visibility_timeout_ms: TIMEOUT_MS,
            worker: "w".into(),
        });
        messages
    }

    fn receive(&mut self, max: u32) -> String {
        self.pick(max, GroupDelivery::OneMessage)
            .iter()
            .map(Receipt::to_string)
            .collect::<Vec<_>>()
            .join(" ")
    }

    fn ack(&mut self, text: &str) -> Vec<bool> {
        self.write(&QueueEvent::Ack(receipts(text)))
    }

    fn nack(&mut self, text: &str, delay_ms: u32, reason: &str) -> Vec<bool> {
        self.write(&QueueEvent::Nack {
            messages: receipts(text),
            delay_ms,
            reason: reason.into(),
        })
    }

    fn change_visibility(&mut self, text: &str, visibility_timeout_ms: u32) -> Vec<bool> {
        self.write(&QueueEvent::ChangeVisibility {
            messages: receipts(text),
            visibility_timeout_ms,
            any_attempt: false,
        })
    }

    fn counts(&self) -> [u64; 5] {
        let QueueCounts {
            ready,
            delayed,
            in_flight,
            moving,
            done,
            ..
        } = self.queue().view(PartitionId(0)).counts;
        [ready, delayed, in_flight, moving, done]
    }
}

fn with_messages(groups: &[&str]) -> TestPartition {
    let mut partition = TestPartition::default();
    groups.iter().for_each(|group| partition.send(group, &[]));
    partition
}

#[test]
fn a_clock_set_back_does_not_extend_a_delay() {
    let mut partition = TestPartition {
        ms: 3_600_000,
        ..TestPartition::default()
    };
    partition.send("", &[("$delay", "50")]);
    let saved = partition.table.save().expect("saved");
    partition.ms = 0;
    partition.table = QueueTable::restore(&saved, partition.now()).expect("restored");
    assert_eq!(partition.receive(1), "");
    partition.advance(51);
    assert_eq!(partition.receive(1), "0.1");
}

#[test]
fn a_batch_is_one_range_and_a_nacked_message_keeps_its_position() {
    let mut partition = with_messages(&[""; 1000]);
    assert_eq!(partition.queue().ranges.by_id.len(), 1);
    assert_eq!(partition.receive(3), "0-2.1");
    assert_eq!(partition.nack("1.1", 0, ""), [true]);
    assert_eq!(partition.receive(3), "1.2 3-4.1");
    assert_eq!(partition.ack("0.1 2-4.1 5.1"), [true, true, false]);
    assert_eq!(partition.counts(), [995, 0, 1, 0, 4]);
}

#[test]
fn a_visibility_timeout_never_expires_early_and_restarts_with_a_new_leader() {
    let mut partition = with_messages(&[""]);
    assert_eq!(partition.receive(1), "0.1");
    partition.advance(100);
    assert_eq!(partition.receive(1), "");

    partition.table.restart_timeouts(partition.now());
    partition.advance(100);
    assert_eq!(partition.change_visibility("0.1", 500), [true]);
    partition.advance(500);
    assert_eq!(partition.receive(1), "");

    partition.advance(1);
    assert_eq!(partition.receive(1), "0.2");
    assert_eq!(partition.change_visibility("0.1", 9), [false]);
    assert_eq!(partition.nack("0.1", 0, ""), [false]);
    assert_eq!(partition.ack("0.1"), [true]);
}

#[test]
fn a_stale_receipt_can_extend_a_timeout_but_not_shorten_it() {
    let mut partition = with_messages(&[""]);
    let change_visibility = |text, visibility_timeout_ms| QueueEvent::ChangeVisibility {
        messages: receipts(text),
        visibility_timeout_ms,
        any_attempt: true,
    };
    assert_eq!(partition.receive(1), "0.1");

    partition.advance(101);
    assert_eq!(partition.receive(1), "0.2");
    assert_eq!(partition.write(&change_visibility("0.1", 99)), [false]);
    assert_eq!(partition.write(&change_visibility("0.3", 900)), [false]);
    assert_eq!(partition.change_visibility("0.1", 900), [false]);
    assert_eq!(partition.write(&change_visibility("0.1", 500)), [true]);

    partition.advance(500);
    assert_eq!(partition.receive(1), "");
    partition.advance(1);
    assert_eq!(partition.receive(1), "0.3");
}

#[test]
fn a_group_is_delivered_in_order_and_blocks_no_other_group() {
    let mut partition = with_messages(&["a", "a", "b", "a", "", "b"]);
    assert_eq!(partition.receive(9), "0.1 2.1 4.1");
    partition.nack("0.1", 50, "");
    partition.ack("2.1");
    assert_eq!(partition.receive(9), "5.1");

    partition.advance(51);
    assert_eq!(partition.receive(9), "0.2");
    partition.ack("0.2");
    assert_eq!(
        partition.pick(9, GroupDelivery::WholeGroup),
        receipts("1.1 3.1")
    );

    partition.nack("1.1", 0, "");
    assert_eq!(
        partition.receive(9),
        "",
        "a later message of the group is still in flight"
    );
}

#[test]
fn a_failing_message_is_isolated_and_then_dead_lettered() {
    let mut partition = with_messages(&["", "", ""]);
    for attempt in ["0-1.1", "0-1.2"] {
        assert_eq!(partition.receive(2), attempt);
        partition.advance(101);
    }

    for attempt in ["0.3", "0.4", "0.5"] {
        assert_eq!(partition.receive(9), attempt);
        partition.nack(attempt, 0, "exit\n1");
    }
    partition.advance(0);
    assert_eq!(
        (partition.receive(9).as_str(), partition.ack("0.5")),
        ("1.3", vec![false])
    );

    let [
        MessageSlice {
            moving: Some(moving),
            ..
        },
    ] = &partition.queue().moving(1)[..]
    else {
        panic!()
    };

    assert_eq!(
        (moving.sequence(0), moving.to.clone()),
        (1, jobs().dead_letter_queue())
    );

    let (lines, reason) = partition.queue().history(0).expect("a history");
    assert!(
        lines.starts_with("1 1000101 the visibility timeout passed\n2 "),
        "{lines}"
    );
    assert_eq!((lines.lines().count(), reason), (5, "exit 1"));
}

#[test]
fn delay_expiry_and_deduplication_follow_the_headers() {
    let mut partition = TestPartition::default();
    for pair in [
        ("$delay", "50"),
        ("$ttl", "20"),
        ("$dedup", "k"),
        ("$dedup", "k"),
    ] {
        partition.send("", &[pair]);
    }

    assert_eq!(partition.counts(), [2, 1, 0, 0, 0]);
    assert_eq!(partition.table.dedup_original_id(&jobs(), b"k"), Some(2));
    partition.advance(51);
    assert_eq!(partition.counts(), [2, 0, 0, 0, 1]);

    partition.advance(300_000);
    partition.send("", &[("$dedup", "k")]);
    assert_eq!(partition.receive(9), "0.1 2.1 5.1");
    for invalid in [
        ("$delay", "-1"),
        ("$ttl", "0"),
        ("$dedup", ""),
        ("$from", "other"),
    ] {
        assert!(
            SendOptions::check(headers(&[invalid]).get()).is_err(),
            "{invalid:?}"
        );
    }
}

#[test]
fn a_message_that_has_expired_long_ago_is_removed_only_under_a_steady_clock() {
    const MINUTE_MS: u64 = 60_000;
    const YEAR_MS: u64 = 365 * 24 * 60 * MINUTE_MS;

    let mut partition = TestPartition::default();
    partition.send("", &[("$ttl", "1000")]);
    let expiry_ms = partition.now().log_ms + 1000;
    let queue = partition.queue();

    for (overdue_ms, steady_ms, wait_ms) in [
        (9 * MINUTE_MS, 0, 0),
        (20 * MINUTE_MS, 0, 2 * MINUTE_MS),
        (20 * MINUTE_MS, 2 * MINUTE_MS, 0),
        (YEAR_MS, 59 * MINUTE_MS, MINUTE_MS),
        (YEAR_MS, 60 * MINUTE_MS, 0),
    ] {
        let now = ClockReading {
            log_ms: expiry_ms + overdue_ms,
            monotonic_ms: 0,
        };
        let removes = queue.maintenance_events(now, steady_ms).count() > 0;
        assert_eq!(queue.next_deadline_ms(now, steady_ms), Some(wait_ms));
        assert_eq!(removes, wait_ms == 0, "{overdue_ms} {steady_ms}");
    }
}

#[test]
fn in_flight_messages_are_limited() {
    let mut partition = with_messages(&vec![""; IN_FLIGHT_MAX as usize + 1]);
    while !partition.receive(10_000).is_empty() {}
    assert_eq!(partition.counts(), [1, 0, IN_FLIGHT_MAX, 0, 0]);
    let capacity = |name, bytes| {
        partition
            .table
            .remaining_capacity(name, 0, bytes, partition.now())
    };
    assert_eq!(capacity("jobs", 40_000_000), Ok(10_000_000 - 100_001 * 65));
    assert!(capacity("jobs", 26_000_000).is_err());
    assert!(capacity("other", 13_000_000).is_err());
}

#[test]
fn a_large_message_keeps_its_size_when_adjacent_small_ones_are_acked() {
    let mut partition = with_messages(&[""; 100]);
    partition.append(
        QueueTopic::Messages,
        "",
        vec![0; 1 << 20],
        RecordAttributesBuf::default(),
    );
    assert_eq!(partition.receive(100), "0-99.1");
    partition.ack("0-99.1");
    assert_eq!(partition.table.bytes(), (1 << 20) + 64);
}

#[test]
fn settings_change_only_at_the_expected_offset() {
    let mut partition = TestPartition::default();
    let mut set = |visibility_timeout_ms, expected_offset| {
        partition.write(&QueueEvent::Settings {
            settings: QueueSettings {
                visibility_timeout_ms,
                ..QueueSettings::default()
            },
            expected_offset,
        })
    };
    let results = [
        set(1, Some(0)),
        set(2, None),
        set(3, None),
        set(4, Some(1)),
        set(5, Some(1)),
    ];
    assert_eq!(results.concat(), [false, true, false, true, false]);
}

#[test]
fn new_messages_are_assigned_in_their_batch_unless_older_ones_are_ready() {
    let mut partition = with_messages(&["busy"]);
    let mut batch = RecordBatchBuilder::new();
    let topic = jobs().topic();
    let delayed = headers(&[("$delay", "9")]);
    for (topic, key) in [
        ("other", ""),
        (&topic, "busy"),
        (&topic, "a"),
        (&topic, "a"),
    ] {
        batch.push(&Record::new(topic, key.as_bytes(), b""));
    }

    batch.push(&Record {
        attributes: delayed.get(),
        ..Record::new(&topic, b"", b"")
    });
    batch.push(&Record::new(&topic, b"", b""));

    let batch = batch.finish();
    assert!(EarlyAssigner::new(&partition.table, &jobs(), &batch, 9).is_empty());
    partition.receive(1);
    assert_eq!(
        EarlyAssigner::new(&partition.table, &jobs(), &batch, 9).pick(9),
        [IdRange(2, 1), IdRange(5, 1)]
    );
}

/// Runs a random sequence of steps. The first number of a step selects the action. The second selects its arguments,
/// such as one of the receipts that were issued so far.
fn run_steps(steps: &[(u8, u8)], apply_twice: bool) -> TestPartition {
    let mut partition = TestPartition::default();
    let mut receipts_issued = vec![Receipt::new(0, 1)];
    for &(action, n) in steps {
        let receipt = receipts_issued[usize::from(n) % receipts_issued.len()];
        let messages = vec![receipt];
        let ids = vec![IdRange(receipt.id, receipt.count)];
        let before = partition.log.len();
        match action {
            0..=2 => {
                (0..=n % 4).for_each(|_| partition.send(["", "a", "b"][usize::from(action)], &[]))
            }
            3 => partition.send(
                "",
                &[[("$delay", "70"), ("$ttl", "70"), ("$dedup", "k")][n as usize % 3]],
            ),
            4 | 5 => receipts_issued
                .extend(partition.pick(u32::from(n % 5) + 1, GroupDelivery::OneMessage)),
            6 => receipts_issued
                .extend(partition.pick(u32::from(n % 5) + 1, GroupDelivery::WholeGroup)),
            7 => drop(partition.write(&QueueEvent::Ack(messages))),
            8 => drop(partition.nack(&receipt.to_string(), u32::from(n % 2) * 70, "why")),
            9 => drop(partition.write(&QueueEvent::ChangeVisibility {
                messages,
                visibility_timeout_ms: n.into(),
                any_attempt: n % 2 == 0,
            })),
            10..=12 => partition.advance(n.into()),
            13 => drop(partition.write(&QueueEvent::Move {
                messages: ids,
                to: None,
                is_dead_letter: false,
            })),
            _ if n < 10 => drop(partition.write(&QueueEvent::Purge {})),
            _ if n < 20 => drop(partition.write(&QueueEvent::Delete {})),
            _ => {
                let settings = QueueSettings {
                    max_attempts: Some(u32::from(n % 3) + 1),
                    ..QueueSettings::default()
                };
                let expected_offset = partition.table.get("jobs").map(Queue::changed);
                partition.write(&QueueEvent::Settings {
                    settings,
                    expected_offset,
                });
            }
        }

        let written = if apply_twice {
            partition.log[before..].to_vec()
        } else {
            Vec::new()
        };
        for (_, _, payload, ..) in written {
            if let Ok(event) = serde_json::from_slice(&payload) {
                let state = describe(&partition.table);
                partition.write(&event);
                assert_eq!(
                    describe(&partition.table),
                    state,
                    "{event:?} is applied twice"
                );
            }
        }
    }
    partition
}

/// Describes the replicated state message by message, so that the division into ranges does not matter.
fn describe(table: &QueueTable) -> Vec<String> {
    let mut lines = Vec::new();
    for queue in table.iter() {
        let view = queue.view(PartitionId(0));
        lines.push(format!(
            "{:?} {} {:?}",
            view.settings, view.counts.sent, queue.failures
        ));

        for (first, range) in &queue.ranges.by_id {
            for id in IdRange(*first, range.count).range() {
                let mut meta = range::MessageMeta {
                    visibility: range::Visibility::Ready,
                    ..range.meta.clone()
                };
                let sequence = match std::mem::take(&mut meta.state) {
                    range::MessageState::Moving(moving) => format!("{}", moving.sequence(id)),
                    state => format!("{state:?}"),
                };
                lines.push(format!("{id} {sequence} {meta:?}"));
            }
        }
    }
    lines
}

fn step_sequences() -> impl Strategy<Value = Vec<(u8, u8)>> {
    prop::collection::vec((0..15_u8, any::<u8>()), 1..80)
}

proptest! {
    #[test]
    fn a_snapshot_plus_an_overlapping_replay_equals_a_full_replay(
        steps in step_sequences(), cut: prop::sample::Index, from: prop::sample::Index,
    ) {
        let partition = run_steps(&steps, false);
        let cut = cut.index(partition.log.len() + 1);
        let mut first = QueueTable::default();
        partition.replay(&mut first, 0..cut);
        let mut replica = QueueTable::restore(&first.save().expect("saved"), partition.now()).expect("read");
        partition.replay(&mut replica, from.index(cut + 1)..partition.log.len());
        prop_assert_eq!(describe(&replica), describe(&partition.table));
    }

    #[test]
    fn events_are_idempotent(steps in step_sequences()) {
        let steps: Vec<_> = steps.into_iter().filter(|(action, _)| ![10, 11].contains(action)).collect();
        run_steps(&steps, true);
    }

    #[test]
    fn the_indexes_match_the_ranges(steps in step_sequences()) {
        for queue in run_steps(&steps, false).table.iter() {
            let (actual, new) = (&queue.ranges, range_index::RangeIndex::new(queue.ranges.limits, queue.ranges.by_id.clone()));
            let covers = |ranges: &range_index::RangeIndex, index: &std::collections::BTreeSet<u64>| {
                let ids = |id: &u64| {
                    let range = &ranges.by_id[id];
                    IdRange(*id, if range.meta.group == 0 { range.count } else { 1 }).range()
                };
                index.iter().flat_map(ids).collect::<Vec<_>>()
            };
            prop_assert_eq!(covers(actual, &actual.ready), covers(&new, &new.ready));
            prop_assert_eq!((actual.counts, actual.bytes), (new.counts, new.bytes));
            let indexed = [&actual.timers, &actual.expiries, &actual.moving].into_iter().flatten();
            for id in indexed.map(|entry| &entry.id).chain(&actual.exhausted) {
                prop_assert!(actual.by_id.contains_key(id));
            }
        }
    }
}
