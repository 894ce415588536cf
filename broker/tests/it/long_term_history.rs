//! Tests the 30-day history. It must remain available after the log has deleted the records from
//! which it was computed.

use serde_json::json;

use crate::support::{
    BrokerProcess, LineClient, TWO_SEGMENTS, get, json, now_ms, produce, start_broker, wait_until,
};

const HOUR_MS: u64 = 3_600_000;

/// Stores somewhat more records than fit into one segment of the log.
fn fill_segment(client: &mut LineClient) {
    (0..300).for_each(|_| produce(client, "else", &json!("x".repeat(4000))));
}

#[test]
fn hourly_rollups_are_kept_when_their_samples_are_deleted() {
    let now = now_ms();
    let hour = |hours_ago: u64| (now / HOUR_MS - hours_ago) * HOUR_MS;
    let (dir, broker) = start_broker(&TWO_SEGMENTS);
    let mut client = broker.connect();
    for (hours_ago, value) in [(3, 10), (2, 20)] {
        let rollup = json!({"ts": hour(hours_ago), "value": value, "min": 1, "max": 90, "count": 300, "unit": "percent"});
        produce(&mut client, "rollup/5m/metrics/docker/h/web/cpu", &rollup);
        produce(
            &mut client,
            "metrics/docker/h/web/cpu",
            &json!({"ts": hour(hours_ago), "value": value}),
        );
        // This topic stands for the metrics that users publish themselves, which have no one-minute or five-minute
        // rollups. Its 30-day rollup must be built from the samples alone.
        produce(
            &mut client,
            "metrics/shop/orders",
            &json!({"ts": hour(hours_ago), "value": value}),
        );
    }
    // This topic is deliberately too long to take the prefix `rollup/30d/`. It cannot get a 30-day rollup, and that
    // must not keep the other topics from getting theirs.
    let longest = format!("metrics/{}", "x".repeat(247));
    produce(&mut client, &longest, &json!({"ts": hour(2), "value": 1}));
    fill_segment(&mut client);
    broker.terminate();

    // The broker checks for outdated 30-day rollups when it starts, and then only once a minute. The test restarts it
    // to avoid that wait.
    let broker = BrokerProcess::start_with(dir.path(), &TWO_SEGMENTS);
    let last = || json(broker.http, "/api/last?match=rollup/30d/%23");
    wait_until("both 30-day rollups exist", || {
        last()["records"].as_array().expect("a list").len() == 2
    });
    let mut client = broker.connect();
    fill_segment(&mut client);
    let is_deleted = || {
        let (_, topics) = get(broker.http, "/api/last?match=rollup/5m/%23|metrics/%23");
        topics.contains("\"records\":[]")
    };
    wait_until("the samples are deleted", is_deleted);
    // Retention subtracts the records from the topics first, and moves the start of the log shortly afterwards.
    let past = format!("/api/history?match=metrics/%23&from={}&to={}", hour(3), hour(1));
    wait_until("the log starts later", || json(broker.http, &past)["step"] == HOUR_MS);
    produce(&mut client, "metrics/shop/orders", &json!({"ts": now, "value": 30}));

    let month = 30 * 24 * HOUR_MS;
    for (from, to, last) in [(now - month, now + 1, Some(30.0)), (hour(3), hour(1), None)] {
        let path = format!(
            "/api/history?match=metrics/%23&from={from}&to={to}&points=722&fields=value,bytes"
        );
        let history = json(broker.http, &path);
        let series = history["series"].as_array().expect("a list");
        assert_eq!(history["step"], HOUR_MS);
        let line = |index: usize| (&series[index]["topic"], &series[index]["points"]);
        let cpu = json!([[hour(3), 10.0, 1.0, 90.0], [hour(2), 20.0, 1.0, 90.0]]);
        assert_eq!(line(0), (&json!("metrics/docker/h/web/cpu"), &cpu));
        let orders =
            [Some((hour(3), 10.0)), Some((hour(2), 20.0)), last.map(|value| (hour(0), value))];
        let orders =
            orders.into_iter().flatten().map(|(ts, value)| json!([ts, value, value, value]));
        assert_eq!(line(1), (&json!("metrics/shop/orders"), &json!(orders.collect::<Vec<_>>())));
        assert_eq!([&series[0]["source"], &series[0]["unit"]], ["rollup/30d", "percent"]);
    }
}
