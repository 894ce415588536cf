//! Tests the HTTP interface to the records, and the web UI. Each test checks one behaviour.

use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;

use serde_json::{Value, json};

use crate::support::{
    get, json, now_ms, post, produce, read_status, send_raw, start_broker, try_http,
};

/// Returns the whole response to a request, including its headers.
fn raw(address: SocketAddr, head: &str) -> String {
    std::io::read_to_string(send_raw(
        address,
        format!("{head}Connection: close\r\n\r\n"),
    ))
    .expect("it responds")
}

/// A stream of server-sent events.
struct SseClient(BufReader<TcpStream>);

impl SseClient {
    fn open(address: SocketAddr, path: &str) -> Self {
        let head = "Host: localhost\r\nConnection: close\r\n\r\n";
        let socket = send_raw(address, format!("GET {path} HTTP/1.1\r\n{head}"));
        assert_eq!(read_status(&socket), 200);
        Self(BufReader::new(socket))
    }

    /// Returns the next event and its data, or `None` at the end of the stream.
    fn next(&mut self) -> Option<(String, Value)> {
        let mut name = String::new();
        for line in (&mut self.0).lines() {
            match line.expect("the stream stays open").split_once(": ") {
                Some(("event", event)) => event.clone_into(&mut name),
                Some(("data", data)) => return Some((name, data.parse().expect("JSON"))),
                _ => {}
            }
        }
        None
    }
}

#[test]
fn last_shows_the_newest_record_of_each_topic() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    produce(&mut client, "a/x", &json!({"value": 1}));
    produce(&mut client, "a/x", &json!({"value": 2}));
    client.request("PRODUCE|a/y||<b>no JSON</b>");
    produce(&mut client, "b/z", &json!({"value": 4}));

    let last = json(broker.http, "/api/last?match=a/%2B|b/%23");
    let returned: Vec<_> = last["records"].as_array().expect("a list").iter().collect();
    let payloads: Vec<_> = returned
        .iter()
        .map(|record| record["payload"].clone())
        .collect();
    assert_eq!(
        payloads,
        [
            json!({"value": 2}),
            json!("<b>no JSON</b>"),
            json!({"value": 4})
        ]
    );
    assert_eq!(returned[0]["topic"], "a/x");
    assert!(returned[0]["time"].as_u64() <= last["now"].as_u64());
    assert_eq!(last["omitted"], 0);

    // With a limit, the topics with the newest records are shown, still sorted by name.
    produce(&mut client, "a/x", &json!({"value": 5}));
    let last = json(broker.http, "/api/last?match=a/%2B|b/%23&limit=2");
    let returned = last["records"].as_array().expect("a list").iter();
    let returned: Vec<_> = returned.map(|record| record["topic"].clone()).collect();
    assert_eq!(
        (returned, &last["omitted"]),
        (vec![json!("a/x"), json!("b/z")], &json!(1))
    );

    // With a `where` condition, a topic is shown if its newest record meets the condition, however
    // old that record is.
    produce(&mut client, "b/y", &json!({"state": "firing"}));
    produce(&mut client, "b/z", &json!({"state": "ok"}));
    let last = json(
        broker.http,
        "/api/last?match=a/%2B|b/%23&where=state%3Dfiring",
    );
    assert_eq!(last["records"].as_array().expect("a list").len(), 1);
    assert_eq!(last["records"][0]["topic"], "b/y");

    // Topics that do not meet the condition do not count towards the limit.
    let last = json(
        broker.http,
        "/api/last?match=a/%2B|b/%23&where=state%3Dfiring&limit=1",
    );
    assert_eq!(
        (&last["records"][0]["topic"], &last["omitted"]),
        (&json!("b/y"), &json!(0))
    );
}

#[test]
fn an_overview_is_bounded_and_counts_what_it_omits() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    let running = json!({"value": 1, "state": "running", "interval_ms": 600_000});
    for name in ["a", "b", "c"] {
        produce(&mut client, &format!("metrics/docker/{name}/cpu"), &running);
        produce(
            &mut client,
            &format!("metrics/docker/{name}/web/state"),
            &running,
        );
    }

    // A removed container is neither listed nor counted, although a sample arrives after its removal.
    produce(&mut client, "info/docker/a/job", &json!({"value": 0}));
    produce(&mut client, "metrics/docker/a/job/state", &running);

    let overview = json(broker.http, "/api/overview?hosts=1&containers=2");
    for (list, length) in [("hosts", 1), ("containers", 2)] {
        let items = overview[list]["items"].as_array().expect("a list");
        assert_eq!(items.len(), length, "{overview}");
        assert_eq!(overview[list]["total"], 3, "{overview}");
    }
}

#[test]
fn a_short_history_buckets_samples_by_their_timestamps() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    let from = now_ms() - 100_000;

    // The sample of second 2 is deliberately sent late, after that of second 30. The history must place it by its
    // timestamp, not by its arrival.
    for (second, value) in [(1, 10.0), (30, 4.0), (2, 30.0), (31, 8.0)] {
        let ts = from + second * 1000;
        let sample = json!({"ts": ts, "value": value, "unit": "percent", "bytes": value * 100.0});
        produce(&mut client, "metrics/docker/h/web/memory", &sample);
    }

    let path = format!(
        "/api/history?match=metrics/docker/h/%2B/memory&from={from}&to={}&points=4&fields=value,bytes",
        from + 100_000
    );
    let history = json(broker.http, &path);
    let series = history["series"].as_array().expect("a list");
    assert_eq!(history["step"], 25_000);

    let points = json!([[from, 20.0, 10.0, 30.0], [from + 25_000, 6.0, 4.0, 8.0]]);
    assert_eq!(series[0]["points"], points);
    assert_eq!(series[0]["unit"], "percent");
    assert_eq!(series[1]["field"], "bytes");
    assert_eq!(
        series[1]["points"][0],
        json!([from, 2000.0, 1000.0, 3000.0])
    );
}

#[test]
fn a_short_peak_is_in_the_chart_of_any_range() {
    const DAY_MS: u64 = 86_400_000;

    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    let now = now_ms();
    let times = (1..=3 * 8640).map(|nth| now - nth * 10_000);
    for (nth, ts) in times.enumerate() {
        let value = if nth == 20 { 99 } else { 1 };
        client.send(&format!(
            "PRODUCE|metrics/docker/h/web/cpu|h|{}",
            json!({"ts": ts, "value": value})
        ));
        if nth % 540 == 539 {
            client.expect_acks(540);
        }
    }

    for is_flushed in [false, true] {
        if is_flushed {
            assert_eq!(
                post(broker.http, "/api/series/flush?compact=true", "").0,
                200
            );
        }
        for length_ms in [300_000, DAY_MS / 24, DAY_MS, 30 * DAY_MS, 365 * DAY_MS] {
            let history = json(
                broker.http,
                &format!(
                    "/api/history?match=metrics/%23&from={}&to={now}",
                    now - length_ms
                ),
            );
            let points = history["series"][0]["points"].as_array().expect("points");
            let peaks: Vec<_> = points
                .iter()
                .map(|point| &point[3])
                .filter(|max| **max != 1.0)
                .collect();
            assert_eq!(peaks, [99.0], "{length_ms}");
        }
    }
}

#[test]
fn records_come_newest_first_from_every_partition() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    for n in 0..20 {
        // Records without a key go to the two partitions round-robin. Each round sends an odd number of records, so the
        // `events/` records alternate between the partitions too.
        client.request(&format!("PRODUCE|events/docker/h/web||{{\"n\":{n}}}"));
        client.request("PRODUCE|other||{}");
        client.request("PRODUCE|other||{}");
    }

    let records = json(broker.http, "/api/records?match=events/%23&limit=5");
    let numbers = records["records"].as_array().expect("a list").iter();
    let numbers: Vec<_> = numbers
        .map(|record| record["payload"]["n"].as_u64())
        .collect();
    assert_eq!(numbers, [Some(19), Some(18), Some(17), Some(16), Some(15)]);
    assert_eq!(records["whole"], true);

    let before = records["records"][4]["time"].as_u64().expect("a time");
    let older = json(
        broker.http,
        &format!("/api/records?match=events/%23&to={before}&limit=1000"),
    );
    assert!(older["records"].as_array().expect("a list").len() <= 15);

    let later = before + 3_600_000;
    let none = json(
        broker.http,
        &format!("/api/records?match=events/%23&from={later}"),
    );
    assert_eq!(none["records"], json!([]));
}

#[test]
fn a_stream_delivers_committed_records_and_ends_with_the_broker() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    produce(&mut client, "b/x", &json!({"value": "before"}));
    let mut events = SseClient::open(broker.http, "/messages/messages/topic/b/%23");
    assert_eq!(events.next().expect("begins").0, "hello");

    produce(&mut client, "c", &json!({"value": "not subscribed"}));
    produce(&mut client, "b/x", &json!({"value": 1}));
    let (name, record) = events.next().expect("goes on");
    assert_eq!(name, "", "it arrives before the first keepalive");
    assert_eq!(record["topic"], "b/x");
    assert_eq!(record["data"], r#"{"value":1}"#);
    assert_eq!(events.next().expect("a keepalive").0, "alive");

    let shutdown = std::thread::spawn(move || broker.terminate());
    let (name, text) = events.next().expect("a last event");
    assert_eq!(name, "cut");
    assert!(
        text["error"].as_str().expect("a text").contains("stopping"),
        "{text}"
    );
    assert_eq!(events.next(), None);
    assert!(shutdown.join().expect("it ends").success());
}

#[test]
fn a_slow_stream_client_is_notified_and_disconnected() {
    let (_dir, broker) = start_broker(&[]);
    let mut events = SseClient::open(broker.http, "/messages/messages/topic/t?max_lag=50000");
    assert_eq!(events.next().expect("begins").0, "hello");
    let mut client = broker.connect();
    assert_eq!(client.request("REGISTER_PRODUCER|p|cumulative"), "OK");

    // Send 100,000 records of 300 bytes while the client reads nothing. This overflows the socket buffers, and puts the
    // event stream so far behind that the broker must close it.
    let record = format!("PRODUCE|t|k|{}\n", "x".repeat(300));
    for _ in 0..100 {
        client.send_bytes(record.repeat(1000).as_bytes());
    }

    client.send("PING|all");
    while client.line().expect("a response") != "PONG|all" {}
    // The broker must disconnect this slow client, so the event after the records must be `cut`. If the connection
    // stayed open, that event would be `alive`.
    let mut rest = std::iter::from_fn(|| events.next());
    let last = rest
        .find(|(name, _)| !name.is_empty())
        .expect("a last event");
    assert_eq!(last.0, "cut");
    assert!(
        last.1["error"]
            .as_str()
            .expect("a text")
            .contains("too slowly"),
        "{}",
        last.1
    );
}

#[test]
fn a_search_that_has_used_its_time_says_so_and_continues() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    client.acked("PRODUCE|t|k|needle");
    let line = format!("PRODUCE|t|k|{}", "x".repeat(100_000));
    (0..720).for_each(|_| client.send(&line));
    client.expect_acks(720);

    let search = "/api/records?match=t&contains=needle&time_limit=0";
    let mut page = json(broker.http, search);
    assert_eq!(
        (&page["records"], &page["whole"]),
        (&json!([]), &json!(false))
    );
    while let Some(next) = page["next"].as_str() {
        page = json(broker.http, &format!("{search}&cursor={next}"));
    }
    assert_eq!(page["records"][0]["payload"], "needle");
    assert_eq!(page["whole"], true);
}

#[test]
fn streams_never_take_every_connection() {
    let (_dir, broker) = start_broker(&[]);
    // These are more than the connections that a broker allows for other requests.
    let streams: Vec<_> = (0..100)
        .map(|_| SseClient::open(broker.http, "/messages/messages/topic/a"))
        .collect();
    assert_eq!(get(broker.http, "/livez").0, 200);
    drop(streams);
}

#[test]
fn an_alert_action_becomes_a_record() {
    let (_dir, broker) = start_broker(&[]);
    let until = now_ms() + 3_600_000;
    let action = json!({
        "action": "silence", "rule": "cpu-high", "match": "metrics/docker/+/cpu", "until": until, "reason": "a \\ night"
    });
    let (status, text) = post(broker.http, "/api/alerts/actions", &action.to_string());
    assert_eq!(
        (status, text.contains("silenced: cpu-high")),
        (200, true),
        "{text}"
    );

    let last = json(broker.http, "/api/last?match=actions/alerts");
    let mut stored = last["records"][0]["payload"].clone();
    let ts = stored
        .as_object_mut()
        .expect("an object")
        .remove("ts")
        .expect("a time");
    assert!(ts.as_u64() <= last["now"].as_u64());

    let mut expected = action;
    expected["by"] = json!("page");
    assert_eq!(stored, expected);

    // The action is stored as an ordinary record.
    let line = broker.connect().listing("LAST|actions/alerts").remove(0);
    assert!(
        line.starts_with("MESSAGE|actions/alerts|0|") && line.contains("|alerts|{"),
        "{line}"
    );
}

#[test]
fn invalid_requests_get_a_reason() {
    let (_dir, broker) = start_broker(&[]);
    for (path, text) in [
        ("/api/last", "match"),
        ("/api/last?match=a%23", "whole levels"),
        ("/api/last?match=a&wrong=1", "wrong"),
        ("/api/last?match=a&where=state", "FIELD=TEXT"),
        ("/api/history?match=a", "only topics below metrics/"),
        ("/api/history?match=a&points=0", "from 1 to 1000"),
        ("/api/history?match=a&from=2&to=1", "before to"),
        ("/api/history?match=a&from=yesterday", "from"),
        ("/api/history?match=a&from=-1", "from"),
        ("/api/overview?hosts=1001", "at most 1000"),
        ("/api/overview?containers=1001", "at most 1000"),
        (
            "/api/history?match=a&from=0&to=18446744073709551615&points=1",
            "the year 9999",
        ),
        (
            "/api/last?match=a&from=18446744073709551615",
            "the year 9999",
        ),
        ("/api/last?match=a&limit=18446744073709551616", "limit"),
        ("/api/records?match=a&to=253402300800000", "the year 9999"),
        ("/api/records?match=a&limit=1001", "from 1 to 1000"),
        ("/api/last?match=", "not a pattern"),
    ] {
        let (status, body) = get(broker.http, path);
        assert_eq!(status, 400, "{path}: {body}");
        let body: Value = serde_json::from_str(&body).expect("JSON");
        assert!(
            body["error"].as_str().expect("a text").contains(text),
            "{path}: {body}"
        );
    }

    let (status, text) = post(
        broker.http,
        "/api/alerts/actions",
        r#"{"action":"silence","rule":"a","match":"a"}"#,
    );
    assert_eq!((status, text.contains("set until")), (400, true), "{text}");
}

#[test]
fn every_error_has_problem_details() {
    let (_dir, broker) = start_broker(&[]);
    for (request, status, title, expected_text) in [
        ("GET /api/last", 400, "Bad Request", "match"),
        ("GET /auth/keys/%ff", 400, "Bad Request", "UTF-8"),
        ("GET /nowhere", 404, "Not Found", "/docs"),
        ("GET /page/none.js", 404, "Not Found", "no such file"),
        ("PUT /auth/keys", 405, "Method Not Allowed", "Allow"),
        (
            "POST /api/forget",
            415,
            "Unsupported Media Type",
            "Content-Type",
        ),
    ] {
        let response = raw(broker.http, &format!("{request} HTTP/1.1\r\nHost: x\r\n"));
        let (head, body) = response.split_once("\r\n\r\n").expect("a head");
        let header = |name| head.lines().find_map(|line| line.strip_prefix(name));
        assert!(
            head.starts_with(&format!("HTTP/1.1 {status}")),
            "{response}"
        );
        assert_eq!(
            header("content-type: "),
            Some("application/problem+json"),
            "{response}"
        );
        assert_eq!(
            header("content-length: "),
            Some(&*body.len().to_string()),
            "{response}"
        );
        assert_eq!(
            header("allow: "),
            (status == 405).then_some("POST,GET,HEAD"),
            "{response}"
        );

        let body: Value = serde_json::from_str(body).expect("JSON");
        let text = body["detail"]
            .as_str()
            .filter(|text| text.contains(expected_text))
            .expect(&response);
        let expected = json!({
            "type": "about:blank", "title": title, "status": status, "detail": text, "error": text,
        });
        assert_eq!(body, expected);
    }
}

#[test]
fn the_docs_load_everything_from_this_broker() {
    let (_dir, broker) = start_broker(&[]);
    let page = raw(broker.http, "GET /docs HTTP/1.1\r\nHost: x\r\n");
    assert!(
        page.contains("policy: default-src 'none'; script-src 'self';"),
        "{page}"
    );

    let links = ["href=\"", "src=\""]
        .into_iter()
        .flat_map(|start| page.split(start).skip(1));
    let links: Vec<_> = links.filter_map(|rest| rest.split('"').next()).collect();
    assert!(links.contains(&"docs/swagger-ui-bundle.js"), "{page}");

    for link in links {
        let response = raw(
            broker.http,
            &format!("HEAD /{link} HTTP/1.1\r\nHost: x\r\n"),
        );
        assert!(response.starts_with("HTTP/1.1 200"), "{link}: {response}");
    }
}

#[test]
fn cross_site_requests_are_rejected() {
    let (_dir, broker) = start_broker(&["--http-hosts", "mon.example.com"]);
    let action = r##"{"action":"acknowledge","rule":"+","match":"#"}"##;
    let json_type = "Content-Type: application/json\r\n";
    let post = |headers: &str| {
        let head = format!("POST /api/alerts/actions HTTP/1.1\r\n{headers}");
        try_http(broker.http, &head, action)
            .expect("HTTP is served")
            .0
    };
    for (host, origin, status) in [
        ("localhost:1", "http://localhost:1", 200),
        ("mon.example.com", "https://mon.example.com", 200),
        ("localhost:1", "http://evil.com", 403),
        ("evil.com", "http://evil.com", 403),
    ] {
        let headers = format!("{json_type}Host: {host}\r\nOrigin: {origin}\r\n");
        assert_eq!(post(&headers), status, "{headers}");
    }

    assert_eq!(post("Content-Type: text/plain\r\nHost: localhost\r\n"), 415);
    let get = |path: &str, headers: &str| {
        let head = format!("GET {path} HTTP/1.1\r\n{headers}");
        try_http(broker.http, &head, "").expect("HTTP is served").0
    };

    // One request uses a host name that a third party could register. The other request loads an
    // image for a page of another site.
    let cross_site = [
        "Host: evil.com:7070\r\n",
        "Host: localhost\r\nSec-Fetch-Site: cross-site\r\n",
    ];
    for path in [
        "/api/last?match=a",
        "/messages/messages/topic/a",
        "/cluster",
        "/debug/events",
        "/metrics",
    ] {
        for headers in cross_site {
            assert_eq!(get(path, headers), 403, "{path} {headers}");
        }
    }

    // Paths that return no stored data are open to every client. The web UI can therefore load, and show the user
    // that its requests for data are rejected.
    for path in ["/", "/page/main.js", "/openapi.json", "/livez", "/readyz"] {
        for headers in cross_site {
            assert_eq!(get(path, headers), 200, "{path} {headers}");
        }
    }

    for host in [
        "127.0.0.1:7070",
        "localhost:7070",
        "broker1:7070",
        "[::1]:7070",
        "mon.example.com",
    ] {
        for path in ["/metrics", "/debug/events"] {
            assert_eq!(
                get(path, &format!("Host: {host}\r\n")),
                200,
                "{path} {host}"
            );
        }
    }
}

#[test]
fn the_web_ui_has_a_csp_and_an_etag() {
    let (_dir, broker) = start_broker(&[]);
    let page = raw(broker.http, "GET / HTTP/1.1\r\nHost: x\r\n");
    assert!(page.starts_with("HTTP/1.1 200"), "{page}");
    let policy = page
        .lines()
        .find_map(|line| line.strip_prefix("content-security-policy: "));
    assert!(
        policy
            .expect("a policy")
            .starts_with("default-src 'none'; script-src 'self';")
    );
    assert!(page.contains("nosniff"), "{page}");

    let tag = page
        .lines()
        .find_map(|line| line.strip_prefix("etag: "))
        .expect("a tag");
    let again = raw(
        broker.http,
        &format!("GET / HTTP/1.1\r\nHost: x\r\nIf-None-Match: {tag}\r\n"),
    );
    assert!(again.starts_with("HTTP/1.1 304"), "{again}");

    // The broker serves every file of the web UI, and none of them refers to another site.
    let web = Path::new(env!("CARGO_MANIFEST_DIR")).join("../web");
    // The namespace of SVG, and the examples in forms.
    let not_requested = [
        "http://www.w3.org/2000/svg",
        "https://ntfy.sh/YOUR-SECRET-TOPIC",
        "http://192.168.1.20:9100/metrics",
        "http://aklight:7070",
        "http://alertmanager:9093",
        "https://api.pushover.net/",
        "https://api.telegram.org/",
        "https://discord.com/api/webhooks/…",
        "https://example.org/",
        "https://gotify.example.org",
        "https://hooks.slack.com/services/…",
        "https://matrix.org",
        "https://…",
    ];

    for dir in ["", "components/", "lib/", "views/"] {
        for file in std::fs::read_dir(web.join(dir)).expect("the web UI's files") {
            let file = file.expect("a file");
            let path = match file.file_name().to_str().expect("text") {
                "components" | "generated" | "lib" | "views" | "tsconfig.json" => continue,
                "index.html" => "/".to_owned(),
                name => format!("/page/{dir}{name}"),
            };
            let (status, body) = get(broker.http, &path);
            assert_eq!(status, 200, "{path}");

            let external = not_requested
                .iter()
                .fold(body, |body, url| body.replace(url, ""));
            assert!(
                !external.contains("http://") && !external.contains("https://"),
                "{path}"
            );
        }
    }

    for name in [
        "none.js",
        "tsconfig.json",
        "lib",
        "../crates/http/src/docs/main.js",
    ] {
        assert_eq!(get(broker.http, &format!("/page/{name}")).0, 404, "{name}");
    }
}

#[test]
fn containers_have_the_names_that_dashboards_expect() {
    for (names, expected) in [
        (
            "otel",
            "container_memory_usage_bytes{container_name=\"a/b\",container_id=\"abc\",container_image_name=\"nginx\",host_name=\"h\"} 4096",
        ),
        (
            "cadvisor",
            "container_memory_working_set_bytes{id=\"/docker/abc\",name=\"a/b\",image=\"nginx\",host=\"h\"} 1024",
        ),
    ] {
        let hosts = ["--http-hosts", "prometheus.example.com"];
        let (_dir, broker) = start_broker(&[&["--metric-names", names], &hosts[..]].concat());
        let mut client = broker.connect();
        let ts = now_ms();
        let memory = |bytes: u32| json!({"ts": ts, "value": 1, "unit": "percent", "bytes": bytes});
        for (topic, payload) in [
            ("metrics/docker/h/a%2Fb/memory", memory(1024)),
            (
                "metrics/docker/h/a%2Fb/accounting",
                json!({"ts": ts, "value": 4096}),
            ),
            (
                "metrics/docker/h/a%2Fb/cpu",
                json!({"ts": ts, "value": 50, "unit": "percent"}),
            ),
            (
                "info/docker/h/a%2Fb",
                json!({"ts": ts, "value": 1, "id": "abc", "image": "nginx"}),
            ),
            ("metrics/docker/h/gone/memory", memory(1)),
            (
                "info/docker/h/gone",
                json!({"ts": ts, "value": 0, "id": "def", "image": "nginx"}),
            ),
        ] {
            produce(&mut client, topic, &payload);
        }

        let response = raw(
            broker.http,
            "GET /metrics HTTP/1.1\r\nHost: prometheus.example.com\r\n",
        );
        assert!(
            response.contains("content-type: text/plain; version=0.0.4"),
            "{response}"
        );
        assert!(response.contains(expected), "{response}");
        assert!(!response.contains("gone"), "{response}");

        // The samples contain no total CPU time, and the broker must not estimate one from the percentages.
        assert!(
            !response.contains("container_cpu_usage_seconds_total"),
            "{response}"
        );
        assert!(
            !response.contains("container_cpu_time_seconds_total"),
            "{response}"
        );
        let by_address = get(broker.http, "/metrics").1;
        assert!(by_address.contains(expected), "{by_address}");
    }
}

/// When a user has forgotten a host, the topics of that host are not shown, although their
/// records are still stored.
#[test]
fn a_forgotten_host_has_no_containers_until_it_reports_again() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    let mut sample = || {
        let payload =
            json!({"ts": now_ms(), "value": 50, "unit": "percent", "interval_ms": 60_000});
        produce(&mut client, "metrics/docker/old/web/cpu", &payload);
    };
    let is_exported = || get(broker.http, "/metrics").1.contains("host_name=\"old\"");
    sample();
    assert!(is_exported());

    let (status, text) = post(broker.http, "/api/forget", r#"{"producer":"old"}"#);
    assert_eq!(
        (status, text.contains("The host old is forgotten")),
        (200, true),
        "{text}"
    );
    assert!(!is_exported());

    let stored = json(broker.http, "/api/last?match=info/docker/%2B");
    let record = &stored["records"][0];
    assert_eq!(record["topic"], "info/docker/old");
    assert_eq!(record["payload"]["value"], 0);

    sample();
    assert!(is_exported());
    let (status, text) = post(broker.http, "/api/forget", r#"{"consumer":"night"}"#);
    assert_eq!(status, 200, "{text}");

    let (_, last) = get(broker.http, "/api/last?match=consumers/%2B");
    assert!(
        last.contains("consumers/night") && last.contains("forgotten"),
        "{last}"
    );

    let (status, text) = post(broker.http, "/api/forget", r#"{"producer":"a/b"}"#);
    assert_eq!(
        (status, text.contains("is not a valid name")),
        (400, true),
        "{text}"
    );
}

#[test]
fn idle_topics_do_not_count_towards_the_series_limit() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    for n in 0..2100 {
        client.send(&format!(
            "PRODUCE|metrics/docker/h/old{n:04}/cpu|k|{{\"value\":{n}}}"
        ));
    }

    client.expect_acks(2100);
    let all_records = json(broker.http, "/api/last?match=metrics/%23");
    let all_records = all_records["records"].as_array().expect("a list");
    let values: Vec<_> = all_records
        .iter()
        .map(|record| record["payload"]["value"].as_u64())
        .collect();
    assert_eq!(
        values,
        (0..2100).map(Some).collect::<Vec<_>>(),
        "sorted by topic"
    );

    let newest = all_records
        .iter()
        .filter_map(|record| record["time"].as_u64())
        .max()
        .expect("some");
    while now_ms() <= newest {
        std::hint::spin_loop();
    }

    let from = now_ms();
    produce(
        &mut client,
        "metrics/docker/h/new/cpu",
        &json!({"value": 7}),
    );

    let last = json(
        broker.http,
        &format!("/api/last?match=metrics/%23&from={from}"),
    );
    assert_eq!(
        last["records"].as_array().expect("a list").len(),
        1,
        "{last}"
    );
    assert_eq!(last["records"][0]["payload"]["value"], 7);

    let path = format!(
        "/api/history?match=metrics/%23&from={from}&to={}",
        from + 600_000
    );
    let history = json(broker.http, &path);
    assert_eq!(
        history["series"].as_array().expect("a list").len(),
        1,
        "{history}"
    );
}

#[test]
fn a_history_of_many_series_has_fewer_steps() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    for n in 0..300 {
        client.send(&format!(
            "PRODUCE|metrics/many/{n}|k|{{\"value\":1,\"a\":2}}"
        ));
    }

    client.expect_acks(300);
    let from = now_ms() - 300_000;
    let to = now_ms() + 100_000;
    let path = format!("match=metrics/many/%2B&from={from}&to={to}&points=1000&fields=value,a,b,c");
    let history = json(broker.http, &format!("/api/history?{path}"));
    // A response is limited to 200,000 points, so each of the 600 lines gets at most 333.
    assert_eq!(history["step"], (to - from).div_ceil(333));
    assert_eq!(history["series"].as_array().expect("a list").len(), 600);
}

/// A request may cover the whole range of possible timestamps. The number of values that are
/// collected for it must still be limited.
#[test]
fn a_history_of_all_time_has_no_more_steps_than_requested() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    // The test includes the lowest and the highest possible timestamps, because a client may send any value and the
    // broker must still respond.
    for ts in [0, 1, now_ms(), u64::MAX - 1, u64::MAX] {
        produce(&mut client, "metrics/t", &json!({"ts": ts, "value": 1}));
    }

    for (from, to) in [
        (0, 253_402_300_799_999),
        (1, 253_402_300_799_999),
        (0, 1),
        (59_999, 999_999),
    ] {
        for points in [1, 2, 7, 1000] {
            let path = format!("/api/history?match=metrics/t&from={from}&to={to}&points={points}");
            let history = json(broker.http, &path);
            let begin = history["from"].as_u64();
            let step = history["step"].as_u64();
            let steps = (to - begin.expect("a time")).div_ceil(step.expect("a length"));
            assert!(steps <= points, "{path}: {steps} steps of {step:?}");

            for line in history["series"].as_array().expect("lines") {
                assert!(
                    line["points"].as_array().expect("steps").len() as u64 <= points,
                    "{path}"
                );
            }
        }
    }
}

#[test]
fn records_are_paged_without_losing_one() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    for n in 0..300 {
        client.send(&format!("PRODUCE|events/x|{}|{{\"n\":{n}}}", n % 3));
    }

    client.expect_acks(300);
    let mut numbers = Vec::new();
    let mut before = String::new();
    for _ in 0..100 {
        let page = json(
            broker.http,
            &format!("/api/records?match=events/%23&limit=7{before}"),
        );
        let records = page["records"].as_array().expect("a list");
        numbers.extend(
            records
                .iter()
                .map(|r| r["payload"]["n"].as_u64().expect("a number")),
        );

        let Some(next) = page["next"].as_str() else {
            break;
        };
        before = format!("&cursor={next}");
    }

    assert_eq!(numbers.len(), 300);
    numbers.sort_unstable();
    assert_eq!(numbers, (0..300).collect::<Vec<_>>());
    let (status, text) = get(broker.http, "/api/records?match=a&cursor=yesterday");
    assert_eq!((status, text.contains("next")), (400, true), "{text}");
}

#[test]
fn records_that_do_not_fit_into_a_page_come_with_the_next_request() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    let fill = "x".repeat(1_000_000);
    for n in 0..72 {
        client.send(&format!("PRODUCE|t|k|{}", json!({"n": n, "fill": fill})));
    }

    client.expect_acks(72);
    let page = json(broker.http, "/api/records?match=t&limit=20");
    let returned = page["records"].as_array().expect("a list").len();
    assert!((1..20).contains(&returned), "{returned}");

    let number = |record: &Value| record["payload"]["n"].as_u64().expect("a number");
    let oldest = number(&page["records"][returned - 1]);
    let next = page["next"].as_str().expect("more");
    let older = json(
        broker.http,
        &format!("/api/records?match=t&limit=1&cursor={next}"),
    );
    assert_eq!(number(&older["records"][0]), oldest - 1);
}

#[test]
fn records_that_do_not_fit_into_a_response_are_not_buffered() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    // JSON takes six bytes for each byte of this payload.
    let payload = "\u{1}".repeat(500_000);
    for n in 0..60 {
        client.acked(&format!("PRODUCE|t/{n}|k|{payload}"));
    }

    let before = broker.peak_kib();
    let reply = json(broker.http, "/api/last?match=t/%23");
    let topics = reply["records"]
        .as_array()
        .expect("a list")
        .iter()
        .map(|record| &record["topic"]);
    assert_eq!(
        json!(topics.collect::<Vec<_>>()),
        json!(["t/55", "t/56", "t/57", "t/58", "t/59"])
    );
    assert_eq!(reply["omitted"], 55);

    let reply = json(broker.http, "/api/records?match=t/%23");
    assert_eq!(reply["records"][0]["topic"], "t/59");
    assert!(reply["next"].is_string());
    let after = broker.peak_kib();
    assert!(after < before + 130_000, "{before} KiB became {after}");
}

/// Sends a POST request with the content type `kind`, for a body that is not JSON.
fn post_as(address: SocketAddr, path: &str, kind: &str, body: &str) -> (u16, String) {
    let head = format!("POST {path} HTTP/1.1\r\nContent-Type: {kind}\r\n");
    try_http(address, &head, body).expect("HTTP is served")
}

#[test]
fn a_custom_metric_is_stored_by_one_post_and_has_a_history() {
    let (_dir, broker) = start_broker(&[]);
    let (status, text) = post_as(broker.http, "/metrics/shop/orders", "text/plain", "42");
    assert_eq!(
        (status, text.contains("metrics/shop/orders is 42")),
        (200, true),
        "{text}"
    );

    // A plain number must also be accepted in two other ways. The test sends 43 with curl's default content type, and 7
    // over the line protocol.
    let form = "application/x-www-form-urlencoded";
    assert_eq!(
        post_as(broker.http, "/metrics/shop/orders", form, "43").0,
        200
    );

    broker.connect().request("PRODUCE|metrics/shop/carts|k|7");
    let custom = json(
        broker.http,
        "/api/last?match=metrics/%23&except=metrics/docker/%23",
    );
    assert_eq!(custom["records"][1]["payload"]["value"], 43);

    let history = json(broker.http, "/api/history?match=metrics/shop/%2B");
    let newest = |n: usize| {
        history["series"][n]["points"][0][1]
            .as_f64()
            .expect("a value")
    };
    assert!(newest(0) == 7.0 && newest(1) >= 42.0, "{history}");

    let (status, text) = post_as(broker.http, "/metrics/shop/orders", form, "orders=1");
    assert_eq!(
        (status, text.contains("send a number")),
        (400, true),
        "{text}"
    );
    let (status, _) = post_as(broker.http, "/metrics/shop//orders", form, "1");
    assert_eq!(status, 400);
}

#[test]
fn metrics_show_jobs_and_the_workers_of_a_live_server() {
    let (_dir, broker) = start_broker(&[]);
    let mut client = broker.connect();
    let scrape = || get(broker.http, "/metrics").1;
    assert!(!scrape().contains("aklight_job"));

    let job = json!({ "id": "a", "work": { "kind": "sql", "sql": "", "verify": false }, "into": "client",
                      "format": "csv", "ends": [], "dir": "/" });
    let status = json!({ "ts": 0, "job": job, "command_offset": 0, "is_retrying": false, "state": "running", "runs": 7,
                         "rows": 1200, "result_ts": 1500, "output": [], "dead": 2, "retries": 3,
                         "stages": [{ "tasks": 4, "done": 4 }, { "tasks": 2, "done": 1 }] });
    let worker =
        json!({ "name": "w1", "slots": 4, "busy": 1, "done": 90, "failed": 5, "score": 87 });
    let server_status = |ts: u64| {
        json!({ "ts": ts, "valid_ms": 600_000, "server": "s1", "instance": "", "queries": 1,
                "workers": [worker, worker] })
    };
    produce(&mut client, "jobs/status/words", &status);
    produce(&mut client, "jobs/status/odd", &json!(1));
    produce(&mut client, "jobs/server", &server_status(now_ms()));

    let text = scrape();
    for expected_line in [
        r#"aklight_job_state{job_name="words",state="running"} 1"#,
        r#"aklight_job_state{job_name="words",state="failed"} 0"#,
        r#"aklight_job_tasks{job_name="words"} 6"#,
        r#"aklight_job_finished_tasks{job_name="words"} 5"#,
        r#"aklight_job_dead_letters{job_name="words"} 2"#,
        r#"aklight_job_result_timestamp_seconds{job_name="words"} 1.5"#,
        r#"aklight_jobs_worker_score_ratio{worker="w1"} 0.87"#,
        "aklight_jobs_server_present 1",
    ] {
        assert_eq!(
            text.lines().filter(|line| *line == expected_line).count(),
            1,
            "{expected_line}\n{text}"
        );
    }

    assert!(!text.contains(r#""odd""#), "{text}");
    produce(
        &mut client,
        "jobs/server",
        &server_status(now_ms() - 700_000),
    );
    let text = scrape();
    assert!(text.contains("aklight_jobs_server_present 0\n"), "{text}");
    assert!(!text.contains("aklight_jobs_worker"), "{text}");
}
