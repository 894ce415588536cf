//! The entries of a partition's log that change its state without adding records.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::remote_log::RemoteLogChange;
use super::transactions::TransactionMarker;

/// An entry of a partition's log that holds no records. It is stored as JSON.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum PartitionCommand {
    /// Later records were checked against at least this version of the table of streams.
    Fence { version: u64 },
    /// Removes retained records that have a newer one in another partition: topic, and offset.
    ReleaseRetained(Vec<(String, u64)>),
    /// Records an upload to the object store, or a deletion from it.
    Remote(RemoteLogChange),
    /// Commits and aborts transactions.
    Marker(TransactionMarker),
}

impl PartitionCommand {
    pub(super) fn encode(&self) -> Bytes {
        serde_json::to_vec(self)
            .expect("numbers and strings can be encoded")
            .into()
    }
}
