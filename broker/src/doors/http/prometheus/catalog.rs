//! Finds the series that a selector matches, from the names of topics and their newest records.
//!
//! | series | topics |
//! |---|---|
//! | those of OTLP, remote write, scraping and StatsD | `metrics/series/…` |
//! | `container_…` and `aklight_container_…`, with the labels of both schemes (`families`) | `metrics/docker/…`, `info/docker/…` |
//! | `aklight_value{topic="…"}`: the field `value` of machines and of the user's own numbers | the other topics below `metrics/` |
//! | `ALERTS{alertname, alertstate, severity, topic}` | `alerts/…` |

use std::collections::{BTreeMap, HashSet};
use std::rc::Rc;

use aklight_common::metrics::{VALUE, field, is_unix_ms, number};
use aklight_common::record::Record;
use aklight_common::series::{self, Description, Kind};
use aklight_promql::{Error, Labels, Matcher, NAME, Sample};
use aklight_store::Access;
use aklight_store::reading::Newest;
use serde_json::Value;

use super::{Deadline, of_store};
use crate::config::MetricNames::{Cadvisor, Otel};
use crate::doors::http::families::{self, INFO, ROWS, Reading, Row, Seen, container_of, readable};
use crate::doors::http::ingest::Backfill;

const OWN: &str = "aklight_value";
pub(super) const ALERTS: &str = "ALERTS";

/// The states of an alert that have a series.
const STATES: [&str; 2] = ["firing", "pending"];

/// The value of the label `job` in all series of containers. Their label `instance` names the producer.
const CONTAINERS_JOB: &str = "containers";

/// The measuring intervals that are assumed if a record has no field `interval_ms`. The first is for samples, and the
/// second for `info` records. Source: MONITORING.md.
const INTERVAL_MS: f64 = 1_000.0;
const INFO_INTERVAL_MS: f64 = 60_000.0;

/// A query assumes that the clocks of a sender and of the broker differ by at most this much.
pub(super) const SKEW_MS_MAX: i64 = 86_400_000;

/// `BYTES_MAX` limits the memory of the labels that one selector finds. It is enough for 100,000 series with ten labels
/// each. `LABEL_BYTES` is the memory that a label takes besides its text.
pub(super) const BYTES_MAX: usize = 160 << 20;
const LABEL_BYTES: usize = 96;

/// Which series are wanted.
#[derive(Clone, Copy)]
pub(super) struct Wanted<'a> {
    pub(super) matchers: &'a [Matcher],
    /// Series without a sample since this time may be left out.
    pub(super) from_ms: i64,
    /// Whether one series of each name is enough.
    pub(super) is_one_per_name: bool,
    pub(super) deadline: Deadline<'a>,
}

/// A series that matches a selector, with the topic that stores its samples.
pub(super) struct Found {
    pub(super) labels: Labels,
    pub(super) kind: Kind,
    pub(super) unit: String,
    pub(super) topic: String,
    pub(super) origin: Origin,
    /// The sample in the newest record, if that has one.
    pub(super) newest: Option<Sample>,
    /// When the newest record was received.
    pub(super) received_ms: i64,
    pub(super) interval_ms: i64,
    pub(super) backfill: Option<Backfill>,
}

/// How a record becomes a sample.
#[derive(Clone)]
pub(super) enum Origin {
    /// The sample is the record's field `value`.
    Plain,
    /// The sample is computed as the `Row` describes. The second field is the container's newest `info` record.
    Container(&'static Row, Rc<Value>),
    /// The field names a state, such as `firing`. The sample is 1 if the alert is in that state. Otherwise the sample
    /// marks the end of the series.
    Alert(&'static str),
}

pub(super) struct Catalog<'a> {
    store: &'a Access,
    wanted: Wanted<'a>,
    found: Vec<Found>,
    bytes: usize,
}

impl Origin {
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
            Self::Container(row, info) => row.value(&Seen { payload, time_us, info }),
            Self::Alert(state) => {
                (field(payload, "state")?.trim_matches('"') == *state).then_some(1.0)
            }
        };
        Some(value.map_or(Sample::end(ms), |value| Sample::new(ms, value)))
    }

    /// Returns the divisor that converts a record's field `value` into a sample. Returns `None` if the samples are not
    /// taken from that field.
    pub(super) fn divisor(&self) -> Option<f64> {
        match self {
            Self::Plain => Some(1.0),
            Self::Container(Row { reading: Reading::Field(VALUE, divisor), .. }, _) => {
                Some(*divisor)
            }
            _ => None,
        }
    }
}

impl Found {
    fn name(&self) -> &str {
        self.labels.get(NAME).map_or("", String::as_str)
    }

    /// Returns the name of the metric. For a histogram or a summary, the suffix `_bucket`, `_sum` or `_count` is
    /// removed.
    pub(super) fn family(&self) -> &str {
        let endings = ["_bucket", "_sum", "_count"].into_iter();
        let mut endings = endings.filter(|_| matches!(self.kind, Kind::Histogram | Kind::Summary));
        endings.find_map(|ending| self.name().strip_suffix(ending)).unwrap_or(self.name())
    }

    pub(super) fn help(&self) -> &'static str {
        if let Origin::Container(row, _) = self.origin { row.help } else { "" }
    }

    /// Whether the series is a counter. Remote write does not send the type, so the metric's name decides in that case.
    pub(super) fn is_counter(&self) -> bool {
        let is_named =
            ["_total", "_bucket", "_sum", "_count"].iter().any(|it| self.name().ends_with(it));
        self.kind == Kind::Counter || (is_named && self.kind != Kind::Gauge)
    }
}

impl<'a> Catalog<'a> {
    pub(super) fn find(store: &'a Access, wanted: Wanted<'a>) -> Result<Vec<Found>, Error> {
        let mut catalog = Self { store, wanted, found: Vec::new(), bytes: 0 };
        catalog.series()?;
        catalog.containers()?;
        catalog.own()?;
        catalog.alerts()?;
        Ok(catalog.found)
    }

    fn accepts(&self, label: &str, value: &str) -> bool {
        self.wanted.matchers.iter().all(|it| it.name != label || it.accepts(value))
    }

    fn only_value(&self, label: &str) -> Option<&'a str> {
        self.wanted.matchers.iter().filter(|it| it.name == label).find_map(Matcher::only_value)
    }

    /// Returns the topics of a pattern that the caller may read. An empty result is not an error.
    fn topics(&self, pattern: &str) -> Result<Vec<Newest>, Error> {
        let rights = self.store.caller().rights().map_err(of_store)?;
        let topics = readable(&rights, pattern).map(|pattern| self.store.newest(&[pattern]));
        Ok(topics.transpose().map_err(of_store)?.unwrap_or_default())
    }

    fn recent_topics(&self, pattern: &str) -> Result<Vec<Newest>, Error> {
        let mut topics = self.topics(pattern)?;
        topics.retain(|it| (it.time_us / 1000).cast_signed() + SKEW_MS_MAX >= self.wanted.from_ms);
        Ok(topics)
    }

    /// Calls `look` with the newest record of each topic.
    fn read(
        &mut self,
        topics: &[Newest],
        mut look: impl FnMut(&mut Self, &Record<'_>),
    ) -> Result<(), Error> {
        let store = self.store;
        let mut look = |_, _, record: &Record<'_>| {
            if self.check().is_ok() {
                look(self, record);
            }
        };
        store.show(topics, &mut look).map_err(of_store)?;
        self.check()
    }

    fn check(&self) -> Result<(), Error> {
        check_size(self.bytes)?;
        self.wanted.deadline.check()
    }

    /// Keeps a series if it is wanted. `record` is the newest of its topic.
    fn add(&mut self, description: Description, origin: Origin, record: &Record<'_>) {
        let Description { metric, r#type: kind, unit, mut labels } = description;
        let (newest, received_ms) = (origin.sample(record), (record.time_us / 1000).cast_signed());
        let backfill = Backfill::of(record.payload);
        let last_ms = newest.map_or(received_ms, |newest| newest.ms.max(received_ms));
        let last_ms = backfill.map_or(last_ms, |fill| fill.max_ms.max(last_ms));
        if last_ms < self.wanted.from_ms && !matches!(origin, Origin::Alert(_)) {
            return;
        }
        labels.insert(NAME.to_owned(), metric);
        labels.retain(|_, value| !value.is_empty());
        if !self.wanted.matchers.iter().all(|matcher| matcher.matches(&labels)) {
            return;
        }
        self.bytes += unit.len() + labels_bytes(&labels);
        let usual_ms =
            if record.topic.starts_with("info/") { INFO_INTERVAL_MS } else { INTERVAL_MS };
        self.found.push(Found {
            labels,
            kind,
            unit,
            topic: record.topic.to_owned(),
            newest,
            origin,
            received_ms,
            backfill,
            interval_ms: number(record.payload, "interval_ms").unwrap_or(usual_ms).clamp(1.0, 1e9)
                as i64,
        });
    }

    fn series(&mut self) -> Result<(), Error> {
        let pattern =
            series::pattern(["job", "instance", NAME].map(|label| self.only_value(label)));
        let (topics, mut names) = (self.recent_topics(&pattern)?, HashSet::new());
        let may_match = |it: &&Newest| {
            series::plain_name(&it.topic).is_none_or(|name| {
                self.check().is_ok()
                    && self.accepts(NAME, name)
                    && (!self.wanted.is_one_per_name || names.insert(name.to_owned()))
            })
        };
        let topics: Vec<_> = topics.iter().filter(may_match).cloned().collect();
        self.read(&topics, |catalog, record| {
            if let Some(description) = Description::of(record.topic, record.payload) {
                catalog.add(description, Origin::Plain, record);
            }
        })
    }

    fn containers(&mut self) -> Result<(), Error> {
        let rows: Vec<&'static Row> =
            ROWS.iter().filter(|row| self.accepts(NAME, row.name)).collect();
        if rows.is_empty() || !self.accepts("job", CONTAINERS_JOB) {
            return Ok(());
        }
        let (mut topics, mut infos) = (self.recent_topics("info/docker/+/+")?, BTreeMap::new());
        self.read(&topics, |catalog, record| {
            let info = families::parse(record.payload, &mut catalog.bytes);
            infos.extend(container_of(record.topic).map(|(name, _)| (name, Rc::new(info))));
        })?;
        for source in
            rows.iter().map(|row| row.source).filter(|it| *it != INFO).collect::<HashSet<_>>()
        {
            topics.append(&mut self.recent_topics(&format!("metrics/docker/+/+/{source}"))?);
        }
        self.read(&topics, |catalog, record| {
            let Some((name, source)) = container_of(record.topic) else { return };
            let info = infos.get(&name).cloned().unwrap_or_default();
            for row in rows.iter().filter(|row| row.source == source) {
                let own =
                    [("job", CONTAINERS_JOB), ("instance", &name.0)].into_iter().chain(row.label);
                let of_schemes =
                    [Otel, Cadvisor].into_iter().flat_map(|it| families::labels(it, &name, &info));
                let labels =
                    of_schemes.map(|(label, value)| (label.to_owned(), value)).chain(owned(own));
                let kind = if row.is_counter() { Kind::Counter } else { Kind::Gauge };
                catalog.add(
                    described(row.name, kind, labels),
                    Origin::Container(row, info.clone()),
                    record,
                );
            }
        })
    }

    fn own(&mut self) -> Result<(), Error> {
        if !self.accepts(NAME, OWN) {
            return Ok(());
        }
        let mut topics = self.recent_topics("metrics/#")?;
        let is_of_container =
            |topic: &str| topic.starts_with("metrics/docker/") && topic.split('/').count() == 5;
        topics.retain(|it| !it.topic.starts_with(series::PREFIX) && !is_of_container(&it.topic));
        self.read(&topics, |catalog, record| {
            catalog.add(
                described(OWN, Kind::Gauge, owned([("topic", record.topic)])),
                Origin::Plain,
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
            let alert = families::parse(record.payload, &mut 0);
            for state in STATES {
                let labels = alert_labels(&alert).into_iter().chain(owned([("alertstate", state)]));
                catalog.add(described(ALERTS, Kind::Gauge, labels), Origin::Alert(state), record);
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

fn described(
    name: &str,
    kind: Kind,
    labels: impl Iterator<Item = (String, String)>,
) -> Description {
    Description {
        metric: name.to_owned(),
        r#type: kind,
        unit: String::new(),
        labels: labels.collect(),
    }
}
