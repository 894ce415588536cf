//! The response of `/api/history`: values over time, reduced to steps.

use serde::{Deserialize, Serialize};

/// Times are Unix milliseconds.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub struct History {
    pub now: u64,
    pub from: u64,
    pub to: u64,
    /// The length of a step, in milliseconds.
    pub step: u64,
    pub series: Vec<HistorySeries>,
}

/// The values of one field of one topic.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub struct HistorySeries {
    pub topic: String,
    pub field: String,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub unit: Option<String>,
    /// For each step: its start time, and the mean, minimum and maximum.
    pub points: Vec<(u64, f64, f64, f64)>,
}

impl HistorySeries {
    /// Returns the start time and the maximum of each step.
    pub fn peaks(&self) -> impl Iterator<Item = (u64, f64)> {
        self.points
            .iter()
            .map(|&(start_ms, _, _, max)| (start_ms, max))
    }
}
