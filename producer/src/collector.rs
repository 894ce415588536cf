//! Collectors: the child processes that measure CPU, memory, disks and containers. This module also has
//! the code with which the parent reads their pipes.
//!
//! A collector is forked without `exec`. So it inherits the parent's code and the parent's information about cgroups.
//! At every tick (once a second by default) it takes one sample and writes it into its pipe as one line. The collector
//! for containers ([`crate::docker`]) writes records of several kinds and packs several of them into one write. A write
//! of at most `PIPE_BUF` bytes is atomic (pipe(7)). Both ends of the pipe are `O_NONBLOCK`, so a full pipe never blocks
//! the collector: the sample is dropped and counted.
//!
//! No collector outlives its parent. When the parent dies, the kernel kills its children (`PR_SET_PDEATHSIG`). If the
//! parent dies before a new child has set this option, the child notices that its parent process id has changed, and
//! exits. In addition, a pipe without a reader reports an error. When a child dies, the parent gets end-of-file on the
//! pipe and receives SIGCHLD.
//!
//! Forking duplicates only one thread. A lock held by another thread would stay locked in the child forever. [`fork`]
//! therefore refuses if the process has more than one thread.
#![expect(
    clippy::disallowed_methods,
    reason = "counts its threads in /proc/self before it forks"
)]

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use aklight_app::keep_alive::{HangDetector, KeepAlive};
use aklight_common::clock::SharedClock;
use aklight_common::metrics::Metric;
use aklight_protocol::monitoring::MonitoringTopic;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{SigHandler, SigSet, Signal, signal};
use nix::unistd::{ForkResult, Pid, getpid, getppid, pipe2};
use tracing::{error, info, warn};

use crate::apps::{self, AppsConfig};
use crate::docker::{self, DockerConfig};
use crate::host::cgroup::ProcessCgroups;
use crate::host::cpu::CpuReader;
use crate::host::file_systems::{DiskConfig, FILE_SYSTEMS_INTERVAL_US, FileSystemReader};
use crate::host::memory::MemoryReader;
use crate::host::system::{SYSTEM_INTERVAL_US, SystemReader};
use crate::host::{FsRoot, ReadError};
use crate::logs::{self, LogsConfig};
use crate::proctitle;
use crate::record::write_line;
use crate::sample::Sample;
use crate::ticker::{Ticker, TimestampAligner, round_up_to_ticks};

/// The exit code of a collector process whose parent has died. This is not a failure of the collector.
pub const EXIT_ORPHANED: i32 = 0;
/// The exit code of a collector process that failed. Rust uses the same code after a panic.
pub const EXIT_FAILED: i32 = 101;

/// The maximum number of bytes that the parent reads from a collector's pipe at once: the default capacity of a pipe
/// (pipe(7)).
const PIPE_READ_BYTES: usize = 64 * 1024;

/// The capacity, in bytes, of the pipes of the container collector and the application collector. It is enough for ten
/// measurements of fifty running containers, in case a busy host delays the parent. It is also the largest capacity
/// that an unprivileged process may set (pipe(7)).
const LARGE_PIPE_BYTES: libc::c_int = 1 << 20;

/// The kinds of collector. A collector is a child process that takes measurements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CollectorKind {
    Cpu,
    Memory,
    Disk,
    /// Measures the load, the temperatures and the busiest processes.
    System,
    /// Watches the containers of Docker or Podman.
    Docker,
    /// Scrapes exporters, runs checks and receives StatsD.
    Apps,
    /// Stores the lines that containers print.
    Logs,
}

impl CollectorKind {
    /// Returns the name of the collector process in `ps aux`. Plain `ps` shows only the first 15 bytes of it.
    pub fn title(self) -> &'static CStr {
        match self {
            Self::Cpu => c"cpu_collector",
            Self::Memory => c"mem_collector",
            Self::Disk => c"disk_collector",
            Self::System => c"sys_collector",
            Self::Docker => c"docker_collector",
            Self::Apps => c"app_collector",
            Self::Logs => c"log_collector",
        }
    }

    pub fn name(self) -> &'static str {
        self.title().to_str().unwrap_or_default()
    }

    /// Returns the metric that the collector measures, or `None` if each line that it writes names its own topic.
    pub fn metric(self) -> Option<Metric> {
        match self {
            Self::Cpu => Some(Metric::Cpu),
            Self::Memory => Some(Metric::Memory),
            Self::Disk | Self::System | Self::Docker | Self::Apps | Self::Logs => None,
        }
    }
}

/// The settings of the collector processes, determined before they are forked.
#[derive(Clone)]
pub struct CollectorConfig {
    pub root: FsRoot,
    pub groups: ProcessCgroups,
    pub interval_us: u64,
    /// The monotonic time from which the ticks of all processes count, so that their samples form one batch.
    pub origin_us: u64,
    /// The clock that schedules the measurements and gives their timestamps.
    pub clock: SharedClock,
    pub disks: DiskConfig,
    pub docker: Option<DockerConfig>,
    pub apps: AppsConfig,
    pub logs: Option<LogsConfig>,
}

impl CollectorConfig {
    /// Returns the ticker of a collector that has just taken its first reading, and measures every `period_us`.
    fn ticker(&self, period_us: u64) -> Ticker {
        let now_us = self.clock.monotonic_us();
        Ticker::aligned(self.origin_us, self.interval_us, period_us, now_us)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ForkError {
    /// The process has several threads. After a fork, a lock that another thread held would stay locked in the child.
    #[error(
        "this process has {0} threads, but it can fork safely only with one: start the producer in a process of its own"
    )]
    Threads(usize),
    /// The process's own state cannot be read.
    #[error("/proc/self/status cannot be read: is /proc mounted?")]
    Status(#[source] io::Error),
    /// The kernel refused to create a process or a pipe, most likely because of a limit on processes or open files.
    #[error(
        "no collector could be started: raise the limit on processes (ulimit -u, pids.max) or on open files (ulimit -n)"
    )]
    Kernel(#[from] Errno),
}

/// A collector process as seen by its parent: its process id and its pipe.
#[derive(Debug)]
pub struct CollectorProcess {
    pub pid: Pid,
    pipe: Option<OwnedFd>,
    /// The bytes received after the last newline: the beginning of an incomplete line.
    partial_line: Vec<u8>,
}

/// Starts a collector process, which sends its keep-alive messages to `detector`.
///
/// # Errors
/// When this process has several threads, or the kernel refuses to create a process or a pipe.
pub fn fork(
    collector: CollectorKind,
    config: &CollectorConfig,
    detector: &HangDetector,
) -> Result<CollectorProcess, ForkError> {
    let PipeEnds {
        read_end,
        write_end,
    } = create_pipe(collector)?;
    let parent = getpid();
    let pid = fork_process(|| run_child(collector, config, &write_end, detector, parent))?;
    Ok(CollectorProcess {
        pid,
        pipe: Some(read_end),
        partial_line: Vec::new(),
    })
}

/// Runs a function in a child process, which exits with its result.
pub(crate) fn fork_process(run: impl FnOnce() -> i32) -> Result<Pid, ForkError> {
    let threads = count_threads().map_err(ForkError::Status)?;
    if threads != 1 {
        return Err(ForkError::Threads(threads));
    }

    // SAFETY: this process has only one thread (counted above). No other thread can hold a lock, so the child may run
    // any code.
    match unsafe { nix::unistd::fork() }? {
        ForkResult::Parent { child } => Ok(child),
        ForkResult::Child => {
            let code = catch_unwind(AssertUnwindSafe(run)).unwrap_or(EXIT_FAILED);
            // SAFETY: `_exit` runs none of our code. The values on the copied stack belong to the parent, so the child
            // must neither return to them nor drop them.
            unsafe { libc::_exit(code) }
        }
    }
}

struct PipeEnds {
    read_end: OwnedFd,
    write_end: OwnedFd,
}

fn create_pipe(collector: CollectorKind) -> Result<PipeEnds, Errno> {
    let (read_end, write_end) = pipe2(OFlag::O_CLOEXEC | OFlag::O_NONBLOCK)?;
    if matches!(collector, CollectorKind::Docker | CollectorKind::Apps) {
        // If the kernel does not allow this capacity, the default one is used.
        let _ = fcntl(&write_end, FcntlArg::F_SETPIPE_SZ(LARGE_PIPE_BYTES));
    }
    Ok(PipeEnds {
        read_end,
        write_end,
    })
}

/// Raises the limit on open files of this process to the hard limit. The usual limit is 1,024, and each container takes
/// about a dozen files, and each check that hangs a socket.
pub(crate) fn raise_open_file_limit() {
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }
}

fn count_threads() -> io::Result<usize> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    status
        .lines()
        .find_map(|line| line.strip_prefix("Threads:")?.trim().parse().ok())
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "no line 'Threads:'"))
}

fn run_child(
    collector: CollectorKind,
    config: &CollectorConfig,
    pipe: &OwnedFd,
    detector: &HangDetector,
    parent: Pid,
) -> i32 {
    // The socket is created last, because `init_child` closes all other files.
    let keep_alive = init_child(collector, pipe).and_then(|()| {
        KeepAlive::new(detector.address(), detector.timeout(), config.clock.clone())
    });
    let keep_alive = match keep_alive {
        Ok(keep_alive) => keep_alive,
        Err(error) => {
            error!("{} cannot start: {error}", collector.name());
            return EXIT_FAILED;
        }
    };

    // From now on, the kernel kills this process when its parent dies. But the parent may have died already.
    if getppid() != parent {
        return EXIT_ORPHANED;
    }

    match collector {
        CollectorKind::Cpu => {
            let mut reader = CpuReader::new(config.root.clone(), &config.groups);
            collect(
                collector,
                config,
                pipe,
                keep_alive,
                config.interval_us,
                |wall_ms| Ok(reader.read(wall_ms)?.iter().map(encode_line).collect()),
            )
        }
        CollectorKind::Memory => {
            let reader = MemoryReader::new(config.root.clone(), &config.groups);
            collect(
                collector,
                config,
                pipe,
                keep_alive,
                config.interval_us,
                |wall_ms| Ok(vec![encode_line(&reader.read(wall_ms)?)]),
            )
        }
        CollectorKind::Disk => {
            let mut reader = FileSystemReader::new(config.disks.clone());
            let period_us = round_up_to_ticks(FILE_SYSTEMS_INTERVAL_US, config.interval_us);
            collect(collector, config, pipe, keep_alive, period_us, |wall_ms| {
                let mut lines = Vec::new();
                for (topic, sample) in reader.read(wall_ms)? {
                    lines.push(encode_record(&topic, &sample.with_interval(period_us)));
                }
                Ok(lines)
            })
        }
        CollectorKind::System => {
            let mut reader = SystemReader::new(&config.root);
            let period_us = round_up_to_ticks(SYSTEM_INTERVAL_US, config.interval_us);
            collect(collector, config, pipe, keep_alive, period_us, |wall_ms| {
                let mut lines = Vec::new();
                for (metric, sample) in reader.read(wall_ms) {
                    let host = &config.disks.producer;
                    let topic = MonitoringTopic::HostSample { host, metric }.to_string();
                    lines.push(encode_record(&topic, &sample.with_interval(period_us)));
                }
                Ok(lines)
            })
        }
        CollectorKind::Docker => {
            let Some(settings) = &config.docker else {
                return EXIT_ORPHANED;
            };
            let Err(error) = docker::run(
                settings,
                &config.clock,
                config.ticker(config.interval_us),
                pipe,
                keep_alive,
            );
            exit_code(collector, &error)
        }
        CollectorKind::Apps => {
            let Err(error) = apps::run(&config.apps, &config.clock, pipe, keep_alive);
            exit_code(collector, &error)
        }
        CollectorKind::Logs => {
            let Some(settings) = &config.logs else {
                return EXIT_ORPHANED;
            };
            let ticker = config.ticker(round_up_to_ticks(
                logs::COUNTERS_INTERVAL_US,
                config.interval_us,
            ));
            let Err(error) = logs::run(settings, &config.clock, ticker, pipe, keep_alive);
            exit_code(collector, &error)
        }
    }
}

/// Returns the exit code of a collector that runs until it has an error.
fn exit_code(collector: CollectorKind, error: &io::Error) -> i32 {
    if error.kind() == io::ErrorKind::BrokenPipe {
        return EXIT_ORPHANED;
    }
    error!("{} cannot continue: {error}", collector.name());
    EXIT_FAILED
}

/// Resets the state that the child has inherited and must not keep: open files, signal handling and the process name.
fn init_child(collector: CollectorKind, pipe: &OwnedFd) -> io::Result<()> {
    // The signal that the kernel sends when the parent dies. This process has nothing to clean up, so it can be ended
    // with SIGKILL, which cannot be blocked.
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    close_all_but(pipe);

    // Ctrl-C sends SIGINT to all processes in the terminal's group. The child ignores the signal, because
    // the parent decides when and in which order its children end. SIGHUP concerns only the collector that reads
    // `--scrape-config`, which installs a handler of its own.
    //
    // SAFETY: `SigIgn` installs no function as a handler, and no code in this process depends on the handler that it
    // replaces.
    unsafe {
        signal(Signal::SIGINT, SigHandler::SigIgn).and(signal(Signal::SIGHUP, SigHandler::SigIgn))
    }?;
    SigSet::empty().thread_set_mask()?;

    if let Err(error) = proctitle::set(collector.title()) {
        warn!(
            "{} may have another name in `ps aux`: {error}",
            collector.name()
        );
    }
    Ok(())
}

/// Closes the files that this process has inherited, such as the connection to the broker, the spool's
/// lock file and the pipes of other collectors. Otherwise these files would stay open after the parent's
/// death. Only `pipe` and the standard streams stay open.
fn close_all_but(pipe: &OwnedFd) {
    const FIRST_FD_AFTER_STDERR: libc::c_int = 3;

    let pipe_fd = pipe.as_raw_fd();
    let close = |first: libc::c_int, last: libc::c_uint| {
        // SAFETY: the values that own these descriptors were copied from the parent by `fork`. This process either
        // never uses those values or never returns to their stack frames. So no code closes or uses the descriptors
        // again. A kernel without `close_range` (before 5.9) leaves the descriptors open. That is harmless while the
        // parent lives, and the child dies together with the parent.
        unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) }
    };
    if let Ok(before) = libc::c_uint::try_from(pipe_fd - 1)
        && pipe_fd > FIRST_FD_AFTER_STDERR
    {
        close(FIRST_FD_AFTER_STDERR, before);
    }
    close(pipe_fd + 1, libc::c_uint::MAX);
}

/// Encodes a sample as one line of JSON for the pipe.
fn encode_line(sample: &Sample) -> Vec<u8> {
    let mut line = sample.to_json().into_bytes();
    line.push(b'\n');
    line
}

/// Encodes a sample and its topic as one line for the pipe.
fn encode_record(topic: &str, sample: &Sample) -> Vec<u8> {
    let mut line = Vec::new();
    write_line(&mut line, topic, &sample.to_json());
    line
}

/// Runs the loop of a collector: waits for the next tick, measures, and writes the result as lines. The first tick
/// comes after `config.interval_us`, and later ticks are `period_us` apart.
fn collect(
    collector: CollectorKind,
    config: &CollectorConfig,
    pipe: &OwnedFd,
    mut keep_alive: KeepAlive,
    period_us: u64,
    mut read: impl FnMut(u64) -> Result<Vec<Vec<u8>>, ReadError>,
) -> i32 {
    let clock = &config.clock;
    let mut failure_log = FailureLogLimiter::new(collector.name());
    // This reading is the baseline for rates. It is not sent, so the first sample of every metric comes one interval
    // later. By then, the parent process has usually connected to a broker.
    failure_log.observe(read(clock.wall_ms()));

    let mut ticker = config.ticker(period_us);
    let mut aligner = TimestampAligner::new(Duration::from_micros(period_us));
    let mut dropped = 0_u64;
    loop {
        let lines = if ticker.try_tick(clock.monotonic_us()) {
            let wall_ms = aligner.align(clock.wall_ms());
            failure_log.observe(read(wall_ms)).unwrap_or_default()
        } else {
            Vec::new()
        };
        for line in lines {
            match write_atomic(pipe, &line) {
                Ok(()) => {
                    if dropped > 0 {
                        warn!(
                            "{} dropped {dropped} samples that the parent process did not read",
                            collector.name()
                        );
                        dropped = 0;
                    }
                }
                Err(Errno::EAGAIN) => dropped += 1,
                Err(_) => return EXIT_ORPHANED,
            }
        }

        keep_alive.send_if_due();
        let wait_ms = ticker.wait_ms(clock.monotonic_us());
        if wait_for_parent_exit(pipe, wait_ms.min(keep_alive.interval_ms())) {
            return EXIT_ORPHANED;
        }
    }
}

fn write_atomic(pipe: &OwnedFd, line: &[u8]) -> Result<(), Errno> {
    assert!(
        line.len() <= libc::PIPE_BUF,
        "too long for one write: {}",
        line.escape_ascii()
    );

    let written = nix::unistd::write(pipe, line)?;
    assert_eq!(
        written,
        line.len(),
        "a write of up to PIPE_BUF bytes is atomic"
    );
    Ok(())
}

/// Waits for up to `wait_ms` milliseconds. Returns `true` if the pipe has lost its reader, which means
/// that the parent has died.
fn wait_for_parent_exit(pipe: &OwnedFd, wait_ms: u64) -> bool {
    // No poll flags are needed, because `poll` always reports an error for a pipe that has no reader.
    let mut fds = [PollFd::new(pipe.as_fd(), PollFlags::empty())];
    let wait = PollTimeout::try_from(wait_ms).unwrap_or(PollTimeout::MAX);
    match poll(&mut fds, wait) {
        Ok(_) => fds[0].any().unwrap_or(true),
        Err(error) => error != Errno::EINTR,
    }
}

/// Logs the first measurement that fails and the first one that succeeds again, but not the failures between them.
#[derive(Debug)]
pub struct FailureLogLimiter {
    name: &'static str,
    failing: bool,
}

impl FailureLogLimiter {
    /// Creates an instance that has logged no failure yet. `name` names the measurement in log messages.
    pub fn new(name: &'static str) -> Self {
        Self {
            name,
            failing: false,
        }
    }

    /// Logs when readings begin to fail, and when they succeed again. Returns the reading if it succeeded.
    pub fn observe<T>(&mut self, reading: Result<T, ReadError>) -> Option<T> {
        match reading {
            Ok(reading) => {
                if std::mem::take(&mut self.failing) {
                    info!("{} has recovered", self.name);
                }
                Some(reading)
            }
            Err(error) => {
                if !std::mem::replace(&mut self.failing, true) {
                    let cause = std::error::Error::source(&error);
                    let cause = cause.map(|cause| format!(": {cause}")).unwrap_or_default();
                    warn!("{} cannot measure: {error}{cause}", self.name);
                }
                None
            }
        }
    }
}

impl CollectorProcess {
    /// Returns the pipe, or `None` after the child has closed it.
    pub fn pipe(&self) -> Option<BorrowedFd<'_>> {
        self.pipe.as_ref().map(AsFd::as_fd)
    }

    /// Reads the lines that have arrived, without their newlines.
    pub fn take_lines(&mut self) -> Vec<Vec<u8>> {
        let mut lines = Vec::new();
        let mut buffer = vec![0; PIPE_READ_BYTES];
        while let Some(pipe) = &self.pipe {
            match nix::unistd::read(pipe, &mut buffer) {
                Ok(0) => self.pipe = None,
                Ok(count) => self.split_lines(&buffer[..count], &mut lines),
                Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) => break,
                Err(error) => {
                    warn!("a collector's pipe cannot be read: {error}");
                    self.pipe = None;
                }
            }
        }
        lines
    }

    /// Splits the received bytes into lines. The bytes after the last newline are kept for the next read.
    fn split_lines(&mut self, bytes: &[u8], lines: &mut Vec<Vec<u8>>) {
        let mut parts = bytes.split(|byte| *byte == b'\n');
        let partial = parts.next_back().unwrap_or_default();
        for part in parts {
            let mut line = std::mem::take(&mut self.partial_line);
            line.extend_from_slice(part);
            lines.push(line);
        }
        self.partial_line.extend_from_slice(partial);
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_process_with_several_threads_cannot_fork() {
        // The test needs a process with several threads. It starts none itself, because the test harness already runs
        // each test on a thread of its own.
        let config = CollectorConfig {
            root: FsRoot::system(),
            groups: ProcessCgroups::find(&FsRoot::system()),
            interval_us: 1,
            origin_us: 0,
            clock: aklight_common::clock::SystemClock::shared(),
            disks: DiskConfig {
                producer: "p".to_owned(),
                host: FsRoot::system(),
                filter: crate::host::file_systems::MountFilter::default(),
            },
            docker: None,
            logs: None,
            apps: AppsConfig {
                producer: "p".to_owned(),
                targets: Vec::new(),
                scrape_config: None,
                body_bytes_max: 0,
                brokers: aklight_client::ClientConfig::new(Vec::new(), "p"),
                interval: std::time::Duration::from_secs(1),
                statsd: None,
            },
        };
        let detector = HangDetector::new(Duration::from_secs(60)).expect("a socket");
        let error = fork(CollectorKind::Cpu, &config, &detector).expect_err("threads");
        assert_matches!(error, ForkError::Threads(n) if n > 1, "{error}");
    }

    #[test]
    fn the_container_pipe_has_capacity_for_several_ticks() {
        let size = |collector| {
            let PipeEnds {
                read_end: _read_end,
                write_end,
            } = create_pipe(collector).expect("a pipe");
            fcntl(&write_end, FcntlArg::F_GETPIPE_SZ).expect("a size")
        };
        assert!(
            size(CollectorKind::Docker) >= 1 << 20,
            "{}",
            size(CollectorKind::Docker)
        );
        assert!(size(CollectorKind::Cpu) <= 64 << 10);
    }

    #[test]
    fn lines_are_reassembled_across_reads() {
        let input = b"one\ntwo\nthree\nrest";
        for step in 1..=input.len() {
            let mut child = CollectorProcess {
                pid: Pid::from_raw(1),
                pipe: None,
                partial_line: Vec::new(),
            };
            let mut lines = Vec::new();
            for part in input.chunks(step) {
                child.split_lines(part, &mut lines);
            }

            assert_eq!(
                lines,
                [&b"one"[..], b"two", b"three"],
                "{step} bytes at a time"
            );
            assert_eq!(child.partial_line, b"rest");
        }
    }

    #[test]
    fn a_pipe_without_a_reader_is_detected() {
        let (read_end, write_end) = pipe2(OFlag::O_CLOEXEC | OFlag::O_NONBLOCK).expect("a pipe");
        assert!(!wait_for_parent_exit(&write_end, 1));
        drop(read_end);
        assert!(wait_for_parent_exit(&write_end, 10_000));
    }

    #[test]
    fn a_full_pipe_causes_no_partial_write() {
        let (read_end, write_end) = pipe2(OFlag::O_CLOEXEC | OFlag::O_NONBLOCK).expect("a pipe");
        let sample = Sample::new(1, 2_u64, "percent");
        let mut written = 0;
        while write_atomic(&write_end, &encode_line(&sample)).is_ok() {
            written += 1;
        }

        assert_eq!(
            write_atomic(&write_end, &encode_line(&sample)),
            Err(Errno::EAGAIN)
        );

        let mut child = CollectorProcess {
            pid: Pid::from_raw(1),
            pipe: Some(read_end),
            partial_line: Vec::new(),
        };
        let samples = child.take_lines();
        assert_eq!(samples.len(), written);
        assert!(
            samples
                .iter()
                .all(|line| line == sample.to_json().as_bytes())
        );
        assert!(child.partial_line.is_empty());
    }
}
