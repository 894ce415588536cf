//! `aklight queue receive`: prints the next messages of a queue, and acknowledges them.
//!
//! The messages are acknowledged after all of them are printed. If printing fails, the connection closes, and the
//! broker returns them to the queue. With `--no-ack`, the messages must stay in flight after the command ends, so they
//! are received over HTTP instead of the line protocol.

use std::time::Duration;

use aklight_app::settings::nearest;
use aklight_cli_support::connect::wait_for_broker;
use aklight_cli_support::http::HttpArgs;
use aklight_cli_support::output::{Format, Output, OutputArgs, bytes_json, elements, printable};
use aklight_client::{QueueClient, QueueMessage};
use aklight_common::queue::{QueueName, RECEIVE_MAX, header};
use anyhow::Context;
use clap::Args;
use serde_json::{Map, Value, json};

use super::parse_duration_ms;
use crate::fetch;

#[derive(Debug, Args)]
pub(super) struct ReceiveArgs {
    /// The name of the queue
    queue: QueueName,
    /// The maximum number of messages
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..=i64::from(RECEIVE_MAX)))]
    max: u32,
    /// How long to wait for the first message
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = fetch::parse_wait)]
    wait: Duration,
    /// Do not acknowledge the messages; they are redelivered after the visibility timeout, which counts as a failed
    /// attempt
    #[arg(long)]
    no_ack: bool,
    /// The visibility timeout for --no-ack; that of the queue by default
    #[arg(long, value_name = "DURATION", requires = "no_ack", value_parser = parse_duration_ms)]
    visibility_timeout: Option<u64>,
    #[command(flatten)]
    http: HttpArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Receives and prints the messages. It prints nothing if no message arrives, and fails if there is no such queue.
pub(super) async fn run(args: &ReceiveArgs) -> anyhow::Result<()> {
    let queue = args.queue.as_str();
    let max = args.max;
    let wait_ms = u32::try_from(args.wait.as_millis())?;
    let mut output = Output::new(&args.output);
    if args.no_ack {
        let timeout_param = args
            .visibility_timeout
            .map(|ms| format!("&hold={ms}ms"))
            .unwrap_or_default();
        let path =
            format!("/messages/messages/queue/{queue}?max={max}&wait={wait_ms}ms{timeout_param}");
        let response = args.http.any_broker().receive(&path, args.wait).await?;
        let messages = response["messages"]
            .as_array()
            .context("the broker's response contains no messages")?;
        if messages.is_empty() {
            check_exists(args).await?;
        }

        return messages
            .iter()
            .try_for_each(|message| print(&mut output, message));
    }

    let connect =
        || async { Ok(QueueClient::connect(args.http.brokers.config().await?, queue).await?) };
    let mut client = wait_for_broker(connect).await?;
    let messages = client.receive(max, args.wait, None).await?;
    if messages.is_empty() {
        return check_exists(args).await;
    }

    messages
        .iter()
        .try_for_each(|message| print(&mut output, &message_json(message)))?;
    let receipts: Vec<_> = messages.iter().map(|message| message.receipt).collect();
    client
        .ack(&receipts)
        .await
        .context("the messages may be redelivered")
}

/// Fails if the broker says that the queue does not exist. Its HTTP port need not be reachable for this command.
async fn check_exists(args: &ReceiveArgs) -> anyhow::Result<()> {
    let Ok(response) = args.http.polling().get(super::QUEUES_PATH).await else {
        return Ok(());
    };
    let names: Vec<_> = elements(&response["queues"])
        .iter()
        .filter_map(|it| it["name"].as_str())
        .collect();
    let queue = args.queue.as_str();
    let hint = nearest(queue, &names).map_or_else(
        || "its first message creates it".to_owned(),
        |name| format!("did you mean {name}?"),
    );
    anyhow::ensure!(names.contains(&queue), "there is no queue {queue}: {hint}");
    Ok(())
}

/// Converts a queue message to JSON, with the same field names as the broker's HTTP API uses.
fn message_json(message: &QueueMessage) -> Value {
    let attributes = message.attributes.get().headers();
    let attributes: Map<_, _> = attributes
        .map(|(name, value)| (name.to_owned(), bytes_json(value)))
        .collect();
    json!({
        "id": message.receipt.id,
        "receipt": message.receipt,
        "attempt": message.receipt.attempt,
        "group": bytes_json(&message.group),
        "data": bytes_json(&message.payload),
        "attributes": attributes,
    })
}

fn print(output: &mut Output, message: &Value) -> anyhow::Result<()> {
    if output.format() == Format::Json {
        return Ok(output.line(&message.to_string())?);
    }
    let text = |value: &Value| {
        value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned)
    };
    let mut cells = ["receipt", "group", "data"]
        .map(|field| text(&message[field]))
        .to_vec();
    cells.extend(
        message
            .get("encoding")
            .map(|encoding| format!("({})", text(encoding))),
    );

    // The history attribute is left out, because it is too long for one line. The JSON output includes it.
    let attributes = message["attributes"].as_object().into_iter().flatten();
    let attributes = attributes.filter(|(name, _)| *name != header::HISTORY);
    cells.extend(attributes.map(|(name, value)| format!("{name}={}", text(value))));
    cells.retain(|cell| !cell.is_empty());
    Ok(output.line(&printable(cells.join("  ").as_bytes()))?)
}
