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
//! new state and at most one [`Change`]. If a rule has `clear_for`, an alert ends only when `clear` has held for that
//! time. If such a rule fires again soon afterwards, the second alert is harder to end: `clear` must hold twice as long
//! as it held between the two failures. So if a problem returns every hour, the second alert keeps firing between the
//! failures, and people are not notified every hour.
//!
//! # Which clock is used
//!
//! The clock of a source (the machine that measures) may be wrong by minutes or years, and may be changed at any
//! time. So that clock is used only for the time between two samples of the same source: how long a threshold held,
//! and how much a counter grew within a window. As a result, a backlog that is read in one second is judged as if its
//! samples had arrived in real time. Silence, and all times in messages to people, are measured by the consumer's
//! clock.
//!
//! A source marks a sample as late if it could not send the sample when it was measured. A late sample changes the
//! state, but causes no message to people, only a line on the console. The field `told` stores whether the last message
//! to people said that the rule is firing. If late samples have made that message wrong, the next sample that arrives
//! on time causes a new message.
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

use super::condition::{Mean, Measured, Seen, Window};
use super::{Condition, Rule};
use crate::sample::Sample;
pub use state::{Phase, TopicState};

/// The maximum time, in milliseconds, by which samples may arrive out of order. A busy broker may store a later
/// sample first. If a sample is older than the previous one by more than this limit, the consumer assumes that the
/// clock of the measuring machine was set back.
const DISORDER_MS_MAX: u64 = 5_000;

/// If a rule fires again within this many milliseconds after its alert ended, the new alert is treated as a recurrence
/// of the same problem.
const WELL_MS_MAX: u64 = 12 * 3_600_000;

/// If the topic of a firing alert receives no more samples, reminders continue for this long. During this time, the
/// consumer assumes that the value is still beyond its limit.
const KNOWN_MS_MAX: u64 = 120_000;

/// The way in which the state of an alert has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// ok → pending: the condition has begun to hold, but not yet for long enough to fire.
    Pending,
    /// pending → ok: the condition did not hold for long enough.
    Lapsed,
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
    Everyone,
    /// Only the console. No message is sent to people.
    Quiet,
    /// Every channel of the rule except the console, which has already shown the change.
    AllButConsole,
}

/// A change of an alert's state, or a reminder that the alert is still firing.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Change {
    /// The kind of the change.
    pub kind: Kind,
    /// The channels that are notified of the change.
    pub audience: Audience,
    /// The number that caused the change: the sample's value, or the seconds without a sample.
    pub value: f64,
    /// When the problem began, by the consumer's clock, if that is known.
    pub since_ms: Option<u64>,
    /// When the change happened, normally by the consumer's clock. If the consumer processed the sample with a delay,
    /// the clock of the machine that measured the sample is used instead.
    pub at_ms: u64,
    /// Whether the sample was late: it could not be sent when it was measured.
    pub late: bool,
    /// The reason for the change, if the sample does not show it.
    pub reason: Option<&'static str>,
}

/// The data of one sample that is needed to evaluate one rule.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Reading<'a> {
    /// When the sample was measured, by the clock of the machine that measured it.
    pub at_ms: u64,
    /// Whether the sample is late: it could not be sent when it was measured.
    pub late: bool,
    /// Whether the sample is judged with a delay. That is so if it could not be sent when it was measured,
    /// or if it was stored while no consumer was running.
    pub waited: bool,
    /// The time between two samples of the topic, as the sample itself says.
    pub interval_ms: u64,
    /// Whether the source's interval is unknown.
    pub irregular: bool,
    /// Whether the sample belongs to a series that falls only when it starts again at 0.
    pub is_counter: bool,
    /// The sample's value, as it appears in messages to people.
    pub value: f64,
    /// The value that the rule compares, or `None` for a rule that fires when samples are missing.
    pub seen: Option<Seen<'a>>,
}

impl<'a> Reading<'a> {
    /// Returns the data that `rule` needs from a sample, or `None` if the sample lacks the field that the
    /// rule compares. For example, the disk samples of a container have no field for the fill level.
    #[must_use]
    pub fn of(rule: &Rule, sample: &'a Sample, now_ms: u64) -> Option<Self> {
        // The timestamp comes from the payload and may have any value. It is capped so that adding a duration cannot
        // overflow.
        let at_ms = sample.at_ms.unwrap_or(now_ms).min(u64::MAX / 4);
        let (value, seen) = match &rule.condition {
            Condition::Absent { .. } => (sample.value, None),
            Condition::Measured(measured) => match measured.see(sample)? {
                Seen::Number(number) => (number, Some(Seen::Number(number))),
                word @ Seen::Word(_) => (sample.value, Some(word)),
            },
        };
        let Sample { late, waited, interval_ms, irregular, .. } = *sample;
        let is_counter = matches!(sample.word("type"), Some("counter" | "histogram"));
        Some(Self { at_ms, late, waited, interval_ms, irregular, is_counter, value, seen })
    }
}

/// Evaluates a rule for one sample. Returns the new state of the topic, and the change of the alert (such as fired or
/// resolved), if there is one.
#[must_use]
pub fn on_sample(
    rule: &Rule,
    before: &TopicState,
    reading: Reading<'_>,
    now_ms: u64,
) -> (TopicState, Option<Change>) {
    let Reading { at_ms, late, waited, interval_ms, irregular, is_counter, value, seen } = reading;
    let elapsed_ms = now_ms.saturating_sub(before.heard_ms);
    let mut after = TopicState { heard_ms: now_ms, interval_ms, irregular, ..before.clone() };
    (after.missed, after.skipped, after.unheard_ms) = (0, 0, 0);
    // `told_ms` is the time that a notification shows if this sample fires or resolves the alert. For a delayed sample
    // (`waited`), it is the time of the measurement instead of the current time.
    let told_ms = if waited { at_ms.min(now_ms) } else { now_ms };
    let (kind, began_ms) = match (&rule.condition, seen) {
        (Condition::Measured(measured), Some(mut seen)) => {
            let older_ms = before.sample_ms.saturating_sub(at_ms);
            if older_ms > 0 && (late || older_ms <= DISORDER_MS_MAX) {
                // This sample changes nothing, because a newer one was judged already.
                return (after, None);
            }
            let gap_ms = after.advance(measured, reading, elapsed_ms);
            after.value = value;
            if let (Some(window), Seen::Number(number)) = (measured.window, seen) {
                after.value = match window {
                    Window::Increase(window_ms) => {
                        if is_counter {
                            after.growth.detect_reset(number);
                        }
                        after.growth.take(at_ms, number, window_ms)
                    }
                    Window::Average(window_ms) => {
                        if after.is_interrupted(gap_ms, window_ms) {
                            after.mean = Mean::default();
                        }
                        let Some(mean) = after.mean.take(at_ms, number, window_ms) else {
                            return (after, None);
                        };
                        mean
                    }
                };
                seen = Seen::Number(after.value);
            }
            let began_ms = after.since_ms(told_ms);
            let run = Run { at_ms, now_ms, told_ms, measured, gap_ms };
            let (fires, clears) = (measured.fire.holds(seen), measured.clear.holds(seen));
            (run.step(&mut after, fires, clears), began_ms)
        }
        _ => {
            after.value = value;
            let kind = match std::mem::take(&mut after.phase) {
                Phase::Firing { .. } => Some(Kind::Resolved),
                _ => None,
            };
            (kind, before.since_ms(told_ms))
        }
    };
    after.reminder_owed &= after.is_firing();
    let since_ms = after.since_ms(told_ms).or(began_ms);
    let heard = hear(before, &mut after, kind, late);
    let change = heard.map(|(kind, audience)| Change {
        kind,
        audience,
        value: after.value,
        since_ms,
        at_ms: told_ms,
        late,
        reason: None,
    });
    (after, change)
}

/// Returns the final change when a rule stops applying to a topic, because the rule was removed or the samples have
/// stopped. The change is `Resolved` if an alert is firing, or if people have not yet been told that it ended.
/// Otherwise it is `Lapsed` if an alert was pending.
#[must_use]
pub fn end(state: &TopicState, reason: &'static str, now_ms: u64) -> Option<Change> {
    let (kind, audience) = match (state.phase, state.told) {
        (Phase::Ok, false) => return None,
        (Phase::Pending { .. }, false) => (Kind::Lapsed, Audience::Quiet),
        (Phase::Ok | Phase::Pending { .. }, true) => (Kind::Resolved, Audience::AllButConsole),
        (Phase::Firing { .. }, false) => (Kind::Resolved, Audience::Quiet),
        (Phase::Firing { .. }, true) => (Kind::Resolved, Audience::Everyone),
    };
    Some(Change {
        kind,
        audience,
        value: state.value,
        since_ms: state.since_ms(state.heard_ms),
        at_ms: now_ms,
        late: false,
        reason: Some(reason),
    })
}

/// Judges a topic when time has passed without a new sample. `watching_since_ms` is the time at which
/// the consumer last became able to receive samples: see [`TopicState::unheard_ms`].
#[must_use]
pub fn on_tick(
    rule: &Rule,
    before: &TopicState,
    now_ms: u64,
    watching_since_ms: u64,
) -> (TopicState, Option<Change>) {
    if let Some(changed) = hold_last_value(rule, before, now_ms, watching_since_ms) {
        return changed;
    }
    let silent_ms = now_ms.saturating_sub(before.heard_ms);
    let quiet = || (before.clone(), None);
    let (kind, audience, since_ms) = match (&rule.condition, before.phase) {
        (Condition::Absent { after_ms }, Phase::Ok | Phase::Pending { .. }) => {
            if !before.is_silent(*after_ms, now_ms, watching_since_ms) {
                return quiet();
            }
            // Samples are missing, so the rule fires. If `before.told` is set, the last notification already said that
            // the rule is firing, so people get no new one.
            let audience = if before.told { Audience::Quiet } else { Audience::Everyone };
            (Kind::Fired, audience, before.heard_ms)
        }
        // People were not `told` of this alert, for example because it was muted. Normally the next sample would
        // trigger the notification. But this topic receives no samples, so the notification is triggered here.
        (Condition::Absent { .. }, Phase::Firing { since_ms, .. }) if !before.told => {
            (Kind::Fired, Audience::AllButConsole, since_ms)
        }
        (condition, Phase::Firing { since_ms, said_ms }) => {
            // If a topic receives no samples, it is unknown whether its value is still beyond the limit, so no reminder
            // is sent.
            let known = matches!(condition, Condition::Absent { .. })
                || before.irregular
                || silent_ms <= before.silence_ms(KNOWN_MS_MAX);
            let due = rule.repeat_ms.is_some_and(|repeat| now_ms.saturating_sub(said_ms) >= repeat);
            let audience = match (known, due) {
                // The reminder goes only to the console, because people have not been notified of the alert yet
                // (`told`). The next sample that is not delayed triggers that notification.
                (true, true) if !before.told => Audience::Quiet,
                (true, true) => Audience::Everyone,
                (true, false) if before.reminder_owed => Audience::AllButConsole,
                _ => return quiet(),
            };
            (Kind::Reminder, audience, since_ms)
        }
        (Condition::Measured(_), _) => return quiet(),
    };
    let mut after = TopicState { reminder_owed: false, ..before.clone() };
    let said_ms = match (kind, audience, before.phase) {
        // `Audience::AllButConsole` here means that the reminder is sent late, for example after a mute. It must not
        // postpone the next reminder, which is timed from `said_ms`.
        (Kind::Reminder, Audience::AllButConsole, Phase::Firing { said_ms, .. }) => said_ms,
        _ => now_ms,
    };
    after.phase = Phase::Firing { since_ms, said_ms };
    after.told |= kind == Kind::Fired;
    let value = match rule.condition {
        Condition::Measured(_) => before.value,
        Condition::Absent { .. } => (silent_ms / 1000) as f64,
    };
    let change = Change {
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
fn hold_last_value(
    rule: &Rule,
    before: &TopicState,
    now_ms: u64,
    watching_since_ms: u64,
) -> Option<(TopicState, Option<Change>)> {
    let Condition::Measured(measured) = &rule.condition else { return None };
    let is_increase = matches!(measured.window, Some(Window::Increase(_)));
    let is_idle = before.phase == Phase::Ok && !before.told && !is_increase;
    if !before.irregular || is_idle {
        return None;
    }
    // The value may have changed while the consumer could not receive samples, so that time does not count.
    let held_ms = before.unheard_ms(now_ms, watching_since_ms);
    let at_ms = before.sample_ms.saturating_add(held_ms);
    let run = Run { at_ms, now_ms, told_ms: now_ms, measured, gap_ms: 0 };
    let mut after = before.clone();
    let kind = match measured.window {
        Some(Window::Increase(window_ms)) => {
            after.value = before.growth.within(at_ms, window_ms);
            let seen = Seen::Number(after.value);
            run.step(&mut after, measured.fire.holds(seen), measured.clear.holds(seen))
        }
        None if measured.fire.is_equality() && before.phase != Phase::Ok => {
            let clears = before.clear_since_ms > 0;
            run.step(&mut after, !before.is_firing(), clears)
        }
        _ => None,
    };
    after.reminder_owed &= after.is_firing();
    let since_ms = after.since_ms(before.heard_ms).or(before.since_ms(before.heard_ms));
    let change = hear(before, &mut after, kind, false).map(|(kind, audience)| Change {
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
struct Run<'a> {
    at_ms: u64,
    now_ms: u64,
    told_ms: u64,
    measured: &'a Measured,
    gap_ms: u64,
}

impl Run<'_> {
    fn step(&self, state: &mut TopicState, fires: bool, clears: bool) -> Option<Kind> {
        let Measured { for_ms, clear_for_ms, .. } = *self.measured;
        // A young counter has not grown yet, which does not mean that it has stalled.
        let is_too_young = matches!(self.measured.window, Some(Window::Increase(window_ms))
            if !state.growth.covers(self.at_ms, window_ms) && self.measured.fire.holds(Seen::Number(0.0)));
        let fires = fires && !is_too_young;
        let well_ms = self.at_ms.saturating_sub(state.ended_ms);
        if well_ms > WELL_MS_MAX {
            state.ended_ms = 0;
        }
        let firing = |first_ms: u64| {
            let since_ms = self.told_ms.saturating_sub(self.at_ms.saturating_sub(first_ms));
            Phase::Firing { since_ms, said_ms: self.now_ms }
        };
        let before = state.phase;
        let (phase, kind) = match before {
            Phase::Ok if fires && for_ms == 0 => (firing(self.at_ms), Some(Kind::Fired)),
            Phase::Ok if fires => (Phase::Pending { since_ms: self.at_ms }, Some(Kind::Pending)),
            Phase::Pending { .. } if !fires => (Phase::Ok, Some(Kind::Lapsed)),
            Phase::Pending { .. } if state.is_interrupted(self.gap_ms, for_ms) => {
                (Phase::Pending { since_ms: self.at_ms }, None)
            }
            Phase::Pending { since_ms } if self.at_ms.saturating_sub(since_ms) >= for_ms => {
                (firing(since_ms), Some(Kind::Fired))
            }
            Phase::Firing { .. }
                if clears && self.is_clear_for_long(state, clear_for_ms.max(state.relapse_ms)) =>
            {
                (Phase::Ok, Some(Kind::Resolved))
            }
            phase => (phase, None),
        };
        match kind {
            Some(Kind::Fired) if state.ended_ms > 0 => state.relapse_ms = 2 * well_ms,
            Some(Kind::Resolved) if clear_for_ms > 0 => {
                (state.ended_ms, state.relapse_ms) = (state.clear_since_ms, 0);
            }
            _ => {}
        }
        if !clears || kind == Some(Kind::Resolved) {
            state.clear_since_ms = 0;
        }
        state.phase = phase;
        kind
    }

    /// Notes that this sample meets the condition that ends the alert. Returns whether the samples have met this
    /// condition for long enough.
    fn is_clear_for_long(&self, state: &mut TopicState, clear_for_ms: u64) -> bool {
        if state.clear_since_ms == 0 || state.is_interrupted(self.gap_ms, clear_for_ms) {
            state.clear_since_ms = self.at_ms;
        }
        self.at_ms.saturating_sub(state.clear_since_ms) >= clear_for_ms
    }
}

/// Decides which channels are notified of the change that a sample caused. Also updates `after.told`, which says
/// whether the last message to people reported the alert as firing.
fn hear(
    before: &TopicState,
    after: &mut TopicState,
    kind: Option<Kind>,
    late: bool,
) -> Option<(Kind, Audience)> {
    let firing = after.is_firing();
    match kind {
        Some(kind @ (Kind::Pending | Kind::Lapsed)) => Some((kind, Audience::Quiet)),
        Some(kind) if late => Some((kind, Audience::Quiet)),
        // People are not notified, because they already assume the new state. Either the alert ends and they were never
        // told that it fired, or it fires again and they were never told that it had ended.
        Some(kind) if firing == before.told => Some((kind, Audience::Quiet)),
        Some(kind) => {
            after.told = firing;
            Some((kind, Audience::Everyone))
        }
        None if late || firing == before.told || matches!(after.phase, Phase::Pending { .. }) => {
            None
        }
        None => {
            after.told = firing;
            Some((if firing { Kind::Fired } else { Kind::Resolved }, Audience::AllButConsole))
        }
    }
}
