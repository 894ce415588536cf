//! Finds targets in files, in DNS, at a URL and in a Docker engine, with the labels that Prometheus gives them
//! (<https://prometheus.io/docs/prometheus/latest/configuration/configuration/#file_sd_config> and the following).
//!
//! Invariant: a source that fails keeps the targets of its last success, and reports its error.

mod dns;
mod docker;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use reqwest::Url;
use reqwest::header::{ACCEPT, HeaderMap, HeaderValue};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

pub use self::dns::DnsConfig;
use self::dns::DnsQuery;
pub use self::docker::DockerConfig;
use self::docker::DockerDiscovery;
use super::client::{HttpClient, HttpSettings};
use super::config_file::{Quantity, UnknownFields, matching_files, null_as_default, read_yaml};
use super::http_config::WithHttp;

/// How often files are read at least. Prometheus notices a change at once, whatever `refresh_interval` is.
const FILE_INTERVAL: Duration = Duration::from_secs(5);

/// The defaults of `refresh_interval` in Prometheus.
const DNS_INTERVAL: Duration = Duration::from_secs(30);
const HTTP_INTERVAL: Duration = Duration::from_secs(60);

/// The timeout of a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of a response in bytes. Parsed, it can take ten times as much.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// The memory that the targets of one file or response may take, in bytes. Each has a copy of its group's labels, so a
/// short response can describe far more.
const TARGETS_BYTES_MAX: usize = 64 << 20;

/// What a target counts besides the texts of its labels, mostly for its task. It allows about 15,000 targets.
const TARGET_OVERHEAD_BYTES: usize = 4 << 10;
const LABEL_OVERHEAD_BYTES: usize = 64;

/// The labels of a target as it was found, with its `__address__`.
pub type DiscoveredLabels = BTreeMap<String, String>;

/// Targets with common labels, as in `static_configs`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TargetGroup {
    #[serde(deserialize_with = "null_as_default")]
    targets: Vec<String>,
    #[serde(deserialize_with = "null_as_default")]
    labels: BTreeMap<String, Option<String>>,
}

impl TargetGroup {
    pub fn label_sets(&self) -> impl Iterator<Item = DiscoveredLabels> {
        self.targets.iter().map(|address| {
            let common = self
                .labels
                .iter()
                .filter_map(|(name, value)| Some((name.clone(), value.clone()?)));
            common
                .chain([("__address__".to_owned(), address.clone())])
                .collect()
        })
    }
}

/// The targets of one file or response.
#[derive(Default)]
struct TargetList {
    targets: Vec<DiscoveredLabels>,
    bytes: usize,
}

impl TargetList {
    fn push(&mut self, labels: DiscoveredLabels) -> anyhow::Result<()> {
        let label_bytes = labels
            .iter()
            .map(|(name, value)| LABEL_OVERHEAD_BYTES + name.len() + value.len());
        self.bytes += TARGET_OVERHEAD_BYTES + label_bytes.sum::<usize>();
        ensure!(
            self.bytes <= TARGETS_BYTES_MAX,
            "its targets and their labels need over {} MiB: divide them among several files, URLs or filters",
            TARGETS_BYTES_MAX >> 20
        );
        self.targets.push(labels);
        Ok(())
    }
}

/// Returns the targets of groups, with a label that names their source.
fn with_source(
    groups: &[TargetGroup],
    label: &str,
    source: &str,
) -> anyhow::Result<Vec<DiscoveredLabels>> {
    let mut list = TargetList::default();
    for mut labels in groups.iter().flat_map(TargetGroup::label_sets) {
        labels.insert(label.to_owned(), source.to_owned());
        list.push(labels)?;
    }
    Ok(list.targets)
}

#[derive(Deserialize)]
pub struct FileConfig {
    files: Vec<PathBuf>,
    refresh_interval: Option<Quantity>,
    #[serde(flatten)]
    unknown: UnknownFields,
}

#[derive(Deserialize)]
pub struct HttpDiscoveryConfig {
    url: String,
    refresh_interval: Option<Quantity>,
    #[serde(flatten)]
    unknown: UnknownFields,
}

enum Mechanism {
    /// A pattern, and the last valid content of each file that matches it.
    Files(PathBuf, BTreeMap<PathBuf, Vec<DiscoveredLabels>>),
    Dns(DnsQuery),
    Http(Url, Box<HttpSettings>),
    Docker(Box<DockerDiscovery>),
}

/// One pattern of files, one name in DNS, one URL or one engine.
pub struct DiscoverySource {
    mechanism: Mechanism,
    interval: Duration,
    /// `None` before the first refresh.
    refreshed: Option<Instant>,
    pub targets: Vec<DiscoveredLabels>,
    /// Why the last refresh has failed.
    pub error: Option<String>,
}

impl DiscoverySource {
    fn new(mechanism: Mechanism, interval: Duration) -> Self {
        Self {
            mechanism,
            interval,
            refreshed: None,
            targets: Vec::new(),
            error: None,
        }
    }

    pub fn from_files(config: FileConfig, dir: &Path) -> anyhow::Result<Vec<Self>> {
        config.unknown.refuse("file_sd_configs.")?;
        let interval = Quantity::duration(config.refresh_interval.as_ref())?;
        let interval = interval.unwrap_or(FILE_INTERVAL).min(FILE_INTERVAL);
        let source = |pattern| {
            Self::new(
                Mechanism::Files(dir.join(pattern), BTreeMap::new()),
                interval,
            )
        };
        Ok(config.files.into_iter().map(source).collect())
    }

    pub fn from_dns(config: DnsConfig) -> anyhow::Result<Vec<Self>> {
        let interval =
            Quantity::duration(config.refresh_interval.as_ref())?.unwrap_or(DNS_INTERVAL);
        let source = |query| Self::new(Mechanism::Dns(query), interval);
        Ok(config.into_queries()?.into_iter().map(source).collect())
    }

    pub fn from_http(config: WithHttp<HttpDiscoveryConfig>, dir: &Path) -> anyhow::Result<Self> {
        config.own.unknown.refuse("http_sd_configs.")?;
        let interval =
            Quantity::duration(config.own.refresh_interval.as_ref())?.unwrap_or(HTTP_INTERVAL);
        let url = Url::parse(&config.own.url).context("the url of http_sd_configs is not valid")?;
        ensure!(
            matches!(url.scheme(), "http" | "https"),
            "the url of http_sd_configs must begin with http or https"
        );
        let settings = Box::new(config.http.into_settings(dir)?);
        Ok(Self::new(Mechanism::Http(url, settings), interval))
    }

    pub fn from_docker(config: WithHttp<DockerConfig>, dir: &Path) -> anyhow::Result<Self> {
        let interval =
            Quantity::duration(config.own.refresh_interval.as_ref())?.unwrap_or(HTTP_INTERVAL);
        let discovery = DockerDiscovery::new(config.own, config.http.into_settings(dir)?)?;
        Ok(Self::new(Mechanism::Docker(Box::new(discovery)), interval))
    }

    pub fn next_refresh(&self) -> Instant {
        self.refreshed
            .map_or_else(Instant::now, |refreshed| refreshed + self.interval)
    }

    /// Returns whether the targets or the error have changed.
    pub async fn refresh_if_due(&mut self) -> bool {
        if self.next_refresh() > Instant::now() {
            return false;
        }

        let mut error = None;
        let result = match &mut self.mechanism {
            Mechanism::Files(pattern, files) => {
                error = read_files(pattern, files).err();
                Ok(files.values().flatten().cloned().collect())
            }
            Mechanism::Dns(query) => query.resolve().await,
            Mechanism::Http(url, settings) => fetch_groups(url, settings, self.interval).await,
            Mechanism::Docker(docker) => docker.list().await,
        };
        self.refreshed = Some(Instant::now());

        let mut has_changed = false;
        match result {
            Ok(targets) => {
                has_changed = targets != self.targets;
                self.targets = targets;
            }
            Err(failure) => error = Some(failure),
        }
        let error = error.map(|error| {
            format!("discovery has failed, so its targets stay as they were: {error:#}")
        });
        has_changed |= error != self.error;
        self.error = error;
        has_changed
    }
}

/// Updates the targets of each file that matches a pattern. Returns the first error, after it has read all files.
fn read_files(
    pattern: &Path,
    files: &mut BTreeMap<PathBuf, Vec<DiscoveredLabels>>,
) -> anyhow::Result<()> {
    let paths = matching_files(pattern)?;
    files.retain(|path, _| paths.contains(path));

    let mut result = Ok(());
    for path in paths {
        let name = path.display().to_string();
        match read_groups(&path).and_then(|groups| with_source(&groups, "__meta_filepath", &name)) {
            Ok(targets) => {
                files.insert(path, targets);
            }
            Err(error) => result = result.and(Err(error.context(name))),
        }
    }
    result
}

#[expect(clippy::disallowed_methods, reason = "reads the files of discovery")]
fn read_groups(path: &Path) -> anyhow::Result<Vec<TargetGroup>> {
    if path
        .extension()
        .is_some_and(|extension| extension.eq_ignore_ascii_case("json"))
    {
        Ok(serde_json::from_slice(&std::fs::read(path)?)?)
    } else {
        read_yaml(path)
    }
}

async fn fetch_groups(
    url: &Url,
    settings: &HttpSettings,
    interval: Duration,
) -> anyhow::Result<Vec<DiscoveredLabels>> {
    let mut public_url = url.clone();
    // This fails only without a host.
    let _ = public_url.set_password(None);

    let mut headers = HeaderMap::new();
    headers.insert(
        "x-prometheus-refresh-interval-seconds",
        interval.as_secs().into(),
    );
    let groups: Vec<TargetGroup> = fetch_json(url, settings, headers)
        .await
        .context("http_sd_configs")?;
    with_source(&groups, "__meta_url", public_url.as_str())
}

async fn fetch_json<T: DeserializeOwned>(
    url: &Url,
    settings: &HttpSettings,
    mut headers: HeaderMap,
) -> anyhow::Result<T> {
    headers.insert(ACCEPT, HeaderValue::from_static("application/json"));
    let client = HttpClient::new(url, settings, REQUEST_TIMEOUT, false)?;
    let response = client.fetch(settings, headers, RESPONSE_BYTES_MAX).await?;
    // The error of the parser would quote the response.
    serde_json::from_slice(&response.body).map_err(|error| {
        anyhow!(
            "the response is not the expected JSON, at line {}",
            error.line()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_labels_of_a_group_count_for_each_of_its_targets() {
        let group = |count, label_bytes| TargetGroup {
            targets: vec!["a:1".to_owned(); count],
            labels: [("x".to_owned(), Some("x".repeat(label_bytes)))].into(),
        };
        assert!(with_source(&[group(10_000, 1000)], "source", "a").is_ok());
        assert!(with_source(&[group(5000, 500_000)], "source", "a").is_err());
    }
}
