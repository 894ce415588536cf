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
