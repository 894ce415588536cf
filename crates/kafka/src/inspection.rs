//! Handles the requests with which admin tools examine transactions, the size of topics, reassignments and ACLs.
//!
//! A client sees only the transactional ids of its own account, and only the topics that it may read or write.

use std::collections::{BTreeMap, BTreeSet};

use aklight_common::{PartitionId, Pattern};
use aklight_store::TransactionDescription;
use tokio::task::consume_budget;

use super::codec::request::{TopicList, TransactionFilter};
use super::codec::wire::{Encoder, List};
use super::error::{
    COORDINATOR_NOT_AVAILABLE, ErrorCode, KafkaError, NONE, NOT_LEADER_OR_FOLLOWER,
    SECURITY_DISABLED, TRANSACTIONAL_ID_NOT_FOUND,
};
use super::server::KafkaClient;
use super::server::node_id;
use super::topic_names::to_kafka_name;
use super::topics;

/// The states of a transaction in Kafka. No transaction has the last two here.
const TRANSACTION_STATES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "Dead",
    "PrepareEpochFence",
];

/// The name of a broker's only directory. The path is not revealed.
const LOG_DIR: &str = "aklight";

/// Stands for a number that a response does not have.
const UNKNOWN: i32 = -1;

/// The index and the id of some partitions of each topic, by its name in Kafka's spelling.
type PartitionsByTopic = BTreeMap<String, BTreeMap<i32, PartitionId>>;

/// Handles ListTransactions. A client asks all brokers, and only the coordinator lists any.
pub(super) async fn list_transactions(
    client: &KafkaClient,
    filter: TransactionFilter<'_>,
    out: &mut Encoder,
) {
    let listed = match client.lists_for_coordinator() {
        Ok(true) => own_transactions(client).await,
        Ok(false) => Ok(Vec::new()),
        Err(code) => Err(code),
    };
    let states: BTreeSet<_> = filter.states.collect();
    let unknown_states: Vec<_> = states
        .iter()
        .filter(|state| !TRANSACTION_STATES.contains(state))
        .collect();
    out.throttle(0)
        .i16(listed.as_ref().err().copied().unwrap_or(NONE))
        .count(unknown_states.len());
    for state in unknown_states {
        out.string(state);
    }

    let producer_ids: BTreeSet<_> = filter.producer_ids.collect();
    let now_ms = client.handle.now_ms();
    let mut listed = listed.unwrap_or_default();
    listed.retain(|transaction| {
        let age_ms = transaction
            .started_ms
            .map(|started_ms| now_ms.saturating_sub(started_ms));
        (states.is_empty() || states.contains(transaction.state))
            && (producer_ids.is_empty() || producer_ids.contains(&transaction.producer.id))
            && (filter.age_ms_min.is_none() || age_ms > filter.age_ms_min)
    });
    out.count(listed.len());
    for transaction in listed {
        out.string(&transaction.id)
            .i64(transaction.producer.id)
            .string(transaction.state)
            .tagged_fields();
    }
    out.tagged_fields();
}

/// Returns the transactional ids of the client's account, with all changes that were made before.
async fn own_transactions(client: &KafkaClient) -> Result<Vec<TransactionDescription>, ErrorCode> {
    client
        .handle
        .transactions()
        .describe_own()
        .await
        .map_err(|_| COORDINATOR_NOT_AVAILABLE)
}

/// Handles DescribeTransactions.
pub(super) async fn describe_transactions(
    client: &KafkaClient,
    ids: List<'_, &str>,
    out: &mut Encoder,
) {
    let own = match client.check_coordinator() {
        Ok(_) => own_transactions(client).await,
        Err(code) => Err(code),
    };
    out.throttle(0).count(ids.len());
    for id in ids {
        let found = own.as_ref().map_err(|code| *code).and_then(|own| {
            let index = own.binary_search_by_key(&id, |transaction| &transaction.id);
            index
                .map(|index| &own[index])
                .map_err(|_| TRANSACTIONAL_ID_NOT_FOUND)
        });
        out.i16(found.err().unwrap_or(NONE)).string(id);
        match found {
            Ok(transaction) if !out.is_full() => put_transaction(client, transaction, out),
            _ => {
                out.string("").i32(0).i64(0).i64(0).i16(0).count(0);
            }
        }
        out.tagged_fields();
        consume_budget().await;
    }
    out.tagged_fields();
}

fn put_transaction(client: &KafkaClient, transaction: &TransactionDescription, out: &mut Encoder) {
    out.string(transaction.state)
        .i32(transaction.timeout_ms.cast_signed())
        .i64(
            transaction
                .started_ms
                .map_or(UNKNOWN.into(), u64::cast_signed),
        )
        .i64(transaction.producer.id)
        .i16(transaction.producer.epoch)
        .count(transaction.topics.len());
    for topic in &transaction.topics {
        let ids =
            Pattern::new(topic).map(|pattern| client.handle.topics().layout(&pattern).partitions);
        let numbered = (0..).zip(ids.unwrap_or_default());
        let indexes: Vec<i32> = numbered
            .filter(|(_, id)| transaction.branches.contains_key(&id.0))
            .map(|(index, _)| index)
            .collect();
        out.string(&to_kafka_name(topic));
        put_numbers(&indexes, out);
        out.tagged_fields();
    }
}

fn put_numbers(numbers: &[i32], out: &mut Encoder) {
    out.count(numbers.len());
    for number in numbers {
        out.i32(*number);
    }
}

/// Handles DescribeProducers. It lists the producers that have a transaction in a partition, which is what Flink and
/// the search for hanging transactions need. Their last sequence number is not reported.
pub(super) async fn describe_producers(
    client: &KafkaClient,
    requested: TopicList<'_, i32>,
    out: &mut Encoder,
) {
    let own = own_transactions(client)
        .await
        .map_err(|_| NOT_LEADER_OR_FOLLOWER);
    let mut by_partition = BTreeMap::<_, Vec<_>>::new();
    for transaction in own.iter().flatten() {
        for (id, branch) in &transaction.branches {
            by_partition
                .entry(PartitionId(*id))
                .or_default()
                .push((transaction, *branch));
        }
    }

    out.throttle(0).count(requested.len());
    for (name, indexes) in requested {
        let layout = topics::authorize_use(client, name)
            .and_then(|pattern| topics::layout(client, &pattern));
        out.string(name).count(indexes.len());
        for index in indexes {
            let layout = layout.as_ref().map_err(KafkaError::clone);
            let id = layout
                .and_then(|layout| topics::partition_at(layout, index))
                .map_err(|error| error.code);
            let id = id.and_then(|id| match &own {
                Ok(_) if !client.handle.partitions().is_remote(id) => Ok(id),
                _ => Err(NOT_LEADER_OR_FOLLOWER),
            });
            out.i32(index)
                .i16(id.err().unwrap_or(NONE))
                .nullable_string(None);

            match id.map(|id| (id, by_partition.get(&id))) {
                Ok((id, Some(producers))) if !out.is_full() => {
                    out.count(producers.len());
                    for &(transaction, branch) in producers {
                        let first_offset = client
                            .handle
                            .partitions()
                            .first_offset_of_branch(id, branch);
                        out.i64(transaction.producer.id)
                            .i32(transaction.producer.epoch.into())
                            .i32(UNKNOWN);
                        out.i64(transaction.updated_ms.cast_signed()).i32(UNKNOWN);
                        out.i64(
                            first_offset.map_or(UNKNOWN.into(), |offset| offset.0.cast_signed()),
                        )
                        .tagged_fields();
                    }
                }
                _ => {
                    out.count(0);
                }
            }
            out.tagged_fields();
            consume_budget().await;
        }
        out.tagged_fields();
    }
    out.tagged_fields();
}

/// Returns the requested partitions that satisfy `is_listed`, or all such without a list. Topics that share their
/// partitions with others are left out, because nothing of such a partition is theirs alone.
async fn own_partitions(
    client: &KafkaClient,
    requested: Option<TopicList<'_, i32>>,
    is_listed: impl Fn(PartitionId) -> bool,
) -> PartitionsByTopic {
    let mut requested_indexes = BTreeMap::<_, BTreeSet<_>>::new();
    for (name, indexes) in requested.clone().into_iter().flatten() {
        requested_indexes.entry(name).or_default().extend(indexes);
    }

    let mut by_topic = PartitionsByTopic::new();
    for pattern in client.handle.streams().single_topics() {
        let name = to_kafka_name(pattern.as_str());
        let is_requested = |index: &i32| {
            requested.is_none()
                || requested_indexes
                    .get(name.as_str())
                    .is_some_and(|indexes| indexes.contains(index))
        };
        let numbered = (0..).zip(client.handle.topics().layout(&pattern).partitions);
        let partitions: BTreeMap<_, _> = numbered
            .filter(|(index, id)| is_requested(index) && is_listed(*id))
            .collect();
        if !partitions.is_empty() {
            by_topic.insert(name, partitions);
        }
        consume_budget().await;
    }
    by_topic
}

/// Handles DescribeLogDirs, for the replicas of this broker.
pub(super) async fn describe_log_dirs(
    client: &KafkaClient,
    requested: Option<TopicList<'_, i32>>,
    out: &mut Encoder,
) {
    let local = |id| {
        client
            .handle
            .partitions()
            .get(id)
            .filter(|partition| partition.is_local)
    };
    let by_topic = own_partitions(client, requested, |id| local(id).is_some()).await;

    out.throttle(0)
        .count(1)
        .i16(NONE)
        .string(LOG_DIR)
        .count(by_topic.len());
    for (name, partitions) in by_topic {
        out.string(&name).count(partitions.len());
        for (index, id) in partitions {
            let bytes = local(id).map_or(0, |partition| partition.bytes);
            // A replica has at least the records that it knows to be committed, so it reports no lag.
            out.i32(index).i64(bytes.cast_signed()).i64(0).i8(0);
        }
    }
}

/// Handles ListPartitionReassignments.
pub(super) async fn list_reassignments(
    client: &KafkaClient,
    requested: Option<TopicList<'_, i32>>,
    out: &mut Encoder,
) {
    let reassignment = |id| client.handle.partitions().reassignment_of(id);
    let by_topic = own_partitions(client, requested, |id| reassignment(id).is_some()).await;

    out.throttle(0)
        .i16(NONE)
        .nullable_string(None)
        .count(by_topic.len());
    for (name, partitions) in by_topic {
        out.string(&name).count(partitions.len());
        for (index, id) in partitions {
            let reassignment = reassignment(id).unwrap_or_default();
            out.i32(index);
            for brokers in [
                reassignment.replicas,
                reassignment.adding,
                reassignment.removing,
            ] {
                put_numbers(&Vec::from_iter(brokers.into_iter().map(node_id)), out);
            }
            out.tagged_fields();
        }
        out.tagged_fields();
    }
    out.tagged_fields();
}

/// Handles DescribeAcls as a Kafka broker without an authorizer does. Consoles then hide their page of ACLs.
pub(super) fn describe_acls(out: &mut Encoder) {
    let text = "AKLight has no Kafka ACLs: `aklight keys` shows the permissions of its keys";
    out.throttle(0).i16(SECURITY_DISABLED).string(text).count(0);
}
