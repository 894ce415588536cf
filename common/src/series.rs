//! A series is a metric with one set of labels, as in OpenTelemetry, Prometheus and StatsD.
//!
//! The labels `job` and `instance` together are its *source*. Each source has a topic, to which permissions apply, and
//! each scrape is one record of it ([`SeriesRecord`]):
//!
//! ```text
//! metrics/series/shop/web1:8080
//! {"ts":1766760000000,"orders_total{town=\"Ipoh\"}":42,"up":1}
//! ```
//!
//! Threshold rules, alerts and charts name a single series by its *series topic*, which adds the name and a hash of all
//! labels: `metrics/series/shop/web1:8080/orders_total/8e6b3b30929e8941`. A long level is truncated, so only the
//! payload has the exact labels.
//! docs/reference/monitoring.md is the reference.

mod reader;
mod target;
mod writer;

use std::borrow::Cow;
use std::fmt::Write as _;

pub use reader::{SeriesRecord, value_from_json};
use serde::{Deserialize, Serialize};
pub use target::{TARGET_BYTES_MAX, TargetDescription};
pub use writer::{
    RecordHeader, RecordWriter, put_field, recorded_field, sample_payload, value_to_json,
};

use crate::labels::{Labels, NAME};
use crate::pattern::Pattern;
use crate::topic::unescape;

/// The prefix of the topics of all series.
pub const PREFIX: &str = "metrics/series/";

/// The prefix of the topics to which recording rules write, one for each group. The series of such a record have any
/// job and instance, so its fields have all labels. No job has this topic level.
pub const RULES_PREFIX: &str = "metrics/series/~rules/";

/// The prefix of the topics of the brokers' own metrics. No wildcard at the first level matches them, so they reach
/// only the clients that ask for them. Their series belong to the topic of their job and instance, like all others.
pub const OWN_PREFIX: &str = "$SYS/metrics/";

/// The label `job` of the brokers' own metrics.
pub const OWN_JOB: &str = "aklight";

/// By default, one source may have at most this many series. Prometheus's `node_exporter` has about 1,000. cAdvisor has
/// about 100 for each container, and those of containers that are gone count for another hour.
pub const PER_SOURCE_MAX: usize = 200_000;

/// The maximum total length of the name and the labels of a series, in bytes. With the escapes of JSON, such a series
/// and a full record still fit into a line of the protocol. Kubernetes and Docker have labels of a few kilobytes.
pub const LABELS_BYTES_MAX: usize = 64 << 10;

/// Labels with this prefix are reserved for the series store.
pub const RESERVED_PREFIX: &str = "__topic_";

/// The maximum lengths of the topic levels for the job, the instance and the name. A series topic must stay valid when
/// an alert puts `alerts/{rule}/` before it.
const LEVEL_BYTES_MAX: [usize; 3] = [36, 44, 68];

/// The last character of a topic level that was truncated.
const TRUNCATION_MARK: char = '~';

/// The topic level that is used if a series has no `job` label or no `instance` label.
const MISSING_LABEL: &str = "-";

/// The type of a metric.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MetricType {
    /// The sender has not given the type.
    #[default]
    Unknown,
    /// The value can increase and decrease.
    Gauge,
    /// The value only increases, except when it is reset to 0.
    Counter,
    /// A native histogram, or the series with the buckets, the sum and the count of a classic one.
    Histogram,
    /// The series with the quantiles, the sum and the count of a summary.
    Summary,
    /// A histogram whose buckets can decrease.
    GaugeHistogram,
    /// The value is 1, and the labels describe something.
    Info,
    /// One series for each state, whose value is 1 or 0.
    StateSet,
}

/// The properties that all series of one metric share.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct MetricMetadata {
    /// The type.
    pub r#type: MetricType,
    /// The unit, such as `seconds`. It may be empty.
    pub unit: String,
    /// The description. It may be empty.
    pub help: String,
}

/// Returns the names under which the metadata of a series may be listed: its own, and that of its histogram or summary.
pub fn family_names(name: &str) -> impl Iterator<Item = &str> {
    ["", "_bucket", "_sum", "_count", "_total"]
        .into_iter()
        .filter_map(|suffix| name.strip_suffix(suffix))
}

/// Like [`family_names`], with the further suffixes that OpenMetrics defines.
pub fn exposed_family_names(name: &str) -> impl Iterator<Item = &str> {
    let further = ["_created", "_info", "_gsum", "_gcount"]
        .into_iter()
        .filter_map(|suffix| name.strip_suffix(suffix));
    family_names(name).chain(further)
}

/// The reason why a series cannot be stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum SeriesError {
    /// The name is empty.
    #[error("a series needs a name")]
    NoName,
    /// The name and the labels are longer than [`LABELS_BYTES_MAX`].
    #[error("the name and the labels of a series must have at most {LABELS_BYTES_MAX} bytes")]
    TooLong,
    /// Two labels have the same name.
    #[error("two labels have the same name")]
    DuplicateLabel,
    /// The name of a label is empty, or begins with [`RESERVED_PREFIX`].
    #[error("the name of a label must not be empty or begin with {RESERVED_PREFIX}")]
    LabelName,
}

/// Sorts the labels of a series, which include its name, and removes those with an empty value.
///
/// # Errors
/// The reason why the series cannot be stored.
pub fn normalize<T: AsRef<str>>(labels: &mut Vec<(T, T)>) -> Result<(), SeriesError> {
    labels.retain(|(_, value)| !value.as_ref().is_empty());
    let pairs = || {
        labels
            .iter()
            .map(|(name, value)| (name.as_ref(), value.as_ref()))
    };
    let bytes: usize = pairs().map(|(name, value)| name.len() + value.len()).sum();
    if bytes > LABELS_BYTES_MAX {
        return Err(SeriesError::TooLong);
    }
    if pairs().all(|(name, _)| name != NAME) {
        return Err(SeriesError::NoName);
    }
    if pairs().any(|(name, _)| name.is_empty() || name.starts_with(RESERVED_PREFIX)) {
        return Err(SeriesError::LabelName);
    }

    labels.sort_unstable_by(|(a, _), (b, _)| a.as_ref().cmp(b.as_ref()));
    let has_duplicate = labels
        .array_windows()
        .any(|[(a, _), (b, _)]| a.as_ref() == b.as_ref());
    if has_duplicate {
        return Err(SeriesError::DuplicateLabel);
    }
    Ok(())
}

/// Returns the topic of a source.
#[must_use]
pub fn source_topic(job: &str, instance: &str) -> String {
    join_levels(&[job, instance])
}

/// Returns the topic to which a group of recording rules writes.
#[must_use]
pub fn rules_topic(group: &str) -> String {
    RULES_PREFIX.to_owned() + &join_levels(&[group])[PREFIX.len()..]
}

/// If a pattern matches series topics, returns the pattern of their sources, and the metric's name if it is fixed.
#[must_use]
pub fn split_pattern(pattern: &Pattern) -> Option<(Pattern, Option<String>)> {
    let pattern = pattern.intersection(&Pattern::new(&format!("{PREFIX}+/+/+/+")).ok()?)?;
    let [job, instance, name, _] = parts(pattern.as_str())?;
    let sources = Pattern::new(&format!("{PREFIX}{job}/{instance}")).ok()?;
    let name = if name == "+" { None } else { level_value(name) };
    Some((sources, name))
}

/// Returns the series topic of a series.
#[must_use]
pub fn series_topic(labels: &Labels) -> String {
    let name = labels.get(NAME);
    let mut topic = join_levels(&[labels.get("job"), labels.get("instance"), name]);
    let others = labels
        .iter()
        .filter(|(name, _)| *name != NAME)
        .flat_map(<[_; 2]>::from);
    // Writing to a string cannot fail.
    let _ = write!(
        topic,
        "/{:016x}",
        fnv_hash([name].into_iter().chain(others))
    );
    topic
}

/// Returns the 64-bit FNV-1a hash of the texts. Each text is terminated with the byte 0xFF, which never occurs in
/// UTF-8. The hash is part of the topics in rules and alerts, so the algorithm must never change.
#[must_use]
pub fn fnv_hash<'a>(texts: impl Iterator<Item = &'a str>) -> u64 {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    texts.fold(0xcbf2_9ce4_8422_2325, |hash, text| {
        step(text.bytes().fold(hash, step), 0xff)
    })
}

/// Returns the topic for a job, an instance and possibly a name.
fn join_levels(job_instance_name: &[&str]) -> String {
    let mut out = String::with_capacity(128) + PREFIX;
    for (text, bytes_max) in job_instance_name.iter().zip(LEVEL_BYTES_MAX) {
        let end = out.len() + bytes_max;
        if text.is_empty() {
            out.push_str(MISSING_LABEL);
        }
        for byte in text.bytes() {
            if out.len() + "%00~".len() > end {
                out.push(TRUNCATION_MARK);
                break;
            } else if byte.is_ascii_alphanumeric() || b"_-.:@".contains(&byte) {
                out.push(byte.into());
            } else {
                let _ = write!(out, "%{byte:02X}");
            }
        }
        out.push('/');
    }
    out.pop();
    out
}

/// Returns the label value that a level of a topic stands for, or `None` if the level is truncated.
#[must_use]
pub fn level_value(level: &str) -> Option<String> {
    match level {
        MISSING_LABEL => Some(String::new()),
        _ if level.ends_with(TRUNCATION_MARK) => None,
        _ => String::from_utf8(unescape(level)).ok(),
    }
}

/// Returns the levels for the job, the instance, the name and the hash, if this is a series topic.
#[must_use]
pub fn parts(topic: &str) -> Option<[&str; 4]> {
    let mut levels = topic.strip_prefix(PREFIX)?.split('/');
    let parts = [
        levels.next()?,
        levels.next()?,
        levels.next()?,
        levels.next()?,
    ];
    levels.next().is_none().then_some(parts)
}

/// Returns `job/instance` of a source's topic or a series topic. It is the key of the records, so that a source stays
/// in one partition.
#[must_use]
pub fn source(topic: &str) -> Option<&str> {
    let rest = topic.strip_prefix(PREFIX)?;
    let mut slashes = memchr::memchr_iter(b'/', rest.as_bytes());
    slashes.next()?;
    Some(&rest[..slashes.next().unwrap_or(rest.len())])
}

/// Returns a display name for a series topic: `orders_total of shop on web1:8080`.
#[must_use]
pub fn display_name(topic: &str) -> Option<String> {
    let [job, instance, name, _] = parts(topic)?;
    let text = [("", name), (" of ", job), (" on ", instance)]
        .into_iter()
        .filter(|(_, level)| *level != MISSING_LABEL)
        .map(|(word, level)| format!("{word}{}", String::from_utf8_lossy(&unescape(level))))
        .collect();
    Some(text)
}

/// Converts the name of a Docker label as cAdvisor and Prometheus do: each character other than an ASCII letter or a
/// digit becomes `_`.
#[must_use]
pub fn label_name(name: &str) -> String {
    name.replace(|character: char| !character.is_ascii_alphanumeric(), "_")
}

/// Converts the name of a metric or label to a valid Prometheus name. ASCII letters and digits are kept, and each run
/// of other characters becomes one `_`.
#[must_use]
pub fn sanitized(name: &str) -> Cow<'_, str> {
    if name.bytes().all(|byte| byte.is_ascii_alphabetic()) {
        return name.into();
    }
    let mut out = String::with_capacity(name.len());
    for c in name.chars() {
        if out.is_empty() && c.is_ascii_digit() {
            out.push('_');
        }
        if c.is_ascii_alphanumeric() {
            out.push(c);
        } else if !out.ends_with('_') {
            out.push('_');
        }
    }
    out.into()
}

#[cfg(test)]
mod tests;
