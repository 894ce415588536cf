//! Tests metrics with labels: OTLP in, and PromQL out. tests/e2e/test_metrics.py adds real senders.

mod block_loss;
mod duplicate_samples;
mod limits;

use std::io::Write;
use std::net::SocketAddr;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};

use crate::support::auth::{create_key, request_with_key, root_key};
use crate::support::in_process::InProcessBroker;
use crate::support::{
    BrokerProcess, LineClient, TWO_SEGMENTS, json, now_ms, post, produce, read_status, send_raw,
    start_broker, try_http, wait_until,
};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;

/// Returns the beginning of the current hour.
fn hour_start_ms() -> u64 {
    now_ms() / HOUR_MS * HOUR_MS
}

fn point(ms: u64, value: i64, town: &str) -> Value {
    let attributes = json!([{"key": "town", "value": {"stringValue": town}}]);
    json!({"timeUnixNano": format!("{ms}000000"), "asInt": value.to_string(), "attributes": attributes})
}

/// Returns a request with the counter `orders_request`. `temporality` is 1 for deltas and 2 for totals.
fn orders_request(service: &str, temporality: u8, points: &[Value]) -> String {
    let resource =
        json!({"attributes": [{"key": "service.name", "value": {"stringValue": service}}]});
    let sum =
        json!({"aggregationTemporality": temporality, "isMonotonic": true, "dataPoints": points});
    let scope = json!({"metrics": [{"name": "orders", "sum": sum}]});
    json!({"resourceMetrics": [{"resource": resource, "scopeMetrics": [scope]}]}).to_string()
}

fn export(http: SocketAddr, body: &str) -> Value {
    let (status, response) = post(http, "/v1/metrics", body);
    assert_eq!(status, 200, "{response}");
    serde_json::from_str(&response).expect("JSON")
}

fn flush(http: SocketAddr) {
    let (status, response) = post(http, "/api/series/flush", "");
    assert!(status < 300, "{response}");
}

fn promql(http: SocketAddr, path: &str, query: &str) -> Value {
    let query: String = form_urlencoded::byte_serialize(query.as_bytes()).collect();
    json(http, &format!("/api/v1/{path}&query={query}"))
}

/// Returns the values of an instant query, in the order of their labels.
fn instant_query(http: SocketAddr, query: &str, ms: u64) -> Vec<f64> {
    let response = promql(http, &format!("query?time={}", ms as f64 / 1000.0), query);
    let number = |series: &Value| {
        series["value"][1]
            .as_str()
            .and_then(|text| text.parse().ok())
            .expect("a number")
    };
    response["data"]["result"]
        .as_array()
        .expect("a vector")
        .iter()
        .map(number)
        .collect()
}

/// Sends a POST request with a binary body. Returns the status.
fn post_bytes(http: SocketAddr, path: &str, content_type: &str, body: &[u8]) -> u16 {
    let headers = format!(
        "Content-Type: {content_type}\r\nContent-Length: {}",
        body.len()
    );
    let head = format!("POST {path} HTTP/1.1\r\nHost: x\r\n{headers}\r\n\r\n");
    read_status(&send_raw(http, [head.as_bytes(), body].concat()))
}

#[test]
fn a_repeated_request_is_stored_once_and_deltas_add_up_across_a_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let ms = hour_start_ms();
    let first = orders_request(
        "shop",
        1,
        &[point(ms + 1000, 4, "Ipoh"), point(ms, 3, "Ipoh")],
    );
    let broker = BrokerProcess::start(dir.path());
    assert_eq!(export(broker.http, &first), json!({}));

    broker.kill();
    let broker = BrokerProcess::start(dir.path());
    export(broker.http, &first);
    export(
        broker.http,
        &orders_request("shop", 1, &[point(ms + 2000, 5, "Ipoh")]),
    );
    assert_eq!(
        instant_query(broker.http, "count_over_time(orders_total[1m])", ms + 2000),
        [4.0]
    );

    let values = [ms - 1, ms, ms + 1000, ms + 2000]
        .map(|ms| instant_query(broker.http, "orders_total{town='Ipoh'}", ms));
    assert_eq!(values, [[0.0], [3.0], [7.0], [12.0]]);

    // The first request is repeated, this time after a later request. Then twenty deltas are sent at once.
    export(broker.http, &first);
    let http = broker.http;
    std::thread::scope(|scope| {
        for nth in 0..20 {
            scope.spawn(move || {
                export(
                    http,
                    &orders_request("shop", 1, &[point(ms + 3000 + nth, 1, "Ipoh")]),
                )
            });
        }
    });
    assert_eq!(instant_query(http, "orders_total", ms + 4000), [32.0]);

    // An older sample that is not a duplicate is kept.
    export(
        broker.http,
        &orders_request("shop", 2, &[point(ms + 500, 6, "Ipoh")]),
    );
    assert_eq!(
        instant_query(broker.http, "count_over_time(orders_total[1m])", ms + 2000),
        [5.0]
    );
}

#[test]
fn series_beyond_a_limit_are_named_and_the_others_are_stored() {
    // The metadata of a source is a series too.
    let (_dir, broker) = start_broker(&["--max-series=4", "--max-source-series=2"]);
    let ms = hour_start_ms();
    for (service, ms, count, expected) in [
        (
            "shop",
            ms,
            1,
            "2 active series (--max-source-series): orders_total.",
        ),
        (
            "bank",
            ms,
            2,
            "4 active series (--max-series): orders_total.",
        ),
        ("shop", ms + 1, 1, "--max-series"),
        ("shop", ms * 5, 3, "over a day ahead"),
    ] {
        let request = orders_request(service, 2, &["a", "b", "c"].map(|town| point(ms, 1, town)));
        let rejected = &export(broker.http, &request)["partialSuccess"];
        assert!(rejected.to_string().contains(expected), "{rejected}");
        assert_eq!(rejected["rejectedDataPoints"], count, "{rejected}");
    }

    assert_eq!(
        instant_query(
            broker.http,
            "sum(count_over_time(orders_total[1m]))",
            ms + 1
        ),
        [5.0]
    );
}

#[test]
fn an_invalid_or_oversized_body_is_rejected() {
    let (_dir, broker) = start_broker(&[]);
    let gzip = |bytes: &[u8]| {
        let mut compressed = GzEncoder::new(Vec::new(), Compression::fast());
        compressed
            .write_all(bytes)
            .and_then(|()| compressed.finish())
            .expect("in memory")
    };
    let snappy = |bytes: &[u8]| {
        snap::raw::Encoder::new()
            .compress_vec(bytes)
            .expect("in memory")
    };
    let empty_messages = [0x0a, 0].repeat(1_100_000);
    let protobuf = "application/x-protobuf";
    let with_metrics = |list: &str| {
        format!(r#"{{"resourceMetrics":[{{"scopeMetrics":[{{"metrics":[{list}]}}]}}]}}"#)
            .into_bytes()
    };
    let compressed = &format!("{protobuf}\r\nContent-Encoding: gzip");
    for (path, kind, body, status) in [
        ("/v1/metrics", protobuf, vec![0xff], 400),
        ("/v1/metrics", "text/plain", Vec::new(), 415),
        ("/v1/metrics", "application/json", b"{".to_vec(), 400),
        ("/v1/metrics", "application/json", with_metrics("0"), 400),
        (
            "/v1/metrics",
            "application/json",
            with_metrics(r#"{"name":1}"#),
            400,
        ),
        ("/v1/metrics", "application/json", with_metrics("{}"), 200),
        (
            "/v1/metrics",
            protobuf,
            vec![0x0a, 5, 0x12, 3, 0x12, 1, 0xff],
            400,
        ),
        ("/api/v1/write", protobuf, snappy(&[0x0a, 1, 0xff]), 400),
        ("/v1/metrics", compressed, gzip(&[0x0a, 0]), 200),
        ("/v1/metrics", compressed, gzip(&vec![0; 17 << 20]), 413),
        ("/v1/metrics", protobuf, empty_messages.clone(), 413),
        ("/api/v1/write", protobuf, snappy(&[]), 204),
        ("/api/v1/write", protobuf, snappy(&empty_messages), 413),
        (
            "/api/v1/write",
            protobuf,
            vec![0xff, 0xff, 0xff, 0xff, 0x07],
            413,
        ),
        (
            "/api/v1/write",
            "application/x-protobuf;proto=io.prometheus.write.v2.Request",
            snappy(&[]),
            204,
        ),
    ] {
        let actual = post_bytes(broker.http, path, kind, &body);
        assert_eq!(actual, status, "{path} {kind} {}", body.len());
    }
}

#[test]
fn a_principal_writes_and_reads_only_the_series_in_its_acl() {
    let (dir, broker) = start_broker(&["--require-auth"]);
    let ms = hour_start_ms();
    let send = |key: &str, path: &str, body: &str| {
        let (status, response) = request_with_key(broker.http, key, &format!("POST {path}"), body);
        (
            status,
            serde_json::from_str::<Value>(&response).expect("JSON"),
        )
    };
    let root = root_key(dir.path());
    let new_key = json!({"id": "shop", "permissions": ["write metrics/series/shop/#", "read metrics/series/shop/#"]});
    let key = create_key(broker.http, &root, &new_key.to_string());
    let statuses = [(&key, "shop"), (&key, "bank"), (&root, "bank")].map(|(key, service)| {
        send(
            key,
            "/v1/metrics",
            &orders_request(service, 2, &[point(ms, 1, "a")]),
        )
        .0
    });

    assert_eq!(statuses, [200, 403, 200]);
    assert_eq!(
        send(&root, "/api/v1/label/job/values", "").1["data"],
        json!(["bank", "shop"])
    );
    assert_eq!(
        send(&key, "/api/v1/label/job/values", "").1["data"],
        json!(["shop"])
    );

    let response = send(
        &key,
        "/api/v1/query",
        &format!("query=count(%7Bjob!%3D''%7D)&time={}", ms / 1000),
    )
    .1;
    assert_eq!(response["data"]["result"][0]["value"][1], "1");
}

#[test]
fn containers_have_the_names_of_both_schemes() {
    let dir = tempfile::tempdir().expect("a directory");
    let end_ms = hour_start_ms();
    let start_ms = end_ms - 3 * HOUR_MS;
    let broker = InProcessBroker::start(dir.path(), -5 * HOUR_MS.cast_signed());
    let mut client = LineClient::connect(broker.address);
    for ms in (start_ms..=end_ms).step_by(MINUTE_MS as usize) {
        broker.set_clock(ms - 1400);
        let cpu = json!({"ts": ms - 1400, "value": 50, "usage_us": (ms - start_ms) * 500});
        produce(&mut client, "metrics/docker/nas/web/cpu", &cpu);
    }

    let info = json!({"ts": end_ms - 1400, "value": 1, "image": "nginx", "cpu_quota_us": 200_000});
    produce(&mut client, "info/docker/nas/web", &info);
    let accounting = json!({"ts": end_ms - 1400, "value": 4096});
    produce(
        &mut client,
        "metrics/docker/nas/web/accounting",
        &accounting,
    );
    for query in [
        "container_cpu_usage{container_name='web', host_name='nas'}",
        "rate(container_cpu_usage_seconds_total{name='web', image='nginx', instance='nas'}[2m])",
        "1 / (container_spec_cpu_quota / container_spec_cpu_period)",
    ] {
        assert_eq!(instant_query(broker.http, query, end_ms), [0.5], "{query}");
    }

    let later = instant_query(broker.http, "container_cpu_usage", end_ms + 20_000);
    assert_eq!(later, [0.0; 0], "its samples have stopped");
    assert_eq!(
        instant_query(
            broker.http,
            "count_over_time(container_cpu_usage[4h])",
            end_ms
        ),
        [181.0]
    );
    broker.shutdown();
}

#[test]
fn late_and_future_samples_are_found() {
    let dir = tempfile::tempdir().expect("a directory");
    let ms = hour_start_ms();
    let broker = InProcessBroker::start(dir.path(), -2 * HOUR_MS.cast_signed());
    broker.set_clock(ms);
    let times = (0..600).map(|nth| ms - 5 * HOUR_MS + nth * 1000);
    let late: Vec<_> = times.map(|ms| point(ms, 1, &"x".repeat(900))).collect();
    export(broker.http, &orders_request("late", 2, &late));

    let ahead = [point(ms + HOUR_MS, 2, "a"), point(ms + HOUR_MS + 1, 3, "a")];
    export(broker.http, &orders_request("ahead", 2, &ahead));
    let counts = instant_query(
        broker.http,
        "count_over_time(orders_total[1h])",
        ms - 5 * HOUR_MS + 499_000,
    );
    assert_eq!(counts, [500.0]);
    assert_eq!(
        instant_query(
            broker.http,
            "sum_over_time(orders_total[1m])",
            ms + HOUR_MS + 1
        ),
        [5.0]
    );
    broker.shutdown();
}

#[test]
fn samples_outlive_their_records() {
    let (dir, broker) = start_broker(&TWO_SEGMENTS);
    let mut client = broker.connect();
    let ms = now_ms();
    produce(
        &mut client,
        "metrics/shop/orders",
        &json!({"ts": ms - 90 * 24 * HOUR_MS, "value": 7}),
    );
    wait_until("the record is deleted", || {
        produce(
            &mut client,
            "metrics/shop/orders",
            &json!("x".repeat(500_000)),
        );
        json(broker.http, "/api/records?match=metrics/%23&limit=1000")["records"]
            .as_array()
            .is_some_and(|records| records.iter().all(|record| record["payload"].is_string()))
    });
    broker.kill();

    let broker = BrokerProcess::start_with(dir.path(), &TWO_SEGMENTS);
    assert_eq!(
        instant_query(broker.http, "sum_over_time(aklight_value[91d])", ms),
        [7.0]
    );
}

#[test]
fn one_account_cannot_use_up_the_series_of_the_others() {
    let (dir, broker) = start_broker(&["--require-auth", "--max-series=30"]);
    let root = root_key(dir.path());
    let ms = now_ms();
    let rejected = ["flood", "shop"].map(|id| {
        let key = create_key(
            broker.http,
            &root,
            &json!({"id": id, "permissions": ["write metrics/#"]}).to_string(),
        );
        let points: Vec<_> = (0..if id == "flood" { 100 } else { 5 })
            .map(|n| point(ms, 1, &n.to_string()))
            .collect();
        let (_, response) = request_with_key(
            broker.http,
            &key,
            "POST /v1/metrics",
            &orders_request(id, 2, &points),
        );
        serde_json::from_str::<Value>(&response).expect("JSON")["partialSuccess"].take()
    });

    assert!(
        rejected[0].to_string().contains("flood has used its quota"),
        "{rejected:?}"
    );
    assert_eq!(
        (&rejected[0]["rejectedDataPoints"], &rejected[1]),
        (&json!(80), &Value::Null)
    );
}

#[test]
fn the_byte_rate_of_an_account_counts_what_is_stored() {
    let (dir, broker) = start_broker(&["--require-auth"]);
    let root = root_key(dir.path());
    let ms = now_ms();
    let limits = json!({"bytes_per_second": 10_000});
    let account = json!({"id": "thin", "permissions": ["write metrics/#"], "limits": limits});
    let key = create_key(broker.http, &root, &account.to_string());

    // The request names the instance once, and the record of each timestamp repeats it.
    let instance =
        json!({"key": "service.instance.id", "value": {"stringValue": "i".repeat(2000)}});
    let points: Vec<_> = (0..400).map(|n| point(ms - n, 1, "")).collect();
    let metric = json!({"name": "m", "gauge": {"dataPoints": points}});
    let resource =
        json!({"resource": {"attributes": [instance]}, "scopeMetrics": [{"metrics": [metric]}]});
    let request = json!({"resourceMetrics": [resource]}).to_string();
    let (status, response) = request_with_key(broker.http, &key, "POST /v1/metrics", &request);
    assert_eq!(status, 400, "{response}");
    assert!(
        response.contains("the account may store 10000 a second"),
        "{response}"
    );
}

#[test]
fn an_exponential_histogram_keeps_its_resolution() {
    let (_dir, broker) = start_broker(&[]);
    // At the scale 8, bucket -484 begins at 0.2697, and bucket -471 ends at 0.2801.
    let data = r#""exponentialHistogram":{"dataPoints":[{NOW,"scale":8,"count":14,"sum":3.85,
        "positive":{"offset":-484,"bucketCounts":[1,1,1,1,1,1,1,1,1,1,1,1,1,1]}}]}"#;
    let ms = now_ms();
    assert_eq!(export(broker.http, &single_metric(data, ms)), json!({}));
    assert_eq!(
        instant_query(broker.http, "round(1000 * histogram_quantile(0.99, m))", ms),
        [280.0]
    );
}

#[test]
fn series_that_the_sender_distinguishes_stay_distinct_or_are_reported() {
    let (_dir, broker) = start_broker(&[]);
    let ms = now_ms();
    let resource = |(name, size): (&str, i64)| {
        let attributes =
            json!([{"key": "postgresql.database.name", "value": {"stringValue": name}}]);
        let metric = json!({"name": "size", "gauge": {"dataPoints": [point(ms, size, "")]}});
        json!({"resource": {"attributes": attributes}, "scopeMetrics": [{"metrics": [metric]}]})
    };
    let request = json!({"resourceMetrics": ([("shop", 100), ("blog", 7)].map(resource))});
    assert_eq!(export(broker.http, &request.to_string()), json!({}));
    assert_eq!(
        instant_query(broker.http, "size{postgresql_database_name='blog'}", ms),
        [7.0]
    );

    // Two processes without an instance id take turns. Their totals stand still.
    let responses = [(1, 100), (2, 10), (1, 100), (2, 10)]
        .into_iter()
        .zip(ms..)
        .map(|((process, total), ms)| {
            let mut point = point(ms, total, "a");
            point["startTimeUnixNano"] = json!(process);
            export(broker.http, &orders_request("shop", 2, &[point])).to_string()
        });
    let responses: Vec<_> = responses.collect();
    assert!(
        responses[2].contains("service.instance.id"),
        "{responses:?}"
    );
}

#[test]
fn alerts_are_rules_and_series() {
    let (_dir, broker) = start_broker(&[]);
    let ms = hour_start_ms();
    let mut client = broker.connect();
    for (hours_ago, state) in [(9, "firing"), (6, "ok"), (3, "firing")] {
        let ts = ms - hours_ago * HOUR_MS;
        let alert = json!({"ts": ts, "since": ts, "rule": "hot", "state": state, "topic": "metrics/a", "value": 99, "severity": "info"});
        produce(&mut client, "alerts/hot/metrics/a", &alert);
    }

    produce(
        &mut client,
        "consumers/c",
        &json!({"state": "working", "rule_names": ["cold", "hot"]}),
    );

    let counts = [10, 7, 4, 0].map(|hours_ago| {
        instant_query(
            broker.http,
            "ALERTS{alertname='hot'}",
            ms - hours_ago * HOUR_MS,
        )
        .len()
    });
    assert_eq!(counts, [0, 1, 0, 1]);

    let rules = &json(broker.http, "/api/v1/rules")["data"]["groups"][0]["rules"];
    let actual = json!([
        rules[0]["state"],
        rules[1]["state"],
        rules[1]["alerts"][0]["labels"]
    ]);
    assert_eq!(
        actual,
        json!(["inactive", "firing", {"alertname": "hot", "severity": "info", "topic": "metrics/a"}])
    );
}

#[test]
fn an_alert_keeps_firing_when_only_its_newest_record_outlives_retention() {
    let (dir, broker) = start_broker(&TWO_SEGMENTS);
    let mut client = broker.connect();
    let ms = now_ms();
    let alert =
        json!({"ts": ms, "since": ms, "rule": "hot", "state": "firing", "topic": "metrics/a"});
    produce(&mut client, "alerts/hot/metrics/a", &alert);

    let head = "PATCH /streams/state HTTP/1.1\r\nContent-Type: application/json\r\n";
    let limited = try_http(broker.http, head, r#"{"retention_bytes":2097152}"#).expect("served");
    assert_eq!(limited.0, 200, "{}", limited.1);
    (0..12).for_each(|_| produce(&mut client, "consumers/c", &json!("x".repeat(500_000))));

    // Retention runs at once when a broker starts.
    broker.terminate();
    let broker = BrokerProcess::start_with(dir.path(), &TWO_SEGMENTS);
    wait_until("retention passes the alert", || {
        json(broker.http, "/streams/state")["partitions"][0]["start"] != 0
    });
    assert_eq!(
        json(broker.http, "/api/last?match=alerts/%23")["records"][0]["payload"],
        alert
    );
    assert_eq!(
        instant_query(broker.http, "ALERTS{alertname='hot'}", now_ms()),
        [1.0]
    );
    let rules = json(broker.http, "/api/v1/rules");
    assert_eq!(rules["data"]["groups"][0]["rules"][0]["state"], "firing");
}

#[test]
fn payloads_that_are_forged_or_would_fill_the_memory_are_refused() {
    let (_dir, broker) = start_broker(&[]);
    let ms = hour_start_ms();
    let mut client = broker.connect();
    for (value, job, length) in [(1, "shop", 1), (2, "bank", 2), (3, "shop", 100_000)] {
        let field = format!("m{{n=\"{}\"}}", "n".repeat(length));
        let payload = json!({"ts": ms, "job": job, field: value})
            .to_string()
            .replace('\\', r"\\");
        let reply = client.request(&format!("PRODUCE|metrics/series/shop/-||{payload}"));
        assert_eq!(reply.starts_with("ACK"), value == 1, "{reply}");
    }
    assert_eq!(instant_query(broker.http, "m", ms), [1.0]);
}

#[test]
fn a_new_series_has_an_increase_over_a_long_range() {
    let (_dir, broker) = start_broker(&[]);
    let ms = now_ms();
    let points = (0..=240).map(|nth| point(ms - HOUR_MS + nth * 15_000, nth.cast_signed(), "a"));
    export(
        broker.http,
        &orders_request("shop", 2, &points.collect::<Vec<_>>()),
    );
    assert_eq!(
        instant_query(broker.http, "round(increase(orders_total[30d]))", ms),
        [240.0]
    );
}

#[test]
fn a_conflicting_value_for_the_newest_timestamp_is_rejected() {
    let (_dir, broker) = start_broker(&[]);
    let ms = hour_start_ms();
    export(
        broker.http,
        &orders_request("shop", 2, &[point(ms, 1, "a")]),
    );

    let response = export(
        broker.http,
        &orders_request("shop", 2, &[point(ms - 9, 20, "a"), point(ms, 300, "a")]),
    );
    assert_eq!(response["partialSuccess"]["rejectedDataPoints"], 1);
    assert_eq!(
        instant_query(broker.http, "sum_over_time(orders_total[1m])", ms),
        [21.0]
    );
}

#[test]
fn no_attribute_is_lost_and_a_point_that_cannot_be_converted_is_refused() {
    let (_dir, broker) = start_broker(&[]);
    let ms = hour_start_ms();
    let mut labelled = point(ms, 7, "");
    labelled["attributes"] = json!([
        {"key": "a_b", "value": {"stringValue": "second"}},
        {"key": "a.b", "value": {"stringValue": "first"}},
        {"key": "id", "value": {"bytesValue": "AQI="}},
        {"key": "map", "value": {"kvlistValue": {"values": [{"key": "k", "value": {"intValue": 1}}]}}},
    ]);

    let empty = json!({"timeUnixNano": format!("{ms}000000")});
    let response = export(broker.http, &orders_request("shop", 2, &[labelled, empty]));
    assert_eq!(
        response["partialSuccess"]["rejectedDataPoints"], 1,
        "{response}"
    );

    let query = r#"orders_total{a_b='first;second',id='AQI=',map='{"k":1}'}"#;
    assert_eq!(instant_query(broker.http, query, ms), [7.0]);

    let point = json!({"timeUnixNano": format!("{ms}000000"), "explicitBounds": [1], "bucketCounts": [1, 2, 3]});
    let scope = json!({"metrics": [{"name": "size", "histogram": {"dataPoints": [point]}}]});
    let request = json!({"resourceMetrics": [{"scopeMetrics": [scope]}]});
    let response = export(broker.http, &request.to_string());
    assert_eq!(
        response["partialSuccess"]["rejectedDataPoints"], 1,
        "{response}"
    );
}

/// Returns a request with one metric `m`. `data` is the text of its other fields, with `NOW` for the time of a point.
fn single_metric(data: &str, ms: u64) -> String {
    let data = data.replace("NOW", &format!(r#""timeUnixNano":"{ms}000000""#));
    format!(r#"{{"resourceMetrics":[{{"scopeMetrics":[{{"metrics":[{{"name":"m",{data}}}]}}]}}]}}"#)
}

#[test]
fn every_valid_form_of_json_is_stored_exactly() {
    let (_dir, broker) = start_broker(&[]);
    let ms = hour_start_ms();
    let cases = [
        (
            r#""gauge":{"dataPoints":[{NOW,"asDouble":7.3739881123282665}]}"#,
            "m",
            7.373_988_112_328_266_5,
        ),
        (
            r#""gauge":{"dataPoints":[{NOW,"asDouble":"-Infinity","asInt":null}]}"#,
            "m",
            f64::NEG_INFINITY,
        ),
        (
            r#""gauge":{"dataPoints":[{NOW,"asInt":2,"exemplars":[{"spanId":"AQI="}],"new":[1]}]}"#,
            "m",
            2.0,
        ),
        (
            r#""gauge":{"dataPoints":[{NOW,"asInt":3,"attributes":[{"key":"a","value":{"arrayValue":{}}},
                {"key":"b","value":{"doubleValue":"0.5"}},{"key":"c","value":{}}]}]}"#,
            "m{a='[]',b='0.5'}",
            3.0,
        ),
        (
            r#""sum":{"aggregationTemporality":"AGGREGATION_TEMPORALITY_DELTA","isMonotonic":true,
                "dataPoints":[{NOW,"asInt":"4"},{NOW,"asInt":"5"}]}"#,
            "m_total",
            9.0,
        ),
        (
            r#""histogram":{"dataPoints":[{NOW,"count":"3","sum":"1.5","min":"NaN","explicitBounds":["0.5"],
                "bucketCounts":["2",1]}]}"#,
            "m_bucket{le='0.5'} * ignoring(le) m_sum",
            3.0,
        ),
        (
            r#""exponentialHistogram":{"dataPoints":[{NOW,"count":5,"positive":{"offset":1,"bucketCounts":["5"]}}]}"#,
            "histogram_count(m) * histogram_fraction(2, 4, m)",
            5.0,
        ),
        (
            r#""summary":{"dataPoints":[{NOW,"sum":"1","quantileValues":[{"quantile":0.5,"value":"6"}]}]}"#,
            "m{quantile='0.5'} * ignoring(quantile) m_sum",
            6.0,
        ),
    ];

    // The cases are half an hour apart, so that a query does not see the samples of another case.
    for ((data, query, value), ms) in cases
        .into_iter()
        .zip((ms - 5 * HOUR_MS..).step_by(1_800_000))
    {
        assert_eq!(
            export(broker.http, &single_metric(data, ms)),
            json!({}),
            "{data}"
        );
        assert_eq!(
            instant_query(broker.http, query, ms + 1000),
            [value],
            "{data}"
        );
    }
}

#[test]
fn json_that_cannot_be_read_or_would_fill_the_memory_is_an_error() {
    let (_dir, broker) = start_broker(&[]);
    let point = |fields: &str| format!(r#""gauge":{{"dataPoints":[{{NOW,{fields}}}]}}"#);
    let attribute = |value: &str| {
        point(&format!(
            r#""asInt":1,"attributes":[{{"key":"a","value":{value}}}]"#
        ))
    };
    let nested = r#"{"arrayValue":{"values":["#.repeat(20) + &"]}}".repeat(20);
    for (data, expected) in [
        (point(r#""asInt":"many""#), "asInt: expected a number"),
        (point(r#""asDouble":{}"#), "asDouble: expected a number"),
        (point(r#""asInt":1,"flags":-1"#), "flags: invalid value"),
        (attribute(r#"{"intValue":"x"}"#), "invalid digit"),
        (attribute(&nested), "nested too deeply"),
        (
            point(&format!(r#""asInt":1,"new":[{}0]"#, "0,".repeat(70_000))),
            "more than 65536 values",
        ),
        (
            r#""sum":{"aggregationTemporality":"DELTA"}"#.to_owned(),
            "aggregationTemporality",
        ),
        (
            r#""histogram":{"dataPoints":[{NOW,"count":-1}]}"#.to_owned(),
            "count",
        ),
        (
            r#""gauge":{"dataPoints":[],"dataPoints":[]}"#.to_owned(),
            "duplicate field",
        ),
        (r#""gauge":{},"sum":{}"#.to_owned(), "only one kind of data"),
    ] {
        let (status, response) = post(
            broker.http,
            "/v1/metrics",
            &single_metric(&data, hour_start_ms()),
        );
        assert!(
            status == 400 && response.contains(expected),
            "{expected}: {status} {response}"
        );
    }
}

#[test]
fn a_custom_metric_keeps_its_own_value_and_is_found_whatever_unit_its_time_has() {
    let (_dir, broker) = start_broker(&[]);
    let ms = now_ms();
    for (name, body, value) in [
        (
            "nested",
            r#"{"note":"\"{","previous":{"ts":5,"value":7},"value":42}"#.to_owned(),
            42.0,
        ),
        (
            "seconds",
            format!(r#"{{"ts":{},"value":21.5}}"#, ms / 1000),
            21.5,
        ),
        (
            "digits",
            "7.3739881123282665".to_owned(),
            7.373_988_112_328_266_5,
        ),
    ] {
        assert_eq!(
            post(broker.http, &format!("/metrics/shop/{name}"), &body).0,
            200
        );
        let query = format!("aklight_value{{topic='metrics/shop/{name}'}}");
        assert_eq!(
            instant_query(broker.http, &query, now_ms() + 1),
            [value],
            "{name}"
        );
    }
}

#[test]
fn a_scrape_of_a_host_whose_clock_is_not_set_gets_the_time_of_its_arrival() {
    let (_dir, broker) = start_broker(&[]);
    produce(
        &mut broker.connect(),
        "metrics/series/node/pi",
        &json!({"ts": 5000, "load": 2}),
    );
    assert_eq!(instant_query(broker.http, "load", now_ms() + 1), [2.0]);
}

#[test]
fn a_custom_metric_cannot_get_a_second_value_for_the_same_time() {
    let (_dir, broker) = start_broker(&[]);
    let ms = now_ms() - HOUR_MS;
    let send = |ms: u64, value: u8| {
        post(
            broker.http,
            "/metrics/shop/orders",
            &format!(r#"{{"ts":{ms},"value":{value}}}"#),
        )
        .0
    };
    assert_eq!(
        [send(ms, 1), send(ms, 1), send(ms, 2), send(ms + 1, 2)],
        [200, 200, 409, 200]
    );
    flush(broker.http);
    assert_eq!([send(ms, 1), send(ms, 2)], [200, 409]);
}

#[test]
fn deltas_differ_by_their_start_and_cannot_lower_a_counter() {
    let (_dir, broker) = start_broker(&[]);
    let ms = hour_start_ms();
    for (start, value, rejected) in [(1, 1, json!(null)), (2, 1, json!(null)), (3, -1, json!(1))] {
        let mut delta = point(ms, value, "a");
        delta["startTimeUnixNano"] = json!(start);
        let response = export(broker.http, &orders_request("shop", 1, &[delta]));
        assert_eq!(response["partialSuccess"]["rejectedDataPoints"], rejected);
    }

    assert_eq!(instant_query(broker.http, "orders_total", ms + 1000), [2.0]);
    assert_eq!(
        post(broker.http, "/v1/metrics", r#"{"resource_metrics":[{}]}"#).0,
        400
    );
}

#[test]
fn a_sample_ahead_of_the_clock_is_still_found_after_an_older_one() {
    let (_dir, broker) = start_broker(&[]);
    let ms = now_ms();
    export(
        broker.http,
        &orders_request("shop", 2, &[point(ms + HOUR_MS, 5, "a")]),
    );
    export(
        broker.http,
        &orders_request("shop", 2, &[point(ms, 6, "a")]),
    );
    assert_eq!(
        instant_query(
            broker.http,
            "sum_over_time(orders_total[1m])",
            ms + HOUR_MS + 1000
        ),
        [5.0]
    );
}

#[test]
fn a_long_description_of_a_container_is_not_repeated_in_every_series() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    produce(
        &mut client,
        "info/docker/nas/web",
        &json!({"value": 1, "image": "a".repeat(500_000)}),
    );
    produce(
        &mut client,
        "metrics/docker/nas/web/cpu",
        &json!({"value": 50}),
    );

    let response = promql(broker.http, "query?timeout=10s", "container_cpu_usage").to_string();
    assert!(
        response.contains("aaa…aaa") && response.len() < 5_000,
        "{}",
        response.len()
    );
}

#[test]
fn a_total_survives_a_delta_from_the_future_and_one_without_a_value() {
    let (_dir, broker) = start_broker(&[]);
    let ms = now_ms();
    let mut without_value = point(ms + MINUTE_MS, 0, "a");
    without_value["flags"] = 1.into();
    for point in [
        point(ms + HOUR_MS, 100, "a"),
        without_value,
        point(ms + 1, 1, "a"),
    ] {
        export(broker.http, &orders_request("shop", 1, &[point]));
    }

    assert_eq!(
        instant_query(broker.http, "orders_total", ms + 2 * MINUTE_MS),
        [101.0]
    );
}
