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

use aklight_auth::Gate;
use aklight_common::clock::{SharedClock, SystemClock};
use aklight_common::private;
use aklight_common::settings::{EXIT_DONE, EXIT_INTERRUPTED, EXIT_USAGE};
use aklight_log::{Log, LogOptions, RealDisk, disk_bytes};
use aklight_store::events::Events;
use aklight_store::transport::{NoPeers, PeerTransport};
use aklight_store::{
    Addresses, Door, Ending, Environment, Faults, Node, NodeError, Opened, Store, StoreConfig,
    Telemetry, data_dir, history,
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

use crate::config::{BrokerArgs, BrokerConfig, Limits, host_of};
use crate::doors::framed::Port;
use crate::doors::kafka::{self, KafkaDoor};
use crate::doors::line::{self, LineDoor};
use crate::doors::mqtt::{self, MqttDoor};
use crate::doors::{http, peer};
use crate::memory;
use crate::opening::{Opening, OpeningError, page_url};
use crate::runtime;
use crate::tls::{Acceptor, CertificateError, Keeper};

/// The number of file descriptors reserved for the logs' small files, listeners, connections to other
/// brokers, and the runtime. Clients, HTTP and log segments are counted separately.
const OTHER_FILES: u64 = 256;

/// How long a shutdown waits for the HTTP server to stop. The shutdown then waits equally long for the server that
/// other brokers connect to. The time is short, because containers are killed if they do not stop in time.
const DRAIN: Duration = Duration::from_secs(5);

/// The maximum number of connections that the kernel queues until the broker accepts them. It equals the
/// default limit of open connections. So even if all clients reconnect at once after a restart, none has to
/// retry.
const BACKLOG: u32 = 4096;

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
    Opening(#[from] OpeningError),
    /// The broker's certificate cannot be used.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    /// The node (the store with its replication) does not start.
    #[error(transparent)]
    Node(#[from] NodeError),
}

/// A running broker that accepts clients.
pub struct Broker {
    node: Node,
    events: Arc<Events>,
    stopping: CancellationToken,
    serving: JoinHandle<()>,
    admin: JoinHandle<io::Result<()>>,
    peers: Option<JoinHandle<io::Result<()>>>,
    _background: [AbortOnDropHandle<()>; 2],
}

impl Broker {
    /// Starts a broker. When this function returns, the broker serves clients. A broker that restarts itself keeps its
    /// telemetry, so `/metrics` and `debug events` still show what happened before.
    ///
    /// # Errors
    /// When the broker cannot start. The error says why, and what to do.
    pub async fn start(
        config: BrokerConfig,
        clock: SharedClock,
        telemetry: Telemetry,
    ) -> Result<Self, StartError> {
        let listener = listen("--listen", config.listen)?;
        let http_listener = listen("--listen-http", config.listen_http)?;
        let peer_listener =
            config.listen_peer.map(|address| listen("--listen-peer", address)).transpose()?;
        let guests = Guests::listen(&config)?;
        let (address, http_address) = (bound(&listener), bound(&http_listener));
        let advertised = advertise(config.advertise.as_deref(), address);
        let addresses = Addresses {
            http: beside(&advertised, http_address),
            client: advertised,
            kafka: guests.advertised.clone(),
        };
        let events = telemetry.events.clone();
        let opening = Opening::decide(&config, &addresses.client, clock.clone())?;
        let keeper = Keeper::new(opening.sources.clone(), opening.gate.clone(), clock.clone())?;
        let acceptor = keeper.acceptor(config.http.requires_tls);
        let tls = keeper.peers(config.security.insecure);
        let keeping = AbortOnDropHandle::new(tokio::spawn(keeper.keep(events.clone())));
        opening.announce(&config, address, &events);
        let page = page_url(&config, http_address, &addresses.http);
        let stopping = CancellationToken::new();
        let store = Arc::new(OnceLock::new());
        let http_door = http::HttpDoor::new(
            store.clone(),
            telemetry.clone(),
            config.http.clone(),
            clock.clone(),
            stopping.clone(),
            opening.gate.clone(),
        );
        let admin = http::serve(http_listener, acceptor.clone(), http_door.clone(), clock.clone());
        let admin = tokio::spawn(admin.map(Ok));
        let faults = Arc::new(Faults::new(config.allow_faults));
        let door = Arc::new(Door::new(config.store.broker, faults));
        let peers = peer_listener.map(|listener| {
            let opened = Arc::new(Opened(door.clone()));
            tokio::spawn(peer::serve(
                listener,
                tls.clone(),
                opened,
                clock.clone(),
                stopping.clone(),
            ))
        });
        let transport: Arc<dyn PeerTransport> = if peers.is_some() {
            Arc::new(peer::GrpcTransport::with(tls))
        } else {
            Arc::new(NoPeers)
        };
        let environment = environment(clock.clone(), transport, opening.gate.clone());
        let config = match disk_bytes(&config.store.data_dir) {
            Ok(bytes) => config.on_disk_of(bytes),
            // If the size of the disk cannot be read, the reason is reported later, when the directory is opened.
            Err(_) => config,
        };
        let BrokerConfig { store: config, limits, client_keys_dir, .. } = config;
        let (id, folder) = (config.broker, config.data_dir.display().to_string());
        let segments = segments_max(&config);
        let listener = Arc::new(listener);
        // Starting the node may take long, because the node reads the logs. Meanwhile, a separate task refuses clients.
        let turning_away = AbortOnDropHandle::new(tokio::spawn(line::turn_away(listener.clone())));
        let node = Node::start(config, addresses, environment, door, telemetry).await?;
        drop(turning_away);
        let partitions = node.store().partitions();
        let others = OTHER_FILES + http::CONNECTIONS_MAX as u64 + segments * partitions as u64;
        let connections_max = allow_files(limits.connections_max, guests.doors(), others, &events);
        http_door.allow_messaging(spare_files((connections_max * guests.doors()) as u64 + others));
        let limits = Limits { connections_max, ..limits };
        // Setting the `OnceLock` cannot fail, because `store` is set only here.
        let _ = store.set(node.store().clone());
        tokio::spawn(history::keep(node.store().clone()));
        node.start_maintenance(RealDisk::shared(), client_keys_dir);
        let door = LineDoor::new(node.store().clone(), limits, clock.clone());
        let guests = guests.serve(node.store(), limits, &acceptor, &clock);
        let lines = line::serve(listener, acceptor, door, limits.connections_max, clock.clone());
        let serving = tokio::spawn(join(lines, guests).map(drop));
        events.info(
            "start",
            format!(
                "broker {id} serves clients on {address} and HTTP on {http_address}, {partitions} partitions in {folder}"
            ),
        );
        opening.invite(&page, clock.wall_ms() / 1000);
        let returning = AbortOnDropHandle::new(tokio::spawn(memory::return_unused()));
        Ok(Self {
            node,
            events,
            stopping,
            serving,
            admin,
            peers,
            _background: [keeping, returning],
        })
    }

    /// Shuts the broker down gracefully. No acknowledged record is lost, and pending replies are sent.
    pub async fn shutdown(self) {
        let events = self.events;
        events.info("stop", "shutting down: sending the answers that are due");
        self.node.store().stopping().cancel();
        if let Err(error) = self.serving.await {
            tracing::error!(%error, "the server for clients failed");
        }
        self.node.save_disk_error().await;
        self.node.shutdown().await;
        self.stopping.cancel();
        end("HTTP", self.admin).await;
        if let Some(peers) = self.peers {
            end("other brokers", peers).await;
        }
        events.info("stop", "the broker has stopped, and all data is on disk");
    }
}

/// The listeners for the clients of Kafka and MQTT.
struct Guests {
    kafka: Vec<TcpListener>,
    /// For each listener in `kafka`, the address that the broker advertises to clients.
    advertised: Vec<String>,
    mqtt: Vec<TcpListener>,
    keep_alive_max: u16,
}

impl Guests {
    fn listen(config: &BrokerConfig) -> Result<Self, StartError> {
        let all = |flag, addresses: &[SocketAddr]| {
            addresses.iter().map(|address| listen(flag, *address)).collect::<Result<Vec<_>, _>>()
        };
        let kafka = all("--kafka-listen", &config.doors.kafka)?;
        let mut advertised = config.doors.kafka_advertise.clone();
        if advertised.is_empty() {
            // A listener on loopback advertises its own address, because clients cannot reach it through the host of
            // --advertise.
            let address = |bound: SocketAddr| match config.advertise.as_deref().map(host_of) {
                Some(host) if !bound.ip().is_loopback() => format!("{host}:{}", bound.port()),
                _ => advertise(None, bound),
            };
            advertised = kafka.iter().map(bound).map(address).collect();
        }
        let mqtt = all("--mqtt-listen", &config.doors.mqtt)?;
        Ok(Self { kafka, advertised, mqtt, keep_alive_max: config.doors.mqtt_keep_alive_max })
    }

    /// Returns the number of protocols that `--max-connections` applies to: the line protocol, plus Kafka and MQTT if
    /// they are enabled.
    fn doors(&self) -> usize {
        1 + usize::from(!self.kafka.is_empty()) + usize::from(!self.mqtt.is_empty())
    }

    /// Returns the future that serves Kafka and MQTT clients until the broker stops.
    fn serve(
        self,
        store: &Arc<Store>,
        limits: Limits,
        acceptor: &Acceptor,
        clock: &SharedClock,
    ) -> impl Future<Output = ()> + use<> {
        let Self { kafka, advertised, mqtt, keep_alive_max } = self;
        for (listener, told) in kafka.iter().zip(&advertised) {
            let text =
                format!("Kafka clients connect to {}, and are told to use {told}", bound(listener));
            store.events().info("start", text);
        }
        for listener in &mqtt {
            store.events().info("start", format!("MQTT clients connect to {}", bound(listener)));
        }
        let port = |listeners| Port {
            listeners,
            acceptor: acceptor.clone(),
            connections_max: limits.connections_max,
            clock: clock.clone(),
        };
        let kafka = kafka::serve(port(kafka), KafkaDoor::new(store.clone(), limits, advertised));
        let mqtt = mqtt::serve(port(mqtt), MqttDoor::new(store.clone(), limits, keep_alive_max));
        join(kafka, mqtt).map(drop)
    }
}

/// Returns an environment with the real disk and the given clock, network and authentication gate.
fn environment(
    clock: SharedClock,
    transport: Arc<dyn PeerTransport>,
    gate: Arc<Gate>,
) -> Environment {
    let open_log = Arc::new({
        let clock = clock.clone();
        move |dir: &Path, options: LogOptions| {
            Log::open(RealDisk::shared(), dir, options, clock.clone())
        }
    });
    Environment { disk: RealDisk::shared(), open_log, clock, transport, gate }
}

async fn end(whom: &str, mut task: JoinHandle<io::Result<()>>) {
    match timeout(DRAIN, &mut task).await {
        Ok(Ok(Ok(()))) => {}
        Ok(Ok(Err(error))) => tracing::error!(%error, "the server for {whom} failed"),
        Ok(Err(error)) => tracing::error!(%error, "the server for {whom} failed"),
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
        Err(mistakes) => {
            eprintln!("error: {mistakes}");
            return Ok(ExitCode::from(EXIT_USAGE));
        }
    };
    private::keep();
    private::close(&config.store.data_dir, data_dir::is_ours);
    runtime::start()?.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let clock = SystemClock::shared();
        let telemetry = Telemetry::new(clock.clone());
        loop {
            // The start can take a long time, because the brokers of a new cluster wait for each other.
            // A signal can end the program during this wait.
            let starting = Broker::start(config.clone(), clock.clone(), telemetry.clone());
            let broker = tokio::select! {
                started = starting => started?,
                _ = terminate.recv() => return Ok(ExitCode::from(EXIT_DONE)),
                _ = interrupt.recv() => return Ok(ExitCode::from(EXIT_INTERRUPTED)),
            };
            let mut ending = broker.node.store().ending();
            let mut why = None;
            let code = tokio::select! {
                _ = terminate.recv() => Some(EXIT_DONE),
                _ = interrupt.recv() => Some(EXIT_INTERRUPTED),
                Ok(ending) = ending.wait_for(Option::is_some) => { why = *ending; None }
            };
            // A second signal ends the program at once. This is safe, because acknowledged records are already written
            // to the log files.
            tokio::select! {
                () = broker.shutdown() => {}
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            match (code, why) {
                (Some(code), _) => return Ok(ExitCode::from(code)),
                (None, Some(Ending::Removed)) => anyhow::bail!(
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
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // With this option, a restarted broker can open its port while the kernel still keeps the old connections.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

fn bound(listener: &TcpListener) -> SocketAddr {
    listener.local_addr().unwrap_or_else(|_| SocketAddr::from(([0, 0, 0, 0], 0)))
}

/// Returns the address that clients are told to connect to. Its host is the value of `--advertise`. Without
/// that flag, the host is the address that the broker listens on. If the broker listens on all addresses,
/// the name of this machine is used instead.
fn advertise(named: Option<&str>, bound: SocketAddr) -> String {
    match named {
        Some(named) if named.contains(':') => named.to_owned(),
        Some(named) => format!("{named}:{}", bound.port()),
        None if bound.ip().is_unspecified() => {
            let host = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
            format!("{}:{}", host.as_deref().unwrap_or("localhost"), bound.port())
        }
        None => bound.to_string(),
    }
}

/// Returns the HTTP address that the broker announces. It has the same host as the address for clients.
fn beside(advertised: &str, http: SocketAddr) -> String {
    let host = advertised.rsplit_once(':').map_or(advertised, |(host, _)| host);
    format!("{host}:{}", http.port())
}

/// Returns the maximum number of log segments that retention leaves in a partition. Each segment keeps a
/// file open. If retention has no byte limit, the result assumes an hour of data at one gigabyte a minute.
fn segments_max(config: &StoreConfig) -> u64 {
    const UNLIMITED: u64 = 60 << 30;
    let bytes = config.retention.bytes.unwrap_or(UNLIMITED);
    // The `+ 2` counts the segment that is being written, and the segment that retention is about to delete.
    bytes / config.log.segment_bytes + 2
}

/// Raises the limit of open files as far as the system allows, for the HTTP clients that send or receive messages.
/// Returns the number of files that these clients can use after `needed` files are set aside.
fn spare_files(needed: u64) -> usize {
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else { return 0 };
    let raised = (needed + http::MESSAGING_MAX as u64).min(hard).max(soft);
    let soft = setrlimit(Resource::RLIMIT_NOFILE, raised, hard).map_or(soft, |()| raised);
    soft.saturating_sub(needed).min(http::MESSAGING_MAX as u64) as usize
}

/// Raises the limit of open files, if necessary, so that every connection can have a file. Returns the number of
/// connections that the system allows for each protocol. `doors` is the number of protocols.
fn allow_files(connections: usize, doors: usize, others: u64, events: &Events) -> usize {
    let wanted = (connections * doors) as u64 + others;
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else { return connections };
    if soft >= wanted {
        return connections;
    }
    let raised = wanted.min(hard);
    let soft = setrlimit(Resource::RLIMIT_NOFILE, raised, hard).map_or(soft, |()| raised);
    if soft >= wanted {
        return connections;
    }
    // `others` is the number of file descriptors needed for anything but connections. It is only an estimate, so at
    // most half of the limit on open files is reserved for it.
    let allowed =
        usize::try_from(soft - others.min(soft / 2)).map_or(1, |files| files / doors).max(1);
    events.warn(
        "limits",
        format!("the system allows {soft} open files, so this broker accepts at most {allowed} connections for each protocol instead of {connections}: raise `ulimit -n`"),
    );
    allowed
}
