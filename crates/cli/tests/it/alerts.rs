//! Tests of the commands for alerts, with a real broker and a real consumer: list, acknowledge,
//! mute and deliveries, thousands of alerts at once, and rules that are tried on stored records.

mod crash_loops;
mod harness;
mod protocols;
mod sources;

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use aklight_client::{Client, ClientConfig};
use aklight_common::Pattern;
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::support::{
    BrokerProcess, DEADLINE, RunningProcess, aklight, free_port, run, stdout_of, wait_until,
};

const RULES: &str = r#"
[[rule]]
name = "hot"
match = "metrics/docker/+/+/cpu"
fire = "> 80"
clear = "< 70"
severity = "critical"
"#;

fn now_ms() -> u128 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_millis()
}

/// Starts a webhook that accepts everything, and returns its address.
fn start_webhook() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}/hook", listener.local_addr().expect("an address"));
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut read = [0; 1 << 16];
            let _ = stream.read(&mut read);
            let _ = stream.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n");
        }
    });
    url
}

struct Fixture {
    port: u16,
    brokers: String,
    broker: BrokerProcess,
    dir: tempfile::TempDir,
}

impl Fixture {
    fn start() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let port = free_port();
        let broker = Self::broker(&dir, port);
        let brokers = format!("--brokers=127.0.0.1:{port}");
        std::fs::write(dir.path().join("rules.toml"), RULES).expect("written");
        Self { port, brokers, broker, dir }
    }

    fn broker(dir: &tempfile::TempDir, port: u16) -> BrokerProcess {
        BrokerProcess::start_on(port, &dir.path().join("data"), &[])
    }

    /// Kills the broker with SIGKILL, and starts another one on the same disk.
    fn crash_broker(&mut self) {
        self.broker.signal(Signal::SIGKILL);
        self.broker.wait();
        self.broker = Self::broker(&self.dir, self.port);
    }

    fn consumer(&self) -> Command {
        aklight(&[
            "consumer",
            "--samples",
            "--id=c1",
            "--group-wait=0s",
            &self.brokers,
            &format!("--rules={}", self.path("rules.toml")),
            &format!("--offsets-dir={}", self.path("offsets")),
        ])
    }

    async fn client(&self) -> Client {
        let config = ClientConfig::new(vec![format!("127.0.0.1:{}", self.port)], "test");
        Client::connect(config).await.expect("a broker")
    }

    fn path(&self, name: &str) -> String {
        Path::new(self.dir.path()).join(name).display().to_string()
    }

    fn sample(&self, container: &str, ts: u128, value: f64) {
        let topic = format!("metrics/docker/p/{container}/cpu");
        let payload = format!("{{\"ts\":{ts},\"value\":{value},\"unit\":\"percent\"}}");
        let key = format!("p/{container}");
        stdout_of(&["produce", &topic, &key, &payload, &self.brokers]);
    }

    fn until_registered(&self, consumer: &mut RunningProcess) {
        wait_until("the consumer is registered", || {
            self.sample("seen", now_ms(), 1.0);
            consumer.poll().is_some_and(|line| line.contains("seen/cpu 1.0 %"))
        });
    }

    fn list(&self) -> Vec<Value> {
        let text = stdout_of(&["alerts", "list", "--output=json", &self.brokers]);
        serde_json::from_str(&text).expect("JSON")
    }
}

#[test]
fn an_alert_is_listed_acknowledged_muted_and_its_deliveries_shown() {
    let fixture = Fixture::start();
    let mut consumer = fixture.consumer();
    consumer.env("AKLIGHT_WEBHOOK_URL", start_webhook());
    let mut consumer = RunningProcess::start(consumer);
    fixture.until_registered(&mut consumer);
    assert!(fixture.list().is_empty());
    fixture.sample("web", now_ms(), 90.0);
    wait_until("it is listed", || fixture.list().len() == 1);
    let table = stdout_of(&["alerts", "list", &fixture.brokers]);
    for part in ["firing", "critical", "hot", "metrics/docker/p/web/cpu", "90.0 %", "> 80"] {
        assert!(table.contains(part), "{part}: {table}");
    }
    stdout_of(&["alerts", "ack", "hot", "metrics/docker/p/web/#", "--by=anna", &fixture.brokers]);
    wait_until("it is acknowledged", || fixture.list()[0]["acknowledged_by"] == "anna");
    stdout_of(&["alerts", "mute", "+", "--for=1h", "--by=anna", &fixture.brokers]);
    wait_until("it is muted", || fixture.list()[0]["muted_until"].is_u64());
    stdout_of(&["alerts", "unmute", "+", &fixture.brokers]);
    wait_until("it is muted no more", || fixture.list()[0]["muted_until"].is_null());
    let refused = |args: &[&str]| {
        let output = run(&[&["alerts"], args, &[&*fixture.brokers]].concat());
        assert_eq!(output.status.code(), Some(1), "{args:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    for (args, text) in [
        (&["mute", "web"][..], "write --container web"),
        (&["mute", "hott"], "did you mean 'hot'?"),
        (&["mute", "--container=wep"], "did you mean 'web'?"),
        (&["mute", "hot", "metrics/x/#"], "no topic matches"),
        (&["ack", "hot", "metrics/docker/p/seen/#"], "no matching alert is firing"),
        (&["unmute", "hot"], "nothing is muted"),
    ] {
        let error = refused(args);
        assert!(error.contains(text), "{args:?}: {error}");
    }
    stdout_of(&["alerts", "mute", "--container=web", "--reason=deploy", &fixture.brokers]);
    wait_until("it is muted again", || fixture.list()[0]["muted_until"].is_u64());
    let listed = || stdout_of(&["alerts", "list", &fixture.brokers]);
    wait_until("the mute is listed", || listed().contains("metrics/docker/+/web/# (deploy)"));
    assert!(listed().contains("Alerting active: c1, 2 containers on 1 host,"), "{}", listed());
    let error = refused(&["unmute", "hot"]);
    assert!(error.contains("aklight alerts unmute + 'metrics/docker/+/web/#'"), "{error}");
    stdout_of(&["alerts", "unmute", "--container=web", &fixture.brokers]);
    let tested = stdout_of(&["alerts", "test", "--by=anna", &fixture.brokers]);
    assert!(tested.contains("webhook") && tested.contains("delivered"), "{tested}");
    let deliveries = || stdout_of(&["alerts", "deliveries", &fixture.brokers]);
    wait_until("the message is delivered", || deliveries().contains("delivered"));
    let lines = deliveries();
    assert!(lines.contains("queued") && lines.contains("c1        webhook"), "{lines}");
    let mail =
        r#"{"ts":1,"id":"c1-0","status":"failed","to":"ben@example.org","reason":"unknown"}"#;
    stdout_of(&["produce", "deliveries/c1/email", "deliveries/c1/email", mail, &fixture.brokers]);
    let lines = deliveries();
    assert!(lines.contains("email    ben@example.org  c1-0     failed"), "{lines}");
    fixture.sample("web", now_ms(), 50.0);
    wait_until("it is over", || fixture.list().is_empty());
    assert!(stdout_of(&["alerts", "list", "--all", &fixture.brokers]).contains("ok"));
}

/// If no consumer is working, the command must report it. Otherwise an empty list of alerts would suggest
/// that all is well.
#[test]
fn inactive_alerting_is_reported_and_a_stopped_consumer_can_be_forgotten() {
    let fixture = Fixture::start();
    let list = || stdout_of(&["alerts", "list", &fixture.brokers]);
    assert!(list().starts_with("No consumer is running"), "{}", list());
    let no_consumer = run(&["alerts", "test", &fixture.brokers]);
    assert_eq!(no_consumer.status.code(), Some(1));
    let mut consumer = RunningProcess::start(fixture.consumer());
    fixture.until_registered(&mut consumer);
    fixture.sample("web", now_ms(), 90.0);
    wait_until("it fires", || fixture.list().len() == 1);
    // The webhook is deliberately configured only for the command `aklight alerts test`, and not for the consumer. The
    // command must fail and report that no consumer has this channel.
    let url = start_webhook();
    let mut test = aklight(&["alerts", "test", &fixture.brokers]);
    let output = test.env("AKLIGHT_WEBHOOK_URL", url).output().expect("run");
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1));
    assert!(text.contains("No consumer has this channel: webhook. Start c1 again"), "{text}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("sent"));
    let running = run(&["forget", "c1", &fixture.brokers]);
    assert!(String::from_utf8_lossy(&running.stderr).contains("stop it first"));
    consumer.signal(Signal::SIGTERM);
    consumer.wait();
    let listed = list();
    assert!(
        listed.starts_with("No consumer is running") && listed.contains("c1 has not run"),
        "{listed}"
    );
    assert!(listed.contains("c1 is down: this may be out of date"), "{listed}");
    stdout_of(&["forget", "c1", &fixture.brokers]);
    assert!(!list().contains("c1") && fixture.list().is_empty(), "{}", list());
}

/// Stores one CPU sample for each of `containers` containers, all in one batch.
async fn burst(fixture: &Fixture, containers: usize, value: f64) {
    let payload = format!("{{\"ts\":{},\"value\":{value},\"unit\":\"percent\"}}", now_ms());
    let names: Vec<_> = (0..containers).map(|n| format!("p/web{n}")).collect();
    let topics: Vec<_> = names.iter().map(|name| format!("metrics/docker/{name}/cpu")).collect();
    let record = |(topic, name)| -> (&str, &[u8], &[u8]) {
        let (topic, name): (&String, &String) = (topic, name);
        (topic, name.as_bytes(), payload.as_bytes())
    };
    let records: Vec<_> = topics.iter().zip(&names).map(record).collect();
    let responses = fixture.client().await.produce_all(&records).await.expect("responses");
    assert!(responses.iter().all(Result::is_ok));
}

/// Returns the recorded states of each topic, in order.
async fn recorded(fixture: &Fixture) -> BTreeMap<String, Vec<String>> {
    let pattern = Pattern::new("alerts/hot/#").expect("a pattern");
    let mut states: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for message in fixture.client().await.fetch_all(&pattern).await.expect("records") {
        let record: Value = serde_json::from_slice(&message.payload).expect("JSON");
        let state = record["state"].as_str().expect("a state").to_owned();
        states.entry(message.topic.to_string()).or_default().push(state);
    }
    states
}

async fn until_recorded(fixture: &Fixture, containers: usize, state: &str) {
    let started = Instant::now();
    loop {
        let states = recorded(fixture).await;
        let matching = states.values().filter(|states| states.last().is_some_and(|s| s == state));
        let matching = matching.count();
        if matching == containers {
            return;
        }
        assert!(started.elapsed() < DEADLINE, "{matching} of {containers} are recorded as {state}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The test fires so many alerts at once that their records overflow the consumer's queue of alert events. It
/// also kills the broker while these records are being stored. Each record must still be stored once, in order.
#[tokio::test]
async fn thousands_of_alerts_at_once_are_recorded_each_once_and_in_order() {
    const CONTAINERS: usize = 5_000;
    let mut fixture = Fixture::start();
    let mut consumer = RunningProcess::start(fixture.consumer());
    fixture.until_registered(&mut consumer);
    burst(&fixture, CONTAINERS, 90.0).await;
    wait_until("the first are recorded", || !fixture.list().is_empty());
    fixture.crash_broker();
    wait_until("the broker responds", || run(&["topics", "#", &fixture.brokers]).status.success());
    until_recorded(&fixture, CONTAINERS, "firing").await;
    burst(&fixture, CONTAINERS, 50.0).await;
    until_recorded(&fixture, CONTAINERS, "ok").await;
    for (topic, states) in recorded(&fixture).await {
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
    let fixture = Fixture::start();
    std::fs::write(fixture.path("rules.toml"), HOST_RULES).expect("written");
    let mut consumer = RunningProcess::start(fixture.consumer());
    fixture.until_registered(&mut consumer);
    let producer = || {
        let spool = format!("--spool-dir={}", fixture.path("spool"));
        let args = ["producer", "--id=old", "--docker=off", "--interval=1500ms", &spool];
        RunningProcess::start(aklight(&[&args[..], &[&fixture.brokers]].concat()))
    };
    let firing = || -> Vec<String> {
        let rule = |alert: &Value| alert["rule"].as_str().expect("a rule").to_owned();
        fixture.list().iter().map(rule).collect()
    };
    let mut running = producer();
    let mut samples = 0;
    wait_until("it has sent some samples", || {
        samples += usize::from(consumer.poll().is_some_and(|line| line.contains("old/cpu")));
        assert!(!firing().contains(&"silent".to_owned()), "not silent while it sends");
        samples == 5
    });
    assert_eq!(firing(), ["used"]);
    running.signal(Signal::SIGKILL);
    running.wait();
    // The producer was killed, so the host's memory use is unknown. This ends the alert of the rule `used`, which
    // watches memory use. Only the rule `silent`, which detects missing samples, then fires.
    wait_until("it is silent", || firing() == ["silent"]);
    let unknown = run(&["forget", "older", &fixture.brokers]);
    let text = String::from_utf8_lossy(&unknown.stderr).into_owned();
    assert!(!unknown.status.success() && text.contains("known hosts: old"), "{text}");
    stdout_of(&["forget", "old", &fixture.brokers]);
    assert_eq!(firing(), [""; 0], "no alerts of a forgotten host");
    let _running = producer();
    wait_until("it is back", || firing() == ["used"]);
}

/// A host that was removed with `aklight forget` must reappear when it sends samples again. This must work with any
/// record key, because a script that sends samples may choose its own key.
#[test]
fn a_forgotten_host_returns_whatever_the_key_of_its_samples() {
    let fixture = Fixture::start();
    std::fs::write(fixture.path("rules.toml"), HOST_RULES).expect("written");
    let mut consumer = RunningProcess::start(fixture.consumer());
    fixture.until_registered(&mut consumer);
    // `aklight forget` must write its record to the partition that holds the samples (key `k`). If it wrongly used the
    // host's name as the key, at least one of these six names would select another partition.
    let hosts = ["a", "b", "c", "d", "e", "f"];
    let send = |value: &str| {
        for host in hosts {
            let topic = format!("metrics/docker/{host}/memory");
            stdout_of(&["produce", &topic, "k", value, &fixture.brokers]);
        }
    };
    send(r#"{"value":1}"#);
    wait_until("all fire", || fixture.list().len() == hosts.len());
    for host in hosts {
        stdout_of(&["forget", host, &fixture.brokers]);
    }
    assert!(fixture.list().is_empty());
    send(r#"{"value":1}"#);
    wait_until("all fire again", || fixture.list().len() == hosts.len());
}

#[test]
fn rules_are_replayed_from_an_offset_or_a_time() {
    let fixture = Fixture::start();
    let t0 = now_ms() - 600_000;
    for (second, value) in [(0, 90.0), (1, 50.0), (300, 95.0), (301, 96.0), (302, 10.0)] {
        fixture.sample("web", t0 + second * 1000, value);
    }
    let rules = fixture.path("rules.toml");
    let test = |from: &str| stdout_of(&["rules", "test", &rules, "--from", from, &fixture.brokers]);
    let all = test("0");
    let marks: Vec<_> = all.lines().filter_map(|line| line.split_whitespace().nth(1)).collect();
    assert_eq!(marks, ["FIRING", "RESOLVED", "FIRING", "RESOLVED"], "{all}");
    assert!(all.contains("[critical] hot: web on p: CPU use is 90.0 %, limit > 80"), "{all}");
    assert_eq!(test("6m").lines().count(), 2, "the first five minutes are left out");
    assert_eq!(test("1").lines().count(), 2, "without the first record");
    assert!(stdout_of(&["rules", "check", &rules]).contains("no errors"));
    assert!(stdout_of(&["check-rules", &rules]).contains("no errors"));
    let invalid = run(&["rules", "test", &rules, "--from", "soon", &fixture.brokers]);
    assert_eq!(invalid.status.code(), Some(2));
}
