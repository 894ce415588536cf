//! CreateTopics, CreatePartitions, DeleteTopics, DeleteRecords, AlterConfigs and IncrementalAlterConfigs.
//!
//! A created topic is a stream that claims only this topic. The requests that change a topic change its stream, so they
//! are refused if other topics share that stream. The response is sent when a change has taken effect, whatever the
//! timeout in the request.

use std::collections::{BTreeSet, HashMap};

use aklight_common::{Offset, Topic};
use aklight_protocol::api::{NewStream, StreamSettings};
use aklight_protocol::monitoring::log::LOGS_PREFIX;
use aklight_store::{ChangeMode, TopicLayout};
use futures_util::future::join_all;
use tokio::task::consume_budget;

use super::codec::request::{
    AlterConfigsRequest, AlterConfigsResource, CreatableTopic, CreatePartitionsTopic,
    DeleteRecordsPartition, TopicList,
};
use super::codec::wire::{Encoder, List};
use super::configs::{self, RESOURCE_TOPIC};
use super::error::{
    self, INVALID_CONFIG, INVALID_PARTITIONS, INVALID_REPLICA_ASSIGNMENT,
    INVALID_REPLICATION_FACTOR, INVALID_REQUEST, INVALID_TOPIC, KafkaError, NONE,
    OFFSET_OUT_OF_RANGE, POLICY_VIOLATION, TOPIC_ALREADY_EXISTS, UNKNOWN_TOPIC_OR_PARTITION,
};
use super::server::KafkaClient;
use super::topic_names::to_pattern;
use super::topics::{self, CONCURRENT_CHANGES_MAX};

/// Kafka's value for a number of partitions or replicas that the broker chooses.
const DEFAULT_COUNT: i32 = -1;

/// The offset in DeleteRecords that stands for the high watermark.
const HIGH_WATERMARK: i64 = -1;

fn to_topic(name: &str) -> Result<Topic, KafkaError> {
    Topic::new(to_pattern(name)?.as_str())
        .map_err(|error| KafkaError::new(INVALID_TOPIC, error.to_string()))
}

/// Returns the stream and the layout of a topic that has a stream of its own. The store checks whether the client may
/// change that stream.
async fn own_stream(client: &KafkaClient, name: &str) -> Result<(String, TopicLayout), KafkaError> {
    let pattern = topics::authorize_use(client, name)?;
    topics::refresh(client).await?;
    let layout = topics::layout(client, &pattern)?;
    match layout.stream.clone() {
        Some(stream) if layout.is_exclusive => Ok((stream, layout)),
        Some(stream) => {
            let text = format!(
                "{pattern} shares the stream {stream} with other topics, and cannot be changed alone: \
                 change that stream with `aklight stream`, or create a new topic"
            );
            Err(KafkaError::new(POLICY_VIOLATION, text))
        }
        None => {
            let text = format!("{pattern} is a pattern, which cannot be changed: name a topic");
            Err(KafkaError::new(INVALID_TOPIC, text))
        }
    }
}

/// Checks the brokers that a client has chosen for each of `count` partitions. Replicas are placed and moved
/// automatically, so the only choice that is certain to be honored is that of all brokers.
fn check_assignments<'a>(
    client: &KafkaClient,
    assignments: impl ExactSizeIterator<Item = List<'a, i32>>,
    count: usize,
) -> Result<(), KafkaError> {
    let invalid = |text: String| Err(KafkaError::new(INVALID_REPLICA_ASSIGNMENT, text));
    if assignments.len() != count {
        return invalid("each new partition must be assigned exactly once".to_owned());
    }

    let running: Vec<_> = client.nodes().iter().map(|node| node.id).collect();
    for brokers in assignments {
        let distinct = running
            .iter()
            .filter(|id| brokers.clone().any(|broker| broker == **id))
            .count();
        if distinct == 0 || distinct != brokers.len() {
            return invalid(format!(
                "the replicas must be distinct brokers out of {running:?}"
            ));
        }
        if distinct != client.handle.streams().broker_count() as usize {
            return invalid(
                "AKLight places replicas by itself: give a replication factor instead".to_owned(),
            );
        }
    }
    Ok(())
}

/// Translates the definition of a topic into that of its stream.
fn new_stream(client: &KafkaClient, topic: CreatableTopic<'_>) -> Result<NewStream, KafkaError> {
    let CreatableTopic {
        mut partitions,
        replicas,
        assignments,
        configs: changes,
        ..
    } = topic;
    let mut replicas = i32::from(replicas);
    let brokers = client.handle.streams().broker_count().cast_signed();
    if assignments.len() > 0 {
        if (partitions, replicas) != (DEFAULT_COUNT, DEFAULT_COUNT) {
            let text =
                "with replica assignments, the numbers of partitions and replicas must be -1";
            return Err(KafkaError::new(INVALID_REQUEST, text));
        }
        partitions = assignments.len() as i32;
        let indexes: BTreeSet<_> = assignments.clone().map(|(index, _)| index).collect();
        let valid = indexes.range(0..partitions).count();
        check_assignments(client, assignments.map(|(_, brokers)| brokers), valid)?;
        replicas = brokers;
    }

    if replicas != DEFAULT_COUNT && !(1..=brokers).contains(&replicas) {
        let text = format!(
            "the replication factor must be -1, or from 1 to the number of brokers, which is {brokers}"
        );
        return Err(KafkaError::new(INVALID_REPLICATION_FACTOR, text));
    }

    let mut settings = StreamSettings {
        replicas: u32::try_from(replicas).ok(),
        ..StreamSettings::default()
    };
    configs::apply(client, &mut settings, changes)?;

    let partitions = match partitions {
        DEFAULT_COUNT => topics::default_partitions(client),
        // The store refuses 0.
        count => u32::try_from(count).unwrap_or_default(),
    };
    Ok(NewStream {
        partitions: Some(partitions),
        settings,
        ..NewStream::default()
    })
}

/// Handles CreateTopics.
pub(super) async fn create_topics(
    client: &KafkaClient,
    mut topics: List<'_, CreatableTopic<'_>>,
    validate_only: bool,
    out: &mut Encoder,
) {
    let mut counts = HashMap::new();
    for pattern in topics
        .clone()
        .filter_map(|topic| to_pattern(topic.name).ok())
    {
        *counts.entry(pattern.to_string()).or_insert(0_u32) += 1;
    }

    out.throttle(2).count(topics.len());
    while topics.len() > 0 {
        let mut names = Vec::new();
        let mut creations = Vec::new();
        for requested in topics.by_ref().take(CONCURRENT_CHANGES_MAX) {
            let topic = to_topic(requested.name).and_then(|topic| {
                if counts.get(topic.as_str()) != Some(&1) {
                    let text = "the request names this topic more than once";
                    return Err(KafkaError::new(INVALID_REQUEST, text));
                }
                Ok(topic)
            });
            names.push(requested.name);
            let stream = new_stream(client, requested);
            creations.push(create_topic(client, topic, stream, validate_only));
        }

        let results = join_all(creations).await;
        for (name, created) in names.into_iter().zip(results) {
            let (code, text) = error::admin_code_and_message(&created, INVALID_PARTITIONS);
            out.string(name).i16(code).since(1).nullable_string(text);
        }
        consume_budget().await;
    }
}

async fn create_topic(
    client: &KafkaClient,
    topic: Result<Topic, KafkaError>,
    stream: Result<NewStream, KafkaError>,
    validate_only: bool,
) -> Result<(), KafkaError> {
    let topic = topic?;
    if topic.as_str().starts_with('$') && !topic.as_str().starts_with(LOGS_PREFIX) {
        return Err(KafkaError::new(
            INVALID_TOPIC,
            "topics that begin with $ are reserved",
        ));
    }

    // An existing topic is reported in preference to an invalid definition, as in Kafka. Applications rely on that if
    // their topics were created for them, for example with fewer replicas than they request.
    let definition = stream.clone().unwrap_or_default();
    let validate_only = validate_only || stream.is_err();
    let is_new = Box::pin(client.handle.topics().create(
        &topic,
        definition,
        change_mode(validate_only),
    ))
    .await?;
    if !is_new {
        let text = format!("the topic {topic} exists");
        return Err(KafkaError::new(TOPIC_ALREADY_EXISTS, text));
    }
    stream?;
    Ok(())
}

/// Handles DeleteTopics.
pub(super) async fn delete_topics(
    client: &KafkaClient,
    mut names: List<'_, &str>,
    out: &mut Encoder,
) {
    out.throttle(1).count(names.len());
    while names.len() > 0 {
        let chunk = names.clone();
        let mut deletions = Vec::new();
        for name in names.by_ref().take(CONCURRENT_CHANGES_MAX) {
            deletions.push(delete_topic(client, to_topic(name)));
        }

        let results = join_all(deletions).await;
        for (name, deleted) in chunk.zip(results) {
            let code = match deleted {
                Ok(true) => NONE,
                Ok(false) => UNKNOWN_TOPIC_OR_PARTITION,
                Err(_) => error::admin_code_and_message(&deleted, INVALID_TOPIC).0,
            };
            out.string(name).i16(code);
        }
        consume_budget().await;
    }
}

async fn delete_topic(
    client: &KafkaClient,
    topic: Result<Topic, KafkaError>,
) -> Result<bool, KafkaError> {
    let topic = topic?;
    Ok(Box::pin(client.handle.topics().delete(&topic)).await?)
}

/// Handles CreatePartitions.
pub(super) async fn create_partitions(
    client: &KafkaClient,
    topics: List<'_, CreatePartitionsTopic<'_>>,
    validate_only: bool,
    out: &mut Encoder,
) {
    out.throttle(0).count(topics.len());
    for topic in topics {
        let name = topic.name;
        let added = add_partitions(client, topic, validate_only).await;
        let (code, text) = error::admin_code_and_message(&added, INVALID_PARTITIONS);
        out.string(name).i16(code).nullable_string(text);
        consume_budget().await;
    }
}

async fn add_partitions(
    client: &KafkaClient,
    topic: CreatePartitionsTopic<'_>,
    validate_only: bool,
) -> Result<(), KafkaError> {
    let (stream, layout) = own_stream(client, topic.name).await?;
    let total = u32::try_from(topic.count).unwrap_or_default();
    if topic.assignments.len() > 0 {
        let added = (total as usize).saturating_sub(layout.partitions.len());
        check_assignments(client, topic.assignments, added)?;
        if client.handle.streams().get(&stream).await?.replicas
            != client.handle.streams().broker_count()
        {
            let text = "the new partitions must have the topic's replication factor";
            return Err(KafkaError::new(INVALID_REPLICA_ASSIGNMENT, text));
        }
    }
    Ok(Box::pin(
        client
            .handle
            .streams()
            .add_partitions(&stream, total, change_mode(validate_only)),
    )
    .await?)
}

/// Handles DeleteRecords. Its response has no field for the reason of an error.
pub(super) async fn delete_records(
    client: &KafkaClient,
    topics: TopicList<'_, DeleteRecordsPartition>,
    out: &mut Encoder,
) {
    out.throttle(0).count(topics.len());
    for (name, partitions) in topics {
        out.string(name).count(partitions.len());
        let own = own_stream(client, name).await;
        for requested in partitions {
            let start = match &own {
                Ok((stream, layout)) => delete_before(client, stream, layout, requested).await,
                Err(error) => Err(error.clone()),
            };
            out.i32(requested.index)
                .i64(start.as_ref().map_or(-1, |offset| offset.0.cast_signed()));
            out.i16(error::code_and_message(&start).0);
            consume_budget().await;
        }
    }
}

/// Deletes the records of a partition before the requested offset. Returns the new log start offset.
async fn delete_before(
    client: &KafkaClient,
    stream: &str,
    layout: &TopicLayout,
    requested: DeleteRecordsPartition,
) -> Result<Offset, KafkaError> {
    let id = topics::partition_at(layout, requested.index)?;
    let before = match requested.offset {
        HIGH_WATERMARK => None,
        offset @ 0.. => Some(Offset(offset.cast_unsigned())),
        _ => {
            return Err(KafkaError::new(
                OFFSET_OUT_OF_RANGE,
                "the topic has no such offset",
            ));
        }
    };
    Box::pin(
        client
            .handle
            .streams()
            .delete_records(stream, Some(id), before),
    )
    .await?;
    let deleted = || KafkaError::new(UNKNOWN_TOPIC_OR_PARTITION, "the topic was deleted");
    Ok(client
        .handle
        .partitions()
        .get(id)
        .ok_or_else(deleted)?
        .start)
}

/// Handles AlterConfigs and IncrementalAlterConfigs.
pub(super) async fn alter_configs(
    client: &KafkaClient,
    request: AlterConfigsRequest<'_>,
    out: &mut Encoder,
) {
    let AlterConfigsRequest {
        resources,
        is_incremental,
        validate_only,
    } = request;
    out.throttle(0).count(resources.len());

    for resource in resources {
        let kind = resource.kind;
        let name = resource.name;
        let altered = alter_resource(client, resource, is_incremental, validate_only).await;
        let (code, text) = error::admin_code_and_message(&altered, INVALID_CONFIG);
        out.i16(code).nullable_string(text).i8(kind).string(name);
        consume_budget().await;
    }
}

async fn alter_resource(
    client: &KafkaClient,
    resource: AlterConfigsResource<'_>,
    is_incremental: bool,
    validate_only: bool,
) -> Result<(), KafkaError> {
    let AlterConfigsResource {
        kind,
        name,
        changes,
    } = resource;
    if kind != RESOURCE_TOPIC {
        let text = "only the settings of topics can be changed: restart a broker with other flags";
        return Err(KafkaError::new(INVALID_REQUEST, text));
    }

    let (stream, _) = own_stream(client, name).await?;
    let update = move |settings: &mut StreamSettings| {
        if !is_incremental {
            // The replication factor is none of the settings that this request replaces.
            *settings = StreamSettings {
                replicas: settings.replicas,
                ..StreamSettings::default()
            };
        }
        configs::apply(client, settings, changes)
    };
    Box::pin(
        client
            .handle
            .streams()
            .alter(&stream, update, change_mode(validate_only)),
    )
    .await
}

/// Translates the field `validate_only` of a request.
const fn change_mode(validate_only: bool) -> ChangeMode {
    if validate_only {
        ChangeMode::ValidateOnly
    } else {
        ChangeMode::Apply
    }
}
