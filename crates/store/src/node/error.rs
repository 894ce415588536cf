//! Why a node does not start.

use aklight_cluster::JoinError;
use aklight_cluster::data_dir::DataDirError;
use aklight_cluster::metadata::MetadataError;
use aklight_log::{OpenError, RepairError};
use aklight_raft::GroupError;

/// Why a broker does not start.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The cluster does not accept this broker.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// A log cannot be opened.
    #[error("{name}: {cause}{}", format_source(cause))]
    Log {
        /// The name of the log.
        name: String,
        /// Why the log cannot be opened.
        cause: OpenError,
    },
    /// A corrupt log cannot be repaired.
    #[error(transparent)]
    Repair(#[from] RepairError),
    /// The metadata's log is corrupt, and no checkpoint covers the corrupt part.
    #[error(
        "the metadata is corrupt, so the consumers and their positions are not known: {0}; restore the directory metadata.log from a backup, or move that directory away: then the records are kept, and the consumers start again at the end of the log"
    )]
    MetadataCorrupt(String),
    /// The Raft group of a partition or of the metadata cannot start.
    #[error(transparent)]
    Group(#[from] GroupError),
    /// The copy of the table of streams cannot be written.
    #[error("the list of streams cannot be saved in the data directory: {0}")]
    Streams(std::io::Error),
    /// The metadata cannot be written.
    #[error("the metadata cannot be written: {0}")]
    Metadata(MetadataError),
    /// The cluster has other brokers, but `--peers` is missing.
    #[error(
        "broker {broker} shares its cluster with brokers {others}, and cannot reach them without --peers: start it with --peers ID@HOST:PORT,… for all brokers, including itself"
    )]
    NoPeers {
        /// This broker.
        broker: u64,
        /// The other brokers of the cluster.
        others: String,
    },
    /// `--partitions` differs from the number of partitions that the cluster has.
    #[error(
        "this cluster was created with {stored} partitions, but --partitions is {given}: omit the flag, or create a new cluster in another --data-dir"
    )]
    PartitionCountMismatch {
        /// The number of partitions with which the cluster was created.
        stored: u32,
        /// The value of `--partitions`.
        given: u32,
    },
}

// With `#[from]`, a report that lists the causes of an error would show the inner text twice.
impl From<MetadataError> for NodeError {
    fn from(error: MetadataError) -> Self {
        Self::Metadata(error)
    }
}

fn format_source(error: &OpenError) -> String {
    std::error::Error::source(error).map_or_else(String::new, |source| format!(" ({source})"))
}
