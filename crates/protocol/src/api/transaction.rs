//! The transactions of Kafka producers.

use serde::{Deserialize, Serialize};

/// A transaction that is not complete yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TransactionView {
    /// The `transactional.id` of the producer.
    pub id: String,
    /// The account that the id belongs to; empty without authentication.
    pub account: String,
    /// Whether the transaction is decided.
    pub status: TransactionStatus,
    /// The time since the transaction began, in milliseconds.
    pub age_ms: u64,
    /// The age at which the transaction is aborted, in milliseconds.
    pub timeout_ms: u64,
    /// The topics that the transaction writes to.
    pub topics: Vec<String>,
    /// The ids of their partitions that the transaction writes to.
    pub partitions: Vec<u32>,
    /// The groups whose offsets the transaction commits.
    pub groups: Vec<String>,
}

/// Names an open transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct TransactionSelector {
    /// The `transactional.id` of the producer.
    #[cfg_attr(feature = "openapi", schema(example = "billing-1"))]
    pub id: String,
    /// The account. It is needed only if several accounts have an open transaction with the id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
}

/// How far a transaction has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum TransactionStatus {
    /// The producer may add records.
    Open,
    /// The transaction is committed, and some partition does not know that yet.
    Committing,
    /// The transaction is aborted, and some partition does not know that yet.
    Aborting,
}

impl TransactionStatus {
    /// Returns the name that the status has in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Committing => "committing",
            Self::Aborting => "aborting",
        }
    }
}
