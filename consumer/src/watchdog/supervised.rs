//! Runs the watchdog in the process that supervises a consumer, so that it also reports a consumer that is suspended or
//! in a crash loop.
//!
//! The consumer's standard input is then a datagram socket. The consumer has no watchdog of its own, and sends a
//! [`ProgressReport`] of its [`EvalProgress`] to that socket twice a second. The supervisor responds to each with the
//! recent restarts of its processes, for which the consumer has a rule.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::clock::{SharedClock, SystemClock};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::restarts::RestartHistory;
use super::{CHECK_INTERVAL, EvalProgress, FailureSource};
use crate::ConsumerArgs;

/// The maximum length of a cause in a report, in characters. The errors of a rules file can be longer than a datagram.
const CAUSE_CHARS_MAX: usize = 2_000;

/// The maximum size of a report. A character takes at most six bytes in JSON.
const REPORT_BYTES_MAX: usize = 7 * CAUSE_CHARS_MAX;

/// A process that has run for this long is not in a crash loop, so the previous process's exit is no longer reported as
/// the cause of an outage.
const STABLE_AFTER_MS: u64 = 30_000;

/// The state of a consumer since its previous report. Both ends run the same program, so the format may change.
#[derive(Serialize, Deserialize)]
struct ProgressReport {
    uptime_ms: u64,
    has_evaluated: bool,
    source: FailureSource,
    cause: String,
}

/// The watchdog of a consumer that runs in a child process with `--supervised`.
pub struct SupervisorWatchdog {
    progress: EvalProgress,
    consumer_socket: UnixDatagram,
    clock: SharedClock,
    restarts: Arc<Mutex<RestartHistory>>,
}

impl SupervisorWatchdog {
    /// Starts the watchdog's threads, which run until the process exits. `args` are the settings of the consumer.
    ///
    /// # Errors
    /// If a socket, a thread or a runtime cannot be created.
    pub fn start(args: &ConsumerArgs) -> io::Result<Self> {
        let clock = SystemClock::shared();
        let progress = EvalProgress::new(Arc::clone(&clock));
        let (socket, consumer_socket) = UnixDatagram::pair()?;
        super::start_thread(args, &progress, &clock)?;
        let shared_progress = progress.clone();
        let thread = std::thread::Builder::new().name("progress".to_owned());
        let restarts = Arc::<Mutex<RestartHistory>>::default();
        let recent_restarts = {
            let restarts = Arc::clone(&restarts);
            let clock = Arc::clone(&clock);
            move || {
                serde_json::to_vec(&restarts.lock().recent(clock.monotonic_ms()))
                    .unwrap_or_default()
            }
        };
        // A consumer that does not read its responses must not delay its reports.
        socket.set_write_timeout(Some(Duration::from_millis(10)))?;
        thread.spawn(move || receive_reports(&socket, &shared_progress, recent_restarts))?;
        Ok(Self {
            progress,
            consumer_socket,
            clock,
            restarts,
        })
    }

    /// Returns the standard input for the consumer's processes.
    ///
    /// # Errors
    /// If no file descriptor is free.
    pub fn consumer_stdin(&self) -> io::Result<OwnedFd> {
        self.consumer_socket.try_clone().map(OwnedFd::from)
    }

    /// Records that a process has ended and is started again. `reason` continues a sentence that begins with `name`.
    pub fn record_restart(&self, name: &str, reason: String) {
        self.restarts
            .lock()
            .record(name, reason, self.clock.monotonic_ms());
    }

    /// Records why the consumer's process does not run. The text becomes the cause in a notification.
    pub fn set_process_error(&self, error: String) {
        self.progress.set_error(FailureSource::Process, Some(error));
    }

    /// Sets or clears the reason why the host's producer or its only broker does not stay up. Rules do not count as
    /// evaluated meanwhile. A rule for missing samples cannot report a producer that has never sent one, and a broker
    /// in a crash loop can deliver a lease record in each of its short runs.
    pub fn set_dependency_error(&self, error: Option<String>) {
        self.progress.set_error(FailureSource::Dependency, error);
    }
}

fn receive_reports(socket: &UnixDatagram, progress: &EvalProgress, response: impl Fn() -> Vec<u8>) {
    let mut buffer = vec![0; REPORT_BYTES_MAX];
    loop {
        let received = socket.recv(&mut buffer).ok();
        let report = received.and_then(|bytes| serde_json::from_slice(&buffer[..bytes]).ok());
        let Some(ProgressReport {
            uptime_ms,
            has_evaluated,
            source,
            cause,
        }) = report
        else {
            continue;
        };

        progress.mark_tick();
        progress.replace_errors(source, cause);
        if has_evaluated || uptime_ms >= STABLE_AFTER_MS {
            progress.set_error(FailureSource::Process, None);
        }
        if has_evaluated {
            progress.mark_evaluated();
        }
        // The next report gets the same response.
        let _ = socket.send(&response());
    }
}

/// Starts the thread that reports to the supervisor.
pub(super) fn start_reporting(progress: EvalProgress, clock: SharedClock) -> io::Result<()> {
    let socket = UnixDatagram::from(io::stdin().as_fd().try_clone_to_owned()?);
    // Fails unless standard input is a Unix socket. Without that socket, no supervisor would receive the reports.
    socket.peer_addr()?;
    socket.set_read_timeout(Some(Duration::from_millis(1)))?;
    let mut reported_ms = None;
    let mut buffer = vec![0; REPORT_BYTES_MAX];
    let report = move || {
        loop {
            std::thread::sleep(CHECK_INTERVAL);
            while let Ok(bytes @ 1..) = socket.recv(&mut buffer) {
                if let Ok(restarts) = serde_json::from_slice(&buffer[..bytes]) {
                    progress.set_restarts(restarts);
                }
            }

            let evaluated_ms = progress.evaluated_ms();
            let has_evaluated = std::mem::replace(&mut reported_ms, evaluated_ms) != evaluated_ms;
            let (source, cause) = progress.cause();
            let cause = cause.chars().take(CAUSE_CHARS_MAX).collect();
            let report = ProgressReport {
                uptime_ms: clock.monotonic_ms(),
                has_evaluated,
                source,
                cause,
            };
            // The watchdog treats a lost report as a lack of progress.
            if let Ok(datagram) = serde_json::to_vec(&report) {
                let _ = socket.send(&datagram);
            }
        }
    };
    std::thread::Builder::new()
        .name("progress".to_owned())
        .spawn(report)?;
    Ok(())
}
