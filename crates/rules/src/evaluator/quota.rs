//! Shares the limited state of the evaluator among the sources of samples, by the rule of `aklight_common::quota`.
//!
//! A record does not say which account wrote it. But a key is usually limited to one host, one job or one tree of
//! topics, so these are the sources. The key of a job can name any host, and that of a host any job. So the largest
//! part that a host has in one job, or a job on one host, counts only against that part itself.

use std::collections::{BTreeMap, HashMap};

use aklight_common::quota::QuotaUsage;
use aklight_common::{Topic, series};
use aklight_protocol::monitoring::log::ContainerSource;
use serde_json::json;

use super::{AlertTransition, EvalResult, RuleEvaluator};
use crate::container::{CHECKS, host_of, with_prefix};
use crate::sample::Sample;

/// The topics of the samples that report refusals, for the built-in rule `alert-state-quota`. They are not stored.
const REPORT_PREFIX: &str = "quota/alerts/";

/// How long a source counts as over its quota after a refusal, in milliseconds.
const REFUSAL_TTL_MS: u64 = 300_000;

/// The maximum number of sources whose refusals are reported.
const REPORTED_MAX: usize = 20;

/// Where the samples of a topic come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct SampleSource<'a> {
    /// The first levels of the topic, which name a job or a tree of topics. It is empty for the topics of a host.
    prefix: &'a str,
    /// The host, also that in the instance of a series. It is empty for other topics.
    host: &'a str,
}

impl<'a> SampleSource<'a> {
    pub(crate) const fn from_host(host: &'a str) -> Self {
        Self { prefix: "", host }
    }

    /// Returns the source of the samples of `topic`.
    pub fn from_topic(topic: &'a str) -> Self {
        if let Some(host) = host_of(topic) {
            return Self::from_host(host);
        }
        if let Some(source) = ContainerSource::parse(topic) {
            return Self::from_host(source.host);
        }
        // The check of a container is called `CONTAINER@HOST`.
        if let Some((_, host)) = topic
            .strip_prefix(CHECKS)
            .and_then(|name| name.rsplit_once('@'))
        {
            return Self::from_host(host);
        }

        let prefix = |levels: usize| Some(&topic[..topic.match_indices('/').nth(levels - 1)?.0]);
        if let Some(rest) = topic.strip_prefix(series::PREFIX) {
            let instance = rest.split('/').nth(1).unwrap_or_default();
            let address = instance.rsplit('@').next().unwrap_or_default();
            let host = address.split(':').next().unwrap_or_default();
            return Self {
                prefix: prefix(3).unwrap_or(topic),
                host,
            };
        }

        Self {
            prefix: prefix(2).or_else(|| prefix(1)).unwrap_or(topic),
            host: "",
        }
    }

    /// Returns the name of the host, or else that of the tree of topics.
    pub fn name(self) -> &'a str {
        if self.host.is_empty() {
            self.prefix_name()
        } else {
            self.host
        }
    }

    fn prefix_name(self) -> &'a str {
        self.prefix.rsplit('/').next().unwrap_or_default()
    }
}

/// The entries of one prefix by host, or those of one host by prefix.
#[derive(Debug, Default)]
struct EntryCounts {
    parts: HashMap<String, u64>,
    total: u64,
    largest_part: u64,
}

impl EntryCounts {
    fn add(&mut self, part: &str, added: u64) {
        let count = self.parts.entry(part.to_owned()).or_default();
        *count += added;
        self.total += added;
        self.largest_part = self.largest_part.max(*count);
    }

    /// Returns the number of entries that count against a new one of a part.
    fn charged_to(&self, part: &str) -> u64 {
        let own = self.parts.get(part).copied().unwrap_or_default();
        if own == self.largest_part {
            self.total
        } else {
            self.total - self.largest_part
        }
    }
}

/// How often the entries of a source were refused, and when that last happened.
#[derive(Debug, Default)]
struct Refusals {
    count: u64,
    last_ms: u64,
}

/// The quota of each source on one table.
#[derive(Debug, Default)]
pub(super) struct SourceQuota {
    /// The entries are counted only while the table is so full that it matters, once per tick.
    by_prefix: HashMap<String, EntryCounts>,
    by_host: HashMap<String, EntryCounts>,
    /// The recent refusals, by the name of their source.
    refusals: BTreeMap<String, Refusals>,
}

impl SourceQuota {
    /// Returns whether an entry of a source may be added to a table that has `used` of `limit` entries. `existing`
    /// yields the sources of those.
    pub(super) fn admit<'a>(
        &mut self,
        source: SampleSource<'a>,
        used: usize,
        limit: usize,
        existing: impl Iterator<Item = SampleSource<'a>>,
        now_ms: u64,
    ) -> bool {
        let has_capacity = |own| {
            let usage = QuotaUsage {
                own,
                used: used as u64,
                limit: limit as u64,
            };
            usage.remaining() > 0
        };
        if has_capacity(used as u64) {
            return true;
        }

        if self.by_prefix.is_empty() && self.by_host.is_empty() {
            let mut counts = HashMap::<SampleSource<'_>, u64>::new();
            for source in existing {
                *counts.entry(source).or_default() += 1;
            }
            for (source, count) in counts {
                self.add(source, count);
            }
        }

        let of_prefix = self
            .by_prefix
            .get(source.prefix)
            .map(|counts| counts.charged_to(source.host));
        let of_host = self
            .by_host
            .get(source.host)
            .map(|counts| counts.charged_to(source.prefix));
        let refused = if of_prefix.is_some_and(|own| !has_capacity(own)) {
            source.prefix_name()
        } else if !has_capacity(of_host.unwrap_or_default()) {
            source.name()
        } else {
            self.add(source, 1);
            return true;
        };

        if self.refusals.len() < REPORTED_MAX || self.refusals.contains_key(refused) {
            let refusals = self.refusals.entry(refused.to_owned()).or_default();
            refusals.count += 1;
            refusals.last_ms = now_ms;
        }
        false
    }

    fn add(&mut self, source: SampleSource<'_>, count: u64) {
        let SampleSource { prefix, host } = source;
        if !prefix.is_empty() {
            self.by_prefix
                .entry(prefix.to_owned())
                .or_default()
                .add(host, count);
        }
        if !host.is_empty() {
            self.by_host
                .entry(host.to_owned())
                .or_default()
                .add(prefix, count);
        }
    }
}

impl RuleEvaluator {
    /// Returns each source that was recently refused, with the number of its refusals.
    pub(super) fn refused_sources(&self) -> BTreeMap<&str, u64> {
        self.label_quota
            .refusals
            .iter()
            .chain(&self.topic_quota.refusals)
            .map(|(source, refusals)| (source.as_str(), refusals.count))
            .collect()
    }

    /// Evaluates a sample for each source that is over its quota, or was before.
    pub(super) fn report_refusals(&mut self, now_ms: u64) -> Vec<AlertTransition> {
        for quota in [&mut self.topic_quota, &mut self.label_quota] {
            quota.by_prefix.clear();
            quota.by_host.clear();
            quota
                .refusals
                .retain(|_, refusals| now_ms.saturating_sub(refusals.last_ms) < REFUSAL_TTL_MS);
        }

        let reported = with_prefix(&self.topics, REPORT_PREFIX);
        let firing =
            reported.filter(|(_, states)| states.iter().any(|(_, state)| state.is_firing()));
        let mut counts: BTreeMap<_, _> = firing.map(|(topic, _)| (topic.clone(), 0)).collect();
        for (source, count) in self.refused_sources() {
            if let Ok(topic) = Topic::new(&format!("{REPORT_PREFIX}{source}")) {
                counts.insert(topic, count);
            }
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

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: usize = 900;

    /// Adds topics for as long as their source has capacity. Returns how many of `victims` can be added afterwards.
    fn admitted_after(flood: impl Fn(usize) -> String, victims: &[&str]) -> usize {
        let mut quota = SourceQuota::default();
        let mut topics = Vec::<String>::new();
        let mut admit = |topic: String| {
            let existing = topics.iter().map(|topic| SampleSource::from_topic(topic));
            let source = SampleSource::from_topic(&topic);
            let is_admitted = quota.admit(source, topics.len(), LIMIT, existing, 0);
            if is_admitted {
                topics.push(topic);
            }
            is_admitted
        };
        let flooded = (0..LIMIT).filter(|number| admit(flood(*number))).count();
        assert!((600..=601).contains(&flooded), "{flooded}");

        victims
            .iter()
            .filter(|topic| admit((**topic).to_owned()))
            .count()
    }

    #[test]
    fn a_source_cannot_use_up_the_quota_of_another_by_naming_it() {
        let victims = [
            "metrics/docker/db1/app/state",
            "metrics/series/node/db1:9100/up/0",
        ];
        for flood in [
            "metrics/series/shop/db1:N/up/0",
            "metrics/series/shop/hostN/up/0",
            "metrics/series/node/web1/up/N",
            "metrics/series/db1/web1/up/N",
            "metrics/series/jobN/web1/up/0",
            "metrics/docker/node/N/cpu",
            "shop/db1/N",
        ] {
            let topic = |number: usize| flood.replace('N', &number.to_string());
            assert_eq!(admitted_after(topic, &victims), victims.len(), "{flood}");
        }
    }
}
