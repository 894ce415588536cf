use serde_json::Value as Json;
use tempfile::TempDir;

use super::super::details::PreviousExit;
use super::super::details::tests::running;
use super::*;
use crate::host::fixture::{FakeFs, at};
use crate::record::{PipeMessage, parse_line};

const ENGINE: &str = "unix:///run/docker.sock";

const ID: &str = "1a2b3c4d5e6f1a2b3c4d5e6f";

/// Returns fake `/proc` and `/sys` files for a host that runs one container.
fn host_files() -> FakeFs {
    let tree = FakeFs::new(&[
        (
            "/proc/meminfo",
            "MemTotal:  1048576 kB\nMemAvailable:  786432 kB\n",
        ),
        ("/proc/1/net/dev", ""),
        ("/sys/fs/cgroup/cgroup.controllers", "cpu memory\n"),
    ]);
    put_group(&tree, ID);
    advance_cpu_time(&tree, 0);
    tree
}

/// Creates the files of a container's cgroup.
fn put_group(tree: &FakeFs, id: &str) {
    for (file, text) in [
        ("cpu.stat", "usage_usec 0\n"),
        ("memory.current", "512\n"),
        ("memory.max", "1024\n"),
        ("memory.stat", "anon 1\ninactive_file 0\n"),
        ("memory.events", "oom_kill 0\n"),
    ] {
        tree.put(&format!("/sys/fs/cgroup/docker/{id}/{file}"), text);
    }
}

/// Updates the kernel's files to their state after the given number of seconds. The container uses
/// half of one CPU.
fn advance_cpu_time(tree: &FakeFs, seconds: u64) {
    let ticks = 1000 + seconds * 100;
    tree.put(
        "/proc/stat",
        &format!("cpu  {ticks} 0 0 {ticks} 0 0 0\ncpu0 1\ncpu1 1\n"),
    );
    let stat = format!("usage_usec {}\n", seconds * 500_000);
    tree.put(&format!("/sys/fs/cgroup/docker/{ID}/cpu.stat"), &stat);
}

struct Fixture {
    tree: FakeFs,
    filter: ContainerFilter,
    dir: TempDir,
    containers: ContainerRegistry,
    lines: PipeBuffer,
    seconds: u64,
}

impl Fixture {
    fn new() -> Self {
        Self::with_filter(ContainerFilter::default())
    }

    /// Returns a fixture that watches the running container `web`.
    fn with_web() -> Self {
        let mut fixture = Self::new();
        fixture.inspected(running(ID, "web"), None);
        fixture
    }

    fn with_filter(filter: ContainerFilter) -> Self {
        let tree = host_files();
        let dir = tempfile::tempdir().expect("a directory");
        let containers = Self::containers(&tree, &filter, &dir);
        Self {
            tree,
            filter,
            dir,
            containers,
            lines: PipeBuffer::default(),
            seconds: 0,
        }
    }

    fn containers(tree: &FakeFs, filter: &ContainerFilter, dir: &TempDir) -> ContainerRegistry {
        let config = DockerConfig {
            scrape_bytes_max: 0,
            series_labels: Vec::new(),
            scrape_interval: std::time::Duration::from_secs(15),
            send_logs: true,
            producer: "p".to_owned(),
            addresses: Vec::new(),
            filter: filter.clone(),
            host: tree.root(),
            state_dir: dir.path().to_owned(),
        };
        ContainerRegistry::new(&config, CgroupHierarchies::find(tree.root()), 1_000_000)
    }

    /// Simulates a restart of the producer: replaces `containers` by a new instance, which reads the state that the old
    /// instance saved in `dir`.
    fn restart(&mut self) {
        self.containers = Self::containers(&self.tree, &self.filter, &self.dir);
    }

    /// Measures the containers a second later, and returns the records.
    fn tick(&mut self) -> Records {
        self.seconds += 1;
        advance_cpu_time(&self.tree, self.seconds);
        self.containers.tick(at(self.seconds), &mut self.lines);
        self.take_records()
    }

    fn apply(&mut self, update: DockerUpdate) -> Records {
        self.containers
            .apply(ENGINE, update, at(self.seconds), &mut self.lines);
        self.take_records()
    }

    fn inspected(&mut self, details: ContainerDetails, action: Option<EngineEventKind>) -> Records {
        let ts_ms = self.seconds * 1000 + 500;
        let event = action.map(|action| ContainerEvent { action, ts_ms });
        self.apply(DockerUpdate::Inspected(Box::new(details), event))
    }

    /// Applies an event of `web` for which the container's details are not available.
    fn event(&mut self, action: EngineEventKind, ts_ms: u64) -> Records {
        self.apply(DockerUpdate::Event(
            ID.to_owned(),
            ContainerEvent { action, ts_ms },
        ))
    }

    /// Checks that each event is followed by its copy for the history, and leaves that out.
    fn take_records(&mut self) -> Records {
        let mut records = Records::new();
        let mut written = self.take_lines().into_iter();
        while let Some((topic, payload)) = written.next() {
            if topic.starts_with("events/") {
                assert_eq!(
                    written.next(),
                    Some((format!("history/{topic}"), payload.clone()))
                );
            }
            records.push((topic, payload));
        }
        records
    }

    fn take_lines(&mut self) -> Records {
        let bytes = self.lines.take_all();
        let lines = bytes
            .split(|byte| *byte == b'\n')
            .filter(|line| !line.is_empty());
        lines
            .map(|line| match parse_line(line) {
                Some(PipeMessage::Record(record)) => (
                    record.topic,
                    serde_json::from_slice(&record.payload).expect("JSON"),
                ),
                other => panic!("{other:?}"),
            })
            .collect()
    }
}

fn topics(records: &[(String, Json)]) -> Vec<&str> {
    records.iter().map(|(topic, _)| topic.as_str()).collect()
}

/// Returns the payload of the first record whose topic ends in `suffix`.
fn find<'a>(records: &'a [(String, Json)], suffix: &str) -> &'a Json {
    &records
        .iter()
        .find(|(topic, _)| topic.ends_with(suffix))
        .expect(suffix)
        .1
}

fn exited(code: i64) -> ContainerDetails {
    let state = "exited".to_owned();
    ContainerDetails {
        state,
        exit_code: code,
        pid: None,
        ..running(ID, "web")
    }
}

fn restarted(restarts: u64) -> ContainerDetails {
    let mut details = running(ID, "web");
    details.restarts = restarts;
    details.started_ms = details.started_ms.map(|ms| ms + 60_000 * (restarts + 1));
    details
}

/// Records that were written, as topics and payloads.
type Records = Vec<(String, Json)>;

/// Returns the names of the events of the container `web` among these records.
fn events(records: &[(String, Json)]) -> Vec<&str> {
    let of_web = records
        .iter()
        .filter(|(topic, _)| topic == "events/docker/p/web");
    of_web
        .filter_map(|(_, event)| event["event"].as_str())
        .collect()
}

#[test]
fn changes_while_no_producer_ran_are_reported_by_the_next() {
    let mut fixture = Fixture::new();
    for (id, name) in [(ID, "web"), ("22", "removed"), ("33", "same")] {
        fixture.inspected(running(id, name), None);
    }
    fixture.tick();
    fixture.restart();

    let listed = [ID, "33", "44"].map(str::to_owned).into();
    let removed = fixture.apply(DockerUpdate::Listed(listed));
    assert_eq!(topics(&removed), ["info/docker/p/removed"]);
    assert_eq!(
        (&removed[0].1["value"], &removed[0].1["id"]),
        (&0.into(), &"22".into())
    );

    let renamed = fixture.inspected(running(ID, "old_web"), None);
    assert_eq!(
        topics(&renamed),
        ["info/docker/p/web", "info/docker/p/old_web"]
    );
    assert_eq!(
        (&renamed[0].1["value"], &renamed[0].1["renamed"]),
        (&0.into(), &"old_web".into())
    );
    assert_eq!(renamed[1].1["formerly"], "web");

    let same = fixture.inspected(running("33", "same"), None);
    assert_eq!((same.len(), &same[0].1["value"]), (1, &1.into()));
    fixture.tick();
    fixture.restart();
    assert_eq!(
        topics(&fixture.apply(DockerUpdate::Listed(HashSet::new()))),
        ["info/docker/p/old_web", "info/docker/p/same"]
    );
}

#[test]
fn a_stop_request_survives_restarts_of_the_engine_and_the_producer() {
    for (signal, failed) in [(Some(9), 0), (None, 1)] {
        let mut fixture = Fixture::with_web();
        let kill = signal.map(|signal| EngineEventKind::Kill(Some(signal)));
        for action in kill.into_iter().chain([EngineEventKind::Die(Some(3))]) {
            fixture.inspected(exited(3), Some(action));
        }

        fixture.tick();
        let state = |records: Records| {
            let mut states = records
                .into_iter()
                .filter(|(topic, _)| topic.ends_with("/state"));
            states.next_back().expect("a state").1["failed"].clone()
        };

        // Simulate a restart of the container engine. The producer must still know whether the container failed or was
        // stopped on request.
        fixture.apply(DockerUpdate::Disconnected("it does not respond".to_owned()));
        fixture.inspected(exited(3), None);
        assert_eq!(state(fixture.tick()), failed);

        // Now the producer itself restarts, as it does when the whole host is restarted. It must still know whether
        // the container failed.
        fixture.restart();
        fixture.inspected(exited(3), None);
        assert_eq!(state(fixture.tick()), failed);
    }

    let mut fixture = Fixture::new();
    fixture.inspected(exited(3), None);
    assert_eq!(
        find(&fixture.tick(), "/state")["failed"],
        0,
        "the reason is unknown"
    );
}

#[test]
fn an_exit_detected_before_its_event_is_classified_when_the_event_arrives() {
    for (signal, failed) in [(Some(9), 0), (None, 1)] {
        let mut fixture = Fixture::with_web();
        fixture.tick();
        let records = fixture.inspected(exited(137), None);
        assert_eq!(
            (events(&records), &records[0].1["failed"]),
            (vec!["die"], &0.into())
        );

        let kill = signal.map(|signal| EngineEventKind::Kill(Some(signal)));
        for action in kill.into_iter().chain([EngineEventKind::Die(Some(137))]) {
            let event = ContainerEvent {
                action,
                ts_ms: fixture.seconds * 1000 - 1,
            };
            let records =
                fixture.apply(DockerUpdate::Inspected(Box::new(exited(137)), Some(event)));
            assert_eq!(events(&records), [""; 0]);
        }
        assert_eq!(find(&fixture.tick(), "/state")["failed"], failed);
    }
}

/// If Podman restarts a container at once, it does not report an OOM kill, and the cgroup files that would show the
/// kill no longer exist. The producer then assumes an OOM kill if the container was close to its memory limit and the
/// kernel has killed a process on this host.
#[test]
fn an_oom_kill_is_inferred_near_the_memory_limit() {
    for (bytes, kills, expected) in [(900, 8, 1), (900, 7, 0), (500, 8, 0)] {
        let mut fixture = Fixture::new();
        fixture.tree.put("/proc/vmstat", "pgfault 1\noom_kill 7\n");
        let group = format!("/sys/fs/cgroup/docker/{ID}");
        fixture
            .tree
            .put(&format!("{group}/memory.current"), &format!("{bytes}\n"));
        fixture.inspected(running(ID, "web"), None);
        fixture.tick();
        fixture
            .tree
            .put("/proc/vmstat", &format!("pgfault 1\noom_kill {kills}\n"));

        let records = fixture.inspected(restarted(1), Some(EngineEventKind::Die(Some(137))));
        assert_eq!(
            records[0].1["oom_killed"], expected,
            "{bytes} of 1024 bytes, {kills} kills"
        );
    }
}

#[test]
fn a_podman_restart_event_is_reported_once() {
    let mut fixture = Fixture::with_web();
    let mut records = fixture.inspected(restarted(1), Some(EngineEventKind::Die(Some(1))));
    records.extend(fixture.inspected(restarted(1), Some(EngineEventKind::Restart)));
    records.extend(fixture.inspected(restarted(1), Some(EngineEventKind::Start)));
    assert_eq!(events(&records), ["die", "restart", "start"]);
}

#[test]
fn a_running_container_is_described_and_measured_each_second() {
    let mut fixture = Fixture::new();
    let records = fixture.inspected(running(ID, "web"), None);
    assert_eq!(topics(&records), ["info/docker/p/web"]);
    assert_eq!(records[0].1["source"], "cgroup v2");
    let records = fixture.tick();
    assert_eq!(find(&records, "web/cpu")["value"], 50);
    assert_eq!(find(&records, "web/cpu")["usage_us"], 500_000);
    assert_eq!(find(&records, "web/memory")["value"], 50);
    assert_eq!(find(&records, "web/state")["value"], 1);
    assert_eq!(find(&records, "web/restarts")["value"], 0);
    assert_eq!(fixture.containers.count(), 1);
}

#[test]
fn slow_metrics_are_reported_every_five_seconds_and_a_restart_at_once() {
    let mut fixture = Fixture::new();
    for resource in ["cpu", "memory", "io"] {
        let file = format!("/sys/fs/cgroup/docker/{ID}/{resource}.pressure");
        fixture
            .tree
            .put(&file, "some avg10=7.5 avg60=1.4 avg300=0.3 total=1\n");
    }

    fixture
        .tree
        .put(&format!("/sys/fs/cgroup/docker/{ID}/pids.current"), "3\n");
    fixture.tree.put(
        &format!("/sys/fs/cgroup/docker/{ID}/memory.swap.current"),
        "0\n",
    );
    fixture
        .tree
        .put("/proc/swaps", "Filename Type\n/swapfile file\n");
    fixture.inspected(running(ID, "web"), None);

    let mut records = Vec::new();
    for second in 1..=11 {
        if second == 9 {
            fixture.inspected(restarted(1), Some(EngineEventKind::Start));
        }
        let samples = fixture.tick().into_iter();
        records.extend(samples.filter_map(|(topic, sample)| {
            let metric = topic.strip_prefix("metrics/docker/p/web/")?.to_owned();
            let is_slow =
                ["pids", "pressure", "swap", "accounting", "restarts"].contains(&metric.as_str());
            assert_eq!(sample.get("interval_ms").is_some(), is_slow, "{metric}");
            (is_slow && metric != "accounting").then(|| {
                (
                    second,
                    metric,
                    sample["value"].as_f64(),
                    sample["interval_ms"].as_u64(),
                )
            })
        }));
    }

    let expect = [1, 6, 9, 11].into_iter().flat_map(|second| {
        let restarts = f64::from(second / 9);
        let all = [
            ("pids", 3.0),
            ("pressure", 7.5),
            ("swap", 0.0),
            ("restarts", restarts),
        ];
        let records =
            all.map(|(metric, value)| (second, metric.to_owned(), Some(value), Some(5000)));
        records.into_iter().skip(if second == 9 { 3 } else { 0 })
    });
    assert_eq!(records, expect.collect::<Vec<_>>());
}

#[test]
fn info_is_repeated_each_minute() {
    let mut fixture = Fixture::with_web();
    let infos = (0..120)
        .flat_map(|_| fixture.tick())
        .filter(|(topic, _)| topic.starts_with("info"));
    assert_eq!(infos.count(), 2);
}

#[test]
fn an_exit_is_reported_before_the_state_shows_it() {
    let mut fixture = Fixture::with_web();
    (0..3).for_each(|_| drop(fixture.tick()));
    let die = ContainerEvent {
        action: EngineEventKind::Die(Some(137)),
        ts_ms: 3500,
    };
    let update = DockerUpdate::Inspected(Box::new(exited(137)), Some(die));
    fixture
        .containers
        .apply(ENGINE, update, at(3), &mut fixture.lines);

    let records = fixture.tick();
    let state = "metrics/docker/p/web/state";
    assert_eq!(topics(&records), ["events/docker/p/web", state, state]);
    let die = &records[0].1;
    assert_eq!(
        (&die["exit_code"], &die["oom_killed"]),
        (&137.into(), &0.into())
    );
    assert_eq!(die["last_cpu"], serde_json::json!([50, 50, 50]));
    assert_eq!(die["ts"], 3500);

    for (_, state) in &records[1..3] {
        assert_eq!((&state["value"], &state["failed"]), (&0.into(), &1.into()));
    }
}

#[test]
fn an_exit_in_the_details_of_an_earlier_event_is_sampled_after_its_own_event() {
    let has_state = |records: Records| {
        topics(&records)
            .iter()
            .any(|topic| topic.ends_with("/state"))
    };
    for (mut fixture, earlier) in [
        (Fixture::with_web(), EngineEventKind::Oom),
        (Fixture::new(), EngineEventKind::Start),
    ] {
        fixture.inspected(exited(137), Some(earlier));
        assert!(!has_state(fixture.tick()));
        let records = fixture.inspected(exited(137), Some(EngineEventKind::Die(Some(137))));
        assert_eq!(events(&records), ["die"]);
        assert!(has_state(fixture.tick()));
    }

    let mut without_event = Fixture::with_web();
    without_event.inspected(exited(137), Some(EngineEventKind::Oom));
    assert_eq!((1..10).find(|_| has_state(without_event.tick())), Some(5));
}

#[test]
fn a_late_exit_is_no_older_than_the_previous_state() {
    let mut fixture = Fixture::with_web();
    let before = fixture.tick();
    let state = find(&before, "/state");
    let die = ContainerEvent {
        action: EngineEventKind::Die(Some(1)),
        ts_ms: 900,
    };
    let records = fixture.apply(DockerUpdate::Inspected(Box::new(restarted(1)), Some(die)));
    assert_eq!(
        (&records[0].1["event"], &records[0].1["ts"]),
        (&"die".into(), &900.into())
    );
    assert_eq!(
        (&state["ts"], &records[1].1["ts"]),
        (&1000.into(), &1001.into())
    );
    assert_eq!(records[1].1["failed"], 1);
}

#[test]
fn an_oom_kill_is_detected_from_the_engine_its_event_or_the_kernel() {
    let by_engine = |fixture: &mut Fixture| {
        let mut details = exited(137);
        details.oom_killed = true;
        fixture.inspected(details, Some(EngineEventKind::Die(Some(137))))
    };
    let by_event = |fixture: &mut Fixture| {
        let records = fixture.inspected(running(ID, "web"), Some(EngineEventKind::Oom));
        assert_eq!(events(&records), ["oom"]);
        assert!(records[0].1["last_cpu"].is_array());
        fixture.inspected(exited(137), Some(EngineEventKind::Die(Some(137))))
    };
    let by_kernel = |fixture: &mut Fixture| {
        fixture.tree.put(
            &format!("/sys/fs/cgroup/docker/{ID}/memory.events"),
            "oom_kill 1\n",
        );
        fixture.tick();
        fixture.inspected(exited(137), Some(EngineEventKind::Die(Some(137))))
    };

    let scenarios: [&dyn Fn(&mut Fixture) -> Records; 3] = [&by_engine, &by_event, &by_kernel];
    for scenario in scenarios {
        let mut fixture = Fixture::with_web();
        fixture.tick();
        let records = scenario(&mut fixture);
        assert_eq!(
            (&records[0].1["oom_killed"], &records[0].1["failed"]),
            (&1.into(), &1.into())
        );

        // The container engine may forget the OOM kill. The producer's state samples must still report the kill until
        // the container is started again.
        fixture.inspected(exited(137), None);
        assert_eq!(find(&fixture.tick(), "/state")["oom_killed"], 1);

        fixture.inspected(restarted(0), Some(EngineEventKind::Start));
        assert_eq!(find(&fixture.tick(), "/state")["oom_killed"], 0);
        let records = fixture.inspected(exited(137), Some(EngineEventKind::Die(Some(137))));
        assert_eq!(
            records[0].1["oom_killed"], 0,
            "the kill was before the last start"
        );
    }
}

#[test]
fn a_temporarily_unreadable_oom_counter_is_not_a_kill() {
    let kills = |fixture: &Fixture, text: &str| {
        fixture
            .tree
            .put(&format!("/sys/fs/cgroup/docker/{ID}/memory.events"), text);
    };
    let without_baseline = |fixture: &mut Fixture| {
        fixture.tree.remove("/proc/stat");
        fixture.inspected(running(ID, "web"), None);
        fixture.tick();
    };
    let unread_once = |fixture: &mut Fixture| {
        fixture.inspected(running(ID, "web"), None);
        for text in ["", "oom_kill 0\n"] {
            kills(fixture, text);
            fixture.tick();
        }
    };

    let scenarios: [&dyn Fn(&mut Fixture); 2] = [&without_baseline, &unread_once];
    for scenario in scenarios {
        let mut fixture = Fixture::new();
        scenario(&mut fixture);
        let records = fixture.inspected(exited(137), Some(EngineEventKind::Die(Some(137))));
        assert_eq!(records[0].1["oom_killed"], 0);
    }

    let mut fixture = Fixture::with_web();
    for text in ["", "oom_kill 1\n"] {
        kills(&fixture, text);
        fixture.tick();
    }

    let records = fixture.inspected(exited(137), Some(EngineEventKind::Die(Some(137))));
    assert_eq!(
        records[0].1["oom_killed"], 1,
        "a kill between two readings counts"
    );
}

#[test]
fn an_automatic_restart_is_reported_instead_of_a_start() {
    let mut fixture = Fixture::with_web();
    // Simulate a restart so fast that the container is running again by the time the producer queries the container
    // engine about the exit. The exit must still be reported.
    let records = fixture.inspected(restarted(1), Some(EngineEventKind::Die(Some(1))));
    assert_eq!(events(&records), ["die"]);
    assert_eq!(records[0].1["exit_code"], 1);

    let (topic, state) = &records[1];
    assert!(
        topic.ends_with("/state"),
        "the exit has a state sample: {topic}"
    );
    assert_eq!(
        (&state["state"], &state["failed"]),
        (&"exited".into(), &1.into())
    );

    let records = fixture.inspected(restarted(1), Some(EngineEventKind::Start));
    assert_eq!(events(&records), ["restart"]);
    assert_eq!(records[0].1["restarts"], 1);
    assert_eq!(find(&fixture.tick(), "/restarts")["value"], 1);
    assert_eq!(
        events(&fixture.inspected(restarted(0), Some(EngineEventKind::Start))),
        ["start"]
    );
}

#[test]
fn missed_events_are_inferred_and_reported_once() {
    let mut fixture = Fixture::with_web();
    fixture.tick();
    assert_eq!(events(&fixture.inspected(exited(3), None)), ["die"]);

    // The container engine's `die` event arrives after the producer has already reported the exit. The exit must not be
    // reported again.
    let late = ContainerEvent {
        action: EngineEventKind::Die(Some(3)),
        ts_ms: 900,
    };
    let records = fixture.apply(DockerUpdate::Inspected(Box::new(exited(3)), Some(late)));
    assert_eq!(events(&records), [""; 0]);

    fixture.tick();
    assert_eq!(events(&fixture.inspected(restarted(0), None)), ["start"]);
    assert_eq!(events(&fixture.inspected(restarted(0), None)), [""; 0]);
}

#[test]
fn a_clock_that_is_set_back_suppresses_no_records() {
    let mut fixture = Fixture::new();
    let hour = |seconds: u64| ClockReading {
        wall_ms: 3_600_000 + seconds * 1000,
        ..at(seconds)
    };
    let apply = |fixture: &mut Fixture, update, now| {
        fixture
            .containers
            .apply(ENGINE, update, now, &mut fixture.lines);
        fixture.take_records()
    };
    apply(
        &mut fixture,
        DockerUpdate::Inspected(Box::new(running(ID, "web")), None),
        hour(1),
    );

    let records = apply(
        &mut fixture,
        DockerUpdate::Inspected(Box::new(exited(3)), None),
        hour(2),
    );
    assert_eq!(events(&records), ["die"]);

    // The test sets the wall clock back by an hour, and lets half a minute pass, after which the producer no longer
    // ignores events that look old. Events and `info` records must still be sent.
    let event = ContainerEvent {
        action: EngineEventKind::Start,
        ts_ms: 33_000,
    };
    let started = DockerUpdate::Inspected(Box::new(restarted(0)), Some(event));
    assert_eq!(events(&apply(&mut fixture, started, at(33))), ["start"]);

    let infos = (34..100).flat_map(|seconds| {
        fixture.containers.tick(at(seconds), &mut fixture.lines);
        fixture.take_records()
    });
    assert_eq!(
        infos.filter(|(topic, _)| topic.starts_with("info")).count(),
        1
    );
}

#[test]
fn a_removed_container_has_a_final_record_and_no_more_samples() {
    let destroyed = ContainerEvent {
        action: EngineEventKind::Destroy,
        ts_ms: 1500,
    };
    for update in [
        DockerUpdate::Event(ID.to_owned(), destroyed),
        DockerUpdate::Listed(HashSet::new()),
    ] {
        let mut fixture = Fixture::with_web();
        fixture.tick();
        let records = fixture.apply(update);
        assert_eq!(
            topics(&records),
            ["events/docker/p/web", "info/docker/p/web"]
        );
        assert_eq!(
            (&records[0].1["event"], &records[1].1["value"]),
            (&"destroy".into(), &0.into())
        );
        assert_eq!(fixture.tick(), []);
        assert_eq!(fixture.containers.count(), 0);
    }
}

#[test]
fn a_container_removed_on_exit_is_reported_with_its_last_details() {
    let mut fixture = Fixture::with_web();
    let records = fixture.event(EngineEventKind::Die(Some(9)), 700);
    assert_eq!(
        (&records[0].1["event"], &records[0].1["exit_code"]),
        (&"die".into(), &9.into())
    );
    assert_eq!(fixture.tick().len(), 2, "state and restarts only");
}

#[test]
fn a_rename_switches_topics_and_marks_the_old_name_absent() {
    let mut fixture = Fixture::with_web();
    let records = fixture.inspected(running(ID, "shop"), Some(EngineEventKind::Change));
    assert_eq!(
        topics(&records),
        ["info/docker/p/web", "info/docker/p/shop"]
    );
    assert_eq!(
        (&records[0].1["value"], &records[1].1["value"]),
        (&0.into(), &1.into())
    );
    assert_eq!(
        (&records[0].1["renamed"], &records[1].1["formerly"]),
        (&"shop".into(), &"web".into())
    );
    assert_eq!(records[0].1["id"], records[1].1["id"]);
    assert!(
        fixture
            .tick()
            .iter()
            .all(|(topic, _)| topic.contains("/shop/"))
    );
}

#[test]
fn a_container_that_stops_matching_is_reported_as_removed() {
    let filter = ContainerFilter {
        include: Vec::new(),
        exclude: vec!["tmp-*".parse().expect("a pattern")],
    };
    let mut fixture = Fixture::with_filter(filter);
    assert_eq!(
        fixture.inspected(running(ID, "tmp-1"), Some(EngineEventKind::Start)),
        []
    );

    fixture.inspected(running(ID, "web"), None);
    let records = fixture.inspected(running(ID, "tmp-2"), Some(EngineEventKind::Change));
    assert_eq!(topics(&records), ["info/docker/p/web"]);
    assert_eq!(records[0].1["value"], 0);
    assert_eq!(fixture.tick(), []);
}

#[test]
fn without_an_engine_only_readable_containers_are_reported() {
    let mut fixture = Fixture::with_web();
    let mut other = running("ffff", "stopped");
    other.pid = None;
    "exited".clone_into(&mut other.state);
    fixture.inspected(other, None);
    assert!(
        fixture
            .tick()
            .iter()
            .any(|(topic, _)| topic.contains("/stopped/"))
    );

    fixture.apply(DockerUpdate::Disconnected("it does not respond".to_owned()));
    let records = fixture.tick();
    assert!(topics(&records).contains(&"metrics/docker/p/web/cpu"));
    assert!(topics(&records).contains(&"metrics/docker/p/web/state"));
    assert!(!records.iter().any(|(topic, _)| topic.contains("/stopped/")));
}

#[test]
fn a_container_without_cgroup_files_is_measured_by_the_engine() {
    let mut fixture = Fixture::new();
    let records = fixture.inspected(running("ffff", "far"), None);
    assert_eq!(records[0].1["source"], "engine");
    let targets: Vec<_> = fixture
        .containers
        .stats_targets()
        .map(|(_, id)| id)
        .collect();
    assert_eq!(targets, ["ffff"]);

    let stats = |n: u64| {
        let stats = serde_json::json!({"cpu_stats": {"cpu_usage": {"total_usage": n * 1_000_000_000},
            "online_cpus": 4}});
        Box::new(serde_json::from_value(stats).expect("stats"))
    };

    // The test removes the local `/proc/stat` to show that it is not needed if the container engine is on another
    // host.
    fixture.tree.remove("/proc/stat");
    fixture.containers.tick(at(1), &mut fixture.lines);
    let records = fixture.take_records();
    assert!(
        topics(&records).contains(&"metrics/docker/p/far/state"),
        "{records:?}"
    );

    fixture.apply(DockerUpdate::Stats("ffff".to_owned(), stats(1), at(1)));
    let records = fixture.apply(DockerUpdate::Stats("ffff".to_owned(), stats(2), at(2)));
    assert_eq!(find(&records, "metrics/docker/p/far/cpu")["value"], 100);
}

#[test]
fn the_number_of_watched_containers_is_limited() {
    let mut fixture = Fixture::new();
    for n in 0..CONTAINERS_MAX + 5 {
        let mut details = running(&format!("id{n}"), &format!("c{n}"));
        "created".clone_into(&mut details.state);
        fixture.inspected(details, None);
    }

    assert_eq!(fixture.containers.count(), CONTAINERS_MAX);
    // The limit is reached, but none of the watched containers is running. One of them must be evicted for a running
    // container.
    let records = fixture.inspected(running(ID, "web"), None);
    assert!(
        topics(&records).contains(&"info/docker/p/web"),
        "{records:?}"
    );
    assert_eq!(fixture.containers.count(), CONTAINERS_MAX);
}

/// Returns two values of the field `failed`: one from the last state sample, and one from the last `die`
/// event.
fn failed(records: &[(String, Json)]) -> (Json, Json) {
    let last = |matches: &dyn Fn(&(String, Json)) -> bool| {
        records
            .iter()
            .rfind(|record| matches(record))
            .expect("a record")
            .1["failed"]
            .clone()
    };
    (
        last(&|(topic, _)| topic.ends_with("/state")),
        last(&|(_, record)| record["event"] == "die"),
    )
}

#[test]
fn a_requested_stop_is_no_failure_but_the_next_crash_is() {
    let mut fixture = Fixture::with_web();
    assert_eq!(fixture.event(EngineEventKind::Kill(Some(9)), 500), []);
    let mut records = fixture.inspected(exited(137), Some(EngineEventKind::Die(Some(137))));
    records.extend(fixture.inspected(exited(137), Some(EngineEventKind::Stop)));

    // The producer inspects the container again. The engine's response does not show that a stop was requested, so the
    // producer must remember that from the earlier events.
    records.extend(fixture.inspected(exited(137), None));
    records.extend(fixture.tick());
    assert_eq!(failed(&records), (0.into(), 0.into()));

    fixture.inspected(restarted(0), Some(EngineEventKind::Start));
    fixture.event(EngineEventKind::Kill(Some(1)), 1500);
    let mut records = fixture.inspected(exited(137), Some(EngineEventKind::Die(Some(137))));
    records.extend(fixture.tick());
    assert_eq!(failed(&records), (1.into(), 1.into()));
}

#[test]
fn a_force_removed_container_has_not_failed() {
    let mut fixture = Fixture::with_web();
    let mut records = fixture.event(EngineEventKind::Kill(Some(9)), 700);
    records.extend(fixture.event(EngineEventKind::Die(Some(137)), 700));
    records.extend(fixture.tick());
    assert_eq!(failed(&records), (0.into(), 0.into()));
}

#[test]
fn a_crash_looping_container_has_not_failed_once_it_is_stopped() {
    let mut fixture = Fixture::with_web();
    let mut restarting = exited(1);
    "restarting".clone_into(&mut restarting.state);
    let mut records = fixture.inspected(restarting, Some(EngineEventKind::Die(Some(1))));
    records.extend(fixture.tick());
    assert_eq!(failed(&records), (1.into(), 1.into()));
    fixture.inspected(exited(1), Some(EngineEventKind::Stop));
    records.extend(fixture.tick());
    assert_eq!(failed(&records).0, 0);
}

/// Returns two values for each container: the network named in its last `info` record, and whether the
/// container has samples of its network traffic.
fn networks_of(fixture: &mut Fixture, names: [&str; 3]) -> [(Json, bool); 3] {
    let mut records = fixture.tick();
    records.extend(fixture.tick());
    names.map(|name| {
        let info = records
            .iter()
            .rfind(|(topic, _)| *topic == format!("info/docker/p/{name}"));
        let network = info
            .map(|(_, info)| info["network"].clone())
            .unwrap_or_default();
        let metric = format!("metrics/docker/p/{name}/network");
        (network, topics(&records).contains(&metric.as_str()))
    })
}

#[test]
fn a_network_belongs_to_its_creator_regardless_of_configuration() {
    let mut fixture = Fixture::new();
    let dev = " eth0: 10 1 2 3 0 0 0 0 20 1 4 5 0 0 0 0\n";
    // The test sets up two network namespaces: the host's (process 1) and a separate one (process 5). The producer
    // identifies a namespace by the inode of `net/dev`, so the test adds a process to a namespace by creating a hard
    // link to that file.
    fixture.tree.put("/proc/1/net/dev", dev);
    fixture.tree.put("/proc/5/net/dev", dev);

    let mut put = |name: &str, pid: i32, network_mode: &str, namespace_pid: i32| {
        let id = name.repeat(8);
        put_group(&fixture.tree, &id);
        fixture.tree.put(
            &format!("/proc/{pid}/cgroup"),
            &format!("0::/docker/{id}\n"),
        );

        let path = |pid| {
            fixture
                .tree
                .root()
                .path(format!("/proc/{pid}/net/dev").as_ref())
        };
        std::fs::create_dir_all(path(pid).parent().expect("a directory")).expect("made");
        if namespace_pid != pid {
            std::fs::hard_link(path(namespace_pid), path(pid)).expect("linked");
        }

        let mut details = running(&id, name);
        details.pid = Some(pid);
        network_mode.clone_into(&mut details.network_mode);
        let update = DockerUpdate::Inspected(Box::new(details), None);
        fixture
            .containers
            .apply(ENGINE, update, at(0), &mut fixture.lines);
    };

    put("db", 6, "bridge", 5);
    put("app", 7, "container:dbdbdbdbdbdbdbdb", 5);
    put("far", 8, "container:hosthost", 1);
    let of_db = ("container:db".into(), false);
    assert_eq!(
        networks_of(&mut fixture, ["db", "app", "far"]),
        [(Json::Null, true), of_db, ("host".into(), false)]
    );

    // `app` shares the network of `db`. After `db` is removed, the network's traffic is counted for `app`.
    let destroyed = ContainerEvent {
        action: EngineEventKind::Destroy,
        ts_ms: 1500,
    };
    fixture.apply(DockerUpdate::Event("db".repeat(8), destroyed));
    assert_eq!(
        networks_of(&mut fixture, ["app", "far", "db"])[0],
        (Json::Null, true)
    );
}

#[test]
fn without_processes_the_configuration_determines_the_network() {
    let mut fixture = Fixture::new();
    for (name, mode) in [("a", "host"), ("b", "container:a"), ("c", "container:b")] {
        let mut details = running(name, name);
        mode.clone_into(&mut details.network_mode);
        fixture.inspected(details, None);
    }
    let host = ("host".into(), false);
    let expect = [host.clone(), host.clone(), host];
    assert_eq!(networks_of(&mut fixture, ["a", "b", "c"]), expect);
}

#[test]
fn a_crash_and_restart_without_events_is_reported_once() {
    let crashed = |previous_exit: Option<(i64, bool)>| ContainerDetails {
        finished_ms: Some(500),
        previous_exit: previous_exit.map(|(code, oom_killed)| PreviousExit { code, oom_killed }),
        ..restarted(1)
    };
    for (restarts_producer, previous_exit) in [
        (false, Some((137, true))),
        (true, Some((137, true))),
        (true, None),
    ] {
        let mut fixture = Fixture::with_web();
        fixture.tick();
        if restarts_producer {
            fixture.restart();
        }

        let records = fixture.inspected(crashed(previous_exit), None);
        assert_eq!(events(&records), ["die", "restart"]);
        assert_eq!(
            (&records[0].1["failed"], &records[1].1["failed"]),
            (&1.into(), &1.into())
        );
        assert_eq!(
            records[0].1["exit_code"].as_i64(),
            previous_exit.map(|(code, _)| code)
        );

        fixture.tick();
        fixture.restart();
        assert_eq!(
            events(&fixture.inspected(crashed(previous_exit), None)),
            [""; 0]
        );
    }

    let mut installed_later = Fixture::new();
    assert_eq!(
        events(&installed_later.inspected(crashed(None), None)),
        [""; 0]
    );
}

#[test]
fn two_engines_keep_their_own_containers_and_names() {
    const PODMAN: &str = "unix:///run/user/1000/podman/podman.sock";

    let from_podman = |fixture: &mut Fixture, update| {
        fixture
            .containers
            .apply(PODMAN, update, at(0), &mut fixture.lines);
        topics(&fixture.take_records()).join(" ")
    };
    let web = || DockerUpdate::Inspected(Box::new(running("ffff", "web")), None);
    let listed = || DockerUpdate::Listed(["ffff".to_owned()].into());
    let mut fixture = Fixture::with_web();
    assert_eq!(from_podman(&mut fixture, listed()), "");
    assert_eq!(
        from_podman(&mut fixture, web()),
        "info/docker/p/web@podman-1000"
    );

    fixture.tick();

    // After a restart, Podman responds first.
    fixture.restart();
    fixture.containers.add_engine(ENGINE);
    assert_eq!(from_podman(&mut fixture, listed()), "");
    assert_eq!(
        from_podman(&mut fixture, web()),
        "info/docker/p/web@podman-1000"
    );

    fixture.apply(DockerUpdate::Disconnected("idle".to_owned()));
    assert_eq!(fixture.containers.engine_error(), "");
    assert_eq!(
        topics(&fixture.apply(DockerUpdate::Listed(HashSet::new()))),
        ["info/docker/p/web"]
    );
    from_podman(&mut fixture, DockerUpdate::Disconnected("lost".to_owned()));
    assert_eq!(fixture.containers.engine_error(), "lost");
}
