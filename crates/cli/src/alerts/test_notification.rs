//! `aklight alerts test`: sends a test notification through every notification channel, and shows the
//! results.
//!
//! The consumers send the notifications, on a request to the HTTP API, so the test uses the same channels as real
//! alerts. A channel may also be configured for this command only. The command then sends that test notification
//! itself, and reports that no consumer uses the channel.

use std::process::ExitCode;
use std::time::Duration;

use aklight_cli_support::connect::block_on;
use aklight_cli_support::consumer_status::ConsumerInfo;
use aklight_cli_support::http::{AdminArgs, HttpSession};
use aklight_cli_support::output::{Output, printable};
use aklight_common::clock::{Clock as _, SystemClock};
use aklight_consumer::manual_send::{ChannelTestResult, test_channels};
use aklight_notify::ChannelArgs;
use aklight_protocol::api::{ChannelTest, ChannelTestResponse, TestDelivery};
use aklight_protocol::monitoring::{DeliveryStatus, NO_CONSUMER_MESSAGE, topics};
use aklight_rules::Channel;
use clap::Args;
use serde_json::json;

/// How long the command waits for a consumer to start, after the broker has responded.
const CONSUMER_START_TIMEOUT: Duration = Duration::from_secs(15);

/// How often the command asks whether a consumer has started.
const CONSUMER_POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub struct SendTestArgs {
    /// Your name, shown in the notification; if authentication is required, your account name is stored instead
    #[arg(long, env = "USER", default_value = "somebody")]
    by: String,
    #[command(flatten)]
    admin: AdminArgs,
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
    let (consumers, response) = block_on(async {
        let mut http = args.admin.http.any_broker();
        let consumers = wait_for_consumers(&mut http).await?;
        let response = if consumers.is_empty() {
            ChannelTestResponse::default()
        } else {
            request_tests(&http, &args.by).await?
        };
        Ok((consumers, response))
    })?;

    let has_consumer = |name: &str| {
        consumers
            .iter()
            .any(|consumer| consumer.channels().any(|configured| configured == name))
    };
    let local_results = test_channels(&args.channels, &args.by, |channel| !has_consumer(channel))?;
    let setup_error = setup_error(&consumers, &response, &local_results);

    let mut deliveries = response.deliveries;
    deliveries.extend(local_results.into_iter().map(local_delivery));
    if !deliveries.is_empty() {
        let header = ["FROM", "CHANNEL", "TO", "STATUS", "REASON"];
        let rows: Vec<_> = deliveries.iter().map(delivery_row).collect();
        Output::new(&args.admin.output).table(&header, &rows, &json!(deliveries))?;
    }

    if let Some(error) = setup_error {
        anstream::eprintln!("{error}");
        return Ok(ExitCode::FAILURE);
    }
    Ok(if response.is_success {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Returns why real alerts would not reach the user, even if every test notification has arrived.
fn setup_error(
    consumers: &[ConsumerInfo],
    response: &ChannelTestResponse,
    local_results: &[ChannelTestResult],
) -> Option<String> {
    let Some(first_consumer) = consumers.first() else {
        return Some(NO_CONSUMER_MESSAGE.to_owned());
    };
    if !local_results.is_empty() {
        let channels: Vec<_> = local_results
            .iter()
            .map(|result| result.channel.as_str())
            .collect();
        return Some(format!(
            "No consumer has this channel: {}. Restart {} with this shell's environment variables",
            channels.join(", "),
            printable(&first_consumer.id)
        ));
    }
    if !response.deliveries.is_empty() {
        return None;
    }

    let only_prints = consumers
        .iter()
        .flat_map(ConsumerInfo::channels)
        .all(|name| name == Channel::Console.as_str());
    if only_prints {
        let text = "The consumer only prints alerts: to get notifications, add a channel in the web UI or with `aklight channels add`";
        return Some(text.to_owned());
    }
    Some(format!(
        "No consumer has responded: check that its patterns include {}, and see its log",
        topics::ACTIONS
    ))
}

/// Describes a notification that this command has sent.
fn local_delivery(result: ChannelTestResult) -> TestDelivery {
    let status = if result.error.is_none() {
        DeliveryStatus::Sent
    } else {
        DeliveryStatus::Failed
    };
    TestDelivery {
        consumer: "this command".to_owned(),
        channel: result.channel,
        to: result.to,
        status: status.as_str().to_owned(),
        reason: result.error,
        ..TestDelivery::default()
    }
}

fn delivery_row(delivery: &TestDelivery) -> Vec<String> {
    vec![
        printable(&delivery.consumer),
        printable(&delivery.channel),
        printable(&delivery.to),
        printable(&delivery.status),
        printable(delivery.reason.as_deref().unwrap_or_default()),
    ]
}

/// Returns the consumers that are running. If there are none, or one is just starting, waits for a while.
async fn wait_for_consumers(http: &mut HttpSession) -> anyhow::Result<Vec<ConsumerInfo>> {
    let clock = SystemClock::new();
    let mut has_logged = false;
    loop {
        let latest = http
            .query(|admin| admin.latest_records(topics::CONSUMER_STATUSES))
            .await?;
        let consumers: Vec<_> = latest
            .records
            .iter()
            .filter_map(|record| ConsumerInfo::from_record(record, latest.now))
            .filter(|consumer| consumer.is_active)
            .collect();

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
        tokio::time::sleep(CONSUMER_POLL_INTERVAL).await;
    }
}

/// Requests a test notification through every channel of the consumers, and waits for the results.
async fn request_tests(http: &HttpSession, by: &str) -> anyhow::Result<ChannelTestResponse> {
    let request = ChannelTest {
        channel: None,
        by: Some(by.to_owned()),
    };
    let mut response = http.call(|admin| admin.test_channels(&request)).await?;

    for delivery in &mut response.deliveries {
        if delivery.status == DeliveryStatus::Queued.as_str() && delivery.reason.is_none() {
            let reason = "no response yet, still retrying: is the address right?";
            delivery.reason = Some(reason.to_owned());
        }
    }
    Ok(response)
}
