//! Checks: probes that agents run, and heartbeats that jobs send.

use serde::{Deserialize, Serialize};

/// How a check learns whether something works.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum CheckType {
    /// An agent requests a URL.
    #[default]
    Http,
    /// An agent connects to a port.
    Tcp,
    /// An agent connects to a port, and verifies the certificate.
    Tls,
    /// An agent sends an ICMP echo request.
    Ping,
    /// A job requests a URL of the server.
    Heartbeat,
}

impl CheckType {
    /// Returns the name that settings have.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Tcp => "tcp",
            Self::Tls => "tls",
            Self::Ping => "ping",
            Self::Heartbeat => "heartbeat",
        }
    }
}

/// A stored check. Durations are written as in `30s` or `1h 30m`. In a change, a secret that is omitted is kept, and one
/// that is null is removed.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct CheckSetting {
    /// The default is `http`.
    pub r#type: CheckType,
    /// All but heartbeat: the hosts whose agents run the check. It is down if it fails on all that report.
    pub hosts: Option<Vec<String>>,
    /// All but heartbeat: the time between two probes, from 1s to 1h. The default is 30s.
    pub interval: Option<String>,
    /// All but heartbeat: the time for one probe, at most 1m. The default is 10s, or the interval if that is shorter.
    pub timeout: Option<String>,
    /// TCP and TLS: `HOST:PORT`. Ping: a name or an IP address.
    pub address: Option<String>,
    /// HTTP: the URL, without a password. Only administrators see its query.
    pub url: Option<String>,
    /// HTTP: the method. The default is GET.
    pub method: Option<String>,
    /// HTTP: the request's headers, one `Name: value` on each line. They are a secret.
    pub headers: Option<String>,
    /// HTTP: the request's body. It is a secret.
    pub body: Option<String>,
    /// HTTP: the accepted statuses, as in `200-299,401`. The default is `200-299`.
    pub statuses: Option<String>,
    /// HTTP: a regular expression that must match in the first MiB of the response.
    pub regex: Option<String>,
    /// HTTP: whether up to ten redirects are followed. The default is true.
    pub follow_redirects: Option<bool>,
    /// HTTP and TLS: the certificates to trust instead of the system's, in PEM.
    pub ca: Option<String>,
    /// HTTP and TLS: whether any certificate is accepted. Its expiry is still reported.
    pub insecure_skip_verify: Option<bool>,
    /// Heartbeat: the time between two runs of the job.
    pub period: Option<String>,
    /// Heartbeat: a cron expression of five fields, instead of `period`.
    pub schedule: Option<String>,
    /// Heartbeat: the time zone of `schedule`, as in `Europe/Berlin`. The default is UTC.
    pub zone: Option<String>,
    /// Heartbeat: how long a run may take, or be late. The default is 1h.
    pub grace: Option<String>,
    /// Heartbeat: the secret part of its URL. The server sets it.
    pub token: Option<String>,
    /// Heartbeat: when it was created, in Unix milliseconds. The server sets it.
    pub created_ms: Option<u64>,
}

/// Whether what is checked works.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum CheckState {
    /// It works.
    Up,
    /// It has failed, or a job is late.
    Down,
    /// A job has not reported yet, and is not late.
    Waiting,
    /// The check has no current result.
    #[default]
    Unknown,
}

impl CheckState {
    /// Returns the name that the API has.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Down => "down",
            Self::Waiting => "waiting",
            Self::Unknown => "unknown",
        }
    }
}

/// The current state of a check. Views and alerts both use it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct CheckStatus {
    /// The name of a stored check, or `CONTAINER@HOST` for that of a container's label. While the results of probes cannot
    /// be read, `*@*` replaces the checks of all containers.
    pub name: String,
    /// How it is checked.
    pub r#type: CheckType,
    /// The URL without its query, the address, or the schedule.
    pub target: String,
    /// Whether it works.
    pub state: CheckState,
    /// Why it is down or unknown.
    pub reason: Option<String>,
    /// The time between two probes, in milliseconds, if a host has sent a result.
    pub interval_ms: Option<u64>,
    /// The last result on each host.
    pub results: Vec<ProbeStatus>,
    /// The certificate that expires first.
    pub certificate: Option<CertificateStatus>,
    /// The runs of a job.
    pub heartbeat: Option<HeartbeatStatus>,
}

impl CheckStatus {
    const PLACEHOLDER_NAME: &str = "*@*";

    /// Returns the status that replaces the checks of containers, which are known only from their results.
    #[must_use]
    pub fn placeholder(reason: String) -> Self {
        Self {
            name: Self::PLACEHOLDER_NAME.to_owned(),
            target: "the containers with the label aklight.check".to_owned(),
            reason: Some(reason),
            ..Self::default()
        }
    }

    /// Whether this status is no check, but says that the results of probes cannot be read.
    #[must_use]
    pub fn is_placeholder(&self) -> bool {
        // An agent could report a container of this name, but its status would have a result.
        self.name == Self::PLACEHOLDER_NAME && self.results.is_empty()
    }
}

/// The last result of a check on one host.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct ProbeStatus {
    /// The host whose agent runs the check.
    pub host: String,
    /// Whether the probe has succeeded.
    pub state: CheckState,
    /// Why it is down or unknown.
    pub reason: Option<String>,
    /// The time that the probe has taken, in seconds.
    pub duration_seconds: Option<f64>,
    /// Whether there is no result because the host has recently stopped reporting, which has an alert of its own.
    pub is_host_down: bool,
}

/// The validity of a certificate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct CertificateStatus {
    /// When it expires, in Unix milliseconds.
    pub expires_ms: u64,
    /// The whole days until then, rounded down. Negative once it has expired.
    pub days_left: i64,
    /// Whether less than 14 days and less than a fifth of its lifetime remain.
    pub is_expiring: bool,
}

/// The runs of a job. Times are in Unix milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct HeartbeatStatus {
    /// When the job last reported success or failure.
    pub finished_ms: Option<u64>,
    /// When the current run has started.
    pub running_since_ms: Option<u64>,
    /// When the job counts as late, unless it reports before.
    pub deadline_ms: u64,
    /// The end of the newest text that the job has sent.
    pub output: Option<String>,
    /// The newest failure that the job has reported, or its newest late success, even if it has succeeded since.
    pub last_failure: Option<HeartbeatFailure>,
    /// The path that the job requests, as in `/ping/backup.TOKEN`. Only administrators get it.
    pub ping_path: Option<String>,
}

/// A failed or late run of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HeartbeatFailure {
    /// When the job has reported it, in Unix milliseconds.
    pub at_ms: u64,
    /// The exit code and the end of the text that the job has sent, or when it was due.
    pub reason: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub struct Checks {
    pub checks: Vec<CheckStatus>,
}
