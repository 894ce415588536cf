//! Selects series by patterns of topics, as charts, SQL and threshold rules name them.
//!
//! A sender's series appears under its [series topic](aklight_common::series), with the one field `value`.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use aklight_common::Pattern;
use aklight_common::labels::{Labels, NAME};
use aklight_common::metrics::VALUE;
use aklight_common::series::{self, MetricMetadata, RESERVED_PREFIX};
use aklight_partition::StoreError;
use aklight_tsdb::{LabelMatcher, Samples, SelectRange, SelectedSeries};
use foldhash::HashMap;

use super::HistoryReader;
use crate::{FIELD, KIND, METADATA_FIELD, TOPIC, kind};

/// A sender repeats its metadata within this time.
const METADATA_INTERVAL_MS: i64 = 2 * 3_600_000;

/// The stored series of one topic.
#[derive(Default)]
pub(crate) struct TopicSeries {
    /// The labels, if this is a sender's series.
    pub labels: Option<Labels>,
    pub series: Vec<SelectedSeries>,
}

/// The metadata of the metrics of some sources.
#[derive(Default)]
pub(crate) struct MetadataReader {
    by_topic: HashMap<String, Vec<SelectedSeries>>,
    /// The topic of the source that was read last.
    current_topic: String,
    /// The metadata of that source.
    current: BTreeMap<String, MetricMetadata>,
}

/// Returns the labels of a stored series as its sender wrote them.
pub(crate) fn public_labels(stored: &Labels) -> Labels {
    stored.filter(|name| !name.starts_with(RESERVED_PREFIX))
}

/// Returns the name of the field that a series of a [`TopicSeries`] holds.
pub(crate) fn field_of(series: &SelectedSeries) -> &str {
    let field = series.labels.get(FIELD);
    if field.is_empty() { VALUE } else { field }
}

/// Whether a series with this kind holds the samples of a sender.
pub(crate) fn is_sample_kind(name: &str) -> bool {
    name == kind::NUMBER || name == kind::HISTOGRAM
}

/// Returns the text with which all topics that match a pattern begin.
fn literal_prefix(pattern: &Pattern) -> &str {
    let text = pattern.as_str();
    text[..text.find(['+', '#']).unwrap_or(text.len())].trim_end_matches('/')
}

impl HistoryReader {
    /// Returns the series of the topics below `metrics/` that match one of the patterns. Only the fields that satisfy
    /// `is_needed` are selected.
    pub(super) fn topics(
        &self,
        patterns: &[Pattern],
        is_needed: &dyn Fn(&str) -> bool,
        range: &SelectRange,
    ) -> Result<BTreeMap<String, TopicSeries>, StoreError> {
        let mut topics = BTreeMap::<_, TopicSeries>::new();
        for (index, pattern) in patterns.iter().enumerate() {
            let matches = |topic: &str| {
                topic.starts_with("metrics/")
                    && pattern.matches(topic)
                    && !patterns[..index]
                        .iter()
                        .any(|earlier| earlier.matches(topic))
            };

            // The fields of a source's own topic hold metadata.
            let has_fields = |topic: &str| {
                matches(topic)
                    && (!topic.starts_with(series::PREFIX) || series::parts(topic).is_some())
            };
            let is_field = |field: &str| !field.is_empty() && is_needed(field);
            let matchers = [
                LabelMatcher::satisfies(TOPIC, literal_prefix(pattern), &has_fields),
                LabelMatcher::satisfies(FIELD, "", &is_field),
            ];
            for series in self.select_in(std::slice::from_ref(pattern), &matchers, range.clone())? {
                topics
                    .entry(series.labels.get(TOPIC).to_owned())
                    .or_default()
                    .series
                    .push(series);
            }

            let Some((sources, name)) = series::split_pattern(pattern) else {
                continue;
            };
            if !is_needed(VALUE) {
                continue;
            }

            let is_source =
                |topic: &str| sources.matches(topic) && !topic.starts_with(series::RULES_PREFIX);
            let is_named = |name: &str| !name.is_empty();

            // The series of recording rules have any job and instance.
            for source in [
                LabelMatcher::satisfies(TOPIC, literal_prefix(&sources), &is_source),
                LabelMatcher::satisfies(TOPIC, series::RULES_PREFIX, &is_named),
            ] {
                let name = match &name {
                    Some(name) => LabelMatcher::equals(NAME, name),
                    None => LabelMatcher::satisfies(NAME, "", &is_named),
                };
                let matchers = [
                    name,
                    source,
                    LabelMatcher::satisfies(KIND, "", &is_sample_kind),
                ];
                for series in self.select(&matchers, range.clone())? {
                    let labels = public_labels(&series.labels);
                    let topic = series::series_topic(&labels);
                    if matches(&topic) {
                        self.charge(
                            size_of::<TopicSeries>() + topic.len() + labels.encoded().len(),
                        )?;
                        let entry = topics.entry(topic).or_default();
                        entry.labels = Some(labels);
                        entry.series.push(series);
                    }
                }
            }
        }
        Ok(topics)
    }

    /// Selects the metadata of the sources whose topics satisfy `is_needed`, for samples from `from_ms` on.
    pub(super) fn metadata_reader(
        &self,
        is_needed: &dyn Fn(&str) -> bool,
        from_ms: i64,
    ) -> Result<MetadataReader, StoreError> {
        let matchers = [
            LabelMatcher::satisfies(TOPIC, series::PREFIX, is_needed),
            LabelMatcher::equals(FIELD, METADATA_FIELD),
        ];
        let times = from_ms.saturating_sub(METADATA_INTERVAL_MS)..=i64::MAX;

        let mut reader = MetadataReader::default();
        for series in self.select(&matchers, times.into())? {
            reader
                .by_topic
                .entry(series.labels.get(TOPIC).to_owned())
                .or_default()
                .push(series);
        }
        Ok(reader)
    }

    /// Selects the metadata of the senders' series among `topics`.
    pub(super) fn metadata_of(
        &self,
        topics: &BTreeMap<String, TopicSeries>,
        from_ms: i64,
    ) -> Result<MetadataReader, StoreError> {
        let sources: foldhash::HashSet<_> = topics
            .keys()
            .filter_map(|topic| series::source(topic))
            .collect();
        if sources.is_empty() {
            return Ok(MetadataReader::default());
        }

        let is_needed =
            |topic: &str| series::source(topic).is_some_and(|source| sources.contains(source));
        self.metadata_reader(&is_needed, from_ms)
    }
}

impl MetadataReader {
    /// Returns the topics of the sources that have metadata.
    pub fn sources(&self) -> Vec<String> {
        self.by_topic.keys().cloned().collect()
    }

    /// Returns the newest metadata of a source by the names of its metrics.
    pub fn of_source(
        &mut self,
        topic: &str,
    ) -> Result<&BTreeMap<String, MetricMetadata>, StoreError> {
        const ALL: RangeInclusive<i64> = i64::MIN..=i64::MAX;

        if self.current_topic != topic {
            let mut metadata = BTreeMap::new();
            let mut samples = Samples::default();
            for series in self.by_topic.get(topic).into_iter().flatten() {
                // Each sample may describe only some metrics, and the last chunk may have just begun.
                let chunks = series.chunks(&ALL)?;
                for index in chunks.infos.len().saturating_sub(2)..chunks.infos.len() {
                    chunks.decode(index, &mut samples)?;
                    samples.values.dedup();
                    for value in &samples.values {
                        metadata.append(
                            &mut serde_json::from_slice(samples.object(*value)).unwrap_or_default(),
                        );
                    }
                }
            }
            self.current_topic = topic.to_owned();
            self.current = metadata;
        }
        Ok(&self.current)
    }

    /// Returns the metadata of a sender's series.
    pub fn of_series(&mut self, labels: &Labels) -> Result<MetricMetadata, StoreError> {
        let source = series::source_topic(labels.get("job"), labels.get("instance"));
        let metadata = self.of_source(&source)?;

        let name = labels.get(NAME);
        let mut family_metadata = series::family_names(name)
            .find_map(|family| metadata.get(family))
            .cloned()
            .unwrap_or_default();
        if name.ends_with("_bucket") || name.ends_with("_count") {
            family_metadata.unit.clear();
        }
        Ok(family_metadata)
    }
}
