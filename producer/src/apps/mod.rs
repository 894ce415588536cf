//! Collects the metrics of applications: it scrapes Prometheus exporters (`scrape`, `exposition`) and receives StatsD
//! (`statsd`). Each series becomes a topic (`aklight_common::series`).
//!
//! ```text
//!  a task for each target ──┐
//!  the task for StatsD ─────┴──lines──► AppCollector ──► pipe ──► parent
//! ```
//!
//! The process `app_collector` handles `--scrape` and `--statsd`, and exists only if one of them is given. Containers
//! with the label `aklight.scrape` are scraped by the container collector, because only that process knows the
//! containers. That collector has its own instance of `AppCollector`.
//!
//! Invariant: lines reach the parent process at a limited rate. A burst would overflow the pipe, or its samples would
//! have to wait for the broker and be marked as late.

mod exposition;
mod scrape;
mod statsd;
mod target;

use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use aklight_common::clock::SharedClock;
use aklight_common::series::Series;
pub use target::ScrapeArg;
pub(crate) use target::{SCRAPE_LABEL, ScrapeTarget};
use tokio::sync::{Mutex, mpsc};
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::warn;

use crate::pipe::PipeBuffer;
use crate::record::Record;

/// The maximum number of records that are sent to the parent process in each `BATCH_INTERVAL`. That is 20,000 a second.
const BATCH_RECORDS_MAX: usize = 1_000;
const BATCH_INTERVAL: Duration = Duration::from_millis(50);

/// The settings of `app_collector`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AppsConfig {
    pub producer: String,
    pub targets: Vec<ScrapeTarget>,
    /// The time between two scrapes.
    pub interval: Duration,
    /// The UDP address on which StatsD metrics are received, if any.
    pub statsd: Option<SocketAddr>,
}

/// Runs one scraping task for each exporter, and receives the samples of these tasks and of the StatsD task.
pub(crate) struct AppCollector {
    sink: SampleSink,
    records: mpsc::Receiver<Vec<Record>>,
    interval: Duration,
    /// The HTTP client. It is created for the first target, so that a producer without targets loads no certificates.
    client: Option<reqwest::Client>,
    /// A guard for the scraping task of each target. Dropping the guard ends the task.
    scrapes: HashMap<ScrapeTarget, DropGuard>,
}

/// The rate-limited channel through which a task sends its samples to [`AppCollector`].
#[derive(Clone)]
struct SampleSink {
    sender: mpsc::Sender<Vec<Record>>,
    /// A lock that a task holds while it sends and then pauses, so that the rate limit applies to all tasks together.
    rate_lock: Arc<Mutex<()>>,
    clock: SharedClock,
}

/// Returns the name under which a label of an application's metric is stored. The labels `job` and `instance` get the
/// prefix `exported_`, as in Prometheus, because the producer sets these two labels itself.
fn exported_label(label: &str) -> &str {
    match label {
        "job" => "exported_job",
        "instance" => "exported_instance",
        other => other,
    }
}

/// Returns the record of a sample that was measured at `ts_ms`, of a series that has one sample in each `interval`.
fn sample_record(series: &Series, value: Option<f64>, ts_ms: u64, interval: Duration) -> Record {
    let interval_ms = interval.as_millis().try_into().unwrap_or(u64::MAX);
    Record { topic: series.topic().to_owned(), payload: series.payload(ts_ms, value, interval_ms) }
}

impl SampleSink {
    /// Sends samples that were measured at `ts_ms`. Waits as long as the rate limit requires.
    async fn send(&self, samples: &[(&Series, Option<f64>)], ts_ms: u64, interval: Duration) {
        let record =
            |&(series, value): &(&Series, _)| sample_record(series, value, ts_ms, interval);
        self.send_records(samples.iter().map(record).collect()).await;
    }

    /// Sends records. Waits as long as the rate limit requires.
    async fn send_records(&self, records: Vec<Record>) {
        let mut records = records.into_iter();
        while records.len() > 0 {
            let batch: Vec<_> = records.by_ref().take(BATCH_RECORDS_MAX).collect();
            let pause = BATCH_INTERVAL.mul_f64(batch.len() as f64 / BATCH_RECORDS_MAX as f64);
            let _guard = self.rate_lock.lock().await;
            // The receiver is closed only when this process ends.
            let _ = self.sender.send(batch).await;
            sleep(pause).await;
        }
    }
}

impl AppCollector {
    /// Creates an instance without targets. `interval` is the time between two scrapes of a target.
    pub(crate) fn new(clock: &SharedClock, interval: Duration) -> Self {
        let (sender, records) = mpsc::channel(1);
        let sink = SampleSink { sender, rate_lock: Default::default(), clock: clock.clone() };
        Self { sink, records, interval, client: None, scrapes: HashMap::new() }
    }

    /// Replaces the set of scraped targets with `targets`. The series of a removed target get staleness markers.
    pub(crate) fn set_targets(&mut self, targets: Vec<ScrapeTarget>) {
        self.scrapes.retain(|target, _| targets.contains(target));
        for target in targets {
            if self.scrapes.contains_key(&target) {
                continue;
            }
            let client = match self.client.clone().map_or_else(scrape::build_client, Ok) {
                Ok(client) => self.client.insert(client).clone(),
                Err(error) => return warn!("no exporter can be scraped: {error}"),
            };
            let cancel = CancellationToken::new();
            let sink = self.sink.clone();
            tokio::spawn(scrape::run(client, target.clone(), self.interval, sink, cancel.clone()));
            self.scrapes.insert(target, cancel.drop_guard());
        }
    }

    /// Waits for samples, and adds them to `lines`. This method is cancel safe.
    pub(crate) async fn collect(&mut self, lines: &mut PipeBuffer) {
        self.records.recv().await.iter().flatten().for_each(|record| lines.push_record(record));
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
) -> io::Result<Infallible> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let (mut apps, mut lines) =
            (AppCollector::new(clock, config.interval), PipeBuffer::default());
        apps.set_targets(config.targets.clone());
        if let Some(address) = config.statsd {
            tokio::spawn(statsd::run(address, config.producer.clone(), apps.sink.clone()));
        }
        loop {
            apps.collect(&mut lines).await;
            let dropped_before = lines.dropped();
            lines.write(pipe.as_fd(), clock)?;
            let dropped = lines.dropped() - dropped_before;
            if dropped > 0 {
                warn!("{dropped} samples were dropped, because the parent did not read them");
            }
        }
    })
}
