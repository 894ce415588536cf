//! Tests of the commands for alerts, with a real broker and a real consumer: list, acknowledge,
//! silence and deliveries, thousands of alerts at once, and backtests of rules.

mod crash_loops;
mod payload_formats;
mod protocols;
mod retention;
mod test_consumer;

use std::collections::BTreeMap;
use std::process::Command;

use aklight_client::{Client, ProducerRecord};
use aklight_common::Pattern;
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::support::{
    RunningProcess, TestBroker, aklight, error_of, http_server, now_ms, run, stdout_of, wait_until,
};

const RULES: &str = r#"
[[rule]]
name = "hot"
match = "metrics/docker/+/+/cpu"
fire = "> 80"
clear = "< 70"
severity = "critical"
"#;

/// Starts a broker, and writes the rules of its consumer.
fn start_with_rules(rules: &str) -> TestBroker {
    let broker = TestBroker::start();
    std::fs::write(broker.path("rules.toml"), rules).expect("written");
    broker
}

impl TestBroker {
    fn consumer(&self) -> Command {
        aklight(&[
            "consumer",
            "--samples",
            "--id=c1",
            "--group-wait=0s",
            &self.brokers,
            &format!("--rules={}", self.path("rules.toml").display()),
            &format!("--offsets-dir={}", self.path("offsets").display()),
        ])
    }

    async fn client(&self) -> Client {
        Client::connect(self.config()).await.expect("a broker")
    }

    fn produce_sample(&self, container: &str, ts: u64, value: f64) {
        let topic = format!("metrics/docker/p/{container}/cpu");
        let payload = format!("{{\"ts\":{ts},\"value\":{value},\"unit\":\"percent\"}}");
        let key = format!("p/{container}");
        self.cli(&["produce", &topic, &key, &payload]);
    }

    fn wait_until_registered(&self, consumer: &mut RunningProcess) {
        wait_until("the consumer is registered", || {
            self.produce_sample("seen", now_ms(), 1.0);
            consumer
                .poll()
                .is_some_and(|line| line.contains("seen/cpu 1.0 %"))
        });
    }

    fn list(&self) -> Vec<Value> {
        let text = self.cli(&["alerts", "list", "--output=json"]);
        serde_json::from_str(&text).expect("JSON")
    }
}

#[test]
fn an_alert_is_listed_acknowledged_silenced_and_its_deliveries_shown() {
    let broker = start_with_rules(RULES);
    let mut consumer = broker.consumer();
    consumer.env("AKLIGHT_WEBHOOK_URL", http_server("").0);
    let mut consumer = RunningProcess::start(consumer);
    broker.wait_until_registered(&mut consumer);
    assert!(broker.list().is_empty());

    broker.produce_sample("web", now_ms(), 90.0);
    wait_until("it is listed", || broker.list().len() == 1);
    let table = broker.cli(&["alerts", "list"]);
    for part in ["firing", "critical", "hot", "web on p", "90.0 %", "> 80"] {
        assert!(table.contains(part), "{part}: {table}");
    }

    broker.cli(&[
        "alerts",
        "ack",
        "hot",
        "metrics/docker/p/web/#",
        "--by=anna",
    ]);
    wait_until("it is acknowledged", || {
        broker.list()[0]["acknowledged_by"] == "anna"
    });
    broker.cli(&["alerts", "silence", "+", "--for=1h", "--by=anna"]);
    wait_until("it is silenced", || {
        broker.list()[0]["silenced_until"].is_u64()
    });
    broker.cli(&["alerts", "unsilence", "+"]);
    wait_until("it is unsilenced", || {
        broker.list()[0]["silenced_until"].is_null()
    });

    let refused = |args: &[&str]| error_of(&[&["alerts"], args, &[&*broker.brokers]].concat());
    for (args, text) in [
        (&["silence", "web"][..], "write --container web"),
        (&["silence"], "aklight alerts silence +"),
        (&["silence", "--for=2h"], "name a rule"),
        (&["ack"], "aklight alerts ack +"),
        (&["silence", "hott"], "did you mean 'hot'?"),
        (&["silence", "--container=wep"], "did you mean 'web'?"),
        (&["silence", "hot", "metrics/x/#"], "no topic matches"),
        (
            &["ack", "hot", "metrics/docker/p/seen/#"],
            "no matching alert is firing",
        ),
        (&["unsilence", "hot"], "nothing is silenced"),
    ] {
        let error = refused(args);
        assert!(error.contains(text), "{args:?}: {error}");
    }

    broker.cli(&["alerts", "silence", "--container=web", "--reason=deploy"]);
    wait_until("it is silenced again", || {
        broker.list()[0]["silenced_until"].is_u64()
    });
    let listed = || broker.cli(&["alerts", "list"]);
    wait_until("the silence is listed", || {
        listed().contains("metrics/docker/+/web/# (deploy)")
    });
    wait_until("the status counts both containers", || {
        listed().contains("Alerting active: c1, 2 containers on 1 host,")
    });

    let error = refused(&["unsilence", "hot"]);
    assert!(
        error.contains("aklight alerts unsilence + 'metrics/docker/+/web/#'"),
        "{error}"
    );

    broker.cli(&["alerts", "unsilence", "--container=web"]);
    let tested = broker.cli(&["alerts", "test", "--by=anna"]);
    assert!(
        tested.contains("127.0.0.1") && tested.contains("delivered"),
        "{tested}"
    );

    let deliveries = || broker.cli(&["alerts", "deliveries"]);
    wait_until("the message is delivered", || {
        deliveries().contains("delivered")
    });
    let lines = deliveries();
    assert!(
        lines.contains("queued") && lines.contains("c1        127.0.0.1"),
        "{lines}"
    );

    let mail = r#"{"ts":1,"id":"c1-0","channel":"email","status":"failed","to":"ben@example.org","reason":"unknown"}"#;
    broker.cli(&[
        "produce",
        "deliveries/c1/email",
        "deliveries/c1/email",
        mail,
    ]);

    let lines = deliveries();
    assert!(
        lines.contains("email      ben@example.org  c1-0     failed"),
        "{lines}"
    );

    broker.produce_sample("web", now_ms(), 50.0);
    wait_until("it is resolved", || broker.list().is_empty());
    assert!(broker.cli(&["alerts", "list", "--all"]).contains("ok"));
}

/// If no consumer is active, the command must report it. Otherwise an empty list of alerts would suggest
/// that all is well.
#[test]
fn inactive_alerting_is_reported_and_a_stopped_consumer_can_be_forgotten() {
    let broker = start_with_rules(RULES);
    let list = || broker.cli(&["alerts", "list"]);
    assert!(list().starts_with("No consumer is running"), "{}", list());
    error_of(&["alerts", "test", &broker.brokers]);
    let mut consumer = RunningProcess::start(broker.consumer());
    broker.wait_until_registered(&mut consumer);
    broker.produce_sample("web", now_ms(), 90.0);
    wait_until("it fires", || broker.list().len() == 1);

    // The webhook is deliberately configured only for the command `aklight alerts test`, and not for the consumer. The
    // command must fail and report that no consumer has this channel.
    let url = http_server("").0;
    let mut test = aklight(&["alerts", "test", &broker.brokers]);
    let output = test.env("AKLIGHT_WEBHOOK_URL", url).output().expect("run");
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1));
    assert!(
        text.contains("No consumer has this channel: 127.0.0.1. Restart c1"),
        "{text}"
    );
    assert!(String::from_utf8_lossy(&output.stdout).contains("sent"));
    assert!(error_of(&["forget", "c1", &broker.brokers]).contains("stop it first"));

    consumer.signal(Signal::SIGTERM);
    consumer.wait();
    let listed = list();
    assert!(listed.starts_with("No consumer is running"), "{listed}");
    assert!(listed.contains("c1 has not run"), "{listed}");
    assert!(
        listed.contains("c1 is down: this may be out of date"),
        "{listed}"
    );

    broker.cli(&["forget", "c1"]);
    assert!(
        !list().contains("c1") && broker.list().is_empty(),
        "{}",
        list()
    );

    // Otherwise the alert would come back when retention deletes the record that hides the consumer.
    let alerts = broker.process.connect().listing("LAST|alerts/#");
    assert!(
        alerts.len() == 2 && alerts[0].ends_with("/web/cpu|"),
        "{alerts:?}"
    );
}

/// Stores one CPU sample for each of `containers` containers, all in one batch.
async fn produce_burst(broker: &TestBroker, containers: usize, value: f64) {
    let payload = format!(
        "{{\"ts\":{},\"value\":{value},\"unit\":\"percent\"}}",
        now_ms()
    );
    let names: Vec<_> = (0..containers).map(|n| format!("p/web{n}")).collect();
    let topics: Vec<_> = names
        .iter()
        .map(|name| format!("metrics/docker/{name}/cpu"))
        .collect();
    let pairs = topics.iter().zip(&names);
    let records: Vec<_> = pairs
        .map(|(topic, name)| ProducerRecord {
            topic,
            key: name.as_bytes(),
            payload: payload.as_bytes(),
        })
        .collect();
    let responses = broker
        .client()
        .await
        .produce_all(&records)
        .await
        .expect("responses");
    assert!(responses.iter().all(Result::is_ok));
}

/// Returns the recorded states of each topic, in order.
async fn recorded_states(broker: &TestBroker) -> BTreeMap<String, Vec<String>> {
    let pattern = Pattern::new("alerts/hot/#").expect("a pattern");
    let mut states: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for message in broker
        .client()
        .await
        .fetch_all(&pattern)
        .await
        .expect("records")
    {
        let record: Value = serde_json::from_slice(&message.payload).expect("JSON");
        let state = record["state"].as_str().expect("a state").to_owned();
        states
            .entry(message.topic.to_string())
            .or_default()
            .push(state);
    }
    states
}

/// Waits until `alerts` alerts have at least `records` records each. Counting is far cheaper than reading them.
fn wait_until_recorded(broker: &TestBroker, alerts: usize, records: u64) {
    let mut client = broker.process.connect();
    let mut count_recorded = || {
        let lines = client.listing("TOPICS|alerts/hot/#");
        let counts = lines
            .iter()
            .filter_map(|line| line.split('|').nth(2)?.parse::<u64>().ok());
        counts.filter(|count| *count >= records).count()
    };

    // An unoptimized consumer needs many seconds of CPU time for all of them, so only a lack of progress is a failure.
    let mut recorded = 0;
    while recorded < alerts {
        recorded = wait_until("more alerts are recorded", || {
            Some(count_recorded()).filter(|count| *count > recorded)
        });
    }
    assert_eq!(recorded, alerts);
}

/// The test fires so many alerts at once that their records overflow the consumer's queue of alert events. It
/// also kills the broker while these records are being stored. Each record must still be stored once, in order.
#[tokio::test]
async fn a_burst_of_alerts_is_recorded_exactly_once_and_in_order() {
    const CONTAINERS: usize = 5_000;

    let mut broker = start_with_rules(RULES);
    let mut consumer = RunningProcess::start(broker.consumer());
    broker.wait_until_registered(&mut consumer);
    produce_burst(&broker, CONTAINERS, 90.0).await;
    wait_until("the first are recorded", || !broker.list().is_empty());
    broker.kill();
    broker.restart();
    wait_until("the broker responds", || {
        run(&["topics", "#", &broker.brokers]).status.success()
    });
    wait_until_recorded(&broker, CONTAINERS, 1);
    produce_burst(&broker, CONTAINERS, 50.0).await;
    wait_until_recorded(&broker, CONTAINERS, 2);

    let recorded = recorded_states(&broker).await;
    assert_eq!(recorded.len(), CONTAINERS);
    for (topic, states) in recorded {
        assert_eq!(states, ["firing", "ok"], "{topic}");
    }
}

const HOST_RULES: &str = r#"
[[rule]]
name = "used"
match = "metrics/docker/+/memory"
fire = "> 0"

[[rule]]
name = "silent"
match = "metrics/docker/+/cpu"
absent = "1s"
"#;

/// The test kills a producer, runs `aklight forget` for its host, and then starts the producer again. The producer's
/// interval (1.5 s) is deliberately longer than the time limit of the rule `silent` (1 s). That rule must still not
/// fire while the producer runs.
#[test]
fn a_stopped_host_fires_an_absence_alert_until_it_is_forgotten() {
    let broker = start_with_rules(HOST_RULES);
    let mut consumer = RunningProcess::start(broker.consumer());
    broker.wait_until_registered(&mut consumer);
    let producer = || {
        let spool = format!("--spool-dir={}", broker.path("spool").display());
        let args = [
            "producer",
            "--id=old",
            "--docker=off",
            "--interval=1500ms",
            &spool,
        ];
        RunningProcess::start(aklight(&[&args[..], &[&broker.brokers]].concat()))
    };

    let firing = || -> Vec<String> {
        let rule = |alert: &Value| alert["rule"].as_str().expect("a rule").to_owned();
        broker.list().iter().map(rule).collect()
    };
    let mut running = producer();
    wait_until("it has sent some samples", || {
        assert!(
            !firing().contains(&"silent".to_owned()),
            "no absence alert while the producer runs"
        );
        consumer
            .lines()
            .iter()
            .filter(|line| line.contains("old/cpu"))
            .count()
            >= 5
    });
    wait_until("the alert is recorded", || !firing().is_empty());
    assert_eq!(firing(), ["used"]);

    running.kill();
    // The host's memory use is now unknown, so the alert of the rule `used` stays open.
    wait_until("the absence alert fires", || firing() == ["used", "silent"]);
    let text = error_of(&["forget", "older", &broker.brokers]);
    assert!(text.contains("known hosts: old"), "{text}");

    broker.cli(&["forget", "old"]);
    assert_eq!(firing(), [""; 0], "no alerts of a forgotten host");
    let _running = producer();
    wait_until("the host reports again", || firing() == ["used"]);
}

/// A host that was removed with `aklight forget` must reappear when it sends samples again. This must work with any
/// record key, because a script that sends samples may choose its own key.
#[test]
fn a_forgotten_host_reappears_with_any_record_key() {
    let broker = start_with_rules(HOST_RULES);
    let mut consumer = RunningProcess::start(broker.consumer());
    broker.wait_until_registered(&mut consumer);

    // `aklight forget` must write its record to the partition that holds the samples (key `k`). If it wrongly used the
    // host's name as the key, at least one of these six names would select another partition.
    let hosts = ["a", "b", "c", "d", "e", "f"];
    let send = |value: &str| {
        for host in hosts {
            let topic = format!("metrics/docker/{host}/memory");
            broker.cli(&["produce", &topic, "k", value]);
        }
    };
    send(r#"{"value":1}"#);
    wait_until("all fire", || broker.list().len() == hosts.len());
    for host in hosts {
        broker.cli(&["forget", host]);
    }

    assert!(broker.list().is_empty());
    send(r#"{"value":1}"#);
    wait_until("all fire again", || broker.list().len() == hosts.len());
}

#[test]
fn rules_are_replayed_from_an_offset_or_a_time() {
    let broker = start_with_rules(RULES);
    let t0 = now_ms() - 600_000;
    for (second, value) in [(0, 90.0), (1, 50.0), (300, 95.0), (301, 96.0), (302, 10.0)] {
        broker.produce_sample("web", t0 + second * 1000, value);
    }

    let rules = broker.path("rules.toml").display().to_string();
    let test = |from: &str| broker.cli(&["rules", "test", &rules, "--from", from]);
    let all = test("0");
    let marks: Vec<_> = all
        .lines()
        .filter_map(|line| line.split_whitespace().nth(1))
        .collect();
    assert_eq!(marks, ["FIRING", "RESOLVED", "FIRING", "RESOLVED"], "{all}");
    assert!(
        all.contains("[critical] hot: web on p: CPU use is 90.0 %, limit > 80"),
        "{all}"
    );
    assert_eq!(
        test("6m").lines().count(),
        2,
        "the first five minutes are left out"
    );
    assert_eq!(test("1").lines().count(), 2, "without the first record");
    assert!(stdout_of(&["rules", "check", &rules]).contains("no errors"));
    assert!(stdout_of(&["rules", "check", &rules]).contains("no errors"));
    let invalid = run(&["rules", "test", &rules, "--from", "soon", &broker.brokers]);
    assert_eq!(invalid.status.code(), Some(2));
}

#[test]
fn a_silence_can_be_removed_before_a_consumer_has_read_it() {
    let broker = start_with_rules(RULES);
    broker.produce_sample("web", now_ms(), 1.0);
    broker.cli(&["alerts", "silence", "--container=web"]);
    broker.cli(&["alerts", "unsilence", "--container=web"]);
    let error = error_of(&["alerts", "unsilence", "--container=web", &broker.brokers]);
    assert!(error.contains("nothing is silenced"), "{error}");
}
