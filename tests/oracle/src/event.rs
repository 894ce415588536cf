//! The events that a test harness reports: what clients send and receive, and what the replicas hold in the end.
//!
//! The events of one client come in the order in which that client saw them, and a request comes before
//! its reply. The events of different clients may come in any order, with one exception: if client A
//! acts because of a reply that client B received, that reply comes before A's action.

use std::fmt;

use aklight_common::{BrokerId, Offset, PartitionId, Term};

use crate::QueueClientEvent;

/// A record, identified by the number that its producer wrote into its payload.
///
/// Numbers are assigned from 0 without gaps, in the order in which records are first sent, so that the table of records
/// can be a plain vector.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RecordId(pub u64);

impl RecordId {
    const FOREIGN: u64 = 1 << 63;

    /// Returns an id for a record that the test harness's producers did not send, such as a record of a work queue. The
    /// id is made from a digest of the record's content. The oracle can check only that such a record keeps its content
    /// and its position.
    #[must_use]
    pub const fn foreign(digest: u64) -> Self {
        Self(digest | Self::FOREIGN)
    }

    /// Returns whether the record was not produced by the test harness.
    #[must_use]
    pub const fn is_foreign(self) -> bool {
        self.0 & Self::FOREIGN != 0
    }
}

impl fmt::Display for RecordId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_foreign() {
            write!(f, "foreign record {:x}", self.0 & !Self::FOREIGN)
        } else {
            write!(f, "record {}", self.0)
        }
    }
}

/// The producer id and the sequence number with which PRODUCE_ONCE deduplicates a record. The oracle does not keep
/// them, because it recognizes a retry by its [`RecordId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProducerSequence {
    /// The id of the producer.
    pub producer: u32,
    /// The sequence number of the record.
    pub sequence: u64,
}

/// What a producer learned about a record that it sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProduceOutcome {
    /// The record is stored in this partition at this offset.
    Acked(PartitionId, Offset),
    /// The record is not stored and never will be: `busy`, `too_large` and similar errors.
    Refused,
    /// It is not known whether the record is stored. The broker returned `unavailable`, the connection was lost, or no
    /// reply came.
    Unknown,
}

/// A record as a client read it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObservedRecord {
    /// The partition of the record.
    pub partition: PartitionId,
    /// The offset in the partition.
    pub offset: Offset,
    /// The id of the record, taken from its payload.
    pub record: RecordId,
    /// The number that the test harness gave to the record's key.
    pub key: u32,
    /// The number that the test harness gave to the record's topic.
    pub topic: u16,
}

/// An event in a test. Times are in microseconds of the test harness's own monotonic clock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A producer sends a record. If the producer retries the record with PRODUCE_ONCE, the record keeps its id.
    Sent {
        /// The record.
        record: RecordId,
        /// The id of the connection. Each new connection has a new id.
        connection: u32,
        /// A number that identifies the record's key, or 0 if the record has no key. Records that share a connection
        /// and a key must keep their order.
        key: u32,
        /// The numeric id of the record's topic.
        topic: u16,
        /// The producer and the sequence number of the record, if it is sent by PRODUCE_ONCE.
        sequence: Option<ProducerSequence>,
    },
    /// A producer got a response for a record, or stopped waiting for it.
    ProduceCompleted {
        /// The record.
        record: RecordId,
        /// The broker's response to the record, or the absence of one.
        outcome: ProduceOutcome,
        /// The time of the event.
        at_us: u64,
    },
    /// A client that is not a persistent consumer received a record, through FETCH, LAST or a subscription.
    Read(ObservedRecord),
    /// A persistent consumer is registered, for the first time or again.
    Registered {
        /// The consumer.
        consumer: u32,
        /// The topics that the consumer subscribes to; `None` for all.
        topics: Option<Vec<u16>>,
        /// The reply of the broker: for each partition, the first offset that the consumer has not acknowledged.
        positions: Vec<(PartitionId, Offset)>,
    },
    /// A persistent consumer was sent a record.
    Delivered {
        /// The consumer.
        consumer: u32,
        /// The record.
        observed: ObservedRecord,
    },
    /// A persistent consumer acknowledges all records of a partition up to and including an offset.
    Acking {
        /// The consumer.
        consumer: u32,
        /// The partition.
        partition: PartitionId,
        /// The last offset that is acknowledged.
        upto: Offset,
    },
    /// A persistent consumer received a PONG to a PING that it sent after an acknowledgement. So the broker has
    /// processed the acknowledgement.
    Confirmed {
        /// The consumer.
        consumer: u32,
        /// The partition.
        partition: PartitionId,
        /// The last offset that is acknowledged.
        upto: Offset,
    },
    /// A client requests the newest data: the end offsets of the partitions, or the newest records.
    EndOffsetsRequested {
        /// The id of the client's request. The event that reports the response has the same id.
        request_id: u64,
    },
    /// A broker reports the end offset of a partition.
    EndOffsetObserved {
        /// The broker.
        broker: BrokerId,
        /// The broker's incarnation, within which the reported end offset never decreases.
        incarnation: u32,
        /// The partition.
        partition: PartitionId,
        /// The end offset of the partition.
        end: Offset,
        /// The id of the client request for the end offset. `None` if the offset may be stale, for example because it
        /// was read from a metric.
        request_id: Option<u64>,
    },
    /// A broker lists the newest record of each topic in reply to a LAST command for all topics.
    LatestObserved {
        /// The id of the client's request that this list responds to.
        request_id: u64,
        /// The records.
        latest: Vec<ObservedRecord>,
    },
    /// A broker was observed as the leader of a group (a partition or the metadata).
    LeaderObserved {
        /// The id of the Raft group: 0 for the metadata, 1 for partition 0, and so on.
        group: u32,
        /// The term.
        term: Term,
        /// The leader.
        broker: BrokerId,
    },
    /// An event of a queue's sender or worker.
    Queue(QueueClientEvent),
    /// All faults are healed, and the clients continue.
    Healed {
        /// The time of the event.
        at_us: u64,
    },
    /// All replicas of all partitions hold the same data, new records are acknowledged, and persistent consumers have
    /// caught up.
    Converged {
        /// The time of the event.
        at_us: u64,
    },
    /// Marks the start of a replica's contents, which are reported at the end of the run. It is followed by
    /// one `Stored` event for each record, in order, and then by `ReplicaEnd`.
    ReplicaStart {
        /// The broker that holds the replica.
        broker: BrokerId,
        /// The partition.
        partition: PartitionId,
        /// The first offset that the replica holds. Earlier records were removed by retention.
        start: Offset,
    },
    /// Reports one record that a replica holds at the end of the run.
    Stored {
        /// The broker that holds the replica.
        broker: BrokerId,
        /// The record and its position.
        observed: ObservedRecord,
    },
    /// Marks the end of a replica's contents, which are reported at the end of the run.
    ReplicaEnd {
        /// The broker that holds the replica.
        broker: BrokerId,
        /// The partition.
        partition: PartitionId,
        /// The offset after the last record of the replica.
        end: Offset,
    },
}

impl Event {
    /// Returns the record that a broker acknowledged, and its position, if the event is an acknowledgement.
    pub(crate) const fn acked(&self) -> Option<(RecordId, PartitionId, Offset)> {
        match *self {
            Self::ProduceCompleted {
                record,
                outcome: ProduceOutcome::Acked(partition, offset),
                ..
            } => Some((record, partition, offset)),
            _ => None,
        }
    }

    /// Returns the record that was read, delivered or stored, if the event has one.
    pub(crate) const fn observed(&self) -> Option<&ObservedRecord> {
        match self {
            Self::Read(observed)
            | Self::Delivered { observed, .. }
            | Self::Stored { observed, .. } => Some(observed),
            _ => None,
        }
    }
}
