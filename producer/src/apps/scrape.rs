//! Scrapes one exporter at a fixed interval.
//!
//! As in Prometheus, each scrape adds `up` (1 or 0), `scrape_duration_seconds` and `scrape_samples_scraped`, and a
//! series that is missing from a scrape is marked as ended. `scrape_samples_refused` counts the lines that were left
//! out. While `up` is 0, its payload has the reason in the field `error`.

use std::collections::HashMap;
use std::time::Duration;

use aklight_common::series::{Family, Kind, PER_SOURCE_MAX, Series, parts};
use reqwest::Client;
use reqwest::header::ACCEPT;
use serde_json::json;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::exposition::{Line, parse};
use super::{Outlet, Target, exported, sample_record};
use crate::record::Record;

/// The maximum time of a scrape. It is the default of Prometheus.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The maximum size of an exporter's answer, in bytes. An answer with [`PER_SOURCE_MAX`] series usually has a fifth of
/// this size.
const ANSWER_BYTES_MAX: usize = 16 << 20;

/// The maximum number of lines that are parsed from an answer. There is a limit because parsing runs on the same thread
/// as the measurement of containers, and delays that measurement.
const LINES_MAX: usize = 2 * PER_SOURCE_MAX;

/// How long after its last sample a series still counts towards the limit [`PER_SOURCE_MAX`]. Without this period, an
/// exporter that invents new labels for each scrape would fill the brokers with topics.
const REMEMBERED_MS: u64 = 86_400_000;

/// What is remembered about one exporter from one scrape to the next.
struct Scraper {
    target: Target,
    /// The series by their topic.
    known: HashMap<String, Known>,
    /// What went wrong in the previous scrape, if anything. It is kept so that a lasting problem is logged only once.
    problem: Option<String>,
}

struct Known {
    series: Series,
    seen_ms: u64,
    /// The value in the current scrape. `was_present` says whether the series had a value in the previous scrape.
    value: Option<f64>,
    was_present: bool,
}

/// Creates the HTTP client. It follows no redirect, because a container could otherwise make the producer fetch any
/// address.
pub fn client() -> reqwest::Result<Client> {
    let builder = || Client::builder().no_proxy().redirect(reqwest::redirect::Policy::none());
    // Building the client may fail on a machine without root certificates. It is then built without any, so that plain
    // HTTP still works.
    builder().build().or_else(|_| builder().tls_certs_only([]).build())
}

/// Scrapes the target until `ending` is cancelled.
pub async fn run(
    client: Client,
    target: Target,
    every: Duration,
    outlet: Outlet,
    ending: CancellationToken,
) {
    let mut scraper = Scraper { target, known: HashMap::new(), problem: None };
    let mut ticks = interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    while ending.run_until_cancelled(ticks.tick()).await.is_some() {
        let (ts_ms, began_us) = (outlet.clock.wall_ms(), outlet.clock.monotonic_us());
        let fetching = fetch(&client, &scraper.target, every.min(WAIT_MAX));
        let Some(answer) = ending.run_until_cancelled(fetching).await else { break };
        let seconds = (outlet.clock.monotonic_us() - began_us) as f64 / 1e6;
        scraper.take(answer, seconds, began_us / 1000);
        outlet.send_records(scraper.records(ts_ms, every)).await;
    }
    outlet.send(&scraper.samples(), outlet.clock.wall_ms(), every).await;
}

async fn fetch(client: &Client, target: &Target, wait: Duration) -> Result<String, String> {
    // The address is left out of errors, because it may contain a password.
    let explain = |error: reqwest::Error| {
        let hint = target.network_hint.filter(|_| error.is_timeout());
        let error = anyhow::Error::from(error.without_url());
        format!("{}{}", error.root_cause(), hint.unwrap_or_default())
    };
    let request =
        client.get(target.url.clone()).header(ACCEPT, "text/plain;version=0.0.4,*/*;q=0.1");
    let mut answer = request.timeout(wait).send().await.map_err(explain)?;
    if !answer.status().is_success() {
        return Err(format!("it answers with {}", answer.status()));
    }
    let mut body = Vec::new();
    while let Some(piece) = answer.chunk().await.map_err(explain)? {
        if body.len() + piece.len() > ANSWER_BYTES_MAX {
            return Err(format!("its answer is longer than {ANSWER_BYTES_MAX} bytes"));
        }
        body.extend_from_slice(&piece);
    }
    String::from_utf8(body).map_err(|_| "its answer is not UTF-8 text".to_owned())
}

impl Scraper {
    /// Parses the answer to a scrape, and stores its values until `samples` is called.
    fn take(&mut self, answer: Result<String, String>, seconds: f64, now_ms: u64) {
        self.known.retain(|_, known| known.was_present || now_ms - known.seen_ms < REMEMBERED_MS);
        let (mut scraped, mut refused, mut problem) = (0, 0, answer.as_ref().err().cloned());
        for line in parse(answer.as_deref().unwrap_or_default()).take(LINES_MAX) {
            let line = line
                .map_err(|number| format!("line {number} is not in the text format of Prometheus"));
            match line.and_then(|line| self.note(&line, now_ms, PER_SOURCE_MAX)) {
                Ok(()) => scraped += 1,
                Err(why) => (refused, problem) = (refused + 1, problem.or(Some(why))),
            }
        }
        let is_up = answer.is_ok() && (scraped > 0 || refused == 0);
        for (name, value) in [
            ("up", is_up.into()),
            ("scrape_duration_seconds", seconds),
            ("scrape_samples_scraped", scraped.into()),
            ("scrape_samples_refused", refused.into()),
        ] {
            let line = Line { name, kind: Kind::Gauge, labels: Vec::new(), value };
            problem = problem.or(self.note(&line, now_ms, usize::MAX).err());
        }
        let Target { job, instance, .. } = &self.target;
        match (&self.problem, &problem) {
            (None, Some(why)) if is_up => {
                warn!("samples of {job} at {instance} are left out: {why}")
            }
            (None, Some(why)) => warn!("{job} at {instance} cannot be scraped: {why}"),
            (Some(_), None) => info!("{job} at {instance} is scraped completely again"),
            _ => {}
        }
        self.problem = problem;
    }

    fn note(&mut self, line: &Line<'_>, now_ms: u64, series_max: usize) -> Result<(), String> {
        let own = line.labels.iter().map(|(name, value)| (exported(name), &**value));
        let labels =
            own.chain([("job", self.target.job.as_str()), ("instance", &self.target.instance)]);
        let series =
            Series::new(Family { name: line.name, kind: line.kind, unit: "" }, labels.collect());
        let series = series.map_err(|error| format!("{error}: {:.100}", line.name))?;
        if let Some(known) = self.known.get_mut(series.topic()) {
            (known.seen_ms, known.value) = (now_ms, Some(line.value));
        } else if self.known.len() < series_max {
            let known =
                Known { series, seen_ms: now_ms, value: Some(line.value), was_present: false };
            self.known.insert(known.series.topic().to_owned(), known);
        } else {
            return Err(format!(
                "it has had {series_max} series within a day, and {} is new",
                line.name
            ));
        }
        Ok(())
    }

    /// Takes the values of the current scrape as records.
    fn records(&mut self, ts_ms: u64, every: Duration) -> Vec<Record> {
        let error = self.problem.clone();
        let record = |(series, value): (&Series, Option<f64>)| {
            let mut record = sample_record(series, value, ts_ms, every);
            let is_up_series = || parts(series.topic()).is_some_and(|[_, _, name, _]| name == "up");
            if let Some(error) = error.as_deref().filter(|_| value == Some(0.0) && is_up_series()) {
                // The field replaces the closing brace of the JSON object.
                record.payload.pop();
                record.payload.extend(format!(",\"error\":{}}}", json!(error)).bytes());
            }
            record
        };
        self.samples().into_iter().map(record).collect()
    }

    /// Takes the values of the current scrape. A series that has vanished since the previous scrape gets `None`.
    fn samples(&mut self) -> Vec<(&Series, Option<f64>)> {
        let mut samples = Vec::new();
        for known in self.known.values_mut() {
            let value = known.value.take();
            if std::mem::replace(&mut known.was_present, value.is_some()) || value.is_some() {
                samples.push((&known.series, value));
            }
        }
        // Sorting puts the series of one metric next to each other in the broker's log, so a query reads less data.
        samples.sort_unstable_by_key(|(series, _)| series.topic());
        samples
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::series::Description;

    use super::*;
    use crate::apps::Given;

    fn scraper() -> Scraper {
        let target = "http://a:1".parse::<Given>().expect("valid").target("p");
        Scraper { target, known: HashMap::new(), problem: None }
    }

    /// Returns the name and the value of each sample of a scrape, except for the `scrape_…` samples.
    fn scrape(scraper: &mut Scraper, answer: Result<&str, &str>, now_ms: u64) -> Vec<String> {
        scraper.take(answer.map(str::to_owned).map_err(str::to_owned), 0.0, now_ms);
        let show = |(series, value): (&Series, _)| {
            format!("{} {value:?}", parts(series.topic()).expect("a series")[2])
        };
        scraper.samples().into_iter().map(show).filter(|it| !it.starts_with("scrape_")).collect()
    }

    #[test]
    fn a_missing_series_ends_once_and_a_failure_is_down() {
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
        let mut errors = |answer: Result<&str, &str>| {
            scraper.take(answer.map(str::to_owned).map_err(str::to_owned), 0.0, 0);
            let error = |record: Record| {
                let payload: serde_json::Value =
                    serde_json::from_slice(&record.payload).expect("JSON");
                Some(format!("{} {}", payload["metric"], payload.get("error")?))
            };
            scraper.records(0, WAIT_MAX).into_iter().filter_map(error).collect::<Vec<_>>()
        };
        assert_eq!(errors(Err("connection refused")), [r#""up" "connection refused""#]);
        assert_eq!(errors(Ok("a 0")), [""; 0]);
    }

    #[test]
    fn invented_series_are_refused_until_the_old_ones_are_forgotten() {
        let scraper = &mut scraper();
        let many: String = (0..PER_SOURCE_MAX + 5).map(|n| format!("a{{n=\"{n}\"}} 1\n")).collect();
        assert_eq!(scrape(scraper, Ok(&many), 0).len(), PER_SOURCE_MAX + 1);
        assert!(!scrape(scraper, Ok("b 1"), 1).contains(&"b Some(1.0)".to_owned()));
        assert_eq!(scrape(scraper, Ok("b 1"), REMEMBERED_MS), ["b Some(1.0)", "up Some(1.0)"]);
    }

    #[test]
    fn an_exporter_cannot_choose_its_source() {
        let mut scraper = scraper();
        scraper.take(Ok("a{job=\"other\"} 1".to_owned()), 0.0, 0);
        let payload = scraper.samples()[0].0.payload(1, None, 1);
        let Description { labels, .. } = serde_json::from_slice(&payload).expect("JSON");
        assert_eq!((&*labels["job"], &*labels["exported_job"]), ("exporter", "other"));
    }
}
