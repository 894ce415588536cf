//! Passes the results of PromQL rules to the state machines of their alerts.

use std::ops::Bound;

use aklight_common::Topic;
use aklight_protocol::rule_groups::ALERT_TOPIC_PREFIX;

use super::{AlertTransition, RuleEvaluator, TOPICS_MAX};
use crate::query::RuleEvaluation;
use crate::state_machine::{AlertPhase, on_query_result};

/// How long the state of an alert is kept after its series has left the result, in milliseconds. Its notifications may
/// still be waiting.
const ENDED_STATE_TTL_MS: u64 = 600_000;

impl RuleEvaluator {
    /// Applies the complete result of a rule: the condition of each alert that is not in it no longer holds.
    ///
    /// # Errors
    /// If there is no space for the new alerts. No state changes then.
    pub fn apply_evaluation(
        &mut self,
        evaluation: &RuleEvaluation,
        now_ms: u64,
    ) -> Result<Vec<AlertTransition>, String> {
        let new: Vec<_> = evaluation
            .active
            .keys()
            .filter(|topic| !self.topics.contains_key(*topic))
            .collect();
        if !new.is_empty() && self.topics.len() + new.len() > TOPICS_MAX {
            return Err(format!(
                "the consumer has the maximum of {TOPICS_MAX} topics and alerts"
            ));
        }

        for topic in new {
            self.topics.insert(topic.clone(), self.new_states(topic));
        }

        let prefix = format!("{ALERT_TOPIC_PREFIX}{}/", evaluation.rule_id);
        let mut transitions = Vec::new();
        let mut ended = Vec::<Topic>::new();
        let topics = self
            .topics
            .range_mut::<str, _>((Bound::Included(&*prefix), Bound::Unbounded));
        for (topic, states) in topics.take_while(|(topic, _)| topic.as_str().starts_with(&prefix)) {
            states.retain_mut(|(rule, state)| {
                let (after, change) = on_query_result(
                    rule,
                    state,
                    evaluation,
                    evaluation.active.get(topic),
                    now_ms,
                );
                *state = after;
                if let Some(change) = change {
                    transitions.push(AlertTransition::new(rule, topic, change));
                }

                let is_recent = u64::from(state.missed).saturating_mul(evaluation.interval_ms)
                    <= ENDED_STATE_TTL_MS + evaluation.interval_ms;
                is_recent || state.phase != AlertPhase::Ok
            });
            if states.is_empty() {
                ended.push(topic.clone());
            }
        }

        for topic in &ended {
            self.topics.remove(topic);
        }
        Ok(transitions)
    }
}
