//! What a producer reports about a target that it scrapes.

use serde::{Deserialize, Serialize};

use crate::labels::Labels;

/// The maximum size of a [`TargetDescription`] as JSON, in bytes. A larger one is not read.
pub const TARGET_BYTES_MAX: usize = 128 << 10;

/// The field `target` of a record. It describes the target whose series `up` the record has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TargetDescription {
    /// The name of the producer that scrapes the target.
    pub producer: String,
    /// The `job_name` of the target's configuration. Relabeling may have given it another label `job`.
    pub pool: String,
    /// The URL, without credentials. It is empty if the target only stands for a problem of the configuration.
    pub url: String,
    /// The time between two scrapes.
    pub interval_ms: u64,
    /// The time that a scrape may take.
    pub timeout_ms: u64,
    /// The labels before relabeling.
    pub discovered_labels: Labels,
    /// Why the last scrape has failed, or has lost samples.
    pub error: String,
}
