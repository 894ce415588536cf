//! Tests of the consumer as users run it: a process that connects to a broker, and that is ended or killed at any time.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::Signal;
use wiremock::matchers::method;
use wiremock::{Mock, MockServer, ResponseTemplate};

use crate::support::twilio::{twilio, twilio_env};
use crate::support::{
    ConsumerProcess, FIRED, FakeBroker, RESOLVED, broker_and_dir, now_ms, state_file, until,
    write_rules,
};

const RULES: &str = r#"
[[rule]]
name = "hot"
match = "metrics/docker/+/cpu"
fire = "> 80"
clear = "< 70"
for = "1s"
"#;

/// Returns, for each offset, how many times the consumer printed the sample with that offset.
fn count_by_offset(lines: &[String]) -> BTreeMap<u64, usize> {
    let mut counts = BTreeMap::new();
    for line in lines {
        if let Some((_, offset)) = line.split_once("(p0@") {
            *counts
                .entry(offset.trim_end_matches(')').parse().expect(line))
                .or_default() += 1;
        }
    }
    counts
}

fn has_checkpoint(dir: &Path, next: u64) -> bool {
    state_file(dir).contains(&format!("\npartition|0|{next}\n"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_consumer_processes_nothing_twice_and_misses_nothing() {
    let (broker, dir) = broker_and_dir();
    let mut lines = Vec::new();
    let mut next = 0;
    for round in 0..4 {
        let consumer = ConsumerProcess::start(&broker, dir.path(), &["--samples"], &[]);
        until("registered", || broker.lock().positions.contains_key("c1")).await;
        for _ in 0..25 {
            next = broker.sample("producer1", now_ms(), 5.0) + 1;
        }

        consumer.until_line(&format!("(p0@{})", next - 1)).await;
        // The samples above may have arrived while the consumer was still subscribing. It acknowledges such samples
        // only when a later one arrives, so one more is sent.
        next = broker.sample("producer1", now_ms(), 5.0) + 1;
        consumer.until_line(&format!("(p0@{})", next - 1)).await;
        consumer.signal(Signal::SIGTERM);

        let (status, printed, log) = consumer.wait();
        assert_eq!(status.code(), Some(0), "round {round}: {log}");
        lines.extend(printed);
        assert_eq!(
            broker.lock().positions["c1"][&0],
            next,
            "acknowledged at the end: {log}"
        );
        // This sample is deliberately stored while no consumer runs. The consumer of the next round must not miss it.
        next = broker.sample("producer2", now_ms(), 6.0) + 1;
    }

    let counts = count_by_offset(&lines);
    // Every sample must have been printed except the last one, which was stored after the last consumer had ended.
    assert_eq!(counts.len() as u64, next - 1, "{counts:?}");
    assert!(counts.values().all(|times| *times == 1), "{counts:?}");
    assert!(
        lines
            .iter()
            .any(|line| line.starts_with("metrics/docker/producer1/cpu 5.0 % (p0@"))
    );

    let file = state_file(dir.path());
    assert!(
        file.contains("\ntopic|metrics/docker/producer1/cpu|0|"),
        "{file}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn redelivered_records_are_skipped() {
    let (broker, dir) = broker_and_dir();
    let first = ConsumerProcess::register(&broker, dir.path(), &["--samples"], &[]).await;
    for _ in 0..10 {
        broker.sample("producer1", now_ms(), 5.0);
    }

    until("the state is written", || has_checkpoint(dir.path(), 10)).await;
    let mut lines = first.kill();
    // The test resets the consumer's position, as if its acknowledgement had been lost. The broker then sends the ten
    // samples again, and the consumer must skip them.
    broker
        .lock()
        .positions
        .insert("c1".to_owned(), [(0, 0), (1, 0)].into());

    let second = ConsumerProcess::start(&broker, dir.path(), &["--samples"], &[]);
    until("acknowledged again", || {
        broker.lock().positions["c1"][&0] == 10
    })
    .await;
    broker.sample("producer1", now_ms(), 5.0);
    second.until_line("(p0@10)").await;
    lines.extend(second.kill());
    let counts = count_by_offset(&lines);
    assert_eq!(counts.len(), 11);
    assert!(counts.values().all(|times| *times == 1), "{counts:?}");
}

/// The times at which the consumer is killed.
#[derive(Debug, Clone, Copy, PartialEq)]
enum KillPoint {
    /// The value is beyond the limit of the rule, but not yet for long enough to fire.
    Pending,
    /// Twilio has the notification about the alert, but its response has not arrived yet.
    AwaitingResponse,
    /// The notification about the alert is sent, and Twilio's response is in the state file.
    Sent,
}

#[tokio::test(flavor = "multi_thread")]
async fn an_alert_fires_once_wherever_the_consumer_is_killed() {
    for point in [
        KillPoint::Pending,
        KillPoint::AwaitingResponse,
        KillPoint::Sent,
    ] {
        let slow = Duration::from_secs(if point == KillPoint::AwaitingResponse {
            8
        } else {
            0
        });
        let (server, bodies) = twilio(slow, Duration::ZERO).await;
        let uri = server.uri();
        let env = twilio_env(&uri);
        let (broker, dir) = broker_and_dir();
        let rules = write_rules(dir.path(), RULES);
        let args = ["--group-wait", "0s", "--rules", &rules];
        let start = || ConsumerProcess::start(&broker, dir.path(), &args, &env);
        let is_stored = |text: &str| state_file(dir.path()).contains(text);

        let first = start();
        until("registered", || broker.lock().positions.contains_key("c1")).await;
        let t0 = now_ms() - 5000;
        broker.sample("web", t0, 90.0);
        until("the pending state is written", || {
            has_checkpoint(dir.path(), 1)
        })
        .await;

        if point != KillPoint::Pending {
            broker.sample("web", t0 + 1000, 91.0);
            until("Twilio has it", || bodies.count_containing(FIRED) == 1).await;
            until("the console notification is removed", || {
                !is_stored("\"console\"")
            })
            .await;
        }

        if point == KillPoint::Sent {
            until("Twilio's response is stored", || {
                is_stored("\"sid\":\"SM1\"")
            })
            .await;
        }

        let mut lines = first.kill();

        let second = start();
        broker.sample("web", t0 + 1500, 92.0);
        // The test waits until the notification is sent before it ends the alert. If the alert ended earlier, the
        // consumer would drop the notification.
        until("the alert is sent", || bodies.count_containing(FIRED) == 1).await;
        broker.sample("web", t0 + 2000, 50.0);
        until("the resolution is sent", || {
            bodies.count_containing(RESOLVED) == 1
        })
        .await;
        second.until_line(RESOLVED).await;
        until("recorded", || broker.alert_states("hot").len() >= 3).await;
        second.signal(Signal::SIGTERM);

        let (status, printed, log) = second.wait();
        assert_eq!(status.code(), Some(0), "{log}");
        lines.extend(printed);

        let count = |banner: &str| lines.iter().filter(|line| line.contains(banner)).count();
        assert_eq!(
            (count(FIRED), count(RESOLVED)),
            (1, 1),
            "{point:?}: {lines:#?}\n{log}"
        );
        assert_eq!(
            (
                bodies.count_containing(FIRED),
                bodies.count_containing(RESOLVED)
            ),
            (1, 1),
            "{point:?}\n{log}"
        );
        assert_eq!(
            broker.alert_states("hot"),
            ["pending", "firing", "ok"],
            "{point:?}"
        );
        assert!(
            !log.contains("600000089") && !log.contains("s3cret"),
            "{log}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sighup_reloads_the_rules_and_an_error_keeps_the_old_ones() {
    let (broker, dir) = broker_and_dir();
    let rules = write_rules(dir.path(), RULES);
    let consumer = ConsumerProcess::register(&broker, dir.path(), &["--rules", &rules], &[]).await;
    std::fs::write(&rules, RULES.replace("fire", "fier")).expect("written");
    consumer.signal(Signal::SIGHUP);
    until("the error is logged", || {
        consumer.log().contains("did you mean 'fire'?")
    })
    .await;

    let t0 = now_ms() - 5000;
    broker.sample("web", t0, 90.0);
    broker.sample("web", t0 + 1000, 90.0);
    consumer.until_line(FIRED).await;

    // The rule gets new limits but keeps its name, so it is still firing. The new limits apply from
    // the next sample on.
    std::fs::write(
        &rules,
        RULES.replace("> 80", "> 99").replace("< 70", "< 95"),
    )
    .expect("written");
    consumer.signal(Signal::SIGHUP);
    until("reloaded", || consumer.log().contains("rules reloaded")).await;
    broker.sample("web", t0 + 2000, 90.0);
    consumer.until_line(RESOLVED).await;
    assert_eq!(
        consumer.lines().len(),
        2,
        "one alert and its end: {:?}",
        consumer.lines()
    );
}

/// A consumer subscribes to every topic that its rules name. Users need not name the topic again
/// with `--patterns`.
#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_subscribes_to_its_rules_topics_also_after_a_reload() {
    let (broker, dir) = broker_and_dir();
    let rules_for = |topic: &str| {
        RULES
            .replace("metrics/docker/+/cpu", topic)
            .replace("for = ", "#")
    };
    let rules = write_rules(dir.path(), &rules_for("metrics/shop/orders"));
    let args = ["--rules", &rules];
    let consumer = ConsumerProcess::register(&broker, dir.path(), &args, &[]).await;
    broker.append("metrics/shop/orders", r#"{"value":90}"#, 0);
    consumer.until_line("metrics/shop/orders is 90").await;
    std::fs::write(&rules, rules_for("rooms/+/heat")).expect("written");
    consumer.signal(Signal::SIGHUP);
    until("registered again", || broker.lock().registrations == 2).await;
    broker.append("rooms/kitchen/heat", r#"{"value":90}"#, 0);
    consumer.until_line("rooms/kitchen/heat is 90").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_on_the_command_line_logs_one_warning() {
    let (broker, dir) = broker_and_dir();
    let args = ["--webhook-url", "http://127.0.0.1:9/s3cret"];
    let from_file = dir.path().join("smtp");
    std::fs::write(&from_file, "").expect("written");
    let file = ["--smtp-url-file", from_file.to_str().expect("text")];
    let consumer =
        ConsumerProcess::register(&broker, dir.path(), &[args, file].concat(), &[]).await;
    until("the start is logged", || {
        consumer.log().contains("subscribing to")
    })
    .await;
    let log = consumer.log();
    assert_eq!(
        log.matches("can read --webhook-url in the process list")
            .count(),
        1,
        "{log}"
    );
    assert!(
        !log.contains("--smtp-url in") && !log.contains("s3cret"),
        "{log}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_payloads_are_logged_once_per_topic_and_skipped() {
    let (broker, dir) = broker_and_dir();
    let consumer = ConsumerProcess::register(&broker, dir.path(), &["--samples"], &[]).await;
    for payload in ["", "no JSON", "{\"ts\":1}", "{\"value\":\"high\"}", "[]"] {
        broker.append("metrics/docker/web/cpu", payload, 0);
        broker.append("metrics/docker/web/memory", payload, 0);
    }

    broker.sample("web", now_ms(), 7.0);
    consumer
        .until_line("metrics/docker/web/cpu 7.0 % (p0@10)")
        .await;
    consumer.signal(Signal::SIGINT);

    let (status, lines, log) = consumer.wait();
    assert_eq!(status.code(), Some(130));
    assert_eq!(count_by_offset(&lines).len(), 11);
    assert_eq!(log.matches("cannot be evaluated").count(), 2, "{log}");
    assert!(log.contains("invalid_payloads=10"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_file_is_quarantined_and_the_next_start_succeeds() {
    let (broker, dir) = broker_and_dir();
    std::fs::write(dir.path().join("c1.offsets"), "\0\0\0").expect("written");
    let (status, _, log) = ConsumerProcess::start(&broker, dir.path(), &["--samples"], &[]).wait();
    assert_eq!(status.code(), Some(1));
    assert!(
        log.contains("was moved to") && log.contains("Start again"),
        "{log}"
    );
    let next = ConsumerProcess::register(&broker, dir.path(), &["--samples"], &[]).await;
    broker.sample("web", now_ms(), 7.0);
    next.until_line("(p0@0)").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_log_is_detected() {
    let (broker, dir) = broker_and_dir();
    let first = ConsumerProcess::register(&broker, dir.path(), &["--samples"], &[]).await;
    for _ in 0..5 {
        broker.sample("web", now_ms(), 7.0);
    }

    until("the state is written", || has_checkpoint(dir.path(), 5)).await;
    first.kill();
    // A new fake broker simulates a broker whose data was deleted. Its log begins at offset 0 again, and the consumer
    // must notice this.
    let broker = FakeBroker::start_ordered();
    let second = ConsumerProcess::register(&broker, dir.path(), &["--samples"], &[]).await;
    until("the new log is detected", || {
        second.log().contains("was its data removed")
    })
    .await;
    broker.sample("web", now_ms(), 8.0);
    second.until_line("web/cpu 8.0 % (p0@0)").await;
    until("the state is written", || has_checkpoint(dir.path(), 1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_partition_is_read_and_a_deleted_one_leaves_the_state_file() {
    let (broker, dir) = broker_and_dir();
    let first = ConsumerProcess::register(&broker, dir.path(), &["--samples"], &[]).await;
    broker.append("metrics/docker/web/cpu", r#"{"value":5}"#, 7);
    first.until_line("(p7@0)").await;
    until("the state is written", || {
        state_file(dir.path()).contains("\npartition|7|1\n")
    })
    .await;
    first.kill();
    broker.lock().partitions[7].clear();
    broker
        .lock()
        .positions
        .get_mut("c1")
        .expect("registered")
        .remove(&7);

    let _second = ConsumerProcess::register(&broker, dir.path(), &["--samples"], &[]).await;
    until("the offset is discarded", || {
        !state_file(dir.path()).contains("\npartition|7|")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_end_offset_of_a_leaderless_partition_is_ignored() {
    let (broker, dir) = broker_and_dir();
    let first = ConsumerProcess::register(&broker, dir.path(), &["--samples"], &[]).await;
    for n in 0..5 {
        broker.sample("web", now_ms(), f64::from(n));
    }

    until("the state is written", || has_checkpoint(dir.path(), 5)).await;
    first.kill();
    // The next consumer connects to another broker. That broker's replica lags, and there is no leader that knows the
    // real end of the log. The consumer must not conclude from the short log that the data was deleted.
    let lagging = FakeBroker::start_ordered();
    lagging.lock().leaderless = true;

    let second = ConsumerProcess::start(&lagging, dir.path(), &["--samples"], &[]);
    // The consumer requests the end offsets to find out which records were stored before its start.
    until("registered", || lagging.lock().registrations > 0).await;
    until("the end offsets are requested", || {
        lagging.lock().lines.iter().any(|line| line == "CLUSTER")
    })
    .await;
    for n in 0..6 {
        lagging.sample("web", now_ms(), f64::from(n));
    }

    second.until_line("web/cpu 5.0 % (p0@5)").await;
    assert_eq!(
        second.count("web/cpu"),
        1,
        "the first five were processed: {:?}",
        second.lines()
    );
    assert!(
        !second.log().contains("was its data removed"),
        "{}",
        second.log()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn all_configuration_errors_are_reported_at_once() {
    let (broker, dir) = broker_and_dir();
    let args = ["--rules", "/nowhere/rules.toml"];
    let env = [("TWILIO_ACCOUNT_SID", "AC1"), ("TWILIO_FROM_NUMBER", "")];
    let consumer = ConsumerProcess::start(&broker, dir.path(), &args, &env);
    let (status, _, log) = consumer.wait();
    assert_eq!(status.code(), Some(1));
    assert!(log.contains("/nowhere/rules.toml"), "{log}");
    assert!(
        log.contains("TWILIO_AUTH_TOKEN and TWILIO_FROM_NUMBER and TWILIO_TO_NUMBER"),
        "{log}"
    );

    let (status, _, log) =
        ConsumerProcess::start(&broker, dir.path(), &["--patterns", "a/#/b"], &[]).wait();
    assert_eq!(status.code(), Some(2));
    assert!(log.contains("'#' must be the last level"), "{log}");
}

/// As docs/reference/alerting.md says, a proxy that is set for the host is also used for webhooks.
#[tokio::test]
async fn a_webhook_uses_the_proxy_unless_no_proxy_matches() {
    for (no_proxy, uses_proxy) in [("", true), ("127.0.0.1", false)] {
        let dir = tempfile::tempdir().expect("a directory");
        let rules = write_rules(dir.path(), &RULES.replace("for = \"1s\"", ""));
        let proxy = MockServer::start().await;
        let hook = MockServer::start().await;
        for server in [&proxy, &hook] {
            let accept = Mock::given(method("POST")).respond_with(ResponseTemplate::new(204));
            accept.mount(server).await;
        }

        let proxy_url = proxy.uri();
        let hook_url = hook.uri();
        let env = [
            ("HTTP_PROXY", proxy_url.as_str()),
            ("NO_PROXY", no_proxy),
            ("AKLIGHT_WEBHOOK_URL", &hook_url),
        ];
        let broker = FakeBroker::start_ordered();
        let args = ["--group-wait", "0s", "--rules", &rules];
        let _consumer = ConsumerProcess::register(&broker, dir.path(), &args, &env).await;
        broker.sample("web", now_ms(), 90.0);
        until("sent", || {
            broker.lock().partitions[0]
                .iter()
                .any(|record| record.text().contains("delivered"))
        })
        .await;

        let by_proxy = proxy.received_requests().await;
        let direct = hook.received_requests().await;
        let counts = (
            by_proxy.map(|posts| posts.len()),
            direct.map(|posts| posts.len()),
        );
        assert_eq!(
            counts,
            if uses_proxy {
                (Some(1), Some(0))
            } else {
                (Some(0), Some(1))
            }
        );
    }
}
