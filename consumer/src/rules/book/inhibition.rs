//! Inhibition, as in Alertmanager: a container's failure alert holds back notifications about its symptoms.
//!
//! In a crash loop, the container's restart count, health and memory use cross their limits in every period. Users who
//! know that the container is failing need none of these notifications. The inhibited alerts are still recorded and
//! printed. If one of them outlasts the failure alert, its next sample sends the notification. If one ended
//! meanwhile, and users knew that it was firing, its end is sent together with the end of the failure.
//!
//! An alert is not inhibited if it is more severe than the failure alert, or has a channel that the failure alert lacks.

use std::ops::Bound;

use aklight_common::Topic;

use super::{Book, Verdict, verdict};
use crate::rules::condition::Seen;
use crate::rules::machine::{Audience, Change, Kind, Phase, end};
use crate::rules::{About, Channel, Condition, Rule, labels};

/// The aspects of a container (see [`labels::aspect`]) whose alerts are inhibited.
const SYMPTOMS: [&str; 3] = ["restarts", "health", "memory"];

impl Book {
    /// Restricts the changes of inhibited alerts to the console, and marks their notifications as not sent.
    pub(super) fn inhibit(&mut self, verdicts: &mut Vec<Verdict>) {
        let failure_end = verdicts.iter().find(|Verdict { rule, change, .. }| {
            is_failure(rule) && change.kind == Kind::Resolved && change.audience != Audience::Quiet
        });
        if let Some(Verdict { topic, change, .. }) = failure_end.cloned() {
            self.release(&topic, change.at_ms, verdicts);
        }
        verdicts.retain_mut(|Verdict { rule, topic, change }| {
            let notifies = matches!(change.kind, Kind::Fired | Kind::Resolved)
                && change.audience != Audience::Quiet;
            if !notifies || !self.is_inhibited(rule, topic) {
                return true;
            }
            self.withhold(&rule.name, topic);
            std::mem::replace(&mut change.audience, Audience::Quiet) == Audience::Everyone
        });
    }

    /// Adds the inhibited ends of the alerts of the container whose `state` topic is given.
    fn release(&mut self, state_topic: &Topic, now_ms: u64, verdicts: &mut Vec<Verdict>) {
        let Some(About::Sample(container, _)) = About::of(state_topic) else { return };
        let prefix = container.topic_of("");
        let range = (Bound::Included(prefix.as_str()), Bound::Unbounded);
        let topics = self.topics.range_mut::<str, _>(range);
        for (topic, states) in topics.take_while(|(topic, _)| topic.as_str().starts_with(&prefix)) {
            for (rule, state) in states {
                // An alert that ended because its samples stopped is left to `end_stopped`, which gives that reason.
                if state.phase == Phase::Ok
                    && matches!(&rule.condition, Condition::Measured(it) if it.clear.holds(Seen::Number(state.value)))
                    && is_symptom(rule, topic)
                    && let Some(change) = end(state, "", now_ms)
                {
                    state.told = false;
                    verdicts.push(verdict(rule, topic, Change { reason: None, ..change }));
                }
            }
        }
    }

    fn is_inhibited(&self, rule: &Rule, topic: &Topic) -> bool {
        let Some(About::Sample(container, _)) = About::of(topic) else { return false };
        if !is_symptom(rule, topic) {
            return false;
        }
        let mut states =
            self.topics.get(container.topic_of("state").as_str()).into_iter().flatten();
        states.any(|(failure, state)| {
            let mut channels = Channel::BY_NAME.into_iter().map(|(_, channel)| channel);
            is_failure(failure)
                && state.is_firing()
                && state.told
                && failure.severity >= rule.severity
                && channels.all(|channel| failure.notifies(channel) || !rule.notifies(channel))
        })
    }
}

fn is_failure(rule: &Rule) -> bool {
    matches!(&rule.condition, Condition::Measured(measured) if measured.field == "failed")
}

fn is_symptom(rule: &Rule, topic: &Topic) -> bool {
    labels::aspect(rule, topic).is_some_and(|aspect| SYMPTOMS.contains(&aspect))
}
