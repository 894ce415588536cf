//! Evaluates the rules for the states of the brokers.
//!
//! The state of each broker is a sample of the topic `cluster/brokers/{id}`. The consumer creates these samples from
//! the response to `CLUSTER`, and they are not stored. Their alerts are recorded, muted and routed like all others.

use std::time::Duration;

use aklight_client::BrokerInfo;
use aklight_common::Topic;
use serde_json::json;

use super::Engine;
use crate::rules::container::BROKERS;
use crate::sample::Sample;

/// How often the states of the brokers are sampled. This is also the progress of a consumer without a lease, so it is
/// as frequent as a renewal.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(4);

impl Engine {
    /// Evaluates the rules for all brokers of the cluster, and ends the alerts of brokers that were removed from it.
    pub fn on_brokers(&mut self, brokers: &[BrokerInfo], now_ms: u64) {
        let mut members = Vec::new();
        for BrokerInfo { id, state, .. } in brokers {
            let payload = json!({
                "value": u8::from(state == "alive"),
                "state": state,
                "interval_ms": POLL_INTERVAL.as_secs() * 1000,
            });
            let sample = Sample::parse(payload.to_string().as_bytes());
            if let (Ok(topic), Ok(sample)) = (Topic::new(&format!("{BROKERS}{id}")), sample) {
                self.evaluate(&topic, &sample, now_ms);
                members.push(topic);
            }
        }
        let transitions = self.parts.evaluator.retain_brokers(&members, now_ms);
        self.on_transitions(&transitions, now_ms);
    }
}
