//! Tests the rules of a queue with fixed scenarios, and checks properties that must hold for any sequence of events.

use aklight_common::PartitionId;
use aklight_common::queue::{Counts, IN_HAND_MAX, QueueName, Receipt, Settings};
use aklight_common::record::{BodyBuilder, ExtrasBuf, Record};
use proptest::prelude::*;

use super::*;

const HOLD_MS: u32 = 100;

/// The topic, the key, the payload, the headers and the time of a record.
type Stored = (String, Vec<u8>, Vec<u8>, ExtrasBuf, u64);

/// A partition with one queue: its log, its table and its clocks.
#[derive(Default)]
struct World {
    log: Vec<Stored>,
    table: Table,
    ms: u64,
}

fn jobs() -> QueueName {
    "jobs".parse().expect("a name")
}

fn receipts(text: &str) -> Vec<Receipt> {
    text.split_terminator(' ').map(|one| one.parse().expect("a receipt")).collect()
}

fn headers(pairs: &[(&str, &str)]) -> ExtrasBuf {
    let mut extras = ExtrasBuf::default();
    pairs.iter().for_each(|(name, value)| extras.push(name, value.as_bytes()));
    extras
}

impl World {
    fn now(&self) -> Moment {
        Moment { log_ms: 1_000_000 + self.ms, steady_ms: self.ms }
    }

    fn replay(&self, table: &mut Table, offsets: std::ops::Range<usize>) {
        for offset in offsets {
            let (topic, key, payload, extras, time_us) = &self.log[offset];
            let record = Record::new(topic, key, payload);
            let record = Record { time_us: *time_us, extras: extras.get(), ..record };
            table.apply(offset as u64, &record, self.now());
        }
    }

    fn append(&mut self, topic: Topic, key: &str, payload: Vec<u8>, extras: ExtrasBuf) {
        self.log.push((topic.of(&jobs()), key.into(), payload, extras, self.now().log_ms * 1000));
        let mut table = std::mem::take(&mut self.table);
        self.replay(&mut table, self.log.len() - 1..self.log.len());
        self.table = table;
    }

    fn send(&mut self, group: &str, pairs: &[(&str, &str)]) {
        self.append(Topic::Messages, group, b"x".to_vec(), headers(pairs));
    }

    fn write(&mut self, fact: &Fact) -> Vec<bool> {
        self.append(Topic::State, "", fact.encode(), ExtrasBuf::default());
        self.table.confirms(&jobs(), fact)
    }

    fn queue(&self) -> &Queue {
        self.table.get("jobs").expect("the queue")
    }

    /// Advances the time, and writes the facts that a leader would then write (`Queue::chores`).
    fn pass(&mut self, ms: u64) {
        self.ms += ms;
        self.table.advance(self.now());
        let chores: Vec<_> = self.table.iter().flat_map(|queue| queue.chores(self.now())).collect();
        chores.iter().for_each(|fact| drop(self.write(fact)));
    }

    fn pick(&mut self, max: u32, whole_groups: bool) -> Vec<Receipt> {
        let Some(queue) = self.table.get("jobs") else { return Vec::new() };
        let messages = Offers::new(queue, self.now()).pick(max, whole_groups);
        self.write(&Fact::Take { messages: messages.clone(), hold_ms: HOLD_MS, by: "w".into() });
        messages
    }

    fn take(&mut self, max: u32) -> String {
        self.pick(max, false).iter().map(Receipt::to_string).collect::<Vec<_>>().join(" ")
    }

    fn done(&mut self, text: &str) -> Vec<bool> {
        self.write(&Fact::Done(receipts(text)))
    }

    fn back(&mut self, text: &str, delay_ms: u32, reason: &str) -> Vec<bool> {
        self.write(&Fact::Back { messages: receipts(text), delay_ms, reason: reason.into() })
    }

    fn hold(&mut self, text: &str, hold_ms: u32) -> Vec<bool> {
        self.write(&Fact::Hold { messages: receipts(text), hold_ms, any_attempt: false })
    }

    fn counts(&self) -> [u64; 5] {
        let Counts { waiting, delayed, in_hand, moving, done, .. } =
            self.queue().view(PartitionId(0)).counts;
        [waiting, delayed, in_hand, moving, done]
    }
}

fn with(groups: &[&str]) -> World {
    let mut world = World::default();
    groups.iter().for_each(|group| world.send(group, &[]));
    world
}

#[test]
fn a_clock_that_was_ahead_does_not_make_a_delay_longer() {
    let mut world = World { ms: 3_600_000, ..World::default() };
    world.send("", &[("$delay", "50")]);
    let saved = world.table.save().expect("saved");
    world.ms = 0;
    world.table = Table::restore(&saved, world.now()).expect("restored");
    assert_eq!(world.take(1), "");
    world.pass(51);
    assert_eq!(world.take(1), "0.1");
}

#[test]
fn a_batch_is_one_run_and_a_returned_message_keeps_its_place() {
    let mut world = with(&[""; 1000]);
    assert_eq!(world.queue().runs.by_id.len(), 1);
    assert_eq!(world.take(3), "0-2.1");
    assert_eq!(world.back("1.1", 0, ""), [true]);
    assert_eq!(world.take(3), "1.2 3-4.1");
    assert_eq!(world.done("0.1 2-4.1 5.1"), [true, true, false]);
    assert_eq!(world.counts(), [995, 0, 1, 0, 4]);
}

#[test]
fn a_timeout_is_never_early_and_starts_again_with_a_new_leader() {
    let mut world = with(&[""]);
    assert_eq!(world.take(1), "0.1");
    world.pass(100);
    assert_eq!(world.take(1), "");
    world.table.restart_timeouts(world.now());
    world.pass(100);
    assert_eq!(world.hold("0.1", 500), [true]);
    world.pass(500);
    assert_eq!(world.take(1), "");
    world.pass(1);
    assert_eq!(world.take(1), "0.2");
    assert_eq!(
        [world.hold("0.1", 9), world.back("0.1", 0, ""), world.done("0.1")].concat(),
        [false, false, true]
    );
}

#[test]
fn an_outdated_receipt_can_lengthen_a_timeout_but_not_shorten_it() {
    let mut world = with(&[""]);
    let hold = |text, hold_ms| Fact::Hold { messages: receipts(text), hold_ms, any_attempt: true };
    assert_eq!(world.take(1), "0.1");
    world.pass(101);
    assert_eq!(world.take(1), "0.2");
    assert_eq!([world.write(&hold("0.1", 99)), world.write(&hold("0.3", 900))], [[false]; 2]);
    assert_eq!([world.hold("0.1", 900), world.write(&hold("0.1", 500))], [[false], [true]]);
    world.pass(500);
    assert_eq!(world.take(1), "");
    world.pass(1);
    assert_eq!(world.take(1), "0.3");
}

#[test]
fn a_group_waits_for_its_first_message_and_hides_no_other_group() {
    let mut world = with(&["a", "a", "b", "a", "", "b"]);
    assert_eq!(world.take(9), "0.1 2.1 4.1");
    world.back("0.1", 50, "");
    world.done("2.1");
    assert_eq!(world.take(9), "5.1");
    world.pass(51);
    assert_eq!(world.take(9), "0.2");
    world.done("0.2");
    assert_eq!(world.pick(9, true), receipts("1.1 3.1"));
    world.back("1.1", 0, "");
    assert_eq!(world.take(9), "", "a later message of the group is still in hand");
}

#[test]
fn a_failing_message_travels_alone_and_then_becomes_a_dead_letter() {
    let mut world = with(&["", "", ""]);
    for attempt in ["0-1.1", "0-1.2"] {
        assert_eq!(world.take(2), attempt);
        world.pass(101);
    }
    for attempt in ["0.3", "0.4", "0.5"] {
        assert_eq!(world.take(9), attempt);
        world.back(attempt, 0, "exit\n1");
    }
    world.pass(0);
    assert_eq!((world.take(9).as_str(), world.done("0.5")), ("1.3", vec![false]));
    let [Piece { moving: Some(moving), .. }] = &world.queue().moving(1)[..] else { panic!() };
    assert_eq!((moving.sequence(0), moving.to.clone()), (1, jobs().dead()));
    let (lines, reason) = world.queue().history(0).expect("a history");
    assert!(lines.starts_with("1 1000101 the visibility timeout passed\n2 "), "{lines}");
    assert_eq!((lines.lines().count(), reason), (5, "exit 1"));
}

#[test]
fn delay_expiry_and_deduplication_follow_the_headers() {
    let mut world = World::default();
    for pair in [("$delay", "50"), ("$ttl", "20"), ("$dedup", "k"), ("$dedup", "k")] {
        world.send("", &[pair]);
    }
    assert_eq!((world.counts(), world.table.first_with(&jobs(), b"k")), ([2, 1, 0, 0, 0], Some(2)));
    world.pass(51);
    assert_eq!(world.counts(), [2, 0, 0, 0, 1]);
    world.pass(300_000);
    world.send("", &[("$dedup", "k")]);
    assert_eq!(world.take(9), "0.1 2.1 5.1");
    for wrong in [("$delay", "-1"), ("$ttl", "0"), ("$dedup", ""), ("$from", "other")] {
        assert!(Options::check(headers(&[wrong]).get()).is_err(), "{wrong:?}");
    }
}

#[test]
fn workers_hold_a_limited_number_of_messages() {
    let mut world = with(&vec![""; IN_HAND_MAX as usize + 1]);
    while !world.take(10_000).is_empty() {}
    assert_eq!(world.counts(), [1, 0, IN_HAND_MAX, 0, 0]);
    assert_eq!(world.table.room("jobs", 40_000_000, world.now()), Ok(10_000_000 - 100_001 * 65));
    assert!(world.table.room("jobs", 26_000_000, world.now()).is_err());
    assert!(world.table.room("other", 13_000_000, world.now()).is_err());
}

#[test]
fn a_large_message_keeps_its_size_when_small_ones_beside_it_are_finished() {
    let mut world = with(&[""; 100]);
    world.append(Topic::Messages, "", vec![0; 1 << 20], ExtrasBuf::default());
    assert_eq!(world.take(100), "0-99.1");
    world.done("0-99.1");
    assert_eq!(world.table.bytes(), (1 << 20) + 64);
}

#[test]
fn settings_replace_only_those_that_their_writer_has_seen() {
    let mut world = World::default();
    let mut set = |hold_ms, after| {
        world
            .write(&Fact::Settings { settings: Settings { hold_ms, ..Settings::default() }, after })
    };
    let results = [set(1, Some(0)), set(2, None), set(3, None), set(4, Some(1)), set(5, Some(1))];
    assert_eq!(results.concat(), [false, true, false, true, false]);
}

#[test]
fn new_messages_are_taken_in_their_batch_unless_older_ones_wait() {
    let mut world = with(&["busy"]);
    let (mut body, topic, late) = (BodyBuilder::new(), jobs().topic(), headers(&[("$delay", "9")]));
    for (topic, key) in [("other", ""), (&topic, "busy"), (&topic, "a"), (&topic, "a")] {
        body.push(&Record::new(topic, key.as_bytes(), b""));
    }
    body.push(&Record { extras: late.get(), ..Record::new(&topic, b"", b"") });
    body.push(&Record::new(&topic, b"", b""));
    let body = body.finish();
    assert!(Arrivals::new(&world.table, &jobs(), &body, 9).is_empty());
    world.take(1);
    assert_eq!(Arrivals::new(&world.table, &jobs(), &body, 9).pick(9), [Ids(2, 1), Ids(5, 1)]);
}

/// Runs a random sequence of steps. The first number of a step selects the action. The second selects its arguments,
/// such as one of the receipts that were issued so far.
fn play(steps: &[(u8, u8)], repeats: bool) -> World {
    let (mut world, mut given) = (World::default(), vec![Receipt::new(0, 1)]);
    for &(what, n) in steps {
        let receipt = given[usize::from(n) % given.len()];
        let (messages, ids) = (vec![receipt], vec![Ids(receipt.id, receipt.count)]);
        let before = world.log.len();
        match what {
            0..=2 => (0..=n % 4).for_each(|_| world.send(["", "a", "b"][usize::from(what)], &[])),
            3 => world
                .send("", &[[("$delay", "70"), ("$ttl", "70"), ("$dedup", "k")][n as usize % 3]]),
            4..=6 => given.extend(world.pick(u32::from(n % 5) + 1, what == 6)),
            7 => drop(world.write(&Fact::Done(messages))),
            8 => drop(world.back(&receipt.to_string(), u32::from(n % 2) * 70, "why")),
            9 => drop(world.write(&Fact::Hold {
                messages,
                hold_ms: n.into(),
                any_attempt: n % 2 == 0,
            })),
            10 | 11 => world.pass(n.into()),
            12 => {
                let extras = carried_headers(receipt.id, &Record::new("t", b"", b""));
                world.append(Topic::Carried, "", Vec::new(), extras);
            }
            13 => drop(world.write(&Fact::Move { messages: ids, to: None, dead: false })),
            _ if n < 10 => drop(world.write(&Fact::Purge {})),
            _ if n < 20 => drop(world.write(&Fact::Delete {})),
            _ => {
                let settings =
                    Settings { attempts: Some(u32::from(n % 3) + 1), ..Settings::default() };
                let after = world.table.get("jobs").map(Queue::changed);
                world.write(&Fact::Settings { settings, after });
            }
        }
        let written = if repeats { world.log[before..].to_vec() } else { Vec::new() };
        for (_, _, payload, ..) in written {
            if let Ok(fact) = serde_json::from_slice(&payload) {
                let state = describe(&world.table);
                world.write(&fact);
                assert_eq!(describe(&world.table), state, "{fact:?} is applied twice");
            }
        }
    }
    world
}

/// Describes the replicated state message by message, so that the division into runs does not matter.
fn describe(table: &Table) -> Vec<String> {
    let mut lines = Vec::new();
    for queue in table.iter() {
        let view = queue.view(PartitionId(0));
        lines.push(format!("{:?} {} {:?}", view.settings, view.counts.sent, queue.histories));
        for (first, run) in &queue.runs.by_id {
            for id in Ids(*first, run.count).range() {
                let mut each = run::Each { turn: run::Turn::Ready, ..run.each.clone() };
                let sequence = match std::mem::take(&mut each.state) {
                    run::MessageState::Moving(moving) => format!("{}", moving.sequence(id)),
                    state => format!("{state:?}"),
                };
                lines.push(format!("{id} {:?} {sequence} {each:?}", queue.place_of(id)));
            }
        }
    }
    lines
}

fn histories() -> impl Strategy<Value = Vec<(u8, u8)>> {
    prop::collection::vec((0..15_u8, any::<u8>()), 1..80)
}

proptest! {
    #[test]
    fn a_snapshot_and_any_records_up_to_the_end_give_the_same_state(
        steps in histories(), cut: prop::sample::Index, from: prop::sample::Index,
    ) {
        let world = play(&steps, false);
        let cut = cut.index(world.log.len() + 1);
        let mut first = Table::default();
        world.replay(&mut first, 0..cut);
        let mut copy = Table::restore(&first.save().expect("saved"), world.now()).expect("read");
        world.replay(&mut copy, from.index(cut + 1)..world.log.len());
        prop_assert_eq!(describe(&copy), describe(&world.table));
    }

    #[test]
    fn a_fact_that_is_written_twice_changes_nothing(steps in histories()) {
        let steps: Vec<_> = steps.into_iter().filter(|(what, _)| ![10, 11].contains(what)).collect();
        play(&steps, true);
    }

    #[test]
    fn the_indexes_are_those_that_the_runs_imply(steps in histories()) {
        for queue in play(&steps, false).table.iter() {
            let (kept, new) = (&queue.runs, runs::Runs::new(queue.runs.limits, queue.runs.by_id.clone()));
            let covers = |runs: &runs::Runs, index: &std::collections::BTreeSet<u64>| {
                let ids = |id: &u64| {
                    let run = &runs.by_id[id];
                    Ids(*id, if run.each.group == 0 { run.count } else { 1 }).range()
                };
                index.iter().flat_map(ids).collect::<Vec<_>>()
            };
            prop_assert_eq!(covers(kept, &kept.ready), covers(&new, &new.ready));
            prop_assert_eq!((kept.counts, kept.bytes), (new.counts, new.bytes));
            let indexed = [&kept.timers, &kept.expiries, &kept.moving].into_iter().flatten();
            for id in indexed.map(|(_, id)| id).chain(&kept.spent) {
                prop_assert!(kept.by_id.contains_key(id));
            }
        }
    }
}
