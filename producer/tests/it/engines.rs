//! Tests with fake container engines: Docker 29, Podman, an engine on another host, and an
//! engine that is restarted.

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::{FakeBroker, FakeEngine, ProducerProcess, event, wait_until};

const ID: &str = "1a2b3c4d5e6f1a2b3c4d5e6f1a2b3c4d5e6f1a2b3c4d5e6f1a2b3c4d5e6f1a2b";

/// The time of events in Unix nanoseconds. It is later than the start of the containers, and later than now.
const NANOS: u64 = 4_000_000_000_000_000_000;

/// Returns the version information of Docker 29. Docker 29 supports none of the API versions of Docker 20, so the
/// producer cannot use one fixed version for all container engines.
fn docker_29() -> Value {
    json!({"Version": "29.0.1", "ApiVersion": "1.52", "MinAPIVersion": "1.44",
        "Components": [{"Name": "Engine", "Version": "29.0.1"}]})
}

fn podman() -> Value {
    json!({"Version": "4.9.3", "ApiVersion": "1.41", "MinAPIVersion": "1.24", "Components":
        [{"Name": "Podman Engine", "Version": "4.9.3"}, {"Name": "Conmon", "Version": "2.1.6"}]})
}

/// A container engine, a broker, and a directory for the producer that connects to both.
struct Fixture {
    engine: FakeEngine,
    broker: FakeBroker,
    dir: TempDir,
}

impl Fixture {
    /// Starts a broker and a fake container engine. The engine reports `version` and has no
    /// containers.
    fn new(version: Value) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = FakeEngine::start(dir.path(), version);
        Self {
            engine,
            broker: FakeBroker::start_ordered(),
            dir,
        }
    }

    /// Starts Docker 29 with a container `web`, and waits for the first sample of the container.
    fn with_web_container() -> (Self, ProducerProcess) {
        Self::watching_web(docker_29(), &[])
    }

    /// Like [`Self::with_web_container`], for any engine and with further flags for the producer.
    fn watching_web(version: Value, flags: &[&str]) -> (Self, ProducerProcess) {
        let fixture = Self::new(version);
        fixture.engine.put(ID, "web", json!({}));
        let producer = fixture.watch(flags);
        fixture.wait_for("metrics/docker/p1/web/state", |_| true);
        (fixture, producer)
    }

    fn watch(&self, flags: &[&str]) -> ProducerProcess {
        let host = format!("--docker-host={}", self.engine.host());
        let flags: Vec<&str> = [host.as_str()]
            .into_iter()
            .chain(flags.iter().copied())
            .collect();
        ProducerProcess::start_with(&self.broker.name(), &self.dir.path().join("spool"), &flags)
    }

    fn wait_for(&self, topic: &str, matches: impl Fn(&Value) -> bool) -> Value {
        wait_until(topic, || {
            let records = self.broker.records_in(topic).into_iter();
            records
                .map(|record| record.sample)
                .find(|sample| matches(sample))
        })
    }

    /// Waits for an event of the container `web`.
    fn wait_for_event(&self, name: &str) -> Value {
        self.wait_for("events/docker/p1/web", |event| event["event"] == name)
    }

    /// Waits until a topic has more than `count` new records.
    fn wait_for_more(&self, topic: &str, count: usize) {
        let count_before = self.broker.records_in(topic).len();
        wait_until("further records", || {
            self.broker.records_in(topic).len() > count_before + count
        });
    }
}

/// Waits until the producer notices that the container engine has stopped.
fn wait_for_disconnect(producer: &ProducerProcess) {
    wait_until("the disconnect", || {
        producer
            .log()
            .contains("the container engine is unavailable")
    });
}

fn exited(code: i64) -> Value {
    json!({"Status": "exited", "Running": false, "Pid": 0, "ExitCode": code,
        "StartedAt": "2026-11-26T01:20:36.466780314Z"})
}

#[test]
fn each_engine_gets_only_get_requests_in_a_supported_version() {
    // A future container engine supports no API version that the producer knows. The producer then uses the engine's
    // oldest version, which is closest to those it knows.
    let future = json!({"Version": "40", "ApiVersion": "2.9", "MinAPIVersion": "1.70"});
    for (version, path, name) in [
        (docker_29(), "/v1.52/", "Docker 29.0.1"),
        (podman(), "/v1.41/", "Podman 4.9.3"),
        (future, "/v1.70/", "Docker 40"),
    ] {
        let (fixture, producer) = Fixture::watching_web(version, &[]);
        let requests = fixture.engine.requests();
        assert!(
            requests.contains(&"GET /version".to_owned()),
            "{requests:?}"
        );
        for request in requests.iter().filter(|request| *request != "GET /version") {
            assert!(request.starts_with(&format!("GET {path}")), "{request}");
        }
        wait_until(name, || producer.log().contains(name));
    }
}

/// With `--container-output=false`, the producer does not request a container's output, which may
/// contain secrets.
#[test]
fn container_logs_are_not_requested_when_disabled() {
    let (fixture, _producer) = Fixture::watching_web(podman(), &["--container-output=false"]);
    fixture.engine.put(ID, "web", json!({"State": exited(3)}));
    fixture
        .engine
        .emit("died", ID, NANOS, json!({"containerExitCode": "3"}));
    fixture.wait_for_event("die");
    let is_logs_request = |request: &String| request.contains("/logs");
    assert!(!fixture.engine.requests().iter().any(is_logs_request));
}

#[test]
fn a_podman_exit_is_reported_and_its_nulls_are_parsed() {
    let fixture = Fixture::new(podman());
    let config = json!({"Image": "docker.io/library/nginx:1", "Labels": null});
    fixture
        .engine
        .put(ID, "web", json!({"Config": config, "HostConfig": null}));

    let _producer = fixture.watch(&[]);
    fixture.wait_for("metrics/docker/p1/web/state", |state| {
        state["health"] == "none"
    });
    fixture
        .engine
        .put(ID, "web", json!({"Config": config, "State": exited(3)}));
    fixture
        .engine
        .emit("died", ID, NANOS, json!({"containerExitCode": "3"}));

    let die = fixture.wait_for_event("die");
    assert_eq!((&die["exit_code"], &die["failed"]), (&3.into(), &1.into()));
    fixture.wait_for("metrics/docker/p1/web/state", |state| {
        state["state"] == "exited"
    });
    fixture.engine.remove(ID);
    fixture.engine.emit("remove", ID, NANOS + 1, json!({}));
    fixture.wait_for("info/docker/p1/web", |info| info["value"] == 0);
}

#[test]
fn an_exit_is_reported_although_the_list_omits_the_container_before_its_event() {
    // The log collector would request lists too.
    let (fixture, _producer) = Fixture::watching_web(podman(), &["--container-output=false"]);
    let wait_for_list = || {
        let count_lists = || {
            let requests = fixture.engine.requests();
            let is_list = |request: &&String| request.contains("/containers/json");
            requests.iter().filter(is_list).count()
        };
        let count_before = count_lists();
        wait_until("a list", || count_lists() > count_before);
    };

    wait_for_list();
    fixture.engine.remove(ID);
    wait_for_list();
    fixture
        .engine
        .emit("died", ID, NANOS, json!({"containerExitCode": "3"}));

    assert_eq!(fixture.wait_for_event("die")["exit_code"], 3);
    fixture.wait_for("info/docker/p1/web", |info| info["value"] == 0);
}

#[test]
fn an_exit_is_reported_although_the_container_has_an_unknown_state() {
    let (fixture, _producer) = Fixture::watching_web(podman(), &[]);

    // The list is left as it is, so that only the event makes the producer inspect the container.
    let restarting = json!({"Id": ID, "Name": "/web", "State": {"Status": "initialized"}});
    fixture
        .engine
        .set_response(&format!("/containers/{ID}/json"), restarting);
    fixture
        .engine
        .emit("died", ID, NANOS, json!({"exitCode": "3"}));
    let die = fixture.wait_for_event("die");
    assert_eq!(die["exit_code"], 3);
}

#[test]
fn events_are_requested_with_a_filter_before_the_list() {
    // The requests of the log collector would come between those of the container collector.
    let (fixture, _producer) = Fixture::watching_web(docker_29(), &["--container-output=false"]);
    let requests = fixture.engine.requests();
    assert!(
        requests[1].starts_with("GET /v1.52/events?filters=%7B%22"),
        "{requests:?}"
    );
    assert!(
        requests[1].contains("%22type%22%3A%5B%22container%22%5D"),
        "{requests:?}"
    );
    assert!(
        requests[2].starts_with("GET /v1.52/containers/json?all=true"),
        "{requests:?}"
    );
}

#[test]
fn values_outside_the_api_specification_do_not_hide_containers() {
    let fixture = Fixture::new(podman());
    let host_config = json!({"Isolation": "Default", "RestartPolicy": {"Name": "never"},
        "Mounts": [{"Consistency": 1}], "BlkioWeight": -1});
    let state = json!({"Status": "running", "Health": {"Status": "reset"}});
    fixture.engine.put(
        ID,
        "web",
        json!({"HostConfig": host_config, "State": state}),
    );
    fixture
        .engine
        .put("aaaa", "odd", json!({"State": {"Status": "initialized"}}));

    let list = json!([{"Id": ID, "Names": null, "Labels": null, "Health": {"Status": "reset"}},
        {"Id": "aaaa", "State": "initialized", "Ports": [{"PrivatePort": 80, "Type": "0"}, {}]}]);
    fixture.engine.set_response("/containers/json", list);
    let _producer = fixture.watch(&[]);
    fixture.wait_for("metrics/docker/p1/web/state", |state| {
        state["state"] == "running"
    });
    fixture.wait_for("metrics/docker/p1/odd/state", |state| {
        state["state"] == "unknown"
    });
}

#[test]
fn the_size_of_a_response_and_of_each_event_is_limited() {
    let fixture = Fixture::new(docker_29());
    fixture.engine.put(ID, "web", json!({}));
    fixture.engine.put("aaaa", "huge", json!({}));
    fixture
        .engine
        .set_body("/containers/aaaa/json", vec![b' '; 17 << 20]);

    let producer = fixture.watch(&[]);
    let wait_for_log = |text| wait_until(text, || producer.log().contains(text));
    wait_for_log("invalid response to /containers/aaaa/json: it is too long");
    fixture.engine.remove("aaaa");
    fixture.wait_for("metrics/docker/p1/web/state", |_| true);

    let emit_oom = |seconds: u64, bytes| {
        let attributes = json!({"label": "x".repeat(bytes)});
        fixture
            .engine
            .emit("oom", ID, NANOS + seconds * 1_000_000_000, attributes);
    };

    // Together these events exceed the limit, which applies to each one.
    for seconds in 0..4 {
        emit_oom(seconds, 400 << 10);
        fixture.wait_for("events/docker/p1/web", |event| {
            event["ts"] == (4_000_000_000 + seconds) * 1000
        });
    }

    assert!(
        !producer
            .log()
            .contains("the container engine is unavailable"),
        "{}",
        producer.log()
    );
    emit_oom(4, 2 << 20);
    wait_for_log("invalid response to /events: it is too long");
}

/// Finds the first `die` event and the first state sample that have `exit_code`. Returns the field
/// `failed` of each.
fn failure(fixture: &Fixture, exit_code: i64) -> (Value, Value) {
    let die = fixture.wait_for("events/docker/p1/web", |event| {
        event["exit_code"] == exit_code
    });
    let state = fixture.wait_for("metrics/docker/p1/web/state", |state| {
        state["exit_code"] == exit_code
    });
    (die["failed"].clone(), state["failed"].clone())
}

#[test]
fn a_docker_29_stop_is_no_failure_but_a_crash_after_a_harmless_signal_is() {
    let (fixture, _producer) = Fixture::with_web_container();
    let mut nanos = NANOS;
    let mut emit = |action, attributes: Value| {
        nanos += 1_000_000;
        fixture.engine.emit(action, ID, nanos, attributes);
    };
    emit("kill", json!({"signal": "15"}));
    emit("kill", json!({"signal": "9"}));
    fixture.engine.put(ID, "web", json!({"State": exited(137)}));
    emit("stop", json!({}));
    emit("die", json!({"exitCode": "137"}));
    assert_eq!(failure(&fixture, 137), (0.into(), 0.into()));

    fixture.engine.put(ID, "web", json!({}));
    emit("start", json!({}));
    emit("kill", json!({"signal": "1"}));
    fixture.engine.put(ID, "web", json!({"State": exited(2)}));
    emit("die", json!({"exitCode": "2"}));

    // Wait for `failed` to be 1. A state sample that was measured before the `die` event arrived
    // does not show the failure yet.
    let failed = |record: &Value| record["exit_code"] == 2 && record["failed"] == 1;
    fixture.wait_for("events/docker/p1/web", failed);
    fixture.wait_for("metrics/docker/p1/web/state", failed);
}

#[test]
fn an_exit_before_startup_is_classified_by_past_events() {
    let kill = event("kill", ID, 4, &json!({"signal": "9"}));
    let die = event("die", ID, 5, &json!({"exitCode": "137"}));
    for (past_events, failed) in [(vec![&kill, &die], 0), (vec![&die], 1), (vec![], 0)] {
        let fixture = Fixture::new(docker_29());
        fixture.engine.put(ID, "web", json!({"State": exited(137)}));
        fixture.engine.replay(&past_events);
        let _producer = fixture.watch(&[]);
        let state = fixture.wait_for("metrics/docker/p1/web/state", |_| true);
        assert_eq!(state["failed"], failed, "{past_events:?}");
    }
}

#[test]
fn a_podman_stop_without_an_event_is_no_failure() {
    let (fixture, producer) = Fixture::watching_web(podman(), &[]);
    let inspect_path = format!("/containers/{ID}/json");
    let inspect_count = || {
        fixture
            .engine
            .requests()
            .iter()
            .filter(|r| r.ends_with(&inspect_path))
            .count()
    };
    let before = inspect_count();
    let started = "2026-11-26T01:20:36.466780314Z";
    let stopping = json!({"Status": "stopping", "Pid": 0, "StartedAt": started});
    fixture.engine.put(ID, "web", json!({"State": stopping}));
    wait_until("an inspect request", || inspect_count() > before);
    fixture.wait_for_more("metrics/docker/p1/web/state", 1);
    fixture.engine.put(ID, "web", json!({"State": exited(137)}));
    fixture
        .engine
        .emit("died", ID, NANOS, json!({"exitCode": "137"}));
    assert_eq!(
        failure(&fixture, 137),
        (0.into(), 0.into()),
        "{}",
        producer.log()
    );
}

#[test]
fn health_is_reported_when_it_changes() {
    let fixture = Fixture::new(docker_29());
    fixture.engine.put(ID, "web", json!({}));
    let _producer = fixture.watch(&[]);
    fixture.wait_for("metrics/docker/p1/web/state", |state| {
        state["health"] == "none"
    });

    let state = json!({"Status": "running", "Pid": 0, "StartedAt": "2026-11-26T01:20:36.466780314Z",
        "Health": {"Status": "unhealthy"}});
    fixture.engine.put(ID, "web", json!({"State": state}));
    fixture
        .engine
        .emit("health_status: unhealthy", ID, NANOS, json!({}));

    let health = fixture.wait_for_event("health");
    assert_eq!(health["health"], "unhealthy");
    assert!(health["last_cpu"].is_array(), "{health}");
    fixture.wait_for("metrics/docker/p1/web/state", |state| {
        state["health"] == "unhealthy"
    });
}

#[test]
fn a_remote_engine_is_queried_for_stats() {
    let fixture = Fixture::new(docker_29());
    fixture.engine.put(ID, "far", json!({}));
    fixture.engine.set_response(
        &format!("/containers/{ID}/stats"),
        json!({"cpu_stats": {"cpu_usage": {"total_usage": 5}, "system_cpu_usage": 9},
            "memory_stats": {"usage": 300, "limit": 1000, "stats": {"inactive_file": 100}}}),
    );

    let _producer = fixture.watch(&[]);
    let memory = fixture.wait_for("metrics/docker/p1/far/memory", |_| true);
    assert_eq!(
        (&memory["value"], &memory["bytes"]),
        (&20.into(), &200.into())
    );
    let info = fixture.wait_for("info/docker/p1/far", |_| true);
    assert_eq!(info["source"], "engine");
}

#[test]
fn after_an_engine_restart_the_watcher_reconnects_and_lists_again() {
    let (mut fixture, producer) = Fixture::with_web_container();
    fixture.engine.stop();
    wait_for_disconnect(&producer);
    let own = fixture.broker.records_of("cpu").len();
    wait_until("own samples", || {
        fixture.broker.records_of("cpu").len() > own + 5
    });
    fixture.engine.remove(ID);
    fixture.engine.put("ffff", "new", json!({}));
    fixture.engine.restart();
    fixture.wait_for("metrics/docker/p1/new/state", |_| true);
    fixture.wait_for("info/docker/p1/web", |info| info["value"] == 0);

    let last = fixture
        .broker
        .records_in("metrics/docker/p1/web/state")
        .len();
    fixture.wait_for_more("metrics/docker/p1/new/state", 3);

    let count = fixture
        .broker
        .records_in("metrics/docker/p1/web/state")
        .len();
    assert_eq!(count, last, "no new sample");

    wait_until("the second list is logged", || {
        producer.log().matches("watching 1 containers").count() >= 2
    });
    assert_eq!(
        producer
            .log()
            .matches("the container engine is unavailable")
            .count(),
        1
    );
    assert!(
        producer.log().matches("watching 1 containers").count() == 2,
        "{}",
        producer.log()
    );
}

#[test]
fn events_during_a_disconnect_are_reported_once() {
    let (mut fixture, producer) = Fixture::with_web_container();
    let oom = event("oom", ID, NANOS, &json!({}));
    fixture.engine.emit("oom", ID, NANOS, json!({}));
    fixture.wait_for_event("oom");
    fixture.engine.stop();
    wait_for_disconnect(&producer);
    fixture.engine.put(ID, "web", json!({"State": exited(137)}));

    let die = event("die", ID, NANOS + 5, &json!({"exitCode": "137"}));
    fixture.engine.replay(&[&oom, &die]);
    fixture.engine.restart();
    let die = fixture.wait_for_event("die");
    assert_eq!(
        (&die["exit_code"], &die["oom_killed"]),
        (&137.into(), &1.into())
    );

    fixture.wait_for("metrics/docker/p1/web/state", |state| {
        state["state"] == "exited"
    });
    let since = fixture
        .engine
        .requests()
        .into_iter()
        .filter(|r| r.contains("since=4000000000.000000000"));
    assert_eq!(since.count(), 1);

    let records = fixture.broker.records_in("events/docker/p1/web");
    let events: Vec<Value> = records
        .iter()
        .map(|record| record.sample["event"].clone())
        .collect();
    assert_eq!(events, ["oom", "die"]);
}

#[test]
fn a_late_socket_is_found_and_its_absence_is_logged_once() {
    let mut fixture = Fixture::new(docker_29());
    fixture.engine.put(ID, "web", json!({}));
    fixture.engine.stop();
    let producer = fixture.watch(&[]);
    wait_for_disconnect(&producer);
    fixture.engine.restart();
    fixture.wait_for("metrics/docker/p1/web/state", |_| true);
    assert_eq!(
        producer
            .log()
            .matches("the container engine is unavailable")
            .count(),
        1
    );
}

#[test]
fn include_and_exclude_select_containers() {
    let fixture = Fixture::new(docker_29());
    fixture.engine.put("aaaa", "web-1", json!({}));
    fixture.engine.put("bbbb", "db", json!({}));
    let labels = |labels: Value| json!({"Config": {"Image": "nginx:1", "Labels": labels}});
    fixture
        .engine
        .put("cccc", "web-2", labels(json!({"tier": "test"})));
    fixture
        .engine
        .put("dddd", "web-3", labels(json!({"aklight.enable": "false"})));

    let flags = ["--include=web-*", "--exclude=label=tier=test"];
    let producer = fixture.watch(&flags);
    wait_until("samples", || {
        fixture
            .broker
            .records_in("metrics/docker/p1/web-1/state")
            .len()
            > 3
    });

    let records = fixture.broker.records();
    for name in ["db", "web-2", "web-3"] {
        let level = format!("/{name}");
        assert!(
            !records.iter().any(|record| record.topic.contains(&level)),
            "{name}"
        );
    }

    wait_until("the list is logged", || {
        producer.log().contains("watching 1 containers")
    });
}

#[test]
fn a_killed_docker_collector_is_restarted() {
    let (fixture, producer) = Fixture::with_web_container();
    let before = wait_until("the collector", || producer.collector("docker_collector"));
    crate::support::send(before, nix::sys::signal::Signal::SIGKILL);
    let after = wait_until("a new collector", || {
        producer
            .collector("docker_collector")
            .filter(|pid| *pid != before)
    });
    assert!(crate::support::is_alive(after));

    let threads = std::fs::read_to_string(format!("/proc/{after}/status")).expect("status");
    assert!(threads.contains("Threads:\t1\n"), "{threads}");
    fixture.wait_for_more("metrics/docker/p1/web/state", 2);
}

#[test]
fn an_unsupported_engine_address_is_rejected_with_a_hint() {
    let dir = tempfile::tempdir().expect("a directory");
    let flags = ["--docker-host=ssh://somewhere"];
    let mut producer = ProducerProcess::start_with("127.0.0.1:1", dir.path(), &flags);
    assert_eq!(producer.wait().code(), Some(2));
    assert!(
        producer.log().contains("unix:///PATH or tcp://HOST:PORT"),
        "{}",
        producer.log()
    );
}

#[test]
fn a_container_that_cannot_be_inspected_is_skipped() {
    let fixture = Fixture::new(docker_29());
    fixture.engine.put("aaaa", "broken", json!({}));
    fixture.engine.fail("/containers/aaaa/json");
    fixture.engine.put("bbbb", "odd", json!({}));
    fixture
        .engine
        .set_response("/containers/bbbb/stats", json!({"cpu_stats": "what"}));
    fixture.engine.put(ID, "web", json!({}));
    fixture.engine.set_response(
        &format!("/containers/{ID}/stats"),
        json!({"memory_stats": {"usage": 3}}),
    );

    let producer = fixture.watch(&[]);
    wait_until("samples", || {
        fixture
            .broker
            .records_in("metrics/docker/p1/web/memory")
            .len()
            > 3
    });
    fixture.wait_for("metrics/docker/p1/odd/state", |_| true);

    // Although requests about one container fail, the events of the other containers are reported.
    fixture
        .engine
        .emit("die", "aaaa", NANOS, json!({"exitCode": "1"}));
    fixture.engine.put(ID, "web", json!({"State": exited(3)}));
    fixture
        .engine
        .emit("die", ID, NANOS + 1, json!({"exitCode": "3"}));
    fixture.wait_for_event("die");

    let log = producer.log();
    assert!(
        !log.contains("the container engine is unavailable"),
        "{log}"
    );
    assert_eq!(producer.wait_and_count_in_log("layer does not exist"), 1);
    assert_eq!(producer.wait_and_count_in_log("/containers/bbbb/stats"), 1);
}

#[test]
fn a_hanging_container_request_blocks_no_other() {
    let fixture = Fixture::new(docker_29());
    let Fixture { engine, broker, .. } = &fixture;
    // Make the container engine hang on two requests: for the description of container `aaaa`, and for the measurements
    // of `bbbb`. Neither may delay the samples of the third container, `web`.
    engine.put("aaaa", "hangs", json!({}));
    engine.hang("/containers/aaaa/json");
    engine.put("bbbb", "half", json!({}));
    engine.hang("/containers/bbbb/stats");
    engine.put(ID, "web", json!({}));
    engine.set_response(
        &format!("/containers/{ID}/stats"),
        json!({"memory_stats": {"usage": 3}}),
    );

    let producer = fixture.watch(&[]);
    let topic = "metrics/docker/p1/web/memory";
    let first = fixture.wait_for(topic, |_| true);
    let both_skipped = |log: &str| log.matches("a container is skipped").count() == 2;
    assert!(
        !both_skipped(&producer.log()),
        "other containers had to wait: {}",
        producer.log()
    );

    // The test has made the request for the measurements of container `bbbb` (named `half`) hang. This container's
    // event is therefore delayed until the request times out. The events of other containers must not wait.
    engine.emit("die", "bbbb", NANOS, json!({"exitCode": "9"}));
    engine.emit("oom", ID, NANOS + 1, json!({}));
    fixture.wait_for_event("oom");
    wait_until("both requests to time out", || {
        both_skipped(&producer.log())
    });
    fixture.wait_for("events/docker/p1/half", |event| event["exit_code"] == 9);

    let times: Vec<u64> = broker
        .records_in(topic)
        .iter()
        .map(|record| record.ts())
        .collect();
    assert!(
        times.last() > first["ts"].as_u64().map(|ts| ts + 5000).as_ref(),
        "{times:?}"
    );

    let longest = times
        .windows(2)
        .map(|pair| pair[1].saturating_sub(pair[0]))
        .max();
    assert!(longest < Some(4000), "{times:?}");
    assert!(
        !producer
            .log()
            .contains("the container engine is unavailable"),
        "{}",
        producer.log()
    );
}

#[test]
fn a_container_whose_image_lost_its_tag_is_still_watched() {
    let mut fixture = Fixture::new(docker_29());
    fixture.engine.put(ID, "web", json!({}));
    fixture
        .engine
        .put("dddd", "db", json!({"Config": {"Image": "postgres:1"}}));

    let flags = ["--include=image=nginx*", "--exclude=name=tmp*"];
    let producer = fixture.watch(&flags);
    fixture.wait_for("metrics/docker/p1/web/state", |_| true);
    fixture.engine.stop();
    wait_for_disconnect(&producer);

    // After its restart, the container engine lists the container differently. The image is shown as a hash, because
    // its tag has moved to another image. And a link alias, `/tmp/alias`, comes before the container's real name.
    // Either change could make the filters in `flags` reject `web`, but the producer must keep watching it.
    fixture.engine.set_response(
        "/containers/json",
        json!([
            {"Id": ID, "Names": ["/tmp/alias", "/web"], "Image": "sha256:5e1f", "State": "running"},
            {"Id": "dddd", "Names": ["/db"], "Image": "sha256:77aa", "State": "running"},
        ]),
    );
    fixture.engine.restart();
    wait_until("the engine", || {
        producer.log().matches(" containers of Docker").count() == 2
    });
    fixture.wait_for_more("metrics/docker/p1/web/state", 3);
    assert_eq!(fixture.broker.records_in("events/docker/p1/web").len(), 0);
    assert_eq!(
        fixture
            .broker
            .records_in("metrics/docker/p1/db/state")
            .len(),
        0
    );
}

#[test]
fn a_container_recreated_during_a_disconnect_has_the_last_info_record() {
    let (mut fixture, producer) = Fixture::with_web_container();
    fixture.engine.stop();
    wait_for_disconnect(&producer);
    fixture.engine.remove(ID);
    fixture.engine.put("ffff", "web", json!({}));
    fixture.engine.restart();
    fixture.wait_for("info/docker/p1/web", |info| info["id"] == "ffff");
    fixture.wait_for("info/docker/p1/web", |info| info["value"] == 0);

    let last = fixture
        .broker
        .records_in("info/docker/p1/web")
        .pop()
        .expect("an info")
        .sample;
    assert_eq!((&last["id"], &last["value"]), (&"ffff".into(), &1.into()));
}

#[test]
fn an_out_of_order_event_is_reported() {
    let fixture = Fixture::new(docker_29());
    fixture.engine.put(ID, "web", json!({}));
    fixture.engine.put("dddd", "db", json!({}));
    let _producer = fixture.watch(&[]);
    fixture.wait_for("metrics/docker/p1/web/state", |_| true);
    fixture.wait_for("metrics/docker/p1/db/state", |_| true);

    // The producer must report every event, even one that is not newer than the previous event. The first two events
    // have the same time. The third is half a second older, and the fourth comes from a clock that was set back by an
    // hour.
    for (id, name, nanos) in [
        (ID, "web", NANOS),
        ("dddd", "db", NANOS),
        (ID, "web", NANOS - 500_000_000),
        ("dddd", "db", NANOS - 3_600_000_000_000),
    ] {
        let topic = format!("events/docker/p1/{name}");
        fixture.engine.emit("oom", id, nanos, json!({}));
        fixture.wait_for(&topic, |event| event["ts"] == nanos / 1_000_000);
    }
}
