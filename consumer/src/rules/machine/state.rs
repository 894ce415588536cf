//! The state that is stored for each pair of a rule and a topic: whether the rule fires, and since when. Each timestamp
//! in the state comes from one of two clocks: the clock of the measuring machine (the source), or the consumer's clock.

use serde::{Deserialize, Serialize};

use super::super::condition::{Growth, Mean, Measured};
use super::Reading;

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
pub enum Phase {
    /// There is no problem.
    #[default]
    Ok,
    /// The value is beyond the limit, but not yet for long enough.
    Pending {
        /// The time of the first sample beyond the limit, by the clock of the machine that measured it.
        since_ms: u64,
    },
    /// The rule is firing.
    Firing {
        /// When the problem began, by the consumer's clock.
        since_ms: u64,
        /// When the last alert or reminder was issued, by the consumer's clock.
        said_ms: u64,
    },
}

/// The state of a topic under a rule. Times are Unix milliseconds.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct TopicState {
    /// Whether the rule fires for the topic.
    #[serde(flatten)]
    pub phase: Phase,
    /// Whether the last notification sent to users said that the rule is firing.
    pub told: bool,
    /// The time of the newest sample, by the clock of the machine that measured it.
    pub sample_ms: u64,
    /// When the last sample arrived, by the consumer's clock.
    pub heard_ms: u64,
    /// For how long the consumer could have received a sample since then, up to `checked_ms`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub unheard_ms: u64,
    /// When `unheard_ms` was last increased, by the consumer's clock.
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
    /// The value that the rule compared last. This is the value of the newest sample, unless the rule
    /// compares a growth or a mean.
    pub value: f64,
    /// The time since which all samples have met the condition that ends the alert, or 0 if the last sample did not
    /// meet it. The time is by the clock of the measuring machine. The alert ends when the condition has held for long
    /// enough.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub clear_since_ms: u64,
    /// The time since which `clear` had held when the last alert ended, by the clock of the machine that measured it.
    /// It is 0 if there was no alert or if the last alert ended long ago. Only rules with `clear_for` use this time.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub ended_ms: u64,
    /// The minimum time for which the rule's `clear` condition must hold to end the current alert. This is set only if
    /// the alert fired soon after the previous alert had ended.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub relapse_ms: u64,
    /// When the topic's container was removed, by the consumer's clock, or 0 if it exists.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub removed_ms: u64,
    /// Whether a reminder was held back, for example by a mute, and must be sent later.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reminder_owed: bool,
    /// The growth of the counter, for rules that compare growth.
    #[serde(default, skip_serializing_if = "Growth::is_empty")]
    pub growth: Growth,
    /// The mean, for rules that compare a mean. It is not stored, so it is computed anew after a restart.
    #[serde(skip)]
    pub mean: Mean,
}

impl TopicState {
    /// Returns the latest of this state's timestamps that come from the consumer's own clock.
    #[must_use]
    pub fn noted_ms(&self) -> u64 {
        match self.phase {
            Phase::Firing { said_ms, .. } => self.heard_ms.max(said_ms),
            _ => self.heard_ms,
        }
    }

    /// Shifts the timestamps that were taken from the consumer's clock, after that clock was changed by `by_ms`.
    pub fn clock_set(&mut self, by_ms: i64) {
        self.heard_ms = self.heard_ms.saturating_add_signed(by_ms);
        self.checked_ms = self.checked_ms.saturating_add_signed(by_ms);
        if self.removed_ms > 0 {
            self.removed_ms = self.removed_ms.saturating_add_signed(by_ms).max(1);
        }
        if let Phase::Firing { since_ms, said_ms } = &mut self.phase {
            *since_ms = since_ms.saturating_add_signed(by_ms);
            *said_ms = said_ms.saturating_add_signed(by_ms);
        }
    }

    /// Adjusts the times of samples after the measuring machine's clock was changed by `by_ms`, so that
    /// measured durations stay correct.
    fn source_clock_set(&mut self, by_ms: i64) {
        self.sample_ms = self.sample_ms.saturating_add_signed(by_ms);
        self.growth.clock_set(by_ms);
        self.mean.clock_set(by_ms);
        if self.clear_since_ms > 0 {
            self.clear_since_ms = self.clear_since_ms.saturating_add_signed(by_ms).max(1);
        }
        if self.ended_ms > 0 {
            self.ended_ms = self.ended_ms.saturating_add_signed(by_ms).max(1);
        }
        if let Phase::Pending { since_ms } = &mut self.phase {
            *since_ms = since_ms.saturating_add_signed(by_ms);
        }
    }

    /// Stores the timestamp of a new sample, and returns how long after the previous sample it was measured.
    /// `elapsed_ms` is the time between the arrivals of the two samples.
    pub(super) fn advance(
        &mut self,
        measured: &Measured,
        reading: Reading<'_>,
        elapsed_ms: u64,
    ) -> u64 {
        let Reading { at_ms, waited, .. } = reading;
        let unbroken_ms = self.unbroken_ms(measured.for_ms.max(measured.clear_for_ms));
        // A clock that stands still is treated as if it were set back by the time between the two arrivals.
        let was_set_back = at_ms < self.sample_ms || (at_ms == self.sample_ms && !waited);
        // Delayed samples (`waited`) arrive in quick succession although they were measured far apart. So for these
        // samples, a jump in the timestamps does not mean that the clock was set forward.
        let was_set_forward = !waited
            && at_ms.saturating_sub(self.sample_ms) > unbroken_ms
            && elapsed_ms <= unbroken_ms;
        if self.sample_ms > 0 && (was_set_back || was_set_forward) {
            let before_ms = at_ms.saturating_sub(elapsed_ms);
            self.source_clock_set(before_ms.wrapping_sub(self.sample_ms).cast_signed());
        }
        let gap_ms = at_ms.saturating_sub(self.sample_ms);
        self.sample_ms = at_ms;
        gap_ms
    }

    /// Whether samples are missing in a gap of `gap_ms`, so that it interrupts a condition that must hold for `run_ms`.
    pub(super) fn is_interrupted(&self, gap_ms: u64, run_ms: u64) -> bool {
        !self.irregular && gap_ms > self.unbroken_ms(run_ms)
    }

    /// Returns the longest gap between two samples that does not interrupt a rule's condition. `run_ms` is how long the
    /// rule requires the condition to hold.
    fn unbroken_ms(&self, run_ms: u64) -> u64 {
        self.silence_ms(run_ms.max(GAP_MS_MAX))
    }

    /// Returns when the problem began, by the consumer's clock. `now_ms` is the time of the newest sample by that
    /// clock.
    pub(in crate::rules) fn since_ms(&self, now_ms: u64) -> Option<u64> {
        match self.phase {
            Phase::Ok => None,
            Phase::Pending { since_ms } => {
                Some(now_ms.saturating_sub(self.sample_ms.saturating_sub(since_ms)))
            }
            Phase::Firing { since_ms, .. } => Some(since_ms),
        }
    }

    /// Whether the rule is firing.
    #[must_use]
    pub const fn is_firing(&self) -> bool {
        matches!(self.phase, Phase::Firing { .. })
    }

    /// Returns for how long the consumer has been able to receive a sample since the last one. It has been able to
    /// without interruption since `watching_since_ms`. An outage neither counts nor starts the count again.
    #[must_use]
    pub fn unheard_ms(&self, now_ms: u64, watching_since_ms: u64) -> u64 {
        let from_ms = self.heard_ms.max(self.checked_ms).max(watching_since_ms);
        self.unheard_ms.saturating_add(now_ms.saturating_sub(from_ms))
    }

    /// Whether the topic counts as silent. [`Self::unheard_ms`] must be at least `after_ms`, and also at least
    /// `INTERVALS_MISSED` sampling intervals.
    #[must_use]
    pub fn is_silent(&self, after_ms: u64, now_ms: u64, watching_since_ms: u64) -> bool {
        self.unheard_ms(now_ms, watching_since_ms) >= self.silence_ms(after_ms)
    }

    /// Returns how long a topic must be silent before a rule reports missing samples. This is the rule's own
    /// duration `after_ms` or `INTERVALS_MISSED` sampling intervals, whichever is longer.
    pub(super) fn silence_ms(&self, after_ms: u64) -> u64 {
        after_ms.max(self.interval_ms.saturating_mul(INTERVALS_MISSED))
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes references")]
const fn is_zero(number: &u64) -> bool {
    *number == 0
}
