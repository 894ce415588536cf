//! The errors of the store, independent of any protocol. Each protocol server translates them into its own protocol.

use aklight_auth::AuthError;
use aklight_common::Offset;
use aklight_common::budget::BudgetError;
use aklight_common::record::BatchDecodeError;
use aklight_promql::Error as PromqlError;
use aklight_tsdb::TsdbError;

/// Why a request to the store did not succeed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The records at the requested offset were deleted or are corrupt.
    #[error(transparent)]
    Gap(#[from] LogGap),
    /// The offset was deleted, or is not written yet.
    #[error("{0}")]
    OutOfRange(String),
    /// The cluster has no such partition.
    #[error("{0}")]
    NoPartition(String),
    /// The cluster has no such stream.
    #[error("{0}")]
    NoStream(String),
    /// The cluster knows no such consumer.
    #[error("{0}")]
    NoConsumer(String),
    /// The cluster has no such queue.
    #[error("{0}")]
    NoQueue(String),
    /// The request is invalid, regardless of the state of the cluster.
    #[error("{0}")]
    Invalid(String),
    /// Authentication or authorization failed, or a request about accounts was rejected.
    #[error(transparent)]
    Denied(#[from] AuthError),
    /// This broker refuses the request for every principal.
    #[error("{0}")]
    Forbidden(String),
    /// The request is not allowed in the current state of the cluster.
    #[error("{0}")]
    Refused(String),
    /// The broker has no capacity for the records or for the consumer now.
    #[error("{0}")]
    Busy(String),
    /// The same request may succeed later, or at another broker. No record was stored.
    #[error("{0}")]
    Unavailable(String),
    /// It is not known whether the records were stored. If the client repeats them without sequence numbers, they may
    /// be stored twice.
    #[error("{0}: whether it was stored is not known")]
    Unknown(String),
    /// The disk cannot be read, or its data cannot be decoded.
    #[error("{0}")]
    Internal(String),
}

impl From<BatchDecodeError> for StoreError {
    fn from(error: BatchDecodeError) -> Self {
        Self::Internal(format!("a stored batch cannot be decoded: {error}"))
    }
}

impl From<BudgetError> for StoreError {
    fn from(error: BudgetError) -> Self {
        Self::Refused(PromqlError::from(error).to_string())
    }
}

impl From<TsdbError> for StoreError {
    fn from(error: TsdbError) -> Self {
        match error {
            TsdbError::Budget(error) => error.into(),
            TsdbError::Corrupt(_) => Self::Unavailable(format!(
                "{error}: a broker of a cluster repairs it within a minute; otherwise see `aklight doctor`, or query other days"
            )),
            TsdbError::Io(error) if error.kind() == crate::base::UNAVAILABLE => Self::Unavailable(
                format!("older samples cannot be read from the object store: {error}"),
            ),
            TsdbError::Io(error) => Self::Internal(format!(
                "the series store cannot be read or written: {error}"
            )),
        }
    }
}

impl From<StoreError> for PromqlError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Refused(text) => Self::Failed(text),
            error => Self::Querier(Box::new(error)),
        }
    }
}

impl From<PromqlError> for StoreError {
    fn from(error: PromqlError) -> Self {
        match error {
            PromqlError::Invalid(text) => Self::Invalid(text),
            PromqlError::Failed(text) => Self::Refused(text),
            PromqlError::Querier(error) => error
                .downcast()
                .map_or_else(|error| Self::Internal(error.to_string()), |error| *error),
        }
    }
}

/// A gap in the log that stops a reader. It describes what is missing, and gives the offset at which the reader
/// can continue.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct LogGap {
    /// The next offset that can be read.
    pub resume: Offset,
    /// A description of what is missing before the offset `resume`.
    pub text: String,
}
