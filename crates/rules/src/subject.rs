//! Describes in plain words what a topic is about: `web on nas` and not `metrics/docker/nas/web/cpu`.
//!
//! Topics that AKLight does not write itself are shown as they are.

use aklight_common::metrics::Metric;
use aklight_common::topic::unescape;
use aklight_common::{Topic, series};
use aklight_protocol::monitoring::AlertRecord;
use aklight_protocol::monitoring::log::{ContainerSource, LogTopic};
use aklight_protocol::rule_groups::ALERT_TOPIC_PREFIX;

use crate::TopicSubject;
use crate::container::{BROKERS, CHANNELS, CHECKS, CONSUMERS, PROCESSES, host_of};

/// Names the container, file system, host, consumer or series that a topic is about, for example `web on host1`. Any
/// other topic is returned unchanged.
#[must_use]
pub fn describe_subject(topic: &str) -> String {
    let text = |level: &str| String::from_utf8_lossy_owned(unescape(level));
    if let Some(ContainerSource { host, container }) = ContainerSource::parse(topic) {
        return format!("{} on {}", text(container), text(host));
    }
    match LogTopic::parse(topic) {
        Some(LogTopic::Otlp {
            service,
            instance: "-",
        }) => return text(service),
        Some(LogTopic::Otlp { service, instance }) => {
            return format!("{} on {}", text(service), text(instance));
        }
        _ => {}
    }
    if let Some(id) = topic.strip_prefix(BROKERS) {
        return format!("broker {}", text(id));
    }
    if let Some(levels) = topic.strip_prefix(CHANNELS) {
        return format!(
            "channel {}",
            text(levels.rsplit('/').next().unwrap_or_default())
        );
    }
    if let Some(levels) = topic.strip_prefix(CONSUMERS) {
        let id = levels.split('/').next().unwrap_or_default();
        return format!("alerting by {}", text(id));
    }
    if let Some(levels) = topic.strip_prefix(PROCESSES) {
        return format!(
            "AKLight's {}",
            text(levels.rsplit('/').next().unwrap_or_default())
        );
    }
    if let Some((kind, name)) = topic
        .strip_prefix(CHECKS)
        .and_then(|rest| rest.split_once('/'))
    {
        let name = name.replace('@', " on ");
        return match kind {
            "heartbeat" => format!("job {name}"),
            "certificate" => format!("the certificate of {name}"),
            _ => format!("check {name}"),
        };
    }
    if let Some(id) = topic
        .strip_prefix("brokers/")
        .and_then(|rest| rest.strip_suffix("/disk"))
    {
        return format!("the disk error flag of broker {}", text(id));
    }

    if let Some(levels) = topic
        .strip_prefix(ALERT_TOPIC_PREFIX)
        .map(|rest| rest.split('/').collect::<Vec<_>>())
        && let [_, job, instance, _] = levels[..]
    {
        let present: Vec<_> = [job, instance]
            .into_iter()
            .filter(|level| *level != "-")
            .map(text)
            .collect();
        return if present.is_empty() {
            "query".to_owned()
        } else {
            present.join(" on ")
        };
    }

    let Ok(parsed) = Topic::new(topic) else {
        return topic.to_owned();
    };
    match (TopicSubject::from_topic(&parsed), host_of(topic)) {
        (Some(TopicSubject::Sample(container, _)), _) => {
            format!("{} on {}", text(&container.name), text(&container.producer))
        }
        (Some(TopicSubject::Consumer(id)), _) if id.contains("consumer") => text(id),
        (Some(TopicSubject::Consumer(id)), _) => format!("consumer {}", text(id)),
        (None, Some(producer)) => match topic.split_once("/disk/fs/") {
            Some((_, mount)) => format!("{} on {}", text(mount), text(producer)),
            None => text(producer),
        },
        _ => series::display_name(topic).unwrap_or_else(|| topic.to_owned()),
    }
}

/// Names what a stored alert is about. The topic of a PromQL rule's alert has only a hash of the labels, so such an
/// alert is named by the labels themselves, as in `queue=jobs.dead`.
#[must_use]
pub fn describe_alert_subject(alert: &AlertRecord) -> String {
    match &alert.labels {
        Some(labels) if alert.topic.starts_with(ALERT_TOPIC_PREFIX) => {
            let pairs: Vec<_> = labels
                .iter()
                .filter(|(name, _)| !matches!(*name, "alertname" | "severity"))
                .map(|(name, value)| format!("{name}={value}"))
                .collect();
            pairs.join(" ")
        }
        _ => describe_subject(&alert.topic),
    }
}

/// Returns a few words that describe the value of this topic's samples, such as "used disk space". The text is empty
/// for an unknown topic.
pub(crate) fn value_description(topic: &str) -> &'static str {
    if topic.starts_with(PROCESSES) {
        return "number of restarts in 10 minutes";
    }
    if topic.starts_with(CONSUMERS) {
        return "delay in seconds";
    }
    if host_of(topic).is_none() {
        return "";
    }
    if topic.contains("/disk/fs/") {
        return "used disk space";
    }
    let metric = topic.rsplit('/').next().and_then(Metric::from_name);
    metric.map_or("", |metric| metric.descriptor().phrase)
}

#[cfg(test)]
mod tests {
    use aklight_common::labels::Labels;

    use super::*;

    #[test]
    fn the_alert_of_a_query_is_named_by_its_labels() {
        let alert = AlertRecord {
            topic: "promql/f0b9a74e541aae85/-/-/b7719e800b752218".to_owned(),
            labels: Some(Labels::new([
                ("alertname", "dead-letters"),
                ("queue", "jobs.dead"),
            ])),
            ..AlertRecord::default()
        };
        assert_eq!(describe_alert_subject(&alert), "queue=jobs.dead");
    }

    #[test]
    fn a_topic_is_described_by_its_container_and_host() {
        let cases = [
            ("metrics/docker/nas/web/cpu", "web on nas", "CPU use"),
            ("metrics/docker/nas/cpu", "nas", "CPU use"),
            (
                "metrics/docker/nas/disk/fs/%2Fdata",
                "/data on nas",
                "used disk space",
            ),
            (
                "metrics/docker/nas/my%20box/memory",
                "my box on nas",
                "memory use",
            ),
            ("consumers/consumer1", "consumer1", ""),
            ("consumers/night", "consumer night", ""),
            ("metrics/shop/orders", "metrics/shop/orders", ""),
            (
                "metrics/series/a%2Fshop/-/orders_total/1f",
                "orders_total of a/shop",
                "",
            ),
            ("not//a topic", "not//a topic", ""),
        ];
        for (topic, name, description) in cases {
            assert_eq!(
                (describe_subject(topic).as_str(), value_description(topic)),
                (name, description),
                "{topic}"
            );
        }
    }
}
