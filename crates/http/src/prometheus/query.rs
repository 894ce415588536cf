//! `/api/v1/query` and `/api/v1/query_range`: evaluates PromQL, and writes the result as Prometheus does.

use std::io::Write;

use aklight_promql::{Error, EvalSteps, Labels, QueryResult, ResultSeries};
use axum::Json;
use serde_json::{Value, json};

use super::params::{InstantParams, QueryParams, RangeParams, required};
use super::samples::LogQuerier;
use super::{Deadline, is_too_large, put};

/// The Prometheus version that AKLight reports and imitates. Grafana uses it to decide which requests to send.
const COMPAT_VERSION: &str = "2.42.0";

const DOWNSAMPLED_INFO: &str = "This range has many samples or is older than the retention, so it was computed from some of the samples or from hourly values.";

endpoint!(
    /// Evaluates an instant query.
    instant, instant_form, "/api/v1/query", InstantParams, instant_query
);

endpoint!(
    /// Evaluates a range query.
    range, range_form, "/api/v1/query_range", RangeParams, range_query
);

/// Returns the Prometheus version that this API is compatible with.
#[utoipa::path(get, path = "/api/v1/status/buildinfo",
    responses((status = 200, description = "The result", body = super::SuccessResponse)))]
pub(crate) async fn build_info() -> Json<Value> {
    let revision = concat!("AKLight ", env!("CARGO_PKG_VERSION"));
    Json(json!({"status": "success", "data": {"version": COMPAT_VERSION, "revision": revision}}))
}

fn instant_query(
    deadline: Deadline<'_>,
    params: &QueryParams,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    let ms = params.time("time")?.unwrap_or((deadline.store.now_us() / 1000).cast_signed());
    let mut querier = LogQuerier::new(deadline);
    let value_of = |series: &ResultSeries| series.values[0].unwrap_or(f64::NAN);
    match params.query()?.instant_query(ms, &mut querier)? {
        QueryResult::Scalar(series) => {
            put_result(out, "scalar", |out| put_point(out, ms, value_of(&series)))
        }
        QueryResult::Text(text) => {
            put_result(out, "string", |out| put(out, &(ms as f64 / 1000.0, text)))
        }
        QueryResult::Vector(series_list) => put_result(out, "vector", |out| {
            put_list(out, &series_list, |out, it| {
                put_series(out, &it.labels, "value", |out| put_point(out, ms, value_of(it)))
            });
        }),
        QueryResult::Range(series) => {
            let points = series.iter().map(|it| it.samples.iter().map(|it| (it.ms, it.value)));
            put_matrix(out, series.iter().map(|it| &it.labels).zip(points));
        }
    }
    put_infos(out, &querier);
    Ok(())
}

fn range_query(
    deadline: Deadline<'_>,
    params: &QueryParams,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    let [start_ms, end_ms] = ["start", "end"].map(|name| required(name, params.time(name)?));
    let steps = EvalSteps::new(start_ms?, end_ms?, required("step", params.step()?)?)?;
    let mut querier = LogQuerier::new(deadline);
    let series_list = params.query()?.range_query(steps, &mut querier)?;
    let present = |(ms, value): (i64, &Option<f64>)| Some((ms, (*value)?));
    let points = series_list.iter().map(|it| steps.times().zip(&it.values).filter_map(present));
    put_matrix(out, series_list.iter().map(|it| &it.labels).zip(points));
    put_infos(out, &querier);
    Ok(())
}

fn put_infos(out: &mut Vec<u8>, querier: &LogQuerier<'_>) {
    if querier.is_downsampled {
        out.extend_from_slice(b",\"infos\":");
        put(out, &[DOWNSAMPLED_INFO]);
    }
}

// Writing to memory cannot fail, so the results of `write!` are ignored below.

fn put_result(out: &mut Vec<u8>, kind: &str, write: impl FnOnce(&mut Vec<u8>)) {
    let _ = write!(out, r#"{{"resultType":"{kind}","result":"#);
    write(out);
    out.push(b'}');
}

fn put_matrix<'a>(
    out: &mut Vec<u8>,
    series: impl Iterator<Item = (&'a Labels, impl Iterator<Item = (i64, f64)>)>,
) {
    put_result(out, "matrix", |out| {
        put_list(out, series, |out, (labels, points)| {
            put_series(out, labels, "values", |out| {
                put_list(out, points, |out, (ms, it)| put_point(out, ms, it))
            });
        });
    });
}

fn put_list<T>(
    out: &mut Vec<u8>,
    items: impl IntoIterator<Item = T>,
    write: impl Fn(&mut Vec<u8>, T),
) {
    out.push(b'[');
    for (index, item) in items.into_iter().enumerate() {
        if is_too_large(out) {
            break;
        }
        out.extend((index > 0).then_some(b','));
        write(out, item);
    }
    out.push(b']');
}

fn put_series(out: &mut Vec<u8>, labels: &Labels, field: &str, write: impl FnOnce(&mut Vec<u8>)) {
    out.extend_from_slice(b"{\"metric\":");
    put(out, labels);
    let _ = write!(out, r#","{field}":"#);
    write(out);
    out.push(b'}');
}

/// Writes `[seconds,"value"]`.
fn put_point(out: &mut Vec<u8>, ms: i64, value: f64) {
    out.push(b'[');
    if ms % 1000 == 0 {
        put(out, &(ms / 1000))
    } else {
        put(out, &(ms as f64 / 1000.0))
    }
    out.extend_from_slice(b",\"");
    match value {
        f64::INFINITY => out.extend_from_slice(b"+Inf"),
        f64::NEG_INFINITY => out.extend_from_slice(b"-Inf"),
        _ if value.is_nan() => out.extend_from_slice(b"NaN"),
        _ => put(out, &value),
    }
    out.truncate(out.len() - if out.ends_with(b".0") { 2 } else { 0 });
    out.extend_from_slice(b"\"]");
}
