//! The exporters to scrape, from `--scrape`, from `--scrape-config` and from the label `aklight.scrape` of containers.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use aklight_outbound::TlsSettings;
use reqwest::Url;

use super::client::ScrapeCredentials;
use super::relabel::RelabelRule;

/// The label that marks a container for scraping. Its value is a port, optionally followed by a path: `9100/metrics`.
pub const SCRAPE_LABEL: &str = "aklight.scrape";

/// The value of the label `job` if `--scrape` gives only a URL.
const DEFAULT_JOB: &str = "exporter";

/// The maximum time of a scrape. It is the default of Prometheus.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// An exporter, and the labels that its series get.
#[derive(Debug, Clone)]
pub struct ScrapeTarget {
    pub(super) url: Url,
    pub(super) job: String,
    pub(super) instance: String,
    /// The labels besides `job` and `instance`.
    pub(super) labels: Vec<(String, String)>,
    /// Whether a container's label names the target. Its image may come from anybody.
    pub(super) is_container: bool,
    pub(super) settings: Arc<ScrapeSettings>,
}

/// What distinguishes two targets.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct TargetKey {
    url: Url,
    job: String,
    instance: String,
    labels: Vec<(String, String)>,
}

/// How the targets of a job are scraped. The fields have the meaning of Prometheus's settings.
#[derive(Debug, Default)]
pub struct ScrapeSettings {
    pub(super) interval: Duration,
    pub(super) timeout: Duration,
    pub(super) authorization: Option<ScrapeCredentials>,
    pub(super) tls: TlsSettings,
    pub(super) proxy: Option<reqwest::Proxy>,
    pub(super) proxy_from_environment: bool,
    pub(super) follow_redirects: bool,
    pub(super) honor_labels: bool,
    pub(super) metric_relabel_rules: Vec<RelabelRule>,
    pub(super) sample_limit: Option<usize>,
}

impl ScrapeSettings {
    /// Returns the defaults for an interval.
    #[must_use]
    pub fn new(interval: Duration) -> Self {
        let timeout = interval.min(DEFAULT_TIMEOUT);
        Self {
            interval,
            timeout,
            follow_redirects: true,
            ..Self::default()
        }
    }
}

/// Returns the default of the label `instance`. If the URL names the local host, the label contains the producer's
/// name, because `localhost` would be the same on every host.
pub(super) fn instance_label(url: &Url, producer: &str) -> String {
    let host = url.host_str().unwrap_or_default();
    let is_local = matches!(host, "localhost" | "host.docker.internal")
        || host
            .trim_matches(['[', ']'])
            .parse()
            .is_ok_and(|ip: IpAddr| ip.is_loopback());
    let port = url.port_or_known_default().unwrap_or_default();
    format!("{}:{port}", if is_local { producer } else { host })
}

/// The value of `--scrape`: `URL` or `JOB=URL`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScrapeArg {
    pub(super) job: String,
    pub(super) url: Url,
}

impl FromStr for ScrapeArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let named = text
            .split_once('=')
            .filter(|(job, _)| !job.is_empty() && !job.contains("://"));
        let (job, url) = named.unwrap_or((DEFAULT_JOB, text));
        let url = Url::parse(url)
            .ok()
            .filter(|url| matches!(url.scheme(), "http" | "https"));
        let mut url = url.ok_or(
            "write http://HOST:PORT/metrics, or JOB=http://HOST:PORT/metrics, with %2C for a comma",
        )?;
        if url.path() == "/" {
            url.set_path("/metrics");
        }

        Ok(Self {
            job: job.to_owned(),
            url,
        })
    }
}

impl ScrapeArg {
    /// Converts this `--scrape` value into a target with the default settings.
    #[must_use]
    pub fn into_target(self, producer: &str, interval: Duration) -> ScrapeTarget {
        let Self { job, url } = self;
        let instance = instance_label(&url, producer);
        let settings = Arc::new(ScrapeSettings::new(interval));
        ScrapeTarget {
            url,
            job,
            instance,
            labels: Vec::new(),
            is_container: false,
            settings,
        }
    }
}

/// Where a container serves its metrics.
#[derive(Debug, Clone, Copy)]
struct ScrapeEndpoint<'a> {
    port: u16,
    /// The path, without the leading slash.
    path: &'a str,
}

impl<'a> ScrapeEndpoint<'a> {
    /// Parses the value of [`SCRAPE_LABEL`].
    fn parse(label: &'a str) -> Option<Self> {
        let (port, path) = label.split_once('/').unwrap_or((label, "metrics"));
        Some(Self {
            port: port.parse().ok()?,
            path,
        })
    }
}

impl ScrapeTarget {
    pub(super) fn key(&self) -> TargetKey {
        TargetKey {
            url: self.url.clone(),
            job: self.job.clone(),
            instance: self.instance.clone(),
            labels: self.labels.clone(),
        }
    }

    /// If two of the targets have the same labels, returns their job and instance as a text for an error.
    #[must_use]
    pub fn find_duplicate(targets: &[Self]) -> Option<String> {
        let mut sources = HashSet::new();
        let duplicate = targets
            .iter()
            .find(|target| !sources.insert((&target.job, &target.instance, &target.labels)))?;
        Some(format!("{} at {}", duplicate.job, duplicate.instance))
    }

    /// Whether `label` is a valid value of [`SCRAPE_LABEL`].
    #[must_use]
    pub fn is_valid_label(label: &str) -> bool {
        ScrapeEndpoint::parse(label).is_some()
    }

    /// Returns the target for the container at `address`. `label` is the value of the container's [`SCRAPE_LABEL`].
    /// Returns `None` if that value is invalid.
    #[must_use]
    pub fn from_container(
        label: &str,
        address: IpAddr,
        job: &str,
        container: &str,
        producer: &str,
        interval: Duration,
    ) -> Option<Self> {
        let ScrapeEndpoint { port, path } = ScrapeEndpoint::parse(label)?;
        let address = SocketAddr::new(address, port);
        let url = Url::parse(&format!("http://{address}/{path}")).ok()?;
        Some(Self {
            url,
            job: job.to_owned(),
            instance: format!("{container}@{producer}:{}", address.port()),
            labels: Vec::new(),
            is_container: true,
            settings: Arc::new(ScrapeSettings::new(interval)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_instance_label_identifies_the_host() {
        let format_target = |ScrapeTarget {
                                 url, job, instance, ..
                             }| format!("{url} {job} {instance}");
        let arg = |text: &str| {
            text.parse::<ScrapeArg>()
                .map(|arg| format_target(arg.into_target("nas", DEFAULT_TIMEOUT)))
        };
        assert_eq!(
            arg("http://127.0.0.1:9100").as_deref(),
            Ok("http://127.0.0.1:9100/metrics exporter nas:9100")
        );
        assert_eq!(
            arg("db=https://db1/m?a=b").as_deref(),
            Ok("https://db1/m?a=b db db1:443")
        );
        assert_eq!(
            arg("http://[::1]:1/m?a=b").as_deref(),
            Ok("http://[::1]:1/m?a=b exporter nas:1")
        );
        assert!(arg("http://host.docker.internal:1").is_ok_and(|text| text.ends_with(" nas:1")));
        assert!(arg("localhost:9100").is_err());

        let labelled = |label| {
            ScrapeTarget::from_container(
                label,
                [10, 0, 0, 2].into(),
                "shop",
                "web",
                "nas",
                DEFAULT_TIMEOUT,
            )
            .map(format_target)
        };
        assert_eq!(
            labelled("80/a/b").as_deref(),
            Some("http://10.0.0.2/a/b shop web@nas:80")
        );
        assert_eq!(labelled("80@other.example"), None);
    }
}
