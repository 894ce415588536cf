//! Collects the metrics of applications: it scrapes Prometheus exporters (`scrape`, `exposition`), runs `checks` and
//! receives StatsD (`statsd`). Each scrape and each probe becomes a record (`aklight_common::series`).
//!
//! `config_file` reads `--scrape-config`, and `job` follows the `discovery` of its jobs.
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
//! Invariant: records reach the parent process at a limited rate, because the samples of a burst would have to wait for
//! the broker and be marked as late. None is dropped on the way: a task waits while the pipe is full.

mod checks;
mod client;
pub(crate) mod config_file;
mod discovery;
mod exposition;
mod http_config;
mod job;
mod relabel;
mod scrape;
mod series_table;
mod statsd;
mod stored_settings;
mod target;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use aklight_app::keep_alive::KeepAlive;
use aklight_client::ClientConfig;
use aklight_common::clock::SharedClock;
use aklight_common::labels::Labels;
use aklight_common::series::RecordWriter;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::sleep;

pub(crate) use self::checks::CheckTarget;
use self::checks::CheckTasks;
use self::stored_settings::StoredSettings;
pub use self::target::ScrapeArg;
pub(crate) use self::target::{SCRAPE_LABEL, ScrapeTarget};
use crate::collector::raise_open_file_limit;
use crate::pipe::PipeBuffer;
use crate::record::Record;

/// The rate at which records are sent to the parent process, in bytes a second. It is about 300,000 samples.
const BYTES_PER_SECOND: f64 = 20e6;

/// The shortest pause of the rate limit. The timer is not exact enough for one after each small record.
const PAUSE_MIN: Duration = Duration::from_millis(5);

/// New targets begin this far apart, within their interval, so that many are not scraped at the same moment.
const TARGET_SPACING: Duration = Duration::from_millis(50);

/// How often the metadata of metrics is sent again. A broker knows only the metadata of recent records.
const METADATA_INTERVAL: Duration = Duration::from_secs(3600);

/// The settings of `app_collector`.
#[derive(Debug, Clone)]
pub(crate) struct AppsConfig {
    pub producer: String,
    pub targets: Vec<ScrapeTarget>,
    /// The configuration file of Prometheus, if any.
    pub scrape_config: Option<PathBuf>,
    /// The maximum size of an exporter's response, unless its job has another.
    pub body_bytes_max: usize,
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
    /// The target of each scraping task. Dropping the sender ends the task. The key has the target's labels, and
    /// numbers the targets that have the same. So series continue when only the address or the settings change.
    scrapes: HashMap<(Labels, usize), watch::Sender<ScrapeTarget>>,
    checks: CheckTasks,
}

/// The rate-limited channel through which a task sends its samples to [`AppCollector`].
#[derive(Clone)]
struct SampleSink {
    sender: mpsc::Sender<Record>,
    /// A lock that a task holds while it sends and then pauses, so that the rate limit applies to all tasks together.
    /// It guards the pause that earlier records still require.
    pending_pause: Arc<Mutex<Duration>>,
    clock: SharedClock,
    producer: Arc<str>,
    /// As in [`AppsConfig`].
    body_bytes_max: usize,
}

impl SampleSink {
    /// Sends the records of a writer. Waits as long as the rate limit requires.
    async fn send(&self, writer: RecordWriter) {
        let (topic, payloads) = writer.finish();
        for payload in payloads {
            let mut pause = self.pending_pause.lock().await;
            *pause += Duration::from_secs_f64(payload.len() as f64 / BYTES_PER_SECOND);
            let record = Record {
                topic: topic.clone(),
                payload,
            };
            // The receiver is closed only when this process ends.
            let _ = self.sender.send(record).await;
            if *pause >= PAUSE_MIN {
                sleep(std::mem::take(&mut *pause)).await;
            }
        }
    }
}

impl AppCollector {
    /// Creates an instance without targets.
    pub(crate) fn new(clock: &SharedClock, producer: &str, body_bytes_max: usize) -> Self {
        let (sender, records) = mpsc::channel(1);
        let sink = SampleSink {
            sender,
            pending_pause: Arc::default(),
            producer: producer.into(),
            body_bytes_max,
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
        let mut counts = HashMap::<Labels, usize>::new();
        let mut delay = Duration::ZERO;
        for target in targets {
            let count = counts.entry(target.labels.clone()).or_default();
            let key = (target.labels.clone(), *count);
            *count += 1;

            // A task that has panicked has no receiver.
            let sender = match previous.remove(&key).filter(|sender| !sender.is_closed()) {
                Some(sender) => {
                    if !sender.borrow().is_same(&target) {
                        sender.send_replace(target);
                    }
                    sender
                }
                None => {
                    if delay >= target.interval {
                        delay = Duration::ZERO;
                    }
                    let (sender, receiver) = watch::channel(target);
                    tokio::spawn(scrape::run(receiver, delay, self.sink.clone()));
                    delay += TARGET_SPACING;
                    sender
                }
            };
            self.scrapes.insert(key, sender);
        }
    }

    /// Replaces the set of checks. The series of a removed check get staleness markers.
    pub(crate) fn set_checks(&mut self, checks: Vec<CheckTarget>) {
        self.checks.replace(checks, &self.sink);
    }

    /// Waits for samples, and adds them to `lines`. Returns at once if `lines` must be written first. This method is
    /// cancel safe.
    pub(crate) async fn collect(&mut self, lines: &mut PipeBuffer) {
        if lines.has_retained() {
            tokio::task::yield_now().await;
        } else if let Some(record) = self.records.recv().await {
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
) -> io::Result<!> {
    raise_open_file_limit();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let mut apps = AppCollector::new(clock, &config.producer, config.body_bytes_max);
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
        let (jobs_tx, mut jobs) = watch::channel(job::TargetsByJob::new());
        if let Some(path) = config.scrape_config.clone() {
            let hangup = signal(SignalKind::hangup())?;
            tokio::spawn(job::run(
                path,
                config.producer.clone(),
                config.interval,
                hangup,
                jobs_tx,
            ));
        }

        let mut other_targets = config.targets.clone();
        loop {
            keep_alive.send_if_due();
            let has_changed = tokio::select! {
                () = sleep(Duration::from_millis(keep_alive.interval_ms())) => false,
                () = apps.collect(&mut lines) => false,
                Ok(()) = jobs.changed() => true,
                Ok(()) = stored.changed() => {
                    let stored = stored.borrow_and_update();
                    other_targets = stored.scrape_targets(config);
                    apps.set_checks(stored.check_targets(config));
                    true
                }
            };
            if has_changed {
                let jobs = jobs.borrow();
                apps.set_targets(
                    other_targets
                        .iter()
                        .chain(jobs.values().flatten())
                        .cloned()
                        .collect(),
                );
            }
            lines.write(pipe.as_fd(), clock)?;
        }
    })
}
