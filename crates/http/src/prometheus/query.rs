//! `/api/v1/query` and `/api/v1/query_range`: evaluates PromQL, and writes the result as Prometheus does.

use std::io::Write;

use aklight_common::histogram::Histogram;
use aklight_common::labels::Labels;
use aklight_common::sample::{Value, format_float};
use aklight_promql::{Annotations, Error, EvalSteps, QueryResult};
use aklight_store::history::HistoryReader;
use axum::Json;
use serde_json::json;

#[cfg(test)]
use super::params::{InstantParams, RangeParams};
use super::params::{QueryParams, required};
use super::{is_too_large, put};

/// The Prometheus version that AKLight reports and imitates. Grafana uses it to decide which requests to send.
const COMPAT_VERSION: &str = "3.5.0";

endpoint!(
    /// Evaluates an instant query.
    instant,
    instant_form,
    "/api/v1/query",
    InstantParams,
    respond_with_series(instant_query)
);

endpoint!(
    /// Evaluates a range query.
    range,
    range_form,
    "/api/v1/query_range",
    RangeParams,
    respond_with_series(range_query)
);

endpoint!(
    /// Returns an empty list, because exemplars are not stored.
    exemplars,
    exemplars_form,
    "/api/v1/query_exemplars",
    InstantParams,
    respond_with_series(put_exemplars)
);

fn put_exemplars(
    reader: &HistoryReader,
    params: &QueryParams,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    params.query(reader.budget())?;
    out.extend_from_slice(b"[]");
    Ok(())
}

/// Returns the Prometheus version that this API is compatible with.
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/status/buildinfo",
    responses((status = 200, description = "The result", body = super::SuccessResponse))))]
pub(crate) async fn build_info() -> Json<serde_json::Value> {
    let revision = concat!("AKLight ", env!("CARGO_PKG_VERSION"));
    Json(json!({"status": "success", "data": {"version": COMPAT_VERSION, "revision": revision}}))
}

fn instant_query(
    reader: &HistoryReader,
    params: &QueryParams,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    let ms = params.time("time")?.unwrap_or(reader.now_ms());
    let limit = params.limit()?;

    let mut annotations = Annotations::default();
    match params
        .query(reader.budget())?
        .instant_query(ms, reader, &mut annotations)?
    {
        QueryResult::Scalar(value) => {
            put_result(out, "scalar", |out| put_point(out, ms, &value.into()))
        }
        QueryResult::Text(text) => {
            put_result(out, "string", |out| put(out, &(ms as f64 / 1000.0, text)))
        }
        QueryResult::Vector(series) => put_result(out, "vector", |out| {
            let series = truncated(series, limit, &mut annotations);
            put_list(out, series, |out, (labels, value)| {
                out.extend_from_slice(b"{\"metric\":");
                put(out, &labels);
                if value.float().is_some() {
                    out.extend_from_slice(b",\"value\":");
                } else {
                    out.extend_from_slice(b",\"histogram\":");
                }
                put_point(out, ms, &value);
                out.push(b'}');
            });
        }),
        QueryResult::Range(series) => {
            let series = truncated(series, limit, &mut annotations);
            let matrix = series.iter().map(|series| {
                let points = series
                    .samples
                    .iter()
                    .map(|sample| (sample.ms, &sample.value));
                (&series.labels, points)
            });
            put_matrix(out, matrix);
        }
    }
    put_annotations(out, &annotations);
    Ok(())
}

fn range_query(
    reader: &HistoryReader,
    params: &QueryParams,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    let start_ms = required("start", params.time("start")?)?;
    let step_ms = required("step", params.step()?)?;
    let end_ms = required("end", params.time("end")?)?;
    let steps = EvalSteps::new(start_ms, end_ms, step_ms)?;

    let mut annotations = Annotations::default();
    let series = params
        .query(reader.budget())?
        .range_query(steps, reader, &mut annotations)?;
    let series = truncated(series, params.limit()?, &mut annotations);

    let matrix = series.iter().map(|series| {
        let points = (0..)
            .zip(&series.values)
            .filter_map(|(step, value)| Some((start_ms + step * step_ms, value.as_ref()?)));
        (&series.labels, points)
    });
    put_matrix(out, matrix);
    put_annotations(out, &annotations);
    Ok(())
}

/// Applies the parameter `limit`, and warns if it removes results.
pub(super) fn truncated<T>(
    mut items: Vec<T>,
    limit: usize,
    annotations: &mut Annotations,
) -> Vec<T> {
    if items.len() > limit {
        annotations
            .warnings
            .insert("results truncated due to limit".to_owned());
        items.truncate(limit);
    }
    items
}

pub(super) fn put_annotations(out: &mut Vec<u8>, Annotations { warnings, infos }: &Annotations) {
    for (name, texts) in [("warnings", warnings), ("infos", infos)] {
        if !texts.is_empty() {
            let _ = write!(out, r#","{name}":"#);
            put(out, texts);
        }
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
    series: impl Iterator<Item = (&'a Labels, impl Iterator<Item = (i64, &'a Value)> + Clone)>,
) {
    put_result(out, "matrix", |out| {
        put_list(out, series, |out, (labels, points)| {
            out.extend_from_slice(b"{\"metric\":");
            put(out, labels);
            for (field, is_float) in [("values", true), ("histograms", false)] {
                let mut points = points
                    .clone()
                    .filter(|(_, value)| value.float().is_some() == is_float)
                    .peekable();
                if points.peek().is_some() {
                    let _ = write!(out, r#","{field}":"#);
                    put_list(out, points, |out, (ms, value)| put_point(out, ms, value));
                }
            }
            out.push(b'}');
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
        if index > 0 {
            out.push(b',');
        }
        write(out, item);
    }
    out.push(b']');
}

/// Writes `[seconds,"value"]`, or `[seconds,{…}]` for a histogram.
fn put_point(out: &mut Vec<u8>, ms: i64, value: &Value) {
    out.push(b'[');
    if ms % 1000 == 0 {
        put(out, &(ms / 1000))
    } else {
        put(out, &(ms as f64 / 1000.0))
    }

    out.push(b',');
    match value {
        Value::Float(value) if value.is_finite() => {
            out.push(b'"');
            put(out, value);
            if out.ends_with(b".0") {
                out.truncate(out.len() - 2);
            }
            out.push(b'"');
        }
        Value::Float(value) => put(out, &format_float(*value)),
        Value::Histogram(histogram) => put_histogram(out, histogram),
    }
    out.push(b']');
}

/// Writes the buckets that have observations. The first number of each says which of its bounds it includes.
fn put_histogram(out: &mut Vec<u8>, histogram: &Histogram) {
    let buckets = histogram
        .buckets()
        .into_iter()
        .filter(|bucket| bucket.count != 0.0)
        .map(|bucket| {
            let boundaries = match histogram.includes_bounds(bucket.lower, bucket.upper) {
                [false, true] => 0,
                [true, false] => 1,
                [false, false] => 2,
                [true, true] => 3,
            };
            (
                boundaries,
                format_float(bucket.lower),
                format_float(bucket.upper),
                format_float(bucket.count),
            )
        });

    let count = format_float(histogram.count);
    let sum = format_float(histogram.sum);
    put(
        out,
        &json!({ "count": count, "sum": sum, "buckets": buckets.collect::<Vec<_>>() }),
    );
}
