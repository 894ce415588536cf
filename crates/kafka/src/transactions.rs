//! The requests of transactional producers: InitProducerId, AddPartitionsToTxn, AddOffsetsToTxn, TxnOffsetCommit and
//! EndTxn. The store holds their state. The coordinator of groups coordinates transactions too.
//!
//! EndTxn and TxnOffsetCommit do not say which of a producer's transactions they mean. A client that gets no response
//! repeats the request on a new connection, and goes on. If the first request arrived after that, it would commit a
//! part of the next transaction, or set its offsets back (KAFKA-17754). `ConnectionOrder` prevents that.

use std::io;

use aklight_common::PartitionId;
use aklight_store::{
    ProducerEpoch, TRANSACTION_TIMEOUT_MS_MAX, TransactionError, TransactionHandle,
};

use super::codec::api::ApiKey;
use super::codec::request::{
    MemberIdentity, OffsetCommitPartition, TopicList, TransactionIdentity,
};
use super::codec::wire::Encoder;
use super::connection_order::{ConnectionPosition, OrderedRequest};
use super::error::{
    CONCURRENT_TRANSACTIONS, COORDINATOR_NOT_AVAILABLE, ErrorCode, INVALID_PRODUCER_EPOCH,
    INVALID_TRANSACTION_TIMEOUT, KafkaError, NONE, NOT_COORDINATOR, NOT_LEADER_OR_FOLLOWER,
    OPERATION_NOT_ATTEMPTED, PRODUCER_FENCED, UNKNOWN_TOPIC_OR_PARTITION,
};
use super::groups::OFFSETS;
use super::server::KafkaClient;
use super::topic_names::to_pattern;
use super::{offsets, topics};

/// After this many new entries of `ConnectionOrder`, those of unknown and fenced producers are removed.
const ORDERED_REQUESTS_MAX: usize = 16 << 10;

impl KafkaClient {
    /// Whether the producer may have repeated a request of this type on a newer connection: to this broker, or to
    /// another one that has been the coordinator since this connection was accepted.
    fn is_superseded(&self, producer: ProducerEpoch, key: ApiKey) -> bool {
        let ConnectionPosition { epoch, serial } = self.position;
        let mut connections = self.server.connection_order.newest.lock();
        if connections.serials.len() >= connections.live + ORDERED_REQUESTS_MAX {
            let accounts = self.handle.transactions().transactional_accounts();
            connections
                .serials
                .retain(|request, _| accounts.get(&request.producer) == Some(&request.account));
            connections.live = connections.serials.len();
        }

        let account = self
            .handle
            .principal()
            .account_name()
            .unwrap_or_default()
            .to_owned();
        let newest = connections
            .serials
            .entry(OrderedRequest {
                account,
                producer,
                api_key: key as i16,
            })
            .or_insert(serial);
        *newest = serial.max(*newest);
        *newest > serial || epoch != *self.request_epoch.lock()
    }

    /// Calls `request` with the handle of a transactional id, which stops as soon as this broker is not the
    /// coordinator, or `is_superseded` returns true.
    async fn coordinate<T>(
        &self,
        id: &str,
        is_superseded: impl Fn() -> bool + Sync,
        request: impl AsyncFnOnce(TransactionHandle<'_>) -> Result<T, TransactionError>,
    ) -> Result<T, ErrorCode> {
        let guard = || self.check_coordinator().is_ok() && !is_superseded();
        let result = match self.handle.transaction(id, &guard) {
            // A former coordinator can still write, through its successor, which would not know of this connection.
            Ok(transaction) => match request(transaction).await {
                Ok(_) if self.check_coordinator().is_err() => Err(TransactionError::NotCoordinator),
                result => result,
            },
            Err(error) => Err(error.into()),
        };
        result.map_err(|error| {
            // The responses have no field for the reason.
            tracing::debug!(%error, id, "a request of a transactional producer is refused");
            KafkaError::from(error).code
        })
    }

    /// Ends the connection if a request was refused only because it may be superseded. A client that still uses the
    /// connection then repeats the request on a new one.
    fn close_if_superseded(
        &self,
        result: Result<(), ErrorCode>,
    ) -> io::Result<Result<(), ErrorCode>> {
        if result == Err(NOT_COORDINATOR) && self.check_coordinator().is_ok() {
            let text = "a producer must repeat its request on a new connection";
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, text));
        }
        Ok(result)
    }
}

/// Returns the code of a result. From the version `fenced_since` on, a fenced producer has a code of its own (KIP-588).
fn code<T>(result: Result<T, ErrorCode>, fenced_since: i16, out: &Encoder) -> ErrorCode {
    match result {
        Ok(_) => NONE,
        Err(INVALID_PRODUCER_EPOCH) if out.version >= fenced_since => PRODUCER_FENCED,
        Err(code) => code,
    }
}

/// Handles InitProducerId. A producer without a transactional id gets a random id, which no broker has to remember.
pub(super) async fn init_producer_id(
    client: &KafkaClient,
    transactional_id: Option<&str>,
    timeout_ms: i32,
    current: Option<ProducerEpoch>,
    out: &mut Encoder,
) {
    let timeout_ms = u32::try_from(timeout_ms)
        .ok()
        .filter(|timeout_ms| (1..=TRANSACTION_TIMEOUT_MS_MAX).contains(timeout_ms));
    let result = match (transactional_id, timeout_ms) {
        (None, _) => Ok(ProducerEpoch {
            id: rand::random::<i64>() & i64::MAX,
            epoch: 0,
        }),
        (Some(_), None) => Err(INVALID_TRANSACTION_TIMEOUT),
        (Some(id), Some(timeout_ms)) => {
            client
                .coordinate(
                    id,
                    || false,
                    async |transaction| transaction.init_producer(current, timeout_ms).await,
                )
                .await
        }
    };
    let code = code(result, 4, out);
    let ProducerEpoch { id, epoch } = result.unwrap_or(ProducerEpoch { id: -1, epoch: -1 });
    out.throttle(0).i16(code).i64(id).i16(epoch).tagged_fields();
}

/// Handles AddPartitionsToTxn. It adds all partitions, or none.
pub(super) async fn add_partitions(
    client: &KafkaClient,
    TransactionIdentity { id, producer }: TransactionIdentity<'_>,
    topics: TopicList<'_, i32>,
    out: &mut Encoder,
) {
    let look_up = || -> Vec<_> {
        topics
            .clone()
            .flat_map(|(name, indexes)| writable_partitions(client, name, indexes))
            .collect()
    };
    let mut resolved = look_up();
    if resolved.contains(&Err(UNKNOWN_TOPIC_OR_PARTITION)) && topics::refresh(client).await.is_ok()
    {
        resolved = look_up();
    }

    let added = match resolved.iter().copied().collect::<Result<Vec<_>, _>>() {
        Ok(ids) => {
            client
                .coordinate(
                    id,
                    || false,
                    async |transaction| transaction.add_partitions(producer, &ids).await,
                )
                .await
        }
        Err(_) => Err(OPERATION_NOT_ATTEMPTED),
    };

    let mut resolved = resolved.into_iter();
    out.throttle(0).count(topics.len());
    for (name, indexes) in topics {
        out.string(name).count(indexes.len());
        for (index, resolved) in indexes.zip(&mut resolved) {
            let code = code(resolved.and(added), 2, out);
            out.i32(index).i16(code).tagged_fields();
        }
        out.tagged_fields();
    }
    out.tagged_fields();
}

/// Looks up partitions of a topic that a transaction is to write.
fn writable_partitions(
    client: &KafkaClient,
    name: &str,
    indexes: impl Iterator<Item = i32>,
) -> impl Iterator<Item = Result<PartitionId, ErrorCode>> {
    let layout = to_pattern(name).and_then(|topic| {
        client.handle.authorize_write(topic.as_str())?;
        let layout = topics::layout(client, &topic)?;
        // The first partition of a pattern belongs to the stream `default`, which is refused.
        client
            .handle
            .transactions()
            .authorize_write(topics::partition_at(&layout, 0)?)?;
        Ok(layout)
    });
    let layout = layout.map_err(|error| {
        if error.code == NOT_LEADER_OR_FOLLOWER {
            COORDINATOR_NOT_AVAILABLE
        } else {
            error.code
        }
    });
    indexes.map(move |index| {
        topics::partition_at(layout.as_ref().map_err(|code| *code)?, index)
            .map_err(|error| error.code)
    })
}

/// Handles AddOffsetsToTxn.
pub(super) async fn add_group(
    client: &KafkaClient,
    TransactionIdentity { id, producer }: TransactionIdentity<'_>,
    group: &str,
    out: &mut Encoder,
) {
    let added = match client.state_handle(OFFSETS, group) {
        Ok(_) => {
            client
                .coordinate(
                    id,
                    || false,
                    async |transaction| transaction.add_group(producer, group).await,
                )
                .await
        }
        Err(code) => Err(code),
    };
    let code = code(added, 2, out);
    out.throttle(0).i16(code).tagged_fields();
}

/// Handles TxnOffsetCommit.
///
/// # Errors
/// When the connection must be closed.
pub(super) async fn commit_offsets(
    client: &KafkaClient,
    TransactionIdentity { id, producer }: TransactionIdentity<'_>,
    member: MemberIdentity<'_>,
    topics: TopicList<'_, OffsetCommitPartition<'_>>,
    out: &mut Encoder,
) -> io::Result<()> {
    let (new, codes) = offsets::resolve_commit(client, topics.clone()).await;
    let check_member = || {
        client.with_group(member.group, |group, _| {
            group.check_transactional_commit(member)
        })
    };
    let is_superseded = || client.is_superseded(producer, ApiKey::TxnOffsetCommit);
    let added = async {
        client.state_handle(OFFSETS, member.group)?;
        check_member()?;
        client
            .coordinate(id, is_superseded, async |transaction| {
                transaction.add_offsets(producer, member.group, &new).await
            })
            .await?;
        // If the partitions have got a new owner in the meantime, it may have fetched their offsets without seeing
        // these.
        check_member()
    };

    let failure = client.close_if_superseded(added.await)?.err();
    // Not every client repeats this request after the first code.
    let failure = failure.map(|code| {
        if code == CONCURRENT_TRANSACTIONS {
            COORDINATOR_NOT_AVAILABLE
        } else {
            code
        }
    });
    offsets::put_commit_codes(topics, codes, failure, out.throttle(0));
    Ok(())
}

/// Handles EndTxn.
///
/// # Errors
/// When the connection must be closed.
pub(super) async fn end(
    client: &KafkaClient,
    TransactionIdentity { id, producer }: TransactionIdentity<'_>,
    commits: bool,
    out: &mut Encoder,
) -> io::Result<()> {
    let is_superseded = || client.is_superseded(producer, ApiKey::EndTxn);
    let ending = client.coordinate(id, is_superseded, async |transaction| {
        let offsets_guard = match transaction.offsets_key() {
            Some(key) if commits => Some(client.server.shared.lock_state(&key).await),
            _ => None,
        };
        transaction.end(producer, commits, offsets_guard).await
    });
    let code = code(client.close_if_superseded(ending.await)?, 2, out);
    out.throttle(0).i16(code).tagged_fields();
    Ok(())
}
