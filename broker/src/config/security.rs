//! The settings that decide who may connect to a broker, and how: the secret, logins and TLS.
//!
//! This module only checks the settings against each other. Their effect at startup depends on which files exist,
//! and is decided in `crate::auth_mode`.

use std::num::NonZeroU32;
use std::path::PathBuf;

use aklight_auth::LOGINS_PER_MINUTE;
use aklight_net::host_of;
use clap::{Args, ValueEnum};

/// Whether clients must use TLS.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum TlsMode {
    /// Clients may use TLS or plain text, on the same port
    #[default]
    Optional,
    /// Plain text is refused, except for /livez and /readyz
    Required,
}

/// The settings of the secret, of logins and of TLS.
#[derive(Debug, Clone, Args)]
pub struct SecurityArgs {
    /// The file with the cluster's secret, the same on all brokers. A single broker creates it when it needs
    /// it [default: cluster.secret in --data-dir]
    #[arg(long, env = "AKLIGHT_CLUSTER_SECRET_FILE", value_name = "FILE")]
    pub cluster_secret_file: Option<PathBuf>,

    /// The file of the secret that encrypts stored settings if there is no cluster secret. The brokers of `aklight up`
    /// share one
    #[arg(long, hide = true, value_name = "FILE")]
    pub settings_secret_file: Option<PathBuf>,

    /// Require authentication even if only this host can connect: for hosts that several users share
    #[arg(long, env = "AKLIGHT_REQUIRE_AUTH", default_value_t = false)]
    pub require_auth: bool,

    /// Turn authentication off even if other hosts can connect: all of them can read and change everything
    #[arg(long, env = "AKLIGHT_INSECURE", default_value_t = false)]
    pub insecure: bool,

    /// Whether clients must use TLS
    #[arg(
        long,
        env = "AKLIGHT_TLS",
        value_enum,
        default_value_t,
        value_name = "MODE"
    )]
    pub tls: TlsMode,

    /// Your own certificate for clients, followed by its chain (PEM); read again when it changes [default: a
    /// certificate of the cluster's own authority]
    #[arg(long, env = "AKLIGHT_TLS_CERT", value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,

    /// The private key of --tls-cert (PEM)
    #[arg(long, env = "AKLIGHT_TLS_KEY", value_name = "FILE")]
    pub tls_key: Option<PathBuf>,

    /// The external URL of the web UI, for login links [default: the host of --advertise and the port of
    /// --listen-http]
    #[arg(long, env = "AKLIGHT_PUBLIC_URL", value_name = "URL")]
    pub public_url: Option<String>,

    /// Maximum password attempts per minute for one user name; the limit for one address is three times as high
    #[arg(long, env = "AKLIGHT_MAX_LOGINS", default_value_t = LOGINS_PER_MINUTE, value_name = "N")]
    pub max_logins: NonZeroU32,
}

impl SecurityArgs {
    /// Returns the errors in these settings.
    pub(super) fn validate(&self) -> Vec<String> {
        let mut errors = Vec::new();
        if self.require_auth && self.insecure {
            let text = "--require-auth and --insecure contradict each other: remove one of them";
            errors.push(text.to_owned());
        }
        if self.tls_cert.is_some() != self.tls_key.is_some() {
            let text = "--tls-cert and --tls-key belong together: give both or neither";
            errors.push(text.to_owned());
        }
        if self.public_url.is_some() && self.public_host().is_none() {
            let text = "--public-url must be http:// or https:// and a host, as in https://mon.example.com:7070";
            errors.push(text.to_owned());
        }
        errors
    }

    /// Returns the host of `--public-url`, or `None` if there is no valid one.
    pub(super) fn public_host(&self) -> Option<&str> {
        let url = self.public_url.as_deref()?;
        let rest = url
            .strip_prefix("https://")
            .or_else(|| url.strip_prefix("http://"))?;
        let is_plain = rest
            .chars()
            .all(|c| c.is_ascii_graphic() && !"#?@".contains(c));
        let host = host_of(rest.split('/').next()?);
        (is_plain && !host.is_empty()).then_some(host)
    }
}
