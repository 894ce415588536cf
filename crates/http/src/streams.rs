//! `/streams`: lists, creates, changes and deletes streams, and deletes their records.
//!
//! The handlers only translate. The store checks the permissions, the claims and the quotas. A request that is refused
//! changes nothing.

use aklight_common::{Offset, PartitionId};
use aklight_protocol::api::{
    FieldChange, NewStream, StreamSettings, StreamSettingsPatch, StreamView,
};
use aklight_store::{ChangeMode, HistoryPolicy};
use axum::Json;
use axum::extract::{Path, Query, Request};
use axum::http::StatusCode;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::AuthenticatedStore;
use crate::body::{self, JsonBody};
use crate::messages::queue_messages::NoQuery;
use crate::problem::Problem;

/// The fields of [`StreamSettings`] that a request may set. The type itself ignores unknown fields, so that clients
/// can read the responses of later releases.
const SETTING_NAMES: [&str; 9] = [
    "cleanup",
    "replicas",
    "retention_ms",
    "retention_bytes",
    "local_retention_bytes",
    "segment_bytes",
    "tombstone_retention_ms",
    "compaction_lag_ms_min",
    "compaction_lag_ms_max",
];

type JsonObject = Map<String, Value>;

fn parse<T: DeserializeOwned>(value: Value) -> Result<T, Problem> {
    serde_json::from_value(value).map_err(Problem::bad_request)
}

/// Applies a JSON merge patch (RFC 7396). Refuses a retention limit that the cleanup policy would ignore.
fn apply_patch(settings: &mut StreamSettings, fields: JsonObject) -> Result<(), Problem> {
    for name in fields.keys() {
        if !SETTING_NAMES.contains(&name.as_str()) {
            let names = SETTING_NAMES.join(", ");
            return Err(Problem::bad_request(format!(
                "'{name}' cannot be set: use {names}"
            )));
        }
    }

    let patch: StreamSettingsPatch =
        serde_path_to_error::deserialize(Value::Object(fields)).map_err(Problem::bad_request)?;
    patch.apply(settings);

    let sets_limit = matches!(patch.retention_ms, FieldChange::Set(1..))
        || matches!(patch.retention_bytes, FieldChange::Set(1..));
    if sets_limit && !settings.cleanup.deletes() {
        return Err(Problem::bad_request(
            "a stream that is only compacted has no retention limits: set its cleanup to compact,delete too",
        ));
    }
    Ok(())
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[cfg_attr(test, into_params(parameter_in = Path))]
pub(crate) struct StreamPath {
    /// The name of the stream.
    #[cfg_attr(test, param(example = "logs"))]
    name: String,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct StreamList {
    streams: Vec<StreamView>,
}

/// Lists the streams in which the account may read, write or administer a topic.
#[cfg_attr(test, utoipa::path(get, path = "/streams",
    responses((status = 200, description = "The streams, in the order of their creation", body = StreamList))))]
pub(crate) async fn list(
    AuthenticatedStore(store): AuthenticatedStore,
) -> Result<Json<StreamList>, Problem> {
    Ok(Json(StreamList {
        streams: store.streams().list().await?,
    }))
}

/// Creates a stream.
///
/// Requires the permission `write` or `admin` for all topics that it claims, and `admin` if some of them have records.
/// These records stay where they are.
#[cfg_attr(test, utoipa::path(post, path = "/streams", request_body = NewStream,
    responses((status = 201, description = "The new stream, which accepts records", body = StreamView),
        (status = 409, description = "The name exists, a claim conflicts, or a quota is used up"))))]
pub(crate) async fn create(
    AuthenticatedStore(store): AuthenticatedStore,
    _: Query<NoQuery>,
    JsonBody(mut fields): JsonBody<JsonObject>,
) -> Result<(StatusCode, Json<StreamView>), Problem> {
    let settings = fields.remove("settings").unwrap_or_else(|| json!({}));
    let mut new: NewStream = parse(Value::Object(fields))?;
    apply_patch(&mut new.settings, parse(settings)?)?;
    let name = new.name.clone();
    store.streams().create(new, ChangeMode::Apply).await?;
    Ok((StatusCode::CREATED, Json(store.streams().get(&name).await?)))
}

/// Shows a stream, with its settings and the offsets of its partitions.
#[cfg_attr(test, utoipa::path(get, path = "/streams/{name}", params(StreamPath),
    responses((status = 200, description = "The stream", body = StreamView))))]
pub(crate) async fn get(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(StreamPath { name }): Path<StreamPath>,
) -> Result<Json<StreamView>, Problem> {
    Ok(Json(store.streams().get(&name).await?))
}

/// Changes the settings of a stream.
///
/// The body is a JSON merge patch: a missing setting keeps its value, and null restores the default.
#[cfg_attr(test, utoipa::path(patch, path = "/streams/{name}", params(StreamPath), request_body = StreamSettings,
    responses((status = 200, description = "The changed stream", body = StreamView),
        (status = 409, description = "A built-in stream does not allow this, or another request has changed the stream"))))]
pub(crate) async fn update(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(StreamPath { name }): Path<StreamPath>,
    _: Query<NoQuery>,
    JsonBody(patch): JsonBody<JsonObject>,
) -> Result<Json<StreamView>, Problem> {
    let apply = move |settings: &mut StreamSettings| apply_patch(settings, patch);
    store
        .streams()
        .alter(&name, apply, ChangeMode::Apply)
        .await?;
    Ok(Json(store.streams().get(&name).await?))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct PartitionCount {
    /// The new number of partitions. It must be higher than the current one.
    count: u32,
}

/// Adds partitions to a stream.
#[cfg_attr(test, utoipa::path(put, path = "/streams/{name}/partitions", params(StreamPath),
    request_body = PartitionCount,
    responses((status = 200, description = "The stream, whose new partitions accept records", body = StreamView),
        (status = 409, description = "The stream is built in, or a quota is used up"))))]
pub(crate) async fn add_partitions(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(StreamPath { name }): Path<StreamPath>,
    _: Query<NoQuery>,
    JsonBody(PartitionCount { count }): JsonBody<PartitionCount>,
) -> Result<Json<StreamView>, Problem> {
    store
        .streams()
        .add_partitions(&name, count, ChangeMode::Apply)
        .await?;
    Ok(Json(store.streams().get(&name).await?))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct DeleteRecordsQuery {
    /// The id of a partition of the stream. The default is all of them.
    partition: Option<u32>,
    /// Only the records before this offset are deleted. It must not exceed the high watermark, which is the default.
    before: Option<u64>,
}

/// Refuses a body, which the client may have meant to limit what is deleted.
async fn check_no_body(mut request: Request) -> Result<(), Problem> {
    if !body::read(request.body_mut()).await?.is_empty() {
        return Err(Problem::bad_request(
            "this request takes no body: put its parameters in the query",
        ));
    }
    Ok(())
}

/// Deletes the oldest records of a stream, or all of them.
///
/// After status 503, the records of some partitions may be deleted.
#[cfg_attr(test, utoipa::path(delete, path = "/streams/{name}/records", params(StreamPath, DeleteRecordsQuery),
    responses((status = 200, description = "The stream with its new log start offsets", body = StreamView),
        (status = 409, description = "The stream is built in, or its cleanup policy is `compact`"))))]
pub(crate) async fn delete_records(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(StreamPath { name }): Path<StreamPath>,
    Query(DeleteRecordsQuery { partition, before }): Query<DeleteRecordsQuery>,
    request: Request,
) -> Result<Json<StreamView>, Problem> {
    check_no_body(request).await?;
    store
        .streams()
        .delete_records(&name, partition.map(PartitionId), before.map(Offset))
        .await?;
    Ok(Json(store.streams().get(&name).await?))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct DeleteQuery {
    /// Whether the history of the stream's metrics may be deleted too. Without it, a stream that has any is refused.
    #[serde(default)]
    delete_history: bool,
}

/// Deletes a stream with its records.
///
/// Its topics then belong to the stream with the next most specific claim.
#[cfg_attr(test, utoipa::path(delete, path = "/streams/{name}", params(StreamPath, DeleteQuery),
    responses((status = 204, description = "The stream is deleted"),
        (status = 409, description = "The stream is built in"))))]
pub(crate) async fn delete(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(StreamPath { name }): Path<StreamPath>,
    Query(DeleteQuery { delete_history }): Query<DeleteQuery>,
    request: Request,
) -> Result<StatusCode, Problem> {
    check_no_body(request).await?;
    let history = if delete_history {
        HistoryPolicy::Delete
    } else {
        HistoryPolicy::Protect
    };
    store.streams().delete(&name, history).await?;
    Ok(StatusCode::NO_CONTENT)
}
