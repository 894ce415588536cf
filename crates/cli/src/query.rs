//! `aklight query`: evaluates a PromQL expression.

use std::collections::BTreeMap;
use std::time::Duration;

use aklight_app::format::{compact, format_decimal, format_value};
use aklight_cli_support::http::AdminArgs;
use aklight_cli_support::merge_reader::parse_time;
use aklight_cli_support::output::{Format, Output, format_local_time, printable};
use aklight_common::clock::{Clock as _, SystemClock};
use aklight_common::labels::NAME;
use aklight_protocol::api::QueryResult;
use bytesize::ByteSize;
use clap::Args;
use serde_json::{Value, json};

type SeriesLabels = BTreeMap<String, String>;

const EXAMPLES: &str = "\
Examples:
  aklight query 'topk(5, aklight_cpu_percent)'
  aklight query 'sum(rate(http_requests_total[5m]))' --from 2h --step 10m";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct QueryArgs {
    /// The PromQL expression
    expr: String,
    /// Evaluate at every step from a time (2026-12-17T22:00, 22:00), or from this long ago (2h)
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    from: Option<u64>,
    /// The time of the only or the last evaluation [default: now]
    #[arg(long, visible_alias = "at", value_name = "TIME", value_parser = parse_time)]
    to: Option<u64>,
    /// The time between evaluations
    #[arg(long, default_value = "1m", requires = "from", value_name = "DURATION", value_parser = humantime::parse_duration)]
    step: Duration,
    #[command(flatten)]
    common: AdminArgs,
}

pub async fn run(args: &QueryArgs) -> anyhow::Result<()> {
    let mut http = args.common.http.any_broker();
    let response = match args.from {
        None => http.query(|admin| admin.query(&args.expr, args.to)).await?,
        Some(from) => {
            let to = args.to.unwrap_or_else(|| SystemClock::new().wall_ms());
            http.query(|admin| admin.query_range(&args.expr, from..=to, args.step))
                .await?
        }
    };
    for note in response.warnings.iter().chain(&response.infos) {
        anstream::eprintln!("{}", printable(note));
    }

    let table = ResultTable::new(&response.data);
    let mut output = Output::new(&args.common.output);
    output.table(&table.header, &table.rows, &json!(response.data))?;
    if output.format() == Format::Table && !table.shared_labels.is_empty() {
        let labels = printable(format_series(&table.shared_labels));
        output.line(&format!("All series have {labels}"))?;
    }
    Ok(())
}

/// A result for reading. The value comes before the labels, which can be longer than a line.
struct ResultTable {
    header: Vec<&'static str>,
    rows: Vec<Vec<String>>,
    /// The labels that the rows omit, because they do not tell the series apart.
    shared_labels: SeriesLabels,
}

impl ResultTable {
    fn new(result: &QueryResult) -> Self {
        let all_series = match result {
            QueryResult::Vector(all_series) | QueryResult::Matrix(all_series) => all_series,
            QueryResult::Scalar((_, value)) | QueryResult::String((_, value)) => {
                return Self {
                    header: vec!["VALUE"],
                    rows: vec![vec![printable(value_text(value))]],
                    shared_labels: SeriesLabels::new(),
                };
            }
        };

        let has_times = matches!(result, QueryResult::Matrix(_));
        let all_labels: Vec<_> = all_series.iter().map(|series| &series.metric).collect();
        let shared_labels = shared_labels(&all_labels);

        let mut rows = Vec::new();
        for series in all_series {
            let metric = series.metric.get(NAME).map_or("", String::as_str);
            let mut own_labels = series.metric.clone();
            own_labels.retain(|label, _| !shared_labels.contains_key(label));
            let name = printable(format_series(&own_labels));

            for (seconds, value) in series.points() {
                let mut row = Vec::new();
                if has_times {
                    row.push(
                        seconds
                            .as_f64()
                            .and_then(format_seconds)
                            .unwrap_or_default(),
                    );
                }
                row.push(printable(format_sample(&value_text(value), metric)));
                row.push(name.clone());
                rows.push(row);
            }
        }

        let header = if has_times {
            vec!["TIME", "VALUE", "SERIES"]
        } else {
            vec!["VALUE", "SERIES"]
        };
        Self {
            header,
            rows,
            shared_labels,
        }
    }
}

/// Returns the labels that all series have with the same value. A single series shares none.
fn shared_labels(all_labels: &[&SeriesLabels]) -> SeriesLabels {
    let [first, _, ..] = all_labels else {
        return SeriesLabels::new();
    };
    let mut shared = SeriesLabels::clone(first);
    shared.retain(|label, value| {
        all_labels
            .iter()
            .all(|labels| labels.get(label) == Some(&*value))
    });
    shared
}

fn value_text(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

/// Rounds a value, and shows bytes and percentages with their unit, which is the end of the name `metric`.
fn format_sample(text: &str, metric: &str) -> String {
    let number = match text.parse::<f64>() {
        Ok(number) if number.is_finite() => number,
        _ => return text.to_owned(),
    };

    let name = metric.strip_suffix("_total").unwrap_or(metric);
    if name.ends_with("_bytes") && number >= 0.0 {
        ByteSize(number as u64).display().iec().to_string()
    } else if name.ends_with("_percent") {
        format_value(number, "percent")
    } else if number.abs() >= 1.0 {
        format_decimal(number)
    } else {
        // Two decimals would turn a small rate into 0.
        compact::si_prefixed(number)
    }
}

fn format_seconds(unix_seconds: f64) -> Option<String> {
    let time = Duration::try_from_secs_f64(unix_seconds).ok()?;
    format_local_time(time.as_millis().try_into().ok()?)
}

fn format_series(labels: &SeriesLabels) -> String {
    let name = labels.get(NAME).map_or("", String::as_str);
    let others: Vec<_> = labels
        .iter()
        .filter(|(label, _)| *label != NAME)
        .map(|(label, value)| format!("{label}={}", json!(value)))
        .collect();
    format!("{name}{{{}}}", others.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_rounded_and_have_the_unit_of_their_metric() {
        let cases = [
            ("64382566", "container_memory_usage_bytes", "61.4 MiB"),
            ("12.345", "aklight_cpu_percent", "12.3 %"),
            ("247.342519685", "", "247.34"),
            ("1234500", "requests_total", "1234500"),
            ("0.001234", "", "0.00123"),
            ("0", "up", "0"),
            ("+Inf", "limit_bytes", "+Inf"),
        ];
        for (text, metric, expected) in cases {
            assert_eq!(format_sample(text, metric), expected);
        }
    }

    #[test]
    fn a_row_has_the_value_and_then_the_labels_that_differ() {
        let series =
            |name| json!({ "metric": { NAME: "up", "job": "a", "name": name }, "value": [1, "1"] });
        let result = json!({ "resultType": "vector", "result": [series("db"), series("web")] });
        let table = ResultTable::new(&serde_json::from_value(result).expect("a result"));

        assert_eq!(
            table.rows,
            [["1", r#"{name="db"}"#], ["1", r#"{name="web"}"#]]
        );
        assert_eq!(format_series(&table.shared_labels), r#"up{job="a"}"#);
    }
}
