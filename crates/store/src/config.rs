//! The settings with which a broker starts its store. The command-line flags are read in `broker/src/config.rs`.

use std::path::PathBuf;
use std::time::Duration;

use aklight_common::BrokerId;
use aklight_log::{LogOptions, Retention};
use aklight_raft::{ElectionTimeout, Peer};
use aklight_series::SeriesConfig;

/// The number of partitions of a new cluster, unless another number is configured.
pub const PARTITIONS_DEFAULT: u32 = 2;

/// The settings with which a broker starts its store.
#[derive(Debug, Clone)]
pub struct StoreConfig {
    /// The id of this broker.
    pub broker: BrokerId,
    /// The data directory.
    pub data_dir: PathBuf,
    /// All brokers, this one included; empty in a cluster of one.
    pub peers: Vec<Peer>,
    /// How soon the followers of a silent leader elect another one.
    pub election_timeout: ElectionTimeout,
    /// The number of partitions of a new cluster, if the user chose one.
    pub partitions: Option<u32>,
    /// Whether the records of hosts and containers get a stream of their own. Once a broker has created it, it stays.
    pub has_container_stream: bool,
    /// Whether logs get a stream of their own. Only simulations, which write no logs, do without it.
    pub has_logs_stream: bool,
    /// How logs are written.
    pub log: LogOptions,
    /// Whether sealed segments are compressed. Segments that are already compressed can be read in any case.
    pub compression_enabled: bool,
    /// The limits on the age and the total size of each partition's records. Records beyond these limits are
    /// deleted.
    pub retention: Retention,
    /// How long a persistent consumer may stay disconnected before its positions are deleted; `None` if they are kept
    /// forever.
    pub consumer_expiry: Option<Duration>,
    /// The size of the disk in bytes, which retention uses to keep the disk from filling up. `None` if records may fill
    /// the disk.
    pub disk_bytes: Option<u64>,
    /// The memory for records that wait to be written, in bytes.
    pub inflight_bytes_max: usize,
    /// The retention and the limits of the series stores.
    pub series: SeriesConfig,
    /// Where replicas are placed, and how fast they are moved.
    pub placement: PlacementConfig,
    /// What stays on the local disk if the broker has an object store.
    pub tiering: TieringConfig,
}

/// The settings of tiered storage.
#[derive(Debug, Clone, Copy)]
pub struct TieringConfig {
    /// How many bytes of records each partition keeps on the local disk, unless its stream has a limit of its own.
    pub local_bytes: u64,
    /// How long series blocks stay on the local disk after the end of their day.
    pub local_series_retention: Duration,
    /// The memory for parts of objects that were read, in bytes.
    pub cache_bytes: u64,
}

impl Default for TieringConfig {
    fn default() -> Self {
        Self {
            local_bytes: 1 << 30,
            local_series_retention: Duration::from_hours(30 * 24),
            cache_bytes: 128 << 20,
        }
    }
}

/// The settings of a broker that concern the placement of replicas.
#[derive(Debug, Clone)]
pub struct PlacementConfig {
    /// The broker's failure domain; empty if it has none.
    pub rack: String,
    /// How long a broker must be unreachable before its replicas are rebuilt on other brokers.
    pub rebuild_delay: Duration,
    /// The rate at which this broker receives existing data for new or repaired replicas, in bytes per second.
    pub transfer_bytes_per_second: u64,
}

impl Default for PlacementConfig {
    fn default() -> Self {
        // A reboot takes less than the delay. The rate leaves half of a gigabit link to clients and to new entries.
        Self {
            rack: String::new(),
            rebuild_delay: Duration::from_mins(10),
            transfer_bytes_per_second: 64 << 20,
        }
    }
}
