//! The requests that read samples and records.

use std::ops::RangeInclusive;
use std::time::Duration;

use aklight_protocol::api::{LatestRecords, Overview, QueryResponse};

use super::{AdminClient, with_query};
use crate::error::ClientError;

impl AdminClient {
    /// Returns up to `hosts` hosts and `containers` containers with their status, those with problems first.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn overview(&self, hosts: usize, containers: usize) -> Result<Overview, ClientError> {
        self.get(&format!(
            "/api/overview?hosts={hosts}&containers={containers}"
        ))
        .await
    }

    /// Returns the newest record of each topic that matches a pattern.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn latest_records(&self, pattern: &str) -> Result<LatestRecords, ClientError> {
        self.get(&with_query("/api/last", &[("match", pattern)]))
            .await
    }

    /// Evaluates a PromQL expression at a time in Unix milliseconds. The default is the broker's time.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn query(
        &self,
        expr: &str,
        time_ms: Option<u64>,
    ) -> Result<QueryResponse, ClientError> {
        let time = time_ms.map(seconds);
        let mut parameters = vec![("query", expr)];
        if let Some(time) = &time {
            parameters.push(("time", time));
        }
        self.get(&with_query("/api/v1/query", &parameters)).await
    }

    /// Evaluates a PromQL expression at every step of a range of Unix milliseconds.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn query_range(
        &self,
        expr: &str,
        range_ms: RangeInclusive<u64>,
        step: Duration,
    ) -> Result<QueryResponse, ClientError> {
        let start = seconds(*range_ms.start());
        let end = seconds(*range_ms.end());
        let step = step.as_secs_f64().to_string();
        let parameters = [
            ("query", expr),
            ("start", &start),
            ("end", &end),
            ("step", &step),
        ];
        self.get(&with_query("/api/v1/query_range", &parameters))
            .await
    }
}

fn seconds(ms: u64) -> String {
    (ms as f64 / 1000.0).to_string()
}
