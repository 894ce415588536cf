//! The responses that hold records and the results of PromQL queries. They can be large, so a broker writes them piece
//! by piece, and only clients use these types.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Number, Value};

use super::SearchProgress;

/// The response of `/api/last`, `/api/series` and `/api/records`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatestRecords {
    /// The broker's time, in Unix milliseconds.
    pub now: u64,
    /// The number of records that did not fit into the response.
    #[serde(default, skip_serializing)]
    pub omitted: u64,
    /// The records, in the order that the route defines.
    pub records: Vec<RecordView>,
}

/// The response of a search with `/api/records`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct SearchPage {
    /// The broker's time, in Unix milliseconds.
    pub now: u64,
    /// The records, in the order of the search.
    pub records: Vec<RecordView>,
    /// How far the search has come.
    #[serde(flatten)]
    pub progress: SearchProgress,
}

/// A record in a response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordView {
    /// The topic.
    pub topic: String,
    /// When a broker received the record, or when a line of a log was printed. In Unix milliseconds.
    pub time: u64,
    /// The payload as JSON, or as a string if it is not JSON.
    pub payload: Value,
    /// The fields that only some records have, such as `headers`.
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

/// The response of `/api/v1/query` and `/api/v1/query_range`, as Prometheus defines it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueryResponse {
    /// The result.
    pub data: QueryResult,
    /// Reasons why the result may be wrong.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// Other remarks about the query.
    #[serde(default)]
    pub infos: Vec<String>,
}

/// The result of a PromQL query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "resultType", content = "result", rename_all = "lowercase")]
pub enum QueryResult {
    /// A number.
    Scalar(QueryPoint),
    /// A text.
    String(QueryPoint),
    /// One point of each series.
    Vector(Vec<QuerySeries>),
    /// Any number of points of each series.
    Matrix(Vec<QuerySeries>),
}

/// A time in Unix seconds, and a value: a string for a number or a text, and an object for a histogram.
pub type QueryPoint = (Number, Value);

/// A series in the result of a PromQL query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuerySeries {
    /// The labels.
    pub metric: BTreeMap<String, String>,
    /// In a vector: the number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<QueryPoint>,
    /// In a vector: the histogram.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub histogram: Option<QueryPoint>,
    /// In a matrix: the numbers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub values: Option<Vec<QueryPoint>>,
    /// In a matrix: the histograms.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub histograms: Option<Vec<QueryPoint>>,
}

impl QuerySeries {
    /// Returns the numbers, followed by the histograms.
    pub fn points(&self) -> impl Iterator<Item = &QueryPoint> {
        self.value
            .iter()
            .chain(&self.histogram)
            .chain(self.values.iter().flatten())
            .chain(self.histograms.iter().flatten())
    }
}
