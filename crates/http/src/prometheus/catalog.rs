//! Finds the series that a selector matches, from the names of topics and their newest records.
//!
//! | series | topics |
//! |---|---|
//! | those of OTLP, remote write, scraping and StatsD | `metrics/series/…` |
//! | `container_…` and `aklight_container_…`, with the labels of both schemes (`container_metrics`) | `metrics/docker/…`, `info/docker/…` |
//! | `aklight_value{topic="…"}`: the field `value` of hosts and of custom metrics | the other topics below `metrics/` |
//! | `ALERTS{alertname, alertstate, severity, topic}` | `alerts/…` |

use std::collections::{BTreeMap, HashSet};
use std::rc::Rc;

use aklight_common::metrics::{VALUE, field, is_unix_ms, number};
use aklight_common::record::Record;
use aklight_common::series::{self, MetricType, SeriesDescription};
use aklight_promql::{Error, Labels, Matcher, NAME, Sample};
use aklight_store::StoreHandle;
use aklight_store::reading::LatestRecord;
use serde_json::Value;

use super::{Deadline, store_error};
use crate::MetricNamingScheme::{Cadvisor, Otel};
use crate::container_metrics;
use crate::container_metrics::{
    CONTAINER_METRICS, ContainerMetric, ContainerRecord, INFO, ValueSource, container_of,
    readable_pattern,
};
use crate::ingest::OutOfOrderRange;

const CUSTOM_METRIC: &str = "aklight_value";
pub(super) const ALERTS: &str = "ALERTS";

/// The states of an alert that have a series.
const STATES: [&str; 2] = ["firing", "pending"];

/// The value of the label `job` in all series of containers. Their label `instance` names the producer.
const CONTAINERS_JOB: &str = "containers";

/// The measuring intervals that are assumed if a record has no field `interval_ms`. The first is for samples, and the
/// second for `info` records. Source: docs/reference/monitoring.md.
const INTERVAL_MS: f64 = 1_000.0;
const INFO_INTERVAL_MS: f64 = 60_000.0;

/// A query assumes that the clocks of a sender and of the broker differ by at most this much.
pub(super) const SKEW_MS_MAX: i64 = 86_400_000;

/// `BYTES_MAX` limits the memory of the labels that one selector finds. It is enough for 100,000 series with ten labels
/// each. `LABEL_BYTES` is the memory that a label takes besides its text.
pub(super) const BYTES_MAX: usize = 160 << 20;
const LABEL_BYTES: usize = 96;

/// Selects series.
#[derive(Clone, Copy)]
pub(super) struct SeriesFilter<'a> {
    pub(super) matchers: &'a [Matcher],
    /// Series without a sample since this time may be left out.
    pub(super) from_ms: i64,
    /// Whether one series of each name is enough.
    pub(super) is_one_per_name: bool,
    pub(super) deadline: Deadline<'a>,
}

/// A series that matches a selector, with the topic that stores its samples.
pub(super) struct MatchedSeries {
    pub(super) labels: Labels,
    pub(super) kind: MetricType,
    pub(super) unit: String,
    pub(super) topic: String,
    pub(super) sample_source: SampleSource,
    /// The sample in the newest record, if that has one.
    pub(super) newest: Option<Sample>,
    /// When the newest record was received.
    pub(super) received_ms: i64,
    pub(super) interval_ms: i64,
    pub(super) backfill: Option<OutOfOrderRange>,
}

/// How a record becomes a sample.
#[derive(Clone)]
pub(super) enum SampleSource {
    /// The sample is the record's field `value`.
    Plain,
    /// The sample is computed as the `ContainerMetric` describes. The second field is the container's newest `info`
    /// record.
    Container(&'static ContainerMetric, Rc<Value>),
    /// The field names a state, such as `firing`. The sample is 1 if the alert is in that state. Otherwise the sample
    /// marks the end of the series.
    Alert(&'static str),
}

pub(super) struct SeriesCatalog<'a> {
    store: &'a StoreHandle,
    filter: SeriesFilter<'a>,
    matched: Vec<MatchedSeries>,
    bytes: usize,
}

impl SampleSource {
    pub(super) fn sample(&self, record: &Record<'_>) -> Option<Sample> {
        let (payload, time_us) = (record.payload, record.time_us);
        let ms = number(payload, "ts")
            .filter(|ts| is_unix_ms(record.topic, *ts as u64))
            .map_or((time_us / 1000).cast_signed(), |ms| ms.clamp(0.0, 1e15) as i64);
        let value = match self {
            // The payload may also be a bare number instead of a JSON object, for example from a user's script.
            Self::Plain => {
                series::value(payload).or_else(|| serde_json::from_slice(payload).ok().map(Some))?
            }
            Self::Container(metric, info) => {
                metric.value(&ContainerRecord { payload, time_us, info })
            }
            Self::Alert(state) => {
                (field(payload, "state")?.trim_matches('"') == *state).then_some(1.0)
            }
        };
        Some(value.map_or(Sample::stale(ms), |value| Sample::new(ms, value)))
    }

    /// Returns the divisor that converts a record's field `value` into a sample. Returns `None` if the samples are not
    /// taken from that field.
    pub(super) fn divisor(&self) -> Option<f64> {
        match self {
            Self::Plain => Some(1.0),
            Self::Container(
                ContainerMetric { value_source: ValueSource::Field(VALUE, divisor), .. },
                _,
            ) => Some(*divisor),
            _ => None,
        }
    }
}

impl MatchedSeries {
    fn name(&self) -> &str {
        self.labels.get(NAME).map_or("", String::as_str)
    }

    /// Returns the name of the metric. For a histogram or a summary, the suffix `_bucket`, `_sum` or `_count` is
    /// removed.
    pub(super) fn family(&self) -> &str {
        let suffixes = ["_bucket", "_sum", "_count"].into_iter();
        let mut suffixes =
            suffixes.filter(|_| matches!(self.kind, MetricType::Histogram | MetricType::Summary));
        suffixes.find_map(|suffix| self.name().strip_suffix(suffix)).unwrap_or(self.name())
    }

    pub(super) fn help(&self) -> &'static str {
        if let SampleSource::Container(metric, _) = self.sample_source { metric.help } else { "" }
    }

    /// Whether the series is a counter. Remote write does not send the type, so the metric's name decides in that case.
    pub(super) fn is_counter(&self) -> bool {
        let has_counter_suffix =
            ["_total", "_bucket", "_sum", "_count"].iter().any(|it| self.name().ends_with(it));
        self.kind == MetricType::Counter || (has_counter_suffix && self.kind != MetricType::Gauge)
    }
}

impl<'a> SeriesCatalog<'a> {
    pub(super) fn find(
        store: &'a StoreHandle,
        filter: SeriesFilter<'a>,
    ) -> Result<Vec<MatchedSeries>, Error> {
        let mut catalog = Self { store, filter, matched: Vec::new(), bytes: 0 };
        catalog.series()?;
        catalog.containers()?;
        catalog.custom_metrics()?;
        catalog.alerts()?;
        Ok(catalog.matched)
    }

    fn accepts(&self, label: &str, value: &str) -> bool {
        self.filter.matchers.iter().all(|it| it.name != label || it.accepts(value))
    }

    fn only_value(&self, label: &str) -> Option<&'a str> {
        self.filter.matchers.iter().filter(|it| it.name == label).find_map(Matcher::only_value)
    }

    /// Returns the topics of a pattern that the principal may read. An empty result is not an error.
    fn topics(&self, pattern: &str) -> Result<Vec<LatestRecord>, Error> {
        let acl = self.store.principal().acl().map_err(store_error)?;
        let topics = readable_pattern(&acl, pattern).map(|pattern| self.store.latest(&[pattern]));
        Ok(topics.transpose().map_err(store_error)?.unwrap_or_default())
    }

    fn recent_topics(&self, pattern: &str) -> Result<Vec<LatestRecord>, Error> {
        let mut topics = self.topics(pattern)?;
        topics.retain(|it| (it.time_us / 1000).cast_signed() + SKEW_MS_MAX >= self.filter.from_ms);
        Ok(topics)
    }

    /// Calls `visit` with the newest record of each topic.
    fn read(
        &mut self,
        topics: &[LatestRecord],
        mut visit: impl FnMut(&mut Self, &Record<'_>),
    ) -> Result<(), Error> {
        let store = self.store;
        let mut visit = |_, _, record: &Record<'_>| {
            if self.check().is_ok() {
                visit(self, record);
            }
        };
        store.read_latest(topics, &mut visit).map_err(store_error)?;
        self.check()
    }

    fn check(&self) -> Result<(), Error> {
        check_size(self.bytes)?;
        self.filter.deadline.check()
    }

    /// Keeps a series if it matches the filter. `record` is the newest of its topic.
    fn add(
        &mut self,
        description: SeriesDescription,
        sample_source: SampleSource,
        record: &Record<'_>,
    ) {
        let SeriesDescription { metric, r#type: kind, unit, mut labels } = description;
        let (newest, received_ms) =
            (sample_source.sample(record), (record.time_us / 1000).cast_signed());
        let backfill = OutOfOrderRange::from_payload(record.payload);
        let last_ms = newest.map_or(received_ms, |newest| newest.ms.max(received_ms));
        let last_ms = backfill.map_or(last_ms, |marker| marker.max_ms.max(last_ms));
        if last_ms < self.filter.from_ms && !matches!(sample_source, SampleSource::Alert(_)) {
            return;
        }
        labels.insert(NAME.to_owned(), metric);
        labels.retain(|_, value| !value.is_empty());
        if !self.filter.matchers.iter().all(|matcher| matcher.matches(&labels)) {
            return;
        }
        self.bytes += unit.len() + labels_bytes(&labels);
        let default_ms =
            if record.topic.starts_with("info/") { INFO_INTERVAL_MS } else { INTERVAL_MS };
        self.matched.push(MatchedSeries {
            labels,
            kind,
            unit,
            topic: record.topic.to_owned(),
            newest,
            sample_source,
            received_ms,
            backfill,
            interval_ms: number(record.payload, "interval_ms").unwrap_or(default_ms).clamp(1.0, 1e9)
                as i64,
        });
    }

    fn series(&mut self) -> Result<(), Error> {
        let pattern =
            series::pattern(["job", "instance", NAME].map(|label| self.only_value(label)));
        let (topics, mut names) = (self.recent_topics(&pattern)?, HashSet::new());
        let may_match = |it: &&LatestRecord| {
            series::plain_name(&it.topic).is_none_or(|name| {
                self.check().is_ok()
                    && self.accepts(NAME, name)
                    && (!self.filter.is_one_per_name || names.insert(name.to_owned()))
            })
        };
        let topics: Vec<_> = topics.iter().filter(may_match).cloned().collect();
        self.read(&topics, |catalog, record| {
            if let Some(description) = SeriesDescription::from_record(record.topic, record.payload)
            {
                catalog.add(description, SampleSource::Plain, record);
            }
        })
    }

    fn containers(&mut self) -> Result<(), Error> {
        let metrics: Vec<&'static ContainerMetric> =
            CONTAINER_METRICS.iter().filter(|metric| self.accepts(NAME, metric.name)).collect();
        if metrics.is_empty() || !self.accepts("job", CONTAINERS_JOB) {
            return Ok(());
        }
        let (mut topics, mut infos) = (self.recent_topics("info/docker/+/+")?, BTreeMap::new());
        self.read(&topics, |catalog, record| {
            let info = container_metrics::parse_payload(record.payload, &mut catalog.bytes);
            infos.extend(container_of(record.topic).map(|(name, _)| (name, Rc::new(info))));
        })?;
        for source in metrics
            .iter()
            .map(|metric| metric.source)
            .filter(|it| *it != INFO)
            .collect::<HashSet<_>>()
        {
            topics.append(&mut self.recent_topics(&format!("metrics/docker/+/+/{source}"))?);
        }
        self.read(&topics, |catalog, record| {
            let Some((name, source)) = container_of(record.topic) else { return };
            let info = infos.get(&name).cloned().unwrap_or_default();
            for metric in metrics.iter().filter(|metric| metric.source == source) {
                let identity = [("job", CONTAINERS_JOB), ("instance", &name.0)]
                    .into_iter()
                    .chain(metric.label);
                let scheme_labels = [Otel, Cadvisor]
                    .into_iter()
                    .flat_map(|it| container_metrics::labels(it, &name, &info));
                let labels = scheme_labels
                    .map(|(label, value)| (label.to_owned(), value))
                    .chain(owned(identity));
                let kind =
                    if metric.is_counter() { MetricType::Counter } else { MetricType::Gauge };
                catalog.add(
                    description(metric.name, kind, labels),
                    SampleSource::Container(metric, info.clone()),
                    record,
                );
            }
        })
    }

    fn custom_metrics(&mut self) -> Result<(), Error> {
        if !self.accepts(NAME, CUSTOM_METRIC) {
            return Ok(());
        }
        let mut topics = self.recent_topics("metrics/#")?;
        let is_container_topic =
            |topic: &str| topic.starts_with("metrics/docker/") && topic.split('/').count() == 5;
        topics.retain(|it| !it.topic.starts_with(series::PREFIX) && !is_container_topic(&it.topic));
        self.read(&topics, |catalog, record| {
            catalog.add(
                description(CUSTOM_METRIC, MetricType::Gauge, owned([("topic", record.topic)])),
                SampleSource::Plain,
                record,
            );
        })
    }

    fn alerts(&mut self) -> Result<(), Error> {
        if !self.accepts(NAME, ALERTS) {
            return Ok(());
        }
        // Alerts are read however old their newest record is. An alert gets a record only when it changes, so it may
        // still be firing.
        self.read(&self.topics("alerts/#")?, |catalog, record| {
            let alert = container_metrics::parse_payload(record.payload, &mut 0);
            for state in STATES {
                let labels = alert_labels(&alert).into_iter().chain(owned([("alertstate", state)]));
                catalog.add(
                    description(ALERTS, MetricType::Gauge, labels),
                    SampleSource::Alert(state),
                    record,
                );
            }
        })
    }
}

/// Returns about how much memory labels take, in bytes.
pub(super) fn labels_bytes(labels: &Labels) -> usize {
    labels.iter().map(|(name, value)| LABEL_BYTES + name.len() + value.len()).sum()
}

/// Fails if the labels of the matching series take more than [`BYTES_MAX`].
pub(super) fn check_size(bytes: usize) -> Result<(), Error> {
    if bytes > BYTES_MAX {
        return Err(Error::Failed(
            "too many series match: name a metric, or more labels".to_owned(),
        ));
    }
    Ok(())
}

/// Returns the labels of the alert that a payload describes.
pub(super) fn alert_labels(alert: &Value) -> Labels {
    let labels = [("alertname", "rule"), ("severity", "severity"), ("topic", "topic")];
    owned(labels.into_iter().filter_map(|(label, field)| Some((label, alert[field].as_str()?))))
        .collect()
}

fn owned<'a>(
    labels: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> impl Iterator<Item = (String, String)> {
    labels.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned()))
}

fn description(
    name: &str,
    kind: MetricType,
    labels: impl Iterator<Item = (String, String)>,
) -> SeriesDescription {
    SeriesDescription {
        metric: name.to_owned(),
        r#type: kind,
        unit: String::new(),
        labels: labels.collect(),
    }
}
