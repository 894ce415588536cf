//! `aklight query`: evaluates a PromQL expression.

use std::collections::BTreeMap;
use std::time::Duration;

use aklight_cli_support::http::AdminArgs;
use aklight_cli_support::merge_reader::parse_time;
use aklight_cli_support::output::{Output, format_local_time, printable};
use aklight_common::clock::{Clock as _, SystemClock};
use aklight_common::labels::NAME;
use aklight_protocol::api::{QueryPoint, QueryResult};
use clap::Args;
use serde_json::json;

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

    let mut rows = Vec::new();
    match &response.data {
        QueryResult::Scalar(point) | QueryResult::String(point) => rows.push(row("", point)),
        QueryResult::Vector(all_series) | QueryResult::Matrix(all_series) => {
            for series in all_series {
                let name = format_series(&series.metric);
                rows.extend(series.points().map(|point| row(&name, point)));
            }
        }
    }
    let header = ["SERIES", "TIME", "VALUE"];
    Ok(Output::new(&args.common.output).table(&header, &rows, &json!(response.data))?)
}

fn row(series: &str, point: &QueryPoint) -> Vec<String> {
    let (seconds, value) = point;
    let time = seconds.as_f64().and_then(format_seconds);
    let value = value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned);
    vec![
        printable(series),
        time.unwrap_or_default(),
        printable(value),
    ]
}

fn format_seconds(unix_seconds: f64) -> Option<String> {
    let time = Duration::try_from_secs_f64(unix_seconds).ok()?;
    format_local_time(time.as_millis().try_into().ok()?)
}

fn format_series(labels: &BTreeMap<String, String>) -> String {
    let name = labels.get(NAME).map_or("", String::as_str);
    let others: Vec<_> = labels
        .iter()
        .filter(|(label, _)| *label != NAME)
        .map(|(label, value)| format!("{label}={}", json!(value)))
        .collect();
    format!("{name}{{{}}}", others.join(", "))
}
