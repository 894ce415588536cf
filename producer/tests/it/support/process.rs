//! Runs the real program as a process, and reads its state from `/proc`.

use std::fs;
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::process::{Command, Stdio};

use aklight_testkit::process::{RunningProcess, children, program};
use aklight_testkit::{TIMEOUT, wait_until};

/// A running producer, which is killed when it is dropped.
pub struct ProducerProcess(RunningProcess);

impl ProducerProcess {
    /// Starts a producer that measures five times a second, and watches no containers.
    pub fn start(brokers: &str, spool: &Path) -> Self {
        Self::start_with(brokers, spool, &["--docker=off"])
    }

    /// Starts a producer with further flags.
    pub fn start_with(brokers: &str, spool: &Path, flags: &[&str]) -> Self {
        let mut command = Self::command(brokers, spool);
        command.args(flags);
        Self::start_command(command)
    }

    /// Returns the command of a producer that measures five times a second.
    pub fn command(brokers: &str, spool: &Path) -> Command {
        let mut command = program("aklight-agent");
        command
            .args(["--id", "p1", "--brokers", brokers, "--spool-dir"])
            .arg(spool)
            .env("AKLIGHT_INTERVAL", "200ms")
            .env_remove("DOCKER_HOST")
            .stderr(Stdio::piped());
        command
    }

    pub fn start_command(command: Command) -> Self {
        Self(RunningProcess::start_with_timeout(command, TIMEOUT))
    }

    /// Returns the id of the child process called `name`. Both its short name (in `ps`) and its
    /// whole command line (in `ps aux`) must match `name`.
    pub fn collector(&self, name: &str) -> Option<u32> {
        // The kernel truncates the short name (`comm`) to 15 bytes, so only these are compared.
        let short = &name[..name.len().min(15)];
        children(self.pid())
            .into_iter()
            .map(|(pid, _)| pid)
            .find(|pid| {
                let comm = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
                let cmdline =
                    fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
                comm.trim() == short && cmdline.trim_end_matches('\0') == name
            })
    }

    /// Waits until the three collectors that always run have set their process names. Returns
    /// their process ids.
    pub fn collectors(&self) -> [u32; 3] {
        ["cpu_collector", "mem_collector", "disk_collector"]
            .map(|name| wait_until(name, || self.collector(name)))
    }

    /// Waits until the log contains `text`, and returns how often it does. A thread collects the log, so a line may
    /// appear only after a later record has reached the broker.
    pub fn wait_and_count_in_log(&self, text: &str) -> usize {
        wait_until(text, || self.log().contains(text));
        self.log().matches(text).count()
    }
}

impl Deref for ProducerProcess {
    type Target = RunningProcess;

    fn deref(&self) -> &RunningProcess {
        &self.0
    }
}

impl DerefMut for ProducerProcess {
    fn deref_mut(&mut self) -> &mut RunningProcess {
        &mut self.0
    }
}
