//! Scrapes one exporter at a fixed interval.
//!
//! As in Prometheus, each scrape adds `up` (1 or 0), `scrape_duration_seconds` and `scrape_samples_scraped`, and a
//! series that is missing from a scrape gets a staleness marker. `scrape_samples_refused` counts the rejected lines.
//! While `up` is 0, its payload has the reason in the field `error`.

use std::collections::HashMap;
use std::time::Duration;

use aklight_common::series::{MetricFamily, MetricType, PER_SOURCE_MAX, Series, parts};
use reqwest::Client;
use reqwest::header::ACCEPT;
use serde_json::json;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::exposition::{SampleLine, parse};
use super::{SampleSink, ScrapeTarget, exported_label, sample_record};
use crate::record::Record;

/// The maximum time of a scrape. It is the default of Prometheus.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of an exporter's response, in bytes. A response with [`PER_SOURCE_MAX`] series usually has a fifth
/// of this size.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// The maximum number of lines that are parsed from a response. There is a limit because parsing runs on the same
/// thread as the measurement of containers, and delays that measurement.
const LINES_MAX: usize = 2 * PER_SOURCE_MAX;

/// How long after its last sample a series still counts towards the limit [`PER_SOURCE_MAX`]. Without this period, an
/// exporter that generates new labels for each scrape would fill the brokers with topics.
const SERIES_TTL_MS: u64 = 86_400_000;

/// The state of one exporter from one scrape to the next.
struct Scraper {
    target: ScrapeTarget,
    /// The series by their topic.
    series: HashMap<String, SeriesState>,
    /// The error of the previous scrape, if any. It is kept so that a persistent error is logged only once.
    last_error: Option<String>,
}

struct SeriesState {
    series: Series,
    last_sample_ms: u64,
    /// The value in the current scrape. `was_present` shows whether the series had a value in the previous scrape.
    value: Option<f64>,
    was_present: bool,
}

/// Creates the HTTP client. It follows no redirect, because a container could otherwise make the producer fetch any
/// address.
pub fn build_client() -> reqwest::Result<Client> {
    let builder = || Client::builder().no_proxy().redirect(reqwest::redirect::Policy::none());
    // Building the client may fail on a host without root certificates. It is then built without any, so that plain
    // HTTP still works.
    builder().build().or_else(|_| builder().tls_certs_only([]).build())
}

/// Scrapes the target until `cancel` is cancelled.
pub async fn run(
    client: Client,
    target: ScrapeTarget,
    scrape_interval: Duration,
    sink: SampleSink,
    cancel: CancellationToken,
) {
    let mut scraper = Scraper { target, series: HashMap::new(), last_error: None };
    let mut ticks = interval(scrape_interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    while cancel.run_until_cancelled(ticks.tick()).await.is_some() {
        let (ts_ms, start_us) = (sink.clock.wall_ms(), sink.clock.monotonic_us());
        let fetching = fetch(&client, &scraper.target, scrape_interval.min(SCRAPE_TIMEOUT));
        let Some(response) = cancel.run_until_cancelled(fetching).await else { break };
        let seconds = (sink.clock.monotonic_us() - start_us) as f64 / 1e6;
        scraper.ingest(response, seconds, start_us / 1000);
        sink.send_records(scraper.take_records(ts_ms, scrape_interval)).await;
    }
    sink.send(&scraper.take_samples(), sink.clock.wall_ms(), scrape_interval).await;
}

async fn fetch(
    client: &Client,
    target: &ScrapeTarget,
    timeout: Duration,
) -> Result<String, String> {
    // The address is omitted of errors, because it may contain a password.
    let describe_error = |error: reqwest::Error| {
        let hint = target.network_hint.filter(|_| error.is_timeout());
        let error = anyhow::Error::from(error.without_url());
        format!("{}{}", error.root_cause(), hint.unwrap_or_default())
    };
    let request =
        client.get(target.url.clone()).header(ACCEPT, "text/plain;version=0.0.4,*/*;q=0.1");
    let mut response = request.timeout(timeout).send().await.map_err(describe_error)?;
    if !response.status().is_success() {
        return Err(format!("server returned HTTP status {}", response.status()));
    }
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(describe_error)? {
        if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
            return Err(format!("the response is longer than {RESPONSE_BYTES_MAX} bytes"));
        }
        body.extend_from_slice(&chunk);
    }
    String::from_utf8(body).map_err(|_| "the response is not valid UTF-8".to_owned())
}

impl Scraper {
    /// Parses the response to a scrape, and stores its values until `take_samples` is called.
    fn ingest(&mut self, response: Result<String, String>, seconds: f64, now_ms: u64) {
        self.series
            .retain(|_, state| state.was_present || now_ms - state.last_sample_ms < SERIES_TTL_MS);
        let (mut scraped, mut rejected, mut last_error) = (0, 0, response.as_ref().err().cloned());
        for line in parse(response.as_deref().unwrap_or_default()).take(LINES_MAX) {
            let line = line
                .map_err(|number| format!("line {number} is not in the Prometheus text format"));
            match line.and_then(|line| self.update_series(&line, now_ms, PER_SOURCE_MAX)) {
                Ok(()) => scraped += 1,
                Err(reason) => (rejected, last_error) = (rejected + 1, last_error.or(Some(reason))),
            }
        }
        let is_up = response.is_ok() && (scraped > 0 || rejected == 0);
        for (name, value) in [
            ("up", is_up.into()),
            ("scrape_duration_seconds", seconds),
            ("scrape_samples_scraped", scraped.into()),
            ("scrape_samples_refused", rejected.into()),
        ] {
            let line = SampleLine { name, kind: MetricType::Gauge, labels: Vec::new(), value };
            last_error = last_error.or(self.update_series(&line, now_ms, usize::MAX).err());
        }
        let ScrapeTarget { job, instance, .. } = &self.target;
        match (&self.last_error, &last_error) {
            (None, Some(reason)) if is_up => {
                warn!("samples of {job} at {instance} are dropped: {reason}")
            }
            (None, Some(reason)) => warn!("{job} at {instance} cannot be scraped: {reason}"),
            (Some(_), None) => info!("{job} at {instance} is scraped without errors again"),
            _ => {}
        }
        self.last_error = last_error;
    }

    fn update_series(
        &mut self,
        line: &SampleLine<'_>,
        now_ms: u64,
        series_max: usize,
    ) -> Result<(), String> {
        let exported = line.labels.iter().map(|(name, value)| (exported_label(name), &**value));
        let labels = exported
            .chain([("job", self.target.job.as_str()), ("instance", &self.target.instance)]);
        let family = MetricFamily { name: line.name, kind: line.kind, unit: "" };
        let series = Series::new(family, labels.collect());
        let series = series.map_err(|error| format!("{error}: {:.100}", line.name))?;
        if let Some(state) = self.series.get_mut(series.topic()) {
            (state.last_sample_ms, state.value) = (now_ms, Some(line.value));
        } else if self.series.len() < series_max {
            let value = Some(line.value);
            let state = SeriesState { series, last_sample_ms: now_ms, value, was_present: false };
            self.series.insert(state.series.topic().to_owned(), state);
        } else {
            let name = line.name;
            return Err(format!("{name} exceeds the limit of {series_max} series per day"));
        }
        Ok(())
    }

    /// Takes the values of the current scrape as records.
    fn take_records(&mut self, ts_ms: u64, scrape_interval: Duration) -> Vec<Record> {
        let error = self.last_error.clone();
        let record = |(series, value): (&Series, Option<f64>)| {
            let mut record = sample_record(series, value, ts_ms, scrape_interval);
            let is_up_series = || parts(series.topic()).is_some_and(|[_, _, name, _]| name == "up");
            if let Some(error) = error.as_deref().filter(|_| value == Some(0.0) && is_up_series()) {
                // The field replaces the closing brace of the JSON object.
                record.payload.pop();
                record.payload.extend(format!(",\"error\":{}}}", json!(error)).bytes());
            }
            record
        };
        self.take_samples().into_iter().map(record).collect()
    }

    /// Takes the values of the current scrape. A series that is missing since the previous scrape gets `None`, a
    /// staleness marker.
    fn take_samples(&mut self) -> Vec<(&Series, Option<f64>)> {
        let mut samples = Vec::new();
        for state in self.series.values_mut() {
            let value = state.value.take();
            if std::mem::replace(&mut state.was_present, value.is_some()) || value.is_some() {
                samples.push((&state.series, value));
            }
        }
        // Sorting puts the series of one metric next to each other in the broker's log, so a query reads less data.
        samples.sort_unstable_by_key(|(series, _)| series.topic());
        samples
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::series::SeriesDescription;

    use super::*;
    use crate::apps::ScrapeArg;

    fn scraper() -> Scraper {
        let target = "http://a:1".parse::<ScrapeArg>().expect("valid").into_target("p");
        Scraper { target, series: HashMap::new(), last_error: None }
    }

    /// Returns the name and the value of each sample of a scrape, except for the `scrape_…` samples.
    fn scrape(scraper: &mut Scraper, response: Result<&str, &str>, now_ms: u64) -> Vec<String> {
        scraper.ingest(response.map(str::to_owned).map_err(str::to_owned), 0.0, now_ms);
        let format_sample = |(series, value): (&Series, _)| {
            format!("{} {value:?}", parts(series.topic()).expect("a series")[2])
        };
        scraper
            .take_samples()
            .into_iter()
            .map(format_sample)
            .filter(|it| !it.starts_with("scrape_"))
            .collect()
    }

    #[test]
    fn a_missing_series_goes_stale_once_and_a_failure_sets_up_to_0() {
        let scraper = &mut scraper();
        assert_eq!(
            scrape(scraper, Ok("a 1\nb 2"), 0),
            ["a Some(1.0)", "b Some(2.0)", "up Some(1.0)"]
        );
        assert_eq!(scrape(scraper, Ok("a 3"), 1), ["a Some(3.0)", "b None", "up Some(1.0)"]);
        assert_eq!(scrape(scraper, Err("refused"), 2), ["a None", "up Some(0.0)"]);
        assert_eq!(scrape(scraper, Ok("<html>"), 3), ["up Some(0.0)"]);
    }

    #[test]
    fn a_target_that_is_down_has_the_reason_in_its_sample() {
        let mut scraper = scraper();
        let mut errors = |response: Result<&str, &str>| {
            scraper.ingest(response.map(str::to_owned).map_err(str::to_owned), 0.0, 0);
            let error = |record: Record| {
                let payload: serde_json::Value =
                    serde_json::from_slice(&record.payload).expect("JSON");
                Some(format!("{} {}", payload["metric"], payload.get("error")?))
            };
            scraper
                .take_records(0, SCRAPE_TIMEOUT)
                .into_iter()
                .filter_map(error)
                .collect::<Vec<_>>()
        };
        assert_eq!(errors(Err("connection refused")), [r#""up" "connection refused""#]);
        assert_eq!(errors(Ok("a 0")), [""; 0]);
    }

    #[test]
    fn new_series_are_rejected_until_the_old_ones_expire() {
        let scraper = &mut scraper();
        let many: String = (0..PER_SOURCE_MAX + 5).map(|n| format!("a{{n=\"{n}\"}} 1\n")).collect();
        assert_eq!(scrape(scraper, Ok(&many), 0).len(), PER_SOURCE_MAX + 1);
        assert!(!scrape(scraper, Ok("b 1"), 1).contains(&"b Some(1.0)".to_owned()));
        assert_eq!(scrape(scraper, Ok("b 1"), SERIES_TTL_MS), ["b Some(1.0)", "up Some(1.0)"]);
    }

    #[test]
    fn an_exporter_cannot_override_the_job_label() {
        let mut scraper = scraper();
        scraper.ingest(Ok("a{job=\"other\"} 1".to_owned()), 0.0, 0);
        let payload = scraper.take_samples()[0].0.payload(1, None, 1);
        let SeriesDescription { labels, .. } = serde_json::from_slice(&payload).expect("JSON");
        assert_eq!((&*labels["job"], &*labels["exported_job"]), ("exporter", "other"));
    }
}
