//! Decides at startup whether authentication is required, finds the cluster secret, and logs the result.
//!
//! | the broker | authentication |
//! |---|---|
//! | has `--insecure` | off, with a warning at every start |
//! | listens on loopback only, on all its ports | off, unless it has `--require-auth` |
//! | is reachable from other hosts | required |
//!
//! Authentication needs a secret. A single broker creates it. A broker with peers refuses to start without it, because
//! a secret of its own would separate the broker from the others. With authentication off, the broker uses a secret for
//! TLS, if it finds one.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use aklight_auth::{
    AuthConfig, Authenticator, ClusterSecrets, SECRET_FILE, SETTINGS_SECRET_FILE, SecretError,
};
use aklight_common::clock::SharedClock;
use aklight_log::RealDisk;
use aklight_net::tls::{CertAndKeyFiles, CertificateSources};
use aklight_net::{host_of, is_local};
use aklight_store::data_dir;
use aklight_store::events::EventLog;

use crate::config::{BrokerConfig, TlsMode, is_loopback};

/// Why a broker has no usable secret.
#[derive(Debug, thiserror::Error)]
pub enum AuthConfigError {
    /// The file of the secret cannot be read or created.
    #[error(transparent)]
    Secret(#[from] SecretError),
    /// The broker is one of several, and the file of the secret does not exist.
    #[error(
        "this broker is one of several and needs the cluster's secret, but {} does not exist. Copy it from a broker that has it, or create it once for all brokers (`aklight secret new`), and name it with --cluster-secret-file{hint}",
        file.display()
    )]
    NoSecret {
        /// The file.
        file: PathBuf,
        /// Advice on how to start without a secret.
        hint: &'static str,
    },
}

/// How a broker authenticates its clients.
pub(crate) struct AuthMode {
    pub(crate) authenticator: Arc<Authenticator>,
    /// The files and names from which the broker's certificates are made.
    pub(crate) sources: CertificateSources,
    is_single_broker: bool,
}

impl AuthMode {
    /// Applies the table in the module comment. `advertised` is the address advertised to clients.
    pub(crate) fn from_config(
        config: &BrokerConfig,
        advertised: &str,
        clock: SharedClock,
    ) -> Result<Self, AuthConfigError> {
        let args = &config.security;
        let dir = &config.store.data_dir;
        let is_reachable = listen_addresses(config).any(|address| !is_loopback(address.ip()));
        let auth_disabled = args.insecure || !(is_reachable || args.require_auth);

        // The data directory is checked too, because --peers may still name only the first broker after a cluster has
        // grown.
        let is_single_broker =
            config.store.peers.len() <= 1 && !data_dir::has_peers(&*RealDisk::shared(), dir);
        let file = args
            .cluster_secret_file
            .clone()
            .unwrap_or_else(|| dir.join(SECRET_FILE));
        let hint = if args.cluster_secret_file.is_some() {
            Some(". Or start without that flag and with --insecure, which turns authentication off")
        } else if !auth_disabled {
            Some(". Or start with --insecure, which turns authentication off")
        } else if args.tls == TlsMode::Required && args.tls_cert.is_none() {
            Some(". Or give --tls-cert and --tls-key, because --tls required needs a certificate")
        } else {
            None
        };

        let secrets = match (hint, is_single_broker) {
            (Some(_), true) => Some(ClusterSecrets::read_or_create(&file)?),
            (Some(hint), false) => {
                let missing = || AuthConfigError::NoSecret {
                    file: file.clone(),
                    hint,
                };
                Some(ClusterSecrets::read(&file)?.ok_or_else(missing)?)
            }
            // A data directory that cannot be read is reported when the store opens it, with better advice.
            (None, _) if !file.exists() => None,
            (None, _) => ClusterSecrets::read(&file)?,
        };

        let sources = CertificateSources {
            secret_file: secrets.is_some().then_some(file),
            user_cert_files: args
                .tls_cert
                .clone()
                .zip(args.tls_key.clone())
                .map(|(chain, key)| CertAndKeyFiles { chain, key }),
            hosts: certificate_hosts(config, advertised),
        };
        let settings_secret_file = match &args.settings_secret_file {
            None if is_single_broker => Some(dir.join(SETTINGS_SECRET_FILE)),
            configured => configured.clone(),
        };
        let auth_config = AuthConfig {
            allows_anonymous: auth_disabled,
            secrets,
            logins_per_minute: args.max_logins,
            settings_secret_file,
        };

        let authenticator = Authenticator::new(auth_config, clock);
        Ok(Self {
            authenticator,
            sources,
            is_single_broker,
        })
    }

    /// Logs which clients may connect. `client` is the address of the port for clients.
    pub(crate) fn log_mode(&self, config: &BrokerConfig, client: SocketAddr, events: &EventLog) {
        if config.security.insecure {
            let text = "this broker runs with --insecure: everybody who can connect to it can read and change everything";
            events.warn("access", text);
        } else if self.authenticator.allows_anonymous() {
            let text = "authentication is off, because only this host can connect (--require-auth requires it)";
            events.info("access", text);
        } else {
            events.info(
                "access",
                "authentication is required: clients need a key or a login",
            );
        }

        let is_loopback_only = listen_addresses(config).all(|address| is_loopback(address.ip()));
        if is_loopback_only
            && let Some(host) = &config.advertise
            && !is_local(host)
        {
            let text = format!(
                "the advertised address is {host}, but only this host can connect to {client}: to allow other hosts, add --listen 0.0.0.0:{}",
                client.port()
            );
            events.warn("network", text);
        }
    }

    /// Logs how to log in to the web UI at `url`, if authentication is required. `now` is in Unix seconds.
    ///
    /// A login link gives all permissions. So it is written only to the process's log, and never to the events, which
    /// clients can read. No link is written if the cluster has a user. A broker that has peers writes none either,
    /// because it may not know the users yet.
    pub(crate) fn log_login_link(&self, url: &str, now: u64) {
        let Some(file) = &self.sources.secret_file else {
            return;
        };
        if self.authenticator.allows_anonymous() {
            return;
        }

        let command = format!(
            "aklight users login-link --cluster-secret-file {} --public-url {url}",
            file.display()
        );
        if self.is_single_broker && self.authenticator.user_count() == 0 {
            tracing::info!("the link below works once, within an hour; `{command}` prints another");
            tracing::info!(
                "to log in, open {}",
                self.authenticator.secrets().login_link(url, now)
            );
        } else {
            tracing::info!("the web UI is at {url}; `{command}` prints a link to log in");
        }
    }
}

fn listen_addresses(config: &BrokerConfig) -> impl Iterator<Item = SocketAddr> {
    let protocols = config
        .listeners
        .kafka
        .iter()
        .chain(&config.listeners.mqtt)
        .copied();
    [config.listen, config.listen_http]
        .into_iter()
        .chain(config.listen_peer)
        .chain(protocols)
}

/// Returns the host names and addresses under which clients may reach this broker.
fn certificate_hosts(config: &BrokerConfig, advertised: &str) -> Vec<String> {
    let mut hosts: Vec<_> = ["localhost", "127.0.0.1", "::1", host_of(advertised)]
        .map(str::to_owned)
        .into();
    for configured in config
        .http
        .hosts
        .iter()
        .chain(&config.listeners.kafka_advertise)
    {
        hosts.push(host_of(configured).to_owned());
    }
    if let Ok(name) = nix::unistd::gethostname()
        && let Ok(name) = name.into_string()
    {
        hosts.push(name);
    }
    for address in listen_addresses(config) {
        if !address.ip().is_unspecified() {
            hosts.push(address.ip().to_string());
        }
    }

    hosts.sort();
    hosts.dedup();
    hosts
}

/// Returns the URL of the web UI, to show to the user. `bound` is the address on which HTTP listens. `advertised` has
/// the same port, with the host name that is advertised to clients.
pub(crate) fn web_ui_url(config: &BrokerConfig, bound: SocketAddr, advertised: &str) -> String {
    let args = &config.security;
    let is_tls = args.tls == TlsMode::Required || args.tls_cert.is_some();
    let scheme = if is_tls { "https" } else { "http" };
    let uses_host_name = bound.ip().is_unspecified() || config.advertise.is_some();
    match &args.public_url {
        Some(url) => url.clone(),
        None if uses_host_name && !is_loopback(bound.ip()) => format!("{scheme}://{advertised}"),
        None => format!("{scheme}://{bound}"),
    }
}
