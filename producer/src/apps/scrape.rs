//! Scrapes one exporter at a fixed interval.
//!
//! As in Prometheus, each scrape adds `up` (1 or 0), `scrape_duration_seconds` and `scrape_samples_scraped`, and a
//! series that is missing from a scrape gets a staleness marker. `scrape_samples_refused` counts the rejected lines.
//! While `up` is 0, the record has the reason in the field `error`.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use aklight_common::labels::{Labels, NAME};
use aklight_common::sample::STALE;
use aklight_common::series::{
    MetricMetadata, PER_SOURCE_MAX, RecordHeader, RecordWriter, put_field,
};
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::client::ScrapeClient;
use super::exposition::{SampleLine, parse};
use super::relabel::LabelMap;
use super::series_table::SeriesTable;
use super::{METADATA_INTERVAL, SampleSink, ScrapeTarget};
use crate::ticker::TimestampAligner;

/// The maximum number of pairs of `job` and `instance` of one target. There are several only with `honor_labels` or
/// `metric_relabel_configs`.
const SOURCES_MAX: usize = 1000;

/// The maximum number of lines that are parsed from a response. There is a limit because parsing runs on the same
/// thread as the measurement of containers, and delays that measurement.
const LINES_MAX: usize = 2 * PER_SOURCE_MAX;

/// How long after its last sample a series still counts towards the limit [`PER_SOURCE_MAX`]. A broker counts active
/// series in the same way.
const SERIES_TTL_MS: u64 = 3_600_000;

/// The state of one exporter from one scrape to the next.
struct Scraper {
    target: ScrapeTarget,
    sources: BTreeMap<SourceKey, SeriesTable<SeriesState>>,
    /// The metric families whose metadata was sent since `described_since_ms`.
    described: HashSet<String>,
    described_since_ms: u64,
    /// The metadata for the next record.
    metadata: BTreeMap<String, MetricMetadata>,
    /// The error of the previous scrape, if any. It is kept so that a persistent error is logged only once.
    last_error: Option<String>,
}

/// The labels that identify the source of a series.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SourceKey {
    job: String,
    instance: String,
}

impl SourceKey {
    fn of(target: &ScrapeTarget) -> Self {
        Self {
            job: target.job.clone(),
            instance: target.instance.clone(),
        }
    }
}

#[derive(Default)]
struct SeriesState {
    last_sample_ms: u64,
    /// The value in the current scrape. `was_present` shows whether the series had a value in the previous scrape.
    value: Option<f64>,
    was_present: bool,
}

/// Scrapes the target until `cancel` is cancelled.
pub async fn run(target: ScrapeTarget, sink: SampleSink, cancel: CancellationToken) {
    let scrape_interval = target.settings.interval;
    let mut scraper = Scraper::new(target);
    let mut client = None;
    let mut ticks = interval(scrape_interval);
    let mut aligner = TimestampAligner::new(scrape_interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);

    while cancel.run_until_cancelled(ticks.tick()).await.is_some() {
        let ts_ms = aligner.align(sink.clock.wall_ms());
        let start_us = sink.clock.monotonic_us();
        let fetching = fetch(&mut client, &scraper.target);
        let Some(response) = cancel.run_until_cancelled(fetching).await else {
            break;
        };
        let seconds = (sink.clock.monotonic_us() - start_us) as f64 / 1e6;
        let error = scraper.ingest(response, seconds, start_us / 1000);
        for writer in scraper.take_samples(ts_ms, error, start_us / 1000) {
            sink.send(writer).await;
        }
    }

    for writer in scraper.take_samples(sink.clock.wall_ms(), None, sink.clock.monotonic_ms()) {
        sink.send(writer).await;
    }
}

/// After a failure, the next scrape gets a new client, which reads certificates that were renewed in the meantime.
async fn fetch(
    cached: &mut Option<ScrapeClient>,
    target: &ScrapeTarget,
) -> Result<Vec<u8>, String> {
    let client = match cached.take() {
        Some(client) => client,
        None => ScrapeClient::new(target).map_err(|error| error.to_string())?,
    };
    let body = client.fetch(target).await?;
    *cached = Some(client);
    Ok(body)
}

impl Scraper {
    fn new(target: ScrapeTarget) -> Self {
        let series = SeriesTable::new(&target.job, &target.instance);
        Self {
            sources: BTreeMap::from([(SourceKey::of(&target), series)]),
            target,
            described: HashSet::new(),
            described_since_ms: 0,
            metadata: BTreeMap::new(),
            last_error: None,
        }
    }

    /// Parses the response to a scrape, and stores its values until `take_samples` is called. Returns the reason if the
    /// target is down. `now_ms` is monotonic.
    fn ingest(
        &mut self,
        response: Result<Vec<u8>, String>,
        seconds: f64,
        now_ms: u64,
    ) -> Option<String> {
        if Duration::from_millis(now_ms - self.described_since_ms) >= METADATA_INTERVAL {
            self.described = HashSet::new();
            self.described_since_ms = now_ms;
        }

        let mut scraped = 0;
        let mut rejected = 0;
        let mut last_error = response.as_ref().err().cloned();
        for (count, line) in parse(response.as_deref().unwrap_or_default()).enumerate() {
            let result = match line {
                _ if count == LINES_MAX => {
                    Err(format!("lines after the first {count} are not read"))
                }
                Ok(line) => self.add_sample(line),
                Err(number) => Err(format!(
                    "line {number} is not in the Prometheus text format"
                )),
            };
            match result {
                Ok(()) => scraped += 1,
                Err(reason) => {
                    rejected += 1;
                    last_error = last_error.or(Some(reason));
                }
            }
            if count == LINES_MAX {
                break;
            }
        }

        let mut is_up = response.is_ok() && (scraped > 0 || rejected == 0);
        if let Some(error) = self.enforce_sample_limit() {
            is_up = false;
            last_error = Some(error);
        }

        let ScrapeTarget {
            job,
            instance,
            labels,
            ..
        } = &self.target;
        let own = self
            .sources
            .get_mut(&SourceKey::of(&self.target))
            .expect("it is never removed");
        for (name, value) in [
            ("up", is_up.into()),
            ("scrape_duration_seconds", seconds),
            ("scrape_samples_scraped", scraped.into()),
            ("scrape_samples_refused", rejected.into()),
        ] {
            let labels = labels.iter().map(|(name, value)| (&**name, &**value));
            let mut field = String::new();
            put_field(&mut field, Labels::new(labels.chain([(NAME, name)])).iter());
            own.get_or_insert_unlimited(field).value = Some(value);
        }

        match (&self.last_error, &last_error) {
            (None, Some(reason)) if is_up => {
                warn!("samples of {job} at {instance} are dropped: {reason}")
            }
            (None, Some(reason)) => warn!("{job} at {instance} cannot be scraped: {reason}"),
            (Some(_), None) => info!("{job} at {instance} is scraped without errors again"),
            _ => {}
        }

        self.last_error = last_error;
        if is_up { None } else { self.last_error.clone() }
    }

    /// Discards the values of the current scrape if there are more than `sample_limit`, and then returns the error.
    fn enforce_sample_limit(&mut self) -> Option<String> {
        let limit = self.target.settings.sample_limit?;
        let kept: Vec<_> = self
            .sources
            .values_mut()
            .flat_map(SeriesTable::states)
            .filter(|state| state.value.is_some())
            .collect();
        let count = kept.len();
        if count <= limit {
            return None;
        }

        for state in kept {
            state.value = None;
        }
        Some(format!(
            "the response has {count} samples, and sample_limit is {limit}"
        ))
    }

    fn add_sample(&mut self, line: SampleLine<'_>) -> Result<(), String> {
        let (_, name) = line
            .labels
            .iter()
            .find(|(label, _)| *label == NAME)
            .cloned()
            .unwrap_or_default();
        let count = line.labels.len();
        let mut labels = LabelMap::from_iter(line.labels);
        if labels.len() < count {
            return Err(format!("a series has a label twice: {name:.100}"));
        }

        let ScrapeTarget {
            job,
            instance,
            labels: target_labels,
            settings,
            ..
        } = &self.target;
        let further = target_labels.iter().map(|(name, value)| (&**name, value));
        for (name, value) in [("job", job), ("instance", instance)]
            .into_iter()
            .chain(further)
        {
            if settings.honor_labels && labels.contains_key(name) {
                continue;
            }
            if let Some(exported) = labels.insert(name.into(), value.into())
                && !exported.is_empty()
            {
                let mut name = format!("exported_{name}");
                while labels.contains_key(&*name) {
                    name.insert_str(0, "exported_");
                }
                labels.insert(name.into(), exported);
            }
        }

        let is_kept = settings
            .metric_relabel_rules
            .iter()
            .all(|rule| rule.apply(&mut labels));
        if !is_kept {
            return Ok(());
        }

        let source = SourceKey {
            job: labels.remove("job").unwrap_or_default().into_owned(),
            instance: labels.remove("instance").unwrap_or_default().into_owned(),
        };
        if self.sources.len() >= SOURCES_MAX && !self.sources.contains_key(&source) {
            return Err(format!(
                "the target has more than {SOURCES_MAX} pairs of job and instance"
            ));
        }

        let series = self
            .sources
            .entry(source)
            .or_insert_with_key(|source| SeriesTable::new(&source.job, &source.instance));
        let state = series
            .get_or_insert(labels)
            .map_err(|error| format!("{error}: {name:.100}"))?;
        if state.value.is_some() {
            return Err(format!("the response has a series twice: {name:.100}"));
        }

        state.value = Some(line.value);
        if let Some((family, comments)) = line.family
            && !self.described.contains(family)
        {
            self.described.insert(family.to_owned());
            self.metadata.insert(family.to_owned(), comments.metadata());
        }
        Ok(())
    }

    /// Takes the values of the current scrape. A series that is missing since the previous scrape gets a staleness
    /// marker. `now_ms` is monotonic.
    fn take_samples(
        &mut self,
        ts_ms: u64,
        mut error: Option<String>,
        now_ms: u64,
    ) -> Vec<RecordWriter> {
        let mut writers = Vec::new();
        self.sources.retain(|source, series| {
            let is_own = source.job == self.target.job && source.instance == self.target.instance;
            let mut header = RecordHeader {
                ts: Some(ts_ms.cast_signed()),
                job: source.job.clone(),
                instance: source.instance.clone(),
                interval_ms: self.target.settings.interval.as_millis().try_into().ok(),
                ..RecordHeader::default()
            };
            if is_own {
                header.error = error.take().unwrap_or_default();
                header.metadata = std::mem::take(&mut self.metadata);
            }
            let mut writer = RecordWriter::new(header);

            let mut has_samples = false;
            series.retain(|field, state| {
                let value = state.value.take();
                let was_present = std::mem::replace(&mut state.was_present, value.is_some());
                if was_present || value.is_some() {
                    state.last_sample_ms = now_ms;
                    has_samples = true;
                    writer.push(field, &value.unwrap_or(STALE).into());
                }
                now_ms - state.last_sample_ms < SERIES_TTL_MS
            });
            if has_samples {
                writers.push(writer);
            }
            is_own || has_samples
        });
        writers
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, Value, json};

    use super::*;
    use crate::apps::ScrapeArg;

    fn scraper() -> Scraper {
        let target = "http://a:1"
            .parse::<ScrapeArg>()
            .expect("valid")
            .into_target("p", Duration::from_secs(10));
        Scraper::new(target)
    }

    /// Returns the fields of the records of a scrape, except for those that all records have.
    fn scrape(scraper: &mut Scraper, response: Result<&str, &str>, now_ms: u64) -> Value {
        let error = scraper.ingest(response.map(Vec::from).map_err(str::to_owned), 0.0, now_ms);
        let writers = scraper.take_samples(0, error, now_ms);
        let payloads: Vec<_> = writers
            .into_iter()
            .flat_map(|writer| writer.finish().1)
            .collect();
        let parse = |payload: &Vec<u8>| serde_json::from_slice::<Map<_, _>>(payload).expect("JSON");
        let is_common =
            |name: &str| name.starts_with("scrape_") || ["ts", "interval_ms"].contains(&name);
        payloads
            .iter()
            .flat_map(parse)
            .filter(|field| !is_common(&field.0))
            .collect()
    }

    #[test]
    fn a_missing_series_goes_stale_once_and_a_failure_sets_up_to_0() {
        let scraper = &mut scraper();
        assert_eq!(
            scrape(scraper, Ok("a 1\nb 2\nb 3"), 0),
            json!({"a": 1, "b": 2, "up": 1})
        );
        assert_eq!(
            scrape(scraper, Ok("a 3"), 1),
            json!({"a": 3, "b": "stale", "up": 1})
        );

        let failed = json!({"a": "stale", "up": 0, "error": "refused"});
        assert_eq!(scrape(scraper, Err("refused"), 2), failed);
        let error = "line 1 is not in the Prometheus text format";
        assert_eq!(
            scrape(scraper, Ok("<html>"), 3),
            json!({"up": 0, "error": error})
        );
    }

    #[test]
    fn metadata_is_sent_when_it_is_new_and_then_once_an_hour() {
        let scraper = &mut scraper();
        let mut has_metadata = |now_ms| {
            scrape(scraper, Ok("# TYPE a gauge\na 1"), now_ms)
                .get("metadata")
                .is_some()
        };
        assert_eq!(
            [0, 1, 3_600_000].map(&mut has_metadata),
            [true, false, true]
        );
    }

    #[test]
    fn new_series_are_rejected_until_the_old_ones_expire() {
        let scraper = &mut scraper();
        let many: String = (0..PER_SOURCE_MAX + 5)
            .map(|n| format!("a{{n=\"{n}\"}} 1\n"))
            .collect();
        let stored = scrape(scraper, Ok(&many), 0);
        assert_eq!(stored.as_object().map(Map::len), Some(PER_SOURCE_MAX + 1));
        assert_eq!(scrape(scraper, Ok("b 1"), 1).get("b"), None);

        scrape(scraper, Ok("b 1"), 1 + SERIES_TTL_MS);
        assert_eq!(
            scrape(scraper, Ok("b 1"), 2 + SERIES_TTL_MS),
            json!({"b": 1, "up": 1})
        );
    }

    #[test]
    fn long_labels_are_limited_by_their_size() {
        let many: String = (0..4_000)
            .map(|n| format!("a{{n=\"{n:03000}\"}} 1\n"))
            .collect();
        let stored = scrape(&mut scraper(), Ok(&many), 0);
        assert_eq!(
            stored.as_object().map(Map::len),
            Some((4 << 20) / 3_007 + 1)
        );
    }

    #[test]
    fn an_exporter_cannot_override_the_job_label() {
        let stored = scrape(&mut scraper(), Ok("a{job=\"other\"} 1"), 0);
        assert_eq!(stored, json!({"a{exported_job=\"other\"}": 1, "up": 1}));
    }
}
