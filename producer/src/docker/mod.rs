//! The container collector: a child process that watches the containers of a container engine (Docker or
//! Podman). It sends its records to its parent through one pipe.
//!
//! ```text
//!  engine ──replies, events──► watcher ──news──► containers ──lines──► pipe ──► parent
//!                                                    ▲
//!  cgroup files, /proc ───────── each tick ──────────┘
//! ```
//!
//! The engine's API provides the descriptions and the events of containers ([`engine`], [`watcher`]).
//! The resource use of a container is read from the kernel's own files ([`group`], [`reading`]), because
//! getting the same values through the engine is many times more expensive. The engine is asked for
//! these values only if the files are not available (an engine on another machine). [`containers`]
//! combines both sources and decides which records to write. [`crate::pipe`] writes them.
//!
//! This process has an async runtime, as `app_collector` does. The runtime is needed by the HTTP
//! client library, and it keeps requests to the engine from delaying measurements. The runtime is
//! created after the fork and has one thread, and this process never forks. The parent has no runtime,
//! because a process that forks must have no other threads.
//!
//! Invariants: the engine is never changed ([`engine`] can send only GET requests); a measurement never waits for a
//! reply; when the engine is not available, measurements continue and the collector tries to connect again.

pub mod container;
pub mod containers;
pub mod details;
pub mod engine;
pub mod events;
pub mod filter;
pub mod group;
pub mod networks;
mod output;
pub mod question;
pub mod reading;
pub mod requests;
pub mod roster;
pub mod shapes;
pub mod topics;
pub mod watcher;

use std::convert::Infallible;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use aklight_common::clock::SharedClock;
use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::apps::Apps;
use crate::pipe::Lines;
use crate::readings::{Moment, Root};
use crate::record::{Tally, tally_line};
use crate::ticker::Ticker;
use containers::{Containers, News};
use engine::Address;
use filter::Filter;
use group::Hierarchies;
use watcher::{Asked, Watcher};

/// The maximum number of messages from the container engine that wait to be processed. The queue is normally emptied
/// before this many arrive. If it is full, the task that receives the messages ([`watcher`]) waits before it passes on
/// the next one.
const NEWS_MAX: usize = 64;

/// How often this process sends its statistics, such as the number of containers, to its parent process. It sends them
/// twice as often as the parent reports them to the broker.
const TALLY_EVERY_US: u64 = 5_000_000;

/// The settings of the container collector.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Watch {
    /// The producer's name, which is a part of every topic.
    pub producer: String,
    /// The address of the container engine, if it was configured.
    pub address: Option<Address>,
    /// The filter that selects containers.
    pub filter: Filter,
    /// Where the host's `/proc` and `/sys/fs/cgroup` are.
    pub host: Root,
    /// The folder in which the known containers are saved for the next producer process (see `roster`).
    pub folder: PathBuf,
    /// Whether to report the last output of a container that ended abnormally.
    pub output: bool,
    /// The time between two scrapes of a container with the label `aklight.scrape`.
    pub scrape_every: Duration,
}

/// Runs the container collector until its parent process ends.
///
/// # Errors
/// [`io::ErrorKind::BrokenPipe`] when the pipe has no reader; any other when the runtime cannot be created.
pub fn run(
    watch: &Watch,
    clock: &SharedClock,
    interval_us: u64,
    pipe: &OwnedFd,
) -> io::Result<Infallible> {
    allow_open_files();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok(runtime.block_on(collect(watch, clock, interval_us, pipe))?)
}

/// Raises the limit on open files of this process as far as the administrator allows. About a dozen files are kept open
/// for each container, and the usual limit is 1,024. The raised limit is usually enough for any number of containers.
fn allow_open_files() {
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }
}

/// Watches and measures containers until the parent dies. The pipe then has no reader, and the function
/// returns the resulting error.
async fn collect(
    watch: &Watch,
    clock: &SharedClock,
    interval_us: u64,
    pipe: &OwnedFd,
) -> Result<Infallible, Errno> {
    let now = || Moment { wall_ms: clock.wall_ms(), monotonic_us: clock.monotonic_us() };
    let hierarchies = Hierarchies::find(watch.host.clone());
    let mut containers = Containers::new(watch, hierarchies, interval_us);
    let mut lines = Lines::default();
    let mut apps = Apps::new(clock, watch.scrape_every);
    let (sender, mut news) = mpsc::channel(NEWS_MAX);
    let asked = Asked::default();
    let interval = Duration::from_micros(interval_us);
    let watcher = Watcher::new(watch, clock, interval, sender, asked.clone());
    let mut watching = pin!(watcher.run());
    let mut ticker = Ticker::new(clock.monotonic_us() + interval_us, interval_us);
    let mut tallies = Ticker::new(clock.monotonic_us(), TALLY_EVERY_US);
    loop {
        let wait = Duration::from_millis(ticker.wait_ms(clock.monotonic_us()));
        tokio::select! {
            biased;
            Some(news) = news.recv() => {
                let is_change = !matches!(news, News::Measured(..));
                containers.take(news, now(), &mut lines);
                if is_change {
                    apps.scrape(containers.targets().collect());
                }
                *asked.borrow_mut() = containers.without_files().cloned().collect();
            }
            never = &mut watching => match never {},
            () = apps.collect(&mut lines) => {}
            () = sleep(wait) => {}
        }
        if ticker.due(clock.monotonic_us()) {
            containers.tick(now(), &mut lines);
        }
        if tallies.due(clock.monotonic_us()) {
            let tally = Tally {
                containers: containers.count() as u64,
                dropped: lines.dropped(),
                engine_error: containers.engine_error().to_owned(),
            };
            lines.count(&tally_line(&tally));
        }
        lines.write(pipe.as_fd(), clock)?;
    }
}
