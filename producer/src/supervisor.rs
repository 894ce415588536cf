//! The producer's parent process. It runs one loop, which forks the collectors (processes that measure),
//! reads their pipes, and drives the connection to a broker. The loop also measures disk traffic and network
//! traffic, as well as the CPU time and memory use of all the producer's processes.
//!
//! ```text
//!  cpu_collector ─────pipe──┐
//!  mem_collector ─────pipe──┤
//!  disk_collector ────pipe──┼──► poll ──► intake ──► outbox ──┬──► link ───► broker
//!  docker_collector ──pipe──┤               ▲                 └──► spool ──► disk
//!  app_collector ─────pipe──┘               │
//!  own measurements ────────────────────────┘
//! ```
//!
//! The only blocking call in the loop is `poll`. It also returns when a signal arrives and when the next
//! measurement is due. Signals are blocked and read from a file descriptor (signalfd). The producer therefore
//! also receives them when it has PID 1 in a container, where the kernel applies no default actions. A process
//! with PID 1 also inherits orphaned processes, so the parent waits for every child that has ended, including
//! children that it did not fork.
//!
//! A collector that dies is forked again as soon as `FORK_DISTANCE_US` has passed since its last fork. Without
//! this delay, a collector that dies at its start would keep a processor busy.

use aklight_common::metrics::Metric;
use std::os::fd::AsFd;

use aklight_common::client::ClientConfig;
use aklight_common::client::blocking::ProducerLink;
use aklight_common::clock::SharedClock;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use tracing::{error, info, warn};

use crate::args::Settings;
use crate::backlog::Backlog;
use crate::collector::{self, Child, Collector, Failing, ForkError, Plan};
use crate::intake::Intake;
use crate::outbox::Outbox;
use crate::readings::cost::CostReader;
use crate::readings::disk::DiskReader;
use crate::readings::network::NetworkReader;
use crate::readings::{Moment, Root};
use crate::sample::Sample;
use crate::sender;
use crate::spool::{Spool, SpoolError};
use crate::ticker::{Ticker, whole_ticks};

/// The minimum time between two starts of one collector process. It is less than a second, because a collector that has
/// died must be replaced within a second.
const FORK_DISTANCE_US: u64 = 800_000;

/// How long the producer tries to send the last samples to a broker when it is told to stop. The time is well below the
/// ten seconds after which `docker stop` kills a process.
const WIND_UP_MS_MAX: u64 = 2_000;

/// How often the producer measures its own CPU time and memory use. The interval is long because the kernel counts CPU
/// time in steps of 10 ms, and the producer uses less than 10 ms per second.
const COST_EVERY_US: u64 = 10_000_000;

/// How long the loop waits for the samples of the other collector processes after the first sample has
/// arrived. All collectors measure at the same time, so this wait gathers their samples into one batch. A batch
/// takes less CPU to send, store, sync and deliver to consumers than separate samples do.
const GATHER_MS: u16 = 20;

/// The maximum duration of one `poll` call. It is only a safeguard, because the next measurement or the connection to
/// the broker wakes the loop earlier.
const POLL_MS_MAX: u64 = 60_000;

/// The reason why the producer did not start or cannot continue.
#[derive(Debug, thiserror::Error)]
pub enum ProducerError {
    /// The kernel did not deliver signals or events.
    #[error(
        "the kernel did not deliver signals or events: is the limit on open files (ulimit -n) very low?"
    )]
    Kernel(#[from] Errno),
    /// The processes that measure could not be started.
    #[error("the collectors cannot be started")]
    Fork(#[from] ForkError),
    /// Another producer uses the same spool (the folder for samples that are not sent yet).
    #[error(transparent)]
    Spool(SpoolError),
}

/// The signal that ended the producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    /// SIGTERM, which service managers and `docker stop` send.
    Terminated,
    /// SIGINT: Ctrl-C.
    Interrupted,
}

struct Slot {
    collector: Collector,
    child: Option<Child>,
    not_before_us: u64,
}

/// The parent process: it supervises the processes that measure, and sends their samples.
pub struct Supervisor {
    plan: Plan,
    signals: SignalFd,
    slots: Vec<Slot>,
    disk: DiskReader,
    network: NetworkReader,
    cost: CostReader,
    failing: [Failing; 3],
    ticker: Ticker,
    cost_ticker: Ticker,
    intake: Intake,
    /// The name that distinguishes this process from others with the same producer name.
    instance: String,
}

impl Supervisor {
    /// Forks the processes that measure, and then creates the other parts of the producer.
    ///
    /// # Errors
    /// When these processes cannot be forked, or another producer uses the spool folder.
    pub fn start(settings: &Settings, plan: Plan) -> Result<Self, ProducerError> {
        let signals = take_signals()?;
        let now_us = plan.clock.monotonic_us();
        let fork = |collector| -> Result<Slot, ForkError> {
            let child = Some(collector::fork(collector, &plan)?);
            Ok(Slot { collector, child, not_before_us: now_us + FORK_DISTANCE_US })
        };
        // If a later step fails, this process exits and the kernel ends its children.
        let mut slots =
            vec![fork(Collector::Cpu)?, fork(Collector::Memory)?, fork(Collector::Disk)?];
        if plan.docker.is_some() {
            slots.push(fork(Collector::Docker)?);
        }
        if plan.apps.is_some() {
            slots.push(fork(Collector::Apps)?);
        }
        let outbox = outbox(settings, &plan.clock).map_err(ProducerError::Spool)?;
        Ok(Self {
            disk: DiskReader::new(plan.root.clone(), &plan.groups, plan.disks.clone()),
            network: NetworkReader::new(plan.root.clone(), &plan.groups),
            cost: CostReader::new(Root::system()),
            failing: [Failing::new("disk"), Failing::new("network"), Failing::new("cost")],
            ticker: Ticker::new(now_us, plan.interval_us),
            cost_ticker: Ticker::new(now_us, COST_EVERY_US),
            plan,
            signals,
            slots,
            instance: outbox.sender().to_owned(),
            intake: Intake::new(&settings.id, settings.interval_us, outbox),
        })
    }

    /// Runs until a signal tells the producer to stop. Then stops the collectors and sends the remaining samples or
    /// keeps them on disk. Returns the signal.
    ///
    /// # Errors
    /// When the kernel does not let the process wait for events.
    pub fn run(mut self) -> Result<Ended, ProducerError> {
        let ended = loop {
            self.wait(self.wait_ms())?;
            if let Some(ended) = self.take_pending_signals()? {
                break ended;
            }
            self.bury();
            self.fork_missing();
            self.take_lines();
            self.measure();
            self.intake.outbox.drive();
        };
        info!("stopping: first the collectors stop, then the remaining samples are sent");
        self.wind_up()?;
        Ok(ended)
    }

    fn wait_ms(&self) -> u64 {
        let now_us = self.plan.clock.monotonic_us();
        let forks = self.slots.iter().filter(|slot| slot.child.is_none());
        let forks = forks.map(|slot| slot.not_before_us.saturating_sub(now_us).div_ceil(1000));
        let link = self.intake.outbox.next_wake_ms().map(|wake| wake.saturating_sub(now_us / 1000));
        forks.chain(link).fold(self.ticker.wait_ms(now_us), u64::min)
    }

    /// Waits for a signal, data from a collector or the broker, or the time of the next measurement. The caller then
    /// checks all of these sources, which costs little, because none of the checks blocks.
    fn wait(&self, wait_ms: u64) -> Result<(), Errno> {
        let mut fds = vec![PollFd::new(self.signals.as_fd(), PollFlags::POLLIN)];
        let pipes = self.slots.iter().filter_map(|slot| slot.child.as_ref()?.pipe());
        fds.extend(pipes.map(|pipe| PollFd::new(pipe, PollFlags::POLLIN)));
        let pipes = 1..fds.len();
        if let Some((socket, for_writing)) = self.intake.outbox.fd() {
            let writing = if for_writing { PollFlags::POLLOUT } else { PollFlags::empty() };
            fds.push(PollFd::new(socket, PollFlags::POLLIN | writing));
        }
        let wait = PollTimeout::try_from(wait_ms.min(POLL_MS_MAX)).unwrap_or(PollTimeout::MAX);
        wait_on(&mut fds, wait)?;
        let is_due = self.ticker.wait_ms(self.plan.clock.monotonic_us()) == 0;
        if is_due || fds[pipes].iter().any(|pipe| pipe.any() == Some(true)) {
            // Wait briefly, so that the samples of all collectors go into one batch. Only a signal ends this wait
            // early.
            wait_on(&mut fds[..1], GATHER_MS.into())?;
        }
        Ok(())
    }

    /// Reads the signals that have arrived. Returns the signal that stops the producer, if there is one. SIGCHLD only
    /// wakes the loop.
    fn take_pending_signals(&self) -> Result<Option<Ended>, Errno> {
        while let Some(signal) = self.signals.read_signal()? {
            match Signal::try_from(signal.ssi_signo.cast_signed()) {
                Ok(Signal::SIGTERM) => return Ok(Some(Ended::Terminated)),
                Ok(Signal::SIGINT) => return Ok(Some(Ended::Interrupted)),
                _ => {}
            }
        }
        Ok(None)
    }

    /// Handles every child process that has ended. The kernel may send only one SIGCHLD for several children.
    fn bury(&mut self) {
        while let Ok(status) = waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            let Some(pid) = status.pid() else { return };
            let mut slots = self.slots.iter_mut();
            let Some(slot) = slots.find(|slot| slot.child.as_ref().is_some_and(|c| c.pid == pid))
            else {
                continue;
            };
            if let Some(mut child) = slot.child.take() {
                warn!("{} ({pid}) died ({}): restarting it", slot.collector.name(), how(status));
                // The samples that the collector wrote before it died are still valid, so `take_all` reads them.
                take_all(&mut self.intake, slot.collector, &mut child);
                if slot.collector == Collector::Docker {
                    self.intake.forget_containers();
                }
            }
        }
    }

    fn fork_missing(&mut self) {
        let now_us = self.plan.clock.monotonic_us();
        for slot in &mut self.slots {
            if slot.child.is_some() || now_us < slot.not_before_us {
                continue;
            }
            slot.not_before_us = now_us + FORK_DISTANCE_US;
            match collector::fork(slot.collector, &self.plan) {
                Ok(child) => {
                    info!("{} runs again ({})", slot.collector.name(), child.pid);
                    slot.child = Some(child);
                }
                Err(error) => error!("{} cannot be restarted yet: {error}", slot.collector.name()),
            }
        }
    }

    fn take_lines(&mut self) {
        for slot in &mut self.slots {
            if let Some(child) = &mut slot.child {
                take_all(&mut self.intake, slot.collector, child);
            }
        }
    }

    fn measure(&mut self) {
        let clock = &self.plan.clock;
        let now = Moment { wall_ms: clock.wall_ms(), monotonic_us: clock.monotonic_us() };
        if !self.ticker.due(now.monotonic_us) {
            return;
        }
        let [disk_failing, network_failing, cost_failing] = &mut self.failing;
        let disk = disk_failing.note(self.disk.read(now)).flatten();
        let network = network_failing.note(self.network.read(now)).flatten();
        let mut measured = |metric, sample: Option<Sample>| {
            if let Some(sample) = sample {
                self.intake.measured(metric, &sample);
            }
        };
        measured(Metric::Disk, disk);
        measured(Metric::Network, network);
        if self.cost_ticker.due(now.monotonic_us) {
            let children = self.slots.iter().filter_map(|slot| slot.child.as_ref());
            let children = children.map(|child| child.pid.as_raw());
            if let Some(Some(cost)) = cost_failing.note(self.cost.read(now, children)) {
                let (tally, outbox) = (self.intake.tally(), &self.intake.outbox);
                let cost = match tally.engine_error.as_str() {
                    "" => cost.with("engine_lost", 0_u64),
                    // A host without containers may have no engine at all.
                    error if tally.containers > 0 => {
                        cost.with("engine_lost", 1_u64).with("engine_error", error)
                    }
                    error => cost.with("engine_error", error),
                };
                let cost = cost
                    .with("containers", tally.containers)
                    .with("dropped", tally.dropped)
                    .with("refused", outbox.refused())
                    .with("instance", self.instance.as_str())
                    .every(whole_ticks(COST_EVERY_US, self.plan.interval_us));
                self.intake.measured(Metric::Cost, &cost);
            }
        }
        self.intake.close_rollups(now.wall_ms);
    }

    fn wind_up(&mut self) -> Result<(), ProducerError> {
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
                // The disk collector may be blocked until the server of a network file system answers, so the parent
                // does not wait for it.
                if slot.collector != Collector::Disk {
                    wait_for(child.pid);
                }
                take_all(&mut self.intake, slot.collector, &mut child);
            }
        }
        self.intake.close_all_rollups();
        let clock = self.plan.clock.clone();
        let deadline_ms = clock.monotonic_ms() + WIND_UP_MS_MAX;
        loop {
            self.intake.outbox.drive();
            let left_ms = deadline_ms.saturating_sub(clock.monotonic_ms());
            if self.intake.outbox.is_settled() || left_ms == 0 {
                break;
            }
            self.wait(left_ms)?;
            // Further signals have no effect, but they must be read. Otherwise `wait` would return at once.
            self.take_pending_signals()?;
        }
        self.intake.outbox.close();
        Ok(())
    }
}

/// Calls `poll`. If a signal handler interrupts the call, this function returns `Ok`, and the caller checks
/// for events as usual.
fn wait_on(fds: &mut [PollFd<'_>], wait: PollTimeout) -> Result<(), Errno> {
    match poll(fds, wait) {
        Ok(_) | Err(Errno::EINTR) => Ok(()),
        Err(error) => Err(error),
    }
}

fn take_all(intake: &mut Intake, collector: Collector, child: &mut Child) {
    for line in child.take_lines() {
        intake.said(collector, line);
    }
}

fn take_signals() -> Result<SignalFd, Errno> {
    let mut signals = SigSet::empty();
    for signal in [Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT] {
        signals.add(signal);
    }
    signals.thread_block()?;
    SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
}

/// Creates the outbox, which sends the samples. The outbox has a connection to a broker and a folder on disk (the
/// spool). If another producer uses the spool, the function returns an error, because the user must correct the
/// settings. If the spool is unusable for any other reason, the producer runs without a spool. If brokers are
/// unreachable for long, it then loses the samples that do not fit into memory.
fn outbox(settings: &Settings, clock: &SharedClock) -> Result<Outbox, SpoolError> {
    let spool = match Spool::open(&settings.spool_dir, settings.spool_bytes, &settings.id) {
        Ok(spool) => Some(spool),
        Err(taken @ SpoolError::Taken(_)) => return Err(taken),
        Err(SpoolError::Unusable { folder, source }) => {
            warn!(
                "the spool folder {} cannot be used ({source}): samples that no broker accepts are \
                 kept in memory and lost at a restart; name a writable folder with --spool-dir",
                folder.display()
            );
            None
        }
    };
    let sender = sender::draw(&settings.id);
    let login = settings.login.clone();
    let config = ClientConfig { login, ..ClientConfig::new(settings.brokers.clone(), &sender) };
    // The argument 1 is the connection's first sequence number. It is never used, because `Outbox` numbers the records.
    let link = ProducerLink::new(config, 1, clock.clone());
    Ok(Outbox::new(link, &settings.id, sender, Backlog::new(spool)))
}

fn how(status: WaitStatus) -> String {
    match status {
        WaitStatus::Signaled(_, signal, _) => signal.as_str().to_owned(),
        WaitStatus::Exited(_, code) => format!("exit code {code}"),
        other => format!("{other:?}"),
    }
}

fn wait_for(pid: Pid) {
    while waitpid(pid, None) == Err(Errno::EINTR) {}
}
