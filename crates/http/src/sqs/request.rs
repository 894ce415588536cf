//! One request, and the steps that all actions share: reading its parameters, finding its queue, writing the response.

use std::sync::Arc;

use aklight_common::queue::{QueueName, QueueSettings, QueueView};
use aklight_net::response_budget::ResponseBudget;
use aklight_store::{QueueHandle, StoreHandle};
use axum::http::{HeaderMap, header};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::error::{SqsError, SqsErrorCode};
use super::names::{self, ACCOUNT};
use crate::body::header_text;
use crate::limits::ConnectionContext;

/// The region of a request that is not signed. Most examples of AWS use it.
const REGION_DEFAULT: &str = "us-east-1";

/// The JSON that an action returns, or its error.
pub(super) type SqsResult = Result<Bytes, SqsError>;

/// An SQS request whose client has passed authentication, with the state that its action needs.
pub(super) struct SqsRequest<'a> {
    pub(super) store: StoreHandle,
    pub(super) headers: &'a HeaderMap,
    pub(super) body: &'a [u8],
    pub(super) conn: &'a ConnectionContext,
    pub(super) response_budget: &'a Arc<ResponseBudget>,
    /// The broker's public URL, if the client has used it.
    pub(super) public_url: Option<&'a str>,
    /// Whether the client uses the Query protocol.
    pub(super) is_query: bool,
}

/// The parameters of an action that needs only a queue.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct QueueParams {
    pub(super) queue_url: String,
}

impl<'a> SqsRequest<'a> {
    /// Reads the parameters. Unknown ones are ignored, because newer SDKs may send them.
    pub(super) fn read<T: Deserialize<'a>>(&self) -> Result<T, SqsError> {
        serde_json::from_slice(self.body).map_err(|error| {
            let text = error.to_string();
            match text
                .strip_prefix("missing field `")
                .and_then(|rest| rest.split_once('`'))
            {
                Some((name, _)) => SqsError::missing(name),
                None => SqsError::invalid(format!("The body is not valid: {text}.")),
            }
        })
    }

    /// Returns the queue of a URL. The queue need not exist.
    pub(super) fn queue(&self, url: &str) -> Result<QueueHandle, SqsError> {
        Ok(self
            .store
            .queue(names::parse_queue_url(url).ok_or_else(SqsError::no_queue)?))
    }

    /// Returns the queue of a URL, with its settings from this broker's replica.
    pub(super) async fn existing_queue(
        &self,
        url: &str,
    ) -> Result<(QueueHandle, Arc<QueueSettings>), SqsError> {
        let queue = self.queue(url)?;
        let settings = queue.settings().await?.ok_or_else(SqsError::no_queue)?;
        Ok((queue, settings))
    }

    /// Like [`Self::existing_queue`], but checks write permission first, so that a sender's error names the permission
    /// `write` instead of `work`.
    pub(super) async fn writable_queue(
        &self,
        url: &str,
    ) -> Result<(QueueHandle, Arc<QueueSettings>), SqsError> {
        self.store
            .authorize_write(&self.queue(url)?.name().topic())?;
        self.existing_queue(url).await
    }

    /// Returns the leader's view of the queue of a URL.
    pub(super) async fn view(&self, url: &str) -> Result<QueueView, SqsError> {
        self.queue(url)?
            .view()
            .await?
            .ok_or_else(SqsError::no_queue)
    }

    /// Returns the URL of a queue. It has the host that the client used, because some SDKs send their requests there.
    pub(super) fn url(&self, name: &QueueName) -> String {
        let host = header_text(self.headers, header::HOST).unwrap_or("localhost");
        if let Some(url) = self.public_url {
            return format!("{}/{ACCOUNT}/{name}", url.trim_end_matches('/'));
        }
        let scheme = if self.conn.is_tls { "https" } else { "http" };
        format!("{scheme}://{host}/{ACCOUNT}/{name}")
    }

    /// Returns the ARN of a queue. All regions have the same queues, so the region is copied from the signature of the
    /// request.
    pub(super) fn arn(&self, name: &str) -> String {
        let scope = header_text(self.headers, header::AUTHORIZATION)
            .and_then(|value| value.split_once("Credential="));
        let region = scope.and_then(|(_, scope)| scope.split('/').nth(2));
        format!(
            "arn:aws:sqs:{}:{ACCOUNT}:{name}",
            region.unwrap_or(REGION_DEFAULT)
        )
    }
}

pub(super) fn json_response(content: &impl Serialize) -> SqsResult {
    serde_json::to_vec(content)
        .map(Bytes::from)
        .map_err(|error| SqsError::new(SqsErrorCode::InternalFailure, error.to_string()))
}

pub(super) fn empty_response() -> SqsResult {
    Ok(Bytes::from_static(b"{}"))
}
