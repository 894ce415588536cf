//! `aklight queue receive`: prints the next messages of a queue, and acknowledges them.
//!
//! The messages are acknowledged after all of them are printed. If printing fails, the connection closes, and the
//! broker returns them to the queue. With `--no-ack`, the messages must stay in flight after the command ends, so they
//! are received over HTTP instead of the line protocol.

use std::time::Duration;

use aklight_app::settings::nearest;
use aklight_cli_support::connect::wait_for_broker;
use aklight_cli_support::http::HttpArgs;
use aklight_cli_support::output::{Format, Output, OutputArgs, bytes_json, printable};
use aklight_client::{QueueClient, QueueMessage};
use aklight_common::queue::{QueueName, RECEIVE_MAX, header};
use aklight_protocol::api::{Encoding, ReceivedMessage};
use anyhow::Context;
use clap::Args;
use serde::Serialize;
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
    let mut output = Output::new(&args.output);
    if args.no_ack {
        let timeout = args.visibility_timeout.map(Duration::from_millis);
        let http = args.http.any_broker();
        let messages = http
            .call(|admin| admin.receive_messages(&args.queue, max, args.wait, timeout))
            .await?;
        if messages.is_empty() {
            check_exists(args).await?;
        }

        for message in messages {
            print(&mut output, &message.into())?;
        }
        return Ok(());
    }

    let connect =
        || async { Ok(QueueClient::connect(args.http.brokers.config().await?, queue).await?) };
    let mut client = wait_for_broker(connect).await?;
    let messages = client.receive(max, args.wait, None).await?;
    if messages.is_empty() {
        return check_exists(args).await;
    }

    for message in &messages {
        print(&mut output, &message.into())?;
    }
    let receipts: Vec<_> = messages.iter().map(|message| message.receipt).collect();
    client
        .ack(&receipts)
        .await
        .context("the messages may be redelivered")
}

/// Fails if the broker says that the queue does not exist. Its HTTP port need not be reachable for this command.
async fn check_exists(args: &ReceiveArgs) -> anyhow::Result<()> {
    let Ok(queues) = args.http.polling().query(|admin| admin.queues()).await else {
        return Ok(());
    };
    let names: Vec<_> = queues.iter().map(|view| view.name.as_str()).collect();
    let queue = args.queue.as_str();
    let hint = match nearest(queue, &names) {
        Some(name) => format!("did you mean {name}?"),
        None => "its first message creates it".to_owned(),
    };
    anyhow::ensure!(names.contains(&queue), "there is no queue {queue}: {hint}");
    Ok(())
}

/// A message from either protocol, with the same field names as the broker's HTTP API uses. Bytes are a string, or a
/// list of numbers if they came over the line protocol and are not UTF-8.
#[derive(Serialize)]
struct PrintedMessage {
    id: u64,
    receipt: String,
    attempt: u32,
    group: Value,
    data: Value,
    attributes: Map<String, Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sent_ms: Option<u64>,
    #[serde(skip_serializing_if = "Encoding::is_text")]
    encoding: Encoding,
}

impl From<&QueueMessage> for PrintedMessage {
    fn from(message: &QueueMessage) -> Self {
        let attributes = message.attributes.get().headers();
        Self {
            id: message.receipt.id,
            receipt: message.receipt.to_string(),
            attempt: message.receipt.attempt,
            group: bytes_json(&message.group),
            data: bytes_json(&message.payload),
            attributes: attributes
                .map(|(name, value)| (name.to_owned(), bytes_json(value)))
                .collect(),
            sent_ms: None,
            encoding: Encoding::Text,
        }
    }
}

impl From<ReceivedMessage> for PrintedMessage {
    fn from(message: ReceivedMessage) -> Self {
        let attributes = message.attributes.into_iter();
        Self {
            id: message.id,
            receipt: message.receipt,
            attempt: message.attempt,
            group: message.group.into(),
            data: message.data.into(),
            attributes: attributes
                .map(|(name, value)| (name, value.into()))
                .collect(),
            sent_ms: Some(message.sent_ms),
            encoding: message.encoding,
        }
    }
}

fn print(output: &mut Output, message: &PrintedMessage) -> anyhow::Result<()> {
    if output.format() == Format::Json {
        return Ok(output.line(&json!(message).to_string())?);
    }
    let text = |value: &Value| {
        value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned)
    };
    let mut cells = vec![
        message.receipt.clone(),
        text(&message.group),
        text(&message.data),
    ];
    if message.encoding == Encoding::Base64 {
        cells.push("(base64)".to_owned());
    }

    // The history attribute is left out, because it is too long for one line. The JSON output includes it.
    let attributes = message
        .attributes
        .iter()
        .filter(|(name, _)| *name != header::HISTORY);
    cells.extend(attributes.map(|(name, value)| format!("{name}={}", text(value))));
    cells.retain(|cell| !cell.is_empty());
    Ok(output.line(&printable(cells.join("  ").as_bytes()))?)
}
