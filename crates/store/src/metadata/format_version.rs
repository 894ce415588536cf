//! The versions of the data format. `control/format_version.rs` decides when a cluster begins to write a new one.

use std::io;

use crate::replication::unsupported_format_error;

/// The highest format version that this release reads. A cluster writes data of a version above 0 only after
/// `MetadataCommand::RaiseFormatVersion` has allowed that version. The command is sent only if every member can read
/// the new version.
///
/// | version | what is new |
/// |---|---|
/// | 0 | 0.1.0 before December 2026 |
/// | 1 | `MetadataCommand::DeleteConsumer`; records with [attributes](aklight_common::record::RecordAttributes) |
/// | 2 | `MetadataCommand::Accounts` |
/// | 3 | queues |
/// | 4 | `MetadataCommand::States`; retained records; producers that may not skip sequence numbers |
/// | 5 | the permission `machine NAME` |
/// | 6 | streams; the base of a partition; producers' timestamps; `MetadataCommand::SetPatterns` and `SetPositions` |
/// | 7 | the blocks of the series store in checkpoints and snapshots; the stream `series` |
/// | 8 | `MetadataCommand::Setting` |
/// | 9 | assignments; `MetadataCommand::SetDecommissioning`; files in object storage |
/// | 10 | `MetadataCommand::Transaction`; markers, and records with the branch of a transaction |
pub const FORMAT_VERSION: u32 = 10;

/// The first format version with transactions. A cluster uses it when a producer first has a transactional id.
pub const FORMAT_TRANSACTIONS: u32 = 10;

/// The first format version at which a partition need not be on every broker, or on any disk. A cluster of up to three
/// brokers uses it only if a stream has a replication factor, or a broker has an object store.
pub const FORMAT_PLACEMENT: u32 = 9;

/// The first format version at which the metadata holds settings.
pub const FORMAT_SETTINGS: u32 = 8;

/// The first format version with the series store. It is used as soon as every member supports it, because an earlier
/// release would forget the blocks, which hold the only copy of purged samples.
pub const FORMAT_SERIES: u32 = 7;

/// The first format version with streams. Unlike the earlier ones, it is used as soon as every member supports it,
/// because retention and the audit log depend on it.
pub const FORMAT_STREAMS: u32 = 6;

/// The first format version at which an account can have the permission `machine NAME`.
pub const FORMAT_HOST_KEYS: u32 = 5;

/// The first format version with three features: saved states of clients, retained records, and gapless producers. The
/// clients of Kafka and MQTT need these features.
pub const FORMAT_CLIENT_STATES: u32 = 4;

/// The first format version at which partitions have queues.
pub const FORMAT_QUEUES: u32 = 3;

/// The first format version at which the metadata holds accounts and sessions.
pub const FORMAT_ACCOUNTS: u32 = 2;

/// The first format version at which persistent consumers can be removed.
pub const FORMAT_DELETE_CONSUMER: u32 = 1;

/// The first format version at which records can have headers, a null key or a null payload.
pub const FORMAT_HEADERS: u32 = 1;

/// Refuses a format version that this release does not know. Otherwise this release would misread the data, or lose the
/// parts that it cannot read.
pub(super) fn check_format_version(version: u32) -> io::Result<()> {
    if version <= FORMAT_VERSION {
        return Ok(());
    }
    Err(unsupported_format_error(&format!(
        "its format version is {version}, and this release supports up to {FORMAT_VERSION}"
    )))
}
