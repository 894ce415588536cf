//! Finds out which container, host or consumer a topic is about, by the name of the topic.
//!
//! The topics of a container are `metrics/docker/{producer}/{container}/{metric}`, `info/docker/{producer}/{container}`
//! and `events/docker/{producer}/{container}`. The topics of a host's own samples contain no container name. A record
//! under `info/docker/{producer}` indicates that users removed the host. A consumer writes its own status to
//! `consumers/{id}`.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound;

use aklight_common::{Pattern, Topic};
use aklight_protocol::monitoring::MonitoringTopic;
use aklight_protocol::monitoring::topics::{
    ALERTS_PREFIX, EVENTS_PREFIX, INFO_PREFIX, SAMPLES_PREFIX,
};
use serde::{Deserialize, Serialize};

/// The prefix of the topics of the brokers' states. The consumer creates their samples itself.
pub const BROKERS: &str = "cluster/brokers/";

/// The same for the states of checks. A kind (`probe`, `heartbeat` or `certificate`) and the check's name follow.
pub const CHECKS: &str = "cluster/checks/";

/// The same for the states of channels. The id of the consumer and the channel's name follow.
pub const CHANNELS: &str = "cluster/channels/";

/// The same for the restarts of supervised processes. The id of the consumer and the process's name follow.
pub const PROCESSES: &str = "cluster/processes/";

/// The same for the lag of a consumer. Its id and `lag` follow.
pub const CONSUMERS: &str = "cluster/consumers/";

/// Whether a topic, or each topic of a pattern, is one whose samples the consumer creates itself.
#[must_use]
pub fn is_own_state(topic: &str) -> bool {
    [BROKERS, CHANNELS, CHECKS, CONSUMERS, PROCESSES]
        .iter()
        .any(|prefix| topic.starts_with(prefix))
}

/// A container on a producer's host. Each of the two names forms one level of a topic, so neither contains a slash.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Container {
    /// The name of the producer that watches the container.
    pub producer: String,
    /// The name of the container.
    pub name: String,
}

/// The subject of a record about a container, host or consumer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TopicSubject<'a> {
    /// A sample of a container. The string is the name of the metric.
    Sample(Container, &'a str),
    /// A description of a container.
    Info(Container),
    /// An event of a container.
    Event(Container),
    /// A record that indicates whether the named host still exists.
    Host(&'a str),
    /// A record that indicates whether the named consumer is still monitoring.
    Consumer(&'a str),
}

impl<'a> TopicSubject<'a> {
    /// Finds out what the records of a topic are about. Returns `None` if no variant of this enum applies, for example
    /// for the samples that a host sends about itself.
    #[must_use]
    pub fn from_topic(topic: &'a Topic) -> Option<Self> {
        match MonitoringTopic::parse(topic.as_str())? {
            MonitoringTopic::ContainerSample {
                host,
                container,
                metric,
            } => Some(Self::Sample(Container::new(host, container), metric)),
            MonitoringTopic::ContainerInfo { host, container } => {
                Some(Self::Info(Container::new(host, container)))
            }
            MonitoringTopic::ContainerEvents { host, container } => {
                Some(Self::Event(Container::new(host, container)))
            }
            MonitoringTopic::HostInfo { host } => Some(Self::Host(host)),
            MonitoringTopic::ConsumerStatus { consumer } => Some(Self::Consumer(consumer)),
            _ => None,
        }
    }
}

/// Returns the prefix that a topic shares with the other topics of its container or host. If the container or host
/// stops, all topics with this prefix stop receiving samples. If the topic holds no samples of a host or container, the
/// topic itself is returned.
pub fn source_prefix(topic: &Topic) -> &str {
    let text = topic.as_str();
    match text.rsplit_once('/') {
        Some((source, _))
            if text.starts_with(SAMPLES_PREFIX) && source.len() > SAMPLES_PREFIX.len() =>
        {
            source
        }
        _ => text,
    }
}

/// Returns the prefix of the topics that may become stale while `topic` still receives samples, or `None` if there are
/// no such topics. If `topic` is a container's `state`, the prefix covers the container's other metrics, because a
/// stopped container reports only `state` and `restarts`. If `topic` is a host's `disk`, the prefix covers the host's
/// file systems, because an unmounted file system is no longer measured.
pub(crate) fn dependent_prefix(topic: &Topic) -> Option<String> {
    if let Some(subject) = TopicSubject::from_topic(topic) {
        let TopicSubject::Sample(container, "state") = subject else {
            return None;
        };
        return Some(container.topic_of(""));
    }
    let producer = topic
        .as_str()
        .strip_prefix(SAMPLES_PREFIX)?
        .strip_suffix("/disk")?;
    (!producer.contains('/')).then(|| format!("{topic}/fs/"))
}

/// Whether a topic holds samples of a host or of one of its containers.
pub fn belongs_to_host(topic: &Topic, producer: &str) -> bool {
    topic
        .as_str()
        .strip_prefix(SAMPLES_PREFIX)
        .and_then(|rest| rest.strip_prefix(producer))
        .is_some_and(|rest| rest.starts_with('/'))
}

/// Returns the entries whose topics begin with a prefix. A record must not cause a scan of all topics, because any host
/// could then delay the alerts of all others.
pub fn with_prefix<'a, T>(
    by_topic: &'a BTreeMap<Topic, T>,
    prefix: &'a str,
) -> impl Iterator<Item = (&'a Topic, &'a T)> {
    let following = by_topic.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
    following.take_while(move |(topic, _)| topic.as_str().starts_with(prefix))
}

/// Returns the name of the host that a topic is about. The topic may hold samples, descriptions or events of
/// containers, or alerts about samples.
#[must_use]
pub fn host_of(topic: &str) -> Option<&str> {
    let samples = match topic.strip_prefix(ALERTS_PREFIX) {
        Some(alert) => alert.split_once('/')?.1.strip_prefix(SAMPLES_PREFIX),
        None => [SAMPLES_PREFIX, INFO_PREFIX, EVENTS_PREFIX]
            .iter()
            .find_map(|kind| topic.strip_prefix(kind)),
    };
    samples?.split('/').next()
}

/// Returns the prefix `metrics/docker/{producer}/{container}` of a topic that holds samples of a container.
#[must_use]
pub fn container_of(topic: &Topic) -> Option<&str> {
    let (source, _) = topic.as_str().rsplit_once('/')?;
    let names = source.strip_prefix(SAMPLES_PREFIX)?;
    (names.matches('/').count() == 1).then_some(source)
}

impl Container {
    /// Creates the identity of the container `name` on the host of `producer`.
    pub fn new(producer: &str, name: &str) -> Self {
        Self {
            producer: producer.to_owned(),
            name: name.to_owned(),
        }
    }

    /// Whether a topic holds samples of this container.
    pub fn owns(&self, topic: &Topic) -> bool {
        topic
            .as_str()
            .strip_prefix(SAMPLES_PREFIX)
            .and_then(|rest| rest.strip_prefix(&self.producer)?.strip_prefix('/'))
            .and_then(|rest| rest.strip_prefix(&self.name)?.strip_prefix('/'))
            .is_some_and(|metric| !metric.contains('/'))
    }

    /// Returns the new name of one of this container's topics after the container is renamed to `to`.
    #[must_use]
    pub fn renamed(&self, topic: &Topic, to: &Self) -> Option<Topic> {
        if !self.owns(topic) {
            return None;
        }
        let metric = topic.as_str().rsplit('/').next()?;
        Topic::new(&to.topic_of(metric)).ok()
    }

    /// Returns `pattern` with the container's old name replaced by its current name (`self`). Returns `None`
    /// if the pattern does not contain the old name.
    #[must_use]
    pub fn rename_in_pattern(&self, pattern: &Pattern, old: &Self) -> Option<Pattern> {
        const NAME_LEVEL: usize = 3;
        let mut levels: Vec<&str> = pattern.levels().collect();
        let name = levels
            .get_mut(NAME_LEVEL)
            .filter(|name| **name == old.name)?;
        *name = &self.name;
        Pattern::new(&levels.join("/")).ok()
    }

    /// Returns the topic of one of the container's metrics.
    pub fn topic_of(&self, metric: &str) -> String {
        format!("{SAMPLES_PREFIX}{self}/{metric}")
    }
}

impl fmt::Display for Container {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.producer, self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_and_disk_topics_have_dependent_topics() {
        let prefix = |text: &str| dependent_prefix(&Topic::new(text).expect(text));
        assert_eq!(
            prefix("metrics/docker/p/web/state").as_deref(),
            Some("metrics/docker/p/web/")
        );
        assert_eq!(
            prefix("metrics/docker/p/disk").as_deref(),
            Some("metrics/docker/p/disk/fs/")
        );

        for other in [
            "metrics/docker/p/web/disk",
            "metrics/docker/p/cpu",
            "info/docker/p/state",
        ] {
            assert_eq!(prefix(other), None, "{other}");
        }
    }

    #[test]
    fn a_topic_identifies_its_container() {
        let topic = |text: &str| Topic::new(text).expect(text);
        let web = Container::new("p", "web");
        let cpu = topic("metrics/docker/p/web/cpu");
        for (text, subject) in [
            (
                "metrics/docker/p/web/cpu",
                TopicSubject::Sample(web.clone(), "cpu"),
            ),
            ("info/docker/p/web", TopicSubject::Info(web.clone())),
            ("events/docker/p/web", TopicSubject::Event(web.clone())),
            ("info/docker/p", TopicSubject::Host("p")),
            ("consumers/c1", TopicSubject::Consumer("c1")),
        ] {
            assert_eq!(TopicSubject::from_topic(&topic(text)), Some(subject));
        }

        for other in [
            "metrics/docker/p/cpu",
            "metrics/docker/p/web/cpu/x",
            "events/docker/p",
            "a",
        ] {
            assert_eq!(TopicSubject::from_topic(&topic(other)), None, "{other}");
        }

        assert_eq!(container_of(&cpu), Some("metrics/docker/p/web"));
        for other in [
            "metrics/docker/p/cpu",
            "metrics/docker/p/disk/fs/x",
            "info/docker/p/web",
        ] {
            assert_eq!(container_of(&topic(other)), None, "{other}");
        }

        assert!(web.owns(&cpu) && !web.owns(&topic("metrics/docker/p/webb/cpu")));
        assert_eq!(web.topic_of("cpu"), cpu.as_str());
        let shop = Container::new("p", "shop");
        assert_eq!(
            web.renamed(&cpu, &shop),
            Some(topic("metrics/docker/p/shop/cpu"))
        );
        assert_eq!(shop.renamed(&cpu, &web), None);

        let pattern = |text: &str| Pattern::new(text).expect(text);
        let named = shop.rename_in_pattern(&pattern("metrics/docker/+/web/#"), &web);
        assert_eq!(named, Some(pattern("metrics/docker/+/shop/#")));
        assert_eq!(
            shop.rename_in_pattern(&pattern("metrics/docker/#"), &web),
            None
        );
    }
}
