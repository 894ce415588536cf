//! Decodes requests. Fields that have no meaning for AKLight are skipped.

#![expect(
    missing_docs,
    reason = "the fields have the names and meanings of Kafka's protocol guide"
)]

use aklight_store::ProducerEpoch;
use aklight_store::reading::IsolationLevel;

use super::api::{ApiKey, SUPPORTED_APIS};
use super::wire::{Decoder, ITEMS_MAX, List};

/// A list of topics, each with a list of its partitions.
pub(crate) type TopicList<'a, T> = List<'a, (&'a str, List<'a, T>)>;

/// The header of every request.
#[derive(Debug, Clone, Copy)]
pub struct RequestHeader<'a> {
    pub key: i16,
    pub version: i16,
    pub correlation_id: i32,
    pub client_id: &'a str,
    /// Whether the request and its response have a flexible version.
    pub is_flexible: bool,
}

/// The fields with which a transactional producer identifies itself in a request.
#[derive(Debug, Clone, Copy)]
pub struct TransactionIdentity<'a> {
    pub id: &'a str,
    pub producer: ProducerEpoch,
}

/// The fields with which a member of a group identifies itself in a request.
#[derive(Debug, Clone, Copy)]
pub struct MemberIdentity<'a> {
    pub group: &'a str,
    pub generation: i32,
    pub member: &'a str,
    pub instance: Option<&'a str>,
}

#[derive(Debug, Clone)]
pub struct FetchRequest<'a> {
    pub wait_ms: i32,
    pub bytes_min: i32,
    pub bytes_max: i32,
    pub isolation: IsolationLevel,
    pub topics: TopicList<'a, FetchPartition>,
}

#[derive(Debug, Clone)]
pub struct JoinGroupRequest<'a> {
    pub identity: MemberIdentity<'a>,
    pub session_ms: i32,
    pub rebalance_ms: i32,
    pub protocol_type: &'a str,
    pub protocols: List<'a, (&'a str, &'a [u8])>,
}

#[derive(Debug, Clone, Copy)]
pub struct ProducePartition<'a> {
    pub index: i32,
    pub batch: &'a [u8],
}

#[derive(Debug, Clone, Copy)]
pub struct FetchPartition {
    pub index: i32,
    pub offset: i64,
    pub bytes_max: i32,
}

#[derive(Debug, Clone, Copy)]
pub struct ListOffsetsPartition {
    pub index: i32,
    pub time_ms: i64,
}

#[derive(Debug, Clone, Copy)]
pub struct OffsetCommitPartition<'a> {
    pub index: i32,
    pub offset: i64,
    pub metadata: &'a str,
}

#[derive(Debug, Clone, Copy)]
pub struct LeavingMember<'a> {
    pub id: &'a str,
    pub instance: Option<&'a str>,
}

#[derive(Debug, Clone)]
pub struct ConfigResource<'a> {
    pub kind: i8,
    pub name: &'a str,
    pub keys: Option<List<'a, &'a str>>,
}

/// A change of one setting. A null value stands for the default.
#[derive(Debug, Clone, Copy)]
pub struct ConfigChange<'a> {
    pub name: &'a str,
    pub operation: ConfigOperation,
    pub value: Option<&'a str>,
}

#[derive(Debug, Clone, Copy)]
pub enum ConfigOperation {
    Set,
    Delete,
    Append,
    Subtract,
}

#[derive(Debug, Clone)]
pub struct AlterConfigsResource<'a> {
    pub kind: i8,
    pub name: &'a str,
    pub changes: List<'a, ConfigChange<'a>>,
}

#[derive(Debug, Clone)]
pub struct AlterConfigsRequest<'a> {
    pub resources: List<'a, AlterConfigsResource<'a>>,
    /// Whether the request is IncrementalAlterConfigs, which keeps the settings that it does not name.
    pub is_incremental: bool,
    pub validate_only: bool,
}

#[derive(Debug, Clone)]
pub struct CreatableTopic<'a> {
    pub name: &'a str,
    pub partitions: i32,
    pub replicas: i16,
    /// The number of each partition, with the brokers of its replicas.
    pub assignments: List<'a, (i32, List<'a, i32>)>,
    pub configs: List<'a, ConfigChange<'a>>,
}

#[derive(Debug, Clone)]
pub struct CreatePartitionsTopic<'a> {
    pub name: &'a str,
    pub count: i32,
    /// The brokers of the replicas of each new partition.
    pub assignments: List<'a, List<'a, i32>>,
}

#[derive(Debug, Clone, Copy)]
pub struct DeleteRecordsPartition {
    pub index: i32,
    pub offset: i64,
}

/// The body of a request. A variant has the name of its [`ApiKey`].
#[derive(Debug, Clone)]
pub enum Request<'a> {
    Produce {
        transactional_id: Option<&'a str>,
        acks: i16,
        timeout_ms: i32,
        topics: TopicList<'a, ProducePartition<'a>>,
    },
    Fetch(FetchRequest<'a>),
    ListOffsets(IsolationLevel, TopicList<'a, ListOffsetsPartition>),
    Metadata {
        names: Option<List<'a, &'a str>>,
        auto_create: bool,
    },
    OffsetCommit(MemberIdentity<'a>, TopicList<'a, OffsetCommitPartition<'a>>),
    OffsetFetch {
        group: &'a str,
        topics: Option<TopicList<'a, i32>>,
        requires_stable: bool,
    },
    FindCoordinator {
        transactional_id: Option<&'a str>,
    },
    JoinGroup(JoinGroupRequest<'a>),
    Heartbeat(MemberIdentity<'a>),
    LeaveGroup(&'a str, List<'a, LeavingMember<'a>>),
    SyncGroup(MemberIdentity<'a>, List<'a, (&'a str, &'a [u8])>),
    DescribeGroups(List<'a, &'a str>),
    ListGroups(GroupFilter<'a>),
    SaslHandshake(&'a str),
    ApiVersions {
        is_supported: bool,
    },
    CreateTopics {
        topics: List<'a, CreatableTopic<'a>>,
        validate_only: bool,
    },
    CreatePartitions {
        topics: List<'a, CreatePartitionsTopic<'a>>,
        validate_only: bool,
    },
    DeleteTopics(List<'a, &'a str>),
    DeleteRecords(TopicList<'a, DeleteRecordsPartition>),
    InitProducerId {
        transactional_id: Option<&'a str>,
        timeout_ms: i32,
        current: Option<ProducerEpoch>,
    },
    AddPartitionsToTxn(TransactionIdentity<'a>, TopicList<'a, i32>),
    AddOffsetsToTxn(TransactionIdentity<'a>, &'a str),
    EndTxn {
        transaction: TransactionIdentity<'a>,
        commits: bool,
    },
    TxnOffsetCommit(
        TransactionIdentity<'a>,
        MemberIdentity<'a>,
        TopicList<'a, OffsetCommitPartition<'a>>,
    ),
    OffsetForLeaderEpoch(TopicList<'a, i32>),
    DescribeConfigs(List<'a, ConfigResource<'a>>),
    AlterConfigs(AlterConfigsRequest<'a>),
    SaslAuthenticate(&'a [u8]),
    DeleteGroups(List<'a, &'a str>),
    OffsetDelete(&'a str, TopicList<'a, i32>),
    DescribeAcls,
    DescribeLogDirs(Option<TopicList<'a, i32>>),
    ListPartitionReassignments(Option<TopicList<'a, i32>>),
    DescribeProducers(TopicList<'a, i32>),
    DescribeTransactions(List<'a, &'a str>),
    ListTransactions(TransactionFilter<'a>),
}

/// Which groups are listed. A missing or empty list accepts all.
#[derive(Debug, Clone)]
pub struct GroupFilter<'a> {
    /// The names of states, such as `Stable`.
    pub states: Option<List<'a, &'a str>>,
    /// The names of protocols of groups, such as `classic`.
    pub types: Option<List<'a, &'a str>>,
}

/// Which transactional ids are listed. An empty list accepts all.
#[derive(Debug, Clone)]
pub struct TransactionFilter<'a> {
    /// The names of states, such as `Ongoing`.
    pub states: List<'a, &'a str>,
    /// The ids of producers.
    pub producer_ids: List<'a, i64>,
    /// Only the transactions that have been open for longer than this.
    pub age_ms_min: Option<u64>,
}

impl Request<'_> {
    /// Whether the request needs a coordinator of groups and transactions.
    pub const fn is_for_coordinator(&self) -> bool {
        matches!(
            self,
            Self::FindCoordinator { .. }
                | Self::JoinGroup(_)
                | Self::SyncGroup(..)
                | Self::Heartbeat(_)
                | Self::LeaveGroup(..)
                | Self::OffsetCommit(..)
                | Self::ListGroups(_)
                | Self::OffsetDelete(..)
                | Self::ListTransactions(_)
                | Self::DescribeTransactions(_)
                | Self::DescribeGroups(_)
                | Self::DeleteGroups(_)
                | Self::InitProducerId {
                    transactional_id: Some(_),
                    ..
                }
                | Self::AddPartitionsToTxn(..)
                | Self::AddOffsetsToTxn(..)
                | Self::TxnOffsetCommit(..)
                | Self::EndTxn { .. }
        )
    }

    /// Returns the number of topics and partitions that the request names together.
    pub(crate) fn item_count(&self) -> usize {
        fn count<T>(topics: &TopicList<'_, T>) -> usize {
            topics
                .clone()
                .map(|(_, partitions)| 1 + partitions.len())
                .sum()
        }
        match self {
            Self::Produce { topics, .. } => count(topics),
            Self::Fetch(fetch) => count(&fetch.topics),
            Self::ListOffsets(_, topics) => count(topics),
            Self::OffsetCommit(_, topics) | Self::TxnOffsetCommit(_, _, topics) => count(topics),
            Self::DeleteRecords(topics) => count(topics),
            Self::OffsetFetch {
                topics: Some(topics),
                ..
            }
            | Self::AddPartitionsToTxn(_, topics)
            | Self::OffsetDelete(_, topics)
            | Self::DescribeLogDirs(Some(topics))
            | Self::ListPartitionReassignments(Some(topics))
            | Self::DescribeProducers(topics)
            | Self::OffsetForLeaderEpoch(topics) => count(topics),
            Self::DescribeTransactions(ids) => ids.len(),
            Self::ListTransactions(filter) => filter.states.len() + filter.producer_ids.len(),
            _ => 0,
        }
    }
}

/// Why a frame is not a request. Kafka's protocol has no response for this, so the connection is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    #[error("it sent a frame that is not a valid Kafka request")]
    Malformed,
    #[error(
        "it sent the request {key} in version {version}, which this broker does not support: set the client's Kafka version to 0.11 or later"
    )]
    Unsupported { key: i16, version: i16 },
}

/// Decodes a frame, which begins with its length.
///
/// # Errors
/// When it is not a valid request, or the request is not supported.
pub fn decode(frame: &[u8]) -> Result<(RequestHeader<'_>, Request<'_>), RequestError> {
    let mut r = Decoder::new(frame);
    let mut header = decode_header(&mut r).ok_or(RequestError::Malformed)?;
    let RequestHeader { key, version, .. } = header;
    let api = SUPPORTED_APIS
        .iter()
        .find(|api| api.key as i16 == key && api.versions.contains(&version));
    header.is_flexible = api.is_some_and(|api| api.key.is_flexible(version));
    r.version = version;
    r.is_flexible = header.is_flexible;

    let request = match api {
        Some(api) => r
            .tagged_fields()
            .and_then(|()| decode_body(api.key, &mut r))
            .filter(|request| request.item_count() <= ITEMS_MAX)
            .ok_or(RequestError::Malformed)?,
        // A client begins with the newest version that it knows, and learns the supported ones from the response.
        None if key == ApiKey::ApiVersions as i16 => Request::ApiVersions {
            is_supported: false,
        },
        None => return Err(RequestError::Unsupported { key, version }),
    };
    Ok((header, request))
}

fn decode_header<'a>(r: &mut Decoder<'a>) -> Option<RequestHeader<'a>> {
    let _length = r.i32()?;
    let key = r.i16()?;
    let version = r.i16()?;
    let correlation_id = r.i32()?;
    Some(RequestHeader {
        key,
        version,
        correlation_id,
        client_id: r.string()?,
        is_flexible: false,
    })
}

fn decode_body<'a>(key: ApiKey, r: &mut Decoder<'a>) -> Option<Request<'a>> {
    Some(match key {
        ApiKey::Produce => {
            let transactional_id = r.since(3, Decoder::nullable_string)?;
            let acks = r.i16()?;
            let timeout_ms = r.i32()?;
            let topics = r.list(|r| topic(r, produce_partition))?;
            Request::Produce {
                transactional_id,
                acks,
                timeout_ms,
                topics,
            }
        }
        ApiKey::Fetch => Request::Fetch(decode_fetch(r)?),
        ApiKey::ListOffsets => {
            let _replica = r.i32()?;
            let isolation = isolation_level(r.since(2, Decoder::i8)?)?;
            Request::ListOffsets(isolation, r.list(|r| topic(r, partition_timestamp))?)
        }
        ApiKey::Metadata => {
            let names = r.nullable_list(Decoder::string)?;
            let names = names.filter(|names| r.version > 0 || names.len() > 0);
            // Versions without the field always request the creation of missing topics.
            Request::Metadata {
                names,
                auto_create: r.version < 4 || r.i8()? != 0,
            }
        }
        ApiKey::OffsetCommit => decode_commit(r)?,
        ApiKey::OffsetFetch => {
            let group = r.string()?;
            let topics = r.nullable_list(|r| topic(r, Decoder::i32))?;
            Request::OffsetFetch {
                group,
                topics,
                requires_stable: r.since(7, Decoder::i8)? != 0,
            }
        }
        ApiKey::FindCoordinator => {
            let key = r.string()?;
            let is_transactional = r.since(1, Decoder::i8)? != 0;
            Request::FindCoordinator {
                transactional_id: is_transactional.then_some(key),
            }
        }
        ApiKey::JoinGroup => Request::JoinGroup(decode_join(r)?),
        ApiKey::Heartbeat => Request::Heartbeat(member_identity(r, 3)?),
        ApiKey::LeaveGroup if r.version < 3 => {
            Request::LeaveGroup(r.string()?, r.single(leaving_member)?)
        }
        ApiKey::LeaveGroup => Request::LeaveGroup(r.string()?, r.list(leaving_member)?),
        ApiKey::SyncGroup => Request::SyncGroup(member_identity(r, 3)?, r.list(named_bytes)?),
        ApiKey::DescribeGroups => Request::DescribeGroups(r.list(Decoder::string)?),
        ApiKey::ListGroups => Request::ListGroups(GroupFilter {
            states: r.since(4, |r| r.list(Decoder::string).map(Some))?,
            types: r.since(5, |r| r.list(Decoder::string).map(Some))?,
        }),
        ApiKey::SaslHandshake => Request::SaslHandshake(r.string()?),
        ApiKey::ApiVersions => Request::ApiVersions { is_supported: true },
        ApiKey::CreateTopics => {
            let topics = r.list(creatable_topic)?;
            let _timeout = r.i32()?;
            Request::CreateTopics {
                topics,
                validate_only: r.since(1, Decoder::i8)? != 0,
            }
        }
        ApiKey::CreatePartitions => {
            let topics = r.list(create_partitions_topic)?;
            let _timeout = r.i32()?;
            Request::CreatePartitions {
                topics,
                validate_only: r.i8()? != 0,
            }
        }
        ApiKey::DeleteTopics => Request::DeleteTopics(r.list(Decoder::string)?),
        ApiKey::DeleteRecords => Request::DeleteRecords(r.list(|r| topic(r, partition_offset))?),
        ApiKey::InitProducerId => {
            let transactional_id = r.nullable_string()?;
            let timeout_ms = r.i32()?;
            let current = r
                .since(3, |r| producer_epoch(r).map(Some))?
                .filter(|producer| producer.id >= 0);
            Request::InitProducerId {
                transactional_id,
                timeout_ms,
                current,
            }
        }
        ApiKey::AddPartitionsToTxn => Request::AddPartitionsToTxn(
            transaction_identity(r)?,
            r.list(|r| topic(r, Decoder::i32))?,
        ),
        ApiKey::AddOffsetsToTxn => Request::AddOffsetsToTxn(transaction_identity(r)?, r.string()?),
        ApiKey::EndTxn => Request::EndTxn {
            transaction: transaction_identity(r)?,
            commits: r.i8()? != 0,
        },
        ApiKey::TxnOffsetCommit => decode_transactional_commit(r)?,
        ApiKey::OffsetForLeaderEpoch => {
            r.since(3, Decoder::i32)?;
            let topics = r.list(|r| topic(r, partition_epoch))?;
            Request::OffsetForLeaderEpoch(topics)
        }
        ApiKey::DescribeConfigs => Request::DescribeConfigs(r.list(config_resource)?),
        ApiKey::AlterConfigs | ApiKey::IncrementalAlterConfigs => decode_alter_configs(key, r)?,
        ApiKey::SaslAuthenticate => Request::SaslAuthenticate(r.bytes()?),
        ApiKey::DeleteGroups => Request::DeleteGroups(r.list(Decoder::string)?),
        ApiKey::OffsetDelete => {
            Request::OffsetDelete(r.string()?, r.list(|r| topic(r, Decoder::i32))?)
        }
        ApiKey::DescribeAcls => Request::DescribeAcls,
        ApiKey::DescribeLogDirs => {
            Request::DescribeLogDirs(r.nullable_list(|r| topic(r, Decoder::i32))?)
        }
        ApiKey::ListPartitionReassignments => {
            let _timeout = r.i32()?;
            Request::ListPartitionReassignments(r.nullable_list(|r| topic(r, Decoder::i32))?)
        }
        ApiKey::DescribeProducers => {
            Request::DescribeProducers(r.list(|r| topic(r, Decoder::i32))?)
        }
        ApiKey::DescribeTransactions => Request::DescribeTransactions(r.list(Decoder::string)?),
        ApiKey::ListTransactions => Request::ListTransactions(TransactionFilter {
            states: r.list(Decoder::string)?,
            producer_ids: r.list(Decoder::i64)?,
            age_ms_min: r.since(1, |r| Some(u64::try_from(r.i64()?).ok()))?,
        }),
    })
}

/// Reads the name of a topic and its partitions.
fn topic<'a, T>(
    r: &mut Decoder<'a>,
    partition: fn(&mut Decoder<'a>) -> Option<T>,
) -> Option<(&'a str, List<'a, T>)> {
    let topic = (r.string()?, r.list(partition)?);
    r.tagged_fields()?;
    Some(topic)
}

const fn isolation_level(number: i8) -> Option<IsolationLevel> {
    match number {
        0 => Some(IsolationLevel::ReadUncommitted),
        1 => Some(IsolationLevel::ReadCommitted),
        _ => None,
    }
}

fn producer_epoch(r: &mut Decoder<'_>) -> Option<ProducerEpoch> {
    Some(ProducerEpoch {
        id: r.i64()?,
        epoch: r.i16()?,
    })
}

fn transaction_identity<'a>(r: &mut Decoder<'a>) -> Option<TransactionIdentity<'a>> {
    Some(TransactionIdentity {
        id: r.string()?,
        producer: producer_epoch(r)?,
    })
}

fn decode_transactional_commit<'a>(r: &mut Decoder<'a>) -> Option<Request<'a>> {
    fn partition<'a>(r: &mut Decoder<'a>) -> Option<OffsetCommitPartition<'a>> {
        let index = r.i32()?;
        let offset = r.i64()?;
        let _epoch = r.since(2, Decoder::i32)?;
        let partition = OffsetCommitPartition {
            index,
            offset,
            metadata: r.string()?,
        };
        r.tagged_fields()?;
        Some(partition)
    }

    let id = r.string()?;
    let group = r.string()?;
    let transaction = TransactionIdentity {
        id,
        producer: producer_epoch(r)?,
    };
    let mut member = MemberIdentity {
        group,
        generation: -1,
        member: "",
        instance: None,
    };
    if r.version >= 3 {
        member.generation = r.i32()?;
        member.member = r.string()?;
        member.instance = r.nullable_string()?;
    }

    Some(Request::TxnOffsetCommit(
        transaction,
        member,
        r.list(|r| topic(r, partition))?,
    ))
}

fn decode_fetch<'a>(r: &mut Decoder<'a>) -> Option<FetchRequest<'a>> {
    fn partition(r: &mut Decoder<'_>) -> Option<FetchPartition> {
        let index = r.i32()?;
        let _epoch = r.since(9, Decoder::i32)?;
        let offset = r.i64()?;
        r.since(5, Decoder::i64)?;
        Some(FetchPartition {
            index,
            offset,
            bytes_max: r.i32()?,
        })
    }

    let _replica = r.i32()?;
    let wait_ms = r.i32()?;
    let bytes_min = r.i32()?;
    let bytes_max = r.i32()?;
    let isolation = isolation_level(r.i8()?)?;
    let _session = r.since(7, Decoder::i64)?;
    let topics = r.list(|r| topic(r, partition))?;
    Some(FetchRequest {
        wait_ms,
        bytes_min,
        bytes_max,
        isolation,
        topics,
    })
}

fn produce_partition<'a>(r: &mut Decoder<'a>) -> Option<ProducePartition<'a>> {
    Some(ProducePartition {
        index: r.i32()?,
        batch: r.bytes()?,
    })
}

fn leaving_member<'a>(r: &mut Decoder<'a>) -> Option<LeavingMember<'a>> {
    Some(LeavingMember {
        id: r.string()?,
        instance: r.since(3, Decoder::nullable_string)?,
    })
}

fn config_resource<'a>(r: &mut Decoder<'a>) -> Option<ConfigResource<'a>> {
    let kind = r.i8()?;
    let name = r.string()?;
    Some(ConfigResource {
        kind,
        name,
        keys: r.nullable_list(Decoder::string)?,
    })
}

fn partition_timestamp(r: &mut Decoder<'_>) -> Option<ListOffsetsPartition> {
    let index = r.i32()?;
    let _epoch = r.since(4, Decoder::i32)?;
    let time_ms = r.i64()?;
    r.tagged_fields()?;
    Some(ListOffsetsPartition { index, time_ms })
}

fn partition_offset(r: &mut Decoder<'_>) -> Option<DeleteRecordsPartition> {
    Some(DeleteRecordsPartition {
        index: r.i32()?,
        offset: r.i64()?,
    })
}

fn partition_epoch(r: &mut Decoder<'_>) -> Option<i32> {
    let index = r.i32()?;
    let _current = r.since(2, Decoder::i32)?;
    let _requested = r.i32()?;
    Some(index)
}

fn member_identity<'a>(r: &mut Decoder<'a>, instance_since: i16) -> Option<MemberIdentity<'a>> {
    let group = r.string()?;
    let generation = r.i32()?;
    let member = r.string()?;
    let instance = r.since(instance_since, Decoder::nullable_string)?;
    Some(MemberIdentity {
        group,
        generation,
        member,
        instance,
    })
}

fn decode_commit<'a>(r: &mut Decoder<'a>) -> Option<Request<'a>> {
    fn partition<'a>(r: &mut Decoder<'a>) -> Option<OffsetCommitPartition<'a>> {
        let index = r.i32()?;
        let offset = r.i64()?;
        let _epoch = r.since(6, Decoder::i32)?;
        let _time = r.take(if r.version == 1 { 8 } else { 0 })?;
        Some(OffsetCommitPartition {
            index,
            offset,
            metadata: r.string()?,
        })
    }

    let identity = match r.version {
        0 => MemberIdentity {
            group: r.string()?,
            generation: -1,
            member: "",
            instance: None,
        },
        _ => member_identity(r, 7)?,
    };
    let _retention = r.take(if (2..=4).contains(&r.version) { 8 } else { 0 })?;
    Some(Request::OffsetCommit(
        identity,
        r.list(|r| topic(r, partition))?,
    ))
}

fn decode_join<'a>(r: &mut Decoder<'a>) -> Option<JoinGroupRequest<'a>> {
    let group = r.string()?;
    let session_ms = r.i32()?;
    let rebalance_ms = if r.version >= 1 { r.i32()? } else { session_ms };
    let member = r.string()?;
    let instance = r.since(5, Decoder::nullable_string)?;
    let identity = MemberIdentity {
        group,
        generation: -1,
        member,
        instance,
    };
    let protocol_type = r.string()?;
    let protocols = r.list(named_bytes)?;
    Some(JoinGroupRequest {
        identity,
        session_ms,
        rebalance_ms,
        protocol_type,
        protocols,
    })
}

fn named_bytes<'a>(r: &mut Decoder<'a>) -> Option<(&'a str, &'a [u8])> {
    Some((r.string()?, r.bytes()?))
}

fn creatable_topic<'a>(r: &mut Decoder<'a>) -> Option<CreatableTopic<'a>> {
    let name = r.string()?;
    let partitions = r.i32()?;
    let replicas = r.i16()?;
    let assignments = r.list(|r| Some((r.i32()?, r.list(Decoder::i32)?)))?;
    Some(CreatableTopic {
        name,
        partitions,
        replicas,
        assignments,
        configs: r.list(config_value)?,
    })
}

fn create_partitions_topic<'a>(r: &mut Decoder<'a>) -> Option<CreatePartitionsTopic<'a>> {
    let name = r.string()?;
    let count = r.i32()?;
    Some(CreatePartitionsTopic {
        name,
        count,
        assignments: r.list(|r| r.list(Decoder::i32))?,
    })
}

fn config_value<'a>(r: &mut Decoder<'a>) -> Option<ConfigChange<'a>> {
    let name = r.string()?;
    let operation = ConfigOperation::Set;
    Some(ConfigChange {
        name,
        operation,
        value: r.nullable_string()?,
    })
}

fn config_change<'a>(r: &mut Decoder<'a>) -> Option<ConfigChange<'a>> {
    let name = r.string()?;
    let operation = match r.i8()? {
        0 => ConfigOperation::Set,
        1 => ConfigOperation::Delete,
        2 => ConfigOperation::Append,
        3 => ConfigOperation::Subtract,
        _ => return None,
    };
    Some(ConfigChange {
        name,
        operation,
        value: r.nullable_string()?,
    })
}

fn decode_alter_configs<'a>(key: ApiKey, r: &mut Decoder<'a>) -> Option<Request<'a>> {
    fn resource<'a>(
        r: &mut Decoder<'a>,
        change: fn(&mut Decoder<'a>) -> Option<ConfigChange<'a>>,
    ) -> Option<AlterConfigsResource<'a>> {
        Some(AlterConfigsResource {
            kind: r.i8()?,
            name: r.string()?,
            changes: r.list(change)?,
        })
    }

    let is_incremental = matches!(key, ApiKey::IncrementalAlterConfigs);
    let resources = if is_incremental {
        r.list(|r| resource(r, config_change))?
    } else {
        r.list(|r| resource(r, config_value))?
    };
    let validate_only = r.i8()? != 0;
    Some(Request::AlterConfigs(AlterConfigsRequest {
        resources,
        is_incremental,
        validate_only,
    }))
}
