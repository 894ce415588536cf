//! Tests of the alerts, stored rules and silences whose records are older than the retention.

use serde_json::json;

use super::*;
use crate::support::{BrokerProcess, free_port, temp_dir};

#[test]
fn alerts_stored_rules_and_silences_outlive_retention_and_the_state_file() {
    let dir = temp_dir();
    let port = free_port();
    let process = BrokerProcess::start_on(port, &dir.path().join("data"), &["--retention=5s"]);
    let broker = TestBroker {
        process,
        port,
        brokers: format!("--brokers=127.0.0.1:{port}"),
        dir,
    };
    std::fs::write(broker.path("rules.toml"), RULES).expect("written");

    let status = || {
        let lines = broker.process.connect().listing("LAST|consumers/c1");
        let payload = lines[0].splitn(6, '|').nth(5).expect("a status");
        serde_json::from_str::<Value>(payload).expect("JSON")
    };
    let has_settings = |status: &Value| {
        let has_rule = status["rule_names"]
            .as_array()
            .is_some_and(|names| names.contains(&json!("orders")));
        has_rule && status["silences"][0]["by"] == "anna"
    };
    let mut consumer = RunningProcess::start(broker.consumer());
    broker.wait_until_registered(&mut consumer);
    broker.produce_sample("web", now_ms(), 90.0);

    broker.cli(&[
        "rules",
        "add",
        "orders",
        "--match=metrics/docker/p/orders",
        "--fire=> 2",
    ]);
    let silence = json!({
        "action": "silence", "rule": "+", "match": "a/#", "by": "anna", "until": now_ms() + 3_600_000
    });
    broker.cli(&["produce", "actions/alerts", "alerts", &silence.to_string()]);

    wait_until("all is recorded", || {
        has_settings(&status()) && broker.list().len() == 1
    });
    consumer.signal(Signal::SIGTERM);
    consumer.wait();
    std::fs::remove_dir_all(broker.path("offsets")).expect("removed");
    wait_until("retention has deleted the records", || {
        ["actions/#", "alerts/#", "metrics/#"]
            .iter()
            .all(|pattern| broker.cli(&["fetch", pattern, "--output=json"]).is_empty())
    });
    assert_eq!(broker.list().len(), 1);

    let _consumer = RunningProcess::start(broker.consumer());
    let restored = wait_until("the consumer has taken over", || {
        Some(status())
            .filter(|record| record["state"] == "working" && record["restoring"].is_null())
    });
    assert_eq!(restored["silences"][0]["by"], "anna", "{restored}");
    wait_until("the stored rule is in effect", || has_settings(&status()));

    broker.cli(&["alerts", "ack", "hot", "--container=web", "--by=ben"]);
    wait_until("it is acknowledged", || {
        broker.list()[0]["acknowledged_by"] == "ben"
    });
    broker.cli(&["forget", "p"]);
    wait_until("the alert has ended", || {
        broker.process.connect().listing("LAST|alerts/hot/#")[0].contains(r#""state":"ok""#)
    });
}
