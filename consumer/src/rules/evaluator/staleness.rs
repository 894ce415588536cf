//! Ends the threshold alerts of topics that receive no more samples, because it is unknown whether the value is still
//! beyond the threshold.
//!
//! There are three cases. In the first, all samples of a host or a container stop. A rule with the key `absent` detects
//! this. In the second, only some topics stop, and the others are still measured. This happens when a container no
//! longer runs or a file system is unmounted, for example. In the third, an application or an exporter no longer
//! reports a time series.

use std::collections::BTreeSet;
use std::ops::Bound;

use aklight_common::{Topic, series};

use super::{AlertTransition, RuleEvaluator};
use crate::rules::container::{dependent_prefix, source_prefix};
use crate::rules::state_machine::{AlertPhase, TopicState, end};

/// The reason why an alert ends when its topic receives no more samples.
const STALE_REASON: &str = "it sends no more samples, so it is not known whether this still holds";

/// How long a part of a host, such as a container, must send no samples before it counts as stopped. Because of this
/// delay, a container that is restarted at once keeps its alerts.
const DEPENDENT_STALE_AFTER_MS: u64 = 30_000;

/// A silent topic counts as stopped only after another topic of the same container or host has received this number of
/// samples. One sample would not be enough, because after a pause in all samples, some topics resume before others.
const SAMPLES_MISSED: u32 = 3;

/// How long a time series must have no samples before it counts as ended. Prometheus waits equally long.
const SERIES_STALE_AFTER_MS: u64 = 300_000;

/// The same for a series that is pushed so rarely that its interval is unknown. It allows for a daily job.
const RARE_SERIES_STALE_AFTER_MS: u64 = 25 * 3_600_000;

impl RuleEvaluator {
    /// Notes that the source has ended a series, so that the series is no longer taken for a rare one.
    pub(crate) fn mark_stale(&mut self, topic: &Topic) {
        for (_, state) in self.topics.get_mut(topic).into_iter().flatten() {
            state.irregular = false;
        }
    }

    /// Ends the threshold alerts of time series that no longer receive samples.
    pub(super) fn resolve_stale_series(
        &mut self,
        now_ms: u64,
        receiving_since_ms: u64,
        transitions: &mut Vec<AlertTransition>,
    ) {
        let is_stale = |state: &mut TopicState| {
            let after_ms =
                if state.irregular { RARE_SERIES_STALE_AFTER_MS } else { SERIES_STALE_AFTER_MS };
            state.is_silent(after_ms, now_ms, receiving_since_ms)
        };
        self.resolve_thresholds(series::PREFIX, |_| true, is_stale, now_ms, transitions);
    }

    /// Ends the threshold alerts of topics that no longer receive samples. This applies only to the topics of a host or
    /// container for which an alert about missing samples is firing.
    pub(super) fn resolve_silent_sources(
        &mut self,
        now_ms: u64,
        receiving_since_ms: u64,
        transitions: &mut Vec<AlertTransition>,
    ) {
        let firing = self.topics.iter().filter(|(_, states)| {
            states.iter().any(|(rule, state)| rule.is_absence() && state.is_firing())
        });
        let silent: BTreeSet<_> =
            firing.map(|(topic, _)| source_prefix(topic).to_owned()).collect();
        if silent.is_empty() {
            return;
        }
        let is_silent = |topic: &Topic| {
            let mut levels = topic.as_str().match_indices('/').map(|(at, _)| &topic.as_str()[..at]);
            silent.contains(topic.as_str()) || levels.any(|above| silent.contains(above))
        };
        let is_stale = |state: &mut TopicState| state.is_silent(0, now_ms, receiving_since_ms);
        self.resolve_thresholds("", is_silent, is_stale, now_ms, transitions);
    }

    /// Called when `topic` receives a sample. If a related topic no longer receives samples, ends that topic's
    /// threshold alerts. The topics related to a container's `state` topic are the container's other metrics. Those
    /// related to a host's `disk` topic are the host's file systems.
    pub(crate) fn resolve_stale(&mut self, topic: &Topic, now_ms: u64) -> Vec<AlertTransition> {
        let mut transitions = Vec::new();
        if let Some(prefix) = dependent_prefix(topic) {
            let is_stale = |state: &mut TopicState| {
                state.missed = state.missed.saturating_add(1);
                state.missed >= SAMPLES_MISSED
                    && state.is_silent(DEPENDENT_STALE_AFTER_MS, now_ms, 0)
            };
            self.resolve_thresholds(&prefix, |_| true, is_stale, now_ms, &mut transitions);
            self.inhibit(&mut transitions);
        }
        transitions
    }

    /// Ends the threshold alerts of topics that no longer receive samples (`is_stale`). Checks only the topics that
    /// have the prefix `prefix` and pass the filter `filter`.
    fn resolve_thresholds(
        &mut self,
        prefix: &str,
        filter: impl Fn(&Topic) -> bool,
        is_stale: impl Fn(&mut TopicState) -> bool,
        now_ms: u64,
        transitions: &mut Vec<AlertTransition>,
    ) {
        let topics = self.topics.range_mut::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let topics = topics.take_while(|(topic, _)| topic.as_str().starts_with(prefix));
        for (topic, states) in topics.filter(|(topic, _)| filter(topic)) {
            for (rule, state) in states.iter_mut().filter(|(rule, _)| !rule.is_absence()) {
                if is_stale(state) {
                    let change = end(state, STALE_REASON, now_ms);
                    // The last value no longer holds either, so time alone cannot fire the rule again.
                    (state.phase, state.firing_notified, state.irregular) =
                        (AlertPhase::Ok, false, false);
                    transitions.extend(change.map(|it| AlertTransition::new(rule, topic, it)));
                }
            }
        }
    }
}
