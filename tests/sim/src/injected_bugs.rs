//! Bugs that are injected on purpose, to check that the simulation finds bugs.
//!
//! The broker's own code has no injected bugs. Each bug is in something that the simulation provides to the broker: a
//! disk that reports false results, a network that replays responses, a wrong setting. To the broker's clients, such a
//! bug looks like a bug in the broker itself.

use std::fmt;

use aklight_oracle::Rule;
use aklight_store::transport::RpcKind;
use bytes::Bytes;
use clap::ValueEnum;

/// The prefix of the producer id that a broker uses to move messages between queues (`crates/store/src/writer.rs`).
/// A digit follows the prefix.
const MOVE_PRODUCER_PREFIX: &[u8] = b"$queue.";

/// The beginning of the state records `take` and `take_new` (`crates/queue/src/event.rs`).
const TAKE_PREFIX: &[u8] = b"{\"take";

/// Whether these bytes of a log contain a `take` record, which assigns messages of a queue to a worker.
#[must_use]
pub fn has_take(bytes: &[u8]) -> bool {
    bytes.windows(TAKE_PREFIX.len()).any(|window| window == TAKE_PREFIX)
}

/// Copies a batch that one broker forwards to another, and changes the producer id of the messages that move between
/// queues. The byte `mark` replaces a digit of the id. The batch begins with its checksum
/// (`crates/store/src/partition/forward_codec.rs`).
#[must_use]
pub fn with_changed_producer(batch: &Bytes, mark: u8) -> Bytes {
    let mut bytes = batch.to_vec();
    let Some((checksum, rest)) = bytes.split_first_chunk_mut::<4>() else { return batch.clone() };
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
    /// The disk postpones the sync of a write that holds a queue's `take` record, as with `ack-before-sync`. So a
    /// worker gets a message before the record of this delivery is durable.
    DeliveryBeforeSync,
    /// The monotonic clock of a broker jumps ahead when the broker begins to lead a partition. So the visibility
    /// timeouts of the previous leader end at once instead of starting again.
    EarlyVisibilityTimeout,
    /// The network changes the producer id of dead letters each time that one broker forwards them to another. So the
    /// receiver cannot recognize a repeated move by its sequence numbers.
    NonIdempotentMoves,
    /// When a partition's log is opened, it drops all entries that its checkpoint covers. Unlike retention, it does not
    /// first copy the unfinished messages of queues to the end of the log.
    PurgedUnackedMessages,
}

impl InjectedBug {
    /// Whether the network replays earlier responses to messages of this kind.
    #[must_use]
    pub const fn replays(self, kind: u32) -> bool {
        match self {
            Self::ReplayedResponses => kind == RpcKind::Command as u32,
            Self::StaleHighWatermark => kind == RpcKind::Barrier as u32,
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

    /// Returns the guarantees of AKLight that the bug violates. The simulation has found the bug if it reports a
    /// violation of one of them.
    #[must_use]
    pub const fn violates(self) -> &'static [Rule] {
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
        }
    }
}

impl fmt::Display for InjectedBug {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}
