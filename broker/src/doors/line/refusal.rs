//! Translates errors of the store into the error codes of the line protocol.

use aklight_common::wire::{ErrorCode, WireError};
use aklight_store::StoreError;

/// Returns the error that a client receives when the store refuses a command.
pub(super) fn of_store(error: &StoreError) -> WireError {
    let code = match error {
        StoreError::Gap(_) | StoreError::OutOfRange(_) => ErrorCode::OffsetOutOfRange,
        StoreError::NoPartition(_) => ErrorCode::BadNumber,
        StoreError::NoConsumer(_) => ErrorCode::NotRegistered,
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
