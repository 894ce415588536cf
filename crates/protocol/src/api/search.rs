//! Searches of records: their conditions, their cursors, and the counts that charts and log rules read.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Conditions on the key and the payload of a record. All that are given must hold. Regular expressions have the syntax
/// of Go.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordFilter {
    /// A text that must occur.
    pub contains: Option<String>,
    /// A regular expression that must match.
    pub regex: Option<String>,
    /// A regular expression that must not match.
    pub exclude: Option<String>,
    /// Whether upper and lower case are the same in all three.
    pub ignore_case: bool,
}

/// The direction of a search.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum SearchOrder {
    /// The record that arrived last comes first.
    #[default]
    Newest,
    /// The record that arrived first comes first.
    Oldest,
}

/// Where a search continues: an offset for each partition, written as `0:46,5:1200`. Times cannot serve, because they
/// repeat.
///
/// A search for the newest records reads before these offsets, and has finished the other partitions. A search for the
/// oldest reads from them on, and has not begun the others.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SearchCursor(pub BTreeMap<u32, u64>);

impl FromStr for SearchCursor {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse_pair = |pair: &str| {
            let (partition, offset) = pair.split_once(':')?;
            Some((partition.parse().ok()?, offset.parse().ok()?))
        };
        let offsets: Option<_> = text.split_terminator(',').map(parse_pair).collect();
        offsets
            .map(Self)
            .ok_or("a cursor must be the value of next or tail from an earlier response")
    }
}

impl fmt::Display for SearchCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (partition, offset)) in self.0.iter().enumerate() {
            let separator = if index == 0 { "" } else { "," };
            write!(f, "{separator}{partition}:{offset}")?;
        }
        Ok(())
    }
}

impl TryFrom<String> for SearchCursor {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<SearchCursor> for String {
    fn from(cursor: SearchCursor) -> Self {
        cursor.to_string()
    }
}

/// What a response of `/api/records` says about its search.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SearchProgress {
    /// False if the search has used up its time before it had `limit` records.
    pub whole: bool,
    /// Unless the range is finished: the `cursor` with which the same request continues.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub next: Option<SearchCursor>,
    /// With `next`: the time of arrival up to which the search has come, in Unix milliseconds.
    pub reached: Option<u64>,
    /// The `cursor` with which a request with `order=oldest` gets the records that follow.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub tail: SearchCursor,
    /// Whether the search has passed records that are corrupt, or were deleted since the previous request.
    pub gaps: bool,
}

/// The response of `/api/records/counts`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RecordCounts {
    /// When the first step begins, in Unix milliseconds.
    pub from: u64,
    /// The length of a step, in milliseconds.
    pub step: u64,
    /// The number of matching records in each step. With `next`, the counts of further requests must be added.
    pub counts: Vec<u64>,
    /// How far the search has come. It begins with the oldest records.
    #[serde(flatten)]
    pub progress: SearchProgress,
}

/// The request of the command COUNT, with which a consumer evaluates a log rule.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LineCountRequest {
    /// The pattern of the topics.
    pub pattern: String,
    /// The regular expression that a line must match.
    pub regex: String,
    /// Lines that arrived before this time are not counted. In Unix milliseconds, by the broker's clock.
    pub from_ms: u64,
    /// The length of the steps in which lines are counted, in milliseconds.
    pub step_ms: u64,
    /// The cursor of the previous response, so that each line is counted once.
    #[serde(default)]
    pub cursor: SearchCursor,
}

/// The response to COUNT.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LineCounts {
    /// The broker's time, in Unix milliseconds.
    pub now_ms: u64,
    /// The steps in which a topic had matching lines.
    pub steps: Vec<StepCount>,
    /// Where the next request continues.
    pub cursor: SearchCursor,
    /// Whether all lines that have arrived are counted.
    pub is_complete: bool,
    /// The partitions that cannot be read now. The cursor keeps their positions.
    pub unavailable_partitions: Vec<u32>,
    /// Whether lines were passed that are corrupt or deleted, or for which the expression takes too long.
    pub has_gaps: bool,
}

/// The matching records of a step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepCount {
    /// When the step begins, in Unix milliseconds.
    pub start_ms: u64,
    /// The number of records.
    pub count: u64,
    /// The newest of them, if each topic is counted separately.
    pub newest: Option<QuotedLine>,
}

/// A line of a log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotedLine {
    /// Its topic.
    pub topic: String,
    /// Where it is stored.
    pub position: LinePosition,
    /// Its text, shortened and without escape sequences.
    pub text: String,
}

/// Where a line is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinePosition {
    /// The id of the partition.
    pub partition: u32,
    /// The offset of the record.
    pub offset: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_is_a_list_of_offsets_that_may_be_empty() {
        for text in ["", "0:46", "0:46,5:1200"] {
            let cursor: SearchCursor = text.parse().expect("valid");
            assert_eq!(cursor.to_string(), text);
        }
        for text in ["46", "0:", "a:1", "0:1,,1:2", "0:-1"] {
            assert!(text.parse::<SearchCursor>().is_err(), "{text}");
        }
    }
}
