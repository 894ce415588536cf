//! Ends the threshold alerts of topics that receive no more samples, because it is unknown whether the value is still
//! beyond the threshold.
//!
//! There are three cases. In the first, all samples of a machine or a container stop. A rule with the key `absent`
//! detects this. In the second, only some topics stop, and the others are still measured. This happens when a
//! container no longer runs or a file system is unmounted, for example. In the third, an application or an exporter
//! no longer reports a time series.

use std::collections::BTreeSet;
use std::ops::Bound;

use aklight_common::{Topic, series};

use super::{Book, Verdict, is_silence, verdict};
use crate::rules::container::{parts, source};
use crate::rules::machine::{Phase, TopicState, end};

/// The reason why an alert ends when its topic receives no more samples.
const STOPPED: &str = "it sends no more samples, so it is not known whether this still holds";

/// How long a part of a machine, such as a container, must send no samples before it counts as stopped.
/// Because of this delay, a container that is restarted at once keeps its alerts.
const PART_GONE_AFTER_MS: u64 = 30_000;

/// A silent topic counts as stopped only after another topic of the same container or machine has
/// received this number of samples. One sample would not be enough, because after a pause in all
/// samples, some topics resume before others.
const SAMPLES_MISSED: u32 = 3;

/// How long a time series must have no samples before it counts as ended. Prometheus waits equally long.
const SERIES_GONE_AFTER_MS: u64 = 300_000;

/// The same for a series that is pushed so rarely that its interval is unknown. It allows for a daily job.
const RARE_SERIES_GONE_AFTER_MS: u64 = 25 * 3_600_000;

impl Book {
    /// Notes that the source has ended a series, so that the series is no longer taken for a rare one.
    pub fn mark_stale(&mut self, topic: &Topic) {
        for (_, state) in self.topics.get_mut(topic).into_iter().flatten() {
            state.irregular = false;
        }
    }

    /// Ends the threshold alerts of time series that no longer receive samples.
    pub(super) fn end_series(
        &mut self,
        now_ms: u64,
        watching_since_ms: u64,
        verdicts: &mut Vec<Verdict>,
    ) {
        let has_stopped = |state: &mut TopicState| {
            let after_ms =
                if state.irregular { RARE_SERIES_GONE_AFTER_MS } else { SERIES_GONE_AFTER_MS };
            state.is_silent(after_ms, now_ms, watching_since_ms)
        };
        self.end_thresholds(series::PREFIX, |_| true, has_stopped, now_ms, verdicts);
    }

    /// Ends the threshold alerts of topics that no longer receive samples. This applies only to the topics of a machine
    /// or container for which an alert about missing samples is firing.
    pub(super) fn end_silent(
        &mut self,
        now_ms: u64,
        watching_since_ms: u64,
        verdicts: &mut Vec<Verdict>,
    ) {
        let firing = self.topics.iter().filter(|(_, states)| {
            states.iter().any(|(rule, state)| is_silence(rule) && state.is_firing())
        });
        let silent: BTreeSet<_> = firing.map(|(topic, _)| source(topic).to_owned()).collect();
        if silent.is_empty() {
            return;
        }
        let is_silent = |topic: &Topic| {
            let mut levels = topic.as_str().match_indices('/').map(|(at, _)| &topic.as_str()[..at]);
            silent.contains(topic.as_str()) || levels.any(|above| silent.contains(above))
        };
        let has_stopped = |state: &mut TopicState| state.is_silent(0, now_ms, watching_since_ms);
        self.end_thresholds("", is_silent, has_stopped, now_ms, verdicts);
    }

    /// Called when `topic` receives a sample. If a related topic no longer receives samples, ends that topic's
    /// threshold alerts. The topics related to a container's `state` topic are the container's other metrics. Those
    /// related to a machine's `disk` topic are the machine's file systems.
    pub fn end_stopped(&mut self, topic: &Topic, now_ms: u64) -> Vec<Verdict> {
        let mut verdicts = Vec::new();
        if let Some(begin) = parts(topic) {
            let has_stopped = |state: &mut TopicState| {
                state.missed = state.missed.saturating_add(1);
                state.missed >= SAMPLES_MISSED && state.is_silent(PART_GONE_AFTER_MS, now_ms, 0)
            };
            self.end_thresholds(&begin, |_| true, has_stopped, now_ms, &mut verdicts);
            self.inhibit(&mut verdicts);
        }
        verdicts
    }

    /// Ends the threshold alerts of topics that no longer receive samples (`has_stopped`). Checks only the topics that
    /// have the prefix `begin` and pass the filter `is_meant`.
    fn end_thresholds(
        &mut self,
        begin: &str,
        is_meant: impl Fn(&Topic) -> bool,
        has_stopped: impl Fn(&mut TopicState) -> bool,
        now_ms: u64,
        verdicts: &mut Vec<Verdict>,
    ) {
        let topics = self.topics.range_mut::<str, _>((Bound::Included(begin), Bound::Unbounded));
        let topics = topics.take_while(|(topic, _)| topic.as_str().starts_with(begin));
        for (topic, states) in topics.filter(|(topic, _)| is_meant(topic)) {
            for (rule, state) in states.iter_mut().filter(|(rule, _)| !is_silence(rule)) {
                if has_stopped(state) {
                    let change = end(state, STOPPED, now_ms);
                    // The last value no longer holds either, so time alone cannot fire the rule again.
                    (state.phase, state.told, state.irregular) = (Phase::Ok, false, false);
                    verdicts.extend(change.map(|change| verdict(rule, topic, change)));
                }
            }
        }
    }
}
