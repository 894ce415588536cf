//! The records of logs. Each is one line: its payload is the text without the line break, and its headers have the
//! rest.
//!
//! The topics begin with `$`, so neither `read #` nor a subscription to `#` covers them. Logs often contain secrets.

use std::fmt;

use aklight_common::record::Record;
use aklight_common::{Pattern, PatternError};

use super::MonitoringTopic;

/// The prefix of all logs.
pub const LOGS_PREFIX: &str = "$logs/";
/// The pattern of all logs.
pub const ALL_LOGS: &str = "$logs/#";
/// The pattern of the logs of all containers.
pub const CONTAINER_LOGS: &str = "$logs/docker/#";

/// The header with the time at which the line was printed, in Unix nanoseconds as a decimal number.
pub const TIME_HEADER: &str = "ts";
/// The header with the first twelve digits of the id of the container that has printed the line.
pub const CONTAINER_ID_HEADER: &str = "id";
/// The header with the number of directly preceding lines that have the same time and stream, if there are any.
pub const INDEX_HEADER: &str = "index";
/// The header of a record that stands for lines that were not stored. Its value is their number or [`UNKNOWN_COUNT`],
/// and the payload says why they are missing.
pub const SKIPPED_HEADER: &str = "skipped";
/// The value of [`SKIPPED_HEADER`] if the engine has deleted the lines before they were read.
pub const UNKNOWN_COUNT: &str = "unknown";
/// The header of a line whose end is missing. Its value is the number of missing bytes.
pub const TRUNCATED_HEADER: &str = "truncated";
/// The header of a line that log rules ignore. AKLight's own containers print such lines, which quote alerts.
pub const OWN_HEADER: &str = "own";
/// The header with the severity that the sender has given, such as `ERROR`.
pub const LEVEL_HEADER: &str = "level";

/// The greatest length of a stored line, in bytes. It is the default limit of Loki, too.
pub const LINE_BYTES_MAX: usize = 256 << 10;

/// The regular expression of the lines that count as errors, in the syntax of Go. A word may directly follow the
/// sequence that sets its color, which ends with a digit and `m`. web/lib/logs.js has a copy.
pub const ERROR_LINE: &str =
    r"(?i)(\b|\dm)(error|fatal|panic|panicked|critical|traceback)\b|([a-z]error|exception)\b";

/// Whether [`ERROR_LINE`] matches a line. An agent has no fast engine for regular expressions.
#[must_use]
pub fn is_error_line(line: &[u8]) -> bool {
    const WORDS: [&[u8]; 6] = [
        b"error",
        b"fatal",
        b"panic",
        b"panicked",
        b"critical",
        b"traceback",
    ];
    const SUFFIX: &[u8] = b"exception";

    let mut words = line.split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_');
    words.any(|word| {
        let end = &word[word.len().saturating_sub(SUFFIX.len())..];
        let is_word = |known: &[u8]| {
            let (prefix, rest) = word.split_at(word.len().saturating_sub(known.len()));
            rest.eq_ignore_ascii_case(known)
                && matches!(prefix, [] | [.., b'0'..=b'9', b'm' | b'M'])
        };
        let is_error_type = word.split_last_chunk::<5>().is_some_and(|(prefix, rest)| {
            rest.eq_ignore_ascii_case(b"error")
                && prefix.last().is_some_and(u8::is_ascii_alphabetic)
        });
        is_error_type || end.eq_ignore_ascii_case(SUFFIX) || WORDS.into_iter().any(is_word)
    })
}

/// A topic of logs. With wildcards in place of names, its text is a pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(
    missing_docs,
    reason = "the fields are the levels that each variant's comment shows"
)]
pub enum LogTopic<'a> {
    /// `$logs/docker/{host}/{container}/{stream}`, where the stream is `stdout` or `stderr`.
    Container {
        host: &'a str,
        container: &'a str,
        stream: &'a str,
    },
    /// `$logs/otlp/{service}/{instance}`
    Otlp { service: &'a str, instance: &'a str },
}

impl<'a> LogTopic<'a> {
    /// Parses a topic. Returns `None` for other topics, including those that other shippers write below `$logs/`.
    #[must_use]
    pub fn parse(topic: &'a str) -> Option<Self> {
        let mut levels = topic.strip_prefix(LOGS_PREFIX)?.split('/');
        let topic = match levels.next()? {
            "docker" => Self::Container {
                host: levels.next()?,
                container: levels.next()?,
                stream: levels.next()?,
            },
            "otlp" => Self::Otlp {
                service: levels.next()?,
                instance: levels.next()?,
            },
            _ => return None,
        };
        levels.next().is_none().then_some(topic)
    }
}

impl fmt::Display for LogTopic<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Container {
                host,
                container,
                stream,
            } => write!(f, "{LOGS_PREFIX}docker/{host}/{container}/{stream}"),
            Self::Otlp { service, instance } => write!(f, "{LOGS_PREFIX}otlp/{service}/{instance}"),
        }
    }
}

/// Returns the topic without the name of a container's stream, so that it is the same for both. Any other topic is its
/// own source.
#[must_use]
pub fn source_of(topic: &str) -> &str {
    match (LogTopic::parse(topic), topic.rsplit_once('/')) {
        (Some(LogTopic::Container { .. }), Some((container, _))) => container,
        _ => topic,
    }
}

/// The container that a result of [`source_of`] names. Both fields are topic levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ContainerSource<'a> {
    /// The host.
    pub host: &'a str,
    /// The container.
    pub container: &'a str,
}

impl<'a> ContainerSource<'a> {
    /// Parses `$logs/docker/{host}/{container}`.
    #[must_use]
    pub fn parse(source: &'a str) -> Option<Self> {
        let levels = source.strip_prefix(LOGS_PREFIX)?.strip_prefix("docker/")?;
        let (host, container) = levels.split_once('/')?;
        (!container.contains('/')).then_some(Self { host, container })
    }

    /// Returns the pattern of both streams of the container.
    ///
    /// # Errors
    /// If a name is not valid in a pattern, or the pattern is too long.
    pub fn pattern(self) -> Result<Pattern, PatternError> {
        let streams = LogTopic::Container {
            host: self.host,
            container: self.container,
            stream: "+",
        };
        Pattern::new(&streams.to_string())
    }
}

/// Whether the pattern of a silence or an acknowledgement selects the alerts of a topic. Wildcards do not match
/// `$logs`. But a pattern for everything, or for all samples of a host or a container, is also meant for the alerts of
/// its lines.
#[must_use]
pub fn selects_alert(pattern: &Pattern, topic: &str) -> bool {
    let selects_container = ContainerSource::parse(topic).is_some_and(|source| {
        let as_sample = MonitoringTopic::ContainerSample {
            host: source.host,
            container: source.container,
            metric: "log",
        };
        pattern.matches(&as_sample.to_string())
    });
    pattern.matches(topic) || pattern.as_str() == "#" || selects_container
}

/// Returns when a line was printed, in microseconds since the Unix epoch. For other records, and for a line whose
/// sender's clock is ahead, it is the time at which the record was received.
#[must_use]
pub fn event_time_us(record: &Record<'_>) -> u64 {
    if !record.topic.starts_with(LOGS_PREFIX) {
        return record.time_us;
    }
    printed_us(record).map_or(record.time_us, |printed_us| record.time_us.min(printed_us))
}

/// Returns when a line was printed by its sender's clock, in microseconds since the Unix epoch.
#[must_use]
pub fn printed_us(record: &Record<'_>) -> Option<u64> {
    let digits = record.attributes.header(TIME_HEADER)?;
    let printed_ns: u64 = std::str::from_utf8(digits).ok()?.parse().ok()?;
    Some(printed_ns / 1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_for_everything_or_for_a_container_selects_the_alerts_of_its_lines() {
        let selects = |pattern| {
            selects_alert(
                &Pattern::new(pattern).expect("valid"),
                "$logs/docker/nas/web",
            )
        };
        for pattern in [
            "#",
            "$logs/#",
            "metrics/docker/nas/#",
            "metrics/docker/+/web/#",
        ] {
            assert!(selects(pattern), "{pattern}");
        }
        for pattern in [
            "metrics/docker/+/web/cpu",
            "metrics/docker/+/db/#",
            "$logs/otlp/#",
        ] {
            assert!(!selects(pattern), "{pattern}");
        }
    }
}
