//! Tests of who gets an alert: selectors of channels, silences, inhibition, reminders and channels that fail.

use aklight_protocol::api::{CheckState, CheckStatus};
use aklight_protocol::monitoring::ChannelError;
use aklight_rules::routing::ChannelRoute;
use serde_json::json;

use super::*;

const WEB_STATE: &str = "metrics/docker/p/web/state";

pub fn route(name: &str, selector: Option<&str>) -> ChannelRoute {
    ChannelRoute {
        selector: selector.map(|text| text.parse().expect("a selector")),
        ..ChannelRoute::new(name, Channel::Webhook)
    }
}

fn start(rules: &str, routes: &[ChannelRoute]) -> TestEngine {
    let mut harness = TestEngine::new(rules).connected();
    harness.set_channels(routes);
    harness
}

/// Advances the clock, and returns the channel, the rule and the kind of each alert that is delivered.
fn delivered(harness: &mut TestEngine, now_ms: u64) -> Vec<String> {
    harness.tick(now_ms);
    let mut lines = Vec::new();
    for SendRequest { notification, .. } in harness.take_unconfirmed() {
        harness.confirm(notification.id, now_ms);
        let channel = notification.destination.display_name();
        lines.extend(
            notification
                .alerts()
                .map(|alert| format!("{channel} {} {:?}", alert.rule, alert.kind)),
        );
    }
    lines
}

#[test]
fn a_new_channel_gets_what_fires_and_an_old_one_gets_its_resolution() {
    let mut harness = start(
        MEMORY_RULE,
        &[
            route("phone", Some(r#"project="shop""#)),
            route("chat", Some(r#"host="q""#)),
        ],
    );
    harness.payload(
        "info/docker/p/web",
        &info(r#","com.docker.compose.project":"shop""#),
    );
    harness.sample(WEB, 99.0);
    assert_eq!(
        delivered(&mut harness, NOW_MS),
        ["phone container-memory Fired"]
    );

    harness.set_channels(&[
        route("phone", Some(r#"project="blog""#)),
        route("chat", Some(r#"container="web""#)),
    ]);
    assert_eq!(
        delivered(&mut harness, NOW_MS),
        ["chat container-memory Fired"]
    );

    harness.remove_web();
    assert_eq!(
        delivered(&mut harness, NOW_MS),
        [
            "phone container-memory Resolved",
            "chat container-memory Resolved"
        ]
    );
}

#[test]
fn a_critical_alert_is_repeated_until_it_is_acknowledged() {
    let rules = format!("{MEMORY_RULE}{}", rule("hot", "+/cpu", "fire = '> 80'"));
    let mut harness = start(&rules, &[route("phone", None)]);
    harness.sample(WEB, 99.0);
    harness.sample(CPU, 99.0);
    assert_eq!(delivered(&mut harness, NOW_MS).len(), 2);

    assert_eq!(delivered(&mut harness, NOW_MS + 12 * HOUR_MS - 1), [""; 0]);
    assert_eq!(
        delivered(&mut harness, NOW_MS + 12 * HOUR_MS),
        ["phone container-memory Reminder"]
    );

    harness.send_action("acknowledge", "+", "#", 0);
    assert_eq!(delivered(&mut harness, NOW_MS + 48 * HOUR_MS), [""; 0]);
}

#[test]
fn a_failing_channel_is_reported_to_the_others_and_catches_up() {
    let mut harness = start(
        aklight_rules::DEFAULTS,
        &[route("phone", None), route("chat", Some(r#"team="db""#))],
    );
    harness.payload(WEB_STATE, r#"{"value":0,"failed":1}"#);
    harness.send_action("silence", "channel-failing", "#", NOW_MS + HOUR_MS);
    harness.engine.commit(NOW_MS);
    let id = harness.take_ids()[0];
    harness.fail(id, "the webhook returned 401");
    harness.engine.commit(NOW_MS);

    let requests = harness.take_unconfirmed();
    let texts: Vec<_> = requests
        .iter()
        .map(|request| describe(&request.notification.alert))
        .collect();
    assert_eq!(
        texts,
        ["channel phone is failing; the webhook returned 401; 1 alert has not arrived"; 2]
    );
    harness.fail(requests[0].notification.id, "the webhook returned 401");
    assert!(!harness.engine.is_undeliverable());
    harness.fail(requests[1].notification.id, "the webhook returned 404");
    assert!(harness.engine.is_undeliverable());

    // Both are repaired, and nobody tells the consumer.
    let mut lines = Vec::new();
    for minute in 1..10 {
        lines.extend(delivered(&mut harness, NOW_MS + minute * 60_000));
    }
    lines.retain(|line| line.starts_with("phone"));
    assert_eq!(lines[0], "phone container-failed Fired");
    assert!(
        lines[1..]
            .iter()
            .all(|line| line.contains("channel-failing")),
        "{lines:?}"
    );
    assert_eq!(harness.engine.status().channel_errors, []);
    assert!(!harness.engine.is_undeliverable());
}

#[test]
fn a_dead_host_inhibits_its_containers_until_it_is_back() {
    let rules = format!(
        "{}{}",
        aklight_rules::DEFAULTS,
        rule("full", "+/+/disk", "fire = '> 80'")
    );
    let mut harness = start(&rules, &[route("phone", None)]);
    harness.sample("metrics/docker/p/cpu", 1.0);
    let later_ms = NOW_MS + 180_000;
    assert_eq!(delivered(&mut harness, later_ms), ["phone host-down Fired"]);

    harness.sample_at("metrics/docker/p/web/disk", later_ms, 99.0);
    assert_eq!(delivered(&mut harness, later_ms), [""; 0]);
    let record = harness.take_events("alerts/full/").pop().expect("a record");
    assert_eq!(record["inhibited_by"], "host-down");
    harness.sample_at("metrics/docker/q/web/disk", later_ms, 99.0);
    assert_eq!(
        delivered(&mut harness, later_ms),
        ["phone full Fired"],
        "another host"
    );

    harness.sample_at("metrics/docker/p/cpu", later_ms, 1.0);
    assert_eq!(
        delivered(&mut harness, later_ms),
        ["phone full Fired", "phone host-down Resolved"]
    );
}

#[test]
fn an_alert_that_outlasts_the_window_of_a_silence_is_sent_when_that_ends() {
    let rules = rule("hot", "+/cpu", "fire = '> 80'\nlabels = ['team=db']")
        + &rule("warm", "+/cpu", "fire = '> 70'");
    let mut harness = start(&rules, &[route("phone", None)]);
    // `NOW_MS` is 02:52:07 UTC.
    let schedule = json!({"cron": "50 2 * * *", "duration": "3m"});
    let silence = json!({
        "action": "silence", "rule": "+", "match": "#", "selector": r#"{team="db"}"#, "schedule": schedule
    });
    harness.payload("actions/alerts", &silence.to_string());
    harness.sample(CPU, 99.0);

    assert_eq!(
        delivered(&mut harness, NOW_MS + 52_000),
        ["phone warm Fired"]
    );
    assert_eq!(
        delivered(&mut harness, NOW_MS + 53_000),
        ["phone hot Fired"]
    );
    assert_eq!(
        harness.engine.status().silences.len(),
        1,
        "it applies again tomorrow"
    );
}

#[test]
fn an_alertmanager_gets_a_firing_alert_every_minute_and_nobody_one_without_severity() {
    let rules = format!(
        "{MEMORY_RULE}{}",
        rule("hot", "+/cpu", "fire = '> 80'\nseverity = 'none'")
    );
    let mut harness = start(&rules, &[route("alertmanager", None)]);
    harness.sample(WEB, 99.0);
    harness.sample(CPU, 99.0);
    assert_eq!(
        delivered(&mut harness, NOW_MS),
        ["alertmanager container-memory Fired"]
    );
    harness.send_action("acknowledge", "+", "#", 0);
    harness.engine.commit(NOW_MS);
    harness.take_events("");

    for minute in [1, 2] {
        let now_ms = NOW_MS + minute * 60_000;
        assert_eq!(
            delivered(&mut harness, now_ms),
            ["alertmanager container-memory Reminder"]
        );
    }
    harness.engine.commit(NOW_MS + 120_000);
    assert_eq!(
        harness.take_events(""),
        [Value::Null; 0],
        "repeats leave no records"
    );
}

#[test]
fn an_alertmanager_keeps_an_alert_that_is_silenced_later() {
    let mut harness = start(MEMORY_RULE, &[route("alertmanager", None)]);
    harness.sample(WEB, 99.0);
    assert_eq!(delivered(&mut harness, NOW_MS).len(), 1);

    harness.send_action("silence", "+", "#", NOW_MS + HOUR_MS);
    assert_eq!(
        delivered(&mut harness, NOW_MS + 60_000),
        ["alertmanager container-memory Reminder"]
    );
}

/// Returns an engine whose alert has failed to reach Alertmanager.
fn with_failed_alertmanager() -> TestEngine {
    let mut harness = start(MEMORY_RULE, &[route("alertmanager", None)]);
    harness.feed(WEB, 99.0);
    let id = harness.take_unconfirmed()[0].notification.id;
    harness.fail(id, "it is down");
    harness
}

#[test]
fn a_silence_holds_back_an_alert_that_has_ended_before_alertmanager_got_it() {
    let mut harness = with_failed_alertmanager();
    harness.send_action("silence", "+", "#", NOW_MS + HOUR_MS);
    harness.feed(WEB, 5.0);
    assert!(delivered(&mut harness, NOW_MS + HOUR_MS / 2).is_empty());
    assert_eq!(
        delivered(&mut harness, NOW_MS + 2 * HOUR_MS),
        ["alertmanager container-memory Resolved"]
    );
}

#[test]
fn a_successor_sends_the_text_of_an_alert_that_has_ended_unreported() {
    let mut first = with_failed_alertmanager();
    first.feed(WEB, 5.0);

    let mut second = start(MEMORY_RULE, &[route("alertmanager", None)]);
    second.take_over(&first.take_records(), NOW_MS + 60_000);
    let text = describe(&second.take_unconfirmed()[0].notification.alert);
    assert!(
        text.contains("the alert was: web on p: memory use is 99"),
        "{text}"
    );
}

#[test]
fn a_webhook_with_a_new_url_gets_what_fires_and_the_resolutions_that_it_lacks() {
    let routes = [route("phone", None)];
    let mut harness = start(MEMORY_RULE, &routes);
    harness.sample(WEB, 99.0);
    assert_eq!(delivered(&mut harness, NOW_MS).len(), 1);

    harness.set_channels_at("https://example.org/corrected", &routes);
    assert_eq!(
        delivered(&mut harness, NOW_MS),
        ["phone container-memory Fired"]
    );

    harness.remove_web();
    harness.engine.commit(NOW_MS);
    let id = harness.take_ids()[0];
    harness.fail(id, "the webhook returned 401");
    harness.set_channels_at("https://example.org/renewed", &routes);
    assert_eq!(
        delivered(&mut harness, NOW_MS),
        ["phone container-memory Resolved"]
    );
}

#[test]
fn a_problem_that_ends_while_its_channel_fails_is_reported_afterwards() {
    let mut harness = start(MEMORY_RULE, &[route("phone", None)]);
    harness.sample(WEB, 99.0);
    harness.engine.commit(NOW_MS);
    let id = harness.take_ids()[0];
    harness.fail(id, "the webhook returned 401");
    harness.feed_at(WEB, NOW_MS + 1_000, 10.0);

    let mut lines = Vec::new();
    for minute in 1..10 {
        lines.extend(delivered(&mut harness, NOW_MS + minute * 60_000));
    }
    assert_eq!(lines, ["phone container-memory Resolved"]);
}

#[test]
fn a_channel_that_cannot_be_used_counts_as_failing() {
    let mut harness = start(aklight_rules::DEFAULTS, &[route("chat", None)]);
    harness.engine.set_unusable_channels(vec![ChannelError {
        channel: "phone".to_owned(),
        reason: "its secrets cannot be decrypted".to_owned(),
        undelivered: 0,
    }]);
    assert_eq!(
        delivered(&mut harness, NOW_MS),
        ["chat channel-failing Fired"]
    );
    assert!(!harness.engine.is_undeliverable());

    harness.set_channels(&[]);
    assert!(harness.engine.is_undeliverable());
}

#[test]
fn an_alert_that_is_silenced_during_an_interrupted_notification_is_sent_afterwards() {
    let routes = [route("phone", None)];
    let mut harness = start(&rule("hot", "+/cpu", "fire = '> 80'"), &routes);
    harness.sample("metrics/docker/a/cpu", 99.0);
    harness.sample("metrics/docker/b/cpu", 99.0);
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.take_ids().len(), 1);

    harness.set_channels(&routes);
    harness.send_action("silence", "+", "metrics/docker/b/#", NOW_MS + 10_000);
    assert_eq!(delivered(&mut harness, NOW_MS), ["phone hot Fired"]);
    assert_eq!(
        delivered(&mut harness, NOW_MS + 10_000),
        ["phone hot Fired"]
    );
}

#[test]
fn a_channel_that_refuses_only_one_alert_recovers_when_that_has_ended() {
    let rules = format!(
        "{}{}",
        aklight_rules::DEFAULTS,
        rule("full", "+/+/disk", "fire = '> 80'")
    );
    let mut harness = start(&rules, &[route("phone", None)]);
    let topic = "metrics/docker/p/web/disk";
    harness.sample(topic, 99.0);

    // The refused alert is sent at once after `channel-failing` has arrived, and is refused again.
    for _ in 0..4 {
        harness.engine.commit(NOW_MS);
        for SendRequest { notification, .. } in harness.take_unconfirmed() {
            if notification.alerts().any(|alert| alert.rule == "full") {
                harness.fail(notification.id, "the webhook returned 400");
            } else {
                harness.confirm(notification.id, NOW_MS);
            }
        }
    }
    assert!(harness.engine.is_undeliverable());

    harness.sample_at(topic, NOW_MS + 1_000, 1.0);
    for minute in 1..4 {
        delivered(&mut harness, NOW_MS + minute * 60_000);
    }
    assert_eq!(harness.engine.status().channel_errors, []);
}

#[test]
fn the_record_of_a_firing_alert_has_current_values_and_its_history_has_only_its_ends() {
    let hot = rule("hot", "+/cpu", "fire = '> 80'\nclear_for = '2m'");
    let mut harness = start(&hot, &[route("phone", None)]);
    let mut records = Vec::new();
    for (second, value) in (0..)
        .step_by(30)
        .zip([91.0, 91.0, 99.0, 5.0, 5.0, 5.0, 5.0, 5.0])
    {
        harness.feed_at(CPU, NOW_MS + second * 1000, value);
        while let Ok(event) = harness.alert_events.try_recv() {
            let record: Value = serde_json::from_str(&event.payload).expect("JSON");
            if let Some((tree, _)) = event.topic.split_once("/hot/") {
                records.push(format!(
                    "{tree} {} {} {}",
                    record["state"], record["value"], record["recovering"]
                ));
            }
        }
    }

    assert_eq!(
        records,
        [
            r#"alerts "firing" 91.0 null"#,
            r#"history/alerts "firing" 91.0 null"#,
            r#"alerts "firing" 99.0 null"#,
            r#"alerts "firing" 5.0 true"#,
            r#"alerts "ok" 5.0 null"#,
            r#"history/alerts "ok" 5.0 null"#,
        ]
    );
}

/// Polls a heartbeat whose job has last failed at `failed_ms`, and has succeeded since. With `None`, the broker cannot
/// read its pings. Returns what is delivered.
fn poll_job(harness: &mut TestEngine, failed_ms: Option<u64>, minute: u64) -> Vec<String> {
    let check = match failed_ms {
        Some(failed_ms) => json!({
            "name": "backup", "type": "heartbeat", "state": "up",
            "heartbeat": {"last_failure": {"at_ms": failed_ms, "reason": "it reported a failure"}},
        }),
        None => json!({"name": "backup", "type": "heartbeat", "state": "unknown"}),
    };
    let check: CheckStatus = serde_json::from_value(check).expect("a status");

    let now_ms = NOW_MS + minute * 60_000;
    harness.engine.on_checks(Ok(&[check]), now_ms);
    delivered(harness, now_ms)
}

const JOB_RESOLVED: [&str; 1] = ["phone heartbeat-down Resolved"];

#[test]
fn the_failure_of_a_job_is_reported_although_it_has_succeeded_before_the_next_poll() {
    for polls in [
        &[Some(1), Some(1), Some(2), Some(2)][..],
        &[Some(1), None, Some(2), Some(2)],
        &[Some(NOW_MS), Some(NOW_MS)],
    ] {
        let mut harness = start(aklight_rules::DEFAULTS, &[route("phone", None)]);
        let mut lines = Vec::new();
        for (minute, failed_ms) in (0..).zip(polls) {
            lines.extend(poll_job(&mut harness, *failed_ms, minute));
        }
        assert_eq!(lines, JOB_RESOLVED, "{polls:?}");
    }
}

#[test]
fn a_job_that_has_failed_while_the_consumer_was_stopped_is_reported() {
    for (failed_ms, expected) in [(1, &[][..]), (2, &JOB_RESOLVED)] {
        let mut first = start(aklight_rules::DEFAULTS, &[route("phone", None)]);
        poll_job(&mut first, Some(1), 0);

        let mut second = first.restart().connected();
        second.set_channels(&[route("phone", None)]);
        let mut lines = poll_job(&mut second, Some(failed_ms), 1);
        lines.extend(poll_job(&mut second, Some(failed_ms), 2));
        assert_eq!(lines, expected);
    }
}

#[test]
fn a_successor_reports_a_job_that_has_failed_since_its_predecessor_was_active() {
    let active_ms = NOW_MS - 600_000;
    let lease = json!({"predecessor_ts": active_ms}).to_string();
    let predecessor = PredecessorState {
        status: Some(message("consumers/c1", &lease)),
        ..PredecessorState::default()
    };

    for (failed_ms, expected) in [(active_ms - 60_000, &[][..]), (active_ms, &JOB_RESOLVED)] {
        let mut harness = start(aklight_rules::DEFAULTS, &[route("phone", None)]);
        harness.take_over(&predecessor, NOW_MS);
        let mut lines = poll_job(&mut harness, Some(failed_ms), 1);
        lines.extend(poll_job(&mut harness, Some(failed_ms), 2));
        assert_eq!(lines, expected);
    }
}

#[test]
fn each_outage_of_a_site_notifies_and_resolves_soon() {
    let mut harness = start(aklight_rules::DEFAULTS, &[route("phone", None)]);
    let mut lines = Vec::new();
    for minute in 0..360 {
        let check = CheckStatus {
            name: "shop".to_owned(),
            state: if minute % 120 < 3 {
                CheckState::Down
            } else {
                CheckState::Up
            },
            ..CheckStatus::default()
        };
        let now_ms = NOW_MS + minute * 60_000;
        harness.engine.on_checks(Ok(&[check]), now_ms);
        lines.extend(delivered(&mut harness, now_ms));
    }
    assert_eq!(
        lines,
        ["phone check-down Fired", "phone check-down Resolved"].repeat(3)
    );
}

#[test]
fn the_alert_of_a_container_s_check_lasts_while_the_results_cannot_be_read() {
    let mut harness = start(aklight_rules::DEFAULTS, &[route("phone", None)]);
    let mut poll = |checks: &[CheckStatus], minutes: std::ops::Range<u64>| {
        let mut lines = Vec::new();
        for minute in minutes {
            let now_ms = NOW_MS + minute * 60_000;
            harness.engine.on_checks(Ok(checks), now_ms);
            lines.extend(delivered(&mut harness, now_ms));
        }
        lines
    };
    let down = CheckStatus {
        name: "shop@web1".to_owned(),
        state: CheckState::Down,
        ..CheckStatus::default()
    };
    let placeholder = CheckStatus::placeholder("no leader".to_owned());

    assert_eq!(poll(&[down], 0..5), ["phone check-down Fired"]);
    assert_eq!(poll(&[placeholder], 5..20), [""; 0]);
    assert_eq!(poll(&[], 20..30), ["phone check-down Resolved"]);
}
