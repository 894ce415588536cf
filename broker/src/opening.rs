//! Decides at startup whether a broker is open or closed (clients must log in), finds its secret, and tells the user.
//!
//! | the broker | is |
//! |---|---|
//! | has `--insecure` | open, and says so at every start |
//! | listens on loopback only, on all its ports | open, unless it has `--closed` |
//! | is reachable from other machines | closed |
//!
//! A closed broker needs a secret. A broker that runs alone creates it. A broker with peers refuses to start without
//! it, because a secret of its own would separate the broker from the others. An open broker uses a secret for TLS, if
//! it finds one.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use aklight_auth::{Gate, GateConfig, SECRET_FILE, SecretError, Secrets};
use aklight_common::clock::SharedClock;
use aklight_log::RealDisk;
use aklight_store::data_dir;
use aklight_store::events::Events;

use crate::config::{BrokerConfig, TlsMode, host_of, is_local, is_loopback};
use crate::tls::Sources;

/// Why a broker has no usable secret.
#[derive(Debug, thiserror::Error)]
pub enum OpeningError {
    /// The file of the secret cannot be read or created.
    #[error(transparent)]
    Secret(#[from] SecretError),
    /// The broker is one of several, and the file of the secret does not exist.
    #[error(
        "this broker is one of several and needs the cluster's secret, but {} does not exist. Copy it from a broker that has it, or create it once for all brokers (`aklight secret new`), and name it with --cluster-secret-file{other_way}",
        file.display()
    )]
    NoSecret {
        /// The file.
        file: PathBuf,
        /// The end of the error message, which tells the user how to start without a secret.
        other_way: &'static str,
    },
}

/// How a broker admits its clients.
pub(crate) struct Opening {
    /// The gate, which authenticates the broker's clients.
    pub(crate) gate: Arc<Gate>,
    /// The files and names from which the broker's certificates are made.
    pub(crate) sources: Sources,
    is_alone: bool,
}

impl Opening {
    /// Applies the table in the module comment. `advertised` is the address that clients are told to connect to.
    pub(crate) fn decide(
        config: &BrokerConfig,
        advertised: &str,
        clock: SharedClock,
    ) -> Result<Self, OpeningError> {
        let (args, folder) = (&config.security, &config.store.data_dir);
        let is_reachable = listening(config).any(|address| !is_loopback(address.ip()));
        let is_open = args.insecure || !(is_reachable || args.closed);
        // The data folder is checked too, because --peers may still name only the first broker after a cluster has
        // grown.
        let is_alone =
            config.store.peers.len() <= 1 && !data_dir::has_others(&*RealDisk::shared(), folder);
        let file = args.cluster_secret_file.clone().unwrap_or_else(|| folder.join(SECRET_FILE));
        let other_way = if args.cluster_secret_file.is_some() {
            Some(
                ". Or start without that flag and with --insecure, which lets in everybody who can connect",
            )
        } else if !is_open {
            Some(". Or start with --insecure, which lets in everybody who can connect")
        } else if args.tls == TlsMode::Required && args.tls_cert.is_none() {
            Some(". Or give --tls-cert and --tls-key, because --tls required needs a certificate")
        } else {
            None
        };
        let secrets = match (other_way, is_alone) {
            (Some(_), true) => Some(Secrets::read_or_create(&file)?),
            (Some(other_way), false) => {
                let missing = || OpeningError::NoSecret { file: file.clone(), other_way };
                Some(Secrets::read(&file)?.ok_or_else(missing)?)
            }
            // A data folder that cannot be read is reported when the store opens it, with better advice.
            (None, _) if !file.exists() => None,
            (None, _) => Secrets::read(&file)?,
        };
        let sources = Sources {
            secret_file: secrets.is_some().then_some(file),
            own_files: args.tls_cert.clone().zip(args.tls_key.clone()),
            hosts: hosts(config, advertised),
        };
        let gate = GateConfig { is_open, secrets, logins_a_minute: args.max_logins };
        Ok(Self { gate: Gate::new(gate, clock), sources, is_alone })
    }

    /// Tells the user which clients may connect. `client` is the address of the port for clients.
    pub(crate) fn announce(&self, config: &BrokerConfig, client: SocketAddr, events: &Events) {
        if config.security.insecure {
            events.warn(
                "access",
                "this broker runs with --insecure: everybody who can connect to it can read and change everything",
            );
        } else if self.gate.is_open() {
            events.info(
                "access",
                "this broker is open without a login, because only this machine can connect (--closed asks for one)",
            );
        } else {
            events.info("access", "this broker is closed: clients need a key or a login");
        }
        let is_hidden = listening(config).all(|address| is_loopback(address.ip()));
        if let Some(host) = config.advertise.as_ref().filter(|host| is_hidden && !is_local(host)) {
            let text = format!(
                "clients are told to connect to {host}, but only this machine can connect to {client}: to let others in, add --listen 0.0.0.0:{}",
                client.port()
            );
            events.warn("network", text);
        }
    }

    /// Logs how to log in to a closed broker whose page is at `url`. `now` is in Unix seconds.
    ///
    /// A login link gives all rights. So it is written only to the process's log, and never to the events, which
    /// clients can read. No link is written if the cluster has a user. A broker that has peers writes none either,
    /// because it may not know the users yet.
    pub(crate) fn invite(&self, url: &str, now: u64) {
        let Some(file) = self.sources.secret_file.as_ref().filter(|_| !self.gate.is_open()) else {
            return;
        };
        let command = format!(
            "aklight login-link --cluster-secret-file {} --public-url {url}",
            file.display()
        );
        if self.is_alone && self.gate.users() == 0 {
            tracing::info!("the link below works once, within an hour; `{command}` prints another");
            tracing::info!("to log in, open {}", self.gate.secrets().login_link(url, now));
        } else {
            tracing::info!("the page is at {url}; `{command}` prints a link to log in");
        }
    }
}

fn listening(config: &BrokerConfig) -> impl Iterator<Item = SocketAddr> {
    let doors = config.doors.kafka.iter().chain(&config.doors.mqtt);
    [config.listen, config.listen_http].into_iter().chain(config.listen_peer).chain(doors.copied())
}

/// Returns the host names and addresses under which clients may reach this broker.
fn hosts(config: &BrokerConfig, advertised: &str) -> Vec<String> {
    let machine = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
    let addresses = listening(config).map(|address| address.ip()).filter(|ip| !ip.is_unspecified());
    let named = ["localhost", "127.0.0.1", "::1", host_of(advertised)].into_iter();
    let named = named.chain(
        config.http.hosts.iter().chain(&config.doors.kafka_advertise).map(|host| host_of(host)),
    );
    let named = named.map(str::to_owned);
    let mut hosts: Vec<_> =
        named.chain(machine).chain(addresses.map(|ip| ip.to_string())).collect();
    hosts.sort();
    hosts.dedup();
    hosts
}

/// Returns the URL of the web page, to show to the user. `bound` is the address on which HTTP listens. `announced` has
/// the same port, with the host name that is advertised to clients.
pub(crate) fn page_url(config: &BrokerConfig, bound: SocketAddr, announced: &str) -> String {
    let args = &config.security;
    let is_tls = args.tls == TlsMode::Required || args.tls_cert.is_some();
    let scheme = if is_tls { "https" } else { "http" };
    let is_named = bound.ip().is_unspecified() || config.advertise.is_some();
    match &args.public_url {
        Some(url) => url.clone(),
        None if is_named && !is_loopback(bound.ip()) => format!("{scheme}://{announced}"),
        None => format!("{scheme}://{bound}"),
    }
}
