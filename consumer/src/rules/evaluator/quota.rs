//! Shares the limited state of the evaluator among the sources of samples, by the rule of `aklight_common::quota`.
//!
//! A record does not say which account wrote it. But a key is usually limited to one host, one job or one tree of topics,
//! so these are the sources.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;

use aklight_common::Topic;
use aklight_common::quota::QuotaUsage;
use serde_json::json;

use super::{AlertTransition, EvalResult, RuleEvaluator};
use crate::rules::container::host_of;
use crate::sample::Sample;

/// The topics of the samples that report refusals, for the built-in rule `alert-state-quota`. They are not stored.
const REPORT_PREFIX: &str = "quota/alerts/";

/// How long a source counts as over its quota after a refusal, in milliseconds.
const REFUSAL_TTL_MS: u64 = 300_000;

/// The maximum number of sources whose refusals are reported.
const REPORTED_MAX: usize = 20;

/// Returns the sources of a topic. A series has two: its job, and the host in its instance.
pub(crate) fn sources_of(topic: &str) -> impl Iterator<Item = &str> + Clone {
    let mut levels = topic.split('/');
    let sources = match (host_of(topic), levels.next(), levels.next()) {
        (Some(host), ..) => [Some(host), None],
        (_, Some("metrics"), Some("series")) => {
            let (job, instance) = (levels.next(), levels.next());
            [job, instance.and_then(|it| it.rsplit('@').next()?.split(':').next())]
        }
        (_, _, Some(second)) if levels.next().is_some() => [Some(second), None],
        (_, first, _) => [first, None],
    };
    sources.into_iter().flatten()
}

/// The quota of each source on one table.
#[derive(Debug, Default)]
pub(super) struct SourceQuota {
    /// The entries of each source. They are counted only while the table is so full that it matters, once per tick.
    counts: HashMap<String, u64>,
    /// The number of refusals of each source, and the time of the last.
    refusals: BTreeMap<String, (u64, u64)>,
}

impl SourceQuota {
    /// Returns whether an entry of these sources may be added to a table that has `used` of `limit` entries. `existing`
    /// yields the sources of those.
    pub(super) fn admit<'a>(
        &mut self,
        sources: impl Iterator<Item = &'a str> + Clone,
        (used, limit): (usize, usize),
        existing: impl Iterator<Item = &'a str>,
        now_ms: u64,
    ) -> bool {
        let has_capacity =
            |own| QuotaUsage { own, used: used as u64, limit: limit as u64 }.remaining() > 0;
        if has_capacity(used as u64) {
            return true;
        }
        if self.counts.is_empty() {
            let mut counts = HashMap::<&str, u64>::new();
            existing.for_each(|source| *counts.entry(source).or_default() += 1);
            self.counts =
                counts.into_iter().map(|(source, count)| (source.to_owned(), count)).collect();
        }
        let Some(source) =
            sources.clone().find(|it| !has_capacity(self.counts.get(*it).copied().unwrap_or(0)))
        else {
            sources.for_each(|source| *self.counts.entry(source.to_owned()).or_default() += 1);
            return true;
        };
        if self.refusals.len() < REPORTED_MAX || self.refusals.contains_key(source) {
            let (count, at_ms) = self.refusals.entry(source.to_owned()).or_default();
            (*count, *at_ms) = (*count + 1, now_ms);
        }
        false
    }
}

impl RuleEvaluator {
    /// Returns each source that was recently refused, with the number of its refusals.
    pub(super) fn refused_sources(&self) -> BTreeMap<&str, u64> {
        let refusals = self.label_quota.refusals.iter().chain(&self.topic_quota.refusals);
        refusals.map(|(source, (count, _))| (source.as_str(), *count)).collect()
    }

    /// Evaluates a sample for each source that is over its quota, or was before.
    pub(super) fn report_refusals(&mut self, now_ms: u64) -> Vec<AlertTransition> {
        for quota in [&mut self.topic_quota, &mut self.label_quota] {
            quota.counts.clear();
            quota.refusals.retain(|_, (_, at_ms)| now_ms.saturating_sub(*at_ms) < REFUSAL_TTL_MS);
        }
        let reported =
            self.topics.range::<str, _>((Bound::Included(REPORT_PREFIX), Bound::Unbounded));
        let reported = reported.take_while(|(topic, _)| topic.as_str().starts_with(REPORT_PREFIX));
        let firing =
            reported.filter(|(_, states)| states.iter().any(|(_, state)| state.is_firing()));
        let mut counts: BTreeMap<_, _> = firing.map(|(topic, _)| (topic.clone(), 0)).collect();
        for (source, count) in self.refused_sources() {
            counts.extend(
                Topic::new(&format!("{REPORT_PREFIX}{source}")).map(|topic| (topic, count)),
            );
        }
        let mut transitions = Vec::new();
        for (topic, count) in counts {
            // The report itself must not be refused.
            let states = self.new_states(&topic);
            self.topics.entry(topic.clone()).or_insert(states);
            let payload = json!({ "ts": now_ms, "value": count, "refused": count }).to_string();
            if let Ok(sample) = Sample::parse(payload.as_bytes())
                && let EvalResult::Changed(changed) = self.evaluate(&topic, &sample, now_ms)
            {
                transitions.extend(changed);
            }
        }
        transitions
    }
}
