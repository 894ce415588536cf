//! `GET /api/records?match=PATTERN&from=MS&to=MS&limit=N&before=POSITION`: returns the records of a time range,
//! the newest first.
//!
//! If there may be older records, `"next"` is the position of the last record in the response. To get the older
//! records, send this position as `before`.
//!
//! The log can only be read forwards, but the newest records are at its end. So the log is read in time windows, from
//! the end backwards. Each window is four times as long as the one before. The search stops when there are enough
//! records, or the whole time range was read.
//!
//! One request may read only a limited amount of data. If this limit is reached within a window, the newest records of
//! that window are missing, and the response contains `"whole": false`. Normally the incomplete window is then omitted,
//! and the next request reads it again. But if the newer windows had no matching records, the response contains the
//! records read from the incomplete window.

use std::cmp::Reverse;

use aklight_common::record::Record;
use aklight_common::{Offset, PartitionId};
use aklight_store::StoreHandle;
use axum::extract::Query;
use axum::response::Response;
use serde::Deserialize;
use tokio_util::sync::CancellationToken;

use super::record_json::{PayloadFormat, RecordList, RecordPage};
use super::{Patterns, RESPONSE_BYTES_MAX, ReadContext, UnixMillis};
use crate::problem::Problem;
#[cfg(test)]
use crate::schemas::Records;

/// The maximum number of records in a response. A request without `limit` gets at most `LIMIT_DEFAULT` records.
const LIMIT_MAX: usize = 1000;
const LIMIT_DEFAULT: usize = 100;

/// The length of the first search window. Each further window is `WINDOW_GROWTH` times as long as the previous one.
const FIRST_WINDOW_US: u64 = 5 * 1_000_000;
const WINDOW_GROWTH: u64 = 4;

/// How far back a request without `from` reads, in microseconds: one day.
const DEFAULT_LOOKBACK_US: u64 = 24 * 3600 * 1_000_000;

/// The maximum number of bytes of the log that one request may read in each partition. This takes about a quarter of a
/// second.
const READ_BYTES_MAX: usize = 64 << 20;

#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct RecordsQuery {
    /// Topic patterns, separated by `|`. `+` matches one level, and `#` all remaining levels.
    #[cfg_attr(test, param(value_type = String, example = "metrics/#"))]
    r#match: Patterns,
    /// The start of the range, in Unix milliseconds. The default is a day before the end.
    #[cfg_attr(test, param(value_type = Option<u64>))]
    from: Option<UnixMillis>,
    /// The end of the range, in Unix milliseconds. The default is now.
    #[cfg_attr(test, param(value_type = Option<u64>))]
    to: Option<UnixMillis>,
    /// The maximum number of records.
    #[cfg_attr(test, param(minimum = 1, maximum = 1000, default = 100))]
    limit: Option<usize>,
    /// Only records that are older than this position, which is the value of `next` in another response.
    #[cfg_attr(test, param(value_type = Option<String>))]
    before: Option<RecordPosition>,
    /// With `offset`, instead of a time range: the partition to read, the oldest record first.
    partition: Option<u32>,
    /// The first offset to read. `next` is then the offset at which to continue, or null at the end of the partition.
    offset: Option<u64>,
    /// With `text`, each payload is a string with its exact text, even if it is JSON.
    #[serde(default)]
    #[cfg_attr(test, param(inline, required = false))]
    payload: PayloadFormat,
}

/// The sort key of a record. Records are ordered by time. Many records can have the same time, so ties are
/// broken by partition and offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
struct RecordPosition {
    time_us: u64,
    partition: u32,
    offset: u64,
}

impl TryFrom<String> for RecordPosition {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        parse_position(&text).ok_or("before must be the value of next from an earlier response")
    }
}

fn parse_position(text: &str) -> Option<RecordPosition> {
    let mut numbers = text.split('-').map(|number| number.parse::<u64>().ok());
    let time_us = numbers.next()??;
    let partition = u32::try_from(numbers.next()??).ok()?;
    let offset = numbers.next()??;
    numbers.next().is_none().then_some(RecordPosition {
        time_us,
        partition,
        offset,
    })
}

/// Returns the records of a time range, the newest first, or those of a partition from an offset on.
#[cfg_attr(test, utoipa::path(get, path = "/api/records", params(RecordsQuery),
    responses((status = 200, description = "The records", body = Records))))]
pub(crate) async fn handler(
    context: ReadContext,
    Query(query): Query<RecordsQuery>,
) -> Result<Response, Problem> {
    if let Some(limit) = query.limit
        && !(1..=LIMIT_MAX).contains(&limit)
    {
        return Err(Problem::bad_request(format!(
            "limit must be a number from 1 to {LIMIT_MAX}"
        )));
    }

    let topics = query.r#match.0.clone();
    let has_times = query.from.is_some() || query.to.is_some() || query.before.is_some();
    match (query.partition, query.offset) {
        (None, None) => {
            context
                .read(topics, move |store, cancelled| {
                    read(store, &query, cancelled)
                })
                .await
        }
        (Some(partition), Some(offset)) if !has_times => {
            context
                .read(topics, move |store, _| {
                    read_from(store, &query, PartitionId(partition), Offset(offset))
                })
                .await
        }
        _ => Err(Problem::bad_request(
            "give partition and offset together, and without from, to and before",
        )),
    }
}

fn read_from(
    store: &StoreHandle,
    query: &RecordsQuery,
    partition: PartitionId,
    first_offset: Offset,
) -> Result<Vec<u8>, Problem> {
    let mut list = RecordList::default();
    let mut left = query.limit.unwrap_or(LIMIT_DEFAULT);
    let mut bytes: usize = 0;
    let next = store.read_forward(
        &query.r#match.0,
        partition,
        first_offset,
        READ_BYTES_MAX,
        &mut |offset, record| {
            list.push(Some((partition, offset)), record, query.payload);
            left -= 1;
            // JSON takes at most eight bytes for one of a payload, so that no record is omitted.
            bytes += 8 * (record.payload.len() + record.key.len() + record.attributes.size());
            left > 0 && bytes < RESPONSE_BYTES_MAX / 2
        },
    )?;

    let has_more = store
        .partitions()
        .get(partition)
        .is_some_and(|log| next < log.end);
    let next = serde_json::json!(has_more.then(|| next.to_string()));
    let mut response = list.into_response_body(store.now_ms());
    response.pop();
    response.extend_from_slice(format!(",\"next\":{next}}}").as_bytes());
    Ok(response)
}

fn read(
    store: &StoreHandle,
    query: &RecordsQuery,
    cancelled: &CancellationToken,
) -> Result<Vec<u8>, Problem> {
    let now_us = store.now_us();
    let to = query.to.map_or(u64::MAX, |UnixMillis(ms)| ms * 1000);
    let before = query.before;
    let to = before.map_or(to, |before| to.min(before.time_us.saturating_add(1)));
    let from = match query.from {
        Some(UnixMillis(ms)) => ms * 1000,
        None => now_us.min(to).saturating_sub(DEFAULT_LOOKBACK_US),
    };
    let limit = query.limit.unwrap_or(LIMIT_DEFAULT);

    let mut reader = store.time_range_reader(&query.r#match.0, from, READ_BYTES_MAX)?;
    let mut end = to;
    let mut window_us = FIRST_WINDOW_US;
    let mut page = RecordPage::new(limit);
    let mut record_count = 0;
    let mut is_complete = true;
    while end > from && record_count < limit && is_complete {
        let start = end.min(now_us).saturating_sub(window_us).max(from);
        let mut in_window = 0;
        let mut add = |PartitionId(partition), Offset(offset), record: &Record<'_>| {
            let position = RecordPosition {
                time_us: record.time_us,
                partition,
                offset,
            };
            if before.is_none_or(|before| position < before) && !cancelled.is_cancelled() {
                in_window += 1;
                page.add(
                    Reverse(position),
                    Some((PartitionId(partition), Offset(offset))),
                    record,
                );
            }
        };

        is_complete = reader.read(&(start..end), &mut add)?;
        if !is_complete && record_count > 0 {
            break;
        }
        record_count = limit.min(record_count + in_window);
        end = start;
        window_us = window_us.saturating_mul(WINDOW_GROWTH);
    }

    // The records of an incomplete window are the oldest ones, and `record_count` does not count them.
    let mut list = RecordList::default();
    let records = page.into_json(record_count, query.payload);
    for (_, json) in &records {
        list.push_json(json);
    }
    list.omitted += record_count - records.len();

    let has_more = !is_complete || record_count == limit || list.omitted > 0;
    let mut response = list.into_response_body(now_us / 1000);
    response.pop();
    let next = match records.last() {
        Some((Reverse(last), _)) if has_more => {
            format!("\"{}-{}-{}\"", last.time_us, last.partition, last.offset)
        }
        _ => "null".to_owned(),
    };
    response.extend_from_slice(format!(",\"whole\":{is_complete},\"next\":{next}}}").as_bytes());
    Ok(response)
}
