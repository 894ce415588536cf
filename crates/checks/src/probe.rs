//! What an agent does for a check, from a stored setting or from a container's label.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::time::Duration;

use aklight_common::re2::{self, GroupMode};
use aklight_protocol::api::{CheckSetting, CheckType, FieldError};
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use regex_lite::{Regex, RegexBuilder};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use url::{Host, Url};

use crate::setting::parse_duration;

/// The label with which a container asks for a check of itself.
pub const CHECK_LABEL: &str = "aklight.check";

/// The default time between two probes. Three of them then fail before the built-in rule fires.
pub const INTERVAL_DEFAULT: Duration = Duration::from_secs(30);

/// The newest record of a check must outlive the interval, and the stream `series` keeps records for some hours.
pub(crate) const INTERVAL_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(3600);

/// The default time for a probe. It is that of a scrape in Prometheus.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
const TIMEOUT_MIN: Duration = Duration::from_millis(100);
const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// The maximum number of hosts of one check. The state of all checks is computed every few seconds.
const HOSTS_MAX: usize = 10;

/// The size of a compiled regular expression, in bytes. The time of a search grows with it.
const REGEX_BYTES_MAX: usize = 16 << 10;

/// A valid check that an agent runs.
#[derive(Debug, Clone)]
pub struct Probe {
    /// What is requested.
    pub target: ProbeTarget,
    /// The time between two probes.
    pub interval: Duration,
    /// The time for a whole probe, with its lookups and redirects.
    pub timeout: Duration,
    /// Which certificates are accepted.
    pub trust: CertificateTrust,
}

/// What a probe requests.
#[derive(Debug, Clone)]
pub enum ProbeTarget {
    /// An HTTP request.
    Http(Box<HttpProbe>),
    /// A connection.
    Tcp(ServerAddress),
    /// A connection and a TLS handshake.
    Tls(ServerAddress),
    /// An ICMP echo request to a name or an IP address.
    Ping(String),
}

/// A host and a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerAddress {
    /// A name, or an IP address without brackets.
    pub host: String,
    /// The port.
    pub port: u16,
}

/// Which certificates a probe accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CertificateTrust {
    /// Those that the agent's host trusts.
    System,
    /// These, and those that they have signed.
    Only(Vec<CertificateDer<'static>>),
    /// All.
    Any,
}

/// Which redirects a probe follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RedirectPolicy {
    /// None.
    Never,
    /// Those to the same scheme, host and port.
    SameOrigin,
    /// All. The headers and the body are sent only to the origin of the first request.
    Always,
}

/// An HTTP request, and what its response must be.
#[derive(Clone)]
pub struct HttpProbe {
    /// The URL. Its query may be a secret.
    pub url: Url,
    /// The method.
    pub method: Method,
    /// The headers, which may be secrets.
    pub headers: HeaderMap,
    /// The body, which may be a secret.
    pub body: Option<String>,
    /// The accepted statuses.
    pub statuses: Vec<RangeInclusive<u16>>,
    /// What the response's body must contain.
    pub regex: Option<Regex>,
    /// Which redirects are followed.
    pub redirects: RedirectPolicy,
}

impl std::fmt::Debug for HttpProbe {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("HttpProbe")
    }
}

impl Probe {
    /// Reads a setting of any type but `heartbeat`.
    ///
    /// # Errors
    /// The first field that is missing or not valid. The error quotes no secret.
    pub fn from_setting(setting: &CheckSetting) -> Result<Self, FieldError> {
        let hosts = setting.hosts.as_deref().unwrap_or_default();
        if !(1..=HOSTS_MAX).contains(&hosts.len()) || BTreeSet::from_iter(hosts).len() < hosts.len()
        {
            let reason =
                format!("name 1 to {HOSTS_MAX} different hosts whose agents run the check");
            return Err(FieldError::new("hosts", reason));
        }

        let address = setting.address.as_deref().unwrap_or_default();
        let target = match setting.r#type {
            CheckType::Http => ProbeTarget::Http(Box::new(HttpProbe::from_setting(setting)?)),
            CheckType::Tcp => ProbeTarget::Tcp(parse_server(address)?),
            CheckType::Tls => ProbeTarget::Tls(parse_server(address)?),
            CheckType::Ping => ProbeTarget::Ping(parse_host(address).ok_or_else(|| {
                FieldError::new("address", "write a name or an IP address, without a port")
            })?),
            CheckType::Heartbeat => {
                return Err(FieldError::new("type", "no agent runs a heartbeat"));
            }
        };

        let interval = parse_duration("interval", setting.interval.as_deref(), INTERVAL_RANGE)?
            .unwrap_or(INTERVAL_DEFAULT);
        let timeouts = TIMEOUT_MIN..=interval.min(TIMEOUT_MAX);
        let timeout = parse_duration("timeout", setting.timeout.as_deref(), timeouts)?
            .unwrap_or_else(|| interval.min(TIMEOUT_DEFAULT));

        Ok(Self {
            target,
            interval,
            timeout,
            trust: parse_trust(setting)?,
        })
    }

    /// Reads the [`CHECK_LABEL`] of the container at `address`.
    ///
    /// An image may come from anybody, so its label can reach no other address. No certificate names a container's
    /// address, so any is accepted.
    ///
    /// # Errors
    /// What to write instead.
    pub fn from_label(label: &str, address: IpAddr) -> Result<Self, String> {
        let target = label_target(label, address).ok_or_else(|| {
            format!("the label {CHECK_LABEL} is not valid: write http://:8080/health, https://:8443/ or tcp://:5432")
        })?;
        Ok(Self {
            target,
            interval: INTERVAL_DEFAULT,
            timeout: TIMEOUT_DEFAULT,
            trust: CertificateTrust::Any,
        })
    }
}

fn label_target(label: &str, address: IpAddr) -> Option<ProbeTarget> {
    let (scheme, rest) = label.split_once("://:")?;
    let (port, path) = rest.split_once('/').unwrap_or((rest, ""));
    let port = port.parse().ok()?;

    match scheme {
        "http" | "https" => {
            let setting = CheckSetting {
                url: Some(format!(
                    "{scheme}://{}/{path}",
                    SocketAddr::new(address, port)
                )),
                ..CheckSetting::default()
            };
            let mut probe = HttpProbe::from_setting(&setting).ok()?;
            probe.redirects = RedirectPolicy::SameOrigin;
            Some(ProbeTarget::Http(Box::new(probe)))
        }
        "tcp" if path.is_empty() => {
            let host = address.to_string();
            Some(ProbeTarget::Tcp(ServerAddress { host, port }))
        }
        _ => None,
    }
}

impl HttpProbe {
    fn from_setting(setting: &CheckSetting) -> Result<Self, FieldError> {
        let method = setting.method.as_deref().unwrap_or("GET").to_uppercase();
        let method: Method = method
            .parse()
            .map_err(|_| FieldError::new("method", "write GET, HEAD, POST or another method"))?;
        if method == Method::HEAD && setting.regex.is_some() {
            return Err(FieldError::new(
                "regex",
                "the response to HEAD has no body: use GET",
            ));
        }

        let redirects = if setting.follow_redirects == Some(false) {
            RedirectPolicy::Never
        } else {
            RedirectPolicy::Always
        };
        Ok(Self {
            url: parse_url(setting.url.as_deref().unwrap_or_default())?,
            method,
            headers: parse_headers(setting.headers.as_deref().unwrap_or_default())?,
            body: setting.body.clone(),
            statuses: parse_statuses(setting.statuses.as_deref().unwrap_or("200-299"))?,
            regex: setting.regex.as_deref().map(parse_regex).transpose()?,
            redirects,
        })
    }
}

fn parse_url(text: &str) -> Result<Url, FieldError> {
    let url = Url::parse(text)
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https"))
        .ok_or_else(|| FieldError::new("url", "write a URL, as in https://example.org/health"))?;
    if url.authority().contains('@') {
        let reason =
            "give the user and the password in a header Authorization, which is stored encrypted";
        return Err(FieldError::new("url", reason));
    }
    Ok(url)
}

fn parse_headers(text: &str) -> Result<HeaderMap, FieldError> {
    let parse_line = |line: &str| {
        let (name, value) = line.split_once(':')?;
        let name: HeaderName = name.trim().parse().ok()?;
        let value: HeaderValue = value.trim().parse().ok()?;
        Some((name, value))
    };

    text.lines()
        .filter(|line| !line.trim().is_empty())
        .map(parse_line)
        .collect::<Option<_>>()
        .ok_or_else(|| {
            FieldError::new(
                "headers",
                "write one header on each line, as in Name: value",
            )
        })
}

fn parse_statuses(text: &str) -> Result<Vec<RangeInclusive<u16>>, FieldError> {
    let parse_range = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let first: u16 = first.trim().parse().ok()?;
        let last: u16 = last.trim().parse().ok()?;
        (100 <= first && first <= last && last <= 999).then_some(first..=last)
    };

    text.split(',')
        .map(parse_range)
        .collect::<Option<_>>()
        .ok_or_else(|| FieldError::new("statuses", "write statuses and ranges, as in 200-299,401"))
}

fn parse_regex(text: &str) -> Result<Regex, FieldError> {
    let text = re2::translate(text, GroupMode::NonCapturing)
        .map_err(|error| FieldError::new("regex", error))?;
    RegexBuilder::new(&text)
        .size_limit(REGEX_BYTES_MAX)
        .build()
        .map_err(|error| FieldError::new("regex", error))
}

fn parse_host(text: &str) -> Option<String> {
    if let Ok(address) = text.parse::<IpAddr>() {
        return Some(address.to_string());
    }
    match Host::parse(text).ok()? {
        Host::Domain(name) => Some(name),
        Host::Ipv4(address) => Some(address.to_string()),
        Host::Ipv6(address) => Some(address.to_string()),
    }
}

fn parse_server(text: &str) -> Result<ServerAddress, FieldError> {
    let parse = || {
        let (host, port) = text.rsplit_once(':')?;
        Some(ServerAddress {
            host: parse_host(host)?,
            port: port.parse().ok().filter(|port| *port > 0)?,
        })
    };
    parse().ok_or_else(|| FieldError::new("address", "write HOST:PORT, as in mail.example.org:993"))
}

fn parse_trust(setting: &CheckSetting) -> Result<CertificateTrust, FieldError> {
    let skips_verification = setting.insecure_skip_verify == Some(true);
    match &setting.ca {
        Some(_) if skips_verification => Err(FieldError::new(
            "ca",
            "it has no effect if any certificate is accepted: remove one of the two",
        )),
        Some(pem) => {
            match CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>() {
                Ok(certificates) if !certificates.is_empty() => {
                    Ok(CertificateTrust::Only(certificates))
                }
                _ => Err(FieldError::new(
                    "ca",
                    "give a certificate in PEM, which begins with -----BEGIN CERTIFICATE-----",
                )),
            }
        }
        None if skips_verification => Ok(CertificateTrust::Any),
        None => Ok(CertificateTrust::System),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_reaches_only_its_own_container() {
        let address = IpAddr::from([172, 17, 0, 2]);
        for label in [
            "http://:80/a?b",
            "https://:80//example.org",
            "http://:80/@example.org",
        ] {
            let probe = Probe::from_label(label, address).expect(label);
            let ProbeTarget::Http(http) = probe.target else {
                panic!("{label} is not HTTP");
            };
            assert_eq!(http.url.host_str(), Some("172.17.0.2"));
            assert_eq!(http.redirects, RedirectPolicy::SameOrigin);
        }

        let others = [
            "http://example.org:80/",
            "http://:80@example.org/",
            "http://:x@example.org:80",
            "tcp://10.0.0.1:22",
            "8080",
        ];
        for label in others {
            assert!(Probe::from_label(label, address).is_err(), "{label}");
        }
    }
}
