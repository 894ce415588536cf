//! OTLP (<https://opentelemetry.io/docs/specs/otlp/>) over gRPC, and over HTTP as Protocol Buffers or JSON.
//!
//! `json` decodes the JSON form, `names` converts metric names to those of Prometheus, and `series` turns
//! points into samples. `logs` stores log records. The response has the encoding of the request.

mod json;
pub(crate) mod logs;
mod names;
mod series;
mod start_times;

use std::io::Read;

use aklight_common::budget::{Budget, DEPTH_MAX};
use aklight_store::StoreHandle;
use aklight_store::history::SampleBatch;
use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use flate2::read::MultiGzDecoder;
use opentelemetry_proto::tonic::collector::metrics::v1::{
    ExportMetricsPartialSuccess, ExportMetricsServiceResponse,
};
use opentelemetry_proto::tonic::metrics::v1::{ExponentialHistogramDataPoint, Metric};
use opentelemetry_proto::tonic::resource::v1::Resource;
use prost::Message;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
pub(super) use start_times::StartTimes;

use super::{
    DECODED_BYTES_MAX, FIELDS_MAX, check_memory, check_size, count_fields, decode, too_large,
};
use crate::body::{header_text, media_type};
use crate::grpc::GrpcRequest;
use crate::problem::Problem;
use crate::{AuthenticatedStore, SharedState, grpc};

const PROTOBUF: &str = "application/x-protobuf";

/// The memory of a decoded data point, and of any other message or string, in bytes. Empty ones take two bytes in a
/// body.
const POINT_BYTES: usize = size_of::<ExponentialHistogramDataPoint>();
const FIELD_BYTES: usize = 128;

/// The depth of the points in a metric, and of the metrics in a request.
const POINT_DEPTH: usize = 2;
const METRIC_DEPTH: usize = 3;

/// Stores metrics that OpenTelemetry sends by OTLP/HTTP.
///
/// The body is an `ExportMetricsServiceRequest`, and may be compressed with gzip. If some points are rejected, the
/// others are stored, and `partialSuccess` names them.
#[cfg_attr(test, utoipa::path(post, path = "/v1/metrics",
    request_body(content((Object = "application/json", example = json!({"resourceMetrics": []})),
        (String = "application/x-protobuf"))),
    responses(
        (status = 200, description = "An `ExportMetricsServiceResponse`",
            content((Object = "application/json"), (String = "application/x-protobuf"))),
        (status = 400, description = "The request is not valid",
            content((Object = "application/json"), (String = "application/x-protobuf"))),
        (status = 413, description = "The request is too large",
            content((Object = "application/json"), (String = "application/x-protobuf"))))))]
pub(crate) async fn export(
    State(state): State<SharedState>,
    AuthenticatedStore(store): AuthenticatedStore,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, Problem> {
    let body = EncodedBody::from_http(&headers, body)?;
    let is_json = body.is_json;
    let response = match store_request(state, store, body).await {
        Ok(partial_success) => {
            // The generated type would write `"partialSuccess": null`.
            let json = match &partial_success {
                Some(partial_success) => json!({ "partialSuccess": partial_success }),
                None => json!({}),
            };
            encode_response(
                &ExportMetricsServiceResponse { partial_success },
                json,
                is_json,
            )
        }
        Err(problem) => encode_error(problem, is_json),
    };
    Ok(response)
}

/// Stores metrics that OpenTelemetry sends by OTLP/gRPC.
///
/// The request needs HTTP/2. Errors are gRPC statuses.
#[cfg_attr(test, utoipa::path(post, path = "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export",
    request_body(content = String, content_type = "application/grpc"),
    responses((status = 200, description = "An `ExportMetricsServiceResponse`", body = String, content_type = "application/grpc"),
        (status = 415, description = "The request is not gRPC"))))]
pub(crate) async fn export_grpc(
    State(state): State<SharedState>,
    AuthenticatedStore(store): AuthenticatedStore,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, Problem> {
    let body = EncodedBody::from_grpc(&headers, &body)?;
    let partial_success = store_request(state, store, body).await?;
    Ok(grpc::response(&ExportMetricsServiceResponse {
        partial_success,
    }))
}

/// Stores a request. Returns what was rejected, if anything was.
async fn store_request(
    state: SharedState,
    store: StoreHandle,
    body: EncodedBody,
) -> Result<Option<ExportMetricsPartialSuccess>, Problem> {
    let shared = state.clone();
    let account = store.principal().name().to_owned();
    let add = move |batch: &mut SampleBatch| {
        let request = body.parse(&batch.budget)?;
        let context = series::RequestContext {
            is_json: body.is_json,
            account: &account,
            start_times: &shared.ingest.start_times,
        };
        series::add(&request, context, batch)
    };
    let rejections = super::store(&state, store, add).await?;
    if rejections.count() == 0 {
        return Ok(None);
    }
    Ok(Some(ExportMetricsPartialSuccess {
        rejected_data_points: rejections.count() as i64,
        error_message: rejections.to_string(),
    }))
}

fn parse_metric(bytes: &[u8], is_json: bool, budget: &Budget) -> Result<Metric, Problem> {
    // One byte can be a count of 64 bits.
    check_memory(budget, bytes.len() * size_of::<u64>())?;
    if is_json {
        check_memory(
            budget,
            memchr::memchr_iter(b'{', bytes).count() * POINT_BYTES,
        )?;
        return json::parse_metric(bytes).map_err(|error| invalid("a metric", &error));
    }

    // The fields of a short metric are not counted, because they cannot exceed the budget.
    if bytes.len() * POINT_BYTES > budget.bytes_left() {
        check_memory(
            budget,
            count_fields(bytes, POINT_DEPTH) * POINT_BYTES
                + count_fields(bytes, DEPTH_MAX) * FIELD_BYTES,
        )?;
    }
    decode(bytes)
}

/// Returns the name of a metric without decoding its points. It is empty if the metric is not valid.
fn parse_name(bytes: &[u8], is_json: bool) -> String {
    let name: Option<Named> = if is_json {
        serde_json::from_slice(bytes).ok()
    } else {
        decode(bytes).ok()
    };
    name.unwrap_or_default().name
}

/// The outer message of a request.
trait ExportMessage: Message + Default + DeserializeOwned {
    /// The name of its only field in Protocol Buffers, in quotes.
    const SNAKE_CASE_FIELD: &'static str;

    fn is_empty(&self) -> bool;
}

impl ExportMessage for ExportRequest {
    const SNAKE_CASE_FIELD: &'static str = "\"resource_metrics\"";

    fn is_empty(&self) -> bool {
        self.resource_metrics.is_empty()
    }
}

/// The body of a request, as it was sent.
struct EncodedBody {
    bytes: Bytes,
    is_json: bool,
    is_gzip: bool,
}

impl EncodedBody {
    fn from_http(headers: &HeaderMap, bytes: Bytes) -> Result<Self, Problem> {
        let unsupported = |text| Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text));
        let is_json = match media_type(headers) {
            "application/json" => true,
            PROTOBUF => false,
            _ => {
                return unsupported(
                    "send Content-Type: application/x-protobuf or application/json",
                );
            }
        };
        let is_gzip = match header_text(headers, CONTENT_ENCODING).unwrap_or_default() {
            "gzip" => true,
            "" | "identity" => false,
            _ => return unsupported("compress the body with gzip, or not at all"),
        };
        Ok(Self {
            bytes,
            is_json,
            is_gzip,
        })
    }

    fn from_grpc(headers: &HeaderMap, body: &Bytes) -> Result<Self, Problem> {
        let GrpcRequest { message, is_gzip } = grpc::parse_request(headers, body)?;
        Ok(Self {
            bytes: message,
            is_json: false,
            is_gzip,
        })
    }

    fn parse<M: ExportMessage>(&self, budget: &Budget) -> Result<M, Problem> {
        let mut body = self.bytes.clone();
        if self.is_gzip {
            let mut decompressed = Vec::new();
            let read = MultiGzDecoder::new(&body[..])
                .take(DECODED_BYTES_MAX as u64 + 1)
                .read_to_end(&mut decompressed);
            read.map_err(|error| Problem::bad_request(format!("the body is not gzip: {error}")))?;
            body = decompressed.into();
        }

        // Every message in JSON begins with a brace or a bracket, so their count is an upper bound for the number of
        // messages.
        let message_count = || memchr::memchr2_iter(b'{', b'[', &body).count();
        if body.len() > DECODED_BYTES_MAX || (self.is_json && message_count() > FIELDS_MAX) {
            return Err(too_large());
        }
        if !self.is_json {
            check_size(&body)?;
            budget
                .charge(count_fields(&body, METRIC_DEPTH) * FIELD_BYTES)
                .map_err(|_| too_large())?;
            return decode(body);
        }

        let request: M =
            serde_json::from_slice(&body).map_err(|error| invalid("the body", &error))?;
        // Unknown fields are ignored, so such a request would succeed and store nothing.
        let has_snake_case =
            || memchr::memmem::find(&body, M::SNAKE_CASE_FIELD.as_bytes()).is_some();
        if request.is_empty() && has_snake_case() {
            return Err(Problem::bad_request(
                "field names must be in camelCase, as in resourceMetrics",
            ));
        }
        Ok(request)
    }
}

fn encode_error(problem: Problem, is_json: bool) -> Response {
    let status = RpcStatus {
        message: problem.text.clone(),
    };
    let json = json!({ "message": status.message });
    problem.with_body(encode_response(&status, json, is_json))
}

fn invalid(subject: &str, error: &serde_json::Error) -> Problem {
    Problem::bad_request(format!("{subject} is not valid: {error}"))
}

fn encode_response(message: &impl Message, json: Value, is_json: bool) -> Response {
    if is_json {
        Json(json).into_response()
    } else {
        ([(CONTENT_TYPE, PROTOBUF)], message.encode_to_vec()).into_response()
    }
}

/// The outer message of a request. The generated `ExportMetricsServiceRequest` would hold all metrics of a request in
/// memory at once. Here they stay encoded, and are decoded one at a time into the types of opentelemetry-proto.
#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ExportRequest {
    #[prost(message, repeated, tag = "1")]
    resource_metrics: Vec<ResourceMetrics>,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ResourceMetrics {
    #[prost(message, optional, tag = "1")]
    #[serde(deserialize_with = "json::resource")]
    resource: Option<Resource>,
    #[prost(message, repeated, tag = "2")]
    scope_metrics: Vec<ScopeMetrics>,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ScopeMetrics {
    #[prost(message, optional, tag = "1")]
    scope: Option<Scope>,
    /// The metrics, not decoded yet. Each holds a `Metric` as JSON or Protocol Buffers, like the request itself.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    #[serde(deserialize_with = "json::objects")]
    metrics: Vec<Bytes>,
}

#[derive(Message, Deserialize, PartialEq)]
#[serde(default)]
struct Scope {
    #[prost(string, tag = "1")]
    #[serde(deserialize_with = "json::text")]
    name: String,
    #[prost(string, tag = "2")]
    #[serde(deserialize_with = "json::text")]
    version: String,
}

/// The name of a `Metric`.
#[derive(Message, Deserialize)]
struct Named {
    #[prost(string, tag = "1")]
    name: String,
}

/// `google.rpc.Status`, the body of an error.
#[derive(Message)]
struct RpcStatus {
    #[prost(string, tag = "2")]
    message: String,
}
