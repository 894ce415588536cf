//! `GET /api/records?match=PATTERN&from=MS&to=MS&limit=N&before=PLACE`: returns the records of a time range,
//! the newest first.
//!
//! If there may be older records, `"next"` is the position of the last record in the reply. To get the older
//! records, send this position as `before`.
//!
//! The log can only be read forwards, but the newest records are at its end. So the log is read in pieces,
//! from the end backwards. Each piece is four times as long as the one before. The search stops when there
//! are enough records, or the whole time range was read.
//!
//! One request may read only a limited amount of data. If this limit is reached in the middle of a piece, the newest
//! records of that piece are missing, and the reply contains `"whole": false`. Normally the incomplete piece is then
//! left out of the reply, and the next request reads it again. But if the newer pieces held no matching records, the
//! reply contains the records that were read from the incomplete piece.

use std::cmp::Reverse;

use aklight_common::record::Record;
use aklight_common::{Offset, PartitionId};
use aklight_store::Access;
use axum::extract::{ConnectInfo, State};
use axum::response::Response;
use serde::Deserialize;
use tokio_util::sync::CancellationToken;
use utoipa::IntoParams;

use super::shown::{Listing, Page};
use super::{Api, Asked, Moment, Patterns, Visitor, parameters};
use crate::doors::http::limited::Lease;
use crate::doors::http::problem::Problem;
use crate::doors::http::schemas::Records;

/// The maximum number of records in a reply. A request without `limit` gets at most `LIMIT_DEFAULT` records.
const LIMIT_MAX: usize = 1000;
const LIMIT_DEFAULT: usize = 100;

/// The log is searched backwards from its end, one time range after another. `PIECE_US` is the length of the first
/// range in microseconds. Each further range is `LONGER` times as long as the previous one.
const PIECE_US: u64 = 5 * 1_000_000;
const LONGER: u64 = 4;

/// How far back a request without `from` reads, in microseconds: one day.
const BACK_US: u64 = 24 * 3600 * 1_000_000;

/// The maximum number of bytes of the log that one request may read in each partition. This takes about a quarter of a
/// second.
const READ_BYTES_MAX: usize = 64 << 20;

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct RecordsQuery {
    /// Patterns of topics, with `|` between them. `+` stands for one level, and `#` for all further levels.
    #[param(value_type = String, example = "metrics/#")]
    r#match: Patterns,
    /// The beginning, in Unix milliseconds. The default is a day before the end.
    #[param(value_type = Option<u64>)]
    from: Option<Moment>,
    /// The end, in Unix milliseconds. The default is now.
    #[param(value_type = Option<u64>)]
    to: Option<Moment>,
    /// The maximum number of records.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<usize>,
    /// Only records that are older than this position, which is the value of `next` in another answer.
    #[param(value_type = Option<String>)]
    before: Option<RecordPosition>,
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
        let read = |text: &str| {
            let mut numbers = text.split('-').map(|number| number.parse::<u64>().ok());
            let time_us = numbers.next()??;
            let partition = u32::try_from(numbers.next()??).ok()?;
            let offset = numbers.next()??;
            numbers.next().is_none().then_some(Self { time_us, partition, offset })
        };
        read(&text).ok_or("before must be the value of next from an earlier answer")
    }
}

/// Returns the records of a time range, the newest first.
#[utoipa::path(get, path = "/api/records", params(RecordsQuery),
    responses((status = 200, description = "The records", body = Records)))]
pub(crate) async fn answer(
    State(api): State<Api>,
    Visitor(store): Visitor,
    ConnectInfo(lease): ConnectInfo<Lease>,
    asked: Asked<RecordsQuery>,
) -> Result<Response, Problem> {
    let question = parameters(asked)?;
    if !question.limit.is_none_or(|limit| (1..=LIMIT_MAX).contains(&limit)) {
        return Err(Problem::nonsense(format!("limit must be a number from 1 to {LIMIT_MAX}")));
    }
    api.read(store, &lease, move |store, cancelled| read(store, &question, cancelled)).await
}

fn read(
    store: &Access,
    question: &RecordsQuery,
    cancelled: &CancellationToken,
) -> Result<Vec<u8>, Problem> {
    let now_us = store.now_us();
    let to = question.to.map_or(u64::MAX, |Moment(ms)| ms * 1000);
    let before = question.before;
    let to = before.map_or(to, |before| to.min(before.time_us.saturating_add(1)));
    let from = question.from.map(|Moment(ms)| ms * 1000);
    let from = from.unwrap_or_else(|| now_us.min(to).saturating_sub(BACK_US));
    let limit = question.limit.unwrap_or(LIMIT_DEFAULT);
    let mut spans = store.spans(&question.r#match.0, from, READ_BYTES_MAX)?;
    let (mut end, mut length) = (to, PIECE_US);
    let (mut page, mut found) = (Page::new(limit), 0);
    let mut whole = true;
    while end > from && found < limit && whole {
        let start = end.min(now_us).saturating_sub(length).max(from);
        let mut in_piece = 0;
        let mut add = |PartitionId(partition), Offset(offset), record: &Record<'_>| {
            let place = RecordPosition { time_us: record.time_us, partition, offset };
            if before.is_none_or(|before| place < before) && !cancelled.is_cancelled() {
                in_piece += 1;
                page.add(Reverse(place), record);
            }
        };
        whole &= spans.read(&(start..end), &mut add)?;
        if !whole && found > 0 {
            break;
        }
        found = limit.min(found + in_piece);
        (end, length) = (start, length.saturating_mul(LONGER));
    }
    // The records of an incomplete piece are the oldest ones, and `found` does not count them.
    let (mut listing, records) = (Listing::default(), page.into_json(found));
    records.iter().for_each(|(_, json)| listing.push_shown(json));
    listing.leave_out(found - records.len());
    let is_more = !whole || found == limit || listing.left_out > 0;
    let mut answer = listing.into_answer(now_us / 1000);
    answer.pop();
    let last = records.last().filter(|_| is_more);
    let next = last.map_or("null".to_owned(), |(Reverse(place), _)| {
        format!("\"{}-{}-{}\"", place.time_us, place.partition, place.offset)
    });
    answer.extend_from_slice(format!(",\"whole\":{whole},\"next\":{next}}}").as_bytes());
    Ok(answer)
}
