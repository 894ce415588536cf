//! Starts and stops the parts of the broker in a safe order, using the real disk and the real network.
//!
//! At the start, the broker first opens its ports, so that it detects a port conflict before it does any
//! work. Then it finds its secret, serves HTTP and other brokers, and starts the node, which is the store with its
//! replication. Only then does it accept clients. On SIGTERM, it first stops accepting clients, then sends
//! the pending replies, and then stops the node.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aklight_app::file_mode;
use aklight_app::keep_alive::KeepAlive;
use aklight_app::settings::{EXIT_INTERRUPTED, EXIT_SUCCESS, EXIT_USAGE};
use aklight_auth::Authenticator;
use aklight_common::boxed;
use aklight_common::clock::{SharedClock, SystemClock};
use aklight_http as http;
use aklight_kafka as kafka;
use aklight_kafka::KafkaServer;
use aklight_line as line;
use aklight_line::LineServer;
use aklight_log::{Log, LogOptions, RealDisk, disk_bytes};
use aklight_mqtt as mqtt;
use aklight_mqtt::{MqttConfig, MqttServer};
use aklight_net::client_listener::ClientListener;
use aklight_net::tls::{CertificateError, CertificateReloader, MaybeTlsAcceptor, PeerTls};
use aklight_net::{ClientLimits, host_of, malloc};
use aklight_store::events::EventLog;
use aklight_store::transport::{NoPeers, PeerTransport};
use aklight_store::{
    AdvertisedAddresses, FaultInjector, Node, NodeEnvironment, NodeError, ObjectStorage,
    PeerRpcHandler, SharedPeerRpcHandler, ShutdownReason, Store, StoreConfig, Telemetry, data_dir,
};
use futures_util::FutureExt as _;
use futures_util::future::join;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::net::{TcpListener, TcpSocket};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::auth_mode::{AuthConfigError, AuthMode, web_ui_url};
use crate::config::{BrokerArgs, BrokerConfig};
use crate::object_storage::ObjectStoreClient;
use crate::{peer, runtime};

/// The number of file descriptors reserved for the metadata's files, listeners, connections to other
/// brokers, and the runtime. Clients, HTTP, partitions and log segments are counted separately.
const RESERVED_FDS: u64 = 256;

/// The number of files that a partition keeps open, without its sealed segments.
const PARTITION_FDS: u64 = 3;

/// By default, at most `1 / PARTITION_FDS_DIVISOR` of the limit on open files is reserved for partitions that do not
/// exist yet. Few clusters have thousands, and a low limit must still leave room for clients.
const PARTITION_FDS_DIVISOR: u64 = 3;

/// How long a shutdown waits for the HTTP server to stop, and then for the peer server. The time is short, because
/// containers are killed if they do not stop in time.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The length of the accept queue. It equals the default limit of open connections. So even if all clients reconnect at
/// once after a restart, none has to retry.
const LISTEN_BACKLOG: u32 = 4096;

/// Why a broker does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A port cannot be opened.
    #[error("{flag} {address}: {cause}{hint}")]
    Listen {
        /// The command-line flag that sets the address.
        flag: &'static str,
        /// The address that cannot be opened.
        address: SocketAddr,
        /// The error of the operating system.
        cause: io::Error,
        /// Advice for the user; may be empty.
        hint: &'static str,
    },
    /// The broker has no usable secret.
    #[error(transparent)]
    Auth(#[from] AuthConfigError),
    /// The broker's certificate cannot be used.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    /// The object store is configured wrongly.
    #[error("--object-store cannot be used: {0}")]
    ObjectStore(io::Error),
    /// The limit on open files is too low.
    #[error(
        "--max-replicas needs more than {required} open files, and the system allows {limit}: lower it, or raise `ulimit -Hn`"
    )]
    OpenFiles {
        /// The number of files that the configured replicas need.
        required: u64,
        /// The number of files that the system allows.
        limit: u64,
    },
    /// The node (the store with its replication) does not start.
    #[error(transparent)]
    Node(#[from] NodeError),
}

/// A running broker that accepts clients.
pub struct Broker {
    node: Node,
    events: Arc<EventLog>,
    stopping: CancellationToken,
    client_servers: JoinHandle<()>,
    http_server: JoinHandle<io::Result<()>>,
    peers: Option<PeerServerTask>,
    _background: Vec<AbortOnDropHandle<()>>,
}

impl Broker {
    /// Starts a broker. When this function returns, the broker serves clients. A broker that restarts itself keeps its
    /// telemetry, so `/metrics` and `debug events` still show what happened before.
    ///
    /// # Errors
    /// When the broker cannot start. The error says why, and what to do.
    #[boxed]
    pub async fn start(
        config: BrokerConfig,
        clock: SharedClock,
        telemetry: Telemetry,
    ) -> Result<Self, StartError> {
        // The limit is raised first, because the node opens the files of all partitions.
        let fd_budget = FdBudget::raise_limit(config.replicas_max)?;

        let listeners = Listeners::open(&config)?;
        let addresses = listeners.advertised_addresses(&config);
        let address = bound_address(&listeners.line);
        let http_address = bound_address(&listeners.http);
        let protocols = listeners.protocols;

        let events = telemetry.events.clone();
        let auth_mode = AuthMode::from_config(&config, &addresses.client, clock.clone())?;
        let sources = auth_mode.sources.clone();
        let authenticator = auth_mode.authenticator.clone();
        let reloader = CertificateReloader::new(sources, authenticator.clone(), clock.clone())?;
        let acceptor = reloader.acceptor(config.http.requires_tls);
        let tls = reloader.peers(config.security.insecure);
        let reload_task = AbortOnDropHandle::new(tokio::spawn(reloader.run(events.clone())));
        auth_mode.log_mode(&config, address, &events);

        let ui_url = web_ui_url(&config, http_address, &addresses.http);
        let stopping = CancellationToken::new();
        let object_store = open_object_store(&config, &stopping)?;

        let store = Arc::new(OnceLock::new());
        let http_handler = http::HttpServer::new(
            store.clone(),
            telemetry.clone(),
            http_config(&config, &addresses, &protocols, &ui_url),
            clock.clone(),
            stopping.clone(),
            authenticator.clone(),
        );
        let http_server = start_http_server(listeners.http, &acceptor, &http_handler, &clock);

        let faults = Arc::new(FaultInjector::new(config.allow_faults));
        let handler = Arc::new(PeerRpcHandler::new(config.store.broker, faults));
        let (peers, transport) =
            start_peer_server(listeners.peer, tls, &handler, &stopping, &clock);

        let environment = build_environment(clock.clone(), transport, authenticator, object_store);
        let config = fit_to_disk(config);

        let id = config.store.broker;
        let dir = config.store.data_dir.display().to_string();
        let segments = segments_max(&config.store);
        let listener = Arc::new(listeners.line);
        // Starting the node may take long, because the node reads the logs. Meanwhile, a separate task refuses clients.
        let reject_task =
            AbortOnDropHandle::new(tokio::spawn(line::reject_while_starting(listener.clone())));
        let node = Node::start(config.store, addresses, environment, handler, telemetry).await?;
        drop(reject_task);

        let partitions = node.store().default_partitions();
        let allowed = fd_budget.limit_connections(
            config.limits.connections_max,
            protocols.protocol_count(),
            segments * partitions as u64,
            node.store(),
            &events,
        );
        http_handler.set_messaging_fd_budget(allowed.messaging);
        let limits = ClientLimits {
            connections_max: allowed.per_protocol,
            ..config.limits
        };

        // Setting the `OnceLock` cannot fail, because `store` is set only here.
        let _ = store.set(node.store().clone());
        let self_scrape = config.self_scrape_interval.map(|interval| {
            tokio::spawn(http_handler.store_own_metrics(node.store().clone(), interval))
        });
        node.start_maintenance(RealDisk::shared(), config.client_keys_dir);

        let client_servers =
            start_client_servers(listener, protocols, node.store(), limits, acceptor, &clock);
        let text = format!(
            "broker {id} serves clients on {address} and HTTP on {http_address}, {partitions} partitions in {dir}"
        );
        events.info("start", text);
        auth_mode.log_login_link(&ui_url, clock.wall_ms() / 1000);

        let trim_task = AbortOnDropHandle::new(tokio::spawn(malloc::trim_periodically()));
        let mut background = vec![reload_task, trim_task];
        background.extend(self_scrape.map(AbortOnDropHandle::new));
        Ok(Self {
            node,
            events,
            stopping,
            client_servers,
            http_server,
            peers,
            _background: background,
        })
    }

    /// Shuts the broker down gracefully. No acknowledged record is lost, and pending replies are sent.
    #[boxed]
    pub async fn shutdown(self) {
        let events = self.events;
        events.info("stop", "shutting down: sending pending responses");
        self.node.store().stopping().cancel();
        if let Err(error) = self.client_servers.await {
            tracing::error!(%error, "the server for clients failed");
        }

        self.node.save_disk_error().await;
        self.node.shutdown().await;
        self.stopping.cancel();
        join_server("HTTP", self.http_server).await;
        if let Some(peers) = self.peers {
            join_server("peers", peers).await;
        }
        events.info("stop", "the broker has stopped, and all data is on disk");
    }
}

fn open_object_store(
    config: &BrokerConfig,
    stopping: &CancellationToken,
) -> Result<Option<Arc<ObjectStoreClient>>, StartError> {
    let Some(url) = &config.object_store else {
        return Ok(None);
    };
    let client = ObjectStoreClient::new(url, stopping.clone()).map_err(StartError::ObjectStore)?;
    Ok(Some(Arc::new(client)))
}

/// Completes the settings whose defaults depend on the size of the disk.
fn fit_to_disk(config: BrokerConfig) -> BrokerConfig {
    match disk_bytes(&config.store.data_dir) {
        Ok(bytes) => config.with_disk_size(bytes),
        // If the size of the disk cannot be read, the reason is reported later, when the directory is opened.
        Err(_) => config,
    }
}

fn start_http_server(
    listener: TcpListener,
    acceptor: &MaybeTlsAcceptor,
    handler: &http::HttpServer,
    clock: &SharedClock,
) -> JoinHandle<io::Result<()>> {
    let server = http::serve(listener, acceptor.clone(), handler.clone(), clock.clone());
    tokio::spawn(server.map(Ok))
}

/// Serves the clients of the line protocol, Kafka and MQTT in one task.
fn start_client_servers(
    listener: Arc<TcpListener>,
    protocols: ProtocolListeners,
    store: &Arc<Store>,
    limits: ClientLimits,
    acceptor: MaybeTlsAcceptor,
    clock: &SharedClock,
) -> JoinHandle<()> {
    let handler = LineServer::new(store.clone(), limits, clock.clone());
    let protocols = protocols.serve(store, limits, &acceptor, clock);
    let listener = ClientListener {
        listeners: vec![listener],
        acceptor,
        connections_max: limits.connections_max,
        clock: clock.clone(),
    };
    let line_server = line::serve(listener, handler);
    tokio::spawn(join(line_server, protocols).map(drop))
}

/// The task of the server for other brokers.
type PeerServerTask = JoinHandle<io::Result<()>>;

/// Serves other brokers if there is a listener for them. Returns the server's task and the transport that reaches them.
fn start_peer_server(
    listener: Option<TcpListener>,
    tls: Option<PeerTls>,
    handler: &Arc<PeerRpcHandler>,
    stopping: &CancellationToken,
    clock: &SharedClock,
) -> (Option<PeerServerTask>, Arc<dyn PeerTransport>) {
    let Some(listener) = listener else {
        return (None, Arc::new(NoPeers));
    };
    let rpc_handler = Arc::new(SharedPeerRpcHandler(handler.clone()));
    let server = peer::PeerRpcServer::new(rpc_handler, stopping.clone());
    let task = tokio::spawn(peer::serve(listener, tls.clone(), server, clock.clone()));
    (Some(task), Arc::new(peer::GrpcTransport::with_tls(tls)))
}

/// All ports of a broker.
struct Listeners {
    line: TcpListener,
    http: TcpListener,
    peer: Option<TcpListener>,
    protocols: ProtocolListeners,
}

impl Listeners {
    fn open(config: &BrokerConfig) -> Result<Self, StartError> {
        Ok(Self {
            line: listen("--listen", config.listen)?,
            http: listen("--listen-http", config.listen_http)?,
            peer: match config.listen_peer {
                Some(address) => Some(listen("--listen-peer", address)?),
                None => None,
            },
            protocols: ProtocolListeners::listen(config)?,
        })
    }

    fn advertised_addresses(&self, config: &BrokerConfig) -> AdvertisedAddresses {
        let client = advertised_address(config.advertise.as_deref(), bound_address(&self.line));
        AdvertisedAddresses {
            http: advertised_http_address(&client, bound_address(&self.http)),
            client,
            kafka: self.protocols.advertised.clone(),
        }
    }
}

/// The listeners for the clients of Kafka and MQTT.
struct ProtocolListeners {
    kafka: Vec<TcpListener>,
    /// For each listener in `kafka`, the address that the broker advertises to clients.
    advertised: Vec<String>,
    mqtt: Vec<TcpListener>,
    mqtt_config: MqttConfig,
}

impl ProtocolListeners {
    fn listen(config: &BrokerConfig) -> Result<Self, StartError> {
        let listen_all = |flag, addresses: &[SocketAddr]| {
            addresses
                .iter()
                .map(|address| listen(flag, *address))
                .collect::<Result<Vec<_>, _>>()
        };
        let kafka = listen_all("--listen-kafka", &config.listeners.kafka)?;
        let mut advertised = config.listeners.kafka_advertise.clone();
        if advertised.is_empty() {
            // A listener on loopback advertises its own address, because clients cannot reach it through the host of
            // --advertise.
            let address = |bound: SocketAddr| match config.advertise.as_deref().map(host_of) {
                Some(host) if !bound.ip().is_loopback() => format!("{host}:{}", bound.port()),
                _ => advertised_address(None, bound),
            };
            advertised = kafka.iter().map(bound_address).map(address).collect();
        }

        let mqtt = listen_all("--listen-mqtt", &config.listeners.mqtt)?;
        Ok(Self {
            kafka,
            advertised,
            mqtt,
            mqtt_config: config.listeners.mqtt_server.clone(),
        })
    }

    /// Returns the number of protocols that `--max-connections` applies to: the line protocol, plus Kafka and MQTT if
    /// they are enabled.
    fn protocol_count(&self) -> usize {
        let optional = [&self.kafka, &self.mqtt];
        1 + optional
            .iter()
            .filter(|listeners| !listeners.is_empty())
            .count()
    }

    /// Returns the future that serves Kafka and MQTT clients until the broker stops.
    fn serve(
        self,
        store: &Arc<Store>,
        limits: ClientLimits,
        acceptor: &MaybeTlsAcceptor,
        clock: &SharedClock,
    ) -> impl Future<Output = ()> + use<> {
        let Self {
            kafka,
            advertised,
            mqtt,
            mqtt_config,
        } = self;
        for (bound, address) in kafka.iter().map(bound_address).zip(&advertised) {
            let text = format!("Kafka clients connect to {bound} (advertised as {address})");
            store.events().info("start", text);
        }

        for bound in mqtt.iter().map(bound_address) {
            store
                .events()
                .info("start", format!("MQTT clients connect to {bound}"));
        }

        let listener_for = |listeners: Vec<_>| ClientListener {
            listeners: listeners.into_iter().map(Arc::new).collect(),
            acceptor: acceptor.clone(),
            connections_max: limits.connections_max,
            clock: clock.clone(),
        };
        let kafka = kafka::serve(
            listener_for(kafka),
            KafkaServer::new(store.clone(), limits, advertised),
        );
        let mqtt = mqtt::serve(
            listener_for(mqtt),
            MqttServer::new(store.clone(), limits, mqtt_config),
        );
        join(kafka, mqtt).map(drop)
    }
}

/// Completes the settings of the HTTP server with the addresses of the other protocols.
fn http_config(
    config: &BrokerConfig,
    addresses: &AdvertisedAddresses,
    protocols: &ProtocolListeners,
    web_ui_url: &str,
) -> http::HttpConfig {
    let mqtt_address = match (protocols.mqtt.first(), &config.http.mqtt_address) {
        (None, _) => None,
        (Some(_), Some(configured)) => Some(configured.clone()),
        (Some(listener), None) => Some(format!(":{}", bound_address(listener).port())),
    };
    http::HttpConfig {
        web_ui_url: web_ui_url.to_owned(),
        line_address: addresses.client.clone(),
        kafka_address: protocols.advertised.first().cloned(),
        mqtt_address,
        ..config.http.clone()
    }
}

/// Returns an environment with the real disk and the given clock, network, authenticator and object store.
fn build_environment(
    clock: SharedClock,
    transport: Arc<dyn PeerTransport>,
    authenticator: Arc<Authenticator>,
    object_store: Option<Arc<ObjectStoreClient>>,
) -> NodeEnvironment {
    let log_clock = clock.clone();
    let open_log = Arc::new(move |dir: &Path, options: LogOptions| {
        Log::open(RealDisk::shared(), dir, options, log_clock.clone())
    });
    NodeEnvironment {
        disk: RealDisk::shared(),
        open_log,
        clock,
        transport,
        authenticator,
        object_storage: object_store.map(|client| client as Arc<dyn ObjectStorage>),
    }
}

async fn join_server(name: &str, mut task: JoinHandle<io::Result<()>>) {
    match timeout(DRAIN_TIMEOUT, &mut task).await {
        Ok(Ok(Ok(()))) => {}
        Ok(Ok(Err(error))) => tracing::error!(%error, "the server for {name} failed"),
        Ok(Err(error)) => tracing::error!(%error, "the server for {name} failed"),
        // A task that does not end in time is aborted, so that it does not block the shutdown.
        Err(_) => task.abort(),
    }
}

/// Runs a broker until SIGTERM or SIGINT. This is the whole command `aklight broker`.
///
/// # Errors
/// When the broker cannot start. The error says why.
pub fn run(args: BrokerArgs) -> anyhow::Result<ExitCode> {
    let config = match args.resolve() {
        Ok(config) => config,
        Err(errors) => {
            eprintln!("error: {errors}");
            return Ok(ExitCode::from(EXIT_USAGE));
        }
    };

    data_dir::check_format(&RealDisk, &config.store.data_dir)?;
    file_mode::set_private_umask();
    file_mode::restrict(&config.store.data_dir, data_dir::is_expected_entry);

    runtime::start()?.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let clock = SystemClock::shared();
        let telemetry = Telemetry::new(clock.clone());
        let keep_alive = KeepAlive::from_env(clock.clone())?;
        tokio::spawn(runtime::send_keep_alives(keep_alive));

        loop {
            // The start can take a long time, because the brokers of a new cluster wait for each other.
            // A signal can stop the process during this wait.
            let starting = Broker::start(config.clone(), clock.clone(), telemetry.clone());
            let broker = tokio::select! {
                started = starting => started?,
                _ = terminate.recv() => return Ok(ExitCode::from(EXIT_SUCCESS)),
                _ = interrupt.recv() => return Ok(ExitCode::from(EXIT_INTERRUPTED)),
            };

            let mut shutdown_reason = broker.node.store().shutdown_reason();
            let mut reason = None;
            let code = tokio::select! {
                _ = terminate.recv() => Some(EXIT_SUCCESS),
                _ = interrupt.recv() => Some(EXIT_INTERRUPTED),
                Ok(shutdown_reason) = shutdown_reason.wait_for(Option::is_some) => {
                    reason = *shutdown_reason;
                    None
                }
            };

            // A second signal exits at once. This is safe, because acknowledged records are already written
            // to the log files.
            tokio::select! {
                () = broker.shutdown() => {}
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }

            match (code, reason) {
                (Some(code), _) => return Ok(ExitCode::from(code)),
                (None, Some(ShutdownReason::Removed)) => anyhow::bail!(
                    "broker {} was removed from its cluster and has ended: its --data-dir is no longer needed; to join again, it needs a new number (aklight cluster add)",
                    config.store.broker
                ),
                (None, _) => {}
            }
        }
    })
}

fn listen(flag: &'static str, address: SocketAddr) -> Result<TcpListener, StartError> {
    bind(address).map_err(|cause| {
        let hint = match cause.kind() {
            io::ErrorKind::AddrInUse => {
                ": another program has this port, perhaps a broker that is already running; choose another port with this flag"
            }
            io::ErrorKind::PermissionDenied => ": choose a port from 1024 on",
            _ => "",
        };
        StartError::Listen { flag, address, cause, hint }
    })
}

fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    // A restarted broker must be able to bind its port while old connections are in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}

fn bound_address(listener: &TcpListener) -> SocketAddr {
    listener
        .local_addr()
        .unwrap_or_else(|_| SocketAddr::from(([0, 0, 0, 0], 0)))
}

/// Returns the address advertised to clients. Its host is the value of `--advertise`. Without
/// that flag, the host is the address that the broker listens on. If the broker listens on all addresses,
/// the name of this host is used instead.
fn advertised_address(configured: Option<&str>, bound: SocketAddr) -> String {
    match configured {
        Some(configured) if configured.contains(':') => configured.to_owned(),
        Some(configured) => format!("{configured}:{}", bound.port()),
        None if bound.ip().is_unspecified() => {
            let host = nix::unistd::gethostname()
                .ok()
                .and_then(|name| name.into_string().ok());
            format!(
                "{}:{}",
                host.as_deref().unwrap_or("localhost"),
                bound.port()
            )
        }
        None => bound.to_string(),
    }
}

/// Returns the advertised HTTP address. It has the same host as the address for clients.
fn advertised_http_address(advertised: &str, http: SocketAddr) -> String {
    let host = advertised
        .rsplit_once(':')
        .map_or(advertised, |(host, _)| host);
    format!("{host}:{}", http.port())
}

/// Returns the maximum number of log segments that retention leaves in a partition of the stream `default`. Each
/// keeps a file open. If retention has no byte limit, the result assumes an hour of data at one gigabyte a minute.
fn segments_max(config: &StoreConfig) -> u64 {
    const ASSUMED_BYTES: u64 = 60 << 30;
    let bytes = config.retention.bytes.unwrap_or(ASSUMED_BYTES);
    // The `+ 2` counts the segment that is being written, and the segment that retention is about to delete.
    bytes / config.log.segment_bytes + 2
}

/// Raises the limit of open files as far as the system allows, because streams can be created at any time. Returns the
/// new limit, or `u64::MAX` if it is not known.
fn raise_fd_limit() -> u64 {
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else {
        return u64::MAX;
    };
    match setrlimit(Resource::RLIMIT_NOFILE, hard, hard) {
        Ok(()) => hard,
        Err(_) => soft,
    }
}

/// Divides the limit on open files between partitions and connections.
struct FdBudget {
    limit: u64,
    /// The value of `--max-replicas`.
    replicas_max: Option<u64>,
    /// The number of file descriptors that `replicas_max` needs.
    required: u64,
}

/// The numbers of connections that the limit on open files allows.
struct ConnectionLimits {
    per_protocol: usize,
    /// For messaging over HTTP, which gets what the protocols leave.
    messaging: usize,
}

impl FdBudget {
    /// Raises the limit on open files, and checks that it is enough for `replicas_max`.
    fn raise_limit(replicas_max: Option<u32>) -> Result<Self, StartError> {
        let limit = raise_fd_limit();
        let replicas_max = replicas_max.map(u64::from);
        let required = replicas_max.map_or(0, |replicas| replicas * PARTITION_FDS + RESERVED_FDS);
        if required >= limit {
            return Err(StartError::OpenFiles { required, limit });
        }
        Ok(Self {
            limit,
            replicas_max,
            required,
        })
    }

    /// Reserves file descriptors for the partitions and for `segments` log segments, and leaves the rest to
    /// connections. Each of the `protocols` gets up to `connections`.
    fn limit_connections(
        &self,
        connections: usize,
        protocols: usize,
        segments: u64,
        store: &Store,
        events: &EventLog,
    ) -> ConnectionLimits {
        let reserved = RESERVED_FDS
            + http::CONNECTIONS_MAX as u64
            + segments
            + self.reserve_for_partitions(store, events);
        let per_protocol = self.fit_connections(connections, protocols, reserved, events);
        let needed = (per_protocol * protocols) as u64 + reserved;
        let messaging = self
            .limit
            .saturating_sub(needed)
            .min(http::MESSAGING_MAX as u64);
        ConnectionLimits {
            per_protocol,
            messaging: messaging as usize,
        }
    }

    /// Returns the number of file descriptors that clients must leave to the open partitions and to future ones, and
    /// limits the partitions to that number.
    fn reserve_for_partitions(&self, store: &Store, events: &EventLog) -> u64 {
        let limit = self.limit;
        let partitions_max = u64::from(aklight_store::PARTITIONS_MAX);
        let affordable = self
            .replicas_max
            .unwrap_or(limit / PARTITION_FDS_DIVISOR / PARTITION_FDS);
        let partitions = affordable
            .min(partitions_max)
            .max(store.open_partitions() as u64);
        store.set_partitions_max(partitions as usize);

        if partitions < partitions_max && self.replicas_max.is_none() {
            let text = format!(
                "the system allows {limit} open files, of which this broker reserves enough for {partitions} replicas of partitions: raise `ulimit -Hn` or set --max-replicas before you create more"
            );
            events.info("limits", text);
        }
        partitions * PARTITION_FDS
    }

    /// Returns the number of connections that the limit allows for each of the `protocols`, up to `connections`.
    fn fit_connections(
        &self,
        connections: usize,
        protocols: usize,
        reserved: u64,
        events: &EventLog,
    ) -> usize {
        let limit = self.limit;
        if (connections * protocols) as u64 + reserved <= limit {
            return connections;
        }

        // `reserved` is the number of file descriptors needed for anything but connections. It is only an estimate, so
        // at most half of the limit on open files is reserved for it, unless the configuration requires more.
        let available = limit - reserved.min(limit / 2).max(self.required);
        let allowed = usize::try_from(available)
            .map_or(1, |files| files / protocols)
            .max(1);
        let text = format!(
            "the system allows {limit} open files, so this broker accepts at most {allowed} connections for each protocol instead of {connections}: raise `ulimit -n`"
        );
        events.warn("limits", text);
        allowed
    }
}
