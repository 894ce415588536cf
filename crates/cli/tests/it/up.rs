//! Tests of `aklight up` as users run it: with real processes, which measure this host.

use std::collections::BTreeSet;
use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};

use nix::sys::signal::{Signal, kill};
use nix::sys::stat::Mode;
use nix::unistd::{Pid, mkfifo};

use crate::support::{
    RunningProcess, aklight, children, error_of, free_port, free_ports, is_alive, run, send,
    serve_command, stdout_of, temp_dir, wait_until,
};

fn up(port: u16, dir: &Path, extra_args: &[&str]) -> RunningProcess {
    let dir = dir.to_str().expect("text");
    let port = port.to_string();
    let args = [
        &["up", "--samples", "--port", &port, "--dir", dir],
        extra_args,
    ]
    .concat();
    RunningProcess::start(aklight(&args))
}

/// Waits until no other test runs a cluster with producers and a consumer. Several of those, built without
/// optimization, need more than two slow cores, and their brokers then miss heartbeats.
fn cluster_permit() -> MutexGuard<'static, ()> {
    static CLUSTER: Mutex<()> = Mutex::new(());
    CLUSTER.lock().unwrap_or_else(PoisonError::into_inner)
}

const SINGLE_BROKER: [&str; 1] = ["--brokers=1"];

/// Returns the paths of a directory and of everything in it, recursively.
fn walk_dir(dir: &Path) -> Vec<PathBuf> {
    let mut found = vec![dir.to_owned()];
    let mut next = 0;
    while let Some(path) = found.get(next).cloned() {
        if path.is_dir() {
            let entries = std::fs::read_dir(&path).expect("a directory");
            found.extend(entries.map(|entry| entry.expect("listed").path()));
        }
        next += 1;
    }
    found
}

fn child_of(up: &RunningProcess, word: &str) -> u32 {
    let all = children(up.child.id());
    let found = all
        .iter()
        .find(|(_, line)| line.split(' ').any(|part| part == word));
    found
        .unwrap_or_else(|| panic!("no child with {word}: {all:?}"))
        .0
}

/// Returns the partitions and offsets that consumer1 has printed. It prints them as in "(p0@12)".
fn positions(lines: &[String]) -> Vec<(String, u64)> {
    lines
        .iter()
        .filter(|line| line.starts_with("consumer1"))
        .filter_map(|line| {
            let (partition, offset) = line
                .rsplit_once("(p")?
                .1
                .strip_suffix(')')?
                .split_once('@')?;
            Some((partition.to_owned(), offset.parse().ok()?))
        })
        .collect()
}

#[test]
fn all_services_run_and_sigint_stops_them_in_order() {
    let _permit = cluster_permit();
    let dir = temp_dir();
    let mut up = up(free_ports(3), dir.path(), &[]);
    for producer in ["producer1", "producer2"] {
        for metric in ["cpu", "memory", "disk", "network"] {
            let topic = format!("metrics/docker/{producer}/{metric}");
            if !up
                .stdout_lines
                .iter()
                .any(|line| line.starts_with("consumer1") && line.contains(&topic))
            {
                up.wait_for(&["consumer1 | ", &topic]);
            }
        }
    }

    let processes = children(up.child.id());
    assert_eq!(processes.len(), 6, "{processes:?}");
    up.signal(Signal::SIGINT);
    assert_eq!(up.wait().code(), Some(130));
    assert!(
        processes.iter().all(|(pid, _)| !is_alive(*pid)),
        "{processes:?}"
    );

    let ended = |name: &str| {
        let text = format!("{name} ended with exit code 0");
        let found = up
            .stdout_lines
            .iter()
            .position(|line| line.starts_with("up ") && line.contains(&text));
        found.unwrap_or_else(|| panic!("no {text:?} in:\n{}", up.stdout_lines.join("\n")))
    };
    assert!(ended("consumer1") < ended("producer1").min(ended("producer2")));

    let first_broker = (1..=3)
        .map(|n| ended(&format!("broker{n}")))
        .min()
        .expect("three");
    assert!(ended("producer1").max(ended("producer2")) < first_broker);
}

#[test]
fn the_consumer_resumes_after_a_restart() {
    let dir = temp_dir();
    let port = free_ports(3);
    let mut printed = Vec::new();
    for _ in 0..2 {
        let mut up = up(port, dir.path(), &SINGLE_BROKER);
        for _ in 0..10 {
            up.wait_for(&["consumer1 | ", "metrics/docker/"]);
        }
        up.signal(Signal::SIGTERM);
        assert_eq!(up.wait().code(), Some(0), "SIGTERM is a clean shutdown");
        printed.extend(positions(&up.stdout_lines));
    }

    let distinct: BTreeSet<_> = printed.iter().cloned().collect();
    assert_eq!(distinct.len(), printed.len(), "printed twice: {printed:?}");

    // Checks that the consumer skipped no record: it must have printed every record in the log up
    // to the last offset that it printed.
    let mut up = up(port, dir.path(), &[]);
    up.wait_for(&["up ", "ready"]);
    let brokers = format!("--brokers=127.0.0.1:{port}");
    let stored = stdout_of(&[
        "fetch",
        "metrics/docker/#",
        "--max",
        "10000",
        "--output=json",
        &brokers,
    ]);

    let mut compared = 0;
    for line in stored.lines() {
        let record: serde_json::Value = serde_json::from_str(line).expect("json");
        let position = (
            record["partition"].to_string(),
            record["offset"].as_u64().expect("offset"),
        );
        let last = printed
            .iter()
            .filter(|(p, _)| *p == position.0)
            .map(|(_, offset)| *offset)
            .max();
        if last.is_some_and(|last| position.1 <= last) {
            compared += 1;
            assert!(distinct.contains(&position), "never printed: {position:?}");
        }
    }
    assert_eq!(compared, distinct.len());
}

#[test]
fn the_address_of_the_web_ui_is_repeated_after_the_startup_messages() {
    let _permit = cluster_permit();
    let dir = temp_dir();
    let port = free_ports(1);
    let mut up = up(port, dir.path(), &SINGLE_BROKER);

    up.wait_for(&[
        "AKLight is running",
        &format!("http://127.0.0.1:{}/", port + 70),
    ]);
}

#[test]
fn a_dead_process_is_reported_and_restarted() {
    let _permit = cluster_permit();
    let dir = temp_dir();
    let mut up = up(free_ports(3), dir.path(), &[]);
    up.wait_for(&["consumer1 | ", "metrics/docker/producer1/cpu"]);
    let producer = child_of(&up, "--id=producer1");
    send(producer, Signal::SIGKILL);
    up.wait_for(&["up ", "producer1 was killed by SIGKILL", "started again"]);

    // A sample that is printed now may still be one of the killed process.
    wait_until("the producer runs again", || {
        let all = children(up.child.id());
        all.iter()
            .any(|(pid, line)| *pid != producer && line.contains("--id=producer1"))
    });
    up.wait_for(&["consumer1 | ", "metrics/docker/producer1/cpu"]);

    for broker in 1..=3 {
        send(
            child_of(&up, &format!("--node-id={broker}")),
            Signal::SIGKILL,
        );
        let output = format!("broker{broker} was killed by SIGKILL");
        up.wait_for(&["up ", &output, "started again"]);
        up.wait_for(&[&format!("broker{broker}"), "serves clients"]);
        up.wait_for(&["consumer1 | ", "metrics/docker/producer1/cpu"]);
        up.wait_for(&["consumer1 | ", "metrics/docker/producer2/cpu"]);
    }

    let printed = positions(&up.stdout_lines);
    let distinct: BTreeSet<_> = printed.iter().collect();
    assert_eq!(
        distinct.len(),
        printed.len(),
        "printed twice:\n{}",
        up.stdout_lines.join("\n")
    );
}

/// The broker and one producer are suspended. Of the consumer, only the main loop is blocked. The other producer has
/// no broker meanwhile, which is no reason to restart it.
#[test]
fn a_process_that_hangs_is_reported_and_restarted() {
    let dir = temp_dir();
    let mut up = up(
        free_ports(3),
        dir.path(),
        &["--brokers=1", "--hang-timeout=10s"],
    );
    up.wait_for(&["consumer1 | ", "metrics/docker/producer1/cpu"]);
    let producer = child_of(&up, "--id=producer1");
    let collectors = children(producer);

    // Opening a FIFO blocks until it has a writer.
    let rules = dir.path().join("demo.toml");
    let saved_rules = dir.path().join("saved.toml");
    std::fs::rename(&rules, &saved_rules).expect("renamed");
    mkfifo(&rules, Mode::S_IRWXU).expect("created");
    send(child_of(&up, "consumer"), Signal::SIGHUP);
    send(child_of(&up, "broker"), Signal::SIGSTOP);
    send(collectors[0].0, Signal::SIGSTOP);
    send(producer, Signal::SIGSTOP);

    for name in ["broker1", "producer1", "consumer1"] {
        let text = format!("{name} was killed because it did not respond; it is started again");
        wait_until(&text, || {
            up.poll();
            up.stdout_lines.iter().any(|line| line.contains(&text))
        });
    }
    wait_until("the collectors have exited", || {
        collectors.iter().all(|(pid, _)| !is_alive(*pid))
    });

    // The new consumer may have opened the FIFO already. It then gets the rules from there.
    let mut fifo = File::options()
        .read(true)
        .write(true)
        .open(&rules)
        .expect("opened");
    std::fs::rename(&saved_rules, &rules).expect("renamed");
    std::io::copy(&mut File::open(&rules).expect("opened"), &mut fifo).expect("written");
    drop(fifo);

    up.wait_for(&["consumer1 | ", "metrics/docker/producer1/cpu"]);
    let output = up.stdout_lines.join("\n");
    assert_eq!(
        output.matches("has not responded for").count(),
        3,
        "{output}"
    );
}

#[test]
fn serve_sends_keep_alive_messages_to_systemd() {
    let dir = temp_dir();
    let path = dir.path().join("notify");
    let systemd = UnixDatagram::bind(&path).expect("bound");
    systemd.set_nonblocking(true).expect("set");

    // As systemd does, the shell sets the variable to the id of the process that becomes `aklight serve`.
    let serve = serve_command(dir.path(), free_port(), &[]);
    let mut command = Command::new("sh");
    command
        .args(["-c", r#"WATCHDOG_PID=$$ exec "$0" serve"#])
        .arg(serve.get_program())
        .envs(
            serve
                .get_envs()
                .filter_map(|(name, value)| Some((name, value?))),
        )
        .env("NOTIFY_SOCKET", &path)
        .env("WATCHDOG_USEC", "2000000");
    let mut serve = RunningProcess::start(command);
    serve.wait_for(&["up ", "ready"]);

    let mut message = [0; 64];
    for _ in 0..3 {
        let length = wait_until("a message", || systemd.recv(&mut message).ok());
        assert_eq!(&message[..length], b"WATCHDOG=1");
    }

    // A child that inherited these variables would send nothing to `aklight serve`, and would be killed.
    let broker = child_of(&serve, "broker");
    let environment = std::fs::read_to_string(format!("/proc/{broker}/environ")).expect("read");
    assert!(!environment.contains("WATCHDOG_PID") && environment.contains("NOTIFY_SOCKET=@"));
}

#[test]
fn a_cluster_keeps_its_broker_count_across_restarts() {
    let dir = temp_dir();
    let port = free_ports(3);
    for extra_args in [&["--brokers=3"][..], &[]] {
        // Other users can often read directories and files that were copied. The test sets those
        // permissions, to check that `aklight up` makes everything private.
        for path in walk_dir(dir.path()) {
            let mode = if path.is_dir() { 0o755 } else { 0o644 };
            std::fs::set_permissions(path, Permissions::from_mode(mode)).expect("opened");
        }

        let mut up = up(port, dir.path(), extra_args);
        up.wait_for(&["up ", "ready", &format!("http://127.0.0.1:{}/", port + 70)]);
        let processes = children(up.child.id());
        assert_eq!(
            processes
                .iter()
                .filter(|(_, line)| line.contains("--peers"))
                .count(),
            3
        );

        up.signal(Signal::SIGTERM);
        assert_eq!(up.wait().code(), Some(0));
        let paths = walk_dir(dir.path());
        let mode = |path: &Path| std::fs::metadata(path).expect("there").permissions().mode();
        let open: Vec<_> = paths
            .iter()
            .filter(|path| mode(path) & 0o077 != 0)
            .collect();
        assert!(
            paths.len() > 20 && open.is_empty(),
            "others can read {open:?}"
        );
    }

    let text = error_of(&[
        "up",
        "--brokers=5",
        "--dir",
        dir.path().to_str().expect("text"),
    ]);
    assert!(text.contains("--brokers 3"), "{text}");
}

/// Tests `aklight serve` as an init system would run it. The command must keep all data in one directory.
/// If it is killed, its child processes must end too, and the next start must continue with the same
/// data.
#[test]
fn serve_monitors_a_host_and_resumes_after_a_kill() {
    let dir = temp_dir();
    let port = free_port();
    let serve = || {
        let dir = format!("--dir={}", dir.path().display());
        let line = format!("--listen=127.0.0.1:{port}");
        let http = format!("--listen-http=127.0.0.1:{}", port + 70);
        RunningProcess::start(aklight(&["serve", &dir, &line, &http]))
    };
    let brokers = format!("--brokers=127.0.0.1:{port}");
    let mut first = serve();
    first.wait_for(&["consumer ", "alerting active: ", ", 1 host, "]);

    let processes = children(first.child.id());
    assert_eq!(processes.len(), 3, "{processes:?}");
    let name = |pid: u32| std::fs::read_to_string(format!("/proc/{pid}/comm")).expect("a name");
    assert!(
        processes.iter().all(|(pid, _)| name(*pid) != "exe\n"),
        "{processes:?}"
    );

    first.kill();
    wait_until("all children have exited", || {
        processes.iter().all(|(pid, _)| !is_alive(*pid))
    });
    let mut second = serve();
    second.wait_for(&["up ", "ready"]);
    assert!(stdout_of(&["topics", "metrics/docker/+/cpu", &brokers]).contains("/cpu"));

    second.wait_for(&["consumer ", "alerting active: "]);
    second.signal(Signal::SIGHUP);
    second.wait_for(&["consumer ", "no rules file to reload"]);
    second.signal(Signal::SIGTERM);
    assert_eq!(second.wait().code(), Some(0));
    let exists = |name: &str| dir.path().join(name).exists();
    assert!(exists("data") && exists("spool") && exists("offsets"));
}

/// The test only waits for the consumer's log, so the webhook need not exist.
#[test]
fn a_service_with_a_channel_starts_its_consumer_although_the_broker_cannot_start() {
    let dir = temp_dir();
    std::fs::write(dir.path().join("data"), "x").expect("written");
    let port = free_port();
    let mut command = serve_command(dir.path(), port, &[]);
    command.env("AKLIGHT_WEBHOOK_URL", "http://127.0.0.1:9/");
    let mut serve = RunningProcess::start(command);
    serve.wait_for(&["consumer ", "no broker responds"]);
    std::fs::remove_file(dir.path().join("data")).expect("removed");
    serve.wait_for(&["up ", "ready"]);
    serve.wait_for(&["producer "]);
    assert_eq!(children(serve.child.id()).len(), 3);
}

#[test]
fn a_service_reports_a_process_that_is_suspended_or_killed_repeatedly() {
    let scenario = |role: &str, signal: Signal, cause: &str| {
        let dir = temp_dir();
        let port = free_port();
        let mut command = serve_command(dir.path(), port, &["--require-auth"]);
        command
            .env("AKLIGHT_DOCKER", "off")
            .env("AKLIGHT_HANG_TIMEOUT", "1h")
            .env("AKLIGHT_WATCHDOG_TIMEOUT", "20s");

        let mut serve = RunningProcess::start(command);
        serve.wait_for(&["consumer ", "subscribing to"]);
        let count = |serve: &RunningProcess, mark: &str| {
            let lines = serve.stdout_lines.iter();
            lines
                .filter(|line| line.contains(mark) && line.contains("alerting-down"))
                .count()
        };
        let signal_role = |serve: &RunningProcess, signal| {
            for (pid, line) in children(serve.child.id()) {
                if line.contains(&format!(" {role} ")) {
                    // The process may have ended since it was listed.
                    let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
                }
            }
        };

        wait_until("the failure is reported", || {
            signal_role(&serve, signal);
            serve.poll();
            count(&serve, cause) == 1
        });
        signal_role(&serve, Signal::SIGCONT);
        serve.wait_for(&["RESOLVED", "alerting-down"]);
        assert_eq!(count(&serve, "THRESHOLD"), 1, "{:#?}", serve.stdout_lines);
    };
    std::thread::scope(|scope| {
        scope.spawn(|| scenario("consumer", Signal::SIGSTOP, "was suspended"));
        scope.spawn(|| scenario("broker", Signal::SIGKILL, "broker was killed by SIGKILL"));
        scenario(
            "consumer",
            Signal::SIGKILL,
            "consumer was killed by SIGKILL",
        );
    });
}

#[test]
fn a_service_reports_a_broker_that_keeps_crashing_although_rules_are_evaluated_in_between() {
    let dir = temp_dir();
    let mut command = serve_command(dir.path(), free_port(), &["--require-auth"]);
    command.env("AKLIGHT_DOCKER", "off");
    let mut serve = RunningProcess::start(command);
    serve.wait_for(&["consumer ", "subscribing to"]);

    let mut killed = Vec::new();
    wait_until("three brokers are killed", || {
        for (pid, line) in children(serve.child.id()) {
            if line.contains(" broker ") && !killed.contains(&pid) {
                kill(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL).expect("killed");
                killed.push(pid);
            }
        }
        killed.len() == 3
    });
    serve.wait_for(&[
        "process-restarting: AKLight's broker: number of restarts in 10 minutes is 3",
        "the last time, it was killed by SIGKILL",
    ]);
}

#[test]
fn a_service_reports_a_producer_that_cannot_start() {
    let dir = temp_dir();
    let port = free_port();
    let mut command = serve_command(dir.path(), port, &[]);
    command
        .env("AKLIGHT_WEBHOOK_URL", "http://127.0.0.1:9/")
        .env("AKLIGHT_WATCHDOG_TIMEOUT", "10s")
        .env("AKLIGHT_SCRAPE", "ht!tp:/x y");
    RunningProcess::start(command).wait_for(&["alerting-down", "producer ended with exit code 2"]);
}

#[test]
fn a_dead_broker_raises_an_alert_and_a_lost_majority_is_reported_directly() {
    let _permit = cluster_permit();
    let dir = temp_dir();
    let rules = dir.path().join("own.toml");
    let mut built_in = include_str!("../../../../config/rules.toml").split("[[rule]]");
    let rule = built_in
        .find(|rule| rule.contains("\"broker-down\""))
        .expect("built in");
    std::fs::write(
        &rules,
        format!("[[rule]]{}", rule.replace("\nfor = ", "\n#")),
    )
    .expect("written");

    let port = free_ports(3);
    let mut command = aklight(&["up", "--allow-faults", &format!("--port={port}")]);
    command
        .arg("--dir")
        .arg(dir.path())
        .arg("--rules")
        .arg(&rules);

    // The consumer must know the cause by then. A leader takes seconds to step down, and the probes to time out.
    command.env("AKLIGHT_WATCHDOG_TIMEOUT", "35s");
    command.env("AKLIGHT_HANG_TIMEOUT", "1h");
    let mut up = RunningProcess::start(command);
    up.wait_for(&["consumer1 | ", "subscribing to"]);
    let brokers = children(up.child.id());
    let signal = |port: u16, signal| {
        let listens = |line: &str| line.contains(&format!("--listen=127.0.0.1:{port} "));
        send(
            brokers
                .iter()
                .find(|(_, line)| listens(line))
                .expect("a broker")
                .0,
            signal,
        );
    };

    signal(port + 2, Signal::SIGSTOP);
    up.wait_for(&["THRESHOLD", "broker-down: broker 3 is dead"]);
    let list = ["alerts", "list", &format!("--brokers=127.0.0.1:{port}")];
    wait_until("the alert is listed", || {
        stdout_of(&list).contains("broker-down")
    });
    signal(port + 1, Signal::SIGSTOP);
    up.wait_for(&["THRESHOLD", "majority-lost", "dead: broker 2, broker 3"]);

    let doctor = run(&["doctor", &format!("--brokers=127.0.0.1:{port}")]);
    let findings = String::from_utf8_lossy(&doctor.stdout);
    assert!(
        findings.contains("no majority of the brokers is alive"),
        "{findings}"
    );

    [port + 1, port + 2]
        .into_iter()
        .for_each(|port| signal(port, Signal::SIGCONT));
    up.wait_for(&["RESOLVED", "majority-lost"]);
    let fired = |rule: &str| {
        up.stdout_lines
            .iter()
            .filter(|line| line.contains("THRESHOLD") && line.contains(rule))
            .count()
    };
    assert_eq!(
        (fired("majority-lost"), fired("alerting-down")),
        (1, 0),
        "{:#?}",
        up.stdout_lines
    );
}

#[test]
fn no_process_outlives_up() {
    let _permit = cluster_permit();
    let dir = temp_dir();
    let mut up = up(free_ports(3), dir.path(), &[]);
    up.wait_for(&["consumer1 | ", "metrics/docker/producer2/cpu"]);
    let mut processes: Vec<u32> = children(up.child.id())
        .iter()
        .map(|(pid, _)| *pid)
        .collect();
    let collectors: Vec<u32> = processes
        .iter()
        .flat_map(|pid| children(*pid))
        .map(|(pid, _)| pid)
        .collect();

    // Each producer has five child processes that take measurements. The first producer has two more,
    // for containers and their logs.
    assert_eq!((processes.len(), collectors.len()), (6, 12));
    processes.extend(collectors);
    up.signal(Signal::SIGKILL);
    wait_until("all children have exited", || {
        processes.iter().all(|pid| !is_alive(*pid))
    });
}

#[test]
fn up_exits_with_the_reason_if_brokers_cannot_start() {
    for brokers in ["--brokers=1", "--brokers=3"] {
        let dir = temp_dir();
        std::fs::write(dir.path().join("data"), "x").expect("written");
        let mut up = up(free_ports(3), dir.path(), &[brokers]);
        assert_eq!(up.wait().code(), Some(1));
        let output = up.stdout_lines.join("\n");
        assert!(
            output.starts_with("broker") && output.contains("/data"),
            "{output}"
        );
        assert!(output.contains("before it was ready"), "{output}");
        assert!(!output.contains("producer1 | "), "{output}");
    }
}

#[test]
fn a_port_in_use_is_reported_at_once() {
    for (offset, broker) in [(0, "broker1"), (71, "broker2"), (92, "broker3")] {
        // Each case has its own ports, because a child of another test may have inherited the previous listener.
        let port = free_ports(3);
        let port_in_use = port + offset;
        let _listener = std::net::TcpListener::bind(("127.0.0.1", port_in_use)).expect("bound");
        let text = error_of(&["up", "--port", &port.to_string(), "--dir", "/nonexistent"]);
        let parts = [&port_in_use.to_string(), broker, "--port"];
        assert!(parts.iter().all(|part| text.contains(part)), "{text}");
    }
}

#[test]
fn invalid_rules_are_reported_before_anything_starts() {
    let dir = temp_dir();
    let rules = dir.path().join("rules.toml");
    std::fs::write(&rules, "[[rule]]\nnam = \"x\"\n").expect("written");
    let rules = format!("--rules={}", rules.display());
    let port = free_ports(3).to_string();
    let output = run(&["up", "--port", &port, "--dir", "/nonexistent", &rules]);
    assert_eq!(output.status.code(), Some(1));

    let text = String::from_utf8_lossy(&output.stderr);
    assert!(
        text.contains("rules.toml:2") && output.stdout.is_empty(),
        "{text}"
    );
}
