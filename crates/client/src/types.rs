//! The replies of the protocol as values that own their bytes.

use aklight_common::record::RecordAttributesBuf;
use aklight_common::{BrokerId, Offset, PartitionId, Pattern, Topic};
use aklight_protocol::wire::Reply;
use bytes::Bytes;

/// A stored record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// The topic of the record.
    pub topic: Topic,
    /// The offset of the record in its partition.
    pub offset: Offset,
    /// The partition of the record.
    pub partition: PartitionId,
    /// The key that determined the partition; may be empty.
    pub key: Bytes,
    /// The payload.
    pub payload: Bytes,
    /// The record's headers, and whether its key or payload is null. Set only if the client requested headers.
    pub attributes: RecordAttributesBuf,
    /// When a broker accepted the record, in Unix milliseconds. Set only by a fetch after `Client::request_timestamps`.
    pub time_ms: Option<u64>,
}

impl Message {
    /// Returns the record of a MESSAGE line, or `None` for any other line.
    pub(crate) fn from_reply(reply: Reply<'_>) -> Option<Self> {
        let Reply::Message {
            topic,
            offset,
            partition,
            key,
            payload,
            attributes,
        } = reply
        else {
            return None;
        };
        Some(Self {
            topic: Topic::new(topic).ok()?,
            offset,
            partition,
            key: Bytes::from(key.into_owned()),
            payload: Bytes::from(payload.into_owned()),
            attributes,
            time_ms: None,
        })
    }
}

/// A record to be stored.
#[derive(Debug, Clone, Copy)]
pub struct ProducerRecord<'a> {
    /// The topic.
    pub topic: &'a str,
    /// The key; may be empty.
    pub key: &'a [u8],
    /// The payload.
    pub payload: &'a [u8],
}

/// The position of a stored record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordMetadata {
    /// The offset of the record in its partition.
    pub offset: Offset,
    /// The partition of the record.
    pub partition: PartitionId,
}

/// A request for stored records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchRequest {
    /// The topics to fetch.
    pub pattern: Pattern,
    /// The first offset to fetch, in each partition.
    pub offset: Offset,
    /// The partition to fetch from, or `None` for all.
    pub partition: Option<PartitionId>,
    /// The maximum number of records to return.
    pub max: u64,
    /// How long the broker waits for the first record, in milliseconds.
    pub wait_ms: u64,
}

/// The result of a FETCH.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FetchResponse {
    /// The records.
    pub messages: Vec<Message>,
    /// The offset at which the next FETCH continues, for each requested partition. A request for all partitions may
    /// leave out those that have never had records.
    pub next: Vec<(PartitionId, Offset)>,
}

/// A topic and the number of its stored records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicCount {
    /// The topic.
    pub topic: Topic,
    /// The number of stored records of the topic.
    pub records: u64,
}

/// A broker as the cluster sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerInfo {
    /// The broker's id.
    pub id: BrokerId,
    /// The address at which clients reach the broker.
    pub address: String,
    /// `alive` or `dead`.
    pub state: String,
}

/// A partition as the cluster sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartitionInfo {
    /// The partition's id.
    pub id: PartitionId,
    /// The broker that leads the partition, if there is one.
    pub leader: Option<BrokerId>,
    /// The log start offset.
    pub start: Offset,
    /// The next offset to be written.
    pub end: Offset,
}

/// The brokers and partitions of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterInfo {
    /// The brokers.
    pub brokers: Vec<BrokerInfo>,
    /// The partitions of the stream `default`, and those of other streams that have had records which the account may
    /// read. Their ids need not be consecutive.
    pub partitions: Vec<PartitionInfo>,
}
