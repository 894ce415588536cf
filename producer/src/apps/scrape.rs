//! Scrapes one exporter at a fixed interval, and stores what Prometheus 3 would store.
//!
//! A scrape succeeds or fails as a whole. Each adds `up` (1 or 0) and the series `scrape_…`. A series that is missing
//! from a scrape gets a staleness marker, unless its samples have their own timestamps.
//!
//! Prometheus drops two kinds of samples of a successful scrape, and only logs that: a second value of a series, and
//! one whose timestamp is far from the present. Here they are also counted in `scrape_samples_refused`, which exists
//! only while there are such samples. The record with `up` has the reason for a failure or a refusal in the field
//! `error`.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::labels::{NAME, ParsedLabel};
use aklight_common::sample::STALE;
use aklight_common::series::{
    MetricMetadata, RecordHeader, RecordWriter, TARGET_BYTES_MAX, TargetDescription, normalize,
    put_field,
};
use aklight_common::text::shorten;
use reqwest::header::{HeaderMap, HeaderValue};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use super::client::{FetchError, HttpClient, HttpResponse, NETWORK_HINT};
use super::exposition::{ExpositionFormat, ExpositionParser};
use super::relabel::LabelMap;
use super::{METADATA_INTERVAL, SampleSink, ScrapeTarget};
use crate::ticker::TimestampAligner;

/// How far the timestamp of a sample may be from the time of its scrape. These are the limits of Prometheus.
const TIMESTAMP_OFFSETS_MS: RangeInclusive<i64> = -3_600_000..=600_000;

/// The limit of a job without `sample_limit`. Each series takes about 200 bytes of memory, and ten in a response.
const DEFAULT_SAMPLE_LIMIT: usize = 500_000;

/// A longer response is parsed on another thread, so that it delays neither other scrapes nor the measurement of
/// containers.
const INLINE_BYTES_MAX: usize = 256 << 10;

/// The maximum length of an error, and of a help text or unit, in characters.
const TEXT_CHARS_MAX: usize = 2000;

/// Identifies the text of a series in a response. Two hashes make a collision too unlikely to matter, and take less
/// memory than the text.
type LineHash = [u64; 2];

/// A series as it is stored.
#[derive(PartialEq, Eq, Hash)]
struct SeriesId {
    source: Arc<SourceKey>,
    /// The name of its field in a record.
    field: String,
}

/// The labels that identify the source of a series.
#[derive(PartialEq, Eq, PartialOrd, Ord, Hash)]
struct SourceKey {
    job: String,
    instance: String,
}

/// The last sample of a series.
#[derive(Clone, Copy)]
struct LastSample {
    ms: i64,
    value_bits: u64,
    /// Whether the series gets a staleness marker when it is missing.
    is_tracked: bool,
}

struct ScrapedSample {
    series: Arc<SeriesId>,
    /// The timestamp in the response, if it is honored.
    ms: Option<i64>,
    value: f64,
}

/// What was read from a response.
#[derive(Default)]
struct ParsedScrape {
    /// The samples that relabeling has kept.
    samples: Vec<ScrapedSample>,
    lines: HashMap<LineHash, Option<Arc<SeriesId>>>,
    scraped: usize,
    series_added: usize,
    body_bytes: usize,
    /// The metadata that is due, and its hashes.
    metadata: BTreeMap<String, MetricMetadata>,
    described: HashSet<u64>,
}

/// When a scrape took place.
#[derive(Clone, Copy)]
struct ScrapeTime {
    wall_ms: i64,
    monotonic_ms: u64,
    seconds: f64,
}

/// The state of one exporter from one scrape to the next.
struct Scraper {
    producer: String,
    target: ScrapeTarget,
    hashers: [RandomState; 2],
    /// The series of each line of the last successful scrape, or `None` if relabeling drops it.
    lines: HashMap<LineHash, Option<Arc<SeriesId>>>,
    series: HashMap<Arc<SeriesId>, LastSample>,
    /// The hashes of the metadata, and the description of the target, that were sent since `described_since_ms`.
    described: HashSet<u64>,
    description: Option<TargetDescription>,
    described_since_ms: u64,
    /// Whether the previous scrape had an error. A persistent error is logged only once.
    had_error: bool,
}

/// The records of one scrape, by their time and their source.
struct ScrapeRecords {
    interval_ms: Option<u64>,
    writers: BTreeMap<(i64, Arc<SourceKey>), RecordWriter>,
}

/// Scrapes a target, first after `delay`. Its series end when the sender of `targets` is dropped.
pub async fn run(mut targets: watch::Receiver<ScrapeTarget>, delay: Duration, sink: SampleSink) {
    let mut scraper = Scraper::new(&sink.producer, targets.borrow_and_update().clone());
    let mut aligner = TimestampAligner::new(scraper.target.interval);
    let mut client = None;
    let mut due = Instant::now() + delay;
    let mut last_ms = 0;

    loop {
        tokio::select! {
            biased;
            changed = targets.changed() => {
                if changed.is_err() {
                    break;
                }
                scraper.set_target(targets.borrow_and_update().clone());
                aligner = TimestampAligner::new(scraper.target.interval);
                client = None;
                due = due.min(Instant::now() + scraper.target.interval);
                continue;
            }
            () = sleep_until(due) => {}
        }

        last_ms = aligner.align(sink.clock.wall_ms()).cast_signed();
        let start_us = sink.clock.monotonic_us();
        let mut removal = targets.clone();
        let response = tokio::select! {
            response = fetch(&mut client, &scraper.target, sink.body_bytes_max) => response,
            _ = removal.wait_for(|_| false) => break,
        };
        let time = ScrapeTime {
            wall_ms: last_ms,
            monotonic_ms: start_us / 1000,
            seconds: (sink.clock.monotonic_us() - start_us) as f64 / 1e6,
        };

        let is_long = response
            .as_ref()
            .is_ok_and(|response| response.body.len() > INLINE_BYTES_MAX);
        let process = move || {
            let writers = scraper.process(response, time);
            (scraper, writers)
        };
        let writers;
        (scraper, writers) = if is_long {
            let processed = tokio::task::spawn_blocking(process).await;
            processed.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
        } else {
            process()
        };
        for writer in writers {
            sink.send(writer).await;
        }

        // The times that have passed meanwhile are skipped.
        let now = Instant::now();
        while due <= now {
            due += scraper.target.interval;
        }
    }

    for writer in scraper.end(sink.clock.wall_ms().cast_signed().max(last_ms + 1)) {
        sink.send(writer).await;
    }
}

/// After a failure, the next scrape gets a new client, which reads certificates that were renewed in the meantime.
async fn fetch(
    cached: &mut Option<HttpClient>,
    target: &ScrapeTarget,
    default_bytes_max: usize,
) -> Result<HttpResponse, String> {
    let url = target.url.as_ref().map_err(String::clone)?;
    let settings = &target.settings;
    let client = match cached.take() {
        Some(client) => client,
        None => HttpClient::new(url, &settings.http, target.timeout, target.is_container)
            .map_err(|error| error.to_string())?,
    };

    let mut headers = HeaderMap::new();
    // Exporters that probe other hosts limit their own work by the timeout.
    let timeout = target.timeout.as_secs_f64().to_string();
    for (name, text) in [
        ("accept", &settings.accept),
        ("x-prometheus-scrape-timeout-seconds", &timeout),
    ] {
        headers.insert(
            name,
            HeaderValue::from_str(text).map_err(|error| error.to_string())?,
        );
    }

    let bytes_max = settings.limits.body_bytes.unwrap_or(default_bytes_max);
    let response = client
        .fetch(&settings.http, headers, bytes_max)
        .await
        .map_err(|error| match error {
            FetchError::Timeout(_) if target.is_container => format!("{error}{NETWORK_HINT}"),
            FetchError::Timeout(_) => format!("{error}; see scrape_timeout of --scrape-config"),
            FetchError::TooLong(_) => {
                format!("{error}: raise the job's body_size_limit, or --scrape-size-limit")
            }
            FetchError::Other(reason) => reason,
        })?;
    *cached = Some(client);
    Ok(response)
}

impl ScrapeRecords {
    fn new(target: &ScrapeTarget) -> Self {
        Self {
            interval_ms: target.interval.as_millis().try_into().ok(),
            writers: BTreeMap::new(),
        }
    }

    fn header(&self, source: &SourceKey, ms: i64) -> RecordHeader {
        RecordHeader {
            ts: Some(ms),
            job: source.job.clone(),
            instance: source.instance.clone(),
            interval_ms: self.interval_ms,
            ..RecordHeader::default()
        }
    }

    fn push(&mut self, series: &SeriesId, ms: i64, value: f64) {
        let key = (ms, series.source.clone());
        if !self.writers.contains_key(&key) {
            self.writers.insert(
                key.clone(),
                RecordWriter::new(self.header(&series.source, ms)),
            );
        }
        if let Some(writer) = self.writers.get_mut(&key) {
            writer.push(&series.field, &value.into());
        }
    }
}

impl Scraper {
    fn new(producer: &str, target: ScrapeTarget) -> Self {
        Self {
            producer: producer.to_owned(),
            target,
            hashers: Default::default(),
            lines: HashMap::new(),
            series: HashMap::new(),
            described: HashSet::new(),
            description: None,
            described_since_ms: 0,
            had_error: false,
        }
    }

    /// Continues with other settings. The target's labels stay the same.
    fn set_target(&mut self, target: ScrapeTarget) {
        self.target = target;
        self.lines.clear();
    }

    fn own_source(&self) -> Arc<SourceKey> {
        Arc::new(SourceKey {
            job: self.target.labels.get("job").to_owned(),
            instance: self.target.labels.get("instance").to_owned(),
        })
    }

    /// Returns the records for the response to a scrape. The last one has `up`.
    fn process(
        &mut self,
        response: Result<HttpResponse, String>,
        time: ScrapeTime,
    ) -> Vec<RecordWriter> {
        if Duration::from_millis(time.monotonic_ms - self.described_since_ms) >= METADATA_INTERVAL {
            self.described = HashSet::new();
            self.description = None;
            self.described_since_ms = time.monotonic_ms;
        }

        let mut parsed = ParsedScrape::default();
        let result = response.and_then(|response| self.parse(&response, &mut parsed));
        let is_up = result.is_ok();
        let mut report = self.report(&parsed, is_up, time.seconds);
        if is_up {
            self.lines = std::mem::take(&mut parsed.lines);
            self.described.extend(parsed.described.drain());
        } else {
            parsed = ParsedScrape::default();
        }

        let mut current = HashMap::with_capacity(parsed.samples.len());
        let mut refusals = self.remove_refused(&mut parsed.samples, time.wall_ms, &mut current);
        if refusals.count > 0 {
            report.push(("scrape_samples_refused", refusals.count as f64));
        }
        let error = result
            .err()
            .or(refusals.first_reason.take())
            .unwrap_or_default();
        let error = shorten(&error, TEXT_CHARS_MAX, |_| 1).into_owned();
        self.log(&error, is_up);

        let source = self.own_source();
        let report: Vec<_> = report
            .into_iter()
            .map(|(name, value)| self.report_sample(&source, name, value))
            .collect();
        // An exporter's own `up` would conflict with that of its target.
        parsed
            .samples
            .retain(|sample| report.iter().all(|own| own.series != sample.series));
        for sample in &report {
            current.insert(
                sample.series.clone(),
                self.last_sample(sample, time.wall_ms),
            );
        }

        let mut records = ScrapeRecords::new(&self.target);
        let header = RecordHeader {
            error: error.clone(),
            ..records.header(&source, time.wall_ms)
        };
        let own_key = (time.wall_ms, source);
        let metadata = std::mem::take(&mut parsed.metadata);
        records.writers.insert(
            own_key.clone(),
            RecordWriter::new(RecordHeader {
                metadata,
                ..header.clone()
            }),
        );
        for sample in &parsed.samples {
            records.push(
                &sample.series,
                sample.ms.unwrap_or(time.wall_ms),
                sample.value,
            );
        }
        self.replace_series(current, is_up, time.wall_ms, &mut records);

        // The description has a record of its own, because each record of a long scrape repeats its header.
        let mut own_writers = Vec::from_iter(records.writers.remove(&own_key));
        if let Some(description) = self.take_description(error) {
            own_writers.push(RecordWriter::new(RecordHeader {
                target: Some(description),
                ..header
            }));
        }
        if let Some(writer) = own_writers.last_mut() {
            for sample in &report {
                writer.push(&sample.series.field, &sample.value.into());
            }
        }
        records.writers.into_values().chain(own_writers).collect()
    }

    /// Returns the staleness markers for a target that is no longer scraped.
    fn end(mut self, wall_ms: i64) -> Vec<RecordWriter> {
        let mut records = ScrapeRecords::new(&self.target);
        self.replace_series(HashMap::new(), true, wall_ms, &mut records);
        records.writers.into_values().collect()
    }

    /// Makes `current` the series of the target, and adds staleness markers for the others.
    fn replace_series(
        &mut self,
        current: HashMap<Arc<SeriesId>, LastSample>,
        is_up: bool,
        wall_ms: i64,
        records: &mut ScrapeRecords,
    ) {
        for (series, last) in std::mem::replace(&mut self.series, current) {
            if self.series.contains_key(&series) {
                continue;
            }
            if last.is_tracked {
                records.push(&series, wall_ms.max(last.ms + 1), STALE);
            } else if !is_up {
                // The exporter may serve the same sample again when it is back.
                self.series.insert(series, last);
            }
        }
    }

    /// Reads a response into `parsed`. After an error, its counts show how far it was read.
    fn parse(&self, response: &HttpResponse, parsed: &mut ParsedScrape) -> Result<(), String> {
        let settings = &self.target.settings;
        parsed.body_bytes = response.body.len();
        if response.body.is_empty() {
            return Ok(());
        }

        let format = self.format_of(&response.content_type)?;
        let limit = settings.limits.samples.unwrap_or(DEFAULT_SAMPLE_LIMIT);
        let mut source = self.own_source();
        for line in ExpositionParser::new(&response.body, format)? {
            let line = line?;
            parsed.scraped += 1;

            let hash = self
                .hashers
                .each_ref()
                .map(|hasher| hasher.hash_one(line.series));
            let series = match self.lines.get(&hash).or_else(|| parsed.lines.get(&hash)) {
                Some(known) => known.clone(),
                None => {
                    let series = self.identify(line.labels, &mut source)?;
                    parsed.series_added += usize::from(series.is_some());
                    series
                }
            };
            if series.is_some() || parsed.lines.len() < DEFAULT_SAMPLE_LIMIT {
                parsed.lines.insert(hash, series.clone());
            }
            let Some(series) = series else { continue };
            if parsed.samples.len() == limit {
                return Err(format!(
                    "the response has over {limit} samples: raise the job's sample_limit"
                ));
            }

            parsed.samples.push(ScrapedSample {
                series,
                ms: if settings.honor_timestamps {
                    line.ms
                } else {
                    None
                },
                value: line.value,
            });
            if let Some(family) = line.family {
                let hash = self.hashers[0].hash_one(family);
                if !self.described.contains(&hash) && parsed.described.insert(hash) {
                    let mut metadata = family.metadata(format);
                    for text in [&mut metadata.help, &mut metadata.unit] {
                        text.truncate(text.floor_char_boundary(TEXT_CHARS_MAX));
                    }
                    parsed.metadata.insert(family.name.to_owned(), metadata);
                }
            }
        }
        Ok(())
    }

    fn format_of(&self, content_type: &str) -> Result<ExpositionFormat, String> {
        let media_type = content_type.split(';').next().unwrap_or_default();
        match &*media_type.trim().to_ascii_lowercase() {
            "text/plain" => Ok(ExpositionFormat::Text),
            "application/openmetrics-text" => Ok(ExpositionFormat::OpenMetrics),
            _ => self.target.settings.fallback_format.ok_or_else(|| {
                format!(
                    "the response has the Content-Type '{media_type:.100}': if it has metrics, give the job \
                     fallback_scrape_protocol: PrometheusText0.0.4"
                )
            }),
        }
    }

    /// Returns the series for the labels of a line, or `None` if relabeling drops it. `source` is that of the previous
    /// series, which is usually shared.
    fn identify<'a>(
        &'a self,
        exposed: Vec<ParsedLabel<'a>>,
        source: &mut Arc<SourceKey>,
    ) -> Result<Option<Arc<SeriesId>>, String> {
        let settings = &self.target.settings;
        let count = exposed.len();
        let mut labels = LabelMap::from_iter(exposed);
        let name = labels.get(NAME).cloned().unwrap_or_default();
        if labels.len() < count {
            return Err(format!("a series has a label twice: {name:.100}"));
        }

        self.add_target_labels(&mut labels);
        let is_kept = settings
            .metric_relabel_rules
            .iter()
            .all(|rule| rule.apply(&mut labels));
        if !is_kept || labels.is_empty() {
            return Ok(None);
        }

        let mut labels: Vec<_> = labels
            .iter()
            .map(|(name, value)| (&**name, &**value))
            .collect();
        normalize(&mut labels)
            .map_err(|error| error.to_string())
            .and_then(|()| settings.limits.check_labels(&labels))
            .map_err(|reason| format!("{reason}: {name:.100}"))?;

        let get = |wanted| {
            labels
                .iter()
                .find(|(name, _)| *name == wanted)
                .map_or("", |(_, value)| *value)
        };
        if source.job != get("job") || source.instance != get("instance") {
            *source = Arc::new(SourceKey {
                job: get("job").to_owned(),
                instance: get("instance").to_owned(),
            });
        }
        let mut field = String::new();
        put_field(&mut field, labels.iter().copied());
        field.shrink_to_fit();
        Ok(Some(Arc::new(SeriesId {
            source: source.clone(),
            field,
        })))
    }

    /// Adds the labels of the target, and removes those with an empty value.
    fn add_target_labels<'a>(&'a self, labels: &mut LabelMap<'a>) {
        let mut conflicts = Vec::new();
        for (name, value) in self.target.labels.iter() {
            // An exporter keeps a label from being added by exposing it with an empty value.
            if self.target.settings.honor_labels && labels.contains_key(name) {
                continue;
            }
            if let Some(exposed) = labels.insert(name.into(), value.into())
                && !exposed.is_empty()
            {
                conflicts.push((name, exposed));
            }
        }
        labels.retain(|_, value| !value.is_empty());

        conflicts.sort_by_key(|(name, _)| name.len());
        for (name, exposed) in conflicts {
            let mut name = format!("exported_{name}");
            while labels.contains_key(&*name) {
                name.insert_str(0, "exported_");
            }
            labels.insert(name.into(), exposed);
        }
    }

    fn last_sample(&self, sample: &ScrapedSample, wall_ms: i64) -> LastSample {
        LastSample {
            ms: sample.ms.unwrap_or(wall_ms),
            value_bits: sample.value.to_bits(),
            is_tracked: sample.ms.is_none() || self.target.settings.track_timestamps_staleness,
        }
    }

    /// Removes the samples that are not stored, and adds the series of the scrape to `current`.
    fn remove_refused(
        &self,
        samples: &mut Vec<ScrapedSample>,
        wall_ms: i64,
        current: &mut HashMap<Arc<SeriesId>, LastSample>,
    ) -> RefusedSamples {
        let mut refusals = RefusedSamples::default();
        samples.retain(|sample| {
            let new = self.last_sample(sample, wall_ms);
            if !TIMESTAMP_OFFSETS_MS.contains(&new.ms.saturating_sub(wall_ms)) {
                refusals.add("has a timestamp over an hour ago, or over ten minutes ahead: check the exporter's clock, or set honor_timestamps: false", sample);
                return false;
            }
            if let Some(earlier) = current.get(&sample.series)
                && earlier.ms >= new.ms
            {
                if earlier.value_bits != new.value_bits {
                    refusals.add("occurs twice in the response, or after metric_relabel_configs", sample);
                }
                return false;
            }

            // An exporter with a cache serves a sample until it has a newer one.
            let previous = self.series.get(&sample.series);
            let repeated = previous.filter(|previous| sample.ms.is_some() && previous.ms >= new.ms);
            current.insert(sample.series.clone(), *repeated.unwrap_or(&new));
            repeated.is_none()
        });
        refusals
    }

    /// Returns the names and values of the series that describe a scrape.
    fn report(&self, parsed: &ParsedScrape, is_up: bool, seconds: f64) -> Vec<(&'static str, f64)> {
        let mut report = vec![
            ("up", is_up.into()),
            ("scrape_duration_seconds", seconds),
            ("scrape_samples_scraped", parsed.scraped as f64),
            (
                "scrape_samples_post_metric_relabeling",
                parsed.samples.len() as f64,
            ),
            ("scrape_series_added", parsed.series_added as f64),
        ];
        let settings = &self.target.settings;
        if settings.has_extra_metrics {
            report.extend([
                ("scrape_timeout_seconds", self.target.timeout.as_secs_f64()),
                (
                    "scrape_sample_limit",
                    settings.limits.samples.unwrap_or_default() as f64,
                ),
                ("scrape_body_size_bytes", parsed.body_bytes as f64),
            ]);
        }
        report
    }

    fn report_sample(&self, source: &Arc<SourceKey>, name: &str, value: f64) -> ScrapedSample {
        let mut field = String::new();
        put_field(&mut field, self.target.labels.with(NAME, name).iter());
        let source = source.clone();
        ScrapedSample {
            series: Arc::new(SeriesId { source, field }),
            ms: None,
            value,
        }
    }

    /// Returns the description of the target, unless it was sent already.
    fn take_description(&mut self, error: String) -> Option<TargetDescription> {
        let target = &self.target;
        let mut description = TargetDescription {
            producer: self.producer.clone(),
            pool: shorten(&target.pool, TEXT_CHARS_MAX, |_| 1).into_owned(),
            url: shorten(&target.public_url, TEXT_CHARS_MAX, |_| 1).into_owned(),
            interval_ms: target.interval.as_millis() as u64,
            timeout_ms: target.timeout.as_millis() as u64,
            discovered_labels: target.discovered_labels.clone(),
            error,
        };
        if self.description.as_ref() == Some(&description) {
            return None;
        }

        self.description = Some(description.clone());
        if serde_json::to_vec(&description).is_ok_and(|json| json.len() > TARGET_BYTES_MAX) {
            description.discovered_labels = Default::default();
        }
        Some(description)
    }

    fn log(&mut self, error: &str, is_up: bool) {
        let job = self.target.labels.get("job");
        let instance = self.target.labels.get("instance");
        let has_error = !error.is_empty();
        match (std::mem::replace(&mut self.had_error, has_error), has_error) {
            (false, true) if is_up => warn!("samples of {job} at {instance} are dropped: {error}"),
            (false, true) => warn!("{job} at {instance} cannot be scraped: {error}"),
            (true, false) => info!("{job} at {instance} is scraped without errors again"),
            _ => {}
        }
    }
}

/// The samples of a successful scrape that are not stored.
#[derive(Default)]
struct RefusedSamples {
    count: usize,
    first_reason: Option<String>,
}

impl RefusedSamples {
    fn add(&mut self, reason: &str, sample: &ScrapedSample) {
        self.count += 1;
        self.first_reason
            .get_or_insert_with(|| format!("{:.200} {reason}", sample.series.field));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, Value, json};

    use super::*;
    use crate::apps::ScrapeArg;

    const START_MS: i64 = 1_800_000_000_000;

    fn scraper() -> Scraper {
        let arg: ScrapeArg = "http://a:1".parse().expect("valid");
        Scraper::new("p", arg.into_target("p", Duration::from_secs(10)))
    }

    /// Returns the records of a scrape at `now_ms` after the start.
    fn records(
        scraper: &mut Scraper,
        response: Result<&str, &str>,
        now_ms: u64,
    ) -> Vec<Map<String, Value>> {
        let response = response.map_err(str::to_owned).map(|body| HttpResponse {
            content_type: String::new(),
            body: body.into(),
        });
        let time = ScrapeTime {
            wall_ms: START_MS + now_ms.cast_signed(),
            monotonic_ms: now_ms,
            seconds: 0.0,
        };
        let payloads = scraper
            .process(response, time)
            .into_iter()
            .flat_map(|writer| writer.finish().1);
        payloads
            .map(|payload| serde_json::from_slice(&payload).expect("JSON"))
            .collect()
    }

    /// Returns the fields of the records of a scrape, except for those that most records have.
    fn scrape(scraper: &mut Scraper, response: Result<&str, &str>, now_ms: u64) -> Value {
        let is_common = |name: &str| {
            name.starts_with("scrape_") && name != "scrape_samples_refused"
                || ["ts", "interval_ms", "target"].contains(&name)
        };
        let fields = records(scraper, response, now_ms).into_iter().flatten();
        fields.filter(|(name, _)| !is_common(name)).collect()
    }

    #[test]
    fn a_missing_series_goes_stale_once_and_a_failure_sets_up_to_0() {
        let scraper = &mut scraper();
        assert_eq!(
            scrape(scraper, Ok("a 1\nb 2\nb 2"), 0),
            json!({"a": 1, "b": 2, "up": 1})
        );
        assert_eq!(
            scrape(scraper, Ok("a 3"), 1),
            json!({"a": 3, "b": "stale", "up": 1})
        );

        let error = "line 2 is not in the Prometheus text format";
        assert_eq!(
            scrape(scraper, Ok("a 1\nb one"), 2),
            json!({"a": "stale", "up": 0, "error": error})
        );
        assert_eq!(
            scrape(scraper, Err("refused"), 3),
            json!({"up": 0, "error": "refused"})
        );
    }

    #[test]
    fn a_sample_with_a_timestamp_is_stored_once_at_that_time_and_never_goes_stale() {
        let scraper = &mut scraper();
        let line = format!("a 1 {}", START_MS - 5);
        let first = &records(scraper, Ok(&line), 0)[0];
        assert_eq!(first["ts"], START_MS - 5);
        assert_eq!(first["a"], 1);

        assert_eq!(scrape(scraper, Err("refused"), 1).get("a"), None);
        assert_eq!(scrape(scraper, Ok(&line), 2), json!({"up": 1}));
        assert_eq!(scrape(scraper, Ok(""), 3), json!({"up": 1}));
    }

    #[test]
    fn dropped_samples_are_counted_while_there_are_any() {
        let scraper = &mut scraper();
        let stored = scrape(scraper, Ok("a 1\na 2\nb 1 1000"), 0);
        assert_eq!(stored["a"], 1);
        assert_eq!(stored["scrape_samples_refused"], 2);
        assert!(
            stored["error"].to_string().contains("a occurs twice"),
            "{stored}"
        );
        assert_eq!(
            scrape(scraper, Ok("a 1"), 1)["scrape_samples_refused"],
            "stale"
        );
    }

    #[test]
    fn metadata_and_the_target_are_sent_when_they_are_new_and_then_once_an_hour() {
        for field in ["metadata", "target"] {
            let scraper = &mut scraper();
            let has_field = |now_ms| {
                let records = records(scraper, Ok("# TYPE a gauge\na 1"), now_ms);
                records.iter().any(|record| record.contains_key(field))
            };
            assert_eq!([0, 1, 3_600_000].map(has_field), [true, false, true]);
        }
    }

    #[test]
    fn an_exporter_cannot_override_the_job_label_or_up() {
        let stored = scrape(&mut scraper(), Ok("a{job=\"other\"} 1\nup 0"), 0);
        assert_eq!(stored, json!({"a{exported_job=\"other\"}": 1, "up": 1}));
    }
}
