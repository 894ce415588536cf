//! `/messages/queues`: creates, shows, changes, purges and deletes queues.
//!
//! A queue is shown in the JSON form of [`QueueView`], which AKLight's own programs read.

use aklight_common::queue::{QueueName, QueueSettings, QueueView};
use aklight_protocol::api::{
    DoneResponse, PeekedMessage, PeekedMessages, PurgeResponse, Queues, RedriveResponse,
};
use aklight_store::StoreError;
use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path, Query};
use axum::http::StatusCode;
use serde::{Deserialize, Deserializer};

use super::content::{encode, encoding_for, parse_object};
use crate::AuthenticatedStore;
use crate::body::done_response;
use crate::problem::Problem;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[cfg_attr(test, into_params(parameter_in = Path))]
pub(crate) struct QueuePath {
    /// The name of the queue.
    #[cfg_attr(test, param(value_type = String, example = "jobs", pattern = "^[A-Za-z0-9_-][A-Za-z0-9_.-]{0,79}(\\.dead)?$"))]
    pub(super) name: QueueName,
}

/// An omitted setting keeps its value. In a new queue it has its default.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct QueueChange {
    /// Needed to create a queue. A queue cannot be renamed.
    #[cfg_attr(test, schema(value_type = Option<String>, example = "jobs"))]
    name: Option<QueueName>,
    /// The visibility timeout for workers that specify none. The default is 30000.
    #[cfg_attr(test, schema(maximum = 43_200_000))]
    visibility_timeout_ms: Option<u32>,
    /// The delay of messages that specify none. The default is 0.
    delay_ms: Option<u32>,
    /// The time after which a message is deleted, unless it is in flight. The default is null: never.
    #[serde(default, deserialize_with = "deserialize_present")]
    #[cfg_attr(test, schema(value_type = Option<u64>, minimum = 1))]
    ttl_ms: Option<Option<u64>>,
    /// The number of attempts after which a message becomes a dead letter, or null for no limit. The default is 5.
    #[serde(default, deserialize_with = "deserialize_present")]
    #[cfg_attr(test, schema(value_type = Option<u32>, minimum = 1))]
    max_attempts: Option<Option<u32>>,
    /// The dead-letter queue. The default is null: the queue's name with `.dead`.
    #[serde(default, deserialize_with = "deserialize_present")]
    #[cfg_attr(test, schema(value_type = Option<String>))]
    dead_letter_queue: Option<Option<QueueName>>,
}

/// Deserializes a field that is present as `Some`, so that a null field differs from a missing one.
fn deserialize_present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    field: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(field).map(Some)
}

impl QueueChange {
    fn apply(&self, name: &QueueName, settings: &mut QueueSettings) -> Result<(), StoreError> {
        settings.visibility_timeout_ms = self
            .visibility_timeout_ms
            .unwrap_or(settings.visibility_timeout_ms);
        settings.delay_ms = self.delay_ms.unwrap_or(settings.delay_ms);
        settings.ttl_ms = self.ttl_ms.unwrap_or(settings.ttl_ms);
        settings.max_attempts = self.max_attempts.unwrap_or(settings.max_attempts);
        if let Some(queue) = &self.dead_letter_queue {
            settings.dead_letter_queue.clone_from(queue);
        }

        settings
            .check(name)
            .map_err(|error| StoreError::Invalid(error.0))
    }
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct RedriveRequest {
    /// The destination queue. By default, each message returns to its source queue.
    #[cfg_attr(test, schema(value_type = Option<String>))]
    to: Option<QueueName>,
    /// The id of the only message to move. It may be in flight.
    id: Option<u64>,
}

/// The default and the maximum number of messages in a page, and the bytes after which a page ends.
const PEEK_DEFAULT: usize = 20;
const PEEK_MAX: usize = 100;
const PEEK_BYTES_MAX: usize = 2 << 20;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct PeekQuery {
    /// The lowest id to show.
    from: Option<u64>,
    /// The maximum number of messages.
    #[cfg_attr(test, param(minimum = 1, maximum = 100, default = 20))]
    limit: Option<usize>,
}

async fn view_response(queue: &aklight_store::QueueHandle) -> Result<Json<QueueView>, Problem> {
    let name = queue.name();
    let missing = || Problem::new(StatusCode::NOT_FOUND, format!("there is no queue '{name}'"));
    queue.view().await?.map(Json).ok_or_else(missing)
}

/// Lists the queues that the account may see.
#[cfg_attr(test, utoipa::path(get, path = "/messages/queues",
    responses((status = 200, description = "The queues, ordered by name", body = Queues))))]
pub(crate) async fn list(
    AuthenticatedStore(store): AuthenticatedStore,
) -> Result<Json<Queues>, Problem> {
    Ok(Json(Queues {
        queues: store.queues().await?,
    }))
}

/// Creates a queue.
///
/// The first message also creates its queue, with the default settings.
#[cfg_attr(test, utoipa::path(post, path = "/messages/queues", request_body = QueueChange,
    responses((status = 201, description = "The new queue", body = QueueView),
        (status = 404, description = "The queue was deleted at once"),
        (status = 409, description = "The queue exists"))))]
pub(crate) async fn create(
    AuthenticatedStore(store): AuthenticatedStore,
    body: Bytes,
) -> Result<(StatusCode, Json<QueueView>), Problem> {
    let change: QueueChange = parse_object(&body)?;
    let unnamed = || Problem::bad_request("name the queue, as in {\"name\": \"jobs\"}");
    let name = change.name.as_ref().ok_or_else(unnamed)?;
    let queue = store.queue(name.clone());
    let mut settings = QueueSettings::default();
    change.apply(name, &mut settings)?;
    if !queue.create(settings).await? {
        let text = format!(
            "the queue '{name}' exists already: the HTTP request PATCH /messages/queues/{name} changes its settings"
        );
        return Err(Problem::new(StatusCode::CONFLICT, text));
    }
    Ok((StatusCode::CREATED, view_response(&queue).await?))
}

/// Shows the settings of a queue and its message counts.
#[cfg_attr(test, utoipa::path(get, path = "/messages/queues/{name}", params(QueuePath),
    responses((status = 200, description = "The queue", body = QueueView))))]
pub(crate) async fn get(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(QueuePath { name }): Path<QueuePath>,
) -> Result<Json<QueueView>, Problem> {
    view_response(&store.queue(name)).await
}

/// Changes the settings of a queue.
#[cfg_attr(test, utoipa::path(patch, path = "/messages/queues/{name}", params(QueuePath), request_body = QueueChange,
    responses((status = 200, description = "The changed queue", body = QueueView))))]
pub(crate) async fn update(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(QueuePath { name }): Path<QueuePath>,
    body: Bytes,
) -> Result<Json<QueueView>, Problem> {
    let change: QueueChange = parse_object(&body)?;
    if change.name.as_ref().is_some_and(|new| *new != name) {
        return Err(Problem::bad_request(
            "a queue cannot be renamed: leave the name out",
        ));
    }
    let queue = store.queue(name.clone());
    queue
        .configure(|settings| change.apply(&name, settings))
        .await?;
    view_response(&queue).await
}

/// Deletes a queue with all its messages.
#[cfg_attr(test, utoipa::path(delete, path = "/messages/queues/{name}", params(QueuePath),
    responses((status = 200, description = "Done", body = DoneResponse))))]
pub(crate) async fn delete(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(QueuePath { name }): Path<QueuePath>,
) -> Result<Json<DoneResponse>, Problem> {
    store.queue(name.clone()).delete().await?;
    Ok(done_response(format!("the queue '{name}' is deleted")))
}

/// Deletes all messages of a queue.
#[cfg_attr(test, utoipa::path(post, path = "/messages/queues/{name}/purge", params(QueuePath),
    responses((status = 200, description = "Done", body = PurgeResponse))))]
pub(crate) async fn purge(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(QueuePath { name }): Path<QueuePath>,
) -> Result<Json<PurgeResponse>, Problem> {
    let deleted = store.queue(name.clone()).purge().await?;
    Ok(Json(PurgeResponse {
        done: format!("the messages of '{name}' are deleted"),
        deleted,
    }))
}

/// Shows the oldest messages of a queue, without receiving them.
///
/// Requires the permission `work NAME` or `read $queue/NAME`.
#[cfg_attr(test, utoipa::path(get, path = "/messages/queues/{name}/messages", params(QueuePath, PeekQuery),
    responses((status = 200, description = "The messages, ordered by id", body = PeekedMessages))))]
pub(crate) async fn peek(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(QueuePath { name }): Path<QueuePath>,
    Query(PeekQuery { from, limit }): Query<PeekQuery>,
) -> Result<Json<PeekedMessages>, Problem> {
    let limit = limit.unwrap_or(PEEK_DEFAULT);
    if !(1..=PEEK_MAX).contains(&limit) {
        return Err(Problem::bad_request(format!(
            "limit must be a number from 1 to {PEEK_MAX}"
        )));
    }

    let mut page = PeekedMessages::default();
    let mut bytes = 0;
    let queue = store.queue(name);

    // One more message is read, to learn whether there is a next page.
    let peek = queue.peek(
        from.unwrap_or_default(),
        limit + 1,
        |receipt, in_flight, record| {
            if page.messages.len() == limit || bytes > PEEK_BYTES_MAX {
                page.next.get_or_insert(receipt.id);
                return;
            }

            bytes += record.payload.len() + record.attributes.size();
            let encoding = encoding_for(record.key, record.payload, record.attributes);
            let text = |bytes| encode(encoding, bytes).into_owned();
            page.messages.push(PeekedMessage {
                id: receipt.id,
                attempts: receipt.attempt,
                in_flight,
                sent_ms: record.time_us / 1000,
                group: text(record.key),
                data: text(record.payload),
                attributes: record
                    .attributes
                    .headers()
                    .map(|(name, value)| (name.to_owned(), text(value)))
                    .collect(),
                encoding,
            });
        },
    );
    peek.await?;
    Ok(Json(page))
}

/// Moves the ready messages of a dead-letter queue, or one message, back to their source, or to another queue.
#[cfg_attr(test, utoipa::path(post, path = "/messages/queues/{name}/redrive", params(QueuePath),
    request_body = Option<RedriveRequest>,
    responses((status = 200, description = "The messages are being moved", body = RedriveResponse))))]
pub(crate) async fn redrive(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(QueuePath { name }): Path<QueuePath>,
    body: Bytes,
) -> Result<Json<RedriveResponse>, Problem> {
    let RedriveRequest { to, id } = parse_object(&body)?;
    Ok(Json(RedriveResponse {
        moved: store.queue(name).redrive(to, id).await?,
    }))
}
