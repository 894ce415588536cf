//! `POST /api/v1/write`: Prometheus remote write [1.0](https://prometheus.io/docs/specs/prw/remote_write_spec/) and
//! [2.0](https://prometheus.io/docs/specs/prw/remote_write_spec_2_0/).
//!
//! The sender retries a request after 5xx, and never after 4xx. So samples that are permanently rejected get 400, after
//! the others are stored. Exemplars are not stored, and version 2.0 reports that.

mod histogram;

use std::sync::Arc;

use aklight_common::labels::NAME;
use aklight_common::series::{LABELS_BYTES_MAX, MetricType, SeriesError, family_names};
use aklight_store::history::{Point, SampleBatch};
use axum::body::Bytes;
use axum::extract::{Query, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use histogram::WireHistogram;
use parking_lot::Mutex;
use prost::Message;
use serde::Deserialize;

use super::{DECODED_BYTES_MAX, check_memory, check_size, decode, next_field, too_large};
use crate::body::header_text;
use crate::problem::Problem;
use crate::{AuthenticatedStore, SharedState};

/// The memory for decoding a bucket of a histogram, which may take one byte in a body.
const BUCKET_BYTES: usize = 32;

#[derive(Message)]
struct Sample {
    #[prost(double, tag = "1")]
    value: f64,
    #[prost(int64, tag = "2")]
    ms: i64,
}

/// The parts of a series of version 2.0 that refer to the request's strings.
#[derive(Message)]
struct SeriesReferences {
    #[prost(uint32, repeated, tag = "1")]
    labels: Vec<u32>,
    #[prost(message, optional, tag = "5")]
    metadata: Option<Metadata>,
}

#[derive(Message)]
struct Metadata {
    #[prost(int32, tag = "1")]
    r#type: i32,
    #[prost(uint32, tag = "3")]
    help: u32,
    #[prost(uint32, tag = "4")]
    unit: u32,
}

/// The metadata of version 1.0, which has the same types.
#[derive(Message)]
struct FamilyMetadata {
    #[prost(int32, tag = "1")]
    r#type: i32,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "4")]
    help: String,
    #[prost(string, tag = "5")]
    unit: String,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct WriteParams {
    /// Whether the samples are history from another system. No threshold rule is then applied to them.
    imported: Option<bool>,
}

const fn metric_type(code: i32) -> MetricType {
    match code {
        1 => MetricType::Counter,
        2 => MetricType::Gauge,
        3 => MetricType::Histogram,
        4 => MetricType::GaugeHistogram,
        5 => MetricType::Summary,
        6 => MetricType::Info,
        7 => MetricType::StateSet,
        _ => MetricType::Unknown,
    }
}

/// Adds the series of a request to a batch.
struct RequestDecoder<'a, 'b> {
    batch: &'b mut SampleBatch,
    /// The labels and the points of the current series.
    labels: Vec<(&'a str, &'a str)>,
    points: Vec<Point>,
    points_bytes: usize,
    /// Why the current series is refused, if it is.
    error: Option<String>,
    /// The number of points so far, and the ordinals of those that are histograms.
    count: usize,
    histograms: Vec<usize>,
}

/// How many points of a request were stored.
#[derive(Clone, Copy, Default)]
struct WrittenCounts {
    samples: usize,
    histograms: usize,
}

/// Stores samples that Prometheus sends by remote write 1.0 or 2.0.
///
/// The body is compressed with Snappy's block format. If some samples are rejected, the others are stored, and the
/// response is 400 and names them.
#[cfg_attr(test, utoipa::path(post, path = "/api/v1/write", params(WriteParams),
    request_body(content = String, content_type = "application/x-protobuf"),
    responses((status = 204, description = "All samples are stored"),
        (status = 413, description = "The request is too large"),
        (status = 415, description = "The body is not remote write 1.0 or 2.0"))))]
pub(crate) async fn write(
    State(state): State<SharedState>,
    AuthenticatedStore(store): AuthenticatedStore,
    Query(params): Query<WriteParams>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, Problem> {
    let content_type = header_text(&headers, CONTENT_TYPE)
        .unwrap_or("")
        .replace([' ', '"'], "");
    let is_version_2 = match content_type.strip_prefix("application/x-protobuf") {
        Some("" | ";proto=prometheus.WriteRequest") => false,
        Some(";proto=io.prometheus.write.v2.Request") => true,
        _ => {
            let text = "send remote write 1.0 or 2.0, with the header Content-Type: application/x-protobuf";
            return Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text));
        }
    };

    let written = Arc::new(Mutex::new(WrittenCounts::default()));
    let decoder_written = written.clone();
    let add = move |batch: &mut SampleBatch| -> Result<(), Problem> {
        batch.is_imported = params.imported.unwrap_or_default();
        let counts = add_samples(&body, is_version_2, batch)?;
        *decoder_written.lock() = counts;
        Ok(())
    };
    let rejections = super::store(&state, store, add).await?;

    let WrittenCounts {
        samples,
        histograms,
    } = *written.lock();
    let headers = [
        ("x-prometheus-remote-write-samples-written", samples),
        ("x-prometheus-remote-write-histograms-written", histograms),
        ("x-prometheus-remote-write-exemplars-written", 0),
    ];
    let status = if rejections.count() > 0 {
        Err(Problem::bad_request(rejections))
    } else {
        Ok(StatusCode::NO_CONTENT)
    };
    Ok((headers, status).into_response())
}

/// Returns the number of floats and of histograms that are not rejected.
fn add_samples(
    body: &[u8],
    is_version_2: bool,
    batch: &mut SampleBatch,
) -> Result<WrittenCounts, Problem> {
    let invalid =
        |error| Problem::bad_request(format!("the body is not compressed with Snappy: {error}"));
    if snap::raw::decompress_len(body).map_err(invalid)? > DECODED_BYTES_MAX {
        return Err(too_large());
    }

    let request = snap::raw::Decoder::new()
        .decompress_vec(body)
        .map_err(invalid)?;
    check_size(&request)?;
    let mut decoder = RequestDecoder {
        batch,
        labels: Vec::new(),
        points: Vec::new(),
        points_bytes: 0,
        error: None,
        count: 0,
        histograms: Vec::new(),
    };

    let mut symbols = Vec::new();
    for_each_field(&request, |number, content| match (number, is_version_2) {
        (1, false) => decoder.add_series_1(content),
        (3, false) => {
            let FamilyMetadata {
                r#type,
                name,
                help,
                unit,
            } = decode(content)?;
            decoder
                .batch
                .describe_without_source(&name, metric_type(r#type), &unit, &help)?;
            if decoder.batch.is_too_large() {
                Err(too_large())
            } else {
                Ok(())
            }
        }
        (4, true) => {
            symbols.push(std::str::from_utf8(content).ok());
            Ok(())
        }
        // Unknown fields are ignored, so a request of the other version would succeed and store nothing.
        (1, true) | (5, false) => Err(Problem::bad_request(
            "the body is not of the version that the header Content-Type names",
        )),
        _ => Ok(()),
    })?;

    if is_version_2 {
        for_each_field(&request, |number, content| {
            if number == 5 {
                decoder.add_series_2(content, &symbols)
            } else {
                Ok(())
            }
        })?;
    }

    let rejections = &decoder.batch.rejections;
    let histograms = decoder
        .histograms
        .iter()
        .filter(|ordinal| !rejections.contains(**ordinal))
        .count();
    Ok(WrittenCounts {
        samples: decoder.count - rejections.count() - histograms,
        histograms,
    })
}

/// Passes the number and the content of each string or message in a message to `visit`.
#[inline]
fn for_each_field<'a>(
    mut message: &'a [u8],
    mut visit: impl FnMut(u32, &'a [u8]) -> Result<(), Problem>,
) -> Result<(), Problem> {
    while !message.is_empty() {
        let (number, content) = next_field(&mut message)
            .ok_or_else(|| Problem::bad_request("the body is not valid Protocol Buffers"))?;
        if let Some(content) = content {
            visit(number, content)?;
        }
    }
    Ok(())
}

impl<'a> RequestDecoder<'a, '_> {
    fn add_series_1(&mut self, series: &'a [u8]) -> Result<(), Problem> {
        for_each_field(series, |number, content| match number {
            1 => {
                let mut label = [Some(""); 2];
                for_each_field(content, |number, text| {
                    if let Some(part) = label.get_mut(number as usize - 1) {
                        *part = std::str::from_utf8(text).ok();
                    }
                    Ok(())
                })?;
                self.push_label(label);
                Ok(())
            }
            2 | 4 => self.push_point(content, number == 4),
            _ => Ok(()),
        })?;
        self.finish_series()?;
        Ok(())
    }

    fn add_series_2(&mut self, series: &[u8], symbols: &[Option<&'a str>]) -> Result<(), Problem> {
        check_memory(&self.batch.budget, series.len() * 2 * size_of::<u32>())?;
        let SeriesReferences { labels, metadata } = decode(series)?;
        let (pairs, []) = labels.as_chunks() else {
            return Err(Problem::bad_request(
                "a series has an odd number of label references",
            ));
        };

        let symbol = |index: u32| {
            symbols
                .get(index as usize)
                .copied()
                .ok_or_else(|| Problem::bad_request(format!("there is no symbol {index}")))
        };
        for &[name, value] in pairs {
            self.push_label([symbol(name)?, symbol(value)?]);
        }

        for_each_field(series, |number, content| {
            if matches!(number, 2 | 3) {
                self.push_point(content, number == 3)
            } else {
                Ok(())
            }
        })?;

        let (Some(name), Some(metadata)) = (self.finish_series()?, metadata) else {
            return Ok(());
        };
        let kind = metric_type(metadata.r#type);
        let unit = symbol(metadata.unit)?.unwrap_or_default();
        let help = symbol(metadata.help)?.unwrap_or_default();
        let has_suffix = matches!(
            kind,
            MetricType::Histogram | MetricType::GaugeHistogram | MetricType::Summary
        ) && !name.ends_with("_total");
        let family = if has_suffix {
            family_names(name).nth(1)
        } else {
            None
        };
        if kind != MetricType::Unknown || !unit.is_empty() || !help.is_empty() {
            self.batch
                .describe(family.unwrap_or(name), kind, unit, help);
        }
        Ok(())
    }

    /// Adds a label to the current series. A part that is not UTF-8 is `None`.
    fn push_label(&mut self, label: [Option<&'a str>; 2]) {
        if self.labels.len() > LABELS_BYTES_MAX {
            self.error
                .get_or_insert_with(|| SeriesError::TooLong.to_string());
        } else if let [Some(name), Some(value)] = label {
            self.labels.push((name, value));
        } else {
            self.error
                .get_or_insert_with(|| "a label is not valid UTF-8".to_owned());
        }
    }

    fn push_point(&mut self, content: &[u8], is_histogram: bool) -> Result<(), Problem> {
        self.points_bytes += 2 * size_of::<Point>();
        if is_histogram {
            self.points_bytes += size_of::<WireHistogram>() + content.len() * BUCKET_BYTES;
        }
        if self.points_bytes > self.batch.budget.bytes_left() {
            return Err(too_large());
        }

        let (ms, value) = if is_histogram {
            self.histograms.push(self.count);
            decode::<WireHistogram>(content)?.into_sample()
        } else {
            let Sample { value, ms } = decode(content)?;
            (ms, value.into())
        };
        self.points.push(Point {
            ms,
            value,
            ordinal: self.count,
            delta: None,
        });
        self.count += 1;
        Ok(())
    }

    /// Adds the current series to the batch. Returns its name if any of its points is accepted.
    fn finish_series(&mut self) -> Result<Option<&'a str>, Problem> {
        let name = self
            .labels
            .iter()
            .find(|(name, _)| *name == NAME)
            .map_or("", |&(_, value)| value);
        let rejected = self.batch.rejections.count();
        match self.error.take() {
            _ if self.points.is_empty() => {}
            Some(reason) => self.batch.rejections.add(
                &reason,
                name,
                self.points.iter().map(|point| point.ordinal),
            ),
            None => super::add(self.batch, &mut self.labels, &self.points)?,
        }

        let is_accepted = self.batch.rejections.count() - rejected < self.points.len();
        self.labels.clear();
        self.points.clear();
        self.points_bytes = 0;
        Ok(is_accepted.then_some(name))
    }
}
