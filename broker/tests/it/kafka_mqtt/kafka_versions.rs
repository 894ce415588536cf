//! Sends every version of every request with the crate `kafka-protocol`, which also decodes the responses.

use std::collections::BTreeSet;

use aklight_kafka::codec::api::SUPPORTED_APIS;
use kafka_protocol::messages::alter_configs_request::{AlterConfigsResource, AlterableConfig};
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::delete_records_request::{
    DeleteRecordsPartition, DeleteRecordsTopic,
};
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_producers_request::TopicRequest;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_delete_request::{
    OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use kafka_protocol::messages::offset_for_leader_epoch_request::{
    OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use kafka_protocol::messages::{
    AlterConfigsRequest, ApiKey, ApiVersionsRequest, CreatePartitionsRequest, CreateTopicsRequest,
    DeleteGroupsRequest, DeleteRecordsRequest, DeleteTopicsRequest, DescribeAclsRequest,
    DescribeConfigsRequest, DescribeGroupsRequest, DescribeLogDirsRequest,
    DescribeProducersRequest, DescribeTransactionsRequest, FindCoordinatorRequest,
    HeartbeatRequest, IncrementalAlterConfigsRequest, LeaveGroupRequest, ListGroupsRequest,
    ListPartitionReassignmentsRequest, ListTransactionsRequest, MetadataRequest,
    OffsetCommitRequest, OffsetDeleteRequest, OffsetFetchRequest, OffsetForLeaderEpochRequest,
    SaslAuthenticateRequest, SaslHandshakeRequest,
    incremental_alter_configs_request as incremental,
};

use crate::kafka_mqtt::KafkaMqttBroker;
use crate::kafka_mqtt::reference_client::{
    COMMITTED, ReferenceClient, TestMember, UNCOMMITTED, text,
};

/// The type of a topic in the requests about settings.
const TOPIC_RESOURCE: i8 = 2;

#[test]
fn every_version_of_every_request_agrees_with_the_reference_codec() {
    let server = KafkaMqttBroker::start(&[]);
    let mut sent = BTreeSet::new();
    for version in 0..=SUPPORTED_APIS
        .iter()
        .map(|api| *api.versions.end())
        .max()
        .expect("some")
    {
        let mut client = ReferenceClient::connect(server.kafka);
        client.preferred_version = version;
        // The length of a name this long takes two bytes in a flexible version.
        let name = format!("{version}-{}", "n".repeat(150));
        log_in(&mut client);
        create_topic(&mut client, &name, server.kafka.port());
        let member = run_transaction(&mut client, &name);
        inspect_cluster(&mut client, &name);
        use_group(&mut client, &name, member);
        delete_topic(&mut client, &name);
        sent.extend(client.sent);
    }

    // The crate follows Kafka 4, which has removed some old versions. The clients in `tests/e2e` use those.
    for api in SUPPORTED_APIS {
        let known = ApiKey::try_from(api.key as i16)
            .expect("known")
            .valid_versions();
        for version in api.versions.clone().filter(|version| *version >= known.min) {
            assert!(
                sent.contains(&(api.key as i16, version)),
                "{:?} is not sent in version {version}",
                api.key
            );
        }
    }
}

fn log_in(client: &mut ReferenceClient) {
    let apis = client.call(&ApiVersionsRequest::default()).api_keys;
    let listed = apis
        .iter()
        .map(|api| (api.api_key, api.min_version..=api.max_version));
    assert!(
        listed.eq(SUPPORTED_APIS
            .iter()
            .map(|api| (api.key as i16, api.versions.clone())))
    );

    let refused = client.call(&SaslHandshakeRequest::default().with_mechanism(text("GSSAPI")));
    assert_eq!(
        (refused.error_code, refused.mechanisms),
        (33, vec![text("PLAIN")])
    );
    assert_eq!(
        client
            .call(&SaslAuthenticateRequest::default().with_auth_bytes("\0user\0password".into()))
            .error_code,
        0
    );
}

fn create_topic(client: &mut ReferenceClient, name: &str, port: u16) {
    let topic = CreatableTopic::default()
        .with_name(text(name))
        .with_num_partitions(1)
        .with_replication_factor(1);
    assert_eq!(
        client
            .call(&CreateTopicsRequest::default().with_topics(vec![topic]))
            .topics[0]
            .error_code,
        0
    );

    let topic = CreatePartitionsTopic::default()
        .with_name(text(name))
        .with_count(2)
        .with_assignments(None);
    assert_eq!(
        client
            .call(&CreatePartitionsRequest::default().with_topics(vec![topic]))
            .results[0]
            .error_code,
        0
    );

    let metadata = client.call(&MetadataRequest::default().with_topics(Some(vec![
        MetadataRequestTopic::default().with_name(Some(text(name))),
    ])));
    let leaders: Vec<_> = metadata.topics[0]
        .partitions
        .iter()
        .map(|partition| partition.leader_id)
        .collect();
    assert_eq!(
        (metadata.brokers[0].port, leaders),
        (port.into(), vec![metadata.brokers[0].node_id; 2])
    );

    let coordinator = client.call(&FindCoordinatorRequest::default().with_key(text(name)));
    assert_eq!((coordinator.error_code, coordinator.port), (0, port.into()));

    let config = AlterableConfig::default()
        .with_name(text("retention.ms"))
        .with_value(Some(text("7000000")));
    let resource = AlterConfigsResource::default()
        .with_resource_type(TOPIC_RESOURCE)
        .with_resource_name(text(name));
    assert_eq!(
        client
            .call(
                &AlterConfigsRequest::default()
                    .with_resources(vec![resource.with_configs(vec![config])])
            )
            .responses[0]
            .error_code,
        0
    );

    let config = incremental::AlterableConfig::default()
        .with_name(text("retention.bytes"))
        .with_value(Some(text("9000000")));
    let resource = incremental::AlterConfigsResource::default()
        .with_resource_type(TOPIC_RESOURCE)
        .with_resource_name(text(name));
    let request = IncrementalAlterConfigsRequest::default()
        .with_resources(vec![resource.with_configs(vec![config])]);
    assert_eq!(client.call(&request).responses[0].error_code, 0);

    let resource = DescribeConfigsResource::default()
        .with_resource_type(TOPIC_RESOURCE)
        .with_resource_name(text(name));
    let resource =
        resource.with_configuration_keys(Some(vec![text("retention.ms"), text("retention.bytes")]));
    let configs = client
        .call(&DescribeConfigsRequest::default().with_resources(vec![resource]))
        .results
        .remove(0)
        .configs;
    assert_eq!(
        configs
            .into_iter()
            .map(|config| config.value)
            .collect::<Vec<_>>(),
        [Some(text("9000000")), Some(text("7000000"))]
    );
}

fn run_transaction(client: &mut ReferenceClient, name: &str) -> TestMember {
    let mut producer = client.init(name);
    let member = client.join(name, text(""));
    client.send(&mut producer, name, &["a", "b"]);
    assert_eq!(client.add_group(&producer, name), 0);
    assert_eq!(
        client
            .send_offset(&producer, &member, (name, 5))
            .expect("a response"),
        0
    );

    let unstable = if client.version::<OffsetFetchRequest>() >= 7 {
        88
    } else {
        0
    };
    assert_eq!(client.committed(name, name), (unstable, -1));
    assert_eq!(client.list_offset(name, UNCOMMITTED, -1), 2);

    let open = client.fetch((name, 0), COMMITTED, 0);
    assert_eq!(
        (open.last_stable, open.high_watermark, open.records.as_str()),
        (0, 2, "")
    );
    inspect_transaction(client, name);
    assert_eq!(client.end(&producer, true), 0);
    assert_eq!(client.fetch((name, 0), COMMITTED, 0).records, "0=a 1=b");
    assert_eq!(client.committed(name, name), (0, 5));
    member
}

/// The transaction `name` is open, and has written to the first partition of the topic `name`.
fn inspect_transaction(client: &mut ReferenceClient, name: &str) {
    let request = ListTransactionsRequest::default().with_state_filters(vec![text("Ongoing")]);
    let listed = client.call(&request).transaction_states.remove(0);
    assert_eq!(listed.transactional_id.as_str(), name);

    let request = DescribeTransactionsRequest::default().with_transactional_ids(vec![text(name)]);
    let described = client.call(&request).transaction_states.remove(0);
    assert_eq!(described.producer_id, listed.producer_id);
    assert_eq!(described.topics[0].partitions, [0]);

    let topic = TopicRequest::default()
        .with_name(text(name))
        .with_partition_indexes(vec![0]);
    let response = client.call(&DescribeProducersRequest::default().with_topics(vec![topic]));
    let active = &response.topics[0].partitions[0].active_producers[0];
    assert_eq!(active.producer_id, listed.producer_id);
    assert_eq!(active.current_txn_start_offset, 0);
}

fn inspect_cluster(client: &mut ReferenceClient, name: &str) {
    let acls = client.call(&DescribeAclsRequest::default());
    assert_eq!(acls.error_code, 54, "SECURITY_DISABLED");

    let directories = client.call(&DescribeLogDirsRequest::default().with_topics(None));
    let topic = &directories.results[0].topics[0];
    assert_eq!(topic.name.as_str(), name);
    assert!(topic.partitions[0].partition_size > 0);

    let moving = client.call(&ListPartitionReassignmentsRequest::default().with_topics(None));
    assert_eq!(moving.error_code, 0);
    assert!(moving.topics.is_empty());

    let topic = OffsetDeleteRequestTopic::default()
        .with_name(text(name))
        .with_partitions(vec![OffsetDeleteRequestPartition::default()]);
    let request = OffsetDeleteRequest::default()
        .with_group_id(text("unknown"))
        .with_topics(vec![topic]);
    assert_eq!(client.call(&request).error_code, 69, "GROUP_ID_NOT_FOUND");
}

fn use_group(
    client: &mut ReferenceClient,
    name: &str,
    TestMember { generation, id, .. }: TestMember,
) {
    let heartbeat = HeartbeatRequest::default()
        .with_group_id(text(name))
        .with_generation_id(generation)
        .with_member_id(id.clone());
    assert_eq!(client.call(&heartbeat).error_code, 0);

    let partition = OffsetCommitRequestPartition::default()
        .with_committed_offset(6)
        .with_committed_metadata(Some(text("note")));
    let topic = OffsetCommitRequestTopic::default()
        .with_name(text(name))
        .with_partitions(vec![partition]);
    let commit = OffsetCommitRequest::default()
        .with_group_id(text(name))
        .with_generation_id_or_member_epoch(generation);
    assert_eq!(
        client
            .call(&commit.with_member_id(id.clone()).with_topics(vec![topic]))
            .topics[0]
            .partitions[0]
            .error_code,
        0
    );

    let all = client.call(
        &OffsetFetchRequest::default()
            .with_group_id(text(name))
            .with_topics(None),
    );
    let partition = &all.topics[0].partitions[0];
    assert_eq!(
        (partition.committed_offset, &partition.metadata),
        (6, &Some(text("note")))
    );

    let group = client
        .call(&DescribeGroupsRequest::default().with_groups(vec![text(name)]))
        .groups
        .remove(0);
    assert_eq!(
        (
            group.group_state.as_str(),
            &group.members[0].member_assignment[..]
        ),
        ("Stable", &b"all"[..])
    );
    assert_eq!(
        client.call(&ListGroupsRequest::default()).groups[0]
            .group_id
            .as_str(),
        name
    );

    let leave = LeaveGroupRequest::default().with_group_id(text(name));
    let leave = match client.version::<LeaveGroupRequest>() {
        ..3 => leave.with_member_id(id),
        _ => leave.with_members(vec![MemberIdentity::default().with_member_id(id)]),
    };
    assert_eq!(client.call(&leave).error_code, 0);
    assert_eq!(
        client
            .call(&DeleteGroupsRequest::default().with_groups_names(vec![text(name)]))
            .results[0]
            .error_code,
        0
    );
}

fn delete_topic(client: &mut ReferenceClient, name: &str) {
    let topic = OffsetForLeaderTopic::default()
        .with_topic(text(name))
        .with_partitions(vec![OffsetForLeaderPartition::default()]);
    assert_eq!(
        client
            .call(&OffsetForLeaderEpochRequest::default().with_topics(vec![topic]))
            .topics[0]
            .partitions[0]
            .end_offset,
        2
    );

    let topic = DeleteRecordsTopic::default()
        .with_name(text(name))
        .with_partitions(vec![DeleteRecordsPartition::default().with_offset(1)]);
    assert_eq!(
        client
            .call(&DeleteRecordsRequest::default().with_topics(vec![topic]))
            .topics[0]
            .partitions[0]
            .low_watermark,
        1
    );
    assert_eq!(
        client
            .call(&DeleteTopicsRequest::default().with_topic_names(vec![text(name)]))
            .responses[0]
            .error_code,
        0
    );
}
