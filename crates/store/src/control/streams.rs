//! Changes the table of streams, writes the fences that new partitions wait for, and creates the built-in streams.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::AUDIT_TOPIC;
use aklight_cluster::metadata::MetadataCommand;
use aklight_cluster::{request_status, request_streams_version};
use aklight_common::{BrokerId, Offset, Pattern, boxed};
use aklight_partition::StoreError;
use aklight_partition::partition::Partition;
use aklight_partition::read::barrier::{self, READ_TIMEOUT, ReadScope};
use aklight_partition::streams::{
    AUDIT_STREAM, CONTAINER_TOPICS, CONTAINERS_STREAM, HISTORY_STREAM, HISTORY_TOPICS, LOGS_STREAM,
    REPLICAS_DEFAULT, SERIES_STREAM_ID, SERIES_TOPICS, STATE_STREAM, STATE_TOPICS, Stream,
    StreamChange, StreamTable,
};
use aklight_protocol::api::StreamSettings;
use aklight_protocol::monitoring::log::ALL_LOGS;
use aklight_raft::{GroupId, Role};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::quorum::RPC_TIMEOUT;
use crate::store::Store;

/// The backoff of the steps that wait for a leader or for other brokers.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The backoff while the table of streams refuses a built-in stream.
const REFUSED_INTERVAL: Duration = Duration::from_secs(1);

/// The longest time that a fence waits for the other brokers, and then for the records that they routed before.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
const DRAIN_INTERVAL: Duration = Duration::from_millis(5);

/// The interval between checks whether a partition has lost the records before one of its fences.
const FENCE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a request waits until its change has taken effect. Kafka's clients wait for 30 seconds.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(25);

/// Makes a change, and waits until this broker's table shows it.
///
/// # Errors
/// The reason why the table refuses the change, or `Unavailable` if the metadata cannot be written.
#[boxed]
pub async fn change_streams(store: &Store, change: StreamChange) -> Result<(), StoreError> {
    store.partitions.streams().apply(&change)?;
    store
        .metadata
        .write(&MetadataCommand::Stream(change.clone()))
        .await?;
    store.metadata.request_checkpoint();

    let streams = store.partitions.streams();
    if streams.has_applied(&change) {
        return Ok(());
    }

    streams.apply(&change)?;
    Err(StoreError::Refused(
        "another request has changed the stream at the same time: try again".to_owned(),
    ))
}

/// Waits until the partitions of a stream accept records at this broker.
///
/// # Errors
/// `Unknown` if that takes too long. The stream exists regardless.
#[boxed]
pub async fn wait_until_writable(store: &Store, stream: u64) -> Result<(), StoreError> {
    let streams = store.partitions.streams();
    let ids: Vec<_> = match streams.by_id(stream) {
        Some(stream) => stream.partitions().collect(),
        None => Vec::new(),
    };
    let writable = async {
        for id in &ids {
            store.partitions.wait_until_writable(*id).await;
        }
        barrier::catch_up(
            &store.partitions,
            ReadScope::Partitions(&ids),
            CHANGE_TIMEOUT,
        )
        .await
    };

    match timeout(CHANGE_TIMEOUT, writable).await {
        Ok(Ok(())) => Ok(()),
        _ => Err(StoreError::Unknown(
            "the stream is defined, but its partitions do not accept records yet (see `aklight cluster`)".to_owned(),
        )),
    }
}

/// Waits until this broker and a majority have closed the partitions of a deleted stream. Until then, brokers that have
/// not learned of the deletion could acknowledge records in them. `before` is the table before the deletion.
///
/// # Errors
/// `Unknown` if that takes too long. The stream is deleted regardless.
pub async fn wait_until_closed(
    store: &Store,
    before: &StreamTable,
    stream: &Stream,
) -> Result<(), StoreError> {
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    let version = store.partitions.streams().version();
    while Instant::now() < deadline {
        if store.partitions.select(stream.partitions()).is_empty()
            && store.partitions.replicas(stream.partitions()).is_empty()
        {
            let all = store.metadata.group().voters();
            let voters_of = |id| {
                before.assignment(id).map_or(all.clone(), |assignment| {
                    assignment.holders.keys().copied().map(BrokerId).collect()
                })
            };
            let voters: BTreeSet<_> = stream.partitions().flat_map(voters_of).collect();
            let requests = voters
                .iter()
                .map(|voter| has_closed(store, *voter, stream, version));
            let closed = join_all(requests).await;
            let open: BTreeSet<_> = voters
                .iter()
                .zip(closed)
                .filter(|(_, is_closed)| !*is_closed)
                .map(|(voter, _)| *voter)
                .collect();

            // Half of the brokers is no majority, but may be one of the voters during a reassignment. A partition whose
            // brokers are all unreachable cannot be confirmed, and gets no records from the others.
            let is_closed = |voters: Vec<BrokerId>| {
                let mut open = voters.iter().filter(|voter| open.contains(voter));
                let count = open.clone().count();
                2 * count < voters.len()
                    || (2 * count == voters.len() || count == voters.len())
                        && open.all(|voter| !store.failure_detector.is_alive(*voter))
            };
            if stream.partitions().map(voters_of).all(is_closed) {
                return Ok(());
            }
        }
        sleep(RETRY_INTERVAL / 10).await;
    }

    Err(StoreError::Unknown(
        "the stream is deleted, but other brokers still have its partitions".to_owned(),
    ))
}

/// Whether a broker has closed the partitions of a stream that is deleted in this `version` of the table. The caller
/// checks this broker's own partitions.
async fn has_closed(store: &Store, broker: BrokerId, stream: &Stream, version: u64) -> bool {
    if broker == store.broker {
        return true;
    }
    if !store.failure_detector.is_alive(broker) {
        return false;
    }
    let Ok(status) = request_status(&store.peers, broker, "", RPC_TIMEOUT).await else {
        return false;
    };

    let is_own = |number| match GroupId::from_number(number) {
        GroupId::Partition(id) => stream.range_of(id).is_some(),
        GroupId::Metadata => false,
    };
    status.streams_version >= version && !status.groups.iter().any(|group| is_own(group.group))
}

/// Creates the built-in streams unless they exist.
///
/// # Errors
/// When the metadata cannot be written.
pub async fn enable_streams(store: &Store) -> Result<(), StoreError> {
    for (name, topics) in [
        (AUDIT_STREAM, &[AUDIT_TOPIC][..]),
        (STATE_STREAM, &STATE_TOPICS),
        (HISTORY_STREAM, &HISTORY_TOPICS),
    ] {
        enable_stream(store, name, topics).await?;
    }
    scale_container_stream(store).await?;
    // Creating it here gives it the same partition in every new cluster.
    enable_series(store).await?;

    if store.has_logs_stream {
        enable_stream(store, LOGS_STREAM, &[ALL_LOGS]).await?;
    }
    Ok(())
}

/// Creates a built-in stream with one partition, unless it exists.
async fn enable_stream(store: &Store, name: &str, topics: &[&str]) -> Result<(), StoreError> {
    let exists = || store.partitions.streams().get(name).is_some();
    if exists() {
        return Ok(());
    }

    store.metadata.barrier(READ_TIMEOUT).await?;
    let creation = super::creation(store, built_in_stream(random_id(), name, topics), 1);
    match change_streams(store, creation).await {
        // Another broker may have created it.
        Err(_) if exists() => Ok(()),
        result => result,
    }
}

/// Creates the stream `containers` if this broker is configured to, and adds partitions when the cluster has grown.
///
/// # Errors
/// When the metadata cannot be written.
pub async fn scale_container_stream(store: &Store) -> Result<(), StoreError> {
    if !store.has_container_stream || container_stream_change(store).is_none() {
        return Ok(());
    }

    store.metadata.barrier(READ_TIMEOUT).await?;
    let Some(change) = container_stream_change(store) else {
        return Ok(());
    };
    match change_streams(store, change).await {
        // Another broker may have made the change.
        Err(_) if container_stream_change(store).is_none() => Ok(()),
        result => result,
    }
}

/// Returns the change that the stream `containers` needs, if the table accepts it. The claim of a user's stream may be
/// in the way.
fn container_stream_change(store: &Store) -> Option<StreamChange> {
    // While each broker has a replica of every partition, more partitions would only cost more syncs.
    let brokers = store.metadata.state().members().len();
    let total = if brokers > REPLICAS_DEFAULT {
        brokers as u32
    } else {
        1
    };

    let streams = store.partitions.streams();
    let change = match streams.get(CONTAINERS_STREAM) {
        None => {
            let stream = built_in_stream(random_id(), CONTAINERS_STREAM, &CONTAINER_TOPICS);
            super::creation(store, stream, total)
        }
        Some(stream) if stream.partition_count() >= total => return None,
        Some(stream) => {
            let placement =
                super::place_partitions(store, stream, total - stream.partition_count());
            StreamChange::AddPartitions {
                stream: stream.id,
                total,
                members: placement.members,
                replicas: placement.replicas,
            }
        }
    };
    streams.apply(&change).is_ok().then_some(change)
}

fn random_id() -> u64 {
    rand::random::<u64>().max(SERIES_STREAM_ID + 1)
}

fn built_in_stream(id: u64, name: &str, topics: &[&str]) -> Stream {
    Stream {
        id,
        name: name.to_owned(),
        topics: topics
            .iter()
            .filter_map(|text| Pattern::new(text).ok())
            .collect(),
        owner: String::new(),
        mqtt_partition_levels: 0,
        key_routing: Default::default(),
        settings: StreamSettings::default(),
        ranges: Vec::new(),
    }
}

/// Creates the stream `series` unless it exists.
async fn enable_series(store: &Store) -> Result<(), StoreError> {
    let exists = || store.partitions.streams().by_id(SERIES_STREAM_ID).is_some();
    if exists() {
        return Ok(());
    }

    store.metadata.barrier(READ_TIMEOUT).await?;
    let streams = store.partitions.streams();
    // If the claim of a user's stream is in the way, the series stay in the streams that they are in.
    let creations = [&SERIES_TOPICS[..], &SERIES_TOPICS[1..]].map(|topics| {
        let stream = built_in_stream(SERIES_STREAM_ID, &streams.name_for_topic("series"), topics);
        super::creation(store, stream, 1)
    });
    let accepted = creations
        .into_iter()
        .find(|creation| streams.apply(creation).is_ok());
    let Some(creation) = accepted else {
        return Ok(());
    };
    if exists() {
        return Ok(());
    }

    // Another broker may have created it.
    match change_streams(store, creation).await {
        Err(_) if exists() => Ok(()),
        result => result,
    }
}

/// Like [`enable_streams`], but also waits until the streams that it has created accept records.
///
/// # Errors
/// Those of [`enable_streams`] and [`wait_until_writable`].
pub async fn enable_streams_now(store: &Store) -> Result<(), StoreError> {
    let before = store.partitions.streams();
    enable_streams(store).await?;
    for stream in store
        .partitions
        .streams()
        .iter()
        .filter(|stream| before.by_id(stream.id).is_none())
    {
        wait_until_writable(store, stream.id).await?;
    }
    Ok(())
}

/// Creates the built-in streams as soon as the metadata has a leader.
pub async fn create_built_in_streams(store: Arc<Store>) {
    let has_all = || {
        let streams = store.partitions.streams();
        let has_logs = !store.has_logs_stream || streams.get(LOGS_STREAM).is_some();
        has_logs && streams.by_id(SERIES_STREAM_ID).is_some()
    };
    while !has_all() {
        let is_leader = matches!(store.metadata.group().role(), Role::Leader(_));
        // A success without the stream means that the table of streams is full.
        let is_refused = is_leader
            && matches!(
                enable_streams(&store).await,
                Ok(()) | Err(StoreError::Refused(_))
            );
        let backoff = if is_refused {
            REFUSED_INTERVAL
        } else {
            RETRY_INTERVAL
        };
        sleep(backoff).await;
    }
}

/// Writes the fences of the partitions that this broker leads, and reports their offsets to the metadata.
pub async fn write_fences(store: Arc<Store>) {
    let mut changes = store.partitions.watch_streams();
    let mut fences = BTreeMap::new();
    let mut version = 0;
    loop {
        let streams = changes.borrow_and_update().clone();
        if streams.version() > version {
            fences = streams.last_fences();
            version = streams.version();
        }

        let mut due = store.partitions.replicas(fences.keys().copied());
        due.retain(|partition| {
            matches!(partition.group().role(), Role::Leader(_))
                && fences[&partition.id].is_none_or(|fence| fence > partition.high_watermark())
        });
        if due.iter().any(|partition| partition.high_watermark().0 > 0) {
            let _ = timeout(DRAIN_TIMEOUT, wait_for_brokers(&store, version)).await;
        }

        let writes = due
            .into_iter()
            .map(|partition| write_fence(&store, partition, version));
        for result in join_all(writes).await {
            if let Err(error) = result {
                tracing::debug!(%error, "a fence is not written yet");
            }
        }

        let is_complete = fences.values().all(Option::is_some);
        let interval = if is_complete {
            FENCE_CHECK_INTERVAL
        } else {
            RETRY_INTERVAL
        };
        let _ = timeout(interval, changes.changed()).await;
    }
}

/// Waits until the live brokers route records by this version of the table of streams.
async fn wait_for_brokers(store: &Store, version: u64) {
    for peer in store
        .peers
        .others()
        .into_iter()
        .filter(|peer| store.failure_detector.is_alive(peer.id))
    {
        while request_streams_version(&store.peers, peer.id, DRAIN_TIMEOUT)
            .await
            .is_ok_and(|peer_version| peer_version < version)
        {
            sleep(DRAIN_INTERVAL).await;
        }
    }
}

async fn write_fence(
    store: &Store,
    partition: Arc<Partition>,
    version: u64,
) -> Result<(), StoreError> {
    // Records that are on their way would be refused after the fence, and their client's later records could overtake
    // them. The wait only makes that rare: nothing is lost or duplicated without it.
    let deadline = Instant::now() + DRAIN_TIMEOUT;
    let mut end = Offset(0);
    loop {
        let previous = end;
        end = partition.high_watermark();
        if end == previous || Instant::now() >= deadline {
            break;
        }
        sleep(DRAIN_INTERVAL).await;
    }

    let offset = partition.write_fence(version).await?.0;
    let fence = StreamChange::Fence {
        partition: partition.id.0,
        version,
        offset,
    };
    Ok(store
        .metadata
        .write(&MetadataCommand::Stream(fence))
        .await?)
}
