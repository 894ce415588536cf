//! `aklight series`: imports, counts and deletes the series of applications and exporters.

mod import;
mod remote_read;

use aklight_cli_support::http::AdminArgs;
use aklight_cli_support::output::printable;
use clap::{Args, Subcommand};
use jiff::Timestamp;
use serde::Deserialize;

use crate::confirmation::ConfirmationArgs;

#[derive(Debug, Args)]
pub struct SeriesArgs {
    #[command(subcommand)]
    command: SeriesCommand,
}

#[derive(Debug, Subcommand)]
enum SeriesCommand {
    /// Copy the history of a running Prometheus. After an interruption, the same command continues
    Import(import::ImportArgs),
    /// Show the metrics and the labels that have most series
    Cardinality(CardinalityArgs),
    /// Delete the samples of series, permanently. Samples that are sent later for the same series and times are refused
    Delete(DeleteArgs),
}

#[derive(Debug, Args)]
struct CardinalityArgs {
    /// The number of metrics, and of labels
    #[arg(long, value_name = "N", default_value_t = 10)]
    limit: usize,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Debug, Args)]
struct DeleteArgs {
    /// The series, as in 'orders_total{user="ann"}'
    selector: String,
    /// Keep the samples before this time, such as 2026-01-31T12:00:00Z
    #[arg(long, value_name = "TIME")]
    start: Option<Timestamp>,
    /// Keep the samples after this time [default: now]
    #[arg(long, value_name = "TIME")]
    end: Option<Timestamp>,
    #[command(flatten)]
    confirmation: ConfirmationArgs,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Cardinality {
    series_count_by_metric_name: Vec<NamedCount>,
    label_value_count_by_label_name: Vec<NamedCount>,
}

#[derive(Deserialize)]
struct NamedCount {
    name: String,
    value: u64,
}

pub async fn run(args: &SeriesArgs) -> anyhow::Result<()> {
    match &args.command {
        SeriesCommand::Import(args) => import::run(args).await,
        SeriesCommand::Cardinality(args) => show_cardinality(args).await,
        SeriesCommand::Delete(args) => delete(args).await,
    }
}

async fn show_cardinality(args: &CardinalityArgs) -> anyhow::Result<()> {
    let mut http = args.admin.http.any_broker();
    let response = http
        .get(&format!("/api/v1/status/tsdb?limit={}", args.limit))
        .await?;
    let data = &response["data"];
    let cardinality = Cardinality::deserialize(data)?;

    let mut text = format!(
        "{} series have had a sample within an hour.",
        data["headStats"]["numSeries"]
    );
    let tables = [
        ("SERIES  METRIC", cardinality.series_count_by_metric_name),
        ("VALUES  LABEL", cardinality.label_value_count_by_label_name),
    ];
    for (heading, rows) in tables {
        text += &format!("\n\n  {heading}");
        for NamedCount { name, value } in rows {
            text += &format!("\n{value:>8}  {}", printable(name));
        }
    }
    args.admin.output.print(data, &text)
}

async fn delete(args: &DeleteArgs) -> anyhow::Result<()> {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.append_pair("match[]", &args.selector);
    for (name, time) in [("start", args.start), ("end", args.end)] {
        if let Some(time) = time {
            query.append_pair(name, &time.to_string());
        }
    }
    let query = query.finish();

    let mut http = args.admin.http.any_broker();
    let response = http.get(&format!("/api/v1/series?{query}")).await?;
    let count = response["data"].as_array().map_or(0, Vec::len);
    anyhow::ensure!(count > 0, "no series matches {}", args.selector);

    let prompt = format!("Delete the samples of {count} series permanently?");
    args.confirmation.ask(async { Ok(prompt) }).await?;
    http.call(|admin| admin.delete_series(&query)).await?;
    args.admin
        .output
        .done(&format!("deleted the samples of {count} series"))
}
