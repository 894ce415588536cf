//! Helpers for tests that run `aklight`.

pub mod terminal;

use std::process::{Command, Output};

pub use aklight_testkit::process::{RunningProcess, children, is_alive, send, wait_for_end};
pub use aklight_testkit::{BrokerProcess, LONG_TIMEOUT as DEADLINE, free_port, free_ports};
use aklight_testkit::{process, wait_within};

/// Returns a command that runs `aklight` with `args`.
pub fn aklight(args: &[&str]) -> Command {
    let mut command = process::program("aklight");
    command.args(args);
    command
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

/// Waits for at most [`DEADLINE`], because these tests run several programs.
#[track_caller]
pub fn wait_until(what: &str, condition: impl FnMut() -> bool) {
    wait_within(DEADLINE, what, condition);
}
