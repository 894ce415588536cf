//! Kafka's error codes, and the translation of the store's errors into them.

use aklight_auth::AuthError;
use aklight_compression::kafka::BatchError;
use aklight_store::{StoreError, TransactionError};

/// An error code of Kafka's protocol.
pub(super) type ErrorCode = i16;

pub(super) const NONE: ErrorCode = 0;
pub(super) const OFFSET_OUT_OF_RANGE: ErrorCode = 1;
pub(super) const CORRUPT_MESSAGE: ErrorCode = 2;
pub(super) const UNKNOWN_TOPIC_OR_PARTITION: ErrorCode = 3;
pub(super) const LEADER_NOT_AVAILABLE: ErrorCode = 5;
pub(super) const NOT_LEADER_OR_FOLLOWER: ErrorCode = 6;
pub(super) const REQUEST_TIMED_OUT: ErrorCode = 7;
pub(super) const MESSAGE_TOO_LARGE: ErrorCode = 10;
pub(super) const OFFSET_METADATA_TOO_LARGE: ErrorCode = 12;
pub(super) const COORDINATOR_NOT_AVAILABLE: ErrorCode = 15;
pub(super) const NOT_COORDINATOR: ErrorCode = 16;
pub(super) const INVALID_TOPIC: ErrorCode = 17;
pub(super) const INVALID_REQUIRED_ACKS: ErrorCode = 21;
pub(super) const ILLEGAL_GENERATION: ErrorCode = 22;
pub(super) const INCONSISTENT_GROUP_PROTOCOL: ErrorCode = 23;
pub(super) const INVALID_GROUP_ID: ErrorCode = 24;
pub(super) const UNKNOWN_MEMBER_ID: ErrorCode = 25;
pub(super) const INVALID_SESSION_TIMEOUT: ErrorCode = 26;
pub(super) const REBALANCE_IN_PROGRESS: ErrorCode = 27;
pub(super) const INVALID_COMMIT_OFFSET_SIZE: ErrorCode = 28;
pub(super) const TOPIC_AUTHORIZATION_FAILED: ErrorCode = 29;
pub(super) const GROUP_AUTHORIZATION_FAILED: ErrorCode = 30;
pub(super) const INVALID_TIMESTAMP: ErrorCode = 32;
pub(super) const UNSUPPORTED_SASL_MECHANISM: ErrorCode = 33;
pub(super) const UNSUPPORTED_VERSION: ErrorCode = 35;
pub(super) const TOPIC_ALREADY_EXISTS: ErrorCode = 36;
pub(super) const INVALID_PARTITIONS: ErrorCode = 37;
pub(super) const INVALID_REPLICATION_FACTOR: ErrorCode = 38;
pub(super) const INVALID_REPLICA_ASSIGNMENT: ErrorCode = 39;
pub(super) const INVALID_CONFIG: ErrorCode = 40;
pub(super) const INVALID_REQUEST: ErrorCode = 42;
pub(super) const UNSUPPORTED_FOR_MESSAGE_FORMAT: ErrorCode = 43;
pub(super) const POLICY_VIOLATION: ErrorCode = 44;
pub(super) const OUT_OF_ORDER_SEQUENCE_NUMBER: ErrorCode = 45;
pub(super) const DUPLICATE_SEQUENCE_NUMBER: ErrorCode = 46;
pub(super) const INVALID_PRODUCER_EPOCH: ErrorCode = 47;
pub(super) const INVALID_TXN_STATE: ErrorCode = 48;
pub(super) const INVALID_PRODUCER_ID_MAPPING: ErrorCode = 49;
pub(super) const INVALID_TRANSACTION_TIMEOUT: ErrorCode = 50;
pub(super) const CONCURRENT_TRANSACTIONS: ErrorCode = 51;
pub(super) const TRANSACTIONAL_ID_AUTHORIZATION_FAILED: ErrorCode = 53;
pub(super) const SECURITY_DISABLED: ErrorCode = 54;
pub(super) const OPERATION_NOT_ATTEMPTED: ErrorCode = 55;
pub(super) const KAFKA_STORAGE_ERROR: ErrorCode = 56;
pub(super) const SASL_AUTHENTICATION_FAILED: ErrorCode = 58;
pub(super) const UNKNOWN_PRODUCER_ID: ErrorCode = 59;
pub(super) const NON_EMPTY_GROUP: ErrorCode = 68;
pub(super) const GROUP_ID_NOT_FOUND: ErrorCode = 69;
pub(super) const UNSUPPORTED_COMPRESSION_TYPE: ErrorCode = 76;
pub(super) const GROUP_MAX_SIZE_REACHED: ErrorCode = 81;
pub(super) const FENCED_INSTANCE_ID: ErrorCode = 82;
pub(super) const GROUP_SUBSCRIBED_TO_TOPIC: ErrorCode = 86;
pub(super) const INVALID_RECORD: ErrorCode = 87;
pub(super) const UNSTABLE_OFFSET_COMMIT: ErrorCode = 88;
pub(super) const PRODUCER_FENCED: ErrorCode = 90;
pub(super) const TRANSACTIONAL_ID_NOT_FOUND: ErrorCode = 105;

/// An error code with its reason. Only some responses have a field for the reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct KafkaError {
    pub(super) code: ErrorCode,
    pub(super) message: String,
    /// The indexes of the records of a produced batch that have caused the error, if others have not (KIP-467).
    pub(super) records: Vec<i32>,
    /// Whether the request's size limit has caused the error. A record that is too large has the same code.
    pub(super) exceeds_request_limit: bool,
}

impl KafkaError {
    pub(super) fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            records: Vec::new(),
            exceeds_request_limit: false,
        }
    }
}

impl From<BatchError> for KafkaError {
    fn from(error: BatchError) -> Self {
        let code = match error {
            BatchError::OldFormat => UNSUPPORTED_FOR_MESSAGE_FORMAT,
            BatchError::Checksum => CORRUPT_MESSAGE,
            BatchError::UnknownCodec => UNSUPPORTED_COMPRESSION_TYPE,
            BatchError::TooLarge => MESSAGE_TOO_LARGE,
            BatchError::Invalid(_) => INVALID_RECORD,
        };
        Self {
            exceeds_request_limit: error == BatchError::TooLarge,
            ..Self::new(code, error.to_string())
        }
    }
}

/// Translates the error of a request about topics. Clients retry after `NOT_LEADER_OR_FOLLOWER`,
/// `REQUEST_TIMED_OUT` and `KAFKA_STORAGE_ERROR`.
impl From<StoreError> for KafkaError {
    fn from(error: StoreError) -> Self {
        let code = match &error {
            StoreError::Denied(AuthError::Unavailable(_)) | StoreError::Unavailable(_) => {
                NOT_LEADER_OR_FOLLOWER
            }
            StoreError::Denied(_) | StoreError::Forbidden(_) => TOPIC_AUTHORIZATION_FAILED,
            StoreError::Gap(_) | StoreError::OutOfRange(_) => OFFSET_OUT_OF_RANGE,
            StoreError::NoPartition(_)
            | StoreError::NoStream(_)
            | StoreError::NoConsumer(_)
            | StoreError::NoQueue(_) => UNKNOWN_TOPIC_OR_PARTITION,
            StoreError::Invalid(_) => INVALID_RECORD,
            StoreError::Refused(_) => POLICY_VIOLATION,
            StoreError::Unknown(_) => REQUEST_TIMED_OUT,
            StoreError::Busy(_) | StoreError::Internal(_) => KAFKA_STORAGE_ERROR,
        };
        Self::new(code, error.to_string())
    }
}

/// Translates the error of a request to the coordinator of transactions.
impl From<TransactionError> for KafkaError {
    fn from(error: TransactionError) -> Self {
        let code = match &error {
            TransactionError::UnknownProducer => INVALID_PRODUCER_ID_MAPPING,
            TransactionError::Fenced => INVALID_PRODUCER_EPOCH,
            TransactionError::InvalidState(_) => INVALID_TXN_STATE,
            TransactionError::Concurrent => CONCURRENT_TRANSACTIONS,
            TransactionError::NotCoordinator => NOT_COORDINATOR,
            TransactionError::Store(StoreError::Denied(AuthError::Unavailable(_))) => {
                COORDINATOR_NOT_AVAILABLE
            }
            TransactionError::Store(StoreError::Denied(_)) => TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
            TransactionError::Store(StoreError::Invalid(_)) => INVALID_REQUEST,
            TransactionError::Store(StoreError::Refused(_)) => POLICY_VIOLATION,
            TransactionError::Store(_) => COORDINATOR_NOT_AVAILABLE,
        };
        Self::new(code, error.to_string())
    }
}

/// Translates the error of a request about a group.
pub(super) fn group_error_code(error: StoreError) -> ErrorCode {
    match error {
        StoreError::Denied(AuthError::Unavailable(_)) => COORDINATOR_NOT_AVAILABLE,
        StoreError::Denied(_) => GROUP_AUTHORIZATION_FAILED,
        StoreError::Invalid(_) => INVALID_COMMIT_OFFSET_SIZE,
        _ => COORDINATOR_NOT_AVAILABLE,
    }
}

/// Returns the code and the reason of a result.
pub(super) fn code_and_message<T>(result: &Result<T, KafkaError>) -> (ErrorCode, Option<&str>) {
    result.as_ref().err().map_or((NONE, None), |error| {
        (error.code, Some(error.message.as_str()))
    })
}

/// Like [`code_and_message`], but with the codes that admin clients expect. They repeat a request only after a
/// timeout. `invalid` is the code for a request that the store has found invalid.
pub(super) fn admin_code_and_message<T>(
    result: &Result<T, KafkaError>,
    invalid: ErrorCode,
) -> (ErrorCode, Option<&str>) {
    match code_and_message(result) {
        (INVALID_RECORD, text) => (invalid, text),
        (NOT_LEADER_OR_FOLLOWER, text) => (REQUEST_TIMED_OUT, text),
        other => other,
    }
}
