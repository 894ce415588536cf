//! Ends the alerts of brokers that are no longer members of the cluster.

use std::ops::Bound;

use aklight_common::Topic;

use super::{AlertTransition, RuleEvaluator};
use crate::rules::container::BROKERS;

impl RuleEvaluator {
    /// Removes the states of all brokers whose topics are not in `members`. Returns the alerts that end because of that.
    pub fn retain_brokers(&mut self, members: &[Topic], now_ms: u64) -> Vec<AlertTransition> {
        let topics = self.topics.range::<str, _>((Bound::Included(BROKERS), Bound::Unbounded));
        let topics =
            topics.map(|(topic, _)| topic).take_while(|it| it.as_str().starts_with(BROKERS));
        let removed: Vec<_> = topics.filter(|topic| !members.contains(topic)).cloned().collect();
        self.end_all(&removed, "it was removed from the cluster", now_ms)
    }
}
