//! `aklight queue send`: sends one message from the command line, or one for each line of standard input.
//!
//! Each message is stored exactly once, even if a broker dies meanwhile: the producer is idempotent. It would retry
//! indefinitely, so this command sets a timeout.

use std::time::Duration;

use aklight_cli_support::connect::BrokerListArgs;
use aklight_cli_support::output::{Format, Output, OutputArgs};
use aklight_client::Producer;
use aklight_common::queue::{QueueName, header};
use aklight_common::record::RecordAttributesBuf;
use anyhow::{anyhow, bail, ensure};
use clap::Args;
use serde_json::json;
use tokio::time::timeout;

use super::parse_duration_ms;
use crate::produce::{self, BATCH_LINES_MAX};

/// How long a message may wait for its acknowledgement. It is enough to find another broker, and for an election.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub(super) struct SendArgs {
    /// The name of the queue
    queue: QueueName,
    /// The message; if it is - or left out, each line of standard input becomes a message
    message: Option<String>,
    /// The message group: its messages are delivered in order, one at a time
    #[arg(long)]
    group: Option<String>,
    /// How long the message waits before it is delivered
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    delay: Option<u64>,
    /// The time after which the message is deleted, unless it is in flight
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    ttl: Option<u64>,
    /// The message is dropped if one with this id was sent in the last five minutes
    #[arg(long, value_name = "ID")]
    dedup: Option<String>,
    /// An attribute of the message; may be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = produce::parse_header)]
    header: Vec<(String, String)>,
    #[command(flatten)]
    brokers: BrokerListArgs,
    #[command(flatten)]
    output: OutputArgs,
}

impl SendArgs {
    fn attributes(&self) -> RecordAttributesBuf {
        let builtin = [
            (header::DELAY, self.delay.map(|ms| ms.to_string())),
            (header::TTL, self.ttl.map(|ms| ms.to_string())),
            (header::DEDUP, self.dedup.clone()),
        ];
        let mut attributes = RecordAttributesBuf::default();
        for (name, value) in builtin {
            if let Some(value) = value {
                attributes.push(name, value.as_bytes());
            }
        }

        for (name, value) in &self.header {
            attributes.push(name, value.as_bytes());
        }
        attributes
    }
}

/// Sends the messages and prints their ids.
pub(super) async fn run(args: &SendArgs) -> anyhow::Result<()> {
    let message = args.message.as_deref().filter(|message| *message != "-");
    if message.is_none() && args.dedup.is_some() {
        bail!("--dedup would drop every line but the first: give the message as an argument");
    }

    let producer = Producer::connect(args.brokers.config().await?).await?;
    let mut sender = MessageSender {
        args,
        producer,
        output: Output::new(&args.output),
        refused: 0,
    };
    if let Some(message) = message {
        sender.send(&[message.into()]).await?;
    } else {
        let mut lines = produce::stdin_lines()?;
        let mut batch = Vec::new();
        while lines.recv_many(&mut batch, BATCH_LINES_MAX).await > 0 {
            let messages = batch.drain(..).collect::<Result<Vec<_>, _>>()?;
            sender.send(&messages).await?;
        }
    }

    let refused = sender.refused;
    let sent = sender.producer.next_sequence() - 1;
    ensure!(refused == 0, "{refused} of {sent} messages were refused");
    Ok(())
}

struct MessageSender<'a> {
    args: &'a SendArgs,
    producer: Producer,
    output: Output,
    refused: u64,
}

impl MessageSender<'_> {
    async fn send(&mut self, messages: &[Vec<u8>]) -> anyhow::Result<()> {
        let queue = &self.args.queue;
        let topic = queue.topic();
        let attributes = self.args.attributes();
        let group = self.args.group.as_deref().unwrap_or_default().as_bytes();
        let first = self.producer.next_sequence();
        let timeout_error = |number| {
            anyhow!(
                "no broker has stored message {number} within {SEND_TIMEOUT:?}, and it is not known whether it and later ones are stored: is the queue full (`aklight queue stats`), or does the cluster lack a majority (`aklight cluster status`)?"
            )
        };

        let mut receipts = Vec::new();
        for message in messages {
            let receipt =
                self.producer
                    .enqueue_with_attributes(attributes.get(), &topic, group, message);
            let receipt = timeout(SEND_TIMEOUT, receipt)
                .await
                .map_err(|_| timeout_error(first))?;
            receipts.push(receipt);
        }

        for (number, receipt) in (first..).zip(receipts) {
            let result = timeout(SEND_TIMEOUT, receipt.wait())
                .await
                .map_err(|_| timeout_error(number))?;
            match result {
                Ok(metadata) => {
                    let line = match self.output.format() {
                        Format::Json => {
                            json!({ "queue": queue, "id": metadata.offset.get() }).to_string()
                        }
                        Format::Table => metadata.offset.to_string(),
                    };
                    self.output.line(&line)?;
                }
                Err(error) => {
                    self.refused += 1;
                    anstream::eprintln!("message {number}: {error}");
                }
            }
        }
        Ok(())
    }
}
