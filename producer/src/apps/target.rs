//! The exporters to scrape, from `--scrape`, from `--scrape-config` and from the label `aklight.scrape` of containers.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use aklight_common::labels::{Labels, NAME};
use reqwest::Url;

use super::client::HttpSettings;
use super::exposition::ExpositionFormat;
use super::relabel::RelabelRule;

/// The label that marks a container for scraping. Its value is a port, optionally followed by a path: `9100/metrics`.
pub const SCRAPE_LABEL: &str = "aklight.scrape";

/// The value of the label `job` if `--scrape` gives only a URL.
const DEFAULT_JOB: &str = "exporter";

/// The maximum length of the job of a target that comes from no file, in bytes.
const JOB_BYTES_MAX: usize = 1000;

/// The maximum time of a scrape. It is the default of Prometheus.
pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// The protocols that AKLight reads, in the order in which Prometheus prefers them.
pub(super) const DEFAULT_PROTOCOLS: [ScrapeProtocol; 4] = [
    ScrapeProtocol::new(
        "OpenMetricsText1.0.0",
        ExpositionFormat::OpenMetrics,
        "1.0.0",
    ),
    ScrapeProtocol::new(
        "OpenMetricsText0.0.1",
        ExpositionFormat::OpenMetrics,
        "0.0.1",
    ),
    ScrapeProtocol::new("PrometheusText1.0.0", ExpositionFormat::Text, "1.0.0"),
    ScrapeProtocol::new("PrometheusText0.0.4", ExpositionFormat::Text, "0.0.4"),
];

/// The settings of the targets that come from no file. They cannot be given a fallback protocol, so they have one.
static DEFAULT_SETTINGS: LazyLock<Arc<ScrapeSettings>> = LazyLock::new(|| {
    Arc::new(ScrapeSettings {
        http: HttpSettings {
            follow_redirects: true,
            enable_http2: true,
            ..HttpSettings::default()
        },
        accept: accept_header(&DEFAULT_PROTOCOLS, "allow-utf-8"),
        fallback_format: Some(ExpositionFormat::Text),
        honor_timestamps: true,
        ..ScrapeSettings::default()
    })
});

/// An exporter, and the labels that its series get.
#[derive(Debug, Clone)]
pub struct ScrapeTarget {
    /// Where the metrics are, or why the target is down without a request.
    pub(super) url: Result<Url, String>,
    /// The URL as readers of the target's series may see it.
    pub(super) public_url: String,
    /// The labels, with `job` and `instance`.
    pub(super) labels: Labels,
    /// The name of the job before relabeling.
    pub(super) pool: String,
    pub(super) discovered_labels: Labels,
    pub(super) interval: Duration,
    pub(super) timeout: Duration,
    /// Whether a container's label names the target. Its image may come from anybody.
    pub(super) is_container: bool,
    pub(super) settings: Arc<ScrapeSettings>,
}

/// How the targets of a job are scraped. The fields have the meaning of Prometheus's settings.
#[derive(Debug, Default)]
pub(super) struct ScrapeSettings {
    pub http: HttpSettings,
    /// The header `Accept`.
    pub accept: String,
    /// The format of a response whose `Content-Type` names none.
    pub fallback_format: Option<ExpositionFormat>,
    pub honor_labels: bool,
    pub honor_timestamps: bool,
    pub track_timestamps_staleness: bool,
    pub has_extra_metrics: bool,
    pub metric_relabel_rules: Vec<RelabelRule>,
    pub limits: ScrapeLimits,
}

/// The limits of a job. A scrape that exceeds one fails.
#[derive(Debug, Default)]
pub(super) struct ScrapeLimits {
    pub body_bytes: Option<usize>,
    pub samples: Option<usize>,
    pub targets: Option<usize>,
    pub labels: Option<usize>,
    pub label_name_bytes: Option<usize>,
    pub label_value_bytes: Option<usize>,
    /// Whether names are limited to the characters that Prometheus 2 allows.
    pub has_legacy_names: bool,
}

impl ScrapeLimits {
    /// Checks the labels of a series, which include its name.
    pub fn check_labels(&self, labels: &[(&str, &str)]) -> Result<(), String> {
        let check = |setting: &str, limit: Option<usize>, size: usize| match limit {
            Some(limit) if size > limit => {
                Err(format!("{setting} is {limit}, and a series needs {size}"))
            }
            _ => Ok(()),
        };
        let is_legacy = |name: &str, further: &str| {
            !name.starts_with(|first: char| first.is_ascii_digit())
                && name
                    .chars()
                    .all(|next| next.is_ascii_alphanumeric() || further.contains(next))
        };

        check("label_limit", self.labels, labels.len())?;
        for &(name, value) in labels {
            check("label_name_length_limit", self.label_name_bytes, name.len())?;
            check(
                "label_value_length_limit",
                self.label_value_bytes,
                value.len(),
            )?;
            if self.has_legacy_names
                && !(is_legacy(name, "_") && (name != NAME || is_legacy(value, "_:")))
            {
                return Err(
                    "metric_name_validation_scheme is legacy, and a series has another name"
                        .to_owned(),
                );
            }
        }
        Ok(())
    }
}

/// A value of `scrape_protocols`.
#[derive(Debug, Clone, Copy)]
pub(super) struct ScrapeProtocol {
    pub name: &'static str,
    pub format: ExpositionFormat,
    version: &'static str,
}

impl ScrapeProtocol {
    const fn new(name: &'static str, format: ExpositionFormat, version: &'static str) -> Self {
        Self {
            name,
            format,
            version,
        }
    }
}

/// Returns the header `Accept`, as in <https://prometheus.io/docs/instrumenting/content_negotiation/>.
pub(super) fn accept_header(protocols: &[ScrapeProtocol], escaping: &str) -> String {
    // Prometheus begins with the number of its protocols plus one, in tenths.
    let mut weight = 6;
    let mut header = String::new();
    for ScrapeProtocol {
        format, version, ..
    } in protocols.iter().take(DEFAULT_PROTOCOLS.len())
    {
        header += match format {
            ExpositionFormat::Text => "text/plain",
            ExpositionFormat::OpenMetrics => "application/openmetrics-text",
        };
        header += &format!(";version={version}");
        if *version == "1.0.0" {
            header += &format!(";escaping={escaping}");
        }
        header += &format!(";q=0.{weight},");
        weight -= 1;
    }
    format!("{header}*/*;q=0.{weight}")
}

/// Returns a URL without its user, its password and its query, each of which may be a secret.
pub(super) fn public_url(url: &Url) -> String {
    let address = url.authority().rsplit('@').next().unwrap_or_default();
    format!("{}://{address}{}", url.scheme(), url.path())
}

/// Returns the default of the label `instance`. If the URL names the local host, the label contains the producer's
/// name, because `localhost` would be the same on every host.
fn instance_label(url: &Url, producer: &str) -> String {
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
        let instance = instance_label(&self.url, producer);
        ScrapeTarget::new(Ok(self.url), &self.job, &instance, interval)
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
    /// Returns a target with the default settings.
    fn new(url: Result<Url, String>, job: &str, instance: &str, interval: Duration) -> Self {
        // A container's labels, such as its service, can be of any length.
        let job = &job[..job.floor_char_boundary(JOB_BYTES_MAX)];
        Self {
            public_url: url.as_ref().map(public_url).unwrap_or_default(),
            url,
            labels: Labels::new([("job", job), ("instance", instance)]),
            pool: job.to_owned(),
            discovered_labels: Labels::default(),
            interval,
            timeout: interval.min(DEFAULT_TIMEOUT),
            is_container: false,
            settings: DEFAULT_SETTINGS.clone(),
        }
    }

    /// Returns a target that is always down, and so reports a problem of a job's configuration.
    pub(super) fn for_problem(
        job: &str,
        producer: &str,
        reason: String,
        interval: Duration,
    ) -> Self {
        Self::new(Err(reason), job, &format!("config@{producer}"), interval)
    }

    /// Whether a target with the same labels is scraped in the same way.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.url == other.url
            && self.interval == other.interval
            && self.timeout == other.timeout
            && self.discovered_labels == other.discovered_labels
            && Arc::ptr_eq(&self.settings, &other.settings)
    }

    /// If two of the targets have the same labels, returns their job and instance as a text for an error.
    #[must_use]
    pub fn find_duplicate(targets: &[Self]) -> Option<String> {
        let mut sources = HashSet::new();
        let duplicate = targets
            .iter()
            .find(|target| !sources.insert(&target.labels))?;
        Some(format!(
            "{} at {}",
            duplicate.labels.get("job"),
            duplicate.labels.get("instance")
        ))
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
        let instance = format!("{container}@{producer}:{port}");
        Some(Self {
            is_container: true,
            ..Self::new(Ok(url), job, &instance, interval)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_instance_label_identifies_the_host() {
        let format_target = |ScrapeTarget { url, labels, .. }| {
            format!(
                "{} {} {}",
                url.expect("a URL"),
                labels.get("job"),
                labels.get("instance")
            )
        };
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
