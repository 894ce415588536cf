//! Tests of the command `stress` as users run it: real processes, which are measured through
//! `/proc`.
#![allow(clippy::disallowed_methods, reason = "tests use real files and time")]

use std::fs;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// The longest time that a test waits. It is long, because a busy host shares its cores.
const TIMEOUT: Duration = Duration::from_secs(60);

fn start(args: &[&str]) -> Child {
    Command::new(env!("CARGO_BIN_EXE_stress"))
        .args(args)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("started")
}

fn run(args: &[&str]) -> Output {
    start(args).wait_with_output().expect("ran")
}

/// Sends a signal, and waits for the process to end.
fn stop(child: Child, signal: Signal) -> Output {
    let pid = Pid::from_raw(i32::try_from(child.id()).expect("a pid"));
    kill(pid, signal).expect("sent");
    child.wait_with_output().expect("ran")
}

fn wait_until(child: &Child, what: &str, mut condition: impl FnMut(u32) -> bool) {
    let started = Instant::now();
    while !condition(child.id()) {
        assert!(started.elapsed() < TIMEOUT, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn resident_mib(pid: u32) -> u64 {
    let statm = fs::read_to_string(format!("/proc/{pid}/statm")).expect("running");
    let pages: u64 = statm
        .split(' ')
        .nth(1)
        .expect("a field")
        .parse()
        .expect("a number");
    (pages * 4096) >> 20
}

/// Returns the CPU time that a process has used, in clock ticks (hundredths of a second).
fn cpu_ticks(pid: u32) -> u64 {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).expect("running");
    let after_name = stat.rsplit(')').next().expect("fields");
    let number = |n: usize| -> u64 {
        after_name
            .split_whitespace()
            .nth(n)
            .expect("a field")
            .parse()
            .expect("a number")
    };
    number(11) + number(12)
}

fn field(output: &Output, name: &str) -> f64 {
    let text = String::from_utf8_lossy(&output.stdout);
    let rest = text
        .lines()
        .find_map(|line| line.strip_prefix(name))
        .expect(name);
    rest.split_whitespace()
        .next()
        .expect("a value")
        .parse()
        .expect("a number")
}

#[test]
fn cpu_time_is_used_and_reported() {
    // 600 seconds is deliberately far too long, so that the process is still running when the test stops it, even on a
    // busy host.
    let child = start(&["cpu", "600"]);
    wait_until(&child, "half a second of CPU", |pid| cpu_ticks(pid) >= 50);
    let output = stop(child, Signal::SIGTERM);
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert!(field(&output, "CPU seconds") >= 0.5, "{output:?}");
    assert!(field(&output, "cores") >= 1.0, "{output:?}");
}

#[test]
fn a_run_ends_after_its_duration() {
    let output = run(&["cpu", "1"]);
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert!(field(&output, "seconds") >= 1.0, "{output:?}");
}

#[test]
fn memory_is_resident_and_reported_after_sigint() {
    let child = start(&["memory", "600", "64"]);
    wait_until(&child, "64 MiB resident", |pid| resident_mib(pid) >= 64);
    let output = stop(child, Signal::SIGINT);
    assert_eq!(output.status.code(), Some(130), "{output:?}");
    assert_eq!(field(&output, "MiB touched"), 64.0);
    assert!(field(&output, "MiB peak RSS") >= 64.0, "{output:?}");
}

#[test]
fn both_loads_run_together_and_sigterm_exits_with_0() {
    let child = start(&["both", "600", "16"]);
    wait_until(&child, "CPU and memory", |pid| {
        cpu_ticks(pid) >= 20 && resident_mib(pid) >= 16
    });
    let output = stop(child, Signal::SIGTERM);
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("terminated"),
        "{output:?}"
    );
}

#[test]
fn a_spike_stops_on_sigint() {
    let child = start(&["spike", "600"]);
    wait_until(&child, "a burst", |pid| cpu_ticks(pid) >= 20);
    assert_eq!(stop(child, Signal::SIGINT).status.code(), Some(130));
}

#[test]
fn requesting_more_than_the_available_memory_is_an_error() {
    let output = run(&["memory", "1", "1048576"]);
    assert_eq!(output.status.code(), Some(1));
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(text.contains("1048576 MiB were requested"), "{text}");
    assert!(text.contains("are available"), "{text}");
}

#[test]
fn invalid_arguments_are_a_usage_error() {
    for args in [
        &["cpu"][..],
        &["cpu", "0"],
        &["cpu", "-1"],
        &["cpu", "many"],
        &["memory", "1", "0"],
        &["cpu", "1", "2"],
        &["nothing", "1"],
        &[],
    ] {
        let output = run(args);
        assert_eq!(output.status.code(), Some(2), "{args:?}");
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(
            text.contains("Usage") || text.contains("try '--help'"),
            "{args:?}: {text}"
        );
    }
}
