//! The producer's parent process. It runs one loop, which forks the collectors,
//! reads their pipes, and drives the connection to a broker. The loop also measures disk traffic and network
//! traffic, as well as the CPU time and memory use of all the producer's processes.
//!
//! ```text
//!  cpu_collector ─────pipe──┐
//!  mem_collector ─────pipe──┤
//!  disk_collector ────pipe──┼──► poll ─► pipeline ─► outbox ──┬──► link ───► broker
//!  docker_collector ──pipe──┤               ▲                 └──► spool ──► disk
//!  app_collector ─────pipe──┤               │
//!  log_collector ─────pipe──┤               │
//!  sys_collector ─────pipe──┘               │
//!  own measurements ────────────────────────┘
//! ```
//!
//! The only blocking call in the loop is `poll`. It also returns when a signal arrives and at the next tick. Signals
//! are blocked and read from a file descriptor (signalfd). The producer therefore also receives them when it has PID 1
//! in a container, where the kernel applies no default actions. A process with PID 1 also inherits orphaned processes,
//! so the parent reaps every child that has exited, including children that it did not fork.
//!
//! A collector that dies is forked again as soon as `RESTART_DELAY_US` has passed since its last fork. Without
//! this delay, a collector that dies at its start would keep a CPU busy.
//!
//! The loop sends keep-alive messages to the producer's own supervisor, whether or not a broker is reachable. It
//! receives those of the collectors, with the same timeout, and kills a collector that hangs.

use std::io;
use std::os::fd::AsFd;

use aklight_app::format::format_duration_in_words;
use aklight_app::keep_alive::{HangDetector, KeepAlive};
use aklight_client::ClientConfig;
use aklight_client::blocking::ProducerLink;
use aklight_common::clock::SharedClock;
use aklight_common::metrics::Metric;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use tracing::{error, info, warn};

use crate::args::ProducerSettings;
use crate::backlog::Backlog;
use crate::collector::{
    self, CollectorConfig, CollectorKind, CollectorProcess, FailureLogLimiter, ForkError,
};
use crate::crash_count::CrashCount;
use crate::docker::NO_ENGINE;
use crate::host::disk::DiskReader;
use crate::host::network::NetworkReader;
use crate::host::self_usage::SelfUsageReader;
use crate::host::{ClockReading, FsRoot};
use crate::outbox::Outbox;
use crate::pipeline::RecordPipeline;
use crate::producer_id;
use crate::sample::Sample;
use crate::spool::{Spool, SpoolError};
use crate::ticker::{Ticker, round_up_to_ticks};

/// The minimum time between two starts of one collector process. It is less than a second, because a collector that has
/// died must be replaced within a second.
const RESTART_DELAY_US: u64 = 800_000;
const _: () = assert!(RESTART_DELAY_US < 1_000_000);

/// How long the producer tries to send the last samples to a broker at shutdown. The time is well below the
/// ten seconds after which `docker stop` kills a process.
const SHUTDOWN_TIMEOUT_MS: u64 = 2_000;

/// How often the producer measures its own CPU time and memory use. The interval is long because the kernel counts CPU
/// time in steps of 10 ms, and the producer uses less than 10 ms per second.
const SELF_USAGE_INTERVAL_US: u64 = 10_000_000;

/// How long the loop waits for the samples of the other collector processes after the first sample has
/// arrived. All collectors measure at the same time, so this wait gathers their samples into one batch. A batch
/// takes less CPU to send, store, sync and deliver to consumers than separate samples do.
const LINGER_MS: u16 = 20;

/// How much longer the loop waits for the samples of containers, at most. Measuring a thousand takes about this long.
const CONTAINERS_LINGER_US_MAX: u64 = 200_000;

#[derive(Debug, thiserror::Error)]
pub enum ProducerError {
    #[error(
        "the kernel did not deliver signals or events: is the limit on open files (ulimit -n) very low?"
    )]
    Kernel(#[from] Errno),
    #[error("the collectors cannot be started")]
    Fork(#[from] ForkError),
    #[error("the sockets for keep-alive messages cannot be created: are Unix sockets permitted?")]
    KeepAlive(#[source] io::Error),
    #[error(transparent)]
    Spool(SpoolError),
}

struct CollectorSlot {
    collector: CollectorKind,
    child: Option<CollectorProcess>,
    restart_at_us: u64,
    hang_detector: HangDetector,
}

/// The parent process: it supervises the collectors, and sends their samples.
pub struct Supervisor {
    config: CollectorConfig,
    signals: SignalFd,
    keep_alive: KeepAlive,
    slots: Vec<CollectorSlot>,
    disk: DiskReader,
    network: NetworkReader,
    self_usage: SelfUsageReader,
    disk_log: FailureLogLimiter,
    network_log: FailureLogLimiter,
    self_usage_log: FailureLogLimiter,
    ticker: Ticker,
    self_usage_ticker: Ticker,
    pipeline: RecordPipeline,
    /// The name that distinguishes this process from others with the same producer name.
    instance: String,
    crashes: CrashCount,
    /// The count in the last `cost` sample.
    reported_crashes: u64,
}

impl Supervisor {
    /// Forks the collectors, and then creates the other parts of the producer.
    ///
    /// # Errors
    /// When these processes cannot be forked, or another producer uses the spool directory.
    pub fn start(
        settings: &ProducerSettings,
        config: CollectorConfig,
    ) -> Result<Self, ProducerError> {
        let signals = block_signals()?;
        let now_us = config.clock.monotonic_us();
        let keep_alive =
            KeepAlive::from_env(config.clock.clone()).map_err(ProducerError::KeepAlive)?;
        let fork = |collector| -> Result<CollectorSlot, ProducerError> {
            let mut hang_detector =
                HangDetector::new(keep_alive.timeout()).map_err(ProducerError::KeepAlive)?;
            let child = Some(collector::fork(collector, &config, &hang_detector)?);
            hang_detector.watch(now_us / 1000);
            Ok(CollectorSlot {
                collector,
                child,
                restart_at_us: now_us + RESTART_DELAY_US,
                hang_detector,
            })
        };

        // If a later step fails, this process exits and the kernel ends its children.
        let mut slots = vec![
            fork(CollectorKind::Cpu)?,
            fork(CollectorKind::Memory)?,
            fork(CollectorKind::Disk)?,
            fork(CollectorKind::System)?,
            fork(CollectorKind::Apps)?,
        ];
        if config.docker.is_some() {
            slots.push(fork(CollectorKind::Docker)?);
        }
        if config.logs.is_some() {
            slots.push(fork(CollectorKind::Logs)?);
        }

        let outbox = create_outbox(settings, &config.clock).map_err(ProducerError::Spool)?;
        Ok(Self {
            disk: DiskReader::new(config.root.clone(), &config.groups, config.disks.clone()),
            network: NetworkReader::new(config.root.clone(), &config.groups),
            self_usage: SelfUsageReader::new(FsRoot::system()),
            disk_log: FailureLogLimiter::new("disk"),
            network_log: FailureLogLimiter::new("network"),
            self_usage_log: FailureLogLimiter::new("cost"),
            ticker: Ticker::new(config.origin_us, config.interval_us),
            self_usage_ticker: Ticker::new(config.origin_us, SELF_USAGE_INTERVAL_US),
            config,
            signals,
            keep_alive,
            slots,
            instance: outbox.producer_id().to_owned(),
            crashes: CrashCount::open(&settings.spool_dir),
            reported_crashes: 0,
            pipeline: RecordPipeline::new(&settings.id, settings.interval_us, outbox),
        })
    }

    /// Runs until SIGTERM or SIGINT arrives. Then stops the collectors and sends the remaining samples or
    /// keeps them on disk. Returns the signal.
    ///
    /// # Errors
    /// When the kernel does not let the process wait for events.
    pub fn run(mut self) -> Result<Signal, ProducerError> {
        let signal = loop {
            self.keep_alive.send_if_due();
            self.wait(self.wait_ms())?;
            if let Some(signal) = self.take_pending_signals()? {
                break signal;
            }
            self.reap_children();
            self.kill_hung_collectors();
            self.restart_collectors();
            self.read_pipes();
            let now = ClockReading::now(&self.config.clock);
            if self.ticker.try_tick(now.monotonic_us) {
                self.measure(now);
                self.wait_for_containers(now.monotonic_us)?;
            }
            self.pipeline.outbox.drive();
        };
        info!("shutting down: stopping the collectors, then sending the remaining samples");
        self.crashes.close();
        self.shutdown()?;
        Ok(signal)
    }

    fn wait_ms(&self) -> u64 {
        let now_us = self.config.clock.monotonic_us();
        let mut wait_ms = self
            .ticker
            .wait_ms(now_us)
            .min(self.keep_alive.interval_ms());
        for slot in self.slots.iter().filter(|slot| slot.child.is_none()) {
            let restart_in_ms = slot.restart_at_us.saturating_sub(now_us).div_ceil(1000);
            wait_ms = wait_ms.min(restart_in_ms);
        }
        if let Some(wake_ms) = self.pipeline.outbox.next_wake_ms() {
            wait_ms = wait_ms.min(wake_ms.saturating_sub(now_us / 1000));
        }
        wait_ms
    }

    /// Waits for a signal, data from a collector or the broker, or the time of the next measurement. The caller then
    /// checks all of these sources, which costs little, because none of the checks blocks.
    fn wait(&self, wait_ms: u64) -> Result<(), Errno> {
        let mut fds = vec![PollFd::new(self.signals.as_fd(), PollFlags::POLLIN)];
        let pipes = self
            .slots
            .iter()
            .filter_map(|slot| slot.child.as_ref()?.pipe());
        fds.extend(pipes.map(|pipe| PollFd::new(pipe, PollFlags::POLLIN)));

        let pipes = 1..fds.len();
        if let Some(socket) = self.pipeline.outbox.fd() {
            let writing = if self.pipeline.outbox.wants_write() {
                PollFlags::POLLOUT
            } else {
                PollFlags::empty()
            };
            fds.push(PollFd::new(socket, PollFlags::POLLIN | writing));
        }

        let wait = PollTimeout::try_from(wait_ms).unwrap_or(PollTimeout::MAX);
        poll_fds(&mut fds, wait)?;
        let is_tick = self.ticker.wait_ms(self.config.clock.monotonic_us()) == 0;
        if is_tick || fds[pipes].iter().any(|pipe| pipe.any() == Some(true)) {
            // Wait briefly, so that the samples of all collectors go into one batch. Only a signal ends this wait
            // early.
            poll_fds(&mut fds[..1], LINGER_MS.into())?;
        }
        Ok(())
    }

    /// Reads the signals that have arrived. Returns the signal that stops the producer, if there is one. SIGCHLD only
    /// wakes the loop, and SIGHUP is passed on to the collector that reads `--scrape-config`.
    fn take_pending_signals(&self) -> Result<Option<Signal>, Errno> {
        while let Some(signal) = self.signals.read_signal()? {
            let signal = Signal::try_from(signal.ssi_signo.cast_signed());
            if let Ok(signal @ (Signal::SIGTERM | Signal::SIGINT)) = signal {
                return Ok(Some(signal));
            }

            let apps = self
                .slots
                .iter()
                .find(|slot| slot.collector == CollectorKind::Apps);
            if signal == Ok(Signal::SIGHUP)
                && let Some(child) = apps.and_then(|slot| slot.child.as_ref())
            {
                // A collector that has died reads the file when it is restarted.
                let _ = kill(child.pid, Signal::SIGHUP);
            }
        }
        Ok(None)
    }

    /// Reaps every child process that has exited. The kernel may send only one SIGCHLD for several children.
    fn reap_children(&mut self) {
        while let Ok(status) = waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            let Some(pid) = status.pid() else { return };
            let slot = self
                .slots
                .iter_mut()
                .find(|slot| slot.child.as_ref().is_some_and(|child| child.pid == pid));
            let Some(slot) = slot else {
                continue;
            };
            if let Some(mut child) = slot.child.take() {
                warn!(
                    "{} ({pid}) died ({}): restarting it",
                    slot.collector.name(),
                    describe_exit(status)
                );
                self.crashes.increment();
                // The samples that the collector wrote before it died are still valid, so `drain_pipe` reads them.
                drain_pipe(&mut self.pipeline, slot.collector, &mut child);
                if slot.collector == CollectorKind::Docker {
                    self.pipeline.collector_stats.containers = 0;
                }
            }
        }
    }

    /// Kills the collectors that hang. Each is restarted when it has ended, so those that are blocked in the kernel do
    /// not accumulate.
    fn kill_hung_collectors(&mut self) {
        let now_ms = self.config.clock.monotonic_ms();
        for slot in &mut self.slots {
            if let Some(child) = &slot.child
                && let Some(duration) = slot.hang_detector.check(now_ms)
            {
                warn!(
                    "{} ({}) has not responded for {}: killing it",
                    slot.collector.name(),
                    child.pid,
                    format_duration_in_words(duration)
                );
                // An error only means that the collector has already died.
                let _ = kill(child.pid, Signal::SIGKILL);
            }
        }
    }

    fn restart_collectors(&mut self) {
        let now_us = self.config.clock.monotonic_us();
        for slot in &mut self.slots {
            if slot.child.is_some() || now_us < slot.restart_at_us {
                continue;
            }
            slot.restart_at_us = now_us + RESTART_DELAY_US;
            match collector::fork(slot.collector, &self.config, &slot.hang_detector) {
                Ok(child) => {
                    info!("{} is running again ({})", slot.collector.name(), child.pid);
                    slot.child = Some(child);
                    slot.hang_detector.watch(now_us / 1000);
                }
                Err(error) => error!("{} cannot be restarted yet: {error}", slot.collector.name()),
            }
        }
    }

    fn read_pipes(&mut self) {
        for slot in &mut self.slots {
            if let Some(child) = &mut slot.child {
                drain_pipe(&mut self.pipeline, slot.collector, child);
            }
        }
    }

    /// Waits until the container collector has finished the measurement of the current tick, which may take longer than
    /// [`LINGER_MS`]. Its samples then go into the same batch as those of the host.
    fn wait_for_containers(&mut self, now_us: u64) -> Result<(), Errno> {
        let tick_us = self.ticker.last_us();
        let deadline_us = now_us + CONTAINERS_LINGER_US_MAX.min(self.config.interval_us / 4);
        while self.pipeline.collector_stats.containers > 0
            && self.pipeline.collector_stats.measured_us < tick_us
        {
            let remaining_us = deadline_us.saturating_sub(self.config.clock.monotonic_us());
            let pipe = self
                .slots
                .iter()
                .filter(|slot| slot.collector == CollectorKind::Docker)
                .find_map(|slot| slot.child.as_ref()?.pipe());
            let Some(pipe) = pipe else { break };
            if remaining_us == 0 {
                break;
            }

            let wait =
                PollTimeout::try_from(remaining_us.div_ceil(1000)).unwrap_or(PollTimeout::ZERO);
            poll_fds(&mut [PollFd::new(pipe, PollFlags::POLLIN)], wait)?;
            self.read_pipes();
        }
        Ok(())
    }

    /// Takes the measurements for which there is no collector.
    fn measure(&mut self, now: ClockReading) {
        let disk = self.disk_log.observe(self.disk.read(now)).flatten();
        let network = self.network_log.observe(self.network.read(now)).flatten();
        if let Some(sample) = disk {
            self.pipeline.on_sample(Metric::Disk, &sample);
        }
        if let Some(sample) = network {
            self.pipeline.on_sample(Metric::Network, &sample);
        }

        // A producer in a crash loop may not live until the next sample is due.
        let has_crashed = self.crashes.get() != self.reported_crashes;
        if self.self_usage_ticker.try_tick(now.monotonic_us) || has_crashed {
            self.measure_self_usage(now);
        }
    }

    /// Sends the `cost` sample: the CPU time and memory of the producer's processes, and their counters.
    fn measure_self_usage(&mut self, now: ClockReading) {
        let children = self
            .slots
            .iter()
            .filter_map(|slot| slot.child.as_ref())
            .map(|child| child.pid.as_raw());
        let reading = self.self_usage.read(now, children);
        let Some(mut usage) = self.self_usage_log.observe(reading).flatten() else {
            return;
        };

        let stats = &self.pipeline.collector_stats;
        if stats.engine_error.is_empty() {
            usage.engine_lost = Some(false);
        } else if stats.containers > 0 {
            usage.engine_lost = Some(true);
            usage.engine_error = Some(stats.engine_error.clone());
        } else if stats.engine_error != NO_ENGINE {
            // A host without containers may have no engine at all, which is no error.
            usage.engine_error = Some(stats.engine_error.clone());
        }
        usage.containers = stats.containers;
        usage.dropped = stats.dropped;
        usage.refused = self.pipeline.outbox.rejected();
        usage.crashes = self.crashes.get();
        self.reported_crashes = usage.crashes;
        usage.instance = Some(self.instance.clone());

        let interval_us = round_up_to_ticks(SELF_USAGE_INTERVAL_US, self.config.interval_us);
        let sample = Sample::from_payload(&usage).with_interval(interval_us);
        self.pipeline.on_sample(Metric::Cost, &sample);
    }

    fn shutdown(&mut self) -> Result<(), ProducerError> {
        for slot in &self.slots {
            if let Some(child) = &slot.child {
                // An error is ignored, because it only means that the collector has already died.
                let _ = kill(child.pid, Signal::SIGTERM);
            }
        }

        for slot in &mut self.slots {
            if let Some(mut child) = slot.child.take() {
                // A collector has no signal handler, so SIGTERM ends it at once, unless it is suspended
                // (SIGSTOP). SIGCONT resumes a suspended collector so that it can end.
                let _ = kill(child.pid, Signal::SIGCONT);
                // The disk collector may be blocked until the server of a network file system responds, so the parent
                // does not wait for it.
                if slot.collector != CollectorKind::Disk {
                    wait_for_exit(child.pid);
                }
                drain_pipe(&mut self.pipeline, slot.collector, &mut child);
            }
        }

        let clock = self.config.clock.clone();
        let deadline_ms = clock.monotonic_ms() + SHUTDOWN_TIMEOUT_MS;
        loop {
            self.pipeline.outbox.drive();
            let remaining_ms = deadline_ms.saturating_sub(clock.monotonic_ms());
            if self.pipeline.outbox.is_drained() || remaining_ms == 0 {
                break;
            }
            self.wait(remaining_ms)?;
            // Further signals have no effect, but they must be read. Otherwise `wait` would return at once.
            self.take_pending_signals()?;
        }
        self.pipeline.outbox.close();
        Ok(())
    }
}

/// Calls `poll`. If a signal handler interrupts the call, this function returns `Ok`, and the caller checks
/// for events as usual.
fn poll_fds(fds: &mut [PollFd<'_>], wait: PollTimeout) -> Result<(), Errno> {
    match poll(fds, wait) {
        Ok(_) | Err(Errno::EINTR) => Ok(()),
        Err(error) => Err(error),
    }
}

fn drain_pipe(
    pipeline: &mut RecordPipeline,
    collector: CollectorKind,
    child: &mut CollectorProcess,
) {
    for line in child.take_lines() {
        pipeline.on_line(collector, line);
    }
}

fn block_signals() -> Result<SignalFd, Errno> {
    let signals = SigSet::from_iter([
        Signal::SIGCHLD,
        Signal::SIGTERM,
        Signal::SIGINT,
        Signal::SIGHUP,
    ]);
    signals.thread_block()?;
    SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
}

/// Creates the outbox, with its broker connection and its spool. If another producer uses the spool, the function
/// returns an error, because the user must correct the settings. If the spool is unusable for any other reason, the
/// producer runs without a spool. If brokers are unreachable for long, it then loses the samples that do not fit into
/// memory.
fn create_outbox(settings: &ProducerSettings, clock: &SharedClock) -> Result<Outbox, SpoolError> {
    let spool = match Spool::open(&settings.spool_dir, settings.spool_bytes) {
        Ok(spool) => Some(spool),
        Err(error @ SpoolError::Locked(_)) => return Err(error),
        Err(SpoolError::Unusable { dir, source }) => {
            warn!(
                "the spool directory {} cannot be used ({source}): samples that no broker accepts are \
                 kept in memory and lost at a restart; specify a writable directory with --spool-dir",
                dir.display()
            );
            None
        }
    };

    let producer_id = producer_id::generate(&settings.id);
    let config = ClientConfig {
        login: settings.login.clone(),
        ..ClientConfig::new(settings.brokers.clone(), &producer_id)
    };

    // The argument 1 is the connection's first sequence number. It is never used, because `Outbox` numbers the records.
    let link = ProducerLink::new(config, 1, clock.clone()).with_compression();
    Ok(Outbox::new(
        link,
        &settings.id,
        producer_id,
        Backlog::new(spool),
    ))
}

fn describe_exit(status: WaitStatus) -> String {
    match status {
        WaitStatus::Signaled(_, signal, _) => signal.as_str().to_owned(),
        WaitStatus::Exited(_, code) => format!("exit code {code}"),
        other => format!("{other:?}"),
    }
}

fn wait_for_exit(pid: Pid) {
    while waitpid(pid, None) == Err(Errno::EINTR) {}
}
