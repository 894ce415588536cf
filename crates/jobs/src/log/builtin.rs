//! The tables that exist without being defined: metrics, events and alerts. docs/reference/monitoring.md describes
//! their records.

use std::sync::Arc;

use aklight_common::metrics::Metric;
use aklight_common::series;
use aklight_common::{Pattern, Topic};
use anyhow::Result;
use datafusion::arrow::datatypes::{DataType, Field, Schema, TimeUnit};
use serde_json::{Map, Value};

use super::snapshot::{LogSnapshot, RecordScope};
use super::split::flatten_series_sample;
use super::table::{PayloadFormat, TopicTable};

/// The name of the SQL schema that holds the tables of metrics, as in `metrics.cpu`.
pub const METRICS: &str = "metrics";

/// A built-in table that does not belong to one [`Metric`].
struct OtherTable {
    name: &'static str,
    pattern: &'static str,
    /// The names of the columns that it has in addition to those of every built-in table, separated by spaces.
    columns: &'static str,
}

const OTHER_TABLES: [OtherTable; 4] = [
    OtherTable {
        name: "metrics.all",
        pattern: "metrics/#",
        columns: "",
    },
    OtherTable {
        name: "metrics.filesystems",
        pattern: "metrics/docker/+/disk/fs/+",
        columns: "mount type bytes limit_bytes fs_used_percent fs_inodes_percent fs_read_only",
    },
    OtherTable {
        name: "events",
        pattern: "history/events/docker/+/+",
        columns: "event image restarts exit_code oom_killed failed health",
    },
    OtherTable {
        name: "alerts",
        pattern: "alerts/#",
        columns: "rule state severity text since consumer acknowledged_by",
    },
];

/// The names of the built-in columns that hold text. The others hold numbers or timestamps.
const TEXT_COLUMNS: &str = "topic producer container unit mount type event image health rule state \
    severity text consumer acknowledged_by engine_error";

/// A built-in column holds integers if its name ends with one of these suffixes.
const INTEGER_SUFFIXES: &str =
    "bytes _us errors dropped limit restarts exit_code oom_killed failed containers refused";

/// Returns the name of each built-in table, and a description of the topics that it reads.
pub fn names() -> impl Iterator<Item = (String, String)> {
    let metrics = Metric::CONTAINER_METRICS
        .into_iter()
        .chain([Metric::Cost])
        .map(Metric::name)
        .map(|name| {
            (
                format!("{METRICS}.{name}"),
                format!("metrics/docker/…/{name}"),
            )
        });
    let series = (format!("{METRICS}.series"), format!("{}#", series::PREFIX));
    metrics
        .chain([series])
        .chain(OTHER_TABLES.map(|table| (table.name.to_owned(), table.pattern.to_owned())))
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
    } else if let Some(table) = OTHER_TABLES.iter().find(|table| table.name == name) {
        (
            vec![table.pattern.to_owned()],
            table.columns.split_whitespace().map(column).collect(),
        )
    } else if let Some(level) = level {
        let pattern = format!("metrics/{level}/#");
        let newest = snapshot
            .last_rows(&Pattern::new(&pattern)?, 0..=u64::MAX)
            .await?;
        if newest.is_empty() {
            return Ok(None);
        }

        let columns = newest
            .iter()
            .flat_map(|(topic, payload)| infer_columns(topic, payload))
            .collect();
        (vec![pattern], columns)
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
            .map(|pattern| Pattern::new(pattern))
            .collect::<Result<_, _>>()?,
        encoding: PayloadFormat::Samples,
        schema: Arc::new(Schema::new(columns)),
        snapshot: snapshot.clone(),
        scope: RecordScope::All,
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
        None => aklight_common::json::from_slice(payload).unwrap_or_default(),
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
