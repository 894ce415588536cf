//! `/messages/consumers`: shows the consumers of all protocols with their lag, and resets and deletes them.

use aklight_common::{Offset, PartitionId, Pattern};
use aklight_protocol::api::{
    ConsumerKind, ConsumerReset, ConsumerSelector, ConsumerView, DoneResponse,
};
use aklight_store::StartPosition;
use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path, Query};
use serde::{Deserialize, Serialize};

use super::content::parse_object;
use super::times::{NumberOrText, StartTime};
use crate::AuthenticatedStore;
use crate::body::done_response;
use crate::problem::Problem;

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Consumers {
    consumers: Vec<ConsumerView>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[cfg_attr(test, into_params(parameter_in = Path))]
pub(crate) struct ConsumerPath {
    /// The id of the consumer, percent-encoded.
    id: String,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct ConsumerQuery {
    /// The kind, if several consumers have the id.
    #[cfg_attr(test, param(inline))]
    kind: Option<ConsumerKind>,
    /// The account, if several MQTT consumers have the id.
    account: Option<String>,
}

fn selector(
    ConsumerPath { id }: ConsumerPath,
    ConsumerQuery { kind, account }: ConsumerQuery,
) -> ConsumerSelector {
    ConsumerSelector { id, kind, account }
}

/// Lists native consumers, Kafka groups, MQTT sessions and shared subscriptions, with their lag.
///
/// Only consumers that the account may use are listed. With the permission `read #`, all are.
#[cfg_attr(test, utoipa::path(get, path = "/messages/consumers",
    responses((status = 200, description = "The consumers, ordered by kind, account and id", body = Consumers))))]
pub(crate) async fn list(
    AuthenticatedStore(store): AuthenticatedStore,
) -> Result<Json<Consumers>, Problem> {
    // The error is ignored: if no majority of brokers responds, the list comes from this broker's own metadata.
    drop(store.client_states().refresh().await);
    Ok(Json(Consumers {
        consumers: store.consumers().list().await?,
    }))
}

/// Returns a consumer, with its position and lag in each partition.
#[cfg_attr(test, utoipa::path(get, path = "/messages/consumers/{id}", params(ConsumerPath, ConsumerQuery),
    responses((status = 200, description = "The consumer", body = ConsumerView),
        (status = 404, description = "There is no such consumer"))))]
pub(crate) async fn get(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(path): Path<ConsumerPath>,
    Query(query): Query<ConsumerQuery>,
) -> Result<Json<ConsumerView>, Problem> {
    Ok(Json(store.consumers().get(&selector(path, query)).await?))
}

/// Moves the positions of a consumer backwards or forwards.
///
/// Requires the permission `consumer ID`. An MQTT consumer can be reset by its own account and by administrators.
#[cfg_attr(test, utoipa::path(post, path = "/messages/consumers/{id}/reset", params(ConsumerPath, ConsumerQuery),
    request_body = ConsumerReset,
    responses((status = 200, description = "The consumer with its new positions", body = ConsumerView),
        (status = 404, description = "There is no such consumer"),
        (status = 409, description = "The consumer is connected"))))]
pub(crate) async fn reset(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(path): Path<ConsumerPath>,
    Query(query): Query<ConsumerQuery>,
    body: Bytes,
) -> Result<Json<ConsumerView>, Problem> {
    let ConsumerReset {
        to,
        offsets,
        pattern,
    } = parse_object(&body)?;
    let target = match (to.as_deref(), offsets.is_empty()) {
        (Some("earliest"), true) => StartPosition::Offset(Offset(0)),
        (Some("latest"), true) => StartPosition::End,
        (Some(time), true) => {
            let time =
                StartTime::try_from(NumberOrText::Text(time.to_owned())).map_err(|rule| {
                    Problem::bad_request(format!("'to' must be earliest, latest or a time: {rule}"))
                })?;
            StartPosition::Time(time.unix_us(store.now_us()))
        }
        (None, false) => StartPosition::Positions(
            offsets
                .into_iter()
                .map(|(id, offset)| (PartitionId(id), Offset(offset)))
                .collect(),
        ),
        _ => return Err(Problem::bad_request("give either 'to' or 'offsets'")),
    };

    let pattern = pattern
        .as_deref()
        .map(Pattern::new)
        .transpose()
        .map_err(Problem::bad_request)?;
    let consumer = store
        .consumers()
        .reset(&selector(path, query), &target, pattern.as_ref())
        .await?;
    Ok(Json(consumer))
}

/// Deletes a consumer with its positions.
///
/// Requires the same permission as a reset.
#[cfg_attr(test, utoipa::path(delete, path = "/messages/consumers/{id}", params(ConsumerPath, ConsumerQuery),
    responses((status = 200, description = "Done", body = DoneResponse),
        (status = 404, description = "There is no such consumer"),
        (status = 409, description = "The consumer is connected"))))]
pub(crate) async fn delete(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(path): Path<ConsumerPath>,
    Query(query): Query<ConsumerQuery>,
) -> Result<Json<DoneResponse>, Problem> {
    Ok(done_response(
        store.consumers().delete(&selector(path, query)).await?,
    ))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct RewindRequest {
    /// `start`, a duration before now such as `2h`, a time such as `2026-12-24T18:00:00Z`, or Unix milliseconds.
    #[cfg_attr(test, schema(value_type = NumberOrText))]
    to: StartTime,
}

/// Rewinds a native consumer, so that it receives the records since a given time again.
///
/// Requires the permission `consumer ID`. Unlike a reset, it never moves an offset forward.
#[cfg_attr(test, utoipa::path(post, path = "/messages/consumers/{id}/rewind", request_body = RewindRequest,
    params(ConsumerPath),
    responses((status = 200, description = "The consumer with its new offsets", body = ConsumerView),
        (status = 409, description = "The consumer is connected"))))]
pub(crate) async fn rewind(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(ConsumerPath { id }): Path<ConsumerPath>,
    body: Bytes,
) -> Result<Json<ConsumerView>, Problem> {
    let RewindRequest { to } = parse_object(&body)?;
    let time_us = to.unix_us(store.now_us());
    Ok(Json(store.consumers().rewind(&id, time_us).await?))
}
