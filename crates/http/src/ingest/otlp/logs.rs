//! Stores the logs that OpenTelemetry sends, in `$logs/otlp/SERVICE/INSTANCE`.
//!
//! | OTLP | the record |
//! |---|---|
//! | the resource | the levels of the topic, which are the `job` and the `instance` of its metrics |
//! | the body | the payload: its text, or else JSON |
//! | the time, or else the observed time | the header `ts` |
//! | the text of the severity, or else the name of its number | the header `level` |
//! | the attributes of the record and of the resource | the headers `attributes` and `resource`, as JSON objects |
//! | the rest | the headers `scope`, `event`, `trace_id` and `span_id` |

use aklight_common::budget::{Budget, DEPTH_MAX};
use aklight_common::record::{Record, RecordAttributesBuf};
use aklight_common::series;
use aklight_protocol::monitoring::log::{
    LEVEL_HEADER, LINE_BYTES_MAX, LogTopic, TIME_HEADER, TRUNCATED_HEADER,
};
use aklight_store::StoreHandle;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use opentelemetry_proto::tonic::collector::logs::v1::ExportLogsServiceResponse;
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::logs::v1::{LogRecord, SeverityNumber};
use opentelemetry_proto::tonic::resource::v1::Resource;
use prost::Message;
use serde::Deserialize;
use serde_json::Value;

use super::series::{ResourceIdentity, to_json};
use super::{
    EncodedBody, ExportMessage, FIELD_BYTES, Scope, encode_error, encode_response, invalid, json,
};
use crate::ingest::{check_memory, count_fields, decode, too_large};
use crate::problem::Problem;
use crate::{AuthenticatedStore, SharedState, grpc};

/// The maximum size of the records of one request, in bytes. Each repeats its resource, so they can be far larger than
/// the body. A batch of 8,192 records, the default of the collector, may have 4 KiB for each.
const RECORDS_BYTES_MAX: usize = 32 << 20;

/// Stores logs that OpenTelemetry sends by OTLP/HTTP.
///
/// The body is an `ExportLogsServiceRequest`, and may be compressed with gzip. It needs the permission to write
/// `$logs/otlp/SERVICE/INSTANCE`. If a record is rejected, none is stored.
#[cfg_attr(test, utoipa::path(post, path = "/v1/logs",
    request_body(content((Object = "application/json", example = json!({"resourceLogs": []})),
        (String = "application/x-protobuf"))),
    responses(
        (status = 200, description = "An `ExportLogsServiceResponse`",
            content((Object = "application/json"), (String = "application/x-protobuf"))),
        (status = 400, description = "The request is not valid",
            content((Object = "application/json"), (String = "application/x-protobuf"))),
        (status = 413, description = "The request is too large",
            content((Object = "application/json"), (String = "application/x-protobuf"))))))]
pub(crate) async fn export_logs(
    State(state): State<SharedState>,
    AuthenticatedStore(store): AuthenticatedStore,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, Problem> {
    let body = EncodedBody::from_http(&headers, body)?;
    let is_json = body.is_json;
    Ok(match store_request(&state, &store, body).await {
        Ok(()) => encode_response(
            &ExportLogsServiceResponse::default(),
            serde_json::json!({}),
            is_json,
        ),
        Err(problem) => encode_error(problem, is_json),
    })
}

/// Stores logs that OpenTelemetry sends by OTLP/gRPC.
///
/// The request needs HTTP/2. Errors are gRPC statuses.
#[cfg_attr(test, utoipa::path(post, path = "/opentelemetry.proto.collector.logs.v1.LogsService/Export",
    request_body(content = String, content_type = "application/grpc"),
    responses((status = 200, description = "An `ExportLogsServiceResponse`", body = String, content_type = "application/grpc"),
        (status = 415, description = "The request is not gRPC"))))]
pub(crate) async fn export_logs_grpc(
    State(state): State<SharedState>,
    AuthenticatedStore(store): AuthenticatedStore,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, Problem> {
    store_request(&state, &store, EncodedBody::from_grpc(&headers, &body)?).await?;
    Ok(grpc::response(&ExportLogsServiceResponse::default()))
}

async fn store_request(
    state: &SharedState,
    store: &StoreHandle,
    body: EncodedBody,
) -> Result<(), Problem> {
    let permit = crate::ingest::acquire(&state.ingest.log_permits, store).await?;
    let budget = store.request_budget();
    let _cancel = budget.cancel_on_drop();
    // The permit is held until the decoder has ended, even if the client no longer waits for the response.
    let decoding = aklight_store::spawn_blocking(move || (convert(&body, &budget), permit));
    let (lines, _permit) = decoding.await.map_err(|_| Problem::shutting_down())?;

    let lines = lines?;
    let records: Vec<_> = lines
        .iter()
        .map(|line| Record {
            attributes: line.headers.get(),
            ..Record::new(&line.topic, b"", line.text.as_bytes())
        })
        .collect();
    store.write_all(&records).await?;
    Ok(())
}

struct LogLine {
    topic: String,
    text: String,
    headers: RecordAttributesBuf,
}

fn convert(body: &EncodedBody, budget: &Budget) -> Result<Vec<LogLine>, Problem> {
    let request: ExportLogsRequest = body.parse(budget)?;
    let output = budget.child(RECORDS_BYTES_MAX);

    let mut lines = Vec::new();
    for resource in &request.resource_logs {
        let attributes = resource
            .resource
            .as_ref()
            .map_or(&[][..], |resource| &resource.attributes);
        let topic = topic_of(attributes);
        let resource_json = attributes_json(attributes);
        for scope in &resource.scope_logs {
            let scope_name = scope.scope.as_ref().map_or("", |scope| &scope.name);
            for encoded in &scope.log_records {
                let mut line =
                    to_line(topic.clone(), &parse_record(encoded, body.is_json, budget)?);
                push_header(&mut line.headers, "scope", scope_name);
                push_header(&mut line.headers, "resource", &resource_json);

                let bytes = line.topic.len() + line.text.len() + line.headers.get().size();
                output
                    .charge(size_of::<LogLine>() + bytes)
                    .map_err(|_| too_large())?;
                lines.push(line);
            }
        }
    }
    Ok(lines)
}

fn parse_record(bytes: &[u8], is_json: bool, budget: &Budget) -> Result<LogRecord, Problem> {
    if is_json {
        check_memory(
            budget,
            memchr::memchr_iter(b'{', bytes).count() * FIELD_BYTES,
        )?;
        return json::parse_log_record(bytes).map_err(|error| invalid("a log record", &error));
    }
    check_memory(budget, count_fields(bytes, DEPTH_MAX) * FIELD_BYTES)?;
    decode(bytes)
}

fn topic_of(attributes: &[KeyValue]) -> String {
    let identity = ResourceIdentity::new(attributes);
    let metrics_topic = series::source_topic(&identity.job, &identity.instance);
    let levels = series::source(&metrics_topic).and_then(|source| source.split_once('/'));
    let (service, instance) = levels.unwrap_or_default();
    LogTopic::Otlp { service, instance }.to_string()
}

fn to_line(topic: String, record: &LogRecord) -> LogLine {
    let mut headers = RecordAttributesBuf::default();
    let times_ns = [record.time_unix_nano, record.observed_time_unix_nano];
    if let Some(time_ns) = times_ns.into_iter().find(|ns| *ns > 0) {
        push_header(&mut headers, TIME_HEADER, &time_ns.to_string());
    }
    push_header(&mut headers, LEVEL_HEADER, level_of(record));
    push_header(&mut headers, "event", &record.event_name);
    push_header(&mut headers, "trace_id", &to_hex(&record.trace_id));
    push_header(&mut headers, "span_id", &to_hex(&record.span_id));
    push_header(
        &mut headers,
        "attributes",
        &attributes_json(&record.attributes),
    );

    let mut text = match record.body.as_ref().and_then(to_json) {
        Some(Value::String(text)) => text,
        Some(structured) => structured.to_string(),
        None => String::new(),
    };
    let kept_bytes = text.floor_char_boundary(LINE_BYTES_MAX);
    if kept_bytes < text.len() {
        push_header(
            &mut headers,
            TRUNCATED_HEADER,
            &(text.len() - kept_bytes).to_string(),
        );
        text.truncate(kept_bytes);
    }
    LogLine {
        topic,
        text,
        headers,
    }
}

fn level_of(record: &LogRecord) -> &str {
    match SeverityNumber::try_from(record.severity_number) {
        Ok(severity)
            if record.severity_text.is_empty() && severity != SeverityNumber::Unspecified =>
        {
            severity
                .as_str_name()
                .trim_start_matches("SEVERITY_NUMBER_")
        }
        _ => &record.severity_text,
    }
}

/// Adds a header unless its value is empty.
fn push_header(headers: &mut RecordAttributesBuf, name: &str, value: &str) {
    if !value.is_empty() {
        headers.push(name, value.as_bytes());
    }
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the attributes as a JSON object, or an empty text if there are none.
fn attributes_json(attributes: &[KeyValue]) -> String {
    if attributes.is_empty() {
        return String::new();
    }
    let entries = attributes.iter().map(|attribute| {
        (
            attribute.key.clone(),
            attribute.value.as_ref().and_then(to_json),
        )
    });
    entries.collect::<Value>().to_string()
}

/// Like the request for metrics, it holds its records encoded, so that they are decoded one at a time.
#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ExportLogsRequest {
    #[prost(message, repeated, tag = "1")]
    resource_logs: Vec<ResourceLogs>,
}

impl ExportMessage for ExportLogsRequest {
    const SNAKE_CASE_FIELD: &'static str = "\"resource_logs\"";

    fn is_empty(&self) -> bool {
        self.resource_logs.is_empty()
    }
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ResourceLogs {
    #[prost(message, optional, tag = "1")]
    #[serde(deserialize_with = "json::resource")]
    resource: Option<Resource>,
    #[prost(message, repeated, tag = "2")]
    scope_logs: Vec<ScopeLogs>,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ScopeLogs {
    #[prost(message, optional, tag = "1")]
    scope: Option<Scope>,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    #[serde(deserialize_with = "json::objects")]
    log_records: Vec<Bytes>,
}
