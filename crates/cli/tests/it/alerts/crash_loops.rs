//! Containers that fail periodically, under the built-in rules. Replies of a container engine pass through the
//! producer's collector, and its records through the consumer's rule engine. The clock is injected.

use std::io::{PipeReader, PipeWriter, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::time::Duration;

use aklight_common::clock::{SharedClock, SystemClock};
use aklight_notify::render::overall_state;
use aklight_producer::docker::DockerConfig;
use aklight_producer::docker::cgroup::CgroupHierarchies;
use aklight_producer::docker::containers::{ContainerRegistry, DockerUpdate};
use aklight_producer::docker::details::ContainerDetails;
use aklight_producer::docker::events::{ContainerEvent, EngineEventKind};
use aklight_producer::host::{ClockReading, FsRoot};
use aklight_producer::pipe::PipeBuffer;
use aklight_producer::record::{PipeMessage, parse_line};
use aklight_producer::sample::mark_interval;
use aklight_rules::DEFAULTS;
use serde_json::{Value, json};

use super::test_consumer::{MINUTE, SECOND, START_MS, TestConsumer};

/// The producer's `--interval`. It is longer than the default so that the hours of these tests take little time.
const INTERVAL_MS: u64 = 5 * SECOND;

/// The default of the consumer's `--group-wait`.
const GROUP_WAIT_MS: u64 = 5 * SECOND;

/// The periods of the failures. They include both sides of each duration in the built-in rules.
const PERIODS_S: [u64; 12] = [10, 30, 55, 65, 70, 125, 195, 240, 295, 330, 480, 600];

/// What happens to the container in each period.
#[derive(Debug, Clone, Copy, PartialEq)]
enum FailureMode {
    /// It exits with code 1.
    Crash,
    /// Its memory is nearly full for most of the period, and then the kernel kills it.
    OutOfMemory,
    /// It is unhealthy for the second half of the period, and then healthy again.
    Unhealthy,
    /// It is unhealthy for the second half of the period, and then exits with code 1.
    UnhealthyThenCrash,
}

/// A producer that watches the container `web`, and a consumer that receives its records.
struct Pipeline {
    containers: ContainerRegistry,
    lines: PipeBuffer,
    pipe: (PipeReader, PipeWriter),
    clock: SharedClock,
    consumer: TestConsumer,
    inspected: Value,
    at_ms: u64,
    spool: tempfile::TempDir,
}

fn timestamp(at_ms: u64) -> String {
    jiff::Timestamp::from_millisecond((START_MS + at_ms).cast_signed())
        .expect("a time")
        .to_string()
}

const ENGINE: &str = "unix:///run/docker.sock";

fn collector(spool: &tempfile::TempDir) -> ContainerRegistry {
    let host = FsRoot::new(spool.path());
    let config = DockerConfig {
        scrape_bytes_max: 0,
        series_labels: Vec::new(),
        producer: "vm".to_owned(),
        addresses: Vec::new(),
        filter: Default::default(),
        host: host.clone(),
        state_dir: spool.path().to_owned(),
        send_logs: true,
        scrape_interval: Duration::from_secs(15),
    };
    ContainerRegistry::new(&config, CgroupHierarchies::find(host), INTERVAL_MS * 1000)
}

impl Pipeline {
    fn new() -> Self {
        Self::with_config(json!({}))
    }

    fn with_config(config: Value) -> Self {
        let spool = tempfile::tempdir().expect("a directory");
        let mut pipeline = Self {
            containers: collector(&spool),
            lines: PipeBuffer::default(),
            pipe: std::io::pipe().expect("a pipe"),
            clock: SystemClock::shared(),
            consumer: TestConsumer::new(DEFAULTS, GROUP_WAIT_MS),
            inspected: json!({"Id": "ab", "Name": "/web", "RestartCount": 0, "Config": config,
                "State": {"Status": "running", "StartedAt": timestamp(0)}}),
            at_ms: 0,
            spool,
        };
        pipeline.event(None);
        pipeline
    }

    fn now(&self) -> ClockReading {
        ClockReading {
            wall_ms: START_MS + self.at_ms,
            monotonic_us: self.at_ms * 1000,
        }
    }

    fn event(&mut self, action: Option<EngineEventKind>) {
        let now = self.now();
        let details =
            ContainerDetails::new(serde_json::from_value(self.inspected.clone()).expect("valid"));
        let cause = action.map(|action| ContainerEvent {
            action,
            ts_ms: now.wall_ms,
        });
        let update = DockerUpdate::Inspected(Box::new(details), cause);
        self.containers.apply(ENGINE, update, now, &mut self.lines);
    }

    fn set_health(&mut self, status: &str) {
        let log = json!([{"ExitCode": 7, "Output": "Failed to connect to localhost port 9200\n"}]);
        self.inspected["State"]["Health"] = json!({"Status": status, "Log": log});
        self.event(Some(EngineEventKind::Health(Some(status.to_owned()))));
    }

    /// The container exits, and Docker restarts it before the next measurement.
    fn crash(&mut self, code: i64) {
        let restarts = self.inspected["RestartCount"].as_u64();
        let now = timestamp(self.at_ms);
        self.inspected["RestartCount"] = json!(restarts.expect("a count") + 1);
        self.inspected["State"] = json!({"Status": "restarting", "ExitCode": code, "FinishedAt": now,
            "OOMKilled": code == 137, "StartedAt": self.inspected["State"]["StartedAt"]});
        if code == 137 {
            self.event(Some(EngineEventKind::Oom));
        }
        self.event(Some(EngineEventKind::Die(Some(code))));
        self.inspected["State"] = json!({"Status": "running", "StartedAt": now, "FinishedAt": now});
        self.event(Some(EngineEventKind::Start));
    }

    /// The container exits with code 1 and is not restarted.
    fn exit(&mut self) {
        self.inspected["State"] = json!({"Status": "exited", "ExitCode": 1,
            "FinishedAt": timestamp(self.at_ms), "StartedAt": self.inspected["State"]["StartedAt"]});
        self.event(Some(EngineEventKind::Die(Some(1))));
    }

    fn event_without_details(&mut self, action: EngineEventKind) {
        let now = self.now();
        let id = self.inspected["Id"].as_str().expect("an id").to_owned();
        let event = ContainerEvent {
            action,
            ts_ms: now.wall_ms,
        };
        let update = DockerUpdate::Event(id, event);
        self.containers.apply(ENGINE, update, now, &mut self.lines);
    }

    fn remove(&mut self) {
        self.event_without_details(EngineEventKind::Destroy);
    }

    /// Returns whether each notification was firing or resolved.
    fn notified_states(&self) -> Vec<&'static str> {
        let sent = self.consumer.sent.iter();
        sent.map(|(_, notification)| overall_state(notification))
            .collect()
    }

    /// Starts a new container of the same name.
    fn create(&mut self) {
        self.inspected["Id"] = json!(format!("{:x}", self.at_ms));
        self.inspected["State"] = json!({"Status": "running", "StartedAt": timestamp(self.at_ms)});
        self.event(Some(EngineEventKind::Start));
    }

    /// Advances the clock by one interval, measures the container, and delivers all records.
    fn measure(&mut self, memory_percent: u64) {
        self.at_ms += INTERVAL_MS;
        let now = self.now();
        let stats = json!({"memory_stats": {"usage": memory_percent, "limit": 100}});
        let stats = Box::new(serde_json::from_value(stats).expect("valid"));
        let update = DockerUpdate::Stats("ab".to_owned(), stats, now);
        self.containers.apply(ENGINE, update, now, &mut self.lines);
        self.tick();
    }

    /// Measures without advancing the clock, and delivers all records.
    fn tick(&mut self) {
        self.containers.tick(self.now(), &mut self.lines);
        self.lines
            .write(self.pipe.1.as_fd(), &self.clock)
            .expect("written");

        let mut bytes = [0; 1 << 15];
        // Without a container there is no line, and the read would block.
        self.pipe.1.write_all(b"\n").expect("written");
        let length = self.pipe.0.read(&mut bytes).expect("read");
        for line in bytes[..length].split(|byte| *byte == b'\n') {
            if let Some(PipeMessage::Record(mut record)) = parse_line(line) {
                mark_interval(&mut record.payload, INTERVAL_MS * 1000);
                self.consumer
                    .record(self.at_ms, &record.topic, &record.payload);
            }
        }
        self.consumer.tick(self.at_ms);
    }

    fn run_period(&mut self, fault: FailureMode, period_ms: u64) {
        let steps = period_ms / INTERVAL_MS;
        for step in 0..steps {
            if step == steps / 2
                && matches!(
                    fault,
                    FailureMode::Unhealthy | FailureMode::UnhealthyThenCrash
                )
            {
                self.set_health("unhealthy");
            }
            self.measure(if fault == FailureMode::OutOfMemory && step > 0 {
                98
            } else {
                20
            });
        }

        match fault {
            FailureMode::Crash | FailureMode::UnhealthyThenCrash => self.crash(1),
            FailureMode::OutOfMemory => self.crash(137),
            FailureMode::Unhealthy => self.set_health("healthy"),
        }
    }

    fn run_stable(&mut self, ms: u64) {
        (0..ms / INTERVAL_MS).for_each(|_| self.measure(20));
    }
}

/// Runs each period for 20 minutes, so that the first hour includes the end of the incident, and some for the whole
/// hour.
fn check_all_periods(fault: FailureMode) {
    let mut failures = Vec::new();
    let cases = PERIODS_S
        .map(|s| (s, 20))
        .into_iter()
        .chain([70, 240, 600].map(|s| (s, 60)));
    for (period_s, minutes) in cases {
        let mut pipeline = Pipeline::new();
        let period_ms = period_s * SECOND;
        while pipeline.at_ms < minutes * MINUTE {
            pipeline.run_period(fault, period_ms);
        }

        let stable_ms = pipeline.at_ms;
        pipeline.run_stable(13 * MINUTE);
        let sent = &pipeline.consumer.sent;
        let firing = sent
            .iter()
            .filter(|(_, notification)| overall_state(notification) == "firing")
            .count();
        let resolved: Vec<_> = sent
            .iter()
            .filter(|(_, notification)| overall_state(notification) == "resolved")
            .collect();
        let is_prompt = |(at_ms, _): &(u64, _)| *at_ms <= period_ms + INTERVAL_MS + GROUP_WAIT_MS;
        let is_correct = if fault == FailureMode::Unhealthy && period_ms / 2 <= MINUTE {
            // The rule waits for a minute.
            sent.is_empty()
        } else {
            sent.first().is_some_and(is_prompt)
                && firing <= 2
                && matches!(resolved[..], [(at_ms, _)] if *at_ms > stable_ms)
                && sent.last() == resolved.last().copied()
        };

        if !is_correct {
            let count = sent.len();
            let transcript = pipeline.consumer.transcript();
            failures.push(format!(
                "{period_s} s for {minutes} min: {count}\n{transcript:.700}"
            ));
        }
    }

    assert!(
        failures.is_empty(),
        "{} cases:\n{}",
        failures.len(),
        failures.join("\n")
    );
}

#[test]
fn a_crash_loop_of_any_period_sends_at_most_three_notifications() {
    check_all_periods(FailureMode::Crash);
}

#[test]
fn an_oom_loop_of_any_period_sends_at_most_three_notifications() {
    check_all_periods(FailureMode::OutOfMemory);
}

#[test]
fn flapping_health_of_any_period_sends_at_most_three_notifications() {
    check_all_periods(FailureMode::Unhealthy);
}

#[test]
fn an_unhealthy_crash_loop_of_any_period_sends_at_most_three_notifications() {
    check_all_periods(FailureMode::UnhealthyThenCrash);
}

#[test]
fn a_crash_loop_of_new_containers_with_one_name_is_one_incident() {
    for (period_s, is_removed_at_once) in [10, 30, 70, 240, 600]
        .map(|s| [(s, true), (s, false)])
        .concat()
    {
        let mut pipeline = Pipeline::new();
        let half_ms = period_s * SECOND / 2;
        while pipeline.at_ms < 30 * MINUTE {
            pipeline.run_stable(half_ms);
            pipeline.exit();
            pipeline.run_stable(if is_removed_at_once { 0 } else { half_ms });
            pipeline.remove();
            pipeline.run_stable(if is_removed_at_once { half_ms } else { 0 });
            pipeline.create();
        }

        pipeline.remove();
        pipeline.run_stable(13 * MINUTE);
        let states = pipeline.notified_states();
        let transcript = pipeline.consumer.transcript();
        assert_eq!(
            states,
            ["firing", "resolved"],
            "{period_s} s, {is_removed_at_once}: {transcript}"
        );
    }
}

#[test]
fn the_exit_of_a_service_is_notified_although_the_engine_removes_it_at_once() {
    struct Case {
        config: Value,
        run_ms: u64,
        exit_code: i64,
        expected: Option<&'static str>,
    }
    let case = |config: &Value, run_ms, exit_code, expected| Case {
        config: config.clone(),
        run_ms,
        exit_code,
        expected,
    };
    let plain = json!({"AttachStdout": true});
    let detached = json!({"AttachStdout": false});
    let server = json!({"ExposedPorts": {"80/tcp": {}}});
    let labelled = json!({"AttachStdout": true, "Labels": {"aklight.alert.state": "failed"}});
    let cases = [
        case(&plain, 2 * MINUTE, 1, Some("stopped with exit code 1")),
        case(&plain, 2 * MINUTE, 0, None),
        case(&plain, 10 * SECOND, 1, None),
        case(&detached, 10 * SECOND, 1, Some("stopped with exit code 1")),
        case(&labelled, 10 * SECOND, 1, Some("stopped with exit code 1")),
        case(&server, 2 * MINUTE, 0, Some("container-ended")),
    ];

    // The engine can describe the container while it removes it, or not at all.
    for (case, is_described) in cases.iter().flat_map(|case| [(case, true), (case, false)]) {
        let mut pipeline = Pipeline::with_config(case.config.clone());
        pipeline.run_stable(case.run_ms);
        let exit = EngineEventKind::Die(Some(case.exit_code));
        if is_described {
            pipeline.inspected["State"] = json!({"Status": "removing", "ExitCode": case.exit_code,
                "StartedAt": timestamp(0), "FinishedAt": timestamp(pipeline.at_ms)});
            pipeline.event(Some(exit));
            pipeline.tick();
        } else {
            pipeline.event_without_details(exit);
        }
        pipeline.remove();
        pipeline.run_stable(14 * MINUTE);

        let transcript = pipeline.consumer.transcript();
        let states = pipeline.notified_states();
        let name = format!("{} {} {is_described}", case.config, case.exit_code);
        if let Some(expected) = case.expected {
            assert_eq!(states, ["firing", "resolved"], "{name}: {transcript}");
            assert!(transcript.contains(expected), "{name}: {transcript}");
        } else {
            assert!(states.is_empty(), "{name}: {transcript}");
        }
    }
}

#[test]
fn a_crash_is_notified_if_the_list_of_containers_has_shown_it_before_its_event() {
    let mut pipeline = Pipeline::new();
    pipeline.run_stable(MINUTE);
    pipeline.inspected["State"] = json!({"Status": "exited", "ExitCode": 1,
        "StartedAt": timestamp(0), "FinishedAt": timestamp(MINUTE)});
    pipeline.event(None);

    pipeline.event(Some(EngineEventKind::Die(Some(1))));
    pipeline.inspected["State"] = json!({"Status": "running", "StartedAt": timestamp(MINUTE)});
    pipeline.event(Some(EngineEventKind::Start));
    pipeline.run_stable(MINUTE);

    assert_eq!(pipeline.notified_states(), ["firing"]);
}

#[test]
fn an_inhibited_alert_is_sent_if_it_outlasts_the_failure() {
    let mut pipeline = Pipeline::new();
    pipeline.run_period(FailureMode::Crash, MINUTE);
    pipeline.set_health("unhealthy");
    pipeline.run_stable(11 * MINUTE);
    assert_eq!(
        pipeline.consumer.sent.len(),
        1,
        "{}",
        pipeline.consumer.transcript()
    );

    pipeline.run_stable(2 * MINUTE);
    let transcript = pipeline.consumer.transcript();
    assert!(
        transcript.contains("FIRING [critical] container-unhealthy"),
        "{transcript}"
    );
}

#[test]
fn an_unhealthy_alert_quotes_the_health_check() {
    let mut pipeline = Pipeline::new();
    pipeline.run_period(FailureMode::Unhealthy, 3 * MINUTE);
    let transcript = pipeline.consumer.transcript();
    let expected = "is unhealthy, for 1m; health check: Failed to connect to localhost port 9200";
    assert!(transcript.contains(expected), "{transcript}");
}

/// The last measurement can fall between the kill and the event that reports it.
#[test]
fn an_oom_alert_shows_the_peak_before_the_kill() {
    let mut pipeline = Pipeline::new();
    for percent in [70, 80, 90, 99, 1] {
        pipeline.measure(percent);
    }
    pipeline.crash(137);
    pipeline.run_stable(MINUTE);
    let transcript = pipeline.consumer.transcript();
    assert!(transcript.contains("memory 99.0 % (peak)"), "{transcript}");
}

#[test]
fn a_crash_while_the_producer_was_stopped_is_notified_once() {
    let mut pipeline = Pipeline::new();
    pipeline.run_stable(MINUTE);
    let crashed = timestamp(2 * MINUTE);
    pipeline.inspected["RestartCount"] = json!(1);
    pipeline.inspected["State"] =
        json!({"Status": "running", "StartedAt": crashed, "FinishedAt": crashed});
    for _ in 0..2 {
        pipeline.at_ms += 30 * MINUTE;
        pipeline.containers = collector(&pipeline.spool);
        pipeline.event(None);
        pipeline.run_stable(13 * MINUTE);
    }

    let states = pipeline.notified_states();
    assert_eq!(
        states,
        ["firing", "resolved"],
        "{}",
        pipeline.consumer.transcript()
    );
}
