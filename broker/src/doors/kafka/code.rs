//! Kafka's error codes, and the translation of the store's errors into them.

use aklight_auth::Denial;
use aklight_store::StoreError;

/// An error code of Kafka's protocol.
pub(super) type Code = i16;

pub(super) const NONE: Code = 0;
pub(super) const OFFSET_OUT_OF_RANGE: Code = 1;
pub(super) const CORRUPT_MESSAGE: Code = 2;
pub(super) const UNKNOWN_TOPIC_OR_PARTITION: Code = 3;
pub(super) const NOT_LEADER_OR_FOLLOWER: Code = 6;
pub(super) const REQUEST_TIMED_OUT: Code = 7;
pub(super) const MESSAGE_TOO_LARGE: Code = 10;
pub(super) const OFFSET_METADATA_TOO_LARGE: Code = 12;
pub(super) const COORDINATOR_NOT_AVAILABLE: Code = 15;
pub(super) const NOT_COORDINATOR: Code = 16;
pub(super) const INVALID_TOPIC: Code = 17;
pub(super) const INVALID_REQUIRED_ACKS: Code = 21;
pub(super) const ILLEGAL_GENERATION: Code = 22;
pub(super) const INCONSISTENT_GROUP_PROTOCOL: Code = 23;
pub(super) const INVALID_GROUP_ID: Code = 24;
pub(super) const UNKNOWN_MEMBER_ID: Code = 25;
pub(super) const INVALID_SESSION_TIMEOUT: Code = 26;
pub(super) const REBALANCE_IN_PROGRESS: Code = 27;
pub(super) const INVALID_COMMIT_OFFSET_SIZE: Code = 28;
pub(super) const TOPIC_AUTHORIZATION_FAILED: Code = 29;
pub(super) const GROUP_AUTHORIZATION_FAILED: Code = 30;
pub(super) const UNSUPPORTED_SASL_MECHANISM: Code = 33;
pub(super) const UNSUPPORTED_VERSION: Code = 35;
pub(super) const TOPIC_ALREADY_EXISTS: Code = 36;
pub(super) const UNSUPPORTED_FOR_MESSAGE_FORMAT: Code = 43;
pub(super) const POLICY_VIOLATION: Code = 44;
pub(super) const OUT_OF_ORDER_SEQUENCE_NUMBER: Code = 45;
pub(super) const DUPLICATE_SEQUENCE_NUMBER: Code = 46;
pub(super) const TRANSACTIONAL_ID_AUTHORIZATION_FAILED: Code = 53;
pub(super) const KAFKA_STORAGE_ERROR: Code = 56;
pub(super) const SASL_AUTHENTICATION_FAILED: Code = 58;
pub(super) const NON_EMPTY_GROUP: Code = 68;
pub(super) const GROUP_ID_NOT_FOUND: Code = 69;
pub(super) const UNSUPPORTED_COMPRESSION_TYPE: Code = 76;
pub(super) const GROUP_MAX_SIZE_REACHED: Code = 81;
pub(super) const FENCED_INSTANCE_ID: Code = 82;
pub(super) const INVALID_RECORD: Code = 87;

/// An error code with its reason. Only some responses have a field for the reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Refusal {
    pub(super) code: Code,
    pub(super) text: String,
}

impl Refusal {
    pub(super) fn new(code: Code, text: impl Into<String>) -> Self {
        Self { code, text: text.into() }
    }

    /// Returns the refusal of a transaction. With this code, clients give up at once instead of trying again.
    pub(super) fn of_transaction() -> Self {
        let text =
            "AKLight has no transactions: remove transactional.id, and use enable.idempotence";
        Self::new(TRANSACTIONAL_ID_AUTHORIZATION_FAILED, text)
    }
}

/// Translates the error of a request about topics. Clients try again after `NOT_LEADER_OR_FOLLOWER`,
/// `REQUEST_TIMED_OUT` and `KAFKA_STORAGE_ERROR`.
impl From<StoreError> for Refusal {
    fn from(error: StoreError) -> Self {
        let code = match &error {
            StoreError::Denied(Denial::Unavailable(_)) | StoreError::Unavailable(_) => {
                NOT_LEADER_OR_FOLLOWER
            }
            StoreError::Denied(_) | StoreError::Forbidden(_) => TOPIC_AUTHORIZATION_FAILED,
            StoreError::Gap(_) | StoreError::OutOfRange(_) => OFFSET_OUT_OF_RANGE,
            StoreError::NoPartition(_) | StoreError::NoConsumer(_) | StoreError::NoQueue(_) => {
                UNKNOWN_TOPIC_OR_PARTITION
            }
            StoreError::Invalid(_) => INVALID_RECORD,
            StoreError::Refused(_) => POLICY_VIOLATION,
            StoreError::Unknown(_) => REQUEST_TIMED_OUT,
            StoreError::Busy(_) | StoreError::Broken(_) => KAFKA_STORAGE_ERROR,
        };
        Self::new(code, error.to_string())
    }
}

/// Translates the error of a request about a group.
pub(super) fn of_group(error: &StoreError) -> Code {
    match error {
        StoreError::Denied(Denial::Unavailable(_)) => COORDINATOR_NOT_AVAILABLE,
        StoreError::Denied(_) => GROUP_AUTHORIZATION_FAILED,
        StoreError::Invalid(_) => INVALID_COMMIT_OFFSET_SIZE,
        _ => COORDINATOR_NOT_AVAILABLE,
    }
}

/// Returns the code and the reason of a result.
pub(super) fn split<T>(result: &Result<T, Refusal>) -> (Code, Option<&str>) {
    result
        .as_ref()
        .map_or_else(|refusal| (refusal.code, Some(refusal.text.as_str())), |_| (NONE, None))
}
