//! Turns the states of a consumer, its channels and supervised processes into samples for the built-in rules. These
//! samples are not stored.
//!
//! | topic | `value` | `state` |
//! |---|---|---|
//! | `cluster/channels/{consumer}/{name}` | the alerts that it lacks | `ok` or `failing` |
//! | `cluster/consumers/{consumer}/lag` | how long records wait for it, in seconds | `working` |
//! | `cluster/processes/{consumer}/{name}` | its restarts in ten minutes | `restarted` |

use aklight_client::PartitionInfo;
use aklight_common::Topic;
use aklight_rules::container::{CHANNELS, CONSUMERS, PROCESSES};
use aklight_rules::sample::Sample;
use serde::Serialize;

use super::Engine;
use crate::watchdog::ProcessRestarts;

#[derive(Serialize)]
struct OwnSample {
    /// The last level of the topic.
    #[serde(skip)]
    name: String,
    value: usize,
    state: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

impl Engine {
    /// Evaluates the rules for each channel. Returns whether an alert has changed.
    pub(super) fn evaluate_channels(&mut self, now_ms: u64) -> bool {
        let errors = self.dispatcher.channel_errors();
        let usable = self
            .dispatcher
            .routes()
            .into_iter()
            .map(|route| &route.name);
        let unusable = self
            .dispatcher
            .unusable_channels
            .iter()
            .map(|error| &error.channel);
        let samples = usable.chain(unusable).map(|name| {
            let error = errors.iter().find(|error| error.channel == *name);
            OwnSample {
                name: name.clone(),
                value: error.map_or(0, |error| error.undelivered),
                state: if error.is_some() { "failing" } else { "ok" },
                error: error.map(ToString::to_string),
            }
        });
        self.evaluate_all(CHANNELS, samples.collect(), "it was removed", now_ms)
    }

    /// Evaluates the rules for the lag of this consumer. `partitions` were polled at `polled_ms`, by the monotonic
    /// clock.
    pub fn on_partitions(&mut self, partitions: &[PartitionInfo], polled_ms: u64, now_ms: u64) {
        let next_offsets = self.checkpointer.next_offsets();
        let lag_ms = self.lag.on_poll(partitions, next_offsets, polled_ms);
        let sample = OwnSample {
            name: "lag".to_owned(),
            value: (lag_ms / 1000) as usize,
            state: "working",
            error: None,
        };
        self.evaluate_all(CONSUMERS, vec![sample], "it was removed", now_ms);
    }

    /// Evaluates the rules for the processes that the supervisor has recently restarted.
    pub fn on_restarts(&mut self, restarts: &[ProcessRestarts], now_ms: u64) {
        let samples = restarts.iter().map(|process| OwnSample {
            name: process.name.clone(),
            value: process.count,
            state: "restarted",
            error: Some(format!("the last time, it {}", process.reason)),
        });
        self.evaluate_all(
            PROCESSES,
            samples.collect(),
            "it no longer restarts",
            now_ms,
        );
    }

    /// Evaluates the samples of all topics below a prefix. The alerts of other topics end, for the given reason. Returns
    /// whether an alert has changed.
    fn evaluate_all(
        &mut self,
        prefix: &str,
        samples: Vec<OwnSample>,
        reason: &'static str,
        now_ms: u64,
    ) -> bool {
        let prefix = format!("{prefix}{}/", self.dispatcher.consumer());
        let mut topics = Vec::new();
        let mut transitions = Vec::new();
        for own in samples {
            let payload = serde_json::to_vec(&own).unwrap_or_default();
            if let Ok(topic) = Topic::new(&format!("{prefix}{}", own.name))
                && let Ok(sample) = Sample::parse(&payload)
            {
                self.evaluator.context.record_error(&topic, Some(&sample));
                transitions.extend(self.evaluator.evaluate(&topic, &sample, now_ms));
                topics.push(topic);
            }
        }

        transitions.extend(
            self.evaluator
                .rules
                .retain_topics(&prefix, &topics, reason, now_ms),
        );
        self.on_transitions(&transitions, now_ms);
        !transitions.is_empty()
    }
}
