//! The state that is stored for each pair of a rule and a topic: whether the rule fires, and since when. Each timestamp
//! in the state comes from one of two clocks: the clock of the source host (the source), or the consumer's clock.

use serde::{Deserialize, Serialize};

use super::super::condition::{CounterIncrease, ValueCondition, WindowMean};
use super::RuleInput;

/// The number of sampling intervals that must pass without a sample before a rule can report missing
/// samples. This tolerates one lost sample followed by one late sample.
const INTERVALS_MISSED: u64 = 3;

/// If two consecutive samples meet a rule's condition and are at most this many milliseconds apart, the condition is
/// assumed to hold between them too. A longer gap interrupts the condition, because the values within it are unknown. A
/// minute is usually enough, because samples are much closer together. The allowed gap is raised to the rule's duration
/// `for`, or to `INTERVALS_MISSED` sampling intervals, if either is longer.
const GAP_MS_MAX: u64 = 60_000;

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
        /// When the last alert or reminder was issued, by the consumer's clock.
        #[serde(rename = "said_ms")]
        notified_ms: u64,
    },
}

/// The state of a topic under a rule. Times are Unix milliseconds.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct TopicState {
    /// Whether the rule fires for the topic.
    #[serde(flatten)]
    pub phase: AlertPhase,
    /// Whether the last notification reported the rule as firing.
    #[serde(rename = "told")]
    pub firing_notified: bool,
    /// The time of the newest sample, by the clock of the host that measured it.
    pub sample_ms: u64,
    /// When the last sample arrived, by the consumer's clock.
    #[serde(rename = "heard_ms")]
    pub last_seen_ms: u64,
    /// For how long the consumer could have received a sample since then, up to `checked_ms`.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[serde(rename = "unheard_ms")]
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
    /// count, so a high count suggests that this topic is no longer measured.
    #[serde(skip)]
    pub missed: u32,
    /// The value that the rule compared last. This is the value of the newest sample, unless the rule compares an
    /// increase or a mean.
    pub value: f64,
    /// The time since which all samples have met the condition that ends the alert, or 0 if the last sample did not
    /// meet it. The time is by the clock of the source host. The alert ends when the condition has held for long
    /// enough.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub clear_since_ms: u64,
    /// The time since which `clear` had held when the last alert ended, by the clock of the host that measured it. It
    /// is 0 if there was no alert or if the last alert ended long ago. Only rules with `clear_for` use this time.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub ended_ms: u64,
    /// The minimum time for which the rule's `clear` condition must hold to end the current alert. This is set only if
    /// the alert fired soon after the previous alert had ended.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[serde(rename = "relapse_ms")]
    pub recurrence_clear_ms: u64,
    /// When the topic's container was removed, by the consumer's clock, or 0 if it exists.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub removed_ms: u64,
    /// Whether a reminder was suppressed, for example by a mute, and must be sent later.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "reminder_owed")]
    pub reminder_pending: bool,
    /// The increase of the counter, for rules that compare increase.
    #[serde(default, skip_serializing_if = "CounterIncrease::is_empty")]
    #[serde(rename = "growth")]
    pub increase: CounterIncrease,
    /// The mean, for rules that compare a mean. It is not stored, so it is computed anew after a restart.
    #[serde(skip)]
    pub mean: WindowMean,
}

impl TopicState {
    /// Returns the latest of this state's timestamps that come from the consumer's own clock.
    #[must_use]
    pub fn latest_ms(&self) -> u64 {
        match self.phase {
            AlertPhase::Firing { notified_ms, .. } => self.last_seen_ms.max(notified_ms),
            _ => self.last_seen_ms,
        }
    }

    /// Shifts the timestamps that were taken from the consumer's clock, after that clock was changed by `by_ms`.
    pub fn on_clock_jump(&mut self, by_ms: i64) {
        self.last_seen_ms = self.last_seen_ms.saturating_add_signed(by_ms);
        self.checked_ms = self.checked_ms.saturating_add_signed(by_ms);
        if self.removed_ms > 0 {
            self.removed_ms = self.removed_ms.saturating_add_signed(by_ms).max(1);
        }
        if let AlertPhase::Firing { since_ms, notified_ms } = &mut self.phase {
            *since_ms = since_ms.saturating_add_signed(by_ms);
            *notified_ms = notified_ms.saturating_add_signed(by_ms);
        }
    }

    /// Adjusts the times of samples after the source host's clock was changed by `by_ms`, so that measured durations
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
    pub(super) fn advance(
        &mut self,
        condition: &ValueCondition,
        input: RuleInput<'_>,
        elapsed_ms: u64,
    ) -> u64 {
        let RuleInput { at_ms, delayed, .. } = input;
        let max_gap_ms = self.max_gap_ms(condition.for_ms.max(condition.clear_for_ms));
        // A clock that stands still is treated as if it were set back by the time between the two arrivals.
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
    pub(super) fn is_interrupted(&self, gap_ms: u64, duration_ms: u64) -> bool {
        !self.irregular && gap_ms > self.max_gap_ms(duration_ms)
    }

    /// Returns the longest gap between two samples that does not interrupt a rule's condition. `duration_ms` is how
    /// long the rule requires the condition to hold.
    fn max_gap_ms(&self, duration_ms: u64) -> u64 {
        self.absence_threshold_ms(duration_ms.max(GAP_MS_MAX))
    }

    /// Returns when the problem began, by the consumer's clock. `now_ms` is the time of the newest sample by that
    /// clock.
    pub(in crate::rules) fn since_ms(&self, now_ms: u64) -> Option<u64> {
        match self.phase {
            AlertPhase::Ok => None,
            AlertPhase::Pending { since_ms } => {
                Some(now_ms.saturating_sub(self.sample_ms.saturating_sub(since_ms)))
            }
            AlertPhase::Firing { since_ms, .. } => Some(since_ms),
        }
    }

    /// Whether the rule is firing.
    #[must_use]
    pub const fn is_firing(&self) -> bool {
        matches!(self.phase, AlertPhase::Firing { .. })
    }

    /// Returns for how long the consumer has been able to receive a sample since the last one. It has been able to
    /// without interruption since `receiving_since_ms`. An outage neither counts nor starts the count again.
    #[must_use]
    pub fn absent_ms(&self, now_ms: u64, receiving_since_ms: u64) -> u64 {
        let from_ms = self.last_seen_ms.max(self.checked_ms).max(receiving_since_ms);
        self.absent_ms.saturating_add(now_ms.saturating_sub(from_ms))
    }

    /// Whether the topic counts as silent. [`Self::absent_ms`] must be at least `after_ms`, and also at least
    /// `INTERVALS_MISSED` sampling intervals.
    #[must_use]
    pub fn is_silent(&self, after_ms: u64, now_ms: u64, receiving_since_ms: u64) -> bool {
        self.absent_ms(now_ms, receiving_since_ms) >= self.absence_threshold_ms(after_ms)
    }

    /// Returns how long a topic must be silent before a rule reports missing samples. This is the rule's own
    /// duration `after_ms` or `INTERVALS_MISSED` sampling intervals, whichever is longer.
    pub(super) fn absence_threshold_ms(&self, after_ms: u64) -> u64 {
        after_ms.max(self.interval_ms.saturating_mul(INTERVALS_MISSED))
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes references")]
const fn is_zero(number: &u64) -> bool {
    *number == 0
}
