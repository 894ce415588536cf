//! The topics of AKLight's own records, and the patterns with which they are read.

use std::fmt;

use aklight_common::{Pattern, PatternError};

/// The prefix of all samples, including those of users.
pub const METRICS_PREFIX: &str = "metrics/";
/// The prefix of the samples of hosts and containers.
pub const SAMPLES_PREFIX: &str = "metrics/docker/";
/// The prefix of the descriptions of containers, and of the tombstones of hosts.
pub const INFO_PREFIX: &str = "info/docker/";
/// The prefix of the events of containers.
pub const EVENTS_PREFIX: &str = "events/docker/";
/// The prefix of alerts.
pub const ALERTS_PREFIX: &str = "alerts/";
/// The prefix of users' actions.
pub const ACTIONS_PREFIX: &str = "actions/";
/// The prefix of the deliveries of notifications.
pub const DELIVERIES_PREFIX: &str = "deliveries/";
/// The prefix of what consumers report about themselves.
pub const CONSUMERS_PREFIX: &str = "consumers/";
/// The prefix of the copies of alerts and container events that are kept as long as the series. The original topic
/// follows it. The originals share their partitions with records that are soon deleted, and keep their order with them.
pub const HISTORY_PREFIX: &str = "history/";
/// The prefix of the pings of heartbeats.
pub const PINGS_PREFIX: &str = "$SYS/pings/";

/// The topic of users' actions on alerts.
pub const ACTIONS: &str = "actions/alerts";
/// The record key of all actions. They share one key so that they keep their order.
pub const ACTIONS_KEY: &[u8] = b"alerts";

/// The pattern of all samples of hosts and containers.
pub const ALL_SAMPLES: &str = "metrics/docker/#";
/// The pattern of the samples of hosts, without those of their file systems.
pub const HOST_SAMPLES: &str = "metrics/docker/+/+";
/// The pattern of the samples of containers.
pub const CONTAINER_SAMPLES: &str = "metrics/docker/+/+/+";
/// The pattern of the descriptions of containers and the tombstones of hosts.
pub const ALL_INFOS: &str = "info/docker/#";
/// The pattern of the tombstones of hosts.
pub const HOST_INFOS: &str = "info/docker/+";
/// The pattern of the events of containers.
pub const ALL_EVENTS: &str = "events/docker/#";
/// The pattern of all alerts.
pub const ALL_ALERTS: &str = "alerts/#";
/// The pattern of the history of alerts.
pub const ALERT_HISTORY: &str = "history/alerts/#";
/// The pattern of the history of containers' events.
pub const EVENT_HISTORY: &str = "history/events/docker/#";
/// The pattern of all actions of users.
pub const ALL_ACTIONS: &str = "actions/#";
/// The pattern of all pings of heartbeats.
pub const ALL_PINGS: &str = "$SYS/pings/#";
/// The pattern of all deliveries.
pub const ALL_DELIVERIES: &str = "deliveries/#";
/// The pattern of everything that consumers report about themselves.
pub const ALL_CONSUMER_REPORTS: &str = "consumers/#";
/// The pattern of the status of each consumer.
pub const CONSUMER_STATUSES: &str = "consumers/+";
/// The pattern of the notification log of each consumer.
pub const NOTIFICATION_LOGS: &str = "consumers/+/notified/+";

/// A topic of AKLight's own records. A host is named by the id of its producer.
///
/// With wildcards in place of names, it is a pattern: see [`Self::pattern`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(
    missing_docs,
    reason = "the fields are the levels that each variant's comment shows"
)]
pub enum MonitoringTopic<'a> {
    /// `metrics/docker/{host}/{metric}`
    HostSample { host: &'a str, metric: &'a str },
    /// `metrics/docker/{host}/disk/fs/{mount}`, where the mount point is escaped.
    FileSystemSample { host: &'a str, mount: &'a str },
    /// `metrics/docker/{host}/{container}/{metric}`
    ContainerSample {
        host: &'a str,
        container: &'a str,
        metric: &'a str,
    },
    /// `info/docker/{host}`, which holds a [`Tombstone`](super::Tombstone).
    HostInfo { host: &'a str },
    /// `info/docker/{host}/{container}`
    ContainerInfo { host: &'a str, container: &'a str },
    /// `events/docker/{host}/{container}`
    ContainerEvents { host: &'a str, container: &'a str },
    /// `alerts/{rule}/{topic}`, where `topic` is that of the samples. It holds an [`AlertRecord`](super::AlertRecord).
    Alert { rule: &'a str, topic: &'a str },
    /// `actions/alerts`, which holds an [`ActionRecord`](super::ActionRecord).
    Actions,
    /// `deliveries/{consumer}/{channel}`, which holds a [`DeliveryRecord`](super::DeliveryRecord).
    Delivery { consumer: &'a str, channel: &'a str },
    /// `consumers/{consumer}`, which holds the fields of a [`ConsumerLease`](super::ConsumerLease) and of a
    /// [`ConsumerStatus`](super::ConsumerStatus).
    ConsumerStatus { consumer: &'a str },
    /// `consumers/{consumer}/settings`, which holds [`AppliedSettings`](crate::api::AppliedSettings).
    ConsumerSettings { consumer: &'a str },
    /// `consumers/{consumer}/probe`
    ConsumerProbe { consumer: &'a str },
    /// `consumers/{consumer}/replies/{id}`
    ConsumerReply { consumer: &'a str, id: &'a str },
    /// `consumers/{consumer}/notified/{id}`, which says who was notified of one alert.
    NotificationLog { consumer: &'a str, id: &'a str },
    /// `consumers/{consumer}/rules/{group}`, which holds a [`GroupDefinition`](crate::rule_groups::GroupDefinition).
    RuleGroup { consumer: &'a str, group: &'a str },
    /// `consumers/{consumer}/rules/{group}/status`, which holds a [`GroupStatus`](crate::rule_groups::GroupStatus).
    RuleGroupStatus { consumer: &'a str, group: &'a str },
}

impl<'a> MonitoringTopic<'a> {
    /// Parses a topic, without allocating. Returns `None` if it is not one of AKLight's own.
    #[must_use]
    pub fn parse(topic: &'a str) -> Option<Self> {
        if let Some(levels) = topic.strip_prefix(SAMPLES_PREFIX) {
            Self::parse_sample(levels)
        } else if let Some(levels) = topic.strip_prefix(INFO_PREFIX) {
            if !levels.contains('/') {
                return Some(Self::HostInfo { host: levels });
            }
            let (host, container) = two_levels(levels)?;
            Some(Self::ContainerInfo { host, container })
        } else if let Some(levels) = topic.strip_prefix(EVENTS_PREFIX) {
            let (host, container) = two_levels(levels)?;
            Some(Self::ContainerEvents { host, container })
        } else if let Some(levels) = topic.strip_prefix(ALERTS_PREFIX) {
            let (rule, topic) = levels.split_once('/')?;
            Some(Self::Alert { rule, topic })
        } else if let Some(levels) = topic.strip_prefix(DELIVERIES_PREFIX) {
            let (consumer, channel) = two_levels(levels)?;
            Some(Self::Delivery { consumer, channel })
        } else if let Some(levels) = topic.strip_prefix(CONSUMERS_PREFIX) {
            Self::parse_consumer(levels)
        } else {
            (topic == ACTIONS).then_some(Self::Actions)
        }
    }

    fn parse_sample(levels: &'a str) -> Option<Self> {
        let (host, rest) = levels.split_once('/')?;
        let Some((container, metric)) = rest.split_once('/') else {
            return Some(Self::HostSample { host, metric: rest });
        };
        if !metric.contains('/') {
            return Some(Self::ContainerSample {
                host,
                container,
                metric,
            });
        }
        let mount = rest.strip_prefix("disk/fs/")?;
        Some(Self::FileSystemSample { host, mount })
    }

    fn parse_consumer(levels: &'a str) -> Option<Self> {
        let mut levels = levels.split('/');
        let consumer = levels.next()?;
        let topic = match (levels.next(), levels.next(), levels.next()) {
            (None, ..) => Self::ConsumerStatus { consumer },
            (Some("settings"), None, _) => Self::ConsumerSettings { consumer },
            (Some("probe"), None, _) => Self::ConsumerProbe { consumer },
            (Some("replies"), Some(id), None) => Self::ConsumerReply { consumer, id },
            (Some("notified"), Some(id), None) => Self::NotificationLog { consumer, id },
            (Some("rules"), Some(group), None) => Self::RuleGroup { consumer, group },
            (Some("rules"), Some(group), Some("status")) => {
                Self::RuleGroupStatus { consumer, group }
            }
            _ => return None,
        };
        levels.next().is_none().then_some(topic)
    }

    /// Returns the name of the host or the consumer that writes the topic. Alerts and actions name neither.
    #[must_use]
    pub const fn source(self) -> Option<&'a str> {
        match self {
            Self::HostSample { host, .. }
            | Self::FileSystemSample { host, .. }
            | Self::ContainerSample { host, .. }
            | Self::HostInfo { host }
            | Self::ContainerInfo { host, .. }
            | Self::ContainerEvents { host, .. } => Some(host),
            Self::Delivery { consumer, .. }
            | Self::ConsumerStatus { consumer }
            | Self::ConsumerSettings { consumer }
            | Self::ConsumerProbe { consumer }
            | Self::ConsumerReply { consumer, .. }
            | Self::NotificationLog { consumer, .. }
            | Self::RuleGroup { consumer, .. }
            | Self::RuleGroupStatus { consumer, .. } => Some(consumer),
            Self::Alert { .. } | Self::Actions => None,
        }
    }

    /// Returns the topic as a pattern. A name may be `+`, and the last one may be `#`.
    ///
    /// # Errors
    /// If a name is not valid in a pattern, or the pattern is too long.
    pub fn pattern(self) -> Result<Pattern, PatternError> {
        Pattern::new(&self.to_string())
    }
}

fn two_levels(levels: &str) -> Option<(&str, &str)> {
    levels
        .split_once('/')
        .filter(|(_, second)| !second.contains('/'))
}

impl fmt::Display for MonitoringTopic<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::HostSample { host, metric } => write!(f, "{SAMPLES_PREFIX}{host}/{metric}"),
            Self::FileSystemSample { host, mount } => {
                write!(f, "{SAMPLES_PREFIX}{host}/disk/fs/{mount}")
            }
            Self::ContainerSample {
                host,
                container,
                metric,
            } => write!(f, "{SAMPLES_PREFIX}{host}/{container}/{metric}"),
            Self::HostInfo { host } => write!(f, "{INFO_PREFIX}{host}"),
            Self::ContainerInfo { host, container } => write!(f, "{INFO_PREFIX}{host}/{container}"),
            Self::ContainerEvents { host, container } => {
                write!(f, "{EVENTS_PREFIX}{host}/{container}")
            }
            Self::Alert { rule, topic } => write!(f, "{ALERTS_PREFIX}{rule}/{topic}"),
            Self::Actions => f.write_str(ACTIONS),
            Self::Delivery { consumer, channel } => {
                write!(f, "{DELIVERIES_PREFIX}{consumer}/{channel}")
            }
            Self::ConsumerStatus { consumer } => write!(f, "{CONSUMERS_PREFIX}{consumer}"),
            Self::ConsumerSettings { consumer } => {
                write!(f, "{CONSUMERS_PREFIX}{consumer}/settings")
            }
            Self::ConsumerProbe { consumer } => write!(f, "{CONSUMERS_PREFIX}{consumer}/probe"),
            Self::ConsumerReply { consumer, id } => {
                write!(f, "{CONSUMERS_PREFIX}{consumer}/replies/{id}")
            }
            Self::NotificationLog { consumer, id } => {
                write!(f, "{CONSUMERS_PREFIX}{consumer}/notified/{id}")
            }
            Self::RuleGroup { consumer, group } => {
                write!(f, "{CONSUMERS_PREFIX}{consumer}/rules/{group}")
            }
            Self::RuleGroupStatus { consumer, group } => {
                write!(f, "{CONSUMERS_PREFIX}{consumer}/rules/{group}/status")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parsed_topic_is_formatted_as_it_was_written() {
        for (topic, source) in [
            ("metrics/docker/nas/cpu", Some("nas")),
            ("metrics/docker/nas/disk/fs/%2Fhome", Some("nas")),
            ("metrics/docker/nas/disk/cpu", Some("nas")),
            ("info/docker/nas", Some("nas")),
            ("info/docker/nas/web", Some("nas")),
            ("events/docker/nas/web", Some("nas")),
            ("alerts/cpu-high/metrics/docker/nas/cpu", None),
            ("actions/alerts", None),
            ("deliveries/c/email", Some("c")),
            ("consumers/c", Some("c")),
            ("consumers/c/settings", Some("c")),
            ("consumers/c/probe", Some("c")),
            ("consumers/c/replies/1f", Some("c")),
            ("consumers/c/rules/0", Some("c")),
            ("consumers/c/rules/0/status", Some("c")),
        ] {
            let parsed = MonitoringTopic::parse(topic).expect(topic);
            assert_eq!(parsed.to_string(), topic);
            assert_eq!(parsed.source(), source, "{topic}");
        }
    }

    #[test]
    fn other_topics_are_not_parsed() {
        for topic in [
            "metrics/shop/orders",
            "metrics/docker/nas",
            "metrics/docker/nas/web/cpu/more",
            "info/docker/nas/web/more",
            "events/docker/nas",
            "alerts/cpu-high",
            "consumers/c/rules/0/status/more",
        ] {
            assert_eq!(MonitoringTopic::parse(topic), None, "{topic}");
        }
    }
}
