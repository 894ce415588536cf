//! Runs the jobs of `--scrape-config`: follows their discovery, and turns what it finds into targets.
//!
//! A problem of the file or of a job becomes a target that is always down, with the instance `config@HOST`. So it
//! reaches the operator in the same ways as an exporter that does not respond.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::labels::Labels;
use aklight_common::series::LABELS_BYTES_MAX;
use anyhow::{bail, ensure};
use futures_util::future::join_all;
use reqwest::Url;
use tokio::signal::unix::Signal;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep_until;
use tracing::{info, warn};

use super::config_file::{self, parse_duration};
use super::discovery::{DiscoveredLabels, DiscoverySource};
use super::relabel::{LabelMap, RelabelRule};
use super::target::{ScrapeSettings, ScrapeTarget, public_url};

/// The job of the target that stands for a file which cannot be loaded.
const FILE_JOB: &str = "scrape-config";

const ADDRESS: &str = "__address__";
const SCHEME: &str = "__scheme__";
const METRICS_PATH: &str = "__metrics_path__";
const INTERVAL: &str = "__scrape_interval__";
const TIMEOUT: &str = "__scrape_timeout__";
const PARAM_PREFIX: &str = "__param_";

/// What Prometheus shows in the place of a secret of its configuration.
const SECRET: &str = "<secret>";

/// The current targets of each job. The empty name stands for the file itself.
pub(super) type TargetsByJob = BTreeMap<String, Vec<ScrapeTarget>>;

/// A `scrape_config` that has been checked.
pub(super) struct ScrapeJob {
    pub name: String,
    pub scheme: String,
    pub metrics_path: String,
    pub params: BTreeMap<String, Vec<String>>,
    pub interval: Duration,
    pub timeout: Duration,
    pub relabel_rules: Vec<RelabelRule>,
    pub static_targets: Vec<DiscoveredLabels>,
    pub sources: Vec<DiscoverySource>,
    pub settings: Arc<ScrapeSettings>,
}

/// Loads the file now and at each `hangup`, and keeps `current` up to date. Problems are reported every `interval`.
pub(super) async fn run(
    path: PathBuf,
    producer: String,
    interval: Duration,
    mut hangup: Signal,
    current: watch::Sender<TargetsByJob>,
) {
    let mut tasks = JoinSet::new();
    loop {
        match config_file::load(&path) {
            Ok(file) => {
                for warning in &file.warnings {
                    warn!("{warning}");
                }
                info!("loaded {} jobs from {}", file.jobs.len(), path.display());

                // A job keeps its previous targets until its discovery has run again, so that its series continue.
                tasks.shutdown().await;
                current.send_modify(|jobs| jobs.retain(|name, _| file.jobs.contains_key(name)));
                for (name, job) in file.jobs {
                    match job {
                        Ok(job) => {
                            tasks.spawn(job.follow(producer.clone(), current.clone()));
                        }
                        Err(reason) => {
                            let problem =
                                ScrapeTarget::for_problem(&name, &producer, reason, interval);
                            publish(&current, &name, vec![problem]);
                        }
                    }
                }
            }
            Err(error) => {
                let reason = format!(
                    "{} cannot be loaded, so the jobs stay as they were: {error:#}",
                    path.display()
                );
                publish(
                    &current,
                    "",
                    vec![ScrapeTarget::for_problem(
                        FILE_JOB, &producer, reason, interval,
                    )],
                );
            }
        }
        hangup.recv().await;
    }
}

fn publish(current: &watch::Sender<TargetsByJob>, job: &str, targets: Vec<ScrapeTarget>) {
    current.send_modify(|jobs| {
        jobs.insert(job.to_owned(), targets);
    });
}

impl ScrapeJob {
    /// Publishes the targets, and again whenever discovery changes them.
    async fn follow(mut self, producer: String, current: watch::Sender<TargetsByJob>) {
        self.refresh_sources().await;
        publish(&current, &self.name, self.targets(&producer));

        while let Some(due) = self.sources.iter().map(DiscoverySource::next_refresh).min() {
            sleep_until(due).await;
            if self.refresh_sources().await {
                publish(&current, &self.name, self.targets(&producer));
            }
        }
    }

    /// Returns whether a result has changed.
    async fn refresh_sources(&mut self) -> bool {
        let refreshes = self.sources.iter_mut().map(DiscoverySource::refresh_if_due);
        join_all(refreshes).await.contains(&true)
    }

    /// Returns the targets that remain after relabeling, and a further one for the first problem of the job.
    pub(super) fn targets(&self, producer: &str) -> Vec<ScrapeTarget> {
        let mut problem = self.sources.iter().find_map(|source| source.error.clone());
        let mut targets = Vec::new();
        let mut seen = BTreeSet::new();
        let discovered = self.sources.iter().flat_map(|source| &source.targets);
        for labels in self.static_targets.iter().chain(discovered) {
            match self.target(labels) {
                Ok(Some(target)) if seen.insert((target.labels.clone(), target.url.clone())) => {
                    targets.push(target)
                }
                Ok(_) => {}
                Err(error) => {
                    problem.get_or_insert_with(|| format!("a target is not scraped: {error:#}"));
                }
            }
        }

        let count = targets.len();
        if let Some(limit) = self.settings.limits.targets
            && count > limit
        {
            for target in &mut targets {
                target.url = Err(format!(
                    "the job has {count} targets, and target_limit is {limit}"
                ));
            }
        }

        if let Some(reason) = problem {
            targets.push(ScrapeTarget::for_problem(
                &self.name,
                producer,
                reason,
                self.interval,
            ));
        }
        targets
    }

    /// Returns the labels of a target before relabeling.
    fn initial_labels<'a>(&'a self, discovered: &'a DiscoveredLabels) -> LabelMap<'a> {
        let format = |duration| {
            Cow::from(
                humantime::format_duration(duration)
                    .to_string()
                    .replace(' ', ""),
            )
        };
        let mut labels = LabelMap::from([
            ("job".into(), Cow::from(&self.name)),
            (SCHEME.into(), Cow::from(&self.scheme)),
            (METRICS_PATH.into(), Cow::from(&self.metrics_path)),
            (INTERVAL.into(), format(self.interval)),
            (TIMEOUT.into(), format(self.timeout)),
        ]);
        for (name, values) in &self.params {
            if let Some(value) = values.first() {
                labels.insert(format!("{PARAM_PREFIX}{name}").into(), value.into());
            }
        }

        let own = discovered.iter().filter(|(_, value)| !value.is_empty());
        labels.extend(own.map(|(name, value)| (name.into(), value.into())));
        labels
    }

    /// Returns `None` if relabeling drops the target.
    fn target(&self, discovered: &DiscoveredLabels) -> anyhow::Result<Option<ScrapeTarget>> {
        let initial = self.initial_labels(discovered);
        let mut labels = initial.clone();
        if !self
            .relabel_rules
            .iter()
            .all(|rule| rule.apply(&mut labels))
        {
            return Ok(None);
        }

        let get = |name| labels.get(name).map_or("", |value| value);
        let interval = parse_duration(get(INTERVAL))?;
        let timeout = parse_duration(get(TIMEOUT))?;
        ensure!(timeout <= interval, "{TIMEOUT} is longer than {INTERVAL}");
        let url = self.url(&labels)?;

        let address = Cow::from(get(ADDRESS).to_owned());
        labels.entry("instance".into()).or_insert(address);
        labels.retain(|name, _| !name.starts_with("__"));
        let Some(labels) = to_labels(&labels) else {
            bail!("its labels have over {LABELS_BYTES_MAX} bytes");
        };

        Ok(Some(ScrapeTarget {
            public_url: public_url(&url),
            url: Ok(url),
            labels,
            pool: self.name.clone(),
            discovered_labels: to_labels(&without_secrets(initial)).unwrap_or_default(),
            interval,
            timeout,
            is_container: false,
            settings: self.settings.clone(),
        }))
    }

    fn url(&self, labels: &LabelMap<'_>) -> anyhow::Result<Url> {
        let get = |name| labels.get(name).map_or("", |value| value);
        let scheme = get(SCHEME);
        ensure!(
            matches!(scheme, "http" | "https"),
            "scheme must be http or https"
        );

        // In Go, an address without a host names the local one.
        let address = get(ADDRESS);
        let default_host = if address.starts_with(':') {
            "localhost"
        } else {
            ""
        };
        let mut url = match Url::parse(&format!("{scheme}://{default_host}{address}")) {
            Ok(url) if !address.contains(['/', '@']) => url,
            _ => bail!("a target is HOST:PORT, without a scheme, a password or a path"),
        };
        url.set_path(get(METRICS_PATH));

        // A label holds only the first value of a parameter.
        let mut params = self.params.clone();
        for (label, first_value) in labels {
            if let Some(name) = label.strip_prefix(PARAM_PREFIX) {
                let values = params.entry(name.to_owned()).or_default();
                values.splice(..values.len().min(1), [first_value.to_string()]);
            }
        }
        for (name, values) in &params {
            for value in values {
                url.query_pairs_mut().append_pair(name, value);
            }
        }
        Ok(url)
    }
}

/// Prometheus shows these labels only to its operator. Here they are stored, and every reader of the job sees them.
fn without_secrets(mut labels: LabelMap<'_>) -> LabelMap<'_> {
    for (name, value) in &mut labels {
        if name.starts_with(PARAM_PREFIX) {
            *value = SECRET.into();
        } else if value.contains("://") && value.contains(['@', '?']) {
            *value = Url::parse(value).map_or(SECRET.into(), |url| public_url(&url).into());
        } else if name == ADDRESS && value.contains('@') {
            *value = SECRET.into();
        }
    }
    labels
}

/// Returns `None` if the labels are too long for a series.
fn to_labels(labels: &LabelMap<'_>) -> Option<Labels> {
    let pairs = labels.iter().map(|(name, value)| (&**name, &**value));
    let bytes: usize = pairs
        .clone()
        .map(|(name, value)| name.len() + value.len())
        .sum();
    (bytes < LABELS_BYTES_MAX).then(|| Labels::new(pairs))
}
