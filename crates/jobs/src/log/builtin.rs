//! The tables that exist without being defined: metrics, events and alerts. docs/reference/monitoring.md describes their records.

use std::sync::Arc;

use aklight_common::metrics::Metric;
use aklight_common::series;
use aklight_common::{Pattern, Topic};
use anyhow::Result;
use datafusion::arrow::datatypes::{DataType, Field, Schema, TimeUnit};
use serde_json::{Map, Value};

use super::snapshot::LogSnapshot;
use super::split::flatten_series_sample;
use super::table::{PayloadFormat, TopicTable};

/// The name of the SQL schema that holds the tables of metrics, as in `metrics.cpu`.
pub const METRICS: &str = "metrics";

/// The built-in tables that do not belong to one [`Metric`]. Each has a name, a topic pattern and its extra columns.
const OTHER_TABLES: [(&str, &str, &str); 4] = [
    ("metrics.all", "metrics/#", ""),
    (
        "metrics.filesystems",
        "metrics/docker/+/disk/fs/+",
        "mount type bytes limit_bytes fs_used_percent fs_inodes_percent fs_read_only",
    ),
    (
        "events",
        "events/docker/+/+",
        "event image restarts exit_code oom_killed failed health last_output",
    ),
    (
        "alerts",
        "alerts/#",
        "rule state severity text since consumer acknowledged_by",
    ),
];

/// The names of the built-in columns that hold text. The others hold numbers or timestamps.
const TEXT_COLUMNS: &str = "topic producer container unit mount type event image health last_output rule state \
    severity text consumer acknowledged_by engine_error";

/// A built-in column holds integers if its name ends with one of these suffixes.
const INTEGER_SUFFIXES: &str =
    "bytes _us errors dropped limit restarts exit_code oom_killed failed containers refused";

/// Returns the name of each built-in table, and a description of the topics that it reads.
pub fn names() -> impl Iterator<Item = (String, String)> {
    let metrics = Metric::CONTAINER_METRICS
        .into_iter()
        .chain([Metric::Cost])
        .map(Metric::name);
    let metrics = metrics.map(|name| {
        (
            format!("{METRICS}.{name}"),
            format!("metrics/docker/…/{name}"),
        )
    });
    let series = (format!("{METRICS}.series"), format!("{}#", series::PREFIX));
    metrics
        .chain([series])
        .chain(OTHER_TABLES.map(|(name, topics, _)| (name.to_owned(), topics.to_owned())))
}

/// Returns the built-in table with this name, if there is one. Users' own samples have tables too: for example,
/// `metrics.shop` reads the topics below `metrics/shop`.
pub async fn table(name: &str, snapshot: &Arc<LogSnapshot>) -> Result<Option<TopicTable>> {
    let level = name
        .strip_prefix(METRICS)
        .and_then(|rest| rest.strip_prefix('.'));
    let (patterns, extra): (_, Vec<_>) = if let Some(metric) = level.and_then(Metric::from_name) {
        let host_pattern = format!("metrics/docker/+/{}", metric.name());
        let container_pattern = format!("metrics/docker/+/+/{}", metric.name());
        (
            vec![host_pattern, container_pattern],
            fields_of(metric).map(column).collect(),
        )
    } else if let Some((_, topics, columns)) =
        OTHER_TABLES.iter().find(|(other, ..)| *other == name)
    {
        (
            vec![(*topics).to_owned()],
            columns.split_whitespace().map(column).collect(),
        )
    } else if let Some(level) = level {
        let pattern = format!("metrics/{level}/#");
        let newest = snapshot
            .last_rows(&Pattern::new(&pattern)?, 0..=u64::MAX)
            .await?;
        if newest.is_empty() {
            return Ok(None);
        }

        (
            vec![pattern],
            newest
                .iter()
                .flat_map(|(topic, payload)| infer_columns(topic, payload))
                .collect(),
        )
    } else {
        return Ok(None);
    };

    let mut columns = Vec::from(["time", "producer", "container", "value", "unit"].map(column));
    for column in extra.into_iter().chain([column("topic")]) {
        if columns
            .iter()
            .all(|existing| existing.name() != column.name())
        {
            columns.push(column);
        }
    }

    Ok(Some(TopicTable {
        patterns: patterns
            .iter()
            .map(|it| Pattern::new(it))
            .collect::<Result<_, _>>()?,
        encoding: PayloadFormat::Samples,
        schema: Arc::new(Schema::new(columns)),
        snapshot: snapshot.clone(),
        only_new: false,
        skips_invalid: false,
    }))
}

/// Returns the fields of a metric's samples. [`Metric::descriptor`] lists only the fields that alert rules can compare,
/// so the others are added here.
fn fields_of(metric: Metric) -> impl Iterator<Item = &'static str> {
    let extra_fields = match metric {
        Metric::State => "state health exit_code oom_killed failed",
        Metric::Cost => "bytes containers dropped refused engine_error engine_lost",
        _ => "",
    };
    metric
        .descriptor()
        .fields
        .iter()
        .copied()
        .chain(extra_fields.split_whitespace())
}

fn column(name: &str) -> Field {
    let kind = match name {
        "time" | "since" => DataType::Timestamp(TimeUnit::Millisecond, Some("+00:00".into())),
        _ if TEXT_COLUMNS.split_whitespace().any(|text| text == name) => DataType::Utf8,
        _ if INTEGER_SUFFIXES
            .split_whitespace()
            .any(|suffix| name.ends_with(suffix)) =>
        {
            DataType::Int64
        }
        _ => DataType::Float64,
    };
    Field::new(name, kind, true)
}

/// Returns a column for each number, string or boolean in a user's sample, and for each label of a time series.
fn infer_columns(topic: &Topic, payload: &[u8]) -> impl Iterator<Item = Field> + use<> {
    let fields: Map<String, Value> = match series::parts(topic.as_str()) {
        Some(_) => flatten_series_sample(payload),
        None => serde_json::from_slice(payload).unwrap_or_default(),
    };
    fields
        .into_iter()
        .filter(|(name, _)| name != "ts" && name != "topic")
        .filter_map(|(name, value)| {
            let kind = match value {
                Value::Number(_) => DataType::Float64,
                Value::String(_) => DataType::Utf8,
                Value::Bool(_) => DataType::Boolean,
                _ => return None,
            };
            Some(Field::new(name, kind, true))
        })
}
