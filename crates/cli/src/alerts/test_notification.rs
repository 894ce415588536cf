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
use aklight_cli_support::consumer_status::{ConsumerInfo, fetch_consumers};
use aklight_cli_support::output::{Output, OutputArgs, printable};
use aklight_client::Client;
use aklight_common::Pattern;
use aklight_common::clock::{Clock as _, SystemClock};
use aklight_consumer::manual_send::{ChannelTestResult, test_channels};
use aklight_notify::ChannelArgs;
use aklight_protocol::monitoring::{
    ALL_RULES, ActionKind, ActionRecord, DeliveryRecord, DeliveryStatus, MonitoringTopic,
    NO_CONSUMER_MESSAGE, Payload as _, topics,
};
use aklight_rules::Channel;
use clap::Args;
use serde::Serialize;
use serde_json::json;

/// The timeout is long, because a mail server may scan a message for viruses first.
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

/// The result of one test notification.
#[derive(Serialize)]
#[serde(untagged)]
enum TestResult {
    /// A consumer has sent it.
    Consumer {
        consumer: String,
        channel: String,
        #[serde(flatten)]
        delivery: Box<DeliveryRecord>,
    },
    /// This command has sent it.
    Local {
        consumer: &'static str,
        channel: &'static str,
        to: String,
        status: DeliveryStatus,
        reason: Option<String>,
    },
}

impl TestResult {
    fn local(ChannelTestResult { channel, to, error }: ChannelTestResult) -> Self {
        let status = if error.is_none() {
            DeliveryStatus::Sent
        } else {
            DeliveryStatus::Failed
        };
        Self::Local {
            consumer: "this command",
            channel: channel.as_str(),
            to,
            status,
            reason: error,
        }
    }

    fn status(&self) -> Option<DeliveryStatus> {
        match self {
            Self::Consumer { delivery, .. } => delivery.status,
            Self::Local { status, .. } => Some(*status),
        }
    }

    fn row(&self) -> Vec<String> {
        let status = self.status().map_or("", DeliveryStatus::as_str);
        let cells = match self {
            Self::Consumer {
                consumer,
                channel,
                delivery,
            } => [
                consumer.as_str(),
                channel,
                delivery.to.as_deref().unwrap_or_default(),
                status,
                delivery.reason.as_deref().unwrap_or_default(),
            ],
            Self::Local {
                consumer,
                channel,
                to,
                reason,
                ..
            } => [
                *consumer,
                channel,
                to,
                status,
                reason.as_deref().unwrap_or_default(),
            ],
        };
        cells.map(printable).to_vec()
    }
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
        let results = if consumers.is_empty() {
            Vec::new()
        } else {
            request_tests(&mut client, &consumers, &args.by).await?
        };
        Ok((results, consumers))
    })?;

    let has_consumer = |channel: Channel| {
        let name = channel.as_str();
        consumers
            .iter()
            .any(|consumer| consumer.channels().any(|configured| configured == name))
    };
    let local_results = test_channels(&args.channels, &args.by, |channel| !has_consumer(channel))?;
    let channels_without_consumer: Vec<_> = local_results
        .iter()
        .map(|result| result.channel.as_str())
        .collect();

    results.extend(local_results.into_iter().map(TestResult::local));
    let rows: Vec<_> = results.iter().map(TestResult::row).collect();
    let is_delivered =
        |result: &TestResult| result.status().is_some_and(DeliveryStatus::is_accepted);
    let mut is_success = results.iter().all(is_delivered)
        && channels_without_consumer.is_empty()
        && !consumers.is_empty();
    let header = ["FROM", "CHANNEL", "TO", "STATUS", "REASON"];
    if !rows.is_empty() {
        Output::new(&args.output).table(&header, &rows, &json!(results))?;
    }

    if consumers.is_empty() {
        anstream::eprintln!("{NO_CONSUMER_MESSAGE}");
    } else if !channels_without_consumer.is_empty() {
        anstream::eprintln!(
            "No consumer has this channel: {}. Restart {} with this shell's environment variables",
            channels_without_consumer.join(", "),
            printable(consumers[0].id.as_bytes())
        );
    } else if rows.is_empty()
        && consumers
            .iter()
            .any(|consumer| external_channels(consumer) > 0)
    {
        is_success = false;
        anstream::eprintln!(
            "No consumer has responded within {} s: check that its patterns include {}, and see its log",
            DELIVERY_TIMEOUT.as_secs(),
            topics::ACTIONS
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
async fn wait_for_consumers(client: &mut Client) -> anyhow::Result<Vec<ConsumerInfo>> {
    let clock = SystemClock::new();
    let mut has_logged = false;
    loop {
        let mut consumers = fetch_consumers(client).await?;
        consumers.retain(|consumer| consumer.is_active);
        // A new consumer writes its first status before it subscribes, and would miss a request in between.
        let has_subscribed = |consumer: &ConsumerInfo| !consumer.lease.is_starting();
        let are_ready = !consumers.is_empty() && consumers.iter().all(has_subscribed);
        if are_ready || u128::from(clock.monotonic_ms()) > CONSUMER_START_TIMEOUT.as_millis() {
            return Ok(consumers);
        }

        if !has_logged {
            has_logged = true;
            anstream::eprintln!("waiting for a consumer to start");
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Counts a consumer's channels without `console`, to which no test notification is sent.
fn external_channels(consumer: &ConsumerInfo) -> usize {
    consumer
        .channels()
        .filter(|name| *name != Channel::Console.as_str())
        .count()
}

/// Requests test notifications from the consumers, and waits for each result.
async fn request_tests(
    client: &mut Client,
    consumers: &[ConsumerInfo],
    by: &str,
) -> anyhow::Result<Vec<TestResult>> {
    let clock = SystemClock::new();
    let earlier_deliveries = fetch_deliveries(client).await?;
    let action = ActionRecord::new(ActionKind::Test, ALL_RULES, "#", by, clock.wall_ms());
    client
        .produce(
            topics::ACTIONS,
            topics::ACTIONS_KEY,
            action.to_json().as_bytes(),
        )
        .await?;

    let expected: usize = consumers.iter().map(external_channels).sum();
    let start_ms = clock.monotonic_ms();
    loop {
        let mut deliveries = fetch_deliveries(client).await?;
        deliveries.retain(|id, _| !earlier_deliveries.contains_key(id));
        let is_final = |result: &TestResult| result.status() != Some(DeliveryStatus::Queued);
        let waited = Duration::from_millis(clock.monotonic_ms().saturating_sub(start_ms));
        let is_complete = deliveries.len() >= expected && deliveries.values().all(is_final);
        if is_complete || waited > DELIVERY_TIMEOUT {
            let mut results: Vec<_> = deliveries.into_values().collect();
            for result in &mut results {
                if let TestResult::Consumer { delivery, .. } = result
                    && delivery.status == Some(DeliveryStatus::Queued)
                {
                    let reason = "no response yet, still retrying: is the address right?";
                    delivery.reason = Some(reason.to_owned());
                }
            }
            return Ok(results);
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Returns a map from the id of each test notification to the newest record about its delivery.
async fn fetch_deliveries(client: &mut Client) -> anyhow::Result<BTreeMap<String, TestResult>> {
    let mut results = BTreeMap::new();
    let pattern = Pattern::new(topics::ALL_DELIVERIES)?;
    for message in client.fetch_all(&pattern).await? {
        if let Some(MonitoringTopic::Delivery { consumer, channel }) =
            MonitoringTopic::parse(message.topic.as_str())
            && let Some(delivery) = DeliveryRecord::from_json(&message.payload)
            && delivery.topic == topics::ACTIONS
        {
            let id = delivery.id.clone();
            let result = TestResult::Consumer {
                consumer: consumer.to_owned(),
                channel: channel.to_owned(),
                delivery: Box::new(delivery),
            };
            results.insert(id, result);
        }
    }
    Ok(results)
}
