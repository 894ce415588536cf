//! The versions (levels) of the data format. `control/level.rs` decides when a cluster begins to write a new one.

use std::io;

use crate::replication::too_new;

/// The highest version (level) of the data format that this release reads. A cluster writes data of a level above 0
/// only after the command `MetaCommand::Raise` has allowed that level. The command is sent only if every member can
/// read the new level.
///
/// | level | what is new |
/// |---|---|
/// | 0 | 0.1.0 before December 2026 |
/// | 1 | `MetaCommand::Forget`; records with [extras](aklight_common::record::Extras) |
/// | 2 | `MetaCommand::Accounts` |
/// | 3 | queues |
/// | 4 | `MetaCommand::States`; retained records; producers that may not skip sequence numbers |
/// | 5 | the right `machine NAME` |
pub const FORMAT_LEVEL: u32 = 5;

/// The first format level at which an account can have the right `machine NAME`.
pub const LEVEL_MACHINES: u32 = 5;

/// The first format level with three features: saved states of clients, retained records, and producers that must not
/// skip sequence numbers. The clients of Kafka and MQTT need these features.
pub const LEVEL_STATES: u32 = 4;

/// The first format level at which partitions have queues.
pub const LEVEL_QUEUES: u32 = 3;

/// The first format level at which the metadata holds accounts and sessions.
pub const LEVEL_ACCOUNTS: u32 = 2;

/// The first format level at which persistent consumers can be removed.
pub const LEVEL_FORGET: u32 = 1;

/// The first format level (version of the cluster's data format) at which records can have headers, a null key or a
/// null payload.
pub const LEVEL_HEADERS: u32 = 1;

/// Refuses a format level (a version of the data format) that this release does not know. Otherwise this release would
/// misread the data, or lose the parts that it cannot read.
pub(super) fn check_level(level: u32) -> io::Result<()> {
    if level <= FORMAT_LEVEL {
        return Ok(());
    }
    Err(too_new(&format!("its format has level {level}, and this release reads {FORMAT_LEVEL}")))
}
