//! Test helpers: a consumer process that connects to a fake broker, and fake receivers of notifications.

pub mod certificate;
pub mod mail;
pub mod sender;
pub mod twilio;

use std::ops::Deref;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};

use aklight_common::clock::SystemClock;
pub use aklight_testkit::fake_broker::{FakeBroker, Fault};
use aklight_testkit::process::RunningProcess;
pub use aklight_testkit::{TIMEOUT, until};
use tempfile::TempDir;

pub const FIRED: &str = "*** THRESHOLD EXCEEDED ***";
pub const RESOLVED: &str = "--- RESOLVED ---";

pub fn now_ms() -> u64 {
    SystemClock::shared().wall_ms()
}

pub fn broker_and_dir() -> (FakeBroker, TempDir) {
    (
        FakeBroker::start_ordered(),
        tempfile::tempdir().expect("a directory"),
    )
}

/// Writes a rules file into `dir`, and returns its path.
pub fn write_rules(dir: &Path, rules: &str) -> String {
    let path = dir.join("rules.toml");
    std::fs::write(&path, rules).expect("written");
    path.display().to_string()
}

/// Returns the content of the consumer's state file, which is empty if there is none.
pub fn state_file(dir: &Path) -> String {
    std::fs::read_to_string(dir.join("c1.offsets")).unwrap_or_default()
}

/// A running consumer, whose output is collected.
pub struct ConsumerProcess(RunningProcess);

impl ConsumerProcess {
    pub fn start(broker: &FakeBroker, dir: &Path, args: &[&str], env: &[(&str, &str)]) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_aklight-consumer"));
        command
            .env_clear()
            .envs(env.iter().copied())
            .args(["--brokers", &broker.address.to_string(), "--id", "c1"])
            .args(["--offsets-dir", dir.to_str().expect("text")])
            .args(args)
            .stderr(Stdio::piped());
        Self(RunningProcess::start(command))
    }

    /// Starts a consumer, and waits until it has registered with the broker.
    pub async fn register(
        broker: &FakeBroker,
        dir: &Path,
        args: &[&str],
        env: &[(&str, &str)],
    ) -> Self {
        let before = broker.lock().registrations;
        let consumer = Self::start(broker, dir, args, env);
        until("registered", || broker.lock().registrations > before).await;
        consumer
    }

    pub fn count(&self, text: &str) -> usize {
        self.lines()
            .iter()
            .filter(|line| line.contains(text))
            .count()
    }

    pub async fn until_line(&self, text: &str) {
        until(
            &format!(
                "a line with '{text}' in {:#?}\n{}",
                self.lines(),
                self.log()
            ),
            || self.count(text) > 0,
        )
        .await;
    }

    /// Waits until the process ends. Returns its exit status, its output and its log.
    pub fn wait(mut self) -> (ExitStatus, Vec<String>, String) {
        (self.0.wait(), self.lines(), self.log())
    }

    /// Kills the process with SIGKILL. Returns what it printed.
    pub fn kill(mut self) -> Vec<String> {
        self.0.kill();
        self.lines()
    }
}

impl Deref for ConsumerProcess {
    type Target = RunningProcess;

    fn deref(&self) -> &RunningProcess {
        &self.0
    }
}
