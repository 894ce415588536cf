//! `POST /api/v1/write`: Prometheus remote write 1.0 (<https://prometheus.io/docs/specs/prw/remote_write_spec/>).
//!
//! The sender retries a request after 5xx, and never after 4xx. So samples that are permanently rejected get 400, after
//! the others are stored. Exemplars and metadata are ignored.

use aklight_common::series::{MetricFamily, MetricType};
use aklight_promql::NAME;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use prost::Message;

use super::batch::{Point, SampleBatch};
use super::{DECODED_BYTES_MAX, decode, decode_request, too_large};
use crate::body::header_text;
use crate::problem::Problem;
use crate::{AuthenticatedStore, SharedState};

/// Prometheus's staleness marker.
const STALE_NAN_BITS: u64 = 0x7ff0_0000_0000_0002;

#[derive(Message)]
struct WriteRequest {
    /// The series, not decoded yet. Each holds a [`TimeSeries`] as Protocol Buffers.
    #[prost(bytes = "bytes", repeated, tag = "1")]
    series: Vec<Bytes>,
}

#[derive(Message)]
struct TimeSeries {
    #[prost(message, repeated, tag = "1")]
    labels: Vec<Label>,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Sample>,
    #[prost(message, repeated, tag = "4")]
    histograms: Vec<()>,
}

#[derive(Message)]
struct Label {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Message)]
struct Sample {
    #[prost(double, tag = "1")]
    value: f64,
    #[prost(int64, tag = "2")]
    ts_ms: i64,
}

/// Stores samples that Prometheus sends by remote write 1.0.
///
/// The body is a `WriteRequest` in Snappy's block format. If some samples are rejected, the others are stored, and the
/// response is 400 and names them.
#[utoipa::path(post, path = "/api/v1/write",
    request_body(content = String, content_type = "application/x-protobuf"),
    responses((status = 204, description = "All samples are stored"),
        (status = 413, description = "The request is too large"),
        (status = 415, description = "The body is not remote write 1.0")))]
pub(crate) async fn write(
    State(state): State<SharedState>,
    AuthenticatedStore(store): AuthenticatedStore,
    headers: HeaderMap,
    body: Bytes,
) -> Result<StatusCode, Problem> {
    let content_type = header_text(&headers, CONTENT_TYPE).unwrap_or("").replace([' ', '"'], "");
    let parameters = content_type.strip_prefix("application/x-protobuf");
    if !matches!(parameters, Some("" | ";proto=prometheus.WriteRequest")) {
        let text = "send remote write 1.0, with the header Content-Type: application/x-protobuf";
        return Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text));
    }
    let rejections = super::store(state, store, move |batch| add_samples(&body, batch)).await?;
    if rejections.count() > 0 {
        return Err(Problem::bad_request(rejections));
    }
    Ok(StatusCode::NO_CONTENT)
}

fn add_samples(body: &[u8], batch: &mut SampleBatch) -> Result<(), Problem> {
    let invalid =
        |error| Problem::bad_request(format!("the body is not compressed with Snappy: {error}"));
    if snap::raw::decompress_len(body).map_err(invalid)? > DECODED_BYTES_MAX {
        return Err(too_large());
    }
    let request: WriteRequest =
        decode_request(snap::raw::Decoder::new().decompress_vec(body).map_err(invalid)?.into())?;
    let mut ordinals = 0..;
    for series in request.series {
        let TimeSeries { labels, samples, histograms } = decode(&series[..])?;
        let name = labels.iter().find(|label| label.name == NAME).map_or("", |label| &label.value);
        if !histograms.is_empty() {
            let points = ordinals.by_ref().take(histograms.len());
            batch.rejections.add("native histograms are not supported", name, points);
        }
        let point = |(sample, ordinal): (&Sample, usize)| {
            let value = Some(sample.value).filter(|value| value.to_bits() != STALE_NAN_BITS);
            Point {
                ts_ms: sample.ts_ms.try_into().unwrap_or_default(),
                value,
                ordinal,
                delta: None,
            }
        };
        let points: Vec<_> = samples.iter().zip(ordinals.by_ref()).map(point).collect();
        let mut names: Vec<_> = labels.iter().map(|label| &label.name).collect();
        names.sort_unstable();
        if names.windows(2).any(|pair| pair[0] == pair[1]) {
            let rejected = points.iter().map(|it| it.ordinal);
            batch.rejections.add("two labels have the same name", name, rejected);
        } else if !points.is_empty() {
            let labels =
                labels.iter().filter(|it| it.name != NAME).map(|it| (&*it.name, &*it.value));
            let family = MetricFamily { name, kind: MetricType::Unknown, unit: "" };
            batch.add(family, labels.collect(), points)?;
        }
    }
    Ok(())
}
