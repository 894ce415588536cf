//! `aklight series import`: copies the history of a Prometheus, one window of time after another.
//!
//! A file records the end of the last window that was stored whole. A broker skips the samples that it has, so the
//! window of an interrupted run is simply sent again.
#![expect(
    clippy::disallowed_methods,
    reason = "reads the file with the progress"
)]

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, IsTerminal};
use std::path::{Path, PathBuf};
use std::time::Duration;

use aklight_app::atomic_file;
use aklight_cli_support::context::ContextFile;
use aklight_cli_support::http::{AdminArgs, HttpSession};
use aklight_client::ClientError;
use aklight_common::clock::SystemClock;
use anyhow::{Context, bail};
use backon::{ExponentialBuilder, Retryable};
use clap::Args;
use jiff::Timestamp;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use prost::Message;
use reqwest::Url;
use serde::{Deserialize, Serialize};

use super::remote_read::{PrometheusSource, SeriesList, TimeSeries};
use crate::progress;

/// The length of a window adapts, so that it has about this many samples. Prometheus builds the response in memory.
const WINDOW_SAMPLES: usize = 1_000_000;

/// The limits of the length of a window. The upper one bounds the response that follows a gap in the history.
const WINDOW_MS_MIN: i64 = 30_000;
const WINDOW_MS_MAX: i64 = 2 * 3_600_000;

/// The limit of a request, as it is stored: each sample repeats the labels of its series there.
const REQUEST_BYTES_MAX: usize = 8 << 20;

/// What a sample takes there besides its labels and its value, if it is the only one of its record.
const SAMPLE_OVERHEAD_BYTES: usize = 100;

/// The limit of the body of a request. A broker accepts 3 MiB.
const BODY_BYTES_MAX: usize = 1 << 20;

/// The newest samples are left out, because Prometheus may still be adding others for their time.
const SETTLING_MS: i64 = 10_000;

/// How often a line of progress is printed if standard error is not a terminal.
const REPORT_INTERVAL_MS: u64 = 10_000;

/// A request is repeated this often, with pauses of up to half a minute, while the brokers cannot take it.
const RETRIES_MAX: usize = 10;

#[derive(Debug, Args)]
pub struct ImportArgs {
    /// The address of Prometheus, as in http://127.0.0.1:9090. It may have USER:PASSWORD@
    url: Url,
    /// Only the metrics whose names match this regular expression
    #[arg(long, value_name = "REGEX", default_value = ".+")]
    metrics: String,
    /// Only the jobs that match this regular expression
    #[arg(long, value_name = "REGEX", default_value = ".*")]
    jobs: String,
    /// Only the samples from this time on, such as 2026-01-31T12:00:00Z [default: the oldest]
    #[arg(long, value_name = "TIME")]
    start: Option<Timestamp>,
    /// Only the samples until this time [default: now]
    #[arg(long, value_name = "TIME")]
    end: Option<Timestamp>,
    /// Print why samples are refused and go on, instead of stopping
    #[arg(long)]
    skip_refused: bool,
    /// The certificates to trust for Prometheus, instead of the system's
    #[arg(long, value_name = "FILE")]
    prometheus_ca: Option<PathBuf>,
    /// The file that records the progress. Delete it to begin again [default: import.json beside the saved contexts]
    #[arg(long, value_name = "FILE")]
    progress_file: Option<PathBuf>,
    #[command(flatten)]
    admin: AdminArgs,
}

/// The time of the next sample of each import, in Unix milliseconds. The key describes the import.
#[derive(Default, Serialize, Deserialize)]
struct ImportProgress(BTreeMap<String, i64>);

/// Sends samples to the brokers.
struct SampleSender {
    http: HttpSession,
    skips_refused: bool,
    samples: usize,
    refused_requests: usize,
}

fn format_time(ms: i64) -> String {
    format!("{:.0}", Timestamp::from_millisecond(ms).unwrap_or_default())
}

pub async fn run(args: &ImportArgs) -> anyhow::Result<()> {
    let clock = SystemClock::shared();
    let source = PrometheusSource::new(args.url.clone(), args.prometheus_ca.clone())?;
    let external_labels = source.external_labels().await?;
    let start_ms = match args.start {
        Some(start) => start.as_millisecond(),
        None => source.oldest_ms().await?,
    };
    let end_ms = args.end.map_or(
        clock.wall_ms().cast_signed() - SETTLING_MS,
        Timestamp::as_millisecond,
    );

    let path = progress_path(args)?;
    let _lock = lock(&path)?;
    let mut progress: ImportProgress = match std::fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => ImportProgress::default(),
        content => serde_json::from_slice(&content?)
            .with_context(|| format!("{} is not valid", path.display()))?,
    };
    let key = format!(
        "{} to {}, metrics {}, jobs {}, start {:?}",
        source.public_url(),
        args.admin.http.addresses().join(","),
        args.metrics,
        args.jobs,
        args.start
    );
    let mut next_ms = progress
        .0
        .get(&key)
        .map_or(start_ms, |ms| start_ms.max(*ms));
    if next_ms > start_ms {
        eprintln!(
            "continuing at {}, as {} records",
            format_time(next_ms),
            path.display()
        );
    }

    let mut sender = SampleSender {
        http: args.admin.http.any_broker(),
        skips_refused: args.skip_refused,
        samples: 0,
        refused_requests: 0,
    };
    let length_ms = end_ms.saturating_sub(start_ms).max(1);
    let bar = progress::start(
        "{spinner} {wide_bar} {percent} %, {msg}, {eta} left",
        length_ms.cast_unsigned(),
    )?;
    let mut window_ms = WINDOW_MS_MIN;
    let mut reported_ms = clock.monotonic_ms();
    while next_ms <= end_ms {
        let last_ms = end_ms.min(next_ms + window_ms - 1);
        let mut window = source
            .read(&args.metrics, &args.jobs, next_ms..=last_ms)
            .await?;
        for series in &mut window {
            series
                .labels
                .retain(|label| external_labels.get(&label.name) != Some(&label.value));
        }
        let count = sender.send_window(window).await.with_context(|| {
            format!(
                "the import has stopped at {}, where the same command continues",
                format_time(next_ms)
            )
        })?;

        next_ms = last_ms + 1;
        progress.0.insert(key.clone(), next_ms);
        atomic_file::write(&path, &serde_json::to_vec(&progress)?)
            .with_context(|| format!("{} cannot be written", path.display()))?;
        let factor = (WINDOW_SAMPLES as f64 / count.max(1) as f64).min(2.0);
        window_ms = ((window_ms as f64 * factor) as i64).clamp(WINDOW_MS_MIN, WINDOW_MS_MAX);

        let status = format!("{} samples, until {}", sender.samples, format_time(last_ms));
        if !std::io::stderr().is_terminal()
            && clock.monotonic_ms() - reported_ms >= REPORT_INTERVAL_MS
        {
            reported_ms = clock.monotonic_ms();
            eprintln!("{} %, {status}", (last_ms - start_ms) * 100 / length_ms);
        }
        bar.set_position((last_ms - start_ms).cast_unsigned());
        bar.set_message(status);
    }
    drop(bar);

    let SampleSender {
        samples,
        refused_requests,
        ..
    } = sender;
    let until = format_time(end_ms);
    if refused_requests > 0 {
        bail!(
            "sent {samples} samples, until {until}, but {refused_requests} requests had samples that were refused"
        );
    }
    args.admin
        .output
        .done(&format!("imported {samples} samples, until {until}"))
}

fn progress_path(args: &ImportArgs) -> anyhow::Result<PathBuf> {
    if let Some(path) = &args.progress_file {
        return Ok(path.clone());
    }
    let contexts =
        ContextFile::path().context("there is no home directory: give --progress-file")?;
    let dir = contexts.parent().unwrap_or(&contexts);
    std::fs::create_dir_all(dir)
        .with_context(|| format!("{} cannot be created: give --progress-file", dir.display()))?;
    Ok(dir.join("import.json"))
}

/// Two imports would overwrite each other's progress.
fn lock(progress_path: &Path) -> anyhow::Result<Flock<File>> {
    let path = progress_path.with_added_extension("lock");
    let file = File::create(&path).with_context(|| {
        format!(
            "{} cannot be written: give another --progress-file",
            path.display()
        )
    })?;
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(lock) => Ok(lock),
        Err((_, Errno::EWOULDBLOCK)) => bail!(
            "another import is running with {}: wait for it, or stop it",
            progress_path.display()
        ),
        Err((_, errno)) => {
            Err(errno).with_context(|| format!("{} cannot be locked", path.display()))
        }
    }
}

/// Returns about how many bytes a series takes in the records of a broker.
fn stored_bytes(series: &TimeSeries) -> usize {
    let label_bytes: usize = series.labels.iter().map(Message::encoded_len).sum();
    let points = series.samples.iter().chain(&series.histograms);
    points
        .map(|point| label_bytes + point.len() + SAMPLE_OVERHEAD_BYTES)
        .sum()
}

/// Adds a series to `parts`, divided so that each part fits into a request.
fn divide(mut series: TimeSeries, parts: &mut Vec<TimeSeries>) {
    let fits = stored_bytes(&series) <= REQUEST_BYTES_MAX && series.encoded_len() <= BODY_BYTES_MAX;
    if fits || series.samples.len().max(series.histograms.len()) <= 1 {
        parts.push(series);
        return;
    }

    let later = TimeSeries {
        labels: series.labels.clone(),
        samples: series.samples.split_off(series.samples.len() / 2),
        histograms: series.histograms.split_off(series.histograms.len() / 2),
    };
    divide(series, parts);
    divide(later, parts);
}

impl SampleSender {
    /// Returns the number of samples in the window.
    async fn send_window(&mut self, mut window: Vec<TimeSeries>) -> anyhow::Result<usize> {
        // The samples that a target has at one time are one record, if they are in the same request.
        window.sort_by_cached_key(|series| {
            let source = series
                .labels
                .iter()
                .filter(|label| label.name == "job" || label.name == "instance");
            source.map(|label| label.value.clone()).collect::<Vec<_>>()
        });
        let mut parts = Vec::new();
        for series in window {
            divide(series, &mut parts);
        }

        let samples_before = self.samples;
        let mut request = SeriesList::default();
        let mut request_bytes = 0;
        let mut body_bytes = 0;
        for series in parts {
            if request_bytes + stored_bytes(&series) > REQUEST_BYTES_MAX
                || body_bytes + series.encoded_len() > BODY_BYTES_MAX
            {
                self.send(std::mem::take(&mut request)).await?;
                request_bytes = 0;
                body_bytes = 0;
            }
            request_bytes += stored_bytes(&series);
            body_bytes += series.encoded_len();
            request.series.push(series);
        }
        self.send(request).await?;
        Ok(self.samples - samples_before)
    }

    async fn send(&mut self, request: SeriesList) -> anyhow::Result<()> {
        let count: usize = request
            .series
            .iter()
            .map(|series| series.samples.len() + series.histograms.len())
            .sum();
        if count == 0 {
            return Ok(());
        }

        let body = snap::raw::Encoder::new().compress_vec(&request.encode_to_vec())?;
        let backoff = ExponentialBuilder::new()
            .with_max_delay(Duration::from_secs(30))
            .with_max_times(RETRIES_MAX);
        let is_refusal = |error: &anyhow::Error| {
            matches!(
                error.downcast_ref(),
                Some(ClientError::Http { status: 400, .. })
            )
        };
        let result = (|| self.http.call(|admin| admin.import_samples(&body)))
            .retry(backoff)
            .when(|error| error.downcast_ref().is_some_and(ClientError::is_retryable))
            .notify(|error, _| tracing::warn!("trying again: {error:#}"))
            .await;

        match result {
            Ok(()) => {}
            Err(error) if is_refusal(&error) && self.skips_refused => {
                tracing::warn!("{error:#}");
                self.refused_requests += 1;
            }
            Err(error) if is_refusal(&error) => {
                return Err(error.context("give --skip-refused to leave these samples out"));
            }
            Err(error) => return Err(error),
        }
        self.samples += count;
        Ok(())
    }
}
