//! `/messages/messages/queue/NAME`: sends messages to a queue, hands them out, and finishes, returns or keeps them.
//!
//! A GET takes messages, so it is not as harmless as other GET requests. A HEAD is refused, because its client would
//! never see the messages. `guard` keeps browsers from taking messages by accident or for another site.
//!
//! A message is not tied to a connection. If its receiver disappears, it is handed out again after its visibility
//! timeout.

use std::collections::BTreeMap;

use aklight_auth::Denial;
use aklight_common::limits::HEADERS_MAX;
use aklight_common::queue::{QueueName, Receipt, header};
use aklight_store::{Message, Task, Wanted};
use axum::Json;
use axum::body::Bytes;
use axum::extract::{ConnectInfo, Path, Query, State};
use axum::http::header::{ALLOW, CONTENT_TYPE};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::{IntoParams, ToSchema};

use super::content::{Content, Encoding, object, one_or_many};
use super::queues::QueuePath;
use super::times::{NumberOrText, Span};
use crate::doors::http::body::Done;
use crate::doors::http::limited::Lease;
use crate::doors::http::problem::Problem;
use crate::doors::http::{Shared, Visitor, guard};

/// The maximum number of attributes of a message. It leaves room for the headers that a queue adds.
const ATTRIBUTES_MAX: usize = HEADERS_MAX - 10;

/// A duration is a text such as `20s` or `500ms`, or a number of seconds.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewMessage {
    /// A text, or any other JSON, which is then stored as it was sent.
    #[schema(value_type = Value, example = "resize 18.png")]
    data: Box<RawValue>,
    /// The messages of a group are handed out in order, one at a time.
    group: Option<String>,
    /// The duration before the message is handed out. It replaces the queue's delay.
    #[schema(value_type = Option<NumberOrText>)]
    delay: Option<Span>,
    /// The duration after which the message is deleted, unless a worker holds it.
    #[schema(value_type = Option<NumberOrText>)]
    ttl: Option<Span>,
    /// For five minutes, a further message with this value is dropped, and gets the id of the first.
    dedup: Option<String>,
    /// Names must not begin with `$`.
    #[serde(default)]
    attributes: BTreeMap<String, String>,
    #[serde(default)]
    encoding: Encoding,
}

#[derive(Deserialize, ToSchema)]
#[serde(untagged)]
#[expect(dead_code, reason = "only describes the body, which `one_or_many` reads")]
enum NewMessages {
    One(NewMessage),
    Many(Vec<NewMessage>),
}

impl NewMessage {
    fn into_content(self) -> Result<Content, Problem> {
        let Self { data, group, delay, ttl, dedup, attributes, encoding } = self;
        if attributes.len() > ATTRIBUTES_MAX || attributes.keys().any(|name| name.starts_with('$'))
        {
            return Err(Problem::nonsense(format!(
                "a message has at most {ATTRIBUTES_MAX} attributes, and their names do not begin with '$'"
            )));
        }
        let mut content = Content::read(encoding, group, &data, attributes)?;
        let [delay, ttl] = [delay, ttl].map(|span| span.map(|Span(ms)| ms.to_string()));
        for (name, value) in [(header::DELAY, delay), (header::TTL, ttl), (header::DEDUP, dedup)] {
            if let Some(value) = value {
                content.extras.push(name, value.as_bytes());
            }
        }
        Ok(content)
    }
}

#[derive(Serialize, ToSchema)]
pub(crate) struct Sent {
    /// The id of each message, in the order of the request.
    ids: Vec<u64>,
}

/// Sends one message, or an array of them.
///
/// All of them are stored, or none. The queue is created if it does not exist.
#[utoipa::path(post, path = "/messages/messages/queue/{name}", params(QueuePath),
    request_body = NewMessages,
    responses((status = 200, description = "A majority of the brokers has the messages", body = Sent),
        (status = 409, description = "A broker runs a release without queues")))]
pub(crate) async fn send(
    Visitor(store): Visitor,
    Path(QueuePath { name }): Path<QueuePath>,
    body: Bytes,
) -> Result<Json<Sent>, Problem> {
    store.check_writing(&name.topic())?;
    let contents = one_or_many(&body, NewMessage::into_content)?;
    let messages = contents.iter().map(|Content { key, payload, extras }| Message {
        group: key,
        payload,
        extras: extras.get(),
    });
    let messages: Vec<_> = messages.collect();
    Ok(Json(Sent { ids: store.queue(name).send(&messages).await? }))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct ReceiveQuery {
    /// The maximum number of messages.
    #[param(minimum = 1, maximum = 10_000, default = 1)]
    max: Option<u32>,
    /// How long to wait for the first message, at most 5m. A bare number means seconds. The default is 0.
    #[param(value_type = Option<String>, example = "500ms")]
    wait: Option<Span>,
    /// The visibility timeout, at most 12h. The default is that of the queue.
    #[param(value_type = Option<String>, example = "30s")]
    hold: Option<Span>,
    /// With `auto`, the messages are finished before they are sent. They are lost if the answer does not arrive.
    #[param(inline)]
    ack: Option<Ack>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum Ack {
    Auto,
    Manual,
}

#[derive(Serialize, ToSchema)]
struct Received {
    messages: Vec<ReceivedMessage>,
}

#[derive(Serialize, ToSchema)]
struct ReceivedMessage {
    id: u64,
    /// Needed to finish, return or keep the message.
    receipt: String,
    /// How often the message has been handed out, this time included.
    attempt: u32,
    /// Empty if the message has no group.
    group: String,
    data: String,
    /// Names that begin with `$` are the queue's, such as `$reason` on a dead letter.
    attributes: BTreeMap<String, String>,
    /// When the message was sent, in Unix milliseconds.
    sent_ms: u64,
    /// Left out for `text`.
    #[serde(default, skip_serializing_if = "Encoding::is_text")]
    encoding: Encoding,
}

impl From<Task<'_>> for ReceivedMessage {
    fn from(task: Task<'_>) -> Self {
        let encoding = Encoding::of(task.group, task.payload, task.extras);
        let show = |bytes| encoding.show(bytes).into_owned();
        let attributes = task.extras.headers().map(|(name, value)| (name.to_owned(), show(value)));
        Self {
            id: task.receipt.id,
            receipt: task.receipt.to_string(),
            attempt: task.receipt.attempt,
            group: show(task.group),
            data: show(task.payload),
            attributes: attributes.collect(),
            sent_ms: task.sent_ms,
            encoding,
        }
    }
}

/// Takes the oldest messages that wait.
///
/// No other worker gets them until their visibility timeout has passed. A queue that does not exist counts as empty.
#[utoipa::path(get, path = "/messages/messages/queue/{name}",
    params(QueuePath, ReceiveQuery, ("X-AKLight-Take" = Option<String>, Header, nullable = false, example = "1",
        description = "Shows that a browser sends this request on purpose. Other programs do not need it")),
    responses((status = 200, description = "The messages, or none if the wait is over", body = Received)))]
pub(crate) async fn receive(
    State(shared): State<Shared>,
    Visitor(store): Visitor,
    ConnectInfo(lease): ConnectInfo<Lease>,
    method: Method,
    headers: HeaderMap,
    Path(QueuePath { name }): Path<QueuePath>,
    Query(asked): Query<ReceiveQuery>,
) -> Result<Response, Problem> {
    if method != Method::GET {
        let refusal = Problem::new(StatusCode::METHOD_NOT_ALLOWED, "only GET takes a message");
        return Ok(([(ALLOW, "GET,POST")], refusal).into_response());
    }
    guard::judge_taking(&headers).map_err(|text| {
        store.caller().refuse("take a message in a browser", Denial::Forbidden(text.to_owned()))
    })?;
    let wanted = Wanted {
        max: asked.max.unwrap_or(1),
        wait_ms: asked.wait.map_or(0, Span::short_ms),
        hold_ms: asked.hold.map(Span::short_ms),
        whole_groups: false,
    };
    let queue = store.queue(name);
    let (tasks, share) = shared.unread.receive(&queue, wanted, lease.place()).await?;
    if asked.ack == Some(Ack::Auto) && !tasks.is_empty() {
        let mut receipts = Vec::new();
        tasks.iter().for_each(|task| task.receipt.add_to(&mut receipts));
        queue.done(&receipts).await?;
    }
    let json =
        serde_json::to_vec(&Received { messages: tasks.iter().map(Into::into).collect() })
            .map_err(|error| Problem::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    Ok(([(CONTENT_TYPE, "application/json")], share.attach(json.into())).into_response())
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct ReceiptPath {
    /// The name of the queue.
    #[param(value_type = String, example = "jobs")]
    name: QueueName,
    /// The receipt of a message. `17-26.1` stands for the receipts `17.1` to `26.1`.
    #[param(value_type = String, example = "17.1", pattern = "^[0-9]+(-[0-9]+)?\\.[0-9]+$")]
    receipt: Receipt,
}

/// Builds the reply to a request that finishes, returns or holds a message. `effects` is the store's answer, and is
/// `[true]` if the receipt was valid. `done` is the verb for the reply, such as "finished".
fn outcome(effects: &[bool], receipt: Receipt, done: &str) -> Result<Json<Done>, Problem> {
    if effects == [true] {
        return Ok(Done::json(format!("{done}: {receipt}")));
    }
    let text = format!(
        "the receipt {receipt} is not valid: there is no such queue, the message has left it, or this is not its present attempt"
    );
    Err(Problem::new(StatusCode::CONFLICT, text))
}

/// Finishes a message. The request may be repeated.
#[utoipa::path(post, path = "/messages/messages/queue/{name}/{receipt}/done", params(ReceiptPath),
    responses((status = 200, description = "The message has left the queue", body = Done),
        (status = 409, description = "The receipt is not valid")))]
pub(crate) async fn done(
    Visitor(store): Visitor,
    Path(ReceiptPath { name, receipt }): Path<ReceiptPath>,
) -> Result<Json<Done>, Problem> {
    outcome(&store.queue(name).done(&[receipt]).await?, receipt, "finished")
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Return {
    /// The duration before the message is handed out again, such as `10s`. A number means seconds. The default is 0.
    #[schema(value_type = Option<NumberOrText>)]
    delay: Option<Span>,
    /// Why the attempt failed. A dead letter shows it.
    #[serde(default)]
    reason: String,
}

/// A query string that must be empty. A client that puts parameters there gets an error instead of the defaults.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NoQuery {}

/// Returns a message to its place in the queue. After its last attempt, it becomes a dead letter.
#[utoipa::path(post, path = "/messages/messages/queue/{name}/{receipt}/return", params(ReceiptPath),
    request_body = Option<Return>,
    responses((status = 200, description = "Done", body = Done),
        (status = 409, description = "The receipt is not valid any more")))]
pub(crate) async fn give_back(
    Visitor(store): Visitor,
    Path(ReceiptPath { name, receipt }): Path<ReceiptPath>,
    _: Query<NoQuery>,
    body: Bytes,
) -> Result<Json<Done>, Problem> {
    let Return { delay, reason } = object(&body)?;
    let delay_ms = delay.map_or(0, Span::short_ms);
    outcome(&store.queue(name).give_back(&[receipt], delay_ms, &reason).await?, receipt, "returned")
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Hold {
    /// The new visibility timeout, from now, such as `5m`. A number means seconds. The default is that of the queue.
    #[schema(value_type = Option<NumberOrText>)]
    hold: Option<Span>,
}

/// Restarts the visibility timeout of a message, so that its worker has more time.
#[utoipa::path(post, path = "/messages/messages/queue/{name}/{receipt}/hold", params(ReceiptPath),
    request_body = Option<Hold>,
    responses((status = 200, description = "Done", body = Done),
        (status = 409, description = "The receipt is not valid any more")))]
pub(crate) async fn hold(
    Visitor(store): Visitor,
    Path(ReceiptPath { name, receipt }): Path<ReceiptPath>,
    _: Query<NoQuery>,
    body: Bytes,
) -> Result<Json<Done>, Problem> {
    let (Hold { hold }, queue) = (object(&body)?, store.queue(name));
    let hold_ms = match hold {
        Some(span) => span.short_ms(),
        None => queue.settings().await?.unwrap_or_default().hold_ms,
    };
    outcome(&queue.hold(&[receipt], hold_ms).await?, receipt, "held")
}
