//! Runs the sender task.

use std::time::Duration;

use aklight_common::clock::SystemClock;
use aklight_notify::sender::{DeliveryEvent, NotificationSender, SendRequest};
use aklight_notify::{ChannelArgs, Notifier, PendingNotification, RetryPolicy};
use tokio::sync::mpsc;
use wiremock::matchers::{method, path};
use wiremock::{Mock, MockServer, ResponseTemplate};

/// A timeout that no test reaches unless something hangs, even on a busy host.
pub const LONG_TIMEOUT: Duration = Duration::from_secs(20);

pub fn fast_policy() -> RetryPolicy {
    RetryPolicy {
        connect_timeout: LONG_TIMEOUT,
        request_timeout: LONG_TIMEOUT,
        backoff_initial: Duration::from_millis(10),
        backoff_max: Duration::from_millis(40),
        breaker_failures: 100,
        breaker_open: Duration::from_millis(400),
        breaker_open_max: Duration::from_secs(2),
        status_polls: vec![Duration::from_millis(20); 2],
        fallback_after: Duration::from_secs(60),
        age_max: Duration::from_secs(60),
    }
}

/// Returns the policy for tests that let a request time out. The next request must succeed, even on a busy host.
pub fn timeout_policy() -> RetryPolicy {
    let timeout = Duration::from_secs(2);
    RetryPolicy {
        connect_timeout: timeout,
        request_timeout: timeout,
        ..fast_policy()
    }
}

pub fn build_notifiers(args: &ChannelArgs, policy: &RetryPolicy) -> Vec<Notifier> {
    args.resolve(policy, &SystemClock::shared()).expect("valid")
}

/// Passes notifications to the sender task. Returns the events that the task reports, in order.
pub async fn send_all(
    notifier: Notifier,
    policy: RetryPolicy,
    notifications: Vec<PendingNotification>,
    maybe_sent: bool,
) -> Vec<DeliveryEvent> {
    let requests = notifications
        .into_iter()
        .map(|notification| SendRequest::new(notification, maybe_sent));
    send_requests(notifier, policy, requests.collect()).await
}

/// Like [`send_all`].
pub async fn send_requests(
    notifier: Notifier,
    policy: RetryPolicy,
    requests: Vec<SendRequest>,
) -> Vec<DeliveryEvent> {
    let (requests_tx, queue) = mpsc::channel(16);
    let (events_tx, mut events) = mpsc::channel(16);
    let sender = NotificationSender::new("c1", notifier, policy, SystemClock::shared());
    tokio::spawn(sender.run(queue, events_tx));
    for request in requests {
        requests_tx.send(request).await.expect("taken");
    }

    drop(requests_tx);
    let mut received = Vec::new();
    let collect_events = async {
        while let Some(event) = events.recv().await {
            received.push(event);
        }
    };
    tokio::time::timeout(LONG_TIMEOUT, collect_events)
        .await
        .expect("the sender finishes");
    received
}

/// Asserts that the only event is the failure of the notification `id`. Returns the reason.
#[track_caller]
pub fn failure_reason(events: &[DeliveryEvent], id: u64) -> &str {
    match events {
        [
            DeliveryEvent::Failed {
                id: failed, reason, ..
            },
        ] if *failed == id => reason,
        _ => panic!("{events:?}"),
    }
}

/// Lets `server` send `responses` to the first POSTs, one each. With `only_path`, other paths do not count.
pub async fn respond_first(
    server: &MockServer,
    only_path: Option<&str>,
    responses: Vec<ResponseTemplate>,
) {
    for (priority, response) in (1..100).zip(responses) {
        let mut post = Mock::given(method("POST"));
        if let Some(only_path) = only_path {
            post = post.and(path(only_path));
        }
        post.respond_with(response)
            .up_to_n_times(1)
            .with_priority(priority)
            .mount(server)
            .await;
    }
}
