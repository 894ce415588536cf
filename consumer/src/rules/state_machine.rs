//! The state machine of one topic under one rule: ok → pending → firing → ok.
//!
//! ```text
//! ok      ─▶ pending   `fire` holds, and the rule has `for`
//! ok      ─▶ firing    `fire` holds, and the rule has no `for`
//! pending ─▶ ok        `fire` no longer holds
//! pending ─▶ firing    `fire` has held for the time `for`
//! firing  ─▶ ok        `clear` holds
//! ```
//!
//! `fire`, `for` and `clear` are keys of the rule. While neither `fire` nor `clear` holds, an alert goes on
//! (hysteresis). A rule with the key `absent` fires when samples are missing, and the next sample ends its alert.
//!
//! The functions do no I/O. They take a state, a sample (or none, if only time has passed) and the time, and return the
//! new state and at most one [`StateChange`]. If a rule has `clear_for`, an alert ends only when `clear` has held for
//! that time. If such a rule fires again soon afterwards, the second alert is harder to end: `clear` must hold twice as
//! long as it held between the two failures. So if a problem returns every hour, the second alert keeps firing between
//! the failures, and users are not notified every hour.
//!
//! # Which clock is used
//!
//! The clock of a source (the host that measures) may be wrong by minutes or years, and may be changed at any time. So
//! that clock is used only for the time between two samples of the same source: how long a threshold held, and how much
//! a counter grew within a window. As a result, a backlog that is read in one second is evaluated as if its samples had
//! arrived in real time. Silence, and all times in notifications, are measured by the consumer's clock.
//!
//! A source marks a sample as late if it could not send the sample when it was measured. A late sample changes the
//! state, but causes no notification, only a line on the console. [`TopicState::firing_notified`] stores whether the
//! last notification reported the rule as firing. If late samples have made that notification wrong, the next sample
//! that arrives on time causes a new one.
//!
//! # How often a source measures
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

mod state;

use serde::{Deserialize, Serialize};
pub use state::{AlertPhase, TopicState};

use super::condition::{FieldValue, ValueCondition, Window, WindowMean};
use super::{Condition, Rule};
use crate::sample::Sample;

/// The maximum time, in milliseconds, by which samples may arrive out of order. A busy broker may store a later sample
/// first. If a sample is older than the previous one by more than this limit, the consumer assumes that the clock of
/// the source host was set back.
const REORDER_MS_MAX: u64 = 5_000;

/// If a rule fires again within this many milliseconds after its alert ended, the new alert is treated as a recurrence
/// of the same problem.
const RECURRENCE_WINDOW_MS: u64 = 12 * 3_600_000;

/// If the topic of a firing alert receives no more samples, reminders continue for this long. During this time, the
/// consumer assumes that the value is still beyond its limit.
const STALENESS_MS: u64 = 120_000;

/// The way in which the state of an alert has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChangeKind {
    /// ok → pending: the condition has begun to hold, but not yet for long enough to fire.
    Pending,
    /// pending → ok: the condition did not hold for long enough.
    #[serde(rename = "lapsed")]
    Cancelled,
    /// ok or pending → firing: the alert begins to fire.
    Fired,
    /// The alert is still firing, and a reminder is due.
    Reminder,
    /// firing → ok.
    Resolved,
}

/// The channels that are notified of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audience {
    /// Every channel of the rule.
    AllChannels,
    /// Only the console. No message is sent to users.
    ConsoleOnly,
    /// Every channel of the rule except the console, which has already shown the change.
    AllButConsole,
}

/// A change of an alert's state, or a reminder that the alert is still firing.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct StateChange {
    /// The kind of the change.
    pub kind: ChangeKind,
    /// The channels that are notified of the change.
    pub audience: Audience,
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
    /// Whether the sample belongs to a series that falls only when it starts again at 0.
    pub is_counter: bool,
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
        // The timestamp comes from the payload and may have any value. It is capped so that adding a duration cannot
        // overflow.
        let at_ms = sample.at_ms.unwrap_or(now_ms).min(u64::MAX / 4);
        let (value, field_value) = match &rule.condition {
            Condition::Absent { .. } => (sample.value, None),
            Condition::Value(value_condition) => match value_condition.field_value(sample)? {
                FieldValue::Number(number) => (number, Some(FieldValue::Number(number))),
                word @ FieldValue::Text(_) => (sample.value, Some(word)),
            },
        };
        let Sample { late, delayed, interval_ms, irregular, .. } = *sample;
        let is_counter = matches!(sample.text("type"), Some("counter" | "histogram"));
        Some(Self { at_ms, late, delayed, interval_ms, irregular, is_counter, value, field_value })
    }
}

/// Evaluates a rule for one sample. Returns the new state of the topic, and the change of the alert (such as fired or
/// resolved), if there is one.
#[must_use]
pub fn on_sample(
    rule: &Rule,
    before: &TopicState,
    input: RuleInput<'_>,
    now_ms: u64,
) -> (TopicState, Option<StateChange>) {
    let RuleInput { at_ms, late, delayed, interval_ms, irregular, is_counter, value, field_value } =
        input;
    let elapsed_ms = now_ms.saturating_sub(before.last_seen_ms);
    let mut after = TopicState { last_seen_ms: now_ms, interval_ms, irregular, ..before.clone() };
    (after.missed, after.skipped, after.absent_ms) = (0, 0, 0);
    // `event_ms` is the time that a notification shows if this sample fires or resolves the alert. For a delayed sample
    // (`delayed`), it is the time of the measurement instead of the current time.
    let event_ms = if delayed { at_ms.min(now_ms) } else { now_ms };
    let (kind, started_ms) = match (&rule.condition, field_value) {
        (Condition::Value(value_condition), Some(mut field_value)) => {
            let older_ms = before.sample_ms.saturating_sub(at_ms);
            if older_ms > 0 && (late || older_ms <= REORDER_MS_MAX) {
                // This sample changes nothing, because a newer one was evaluated already.
                return (after, None);
            }
            let gap_ms = after.advance(value_condition, input, elapsed_ms);
            after.value = value;
            if let (Some(window), FieldValue::Number(number)) =
                (value_condition.window, field_value)
            {
                after.value = match window {
                    Window::Increase(window_ms) => {
                        if is_counter {
                            after.increase.detect_reset(number);
                        }
                        after.increase.push(at_ms, number, window_ms)
                    }
                    Window::Average(window_ms) => {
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
            let step = EvalStep { at_ms, now_ms, event_ms, value_condition, gap_ms };
            let (fires, clears) = (
                value_condition.fire.matches(field_value),
                value_condition.clear.matches(field_value),
            );
            (step.apply(&mut after, fires, clears), started_ms)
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
    after.reminder_pending &= after.is_firing();
    let since_ms = after.since_ms(event_ms).or(started_ms);
    let routing = route_change(before, &mut after, kind, late);
    let change = routing.map(|(kind, audience)| StateChange {
        kind,
        audience,
        value: after.value,
        since_ms,
        at_ms: event_ms,
        late,
        reason: None,
    });
    (after, change)
}

/// Returns the final change when a rule stops applying to a topic, because the rule was removed or the samples have
/// stopped. The change is `Resolved` if an alert is firing, or if users have not yet been notified that it ended.
/// Otherwise it is `Cancelled` if an alert was pending.
#[must_use]
pub fn end(state: &TopicState, reason: &'static str, now_ms: u64) -> Option<StateChange> {
    let (kind, audience) = match (state.phase, state.firing_notified) {
        (AlertPhase::Ok, false) => return None,
        (AlertPhase::Pending { .. }, false) => (ChangeKind::Cancelled, Audience::ConsoleOnly),
        (AlertPhase::Ok | AlertPhase::Pending { .. }, true) => {
            (ChangeKind::Resolved, Audience::AllButConsole)
        }
        (AlertPhase::Firing { .. }, false) => (ChangeKind::Resolved, Audience::ConsoleOnly),
        (AlertPhase::Firing { .. }, true) => (ChangeKind::Resolved, Audience::AllChannels),
    };
    Some(StateChange {
        kind,
        audience,
        value: state.value,
        since_ms: state.since_ms(state.last_seen_ms),
        at_ms: now_ms,
        late: false,
        reason: Some(reason),
    })
}

/// Evaluates a topic when time has passed without a new sample. `receiving_since_ms` is the time at which the consumer
/// last became able to receive samples: see [`TopicState::absent_ms`].
#[must_use]
pub fn on_tick(
    rule: &Rule,
    before: &TopicState,
    now_ms: u64,
    receiving_since_ms: u64,
) -> (TopicState, Option<StateChange>) {
    if let Some(changed) = evaluate_last_value(rule, before, now_ms, receiving_since_ms) {
        return changed;
    }
    let silent_ms = now_ms.saturating_sub(before.last_seen_ms);
    let unchanged = || (before.clone(), None);
    let (kind, audience, since_ms) = match (&rule.condition, before.phase) {
        (Condition::Absent { after_ms }, AlertPhase::Ok | AlertPhase::Pending { .. }) => {
            if !before.is_silent(*after_ms, now_ms, receiving_since_ms) {
                return unchanged();
            }
            // Samples are missing, so the rule fires. If the last notification already reported it as firing, no new
            // one is sent.
            let audience =
                if before.firing_notified { Audience::ConsoleOnly } else { Audience::AllChannels };
            (ChangeKind::Fired, audience, before.last_seen_ms)
        }
        // No notification was sent about this alert, for example because it was muted. Normally the next sample would
        // trigger it. But this topic receives no samples, so it is triggered here.
        (Condition::Absent { .. }, AlertPhase::Firing { since_ms, .. })
            if !before.firing_notified =>
        {
            (ChangeKind::Fired, Audience::AllButConsole, since_ms)
        }
        (condition, AlertPhase::Firing { since_ms, notified_ms }) => {
            // If a topic receives no samples, it is unknown whether its value is still beyond the limit, so no reminder
            // is sent.
            let is_fresh = matches!(condition, Condition::Absent { .. })
                || before.irregular
                || silent_ms <= before.absence_threshold_ms(STALENESS_MS);
            let due =
                rule.repeat_ms.is_some_and(|repeat| now_ms.saturating_sub(notified_ms) >= repeat);
            let audience = match (is_fresh, due) {
                // The reminder goes only to the console, because the firing notification has not been sent yet. The
                // next sample that is not delayed triggers that notification.
                (true, true) if !before.firing_notified => Audience::ConsoleOnly,
                (true, true) => Audience::AllChannels,
                (true, false) if before.reminder_pending => Audience::AllButConsole,
                _ => return unchanged(),
            };
            (ChangeKind::Reminder, audience, since_ms)
        }
        (Condition::Value(_), _) => return unchanged(),
    };
    let mut after = TopicState { reminder_pending: false, ..before.clone() };
    let notified_ms = match (kind, audience, before.phase) {
        // `Audience::AllButConsole` here means that the reminder is sent late, for example after a mute. It must not
        // postpone the next reminder, which is timed from `notified_ms`.
        (ChangeKind::Reminder, Audience::AllButConsole, AlertPhase::Firing { notified_ms, .. }) => {
            notified_ms
        }
        _ => now_ms,
    };
    after.phase = AlertPhase::Firing { since_ms, notified_ms };
    after.firing_notified |= kind == ChangeKind::Fired;
    let value = match rule.condition {
        Condition::Value(_) => before.value,
        Condition::Absent { .. } => (silent_ms / 1000) as f64,
    };
    let change = StateChange {
        kind,
        audience,
        value,
        since_ms: Some(since_ms),
        at_ms: now_ms,
        late: false,
        reason: None,
    };
    (after, Some(change))
}

/// Evaluates a rule for an irregular source between its samples. Returns `None` if nothing changes.
fn evaluate_last_value(
    rule: &Rule,
    before: &TopicState,
    now_ms: u64,
    receiving_since_ms: u64,
) -> Option<(TopicState, Option<StateChange>)> {
    let Condition::Value(value_condition) = &rule.condition else { return None };
    let is_increase = matches!(value_condition.window, Some(Window::Increase(_)));
    let is_idle = before.phase == AlertPhase::Ok && !before.firing_notified && !is_increase;
    if !before.irregular || is_idle {
        return None;
    }
    // The value may have changed while the consumer could not receive samples, so that time does not count.
    let held_ms = before.absent_ms(now_ms, receiving_since_ms);
    let at_ms = before.sample_ms.saturating_add(held_ms);
    let step = EvalStep { at_ms, now_ms, event_ms: now_ms, value_condition, gap_ms: 0 };
    let mut after = before.clone();
    let kind = match value_condition.window {
        Some(Window::Increase(window_ms)) => {
            after.value = before.increase.within(at_ms, window_ms);
            let field_value = FieldValue::Number(after.value);
            step.apply(
                &mut after,
                value_condition.fire.matches(field_value),
                value_condition.clear.matches(field_value),
            )
        }
        None if value_condition.fire.is_equality() && before.phase != AlertPhase::Ok => {
            let clears = before.clear_since_ms > 0;
            step.apply(&mut after, !before.is_firing(), clears)
        }
        _ => None,
    };
    after.reminder_pending &= after.is_firing();
    let since_ms = after.since_ms(before.last_seen_ms).or(before.since_ms(before.last_seen_ms));
    let change =
        route_change(before, &mut after, kind, false).map(|(kind, audience)| StateChange {
            kind,
            audience,
            value: after.value,
            since_ms,
            at_ms: now_ms,
            late: false,
            reason: None,
        });
    // The start of `clear_for` is a change of the state even though nobody is notified.
    (change.is_some() || after.clear_since_ms != before.clear_since_ms).then_some((after, change))
}

/// The inputs for one step of the state machine: the rule's condition, and the times of the sample being checked.
struct EvalStep<'a> {
    at_ms: u64,
    now_ms: u64,
    event_ms: u64,
    value_condition: &'a ValueCondition,
    gap_ms: u64,
}

impl EvalStep<'_> {
    fn apply(&self, state: &mut TopicState, fires: bool, clears: bool) -> Option<ChangeKind> {
        let ValueCondition { for_ms, clear_for_ms, .. } = *self.value_condition;
        // A young counter has not grown yet, which does not mean that it has stalled.
        let is_too_young = matches!(self.value_condition.window, Some(Window::Increase(window_ms))
            if !state.increase.covers(self.at_ms, window_ms) && self.value_condition.fire.matches(FieldValue::Number(0.0)));
        let fires = fires && !is_too_young;
        let healthy_ms = self.at_ms.saturating_sub(state.ended_ms);
        if healthy_ms > RECURRENCE_WINDOW_MS {
            state.ended_ms = 0;
        }
        let firing = |first_ms: u64| {
            let since_ms = self.event_ms.saturating_sub(self.at_ms.saturating_sub(first_ms));
            AlertPhase::Firing { since_ms, notified_ms: self.now_ms }
        };
        let before = state.phase;
        let (phase, kind) = match before {
            AlertPhase::Ok if fires && for_ms == 0 => (firing(self.at_ms), Some(ChangeKind::Fired)),
            AlertPhase::Ok if fires => {
                (AlertPhase::Pending { since_ms: self.at_ms }, Some(ChangeKind::Pending))
            }
            AlertPhase::Pending { .. } if !fires => (AlertPhase::Ok, Some(ChangeKind::Cancelled)),
            AlertPhase::Pending { .. } if state.is_interrupted(self.gap_ms, for_ms) => {
                (AlertPhase::Pending { since_ms: self.at_ms }, None)
            }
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
                state.recurrence_clear_ms = 2 * healthy_ms
            }
            Some(ChangeKind::Resolved) if clear_for_ms > 0 => {
                (state.ended_ms, state.recurrence_clear_ms) = (state.clear_since_ms, 0);
            }
            _ => {}
        }
        if !clears || kind == Some(ChangeKind::Resolved) {
            state.clear_since_ms = 0;
        }
        state.phase = phase;
        kind
    }

    /// Notes that this sample meets the condition that ends the alert. Returns whether the samples have met this
    /// condition for long enough.
    fn has_cleared_for(&self, state: &mut TopicState, clear_for_ms: u64) -> bool {
        if state.clear_since_ms == 0 || state.is_interrupted(self.gap_ms, clear_for_ms) {
            state.clear_since_ms = self.at_ms;
        }
        self.at_ms.saturating_sub(state.clear_since_ms) >= clear_for_ms
    }
}

/// Decides which channels are notified of the change that a sample caused. Also updates
/// [`TopicState::firing_notified`].
fn route_change(
    before: &TopicState,
    after: &mut TopicState,
    kind: Option<ChangeKind>,
    late: bool,
) -> Option<(ChangeKind, Audience)> {
    let firing = after.is_firing();
    match kind {
        Some(kind @ (ChangeKind::Pending | ChangeKind::Cancelled)) => {
            Some((kind, Audience::ConsoleOnly))
        }
        Some(kind) if late => Some((kind, Audience::ConsoleOnly)),
        // Users are not notified, because they already assume the new state. Either the alert ends and they were never
        // notified that it fired, or it fires again and they were never notified that it had ended.
        Some(kind) if firing == before.firing_notified => Some((kind, Audience::ConsoleOnly)),
        Some(kind) => {
            after.firing_notified = firing;
            Some((kind, Audience::AllChannels))
        }
        None if late
            || firing == before.firing_notified
            || matches!(after.phase, AlertPhase::Pending { .. }) =>
        {
            None
        }
        None => {
            after.firing_notified = firing;
            Some((
                if firing { ChangeKind::Fired } else { ChangeKind::Resolved },
                Audience::AllButConsole,
            ))
        }
    }
}
