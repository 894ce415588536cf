//! Runs a program as a child process, collects its output, and reads the state of processes from `/proc`.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;
use parking_lot::{Condvar, Mutex};

use crate::{LONG_TIMEOUT, wait_within};

/// How long the output of an exited process may stay open. Its own children may still have the pipe.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the path of a program of this workspace. Cargo names only the programs of the package under test, and puts
/// those of other packages into the same directory.
///
/// # Panics
/// Outside the integration tests of a package that has a program.
fn program_path(name: &str) -> PathBuf {
    let (_, own_program) = std::env::vars()
        .find(|(variable, _)| variable.starts_with("CARGO_BIN_EXE_"))
        .expect("Cargo runs an integration test of a package that has a program");
    Path::new(&own_program).with_file_name(name)
}

/// Returns a command that runs a program of this workspace. Any `AKLIGHT_…` variables are removed from its environment.
pub fn program(name: &str) -> Command {
    let mut command = Command::new(program_path(name));
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("AKLIGHT_")) {
        command.env_remove(name);
    }
    command.env("RUST_BACKTRACE", "0").stdin(Stdio::null());
    command
}

/// The lines of an output stream. A thread reads them, so that the process never blocks on a full pipe.
#[derive(Default)]
struct LineBuffer {
    state: Mutex<LineBufferState>,
    changed: Condvar,
}

#[derive(Default)]
struct LineBufferState {
    lines: Vec<String>,
    /// The number of lines that [`LineBuffer::unread`] has returned.
    position: usize,
    is_open: bool,
}

impl LineBuffer {
    fn collect(stream: Option<impl Read + Send + 'static>) -> Arc<Self> {
        let buffer = Arc::new(Self::default());
        if let Some(stream) = stream {
            buffer.state.lock().is_open = true;
            let buffer = buffer.clone();
            std::thread::spawn(move || {
                for line in BufReader::new(stream).lines().map_while(Result::ok) {
                    buffer.state.lock().lines.push(line);
                    buffer.changed.notify_all();
                }
                buffer.state.lock().is_open = false;
                buffer.changed.notify_all();
            });
        }
        buffer
    }

    /// Returns the lines that were not returned yet. The iterator ends when the stream ends, or after `timeout`.
    fn unread(&self, timeout: Duration) -> impl Iterator<Item = String> {
        let deadline = std::time::Instant::now() + timeout;
        std::iter::from_fn(move || {
            let mut state = self.state.lock();
            let is_waiting =
                |state: &mut LineBufferState| state.is_open && state.position == state.lines.len();
            self.changed
                .wait_while_until(&mut state, is_waiting, deadline);
            let line = state.lines.get(state.position).cloned()?;
            state.position += 1;
            Some(line)
        })
    }

    /// Waits until the stream has ended, for at most [`CLOSE_TIMEOUT`].
    fn wait_for_close(&self) {
        self.changed
            .wait_while_for(&mut self.state.lock(), |state| state.is_open, CLOSE_TIMEOUT);
    }
}

/// A running process. It is killed when this value is dropped. If the test has failed, its log is then printed.
pub struct RunningProcess {
    /// The process.
    pub child: Child,
    /// The lines of standard output that [`Self::wait_for`], [`Self::poll`] and [`Self::wait`] have read.
    pub stdout_lines: Vec<String>,
    stdout: Arc<LineBuffer>,
    stderr: Arc<LineBuffer>,
    timeout: Duration,
}

impl RunningProcess {
    /// Starts a process, and collects its standard output. Its log is collected too if `command` pipes standard error.
    /// A wait fails after [`LONG_TIMEOUT`].
    pub fn start(command: Command) -> Self {
        Self::start_with_timeout(command, LONG_TIMEOUT)
    }

    /// Like [`Self::start`], but a wait fails after `timeout`.
    pub fn start_with_timeout(mut command: Command, timeout: Duration) -> Self {
        let mut child = command
            .stdout(Stdio::piped())
            .spawn()
            .expect("the program is built");
        let stdout = LineBuffer::collect(child.stdout.take());
        let stderr = LineBuffer::collect(child.stderr.take());
        Self {
            child,
            stdout_lines: Vec::new(),
            stdout,
            stderr,
            timeout,
        }
    }

    /// Returns the process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns all lines of standard output so far.
    pub fn lines(&self) -> Vec<String> {
        self.stdout.state.lock().lines.clone()
    }

    /// Returns the whole log (standard error) so far.
    pub fn log(&self) -> String {
        self.stderr.state.lock().lines.join("\n")
    }

    /// Reads standard output up to a line that contains all of these parts, and returns that line.
    #[track_caller]
    pub fn wait_for(&mut self, parts: &[&str]) -> String {
        let found = (self.stdout.unread(self.timeout))
            .inspect(|line| self.stdout_lines.push(line.clone()))
            .find(|line| parts.iter().all(|part| line.contains(part)));
        found.unwrap_or_else(|| {
            panic!(
                "no line with {parts:?}; stdout:\n{}",
                self.stdout_lines.join("\n")
            )
        })
    }

    /// Reads the next line of standard output if it is already there. Returns the last line that was read.
    pub fn poll(&mut self) -> Option<&String> {
        self.stdout_lines
            .extend(self.stdout.unread(Duration::ZERO).next());
        self.stdout_lines.last()
    }

    /// Reads the log up to a line that contains `text`, and returns that line. The process may have exited already.
    #[track_caller]
    pub fn wait_for_log(&self, text: &str) -> String {
        let found = self
            .stderr
            .unread(self.timeout)
            .find(|line| line.contains(text));
        found.unwrap_or_else(|| panic!("{text:?} is not in the log"))
    }

    /// Sends a signal. After SIGSTOP, waits until all threads have stopped, which takes a while on a busy host.
    pub fn signal(&self, signal: Signal) {
        send(self.pid(), signal);
        if signal == Signal::SIGSTOP {
            let pid = Pid::from_raw(self.child.id().cast_signed());
            let flags = WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
            waitid(Id::Pid(pid), flags).expect("it is a child");
        }
    }

    /// Waits until the process exits, and reads its remaining output.
    pub fn wait(&mut self) -> ExitStatus {
        let status = wait_for_exit_within(&mut self.child, self.timeout);
        self.stdout_lines.extend(self.stdout.unread(CLOSE_TIMEOUT));
        self.stderr.wait_for_close();
        status
    }

    /// Waits until the process exits. Also returns the part of its log that [`Self::wait_for_log`] has not read.
    pub fn wait_for_exit(&mut self) -> (ExitStatus, String) {
        (
            self.wait(),
            self.stderr
                .unread(Duration::ZERO)
                .collect::<Vec<_>>()
                .join("\n"),
        )
    }

    /// Waits until the process exits, and checks that its exit code is 1 and that its log contains all of these texts.
    #[track_caller]
    pub fn expect_failure(&mut self, texts: &[&str]) {
        let (status, log) = self.wait_for_exit();
        assert_eq!(status.code(), Some(1), "{log}");
        assert!(
            texts.iter().all(|text| log.contains(text)),
            "{texts:?}: {log}"
        );
    }

    /// Kills the process with SIGKILL, and waits until it has exited.
    pub fn kill(&mut self) {
        self.child.kill().expect("it runs");
        self.wait();
    }

    /// Returns the peak RSS of the process, in KiB.
    pub fn peak_kib(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).expect("it runs");
        let peak = status
            .split_once("VmHWM:")
            .and_then(|(_, rest)| rest.split_whitespace().next());
        peak.and_then(|kib| kib.parse().ok()).expect("a number")
    }

    /// Returns the CPU time that the process has used in user mode, in hundredths of a second.
    pub fn cpu_ticks(&self) -> u64 {
        stat_field(self.pid(), 11)
            .and_then(|ticks| ticks.parse().ok())
            .expect("it runs")
    }
}

impl Drop for RunningProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            self.stderr.wait_for_close();
            eprintln!("the log of process {}:\n{}", self.pid(), self.log());
        }
    }
}

/// Waits until a child process exits, for at most [`LONG_TIMEOUT`].
pub fn wait_for_end(child: &mut Child) -> ExitStatus {
    wait_for_exit_within(child, LONG_TIMEOUT)
}

fn wait_for_exit_within(child: &mut Child, timeout: Duration) -> ExitStatus {
    wait_within(timeout, "the process exits", || {
        child.try_wait().expect("a child")
    })
}

/// Sends a signal to a process.
pub fn send(pid: u32, signal: Signal) {
    kill(Pid::from_raw(pid.cast_signed()), signal).expect("the process exists");
}

/// Returns the id and the command line of each child of a process. Spaces separate the arguments.
pub fn children(pid: u32) -> Vec<(u32, String)> {
    let threads = fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    let lists =
        threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok());
    let child = |pid: &str| {
        let cmdline = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        (
            pid.parse().expect("a pid"),
            String::from_utf8_lossy(&cmdline).replace('\0', " "),
        )
    };
    lists
        .collect::<String>()
        .split_whitespace()
        .map(child)
        .collect()
}

/// Returns whether a process exists and is not a zombie.
pub fn is_alive(pid: u32) -> bool {
    stat_field(pid, 0).is_some_and(|state| state != "Z")
}

/// Returns a field of `/proc/PID/stat`. Field 0 is the first one after the name of the program (proc(5)).
fn stat_field(pid: u32, index: usize) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(')')?
        .1
        .split_whitespace()
        .nth(index)
        .map(str::to_owned)
}
