//! The errors of SQS.
//!
//! An error has two names. The body has its name in the JSON protocol. The header `x-amzn-query-error` has its name in
//! the older Query protocol, which the SDKs still show to programs. Programs also compare the texts of some errors, so
//! those texts are the ones that Amazon SQS sends.

use std::fmt::Display;
use std::ops::RangeInclusive;

use aklight_store::StoreError;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::json;

use crate::problem::Problem;

/// The content types of the responses in the two protocols.
pub(super) const XML: HeaderValue = HeaderValue::from_static("text/xml");
pub(super) const JSON: HeaderValue = HeaderValue::from_static("application/x-amz-json-1.0");

const QUERY_ERROR: HeaderName = HeaderName::from_static("x-amzn-query-error");

/// The kind of an error. The name of a variant is its name in the JSON protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SqsErrorCode {
    AccessDenied,
    BatchEntryIdsNotDistinct,
    BatchRequestTooLong,
    EmptyBatchRequest,
    InternalFailure,
    InvalidAction,
    InvalidAttributeName,
    InvalidAttributeValue,
    InvalidBatchEntryId,
    InvalidClientTokenId,
    InvalidMessageContents,
    InvalidParameterValue,
    MessageNotInflight,
    MissingParameter,
    PurgeQueueInProgress,
    QueueDoesNotExist,
    QueueNameExists,
    ReceiptHandleIsInvalid,
    RequestThrottled,
    ResourceNotFoundException,
    ServiceUnavailable,
    TooManyEntriesInBatchRequest,
    UnsupportedOperation,
}

impl SqsErrorCode {
    /// Returns the name in the Query protocol.
    pub(super) fn query_name(self) -> String {
        match self {
            Self::QueueDoesNotExist => "AWS.SimpleQueueService.NonExistentQueue".to_owned(),
            Self::QueueNameExists => "QueueAlreadyExists".to_owned(),
            Self::BatchEntryIdsNotDistinct
            | Self::BatchRequestTooLong
            | Self::EmptyBatchRequest
            | Self::InvalidBatchEntryId
            | Self::MessageNotInflight
            | Self::PurgeQueueInProgress
            | Self::TooManyEntriesInBatchRequest
            | Self::UnsupportedOperation => format!("AWS.SimpleQueueService.{self:?}"),
            _ => format!("{self:?}"),
        }
    }

    const fn status(self) -> StatusCode {
        match self {
            Self::AccessDenied | Self::InvalidClientTokenId | Self::PurgeQueueInProgress => {
                StatusCode::FORBIDDEN
            }
            Self::ReceiptHandleIsInvalid | Self::ResourceNotFoundException => StatusCode::NOT_FOUND,
            Self::InternalFailure => StatusCode::INTERNAL_SERVER_ERROR,
            Self::ServiceUnavailable => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::BAD_REQUEST,
        }
    }
}

/// Why a request, or one entry of a batch, has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SqsError {
    pub(super) code: SqsErrorCode,
    pub(super) text: String,
}

impl SqsError {
    pub(super) fn new(code: SqsErrorCode, text: impl Into<String>) -> Self {
        Self {
            code,
            text: text.into(),
        }
    }

    pub(super) fn invalid(text: impl Into<String>) -> Self {
        Self::new(SqsErrorCode::InvalidParameterValue, text)
    }

    pub(super) fn invalid_value(
        parameter: &str,
        value: impl Display,
        reason: impl Display,
    ) -> Self {
        Self::invalid(format!(
            "Value {value} for parameter {parameter} is invalid. Reason: {reason}."
        ))
    }

    pub(super) fn missing(parameter: &str) -> Self {
        let text = format!("The request must contain the parameter {parameter}.");
        Self::new(SqsErrorCode::MissingParameter, text)
    }

    pub(super) fn into_xml_response(self) -> Response {
        let status = self.code.status();
        let code = self.code.query_name();
        let side = if status.is_server_error() {
            "Receiver"
        } else {
            "Sender"
        };
        let text = super::xml::escape(&self.text);
        let xml = format!(
            "<ErrorResponse><Error><Type>{side}</Type><Code>{code}</Code><Message>{text}</Message></Error></ErrorResponse>"
        );
        (status, [(header::CONTENT_TYPE, XML)], xml).into_response()
    }

    pub(super) fn no_queue() -> Self {
        Self::new(
            SqsErrorCode::QueueDoesNotExist,
            "The specified queue does not exist.",
        )
    }

    pub(super) fn policies_unsupported() -> Self {
        Self::new(
            SqsErrorCode::UnsupportedOperation,
            "This broker has no AWS accounts and no policies. Grant permissions to a key with `aklight keys`.",
        )
    }
}

pub(super) fn check_range(
    parameter: &str,
    value: i64,
    range: RangeInclusive<u32>,
) -> Result<u32, SqsError> {
    u32::try_from(value)
        .ok()
        .filter(|value| range.contains(value))
        .ok_or_else(|| {
            let (min, max) = range.into_inner();
            let reason = format!("{parameter} must be >= {min} and <= {max}");
            SqsError::invalid_value(parameter, value, reason)
        })
}

impl From<Problem> for SqsError {
    fn from(problem: Problem) -> Self {
        let code = match problem.status {
            StatusCode::UNAUTHORIZED => SqsErrorCode::InvalidClientTokenId,
            StatusCode::FORBIDDEN => SqsErrorCode::AccessDenied,
            StatusCode::TOO_MANY_REQUESTS => SqsErrorCode::RequestThrottled,
            StatusCode::SERVICE_UNAVAILABLE => SqsErrorCode::ServiceUnavailable,
            status if status.is_client_error() => SqsErrorCode::InvalidParameterValue,
            _ => SqsErrorCode::InternalFailure,
        };
        Self::new(code, problem.text)
    }
}

impl From<StoreError> for SqsError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::NoQueue(_) => Self::no_queue(),
            other => Problem::from(other).into(),
        }
    }
}

impl IntoResponse for SqsError {
    fn into_response(self) -> Response {
        let Self { code, text } = self;
        let side = if code.status().is_server_error() {
            "Receiver"
        } else {
            "Sender"
        };
        let query = [(QUERY_ERROR, format!("{};{side}", code.query_name()))];
        let body = json!({"__type": format!("com.amazonaws.sqs#{code:?}"), "message": text});
        (
            code.status(),
            [(header::CONTENT_TYPE, JSON)],
            query,
            body.to_string(),
        )
            .into_response()
    }
}
