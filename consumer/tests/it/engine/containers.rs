//! Tests of containers and hosts that get labels, are renamed, fail, stop reporting or are removed.

use super::*;

#[test]
fn a_label_rule_applies_only_to_its_container_while_it_exists() {
    let mut harness = TestEngine::new(MEMORY_RULE);
    let labels = r#","aklight.alert.memory":"> 50 clear < 40","aklight.alert.notify":"email""#;
    harness.payload("info/docker/p/web", &info(labels));
    harness.sample(WEB, 60.0);
    harness.feed("metrics/docker/p/db/memory", 60.0);

    let requests = harness.expect_requests(1);
    assert_eq!(requests[0].notification.destination, anna());
    assert_eq!(requests[0].notification.alert.rule, "label-memory");
    assert_eq!(requests[0].notification.alert.limit, "> 50");

    // Restart the consumer while the alert fires, and do not send the container's labels again. The consumer must still
    // apply the limits from the labels, so the next two samples must cause no new notification.
    let mut harness = harness.restart();
    harness.sample(WEB, 45.0);
    harness.feed(WEB, 99.0);
    assert!(
        harness
            .take_requests()
            .iter()
            .all(|request| request.maybe_sent),
        "only messages of the last run"
    );

    harness.remove_web();
    harness.engine.commit(NOW_MS);
    let file = state_file(harness.setup.dir.path());
    let listed: Vec<_> = file
        .lines()
        .filter(|line| line.starts_with("topic|"))
        .collect();
    assert_eq!(listed, ["topic|metrics/docker/p/db/memory|0|2"]);

    let requests = harness.expect_requests(1);
    assert_eq!(
        requests[0].notification.alert.reason,
        "the container was removed"
    );

    // A new container reuses the name but has no label, so the rule from the rules file applies to
    // it.
    harness.payload("info/docker/p/web", &info(""));
    harness.sample(WEB, 60.0);
    harness.feed(WEB, 96.0);
    let requests = harness.expect_requests(2);
    assert_eq!(requests[0].notification.alert.rule, "container-memory");
}

/// Two records say that a container was renamed: one under its old name and one under its new name.
/// They may be in different partitions, so they may arrive in either order.
#[test]
fn an_alert_follows_a_renamed_container_without_a_notification() {
    const SHOP: &str = "metrics/docker/p/shop/memory";

    let last = format!(r#"{{"ts":{NOW_MS},"value":0,"id":"abc","renamed":"shop"}}"#);
    let last = ("info/docker/p/web", last);
    let first = ("info/docker/p/shop", info(r#","formerly":"web""#));
    for infos in [[&last, &first], [&first, &last]] {
        let mut harness = TestEngine::new(MEMORY_RULE);
        harness.payload("info/docker/p/web", &info(""));
        harness.feed(WEB, 99.0);
        assert_eq!(harness.deliver(NOW_MS), 2);

        harness.send_action("acknowledge", "+", WEB, 0);
        harness.send_action("silence", "+", "metrics/docker/+/web/cpu", NOW_MS + 60_000);
        harness.engine.commit(NOW_MS);
        harness.take_events("alerts/");
        for (n, (topic, payload)) in (0..).zip(infos) {
            harness.payload(topic, payload);
            // A sample under the container's old name (`WEB`) may arrive late, after the `info` record that announces
            // the new name (`first`). The test sends one such sample, which must not cause a second alert.
            let is_late = infos[0] == &first && n == 0;
            harness.sample(if is_late { WEB } else { SHOP }, 99.0);
        }

        harness.engine.commit(NOW_MS);
        assert_eq!(harness.deliver(NOW_MS), 0);
        let records = harness.take_events("alerts/container-memory/");
        let last = |topic: &str| records.iter().rfind(|record| record["topic"] == topic);
        assert_eq!(last(WEB).expect("its end")["state"], "ok");

        let renamed = last(SHOP).expect("its new topic");
        assert_eq!(
            (&renamed["state"], &renamed["has_fired"]),
            (&"firing".into(), &true.into())
        );
        assert_eq!(renamed["acknowledged_by"], "anna");
        harness.assert_line_count(1);

        // When the renamed container's alert ends, users are notified as for any other alert.
        harness.feed(SHOP, 5.0);
        assert_eq!(harness.deliver(NOW_MS), 2);
    }
}

/// In this test, a container's labels set the severity and the notification channel, but no alert threshold. These
/// settings must apply to the alerts that the rules file raises for the container.
#[test]
fn severity_and_channel_labels_apply_to_general_rules() {
    let rules = MEMORY_RULE.replace("critical", "info");
    let mut harness = TestEngine::new(&rules);
    let labels = r#","aklight.alert.severity":"critical","aklight.alert.notify":"email""#;
    // The test covers both orders: the labels of `web` arrive before its first sample, and those of `db` after it. The
    // container `other` has no labels, so it must keep the settings of the rule.
    harness.payload("info/docker/p/web", &info(labels));
    harness.sample("metrics/docker/p/db/memory", 60.0);
    harness.payload("info/docker/p/db", &info(labels));
    for container in ["web", "db", "other"] {
        harness.sample(&format!("metrics/docker/p/{container}/memory"), 99.0);
    }

    harness.engine.commit(NOW_MS);
    let mut notified = Vec::new();
    for SendRequest { notification, .. } in harness.take_requests() {
        let channel = notification.destination.channel().as_str();
        for alert in notification.alerts() {
            notified.push(format!(
                "{channel} {} {}",
                alert.labels.get("container"),
                alert.severity.as_str()
            ));
        }
    }

    let expect = [
        "whatsapp other info",
        "email db critical",
        "email web critical",
        "email other info",
    ];
    assert_eq!(notified, expect);

    // The labels of `web`, which chose e-mail only, are removed while its alert fires. WhatsApp then gets it too.
    harness.payload("info/docker/p/web", &info(""));
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.take_whatsapp_kinds(), [ChangeKind::Fired]);
    harness.feed(WEB, 10.0);
    assert_eq!(harness.take_requests().len(), 2);
}

#[test]
fn an_off_label_disables_the_general_rule_and_an_invalid_one_does_not() {
    let mut harness = TestEngine::new(MEMORY_RULE);
    harness.payload(
        "info/docker/p/web",
        &info(r#","aklight.alert.memory":"off""#),
    );
    harness.payload("info/docker/p/db", &info(r#","aklight.alert.memory":"90""#));
    harness.sample(WEB, 99.0);
    harness.feed("metrics/docker/p/db/memory", 99.0);

    let topics = harness.take_alerts(|alert| alert.topic);
    assert_eq!(topics, ["metrics/docker/p/db/memory"; 2]);
    // The new `info` record lacks the label that had disabled the memory rule for this container. So the rule applies
    // again, and the sample of 99 makes it fire.
    harness.payload("info/docker/p/web", &info(""));
    harness.feed(WEB, 99.0);
    assert_eq!(harness.take_requests().len(), 2);
}

#[test]
fn an_oom_kill_fires_with_restarts_and_recent_usage() {
    let rules = &rule(
        "container-failed",
        "+/+/state",
        "field = 'failed'\nfire = '== 1'",
    );
    let mut harness = TestEngine::new(rules);
    let die = r#"{"ts":1795229527000,"value":1,"unit":"event","event":"die","image":"x","restarts":2,
        "exit_code":137,"oom_killed":1,"failed":1,"last_cpu":[1,50,99],"last_memory":[20,60,99.6],"last_ts":1795229526000}"#;
    harness.payload("events/docker/p/web", die);

    let state = r#"{"ts":1795229527000,"value":0,"unit":"state","state":"exited","health":"none","exit_code":137,"oom_killed":1,"failed":1}"#;
    harness.payload("metrics/docker/p/web/state", state);
    harness.engine.commit(NOW_MS);
    let expect = "web on p was OOM-killed; 2 restarts; cpu 99.0 %, memory 99.6 % (peak)";
    harness.assert_printed(expect);
    assert_eq!(harness.take_events("alerts/")[0]["text"], expect);
    assert_eq!(
        harness.take_requests()[0]
            .notification
            .alert
            .context
            .split(';')
            .next(),
        Some("2 restarts")
    );
}

#[test]
fn an_absence_label_counts_from_the_last_sample() {
    let general = MEMORY_RULE
        .replace("/memory", "/state")
        .replace("> 95", "== 5");
    let mut harness = TestEngine::new(&general);
    harness.engine.set_receiving_since(Some(NOW_MS - 600_000));
    harness.sample("metrics/docker/p/web/state", 1.0);
    harness.payload(
        "info/docker/p/web",
        &info(r#","aklight.alert.absent":"5s""#),
    );
    harness.tick(NOW_MS + 500);
    assert_eq!(harness.printed(), "");
    harness.tick(NOW_MS + 5_000);
    harness.assert_printed("no data for 5 s");
}

/// A container exited before monitoring began, so there is no event about its exit. The alert takes
/// the details, such as the exit code, from the container's `state` sample instead.
#[test]
fn a_container_that_failed_earlier_fires_with_its_exit_reason() {
    let rules = MEMORY_RULE
        .replace("/memory", "/state")
        .replace("> 95\"", "== 1\"\nfield = \"failed\"");
    let mut harness = TestEngine::new(&rules);
    let state = r#"{"ts":1795229527000,"value":0,"unit":"state","state":"exited","health":"none","exit_code":137,"oom_killed":1,"failed":1}"#;
    harness.payload("metrics/docker/p/web/state", state);
    harness.send_action("acknowledge", "+", "#", 0);
    harness.engine.commit(NOW_MS);

    let expect = "web on p was OOM-killed";
    harness.assert_printed(expect);
    let records = harness.take_events("alerts/");
    let mentions_oom = |record: &Value| {
        record["text"]
            .as_str()
            .is_some_and(|text| text.contains("was OOM-killed"))
    };
    assert!(
        records.len() > 1 && records.iter().all(mentions_oom),
        "{records:?}"
    );
}

/// A container is stopped and a file system is unmounted, while the rest of the host is still measured. The alert about
/// the container and the alert about the file system end.
#[test]
fn alerts_of_stale_containers_and_file_systems_resolve() {
    let mut harness = TestEngine::new(&rule("full", "#", "fire = '> 80'"));
    let dependents = [
        "metrics/docker/web/db/memory",
        "metrics/docker/web/disk/fs/%2Fdata",
    ];
    let others = [
        "metrics/docker/web/memory",
        "metrics/docker/web/db-2/memory",
    ];
    let reporting = ["metrics/docker/web/db/state", "metrics/docker/web/disk"];
    let send = |harness: &mut TestEngine, topics: [&str; 2], second: u64, value: f64| {
        for topic in topics {
            harness.sample_at(topic, NOW_MS + second * 1000, value);
        }
        harness.engine.commit(NOW_MS + second * 1000);
    };
    send(&mut harness, dependents, 0, 95.0);
    send(&mut harness, others, 0, 95.0);
    assert_eq!(harness.deliver(NOW_MS), 4);

    // After a minute without any samples, the test resumes the topics in `reporting` one second before those in
    // `dependents`. Such a short delay does not mean that `dependents` have become stale, so their alerts must not end
    // yet.
    for second in [60, 61] {
        send(&mut harness, reporting, second, 0.0);
    }

    send(&mut harness, dependents, 61, 95.0);
    for second in 62..=90 {
        send(&mut harness, reporting, second, 0.0);
    }
    harness.assert_sent(0, "the topics are not stale yet");

    send(&mut harness, reporting, 91, 0.0);
    let expect = [
        "db on web: it is no longer running, after 1m 31s",
        "/data on web: it is no longer mounted, after 1m 31s",
    ];
    let expect = expect.map(|text| ("full".to_owned(), text.to_owned()));
    assert_eq!(harness.take_emails(), expect);
}

#[test]
fn a_removed_host_has_no_alerts_until_it_reports_again() {
    let mut harness = TestEngine::new(STALENESS_RULES).connected();
    for topic in [
        CPU,
        "metrics/docker/web/db/memory",
        "metrics/docker/web2/cpu",
    ] {
        harness.sample(topic, 95.0);
    }

    harness.engine.commit(NOW_MS);
    harness.deliver(NOW_MS);
    let removal = format!("{{\"ts\":{NOW_MS},\"value\":0,\"unit\":\"present\"}}");
    harness.payload("info/docker/web", &removal);
    harness.engine.commit(NOW_MS);

    let notified = harness.take_emails();
    assert!(
        notified.len() == 2
            && notified
                .iter()
                .all(|(_, text)| text.contains("the host was removed")),
        "{notified:?}"
    );

    // A host that a user has removed from monitoring causes no alert about missing samples, not even after the consumer
    // is restarted.
    for restarted in [false, true] {
        if restarted {
            harness = harness.restart();
            harness.take_requests();
            harness.engine.set_receiving_since(Some(NOW_MS));
        }

        harness.tick(NOW_MS + 60_000);
        assert!(
            harness
                .take_emails()
                .iter()
                .all(|(_, text)| text.contains("web2")),
            "{restarted}"
        );
    }
    harness.feed_at(CPU, NOW_MS + 70_000, 95.0);
    assert_eq!(harness.take_emails().len(), 1);
}

#[test]
fn a_container_that_is_renamed_while_no_consumer_runs_keeps_its_alert() {
    const SHOP: &str = "metrics/docker/p/shop/memory";
    let mut harness = TestEngine::new(MEMORY_RULE);
    harness.payload("info/docker/p/web", &info(""));
    harness.feed(WEB, 99.0);
    assert_eq!(harness.deliver(NOW_MS), 2);
    let mut harness = harness.restart();
    harness.payload("info/docker/p/shop", &info(r#","formerly":"web""#));
    harness.feed(SHOP, 99.0);
    assert_eq!(harness.deliver(NOW_MS), 0, "the alert was already sent");
    harness.feed(SHOP, 5.0);
    assert_eq!(harness.deliver(NOW_MS), 2, "the resolution");
}

/// A record indicates that a host was removed from monitoring. Older samples of the host's containers may still arrive
/// after this record, because they are in other partitions. The consumer must ignore these samples.
#[test]
fn earlier_samples_of_a_removed_host_are_ignored() {
    let mut harness = TestEngine::new(MEMORY_RULE);
    harness.engine.set_backlog(&[(PartitionId(0), Offset(2))]);
    harness.payload("info/docker/p", r#"{"ts":1,"value":0}"#);
    harness.feed(WEB, 99.0);
    assert!(harness.take_requests().is_empty());
    harness.feed(WEB, 99.0);
    harness.assert_sent(2, "the host sends samples again");
}

/// The samples are in another stream than the descriptions, so the last one arrives after the removal.
#[test]
fn a_sample_that_arrives_after_the_removal_of_its_container_leaves_no_alert() {
    let mut harness = TestEngine::new(MEMORY_RULE);
    harness.remove_web();
    for (offset, at_ms, expected) in [
        (0, NOW_MS - 1, &["firing", "ok"][..]),
        (1, NOW_MS + 1, &["firing"][..]),
    ] {
        let mut sample = message(WEB, &format!(r#"{{"ts":{at_ms},"value":99}}"#));
        sample.partition = PartitionId(4);
        sample.offset = Offset(offset);
        harness.engine.on_message(&sample, NOW_MS);
        harness.engine.commit(NOW_MS);
        assert_eq!(harness.take_statuses("alerts/"), expected);
    }
}

#[test]
fn an_alert_ends_when_another_container_takes_its_name() {
    let mut harness = TestEngine::new(MEMORY_RULE);
    harness.feed(WEB, 99.0);
    harness.feed("metrics/docker/p/new/memory", 5.0);
    harness.payload(
        "info/docker/p/new",
        r#"{"value":0,"id":"abc","renamed":"web"}"#,
    );
    harness.engine.commit(NOW_MS);
    assert_eq!(harness.take_statuses("alerts/"), ["firing", "ok"]);
}

#[test]
fn the_alerts_of_a_host_that_stops_reporting_stay_open_without_data() {
    let mut harness = TestEngine::new(STALENESS_RULES).connected();
    harness.payload(CPU, r#"{"value":95,"interval_ms":1000}"#);
    harness.engine.commit(NOW_MS);
    harness.deliver(NOW_MS);
    harness.take_events("");

    harness.tick(NOW_MS + 120_000);
    assert_eq!(harness.take_alerts(|alert| alert.rule), ["silent"; 2]);
    let record = harness.take_events("alerts/hot/").pop().expect("a record");
    assert_eq!(
        (&record["state"], &record["no_data"]),
        (&"firing".into(), &true.into())
    );
    assert!(
        record["text"].to_string().contains("no data for 2m"),
        "{record}"
    );

    harness.feed_at(CPU, NOW_MS + 130_000, 95.0);
    assert_eq!(harness.take_alerts(|alert| alert.rule), ["silent"; 2]);
    let record = harness.take_events("alerts/hot/").pop().expect("a record");
    assert_eq!(record["no_data"], Value::Null);
}

#[test]
fn the_alert_of_a_time_series_ends_after_a_day_without_data() {
    const RULES: &str = "[[rule]]\nname = 'high'\nmatch = 'metrics/#'\nfire = '> 80'";

    let mut harness = TestEngine::new(RULES).connected();
    // Users' own numbers may be rare, so the alert of the second topic must stay.
    let scrape = format!(r#"{{"ts":{NOW_MS},"interval_ms":15000,"orders":95,"visits":5}}"#);
    harness.payload_at("metrics/series/shop/web1", &scrape, NOW_MS);
    harness.feed("metrics/shop/orders", 95.0);
    harness.deliver(NOW_MS);

    for (hours, resolved) in [(24, 0), (25, 1), (26, 0)] {
        harness.tick(NOW_MS + hours * HOUR_MS);
        let texts = harness.take_emails();
        assert_eq!(texts.len(), resolved, "after {hours} h: {texts:?}");
        assert!(
            texts
                .iter()
                .all(|(_, text)| text.contains("it has no data")),
            "{texts:?}"
        );
    }
}

#[test]
fn an_absence_label_fires_for_a_container_that_has_stopped() {
    let mut harness = TestEngine::new("").connected();
    harness.payload(
        "info/docker/p/web",
        &info(r#","aklight.alert.absent":"30s""#),
    );
    let mut report = |second: u64, state: &str| {
        let now_ms = NOW_MS + second * 1000;
        let sample = format!(r#"{{"ts":{now_ms},"value":1,"state":"{state}"}}"#);
        harness.payload_at("metrics/docker/p/web/state", &sample, now_ms);
        harness.tick(now_ms);
        harness.take_whatsapp_kinds()
    };

    assert_eq!(report(0, "running"), []);
    assert_eq!(report(29, "exited"), []);
    assert_eq!(report(30, "exited"), [ChangeKind::Fired]);
    assert_eq!(report(31, "running"), [ChangeKind::Resolved]);
}

#[test]
fn the_crash_of_a_removed_container_outlasts_a_reload_a_restart_and_a_takeover() {
    const SILENCE_MS: u64 = 120_000;

    for (labels, rules) in [
        (r#","aklight.alert.state":"failed""#, MEMORY_RULE),
        ("", aklight_rules::DEFAULTS),
    ] {
        for change in ["none", "reload", "restart", "takeover", "detached"] {
            let mut harness = TestEngine::new(rules);
            harness.payload("info/docker/p/web", &info(labels));
            harness.send_action("silence", "+", "#", NOW_MS + SILENCE_MS);
            let exit = format!(r#""ts":{NOW_MS},"failed":1,"exit_code":4"#);
            let event = format!(r#"{{{exit},"value":1,"event":"die"}}"#);
            let run = match change {
                "detached" => r#""run_seconds":1,"detached":true"#,
                _ => r#""run_seconds":90"#,
            };
            let state = format!(r#"{{{exit},"value":0,"state":"exited",{run}}}"#);
            harness.payload("events/docker/p/web", &event);
            harness.payload("metrics/docker/p/web/state", &state);
            harness.remove_web();
            harness.engine.commit(NOW_MS);
            harness.assert_sent(0, "it is silenced");

            match change {
                "reload" => harness.engine.replace_rules(parse_rules(rules), NOW_MS),
                "restart" => harness = harness.restart(),
                "takeover" => {
                    let mut stored = harness.take_records();
                    stored.infos = vec![message("info/docker/p/web", r#"{"ts":1,"value":0}"#)];
                    harness = TestEngine::new(rules);
                    harness.take_over(&stored, NOW_MS);
                }
                _ => {}
            }
            harness.engine.set_receiving_since(Some(NOW_MS));

            let mut alerts = Vec::new();
            for now_ms in (NOW_MS..NOW_MS + HOUR_MS / 4).step_by(10_000) {
                harness.tick(now_ms);
                harness.take_events("");
                let requests = harness.take_requests().into_iter();
                let emails = requests.filter(|request| request.notification.destination == anna());
                alerts.extend(emails.map(|request| request.notification.alert));
            }
            let kinds: Vec<_> = alerts.iter().map(|alert| alert.kind).collect();
            let expected = [ChangeKind::Fired, ChangeKind::Resolved];
            assert_eq!(kinds, expected, "{change} {labels}");
            let text = describe(&alerts[0]);
            assert!(text.contains("exit code 4"), "{change} {labels}: {text}");
        }
    }
}

#[test]
fn a_new_container_does_not_inherit_the_label_rule_of_a_removed_one() {
    let failure = |ms| format!(r#"{{"ts":{ms},"value":0,"state":"exited","failed":1}}"#);
    let mut harness = TestEngine::new(MEMORY_RULE).connected();
    let labels = r#","aklight.alert.state":"failed""#;
    harness.payload("info/docker/p/web", &info(labels));
    harness.payload("metrics/docker/p/web/state", &failure(NOW_MS));
    harness.remove_web();
    harness.tick(NOW_MS);
    harness.take_requests();
    harness.tick(NOW_MS + HOUR_MS / 4);
    harness.take_requests();

    let later_ms = NOW_MS + HOUR_MS / 2;
    harness.payload_at("info/docker/p/web", &info(""), later_ms);
    harness.payload_at("metrics/docker/p/web/state", &failure(later_ms), later_ms);
    harness.tick(later_ms);
    harness.assert_sent(0, "no rule applies");
}
