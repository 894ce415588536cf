//! Tests of silences, acknowledgements and quiet hours.

use super::*;

#[test]
fn an_acknowledged_alert_sends_no_reminders() {
    let mut harness = TestEngine::new(RULES).connected();
    harness.feed(CPU, 90.0);
    harness.take_requests();
    let ack = r#"{"ts":1,"action":"acknowledge","rule":"hot","match":"metrics/docker/web/#","by":"anna"}"#;
    harness.payload("actions/alerts", ack);
    harness.engine.commit(NOW_MS);

    let records = harness.take_events("alerts/");
    assert_eq!(records.last().expect("one")["acknowledged_by"], "anna");
    harness.tick(NOW_MS + 40_000);
    harness.assert_sent(0, "no reminder");

    // There is no reminder of an acknowledged alert after a restart either. The resolution of the alert is reported,
    // and the next alert causes reminders again.
    let mut harness = harness.restart().connected();
    harness.tick(NOW_MS + 80_000);
    assert!(
        harness
            .take_requests()
            .iter()
            .all(|request| request.maybe_sent),
        "no reminder"
    );

    for (value, kind) in [(10.0, ChangeKind::Resolved), (90.0, ChangeKind::Fired)] {
        harness.feed_at(CPU, NOW_MS + 80_000, value);
        assert_eq!(harness.take_whatsapp_kinds(), [kind]);
    }
    harness.tick(NOW_MS + 120_000);
    assert_eq!(harness.take_whatsapp_kinds(), [ChangeKind::Reminder]);
}

#[test]
fn a_silenced_alert_notifies_after_the_silence_if_still_firing() {
    let mut harness = TestEngine::new(RULES);
    let until = NOW_MS + 60_000;
    let silence = format!(
        r#"{{"ts":{NOW_MS},"action":"silence","rule":"+","match":"metrics/docker/#","by":"anna","until":{until}}}"#
    );
    harness.payload("actions/alerts", &silence);
    harness.sample(CPU, 90.0);
    harness.feed("metrics/docker/other/cpu", 90.0);
    assert!(harness.take_requests().is_empty());
    assert_eq!(
        harness.printed().lines().count(),
        2,
        "the console shows silenced alerts too"
    );
    assert_eq!(harness.take_events("alerts/")[0]["silenced_until"], until);

    harness.sample("metrics/docker/other/cpu", 10.0);
    let mut harness = harness.restart();
    harness.engine.on_tick(until);
    harness.sample_at(CPU, until, 90.0);
    harness.feed_at("metrics/docker/other/cpu", until, 10.0);
    let topics = harness.take_alerts(|alert| alert.topic);
    assert_eq!(topics, [CPU; 2], "a resolved alert needs no notification");
}

#[test]
fn a_resolution_without_further_samples_is_sent_after_the_silence() {
    let mut harness = TestEngine::new(MEMORY_RULE);
    harness.feed(WEB, 99.0);
    assert_eq!(harness.take_requests().len(), 2);
    let until = NOW_MS + 60_000;
    harness.send_action("silence", "+", "#", until);
    harness.remove_web();
    harness.engine.commit(NOW_MS);
    harness.assert_sent(0, "silenced");
    assert_eq!(harness.count_printed(RESOLVED), 1);

    harness.tick(until);
    let notified = harness.take_alerts(|alert| alert.reason);
    assert_eq!(notified, ["the container was removed"; 2]);
}

/// Alerts are silenced for an hour, but a user removes the silence after 33 seconds. The notifications that the silence
/// suppressed are then sent without waiting for the rest of the hour.
#[test]
fn an_unsilence_releases_a_deferred_resolution_and_reminder() {
    let mut harness = TestEngine::new(&format!("{RULES}{MEMORY_RULE}")).connected();
    harness.sample(CPU, 90.0);
    harness.feed(WEB, 99.0);
    assert_eq!(harness.deliver(NOW_MS), 2);

    let until = NOW_MS + 3_600_000;
    harness.send_action("silence", "+", "#", until);
    harness.remove_web();

    // A reminder is due every 30 s. The console shows it despite the silence, and only once.
    for second in [30, 31, 32] {
        harness.tick(NOW_MS + second * 1000);
    }
    harness.assert_sent(0, "silenced");
    assert_eq!(
        harness.printed().matches("for 30s now").count(),
        1,
        "{}",
        harness.printed()
    );

    // The notifications that wait for the end of the silence survive a restart.
    let now_ms = NOW_MS + 33_000;
    let mut harness = harness.stop().start(now_ms);
    harness.engine.set_receiving_since(Some(now_ms));
    let unsilence = r##"{"action":"unsilence","rule":"+","match":"#","by":"anna"}"##;
    harness.payload_at("actions/alerts", unsilence, now_ms);
    harness.tick(now_ms);
    assert_eq!(
        harness.take_whatsapp_kinds(),
        [ChangeKind::Reminder, ChangeKind::Resolved]
    );

    harness.tick(now_ms + 29_000);
    harness.assert_sent(0, "each is sent once");
}

#[test]
fn an_unsilence_removes_the_silence() {
    let mut harness = TestEngine::new(RULES);
    let until = NOW_MS + 60_000;
    harness.send_action("silence", "hot", "#", until);
    harness.send_action("unsilence", "hot", "#", 0);
    harness.payload("actions/alerts", "invalid");
    harness.feed(CPU, 90.0);
    assert_eq!(harness.take_requests().len(), 2);
}

#[test]
fn quiet_hours_defer_and_group_all_but_exempt_severities() {
    // `NOW_MS` is 02:52:07 UTC. The quiet hours are chosen so that the first samples fall within them, and the samples
    // a minute later do not.
    let rules = &[
        "[quiet]\nfrom = '02:00'\nto = '02:53'\nzone = 'UTC'\nexcept = ['critical']\n".to_owned(),
        rule("bad", "+/cpu", "fire = '> 80'\nnotify = ['whatsapp']"),
        rule(
            "worst",
            "+/memory",
            "fire = '> 80'\nseverity = 'critical'\nnotify = ['whatsapp']",
        ),
    ]
    .concat();
    let mut harness = TestEngine::grouping(rules, 5_000);
    harness.sample("metrics/docker/a/cpu", 90.0);
    harness.sample("metrics/docker/b/cpu", 90.0);
    harness.feed("metrics/docker/a/memory", 90.0);
    harness.engine.commit(NOW_MS + 5_000);

    let requests = harness.take_requests();
    assert_eq!(
        (requests.len(), requests[0].notification.alert.rule.as_str()),
        (1, "worst")
    );

    let morning = NOW_MS + 60_000;
    harness.sample_at("metrics/docker/a/cpu", morning, 91.0);
    harness.feed_at("metrics/docker/b/cpu", morning, 91.0);
    harness.engine.commit(morning + 5_000);
    let requests = harness.take_requests();
    assert_eq!(
        (requests.len(), requests[0].notification.alerts().count()),
        (1, 2)
    );
}

/// A test notification is sent at once, even in quiet hours or while everything is silenced, because the user who
/// requested it is waiting.
#[test]
fn a_test_notification_uses_every_channel_at_once_despite_silences() {
    let mut harness = TestEngine::grouping(MEMORY_RULE, 5_000);
    let until = NOW_MS + 60_000;
    harness.send_action("silence", "+", "#", until);
    harness.send_action("test", "+", "#", 0);
    harness.engine.commit(NOW_MS);

    let requests = harness.take_requests();
    assert_eq!(requests.len(), 2, "by WhatsApp and e-mail");
    let mut texts = requests
        .iter()
        .map(|request| &request.notification.alert.custom_text);
    assert!(texts.all(|text| text.contains("requested by anna")));
    harness.assert_printed("requested by anna");
    assert_eq!(harness.take_events("deliveries/").len(), 2);
}

/// Returns an engine with quiet hours in UTC, which has read a backlog at 02:52:07. It had an alert of an hour before.
fn read_past_alert(quiet_from: &str, quiet_to: &str) -> TestEngine {
    let rules =
        format!("[quiet]\nfrom = '{quiet_from}'\nto = '{quiet_to}'\nzone = 'UTC'\n{EMAIL_RULE}");
    let mut harness = TestEngine::new(&rules);
    harness.engine.set_backlog(&[(PartitionId(0), Offset(2))]);
    for (ts, value) in [(NOW_MS - HOUR_MS, 90), (NOW_MS - HOUR_MS + 1_000, 10)] {
        harness.payload(CPU, &format!(r#"{{"ts":{ts},"value":{value}}}"#));
    }

    harness.feed(CPU, 10.0);
    harness
}

#[test]
fn an_alert_of_the_backlog_that_has_begun_and_ended_in_quiet_hours_is_not_sent() {
    read_past_alert("01:00", "02:00").assert_sent(0, "quiet hours");
}

#[test]
fn an_alert_of_the_backlog_that_is_read_in_quiet_hours_is_sent_after_them() {
    let mut harness = read_past_alert("02:00", "02:53");
    harness.assert_sent(0, "quiet hours");

    harness.tick(NOW_MS + 60_000);
    assert_eq!(
        harness.take_alerts(|alert| alert.kind),
        [ChangeKind::Resolved]
    );
}

#[test]
fn an_alert_acknowledged_during_a_silence_is_not_sent_afterwards() {
    let mut harness = TestEngine::new(RULES);
    let until = NOW_MS + 60_000;
    for action in ["silence", "acknowledge"] {
        harness.send_action(action, "+", "#", until);
        harness.sample(CPU, 90.0);
    }
    harness.engine.on_tick(until);
    harness.feed_at(CPU, until, 90.0);
    assert!(harness.take_requests().is_empty());
}

#[test]
fn an_acknowledged_absence_is_recorded_with_its_current_duration() {
    let mut harness = TestEngine::new(ABSENCE_RULE).connected();
    harness.sample(CPU, 37.5);
    harness.engine.on_tick(NOW_MS + 30_000);
    let ack = r##"{"action":"acknowledge","rule":"+","match":"#","by":"anna"}"##;
    harness.payload_at("actions/alerts", ack, NOW_MS + 40_000);
    harness.engine.commit(NOW_MS + 40_000);
    let records = harness.take_events("alerts/silent/");
    assert_eq!(records.last().expect("one")["value"], 40.0);
}

/// A notification about an alert is waiting to be sent. The notification is not sent if one of these things happens
/// first: the alert is silenced, the alert is acknowledged, quiet hours begin, or the rule is removed.
#[test]
fn a_pending_notification_is_withdrawn_when_suppressed() {
    let night = format!("[quiet]\nfrom = \"02:52\"\nto = \"02:53\"\nzone = \"UTC\"\n{EMAIL_RULE}");
    // `rules` are the rules in effect after the user's `action`. `later` lists the notifications that are expected a
    // minute later, when a new sample is still beyond the limit.
    for (what, action, rules, later) in [
        (
            "silenced",
            Some("silence"),
            EMAIL_RULE,
            vec![ChangeKind::Fired],
        ),
        ("acknowledged", Some("acknowledge"), EMAIL_RULE, vec![]),
        ("at night", None, &night, vec![ChangeKind::Fired]),
        ("without a rule", None, "", vec![]),
    ] {
        let mut harness = TestEngine::grouping(EMAIL_RULE, 5_000).connected();
        harness.feed(CPU, 90.0);
        if let Some(action) = action {
            harness.send_action(action, "+", "#", NOW_MS + 60_000);
        }

        harness.engine.replace_rules(parse_rules(rules), NOW_MS);
        harness.engine.on_tick(NOW_MS + 1_000);
        harness.engine.commit(NOW_MS + 5_000);
        assert!(harness.take_requests().is_empty(), "{what}");

        let later_ms = NOW_MS + 60_000;
        harness.engine.on_tick(later_ms);
        harness.feed_at(CPU, later_ms, 91.0);
        harness.engine.commit(later_ms + 5_000);
        let notified = harness.take_alerts(|alert| alert.kind);
        assert_eq!(notified, later, "{what}");

        // If users were not notified that the alert fires, they are not notified of its resolution.
        harness.sample_at(CPU, later_ms + 6_000, 10.0);
        harness.engine.commit(later_ms + 12_000);
        assert_eq!(harness.take_requests().len(), later.len(), "{what}");
    }
}

/// An alert ended while it was silenced, and its container was removed, so no further sample can report the resolution.
/// Users are notified of it when the silence ends.
#[test]
fn a_suppressed_resolution_is_sent_after_the_container_is_removed() {
    let mut harness = TestEngine::new(MEMORY_RULE);
    harness.feed(WEB, 99.0);
    assert_eq!(harness.deliver(NOW_MS), 2);
    let until = NOW_MS + 60_000;
    harness.send_action("silence", "+", "#", until);
    harness.sample(WEB, 10.0);
    harness.remove_web();
    harness.engine.commit(NOW_MS);
    harness.assert_sent(0, "silenced");
    harness.tick(until);
    assert_eq!(harness.take_emails().len(), 1);
}
