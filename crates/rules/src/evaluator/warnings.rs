//! Finds the rules that cannot fire, because they receive no samples or because the samples lack their field.
//!
//! The consumer reports these warnings in its status record, where `aklight doctor` and the web UI read them. They
//! describe the samples since the consumer started.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use aklight_common::{Pattern, Topic};
use aklight_protocol::monitoring::{RuleWarning, topics};

use super::RuleEvaluator;
use crate::{Condition, Predicate, Rule, defaults};

/// The topics to which no rule applies: the consumer's own output, and the descriptions and events of containers.
const EXCLUDED: [&str; 7] = [
    topics::ALL_ALERTS,
    topics::ALL_DELIVERIES,
    topics::ALL_ACTIONS,
    topics::ALL_INFOS,
    topics::ALL_EVENTS,
    topics::ALERT_HISTORY,
    topics::EVENT_HISTORY,
];

/// A topic that a rule could evaluate before is reported after this many consecutive samples without the rule's field.
/// Some devices alternate between payloads with different fields.
const SKIPPED_MAX: u32 = 10;

/// The maximum number of warnings. They are part of a record that is written every 4 s.
pub const WARNINGS_MAX: usize = 20;

static BUILT_IN: LazyLock<Vec<Rule>> = LazyLock::new(|| defaults().list);

/// The topics that a rule has matched.
struct RuleMatches<'a> {
    rule: &'a Rule,
    count: usize,
    /// The topics whose samples lack the rule's field.
    skipped: Vec<&'a Topic>,
}

impl Rule {
    /// Returns an explanation if the rule matches only topics to which rules never apply.
    pub fn pattern_error(&self) -> Option<String> {
        let covers =
            |text: &&str| Pattern::new(text).is_ok_and(|excluded| excluded.covers(&self.pattern));
        let excluded = EXCLUDED.into_iter().find(covers)?;
        Some(format!(
            "rule {} cannot fire: rules do not apply to {excluded}. For a container, match metrics/docker/+/+/state",
            self.name
        ))
    }

    /// Whether a built-in rule has the same pattern.
    #[must_use]
    pub fn has_built_in_pattern(&self) -> bool {
        BUILT_IN
            .iter()
            .any(|built_in| built_in.pattern == self.pattern)
    }
}

impl RuleEvaluator {
    /// Returns the warnings about the rules in effect, errors first.
    pub fn warnings(&self) -> Vec<RuleWarning> {
        let unmatched = |rule| RuleMatches {
            rule,
            count: 0,
            skipped: Vec::new(),
        };
        let mut by_name: BTreeMap<_, _> = self
            .rules
            .iter()
            .filter(|rule| rule.reads_records())
            .map(|rule| (rule.name.as_str(), unmatched(&**rule)))
            .collect();
        for (topic, states) in &self.topics {
            for (rule, state) in states.iter().filter(|(rule, _)| rule.reads_records()) {
                let matches = by_name
                    .entry(&rule.name)
                    .or_insert_with(|| unmatched(&**rule));
                matches.count += 1;
                let skipped_max = if state.sample_ms == 0 { 1 } else { SKIPPED_MAX };
                if state.skipped >= skipped_max {
                    matches.skipped.push(topic);
                }
            }
        }

        let mut warnings: Vec<_> = by_name.values().filter_map(RuleMatches::warning).collect();
        for source in self.refused_sources().into_keys() {
            let text = format!(
                "{source} has used its quota of the consumer's {} topics, so no rule applies to its new ones. If it is a host, `aklight forget {source}` frees them",
                super::TOPICS_MAX
            );
            warnings.push(RuleWarning::error(&text));
        }
        warnings.sort_by_key(|warning| !warning.is_error);
        warnings
    }
}

impl RuleMatches<'_> {
    /// Built-in patterns and fields cause no warning. A host may have no containers, or a file system no inodes.
    fn warning(&self) -> Option<RuleWarning> {
        let Self {
            rule,
            count,
            skipped,
        } = self;
        let Rule {
            name,
            pattern,
            condition,
            ..
        } = rule;

        if *count == 0 {
            if rule.has_built_in_pattern() {
                return None;
            }
            if let Some(text) = rule.pattern_error() {
                return Some(RuleWarning::error(&text));
            }
            let text = format!(
                "rule {name} has received no sample since the consumer started. If its source has sent one, check that `aklight topics '{pattern}'` lists it, and that --patterns includes it"
            );
            return Some(RuleWarning::note(&text));
        }

        let (Condition::Value(value_condition), Some(topic)) = (condition, skipped.first()) else {
            return None;
        };
        let is_like_built_in = BUILT_IN
            .iter()
            .any(|built_in| built_in.pattern == *pattern && built_in.field() == rule.field());
        if is_like_built_in {
            return None;
        }

        let kind = if matches!(value_condition.fire, Predicate::Number(_)) {
            "number"
        } else {
            "text"
        };
        let text = format!(
            "rule {name} cannot evaluate {} of {count} topics: {topic} has no {kind} in the field \"{}\". Correct the rule's 'field' or 'match'",
            skipped.len(),
            value_condition.field
        );
        if skipped.len() == *count {
            Some(RuleWarning::error(&text))
        } else {
            Some(RuleWarning::note(&text))
        }
    }
}
