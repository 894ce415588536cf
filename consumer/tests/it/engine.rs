//! Tests of the consumer's rule engine, step by step: what it stores, which messages it sends, and
//! in which order.

use std::collections::HashSet;
use std::io::{self, Write};
use std::path::Path;
use std::sync::{Arc, Mutex};

use aklight_client::Message;
use aklight_common::{Offset, PartitionId, Topic};
use aklight_consumer::alerts::dead_letter::DeadLetterFile;
use aklight_consumer::alerts::store::StateFile;
use aklight_consumer::alerts::{
    Alert, AlertEvent, ConsumerState, Destination, PendingNotification, describe,
};
use aklight_consumer::engine::failover::PredecessorState;
use aklight_consumer::engine::{Engine, EngineParts, NotifierHandle};
use aklight_consumer::notify::console::{Console, OutputFormat};
use aklight_consumer::notify::sender::{DeliveryEvent, SendRequest};
use aklight_consumer::rules::{ChangeKind, Channel, RuleEvaluator, RuleSet, file};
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
name = "whatsapp-only"
match = "metrics/docker/+/memory"
fire = "> 80"
notify = ["whatsapp"]
"#;

#[derive(Clone, Default)]
struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

impl Write for SharedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().expect("a lock").write(bytes)
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A rule engine for tests. Its console output, its notifications and its records for the broker are captured.
struct Harness {
    engine: Engine,
    out: SharedBuffer,
    requests: mpsc::Receiver<SendRequest>,
    alert_events: mpsc::Receiver<AlertEvent>,
}

impl Harness {
    /// Starts a rule engine at the time `now_ms`, like a consumer that is restarted with the state
    /// file in `dir`.
    fn open_at(dir: &Path, rules: &str, now_ms: u64) -> Self {
        let (store, state) = StateFile::open(dir, "c1", now_ms).expect("opened");
        let rules = file::parse(Path::new("test"), rules).expect("valid");
        Self::build(dir, Some(store), state, rules, 0, vec![anna()], now_ms).activated(now_ms)
    }

    fn open(dir: &Path) -> Self {
        let (store, state) = StateFile::open(dir, "c1", NOW_MS).expect("opened");
        Self::with_state(dir, Some(store), state)
    }

    fn with_state(dir: &Path, store: Option<StateFile>, state: ConsumerState) -> Self {
        let rules = file::parse(Path::new("test"), RULES).expect("valid");
        Self::build(dir, store, state, rules, 0, vec![anna()], NOW_MS).activated(NOW_MS)
    }

    fn with_rules(dir: &Path, rules: &str, group_wait_ms: u64) -> Self {
        let (store, state) = StateFile::open(dir, "c1", NOW_MS).expect("opened");
        let rules = file::parse(Path::new("test"), rules).expect("valid");
        let harness =
            Self::build(dir, Some(store), state, rules, group_wait_ms, vec![anna()], NOW_MS);
        harness.activated(NOW_MS)
    }

    /// Starts a rule engine with these recipients of e-mails.
    fn with_recipients(dir: &Path, rules: &str, recipients: Vec<Destination>) -> Self {
        Self::standby(dir, rules, recipients).activated(NOW_MS)
    }

    /// Creates a rule engine that must not send messages yet, because another consumer with the same id may be active.
    fn standby(dir: &Path, rules: &str, recipients: Vec<Destination>) -> Self {
        let (store, state) = StateFile::open(dir, "c1", NOW_MS).expect("opened");
        let rules = file::parse(Path::new("test"), rules).expect("valid");
        Self::build(dir, Some(store), state, rules, 0, recipients, NOW_MS)
    }

    fn build(
        dir: &Path,
        store: Option<StateFile>,
        state: ConsumerState,
        rules: RuleSet,
        group_wait_ms: u64,
        recipients: Vec<Destination>,
        now_ms: u64,
    ) -> Self {
        let out = SharedBuffer::default();
        let plain = anstream::StripStream::new(Box::new(out.clone()) as Box<dyn Write + Send>);
        let (requests_tx, requests) = mpsc::channel(256);
        let (alert_events_tx, alert_events) = mpsc::channel(1024);
        let parts = EngineParts {
            evaluator: RuleEvaluator::new(rules.list),
            quiet_hours: rules.quiet_hours,
            group_wait_ms,
            state,
            store,
            dead_letter_file: DeadLetterFile::new(dir),
            console: Console::new(Box::new(plain), OutputFormat::Text, false),
            notifiers: vec![
                NotifierHandle {
                    channel: Channel::WhatsApp,
                    destinations: vec![Destination::WhatsApp {
                        to: "whatsapp:+34600000089".to_owned(),
                    }],
                    requests: requests_tx.clone(),
                },
                NotifierHandle {
                    channel: Channel::Email,
                    destinations: recipients,
                    requests: requests_tx,
                },
            ],
            alert_events: alert_events_tx,
        };
        Self { engine: Engine::new(parts, now_ms), out, requests, alert_events }
    }

    fn activated(mut self, now_ms: u64) -> Self {
        self.engine.activate(now_ms);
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
            attributes: Default::default(),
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

    fn take_requests(&mut self) -> Vec<SendRequest> {
        std::iter::from_fn(|| self.requests.try_recv().ok()).collect()
    }

    /// Reports all messages that were sent since the last call as delivered. Returns their number.
    fn deliver(&mut self, now_ms: u64) -> usize {
        let requests = self.take_requests();
        for request in &requests {
            self.engine.on_event(
                DeliveryEvent::Delivered { id: request.notification.id, confirmed: true },
                now_ms,
            );
        }
        self.engine.commit(now_ms);
        requests.len()
    }

    /// Returns the sequence numbers of the records about alerts that were sent to the broker since
    /// the last call.
    fn take_sequences(&mut self) -> Vec<u64> {
        std::iter::from_fn(|| self.alert_events.try_recv().ok()).map(|a| a.sequence).collect()
    }

    /// Reads the records that were sent to the broker since the last call, and keeps those whose
    /// topic begins with `prefix`. Returns one word for each record: the state if the record is
    /// about an alert, or the delivery status if it is about a message.
    fn take_statuses(&mut self, prefix: &str) -> Vec<String> {
        let records = self.take_events(prefix);
        let status = |record: &Value| {
            let status = record.get("status").unwrap_or(&record["state"]);
            status.as_str().expect("text").to_owned()
        };
        records.iter().map(status).collect()
    }

    fn take_events(&mut self, prefix: &str) -> Vec<Value> {
        std::iter::from_fn(|| self.alert_events.try_recv().ok())
            .filter(|alert_event| alert_event.topic.starts_with(prefix))
            .map(|alert_event| serde_json::from_str(&alert_event.payload).expect("JSON"))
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
fn nothing_is_sent_or_acknowledged_before_the_checkpoint() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::open(dir.path());
    harness.sample(CPU, 7, 0, 90.0);
    assert!(harness.engine.is_urgent());
    assert_eq!(harness.printed(), "");
    assert!(harness.take_requests().is_empty());
    assert!(harness.engine.commit(NOW_MS).is_empty(), "acknowledged before the alert is recorded");
    assert_eq!(harness.printed().matches("*** THRESHOLD EXCEEDED ***").count(), 1);
    assert_eq!(harness.take_requests().len(), 2, "one message by WhatsApp and one by e-mail");
    assert_eq!(harness.take_statuses("alerts/"), ["firing"]);
    harness.engine.on_published(2);
    harness.sample("metrics/docker/web/network", 8, 0, 90.0);
    assert!(harness.engine.commit(NOW_MS).is_empty(), "acknowledged before all is recorded");
    harness.engine.on_published(3);
    let acknowledged = harness.engine.commit(NOW_MS);
    assert_eq!(acknowledged, [(Topic::new(CPU).expect("a topic"), Offset(7), PartitionId(0))]);
    assert_eq!(harness.engine.commit(NOW_MS).len(), 1, "the sample that arrived meanwhile");
    assert!(harness.engine.commit(NOW_MS).is_empty());
    assert!(harness.take_requests().is_empty() && harness.take_statuses("alerts/").is_empty());
}

/// The consumer is killed after it has written messages to its state file, but before it has sent
/// them. The consumer sends the messages after its restart.
#[test]
fn pending_notifications_are_sent_after_a_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let (store, mut state) = StateFile::open(dir.path(), "c1", NOW_MS).expect("opened");
    drop(store);
    let mut first = Harness::with_state(dir.path(), None, state.clone());
    first.sample(CPU, 0, 0, 90.0);
    first.engine.commit(NOW_MS);
    let request = first.take_requests().remove(0);
    // Builds the content that the state file would have had when the consumer was killed.
    state.add_notification(PendingNotification::new(
        0,
        Destination::Console,
        request.notification.alert.clone(),
    ));
    state.add_notification(request.notification.clone());
    state
        .alert_events
        .push_back(AlertEvent { sequence: 1, ..first.alert_events.try_recv().expect("one") });
    state.next_sequence = 2;
    let (store, _) = StateFile::open(dir.path(), "c1", NOW_MS).expect("opened");
    store.write(&state).expect("written");
    drop(store);

    let mut second = Harness::open(dir.path());
    assert_eq!(second.printed().matches("*** THRESHOLD EXCEEDED ***").count(), 1);
    let requests = second.take_requests();
    assert!(requests.len() == 1 && requests[0].maybe_sent, "it is looked up first: {requests:?}");
    assert_eq!(second.take_sequences(), [1], "with its old sequence");
    second.engine.on_event(
        DeliveryEvent::Delivered { id: requests[0].notification.id, confirmed: true },
        NOW_MS,
    );
    second.engine.on_published(2);
    second.engine.commit(NOW_MS);
    drop(second);

    let mut third = Harness::open(dir.path());
    assert_eq!(
        (third.printed().as_str(), third.take_requests().len(), third.take_sequences().len()),
        ("", 0, 0)
    );
}

#[test]
fn a_state_that_cannot_be_written_silences_no_alert_and_acknowledges_nothing() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::open(dir.path());
    // The state is first written to a temporary file next to the state file. The test creates a directory with the
    // temporary file's name, so that the write fails.
    let obstacle = dir.path().join("c1.offsets.new");
    std::fs::create_dir(&obstacle).expect("made");
    harness.sample(CPU, 0, 0, 90.0);
    assert!(harness.engine.commit(NOW_MS).is_empty());
    assert_eq!(harness.printed().matches("*** THRESHOLD EXCEEDED ***").count(), 1);
    std::fs::remove_dir(&obstacle).expect("removed");
    harness.engine.on_published(3);
    assert_eq!(harness.engine.commit(NOW_MS).len(), 1, "acknowledged once the state is written");
    assert_eq!(harness.printed().matches("*** THRESHOLD EXCEEDED ***").count(), 1);
}

#[test]
fn a_late_sample_is_printed_and_only_a_timely_one_notifies() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::open(dir.path());
    let late = format!("{{\"ts\":{},\"value\":90,\"late\":true}}", NOW_MS - 10_000);
    harness.payload(CPU, 0, late.as_bytes());
    harness.engine.commit(NOW_MS);
    assert!(harness.printed().contains("(late sample)"), "{}", harness.printed());
    assert!(harness.take_requests().is_empty());
    harness.sample(CPU, 1, 0, 91.0);
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.take_requests().len(), 2);
    let notified: Vec<_> =
        harness.take_events("alerts/").iter().map(|r| r["firing_notified"].as_bool()).collect();
    assert_eq!(notified, [Some(false), Some(true)], "recorded again when users are notified");
    assert_eq!(harness.printed().lines().count(), 1);
}

#[test]
fn an_undeliverable_notification_is_dead_lettered_and_falls_back() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::open(dir.path());
    harness.sample("metrics/docker/web/memory", 0, 0, 90.0);
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.printed(), "", "this rule notifies WhatsApp only");
    let id = harness.take_requests()[0].notification.id;
    harness.engine.on_event(DeliveryEvent::Failed { id, reason: "code 63016".to_owned() }, NOW_MS);
    harness.engine.commit(NOW_MS);
    let printed = harness.printed();
    assert!(printed.contains("63016") && printed.contains("aklight alerts retry"), "{printed}");
    assert!(printed.contains("whatsapp:+34*******89"), "{printed}");
    assert_eq!(printed.matches("*** THRESHOLD EXCEEDED ***").count(), 1, "{printed}");
    let dead_letters = DeadLetterFile::new(dir.path()).take().expect("dead letters");
    assert_eq!((dead_letters.len(), dead_letters[0].reason.as_str()), (1, "code 63016"));
    drop(harness);
    assert!(
        Harness::open(dir.path()).take_requests().is_empty(),
        "a dead letter is not sent again"
    );
}

#[test]
fn duplicates_and_invalid_payloads_are_skipped() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::open(dir.path());
    harness.payload(CPU, 4, b"invalid");
    harness.sample(CPU, 5, 0, 90.0);
    harness.engine.commit(NOW_MS);
    harness.sample(CPU, 4, 0, 10.0);
    harness.sample(CPU, 5, 0, 10.0);
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.printed().lines().count(), 1, "{}", harness.printed());
    let behind = harness
        .engine
        .lagging_partitions(&[(PartitionId(0), Offset(3)), (PartitionId(1), Offset(3))]);
    assert_eq!(behind, [(PartitionId(0), Offset(3), Offset(6))]);
}

#[test]
fn alert_records_are_not_evaluated_and_an_overlong_topic_still_notifies() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::open(dir.path());
    harness.sample("alerts/hot/metrics/docker/web/cpu", 0, 0, 99.0);
    let long = format!("metrics/docker/{}/cpu", "x".repeat(235));
    harness.sample(&long, 1, 0, 99.0);
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.printed().lines().count(), 1);
    assert_eq!((harness.take_requests().len(), harness.take_statuses("alerts/").len()), (2, 0));
}

#[test]
fn reminders_and_absence_checks_pause_while_disconnected() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::open(dir.path());
    harness.sample(CPU, 0, 0, 90.0);
    harness.engine.commit(NOW_MS);
    harness.engine.on_tick(NOW_MS + 40_000);
    harness.engine.commit(NOW_MS + 40_000);
    assert_eq!(harness.printed().lines().count(), 1, "no reminder while not connected");
    harness.engine.set_receiving_since(Some(NOW_MS));
    harness.engine.on_tick(NOW_MS + 40_000);
    harness.engine.commit(NOW_MS + 40_000);
    assert_eq!(harness.printed().lines().count(), 2);
    assert!(
        harness.printed().contains("is 90.0 %, limit > 80, for 40s now"),
        "{}",
        harness.printed()
    );
    assert_eq!(harness.take_statuses("alerts/"), ["firing"], "a reminder is not recorded");
}

fn message(topic: &str, payload: &str) -> Message {
    Message {
        attributes: Default::default(),
        topic: Topic::new(topic).expect("a topic"),
        offset: Offset(0),
        partition: PartitionId(0),
        key: b"k"[..].to_vec().into(),
        payload: payload.as_bytes().to_vec().into(),
    }
}

/// A consumer's host fails, and some of the monitored producers fail at the same time. A second consumer with the same
/// id takes over. It must report that these producers are silent, although only the first consumer ever received
/// samples from them.
#[test]
fn a_successor_detects_absence_of_topics_seen_by_its_predecessor() {
    let dir = tempfile::tempdir().expect("a directory");
    let silent = "[[rule]]\nname = \"silent\"\nmatch = \"metrics/docker/+/cpu\"\nabsent = \"30s\"";
    let mut harness = Harness::with_rules(dir.path(), silent, 0);
    let absent = ",\"aklight.alert.absent\":\"10s\"";
    let removal = info(absent).replace("\"value\":1", "\"value\":0");
    let firing_record = |topic: &str| {
        let record = format!(
            "{{\"ts\":1,\"state\":\"firing\",\"rule\":\"silent\",\"topic\":\"{topic}\",\"consumer\":\"c1\"}}"
        );
        message(&format!("alerts/silent/{topic}"), &record)
    };
    let topics = [
        "metrics/docker/host2/cpu",
        "metrics/docker/host3/cpu",
        "metrics/docker/host2/web/state",
        "metrics/docker/host2/old/state",
        "metrics/docker/host2/db/state",
    ];
    let predecessor = PredecessorState {
        infos: vec![
            message("info/docker/host2/web", &info(absent)),
            message("info/docker/host2/db", &info("")),
            message("info/docker/host2/old", &removal),
        ],
        last_samples: topics.map(|topic| message(topic, r#"{"value":1}"#)).to_vec(),
        alerts: vec![firing_record("metrics/docker/host3/cpu")],
        ..PredecessorState::default()
    };
    harness.engine.take_over(&predecessor, NOW_MS);
    harness.engine.set_receiving_since(Some(NOW_MS));
    harness.engine.on_tick(NOW_MS + 9_000);
    harness.engine.commit(NOW_MS + 9_000);
    assert_eq!(harness.take_statuses("alerts/"), [""; 0]);
    harness.engine.on_tick(NOW_MS + 31_000);
    harness.engine.commit(NOW_MS + 31_000);
    let recorded = harness.take_events("alerts/");
    let missed: Vec<_> = recorded.iter().map(|record| record["topic"].as_str()).collect();
    assert_eq!(missed, [Some("metrics/docker/host2/cpu"), Some("metrics/docker/host2/web/state")]);
}

/// Lets a second consumer take over from `first`, and gives it a sample above the rule's limit at the time `later`.
/// Returns whether the second consumer then sends a message. Assumes that all messages of `first` were delivered.
fn notifies_after_takeover(first: &mut Harness, rules: &str, later: u64) -> bool {
    let dir = tempfile::tempdir().expect("a directory");
    let mut second = Harness::with_rules(dir.path(), rules, 0);
    second.engine.take_over(&predecessor_state(first), NOW_MS);
    second.sample_at(CPU, 0, later, 91.0);
    second.engine.commit(later);
    !second.take_requests().is_empty()
}

#[test]
fn a_successor_sends_only_suppressed_notifications() {
    let dir = tempfile::tempdir().expect("a directory");
    let later = NOW_MS + 60_000;
    // The quiet hours are chosen to include `NOW_MS` (02:52:07 UTC), the time of the first sample, and to end before
    // `later`.
    let quiet = format!("[quiet]\nfrom = \"02:00\"\nto = \"02:53\"\nzone = \"UTC\"\n{RULES}");
    let mut harness = Harness::with_rules(dir.path(), &quiet, 0);
    harness.sample(CPU, 0, 0, 90.0);
    harness.engine.commit(NOW_MS);
    assert!(harness.take_requests().is_empty(), "suppressed in quiet hours");
    assert!(
        notifies_after_takeover(&mut harness, &quiet, later),
        "nobody was notified in the quiet hours"
    );
    harness.sample_at(CPU, 1, later, 90.0);
    harness.engine.commit(later);
    assert_eq!(harness.deliver(later), 2, "sent after the quiet hours");
    assert!(!notifies_after_takeover(&mut harness, &quiet, later), "sent only once");

    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::open(dir.path());
    harness.sample(CPU, 0, 0, 90.0);
    harness.engine.commit(NOW_MS);
    let until = NOW_MS + 50_000;
    let mute = format!(
        "{{\"action\":\"mute\",\"rule\":\"+\",\"match\":\"#\",\"by\":\"a\",\"until\":{until}}}"
    );
    harness.payload("actions/alerts", 1, mute.as_bytes());
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.deliver(NOW_MS), 2, "sent before the mute");
    assert!(!notifies_after_takeover(&mut harness, RULES, later), "already sent");
}

/// Returns what a consumer has stored at the broker since the last call: the newest record of each alert, and all
/// records about message deliveries. A consumer that takes over builds its state from these records.
fn predecessor_state(harness: &mut Harness) -> PredecessorState {
    let mut predecessor = PredecessorState::default();
    for alert_event in std::iter::from_fn(|| harness.alert_events.try_recv().ok()) {
        let message = message(&alert_event.topic, &alert_event.payload);
        if alert_event.topic.starts_with("deliveries/") {
            predecessor.deliveries.push(message);
        } else {
            predecessor.alerts.retain(|existing| existing.topic != message.topic);
            predecessor.alerts.push(message);
        }
    }
    predecessor
}

/// A consumer's host is lost, together with all messages that were waiting on it. Another consumer with the same id
/// takes over. It sends every message that the broker's records do not show as sent.
#[test]
fn a_successor_resends_unconfirmed_notifications() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut first = Harness::with_rules(dir.path(), RULES, 5_000);
    first.sample(CPU, 0, 0, 90.0);
    first.sample("metrics/docker/db/cpu", 1, 0, 90.0);
    first.engine.commit(NOW_MS + 5_000);
    let lost = first.take_requests();
    let (whatsapp, mail) = (&lost[0].notification, &lost[1].notification);
    // The two alerts have caused an e-mail and a WhatsApp message. Mark only the e-mail as sent, and then end the first
    // alert. The consumer that takes over must repeat the WhatsApp message but not the e-mail.
    first.engine.on_event(DeliveryEvent::Delivered { id: mail.id, confirmed: false }, NOW_MS);
    first.sample_at(CPU, 2, NOW_MS + 6_000, 10.0);
    first.engine.commit(NOW_MS + 6_000);
    let predecessor = predecessor_state(&mut first);
    assert_eq!(predecessor.alerts.len(), 2);

    let dir = tempfile::tempdir().expect("another");
    let mut second = Harness::with_rules(dir.path(), RULES, 5_000);
    second.engine.take_over(&predecessor, NOW_MS + 30_000);
    second.engine.commit(NOW_MS + 30_000);
    let requests = second.take_requests();
    let notified: Vec<_> = requests
        .iter()
        .map(|SendRequest { notification, maybe_sent }| {
            let alerts = notification.alerts().map(|a| (a.topic.as_str(), a.state()));
            (notification.destination.channel(), *maybe_sent, alerts.collect::<Vec<_>>())
        })
        .collect();
    let (resolved, firing) = ((CPU, "ok"), ("metrics/docker/db/cpu", "firing"));
    let expect = [
        (Channel::WhatsApp, true, vec![firing]),
        (Channel::WhatsApp, true, vec![resolved]),
        (Channel::Email, true, vec![resolved]),
    ];
    assert_eq!(notified, expect, "the e-mail about `db` was already sent");
    let again = &requests[0].notification;
    assert_eq!((again.id, again.reference("c1")), (whatsapp.id, whatsapp.reference("c1")));
    let text = describe(&again.alert);
    assert_eq!(text, "db: CPU use is 90.0 %, limit > 80");
    // The ids of new messages continue after those of the first consumer, so that a new message is
    // not mistaken for one that was already sent.
    second.sample_at("metrics/docker/new/cpu", 3, NOW_MS + 30_000, 90.0);
    second.engine.commit(NOW_MS + 35_000);
    let used_ids: Vec<_> =
        lost.iter().chain(&requests).map(|request| request.notification.id).collect();
    let new = second.take_requests();
    assert!(
        new.len() == 2 && new.iter().all(|request| !used_ids.contains(&request.notification.id)),
        "{new:?}"
    );
    // A third consumer, which takes over from the second, finds that all messages were sent.
    for request in requests.iter().chain(&new) {
        second.engine.on_event(
            DeliveryEvent::Delivered { id: request.notification.id, confirmed: true },
            NOW_MS,
        );
    }
    second.engine.commit(NOW_MS + 35_000);
    let mut all = self::predecessor_state(&mut second);
    all.alerts.extend(predecessor.alerts);
    all.deliveries.extend(predecessor.deliveries);
    let mut third = Harness::with_rules(tempfile::tempdir().expect("a third").path(), RULES, 5_000);
    third.engine.take_over(&all, NOW_MS + 60_000);
    third.engine.commit(NOW_MS + 60_000);
    assert_eq!(third.take_requests().len(), 0);
}

/// An alert ended and began again before anybody was notified of its end. The value of the new alert must not appear in
/// the message about the end of the previous one.
#[test]
fn a_successor_resolves_without_the_value_of_the_next_alert() {
    let rules = RULES.replace("fire = \"> 80\"", "fire = \"> 80\"\nfor = \"10s\"");
    assert_ne!(rules, RULES);
    let dir = tempfile::tempdir().expect("a directory");
    let mut first = Harness::with_rules(dir.path(), &rules, 0);
    for (offset, (at, value)) in
        (0..).zip([(0, 90.0), (10_000, 91.0), (11_000, 10.0), (12_000, 93.0)])
    {
        first.sample_at(CPU, offset, NOW_MS + at, value);
        first.engine.commit(NOW_MS + at);
    }
    let dir = tempfile::tempdir().expect("another");
    let mut second = Harness::with_rules(dir.path(), &rules, 0);
    second.engine.take_over(&predecessor_state(&mut first), NOW_MS + 30_000);
    second.engine.commit(NOW_MS + 30_000);
    let notified: Vec<_> = second
        .take_requests()
        .iter()
        .map(|request| describe(&request.notification.alert))
        .collect();
    assert_eq!(notified.first().map(String::as_str), Some("web: the previous alert is over"));
    assert!(notified.iter().all(|text| !text.contains("93")), "{notified:?}");
}

/// A consumer dies before it has sent its e-mails and before it has stored all its records at the
/// broker. A second consumer with the same id takes over. It sends the one e-mail that the stored
/// records mention, and later an e-mail about the end of that alert. Then the first consumer is
/// started again, and must send nothing.
#[test]
fn a_returning_consumer_does_not_repeat_its_successors_notifications() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut first = Harness::with_recipients(dir.path(), BY_MAIL, vec![anna()]);
    first.sample(CPU, 0, 0, 90.0);
    first.sample("metrics/docker/db/cpu", 1, 0, 90.0);
    first.engine.commit(NOW_MS);
    assert_eq!(first.take_requests().len(), 2);
    let mut predecessor = predecessor_state(&mut first);
    // Drop the records about the second alert, as if they had never reached the broker. Only the first consumer then
    // knows of that alert.
    predecessor.alerts.pop();
    predecessor.deliveries.pop();
    drop(first);
    let other = tempfile::tempdir().expect("another");
    let mut second = Harness::with_recipients(other.path(), BY_MAIL, vec![anna()]);
    second.engine.take_over(&predecessor, NOW_MS + 30_000);
    second.sample_at(CPU, 2, NOW_MS + 30_000, 10.0);
    for _ in 0..2 {
        second.engine.commit(NOW_MS + 30_000);
        for request in second.take_requests() {
            let id = request.notification.id;
            second
                .engine
                .on_event(DeliveryEvent::Delivered { id, confirmed: false }, NOW_MS + 30_000);
        }
    }
    let second_records = self::predecessor_state(&mut second);
    predecessor.alerts = second_records.alerts;
    predecessor.deliveries.extend(second_records.deliveries);
    assert_eq!(
        predecessor.deliveries.len(),
        4,
        "two e-mails, each queued and sent: {:?}",
        predecessor.deliveries
    );

    let mut back = Harness::standby(dir.path(), BY_MAIL, vec![anna()]);
    back.engine.commit(NOW_MS + 60_000);
    assert_eq!(
        (back.take_requests().len(), back.take_statuses("").len()),
        (0, 0),
        "it is the standby"
    );
    back.engine.take_over(&predecessor, NOW_MS + 60_000);
    back.engine.activate(NOW_MS + 60_000);
    back.engine.commit(NOW_MS + 60_000);
    assert_eq!(back.take_requests().len(), 0);
    // `back` is the first consumer after its restart. Its state file still holds records that are queued for the
    // broker. `back` sends these records under their old sequence numbers, but updates them to the current status of
    // each alert and e-mail.
    assert_eq!(back.take_statuses(""), ["sent", "ok", "failed", "ok"]);
}

/// A consumer dies before it acknowledges the processed samples to the broker. The consumer that
/// takes over receives these samples again, but does not repeat the messages that they caused.
#[test]
fn samples_redelivered_after_a_takeover_do_not_notify_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut first = Harness::open(dir.path());
    for (offset, value) in [(0, 90.0), (1, 50.0)] {
        first.sample(CPU, offset, 0, value);
        first.engine.commit(NOW_MS);
        assert_eq!(first.deliver(NOW_MS), 2);
    }
    let mut second = Harness::open(tempfile::tempdir().expect("another").path());
    second.engine.take_over(&predecessor_state(&mut first), NOW_MS);
    for (offset, value) in [(0, 90.0), (1, 50.0)] {
        second.sample(CPU, offset, 0, value);
    }
    second.engine.commit(NOW_MS);
    assert_eq!((second.take_requests().len(), second.take_statuses("alerts/").len()), (0, 0));
}

/// A channel gives up on a message, and the consumer dies before the fallback channel has delivered
/// the alert. The consumer that takes over sends the alert through the fallback channel.
#[test]
fn a_successor_sends_a_pending_fallback_notification() {
    let rules = RULES.replace("notify", "fallback = [\"email\"]\nnotify");
    let dir = tempfile::tempdir().expect("a directory");
    let mut first = Harness::with_rules(dir.path(), &rules, 0);
    first.sample("metrics/docker/web/memory", 0, 0, 90.0);
    first.engine.commit(NOW_MS);
    let id = first.take_requests()[0].notification.id;
    first.engine.on_event(DeliveryEvent::Failed { id, reason: "code 63016".to_owned() }, NOW_MS);
    first.engine.commit(NOW_MS);
    let mut second = Harness::with_rules(tempfile::tempdir().expect("another").path(), &rules, 0);
    second.engine.take_over(&predecessor_state(&mut first), NOW_MS + 30_000);
    second.engine.commit(NOW_MS + 30_000);
    let requests = second.take_requests();
    assert_eq!(requests.len(), 1, "{requests:?}");
    assert_eq!(requests[0].notification.destination, anna());
}

/// A consumer dies while it is retrying a message. A fallback channel has already reported the message's alert. The
/// consumer that takes over keeps trying to send the message, and does not use the fallback channel again.
#[test]
fn a_successor_retries_a_delayed_notification_without_a_second_fallback() {
    let rules = RULES.replace("notify", "fallback = [\"email\"]\nnotify");
    let dir = tempfile::tempdir().expect("a directory");
    let mut first = Harness::with_rules(dir.path(), &rules, 0);
    first.sample("metrics/docker/web/memory", 0, 0, 90.0);
    first.engine.commit(NOW_MS);
    let late = first.take_requests()[0].notification.id;
    let delayed = |id| DeliveryEvent::Delayed { id, reason: "429".to_owned() };
    first.engine.on_event(delayed(late), NOW_MS);
    first.engine.commit(NOW_MS + 1);
    let by_mail = first.take_requests()[0].notification.id;
    first.engine.on_event(DeliveryEvent::Delivered { id: by_mail, confirmed: true }, NOW_MS + 1);
    first.engine.commit(NOW_MS + 1);
    let mut second = Harness::with_rules(tempfile::tempdir().expect("another").path(), &rules, 0);
    second.engine.take_over(&predecessor_state(&mut first), NOW_MS + 30_000);
    second.engine.commit(NOW_MS + 30_000);
    let requests = second.take_requests();
    assert_eq!(requests.len(), 1, "{requests:?}");
    assert_eq!(requests[0].notification.destination.channel(), Channel::WhatsApp);
    second.engine.on_event(delayed(requests[0].notification.id), NOW_MS + 90_000);
    second.engine.commit(NOW_MS + 90_001);
    assert_eq!(second.take_requests().len(), 0);
}

#[test]
fn a_reload_keeps_the_state_of_rules_with_the_same_name() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::open(dir.path());
    harness.sample(CPU, 0, 0, 90.0);
    harness.sample("metrics/docker/web/memory", 1, 0, 90.0);
    harness.engine.commit(NOW_MS);
    let only_hot = RULES.split("[[rule]]").take(2).collect::<Vec<_>>().join("[[rule]]");
    harness.engine.replace_rules(file::parse(Path::new("test"), &only_hot).expect("valid"));
    harness.sample(CPU, 2, 0, 50.0);
    harness.sample("metrics/docker/web/memory", 3, 0, 50.0);
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.printed().matches("--- RESOLVED ---").count(), 1, "{}", harness.printed());
    assert_eq!(
        harness.take_requests().len(),
        5,
        "two alerts and one end; rule `hot` has two channels"
    );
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
fn a_label_rule_applies_only_to_its_container_while_it_exists() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::with_rules(dir.path(), GENERAL, 0);
    let labels = r#","aklight.alert.memory":"> 50 clear < 40","aklight.alert.notify":"email""#;
    harness.payload("info/docker/p/web", 0, info(labels).as_bytes());
    harness.sample(WEB, 1, 0, 60.0);
    harness.sample("metrics/docker/p/db/memory", 2, 0, 60.0);
    harness.engine.commit(NOW_MS);
    let requests = harness.take_requests();
    assert_eq!(requests.len(), 1, "{requests:?}");
    assert_eq!(requests[0].notification.destination, anna());
    assert_eq!(requests[0].notification.alert.rule, "label-memory");
    assert_eq!(requests[0].notification.alert.limit, "> 50");
    // Restart the consumer while the alert fires, and do not send the container's labels again. The consumer must still
    // apply the limits from the labels, so the next two samples must cause no new message.
    drop(harness);
    let mut harness = Harness::with_rules(dir.path(), GENERAL, 0);
    harness.sample(WEB, 3, 0, 45.0);
    harness.sample(WEB, 4, 0, 99.0);
    harness.engine.commit(NOW_MS);
    assert!(
        harness.take_requests().iter().all(|request| request.maybe_sent),
        "only messages of the last run"
    );
    harness.payload("info/docker/p/web", 5, format!("{{\"ts\":{NOW_MS},\"value\":0}}").as_bytes());
    harness.engine.commit(NOW_MS);
    let file = std::fs::read_to_string(dir.path().join("c1.offsets")).expect("a file");
    let listed: Vec<_> = file.lines().filter(|line| line.starts_with("topic|")).collect();
    assert_eq!(listed, ["topic|metrics/docker/p/db/memory|0|2"]);
    let requests = harness.take_requests();
    assert_eq!(requests.len(), 1, "{requests:?}");
    assert_eq!(requests[0].notification.alert.reason, "the container was removed");
    // A new container reuses the name but has no label, so the rule from the rules file applies to
    // it.
    harness.payload("info/docker/p/web", 6, info("").as_bytes());
    harness.sample(WEB, 7, 0, 60.0);
    harness.sample(WEB, 8, 0, 96.0);
    harness.engine.commit(NOW_MS);
    let requests = harness.take_requests();
    assert_eq!(requests.len(), 2, "{requests:?}");
    assert_eq!(requests[0].notification.alert.rule, "container-memory");
}

/// Two records say that a container was renamed: one under its old name and one under its new name.
/// They may be in different partitions, so they may arrive in either order.
#[test]
fn an_alert_follows_a_renamed_container_without_a_notification() {
    const SHOP: &str = "metrics/docker/p/shop/memory";
    let last = format!(r#"{{"ts":{NOW_MS},"value":0,"id":"abc","renamed":"shop"}}"#);
    let last = ("info/docker/p/web", last);
    let first = ("info/docker/p/shop", info(r#","formerly":"web""#));
    for infos in [[&last, &first], [&first, &last]] {
        let dir = tempfile::tempdir().expect("a directory");
        let mut harness = Harness::with_rules(dir.path(), GENERAL, 0);
        harness.payload("info/docker/p/web", 0, info("").as_bytes());
        harness.sample(WEB, 1, 0, 99.0);
        harness.engine.commit(NOW_MS);
        assert_eq!(harness.deliver(NOW_MS), 2);
        let act = |action: &str, pattern: &str| {
            let until = NOW_MS + 60_000;
            format!(
                r#"{{"action":"{action}","rule":"+","match":"{pattern}","by":"anna","until":{until}}}"#
            )
        };
        harness.payload("actions/alerts", 2, act("acknowledge", WEB).as_bytes());
        harness.payload("actions/alerts", 3, act("mute", "metrics/docker/+/web/cpu").as_bytes());
        harness.engine.commit(NOW_MS);
        harness.take_events("alerts/");
        for (n, (topic, payload)) in (0..).zip(infos) {
            harness.payload(topic, 4 + 2 * n, payload.as_bytes());
            // A sample under the container's old name (`WEB`) may arrive late, after the `info` record that announces
            // the new name (`first`). The test sends one such sample, which must not cause a second alert.
            let is_late = infos[0] == &first && n == 0;
            harness.sample(if is_late { WEB } else { SHOP }, 5 + 2 * n, 0, 99.0);
        }
        harness.engine.commit(NOW_MS);
        assert_eq!(harness.deliver(NOW_MS), 0);
        let records = harness.take_events("alerts/container-memory/");
        let last = |topic: &str| records.iter().rfind(|record| record["topic"] == topic);
        assert_eq!(last(WEB).expect("its end")["state"], "ok");
        let renamed = last(SHOP).expect("its new topic");
        assert_eq!((&renamed["state"], &renamed["told"]), (&"firing".into(), &true.into()));
        assert_eq!(renamed["acknowledged_by"], "anna");
        assert_eq!(harness.printed().lines().count(), 1, "{}", harness.printed());
        // When the renamed container's alert ends, users are notified as for any other alert.
        harness.sample(SHOP, 30, 0, 5.0);
        harness.engine.commit(NOW_MS);
        assert_eq!(harness.deliver(NOW_MS), 2);
    }
}

/// In this test, a container's labels set the severity and the notification channel, but no alert threshold. These
/// settings must apply to the alerts that the rules file raises for the container.
#[test]
fn severity_and_channel_labels_apply_to_general_rules() {
    let dir = tempfile::tempdir().expect("a directory");
    let rules = GENERAL.replace("critical", "info");
    let mut harness = Harness::with_rules(dir.path(), &rules, 0);
    let labels = r#","aklight.alert.severity":"critical","aklight.alert.notify":"email""#;
    // The test covers both orders: the labels of `web` arrive before its first sample, and those of `db` after it. The
    // container `other` has no labels, so it must keep the settings of the rule.
    harness.payload("info/docker/p/web", 0, info(labels).as_bytes());
    harness.sample("metrics/docker/p/db/memory", 1, 0, 60.0);
    harness.payload("info/docker/p/db", 2, info(labels).as_bytes());
    for (n, container) in (3..).zip(["web", "db", "other"]) {
        harness.sample(&format!("metrics/docker/p/{container}/memory"), n, 0, 99.0);
    }
    harness.engine.commit(NOW_MS);
    let notified: Vec<_> = harness
        .take_requests()
        .into_iter()
        .map(|SendRequest { notification, .. }| {
            let severity = notification.alert.severity.as_str();
            (notification.alert.topic, severity, notification.destination.channel())
        })
        .collect();
    let topic = |container: &str| format!("metrics/docker/p/{container}/memory");
    let expect = [
        (topic("web"), "critical", Channel::Email),
        (topic("db"), "critical", Channel::Email),
        (topic("other"), "info", Channel::WhatsApp),
        (topic("other"), "info", Channel::Email),
    ];
    assert_eq!(notified, expect);
    // The labels of `web`, which chose e-mail only, are removed while its alert fires. The alert continues, and its end
    // is reported on both channels of the rule.
    harness.payload("info/docker/p/web", 6, info("").as_bytes());
    harness.sample(WEB, 7, 0, 10.0);
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.take_requests().len(), 2);
}

#[test]
fn an_off_label_disables_the_general_rule_and_an_invalid_one_does_not() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::with_rules(dir.path(), GENERAL, 0);
    harness.payload("info/docker/p/web", 0, info(r#","aklight.alert.memory":"off""#).as_bytes());
    harness.payload("info/docker/p/db", 1, info(r#","aklight.alert.memory":"90""#).as_bytes());
    harness.sample(WEB, 2, 0, 99.0);
    harness.sample("metrics/docker/p/db/memory", 3, 0, 99.0);
    harness.engine.commit(NOW_MS);
    let topics: Vec<_> =
        harness.take_requests().into_iter().map(|o| o.notification.alert.topic).collect();
    assert_eq!(topics, ["metrics/docker/p/db/memory"; 2]);
    // The new `info` record lacks the label that had switched off the memory rule for this container. So the rule
    // applies again, and the sample of 99 makes it fire.
    harness.payload("info/docker/p/web", 4, info("").as_bytes());
    harness.sample(WEB, 5, 0, 99.0);
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.take_requests().len(), 2);
}

#[test]
fn an_oom_kill_fires_with_restarts_and_recent_usage() {
    let dir = tempfile::tempdir().expect("a directory");
    let rules = r#"
[[rule]]
name = "container-failed"
match = "metrics/docker/+/+/state"
field = "failed"
fire = "== 1"
"#;
    let mut harness = Harness::with_rules(dir.path(), rules, 0);
    let die = r#"{"ts":1795229527000,"value":1,"unit":"event","event":"die","image":"x","restarts":2,
        "exit_code":137,"oom_killed":1,"failed":1,"last_cpu":[1,50,99],"last_memory":[20,60,99.6],"last_ts":1795229526000}"#;
    harness.payload("events/docker/p/web", 0, die.as_bytes());
    let state = r#"{"ts":1795229527000,"value":0,"unit":"state","state":"exited","health":"none","exit_code":137,"oom_killed":1,"failed":1}"#;
    harness.payload("metrics/docker/p/web/state", 1, state.as_bytes());
    harness.engine.commit(NOW_MS);
    let expect = "web on p was OOM-killed; 2 restarts; cpu ▁▅█ 99.0 %, memory ▂▅█ 99.6 % (peak)";
    assert!(harness.printed().contains(expect), "{}", harness.printed());
    assert_eq!(harness.take_events("alerts/")[0]["text"], expect);
    assert_eq!(
        harness.take_requests()[0].notification.alert.context.split(';').next(),
        Some("2 restarts")
    );
}

#[test]
fn an_alert_names_the_field_in_words_and_its_limit_with_a_unit() {
    let dir = tempfile::tempdir().expect("a directory");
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
    let mut harness = Harness::with_rules(dir.path(), &rules.concat(), 0);
    let mut payload = |metric: &str, offset, fields: &str| {
        let payload =
            format!("{{\"ts\":{NOW_MS},\"value\":7000000,\"unit\":\"bytes/s\",{fields}}}");
        harness.payload(&format!("metrics/docker/p/{metric}"), offset, payload.as_bytes());
    };
    payload("disk", 0, r#""fs_used_percent":100,"written_bytes_s":5e6"#);
    payload("memory", 1, r#""bytes":3e9"#);
    payload("state", 2, r#""exit_code":3"#);
    payload("mail", 3, r#""queue_length":12"#);
    payload("network", 4, r#""rx_errors":0"#);
    payload("network", 5, r#""rx_errors":4"#);
    harness.engine.commit(NOW_MS);
    for text in [
        "p: used disk space is 100.0 %, limit > 90",
        "p: write rate is 5.0 MB/s, limit > 1.5 MB/s",
        "p: used memory is 3.0 GB, limit >= 2.0 GB",
        "p: exit code not 0",
        "p: queue length is 12, limit > 5",
        "p: number of receive errors increased by 4, limit > 2 in 10m",
        "p: network traffic is 7.0 MB/s, limit > 1.0 MB/s",
    ] {
        assert!(harness.printed().contains(text), "{text} in:\n{}", harness.printed());
    }
}

/// A value moves around the limit of a rule for a minute, with a sample every second. This causes
/// one message about the alert, and one about its end.
#[test]
fn a_value_that_hovers_around_the_threshold_fires_once() {
    let dir = tempfile::tempdir().expect("a directory");
    let rules = r#"
[[rule]]
name = "hot"
match = "metrics/docker/+/cpu"
fire = "> 80"
clear = "< 70"
for = "5s"
notify = ["whatsapp"]
"#;
    let mut harness = Harness::with_rules(dir.path(), rules, 0);
    harness.engine.set_receiving_since(Some(NOW_MS));
    let mut requests = Vec::new();
    for second in 0..=70_u64 {
        let value = if second > 60 { 50.0 } else { [80.1, 79.9][second as usize / 10 % 2] };
        // In the first minute, every seventh sample dips below the `fire` limit but stays above the `clear` limit.
        // These dips must not end the alert or make it fire again.
        let value = if second <= 60 && second % 7 == 6 { 79.5 } else { value };
        let now_ms = NOW_MS + second * 1000;
        let payload = format!("{{\"ts\":{now_ms},\"value\":{value}}}");
        let message = Message {
            attributes: Default::default(),
            topic: Topic::new(CPU).expect("a topic"),
            offset: Offset(second),
            partition: PartitionId(0),
            key: b"k"[..].to_vec().into(),
            payload: payload.into_bytes().into(),
        };
        harness.engine.on_message(&message, now_ms);
        harness.engine.on_tick(now_ms);
        harness.engine.commit(now_ms);
        requests.extend(
            harness.take_requests().into_iter().map(|request| request.notification.alert.kind),
        );
    }
    use aklight_consumer::rules::ChangeKind;
    assert_eq!(requests, [ChangeKind::Fired, ChangeKind::Resolved]);
}

#[test]
fn disks_are_evaluated_separately_and_duplicate_producer_ids_fire() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness =
        Harness::with_rules(dir.path(), include_str!("../../../config/rules.toml"), 0);
    let full = |ts: u64| {
        format!("{{\"ts\":{ts},\"value\":95,\"unit\":\"percent\",\"fs_used_percent\":95}}")
    };
    let disks = ["metrics/docker/p/disk", "metrics/docker/p/disk/fs/%2Fdata"];
    for (offset, (topic, ts)) in
        disks.iter().flat_map(|topic| [(topic, NOW_MS - 60_000), (topic, NOW_MS)]).enumerate()
    {
        harness.payload(topic, offset as u64, full(ts).as_bytes());
    }
    for (offset, instance) in (4..).zip(["p.1", "p.2", "p.1"]) {
        let cost = format!("{{\"ts\":{NOW_MS},\"value\":0.1,\"instance\":\"{instance}\"}}");
        harness.payload("metrics/docker/p/cost", offset, cost.as_bytes());
    }
    harness.engine.commit(NOW_MS);
    let printed = harness.printed();
    assert!(printed.contains("disk-full: p: used disk space is 95.0 %"), "{printed}");
    assert!(printed.contains("disk-full: /data on p: used disk space is 95.0 %"), "{printed}");
    assert!(printed.contains("name-shared") && printed.contains("another --id"), "{printed}");
}

#[test]
fn simultaneous_alerts_are_grouped_and_printed_at_once() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::with_rules(dir.path(), GENERAL, 5_000);
    for n in 0..60 {
        harness.sample(&format!("metrics/docker/p/web{n}/memory"), n, 0, 99.0);
    }
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.printed().lines().count(), 60);
    assert!(harness.take_requests().is_empty(), "the messages wait for further alerts");
    harness.engine.commit(NOW_MS + 4_999);
    assert!(harness.take_requests().is_empty());
    // The consumer is killed while it holds messages back in order to group more alerts into them. The messages are not
    // lost, and are sent when they are due.
    drop(harness);
    let mut harness = Harness::with_rules(dir.path(), GENERAL, 5_000);
    assert!(harness.take_requests().is_empty(), "the messages are not due yet");
    harness.engine.commit(NOW_MS + 5_000);
    let requests = harness.take_requests();
    let counts: Vec<_> =
        requests.iter().map(|request| request.notification.alerts().count()).collect();
    // A message holds at most 50 alerts, so the 60 alerts need two messages. Both are sent by WhatsApp and by e-mail.
    assert_eq!(counts, [50, 50, 10, 10]);
    assert_eq!(
        harness.take_statuses("deliveries/c1/email"),
        ["queued", "queued"],
        "one per message"
    );
}

#[test]
fn an_acknowledged_alert_sends_no_reminders() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::open(dir.path());
    harness.engine.set_receiving_since(Some(NOW_MS));
    harness.sample(CPU, 0, 0, 90.0);
    harness.engine.commit(NOW_MS);
    harness.take_requests();
    let ack = r#"{"ts":1,"action":"acknowledge","rule":"hot","match":"metrics/docker/web/#","by":"anna"}"#;
    harness.payload("actions/alerts", 1, ack.as_bytes());
    harness.engine.commit(NOW_MS);
    let records = harness.take_events("alerts/");
    assert_eq!(records.last().expect("one")["acknowledged_by"], "anna");
    harness.engine.on_tick(NOW_MS + 40_000);
    harness.engine.commit(NOW_MS + 40_000);
    assert!(harness.take_requests().is_empty(), "no reminder");
    // There is no reminder of an acknowledged alert after a restart either. The end of the alert is
    // reported, and the next alert causes reminders again.
    drop(harness);
    let mut harness = Harness::open(dir.path());
    harness.engine.set_receiving_since(Some(NOW_MS));
    harness.engine.on_tick(NOW_MS + 80_000);
    harness.engine.commit(NOW_MS + 80_000);
    assert!(harness.take_requests().iter().all(|request| request.maybe_sent), "no reminder");
    for (offset, value) in [(2, 10.0), (3, 90.0)] {
        harness.sample(CPU, offset, 0, value);
        harness.engine.commit(NOW_MS + 80_000);
    }
    harness.engine.on_tick(NOW_MS + 120_000);
    harness.engine.commit(NOW_MS + 120_000);
    assert_eq!(
        harness.take_requests().len(),
        6,
        "an end, an alert and a reminder, each by two channels"
    );
}

#[test]
fn a_muted_alert_notifies_after_the_mute_if_still_firing() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::open(dir.path());
    let until = NOW_MS + 60_000;
    let mute = format!(
        r#"{{"ts":{NOW_MS},"action":"mute","rule":"+","match":"metrics/docker/#","by":"anna","until":{until}}}"#
    );
    harness.payload("actions/alerts", 0, mute.as_bytes());
    harness.sample(CPU, 1, 0, 90.0);
    harness.sample("metrics/docker/other/cpu", 2, 0, 90.0);
    harness.engine.commit(NOW_MS);
    assert!(harness.take_requests().is_empty());
    assert_eq!(harness.printed().lines().count(), 2, "the console shows muted alerts too");
    assert_eq!(harness.take_events("alerts/")[0]["muted_until"], until);
    harness.sample("metrics/docker/other/cpu", 3, 0, 10.0);
    drop(harness);
    let mut harness = Harness::open(dir.path());
    harness.engine.on_tick(until);
    harness.sample_at(CPU, 4, until, 90.0);
    harness.sample_at("metrics/docker/other/cpu", 5, until, 10.0);
    harness.engine.commit(until);
    let topics: Vec<_> =
        harness.take_requests().into_iter().map(|o| o.notification.alert.topic).collect();
    assert_eq!(topics, [CPU; 2], "an alert that is over needs no message");
}

#[test]
fn a_resolution_without_further_samples_is_sent_after_the_mute() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::with_rules(dir.path(), GENERAL, 0);
    harness.sample(WEB, 0, 0, 99.0);
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.take_requests().len(), 2);
    let until = NOW_MS + 60_000;
    let mute =
        format!(r##"{{"action":"mute","rule":"+","match":"#","by":"anna","until":{until}}}"##);
    harness.payload("actions/alerts", 1, mute.as_bytes());
    harness.payload("info/docker/p/web", 2, format!("{{\"ts\":{NOW_MS},\"value\":0}}").as_bytes());
    harness.engine.commit(NOW_MS);
    assert!(harness.take_requests().is_empty(), "muted");
    assert_eq!(harness.printed().matches("--- RESOLVED ---").count(), 1);
    harness.engine.on_tick(until);
    harness.engine.commit(until);
    let notified =
        harness.take_requests().into_iter().map(|request| request.notification.alert.reason);
    assert_eq!(notified.collect::<Vec<_>>(), ["the container was removed"; 2]);
}

/// Alerts are muted for an hour, but a user removes the mute after 33 seconds. The messages that the mute suppressed
/// are then sent without waiting for the rest of the hour.
#[test]
fn an_unmute_releases_a_deferred_resolution_and_reminder() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::with_rules(dir.path(), &format!("{RULES}{GENERAL}"), 0);
    harness.engine.set_receiving_since(Some(NOW_MS));
    harness.sample(CPU, 0, 0, 90.0);
    harness.sample(WEB, 1, 0, 99.0);
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.deliver(NOW_MS), 4);
    let until = NOW_MS + 3_600_000;
    let mute =
        format!(r##"{{"action":"mute","rule":"+","match":"#","by":"anna","until":{until}}}"##);
    harness.payload("actions/alerts", 2, mute.as_bytes());
    harness.payload("info/docker/p/web", 3, format!("{{\"ts\":{NOW_MS},\"value\":0}}").as_bytes());
    // A reminder is due every 30 s. The console shows it despite the mute, and only once.
    for second in [30, 31, 32] {
        harness.engine.on_tick(NOW_MS + second * 1000);
        harness.engine.commit(NOW_MS + second * 1000);
    }
    assert!(harness.take_requests().is_empty(), "muted");
    assert_eq!(harness.printed().matches("for 30s now").count(), 1, "{}", harness.printed());
    // The messages that wait for the end of the mute survive a restart.
    drop(harness);
    let now_ms = NOW_MS + 33_000;
    let mut harness = Harness::open_at(dir.path(), &format!("{RULES}{GENERAL}"), now_ms);
    harness.engine.set_receiving_since(Some(now_ms));
    let unmute = br##"{"action":"unmute","rule":"+","match":"#","by":"anna"}"##;
    harness.payload_at("actions/alerts", 4, unmute, now_ms);
    for second in 33..60 {
        harness.engine.on_tick(NOW_MS + second * 1000);
        harness.engine.commit(NOW_MS + second * 1000);
    }
    let take_sent = |harness: &mut Harness| {
        let requests = harness.take_requests().into_iter();
        requests
            .map(|request| (request.notification.alert.topic, request.notification.alert.at_ms))
            .collect::<Vec<_>>()
    };
    let requests = take_sent(&mut harness);
    let (end, reminder) = ((WEB.to_owned(), NOW_MS), (CPU.to_owned(), now_ms));
    assert_eq!(
        requests,
        [end.clone(), end, reminder.clone(), reminder],
        "each once, without delay"
    );
    // The next reminder comes at the same time as if there had been no mute.
    harness.engine.on_tick(NOW_MS + 60_000);
    harness.engine.commit(NOW_MS + 60_000);
    assert_eq!(take_sent(&mut harness).len(), 2);
}

const HOUR_MS: u64 = 3_600_000;

/// The test sets the clock back or forward by an hour, as a user might do for summer time. This must not affect any
/// duration that the consumer measures.
#[test]
fn clock_jumps_do_not_affect_durations() {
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
        let dir = tempfile::tempdir().expect("a directory");
        let mut harness = Harness::with_rules(dir.path(), &rules, 0);
        harness.engine.set_receiving_since(Some(NOW_MS));
        harness.sample(CPU, 0, 0, 90.0);
        harness.sample("metrics/docker/web/memory", 1, 0, 50.0);
        harness.sample("metrics/docker/web/restarts", 2, 0, 0.0);
        harness.sample_at("metrics/docker/web/restarts", 3, NOW_MS + 5_000, 5.0);
        harness.sample_at(CPU, 4, NOW_MS + 5_000, 90.0);
        harness.engine.commit(NOW_MS + 5_000);
        assert_eq!(harness.take_statuses("alerts/"), ["pending", "firing"], "{case}");
        let set = |ms: u64| if back { ms - HOUR_MS } else { ms + HOUR_MS };
        if restarted {
            drop(harness);
            harness = Harness::open_at(dir.path(), &rules, set(NOW_MS + 5_000));
            harness.engine.set_receiving_since(Some(set(NOW_MS + 5_000)));
            harness.take_statuses("");
        } else {
            let by_ms = i64::try_from(HOUR_MS).expect("small");
            harness.engine.on_clock_jump(if back { -by_ms } else { by_ms });
        }
        let (mut seen, mut reminders) = (Vec::new(), 0);
        for second in 6..=66 {
            let now_ms = set(NOW_MS + second * 1000);
            harness.sample_at(CPU, 2 * second, now_ms, 90.0);
            harness.sample_at("metrics/docker/web/restarts", 2 * second + 1, now_ms, 5.0);
            harness.engine.on_tick(now_ms);
            harness.engine.commit(now_ms);
            for record in harness.take_events("alerts/") {
                let text = |name: &str| record[name].as_str().expect("text").to_owned();
                seen.push((second, format!("{} {}", text("rule"), text("state"))));
            }
            let count = harness.printed().matches("s now").count();
            if std::mem::replace(&mut reminders, count) < count {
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
fn an_unmute_removes_the_mute() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::open(dir.path());
    let until = NOW_MS + 60_000;
    let mute =
        format!(r##"{{"action":"mute","rule":"hot","match":"#","by":"a","until":{until}}}"##);
    harness.payload("actions/alerts", 0, mute.as_bytes());
    harness.payload(
        "actions/alerts",
        1,
        br##"{"action":"unmute","rule":"hot","match":"#","by":"a"}"##,
    );
    harness.payload("actions/alerts", 2, b"invalid");
    harness.sample(CPU, 3, 0, 90.0);
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.take_requests().len(), 2);
}

#[test]
fn quiet_hours_defer_and_group_all_but_exempt_severities() {
    let dir = tempfile::tempdir().expect("a directory");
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
    let mut harness = Harness::with_rules(dir.path(), rules, 5_000);
    harness.sample("metrics/docker/a/cpu", 0, 0, 90.0);
    harness.sample("metrics/docker/b/cpu", 1, 0, 90.0);
    harness.sample("metrics/docker/a/memory", 2, 0, 90.0);
    harness.engine.commit(NOW_MS);
    harness.engine.commit(NOW_MS + 5_000);
    let requests = harness.take_requests();
    assert_eq!((requests.len(), requests[0].notification.alert.rule.as_str()), (1, "worst"));
    let morning = NOW_MS + 60_000;
    harness.sample_at("metrics/docker/a/cpu", 3, morning, 91.0);
    harness.sample_at("metrics/docker/b/cpu", 4, morning, 91.0);
    harness.engine.commit(morning);
    harness.engine.commit(morning + 5_000);
    let requests = harness.take_requests();
    assert_eq!((requests.len(), requests[0].notification.alerts().count()), (1, 2));
}

#[test]
fn the_delivery_status_is_recorded() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::open(dir.path());
    harness.sample(CPU, 0, 0, 90.0);
    harness.engine.commit(NOW_MS);
    let requests = harness.take_requests();
    let (whatsapp, mail) = (requests[0].notification.id, requests[1].notification.id);
    harness
        .engine
        .on_event(DeliveryEvent::Accepted { id: whatsapp, sid: "SM1".to_owned() }, NOW_MS);
    harness.engine.on_event(DeliveryEvent::Delivered { id: whatsapp, confirmed: true }, NOW_MS);
    harness.engine.on_event(DeliveryEvent::Delivered { id: mail, confirmed: false }, NOW_MS);
    harness.engine.commit(NOW_MS);
    let records = harness.take_events("deliveries/c1/");
    let statuses_of = |id: u64| {
        let id = format!("c1-{id}");
        let statuses_of = records.iter().filter(move |record| record["id"] == id.as_str());
        statuses_of
            .map(|record| record["status"].as_str().expect("text").to_owned())
            .collect::<Vec<_>>()
    };
    assert_eq!(statuses_of(whatsapp), ["queued", "sent", "delivered"]);
    assert_eq!(statuses_of(mail), ["queued", "sent"]);
    assert_eq!((&records[0]["rule"], &records[0]["state"]), (&"hot".into(), &"firing".into()));
}

#[test]
fn a_channel_that_fails_falls_back_to_the_next_that_is_set_up() {
    let dir = tempfile::tempdir().expect("a directory");
    let rules = r#"
[[rule]]
name = "hot"
match = "metrics/docker/+/cpu"
fire = "> 80"
notify = ["whatsapp"]
fallback = ["webhook", "email"]
"#;
    let mut harness = Harness::with_rules(dir.path(), rules, 0);
    harness.sample(CPU, 0, 0, 90.0);
    harness.engine.commit(NOW_MS);
    let id = harness.take_requests()[0].notification.id;
    harness.engine.on_event(DeliveryEvent::Failed { id, reason: "code 63016".to_owned() }, NOW_MS);
    harness.engine.commit(NOW_MS);
    harness.engine.commit(NOW_MS + 1);
    let requests = harness.take_requests();
    assert_eq!(requests.len(), 1, "the webhook is not set up: {requests:?}");
    assert_eq!(requests[0].notification.destination, anna());
    assert_eq!(harness.printed().matches("*** THRESHOLD EXCEEDED ***").count(), 0);
    let records = harness.take_events("deliveries/c1/whatsapp");
    assert_eq!(records.last().expect("one")["reason"], "code 63016");
    // The e-mail, which was the fallback, fails as well, so the alert is printed on the console.
    let id = requests[0].notification.id;
    harness.engine.on_event(DeliveryEvent::Failed { id, reason: "refused".to_owned() }, NOW_MS);
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.printed().matches("*** THRESHOLD EXCEEDED ***").count(), 1);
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
fn a_delayed_channel_falls_back_once_and_is_retried() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::with_recipients(dir.path(), BY_MAIL, vec![anna(), ben()]);
    harness.sample(CPU, 0, 0, 90.0);
    harness.engine.commit(NOW_MS);
    let mail_ids: Vec<_> =
        harness.take_requests().iter().map(|request| request.notification.id).collect();
    assert_eq!(mail_ids.len(), 2);
    let delayed = |id| DeliveryEvent::Delayed { id, reason: "refused".to_owned() };
    harness.engine.on_event(delayed(mail_ids[0]), NOW_MS);
    harness.engine.commit(NOW_MS);
    harness.engine.commit(NOW_MS + 1);
    let requests = harness.take_requests();
    assert_eq!(requests.len(), 1, "{requests:?}");
    let whatsapp = requests[0].notification.id;
    assert_eq!(requests[0].notification.destination.channel(), Channel::WhatsApp);
    harness.engine.on_event(DeliveryEvent::Delivered { id: whatsapp, confirmed: true }, NOW_MS);
    // After a restart, the consumer still knows that WhatsApp reported the alert in place of the delayed e-mail.
    harness.engine.commit(NOW_MS + 2);
    let records = harness.take_events("deliveries/c1/email");
    drop(harness);
    let mut harness = Harness::with_recipients(dir.path(), BY_MAIL, vec![anna(), ben()]);
    assert_eq!(harness.take_requests().len(), 2, "the e-mails are still tried");
    harness.engine.on_event(delayed(mail_ids[1]), NOW_MS);
    harness
        .engine
        .on_event(DeliveryEvent::Failed { id: mail_ids[0], reason: "too old".to_owned() }, NOW_MS);
    harness.engine.on_event(DeliveryEvent::Delivered { id: mail_ids[1], confirmed: false }, NOW_MS);
    harness.engine.commit(NOW_MS);
    harness.engine.commit(NOW_MS + 1);
    assert!(harness.take_requests().is_empty(), "WhatsApp has already reported the alert");
    assert_eq!(harness.printed().matches("*** THRESHOLD EXCEEDED ***").count(), 0);
    let records = [records, harness.take_events("deliveries/c1/email")].concat();
    let statuses_to = |to: &str| {
        let statuses_of = records.iter().filter(move |record| record["to"] == to);
        statuses_of
            .map(|record| record["status"].as_str().expect("text").to_owned())
            .collect::<Vec<_>>()
    };
    // After the restart, the consumer resends all records that the broker had not confirmed. So
    // this test ignores repeated records.
    assert_eq!(without_repeats(statuses_to("anna@example.org")), ["queued", "delayed", "failed"]);
    assert_eq!(without_repeats(statuses_to("ben@example.org")), ["queued", "delayed", "sent"]);
}

fn without_repeats(mut all: Vec<String>) -> Vec<String> {
    let mut seen = HashSet::new();
    all.retain(|one| seen.insert(one.clone()));
    all
}

/// Each channel that reported the beginning of an alert also reports its end. Here, a delayed e-mail makes the consumer
/// fall back to WhatsApp. WhatsApp must then report the end only once, even if the e-mail about the end is delayed too.
#[test]
fn a_fallback_channel_also_gets_the_resolution() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::with_recipients(dir.path(), BY_MAIL, vec![anna()]);
    harness.sample(CPU, 0, 0, 90.0);
    harness.engine.commit(NOW_MS);
    let mail = harness.take_requests()[0].notification.id;
    let delayed = |id| DeliveryEvent::Delayed { id, reason: "refused".to_owned() };
    harness.engine.on_event(delayed(mail), NOW_MS);
    harness.engine.commit(NOW_MS);
    harness.engine.commit(NOW_MS + 1);
    let whatsapp = harness.take_requests()[0].notification.id;
    for id in [whatsapp, mail] {
        harness.engine.on_event(DeliveryEvent::Delivered { id, confirmed: true }, NOW_MS);
    }
    harness.engine.commit(NOW_MS + 2);
    // The test restarts the consumer, which must remember that the fallback channel reported the alert.
    drop(harness);
    let mut harness = Harness::with_recipients(dir.path(), BY_MAIL, vec![anna()]);
    harness.sample(CPU, 1, 0, 10.0);
    harness.engine.commit(NOW_MS);
    let requests = harness.take_requests();
    let notified: Vec<_> = requests
        .iter()
        .map(|request| {
            (request.notification.destination.channel(), request.notification.alert.kind)
        })
        .collect();
    assert_eq!(
        notified,
        [(Channel::Email, ChangeKind::Resolved), (Channel::WhatsApp, ChangeKind::Resolved)]
    );
    harness.engine.on_event(
        DeliveryEvent::Delivered { id: requests[1].notification.id, confirmed: true },
        NOW_MS,
    );
    harness.engine.on_event(delayed(requests[0].notification.id), NOW_MS);
    harness.engine.commit(NOW_MS);
    harness.engine.commit(NOW_MS + 1);
    assert!(harness.take_requests().is_empty(), "WhatsApp has already reported the end");
    // The e-mails about the next alert are delivered without delay, so the fallback channel
    // WhatsApp is not used.
    harness.sample(CPU, 2, 0, 90.0);
    harness.engine.commit(NOW_MS);
    harness.sample(CPU, 3, 0, 10.0);
    harness.engine.commit(NOW_MS);
    assert!(
        harness
            .take_requests()
            .iter()
            .all(|it| it.notification.destination.channel() == Channel::Email)
    );
}

/// An alert ends before the e-mail about it is known to be delayed, so the fallback channel reports
/// nothing.
#[test]
fn an_already_resolved_alert_does_not_fall_back() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::with_recipients(dir.path(), BY_MAIL, vec![anna()]);
    harness.sample(CPU, 0, 0, 90.0);
    harness.engine.commit(NOW_MS);
    harness.sample(CPU, 1, 0, 10.0);
    harness.engine.commit(NOW_MS);
    let mail_ids: Vec<_> =
        harness.take_requests().iter().map(|request| request.notification.id).collect();
    assert_eq!(mail_ids.len(), 2);
    for mail in mail_ids {
        let delayed = DeliveryEvent::Delayed { id: mail, reason: "refused".to_owned() };
        harness.engine.on_event(delayed, NOW_MS);
        harness.engine.commit(NOW_MS);
        harness.engine.commit(NOW_MS + 1);
        assert_eq!(whatsapp_kinds(&harness.take_requests()), []);
    }
}

/// Returns the kinds of the alerts that were sent by WhatsApp, in order.
fn whatsapp_kinds(requests: &[SendRequest]) -> Vec<ChangeKind> {
    let whatsapp =
        requests.iter().filter(|it| it.notification.destination.channel() == Channel::WhatsApp);
    whatsapp.flat_map(|request| request.notification.alerts()).map(|alert| alert.kind).collect()
}

/// An e-mail about an alert is delayed, so a fallback channel reports the alert instead. A user then mutes the alert.
/// During the mute, it ends and fires again without any message. After the mute is removed, the alert ends a second
/// time. The fallback channel must report this end.
#[test]
fn a_fallback_channel_gets_the_resolution_after_a_mute() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::with_recipients(dir.path(), BY_MAIL, vec![anna()]);
    harness.sample(CPU, 0, 0, 90.0);
    harness.engine.commit(NOW_MS);
    let id = harness.take_requests()[0].notification.id;
    harness.engine.on_event(DeliveryEvent::Delayed { id, reason: "refused".to_owned() }, NOW_MS);
    harness.engine.commit(NOW_MS);
    harness.engine.commit(NOW_MS + 1);
    assert_eq!(whatsapp_kinds(&harness.take_requests()), [ChangeKind::Fired]);
    let action_json = |action: &str, until: u64| {
        format!(
            r#"{{"ts":{NOW_MS},"action":"{action}","rule":"+","match":"metrics/#","by":"b","until":{until}}}"#
        )
    };
    harness.payload("actions/alerts", 1, action_json("mute", NOW_MS + 60_000).as_bytes());
    for (offset, value) in [(2, 10.0), (3, 90.0)] {
        harness.sample(CPU, offset, 0, value);
        harness.engine.commit(NOW_MS + 2);
    }
    harness.payload("actions/alerts", 4, action_json("unmute", 0).as_bytes());
    for (offset, value) in [(5, 90.0), (6, 10.0)] {
        harness.sample(CPU, offset, 0, value);
        harness.engine.commit(NOW_MS + 3);
    }
    assert_eq!(whatsapp_kinds(&harness.take_requests()), [ChangeKind::Resolved]);
}

#[test]
fn a_successor_sends_the_resolution_to_the_fallback_channel() {
    let mut first =
        Harness::with_recipients(tempfile::tempdir().expect("one").path(), BY_MAIL, vec![anna()]);
    first.sample(CPU, 0, 0, 90.0);
    first.engine.commit(NOW_MS);
    let mail = first.take_requests()[0].notification.id;
    first
        .engine
        .on_event(DeliveryEvent::Delayed { id: mail, reason: "refused".to_owned() }, NOW_MS);
    first.engine.commit(NOW_MS);
    first.engine.commit(NOW_MS + 1);
    let whatsapp = first.take_requests()[0].notification.id;
    for id in [whatsapp, mail] {
        first.engine.on_event(DeliveryEvent::Delivered { id, confirmed: true }, NOW_MS + 1);
    }
    first.engine.commit(NOW_MS + 1);
    let stored = predecessor_state(&mut first);
    // The records of the previous release have only the old names, and those of the next one only the new names.
    for removed in [&[][..], &["firing_notified", "notified_via"], &["told", "told_by"]] {
        let mut alerts = stored.alerts.clone();
        for alert in &mut alerts {
            let mut record: serde_json::Map<_, _> =
                serde_json::from_slice(&alert.payload).expect("JSON");
            record.retain(|name, _| !removed.contains(&name.as_str()));
            alert.payload = serde_json::to_vec(&record).expect("JSON").into();
        }
        let dir = tempfile::tempdir().expect("another");
        let mut second = Harness::with_recipients(dir.path(), BY_MAIL, vec![anna()]);
        second.engine.take_over(
            &PredecessorState {
                alerts,
                deliveries: stored.deliveries.clone(),
                ..PredecessorState::default()
            },
            NOW_MS + 30_000,
        );
        second.engine.commit(NOW_MS + 30_000);
        assert_eq!(whatsapp_kinds(&second.take_requests()), []);
        second.sample_at(CPU, 1, NOW_MS + 40_000, 10.0);
        second.engine.commit(NOW_MS + 40_000);
        assert_eq!(whatsapp_kinds(&second.take_requests()), [ChangeKind::Resolved]);
    }
}

/// If a message is delayed and its rule has no fallback channel, the alert is printed on the
/// console.
#[test]
fn a_delayed_alert_without_a_fallback_is_printed() {
    let dir = tempfile::tempdir().expect("a directory");
    let rules = BY_MAIL.replace("fallback", "# fallback");
    let mut harness = Harness::with_recipients(dir.path(), &rules, vec![anna(), ben()]);
    harness.sample(CPU, 0, 0, 90.0);
    harness.engine.commit(NOW_MS);
    for request in harness.take_requests() {
        let id = request.notification.id;
        harness
            .engine
            .on_event(DeliveryEvent::Delayed { id, reason: "refused".to_owned() }, NOW_MS);
        harness.engine.on_event(DeliveryEvent::Failed { id, reason: "too old".to_owned() }, NOW_MS);
    }
    assert_eq!(harness.printed().matches("*** THRESHOLD EXCEEDED ***").count(), 1);
    assert!(harness.printed().contains("delayed (refused)"), "{}", harness.printed());
}

/// The fallback channel sends no extra message if it is also a regular channel of the rule, because
/// it has already reported the alert. If two channels fail, their fallback reports the alert only
/// once.
#[test]
fn a_fallback_notifies_no_channel_twice() {
    let dir = tempfile::tempdir().expect("a directory");
    let by_all = BY_MAIL.replace("notify = [\"email\"]", "");
    let mut harness = Harness::with_recipients(dir.path(), &by_all, vec![anna()]);
    harness.sample(CPU, 0, 0, 90.0);
    harness.engine.commit(NOW_MS);
    let requests = harness.take_requests();
    let (whatsapp, mail) = (requests[0].notification.id, requests[1].notification.id);
    harness.engine.on_event(DeliveryEvent::Delivered { id: whatsapp, confirmed: true }, NOW_MS);
    harness
        .engine
        .on_event(DeliveryEvent::Failed { id: mail, reason: "refused".to_owned() }, NOW_MS);
    harness.engine.commit(NOW_MS);
    harness.engine.commit(NOW_MS + 1);
    assert!(harness.take_requests().is_empty(), "WhatsApp has already reported the alert");
    assert_eq!(harness.printed().matches("*** THRESHOLD EXCEEDED ***").count(), 1);
    // In the second case, both channels of a rule fail, and no other channel is left as a fallback. The console must
    // show the alert only once.
    drop(harness);
    let dir = tempfile::tempdir().expect("a directory");
    let both = BY_MAIL.replace("[\"email\"]", "[\"email\", \"whatsapp\"]");
    let mut harness = Harness::with_recipients(dir.path(), &both, vec![anna()]);
    harness.sample(CPU, 0, 0, 90.0);
    harness.engine.commit(NOW_MS);
    for request in harness.take_requests() {
        let id = request.notification.id;
        harness.engine.on_event(DeliveryEvent::Failed { id, reason: "refused".to_owned() }, NOW_MS);
        harness.engine.commit(NOW_MS);
    }
    harness.engine.commit(NOW_MS + 1);
    assert!(harness.take_requests().is_empty());
    assert_eq!(harness.printed().matches("*** THRESHOLD EXCEEDED ***").count(), 1);
}

#[test]
fn a_full_channel_queue_does_not_block_other_channels() {
    let dir = tempfile::tempdir().expect("a directory");
    let rules = file::parse(Path::new("test"), BY_MAIL).expect("valid");
    let state = ConsumerState::new("c1", NOW_MS);
    let harness = Harness::build(dir.path(), None, state, rules, 0, vec![anna()], NOW_MS);
    let mut harness = harness.activated(NOW_MS);
    // Fill the queue of the e-mail channel to its limit, with one message for each alert. The full queue must not block
    // the message that the fallback channel, WhatsApp, sends below.
    for n in 0..256 {
        harness.sample(&format!("metrics/docker/m{n}/cpu"), n, 0, 90.0);
        harness.engine.commit(NOW_MS);
    }
    let requests = harness.take_requests();
    assert_eq!(requests.len(), 256);
    let id = requests[0].notification.id;
    harness.engine.on_event(DeliveryEvent::Delayed { id, reason: "refused".to_owned() }, NOW_MS);
    harness.engine.commit(NOW_MS + 1);
    assert_eq!(harness.take_requests().len(), 1, "one message by WhatsApp: {}", harness.printed());
}

/// In state files of earlier versions, one e-mail is addressed to all recipients together. The
/// consumer sends such an e-mail to each recipient separately.
#[test]
fn a_legacy_email_is_sent_to_each_recipient() {
    let dir = tempfile::tempdir().expect("a directory");
    let (store, mut state) = StateFile::open(dir.path(), "c1", NOW_MS).expect("opened");
    let all: Destination =
        serde_json::from_str(r#"{"channel":"email"}"#).expect("the legacy format");
    let id = state.add_notification(PendingNotification::new(0, all, Alert::example()));
    store.write(&state).expect("written");
    drop(store);
    let mut harness = Harness::with_recipients(dir.path(), BY_MAIL, vec![anna(), ben()]);
    let requests = harness.take_requests();
    let to: Vec<_> =
        requests.iter().map(|request| request.notification.destination.clone()).collect();
    assert_eq!(to, [anna(), ben()]);
    assert!(requests[0].notification.id == id && requests[1].notification.id > id, "{requests:?}");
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
fn a_new_absence_rule_counts_from_the_last_sample() {
    let dir = tempfile::tempdir().expect("a directory");
    let general = format!("{RULES}{GENERAL}");
    let mut harness = Harness::with_rules(dir.path(), &general, 0);
    harness.engine.set_receiving_since(Some(NOW_MS - 600_000));
    harness.sample(CPU, 0, 0, 90.0);
    harness.sample(WEB, 1, 0, 10.0);
    harness.sample("metrics/docker/p/web/state", 2, 0, 1.0);
    harness.engine.commit(NOW_MS);
    let firing = |harness: &mut Harness, now_ms: u64| {
        harness.engine.on_tick(now_ms);
        harness.engine.commit(now_ms);
        let records = harness.take_events("alerts/silent/");
        records.iter().map(|record| record["value"].clone()).collect::<Vec<_>>()
    };
    let rules = format!("{general}{ABSENT}");
    harness.engine.replace_rules(file::parse(Path::new("test"), &rules).expect("valid"));
    assert_eq!(firing(&mut harness, NOW_MS + 500), [0.0; 0], "a new rule alone causes no alert");
    assert_eq!(firing(&mut harness, NOW_MS + 30_000), [30.0]);
    // The test renames the rule, so that the restarted consumer sees it as a new rule. This must not cause an alert
    // either.
    drop(harness);
    let renamed = rules.replace("silent", "silence");
    let mut harness = Harness::with_rules(dir.path(), &renamed, 0);
    harness.engine.set_receiving_since(Some(NOW_MS));
    harness.engine.on_tick(NOW_MS + 500);
    harness.engine.commit(NOW_MS + 500);
    assert!(
        !harness.take_statuses("alerts/silence/").contains(&"firing".to_owned()),
        "after a restart"
    );
}

#[test]
fn an_absence_label_counts_from_the_last_sample() {
    let dir = tempfile::tempdir().expect("a directory");
    let general = GENERAL.replace("/memory", "/state").replace("> 95", "== 5");
    let mut harness = Harness::with_rules(dir.path(), &general, 0);
    harness.engine.set_receiving_since(Some(NOW_MS - 600_000));
    harness.sample("metrics/docker/p/web/state", 0, 0, 1.0);
    harness.payload("info/docker/p/web", 1, info(r#","aklight.alert.absent":"5s""#).as_bytes());
    harness.engine.on_tick(NOW_MS + 500);
    harness.engine.commit(NOW_MS + 500);
    assert_eq!(harness.printed(), "");
    harness.engine.on_tick(NOW_MS + 5_000);
    harness.engine.commit(NOW_MS + 5_000);
    assert!(harness.printed().contains("sent nothing for 5 s"), "{}", harness.printed());
}

/// A rule is removed, and the consumer rereads its rules or is restarted. All alerts of the rule end. Users are not
/// notified that the alerts have ended, because the problem itself may still exist.
#[test]
fn the_alert_of_a_removed_rule_ends_without_a_notification() {
    for restarted in [false, true] {
        let dir = tempfile::tempdir().expect("a directory");
        let mut harness = Harness::open(dir.path());
        harness.sample(CPU, 0, 0, 90.0);
        harness.engine.commit(NOW_MS);
        assert_eq!(
            (harness.take_requests().len(), harness.take_statuses("alerts/hot/")),
            (2, vec!["firing".into()])
        );
        let renamed = RULES.replace("\"hot\"", "\"hotter\"");
        if restarted {
            drop(harness);
            harness = Harness::with_rules(dir.path(), &renamed, 0);
            harness.take_requests();
        } else {
            harness.engine.replace_rules(file::parse(Path::new("test"), &renamed).expect("valid"));
        }
        harness.engine.set_receiving_since(Some(NOW_MS));
        harness.engine.on_tick(NOW_MS + 500);
        harness.engine.commit(NOW_MS + 500);
        let record = harness.take_events("alerts/hot/").pop().expect("one");
        assert_eq!(record["state"], "ok");
        assert_eq!(record["text"], "web: its rule was removed");
        assert!(harness.take_requests().is_empty(), "restarted: {restarted}");
    }
}

/// A test notification is sent at once, even in quiet hours or while everything is muted, because the user who
/// requested it is waiting.
#[test]
fn a_test_notification_uses_every_channel_at_once_despite_mutes() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::with_rules(dir.path(), GENERAL, 5_000);
    let until = NOW_MS + 60_000;
    let mute =
        format!(r##"{{"action":"mute","rule":"+","match":"#","by":"anna","until":{until}}}"##);
    harness.payload("actions/alerts", 0, mute.as_bytes());
    let test = br##"{"action":"test","rule":"+","match":"#","by":"anna"}"##;
    harness.payload("actions/alerts", 1, test);
    harness.engine.commit(NOW_MS);
    let requests = harness.take_requests();
    assert_eq!(requests.len(), 2, "by WhatsApp and e-mail");
    assert!(
        requests.iter().all(|request| request
            .notification
            .alert
            .custom_text
            .contains("requested by anna"))
    );
    assert!(harness.printed().contains("requested by anna"));
    assert_eq!(harness.take_events("deliveries/").len(), 2);
}

#[test]
fn an_alert_acknowledged_during_a_mute_is_not_sent_afterwards() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::open(dir.path());
    let until = NOW_MS + 60_000;
    for (n, action) in [
        format!(r##"{{"action":"mute","rule":"+","match":"#","by":"anna","until":{until}}}"##),
        r##"{"action":"acknowledge","rule":"+","match":"#","by":"anna"}"##.to_owned(),
    ]
    .into_iter()
    .enumerate()
    {
        harness.payload("actions/alerts", 2 * n as u64, action.as_bytes());
        harness.sample(CPU, 2 * n as u64 + 1, 0, 90.0);
    }
    harness.engine.on_tick(until);
    harness.sample_at(CPU, 4, until, 90.0);
    harness.engine.commit(until);
    assert!(harness.take_requests().is_empty());
}

#[test]
fn an_acknowledged_absence_is_recorded_with_its_current_duration() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::with_rules(dir.path(), ABSENT, 0);
    harness.engine.set_receiving_since(Some(NOW_MS));
    harness.sample(CPU, 0, 0, 37.5);
    harness.engine.on_tick(NOW_MS + 30_000);
    let ack = r##"{"action":"acknowledge","rule":"+","match":"#","by":"anna"}"##;
    harness.payload_at("actions/alerts", 1, ack.as_bytes(), NOW_MS + 40_000);
    harness.engine.commit(NOW_MS + 40_000);
    let records = harness.take_events("alerts/silent/");
    assert_eq!(records.last().expect("one")["value"], 40.0);
}

/// A container exited before monitoring began, so there is no event about its exit. The alert takes
/// the details, such as the exit code, from the container's `state` sample instead.
#[test]
fn a_container_that_failed_earlier_fires_with_its_exit_reason() {
    let dir = tempfile::tempdir().expect("a directory");
    let rules =
        GENERAL.replace("/memory", "/state").replace("> 95\"", "== 1\"\nfield = \"failed\"");
    let mut harness = Harness::with_rules(dir.path(), &rules, 0);
    let state = r#"{"ts":1795229527000,"value":0,"unit":"state","state":"exited","health":"none","exit_code":137,"oom_killed":1,"failed":1}"#;
    harness.payload("metrics/docker/p/web/state", 0, state.as_bytes());
    let ack = r##"{"action":"acknowledge","rule":"+","match":"#","by":"anna"}"##;
    harness.payload("actions/alerts", 1, ack.as_bytes());
    harness.engine.commit(NOW_MS);
    let expect = "web on p was OOM-killed";
    assert!(harness.printed().contains(expect), "{}", harness.printed());
    let records = harness.take_events("alerts/");
    let mentions_oom = |record: &Value| {
        record["text"].as_str().is_some_and(|text| text.contains("was OOM-killed"))
    };
    assert!(records.len() > 1 && records.iter().all(mentions_oom), "{records:?}");
}

/// Each test case, such as `90 10 …`, is a list of steps. A number is the value of a sample, and
/// the rule's limit is 80. `…` means that the waiting messages are sent.
#[test]
fn a_notification_has_the_state_at_the_time_of_sending() {
    use ChangeKind::{Fired, Resolved};
    for (script, expect) in [
        ("90 10 …", vec![]),
        ("90 10 90 …", vec![Fired]),
        ("90 10 90 10 …", vec![]),
        ("90 … 10 90 …", vec![Fired]),
        ("90 … 10 90 10 …", vec![Fired, Resolved]),
        ("90 … 10 …", vec![Fired, Resolved]),
        ("90 … 10 90 … 10 … 90 …", vec![Fired, Resolved, Fired]),
    ] {
        let dir = tempfile::tempdir().expect("a directory");
        let mut harness = Harness::with_rules(dir.path(), BY_MAIL, 5_000);
        let (mut now_ms, mut seen) = (NOW_MS, Vec::new());
        for (offset, step) in (0..).zip(script.split(' ')) {
            match step.parse() {
                Ok(value) => harness.sample_at(CPU, offset, now_ms, value),
                Err(_) => now_ms += 5_000,
            }
            now_ms += 100;
            harness.engine.commit(now_ms);
            for request in harness.take_requests() {
                assert_eq!(
                    request.notification.alerts().count(),
                    1,
                    "{script}: one alert per message"
                );
                seen.push(request.notification.alert.kind);
                let delivered =
                    DeliveryEvent::Delivered { id: request.notification.id, confirmed: true };
                harness.engine.on_event(delivered, now_ms);
            }
        }
        assert_eq!(seen, expect, "{script}");
        // Each message that was recorded as queued gets a second record with its final status. So a
        // consumer that takes over does not send the message again.
        harness.engine.commit(now_ms);
        let deliveries = harness.take_statuses("deliveries/");
        let queued = deliveries.iter().filter(|status| *status == "queued").count();
        assert_eq!(deliveries.len(), 2 * queued, "{script}: {deliveries:?}");
    }
}

/// If a message about an alert is still waiting to be sent, a reminder of that alert is not added to the message. This
/// holds whether the message indicates that the alert fired or that it ended.
#[test]
fn a_reminder_is_merged_into_a_pending_notification() {
    let dir = tempfile::tempdir().expect("a directory");
    let rules = BY_MAIL.replace("fire", "repeat = \"2s\"\nfire");
    let mut harness = Harness::with_rules(dir.path(), &rules, 5_000);
    harness.engine.set_receiving_since(Some(NOW_MS));
    let take_kinds = |harness: &mut Harness| {
        let requests = harness.take_requests();
        assert!(
            requests.iter().all(|request| request.notification.alerts().count() == 1),
            "{requests:?}"
        );
        requests.iter().map(|request| request.notification.alert.kind).collect::<Vec<_>>()
    };
    harness.sample(CPU, 0, 0, 90.0);
    for second in 1..=5 {
        harness.engine.on_tick(NOW_MS + second * 1000);
        harness.engine.commit(NOW_MS + second * 1000);
    }
    assert_eq!(take_kinds(&mut harness), [ChangeKind::Fired]);
    harness.engine.on_tick(NOW_MS + 6_000);
    harness.sample_at(CPU, 1, NOW_MS + 7_000, 10.0);
    harness.engine.commit(NOW_MS + 12_000);
    assert_eq!(take_kinds(&mut harness), [ChangeKind::Resolved]);
}

/// A message about an alert is waiting to be sent. The message is not sent if one of these things
/// happens first: the alert is muted, the alert is acknowledged, quiet hours begin, or the rule is
/// removed.
#[test]
fn a_pending_notification_is_withdrawn_when_suppressed() {
    let mute = format!(
        r##"{{"action":"mute","rule":"+","match":"#","by":"anna","until":{}}}"##,
        NOW_MS + 60_000
    );
    let ack = r##"{"action":"acknowledge","rule":"+","match":"#","by":"anna"}"##.to_owned();
    let night = format!("[quiet]\nfrom = \"02:52\"\nto = \"02:53\"\nzone = \"UTC\"\n{BY_MAIL}");
    // `rules` are the rules in effect after the user's `action`. `later` lists the messages that are expected a minute
    // later, when a new sample is still beyond the limit.
    for (what, action, rules, later) in [
        ("muted", Some(mute), BY_MAIL, vec![ChangeKind::Fired]),
        ("acknowledged", Some(ack), BY_MAIL, vec![]),
        ("at night", None, &night, vec![ChangeKind::Fired]),
        ("without a rule", None, "", vec![]),
    ] {
        let dir = tempfile::tempdir().expect("a directory");
        let mut harness = Harness::with_rules(dir.path(), BY_MAIL, 5_000);
        harness.engine.set_receiving_since(Some(NOW_MS));
        harness.sample(CPU, 0, 0, 90.0);
        harness.engine.commit(NOW_MS);
        if let Some(action) = action {
            harness.payload("actions/alerts", 1, action.as_bytes());
        }
        harness.engine.replace_rules(file::parse(Path::new("test"), rules).expect("valid"));
        harness.engine.on_tick(NOW_MS + 1_000);
        harness.engine.commit(NOW_MS + 5_000);
        assert!(harness.take_requests().is_empty(), "{what}");
        let minute = NOW_MS + 60_000;
        harness.engine.on_tick(minute);
        harness.sample_at(CPU, 2, minute, 91.0);
        harness.engine.commit(minute);
        harness.engine.commit(minute + 5_000);
        let notified: Vec<_> =
            harness.take_requests().iter().map(|request| request.notification.alert.kind).collect();
        assert_eq!(notified, later, "{what}");
        // If users were not notified that the alert fires, they are not notified of its end.
        harness.sample_at(CPU, 3, minute + 6_000, 10.0);
        harness.engine.commit(minute + 12_000);
        assert_eq!(harness.take_requests().len(), later.len(), "{what}");
    }
}

/// The consumer was stopped for an hour. After its restart, it evaluates the records of that hour, but notifies users
/// of only the final state of each alert.
#[test]
fn only_the_final_state_of_a_backlog_is_sent() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::with_rules(dir.path(), BY_MAIL, 0);
    harness.engine.set_backlog(&[(PartitionId(0), Offset(4))]);
    let hour_ago = NOW_MS - HOUR_MS;
    for (offset, topic, value) in
        [(0, "metrics/docker/a/cpu", 90.0), (1, CPU, 90.0), (2, "metrics/docker/a/cpu", 10.0)]
    {
        let payload = format!("{{\"ts\":{},\"value\":{value}}}", hour_ago + offset * 1000);
        harness.payload(topic, offset, payload.as_bytes());
        harness.engine.commit(NOW_MS);
    }
    assert!(harness.take_requests().is_empty(), "the backlog is not fully read yet");
    harness.sample(CPU, 3, 0, 91.0);
    harness.engine.commit(NOW_MS);
    let requests = harness.take_requests();
    let notified: Vec<_> =
        requests.iter().flat_map(|request| request.notification.alerts()).collect();
    assert_eq!(notified.len(), 1, "{notified:?}");
    assert_eq!((notified[0].topic.as_str(), notified[0].since_ms), (CPU, Some(hour_ago + 1000)));
}

const STALENESS_RULES: &str = r#"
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
fn emailed_texts(requests: &[SendRequest]) -> Vec<(String, String)> {
    let emails = requests.iter().filter(|request| request.notification.destination == anna());
    let alerts = emails.flat_map(|request| request.notification.alerts());
    let what = aklight_consumer::alerts::describe;
    alerts.map(|alert| (alert.rule.clone(), what(alert))).collect()
}

/// A host stops sending samples while its CPU use is 95 percent. The alert about the CPU ends when the silence is
/// reported, because it is unknown whether the value is still so high.
#[test]
fn a_hosts_alerts_resolve_when_its_absence_alert_fires() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::with_rules(dir.path(), STALENESS_RULES, 0);
    harness.engine.set_receiving_since(Some(NOW_MS));
    harness.sample(CPU, 0, 0, 95.0);
    harness.sample("metrics/docker/web/db/memory", 1, 0, 95.0);
    harness.sample("metrics/docker/other/cpu", 2, 0, 95.0);
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.deliver(NOW_MS), 6, "three alerts by WhatsApp and e-mail");
    // Another host still sends samples, so its alert does not end.
    harness.sample_at("metrics/docker/other/cpu", 3, NOW_MS + 29_000, 95.0);
    harness.engine.on_tick(NOW_MS + 30_000);
    harness.engine.commit(NOW_MS + 30_000);
    let unknown =
        "it sends no more samples, so it is not known whether this still holds, after 30s";
    let expect = [
        ("silent", "web has sent nothing for 30 s, limit 30s".to_owned()),
        ("hot", format!("web: {unknown}")),
        ("full", format!("db on web: {unknown}")),
    ];
    let expect = expect.map(|(rule, text)| (rule.to_owned(), text));
    assert_eq!(emailed_texts(&harness.take_requests()), expect);
    harness.engine.on_tick(NOW_MS + 31_000);
    harness.engine.commit(NOW_MS + 31_000);
    assert!(harness.take_requests().is_empty(), "sent once");
    // The silent host sends samples again, and its CPU use is as high as before. So the alert `hot` must fire again,
    // and the alert `silent` must end.
    harness.sample_at(CPU, 4, NOW_MS + 40_000, 95.0);
    harness.engine.commit(NOW_MS + 40_000);
    let rules: Vec<_> =
        emailed_texts(&harness.take_requests()).into_iter().map(|(rule, _)| rule).collect();
    assert_eq!(rules, ["hot", "silent"]);
}

/// One message about two alerts is suppressed, so that further alerts can be added to it. Meanwhile the consumer is
/// killed. One of the alerts ends before the consumer runs again. The message then contains only the other alert.
#[test]
fn an_unsent_notification_is_updated_after_a_restart() {
    const DB: &str = "metrics/docker/db/cpu";
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::with_rules(dir.path(), RULES, 5_000);
    harness.sample(CPU, 0, 0, 95.0);
    harness.sample(DB, 1, 0, 95.0);
    harness.engine.commit(NOW_MS);
    assert!(harness.take_requests().is_empty(), "the message waits for further alerts");
    drop(harness);
    let later_ms = NOW_MS + 20_000;
    let mut harness = Harness::open_at(dir.path(), RULES, later_ms);
    harness.engine.await_backlog();
    harness.engine.commit(later_ms);
    assert!(harness.take_requests().is_empty(), "the backlog is read first");
    harness.engine.set_backlog(&[(PartitionId(0), Offset(3))]);
    harness.sample_at(CPU, 2, later_ms, 5.0);
    harness.engine.commit(later_ms);
    let requests = harness.take_requests();
    assert!(requests.iter().all(|request| !request.maybe_sent), "{requests:?}");
    let expect = ("hot".to_owned(), "db: CPU use is 95.0 %, limit > 80".to_owned());
    assert_eq!(emailed_texts(&requests), [expect]);
    drop(harness);
    // After this restart, the consumer does not know whether its messages were sent. So they are
    // sent again unchanged, and later changes get messages of their own.
    let mut harness = Harness::open_at(dir.path(), RULES, later_ms);
    assert!(harness.take_requests().iter().all(|request| request.maybe_sent));
    harness.sample_at(DB, 3, later_ms, 5.0);
    harness.engine.set_backlog(&[]);
    harness.engine.commit(later_ms);
    let expect =
        ("hot".to_owned(), "db: CPU use is back at 5.0 %, limit > 80, after 20s".to_owned());
    assert_eq!(emailed_texts(&harness.take_requests()), [expect]);
}

/// A container is stopped and a file system is unmounted, while the rest of the host is still measured. The alert about
/// the container and the alert about the file system end.
#[test]
fn alerts_of_stale_containers_and_file_systems_resolve() {
    const RULES: &str = r##"
[[rule]]
name = "full"
match = "metrics/docker/#"
fire = "> 80"
"##;
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::with_rules(dir.path(), RULES, 0);
    let parts = ["metrics/docker/web/db/memory", "metrics/docker/web/disk/fs/%2Fdata"];
    let others = ["metrics/docker/web/memory", "metrics/docker/web/db-2/memory"];
    let reporting = ["metrics/docker/web/db/state", "metrics/docker/web/disk"];
    let mut offsets = 0..;
    let mut send = |harness: &mut Harness, topics: [&str; 2], second: u64, value: f64| {
        for topic in topics {
            let offset = offsets.next().expect("a number");
            harness.sample_at(topic, offset, NOW_MS + second * 1000, value);
        }
        harness.engine.commit(NOW_MS + second * 1000);
    };
    send(&mut harness, parts, 0, 95.0);
    send(&mut harness, others, 0, 95.0);
    assert_eq!(harness.deliver(NOW_MS), 8);
    // After a minute without any samples, the test resumes the topics in `reporting` one second before those in
    // `parts`. Such a short delay does not mean that `parts` have stopped for good, so their alerts must not end yet.
    for second in [60, 61] {
        send(&mut harness, reporting, second, 0.0);
    }
    send(&mut harness, parts, 61, 95.0);
    for second in 62..=90 {
        send(&mut harness, reporting, second, 0.0);
    }
    assert!(harness.take_requests().is_empty(), "the parts have not been silent for long enough");
    send(&mut harness, reporting, 91, 0.0);
    let unknown =
        "it sends no more samples, so it is not known whether this still holds, after 1m 31s";
    let expect =
        ["db on web", "/data on web"].map(|name| ("full".to_owned(), format!("{name}: {unknown}")));
    assert_eq!(emailed_texts(&harness.take_requests()), expect);
}

#[test]
fn the_alert_of_a_time_series_ends_five_minutes_after_its_last_sample() {
    const RULES: &str = "[[rule]]\nname = 'high'\nmatch = 'metrics/#'\nfire = '> 80'";
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::with_rules(dir.path(), RULES, 0);
    harness.engine.set_receiving_since(Some(NOW_MS));
    // Users's own numbers may be rare, so the alert of the second topic must stay.
    harness.sample("metrics/series/shop/web1/orders/0", 0, 0, 95.0);
    harness.sample("metrics/shop/orders", 1, 0, 95.0);
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.deliver(NOW_MS), 4);
    for (seconds, ended) in [(299, 0), (300, 1), (301, 0)] {
        harness.engine.on_tick(NOW_MS + seconds * 1000);
        harness.engine.commit(NOW_MS + seconds * 1000);
        let texts = emailed_texts(&harness.take_requests());
        assert_eq!(texts.len(), ended, "after {seconds} s: {texts:?}");
        assert!(
            texts.iter().all(|(_, text)| text.contains("it sends no more samples")),
            "{texts:?}"
        );
    }
}

#[test]
fn a_removed_host_has_no_alerts_until_it_reports_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::with_rules(dir.path(), STALENESS_RULES, 0);
    harness.engine.set_receiving_since(Some(NOW_MS));
    for (offset, topic) in
        (0..).zip([CPU, "metrics/docker/web/db/memory", "metrics/docker/web2/cpu"])
    {
        harness.sample(topic, offset, 0, 95.0);
    }
    harness.engine.commit(NOW_MS);
    harness.deliver(NOW_MS);
    let removal = format!("{{\"ts\":{NOW_MS},\"value\":0,\"unit\":\"present\"}}");
    harness.payload("info/docker/web", 3, removal.as_bytes());
    harness.engine.commit(NOW_MS);
    let notified = emailed_texts(&harness.take_requests());
    assert!(
        notified.len() == 2
            && notified.iter().all(|(_, text)| text.contains("the host was removed")),
        "{notified:?}"
    );
    // A host that a user has removed from monitoring causes no alert about missing samples, not even after the consumer
    // is restarted.
    for restarted in [false, true] {
        if restarted {
            drop(harness);
            harness = Harness::with_rules(dir.path(), STALENESS_RULES, 0);
            harness.take_requests();
            harness.engine.set_receiving_since(Some(NOW_MS));
        }
        harness.engine.on_tick(NOW_MS + 60_000);
        harness.engine.commit(NOW_MS + 60_000);
        assert!(
            emailed_texts(&harness.take_requests()).iter().all(|(_, text)| text.contains("web2")),
            "{restarted}"
        );
    }
    harness.sample_at(CPU, 4, NOW_MS + 70_000, 95.0);
    harness.engine.commit(NOW_MS + 70_000);
    assert_eq!(emailed_texts(&harness.take_requests()).len(), 1);
}

/// An alert ended while it was muted, and its container was removed, so no further sample can report the end. Users are
/// notified of it when the mute ends.
#[test]
fn a_suppressed_resolution_is_sent_after_the_container_is_removed() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::with_rules(dir.path(), GENERAL, 0);
    harness.sample(WEB, 0, 0, 99.0);
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.deliver(NOW_MS), 2);
    let until = NOW_MS + 60_000;
    let mute =
        format!(r##"{{"action":"mute","rule":"+","match":"#","by":"anna","until":{until}}}"##);
    harness.payload("actions/alerts", 1, mute.as_bytes());
    harness.sample(WEB, 2, 0, 10.0);
    harness.payload("info/docker/p/web", 3, format!("{{\"ts\":{NOW_MS},\"value\":0}}").as_bytes());
    harness.engine.commit(NOW_MS);
    assert!(harness.take_requests().is_empty(), "muted");
    harness.engine.on_tick(until);
    harness.engine.commit(until);
    assert_eq!(emailed_texts(&harness.take_requests()).len(), 1);
}

/// A record may contain an impossible time, for example if the battery of a host's clock is empty or if a user wrote
/// the record by hand. A consumer must process such records without failing.
#[test]
fn extreme_timestamps_do_not_stop_the_consumer() {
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
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::with_rules(dir.path(), &format!("{GENERAL}{lasting}"), 3_000);
    harness.payload("info/docker/p/web", 0, info("").as_bytes());
    harness.sample(WEB, 1, 0, 99.0);
    harness.engine.commit(NOW_MS);
    let mute = r#"{"action":"mute","rule":"+","match":"metrics/#","until":18446744073709551615}"#;
    harness.payload("actions/alerts", 2, mute.as_bytes());
    let removal = format!(r#"{{"ts":{},"value":0,"id":"abc"}}"#, u64::MAX);
    harness.payload("info/docker/p/web", 3, removal.as_bytes());
    let mut offset = 4;
    for case in 0..TIMES.len().pow(3) {
        let topic = format!("metrics/docker/{case}/cpu");
        let times = [case, case / 6, case / 36].map(|at| TIMES[at % TIMES.len()]);
        for (ts, value) in times.into_iter().chain(times).zip([95, 95, 5, 5, 95, 5]) {
            let payload = format!(r#"{{"ts":{ts},"value":{value}}}"#);
            harness.payload(&topic, offset, payload.as_bytes());
            offset += 1;
        }
    }
    harness.engine.commit(NOW_MS);
    assert!(harness.take_events("alerts/once/").len() > TIMES.len().pow(3) / 2);
}

#[test]
fn a_successor_continues_pending_durations_by_the_source_clock() {
    let rules = RULES.replace("repeat = \"30s\"", "for = \"1m\"");
    for slow_ms in [-600_000, 0, 600_000] {
        let source = |now_ms: u64| now_ms.saturating_add_signed(slow_ms);
        let sample = |now_ms| format!(r#"{{"ts":{},"value":95}}"#, source(now_ms));
        let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        let mut first = Harness::with_rules(dirs[0].path(), &rules, 0);
        first.payload(CPU, 0, sample(NOW_MS).as_bytes());
        first.engine.commit(NOW_MS);
        let mut second = Harness::with_rules(dirs[1].path(), &rules, 0);
        second.engine.take_over(&predecessor_state(&mut first), NOW_MS);
        for (offset, after_ms) in [(1, 30_000), (2, 59_000), (3, 60_000)] {
            let now_ms = NOW_MS + after_ms;
            second.payload_at(CPU, offset, sample(now_ms).as_bytes(), now_ms);
            second.engine.commit(now_ms);
            assert_eq!(
                second.take_requests().is_empty(),
                after_ms < 60_000,
                "{slow_ms} {after_ms}"
            );
        }
    }
}

#[test]
fn a_successor_applies_mutes_to_a_renamed_container() {
    let dir = tempfile::tempdir().expect("a directory");
    let mute = format!(
        r#"{{"action":"mute","rule":"+","match":"metrics/docker/+/web/#","until":{}}}"#,
        NOW_MS + 60_000
    );
    let last = r#"{"ts":1,"value":0,"id":"abc","renamed":"shop"}"#;
    let predecessor = PredecessorState {
        infos: vec![
            message("info/docker/p/web", last),
            message("info/docker/p/shop", &info(r#","formerly":"web""#)),
        ],
        actions: vec![message("actions/alerts", &mute)],
        ..PredecessorState::default()
    };
    let mut harness = Harness::with_rules(dir.path(), GENERAL, 0);
    harness.engine.take_over(&predecessor, NOW_MS);
    harness.sample("metrics/docker/p/shop/memory", 1, 0, 99.0);
    harness.engine.commit(NOW_MS);
    assert!(harness.take_requests().is_empty());
}

#[test]
fn a_container_that_is_renamed_while_no_consumer_runs_keeps_its_alert() {
    const SHOP: &str = "metrics/docker/p/shop/memory";
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::with_rules(dir.path(), GENERAL, 0);
    harness.payload("info/docker/p/web", 0, info("").as_bytes());
    harness.sample(WEB, 1, 0, 99.0);
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.deliver(NOW_MS), 2);
    drop(harness);
    let mut harness = Harness::with_rules(dir.path(), GENERAL, 0);
    harness.payload("info/docker/p/shop", 2, info(r#","formerly":"web""#).as_bytes());
    harness.sample(SHOP, 3, 0, 99.0);
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.deliver(NOW_MS), 0, "the alert was already sent");
    harness.sample(SHOP, 4, 0, 5.0);
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.deliver(NOW_MS), 2, "the end of the alert");
}

/// A record indicates that a host was removed from monitoring. Older samples of the host's containers may still arrive
/// after this record, because they are in other partitions. The consumer must ignore these samples.
#[test]
fn earlier_samples_of_a_removed_host_are_ignored() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut harness = Harness::with_rules(dir.path(), GENERAL, 0);
    harness.engine.set_backlog(&[(PartitionId(0), Offset(2))]);
    harness.payload("info/docker/p", 0, br#"{"ts":1,"value":0}"#);
    harness.sample(WEB, 1, 0, 99.0);
    harness.engine.commit(NOW_MS);
    assert!(harness.take_requests().is_empty());
    harness.sample(WEB, 2, 0, 99.0);
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.take_requests().len(), 2, "the host sends samples again");
}
