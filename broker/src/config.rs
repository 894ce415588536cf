//! The broker's settings, both as the user typed them and in validated form. Validation reports all errors
//! at once.

mod listeners;
mod security;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use aklight_app::settings::{parse_size_limit, state_dir};
use aklight_common::BrokerId;
use aklight_common::limits::LINE_BYTES_MAX;
use aklight_common::series::PER_SOURCE_MAX;
use aklight_http::{HttpConfig, MetricNamingScheme};
use aklight_log::{Fsync, LogOptions, Retention};
use aklight_net::ClientLimits;
pub use aklight_net::is_local;
use aklight_protocol::HTTP_PORT_OFFSET;
use aklight_store::transport::Peer;
use aklight_store::{ElectionTimeout, PlacementConfig, SeriesConfig, StoreConfig, TieringConfig};
use bytesize::ByteSize;
use clap::{Args, ValueEnum};
use humantime::parse_duration;

pub use self::listeners::{ListenerArgs, ListenerConfig};
use self::listeners::{parse_address, port_of, split_list};
pub use self::security::{SecurityArgs, TlsMode};
use crate::object_storage::ObjectStoreUrl;

/// The maximum number of partitions of the stream `default`. Every read of a pattern covers all of them.
const PARTITIONS_MAX: u32 = 256;

/// The lowest value of `--max-line`, in bytes. A topic, a key and a payload must fit into a line.
const LINE_BYTES_MIN: usize = 1024;

/// The highest value of `--max-line`, in bytes. A single line may use only a small part of the memory that
/// is available for requests.
const LINE_BYTES_LIMIT: usize = 64 << 20;

/// The highest value of `--max-connections`. It is close to Linux's default upper limit on a process's open files.
const CONNECTIONS_LIMIT: usize = 1_000_000;

/// By default, the broker accepts one active series for each of this many bytes of the host's memory. A series takes
/// under a quarter of that.
const MEMORY_BYTES_PER_SERIES: u64 = 4096;

/// The length of a label's value in Kubernetes, from which racks are often taken.
const RACK_BYTES_MAX: usize = 63;

/// One query may take the host's memory divided by this. Up to four run at a time.
const QUERY_MEMORY_DIVISOR: u64 = 16;

/// The lowest value of `--series-retention`, because whole days are deleted.
const SERIES_RETENTION_MIN: Duration = Duration::from_hours(24);

/// The lowest value of `--consumer-expiry`. A consumer needs some time to reconnect.
const CONSUMER_EXPIRY_MIN: Duration = Duration::from_secs(1);

/// The default of `--local-series-retention`. Queries of the last month then need no object store.
const LOCAL_SERIES_RETENTION_DEFAULT: Duration = Duration::from_hours(30 * 24);

/// Which names `/metrics` uses for container metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum MetricNamesArg {
    /// OpenTelemetry's names: container_cpu_usage, container_memory_usage_bytes, …
    #[default]
    Otel,
    /// cAdvisor's names: container_cpu_usage_seconds_total, …, for dashboards made for it
    Cadvisor,
}

/// When records are synced to disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum FsyncArg {
    /// Before each record is acknowledged.
    Always,
    /// Within --fsync-interval; a power loss may lose acknowledged records.
    Interval,
    /// When the kernel decides; a power loss may lose acknowledged records.
    Never,
}

/// Settings of the broker. A flag takes precedence over its environment variable, and that over --config FILE.
#[derive(Debug, Clone, Args)]
pub struct BrokerArgs {
    /// This broker's id in its cluster, from 1
    #[arg(long, env = "AKLIGHT_NODE_ID", default_value_t = 1, value_name = "N")]
    pub node_id: u64,

    /// Where the log is kept [default: data in /var/lib/aklight for root, in ~/.local/state/aklight for others]
    #[arg(long, env = "AKLIGHT_DATA_DIR", default_value_os_t = state_dir().join("data"),
          hide_default_value = true, value_name = "DIR")]
    pub data_dir: PathBuf,

    /// Where clients connect (line protocol); port 0 lets the system choose one. With 0.0.0.0:7000, other
    /// hosts can connect, and all clients need a key or a login
    #[arg(
        long,
        env = "AKLIGHT_LISTEN",
        default_value = "127.0.0.1:7000",
        value_name = "ADDR"
    )]
    pub listen: String,

    /// Where HTTP is served: the web UI, /metrics, /livez, /readyz and all else [default: the host of --listen, and
    /// its port + 70]
    #[arg(long, env = "AKLIGHT_LISTEN_HTTP", value_name = "ADDR")]
    pub listen_http: Option<String>,

    /// Additional host names that browsers may use for this broker, as in mon.example.com; IP addresses, names without
    /// a dot and private names (.local, .lan, .internal) are always allowed
    #[arg(long, env = "AKLIGHT_HTTP_HOSTS", value_name = "NAME,…")]
    pub http_hosts: Option<String>,

    /// How the command line tool is started for this broker, in the examples of the web UI
    #[arg(
        long,
        env = "AKLIGHT_CLI_COMMAND",
        default_value = "aklight",
        value_name = "COMMAND"
    )]
    pub cli_command: String,

    /// The directory of the agents that Add host installs [default: ../lib/aklight/agents, seen from this program]
    #[arg(long, env = "AKLIGHT_AGENTS_DIR", value_name = "DIR")]
    pub agents_dir: Option<PathBuf>,

    /// The broker runs in a container whose ports only its host can reach. `aklight serve` sets this
    #[arg(long, hide = true)]
    pub published_on_loopback: bool,

    /// Which names /metrics uses for container metrics
    #[arg(
        long,
        env = "AKLIGHT_METRIC_NAMES",
        value_enum,
        default_value_t,
        value_name = "NAMES"
    )]
    pub metric_names: MetricNamesArg,

    /// Whether the records of hosts and containers get the stream `containers`, which spreads over the brokers.
    /// Otherwise they go to the partitions of `default`. Once the stream exists, it stays
    #[arg(long, env = "AKLIGHT_CONTAINER_STREAM", default_value_t = true, action = clap::ArgAction::Set, value_name = "BOOL")]
    pub container_stream: bool,

    /// How long the samples of metrics are kept. 0 removes this limit
    #[arg(long, env = "AKLIGHT_SERIES_RETENTION", default_value = "400d", value_name = "DURATION", value_parser = parse_duration)]
    pub series_retention: Duration,

    /// Maximum size on disk of the samples of metrics, at which the oldest day is deleted; they take at most three
    /// fifths of the disk. 0 leaves only that limit
    #[arg(long, env = "AKLIGHT_SERIES_RETENTION_SIZE", default_value = "16GiB", value_name = "SIZE", value_parser = parse_size_limit)]
    pub series_retention_size: ByteSize,

    /// How often the broker stores its own metrics, such as the depth of queues and the lag of consumers. 0 turns this
    /// off
    #[arg(long, env = "AKLIGHT_SELF_SCRAPE_INTERVAL", default_value = "15s", value_name = "DURATION", value_parser = parse_duration)]
    pub self_scrape_interval: Duration,

    /// Maximum number of series that have had a sample within an hour. One account can take two thirds of what the
    /// others leave [default: 2000000, or fewer with under 8 GiB of memory]
    #[arg(long, env = "AKLIGHT_MAX_SERIES", value_name = "N")]
    pub max_series: Option<usize>,

    /// The same for one source, such as the series with the same job and instance
    #[arg(long, env = "AKLIGHT_MAX_SOURCE_SERIES", default_value_t = PER_SOURCE_MAX, value_name = "N")]
    pub max_source_series: usize,

    /// The host or host:port advertised to clients [default: the host of --listen, or this host's name]
    #[arg(long, env = "AKLIGHT_ADVERTISE", value_name = "HOST")]
    pub advertise: Option<String>,

    /// All brokers of the cluster, this one included: 1@host:7090,2@host:7090,… [default: a single broker]
    #[arg(long, env = "AKLIGHT_PEERS", value_name = "ID@ADDR,…")]
    pub peers: Option<String>,

    /// Where other brokers connect [default: the host of --listen, and this broker's port in --peers]
    #[arg(long, env = "AKLIGHT_LISTEN_PEER", value_name = "ADDR")]
    pub listen_peer: Option<String>,

    /// This broker's failure domain, such as a rack or an availability zone. The replicas of a partition are spread
    /// over as many as possible
    #[arg(long, env = "AKLIGHT_RACK", value_name = "NAME")]
    pub rack: Option<String>,

    /// Raft's election timeout, from 250ms to 1250ms. A failed leader is replaced after about three times as long.
    /// Raise it if leaders change on slow or overloaded hosts
    #[arg(long, env = "AKLIGHT_ELECTION_TIMEOUT", default_value = "250ms", value_name = "DURATION", value_parser = parse_election_timeout)]
    pub election_timeout: ElectionTimeout,

    /// How long a broker must be unreachable before its replicas are rebuilt on other brokers
    #[arg(long, env = "AKLIGHT_REPLICA_REBUILD_DELAY", default_value = "10m", value_name = "DURATION", value_parser = parse_duration)]
    pub replica_rebuild_delay: Duration,

    /// How much existing data this broker receives in a second for replicas that are moved or rebuilt; at least 2MiB
    #[arg(
        long,
        env = "AKLIGHT_REBALANCE_RATE",
        default_value = "64MiB",
        value_name = "SIZE"
    )]
    pub rebalance_rate: ByteSize,

    /// Where old records and samples are moved: s3://BUCKET/PREFIX, which is configured by the AWS_* environment
    /// variables, or a directory that all brokers share [default: they stay on the local disk]
    #[arg(long, env = "AKLIGHT_OBJECT_STORE", value_name = "URL")]
    pub object_store: Option<String>,

    /// With --object-store: how much each partition keeps on the local disk [default: 1GiB]
    #[arg(long, env = "AKLIGHT_LOCAL_RETENTION_SIZE", value_name = "SIZE")]
    pub local_retention_size: Option<ByteSize>,

    /// With --object-store: how long the samples of metrics stay on the local disk after the end of their day [default:
    /// 30d]
    #[arg(long, env = "AKLIGHT_LOCAL_SERIES_RETENTION", value_name = "DURATION", value_parser = parse_duration)]
    pub local_series_retention: Option<Duration>,

    /// With --object-store: the memory for data that was read from it [default: 128MiB]
    #[arg(long, env = "AKLIGHT_OBJECT_STORE_CACHE_SIZE", value_name = "SIZE")]
    pub object_store_cache_size: Option<ByteSize>,

    /// Allow `aklight debug fault` to inject faults into this broker: for demonstrations and tests
    #[arg(long, env = "AKLIGHT_ALLOW_FAULTS", default_value_t = false)]
    pub allow_faults: bool,

    /// Number of partitions of the stream default in a new cluster; an existing cluster keeps its number [default: 2]
    #[arg(long, env = "AKLIGHT_PARTITIONS", value_name = "N")]
    pub partitions: Option<u32>,

    /// When records are synced to disk
    #[arg(long, env = "AKLIGHT_FSYNC", value_enum, default_value = "always")]
    pub fsync: FsyncArg,

    /// With --fsync interval: how long after a sync the next one begins
    #[arg(long, env = "AKLIGHT_FSYNC_INTERVAL", default_value = "1s",
          value_name = "DURATION", value_parser = parse_duration)]
    pub fsync_interval: Duration,

    /// Size at which a segment of the log is closed and the next one begins
    #[arg(
        long,
        env = "AKLIGHT_SEGMENT_SIZE",
        default_value = "64MiB",
        value_name = "SIZE"
    )]
    pub segment_size: ByteSize,

    /// How sealed segments are stored: compressed, if that saves at least a fifth, or as they were written
    #[arg(long, env = "AKLIGHT_COMPRESSION", value_enum, default_value_t)]
    pub compression: Compression,

    /// Maximum size on disk of each partition of the stream default, and of streams that set no retention; all streams
    /// together take at most four fifths of the disk. 0 removes both limits: records may fill the disk
    #[arg(long, env = "AKLIGHT_RETENTION_SIZE", default_value = "4GiB",
          value_name = "SIZE", value_parser = parse_size_limit)]
    pub retention_size: ByteSize,

    /// How long records are kept in the stream default, and in streams that set no time of their own. A quiet partition
    /// keeps them up to a tenth longer. 0 removes this limit
    #[arg(long, env = "AKLIGHT_RETENTION", default_value = "7d",
          value_name = "DURATION", value_parser = parse_duration)]
    pub retention: Duration,

    /// How long a persistent consumer may be without a connection, such as 12h or 30d. Its positions are then deleted
    /// after a grace period of up to two days. 0 keeps them for ever
    #[arg(
        long,
        env = "AKLIGHT_CONSUMER_EXPIRY",
        default_value = "30d",
        value_name = "DURATION"
    )]
    pub consumer_expiry: String,

    /// Maximum length of a line that a client sends
    #[arg(long, env = "AKLIGHT_MAX_LINE", default_value_t = ByteSize(LINE_BYTES_MAX as u64), value_name = "SIZE")]
    pub max_line: ByteSize,

    /// Maximum number of connections, for each of the line protocol, Kafka and MQTT; further connections are refused
    /// with a retryable error
    #[arg(
        long,
        env = "AKLIGHT_MAX_CONNECTIONS",
        default_value_t = 4096,
        value_name = "N"
    )]
    pub max_connections: usize,

    /// Maximum number of replicas of partitions on a broker. Clients cannot use the three open files of each [default:
    /// as many as take a third of `ulimit -Hn`]
    #[arg(long, env = "AKLIGHT_MAX_REPLICAS", value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub max_replicas: Option<u32>,

    /// Maximum memory for records that are not written to disk yet, for all connections together
    #[arg(
        long,
        env = "AKLIGHT_MAX_INFLIGHT",
        default_value = "256MiB",
        value_name = "SIZE"
    )]
    pub max_inflight: ByteSize,

    /// Time without progress after which a client that does not read is disconnected
    #[arg(long, env = "AKLIGHT_SLOW_CLIENT_TIMEOUT", default_value = "30s",
          value_name = "DURATION", value_parser = parse_duration)]
    pub slow_client_timeout: Duration,

    /// Fail /readyz while no consumer works, even if there has never been one
    #[arg(long, env = "AKLIGHT_EXPECT_CONSUMER", default_value_t = false)]
    pub expect_consumer: bool,

    /// The directory of `aklight secret client-keys`; the broker updates the key files there when the built-in key
    /// producer or consumer is renewed
    #[arg(long, env = "AKLIGHT_CLIENT_KEYS_DIR", value_name = "DIR")]
    pub client_keys_dir: Option<PathBuf>,

    /// The address that Connect in the web UI shows for MQTT, if clients use another port than that of --listen-mqtt
    #[arg(long, env = "AKLIGHT_MQTT_ADVERTISE", value_name = "[HOST]:PORT")]
    pub mqtt_advertise: Option<String>,

    /// Kafka and MQTT.
    #[command(flatten)]
    pub listeners: ListenerArgs,

    /// The secret, logins and TLS.
    #[command(flatten)]
    pub security: SecurityArgs,
}

/// The validated settings of a broker.
#[derive(Debug, Clone)]
pub struct BrokerConfig {
    pub(crate) store: StoreConfig,
    /// The address for the line protocol.
    pub(crate) listen: SocketAddr,
    /// If the port is 0, the system chooses one.
    pub(crate) listen_http: SocketAddr,
    pub(crate) http: HttpConfig,
    /// The address that other brokers connect to. `None` without `--peers`.
    pub(crate) listen_peer: Option<SocketAddr>,
    pub(crate) allow_faults: bool,
    pub(crate) replicas_max: Option<u32>,
    pub(crate) object_store: Option<ObjectStoreUrl>,
    /// The `host` or `host:port` advertised to clients.
    pub(crate) advertise: Option<String>,
    pub(crate) listeners: ListenerConfig,
    /// The directory with the key files of AKLight's own producer and consumer.
    pub(crate) client_keys_dir: Option<PathBuf>,
    /// How often the broker stores its own metrics, if it does.
    pub(crate) self_scrape_interval: Option<Duration>,
    pub(crate) limits: ClientLimits,
    pub(crate) security: SecurityArgs,
}

/// How sealed segments are stored. Compressed segments can be read with either setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum Compression {
    /// Compressed with lz4
    #[default]
    Lz4,
    /// As they were written
    None,
}

/// All errors in the settings.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.join("\n"))]
pub struct ConfigErrors(pub Vec<String>);

impl BrokerArgs {
    /// Checks the settings.
    ///
    /// # Errors
    /// When a setting is invalid. The error lists all such settings, each with advice on how to correct it.
    pub fn resolve(&self) -> Result<BrokerConfig, ConfigErrors> {
        let mut errors = self.validate();

        let listen = parse_address("--listen", &self.listen, &mut errors);
        let listen_http = match (&self.listen_http, listen) {
            (Some(http), _) => parse_address("--listen-http", http, &mut errors),
            (None, listen) => listen.and_then(|listen| default_http_address(listen, &mut errors)),
        };
        let peers = self.resolve_peers(&mut errors);
        let listen_peer = self.resolve_listen_peer(listen, &peers, &mut errors);
        let listeners = self.listeners.resolve(&mut errors);
        let object_store = self.resolve_object_store(&mut errors);

        match (listen, listen_http) {
            (Some(listen), Some(listen_http)) if errors.is_empty() => Ok(BrokerConfig {
                listen_peer,
                listeners,
                object_store,
                ..self.build_config(listen, listen_http, peers)
            }),
            _ => Err(ConfigErrors(errors)),
        }
    }

    /// Returns the errors in the settings that need no further parsing.
    fn validate(&self) -> Vec<String> {
        let mut errors = self.security.validate();
        let mut check = |is_valid: bool, text: &str| {
            if !is_valid {
                errors.push(text.to_owned());
            }
        };

        check(self.node_id > 0, "--node-id must be at least 1");
        check(
            self.partitions
                .is_none_or(|partitions| (1..=PARTITIONS_MAX).contains(&partitions)),
            "--partitions must be a number from 1 to 256",
        );
        check(
            (LINE_BYTES_MIN..=LINE_BYTES_LIMIT).contains(&to_usize(self.max_line)),
            "--max-line must be a size from 1KiB to 64MiB",
        );
        check(
            (1..=CONNECTIONS_LIMIT).contains(&self.max_connections),
            "--max-connections must be a number from 1 to 1000000",
        );
        check(
            self.max_inflight.0 >= self.max_line.0.saturating_mul(4),
            "--max-inflight must be at least four times --max-line",
        );
        check(
            self.segment_size.0 >= SEGMENT_BYTES_MIN,
            "--segment-size must be at least 1MiB",
        );
        check(
            self.slow_client_timeout.as_secs() > 0,
            "--slow-client-timeout must be at least 1s",
        );
        check(
            self.rebalance_rate >= ByteSize::mib(2),
            "--rebalance-rate must be at least 2MiB",
        );
        check(
            self.replica_rebuild_delay.as_secs() >= 5,
            "--replica-rebuild-delay must be at least 5s",
        );
        let is_valid_rack = |rack: &str| {
            rack.len() <= RACK_BYTES_MAX && rack.bytes().all(|byte| byte.is_ascii_graphic())
        };
        check(
            self.rack.as_deref().is_none_or(is_valid_rack),
            "--rack must have at most 63 ASCII characters, without spaces",
        );

        let has_tiering_settings = self.local_retention_size.is_some()
            || self.object_store_cache_size.is_some()
            || self.local_series_retention.is_some();
        check(
            self.object_store_url().is_some() || !has_tiering_settings,
            "--local-retention-size, --local-series-retention and --object-store-cache-size need --object-store: without one, use --retention-size and --series-retention to limit the disk space",
        );
        check(
            self.local_retention_size
                .is_none_or(|size| size >= ByteSize::mib(1)),
            "--local-retention-size must be at least 1MiB",
        );
        check(
            self.object_store_cache_size
                .is_none_or(|size| size >= ByteSize::mib(16)),
            "--object-store-cache-size must be at least 16MiB",
        );

        check(
            self.fsync_interval.as_millis() > 0,
            "--fsync-interval must be at least 1ms",
        );
        check(
            self.retention.is_zero() || self.retention.as_secs() > 0,
            "--retention must be at least 1s, or 0 for no limit",
        );
        check(
            self.series_retention.is_zero() || self.series_retention >= SERIES_RETENTION_MIN,
            "--series-retention must be at least 1d, because whole days are deleted, or 0 for no limit",
        );
        check(
            self.self_scrape_interval.is_zero()
                || (1..=300).contains(&self.self_scrape_interval.as_secs()),
            "--self-scrape-interval must be from 1s to 5m, or 0 to store no metrics of the broker",
        );
        check(
            self.expiry()
                .is_some_and(|time| time.is_zero() || time >= CONSUMER_EXPIRY_MIN),
            "--consumer-expiry must be a time of at least 1s, such as 12h or 30d, or 0 for no expiry",
        );
        errors
    }

    fn resolve_peers(&self, errors: &mut Vec<String>) -> Vec<Peer> {
        let Some(text) = &self.peers else {
            return Vec::new();
        };
        match parse_peers(text, BrokerId(self.node_id)) {
            Ok(peers) => peers,
            Err(error) => {
                errors.push(error);
                Vec::new()
            }
        }
    }

    fn resolve_listen_peer(
        &self,
        listen: Option<SocketAddr>,
        peers: &[Peer],
        errors: &mut Vec<String>,
    ) -> Option<SocketAddr> {
        // Without `--peers`, the broker opens no peer port.
        if peers.is_empty() {
            return None;
        }
        if let Some(text) = &self.listen_peer {
            return parse_address("--listen-peer", text, errors);
        }

        let own = peers.iter().find(|peer| peer.id.0 == self.node_id)?;
        let derived = SocketAddr::new(listen?.ip(), port_of(&own.address)?);
        if let Some(error) = unreachable_peer_error(derived, peers) {
            errors.push(error);
        }
        Some(derived)
    }

    fn resolve_object_store(&self, errors: &mut Vec<String>) -> Option<ObjectStoreUrl> {
        match self.object_store_url()?.parse() {
            Ok(url) => Some(url),
            Err(error) => {
                errors.push(format!("--object-store is invalid: {error}"));
                None
            }
        }
    }

    /// Returns the value of `--object-store`, unless it is empty.
    fn object_store_url(&self) -> Option<&str> {
        self.object_store.as_deref().filter(|url| !url.is_empty())
    }

    /// Returns the value of `--consumer-expiry`, or `None` if it is not a valid duration.
    fn expiry(&self) -> Option<Duration> {
        parse_duration(&self.consumer_expiry).ok()
    }

    fn hosts(&self) -> Vec<String> {
        let names = split_list(self.http_hosts.as_deref());
        names
            .chain(self.security.public_host())
            .map(str::to_owned)
            .collect()
    }

    fn series_config(&self) -> SeriesConfig {
        let memory_bytes = memory_bytes().unwrap_or(u64::MAX);
        let share = |divisor| to_usize(ByteSize(memory_bytes / divisor));
        let defaults = SeriesConfig::default();
        SeriesConfig {
            retention: Some(self.series_retention).filter(|retention| !retention.is_zero()),
            bytes_max: Some(self.series_retention_size.0).filter(|bytes| *bytes > 0),
            series_max: self
                .max_series
                .unwrap_or(defaults.series_max.min(share(MEMORY_BYTES_PER_SERIES))),
            source_series_max: self.max_source_series,
            query_bytes_max: defaults.query_bytes_max.min(share(QUERY_MEMORY_DIVISOR)),
        }
    }

    fn build_config(
        &self,
        listen: SocketAddr,
        listen_http: SocketAddr,
        peers: Vec<Peer>,
    ) -> BrokerConfig {
        let fsync = match self.fsync {
            FsyncArg::Always => Fsync::Always,
            FsyncArg::Interval => Fsync::Interval(self.fsync_interval),
            FsyncArg::Never => Fsync::Never,
        };
        let store = StoreConfig {
            broker: BrokerId(self.node_id),
            data_dir: self.data_dir.clone(),
            peers,
            partitions: self.partitions,
            log: LogOptions {
                segment_bytes: self.segment_size.0,
                fsync,
                ..LogOptions::default()
            },
            compression_enabled: self.compression == Compression::Lz4,
            consumer_expiry: self.expiry().filter(|time| !time.is_zero()),
            disk_bytes: None,
            retention: Retention {
                bytes: Some(self.retention_size.0).filter(|bytes| *bytes > 0),
                age_us: (!self.retention.is_zero())
                    .then(|| self.retention.as_micros().try_into().unwrap_or(u64::MAX)),
            },
            election_timeout: self.election_timeout,
            inflight_bytes_max: to_usize(self.max_inflight),
            has_container_stream: self.container_stream,
            has_logs_stream: true,
            series: self.series_config(),
            placement: PlacementConfig {
                rack: self.rack.clone().unwrap_or_default(),
                rebuild_delay: self.replica_rebuild_delay,
                transfer_bytes_per_second: self.rebalance_rate.0,
            },
            tiering: TieringConfig {
                local_bytes: self.local_retention_size.unwrap_or(ByteSize::gib(1)).0,
                local_series_retention: self
                    .local_series_retention
                    .unwrap_or(LOCAL_SERIES_RETENTION_DEFAULT),
                cache_bytes: self.object_store_cache_size.unwrap_or(ByteSize::mib(128)).0,
            },
        };

        BrokerConfig {
            store,
            listen,
            listen_http,
            http: HttpConfig {
                hosts: self.hosts(),
                cli_command: self.cli_command.clone(),
                metric_names: match self.metric_names {
                    MetricNamesArg::Otel => MetricNamingScheme::Otel,
                    MetricNamesArg::Cadvisor => MetricNamingScheme::Cadvisor,
                },
                public_url: self.security.public_url.clone(),
                is_loopback_only: self.published_on_loopback || is_loopback(listen.ip()),
                agents_dir: self.agents_dir.clone().unwrap_or_else(default_agents_dir),
                is_insecure: self.security.insecure,
                requires_tls: self.security.tls == TlsMode::Required,
                has_own_certificate: self.security.tls_cert.is_some(),
                expects_consumer: self.expect_consumer,
                mqtt_address: self
                    .mqtt_advertise
                    .clone()
                    .filter(|address| !address.is_empty()),
                ..HttpConfig::default()
            },
            client_keys_dir: self.client_keys_dir.clone(),
            self_scrape_interval: Some(self.self_scrape_interval)
                .filter(|interval| !interval.is_zero()),
            security: self.security.clone(),
            listen_peer: None,
            object_store: None,
            listeners: ListenerConfig::default(),
            allow_faults: self.allow_faults,
            replicas_max: self.max_replicas,
            advertise: self.advertise.clone(),
            limits: ClientLimits {
                line_bytes_max: to_usize(self.max_line),
                connections_max: self.max_connections,
                stall_timeout: self.slow_client_timeout,
            },
        }
    }
}

/// Returns the memory of the host, or the limit of the process's control group if that is lower.
fn memory_bytes() -> Option<u64> {
    let mut system = sysinfo::System::new().ok()?;
    system.refresh_memory();
    let cgroup_bytes = system
        .cgroup_limits()
        .map_or(0, |limits| limits.total_memory);
    [cgroup_bytes, system.total_memory()]
        .into_iter()
        .filter(|bytes| *bytes > 0)
        .min()
}

fn to_usize(size: ByteSize) -> usize {
    size.0.try_into().unwrap_or(usize::MAX)
}

/// The minimum number of log segments that must fit on the disk. Only sealed segments can be compressed and deleted,
/// so the open segment must be small compared with the disk.
const MIN_SEGMENTS_PER_DISK: u64 = 16;

/// The minimum size of a log segment in bytes.
const SEGMENT_BYTES_MIN: u64 = 1 << 20;

impl BrokerConfig {
    /// Adapts the segment size and the retention limit to the size of the disk.
    pub(crate) fn with_disk_size(mut self, disk_bytes: u64) -> Self {
        let segment_bytes_max = (disk_bytes / MIN_SEGMENTS_PER_DISK).max(SEGMENT_BYTES_MIN);
        let StoreConfig { log, retention, .. } = &mut self.store;
        log.segment_bytes = log.segment_bytes.min(segment_bytes_max);
        // The log refuses records when less than `reserve_bytes` of the disk is free. The reserve is raised by the size
        // of one segment, so that there is always space to write a segment's compressed copy.
        log.reserve_bytes += log.segment_bytes;
        self.store.disk_bytes = retention.bytes.map(|_| disk_bytes);
        self
    }
}

/// Returns the default address for HTTP, which depends on `--listen`. If the port of `--listen` is 0, the port for HTTP
/// is 0 too, so that the system chooses both.
fn default_http_address(listen: SocketAddr, errors: &mut Vec<String>) -> Option<SocketAddr> {
    let offset = if listen.port() == 0 {
        0
    } else {
        HTTP_PORT_OFFSET
    };
    let Some(port) = listen.port().checked_add(offset) else {
        errors.push(format!(
            "--listen {listen} leaves no port for HTTP, whose default is {HTTP_PORT_OFFSET} higher: set one with --listen-http HOST:PORT"
        ));
        return None;
    };
    Some(SocketAddr::new(listen.ip(), port))
}

/// Parses a list of brokers such as `1@host:7090,2@host:7090`. The list must contain `own_id`.
///
/// # Errors
/// When the list is invalid, or lacks `own_id`. The text says how to correct it.
pub fn parse_peers(text: &str, own_id: BrokerId) -> Result<Vec<Peer>, String> {
    let mut peers: Vec<Peer> = Vec::new();
    for part in split_list(Some(text)) {
        let peer = parse_peer(part).ok_or_else(|| {
            format!("--peers: {part} is not a broker: write ID@HOST:PORT, as in 1@broker1:7090")
        })?;
        if peers.iter().any(|other| other.id == peer.id) {
            return Err(format!("--peers names broker {} twice", peer.id));
        }
        if let Some(other) = peers.iter().find(|other| other.address == peer.address) {
            return Err(format!(
                "--peers gives brokers {} and {} the same address, {}: each broker needs its own address",
                other.id, peer.id, peer.address
            ));
        }
        peers.push(peer);
    }

    if peers.is_empty() {
        // An empty list is probably an empty variable in a start script. If it were accepted, each broker would become
        // a cluster of its own.
        return Err("--peers is empty: write ID@HOST:PORT for each broker, or omit the flag for a single broker".to_owned());
    }
    if !peers.iter().any(|peer| peer.id == own_id) {
        return Err(format!(
            "--peers does not contain broker {own_id}, which is this broker (--node-id): list all brokers, including this one"
        ));
    }
    peers.sort_by_key(|peer| peer.id);
    Ok(peers)
}

/// Parses `ID@HOST:PORT`.
fn parse_peer(text: &str) -> Option<Peer> {
    let (id, address) = text.split_once('@')?;
    let id = id.parse().ok().filter(|id| *id > 0)?;
    let (host, _) = address.rsplit_once(':')?;
    if host.is_empty() || port_of(address).is_none() {
        return None;
    }
    Some(Peer {
        id: BrokerId(id),
        address: address.to_owned(),
    })
}

/// Returns an error text if some peers are on other hosts, but only this host can connect to `listen_peer`.
fn unreachable_peer_error(listen_peer: SocketAddr, peers: &[Peer]) -> Option<String> {
    let remote = peers.iter().find(|peer| !is_local(&peer.address))?;
    is_loopback(listen_peer.ip()).then(|| {
        format!(
            "--peers names {}@{}, but other hosts cannot reach this broker at {listen_peer}: add --listen 0.0.0.0:7000, or --listen-peer 0.0.0.0:{} for brokers only",
            remote.id, remote.address, listen_peer.port()
        )
    })
}

/// Returns whether only this host can connect to the address. Unlike the standard library's `is_loopback`, this also
/// recognizes `::ffff:127.0.0.1`.
pub(crate) fn is_loopback(address: IpAddr) -> bool {
    address.to_canonical().is_loopback()
}

/// Returns the directory of the agents in the prefix of this program, such as `/usr/lib/aklight/agents`.
fn default_agents_dir() -> PathBuf {
    let program = std::env::current_exe().unwrap_or_default();
    let prefix = program.ancestors().nth(2).unwrap_or("/usr".as_ref());
    prefix.join("lib/aklight/agents")
}

fn parse_election_timeout(text: &str) -> Result<ElectionTimeout, String> {
    let timeout = humantime::parse_duration(text)
        .ok()
        .and_then(ElectionTimeout::new);
    let range = ElectionTimeout::RANGE;
    timeout.ok_or_else(|| {
        format!(
            "write a duration from {:?} to {:?}",
            range.start(),
            range.end()
        )
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        args: BrokerArgs,
    }

    fn resolve(flags: &[&str]) -> Result<BrokerConfig, ConfigErrors> {
        let argv = std::iter::once("broker").chain(flags.iter().copied());
        Cli::try_parse_from(argv).expect("parses").args.resolve()
    }

    #[test]
    fn http_port_defaults_to_client_port_plus_70() {
        let port = |flags: &[&str]| resolve(flags).expect("resolves").listen_http.port();
        assert_eq!(port(&[]), 7070);
        assert_eq!(port(&["--listen", "127.0.0.1:7001"]), 7071);
        assert_eq!(port(&["--listen", "127.0.0.1:0"]), 0);
        assert_eq!(port(&["--listen-http", "127.0.0.1:8123"]), 8123);

        let high = ["--listen", "127.0.0.1:65500"];
        let error = resolve(&high).expect_err("no port so high");
        assert!(
            error.to_string().contains("set one with --listen-http"),
            "{error}"
        );
        assert_eq!(
            port(&[&high[..], &["--listen-http", "127.0.0.1:1"]].concat()),
            1
        );
    }

    #[test]
    fn peers_are_parsed_with_their_ids() {
        let peers = |text: &str| {
            resolve(&[
                "--node-id",
                "2",
                "--listen",
                "0.0.0.0:7000",
                "--peers",
                text,
            ])
            .map(|config| (config.store.peers.len(), config.listen_peer))
        };
        assert_eq!(
            peers("2@b:7090, 1@a:7090,3@[::1]:7090"),
            Ok((3, Some("0.0.0.0:7090".parse().expect("an address"))))
        );

        // The broker listens on the port of its own entry in --peers, because other brokers connect to that port.
        let own = peers("1@a:7090,2@b:7192").expect("resolves").1;
        assert_eq!(own, Some("0.0.0.0:7192".parse().expect("an address")));
        for (input, expected) in [
            ("1@a:7090", "does not contain broker 2"),
            ("2@b:7090,2@c:7090", "twice"),
            ("b:7090", "write ID@HOST:PORT"),
            ("2@b", "write ID@HOST:PORT"),
            ("0@b:1,2@c:1", "write ID@HOST:PORT"),
            ("1@a:7090,2@a:7090", "the same address, a:7090"),
            ("", "is empty"),
        ] {
            let error = peers(input).expect_err(input);
            assert!(error.to_string().contains(expected), "{input}: {error}");
        }
    }

    #[test]
    fn only_configured_ports_are_exposed_to_other_hosts() {
        let exposed = |flags: &[&str]| {
            let config = resolve(flags).expect("resolves");
            let addresses = [
                Some(config.listen),
                Some(config.listen_http),
                config.listen_peer,
            ];
            addresses.map(|address| address.is_some_and(|address| !is_loopback(address.ip())))
        };
        let local = "1@127.0.0.1:7090,2@localhost:7091,3@[::1]:7092";
        for flags in [
            &[][..],
            &["--listen", "[::ffff:127.0.0.1]:7000"],
            &["--peers", local],
        ] {
            assert_eq!(exposed(flags), [false; 3], "{flags:?}");
        }

        assert_eq!(exposed(&["--listen", "0.0.0.0:7000"]), [true, true, false]);
        assert_eq!(
            exposed(&["--listen-http", "[::]:7070"]),
            [false, true, false]
        );

        let remote = ["--peers", "1@127.0.0.1:7090,2@b:7090"];
        let error = resolve(&remote)
            .expect_err("broker 2 cannot connect")
            .to_string();
        assert!(
            error.contains("2@b:7090") && error.contains("--listen 0.0.0.0:7000"),
            "{error}"
        );
        let for_brokers = [&remote[..], &["--listen-peer", "10.0.0.1:7090"]].concat();
        assert_eq!(exposed(&for_brokers), [false, false, true]);
    }

    #[test]
    fn huge_numbers_are_parsed_or_rejected() {
        for (flag, unit, is_refused) in [
            ("--node-id", "", false),
            ("--fsync-interval", "s", false),
            ("--segment-size", "", false),
            ("--retention-size", "", false),
            ("--retention", "s", false),
            ("--max-line", "", true),
            ("--max-connections", "", true),
            ("--max-inflight", "", false),
            ("--slow-client-timeout", "s", false),
        ] {
            let largest = format!("{}{unit}", u64::MAX);
            assert_eq!(resolve(&[flag, &largest]).is_err(), is_refused, "{flag}");
        }
    }

    #[test]
    fn durations_and_sizes_take_units() {
        let retention = |flags: &[&str]| {
            let Retention { bytes, age_us } = resolve(flags).expect("resolves").store.retention;
            (bytes, age_us.map(|us| us / 3_600_000_000))
        };
        assert_eq!(retention(&[]), (Some(4 << 30), Some(168)));

        let flags = ["--retention-size=2MiB", "--retention=1d"];
        assert_eq!(retention(&flags), (Some(2 << 20), Some(24)));
        assert_eq!(
            retention(&["--retention-size=0", "--retention=0"]),
            (None, None)
        );
        assert!(Cli::try_parse_from(["broker", "--retention=24"]).is_err());
        assert!(Cli::try_parse_from(["broker", "--retention-size=0.5"]).is_err());

        let config = resolve(&["--mqtt-max-keepalive=2m"]).expect("resolves");
        assert_eq!(config.listeners.mqtt_server.keep_alive_max, 120);
        assert_eq!(config.limits.line_bytes_max, LINE_BYTES_MAX);
    }

    #[test]
    fn a_small_disk_has_many_segments_and_is_never_filled() {
        let on_disk = |flags: &[&str], mib: u64| {
            let config = resolve(flags).expect("resolves").with_disk_size(mib << 20);
            let log = config.store.log;
            let disk_bytes = config.store.disk_bytes;
            (
                log.segment_bytes >> 20,
                log.reserve_bytes >> 20,
                disk_bytes.map(|bytes| bytes >> 20),
            )
        };
        assert_eq!(on_disk(&[], 1 << 20), (64, 65, Some(1 << 20)));
        assert_eq!(on_disk(&[], 458), (28, 29, Some(458)));
        assert_eq!(
            on_disk(&["--segment-size", "2097152"], 458),
            (2, 3, Some(458))
        );
        assert_eq!(on_disk(&["--retention-size", "0"], 8), (1, 2, None));
    }

    #[test]
    fn conflicting_security_settings_are_errors() {
        for (flags, expected) in [
            (&["--require-auth", "--insecure"][..], "contradict"),
            (&["--tls-cert", "cert.pem"], "give both"),
            (&["--public-url", "mon.example.com"], "--public-url must"),
            (
                &["--public-url", "https://mon.example.com/#"],
                "--public-url must",
            ),
        ] {
            let error = resolve(flags).expect_err(expected).to_string();
            assert!(error.contains(expected), "{error}");
        }
        let config = resolve(&["--public-url", "https://mon.example.com:8443/"]).expect("resolves");
        assert_eq!(config.http.hosts, ["mon.example.com"]);
    }

    #[test]
    fn all_errors_are_reported_at_once() {
        let error = resolve(&["--node-id", "0", "--partitions", "0", "--listen", "nowhere"])
            .expect_err("three errors");
        assert_eq!(error.0.len(), 3, "{error}");
    }
}
