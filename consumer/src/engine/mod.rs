//! The rule engine, which is the core of the consumer: processes records, keeps the state of alerts, and notifies
//! users.
//!
//! [`Engine`] coordinates three components, each with its own state:
//!
//! - The `AlertEvaluator` has the rules and the states of alerts. It turns samples into alert transitions.
//! - The `Dispatcher` records transitions as alert events, and tells each recipient what it does not know yet.
//! - The `Checkpointer` writes the state file, and decides which records may be acknowledged to the broker.
//!
//! The engine has one owner and no lock. It waits only for the disk and the console. The queues to the tasks that send
//! notifications and records are filled without waiting. Module `run` provides the events and the time.
//!
//! Module `alerts` defines the order in which changes are written to the state file and reported to users.

mod catch_up;
mod checkpointer;
pub(crate) mod checks;
mod dispatcher;
mod evaluator;
pub mod failover;
mod lag;
mod own_samples;
mod removals;
pub(crate) mod replies;

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use aklight_client::{BrokerInfo, Message};
use aklight_common::metrics::Metric;
use aklight_common::series::SeriesRecord;
use aklight_common::{Offset, PartitionId, PartitionOffsets, Pattern, Topic};
use aklight_notify::Destination;
use aklight_notify::console::Console;
use aklight_notify::sender::{DeliveryEvent, SendRequest};
use aklight_protocol::monitoring::topics::{ACTIONS, EVENTS_PREFIX, INFO_PREFIX, SAMPLES_PREFIX};
use aklight_protocol::monitoring::{ChannelError, ConsumerStatus, LeaseState};
use aklight_rules::container::{BROKERS, belongs_to_host};
use aklight_rules::container_names::ContainerUpdate;
use aklight_rules::evaluator::outage_replay::OutageReplay;
use aklight_rules::log_rule::LogEvaluation;
use aklight_rules::query::RuleEvaluation;
use aklight_rules::routing::ChannelRoute;
use aklight_rules::sample::{Sample, SampleError};
use aklight_rules::state_machine::AlertPhase;
use aklight_rules::{
    AlertTransition, Channel, Container, Rule, RuleEvaluator, RuleSet, TopicSubject,
};
use catch_up::CatchUpTracker;
use checkpointer::Checkpointer;
use dispatcher::Dispatcher;
use evaluator::AlertEvaluator;
use failover::PredecessorState;
use lag::LagTracker;
use removals::RecentRemovals;
use serde_json::json;
use tokio::sync::{Notify, mpsc};
use tracing::{info, warn};

use crate::alerts::actions::ActionError;
use crate::alerts::notification_log::AlertKey;
use crate::alerts::{AlertAction, AlertEvent, ConsumerState, StateFile};
use crate::status::{NAMES_MAX, silence_statuses};

/// The smallest jump of the system clock, in milliseconds, that is treated as a step. Normal drift and its correction
/// stay below one second between two checks. Smaller jumps can be ignored, because hardly any rule uses such a short
/// duration.
pub(crate) const CLOCK_JUMP_MS_MIN: u64 = 1_000;

/// How often the states of brokers and checks are sampled. This is also the progress of a consumer without a lease, so it is
/// as frequent as a renewal.
pub(crate) const BROKER_POLL_INTERVAL: Duration = Duration::from_secs(4);

/// How often the engine finds out who must be notified while no alert changes.
pub(crate) const COMMIT_INTERVAL: Duration = Duration::from_secs(5);

/// The state, the settings and the outputs of the rule engine.
pub struct EngineParts {
    /// The rules, the inhibition rules and the quiet hours.
    pub rules: RuleSet,
    /// The state that the consumer keeps between runs.
    pub state: ConsumerState,
    /// The file that the state is written to; `None` if the consumer keeps no state.
    pub store: Option<StateFile>,
    /// The console output.
    pub console: Console,
    /// How long an alert waits to be grouped with other alerts for the same destination, in milliseconds.
    pub group_wait_ms: u64,
    /// The channels that are configured.
    pub notifiers: Vec<NotifierHandle>,
    /// The queue to the task that stores alert events at the broker. It has capacity for `ALERT_EVENTS_MAX` records.
    pub alert_events: mpsc::Sender<AlertEvent>,
}

/// A handle to the sender task of a notification channel, with its recipients.
#[derive(Clone)]
pub struct NotifierHandle {
    /// The channel's name and type, and the alerts that it selects.
    pub route: ChannelRoute,
    /// Whether it is an Alertmanager, which gets each firing alert every minute.
    pub is_forwarding: bool,
    /// The URL of a stored webhook, and otherwise empty. When it changes, the firing alerts are sent again.
    pub url: String,
    /// The recipients. Each gets a notification of its own.
    pub destinations: Vec<Destination>,
    /// The queue to the sender task. It has capacity for `NOTIFICATIONS_MAX` notifications.
    pub requests: mpsc::Sender<SendRequest>,
    /// See [`NotificationSender::retry_signal`](aklight_notify::sender::NotificationSender::retry_signal).
    pub retry_signal: Arc<Notify>,
}

/// A processed record that may be acknowledged to the broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessedRecord {
    /// The record's topic.
    pub topic: Topic,
    /// The record's offset.
    pub offset: Offset,
    /// The record's partition.
    pub partition: PartitionId,
}

/// A partition in which the broker would resend records that this consumer has already processed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LaggingPartition {
    /// The id of the partition.
    pub partition: PartitionId,
    /// The offset at which the broker will start.
    pub position: Offset,
    /// The first offset that is not processed.
    pub next: Offset,
}

/// The rule engine: processes records, keeps the state of alerts, and notifies users.
pub struct Engine {
    evaluator: AlertEvaluator,
    dispatcher: Dispatcher,
    checkpointer: Checkpointer,
    catch_up: CatchUpTracker,
    lag: LagTracker,
    removals: RecentRemovals,
}

impl Engine {
    /// Creates the rule engine from the state of the last run. Nobody is notified before [`Self::activate`] is called.
    #[must_use]
    pub fn new(parts: EngineParts, now_ms: u64) -> Self {
        let EngineParts {
            mut state,
            rules,
            group_wait_ms,
            ..
        } = parts;
        let outputs = dispatcher::DispatcherOutputs {
            console: parts.console,
            notifiers: parts.notifiers,
            alert_events: parts.alert_events,
        };
        let mut engine = Self {
            evaluator: AlertEvaluator::new(RuleEvaluator::new(rules.list), &mut state, now_ms),
            dispatcher: Dispatcher::new(outputs, group_wait_ms, &mut state),
            checkpointer: Checkpointer::new(parts.store, state),
            catch_up: CatchUpTracker::default(),
            lag: LagTracker::default(),
            removals: RecentRemovals::default(),
        };

        engine.dispatcher.silences.quiet_hours = rules.quiet_hours;
        engine.dispatcher.inhibit_rules = rules.inhibitions;

        // If a stored time is in the future, it was written while the clock was ahead. All stored times are moved back,
        // so that the newest of them is the current time.
        let ahead_ms = engine.evaluator.rules.newest_ms().saturating_sub(now_ms);
        if ahead_ms >= CLOCK_JUMP_MS_MIN {
            engine.on_clock_jump(i64::try_from(ahead_ms).map_or(i64::MIN, |ms| -ms));
        }
        engine
    }

    /// Starts to send notifications. Call it when no other consumer with the same id is active. Further calls do nothing.
    pub fn activate(&mut self, now_ms: u64) {
        if self.dispatcher.activate() {
            // The rules may have changed since the last run.
            self.dispatcher.relabel(&self.evaluator, "", now_ms);
            self.dispatcher.mark_urgent();
        }
    }

    /// Stops sending notifications, because another consumer with the same id is active.
    pub(crate) const fn deactivate(&mut self) {
        self.dispatcher.deactivate();
    }

    /// Takes over from another consumer with the same id: see module [`failover`].
    pub fn take_over(&mut self, predecessor: &PredecessorState, now_ms: u64) {
        self.evaluator.rules.clear_states();
        self.dispatcher.drop_outdated(predecessor);
        self.checkpointer.clear_offsets();
        self.evaluator.job_failures.take_over(predecessor);

        // Silences are applied before the descriptions of containers, so that a rename extends them to the new name.
        for silence in predecessor.silences() {
            self.dispatcher.silences.add(silence, now_ms);
        }
        for message in &predecessor.actions {
            if let Ok(action @ (AlertAction::Silence(_) | AlertAction::Unsilence(_))) =
                AlertAction::parse(&message.payload, None)
            {
                self.apply_action(action, now_ms);
            }
        }

        for (container, info) in predecessor.containers() {
            self.on_info(container, &info, now_ms);
        }
        let intervals = predecessor.sample_intervals();
        for (topic, interval_ms) in &intervals {
            self.evaluator.rules.mark_seen(topic, *interval_ms, now_ms);
        }

        let records = predecessor.alert_records(self.dispatcher.consumer());
        let removed_containers = predecessor.removed_containers();
        for (topic, record) in &records {
            let interval_ms = intervals.get(topic).copied().unwrap_or_default();
            let mut state = record.instance_state(interval_ms, now_ms);
            // No sample ends the alert of a removed container, and that of its exit may not have been notified yet.
            if let Some(TopicSubject::Sample(container, metric)) = TopicSubject::from_topic(topic)
                && removed_containers.contains(&container)
                && state.phase != AlertPhase::Ok
            {
                state.removed_ms = now_ms;
                if Metric::from_name(metric) == Some(Metric::State) {
                    state.exited_ms = now_ms;
                }
            }
            self.evaluator.rules.restore(&record.rule, topic, state);
        }

        let firing = records
            .iter()
            .filter(|(_, record)| record.is_firing())
            .count();
        self.dispatcher.restore(predecessor, &records, now_ms);
        self.dispatcher.relabel(&self.evaluator, "", now_ms);
        info!(firing, "took over from another consumer with this id");
        // From now on, the lease records no longer repeat the predecessor's status.
        self.checkpoint(now_ms);
    }

    /// Processes a record, unless it was processed before.
    pub fn on_message(&mut self, message: &Message, now_ms: u64) {
        let Message {
            topic,
            offset,
            partition,
            payload,
            ..
        } = message;
        if !self.checkpointer.mark_processed(topic, *partition, *offset) {
            return;
        }

        let delayed = self.catch_up.on_record(*partition, *offset);
        self.dispatcher
            .print(|console| console.print_record(message));
        if let Some(record) = self.evaluator.series.parse_record(topic, payload) {
            self.on_series_record(topic, &record, delayed, now_ms);
            if !self.evaluator.series.has_source_rule(topic) {
                return;
            }
        }

        let mut sample = Sample::from_record(topic, payload);
        if let Ok(sample) = &mut sample {
            sample.delayed |= delayed;
        }
        self.evaluator
            .context
            .record_error(topic, sample.as_ref().ok());

        match (sample, TopicSubject::from_topic(topic)) {
            _ if topic.as_str() == ACTIONS => self.on_action(payload, delayed, now_ms),
            (Ok(sample), Some(TopicSubject::Info(container))) => {
                self.removals.on_info(message, &sample);
                self.on_info(container, &sample, now_ms)
            }
            (Ok(sample), Some(TopicSubject::Host(producer))) => {
                self.removals.on_info(message, &sample);
                if sample.value == 0.0 {
                    self.remove_host(producer, now_ms);
                }
            }
            (Ok(sample), Some(TopicSubject::Consumer(_)))
                if sample.text("state") == Some(LeaseState::Forgotten.as_str()) =>
            {
                let transitions = self.evaluator.rules.remove_consumer(topic, now_ms);
                self.on_transitions(&transitions, now_ms);
            }
            (Ok(sample), Some(TopicSubject::Event(container))) => {
                self.evaluator
                    .context
                    .record_event(container, &sample, now_ms);
            }
            (Ok(sample), subject) => {
                let is_removed = self.removals.precedes_removal(message, &sample);
                if is_removed && sample.delayed || !self.evaluator.admit(topic, subject, &sample) {
                    return;
                }

                self.evaluate(topic, &sample, now_ms);
                // The result is the same as if the sample had arrived before the removal.
                if is_removed
                    && let Some(TopicSubject::Sample(container, _)) =
                        TopicSubject::from_topic(topic)
                {
                    let transitions = self.evaluator.remove_container(&container, now_ms);
                    self.on_transitions(&transitions, now_ms);
                }
            }
            (Err(error), _) => self.on_sample_error(topic, &error, now_ms),
        }
    }

    fn on_sample_error(&mut self, topic: &Topic, error: &SampleError, now_ms: u64) {
        if matches!(error, SampleError::Stale) {
            let transitions = self.evaluator.mark_stale(topic, now_ms);
            self.on_transitions(&transitions, now_ms);
        } else {
            self.evaluator.on_invalid_sample(topic, error);
        }
    }

    /// Processes the result of a PromQL rule.
    pub fn on_evaluation(&mut self, evaluation: &RuleEvaluation, now_ms: u64) {
        let transitions = self.evaluator.apply_evaluation(evaluation, now_ms);
        self.on_transitions(&transitions, now_ms);
    }

    /// Processes the evaluations of a rule for the time of an outage.
    pub fn on_replay(&mut self, replay: OutageReplay, now_ms: u64) {
        let transitions = self.evaluator.rules.apply_replay(replay, now_ms);
        self.on_transitions(&transitions, now_ms);
    }

    /// Returns the log rules, including those of labels.
    pub fn log_rules(&self) -> impl Iterator<Item = &Arc<Rule>> {
        self.evaluator.rules.log_rules()
    }

    /// Processes an evaluation of a log rule.
    pub fn on_line_counts(&mut self, rule: &Rule, evaluation: &LogEvaluation, now_ms: u64) {
        self.evaluator.context.record_lines(rule, evaluation);
        let transitions = self
            .evaluator
            .rules
            .apply_line_counts(rule, evaluation, now_ms);
        self.on_transitions(&transitions, now_ms);
    }

    /// Returns about when the last sample was evaluated, or `None` if that is not known.
    pub(crate) fn last_evaluation_ms(&self) -> Option<u64> {
        Some(self.evaluator.rules.newest_ms()).filter(|ms| *ms > 0)
    }

    /// Limits the series that rules evaluate to those whose own topic or whose source's topic matches a pattern.
    pub(crate) fn set_series_scope(&mut self, patterns: Vec<Pattern>) {
        self.evaluator.series.scope = patterns;
    }

    /// Evaluates the rules for all brokers of the cluster, and ends the alerts of brokers that were removed from it.
    /// The state of each broker is a sample of the topic `cluster/brokers/{id}`, which is not stored.
    pub(crate) fn on_brokers(&mut self, brokers: &[BrokerInfo], now_ms: u64) {
        let mut members = Vec::new();
        for BrokerInfo { id, state, .. } in brokers {
            let payload = json!({
                "value": u8::from(state == "alive"),
                "state": state,
                "interval_ms": BROKER_POLL_INTERVAL.as_secs() * 1000,
            });
            let sample = Sample::parse(payload.to_string().as_bytes());
            if let (Ok(topic), Ok(sample)) = (Topic::new(&format!("{BROKERS}{id}")), sample) {
                self.evaluate(&topic, &sample, now_ms);
                members.push(topic);
            }
        }
        let transitions = self.evaluator.rules.retain_topics(
            BROKERS,
            &members,
            "it was removed from the cluster",
            now_ms,
        );
        self.on_transitions(&transitions, now_ms);
    }

    /// Called every half second. Removes expired silences. While a broker is connected, also checks the conditions that
    /// become true just as time passes, such as a host that has stopped sending samples.
    pub fn on_tick(&mut self, now_ms: u64) {
        if self.dispatcher.silences.remove_ended(now_ms) {
            self.checkpointer.mark_dirty();
        }
        let transitions = self.evaluator.tick(now_ms);
        self.on_transitions(&transitions, now_ms);
    }

    /// Moves all stored times by `by_ms` after the system clock has jumped, so that durations stay the same.
    pub fn on_clock_jump(&mut self, by_ms: i64) {
        warn!(
            by_ms,
            "the system clock jumped: durations and timeouts are unaffected"
        );
        self.evaluator.on_clock_jump(by_ms);
        self.dispatcher.on_clock_jump(by_ms);
        self.checkpointer.mark_dirty();
    }

    /// Processes a delivery event of a sender task.
    pub fn on_delivery_event(&mut self, event: DeliveryEvent, now_ms: u64) {
        self.dispatcher
            .on_delivery_event(&self.evaluator, event, now_ms);
    }

    /// Called when the broker has replied to all alert events up to the sequence number `sequence`.
    pub fn on_published(&mut self, sequence: u64) {
        self.dispatcher.events.on_published(sequence);
        // This is not urgent. After a crash, the alert events are resent, but the broker stores each only once.
        self.checkpointer.mark_dirty();
    }

    /// Finds out who must be notified, and writes the state file if the state has changed. Then sends the due
    /// notifications, and the alert events to the broker. Returns the processed records that may now be acknowledged to the broker.
    pub fn commit(&mut self, now_ms: u64) -> Vec<ProcessedRecord> {
        self.reconcile(now_ms);
        self.write_and_dispatch(now_ms)
    }

    /// Like [`Self::commit`], for the call at each `COMMIT_INTERVAL`. It postpones a write for which nobody waits.
    pub fn commit_if_due(&mut self, now_ms: u64) -> Vec<ProcessedRecord> {
        self.reconcile(now_ms);
        let is_awaited = self.is_urgent() || self.has_due(now_ms);
        if is_awaited || self.checkpointer.on_interval(self.dispatcher.is_dirty()) {
            return self.write_and_dispatch(now_ms);
        }

        self.dispatcher.dispatch(now_ms);
        Vec::new()
    }

    fn reconcile(&mut self, now_ms: u64) {
        if self.dispatcher.is_active() && self.catch_up.is_caught_up() {
            self.dispatcher.reconcile(&self.evaluator, now_ms);
            if self.evaluate_channels(now_ms) {
                self.dispatcher.reconcile(&self.evaluator, now_ms);
            }
        }
    }

    fn write_and_dispatch(&mut self, now_ms: u64) -> Vec<ProcessedRecord> {
        self.checkpoint(now_ms);
        self.dispatcher.dispatch(now_ms);
        // Notifications that were just printed on the console must no longer be listed as unsent.
        if self.is_urgent() {
            self.checkpoint(now_ms);
        }

        let events = &self.dispatcher.events;
        self.checkpointer
            .commit(events.next_sequence(), events.first_sequence())
    }

    /// Returns the incoming records that may now be acknowledged. A record may be acknowledged once it is processed and
    /// the broker has stored all alerts that it caused.
    pub(crate) fn take_ackable(&mut self) -> Vec<ProcessedRecord> {
        self.checkpointer
            .take_ackable(self.dispatcher.events.first_sequence())
    }

    /// Returns the last processed record of a partition, which can then be acknowledged. Returns `None` until the state
    /// file is written and the broker has stored all alert events. This ensures that a record is acknowledged only when
    /// the results of processing it would survive the loss of this host.
    pub(crate) fn last_processed(&self, partition: PartitionId) -> Option<ProcessedRecord> {
        let is_pending = self.dispatcher.is_dirty() || !self.dispatcher.events.is_empty();
        if is_pending {
            None
        } else {
            self.checkpointer.last_processed(partition)
        }
    }

    /// Returns the partitions in which the broker would resend records that this consumer has already processed.
    /// `positions` holds the offset at which the broker will start in each partition, unless that is 0.
    #[must_use]
    pub fn lagging_partitions(&self, positions: &[(PartitionId, Offset)]) -> Vec<LaggingPartition> {
        let positions: PartitionOffsets = positions.iter().copied().collect();
        self.checkpointer
            .next_offsets()
            .iter()
            .map(|(id, next)| LaggingPartition {
                partition: *id,
                position: positions.get(*id),
                next: *next,
            })
            .filter(|lagging| lagging.position < lagging.next)
            .collect()
    }

    /// Sets the read position of a partition to `position`. It is called when the partition's log ends
    /// before the last processed offset, which shows that the log was replaced.
    pub(crate) fn reset_partition(&mut self, partition: PartitionId, position: Offset) {
        self.checkpointer.reset_partition(partition, position);
    }

    /// Sets the backlog: the records that were already stored when the consumer connected. `end_offsets` holds the
    /// backlog's end offset in each partition. Notifications wait until the whole backlog is read.
    pub fn set_backlog(&mut self, end_offsets: &[(PartitionId, Offset)]) {
        self.catch_up = CatchUpTracker::new(end_offsets);
    }

    /// Defers notifications until the backlog is read, because the backlog may change their content.
    pub fn await_backlog(&mut self) {
        self.catch_up = CatchUpTracker::awaiting_end_offsets();
    }

    /// Checks whether the backlog has been read. Called every half second, even on a standby consumer.
    pub(crate) fn tick_backlog(&mut self) {
        self.catch_up.tick();
    }

    /// Sets the time at which the consumer became able to receive samples; `None` if no broker is connected. Rules that
    /// fire on missing samples do not count the time during which it was not.
    pub fn set_receiving_since(&mut self, since_ms: Option<u64>) {
        self.evaluator.receiving_since_ms = since_ms;
    }

    /// The rules that are in effect.
    #[must_use]
    pub fn rules(&self) -> &[Arc<Rule>] {
        self.evaluator.rules.rules()
    }

    /// Returns the patterns of the rules, except those that the consumer's key is known not to cover.
    pub(crate) fn readable_patterns(&self) -> impl Iterator<Item = Pattern> {
        self.evaluator.readable_patterns()
    }

    /// Returns the metrics of containers for which labels have defined a rule.
    pub(crate) const fn label_metrics(&self) -> &BTreeSet<Metric> {
        self.evaluator.rules.label_metrics()
    }

    /// Returns the number of topics that have a state. [`Self::status`] reads them all.
    pub(crate) fn topic_count(&self) -> usize {
        self.evaluator.rules.topic_count()
    }

    /// Whether the silences or the errors of channels differ from those in a status.
    pub(crate) fn has_changed_since(&self, status: &ConsumerStatus) -> bool {
        status.silences != silence_statuses(self.dispatcher.silences.user_silences())
            || status.channel_errors != self.dispatcher.channel_errors()
    }

    /// Returns the topic patterns of the rules that fire when samples are missing. Rules that are defined in
    /// the labels of containers are not included.
    pub(crate) fn absence_patterns(&self) -> Vec<Pattern> {
        let absence_rules = self.rules().iter().filter(|rule| rule.is_absence());
        absence_rules.map(|rule| rule.pattern.clone()).collect()
    }

    /// Marks the topics of a rule as forbidden to the consumer's key. This lasts until the rules change.
    pub(crate) fn mark_forbidden(&mut self, pattern: Pattern) {
        self.evaluator.mark_forbidden(pattern);
    }

    /// Replaces the rules, the inhibition rules and the quiet hours.
    pub fn replace_rules(&mut self, rules: RuleSet, now_ms: u64) {
        self.dispatcher.silences.quiet_hours = rules.quiet_hours;
        self.dispatcher.inhibit_rules = rules.inhibitions;
        self.evaluator.replace_rules(rules.list);
        self.dispatcher.relabel(&self.evaluator, "", now_ms);
        self.dispatcher.mark_urgent();
    }

    /// Replaces the channels. The sender task of a channel that is no longer among them must have ended.
    pub fn replace_notifiers(&mut self, notifiers: Vec<NotifierHandle>) {
        self.dispatcher.replace_notifiers(notifiers);
    }

    /// Sets the stored channels that cannot be used at all, which count as failing.
    pub fn set_unusable_channels(&mut self, errors: Vec<ChannelError>) {
        self.dispatcher.unusable_channels = errors;
    }

    /// Returns the status that this consumer reports about itself.
    #[must_use]
    pub fn status(&self) -> ConsumerStatus {
        let monitored = self.evaluator.rules.monitored_counts();
        let routes = self.dispatcher.routes();
        let names = routes.iter().map(|route| route.name.as_str());
        ConsumerStatus {
            hosts: monitored.hosts,
            containers: monitored.containers,
            rules: self.rules().len(),
            rule_names: self
                .rules()
                .iter()
                .take(NAMES_MAX)
                .map(|rule| rule.name.clone())
                .collect(),
            rule_warnings: self.evaluator.rule_warnings(&routes),
            channels: [Channel::Console.as_str()]
                .into_iter()
                .chain(names)
                .map(str::to_owned)
                .collect(),
            channel_errors: self.dispatcher.channel_errors(),
            silences: silence_statuses(self.dispatcher.silences.user_silences()),
            rules_version: 0,
            takeovers: 0,
        }
    }

    /// Returns whether there are channels, and all of them fail.
    #[must_use]
    pub fn is_undeliverable(&self) -> bool {
        self.dispatcher.is_undeliverable()
    }

    /// Returns whether there is a change that users must be notified of without delay.
    #[must_use]
    pub fn is_urgent(&self) -> bool {
        self.dispatcher.is_urgent()
    }

    /// Returns whether the consumer must pause evaluating samples, because too many alert events wait for a broker. The
    /// records cannot be dropped, because every change of an alert must be recorded. The pause loses no samples,
    /// because the broker keeps them.
    pub(crate) fn is_full(&self) -> bool {
        self.dispatcher.events.is_full()
    }

    /// Returns whether a notification is due but has not yet been passed to the sender task.
    #[must_use]
    pub fn has_due(&self, now_ms: u64) -> bool {
        self.dispatcher.has_due(now_ms)
    }

    /// Returns whether a response of a delivery service or of the broker is still outstanding.
    pub(crate) fn is_busy(&self) -> bool {
        self.dispatcher.is_busy()
    }

    /// Logs totals, such as the number of invalid payloads, when the consumer stops.
    pub(crate) fn log_totals(&self) {
        info!(
            duplicates_skipped = self.checkpointer.duplicates(),
            invalid_payloads = self.evaluator.invalid_payloads(),
            pending = self.dispatcher.pending_count(),
            "consumer stopping"
        );
    }

    fn evaluate(&mut self, topic: &Topic, sample: &Sample, now_ms: u64) {
        let transitions = self.evaluator.evaluate(topic, sample, now_ms);
        self.on_transitions(&transitions, now_ms);
        // If a related topic, such as another metric of this container, has become stale, its alerts end. The check is
        // skipped for a delayed sample: while the consumer catches up on stored records, a topic may seem stale only
        // because of consumer lag.
        if !sample.delayed {
            let transitions = self.evaluator.rules.resolve_stale(topic, now_ms);
            self.on_transitions(&transitions, now_ms);
        }
    }

    fn on_transitions(&mut self, transitions: &[AlertTransition], now_ms: u64) {
        for transition in transitions {
            self.dispatcher
                .on_transition(&self.evaluator, transition, now_ms);
        }
    }

    /// Handles the record of a user's action. `delayed` is true if it was stored while no consumer was running.
    fn on_action(&mut self, payload: &[u8], delayed: bool, now_ms: u64) {
        match AlertAction::parse(payload, (!delayed).then_some(now_ms)) {
            Err(error) => {
                warn!(%error, "a record of {ACTIONS} is ignored");
                // The user expects the rule to alert, so the status must say that it does not.
                if error == ActionError::RuleAction {
                    self.evaluator.has_refused_rule_action = true;
                }
            }
            // The user is no longer waiting for the test notification.
            Ok(AlertAction::Test { .. }) if delayed => {}
            Ok(action) => self.apply_action(action, now_ms),
        }
    }

    fn apply_action(&mut self, action: AlertAction, now_ms: u64) {
        match action {
            AlertAction::Silence(silence) => {
                self.dispatcher.silences.add(silence, now_ms);
            }
            AlertAction::Unsilence(silence) => self.dispatcher.silences.remove(&silence),
            AlertAction::Acknowledge { selection, by } => {
                let selected = self
                    .dispatcher
                    .firing()
                    .filter(|alert| selection.covers(alert));
                let keys: Vec<_> = selected.map(AlertKey::of).collect();
                for key in &keys {
                    self.dispatcher
                        .acknowledge(&self.evaluator, key, &by, now_ms);
                }
            }
            AlertAction::Retry => self.dispatcher.retry_all(),
            AlertAction::Test { by, channel } => {
                self.dispatcher
                    .test_channels(&by, channel.as_deref(), now_ms)
            }
        }
        self.dispatcher.mark_urgent();
    }

    /// Evaluates the rules for each series of a record of the topic `source`.
    fn on_series_record(
        &mut self,
        source: &Topic,
        record: &SeriesRecord,
        delayed: bool,
        now_ms: u64,
    ) {
        if record.header.imported {
            return;
        }

        let mut evaluated = HashSet::new();
        for (field, value) in record.samples() {
            let Some(value) = value else { continue };
            let Some((topic, samples)) = self.evaluator.series.expand(source, record, field, value)
            else {
                continue;
            };

            // A series has one value at a time. Each further one could cause an alert event for a few bytes.
            if !evaluated.insert(topic.clone()) {
                continue;
            }

            for mut sample in samples {
                self.evaluator
                    .context
                    .record_error(&topic, sample.as_ref().ok());
                match &mut sample {
                    Ok(sample) => {
                        sample.delayed |= delayed;
                        self.evaluate(&topic, sample, now_ms);
                    }
                    Err(error) => self.on_sample_error(&topic, error, now_ms),
                }
            }
        }
    }

    /// Handles a record that describes a container (`info/docker/…`). The record either holds the container's labels,
    /// which may define rules, or indicates that the container was removed or renamed. The alerts of a renamed
    /// container continue under the new name, with their silences and acknowledgements, and without a notification.
    fn on_info(&mut self, container: Container, info: &Sample, now_ms: u64) {
        match self.evaluator.names.on_info(&container, info) {
            ContainerUpdate::Removed => {
                let transitions = self.evaluator.remove_container(&container, now_ms);
                let others =
                    [INFO_PREFIX, EVENTS_PREFIX].map(|prefix| format!("{prefix}{container}"));
                self.remove_topics(&container.topic_of(""), |topic| {
                    container.owns(topic) || others.iter().any(|other| other == topic.as_str())
                });
                self.on_transitions(&transitions, now_ms);
            }
            ContainerUpdate::Renamed(from, to) => {
                let transitions = self.evaluator.rename(&from, &to, now_ms);
                self.dispatcher.rename(&self.evaluator, &from, &to, now_ms);
                self.on_transitions(&transitions, now_ms);
            }
            ContainerUpdate::Present => {}
        }
        if info.value != 0.0 {
            let prefix = container.topic_of("");
            let transitions = self.evaluator.set_labels(container, info, now_ms);
            self.on_transitions(&transitions, now_ms);
            self.dispatcher.relabel(&self.evaluator, &prefix, now_ms);
        }
    }

    fn remove_host(&mut self, producer: &str, now_ms: u64) {
        let transitions = self.evaluator.remove_host(producer, now_ms);
        self.on_transitions(&transitions, now_ms);
        let prefix = format!("{SAMPLES_PREFIX}{producer}/");
        self.remove_topics(&prefix, |topic| belongs_to_host(topic, producer));
    }

    /// Forgets topics that get no more records. Those with samples begin with `prefix`.
    fn remove_topics(&mut self, prefix: &str, is_removed: impl Fn(&Topic) -> bool) {
        self.evaluator.remove_units(prefix, &is_removed);
        self.checkpointer.remove_topics(&is_removed);
    }

    /// Writes the state file if there are unwritten changes.
    fn checkpoint(&mut self, now_ms: u64) {
        if self.dispatcher.take_dirty() {
            self.checkpointer.mark_dirty();
        }
        self.checkpointer.write_if_dirty(now_ms, |state| {
            self.evaluator.save(state);
            self.dispatcher.save(state);
        });
    }
}
