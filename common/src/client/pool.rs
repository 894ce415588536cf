//! Connections that many tasks share, for requests that may be repeated.
//!
//! Each request takes an idle connection or opens one. After a temporary error the request is repeated at the next
//! broker, up to a maximum number of attempts. A pool that has never reached a broker does not retry, because the
//! address is then probably wrong.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::{Backoff, Client, ClientConfig, ClientError, FetchRequest, Fetched};
use super::{Message, PartitionInfo, Stored, TopicCount};
use crate::limits::SEQUENCE_WINDOW;
use crate::wire::{Command, ErrorCode, ProducerMode, Reply};
use crate::{Offset, Pattern};

/// The pauses between the attempts of a request. They are short, because brokers elect a new leader in about a second.
const BACKOFF: Backoff =
    Backoff { first: Duration::from_millis(20), max: Duration::from_millis(500) };

/// The maximum number of times that a request is repeated. The pauses in between add up to about 20 s.
const ATTEMPTS: u32 = 80;

/// The maximum number of idle connections.
const IDLE_MAX: usize = 16;

/// Shared connections to the brokers of a cluster. Clones share them.
#[derive(Debug, Clone)]
pub struct Pool(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    config: ClientConfig,
    idle: Mutex<Vec<Client>>,
    /// The number of failed attempts. It selects the broker that a new connection tries first.
    failures: AtomicUsize,
    has_connected: AtomicBool,
}

/// Runs a request on a connection of the pool, and repeats it after each temporary error.
macro_rules! repeat {
    ($pool:expr, $client:ident => $request:expr) => {{
        let mut attempt = 0;
        loop {
            let error = match $pool.take().await {
                Ok(mut $client) => match async { $request }.await {
                    Ok(answer) => {
                        $pool.give_back($client);
                        break Ok(answer);
                    }
                    Err(error) => error,
                },
                Err(error) => error,
            };
            $pool.pause(error, attempt).await?;
            attempt += 1;
        }
    }};
}

/// Each method returns an error if a broker refuses the request for good, or if no attempt succeeds.
impl Pool {
    /// Creates a pool. No connection is opened yet.
    #[must_use]
    pub fn new(config: ClientConfig) -> Self {
        let (idle, failures, has_connected) = Default::default();
        Self(Arc::new(Shared { config, idle, failures, has_connected }))
    }

    /// Waits until every partition has a leader, and returns the partitions. Every acknowledged record is then before
    /// the end offset of its partition.
    pub async fn partitions(&self) -> Result<Vec<PartitionInfo>, ClientError> {
        repeat!(self, client => {
            let partitions = client.cluster().await?.partitions;
            match partitions.iter().find(|partition| partition.leader.is_none()) {
                Some(PartitionInfo { id, .. }) => {
                    Err(ErrorCode::Unavailable.with(&format!("partition {id} has no leader")).into())
                }
                None => Ok(partitions),
            }
        })
    }

    /// Returns the broker's time, in Unix milliseconds.
    pub async fn time_ms(&self) -> Result<u64, ClientError> {
        repeat!(self, client => client.time_ms().await)
    }

    /// Returns, for each partition, the offset of the first record written at or after `ms`, by the broker's clock.
    pub async fn since(&self, ms: u64) -> Result<Vec<Offset>, ClientError> {
        repeat!(self, client => {
            let mut offsets = Vec::new();
            let take = |reply: &Reply<'_>| {
                let Reply::OkPositions(positions) = reply else { return false };
                offsets.extend(positions.iter().map(|(_, offset)| *offset));
                true
            };
            client.question(&Command::Since { ms }, take).await.map(|()| offsets)
        })
    }

    /// Returns the newest record of each matching topic.
    pub async fn last(&self, pattern: &Pattern) -> Result<Vec<Message>, ClientError> {
        repeat!(self, client => client.last(pattern).await)
    }

    /// Returns the matching topics.
    pub async fn topics(&self, pattern: &Pattern) -> Result<Vec<TopicCount>, ClientError> {
        repeat!(self, client => client.topics(pattern).await)
    }

    /// Returns stored records.
    pub async fn fetch(&self, request: &FetchRequest) -> Result<Fetched, ClientError> {
        repeat!(self, client => client.fetch(request).await)
    }

    /// Returns all stored records that match a pattern.
    pub async fn fetch_all(&self, pattern: &Pattern) -> Result<Vec<Message>, ClientError> {
        repeat!(self, client => client.fetch_all(pattern).await)
    }

    /// Fetches records of one partition into a buffer, without an allocation per record. `write` is called with the
    /// buffer, the topic and the payload of each record before the offset `end`. The log must reach up to `end`.
    /// Returns the buffer, and the offset at which the next request continues.
    pub async fn fetch_into(
        &self,
        request: &FetchRequest,
        end: Offset,
        write: impl Fn(&mut Vec<u8>, &str, &[u8]) + Sync,
    ) -> Result<(Vec<u8>, Offset), ClientError> {
        repeat!(self, client => {
            let mut buffer = Vec::new();
            let mut line = |reply: Reply<'_>| {
                let Reply::Message { topic, offset, payload, .. } = reply else { return false };
                if offset < end {
                    write(&mut buffer, topic, &payload);
                }
                true
            };
            match client.fetch_each(request, &mut line).await?.first() {
                Some((_, next)) if *next > request.offset => Ok((buffer, *next)),
                _ => Err(ErrorCode::Unavailable.with("the broker's copy lags behind").into()),
            }
        })
    }

    /// Stores a record. If the request has to be repeated, the record may be stored more than once.
    pub async fn produce(
        &self,
        topic: &str,
        key: &[u8],
        payload: &[u8],
    ) -> Result<Stored, ClientError> {
        repeat!(self, client => client.produce(topic, key, payload).await)
    }

    /// Stores payloads with PRODUCE_ONCE, with sequence numbers from `first` on. Each payload is stored only once, even
    /// if several processes make the same call. Returns the position of the last payload, if the broker still remembers
    /// it.
    pub async fn produce_once(
        &self,
        producer: &str,
        first: u64,
        (topic, key): (&str, &[u8]),
        payloads: &[&[u8]],
    ) -> Result<Option<Stored>, ClientError> {
        // The payloads are sent in parts, each after the previous part is stored. So if the broker has forgotten a
        // sequence number (`BadSequence`), the record with that number is already stored.
        const PART: usize = SEQUENCE_WINDOW as usize / 2;
        let mut last = None;
        for (first, part) in (first..).step_by(PART).zip(payloads.chunks(PART)) {
            let stored: Result<_, ClientError> = repeat!(self, client => {
                let register = Command::RegisterProducer { id: producer, mode: ProducerMode::Each };
                client.question(&register, |reply| matches!(reply, Reply::Ok)).await?;
                for (sequence, payload) in (first..).zip(part) {
                    let (key, payload) = (key.into(), (*payload).into());
                    Command::ProduceOnce { sequence, topic, key, payload }.encode(&mut client.out);
                }
                let mut answers = client.acknowledgements(part.len()).await?.into_iter();
                answers.try_fold(None, |_, answer| match answer {
                    Ok(stored) => Ok(Some(stored)),
                    Err(error) if error.code == ErrorCode::BadSequence => Ok(None),
                    Err(error) => Err(ClientError::Refused(error)),
                })
            });
            last = stored?;
        }
        Ok(last)
    }

    async fn take(&self) -> Result<Client, ClientError> {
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

    fn give_back(&self, client: Client) {
        let mut idle = self.0.idle.lock();
        if idle.len() < IDLE_MAX {
            idle.push(client);
        }
    }

    /// Waits before the next attempt, or returns the error if the request must not be repeated.
    async fn pause(&self, error: ClientError, attempt: u32) -> Result<(), ClientError> {
        let has_connected = self.0.has_connected.load(Ordering::Relaxed);
        if !error.is_passing() || !has_connected || attempt >= ATTEMPTS {
            return Err(error);
        }
        tracing::debug!(%error, "repeating a request");
        // Close the idle connections too, because they probably go to the broker that has just failed.
        self.0.idle.lock().clear();
        self.0.failures.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(BACKOFF.wait_ms(attempt, rand::random()))).await;
        Ok(())
    }
}
