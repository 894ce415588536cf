//! Ends the threshold alerts of topics that will receive no more samples.
//!
//! If all samples of a host stop, its alerts stay open and have no data. They end only if it is known why the samples
//! have stopped: a container no longer runs, or a file system is unmounted. An application or an exporter may drop a
//! time series for good without saying so, so the alert of a series ends after a day without data.

use std::ops::Bound;

use aklight_common::{Topic, series};

use super::{AlertTransition, RuleEvaluator};
use crate::container::dependent_prefix;
use crate::state_machine::{AlertInstanceState, AlertPhase, end_alert};

/// How long a part of a host, such as a container, must send no samples before it counts as stale. Because of this
/// delay, a container that is restarted at once keeps its alerts.
const DEPENDENT_STALE_AFTER_MS: u64 = 30_000;

/// A topic counts as stale only after another topic of the same container or host has received this number of samples.
/// One sample would not be enough, because after a pause in all samples, some topics resume before others.
const MISSED_SAMPLES_MIN: u32 = 3;

/// How long a time series must have no samples before its pending alerts end. It equals the lookback delta of Prometheus.
const SERIES_STALE_AFTER_MS: u64 = 300_000;

/// The same for a firing alert, and for a series that is pushed so rarely that its interval is unknown. It allows for a
/// daily job.
const RARE_SERIES_STALE_AFTER_MS: u64 = 25 * 3_600_000;

/// The series that describe a scrape, and why one of them ends. The others also end while their exporter is down.
const SCRAPE_SERIES: [(&str, &str); 2] = [
    ("up", "it is no longer scraped"),
    ("scrape_samples_refused", "no samples are refused any more"),
];

impl RuleEvaluator {
    /// Handles a staleness marker: the series no longer counts as irregular. If it describes a scrape, the marker says
    /// that its subject is gone, so its threshold alerts end.
    pub fn mark_stale(&mut self, topic: &Topic, now_ms: u64) -> Vec<AlertTransition> {
        for (_, state) in self.topics.get_mut(topic).into_iter().flatten() {
            state.irregular = false;
        }

        let mut transitions = Vec::new();
        if let Some([_, _, name, _]) = series::parts(topic.as_str())
            && let Some((_, reason)) = SCRAPE_SERIES.iter().find(|(known, _)| *known == name)
        {
            self.resolve_thresholds(topic.as_str(), reason, |_| true, now_ms, &mut transitions);
        }
        transitions
    }

    /// Ends the threshold alerts of time series that no longer receive samples.
    pub(super) fn resolve_stale_series(
        &mut self,
        now_ms: u64,
        receiving_since_ms: u64,
        transitions: &mut Vec<AlertTransition>,
    ) {
        let is_stale = |state: &mut AlertInstanceState| {
            let after_ms = if state.irregular || state.is_firing() {
                RARE_SERIES_STALE_AFTER_MS
            } else {
                SERIES_STALE_AFTER_MS
            };
            state.is_absent(after_ms, now_ms, receiving_since_ms)
        };
        let reason = "it has no data, and is no longer monitored";
        self.resolve_thresholds(series::PREFIX, reason, is_stale, now_ms, transitions);
    }

    /// Called when `topic` receives a sample. If a related topic no longer receives samples, ends that topic's
    /// threshold alerts. The topics related to a container's `state` topic are the container's other metrics. Those
    /// related to a host's `disk` topic are the host's file systems.
    pub fn resolve_stale(&mut self, topic: &Topic, now_ms: u64) -> Vec<AlertTransition> {
        let mut transitions = Vec::new();
        if let Some(prefix) = dependent_prefix(topic) {
            let is_stale = |state: &mut AlertInstanceState| {
                state.missed = state.missed.saturating_add(1);
                state.missed >= MISSED_SAMPLES_MIN
                    && state.is_absent(DEPENDENT_STALE_AFTER_MS, now_ms, 0)
            };
            let reason = if prefix.ends_with("/disk/fs/") {
                "it is no longer mounted"
            } else {
                "it is no longer running"
            };
            self.resolve_thresholds(&prefix, reason, is_stale, now_ms, &mut transitions);
        }
        transitions
    }

    /// Ends the threshold alerts that are stale, in the topics that begin with `prefix`.
    fn resolve_thresholds(
        &mut self,
        prefix: &str,
        reason: &'static str,
        is_stale: impl Fn(&mut AlertInstanceState) -> bool,
        now_ms: u64,
        transitions: &mut Vec<AlertTransition>,
    ) {
        let topics = self
            .topics
            .range_mut::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let topics = topics.take_while(|(topic, _)| topic.as_str().starts_with(prefix));
        for (topic, states) in topics {
            for (rule, state) in states.iter_mut().filter(|(rule, _)| !rule.is_absence()) {
                if is_stale(state) {
                    let change = end_alert(state, reason, now_ms);
                    // The last value no longer holds either, so time alone cannot fire the rule again.
                    state.phase = AlertPhase::Ok;
                    state.irregular = false;
                    if let Some(change) = change {
                        transitions.push(AlertTransition::new(rule, topic, change));
                    }
                }
            }
        }
    }
}
