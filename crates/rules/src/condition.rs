//! The conditions of rules. A rule can fire when a number is beyond a limit, when a field equals or differs from a
//! word, when a counter grows too fast, or when samples are missing.
//!
//! Numbers are compared by a [`Threshold`]. Words are the texts and booleans of a payload (`health`, `oom_killed`),
//! which only `==` and `!=` can compare. Two numbers are computed from many samples: the increase of a counter within a
//! window ([`CounterIncrease`]), and the mean of a window ([`WindowMean`]). With the mean, a rule detects a high load
//! even if the load drops for a second.
//!
//! Invariant: `fire` and `clear` of a condition compare the same kind of value, and never hold at the same time.
//! Conditions over several topics are not supported.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::log_rule::LogCondition;
use crate::sample::Sample;
use crate::threshold::{Comparison, Threshold};

/// The number of buckets in the window of a counter. An increase leaves the window up to one bucket late.
const INCREASE_BUCKETS: u64 = 64;

/// The condition under which a rule fires.
#[derive(Debug, Clone, PartialEq)]
pub enum Condition {
    /// A field of the sample matches a predicate.
    Value(ValueCondition),
    /// A series is in the result of a PromQL query. The condition gets 1 if it is, and 0 if it is not.
    Query(ValueCondition),
    /// Too many lines of a log match.
    Log(LogCondition),
    /// No sample arrived.
    Absent {
        /// The time without a sample after which the rule fires, in milliseconds.
        after_ms: u64,
    },
}

/// A condition on the values of samples.
#[derive(Debug, Clone, PartialEq)]
pub struct ValueCondition {
    /// The name of the field in the payload.
    pub field: String,
    /// The predicate that makes the rule fire.
    pub fire: Predicate,
    /// The predicate that resolves the alert. It never holds together with `fire`.
    pub clear: Predicate,
    /// How long `fire` must hold before the rule fires, in milliseconds.
    pub for_ms: u64,
    /// How long `clear` must hold before the alert resolves, in milliseconds.
    pub clear_for_ms: u64,
    /// If set, the rule compares the increase or the mean within this time window, instead of the value of each sample.
    pub window: Option<WindowFunction>,
}

/// A value that is computed from the samples of a time window. Each variant holds the length of the
/// window in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WindowFunction {
    /// The increase of a counter within this duration.
    Increase(u64),
    /// The mean over this duration.
    Average(u64),
}

/// A comparison with a number or a word.
#[derive(Debug, Clone, PartialEq)]
pub enum Predicate {
    /// A comparison with a number, such as `> 80`.
    Number(Threshold),
    /// A comparison with a word, such as `== unhealthy` or `!= true`.
    Text {
        /// Whether the value must equal the word (`==`) or differ from it (`!=`).
        is_equal: bool,
        word: String,
    },
}

/// The value of a sample's field, as a rule compares it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum FieldValue<'a> {
    Number(f64),
    /// A text, or a boolean as `true` or `false`.
    Text(&'a str),
}

impl Predicate {
    /// Whether the predicate holds for a value. A predicate of numbers never holds for a word, and a predicate of words
    /// never for a number.
    pub fn matches(&self, field_value: FieldValue<'_>) -> bool {
        match (self, field_value) {
            (Self::Number(threshold), FieldValue::Number(value)) => threshold.matches(value),
            (Self::Text { is_equal, word }, FieldValue::Text(actual)) => {
                (word == actual) == *is_equal
            }
            _ => false,
        }
    }

    #[must_use]
    pub fn negate(&self) -> Self {
        match self {
            Self::Number(threshold) => Self::Number(threshold.negate()),
            Self::Text { is_equal, word } => Self::Text {
                is_equal: !is_equal,
                word: word.clone(),
            },
        }
    }

    /// Finds a value for which both `self` and `other` hold. Returns the value as text for an error, or `None` if there
    /// is no such value.
    pub fn overlap(&self, other: &Self) -> Option<String> {
        match (self, other) {
            (Self::Number(one), Self::Number(two)) => {
                one.overlap(two).map(|value| value.to_string())
            }
            (
                Self::Text {
                    is_equal: true,
                    word,
                },
                Self::Text { .. },
            ) => other.matches(FieldValue::Text(word)).then(|| word.clone()),
            (
                Self::Text {
                    is_equal: false, ..
                },
                Self::Text { is_equal: true, .. },
            ) => other.overlap(self),
            (Self::Text { word, .. }, Self::Text { word: another, .. }) => {
                Some(format!("neither {word} nor {another}"))
            }
            _ => None,
        }
    }

    /// Whether both predicates compare numbers, or both compare words.
    pub const fn has_same_type(&self, other: &Self) -> bool {
        matches!(
            (self, other),
            (Self::Number(_), Self::Number(_)) | (Self::Text { .. }, Self::Text { .. })
        )
    }

    /// Whether the predicate compares with a single value and not with a range.
    pub const fn is_equality(&self) -> bool {
        match self {
            Self::Number(threshold) => {
                matches!(
                    threshold.comparison,
                    Comparison::Equal | Comparison::NotEqual
                )
            }
            Self::Text { .. } => true,
        }
    }
}

/// The error for a text that is not a valid comparison, such as `> 80` or `== unhealthy`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "'{0}' is not a threshold: write a comparison (> >= < <= == !=) and a number, as in \"> 80\", or == or != and a word, as in \"== unhealthy\""
)]
pub struct PredicateError(String);

impl FromStr for Predicate {
    type Err = PredicateError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Ok(threshold) = text.parse() {
            return Ok(Self::Number(threshold));
        }

        let trimmed = text.trim();
        for (symbol, is_equal) in [("==", true), ("!=", false)] {
            if let Some(word) = trimmed.strip_prefix(symbol).map(str::trim)
                && is_word(word)
            {
                return Ok(Self::Text {
                    is_equal,
                    word: word.to_owned(),
                });
            }
        }
        Err(PredicateError(text.to_owned()))
    }
}

/// Whether a text is a word: a letter, followed by any letters, digits, `_`, `-` or `.`. Any other text is assumed to
/// be meant as a number.
fn is_word(text: &str) -> bool {
    text.starts_with(|c: char| c.is_alphabetic())
        && text
            .chars()
            .all(|c| c.is_alphanumeric() || matches!(c, '_' | '-' | '.'))
}

impl fmt::Display for Predicate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(threshold) => threshold.fmt(f),
            Self::Text { is_equal, word } => {
                write!(f, "{} {word}", if *is_equal { "==" } else { "!=" })
            }
        }
    }
}

impl ValueCondition {
    /// Returns the sample's value for the field that this condition tests. Returns `None` if the field is missing, or
    /// if its type does not suit the predicate.
    pub fn field_value<'a>(&self, sample: &'a Sample) -> Option<FieldValue<'a>> {
        match &self.fire {
            Predicate::Number(_) => sample.coerced_number(&self.field).map(FieldValue::Number),
            // A boolean may also be sent as 1 or 0.
            Predicate::Text { word, .. } if matches!(word.as_str(), "true" | "false") => {
                let flag = sample.flag(&self.field)?;
                Some(FieldValue::Text(if flag { "true" } else { "false" }))
            }
            Predicate::Text { .. } => sample.text(&self.field).map(FieldValue::Text),
        }
    }
}

/// The increase of a counter. If a value is lower than the one before, the counter was reset: the value becomes the new
/// baseline and does not count as increase.
///
/// Invariant: the stored increases (`steps`) are in the order of time, and there are at most `INCREASE_BUCKETS` + 1.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct CounterIncrease {
    last: Option<f64>,
    steps: Vec<IncreaseStep>,
    /// The time of the first value.
    started_ms: u64,
}

/// The increase within one bucket of the window. It is stored as a pair.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(from = "(u64, f64)", into = "(u64, f64)")]
struct IncreaseStep {
    /// The time of the last increase in the bucket.
    at_ms: u64,
    delta: f64,
}

impl From<(u64, f64)> for IncreaseStep {
    fn from((at_ms, delta): (u64, f64)) -> Self {
        Self { at_ms, delta }
    }
}

impl From<IncreaseStep> for (u64, f64) {
    fn from(step: IncreaseStep) -> Self {
        (step.at_ms, step.delta)
    }
}

impl CounterIncrease {
    /// Adds a value of the counter and returns its increase within the last `window_ms`.
    pub fn push(&mut self, at_ms: u64, value: f64, window_ms: u64) -> f64 {
        match self.last {
            None => self.started_ms = at_ms,
            Some(last) if value > last => {
                let bucket_ms = window_ms.div_ceil(INCREASE_BUCKETS).max(1);
                let merged = self
                    .steps
                    .pop_if(|step| step.at_ms / bucket_ms == at_ms / bucket_ms);
                let before = merged.map_or(0.0, |step| step.delta);
                let delta = saturating_add(before, saturating_add(value, -last));
                self.steps.push(IncreaseStep { at_ms, delta });
            }
            Some(_) => {}
        }

        self.last = Some(value);
        self.steps
            .retain(|step| step.at_ms.saturating_add(window_ms) > at_ms);
        self.within(at_ms, window_ms)
    }

    /// Returns the increase within the `window_ms` before `at_ms`.
    pub fn within(&self, at_ms: u64, window_ms: u64) -> f64 {
        self.steps
            .iter()
            .filter(|step| step.at_ms.saturating_add(window_ms) > at_ms)
            .fold(0.0, |sum, step| saturating_add(sum, step.delta))
    }

    /// Whether the counter has been observed for the whole window before `at_ms`.
    pub fn covers(&self, at_ms: u64, window_ms: u64) -> bool {
        at_ms.saturating_sub(self.started_ms) >= window_ms
    }

    /// Moves the baseline to 0 if `value` is below it. Call it before [`Self::push`] for a series of the type counter,
    /// which decreases only at a reset.
    pub fn detect_reset(&mut self, value: f64) {
        self.last = self.last.map(|last| if value < last { 0.0 } else { last });
    }

    /// Adjusts the stored times after the source host's clock has jumped by `by_ms`.
    pub fn on_clock_jump(&mut self, by_ms: i64) {
        self.started_ms = self.started_ms.saturating_add_signed(by_ms);
        for step in &mut self.steps {
            step.at_ms = step.at_ms.saturating_add_signed(by_ms);
        }
    }

    /// Whether the counter has increased within the window before its last value.
    pub fn has_steps(&self) -> bool {
        !self.steps.is_empty()
    }

    /// Whether no value has been added yet.
    pub fn is_empty(&self) -> bool {
        self.last.is_none()
    }
}

/// The number of buckets in the window of a mean. The window slides by one bucket at a time.
const MEAN_BUCKETS: u64 = 30;

/// The mean of the samples in a time window. The mean is unknown until samples cover the whole window,
/// so that a short peak after a start is not mistaken for the average.
///
/// Invariant: the buckets are in time order, and there are at most `MEAN_BUCKETS` + 1.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct WindowMean {
    started_ms: u64,
    buckets: Vec<MeanBucket>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
struct MeanBucket {
    at_ms: u64,
    sum: f64,
    count: u32,
}

impl WindowMean {
    /// Adds a value and returns the mean of the last `window_ms` milliseconds. Returns `None` until the samples cover
    /// that much time.
    pub fn push(&mut self, at_ms: u64, value: f64, window_ms: u64) -> Option<f64> {
        if self.buckets.is_empty() {
            self.started_ms = at_ms;
        }
        self.buckets
            .retain(|bucket| bucket.at_ms.saturating_add(window_ms) > at_ms);

        match self.buckets.last_mut() {
            Some(bucket) if at_ms < bucket.at_ms.saturating_add(window_ms / MEAN_BUCKETS) => {
                bucket.sum = saturating_add(bucket.sum, value);
                bucket.count += 1;
            }
            _ => self.buckets.push(MeanBucket {
                at_ms,
                sum: value,
                count: 1,
            }),
        }

        let mut sum = 0.0;
        let mut count = 0.0;
        for bucket in &self.buckets {
            sum = saturating_add(sum, bucket.sum);
            count += f64::from(bucket.count);
        }
        (at_ms.saturating_sub(self.started_ms) >= window_ms).then(|| sum / count)
    }

    /// Adjusts the stored times after the source host's clock has jumped by `by_ms`.
    pub fn on_clock_jump(&mut self, by_ms: i64) {
        self.started_ms = self.started_ms.saturating_add_signed(by_ms);
        for bucket in &mut self.buckets {
            bucket.at_ms = bucket.at_ms.saturating_add_signed(by_ms);
        }
    }
}

/// Adds two finite numbers. The result is finite too, because the state file is JSON, which has no infinity.
fn saturating_add(one: f64, other: f64) -> f64 {
    (one + other).clamp(f64::MIN, f64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn predicate(text: &str) -> Predicate {
        text.parse().expect(text)
    }

    #[test]
    fn huge_values_keep_the_state_finite_and_serializable() {
        let mut increase = CounterIncrease::default();
        let mut mean = WindowMean::default();
        for (at_ms, value) in [(1, -1e308), (2, 1.7e308), (3, 1.7e308), (4, 1.7e308)] {
            assert!(increase.push(at_ms, value, 60_000).is_finite());
            assert!(mean.push(at_ms, value, 1000).is_none());
        }
        assert!(mean.push(1001, 1.7e308, 1000).is_some_and(f64::is_finite));
        let state = serde_json::to_string(&increase).expect("JSON");
        serde_json::from_str::<CounterIncrease>(&state).expect("readable");
    }

    #[test]
    fn texts_are_compared_for_equality() {
        assert_eq!(predicate("== unhealthy").to_string(), "== unhealthy");
        assert!(predicate("==true").matches(FieldValue::Text("true")));
        assert!(predicate("!= running").matches(FieldValue::Text("exited")));
        assert!(
            !predicate("!= running").matches(FieldValue::Number(1.0)),
            "a number is not a word"
        );
        assert_eq!(
            predicate("> 80"),
            Predicate::Number("> 80".parse().expect("one"))
        );

        for bad in [
            "> unhealthy",
            "== ",
            "unhealthy",
            "== 80%",
            "== un healthy",
            "=! x",
        ] {
            assert!(bad.parse::<Predicate>().is_err(), "{bad}");
        }
    }

    #[test]
    fn text_predicates_overlap_if_one_text_matches_both() {
        assert_eq!(predicate("== a").overlap(&predicate("== b")), None);
        assert_eq!(predicate("== a").overlap(&predicate("!= a")), None);
        assert_eq!(
            predicate("== a").overlap(&predicate("!= b")),
            Some("a".to_owned())
        );
        assert_eq!(
            predicate("!= b").overlap(&predicate("== a")),
            Some("a".to_owned())
        );
        assert!(predicate("!= a").overlap(&predicate("!= b")).is_some());
        assert_eq!(
            predicate("== a").overlap(&predicate("== a")),
            Some("a".to_owned())
        );
    }

    #[test]
    fn the_increase_covers_the_window_and_ignores_counter_resets() {
        let mut increase = CounterIncrease::default();
        let increases: Vec<f64> = [
            (0, 7.0),
            (10, 8.0),
            (20, 10.0),
            (30, 0.0),
            (40, 1.0),
            (111, 1.0),
        ]
        .into_iter()
        .map(|(at_ms, value)| increase.push(at_ms, value, 100))
        .collect();
        assert_eq!(increases, [0.0, 1.0, 3.0, 3.0, 4.0, 3.0]);
    }

    #[test]
    fn the_mean_is_unknown_until_its_window_is_full() {
        let mut mean = WindowMean::default();
        let mut push_all = |seconds: std::ops::RangeInclusive<u64>, value: f64| {
            seconds
                .map(|second| mean.push(second * 1000, value, 60_000))
                .last()
                .flatten()
        };
        assert_eq!(push_all(1..=60, 100.0), None);
        assert_eq!(push_all(61..=61, 100.0), Some(100.0));
        assert_eq!(
            push_all(62..=91, 0.0).map(f64::round),
            Some(49.0),
            "precise to two seconds"
        );
        assert_eq!(push_all(92..=121, 0.0), Some(0.0));
        assert!(mean.buckets.len() <= 31);
    }

    #[test]
    fn a_busy_counter_uses_bounded_memory() {
        let mut increase = CounterIncrease::default();
        let mut last = 0.0;
        for n in 0..1000_u32 {
            last = increase.push(n.into(), n.into(), 10_000);
        }
        assert!(increase.steps.len() as u64 <= INCREASE_BUCKETS + 1);
        assert!((last - 999.0).abs() < 1e-9, "{last}");
    }
}
