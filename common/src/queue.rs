//! The basic types of work queues: names, receipts, headers, settings and counts.
//!
//! The queue `jobs` is the topic `$queue/jobs`. A message is a record of that topic. Its id is the record's offset, and
//! its group is the record's key. The state changes of the messages are written to `$queue/jobs/state`. All topics of a
//! queue are in one partition, which the queue's name determines.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::PartitionId;
use crate::partitioner::djb2;

/// Every topic that belongs to a queue begins with this prefix.
pub const TOPIC_PREFIX: &str = "$queue/";

/// The prefix of the topics on which workers report their state: `workers/QUEUE/WORKER`.
pub const WORKERS_PREFIX: &str = "workers/";

/// The maximum length of a queue's name, without a final `.dead`. Amazon SQS has the same limit.
pub const NAME_BYTES_MAX: usize = 80;

/// The maximum number of messages that one request receives.
pub const RECEIVE_MAX: u32 = 10_000;

/// The maximum long-poll wait. FETCH has the same limit.
pub const WAIT_MS_MAX: u32 = 300_000;

/// The longest visibility timeout: twelve hours, as in Amazon SQS. A worker that needs more time for a message must
/// extend the timeout before it expires.
pub const VISIBILITY_TIMEOUT_MS_MAX: u32 = 12 * 3_600_000;

/// The longest delay of a message: 30 days.
pub const DELAY_MS_MAX: u32 = 30 * 24 * 3_600_000;

/// The maximum number of in-flight messages (received but not acknowledged) of one queue.
pub const IN_FLIGHT_MAX: u64 = 100_000;

/// The deduplication window: five minutes, as in Amazon SQS.
pub const DEDUP_MS: u64 = 300_000;

/// The maximum length of a deduplication id.
pub const DEDUP_BYTES_MAX: usize = 512;

/// The maximum length of the reason that a worker gives with a nack. A longer reason is truncated.
pub const REASON_BYTES_MAX: usize = 256;

/// The maximum size of the names and values of a queue's labels. It is enough for the 50 tags of Amazon SQS.
pub const LABELS_BYTES_MAX: usize = 32 << 10;

const DEAD_LETTER_SUFFIX: &str = ".dead";

/// The headers that have a meaning for a queue. All other headers are the message's attributes, and their names must
/// not begin with `$`.
pub mod header {
    /// Set by the sender: the milliseconds before the message is delivered. It replaces the queue's delay.
    pub const DELAY: &str = "$delay";
    /// Set by the sender: the milliseconds after which the message is deleted, unless it is in flight.
    pub const TTL: &str = "$ttl";
    /// Set by the sender: a deduplication id. The queue drops any further message that has the same id and arrives
    /// within [`DEDUP_MS`](super::DEDUP_MS).
    pub const DEDUP: &str = "$dedup";
    /// Set on a dead letter: the queue that it comes from.
    pub const FROM: &str = "$from";
    /// Set on a dead letter: the queue to which it was sent and its id there, as in `jobs/17`.
    pub const ORIGIN: &str = "$origin";
    /// Set on a dead letter: why its last attempt failed.
    pub const REASON: &str = "$reason";
    /// Set on a dead letter: how often it was delivered.
    pub const ATTEMPTS: &str = "$attempts";
    /// Set on a dead letter: its last failed attempts. Each line holds the number of an attempt, its time in Unix
    /// milliseconds, and the reason for the failure.
    pub const HISTORY: &str = "$history";
}

/// The error for a name, a receipt or a setting that is not valid. The text states what is allowed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct QueueError(pub String);

/// The name of a queue. Cloning is cheap.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct QueueName(Arc<str>);

impl QueueName {
    /// Checks a name without copying it.
    ///
    /// # Errors
    /// When `name` is not a valid queue name.
    pub fn check(name: &[u8]) -> Result<&str, QueueError> {
        let stem = name
            .strip_suffix(DEAD_LETTER_SUFFIX.as_bytes())
            .unwrap_or(name);
        let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"_-.".contains(byte);
        let is_valid = (1..=NAME_BYTES_MAX).contains(&stem.len())
            && stem[0] != b'.'
            && stem.iter().all(is_allowed);
        if is_valid && let Ok(name) = std::str::from_utf8(name) {
            return Ok(name);
        }
        Err(QueueError(format!(
            "a queue name must have 1 to {NAME_BYTES_MAX} letters, digits, '_', '-' and '.', and must not begin with '.'"
        )))
    }

    /// Returns the name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the topic to which the queue's messages are sent.
    #[must_use]
    pub fn topic(&self) -> String {
        format!("{TOPIC_PREFIX}{self}")
    }

    /// Returns the partition of the queue with this name, in a cluster with this many partitions.
    #[must_use]
    pub fn partition_of(name: &str, partitions: u32) -> PartitionId {
        PartitionId(djb2(name.as_bytes()) % partitions)
    }

    /// Returns the name with the suffix `.dead` added, or `None` if it already has that suffix.
    #[must_use]
    pub fn dead_letter_queue(&self) -> Option<Self> {
        (!self.0.ends_with(DEAD_LETTER_SUFFIX))
            .then(|| Self(format!("{self}{DEAD_LETTER_SUFFIX}").into()))
    }

    /// Returns the name without the suffix `.dead`, or `None` if it does not have that suffix.
    #[must_use]
    pub fn source_queue(&self) -> Option<Self> {
        self.0.strip_suffix(DEAD_LETTER_SUFFIX)?.parse().ok()
    }
}

impl FromStr for QueueName {
    type Err = QueueError;

    fn from_str(name: &str) -> Result<Self, QueueError> {
        Ok(Self(Self::check(name.as_bytes())?.into()))
    }
}

impl fmt::Display for QueueName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::borrow::Borrow<str> for QueueName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

/// A receipt handle for one received message, or for several with consecutive ids.
///
/// As text it is `17.1`: message 17, first attempt. `17-26.1` stands for ten messages. A receipt is not a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Receipt {
    /// The id of the first message.
    pub id: u64,
    /// The number of messages, at least one.
    pub count: u32,
    /// How often the messages have been delivered, this time included.
    pub attempt: u32,
}

impl Receipt {
    /// Returns the receipt for one message.
    #[must_use]
    pub const fn new(id: u64, attempt: u32) -> Self {
        Self {
            id,
            count: 1,
            attempt,
        }
    }

    /// Returns the ids of the messages.
    #[must_use]
    pub fn ids(self) -> Range<u64> {
        self.id..self.id.saturating_add(self.count.into())
    }

    /// Adds this receipt to a list. It is merged with the list's last receipt if the ids are consecutive and the
    /// attempt is the same.
    pub fn add_to(self, list: &mut Vec<Self>) {
        if let Some(last) = list.last_mut()
            && last.ids().end == self.id
            && last.attempt == self.attempt
            && let Some(count) = last.count.checked_add(self.count)
        {
            last.count = count;
        } else {
            list.push(self);
        }
    }

    fn parse(text: &str) -> Option<Self> {
        if text.contains('+') {
            return None;
        }

        let (ids, attempt) = text.split_once('.')?;
        let (id, last) = ids.split_once('-').unwrap_or((ids, ids));
        let id = id.parse::<u64>().ok()?;
        let last = last.parse::<u64>().ok()?;
        let count = last.checked_add(1)?.checked_sub(id)?.try_into().ok()?;
        let attempt = attempt.parse().ok()?;
        (count > 0 && attempt > 0).then_some(Self { id, count, attempt })
    }
}

impl FromStr for Receipt {
    type Err = QueueError;

    fn from_str(text: &str) -> Result<Self, QueueError> {
        Self::parse(text).ok_or_else(|| {
            QueueError("a receipt looks like 17.1: use the one that came with the message".into())
        })
    }
}

impl fmt::Display for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.count {
            1 => write!(f, "{}.{}", self.id, self.attempt),
            _ => write!(
                f,
                "{}-{}.{}",
                self.id,
                self.ids().end.saturating_sub(1),
                self.attempt
            ),
        }
    }
}

macro_rules! impl_string_conversions {
    ($($name:ty),*) => {$(
        impl TryFrom<String> for $name {
            type Error = QueueError;

            fn try_from(text: String) -> Result<Self, QueueError> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> Self {
                value.to_string()
            }
        }
    )*};
}

impl_string_conversions!(QueueName, Receipt);

/// The settings of a queue. A queue that is created by its first message has the default settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct QueueSettings {
    /// The visibility timeout in milliseconds, for workers that do not set their own. The default is 30 s.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub visibility_timeout_ms: u32,
    /// The delay in milliseconds, for messages that do not set their own.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub delay_ms: u32,
    /// The milliseconds after which a message is deleted, unless it is in flight. By default it is kept for ever.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub ttl_ms: Option<u64>,
    /// The number of attempts after which a message becomes a dead letter, or null for no limit. The default is 5.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub max_attempts: Option<u32>,
    /// The queue that receives the messages that have used up their attempts (dead letters). The default is this
    /// queue's name plus `.dead`. If the name already ends in `.dead`, there is no default, and attempts are unlimited.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>, required))]
    pub dead_letter_queue: Option<QueueName>,
    /// Values that the broker only stores, such as the tags and attributes of an SQS queue.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub labels: BTreeMap<String, String>,
}

impl Default for QueueSettings {
    fn default() -> Self {
        Self {
            visibility_timeout_ms: 30_000,
            delay_ms: 0,
            ttl_ms: None,
            max_attempts: Some(5),
            dead_letter_queue: None,
            labels: BTreeMap::new(),
        }
    }
}

impl QueueSettings {
    /// Checks the settings for the queue `name`.
    ///
    /// # Errors
    /// When a value is out of its range.
    pub fn check(&self, name: &QueueName) -> Result<(), QueueError> {
        if self.visibility_timeout_ms > VISIBILITY_TIMEOUT_MS_MAX {
            return Err(QueueError(format!(
                "a visibility timeout must be at most {VISIBILITY_TIMEOUT_MS_MAX} ms"
            )));
        }
        if self.delay_ms > DELAY_MS_MAX {
            return Err(QueueError(format!(
                "a delay must be at most {DELAY_MS_MAX} ms"
            )));
        }
        if self.ttl_ms == Some(0) {
            return Err(QueueError(
                "a time to live must be at least 1 ms".to_owned(),
            ));
        }
        if self.max_attempts == Some(0) {
            return Err(QueueError(
                "a message needs at least one attempt".to_owned(),
            ));
        }
        if self.dead_letter_queue.as_ref() == Some(name) {
            return Err(QueueError(
                "a queue cannot be its own dead-letter queue: specify another queue".to_owned(),
            ));
        }
        if self.labels_bytes() > LABELS_BYTES_MAX {
            return Err(QueueError(format!(
                "the labels of a queue must have at most {LABELS_BYTES_MAX} bytes in total"
            )));
        }
        Ok(())
    }

    /// Returns the size of the labels. Each label counts eight bytes besides its name and value.
    #[must_use]
    pub fn labels_bytes(&self) -> usize {
        self.labels
            .iter()
            .map(|(name, value)| name.len() + value.len() + 8)
            .sum()
    }

    /// Returns the queue that gets the dead letters of the queue `name`, if there is one.
    #[must_use]
    pub fn dead_letter_queue_for(&self, name: &QueueName) -> Option<QueueName> {
        self.max_attempts?;
        self.dead_letter_queue
            .clone()
            .or_else(|| name.dead_letter_queue())
    }
}

/// The number of a queue's messages in each state. `sent` always equals the sum of the counts up to `done`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct QueueCounts {
    /// Messages that the queue has accepted since it was created. Duplicates are not counted.
    pub sent: u64,
    /// Messages that wait for a worker, or for an earlier message of their group.
    pub ready: u64,
    /// Messages whose delay has not passed.
    pub delayed: u64,
    /// Messages that were received and are not acknowledged yet.
    pub in_flight: u64,
    /// Messages on their way to another queue.
    pub moving: u64,
    /// Messages that have left the queue: acknowledged, moved, expired or purged.
    pub done: u64,
    /// Those of `done` that became dead letters.
    pub dead_lettered: u64,
}

/// The description of a queue that clients get: its settings and its current counts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct QueueView {
    /// The name.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub name: QueueName,
    /// The partition that holds the queue.
    pub partition: u32,
    /// The settings.
    pub settings: QueueSettings,
    /// When the queue was created, in Unix milliseconds.
    pub created_ms: u64,
    /// When the settings were last changed, in Unix milliseconds.
    pub changed_ms: u64,
    /// The number of messages in each state.
    pub counts: QueueCounts,
    /// The size of the unacknowledged messages in bytes, as it is counted against the queue's space limit.
    pub bytes: u64,
    /// When the oldest unacknowledged message was sent, in Unix milliseconds, to within a second.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub oldest_ms: Option<u64>,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_longest_name_has_a_valid_dead_letter_queue() {
        let longest: QueueName = "x".repeat(80).parse().expect("a name");
        let dead_letter_queue: QueueName = longest
            .dead_letter_queue()
            .expect("a name")
            .as_str()
            .parse()
            .expect("a name");
        assert_eq!(
            (
                dead_letter_queue.dead_letter_queue(),
                dead_letter_queue.source_queue()
            ),
            (None, Some(longest))
        );

        for invalid in [
            "",
            ".",
            "..",
            ".dead",
            "a/b",
            "a b",
            "ä",
            "#",
            &"x".repeat(81),
        ] {
            assert!(invalid.parse::<QueueName>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn a_malformed_receipt_is_rejected() {
        let too_high = "18446744073709551615.1";
        for invalid in [
            "",
            "17",
            "17.0",
            "18-17.1",
            "+1.1",
            "0-4294967295.1",
            "1.1.1",
            too_high,
        ] {
            assert!(invalid.parse::<Receipt>().is_err(), "{invalid}");
        }
    }

    proptest! {
        #[test]
        fn a_receipt_round_trips_through_text(id in 0..1_u64 << 63, count in 1_u32.., attempt in 1_u32..) {
            let receipt = Receipt { id, count, attempt };
            prop_assert_eq!(receipt.to_string().parse(), Ok(receipt));
        }
    }
}
