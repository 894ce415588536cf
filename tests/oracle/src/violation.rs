//! Violations of the cluster's guarantees. Each has a text that helps to find the cause.

use std::fmt;

/// The guarantees of the cluster that the oracle checks. They are in `invariants` and `streams`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[allow(missing_docs, reason = "`as_str` describes each of them")]
pub enum Rule {
    Durability,
    Immutability,
    ContiguousOffsets,
    OneLeaderPerTerm,
    HighWatermarks,
    ReadFreshness,
    KeyOrder,
    NoDuplicates,
    NoPhantomRecords,
    ConsumerPositions,
    AtLeastOnce,
    Liveness,
    ReplicaAgreement,
    Retention,
    NoMessageLoss,
    NoPhantomMessages,
    NoRedelivery,
    ExclusiveDelivery,
    GroupOrder,
    AttemptNumbers,
    DeadLetterOnce,
    DeliveryOrder,
    Tombstones,
    ExactQueries,
    NoAbortedReads,
    NoLostTransactions,
    AtomicTransactions,
    ExactlyOnce,
}

impl Rule {
    /// Returns the guarantee as a sentence.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Durability => "acknowledged records are durable",
            Self::Immutability => "committed records never change",
            Self::ContiguousOffsets => "offsets have no gaps",
            Self::OneLeaderPerTerm => "a term has one leader",
            Self::HighWatermarks => "a high watermark is monotonic, current and within the log",
            Self::ReadFreshness => "reads are not stale",
            Self::KeyOrder => "records of one connection with one key keep their order",
            Self::NoDuplicates => "no record is duplicated",
            Self::NoPhantomRecords => {
                "refused records are not stored, and stored records were sent"
            }
            Self::ConsumerPositions => "a consumer resumes at its acknowledged offset",
            Self::AtLeastOnce => "every record is delivered at least once",
            Self::Liveness => "the cluster recovers when all faults are healed",
            Self::ReplicaAgreement => "replicas end at the same offset",
            Self::Retention => "no record is deleted before its retention time",
            Self::NoMessageLoss => {
                "every acknowledged message is finished or becomes a dead letter"
            }
            Self::NoPhantomMessages => "workers receive only messages that were sent",
            Self::NoRedelivery => "a finished message is not delivered again",
            Self::ExclusiveDelivery => "a message is not delivered while it is in flight",
            Self::GroupOrder => "the messages of a group are delivered in order",
            Self::AttemptNumbers => "each attempt has a higher number than the one before",
            Self::DeadLetterOnce => "a dead letter arrives once",
            Self::DeliveryOrder => "a consumer receives the records of a key in order",
            Self::Tombstones => "a deleted key does not reappear",
            Self::ExactQueries => "a query returns every acknowledged sample once, or an error",
            Self::NoAbortedReads => "readers get only the records of committed transactions",
            Self::NoLostTransactions => "an acknowledged commit loses no record",
            Self::AtomicTransactions => {
                "a transaction takes effect in all partitions and offsets, or in none"
            }
            Self::ExactlyOnce => "a group with transactions processes each record once",
        }
    }
}

/// A violation of one of AKLight's guarantees, found in the events of a test run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The guarantee that was violated.
    pub rule: Rule,
    /// A description of what was observed.
    pub text: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule.as_str(), self.text)
    }
}

/// The maximum number of violations that are kept as text. Further ones are only counted.
const VIOLATIONS_MAX: usize = 100;

#[derive(Debug, Default)]
pub(crate) struct Violations {
    pub list: Vec<Violation>,
    pub omitted: u64,
}

impl Violations {
    pub fn add(&mut self, rule: Rule, text: String) {
        if self.list.len() < VIOLATIONS_MAX {
            self.list.push(Violation { rule, text });
        } else {
            self.omitted += 1;
        }
    }
}
