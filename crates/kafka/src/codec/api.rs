//! The APIs of Kafka's protocol that the broker supports, and their versions.

use std::ops::RangeInclusive;

/// The type of a request. The value is its number on the wire.
#[expect(
    missing_docs,
    reason = "the variants have the names of Kafka's protocol guide"
)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(i16)]
pub enum ApiKey {
    Produce = 0,
    Fetch = 1,
    ListOffsets = 2,
    Metadata = 3,
    OffsetCommit = 8,
    OffsetFetch = 9,
    FindCoordinator = 10,
    JoinGroup = 11,
    Heartbeat = 12,
    LeaveGroup = 13,
    SyncGroup = 14,
    DescribeGroups = 15,
    ListGroups = 16,
    SaslHandshake = 17,
    ApiVersions = 18,
    CreateTopics = 19,
    DeleteTopics = 20,
    DeleteRecords = 21,
    InitProducerId = 22,
    OffsetForLeaderEpoch = 23,
    AddPartitionsToTxn = 24,
    AddOffsetsToTxn = 25,
    EndTxn = 26,
    TxnOffsetCommit = 28,
    DescribeAcls = 29,
    DescribeConfigs = 32,
    AlterConfigs = 33,
    DescribeLogDirs = 35,
    SaslAuthenticate = 36,
    CreatePartitions = 37,
    DeleteGroups = 42,
    IncrementalAlterConfigs = 44,
    ListPartitionReassignments = 46,
    OffsetDelete = 47,
    DescribeProducers = 61,
    DescribeTransactions = 65,
    ListTransactions = 66,
}

impl ApiKey {
    /// Whether a supported version of this request, and of its response, is flexible.
    #[must_use]
    pub const fn is_flexible(self, version: i16) -> bool {
        match self {
            Self::InitProducerId => version >= 2,
            Self::AddPartitionsToTxn
            | Self::AddOffsetsToTxn
            | Self::EndTxn
            | Self::TxnOffsetCommit
            | Self::ListGroups => version >= 3,
            Self::OffsetFetch | Self::ListOffsets => version >= 6,
            Self::ListPartitionReassignments
            | Self::DescribeProducers
            | Self::DescribeTransactions
            | Self::ListTransactions => true,
            _ => false,
        }
    }
}

/// A type of request, with the versions that the broker supports.
#[derive(Debug)]
pub struct SupportedApi {
    /// The type of the request.
    pub key: ApiKey,
    /// The supported versions.
    pub versions: RangeInclusive<i16>,
}

impl SupportedApi {
    const fn new(key: ApiKey, versions: RangeInclusive<i16>) -> Self {
        Self { key, versions }
    }
}

/// The APIs that the broker accepts, and lists in its response to ApiVersions.
pub const SUPPORTED_APIS: &[SupportedApi] = &[
    // Produce is advertised from version 0 although records are accepted only from version 3. Otherwise librdkafka
    // 2.0.2 silently sends them uncompressed (KAFKA-18659).
    SupportedApi::new(ApiKey::Produce, 0..=8),
    SupportedApi::new(ApiKey::Fetch, 4..=11),
    SupportedApi::new(ApiKey::ListOffsets, 1..=7),
    SupportedApi::new(ApiKey::Metadata, 0..=8),
    SupportedApi::new(ApiKey::OffsetCommit, 0..=7),
    SupportedApi::new(ApiKey::OffsetFetch, 0..=7),
    SupportedApi::new(ApiKey::FindCoordinator, 0..=2),
    SupportedApi::new(ApiKey::JoinGroup, 0..=5),
    SupportedApi::new(ApiKey::Heartbeat, 0..=3),
    SupportedApi::new(ApiKey::LeaveGroup, 0..=3),
    SupportedApi::new(ApiKey::SyncGroup, 0..=3),
    SupportedApi::new(ApiKey::DescribeGroups, 0..=4),
    SupportedApi::new(ApiKey::ListGroups, 0..=5),
    SupportedApi::new(ApiKey::SaslHandshake, 0..=1),
    SupportedApi::new(ApiKey::ApiVersions, 0..=2),
    SupportedApi::new(ApiKey::CreateTopics, 0..=4),
    SupportedApi::new(ApiKey::DeleteTopics, 0..=3),
    SupportedApi::new(ApiKey::DeleteRecords, 0..=1),
    SupportedApi::new(ApiKey::InitProducerId, 0..=4),
    SupportedApi::new(ApiKey::OffsetForLeaderEpoch, 0..=3),
    SupportedApi::new(ApiKey::AddPartitionsToTxn, 0..=3),
    SupportedApi::new(ApiKey::AddOffsetsToTxn, 0..=3),
    SupportedApi::new(ApiKey::EndTxn, 0..=3),
    SupportedApi::new(ApiKey::TxnOffsetCommit, 0..=3),
    SupportedApi::new(ApiKey::DescribeAcls, 0..=1),
    SupportedApi::new(ApiKey::DescribeConfigs, 0..=2),
    SupportedApi::new(ApiKey::AlterConfigs, 0..=1),
    SupportedApi::new(ApiKey::DescribeLogDirs, 0..=1),
    SupportedApi::new(ApiKey::SaslAuthenticate, 0..=1),
    SupportedApi::new(ApiKey::CreatePartitions, 0..=1),
    SupportedApi::new(ApiKey::DeleteGroups, 0..=1),
    SupportedApi::new(ApiKey::IncrementalAlterConfigs, 0..=0),
    SupportedApi::new(ApiKey::ListPartitionReassignments, 0..=0),
    SupportedApi::new(ApiKey::OffsetDelete, 0..=0),
    SupportedApi::new(ApiKey::DescribeProducers, 0..=0),
    SupportedApi::new(ApiKey::DescribeTransactions, 0..=0),
    SupportedApi::new(ApiKey::ListTransactions, 0..=1),
];
