//! The API of Amazon SQS, for the store's queues. docs/reference/queues.md lists the differences.
//!
//! Every request is `POST /`. The header `X-Amz-Target` names the action, and the body holds its parameters
//! in JSON. Older SDKs use `query_protocol` instead.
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
mod query_protocol;
mod queues;
mod receive;
mod request;
mod send;
mod settings;
mod xml;

use std::sync::atomic::{AtomicU64, Ordering};

use axum::body::Body;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Method, Version, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use error::{SqsError, SqsErrorCode};
use queues::RecentPurges;
use request::SqsRequest;

use super::body::{MESSAGES_BYTES_MAX, header_text};
use super::credential::SignedForPublicUrl;
use super::limits::{ConnectionContext, SHORT_BODY_BYTES};
use super::problem::Problem;
use super::{AuthenticatedStore, SharedState};

/// The maximum length of the body of a request that sends no messages. It is twice the size limit of a queue's labels.
const PARAMETERS_BYTES_MAX: usize = 64 << 10;

const TARGET: HeaderName = HeaderName::from_static("x-amz-target");
const REQUEST_ID: HeaderName = HeaderName::from_static("x-amzn-requestid");

/// The state that all SQS requests to this broker share.
#[derive(Default)]
pub(super) struct SqsState {
    requests: AtomicU64,
    purges: RecentPurges,
}

/// Implements the Amazon SQS API for the AWS SDKs.
///
/// The API reference of Amazon SQS describes the actions, and docs/reference/queues.md lists the differences.
#[cfg_attr(test, utoipa::path(post, path = "/",
    params(("X-Amz-Target" = String, Header, description = "The action. Without it, the request is a form and the response is XML", example = "AmazonSQS.ListQueues")),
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
            body = Object, content_type = "application/x-amz-json-1.0"))))]
pub(super) async fn handler(
    State(state): State<SharedState>,
    ConnectInfo(conn): ConnectInfo<ConnectionContext>,
    authenticated: Result<AuthenticatedStore, Problem>,
    http_request: Request,
) -> Response {
    let (parts, body) = http_request.into_parts();
    let is_query = !is_json_protocol(&parts);
    let request_id = state.sqs.requests.fetch_add(1, Ordering::Relaxed);
    let result = execute(
        &state,
        &conn,
        authenticated,
        &parts,
        body,
        is_query,
        request_id,
    )
    .await;

    let mut response = match result {
        Ok((content_type, body)) => ([(header::CONTENT_TYPE, content_type)], body).into_response(),
        Err(error) if is_query => error.into_xml_response(),
        Err(error) => error.into_response(),
    };
    response
        .headers_mut()
        .insert(REQUEST_ID, HeaderValue::from(request_id));
    response
}

/// Implements the Query protocol of Amazon SQS for the SDKs that send their requests to the URL of a queue.
#[cfg_attr(test, utoipa::path(post, path = "/123456789012/{queue}", params(("queue" = String, Path, example = "jobs")),
    request_body(content = String, content_type = "application/x-www-form-urlencoded", description = "The action and its parameters"),
    responses(
        (status = 200, description = "The action's result", body = String, content_type = "text/xml"),
        (status = 400, description = "The request is not valid, or its queue does not exist", body = String, content_type = "text/xml"),
        (status = 403, description = "The key is wrong or lacks a permission", body = String, content_type = "text/xml"))))]
pub(super) async fn queue_handler(
    state: State<SharedState>,
    conn: ConnectInfo<ConnectionContext>,
    authenticated: Result<AuthenticatedStore, Problem>,
    request: Request,
) -> Response {
    handler(state, conn, authenticated, request).await
}

/// Decodes a request and runs its action. Returns the content type and the body of the response.
async fn execute(
    state: &SharedState,
    conn: &ConnectionContext,
    authenticated: Result<AuthenticatedStore, Problem>,
    parts: &Parts,
    body: Body,
    is_query: bool,
    request_id: u64,
) -> Result<(HeaderValue, Bytes), SqsError> {
    let AuthenticatedStore(store) = authenticated?;
    // `auth_layer` has read the body, so this neither waits nor copies.
    let body = axum::body::to_bytes(body, MESSAGES_BYTES_MAX).await;
    let body = body.map_err(|error| SqsError::invalid(error.to_string()))?;
    let (action, body) = match header_text(&parts.headers, TARGET) {
        Some(target) => (
            target
                .strip_prefix("AmazonSQS.")
                .unwrap_or_default()
                .to_owned(),
            body,
        ),
        None => {
            let queue = Some(parts.uri.path()).filter(|path| *path != "/");
            let (action, json) = query_protocol::to_json(&body, queue)?;
            (action, json.into())
        }
    };

    let request = SqsRequest {
        store,
        headers: &parts.headers,
        body: &body,
        conn,
        response_budget: &state.response_budget,
        public_url: state
            .config
            .public_url
            .as_deref()
            .filter(|url| is_through_proxy(parts, url)),
        is_query,
    };
    if action == "ReceiveMessage" && request.body.len() as u64 > SHORT_BODY_BYTES {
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

    let json = dispatch(&state.sqs, &action, &request).await?;
    Ok(if is_query {
        let xml = query_protocol::to_xml(&action, &json, request_id);
        (error::XML, Bytes::from_owner(XmlBody { xml, _json: json }))
    } else {
        (error::JSON, json)
    })
}

/// A response of the Query protocol. The JSON holds the permit of the budget for unread responses.
struct XmlBody {
    xml: String,
    _json: Bytes,
}

impl AsRef<[u8]> for XmlBody {
    fn as_ref(&self) -> &[u8] {
        self.xml.as_bytes()
    }
}

/// Whether the client has used `public_url`. Unless it is configured otherwise, nginx replaces the host and uses
/// HTTP/1.0, and other proxies add `X-Forwarded-For`.
fn is_through_proxy(request: &Parts, public_url: &str) -> bool {
    request.extensions.get::<SignedForPublicUrl>().is_some()
        || header_text(&request.headers, header::HOST) == public_url.split('/').nth(2)
        || request.version == Version::HTTP_10
        || request.headers.contains_key("x-forwarded-for")
}

/// Whether a request is for one of the routes of SQS.
pub(super) fn matches_route(request: &Parts) -> bool {
    let path = request.uri.path().trim_start_matches('/');
    request.method == Method::POST && (path.is_empty() || path.starts_with(names::ACCOUNT))
}

pub(super) fn is_json_protocol(request: &Parts) -> bool {
    request.headers.contains_key(TARGET)
}

/// Returns the response to a rejected request: an SQS error for SQS clients, and otherwise a `Problem`.
pub(super) fn error_response(request: &Parts, problem: Problem) -> Response {
    if is_json_protocol(request) {
        SqsError::from(problem).into_response()
    } else if matches_route(request)
        && header_text(&request.headers, header::CONTENT_TYPE)
            .is_some_and(|content_type| content_type.contains("form-urlencoded"))
    {
        SqsError::from(problem).into_xml_response()
    } else {
        problem.into_response()
    }
}

async fn dispatch(sqs: &SqsState, action: &str, request: &SqsRequest<'_>) -> request::SqsResult {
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
            "X-Amz-Target, or the parameter Action, must name an action of SQS, such as AmazonSQS.SendMessage.",
        )),
    }
}
