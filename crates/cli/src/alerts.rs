//! `aklight alerts`: shows, acknowledges and mutes alerts, and tests the delivery of notifications.
//!
//! The command reads the newest records under three topic prefixes, from any broker: `alerts/` (the alerts),
//! `consumers/` (the state of the consumers), and `deliveries/` (notification results). [`actions`] acknowledges and
//! mutes alerts, and [`test_notification`] sends test notifications.

mod actions;
mod test_notification;

use std::collections::BTreeSet;
use std::process::ExitCode;

use actions::{ActionArgs, MuteArgs};
use aklight_app::format::{format_time, format_value};
use aklight_cli_support::connect::{BrokerListArgs, block_on};
use aklight_cli_support::consumer_status::{
    ConsumerStatus, NO_CONSUMER_MESSAGE, fetch_consumers, format_mute,
};
use aklight_cli_support::output::{Format, Output, OutputArgs, printable_str};
use aklight_client::Message;
use aklight_common::Pattern;
use aklight_consumer::RetryArgs;
use aklight_rules::removed_hosts::RemovedHosts;
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use test_notification::SendTestArgs;

#[derive(Debug, Args)]
pub struct AlertsArgs {
    #[command(subcommand)]
    command: AlertsCommand,
}

#[derive(Debug, Subcommand)]
enum AlertsCommand {
    /// Show which consumers are running, which alerts are firing, and what is muted
    List(ListArgs),
    /// Send a test notification through every channel and show each result
    Test(Box<SendTestArgs>),
    /// Acknowledge an alert: no more reminders until it is resolved
    Ack(ActionArgs),
    /// Suppress notifications for a while; alerts that are still firing at the end are sent then
    Mute(MuteArgs),
    /// End a mute
    Unmute(ActionArgs),
    /// Show whether notifications were delivered
    Deliveries(DeliveriesArgs),
    /// Resend notifications that could not be delivered
    Retry {
        #[command(flatten)]
        retry: Box<RetryArgs>,
        #[command(flatten)]
        output: OutputArgs,
    },
}

#[derive(Debug, Args)]
struct ListArgs {
    /// Show resolved and pending alerts, too
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    brokers: BrokerListArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, Args)]
struct DeliveriesArgs {
    /// How many of the newest entries to show
    #[arg(long, default_value_t = 20)]
    last: usize,
    #[command(flatten)]
    brokers: BrokerListArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub fn run(args: &AlertsArgs) -> anyhow::Result<ExitCode> {
    match &args.command {
        AlertsCommand::List(args) => block_on(list(args))?,
        AlertsCommand::Ack(args) => actions::acknowledge(args)?,
        AlertsCommand::Mute(args) => actions::mute(args)?,
        AlertsCommand::Unmute(args) => actions::unmute(args)?,
        AlertsCommand::Test(args) => return test_notification::run(args),
        AlertsCommand::Deliveries(args) => block_on(list_deliveries(args))?,
        AlertsCommand::Retry { retry, output } => {
            let (sent, kept) = aklight_consumer::alerts_retry(retry)?;
            let text = match sent + kept {
                0 => format!("no dead letters to send in {}", retry.offsets_dir.display()),
                _ => format!("{sent} sent, {kept} kept"),
            };
            output.print(&json!({ "sent": sent, "kept": kept }), &text)?;
            return Ok(if kept == 0 {
                ExitCode::SUCCESS
            } else {
                ExitCode::FAILURE
            });
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn list(args: &ListArgs) -> anyhow::Result<()> {
    let mut client = args.brokers.connect().await?;
    let mut consumers = fetch_consumers(&mut client).await?;
    let mut messages = client.last(&Pattern::new("alerts/#")?).await?;
    let mut hosts = client.last(&Pattern::new("info/docker/+")?).await?;
    hosts.extend(client.last(&Pattern::new("metrics/docker/+/+")?).await?);
    client.quit().await?;

    let forgotten = RemovedHosts::from_records(hosts.iter());
    messages.retain(|message| !forgotten.covers(message.topic.as_str()));
    let mut alerts: Vec<Value> = messages.iter().filter_map(parse_payload).collect();
    alerts.retain(|alert| args.all || alert["state"] == "firing");
    alerts.retain(|alert| {
        !consumers
            .iter()
            .any(|it| it.forgotten && alert["consumer"] == *it.id)
    });
    consumers.retain(|consumer| !consumer.forgotten);
    alerts.sort_by_key(|alert| alert["since"].as_u64());

    let row = |alert: &Value| {
        let value = alert["value"].as_f64().unwrap_or_default();
        vec![
            printable_str(&alert["state"]),
            printable_str(&alert["severity"]),
            printable_str(&alert["rule"]),
            printable_str(&alert["topic"]),
            format_value(value, &printable_str(&alert["unit"])),
            printable_str(&alert["limit"]),
            alert["since"].as_u64().map(format_time).unwrap_or_default(),
            handling_status(alert, &consumers),
        ]
    };
    let rows: Vec<_> = alerts.iter().map(row).collect();
    let header = [
        "STATE", "SEVERITY", "RULE", "TOPIC", "VALUE", "LIMIT", "SINCE", "HANDLED",
    ];
    let mut output = Output::new(&args.output);
    if output.format() == Format::Json {
        return Ok(output.table(&header, &rows, &alerts.into())?);
    }

    show_consumers(&mut output, &consumers)?;
    match rows.is_empty() {
        true => output.line("No alert is firing.")?,
        false => output.table(&header, &rows, &Value::Null)?,
    }
    Ok(())
}

/// Prints the consumers and their mutes.
fn show_consumers(output: &mut Output, consumers: &[ConsumerStatus]) -> anyhow::Result<()> {
    if !consumers.iter().any(|consumer| consumer.is_active) {
        output.line(NO_CONSUMER_MESSAGE)?;
    }
    for consumer in consumers {
        output.line(&consumer.describe())?;
    }

    let mutes: BTreeSet<_> = consumers
        .iter()
        .flat_map(ConsumerStatus::mutes)
        .map(format_mute)
        .collect();
    for mute in mutes {
        output.line(&mute)?;
    }
    Ok(())
}

/// Describes who acknowledged the alert, until when it is muted, and whether its consumer has stopped running.
fn handling_status(alert: &Value, consumers: &[ConsumerStatus]) -> String {
    let by = &alert["acknowledged_by"];
    let by = by.is_string().then(|| format!("by {}", printable_str(by)));
    let muted = alert["muted_until"]
        .as_u64()
        .map(|until| format!("muted until {}", format_time(until)));
    let is_down = consumers
        .iter()
        .any(|it| !it.is_active && alert["consumer"] == *it.id);
    let stale_note = format!(
        "{} is down: this may be out of date",
        printable_str(&alert["consumer"])
    );
    let stale_note = is_down.then_some(stale_note);
    [by, muted, stale_note]
        .into_iter()
        .flatten()
        .collect::<Vec<_>>()
        .join(", ")
}

async fn list_deliveries(args: &DeliveriesArgs) -> anyhow::Result<()> {
    let mut client = args.brokers.connect().await?;
    let messages = client.fetch_all(&Pattern::new("deliveries/#")?).await?;
    client.quit().await?;
    let with_topic =
        |message: &Message| Some((parse_payload(message)?, message.topic.as_str().to_owned()));
    let mut records: Vec<_> = messages.iter().filter_map(with_topic).collect();
    records.sort_by_key(|(record, _)| record["ts"].as_u64());

    let records = records.split_off(records.len().saturating_sub(args.last));
    let row = |(record, topic): &(Value, String)| {
        let mut cells = vec![record["ts"].as_u64().map(format_time).unwrap_or_default()];
        let levels = [1, 2].map(|level| topic.split('/').nth(level).unwrap_or_default());
        cells.extend(levels.map(str::to_owned));
        let fields = ["to", "id", "status", "rule", "topic", "reason"];
        cells.extend(fields.map(|field| printable_str(&record[field])));
        cells
    };
    let rows: Vec<Vec<String>> = records.iter().map(row).collect();
    let json: Vec<_> = records.into_iter().map(|(record, _)| record).collect();
    let header = [
        "AT", "CONSUMER", "CHANNEL", "TO", "MESSAGE", "STATUS", "RULE", "TOPIC", "REASON",
    ];
    Ok(Output::new(&args.output).table(&header, &rows, &json.into())?)
}

fn parse_payload(message: &Message) -> Option<Value> {
    serde_json::from_slice(&message.payload)
        .ok()
        .filter(Value::is_object)
}
