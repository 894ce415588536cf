//! The state machine of an alert instance (a rule and a topic): ok → pending → firing → ok.
//!
//! ```text
//! ok      ─▶ pending   `fire` holds, and the rule has `for`
//! ok      ─▶ firing    `fire` holds, and the rule has no `for`
//! pending ─▶ ok        `fire` no longer holds
//! pending ─▶ firing    `fire` has held for the time `for`
//! firing  ─▶ ok        `clear` holds
//! ```
//!
//! `fire`, `for` and `clear` are keys of the rule. While neither `fire` nor `clear` holds, an alert keeps firing
//! (hysteresis). A rule with the key `absent` fires when samples are missing, and the next sample resolves its alert.
//!
//! The functions do no I/O. They take a state, a sample (or none, if only time has passed) and the time, and return the
//! new state and at most one [`StateChange`]. If a rule has `clear_for`, an alert resolves only when `clear` has held
//! for that time. If such a rule fires again soon afterwards, the second alert resolves later: `clear` must hold twice
//! as long as it held between the two failures. So if a problem returns every hour, the second alert keeps firing
//! between the failures, and users are not notified every hour.
//!
//! # Clocks
//!
//! The clock of a source (the host that measures) may be wrong by minutes or years, and may be changed at any time. So
//! that clock is used only for the time between two samples of the same source: how long a threshold held, and how much
//! a counter increased within a window. As a result, a backlog that is read in one second is evaluated as if its
//! samples had arrived in real time. Absence, and all times in notifications, are measured by the consumer's clock.
//!
//! A source marks a sample as late if it could not send the sample when it was measured. A late sample changes the
//! state, and sets [`AlertInstanceState::late`]: the samples after it may change the state back at once.
//!
//! # Sampling intervals
//!
//! A sample contains the interval at which it is measured (`interval_ms`). No rule reports missing samples before
//! three intervals have passed, even if the rule specifies a shorter time. If two samples are at most three intervals
//! apart and both meet a condition, the condition counts as true for the whole time between them.
//!
//! A source that states no interval is *irregular*: it may report rarely, or only when its value changes. Its value
//! holds until its next sample, however long that takes. So time alone can complete `for` and `clear_for` of a state
//! (`==`, `!=`), and moves the window of `increase`. A threshold still needs a second sample, so that one outlier of a
//! rare sensor does not fire a rule with `for`.
//!
//! Invariant: a rule fires only when the value has been beyond the limit in all samples for at least `for`.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::condition::{CounterIncrease, FieldValue, ValueCondition, WindowFunction, WindowMean};
use crate::container::CHECKS;
use crate::log_rule::LogCondition;
use crate::query::{AlertDetails, RuleEvaluation};
use crate::sample::Sample;
use crate::{Condition, Rule};

/// The maximum time, in milliseconds, by which samples may arrive out of order. A busy broker may store a later sample
/// first. If a sample is older than the previous one by more than this limit, the consumer assumes that the clock of
/// the source host was set back.
const REORDER_MS_MAX: u64 = 5_000;

/// If a rule fires again within this many milliseconds after its alert ended, the new alert is treated as a recurrence
/// of the same problem.
const RECURRENCE_WINDOW_MS: u64 = 12 * 3_600_000;

/// The longest time for which the alert of a check waits for a recurrence, in milliseconds. Users want to know of each
/// outage of a site, and while the alert fires, a new one notifies nobody.
const CHECK_RECURRENCE_CLEAR_MS_MAX: u64 = 600_000;

/// If the topic of a firing alert receives no sample for this long, the alert has no data.
const STALENESS_MS: u64 = 120_000;

/// The number of sampling intervals that must pass without a sample before a rule can report missing
/// samples. This tolerates one lost sample followed by one late sample.
const MISSED_INTERVALS_MIN: u64 = 3;

/// If two consecutive samples meet a rule's condition and are at most this many milliseconds apart, the condition is
/// assumed to hold between them too. A longer gap interrupts the condition, because the values within it are unknown. A
/// minute is usually enough, because samples are much closer together. The allowed gap is raised to the rule's duration
/// `for`, or to `MISSED_INTERVALS_MIN` sampling intervals, if either is longer.
const GAP_MS_MAX: u64 = 60_000;

/// The cap on a sample's timestamp, which comes from the payload and may have any value. Adding a duration to it
/// cannot overflow.
const SAMPLE_TIME_MS_MAX: u64 = u64::MAX / 4;

/// Whether a rule fires for a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", tag = "phase")]
pub enum AlertPhase {
    /// There is no problem.
    #[default]
    Ok,
    /// The value is beyond the limit, but not yet for long enough.
    Pending {
        /// The time of the first sample beyond the limit, by the clock of the host that measured it.
        since_ms: u64,
    },
    /// The rule is firing.
    Firing {
        /// When the problem began, by the consumer's clock.
        since_ms: u64,
    },
}

/// The state of an alert instance. Times are Unix milliseconds, by the clock of the source or of the consumer.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct AlertInstanceState {
    /// Whether the rule fires for the topic.
    #[serde(flatten)]
    pub phase: AlertPhase,
    /// Whether the newest sample was late.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub late: bool,
    /// The time of the newest sample, by the clock of the host that measured it.
    pub sample_ms: u64,
    /// When the last sample arrived, by the consumer's clock.
    pub last_seen_ms: u64,
    /// For how long the consumer could have received a sample since then, up to `checked_ms`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub absent_ms: u64,
    /// When `absent_ms` was last increased, by the consumer's clock.
    #[serde(skip)]
    pub checked_ms: u64,
    /// The time between two samples of the topic, as the samples themselves say, or 0 if it is not known.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub interval_ms: u64,
    /// Whether the source's interval is unknown. The value of a sample then holds until the next sample.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub irregular: bool,
    /// The number of consecutive samples that lacked the rule's field.
    #[serde(skip)]
    pub skipped: u32,
    /// Counts the samples of a related topic, such as the container's `state`. Each sample of this topic resets the
    /// count, so a high count suggests that this topic is no longer measured. For a PromQL rule, it counts the results
    /// since the last one with this series.
    #[serde(skip)]
    pub missed: u32,
    /// The value that the rule compared last. This is the value of the newest sample, unless the rule compares an
    /// increase or a mean.
    pub value: f64,
    /// The time since which all samples have met the `clear` condition, or 0 if the last sample did not meet it. The
    /// time is by the clock of the source host. The alert ends when the condition has held for long enough.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub clear_since_ms: u64,
    /// The time since which `clear` had held when the last alert ended, by the clock of the host that measured it. It
    /// is 0 if there was no alert or if the last alert ended long ago. Only rules with `clear_for` use this time.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub ended_ms: u64,
    /// The minimum time for which the rule's `clear` condition must hold to end the current alert. This is set only if
    /// the alert fired soon after the previous alert had ended.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub recurrence_clear_ms: u64,
    /// When the topic's container was removed, by the consumer's clock, or 0 if it exists.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub removed_ms: u64,
    /// When the consumer has learned of an exit that must be notified even if the container is removed at once, or 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub exited_ms: u64,
    /// The increase of the counter, for rules that compare increase.
    #[serde(default, skip_serializing_if = "CounterIncrease::is_empty")]
    pub increase: CounterIncrease,
    /// The mean, for rules that compare a mean. It is not stored, so it is computed anew after a restart.
    #[serde(skip)]
    pub mean: WindowMean,
    /// For a PromQL rule, the labels and annotations from the last result with this series.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub details: Option<Arc<AlertDetails>>,
    /// The time of the sample or the evaluation that has last resolved the alert, or 0.
    #[serde(skip)]
    pub resolved_ms: u64,
}

impl AlertInstanceState {
    /// Returns what is needed of the state after a restart. Of a counter that has not increased, that is only its
    /// value. Every container has such a state, which would otherwise change with each sample.
    #[must_use]
    pub fn to_saved(&self, rule: &Rule) -> Self {
        let is_quiet = self.phase == AlertPhase::Ok && self.ended_ms == 0 && self.removed_ms == 0;
        if !is_quiet || self.irregular || rule.is_absence() || self.increase.has_steps() {
            return self.clone();
        }
        Self {
            interval_ms: self.interval_ms,
            increase: self.increase.clone(),
            ..Self::default()
        }
    }

    /// Shifts the timestamps that were taken from the consumer's clock, after that clock has jumped by `by_ms`.
    pub fn on_clock_jump(&mut self, by_ms: i64) {
        self.last_seen_ms = self.last_seen_ms.saturating_add_signed(by_ms);
        self.checked_ms = self.checked_ms.saturating_add_signed(by_ms);
        if self.removed_ms > 0 {
            self.removed_ms = self.removed_ms.saturating_add_signed(by_ms).max(1);
        }

        if let AlertPhase::Firing { since_ms } = &mut self.phase {
            *since_ms = since_ms.saturating_add_signed(by_ms);
        }
    }

    /// Adjusts the times of samples after the source host's clock has jumped by `by_ms`, so that measured durations
    /// stay correct.
    fn on_source_clock_jump(&mut self, by_ms: i64) {
        self.sample_ms = self.sample_ms.saturating_add_signed(by_ms);
        self.increase.on_clock_jump(by_ms);
        self.mean.on_clock_jump(by_ms);
        if self.clear_since_ms > 0 {
            self.clear_since_ms = self.clear_since_ms.saturating_add_signed(by_ms).max(1);
        }
        if self.ended_ms > 0 {
            self.ended_ms = self.ended_ms.saturating_add_signed(by_ms).max(1);
        }
        if let AlertPhase::Pending { since_ms } = &mut self.phase {
            *since_ms = since_ms.saturating_add_signed(by_ms);
        }
    }

    /// Stores the timestamp of a new sample, and returns how long after the previous sample it was measured.
    /// `elapsed_ms` is the time between the arrivals of the two samples.
    fn advance(
        &mut self,
        condition: &ValueCondition,
        input: RuleInput<'_>,
        elapsed_ms: u64,
    ) -> u64 {
        let RuleInput { at_ms, delayed, .. } = input;
        let max_gap_ms = self.max_gap_ms(condition.for_ms.max(condition.clear_for_ms));
        // A frozen clock is treated as if it were set back by the time between the two arrivals.
        let was_set_back = at_ms < self.sample_ms || (at_ms == self.sample_ms && !delayed);

        // Delayed samples arrive in quick succession although they were measured far apart. So for these
        // samples, a jump in the timestamps does not mean that the clock was set forward.
        let was_set_forward = !delayed
            && at_ms.saturating_sub(self.sample_ms) > max_gap_ms
            && elapsed_ms <= max_gap_ms;
        if self.sample_ms > 0 && (was_set_back || was_set_forward) {
            let before_ms = at_ms.saturating_sub(elapsed_ms);
            self.on_source_clock_jump(before_ms.wrapping_sub(self.sample_ms).cast_signed());
        }

        let gap_ms = at_ms.saturating_sub(self.sample_ms);
        self.sample_ms = at_ms;
        gap_ms
    }

    /// Whether samples are missing in a gap of `gap_ms`, so that it interrupts a condition that must hold for
    /// `duration_ms`.
    fn is_interrupted(&self, gap_ms: u64, duration_ms: u64) -> bool {
        !self.irregular && gap_ms > self.max_gap_ms(duration_ms)
    }

    /// Returns the longest gap between two samples that does not interrupt a rule's condition. `duration_ms` is how
    /// long the rule requires the condition to hold.
    fn max_gap_ms(&self, duration_ms: u64) -> u64 {
        self.absence_threshold_ms(duration_ms.max(GAP_MS_MAX))
    }

    /// Returns when the problem began, by the consumer's clock. `now_ms` is the time of the newest sample by that
    /// clock.
    pub fn since_ms(&self, now_ms: u64) -> Option<u64> {
        match self.phase {
            AlertPhase::Ok => None,
            AlertPhase::Pending { since_ms } => {
                Some(now_ms.saturating_sub(self.sample_ms.saturating_sub(since_ms)))
            }
            AlertPhase::Firing { since_ms } => Some(since_ms),
        }
    }

    /// Returns the value that a notification shows. For missing samples, it is the number of seconds since the last
    /// sample.
    pub fn reported_value(&self, rule: &Rule, now_ms: u64) -> f64 {
        let absent_s = now_ms.saturating_sub(self.last_seen_ms) / 1000;
        if rule.is_absence() {
            absent_s as f64
        } else {
            self.value
        }
    }

    /// Whether the alert is firing.
    pub const fn is_firing(&self) -> bool {
        matches!(self.phase, AlertPhase::Firing { .. })
    }

    /// Returns for how long the consumer has been able to receive a sample since the last one. It has been able to
    /// without interruption since `receiving_since_ms`. An outage neither counts nor starts the count again.
    pub(crate) fn absent_ms(&self, now_ms: u64, receiving_since_ms: u64) -> u64 {
        let from_ms = self
            .last_seen_ms
            .max(self.checked_ms)
            .max(receiving_since_ms);
        self.absent_ms
            .saturating_add(now_ms.saturating_sub(from_ms))
    }

    /// Whether the topic counts as absent. [`Self::absent_ms`] must be at least `after_ms`, and also at least
    /// `MISSED_INTERVALS_MIN` sampling intervals.
    pub(crate) fn is_absent(&self, after_ms: u64, now_ms: u64, receiving_since_ms: u64) -> bool {
        self.absent_ms(now_ms, receiving_since_ms) >= self.absence_threshold_ms(after_ms)
    }

    /// Whether the samples that a rule compares have stopped, so that it is not known whether its condition holds.
    pub fn has_no_data(&self, rule: &Rule) -> bool {
        !rule.is_absence()
            && !self.irregular
            && self.absent_ms >= self.absence_threshold_ms(STALENESS_MS)
    }

    /// Returns how long a topic must be without samples before a rule reports missing samples. This is the rule's own
    /// duration `after_ms` or `MISSED_INTERVALS_MIN` sampling intervals, whichever is longer.
    fn absence_threshold_ms(&self, after_ms: u64) -> u64 {
        after_ms.max(self.interval_ms.saturating_mul(MISSED_INTERVALS_MIN))
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes references")]
const fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// The way in which the state of an alert has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChangeKind {
    /// ok → pending: the condition has begun to hold, but not yet for long enough to fire.
    Pending,
    /// pending → ok: the condition did not hold for long enough.
    Cancelled,
    /// ok or pending → firing: the alert begins to fire.
    Fired,
    /// The alert is still firing, and a reminder is due.
    Reminder,
    /// firing → ok.
    Resolved,
}

impl ChangeKind {
    /// Whether users are notified of this kind of change.
    #[must_use]
    pub const fn is_notifiable(self) -> bool {
        match self {
            Self::Fired | Self::Reminder | Self::Resolved => true,
            Self::Pending | Self::Cancelled => false,
        }
    }
}

/// A change of an alert's state.
#[derive(Debug, Clone, PartialEq)]
pub struct StateChange {
    /// The kind of the change.
    pub kind: ChangeKind,
    /// The number that caused the change: the sample's value, or the seconds without a sample.
    pub value: f64,
    /// When the problem began, by the consumer's clock, if that is known.
    pub since_ms: Option<u64>,
    /// When the change happened, normally by the consumer's clock. If the consumer processed the sample with a delay,
    /// the clock of the host that measured the sample is used instead.
    pub at_ms: u64,
    /// Whether the sample was late: it could not be sent when it was measured.
    pub late: bool,
    /// The reason for the change, if the sample does not show it.
    pub reason: Option<&'static str>,
    /// The labels and annotations, if the rule is a PromQL rule.
    pub details: Option<Arc<AlertDetails>>,
}

impl StateChange {
    /// Returns a change at the time `at_ms`, with the value and the details of a state.
    pub fn new(kind: ChangeKind, state: &AlertInstanceState, at_ms: u64) -> Self {
        Self {
            kind,
            value: state.value,
            since_ms: state.since_ms(state.last_seen_ms),
            at_ms,
            late: false,
            reason: None,
            details: state.details.clone(),
        }
    }
}

/// The data of one sample that is needed to evaluate one rule.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct RuleInput<'a> {
    /// When the sample was measured, by the clock of the host that measured it.
    pub at_ms: u64,
    /// Whether the sample is late: it could not be sent when it was measured.
    pub late: bool,
    /// Whether the sample is evaluated with a delay. That is so if it could not be sent when it was measured, or if it
    /// was stored while no consumer was running.
    pub delayed: bool,
    /// The time between two samples of the topic, as the sample itself says.
    pub interval_ms: u64,
    /// Whether the source's interval is unknown.
    pub irregular: bool,
    /// Whether the sample belongs to a series of type counter, which decreases only at a reset.
    pub is_counter: bool,
    /// Whether an increase up to this sample is no problem, as with the restarts of a periodic job.
    pub is_baseline: bool,
    /// The sample's value, as it appears in notifications.
    pub value: f64,
    /// The value that the rule compares, or `None` for a rule that fires when samples are missing.
    pub field_value: Option<FieldValue<'a>>,
}

impl<'a> RuleInput<'a> {
    /// Returns the data that `rule` needs from a sample, or `None` if the sample lacks the field that the
    /// rule compares. For example, the disk samples of a container have no field for the fill level.
    #[must_use]
    pub fn new(rule: &Rule, sample: &'a Sample, now_ms: u64) -> Option<Self> {
        let at_ms = sample.at_ms.unwrap_or(now_ms).min(SAMPLE_TIME_MS_MAX);
        let (value, field_value) = match &rule.condition {
            Condition::Absent { .. } => (sample.value, None),
            Condition::Query(_) | Condition::Log(_) => return None,
            Condition::Value(value_condition) => match value_condition.field_value(sample)? {
                FieldValue::Number(number) => (number, Some(FieldValue::Number(number))),
                word @ FieldValue::Text(_) => (sample.value, Some(word)),
            },
        };

        let Sample {
            late,
            delayed,
            interval_ms,
            irregular,
            ..
        } = *sample;
        let is_counter = matches!(sample.text("type"), Some("counter" | "histogram"));
        Some(Self {
            at_ms,
            late,
            delayed,
            interval_ms,
            irregular,
            is_counter,
            is_baseline: sample.text("cause") == Some("completed"),
            value,
            field_value,
        })
    }
}

/// Evaluates a rule for one sample. Returns the new state of the topic, and the change of the alert (such as fired or
/// resolved), if there is one.
#[must_use]
pub fn on_sample(
    rule: &Rule,
    before: &AlertInstanceState,
    input: RuleInput<'_>,
    now_ms: u64,
) -> (AlertInstanceState, Option<StateChange>) {
    let RuleInput {
        at_ms,
        late,
        delayed,
        interval_ms,
        irregular,
        is_counter,
        is_baseline,
        value,
        field_value,
    } = input;

    let elapsed_ms = now_ms.saturating_sub(before.last_seen_ms);
    let mut after = AlertInstanceState {
        last_seen_ms: now_ms,
        late,
        interval_ms,
        irregular,
        missed: 0,
        skipped: 0,
        absent_ms: 0,
        ..before.clone()
    };

    // `event_ms` is the time that a notification shows if this sample fires or resolves the alert. For a delayed sample
    // (`delayed`), it is the time of the measurement instead of the current time.
    let event_ms = if delayed { at_ms.min(now_ms) } else { now_ms };
    let (kind, started_ms) = match (&rule.condition, field_value) {
        (
            Condition::Value(value_condition)
            | Condition::Query(value_condition)
            | Condition::Log(LogCondition {
                count: value_condition,
                ..
            }),
            Some(mut field_value),
        ) => {
            let reordered_ms = before.sample_ms.saturating_sub(at_ms);
            if reordered_ms > 0 && (late || reordered_ms <= REORDER_MS_MAX) {
                // This sample changes nothing, because a newer one was evaluated already.
                return (after, None);
            }

            let gap_ms = after.advance(value_condition, input, elapsed_ms);
            after.value = value;
            if let (Some(window), FieldValue::Number(number)) =
                (value_condition.window, field_value)
            {
                after.value = match window {
                    WindowFunction::Increase(window_ms) => {
                        if is_baseline {
                            after.increase = CounterIncrease::default();
                        }
                        if is_counter {
                            after.increase.detect_reset(number);
                        }
                        after.increase.push(at_ms, number, window_ms)
                    }
                    WindowFunction::Average(window_ms) => {
                        if after.is_interrupted(gap_ms, window_ms) {
                            after.mean = WindowMean::default();
                        }
                        let Some(mean) = after.mean.push(at_ms, number, window_ms) else {
                            return (after, None);
                        };
                        mean
                    }
                };
                field_value = FieldValue::Number(after.value);
            }

            let started_ms = after.since_ms(event_ms);
            let step = EvalStep {
                at_ms,
                event_ms,
                value_condition,
                gap_ms,
                recurrence_clear_ms_max: recurrence_clear_ms_max(rule),
            };
            (step.apply_value(&mut after, field_value), started_ms)
        }
        _ => {
            after.value = value;
            let kind = match std::mem::take(&mut after.phase) {
                AlertPhase::Firing { .. } => Some(ChangeKind::Resolved),
                _ => None,
            };
            (kind, before.since_ms(event_ms))
        }
    };

    if kind == Some(ChangeKind::Resolved) {
        after.resolved_ms = at_ms;
    }

    let since_ms = after.since_ms(event_ms).or(started_ms);
    let change = kind.map(|kind| StateChange {
        since_ms,
        late,
        ..StateChange::new(kind, &after, event_ms)
    });
    (after, change)
}

/// Evaluates a PromQL rule for one alert. `active` has its value and its details if its series is in the result.
pub(crate) fn on_query_result(
    rule: &Rule,
    before: &AlertInstanceState,
    evaluation: &RuleEvaluation,
    active: Option<&(f64, Arc<AlertDetails>)>,
    now_ms: u64,
) -> (AlertInstanceState, Option<StateChange>) {
    let details = active
        .map(|(_, details)| Arc::clone(details))
        .or_else(|| before.details.clone());
    let input = RuleInput {
        at_ms: evaluation.at_ms,
        late: false,
        // The time of an evaluation is up to an interval ago, and a restart repeats it. Neither is a jump of a clock.
        delayed: true,
        interval_ms: evaluation.interval_ms,
        irregular: false,
        is_counter: false,
        is_baseline: false,
        value: active.map_or(before.value, |(value, _)| *value),
        field_value: Some(FieldValue::Number(if active.is_some() { 1.0 } else { 0.0 })),
    };
    let with_details = AlertInstanceState {
        details,
        ..before.clone()
    };
    let (mut after, change) = on_sample(rule, &with_details, input, now_ms);

    // `keep_firing_for` means what it does in Prometheus, so it is not extended for a recurring problem.
    after.ended_ms = 0;
    after.missed = if active.is_some() {
        0
    } else {
        before.missed.saturating_add(1)
    };
    (after, change)
}

/// Returns the final change when a rule stops applying to a topic, because the rule was removed or the samples have
/// stopped. The change is `Resolved` if an alert is firing, and `Cancelled` if one is pending.
pub(crate) fn end_alert(
    state: &AlertInstanceState,
    reason: &'static str,
    now_ms: u64,
) -> Option<StateChange> {
    let kind = match state.phase {
        AlertPhase::Ok => return None,
        AlertPhase::Pending { .. } => ChangeKind::Cancelled,
        AlertPhase::Firing { .. } => ChangeKind::Resolved,
    };
    Some(StateChange {
        reason: Some(reason),
        ..StateChange::new(kind, state, now_ms)
    })
}

/// Evaluates a topic when time has passed without a new sample. `receiving_since_ms` is the time at which the consumer
/// last became able to receive samples: see `AlertInstanceState::absent_ms`.
#[must_use]
pub fn on_tick(
    rule: &Rule,
    before: &AlertInstanceState,
    now_ms: u64,
    receiving_since_ms: u64,
) -> (AlertInstanceState, Option<StateChange>) {
    if let Some(changed) = evaluate_last_value(rule, before, now_ms, receiving_since_ms) {
        return changed;
    }

    let mut after = before.clone();
    let Condition::Absent { after_ms } = rule.condition else {
        return (after, None);
    };
    if before.is_firing() || !before.is_absent(after_ms, now_ms, receiving_since_ms) {
        return (after, None);
    }

    after.phase = AlertPhase::Firing {
        since_ms: before.last_seen_ms,
    };
    after.late = false;
    let change = StateChange {
        value: before.reported_value(rule, now_ms),
        ..StateChange::new(ChangeKind::Fired, &after, now_ms)
    };
    (after, Some(change))
}

/// Evaluates a rule for an irregular source between its samples. Returns `None` if nothing changes.
fn evaluate_last_value(
    rule: &Rule,
    before: &AlertInstanceState,
    now_ms: u64,
    receiving_since_ms: u64,
) -> Option<(AlertInstanceState, Option<StateChange>)> {
    let Condition::Value(value_condition) = &rule.condition else {
        return None;
    };
    let is_increase = matches!(value_condition.window, Some(WindowFunction::Increase(_)));
    let is_idle = before.phase == AlertPhase::Ok && !is_increase;
    if !before.irregular || is_idle {
        return None;
    }

    // The value may have changed while the consumer could not receive samples, so that time does not count.
    let held_ms = before.absent_ms(now_ms, receiving_since_ms);
    let at_ms = before.sample_ms.saturating_add(held_ms);
    let step = EvalStep {
        at_ms,
        event_ms: now_ms,
        value_condition,
        gap_ms: 0,
        recurrence_clear_ms_max: recurrence_clear_ms_max(rule),
    };

    let mut after = before.clone();
    let kind = match value_condition.window {
        Some(WindowFunction::Increase(window_ms)) => {
            after.value = before.increase.within(at_ms, window_ms);
            let field_value = FieldValue::Number(after.value);
            step.apply_value(&mut after, field_value)
        }
        None if value_condition.fire.is_equality() && before.phase != AlertPhase::Ok => {
            let clears = before.clear_since_ms > 0;
            step.apply(&mut after, !before.is_firing(), clears)
        }
        _ => None,
    };

    let since_ms = after
        .since_ms(before.last_seen_ms)
        .or(before.since_ms(before.last_seen_ms));
    let change = kind.map(|kind| StateChange {
        since_ms,
        ..StateChange::new(kind, &after, now_ms)
    });
    // The start of `clear_for` is a change of the state even though nobody is notified.
    (change.is_some() || after.clear_since_ms != before.clear_since_ms).then_some((after, change))
}

/// The inputs for one step of the state machine: the rule's condition, and the times of the sample being checked.
struct EvalStep<'a> {
    at_ms: u64,
    event_ms: u64,
    value_condition: &'a ValueCondition,
    gap_ms: u64,
    recurrence_clear_ms_max: u64,
}

fn recurrence_clear_ms_max(rule: &Rule) -> u64 {
    if rule.pattern.as_str().starts_with(CHECKS) {
        CHECK_RECURRENCE_CLEAR_MS_MAX
    } else {
        u64::MAX
    }
}

impl EvalStep<'_> {
    fn apply_value(
        &self,
        state: &mut AlertInstanceState,
        value: FieldValue<'_>,
    ) -> Option<ChangeKind> {
        let ValueCondition { fire, clear, .. } = self.value_condition;
        self.apply(state, fire.matches(value), clear.matches(value))
    }

    fn apply(
        &self,
        state: &mut AlertInstanceState,
        fires: bool,
        clears: bool,
    ) -> Option<ChangeKind> {
        let ValueCondition {
            for_ms,
            clear_for_ms,
            ..
        } = *self.value_condition;

        // An increase of 0 does not show a stalled counter until the samples cover the window.
        let is_window_incomplete = match self.value_condition.window {
            Some(WindowFunction::Increase(window_ms)) => {
                !state.increase.covers(self.at_ms, window_ms)
                    && self.value_condition.fire.matches(FieldValue::Number(0.0))
            }
            _ => false,
        };
        let fires = fires && !is_window_incomplete;

        let healthy_ms = self.at_ms.saturating_sub(state.ended_ms);
        if healthy_ms > RECURRENCE_WINDOW_MS {
            state.ended_ms = 0;
        }

        let firing = |first_ms: u64| {
            let since_ms = self
                .event_ms
                .saturating_sub(self.at_ms.saturating_sub(first_ms));
            AlertPhase::Firing { since_ms }
        };
        let before = state.phase;
        let (phase, kind) = match before {
            AlertPhase::Ok if fires && for_ms == 0 => (firing(self.at_ms), Some(ChangeKind::Fired)),
            AlertPhase::Ok if fires => (
                AlertPhase::Pending {
                    since_ms: self.at_ms,
                },
                Some(ChangeKind::Pending),
            ),
            AlertPhase::Pending { .. } if !fires => (AlertPhase::Ok, Some(ChangeKind::Cancelled)),
            AlertPhase::Pending { .. } if state.is_interrupted(self.gap_ms, for_ms) => (
                AlertPhase::Pending {
                    since_ms: self.at_ms,
                },
                None,
            ),
            AlertPhase::Pending { since_ms } if self.at_ms.saturating_sub(since_ms) >= for_ms => {
                (firing(since_ms), Some(ChangeKind::Fired))
            }
            AlertPhase::Firing { .. }
                if clears
                    && self.has_cleared_for(state, clear_for_ms.max(state.recurrence_clear_ms)) =>
            {
                (AlertPhase::Ok, Some(ChangeKind::Resolved))
            }
            phase => (phase, None),
        };

        match kind {
            Some(ChangeKind::Fired) if state.ended_ms > 0 => {
                state.recurrence_clear_ms = (2 * healthy_ms).min(self.recurrence_clear_ms_max)
            }
            Some(ChangeKind::Resolved) if clear_for_ms > 0 => {
                state.ended_ms = state.clear_since_ms;
                state.recurrence_clear_ms = 0;
            }
            _ => {}
        }

        if !clears || kind == Some(ChangeKind::Resolved) {
            state.clear_since_ms = 0;
        }
        state.phase = phase;
        kind
    }

    /// Records that this sample meets the `clear` condition. Returns whether the samples have met this condition for
    /// long enough.
    fn has_cleared_for(&self, state: &mut AlertInstanceState, clear_for_ms: u64) -> bool {
        if state.clear_since_ms == 0 || state.is_interrupted(self.gap_ms, clear_for_ms) {
            state.clear_since_ms = self.at_ms;
        }
        self.at_ms.saturating_sub(state.clear_since_ms) >= clear_for_ms
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::Path;

    use super::*;
    use crate::prometheus_file;

    #[test]
    fn an_evaluation_that_a_restart_repeats_does_not_move_the_start_of_an_alert() {
        let text = "groups: [{name: g, rules: [{alert: A, expr: x, for: 2m}]}]";
        let rules = prometheus_file::parse(Path::new("r.yml"), text).expect("valid");
        let mut state = AlertInstanceState::default();
        let active = (1.0, Arc::default());
        let is_firing =
            [(60, 62), (60, 100), (120, 122), (120, 170), (180, 182)].map(|(at, now)| {
                let evaluation = RuleEvaluation {
                    rule_id: String::new(),
                    at_ms: at * 1000,
                    interval_ms: 60_000,
                    active: BTreeMap::new(),
                };
                (state, _) = on_query_result(
                    &rules.list[0],
                    &state,
                    &evaluation,
                    Some(&active),
                    now * 1000,
                );
                state.is_firing()
            });
        assert_eq!(
            (is_firing, state.since_ms(182_000)),
            ([false, false, false, false, true], Some(60_000))
        );
    }
}
