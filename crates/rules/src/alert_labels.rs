//! The labels of an alert, by which channels, silences and inhibition rules select it.
//!
//! Every alert has `alertname` and `severity`. Where they apply, it has `host`, `container`, `project`, `service`,
//! `check`, `channel`, `job` and `instance`, the labels of its rule, and those of its PromQL series.

use aklight_common::labels::Labels;
use aklight_common::series;
use aklight_common::topic::unescape;
use aklight_protocol::monitoring::MonitoringTopic;
use aklight_protocol::monitoring::log::{ContainerSource, LogTopic};

use crate::Rule;
use crate::container::{CHANNELS, CHECKS, host_of};
use crate::query::AlertDetails;

/// Returns the labels that follow from the rule and the topic. `project` and `service` are not among them, because
/// they are in the description of a container.
#[must_use]
pub fn labels_of(rule: &Rule, topic: &str, details: Option<&AlertDetails>) -> Labels {
    if let Some(details) = details {
        return of_series(details);
    }

    let mut labels = of_topic(topic)
        .with("alertname", &rule.name)
        .with("severity", rule.severity.as_str());
    for (name, value) in rule.labels.iter() {
        labels = labels.with(name, value);
    }
    labels
}

/// Returns the labels of an alert of a PromQL rule.
#[must_use]
pub fn of_series(details: &AlertDetails) -> Labels {
    let mut labels = details.labels.clone();
    if labels.get("severity").is_empty() {
        labels = labels.with("severity", details.severity().as_str());
    }
    with_host(labels)
}

/// Adds the host that the label `instance` names: `HOST`, `HOST:PORT` or `CONTAINER@HOST:PORT`.
fn with_host(labels: Labels) -> Labels {
    if !labels.get("host").is_empty() {
        return labels;
    }
    let address = labels
        .get("instance")
        .rsplit('@')
        .next()
        .unwrap_or_default();
    let host = match address.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => host,
        _ => address,
    };
    labels.with("host", host)
}

fn of_topic(topic: &str) -> Labels {
    let text = |level: &str| String::from_utf8_lossy_owned(unescape(level));
    let last_level = topic.rsplit('/').next().unwrap_or_default();

    if let Some(MonitoringTopic::ContainerSample {
        host, container, ..
    }) = MonitoringTopic::parse(topic)
    {
        Labels::new([("host", &*text(host)), ("container", &*text(container))])
    } else if let Some(ContainerSource { host, container }) = ContainerSource::parse(topic) {
        Labels::new([("host", &*text(host)), ("container", &*text(container))])
    } else if let Some(LogTopic::Otlp { service, instance }) = LogTopic::parse(topic) {
        let value = |level| series::level_value(level).unwrap_or_default();
        Labels::default()
            .with("job", &value(service))
            .with("instance", &value(instance))
    } else if let Some(host) = host_of(topic) {
        Labels::new([("host", &*text(host))])
    } else if topic.starts_with(CHECKS) {
        let (container, host) = last_level.split_once('@').unwrap_or_default();
        let labels = Labels::new([("check", last_level)]);
        labels.with("container", container).with("host", host)
    } else if topic.starts_with(CHANNELS) {
        Labels::new([("channel", &*text(last_level))])
    } else if let Some([job, instance, ..]) = series::parts(topic) {
        let value = |level| series::level_value(level).unwrap_or_default();
        with_host(
            Labels::default()
                .with("job", &value(job))
                .with("instance", &value(instance)),
        )
    } else {
        Labels::default()
    }
}
