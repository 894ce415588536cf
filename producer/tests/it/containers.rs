//! Tests with the containers of a real container engine.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::Value;

use crate::support::{FakeBroker, ProducerProcess, dir_and_broker, wait_until};

const IMAGE: &str = "debian:bookworm-slim";

fn docker(args: &[&str]) -> Result<String, String> {
    let output = Command::new("docker")
        .args(args)
        .output()
        .map_err(|error| error.to_string())?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(text(&output.stderr))
    }
}

/// A container, removed when dropped.
struct Container {
    name: String,
}

impl Container {
    fn run(label: &str, flags: &[&str], command: &str) -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::SeqCst);
        let name = format!("akt-docker-{label}-{}-{number}", std::process::id());
        let run_args = ["run", "--pull=never", "--detach", "--name", &name];
        let image_args = [IMAGE, "sh", "-c", command];
        docker(&[&run_args[..], flags, &image_args[..]].concat()).expect("a container");
        Self { name }
    }

    fn topic(&self, kind: &str, metric: &str) -> String {
        format!("{kind}/docker/p1/{}{metric}", self.name)
    }

    fn remove(&self) {
        docker(&["rm", "--force", &self.name]).expect("removed");
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        let _ = docker(&["rm", "--force", &self.name]);
    }
}

/// Starts a producer that watches only the containers of these tests, once a second.
fn start_producer(broker: &FakeBroker, spool: &Path) -> ProducerProcess {
    let include = format!("--include=akt-docker-*-{}-*", std::process::id());
    ProducerProcess::start_with(&broker.name(), spool, &[&include, "--interval=1s"])
}

fn samples(broker: &FakeBroker, topic: &str) -> Vec<Value> {
    broker
        .records_in(topic)
        .into_iter()
        .map(|record| record.sample)
        .collect()
}

fn wait_for(broker: &FakeBroker, topic: &str, matches: impl Fn(&Value) -> bool) -> Value {
    wait_until(topic, || {
        samples(broker, topic)
            .into_iter()
            .find(|sample| matches(sample))
    })
}

/// Returns the CPU use that `docker stats` shows, in percent of one CPU.
fn docker_stats(name: &str) -> f64 {
    let format = "{{.CPUPerc}}";
    let text = docker(&["stats", "--no-stream", "--format", format, name]).expect("stats");
    text.trim_end_matches('%').parse().expect("a number")
}

#[test]
#[ignore = "needs Docker and the image debian:bookworm-slim"]
fn the_samples_of_a_busy_container_agree_with_docker_stats() {
    let (dir, broker) = dir_and_broker();
    let flags = [
        "--cpus=0.1",
        "--memory=64m",
        "--pids-limit=50",
        "--label=aklight.alert.cpu=> 9",
    ];
    let busy = Container::run("busy", &flags, "while :; do :; done");
    let _producer = start_producer(&broker, dir.path());
    let cpu = busy.topic("metrics", "/cpu");
    wait_until("samples", || samples(&broker, &cpu).len() >= 3);

    let engine_values: Vec<f64> = (0..3).map(|_| docker_stats(&busy.name)).collect();
    let producer_values: Vec<f64> = samples(&broker, &cpu)
        .iter()
        .filter_map(|sample| sample["value"].as_f64())
        .collect();

    // The producer and the container engine measure during different seconds. The results are still
    // comparable, because the CPU quota keeps the container's use near 10 % in every second. Even a
    // busy host gives the container these 10 %.
    let mean = |values: &[f64]| values.iter().sum::<f64>() / values.len() as f64;
    let difference = (mean(&engine_values) - mean(&producer_values[1..])).abs();
    assert!(
        difference < 4.0,
        "producer {producer_values:?}, engine {engine_values:?}"
    );

    let last = |metric: &str| {
        wait_until(metric, || {
            samples(&broker, &busy.topic("metrics", metric)).pop()
        })
    };
    assert_eq!(last("/cpu")["limit_cpus"], 0.1);
    assert_eq!(last("/memory")["limit_bytes"], 64 << 20);
    assert_eq!(
        (&last("/pids")["value"], &last("/pids")["limit"]),
        (&1.into(), &50.into())
    );

    wait_for(&broker, &busy.topic("metrics", "/throttling"), |sample| {
        sample["value"].as_f64().is_some_and(|value| value > 0.0)
            && sample["throttled_us"].as_u64().is_some_and(|us| us > 0)
    });
    assert!(last("/network")["rx_bytes"].is_u64() && last("/disk")["read_bytes"].is_u64());
    assert_eq!(
        (&last("/state")["value"], &last("/restarts")["value"]),
        (&1.into(), &0.into())
    );

    let info = samples(&broker, &busy.topic("info", ""))
        .pop()
        .expect("info");
    assert_eq!(
        (&info["image"], &info["limit_cpus"]),
        (&IMAGE.into(), &0.1.into())
    );
    assert_eq!(info["aklight.alert.cpu"], "> 9");
    assert!(
        info["source"]
            .as_str()
            .is_some_and(|s| s.starts_with("cgroup")),
        "{info}"
    );
}

#[test]
#[ignore = "needs Docker and the image debian:bookworm-slim"]
fn an_oom_kill_is_reported_with_the_last_minute() {
    let (dir, broker) = dir_and_broker();
    let _producer = start_producer(&broker, dir.path());
    let flags = ["--memory=32m", "--memory-swap=32m"];
    let script = "until [ -e /fail ]; do sleep 0.2; done; exec tail /dev/zero";
    let killed = Container::run("oom", &flags, script);
    wait_until("samples", || {
        samples(&broker, &killed.topic("metrics", "/cpu")).len() >= 3
    });

    // The command fails if the container exits before the engine has collected its result.
    let _ = docker(&["exec", &killed.name, "touch", "/fail"]);

    let events = killed.topic("events", "");
    let die = wait_for(&broker, &events, |event| event["event"] == "die");
    assert_eq!(
        (&die["exit_code"], &die["oom_killed"]),
        (&137.into(), &1.into())
    );
    assert_eq!(die["failed"], 1);

    for list in ["last_cpu", "last_memory", "last_memory_bytes"] {
        let list = die[list].as_array().expect(list);
        assert!(list.len() >= 2, "{die}");
    }
    assert!(die["last_ts"].as_u64() <= die["ts"].as_u64(), "{die}");

    wait_for(&broker, &events, |event| event["event"] == "oom");
    let state = killed.topic("metrics", "/state");
    let state = wait_for(&broker, &state, |state| state["state"] == "exited");
    assert_eq!((&state["value"], &state["failed"]), (&0.into(), &1.into()));
    assert_eq!(
        (&state["exit_code"], &state["oom_killed"]),
        (&137.into(), &1.into())
    );

    // The producer must send the `die` event before the sample that shows the container as exited.
    let records = broker.records();
    let position = |topic: &str, field: &str, value: &Value| {
        records
            .iter()
            .position(|r| r.topic == topic && r.sample[field] == *value)
    };
    let die = position(&events, "event", &"die".into());
    assert!(
        die < position(
            &killed.topic("metrics", "/state"),
            "state",
            &"exited".into()
        )
    );
}

#[test]
#[ignore = "needs Docker and the image debian:bookworm-slim"]
fn a_removed_container_has_no_more_samples() {
    let (dir, broker) = dir_and_broker();
    let before = Container::run("before", &[], "sleep 600");
    let out = Container::run("out", &["--label=aklight.enable=false"], "sleep 600");
    let _producer = start_producer(&broker, dir.path());
    wait_for(&broker, &before.topic("metrics", "/memory"), |_| true);

    let later = Container::run("later", &[], "sleep 600");
    wait_for(&broker, &later.topic("metrics", "/memory"), |_| true);
    before.remove();
    let info = wait_for(&broker, &before.topic("info", ""), |info| {
        info["value"] == 0
    });
    assert!(info["ts"].is_u64());
    wait_for(&broker, &before.topic("events", ""), |event| {
        event["event"] == "destroy"
    });

    let events: Vec<String> = samples(&broker, &before.topic("events", ""))
        .iter()
        .filter_map(|event| event["event"].as_str().map(str::to_owned))
        .collect();
    assert_eq!(events, ["die", "destroy"]);

    let samples_at_removal = samples(&broker, &before.topic("metrics", "/state")).len();
    let count_before = samples(&broker, &later.topic("metrics", "/state")).len();
    wait_until("further samples of the other container", || {
        samples(&broker, &later.topic("metrics", "/state")).len() > count_before + 2
    });
    assert_eq!(
        samples(&broker, &before.topic("metrics", "/state")).len(),
        samples_at_removal
    );
    assert!(
        broker
            .records()
            .iter()
            .all(|record| !record.topic.contains(&out.name))
    );
}

#[test]
#[ignore = "needs Docker and the image debian:bookworm-slim"]
fn a_crash_looping_container_is_restarting_and_counted() {
    let (dir, broker) = dir_and_broker();
    let _producer = start_producer(&broker, dir.path());
    let failing = Container::run("failing", &["--restart=always"], "sleep 0.3; exit 3");
    let events = failing.topic("events", "");
    let die = wait_for(&broker, &events, |event| event["event"] == "die");
    assert_eq!(
        (&die["exit_code"], &die["oom_killed"]),
        (&3.into(), &0.into())
    );

    let restart = wait_for(&broker, &events, |event| event["event"] == "restart");
    assert!(
        restart["restarts"]
            .as_u64()
            .is_some_and(|restarts| restarts > 0),
        "{restart}"
    );

    let restarts = failing.topic("metrics", "/restarts");
    wait_for(&broker, &restarts, |sample| {
        sample["value"].as_u64().is_some_and(|n| n >= 2)
    });
    let state = failing.topic("metrics", "/state");
    wait_for(&broker, &state, |state| {
        state["failed"] == 1 && state["state"] == "restarting"
    });
}

#[test]
#[ignore = "needs Docker and the image debian:bookworm-slim"]
fn a_container_that_crashes_at_once_has_an_event_without_its_output() {
    let (dir, broker) = dir_and_broker();
    let running = Container::run("running", &[], "sleep 600");
    let _producer = start_producer(&broker, dir.path());
    wait_for(&broker, &running.topic("metrics", "/state"), |_| true);
    let failing = Container::run("at-once", &[], "echo fatal error; exit 5");
    let die = wait_for(&broker, &failing.topic("events", ""), |event| {
        event["event"] == "die"
    });
    assert_eq!(die["exit_code"], 5, "{die}");

    // Users who may not read logs can read events.
    assert!(!die.to_string().contains("fatal error"), "{die}");
}

#[test]
#[ignore = "needs Docker and the image debian:bookworm-slim"]
fn a_requested_stop_is_no_failure_but_a_crash_after_a_harmless_signal_is() {
    let (dir, broker) = dir_and_broker();
    let _producer = start_producer(&broker, dir.path());
    // The main process of a container ignores SIGTERM unless it handles the signal. So all these containers are ended
    // by SIGKILL, which gives exit code 137.
    let run = |name| Container::run(name, &[], "sleep 600");
    let requested = [
        (run("stop"), &["stop", "--time=1"][..]),
        (run("kill"), &["kill"]),
        (run("restart"), &["restart", "--time=1"]),
        (run("remove"), &["rm", "--force"]),
    ];
    let crash = Container::run("crash", &[], "trap '' HUP; sleep 6; exit 5");
    docker(&["kill", "--signal=HUP", &crash.name]).expect("a signal");

    let failure = |container: &Container, exit_code: i64| {
        let topic = container.topic("events", "");
        let die = wait_for(&broker, &topic, |event| event["event"] == "die");
        assert_eq!(die["exit_code"], exit_code, "{die}");
        let states = samples(&broker, &container.topic("metrics", "/state"));
        (
            die["failed"].clone(),
            states.iter().any(|state| state["failed"] == 1),
        )
    };

    for (container, command) in &requested {
        wait_for(&broker, &container.topic("metrics", "/state"), |_| true);
        docker(&[command, &[container.name.as_str()][..]].concat()).expect("done");
        assert_eq!(failure(container, 137), (0.into(), false), "{command:?}");
    }
    assert_eq!(failure(&crash, 5).0, 1);
}

#[test]
#[ignore = "needs Docker and the image debian:bookworm-slim"]
fn exits_while_the_producer_was_stopped_are_reported_by_the_next() {
    let (dir, broker) = dir_and_broker();
    // Each container fails once, when the file /fail appears. The first `seq` makes a restarted container print more
    // lines than an event has. The engine is still reading the lines of the second when the container exits.
    let run = |name, flags: &[&str], fail: &str| {
        let wait = "seq 20; until [ -e /fail ]; do sleep 0.2; done; rm /fail";
        Container::run(name, flags, &format!("{wait}; {fail}"))
    };

    let limited = ["--restart=always", "--memory=32m", "--memory-swap=32m"];
    let cases = [
        (
            run("missed-crash", &["--restart=always"], "exit 4"),
            4,
            "running 1",
        ),
        (
            run("missed-oom", &limited, "exec tail /dev/zero"),
            137,
            "running 1",
        ),
        (run("missed-exit", &[], "exit 5"), 5, "exited 0"),
    ];

    let mut producer = start_producer(&broker, dir.path());
    for (container, ..) in &cases {
        wait_for(&broker, &container.topic("metrics", "/state"), |_| true);
    }
    producer.signal(nix::sys::signal::Signal::SIGTERM);
    producer.wait();

    for (container, _, status) in &cases {
        // The command fails if the container exits before the engine has collected its result.
        let _ = docker(&["exec", &container.name, "touch", "/fail"]);
        let inspect = [
            "inspect",
            "--format={{.State.Status}} {{.RestartCount}}",
            &container.name,
        ];
        wait_until("the failure", || docker(&inspect).as_deref() == Ok(*status));
    }

    let _producer = start_producer(&broker, dir.path());
    for (container, code, _) in &cases {
        let die = wait_for(&broker, &container.topic("events", ""), |record| {
            record["event"] == "die"
        });
        wait_for(&broker, &container.topic("metrics", "/state"), |state| {
            state["failed"] == 1
        });
        assert_eq!(
            (&die["exit_code"], &die["failed"]),
            (&(*code).into(), &1.into()),
            "{die}"
        );
        assert_eq!(die["oom_killed"], u8::from(*code == 137), "{die}");
    }
}

#[test]
#[ignore = "needs Docker and the image debian:bookworm-slim"]
fn an_unhealthy_container_has_the_output_of_its_health_check() {
    let (dir, broker) = dir_and_broker();
    let check = "--health-cmd=echo connection refused; false";
    let flags = [check, "--health-interval=1s", "--health-retries=1"];
    let unhealthy = Container::run("unhealthy", &flags, "sleep 600");
    let _producer = start_producer(&broker, dir.path());
    let topic = unhealthy.topic("metrics", "/state");
    let state = wait_for(&broker, &topic, |state| state["health"] == "unhealthy");
    assert_eq!(state["health_output"], "connection refused");
}
