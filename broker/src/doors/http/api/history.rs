//! `GET /api/history?match=PATTERN&from=MS&to=MS&points=N&fields=value,…&behind=MS`: returns the values of
//! the matching topics over a time range, reduced to `points` steps.
//!
//! The timestamps of the values may come from a clock other than the broker's. `behind` is the number of
//! milliseconds by which that clock lags the broker's clock. The store's module `history` decides which
//! records are read.

use aklight_store::history;
use axum::extract::{ConnectInfo, State};
use axum::response::Response;
use serde::Deserialize;
use serde_json::json;
use utoipa::IntoParams;

use super::{Api, Asked, Moment, Patterns, Visitor, parameters};
use crate::doors::http::limited::Lease;
use crate::doors::http::problem::Problem;
use crate::doors::http::schemas::History;

/// The length of the time range in milliseconds, if the request does not contain `from`.
const SPAN_MS: u64 = 5 * 60_000;

/// The default number of time steps in a reply. It is about the width of a chart in pixels. The value lets a chart of
/// 24 hours use steps of five minutes: 288 steps, plus one because the chart may begin in the middle of a step.
const POINTS_DEFAULT: u64 = 289;
const POINTS_MAX: u64 = 1000;

/// The maximum number of time series in a reply. A reply has one series for each combination of topic and field.
const LINES_MAX: usize = 2000;
const FIELDS_MAX: usize = 16;

/// The maximum total number of time steps in all series of a reply. A reply at this limit takes about ten
/// megabytes, both in memory and as JSON.
const STEPS_MAX: u64 = 200_000;

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct HistoryQuery {
    /// Patterns of topics, with `|` between them. `+` stands for one level, and `#` for all further levels.
    #[param(value_type = String, example = "metrics/#")]
    r#match: Patterns,
    /// The beginning, in Unix milliseconds. The default is five minutes before the end.
    #[param(value_type = Option<u64>)]
    from: Option<Moment>,
    /// The end, in Unix milliseconds. The default is now.
    #[param(value_type = Option<u64>)]
    to: Option<Moment>,
    /// The maximum number of steps.
    #[param(minimum = 1, maximum = 1000, default = 289)]
    points: Option<u64>,
    /// At most 16 fields of the payload, with commas between them.
    #[param(default = "value")]
    fields: Option<String>,
    /// How many milliseconds the clock of the records' times is behind the broker's clock. Negative if it is ahead.
    #[param(default = 0)]
    behind: Option<i64>,
}

/// Returns values over time, reduced to steps.
///
/// Up to 15 minutes are read from samples. A longer range is read from the longest rollup that is no longer than a
/// step: a minute, five minutes, or an hour (`rollup/30d`). Steps are whole multiples of the rollup, and begin where
/// it does. Hours are kept for 30 days, and everything else as long as the log.
#[utoipa::path(get, path = "/api/history", params(HistoryQuery),
    responses((status = 200, description = "A series for each topic and field", body = History)))]
pub(crate) async fn answer(
    State(api): State<Api>,
    Visitor(store): Visitor,
    ConnectInfo(lease): ConnectInfo<Lease>,
    asked: Asked<HistoryQuery>,
) -> Result<Response, Problem> {
    let question = parameters(asked)?;
    let now_ms = store.now_us() / 1000;
    let to = question.to.map_or(now_ms, |Moment(ms)| ms);
    let from = question.from.map_or(to.saturating_sub(SPAN_MS), |Moment(ms)| ms);
    if from >= to {
        return Err(Problem::nonsense(format!("from ({from}) must be before to ({to})")));
    }
    let points = question.points.unwrap_or(POINTS_DEFAULT);
    if !(1..=POINTS_MAX).contains(&points) {
        return Err(Problem::nonsense(format!("points must be a number from 1 to {POINTS_MAX}")));
    }
    let fields = question.fields.as_deref().unwrap_or("value");
    let fields: Vec<_> = fields.split(',').map(str::to_owned).collect();
    if fields.len() > FIELDS_MAX {
        return Err(Problem::nonsense(format!("at most {FIELDS_MAX} fields at once")));
    }
    let Patterns(patterns) = question.r#match;
    let behind_ms = question.behind.unwrap_or_default();
    let read = api.read(store, &lease, move |store, _| {
        let lines = store.history_lines(&patterns, from)? * fields.len();
        if lines > LINES_MAX {
            return Err(Problem::nonsense(format!(
                "this request asks for {lines} lines, but an answer has at most {LINES_MAX}: use a narrower pattern, or fewer fields"
            )));
        }
        let points = points.min(STEPS_MAX / (lines as u64).max(1));
        let grid = store.history_grid(&patterns, from..to, points)?;
        let history::Grid { from_ms, to_ms, step_ms } = grid;
        let series =
            store.history(&history::HistoryQuestion { patterns, fields, grid, behind_ms })?;
        let head = json!({"now": now_ms, "from": from_ms, "to": to_ms, "step": step_ms});
        let mut out = head.to_string().into_bytes();
        out.pop();
        out.extend_from_slice(b",\"series\":[");
        series.iter().for_each(|series| series.put_json(&mut out));
        out.extend_from_slice(b"]}");
        Ok(out)
    });
    read.await
}
