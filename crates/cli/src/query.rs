//! `aklight query`: evaluates a PromQL expression.

use std::time::Duration;

use aklight_cli_support::http::AdminArgs;
use aklight_cli_support::merge_reader::parse_time;
use aklight_cli_support::output::{Output, elements, format_local_time, printable, printable_str};
use aklight_common::clock::{Clock as _, SystemClock};
use clap::Args;
use serde_json::Value;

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

/// Returns the query string of a URL.
pub fn encode(pairs: &[(&str, &str)]) -> String {
    form_urlencoded::Serializer::new(String::new())
        .extend_pairs(pairs)
        .finish()
}

pub async fn run(args: &QueryArgs) -> anyhow::Result<()> {
    let seconds = |ms: u64| (ms as f64 / 1000.0).to_string();
    let query = ("query", args.expr.as_str());
    let step = args.step.as_secs_f64().to_string();
    let path = match (args.from, args.to) {
        (None, None) => format!("query?{}", encode(&[query])),
        (None, Some(to)) => format!("query?{}", encode(&[query, ("time", &seconds(to))])),
        (Some(from), to) => {
            let end = seconds(to.unwrap_or_else(|| SystemClock::new().wall_ms()));
            format!(
                "query_range?{}",
                encode(&[
                    query,
                    ("start", &seconds(from)),
                    ("end", &end),
                    ("step", &step)
                ])
            )
        }
    };

    let response = args
        .common
        .http
        .any_broker()
        .get(&format!("/api/v1/{path}"))
        .await?;
    for note in ["warnings", "infos"]
        .iter()
        .flat_map(|name| elements(&response[name]))
    {
        anstream::eprintln!("{}", printable_str(note));
    }

    let (data, result) = (&response["data"], &response["data"]["result"]);
    let row = |series: &str, point: &Value| {
        let time = point[0].as_f64().and_then(|it| {
            format_local_time(
                Duration::try_from_secs_f64(it)
                    .ok()?
                    .as_millis()
                    .try_into()
                    .ok()?,
            )
        });
        let value = point[1]
            .as_str()
            .map_or_else(|| point[1].to_string(), str::to_owned);
        vec![
            printable(series.as_bytes()),
            time.unwrap_or_default(),
            printable(value.as_bytes()),
        ]
    };

    let rows_of = |series: &Value| {
        let single = ["value", "histogram"]
            .iter()
            .filter_map(|name| series.get(name));
        let points = single.chain(
            ["values", "histograms"]
                .iter()
                .flat_map(|name| elements(&series[name])),
        );
        let name = format_series(&series["metric"]);
        points.map(|point| row(&name, point)).collect::<Vec<_>>()
    };
    let rows: Vec<_> = match data["resultType"].as_str() {
        Some("scalar" | "string") => vec![row("", result)],
        _ => elements(result).iter().flat_map(rows_of).collect(),
    };
    Ok(Output::new(&args.common.output).table(&["SERIES", "TIME", "VALUE"], &rows, data)?)
}

fn format_series(labels: &Value) -> String {
    let others = labels
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(name, _)| *name != "__name__");
    let others: Vec<_> = others
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    format!(
        "{}{{{}}}",
        labels["__name__"].as_str().unwrap_or_default(),
        others.join(", ")
    )
}
