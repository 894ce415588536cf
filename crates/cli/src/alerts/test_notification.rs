//! `aklight alerts test`: sends a test notification through every notification channel, and shows the
//! results.
//!
//! The consumers send the notifications, so the test uses the same channels as real alerts. A channel may
//! also be configured for this command only. The command then sends that test notification itself, and
//! reports that no consumer uses the channel.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use aklight_cli_support::connect::{BrokerListArgs, block_on};
use aklight_cli_support::consumer_status::{ConsumerStatus, NO_CONSUMER_MESSAGE, fetch_consumers};
use aklight_cli_support::output::{Output, OutputArgs, printable, printable_str};
use aklight_client::{Client, Message};
use aklight_common::Pattern;
use aklight_common::clock::{Clock as _, SystemClock};
use aklight_consumer::alerts::actions::{self, ALL_RULES};
use aklight_consumer::manual_send::{ChannelTestResult, test_channels};
use aklight_notify::ChannelArgs;
use aklight_rules::Channel;
use clap::Args;
use serde_json::{Value, json};

/// The timeout is long, because a mail server
/// may scan a message for viruses first.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the command waits for a consumer to start, after the broker has responded.
const CONSUMER_START_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Args)]
pub struct SendTestArgs {
    /// Your name, shown in the notification; if authentication is required, your account name is stored instead
    #[arg(long, env = "USER", default_value = "somebody")]
    by: String,
    #[command(flatten)]
    brokers: BrokerListArgs,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    channels: ChannelArgs,
}

/// Sends the test notifications and shows their results. The exit code is 1 in any of these cases:
///
/// - A notification was not delivered.
/// - No consumer is running.
/// - A channel is configured for this command, but no consumer uses it.
/// - The consumers only print alerts in their own logs.
pub fn run(args: &SendTestArgs) -> anyhow::Result<ExitCode> {
    let (mut results, consumers) = block_on(async {
        let mut client = args.brokers.connect().await?;
        let consumers = wait_for_consumers(&mut client).await?;
        let results = match consumers.is_empty() {
            true => Vec::new(),
            false => request_tests(&mut client, &consumers, &args.by).await?,
        };
        Ok((results, consumers))
    })?;
    let has_consumer = |channel: Channel| {
        let name = channel.as_str();
        consumers
            .iter()
            .any(|it| it.channels().any(|configured| configured == name))
    };
    let local_results = test_channels(&args.channels, &args.by, |channel| !has_consumer(channel))?;
    let channels_without_consumer: Vec<_> = local_results
        .iter()
        .map(|result| result.channel.as_str())
        .collect();
    let local_json = local_results
        .iter()
        .map(|ChannelTestResult { channel, to, error }| {
            json!({
                "consumer": "this command", "channel": channel.as_str(), "to": to,
                "status": if error.is_none() { "sent" } else { "failed" },
                "reason": error,
            })
        });

    results.extend(local_json);
    let fields = ["consumer", "channel", "to", "status", "reason"];
    let row = |result: &Value| fields.map(|field| printable_str(&result[field])).to_vec();
    let rows: Vec<_> = results.iter().map(row).collect();
    let is_delivered =
        |result: &Value| result["status"] == "sent" || result["status"] == "delivered";
    let mut is_success = results.iter().all(is_delivered)
        && channels_without_consumer.is_empty()
        && !consumers.is_empty();
    let header = ["FROM", "CHANNEL", "TO", "STATUS", "REASON"];
    if !rows.is_empty() {
        Output::new(&args.output).table(&header, &rows, &results.into())?;
    }

    if consumers.is_empty() {
        anstream::eprintln!("{NO_CONSUMER_MESSAGE}");
    } else if !channels_without_consumer.is_empty() {
        anstream::eprintln!(
            "No consumer has this channel: {}. Restart {} with this shell's environment variables",
            channels_without_consumer.join(", "),
            printable(consumers[0].id.as_bytes())
        );
    } else if rows.is_empty() && consumers.iter().any(|it| external_channels(it) > 0) {
        is_success = false;
        anstream::eprintln!(
            "No consumer has responded within {} s: check that its patterns include {}, and see its log",
            DELIVERY_TIMEOUT.as_secs(),
            actions::TOPIC
        );
    } else if rows.is_empty() {
        is_success = false;
        anstream::eprintln!(
            "The consumer only prints alerts: to get notifications, add a channel in the web UI or with `aklight channels add`"
        );
    }

    Ok(if is_success {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Returns the consumers that are running. If there are none, or one is just starting, waits for a while.
async fn wait_for_consumers(client: &mut Client) -> anyhow::Result<Vec<ConsumerStatus>> {
    let clock = SystemClock::new();
    let mut has_logged = false;
    loop {
        let mut consumers = fetch_consumers(client).await?;
        consumers.retain(|consumer| consumer.is_active);
        // A new consumer writes its first status before it subscribes, and would miss a request in between.
        let has_subscribed = |it: &ConsumerStatus| it.record["evaluating"] != false;
        if !consumers.is_empty() && consumers.iter().all(has_subscribed)
            || u128::from(clock.monotonic_ms()) > CONSUMER_START_TIMEOUT.as_millis()
        {
            return Ok(consumers);
        }

        if !std::mem::replace(&mut has_logged, true) {
            anstream::eprintln!("waiting for a consumer to start");
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Counts a consumer's channels without `console`, to which no test notification is sent.
fn external_channels(consumer: &ConsumerStatus) -> usize {
    consumer
        .channels()
        .filter(|name| *name != "console")
        .count()
}

/// Requests test notifications from the consumers, and waits for each result.
async fn request_tests(
    client: &mut Client,
    consumers: &[ConsumerStatus],
    by: &str,
) -> anyhow::Result<Vec<Value>> {
    let clock = SystemClock::new();
    let earlier_deliveries = fetch_deliveries(client).await?;
    let record = json!({
        "ts": clock.wall_ms(), "action": "test", "rule": ALL_RULES, "match": "#", "by": by,
    });
    client
        .produce(actions::TOPIC, actions::KEY, record.to_string().as_bytes())
        .await?;

    let expected: usize = consumers.iter().map(external_channels).sum();
    let start_ms = clock.monotonic_ms();
    loop {
        let mut deliveries = fetch_deliveries(client).await?;
        deliveries.retain(|id, _| !earlier_deliveries.contains_key(id));
        let is_final = |record: &Value| record["status"] != "queued";
        let waited = Duration::from_millis(clock.monotonic_ms().saturating_sub(start_ms));
        let is_complete = deliveries.len() >= expected && deliveries.values().all(is_final);
        if is_complete || waited > DELIVERY_TIMEOUT {
            let mut results: Vec<_> = deliveries.into_values().collect();
            for queued in results
                .iter_mut()
                .filter(|result| result["status"] == "queued")
            {
                queued["reason"] = json!("no response yet, still retrying: is the address right?");
            }
            return Ok(results);
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Returns a map from the id of each test notification to the newest record about its delivery.
async fn fetch_deliveries(client: &mut Client) -> anyhow::Result<BTreeMap<String, Value>> {
    let messages = client.fetch_all(&Pattern::new("deliveries/#")?).await?;
    let parse_delivery = |message: &Message| {
        let mut record: Value = serde_json::from_slice(&message.payload).ok()?;
        let mut levels = message.topic.as_str().split('/').skip(1);
        record["consumer"] = json!(levels.next()?);
        record["channel"] = json!(levels.next()?);
        (record["topic"] == actions::TOPIC)
            .then(|| Some((record["id"].as_str()?.to_owned(), record.clone())))?
    };
    Ok(messages.iter().filter_map(parse_delivery).collect())
}
