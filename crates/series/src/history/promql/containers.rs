//! Presents the fields of containers as the series of [`container_metrics`](crate::history::container_metrics).
//!
//! A container has the labels of the description that was valid at the time of each sample. So a container that was
//! created again under the same name is a new series, as in cAdvisor.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::rc::Rc;

use aklight_common::Pattern;
use aklight_common::labels::{Labels, NAME};
use aklight_partition::StoreError;
use aklight_promql::{LOOKBACK_MS, Matcher, SelectRequest};
use aklight_protocol::monitoring::topics::{ALL_INFOS, ALL_SAMPLES, INFO_PREFIX, SAMPLES_PREFIX};
use aklight_tsdb::{LabelMatcher, Samples, SelectRange, SelectedSeries};
use foldhash::HashMap;

use super::{SeriesView, ViewSource, accepts};
use crate::history::HistoryReader;
use crate::history::container_metrics::MetricNamingScheme::{Cadvisor, Otel};
use crate::history::container_metrics::{
    CONTAINER_METRICS, ContainerInfo, ContainerKey, ContainerMetric, INFO, ValueSource,
    container_of, labels,
};
use crate::{CONTAINER_FIELD, FIELD, KIND, TOPIC, kind};

/// The value of the label `job` in all series of containers. Their label `instance` names the producer.
const JOB: &str = "containers";

/// A container's series has ended when it has had no sample for this long, and for three intervals. Otherwise a removed
/// container would be shown for five more minutes.
const STALENESS_MS_MIN: i64 = 10_000;

/// How often a container is described, and how often it is measured if its samples do not say.
const INFO_INTERVAL_MS: i64 = 60_000;
const INTERVAL_MS: i64 = 1000;

/// The descriptions of a container, each with the time from which it is valid.
pub(crate) type ContainerVersions = Rc<[(i64, ContainerInfo)]>;

/// Returns the container that a topic of samples or descriptions is about, and the source of metrics that it is.
fn parse_topic(topic: &str) -> Option<(ContainerKey, &str)> {
    let levels = topic.split('/').count();
    let is_sample = topic.starts_with(SAMPLES_PREFIX) && levels == 5;
    let is_description = topic.starts_with(INFO_PREFIX) && levels == 4;
    if is_sample || is_description {
        container_of(topic)
    } else {
        None
    }
}

pub(crate) fn is_container_topic(topic: &str) -> bool {
    parse_topic(topic).is_some()
}

fn versions(
    reader: &HistoryReader,
    series: &SelectedSeries,
    times: &RangeInclusive<i64>,
) -> Result<ContainerVersions, StoreError> {
    let chunks = series.chunks(times)?;
    let mut samples = Samples::default();
    let mut versions = Vec::<(i64, ContainerInfo)>::new();
    for index in 0..chunks.infos.len() {
        chunks.decode(index, &mut samples)?;
        let mut previous = None;
        for (ms, value) in samples.iter() {
            if previous == Some(value) {
                continue;
            }
            previous = Some(value);

            let info: ContainerInfo =
                serde_json::from_slice(samples.object(value)).unwrap_or_default();
            if versions.last().is_some_and(|(_, last)| *last == info) {
                continue;
            }

            reader.charge(size_of::<ContainerInfo>() + samples.object(value).len())?;
            let valid_from_ms = match versions.last() {
                // The first samples after a start may precede the description.
                Some((from_ms, last)) if info.started > last.started => {
                    (info.started as i64).clamp(from_ms + 1, ms.max(from_ms + 1))
                }
                Some(_) => ms,
                None => i64::MIN,
            };
            versions.push((valid_from_ms, info));
        }
    }
    Ok(versions.into())
}

/// Returns whether a metric is derived from the stored series with `labels`, whose topic ends in `source`.
fn is_derived_from(metric: &ContainerMetric, source: &str, labels: &Labels) -> bool {
    let needs_json = matches!(metric.value_source, ValueSource::Computed("health", _));
    metric.source == source
        && metric.field() == labels.get(FIELD)
        && needs_json == (labels.get(KIND) == kind::JSON)
}

/// Returns the times at which a container had each set of labels.
fn periods_by_labels(
    key: &ContainerKey,
    versions: &[(i64, ContainerInfo)],
) -> BTreeMap<Labels, Vec<RangeInclusive<i64>>> {
    let mut periods = BTreeMap::<_, Vec<RangeInclusive<i64>>>::new();
    for (index, (from_ms, info)) in versions.iter().enumerate() {
        let end_ms = versions
            .get(index + 1)
            .map_or(i64::MAX, |(next_ms, _)| next_ms - 1);
        let mut pairs = labels(Otel, key, info);
        pairs.extend(labels(Cadvisor, key, info));
        let labels = pairs
            .iter()
            .map(|(name, value)| (*name, &**value))
            .chain([("job", JOB), ("instance", &key.0)]);

        let periods = periods.entry(Labels::new(labels)).or_default();
        let start_ms = periods
            .pop_if(|last| *last.end() == from_ms - 1)
            .map_or(*from_ms, |last| *last.start());
        periods.push(start_ms..=end_ms);
    }
    periods
}

fn container_topics() -> Vec<Pattern> {
    [ALL_SAMPLES, ALL_INFOS]
        .into_iter()
        .flat_map(Pattern::new)
        .collect()
}

impl HistoryReader {
    /// Returns the descriptions of containers around a range. If one has none there, its others are used.
    fn container_versions(
        &self,
        containers: &[ContainerKey],
        times: &RangeInclusive<i64>,
    ) -> Result<HashMap<ContainerKey, ContainerVersions>, StoreError> {
        let mut versions_by_container = HashMap::default();
        let margin_ms = 10 * INFO_INTERVAL_MS;
        for times in [
            times.start().saturating_sub(margin_ms)..=times.end().saturating_add(margin_ms),
            i64::MIN..=i64::MAX,
        ] {
            let is_missing = |key: &ContainerKey| {
                containers.binary_search(key).is_ok() && !versions_by_container.contains_key(key)
            };
            if !containers.iter().any(is_missing) {
                break;
            }

            let is_needed =
                |topic: &str| parse_topic(topic).is_some_and(|(key, _)| is_missing(&key));
            let matchers = [
                LabelMatcher::equals(FIELD, CONTAINER_FIELD),
                LabelMatcher::satisfies(TOPIC, INFO_PREFIX, &is_needed),
            ];
            for series in self.select(&matchers, times.clone().into())? {
                let versions = versions(self, &series, &times)?;
                if !versions.is_empty()
                    && let Some((key, _)) = parse_topic(series.labels.get(TOPIC))
                {
                    versions_by_container.insert(key, versions);
                }
            }
        }
        Ok(versions_by_container)
    }

    /// Selects the stored series from which `metrics` are derived.
    fn container_series(
        &self,
        metrics: &[&ContainerMetric],
        topic: LabelMatcher<'_>,
        range: SelectRange,
    ) -> Result<Vec<SelectedSeries>, StoreError> {
        let is_field = |field: &str| metrics.iter().any(|metric| metric.field() == field);
        self.select_in(
            &container_topics(),
            &[topic, LabelMatcher::satisfies(FIELD, "", &is_field)],
            range,
        )
    }

    /// Returns the names of the container metrics that have samples in `times`. Unlike [`Self::container_views`], it
    /// does not read the descriptions of the containers, or build their labels.
    pub(super) fn container_metric_names(
        &self,
        times: &RangeInclusive<i64>,
    ) -> Result<Vec<&'static str>, StoreError> {
        let mut missing: Vec<_> = CONTAINER_METRICS.iter().collect();
        let is_selected = |topic: &str| parse_topic(topic).is_some();
        let range = SelectRange {
            times: times.clone(),
            is_last_only: true,
        };
        let topic = LabelMatcher::satisfies(TOPIC, "", &is_selected);
        let selected = self.container_series(&missing, topic, range)?;

        let mut names = Vec::new();
        for series in selected {
            let Some((_, source)) = parse_topic(series.labels.get(TOPIC)) else {
                continue;
            };
            let derived =
                missing.extract_if(.., |metric| is_derived_from(metric, source, &series.labels));
            names.extend(derived.map(|metric| metric.name));
        }
        Ok(names)
    }

    /// Returns the last interval in a range of each topic that states one, in milliseconds.
    fn container_intervals(
        &self,
        topic: LabelMatcher<'_>,
        times: &RangeInclusive<i64>,
    ) -> Result<HashMap<String, i64>, StoreError> {
        let matchers = [topic, LabelMatcher::equals(FIELD, "interval_ms")];
        let range = SelectRange {
            times: times.clone(),
            is_last_only: true,
        };

        let mut intervals = HashMap::default();
        for series in self.select_in(&container_topics(), &matchers, range)? {
            if let Some(ms) = series.last(times)?.values.pop() {
                intervals.insert(series.labels.get(TOPIC).to_owned(), ms as i64);
            }
        }
        Ok(intervals)
    }

    /// Adds the series of containers that a request selects.
    pub(super) fn container_views(
        &self,
        request: &SelectRequest<'_>,
        views: &mut Vec<SeriesView>,
    ) -> Result<(), StoreError> {
        let matchers = request.matchers;
        let metrics: Vec<_> = CONTAINER_METRICS
            .iter()
            .filter(|metric| accepts(matchers, NAME, metric.name))
            .collect();
        if metrics.is_empty() || !accepts(matchers, "job", JOB) {
            return Ok(());
        }

        let is_selected = |topic: &str| may_match(topic, &metrics, matchers);
        let topic = LabelMatcher::satisfies(TOPIC, "", &is_selected);
        let range = SelectRange {
            times: request.range.clone(),
            is_last_only: request.is_last_only,
        };
        let selected = self.container_series(&metrics, topic, range)?;
        let intervals = self.container_intervals(topic, &request.range)?;

        let mut containers: Vec<_> = selected
            .iter()
            .filter_map(|series| Some(parse_topic(series.labels.get(TOPIC))?.0))
            .collect();
        containers.sort_unstable();
        containers.dedup();
        let all_versions = self.container_versions(&containers, &request.range)?;
        let unknown = Rc::from([(i64::MIN, ContainerInfo::default())]);

        for series in &selected {
            let topic = series.labels.get(TOPIC);
            let Some((key, source)) = parse_topic(topic) else {
                continue;
            };
            let versions = all_versions.get(&key).unwrap_or(&unknown);
            let default_ms = if source == INFO {
                INFO_INTERVAL_MS
            } else {
                INTERVAL_MS
            };
            let interval_ms = intervals.get(topic).copied().unwrap_or(default_ms);
            let lookback_ms = interval_ms
                .saturating_mul(3)
                .clamp(STALENESS_MS_MIN, LOOKBACK_MS);
            let periods = periods_by_labels(&key, versions);

            for metric in &metrics {
                if !is_derived_from(metric, source, &series.labels) {
                    continue;
                }
                for (labels, periods) in &periods {
                    let mut labels = labels.with(NAME, metric.name);
                    if let Some((name, value)) = metric.label {
                        labels = labels.with(name, value);
                    }

                    let overlaps = |period: &RangeInclusive<i64>| {
                        period.start() <= request.range.end()
                            && period.end() >= request.range.start()
                    };
                    if periods.iter().any(overlaps)
                        && matchers.iter().all(|matcher| matcher.matches(&labels))
                    {
                        self.charge(
                            size_of::<SeriesView>()
                                + labels.encoded().len()
                                + series.memory_bytes(),
                        )?;

                        let container = Box::new(ContainerView {
                            value: metric.value_source,
                            periods: periods.clone(),
                            versions: versions.clone(),
                            lookback_ms,
                        });
                        views.push(SeriesView {
                            labels,
                            source: ViewSource::Stored(series.clone(), Some(container)),
                        });
                    }
                }
            }
        }
        Ok(())
    }
}

/// How the samples of a field become those of a container's series.
pub(crate) struct ContainerView {
    pub value: ValueSource,
    /// The times at which the container had the series' labels.
    pub periods: Vec<RangeInclusive<i64>>,
    pub versions: ContainerVersions,
    pub lookback_ms: i64,
}

/// Whether a topic can yield one of `metrics` with labels that the matchers accept.
fn may_match(topic: &str, metrics: &[&ContainerMetric], matchers: &[Matcher]) -> bool {
    parse_topic(topic).is_some_and(|((producer, name), source)| {
        metrics.iter().any(|metric| metric.source == source)
            && ["instance", "host", "host_name"]
                .iter()
                .all(|label| accepts(matchers, label, &producer))
            && (name.contains('%')
                || ["name", "container_name"]
                    .iter()
                    .all(|label| accepts(matchers, label, &name)))
    })
}
