//! Tests of messages by WhatsApp, with a fake Twilio server that works, fails or hangs.

use std::time::{Duration, Instant};

use aklight_notify::sender::DeliveryEvent;
use aklight_notify::{ChannelArgs, Destination, PendingNotification, RetryPolicy};
use aklight_rules::alert::Alert;
use serde_json::json;
use wiremock::matchers::{method, path, path_regex, query_param};
use wiremock::{Mock, MockServer, Request, ResponseTemplate};

use crate::support::sender::{
    LONG_TIMEOUT, build_notifiers, failure_reason, fast_policy, respond_first, send_all,
    timeout_policy,
};
use crate::support::twilio::{MESSAGES, form};

const ANNA: &str = "whatsapp:+34600000089";

fn test_policy() -> RetryPolicy {
    RetryPolicy {
        breaker_failures: 3,
        ..fast_policy()
    }
}

fn settings(base_url: &str, content_sid: Option<&str>) -> ChannelArgs {
    let mut args = ChannelArgs::default();
    args.twilio.twilio_account_sid = Some("AC1".to_owned());
    args.twilio.twilio_auth_token = "s3cret".parse().ok();
    args.twilio.twilio_from_number = Some("+14155238886".to_owned());
    args.twilio.twilio_to_number = Some("+34600000089".to_owned());
    args.twilio.twilio_content_sid = content_sid.map(str::to_owned);
    args.twilio.twilio_base_url = Some(base_url.to_owned());
    args.twilio.whatsapp_per_minute = 4800;
    args
}

fn new_notification(id: u64) -> PendingNotification {
    let alert = Alert {
        // Each message is about a different alert. Otherwise a later message would update an earlier
        // message that still waits to be sent.
        topic: format!("metrics/docker/web{id}/cpu"),
        value: 93.14,
        limit: "> 80".to_owned(),
        since_ms: Some(1_795_229_527_000),
        at_ms: 1_795_229_532_900,
        rule: "cpu-high".to_owned(),
        ..Alert::example()
    };
    PendingNotification::new(
        id,
        Destination::WhatsApp {
            to: ANNA.to_owned(),
        },
        alert,
    )
}

async fn send(
    settings: ChannelArgs,
    policy: RetryPolicy,
    notifications: Vec<PendingNotification>,
    maybe_sent: bool,
) -> Vec<DeliveryEvent> {
    send_all(
        build_notifiers(&settings, &policy).remove(0),
        policy,
        notifications,
        maybe_sent,
    )
    .await
}

async fn send_one(server: &MockServer, id: u64) -> Vec<DeliveryEvent> {
    send(
        settings(&server.uri(), None),
        test_policy(),
        vec![new_notification(id)],
        false,
    )
    .await
}

fn accepted() -> ResponseTemplate {
    ResponseTemplate::new(201)
        .set_body_json(json!({"sid": "SM1", "status": "queued", "error_code": null}))
}

fn refused(status: u16, code: u32) -> ResponseTemplate {
    ResponseTemplate::new(status)
        .set_body_json(json!({"code": code, "message": "no", "status": status}))
}

/// Starts a fake Twilio server. It sends `responses` to the first POSTs, one each, and accepts all later ones. It
/// reports accepted messages as delivered. Its list of messages is empty.
async fn twilio(responses: Vec<ResponseTemplate>) -> MockServer {
    let server = MockServer::start().await;
    respond_first(&server, Some(MESSAGES), responses).await;
    let ok = |body: serde_json::Value| ResponseTemplate::new(200).set_body_json(body);
    let delivered = ok(json!({"sid": "SM1", "status": "delivered", "error_code": null}));
    for mock in [
        Mock::given(method("POST"))
            .and(path(MESSAGES))
            .respond_with(accepted()),
        Mock::given(method("GET"))
            .and(path_regex("/Messages/SM.*[.]json$"))
            .respond_with(delivered),
        Mock::given(method("GET"))
            .and(path(MESSAGES))
            .respond_with(ok(json!({"messages": []}))),
    ] {
        mock.with_priority(100).mount(&server).await;
    }
    server
}

async fn posts(server: &MockServer) -> Vec<Request> {
    let requests = server.received_requests().await.expect("recorded");
    requests
        .into_iter()
        .filter(|request| request.method.as_str() == "POST")
        .collect()
}

async fn lookups(server: &MockServer) -> Vec<Request> {
    let requests = server.received_requests().await.expect("recorded");
    requests
        .into_iter()
        .filter(|r| r.method.as_str() == "GET" && r.url.path() == MESSAGES)
        .collect()
}

fn delivered_events(sid: &str, id: u64) -> Vec<DeliveryEvent> {
    vec![
        DeliveryEvent::Accepted {
            id,
            sid: sid.to_owned(),
        },
        DeliveryEvent::Delivered {
            id,
            confirmed: true,
        },
    ]
}

#[tokio::test]
async fn an_alert_is_one_post_with_the_right_fields() {
    let server = twilio(vec![]).await;
    let events = send_one(&server, 7).await;
    assert_eq!(events, delivered_events("SM1", 7));
    let posts = posts(&server).await;
    assert_eq!(posts.len(), 1);

    let fields = form(&posts[0]);
    assert_eq!(fields.len(), 3);
    assert_eq!(fields["To"], ANNA);
    assert_eq!(fields["From"], "whatsapp:+14155238886");
    assert!(fields["Body"].starts_with("*** THRESHOLD EXCEEDED ***\ncpu-high (critical)\n"));
    assert!(fields["Body"].contains("web7: memory use is 93.1 %, limit > 80"));
    assert!(fields["Body"].ends_with("[c1-7 2026-11-21T02:52:12Z]"));

    // The header holds the account and the token in Base64: `AC1:s3cret`.
    assert_eq!(posts[0].headers["authorization"], "Basic QUMxOnMzY3JldA==");
    assert_eq!(
        posts[0].headers["content-type"],
        "application/x-www-form-urlencoded"
    );
}

#[tokio::test]
async fn status_429_waits_for_retry_after() {
    let response = refused(429, 20429).insert_header("Retry-After", "1");
    let server = twilio(vec![response]).await;
    let started = Instant::now();
    let events = send_one(&server, 1).await;
    assert_eq!(events, delivered_events("SM1", 1));
    assert!(
        started.elapsed() >= Duration::from_secs(1),
        "{:?}",
        started.elapsed()
    );
    assert_eq!(posts(&server).await.len(), 2);
}

#[tokio::test]
async fn transient_failures_are_retried() {
    for response in [
        refused(500, 20500),
        refused(503, 0),
        refused(400, 63018),
        refused(429, 20429),
    ] {
        let server = twilio(vec![response]).await;
        let events = send_one(&server, 1).await;
        assert_eq!(events, delivered_events("SM1", 1));
        assert_eq!(posts(&server).await.len(), 2);
        assert_eq!(lookups(&server).await.len(), 0, "nothing was in doubt");
    }
}

/// A proxy between the consumer and Twilio timed out, so Twilio may have the message. The consumer looks it up before
/// it sends it again.
#[tokio::test]
async fn a_gateway_timeout_causes_a_lookup() {
    for status in [408, 504] {
        let server = twilio(vec![refused(status, 0)]).await;
        let events = send_one(&server, 1).await;
        assert_eq!(events, delivered_events("SM1", 1), "{status}");
        assert_eq!(
            (lookups(&server).await.len(), posts(&server).await.len()),
            (1, 2),
            "{status}"
        );
    }
}

#[tokio::test]
async fn a_permanent_failure_is_not_retried() {
    for (status, code) in [(400, 21211), (401, 20003), (400, 63007), (418, 12345)] {
        let server = twilio(vec![refused(status, code)]).await;
        let events = send_one(&server, 1).await;
        let reason = failure_reason(&events, 1);
        assert!(reason.contains(&code.to_string()), "{reason}");
        assert_eq!(posts(&server).await.len(), 1);
    }
}

#[tokio::test]
async fn outside_the_window_the_template_is_used_and_remembered() {
    let server = twilio(vec![refused(400, 63016)]).await;
    let settings = settings(&server.uri(), Some("HX1"));
    let events = send(
        settings,
        test_policy(),
        vec![new_notification(1), new_notification(2)],
        false,
    )
    .await;
    let delivered = events
        .iter()
        .filter(|e| matches!(e, DeliveryEvent::Delivered { .. }))
        .count();
    assert_eq!(delivered, 2, "{events:?}");

    let posts = posts(&server).await;
    assert_eq!(posts.len(), 3);
    assert!(form(&posts[0]).contains_key("Body"));
    for post in &posts[1..] {
        let fields = form(post);
        assert!(!fields.contains_key("Body"), "{fields:?}");
        assert_eq!(fields["ContentSid"], "HX1");
        let variables: serde_json::Value =
            serde_json::from_str(&fields["ContentVariables"]).expect("JSON");
        assert_eq!(
            (&variables["1"], &variables["2"]),
            (&json!("FIRING"), &json!("cpu-high"))
        );
    }
}

#[tokio::test]
async fn outside_the_window_without_a_template_delivery_fails_with_a_hint() {
    let server = twilio(vec![refused(400, 63016)]).await;
    let events = send_one(&server, 1).await;
    let reason = failure_reason(&events, 1);
    assert!(
        reason.contains("63016") && reason.contains("TWILIO_CONTENT_SID"),
        "{reason}"
    );
    assert_eq!(posts(&server).await.len(), 1);
}

#[tokio::test]
async fn an_accepted_but_undelivered_message_is_resent_as_a_template() {
    let server = twilio(vec![]).await;
    let failed = json!({"sid": "SM1", "status": "undelivered", "error_code": 63016});
    Mock::given(method("GET"))
        .and(path("/2010-04-01/Accounts/AC1/Messages/SM1.json"))
        .respond_with(ResponseTemplate::new(200).set_body_json(failed))
        .up_to_n_times(1)
        .with_priority(1)
        .mount(&server)
        .await;

    let settings = settings(&server.uri(), Some("HX1"));
    let events = send(settings, test_policy(), vec![new_notification(1)], false).await;
    assert_eq!(
        events.last(),
        Some(&DeliveryEvent::Delivered {
            id: 1,
            confirmed: true
        })
    );

    let posts = posts(&server).await;
    assert_eq!(posts.len(), 2);
    assert!(form(&posts[1]).contains_key("ContentSid"));
}

#[tokio::test]
async fn after_a_timeout_an_accepted_message_is_not_resent() {
    let server = twilio(vec![accepted().set_delay(LONG_TIMEOUT)]).await;
    let found = json!({"messages": [
        {"sid": "SM8", "status": "sent", "error_code": null, "body": "other [c1-77 2026-11-21T02:52:12Z]"},
        {"sid": "SM9", "status": "sent", "error_code": null, "body": "x\n[c1-7 2026-11-21T02:52:12Z]"},
    ]});
    Mock::given(method("GET"))
        .and(path(MESSAGES))
        .and(query_param("To", ANNA))
        .and(query_param("From", "whatsapp:+14155238886"))
        .and(query_param("DateSent>", "2026-11-21"))
        .respond_with(ResponseTemplate::new(200).set_body_json(found))
        .with_priority(1)
        .mount(&server)
        .await;

    let events = send(
        settings(&server.uri(), None),
        timeout_policy(),
        vec![new_notification(7)],
        false,
    )
    .await;
    assert_eq!(events, delivered_events("SM9", 7));
    assert_eq!(posts(&server).await.len(), 1);
}

#[tokio::test]
async fn after_a_timeout_a_lost_message_is_resent() {
    let server = twilio(vec![accepted().set_delay(LONG_TIMEOUT)]).await;
    let events = send(
        settings(&server.uri(), None),
        timeout_policy(),
        vec![new_notification(7)],
        false,
    )
    .await;
    assert_eq!(events, delivered_events("SM1", 7));
    assert_eq!(lookups(&server).await.len(), 1);
    assert_eq!(posts(&server).await.len(), 2);
}

#[tokio::test]
async fn a_notification_in_doubt_is_looked_up_first() {
    let server = twilio(vec![]).await;
    let events = send(
        settings(&server.uri(), None),
        test_policy(),
        vec![new_notification(7)],
        true,
    )
    .await;
    assert_eq!(events, delivered_events("SM1", 7));

    let received: Vec<_> = server.received_requests().await.expect("recorded");
    let methods: Vec<_> = received
        .iter()
        .map(|request| request.method.as_str())
        .collect();
    assert_eq!(methods, ["GET", "POST", "GET"]);

    // If Twilio's id of a message is known, only the status of the message is requested.
    let with_sid = PendingNotification {
        sid: Some("SM5".to_owned()),
        ..new_notification(8)
    };
    let events = send(
        settings(&server.uri(), None),
        test_policy(),
        vec![with_sid],
        true,
    )
    .await;
    assert_eq!(
        events,
        [DeliveryEvent::Delivered {
            id: 8,
            confirmed: true
        }]
    );
    assert_eq!(posts(&server).await.len(), 1);
}

#[tokio::test]
async fn the_breaker_opens_blocks_requests_and_closes_again() {
    let server = twilio(vec![refused(500, 0), refused(500, 0), refused(500, 0)]).await;
    let notifications = vec![
        new_notification(1),
        new_notification(2),
        new_notification(3),
    ];
    let started = Instant::now();
    let events = send(
        settings(&server.uri(), None),
        test_policy(),
        notifications,
        false,
    )
    .await;
    let delivered = events
        .iter()
        .filter(|e| matches!(e, DeliveryEvent::Delivered { .. }))
        .count();
    assert_eq!(delivered, 3, "{events:?}");
    assert!(
        started.elapsed() >= Duration::from_millis(400),
        "open for {:?}",
        started.elapsed()
    );

    // Six requests are expected: three that fail, and three that succeed. None may be sent in between, while the
    // circuit breaker is open.
    assert_eq!(posts(&server).await.len(), 6);
}

#[tokio::test]
async fn delivery_to_an_unreachable_twilio_expires() {
    // No server listens on this address, so every attempt to send fails, until the message is too old and is abandoned.
    let address = aklight_app::port_reservation::reserve(0).expect("a port");
    let base_url = format!("http://{address}");
    let age_max = Duration::from_millis(200);
    let policy = RetryPolicy {
        age_max,
        breaker_failures: 100,
        ..test_policy()
    };
    let events = send(
        settings(&base_url, None),
        policy,
        vec![new_notification(1)],
        false,
    )
    .await;

    let reason = failure_reason(&events, 1);
    assert!(
        reason.contains("abandoned after") && reason.contains("refused"),
        "{reason}"
    );
}

/// The consumer reads only the beginning of a very long reply, so that the reply cannot fill its memory. The HTTP
/// status indicates that Twilio accepted the message, so the consumer treats the message as sent.
#[tokio::test]
async fn an_oversized_response_is_not_read_completely() {
    let long = json!({"sid": "SM1", "status": "queued", "filler": "x".repeat(5 << 20)});
    let server = twilio(vec![ResponseTemplate::new(201).set_body_json(long)]).await;
    let events = send_one(&server, 1).await;
    assert_eq!(
        events,
        [DeliveryEvent::Delivered {
            id: 1,
            confirmed: false
        }]
    );
}

#[tokio::test]
async fn the_rate_limit_delays_messages_after_the_burst() {
    let server = twilio(vec![]).await;
    let mut settings = settings(&server.uri(), None);
    // With this limit, the first five messages are sent at once, and then one message every half
    // second.
    settings.twilio.whatsapp_per_minute = 120;

    let started = Instant::now();
    let events = send(
        settings,
        test_policy(),
        (1..=7).map(new_notification).collect(),
        false,
    )
    .await;
    assert_eq!(
        events
            .iter()
            .filter(|e| matches!(e, DeliveryEvent::Delivered { .. }))
            .count(),
        7
    );
    assert!(
        started.elapsed() >= Duration::from_millis(900),
        "{:?}",
        started.elapsed()
    );
}
