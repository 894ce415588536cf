//! A Kafka client whose codec is the crate `kafka-protocol`, which is generated from Kafka's own message definitions.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};

use aklight_kafka::codec::api::SUPPORTED_APIS;
use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, ApiVersionsRequest, EndTxnRequest,
    FetchRequest, InitProducerIdRequest, JoinGroupRequest, ListOffsetsRequest, OffsetFetchRequest,
    ProduceRequest, RequestHeader, ResponseHeader, SyncGroupRequest, TxnOffsetCommitRequest,
};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request, StrBytes};
use kafka_protocol::records::{
    Compression, Record, RecordBatchDecoder, RecordBatchEncoder, RecordEncodeOptions, TimestampType,
};

use crate::support::open_socket;

/// Kafka's isolation levels.
pub const UNCOMMITTED: i8 = 0;
pub const COMMITTED: i8 = 1;

pub struct ReferenceClient {
    socket: TcpStream,
    /// Each request has the version that is closest to this one, and that both the broker and the crate support.
    pub preferred_version: i16,
    /// The API key and the version of each request so far.
    pub sent: BTreeSet<(i16, i16)>,
}

/// An instance of a transactional producer that writes to partition 0 of one topic.
#[derive(Debug, Clone)]
pub struct TestProducer {
    pub transactional_id: String,
    pub id: i64,
    pub epoch: i16,
    pub sequence: i32,
}

/// A member of a group in one generation.
#[derive(Debug, Clone)]
pub struct TestMember {
    pub group: String,
    pub generation: i32,
    pub id: StrBytes,
}

/// A response to Fetch.
#[derive(Debug, PartialEq, Eq)]
pub struct FetchedRecords {
    pub last_stable: i64,
    pub high_watermark: i64,
    /// The offset and the value of each record, as `offset=value`, separated by spaces.
    pub records: String,
}

/// Converts text to any of the crate's string types.
pub fn text<T: From<StrBytes>>(text: &str) -> T {
    StrBytes::from_string(text.to_owned()).into()
}

fn unknown_tag() -> Bytes {
    Bytes::from(vec![7; 200])
}

impl ReferenceClient {
    /// Connects, and waits for a first response as real clients do.
    pub fn connect(address: SocketAddr) -> Self {
        let mut client = Self {
            socket: open_socket(address),
            preferred_version: i16::MAX,
            sent: BTreeSet::new(),
        };
        assert_eq!(client.call(&ApiVersionsRequest::default()).error_code, 0);
        client
    }

    pub fn version<R: Request>(&self) -> i16 {
        let api = SUPPORTED_APIS
            .iter()
            .find(|api| api.key as i16 == R::KEY)
            .expect("supported");
        self.preferred_version.clamp(
            R::VERSIONS.min.max(*api.versions.start()),
            R::VERSIONS.max.min(*api.versions.end()),
        )
    }

    #[track_caller]
    pub fn call<R: Request>(&mut self, request: &R) -> R::Response {
        self.try_call(request).expect("a response")
    }

    /// Fails if the broker closes the connection. Panics unless the response is valid up to its last byte.
    pub fn try_call<R: Request>(&mut self, request: &R) -> io::Result<R::Response> {
        let version = self.version::<R>();
        let mut frame = BytesMut::new();
        self.sent.insert((R::KEY, version));
        let header = RequestHeader::default()
            .with_request_api_key(R::KEY)
            .with_request_api_version(version);
        let header = header
            .with_correlation_id(77)
            .with_client_id(Some(text("test")))
            .with_unknown_tagged_field(99, unknown_tag());
        frame.put_u32(0);
        header
            .encode(&mut frame, R::header_version(version))
            .expect("a header");
        request
            .encode(&mut frame, version)
            .unwrap_or_else(|error| panic!("request {} in version {version}: {error}", R::KEY));

        let length = frame.len() as u32 - 4;
        frame[..4].copy_from_slice(&length.to_be_bytes());
        self.socket.write_all(&frame)?;
        let mut length = [0; 4];
        self.socket.read_exact(&mut length)?;

        let mut rest = vec![0; u32::from_be_bytes(length) as usize];
        self.socket.read_exact(&mut rest)?;
        let mut rest = Bytes::from(rest);
        let header = ResponseHeader::decode(&mut rest, R::Response::header_version(version))
            .expect("a header");
        let response = R::Response::decode(&mut rest, version);
        assert!(
            header.correlation_id == 77 && response.is_ok() && rest.is_empty(),
            "response {} in version {version}",
            R::KEY
        );
        Ok(response.expect("checked above"))
    }

    /// Sends InitProducerId, as a new instance or as `current`.
    pub fn try_init(
        &mut self,
        id: &str,
        timeout_ms: i32,
        current: Option<&TestProducer>,
    ) -> Result<TestProducer, i16> {
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(text(id)))
            .with_transaction_timeout_ms(timeout_ms);
        let (producer_id, epoch) =
            current.map_or((-1, -1), |producer| (producer.id, producer.epoch));
        let response = self.call(
            &request
                .with_producer_id(producer_id.into())
                .with_producer_epoch(epoch),
        );
        let producer = TestProducer {
            transactional_id: id.to_owned(),
            id: response.producer_id.0,
            epoch: response.producer_epoch,
            sequence: 0,
        };
        if response.error_code == 0 {
            Ok(producer)
        } else {
            Err(response.error_code)
        }
    }

    #[track_caller]
    pub fn init(&mut self, id: &str) -> TestProducer {
        self.try_init(id, 600_000, None).expect("initialized")
    }

    /// Adds partition 0 of each topic. Returns the error codes.
    pub fn add_partitions(&mut self, producer: &TestProducer, topics: &[&str]) -> Vec<i16> {
        let topic = |name: &&str| {
            AddPartitionsToTxnTopic::default()
                .with_name(text(name))
                .with_partitions(vec![0])
                .with_unknown_tagged_field(9, unknown_tag())
        };
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(text(&producer.transactional_id))
            .with_v3_and_below_producer_id(producer.id.into())
            .with_v3_and_below_producer_epoch(producer.epoch)
            .with_v3_and_below_topics(topics.iter().map(topic).collect());
        let results = self.call(&request).results_by_topic_v3_and_below;
        results
            .iter()
            .map(|topic| topic.results_by_partition[0].partition_error_code)
            .collect()
    }

    /// Sends a batch of records with these keys and values to partition 0. Returns the error code.
    pub fn produce(
        &mut self,
        producer: &mut TestProducer,
        topic: &str,
        records: &[(&str, &str)],
    ) -> i16 {
        let record = |(offset, (key, value)): (i32, &(&str, &str))| Record {
            transactional: true,
            control: false,
            delete_horizon: false,
            partition_leader_epoch: -1,
            producer_id: producer.id,
            producer_epoch: producer.epoch,
            timestamp_type: TimestampType::Creation,
            offset: offset.into(),
            sequence: producer.sequence + offset,
            timestamp: 1000,
            key: Some(Bytes::from(key.to_string())),
            value: Some(Bytes::from(value.to_string())),
            headers: Default::default(),
        };
        let records: Vec<_> = (0..).zip(records).map(record).collect();
        let mut batch = BytesMut::new();
        RecordBatchEncoder::encode(
            &mut batch,
            &records,
            &RecordEncodeOptions {
                version: 2,
                compression: Compression::None,
            },
        )
        .expect("a batch");

        let partition = PartitionProduceData::default().with_records(Some(batch.freeze()));
        let topic = TopicProduceData::default()
            .with_name(text(topic))
            .with_partition_data(vec![partition]);
        let request = ProduceRequest::default()
            .with_transactional_id(Some(text(&producer.transactional_id)))
            .with_acks(-1)
            .with_timeout_ms(super::frames::PRODUCE_TIMEOUT_MS);
        let code = self.call(&request.with_topic_data(vec![topic])).responses[0]
            .partition_responses[0]
            .error_code;
        producer.sequence += if code == 0 { records.len() as i32 } else { 0 };
        code
    }

    /// Adds partition 0 of a topic to the transaction, and writes a record with the key `k` for each value.
    #[track_caller]
    pub fn send(&mut self, producer: &mut TestProducer, topic: &str, values: &[&str]) {
        assert_eq!(self.add_partitions(producer, &[topic]), [0]);
        assert_eq!(
            self.produce(
                producer,
                topic,
                &values.iter().map(|value| ("k", *value)).collect::<Vec<_>>()
            ),
            0
        );
    }

    pub fn add_group(&mut self, producer: &TestProducer, group: &str) -> i16 {
        let request = AddOffsetsToTxnRequest::default()
            .with_transactional_id(text(&producer.transactional_id));
        self.call(
            &request
                .with_producer_id(producer.id.into())
                .with_producer_epoch(producer.epoch)
                .with_group_id(text(group)),
        )
        .error_code
    }

    /// Sends TxnOffsetCommit for partition 0 of a topic. Returns the error code.
    pub fn send_offset(
        &mut self,
        producer: &TestProducer,
        member: &TestMember,
        (topic, offset): (&str, i64),
    ) -> io::Result<i16> {
        let partition = TxnOffsetCommitRequestPartition::default()
            .with_committed_offset(offset)
            .with_committed_metadata(Some(text("m")));
        let partitions = vec![partition.with_unknown_tagged_field(1, unknown_tag())];
        let mut request = TxnOffsetCommitRequest::default()
            .with_transactional_id(text(&producer.transactional_id))
            .with_group_id(text(&member.group))
            .with_producer_id(producer.id.into())
            .with_producer_epoch(producer.epoch)
            .with_topics(vec![
                TxnOffsetCommitRequestTopic::default()
                    .with_name(text(topic))
                    .with_partitions(partitions),
            ]);

        if self.version::<TxnOffsetCommitRequest>() >= 3 {
            request = request
                .with_generation_id_or_member_epoch(member.generation)
                .with_member_id(member.id.clone());
        }
        Ok(self.try_call(&request)?.topics[0].partitions[0].error_code)
    }

    pub fn try_end(&mut self, producer: &TestProducer, commits: bool) -> io::Result<i16> {
        let request = EndTxnRequest::default()
            .with_transactional_id(text(&producer.transactional_id))
            .with_committed(commits);
        Ok(self
            .try_call(
                &request
                    .with_producer_id(producer.id.into())
                    .with_producer_epoch(producer.epoch),
            )?
            .error_code)
    }

    #[track_caller]
    pub fn end(&mut self, producer: &TestProducer, commits: bool) -> i16 {
        self.try_end(producer, commits).expect("a response")
    }

    /// Joins a group that has no other member, or joins it again as `member`, and gets the assignment.
    pub fn join(&mut self, group: &str, member: StrBytes) -> TestMember {
        let protocol = JoinGroupRequestProtocol::default()
            .with_name(text("range"))
            .with_metadata("subscription".into());
        let request = JoinGroupRequest::default()
            .with_group_id(text(group))
            .with_member_id(member)
            .with_session_timeout_ms(600_000);
        let joined = self.call(
            &request
                .with_protocol_type(text("consumer"))
                .with_protocols(vec![protocol]),
        );
        assert_eq!(
            (
                joined.error_code,
                &joined.leader,
                &joined.members[0].metadata[..]
            ),
            (0, &joined.member_id, &b"subscription"[..])
        );

        let assignment = SyncGroupRequestAssignment::default()
            .with_member_id(joined.member_id.clone())
            .with_assignment("all".into());
        let request = SyncGroupRequest::default()
            .with_group_id(text(group))
            .with_generation_id(joined.generation_id);
        let synced = self.call(
            &request
                .with_member_id(joined.member_id.clone())
                .with_assignments(vec![assignment]),
        );
        assert_eq!(
            (synced.error_code, &synced.assignment[..]),
            (0, &b"all"[..])
        );

        TestMember {
            group: group.to_owned(),
            generation: joined.generation_id,
            id: joined.member_id,
        }
    }

    /// Returns the error code and the offset of a group in partition 0. Requires a stable offset if the version can.
    pub fn committed(&mut self, group: &str, topic: &str) -> (i16, i64) {
        let topic = OffsetFetchRequestTopic::default()
            .with_name(text(topic))
            .with_partition_indexes(vec![0]);
        let request = OffsetFetchRequest::default()
            .with_group_id(text(group))
            .with_topics(Some(vec![topic]));
        let response =
            self.call(&request.with_require_stable(self.version::<OffsetFetchRequest>() >= 7));
        let partition = &response.topics[0].partitions[0];
        (partition.error_code, partition.committed_offset)
    }

    /// Returns the offset for a timestamp in partition 0. -1 stands for the end, and -2 for the start.
    pub fn list_offset(&mut self, topic: &str, isolation: i8, timestamp: i64) -> i64 {
        let topic = ListOffsetsTopic::default()
            .with_name(text(topic))
            .with_partitions(vec![
                ListOffsetsPartition::default().with_timestamp(timestamp),
            ]);
        let response = self.call(
            &ListOffsetsRequest::default()
                .with_isolation_level(isolation)
                .with_topics(vec![topic]),
        );
        assert_eq!(response.topics[0].partitions[0].error_code, 0);
        response.topics[0].partitions[0].offset
    }

    /// Reads a partition from an offset on.
    pub fn fetch(
        &mut self,
        (topic, partition): (&str, i32),
        isolation: i8,
        offset: i64,
    ) -> FetchedRecords {
        let partition = FetchPartition::default()
            .with_partition(partition)
            .with_fetch_offset(offset)
            .with_partition_max_bytes(1 << 22);
        let topic = FetchTopic::default()
            .with_topic(text(topic))
            .with_partitions(vec![partition]);
        let mut response = self.call(
            &FetchRequest::default()
                .with_isolation_level(isolation)
                .with_topics(vec![topic]),
        );
        let partition = response.responses.remove(0).partitions.remove(0);
        assert_eq!(partition.error_code, 0);

        let batches = RecordBatchDecoder::decode_all(&mut partition.records.unwrap_or_default())
            .expect("valid batches");
        let show = |record: Record| {
            if record.control {
                return format!("({})", record.offset);
            }
            format!(
                "{}={:.8}",
                record.offset,
                String::from_utf8_lossy(&record.value.unwrap_or_default())
            )
        };
        let records = batches
            .into_iter()
            .flat_map(|batch| batch.records)
            .map(show)
            .collect::<Vec<_>>()
            .join(" ");
        FetchedRecords {
            last_stable: partition.last_stable_offset,
            high_watermark: partition.high_watermark,
            records,
        }
    }
}
