//! The permission `host NAME`: everything that a producer with `--id NAME` sends, and nothing about another host.
//!
//! Patterns cannot express all of it, because the host's name is only a part of the `instance` label of a series:
//! `NAME` for StatsD, `NAME:PORT` for a local exporter, and `CONTAINER@NAME:PORT` for a container.

use aklight_common::Pattern;
use aklight_common::series::{self, SeriesRecord};

use crate::ids::is_random_part;

/// The maximum length of a host's name in bytes, which is the limit of Linux for a host name.
const NAME_BYTES_MAX: usize = 64;

/// What one host may write. Holds the host's name, which is the id of its producer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HostScope(String);

impl HostScope {
    /// Checks a name. `@` and `:` are rejected, because the `instance` label would be ambiguous with them.
    pub(crate) fn new(name: &str) -> Result<Self, String> {
        let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len())
            && name
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
        if !is_valid {
            return Err(format!(
                "a host name must have 1 to {NAME_BYTES_MAX} letters, digits and the characters . _ -"
            ));
        }
        Ok(Self(name.to_owned()))
    }

    pub(crate) fn name(&self) -> &str {
        &self.0
    }

    /// Returns the patterns of the host's topics, except for series.
    pub(crate) fn topics(&self) -> impl Iterator<Item = Pattern> {
        let name = &self.0;
        let patterns = [
            format!("metrics/docker/{name}/#"),
            format!("info/docker/{name}/+"),
            format!("events/docker/{name}/+"),
            format!("history/events/docker/{name}/+"),
            format!("$logs/docker/{name}/+/+"),
        ];
        patterns.into_iter().flat_map(|text| Pattern::new(&text))
    }

    /// Whether `id` is the producer id of a process on this host: `NAME.RANDOM`.
    pub(crate) fn has_producer(&self, id: &str) -> bool {
        id.rsplit_once('.')
            .is_some_and(|(name, random)| name == self.0 && is_random_part(random))
    }

    /// Whether a topic shows that it holds series of this host.
    pub(crate) fn has_series_topic(&self, topic: &[u8]) -> bool {
        std::str::from_utf8(topic)
            .ok()
            .filter(|topic| !topic.starts_with(series::RULES_PREFIX))
            .and_then(series::source)
            .and_then(|source| source.split_once('/'))
            .is_some_and(|(_, instance)| self.has_instance(instance))
    }

    /// Whether the series in a payload are those of this host, and `topic` is the topic of these series.
    pub(crate) fn has_series_record(&self, topic: &str, payload: &[u8]) -> bool {
        topic.starts_with(series::PREFIX)
            && SeriesRecord::parse(topic, payload)
                .is_some_and(|record| self.has_instance(&record.header.instance))
    }

    fn has_instance(&self, instance: &str) -> bool {
        let host = match instance.rsplit_once(':') {
            Some((host, port)) if port.parse::<u16>().is_ok() => host,
            _ => instance,
        };
        host.rsplit('@').next() == Some(self.name())
    }
}
