//! Translates errors of the store into the error codes of the line protocol.

use aklight_auth::AuthError;
use aklight_common::Pattern;
use aklight_protocol::wire::{ErrorCode, WireError};
use aklight_store::StoreError;

/// Returns the error that a client receives when the store refuses a command.
pub(super) fn from_store_error(error: &StoreError) -> WireError {
    let code = match error {
        StoreError::Denied(auth_error) => return from_auth_error(auth_error),
        StoreError::Gap(_) | StoreError::OutOfRange(_) => ErrorCode::OffsetOutOfRange,
        StoreError::NoPartition(_) => ErrorCode::BadNumber,
        StoreError::NoConsumer(_) => ErrorCode::NotRegistered,
        StoreError::NoQueue(_) | StoreError::NoStream(_) => ErrorCode::BadTopic,
        StoreError::Invalid(_) => ErrorCode::BadCommand,
        StoreError::Forbidden(_) | StoreError::Refused(_) => ErrorCode::Forbidden,
        StoreError::Busy(_) => ErrorCode::Busy,
        StoreError::Unavailable(_) => ErrorCode::Unavailable,
        StoreError::Unknown(_) => {
            return ErrorCode::Unavailable
                .with_message(&format!("{error}; repeat it with PRODUCE_ONCE"));
        }
        StoreError::Internal(_) => ErrorCode::Internal,
    };
    code.with_message(&error.to_string())
}

/// Returns the error that a client receives when it fails to authenticate, or lacks a permission.
pub(super) fn from_auth_error(auth_error: &AuthError) -> WireError {
    let code = match auth_error {
        AuthError::Unauthorized(_) => ErrorCode::Unauthorized,
        AuthError::Forbidden(_) | AuthError::NotFound(_) | AuthError::Conflict(_) => {
            ErrorCode::Forbidden
        }
        AuthError::Invalid(_) => ErrorCode::BadCommand,
        AuthError::RateLimited { .. } => ErrorCode::Busy,
        AuthError::Unavailable(_) => ErrorCode::Unavailable,
    };
    code.with_message(&auth_error.to_string())
}

/// The number of bytes that [`reject_http`] needs: the longest method and a space.
pub(super) const HTTP_START_BYTES: usize = "OPTIONS ".len();

/// Returns an error if `start`, the first bytes of a connection, begin an HTTP request. The connection must then be
/// closed: any web page can make a browser send such a request, and the lines of its body would be executed.
pub(super) fn reject_http(start: &[u8]) -> Option<WireError> {
    const METHODS: [&str; 8] = [
        "GET ", "HEAD ", "POST ", "PUT ", "PATCH ", "DELETE ", "OPTIONS ", "CONNECT ",
    ];
    if !METHODS
        .iter()
        .any(|method| start.starts_with(method.as_bytes()))
    {
        return None;
    }
    let text = "this port does not serve HTTP: use the port of --listen-http, 7070 by default";
    Some(ErrorCode::BadCommand.with_message(text))
}

/// Parses the pattern of a command.
pub(super) fn parse_pattern(pattern: &str) -> Result<Pattern, WireError> {
    Pattern::new(pattern).map_err(|error| ErrorCode::BadPattern.with_message(&error.to_string()))
}
