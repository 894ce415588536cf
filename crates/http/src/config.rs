//! The settings of the HTTP server.

use std::path::PathBuf;

pub use aklight_store::history::container_metrics::MetricNamingScheme;

/// The HTTP server's configuration.
#[derive(Debug, Clone, Default)]
pub struct HttpConfig {
    /// Additional host names under which this broker accepts HTTP requests: `--http-hosts`, and the host of
    /// `--public-url`.
    pub hosts: Vec<String>,
    /// How the command line tool is started for this broker (`--cli-command`).
    pub cli_command: String,
    /// The naming scheme for the metrics of containers.
    pub metric_names: MetricNamingScheme,
    /// The external URL of the web UI (`--public-url`).
    pub public_url: Option<String>,
    /// `public_url`, or else the URL that follows from the advertised address.
    pub web_ui_url: String,
    /// Whether only this host can connect to the line protocol.
    pub is_loopback_only: bool,
    /// The directory of the agents that this broker hands out (`--agents-dir`).
    pub agents_dir: PathBuf,
    /// The address that this broker advertises for the line protocol.
    pub line_address: String,
    /// The address that this broker advertises to Kafka clients, if it accepts them.
    pub kafka_address: Option<String>,
    /// The address for MQTT clients, if it accepts them: `--mqtt-advertise`, or `:PORT`.
    pub mqtt_address: Option<String>,
    /// Whether the broker runs with `--insecure`.
    pub is_insecure: bool,
    /// Whether plain text is refused (`--tls required`).
    pub requires_tls: bool,
    /// Whether the user has supplied a certificate (`--tls-cert`).
    pub has_own_certificate: bool,
    /// Whether `/readyz` requires a working consumer even if none is known (`--expect-consumer`).
    pub expects_consumer: bool,
}
