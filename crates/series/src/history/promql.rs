//! Supplies PromQL with series, and its API with labels and metadata.
//!
//! | series | stored as |
//! |---|---|
//! | those of OTLP, remote write, scraping, StatsD, recording rules and the brokers | themselves |
//! | `container_…` and `aklight_container_…` | the fields of `metrics/docker/…` and `info/docker/…` (`containers`) |
//! | `node_…`, `machine_…`, `aklight_host_…`, and `container_…{id="/"}` | the fields of the hosts' own topics (`hosts`) |
//! | `aklight_value{topic="…"}` | the field `value` of the other topics below `metrics/` |
//! | `aklight_filesystem_used_percent{instance, mountpoint}` | the field `fs_used_percent` of the hosts' disks |
//! | `ALERTS{alertname, alertstate, …}` | the changes in `alerts/…` |

mod containers;
mod hosts;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use aklight_common::Pattern;
use aklight_common::budget::Budget;
use aklight_common::histogram::Histogram;
use aklight_common::labels::{Labels, NAME};
use aklight_common::metrics::VALUE;
use aklight_common::sample::{ChunkInfo, STALE, Summary, Value, is_stale};
use aklight_common::series::{self, MetricMetadata, MetricType, RESERVED_PREFIX};
use aklight_partition::StoreError;
use aklight_promql::{
    DecodedChunk, Error, FloatColumns, LOOKBACK_MS, Matcher, Querier, Sample, SelectRequest,
    SeriesChunks, SeriesVisitor,
};
use aklight_protocol::api::SeriesDeletion;
use aklight_protocol::monitoring::topics::{ALERTS_PREFIX, METRICS_PREFIX, SAMPLES_PREFIX};
use aklight_tsdb::{LabelMatcher, Samples, SelectRange, SelectedSeries, TsdbError};
use foldhash::HashSet;

pub(super) use self::containers::JOB as CONTAINERS_JOB;
use self::containers::{FieldView, LabelPeriod, is_container_topic};
use super::HistoryReader;
use super::container_metrics::{CONTAINER_METRICS, FieldSample, ValueSource};
use super::host_metrics::HOST_METRICS;
use super::topics::{is_sample_kind, public_labels};
use crate::decode::AlertSample;
use crate::deletion::{DeletedSeries, ParsedDeletion};
use crate::queries::{LabelTextsQuery, SeriesQuery, insert_text};
use crate::{ALERT_FIELD, FIELD, FILESYSTEM_METRIC, KIND, TOPIC, kind};

const CUSTOM_METRIC: &str = "aklight_value";
const ALERTS: &str = "ALERTS";

/// An alert has a sample at each multiple of this while it is pending or firing. It is the default evaluation interval
/// of Prometheus.
const ALERT_INTERVAL_MS: i64 = 60_000;

/// The metadata of a metric is listed for this long after its last sample. It allows for a daily job.
const METADATA_MS: i64 = 25 * 3_600_000;

/// A series as PromQL sees it.
pub(crate) struct SeriesView {
    pub labels: Labels,
    pub source: ViewSource,
}

pub(crate) enum ViewSource {
    Stored(SelectedSeries, Option<Box<FieldView>>),
    Computed(DecodedChunk),
}

/// A decoded histogram takes up to this many times its stored size.
const HISTOGRAM_EXPANSION: usize = 8;

/// The chunks of a stored series, limited to the periods of its view.
struct ViewChunks<'a> {
    stored: aklight_tsdb::SeriesChunks<'a>,
    container: Option<&'a FieldView>,
    is_numbers: bool,
    infos: Vec<ChunkInfo>,
    /// The index of each chunk in `stored`, or `None` for the staleness marker after a period.
    indexes: Vec<Option<usize>>,
    buffer: &'a RefCell<Samples>,
}

fn read_error(error: TsdbError) -> Error {
    StoreError::from(error).into()
}

/// Whether the matchers allow a label to have a value.
pub(crate) fn accepts(matchers: &[Matcher], label: &str, value: &str) -> bool {
    matchers
        .iter()
        .all(|matcher| matcher.name != label || matcher.accepts(value))
}

fn divide(summary: Summary, divisor: f64) -> Summary {
    Summary {
        first: summary.first / divisor,
        last: summary.last / divisor,
        min: summary.min / divisor,
        max: summary.max / divisor,
        sum: summary.sum / divisor,
        reset_sum: summary.reset_sum / divisor,
        ..summary
    }
}

impl<'a> ViewChunks<'a> {
    fn new(
        series: &'a SelectedSeries,
        container: Option<&'a FieldView>,
        range: &RangeInclusive<i64>,
        buffer: &'a RefCell<Samples>,
    ) -> Result<Self, Error> {
        let stored = series.chunks(range).map_err(read_error)?;
        let mut infos = Vec::with_capacity(stored.infos.len());
        let mut indexes = Vec::with_capacity(stored.infos.len());
        let has_full_lookback =
            container.is_some_and(|container| container.lookback_ms >= LOOKBACK_MS);
        let periods = container.map_or(&[LabelPeriod::ALWAYS][..], |container| &container.periods);
        for LabelPeriod {
            times: period,
            is_continued,
        } in periods
        {
            for (index, info) in stored.infos.iter().enumerate() {
                let first_ms = info.first_ms.max(*period.start());
                let last_ms = info.last_ms.min(*period.end());
                let summary = info
                    .summary
                    .filter(|summary| (summary.first_ms, summary.last_ms) == (first_ms, last_ms));
                let summary = match container.map(|container| container.value) {
                    None => summary,
                    Some(ValueSource::Field(_, divisor)) => {
                        summary.map(|summary| divide(summary, divisor))
                    }
                    Some(ValueSource::Computed(..)) => None,
                };

                if first_ms <= last_ms {
                    infos.push(ChunkInfo {
                        first_ms,
                        last_ms,
                        summary,
                    });
                    indexes.push(Some(index));
                }
            }
            if let Some(ms) = period.end().checked_add(1)
                && (*is_continued || !has_full_lookback)
            {
                infos.push(ChunkInfo {
                    first_ms: ms,
                    last_ms: ms,
                    summary: None,
                });
                indexes.push(None);
            }
        }

        Ok(Self {
            stored,
            container,
            is_numbers: series.labels.get(KIND) == kind::NUMBER,
            infos,
            indexes,
            buffer,
        })
    }
}

impl SeriesChunks for ViewChunks<'_> {
    fn infos(&self) -> &[ChunkInfo] {
        &self.infos
    }

    fn decode(&self, index: usize, out: &mut Vec<Sample>) -> Result<(), Error> {
        let ChunkInfo {
            first_ms, last_ms, ..
        } = self.infos[index];
        let samples = &mut *self.buffer.borrow_mut();
        let Some(index) = self.indexes[index] else {
            out.push(Sample {
                ms: first_ms,
                value: STALE.into(),
            });
            return Ok(());
        };

        self.stored.decode(index, samples).map_err(read_error)?;
        samples.retain(&(first_ms..=last_ms));
        match self
            .container
            .map(|container| (container.value, &container.versions))
        {
            None if samples.objects.is_empty() => {
                out.extend(samples.iter().map(|(ms, value)| Sample {
                    ms,
                    value: value.into(),
                }))
            }
            None => {
                let bytes: usize = samples
                    .values
                    .iter()
                    .map(|value| samples.object(*value).len())
                    .sum();
                Budget::from_bytes(aklight_tsdb::DECODED_BYTES_MAX)
                    .charge(HISTOGRAM_EXPANSION * bytes)?;

                for (ms, value) in samples.iter() {
                    let invalid =
                        || StoreError::Internal("a stored histogram is not valid".to_owned());
                    out.push(Sample {
                        ms,
                        value: Histogram::decode(samples.object(value))
                            .ok_or_else(invalid)?
                            .into(),
                    });
                }
            }
            Some((ValueSource::Field(_, divisor), _)) => {
                out.extend(samples.iter().map(|(ms, value)| Sample {
                    ms,
                    value: (value / divisor).into(),
                }))
            }
            Some((ValueSource::Computed(_, function), versions)) => {
                out.extend(samples.iter().map(|(ms, number)| {
                    let begun = versions.partition_point(|(from_ms, _)| *from_ms <= ms);
                    let (_, info) = &versions[begun.saturating_sub(1)];
                    let value = function(&FieldSample {
                        ms,
                        number,
                        json: samples.object(number),
                        info,
                    });
                    Sample {
                        ms,
                        value: value.unwrap_or(STALE).into(),
                    }
                }))
            }
        }
        Ok(())
    }

    fn has_floats(&self) -> bool {
        self.is_numbers
            && !matches!(
                self.container.map(|container| container.value),
                Some(ValueSource::Computed(..))
            )
    }

    fn decode_floats(&self, index: usize, out: &mut FloatColumns) -> Result<(), Error> {
        let info = self.infos[index];
        let Some(index) = self.indexes[index] else {
            out.times.push(info.first_ms);
            out.values.push(STALE);
            return Ok(());
        };

        let samples = &mut *self.buffer.borrow_mut();
        self.stored.decode(index, samples).map_err(read_error)?;
        samples.retain(&(info.first_ms..=info.last_ms));
        if let Some(ValueSource::Field(_, divisor)) =
            self.container.map(|container| container.value)
        {
            for value in &mut samples.values {
                *value /= divisor;
            }
        }

        out.times.extend_from_slice(&samples.times);
        out.values.extend_from_slice(&samples.values);
        Ok(())
    }

    fn lookback_ms(&self) -> i64 {
        self.container
            .map_or(LOOKBACK_MS, |container| container.lookback_ms)
    }
}

impl SeriesView {
    fn read(
        &self,
        range: &RangeInclusive<i64>,
        buffer: &RefCell<Samples>,
        visit: &mut dyn FnMut(&dyn SeriesChunks) -> Result<(), Error>,
    ) -> Result<(), Error> {
        match &self.source {
            ViewSource::Stored(series, container) => visit(&ViewChunks::new(
                series,
                container.as_deref(),
                range,
                buffer,
            )?),
            ViewSource::Computed(chunk) => visit(chunk),
        }
    }
}

impl Querier for HistoryReader {
    fn select(&self, request: &SelectRequest<'_>, visit: SeriesVisitor<'_>) -> Result<(), Error> {
        let mut views = self.sender_views(request)?;
        views.append(&mut self.derived_views(request)?);
        views.sort_by(|one, other| one.labels.encoded().cmp(other.labels.encoded()));

        let buffer = RefCell::default();
        for equal in views.chunk_by(|one, next| one.labels == next.labels) {
            if let [view] = equal {
                view.read(&request.range, &buffer, &mut |chunks| {
                    visit(view.labels.clone(), chunks)
                })?;
                continue;
            }

            // For example, a series has changed from numbers to histograms, or its staleness marker is a number.
            let mut samples = Vec::new();
            for view in equal {
                view.read(&request.range, &buffer, &mut |chunks| {
                    for index in 0..chunks.infos().len() {
                        let start = samples.len();
                        chunks.decode(index, &mut samples)?;
                        let bytes = |sample: &Sample| {
                            2 * size_of::<Sample>()
                                + sample.value.histogram().map_or(0, Histogram::memory_bytes)
                        };
                        Querier::charge(self, samples[start..].iter().map(bytes).sum())?;
                    }
                    Ok(())
                })?;
            }

            // Where both have a sample, the result must not depend on which of them was flushed.
            samples.sort_by_key(|sample| sample.value.float().is_some());
            visit(equal[0].labels.clone(), &DecodedChunk::new(samples))?;
        }
        Ok(())
    }

    fn budget(&self) -> &Budget {
        &self.budget
    }
}

fn select_range(request: &SelectRequest<'_>) -> SelectRange {
    SelectRange {
        times: request.range.clone(),
        is_last_only: request.is_last_only,
    }
}

/// Calls `search` with a matcher of the store for each matcher of PromQL, which applies to the stored label beside it.
fn with_stored_matchers<T>(
    matchers: &[(&str, &Matcher)],
    search: impl FnOnce(&[LabelMatcher<'_>]) -> T,
) -> T {
    let predicates: Vec<_> = matchers
        .iter()
        .map(|(_, matcher)| |value: &str| matcher.accepts(value))
        .collect();
    let stored: Vec<_> = matchers
        .iter()
        .zip(&predicates)
        .map(|((name, matcher), predicate)| match matcher.only_value() {
            Some(value) => LabelMatcher::equals(name, value),
            None => LabelMatcher::satisfies(name, matcher.prefix(), predicate),
        })
        .collect();
    search(&stored)
}

/// Calls `search` with matchers for the senders' series that satisfy all `matchers`, unless there can be none.
fn with_sender_matchers<T: Default>(
    matchers: &[Matcher],
    search: impl FnOnce(&[LabelMatcher<'_>]) -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    // The reserved labels are not visible, so they count as missing. No series has a label without a name.
    let (hidden, visible): (Vec<_>, Vec<_>) = matchers
        .iter()
        .map(|matcher| (matcher.name.as_str(), matcher))
        .partition(|(name, _)| name.is_empty() || name.starts_with(RESERVED_PREFIX));
    if !hidden.iter().all(|(_, matcher)| matcher.accepts("")) {
        return Ok(T::default());
    }

    with_stored_matchers(&visible, |stored| {
        let is_named = |name: &str| !name.is_empty();
        let mut stored = stored.to_vec();
        if visible.iter().all(|(_, matcher)| matcher.accepts("")) {
            stored.push(LabelMatcher::satisfies(NAME, "", &is_named));
        }
        stored.push(LabelMatcher::satisfies(KIND, "", &is_sample_kind));
        search(&stored)
    })
}

/// Returns the topics that can hold senders' series which satisfy all matchers.
fn sender_topics(matchers: &[Matcher]) -> Vec<Pattern> {
    let only_value = |name: &str| {
        matchers
            .iter()
            .filter(|matcher| matcher.name == name)
            .find_map(Matcher::only_value)
    };
    let job = only_value("job");
    let instance = only_value("instance");

    let topic = series::source_topic(job.unwrap_or_default(), instance.unwrap_or_default());
    let levels: Vec<_> = topic[series::PREFIX.len()..]
        .split('/')
        .zip([job, instance])
        .map(|(level, value)| if value.is_some() { level } else { "+" })
        .collect();
    let patterns = [
        series::PREFIX.to_owned() + &levels.join("/"),
        format!("{}+", series::RULES_PREFIX),
    ];
    patterns
        .iter()
        .map(|text| Pattern::new(text).unwrap_or_else(|_| Pattern::all()))
        .collect()
}

/// Returns the labels of the file system that a topic of a host describes.
fn filesystem_labels(topic: &str) -> Option<Labels> {
    let (host, rest) = topic.strip_prefix(SAMPLES_PREFIX)?.split_once('/')?;
    let mount = if rest == "disk" {
        b"/".to_vec()
    } else {
        aklight_common::topic::unescape(rest.strip_prefix("disk/fs/")?)
    };
    Some(Labels::new([
        (NAME, FILESYSTEM_METRIC),
        ("instance", host),
        ("mountpoint", &String::from_utf8_lossy(&mount)),
    ]))
}

/// Returns the labels of the series `ALERTS` after a change of an alert, or `None` if the alert is not active.
fn active_alert_labels(change: &[u8]) -> Option<Labels> {
    let alert: AlertSample = serde_json::from_slice(change).unwrap_or_default();
    let is_active = ["firing", "pending"].contains(&&*alert.state);
    is_active.then(|| {
        alert
            .labels()
            .with(NAME, ALERTS)
            .with("alertstate", &alert.state)
    })
}

impl HistoryReader {
    fn sender_views(&self, request: &SelectRequest<'_>) -> Result<Vec<SeriesView>, StoreError> {
        let topics = sender_topics(request.matchers);
        let selected = with_sender_matchers(request.matchers, |matchers| {
            self.select_in(&topics, matchers, select_range(request))
        })?;
        let bytes = selected
            .iter()
            .map(|series| size_of::<SeriesView>() + series.labels.encoded().len())
            .sum();
        self.charge(bytes)?;

        let view = |series: SelectedSeries| SeriesView {
            labels: public_labels(&series.labels),
            source: ViewSource::Stored(series, None),
        };
        Ok(selected.into_iter().map(view).collect())
    }

    /// Returns the series that are made from the fields of other topics.
    fn derived_views(&self, request: &SelectRequest<'_>) -> Result<Vec<SeriesView>, StoreError> {
        let mut views = Vec::new();
        self.container_views(request, &mut views)?;
        views.append(&mut self.topic_views(request, None)?);
        Ok(views)
    }

    /// Returns the derived series that are not those of containers. Those that cannot have the label `needed` may be
    /// left out.
    fn topic_views(
        &self,
        request: &SelectRequest<'_>,
        needed: Option<&str>,
    ) -> Result<Vec<SeriesView>, StoreError> {
        let may_have =
            |names: &[&str]| needed.is_none_or(|name| name == NAME || names.contains(&name));
        let mut views = Vec::new();
        let labels = |topic: &str| Labels::new([(NAME, CUSTOM_METRIC), ("topic", topic)]);
        let is_possible =
            |matcher: &Matcher| matcher.name == "topic" || matcher.matches(&labels(""));
        if may_have(&["topic"]) && request.matchers.iter().all(is_possible) {
            let is_selected = |topic: &str| {
                !is_container_topic(topic) && accepts(request.matchers, "topic", topic)
            };
            let matchers = [
                LabelMatcher::equals(FIELD, VALUE),
                LabelMatcher::equals(KIND, kind::NUMBER),
                LabelMatcher::satisfies(TOPIC, METRICS_PREFIX, &is_selected),
            ];
            let selected = Self::select(self, &matchers, select_range(request))?;
            views.extend(selected.into_iter().map(|series| SeriesView {
                labels: labels(series.labels.get(TOPIC)),
                source: ViewSource::Stored(series, None),
            }));
        }

        if may_have(&["instance", "mountpoint"])
            && accepts(request.matchers, NAME, FILESYSTEM_METRIC)
        {
            let matchers = [
                LabelMatcher::equals(FIELD, "fs_used_percent"),
                LabelMatcher::equals(KIND, kind::NUMBER),
            ];
            let topics = Vec::from_iter(Pattern::new("metrics/docker/+/disk/#"));
            for series in self.select_in(&topics, &matchers, select_range(request))? {
                if let Some(labels) = filesystem_labels(series.labels.get(TOPIC))
                    && request
                        .matchers
                        .iter()
                        .all(|matcher| matcher.matches(&labels))
                {
                    views.push(SeriesView {
                        labels,
                        source: ViewSource::Stored(series, None),
                    });
                }
            }
        }

        self.host_views(request, needed, &mut views)?;
        if accepts(request.matchers, NAME, ALERTS) {
            self.alert_views(request, &mut views)?;
        }
        Ok(views)
    }

    /// Adds the series `ALERTS`. An alert has a record only when it changes, so the time before the range is read too.
    fn alert_views(
        &self,
        request: &SelectRequest<'_>,
        views: &mut Vec<SeriesView>,
    ) -> Result<(), StoreError> {
        let from_ms = *request.range.start();
        let to_ms = (*request.range.end()).min(self.now_ms() + LOOKBACK_MS);
        let matchers = [
            LabelMatcher::equals(FIELD, ALERT_FIELD),
            LabelMatcher::satisfies(TOPIC, ALERTS_PREFIX, &|_| true),
        ];

        let mut by_labels = BTreeMap::<_, Vec<_>>::new();
        for series in Self::select(self, &matchers, (i64::MIN..=to_ms).into())? {
            let first_ms = series
                .last(&(i64::MIN..=from_ms.min(to_ms)))?
                .times
                .pop()
                .unwrap_or(from_ms);
            let changes = series.samples(&(first_ms..=to_ms))?;
            let mut states: Vec<_> = changes
                .iter()
                .map(|(ms, value)| (ms, active_alert_labels(changes.object(value))))
                .collect();
            states.dedup_by(|(_, next), (_, previous)| next == previous);
            for (index, (start_ms, labels)) in states.iter().enumerate() {
                let Some(labels) = labels else { continue };
                if !request
                    .matchers
                    .iter()
                    .all(|matcher| matcher.matches(labels))
                {
                    continue;
                }

                let end_ms = states.get(index + 1).map(|(next_ms, _)| *next_ms);
                let last_ms = end_ms.map_or(to_ms, |ms| ms - 1);
                let first_minute = from_ms.max(*start_ms).div_euclid(ALERT_INTERVAL_MS);
                let minutes = first_minute..=last_ms.div_euclid(ALERT_INTERVAL_MS);
                self.charge(
                    labels.encoded().len() + 2 * size_of::<Sample>() * minutes.size_hint().0,
                )?;

                let times = minutes.map(|minute| (minute * ALERT_INTERVAL_MS).max(*start_ms));
                let samples = times
                    .map(|ms| (ms, 1.0))
                    .chain(end_ms.map(|ms| (ms, STALE)));
                by_labels
                    .entry(labels.clone())
                    .or_default()
                    .extend(samples.map(|(ms, value)| Sample {
                        ms,
                        value: Value::Float(value),
                    }));
            }
        }

        views.extend(by_labels.into_iter().map(|(labels, samples)| SeriesView {
            labels,
            source: ViewSource::Computed(DecodedChunk::new(samples)),
        }));
        Ok(())
    }

    /// Returns the labels of the series that satisfy all matchers, and have a chunk of samples in a range.
    ///
    /// # Errors
    /// Those of every query.
    pub fn series(
        &self,
        matchers: &[Matcher],
        range: RangeInclusive<i64>,
    ) -> Result<Vec<Labels>, StoreError> {
        let request = SelectRequest {
            matchers,
            range,
            is_last_only: true,
        };
        Ok(self
            .sender_views(&request)?
            .into_iter()
            .chain(self.derived_views(&request)?)
            .map(|view| view.labels)
            .collect())
    }

    /// Returns the values of a label, or the names of all labels if there is no `name`. They are those of the series
    /// that satisfy all matchers. Without matchers, series count if their block overlaps the range.
    ///
    /// # Errors
    /// Those of every query.
    pub fn label_texts(
        &self,
        name: Option<&str>,
        matchers: &[Matcher],
        range: RangeInclusive<i64>,
    ) -> Result<BTreeSet<String>, StoreError> {
        let request = SelectRequest {
            matchers,
            range,
            is_last_only: true,
        };
        let mut texts = HashSet::default();
        let mut add = |text: &str| {
            if !text.is_empty() && !name.unwrap_or(text).starts_with(RESERVED_PREFIX) {
                insert_text(&mut texts, text, &self.budget);
            }
        };

        let mut views = self.topic_views(&request, name)?;
        let indexed = match name {
            Some(name) => self.container_label_values(name, &request)?,
            None => None,
        };
        match indexed {
            Some(values) => {
                for value in &values {
                    add(value);
                }
            }
            None => self.container_views(&request, &mut views)?,
        }

        if matchers.is_empty() && self.readable.is_none() {
            let partitions = self.partitions(&sender_topics(&[]))?;
            let query = LabelTextsQuery {
                name: name.map(str::to_owned),
                times: request.range.clone(),
                bytes_max: self.budget.bytes_left(),
            };
            for text in self.query_remote(&partitions, &query)?.values().flatten() {
                add(text);
            }
            for local in partitions
                .iter()
                .filter_map(|partition| partition.local.as_ref())
            {
                for text in query.read(local, &self.budget.child(usize::MAX))? {
                    add(&text);
                }
            }
        } else if let Some(name) = name {
            let topics = sender_topics(matchers);
            let values = with_sender_matchers(matchers, |stored| {
                self.stored_label_values(&topics, name, stored, &request.range)
            })?;
            for value in &values {
                add(value);
            }
        } else {
            views.append(&mut self.sender_views(&request)?);
        }

        for SeriesView { labels, .. } in &views {
            match name {
                Some(name) => add(labels.get(name)),
                None => {
                    for (name, _) in labels.iter() {
                        add(name);
                    }
                }
            }
        }

        // The indexes have the labels of deleted series until their blocks are rewritten.
        let mut texts: BTreeSet<_> = texts.into_iter().collect();
        let affected = &self.deleted_texts(name, &request.range)? & &texts;
        for text in self.unused_texts(name, affected, &request, &views)? {
            texts.remove(&text);
        }
        self.charge(0)?;
        Ok(texts)
    }

    /// Returns the values of a label, or the names of all labels, in the series whose samples in a range are deleted.
    fn deleted_texts(
        &self,
        name: Option<&str>,
        times: &RangeInclusive<i64>,
    ) -> Result<BTreeSet<String>, StoreError> {
        let mut texts = BTreeSet::new();
        for deletion in self.deleted_series(times)?.iter() {
            let range = SelectRange {
                times: *times.start().max(deletion.times.start())
                    ..=*times.end().min(deletion.times.end()),
                is_last_only: true,
            };
            let topics = sender_topics(&deletion.matchers);
            for series in with_sender_matchers(&deletion.matchers, |matchers| {
                self.select_stored(&topics, matchers, range)
            })? {
                let labels = public_labels(&series.labels);
                match name {
                    Some(name) => texts.extend([labels.get(name).to_owned()]),
                    None => texts.extend(labels.iter().map(|(name, _)| name.to_owned())),
                }
            }
        }
        Ok(texts)
    }

    /// Returns those values of a label, or those names of labels, that no selected series has. `views` are the derived
    /// series.
    fn unused_texts(
        &self,
        name: Option<&str>,
        mut texts: BTreeSet<String>,
        request: &SelectRequest<'_>,
        views: &[SeriesView],
    ) -> Result<BTreeSet<String>, StoreError> {
        let remove_used = |texts: &mut BTreeSet<String>, views: &[SeriesView]| {
            for (label, value) in views.iter().flat_map(|view| view.labels.iter()) {
                match name {
                    Some(name) if name == label => texts.remove(value),
                    Some(_) => false,
                    None => texts.remove(label),
                };
            }
        };
        remove_used(&mut texts, views);

        let further_matchers = match name {
            Some(_) if texts.is_empty() => Vec::new(),
            Some(name) => vec![Matcher::one_of(name, texts.clone())],
            None => texts.iter().map(|name| Matcher::is_present(name)).collect(),
        };
        for matcher in further_matchers {
            // The series of an earlier name usually have this one too.
            if name.is_none() && !texts.contains(&matcher.name) {
                continue;
            }
            let request = SelectRequest {
                matchers: &[request.matchers, &[matcher]].concat(),
                range: request.range.clone(),
                is_last_only: true,
            };
            remove_used(&mut texts, &self.sender_views(&request)?);
        }
        Ok(texts)
    }

    /// Returns the last sample in a range of each series that satisfies all matchers, unless the series has ended.
    ///
    /// # Errors
    /// Those of every query.
    pub fn last_samples(
        &self,
        matchers: &[Matcher],
        range: RangeInclusive<i64>,
    ) -> Result<Vec<(Labels, Sample)>, Error> {
        let request = SelectRequest {
            matchers,
            range,
            is_last_only: true,
        };
        let end_ms = *request.range.end();

        let mut last_samples = Vec::new();
        Querier::select(self, &request, &mut |labels, chunks| {
            let Some(index) = chunks
                .infos()
                .iter()
                .rposition(|info| info.first_ms <= end_ms)
            else {
                return Ok(());
            };
            let mut samples = Vec::new();
            chunks.decode(index, &mut samples)?;
            if let Some(last) = samples
                .into_iter()
                .rfind(|sample| request.range.contains(&sample.ms))
                && last.ms > end_ms - chunks.lookback_ms()
                && !last.value.float().is_some_and(is_stale)
            {
                Querier::charge(
                    self,
                    2 * size_of::<(Labels, Sample)>() + labels.get(NAME).len(),
                )?;
                last_samples.push((labels, last));
            }
            Ok(())
        })?;
        Ok(last_samples)
    }

    /// Checks that a deletion is valid, and selects no series that is derived from other records.
    ///
    /// # Errors
    /// `Invalid` if it does, and those of every query.
    pub fn check_deletion(&self, deletion: &SeriesDeletion) -> Result<(), StoreError> {
        let parsed = DeletedSeries::parse(
            std::slice::from_ref(deletion),
            &(i64::MIN..=i64::MAX),
            &self.budget,
        )?;
        for ParsedDeletion { matchers, times } in parsed.iter() {
            // An expression that is too slow for a long label would make every later query fail.
            let longest = "-".repeat(series::LABELS_BYTES_MAX);
            for matcher in matchers {
                let _ = matcher.accepts(&longest);
            }
            self.charge(0)?;

            let request = SelectRequest {
                matchers,
                range: times.clone(),
                is_last_only: true,
            };
            if let Some(view) = self.derived_views(&request)?.first() {
                return Err(StoreError::Invalid(format!(
                    "{} also selects {}, which AKLight measures itself and cannot delete: add a matcher that leaves it out, such as one for job",
                    deletion.selector,
                    view.labels
                        .filter(|name| [NAME, "job", "instance"].contains(&name))
                )));
            }
        }
        Ok(())
    }

    /// Returns the metadata of the metrics that have had samples recently, by name.
    ///
    /// # Errors
    /// Those of every query.
    pub fn metadata(&self) -> Result<BTreeMap<String, MetricMetadata>, StoreError> {
        let from_ms = self.now_ms() - METADATA_MS;
        let mut reader = self.metadata_reader(&|_| true, from_ms)?;
        let mut by_family = BTreeMap::new();
        for source in reader.sources() {
            let new: Vec<_> = reader
                .of_source(&source)?
                .iter()
                .filter(|(name, _)| !by_family.contains_key(*name))
                .map(|(name, metadata)| (name.clone(), metadata.clone()))
                .collect();
            let bytes = new
                .iter()
                .map(|(name, metadata)| name.len() + metadata.help.len() + metadata.unit.len())
                .sum();
            self.charge(bytes)?;
            by_family.extend(new);
        }

        Ok(self
            .label_texts(Some(NAME), &[], from_ms..=i64::MAX)?
            .into_iter()
            .map(|name| metadata_of(name, &by_family))
            .collect())
    }
}

/// Returns the family of a metric and its stored metadata. Without any, returns the metric's name and a default.
fn metadata_of(
    name: String,
    by_family: &BTreeMap<String, MetricMetadata>,
) -> (String, MetricMetadata) {
    let of_containers = CONTAINER_METRICS
        .iter()
        .map(|metric| (metric.name, metric.help));
    let of_hosts = HOST_METRICS.iter().map(|metric| (metric.name, metric.help));
    let help = of_containers
        .chain(of_hosts)
        .find_map(|(own, help)| (own == name).then_some(help));
    if let Some((family, metadata)) =
        series::exposed_family_names(&name).find_map(|family| by_family.get_key_value(family))
    {
        return (family.clone(), metadata.clone());
    }

    let r#type = match help {
        Some(_) if name.ends_with("_total") => MetricType::Counter,
        None if ![CUSTOM_METRIC, FILESYSTEM_METRIC, ALERTS].contains(&&*name) => {
            MetricType::Unknown
        }
        _ => MetricType::Gauge,
    };
    let metadata = MetricMetadata {
        r#type,
        unit: String::new(),
        help: help.unwrap_or_default().to_owned(),
    };
    (name, metadata)
}
