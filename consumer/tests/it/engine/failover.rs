//! Tests of a takeover by another consumer with the same id.

use super::*;

/// A consumer's host fails, and some of the monitored producers fail at the same time. A second consumer with the same
/// id takes over. It must report these producers as absent, although only the first consumer ever received samples from
/// them.
#[test]
fn a_successor_detects_absence_of_topics_seen_by_its_predecessor() {
    let mut harness = TestEngine::new(ABSENCE_RULE);
    let absent = ",\"aklight.alert.absent\":\"10s\"";
    let removal = info(absent).replace("\"value\":1", "\"value\":0");
    let firing_record = |topic: &str| {
        let record = format!(
            "{{\"ts\":1,\"state\":\"firing\",\"rule\":\"silent\",\"topic\":\"{topic}\",\"consumer\":\"c1\"}}"
        );
        message(&format!("alerts/silent/{topic}"), &record)
    };
    let topics = [
        "metrics/docker/host2/cpu",
        "metrics/docker/host3/cpu",
        "metrics/docker/host2/web/state",
        "metrics/docker/host2/old/state",
        "metrics/docker/host2/db/state",
    ];

    let predecessor = PredecessorState {
        infos: vec![
            message("info/docker/host2/web", &info(absent)),
            message("info/docker/host2/db", &info("")),
            message("info/docker/host2/old", &removal),
        ],
        last_samples: topics
            .map(|topic| message(topic, r#"{"value":1}"#))
            .to_vec(),
        alerts: vec![firing_record("metrics/docker/host3/cpu")],
        ..PredecessorState::default()
    };
    harness.engine.take_over(&predecessor, NOW_MS);
    harness.engine.set_receiving_since(Some(NOW_MS));
    harness.tick(NOW_MS);
    harness.take_events("");
    harness.tick(NOW_MS + 9_000);
    assert_eq!(harness.take_statuses("alerts/"), [""; 0]);

    harness.tick(NOW_MS + 31_000);
    let recorded = harness.take_events("history/alerts/");
    let absent_topics: Vec<_> = recorded
        .iter()
        .map(|record| record["topic"].as_str())
        .collect();
    assert_eq!(
        absent_topics,
        [
            Some("metrics/docker/host2/cpu"),
            Some("metrics/docker/host2/web/state")
        ]
    );
}

/// Lets a second consumer take over, and gives it a sample above the rule's limit at the time `later_ms`.
/// Returns whether the second consumer then sends a notification.
fn notifies_after_takeover(stored: &PredecessorState, rules: &str, later_ms: u64) -> bool {
    let mut second = TestEngine::new(rules);
    second.engine.take_over(stored, NOW_MS);
    second.feed_at(CPU, later_ms, 91.0);
    !second.take_requests().is_empty()
}

#[test]
fn a_successor_sends_only_suppressed_notifications() {
    let later_ms = NOW_MS + 60_000;
    // The quiet hours are chosen to include `NOW_MS` (02:52:07 UTC), the time of the first sample, and to end before
    // `later_ms`.
    let quiet = format!("[quiet]\nfrom = \"02:00\"\nto = \"02:53\"\nzone = \"UTC\"\n{RULES}");
    let mut harness = TestEngine::new(&quiet);
    harness.feed(CPU, 90.0);
    harness.assert_sent(0, "suppressed in quiet hours");
    let mut stored = harness.take_records();
    assert!(
        notifies_after_takeover(&stored, &quiet, later_ms),
        "nobody was notified in the quiet hours"
    );

    harness.feed_at(CPU, later_ms, 90.0);
    assert_eq!(harness.deliver(later_ms), 2, "sent after the quiet hours");
    harness.publish(&mut stored);
    assert!(
        !notifies_after_takeover(&stored, &quiet, later_ms),
        "sent only once"
    );

    let mut harness = TestEngine::new(RULES);
    harness.feed(CPU, 90.0);
    let until = NOW_MS + 50_000;
    harness.send_action("silence", "+", "#", until);
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.deliver(NOW_MS), 2, "sent before the silence");
    assert!(
        !notifies_after_takeover(&harness.take_records(), RULES, later_ms),
        "already sent"
    );
}

/// A consumer's host is lost, together with all notifications that were waiting on it. Another consumer with the same
/// id takes over. It sends every notification that the broker's records do not show as sent.
#[test]
fn a_successor_resends_unconfirmed_notifications() {
    let mut first = TestEngine::grouping(RULES, 5_000);
    first.sample(CPU, 90.0);
    first.sample("metrics/docker/db/cpu", 90.0);
    first.engine.commit(NOW_MS + 5_000);
    let lost = first.take_unconfirmed();
    let whatsapp = &lost[0].notification;
    let mail = &lost[1].notification;

    // The two alerts have caused an e-mail and a WhatsApp message. Mark only the e-mail as sent, and then end the first
    // alert. The consumer that takes over must repeat the WhatsApp message but not the e-mail.
    first.accept(mail.id, NOW_MS);
    first.feed_at(CPU, NOW_MS + 6_000, 10.0);
    let predecessor = first.take_records();
    assert_eq!(predecessor.alerts.len(), 2);

    let mut second = TestEngine::grouping(RULES, 5_000);
    second.take_over(&predecessor, NOW_MS + 30_000);
    let requests = second.take_requests();
    let notified: Vec<_> = requests
        .iter()
        .map(
            |SendRequest {
                 notification,
                 maybe_sent,
                 ..
             }| {
                let alerts = notification
                    .alerts()
                    .map(|a| (a.topic.as_str(), a.state().as_str()));
                (
                    notification.destination.channel(),
                    *maybe_sent,
                    alerts.collect::<Vec<_>>(),
                )
            },
        )
        .collect();

    let resolved = (CPU, "ok");
    let firing = ("metrics/docker/db/cpu", "firing");
    let expect = [
        (Channel::WhatsApp, true, vec![firing]),
        (Channel::WhatsApp, false, vec![resolved]),
        (Channel::Email, false, vec![resolved]),
    ];
    assert_eq!(notified, expect, "the e-mail about `db` was already sent");

    let resent = &requests[0].notification;
    assert_eq!(
        (resent.id, resent.reference("c1")),
        (whatsapp.id, whatsapp.reference("c1"))
    );

    let text = describe(&resent.alert);
    assert_eq!(text, "db: CPU use is 90.0 %, limit > 80");
    // The ids of new notifications continue after those of the first consumer, so that a new notification is not
    // mistaken for one that was already sent.
    second.sample_at("metrics/docker/new/cpu", NOW_MS + 30_000, 90.0);
    second.engine.commit(NOW_MS + 35_000);

    let used_ids: Vec<_> = lost
        .iter()
        .chain(&requests)
        .map(|request| request.notification.id)
        .collect();
    let new = second.take_requests();
    assert!(
        new.len() == 2
            && new
                .iter()
                .all(|request| !used_ids.contains(&request.notification.id)),
        "{new:?}"
    );

    // A third consumer, which takes over from the second, finds that all notifications were sent.
    second.engine.commit(NOW_MS + 35_000);
    let mut combined = predecessor;
    second.publish(&mut combined);
    let mut third = TestEngine::grouping(RULES, 5_000);
    third.take_over(&combined, NOW_MS + 60_000);
    assert_eq!(third.take_requests().len(), 0);
}

/// An alert resolved and became pending again before anybody was notified. The value of the new alert must not appear
/// in the resolved notification of the previous one.
#[test]
fn a_successor_resolves_without_the_value_of_the_next_alert() {
    let rules = RULES.replace("fire = \"> 80\"", "fire = \"> 80\"\nfor = \"10s\"");
    assert_ne!(rules, RULES);
    let mut first = TestEngine::new(&rules);
    for (offset_ms, value) in [(0, 90.0), (10_000, 91.0), (11_000, 10.0), (12_000, 93.0)] {
        first.feed_at(CPU, NOW_MS + offset_ms, value);
    }

    let mut second = TestEngine::new(&rules);
    second.take_over(&first.take_records(), NOW_MS + 30_000);
    let notified = second.take_alerts(|alert| describe(&alert));
    assert_eq!(
        notified.first().map(String::as_str),
        Some(
            "web: the previous alert is over; the alert was: web: CPU use is 91.0 %, limit > 80, for 10s"
        )
    );
    assert!(
        notified.iter().all(|text| !text.contains("93")),
        "{notified:?}"
    );
}

/// A consumer dies before it has sent its e-mails and before it has stored all its records at the broker. A second
/// consumer with the same id takes over. It sends the one e-mail that the stored records mention, and later an e-mail
/// about the resolution of that alert. Then the first consumer is started again, and must send nothing.
#[test]
fn a_returning_consumer_does_not_repeat_its_successors_notifications() {
    let mut first = TestEngine::new(EMAIL_RULE);
    first.feed(CPU, 90.0);
    let mut predecessor = first.take_records();
    // The records about the second alert never reach the broker.
    first.feed("metrics/docker/db/cpu", 90.0);
    assert_eq!(first.take_ids().len(), 2);

    let stopped = first.stop();
    let mut second = TestEngine::new(EMAIL_RULE);
    second.take_over(&predecessor, NOW_MS + 30_000);
    assert_eq!(second.deliver(NOW_MS + 30_000), 1);
    second.feed_at(CPU, NOW_MS + 30_000, 10.0);
    assert_eq!(second.deliver(NOW_MS + 30_000), 1);
    second.publish(&mut predecessor);
    assert_eq!(
        predecessor.deliveries.len(),
        4,
        "two e-mails, each queued and sent: {:?}",
        predecessor.deliveries
    );

    let mut returned = stopped.standby(NOW_MS);
    returned.engine.commit(NOW_MS + 60_000);
    assert_eq!(
        (
            returned.take_requests().len(),
            returned.take_statuses("").len()
        ),
        (0, 0),
        "it is the standby"
    );

    returned.engine.take_over(&predecessor, NOW_MS + 60_000);
    returned.engine.activate(NOW_MS + 60_000);
    returned.engine.commit(NOW_MS + 60_000);
    assert_eq!(returned.take_requests().len(), 0);

    // `returned` is the first consumer after its restart. Its state file still holds records that are queued for the
    // broker. `returned` sends these records under their old sequence numbers, but updates them to the current status
    // of each alert and e-mail. Only the history still says that the alerts have fired.
    assert_eq!(
        returned.take_statuses(""),
        [
            "ok",
            "firing",
            "delivered",
            "ok",
            "ok",
            "firing",
            "withdrawn",
            "ok"
        ]
    );
}

/// A consumer dies before it acknowledges the processed samples to the broker. The consumer that takes over receives
/// these samples again, but does not repeat the notifications that they caused.
#[test]
fn samples_redelivered_after_a_takeover_do_not_notify_again() {
    let mut first = TestEngine::new(RULES);
    for value in [90.0, 50.0] {
        first.feed(CPU, value);
        assert_eq!(first.deliver(NOW_MS), 2);
    }

    let mut second = TestEngine::new(RULES);
    second.engine.take_over(&first.take_records(), NOW_MS);
    for value in [90.0, 50.0] {
        second.sample(CPU, value);
    }

    second.engine.commit(NOW_MS);
    assert_eq!(
        (
            second.take_requests().len(),
            second.take_statuses("alerts/").len()
        ),
        (0, 0)
    );
}

/// A notification fails permanently, and the consumer dies before the fallback channel has delivered the alert. The
/// consumer that takes over sends the alert through the fallback channel.
#[test]
fn a_successor_sends_a_pending_fallback_notification() {
    let rules = RULES.replace("notify", "fallback = [\"email\"]\nnotify");
    let mut first = TestEngine::new(&rules);
    first.feed("metrics/docker/web/memory", 90.0);
    let id = first.take_ids()[0];
    first.fail(id, "code 63016");
    first.engine.commit(NOW_MS);
    let mut second = TestEngine::new(&rules);
    second.take_over(&first.take_records(), NOW_MS + 30_000);
    assert_eq!(second.take_emails().len(), 1);
}

/// A consumer dies while it is retrying a notification. A fallback channel has already reported the notification's
/// alert. The consumer that takes over keeps trying to send the notification, and does not use the fallback channel
/// again.
#[test]
fn a_successor_retries_a_delayed_notification_without_a_second_fallback() {
    let rules = RULES.replace("notify", "fallback = [\"email\"]\nnotify");
    let mut first = TestEngine::new(&rules);
    first.feed("metrics/docker/web/memory", 90.0);
    let late = first.take_ids()[0];
    first.delay(late, "429", NOW_MS);
    first.engine.commit(NOW_MS + 1);

    let by_mail = first.take_ids()[0];
    first.confirm(by_mail, NOW_MS + 1);
    first.engine.commit(NOW_MS + 1);
    let mut second = TestEngine::new(&rules);
    second.take_over(&first.take_records(), NOW_MS + 30_000);

    let requests = second.take_unconfirmed();
    assert_eq!(requests.len(), 1, "{requests:?}");
    assert_eq!(
        requests[0].notification.destination.channel(),
        Channel::WhatsApp
    );

    second.delay(requests[0].notification.id, "429", NOW_MS + 90_000);
    second.engine.commit(NOW_MS + 90_001);
    assert_eq!(second.take_requests().len(), 0);
}

#[test]
fn a_successor_sends_the_resolution_to_the_fallback_channel() {
    let mut first = TestEngine::new(EMAIL_RULE);
    first.feed(CPU, 90.0);
    let mail = first.take_ids()[0];
    first.delay(mail, "refused", NOW_MS);
    first.engine.commit(NOW_MS);

    let whatsapp = first.take_ids()[0];
    for id in [whatsapp, mail] {
        first.confirm(id, NOW_MS + 1);
    }
    first.engine.commit(NOW_MS + 1);

    let predecessor = first.take_records();
    let mut second = TestEngine::new(EMAIL_RULE);
    second.take_over(&predecessor, NOW_MS + 30_000);
    assert_eq!(second.take_whatsapp_kinds(), []);
    second.feed_at(CPU, NOW_MS + 40_000, 10.0);
    assert_eq!(second.take_whatsapp_kinds(), [ChangeKind::Resolved]);
}

#[test]
fn a_successor_continues_pending_durations_by_the_source_clock() {
    let rules = RULES.replace("repeat = \"30s\"", "for = \"1m\"");
    for skew_ms in [-600_000, 0, 600_000] {
        let source = |now_ms: u64| now_ms.saturating_add_signed(skew_ms);
        let sample = |now_ms| format!(r#"{{"ts":{},"value":95}}"#, source(now_ms));
        let mut first = TestEngine::new(&rules);
        first.payload(CPU, &sample(NOW_MS));
        first.engine.commit(NOW_MS);

        let mut second = TestEngine::new(&rules);
        second.engine.take_over(&first.take_records(), NOW_MS);
        for after_ms in [30_000, 59_000, 60_000] {
            let now_ms = NOW_MS + after_ms;
            second.payload_at(CPU, &sample(now_ms), now_ms);
            second.engine.commit(now_ms);
            assert_eq!(
                second.take_requests().is_empty(),
                after_ms < 60_000,
                "{skew_ms} {after_ms}"
            );
        }
    }
}

#[test]
fn a_successor_applies_silences_to_a_renamed_container() {
    let silence = format!(
        r#"{{"action":"silence","rule":"+","match":"metrics/docker/+/web/#","until":{}}}"#,
        NOW_MS + 60_000
    );
    let last = r#"{"ts":1,"value":0,"id":"abc","renamed":"shop"}"#;
    let predecessor = PredecessorState {
        infos: vec![
            message("info/docker/p/web", last),
            message("info/docker/p/shop", &info(r#","formerly":"web""#)),
        ],
        actions: vec![message("actions/alerts", &silence)],
        ..PredecessorState::default()
    };
    let mut harness = TestEngine::new(MEMORY_RULE);
    harness.engine.take_over(&predecessor, NOW_MS);
    harness.feed("metrics/docker/p/shop/memory", 99.0);
    assert!(harness.take_requests().is_empty());
}

/// Retention has deleted all actions and deliveries. Only the newest record of each alert and of the consumer is left.
#[test]
fn a_successor_restores_silences_from_the_status_and_repeats_no_notification() {
    let mut first = TestEngine::new(RULES);
    first.send_action("silence", "+", "shop/#", NOW_MS + HOUR_MS);
    first.feed(CPU, 90.0);
    assert_eq!(first.deliver(NOW_MS), 2);

    first.feed("metrics/docker/db/cpu", 90.0);
    let before = first.engine.status();
    assert_eq!(before.silences.len(), 1);
    let status = Some(message(
        "consumers/c1",
        &serde_json::to_string(&before).expect("JSON"),
    ));
    let predecessor = PredecessorState {
        status,
        deliveries: Vec::new(),
        ..first.take_records()
    };

    let mut second = TestEngine::new(RULES);
    second.take_over(&predecessor, NOW_MS);
    let after = second.engine.status();
    assert_eq!(after.silences, before.silences);
    assert_eq!(
        second.take_alerts(|alert| alert.topic),
        ["metrics/docker/db/cpu"; 2],
        "only unsent ones"
    );
}
