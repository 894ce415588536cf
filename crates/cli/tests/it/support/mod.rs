//! Helpers for tests that run real processes. They find free ports, start child processes and wait for lines of output.

pub mod terminal;

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use aklight_app::ports;
use assert_cmd::cargo::cargo_bin;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// The longest time that a test waits for an event. The limit is generous, because processes run slowly
/// on a busy host. Only a failing test waits for the whole time.
pub const DEADLINE: Duration = Duration::from_secs(90);

/// Returns a command that runs `aklight` with `args`. Any `AKLIGHT_…` variables are removed from its
/// environment.
pub fn aklight(args: &[&str]) -> Command {
    let mut command = Command::new(cargo_bin("aklight"));
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("AKLIGHT_")) {
        command.env_remove(name);
    }
    command.args(args).env("RUST_BACKTRACE", "0").stdin(Stdio::null());
    command
}

/// Reserves consecutive client ports, one for each broker, and returns the first. Also reserves each
/// broker's HTTP port (client port + 70) and its port for other brokers (client port + 90).
pub fn free_ports(brokers: u16) -> u16 {
    let above: Vec<u16> = (0..brokers).flat_map(|n| [n, n + 70, n + 90]).skip(1).collect();
    ports::reserve_with_offsets(&above).expect("free ports")
}

/// Returns a free port for one broker.
pub fn free_port() -> u16 {
    free_ports(1)
}

/// A running process whose standard output is read line by line. Killed when dropped.
pub struct RunningProcess {
    pub child: Child,
    lines: Receiver<String>,
    pub seen: Vec<String>,
}

impl RunningProcess {
    pub fn start(mut command: Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).spawn().expect("started");
        let stdout = child.stdout.take().expect("piped");
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines() {
                let Ok(line) = line else { return };
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Self { child, lines, seen: Vec::new() }
    }

    /// Waits for a line that contains all of these parts, and returns it.
    pub fn wait_for(&mut self, parts: &[&str]) -> String {
        let started = Instant::now();
        loop {
            let left = DEADLINE.saturating_sub(started.elapsed());
            match self.lines.recv_timeout(left) {
                Ok(line) => {
                    self.seen.push(line.clone());
                    if parts.iter().all(|part| line.contains(part)) {
                        return line;
                    }
                }
                Err(error @ (RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected)) => {
                    panic!("no line with {parts:?} ({error}); seen:\n{}", self.seen.join("\n"))
                }
            }
        }
    }

    /// Reads the next line if it is already there. Returns the last line that was read.
    pub fn poll(&mut self) -> Option<&String> {
        self.seen.extend(self.lines.try_recv());
        self.seen.last()
    }

    pub fn signal(&self, signal: Signal) {
        send(self.child.id(), signal);
    }

    /// Waits until the process ends, and reads its remaining lines.
    pub fn wait(&mut self) -> ExitStatus {
        let status = wait_for_end(&mut self.child);
        while let Ok(line) = self.lines.recv_timeout(Duration::from_secs(5)) {
            self.seen.push(line);
        }
        status
    }
}

impl Drop for RunningProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Waits until a process ends.
pub fn wait_for_end(child: &mut Child) -> ExitStatus {
    let mut status = None;
    wait_until("the process ends", || {
        status = child.try_wait().expect("waited");
        status.is_some()
    });
    status.expect("ended")
}

/// Runs the command until it ends.
pub fn run(args: &[&str]) -> Output {
    aklight(args).output().expect("ran")
}

/// Runs the command, which must succeed, and returns what it printed.
pub fn stdout_of(args: &[&str]) -> String {
    let output = run(args);
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("text")
}

pub fn send(pid: u32, signal: Signal) {
    kill(Pid::from_raw(i32::try_from(pid).expect("a pid")), signal).expect("sent");
}

pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < DEADLINE, "never: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Returns the pid and the command line of each child of a process. The words of a command line are
/// separated by spaces.
pub fn children(pid: u32) -> Vec<(u32, String)> {
    let list = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    list.split_whitespace()
        .map(|child| {
            let words = fs::read(format!("/proc/{child}/cmdline")).unwrap_or_default();
            let words = String::from_utf8_lossy(&words).replace('\0', " ");
            (child.parse().expect("a pid"), words)
        })
        .collect()
}

/// Returns whether a process exists and is not a zombie.
pub fn is_alive(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(')').next().is_some_and(|rest| !rest.is_empty() && !rest.starts_with(" Z"))
}
