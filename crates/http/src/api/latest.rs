//! Reads the newest records of topics as JSON, for the routes that combine them into a view.

use aklight_common::Pattern;
use aklight_consumer::status::STALE_AFTER_MS;
use aklight_store::StoreHandle;
use aklight_store::reading::{LatestRecord, ReadScope};
use serde::Serialize;
use serde_json::Value;

use crate::problem::Problem;

/// A record whose payload is a JSON object.
#[derive(Debug, Serialize)]
pub(crate) struct JsonRecord {
    pub(crate) topic: String,
    /// When a broker received it, in Unix milliseconds.
    pub(crate) time: u64,
    pub(crate) payload: Value,
}

impl JsonRecord {
    /// Returns level `n` of the topic.
    pub(crate) fn level(&self, n: usize) -> &str {
        self.topic.split('/').nth(n).unwrap_or_default()
    }

    /// Whether this record of `consumers/{id}` is that of a consumer that works at `now_ms`.
    pub(crate) fn is_active_consumer(&self, now_ms: u64) -> bool {
        self.payload["state"] == "working" && now_ms.saturating_sub(self.time) <= STALE_AFTER_MS
    }
}

pub(crate) fn parse_patterns(patterns: &[&str]) -> Result<Vec<Pattern>, Problem> {
    patterns.iter().map(|text| Pattern::new(text).map_err(Problem::bad_request)).collect()
}

/// Reads records, and leaves out those that are not a JSON object of at most `bytes_max` bytes. It blocks.
pub(crate) fn read_json(
    store: &StoreHandle,
    latest: &[LatestRecord],
    bytes_max: usize,
) -> Result<Vec<JsonRecord>, Problem> {
    let mut records = Vec::new();
    store.blocking_read_latest(latest, &mut |_, _, record| {
        let payload = Some(record.payload)
            .filter(|it| it.len() <= bytes_max)
            .and_then(|it| serde_json::from_slice(it).ok());
        let record = |payload| JsonRecord {
            topic: record.topic.to_owned(),
            time: record.time_us / 1000,
            payload,
        };
        records.extend(payload.filter(Value::is_object).map(record));
    })?;
    Ok(records)
}

/// Returns the newest record of each matching topic, ordered by topic. It is meant for patterns with few topics.
pub(crate) async fn latest_json(
    store: &StoreHandle,
    patterns: &[&str],
) -> Result<Vec<JsonRecord>, Problem> {
    let (store, patterns) = (store.clone(), parse_patterns(patterns)?);
    store.read_barrier(ReadScope::Patterns(&patterns)).await?;
    let read = aklight_store::spawn_blocking(move || {
        let mut records = read_json(&store, &store.blocking_latest(&patterns)?, usize::MAX)?;
        records.sort_unstable_by(|a, b| a.topic.cmp(&b.topic));
        Ok(records)
    });
    read.await.map_err(|_| Problem::shutting_down())?
}
