//! The API of Amazon SQS, in its JSON 1.0 form, for the store's queues. docs/sqs.md says where it differs.
//!
//! Every request is `POST /`. The header `X-Amz-Target` names the action, and the body holds its parameters.
//!
//! | actions | file |
//! |---|---|
//! | create, find, list, change, purge and delete queues | `queues`, with their attributes in `settings` |
//! | tags | `tags` |
//! | send | `send`, with the attributes of messages in `attributes` |
//! | receive | `receive` |
//! | delete, change the visibility timeout | `finish` |
//! | move tasks | `moves` |
//!
//! The SQS-specific settings of a queue are stored in the queue's labels. So any broker can answer any request.

mod attributes;
mod batch;
mod call;
mod fault;
mod finish;
mod moves;
mod names;
mod queues;
mod receive;
mod send;
mod settings;
mod tags;

use std::sync::atomic::{AtomicU64, Ordering};

use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};

use super::body::MESSAGES_BYTES_MAX;
use super::limited::{Lease, SHORT_BODY_BYTES};
use super::problem::Problem;
use super::{Shared, Visitor};
use call::Call;
use fault::{Code, Fault};
use queues::Purges;

/// The maximum length of the body of a request that sends no messages. It is twice the size limit of a queue's labels.
const PARAMETERS_BYTES_MAX: usize = 64 << 10;

const TARGET: HeaderName = HeaderName::from_static("x-amz-target");
const REQUEST_ID: HeaderName = HeaderName::from_static("x-amzn-requestid");

/// The answer to a client that uses the older Query protocol. Such a client reads only XML.
const QUERY_REFUSAL: &str = "<ErrorResponse><Error><Type>Sender</Type>\
<Code>AWS.SimpleQueueService.UnsupportedOperation</Code>\
<Message>This broker speaks only the JSON protocol of SQS. Use an SDK that was released after November 2023, \
such as boto3 1.34.90, AWS CLI 1.32.90, Java 2.21.19, JavaScript 3.447.0, Go (service/sqs) 1.28.0 or \
.NET 3.7.681.0.</Message></Error></ErrorResponse>";

/// The state that all SQS requests to this broker share.
#[derive(Default)]
pub(super) struct Sqs {
    requests: AtomicU64,
    purges: Purges,
}

/// Answers the AWS SDKs as Amazon SQS does.
///
/// The API reference of Amazon SQS describes the actions, and docs/sqs.md says what differs.
#[utoipa::path(post, path = "/",
    params(("X-Amz-Target" = String, Header, description = "The action", example = "AmazonSQS.ListQueues")),
    request_body(content = Object, content_type = "application/x-amz-json-1.0", description = "The action's parameters"),
    responses(
        (status = 200, description = "The action's result", body = Object, content_type = "application/x-amz-json-1.0"),
        (status = 400, description = "The request is not valid, or its queue does not exist. Without `X-Amz-Target` the error is XML",
            content((Object = "application/x-amz-json-1.0"), (String = "text/xml"))),
        (status = 403, description = "The key is wrong or lacks a right, or the queue was purged just now",
            body = Object, content_type = "application/x-amz-json-1.0"),
        (status = 404, description = "A receipt handle or the queue of a move task is not known",
            body = Object, content_type = "application/x-amz-json-1.0"),
        (status = 500, description = "This broker is damaged", body = Object, content_type = "application/x-amz-json-1.0"),
        (status = 503, description = "The queue is full, or the request cannot be served now",
            body = Object, content_type = "application/x-amz-json-1.0")))]
pub(super) async fn answer(
    State(shared): State<Shared>,
    ConnectInfo(lease): ConnectInfo<Lease>,
    visitor: Result<Visitor, Problem>,
    request: Request,
) -> Response {
    let (head, body) = request.into_parts();
    let Some(target) = head.headers.get(TARGET) else {
        let kind = [(header::CONTENT_TYPE, "text/xml")];
        return (StatusCode::BAD_REQUEST, kind, QUERY_REFUSAL).into_response();
    };
    let answer = async {
        let Visitor(access) = visitor?;
        // `admission` has read the body, so this neither waits nor copies.
        let body = axum::body::to_bytes(body, MESSAGES_BYTES_MAX).await;
        let call = Call {
            access,
            headers: &head.headers,
            body: &body.map_err(|error| Fault::invalid(error.to_string()))?,
            lease: &lease,
            unread: &shared.unread,
            public_url: shared.config.public_url.as_deref(),
        };
        if target == "AmazonSQS.ReceiveMessage" && call.body.len() as u64 > SHORT_BODY_BYTES {
            // This request may wait for a long time, so it must not hold one of the few slots for long bodies.
            return Err(Fault::invalid(format!(
                "ReceiveMessage has at most {SHORT_BODY_BYTES} bytes."
            )));
        }
        if call.body.len() as u64 <= SHORT_BODY_BYTES {
            // A short body may hold a slot for long bodies too, if its length was not declared. That slot is released
            // here.
            lease.release_body();
        }
        act(&shared.sqs, target.to_str().unwrap_or_default(), &call).await
    };
    let mut answer = answer.await.map_or_else(Fault::into_response, |json| {
        ([(header::CONTENT_TYPE, fault::JSON)], json).into_response()
    });
    let number = shared.sqs.requests.fetch_add(1, Ordering::Relaxed);
    answer.headers_mut().insert(REQUEST_ID, HeaderValue::from(number));
    answer
}

/// Returns the answer to a request that was not admitted, in the form that its client understands.
pub(super) fn refusal(headers: &HeaderMap, problem: Problem) -> Response {
    if headers.contains_key(TARGET) {
        Fault::from(problem).into_response()
    } else {
        problem.into_response()
    }
}

async fn act(sqs: &Sqs, target: &str, call: &Call<'_>) -> call::SqsResult {
    let action = target.strip_prefix("AmazonSQS.").unwrap_or_default();
    if call.body.len() > PARAMETERS_BYTES_MAX && !action.starts_with("SendMessage") {
        return Err(Fault::invalid(format!(
            "A request without messages has at most {PARAMETERS_BYTES_MAX} bytes."
        )));
    }
    match action {
        "SendMessage" => send::one(call).await,
        "SendMessageBatch" => send::batch(call).await,
        "ReceiveMessage" => receive::answer(call).await,
        "DeleteMessage" => finish::delete(call).await,
        "DeleteMessageBatch" => finish::delete_batch(call).await,
        "ChangeMessageVisibility" => finish::hold(call).await,
        "ChangeMessageVisibilityBatch" => finish::hold_batch(call).await,
        // The future of the rare actions is boxed, so that it does not enlarge the future of every request.
        _ => Box::pin(manage(sqs, action, call)).await,
    }
}

async fn manage(sqs: &Sqs, action: &str, call: &Call<'_>) -> call::SqsResult {
    match action {
        "CreateQueue" => queues::create(call).await,
        "DeleteQueue" => queues::delete(call, &sqs.purges).await,
        "PurgeQueue" => queues::purge(call, &sqs.purges).await,
        "GetQueueUrl" => queues::find(call).await,
        "ListQueues" => queues::list(call).await,
        "ListDeadLetterSourceQueues" => queues::list_sources(call).await,
        "GetQueueAttributes" => queues::describe(call).await,
        "SetQueueAttributes" => queues::change(call).await,
        "TagQueue" => tags::add(call).await,
        "UntagQueue" => tags::remove(call).await,
        "ListQueueTags" => tags::list(call).await,
        "StartMessageMoveTask" => moves::start(call).await,
        "ListMessageMoveTasks" => moves::list(call).await,
        "CancelMessageMoveTask" => Err(moves::refuse_to_cancel()),
        "AddPermission" | "RemovePermission" => Err(Fault::permissions()),
        _ => Err(Fault::new(
            Code::InvalidAction,
            "X-Amz-Target must name an action of SQS, such as AmazonSQS.SendMessage.",
        )),
    }
}
