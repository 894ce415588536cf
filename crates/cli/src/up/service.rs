//! Manages one child process of `aklight up`: starts it, reads its output, stops it, and schedules its restart.
//!
//! The child has its own process group. Ctrl-C in the terminal therefore reaches only `up`, which ends the
//! processes in order. If `up` dies unexpectedly, the kernel ends the child.

use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Child, ChildStderr, ChildStdout, ExitStatus, Stdio};
use std::time::Duration;

use aklight_app::keep_alive::{self, HangDetector};
use aklight_cli_support::child;
use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::console::LineSplitter;
use crate::secret_settings::without_secrets;

/// The restart backoff. It starts low, so that a single failure is hardly noticed, and is capped, so that the process
/// recovers soon after a lasting problem is solved.
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(500))
    .with_max_delay(Duration::from_secs(10))
    .without_max_times();

/// How long a process must run to count as healthy again. Its restart delay is then reset.
const HEALTHY_AFTER_MS: u64 = 30_000;

/// The number of bytes that are read from a pipe at once.
const CHUNK_BYTES: usize = 16 << 10;

/// A child process that is restarted when it dies or hangs.
pub struct ChildService {
    pub name: String,
    /// The stage of the shutdown in which the process is ended. The lowest stage is the first.
    pub stage: u8,
    /// The program that the process runs. `None` stands for `aklight` itself.
    pub program: Option<PathBuf>,
    /// Changes to the inherited environment. A variable without a value is removed.
    pub env: Vec<(&'static str, Option<String>)>,
    /// The standard input, if it is not `/dev/null`.
    pub stdin: Option<OwnedFd>,
    /// `None` if the program sends no keep-alive messages.
    pub hang_detector: Option<HangDetector>,
    args: Vec<String>,
    running: Option<RunningProcess>,
    start_at_ms: Option<u64>,
    restart_delays: ExponentialBackoff,
}

struct RunningProcess {
    child: Child,
    started_ms: u64,
    is_hung: bool,
    stdout: Pipe<ChildStdout>,
    stderr: Pipe<ChildStderr>,
}

/// Standard output or standard error of a child. `reader` is `None` once the output has ended.
struct Pipe<R> {
    reader: Option<R>,
    lines: LineSplitter,
}

impl ChildService {
    /// Creates a process that is not started yet.
    pub fn new(name: &str, stage: u8, args: Vec<String>) -> Self {
        Self {
            name: name.to_owned(),
            stage,
            program: None,
            env: Vec::new(),
            stdin: None,
            hang_detector: None,
            args,
            running: None,
            start_at_ms: None,
            restart_delays: BACKOFF.build(),
        }
    }

    pub fn add_args(&mut self, args: impl IntoIterator<Item = String>) {
        self.args.extend(args);
    }

    /// Returns the command line, without the program.
    pub fn args(&self) -> &[String] {
        &self.args
    }

    pub fn schedule_start(&mut self, now_ms: u64) {
        self.start_at_ms = Some(now_ms);
    }

    /// Returns when the process is to be started, if a start is scheduled.
    pub fn start_at_ms(&self) -> Option<u64> {
        self.start_at_ms
    }

    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Returns for how long the current process has run, or 0 if none runs.
    pub fn uptime_ms(&self, now_ms: u64) -> u64 {
        self.running
            .as_ref()
            .map_or(0, |running| now_ms.saturating_sub(running.started_ms))
    }

    pub fn start(&mut self, now_ms: u64) -> io::Result<()> {
        self.start_at_ms = None;
        let mut command = match &self.program {
            // The jobs server and its workers pass their environment to the programs of users.
            Some(program) => {
                without_secrets(child::command_for(program, &self.args, Signal::SIGTERM))
            }
            None => child::command(&self.args, Signal::SIGTERM),
        };
        for (name, value) in &self.env {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }

        match &mut self.hang_detector {
            Some(detector) => {
                detector.set_env(&mut command);
                detector.watch(now_ms);
            }
            None => keep_alive::remove_env(&mut command),
        }

        if let Some(stdin) = &self.stdin {
            command.stdin(stdin.try_clone()?);
        }
        let mut child = command
            // These variables are removed, because the user may have set them for another cluster.
            .env_remove("AKLIGHT_PEERS")
            .env_remove("AKLIGHT_LISTEN_PEER")
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let stdout = Pipe::new(child.stdout.take())?;
        let stderr = Pipe::new(child.stderr.take())?;
        self.running = Some(RunningProcess {
            child,
            started_ms: now_ms,
            is_hung: false,
            stdout,
            stderr,
        });
        Ok(())
    }

    /// Calls `on_line` for each line that the process has written and that has not been passed on yet.
    pub fn drain_output(&mut self, mut on_line: impl FnMut(&[u8])) {
        if let Some(running) = &mut self.running {
            running.stdout.drain(&mut on_line);
            running.stderr.drain(&mut on_line);
        }
    }

    /// Returns the file descriptors that become readable when the process writes.
    pub fn fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let fds = match &self.running {
            Some(running) => [running.stdout.fd(), running.stderr.fd()],
            None => [None, None],
        };
        fds.into_iter().flatten()
    }

    /// Kills the process if it hangs, and then returns for how long it has not responded.
    pub fn kill_if_hung(&mut self, now_ms: u64) -> Option<Duration> {
        let running = self.running.as_mut()?;
        let duration = self.hang_detector.as_mut()?.check(now_ms)?;
        running.is_hung = true;

        // A process that is suspended or blocked would not handle SIGTERM.
        self.signal(Signal::SIGKILL);
        Some(duration)
    }

    /// Returns the exit reason, if the process has exited. Its last lines are passed to `on_line` first.
    pub fn reap(&mut self, mut on_line: impl FnMut(&[u8])) -> Option<ExitReason> {
        let running = self.running.as_mut()?;
        let status = running.child.try_wait().ok()??;
        self.drain_output(&mut on_line);
        let mut running = self.running.take()?;
        running.stdout.lines.finish(&mut on_line);
        running.stderr.lines.finish(&mut on_line);
        Some(ExitReason {
            status,
            started_ms: running.started_ms,
            is_hung: running.is_hung,
        })
    }

    /// Schedules a restart after the process has ended. Returns the delay until the restart.
    pub fn schedule_restart(&mut self, exit_reason: &ExitReason, now_ms: u64) -> Duration {
        if exit_reason.uptime_ms(now_ms) >= HEALTHY_AFTER_MS {
            self.restart_delays = BACKOFF.build();
        }
        let delay = self.restart_delays.next().unwrap_or_default();
        self.start_at_ms = Some(now_ms + u64::try_from(delay.as_millis()).unwrap_or(u64::MAX));
        delay
    }

    /// Sends a signal to the process, and cancels its restart if one is scheduled.
    pub fn signal_stop(&mut self, signal: Signal) {
        self.start_at_ms = None;
        self.signal(signal);
    }

    /// Sends a signal to the process, if it runs.
    pub fn signal(&self, signal: Signal) {
        if let Some(running) = &self.running
            && let Ok(pid) = i32::try_from(running.child.id())
        {
            // The process may have ended already, so an error does not matter.
            let _ = kill(Pid::from_raw(pid), signal);
        }
    }
}

/// How a process ended.
pub struct ExitReason {
    status: ExitStatus,
    started_ms: u64,
    /// Whether the process was killed because it hung.
    pub is_hung: bool,
}

impl ExitReason {
    /// The exit code, if the process was not killed by a signal.
    pub fn code(&self) -> Option<i32> {
        self.status.code()
    }

    /// Returns for how long the process had run, if it ended at `ended_ms`.
    pub fn uptime_ms(&self, ended_ms: u64) -> u64 {
        ended_ms.saturating_sub(self.started_ms)
    }
}

impl std::fmt::Display for ExitReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.is_hung {
            return write!(f, "was killed because it did not respond");
        }
        match (self.status.code(), self.status.signal()) {
            (Some(code), _) => write!(f, "ended with exit code {code}"),
            (None, Some(signal)) => match Signal::try_from(signal) {
                Ok(signal) => write!(f, "was killed by {signal}"),
                Err(_) => write!(f, "was killed by signal {signal}"),
            },
            (None, None) => write!(f, "ended"),
        }
    }
}

impl<R: Read + AsFd> Pipe<R> {
    fn new(reader: Option<R>) -> io::Result<Self> {
        if let Some(reader) = &reader {
            let flags = OFlag::from_bits_retain(fcntl(reader, FcntlArg::F_GETFL)?);
            fcntl(reader, FcntlArg::F_SETFL(flags | OFlag::O_NONBLOCK))?;
        }
        Ok(Self {
            reader,
            lines: LineSplitter::default(),
        })
    }

    /// Returns the file descriptor, or `None` once the output has ended.
    fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.reader.as_ref().map(AsFd::as_fd)
    }

    /// Reads the bytes that are available, without waiting for more.
    fn drain(&mut self, on_line: &mut impl FnMut(&[u8])) {
        let mut chunk = [0_u8; CHUNK_BYTES];
        while let Some(reader) = &mut self.reader {
            match reader.read(&mut chunk) {
                Ok(0) => self.reader = None,
                Ok(read) => self.lines.push(&chunk[..read], &mut *on_line),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(_) => self.reader = None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_and_resets_after_a_healthy_run() {
        let mut service = ChildService::new("x", 0, Vec::new());
        let exit_reason = ExitReason {
            status: ExitStatus::from_raw(9),
            is_hung: false,
            started_ms: 0,
        };
        let delays: Vec<u128> = (0..6)
            .map(|_| service.schedule_restart(&exit_reason, 100).as_millis())
            .collect();
        assert_eq!(delays, [500, 1000, 2000, 4000, 8000, 10_000]);
        assert_eq!(
            service
                .schedule_restart(&exit_reason, HEALTHY_AFTER_MS)
                .as_millis(),
            500
        );
        assert_eq!(service.start_at_ms(), Some(HEALTHY_AFTER_MS + 500));
    }

    #[test]
    fn an_exit_reason_is_displayed_as_text() {
        let display = |raw| {
            ExitReason {
                status: ExitStatus::from_raw(raw),
                is_hung: false,
                started_ms: 0,
            }
            .to_string()
        };
        assert_eq!(display(9), "was killed by SIGKILL");
        assert_eq!(display(1 << 8), "ended with exit code 1");
    }
}
