//! Presents the fields of hosts as the series of [`host_metrics`](crate::history::host_metrics).

use std::rc::Rc;

use aklight_common::Pattern;
use aklight_common::labels::{Labels, NAME, value};
use aklight_common::text::shorten;
use aklight_partition::StoreError;
use aklight_promql::{LOOKBACK_MS, Matcher, SelectRequest};
use aklight_protocol::monitoring::topics::{ALL_SAMPLES, SAMPLES_PREFIX};
use aklight_tsdb::{LabelMatcher, SelectRange};
use foldhash::HashMap;

use super::containers::{FieldView, LabelPeriod, lookback_ms};
use super::{SeriesView, ViewSource, accepts, select_range};
use crate::history::HistoryReader;
use crate::history::container_metrics::{ContainerInfo, LABEL_CHARS_MAX};
use crate::history::host_metrics::{FILE_SYSTEM, HOST_METRICS, HostMetric, SENSOR_PREFIX};
use crate::{FIELD, HOST, KIND, TOPIC, kind};

const INTERVAL_FIELD: &str = "interval_ms";

/// The labels that a series of a host may have, besides its text labels.
const COMMON_LABELS: [&str; 8] = [
    NAME, "job", "instance", "id", "host", "cpu", "sensor", "sysname",
];

/// What the last records of a topic say about its series.
#[derive(Default)]
struct TopicDetails {
    interval_ms: Option<i64>,
    /// The fields that become labels.
    texts: HashMap<String, String>,
}

/// Returns the host of a topic, and its [`HostMetric::source`].
fn parse_topic(topic: &str) -> Option<(&str, &str)> {
    let (host, source) = topic.strip_prefix(SAMPLES_PREFIX)?.split_once('/')?;
    let is_file_system = source
        .strip_prefix(FILE_SYSTEM)
        .is_some_and(|mount| mount.starts_with('/'));
    Some((host, if is_file_system { FILE_SYSTEM } else { source }))
}

/// Returns how the topics of all hosts begin that the matchers may select. The index is searched from there, because
/// the topics of containers lie between those of the hosts.
fn topic_prefix(matchers: &[Matcher]) -> String {
    let host_prefix = |matcher: &Matcher| match matcher.only_value() {
        Some("") => String::new(),
        Some(host) => format!("{host}/"),
        None => matcher.prefix().to_owned(),
    };
    let longest = matchers
        .iter()
        .filter(|matcher| matcher.name == "instance" || matcher.name == "host")
        .map(host_prefix)
        .max_by_key(String::len);
    format!("{SAMPLES_PREFIX}{}", longest.unwrap_or_default())
}

fn may_have_label(metric: &HostMetric, name: &str) -> bool {
    COMMON_LABELS.contains(&name) || metric.text_labels.iter().any(|(label, _)| *label == name)
}

/// Returns the metrics that the matchers may select, and that may have the label `needed`.
fn selected_metrics(matchers: &[Matcher], needed: Option<&str>) -> Vec<&'static HostMetric> {
    let is_selected = |metric: &&HostMetric| {
        accepts(matchers, NAME, metric.name)
            && accepts(matchers, "job", metric.job())
            && needed.is_none_or(|name| may_have_label(metric, name))
            && matchers
                .iter()
                .all(|matcher| may_have_label(metric, &matcher.name) || matcher.accepts(""))
    };
    HOST_METRICS.iter().filter(is_selected).collect()
}

fn labels(metric: &HostMetric, host: &str, field: &str, details: &TopicDetails) -> Labels {
    let mut labels = vec![
        (NAME, metric.name),
        ("job", metric.job()),
        ("instance", host),
    ];
    if metric.is_root_container() {
        labels.extend([("id", "/"), ("host", host)]);
    }
    match metric.name {
        "container_cpu_usage_seconds_total" => labels.push(("cpu", "total")),
        "node_uname_info" => labels.push(("sysname", "Linux")),
        _ => labels.extend(
            field
                .strip_prefix(SENSOR_PREFIX)
                .map(|sensor| ("sensor", sensor)),
        ),
    }

    for &(label, field) in metric.text_labels {
        let default = if field == "mount" { "/" } else { "" };
        labels.push((
            label,
            details.texts.get(field).map_or(default, String::as_str),
        ));
    }
    Labels::new(labels)
}

impl HistoryReader {
    /// Adds the series of hosts that a request selects. Those that cannot have the label `needed` may be left out.
    pub(super) fn host_views(
        &self,
        request: &SelectRequest<'_>,
        needed: Option<&str>,
        views: &mut Vec<SeriesView>,
    ) -> Result<(), StoreError> {
        let metrics = selected_metrics(request.matchers, needed);
        if metrics.is_empty() {
            return Ok(());
        }

        let has_source = |topic: &str| {
            parse_topic(topic).is_some_and(|(host, source)| {
                let has_metric = |metric: &&HostMetric| {
                    metric.is_derived_from(source, metric.value_source.field())
                };
                metrics.iter().any(has_metric) && accepts(request.matchers, "instance", host)
            })
        };
        let prefix = topic_prefix(request.matchers);
        let topic_matchers = [
            LabelMatcher::satisfies(TOPIC, &prefix, &has_source),
            LabelMatcher::equals(HOST, ""),
        ];
        let is_needed = |encoded: &str| {
            let (_, source) = parse_topic(value(encoded, TOPIC)).unwrap_or_default();
            let field = value(encoded, FIELD);
            metrics
                .iter()
                .any(|metric| metric.is_derived_from(source, field))
        };
        let own_matchers = [
            LabelMatcher::equals(KIND, kind::NUMBER),
            LabelMatcher::of_series(&is_needed),
        ];

        let topics = Vec::from_iter(Pattern::new(ALL_SAMPLES));
        let selected = self.select_in(
            &topics,
            &[topic_matchers, own_matchers].concat(),
            select_range(request),
        )?;
        if selected.is_empty() {
            return Ok(());
        }
        let details_by_topic = self.topic_details(&topics, &topic_matchers, &metrics, request)?;
        let no_details = TopicDetails::default();
        let versions = Rc::from([(i64::MIN, ContainerInfo::default())]);

        for series in &selected {
            let topic = series.labels.get(TOPIC);
            let field = series.labels.get(FIELD);
            let (host, source) = parse_topic(topic).unwrap_or_default();
            let details = details_by_topic.get(topic).unwrap_or(&no_details);
            for metric in metrics
                .iter()
                .filter(|metric| metric.is_derived_from(source, field))
            {
                let labels = labels(metric, host, field, details);
                if !request
                    .matchers
                    .iter()
                    .all(|matcher| matcher.matches(&labels))
                {
                    continue;
                }

                self.charge(
                    size_of::<SeriesView>() + labels.encoded().len() + series.memory_bytes(),
                )?;
                let view = FieldView {
                    value: metric.value_source,
                    periods: vec![LabelPeriod::ALWAYS],
                    versions: Rc::clone(&versions),
                    lookback_ms: if metric.is_root_container() {
                        LOOKBACK_MS
                    } else {
                        lookback_ms(details.interval_ms)
                    },
                };
                views.push(SeriesView {
                    labels,
                    source: ViewSource::Stored(series.clone(), Some(Box::new(view))),
                });
            }
        }
        Ok(())
    }

    /// Reads the last values of the fields that the series of `metrics` need besides their own.
    fn topic_details(
        &self,
        topics: &[Pattern],
        topic_matchers: &[LabelMatcher<'_>],
        metrics: &[&HostMetric],
        request: &SelectRequest<'_>,
    ) -> Result<HashMap<String, TopicDetails>, StoreError> {
        let is_detail = |name: &str| {
            let mut text_labels = metrics.iter().flat_map(|metric| metric.text_labels);
            name == INTERVAL_FIELD || text_labels.any(|(_, field)| *field == name)
        };
        let matchers = [
            topic_matchers,
            &[LabelMatcher::satisfies(FIELD, "", &is_detail)],
        ]
        .concat();
        let range = SelectRange {
            times: request.range.clone(),
            is_last_only: true,
        };

        let mut details_by_topic = HashMap::<_, TopicDetails>::default();
        for series in self.select_in(topics, &matchers, range)? {
            let last = series.last(&request.range)?;
            let Some(&number) = last.values.last() else {
                continue;
            };

            let details = details_by_topic
                .entry(series.labels.get(TOPIC).to_owned())
                .or_default();
            let field = series.labels.get(FIELD);
            if field == INTERVAL_FIELD {
                details.interval_ms = Some(number as i64);
            } else if let Ok(text) = serde_json::from_slice::<String>(last.object(number)) {
                let text = shorten(&text, LABEL_CHARS_MAX, |_| 1).into_owned();
                self.charge(size_of::<TopicDetails>() + text.len())?;
                details.texts.insert(field.to_owned(), text);
            }
        }
        Ok(details_by_topic)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_matcher_that_names_a_host_narrows_the_topics() {
        for (matcher, expected) in [
            (Matcher::equals("instance", "web1"), "metrics/docker/web1/"),
            (Matcher::equals("host", "web1"), "metrics/docker/web1/"),
            (Matcher::equals("host", ""), "metrics/docker/"),
            (Matcher::is_present("instance"), "metrics/docker/"),
            (Matcher::equals("job", "node"), "metrics/docker/"),
        ] {
            assert_eq!(topic_prefix(&[matcher]), expected);
        }
    }
}
