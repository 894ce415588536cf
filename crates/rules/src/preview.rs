//! Finds out when one rule would have fired, with the state machines of a running consumer. This module does no I/O.
//!
//! Unlike a backtest of all rules, it takes one topic after the other, so the caller need not merge them by time. It
//! does not see the labels of containers, which may replace the rule.

use std::collections::HashMap;

pub use aklight_client::QuerySample;
use aklight_common::Topic;
use aklight_common::budget::Budget;
use aklight_common::sample::ChartPoint;
use aklight_protocol::api::StepCount;
use serde::Serialize;

use crate::alert::summarize;
use crate::backtest::{Backtest, BacktestAlert};
use crate::container::container_of;
use crate::log_rule::LineWindow;
use crate::{ChangeKind, Comparison, Condition, Predicate, RuleSet, WindowFunction};

/// An alert ends with the last sample of its topic, if that is older than this many milliseconds.
const STALE_AFTER_MS: u64 = 300_000;

/// One period in which an alert would have been firing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct FiringPeriod {
    /// The topic of the alert.
    pub topic: String,
    /// The text that a notification would have had.
    pub text: String,
    /// When it would have fired, in Unix milliseconds.
    pub start_ms: u64,
    /// When it would have been resolved; `None` if it would still fire.
    pub end_ms: Option<u64>,
}

/// The state of a preview.
#[derive(Debug)]
pub struct RulePreview {
    rules: RuleSet,
    backtest: Backtest,
    budget: Budget,
    /// The topic that is being replayed, and the time of its last sample.
    current: Option<(Topic, u64)>,
    /// The indexes of the periods that have not ended, by topic.
    open: HashMap<String, usize>,
    /// The periods so far.
    pub periods: Vec<FiringPeriod>,
}

impl RulePreview {
    /// Begins the preview of a set with one rule. The periods are incomplete if the budget is exhausted afterwards.
    #[must_use]
    pub fn new(rules: RuleSet, budget: Budget) -> Self {
        Self {
            backtest: Backtest::new(rules.clone()),
            rules,
            budget,
            current: None,
            open: HashMap::new(),
            periods: Vec::new(),
        }
    }

    /// Returns the field that the rule compares with a number, if it does.
    #[must_use]
    pub fn field(&self) -> Option<&str> {
        self.rules.list.first()?.field()
    }

    /// Returns from when on the samples of a topic matter, or `None` if the rule cannot fire for it. `steps` has the
    /// values of [`Self::field`] in each step.
    #[must_use]
    pub fn first_relevant_ms(&self, steps: &[ChartPoint]) -> Option<i64> {
        let Some(Condition::Value(condition)) = self.rules.list.first().map(|rule| &rule.condition)
        else {
            return Some(0);
        };
        let (threshold, window_ms) = match (&condition.fire, condition.window) {
            (Predicate::Number(threshold), None) => (threshold, 0),
            (Predicate::Number(threshold), Some(WindowFunction::Average(ms)))
                if threshold.comparison != Comparison::Equal =>
            {
                (threshold, ms)
            }
            _ => return Some(0),
        };

        let may_fire = |step: &&ChartPoint| {
            [
                step.min,
                step.max,
                threshold.limit.max(step.min).min(step.max),
            ]
            .into_iter()
            .any(|candidate| threshold.matches(candidate))
        };
        steps
            .iter()
            .find(may_fire)
            .map(|step| step.start_ms.saturating_sub(2 * window_ms.cast_signed()))
    }

    /// Replays a sample. All samples of a topic must come in the order of their times, followed by [`Self::end_topic`].
    pub fn process_sample(&mut self, topic: &Topic, ms: u64, payload: &[u8]) {
        match &mut self.current {
            Some((_, last_ms)) => *last_ms = ms,
            None => self.current = Some((topic.clone(), ms)),
        }
        let alerts = self.backtest.process_record(topic, payload, ms);
        self.record(alerts);
    }

    /// Ends the samples of a topic. `now_ms` is the end of the preview.
    pub fn end_topic(&mut self, now_ms: u64) {
        let Some((topic, last_ms)) = self.current.take() else {
            return;
        };

        // A container that sends no more samples has usually been removed, which ends its alerts.
        let is_container = container_of(&topic).is_some();
        if !is_container {
            let alerts = self.backtest.advance_to(now_ms);
            self.record(alerts);
        }

        for (_, index) in self.open.drain() {
            if is_container && now_ms.saturating_sub(last_ms) > STALE_AFTER_MS {
                self.periods[index].end_ms = Some(last_ms);
            }
        }
        self.backtest = Backtest::new(self.rules.clone());
    }

    /// Replays the results of a PromQL rule's query at `times`, which follow those of the previous call.
    ///
    /// # Errors
    /// If there are too many alerts, or a template fails.
    pub fn process_results(
        &mut self,
        times: impl Iterator<Item = u64>,
        samples: Vec<QuerySample>,
    ) -> Result<(), String> {
        let Some(group) = self.rules.groups.first() else {
            return Ok(());
        };
        let Some(rule) = group.rules.first() else {
            return Ok(());
        };
        let alerts = self
            .backtest
            .process_results((group, rule), times, samples, &self.budget)?;
        self.record(alerts);
        Ok(())
    }

    /// Replays the counts of a log rule, from the first one up to `now_ms`.
    ///
    /// # Errors
    /// If there are too many sources, or the budget is exhausted.
    pub fn process_line_counts(
        &mut self,
        mut window: LineWindow,
        mut steps: Vec<StepCount>,
        now_ms: u64,
    ) -> Result<(), String> {
        let Some(rule) = self.rules.list.first().cloned() else {
            return Ok(());
        };
        steps.sort_by_key(|step| step.start_ms);
        let mut steps = steps.into_iter().peekable();

        let mut at_ms = 0;
        loop {
            self.budget.check().map_err(|error| error.to_string())?;
            let next_ms = steps.peek().map(|step| step.start_ms);
            at_ms = if window.is_empty() && self.open.is_empty() {
                next_ms.unwrap_or(u64::MAX)
            } else {
                at_ms + window.request.step_ms
            };
            if at_ms > now_ms {
                return Ok(());
            }

            let due = std::iter::from_fn(|| steps.next_if(|step| step.start_ms <= at_ms));
            window.add(due.collect())?;
            let evaluation = window.evaluate(at_ms, true);
            let alerts = self.backtest.process_line_counts(&rule, &evaluation, at_ms);
            self.record(alerts);
        }
    }

    fn record(&mut self, alerts: Vec<BacktestAlert>) {
        for BacktestAlert { alert, .. } in alerts {
            if alert.kind == ChangeKind::Fired && !self.open.contains_key(&alert.topic) {
                let text = summarize(&alert);
                let bytes = 2 * size_of::<FiringPeriod>() + alert.topic.len() + text.len();
                if self.budget.charge(bytes).is_err() {
                    return;
                }

                self.open.insert(alert.topic.clone(), self.periods.len());
                self.periods.push(FiringPeriod {
                    topic: alert.topic,
                    text,
                    start_ms: alert.at_ms,
                    end_ms: None,
                });
            } else if alert.kind == ChangeKind::Resolved
                && let Some(index) = self.open.remove(&alert.topic)
            {
                self.periods[index].end_ms = Some(alert.at_ms);
            }
        }
    }
}
