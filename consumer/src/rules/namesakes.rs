//! Detects producers that share a name, such as two machines called `localhost`, or a clone and its original.
//!
//! Both write to the same topics, so their values alternate in these topics and no rule can judge them correctly.
//! Each producer process also sends samples about itself, under `metrics/docker/{producer}/cost`. Their field
//! `instance` identifies the process. A restarted process has a new instance, and its old instance sends no more
//! samples. So if an instance sends again after another instance has sent, both processes are running.
//!
//! The consumer adds a field to each sample that has an `instance`. The new field is [`NAMESAKES`]: the number of
//! other producers that send under the same name. A rule compares it like any other field. Nothing is stored across
//! restarts. After a restart, the number is unknown for [`KNOWN_SAMPLES`] sampling intervals. Until then the field is
//! missing, unless a second producer was already detected.

use std::collections::HashMap;

use aklight_common::Topic;

use crate::sample::Sample;

/// The field that is added to a sample: the number of other producers that send under the same name.
pub const NAMESAKES: &str = "namesakes";

/// A producer process (an instance) counts as stopped when it has sent no sample for this number of
/// sampling intervals.
const KNOWN_SAMPLES: u64 = 6;

/// The maximum number of producer names that are tracked. Real fleets have far fewer producers.
const NAMES_MAX: usize = 10_000;

/// The maximum number of processes (instances) that are distinguished under one producer name.
const INSTANCES_MAX: usize = 16;

/// Detects producers that share a name. For each producer name, it tracks the processes that have sent samples.
#[derive(Debug, Default)]
pub(super) struct Namesakes {
    names: HashMap<Topic, Name>,
}

#[derive(Debug)]
struct Name {
    since_ms: u64,
    /// The processes that sent samples, each with the time of its last sample. The process that sent most
    /// recently is last.
    heard: Vec<(String, u64)>,
    /// The last time at which two processes were seen to send samples alternately. This shows that both are running.
    shared_ms: Option<u64>,
}

impl Namesakes {
    /// Counts the other producers that have the same name as the sample's sender. Returns the sample with that count as
    /// an extra field, or `None` if the count is not known.
    pub(super) fn count(&mut self, topic: &Topic, sample: &Sample, now_ms: u64) -> Option<Sample> {
        // A sample that is marked `late` may have been buffered on disk by an earlier process of the producer. So it
        // does not prove that the process that measured it is still running.
        let instance = sample.word("instance").filter(|_| sample.flag("late") != Some(true))?;
        if !self.names.contains_key(topic) && self.names.len() >= NAMES_MAX {
            return None;
        }
        let new = || Name { since_ms: now_ms, heard: Vec::new(), shared_ms: None };
        let name = self.names.entry(topic.clone()).or_insert_with(new);
        let known_ms = sample.interval_ms.saturating_mul(KNOWN_SAMPLES);
        let is_recent = |heard_ms: u64| now_ms.saturating_sub(heard_ms) < known_ms;
        name.heard.retain(|(_, heard_ms)| is_recent(*heard_ms));
        if let Some(at) = name.heard.iter().position(|(heard, _)| heard == instance) {
            if at + 1 < name.heard.len() {
                name.shared_ms = Some(now_ms);
            }
            name.heard.remove(at);
        } else if name.heard.len() == INSTANCES_MAX {
            name.heard.remove(0);
        }
        name.heard.push((instance.to_owned(), now_ms));
        let others = if name.shared_ms.is_some_and(is_recent) {
            (name.heard.len() - 1).max(1)
        } else if is_recent(name.since_ms) {
            return None;
        } else {
            0
        };
        Some(sample.with_number(NAMESAKES, others))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Passes one sample to `Namesakes` for each letter of `instances`. The letter identifies the producer process that
    /// sent the sample. For each sample, returns how many other processes were found to use the same producer name.
    /// Also checks that the result does not depend on the sampling interval.
    fn counted(instances: &str) -> Vec<Option<f64>> {
        let seldom = counted_every(300_000, instances);
        assert_eq!(seldom, counted_every(10_000, instances));
        seldom
    }

    fn counted_every(interval_ms: usize, instances: &str) -> Vec<Option<f64>> {
        let topic = Topic::new("metrics/docker/localhost/cost").expect("a topic");
        let mut namesakes = Namesakes::default();
        let times = (0..).step_by(interval_ms);
        instances
            .chars()
            .zip(times)
            .map(|(instance, now_ms)| {
                let text = format!(
                    "{{\"value\":1,\"instance\":\"{instance}\",\"interval_ms\":{interval_ms}}}"
                );
                let sample = Sample::parse(text.as_bytes()).expect("a sample");
                namesakes.count(&topic, &sample, now_ms)?.number(NAMESAKES)
            })
            .collect()
    }

    #[test]
    fn two_that_alternate_share_a_name_until_one_is_silent() {
        let (none, one) = (None, Some(1.0));
        assert_eq!(counted("abab"), [none, none, one, one]);
        assert_eq!(counted("abcabc").last(), Some(&Some(2.0)));
        assert_eq!(counted("ababbbbbbbb").last(), Some(&Some(0.0)));
    }

    #[test]
    fn one_that_is_started_again_and_again_does_not() {
        let counted = counted("aaabbcdefghhhhh");
        assert_eq!(counted[..6], [None; 6]);
        assert!(counted[6..].iter().all(|others| *others == Some(0.0)), "{counted:?}");
    }

    #[test]
    fn what_waited_in_a_spool_proves_nothing() {
        let topic = Topic::new("metrics/docker/localhost/cost").expect("a topic");
        let late = Sample::parse(br#"{"value":1,"instance":"a","late":true}"#).expect("a sample");
        assert_eq!(Namesakes::default().count(&topic, &late, 0), None);
    }
}
