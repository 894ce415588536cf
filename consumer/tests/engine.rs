//! Tests of the consumer's rule engine, step by step: what it stores, which messages it sends, and
//! in which order.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::HashSet;
use std::io::{self, Write};
use std::path::Path;
use std::sync::{Arc, Mutex};

use aklight_common::client::Message;
use aklight_common::{Offset, PartitionId, Topic};
use aklight_consumer::alerts::dead::DeadLetters;
use aklight_consumer::alerts::store::Store;
use aklight_consumer::alerts::{Alert, Announcement, Destination, Memory, Notice, what};
use aklight_consumer::engine::adopting::Left;
use aklight_consumer::engine::{Engine, Outlet, Parts};
use aklight_consumer::notify::console::{Console, Output};
use aklight_consumer::notify::sender::{Event, Order};
use aklight_consumer::rules::{Book, Channel, Kind, Rules, file};
use serde_json::Value;
use tokio::sync::mpsc;

const NOW_MS: u64 = 1_795_229_527_000;
const CPU: &str = "metrics/docker/web/cpu";
const RULES: &str = r#"
[[rule]]
name = "hot"
match = "metrics/docker/+/cpu"
fire = "> 80"
repeat = "30s"

[[rule]]
name = "telephone-only"
match = "metrics/docker/+/memory"
fire = "> 80"
notify = ["whatsapp"]
"#;

#[derive(Clone, Default)]
struct Kept(Arc<Mutex<Vec<u8>>>);

impl Write for Kept {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().expect("a lock").write(bytes)
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A rule engine for tests. Its console output, its messages to people and its records for the
/// broker are captured.
struct Stage {
    engine: Engine,
    out: Kept,
    orders: mpsc::Receiver<Order>,
    announcements: mpsc::Receiver<Announcement>,
}

impl Stage {
    /// Starts a rule engine at the time `now_ms`, like a consumer that is restarted with the state
    /// file in `folder`.
    fn at(folder: &Path, rules: &str, now_ms: u64) -> Self {
        let (store, memory) = Store::open(folder, "c1", now_ms).expect("opened");
        let rules = file::parse(Path::new("test"), rules).expect("right");
        Self::started(folder, Some(store), memory, rules, 0, vec![anna()], now_ms).begun(now_ms)
    }

    fn open(folder: &Path) -> Self {
        let (store, memory) = Store::open(folder, "c1", NOW_MS).expect("opened");
        Self::with(folder, Some(store), memory)
    }

    fn with(folder: &Path, store: Option<Store>, memory: Memory) -> Self {
        let rules = file::parse(Path::new("test"), RULES).expect("right");
        Self::started(folder, store, memory, rules, 0, vec![anna()], NOW_MS).begun(NOW_MS)
    }

    fn by(folder: &Path, rules: &str, group_wait_ms: u64) -> Self {
        let (store, memory) = Store::open(folder, "c1", NOW_MS).expect("opened");
        let rules = file::parse(Path::new("test"), rules).expect("right");
        let stage =
            Self::started(folder, Some(store), memory, rules, group_wait_ms, vec![anna()], NOW_MS);
        stage.begun(NOW_MS)
    }

    /// Starts a rule engine with these recipients of e-mails.
    fn mailing(folder: &Path, rules: &str, mails: Vec<Destination>) -> Self {
        Self::waiting(folder, rules, mails).begun(NOW_MS)
    }

    /// Creates a rule engine that must not send messages yet, because another consumer of the same
    /// name may be active.
    fn waiting(folder: &Path, rules: &str, mails: Vec<Destination>) -> Self {
        let (store, memory) = Store::open(folder, "c1", NOW_MS).expect("opened");
        let rules = file::parse(Path::new("test"), rules).expect("right");
        Self::started(folder, Some(store), memory, rules, 0, mails, NOW_MS)
    }

    fn started(
        folder: &Path,
        store: Option<Store>,
        memory: Memory,
        rules: Rules,
        group_wait_ms: u64,
        mails: Vec<Destination>,
        now_ms: u64,
    ) -> Self {
        let out = Kept::default();
        let plain = anstream::StripStream::new(Box::new(out.clone()) as Box<dyn Write + Send>);
        let (orders_in, orders) = mpsc::channel(256);
        let (announcements_in, announcements) = mpsc::channel(1024);
        let parts = Parts {
            book: Book::new(rules.list),
            quiet: rules.quiet,
            group_wait_ms,
            memory,
            store,
            dead: DeadLetters::of(folder),
            console: Console::new(Box::new(plain), Output::Text, false),
            outlets: vec![
                Outlet {
                    channel: Channel::WhatsApp,
                    destinations: vec![Destination::WhatsApp {
                        to: "whatsapp:+34600000089".to_owned(),
                    }],
                    orders: orders_in.clone(),
                },
                Outlet { channel: Channel::Email, destinations: mails, orders: orders_in },
            ],
            announcements: announcements_in,
        };
        Self { engine: Engine::new(parts, now_ms), out, orders, announcements }
    }

    fn begun(mut self, now_ms: u64) -> Self {
        self.engine.begin(now_ms);
        self
    }

    fn sample(&mut self, topic: &str, offset: u64, age_ms: u64, value: f64) {
        let payload =
            format!("{{\"ts\":{},\"value\":{value},\"unit\":\"percent\"}}", NOW_MS - age_ms);
        self.payload(topic, offset, payload.as_bytes());
    }

    fn sample_at(&mut self, topic: &str, offset: u64, now_ms: u64, value: f64) {
        let payload = format!("{{\"ts\":{now_ms},\"value\":{value},\"unit\":\"percent\"}}");
        self.payload_at(topic, offset, payload.as_bytes(), now_ms);
    }

    fn payload(&mut self, topic: &str, offset: u64, payload: &[u8]) {
        self.payload_at(topic, offset, payload, NOW_MS);
    }

    fn payload_at(&mut self, topic: &str, offset: u64, payload: &[u8], now_ms: u64) {
        let message = Message {
            extras: Default::default(),
            topic: Topic::new(topic).expect("a topic"),
            offset: Offset(offset),
            partition: PartitionId(0),
            key: b"k"[..].to_vec().into(),
            payload: payload.to_vec().into(),
        };
        self.engine.on_message(&message, now_ms);
    }

    fn printed(&self) -> String {
        String::from_utf8(self.out.0.lock().expect("a lock").clone()).expect("text")
    }

    fn rung(&mut self) -> Vec<Order> {
        std::iter::from_fn(|| self.orders.try_recv().ok()).collect()
    }

    /// Reports all messages that were sent since the last call as delivered. Returns their number.
    fn deliver(&mut self, now_ms: u64) -> usize {
        let rung = self.rung();
        for order in &rung {
            self.engine.on_event(Event::Delivered { id: order.notice.id, arrived: true }, now_ms);
        }
        self.engine.commit(now_ms);
        rung.len()
    }

    /// Returns the sequence numbers of the records about alerts that were sent to the broker since
    /// the last call.
    fn announced(&mut self) -> Vec<u64> {
        std::iter::from_fn(|| self.announcements.try_recv().ok()).map(|a| a.sequence).collect()
    }

    /// Reads the records that were sent to the broker since the last call, and keeps those whose
    /// topic begins with `prefix`. Returns one word for each record: the state if the record is
    /// about an alert, or the delivery status if it is about a message.
    fn recorded(&mut self, prefix: &str) -> Vec<String> {
        let records = self.records(prefix);
        let said = |record: &Value| {
            let said = record.get("status").unwrap_or(&record["state"]);
            said.as_str().expect("text").to_owned()
        };
        records.iter().map(said).collect()
    }

    fn records(&mut self, prefix: &str) -> Vec<Value> {
        std::iter::from_fn(|| self.announcements.try_recv().ok())
            .filter(|announcement| announcement.topic.starts_with(prefix))
            .map(|announcement| serde_json::from_str(&announcement.payload).expect("JSON"))
            .collect()
    }
}

fn anna() -> Destination {
    Destination::Email { to: "anna@example.org".to_owned() }
}

fn ben() -> Destination {
    Destination::Email { to: "ben@example.org".to_owned() }
}

#[test]
fn nothing_is_told_and_nothing_acknowledged_before_it_is_written() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::open(folder.path());
    stage.sample(CPU, 7, 0, 90.0);
    assert!(stage.engine.is_urgent());
    assert_eq!(stage.printed(), "");
    assert!(stage.rung().is_empty());
    assert!(stage.engine.commit(NOW_MS).is_empty(), "acknowledged before the alert is recorded");
    assert_eq!(stage.printed().matches("*** THRESHOLD EXCEEDED ***").count(), 1);
    assert_eq!(stage.rung().len(), 2, "one message by WhatsApp and one by e-mail");
    assert_eq!(stage.recorded("alerts/"), ["firing"]);
    stage.engine.on_announced(2);
    stage.sample("metrics/docker/web/network", 8, 0, 90.0);
    assert!(stage.engine.commit(NOW_MS).is_empty(), "acknowledged before all is recorded");
    stage.engine.on_announced(3);
    let acknowledged = stage.engine.commit(NOW_MS);
    assert_eq!(acknowledged, [(Topic::new(CPU).expect("a topic"), Offset(7), PartitionId(0))]);
    assert_eq!(stage.engine.commit(NOW_MS).len(), 1, "the sample that arrived meanwhile");
    assert!(stage.engine.commit(NOW_MS).is_empty());
    assert!(stage.rung().is_empty() && stage.recorded("alerts/").is_empty());
}

/// The consumer is killed after it has written messages to its state file, but before it has sent
/// them. The consumer sends the messages after its restart.
#[test]
fn what_was_written_and_not_told_is_told_by_the_next_run() {
    let folder = tempfile::tempdir().expect("a folder");
    let (store, mut memory) = Store::open(folder.path(), "c1", NOW_MS).expect("opened");
    drop(store);
    let mut first = Stage::with(folder.path(), None, memory.clone());
    first.sample(CPU, 0, 0, 90.0);
    first.engine.commit(NOW_MS);
    let order = first.rung().remove(0);
    // Builds the content that the state file would have had when the consumer was killed.
    memory.notify(Notice::new(0, Destination::Console, order.notice.alert.clone()));
    memory.notify(order.notice.clone());
    memory
        .announcements
        .push_back(Announcement { sequence: 1, ..first.announcements.try_recv().expect("one") });
    memory.next_sequence = 2;
    let (store, _) = Store::open(folder.path(), "c1", NOW_MS).expect("opened");
    store.write(&memory).expect("written");
    drop(store);

    let mut second = Stage::open(folder.path());
    assert_eq!(second.printed().matches("*** THRESHOLD EXCEEDED ***").count(), 1);
    let rung = second.rung();
    assert!(rung.len() == 1 && rung[0].maybe_sent, "the carrier is asked first: {rung:?}");
    assert_eq!(second.announced(), [1], "with its old sequence");
    second.engine.on_event(Event::Delivered { id: rung[0].notice.id, arrived: true }, NOW_MS);
    second.engine.on_announced(2);
    second.engine.commit(NOW_MS);
    drop(second);

    let mut third = Stage::open(folder.path());
    assert_eq!((third.printed().as_str(), third.rung().len(), third.announced().len()), ("", 0, 0));
}

#[test]
fn a_state_that_cannot_be_written_silences_no_alert_and_acknowledges_nothing() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::open(folder.path());
    // The state is first written to a temporary file next to the state file. The test creates a
    // folder with the temporary file's name, so that the write fails.
    let in_the_way = folder.path().join("c1.offsets.new");
    std::fs::create_dir(&in_the_way).expect("made");
    stage.sample(CPU, 0, 0, 90.0);
    assert!(stage.engine.commit(NOW_MS).is_empty());
    assert_eq!(stage.printed().matches("*** THRESHOLD EXCEEDED ***").count(), 1);
    std::fs::remove_dir(&in_the_way).expect("removed");
    stage.engine.on_announced(3);
    assert_eq!(stage.engine.commit(NOW_MS).len(), 1, "acknowledged once the state is written");
    assert_eq!(stage.printed().matches("*** THRESHOLD EXCEEDED ***").count(), 1);
}

#[test]
fn what_is_late_is_shown_and_wakes_nobody_until_a_sample_that_is_not() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::open(folder.path());
    let late = format!("{{\"ts\":{},\"value\":90,\"late\":true}}", NOW_MS - 10_000);
    stage.payload(CPU, 0, late.as_bytes());
    stage.engine.commit(NOW_MS);
    assert!(stage.printed().contains("(late sample)"), "{}", stage.printed());
    assert!(stage.rung().is_empty());
    stage.sample(CPU, 1, 0, 91.0);
    stage.engine.commit(NOW_MS);
    assert_eq!(stage.rung().len(), 2);
    let told: Vec<_> = stage.records("alerts/").iter().map(|r| r["told"].as_bool()).collect();
    assert_eq!(told, [Some(false), Some(true)], "recorded again when people are notified");
    assert_eq!(stage.printed().lines().count(), 1);
}

#[test]
fn what_cannot_be_delivered_is_kept_and_shown_by_the_next_channel() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::open(folder.path());
    stage.sample("metrics/docker/web/memory", 0, 0, 90.0);
    stage.engine.commit(NOW_MS);
    assert_eq!(stage.printed(), "", "this rule notifies WhatsApp only");
    let id = stage.rung()[0].notice.id;
    stage.engine.on_event(Event::Dead { id, reason: "code 63016".to_owned() }, NOW_MS);
    stage.engine.commit(NOW_MS);
    let printed = stage.printed();
    assert!(printed.contains("63016") && printed.contains("aklight alerts retry"), "{printed}");
    assert!(printed.contains("whatsapp:+34*******89"), "{printed}");
    assert_eq!(printed.matches("*** THRESHOLD EXCEEDED ***").count(), 1, "{printed}");
    let letters = DeadLetters::of(folder.path()).take().expect("letters");
    assert_eq!((letters.len(), letters[0].reason.as_str()), (1, "code 63016"));
    drop(stage);
    assert!(Stage::open(folder.path()).rung().is_empty(), "a dead letter is not sent again");
}

#[test]
fn what_was_processed_is_skipped_and_what_is_broken_is_passed_over() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::open(folder.path());
    stage.payload(CPU, 4, b"nonsense");
    stage.sample(CPU, 5, 0, 90.0);
    stage.engine.commit(NOW_MS);
    stage.sample(CPU, 4, 0, 10.0);
    stage.sample(CPU, 5, 0, 10.0);
    stage.engine.commit(NOW_MS);
    assert_eq!(stage.printed().lines().count(), 1, "{}", stage.printed());
    let behind = stage.engine.behind(&[(PartitionId(0), Offset(3)), (PartitionId(1), Offset(3))]);
    assert_eq!(behind, [(PartitionId(0), Offset(3), Offset(6))]);
}

#[test]
fn consumers_do_not_judge_alerts_and_an_alert_with_too_long_a_topic_is_told_all_the_same() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::open(folder.path());
    stage.sample("alerts/hot/metrics/docker/web/cpu", 0, 0, 99.0);
    let long = format!("metrics/docker/{}/cpu", "x".repeat(235));
    stage.sample(&long, 1, 0, 99.0);
    stage.engine.commit(NOW_MS);
    assert_eq!(stage.printed().lines().count(), 1);
    assert_eq!((stage.rung().len(), stage.recorded("alerts/").len()), (2, 0));
}

#[test]
fn reminders_and_silence_wait_for_a_broker() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::open(folder.path());
    stage.sample(CPU, 0, 0, 90.0);
    stage.engine.commit(NOW_MS);
    stage.engine.on_tick(NOW_MS + 40_000);
    stage.engine.commit(NOW_MS + 40_000);
    assert_eq!(stage.printed().lines().count(), 1, "no reminder while not connected");
    stage.engine.watch(Some(NOW_MS));
    stage.engine.on_tick(NOW_MS + 40_000);
    stage.engine.commit(NOW_MS + 40_000);
    assert_eq!(stage.printed().lines().count(), 2);
    assert!(stage.printed().contains("is 90.0 %, limit > 80, for 40s now"), "{}", stage.printed());
    assert_eq!(stage.recorded("alerts/"), ["firing"], "a reminder is not recorded");
}

fn message(topic: &str, payload: &str) -> Message {
    Message {
        extras: Default::default(),
        topic: Topic::new(topic).expect("a topic"),
        offset: Offset(0),
        partition: PartitionId(0),
        key: b"k"[..].to_vec().into(),
        payload: payload.as_bytes().to_vec().into(),
    }
}

/// A consumer's machine fails, and some of the monitored producers fail at the same time. A second consumer with the
/// same id takes over. It must report that these producers are silent, although only the first consumer ever received
/// samples from them.
#[test]
fn who_takes_over_misses_what_the_other_one_had_heard_of() {
    let folder = tempfile::tempdir().expect("a folder");
    let silent = "[[rule]]\nname = \"silent\"\nmatch = \"metrics/docker/+/cpu\"\nabsent = \"30s\"";
    let mut stage = Stage::by(folder.path(), silent, 0);
    let absent = ",\"aklight.alert.absent\":\"10s\"";
    let gone = info(absent).replace("\"value\":1", "\"value\":0");
    let told = |topic: &str| {
        let record = format!(
            "{{\"ts\":1,\"state\":\"firing\",\"rule\":\"silent\",\"topic\":\"{topic}\",\"consumer\":\"c1\"}}"
        );
        message(&format!("alerts/silent/{topic}"), &record)
    };
    let heard = [
        "metrics/docker/host2/cpu",
        "metrics/docker/host3/cpu",
        "metrics/docker/host2/web/state",
        "metrics/docker/host2/old/state",
        "metrics/docker/host2/db/state",
    ];
    let left = Left {
        infos: vec![
            message("info/docker/host2/web", &info(absent)),
            message("info/docker/host2/db", &info("")),
            message("info/docker/host2/old", &gone),
        ],
        heard: heard.map(|topic| message(topic, r#"{"value":1}"#)).to_vec(),
        alerts: vec![told("metrics/docker/host3/cpu")],
        ..Left::default()
    };
    stage.engine.adopt(&left, NOW_MS);
    stage.engine.watch(Some(NOW_MS));
    stage.engine.on_tick(NOW_MS + 9_000);
    stage.engine.commit(NOW_MS + 9_000);
    assert_eq!(stage.recorded("alerts/"), [""; 0]);
    stage.engine.on_tick(NOW_MS + 31_000);
    stage.engine.commit(NOW_MS + 31_000);
    let recorded = stage.records("alerts/");
    let missed: Vec<_> = recorded.iter().map(|record| record["topic"].as_str()).collect();
    assert_eq!(missed, [Some("metrics/docker/host2/cpu"), Some("metrics/docker/host2/web/state")]);
}

/// Lets a second consumer take over from `first`, and gives it a sample above the rule's limit at the time `later`.
/// Returns whether the second consumer then sends a message. Assumes that all messages of `first` were delivered.
fn rings_after_a_takeover(first: &mut Stage, rules: &str, later: u64) -> bool {
    let folder = tempfile::tempdir().expect("a folder");
    let mut second = Stage::by(folder.path(), rules, 0);
    second.engine.adopt(&left(first), NOW_MS);
    second.sample_at(CPU, 0, later, 91.0);
    second.engine.commit(later);
    !second.rung().is_empty()
}

#[test]
fn who_takes_over_tells_what_was_withheld_and_only_that() {
    let folder = tempfile::tempdir().expect("a folder");
    let later = NOW_MS + 60_000;
    // The quiet hours are chosen to include `NOW_MS` (02:52:07 UTC), the time of the first sample, and to end before
    // `later`.
    let quiet = format!("[quiet]\nfrom = \"02:00\"\nto = \"02:53\"\nzone = \"UTC\"\n{RULES}");
    let mut stage = Stage::by(folder.path(), &quiet, 0);
    stage.sample(CPU, 0, 0, 90.0);
    stage.engine.commit(NOW_MS);
    assert!(stage.rung().is_empty(), "withheld in quiet hours");
    assert!(rings_after_a_takeover(&mut stage, &quiet, later), "nobody was told in the night");
    stage.sample_at(CPU, 1, later, 90.0);
    stage.engine.commit(later);
    assert_eq!(stage.deliver(later), 2, "sent after the quiet hours");
    assert!(!rings_after_a_takeover(&mut stage, &quiet, later), "sent only once");

    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::open(folder.path());
    stage.sample(CPU, 0, 0, 90.0);
    stage.engine.commit(NOW_MS);
    let until = NOW_MS + 50_000;
    let mute = format!(
        "{{\"action\":\"mute\",\"rule\":\"+\",\"match\":\"#\",\"by\":\"a\",\"until\":{until}}}"
    );
    stage.payload("actions/alerts", 1, mute.as_bytes());
    stage.engine.commit(NOW_MS);
    assert_eq!(stage.deliver(NOW_MS), 2, "sent before the mute");
    assert!(!rings_after_a_takeover(&mut stage, RULES, later), "already sent");
}

/// Returns what a consumer has stored at the broker since the last call: the newest record of each alert, and all
/// records about message deliveries. A consumer that takes over builds its state from these records.
fn left(stage: &mut Stage) -> Left {
    let mut left = Left::default();
    for announcement in std::iter::from_fn(|| stage.announcements.try_recv().ok()) {
        let message = message(&announcement.topic, &announcement.payload);
        if announcement.topic.starts_with("deliveries/") {
            left.deliveries.push(message);
        } else {
            left.alerts.retain(|known| known.topic != message.topic);
            left.alerts.push(message);
        }
    }
    left
}

/// A consumer's machine is lost, together with all messages that were waiting on it. Another
/// consumer with the same id takes over. It sends every message that the broker's records do not
/// show as sent.
#[test]
fn who_takes_over_tells_what_was_never_said_to_be_sent() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut first = Stage::by(folder.path(), RULES, 5_000);
    first.sample(CPU, 0, 0, 90.0);
    first.sample("metrics/docker/db/cpu", 1, 0, 90.0);
    first.engine.commit(NOW_MS + 5_000);
    let lost = first.rung();
    let (telephone, mail) = (&lost[0].notice, &lost[1].notice);
    // The two alerts have caused an e-mail and a WhatsApp message. Mark only the e-mail as sent, and then end the first
    // alert. The consumer that takes over must repeat the WhatsApp message but not the e-mail.
    first.engine.on_event(Event::Delivered { id: mail.id, arrived: false }, NOW_MS);
    first.sample_at(CPU, 2, NOW_MS + 6_000, 10.0);
    first.engine.commit(NOW_MS + 6_000);
    let left = left(&mut first);
    assert_eq!(left.alerts.len(), 2);

    let folder = tempfile::tempdir().expect("another");
    let mut second = Stage::by(folder.path(), RULES, 5_000);
    second.engine.adopt(&left, NOW_MS + 30_000);
    second.engine.commit(NOW_MS + 30_000);
    let rung = second.rung();
    let told: Vec<_> = rung
        .iter()
        .map(|Order { notice, maybe_sent }| {
            let alerts = notice.alerts().map(|a| (a.topic.as_str(), a.state()));
            (notice.destination.channel(), *maybe_sent, alerts.collect::<Vec<_>>())
        })
        .collect();
    let (over, firing) = ((CPU, "ok"), ("metrics/docker/db/cpu", "firing"));
    let expect = [
        (Channel::WhatsApp, true, vec![firing]),
        (Channel::WhatsApp, true, vec![over]),
        (Channel::Email, true, vec![over]),
    ];
    assert_eq!(told, expect, "the e-mail about `db` was already sent");
    let again = &rung[0].notice;
    assert_eq!((again.id, again.reference("c1")), (telephone.id, telephone.reference("c1")));
    let said = what(&again.alert);
    assert_eq!(said, "db: CPU use is 90.0 %, limit > 80");
    // The ids of new messages continue after those of the first consumer, so that a new message is
    // not mistaken for one that was already sent.
    second.sample_at("metrics/docker/new/cpu", 3, NOW_MS + 30_000, 90.0);
    second.engine.commit(NOW_MS + 35_000);
    let known: Vec<_> = lost.iter().chain(&rung).map(|order| order.notice.id).collect();
    let new = second.rung();
    assert!(new.len() == 2 && new.iter().all(|order| !known.contains(&order.notice.id)), "{new:?}");
    // A third consumer, which takes over from the second, finds that all messages were sent.
    for order in rung.iter().chain(&new) {
        second.engine.on_event(Event::Delivered { id: order.notice.id, arrived: true }, NOW_MS);
    }
    second.engine.commit(NOW_MS + 35_000);
    let mut all = self::left(&mut second);
    all.alerts.extend(left.alerts);
    all.deliveries.extend(left.deliveries);
    let mut third = Stage::by(tempfile::tempdir().expect("a third").path(), RULES, 5_000);
    third.engine.adopt(&all, NOW_MS + 60_000);
    third.engine.commit(NOW_MS + 60_000);
    assert_eq!(third.rung().len(), 0);
}

/// An alert ended and began again before anybody was told of its end. The value of the new alert
/// must not appear in the message about the end of the previous one.
#[test]
fn who_takes_over_tells_the_end_without_the_value_of_the_next_alert() {
    let rules = RULES.replace("fire = \"> 80\"", "fire = \"> 80\"\nfor = \"10s\"");
    assert_ne!(rules, RULES);
    let folder = tempfile::tempdir().expect("a folder");
    let mut first = Stage::by(folder.path(), &rules, 0);
    for (offset, (at, value)) in
        (0..).zip([(0, 90.0), (10_000, 91.0), (11_000, 10.0), (12_000, 93.0)])
    {
        first.sample_at(CPU, offset, NOW_MS + at, value);
        first.engine.commit(NOW_MS + at);
    }
    let folder = tempfile::tempdir().expect("another");
    let mut second = Stage::by(folder.path(), &rules, 0);
    second.engine.adopt(&left(&mut first), NOW_MS + 30_000);
    second.engine.commit(NOW_MS + 30_000);
    let told: Vec<_> = second.rung().iter().map(|order| what(&order.notice.alert)).collect();
    assert_eq!(told.first().map(String::as_str), Some("web: the previous alert is over"));
    assert!(told.iter().all(|text| !text.contains("93")), "{told:?}");
}

/// A consumer dies before it has sent its e-mails and before it has stored all its records at the
/// broker. A second consumer with the same id takes over. It sends the one e-mail that the stored
/// records mention, and later an e-mail about the end of that alert. Then the first consumer is
/// started again, and must send nothing.
#[test]
fn who_comes_back_tells_nothing_that_another_told() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut first = Stage::mailing(folder.path(), BY_MAIL, vec![anna()]);
    first.sample(CPU, 0, 0, 90.0);
    first.sample("metrics/docker/db/cpu", 1, 0, 90.0);
    first.engine.commit(NOW_MS);
    assert_eq!(first.rung().len(), 2);
    let mut left = left(&mut first);
    // Drop the records about the second alert, as if they had never reached the broker. Only the first consumer then
    // knows of that alert.
    left.alerts.pop();
    left.deliveries.pop();
    drop(first);
    let other = tempfile::tempdir().expect("another");
    let mut second = Stage::mailing(other.path(), BY_MAIL, vec![anna()]);
    second.engine.adopt(&left, NOW_MS + 30_000);
    second.sample_at(CPU, 2, NOW_MS + 30_000, 10.0);
    for _ in 0..2 {
        second.engine.commit(NOW_MS + 30_000);
        for order in second.rung() {
            let id = order.notice.id;
            second.engine.on_event(Event::Delivered { id, arrived: false }, NOW_MS + 30_000);
        }
    }
    let told = self::left(&mut second);
    left.alerts = told.alerts;
    left.deliveries.extend(told.deliveries);
    assert_eq!(
        left.deliveries.len(),
        4,
        "two e-mails, each queued and sent: {:?}",
        left.deliveries
    );

    let mut back = Stage::waiting(folder.path(), BY_MAIL, vec![anna()]);
    back.engine.commit(NOW_MS + 60_000);
    assert_eq!((back.rung().len(), back.recorded("").len()), (0, 0), "it is not its turn");
    back.engine.adopt(&left, NOW_MS + 60_000);
    back.engine.begin(NOW_MS + 60_000);
    back.engine.commit(NOW_MS + 60_000);
    assert_eq!(back.rung().len(), 0);
    // `back` is the first consumer after its restart. Its state file still holds records that are queued for the
    // broker. `back` sends these records under their old sequence numbers, but updates them to the current status of
    // each alert and e-mail.
    assert_eq!(back.recorded(""), ["sent", "ok", "failed", "ok"]);
}

/// A consumer dies before it acknowledges the processed samples to the broker. The consumer that
/// takes over receives these samples again, but does not repeat the messages that they caused.
#[test]
fn what_the_broker_sends_again_after_a_takeover_rings_no_second_time() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut first = Stage::open(folder.path());
    for (offset, value) in [(0, 90.0), (1, 50.0)] {
        first.sample(CPU, offset, 0, value);
        first.engine.commit(NOW_MS);
        assert_eq!(first.deliver(NOW_MS), 2);
    }
    let mut second = Stage::open(tempfile::tempdir().expect("another").path());
    second.engine.adopt(&left(&mut first), NOW_MS);
    for (offset, value) in [(0, 90.0), (1, 50.0)] {
        second.sample(CPU, offset, 0, value);
    }
    second.engine.commit(NOW_MS);
    assert_eq!((second.rung().len(), second.recorded("alerts/").len()), (0, 0));
}

/// A channel gives up on a message, and the consumer dies before the fallback channel has delivered
/// the alert. The consumer that takes over sends the alert through the fallback channel.
#[test]
fn who_takes_over_tells_what_was_on_its_way_by_the_fallback() {
    let rules = RULES.replace("notify", "fallback = [\"email\"]\nnotify");
    let folder = tempfile::tempdir().expect("a folder");
    let mut first = Stage::by(folder.path(), &rules, 0);
    first.sample("metrics/docker/web/memory", 0, 0, 90.0);
    first.engine.commit(NOW_MS);
    let id = first.rung()[0].notice.id;
    first.engine.on_event(Event::Dead { id, reason: "code 63016".to_owned() }, NOW_MS);
    first.engine.commit(NOW_MS);
    let mut second = Stage::by(tempfile::tempdir().expect("another").path(), &rules, 0);
    second.engine.adopt(&left(&mut first), NOW_MS + 30_000);
    second.engine.commit(NOW_MS + 30_000);
    let rung = second.rung();
    assert_eq!(rung.len(), 1, "{rung:?}");
    assert_eq!(rung[0].notice.destination, anna());
}

/// A consumer dies while it is retrying a message. A fallback channel has already reported the message's alert. The
/// consumer that takes over keeps trying to send the message, and does not use the fallback channel again.
#[test]
fn who_takes_over_tries_on_what_was_delayed_and_tells_no_fallback_again() {
    let rules = RULES.replace("notify", "fallback = [\"email\"]\nnotify");
    let folder = tempfile::tempdir().expect("a folder");
    let mut first = Stage::by(folder.path(), &rules, 0);
    first.sample("metrics/docker/web/memory", 0, 0, 90.0);
    first.engine.commit(NOW_MS);
    let late = first.rung()[0].notice.id;
    let held_up = |id| Event::HeldUp { id, reason: "429".to_owned() };
    first.engine.on_event(held_up(late), NOW_MS);
    first.engine.commit(NOW_MS + 1);
    let by_mail = first.rung()[0].notice.id;
    first.engine.on_event(Event::Delivered { id: by_mail, arrived: true }, NOW_MS + 1);
    first.engine.commit(NOW_MS + 1);
    let mut second = Stage::by(tempfile::tempdir().expect("another").path(), &rules, 0);
    second.engine.adopt(&left(&mut first), NOW_MS + 30_000);
    second.engine.commit(NOW_MS + 30_000);
    let rung = second.rung();
    assert_eq!(rung.len(), 1, "{rung:?}");
    assert_eq!(rung[0].notice.destination.channel(), Channel::WhatsApp);
    second.engine.on_event(held_up(rung[0].notice.id), NOW_MS + 90_000);
    second.engine.commit(NOW_MS + 90_001);
    assert_eq!(second.rung().len(), 0);
}

#[test]
fn other_rules_keep_the_state_of_those_that_keep_their_name() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::open(folder.path());
    stage.sample(CPU, 0, 0, 90.0);
    stage.sample("metrics/docker/web/memory", 1, 0, 90.0);
    stage.engine.commit(NOW_MS);
    let only_hot = RULES.split("[[rule]]").take(2).collect::<Vec<_>>().join("[[rule]]");
    stage.engine.replace_rules(file::parse(Path::new("test"), &only_hot).expect("right"));
    stage.sample(CPU, 2, 0, 50.0);
    stage.sample("metrics/docker/web/memory", 3, 0, 50.0);
    stage.engine.commit(NOW_MS);
    assert_eq!(stage.printed().matches("--- RESOLVED ---").count(), 1, "{}", stage.printed());
    assert_eq!(stage.rung().len(), 5, "two alerts and one end; rule `hot` has two channels");
}

const WEB: &str = "metrics/docker/p/web/memory";

fn info(labels: &str) -> String {
    format!("{{\"ts\":{NOW_MS},\"value\":1,\"unit\":\"present\",\"id\":\"abc\"{labels}}}")
}

const GENERAL: &str = r#"
[[rule]]
name = "container-memory"
match = "metrics/docker/+/+/memory"
fire = "> 95"
severity = "critical"
"#;

#[test]
fn a_containers_label_is_a_rule_for_it_alone_as_long_as_it_is_there() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::by(folder.path(), GENERAL, 0);
    let labels = r#","aklight.alert.memory":"> 50 clear < 40","aklight.alert.notify":"email""#;
    stage.payload("info/docker/p/web", 0, info(labels).as_bytes());
    stage.sample(WEB, 1, 0, 60.0);
    stage.sample("metrics/docker/p/db/memory", 2, 0, 60.0);
    stage.engine.commit(NOW_MS);
    let rung = stage.rung();
    assert_eq!(rung.len(), 1, "{rung:?}");
    assert_eq!(rung[0].notice.destination, anna());
    assert_eq!(rung[0].notice.alert.rule, "label-memory");
    assert_eq!(rung[0].notice.alert.limit, "> 50");
    // Restart the consumer while the alert fires, and do not send the container's labels again. The consumer must still
    // apply the limits from the labels, so the next two samples must cause no new message.
    drop(stage);
    let mut stage = Stage::by(folder.path(), GENERAL, 0);
    stage.sample(WEB, 3, 0, 45.0);
    stage.sample(WEB, 4, 0, 99.0);
    stage.engine.commit(NOW_MS);
    assert!(stage.rung().iter().all(|order| order.maybe_sent), "only messages of the last run");
    stage.payload("info/docker/p/web", 5, format!("{{\"ts\":{NOW_MS},\"value\":0}}").as_bytes());
    stage.engine.commit(NOW_MS);
    let file = std::fs::read_to_string(folder.path().join("c1.offsets")).expect("a file");
    let listed: Vec<_> = file.lines().filter(|line| line.starts_with("topic|")).collect();
    assert_eq!(listed, ["topic|metrics/docker/p/db/memory|0|2"]);
    let rung = stage.rung();
    assert_eq!(rung.len(), 1, "{rung:?}");
    assert_eq!(rung[0].notice.alert.reason, "the container was removed");
    // A new container reuses the name but has no label, so the rule from the rules file applies to
    // it.
    stage.payload("info/docker/p/web", 6, info("").as_bytes());
    stage.sample(WEB, 7, 0, 60.0);
    stage.sample(WEB, 8, 0, 96.0);
    stage.engine.commit(NOW_MS);
    let rung = stage.rung();
    assert_eq!(rung.len(), 2, "{rung:?}");
    assert_eq!(rung[0].notice.alert.rule, "container-memory");
}

/// Two records say that a container was renamed: one under its old name and one under its new name.
/// They may be in different partitions, so they may arrive in either order.
#[test]
fn an_alert_goes_on_under_a_containers_new_name_and_nobody_is_told() {
    const SHOP: &str = "metrics/docker/p/shop/memory";
    let last = format!(r#"{{"ts":{NOW_MS},"value":0,"id":"abc","renamed":"shop"}}"#);
    let last = ("info/docker/p/web", last);
    let first = ("info/docker/p/shop", info(r#","formerly":"web""#));
    for told in [[&last, &first], [&first, &last]] {
        let folder = tempfile::tempdir().expect("a folder");
        let mut stage = Stage::by(folder.path(), GENERAL, 0);
        stage.payload("info/docker/p/web", 0, info("").as_bytes());
        stage.sample(WEB, 1, 0, 99.0);
        stage.engine.commit(NOW_MS);
        assert_eq!(stage.deliver(NOW_MS), 2);
        let act = |action: &str, pattern: &str| {
            let until = NOW_MS + 60_000;
            format!(
                r#"{{"action":"{action}","rule":"+","match":"{pattern}","by":"anna","until":{until}}}"#
            )
        };
        stage.payload("actions/alerts", 2, act("acknowledge", WEB).as_bytes());
        stage.payload("actions/alerts", 3, act("mute", "metrics/docker/+/web/cpu").as_bytes());
        stage.engine.commit(NOW_MS);
        stage.records("alerts/");
        for (n, (topic, payload)) in (0..).zip(told) {
            stage.payload(topic, 4 + 2 * n, payload.as_bytes());
            // A sample under the container's old name (`WEB`) may arrive late, after the `info` record that announces
            // the new name (`first`). The test sends one such sample, which must not cause a second alert.
            let is_late = told[0] == &first && n == 0;
            stage.sample(if is_late { WEB } else { SHOP }, 5 + 2 * n, 0, 99.0);
        }
        stage.engine.commit(NOW_MS);
        assert_eq!(stage.deliver(NOW_MS), 0);
        let records = stage.records("alerts/container-memory/");
        let last = |topic: &str| records.iter().rfind(|record| record["topic"] == topic);
        assert_eq!(last(WEB).expect("its end")["state"], "ok");
        let goes_on = last(SHOP).expect("its new place");
        assert_eq!((&goes_on["state"], &goes_on["told"]), (&"firing".into(), &true.into()));
        assert_eq!(goes_on["acknowledged_by"], "anna");
        assert_eq!(stage.printed().lines().count(), 1, "{}", stage.printed());
        // When the renamed container's alert ends, people are notified as for any other alert.
        stage.sample(SHOP, 30, 0, 5.0);
        stage.engine.commit(NOW_MS);
        assert_eq!(stage.deliver(NOW_MS), 2);
    }
}

/// In this test, a container's labels set the severity and the notification channel, but no alert threshold. These
/// settings must apply to the alerts that the rules file raises for the container.
#[test]
fn labels_of_severity_and_channels_count_for_the_general_rules_too() {
    let folder = tempfile::tempdir().expect("a folder");
    let rules = GENERAL.replace("critical", "info");
    let mut stage = Stage::by(folder.path(), &rules, 0);
    let labels = r#","aklight.alert.severity":"critical","aklight.alert.notify":"email""#;
    // The test covers both orders: the labels of `web` arrive before its first sample, and those of `db` after it. The
    // container `other` has no labels, so it must keep the settings of the rule.
    stage.payload("info/docker/p/web", 0, info(labels).as_bytes());
    stage.sample("metrics/docker/p/db/memory", 1, 0, 60.0);
    stage.payload("info/docker/p/db", 2, info(labels).as_bytes());
    for (n, container) in (3..).zip(["web", "db", "other"]) {
        stage.sample(&format!("metrics/docker/p/{container}/memory"), n, 0, 99.0);
    }
    stage.engine.commit(NOW_MS);
    let told: Vec<_> = stage
        .rung()
        .into_iter()
        .map(|Order { notice, .. }| {
            let severity = notice.alert.severity.as_str();
            (notice.alert.topic, severity, notice.destination.channel())
        })
        .collect();
    let topic = |container: &str| format!("metrics/docker/p/{container}/memory");
    let expect = [
        (topic("web"), "critical", Channel::Email),
        (topic("db"), "critical", Channel::Email),
        (topic("other"), "info", Channel::WhatsApp),
        (topic("other"), "info", Channel::Email),
    ];
    assert_eq!(told, expect);
    // The labels of `web`, which chose e-mail only, are removed while its alert fires. The alert continues, and its end
    // is reported on both channels of the rule.
    stage.payload("info/docker/p/web", 6, info("").as_bytes());
    stage.sample(WEB, 7, 0, 10.0);
    stage.engine.commit(NOW_MS);
    assert_eq!(stage.rung().len(), 2);
}

#[test]
fn a_label_that_says_off_silences_the_general_rule_and_a_wrong_one_leaves_it() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::by(folder.path(), GENERAL, 0);
    stage.payload("info/docker/p/web", 0, info(r#","aklight.alert.memory":"off""#).as_bytes());
    stage.payload("info/docker/p/db", 1, info(r#","aklight.alert.memory":"90""#).as_bytes());
    stage.sample(WEB, 2, 0, 99.0);
    stage.sample("metrics/docker/p/db/memory", 3, 0, 99.0);
    stage.engine.commit(NOW_MS);
    let topics: Vec<_> = stage.rung().into_iter().map(|o| o.notice.alert.topic).collect();
    assert_eq!(topics, ["metrics/docker/p/db/memory"; 2]);
    // The new `info` record lacks the label that had switched off the memory rule for this container. So the rule
    // applies again, and the sample of 99 makes it fire.
    stage.payload("info/docker/p/web", 4, info("").as_bytes());
    stage.sample(WEB, 5, 0, 99.0);
    stage.engine.commit(NOW_MS);
    assert_eq!(stage.rung().len(), 2);
}

#[test]
fn a_container_killed_for_memory_rings_with_its_exit_code_and_its_last_minute() {
    let folder = tempfile::tempdir().expect("a folder");
    let rules = r#"
[[rule]]
name = "container-failed"
match = "metrics/docker/+/+/state"
field = "failed"
fire = "== 1"
"#;
    let mut stage = Stage::by(folder.path(), rules, 0);
    let die = r#"{"ts":1795229527000,"value":1,"unit":"event","event":"die","image":"x","restarts":2,
        "exit_code":137,"oom_killed":1,"failed":1,"last_cpu":[1,50,99],"last_memory":[20,60,99.6],"last_ts":1795229526000}"#;
    stage.payload("events/docker/p/web", 0, die.as_bytes());
    let state = r#"{"ts":1795229527000,"value":0,"unit":"state","state":"exited","health":"none","exit_code":137,"oom_killed":1,"failed":1}"#;
    stage.payload("metrics/docker/p/web/state", 1, state.as_bytes());
    stage.engine.commit(NOW_MS);
    let expect = "web on p was killed because its memory was used up; 2 restarts; cpu ▁▅█ 99.0 %, memory ▂▅█ 99.6 % (peak)";
    assert!(stage.printed().contains(expect), "{}", stage.printed());
    assert_eq!(stage.records("alerts/")[0]["text"], expect);
    assert_eq!(stage.rung()[0].notice.alert.context.split(';').next(), Some("2 restarts"));
}

#[test]
fn an_alert_names_the_field_in_words_and_its_limit_with_a_unit() {
    let folder = tempfile::tempdir().expect("a folder");
    let rule = |name: &str, metric: &str, field: &str, fire: &str| {
        format!(
            "[[rule]]\nname = \"{name}\"\nmatch = \"metrics/docker/+/{metric}\"\nfield = \"{field}\"\nfire = \"{fire}\"\n"
        )
    };
    let rules = [
        rule("full", "disk", "fs_used_percent", "> 90"),
        rule("writes", "disk", "written_bytes_s", "> 1500000"),
        rule("memory", "memory", "bytes", ">= 2e9"),
        rule("exit", "state", "exit_code", "!= 0"),
        rule("queue", "mail", "queue_length", "> 5"),
        rule("errors", "network", "rx_errors", "> 2") + "increase = \"10m\"\n",
        rule("flow", "network", "value", "> 1000000"),
    ];
    let mut stage = Stage::by(folder.path(), &rules.concat(), 0);
    let mut payload = |metric: &str, offset, fields: &str| {
        let payload =
            format!("{{\"ts\":{NOW_MS},\"value\":7000000,\"unit\":\"bytes/s\",{fields}}}");
        stage.payload(&format!("metrics/docker/p/{metric}"), offset, payload.as_bytes());
    };
    payload("disk", 0, r#""fs_used_percent":100,"written_bytes_s":5e6"#);
    payload("memory", 1, r#""bytes":3e9"#);
    payload("state", 2, r#""exit_code":3"#);
    payload("mail", 3, r#""queue_length":12"#);
    payload("network", 4, r#""rx_errors":0"#);
    payload("network", 5, r#""rx_errors":4"#);
    stage.engine.commit(NOW_MS);
    for said in [
        "p: used disk space is 100.0 %, limit > 90",
        "p: write rate is 5.0 MB/s, limit > 1.5 MB/s",
        "p: used memory is 3.0 GB, limit >= 2.0 GB",
        "p: exit code not 0",
        "p: queue length is 12, limit > 5",
        "p: number of receive errors grew by 4, limit > 2 in 10m",
        "p: network traffic is 7.0 MB/s, limit > 1.0 MB/s",
    ] {
        assert!(stage.printed().contains(said), "{said} in:\n{}", stage.printed());
    }
}

/// A value moves around the limit of a rule for a minute, with a sample every second. This causes
/// one message about the alert, and one about its end.
#[test]
fn a_value_that_hovers_around_the_threshold_rings_once() {
    let folder = tempfile::tempdir().expect("a folder");
    let rules = r#"
[[rule]]
name = "hot"
match = "metrics/docker/+/cpu"
fire = "> 80"
clear = "< 70"
for = "5s"
notify = ["whatsapp"]
"#;
    let mut stage = Stage::by(folder.path(), rules, 0);
    stage.engine.watch(Some(NOW_MS));
    let mut rung = Vec::new();
    for second in 0..=70_u64 {
        let value = if second > 60 { 50.0 } else { [80.1, 79.9][second as usize / 10 % 2] };
        // In the first minute, every seventh sample dips below the `fire` limit but stays above the `clear` limit.
        // These dips must not end the alert or make it fire again.
        let value = if second <= 60 && second % 7 == 6 { 79.5 } else { value };
        let now_ms = NOW_MS + second * 1000;
        let payload = format!("{{\"ts\":{now_ms},\"value\":{value}}}");
        let message = Message {
            extras: Default::default(),
            topic: Topic::new(CPU).expect("a topic"),
            offset: Offset(second),
            partition: PartitionId(0),
            key: b"k"[..].to_vec().into(),
            payload: payload.into_bytes().into(),
        };
        stage.engine.on_message(&message, now_ms);
        stage.engine.on_tick(now_ms);
        stage.engine.commit(now_ms);
        rung.extend(stage.rung().into_iter().map(|order| order.notice.alert.kind));
    }
    use aklight_consumer::rules::Kind;
    assert_eq!(rung, [Kind::Fired, Kind::Resolved]);
}

#[test]
fn every_disk_is_judged_by_itself_and_two_producers_of_one_name_are_told() {
    let folder = tempfile::tempdir().unwrap();
    let mut stage = Stage::by(folder.path(), include_str!("../../config/rules.toml"), 0);
    let full = |ts: u64| {
        format!("{{\"ts\":{ts},\"value\":95,\"unit\":\"percent\",\"fs_used_percent\":95}}")
    };
    let disks = ["metrics/docker/p/disk", "metrics/docker/p/disk/fs/%2Fdata"];
    for (offset, (topic, ts)) in
        disks.iter().flat_map(|topic| [(topic, NOW_MS - 60_000), (topic, NOW_MS)]).enumerate()
    {
        stage.payload(topic, offset as u64, full(ts).as_bytes());
    }
    for (offset, instance) in (4..).zip(["p.1", "p.2", "p.1"]) {
        let cost = format!("{{\"ts\":{NOW_MS},\"value\":0.1,\"instance\":\"{instance}\"}}");
        stage.payload("metrics/docker/p/cost", offset, cost.as_bytes());
    }
    stage.engine.commit(NOW_MS);
    let printed = stage.printed();
    assert!(printed.contains("disk-full: p: used disk space is 95.0 %"), "{printed}");
    assert!(printed.contains("disk-full: /data on p: used disk space is 95.0 %"), "{printed}");
    assert!(printed.contains("name-shared") && printed.contains("another --id"), "{printed}");
}

#[test]
fn what_fires_together_is_one_message_and_the_console_waits_for_nothing() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::by(folder.path(), GENERAL, 5_000);
    for n in 0..60 {
        stage.sample(&format!("metrics/docker/p/web{n}/memory"), n, 0, 99.0);
    }
    stage.engine.commit(NOW_MS);
    assert_eq!(stage.printed().lines().count(), 60);
    assert!(stage.rung().is_empty(), "the messages wait for further alerts");
    stage.engine.commit(NOW_MS + 4_999);
    assert!(stage.rung().is_empty());
    // The consumer is killed while it holds messages back in order to group more alerts into them. The messages are not
    // lost, and are sent when they are due.
    drop(stage);
    let mut stage = Stage::by(folder.path(), GENERAL, 5_000);
    assert!(stage.rung().is_empty(), "the messages are not due yet");
    stage.engine.commit(NOW_MS + 5_000);
    let rung = stage.rung();
    let counts: Vec<_> = rung.iter().map(|order| order.notice.alerts().count()).collect();
    // A message holds at most 50 alerts, so the 60 alerts need two messages. Both are sent by WhatsApp and by e-mail.
    assert_eq!(counts, [50, 50, 10, 10]);
    assert_eq!(stage.recorded("deliveries/c1/email"), ["queued", "queued"], "one per message");
}

#[test]
fn what_is_acknowledged_reminds_nobody_until_it_is_over() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::open(folder.path());
    stage.engine.watch(Some(NOW_MS));
    stage.sample(CPU, 0, 0, 90.0);
    stage.engine.commit(NOW_MS);
    stage.rung();
    let ack = r#"{"ts":1,"action":"acknowledge","rule":"hot","match":"metrics/docker/web/#","by":"anna"}"#;
    stage.payload("actions/alerts", 1, ack.as_bytes());
    stage.engine.commit(NOW_MS);
    let records = stage.records("alerts/");
    assert_eq!(records.last().expect("one")["acknowledged_by"], "anna");
    stage.engine.on_tick(NOW_MS + 40_000);
    stage.engine.commit(NOW_MS + 40_000);
    assert!(stage.rung().is_empty(), "no reminder");
    // There is no reminder of an acknowledged alert after a restart either. The end of the alert is
    // reported, and the next alert causes reminders again.
    drop(stage);
    let mut stage = Stage::open(folder.path());
    stage.engine.watch(Some(NOW_MS));
    stage.engine.on_tick(NOW_MS + 80_000);
    stage.engine.commit(NOW_MS + 80_000);
    assert!(stage.rung().iter().all(|order| order.maybe_sent), "no reminder");
    for (offset, value) in [(2, 10.0), (3, 90.0)] {
        stage.sample(CPU, offset, 0, value);
        stage.engine.commit(NOW_MS + 80_000);
    }
    stage.engine.on_tick(NOW_MS + 120_000);
    stage.engine.commit(NOW_MS + 120_000);
    assert_eq!(stage.rung().len(), 6, "an end, an alert and a reminder, each by two channels");
}

#[test]
fn what_is_muted_wakes_nobody_and_is_told_at_the_end_if_it_still_is_so() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::open(folder.path());
    let until = NOW_MS + 60_000;
    let mute = format!(
        r#"{{"ts":{NOW_MS},"action":"mute","rule":"+","match":"metrics/docker/#","by":"anna","until":{until}}}"#
    );
    stage.payload("actions/alerts", 0, mute.as_bytes());
    stage.sample(CPU, 1, 0, 90.0);
    stage.sample("metrics/docker/other/cpu", 2, 0, 90.0);
    stage.engine.commit(NOW_MS);
    assert!(stage.rung().is_empty());
    assert_eq!(stage.printed().lines().count(), 2, "the console shows muted alerts too");
    assert_eq!(stage.records("alerts/")[0]["muted_until"], until);
    stage.sample("metrics/docker/other/cpu", 3, 0, 10.0);
    drop(stage);
    let mut stage = Stage::open(folder.path());
    stage.engine.on_tick(until);
    stage.sample_at(CPU, 4, until, 90.0);
    stage.sample_at("metrics/docker/other/cpu", 5, until, 10.0);
    stage.engine.commit(until);
    let topics: Vec<_> = stage.rung().into_iter().map(|o| o.notice.alert.topic).collect();
    assert_eq!(topics, [CPU; 2], "an alert that is over needs no message");
}

#[test]
fn the_end_of_what_has_no_more_samples_is_told_when_the_mute_ends() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::by(folder.path(), GENERAL, 0);
    stage.sample(WEB, 0, 0, 99.0);
    stage.engine.commit(NOW_MS);
    assert_eq!(stage.rung().len(), 2);
    let until = NOW_MS + 60_000;
    let mute =
        format!(r##"{{"action":"mute","rule":"+","match":"#","by":"anna","until":{until}}}"##);
    stage.payload("actions/alerts", 1, mute.as_bytes());
    stage.payload("info/docker/p/web", 2, format!("{{\"ts\":{NOW_MS},\"value\":0}}").as_bytes());
    stage.engine.commit(NOW_MS);
    assert!(stage.rung().is_empty(), "muted");
    assert_eq!(stage.printed().matches("--- RESOLVED ---").count(), 1);
    stage.engine.on_tick(until);
    stage.engine.commit(until);
    let told = stage.rung().into_iter().map(|order| order.notice.alert.reason);
    assert_eq!(told.collect::<Vec<_>>(), ["the container was removed"; 2]);
}

/// Alerts are muted for an hour, but a user removes the mute after 33 seconds. The messages that
/// the mute held back are then sent without waiting for the rest of the hour.
#[test]
fn an_unmute_brings_forward_an_end_and_a_reminder_that_waited_for_the_mute() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::by(folder.path(), &format!("{RULES}{GENERAL}"), 0);
    stage.engine.watch(Some(NOW_MS));
    stage.sample(CPU, 0, 0, 90.0);
    stage.sample(WEB, 1, 0, 99.0);
    stage.engine.commit(NOW_MS);
    assert_eq!(stage.deliver(NOW_MS), 4);
    let until = NOW_MS + 3_600_000;
    let mute =
        format!(r##"{{"action":"mute","rule":"+","match":"#","by":"anna","until":{until}}}"##);
    stage.payload("actions/alerts", 2, mute.as_bytes());
    stage.payload("info/docker/p/web", 3, format!("{{\"ts\":{NOW_MS},\"value\":0}}").as_bytes());
    // A reminder is due every 30 s. The console shows it despite the mute, and only once.
    for second in [30, 31, 32] {
        stage.engine.on_tick(NOW_MS + second * 1000);
        stage.engine.commit(NOW_MS + second * 1000);
    }
    assert!(stage.rung().is_empty(), "muted");
    assert_eq!(stage.printed().matches("for 30s now").count(), 1, "{}", stage.printed());
    // The messages that wait for the end of the mute survive a restart.
    drop(stage);
    let now_ms = NOW_MS + 33_000;
    let mut stage = Stage::at(folder.path(), &format!("{RULES}{GENERAL}"), now_ms);
    stage.engine.watch(Some(now_ms));
    let unmute = br##"{"action":"unmute","rule":"+","match":"#","by":"anna"}"##;
    stage.payload_at("actions/alerts", 4, unmute, now_ms);
    for second in 33..60 {
        stage.engine.on_tick(NOW_MS + second * 1000);
        stage.engine.commit(NOW_MS + second * 1000);
    }
    let told = |stage: &mut Stage| {
        let rung = stage.rung().into_iter();
        rung.map(|order| (order.notice.alert.topic, order.notice.alert.at_ms)).collect::<Vec<_>>()
    };
    let rung = told(&mut stage);
    let (end, reminder) = ((WEB.to_owned(), NOW_MS), (CPU.to_owned(), now_ms));
    assert_eq!(rung, [end.clone(), end, reminder.clone(), reminder], "each once, without delay");
    // The next reminder comes at the same time as if there had been no mute.
    stage.engine.on_tick(NOW_MS + 60_000);
    stage.engine.commit(NOW_MS + 60_000);
    assert_eq!(told(&mut stage).len(), 2);
}

const HOUR_MS: u64 = 3_600_000;

/// The test sets the clock back or forward by an hour, as a user might do for summer time. This must not affect any
/// duration that the consumer measures.
#[test]
fn a_clock_that_is_set_back_holds_nothing_and_one_set_forward_hurries_nothing() {
    let rules = r#"
[[rule]]
name = "hot"
match = "metrics/docker/+/cpu"
fire = "> 80"
for = "10s"
repeat = "30s"

[[rule]]
name = "grown"
match = "metrics/docker/+/restarts"
fire = "> 2"
increase = "1m"
"#;
    let rules = format!("{rules}{}", ABSENT.replace("/cpu", "/memory"));
    for (back, restarted) in [(true, false), (true, true), (false, false)] {
        let case = format!("back: {back}, restarted: {restarted}");
        let folder = tempfile::tempdir().expect("a folder");
        let mut stage = Stage::by(folder.path(), &rules, 0);
        stage.engine.watch(Some(NOW_MS));
        stage.sample(CPU, 0, 0, 90.0);
        stage.sample("metrics/docker/web/memory", 1, 0, 50.0);
        stage.sample("metrics/docker/web/restarts", 2, 0, 0.0);
        stage.sample_at("metrics/docker/web/restarts", 3, NOW_MS + 5_000, 5.0);
        stage.sample_at(CPU, 4, NOW_MS + 5_000, 90.0);
        stage.engine.commit(NOW_MS + 5_000);
        assert_eq!(stage.recorded("alerts/"), ["pending", "firing"], "{case}");
        let set = |ms: u64| if back { ms - HOUR_MS } else { ms + HOUR_MS };
        if restarted {
            drop(stage);
            stage = Stage::at(folder.path(), &rules, set(NOW_MS + 5_000));
            stage.engine.watch(Some(set(NOW_MS + 5_000)));
            stage.recorded("");
        } else {
            let by_ms = i64::try_from(HOUR_MS).expect("small");
            stage.engine.clock_set(if back { -by_ms } else { by_ms });
        }
        let (mut seen, mut reminders) = (Vec::new(), 0);
        for second in 6..=66 {
            let now_ms = set(NOW_MS + second * 1000);
            stage.sample_at(CPU, 2 * second, now_ms, 90.0);
            stage.sample_at("metrics/docker/web/restarts", 2 * second + 1, now_ms, 5.0);
            stage.engine.on_tick(now_ms);
            stage.engine.commit(now_ms);
            for record in stage.records("alerts/") {
                let text = |name: &str| record[name].as_str().expect("text").to_owned();
                seen.push((second, format!("{} {}", text("rule"), text("state"))));
            }
            let said = stage.printed().matches("s now").count();
            if std::mem::replace(&mut reminders, said) < said {
                seen.push((second, "reminder".to_owned()));
            }
        }
        let seen: Vec<_> = seen.iter().map(|(second, what)| (*second, what.as_str())).collect();
        // A restarted consumer counts a topic's silence from the restart, because it could not
        // receive samples before then.
        let silent = if restarted { 35 } else { 30 };
        let expect =
            [(10, "hot firing"), (silent, "silent firing"), (40, "reminder"), (65, "grown ok")];
        assert_eq!(seen, expect, "{case}");
    }
}

#[test]
fn an_unmute_takes_the_mute_back() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::open(folder.path());
    let until = NOW_MS + 60_000;
    let mute =
        format!(r##"{{"action":"mute","rule":"hot","match":"#","by":"a","until":{until}}}"##);
    stage.payload("actions/alerts", 0, mute.as_bytes());
    stage.payload(
        "actions/alerts",
        1,
        br##"{"action":"unmute","rule":"hot","match":"#","by":"a"}"##,
    );
    stage.payload("actions/alerts", 2, b"nonsense");
    stage.sample(CPU, 3, 0, 90.0);
    stage.engine.commit(NOW_MS);
    assert_eq!(stage.rung().len(), 2);
}

#[test]
fn in_quiet_hours_only_the_worst_rings_and_the_rest_is_told_together_in_the_morning() {
    let folder = tempfile::tempdir().expect("a folder");
    // `NOW_MS` is 02:52:07 UTC. The quiet hours are chosen so that the first samples fall within them, and the samples
    // a minute later do not.
    let rules = r#"
[quiet]
from = "02:00"
to = "02:53"
zone = "UTC"
except = ["critical"]

[[rule]]
name = "bad"
match = "metrics/docker/+/cpu"
fire = "> 80"
notify = ["whatsapp"]

[[rule]]
name = "worst"
match = "metrics/docker/+/memory"
fire = "> 80"
severity = "critical"
notify = ["whatsapp"]
"#;
    let mut stage = Stage::by(folder.path(), rules, 5_000);
    stage.sample("metrics/docker/a/cpu", 0, 0, 90.0);
    stage.sample("metrics/docker/b/cpu", 1, 0, 90.0);
    stage.sample("metrics/docker/a/memory", 2, 0, 90.0);
    stage.engine.commit(NOW_MS);
    stage.engine.commit(NOW_MS + 5_000);
    let rung = stage.rung();
    assert_eq!((rung.len(), rung[0].notice.alert.rule.as_str()), (1, "worst"));
    let morning = NOW_MS + 60_000;
    stage.sample_at("metrics/docker/a/cpu", 3, morning, 91.0);
    stage.sample_at("metrics/docker/b/cpu", 4, morning, 91.0);
    stage.engine.commit(morning);
    stage.engine.commit(morning + 5_000);
    let rung = stage.rung();
    assert_eq!((rung.len(), rung[0].notice.alerts().count()), (1, 2));
}

#[test]
fn what_became_of_a_message_is_recorded() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::open(folder.path());
    stage.sample(CPU, 0, 0, 90.0);
    stage.engine.commit(NOW_MS);
    let rung = stage.rung();
    let (telephone, mail) = (rung[0].notice.id, rung[1].notice.id);
    stage.engine.on_event(Event::Accepted { id: telephone, sid: "SM1".to_owned() }, NOW_MS);
    stage.engine.on_event(Event::Delivered { id: telephone, arrived: true }, NOW_MS);
    stage.engine.on_event(Event::Delivered { id: mail, arrived: false }, NOW_MS);
    stage.engine.commit(NOW_MS);
    let records = stage.records("deliveries/c1/");
    let of = |id: u64| {
        let id = format!("c1-{id}");
        let of = records.iter().filter(move |record| record["id"] == id.as_str());
        of.map(|record| record["status"].as_str().expect("text").to_owned()).collect::<Vec<_>>()
    };
    assert_eq!(of(telephone), ["queued", "sent", "delivered"]);
    assert_eq!(of(mail), ["queued", "sent"]);
    assert_eq!((&records[0]["rule"], &records[0]["state"]), (&"hot".into(), &"firing".into()));
}

#[test]
fn a_channel_that_fails_falls_back_to_the_next_that_is_set_up() {
    let folder = tempfile::tempdir().expect("a folder");
    let rules = r#"
[[rule]]
name = "hot"
match = "metrics/docker/+/cpu"
fire = "> 80"
notify = ["whatsapp"]
fallback = ["webhook", "email"]
"#;
    let mut stage = Stage::by(folder.path(), rules, 0);
    stage.sample(CPU, 0, 0, 90.0);
    stage.engine.commit(NOW_MS);
    let id = stage.rung()[0].notice.id;
    stage.engine.on_event(Event::Dead { id, reason: "code 63016".to_owned() }, NOW_MS);
    stage.engine.commit(NOW_MS);
    stage.engine.commit(NOW_MS + 1);
    let rung = stage.rung();
    assert_eq!(rung.len(), 1, "the webhook is not set up: {rung:?}");
    assert_eq!(rung[0].notice.destination, anna());
    assert_eq!(stage.printed().matches("*** THRESHOLD EXCEEDED ***").count(), 0);
    let records = stage.records("deliveries/c1/whatsapp");
    assert_eq!(records.last().expect("one")["reason"], "code 63016");
    // The e-mail, which was the fallback, fails as well, so the alert is printed on the console.
    let id = rung[0].notice.id;
    stage.engine.on_event(Event::Dead { id, reason: "refused".to_owned() }, NOW_MS);
    stage.engine.commit(NOW_MS);
    assert_eq!(stage.printed().matches("*** THRESHOLD EXCEEDED ***").count(), 1);
}

const BY_MAIL: &str = r#"
[[rule]]
name = "hot"
match = "metrics/docker/+/cpu"
fire = "> 80"
notify = ["email"]
fallback = ["whatsapp"]
"#;

/// If a channel delivers nothing, the fallback channel must report the alert. The fallback channel reports it only
/// once, even if the failing channel has several recipients. There is no second report when the failing channel later
/// delivers its messages or gives them up.
#[test]
fn a_channel_that_is_held_up_falls_back_once_and_is_tried_on() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::mailing(folder.path(), BY_MAIL, vec![anna(), ben()]);
    stage.sample(CPU, 0, 0, 90.0);
    stage.engine.commit(NOW_MS);
    let mails: Vec<_> = stage.rung().iter().map(|order| order.notice.id).collect();
    assert_eq!(mails.len(), 2);
    let held_up = |id| Event::HeldUp { id, reason: "refused".to_owned() };
    stage.engine.on_event(held_up(mails[0]), NOW_MS);
    stage.engine.commit(NOW_MS);
    stage.engine.commit(NOW_MS + 1);
    let rung = stage.rung();
    assert_eq!(rung.len(), 1, "{rung:?}");
    let telephone = rung[0].notice.id;
    assert_eq!(rung[0].notice.destination.channel(), Channel::WhatsApp);
    stage.engine.on_event(Event::Delivered { id: telephone, arrived: true }, NOW_MS);
    // After a restart, the consumer still knows that WhatsApp reported the alert in place of the delayed e-mail.
    stage.engine.commit(NOW_MS + 2);
    let records = stage.records("deliveries/c1/email");
    drop(stage);
    let mut stage = Stage::mailing(folder.path(), BY_MAIL, vec![anna(), ben()]);
    assert_eq!(stage.rung().len(), 2, "the e-mails are still tried");
    stage.engine.on_event(held_up(mails[1]), NOW_MS);
    stage.engine.on_event(Event::Dead { id: mails[0], reason: "too old".to_owned() }, NOW_MS);
    stage.engine.on_event(Event::Delivered { id: mails[1], arrived: false }, NOW_MS);
    stage.engine.commit(NOW_MS);
    stage.engine.commit(NOW_MS + 1);
    assert!(stage.rung().is_empty(), "WhatsApp has already reported the alert");
    assert_eq!(stage.printed().matches("*** THRESHOLD EXCEEDED ***").count(), 0);
    let records = [records, stage.records("deliveries/c1/email")].concat();
    let told = |to: &str| {
        let of = records.iter().filter(move |record| record["to"] == to);
        of.map(|record| record["status"].as_str().expect("text").to_owned()).collect::<Vec<_>>()
    };
    // After the restart, the consumer resends all records that the broker had not confirmed. So
    // this test ignores repeated records.
    assert_eq!(without_repeats(told("anna@example.org")), ["queued", "delayed", "failed"]);
    assert_eq!(without_repeats(told("ben@example.org")), ["queued", "delayed", "sent"]);
}

fn without_repeats(mut all: Vec<String>) -> Vec<String> {
    let mut seen = HashSet::new();
    all.retain(|one| seen.insert(one.clone()));
    all
}

/// Each channel that reported the beginning of an alert also reports its end. Here, a delayed e-mail makes the consumer
/// fall back to WhatsApp. WhatsApp must then report the end only once, even if the e-mail about the end is delayed too.
#[test]
fn who_was_told_instead_is_told_the_end_too() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::mailing(folder.path(), BY_MAIL, vec![anna()]);
    stage.sample(CPU, 0, 0, 90.0);
    stage.engine.commit(NOW_MS);
    let mail = stage.rung()[0].notice.id;
    let held_up = |id| Event::HeldUp { id, reason: "refused".to_owned() };
    stage.engine.on_event(held_up(mail), NOW_MS);
    stage.engine.commit(NOW_MS);
    stage.engine.commit(NOW_MS + 1);
    let telephone = stage.rung()[0].notice.id;
    for id in [telephone, mail] {
        stage.engine.on_event(Event::Delivered { id, arrived: true }, NOW_MS);
    }
    stage.engine.commit(NOW_MS + 2);
    // The test restarts the consumer, which must remember that the fallback channel reported the alert.
    drop(stage);
    let mut stage = Stage::mailing(folder.path(), BY_MAIL, vec![anna()]);
    stage.sample(CPU, 1, 0, 10.0);
    stage.engine.commit(NOW_MS);
    let rung = stage.rung();
    let told: Vec<_> = rung
        .iter()
        .map(|order| (order.notice.destination.channel(), order.notice.alert.kind))
        .collect();
    assert_eq!(told, [(Channel::Email, Kind::Resolved), (Channel::WhatsApp, Kind::Resolved)]);
    stage.engine.on_event(Event::Delivered { id: rung[1].notice.id, arrived: true }, NOW_MS);
    stage.engine.on_event(held_up(rung[0].notice.id), NOW_MS);
    stage.engine.commit(NOW_MS);
    stage.engine.commit(NOW_MS + 1);
    assert!(stage.rung().is_empty(), "WhatsApp has already reported the end");
    // The e-mails about the next alert are delivered without delay, so the fallback channel
    // WhatsApp is not used.
    stage.sample(CPU, 2, 0, 90.0);
    stage.engine.commit(NOW_MS);
    stage.sample(CPU, 3, 0, 10.0);
    stage.engine.commit(NOW_MS);
    assert!(stage.rung().iter().all(|it| it.notice.destination.channel() == Channel::Email));
}

/// An alert ends before the e-mail about it is known to be delayed, so the fallback channel reports
/// nothing.
#[test]
fn what_was_over_soon_is_not_told_instead() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::mailing(folder.path(), BY_MAIL, vec![anna()]);
    stage.sample(CPU, 0, 0, 90.0);
    stage.engine.commit(NOW_MS);
    stage.sample(CPU, 1, 0, 10.0);
    stage.engine.commit(NOW_MS);
    let mails: Vec<_> = stage.rung().iter().map(|order| order.notice.id).collect();
    assert_eq!(mails.len(), 2);
    for mail in mails {
        let held_up = Event::HeldUp { id: mail, reason: "refused".to_owned() };
        stage.engine.on_event(held_up, NOW_MS);
        stage.engine.commit(NOW_MS);
        stage.engine.commit(NOW_MS + 1);
        assert_eq!(by_telephone(&stage.rung()), []);
    }
}

/// Returns the kinds of the alerts that were sent by WhatsApp, in order.
fn by_telephone(rung: &[Order]) -> Vec<Kind> {
    let telephone = rung.iter().filter(|it| it.notice.destination.channel() == Channel::WhatsApp);
    telephone.flat_map(|order| order.notice.alerts()).map(|alert| alert.kind).collect()
}

/// An e-mail about an alert is delayed, so a fallback channel reports the alert instead. A user then mutes the alert.
/// During the mute, it ends and fires again without any message. After the mute is removed, the alert ends a second
/// time. The fallback channel must report this end.
#[test]
fn who_was_told_instead_is_told_the_end_that_is_told_at_all() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::mailing(folder.path(), BY_MAIL, vec![anna()]);
    stage.sample(CPU, 0, 0, 90.0);
    stage.engine.commit(NOW_MS);
    let id = stage.rung()[0].notice.id;
    stage.engine.on_event(Event::HeldUp { id, reason: "refused".to_owned() }, NOW_MS);
    stage.engine.commit(NOW_MS);
    stage.engine.commit(NOW_MS + 1);
    assert_eq!(by_telephone(&stage.rung()), [Kind::Fired]);
    let order = |action: &str, until: u64| {
        format!(
            r#"{{"ts":{NOW_MS},"action":"{action}","rule":"+","match":"metrics/#","by":"b","until":{until}}}"#
        )
    };
    stage.payload("actions/alerts", 1, order("mute", NOW_MS + 60_000).as_bytes());
    for (offset, value) in [(2, 10.0), (3, 90.0)] {
        stage.sample(CPU, offset, 0, value);
        stage.engine.commit(NOW_MS + 2);
    }
    stage.payload("actions/alerts", 4, order("unmute", 0).as_bytes());
    for (offset, value) in [(5, 90.0), (6, 10.0)] {
        stage.sample(CPU, offset, 0, value);
        stage.engine.commit(NOW_MS + 3);
    }
    assert_eq!(by_telephone(&stage.rung()), [Kind::Resolved]);
}

#[test]
fn who_takes_over_tells_the_end_to_whom_the_fallback_told() {
    let mut first = Stage::mailing(tempfile::tempdir().expect("one").path(), BY_MAIL, vec![anna()]);
    first.sample(CPU, 0, 0, 90.0);
    first.engine.commit(NOW_MS);
    let mail = first.rung()[0].notice.id;
    first.engine.on_event(Event::HeldUp { id: mail, reason: "refused".to_owned() }, NOW_MS);
    first.engine.commit(NOW_MS);
    first.engine.commit(NOW_MS + 1);
    let telephone = first.rung()[0].notice.id;
    for id in [telephone, mail] {
        first.engine.on_event(Event::Delivered { id, arrived: true }, NOW_MS + 1);
    }
    first.engine.commit(NOW_MS + 1);
    let folder = tempfile::tempdir().expect("another");
    let mut second = Stage::mailing(folder.path(), BY_MAIL, vec![anna()]);
    second.engine.adopt(&left(&mut first), NOW_MS + 30_000);
    second.engine.commit(NOW_MS + 30_000);
    assert_eq!(by_telephone(&second.rung()), []);
    second.sample_at(CPU, 1, NOW_MS + 40_000, 10.0);
    second.engine.commit(NOW_MS + 40_000);
    assert_eq!(by_telephone(&second.rung()), [Kind::Resolved]);
}

/// If a message is delayed and its rule has no fallback channel, the alert is printed on the
/// console.
#[test]
fn what_is_held_up_without_a_fallback_is_printed() {
    let folder = tempfile::tempdir().expect("a folder");
    let rules = BY_MAIL.replace("fallback", "# fallback");
    let mut stage = Stage::mailing(folder.path(), &rules, vec![anna(), ben()]);
    stage.sample(CPU, 0, 0, 90.0);
    stage.engine.commit(NOW_MS);
    for order in stage.rung() {
        let id = order.notice.id;
        stage.engine.on_event(Event::HeldUp { id, reason: "refused".to_owned() }, NOW_MS);
        stage.engine.on_event(Event::Dead { id, reason: "too old".to_owned() }, NOW_MS);
    }
    assert_eq!(stage.printed().matches("*** THRESHOLD EXCEEDED ***").count(), 1);
    assert!(stage.printed().contains("delayed (refused)"), "{}", stage.printed());
}

/// The fallback channel sends no extra message if it is also a regular channel of the rule, because
/// it has already reported the alert. If two channels fail, their fallback reports the alert only
/// once.
#[test]
fn a_fallback_tells_nobody_twice() {
    let folder = tempfile::tempdir().expect("a folder");
    let by_all = BY_MAIL.replace("notify = [\"email\"]", "");
    let mut stage = Stage::mailing(folder.path(), &by_all, vec![anna()]);
    stage.sample(CPU, 0, 0, 90.0);
    stage.engine.commit(NOW_MS);
    let rung = stage.rung();
    let (telephone, mail) = (rung[0].notice.id, rung[1].notice.id);
    stage.engine.on_event(Event::Delivered { id: telephone, arrived: true }, NOW_MS);
    stage.engine.on_event(Event::Dead { id: mail, reason: "refused".to_owned() }, NOW_MS);
    stage.engine.commit(NOW_MS);
    stage.engine.commit(NOW_MS + 1);
    assert!(stage.rung().is_empty(), "WhatsApp has already reported the alert");
    assert_eq!(stage.printed().matches("*** THRESHOLD EXCEEDED ***").count(), 1);
    // In the second case, both channels of a rule fail, and no other channel is left as a fallback. The console must
    // show the alert only once.
    drop(stage);
    let folder = tempfile::tempdir().expect("a folder");
    let both = BY_MAIL.replace("[\"email\"]", "[\"email\", \"whatsapp\"]");
    let mut stage = Stage::mailing(folder.path(), &both, vec![anna()]);
    stage.sample(CPU, 0, 0, 90.0);
    stage.engine.commit(NOW_MS);
    for order in stage.rung() {
        let id = order.notice.id;
        stage.engine.on_event(Event::Dead { id, reason: "refused".to_owned() }, NOW_MS);
        stage.engine.commit(NOW_MS);
    }
    stage.engine.commit(NOW_MS + 1);
    assert!(stage.rung().is_empty());
    assert_eq!(stage.printed().matches("*** THRESHOLD EXCEEDED ***").count(), 1);
}

#[test]
fn a_channel_that_is_out_takes_no_room_from_another() {
    let folder = tempfile::tempdir().expect("a folder");
    let rules = file::parse(Path::new("test"), BY_MAIL).expect("right");
    let memory = Memory::new("c1", NOW_MS);
    let stage = Stage::started(folder.path(), None, memory, rules, 0, vec![anna()], NOW_MS);
    let mut stage = stage.begun(NOW_MS);
    // Fill the queue of the e-mail channel to its limit, with one message for each alert. The full queue must not block
    // the message that the fallback channel, WhatsApp, sends below.
    for n in 0..256 {
        stage.sample(&format!("metrics/docker/m{n}/cpu"), n, 0, 90.0);
        stage.engine.commit(NOW_MS);
    }
    let rung = stage.rung();
    assert_eq!(rung.len(), 256);
    let id = rung[0].notice.id;
    stage.engine.on_event(Event::HeldUp { id, reason: "refused".to_owned() }, NOW_MS);
    stage.engine.commit(NOW_MS + 1);
    assert_eq!(stage.rung().len(), 1, "one message by WhatsApp: {}", stage.printed());
}

/// In state files of earlier versions, one e-mail is addressed to all recipients together. The
/// consumer sends such an e-mail to each recipient separately.
#[test]
fn a_file_of_before_has_its_mails_sent_to_each() {
    let folder = tempfile::tempdir().expect("a folder");
    let (store, mut memory) = Store::open(folder.path(), "c1", NOW_MS).expect("opened");
    let all: Destination = serde_json::from_str(r#"{"channel":"email"}"#).expect("as it stood");
    let id = memory.notify(Notice::new(0, all, Alert::example()));
    store.write(&memory).expect("written");
    drop(store);
    let mut stage = Stage::mailing(folder.path(), BY_MAIL, vec![anna(), ben()]);
    let rung = stage.rung();
    let to: Vec<_> = rung.iter().map(|order| order.notice.destination.clone()).collect();
    assert_eq!(to, [anna(), ben()]);
    assert!(rung[0].notice.id == id && rung[1].notice.id > id, "{rung:?}");
}

const ABSENT: &str = r#"
[[rule]]
name = "silent"
match = "metrics/docker/+/cpu"
absent = "30s"
"#;

/// A new rule must not treat a known topic as if it had been silent since 1970. It counts the
/// silence from the last sample.
#[test]
fn a_new_rule_on_a_topic_that_is_known_counts_silence_from_when_it_was_heard() {
    let folder = tempfile::tempdir().expect("a folder");
    let general = format!("{RULES}{GENERAL}");
    let mut stage = Stage::by(folder.path(), &general, 0);
    stage.engine.watch(Some(NOW_MS - 600_000));
    stage.sample(CPU, 0, 0, 90.0);
    stage.sample(WEB, 1, 0, 10.0);
    stage.sample("metrics/docker/p/web/state", 2, 0, 1.0);
    stage.engine.commit(NOW_MS);
    let firing = |stage: &mut Stage, now_ms: u64| {
        stage.engine.on_tick(now_ms);
        stage.engine.commit(now_ms);
        let records = stage.records("alerts/silent/");
        records.iter().map(|record| record["value"].clone()).collect::<Vec<_>>()
    };
    let rules = format!("{general}{ABSENT}");
    stage.engine.replace_rules(file::parse(Path::new("test"), &rules).expect("right"));
    assert_eq!(firing(&mut stage, NOW_MS + 500), [0.0; 0], "a new rule alone causes no alert");
    assert_eq!(firing(&mut stage, NOW_MS + 30_000), [30.0]);
    // The test renames the rule, so that the restarted consumer sees it as a new rule. This must not cause an alert
    // either.
    drop(stage);
    let renamed = rules.replace("silent", "silence");
    let mut stage = Stage::by(folder.path(), &renamed, 0);
    stage.engine.watch(Some(NOW_MS));
    stage.engine.on_tick(NOW_MS + 500);
    stage.engine.commit(NOW_MS + 500);
    assert!(!stage.recorded("alerts/silence/").contains(&"firing".to_owned()), "after a restart");
}

#[test]
fn a_label_that_asks_for_silence_counts_it_from_when_the_container_was_heard() {
    let folder = tempfile::tempdir().expect("a folder");
    let general = GENERAL.replace("/memory", "/state").replace("> 95", "== 5");
    let mut stage = Stage::by(folder.path(), &general, 0);
    stage.engine.watch(Some(NOW_MS - 600_000));
    stage.sample("metrics/docker/p/web/state", 0, 0, 1.0);
    stage.payload("info/docker/p/web", 1, info(r#","aklight.alert.absent":"5s""#).as_bytes());
    stage.engine.on_tick(NOW_MS + 500);
    stage.engine.commit(NOW_MS + 500);
    assert_eq!(stage.printed(), "");
    stage.engine.on_tick(NOW_MS + 5_000);
    stage.engine.commit(NOW_MS + 5_000);
    assert!(stage.printed().contains("sent nothing for 5 s"), "{}", stage.printed());
}

/// A rule is removed, and the consumer rereads its rules or is restarted. All alerts of the rule end. People are not
/// told that the alerts have ended, because the problem itself may still exist.
#[test]
fn an_alert_whose_rule_is_gone_ends_without_a_word() {
    for restarted in [false, true] {
        let folder = tempfile::tempdir().expect("a folder");
        let mut stage = Stage::open(folder.path());
        stage.sample(CPU, 0, 0, 90.0);
        stage.engine.commit(NOW_MS);
        assert_eq!((stage.rung().len(), stage.recorded("alerts/hot/")), (2, vec!["firing".into()]));
        let renamed = RULES.replace("\"hot\"", "\"hotter\"");
        if restarted {
            drop(stage);
            stage = Stage::by(folder.path(), &renamed, 0);
            stage.rung();
        } else {
            stage.engine.replace_rules(file::parse(Path::new("test"), &renamed).expect("right"));
        }
        stage.engine.watch(Some(NOW_MS));
        stage.engine.on_tick(NOW_MS + 500);
        stage.engine.commit(NOW_MS + 500);
        let record = stage.records("alerts/hot/").pop().expect("one");
        assert_eq!(record["state"], "ok");
        assert_eq!(record["text"], "web: its rule is gone");
        assert!(stage.rung().is_empty(), "restarted: {restarted}");
    }
}

/// A test message is sent at once, even in quiet hours or while everything is muted, because the
/// user who asked for it is waiting.
#[test]
fn a_test_goes_by_every_channel_at_once_whatever_is_muted() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::by(folder.path(), GENERAL, 5_000);
    let until = NOW_MS + 60_000;
    let mute =
        format!(r##"{{"action":"mute","rule":"+","match":"#","by":"anna","until":{until}}}"##);
    stage.payload("actions/alerts", 0, mute.as_bytes());
    let test = br##"{"action":"test","rule":"+","match":"#","by":"anna"}"##;
    stage.payload("actions/alerts", 1, test);
    stage.engine.commit(NOW_MS);
    let rung = stage.rung();
    assert_eq!(rung.len(), 2, "by WhatsApp and e-mail");
    assert!(rung.iter().all(|order| order.notice.alert.said.contains("a test by anna")));
    assert!(stage.printed().contains("a test by anna"));
    assert_eq!(stage.records("deliveries/").len(), 2);
}

#[test]
fn what_is_acknowledged_while_it_is_muted_is_not_told_when_the_mute_ends() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::open(folder.path());
    let until = NOW_MS + 60_000;
    for (n, action) in [
        format!(r##"{{"action":"mute","rule":"+","match":"#","by":"anna","until":{until}}}"##),
        r##"{"action":"acknowledge","rule":"+","match":"#","by":"anna"}"##.to_owned(),
    ]
    .into_iter()
    .enumerate()
    {
        stage.payload("actions/alerts", 2 * n as u64, action.as_bytes());
        stage.sample(CPU, 2 * n as u64 + 1, 0, 90.0);
    }
    stage.engine.on_tick(until);
    stage.sample_at(CPU, 4, until, 90.0);
    stage.engine.commit(until);
    assert!(stage.rung().is_empty());
}

#[test]
fn a_silence_that_is_acknowledged_is_recorded_as_long_as_it_is() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::by(folder.path(), ABSENT, 0);
    stage.engine.watch(Some(NOW_MS));
    stage.sample(CPU, 0, 0, 37.5);
    stage.engine.on_tick(NOW_MS + 30_000);
    let ack = r##"{"action":"acknowledge","rule":"+","match":"#","by":"anna"}"##;
    stage.payload_at("actions/alerts", 1, ack.as_bytes(), NOW_MS + 40_000);
    stage.engine.commit(NOW_MS + 40_000);
    let records = stage.records("alerts/silent/");
    assert_eq!(records.last().expect("one")["value"], 40.0);
}

/// A container exited before monitoring began, so there is no event about its exit. The alert takes
/// the details, such as the exit code, from the container's `state` sample instead.
#[test]
fn a_container_that_had_failed_before_rings_with_its_exit_code_too() {
    let folder = tempfile::tempdir().expect("a folder");
    let rules =
        GENERAL.replace("/memory", "/state").replace("> 95\"", "== 1\"\nfield = \"failed\"");
    let mut stage = Stage::by(folder.path(), &rules, 0);
    let state = r#"{"ts":1795229527000,"value":0,"unit":"state","state":"exited","health":"none","exit_code":137,"oom_killed":1,"failed":1}"#;
    stage.payload("metrics/docker/p/web/state", 0, state.as_bytes());
    let ack = r##"{"action":"acknowledge","rule":"+","match":"#","by":"anna"}"##;
    stage.payload("actions/alerts", 1, ack.as_bytes());
    stage.engine.commit(NOW_MS);
    let expect = "web on p was killed because its memory was used up";
    assert!(stage.printed().contains(expect), "{}", stage.printed());
    let records = stage.records("alerts/");
    let said =
        |record: &Value| record["text"].as_str().is_some_and(|text| text.contains("was killed"));
    assert!(records.len() > 1 && records.iter().all(said), "{records:?}");
}

/// Each test case, such as `90 10 …`, is a list of steps. A number is the value of a sample, and
/// the rule's limit is 80. `…` means that the waiting messages are sent.
#[test]
fn a_message_tells_how_things_stand_when_it_is_sent() {
    use Kind::{Fired, Resolved};
    for (story, expect) in [
        ("90 10 …", vec![]),
        ("90 10 90 …", vec![Fired]),
        ("90 10 90 10 …", vec![]),
        ("90 … 10 90 …", vec![Fired]),
        ("90 … 10 90 10 …", vec![Fired, Resolved]),
        ("90 … 10 …", vec![Fired, Resolved]),
        ("90 … 10 90 … 10 … 90 …", vec![Fired, Resolved, Fired]),
    ] {
        let folder = tempfile::tempdir().expect("a folder");
        let mut stage = Stage::by(folder.path(), BY_MAIL, 5_000);
        let (mut now_ms, mut seen) = (NOW_MS, Vec::new());
        for (offset, step) in (0..).zip(story.split(' ')) {
            match step.parse() {
                Ok(value) => stage.sample_at(CPU, offset, now_ms, value),
                Err(_) => now_ms += 5_000,
            }
            now_ms += 100;
            stage.engine.commit(now_ms);
            for order in stage.rung() {
                assert_eq!(order.notice.alerts().count(), 1, "{story}: one alert per message");
                seen.push(order.notice.alert.kind);
                let arrived = Event::Delivered { id: order.notice.id, arrived: true };
                stage.engine.on_event(arrived, now_ms);
            }
        }
        assert_eq!(seen, expect, "{story}");
        // Each message that was recorded as queued gets a second record with its final status. So a
        // consumer that takes over does not send the message again.
        stage.engine.commit(now_ms);
        let deliveries = stage.recorded("deliveries/");
        let queued = deliveries.iter().filter(|status| *status == "queued").count();
        assert_eq!(deliveries.len(), 2 * queued, "{story}: {deliveries:?}");
    }
}

/// If a message about an alert is still waiting to be sent, a reminder of that alert is not added to the message. This
/// holds whether the message says that the alert fired or that it ended.
#[test]
fn a_reminder_is_no_second_alert_in_a_message() {
    let folder = tempfile::tempdir().expect("a folder");
    let rules = BY_MAIL.replace("fire", "repeat = \"2s\"\nfire");
    let mut stage = Stage::by(folder.path(), &rules, 5_000);
    stage.engine.watch(Some(NOW_MS));
    let told = |stage: &mut Stage| {
        let rung = stage.rung();
        assert!(rung.iter().all(|order| order.notice.alerts().count() == 1), "{rung:?}");
        rung.iter().map(|order| order.notice.alert.kind).collect::<Vec<_>>()
    };
    stage.sample(CPU, 0, 0, 90.0);
    for second in 1..=5 {
        stage.engine.on_tick(NOW_MS + second * 1000);
        stage.engine.commit(NOW_MS + second * 1000);
    }
    assert_eq!(told(&mut stage), [Kind::Fired]);
    stage.engine.on_tick(NOW_MS + 6_000);
    stage.sample_at(CPU, 1, NOW_MS + 7_000, 10.0);
    stage.engine.commit(NOW_MS + 12_000);
    assert_eq!(told(&mut stage), [Kind::Resolved]);
}

/// A message about an alert is waiting to be sent. The message is not sent if one of these things
/// happens first: the alert is muted, the alert is acknowledged, quiet hours begin, or the rule is
/// removed.
#[test]
fn what_nobody_wants_to_hear_any_more_is_not_sent() {
    let mute = format!(
        r##"{{"action":"mute","rule":"+","match":"#","by":"anna","until":{}}}"##,
        NOW_MS + 60_000
    );
    let ack = r##"{"action":"acknowledge","rule":"+","match":"#","by":"anna"}"##.to_owned();
    let night = format!("[quiet]\nfrom = \"02:52\"\nto = \"02:53\"\nzone = \"UTC\"\n{BY_MAIL}");
    // `rules` are the rules in force after the user's `action`. `later` lists the messages that are expected a minute
    // later, when a new sample is still beyond the limit.
    for (what, action, rules, later) in [
        ("muted", Some(mute), BY_MAIL, vec![Kind::Fired]),
        ("acknowledged", Some(ack), BY_MAIL, vec![]),
        ("at night", None, &night, vec![Kind::Fired]),
        ("without a rule", None, "", vec![]),
    ] {
        let folder = tempfile::tempdir().expect("a folder");
        let mut stage = Stage::by(folder.path(), BY_MAIL, 5_000);
        stage.engine.watch(Some(NOW_MS));
        stage.sample(CPU, 0, 0, 90.0);
        stage.engine.commit(NOW_MS);
        if let Some(action) = action {
            stage.payload("actions/alerts", 1, action.as_bytes());
        }
        stage.engine.replace_rules(file::parse(Path::new("test"), rules).expect("right"));
        stage.engine.on_tick(NOW_MS + 1_000);
        stage.engine.commit(NOW_MS + 5_000);
        assert!(stage.rung().is_empty(), "{what}");
        let minute = NOW_MS + 60_000;
        stage.engine.on_tick(minute);
        stage.sample_at(CPU, 2, minute, 91.0);
        stage.engine.commit(minute);
        stage.engine.commit(minute + 5_000);
        let told: Vec<_> = stage.rung().iter().map(|order| order.notice.alert.kind).collect();
        assert_eq!(told, later, "{what}");
        // If people were not told that the alert fires, they are not told of its end.
        stage.sample_at(CPU, 3, minute + 6_000, 10.0);
        stage.engine.commit(minute + 12_000);
        assert_eq!(stage.rung().len(), later.len(), "{what}");
    }
}

/// The consumer was stopped for an hour. After its restart, it judges the records of that hour, but
/// tells people only the final state of each alert.
#[test]
fn of_a_backlog_people_are_told_what_is_so_at_its_end() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::by(folder.path(), BY_MAIL, 0);
    stage.engine.read_backlog(&[(PartitionId(0), Offset(4))]);
    let hour_ago = NOW_MS - HOUR_MS;
    for (offset, topic, value) in
        [(0, "metrics/docker/a/cpu", 90.0), (1, CPU, 90.0), (2, "metrics/docker/a/cpu", 10.0)]
    {
        let payload = format!("{{\"ts\":{},\"value\":{value}}}", hour_ago + offset * 1000);
        stage.payload(topic, offset, payload.as_bytes());
        stage.engine.commit(NOW_MS);
    }
    assert!(stage.rung().is_empty(), "the backlog is not fully read yet");
    stage.sample(CPU, 3, 0, 91.0);
    stage.engine.commit(NOW_MS);
    let rung = stage.rung();
    let told: Vec<_> = rung.iter().flat_map(|order| order.notice.alerts()).collect();
    assert_eq!(told.len(), 1, "{told:?}");
    assert_eq!((told[0].topic.as_str(), told[0].since_ms), (CPU, Some(hour_ago + 1000)));
}

const GOING: &str = r#"
[[rule]]
name = "hot"
match = "metrics/docker/+/cpu"
fire = "> 80"

[[rule]]
name = "full"
match = "metrics/docker/+/+/memory"
fire = "> 80"

[[rule]]
name = "silent"
match = "metrics/docker/+/cpu"
absent = "30s"
"#;

/// Returns the rule and the text of each alert that was sent to Anna.
fn said(rung: &[Order]) -> Vec<(String, String)> {
    let mails = rung.iter().filter(|order| order.notice.destination == anna());
    let alerts = mails.flat_map(|order| order.notice.alerts());
    let what = aklight_consumer::alerts::what;
    alerts.map(|alert| (alert.rule.clone(), what(alert))).collect()
}

/// A machine stops sending samples while its CPU use is 95 percent. The alert about the CPU ends
/// when the silence is reported, because it is unknown whether the value is still so high.
#[test]
fn what_was_wrong_with_a_machine_ends_when_its_silence_is_told() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::by(folder.path(), GOING, 0);
    stage.engine.watch(Some(NOW_MS));
    stage.sample(CPU, 0, 0, 95.0);
    stage.sample("metrics/docker/web/db/memory", 1, 0, 95.0);
    stage.sample("metrics/docker/other/cpu", 2, 0, 95.0);
    stage.engine.commit(NOW_MS);
    assert_eq!(stage.deliver(NOW_MS), 6, "three alerts by WhatsApp and e-mail");
    // Another machine still sends samples, so its alert does not end.
    stage.sample_at("metrics/docker/other/cpu", 3, NOW_MS + 29_000, 95.0);
    stage.engine.on_tick(NOW_MS + 30_000);
    stage.engine.commit(NOW_MS + 30_000);
    let unknown =
        "it sends no more samples, so it is not known whether this still holds, after 30s";
    let expect = [
        ("silent", "web has sent nothing for 30 s, limit 30s".to_owned()),
        ("hot", format!("web: {unknown}")),
        ("full", format!("db on web: {unknown}")),
    ];
    let expect = expect.map(|(rule, text)| (rule.to_owned(), text));
    assert_eq!(said(&stage.rung()), expect);
    stage.engine.on_tick(NOW_MS + 31_000);
    stage.engine.commit(NOW_MS + 31_000);
    assert!(stage.rung().is_empty(), "sent once");
    // The silent machine sends samples again, and its CPU use is as high as before. So the alert `hot` must fire again,
    // and the alert `silent` must end.
    stage.sample_at(CPU, 4, NOW_MS + 40_000, 95.0);
    stage.engine.commit(NOW_MS + 40_000);
    let rules: Vec<_> = said(&stage.rung()).into_iter().map(|(rule, _)| rule).collect();
    assert_eq!(rules, ["hot", "silent"]);
}

/// One message about two alerts is held back, so that further alerts can be added to it. Meanwhile
/// the consumer is killed. One of the alerts ends before the consumer runs again. The message then
/// contains only the other alert.
#[test]
fn what_nobody_was_sent_is_told_after_a_restart_as_it_stands_then() {
    const DB: &str = "metrics/docker/db/cpu";
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::by(folder.path(), RULES, 5_000);
    stage.sample(CPU, 0, 0, 95.0);
    stage.sample(DB, 1, 0, 95.0);
    stage.engine.commit(NOW_MS);
    assert!(stage.rung().is_empty(), "the message waits for further alerts");
    drop(stage);
    let later_ms = NOW_MS + 20_000;
    let mut stage = Stage::at(folder.path(), RULES, later_ms);
    stage.engine.await_backlog();
    stage.engine.commit(later_ms);
    assert!(stage.rung().is_empty(), "the backlog is read first");
    stage.engine.read_backlog(&[(PartitionId(0), Offset(3))]);
    stage.sample_at(CPU, 2, later_ms, 5.0);
    stage.engine.commit(later_ms);
    let rung = stage.rung();
    assert!(rung.iter().all(|order| !order.maybe_sent), "{rung:?}");
    let expect = ("hot".to_owned(), "db: CPU use is 95.0 %, limit > 80".to_owned());
    assert_eq!(said(&rung), [expect]);
    drop(stage);
    // After this restart, the consumer does not know whether its messages were sent. So they are
    // sent again unchanged, and later changes get messages of their own.
    let mut stage = Stage::at(folder.path(), RULES, later_ms);
    assert!(stage.rung().iter().all(|order| order.maybe_sent));
    stage.sample_at(DB, 3, later_ms, 5.0);
    stage.engine.read_backlog(&[]);
    stage.engine.commit(later_ms);
    let expect =
        ("hot".to_owned(), "db: CPU use is back at 5.0 %, limit > 80, after 20s".to_owned());
    assert_eq!(said(&stage.rung()), [expect]);
}

/// A container is stopped and a file system is unmounted, while the rest of the machine is still
/// measured. The alert about the container and the alert about the file system end.
#[test]
fn what_was_wrong_with_a_part_of_a_machine_ends_when_it_is_measured_no_more() {
    const RULES: &str = r##"
[[rule]]
name = "full"
match = "metrics/docker/#"
fire = "> 80"
"##;
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::by(folder.path(), RULES, 0);
    let parts = ["metrics/docker/web/db/memory", "metrics/docker/web/disk/fs/%2Fdata"];
    let others = ["metrics/docker/web/memory", "metrics/docker/web/db-2/memory"];
    let goes_on = ["metrics/docker/web/db/state", "metrics/docker/web/disk"];
    let mut offsets = 0..;
    let mut send = |stage: &mut Stage, topics: [&str; 2], second: u64, value: f64| {
        for topic in topics {
            let offset = offsets.next().expect("a number");
            stage.sample_at(topic, offset, NOW_MS + second * 1000, value);
        }
        stage.engine.commit(NOW_MS + second * 1000);
    };
    send(&mut stage, parts, 0, 95.0);
    send(&mut stage, others, 0, 95.0);
    assert_eq!(stage.deliver(NOW_MS), 8);
    // After a minute without any samples, the test resumes the topics in `goes_on` one second before those in `parts`.
    // Such a short delay does not mean that `parts` have stopped for good, so their alerts must not end yet.
    for second in [60, 61] {
        send(&mut stage, goes_on, second, 0.0);
    }
    send(&mut stage, parts, 61, 95.0);
    for second in 62..=90 {
        send(&mut stage, goes_on, second, 0.0);
    }
    assert!(stage.rung().is_empty(), "the parts have not been silent for long enough");
    send(&mut stage, goes_on, 91, 0.0);
    let unknown =
        "it sends no more samples, so it is not known whether this still holds, after 1m 31s";
    let expect =
        ["db on web", "/data on web"].map(|who| ("full".to_owned(), format!("{who}: {unknown}")));
    assert_eq!(said(&stage.rung()), expect);
}

#[test]
fn the_alert_of_a_time_series_ends_five_minutes_after_its_last_sample() {
    const RULES: &str = "[[rule]]\nname = 'high'\nmatch = 'metrics/#'\nfire = '> 80'";
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::by(folder.path(), RULES, 0);
    stage.engine.watch(Some(NOW_MS));
    // People's own numbers may be rare, so the alert of the second topic must stay.
    stage.sample("metrics/series/shop/web1/orders/0", 0, 0, 95.0);
    stage.sample("metrics/shop/orders", 1, 0, 95.0);
    stage.engine.commit(NOW_MS);
    assert_eq!(stage.deliver(NOW_MS), 4);
    for (seconds, ended) in [(299, 0), (300, 1), (301, 0)] {
        stage.engine.on_tick(NOW_MS + seconds * 1000);
        stage.engine.commit(NOW_MS + seconds * 1000);
        let said = said(&stage.rung());
        assert_eq!(said.len(), ended, "after {seconds} s: {said:?}");
        assert!(said.iter().all(|(_, text)| text.contains("it sends no more samples")), "{said:?}");
    }
}

#[test]
fn a_forgotten_machine_has_no_alerts_until_it_sends_again() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::by(folder.path(), GOING, 0);
    stage.engine.watch(Some(NOW_MS));
    for (offset, topic) in
        (0..).zip([CPU, "metrics/docker/web/db/memory", "metrics/docker/web2/cpu"])
    {
        stage.sample(topic, offset, 0, 95.0);
    }
    stage.engine.commit(NOW_MS);
    stage.deliver(NOW_MS);
    let gone = format!("{{\"ts\":{NOW_MS},\"value\":0,\"unit\":\"present\"}}");
    stage.payload("info/docker/web", 3, gone.as_bytes());
    stage.engine.commit(NOW_MS);
    let told = said(&stage.rung());
    assert!(told.len() == 2 && told.iter().all(|(_, text)| text.contains("forgotten")), "{told:?}");
    // A machine that a user has removed from monitoring causes no alert about missing samples, not
    // even after the consumer is restarted.
    for restarted in [false, true] {
        if restarted {
            drop(stage);
            stage = Stage::by(folder.path(), GOING, 0);
            stage.rung();
            stage.engine.watch(Some(NOW_MS));
        }
        stage.engine.on_tick(NOW_MS + 60_000);
        stage.engine.commit(NOW_MS + 60_000);
        assert!(said(&stage.rung()).iter().all(|(_, text)| text.contains("web2")), "{restarted}");
    }
    stage.sample_at(CPU, 4, NOW_MS + 70_000, 95.0);
    stage.engine.commit(NOW_MS + 70_000);
    assert_eq!(said(&stage.rung()).len(), 1);
}

/// An alert ended while it was muted, and its container was removed, so no further sample can
/// report the end. People are told of it when the mute ends.
#[test]
fn an_end_that_was_withheld_is_told_though_the_container_is_gone() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::by(folder.path(), GENERAL, 0);
    stage.sample(WEB, 0, 0, 99.0);
    stage.engine.commit(NOW_MS);
    assert_eq!(stage.deliver(NOW_MS), 2);
    let until = NOW_MS + 60_000;
    let mute =
        format!(r##"{{"action":"mute","rule":"+","match":"#","by":"anna","until":{until}}}"##);
    stage.payload("actions/alerts", 1, mute.as_bytes());
    stage.sample(WEB, 2, 0, 10.0);
    stage.payload("info/docker/p/web", 3, format!("{{\"ts\":{NOW_MS},\"value\":0}}").as_bytes());
    stage.engine.commit(NOW_MS);
    assert!(stage.rung().is_empty(), "muted");
    stage.engine.on_tick(until);
    stage.engine.commit(until);
    assert_eq!(said(&stage.rung()).len(), 1);
}

/// A record may contain an impossible time, for example if the battery of a machine's clock is
/// empty or if a user wrote the record by hand. A consumer must process such records without
/// failing.
#[test]
fn no_time_in_a_record_stops_a_consumer() {
    const TIMES: [u64; 6] = [0, 1, NOW_MS, 1 << 63, u64::MAX - 1, u64::MAX];
    let lasting = r#"
[[rule]]
name = "lasting"
match = "metrics/docker/+/cpu"
fire = "> 80"
for = "30s"

[[rule]]
name = "once"
match = "metrics/docker/+/cpu"
fire = "> 80"
clear_for = "1m"
"#;
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::by(folder.path(), &format!("{GENERAL}{lasting}"), 3_000);
    stage.payload("info/docker/p/web", 0, info("").as_bytes());
    stage.sample(WEB, 1, 0, 99.0);
    stage.engine.commit(NOW_MS);
    let mute = r#"{"action":"mute","rule":"+","match":"metrics/#","until":18446744073709551615}"#;
    stage.payload("actions/alerts", 2, mute.as_bytes());
    let gone = format!(r#"{{"ts":{},"value":0,"id":"abc"}}"#, u64::MAX);
    stage.payload("info/docker/p/web", 3, gone.as_bytes());
    let mut offset = 4;
    for turn in 0..TIMES.len().pow(3) {
        let topic = format!("metrics/docker/{turn}/cpu");
        let times = [turn, turn / 6, turn / 36].map(|at| TIMES[at % TIMES.len()]);
        for (ts, value) in times.into_iter().chain(times).zip([95, 95, 5, 5, 95, 5]) {
            let payload = format!(r#"{{"ts":{ts},"value":{value}}}"#);
            stage.payload(&topic, offset, payload.as_bytes());
            offset += 1;
        }
    }
    stage.engine.commit(NOW_MS);
    assert!(stage.records("alerts/once/").len() > TIMES.len().pow(3) / 2);
}

#[test]
fn who_takes_over_counts_on_by_the_clock_of_the_source() {
    let rules = RULES.replace("repeat = \"30s\"", "for = \"1m\"");
    for slow_ms in [-600_000, 0, 600_000] {
        let source = |now_ms: u64| now_ms.saturating_add_signed(slow_ms);
        let sample = |now_ms| format!(r#"{{"ts":{},"value":95}}"#, source(now_ms));
        let folders = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
        let mut first = Stage::by(folders[0].path(), &rules, 0);
        first.payload(CPU, 0, sample(NOW_MS).as_bytes());
        first.engine.commit(NOW_MS);
        let mut second = Stage::by(folders[1].path(), &rules, 0);
        second.engine.adopt(&left(&mut first), NOW_MS);
        for (offset, after_ms) in [(1, 30_000), (2, 59_000), (3, 60_000)] {
            let now_ms = NOW_MS + after_ms;
            second.payload_at(CPU, offset, sample(now_ms).as_bytes(), now_ms);
            second.engine.commit(now_ms);
            assert_eq!(second.rung().is_empty(), after_ms < 60_000, "{slow_ms} {after_ms}");
        }
    }
}

#[test]
fn who_takes_over_mutes_a_container_under_its_new_name_too() {
    let folder = tempfile::tempdir().expect("a folder");
    let mute = format!(
        r#"{{"action":"mute","rule":"+","match":"metrics/docker/+/web/#","until":{}}}"#,
        NOW_MS + 60_000
    );
    let last = r#"{"ts":1,"value":0,"id":"abc","renamed":"shop"}"#;
    let left = Left {
        infos: vec![
            message("info/docker/p/web", last),
            message("info/docker/p/shop", &info(r#","formerly":"web""#)),
        ],
        actions: vec![message("actions/alerts", &mute)],
        ..Left::default()
    };
    let mut stage = Stage::by(folder.path(), GENERAL, 0);
    stage.engine.adopt(&left, NOW_MS);
    stage.sample("metrics/docker/p/shop/memory", 1, 0, 99.0);
    stage.engine.commit(NOW_MS);
    assert!(stage.rung().is_empty());
}

#[test]
fn a_container_that_is_renamed_while_no_consumer_runs_keeps_its_alert() {
    const SHOP: &str = "metrics/docker/p/shop/memory";
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::by(folder.path(), GENERAL, 0);
    stage.payload("info/docker/p/web", 0, info("").as_bytes());
    stage.sample(WEB, 1, 0, 99.0);
    stage.engine.commit(NOW_MS);
    assert_eq!(stage.deliver(NOW_MS), 2);
    drop(stage);
    let mut stage = Stage::by(folder.path(), GENERAL, 0);
    stage.payload("info/docker/p/shop", 2, info(r#","formerly":"web""#).as_bytes());
    stage.sample(SHOP, 3, 0, 99.0);
    stage.engine.commit(NOW_MS);
    assert_eq!(stage.deliver(NOW_MS), 0, "people already know of the alert");
    stage.sample(SHOP, 4, 0, 5.0);
    stage.engine.commit(NOW_MS);
    assert_eq!(stage.deliver(NOW_MS), 2, "the end of the alert");
}

/// A record says that a machine was removed from monitoring. Older samples of the machine's
/// containers may still arrive after this record, because they are in other partitions. The
/// consumer must ignore these samples.
#[test]
fn what_a_forgotten_machine_sent_before_is_not_judged_after_it() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut stage = Stage::by(folder.path(), GENERAL, 0);
    stage.engine.read_backlog(&[(PartitionId(0), Offset(2))]);
    stage.payload("info/docker/p", 0, br#"{"ts":1,"value":0}"#);
    stage.sample(WEB, 1, 0, 99.0);
    stage.engine.commit(NOW_MS);
    assert!(stage.rung().is_empty());
    stage.sample(WEB, 2, 0, 99.0);
    stage.engine.commit(NOW_MS);
    assert_eq!(stage.rung().len(), 2, "the machine sends samples again");
}
