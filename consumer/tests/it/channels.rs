//! Tests the delivery of notifications by webhook and e-mail, with fake servers that work, fail or hang.

use std::assert_matches;
use std::net::SocketAddr;
use std::time::Duration;

use aklight_common::clock::SystemClock;
use aklight_notify::sender::{DeliveryEvent, NotificationSender, SendRequest};
use aklight_notify::{ChannelArgs, Destination, Notifier, PendingNotification, RetryPolicy};
use aklight_rules::alert::Alert;
use serde_json::Value;
use tokio::sync::mpsc;
use wiremock::matchers::method;
use wiremock::{Mock, MockServer, Request, ResponseTemplate};

use crate::support::mail::{MailServer, MailServerConfig};
use crate::support::sender::{
    LONG_TIMEOUT, build_notifiers, failure_reason, fast_policy, respond_first, send_all,
    send_requests, timeout_policy,
};

const DELIVERED: DeliveryEvent = DeliveryEvent::Delivered {
    id: 7,
    confirmed: true,
};
const SENT: DeliveryEvent = DeliveryEvent::Delivered {
    id: 7,
    confirmed: false,
};

/// Returns short timeouts, for tests in which the server cannot be reached.
fn short_policy() -> RetryPolicy {
    RetryPolicy {
        age_max: Duration::from_millis(200),
        ..fast_policy()
    }
}

fn webhook(url: &str, template: Option<&str>) -> Notifier {
    webhooks(url, template).remove(0)
}

fn webhooks(urls: &str, template: Option<&str>) -> Vec<Notifier> {
    let mut args = ChannelArgs::default();
    args.webhook.webhook_url = urls.parse().ok();
    args.webhook.webhook_template = template.map(str::to_owned);
    build_notifiers(&args, &fast_policy())
}

fn email_notifier(address: SocketAddr, policy: &RetryPolicy) -> Notifier {
    let mut args = ChannelArgs::default();
    args.email.smtp_url = format!("smtp://{address}").parse().ok();
    args.email.smtp_from = Some("AKLight <alerts@example.org>".to_owned());
    args.email.smtp_to = Some("anna@example.org, ben@example.org".to_owned());
    build_notifiers(&args, policy).remove(0)
}

fn new_notification(id: u64, destination: Destination) -> PendingNotification {
    let alert = Alert {
        at_ms: 1_795_229_532_900,
        ..Alert::example()
    };
    let other_alerts = vec![Alert {
        rule: "other".to_owned(),
        ..alert.clone()
    }];
    PendingNotification {
        other_alerts,
        ..PendingNotification::new(id, destination, alert)
    }
}

fn webhook_destination() -> Destination {
    Destination::Webhook {
        to: "127.0.0.1".to_owned(),
    }
}

fn email_destination() -> Destination {
    Destination::Email {
        to: "anna@example.org".to_owned(),
    }
}

/// Passes a notification to the sender task. Returns the events that the task reports.
async fn send(
    notifier: Notifier,
    notification: PendingNotification,
    maybe_sent: bool,
) -> Vec<DeliveryEvent> {
    send_all(notifier, fast_policy(), vec![notification], maybe_sent).await
}

async fn send_webhook(server: &MockServer) -> Vec<DeliveryEvent> {
    send(
        webhook(&server.uri(), None),
        new_notification(7, webhook_destination()),
        false,
    )
    .await
}

async fn send_email(server: &MailServer) -> Vec<DeliveryEvent> {
    send(
        email_notifier(server.address, &fast_policy()),
        new_notification(7, email_destination()),
        false,
    )
    .await
}

/// Starts a fake webhook server. It sends `responses` to the first requests, one each, and accepts all later requests.
async fn webhook_server(responses: Vec<ResponseTemplate>) -> MockServer {
    let server = MockServer::start().await;
    respond_first(&server, None, responses).await;
    let accept = Mock::given(method("POST")).respond_with(ResponseTemplate::new(204));
    accept.with_priority(100).mount(&server).await;
    server
}

async fn received_requests(server: &MockServer) -> Vec<Request> {
    server.received_requests().await.expect("recorded")
}

#[tokio::test]
async fn each_webhook_gets_the_format_of_its_service() {
    let server = MockServer::start().await;
    Mock::given(method("PUT"))
        .respond_with(ResponseTemplate::new(200))
        .mount(&server)
        .await;
    Mock::given(method("POST"))
        .respond_with(ResponseTemplate::new(200))
        .mount(&server)
        .await;

    let base_url = server.uri();
    let room = "_matrix/client/v3/rooms/!r:h/send/m.room.message";
    let urls = format!(
        "telegram+{base_url}/bot7/sendMessage?chat_id=9\n {base_url}/{room}?access_token=T  {base_url}/x"
    );
    let notifiers = webhooks(&urls, None);
    let names: Vec<_> = notifiers
        .iter()
        .flat_map(Notifier::destinations)
        .map(|destination| destination.display_name())
        .collect();
    assert_eq!(names, ["127.0.0.1", "127.0.0.1 2", "127.0.0.1 3"]);

    for notifier in notifiers {
        let to = notifier.destinations().remove(0);
        let events = send(notifier, new_notification(7, to), false).await;
        assert_eq!(events, [DELIVERED]);
    }

    let requests = received_requests(&server).await;
    let body = |n: usize| requests[n].body_json::<serde_json::Value>().expect("JSON");
    assert_eq!(
        (requests[0].url.path(), &body(0)["chat_id"]),
        ("/bot7/sendMessage", &"9".into())
    );

    // The URL ends with the idempotency key, which Matrix uses as the transaction id to drop retries.
    let transaction_id = "c1-7%202026-11-21T02:52:12Z";
    assert_eq!(requests[1].url.path(), format!("/{room}/{transaction_id}"));
    assert_eq!(requests[1].headers["authorization"], "Bearer T");
    assert_eq!(
        (requests[1].url.query(), &body(1)["msgtype"]),
        (None, &"m.text".into())
    );
    assert_eq!(body(2)["state"], "firing");
}

#[tokio::test]
async fn a_notification_is_one_post_with_its_alerts_and_an_idempotency_key() {
    let server = webhook_server(vec![]).await;
    let events = send_webhook(&server).await;
    assert_eq!(events, [DELIVERED]);
    let requests = received_requests(&server).await;
    assert_eq!(requests.len(), 1);
    assert_eq!(
        requests[0].headers["idempotency-key"],
        "c1-7 2026-11-21T02:52:12Z"
    );
    assert_eq!(requests[0].headers["content-type"], "application/json");

    let body: Value = serde_json::from_slice(&requests[0].body).expect("JSON");
    assert_eq!(body["alerts"].as_array().map(Vec::len), Some(2));
    assert_eq!(
        (&body["state"], &body["consumer"]),
        (&"firing".into(), &"c1".into())
    );
}

#[tokio::test]
async fn ntfy_receives_plain_text_with_a_priority() {
    let server = webhook_server(vec![]).await;
    let notifier = webhook(&server.uri(), Some("ntfy"));
    send(notifier, new_notification(7, webhook_destination()), false).await;
    let request = received_requests(&server).await.remove(0);
    assert_eq!(request.headers["priority"], "urgent");
    assert_eq!(request.headers["content-type"], "text/plain; charset=utf-8");
    assert!(
        String::from_utf8(request.body)
            .expect("text")
            .starts_with("FIRING [critical]")
    );
}

#[tokio::test]
async fn transient_errors_are_retried_with_the_same_key_and_permanent_ones_are_not() {
    for status in [500, 503, 504, 429, 408] {
        let server = webhook_server(vec![ResponseTemplate::new(status)]).await;
        let events = send_webhook(&server).await;
        assert_eq!(events, [DELIVERED], "{status}");
        let requests = received_requests(&server).await;
        assert_eq!(requests.len(), 2, "{status}");
        assert_eq!(
            requests[0].headers["idempotency-key"],
            requests[1].headers["idempotency-key"]
        );
    }

    let server = webhook_server(vec![ResponseTemplate::new(404)]).await;
    let events = send_webhook(&server).await;
    let reason = failure_reason(&events, 7);
    assert!(reason.contains("404"), "{reason}");
}

#[tokio::test]
async fn a_timeout_or_a_crash_resends_with_the_same_key() {
    let slow = ResponseTemplate::new(200).set_delay(LONG_TIMEOUT);
    let server = webhook_server(vec![slow]).await;
    let mut args = ChannelArgs::default();
    args.webhook.webhook_url = server.uri().parse().ok();
    let notifier = build_notifiers(&args, &timeout_policy()).remove(0);

    let events = send(notifier, new_notification(7, webhook_destination()), false).await;
    assert_eq!(events, [DELIVERED]);
    send(
        webhook(&server.uri(), None),
        new_notification(7, webhook_destination()),
        true,
    )
    .await;

    let requests = received_requests(&server).await;
    let keys: Vec<_> = requests
        .iter()
        .map(|request| &request.headers["idempotency-key"])
        .collect();
    assert_eq!(keys.len(), 3);
    assert!(keys.iter().all(|key| *key == keys[0]), "{keys:?}");
}

#[tokio::test]
async fn retries_continue_until_the_outage_ends() {
    let server = webhook_server(vec![ResponseTemplate::new(503); 9]).await;
    let events = send_webhook(&server).await;
    assert_eq!(events, [DELIVERED]);
    assert_eq!(received_requests(&server).await.len(), 10);
}

#[tokio::test]
async fn a_delay_is_reported_once_and_retries_continue() {
    let server = webhook_server(vec![ResponseTemplate::new(503); 8]).await;
    let policy = RetryPolicy {
        fallback_after: Duration::from_millis(50),
        ..fast_policy()
    };
    let notifications = vec![new_notification(7, webhook_destination())];
    let events = send_all(webhook(&server.uri(), None), policy, notifications, false).await;
    let reason = "the webhook returned 503".to_owned();
    assert_eq!(
        events,
        [DeliveryEvent::Delayed { id: 7, reason }, DELIVERED]
    );
}

/// The webhook has just failed, so the circuit breaker is open and no requests are sent for a while. During this pause,
/// the sender still reports waiting notifications as delayed. It also abandons a notification as soon as the
/// notification is too old, without waiting for the pause to end.
#[tokio::test]
async fn notifications_behind_an_open_breaker_are_reported_as_delayed_and_expire() {
    let server = webhook_server(vec![ResponseTemplate::new(503)]).await;
    let policy = RetryPolicy {
        breaker_failures: 1,
        breaker_open: LONG_TIMEOUT * 2,
        breaker_open_max: LONG_TIMEOUT * 2,
        fallback_after: Duration::from_millis(50),
        age_max: Duration::from_millis(400),
        ..fast_policy()
    };
    let mut other = PendingNotification {
        other_alerts: vec![],
        ..new_notification(8, webhook_destination())
    };
    other.alert.rule = "third".to_owned();

    let notifications = vec![new_notification(7, webhook_destination()), other];
    let events = send_all(webhook(&server.uri(), None), policy, notifications, false).await;
    let delayed = |id| DeliveryEvent::Delayed {
        id,
        reason: "the webhook returned 503".to_owned(),
    };
    let reason = "abandoned after 400ms: the webhook returned 503";
    let failed = |id| DeliveryEvent::Failed {
        maybe_sent: false,
        id,
        reason: reason.to_owned(),
    };
    assert_eq!(events.len(), 4, "{events:?}");

    for event in [delayed(7), delayed(8), failed(7), failed(8)] {
        assert!(events.contains(&event), "{event:?}: {events:?}");
    }
    assert_eq!(received_requests(&server).await.len(), 1);
}

#[tokio::test]
async fn a_requested_retry_ends_the_backoff_and_the_pause_of_the_breaker() {
    let server = webhook_server(vec![ResponseTemplate::new(503)]).await;
    let policy = RetryPolicy {
        backoff_initial: LONG_TIMEOUT * 2,
        backoff_max: LONG_TIMEOUT * 2,
        breaker_failures: 1,
        breaker_open: LONG_TIMEOUT * 2,
        breaker_open_max: LONG_TIMEOUT * 2,
        fallback_after: Duration::ZERO,
        ..fast_policy()
    };
    let notifier = webhook(&server.uri(), None);
    let sender = NotificationSender::new("c1", notifier, policy, SystemClock::shared());
    let retry_signal = sender.retry_signal();
    let (requests, queue) = mpsc::channel(1);
    let (events_tx, mut events) = mpsc::channel(1);
    tokio::spawn(sender.run(queue, events_tx));

    let request = SendRequest::new(new_notification(7, webhook_destination()), false);
    requests.send(request).await.expect("taken");
    let event = events.recv().await;
    assert_matches!(event, Some(DeliveryEvent::Delayed { .. }));

    retry_signal.notify_one();
    let event = tokio::time::timeout(LONG_TIMEOUT, events.recv()).await;
    assert_eq!(event, Ok(Some(DELIVERED)));
}

async fn notification_ids(server: &MockServer) -> Vec<String> {
    let requests = received_requests(server).await;
    let keys = requests
        .iter()
        .map(|request| request.headers["idempotency-key"].to_str());
    keys.map(|key| key.expect("text")[..4].to_owned()).collect()
}

#[tokio::test]
async fn a_withdrawn_notification_is_sent_only_if_it_may_have_been_sent_before() {
    let server = webhook_server(vec![]).await;
    let requests = [(7, false), (8, true)].map(|(id, maybe_sent)| {
        let request = SendRequest::new(new_notification(id, webhook_destination()), maybe_sent);
        request.withdrawal.cancel();
        request
    });

    let events = send_requests(webhook(&server.uri(), None), fast_policy(), requests.into()).await;
    assert_eq!(events[0], DeliveryEvent::Withdrawn { id: 7 });
    assert_eq!(notification_ids(&server).await, ["c1-8"]);
}

#[tokio::test]
async fn a_redirect_is_not_followed_and_the_error_names_the_setting() {
    let elsewhere = webhook_server(vec![]).await;
    let redirect = ResponseTemplate::new(308).insert_header("location", elsewhere.uri());
    let server = webhook_server(vec![redirect]).await;
    let events = send_webhook(&server).await;
    let reason = failure_reason(&events, 7);
    assert!(
        reason.contains("308") && reason.contains("AKLIGHT_WEBHOOK_URL"),
        "{reason}"
    );
    assert!(received_requests(&elsewhere).await.is_empty());
}

#[tokio::test]
async fn a_url_with_a_token_is_never_shown() {
    // No server listens on this address, so the delivery fails. The error text must not reveal the secret part of the
    // URL (`s3cret`).
    let unreachable = aklight_app::port_reservation::reserve(0).expect("a port");
    let notifier = webhook(&format!("http://{unreachable}/s3cret"), None);
    let notifications = vec![new_notification(7, webhook_destination())];
    let events = send_all(notifier, short_policy(), notifications, false).await;
    let reason = failure_reason(&events, 7);
    assert!(
        reason.contains("abandoned after") && !reason.contains("s3cret"),
        "{reason}"
    );
}

fn header<'a>(mail: &'a str, name: &str) -> &'a str {
    let line = mail
        .lines()
        .find(|line| line.starts_with(&format!("{name}: ")));
    line.unwrap_or_else(|| panic!("no {name} in {mail}"))
}

#[tokio::test]
async fn an_email_has_one_recipient_a_subject_and_a_message_id() {
    let server = MailServer::start(MailServerConfig::default());
    let events = send_email(&server).await;
    assert_eq!(events, [SENT], "sent, not delivered");
    let mails = server.mails();
    assert_eq!(mails.len(), 1);

    for part in [
        "RCPT TO:<anna@example.org>",
        "To: anna@example.org",
        "From: AKLight",
        "other:",
    ] {
        assert!(mails[0].contains(part), "{part}: {}", mails[0]);
    }

    assert!(!mails[0].contains("ben"), "{}", mails[0]);
    assert_eq!(
        header(&mails[0], "Message-ID"),
        "Message-ID: <c1-7-2026-11-21T02-52-12Z@aklight>"
    );

    let subject = header(&mails[0], "Subject");
    assert_eq!(
        subject,
        "Subject: FIRING (critical): 2 alerts: web on producer1"
    );
}

#[tokio::test]
async fn a_rejected_recipient_does_not_affect_the_others() {
    let server = MailServer::start(MailServerConfig {
        refused_recipient: "ben@",
        ..MailServerConfig::default()
    });
    let notifier = email_notifier(server.address, &fast_policy());
    let notifications = (7..)
        .zip(notifier.destinations())
        .map(|(id, to)| new_notification(id, to))
        .collect();
    let events = send_all(notifier, fast_policy(), notifications, false).await;
    let [
        DeliveryEvent::Delivered {
            id: 7,
            confirmed: false,
        },
        DeliveryEvent::Failed { id: 8, reason, .. },
    ] = &events[..]
    else {
        panic!("{events:?}")
    };

    assert!(reason.contains("550 5.1.1 no such user"), "{reason}");
    let mails = server.mails();
    assert!(
        mails.len() == 1 && mails[0].contains("RCPT TO:<anna@example.org>"),
        "{mails:?}"
    );
}

#[tokio::test]
async fn smtp_4xx_is_retried_and_5xx_is_permanent() {
    let server = MailServer::start(MailServerConfig {
        responses: vec!["451 later"],
        ..Default::default()
    });
    let events = send_email(&server).await;
    assert_eq!(events, [SENT]);

    let mails = server.mails();
    assert_eq!(mails.len(), 2);
    assert_eq!(
        header(&mails[0], "Message-ID"),
        header(&mails[1], "Message-ID")
    );

    let server = MailServer::start(MailServerConfig {
        responses: vec!["550 like spam"],
        ..Default::default()
    });
    let events = send_email(&server).await;
    let reason = failure_reason(&events, 7);
    assert!(reason.contains("like spam"), "{reason}");
    assert_eq!(server.mails().len(), 1);
}

#[tokio::test]
async fn an_unresponsive_smtp_connection_times_out_and_is_retried() {
    let server = MailServer::start(MailServerConfig {
        unresponsive_connections: 1,
        ..MailServerConfig::default()
    });
    let notifier = email_notifier(server.address, &timeout_policy());

    let events = send(notifier, new_notification(7, email_destination()), false).await;
    assert_eq!(events, [SENT]);
    assert_eq!(server.mails().len(), 1);
}

#[tokio::test]
async fn delivery_to_an_unreachable_mail_server_expires() {
    let unreachable = aklight_app::port_reservation::reserve(0).expect("a port");
    let events = send_all(
        email_notifier(unreachable, &fast_policy()),
        short_policy(),
        vec![new_notification(7, email_destination())],
        false,
    )
    .await;
    let reason = failure_reason(&events, 7);
    assert!(
        reason.contains("abandoned after") && reason.contains("refused"),
        "{reason}"
    );
}
