//! Presents the fields of containers as the series of [`container_metrics`](crate::history::container_metrics).
//!
//! A container has the labels of the description that was valid at the time of each sample. So a container that was
//! created again under the same name is a new series, as in cAdvisor.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::rc::Rc;

use aklight_common::Pattern;
use aklight_common::labels::{Labels, NAME, value};
use aklight_partition::StoreError;
use aklight_promql::{LOOKBACK_MS, Matcher, SelectRequest};
use aklight_protocol::monitoring::topics::{ALL_INFOS, ALL_SAMPLES, INFO_PREFIX};
use aklight_tsdb::{LabelMatcher, Samples, SelectRange, SelectedSeries};
use foldhash::HashMap;

use super::{SeriesView, ViewSource, accepts, select_range, with_stored_matchers};
use crate::decode::CONTAINER_LABEL_PREFIX;
use crate::history::HistoryReader;
use crate::history::container_metrics::MetricNamingScheme::{Cadvisor, Otel};
use crate::history::container_metrics::{
    CONTAINER_METRICS, ContainerInfo, ContainerKey, ContainerMetric, ValueSource, labels,
};
use crate::{CONTAINER, CONTAINER_FIELD, ContainerTopic, FIELD, HOST, KIND, TOPIC, kind};

/// The value of the label `job` in all series of containers. Their label `instance` names the producer.
pub(crate) const JOB: &str = "containers";

/// A series has ended when it has had no sample for this long, and for three intervals. That takes the place of the
/// staleness marker that a scrape would add.
const STALENESS_MS_MIN: i64 = 10_000;

/// How often a container is described, and how often it is measured if its samples do not say.
const INFO_INTERVAL_MS: i64 = 60_000;
const INTERVAL_MS: i64 = 1000;

/// The descriptions of a container, each with the time from which it is valid.
pub(crate) type ContainerVersions = Rc<[(i64, ContainerInfo)]>;

/// The labels of a container's series that name its host, and those that have its name.
const HOST_LABELS: [&str; 3] = ["instance", "host", "host_name"];
const NAME_LABELS: [&str; 2] = ["name", "container_name"];

/// Returns how long a series is visible after its last sample, given the interval that its records state.
pub(super) fn lookback_ms(interval_ms: Option<i64>) -> i64 {
    interval_ms
        .unwrap_or(INTERVAL_MS)
        .saturating_mul(3)
        .clamp(STALENESS_MS_MIN, LOOKBACK_MS)
}

pub(crate) fn is_container_topic(topic: &str) -> bool {
    ContainerTopic::parse(topic).is_some()
}

/// Calls `search` with matchers for the stored series of the containers that `matchers` may select.
fn with_container_matchers<T>(
    matchers: &[Matcher],
    search: impl FnOnce(&[LabelMatcher<'_>]) -> T,
) -> T {
    let stored_name = |matcher: &Matcher| {
        if HOST_LABELS.contains(&&*matcher.name) {
            Some(HOST)
        } else {
            NAME_LABELS.contains(&&*matcher.name).then_some(CONTAINER)
        }
    };
    let indexed: Vec<_> = matchers
        .iter()
        .filter_map(|matcher| Some((stored_name(matcher)?, matcher)))
        .collect();
    with_stored_matchers(&indexed, search)
}

/// Calls `search` with matchers for the stored series from which `metrics` are derived, of the given containers.
fn with_metric_matchers<T>(
    metrics: &[&ContainerMetric],
    containers: &[LabelMatcher<'_>],
    search: impl FnOnce(&[LabelMatcher<'_>]) -> T,
) -> T {
    let is_needed = |encoded: &str| {
        metrics
            .iter()
            .any(|metric| is_derived_from(metric, encoded))
    };
    let mut matchers = containers.to_vec();
    matchers.push(LabelMatcher::of_series(&is_needed));

    let is_field = |field: &str| metrics.iter().any(|metric| metric.field() == field);
    let first_field = metrics.first().map_or("", |metric| metric.field());
    if metrics.iter().all(|metric| metric.field() == first_field) {
        matchers.push(LabelMatcher::equals(FIELD, first_field));
    } else if metrics.len() < CONTAINER_METRICS.len() / 2 {
        // With most of the metrics, nearly every series has one of their fields, and the index would not help.
        matchers.push(LabelMatcher::satisfies(FIELD, "", &is_field));
    }
    search(&matchers)
}

/// Returns the metrics of containers that the matchers may select.
fn selected_metrics(matchers: &[Matcher]) -> Vec<&'static ContainerMetric> {
    if !accepts(matchers, "job", JOB) {
        return Vec::new();
    }
    CONTAINER_METRICS
        .iter()
        .filter(|metric| accepts(matchers, NAME, metric.name))
        .collect()
}

/// Whether a series of a container can have a label.
fn may_have_label(name: &str) -> bool {
    let key = ContainerKey::default();
    let info = ContainerInfo::default();
    let of_container = [Otel, Cadvisor]
        .into_iter()
        .flat_map(|scheme| labels(scheme, &key, &info));
    let of_metric = CONTAINER_METRICS.iter().filter_map(|metric| metric.label);
    of_container
        .map(|(label, _)| label)
        .chain(of_metric.map(|(label, _)| label))
        .chain([NAME, "job", "instance"])
        .any(|label| label == name)
        || name.starts_with(CONTAINER_LABEL_PREFIX)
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
        for (ms, index) in samples.iter() {
            if previous == Some(index) {
                continue;
            }
            previous = Some(index);

            let json = samples.object(index);
            let info: ContainerInfo = serde_json::from_slice(json).unwrap_or_default();
            if versions.last().is_some_and(|(_, last)| *last == info) {
                continue;
            }

            reader.charge(size_of::<ContainerInfo>() + json.len())?;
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

/// Returns whether another container has taken the name within a range.
fn is_replaced_in(versions: &[(i64, ContainerInfo)], times: &RangeInclusive<i64>) -> bool {
    versions
        .array_windows()
        .any(|[(_, earlier), (from_ms, later)]| earlier.id != later.id && times.contains(from_ms))
}

/// Returns whether a metric is derived from the stored series with these encoded labels.
fn is_derived_from(metric: &ContainerMetric, encoded: &str) -> bool {
    let needs_json = matches!(metric.value_source, ValueSource::Computed("health", _));
    metric.field() == value(encoded, FIELD)
        && source_of(encoded) == Some(metric.source)
        && needs_json == (value(encoded, KIND) == kind::JSON)
}

/// Returns the [`ContainerMetric::source`] of a stored series, if it belongs to a container.
fn source_of(encoded: &str) -> Option<&str> {
    Some(ContainerTopic::parse(value(encoded, TOPIC))?.source)
}

fn container_of(encoded: &str) -> Option<ContainerKey> {
    Some(ContainerTopic::parse(value(encoded, TOPIC))?.key())
}

/// Returns the times at which a container had each set of labels.
fn periods_by_labels(
    key: &ContainerKey,
    versions: &[(i64, ContainerInfo)],
) -> BTreeMap<Labels, Vec<LabelPeriod>> {
    let mut periods = BTreeMap::<_, Vec<LabelPeriod>>::new();
    for (index, (from_ms, info)) in versions.iter().enumerate() {
        if info.is_renamed && index > 0 {
            continue;
        }

        let next = versions.get(index + 1);
        let end_ms = next.map_or(i64::MAX, |(next_ms, _)| next_ms - 1);
        let mut pairs = labels(Otel, key, info);
        pairs.extend(labels(Cadvisor, key, info));
        let labels = pairs
            .iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| (*name, &**value))
            .chain([("job", JOB), ("instance", &key.0)]);
        let labels = Labels::new(info.labels.iter().chain(labels));

        let periods = periods.entry(labels).or_default();
        let start_ms = periods
            .pop_if(|last| *last.times.end() == from_ms - 1)
            .map_or(*from_ms, |last| *last.times.start());
        periods.push(LabelPeriod {
            times: start_ms..=end_ms,
            is_continued: next.is_some_and(|(_, next)| next.id == info.id),
        });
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
        container_matchers: &[LabelMatcher<'_>],
        times: &RangeInclusive<i64>,
    ) -> Result<HashMap<ContainerKey, ContainerVersions>, StoreError> {
        let topics = Vec::from_iter(Pattern::new(ALL_INFOS));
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

            let is_needed = |encoded: &str| {
                value(encoded, TOPIC).starts_with(INFO_PREFIX)
                    && container_of(encoded).is_some_and(|key| is_missing(&key))
            };
            let own_matchers = [
                LabelMatcher::equals(FIELD, CONTAINER_FIELD),
                LabelMatcher::of_series(&is_needed),
            ];
            let matchers = [container_matchers, &own_matchers].concat();
            for series in self.select_in(&topics, &matchers, times.clone().into())? {
                let versions = versions(self, &series, &times)?;
                if !versions.is_empty()
                    && let Some(key) = container_of(series.labels.encoded())
                {
                    versions_by_container.insert(key, versions);
                }
            }
        }
        Ok(versions_by_container)
    }

    /// Returns the values that a stored label has in the series from which `metrics` are derived.
    fn stored_container_values(
        &self,
        name: &str,
        metrics: &[&ContainerMetric],
        request: &SelectRequest<'_>,
    ) -> Result<BTreeSet<String>, StoreError> {
        if metrics.is_empty() {
            return Ok(BTreeSet::new());
        }
        with_container_matchers(request.matchers, |containers| {
            with_metric_matchers(metrics, containers, |matchers| {
                self.stored_label_values(&container_topics(), name, matchers, &request.range)
            })
        })
    }

    /// Returns the values of a label in the series of containers that a request selects, if the indexes have them.
    /// Unlike [`Self::container_views`], it does not read the descriptions of the containers, or build their labels.
    pub(super) fn container_label_values(
        &self,
        name: &str,
        request: &SelectRequest<'_>,
    ) -> Result<Option<BTreeSet<String>>, StoreError> {
        if !may_have_label(name) {
            return Ok(Some(BTreeSet::new()));
        }
        let is_indexed = |label: &str| {
            [NAME, "job"].contains(&label)
                || HOST_LABELS.contains(&label)
                || NAME_LABELS.contains(&label)
        };
        if !is_indexed(name)
            || !request
                .matchers
                .iter()
                .all(|matcher| is_indexed(&matcher.name))
        {
            return Ok(None);
        }

        let metrics = selected_metrics(request.matchers);
        let values = match name {
            NAME => self.container_metric_names(&metrics, request)?,
            _ if NAME_LABELS.contains(&name) => {
                self.stored_container_values(CONTAINER, &metrics, request)?
            }
            _ => self.stored_container_values(HOST, &metrics, request)?,
        };
        if name == "job" && !values.is_empty() {
            return Ok(Some(BTreeSet::from([JOB.to_owned()])));
        }
        Ok(Some(values))
    }

    /// Returns the names of those `metrics` that a container of the request has.
    fn container_metric_names(
        &self,
        metrics: &[&ContainerMetric],
        request: &SelectRequest<'_>,
    ) -> Result<BTreeSet<String>, StoreError> {
        let mut by_source = BTreeMap::<_, Vec<_>>::new();
        for metric in metrics {
            by_source.entry(metric.source).or_default().push(*metric);
        }

        let mut names = BTreeSet::new();
        for metrics in by_source.values() {
            let fields = self.stored_container_values(FIELD, metrics, request)?;
            let present = metrics
                .iter()
                .filter(|metric| fields.contains(metric.field()));
            names.extend(present.map(|metric| metric.name.to_owned()));
        }
        Ok(names)
    }

    /// Returns the last interval in a range of each topic of `metrics` that states one, in milliseconds.
    fn container_intervals(
        &self,
        metrics: &[&ContainerMetric],
        container_matchers: &[LabelMatcher<'_>],
        times: &RangeInclusive<i64>,
    ) -> Result<HashMap<String, i64>, StoreError> {
        let is_needed = |encoded: &str| {
            let source = source_of(encoded);
            metrics.iter().any(|metric| Some(metric.source) == source)
        };
        let own_matchers = [
            LabelMatcher::equals(FIELD, "interval_ms"),
            LabelMatcher::of_series(&is_needed),
        ];
        let matchers = [container_matchers, &own_matchers].concat();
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
        let metrics = selected_metrics(request.matchers);
        let needs_other_label =
            |matcher: &Matcher| !matcher.accepts("") && !may_have_label(&matcher.name);
        if metrics.is_empty() || request.matchers.iter().any(needs_other_label) {
            return Ok(());
        }
        with_container_matchers(request.matchers, |container_matchers| {
            self.add_container_views(request, &metrics, container_matchers, views)
        })
    }

    fn add_container_views(
        &self,
        request: &SelectRequest<'_>,
        metrics: &[&ContainerMetric],
        container_matchers: &[LabelMatcher<'_>],
        views: &mut Vec<SeriesView>,
    ) -> Result<(), StoreError> {
        let matchers = request.matchers;
        let mut selected = with_metric_matchers(metrics, container_matchers, |matchers| {
            self.select_in(&container_topics(), matchers, select_range(request))
        })?;
        let intervals = self.container_intervals(metrics, container_matchers, &request.range)?;

        let mut containers: Vec<_> = selected
            .iter()
            .filter_map(|series| container_of(series.labels.encoded()))
            .collect();
        containers.sort_unstable();
        containers.dedup();
        let all_versions =
            self.container_versions(&containers, container_matchers, &request.range)?;
        let unknown = Rc::from([(i64::MIN, ContainerInfo::default())]);

        // If a container was replaced in the range, the last sample under its name is not that of its predecessor.
        let is_replaced = |encoded: &str| {
            container_of(encoded)
                .and_then(|key| all_versions.get(&key))
                .is_some_and(|versions| is_replaced_in(versions, &request.range))
        };
        if request.is_last_only
            && all_versions
                .values()
                .any(|versions| is_replaced_in(versions, &request.range))
        {
            selected.retain(|series| !is_replaced(series.labels.encoded()));
            let replaced = [container_matchers, &[LabelMatcher::of_series(&is_replaced)]].concat();
            selected.extend(with_metric_matchers(metrics, &replaced, |matchers| {
                self.select_in(&container_topics(), matchers, request.range.clone().into())
            })?);
        }

        for series in &selected {
            let topic = series.labels.get(TOPIC);
            let Some(container) = ContainerTopic::parse(topic) else {
                continue;
            };
            let key = container.key();
            let versions = all_versions.get(&key).unwrap_or(&unknown);
            let lookback_ms = lookback_ms(intervals.get(topic).copied());
            let periods = periods_by_labels(&key, versions);

            for metric in metrics {
                if !is_derived_from(metric, series.labels.encoded()) {
                    continue;
                }
                for (labels, periods) in &periods {
                    let mut labels = labels.with(NAME, metric.name);
                    if let Some((name, value)) = metric.label {
                        labels = labels.with(name, value);
                    }

                    let overlaps = |period: &LabelPeriod| {
                        period.times.start() <= request.range.end()
                            && period.times.end() >= request.range.start()
                    };
                    if periods.iter().any(overlaps)
                        && matchers.iter().all(|matcher| matcher.matches(&labels))
                    {
                        self.charge(
                            size_of::<SeriesView>()
                                + labels.encoded().len()
                                + series.memory_bytes(),
                        )?;

                        let container = Box::new(FieldView {
                            value: metric.value_source,
                            periods: periods.clone(),
                            versions: versions.clone(),
                            lookback_ms: if metric.has_full_lookback {
                                LOOKBACK_MS
                            } else {
                                lookback_ms
                            },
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

/// A time in which a container had one set of labels.
#[derive(Clone)]
pub(crate) struct LabelPeriod {
    pub times: RangeInclusive<i64>,
    /// Whether the same container has other labels afterwards. Its series then end at once, or sums would count it
    /// twice.
    pub is_continued: bool,
}

impl LabelPeriod {
    pub const ALWAYS: Self = Self {
        times: i64::MIN..=i64::MAX,
        is_continued: false,
    };
}

/// How the samples of a field become those of a host's or a container's series.
pub(crate) struct FieldView {
    pub value: ValueSource,
    /// The times at which the series had its labels.
    pub periods: Vec<LabelPeriod>,
    pub versions: ContainerVersions,
    pub lookback_ms: i64,
}
