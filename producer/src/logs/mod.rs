//! The log collector: a child process that stores the lines that the containers of this host print.
//!
//! ```text
//!  engine ──events, lists──► registry ──starts──► a follower for each container ──► sender ──► broker
//!     └──────────────────────── logs ─────────────────┘         └── counters ──► pipe ──► parent
//! ```
//!
//! Lines have their own connection to a broker. They use neither the pipe, which drops records, nor the spool, where
//! they would evict samples. While no broker responds, the followers stop reading, and the engine's files are the
//! buffer. A new collector continues after the last lines that the brokers have.
//!
//! Invariants: each line that the engine still has is stored once, in the order of its container's log, or a record
//! marks where it is missing. docs/reference/monitoring.md lists the exceptions. The memory does not depend on how much
//! is printed.

mod container_log;
mod decoder;
mod engine_log;
mod follower;
pub(crate) mod pending_batch;
mod position;
mod rate_limit;
mod registry;
mod rotation;
mod sender;
pub(crate) mod stored_times;
pub(crate) mod unfinished;

use std::cell::RefCell;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::time::Duration;

use aklight_app::keep_alive::KeepAlive;
use aklight_client::ClientConfig;
use aklight_common::clock::SharedClock;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::sleep;

use self::follower::FollowerContext;
use self::registry::{FollowerRegistry, watch_engine};
use self::sender::LogSender;
use self::unfinished::UnfinishedContainers;
use crate::collector::raise_open_file_limit;
use crate::docker::{DISCOVERY_INTERVAL_US, DockerConfig};
use crate::pipe::PipeBuffer;
use crate::ticker::Ticker;

/// How often the counters of lines are reported.
pub(crate) const COUNTERS_INTERVAL_US: u64 = 15_000_000;

/// The settings of `log_collector`.
#[derive(Debug, Clone)]
pub(crate) struct LogsConfig {
    /// The engines and their containers.
    pub docker: DockerConfig,
    /// Where the lines are stored. The id is the name of the host.
    pub brokers: ClientConfig,
    /// The rate limit of each container.
    pub lines_per_second: u32,
}

/// Runs `log_collector` until its parent process ends. It reports its counters at each tick of `ticker`.
///
/// # Errors
/// [`io::ErrorKind::BrokenPipe`] when the pipe has no reader; any other when the runtime cannot be created.
pub(crate) fn run(
    config: &LogsConfig,
    clock: &SharedClock,
    mut ticker: Ticker,
    pipe: &OwnedFd,
    mut keep_alive: KeepAlive,
) -> io::Result<!> {
    raise_open_file_limit();
    exit_on_panic();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;

    LocalSet::new().block_on(&runtime, async {
        let context = FollowerContext {
            sender: LogSender::start(&config.brokers, &config.docker.state_dir, clock),
            unfinished: UnfinishedContainers::open(&config.docker.state_dir),
            clock: clock.clone(),
            lines_per_second: config.lines_per_second,
        };
        let stored_times = context.sender.stored_times.clone();
        let registry = Rc::new(RefCell::new(FollowerRegistry::new(&config.docker, context)));
        let mut discovery_ticker = Ticker::new(clock.monotonic_us(), DISCOVERY_INTERVAL_US);
        let mut samples = PipeBuffer::default();

        loop {
            if discovery_ticker.try_tick(clock.monotonic_us()) {
                for address in config.docker.find_engines() {
                    if registry.borrow_mut().add_engine(&address) {
                        spawn_local(watch_engine(address, registry.clone()));
                    }
                }
            }

            // The counters are totals, so nothing is lost if they wait for a parent that does not read.
            if ticker.try_tick(clock.monotonic_us()) && !samples.has_retained() {
                stored_times.borrow_mut().save(clock.wall_us() * 1000);
                let interval_ms = ticker.interval_us() / 1000;
                let logs = &mut registry.borrow_mut().logs;
                logs.report(clock.wall_ms(), interval_ms, &mut samples);
            }
            samples.write(pipe.as_fd(), clock)?;

            keep_alive.send_if_due();
            let now_us = clock.monotonic_us();
            let wait_ms = ticker.wait_ms(now_us).min(discovery_ticker.wait_ms(now_us));
            sleep(Duration::from_millis(wait_ms.min(keep_alive.interval_ms()))).await;
        }
    })
}

/// Makes the panic of any task end the process. The parent then reports that, and forks a collector that continues
/// where this one has stopped. Otherwise the lines of a container would be missing, and nobody would notice.
fn exit_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::abort();
    }));
}
