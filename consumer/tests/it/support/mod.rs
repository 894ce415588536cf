//! Test helpers: a consumer process that connects to a fake broker, and fake receivers of notifications.

pub mod certificate;
pub mod mail;
pub mod twilio;

use std::ops::Deref;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

pub use aklight_testkit::fake_broker::{FakeBroker, Fault};
use aklight_testkit::process::RunningProcess;
pub use aklight_testkit::{TIMEOUT, until};

pub fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
    u64::try_from(since.as_millis()).expect("soon enough")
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

    pub fn count(&self, text: &str) -> usize {
        self.lines().iter().filter(|line| line.contains(text)).count()
    }

    pub async fn until_line(&self, text: &str) {
        until(&format!("a line with '{text}' in {:#?}\n{}", self.lines(), self.log()), || {
            self.count(text) > 0
        })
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
