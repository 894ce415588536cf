//! The rule engine, which is the core of the consumer: processes records, keeps the state of alerts, and notifies
//! people.
//!
//! The engine has one owner and no lock. It waits only for the disk and the console. The queues to the tasks that send
//! messages and records are filled without waiting. Module `run` provides the events and the time.
//!
//! Module `alerts` defines the order in which changes are written to the state file and reported to people.

pub mod adopting;
mod backlog;
pub(crate) mod brokers;
mod containers;
pub(crate) mod context;
mod fallback;
mod keeping;
mod outdated;
mod people;
mod rules;
mod settling;
mod telling;
mod untold;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;

use aklight_common::client::Message;
use aklight_common::{Offset, PartitionId, Pattern, Topic};
use serde_json::json;
use tokio::sync::mpsc;
use tracing::{info, warn};

use crate::alerts::dead::DeadLetters;
use crate::alerts::memory::{ANNOUNCEMENTS_MAX, Announcement, Standing};
use crate::alerts::store::Store;
use crate::alerts::{Destination, Memory, actions};
use crate::notify::console::Console;
use crate::notify::sender::{Event, Order};
use crate::rules::book::Judged;
use crate::rules::container::machine_of;
use crate::rules::names::Names;
use crate::rules::{About, Book, Channel, Quiet, Rule, Verdict};
use crate::sample::{Sample, SampleError};
use crate::watching::{NAMES_MAX, Watching, muted};
use backlog::Backlog;
use context::Context;
use keeping::{Complaint, Unwritten};
use rules::Subscriptions;
use telling::{Judging, Turn};

/// A record under `consumers/{id}` has this value in its field `state` if a user has removed the consumer from
/// monitoring.
pub(crate) const FORGOTTEN: &str = "forgotten";

/// The maximum number of topics for which invalid payloads are counted. One warning is logged for each
/// such topic. The limit prevents a client from filling the memory by inventing topics.
const BROKEN_TOPICS_MAX: usize = 10_000;

/// The smallest jump of the system clock, in milliseconds, that the consumer treats as somebody setting
/// the clock. Normal drift and its correction stay below one second between two checks. Smaller jumps
/// can be ignored, because hardly any rule uses such a short duration.
pub const CLOCK_SET_MS_MIN: u64 = 1_000;

/// The state, the settings and the outputs of the rule engine.
pub struct Parts {
    /// The rules, and the alert state of each topic under each rule.
    pub book: Book,
    /// The state that the consumer keeps between runs.
    pub memory: Memory,
    /// The file that the state is written to; `None` if the consumer keeps no state.
    pub store: Option<Store>,
    /// The file of the messages that could not be delivered.
    pub dead: DeadLetters,
    /// The console output.
    pub console: Console,
    /// The quiet hours, if any are configured. Notifications wait during these hours.
    pub quiet: Option<Quiet>,
    /// How long an alert waits to be grouped with other alerts for the same destination, in milliseconds.
    pub group_wait_ms: u64,
    /// The channels that are set up.
    pub outlets: Vec<Outlet>,
    /// The queue to the task that stores records about alerts at the broker. It has room for
    /// [`memory::ANNOUNCEMENTS_MAX`](crate::alerts::memory::ANNOUNCEMENTS_MAX) records.
    pub announcements: mpsc::Sender<Announcement>,
}

/// A channel through which people are notified, with its recipients.
#[derive(Debug)]
pub struct Outlet {
    /// The kind of notification channel, such as e-mail.
    pub channel: Channel,
    /// The recipients. Each gets a message of its own.
    pub destinations: Vec<Destination>,
    /// The queue to the task that sends the messages. It has room for
    /// [`memory::NOTICES_MAX`](crate::alerts::memory::NOTICES_MAX) messages.
    pub orders: mpsc::Sender<Order>,
}

/// A processed record that may be acknowledged to the broker.
pub type Processed = (Topic, Offset, PartitionId);

/// The newest processed record of each partition.
type Newest = BTreeMap<PartitionId, (Topic, Offset)>;

/// The rule engine: processes records, keeps the state of alerts, and notifies people.
pub struct Engine {
    parts: Parts,
    /// The built-in rules and the rules from the rules file. Rules that users added at run time are not included.
    of_file: Vec<Rule>,
    subscriptions: Subscriptions,
    /// The patterns of rules that the consumer's key may not read.
    forbidden: Vec<Pattern>,
    /// Why the rule that a user added last is not in force, if it is not.
    rejection: Option<String>,
    context: Context,
    names: Names,
    /// The machines that users have removed from monitoring and that have sent no samples since.
    forgotten: HashSet<String>,
    backlog: Backlog,
    units: HashMap<Topic, String>,
    broken: HashMap<Topic, u64>,
    /// For each partition, the newest record that is processed but not acknowledged yet. A record is acknowledged only
    /// after the broker has stored the alerts that it caused (see `unrecorded`).
    unacknowledged: Newest,
    /// Processed records (the newest of each partition) that are not acknowledged yet, because the broker must first
    /// store the alerts that they caused. If they were acknowledged earlier, a consumer that takes over could miss
    /// these alerts. They wait until all alert records with a sequence number below the `u64` are stored.
    unrecorded: Option<(u64, Newest)>,
    /// The ids of the messages that were handed to a sending task and are neither delivered nor given up yet.
    handed: HashSet<u64>,
    /// The ids of the messages that an earlier run, or another consumer of this name, may already have sent.
    doubtful: HashSet<u64>,
    /// A background task sends the records about alerts to the broker. This is the sequence number of the last record
    /// that was handed to that task.
    announced: u64,
    turn: Turn,
    /// The time at which the consumer became able to receive samples; `None` while no broker is connected.
    /// Samples that were missing before that time cause no alert.
    watching_since_ms: Option<u64>,
    unwritten: Unwritten,
    judging: Judging,
    /// The problems that have already been logged, so that each is logged only once.
    complaints: HashSet<Complaint>,
    repeats: u64,
}

impl Engine {
    /// Creates the rule engine from the state of the last run. Nobody is notified before [`Self::begin`] is called.
    #[must_use]
    pub fn new(mut parts: Parts, now_ms: u64) -> Self {
        let of_file: Vec<_> = parts.book.rules().iter().map(|rule| Rule::clone(rule)).collect();
        parts.book.replace(rules::together(&of_file, &parts.memory.rules));
        for labels in std::mem::take(&mut parts.memory.labels) {
            // Add the rules that a container's labels define. Any errors in the labels are ignored here, because they
            // were reported when the labels first arrived.
            parts.book.label(labels, now_ms);
        }
        for Standing { rule, topic, state } in std::mem::take(&mut parts.memory.standings) {
            if let Ok(topic) = Topic::new(&topic) {
                parts.book.restore(&rule, &topic, state);
            }
        }
        let mails = parts.outlets.iter().find(|outlet| outlet.channel == Channel::Email);
        let recipients = mails.map(|outlet| outlet.destinations.clone()).unwrap_or_default();
        parts.memory.spread_mails(&recipients);
        let restored = parts.memory.notices.iter().filter(|notice| !notice.unsent);
        let restored: HashSet<_> = restored.map(|notice| notice.id).collect();
        let is_full = parts.memory.announcements.len() >= ANNOUNCEMENTS_MAX;
        let names = Names::known(std::mem::take(&mut parts.memory.names));
        let announced = parts.memory.announcements.front().map_or(0, |first| first.sequence - 1);
        let mut engine = Self {
            parts,
            of_file,
            subscriptions: Subscriptions::Current,
            forbidden: Vec::new(),
            rejection: None,
            context: Context::default(),
            names,
            forgotten: HashSet::new(),
            backlog: Backlog::default(),
            units: HashMap::new(),
            broken: HashMap::new(),
            unacknowledged: BTreeMap::new(),
            unrecorded: None,
            handed: HashSet::new(),
            doubtful: HashSet::new(),
            announced,
            turn: Turn::Waiting,
            watching_since_ms: None,
            unwritten: Unwritten::Nothing,
            judging: if is_full { Judging::Paused } else { Judging::Running },
            complaints: HashSet::new(),
            repeats: 0,
        };
        // If a stored time is in the future, it was written while the clock was ahead. All stored times are moved back,
        // so that the newest of them is the current time.
        let ahead_ms = engine.parts.book.newest_ms().saturating_sub(now_ms);
        if ahead_ms >= CLOCK_SET_MS_MIN {
            engine.clock_set(i64::try_from(ahead_ms).map_or(i64::MIN, |ms| -ms));
        }
        engine.doubtful = restored;
        engine
    }

    /// Processes a record, unless it was processed before.
    pub fn on_message(&mut self, message: &Message, now_ms: u64) {
        let Message { topic, offset, partition, payload, .. } = message;
        if self.parts.memory.has_processed(*partition, *offset) {
            self.repeats += 1;
            return;
        }
        let waited = self.backlog.take(*partition, *offset);
        let mut sample = Sample::from_record(topic, payload);
        if let Ok(sample) = &mut sample {
            sample.waited |= waited;
        }
        let printed = self.parts.console.record(message, sample.as_ref().ok());
        self.printed(printed);
        self.parts.memory.process(topic, *partition, *offset);
        self.context.keep_error(topic, sample.as_ref().ok());
        match (sample, About::of(topic)) {
            _ if topic.as_str() == actions::TOPIC => self.act(payload, waited, now_ms),
            // The sample is ignored, because it was measured under a name that its container no longer has.
            (Ok(_), Some(About::Sample(container, _))) if self.names.is_left(&container) => {}
            // A user has removed this machine from monitoring, so its delayed samples are ignored. They can arrive
            // after the record that announces the removal, because that record is in a different partition.
            (Ok(sample), Some(About::Sample(container, _)))
                if sample.waited && self.forgotten.contains(&container.producer) => {}
            (Ok(sample), Some(About::Info(container))) => {
                self.on_info(container, &sample, now_ms);
            }
            (Ok(sample), Some(About::Machine(producer))) => {
                if sample.value == 0.0 {
                    self.forget_machine(producer, now_ms);
                }
            }
            (Ok(sample), Some(About::Consumer(_))) if sample.word("state") == Some(FORGOTTEN) => {
                let verdicts = self.parts.book.forget_consumer(topic, now_ms);
                self.follow_all(&verdicts, now_ms);
            }
            (Ok(sample), Some(About::Event(container))) => {
                self.context.event(container, &sample, now_ms);
            }
            (Ok(sample), about) => {
                if about.is_none()
                    && let Some(producer) = machine_of(topic.as_str())
                {
                    self.forgotten.remove(producer);
                }
                if let Some(About::Sample(container, metric)) = about {
                    self.context.sample(container, metric, &sample);
                }
                self.judge(topic, &sample, now_ms);
            }
            (Err(SampleError::Stale), _) => self.parts.book.mark_stale(topic),
            (Err(error), _) if self.expects_samples(topic) => self.report_broken(topic, &error),
            (Err(_), _) => {}
        }
        self.unacknowledged.insert(*partition, (topic.clone(), *offset));
        self.unwritten.soon();
    }

    /// Called every half second. Ends expired mutes. While a broker is connected, also checks the conditions that
    /// become true just as time passes, such as a machine that has stopped sending samples.
    pub fn on_tick(&mut self, now_ms: u64) {
        self.end_mutes(now_ms);
        let Some(since_ms) = self.watching_since_ms else { return };
        let verdicts = self.parts.book.tick(now_ms, since_ms);
        self.follow_all(&verdicts, now_ms);
    }

    /// Moves all stored times by `by_ms` after the clock of this machine was set, so that durations stay the same.
    pub fn clock_set(&mut self, by_ms: i64) {
        warn!(by_ms, "the clock of this machine was set: durations and waits stay the same");
        self.parts.book.clock_set(by_ms);
        let since_ms = &mut self.watching_since_ms;
        *since_ms = since_ms.map(|since_ms| since_ms.saturating_add_signed(by_ms));
        self.unwritten.soon();
    }

    /// Sets the time at which the consumer became able to receive samples; `None` if no broker is connected. Rules that
    /// fire on missing samples do not count the time during which it was not.
    pub fn watch(&mut self, since_ms: Option<u64>) {
        self.watching_since_ms = since_ms;
    }

    /// Returns what this consumer reports about itself, such as the number of machines that it watches.
    #[must_use]
    pub fn watching(&self) -> Watching {
        let (machines, containers) = self.parts.book.watched();
        let outlets = self.parts.outlets.iter().map(|outlet| outlet.channel);
        Watching {
            machines,
            containers,
            rules: self.rules().len(),
            rule_names: self.rules().iter().take(NAMES_MAX).map(|rule| rule.name.clone()).collect(),
            rule_warnings: self.rule_warnings(),
            channels: std::iter::once(Channel::Console).chain(outlets).collect(),
            added: self.parts.memory.rules.clone(),
            mutes: muted(&self.parts.memory.mutes),
        }
    }

    /// Processes the report of a sending task about a message, for example that it was delivered.
    pub fn on_event(&mut self, event: Event, now_ms: u64) {
        self.unwritten.at_once();
        match event {
            Event::Accepted { id, sid } => {
                let mut notices = self.parts.memory.notices.iter_mut();
                if let Some(notice) = notices.find(|notice| notice.id == id) {
                    notice.sid = Some(sid);
                }
                self.report(id, "sent", json!({}), now_ms);
            }
            Event::HeldUp { id, reason } => self.hold_up(id, &reason, now_ms),
            Event::Changed { id, alerts } => self.change(id, alerts, now_ms),
            Event::Delivered { id, arrived } => {
                self.handed.remove(&id);
                let known = self.parts.memory.notices.iter().find(|notice| notice.id == id);
                // The status `sent` must not be reported twice. It was already reported if the message (`notice`) has
                // an id from the delivery service (`sid`).
                if arrived || known.is_some_and(|notice| notice.sid.is_none()) {
                    let status = if arrived { "delivered" } else { "sent" };
                    self.report(id, status, json!({}), now_ms);
                }
                if let Some(notice) = self.parts.memory.strike(id) {
                    info!(
                        channel = notice.destination.channel().as_str(),
                        to = notice.destination.shown(),
                        alerts = notice.alerts().count(),
                        rule = notice.alert.rule,
                        topic = notice.alert.topic,
                        "told"
                    );
                }
            }
            Event::Dead { id, reason } => {
                self.handed.remove(&id);
                self.bury(id, &reason, now_ms);
            }
        }
    }

    /// Called when the broker has replied to all alert records up to the sequence number `sequence`. Removes them from
    /// the queue of records to be stored.
    pub fn on_announced(&mut self, sequence: u64) {
        let waiting = &mut self.parts.memory.announcements;
        while waiting.front().is_some_and(|first| first.sequence <= sequence) {
            waiting.pop_front();
        }
        if waiting.len() <= ANNOUNCEMENTS_MAX / 2 {
            self.judging = Judging::Running;
        }
        // The state file is written `soon`, not at once. If the consumer crashes before that, it sends the alert
        // records again, but the broker stores each only once.
        self.unwritten.soon();
    }

    /// Returns whether the consumer must pause judging samples, because too many alert records wait for a
    /// broker. The records cannot be dropped, because every change of an alert must be recorded. The pause
    /// loses no samples, because the broker keeps them.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.judging == Judging::Paused
    }

    /// Returns whether a notification is due but has not yet been handed to the task that sends it.
    #[must_use]
    pub fn has_due(&self, now_ms: u64) -> bool {
        let waits = |id: &u64| !self.handed.contains(id);
        self.parts.memory.notices.iter().any(|n| n.due_ms <= now_ms && waits(&n.id))
    }

    /// Returns whether an answer of a delivery service or of the broker is still outstanding.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        let has_work = !self.handed.is_empty() || !self.parts.memory.announcements.is_empty();
        has_work && self.turn == Turn::Active
    }

    /// Logs totals, such as the number of invalid payloads, when the consumer stops.
    pub fn say_totals(&self) {
        let broken: u64 = self.broken.values().sum();
        info!(
            repeats_skipped = self.repeats,
            broken_payloads = broken,
            untold = self.parts.memory.notices.len(),
            "the consumer stops"
        );
    }

    fn judge(&mut self, topic: &Topic, sample: &Sample, now_ms: u64) {
        match self.parts.book.judge(topic, sample, now_ms) {
            Judged::NoRule => {}
            Judged::TooManyTopics => {
                if self.complaints.insert(Complaint::TooManyTopics) {
                    warn!(%topic, "too many topics: rules apply only to the topics seen so far");
                }
            }
            Judged::Changes(verdicts) => {
                if self.units.get(topic).is_none_or(|unit| *unit != sample.unit) {
                    self.units.insert(topic.clone(), sample.unit.clone());
                }
                self.follow_all(&verdicts, now_ms);
            }
        }
        // If a related topic, such as another metric of this container, has fallen silent, its alerts end. The check is
        // skipped for a delayed sample (`waited`): while the consumer catches up on stored records, a topic may seem
        // silent only because it lags behind.
        if !sample.waited {
            let verdicts = self.parts.book.end_stopped(topic, now_ms);
            self.follow_all(&verdicts, now_ms);
        }
    }

    fn follow_all(&mut self, verdicts: &[Verdict], now_ms: u64) {
        for verdict in verdicts {
            self.follow(verdict, now_ms);
        }
    }

    fn unit(&self, topic: &Topic) -> &str {
        self.units.get(topic).map_or("", String::as_str)
    }

    fn expects_samples(&self, topic: &Topic) -> bool {
        topic.as_str().starts_with("metrics/") || self.parts.book.matches(topic)
    }

    fn report_broken(&mut self, topic: &Topic, error: &SampleError) {
        if let Some(count) = self.broken.get_mut(topic) {
            *count += 1;
        } else if self.broken.len() < BROKEN_TOPICS_MAX {
            self.broken.insert(topic.clone(), 1);
            warn!(%topic, %error, "this topic has payloads that cannot be judged (logged once)");
        }
    }

    /// Logs a failure of the console once. The other channels continue to work.
    fn printed(&mut self, result: io::Result<()>) {
        if let Err(error) = result
            && self.complaints.insert(Complaint::Console)
        {
            warn!(%error, "the console output cannot be written");
        }
    }
}
