//! Runs a read on a replica of a partition, wherever that is.
//!
//! ```text
//! request  = checksum postcard(name, [(partition, minimum end)], query)
//! response = checksum postcard(result)*        one for each partition, or only for the first ones
//! ```
//!
//! A replica that has not reached the minimum end catches up with its leader first. So a client never sees an older
//! state than in its previous read, whichever replicas respond. Permissions are checked by the broker that sends the
//! query.
//!
//! The encoding does not name fields. So the types of a query never change; a new form gets a new name.
//!
//! Invariant: the result of a partition is complete, or it is an error.

use std::any::Any;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::{BrokerId, Offset, boxed};
use aklight_raft::peer_message::{seal, verify_checksum, with_checksum};
use aklight_raft::{GroupId, PeerError, RpcKind};
use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::{Partition, PartitionProxy, PartitionState};
use crate::error::{LogGap, StoreError};

/// The minimum end in a linearizable query. No replica has reached it, so each must confirm that it is up to date.
const LINEARIZABLE_END: u64 = u64::MAX;

/// How long a query looks for a replica that responds. It allows for an election.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);

/// The backoff after all replicas of a partition have failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// How long a broker waits for a response, unless the query has its own limit.
const RPC_TIMEOUT: Duration = Duration::from_secs(5);

/// A response gets no further partition when it has this size in bytes. A query with a larger result returns it in
/// pages.
pub const PAGE_BYTES: usize = 16 << 20;

/// A read that any complete replica can serve.
pub trait PartitionQuery: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// Identifies the query between brokers.
    const NAME: &'static str;

    /// Whether the replica first applies everything that is committed.
    const IS_LINEARIZABLE: bool = false;

    /// The result of the query for one partition.
    type Output: Serialize + DeserializeOwned + Send;

    /// Returns how long the query may take at another broker.
    fn timeout(&self) -> Duration {
        RPC_TIMEOUT
    }

    /// Runs the query on a local replica.
    fn run(
        &self,
        replica: &Arc<Partition>,
    ) -> impl Future<Output = Result<Self::Output, StoreError>> + Send;
}

/// The output of an [`ErasedQuery`]: the `Output` of its [`PartitionQuery`].
type ErasedOutput = Box<dyn Any + Send>;

/// A [`PartitionQuery`] as a trait object, so that the code that sends, repeats and serves queries is compiled once.
pub trait ErasedQuery: Send + Sync {
    /// See [`PartitionQuery::timeout`].
    fn rpc_timeout(&self) -> Duration;

    /// See [`PartitionQuery::run`].
    fn run_erased<'a>(
        &'a self,
        replica: &'a Arc<Partition>,
    ) -> BoxFuture<'a, Result<ErasedOutput, StoreError>>;

    /// Encodes the request that runs the query on these partitions.
    fn encode_request(&self, proxies: &[&PartitionProxy]) -> io::Result<Vec<u8>>;

    /// Encodes the response for one partition.
    fn encode_response(&self, response: QueryResponse<ErasedOutput>) -> io::Result<Vec<u8>>;

    /// Decodes the response for one partition, and removes it from the start of `bytes`.
    fn decode_response(&self, bytes: &mut &[u8]) -> io::Result<QueryResponse<ErasedOutput>>;
}

impl<Q: PartitionQuery> ErasedQuery for Q {
    fn rpc_timeout(&self) -> Duration {
        self.timeout()
    }

    fn run_erased<'a>(
        &'a self,
        replica: &'a Arc<Partition>,
    ) -> BoxFuture<'a, Result<ErasedOutput, StoreError>> {
        Box::pin(async { Ok(Box::new(self.run(replica).await?) as ErasedOutput) })
    }

    fn encode_request(&self, proxies: &[&PartitionProxy]) -> io::Result<Vec<u8>> {
        postcard::to_vec(&(Q::NAME, minimum_ends(proxies, Q::IS_LINEARIZABLE), self))
            .map_err(io::Error::other)
    }

    fn encode_response(&self, response: QueryResponse<ErasedOutput>) -> io::Result<Vec<u8>> {
        postcard::to_vec(&response.map(|(state, output)| (state, downcast::<Q>(output))))
            .map_err(io::Error::other)
    }

    fn decode_response(&self, bytes: &mut &[u8]) -> io::Result<QueryResponse<ErasedOutput>> {
        let (response, rest) = postcard::take_from_bytes::<QueryResponse<Q::Output>>(bytes)
            .map_err(io::Error::other)?;
        *bytes = rest;
        Ok(response.map(|(state, output)| (state, Box::new(output) as ErasedOutput)))
    }
}

fn downcast<Q: PartitionQuery>(output: ErasedOutput) -> Q::Output {
    *output
        .downcast()
        .expect("a query produces only its own type of output")
}

/// Returns each partition's id, with the offset that a replica must have reached.
fn minimum_ends(proxies: &[&PartitionProxy], is_linearizable: bool) -> Vec<(u32, u64)> {
    let end_min = |proxy: &PartitionProxy| {
        if is_linearizable {
            LINEARIZABLE_END
        } else {
            proxy.end().0
        }
    };
    proxies
        .iter()
        .map(|proxy| (proxy.id.0, end_min(proxy)))
        .collect()
}

/// The form in which a replica sends a [`StoreError`].
#[derive(Serialize, Deserialize)]
pub enum QueryError {
    /// See [`StoreError::Gap`]: the next readable offset, and what is missing.
    Gap(u64, String),
    /// See [`StoreError::OutOfRange`].
    OutOfRange(String),
    /// See [`StoreError::Refused`].
    Refused(String),
    /// See [`StoreError::Busy`].
    Busy(String),
    /// Another replica may succeed.
    Unavailable(String),
}

/// The result for one partition.
pub type QueryResponse<T> = Result<(PartitionState, T), QueryError>;

impl From<StoreError> for QueryError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Gap(gap) => Self::Gap(gap.resume.0, gap.text),
            StoreError::OutOfRange(text) => Self::OutOfRange(text),
            StoreError::Refused(text) => Self::Refused(text),
            StoreError::Busy(text) => Self::Busy(text),
            error => Self::Unavailable(error.to_string()),
        }
    }
}

impl From<QueryError> for StoreError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::Gap(resume, text) => Self::Gap(LogGap {
                resume: Offset(resume),
                text,
            }),
            QueryError::OutOfRange(text) => Self::OutOfRange(text),
            QueryError::Refused(text) => Self::Refused(text),
            QueryError::Busy(text) => Self::Busy(text),
            QueryError::Unavailable(text) => Self::Unavailable(text),
        }
    }
}

/// Bytes that are encoded at once. A `Vec<u8>` would be encoded byte by byte.
#[derive(Default)]
pub struct ByteString(pub Bytes);

impl Serialize for ByteString {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for ByteString {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <&[u8]>::deserialize(deserializer).map(|bytes| Self(Bytes::copy_from_slice(bytes)))
    }
}

impl PartitionProxy {
    /// Runs a query on the local replica, or else on that of another broker.
    ///
    /// # Errors
    /// `Unavailable` if no replica responds in time, and the errors of the query.
    pub async fn query<Q: PartitionQuery>(
        self: &Arc<Self>,
        query: &Q,
    ) -> Result<Q::Output, StoreError> {
        query_erased(self, query).await.map(downcast::<Q>)
    }

    /// Runs a query that only the leader can serve, and repeats it until `deadline`.
    ///
    /// # Errors
    /// That of the last attempt.
    pub async fn query_leader<Q: PartitionQuery>(
        self: &Arc<Self>,
        query: &Q,
        deadline: Instant,
    ) -> Result<Q::Output, StoreError> {
        let me = self.context.peers.me();
        loop {
            let Some(local) = self.local() else {
                let wait = deadline.saturating_duration_since(Instant::now());
                return query_remote(std::slice::from_ref(self), query, wait)
                    .await
                    .swap_remove(0);
            };

            let leader = local.group().role().leader(me).unwrap_or(me);
            let result = self.query_broker(leader, query).await;
            if result.is_ok() || self.is_deleted() || Instant::now() >= deadline {
                return result;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the brokers that have a complete replica.
    pub fn replica_brokers(&self) -> Vec<BrokerId> {
        let streams = self.context.streams.borrow().clone();
        match streams.assignment(self.id) {
            Some(assignment) => assignment.replicas.iter().copied().map(BrokerId).collect(),
            None => self
                .local()
                .map(|local| local.group().voters())
                .unwrap_or_default(),
        }
    }

    /// Runs a query once, on the replica of one broker.
    ///
    /// # Errors
    /// `Unavailable` if that broker does not respond or has no replica, and the errors of the query.
    pub async fn query_broker<Q: PartitionQuery>(
        &self,
        broker: BrokerId,
        query: &Q,
    ) -> Result<Q::Output, StoreError> {
        if broker == self.context.peers.me()
            && let Some(local) = self.local()
        {
            return query.run_erased(&local).await.map(downcast::<Q>);
        }

        let mut responses = call(broker, vec![self], query)
            .await
            .map_err(|error| StoreError::Unavailable(format!("broker {broker} {error}")))?;
        let (_, output) = responses.swap_remove(0)?;
        Ok(downcast::<Q>(output))
    }

    /// Whether the partition's stream was deleted.
    pub(crate) fn is_deleted(&self) -> bool {
        self.context.streams.borrow().is_deleted(self.id)
    }
}

#[boxed]
async fn query_erased(
    proxy: &Arc<PartitionProxy>,
    query: &dyn ErasedQuery,
) -> Result<ErasedOutput, StoreError> {
    match proxy.local() {
        Some(local) => query.run_erased(&local).await,
        None => query_remote_erased(std::slice::from_ref(proxy), query, RETRY_TIMEOUT)
            .await
            .swap_remove(0),
    }
}

/// Runs a query on each partition, with one request to each broker. The partitions of streams that are deleted in the
/// meantime are left out.
///
/// # Errors
/// The first error of [`PartitionProxy::query`].
pub async fn query_all<Q: PartitionQuery>(
    proxies: Vec<Arc<PartitionProxy>>,
    query: &Q,
) -> Result<Vec<(Arc<PartitionProxy>, Q::Output)>, StoreError> {
    let outputs = query_all_erased(proxies, query).await?;
    Ok(outputs
        .into_iter()
        .map(|(proxy, output)| (proxy, downcast::<Q>(output)))
        .collect())
}

#[boxed]
async fn query_all_erased(
    proxies: Vec<Arc<PartitionProxy>>,
    query: &dyn ErasedQuery,
) -> Result<Vec<(Arc<PartitionProxy>, ErasedOutput)>, StoreError> {
    let mut results = Vec::new();
    let mut remote = Vec::new();
    for proxy in proxies {
        match proxy.local() {
            Some(local) => results.push((proxy, query.run_erased(&local).await)),
            None => remote.push(proxy),
        }
    }

    if !remote.is_empty() {
        let outputs = query_remote_erased(&remote, query, RETRY_TIMEOUT).await;
        results.extend(remote.into_iter().zip(outputs));
        results.sort_by_key(|(proxy, _)| proxy.id);
    }

    results.retain(|(proxy, result)| result.is_ok() || !proxy.is_deleted());
    results
        .into_iter()
        .map(|(proxy, result)| Ok((proxy, result?)))
        .collect()
}

/// Runs a query on other brokers, and returns a result for each partition. No attempt begins after `wait`.
pub(crate) async fn query_remote<Q: PartitionQuery>(
    proxies: &[Arc<PartitionProxy>],
    query: &Q,
    wait: Duration,
) -> Vec<Result<Q::Output, StoreError>> {
    let results = query_remote_erased(proxies, query, wait).await;
    results
        .into_iter()
        .map(|result| result.map(downcast::<Q>))
        .collect()
}

/// An attempt to get the result for one partition from another broker.
#[derive(Clone, Copy)]
struct Attempt {
    /// The position of the partition among those of the query.
    index: usize,
    /// The number of earlier attempts that have failed.
    failures: usize,
}

#[boxed]
async fn query_remote_erased(
    proxies: &[Arc<PartitionProxy>],
    query: &dyn ErasedQuery,
    wait: Duration,
) -> Vec<Result<ErasedOutput, StoreError>> {
    let deadline = Instant::now() + wait;
    let no_replica = || QueryError::Unavailable("no other broker has a replica".to_owned());
    let mut results: Vec<Result<ErasedOutput, QueryError>> =
        proxies.iter().map(|_| Err(no_replica())).collect();

    let mut pending: Vec<_> = (0..proxies.len())
        .map(|index| Attempt { index, failures: 0 })
        .collect();
    while !pending.is_empty() {
        let mut requests = BTreeMap::<BrokerId, Vec<Attempt>>::new();
        let mut has_tried_all = false;
        for attempt in std::mem::take(&mut pending) {
            let Attempt { index, failures } = attempt;
            let proxy = &proxies[index];
            let candidates = proxy.leader_hint.candidates();
            if let Some(local) = proxy.local() {
                // A reassignment has made this broker a replica.
                results[index] = run_local(&local, query, deadline).await;
            } else if !candidates.is_empty() {
                let position = failures % candidates.len();
                if failures > 0 && position == 0 {
                    has_tried_all = true;
                }
                requests
                    .entry(candidates[position])
                    .or_default()
                    .push(attempt);
            }
        }
        if has_tried_all {
            sleep(RETRY_INTERVAL).await;
        }

        let calls = requests.iter().map(|(broker, attempts)| {
            let queried = attempts
                .iter()
                .map(|attempt| &*proxies[attempt.index])
                .collect();
            call(*broker, queried, query)
        });
        for (responses, (broker, attempts)) in join_all(calls).await.into_iter().zip(&requests) {
            let mut responses = responses.map(Vec::into_iter);
            for &Attempt { index, failures } in attempts {
                let response = match &mut responses {
                    Ok(responses) => responses.next(),
                    Err(error) => Some(Err(QueryError::Unavailable(format!(
                        "broker {broker} {error}"
                    )))),
                };
                let Some(response) = response else {
                    pending.push(Attempt { index, failures });
                    continue;
                };

                let is_unavailable = matches!(response, Err(QueryError::Unavailable(_)));
                if is_unavailable && Instant::now() < deadline {
                    pending.push(Attempt {
                        index,
                        failures: failures + 1,
                    });
                }
                if let Ok((state, _)) = &response
                    && proxies[index].observe(*state)
                {
                    proxies[index].context.notify_readers();
                }
                results[index] = response.map(|(_, output)| output);
            }
        }
    }

    let explain = |error, proxy: &PartitionProxy| match error {
        QueryError::Unavailable(reason) => StoreError::Unavailable(format!(
            "partition {} cannot be read now ({reason}): try again, or see `aklight cluster`",
            proxy.id
        )),
        error => error.into(),
    };
    results
        .into_iter()
        .zip(proxies)
        .map(|(result, proxy)| result.map_err(|error| explain(error, proxy)))
        .collect()
}

async fn run_local(
    local: &Arc<Partition>,
    query: &dyn ErasedQuery,
    deadline: Instant,
) -> Result<ErasedOutput, QueryError> {
    let timeout = deadline.saturating_duration_since(Instant::now());
    local
        .group()
        .barrier(timeout)
        .await
        .map_err(|error| QueryError::Unavailable(error.to_string()))?;
    Ok(query.run_erased(local).await?)
}

/// Sends one request. Returns the responses for at least the first partition.
async fn call(
    broker: BrokerId,
    proxies: Vec<&PartitionProxy>,
    query: &dyn ErasedQuery,
) -> Result<Vec<QueryResponse<ErasedOutput>>, PeerError> {
    let mut request = with_checksum(256);
    request.extend_from_slice(&query.encode_request(&proxies).map_err(PeerError::refused)?);

    let peers = &proxies[0].context.peers;
    let response = peers
        .call(
            broker,
            GroupId::Metadata,
            RpcKind::Query,
            seal(request),
            query.rpc_timeout(),
        )
        .await?;
    let response = verify_checksum(response).map_err(PeerError::refused)?;

    let mut rest = &response[..];
    let mut responses = Vec::new();
    while responses.is_empty() || !rest.is_empty() {
        let decoded = query
            .decode_response(&mut rest)
            .map_err(PeerError::refused)?;
        responses.push(decoded);
    }
    Ok(responses)
}
