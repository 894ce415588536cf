//! `aklight retention`: shows the disk use, and changes how long the cluster keeps data.

use std::time::Duration;

use aklight_app::format::format_duration_in_words;
use aklight_cli_support::http::AdminArgs;
use aklight_cli_support::output::Output;
use aklight_protocol::api::{FieldChange, RetentionSetting, SettingKind};
use bytesize::ByteSize;
use clap::{ArgGroup, Args, Subcommand};
use serde_json::json;

use crate::confirmation::ConfirmationArgs;
use crate::stream::{parse_duration, parse_size};

#[derive(Debug, Args)]
pub struct RetentionArgs {
    #[command(subcommand)]
    command: RetentionCommand,
}

#[derive(Debug, Subcommand)]
enum RetentionCommand {
    /// Show the limits, the disk use, and how many days of metrics fit; `stream list` has the limits of each stream
    Show(AdminArgs),
    /// Change limits at all brokers; the value 'default' restores that of a broker's flag
    Set(Box<SetArgs>),
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true).args(["metrics", "metrics_size", "records", "records_size"]))]
struct SetArgs {
    /// How long the history of metrics is kept, as in 90d
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    metrics: Option<FieldChange<u64>>,
    /// The maximum size of that history at each broker, as in 20GiB
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    metrics_size: Option<FieldChange<u64>>,
    /// How long records are kept, unless their stream has its own retention
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    records: Option<FieldChange<u64>>,
    /// The maximum size of each partition of those streams
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    records_size: Option<FieldChange<u64>>,
    #[command(flatten)]
    confirmation: ConfirmationArgs,
    #[command(flatten)]
    common: AdminArgs,
}

pub async fn run(args: &RetentionArgs) -> anyhow::Result<()> {
    match &args.command {
        RetentionCommand::Show(args) => show(args).await,
        RetentionCommand::Set(args) => set(args).await,
    }
}

async fn set(args: &SetArgs) -> anyhow::Result<()> {
    let stored = super::fetch(&args.common, SettingKind::Retention)
        .await?
        .pop();
    let (revision, mut retention) = match stored {
        Some(setting) => (
            setting.revision,
            serde_json::from_value::<RetentionSetting>(setting.value)?,
        ),
        None => (0, RetentionSetting::default()),
    };

    let changes = [
        (args.metrics, &mut retention.series_ms),
        (args.metrics_size, &mut retention.series_bytes),
        (args.records, &mut retention.log_ms),
        (args.records_size, &mut retention.log_bytes),
    ];
    for (change, limit) in changes {
        change.unwrap_or_default().apply(limit);
    }

    args.confirmation
        .ask(async { Ok("Data beyond the new limits will be deleted. Continue?".to_owned()) })
        .await?;
    args.common
        .http
        .any_broker()
        .call(|admin| {
            admin.put_setting(
                SettingKind::Retention,
                RetentionSetting::NAME,
                &retention,
                Some(revision),
            )
        })
        .await?;
    args.common.output.done("The retention is changed.")
}

async fn show(args: &AdminArgs) -> anyhow::Result<()> {
    let view = args
        .http
        .any_broker()
        .query(|admin| admin.storage())
        .await?;
    let age = |ms: Option<u64>| ms.map(|ms| format_duration_in_words(Duration::from_millis(ms)));
    let size = |bytes: Option<u64>| bytes.map(|bytes| ByteSize(bytes).to_string());
    let rows = [
        ("metrics", age(view.retention.series_ms), "unlimited"),
        (
            "metrics-size",
            size(view.retention.series_bytes),
            "unlimited",
        ),
        ("records", age(view.retention.log_ms), "unlimited"),
        ("records-size", size(view.retention.log_bytes), "unlimited"),
        ("metrics on disk", size(Some(view.series_bytes)), ""),
        ("records on disk", size(Some(view.log_bytes)), ""),
        ("free space", size(Some(view.free_bytes)), ""),
        (
            "metrics per day",
            size(view.series_bytes_per_day),
            "not known yet",
        ),
        (
            "days that fit",
            view.days_that_fit.map(|days| days.to_string()),
            "not known yet",
        ),
    ];
    let rows = rows.map(|(name, value, absent)| {
        vec![name.to_owned(), value.unwrap_or_else(|| absent.to_owned())]
    });
    Ok(Output::new(&args.output).table(&["PROPERTY", "VALUE"], &rows, &json!(view))?)
}
