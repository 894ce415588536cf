//! The rule engine, which is the core of the consumer: processes records, keeps the state of alerts, and notifies
//! users.
//!
//! The engine has one owner and no lock. It waits only for the disk and the console. The queues to the tasks that send
//! messages and records are filled without waiting. Module `run` provides the events and the time.
//!
//! Module `alerts` defines the order in which changes are written to the state file and reported to users.

mod backlog;
pub(crate) mod brokers;
mod checkpoint;
mod coalesce;
mod containers;
pub(crate) mod context;
mod dispatch;
pub mod failover;
mod fallback;
mod mutes;
mod resend;
mod resync;
mod rules;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;

use aklight_client::Message;
use aklight_common::{Offset, PartitionId, Pattern, Topic};
use backlog::Backlog;
use checkpoint::{DirtyState, LoggedWarning};
use context::AlertContext;
use dispatch::{EvaluationState, LeaseRole};
use rules::Subscriptions;
use serde_json::json;
use tokio::sync::mpsc;
use tracing::{info, warn};

use crate::alerts::dead_letter::DeadLetterFile;
use crate::alerts::state::{ALERT_EVENTS_MAX, AlertEvent, AlertState};
use crate::alerts::store::StateFile;
use crate::alerts::{ConsumerState, Destination, actions};
use crate::notify::console::Console;
use crate::notify::sender::{DeliveryEvent, SendRequest};
use crate::rules::container::host_of;
use crate::rules::container_names::ContainerNames;
use crate::rules::evaluator::EvalResult;
use crate::rules::{AlertTransition, Channel, QuietHours, Rule, RuleEvaluator, Subject};
use crate::sample::{Sample, SampleError};
use crate::status::{ConsumerStatus, NAMES_MAX, mute_statuses};

/// A record under `consumers/{id}` has this value in its field `state` if a user has removed the consumer from
/// monitoring.
pub(crate) const STATE_REMOVED: &str = "forgotten";

/// The maximum number of topics for which invalid payloads are counted. One warning is logged for each
/// such topic. The limit prevents a client from filling the memory by inventing topics.
const INVALID_TOPICS_MAX: usize = 10_000;

/// The smallest jump of the system clock, in milliseconds, that the consumer detects as somebody setting
/// the clock. Normal drift and its correction stay below one second between two checks. Smaller jumps
/// can be ignored, because hardly any rule uses such a short duration.
pub const CLOCK_JUMP_MS_MIN: u64 = 1_000;

/// The state, the settings and the outputs of the rule engine.
pub struct EngineParts {
    /// The rules, and the alert state of each topic under each rule.
    pub evaluator: RuleEvaluator,
    /// The state that the consumer keeps between runs.
    pub state: ConsumerState,
    /// The file that the state is written to; `None` if the consumer keeps no state.
    pub store: Option<StateFile>,
    /// The file of the messages that could not be delivered.
    pub dead_letter_file: DeadLetterFile,
    /// The console output.
    pub console: Console,
    /// The quiet hours, if any are configured. Notifications wait during these hours.
    pub quiet_hours: Option<QuietHours>,
    /// How long an alert waits to be grouped with other alerts for the same destination, in milliseconds.
    pub group_wait_ms: u64,
    /// The channels that are set up.
    pub notifiers: Vec<NotifierHandle>,
    /// The queue to the task that stores records about alerts at the broker. It has capacity for
    /// [`state::ALERT_EVENTS_MAX`](crate::alerts::state::ALERT_EVENTS_MAX) records.
    pub alert_events: mpsc::Sender<AlertEvent>,
}

/// A handle to the sending task of a notification channel, with its recipients.
#[derive(Debug)]
pub struct NotifierHandle {
    /// The kind of notification channel, such as e-mail.
    pub channel: Channel,
    /// The recipients. Each gets a message of its own.
    pub destinations: Vec<Destination>,
    /// The queue to the task that sends the messages. It has capacity for
    /// [`state::NOTIFICATIONS_MAX`](crate::alerts::state::NOTIFICATIONS_MAX) messages.
    pub requests: mpsc::Sender<SendRequest>,
}

/// A processed record that may be acknowledged to the broker.
pub type ProcessedRecord = (Topic, Offset, PartitionId);

/// The newest processed record of each partition.
type LatestRecords = BTreeMap<PartitionId, (Topic, Offset)>;

/// The rule engine: processes records, keeps the state of alerts, and notifies users.
pub struct Engine {
    parts: EngineParts,
    /// The built-in rules and the rules from the rules file. Rules that users added at run time are not included.
    file_rules: Vec<Rule>,
    subscriptions: Subscriptions,
    /// The patterns of rules that the consumer's key may not read.
    forbidden: Vec<Pattern>,
    /// Why the rule that a user added last is not in effect, if it is not.
    rejection: Option<String>,
    context: AlertContext,
    names: ContainerNames,
    /// The hosts that users have removed from monitoring and that have sent no samples since.
    removed_hosts: HashSet<String>,
    backlog: Backlog,
    units: HashMap<Topic, String>,
    invalid_payloads: HashMap<Topic, u64>,
    /// For each partition, the newest record that is processed but not acknowledged yet. A record is acknowledged only
    /// after the broker has stored the alerts that it caused (see `awaiting_publish`).
    unacknowledged: LatestRecords,
    /// Processed records (the newest of each partition) that are not acknowledged yet, because the broker must first
    /// store the alerts that they caused. If they were acknowledged earlier, a consumer that takes over could miss
    /// these alerts. They wait until all alert records with a sequence number below the `u64` are stored.
    awaiting_publish: Option<(u64, LatestRecords)>,
    /// The ids of the messages that were passed to a sending task and are neither delivered nor given up yet.
    in_flight: HashSet<u64>,
    /// The ids of the messages that an earlier run, or another consumer with the same id, may already have sent.
    in_doubt: HashSet<u64>,
    /// A background task sends the records about alerts to the broker. This is the sequence number of the last record
    /// that was passed to that task.
    dispatched_sequence: u64,
    role: LeaseRole,
    /// The time at which the consumer became able to receive samples; `None` while no broker is connected.
    /// Samples that were missing before that time cause no alert.
    receiving_since_ms: Option<u64>,
    dirty: DirtyState,
    evaluation: EvaluationState,
    /// The problems that have already been logged, so that each is logged only once.
    logged_warnings: HashSet<LoggedWarning>,
    duplicates: u64,
}

impl Engine {
    /// Creates the rule engine from the state of the last run. Nobody is notified before [`Self::activate`] is called.
    #[must_use]
    pub fn new(mut parts: EngineParts, now_ms: u64) -> Self {
        let file_rules: Vec<_> =
            parts.evaluator.rules().iter().map(|rule| Rule::clone(rule)).collect();
        parts.evaluator.replace(rules::merge(&file_rules, &parts.state.runtime_rules));
        for labels in std::mem::take(&mut parts.state.labels) {
            // Add the rules that a container's labels define. Any errors in the labels are ignored here, because they
            // were reported when the labels first arrived.
            parts.evaluator.set_labels(labels, now_ms);
        }
        for AlertState { rule, topic, state } in std::mem::take(&mut parts.state.alert_states) {
            if let Ok(topic) = Topic::new(&topic) {
                parts.evaluator.restore(&rule, &topic, state);
            }
        }
        let email = parts.notifiers.iter().find(|notifier| notifier.channel == Channel::Email);
        let recipients = email.map(|notifier| notifier.destinations.clone()).unwrap_or_default();
        parts.state.split_legacy_emails(&recipients);
        let restored = parts.state.notifications.iter().filter(|notification| !notification.unsent);
        let restored: HashSet<_> = restored.map(|notification| notification.id).collect();
        let is_full = parts.state.alert_events.len() >= ALERT_EVENTS_MAX;
        let names = ContainerNames::from_saved(std::mem::take(&mut parts.state.names));
        let dispatched_sequence =
            parts.state.alert_events.front().map_or(0, |first| first.sequence - 1);
        let mut engine = Self {
            parts,
            file_rules,
            subscriptions: Subscriptions::Current,
            forbidden: Vec::new(),
            rejection: None,
            context: AlertContext::default(),
            names,
            removed_hosts: HashSet::new(),
            backlog: Backlog::default(),
            units: HashMap::new(),
            invalid_payloads: HashMap::new(),
            unacknowledged: BTreeMap::new(),
            awaiting_publish: None,
            in_flight: HashSet::new(),
            in_doubt: HashSet::new(),
            dispatched_sequence,
            role: LeaseRole::Standby,
            receiving_since_ms: None,
            dirty: DirtyState::Clean,
            evaluation: if is_full { EvaluationState::Paused } else { EvaluationState::Running },
            logged_warnings: HashSet::new(),
            duplicates: 0,
        };
        // If a stored time is in the future, it was written while the clock was ahead. All stored times are moved back,
        // so that the newest of them is the current time.
        let ahead_ms = engine.parts.evaluator.newest_ms().saturating_sub(now_ms);
        if ahead_ms >= CLOCK_JUMP_MS_MIN {
            engine.on_clock_jump(i64::try_from(ahead_ms).map_or(i64::MIN, |ms| -ms));
        }
        engine.in_doubt = restored;
        engine
    }

    /// Processes a record, unless it was processed before.
    pub fn on_message(&mut self, message: &Message, now_ms: u64) {
        let Message { topic, offset, partition, payload, .. } = message;
        if self.parts.state.has_processed(*partition, *offset) {
            self.duplicates += 1;
            return;
        }
        let delayed = self.backlog.on_record(*partition, *offset);
        let mut sample = Sample::from_record(topic, payload);
        if let Ok(sample) = &mut sample {
            sample.delayed |= delayed;
        }
        let result = self.parts.console.record(message, sample.as_ref().ok());
        self.check_console_result(result);
        self.parts.state.mark_processed(topic, *partition, *offset);
        self.context.record_error(topic, sample.as_ref().ok());
        match (sample, Subject::from_topic(topic)) {
            _ if topic.as_str() == actions::TOPIC => self.on_action(payload, delayed, now_ms),
            // The sample is ignored, because it was measured under a name that its container no longer has.
            (Ok(_), Some(Subject::Sample(container, _)))
                if self.names.is_former_name(&container) => {}
            // A user has removed this host from monitoring, so its delayed samples are ignored. They can arrive after
            // the record that announces the removal, because that record is in a different partition.
            (Ok(sample), Some(Subject::Sample(container, _)))
                if sample.delayed && self.removed_hosts.contains(&container.producer) => {}
            (Ok(sample), Some(Subject::Info(container))) => {
                self.on_info(container, &sample, now_ms);
            }
            (Ok(sample), Some(Subject::Host(producer))) => {
                if sample.value == 0.0 {
                    self.remove_host(producer, now_ms);
                }
            }
            (Ok(sample), Some(Subject::Consumer(_)))
                if sample.text("state") == Some(STATE_REMOVED) =>
            {
                let transitions = self.parts.evaluator.remove_consumer(topic, now_ms);
                self.on_transitions(&transitions, now_ms);
            }
            (Ok(sample), Some(Subject::Event(container))) => {
                self.context.record_event(container, &sample, now_ms);
            }
            (Ok(sample), subject) => {
                if subject.is_none()
                    && let Some(producer) = host_of(topic.as_str())
                {
                    self.removed_hosts.remove(producer);
                }
                if let Some(Subject::Sample(container, metric)) = subject {
                    self.context.record_sample(container, metric, &sample);
                }
                self.evaluate(topic, &sample, now_ms);
            }
            (Err(SampleError::Stale), _) => self.parts.evaluator.mark_stale(topic),
            (Err(error), _) if self.expects_samples(topic) => {
                self.report_invalid_payload(topic, &error)
            }
            (Err(_), _) => {}
        }
        self.unacknowledged.insert(*partition, (topic.clone(), *offset));
        self.dirty.mark_dirty();
    }

    /// Called every half second. Ends expired mutes. While a broker is connected, also checks the conditions that
    /// become true just as time passes, such as a host that has stopped sending samples.
    pub fn on_tick(&mut self, now_ms: u64) {
        self.expire_mutes(now_ms);
        let Some(since_ms) = self.receiving_since_ms else { return };
        let transitions = self.parts.evaluator.tick(now_ms, since_ms);
        self.on_transitions(&transitions, now_ms);
    }

    /// Moves all stored times by `by_ms` after the clock of this host was set, so that durations stay the same.
    pub fn on_clock_jump(&mut self, by_ms: i64) {
        warn!(by_ms, "the system clock jumped: durations and timeouts are unaffected");
        self.parts.evaluator.on_clock_jump(by_ms);
        let since_ms = &mut self.receiving_since_ms;
        *since_ms = since_ms.map(|since_ms| since_ms.saturating_add_signed(by_ms));
        self.dirty.mark_dirty();
    }

    /// Sets the time at which the consumer became able to receive samples; `None` if no broker is connected. Rules that
    /// fire on missing samples do not count the time during which it was not.
    pub fn set_receiving_since(&mut self, since_ms: Option<u64>) {
        self.receiving_since_ms = since_ms;
    }

    /// Returns the status that this consumer reports about itself.
    #[must_use]
    pub fn status(&self) -> ConsumerStatus {
        let (hosts, containers) = self.parts.evaluator.monitored_counts();
        let notifiers = self.parts.notifiers.iter().map(|notifier| notifier.channel);
        ConsumerStatus {
            hosts,
            containers,
            rules: self.rules().len(),
            rule_names: self.rules().iter().take(NAMES_MAX).map(|rule| rule.name.clone()).collect(),
            rule_warnings: self.rule_warnings(),
            channels: std::iter::once(Channel::Console).chain(notifiers).collect(),
            runtime_rules: self.parts.state.runtime_rules.clone(),
            mutes: mute_statuses(&self.parts.state.mutes),
        }
    }

    /// Processes the report of a sending task about a message, for example that it was delivered.
    pub fn on_event(&mut self, event: DeliveryEvent, now_ms: u64) {
        self.dirty.mark_urgent();
        match event {
            DeliveryEvent::Accepted { id, sid } => {
                let mut notifications = self.parts.state.notifications.iter_mut();
                if let Some(notification) = notifications.find(|notification| notification.id == id)
                {
                    notification.sid = Some(sid);
                }
                self.publish_delivery(id, "sent", json!({}), now_ms);
            }
            DeliveryEvent::Delayed { id, reason } => self.on_delayed(id, &reason, now_ms),
            DeliveryEvent::Changed { id, alerts } => self.update_notification(id, alerts, now_ms),
            DeliveryEvent::Delivered { id, confirmed } => {
                self.in_flight.remove(&id);
                let pending = self
                    .parts
                    .state
                    .notifications
                    .iter()
                    .find(|notification| notification.id == id);
                // The status `sent` must not be reported twice. It was already reported if the notification has a
                // `sid`.
                if confirmed || pending.is_some_and(|notification| notification.sid.is_none()) {
                    let status = if confirmed { "delivered" } else { "sent" };
                    self.publish_delivery(id, status, json!({}), now_ms);
                }
                if let Some(notification) = self.parts.state.remove_notification(id) {
                    info!(
                        channel = notification.destination.channel().as_str(),
                        to = notification.destination.display_name(),
                        alerts = notification.alerts().count(),
                        rule = notification.alert.rule,
                        topic = notification.alert.topic,
                        "notification sent"
                    );
                }
            }
            DeliveryEvent::Failed { id, reason } => {
                self.in_flight.remove(&id);
                self.dead_letter(id, &reason, now_ms);
            }
        }
    }

    /// Called when the broker has replied to all alert records up to the sequence number `sequence`. Removes them from
    /// the queue of records to be stored.
    pub fn on_published(&mut self, sequence: u64) {
        let waiting = &mut self.parts.state.alert_events;
        while waiting.front().is_some_and(|first| first.sequence <= sequence) {
            waiting.pop_front();
        }
        if waiting.len() <= ALERT_EVENTS_MAX / 2 {
            self.evaluation = EvaluationState::Running;
        }
        // The state file is written `mark_dirty`, not at once. If the consumer crashes before that, it sends the alert
        // records again, but the broker stores each only once.
        self.dirty.mark_dirty();
    }

    /// Returns whether the consumer must pause evaluating samples, because too many alert records wait for a broker.
    /// The records cannot be dropped, because every change of an alert must be recorded. The pause loses no samples,
    /// because the broker keeps them.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.evaluation == EvaluationState::Paused
    }

    /// Returns whether a notification is due but has not yet been passed to the task that sends it.
    #[must_use]
    pub fn has_due(&self, now_ms: u64) -> bool {
        let is_queued = |id: &u64| !self.in_flight.contains(id);
        self.parts.state.notifications.iter().any(|n| n.due_ms <= now_ms && is_queued(&n.id))
    }

    /// Returns whether a response of a delivery service or of the broker is still outstanding.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        let has_work = !self.in_flight.is_empty() || !self.parts.state.alert_events.is_empty();
        has_work && self.role == LeaseRole::Active
    }

    /// Logs totals, such as the number of invalid payloads, when the consumer stops.
    pub fn log_totals(&self) {
        let invalid_payloads: u64 = self.invalid_payloads.values().sum();
        info!(
            repeats_skipped = self.duplicates,
            broken_payloads = invalid_payloads,
            pending = self.parts.state.notifications.len(),
            "consumer stopping"
        );
    }

    fn evaluate(&mut self, topic: &Topic, sample: &Sample, now_ms: u64) {
        match self.parts.evaluator.evaluate(topic, sample, now_ms) {
            EvalResult::NoRule => {}
            EvalResult::TooManyTopics => {
                if self.logged_warnings.insert(LoggedWarning::TooManyTopics) {
                    warn!(%topic, "too many topics: rules apply only to the topics seen so far");
                }
            }
            EvalResult::Changed(transitions) => {
                if self.units.get(topic).is_none_or(|unit| *unit != sample.unit) {
                    self.units.insert(topic.clone(), sample.unit.clone());
                }
                self.on_transitions(&transitions, now_ms);
            }
        }
        // If a related topic, such as another metric of this container, has fallen silent, its alerts end. The check is
        // skipped for a delayed sample: while the consumer catches up on stored records, a topic may seem
        // silent only because it lags behind.
        if !sample.delayed {
            let transitions = self.parts.evaluator.resolve_stale(topic, now_ms);
            self.on_transitions(&transitions, now_ms);
        }
    }

    fn on_transitions(&mut self, transitions: &[AlertTransition], now_ms: u64) {
        for transition in transitions {
            self.on_transition(transition, now_ms);
        }
    }

    fn unit(&self, topic: &Topic) -> &str {
        self.units.get(topic).map_or("", String::as_str)
    }

    fn expects_samples(&self, topic: &Topic) -> bool {
        topic.as_str().starts_with("metrics/") || self.parts.evaluator.matches(topic)
    }

    fn report_invalid_payload(&mut self, topic: &Topic, error: &SampleError) {
        if let Some(count) = self.invalid_payloads.get_mut(topic) {
            *count += 1;
        } else if self.invalid_payloads.len() < INVALID_TOPICS_MAX {
            self.invalid_payloads.insert(topic.clone(), 1);
            warn!(%topic, %error, "this topic has payloads that cannot be evaluated (logged once)");
        }
    }

    /// Logs a failure of the console once. The other channels continue to work.
    fn check_console_result(&mut self, result: io::Result<()>) {
        if let Err(error) = result
            && self.logged_warnings.insert(LoggedWarning::Console)
        {
            warn!(%error, "the console output cannot be written");
        }
    }
}
