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
//! | move tasks | `move_tasks` |
//!
//! The SQS-specific settings of a queue are stored in the queue's labels. So any broker can serve any request.

mod attributes;
mod batch;
mod delete;
mod error;
mod move_tasks;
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
    http_request: Request,
) -> Response {
    let (parts, body) = http_request.into_parts();
    let Some(target) = parts.headers.get(TARGET) else {
        let content_type = [(header::CONTENT_TYPE, "text/xml")];
        return (StatusCode::BAD_REQUEST, content_type, QUERY_PROTOCOL_ERROR).into_response();
    };
    let response = async {
        let AuthenticatedStore(store) = authenticated?;
        // `auth_layer` has read the body, so this neither waits nor copies.
        let body = axum::body::to_bytes(body, MESSAGES_BYTES_MAX).await;
        let request = SqsRequest {
            store,
            headers: &parts.headers,
            body: &body.map_err(|error| SqsError::invalid(error.to_string()))?,
            conn: &conn,
            response_budget: &state.response_budget,
            public_url: state.config.public_url.as_deref(),
        };
        if target == "AmazonSQS.ReceiveMessage" && request.body.len() as u64 > SHORT_BODY_BYTES {
            // This request may wait for a long time, so it must not hold one of the few permits for long bodies.
            return Err(SqsError::invalid(format!(
                "A ReceiveMessage request must have at most {SHORT_BODY_BYTES} bytes."
            )));
        }
        if request.body.len() as u64 <= SHORT_BODY_BYTES {
            // A short body may hold a permit for long bodies too, if its length was not declared. That permit is
            // released here.
            conn.release_body();
        }
        dispatch(&state.sqs, target.to_str().unwrap_or_default(), &request).await
    };
    let mut response = response.await.map_or_else(SqsError::into_response, |json| {
        ([(header::CONTENT_TYPE, error::JSON)], json).into_response()
    });
    let request_id = state.sqs.requests.fetch_add(1, Ordering::Relaxed);
    response.headers_mut().insert(REQUEST_ID, HeaderValue::from(request_id));
    response
}

/// Returns the response to a rejected request: an SQS error for SQS clients, and otherwise a `Problem`.
pub(super) fn error_response(headers: &HeaderMap, problem: Problem) -> Response {
    if headers.contains_key(TARGET) {
        SqsError::from(problem).into_response()
    } else {
        problem.into_response()
    }
}

async fn dispatch(sqs: &SqsState, target: &str, request: &SqsRequest<'_>) -> request::SqsResult {
    let action = target.strip_prefix("AmazonSQS.").unwrap_or_default();
    if request.body.len() > PARAMETERS_BYTES_MAX && !action.starts_with("SendMessage") {
        return Err(SqsError::invalid(format!(
            "A request without messages must have at most {PARAMETERS_BYTES_MAX} bytes."
        )));
    }
    match action {
        "SendMessage" => send::send(request).await,
        "SendMessageBatch" => send::send_batch(request).await,
        "ReceiveMessage" => receive::handler(request).await,
        "DeleteMessage" => delete::delete(request).await,
        "DeleteMessageBatch" => delete::delete_batch(request).await,
        "ChangeMessageVisibility" => delete::change_visibility(request).await,
        "ChangeMessageVisibilityBatch" => delete::change_visibility_batch(request).await,
        // The future of the rare actions is boxed, so that it does not enlarge the future of every request.
        _ => Box::pin(dispatch_admin(sqs, action, request)).await,
    }
}

async fn dispatch_admin(
    sqs: &SqsState,
    action: &str,
    request: &SqsRequest<'_>,
) -> request::SqsResult {
    match action {
        "CreateQueue" => queues::create(request).await,
        "DeleteQueue" => queues::delete(request, &sqs.purges).await,
        "PurgeQueue" => queues::purge(request, &sqs.purges).await,
        "GetQueueUrl" => queues::get_url(request).await,
        "ListQueues" => queues::list(request).await,
        "ListDeadLetterSourceQueues" => queues::list_sources(request).await,
        "GetQueueAttributes" => queues::get_attributes(request).await,
        "SetQueueAttributes" => queues::set_attributes(request).await,
        "TagQueue" => queues::tag(request).await,
        "UntagQueue" => queues::untag(request).await,
        "ListQueueTags" => queues::list_tags(request).await,
        "StartMessageMoveTask" => move_tasks::start(request).await,
        "ListMessageMoveTasks" => move_tasks::list(request).await,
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
