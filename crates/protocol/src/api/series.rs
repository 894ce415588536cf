//! The deletion of series.

use serde::{Deserialize, Serialize};

/// Deletes the samples that some series have in a range of time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeriesDeletion {
    /// A selector of PromQL.
    pub selector: String,
    /// The first time of the range, in Unix milliseconds.
    pub start_ms: i64,
    /// The last time of the range.
    pub end_ms: i64,
}

impl SeriesDeletion {
    /// The maximum number of deletions that a cluster keeps. Each query of their times tests its series against them.
    pub const COUNT_MAX: usize = 256;

    /// Whether this deletion makes another one needless.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        self.selector == other.selector
            && self.start_ms <= other.start_ms
            && self.end_ms >= other.end_ms
    }
}
