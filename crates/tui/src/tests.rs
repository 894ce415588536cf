//! Tests of `aklight top`. The input is the responses of a broker. The output is the text on a terminal of 80 columns.

use std::assert_matches;

use aklight_client::{BrokerInfo, ClusterInfo, Message, PartitionInfo};
use aklight_common::queue::QueueView;
use aklight_common::{BrokerId, Offset, PartitionId, Topic};
use aklight_protocol::api::{
    ContainerOrder, EntityList, History, LatestRecords, MonitoredEntity, Overview, RecordView,
    StatusLevel,
};
use aklight_protocol::monitoring::AlertState;
use bytes::Bytes;
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use serde_json::{Value, json};

use super::app::{App, KeyEffect};
use super::detail::ContainerCharts;
use super::draw::{Theme, draw};
use super::metrics::{MetricList, NewRule};
use super::once::{AlertAccess, empty_list_hint, row_json};
use super::record::ContainerKey;
use super::requests::{
    AlertList, AlertScope, AlertSelection, BrokerRequest, BrokerResponse, alert_selections,
};
use super::rows::{self, RowFilter};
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

/// Returns a record that was measured and received `seconds_ago` seconds before `NOW_MS`.
fn record(topic: &str, seconds_ago: u64, fields: &Value) -> RecordView {
    let time = NOW_MS - seconds_ago * 1000;
    RecordView {
        topic: topic.to_owned(),
        time,
        payload: with_fields(json!({ "ts": time, "value": 1, "unit": "x" }), fields),
        other: serde_json::Map::new(),
    }
}

fn records(records: Vec<RecordView>) -> LatestRecords {
    LatestRecords {
        now: NOW_MS,
        omitted: 0,
        records,
    }
}

fn with_fields(mut object: Value, fields: &Value) -> Value {
    for (name, value) in fields.as_object().expect("fields") {
        object[name] = value.clone();
    }
    object
}

fn app() -> App {
    App::new(RowFilter::default(), "ada@laptop".to_owned(), NOW_MS)
}

/// Returns a host or a container whose samples are one second old.
fn entity(host: &str, container: &str, state: &str, metrics: &Value) -> MonitoredEntity {
    let last_seen = NOW_MS - 1000;
    let mut entity = MonitoredEntity {
        host: host.to_owned(),
        container: container.to_owned(),
        state: state.to_owned(),
        last_seen,
        ..MonitoredEntity::default()
    };
    for (metric, fields) in metrics.as_object().expect("metrics") {
        let defaults = json!({ "ts": last_seen, "time": last_seen, "value": 1 });
        entity
            .metrics
            .insert(metric.clone(), with_fields(defaults, fields));
    }
    entity
}

fn overview(entities: Vec<MonitoredEntity>) -> Box<Overview> {
    let list = |items: Vec<MonitoredEntity>| EntityList {
        total: items.len(),
        levels: Default::default(),
        items,
    };
    let (hosts, containers): (Vec<_>, Vec<_>) = entities
        .into_iter()
        .partition(|entity| entity.container.is_empty());
    let count = |level: StatusLevel| {
        containers
            .iter()
            .filter(|container| container.state_level == level)
            .count()
    };
    let running = count(StatusLevel::Ok);
    let unhealthy = count(StatusLevel::Critical);
    Box::new(Overview {
        now: NOW_MS,
        running,
        unhealthy,
        hosts: list(hosts),
        containers: list(containers),
    })
}

fn show_overview(app: &mut App, overview: Box<Overview>) {
    app.on_response(BrokerResponse::Overview("b1:7000".to_owned(), overview));
}

fn show(app: &mut App, entities: Vec<MonitoredEntity>) {
    show_overview(app, overview(entities));
}

fn show_alerts(app: &mut App, alerts: Vec<RecordView>, consumer: RecordView) {
    let alerts = Some(AlertList {
        records: alerts,
        omitted: 0,
    });
    let consumers = Some(records(vec![consumer]));
    app.on_response(BrokerResponse::Alerts { alerts, consumers });
}

/// Returns the history of one field of a topic. Each point has its age in seconds and its peak.
fn line(topic: &str, field: &str, points: &[(u64, f64)]) -> Value {
    let points: Vec<Value> = points
        .iter()
        .map(|(seconds_ago, peak)| json!([NOW_MS - seconds_ago * 1000, 0, 0, peak]))
        .collect();
    json!({ "topic": topic, "field": field, "unit": null, "points": points })
}

fn history(step_ms: u64, lines: &[Value]) -> History {
    let history =
        json!({ "now": NOW_MS, "from": 0, "to": NOW_MS, "step": step_ms, "series": lines });
    serde_json::from_value(history).expect("a history")
}

/// Returns the requests that are due `after_ms` after `NOW_MS`.
fn due(app: &mut App, after_ms: u64) -> Vec<BrokerRequest> {
    app.tick(NOW_MS + after_ms, &[])
}

fn running(name: &str, cpu: f64, bytes: u64) -> MonitoredEntity {
    let metrics = json!({
        "info": { "id": "0123456789ab", "image": format!("{name}:1"), "source": "cgroup v2",
                  "started": NOW_MS - 11_100_000, "limit_cpus": 0.5, "limit_bytes": 268_435_456 },
        "cpu": { "value": cpu, "cpus": 4, "limit_cpus": 0.5 },
        "memory": { "value": bytes as f64 / 2_684_354.56, "bytes": bytes, "limit_bytes": 268_435_456 },
        "network": { "rx_bytes_s": 2048, "tx_bytes_s": 1e6 },
        "disk": { "read_bytes_s": 0, "written_bytes_s": 512 },
        "pids": { "value": 7, "limit": 100 },
        "restarts": { "value": 0 },
        "state": { "state": "running", "health": "healthy" },
    });
    entity("web", name, "healthy", &metrics)
}

/// Returns a container that does not run. `state` and `state_level` are what the broker has derived.
fn stopped(name: &str, state: &str, state_level: StatusLevel) -> MonitoredEntity {
    let metrics = json!({
        "state": { "value": 0, "state": "exited", "health": "none", "exit_code": 137 },
        "restarts": { "value": 3 },
    });
    MonitoredEntity {
        state_level,
        ..entity("web", name, state, &metrics)
    }
}

fn host() -> MonitoredEntity {
    let metrics = json!({
        "cpu": { "value": 130, "cpus": 4 },
        "memory": { "value": 25, "bytes": 4_294_967_296_u64, "limit_bytes": 17_179_869_184_u64 },
        "network": { "rx_bytes_s": 5e6, "tx_bytes_s": 1e3 },
        "disk": { "fs_used_percent": 61.5 },
        "cost": { "value": 0.4, "bytes": 14_680_064 },
    });
    entity("web", "", "up", &metrics)
}

fn alert(state: &str, fields: &Value) -> RecordView {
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
    let firing = alert("firing", &json!({}));
    let mut db = running("db", 12.5, 255 << 20);
    db.alerts.push(firing.payload.clone());
    let api = running("api", 49.9, 100 << 20);
    let batch = stopped("batch", "OOM-killed", StatusLevel::Critical);
    show(&mut app, vec![host(), db, api, batch]);
    show_alerts(&mut app, vec![firing], consumer("working", &[]));
    app
}

/// Returns the record in which a consumer describes itself.
fn consumer(state: &str, silences: &[Value]) -> RecordView {
    let status = json!({ "state": state, "hosts": 1, "containers": 3, "rules": 12,
                       "channels": ["console", "webhook"], "silences": silences });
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
        .draw(|frame| draw(app, Theme::MONOCHROME, frame))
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
fn the_state_and_its_level_are_those_of_the_broker() {
    let mut app = app();
    let containers = vec![
        stopped("a", "restarting", StatusLevel::Warning),
        stopped("b", "exited", StatusLevel::Critical),
        stopped("c", "odd\u{1b}", StatusLevel::Off),
    ];
    show(&mut app, containers);
    let listed = app.rows();
    let states: Vec<_> = listed
        .iter()
        .map(|row| (row.status.as_str(), row.level))
        .collect();
    assert_eq!(
        states,
        [
            ("restarting", rows::StatusLevel::Warn),
            ("exited 137", rows::StatusLevel::Bad),
            ("odd\\u{1b}", rows::StatusLevel::Neutral),
        ]
    );
}

#[test]
fn the_clock_skew_of_a_host_is_shown() {
    let mut app = app();
    let with_cpu = |name: &str, ts_ms: u64, late: bool| {
        let cpu = json!({ "ts": ts_ms, "time": NOW_MS, "value": 42, "cpus": 4, "late": late });
        entity(name, "", "up", &json!({ "cpu": cpu }))
    };
    let hosts = vec![
        with_cpu("slow", NOW_MS - 180_400, false),
        with_cpu("fast", NOW_MS + 7_199_600, false),
        with_cpu("odd", u64::MAX, false),
        // A late sample has an old timestamp although the clock of its host is right.
        with_cpu("web", NOW_MS - 600_000, true),
    ];
    show(&mut app, hosts);

    assert_shows(&mut app, 140, &["clock 3m slow", "clock 2h00m fast"]);
    let usage = &app.model.hosts["web"].usage;
    assert_eq!(usage.clock_lag_ms, 0);
    assert_eq!(
        usage.cpu_series.iter().next(),
        Some((NOW_MS - 600_000, 42.0))
    );
}

#[test]
fn the_model_size_is_bounded() {
    let mut app = app();
    let BrokerRequest::Overview(options) = due(&mut app, 0).remove(0) else {
        panic!("no request")
    };
    assert!(
        options.hosts <= 512 && options.containers <= 4000,
        "{options:?}"
    );

    // Each response replaces the previous one, so the limits of the request also bound the model.
    for name in ["a", "b", "c"] {
        let host = entity(name, "", "up", &json!({ "cpu": { "cpus": 4 } }));
        show(&mut app, vec![host, running(name, 1.0, 1)]);
        let mut firing = alert("firing", &json!({ "rule": name }));
        firing.topic = format!("alerts/{name}/metrics/docker/web/db/memory");
        show_alerts(&mut app, vec![firing], consumer("working", &[]));
    }

    assert_eq!(app.model.hosts.len(), 1);
    assert_eq!(app.model.containers.len(), 1);
    assert_eq!(app.model.alerts.len(), 1);
}

#[test]
fn the_local_clock_may_be_skewed() {
    let local_ms = NOW_MS + 3_600_000;
    let mut app = App::new(RowFilter::default(), String::new(), local_ms);
    show(&mut app, vec![running("db", 1.0, 1)]);
    app.tick(local_ms + 2_000, &[]);
    assert_eq!(app.rows()[0].uptime_ms, Some(11_102_000));
}

#[test]
fn a_host_shows_the_fullest_of_its_disks() {
    let mut app = sample_app();
    assert_shows(&mut app, 140, &["DISK 62%"]);
    assert_shows(&mut app, 160, &["agent usage 0.4%"]);

    // A file system without recent samples is no longer mounted.
    for (age_ms, expected) in [(1_000, "/data 99%"), (600_000, "DISK 62%")] {
        let mut host = host();
        let full = json!({ "time": NOW_MS - age_ms, "fs_used_percent": 99, "mount": "/data" });
        host.metrics.insert("disk/fs/%2Fdata".to_owned(), full);
        show(&mut app, vec![host]);
        assert_shows(&mut app, 140, &[expected]);
    }
}

#[test]
fn hosts_that_are_down_are_listed_first() {
    let mut app = app();
    let mut hosts: Vec<_> = (1..=5)
        .map(|number| entity(&format!("host{number}"), "", "up", &json!({})))
        .collect();
    hosts.push(entity("host6", "", "down", &json!({})));
    show(&mut app, hosts);

    let shown = screen(&mut app, 80, 24);
    assert!(shown[1].starts_with("○ host6"), "{shown:?}");
    assert!(shown[4].contains("and 3 more"), "{shown:?}");
}

#[test]
fn a_sparkline_combines_the_history_with_each_overview() {
    let mut app = sample_app();
    let cpu = line("metrics/docker/web/db/cpu", "value", &[(30, 400.0)]);
    app.on_response(BrokerResponse::RecentCpu(history(2_000, &[cpu])));
    let mut db = running("db", 20.0, 1);
    db.metrics["cpu"]["time"] = json!(NOW_MS);
    show(&mut app, vec![db]);

    let usage = &app.model.containers[&ContainerKey::new("web", "db")].usage;
    assert_eq!(usage.cpu.map(|cpu| cpu.percent), Some(20.0));
    assert_eq!(
        usage.cpu_series.iter().collect::<Vec<_>>(),
        [
            (NOW_MS - 30_000, 400.0),
            (NOW_MS - 1_000, 12.5),
            (NOW_MS, 20.0)
        ]
    );
}

/// Responds to the request for charts that is due.
fn show_charts(app: &mut App, history: &History) {
    for request in due(app, 0) {
        if let BrokerRequest::ContainerCharts { key, range, .. } = request {
            let charts = ContainerCharts::new(history, NOW_MS - range.ms);
            return app.on_response(BrokerResponse::ContainerCharts(key, range, charts));
        }
    }
    panic!("no request");
}

#[test]
fn a_container_is_shown_with_its_charts_and_its_last_minute() {
    let mut app = sample_app();
    press(&mut app, "n↓↓⏎");
    let key = ContainerKey::new("web", "db");
    let mut cpu = vec![(1, 12.5), (2, 6.25)];
    cpu.extend((1..=60_u64).map(|step| (step * 4, if step > 30 { 40.0 } else { 10.0 })));
    let memory_percent = f64::from(255_u32 << 20) / 2_684_354.56;
    let lines = [
        line(&key.topic("cpu"), "value", &cpu),
        line(&key.topic("memory"), "value", &[(1, memory_percent)]),
        line(&key.topic("network"), "rx_bytes_s", &[(1, 2048.0)]),
        line(&key.topic("network"), "tx_bytes_s", &[(1, 1e6)]),
        line(&key.topic("disk"), "read_bytes_s", &[(1, 0.0)]),
        line(&key.topic("disk"), "written_bytes_s", &[(1, 512.0)]),
    ];
    show_charts(&mut app, &history(1_000, &lines));

    let ramp: Vec<u64> = (0..60).map(|n| n * 100 / 60).collect();
    let die_event = json!({ "event": "die", "exit_code": 137, "oom_killed": true, "failed": 1,
                       "last_cpu": vec![10; 60], "last_memory": ramp });
    let events = records(vec![
        record("events/docker/web/db", 190, &json!({ "event": "start" })),
        record("events/docker/web/db", 200, &die_event),
    ]);
    // Consecutive responses overlap.
    for _ in 0..2 {
        app.on_response(BrokerResponse::ContainerEvents(key.clone(), events.clone()));
    }
    assert_screen(&mut app, include_str!("tests/container.txt"));

    // Only the first request reads the events of a whole day.
    assert_matches!(
        due(&mut app, 2_000)[..],
        [
            BrokerRequest::Container(_),
            BrokerRequest::ContainerEvents {
                from_ms: Some(_),
                ..
            },
            BrokerRequest::ContainerCharts { .. }
        ]
    );
}

#[test]
fn an_unknown_number_of_cpus_is_not_shown() {
    let mut app = app();
    let metrics = json!({ "cpu": { "value": 12.5 } });
    let host = entity("web", "", "up", &metrics);
    let container = entity("web", "db", "running", &metrics);
    show(&mut app, vec![host, container]);
    let host_line = screen(&mut app, 80, 24).remove(1);
    assert!(
        host_line.contains("12.5%") && !host_line.contains(" of "),
        "{host_line}"
    );

    press(&mut app, "⏎");
    let shown = screen(&mut app, 80, 24).join("\n");
    assert!(
        shown.contains("CPU 12.5%") && !shown.contains("CPUs"),
        "{shown}"
    );
}

#[test]
fn longer_charts_show_the_peak_of_each_step() {
    let mut app = sample_app();
    press(&mut app, "n↓↓⏎t");
    let points: Vec<_> = (1..60_u64)
        .map(|minute| (minute * 60, minute as f64))
        .collect();
    let cpu = line("metrics/docker/web/db/cpu", "value", &points);
    show_charts(&mut app, &history(60_000, &[cpu]));
    assert_shows(&mut app, 80, &["-1h", "60%"]);

    press(&mut app, "T");
    let shown = screen(&mut app, 80, 24).join("\n");
    assert!(shown.contains("-5m") && !shown.contains("60%"), "{shown}");
}

#[test]
fn alerts_show_acknowledgements_and_silences() {
    let mut app = sample_app();
    let resolved = json!({ "state": "ok", "rule": "stopped", "severity": "warning", "text": "it is running again" });
    let resolved = record(
        "alerts/stopped/metrics/docker/web/batch/state",
        600,
        &resolved,
    );
    let alerts = vec![resolved, alert("firing", &json!({}))];
    show_alerts(&mut app, alerts, consumer("working", &[]));
    press(&mut app, "2");
    assert_screen(&mut app, include_str!("tests/alerts.txt"));

    let acknowledged = alert("firing", &json!({ "acknowledged_by": "bob@laptop" }));
    show_alerts(&mut app, vec![acknowledged], consumer("working", &[]));
    assert_shows(&mut app, 80, &["● acked", "acknowledged by bob@laptop"]);

    let silenced = alert("firing", &json!({ "silenced_until": NOW_MS + 1_800_000 }));
    show_alerts(&mut app, vec![silenced], consumer("working", &[]));
    assert_shows(&mut app, 80, &["● silenced", "silenced for 30m"]);
}

#[test]
fn inactive_alerting_and_silences_are_shown() {
    let mut app = sample_app();
    let silence = json!({ "rule": "+", "match": "metrics/#", "by": "ada", "until": NOW_MS + 60_000,
                       "reason": "deploy" });
    show_alerts(
        &mut app,
        vec![alert("firing", &json!({}))],
        consumer("working", &[silence]),
    );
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

    show_alerts(
        &mut app,
        vec![alert("firing", &json!({}))],
        consumer("ended", &[]),
    );
    assert_shows(&mut app, 140, &["No consumer is running", "c has not run"]);
    press(&mut app, "1");
    assert!(screen(&mut app, 140, 24)[0].contains("alerting is down"));
    assert!(screen(&mut app, 80, 24)[0].contains("alerting is down"));

    show_alerts(
        &mut app,
        vec![alert("firing", &json!({}))],
        consumer("forgotten", &[]),
    );
    assert!(
        !screen(&mut app, 140, 24)
            .join("\n")
            .contains("c has not run")
    );
}

#[test]
fn alerting_is_not_called_down_if_the_consumers_may_not_be_read() {
    let mut app = sample_app();
    app.on_response(BrokerResponse::Alerts {
        alerts: Some(AlertList::default()),
        consumers: None,
    });
    assert!(!screen(&mut app, 140, 24)[0].contains("alerting is down"));
}

#[test]
fn alerts_that_may_not_be_read_are_not_counted() {
    let mut app = app();
    show(&mut app, vec![running("db", 1.0, 1)]);
    app.on_response(BrokerResponse::Alerts {
        alerts: None,
        consumers: None,
    });
    press(&mut app, "2");
    assert_shows(
        &mut app,
        80,
        &["This key may not read alerts.", "Alerts (no access)"],
    );
    assert!(!screen(&mut app, 80, 24).join("\n").contains("0 firing"));

    let rows = app.rows();
    assert!(row_json(&rows[0], AlertAccess::Forbidden)["alerts_firing"].is_null());
    assert_eq!(row_json(&rows[0], AlertAccess::Allowed)["alerts_firing"], 0);
}

#[test]
fn omitted_alerts_are_counted() {
    assert_eq!(
        alert_selections(AlertScope::Unresolved, NOW_MS),
        [AlertState::Pending, AlertState::Firing].map(|state| AlertSelection { state, from_ms: 0 })
    );

    let mut app = sample_app();
    let alerts = Some(AlertList {
        records: vec![alert("firing", &json!({}))],
        omitted: 7,
    });
    app.on_response(BrokerResponse::Alerts {
        alerts,
        consumers: None,
    });
    press(&mut app, "2");
    assert_shows(&mut app, 80, &["▲1 (7 omitted)", "0 pending · 7 omitted"]);
}

#[test]
fn nothing_looks_current_while_the_connection_is_lost() {
    let mut app = sample_app();
    app.on_response(BrokerResponse::Failed(
        BrokerRequest::Counts,
        "refused".to_owned(),
    ));
    assert_shows(&mut app, 100, &["○ stale"]);
    assert!(app.rows().iter().all(|row| row.is_stale));
    press(&mut app, "2");
    assert_shows(&mut app, 100, &["Alerting state unknown"]);
    assert!(
        !screen(&mut app, 100, 24)
            .join("\n")
            .contains("Alerting active")
    );

    show(&mut app, vec![running("db", 1.0, 1)]);
    assert_shows(&mut app, 100, &["Alerting active"]);
    assert!(!app.rows()[0].is_stale);
}

#[test]
fn an_alert_action_produces_a_record() {
    let mut app = sample_app();
    let common = json!({ "ts": NOW_MS, "rule": "memory-high", "by": "ada@laptop",
                         "match": "metrics/docker/web/db/memory" });
    for (keys, fields) in [
        ("2a", json!({ "action": "acknowledge" })),
        (
            "s",
            json!({ "action": "silence", "until": NOW_MS + 3_600_000 }),
        ),
        ("u", json!({ "action": "unsilence" })),
    ] {
        let expected = with_fields(common.clone(), &fields);
        let Some(KeyEffect::Request(BrokerRequest::AlertAction {
            action,
            label,
            record,
        })) = press(&mut app, keys)
        else {
            panic!("{keys} does nothing");
        };
        assert_eq!(json!(record), expected);

        let confirmation = format!("{} {label}", action.confirmation());
        app.on_response(BrokerResponse::Stored(confirmation));
        let shown = screen(&mut app, 80, 24);
        assert!(
            shown[23].contains("memory-high of web/db memory"),
            "{shown:?}"
        );
    }
}

#[test]
fn the_cluster_page_works_without_the_lag_of_replicas() {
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
    press(&mut app, "3");
    assert_matches!(due(&mut app, 0)[0], BrokerRequest::Cluster);

    app.on_response(members(1_000, NOW_MS));
    app.on_response(members(1_900, NOW_MS + 2_000));
    assert_screen(&mut app, include_str!("tests/cluster.txt"));
}

fn queue(name: &str, [waiting, delayed, in_flight, done]: [u64; 4]) -> QueueView {
    let unfinished = waiting + delayed + in_flight;
    let view = json!({ "name": name, "partition": 0, "settings": {}, "created_ms": 0, "changed_ms": 0, "bytes": 0,
            "oldest_ms": (unfinished > 0).then_some(NOW_MS - 245_000),
            "counts": { "sent": unfinished + done, "ready": waiting, "delayed": delayed, "in_flight": in_flight,
                        "moving": 0, "done": done, "dead_lettered": 0 } });
    serde_json::from_value(view).expect("a queue")
}

fn show_queues(app: &mut App, queues: &[QueueView], reports: &[RecordView]) {
    let snapshot = QueuesSnapshot::new(queues.to_vec(), Some(&records(reports.to_vec())));
    app.on_response(BrokerResponse::Queues(snapshot));
}

#[test]
fn queues_are_shown_with_their_workers() {
    let report = |names: &str, breaker: &str, reason: Option<&str>, exited: bool| {
        let payload = json!({ "ts": 0, "breaker": breaker, "jobs": 4, "running": 2, "done": 917,
                              "failed": reason.map_or(0, |_| 5), "reason": reason, "ended": exited });
        RecordView {
            topic: format!("workers/{names}"),
            time: NOW_MS,
            payload,
            other: serde_json::Map::new(),
        }
    };
    let mut app = sample_app();
    press(&mut app, "4");
    assert_matches!(due(&mut app, 0)[0], BrokerRequest::Queues);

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
    assert_matches!(due(&mut app, 2_000)[..], [BrokerRequest::Queues]);
}

#[test]
fn a_metric_is_searched_and_gets_a_rule() {
    let mut app = sample_app();
    press(&mut app, "6/town q⏎");
    let BrokerRequest::Metrics(query) = due(&mut app, 0).remove(0) else {
        panic!("no request")
    };
    assert_eq!(query.search, "town q");

    let series = json!({ "metric": "wait_seconds", "value": 0.0123, "labels": { "town": "Ipoh" } });
    let topic = "metrics/series/a/b/wait_seconds/0123456789abcdef";
    let samples = json!([{ "topic": "metrics/shop/orders", "time": 0, "payload": 12345 },
                         { "topic": topic, "time": 0, "payload": series }]);
    let response = json!({ "now": NOW_MS, "records": samples, "omitted": 3 });
    let response: LatestRecords = serde_json::from_value(response).expect("samples");
    let listing = MetricList::new(&response);
    app.on_response(BrokerResponse::Metrics(query.search, listing));

    let late = MetricList::new(&records(Vec::new()));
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

    let Some(KeyEffect::Request(BrokerRequest::AddRule(rule))) = press(&mut app, "a.5⏎") else {
        panic!("no rule")
    };
    let expected = NewRule {
        name: "wait_seconds-012345-above".to_owned(),
        topic: topic.to_owned(),
        fire: "> 0.5".to_owned(),
    };
    assert_eq!(rule, expected);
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
    press(&mut app, "5");
    assert_matches!(due(&mut app, 0)[0], BrokerRequest::Jobs);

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
fn a_removed_container_leaves_the_list_but_its_details_stay_open() {
    let mut app = sample_app();
    press(&mut app, "↓⏎");
    let key = ContainerKey::new("web", "db");
    app.on_response(BrokerResponse::Container(key, overview(Vec::new())));
    assert_shows(&mut app, 80, &["web/db", "removed"]);
    assert_eq!(names(&app), ["api", "batch"]);

    show(&mut app, vec![running("db", 1.0, 1)]);
    assert_eq!(names(&app), ["db"]);
}

#[test]
fn a_stale_container_shows_the_age_of_its_last_sample() {
    let mut app = app();
    let db = MonitoredEntity {
        state: "stale".to_owned(),
        state_level: StatusLevel::Off,
        last_seen: NOW_MS - 21_000,
        ..running("db", 1.0, 1)
    };
    show(&mut app, vec![db]);
    assert_shows(&mut app, 80, &["○ stale 21s"]);
}

#[test]
fn names_cannot_break_the_layout_or_inject_escapes() {
    let mut app = app();
    let names = [
        "a".repeat(120),
        "数据库数据库数据库数据库数据库".to_owned(),
        "x%1B[2J%2Fy".to_owned(),
    ];
    let containers = names.iter().map(|name| running(name, 10.0, 1 << 20));
    show(&mut app, containers.collect());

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
    assert_shows(&mut app, 80, &["Reading stored messages"]);
    show(&mut app, Vec::new());
    assert_shows(&mut app, 80, &["aklight producer", "aklight up"]);
    let mut app = sample_app();
    press(&mut app, "/nobody");
    assert_shows(&mut app, 80, &["0 of 3", "esc shows all"]);
}

#[test]
fn a_printed_list_without_a_match_names_the_filter() {
    assert!(empty_list_hint(&app()).contains("aklight producer"));

    let mut app = sample_app();
    app.filter = RowFilter::new("nobody");
    assert_eq!(
        empty_list_hint(&app),
        "no container matches 'nobody': without --match, the list has 3"
    );
}

#[test]
fn only_what_the_page_shows_is_requested() {
    let mut app = sample_app();
    assert_matches!(
        due(&mut app, 0)[..],
        [
            BrokerRequest::Overview(_),
            BrokerRequest::RecentCpu,
            BrokerRequest::Alerts(AlertScope::Unresolved)
        ]
    );
    assert!(due(&mut app, 900).is_empty());
    let requests = due(&mut app, 1_000);
    assert_matches!(requests[..], [BrokerRequest::Overview(_)]);
    assert!(
        app.tick(NOW_MS + 2_000, &[requests[0].kind()]).is_empty(),
        "one is in flight"
    );

    press(&mut app, "2");
    assert_matches!(
        due(&mut app, 2_000)[..],
        [
            BrokerRequest::Counts,
            BrokerRequest::Alerts(AlertScope::WithResolved)
        ]
    );
}

#[test]
fn a_failed_request_is_shown_and_retried() {
    let mut app = sample_app();
    for after_ms in [0, 5_000] {
        let request = due(&mut app, after_ms).pop().expect("a request");
        assert_matches!(request, BrokerRequest::Alerts(_));
        assert!(due(&mut app, after_ms).is_empty(), "requested only once");
        app.on_response(BrokerResponse::Failed(
            request,
            "no broker responds".to_owned(),
        ));
    }
    let shown = screen(&mut app, 80, 24);
    assert!(shown[23].contains("no broker responds"), "{shown:?}");
}

#[test]
fn disconnects_and_reconnects_are_shown() {
    let mut app = sample_app();
    let request = due(&mut app, 0).remove(0);
    app.on_response(BrokerResponse::Failed(
        request,
        "connection refused".to_owned(),
    ));
    assert_shows(
        &mut app,
        100,
        &["○ lost, trying again in 2s: connection refused", "12.5"],
    );
    assert!(due(&mut app, 1_000).is_empty());
    assert_matches!(due(&mut app, 2_000)[..], [BrokerRequest::Overview(_)]);

    app.on_response(BrokerResponse::Overview(
        "b2:7000".to_owned(),
        overview(Vec::new()),
    ));
    let shown = screen(&mut app, 100, 24);
    assert!(shown[0].contains("● b2:7000") && shown[23].contains("connected to b2:7000 again"));
    due(&mut app, 9_000);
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
    assert_matches!(control(&mut app, 'c'), Some(KeyEffect::Exit(130)));
    press(&mut app, "⎋");
    assert_matches!(press(&mut app, "q"), Some(KeyEffect::Exit(0)));
    assert_matches!(control(&mut app, 'z'), Some(KeyEffect::Suspend));
}

#[test]
fn the_broker_sorts_and_searches_if_it_cannot_list_all_containers() {
    let mut app = app();
    let mut partial = overview(vec![running("db", 1.0, 1)]);
    partial.containers.total = 5_000;
    show_overview(&mut app, partial);
    assert_shows(&mut app, 120, &["1 of 5000", "some are omitted"]);

    for (after_ms, keys, search) in [
        (0, "/web/d⏎", "web d"),
        (1_000, "⎋/+/db⏎", "metrics/docker/+/db"),
    ] {
        press(&mut app, keys);
        let BrokerRequest::Overview(options) = due(&mut app, after_ms).remove(0) else {
            panic!("no request")
        };
        assert_eq!(options.sort, Some(ContainerOrder::Cpu));
        assert_eq!(options.search.as_deref(), Some(search));
    }
}

#[test]
fn long_names_stay_distinguishable_at_any_width() {
    let mut app = app();
    let name = |n| format!("a-project-with-a-long-name-and-a-service-with-a-longer-one-{n}");
    let host = |n| {
        let name = format!("a-machine-in-a-rack-of-a-data-center-{n}");
        entity(&name, "", "up", &json!({ "cpu": { "cpus": 4 } }))
    };
    let entities = vec![
        running(&name(1), 1.0, 1),
        running(&name(2), 2.0, 1),
        host(1),
        host(2),
    ];
    show(&mut app, entities);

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
