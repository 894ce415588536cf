//! Bugs that are injected on purpose, to check that the simulation finds bugs.
//!
//! The broker's own code has no injected bugs. Each bug is in something that the simulation provides to the broker: a
//! disk that reports false results, a network that replays responses, a wrong setting. To the broker's clients, such a
//! bug looks like a bug in the broker itself.

use std::fmt;
use std::ops::Range;

use aklight_oracle::Rule;
use aklight_store::transport::{Envelope, RpcKind};
use bytes::Bytes;
use clap::ValueEnum;

/// The prefix of the producer id that a broker uses to move messages between queues (`crates/store/src/writer.rs`).
/// A digit follows the prefix.
const MOVE_PRODUCER_PREFIX: &[u8] = b"$queue.";

/// The beginnings of the state records `assign` and `assign_new` (`crates/queue/src/event.rs`).
const ASSIGN_PREFIXES: [&[u8]; 2] = [br#"{"assign":{"messages""#, br#"{"assign_new""#];

/// A part of the error with which a leader refuses records whose topic has moved
/// (`crates/partition/src/partition/admission.rs`).
const TOPIC_MOVED_TEXT: &[u8] = b"a stream was created, changed or deleted";

/// The first byte of a leader's response if it has stored a forwarded batch. The first offset follows.
const STORED_RESPONSE_TAG: u8 = 2;

/// The name of the query that writes the marker of transactions (`crates/partition/src/partition/transactions.rs`).
const MARKER_QUERY: &[u8] = b"transaction_marker";

/// Returns the index after the first occurrence of `text`.
fn find_end(bytes: &[u8], text: &[u8]) -> Option<usize> {
    Some(
        bytes
            .windows(text.len())
            .position(|window| window == text)?
            + text.len(),
    )
}

/// If a leader's response refuses records because their topic has moved, returns an acknowledgement at `offset`.
#[must_use]
pub fn ack_for_moved_topic(response: &[u8], offset: u64) -> Option<Bytes> {
    find_end(response, TOPIC_MOVED_TEXT)?;
    let mut ack = vec![STORED_RESPONSE_TAG];
    ack.extend_from_slice(&offset.to_le_bytes());
    Some(ack.into())
}

/// Copies a partition's checkpoint, and marks all records that it covers as compacted
/// (`crates/partition/src/base/mod.rs`). Returns `None` if the partition has no base.
#[must_use]
pub fn with_skipped_compaction(checkpoint: &[u8]) -> Option<Vec<u8>> {
    let number = |field: &str| -> Option<Range<usize>> {
        let start = find_end(checkpoint, format!("\"{field}\":").as_bytes())?;
        let digits = checkpoint[start..]
            .iter()
            .take_while(|byte| byte.is_ascii_digit())
            .count();
        Some(start..start + digits)
    };
    let old = number("compacted_end")?;
    let new = number("next_offset")?;
    Some(
        [
            &checkpoint[..old.start],
            &checkpoint[new],
            &checkpoint[old.end..],
        ]
        .concat(),
    )
}

/// Copies a partition's checkpoint without the offsets of its aborted records. Returns `None` if it has had no
/// transaction.
#[must_use]
pub fn without_aborted_offsets(checkpoint: &[u8]) -> Option<Vec<u8>> {
    let start = find_end(checkpoint, b"\"aborted\":[")?;
    let end = start + find_end(&checkpoint[start..], b"]")? - 1;
    Some([&checkpoint[..start], &checkpoint[end..]].concat())
}

/// If a query is a marker that commits a branch, returns a copy that names another branch. The query begins with its
/// checksum, and ends with the committed branches: their number, and then a varint of several bytes for each.
#[must_use]
pub fn without_last_commit(query: &[u8]) -> Option<Bytes> {
    find_end(query, MARKER_QUERY)?;
    let mut bytes = query.to_vec();
    let (checksum, rest) = bytes.split_first_chunk_mut::<4>()?;
    let [.., changed, 1..=u8::MAX] = rest else {
        return None;
    };
    *changed ^= 1;
    *checksum = crc32c::crc32c(rest).to_le_bytes();
    Some(bytes.into())
}

/// Whether these bytes of a log contain an `assign` record, which assigns messages of a queue to a worker.
#[must_use]
pub fn has_assign(bytes: &[u8]) -> bool {
    ASSIGN_PREFIXES
        .iter()
        .any(|prefix| find_end(bytes, prefix).is_some())
}

/// Copies a batch that one broker forwards to another, and changes the producer id of the messages that move between
/// queues. The byte `mark` replaces a digit of the id. The batch begins with its checksum
/// (`crates/partition/src/partition/forward_codec.rs`).
#[must_use]
pub fn with_changed_producer(batch: &Bytes, mark: u8) -> Bytes {
    let mut bytes = batch.to_vec();
    let Some((checksum, rest)) = bytes.split_first_chunk_mut::<4>() else {
        return batch.clone();
    };
    for i in MOVE_PRODUCER_PREFIX.len()..rest.len() {
        if rest[..i].ends_with(MOVE_PRODUCER_PREFIX) {
            rest[i] = mark;
        }
    }
    *checksum = crc32c::crc32c(rest).to_le_bytes();
    bytes.into()
}

/// A bug that can be injected to check that the simulation finds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum InjectedBug {
    /// The disk reports a sync as done, but postpones it until just before the next write. So records are acknowledged
    /// before they are synced. The bug deliberately also affects the commit hint. If the hint were up to date after a
    /// crash, the broker would notice that records are lost, and would not continue.
    AckBeforeSync,
    /// The disk loses the broker's Raft vote in a crash, so that the broker can vote twice in one term.
    LostVote,
    /// A crashed broker comes back with an older state of its disk, as if somebody had restored a backup.
    RestoredBackup,
    /// Two messages of a stream of records are swapped.
    ReorderedMessages,
    /// The network drops a request to change the metadata, and replies with the response to an earlier request. So
    /// consumers' offsets are reported as stored although they are not.
    ReplayedResponses,
    /// A broker that requests a partition's end offset from the leader gets an old response. So a reader may miss
    /// records that other readers have already seen.
    StaleHighWatermark,
    /// Brokers delete records that are older than a second, although they must keep them for a day.
    EarlyRetention,
    /// The disk postpones the sync of a write that holds a queue's `assign` record, as with `ack-before-sync`. So a
    /// worker gets a message before the record of this delivery is durable.
    DeliveryBeforeSync,
    /// The monotonic clock of a broker jumps ahead when the broker begins to lead a partition. So the visibility
    /// timeouts of the previous leader end at once instead of starting again.
    EarlyVisibilityTimeout,
    /// The network changes the producer id of dead letters each time that one broker forwards them to another. So the
    /// receiver cannot recognize a repeated move by its sequence numbers.
    NonIdempotentMoves,
    /// When a partition's log is opened, it drops all entries that its checkpoint covers. Unlike retention, it does not
    /// first move the unfinished messages of queues to the base.
    PurgedUnackedMessages,
    /// When a partition's log is opened, its checkpoint claims that all records so far are compacted. So their
    /// tombstones expire, although the older values of the same keys are still there.
    SkippedCompaction,
    /// A leader refuses forwarded records because another partition has taken over their topic, but the network turns
    /// the refusal into an acknowledgement.
    AckAfterFence,
    /// When a partition's log is opened, it drops all entries that its checkpoint covers. Unlike retention, it does not
    /// first flush their samples to blocks.
    PurgeBeforeFlush,
    /// The brokers that a reassignment moves a partition away from delete their replicas when it begins.
    DeletedBeforeSuccessor,
    /// The object store serves an upload before it is durable, and loses it with the next crash. So the local segment
    /// is deleted before its upload is committed.
    DeletedBeforeUpload,
    /// When a partition's log is opened, its checkpoint lacks the offsets of the aborted records.
    ForgottenAborts,
    /// The network removes a committed transaction from a marker. So the partition aborts it.
    CommitAsAbort,
    /// The network drops a marker, and replies with the response to an earlier one. So the coordinator completes a
    /// transaction that one of its partitions has not committed.
    DroppedMarker,
}

impl InjectedBug {
    /// Whether the network replays earlier responses to such a message.
    #[must_use]
    pub fn replays(self, message: &Envelope) -> bool {
        match self {
            Self::ReplayedResponses => message.kind == RpcKind::Command as u32,
            Self::StaleHighWatermark => message.kind == RpcKind::Barrier as u32,
            Self::DroppedMarker => find_end(&message.body, MARKER_QUERY).is_some(),
            _ => false,
        }
    }

    /// Whether the bug shows only in a run with queues.
    #[must_use]
    pub const fn needs_queues(self) -> bool {
        matches!(
            self,
            Self::DeliveryBeforeSync
                | Self::EarlyVisibilityTimeout
                | Self::NonIdempotentMoves
                | Self::PurgedUnackedMessages
        )
    }

    /// Whether the bug shows only in a run with `--placement`.
    #[must_use]
    pub const fn needs_placement(self) -> bool {
        matches!(
            self,
            Self::DeletedBeforeSuccessor | Self::DeletedBeforeUpload
        )
    }

    /// Whether the bug shows only in a run with streams.
    #[must_use]
    pub const fn needs_streams(self) -> bool {
        matches!(
            self,
            Self::SkippedCompaction | Self::AckAfterFence | Self::DeletedBeforeSuccessor
        )
    }

    /// Whether the bug shows only in a run with transactions.
    #[must_use]
    pub const fn needs_transactions(self) -> bool {
        matches!(
            self,
            Self::ForgottenAborts | Self::CommitAsAbort | Self::DroppedMarker
        )
    }

    /// Whether this reported violation shows the bug.
    #[must_use]
    pub fn is_found_by(self, violation: &str) -> bool {
        // With debug assertions, openraft stops the second leader of a term before the oracle can see it.
        let is_second_leader =
            violation.contains("must be greater than the leader id of last_log_id");
        self.violates().iter().any(|rule| {
            violation.starts_with(rule.as_str())
                || (*rule == Rule::OneLeaderPerTerm && is_second_leader)
        })
    }

    /// Returns the guarantees of AKLight that the bug violates.
    const fn violates(self) -> &'static [Rule] {
        match self {
            Self::AckBeforeSync => &[Rule::Durability, Rule::Immutability],
            Self::LostVote => &[Rule::OneLeaderPerTerm],
            Self::RestoredBackup => &[Rule::Durability, Rule::Immutability, Rule::OneLeaderPerTerm],
            Self::ReorderedMessages => &[Rule::Immutability, Rule::KeyOrder],
            Self::ReplayedResponses => &[Rule::ConsumerPositions],
            Self::StaleHighWatermark => &[Rule::HighWatermarks, Rule::ReadFreshness],
            Self::EarlyRetention => &[Rule::Retention],
            Self::DeliveryBeforeSync => &[Rule::AttemptNumbers],
            Self::EarlyVisibilityTimeout => &[Rule::ExclusiveDelivery],
            Self::NonIdempotentMoves => &[Rule::DeadLetterOnce],
            Self::PurgedUnackedMessages => &[Rule::NoMessageLoss],
            Self::SkippedCompaction => &[Rule::Tombstones],
            Self::AckAfterFence => &[Rule::Durability],
            Self::DeletedBeforeSuccessor => &[Rule::Durability],
            // A read of a missing object is an error, so the final audit cannot end.
            Self::DeletedBeforeUpload => &[Rule::Liveness],
            Self::PurgeBeforeFlush => &[Rule::ExactQueries],
            Self::ForgottenAborts => &[Rule::NoAbortedReads],
            Self::CommitAsAbort => &[Rule::NoLostTransactions],
            Self::DroppedMarker => &[Rule::AtomicTransactions],
        }
    }
}

impl fmt::Display for InjectedBug {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}
