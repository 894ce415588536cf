//! Collects the metrics of applications: it scrapes Prometheus exporters (`scrape`, `exposition`), runs `checks` and
//! receives StatsD (`statsd`). Each scrape and each probe becomes a record (`aklight_common::series`).
//!
//! ```text
//!  a task for each target ──┐
//!  a task for each check ───┤
//!  the task for StatsD ─────┴──lines──► AppCollector ──► pipe ──► parent
//! ```
//!
//! The process `app_collector` handles `--scrape`, `--scrape-config`, `--statsd` and the stored targets and checks.
//! Containers with the label `aklight.scrape` or `aklight.check` are handled by the container collector, because only
//! that process knows the containers. That collector has its own instance of `AppCollector`.
//!
//! Invariant: lines reach the parent process at a limited rate. A burst would overflow the pipe, or its samples would
//! have to wait for the broker and be marked as late.

mod checks;
mod client;
pub(crate) mod config_file;
mod exposition;
mod relabel;
mod scrape;
mod series_table;
mod statsd;
mod stored_settings;
mod target;

use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use aklight_app::keep_alive::KeepAlive;
use aklight_client::ClientConfig;
use aklight_common::clock::SharedClock;
use aklight_common::series::RecordWriter;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::warn;

pub(crate) use self::checks::CheckTarget;
use self::checks::CheckTasks;
use self::stored_settings::StoredSettings;
pub use self::target::ScrapeArg;
pub(crate) use self::target::{SCRAPE_LABEL, ScrapeTarget};
use crate::collector::raise_open_file_limit;
use crate::pipe::PipeBuffer;
use crate::record::Record;

/// The rate at which records are sent to the parent process, in bytes a second. It is about 80,000 samples.
const BYTES_PER_SECOND: f64 = 5e6;

/// How often the metadata of metrics is sent again. A broker knows only the metadata of recent records.
const METADATA_INTERVAL: Duration = Duration::from_secs(3600);

/// The settings of `app_collector`.
#[derive(Debug, Clone)]
pub(crate) struct AppsConfig {
    pub producer: String,
    pub targets: Vec<ScrapeTarget>,
    /// Where the stored targets are requested, and how often they are scraped.
    pub brokers: ClientConfig,
    pub interval: Duration,
    /// The UDP address on which StatsD metrics are received, if any.
    pub statsd: Option<SocketAddr>,
}

/// Runs one scraping task for each exporter, and receives the samples of these tasks and of the StatsD task.
pub(crate) struct AppCollector {
    sink: SampleSink,
    records: mpsc::Receiver<Record>,
    /// A guard for the scraping task of each target. Dropping the guard ends the task.
    scrapes: HashMap<target::TargetKey, DropGuard>,
    checks: CheckTasks,
}

/// The rate-limited channel through which a task sends its samples to [`AppCollector`].
#[derive(Clone)]
struct SampleSink {
    sender: mpsc::Sender<Record>,
    /// A lock that a task holds while it sends and then pauses, so that the rate limit applies to all tasks together.
    rate_lock: Arc<Mutex<()>>,
    clock: SharedClock,
}

impl SampleSink {
    /// Sends the records of a writer. Waits as long as the rate limit requires.
    async fn send(&self, writer: RecordWriter) {
        let (topic, payloads) = writer.finish();
        for payload in payloads {
            let pause = Duration::from_secs_f64(payload.len() as f64 / BYTES_PER_SECOND);
            let _guard = self.rate_lock.lock().await;
            let record = Record {
                topic: topic.clone(),
                payload,
            };
            // The receiver is closed only when this process ends.
            let _ = self.sender.send(record).await;
            sleep(pause).await;
        }
    }
}

impl AppCollector {
    /// Creates an instance without targets.
    pub(crate) fn new(clock: &SharedClock) -> Self {
        let (sender, records) = mpsc::channel(1);
        let sink = SampleSink {
            sender,
            rate_lock: Default::default(),
            clock: clock.clone(),
        };
        Self {
            sink,
            records,
            scrapes: HashMap::new(),
            checks: CheckTasks::default(),
        }
    }

    /// Replaces the set of scraped targets with `targets`. The series of a removed target get staleness markers.
    pub(crate) fn set_targets(&mut self, targets: Vec<ScrapeTarget>) {
        let mut previous = std::mem::take(&mut self.scrapes);
        for target in targets {
            let key = target.key();
            let guard = previous.remove(&key).unwrap_or_else(|| {
                let cancel = CancellationToken::new();
                tokio::spawn(scrape::run(target, self.sink.clone(), cancel.clone()));
                cancel.drop_guard()
            });
            self.scrapes.insert(key, guard);
        }
    }

    /// Replaces the set of checks. The series of a removed check get staleness markers.
    pub(crate) fn set_checks(&mut self, checks: Vec<CheckTarget>) {
        self.checks.replace(checks, &self.sink);
    }

    /// Waits for samples, and adds them to `lines`. This method is cancel safe.
    pub(crate) async fn collect(&mut self, lines: &mut PipeBuffer) {
        if let Some(record) = self.records.recv().await {
            lines.push_record(&record);
        }
    }
}

/// Runs `app_collector` until its parent process ends.
///
/// # Errors
/// [`io::ErrorKind::BrokenPipe`] when the pipe has no reader; any other when the runtime cannot be created.
pub(crate) fn run(
    config: &AppsConfig,
    clock: &SharedClock,
    pipe: &OwnedFd,
    mut keep_alive: KeepAlive,
) -> io::Result<Infallible> {
    raise_open_file_limit();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let mut apps = AppCollector::new(clock);
        let mut lines = PipeBuffer::default();
        apps.set_targets(config.targets.clone());
        if let Some(address) = config.statsd {
            tokio::spawn(statsd::run(
                address,
                config.producer.clone(),
                apps.sink.clone(),
            ));
        }

        let (stored_tx, mut stored) = watch::channel(StoredSettings::default());
        tokio::spawn(stored_settings::poll(config.clone(), stored_tx));
        loop {
            keep_alive.send_if_due();
            tokio::select! {
                () = sleep(Duration::from_millis(keep_alive.interval_ms())) => {}
                () = apps.collect(&mut lines) => {}
                Ok(()) = stored.changed() => {
                    let stored = stored.borrow_and_update();
                    apps.set_targets(stored.scrape_targets(config));
                    apps.set_checks(stored.check_targets(config));
                }
            }

            let dropped_before = lines.dropped();
            lines.write(pipe.as_fd(), clock)?;
            let dropped = lines.dropped() - dropped_before;
            if dropped > 0 {
                warn!("{dropped} records were dropped, because the parent did not read them");
            }
        }
    })
}
