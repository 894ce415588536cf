//! Log rules, which compare the number of matching lines in a window of time.
//!
//! A broker counts the lines that have arrived since the previous request, so a flood never passes through a consumer.
//! A [`LineWindow`] adds up these counts for each *source*: a container, or another topic of logs. The topic of an
//! alert is that of its source.
//!
//! Invariant: every counted line is part of at least one evaluation, even if it has left the window by then.

use std::collections::BTreeMap;

use aklight_common::budget::Budget;
use aklight_common::{Pattern, Topic};
use aklight_promql::BoundedRegex;
use aklight_protocol::api::{LineCountRequest, QuotedLine, SearchCursor, StepCount};
use aklight_protocol::monitoring::log::{ContainerSource, LOGS_PREFIX, source_of};

use crate::condition::{FieldValue, ValueCondition};
use crate::query::RULE_BYTES_MAX;
use crate::sample::VALUE;
use crate::values::parse_duration_ms;
use crate::{Comparison, Condition, Predicate, Rule, Threshold};

/// The time between two evaluations, in milliseconds.
pub const INTERVAL_MS: u64 = 3_000;

/// The default window, in milliseconds. An error that recurs every few minutes then is one alert.
const WINDOW_MS_DEFAULT: u64 = 300_000;

/// The longest window, in milliseconds. Its lines are read again whenever a consumer starts.
const WINDOW_MS_MAX: u64 = 86_400_000;

/// The number of steps in a window. A line leaves the window up to one step late.
const WINDOW_STEPS: u64 = 30;

/// The maximum number of sources with matching lines in the window of one rule. They then take about 15 MB.
const SOURCES_MAX: usize = 10_000;

/// The condition of a log rule.
#[derive(Debug, Clone, PartialEq)]
pub struct LogCondition {
    /// The regular expression of the lines that count.
    pub regex: String,
    /// The length of the window, in milliseconds.
    pub window_ms: u64,
    /// The condition on their number.
    pub count: ValueCondition,
}

impl LogCondition {
    /// Returns the condition that holds for five minutes after any matching line.
    pub(crate) fn new(regex: &str) -> Result<Self, String> {
        if regex.is_empty() {
            return Err("write a regular expression, such as \"(?i)error\"".to_owned());
        }
        BoundedRegex::new(regex, &Budget::from_bytes(RULE_BYTES_MAX))
            .map_err(|error| error.to_string())?;

        let fire = Predicate::Number(Threshold {
            comparison: Comparison::Greater,
            limit: 0.0,
        });
        Ok(Self {
            regex: regex.to_owned(),
            window_ms: WINDOW_MS_DEFAULT,
            count: ValueCondition {
                field: VALUE.to_owned(),
                clear: fire.negate(),
                fire,
                for_ms: 0,
                clear_for_ms: 0,
                window: None,
            },
        })
    }

    /// Returns the length of the steps in which lines are counted, in milliseconds.
    #[must_use]
    pub const fn step_ms(&self) -> u64 {
        self.window_ms.div_ceil(WINDOW_STEPS)
    }
}

pub(crate) fn parse_window_ms(text: &str) -> Result<u64, String> {
    match parse_duration_ms(text)? {
        ms @ 1000..=WINDOW_MS_MAX => Ok(ms),
        _ => Err("the window must be from 1s to 24h".to_owned()),
    }
}

/// Checks that a pattern can match topics of logs.
pub(crate) fn check_pattern(pattern: &Pattern) -> Result<(), String> {
    let text = pattern.as_str();
    if !text.starts_with(LOGS_PREFIX) {
        return Err(format!(
            "a rule with 'lines' applies only to topics below {LOGS_PREFIX}: write match = \"{LOGS_PREFIX}docker/+/web/#\""
        ));
    }
    let lacks_stream = text.starts_with("$logs/docker/") && pattern.levels().count() < 5;
    if lacks_stream && !text.ends_with('#') {
        return Err(format!(
            "the topic of a container's lines ends with stdout or stderr: write {text}/#"
        ));
    }
    Ok(())
}

/// Checks that the absence of lines ends an alert. A source without lines is not known, so it cannot begin one.
pub(crate) fn check_count(count: &ValueCondition) -> Result<(), String> {
    if !matches!(count.fire, Predicate::Number(_)) || !count.clear.matches(FieldValue::Number(0.0))
    {
        return Err("a log rule fires for too many lines, and its alert ends when there are none: write fire = \"> 0\". For a job that must run, add a heartbeat".to_owned());
    }
    Ok(())
}

impl Rule {
    /// Returns the condition if this is a log rule.
    #[must_use]
    pub const fn log_condition(&self) -> Option<&LogCondition> {
        match &self.condition {
            Condition::Log(condition) => Some(condition),
            _ => None,
        }
    }

    /// Whether this is a log rule that counts lines of a source.
    pub(crate) fn counts_lines_of(&self, source: &str) -> bool {
        let matches_topic = if ContainerSource::parse(source).is_some() {
            ["", "/stdout", "/stderr"]
                .iter()
                .any(|stream| self.pattern.matches(&format!("{source}{stream}")))
        } else {
            self.pattern.matches(source)
        };
        self.log_condition().is_some() && matches_topic
    }
}

/// The matching lines of one source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceCount {
    /// Their number in the window.
    pub count: u64,
    /// The newest of them.
    pub newest: QuotedLine,
}

/// One evaluation of a log rule.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogEvaluation {
    /// The sources that have matching lines.
    pub sources: BTreeMap<Topic, SourceCount>,
    /// Whether all lines are counted. Otherwise no alert ends.
    pub is_complete: bool,
}

/// The recent counts of one rule.
#[derive(Debug)]
pub struct LineWindow {
    window_ms: u64,
    /// How long a count is reported at least, in milliseconds. An alert that ends at once would be sent only as resolved.
    pub hold_ms: u64,
    /// The request for the lines that are not counted yet.
    pub request: LineCountRequest,
    sources: BTreeMap<Topic, SourceSteps>,
}

#[derive(Debug)]
struct SourceSteps {
    /// The number of lines, by the start of their step.
    counts: BTreeMap<u64, u64>,
    /// The highest number in any window since the last evaluation.
    peak: u64,
    /// The peaks of earlier evaluations that are still reported, by the time of the evaluation.
    held: BTreeMap<u64, u64>,
    newest: QuotedLine,
    newest_step_ms: u64,
}

impl LineWindow {
    /// Creates a window that begins with the lines that have arrived in the window before `end_ms`.
    #[must_use]
    pub fn new(pattern: &Pattern, condition: &LogCondition, end_ms: u64) -> Self {
        Self {
            window_ms: condition.window_ms,
            hold_ms: 0,
            request: LineCountRequest {
                pattern: pattern.to_string(),
                regex: condition.regex.clone(),
                from_ms: end_ms.saturating_sub(condition.window_ms),
                step_ms: condition.step_ms(),
                cursor: SearchCursor::default(),
            },
            sources: BTreeMap::new(),
        }
    }

    /// Whether no line is in the window.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.sources.is_empty()
    }

    /// Adds new counts.
    ///
    /// # Errors
    /// If some were left out, because there are too many sources.
    pub fn add(&mut self, mut steps: Vec<StepCount>) -> Result<(), String> {
        let mut result = Ok(());
        steps.sort_by_key(|step| {
            (
                step.start_ms,
                step.newest.as_ref().map(|line| line.position.offset),
            )
        });
        for StepCount {
            start_ms,
            count,
            newest,
        } in steps
        {
            let Some(newest) = newest else { continue };
            let Ok(topic) = Topic::new(source_of(&newest.topic)) else {
                continue;
            };
            if self.sources.len() >= SOURCES_MAX && !self.sources.contains_key(&topic) {
                result = Err(format!(
                    "more than {SOURCES_MAX} containers and services have matching lines"
                ));
                continue;
            }

            let source = self.sources.entry(topic).or_insert_with(|| SourceSteps {
                counts: BTreeMap::new(),
                peak: 0,
                held: BTreeMap::new(),
                newest: newest.clone(),
                newest_step_ms: start_ms,
            });
            if start_ms >= source.newest_step_ms {
                source.newest = newest;
                source.newest_step_ms = start_ms;
            }
            *source.counts.entry(start_ms).or_default() += count;
            source
                .counts
                .retain(|earlier_ms, _| earlier_ms + self.window_ms > start_ms);
            let in_window = source
                .counts
                .range(..=start_ms)
                .map(|(_, count)| count)
                .sum();
            source.peak = source.peak.max(in_window);
        }
        result
    }

    /// Returns the counts for the window that ends at `now_ms`, by the broker's clock. If a source had more lines in a
    /// window since the last call, it gets that number, for [`Self::hold_ms`].
    pub fn evaluate(&mut self, now_ms: u64, is_complete: bool) -> LogEvaluation {
        let mut sources = BTreeMap::new();
        let length_ms = self.window_ms + self.request.step_ms;
        self.sources.retain(|topic, source| {
            if is_complete {
                // A step in the future means that the clock was set back. It would stay until the clock reaches it.
                source
                    .counts
                    .retain(|start_ms, _| start_ms.abs_diff(now_ms) < length_ms);
            }

            let peak = std::mem::take(&mut source.peak);
            if peak > 0 {
                let held = source.held.entry(now_ms).or_default();
                *held = peak.max(*held);
            }
            source
                .held
                .retain(|held_ms, _| held_ms.abs_diff(now_ms) < self.hold_ms);

            let held = source.held.values().max().copied().unwrap_or(0);
            let count = peak.max(held).max(source.counts.values().sum());
            if count > 0 {
                let newest = source.newest.clone();
                sources.insert(topic.clone(), SourceCount { count, newest });
            }
            !source.counts.is_empty() || !source.held.is_empty()
        });
        LogEvaluation {
            sources,
            is_complete,
        }
    }
}

#[cfg(test)]
mod tests {
    use aklight_protocol::api::LinePosition;

    use super::*;

    const WEB: &str = "$logs/docker/nas/web";

    fn window() -> LineWindow {
        let pattern = Pattern::new("$logs/#").expect("valid");
        LineWindow::new(&pattern, &LogCondition::new("error").expect("valid"), 0)
    }

    fn step(start_s: u64, count: u64, stream: &str) -> StepCount {
        let newest = QuotedLine {
            topic: format!("{WEB}/{stream}"),
            position: LinePosition {
                partition: 7,
                offset: start_s,
            },
            text: format!("error at {start_s}"),
        };
        StepCount {
            start_ms: start_s * 1000,
            count,
            newest: Some(newest),
        }
    }

    fn count_at(window: &mut LineWindow, now_s: u64) -> Option<u64> {
        let evaluation = window.evaluate(now_s * 1000, true);
        evaluation.sources.get(WEB).map(|source| source.count)
    }

    #[test]
    fn both_streams_of_a_container_count_until_they_leave_the_window() {
        let mut window = window();
        window
            .add(vec![step(200, 2, "stderr"), step(100, 1, "stdout")])
            .expect("added");

        assert_eq!(
            window.evaluate(210_000, true).sources[WEB].newest.text,
            "error at 200"
        );
        assert_eq!(count_at(&mut window, 400), Some(3));
        assert_eq!(count_at(&mut window, 410), Some(2));
        assert_eq!(count_at(&mut window, 510), None);
        assert!(window.is_empty());
    }

    #[test]
    fn lines_that_are_counted_late_are_evaluated_once_in_their_own_windows() {
        let mut window = window();
        let steps = [
            step(100, 4, "stdout"),
            step(200, 3, "stdout"),
            step(900, 5, "stdout"),
        ];
        window.add(steps.into()).expect("added");

        assert_eq!(count_at(&mut window, 5000), Some(7));
        assert_eq!(count_at(&mut window, 5003), None);
    }

    #[test]
    fn a_late_count_is_held_until_its_notification_is_sent() {
        let mut window = window();
        window.hold_ms = 11_000;
        window.add(vec![step(100, 4, "stdout")]).expect("added");

        assert_eq!(count_at(&mut window, 5000), Some(4));
        assert_eq!(count_at(&mut window, 5009), Some(4));
        assert_eq!(count_at(&mut window, 5012), None);
        assert!(window.is_empty());
    }
}
