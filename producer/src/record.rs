//! Records, before and after they get a sequence number.
//!
//! The container collector writes one record per line (`topic TAB payload`) into
//! its pipe. Neither part contains a tab or a newline, because a topic has no control characters and JSON escapes them.
//! A line without a topic contains the collector's statistics ([`CollectorStats`]).

use std::sync::Arc;

use aklight_common::series;
use serde::{Deserialize, Serialize};

use crate::sample::is_payload;

/// A record to send to a broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The topic of the record.
    pub topic: String,
    /// The content of the record.
    pub payload: Vec<u8>,
}

/// A record to send, with its producer id and its sequence number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutgoingRecord {
    /// The id of the producer process that assigned the record's sequence number: see the module `producer_id`.
    pub producer_id: Arc<str>,
    /// The sequence number of the record. The producer never reuses it for another record.
    pub sequence: u64,
    /// The topic of the record.
    pub topic: String,
    /// The partition key.
    pub key: String,
    /// The content of the record.
    pub payload: Vec<u8>,
}

/// The statistics of the container collector. They follow the samples of each measurement.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CollectorStats {
    /// When the measurement has begun, by the monotonic clock.
    pub measured_us: u64,
    /// The number of containers that the collector watches.
    pub containers: u64,
    /// The number of samples that the collector has dropped since its start because the pipe to the parent
    /// process was full.
    pub dropped: u64,
    /// The reason why the container engine cannot be queried, or an empty string if the engine responds.
    pub engine_error: String,
}

/// A parsed line from the pipe of the container collector.
#[derive(Debug, PartialEq, Eq)]
pub enum PipeMessage {
    /// A record for the brokers.
    Record(Record),
    /// The statistics of the container collector. They go into the producer's `cost` sample.
    Stats(CollectorStats),
}

impl Record {
    /// Whether the record is a sample of a host or a container.
    pub(crate) fn is_sample(&self) -> bool {
        self.topic.starts_with("metrics/") && !self.topic.starts_with(series::PREFIX)
    }

    /// Returns the partition key. The key names the host or container that the record describes, so all records
    /// about one host or container stay in order. The key is the part of the topic after `/docker/`, without the
    /// metric's name if the topic has one. For an application's metric, the key is the topic's `job/instance` part.
    pub(crate) fn key(&self) -> &str {
        if let Some(source) = series::source(&self.topic) {
            return source;
        }
        let (kind, source) = self
            .topic
            .split_once("/docker/")
            .unwrap_or(("", &self.topic));
        match source.rsplit_once('/') {
            Some((source, _)) if kind == "metrics" => source,
            _ => source,
        }
    }
}

/// Adds a record to `out`, as one line.
pub(crate) fn write_line(out: &mut Vec<u8>, topic: &str, payload: &str) {
    out.extend_from_slice(topic.as_bytes());
    out.push(b'\t');
    out.extend_from_slice(payload.as_bytes());
    out.push(b'\n');
}

/// Encodes the statistics of the container collector as one line. The collector writes this line into the
/// pipe to its parent process.
pub(crate) fn stats_line(stats: &CollectorStats) -> Vec<u8> {
    let mut line = Vec::new();
    write_line(&mut line, "", &serde_json::json!(stats).to_string());
    line
}

/// Parses a line from the pipe of the container collector. `line` must not include the newline.
/// Returns `None` if the line is not valid.
#[must_use]
pub fn parse_line(line: &[u8]) -> Option<PipeMessage> {
    let tab = line.iter().position(|byte| *byte == b'\t')?;
    let topic = std::str::from_utf8(&line[..tab]).ok()?;
    let payload = &line[tab + 1..];
    if topic.is_empty() {
        return serde_json::from_slice(payload).ok().map(PipeMessage::Stats);
    }

    is_payload(payload).then(|| {
        PipeMessage::Record(Record {
            topic: topic.to_owned(),
            payload: payload.to_vec(),
        })
    })
}

#[cfg(test)]
impl OutgoingRecord {
    pub(crate) fn example(sequence: u64) -> Self {
        Self {
            producer_id: "p.1".into(),
            sequence,
            topic: "metrics/docker/p/cpu".to_owned(),
            key: "p".to_owned(),
            payload: format!("{{\"ts\":{sequence}}}").into_bytes(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_is_the_source() {
        let key = |topic: &str| {
            Record {
                topic: topic.to_owned(),
                payload: Vec::new(),
            }
            .key()
            .to_owned()
        };
        assert_eq!(key("metrics/docker/p/cpu"), "p");
        assert_eq!(key("metrics/docker/p/web/cpu"), "p/web");
        assert_eq!(key("info/docker/p/web"), "p/web");
        assert_eq!(key("events/docker/p/web"), "p/web");
    }

    #[test]
    fn lines_round_trip() {
        let mut line = Vec::new();
        write_line(&mut line, "info/docker/p/c", "{\"ts\":1}");
        assert_eq!(line.pop(), Some(b'\n'));
        let record = Record {
            topic: "info/docker/p/c".to_owned(),
            payload: b"{\"ts\":1}".to_vec(),
        };
        assert_eq!(parse_line(&line), Some(PipeMessage::Record(record)));

        let engine_error = "permission denied\n".to_owned();
        let stats = CollectorStats {
            measured_us: 0,
            containers: 3,
            dropped: 7,
            engine_error,
        };
        let mut line = stats_line(&stats);
        assert_eq!(line.pop(), Some(b'\n'));
        assert_eq!(parse_line(&line), Some(PipeMessage::Stats(stats)));
    }

    #[test]
    fn invalid_lines_are_rejected() {
        for line in [
            &b""[..],
            b"x",
            b"{\"ts\":1}",
            b"topic\tgarbage",
            b"\t{}x",
            b"\xff\t{\"ts\":1}",
        ] {
            assert_eq!(parse_line(line), None, "{}", line.escape_ascii());
        }
    }
}
