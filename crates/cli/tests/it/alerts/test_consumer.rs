//! The consumer's rule engine with an injected clock. Its notifications are collected and count as delivered.

use std::path::Path;
use std::sync::Arc;

use aklight_client::Message;
use aklight_common::{Offset, PartitionId, Topic};
use aklight_consumer::alerts::{AlertEvent, ConsumerState};
use aklight_consumer::engine::{Engine, EngineParts, NotifierHandle};
use aklight_notify::console::{Console, OutputFormat};
use aklight_notify::render::format_lines;
use aklight_notify::sender::{DeliveryEvent, SendRequest};
use aklight_notify::{Destination, PendingNotification};
use aklight_rules::routing::ChannelRoute;
use aklight_rules::{Channel, file};
use tokio::sync::mpsc;

/// The time at which each test begins, in Unix milliseconds.
pub const START_MS: u64 = 1_795_229_527_000;
pub const SECOND: u64 = 1_000;
pub const MINUTE: u64 = 60 * SECOND;

pub struct TestConsumer {
    pub engine: Engine,
    /// Each notification with the time at which it was sent, in milliseconds after `START_MS`.
    pub sent: Vec<(u64, PendingNotification)>,
    commands: mpsc::Receiver<SendRequest>,
    alert_events: mpsc::Receiver<AlertEvent>,
    offset: u64,
}

impl TestConsumer {
    pub fn new(rules: &str, group_wait_ms: u64) -> Self {
        let (commands_tx, commands) = mpsc::channel(256);
        let (alert_events_tx, alert_events) = mpsc::channel(256);
        let destinations = vec![Destination::Email {
            to: "anna@example.org".to_owned(),
        }];
        let parts = EngineParts {
            rules: file::parse(Path::new("test"), rules).expect(rules),
            group_wait_ms,
            state: ConsumerState::new("c1", START_MS),
            store: None,
            console: Console::new(Box::new(std::io::sink()), OutputFormat::Text, false),
            notifiers: vec![NotifierHandle {
                route: ChannelRoute::new("email", Channel::Email),
                is_forwarding: false,
                url: String::new(),
                destinations,
                requests: commands_tx,
                retry_signal: Arc::default(),
            }],
            alert_events: alert_events_tx,
        };

        let mut engine = Engine::new(parts, START_MS);
        engine.activate(START_MS);
        engine.set_receiving_since(Some(START_MS));
        Self {
            engine,
            sent: Vec::new(),
            commands,
            alert_events,
            offset: 0,
        }
    }

    /// Delivers a record `at_ms` after the start.
    pub fn record(&mut self, at_ms: u64, topic: &str, payload: &[u8]) {
        self.offset += 1;
        let message = Message {
            attributes: Default::default(),
            time_ms: None,
            topic: Topic::new(topic).expect(topic),
            offset: Offset(self.offset),
            partition: PartitionId(0),
            key: Vec::new().into(),
            payload: payload.to_vec().into(),
        };
        self.engine.on_message(&message, START_MS + at_ms);
    }

    /// Advances the clock to `at_ms` after the start, and sends the notifications that are ready.
    pub fn tick(&mut self, at_ms: u64) {
        let now_ms = START_MS + at_ms;
        self.engine.on_tick(now_ms);
        // Like the main loop, it also commits every five seconds.
        if !self.engine.is_urgent()
            && !self.engine.has_due(now_ms)
            && !at_ms.is_multiple_of(5 * SECOND)
        {
            return;
        }

        self.engine.commit(now_ms);
        while let Ok(SendRequest { notification, .. }) = self.commands.try_recv() {
            let delivered = DeliveryEvent::Delivered {
                id: notification.id,
                confirmed: true,
            };
            self.engine.on_delivery_event(delivered, now_ms);
            self.sent.push((at_ms, notification));
        }

        while let Ok(alert_event) = self.alert_events.try_recv() {
            self.engine.on_published(alert_event.sequence);
        }
    }

    /// Returns the notifications as text, each with its time in seconds.
    pub fn transcript(&self) -> String {
        let line = |(ms, notification): &(u64, PendingNotification)| {
            format!("{} s: {}\n", ms / SECOND, format_lines(notification))
        };
        self.sent.iter().map(line).collect()
    }
}
