//! The API of Amazon SQS, in its JSON 1.0 form, for the store's queues. docs/guides/sqs.md lists the differences.
//!
//! Every request is `POST /`. The header `X-Amz-Target` names the action, and the body holds its parameters.
//!
//! | actions | file |
//! |---|---|
//! | create, find, list, change, tag, purge and delete queues | `queues`, with their attributes in `settings` |
//! | send | `send`, with the attributes of messages in `attributes` |
//! | receive | `receive` |
//! | delete, change the visibility timeout | `delete` |
//! | move tasks | `moves` |
//!
//! The SQS-specific settings of a queue are stored in the queue's labels. So any broker can serve any request.

mod attributes;
mod batch;
mod delete;
mod error;
mod moves;
mod names;
mod queues;
mod receive;
mod request;
mod send;
mod settings;

use std::sync::atomic::{AtomicU64, Ordering};

use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use error::{SqsError, SqsErrorCode};
use queues::RecentPurges;
use request::SqsRequest;

use super::body::MESSAGES_BYTES_MAX;
use super::limits::{ConnectionContext, SHORT_BODY_BYTES};
use super::problem::Problem;
use super::{AuthenticatedStore, SharedState};

/// The maximum length of the body of a request that sends no messages. It is twice the size limit of a queue's labels.
const PARAMETERS_BYTES_MAX: usize = 64 << 10;

const TARGET: HeaderName = HeaderName::from_static("x-amz-target");
const REQUEST_ID: HeaderName = HeaderName::from_static("x-amzn-requestid");

/// The response to a client that uses the older Query protocol. Such a client reads only XML.
const QUERY_PROTOCOL_ERROR: &str = "<ErrorResponse><Error><Type>Sender</Type>\
<Code>AWS.SimpleQueueService.UnsupportedOperation</Code>\
<Message>This broker speaks only the JSON protocol of SQS. Use an SDK that was released after November 2023, \
such as boto3 1.34.90, AWS CLI 1.32.90, Java 2.21.19, JavaScript 3.447.0, Go (service/sqs) 1.28.0 or \
.NET 3.7.681.0.</Message></Error></ErrorResponse>";

/// The state that all SQS requests to this broker share.
#[derive(Default)]
pub(super) struct SqsState {
    requests: AtomicU64,
    purges: RecentPurges,
}

/// Implements the Amazon SQS API for the AWS SDKs.
///
/// The API reference of Amazon SQS describes the actions, and docs/guides/sqs.md lists the differences.
#[utoipa::path(post, path = "/",
    params(("X-Amz-Target" = String, Header, description = "The action", example = "AmazonSQS.ListQueues")),
    request_body(content = Object, content_type = "application/x-amz-json-1.0", description = "The action's parameters"),
    responses(
        (status = 200, description = "The action's result", body = Object, content_type = "application/x-amz-json-1.0"),
        (status = 400, description = "The request is not valid, or its queue does not exist. Without `X-Amz-Target` the error is XML",
            content((Object = "application/x-amz-json-1.0"), (String = "text/xml"))),
        (status = 403, description = "The key is wrong or lacks a permission, or the queue was purged just now",
            body = Object, content_type = "application/x-amz-json-1.0"),
        (status = 404, description = "A receipt handle or the queue of a move task is not known",
            body = Object, content_type = "application/x-amz-json-1.0"),
        (status = 500, description = "Internal error or corrupt data", body = Object, content_type = "application/x-amz-json-1.0"),
        (status = 503, description = "The queue is full, or the request cannot be served now",
            body = Object, content_type = "application/x-amz-json-1.0")))]
pub(super) async fn handler(
    State(state): State<SharedState>,
    ConnectInfo(conn): ConnectInfo<ConnectionContext>,
    authenticated: Result<AuthenticatedStore, Problem>,
    request: Request,
) -> Response {
    let (head, body) = request.into_parts();
    let Some(target) = head.headers.get(TARGET) else {
        let content_type = [(header::CONTENT_TYPE, "text/xml")];
        return (StatusCode::BAD_REQUEST, content_type, QUERY_PROTOCOL_ERROR).into_response();
    };
    let response = async {
        let AuthenticatedStore(store) = authenticated?;
        // `auth_layer` has read the body, so this neither waits nor copies.
        let body = axum::body::to_bytes(body, MESSAGES_BYTES_MAX).await;
        let call = SqsRequest {
            store,
            headers: &head.headers,
            body: &body.map_err(|error| SqsError::invalid(error.to_string()))?,
            conn: &conn,
            response_budget: &state.response_budget,
            public_url: state.config.public_url.as_deref(),
        };
        if target == "AmazonSQS.ReceiveMessage" && call.body.len() as u64 > SHORT_BODY_BYTES {
            // This request may wait for a long time, so it must not hold one of the few permits for long bodies.
            return Err(SqsError::invalid(format!(
                "ReceiveMessage has at most {SHORT_BODY_BYTES} bytes."
            )));
        }
        if call.body.len() as u64 <= SHORT_BODY_BYTES {
            // A short body may hold a permit for long bodies too, if its length was not declared. That permit is
            // released here.
            conn.release_body();
        }
        dispatch(&state.sqs, target.to_str().unwrap_or_default(), &call).await
    };
    let mut response = response.await.map_or_else(SqsError::into_response, |json| {
        ([(header::CONTENT_TYPE, error::JSON)], json).into_response()
    });
    let number = state.sqs.requests.fetch_add(1, Ordering::Relaxed);
    response.headers_mut().insert(REQUEST_ID, HeaderValue::from(number));
    response
}

/// Returns the response to a request that was not admitted, in the form that its client understands.
pub(super) fn error_response(headers: &HeaderMap, problem: Problem) -> Response {
    if headers.contains_key(TARGET) {
        SqsError::from(problem).into_response()
    } else {
        problem.into_response()
    }
}

async fn dispatch(sqs: &SqsState, target: &str, call: &SqsRequest<'_>) -> request::SqsResult {
    let action = target.strip_prefix("AmazonSQS.").unwrap_or_default();
    if call.body.len() > PARAMETERS_BYTES_MAX && !action.starts_with("SendMessage") {
        return Err(SqsError::invalid(format!(
            "A request without messages has at most {PARAMETERS_BYTES_MAX} bytes."
        )));
    }
    match action {
        "SendMessage" => send::single(call).await,
        "SendMessageBatch" => send::batch(call).await,
        "ReceiveMessage" => receive::handler(call).await,
        "DeleteMessage" => delete::delete(call).await,
        "DeleteMessageBatch" => delete::delete_batch(call).await,
        "ChangeMessageVisibility" => delete::change_visibility(call).await,
        "ChangeMessageVisibilityBatch" => delete::change_visibility_batch(call).await,
        // The future of the rare actions is boxed, so that it does not enlarge the future of every request.
        _ => Box::pin(dispatch_admin(sqs, action, call)).await,
    }
}

async fn dispatch_admin(sqs: &SqsState, action: &str, call: &SqsRequest<'_>) -> request::SqsResult {
    match action {
        "CreateQueue" => queues::create(call).await,
        "DeleteQueue" => queues::delete(call, &sqs.purges).await,
        "PurgeQueue" => queues::purge(call, &sqs.purges).await,
        "GetQueueUrl" => queues::find(call).await,
        "ListQueues" => queues::list(call).await,
        "ListDeadLetterSourceQueues" => queues::list_sources(call).await,
        "GetQueueAttributes" => queues::describe(call).await,
        "SetQueueAttributes" => queues::change(call).await,
        "TagQueue" => queues::tag(call).await,
        "UntagQueue" => queues::untag(call).await,
        "ListQueueTags" => queues::list_tags(call).await,
        "StartMessageMoveTask" => moves::start(call).await,
        "ListMessageMoveTasks" => moves::list(call).await,
        "CancelMessageMoveTask" => Err(SqsError::new(
            SqsErrorCode::UnsupportedOperation,
            "A move task moves all of its messages at once, and cannot be cancelled.",
        )),
        "AddPermission" | "RemovePermission" => Err(SqsError::policies_unsupported()),
        _ => Err(SqsError::new(
            SqsErrorCode::InvalidAction,
            "X-Amz-Target must name an action of SQS, such as AmazonSQS.SendMessage.",
        )),
    }
}
