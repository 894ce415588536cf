//! Finds the hosts that users have removed from monitoring (`aklight forget`), from the newest record of each topic.
//!
//! A record `info/docker/{producer}` with the value 0 indicates that a user has removed the host. The record applies
//! until the host sends another sample. Normally this record and the sample have the same key and are therefore in the
//! same partition. Their order in the log then shows which is newer, regardless of clock skew. If they are in different
//! partitions, they are compared by `ts`.

use std::collections::BTreeSet;

use aklight_client::Message;

use crate::TopicSubject;
use crate::container::{belongs_to_host, host_of};
use crate::sample::Sample;

/// The names of the hosts that users have removed from monitoring.
#[derive(Debug, Default)]
pub struct RemovedHosts(BTreeSet<String>);

impl RemovedHosts {
    /// Finds the hosts that users have removed from monitoring. `records` are the newest records of the topics
    /// `info/docker/+` and `metrics/docker/+/+`.
    pub fn from_records<'a>(records: impl Iterator<Item = &'a Message> + Clone) -> Self {
        let mut removed = BTreeSet::new();
        for info in records.clone() {
            let Some(TopicSubject::Host(producer)) = TopicSubject::from_topic(&info.topic) else {
                continue;
            };
            let Some(marker) = Sample::parse(&info.payload)
                .ok()
                .filter(|marker| marker.value == 0.0)
            else {
                continue;
            };

            let is_newer_sample = |sample: &Message| {
                let is_host_sample = TopicSubject::from_topic(&sample.topic).is_none();
                is_host_sample
                    && belongs_to_host(&sample.topic, producer)
                    && is_newer(sample, info, &marker)
            };
            if !records.clone().any(is_newer_sample) {
                removed.insert(producer.to_owned());
            }
        }
        Self(removed)
    }

    /// Returns whether a topic is about a host that was removed from monitoring. The topic may hold the host's
    /// description, its samples, or an alert about its samples.
    #[must_use]
    pub fn covers(&self, topic: &str) -> bool {
        host_of(topic).is_some_and(|producer| self.0.contains(producer))
    }
}

fn is_newer(sample: &Message, info: &Message, marker: &Sample) -> bool {
    if sample.partition == info.partition {
        return sample.offset > info.offset;
    }
    Sample::parse(&sample.payload).is_ok_and(|sample| sample.at_ms > marker.at_ms)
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
            attributes: Default::default(),
            time_ms: None,
        }
    }

    #[test]
    fn a_host_is_removed_until_its_next_sample_regardless_of_its_clock() {
        let marker = message("info/docker/old", 0, 7, r#"{"ts":5000,"value":0}"#);
        for (partition, offset, payload, is_removed) in [
            (0, 6, r#"{"ts":9000,"value":1}"#, true),
            (0, 8, r#"{"ts":1,"value":1}"#, false),
            (1, 8, r#"{"ts":4000,"value":1}"#, true),
            (1, 8, r#"{"value":1}"#, true),
            (1, 6, r#"{"ts":6000,"value":1}"#, false),
        ] {
            let sample = message("metrics/docker/old/cpu", partition, offset, payload);
            // This sample of a container is stored after `marker`, but must not count as a sign that the host is back.
            // Only the host's own samples count. The samples of its containers may be in any partition, so their order
            // relative to `marker` is generally unknown.
            let container = message("metrics/docker/old/web/cpu", 0, 99, r#"{"ts":1,"value":1}"#);
            let records = [marker.clone(), sample, container];
            let removed = RemovedHosts::from_records(records.iter());
            for topic in [
                "metrics/docker/old/cpu",
                "metrics/docker/old/web/cpu",
                "info/docker/old/web",
                "events/docker/old/web",
                "alerts/cpu-high/metrics/docker/old/cpu",
            ] {
                assert_eq!(
                    removed.covers(topic),
                    is_removed,
                    "{partition} {offset} {topic}"
                );
            }
            assert!(!removed.covers("metrics/docker/older/cpu") && !removed.covers("a/b"));
        }
    }
}
