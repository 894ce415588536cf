//! Derives a series store from the committed records of each partition, and maintains its blocks.
//!
//! ```text
//! log ──follower──▶ decode ──▶ head ──flush──▶ blocks ──▶ compaction, retention (maintenance), repair
//! ```
//!
//! [`history`] reads the series stores of all partitions.
//!
//! Each replica does this by itself, outside the path that applies Raft entries. The manifest of the blocks is a part
//! of the partition's checkpoint and of its snapshot. So a backup has the blocks, and a replica that needs a snapshot
//! fetches them first.
//!
//! Invariant: purged ≤ flushed ≤ committed. Retention calls [`flush_before`] before it purges the log.
//!
//! Invariant: the samples of a partition depend only on its log, not on when a replica flushed, restarted or read it.
//!
//! | records | labels of their series |
//! |---|---|
//! | `metrics/series/…`, `$SYS/metrics/…` | those of the sender, and [`TOPIC`]. The description of a target is a series `up` of the kind JSON |
//! | other `metrics/…`, `info/docker/…`, `alerts/…` | [`TOPIC`] and `FIELD` |
//!
//! A series that does not hold plain numbers also has the label [`KIND`]. Those of a container also have `HOST` and
//! `CONTAINER`, so that the index finds them.

mod conflicts;
pub mod decode;
pub mod deletion;
mod eviction;
mod follower;
pub mod history;
pub mod limits;
mod maintenance;
pub mod queries;
mod recent_metadata;
mod repair;

use std::borrow::Cow;
use std::time::Duration;

use aklight_common::Pattern;
use aklight_common::labels::encode;
use aklight_common::series::PER_SOURCE_MAX;
use aklight_common::topic::unescape;
use aklight_partition::partition::series::SAMPLE_PREFIXES;
use aklight_protocol::monitoring::topics::{INFO_PREFIX, SAMPLES_PREFIX};
pub use aklight_tsdb::TOPIC;
pub(crate) use follower::read_records;
pub use follower::{catch_up, flush_before, save};
pub use maintenance::{SeriesTasks, compact};
pub use recent_metadata::RecentMetadata;
pub use repair::serve_blocks;

use crate::history::container_metrics::{ContainerKey, INFO};

/// The label with the name of a payload's field.
pub(crate) const FIELD: &str = "__topic_field__";

/// The labels with the host and the name of a container, as PromQL shows them.
pub(crate) const HOST: &str = "__topic_host__";
pub(crate) const CONTAINER: &str = "__topic_container__";

/// The label that says what a series holds. It is one of [`kind`].
pub const KIND: &str = "__topic_kind__";

/// The values of the label [`KIND`]. They are stored in blocks.
pub mod kind {
    /// Plain numbers.
    pub const NUMBER: &str = "";
    /// Objects that are encoded native histograms.
    pub const HISTOGRAM: &str = "histogram";
    /// Objects that are JSON.
    pub const JSON: &str = "json";
    /// For each delta that was added to the series with the other labels, a number that identifies it.
    pub const DELTA_ID: &str = "delta";
}

/// The fields that hold a whole record's relevant parts as JSON.
pub const METADATA_FIELD: &str = "metadata";
pub(crate) const CONTAINER_FIELD: &str = "container";
pub(crate) const ALERT_FIELD: &str = "alert";

/// The metric that PromQL derives from the disks of hosts.
pub(crate) const FILESYSTEM_METRIC: &str = "aklight_filesystem_used_percent";

/// The settings of the series stores of a broker.
#[derive(Debug, Clone, Copy)]
pub struct SeriesConfig {
    /// How long samples are kept; `None` if they are kept while there is space.
    pub retention: Option<Duration>,
    /// The maximum size of all blocks in bytes, if there is one besides the share of the disk.
    pub bytes_max: Option<u64>,
    /// The maximum number of active series. One with many or long labels counts as several.
    pub series_max: usize,
    /// The maximum number of active series of one topic.
    pub source_series_max: usize,
    /// The memory that one query may take, in bytes.
    pub query_bytes_max: usize,
}

impl Default for SeriesConfig {
    fn default() -> Self {
        Self {
            // A year can be compared with the one before it, with a month to spare.
            retention: Some(Duration::from_hours(400 * 24)),
            bytes_max: Some(16 << 30),
            // The share of one account is then above a million.
            series_max: 2_000_000,
            source_series_max: PER_SOURCE_MAX,
            // It is enough for an aggregation of a million series.
            query_bytes_max: 1 << 30,
        }
    }
}

/// Returns patterns for all topics from which samples are derived.
pub fn sample_patterns() -> Vec<Pattern> {
    SAMPLE_PREFIXES
        .iter()
        .flat_map(|prefix| Pattern::new(&format!("{prefix}+/#")))
        .collect()
}

/// Replaces `key` by the encoded labels of the series that holds a field of a topic.
pub fn put_field_key(key: &mut String, topic: &str, field: &str, kind: &str) {
    FieldKeys::new(key, topic).put(key, field, kind);
}

/// Encodes the labels of several fields of one topic, which have the same beginning.
pub(crate) struct FieldKeys<'a> {
    prefix_len: usize,
    host: &'a str,
}

impl<'a> FieldKeys<'a> {
    /// Replaces `key` by what the fields share.
    pub fn new(key: &mut String, topic: &'a str) -> Self {
        key.clear();
        encode(key, TOPIC, topic);
        let container = ContainerTopic::parse(topic);
        if let Some(container) = &container {
            encode(key, CONTAINER, &container.name());
        }
        Self {
            prefix_len: key.len(),
            host: container.map_or("", |container| container.host),
        }
    }

    /// Completes `key` for a field. Only this type may have changed it since [`Self::new`].
    #[inline]
    pub fn put(&self, key: &mut String, field: &str, kind: &str) {
        key.truncate(self.prefix_len);
        encode(key, FIELD, field);
        encode(key, HOST, self.host);
        encode(key, KIND, kind);
    }
}

/// A topic with the samples or the descriptions of a container.
pub(crate) struct ContainerTopic<'a> {
    pub host: &'a str,
    /// The level with the container's name, which may be escaped.
    pub level: &'a str,
    /// The last level of a topic with samples, or [`INFO`].
    pub source: &'a str,
}

impl<'a> ContainerTopic<'a> {
    pub fn parse(topic: &'a str) -> Option<Self> {
        let (levels, source) = match topic.strip_prefix(SAMPLES_PREFIX) {
            Some(levels) => levels.rsplit_once('/')?,
            None => (topic.strip_prefix(INFO_PREFIX)?, INFO),
        };
        let (host, level) = levels.split_once('/')?;
        (!level.contains('/')).then_some(Self {
            host,
            level,
            source,
        })
    }

    pub fn name(&self) -> Cow<'a, str> {
        if self.level.contains('%') {
            String::from_utf8_lossy(&unescape(self.level))
                .into_owned()
                .into()
        } else {
            self.level.into()
        }
    }

    pub fn key(&self) -> ContainerKey {
        (self.host.to_owned(), self.level.to_owned())
    }
}

/// Replaces `key` by the encoded labels under which a sender's series is stored. Its `labels` are normalized.
pub fn put_series_key<T: AsRef<str>>(key: &mut String, labels: &[(T, T)], topic: &str, kind: &str) {
    let topic_position = labels
        .iter()
        .take_while(|(name, _)| name.as_ref() < TOPIC)
        .count();
    let (before, after) = labels.split_at(topic_position);

    key.clear();
    for (name, value) in before {
        encode(key, name.as_ref(), value.as_ref());
    }
    encode(key, TOPIC, topic);
    encode(key, KIND, kind);
    for (name, value) in after {
        encode(key, name.as_ref(), value.as_ref());
    }
}
