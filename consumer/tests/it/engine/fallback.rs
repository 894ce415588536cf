//! Tests of fallback channels, which report alerts that another channel does not deliver.

use std::collections::HashSet;

use super::*;

#[test]
fn an_undeliverable_notification_is_printed_and_tried_ever_more_rarely() {
    let mut harness = TestEngine::new(RULES);
    harness.feed("metrics/docker/web/memory", 90.0);
    assert_eq!(harness.printed(), "", "this rule notifies WhatsApp only");
    let id = harness.take_ids()[0];
    harness.fail(id, "code 63016");
    harness.engine.commit(NOW_MS);

    let printed = harness.printed();
    assert!(
        printed.contains("63016") && printed.contains("keeps trying"),
        "{printed}"
    );
    assert!(printed.contains("whatsapp:+34*******89"), "{printed}");
    assert_eq!(printed.matches(FIRED).count(), 1, "{printed}");

    let mut attempts = Vec::new();
    for minute in 1..=100 {
        let now_ms = NOW_MS + minute * 60_000;
        harness.tick(now_ms);
        for id in harness.take_ids() {
            harness.fail_at(id, "code 63016", now_ms);
            attempts.push(minute);
        }
    }
    assert_eq!(attempts, [1, 3, 7, 15, 31, 61, 91]);
    assert_eq!(harness.count_printed(FIRED), 1);

    harness.send_action("retry", "+", "#", 0);
    harness.tick(NOW_MS + 100 * 60_000);
    assert_eq!(harness.deliver(NOW_MS + 100 * 60_000), 1);
    assert_eq!(harness.engine.status().channel_errors, []);
}

#[test]
fn a_channel_that_fails_falls_back_to_the_next_that_is_set_up() {
    let rules = &rule(
        "hot",
        "+/cpu",
        "fire = '> 80'\nnotify = ['whatsapp']\nfallback = ['webhook', 'email']",
    );
    let mut harness = TestEngine::new(rules);
    harness.feed(CPU, 90.0);

    let id = harness.take_ids()[0];
    harness.fail(id, "code 63016");
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.take_emails().len(), 1, "the webhook is not set up");
    let records = harness.take_events("deliveries/c1/whatsapp");
    assert_eq!(records.last().expect("one")["reason"], "code 63016");
}

/// If a channel delivers nothing, the fallback channel must report the alert. The fallback channel reports it only
/// once, even if the failing channel has several recipients. There is no second report when the failing channel later
/// delivers its notifications or abandons them.
#[test]
fn a_delayed_channel_falls_back_once_and_is_retried() {
    let mut harness = TestEngine::with_two_recipients(EMAIL_RULE);
    harness.feed(CPU, 90.0);
    let email_ids = harness.take_ids();
    assert_eq!(email_ids.len(), 2);

    harness.delay(email_ids[0], "refused", NOW_MS);
    harness.engine.commit(NOW_MS);
    let requests = harness.expect_requests(1);
    let whatsapp = requests[0].notification.id;
    assert_eq!(
        requests[0].notification.destination.channel(),
        Channel::WhatsApp
    );

    harness.confirm(whatsapp, NOW_MS);
    // After a restart, the consumer still knows that WhatsApp reported the alert in place of the delayed e-mail.
    harness.engine.commit(NOW_MS + 2);
    let records = harness.take_events("deliveries/c1/email");
    let mut harness = harness.restart();
    assert_eq!(harness.take_ids(), email_ids, "the e-mails are still tried");

    harness.delay(email_ids[1], "refused", NOW_MS);
    harness.fail(email_ids[0], "too old");
    harness.accept(email_ids[1], NOW_MS);
    harness.engine.commit(NOW_MS);
    harness.assert_sent(0, "WhatsApp has already reported the alert");

    let records = [records, harness.take_events("deliveries/c1/email")].concat();
    let statuses_to = |to: &str| statuses(records.iter().filter(|record| record["to"] == to));
    // After the restart, the consumer resends all records that the broker had not confirmed. So
    // this test ignores repeated records.
    assert_eq!(
        dedup(statuses_to("anna@example.org")),
        ["queued", "delayed", "failed"]
    );
    assert_eq!(
        dedup(statuses_to("ben@example.org")),
        ["queued", "delayed", "sent"]
    );
}

fn dedup(mut statuses: Vec<String>) -> Vec<String> {
    let mut seen = HashSet::new();
    statuses.retain(|one| seen.insert(one.clone()));
    statuses
}

/// Each channel that reported an alert as firing also reports its resolution. Here, a delayed e-mail makes the consumer
/// fall back to WhatsApp. WhatsApp must then report the resolution only once, even if the e-mail about it is delayed
/// too.
#[test]
fn a_fallback_channel_also_gets_the_resolution() {
    let mut harness = TestEngine::new(EMAIL_RULE);
    harness.feed(CPU, 90.0);
    let mail = harness.take_ids()[0];
    harness.delay(mail, "refused", NOW_MS);
    harness.engine.commit(NOW_MS);

    let whatsapp = harness.take_ids()[0];
    for id in [whatsapp, mail] {
        harness.confirm(id, NOW_MS);
    }
    harness.engine.commit(NOW_MS + 2);

    // The test restarts the consumer, which must remember that the fallback channel reported the alert.
    let mut harness = harness.restart();
    harness.feed(CPU, 10.0);
    let requests = harness.take_unconfirmed();
    let sent = requests.iter().map(|request| &request.notification);
    let notified: Vec<_> = sent
        .map(|notification| (notification.destination.channel(), notification.alert.kind))
        .collect();
    assert_eq!(
        notified,
        [
            (Channel::WhatsApp, ChangeKind::Resolved),
            (Channel::Email, ChangeKind::Resolved)
        ]
    );

    harness.confirm(requests[0].notification.id, NOW_MS);
    harness.delay(requests[1].notification.id, "refused", NOW_MS);
    harness.engine.commit(NOW_MS);
    harness.assert_sent(0, "WhatsApp has already reported the resolution");

    // The e-mails work again, so the next alert does not need the fallback channel.
    harness.confirm(requests[1].notification.id, NOW_MS);
    harness.feed(CPU, 90.0);
    assert_eq!(harness.take_whatsapp_kinds(), []);
}

/// An alert ends before the e-mail about it is known to be delayed, so the fallback channel reports
/// nothing.
#[test]
fn an_already_resolved_alert_does_not_fall_back() {
    let mut harness = TestEngine::new(EMAIL_RULE);
    harness.feed(CPU, 90.0);
    harness.feed(CPU, 10.0);
    let requests = harness.take_unconfirmed();
    assert!(
        requests.len() == 1 && requests[0].withdrawal.is_cancelled(),
        "{requests:?}"
    );

    harness.delay(requests[0].notification.id, "refused", NOW_MS);
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.take_whatsapp_kinds(), []);
}

/// An e-mail about an alert is delayed, so a fallback channel reports the alert instead. A user then silences the
/// alert. During the silence, it ends and fires again without any notification. After the silence is removed, the alert
/// ends a second time. The fallback channel must report this resolution.
#[test]
fn a_fallback_channel_gets_the_resolution_after_a_silence() {
    let mut harness = TestEngine::new(EMAIL_RULE);
    harness.feed(CPU, 90.0);
    let id = harness.take_ids()[0];
    harness.delay(id, "refused", NOW_MS);
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.take_whatsapp_kinds(), [ChangeKind::Fired]);

    let action_json = |action: &str, until: u64| {
        format!(
            r#"{{"ts":{NOW_MS},"action":"{action}","rule":"+","match":"metrics/#","by":"b","until":{until}}}"#
        )
    };
    harness.payload("actions/alerts", &action_json("silence", NOW_MS + 60_000));
    for value in [10.0, 90.0] {
        harness.sample(CPU, value);
        harness.engine.commit(NOW_MS + 2);
    }

    harness.payload("actions/alerts", &action_json("unsilence", 0));
    for value in [90.0, 10.0] {
        harness.sample(CPU, value);
        harness.engine.commit(NOW_MS + 3);
    }
    assert_eq!(harness.take_whatsapp_kinds(), [ChangeKind::Resolved]);
}

/// If a notification is delayed and its rule has no fallback channel, the alert is printed on the console.
#[test]
fn a_delayed_alert_without_a_fallback_is_printed() {
    let rules = EMAIL_RULE.replace("fallback", "# fallback");
    let mut harness = TestEngine::with_two_recipients(&rules);
    harness.feed(CPU, 90.0);
    for id in harness.take_ids() {
        harness.delay(id, "refused", NOW_MS);
        harness.fail(id, "too old");
    }
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.count_printed(FIRED), 1);
    harness.assert_printed("delayed (refused)");
}

/// The fallback channel sends no extra notification if it is also a regular channel of the rule, because it has already
/// reported the alert. If two channels fail, their fallback reports the alert only once.
#[test]
fn a_fallback_notifies_no_channel_twice() {
    let by_all = EMAIL_RULE.replace("notify = [\"email\"]", "");
    let mut harness = TestEngine::new(&by_all);
    harness.feed(CPU, 90.0);
    let ids = harness.take_ids();
    let whatsapp = ids[0];
    let mail = ids[1];
    harness.confirm(whatsapp, NOW_MS);
    harness.fail(mail, "refused");
    harness.engine.commit(NOW_MS);
    harness.assert_sent(0, "WhatsApp has already reported the alert");
    assert_eq!(harness.count_printed(FIRED), 1);

    // In the second case, both channels of a rule fail, and no other channel is left as a fallback. The console must
    // show the alert only once.
    let both = EMAIL_RULE.replace("[\"email\"]", "[\"email\", \"whatsapp\"]");
    let mut harness = TestEngine::new(&both);
    harness.feed(CPU, 90.0);
    for id in harness.take_ids() {
        harness.fail(id, "refused");
        harness.engine.commit(NOW_MS);
    }

    harness.engine.commit(NOW_MS + 1);
    assert!(harness.take_requests().is_empty());
    assert_eq!(harness.count_printed(FIRED), 1);
}

#[test]
fn a_full_channel_queue_does_not_block_other_channels() {
    let mut harness = EngineSetup {
        is_persistent: false,
        ..EngineSetup::new(EMAIL_RULE)
    }
    .start(NOW_MS);

    // Fill the queue of the e-mail channel to its limit, with one notification for each alert. The full queue must not
    // block the notification that the fallback channel, WhatsApp, sends below.
    for n in 0..256 {
        harness.feed(&format!("metrics/docker/m{n}/cpu"), 90.0);
    }

    let requests = harness.take_unconfirmed();
    assert_eq!(requests.len(), 256);
    let id = requests[0].notification.id;
    harness.delay(id, "refused", NOW_MS);
    harness.engine.commit(NOW_MS + 1);
    assert_eq!(harness.take_whatsapp_kinds(), [ChangeKind::Fired; 256]);
}
