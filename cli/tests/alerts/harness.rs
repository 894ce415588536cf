//! The consumer's rule engine with an injected clock. Its notifications are collected and count as delivered.

use std::path::Path;

use aklight_common::client::Message;
use aklight_common::{Offset, PartitionId, Topic};
use aklight_consumer::alerts::dead::DeadLetters;
use aklight_consumer::alerts::{Announcement, Destination, Memory, Notice};
use aklight_consumer::engine::{Engine, Outlet, Parts};
use aklight_consumer::notify::console::{Console, Output};
use aklight_consumer::notify::message::lines;
use aklight_consumer::notify::sender::{Event, Order};
use aklight_consumer::rules::{Book, Channel, file};
use tokio::sync::mpsc;

/// The time at which each test begins, in Unix milliseconds.
pub const START_MS: u64 = 1_795_229_527_000;
pub const SECOND: u64 = 1_000;
pub const MINUTE: u64 = 60 * SECOND;

pub struct Harness {
    pub engine: Engine,
    /// Each notification with the time at which it was sent, in milliseconds after `START_MS`.
    pub sent: Vec<(u64, Notice)>,
    orders: mpsc::Receiver<Order>,
    announcements: mpsc::Receiver<Announcement>,
    offset: u64,
}

impl Harness {
    pub fn new(rules: &str, group_wait_ms: u64) -> Self {
        let (orders_in, orders) = mpsc::channel(256);
        let (announcements_in, announcements) = mpsc::channel(256);
        let destinations = vec![Destination::Email { to: "anna@example.org".to_owned() }];
        let parts = Parts {
            book: Book::new(file::parse(Path::new("test"), rules).expect(rules).list),
            quiet: None,
            group_wait_ms,
            memory: Memory::new("c1", START_MS),
            store: None,
            dead: DeadLetters::of(Path::new("/nonexistent")),
            console: Console::new(Box::new(std::io::sink()), Output::Text, false),
            outlets: vec![Outlet { channel: Channel::Email, destinations, orders: orders_in }],
            announcements: announcements_in,
        };
        let mut engine = Engine::new(parts, START_MS);
        engine.begin(START_MS);
        engine.watch(Some(START_MS));
        Self { engine, sent: Vec::new(), orders, announcements, offset: 0 }
    }

    /// Delivers a record `at_ms` after the start.
    pub fn record(&mut self, at_ms: u64, topic: &str, payload: &[u8]) {
        self.offset += 1;
        let message = Message {
            extras: Default::default(),
            topic: Topic::new(topic).expect(topic),
            offset: Offset(self.offset),
            partition: PartitionId(0),
            key: Vec::new().into(),
            payload: payload.to_vec().into(),
        };
        self.engine.on_message(&message, START_MS + at_ms);
    }

    /// Advances the clock to `at_ms` after the start, and sends the notifications that are due.
    pub fn tick(&mut self, at_ms: u64) {
        let now_ms = START_MS + at_ms;
        self.engine.on_tick(now_ms);
        if !self.engine.is_urgent() && !self.engine.has_due(now_ms) {
            return;
        }
        self.engine.commit(now_ms);
        while let Ok(Order { notice, .. }) = self.orders.try_recv() {
            self.engine.on_event(Event::Delivered { id: notice.id, arrived: true }, now_ms);
            self.sent.push((at_ms, notice));
        }
        while let Ok(announcement) = self.announcements.try_recv() {
            self.engine.on_announced(announcement.sequence);
        }
    }

    /// Returns the notifications as text, each with its time in seconds.
    pub fn transcript(&self) -> String {
        let line = |(ms, notice): &(u64, Notice)| format!("{} s: {}\n", ms / SECOND, lines(notice));
        self.sent.iter().map(line).collect()
    }
}
