//! Parses records: takes the host or container from the topic, and the measured values from the payload.
//!
//! docs/reference/monitoring.md describes the format. Unknown fields are ignored, because a producer of a later version
//! may send more fields. Malformed fields are ignored too, because a faulty producer must not crash this
//! program. Does no I/O.

use aklight_cli_support::output::printable;
use aklight_client::Message;
use serde_json::Value;

/// Identifies a container by the producer that measures it and by its name. Both are spelled as in topic names.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ContainerKey {
    /// The name of the producer. It identifies the container's host.
    pub producer: String,
    /// The container's name, escaped for use as a level of a topic.
    pub container: String,
}

impl ContainerKey {
    /// Returns the topic of one of the container's metrics.
    pub fn topic(&self, metric: &str) -> String {
        format!(
            "metrics/docker/{}/{}/{metric}",
            self.producer, self.container
        )
    }

    /// Returns the container's name without escapes.
    pub fn name(&self) -> String {
        unescape(&self.container)
    }
}

/// What the records of a topic are about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TopicSubject<'a> {
    /// A metric of the host or container in which a producer runs.
    Host { producer: &'a str, metric: &'a str },
    /// A metric of a container.
    Container { key: ContainerKey, metric: &'a str },
    /// The description of a container.
    Info(ContainerKey),
    /// An event of a container.
    Event(ContainerKey),
    /// A record that says whether a host is present or was removed with `aklight forget`.
    HostInfo(&'a str),
    /// An alert that a rule raised for a topic.
    Alert,
}

impl<'a> TopicSubject<'a> {
    /// Returns the producer that sent the record, if the topic names one.
    pub fn producer(&self) -> Option<&str> {
        match self {
            Self::Host { producer, .. } | Self::HostInfo(producer) => Some(producer),
            Self::Container { key, .. } | Self::Info(key) | Self::Event(key) => Some(&key.producer),
            Self::Alert => None,
        }
    }

    /// Reads a topic. Returns `None` if `aklight top` does not show its records.
    pub fn from_topic(topic: &'a str) -> Option<Self> {
        if topic.starts_with("alerts/") {
            return Some(Self::Alert);
        }
        let key = |producer: &str, container: &str| ContainerKey {
            producer: producer.to_owned(),
            container: container.to_owned(),
        };
        let levels: Vec<&str> = topic.split('/').collect();
        match levels[..] {
            ["metrics", "docker", producer, metric] => Some(Self::Host { producer, metric }),
            ["metrics", "docker", producer, "disk", "fs", _] => Some(Self::Host {
                producer,
                metric: topic.splitn(4, '/').nth(3)?,
            }),
            ["metrics", "docker", producer, container, metric] => Some(Self::Container {
                key: key(producer, container),
                metric,
            }),
            ["info", "docker", producer] => Some(Self::HostInfo(producer)),
            ["info", "docker", producer, container] => Some(Self::Info(key(producer, container))),
            ["events", "docker", producer, container] => {
                Some(Self::Event(key(producer, container)))
            }
            _ => None,
        }
    }
}

/// A record's payload, and when it was measured.
#[derive(Debug)]
pub struct JsonPayload {
    fields: Value,
    ts_ms: u64,
}

impl JsonPayload {
    /// Reads a payload. Returns `None` if it is not a JSON object with a time.
    pub fn from_message(message: &Message) -> Option<Self> {
        let fields: Value = serde_json::from_slice(&message.payload).ok()?;
        let ts_ms = fields.get("ts")?.as_u64()?;
        Some(Self { fields, ts_ms })
    }

    /// Returns the time of the measurement, in Unix milliseconds.
    pub fn ts(&self) -> u64 {
        self.ts_ms
    }

    /// Replaces the time of the measurement with `ts_ms`, which is corrected for the host's clock skew.
    pub fn set_ts(&mut self, ts_ms: u64) {
        self.ts_ms = ts_ms;
    }

    /// Returns the timestamp in a field other than `ts`, such as `started`. Like `ts`, it is corrected for
    /// the host's clock skew. Returns 0 if the field is missing.
    pub fn timestamp(&self, field: &str) -> u64 {
        match self.count(field) {
            0 => 0,
            ms => ms
                .saturating_add(self.ts_ms)
                .saturating_sub(self.count("ts")),
        }
    }

    /// Returns a field as a finite number. A bool counts as 0 or 1.
    pub fn number(&self, field: &str) -> Option<f64> {
        match self.fields.get(field)? {
            Value::Bool(value) => Some(f64::from(u8::from(*value))),
            value => value.as_f64().filter(|number| number.is_finite()),
        }
    }

    /// Returns a field as a number, and 0 if the field is missing or negative.
    pub fn amount(&self, field: &str) -> f64 {
        self.number(field).unwrap_or(0.0).max(0.0)
    }

    /// Returns a field as an unsigned integer; 0 if there is none.
    pub fn count(&self, field: &str) -> u64 {
        let value = self.fields.get(field);
        value
            .and_then(Value::as_u64)
            .unwrap_or_else(|| self.amount(field) as u64)
    }

    /// Returns a field as text that is safe to print in a terminal; empty if there is none.
    pub fn text(&self, field: &str) -> String {
        match self.fields.get(field) {
            Some(Value::String(text)) => printable(text.as_bytes()),
            Some(Value::Null) | None => String::new(),
            Some(other) => printable(other.to_string().as_bytes()),
        }
    }

    /// Whether a field is `true` or a number other than 0.
    pub fn flag(&self, field: &str) -> bool {
        self.number(field).is_some_and(|number| number != 0.0)
    }

    /// Returns the numbers in an array field. Only the first `max` elements are read, and those that are not numbers
    /// are skipped.
    pub fn numbers(&self, field: &str, max: usize) -> Vec<f64> {
        let list = self.fields.get(field).and_then(Value::as_array);
        list.into_iter()
            .flatten()
            .take(max)
            .filter_map(Value::as_f64)
            .collect()
    }
}

/// Decodes a name that was escaped for use in a topic. Control characters are made visible.
pub fn unescape(level: &str) -> String {
    printable(aklight_common::topic::unescape(level))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topics_are_parsed_into_subjects() {
        let key = ContainerKey {
            producer: "web".into(),
            container: "db".into(),
        };
        let expect = [
            (
                "metrics/docker/web/cpu",
                Some(TopicSubject::Host {
                    producer: "web",
                    metric: "cpu",
                }),
            ),
            (
                "metrics/docker/web/db/cpu",
                Some(TopicSubject::Container {
                    key: key.clone(),
                    metric: "cpu",
                }),
            ),
            (
                "metrics/docker/web/disk/fs/%2Fdata",
                Some(TopicSubject::Host {
                    producer: "web",
                    metric: "disk/fs/%2Fdata",
                }),
            ),
            ("info/docker/web/db", Some(TopicSubject::Info(key.clone()))),
            (
                "events/docker/web/db",
                Some(TopicSubject::Event(key.clone())),
            ),
            (
                "alerts/cpu-high/metrics/docker/web/db/cpu",
                Some(TopicSubject::Alert),
            ),
            ("metrics/docker/web", None),
            ("other/docker/web/db", None),
        ];
        for (topic, subject) in expect {
            assert_eq!(TopicSubject::from_topic(topic), subject, "{topic}");
        }
        assert_eq!(key.topic("cpu"), "metrics/docker/web/db/cpu");
    }

    #[test]
    fn names_are_unescaped_with_control_characters_made_visible() {
        assert_eq!(unescape("a%2Fb%25"), "a/b%");
        assert_eq!(unescape("a%1B[2J"), "a\\u{1b}[2J");
        assert_eq!(unescape("100%"), "100%");
        assert_eq!(unescape("%zz%+1"), "%zz%+1");
        assert_eq!(unescape("%C3%A9"), "é");
    }
}
