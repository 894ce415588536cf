//! `GET /api/history?match=PATTERN&from=MS&to=MS&points=N&fields=value,…&behind=MS`: returns the values of
//! the matching topics over a time range, reduced to `points` steps.
//!
//! The timestamps of the values may come from a clock other than the broker's. `behind` is the number of
//! milliseconds by which that clock lags the broker's clock.

use aklight_common::Pattern;
use aklight_protocol::api::{History, HistorySeries};
use aklight_store::history::{Chart, ChartRequest};
use axum::extract::Query;
use axum::response::Response;
use serde::Deserialize;

use super::{Patterns, ReadContext, UnixMillis};
use crate::problem::Problem;

/// The length of the time range if `from` is omitted.
const DEFAULT_RANGE_MS: u64 = 5 * 60_000;

/// The default number of time steps in a response. It is about the width of a chart in pixels. The value lets a chart
/// of 24 hours use steps of five minutes: 288 steps, plus one because the chart may begin in the middle of a step.
const POINTS_DEFAULT: u64 = 289;
const POINTS_MAX: u64 = 1000;

const FIELDS_MAX: usize = 16;

#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct HistoryQuery {
    /// Topic patterns, separated by `|`. `+` matches one level, and `#` all remaining levels.
    #[cfg_attr(test, param(value_type = String, example = "metrics/#"))]
    r#match: Patterns,
    /// The start of the range, in Unix milliseconds. The default is five minutes before the end.
    #[cfg_attr(test, param(value_type = Option<u64>))]
    from: Option<UnixMillis>,
    /// The end of the range, in Unix milliseconds. The default is now.
    #[cfg_attr(test, param(value_type = Option<u64>))]
    to: Option<UnixMillis>,
    /// The maximum number of steps.
    #[cfg_attr(test, param(minimum = 1, maximum = 1000, default = 289))]
    points: Option<u64>,
    /// At most 16 fields of the payload, separated by commas.
    #[cfg_attr(test, param(default = "value"))]
    fields: Option<String>,
    /// How far the clock that set the records' timestamps lags the broker's clock, in milliseconds. Negative if it is
    /// ahead.
    #[cfg_attr(test, param(default = 0))]
    behind: Option<i64>,
}

/// Returns values over time, reduced to steps.
///
/// Each step has the mean, the minimum and the maximum of all its samples. In a range of over 15 minutes, steps are
/// whole minutes or hours, and are aligned to them. Only topics below `metrics/` have a history.
#[cfg_attr(test, utoipa::path(get, path = "/api/history", params(HistoryQuery),
    responses((status = 200, description = "A series for each topic and field", body = History),
        (status = 409, description = "The query needs too much memory or time"))))]
pub(crate) async fn handler(
    context: ReadContext,
    Query(query): Query<HistoryQuery>,
) -> Result<Response, Problem> {
    let now_ms = context.store.now_ms();
    let to = query.to.map_or(now_ms, |UnixMillis(ms)| ms);
    let from = query
        .from
        .map_or(to.saturating_sub(DEFAULT_RANGE_MS), |UnixMillis(ms)| ms);
    if from >= to {
        return Err(Problem::bad_request(format!(
            "from ({from}) must be before to ({to})"
        )));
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
        return Err(Problem::bad_request(format!(
            "fields must list at most {FIELDS_MAX} fields"
        )));
    }

    let Patterns(patterns) = query.r#match;
    let metrics = Pattern::new("metrics/+/#").map_err(Problem::internal)?;
    if let Some(pattern) = patterns
        .iter()
        .find(|pattern| pattern.intersection(&metrics).is_none())
    {
        return Err(Problem::bad_request(format!(
            "{pattern} has no history: only topics below metrics/ do; /api/records returns records"
        )));
    }

    context.authorize_series(&patterns)?;
    let request = ChartRequest {
        patterns,
        fields,
        range: from.cast_signed()..to.cast_signed(),
        points: points as usize,
        clock_offset_ms: query.behind.unwrap_or_default(),
    };
    context
        .query(move |reader| {
            let response = to_history(reader.chart(&request)?, now_ms);
            serde_json::to_vec(&response).map_err(Problem::internal)
        })
        .await
}

/// Converts a chart. Its times are not negative, because those of a request are not.
fn to_history(chart: Chart, now_ms: u64) -> History {
    let mut series = Vec::new();
    for line in chart.series {
        let points = line.points.into_iter().map(|point| {
            (
                point.start_ms.cast_unsigned(),
                point.mean,
                point.min,
                point.max,
            )
        });
        series.push(HistorySeries {
            topic: line.topic,
            field: line.field,
            unit: line.unit,
            points: points.collect(),
        });
    }

    History {
        now: now_ms,
        from: chart.from.cast_unsigned(),
        to: chart.to.cast_unsigned(),
        step: chart.step.cast_unsigned(),
        series,
    }
}
