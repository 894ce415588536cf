//! The result of a probe, and its record. The metrics have the names that blackbox_exporter gives them, so that
//! published rules and dashboards apply.

use std::time::Duration;

use aklight_common::labels::{Labels, NAME};
use aklight_common::sample::STALE;
use aklight_common::series::{self, RecordHeader, RecordWriter, SeriesRecord};
use aklight_common::text::shorten;

use crate::setting::milliseconds;

/// The label `job` of stored checks.
pub const STORED_JOB: &str = "check";

/// The label `job` of the checks that containers ask for.
pub const CONTAINER_JOB: &str = "container-check";

/// The metric that is 1 if a probe has succeeded, and otherwise 0.
pub const SUCCESS: &str = "probe_success";

const DURATION: &str = "probe_duration_seconds";
const STATUS_CODE: &str = "probe_http_status_code";
const NOT_AFTER: &str = "probe_ssl_earliest_cert_expiry";
/// blackbox_exporter has no such metric. It gives the lifetime of the certificate that expires first.
const NOT_BEFORE: &str = "probe_ssl_earliest_cert_not_before";

/// The maximum length of an error, in bytes. A part of it may come from the server that is checked.
const ERROR_BYTES_MAX: usize = 300;

/// The validity of a certificate, in Unix seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CertificateValidity {
    /// Its beginning.
    pub not_before: u64,
    /// Its end.
    pub not_after: u64,
}

/// The result of one probe. The default marks the end of a check.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ProbeResult {
    /// `None` if the agent could not run the probe, which says nothing about its target.
    pub success: Option<bool>,
    /// Why it has failed, or could not be run.
    pub error: String,
    /// The time that it has taken, in seconds.
    pub duration_seconds: Option<f64>,
    /// For HTTP: the status of the last response, or 0 if there was none.
    pub status_code: Option<u16>,
    /// The certificate that expires first.
    pub certificate: Option<CertificateValidity>,
}

/// A check on one host.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ProbeSource {
    /// The name of the stored check, or of the container.
    pub name: String,
    /// The host whose agent runs the check.
    pub host: String,
    /// Whether a container's label defines the check.
    pub is_container: bool,
}

impl ProbeSource {
    /// Returns the name of the check, which is also the label `check` of its series.
    #[must_use]
    pub fn check_name(&self) -> String {
        if self.is_container {
            format!("{}@{}", self.name, self.host)
        } else {
            self.name.clone()
        }
    }

    const fn job(&self) -> &'static str {
        if self.is_container {
            CONTAINER_JOB
        } else {
            STORED_JOB
        }
    }

    /// Returns the label `instance`. It ends in the host's name, because a host's key may write only such series. If
    /// the topic would cut it, it begins with a hash, so that each source still has a topic of its own.
    fn instance(&self) -> String {
        let instance = format!("{}@{}", self.name, self.host);
        if series::source_topic(self.job(), &instance).ends_with(&instance) {
            return instance;
        }
        let topic = series::series_topic(&Labels::new([(NAME, &*instance)]));
        let [.., hash] = series::parts(&topic).unwrap_or_default();
        format!("{hash}-{instance}")
    }

    /// Returns the topic of the records.
    #[must_use]
    pub fn topic(&self) -> String {
        series::source_topic(self.job(), &self.instance())
    }

    fn field(&self, metric: &str) -> String {
        let check = self.check_name();
        let mut labels = vec![(NAME, metric), ("check", &check), ("host", &self.host)];
        if self.is_container {
            labels.push(("container", &self.name));
        }

        let mut field = String::new();
        series::put_field(&mut field, Labels::new(labels).iter());
        field
    }

    /// Returns the record of a probe that began at `ts_ms`. A metric that only `previous` has gets a staleness marker.
    #[must_use]
    pub fn record(
        &self,
        result: &ProbeResult,
        previous: &ProbeResult,
        ts_ms: u64,
        interval: Duration,
    ) -> RecordWriter {
        let mut writer = RecordWriter::new(RecordHeader {
            ts: Some(ts_ms.cast_signed()),
            job: self.job().to_owned(),
            instance: self.instance(),
            interval_ms: Some(milliseconds(interval)),
            error: shorten(&result.error, ERROR_BYTES_MAX, char::len_utf8).into_owned(),
            ..RecordHeader::default()
        });

        for ((metric, value), (_, before)) in result.metrics().into_iter().zip(previous.metrics()) {
            // The record of a probe that could not be run needs one field, from which its source is read.
            if value.is_some() || before.is_some() || metric == SUCCESS {
                writer.push(&self.field(metric), &value.unwrap_or(STALE).into());
            }
        }
        writer
    }
}

impl ProbeResult {
    /// Returns the result of a probe that the agent cannot run.
    pub fn unknown(error: impl ToString) -> Self {
        Self {
            error: error.to_string(),
            ..Self::default()
        }
    }

    fn metrics(&self) -> [(&'static str, Option<f64>); 5] {
        let certificate = self.certificate;
        [
            (SUCCESS, self.success.map(f64::from)),
            (DURATION, self.duration_seconds),
            (STATUS_CODE, self.status_code.map(f64::from)),
            (
                NOT_AFTER,
                certificate.map(|validity| validity.not_after as f64),
            ),
            (
                NOT_BEFORE,
                certificate.map(|validity| validity.not_before as f64),
            ),
        ]
    }
}

/// A stored result.
#[derive(Debug, Clone, PartialEq)]
pub struct ReceivedResult {
    /// The check and the host.
    pub source: ProbeSource,
    /// What the probe has found.
    pub result: ProbeResult,
    /// When that was, in Unix milliseconds.
    pub ms: u64,
    /// The time until the next probe, in milliseconds.
    pub interval_ms: u64,
}

impl ReceivedResult {
    /// Parses a record that a broker received at `received_ms`. Returns `None` unless it is the result of a probe, and
    /// has the labels that belong to its instance. Otherwise a host could report in the name of another.
    #[must_use]
    pub fn parse(topic: &str, payload: &[u8], received_ms: u64) -> Option<Self> {
        let record = SeriesRecord::parse(topic, payload)?;
        let header = &record.header;
        let (first_field, _) = record.samples().next()?;
        let labels = record.labels(first_field)?;
        let is_container = header.job == CONTAINER_JOB;
        let source = ProbeSource {
            name: labels
                .get(if is_container { "container" } else { "check" })
                .to_owned(),
            host: labels.get("host").to_owned(),
            is_container,
        };
        // With one of these characters, one key could report in the names of many hosts.
        let is_host_name = !source.host.contains(['@', ':']);
        if !is_host_name || source.job() != header.job || source.instance() != header.instance {
            return None;
        }

        let value = |metric: &str| {
            let is_metric = |field: &str| field.split('{').next() == Some(metric);
            let (_, value) = record.samples().find(|(field, _)| is_metric(field))?;
            value?.float().filter(|number| number.is_finite())
        };
        let certificate = value(NOT_BEFORE).zip(value(NOT_AFTER));
        let result = ProbeResult {
            success: value(SUCCESS).map(|number| number != 0.0),
            error: shorten(&header.error, ERROR_BYTES_MAX, char::len_utf8).into_owned(),
            duration_seconds: value(DURATION),
            status_code: value(STATUS_CODE).map(|number| number as u16),
            certificate: certificate.map(|(not_before, not_after)| CertificateValidity {
                not_before: not_before as u64,
                not_after: not_after as u64,
            }),
        };

        // The host's clock may be wrong, so it counts only for a record that has waited in the spool.
        let ms = match header.ts {
            Some(ts) if header.late => received_ms.min(ts.try_into().unwrap_or_default()),
            _ => received_ms,
        };
        Some(Self {
            source,
            result,
            ms,
            interval_ms: header
                .interval_ms?
                .min(milliseconds(*crate::probe::INTERVAL_RANGE.end())),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(name: &str, host: &str) -> ProbeSource {
        ProbeSource {
            name: name.to_owned(),
            host: host.to_owned(),
            is_container: false,
        }
    }

    fn encode(source: &ProbeSource, result: &ProbeResult) -> (String, Vec<u8>) {
        let writer = source.record(result, &ProbeResult::default(), 1, Duration::from_secs(30));
        let (topic, mut payloads) = writer.finish();
        (topic, payloads.remove(0))
    }

    #[test]
    fn a_result_is_read_back_also_under_long_names() {
        let failure = ProbeResult {
            success: Some(false),
            error: "expired".to_owned(),
            duration_seconds: Some(0.25),
            status_code: Some(0),
            certificate: Some(CertificateValidity {
                not_before: 5,
                not_after: 1_800_000_000,
            }),
        };
        let long = "x".repeat(60);
        let sources = [source("a", "b"), source(&long, "a"), source(&long, "b")];
        assert_ne!(sources[1].topic(), sources[2].topic());

        for source in sources {
            for result in [&failure, &ProbeResult::unknown("may not ping")] {
                let (topic, payload) = encode(&source, result);
                assert_eq!(topic, source.topic());
                let received = ReceivedResult::parse(&topic, &payload, 7).expect("a result");
                assert_eq!((&received.source, &received.result), (&source, result));
            }
        }
    }

    #[test]
    fn a_host_cannot_report_for_another() {
        let (_, payload) = encode(&source("shop", "web1"), &ProbeResult::default());
        let own_topic = source("shop", "intruder").topic();
        assert_eq!(ReceivedResult::parse(&own_topic, &payload, 7), None);
    }
}
