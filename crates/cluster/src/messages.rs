//! The JSON messages between brokers, other than those of Raft.

use aklight_raft::PeerError;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The number of characters of a cluster's id that are shown to distinguish clusters.
const SHORT_NAME_CHARS: usize = 8;

/// A request for a range of log entries, to repair a corrupt log.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FetchEntriesRequest {
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// In a request for a snapshot: whether the receiver is to purge its log up to `from` if it has not done so yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) purge: bool,
}

/// A request to make a broker the leader of a Raft group.
#[derive(Debug, Serialize, Deserialize)]
pub struct TransferLeaderRequest {
    /// The id of the broker that is to lead.
    pub to: u64,
}

/// The response to a request to inject or clear a fault.
#[derive(Debug, Serialize, Deserialize)]
pub enum FaultResponse {
    /// The broker has injected or cleared the fault.
    Applied,
    /// The broker was started without `--allow-faults`.
    Disabled,
}

/// Returns the short name of a cluster, which is the first digits of its id. Users and brokers outside the
/// cluster see only this name. The whole id is secret, because it serves as the password for messages between
/// brokers.
pub fn short_name(cluster: &str) -> String {
    cluster.chars().take(SHORT_NAME_CHARS).collect()
}

/// Encodes a message to another broker as JSON.
pub fn to_json(value: &impl Serialize) -> Result<Bytes, PeerError> {
    serde_json::to_vec(value)
        .map(Bytes::from)
        .map_err(PeerError::refused)
}

/// Decodes a message of another broker from JSON.
pub fn from_json<T: for<'a> Deserialize<'a>>(bytes: &[u8]) -> Result<T, PeerError> {
    serde_json::from_slice(bytes)
        .map_err(|error| PeerError::Refused(format!("a message cannot be decoded: {error}")))
}
