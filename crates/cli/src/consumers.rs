//! `aklight consumers`: shows the consumers of all protocols with their lag, and resets and removes them, over HTTP.

use aklight_cli_support::http::AdminArgs;
use aklight_cli_support::output::{Format, Output, OutputArgs, OutputError, printable};
use aklight_common::Pattern;
use aklight_protocol::api::{ConsumerKind, ConsumerReset, ConsumerSelector, ConsumerView};
use clap::{ArgGroup, Args, Subcommand};
use serde_json::json;

use crate::confirmation::ConfirmationArgs;

const EXAMPLES: &str = "\
Examples:
  aklight consumers list
  aklight consumers show billing
  aklight consumers reset billing --to 2h
  aklight consumers reset billing --pattern shop/orders --offsets 4:1200,5:980";

/// The number of patterns that a row of the list shows.
const LISTED_PATTERNS_MAX: usize = 3;

/// The arguments of `aklight consumers`. Without a subcommand, it lists the consumers.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, after_help = EXAMPLES)]
pub struct ConsumersArgs {
    #[command(subcommand)]
    command: Option<ConsumersCommand>,
    #[command(flatten)]
    list: AdminArgs,
}

#[derive(Debug, Subcommand)]
enum ConsumersCommand {
    /// List native consumers, Kafka groups and MQTT sessions, with their lag
    List(AdminArgs),
    /// Show the offset and the lag of a consumer in each topic and partition
    #[command(visible_alias = "describe")]
    Show(NameArgs),
    /// Move the offsets of a stopped consumer backwards or forwards
    #[command(visible_alias = "seek")]
    Reset(ResetArgs),
    /// Delete a stopped consumer with its offsets
    #[command(visible_alias = "delete")]
    Remove {
        #[command(flatten)]
        name: NameArgs,
        #[command(flatten)]
        confirmation: ConfirmationArgs,
    },
}

#[derive(Debug, Args)]
struct NameArgs {
    /// The id of the consumer, group or MQTT client, or the filter of a shared subscription
    consumer: String,
    /// native, kafka, mqtt or mqtt-shared; needed only if several consumers have the id
    #[arg(long)]
    kind: Option<ConsumerKind>,
    /// The account; needed only if several MQTT consumers have the id
    #[arg(long, value_name = "NAME")]
    account: Option<String>,
    #[command(flatten)]
    common: AdminArgs,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("target").required(true).args(["to", "offsets"])))]
struct ResetArgs {
    #[command(flatten)]
    name: NameArgs,
    /// earliest, latest, a duration before now such as 2h, or a time such as 2026-12-24T18:00:00Z
    #[arg(long, value_name = "WHERE")]
    to: Option<String>,
    /// The next offset in some partitions, with the partition ids that `show` prints
    #[arg(long, value_name = "PARTITION:OFFSET,…", value_delimiter = ',', value_parser = parse_position)]
    offsets: Vec<(u32, u64)>,
    /// Reset only this topic or pattern of a Kafka group
    #[arg(long)]
    pattern: Option<Pattern>,
}

fn parse_position(text: &str) -> Result<(u32, u64), &'static str> {
    let invalid = "write a partition and an offset, as in 0:1200";
    let (partition, offset) = text.split_once(':').ok_or(invalid)?;
    match (partition.parse(), offset.parse()) {
        (Ok(partition), Ok(offset)) => Ok((partition, offset)),
        _ => Err(invalid),
    }
}

impl NameArgs {
    fn selector(&self) -> ConsumerSelector {
        ConsumerSelector {
            id: self.consumer.clone(),
            kind: self.kind,
            account: self.account.clone(),
        }
    }
}

async fn list(AdminArgs { http, output }: &AdminArgs) -> anyhow::Result<()> {
    let consumers = http.any_broker().call(|admin| admin.consumers()).await?;
    Ok(print_list(&mut Output::new(output), &consumers)?)
}

pub async fn run(args: &ConsumersArgs) -> anyhow::Result<()> {
    let Some(command) = &args.command else {
        return list(&args.list).await;
    };
    match command {
        ConsumersCommand::List(args) => list(args).await,
        ConsumersCommand::Show(name) => {
            let session = name.common.http.any_broker();
            let selector = name.selector();
            let consumer = session.call(|admin| admin.consumer(&selector)).await?;
            print_consumer(&name.common.output, &consumer)
        }
        ConsumersCommand::Reset(ResetArgs {
            name,
            to,
            offsets,
            pattern,
        }) => {
            let reset = ConsumerReset {
                to: to.clone(),
                offsets: offsets.iter().copied().collect(),
                pattern: pattern.as_ref().map(ToString::to_string),
            };
            anyhow::ensure!(
                reset.offsets.len() == offsets.len(),
                "--offsets names a partition twice"
            );

            let session = name.common.http.any_broker();
            let selector = name.selector();
            let consumer = session
                .call(|admin| admin.reset_consumer(&selector, &reset))
                .await?;
            print_consumer(&name.common.output, &consumer)
        }
        ConsumersCommand::Remove { name, confirmation } => {
            let session = name.common.http.any_broker();
            let selector = name.selector();
            let prompt = format!("Delete the consumer {} with its offsets?", selector.id);
            confirmation.ask(async { Ok(prompt) }).await?;

            session
                .call(|admin| admin.delete_consumer(&selector))
                .await?;
            name.common
                .output
                .done(&format!("The consumer {} is removed.", selector.id))
        }
    }
}

fn consumer_row(consumer: &ConsumerView) -> Vec<String> {
    let all = &consumer.subscriptions;
    let shown: Vec<_> = all
        .iter()
        .take(LISTED_PATTERNS_MAX)
        .map(|subscription| &*subscription.pattern)
        .collect();
    let patterns = match (&consumer.lag_unknown_reason, all.len() - shown.len()) {
        (Some(reason), _) => format!("({reason})"),
        (None, 0) => shown.join(", "),
        (None, more) => format!("{} and {more} more", shown.join(", ")),
    };
    let account = if consumer.account.is_empty() {
        "-".to_owned()
    } else {
        printable(consumer.account.as_bytes())
    };
    let connected = match consumer.connected {
        Some(true) => "yes",
        Some(false) => "no",
        None => "unknown",
    };
    vec![
        consumer.kind.to_string(),
        printable(consumer.id.as_bytes()),
        account,
        connected.to_owned(),
        consumer
            .lag
            .map_or_else(|| "unknown".to_owned(), |lag| lag.to_string()),
        printable(patterns.as_bytes()),
    ]
}

fn print_list(output: &mut Output, consumers: &[ConsumerView]) -> Result<(), OutputError> {
    let rows: Vec<_> = consumers.iter().map(consumer_row).collect();
    let header = [
        "KIND",
        "CONSUMER",
        "ACCOUNT",
        "CONNECTED",
        "LAG",
        "PATTERNS",
    ];
    output.table(&header, &rows, &json!(consumers))
}

fn print_consumer(args: &OutputArgs, consumer: &ConsumerView) -> anyhow::Result<()> {
    let mut output = Output::new(args);
    if output.format() == Format::Table {
        print_list(&mut output, std::slice::from_ref(consumer))?;
        if consumer.in_flight > 0 {
            output.line(&format!(
                "In flight, and included in the lag: {}",
                consumer.in_flight
            ))?;
        }
        output.line("")?;
    }

    let mut rows = Vec::new();
    for subscription in &consumer.subscriptions {
        for partition in &subscription.partitions {
            rows.push(vec![
                printable(subscription.pattern.as_bytes()),
                partition.id.to_string(),
                partition.offset.to_string(),
                partition.lag.to_string(),
            ]);
        }
    }

    // A native consumer has offsets even if its patterns are not known.
    if rows.is_empty() {
        rows.extend(consumer.offsets.iter().enumerate().map(|(id, offset)| {
            vec![
                "-".to_owned(),
                id.to_string(),
                offset.to_string(),
                "-".to_owned(),
            ]
        }));
    }

    let header = ["PATTERN", "PARTITION", "OFFSET", "LAG"];
    Ok(output.table(&header, &rows, &json!(consumer))?)
}
