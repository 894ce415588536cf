//! Starts, kills and restarts a child process of an `aklight-chaos` run. Its output goes to a file.
//!
//! Invariant: no child outlives this process. Dropping a [`ChildProcess`] kills it. If this process dies unexpectedly,
//! the kernel kills all children, including paused ones.

use std::fs::{self, File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus, Stdio};
use std::time::Duration;

use aklight_cli_support::child;
use anyhow::Context;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::{sleep, timeout};

/// How long a process may take to shut down. `docker stop` allows the same time in the project's compose file.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);

/// The interval between checks whether a process has exited.
pub const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A child process that can be started, killed and started again.
pub struct ChildProcess {
    /// The name of the process in the output of the run, such as `broker1`.
    pub name: String,
    /// The file that receives the standard output and standard error of the process.
    pub log_path: PathBuf,
    program: Option<PathBuf>,
    args: Vec<String>,
    child: Option<Child>,
    /// Whether the process was sent SIGTERM and may still be running.
    is_stopping: bool,
}

impl ChildProcess {
    /// Prepares a process without starting it. If `program` is `None`, the process runs `aklight`. Its output
    /// goes to a file in `dir`.
    pub fn new(dir: &Path, name: String, program: Option<PathBuf>, args: Vec<String>) -> Self {
        let log_path = dir.join(format!("{name}.log"));
        Self {
            name,
            log_path,
            program,
            args,
            child: None,
            is_stopping: false,
        }
    }

    /// Starts the process. Does nothing if it is running.
    ///
    /// # Errors
    /// When the process cannot be started.
    pub fn start(&mut self) -> anyhow::Result<()> {
        if self.is_stopping {
            self.kill();
        }
        if self.child.is_some() {
            return Ok(());
        }

        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&self.log_path);
        let log: File =
            log.with_context(|| format!("{} cannot be opened", self.log_path.display()))?;

        // If this process dies, the kernel sends the child SIGKILL, because a paused child reacts to no other signal.
        let program = self.program.clone().or_else(|| child::find_program("aklight")).context(
            "the program aklight is neither next to aklight-chaos nor in PATH: run `cargo build -p aklight`")?;
        let mut command = child::command_for(&program, &self.args, Signal::SIGKILL);
        let child = command
            // The environment is cleared, because the user may have set variables for other brokers.
            .env_clear()
            .stdout(Stdio::from(log.try_clone()?))
            .stderr(Stdio::from(log))
            .spawn()
            .with_context(|| format!("{} cannot be started", self.name))?;
        self.child = Some(child);
        Ok(())
    }

    /// Returns the exit status if the process has exited unexpectedly.
    pub fn try_exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().ok()??;
        self.child = None;
        Some(status)
    }

    /// Fails if the process has exited unexpectedly.
    pub fn check(&mut self) -> Result<(), String> {
        let Some(status) = self.try_exit_status() else {
            return Ok(());
        };
        Err(format!(
            "{} exited unexpectedly ({status}): see {}",
            self.name,
            self.log_path.display()
        ))
    }

    /// Kills the process with SIGKILL and waits until it has ended.
    pub fn kill(&mut self) {
        self.is_stopping = false;
        if let Some(mut child) = self.child.take() {
            // Errors are ignored, because the process may already be dead.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Sends a signal to the process if it is running.
    pub fn signal(&self, signal: Signal) {
        if let Some(child) = &self.child
            && let Ok(pid) = i32::try_from(child.id())
        {
            let _ = kill(Pid::from_raw(pid), signal);
        }
    }

    /// Shuts the process down with SIGTERM.
    ///
    /// # Errors
    /// When the process did not end in time and was killed, or when it ended with an error.
    pub async fn terminate(&mut self) -> Result<(), String> {
        self.is_stopping = true;
        self.signal(Signal::SIGCONT);
        self.signal(Signal::SIGTERM);
        let Some(child) = &mut self.child else {
            return Ok(());
        };
        let ended = async {
            loop {
                if let Ok(Some(status)) = child.try_wait() {
                    return status;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let ended = timeout(SHUTDOWN_TIMEOUT, ended).await;
        self.kill();

        match ended {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(format!("{} ended with {status} after SIGTERM", self.name)),
            Err(_) => Err(format!(
                "{} still runs {SHUTDOWN_TIMEOUT:?} after SIGTERM",
                self.name
            )),
        }
    }

    /// Returns the lines of the output that report a panic.
    pub fn panics(&self) -> Vec<String> {
        let log = fs::read(&self.log_path).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let panics = log.lines().filter(|line| line.contains("panicked at"));
        panics
            .map(|line| format!("{}: {line}", self.name))
            .collect()
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        self.kill();
    }
}
