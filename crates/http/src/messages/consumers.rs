//! `/messages/consumers`: shows the offsets and lag of the line protocol's persistent consumers, and rewinds them.
//!
//! The cluster stores a consumer's positions, but not its patterns. So the lag counts the records of all topics.

use aklight_store::ConsumerView;
use axum::Json;
use axum::body::Bytes;
use axum::extract::Path;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::content::parse_object;
use super::times::{NumberOrText, StartTime};
use crate::AuthenticatedStore;
use crate::problem::Problem;

#[derive(Serialize, ToSchema)]
pub(crate) struct Consumers {
    consumers: Vec<ListedConsumer>,
}

#[derive(Serialize, ToSchema)]
pub(crate) struct ListedConsumer {
    id: String,
    /// For each partition, the first offset that the consumer has not acknowledged.
    offsets: Vec<u64>,
    /// The number of records from these offsets on, in all topics.
    lag: u64,
}

impl From<ConsumerView> for ListedConsumer {
    fn from(ConsumerView { id, positions, lag }: ConsumerView) -> Self {
        Self { id, offsets: positions.iter().map(|offset| offset.0).collect(), lag }
    }
}

/// Lists the persistent consumers with their lag.
///
/// Only consumers whose ids the account may use are listed. With the permission `read #`, all are.
#[utoipa::path(get, path = "/messages/consumers",
    responses((status = 200, description = "The consumers, ordered by id", body = Consumers)))]
pub(crate) async fn list(
    AuthenticatedStore(store): AuthenticatedStore,
) -> Result<Json<Consumers>, Problem> {
    let consumers = store.consumers().await?.into_iter().map(Into::into).collect();
    Ok(Json(Consumers { consumers }))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct RewindRequest {
    /// `start`, a duration before now such as `2h`, a time such as `2026-12-24T18:00:00Z`, or Unix milliseconds.
    #[schema(value_type = NumberOrText)]
    to: StartTime,
}

/// Rewinds a persistent consumer, so that it receives the records since a given time again.
///
/// Requires the permission `consumer ID`. An offset never moves forward.
#[utoipa::path(post, path = "/messages/consumers/{id}/rewind", request_body = RewindRequest,
    params(("id" = String, Path, description = "The id of the consumer")),
    responses((status = 200, description = "The consumer with its new offsets", body = ListedConsumer),
        (status = 409, description = "The consumer is connected")))]
pub(crate) async fn rewind(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(id): Path<String>,
    body: Bytes,
) -> Result<Json<ListedConsumer>, Problem> {
    let RewindRequest { to } = parse_object(&body)?;
    Ok(Json(store.rewind(&id, to.unix_us(store.now_us())).await?.into()))
}
