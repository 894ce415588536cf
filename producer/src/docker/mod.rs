//! The container collector: a child process that watches the containers of this host's engines (Docker and
//! Podman), with one watcher for each. It sends its records to its parent through one pipe.
//!
//! ```text
//!  engine ─responses, events─► watcher ──updates──► containers ──lines──► pipe ──► parent
//!                                                       ▲
//!  cgroup files, /proc ───────── each tick ─────────────┘
//! ```
//!
//! The engine's API provides the descriptions and the events of containers (`client`, `watcher`).
//! The resource use of a container is read from the kernel's own files ([`cgroup`], `reading`), because
//! getting the same values through the engine is many times more expensive. The engine is queried for
//! these values only if the files are not available (an engine on another host). [`containers`]
//! combines both sources and decides which records to write. [`crate::pipe`] writes them.
//!
//! This process has an async runtime, as `app_collector` does. The runtime is needed by the HTTP
//! client library, and it keeps requests to the engine from delaying measurements. The runtime is
//! created after the fork and has one thread, and this process never forks. The parent has no runtime,
//! because a process that forks must have no other threads.
//!
//! Invariants: the engine is never changed (`client` can send only GET requests); a measurement never waits for a
//! response; when the engine is not available, measurements continue and the collector tries to connect again.

pub mod cgroup;
pub(crate) mod client;
mod container;
pub mod containers;
pub mod details;
pub(crate) mod discovery;
pub(crate) mod engine;
pub mod events;
pub(crate) mod filter;
pub(crate) mod logs;
mod networks;
mod reading;
mod request;
pub mod state_file;
mod stop_reason;
pub(crate) mod topics;
mod transport;
mod watcher;

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::time::Duration;

use aklight_app::keep_alive::KeepAlive;
use aklight_common::clock::SharedClock;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nix::errno::Errno;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tracing::info;

use self::cgroup::CgroupHierarchies;
use self::containers::{ContainerRegistry, DockerUpdate};
use self::engine::EngineAddress;
use self::filter::ContainerFilter;
use self::watcher::{EngineWatcher, StatsTargets};
use crate::apps::AppCollector;
use crate::collector::raise_open_file_limit;
use crate::host::{ClockReading, FsRoot};
use crate::pipe::PipeBuffer;
use crate::record::{CollectorStats, stats_line};
use crate::ticker::{Ticker, TimestampAligner};

/// The capacity of the channel from the [`watcher`]. If it is full, the watcher waits.
const UPDATES_MAX: usize = 64;

/// How often the collector looks for sockets. An engine may be installed or started later.
pub(crate) const DISCOVERY_INTERVAL_US: u64 = 10_000_000;

/// The maximum number of engines that are watched. Every user of the host can create a socket.
pub(crate) const ENGINES_MAX: usize = 64;

/// The settings of the container collector.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DockerConfig {
    /// The producer's name, which is a part of every topic.
    pub producer: String,
    /// The addresses of the container engines. If there are none, the engines are discovered.
    pub addresses: Vec<EngineAddress>,
    /// The filter that selects containers.
    pub filter: ContainerFilter,
    /// Where the host's `/proc` and `/sys/fs/cgroup` are.
    pub host: FsRoot,
    /// The directory in which the known containers are saved for the next producer process (see `state_file`).
    pub state_dir: PathBuf,
    /// Whether to store the lines that containers print, and to report the output of a failed health check.
    pub send_logs: bool,
    /// The time between two scrapes of a container with the label `aklight.scrape`.
    pub scrape_interval: Duration,
    /// The maximum size of the response of such a container.
    pub scrape_bytes_max: usize,
    /// Patterns for the labels of containers that become labels of their series. `*` stands for any text.
    pub series_labels: Vec<String>,
}

impl DockerConfig {
    /// Returns the addresses that are configured, or else those of the sockets that exist now.
    pub(crate) fn find_engines(&self) -> Vec<EngineAddress> {
        if self.addresses.is_empty() {
            discovery::find_sockets(&self.host)
        } else {
            self.addresses.clone()
        }
    }
}

/// Runs the container collector until its parent process ends.
///
/// # Errors
/// [`io::ErrorKind::BrokenPipe`] when the pipe has no reader; any other when the runtime cannot be created.
pub(crate) fn run(
    config: &DockerConfig,
    clock: &SharedClock,
    ticker: Ticker,
    pipe: &OwnedFd,
    keep_alive: KeepAlive,
) -> io::Result<!> {
    raise_open_file_limit();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let Err(error) = runtime.block_on(collect(config, clock, ticker, pipe, keep_alive));
    Err(error.into())
}

/// The error of a collector that has found no engine.
pub(crate) const NO_ENGINE: &str = "no Docker or Podman socket was found";

/// Watches and measures containers until the parent dies. The pipe then has no reader, and the function
/// returns the resulting error.
async fn collect(
    config: &DockerConfig,
    clock: &SharedClock,
    mut ticker: Ticker,
    pipe: &OwnedFd,
    mut keep_alive: KeepAlive,
) -> Result<!, Errno> {
    let interval_us = ticker.interval_us();
    let hierarchies = CgroupHierarchies::find(config.host.clone());
    let mut containers = ContainerRegistry::new(config, hierarchies, interval_us);
    let mut lines = PipeBuffer::default();
    let mut apps = AppCollector::new(clock, &config.producer, config.scrape_bytes_max);
    let (sender, mut updates) = mpsc::channel(UPDATES_MAX);
    let stats_targets = StatsTargets::default();
    let interval = Duration::from_micros(interval_us);
    let mut watchers = FuturesUnordered::new();
    let mut discovery_ticker = Ticker::new(clock.monotonic_us(), DISCOVERY_INTERVAL_US);
    if config.find_engines().is_empty() {
        info!(
            "{NO_ENGINE}: containers are not watched until there is one (set DOCKER_HOST, or use --docker=off)"
        );
    }

    let mut aligner = TimestampAligner::new(interval);
    loop {
        if discovery_ticker.try_tick(clock.monotonic_us()) {
            for address in config.find_engines() {
                if watchers.len() < ENGINES_MAX && containers.add_engine(&address.to_string()) {
                    let updates = sender.clone();
                    let targets = stats_targets.clone();
                    let watcher =
                        EngineWatcher::new(address, config, clock, interval, updates, targets);
                    watchers.push(watcher.run());
                }
            }
        }

        keep_alive.send_if_due();
        let wait_ms = ticker.wait_ms(clock.monotonic_us());
        let wait = Duration::from_millis(wait_ms.min(keep_alive.interval_ms()));
        tokio::select! {
            biased;
            Some((engine, update)) = updates.recv() => {
                let is_change = !matches!(update, DockerUpdate::Stats(..));
                containers.apply(&engine, update, ClockReading::now(clock), &mut lines);
                if is_change {
                    apps.set_targets(containers.scrape_targets(config.scrape_interval).collect());
                    apps.set_checks(containers.check_targets().collect());
                }
                *stats_targets.borrow_mut() = containers.stats_targets().collect();
            }
            Some(never) = watchers.next() => never,
            () = apps.collect(&mut lines) => {}
            () = sleep(wait) => {}
        }

        if ticker.try_tick(clock.monotonic_us()) {
            let mut now = ClockReading::now(clock);
            now.wall_ms = aligner.align(now.wall_ms);
            containers.tick(now, &mut lines);

            let stats = CollectorStats {
                measured_us: now.monotonic_us,
                containers: containers.count() as u64,
                dropped: lines.dropped(),
                engine_error: containers.engine_error().to_owned(),
            };
            lines.push_stats(&stats_line(&stats));
        }
        lines.write(pipe.as_fd(), clock)?;
    }
}
