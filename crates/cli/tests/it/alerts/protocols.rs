//! Rules fire for records that arrive at `aklight serve` through each real protocol.

use std::io::{Read as _, Write as _};
use std::net::{TcpStream, UdpSocket};

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::{
    RunningProcess, aklight, free_port, http_server, length_prefixed, now_ms, run, serve_command,
    stdout_of, temp_dir, try_http, wait_until,
};

const RULES: &str = r#"rule = [
  { name = "mqtt-json", match = "home/+", field = "temperature", fire = "> 8" },
  { name = "mqtt-number", match = "cellar/level", fire = "> 8" },
  { name = "mqtt-word", match = "cellar/door", fire = "== OPEN" },
  { name = "http", match = "metrics/shop/orders", fire = "> 8" },
  { name = "kafka", match = "shop/orders", field = "amount", fire = "> 8" },
  { name = "statsd", match = "metrics/series/+/+/errors_total/+", increase = "5m", fire = "== 3" },
  { name = "otlp", match = "metrics/series/+/+/faults_total/+", increase = "5m", fire = "== 3" },
  { name = "scrape", match = "metrics/series/+/+/depth/+", fire = "> 8", for = "1s" },
  { name = "old-total", match = "metrics/series/+/+/old_total/+", increase = "5m", fire = "> 0" },
  { name = "misspelt", match = "home/+", field = "temprature", fire = "> 8" },
]"#;

fn post(port: u16, path: &str, content_type: &str, body: &str) -> String {
    let head = format!("POST {path} HTTP/1.0\r\nContent-Type: {content_type}\r\n");
    let (status, body) = try_http(([127, 0, 0, 1], port).into(), &head, body).expect("a response");
    assert!((200..300).contains(&status), "{status} {body}");
    body
}

/// Publishes one message with MQTT 3.1.1 at QoS 1, and waits for the acknowledgement.
fn publish(port: u16, topic: &str, payload: &str) {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("connected");
    let connect = [
        length_prefixed("MQTT"),
        vec![4, 2, 0, 60],
        length_prefixed(""),
    ]
    .concat();
    let publish = [length_prefixed(topic), vec![0, 1], payload.into()].concat();
    for (kind, body) in [(0x10, connect), (0x32, publish)] {
        let head = vec![kind, u8::try_from(body.len()).expect("short")];
        stream.write_all(&[head, body].concat()).expect("sent");
        stream.read_exact(&mut [0; 4]).expect("acknowledged");
    }
}

/// Creates a topic with Kafka's Metadata request, sends one record to it, and waits for the response.
fn produce(port: u16, topic: &str, value: &str) {
    let with_size = |bytes: Vec<u8>| {
        [
            u32::try_from(bytes.len())
                .expect("short")
                .to_be_bytes()
                .to_vec(),
            bytes,
        ]
        .concat()
    };

    let varint = |length: usize| u8::try_from(2 * length).expect("short");
    let record = [&[0, 0, 0, 1, varint(value.len())], value.as_bytes(), &[0]].concat();
    let ts = now_ms().to_be_bytes();
    let count = [0, 0, 0, 1, varint(record.len())];
    let crc_data = [&[0; 6][..], &ts, &ts, &[0xff; 14], &count, &record].concat();
    let crc = crc32c::crc32c(&crc_data).to_be_bytes();
    let batch = [
        vec![0; 8],
        with_size([&[0, 0, 0, 0, 2][..], &crc, &crc_data].concat()),
    ]
    .concat();
    let request = [
        vec![0, 0, 0, 3, 0, 0, 0, 1],
        length_prefixed("test"),
        vec![0xff, 0xff, 0, 1, 0, 0, 0x75, 0x30, 0, 0, 0, 1],
        length_prefixed(topic),
        vec![0, 0, 0, 1, 0, 0, 0, 0],
        with_size(batch),
    ];

    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("connected");
    let metadata = [
        vec![0, 3, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1],
        length_prefixed(topic),
    ];
    stream
        .write_all(&with_size(metadata.concat()))
        .expect("sent");

    let mut length = [0; 4];
    stream.read_exact(&mut length).expect("a response");
    stream
        .read_exact(&mut vec![0; u32::from_be_bytes(length) as usize])
        .expect("a response");
    stream
        .write_all(&with_size(request.concat()))
        .expect("sent");
    let mut response = vec![0; 24 + topic.len()];
    stream.read_exact(&mut response).expect("a response");
    assert!(response.ends_with(&[0, 0]), "an error code: {response:?}");
}

#[test]
fn a_rule_for_topics_that_the_consumer_may_not_read_stops_no_other_rule() {
    let dir = temp_dir();
    let rules = dir.path().join("rules.toml");
    let line = free_port();
    let text = "rule = [{ name = 'audit', match = '$SYS/audit', fire = '> 1' },
        { name = 'any-memory', match = 'metrics/docker/+/memory', fire = '> 0' }]";
    std::fs::write(&rules, text).expect("written");

    let mut serve = serve_command(dir.path(), line, &["--require-auth"]);
    serve
        .env("AKLIGHT_RULES", &rules)
        .env("AKLIGHT_DOCKER", "off");
    let mut serve = RunningProcess::start(serve);
    serve.wait_for(&["THRESHOLD", "any-memory"]);
    wait_until("doctor names the rule", || {
        let mut doctor = aklight(&["doctor", &format!("--http=127.0.0.1:{}", line + 70)]);
        doctor.env(
            "AKLIGHT_CLUSTER_SECRET_FILE",
            dir.path().join("data/cluster.secret"),
        );
        let output = doctor.output().expect("ran");
        String::from_utf8_lossy(&output.stdout).contains("may not read $SYS/audit")
    });
}

#[test]
fn rules_fire_through_every_protocol_and_doctor_names_the_one_that_cannot() {
    let dir = temp_dir();
    let rules = dir.path().join("rules.toml");
    std::fs::write(&rules, RULES).expect("written");
    let [line, mqtt, kafka, statsd] = [(); 4].map(|()| free_port());
    let http = line + 70;
    let (webhook, bodies) = http_server("");
    let (exporter, _) = http_server("# TYPE old_total counter\nold_total 900\ndepth 21\n");
    let mut serve = aklight(&[
        "serve",
        &format!("--dir={}", dir.path().display()),
        &format!("--listen=127.0.0.1:{line}"),
        &format!("--listen-http=127.0.0.1:{http}"),
        &format!("--listen-mqtt=127.0.0.1:{mqtt}"),
        &format!("--listen-kafka=127.0.0.1:{kafka}"),
        "--public-url=http://mon.lan:8080",
    ]);

    serve
        .env("AKLIGHT_RULES", &rules)
        .env("AKLIGHT_WEBHOOK_URL", webhook);
    serve
        .env("AKLIGHT_GROUP_WAIT", "0s")
        .env("AKLIGHT_DOCKER", "off");
    serve
        .env("AKLIGHT_SCRAPE", exporter)
        .env("AKLIGHT_SCRAPE_INTERVAL", "1s");
    serve.env("AKLIGHT_STATSD", format!("127.0.0.1:{statsd}"));

    let mut serve = RunningProcess::start(serve);
    let mut notifications = String::new();
    let mut was_notified = |text: &str| {
        notifications.extend(bodies.try_iter());
        notifications.contains(text)
    };

    // This alert shows that the consumer has subscribed and that the collector of applications runs.
    wait_until("the scraped gauge fires", || was_notified("] scrape: "));

    publish(mqtt, "home/fridge", r#"{"temperature":14.5,"battery":90}"#);
    publish(mqtt, "cellar/level", "21");
    publish(mqtt, "cellar/door", "OPEN");
    post(http, "/metrics/shop/orders", "text/plain", "21");
    produce(kafka, "shop.orders", r#"{"amount":21}"#);

    let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    socket
        .send_to(b"errors:3|c", ("127.0.0.1", statsd))
        .expect("sent");
    let point = json!({"timeUnixNano": format!("{}000000", now_ms()), "asInt": "3"});
    let sum = json!({"aggregationTemporality": 1, "isMonotonic": true, "dataPoints": [point]});
    let scope = json!({"metrics": [{"name": "faults", "sum": sum}]});
    let request = json!({"resourceMetrics": [{"scopeMetrics": [scope]}]});
    post(
        http,
        "/v1/metrics",
        "application/json",
        &request.to_string(),
    );

    for rule in [
        "mqtt-json",
        "mqtt-number",
        "mqtt-word",
        "http",
        "kafka",
        "statsd",
        "otlp",
    ] {
        wait_until(rule, || was_notified(&format!("] {rule}: ")));
    }

    assert!(was_notified("home/fridge: temperature is 14.5") && !was_notified("old-total"));
    assert!(
        was_notified(r#""link": "http://mon.lan:8080/#/alerts/of/scrape/metrics/series/"#),
        "{notifications:?}"
    );

    // As in Prometheus, `increase` extrapolates beyond the last sample by up to 1.1 intervals.
    for (counter, expected) in [
        ("errors", 3.0..=6.3),
        ("faults", 3.0..=6.3),
        ("old", 0.0..=0.0),
    ] {
        let query = format!("query=increase({counter}_total[5m])");
        // The series store ingests a sample independently of the consumer that has notified of it.
        wait_until(&format!("{query} is within {expected:?}"), || {
            let response = post(
                http,
                "/api/v1/query",
                "application/x-www-form-urlencoded",
                &query,
            );
            let response: Value = serde_json::from_str(&response).expect("JSON");
            let value = response["data"]["result"][0]["value"][1].as_str();
            let value = value.and_then(|text| text.parse::<f64>().ok());
            value.is_some_and(|value| expected.contains(&value))
        });
    }

    wait_until("doctor names the misspelt field", || {
        let output = run(&["doctor", &format!("--http=127.0.0.1:{http}")]);
        let text = String::from_utf8_lossy(&output.stdout);
        text.lines()
            .any(|line| line.contains("PROBLEM") && line.contains("\"temprature\""))
    });

    let brokers = format!("--brokers=127.0.0.1:{line}");
    let replayed = stdout_of(&["rules", "test", rules.to_str().expect("text"), &brokers]);
    assert!(
        replayed.contains("] mqtt-json: ") && replayed.contains("] statsd: "),
        "{replayed}"
    );
    serve.signal(Signal::SIGTERM);
    serve.wait();
}
