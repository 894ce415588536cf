//! Tests of the consumer's rule engine, step by step: what it stores, which notifications it sends, and in which order.

mod containers;
mod failover;
mod fallback;
mod harness;
mod invariant;
mod routing;
mod suppression;

use aklight_client::PartitionInfo;
use aklight_common::{Offset, PartitionId, Topic};
use aklight_consumer::engine::failover::PredecessorState;
use aklight_consumer::engine::{LaggingPartition, ProcessedRecord};
use aklight_notify::sender::{DeliveryEvent, SendRequest};
use aklight_rules::alert::describe;
use aklight_rules::{ChangeKind, Channel};
use harness::{
    EngineSetup, NOW_MS, TestEngine, anna, emailed_texts, message, parse_rules, statuses,
};
use serde_json::Value;

use crate::support::{FIRED, RESOLVED, state_file};

const CPU: &str = "metrics/docker/web/cpu";
const WEB: &str = "metrics/docker/p/web/memory";
const HOUR_MS: u64 = 3_600_000;

const RULES: &str = r#"
[[rule]]
name = "hot"
match = "metrics/docker/+/cpu"
fire = "> 80"
repeat = "30s"

[[rule]]
name = "whatsapp-only"
match = "metrics/docker/+/memory"
fire = "> 80"
notify = ["whatsapp"]
"#;

const MEMORY_RULE: &str = r#"
[[rule]]
name = "container-memory"
match = "metrics/docker/+/+/memory"
fire = "> 95"
severity = "critical"
"#;

const EMAIL_RULE: &str = r#"
[[rule]]
name = "hot"
match = "metrics/docker/+/cpu"
fire = "> 80"
notify = ["email"]
fallback = ["whatsapp"]
"#;

const ABSENCE_RULE: &str = r#"
[[rule]]
name = "silent"
match = "metrics/docker/+/cpu"
absent = "30s"
"#;

const STALENESS_RULES: &str = r#"
[[rule]]
name = "hot"
match = "metrics/docker/+/cpu"
fire = "> 80"

[[rule]]
name = "full"
match = "metrics/docker/+/+/memory"
fire = "> 80"

[[rule]]
name = "silent"
match = "metrics/docker/+/cpu"
absent = "30s"
"#;

fn info(labels: &str) -> String {
    format!("{{\"ts\":{NOW_MS},\"value\":1,\"unit\":\"present\",\"id\":\"abc\"{labels}}}")
}

/// Returns a rule for the topics `metrics/docker/{pattern}`.
fn rule(name: &str, pattern: &str, settings: &str) -> String {
    format!("[[rule]]\nname = '{name}'\nmatch = 'metrics/docker/{pattern}'\n{settings}\n")
}

#[test]
fn offsets_alone_are_written_and_acknowledged_once_a_minute() {
    let mut harness = TestEngine::new(RULES);
    harness.engine.commit(NOW_MS);
    let written = state_file(harness.setup.dir.path());
    for _ in 0..11 {
        harness.sample(CPU, 10.0);
        assert_eq!(harness.engine.commit_if_due(NOW_MS), []);
    }
    assert_eq!(state_file(harness.setup.dir.path()), written);

    assert_eq!(harness.engine.commit_if_due(NOW_MS).len(), 1);
    assert!(state_file(harness.setup.dir.path()).contains("\npartition|0|11\n"));

    harness.sample(CPU, 90.0);
    harness.engine.commit_if_due(NOW_MS);
    assert_eq!(harness.count_printed(FIRED), 1, "an alert does not wait");
}

#[test]
fn a_consumer_that_falls_behind_reports_it() {
    let mut harness = TestEngine::new(include_str!("../../../config/rules.toml"));
    let poll = |harness: &mut TestEngine, second: u64, end: u64| {
        let now_ms = NOW_MS + second * 1000;
        let partition = PartitionInfo {
            id: PartitionId(0),
            leader: None,
            start: Offset(0),
            end: Offset(end),
        };
        harness.sample_at(CPU, now_ms, 10.0);
        harness.engine.on_partitions(&[partition], now_ms, now_ms);
        harness.engine.commit(now_ms);
    };

    // Ten records arrive for each one that is processed.
    for step in 1..40 {
        poll(&mut harness, step * 4, step * 10);
    }
    harness.assert_printed("consumer-lagging: alerting by ");
    assert_eq!(harness.count_printed(RESOLVED), 0);

    harness.setup.next_offset = 400;
    poll(&mut harness, 160, 401);
    assert_eq!(harness.count_printed(RESOLVED), 1);
}

#[test]
fn nothing_is_sent_or_acknowledged_before_the_checkpoint() {
    let mut harness = TestEngine::new(RULES);
    harness.setup.next_offset = 7;
    harness.sample(CPU, 90.0);
    assert!(harness.engine.is_urgent());
    assert_eq!(harness.printed(), "");
    assert!(harness.take_requests().is_empty());
    assert!(
        harness.engine.commit(NOW_MS).is_empty(),
        "acknowledged before the alert is recorded"
    );
    assert_eq!(harness.count_printed(FIRED), 1);
    assert_eq!(harness.take_ids().len(), 2, "by WhatsApp and by e-mail");
    assert_eq!(harness.take_statuses("alerts/"), ["firing"]);

    harness.engine.on_published(2);
    harness.sample("metrics/docker/web/network", 90.0);
    assert!(
        harness.engine.commit(NOW_MS).is_empty(),
        "acknowledged before all is recorded"
    );

    harness.acknowledge_events();
    let acknowledged = harness.engine.commit(NOW_MS);
    assert_eq!(
        acknowledged,
        [ProcessedRecord {
            topic: Topic::new(CPU).expect("a topic"),
            offset: Offset(7),
            partition: PartitionId(0)
        }]
    );
    assert_eq!(
        harness.engine.commit(NOW_MS).len(),
        1,
        "the sample that arrived meanwhile"
    );
    assert!(harness.engine.commit(NOW_MS).is_empty());
    assert!(harness.take_requests().is_empty() && harness.take_statuses("alerts/").is_empty());
}

/// The consumer is killed after it has written notifications to its state file, but before it has sent them. The
/// consumer sends the notifications after its restart.
#[test]
fn pending_notifications_are_sent_after_a_restart() {
    let mut first = TestEngine::new(RULES);
    first.feed(CPU, 90.0);
    let sent = first.take_unconfirmed();
    let sequences = first.take_sequences();

    let mut second = first.restart();
    let requests = second.take_requests();
    let references = |requests: &[SendRequest]| {
        Vec::from_iter(
            requests
                .iter()
                .map(|request| request.notification.reference("c1")),
        )
    };
    assert_eq!(references(&requests), references(&sent));
    assert!(
        requests.iter().all(|request| request.maybe_sent),
        "they are looked up first"
    );
    assert_eq!(second.take_sequences(), sequences);

    second.engine.commit(NOW_MS);
    second.acknowledge_events();
    second.engine.commit(NOW_MS);
    let mut third = second.restart();
    assert_eq!(
        (
            third.printed().as_str(),
            third.take_requests().len(),
            third.take_sequences().len()
        ),
        ("", 0, 0)
    );
}

#[test]
fn a_failed_checkpoint_still_notifies_and_acknowledges_nothing() {
    let mut harness = TestEngine::new(RULES);
    // The state is first written to a temporary file next to the state file. The test creates a directory with the
    // temporary file's name, so that the write fails.
    let obstacle = harness.setup.dir.path().join("c1.offsets.new");
    std::fs::create_dir(&obstacle).expect("made");
    harness.sample(CPU, 90.0);
    assert!(harness.engine.commit(NOW_MS).is_empty());
    assert_eq!(harness.count_printed(FIRED), 1);

    std::fs::remove_dir(&obstacle).expect("removed");
    harness.acknowledge_events();
    assert_eq!(
        harness.engine.commit(NOW_MS).len(),
        1,
        "acknowledged once the state is written"
    );
    assert_eq!(harness.count_printed(FIRED), 1);
}

#[test]
fn a_late_sample_is_printed_and_only_a_timely_one_notifies() {
    let mut harness = TestEngine::new(RULES);
    let late = format!("{{\"ts\":{},\"value\":90,\"late\":true}}", NOW_MS - 10_000);
    harness.payload(CPU, &late);
    harness.engine.commit(NOW_MS);
    harness.assert_printed("(late sample)");
    assert!(harness.take_requests().is_empty());

    harness.feed(CPU, 91.0);
    assert_eq!(harness.take_alerts(|alert| alert.value), [91.0; 2]);
    harness.assert_line_count(1);
}

#[test]
fn duplicates_and_invalid_payloads_are_skipped() {
    let mut harness = TestEngine::new(RULES);
    harness.setup.next_offset = 4;
    harness.payload(CPU, "invalid");
    harness.feed(CPU, 90.0);
    harness.setup.next_offset = 4;
    harness.sample(CPU, 10.0);
    harness.feed(CPU, 10.0);
    harness.assert_line_count(1);
    let positions = [(PartitionId(0), Offset(3)), (PartitionId(1), Offset(3))];
    let lagging = harness.engine.lagging_partitions(&positions);
    assert_eq!(
        lagging,
        [LaggingPartition {
            partition: PartitionId(0),
            position: Offset(3),
            next: Offset(6)
        }]
    );
}

#[test]
fn alert_records_are_not_evaluated_and_an_overlong_topic_still_notifies() {
    let mut harness = TestEngine::new(RULES);
    harness.sample("alerts/hot/metrics/docker/web/cpu", 99.0);
    let long = format!("metrics/docker/{}/cpu", "x".repeat(235));
    harness.feed(&long, 99.0);
    harness.assert_line_count(1);
    assert_eq!(
        (
            harness.take_requests().len(),
            harness.take_statuses("alerts/").len()
        ),
        (2, 0)
    );
}

#[test]
fn reminders_and_absence_checks_pause_while_disconnected() {
    let mut harness = TestEngine::new(RULES);
    harness.feed(CPU, 90.0);
    harness.tick(NOW_MS + 40_000);
    assert_eq!(
        harness.printed().lines().count(),
        1,
        "no reminder while not connected"
    );

    harness.engine.set_receiving_since(Some(NOW_MS));
    harness.tick(NOW_MS + 40_000);
    harness.assert_line_count(2);
    harness.assert_printed("is 90.0 %, limit > 80, for 40s now");
    assert_eq!(
        harness.take_statuses("alerts/"),
        ["firing"],
        "a reminder is not recorded"
    );
}

#[test]
fn a_reload_keeps_the_state_of_rules_with_the_same_name() {
    let mut harness = TestEngine::new(RULES);
    harness.sample(CPU, 90.0);
    harness.feed("metrics/docker/web/memory", 90.0);
    harness.assert_sent(2, "one for each channel");
    let only_hot = RULES
        .split("[[rule]]")
        .take(2)
        .collect::<Vec<_>>()
        .join("[[rule]]");
    harness.engine.replace_rules(parse_rules(&only_hot), NOW_MS);
    harness.sample(CPU, 50.0);
    harness.feed("metrics/docker/web/memory", 50.0);
    assert_eq!(harness.count_printed(RESOLVED), 1, "{}", harness.printed());
    harness.assert_sent(2, "only the alert of the remaining rule resolves");
}

#[test]
fn an_alert_names_the_field_in_words_and_its_limit_with_a_unit() {
    let rule = |name: &str, metric: &str, field: &str, fire: &str| {
        rule(
            name,
            &format!("+/{metric}"),
            &format!("field = '{field}'\nfire = '{fire}'"),
        )
    };
    let rules = [
        rule("full", "disk", "fs_used_percent", "> 90"),
        rule("writes", "disk", "written_bytes_s", "> 1500000"),
        rule("memory", "memory", "bytes", ">= 2e9"),
        rule("exit", "state", "exit_code", "!= 0"),
        rule("queue", "mail", "queue_length", "> 5"),
        rule("errors", "network", "rx_errors", "> 2") + "increase = \"10m\"\n",
        rule("flow", "network", "value", "> 1000000"),
        rule("restarts", "restarts", "value", "> 2") + "increase = \"10m\"\n",
    ];

    let mut harness = TestEngine::new(&rules.concat());
    let mut payload = |metric: &str, fields: &str| {
        let payload =
            format!("{{\"ts\":{NOW_MS},\"value\":7000000,\"unit\":\"bytes/s\",{fields}}}");
        harness.payload(&format!("metrics/docker/p/{metric}"), &payload);
    };
    payload("disk", r#""fs_used_percent":100,"written_bytes_s":5e6"#);
    payload("memory", r#""bytes":3e9"#);
    payload("state", r#""exit_code":3"#);
    payload("mail", r#""queue_length":12"#);
    payload("network", r#""rx_errors":0"#);
    payload("network", r#""rx_errors":4"#);
    harness.sample("metrics/docker/p/restarts", 0.0);
    harness.feed("metrics/docker/p/restarts", 3.0);

    for text in [
        "p: used disk space is 100.0 %, limit > 90",
        "p: write rate is 5.0 MB/s, limit > 1.5 MB/s",
        "p: used memory is 3.0 GB, limit >= 2.0 GB",
        "p: exit code not 0",
        "p: queue length is 12, limit > 5",
        "p: number of receive errors increased by 4, limit > 2 in 10m",
        "p: network traffic is 7.0 MB/s, limit > 1.0 MB/s",
        "p restarted 3 times in 10 minutes",
    ] {
        harness.assert_printed(text);
    }
}

/// A value oscillates around the limit of a rule for a minute, with a sample every second. This causes one firing and
/// one resolved notification.
#[test]
fn a_value_that_hovers_around_the_threshold_fires_once() {
    let rules = &rule(
        "hot",
        "+/cpu",
        "fire = '> 80'\nclear = '< 70'\nfor = '5s'\nnotify = ['whatsapp']",
    );
    let mut harness = TestEngine::new(rules).connected();
    let mut requests = Vec::new();
    for second in 0..=70_u64 {
        let value = if second > 60 {
            50.0
        } else {
            [80.1, 79.9][second as usize / 10 % 2]
        };

        // In the first minute, every seventh sample dips below the `fire` limit but stays above the `clear` limit.
        // These dips must not end the alert or make it fire again.
        let value = if second <= 60 && second % 7 == 6 {
            79.5
        } else {
            value
        };
        let now_ms = NOW_MS + second * 1000;
        harness.payload_at(
            CPU,
            &format!(r#"{{"ts":{now_ms},"value":{value}}}"#),
            now_ms,
        );
        harness.tick(now_ms);
        requests.extend(harness.take_alerts(|alert| alert.kind));
    }
    assert_eq!(requests, [ChangeKind::Fired, ChangeKind::Resolved]);
}

#[test]
fn disks_are_evaluated_separately_and_duplicate_producer_ids_fire() {
    let mut harness = TestEngine::new(include_str!("../../../config/rules.toml"));
    let full = |ts: u64| {
        format!("{{\"ts\":{ts},\"value\":95,\"unit\":\"percent\",\"fs_used_percent\":95}}")
    };
    let disks = ["metrics/docker/p/disk", "metrics/docker/p/disk/fs/%2Fdata"];
    for (topic, ts) in disks
        .iter()
        .flat_map(|topic| [(topic, NOW_MS - 60_000), (topic, NOW_MS)])
    {
        harness.payload(topic, &full(ts));
    }

    for instance in ["p.1", "p.2", "p.1"] {
        let cost = format!("{{\"ts\":{NOW_MS},\"value\":0.1,\"instance\":\"{instance}\"}}");
        harness.payload("metrics/docker/p/cost", &cost);
    }
    harness.engine.commit(NOW_MS);

    let printed = harness.printed();
    assert!(
        printed.contains("disk-full: p: used disk space is 95.0 %"),
        "{printed}"
    );
    assert!(
        printed.contains("disk-full: /data on p: used disk space is 95.0 %"),
        "{printed}"
    );
    assert!(
        printed.contains("name-shared") && printed.contains("another --id"),
        "{printed}"
    );
}

#[test]
fn simultaneous_alerts_are_grouped_and_printed_at_once() {
    let mut harness = TestEngine::grouping(MEMORY_RULE, 5_000);
    for n in 0..60 {
        harness.sample(&format!("metrics/docker/p/web{n}/memory"), 99.0);
    }
    harness.engine.commit(NOW_MS);
    harness.assert_line_count(60);
    harness.assert_sent(0, "the messages wait for further alerts");

    harness.engine.commit(NOW_MS + 3_999);
    assert!(harness.take_requests().is_empty());
    // The consumer is killed during the group wait. The notifications are not lost, and are sent when they are due.
    let mut harness = harness.restart();
    harness.assert_sent(0, "the messages are not due yet");

    harness.engine.commit(NOW_MS + 5_000);
    let requests = harness.take_requests();
    let counts: Vec<_> = requests
        .iter()
        .map(|request| request.notification.alerts().count())
        .collect();

    // A notification holds at most 50 alerts, so the 60 alerts need two notifications. Both are sent by WhatsApp and by
    // e-mail.
    assert_eq!(counts, [50, 10, 50, 10]);
    assert_eq!(
        harness.take_statuses("deliveries/c1/email"),
        ["queued", "queued"],
        "one per message"
    );
}

/// The test sets the clock back or forward by an hour, as a user might do for daylight saving time. This must not
/// affect any duration that the consumer measures.
#[test]
fn clock_jumps_do_not_affect_durations() {
    let rules = &[
        rule("hot", "+/cpu", "fire = '> 80'\nfor = '10s'\nrepeat = '30s'"),
        rule("grown", "+/restarts", "fire = '> 2'\nincrease = '1m'"),
    ]
    .concat();
    let rules = format!("{rules}{}", ABSENCE_RULE.replace("/cpu", "/memory"));
    for (is_backward, restarted) in [(true, false), (true, true), (false, false)] {
        let case = format!("backward: {is_backward}, restarted: {restarted}");
        let mut harness = TestEngine::new(&rules).connected();
        harness.sample(CPU, 90.0);
        harness.sample("metrics/docker/web/memory", 50.0);
        harness.sample("metrics/docker/web/restarts", 0.0);
        harness.sample_at("metrics/docker/web/restarts", NOW_MS + 5_000, 5.0);
        harness.feed_at(CPU, NOW_MS + 5_000, 90.0);
        assert_eq!(
            harness.take_statuses("alerts/"),
            ["pending", "firing"],
            "{case}"
        );

        let shift = |ms: u64| {
            if is_backward {
                ms - HOUR_MS
            } else {
                ms + HOUR_MS
            }
        };
        if restarted {
            harness = harness.stop().start(shift(NOW_MS + 5_000));
            harness
                .engine
                .set_receiving_since(Some(shift(NOW_MS + 5_000)));
            harness.take_statuses("");
        } else {
            let by_ms = i64::try_from(HOUR_MS).expect("small");
            harness
                .engine
                .on_clock_jump(if is_backward { -by_ms } else { by_ms });
        }

        let mut observed = Vec::new();
        let mut reminders = 0;
        for second in 6..=66 {
            let now_ms = shift(NOW_MS + second * 1000);
            harness.sample_at(CPU, now_ms, 90.0);
            harness.sample_at("metrics/docker/web/restarts", now_ms, 5.0);
            harness.tick(now_ms);
            for record in harness.take_events("history/alerts/") {
                let text = |name: &str| record[name].as_str().expect("text").to_owned();
                observed.push((second, format!("{} {}", text("rule"), text("state"))));
            }

            let count = harness.printed().matches("s now").count();
            if std::mem::replace(&mut reminders, count) < count {
                observed.push((second, "reminder".to_owned()));
            }
        }

        let observed: Vec<_> = observed
            .iter()
            .map(|(second, what)| (*second, what.as_str()))
            .collect();

        // A restarted consumer counts a topic's absence from the restart, because it could not receive samples before
        // then.
        let absent_at = if restarted { 35 } else { 30 };
        let expect = [
            (10, "hot firing"),
            (absent_at, "silent firing"),
            (40, "reminder"),
            (65, "grown ok"),
        ];
        assert_eq!(observed, expect, "{case}");
    }
}

#[test]
fn the_delivery_status_is_recorded() {
    let mut harness = TestEngine::new(RULES);
    harness.feed(CPU, 90.0);
    let ids = harness.take_ids();
    let whatsapp = ids[0];
    let mail = ids[1];
    let accepted = DeliveryEvent::Accepted {
        id: whatsapp,
        sid: "SM1".to_owned(),
    };
    harness.engine.on_delivery_event(accepted, NOW_MS);
    harness.confirm(whatsapp, NOW_MS);
    harness.accept(mail, NOW_MS);
    harness.engine.commit(NOW_MS);

    let records = harness.take_events("deliveries/c1/");
    let statuses_of = |id: u64| {
        statuses(
            records
                .iter()
                .filter(|record| record["id"] == format!("c1-{id}")),
        )
    };
    assert_eq!(statuses_of(whatsapp), ["queued", "sent", "delivered"]);
    assert_eq!(statuses_of(mail), ["queued", "sent"]);
    assert_eq!(
        (&records[0]["rule"], &records[0]["state"]),
        (&"hot".into(), &"firing".into())
    );
}

/// A new rule must not treat a known topic as if it had been absent since 1970. It counts the absence from the last
/// sample.
#[test]
fn a_new_absence_rule_counts_from_the_last_sample() {
    let general = format!("{RULES}{MEMORY_RULE}");
    let mut harness = TestEngine::new(&general);
    harness.engine.set_receiving_since(Some(NOW_MS - 600_000));
    harness.sample(CPU, 90.0);
    harness.sample(WEB, 10.0);
    harness.feed("metrics/docker/p/web/state", 1.0);

    let firing = |harness: &mut TestEngine, now_ms: u64| {
        harness.tick(now_ms);
        let records = harness.take_events("alerts/silent/");
        records
            .iter()
            .map(|record| record["value"].clone())
            .collect::<Vec<_>>()
    };
    let rules = format!("{general}{ABSENCE_RULE}");
    harness.engine.replace_rules(parse_rules(&rules), NOW_MS);
    assert_eq!(
        firing(&mut harness, NOW_MS + 500),
        [0.0; 0],
        "a new rule alone causes no alert"
    );
    assert_eq!(firing(&mut harness, NOW_MS + 30_000), [30.0]);

    // The test renames the rule, so that the restarted consumer sees it as a new rule. This must not cause an alert
    // either.
    let rules = rules.replace("silent", "silence");
    let mut harness = EngineSetup {
        rules,
        ..harness.stop()
    }
    .start(NOW_MS);
    harness.engine.set_receiving_since(Some(NOW_MS));
    harness.tick(NOW_MS + 500);
    assert!(
        !harness
            .take_statuses("alerts/silence/")
            .contains(&"firing".to_owned()),
        "after a restart"
    );
}

/// A rule is removed, and the consumer rereads its rules or is restarted. All alerts of the rule end. Users are not
/// notified that the alerts have ended, because the problem itself may still exist.
#[test]
fn the_alert_of_a_removed_rule_ends_without_a_notification() {
    for restarted in [false, true] {
        let mut harness = TestEngine::new(RULES);
        harness.feed(CPU, 90.0);
        assert_eq!(
            (
                harness.take_requests().len(),
                harness.take_statuses("alerts/hot/")
            ),
            (2, vec!["firing".into()])
        );

        let renamed = RULES.replace("\"hot\"", "\"hotter\"");
        if restarted {
            harness = EngineSetup {
                rules: renamed,
                ..harness.stop()
            }
            .start(NOW_MS);
            harness.take_requests();
        } else {
            harness.engine.replace_rules(parse_rules(&renamed), NOW_MS);
        }

        harness.engine.set_receiving_since(Some(NOW_MS));
        harness.tick(NOW_MS + 500);
        let record = harness.take_events("alerts/hot/").pop().expect("one");
        assert_eq!(record["state"], "ok");
        assert_eq!(record["text"], "web: its rule was removed");
        assert!(harness.take_requests().is_empty(), "restarted: {restarted}");
    }
}

#[test]
fn an_alert_that_changes_faster_than_the_group_wait_is_reported() {
    let mut harness = TestEngine::grouping(EMAIL_RULE, 5_000);
    let mut requests = Vec::new();
    for (second, value) in (0..10).zip([90.0, 10.0].into_iter().cycle()) {
        let now_ms = NOW_MS + second * 1000;
        harness.sample_at(CPU, now_ms, value);
        harness.engine.commit(now_ms);
        requests.extend(harness.take_requests());
    }
    assert_eq!(requests.len(), 1);
}

/// Each test case, such as `90 10 …`, is a list of steps. A number is the value of a sample, and the rule's limit is
/// 80. `…` means that the waiting notifications are sent.
#[test]
fn a_notification_has_the_state_at_the_time_of_sending() {
    use ChangeKind::{Fired, Resolved};
    for (script, expect) in [
        ("90 10 …", vec![Resolved]),
        ("90 10 90 …", vec![Fired]),
        ("90 10 90 10 …", vec![Resolved]),
        ("90 … 10 90 …", vec![Fired]),
        ("90 … 10 90 10 …", vec![Fired, Resolved]),
        ("90 … 10 …", vec![Fired, Resolved]),
        ("90 … 10 90 … 10 … 90 …", vec![Fired, Resolved, Fired]),
    ] {
        let mut harness = TestEngine::grouping(EMAIL_RULE, 5_000);
        let mut now_ms = NOW_MS;
        let mut observed = Vec::new();
        for step in script.split(' ') {
            match step.parse() {
                Ok(value) => harness.sample_at(CPU, now_ms, value),
                Err(_) => now_ms += 5_000,
            }
            now_ms += 100;
            harness.engine.commit(now_ms);

            for SendRequest { notification, .. } in harness.take_requests() {
                assert_eq!(
                    notification.alerts().count(),
                    1,
                    "{script}: one alert per message"
                );
                observed.push(notification.alert.kind);
                harness.confirm(notification.id, now_ms);
            }
        }

        assert_eq!(observed, expect, "{script}");
        // Each notification that was recorded as queued gets a second record with its final status. So a consumer that
        // takes over does not send the notification again.
        harness.engine.commit(now_ms);
        let deliveries = harness.take_statuses("deliveries/");
        let queued = deliveries
            .iter()
            .filter(|status| *status == "queued")
            .count();
        assert_eq!(deliveries.len(), 2 * queued, "{script}: {deliveries:?}");
    }
}

/// If a notification about an alert is still waiting to be sent, a reminder of that alert is not added to the
/// notification. This holds whether the notification indicates that the alert fired or that it ended.
#[test]
fn a_reminder_is_merged_into_a_pending_notification() {
    let rules = EMAIL_RULE.replace("fire", "repeat = \"2s\"\nfire");
    let mut harness = TestEngine::grouping(&rules, 5_000).connected();
    let take_kinds = |harness: &mut TestEngine| {
        let requests = harness.take_requests();
        assert!(
            requests
                .iter()
                .all(|request| request.notification.alerts().count() == 1),
            "{requests:?}"
        );
        requests
            .iter()
            .map(|request| request.notification.alert.kind)
            .collect::<Vec<_>>()
    };

    harness.sample(CPU, 90.0);
    for second in 1..=5 {
        harness.tick(NOW_MS + second * 1000);
    }
    assert_eq!(take_kinds(&mut harness), [ChangeKind::Fired]);

    harness.sample_at(CPU, NOW_MS + 7_000, 10.0);
    harness.engine.commit(NOW_MS + 12_000);
    assert_eq!(take_kinds(&mut harness), [ChangeKind::Resolved]);
}

/// The consumer was stopped for an hour. After its restart, it evaluates the records of that hour, but notifies users
/// of only the final state of each alert. That includes an alert which has begun and ended in that hour.
#[test]
fn only_the_final_state_of_a_backlog_is_sent() {
    let mut harness = TestEngine::new(EMAIL_RULE);
    harness.engine.set_backlog(&[(PartitionId(0), Offset(4))]);
    let hour_ago = NOW_MS - HOUR_MS;
    for (second, topic, value) in [
        (0, "metrics/docker/a/cpu", 90.0),
        (1, CPU, 90.0),
        (2, "metrics/docker/a/cpu", 10.0),
    ] {
        let payload = format!("{{\"ts\":{},\"value\":{value}}}", hour_ago + second * 1000);
        harness.payload(topic, &payload);
        harness.engine.commit(NOW_MS);
    }

    harness.assert_sent(0, "the backlog is not fully read yet");
    harness.feed(CPU, 91.0);
    let requests = harness.take_requests();
    let notified: Vec<_> = requests
        .iter()
        .flat_map(|request| request.notification.alerts())
        .collect();
    let [firing, ended] = notified[..] else {
        panic!("{notified:?}")
    };
    assert_eq!(
        (firing.topic.as_str(), firing.since_ms),
        (CPU, Some(hour_ago + 1000))
    );
    assert_eq!(ended.kind, ChangeKind::Resolved);
    assert_eq!(
        ended.context,
        "it ended 59m 58s ago, before it could be reported"
    );
}

#[test]
fn an_alert_of_late_samples_is_reported_although_it_has_ended() {
    let mut harness = TestEngine::grouping(EMAIL_RULE, 5_000);
    for (age_ms, value) in [(HOUR_MS, 90), (HOUR_MS / 2, 10)] {
        let ts = NOW_MS - age_ms;
        harness.payload(
            CPU,
            &format!(r#"{{"ts":{ts},"value":{value},"late":true}}"#),
        );
        harness.engine.commit(NOW_MS);
    }

    harness.feed(CPU, 10.0);
    harness.engine.commit(NOW_MS + 5_000);
    assert_eq!(
        harness.take_alerts(|alert| alert.kind),
        [ChangeKind::Resolved]
    );
}

/// A notification with two alerts is in its group wait. Meanwhile the consumer is killed. One of the alerts ends before
/// the consumer runs again. The notification then reports its end, and the other alert.
#[test]
fn an_unsent_notification_is_updated_after_a_restart() {
    const DB: &str = "metrics/docker/db/cpu";

    let mut harness = TestEngine::grouping(RULES, 5_000);
    harness.sample(CPU, 95.0);
    harness.feed(DB, 95.0);
    harness.assert_sent(0, "the message waits for further alerts");

    let later_ms = NOW_MS + 20_000;
    let mut harness = harness.stop().standby(later_ms);
    harness.engine.await_backlog();
    harness.engine.activate(later_ms);
    harness.engine.commit(later_ms);
    harness.assert_sent(0, "the backlog is read first");

    harness.engine.set_backlog(&[(PartitionId(0), Offset(3))]);
    harness.feed_at(CPU, later_ms, 5.0);
    let requests = harness.take_requests();
    assert!(
        requests.iter().all(|request| !request.maybe_sent),
        "{requests:?}"
    );

    let expect = [
        "db: CPU use is 95.0 %, limit > 80, for 20s",
        "web: CPU use is back at 5.0 %, limit > 80, after 20s; the alert was: web: CPU use is 95.0 %, limit > 80",
    ];
    assert_eq!(
        emailed_texts(&requests),
        expect.map(|text| ("hot".to_owned(), text.to_owned()))
    );

    // After this restart, it is not known whether the notifications were sent. So the resolution is sent in any case.
    let mut harness = harness.stop().standby(later_ms);
    harness.engine.activate(later_ms);
    harness.feed_at(DB, later_ms, 5.0);
    harness.engine.commit(later_ms + 5_000);
    let expect = [
        "web: CPU use is back at 5.0 %, limit > 80, after 20s; the alert was: web: CPU use is 95.0 %, limit > 80",
        "db: CPU use is back at 5.0 %, limit > 80, after 20s; the alert was: db: CPU use is 95.0 %, limit > 80, for 20s",
    ];
    assert_eq!(
        harness.take_emails(),
        expect.map(|text| ("hot".to_owned(), text.to_owned()))
    );
}

/// A record may contain an impossible time, for example if the battery of a host's clock is empty or if a user wrote
/// the record by hand. A consumer must process such records without failing.
#[test]
fn extreme_timestamps_do_not_stop_the_consumer() {
    const TIMES: [u64; 6] = [0, 1, NOW_MS, 1 << 63, u64::MAX - 1, u64::MAX];

    let rules = &[
        rule("lasting", "+/cpu", "fire = '> 80'\nfor = '30s'"),
        rule("once", "+/cpu", "fire = '> 80'\nclear_for = '1m'"),
    ]
    .concat();
    let mut harness = TestEngine::grouping(&format!("{MEMORY_RULE}{rules}"), 3_000);
    harness.payload("info/docker/p/web", &info(""));
    harness.feed(WEB, 99.0);

    let silence =
        r#"{"action":"silence","rule":"+","match":"metrics/#","until":18446744073709551615}"#;
    harness.payload("actions/alerts", silence);
    let removal = format!(r#"{{"ts":{},"value":0,"id":"abc"}}"#, u64::MAX);
    harness.payload("info/docker/p/web", &removal);
    for case in 0..TIMES.len().pow(3) {
        let topic = format!("metrics/docker/{case}/cpu");
        let times = [case, case / 6, case / 36].map(|index| TIMES[index % TIMES.len()]);
        for (ts, value) in times.into_iter().chain(times).zip([95, 95, 5, 5, 95, 5]) {
            let payload = format!(r#"{{"ts":{ts},"value":{value}}}"#);
            harness.payload(&topic, &payload);
        }
    }
    harness.engine.commit(NOW_MS);
    assert!(harness.take_events("alerts/once/").len() > TIMES.len().pow(3) / 2);
}
