//! `GET /api/history?match=PATTERN&from=MS&to=MS&points=N&fields=value,…&behind=MS`: returns the values of
//! the matching topics over a time range, downsampled to `points` steps.
//!
//! The timestamps of the values may come from a clock other than the broker's. `behind` is the number of
//! milliseconds by which that clock lags the broker's clock. The store's `history` module decides which
//! records are read.

use aklight_common::Pattern;
use aklight_store::history;
use axum::extract::Query;
use axum::response::Response;
use serde::Deserialize;
use serde_json::json;
use utoipa::IntoParams;

use super::{Patterns, ROLLUP_TOPICS, ReadContext, UnixMillis};
use crate::problem::Problem;
use crate::schemas::History;

/// The length of the time range if `from` is omitted.
const DEFAULT_RANGE_MS: u64 = 5 * 60_000;

/// The default number of time steps in a response. It is about the width of a chart in pixels. The value lets a chart
/// of 24 hours use steps of five minutes: 288 steps, plus one because the chart may begin in the middle of a step.
const POINTS_DEFAULT: u64 = 289;
const POINTS_MAX: u64 = 1000;

/// The maximum number of time series in a response. A response has one series for each combination of topic and field.
const SERIES_MAX: usize = 2000;
const FIELDS_MAX: usize = 16;

/// The maximum total number of points in all series of a response. A response at this limit takes about ten
/// megabytes, both in memory and as JSON.
const TOTAL_POINTS_MAX: u64 = 200_000;

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct HistoryQuery {
    /// Topic patterns, separated by `|`. `+` matches one level, and `#` all remaining levels.
    #[param(value_type = String, example = "metrics/#")]
    r#match: Patterns,
    /// The start of the range, in Unix milliseconds. The default is five minutes before the end.
    #[param(value_type = Option<u64>)]
    from: Option<UnixMillis>,
    /// The end of the range, in Unix milliseconds. The default is now.
    #[param(value_type = Option<u64>)]
    to: Option<UnixMillis>,
    /// The maximum number of steps.
    #[param(minimum = 1, maximum = 1000, default = 289)]
    points: Option<u64>,
    /// At most 16 fields of the payload, separated by commas.
    #[param(default = "value")]
    fields: Option<String>,
    /// How far the clock that set the records' timestamps lags the broker's clock, in milliseconds. Negative if it is
    /// ahead.
    #[param(default = 0)]
    behind: Option<i64>,
}

/// Returns values over time, downsampled to steps.
///
/// Up to 15 minutes are read from samples. A longer range is read from the longest rollup that is no longer than a
/// step: a minute, five minutes, or an hour (`rollup/30d`). Steps are multiples of the rollup interval and aligned to
/// it. Hourly rollups are kept for 30 days. Samples and other rollups follow the log's retention.
#[utoipa::path(get, path = "/api/history", params(HistoryQuery),
    responses((status = 200, description = "A series for each topic and field", body = History)))]
pub(crate) async fn handler(
    context: ReadContext,
    Query(query): Query<HistoryQuery>,
) -> Result<Response, Problem> {
    let now_ms = context.store.now_us() / 1000;
    let to = query.to.map_or(now_ms, |UnixMillis(ms)| ms);
    let from = query.from.map_or(to.saturating_sub(DEFAULT_RANGE_MS), |UnixMillis(ms)| ms);
    if from >= to {
        return Err(Problem::bad_request(format!("from ({from}) must be before to ({to})")));
    }
    let points = query.points.unwrap_or(POINTS_DEFAULT);
    if !(1..=POINTS_MAX).contains(&points) {
        return Err(Problem::bad_request(format!(
            "points must be a number from 1 to {POINTS_MAX}"
        )));
    }
    let fields = query.fields.as_deref().unwrap_or("value");
    let fields: Vec<_> = fields.split(',').map(str::to_owned).collect();
    if fields.len() > FIELDS_MAX {
        return Err(Problem::bad_request(format!("fields must list at most {FIELDS_MAX} fields")));
    }
    let Patterns(patterns) = query.r#match;
    let clock_offset_ms = query.behind.unwrap_or_default();
    let topics = patterns.iter().cloned().chain(Pattern::new(ROLLUP_TOPICS)).collect();
    let read = context.read(topics, move |store, _| {
        let series_count = store.history_series_count(&patterns, from)? * fields.len();
        if series_count > SERIES_MAX {
            return Err(Problem::bad_request(format!(
                "this request selects {series_count} series, but the limit is {SERIES_MAX}: use a narrower pattern, or fewer fields"
            )));
        }
        let points = points.min(TOTAL_POINTS_MAX / (series_count as u64).max(1));
        let grid = store.history_grid(&patterns, from..to, points)?;
        let history::TimeGrid { from_ms, to_ms, step_ms } = grid;
        let series =
            store.history(&history::HistoryQuery { patterns, fields, grid, clock_offset_ms })?;
        let envelope = json!({"now": now_ms, "from": from_ms, "to": to_ms, "step": step_ms});
        let mut out = envelope.to_string().into_bytes();
        out.pop();
        out.extend_from_slice(b",\"series\":[");
        series.iter().for_each(|series| series.put_json(&mut out));
        out.extend_from_slice(b"]}");
        Ok(out)
    });
    read.await
}
