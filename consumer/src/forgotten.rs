//! Finds the machines that users have removed from monitoring ("forgotten"). It uses the newest record
//! of each topic.
//!
//! A record `info/docker/{producer}` with the value 0 says that a user has removed the machine. The
//! record applies until the machine sends another sample. Normally this record and the sample have the
//! same key and are therefore in the same partition. Their order in the log then shows which is newer,
//! whatever the clocks say. If they are in different partitions, they are compared by `ts`.

use std::collections::BTreeSet;

use aklight_common::client::Message;

use crate::rules::About;
use crate::rules::container::{is_of_machine, machine_of};
use crate::sample::Sample;

/// The names of the machines that users have removed from monitoring ("forgotten").
#[derive(Debug, Default)]
pub struct Forgotten(BTreeSet<String>);

impl Forgotten {
    /// Finds the machines that users have removed from monitoring. `records` are the newest records of the topics
    /// `info/docker/+` and `metrics/docker/+/+`.
    pub fn among<'a>(records: impl Iterator<Item = &'a Message> + Clone) -> Self {
        let mut forgotten = BTreeSet::new();
        for info in records.clone() {
            let Some(About::Machine(producer)) = About::of(&info.topic) else { continue };
            let Some(word) = Sample::parse(&info.payload).ok().filter(|word| word.value == 0.0)
            else {
                continue;
            };
            let sends_again = |sample: &Message| {
                let is_own = About::of(&sample.topic).is_none();
                is_own && is_of_machine(&sample.topic, producer) && is_behind(sample, info, &word)
            };
            if !records.clone().any(sends_again) {
                forgotten.insert(producer.to_owned());
            }
        }
        Self(forgotten)
    }

    /// Returns whether a topic is about a machine that was removed from monitoring. The topic may hold the machine's
    /// description, its samples, or an alert about its samples.
    #[must_use]
    pub fn covers(&self, topic: &str) -> bool {
        machine_of(topic).is_some_and(|producer| self.0.contains(producer))
    }
}

fn is_behind(sample: &Message, info: &Message, word: &Sample) -> bool {
    if sample.partition == info.partition {
        return sample.offset > info.offset;
    }
    Sample::parse(&sample.payload).is_ok_and(|sample| sample.at_ms > word.at_ms)
}

#[cfg(test)]
mod tests {
    use aklight_common::{Offset, PartitionId, Topic};

    use super::*;

    fn message(topic: &str, partition: u32, offset: u64, payload: &str) -> Message {
        Message {
            topic: Topic::new(topic).expect("a topic"),
            offset: Offset(offset),
            partition: PartitionId(partition),
            key: Vec::new().into(),
            payload: payload.as_bytes().to_vec().into(),
            extras: Default::default(),
        }
    }

    #[test]
    fn a_machine_is_forgotten_until_it_sends_again_whatever_its_clock_says() {
        let gone = message("info/docker/old", 0, 7, r#"{"ts":5000,"value":0}"#);
        for (partition, offset, payload, is_forgotten) in [
            (0, 6, r#"{"ts":9000,"value":1}"#, true),
            (0, 8, r#"{"ts":1,"value":1}"#, false),
            (1, 8, r#"{"ts":4000,"value":1}"#, true),
            (1, 8, r#"{"value":1}"#, true),
            (1, 6, r#"{"ts":6000,"value":1}"#, false),
        ] {
            let sample = message("metrics/docker/old/cpu", partition, offset, payload);
            // This sample of a container is stored after `gone`, but must not count as a sign that the machine is back.
            // Only the machine's own samples count. The samples of its containers may be in any partition, so their
            // order relative to `gone` is generally unknown.
            let container = message("metrics/docker/old/web/cpu", 0, 99, r#"{"ts":1,"value":1}"#);
            let records = [gone.clone(), sample, container];
            let forgotten = Forgotten::among(records.iter());
            for topic in [
                "metrics/docker/old/cpu",
                "metrics/docker/old/web/cpu",
                "info/docker/old/web",
                "events/docker/old/web",
                "alerts/cpu-high/metrics/docker/old/cpu",
            ] {
                assert_eq!(forgotten.covers(topic), is_forgotten, "{partition} {offset} {topic}");
            }
            assert!(!forgotten.covers("metrics/docker/older/cpu") && !forgotten.covers("a/b"));
        }
    }
}
