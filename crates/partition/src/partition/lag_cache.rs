//! The results of earlier counts of a consumer's lag (`read/lag.rs`).

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use aklight_common::{Offset, PartitionId, Pattern};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::base::PartitionBase;

/// The topics that match a pattern of `included` and none of `excluded`.
#[derive(Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TopicSelection {
    /// A selected topic matches one of these patterns.
    pub included: Vec<Pattern>,
    /// A selected topic matches none of these patterns.
    pub excluded: Vec<Pattern>,
}

impl TopicSelection {
    /// Whether a topic is selected.
    pub fn matches(&self, topic: &str) -> bool {
        let any = |patterns: &[Pattern]| patterns.iter().any(|pattern| pattern.matches(topic));
        any(&self.included) && !any(&self.excluded)
    }
}

/// What is counted, and from which offset.
pub(crate) type CountKey = (PartitionId, Arc<TopicSelection>, Offset);

pub(crate) struct CachedCount {
    pub end: Offset,
    pub records: u64,
    /// A count that begins in the base is valid only for that base, because compaction removes records.
    pub base: Weak<PartitionBase>,
    pub used_at: Instant,
}

/// The counts of earlier requests.
#[derive(Default)]
pub struct LagCache(pub(crate) HashMap<CountKey, CachedCount>);
