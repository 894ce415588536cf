//! Connections that many tasks share, for requests that are safe to retry.
//!
//! Each request takes an idle connection or opens one. After a temporary error the request is retried at the next
//! broker, up to a maximum number of attempts. A pool that has never reached a broker does not retry, because the
//! address is then probably wrong.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use aklight_common::limits::SEQUENCE_WINDOW;
use aklight_common::{Offset, PartitionOffsets, Pattern, boxed};
use aklight_protocol::api::{CheckStatus, ContainerUpdate, LineCountRequest, LineCounts};
use aklight_protocol::wire::{Command, ErrorCode, ProducerMode, Reply};
use parking_lot::Mutex;

use super::{
    Backoff, Client, ClientConfig, ClientError, FetchRequest, FetchResponse, HistoryRequest,
    HistoryRow, Message, PartitionInfo, QuerySample, RecordMetadata, TopicCount,
};

/// The backoff between retries. It is short, because brokers elect a new leader in about a second.
const BACKOFF: Backoff = Backoff {
    initial: Duration::from_millis(20),
    max: Duration::from_millis(350),
};

/// The default for the number of retries of a request. The delays add up to about 20 s.
const RETRIES_MAX: u32 = 80;

/// The maximum number of idle connections.
const IDLE_MAX: usize = 16;

/// Shared connections to the brokers of a cluster. Clones share them.
#[derive(Debug, Clone)]
pub struct ConnectionPool(Arc<PoolState>);

#[derive(Debug)]
struct PoolState {
    config: ClientConfig,
    retries_max: u32,
    idle: Mutex<Vec<Client>>,
    /// The number of failed attempts. It selects the broker that a new connection tries first.
    failures: AtomicUsize,
    has_connected: AtomicBool,
}

/// Runs a request on a connection of the pool, and retries it after each temporary error.
macro_rules! with_retry {
    ($pool:expr, $client:ident => $request:expr) => {{
        let mut attempt = 0;
        loop {
            let error = match $pool.acquire().await {
                Ok(mut $client) => match async { $request }.await {
                    Ok(response) => {
                        $pool.release($client);
                        break Ok(response);
                    }
                    Err(error) => error,
                },
                Err(error) => error,
            };
            $pool.back_off(error, attempt).await?;
            attempt += 1;
        }
    }};
}

/// Each method returns an error if a broker rejects the request permanently, or if no attempt succeeds.
impl ConnectionPool {
    /// Creates a pool. No connection is opened yet.
    #[must_use]
    pub fn new(config: ClientConfig) -> Self {
        Self::with_retries(config, RETRIES_MAX)
    }

    /// Creates a pool that retries a request at most `retries_max` times, each time at the next broker.
    #[must_use]
    pub fn with_retries(config: ClientConfig, retries_max: u32) -> Self {
        Self(Arc::new(PoolState {
            config,
            retries_max,
            idle: Mutex::default(),
            failures: AtomicUsize::new(0),
            has_connected: AtomicBool::new(false),
        }))
    }

    /// Returns a pool with the same login, and with only those permissions on topics that `account` has too.
    #[must_use]
    pub fn restricted_to(&self, account: &str) -> Self {
        let config = ClientConfig {
            restriction: Some(account.to_owned()),
            ..self.0.config.clone()
        };
        let pool = Self::with_retries(config, self.0.retries_max);
        pool.0.has_connected.store(
            self.0.has_connected.load(Ordering::Relaxed),
            Ordering::Relaxed,
        );
        pool
    }

    /// Returns the account of [`Self::restricted_to`].
    #[must_use]
    pub fn restriction(&self) -> Option<&str> {
        self.0.config.restriction.as_deref()
    }

    /// Waits until every partition has a leader, and returns the partitions. Every acknowledged record is then before
    /// the end offset of its partition.
    #[boxed]
    pub async fn partitions(&self) -> Result<Vec<PartitionInfo>, ClientError> {
        with_retry!(self, client => ensure_leaders(client.cluster().await?.partitions))
    }

    /// Like [`Self::partitions`], but returns only the partitions that may hold records for `pattern`.
    #[boxed]
    pub async fn partitions_for(
        &self,
        pattern: &Pattern,
    ) -> Result<Vec<PartitionInfo>, ClientError> {
        with_retry!(self, client => ensure_leaders(client.partitions_for(pattern).await?))
    }

    /// Returns the broker's time, in Unix milliseconds.
    #[boxed]
    pub async fn time_ms(&self) -> Result<u64, ClientError> {
        with_retry!(self, client => client.time_ms().await)
    }

    /// Returns, for each partition, the offset of the first record written at or after `ms`, by the broker's clock.
    #[boxed]
    pub async fn offsets_for_time(&self, ms: u64) -> Result<PartitionOffsets, ClientError> {
        with_retry!(self, client => {
            let mut offsets = PartitionOffsets::default();
            let on_reply = |reply: &Reply<'_>| {
                let Reply::OkPositions(positions) = reply else { return false };
                offsets = positions.iter().copied().collect();
                true
            };
            client.request(&Command::Since { ms }, on_reply).await?;
            Ok(offsets)
        })
    }

    /// Returns the newest record of each matching topic.
    #[boxed]
    pub async fn last(&self, pattern: &Pattern) -> Result<Vec<Message>, ClientError> {
        with_retry!(self, client => client.last(pattern).await)
    }

    /// Returns the matching topics.
    #[boxed]
    pub async fn topics(&self, pattern: &Pattern) -> Result<Vec<TopicCount>, ClientError> {
        with_retry!(self, client => client.topics(pattern).await)
    }

    /// Returns stored records.
    #[boxed]
    pub async fn fetch(&self, request: &FetchRequest) -> Result<FetchResponse, ClientError> {
        with_retry!(self, client => client.fetch(request).await)
    }

    /// Returns all stored records that match a pattern.
    #[boxed]
    pub async fn fetch_all(&self, pattern: &Pattern) -> Result<Vec<Message>, ClientError> {
        with_retry!(self, client => client.fetch_all(pattern).await)
    }

    /// Fetches records of one partition into a buffer, without an allocation per record. `write` is called with the
    /// buffer, and the offset, the topic and the payload of each record before `end`. The log must reach up to `end`.
    /// Returns the buffer, and the offset at which the next request continues.
    pub async fn fetch_into(
        &self,
        request: &FetchRequest,
        end: Offset,
        write: impl Fn(&mut Vec<u8>, Offset, &str, &[u8]) + Sync,
    ) -> Result<(Vec<u8>, Offset), ClientError> {
        with_retry!(self, client => {
            let mut buffer = Vec::new();
            let mut on_line = |reply: Reply<'_>| {
                let Reply::Message { topic, offset, payload, .. } = reply else { return false };
                if offset < end {
                    write(&mut buffer, offset, topic, &payload);
                }
                true
            };
            match client.fetch_each(request, &mut on_line).await?.first() {
                Some((_, next)) if *next > request.offset => Ok((buffer, *next)),
                _ => Err(ErrorCode::Unavailable.with_message("the broker's replica is lagging").into()),
            }
        })
    }

    /// Like [`Client::query`].
    #[boxed]
    pub async fn query(
        &self,
        promql: &str,
        times: RangeInclusive<u64>,
        step_ms: u64,
    ) -> Result<Vec<QuerySample>, ClientError> {
        with_retry!(self, client => client.query(promql, times.clone(), step_ms).await)
    }

    /// Like [`Client::checks`].
    #[doc(hidden)]
    #[boxed]
    pub async fn checks(&self) -> Result<Vec<CheckStatus>, ClientError> {
        with_retry!(self, client => client.checks().await)
    }

    /// Like [`Client::count_lines`].
    #[doc(hidden)]
    #[boxed]
    pub async fn count_lines(&self, request: &LineCountRequest) -> Result<LineCounts, ClientError> {
        with_retry!(self, client => client.count_lines(request).await)
    }

    /// Like [`Client::updates`].
    #[doc(hidden)]
    #[boxed]
    pub async fn updates<'a>(
        &'a self,
        host: &'a str,
        container: &'a str,
    ) -> Result<Vec<ContainerUpdate>, ClientError> {
        with_retry!(self, client => client.updates(host, container).await)
    }

    /// Like [`Client::last_lines`].
    #[doc(hidden)]
    #[boxed]
    pub async fn last_lines<'a>(
        &'a self,
        host: &'a str,
        container: &'a str,
        exit_ms: u64,
    ) -> Result<Vec<String>, ClientError> {
        with_retry!(self, client => client.last_lines(host, container, exit_ms).await)
    }

    /// Like [`Client::history`].
    #[boxed]
    pub async fn history(&self, request: &HistoryRequest) -> Result<Vec<HistoryRow>, ClientError> {
        with_retry!(self, client => client.history(request).await)
    }

    /// Reads one page of rows into a buffer. `write` is called with the buffer, the topic and the payload of each row.
    /// Returns the buffer, and the request for the next page if there may be one.
    pub async fn history_into(
        &self,
        request: &HistoryRequest,
        write: impl Fn(&mut Vec<u8>, &str, &[u8]) + Sync,
    ) -> Result<(Vec<u8>, Option<HistoryRequest>), ClientError> {
        with_retry!(self, client => {
            let mut buffer = Vec::new();
            let next = client.history_page(request, &mut |topic, _, payload| write(&mut buffer, topic, payload)).await?;
            Ok((buffer, next))
        })
    }

    /// Like [`Client::days`].
    #[boxed]
    pub async fn days(&self) -> Result<Vec<RangeInclusive<u64>>, ClientError> {
        with_retry!(self, client => client.days().await)
    }

    /// Stores a record. If the request is retried, the record may be stored more than once.
    #[boxed]
    pub async fn produce(
        &self,
        topic: &str,
        key: &[u8],
        payload: &[u8],
    ) -> Result<RecordMetadata, ClientError> {
        with_retry!(self, client => client.produce(topic, key, payload).await)
    }

    /// Stores payloads with PRODUCE_ONCE, with sequence numbers from `first` on. Each payload is stored only once, even
    /// if several processes make the same call. Returns the position of the last payload, if the broker still remembers
    /// it.
    #[boxed]
    pub async fn produce_once(
        &self,
        producer: &str,
        first: u64,
        topic: &str,
        key: &[u8],
        payloads: &[&[u8]],
    ) -> Result<Option<RecordMetadata>, ClientError> {
        if first == 0 {
            return Err(ClientError::InvalidInput(
                "sequence numbers must begin at 1".to_owned(),
            ));
        }

        // The payloads are sent in chunks, each after the previous chunk is stored. So if the broker has forgotten a
        // sequence number (`BadSequence`), the record with that number is already stored.
        const CHUNK_RECORDS: usize = SEQUENCE_WINDOW as usize / 2;

        let mut last = None;
        for (first, chunk) in (first..)
            .step_by(CHUNK_RECORDS)
            .zip(payloads.chunks(CHUNK_RECORDS))
        {
            let stored: Result<_, ClientError> = with_retry!(self, client => {
                let register = Command::RegisterProducer { id: producer, mode: ProducerMode::PerRecord };
                client.request_ok(&register).await?;
                for (sequence, payload) in (first..).zip(chunk) {
                    let key = key.into();
                    let payload = (*payload).into();
                    Command::ProduceOnce { sequence, topic, key, payload }.encode(&mut client.out);
                }
                let mut newest = None;
                for result in client.read_acks(chunk.len()).await? {
                    newest = match result {
                        Ok(stored) => Some(stored),
                        Err(error) if error.code == ErrorCode::BadSequence => None,
                        Err(error) => return Err(ClientError::Rejected(error)),
                    };
                }
                Ok(newest)
            });
            last = stored?;
        }
        Ok(last)
    }

    async fn acquire(&self) -> Result<Client, ClientError> {
        if let Some(client) = self.0.idle.lock().pop() {
            return Ok(client);
        }

        let mut config = self.0.config.clone();
        let first = self.0.failures.load(Ordering::Relaxed) % config.brokers.len().max(1);
        config.brokers.rotate_left(first);
        let client = Client::connect(config).await?;
        self.0.has_connected.store(true, Ordering::Relaxed);
        Ok(client)
    }

    fn release(&self, client: Client) {
        let mut idle = self.0.idle.lock();
        if idle.len() < IDLE_MAX {
            idle.push(client);
        }
    }

    /// Waits before the next attempt, or returns the error if the request must not be retried.
    async fn back_off(&self, error: ClientError, attempt: u32) -> Result<(), ClientError> {
        let has_connected = self.0.has_connected.load(Ordering::Relaxed);
        if !error.is_retryable() || !has_connected || attempt >= self.0.retries_max {
            return Err(error);
        }

        tracing::debug!(%error, "retrying a request");
        // Close the idle connections too, because they probably go to the broker that has just failed.
        self.0.idle.lock().clear();
        self.0.failures.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(BACKOFF.delay(attempt)).await;
        Ok(())
    }
}

fn ensure_leaders(partitions: Vec<PartitionInfo>) -> Result<Vec<PartitionInfo>, ClientError> {
    if let Some(PartitionInfo { id, .. }) = partitions
        .iter()
        .find(|partition| partition.leader.is_none())
    {
        return Err(ErrorCode::Unavailable
            .with_message(&format!("partition {id} has no leader"))
            .into());
    }
    Ok(partitions)
}
