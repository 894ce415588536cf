//! A rule engine with a state file, whose inputs the tests provide and whose outputs are captured.

use std::io::{self, Write};
use std::path::Path;
use std::sync::{Arc, Mutex};

use aklight_client::Message;
use aklight_common::{Offset, PartitionId, Topic};
use aklight_consumer::alerts::{AlertEvent, StateFile};
use aklight_consumer::engine::failover::PredecessorState;
use aklight_consumer::engine::{Engine, EngineParts, NotifierHandle};
use aklight_notify::Destination;
use aklight_notify::console::{Console, OutputFormat};
use aklight_notify::sender::{DeliveryEvent, SendRequest};
use aklight_rules::alert::{Alert, describe};
use aklight_rules::routing::ChannelRoute;
use aklight_rules::{ChangeKind, Channel, RuleSet, file};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::mpsc;

pub const NOW_MS: u64 = 1_795_229_527_000;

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

/// The settings and the directory of a consumer, which remain when it is stopped.
pub struct EngineSetup {
    pub dir: TempDir,
    pub is_persistent: bool,
    pub rules: String,
    pub group_wait_ms: u64,
    /// The recipients of e-mails.
    pub recipients: Vec<Destination>,
    /// The offset of the next record that the consumer receives.
    pub next_offset: u64,
}

impl EngineSetup {
    pub fn new(rules: &str) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let rules = rules.to_owned();
        let recipients = vec![anna()];
        Self {
            dir,
            is_persistent: true,
            rules,
            group_wait_ms: 0,
            recipients,
            next_offset: 0,
        }
    }

    pub fn start(self, now_ms: u64) -> TestEngine {
        let mut harness = self.standby(now_ms);
        harness.engine.activate(now_ms);
        harness.engine.commit(now_ms);
        harness
    }

    /// Creates a rule engine that must not send notifications yet, because another consumer with the same id may be
    /// active.
    pub fn standby(self, now_ms: u64) -> TestEngine {
        let (store, state) = StateFile::open(self.dir.path(), "c1", now_ms).expect("opened");
        let rules = parse_rules(&self.rules);
        let out = SharedBuffer::default();
        let plain = anstream::StripStream::new(Box::new(out.clone()) as Box<dyn Write + Send>);
        let (requests_tx, requests) = mpsc::channel(256);
        let (alert_events_tx, alert_events) = mpsc::channel(1024);
        let phone = Destination::WhatsApp {
            to: "whatsapp:+34600000089".to_owned(),
        };
        let notifiers = [
            (Channel::WhatsApp, vec![phone]),
            (Channel::Email, self.recipients.clone()),
        ];
        let notifiers = notifiers.map(|(channel, destinations)| NotifierHandle {
            route: ChannelRoute::new(channel.as_str(), channel),
            is_forwarding: false,
            url: String::new(),
            destinations,
            requests: requests_tx.clone(),
            retry_signal: Arc::default(),
        });
        let parts = EngineParts {
            rules,
            group_wait_ms: self.group_wait_ms,
            state,
            store: self.is_persistent.then_some(store),
            console: Console::new(Box::new(plain), OutputFormat::Text, false),
            notifiers: notifiers.into(),
            alert_events: alert_events_tx,
        };

        TestEngine {
            engine: Engine::new(parts, now_ms),
            setup: self,
            out,
            requests,
            alert_events,
        }
    }
}

/// A rule engine for tests. Its console output, its notifications and its records for the broker are captured. Methods
/// that take no time act at `NOW_MS`.
pub struct TestEngine {
    pub engine: Engine,
    pub setup: EngineSetup,
    out: SharedBuffer,
    requests: mpsc::Receiver<SendRequest>,
    pub alert_events: mpsc::Receiver<AlertEvent>,
}

impl TestEngine {
    pub fn new(rules: &str) -> Self {
        EngineSetup::new(rules).start(NOW_MS)
    }

    pub fn grouping(rules: &str, group_wait_ms: u64) -> Self {
        EngineSetup {
            group_wait_ms,
            ..EngineSetup::new(rules)
        }
        .start(NOW_MS)
    }

    pub fn with_two_recipients(rules: &str) -> Self {
        EngineSetup {
            recipients: vec![anna(), ben()],
            ..EngineSetup::new(rules)
        }
        .start(NOW_MS)
    }

    pub fn connected(mut self) -> Self {
        self.engine.set_receiving_since(Some(NOW_MS));
        self
    }

    /// Ends the consumer without a final commit, as `kill -9` does.
    pub fn stop(self) -> EngineSetup {
        self.setup
    }

    pub fn restart(self) -> Self {
        self.stop().start(NOW_MS)
    }

    pub fn payload(&mut self, topic: &str, payload: &str) {
        self.payload_at(topic, payload, NOW_MS);
    }

    pub fn payload_at(&mut self, topic: &str, payload: &str, now_ms: u64) {
        let offset = Offset(self.setup.next_offset);
        self.setup.next_offset += 1;
        self.engine.on_message(
            &Message {
                offset,
                ..message(topic, payload)
            },
            now_ms,
        );
    }

    pub fn sample(&mut self, topic: &str, value: f64) {
        self.sample_at(topic, NOW_MS, value);
    }

    pub fn sample_at(&mut self, topic: &str, now_ms: u64, value: f64) {
        let payload = format!(r#"{{"ts":{now_ms},"value":{value},"unit":"percent"}}"#);
        self.payload_at(topic, &payload, now_ms);
    }

    /// Passes a sample to the engine, and commits.
    pub fn feed(&mut self, topic: &str, value: f64) {
        self.feed_at(topic, NOW_MS, value);
    }

    pub fn feed_at(&mut self, topic: &str, now_ms: u64, value: f64) {
        self.sample_at(topic, now_ms, value);
        self.engine.commit(now_ms);
    }

    /// Passes an action of the user Anna to the engine. Only a silence uses `until`.
    pub fn send_action(&mut self, action: &str, rule: &str, pattern: &str, until: u64) {
        let record =
            json!({"action": action, "rule": rule, "match": pattern, "by": "anna", "until": until});
        self.payload("actions/alerts", &record.to_string());
    }

    /// Announces that the container `web` was removed.
    pub fn remove_web(&mut self) {
        self.payload(
            "info/docker/p/web",
            &format!(r#"{{"ts":{NOW_MS},"value":0}}"#),
        );
    }

    /// Advances the clock to `now_ms`, and commits.
    pub fn tick(&mut self, now_ms: u64) {
        self.engine.on_tick(now_ms);
        self.engine.commit(now_ms);
    }

    /// Takes over from another consumer, and commits.
    pub fn take_over(&mut self, predecessor: &PredecessorState, now_ms: u64) {
        self.engine.take_over(predecessor, now_ms);
        self.engine.commit(now_ms);
    }

    pub fn printed(&self) -> String {
        String::from_utf8(self.out.0.lock().expect("a lock").clone()).expect("text")
    }

    pub fn count_printed(&self, text: &str) -> usize {
        self.printed().matches(text).count()
    }

    #[track_caller]
    pub fn assert_line_count(&self, count: usize) {
        assert_eq!(self.printed().lines().count(), count, "{}", self.printed());
    }

    #[track_caller]
    pub fn assert_printed(&self, text: &str) {
        assert!(
            self.printed().contains(text),
            "{text} in:\n{}",
            self.printed()
        );
    }

    /// Replaces the channels by webhooks. What the old ones have not sent is lost, as when their tasks end.
    pub fn set_channels(&mut self, routes: &[ChannelRoute]) {
        self.set_channels_at("", routes);
    }

    /// Like [`Self::set_channels`], for webhooks with this URL.
    pub fn set_channels_at(&mut self, url: &str, routes: &[ChannelRoute]) {
        let (sender, requests) = mpsc::channel(256);
        self.requests = requests;
        let notifiers = routes.iter().map(|route| NotifierHandle {
            route: route.clone(),
            is_forwarding: route.name == "alertmanager",
            url: url.to_owned(),
            destinations: vec![Destination::Webhook {
                to: route.name.clone(),
            }],
            requests: sender.clone(),
            retry_signal: Arc::default(),
        });
        self.engine.replace_notifiers(notifiers.collect());
    }

    /// Returns the notifications that were sent since the last call, without reporting a result.
    pub fn take_unconfirmed(&mut self) -> Vec<SendRequest> {
        std::iter::from_fn(|| self.requests.try_recv().ok()).collect()
    }

    /// Returns the notifications that were sent since the last call, and reports that they have arrived at once.
    pub fn take_requests(&mut self) -> Vec<SendRequest> {
        let requests = self.take_unconfirmed();
        for SendRequest { notification, .. } in &requests {
            self.confirm(notification.id, notification.alert.at_ms);
        }
        requests
    }

    #[track_caller]
    pub fn assert_sent(&mut self, count: usize, reason: &str) {
        assert_eq!(self.take_requests().len(), count, "{reason}");
    }

    #[track_caller]
    pub fn expect_requests(&mut self, count: usize) -> Vec<SendRequest> {
        let requests = self.take_requests();
        assert_eq!(requests.len(), count, "{requests:?}");
        requests
    }

    /// Like [`Self::take_unconfirmed`].
    pub fn take_ids(&mut self) -> Vec<u64> {
        self.take_unconfirmed()
            .iter()
            .map(|request| request.notification.id)
            .collect()
    }

    /// Returns a property of the first alert of each notification that was sent since the last call.
    pub fn take_alerts<T>(&mut self, property: impl Fn(Alert) -> T) -> Vec<T> {
        self.take_requests()
            .into_iter()
            .map(|request| property(request.notification.alert))
            .collect()
    }

    pub fn take_emails(&mut self) -> Vec<(String, String)> {
        emailed_texts(&self.take_requests())
    }

    pub fn take_whatsapp_kinds(&mut self) -> Vec<ChangeKind> {
        let requests = self.take_requests();
        let sent = requests.iter().map(|request| &request.notification);
        let whatsapp =
            sent.filter(|notification| notification.destination.channel() == Channel::WhatsApp);
        whatsapp
            .flat_map(|notification| notification.alerts())
            .map(|alert| alert.kind)
            .collect()
    }

    /// Reports all notifications that were sent since the last call as delivered. Returns their number.
    pub fn deliver(&mut self, now_ms: u64) -> usize {
        let ids = self.take_ids();
        ids.iter().for_each(|id| self.confirm(*id, now_ms));
        self.engine.commit(now_ms);
        ids.len()
    }

    /// Reports that a notification has arrived.
    pub fn confirm(&mut self, id: u64, now_ms: u64) {
        self.engine.on_delivery_event(
            DeliveryEvent::Delivered {
                id,
                confirmed: true,
            },
            now_ms,
        );
    }

    /// Reports that the delivery service has accepted a notification, and that nothing more will be known.
    pub fn accept(&mut self, id: u64, now_ms: u64) {
        self.engine.on_delivery_event(
            DeliveryEvent::Delivered {
                id,
                confirmed: false,
            },
            now_ms,
        );
    }

    pub fn delay(&mut self, id: u64, reason: &str, now_ms: u64) {
        self.engine.on_delivery_event(
            DeliveryEvent::Delayed {
                id,
                reason: reason.to_owned(),
            },
            now_ms,
        );
    }

    pub fn fail(&mut self, id: u64, reason: &str) {
        self.fail_at(id, reason, NOW_MS);
    }

    pub fn fail_at(&mut self, id: u64, reason: &str, now_ms: u64) {
        let failure = DeliveryEvent::Failed {
            id,
            reason: reason.to_owned(),
            maybe_sent: false,
        };
        self.engine.on_delivery_event(failure, now_ms);
    }

    /// Returns the sequence numbers of the alert events that were sent to the broker since the last call.
    pub fn take_sequences(&mut self) -> Vec<u64> {
        std::iter::from_fn(|| self.alert_events.try_recv().ok())
            .map(|a| a.sequence)
            .collect()
    }

    /// Reports that the broker has stored all alert events so far.
    pub fn acknowledge_events(&mut self) {
        self.engine.on_published(u64::MAX);
    }

    pub fn take_statuses(&mut self, prefix: &str) -> Vec<String> {
        statuses(self.take_events(prefix).iter())
    }

    /// Returns what the consumer has stored at the broker since the last call, as a successor reads it.
    pub fn take_records(&mut self) -> PredecessorState {
        let mut predecessor = PredecessorState::default();
        self.publish(&mut predecessor);
        predecessor
    }

    /// Adds what the consumer has stored at the broker since the last call to `stored`.
    pub fn publish(&mut self, stored: &mut PredecessorState) {
        while let Ok(event) = self.alert_events.try_recv() {
            let message = message(&event.topic, &event.payload);
            let newest = match event.topic.split('/').next() {
                Some("deliveries") => {
                    stored.deliveries.push(message);
                    continue;
                }
                Some("history") => continue,
                Some("alerts") => &mut stored.alerts,
                _ => &mut stored.notification_log,
            };
            newest.retain(|existing| existing.topic != message.topic);
            newest.push(message);
        }
    }

    /// Returns the records that were sent to the broker since the last call and whose topic begins with `prefix`.
    pub fn take_events(&mut self, prefix: &str) -> Vec<Value> {
        std::iter::from_fn(|| self.alert_events.try_recv().ok())
            .filter(|alert_event| alert_event.topic.starts_with(prefix))
            .map(|alert_event| serde_json::from_str(&alert_event.payload).expect("JSON"))
            .collect()
    }
}

pub fn anna() -> Destination {
    Destination::Email {
        to: "anna@example.org".to_owned(),
    }
}

pub fn ben() -> Destination {
    Destination::Email {
        to: "ben@example.org".to_owned(),
    }
}

/// Returns the rule and the text of each alert that was sent to Anna.
pub fn emailed_texts(requests: &[SendRequest]) -> Vec<(String, String)> {
    let emails = requests
        .iter()
        .filter(|request| request.notification.destination == anna());
    let alerts = emails.flat_map(|request| request.notification.alerts());
    alerts
        .map(|alert| (alert.rule.clone(), describe(alert)))
        .collect()
}

/// Returns one word for each record: the state of an alert, or the delivery status of a notification.
pub fn statuses<'a>(records: impl Iterator<Item = &'a Value>) -> Vec<String> {
    let statuses = records.map(|record| record.get("status").unwrap_or(&record["state"]));
    statuses
        .map(|status| status.as_str().expect("text").to_owned())
        .collect()
}

pub fn parse_rules(rules: &str) -> RuleSet {
    file::parse(Path::new("test"), rules).expect("valid")
}

pub fn message(topic: &str, payload: &str) -> Message {
    Message {
        attributes: Default::default(),
        time_ms: None,
        topic: Topic::new(topic).expect("a topic"),
        offset: Offset(0),
        partition: PartitionId(0),
        key: b"k"[..].to_vec().into(),
        payload: payload.as_bytes().to_vec().into(),
    }
}
