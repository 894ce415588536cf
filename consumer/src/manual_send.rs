//! Sends test notifications from the command line, through channels that no consumer has.

use std::sync::Arc;
use std::time::Duration;

use aklight_common::clock::{SharedClock, SystemClock};
use aklight_notify::sender::{DeliveryEvent, NotificationSender, SendRequest};
use aklight_notify::{ChannelArgs, Notifier, PendingNotification, RetryPolicy};
use aklight_rules::alert::Alert;
use anyhow::{Context as _, anyhow};
use tokio::sync::mpsc;

/// Returns the timeouts and limits for notifications that are sent from the command line. They allow only a few
/// attempts and one check of the delivery status, because a user waits at the terminal.
fn cli_retry_policy() -> RetryPolicy {
    RetryPolicy {
        age_max: Duration::from_secs(10),
        backoff_max: Duration::from_secs(5),
        status_polls: vec![Duration::from_secs(3)],
        ..RetryPolicy::default()
    }
}

/// The result of a test notification.
#[derive(Debug)]
pub struct ChannelTestResult {
    /// The name of the channel that was tested.
    pub channel: String,
    /// The recipient.
    pub to: String,
    /// Why the notification could not be sent, or `None` if it was sent.
    pub error: Option<String>,
}

/// Sends a test notification through each configured channel whose name `filter` selects. This process sends the
/// notifications itself.
///
/// # Errors
/// All errors in the settings of the channels.
pub fn test_channels(
    channels: &ChannelArgs,
    by: &str,
    filter: impl Fn(&str) -> bool,
) -> anyhow::Result<Vec<ChannelTestResult>> {
    let policy = cli_retry_policy();
    let clock = SystemClock::shared();
    let notifiers = channels
        .resolve(&policy, &clock)
        .map_err(|errors| anyhow!(errors.join("\n")))?;
    let alert = Alert::test("this command", by, clock.wall_ms());
    block_on(async {
        let mut results = Vec::new();
        for notifier in notifiers
            .iter()
            .filter(|notifier| filter(notifier.default_name()))
        {
            for destination in notifier.destinations() {
                let channel = notifier.default_name().to_owned();
                let to = destination.display_name();
                let notification = PendingNotification::new(1, destination, alert.clone());
                let request = SendRequest::new(notification, false);
                let error = send(request, notifier, &policy, &clock).await?;
                results.push(ChannelTestResult { channel, to, error });
            }
        }
        Ok(results)
    })
}

fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime.context("cannot start the runtime")?.block_on(work)
}

/// Passes one notification to its delivery service and waits for the result. Returns the reason if the notification
/// could not be sent.
async fn send(
    request: SendRequest,
    notifier: &Notifier,
    policy: &RetryPolicy,
    clock: &SharedClock,
) -> anyhow::Result<Option<String>> {
    let (requests, queue) = mpsc::channel(1);
    let (events_tx, mut events) = mpsc::channel(1);
    let sender =
        NotificationSender::new("test", notifier.clone(), policy.clone(), Arc::clone(clock));
    requests
        .send(request)
        .await
        .context("the queue is closed")?;
    drop(requests);

    let task = tokio::spawn(sender.run(queue, events_tx));
    let mut error = None;
    while let Some(event) = events.recv().await {
        if let DeliveryEvent::Failed { reason, .. } = event {
            error = Some(reason);
        }
    }
    task.await.context("the sender ended unexpectedly")?;
    Ok(error)
}
