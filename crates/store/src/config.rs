//! The settings with which a broker starts its store. The command-line flags are read in `broker/src/config.rs`.

use std::path::PathBuf;
use std::time::Duration;

use aklight_common::BrokerId;
use aklight_log::{LogOptions, Retention};

use crate::replication::Peer;
use crate::series::SeriesConfig;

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
    /// The number of partitions of a new cluster, if the user chose one.
    pub partitions: Option<u32>,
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
}
