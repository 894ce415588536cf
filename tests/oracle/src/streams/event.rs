//! The events of a workload with streams, and how its records carry their ids.

use aklight_common::record::{RecordAttributes, RecordAttributesBuf};
use aklight_common::{BrokerId, Offset, PartitionId, Pattern};

use crate::RecordId;

/// The header that holds the id of a tombstone, which has no payload.
const ID_HEADER: &str = "record";

/// How long a record must be kept. All records of a topic are either `Plain` or of the other two kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordKind {
    /// A record of a stream that is not compacted. It is kept until a request deletes it.
    Plain,
    /// A value in a compacted stream. It is kept until its key has a newer record.
    Value,
    /// A tombstone in a compacted stream.
    Tombstone,
}

impl RecordKind {
    /// Returns the payload and the attributes of a record of this kind.
    #[must_use]
    pub fn encode(self, record: RecordId) -> (Vec<u8>, RecordAttributesBuf) {
        let id = record.0.to_string().into_bytes();
        let mut attributes = RecordAttributesBuf::default();
        if self != Self::Tombstone {
            return (id, attributes);
        }
        attributes.set_nulls(false, true);
        attributes.push(ID_HEADER, &id);
        (Vec::new(), attributes)
    }
}

/// A record as a client read it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredRecord {
    /// The id.
    pub record: RecordId,
    /// The topic.
    pub topic: String,
    /// The key.
    pub key: String,
    /// The partition and the offset.
    pub position: (PartitionId, Offset),
}

impl StoredRecord {
    /// Reverses [`RecordKind::encode`]. A record without a valid id gets one that was never sent.
    #[must_use]
    pub fn decode(
        position: (PartitionId, Offset),
        topic: &[u8],
        key: &[u8],
        payload: &[u8],
        attributes: RecordAttributes<'_>,
    ) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let id = match attributes.header(ID_HEADER) {
            Some(header) if attributes.has_null_payload() => header,
            _ => payload,
        };
        let record = text(id).parse().map_or(RecordId::foreign(0), RecordId);
        Self {
            record,
            topic: text(topic),
            key: text(key),
            position,
        }
    }
}

/// An event of a workload with streams. A request is reported before it is sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StreamEvent {
    /// A persistent consumer is registered. This must come before the first record.
    Subscribed {
        /// The consumer.
        consumer: u32,
        /// Its only subscription.
        pattern: Pattern,
    },
    /// A producer sends a record for the first time. All earlier records of its topic and key must be acknowledged.
    Sent {
        /// The id, which is the number of records that were sent before.
        record: RecordId,
        /// The topic.
        topic: String,
        /// The key.
        key: String,
        /// How long the record must be kept.
        kind: RecordKind,
    },
    /// A broker acknowledges a record, for the first time or again.
    Acked {
        /// The record.
        record: RecordId,
        /// The partition and the offset.
        position: (PartitionId, Offset),
    },
    /// An attempt to send a record has failed. The producer will repeat it.
    Failed {
        /// The record.
        record: RecordId,
        /// The error.
        reason: String,
    },
    /// A consumer receives a record.
    Delivered {
        /// The consumer.
        consumer: u32,
        /// The broker to which it is connected.
        broker: BrokerId,
        /// The record.
        stored: StoredRecord,
    },
    /// A broker lists a stream. The workload never gives two streams the same name.
    Listed {
        /// The name of the stream.
        stream: String,
        /// Its partitions.
        partitions: Vec<PartitionId>,
    },
    /// The deletion of records is requested.
    DeletingRecords {
        /// The partition.
        partition: PartitionId,
        /// The first offset that is kept.
        before: Offset,
    },
    /// The deletion of a stream is requested.
    Deleting {
        /// The name of the stream.
        stream: String,
    },
    /// A request to delete a stream has succeeded.
    Deleted {
        /// The partitions that the stream had before the request.
        partitions: Vec<PartitionId>,
    },
    /// A client has read all partitions of a broker, after the broker had caught up with their leaders.
    Read {
        /// The broker.
        broker: BrokerId,
        /// When the read began, in microseconds.
        started_us: u64,
        /// The records of the workload.
        records: Vec<StoredRecord>,
    },
}
