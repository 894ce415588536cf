//! Detects producers that share a name, such as two hosts called `localhost`, or a clone and its original.
//!
//! Both write to the same topics, so their values alternate in these topics and no rule can evaluate them correctly.
//! Each producer process also sends samples about itself, under `metrics/docker/{producer}/cost`. Their field
//! `instance` identifies the process. A restarted process has a new instance, and its old instance sends no more
//! samples. So if an instance sends again after another instance has sent, both processes are running.
//!
//! The consumer adds a field to each sample that has an `instance`. The new field is [`DUPLICATES_FIELD`]: the number
//! of other producers that send under the same name. A rule compares it like any other field. Nothing is stored across
//! restarts. After a restart, the number is unknown for [`EXPIRY_INTERVALS`] sampling intervals. Until then the field
//! is missing, unless a second producer was already detected.

use std::collections::HashMap;

use aklight_common::Topic;

use crate::sample::{Sample, is_name};

/// The field that is added to a sample: the number of other producers that send under the same name.
pub const DUPLICATES_FIELD: &str = "duplicates";

/// A producer process (an instance) counts as stopped when it has sent no sample for this number of
/// sampling intervals.
const EXPIRY_INTERVALS: u64 = 6;

/// The maximum number of producer names that are tracked. Real fleets have far fewer producers.
const NAMES_MAX: usize = 10_000;

/// The maximum number of processes (instances) that are distinguished under one producer name.
const INSTANCES_MAX: usize = 16;

/// Detects producers that share a name. For each producer name, it tracks the processes that have sent samples.
#[derive(Debug, Default)]
pub(super) struct DuplicateIdDetector {
    names: HashMap<Topic, ProducerInstances>,
}

#[derive(Debug)]
struct ProducerInstances {
    since_ms: u64,
    /// The processes that sent samples. The process that sent most recently is last.
    last_seen: Vec<SeenInstance>,
    /// The last time at which two processes were seen to send samples alternately. This shows that both are running.
    interleaved_ms: Option<u64>,
}

#[derive(Debug)]
struct SeenInstance {
    id: String,
    last_sample_ms: u64,
}

impl DuplicateIdDetector {
    /// Counts the other producers that have the same name as the sample's sender. Returns the sample with that count as
    /// an extra field, or `None` if the count is not known.
    pub(super) fn count(&mut self, topic: &Topic, sample: &Sample, now_ms: u64) -> Option<Sample> {
        // A sample that is marked `late` may have been spooled by an earlier process of the producer. So it does not
        // prove that the process that measured it is still running.
        if sample.flag("late") == Some(true) {
            return None;
        }
        let instance = sample
            .text("instance")
            .filter(|instance| is_name(instance))?;
        if !self.names.contains_key(topic) && self.names.len() >= NAMES_MAX {
            return None;
        }

        let name = self
            .names
            .entry(topic.clone())
            .or_insert_with(|| ProducerInstances {
                since_ms: now_ms,
                last_seen: Vec::new(),
                interleaved_ms: None,
            });
        let expiry_ms = sample.interval_ms.saturating_mul(EXPIRY_INTERVALS);
        let is_recent = |last_seen_ms: u64| now_ms.saturating_sub(last_seen_ms) < expiry_ms;
        name.last_seen.retain(|seen| is_recent(seen.last_sample_ms));

        let position = name.last_seen.iter().position(|seen| seen.id == instance);
        if let Some(index) = position {
            if index + 1 < name.last_seen.len() {
                name.interleaved_ms = Some(now_ms);
            }
            name.last_seen.remove(index);
        } else if name.last_seen.len() == INSTANCES_MAX {
            name.last_seen.remove(0);
        }
        name.last_seen.push(SeenInstance {
            id: instance.to_owned(),
            last_sample_ms: now_ms,
        });

        let others = if name.interleaved_ms.is_some_and(is_recent) {
            (name.last_seen.len() - 1).max(1)
        } else if is_recent(name.since_ms) {
            return None;
        } else {
            0
        };
        Some(sample.with_number(DUPLICATES_FIELD, others))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Passes one sample to the detector for each character of `instances`, which identifies the producer process that
    /// sent it. For each sample, returns how many other processes were found to use the same producer name. Also checks
    /// that the result does not depend on the sampling interval.
    fn count_duplicates(instances: &str) -> Vec<Option<f64>> {
        let slow = count_with_interval(300_000, instances);
        assert_eq!(slow, count_with_interval(10_000, instances));
        slow
    }

    fn count_with_interval(interval_ms: usize, instances: &str) -> Vec<Option<f64>> {
        let topic = Topic::new("metrics/docker/localhost/cost").expect("a topic");
        let mut detector = DuplicateIdDetector::default();
        let times = (0..).step_by(interval_ms);
        instances
            .chars()
            .zip(times)
            .map(|(instance, now_ms)| {
                let text = format!(
                    "{{\"value\":1,\"instance\":\"{instance}\",\"interval_ms\":{interval_ms}}}"
                );
                let sample = Sample::parse(text.as_bytes()).expect("a sample");
                detector
                    .count(&topic, &sample, now_ms)?
                    .number(DUPLICATES_FIELD)
            })
            .collect()
    }

    #[test]
    fn alternating_instances_are_duplicates_until_one_stops() {
        let none = None;
        let one = Some(1.0);
        assert_eq!(count_duplicates("abab"), [none, none, one, one]);
        assert_eq!(count_duplicates("abcabc").last(), Some(&Some(2.0)));
        assert_eq!(count_duplicates("ababbbbbbbb").last(), Some(&Some(0.0)));
    }

    #[test]
    fn a_restarting_producer_is_not_a_duplicate() {
        let counted = count_duplicates("aaabbcdefghhhhh");
        assert_eq!(counted[..6], [None; 6]);
        assert!(
            counted[6..].iter().all(|others| *others == Some(0.0)),
            "{counted:?}"
        );
    }

    #[test]
    fn spooled_samples_are_ignored() {
        let topic = Topic::new("metrics/docker/localhost/cost").expect("a topic");
        let late = Sample::parse(br#"{"value":1,"instance":"a","late":true}"#).expect("a sample");
        assert_eq!(DuplicateIdDetector::default().count(&topic, &late, 0), None);
    }
}
