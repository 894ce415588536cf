//! Reads the newest records of topics as JSON, for the routes that combine them into a view.

use aklight_common::Pattern;
use aklight_common::budget::Budget;
use aklight_common::json::{depth, parse_value, value_bytes};
use aklight_protocol::monitoring::{
    ConsumerLease, LeaseState, MonitoringTopic, Payload as _, STATUS_STALE_AFTER_MS, topics,
};
use aklight_store::reading::{LatestRecord, ReadScope};
use aklight_store::{StoreError, StoreHandle};
use serde_json::Value;

use super::record_json::DEPTH_MAX;
use crate::problem::Problem;

/// The records of one host or consumer may take this part of a budget, so that it cannot hide the others. With the
/// default budget, that suffices for over 10,000 containers.
const SOURCE_BUDGET_DIVISOR: usize = 8;

/// A record whose payload is a JSON object.
#[derive(Debug)]
pub(crate) struct JsonRecord {
    pub(crate) topic: String,
    /// When a broker received it, in Unix milliseconds.
    pub(crate) time: u64,
    pub(crate) payload: Value,
}

impl JsonRecord {
    /// Returns the name of the consumer, if this is the status of one that works at `now_ms`.
    pub(crate) fn active_consumer(&self, now_ms: u64) -> Option<&str> {
        let MonitoringTopic::ConsumerStatus { consumer } = MonitoringTopic::parse(&self.topic)?
        else {
            return None;
        };
        let is_working = ConsumerLease::from_value(&self.payload)?.state == LeaseState::Working;
        let is_recent = now_ms.saturating_sub(self.time) <= STATUS_STALE_AFTER_MS;
        (is_working && is_recent).then_some(consumer)
    }
}

pub(crate) fn parse_patterns(patterns: &[&str]) -> Result<Vec<Pattern>, Problem> {
    patterns
        .iter()
        .map(|text| Pattern::new(text).map_err(Problem::bad_request))
        .collect()
}

/// Returns the name of the host or the consumer that has written a topic. A source can also write topics that
/// [`MonitoringTopic`] does not know, and those count too.
fn source_of(topic: &str) -> Option<&str> {
    let prefixes = [
        topics::SAMPLES_PREFIX,
        topics::INFO_PREFIX,
        topics::CONSUMERS_PREFIX,
        topics::DELIVERIES_PREFIX,
    ];
    prefixes
        .iter()
        .find_map(|prefix| topic.strip_prefix(prefix))?
        .split('/')
        .next()
}

/// Reads records, and leaves out those that are not a JSON object of at most `bytes_max` bytes and `DEPTH_MAX` levels,
/// and those of a source that has used its part of the budget. It blocks.
///
/// # Errors
/// When the records cannot be read, or exhaust the budget.
pub(crate) fn read_json(
    store: &StoreHandle,
    latest: &[LatestRecord],
    bytes_max: usize,
    budget: &Budget,
) -> Result<Vec<JsonRecord>, Problem> {
    let mut records = Vec::new();
    let mut failure = None;
    let mut source_bytes = foldhash::HashMap::<String, usize>::default();
    let source_bytes_max = budget.bytes_left() / SOURCE_BUDGET_DIVISOR;
    store.blocking_read_latest(latest, &mut |_, _, record| {
        if failure.is_some() || record.payload.len() > bytes_max {
            return;
        }
        if let Some(source) = source_of(record.topic) {
            let bytes = source_bytes.entry(source.to_owned()).or_default();
            *bytes += value_bytes(record.payload);
            if *bytes > source_bytes_max {
                return;
            }
        }

        // A response may embed the payload, and a client could then parse none of that response.
        if depth(record.payload).is_none_or(|levels| levels > DEPTH_MAX) {
            return;
        }

        let topic = record.topic.to_owned();
        match parse_value(record.payload, budget) {
            Ok(Some(payload)) if payload.is_object() => {
                records.push(JsonRecord { topic, time: record.time_us / 1000, payload });
            }
            Ok(_) => {}
            Err(error) => {
                failure = Some(format!(
                    "the request was stopped at the record of {topic}, because {error}: check what that source sends"
                ));
            }
        }
    })?;

    match failure {
        Some(text) => Err(StoreError::Refused(text).into()),
        None => Ok(records),
    }
}

/// Returns the newest record of each matching topic, ordered by topic. It is meant for patterns with few topics.
pub(crate) async fn latest_json(
    store: &StoreHandle,
    patterns: &[&str],
    budget: &Budget,
) -> Result<Vec<JsonRecord>, Problem> {
    let store = store.clone();
    let patterns = parse_patterns(patterns)?;
    let budget = budget.clone();
    store.read_barrier(ReadScope::Patterns(&patterns)).await?;

    let read = aklight_store::spawn_blocking(move || {
        let latest = store.blocking_latest(&patterns)?;
        let mut records = read_json(&store, &latest, usize::MAX, &budget)?;
        records.sort_unstable_by(|a, b| a.topic.cmp(&b.topic));
        Ok(records)
    });
    read.await.map_err(|_| Problem::shutting_down())?
}
