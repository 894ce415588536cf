//! The samples of a host that the diagnostics read, and the tombstones of hosts and consumers.
//!
//! A producer writes its samples field by field, because their fields depend on the host. The types here hold only the
//! fields that have a meaning for a reader.

use serde::{Deserialize, Serialize};

use super::{ConsumerLease, LeaseState, Payload, or_default};

/// The payload of `metrics/docker/{host}/cost`, in which a producer reports on itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UsageSample {
    /// The time of the sample, in Unix milliseconds by the host's clock.
    #[serde(deserialize_with = "or_default")]
    pub ts: Option<u64>,
    /// Whether the producer could not send the sample at once.
    #[serde(deserialize_with = "or_default")]
    pub late: bool,
    /// Why the container engine cannot be reached.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "Option::is_none"
    )]
    pub engine_error: Option<String>,
}

impl Payload for UsageSample {}

/// The payload of `metrics/docker/{host}/disk` and of `metrics/docker/{host}/disk/fs/{mount}`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskSample {
    /// The mount point. The default is `/`.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "Option::is_none"
    )]
    pub mount: Option<String>,
    /// 1 if the file system has become read-only.
    #[serde(deserialize_with = "or_default")]
    pub fs_read_only: u8,
    /// The used space, in percent.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "Option::is_none"
    )]
    pub fs_used_percent: Option<f64>,
}

impl Payload for DiskSample {}

/// Marks a host or a consumer as removed, until it sends a record again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tombstone {
    ts: u64,
    value: u8,
    unit: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<LeaseState>,
}

impl Payload for Tombstone {}

impl Tombstone {
    /// Returns the payload for `info/docker/{host}`.
    #[must_use]
    pub fn host(now_ms: u64) -> Self {
        Self {
            ts: now_ms,
            value: 0,
            unit: "present".to_owned(),
            state: None,
        }
    }

    /// Returns the payload for `consumers/{id}`.
    #[must_use]
    pub fn consumer(now_ms: u64) -> Self {
        Self {
            ts: now_ms,
            value: 0,
            unit: ConsumerLease::UNIT.to_owned(),
            state: Some(LeaseState::Forgotten),
        }
    }
}
