//! `/messages/messages/queue/NAME`: sends, receives, acknowledges and nacks queue messages, and extends their
//! visibility timeout.
//!
//! A GET consumes messages, so unlike other GET requests it has side effects. A HEAD is rejected, because its client
//! would never see the messages. `csrf` keeps browsers from consuming messages by accident or for another site.
//!
//! A message is not tied to a connection. If its receiver disappears, it is delivered again after its visibility
//! timeout.

use std::collections::BTreeMap;

use aklight_auth::AuthError;
use aklight_common::limits::HEADERS_MAX;
use aklight_common::queue::{QueueName, Receipt, header};
use aklight_protocol::api::{DoneResponse, Encoding, ReceiveResponse, ReceivedMessage};
use aklight_store::{DeliveredMessage, OutgoingMessage, ReceiveRequest};
use axum::Json;
use axum::body::Bytes;
use axum::extract::{ConnectInfo, Path, Query, State};
use axum::http::header::{ALLOW, CONTENT_TYPE};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::content::{MessageContent, encode, encoding_for, one_or_many, parse_object};
use super::queues::QueuePath;
use super::times::DurationMillis;
#[cfg(test)]
use super::times::NumberOrText;
use crate::body::done_response;
use crate::limits::ConnectionContext;
use crate::problem::Problem;
use crate::{AuthenticatedStore, SharedState, csrf};

/// The maximum number of attributes of a message. It leaves space for the headers that a queue adds.
const ATTRIBUTES_MAX: usize = HEADERS_MAX - 10;

/// A duration is a string such as `20s` or `500ms`, or a number of seconds.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct NewMessage {
    /// A string, or any other JSON, which is then stored as it was sent.
    #[cfg_attr(test, schema(value_type = Value, example = "resize 18.png"))]
    data: Box<RawValue>,
    /// The messages of a group are delivered in order, one at a time.
    group: Option<String>,
    /// The duration before the message is delivered. It replaces the queue's delay.
    #[cfg_attr(test, schema(value_type = Option<NumberOrText>))]
    delay: Option<DurationMillis>,
    /// The duration after which the message is deleted, unless it is in flight.
    #[cfg_attr(test, schema(value_type = Option<NumberOrText>))]
    ttl: Option<DurationMillis>,
    /// The deduplication id. For five minutes, a duplicate is dropped and gets the id of the first message.
    dedup: Option<String>,
    /// Names must not begin with `$`.
    #[serde(default)]
    attributes: BTreeMap<String, String>,
    #[serde(default)]
    encoding: Encoding,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(untagged)]
#[expect(
    dead_code,
    reason = "only describes the body, which `one_or_many` reads"
)]
enum NewMessages {
    One(NewMessage),
    Many(Vec<NewMessage>),
}

impl NewMessage {
    fn into_content(self) -> Result<MessageContent, Problem> {
        let Self {
            data,
            group,
            delay,
            ttl,
            dedup,
            attributes,
            encoding,
        } = self;
        if attributes.len() > ATTRIBUTES_MAX || attributes.keys().any(|name| name.starts_with('$'))
        {
            return Err(Problem::bad_request(format!(
                "a message must have at most {ATTRIBUTES_MAX} attributes, and their names must not begin with '$'"
            )));
        }

        let mut content = MessageContent::read(encoding, group, &data, attributes)?;
        if let Some(DurationMillis(ms)) = delay {
            content
                .attributes
                .push(header::DELAY, ms.to_string().as_bytes());
        }
        if let Some(DurationMillis(ms)) = ttl {
            content
                .attributes
                .push(header::TTL, ms.to_string().as_bytes());
        }
        if let Some(dedup) = dedup {
            content.attributes.push(header::DEDUP, dedup.as_bytes());
        }
        Ok(content)
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct SendResponse {
    /// The id of each message, in the order of the request.
    ids: Vec<u64>,
}

/// Sends one message, or an array of them.
///
/// The messages are stored atomically. The queue is created if it does not exist.
#[cfg_attr(test, utoipa::path(post, path = "/messages/messages/queue/{name}", params(QueuePath),
    request_body = NewMessages,
    responses((status = 200, description = "A majority of the brokers has the messages", body = SendResponse))))]
pub(crate) async fn send(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(QueuePath { name }): Path<QueuePath>,
    body: Bytes,
) -> Result<Json<SendResponse>, Problem> {
    store.authorize_write(&name.topic())?;
    let contents = one_or_many(&body, NewMessage::into_content)?;
    let messages: Vec<_> = contents
        .iter()
        .map(|content| OutgoingMessage {
            group: &content.key,
            payload: &content.payload,
            attributes: content.attributes.get(),
        })
        .collect();
    Ok(Json(SendResponse {
        ids: store.queue(name).send(&messages).await?,
    }))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct ReceiveQuery {
    /// The maximum number of messages.
    #[cfg_attr(test, param(minimum = 1, maximum = 10_000, default = 1))]
    max: Option<u32>,
    /// How long to wait for the first message, at most 5m. A bare number means seconds. The default is 0.
    #[cfg_attr(test, param(value_type = Option<String>, example = "500ms"))]
    wait: Option<DurationMillis>,
    /// The visibility timeout, at most 12h. The default is that of the queue.
    #[cfg_attr(test, param(value_type = Option<String>, example = "30s"))]
    hold: Option<DurationMillis>,
    /// With `auto`, the messages are acknowledged before they are sent. They are lost if the response does not arrive.
    #[cfg_attr(test, param(inline))]
    ack: Option<AckMode>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
enum AckMode {
    Auto,
    Manual,
}

fn received_message(delivery: DeliveredMessage<'_>) -> ReceivedMessage {
    let encoding = encoding_for(delivery.group, delivery.payload, delivery.attributes);
    let text = |bytes| encode(encoding, bytes).into_owned();
    let attributes = delivery
        .attributes
        .headers()
        .map(|(name, value)| (name.to_owned(), text(value)));
    ReceivedMessage {
        id: delivery.receipt.id,
        receipt: delivery.receipt.to_string(),
        attempt: delivery.receipt.attempt,
        group: text(delivery.group),
        data: text(delivery.payload),
        attributes: attributes.collect(),
        sent_ms: delivery.sent_ms,
        encoding,
    }
}

/// Receives the oldest ready messages.
///
/// No other worker gets them until their visibility timeout has passed. A queue that does not exist counts as empty.
#[cfg_attr(test, utoipa::path(get, path = "/messages/messages/queue/{name}",
    params(QueuePath, ReceiveQuery, ("X-AKLight-Take" = Option<String>, Header, nullable = false, example = "1",
        description = "Shows that a browser sends this request on purpose. Other programs do not need it")),
    responses((status = 200, description = "The messages, or none if the wait timed out", body = ReceiveResponse))))]
pub(crate) async fn receive(
    State(state): State<SharedState>,
    AuthenticatedStore(store): AuthenticatedStore,
    ConnectInfo(conn): ConnectInfo<ConnectionContext>,
    method: Method,
    headers: HeaderMap,
    Path(QueuePath { name }): Path<QueuePath>,
    Query(params): Query<ReceiveQuery>,
) -> Result<Response, Problem> {
    if method != Method::GET {
        let rejection = Problem::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "only GET receives a message",
        );
        return Ok(([(ALLOW, "GET,POST")], rejection).into_response());
    }

    csrf::check_receive(&headers).map_err(|text| {
        store.principal().deny(
            "take a message in a browser",
            AuthError::Forbidden(text.to_owned()),
        )
    })?;

    let request = ReceiveRequest {
        max: params.max.unwrap_or(1),
        wait_ms: params.wait.map_or(0, DurationMillis::saturating_ms),
        visibility_timeout_ms: params.hold.map(DurationMillis::saturating_ms),
        whole_groups: false,
    };
    let queue = store.queue(name);
    let (deliveries, budget_permit) = state
        .response_budget
        .receive(&queue, request, conn.permit())
        .await?;
    if params.ack == Some(AckMode::Auto) && !deliveries.is_empty() {
        let mut receipts = Vec::new();
        for delivery in deliveries.iter() {
            delivery.receipt.add_to(&mut receipts);
        }
        queue.ack(&receipts).await?;
    }

    let response = ReceiveResponse {
        messages: deliveries.iter().map(received_message).collect(),
    };
    let json = serde_json::to_vec(&response).map_err(Problem::internal)?;
    Ok((
        [(CONTENT_TYPE, "application/json")],
        budget_permit.attach(json.into()),
    )
        .into_response())
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[cfg_attr(test, into_params(parameter_in = Path))]
pub(crate) struct ReceiptPath {
    /// The name of the queue.
    #[cfg_attr(test, param(value_type = String, example = "jobs"))]
    name: QueueName,
    /// The receipt of a message. `17-26.1` stands for the receipts `17.1` to `26.1`.
    #[cfg_attr(test, param(value_type = String, example = "17.1", pattern = "^[0-9]+(-[0-9]+)?\\.[0-9]+$"))]
    receipt: Receipt,
}

/// Builds the response to an ack, a nack or an extension. `applied` is the store's result, and is `[true]` if the
/// receipt was valid. `verb` is shown in the response.
fn respond(applied: &[bool], receipt: Receipt, verb: &str) -> Result<Json<DoneResponse>, Problem> {
    if applied == [true] {
        return Ok(done_response(format!("{verb}: {receipt}")));
    }
    let text = format!(
        "the receipt {receipt} is not valid: there is no such queue, the message has left it, or this is not its current attempt"
    );
    Err(Problem::new(StatusCode::CONFLICT, text))
}

/// Acknowledges a message. The request is idempotent.
#[cfg_attr(test, utoipa::path(post, path = "/messages/messages/queue/{name}/{receipt}/done", params(ReceiptPath),
    responses((status = 200, description = "The message has left the queue", body = DoneResponse),
        (status = 409, description = "The receipt is not valid"))))]
pub(crate) async fn ack(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(ReceiptPath { name, receipt }): Path<ReceiptPath>,
) -> Result<Json<DoneResponse>, Problem> {
    let applied = store.queue(name).ack(&[receipt]).await?;
    respond(&applied, receipt, "finished")
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct NackRequest {
    /// The duration before the message is delivered again, such as `10s`. A number means seconds. The default is 0.
    #[cfg_attr(test, schema(value_type = Option<NumberOrText>))]
    delay: Option<DurationMillis>,
    /// Why the attempt failed. A dead letter shows it.
    #[serde(default)]
    reason: String,
}

/// A query string that must be empty. A client that puts parameters there gets an error instead of the defaults.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NoQuery {}

/// Nacks a message, which keeps its position in the queue. After its last attempt, it becomes a dead letter.
#[cfg_attr(test, utoipa::path(post, path = "/messages/messages/queue/{name}/{receipt}/return", params(ReceiptPath),
    request_body = Option<NackRequest>,
    responses((status = 200, description = "Done", body = DoneResponse),
        (status = 409, description = "The receipt is not valid any more"))))]
pub(crate) async fn nack(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(ReceiptPath { name, receipt }): Path<ReceiptPath>,
    _: Query<NoQuery>,
    body: Bytes,
) -> Result<Json<DoneResponse>, Problem> {
    let NackRequest { delay, reason } = parse_object(&body)?;
    let delay_ms = delay.map_or(0, DurationMillis::saturating_ms);
    let applied = store
        .queue(name)
        .nack(&[receipt], delay_ms, &reason)
        .await?;
    respond(&applied, receipt, "returned")
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct ExtendRequest {
    /// The new visibility timeout, from now, such as `5m`. A number means seconds. The default is that of the queue.
    #[cfg_attr(test, schema(value_type = Option<NumberOrText>))]
    hold: Option<DurationMillis>,
}

/// Restarts the visibility timeout of a message, so that its worker has more time.
#[cfg_attr(test, utoipa::path(post, path = "/messages/messages/queue/{name}/{receipt}/hold", params(ReceiptPath),
    request_body = Option<ExtendRequest>,
    responses((status = 200, description = "Done", body = DoneResponse),
        (status = 409, description = "The receipt is not valid any more"))))]
pub(crate) async fn extend(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(ReceiptPath { name, receipt }): Path<ReceiptPath>,
    _: Query<NoQuery>,
    body: Bytes,
) -> Result<Json<DoneResponse>, Problem> {
    let ExtendRequest { hold: timeout } = parse_object(&body)?;
    let queue = store.queue(name);
    let timeout_ms = match timeout {
        Some(duration) => duration.saturating_ms(),
        None => {
            queue
                .settings()
                .await?
                .unwrap_or_default()
                .visibility_timeout_ms
        }
    };
    let applied = queue.set_visibility_timeout(&[receipt], timeout_ms).await?;
    respond(&applied, receipt, "held")
}
