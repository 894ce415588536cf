//! `GET /api/records` and `GET /api/records/counts`: search the records of a time range by their content.
//!
//! One request searches for a limited time. Its response says how far it has come, and has the cursor with which the
//! same request continues.

use std::time::Duration;

use aklight_common::record::Record;
use aklight_common::{Offset, PartitionId};
use aklight_protocol::api::{RecordCounts, RecordFilter, SearchCursor, SearchOrder};
use aklight_store::StoreError;
use aklight_store::reading::{SEARCH_TIME, SearchRequest, Searcher};
use axum::extract::Query;
use axum::response::Response;
use serde::{Deserialize, Serialize};

use super::record_json::{PayloadFormat, RecordList, record_json};
use super::{Patterns, RESPONSE_BYTES_MAX, ReadContext, UnixMillis};
use crate::problem::Problem;
#[cfg(test)]
use crate::schemas::FoundRecords;

/// The maximum number of records in a response. A request without `limit` gets at most `LIMIT_DEFAULT` records.
const LIMIT_MAX: usize = 1000;
const LIMIT_DEFAULT: usize = 100;

/// The maximum number of steps in which records are counted.
const STEPS_MAX: u64 = 1000;

/// How far back a request without `from` reads, in milliseconds: one day.
const DEFAULT_LOOKBACK_MS: u64 = 24 * 3600 * 1000;

/// The maximum number of bytes that a request with an offset reads. This takes about a quarter of a second.
const READ_BYTES_MAX: usize = 64 << 20;

/// The parameters of both routes.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct RecordsQuery {
    /// Topic patterns, separated by `|`. `+` matches one level, and `#` all remaining levels.
    #[cfg_attr(test, param(value_type = String, example = "metrics/#"))]
    r#match: Patterns,
    /// The start of the range, in Unix milliseconds. The default is a day before the end. A line of a log has the time
    /// at which it was printed, and any other record that of its arrival.
    #[cfg_attr(test, param(value_type = Option<u64>))]
    from: Option<UnixMillis>,
    /// The end of the range, in Unix milliseconds. The default is now.
    #[cfg_attr(test, param(value_type = Option<u64>))]
    to: Option<UnixMillis>,
    /// Only records whose key or payload contains this text.
    contains: Option<String>,
    /// Only records whose key or payload matches this regular expression, in the syntax of Go.
    regex: Option<String>,
    /// No records whose key or payload matches this regular expression.
    exclude: Option<String>,
    /// Whether `contains`, `regex` and `exclude` ignore case.
    #[serde(default)]
    ignore_case: bool,
    /// Continues a search: the value of `next` or of `tail` in its last response.
    #[cfg_attr(test, param(value_type = Option<String>))]
    cursor: Option<SearchCursor>,
    /// After how many milliseconds the search stops and returns a cursor.
    #[cfg_attr(test, param(maximum = 1000, default = 1000))]
    time_limit: Option<u64>,
    /// Only for counts: the length of a step in milliseconds. The range may have up to 1000 steps.
    #[cfg_attr(test, param(minimum = 1))]
    step: Option<u64>,
    /// Whether the records that arrived last come first, or those that arrived first. Not for counts, like the
    /// following parameters.
    #[cfg_attr(test, param(inline))]
    order: Option<SearchOrder>,
    /// The maximum number of records.
    #[cfg_attr(test, param(minimum = 1, maximum = 1000, default = 100))]
    limit: Option<usize>,
    /// With `offset`, instead of a time range: the partition to read, the oldest record first.
    partition: Option<u32>,
    /// The first offset to read. `next` is then the offset at which to continue, or null at the end of the partition.
    offset: Option<u64>,
    /// With `text`, each payload is a string with its exact text, even if it is JSON.
    #[cfg_attr(test, param(inline))]
    payload: Option<PayloadFormat>,
}

impl RecordsQuery {
    fn to_request(&self, now_ms: u64) -> Result<SearchRequest, Problem> {
        let time_limit = self.time_limit.map_or(SEARCH_TIME, Duration::from_millis);
        if time_limit > SEARCH_TIME {
            return Err(Problem::bad_request(format!(
                "time_limit must be at most {} milliseconds",
                SEARCH_TIME.as_millis()
            )));
        }

        let to_ms = self.to.map(|UnixMillis(ms)| ms);
        let from_ms = match self.from {
            Some(UnixMillis(ms)) => ms,
            None => to_ms
                .map_or(now_ms, |to_ms| to_ms.min(now_ms))
                .saturating_sub(DEFAULT_LOOKBACK_MS),
        };
        Ok(SearchRequest {
            patterns: self.r#match.0.clone(),
            filter: RecordFilter {
                contains: self.contains.clone(),
                regex: self.regex.clone(),
                exclude: self.exclude.clone(),
                ignore_case: self.ignore_case,
            },
            times_us: from_ms * 1000..to_ms.map_or(u64::MAX, |ms| ms * 1000),
            cursor: self.cursor.clone(),
            time_limit,
        })
    }
}

/// Searches the records of a time range, or those of a partition from an offset on.
///
/// To follow new records, repeat the request with `order=oldest`, the same `from`, and the last `tail` as its `cursor`.
#[cfg_attr(test, utoipa::path(get, path = "/api/records", params(RecordsQuery),
    responses((status = 200, description = "The records", body = FoundRecords))))]
pub(crate) async fn handler(
    context: ReadContext,
    Query(query): Query<RecordsQuery>,
) -> Result<Response, Problem> {
    let limit = query.limit.unwrap_or(LIMIT_DEFAULT);
    if !(1..=LIMIT_MAX).contains(&limit) {
        return Err(Problem::bad_request(format!(
            "limit must be a number from 1 to {LIMIT_MAX}"
        )));
    }
    if query.step.is_some() {
        return Err(Problem::bad_request(
            "step applies only to /api/records/counts",
        ));
    }

    let page = PageRequest {
        search: query.to_request(context.store.now_ms())?,
        limit,
        format: query.payload.unwrap_or_default(),
    };
    let is_by_time = query.from.is_some()
        || query.to.is_some()
        || query.cursor.is_some()
        || query.order.is_some()
        || query.time_limit.is_some();
    let patterns = query.r#match.0;
    match (query.partition, query.offset) {
        (None, None) => {
            let order = query.order.unwrap_or_default();
            let find = move |searcher: &Searcher| page.find(searcher, order);
            context.search(&patterns, find).await
        }
        (Some(partition), Some(offset)) if !is_by_time => {
            let read = move |searcher: &Searcher| {
                page.read_from(searcher, PartitionId(partition), Offset(offset))
            };
            context.search(&patterns, read).await
        }
        _ => Err(Problem::bad_request(
            "give partition and offset together, and without from, to, order, cursor and time_limit",
        )),
    }
}

struct PageRequest {
    search: SearchRequest,
    limit: usize,
    format: PayloadFormat,
}

impl PageRequest {
    fn find(&self, searcher: &Searcher, order: SearchOrder) -> Result<Vec<u8>, Problem> {
        let mut records = vec![Vec::new(); self.limit];
        let progress = searcher.find(&self.search, order, self.limit, &mut |found| {
            let location = Some((found.partition, found.offset));
            records[found.index] = record_json(location, &found.record, self.format);
        })?;

        let mut list = RecordList::default();
        for json in records.iter().filter(|json| !json.is_empty()) {
            list.push_json(json);
        }
        response_body(list, searcher.store().now_ms(), &progress)
    }

    fn read_from(
        &self,
        searcher: &Searcher,
        partition: PartitionId,
        first_offset: Offset,
    ) -> Result<Vec<u8>, Problem> {
        #[derive(Serialize)]
        struct NextOffset {
            next: Option<String>,
        }

        let store = searcher.store();
        let matcher = searcher.matcher(&self.search.filter)?;
        let mut list = RecordList::default();
        let mut left = self.limit;
        let mut bytes: usize = 0;
        let mut failure = None;
        let mut add = |offset, record: &Record<'_>| {
            match matcher.matches(record) {
                Ok(true) => {
                    list.push(Some((partition, offset)), record, self.format);
                    left -= 1;
                    // JSON takes at most eight bytes for one of a payload, so that no record is omitted.
                    bytes +=
                        8 * (record.payload.len() + record.key.len() + record.attributes.size());
                }
                Ok(false) => {}
                Err(error) => failure = Some(error),
            }
            left > 0 && bytes < RESPONSE_BYTES_MAX / 2 && failure.is_none()
        };
        let patterns = &self.search.patterns;
        let next =
            store.read_forward(patterns, partition, first_offset, READ_BYTES_MAX, &mut add)?;
        if let Some(error) = failure {
            return Err(StoreError::from(error).into());
        }

        let has_more = store
            .partitions()
            .get(partition)
            .is_some_and(|log| next < log.end);
        let next = has_more.then(|| next.to_string());
        response_body(list, store.now_ms(), &NextOffset { next })
    }
}

/// Returns the JSON of the records, with the fields of `more`.
fn response_body(list: RecordList, now_ms: u64, more: &impl Serialize) -> Result<Vec<u8>, Problem> {
    let fields = serde_json::to_vec(more).map_err(Problem::internal)?;
    let mut body = list.into_response_body(now_ms);
    // The braces between the two objects become a comma.
    body.pop();
    body.push(b',');
    body.extend_from_slice(&fields[1..]);
    Ok(body)
}

/// Counts the records that a search finds, in steps of time.
#[cfg_attr(test, utoipa::path(get, path = "/api/records/counts", params(RecordsQuery),
    responses((status = 200, description = "The counts", body = RecordCounts))))]
pub(crate) async fn counts(
    context: ReadContext,
    Query(query): Query<RecordsQuery>,
) -> Result<Response, Problem> {
    let has_page_parameters = query.order.is_some()
        || query.limit.is_some()
        || query.partition.is_some()
        || query.offset.is_some()
        || query.payload.is_some();
    if has_page_parameters {
        return Err(Problem::bad_request(
            "order, limit, partition, offset and payload apply only to /api/records",
        ));
    }

    let now_ms = context.store.now_ms();
    let mut request = query.to_request(now_ms)?;
    let from = request.times_us.start / 1000;
    let to = query.to.map_or(now_ms + 1, |UnixMillis(ms)| ms);
    if from >= to {
        return Err(Problem::bad_request(format!(
            "from ({from}) must be before to ({to})"
        )));
    }
    let step_min = (to - from).div_ceil(STEPS_MAX);
    let step = query.step.unwrap_or(to - from);
    if step < step_min {
        return Err(Problem::bad_request(format!(
            "the range may have at most {STEPS_MAX} steps: step must be at least {step_min}"
        )));
    }
    request.times_us.end = to * 1000;

    let count = move |searcher: &Searcher| {
        let (steps, progress) = searcher.count(&request, step.saturating_mul(1000))?;
        let mut counts = vec![0; (to - from).div_ceil(step) as usize];
        for counted in steps {
            counts[((counted.start_ms - from) / step) as usize] += counted.count;
        }
        let response = RecordCounts {
            from,
            step,
            counts,
            progress,
        };
        serde_json::to_vec(&response).map_err(Problem::internal)
    };
    context.search(&query.r#match.0, count).await
}
