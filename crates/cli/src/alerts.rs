//! `aklight alerts`: shows, acknowledges and silences alerts, and tests the delivery of notifications.
//!
//! The command reads the newest records under three topic prefixes, from any broker: `alerts/` (the alerts),
//! `consumers/` (the state of the consumers), and `deliveries/` (notification results). [`actions`] acknowledges and
//! silences alerts, and [`test_notification`] sends test notifications.

mod actions;
mod test_notification;

use std::collections::BTreeSet;
use std::process::ExitCode;

use actions::{ActionArgs, RetryArgs, SilenceArgs, UnsilenceArgs};
use aklight_app::format::{format_time, format_value};
use aklight_cli_support::connect::{BrokerListArgs, block_on};
use aklight_cli_support::consumer_status::{ConsumerInfo, fetch_consumers, format_silence};
use aklight_cli_support::output::{Format, Output, OutputArgs, printable};
use aklight_client::Message;
use aklight_common::clock::{Clock as _, SystemClock};
use aklight_common::{Pattern, Topic};
use aklight_protocol::api::Severity;
use aklight_protocol::monitoring::{
    AlertRecord, AlertState, DeliveryRecord, DeliveryStatus, MonitoringTopic, NO_CONSUMER_MESSAGE,
    Payload, topics,
};
use aklight_rules::removed_hosts::RemovedHosts;
use aklight_rules::subject::{describe_alert_subject, describe_subject};
use clap::{Args, Subcommand};
use serde_json::Value;
use test_notification::SendTestArgs;

#[derive(Debug, Args)]
pub struct AlertsArgs {
    #[command(subcommand)]
    command: AlertsCommand,
}

#[derive(Debug, Subcommand)]
enum AlertsCommand {
    /// Show which consumers are running, which alerts are firing, and what is silenced
    List(ListArgs),
    /// Send a test notification through every channel and show each result
    Test(Box<SendTestArgs>),
    /// Acknowledge an alert: no more reminders until it is resolved
    Ack(ActionArgs),
    /// Suppress notifications for a while; alerts that are still firing at the end are sent then
    Silence(SilenceArgs),
    /// End a silence
    Unsilence(UnsilenceArgs),
    /// Show whether notifications were delivered
    Deliveries(DeliveriesArgs),
    /// Send what has not arrived now, without waiting for the next attempt
    Retry(RetryArgs),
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
        AlertsCommand::Silence(args) => actions::silence(args)?,
        AlertsCommand::Unsilence(args) => actions::unsilence(args)?,
        AlertsCommand::Test(args) => return test_notification::run(args),
        AlertsCommand::Deliveries(args) => block_on(list_deliveries(args))?,
        AlertsCommand::Retry(args) => block_on(actions::retry(args))?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn list(args: &ListArgs) -> anyhow::Result<()> {
    let mut client = args.brokers.connect().await?;
    let mut consumers = fetch_consumers(&mut client).await?;
    let mut messages = client.last(&Pattern::new(topics::ALL_ALERTS)?).await?;
    let mut hosts = client.last(&Pattern::new(topics::HOST_INFOS)?).await?;
    hosts.extend(client.last(&Pattern::new(topics::HOST_SAMPLES)?).await?);
    client.quit().await?;

    let forgotten = RemovedHosts::from_records(hosts.iter());
    messages.retain(|message| !forgotten.covers(message.topic.as_str()));
    let mut alerts: Vec<Stored<AlertRecord>> = messages.iter().filter_map(Stored::parse).collect();
    alerts.retain(|alert| args.all || alert.record.is_firing());
    alerts.retain(|alert| {
        !consumers
            .iter()
            .any(|consumer| consumer.forgotten && alert.record.consumer == consumer.id)
    });
    consumers.retain(|consumer| !consumer.forgotten);
    alerts.sort_by_key(|alert| alert.record.since);

    let now_ms = SystemClock::new().wall_ms();
    let rows: Vec<_> = alerts
        .iter()
        .map(|alert| alert_row(&alert.record, &consumers, now_ms))
        .collect();
    let header = [
        "STATE", "SEVERITY", "RULE", "SUBJECT", "VALUE", "LIMIT", "SINCE", "HANDLED",
    ];
    let mut output = Output::new(&args.output);
    if output.format() == Format::Json {
        let json = alerts.into_iter().map(|alert| alert.json).collect();
        return Ok(output.table(&header, &rows, &json)?);
    }

    show_consumers(&mut output, &consumers)?;
    if rows.is_empty() {
        output.line("No alert is firing.")?;
    } else {
        output.table(&header, &rows, &Value::Null)?;
    }
    Ok(())
}

fn alert_row(alert: &AlertRecord, consumers: &[ConsumerInfo], now_ms: u64) -> Vec<String> {
    vec![
        alert.state.map_or("", AlertState::as_str).to_owned(),
        alert.severity.map_or("", Severity::as_str).to_owned(),
        printable(&alert.rule),
        printable(describe_alert_subject(alert)),
        format_value(alert.value.unwrap_or_default(), &printable(&alert.unit)),
        printable(&alert.limit),
        alert.since.map(format_time).unwrap_or_default(),
        handling_status(alert, consumers, now_ms),
    ]
}

/// Prints the consumers and their silences.
fn show_consumers(output: &mut Output, consumers: &[ConsumerInfo]) -> anyhow::Result<()> {
    if !consumers.iter().any(|consumer| consumer.is_active) {
        output.line(NO_CONSUMER_MESSAGE)?;
    }
    for consumer in consumers {
        output.line(&consumer.describe())?;
        for error in consumer.channel_errors() {
            output.line(&error)?;
        }
    }

    let silences: BTreeSet<_> = consumers
        .iter()
        .flat_map(ConsumerInfo::silences)
        .map(format_silence)
        .collect();
    for silence in silences {
        output.line(&silence)?;
    }
    Ok(())
}

/// Describes who acknowledged the alert, until when it is silenced, and whether its consumer has stopped running.
fn handling_status(alert: &AlertRecord, consumers: &[ConsumerInfo], now_ms: u64) -> String {
    let mut notes = Vec::new();
    if let Some(by) = &alert.acknowledged_by {
        notes.push(format!("by {by}"));
    }
    // The end of a silence does not change the record.
    if let Some(until) = alert.silenced_until
        && until > now_ms
    {
        notes.push(format!("silenced until {}", format_time(until)));
    }
    if let Some(rule) = &alert.inhibited_by {
        notes.push(format!("inhibited by {rule}"));
    }
    if alert.recovering {
        notes.push("recovering".to_owned());
    }
    if alert.no_data {
        notes.push("no data".to_owned());
    }
    if consumers
        .iter()
        .any(|consumer| !consumer.is_active && alert.consumer == consumer.id)
    {
        notes.push(format!(
            "{} is down: this may be out of date",
            alert.consumer
        ));
    }
    printable(notes.join(", "))
}

async fn list_deliveries(args: &DeliveriesArgs) -> anyhow::Result<()> {
    let mut client = args.brokers.connect().await?;
    let messages = client
        .fetch_all(&Pattern::new(topics::ALL_DELIVERIES)?)
        .await?;
    client.quit().await?;

    let mut deliveries: Vec<Stored<DeliveryRecord>> =
        messages.iter().filter_map(Stored::parse).collect();
    deliveries.sort_by_key(|delivery| delivery.record.ts);
    let deliveries = deliveries.split_off(deliveries.len().saturating_sub(args.last));

    let rows: Vec<_> = deliveries.iter().map(delivery_row).collect();
    let json: Vec<_> = deliveries
        .into_iter()
        .map(|delivery| delivery.json)
        .collect();
    let header = [
        "AT", "CONSUMER", "CHANNEL", "TO", "MESSAGE", "STATUS", "RULE", "SUBJECT", "REASON",
    ];
    Ok(Output::new(&args.output).table(&header, &rows, &json.into())?)
}

fn delivery_row(Stored { topic, record, .. }: &Stored<DeliveryRecord>) -> Vec<String> {
    let consumer = MonitoringTopic::parse(topic.as_str()).and_then(MonitoringTopic::source);
    vec![
        record.ts.map(format_time).unwrap_or_default(),
        consumer.unwrap_or_default().to_owned(),
        printable(&record.channel),
        printable(record.to.as_deref().unwrap_or_default()),
        printable(&record.id),
        record.status.map_or("", DeliveryStatus::as_str).to_owned(),
        printable(&record.rule),
        printable(describe_subject(&record.topic)),
        printable(record.reason.as_deref().unwrap_or_default()),
    ]
}

/// A record with its parsed payload.
struct Stored<T> {
    topic: Topic,
    record: T,
    /// The payload for the JSON output, which also shows the fields that `T` lacks.
    json: Value,
}

impl<T: Payload> Stored<T> {
    fn parse(message: &Message) -> Option<Self> {
        let json = aklight_common::json::from_slice(&message.payload).ok()?;
        Some(Self {
            topic: message.topic.clone(),
            record: T::from_value(&json)?,
            json,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silence_is_shown_only_until_it_ends() {
        let alert = AlertRecord {
            silenced_until: Some(2_000),
            ..AlertRecord::default()
        };
        assert!(handling_status(&alert, &[], 1_999).starts_with("silenced until"));
        assert_eq!(handling_status(&alert, &[], 2_000), "");
    }
}
