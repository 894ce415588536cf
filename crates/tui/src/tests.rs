//! Tests of `aklight top`. The input is records as docs/reference/monitoring.md describes them. The output is the
//! text on a terminal of 80 columns.

use std::time::Duration;

use aklight_client::{
    BrokerInfo, ClusterInfo, ConsumerEvent, DisconnectReason, Message, PartitionInfo,
};
use aklight_common::{BrokerId, Offset, PartitionId, Topic};
use bytes::Bytes;
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use serde_json::{Value, json};

use super::app::{App, KeyEffect};
use super::draw::{Theme, draw};
use super::metrics::MetricList;
use super::requests::{BrokerRequest, BrokerResponse};
use super::rows::RowFilter;
use super::snapshots::{ClusterSnapshot, JobsSnapshot, QueuesSnapshot};

/// The current time in these tests: 2026-11-26, 00:00 UTC.
const NOW_MS: u64 = 1_795_651_200_000;

fn message(topic: &str, payload: &Value) -> Message {
    Message {
        attributes: Default::default(),
        time_ms: None,
        topic: Topic::new(topic).expect("a topic"),
        offset: Offset(0),
        partition: PartitionId(0),
        key: Bytes::new(),
        payload: Bytes::from(payload.to_string()),
    }
}

/// Returns a record that was measured `seconds_ago` seconds before `NOW_MS`.
fn record(topic: &str, seconds_ago: u64, fields: &Value) -> Message {
    let defaults = json!({ "ts": NOW_MS - seconds_ago * 1000, "value": 1, "unit": "x" });
    message(topic, &with_fields(defaults, fields))
}

fn with_fields(mut object: Value, fields: &Value) -> Value {
    for (name, value) in fields.as_object().expect("fields") {
        object[name] = value.clone();
    }
    object
}

fn app() -> App {
    let mut app = App::new(RowFilter::default(), "ada@laptop".to_owned(), NOW_MS);
    app.on_event(ConsumerEvent::Connected {
        broker: "b1:7000".to_owned(),
        positions: Vec::new(),
    });
    app
}

fn store(app: &mut App, messages: Vec<Message>) {
    app.on_response(BrokerResponse::Stored(messages));
}

/// Returns the records of a running container.
fn running(name: &str, cpu: f64, bytes: u64) -> Vec<Message> {
    let topic = |metric: &str| format!("metrics/docker/web/{name}/{metric}");
    vec![
        record(
            &format!("info/docker/web/{name}"),
            50,
            &json!({ "id": "0123456789ab", "image": format!("{name}:1"), "source": "cgroup v2",
                     "started": NOW_MS - 11_100_000, "limit_cpus": 0.5, "limit_bytes": 268_435_456 }),
        ),
        record(
            &topic("cpu"),
            2,
            &json!({ "value": cpu / 2.0, "cpus": 4, "limit_cpus": 0.5 }),
        ),
        record(
            &topic("cpu"),
            1,
            &json!({ "value": cpu, "cpus": 4, "limit_cpus": 0.5 }),
        ),
        record(
            &topic("memory"),
            1,
            &json!({ "value": bytes as f64 / 2_684_354.56, "bytes": bytes, "limit_bytes": 268_435_456 }),
        ),
        record(
            &topic("network"),
            1,
            &json!({ "rx_bytes_s": 2048, "tx_bytes_s": 1e6 }),
        ),
        record(
            &topic("disk"),
            1,
            &json!({ "read_bytes_s": 0, "written_bytes_s": 512 }),
        ),
        record(&topic("pids"), 1, &json!({ "value": 7, "limit": 100 })),
        record(&topic("restarts"), 1, &json!({ "value": 0 })),
        record(
            &topic("state"),
            1,
            &json!({ "state": "running", "health": "healthy" }),
        ),
    ]
}

/// Returns the records of a container that has exited.
fn exited(name: &str, exit_code: i64, oom_killed: bool) -> Vec<Message> {
    let topic = |metric: &str| format!("metrics/docker/web/{name}/{metric}");
    let state = json!({ "value": 0, "state": "exited", "health": "none", "exit_code": exit_code,
                        "oom_killed": oom_killed, "failed": i32::from(exit_code != 0) });
    vec![
        record(&topic("state"), 1, &state),
        record(&topic("restarts"), 1, &json!({ "value": 3 })),
    ]
}

fn host() -> Vec<Message> {
    let topic = |metric: &str| format!("metrics/docker/web/{metric}");
    vec![
        record(&topic("cpu"), 1, &json!({ "value": 130, "cpus": 4 })),
        record(
            &topic("memory"),
            1,
            &json!({ "value": 25, "bytes": 4_294_967_296_u64, "limit_bytes": 17_179_869_184_u64 }),
        ),
        record(
            &topic("network"),
            1,
            &json!({ "rx_bytes_s": 5e6, "tx_bytes_s": 1e3 }),
        ),
        record(&topic("disk"), 1, &json!({ "fs_used_percent": 61.5 })),
        record(
            &topic("cost"),
            1,
            &json!({ "value": 0.4, "bytes": 14_680_064 }),
        ),
    ]
}

fn alert(state: &str, fields: &Value) -> Message {
    let defaults = json!({
        "state": state, "rule": "memory-high", "topic": "metrics/docker/web/db/memory",
        "severity": "critical", "value": 97.3, "unit": "percent", "limit": "> 90",
        "since": NOW_MS - 240_000, "consumer": "c", "text": "db on web: memory use is 97.3 %, limit > 90, for 30s",
    });
    record(
        "alerts/memory-high/metrics/docker/web/db/memory",
        3,
        &with_fields(defaults, fields),
    )
}

/// Returns an app that shows a host with three containers.
fn sample_app() -> App {
    let mut app = app();
    let mut messages = [
        host(),
        running("db", 12.5, 255 << 20),
        running("api", 49.9, 100 << 20),
        exited("batch", 137, true),
    ]
    .concat();
    messages.push(alert("firing", &json!({})));
    messages.push(consumer("working", &[]));
    store(&mut app, messages);
    app
}

/// Returns the record in which a consumer describes itself.
fn consumer(state: &str, mutes: &[Value]) -> Message {
    let status = json!({ "state": state, "hosts": 1, "containers": 3, "rules": 12,
                       "channels": ["console", "webhook"], "mutes": mutes });
    record("consumers/c", 2, &status)
}

fn press(app: &mut App, keys: &str) -> Option<KeyEffect> {
    let mut effect = None;
    for key in keys.chars() {
        let code = match key {
            '⏎' => KeyCode::Enter,
            '⎋' => KeyCode::Esc,
            '↓' => KeyCode::Down,
            key => KeyCode::Char(key),
        };
        effect = app.press(KeyEvent::new(code, KeyModifiers::NONE));
    }
    effect
}

fn control(app: &mut App, key: char) -> Option<KeyEffect> {
    app.press(KeyEvent::new(KeyCode::Char(key), KeyModifiers::CONTROL))
}

/// Returns the lines of a screen of this size, without blanks at their ends.
fn screen(app: &mut App, columns: u16, lines: u16) -> Vec<String> {
    let mut terminal = Terminal::new(TestBackend::new(columns, lines)).expect("a terminal");
    terminal
        .draw(|frame| draw(app, Theme::new(false), frame))
        .expect("drawn");
    let buffer = terminal.backend().buffer();
    (0..lines)
        .map(|y| {
            let mut line = String::new();
            let mut x = 0;
            while x < columns {
                let symbol = buffer[(x, y)].symbol();
                line.push_str(symbol);
                x += u16::try_from(ratatui::text::Span::raw(symbol).width().max(1)).expect("small");
            }
            line.trim_end().to_owned()
        })
        .collect()
}

/// Checks that a screen of this width contains all `parts`.
#[track_caller]
fn assert_shows(app: &mut App, columns: u16, parts: &[&str]) {
    let shown = screen(app, columns, 24).join("\n");
    assert!(
        parts.iter().all(|part| shown.contains(part)),
        "{parts:?}:\n{shown}"
    );
}

fn assert_screen(app: &mut App, expected: &str) {
    let lines = screen(app, 80, 24);
    let shown = lines.join("\n");
    let expected = expected.trim_start_matches('\n').trim_end();
    assert_eq!(
        shown.trim_end(),
        expected,
        "\n--- shown:\n{shown}\n--- expected:\n{expected}"
    );
}

fn names(app: &App) -> Vec<String> {
    app.rows().iter().map(|row| row.name.clone()).collect()
}

#[test]
fn the_list_shows_the_state_of_each_container() {
    assert_screen(&mut sample_app(), include_str!("tests/list.txt"));
}

#[test]
fn a_host_with_clock_skew_is_not_stale() {
    let mut app = app();
    for (host, ts_ms) in [
        ("slow", NOW_MS - 180_400),
        ("fast", NOW_MS + 7_199_600),
        ("odd", u64::MAX),
    ] {
        let cpu = json!({ "ts": ts_ms, "value": 42, "cpus": 4 });
        // The app detects a wrong clock by comparing a sample's timestamp with its time of arrival. That time is
        // unknown for a stored record, so the test also sends live records.
        store(
            &mut app,
            vec![message(&format!("metrics/docker/{host}/cpu"), &cpu)],
        );
        for topic in [
            format!("metrics/docker/{host}/cpu"),
            format!("metrics/docker/{host}/db/cpu"),
        ] {
            app.on_event(ConsumerEvent::Message(message(&topic, &cpu)));
        }
    }

    let shown = screen(&mut app, 140, 24).join("\n");
    assert!(
        shown.contains("clock 3m slow") && shown.contains("clock 2h00m fast"),
        "{shown}"
    );
    assert!(!shown.contains("stale"), "{shown}");

    // A sample that is marked as `late` has an old timestamp. The app must not conclude that the producer's
    // clock is wrong.
    let late = json!({ "ts": NOW_MS - 600_000, "value": 42, "cpus": 4, "late": true });
    app.on_event(ConsumerEvent::Message(message(
        "metrics/docker/web/cpu",
        &late,
    )));
    assert_eq!(app.model.clock_lag_ms("web"), 0);
}

#[test]
fn the_local_clock_may_be_skewed() {
    let mut app = app();
    // The local clock is an hour ahead of the broker's. A sample that is new by the broker's clock must not be shown as
    // stale.
    app.sync_clock(NOW_MS - 3_600_000);
    let cpu = json!({ "ts": NOW_MS - 3_601_000, "value": 42, "cpus": 4 });
    store(&mut app, vec![message("metrics/docker/web/db/cpu", &cpu)]);
    app.tick(NOW_MS + 2_000);
    let row = &app.rows()[0];
    assert!(!row.stale, "{}", row.status);
    assert_eq!(app.model.clock_lag_ms("web"), 0);
}

#[test]
fn a_host_shows_the_fullest_of_its_disks() {
    let mut app = sample_app();
    assert!(screen(&mut app, 140, 24).join("\n").contains("DISK 62%"));
    let full = json!({ "value": 99, "fs_used_percent": 99, "mount": "/data" });
    store(
        &mut app,
        vec![record("metrics/docker/web/disk/fs/%2Fdata", 1, &full)],
    );
    assert!(screen(&mut app, 140, 24).join("\n").contains("/data 99%"));
    assert_shows(&mut app, 160, &["agent usage 0.4%"]);
}

#[test]
fn a_container_is_shown_with_its_charts_and_its_last_minute() {
    let mut app = sample_app();
    let effect = press(&mut app, "n↓↓⏎");
    assert!(matches!(
        effect,
        Some(KeyEffect::Request(BrokerRequest::ContainerHistory(_)))
    ));

    let key = app.detail.as_ref().expect("open").key.clone();
    let samples = (1..=60_u64).map(|second| {
        let percent = if second > 30 { 40 } else { 10 };
        record(
            "metrics/docker/web/db/cpu",
            second * 4,
            &json!({ "value": percent, "cpus": 4 }),
        )
    });
    let ramp: Vec<u64> = (0..60).map(|n| n * 100 / 60).collect();
    let die_event = json!({ "event": "die", "exit_code": 137, "oom_killed": true, "failed": 1,
                       "last_cpu": vec![10; 60], "last_memory": ramp });
    let mut stored: Vec<Message> = samples.collect();
    stored.push(record("events/docker/web/db", 200, &die_event));
    stored.push(record(
        "events/docker/web/db",
        190,
        &json!({ "event": "start" }),
    ));
    app.on_response(BrokerResponse::ContainerHistory(key, stored));
    assert_screen(&mut app, include_str!("tests/container.txt"));
}

#[test]
fn longer_charts_show_the_peak_of_each_step() {
    let mut app = sample_app();
    press(&mut app, "n↓↓⏎");
    let Some(KeyEffect::Request(BrokerRequest::ContainerCharts(key, range))) = press(&mut app, "t")
    else {
        panic!("no request")
    };

    let points: Vec<_> = (1..60_u64)
        .map(|minute| json!([NOW_MS - minute * 60_000, 1, 0, minute]))
        .collect();
    let response = json!({ "step": 60_000, "series": [{ "topic": "metrics/docker/web/db/cpu", "field": "value", "points": points }] });
    app.on_response(BrokerResponse::ContainerCharts(
        key,
        range,
        crate::detail::ContainerCharts::new(&response, NOW_MS - range.ms),
    ));
    assert_shows(&mut app, 80, &["-1h", "60%"]);

    press(&mut app, "T");
    let shown = screen(&mut app, 80, 24).join("\n");
    assert!(shown.contains("-5m") && !shown.contains("60%"), "{shown}");
}

#[test]
fn alerts_show_acknowledgements_and_mutes() {
    let mut app = sample_app();
    let resolved = json!({ "state": "ok", "rule": "stopped", "severity": "warning", "text": "it is running again" });
    store(
        &mut app,
        vec![record(
            "alerts/stopped/metrics/docker/web/batch/state",
            600,
            &resolved,
        )],
    );
    press(&mut app, "2");
    assert_screen(&mut app, include_str!("tests/alerts.txt"));

    store(
        &mut app,
        vec![alert("firing", &json!({ "acknowledged_by": "bob@laptop" }))],
    );
    assert_shows(&mut app, 80, &["● acked", "acknowledged by bob@laptop"]);

    store(
        &mut app,
        vec![alert(
            "firing",
            &json!({ "muted_until": NOW_MS + 1_800_000 }),
        )],
    );
    assert_shows(&mut app, 80, &["● muted", "muted for 30m"]);
}

#[test]
fn inactive_alerting_and_mutes_are_shown() {
    let mut app = sample_app();
    let mute = json!({ "rule": "+", "match": "metrics/#", "by": "ada", "until": NOW_MS + 60_000,
                       "reason": "deploy" });
    app.on_event(ConsumerEvent::Message(consumer("working", &[mute])));
    press(&mut app, "2");

    let shown = screen(&mut app, 140, 24).join("\n");
    assert!(
        shown.contains("Alerting active: c, 3 containers on 1 host, 12 rules"),
        "{shown}"
    );
    assert!(
        shown.contains("by ada: every rule for metrics/# (deploy)"),
        "{shown}"
    );

    app.on_event(ConsumerEvent::Message(consumer("ended", &[])));
    assert_shows(&mut app, 140, &["No consumer is running", "c has not run"]);
    press(&mut app, "1");
    assert!(screen(&mut app, 140, 24)[0].contains("alerting is down"));
    assert!(screen(&mut app, 80, 24)[0].contains("alerting is down"));

    app.on_event(ConsumerEvent::Message(consumer("forgotten", &[])));
    assert!(
        !screen(&mut app, 140, 24)
            .join("\n")
            .contains("c has not run")
    );
}

#[test]
fn an_alert_action_produces_a_record() {
    let mut app = sample_app();
    let common = json!({ "ts": NOW_MS, "rule": "memory-high", "by": "ada@laptop",
                         "match": "metrics/docker/web/db/memory" });
    for (keys, fields) in [
        ("2a", json!({ "action": "acknowledge" })),
        (
            "m",
            json!({ "action": "mute", "until": NOW_MS + 3_600_000 }),
        ),
        ("u", json!({ "action": "unmute" })),
    ] {
        let expected = with_fields(common.clone(), &fields);
        let Some(KeyEffect::Request(BrokerRequest::AlertAction(action, label, record))) =
            press(&mut app, keys)
        else {
            panic!("{keys} does nothing");
        };
        assert_eq!(
            serde_json::from_str::<Value>(&record).expect("json"),
            expected
        );

        app.on_response(BrokerResponse::ActionStored(action, label));
        let shown = screen(&mut app, 80, 24);
        assert!(
            shown[23].contains("memory-high of web/db memory"),
            "{shown:?}"
        );
    }
}

#[test]
fn the_cluster_page_works_without_http() {
    let members = |end: u64, at_ms: u64| {
        let brokers = [(1, "alive"), (2, "dead")].map(|(id, state)| BrokerInfo {
            id: BrokerId(id),
            address: format!("b{id}:7000"),
            state: state.to_owned(),
        });
        let partition = PartitionInfo {
            id: PartitionId(0),
            leader: Some(BrokerId(1)),
            start: Offset(100),
            end: Offset(end),
        };
        let info = ClusterInfo {
            brokers: brokers.to_vec(),
            partitions: vec![partition],
        };
        BrokerResponse::Cluster(Box::new(ClusterSnapshot {
            info,
            view: None,
            at_ms,
        }))
    };

    let mut app = sample_app();
    assert!(matches!(
        press(&mut app, "3"),
        Some(KeyEffect::Request(BrokerRequest::Cluster))
    ));

    app.on_response(members(1_000, NOW_MS));
    app.on_response(members(1_900, NOW_MS + 2_000));
    assert_screen(&mut app, include_str!("tests/cluster.txt"));
}

fn queue(name: &str, [waiting, delayed, in_flight, done]: [u64; 4]) -> Value {
    let unfinished = waiting + delayed + in_flight;
    json!({ "name": name, "partition": 0, "settings": {}, "created_ms": 0, "changed_ms": 0, "bytes": 0,
            "oldest_ms": (unfinished > 0).then_some(NOW_MS - 245_000),
            "counts": { "sent": unfinished + done, "ready": waiting, "delayed": delayed, "in_flight": in_flight,
                        "moving": 0, "done": done, "dead_lettered": 0 } })
}

fn show_queues(app: &mut App, queues: &[Value], reports: &[Value]) {
    let queues = QueuesSnapshot::new(
        &json!({ "queues": queues }),
        Some(&json!({ "records": reports })),
    );
    app.on_response(BrokerResponse::Queues(queues.expect("queues")));
}

#[test]
fn queues_are_shown_with_their_workers() {
    let report = |names: &str, breaker: &str, reason: Option<&str>, exited: bool| {
        let payload = json!({ "ts": 0, "breaker": breaker, "jobs": 4, "running": 2, "done": 917,
                              "failed": reason.map_or(0, |_| 5), "reason": reason, "ended": exited });
        json!({ "topic": format!("workers/{names}"), "payload": payload })
    };
    let mut app = sample_app();
    assert!(matches!(
        press(&mut app, "4"),
        Some(KeyEffect::Request(BrokerRequest::Queues))
    ));

    show_queues(&mut app, &[], &[]);
    assert!(
        screen(&mut app, 80, 24)
            .join("\n")
            .contains("aklight queue send")
    );

    let queues = [
        queue("jobs", [1200, 3, 4, 1834]),
        queue("jobs.dead", [2, 0, 0, 0]),
        queue("mails-to-customers-in-europe", [0, 0, 0, 12_345_678]),
    ];
    let reports = [
        report("jobs/web", "closed", None, false),
        report("jobs/web-2", "open", Some("no disk\u{1b}[2J"), false),
        report("jobs/gone", "closed", None, true),
        report("jobs/odd", "ajar", None, false),
    ];
    show_queues(&mut app, &queues, &reports);
    assert_screen(&mut app, include_str!("tests/queues.txt"));
    assert!(matches!(
        app.tick(NOW_MS + 2_000),
        Some(BrokerRequest::Queues)
    ));
}

#[test]
fn a_metric_is_searched_and_gets_a_rule() {
    let mut app = sample_app();
    press(&mut app, "6/town q");
    let Some(KeyEffect::Request(BrokerRequest::Metrics(query))) = press(&mut app, "⏎") else {
        panic!("no request")
    };
    assert!(query.path().ends_with("&search=town%20q"));

    let series = json!({ "metric": "wait_seconds", "value": 0.0123, "labels": { "town": "Ipoh" } });
    let records = json!([{ "topic": "metrics/shop/orders", "payload": 12345 },
                         { "topic": "metrics/series/a/b/wait_seconds/0123456789abcdef", "payload": series }]);
    let listing = MetricList::new(&json!({ "records": records, "omitted": 3 }));
    app.on_response(BrokerResponse::Metrics(query.search, listing));

    let late = MetricList::new(&json!({}));
    app.on_response(BrokerResponse::Metrics(
        "an earlier search".to_owned(),
        late,
    ));

    let parts = [
        "Metrics 2 of 5 town q",
        "shop/orders    12.3k",
        "wait_seconds  0.0123  town=Ipoh",
    ];
    assert_shows(&mut app, 80, &parts);
    assert!(press(&mut app, "↓ax⏎").is_none() && app.status_message.is_some());

    let Some(KeyEffect::Request(BrokerRequest::AlertAction(_, _, record))) =
        press(&mut app, "a.5⏎")
    else {
        panic!("no rule")
    };
    let record: Value = serde_json::from_str(&record).expect("JSON");
    let rule = json!([
        record["action"],
        record["rule"],
        record["match"],
        record["fire"]
    ]);
    assert_eq!(
        rule,
        json!([
            "add_rule",
            "wait_seconds-012345-above",
            records[1]["topic"],
            "> 0.5"
        ])
    );
}

#[test]
fn jobs_are_shown_with_their_server_or_without_one() {
    let job = json!({ "id": "a", "work": { "kind": "sql", "sql": "", "verify": false }, "into": "client",
                      "format": "csv", "ends": [], "dir": "/" });
    let status = json!({ "ts": 0, "job": job, "command_offset": 0, "is_retrying": false, "state": "running", "runs": 7,
                         "rows": 1200, "result_ts": NOW_MS - 5_000, "output": [], "dead": 2, "retries": 3,
                         "stages": [{ "tasks": 4, "done": 4 }, { "tasks": 2, "done": 1 }],
                         "error": "no disk\u{1b}[2J" });
    let statuses = [
        message("jobs/status/words", &status),
        message("jobs/status/odd", &json!(1)),
    ];
    let worker =
        json!({ "name": "w1", "slots": 4, "busy": 1, "done": 90, "failed": 5, "score": 87 });
    let lease = json!({ "ts": NOW_MS, "valid_ms": 10_000, "server": "s1", "instance": "", "queries": 1,
                        "workers": [worker] });
    let leases = [message("jobs/server", &lease)];
    let mut app = sample_app();
    assert!(matches!(
        press(&mut app, "5"),
        Some(KeyEffect::Request(BrokerRequest::Jobs))
    ));

    let mut shows = |jobs, texts: &[&str]| {
        app.on_response(BrokerResponse::Jobs(jobs));
        let shown = screen(&mut app, 80, 24).join(" ");
        let shown = shown.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(texts.iter().all(|text| shown.contains(text)), "{shown}");
        assert!(!shown.contains('\u{1b}'), "{shown}");
    };
    shows(
        JobsSnapshot::new(&[], Some(&[]), NOW_MS),
        &["aklight job run"],
    );

    let row = "words ● running 5/6 7 1200 3 2 5s ago";
    let parts = [
        "Jobs 1",
        row,
        "words: no disk",
        "aklight job dead-letters words",
        "w1 87 1/4 90 5",
    ];
    shows(JobsSnapshot::new(&statuses, Some(&leases), NOW_MS), &parts);
    shows(
        JobsSnapshot::new(&statuses, Some(&leases), NOW_MS + 15_000),
        &["● no server", "No server running"],
    );
    shows(
        JobsSnapshot::new(&statuses, None, NOW_MS),
        &[row, "read jobs/server"],
    );
}

#[test]
fn many_queues_can_be_scrolled() {
    let mut app = sample_app();
    press(&mut app, "4");
    let queues: Vec<_> = (0..50).map(|n| queue(&format!("q{n}"), [0; 4])).collect();
    show_queues(&mut app, &queues, &[]);
    let mut shows = |keys, name| {
        press(&mut app, keys);
        screen(&mut app, 80, 24)
            .iter()
            .any(|line| line.starts_with(name))
    };
    assert!(!shows("", "q49 ") && shows("G", "q49 ") && shows("g", "q0 "));
}

#[test]
fn the_list_is_sorted_by_any_column_both_ways() {
    let mut app = sample_app();
    let expected = [
        ("", "api db batch"),
        ("r", "batch db api"),
        ("n", "api batch db"),
        ("n", "db batch api"),
        ("m", "db api batch"),
        ("s", "api db batch"),
        ("nsS", "api batch db"),
        ("s", "batch api db"),
    ];
    for (keys, expected_names) in expected {
        press(&mut app, keys);
        assert_eq!(
            names(&app).join(" "),
            expected_names,
            "{keys}: {:?}",
            app.sort
        );
    }
}

#[test]
fn the_list_is_filtered_by_a_part_of_a_name_or_by_a_pattern() {
    let mut app = sample_app();
    let expected = [
        ("/DB", "db"),
        ("⎋/ba", "batch"),
        ("⎋", "api db batch"),
        ("/oom-kill⏎", "batch"),
        ("⎋", "api db batch"),
        ("/api:1⏎⎋/web/d", "db"),
        ("⎋/metrics/docker/+/db/#", "db"),
        ("⎋/+/api/+", ""),
        ("⎋/+/api", "api"),
        ("⎋/metrics/docker/+/+/pids", "api db batch"),
        ("⎋/db+", "api db batch"),
    ];
    for (keys, expected_names) in expected {
        press(&mut app, keys);
        assert_eq!(names(&app).join(" "), expected_names, "{keys}");
    }
    let shown = screen(&mut app, 80, 24);
    assert!(shown[23].contains("stand for whole levels"), "{shown:?}");
}

#[test]
fn the_selection_survives_resorting() {
    let mut app = sample_app();
    press(&mut app, "↓");
    assert_eq!(
        app.selected.as_ref().map(|key| key.container.as_str()),
        Some("db")
    );

    press(&mut app, "r⏎");
    assert_eq!(
        app.detail
            .as_ref()
            .map(|detail| detail.key.container.as_str()),
        Some("db")
    );
}

#[test]
fn a_late_sample_does_not_change_the_current_value() {
    let mut app = sample_app();
    let late = json!({ "value": 400, "cpus": 4, "late": true });
    app.on_event(ConsumerEvent::Message(record(
        "metrics/docker/web/db/cpu",
        90,
        &late,
    )));

    let rows = app.rows();
    let db = rows.iter().find(|row| row.name == "db").expect("there");
    assert_eq!(
        db.container.usage.cpu.get().map(|cpu| cpu.percent),
        Some(12.5)
    );
    assert_eq!(
        db.container.usage.cpu_series.iter().next(),
        Some((NOW_MS - 90_000, 400.0))
    );
}

#[test]
fn late_samples_do_not_resurrect_a_removed_container() {
    let mut app = sample_app();
    let tombstone = record("info/docker/web/db", 0, &json!({ "value": 0 }));
    app.on_event(ConsumerEvent::Message(tombstone));
    assert_eq!(names(&app), ["api", "batch"]);

    let late_sample = record("metrics/docker/web/db/cpu", 1, &json!({ "value": 5 }));
    app.on_event(ConsumerEvent::Message(late_sample));
    assert_eq!(names(&app), ["api", "batch"]);
    app.now_ms += 5_000;
    let again = json!({ "ts": NOW_MS + 5_000, "value": 1, "image": "db:2" });
    app.on_event(ConsumerEvent::Message(message(
        "info/docker/web/db",
        &again,
    )));
    assert_eq!(names(&app), ["api", "db", "batch"]);
}

#[test]
fn stale_containers_turn_grey_and_are_later_hidden() {
    let mut app = sample_app();
    app.tick(NOW_MS + 20_000);
    assert_shows(&mut app, 80, &["○ stale 21s"]);
    let sample = json!({ "ts": NOW_MS - 7_200_000, "value": 1, "state": "running" });
    // This sample's timestamp is two hours old, because the clock of its host is behind. The app must
    // still treat the sample as current, because it arrives now.
    app.on_event(ConsumerEvent::Message(message(
        "metrics/docker/web/db/state",
        &sample,
    )));
    assert_shows(&mut app, 80, &["● running"]);
    app.tick(NOW_MS + 3_610_000);
    assert_eq!(names(&app), ["db"]);
}

#[test]
fn names_cannot_break_the_layout_or_inject_escapes() {
    let mut app = app();
    let names = [
        "a".repeat(120),
        "数据库数据库数据库数据库数据库".to_owned(),
        "x%1B[2J%2Fy".to_owned(),
    ];
    let messages = names
        .iter()
        .flat_map(|name| running(name, 10.0, 1 << 20))
        .collect();
    store(&mut app, messages);

    let shown = screen(&mut app, 80, 24);
    for (line, name) in shown[3..].iter().zip(["aaaaa", "x\\u{1b}[2J/y", "数据库"]) {
        let width = ratatui::text::Span::raw(line.as_str()).width();
        assert!(line.contains(name) && width <= 80, "{line}");
        assert!(
            line.contains("● healthy") && line.contains("10.0"),
            "{line}"
        );
    }
}

#[test]
fn an_empty_list_shows_how_to_get_started() {
    let mut app = app();
    assert_shows(&mut app, 80, &["Reading stored records"]);
    let next = app.on_response(BrokerResponse::Stored(Vec::new()));
    assert!(matches!(next, Some(BrokerRequest::RecentCpu)));
    assert_shows(&mut app, 80, &["aklight producer", "aklight up"]);
    let mut app = sample_app();
    press(&mut app, "/nobody");
    assert_shows(&mut app, 80, &["0 of 3", "esc shows all"]);
}

#[test]
fn a_failed_request_is_retried() {
    let mut app = app();
    for _ in 0..2 {
        assert!(matches!(
            app.tick(NOW_MS),
            Some(BrokerRequest::LatestRecords)
        ));
        assert!(app.tick(NOW_MS).is_none(), "requested only once");
        let error = "no broker responds".to_owned();
        app.on_response(BrokerResponse::Failed(BrokerRequest::LatestRecords, error));
    }
    let shown = screen(&mut app, 80, 24);
    assert!(shown[23].contains("no broker responds"), "{shown:?}");
}

#[test]
fn disconnects_and_reconnects_are_shown() {
    let mut app = sample_app();
    app.on_event(ConsumerEvent::Disconnected {
        reason: DisconnectReason::Other("connection refused".to_owned()),
        retry_in: Duration::from_millis(2_300),
    });

    let shown = screen(&mut app, 100, 24);
    assert!(
        shown[0].contains("○ lost, trying again in 3s: connection refused"),
        "{}",
        shown[0]
    );

    let connected = ConsumerEvent::Connected {
        broker: "b2:7000".to_owned(),
        positions: Vec::new(),
    };
    app.on_event(connected);

    let shown = screen(&mut app, 100, 24);
    assert!(shown[0].contains("● b2:7000") && shown[23].contains("connected to b2:7000 again"));
    app.tick(NOW_MS + 7_000);
    let shown = screen(&mut app, 100, 24);
    assert!(shown[23].contains("q quit"), "{}", shown[23]);
}

#[test]
fn a_small_terminal_shows_what_fits() {
    for (columns, lines) in [(80, 23), (60, 12)] {
        let shown = screen(&mut sample_app(), columns, lines).join("\n");
        assert!(shown.contains("batch") && shown.contains("CPU"), "{shown}");
    }
}

#[test]
fn pages_do_not_panic_at_various_sizes() {
    let mut app = sample_app();
    for keys in [
        "",
        "?",
        "x⏎",
        "t",
        "⎋2",
        "3",
        "4",
        "5",
        "6",
        "1/long filter⏎",
    ] {
        press(&mut app, keys);
        for columns in [0, 1, 2, 5, 11, 20, 40, 79, 80, 119, 400] {
            for lines in [0, 1, 2, 3, 4, 7, 12, 23, 24, 60] {
                screen(&mut app, columns, lines);
            }
        }
    }
}

#[test]
fn ctrl_c_exits_with_130_and_q_with_0_except_while_typing() {
    let mut app = sample_app();
    press(&mut app, "/");
    assert!(press(&mut app, "q").is_none());
    assert_eq!(app.filter.text(), "q");
    assert!(matches!(control(&mut app, 'c'), Some(KeyEffect::Exit(130))));
    press(&mut app, "⎋");
    assert!(matches!(press(&mut app, "q"), Some(KeyEffect::Exit(0))));
    assert!(matches!(control(&mut app, 'z'), Some(KeyEffect::Suspend)));
}

#[test]
fn the_model_size_is_bounded() {
    let mut app = app();
    for n in 0..5_000 {
        let sample = record(&format!("metrics/docker/web/c{n}/cpu"), 1, &json!({}));
        app.on_event(ConsumerEvent::Message(sample));
    }

    for n in 0..1_100 {
        let topic = format!("alerts/r{n}/metrics/docker/web/db/cpu");
        app.on_event(ConsumerEvent::Message(record(
            &topic,
            1,
            &json!({ "state": "firing" }),
        )));
    }

    for n in 0..600 {
        let sample = record(&format!("metrics/docker/h{n}/cpu"), 1, &json!({}));
        app.on_event(ConsumerEvent::Message(sample));
    }
    let model = &app.model;
    let retained = [
        model.containers.len(),
        model.alerts.len(),
        model.hosts.len(),
    ];
    assert!(
        retained[0] <= 4000 && retained[1] <= 1000 && retained[2] <= 512,
        "{retained:?}"
    );
    assert_shows(&mut app, 120, &["some are omitted"]);
}

#[test]
fn running_containers_are_listed_despite_churn() {
    let mut app = app();
    let state = |name: &str, seconds_ago| {
        record(
            &format!("metrics/docker/web/{name}/cpu"),
            seconds_ago,
            &json!({ "cpus": 4 }),
        )
    };
    let removed = |name: &str| {
        record(
            &format!("info/docker/web/{name}"),
            90,
            &json!({ "value": 0 }),
        )
    };

    // The test stores the records in the order in which `requests::latest_records` returns them: first the `info`
    // records, sorted by name, and then the samples, sorted by name.
    let jobs: Vec<String> = (0..9000).map(|n| format!("job-{n}")).collect();
    let mut stored: Vec<Message> = jobs.iter().map(|name| removed(name)).collect();
    stored.extend(jobs.iter().map(|name| state(name, 100)));

    // The `lost-` containers have old samples but were never reported as removed, as happens when a producer stops
    // while they run. They must not crowd the running container `web` out of the list.
    stored.extend((0..9000).map(|n| state(&format!("lost-{n}"), 600)));
    stored.extend(running("web", 1.0, 1));
    store(&mut app, stored);
    assert!(
        names(&app).contains(&"web".to_owned()),
        "{} others",
        names(&app).len()
    );
    assert!(!names(&app).iter().any(|name| name.starts_with("job-")));
    assert!(app.model.omitted > 0, "omitted containers are counted");
    assert!(
        app.model
            .containers
            .values()
            .any(|container| container.info().is_some())
    );
}

#[test]
fn exited_containers_do_not_evict_running_ones() {
    let mut app = app();
    store(&mut app, running("web", 1.0, 2));
    let exited = json!({ "value": 0, "state": "exited" });
    let records =
        (0..9000).map(|n| record(&format!("metrics/docker/web/job-{n}/state"), 1, &exited));
    store(&mut app, records.collect());
    assert!(
        names(&app).contains(&"web".to_owned()),
        "{} others",
        names(&app).len()
    );
}

#[test]
fn long_names_stay_distinguishable_at_any_width() {
    let mut app = app();
    let name = |n| format!("a-project-with-a-long-name-and-a-service-with-a-longer-one-{n}");
    store(
        &mut app,
        [running(&name(1), 1.0, 1), running(&name(2), 2.0, 1)].concat(),
    );

    let host = |n| format!("metrics/docker/a-machine-in-a-rack-of-a-data-center-{n}/cpu");
    store(
        &mut app,
        [1, 2]
            .map(|n| record(&host(n), 1, &json!({ "cpus": 4 })))
            .to_vec(),
    );

    for columns in [80, 100, 120, 200] {
        let lines = screen(&mut app, columns, 24);
        let ends = |end| lines.iter().any(|line| line.contains(end));
        assert!(ends("-1 ") && ends("-2 "), "{}", lines.join("\n"));
        // Only the line of a host contains "% of 4", where 4 is the host's number of processors.
        let of_host = |end| {
            lines
                .iter()
                .any(|line| line.contains(end) && line.contains("% of 4"))
        };
        assert!(of_host("-1 ") && of_host("-2 "), "{}", lines.join("\n"));
    }
}
