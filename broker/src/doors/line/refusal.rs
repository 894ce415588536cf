//! Translates errors of the store into the error codes of the line protocol.

use aklight_auth::Denial;
use aklight_common::wire::{ErrorCode, WireError};
use aklight_store::StoreError;

/// Returns the error that a client receives when the store refuses a command.
pub(super) fn of_store(error: &StoreError) -> WireError {
    let code = match error {
        StoreError::Denied(denial) => return of_denial(denial),
        StoreError::Gap(_) | StoreError::OutOfRange(_) => ErrorCode::OffsetOutOfRange,
        StoreError::NoPartition(_) => ErrorCode::BadNumber,
        StoreError::NoConsumer(_) => ErrorCode::NotRegistered,
        StoreError::NoQueue(_) => ErrorCode::BadTopic,
        StoreError::Invalid(_) => ErrorCode::BadCommand,
        StoreError::Forbidden(_) | StoreError::Refused(_) => ErrorCode::Forbidden,
        StoreError::Busy(_) => ErrorCode::Busy,
        StoreError::Unavailable(_) => ErrorCode::Unavailable,
        StoreError::Unknown(_) => {
            return ErrorCode::Unavailable.with(&format!("{error}; repeat it with PRODUCE_ONCE"));
        }
        StoreError::Broken(_) => ErrorCode::Internal,
    };
    code.with(&error.to_string())
}

/// Returns the error that a client receives when it is not admitted, or lacks a right.
pub(super) fn of_denial(denial: &Denial) -> WireError {
    let code = match denial {
        Denial::Unauthorized(_) => ErrorCode::Unauthorized,
        Denial::Forbidden(_) | Denial::NotFound(_) | Denial::Conflict(_) => ErrorCode::Forbidden,
        Denial::Invalid(_) => ErrorCode::BadCommand,
        Denial::TooMany { .. } => ErrorCode::Busy,
        Denial::Unavailable(_) => ErrorCode::Unavailable,
    };
    code.with(&denial.to_string())
}

/// The number of bytes that [`of_http`] needs: the longest method and a space.
pub(super) const HTTP_START_BYTES: usize = "OPTIONS ".len();

/// Returns an error if `start`, the first bytes of a connection, begin an HTTP request. The connection must then be
/// closed: any web page can make a browser send such a request, and the lines of its body would be executed.
pub(super) fn of_http(start: &[u8]) -> Option<WireError> {
    const METHODS: [&str; 8] =
        ["GET ", "HEAD ", "POST ", "PUT ", "PATCH ", "DELETE ", "OPTIONS ", "CONNECT "];
    METHODS.iter().any(|method| start.starts_with(method.as_bytes())).then(|| {
        ErrorCode::BadCommand
            .with("this port does not serve HTTP: use the port of --listen-http, 7070 by default")
    })
}
