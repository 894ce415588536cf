//! `aklight serve`: runs a broker, a producer and a consumer for one host, in one process tree.
//!
//! It is meant to be started by an init system or a container engine. It ends with exit code 0 on SIGTERM, restarts
//! processes that die or hang, and keeps all its data in one directory. The three processes inherit the environment,
//! and each reads its own variables from it (`AKLIGHT_WEBHOOK_URL` is for the consumer, `AKLIGHT_HOST_ROOT` for the
//! producer). `aklight serve` therefore needs no options for these settings.
//!
//! The broker decides whether it requires a login, creates the secret and prints the login link. If a login is
//! required, the producer and the consumer get their keys in files ([`KeyProvisioner`]), and use TLS.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;

use aklight_app::file_mode;
use aklight_app::logging::LogArgs;
use aklight_app::settings::state_dir;
use aklight_auth::SECRET_FILE;
use aklight_broker::config::{ListenerArgs, SecurityArgs, TlsMode};
use aklight_notify::ChannelArgs;
use clap::{Args, FromArgMatches as _};

use super::key_provisioner::KeyProvisioner;
use super::layout::ClusterLayout;
use super::published::PublishedArgs;
use super::service::ChildService;
use super::supervisor::{Supervisor, SupervisorArgs};
use super::{
    STAGE_BROKERS, STAGE_CONSUMERS, STAGE_PRODUCERS, add_auth_flags, add_log_flags, path_arg,
};

const LINE_PORT: u16 = 7000;
const HTTP_PORT: u16 = 7070;

#[derive(Debug, Args)]
pub struct ServeArgs {
    /// The directory for all data [default: /var/lib/aklight for root, ~/.local/state/aklight for others]
    #[arg(long, env = "AKLIGHT_DIR", default_value_os_t = state_dir(), hide_default_value = true,
          value_name = "DIR")]
    dir: PathBuf,
    /// Where clients, and agents on other hosts, connect [default: port 7000 of --bind-address]
    #[arg(long, env = "AKLIGHT_LISTEN", value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// Where the web UI is served [default: port 7070 of --bind-address]
    #[arg(long, env = "AKLIGHT_LISTEN_HTTP", value_name = "IP:PORT")]
    listen_http: Option<SocketAddr>,
    /// Start no producer, because it runs elsewhere with more privileges. Its key is written to DIR/keys/producer
    #[arg(long, env = "AKLIGHT_WITHOUT_PRODUCER")]
    without_producer: bool,
    #[command(flatten)]
    supervisor: SupervisorArgs,
    #[command(flatten)]
    listeners: ListenerArgs,
    #[command(
        flatten,
        next_help_heading = "Security of the broker, whose --data-dir is DIR/data"
    )]
    security: SecurityArgs,
    #[command(flatten, next_help_heading = "Access from other hosts")]
    published: PublishedArgs,
}

impl ServeArgs {
    fn listen(&self) -> SocketAddr {
        self.listen
            .unwrap_or(SocketAddr::new(self.published.bind_address(), LINE_PORT))
    }

    fn listen_http(&self) -> SocketAddr {
        self.listen_http
            .unwrap_or(SocketAddr::new(self.published.bind_address(), HTTP_PORT))
    }

    /// Returns a `KeyProvisioner`, which writes the clients' key files, if the broker will require a login or TLS.
    /// `listeners` are the addresses at which the broker listens for Kafka and MQTT.
    fn key_provisioner(&self, listeners: &[SocketAddr]) -> Option<KeyProvisioner> {
        let SecurityArgs {
            cluster_secret_file,
            require_auth,
            insecure,
            tls,
            ..
        } = &self.security;
        let is_loopback = |address: SocketAddr| address.ip().to_canonical().is_loopback();
        let is_reachable = ![self.listen(), self.listen_http()]
            .iter()
            .chain(listeners)
            .copied()
            .all(is_loopback);
        let requires_auth = !insecure && (*require_auth || is_reachable);
        if !requires_auth && *tls != TlsMode::Required {
            return None;
        }

        let secret_file = match cluster_secret_file {
            Some(file) => file.clone(),
            None => self.dir.join("data").join(SECRET_FILE),
        };
        Some(KeyProvisioner::new(secret_file, &self.dir))
    }

    /// Returns the broker's flags for Kafka and MQTT.
    fn listener_flags(&self) -> impl Iterator<Item = String> {
        let ListenerArgs {
            listen_kafka,
            kafka_advertise,
            listen_mqtt,
            mqtt_max_keepalive,
            mqtt_max_packet_size,
            mqtt_origins,
        } = &self.listeners;
        let flag =
            |name: &str, value: &Option<String>| Some(format!("--{name}={}", value.as_ref()?));
        let flags = [
            flag("listen-kafka", listen_kafka),
            flag("kafka-advertise", kafka_advertise),
            flag("listen-mqtt", listen_mqtt),
            flag("mqtt-advertise", &self.published.mqtt_advertise),
            Some(format!("--mqtt-max-keepalive={mqtt_max_keepalive}")),
            Some(format!("--mqtt-max-packet-size={mqtt_max_packet_size}")),
            flag("mqtt-origins", mqtt_origins),
        ];
        flags.into_iter().flatten()
    }

    /// Returns the broker's flags for security. If `has_provisioner` is set, [`KeyProvisioner`] supplies the flag for
    /// the secret.
    fn security_flags(&self, has_provisioner: bool) -> impl Iterator<Item = String> {
        let SecurityArgs {
            cluster_secret_file,
            require_auth,
            insecure,
            tls,
            tls_cert,
            tls_key,
            public_url,
            max_logins,
            settings_secret_file: _,
        } = &self.security;

        let file =
            |flag: &str, path: Option<&PathBuf>| Some(format!("--{flag}={}", path_arg(path?)));
        let tls = if *tls == TlsMode::Required {
            "required"
        } else {
            "optional"
        };
        let secret_file = if has_provisioner {
            None
        } else {
            cluster_secret_file.as_ref()
        };
        let flags = [
            file("cluster-secret-file", secret_file),
            require_auth.then(|| "--require-auth".to_owned()),
            insecure.then(|| "--insecure".to_owned()),
            Some(format!("--tls={tls}")),
            file("tls-cert", tls_cert.as_ref()),
            file("tls-key", tls_key.as_ref()),
            public_url.as_ref().map(|url| format!("--public-url={url}")),
            Some(format!("--max-logins={max_logins}")),
        ];
        flags.into_iter().flatten()
    }
}

/// The variable is no error, because the user may have set it for another cluster.
#[expect(
    clippy::disallowed_methods,
    reason = "the variable is no setting of this command"
)]
fn warn_of_peers() {
    if std::env::var_os("AKLIGHT_PEERS").is_some_and(|peers| !peers.is_empty()) {
        anstream::eprintln!(
            "Warning: AKLIGHT_PEERS is ignored, because `aklight serve` runs a single broker. To form a cluster, \
             run `aklight broker` with its data: see docs/operations/cluster.md."
        );
    }
}

/// Runs the three processes until the program is ended.
pub fn run(mut args: ServeArgs, log: &LogArgs) -> anyhow::Result<ExitCode> {
    crate::backup::dirs::check_formats(&args.dir)?;
    warn_of_peers();
    let http_port = args.listen_http().port();
    args.published
        .set_defaults(&mut args.security, &mut args.listeners, http_port);

    let in_dir = |name: &str| path_arg(&args.dir.join(name));
    let layout = ClusterLayout::single_broker(
        local_address(args.listen()),
        local_address(args.listen_http()),
        args.dir.join("data"),
    );
    let layout = ClusterLayout {
        public_url: args.security.public_url.clone(),
        ..layout
    };
    file_mode::set_private_umask();

    let brokers = format!("--brokers={}", layout.client_addresses());
    let broker = vec![
        "broker".to_owned(),
        "--expect-consumer".to_owned(),
        format!("--data-dir={}", in_dir("data")),
        format!("--listen={}", args.listen()),
        format!("--listen-http={}", args.listen_http()),
    ];
    let spool = in_dir("spool");
    let offsets = in_dir("offsets");
    let producer = vec![
        "producer".to_owned(),
        format!("--spool-dir={spool}"),
        brokers.clone(),
    ];
    let mut consumer = vec!["consumer".to_owned(), "--id=consumer1".to_owned()];
    consumer.extend([format!("--offsets-dir={offsets}"), brokers]);

    let mut services = vec![
        ChildService::new("broker", STAGE_BROKERS, broker),
        ChildService::new("producer", STAGE_PRODUCERS, producer),
        ChildService::new("consumer", STAGE_CONSUMERS, consumer),
    ];
    let mut errors = Vec::new();
    let listeners = args.listeners.resolve(&mut errors);
    anyhow::ensure!(errors.is_empty(), "{}", errors.join("\n"));

    let keys = args.key_provisioner(&[listeners.kafka, listeners.mqtt].concat());
    services[0].add_args(args.listener_flags());
    services[0].add_args(args.security_flags(keys.is_some()));
    if args.published.is_bound_to_loopback() {
        services[0].add_args(["--published-on-loopback".to_owned()]);
    }
    if let Some(url) = &args.security.public_url {
        services[2].add_args([format!("--public-url={url}")]);
    }
    services.retain(|service| service.stage != STAGE_PRODUCERS || !args.without_producer);
    add_auth_flags(&mut services, keys.as_ref());
    add_log_flags(&mut services, log);

    let mut supervisor = Supervisor::new(services, layout, keys, &args.dir, &args.supervisor)?;
    supervisor.keeps_consumer =
        has_channel() || aklight_consumer::has_stored_channel(offsets.as_ref(), "consumer1");
    supervisor.reloads_on_hangup = true;
    supervisor.run()
}

/// Whether the environment, which the consumer inherits, sets a notification channel.
fn has_channel() -> bool {
    let command = ChannelArgs::augment_args(clap::Command::new("consumer"));
    command
        .try_get_matches_from(["consumer"])
        .and_then(|matches| ChannelArgs::from_arg_matches(&matches))
        .is_ok_and(|channels| channels.is_any_configured())
}

/// Returns the address that local processes must connect to in order to reach a server that listens on
/// `listen`.
fn local_address(listen: SocketAddr) -> SocketAddr {
    let ip = match listen.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, listen.port())
}
