//! `aklight alerts test`: sends a test message through every notification channel, and shows the
//! results.
//!
//! The consumers send the messages, so the test uses the same channels as real alerts. A channel may
//! also be configured for this command only. The command then sends that test message itself, and
//! reports that no consumer uses the channel.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use aklight_common::Pattern;
use aklight_common::client::{Client, Message};
use aklight_common::clock::{Clock as _, SystemClock};
use aklight_consumer::alerts::actions::{self, EVERY_RULE};
use aklight_consumer::notify::ChannelArgs;
use aklight_consumer::retry::{TestResult, try_channels};
use aklight_consumer::rules::Channel;
use clap::Args;
use serde_json::{Value, json};

use crate::connect::{BrokerListArgs, block_on};
use crate::output::{Output, OutputArgs, printable};
use crate::watchers::{NOBODY, Watcher, watchers};

/// How long the command waits until the messages are delivered. The time is long, because a mail server
/// may scan a message for viruses first.
const PATIENCE: Duration = Duration::from_secs(30);

/// How long the command waits for a consumer to start, after the broker has answered.
const STARTS_WITHIN: Duration = Duration::from_secs(15);

/// The arguments of `aklight alerts test`.
#[derive(Debug, Args)]
pub struct TestArgs {
    /// Your name, which is shown in the message; a closed broker stores the name of your account instead
    #[arg(long, env = "USER", default_value = "somebody")]
    by: String,
    #[command(flatten)]
    brokers: BrokerListArgs,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    channels: ChannelArgs,
}

/// Sends the test messages and shows their results. The exit code is 1 in any of these cases:
///
/// - A message did not arrive.
/// - No consumer is running.
/// - A channel is configured for this command, but no consumer uses it.
/// - The consumers only print alerts in their own logs.
pub fn run(args: &TestArgs) -> anyhow::Result<ExitCode> {
    let (mut answers, consumers) = block_on(async {
        let mut client = args.brokers.connect().await?;
        let consumers = working(&mut client).await?;
        let answers = match consumers.is_empty() {
            true => Vec::new(),
            false => ask(&mut client, &consumers, &args.by).await?,
        };
        Ok((answers, consumers))
    })?;
    let has = |channel: Channel| {
        let name = channel.as_str();
        consumers.iter().any(|it| channels(it).any(|known| known == name))
    };
    let from_here = try_channels(&args.channels, &args.by, |channel| !has(channel))?;
    let missing: Vec<_> = from_here.iter().map(|answer| answer.channel.as_str()).collect();
    let here = from_here.iter().map(|TestResult { channel, to, trouble }| {
        json!({
            "consumer": "this command", "channel": channel.as_str(), "to": to,
            "status": if trouble.is_none() { "sent" } else { "failed" },
            "reason": trouble,
        })
    });
    answers.extend(here);
    let text = |value: &Value| printable(value.as_str().unwrap_or_default().as_bytes());
    let row = |answer: &Value| {
        ["consumer", "channel", "to", "status", "reason"].map(|field| text(&answer[field])).to_vec()
    };
    let rows: Vec<_> = answers.iter().map(row).collect();
    let arrived = |answer: &Value| answer["status"] == "sent" || answer["status"] == "delivered";
    let mut is_well = answers.iter().all(arrived) && missing.is_empty() && !consumers.is_empty();
    let header = ["FROM", "CHANNEL", "TO", "STATUS", "REASON"];
    if !rows.is_empty() {
        Output::new(&args.output).table(&header, &rows, &answers.into())?;
    }
    if consumers.is_empty() {
        anstream::eprintln!("{NOBODY}");
    } else if !missing.is_empty() {
        anstream::eprintln!(
            "No consumer has this channel: {}. Start {} again with the variables that are set here",
            missing.join(", "),
            printable(consumers[0].id.as_bytes())
        );
    } else if rows.is_empty() {
        is_well = false;
        anstream::eprintln!(
            "The consumer only prints alerts: to get messages, set AKLIGHT_WEBHOOK_URL, AKLIGHT_SMTP_… or TWILIO_…, and start the consumer again"
        );
    }
    Ok(if is_well { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the consumers that are running. If there are none, waits for a while, in case one is just starting.
async fn working(client: &mut Client) -> anyhow::Result<Vec<Watcher>> {
    let clock = SystemClock::new();
    let mut has_said = false;
    loop {
        let mut consumers = watchers(client).await?;
        consumers.retain(|watcher| watcher.works);
        if !consumers.is_empty() || u128::from(clock.monotonic_ms()) > STARTS_WITHIN.as_millis() {
            return Ok(consumers);
        }
        if !std::mem::replace(&mut has_said, true) {
            anstream::eprintln!("waiting for a consumer to start");
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

fn channels(watcher: &Watcher) -> impl Iterator<Item = &str> {
    watcher.record["channels"].as_array().into_iter().flatten().filter_map(Value::as_str)
}

/// Asks the consumers to send test messages, and waits for the result of each message.
async fn ask(client: &mut Client, consumers: &[Watcher], by: &str) -> anyhow::Result<Vec<Value>> {
    let clock = SystemClock::new();
    let before = deliveries(client).await?;
    let record = json!({
        "ts": clock.wall_ms(), "action": "test", "rule": EVERY_RULE, "match": "#", "by": by,
    });
    client.produce(actions::TOPIC, actions::KEY, record.to_string().as_bytes()).await?;
    // The channel `console` is not counted, because no test message is sent to it.
    let outside = |watcher: &Watcher| channels(watcher).filter(|name| *name != "console").count();
    let wanted: usize = consumers.iter().map(outside).sum();
    let began_ms = clock.monotonic_ms();
    loop {
        let mut messages = deliveries(client).await?;
        messages.retain(|id, _| !before.contains_key(id));
        let is_over = |record: &Value| record["status"] != "queued";
        let waited = Duration::from_millis(clock.monotonic_ms().saturating_sub(began_ms));
        let all = messages.len() >= wanted && messages.values().all(is_over);
        if all || waited > PATIENCE {
            let mut answers: Vec<_> = messages.into_values().collect();
            for waiting in answers.iter_mut().filter(|answer| answer["status"] == "queued") {
                waiting["reason"] = json!("no answer yet, still trying: is the address right?");
            }
            return Ok(answers);
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Returns a map from the id of each test message to the newest record about its delivery.
async fn deliveries(client: &mut Client) -> anyhow::Result<BTreeMap<String, Value>> {
    let messages = client.fetch_all(&Pattern::new("deliveries/#")?).await?;
    let read = |message: &Message| {
        let mut record: Value = serde_json::from_slice(&message.payload).ok()?;
        let mut levels = message.topic.as_str().split('/').skip(1);
        record["consumer"] = json!(levels.next()?);
        record["channel"] = json!(levels.next()?);
        (record["topic"] == actions::TOPIC)
            .then(|| Some((record["id"].as_str()?.to_owned(), record.clone())))?
    };
    Ok(messages.iter().filter_map(read).collect())
}
