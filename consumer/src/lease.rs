//! Ensures that only one consumer with a given id is active at a time, even if the consumers run on different hosts.
//!
//! Two consumers with the same id would evaluate the same records and send every alert twice. So they compete for a
//! lease, and the broker's log decides who holds it. Each acquisition or renewal is a *lease record* in the topic
//! `consumers/{id}`, stored with PRODUCE_ONCE. Its sequence number is that of the previous lease record plus one, and
//! is also written into the record. If several consumers try to store the same sequence number, the broker stores only
//! the first record and returns its offset to all of them. Each consumer reads the record at that offset to see who
//! won. The newest record of the topic therefore always names the holder.
//!
//! ```text
//! no lease exists, or it was released ─▶ acquire it ─▶ active: renew it every RENEW_INTERVAL
//! another consumer holds it ─▶ standby until it has not been renewed for TAKEOVER_TIMEOUT ─▶ acquire it
//! active, but another consumer stores the next lease record ─▶ no longer active
//! ```
//!
//! Invariant: the active consumer evaluates records for at most `LEASE_DURATION` after it *sent* its newest lease
//! record. Before another consumer takes over, it waits `TAKEOVER_TIMEOUT` from the time when it *saw* that record.
//! So the first consumer stops before the second one begins, because `LEASE_DURATION < TAKEOVER_TIMEOUT` and a
//! process's clock keeps running while the process is suspended. The consumer checks the clock before it evaluates a
//! record. The guarantee does not hold if the process is suspended in the few microseconds between that check and the
//! write of its state file.
//!
//! The sequence number of a lease record counts as at most one higher than its offset. So the numbers begin again when
//! the topic moves to the stream `state`. Consumers of all releases must agree on this rule, or both of two competitors
//! could store a record. A consumer that finds no lease record begins with 1.
//!
//! Brokers keep the newest lease record beyond their retention, and it includes the rules and silences that users have
//! entered. So a consumer that takes over copies these fields into its own records, and marks them as `restoring`,
//! until its engine has restored them. If it is restarted before that, it takes over again.
//!
//! A renewal is also the proof that rules are evaluated, on which health checks and standby consumers rely. So the
//! lease is not renewed until the consumer has been ready to evaluate since the previous renewal (see `EvalProgress`).
//!
//! A sequence number may be taken by a record that is not the next lease record, because the numbers have begun
//! again, or another client has used the producer id. The lease then continues under a new producer id, with the next
//! *epoch* in its name. Every consumer finds the same number taken and chooses the same epoch, so the broker still
//! stores only one of their records.
//!
//! Consumers with the same id are distinguished by their state files, not by their processes. So a process that is
//! restarted with the same file keeps its lease. Consumers that keep no state use no lease.
//!
//! The producer id of the lease records begins with the id of the consumer's access key. So consumers with the same id
//! must use the same key. With different keys, two of them may both be active until the next renewal.

use std::sync::Arc;
use std::time::Duration;

use aklight_client::{Backoff, Client, ClientConfig, ClientError, FetchRequest, Message, Producer};
use aklight_common::clock::SharedClock;
use aklight_common::{Offset, PartitionId, Pattern};
use aklight_protocol::monitoring::{
    ConsumerLease, ConsumerStatus, LeaseState, MonitoringTopic, Payload as _,
};
use aklight_protocol::wire::{ErrorCode, WireError};
use serde_json::{Value, json};
use tokio::sync::{oneshot, watch};
use tracing::{debug, info, warn};

use crate::status::INHERITED_FIELD;
use crate::watchdog::{EvalProgress, FailureSource};

/// How often the active consumer renews its lease.
const RENEW_INTERVAL: Duration = Duration::from_secs(4);

/// How long the lease is valid after a renewal was sent. Two renewals may fail in that time.
pub(crate) const LEASE_DURATION: Duration = Duration::from_secs(12);

/// How long the lease must go without renewal before a standby consumer takes over.
pub(crate) const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(18);

/// How often a standby consumer polls the lease.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long a FETCH waits for the lease record. The connected broker may be a follower that has not received it yet.
const FETCH_WAIT_MS: u64 = 2_000;

/// The timeout of one attempt to acquire or renew the lease.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);

/// The maximum number of characters of the consumer's id in the producer id of its lease records.
const ID_CHARS_MAX: usize = 24;

/// Why an attempt to acquire or renew the lease failed. It is retried.
#[derive(Debug, thiserror::Error)]
pub enum LeaseError {
    /// A request failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The broker refused the record.
    #[error("the broker refused the lease record: {0}")]
    Refused(WireError),
    /// The lease record was stored at this offset, but cannot be read back.
    #[error("the lease record at offset {0} cannot be read")]
    Unreadable(Offset),
    /// The broker responded with the lease record of an earlier attempt, so it is unknown which consumer is active.
    #[error("the broker does not have the newest lease record yet")]
    StaleRecord,
    /// The sequence number belongs to a record that is not the next lease record.
    #[error("the sequence number of the lease is already used: changing the producer id")]
    SequenceTaken,
    /// The broker responds to requests, but has not stored the lease record in time.
    #[error("the broker responds but stores no messages: is its disk full or failing?")]
    NotStored,
    /// The attempt timed out.
    #[error("no response from a broker within {} s", ATTEMPT_TIMEOUT.as_secs())]
    Timeout,
}

/// A parsed lease record, which grants the lease to `instance`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct LeaseRecord {
    partition: PartitionId,
    offset: Offset,
    /// The sequence number with which the record was stored.
    sequence: u64,
    /// How often the producer id of the lease records has been changed.
    epoch: u64,
    /// Whether the consumer had evaluated rules since its previous lease record.
    evaluating: bool,
    instance: String,
    /// A number that identifies the attempt that stored this record. It distinguishes the lease records of
    /// one consumer from each other.
    attempt: u64,
    released: bool,
    /// Whether the consumer had not yet restored the state of its predecessor.
    restoring: bool,
}

/// The result of an attempt to acquire or renew the lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseOutcome {
    /// This consumer is the active one.
    Acquired {
        /// Whether another consumer with the same id was active before. If so, this consumer's own state is out of
        /// date.
        took_over: bool,
    },
    /// Another consumer with the same id is active.
    HeldByOther,
    /// No other consumer is active, but this one is not ready to evaluate rules, so the lease was not renewed.
    NotReady,
}

/// What an attempt to store a lease record is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AttemptKind {
    AcquireOrRenew,
    Release,
}

/// A sequence number that another record has taken in an epoch.
#[derive(Debug, Clone, Copy)]
struct SequenceConflict {
    sequence: u64,
    epoch: u64,
}

/// A lease that lets only one of several consumers with the same id be active at a time.
pub struct Lease {
    config: ClientConfig,
    clock: SharedClock,
    topic: String,
    pattern: Pattern,
    instance: String,
    /// The newest lease record, and the monotonic time at which it was first read.
    last_seen: Option<(LeaseRecord, u64)>,
    /// When this consumer last sent a lease record, by the monotonic clock.
    sent_ms: Option<u64>,
    /// The producer that sent this consumer's newest lease record, with its epoch. It is reused, because it knows the
    /// next sequence number, and so that all lease records are sent over one connection.
    producer: Option<(u64, Producer)>,
    /// The connection of the last attempt, if that has succeeded.
    client: Option<Client>,
    /// The last sequence number that was found taken, and the epoch in which it is.
    conflict: Option<SequenceConflict>,
    /// Whether the current attempt waits for the broker to store a record.
    is_storing: bool,
    /// Whether this consumer has been ready to evaluate rules since its last lease record.
    is_ready: bool,
    /// Whether this consumer has evaluated rules since its last lease record.
    has_evaluated: bool,
    /// How many times this consumer has taken over from another one.
    takeovers: u32,
    /// This consumer's status, such as its rules and silences. Each of its lease records includes the status.
    status: watch::Receiver<ConsumerStatus>,
}

impl Lease {
    /// Creates the lease for a consumer with the id `consumer`. `instance` must be unique among all consumers with
    /// that id.
    ///
    /// # Errors
    /// If the id cannot be part of a topic, because it contains `#`, for example.
    pub fn new(
        config: &ClientConfig,
        consumer: &str,
        instance: &str,
        clock: SharedClock,
        status: watch::Receiver<ConsumerStatus>,
    ) -> Result<Self, aklight_common::PatternError> {
        let topic = MonitoringTopic::ConsumerStatus { consumer }.to_string();
        let prefix: String = consumer.chars().take(ID_CHARS_MAX).collect();
        // The hash distinguishes consumers whose ids have the same prefix.
        let hash = crc32c::crc32c(consumer.as_bytes());
        let config = ClientConfig {
            id: format!("{prefix}.turns.{hash:08x}"),
            prefixes_id: true,
            ..config.clone()
        };
        let pattern = Pattern::new(&topic)?;
        let instance = instance.to_owned();
        Ok(Self {
            config,
            clock,
            topic,
            pattern,
            instance,
            last_seen: None,
            sent_ms: None,
            producer: None,
            client: None,
            conflict: None,
            is_storing: false,
            is_ready: true,
            has_evaluated: false,
            takeovers: 0,
            status,
        })
    }

    /// Returns the time at which this consumer's lease expires, by the monotonic clock. After that time, the consumer
    /// must not evaluate samples.
    fn valid_until_ms(&self) -> u64 {
        let valid_ms = u64::try_from(LEASE_DURATION.as_millis()).unwrap_or(0);
        self.sent_ms.map_or(0, |sent_ms| sent_ms + valid_ms)
    }

    /// Acquires or renews the lease, unless another consumer holds it.
    ///
    /// # Errors
    /// Returns a [`LeaseError`] if the attempt fails. As far as this consumer knows, the lease is then unchanged.
    pub async fn acquire_or_renew(&mut self) -> Result<LeaseOutcome, LeaseError> {
        self.attempt_with_timeout(AttemptKind::AcquireOrRenew).await
    }

    /// Releases the lease, so that another consumer with the same id can take over at once.
    ///
    /// # Errors
    /// [`LeaseError`]: if the lease could not be released, another consumer takes over only after `TAKEOVER_TIMEOUT`.
    pub async fn release(&mut self) -> Result<(), LeaseError> {
        if self.sent_ms.take().is_some() {
            self.attempt_with_timeout(AttemptKind::Release).await?;
        }
        Ok(())
    }

    async fn attempt_with_timeout(
        &mut self,
        kind: AttemptKind,
    ) -> Result<LeaseOutcome, LeaseError> {
        self.is_storing = false;
        let attempt = tokio::time::timeout(ATTEMPT_TIMEOUT, self.attempt(kind)).await;
        let timeout_error = if self.is_storing {
            LeaseError::NotStored
        } else {
            LeaseError::Timeout
        };
        let outcome = attempt.unwrap_or(Err(timeout_error));
        if outcome.is_err() && !self.config.brokers.is_empty() {
            // A broker that hangs or is partitioned from the others would otherwise fail every attempt.
            self.config.brokers.rotate_left(1);
        }
        outcome
    }

    async fn attempt(&mut self, kind: AttemptKind) -> Result<LeaseOutcome, LeaseError> {
        // The broker may have closed the connection since the last attempt, which is no failure of this one.
        if let Some(mut client) = self.client.take()
            && let Ok(mut newest) = client.last(&self.pattern).await
        {
            return self.continue_attempt(client, newest.pop(), kind).await;
        }

        let mut client = Client::connect(self.config.clone()).await?;
        // The next attempt begins with the broker that has responded, and does not wait for the others again.
        let connected_index = self
            .config
            .brokers
            .iter()
            .position(|broker| broker == client.broker());
        self.config
            .brokers
            .rotate_left(connected_index.unwrap_or(0));

        let newest = client.last(&self.pattern).await?.pop();
        self.continue_attempt(client, newest, kind).await
    }

    /// Continues an attempt that has read the newest lease record, and keeps the connection if it succeeds.
    async fn continue_attempt(
        &mut self,
        mut client: Client,
        newest: Option<Message>,
        kind: AttemptKind,
    ) -> Result<LeaseOutcome, LeaseError> {
        let outcome = self.compete(&mut client, newest, kind).await?;
        self.client = Some(client);
        Ok(outcome)
    }

    /// Stores the lease record that follows `message`, unless another consumer holds the lease.
    async fn compete(
        &mut self,
        client: &mut Client,
        message: Option<Message>,
        kind: AttemptKind,
    ) -> Result<LeaseOutcome, LeaseError> {
        let releasing = kind == AttemptKind::Release;
        let newest = message.as_ref().map(parse_record);
        let now_ms = self.clock.monotonic_ms();
        if self.last_seen.as_ref().map(|(record, _)| record) != newest.as_ref() {
            self.last_seen = newest.clone().map(|record| (record, now_ms));
        }

        let is_holder = newest
            .as_ref()
            .is_none_or(|record| record.instance == self.instance);
        if releasing && !is_holder {
            return Ok(LeaseOutcome::HeldByOther);
        }

        if let Some((record, since_ms)) = &self.last_seen
            && !is_holder
            && !record.released
        {
            let unchanged_for = Duration::from_millis(now_ms.saturating_sub(*since_ms));
            if self.sent_ms.take().is_some() || unchanged_for < TAKEOVER_TIMEOUT {
                return Ok(LeaseOutcome::HeldByOther);
            }
        }

        if !self.is_ready && !releasing {
            return Ok(LeaseOutcome::NotReady);
        }

        let sequence = newest
            .as_ref()
            .map_or(1, |record| record.sequence.saturating_add(1));
        let is_interrupted =
            self.sent_ms.is_none() && newest.as_ref().is_some_and(|record| record.restoring);
        let took_over = !is_holder || is_interrupted && !releasing;
        let is_restoring = took_over || self.status.borrow().takeovers < self.takeovers;
        let predecessor = if is_restoring { message.as_ref() } else { None };
        let attempt = self.clock.wall_us();
        let epoch = match self.conflict {
            Some(conflict) if conflict.sequence == sequence => conflict.epoch.wrapping_add(1),
            _ => newest.as_ref().map_or(0, |record| record.epoch),
        };

        let stored = self
            .store(client, sequence, epoch, attempt, releasing, predecessor)
            .await?;

        // A competitor's record would be newer than the one that both have read. A topic moves to higher partition ids.
        let is_older = |stored: &LeaseRecord| {
            newest.as_ref().is_some_and(|record| {
                (stored.partition, stored.offset) <= (record.partition, record.offset)
            })
        };
        let Some(stored) = stored.filter(|stored| !is_older(stored)) else {
            self.conflict = Some(SequenceConflict { sequence, epoch });
            return Err(LeaseError::SequenceTaken);
        };

        if stored.instance != self.instance {
            debug!(
                instance = stored.instance,
                "another consumer with this id acquired the lease first"
            );
            self.last_seen = Some((stored, self.clock.monotonic_ms()));
            return Ok(LeaseOutcome::HeldByOther);
        }

        // The broker may return the lease record of an earlier attempt that used the same sequence number. That old
        // record does not renew the lease, because another consumer may have taken over since.
        if stored.attempt != attempt {
            return Err(LeaseError::StaleRecord);
        }

        self.last_seen = Some((stored, now_ms));
        if !releasing {
            self.sent_ms = Some(now_ms);
        }
        if took_over {
            self.takeovers += 1;
        }
        Ok(LeaseOutcome::Acquired { took_over })
    }

    /// Tries to store a lease record that acquires or renews the lease. Returns the record that the broker has stored
    /// under `sequence`. If another consumer used this sequence number first, the result is that consumer's record.
    /// Returns `None` if the sequence number is used up and there is no lease record under it. `predecessor` is the
    /// record from which the consumer has yet to restore its state, if there is one.
    async fn store(
        &mut self,
        client: &mut Client,
        sequence: u64,
        epoch: u64,
        attempt: u64,
        releasing: bool,
        predecessor: Option<&Message>,
    ) -> Result<Option<LeaseRecord>, LeaseError> {
        let lease = ConsumerLease {
            ts: Some(self.clock.wall_ms()),
            value: u8::from(!releasing),
            unit: ConsumerLease::UNIT.to_owned(),
            state: if releasing {
                LeaseState::Ended
            } else {
                LeaseState::Working
            },
            instance: self.instance.clone(),
            attempt,
            sequence: Some(sequence),
            epoch,
            evaluating: Some(self.has_evaluated),
            restoring: predecessor.is_some(),
            predecessor_ts: predecessor
                .and_then(|message| ConsumerLease::from_json(&message.payload))
                .and_then(|lease| lease.predecessor_ts.or(lease.ts)),
        };
        let mut payload = json!(lease);
        if let (Some(payload), Ok(Value::Object(status))) = (
            payload.as_object_mut(),
            serde_json::to_value(&*self.status.borrow_and_update()),
        ) {
            payload.extend(status);
            if let Some(predecessor) = predecessor {
                let inherited: Value =
                    aklight_common::json::from_slice(&predecessor.payload).unwrap_or_default();
                match inherited.get(INHERITED_FIELD) {
                    Some(value) => payload.insert(INHERITED_FIELD.to_owned(), value.clone()),
                    None => payload.remove(INHERITED_FIELD),
                };
            }
        }

        let payload = payload.to_string();
        let mut config = self.config.clone();
        if epoch > 0 {
            config.id = format!("{}.{epoch}", config.id);
        }
        let producer = match self.producer.take() {
            Some((producer_epoch, cached))
                if producer_epoch == epoch && cached.next_sequence() == sequence =>
            {
                cached
            }
            _ => Producer::open(config, sequence, Arc::clone(&self.clock)),
        };

        self.is_storing = true;
        let sent = producer
            .send(&self.topic, self.topic.as_bytes(), payload.as_bytes())
            .await;
        self.is_storing = false;
        let stored = match sent {
            Err(error) if error.code() == Some(ErrorCode::BadSequence) => return Ok(None),
            Err(ClientError::Rejected(error)) => return Err(LeaseError::Refused(error)),
            sent => sent?,
        };

        // `producer` is saved for reuse only here, after the send has succeeded. After a failure or a timeout it is
        // dropped, so that it cannot resend an outdated lease record later.
        self.producer = Some((epoch, producer));
        self.read(client, stored.partition, stored.offset).await
    }

    /// Reads the lease record at `offset`. Returns `None` if that record belongs to another topic or was deleted.
    async fn read(
        &self,
        client: &mut Client,
        partition: PartitionId,
        offset: Offset,
    ) -> Result<Option<LeaseRecord>, LeaseError> {
        let pattern = self.pattern.clone();
        let partition = Some(partition);
        let request = FetchRequest {
            pattern,
            offset,
            partition,
            max: 1,
            wait_ms: FETCH_WAIT_MS,
        };
        let fetched = match client.fetch(&request).await {
            Err(ClientError::Rejected(error)) if error.code == ErrorCode::OffsetOutOfRange => {
                return Ok(None);
            }
            fetched => fetched?,
        };
        let message = fetched
            .messages
            .iter()
            .find(|message| message.offset == offset);

        // A broker that has not read past the offset may simply lack the record, which may be a competitor's.
        if message.is_none() && fetched.next.iter().all(|(_, next)| *next <= offset) {
            return Err(LeaseError::Unreadable(offset));
        }
        Ok(message.map(parse_record))
    }
}

/// Parses a lease record, which is stored under `consumers/{id}`. A record that names no consumer process (`instance`)
/// is treated as a released lease, so any consumer may take over.
fn parse_record(message: &Message) -> LeaseRecord {
    let Message {
        partition, offset, ..
    } = *message;
    let lease = ConsumerLease::from_json(&message.payload).unwrap_or_default();
    let sequence_max = offset.0 + 1;
    let released = lease.instance.is_empty() || lease.state == LeaseState::Ended;
    LeaseRecord {
        partition,
        offset,
        sequence: lease
            .sequence
            .map_or(sequence_max, |sequence| sequence.min(sequence_max)),
        epoch: lease.epoch,
        evaluating: !released && lease.evaluating == Some(true),
        instance: lease.instance,
        attempt: lease.attempt,
        released,
        restoring: lease.restoring,
    }
}

/// Whether this consumer holds the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseStatus {
    /// The holder is not known yet.
    Unknown,
    Standby,
    Active {
        /// When the lease expires, in milliseconds of the monotonic clock.
        until_ms: u64,
        /// How many times this consumer has taken over from another consumer since this process was started.
        takeovers: u32,
    },
}

/// Acquires the lease as soon as it is free, and renews it until `stop` is signalled.
pub(crate) async fn run_lease_task(
    mut lease: Lease,
    status_tx: watch::Sender<LeaseStatus>,
    progress: EvalProgress,
    mut stop: oneshot::Receiver<()>,
) {
    let mut failing = false;
    // The last failed login that was logged, and the number of consecutive failures.
    let mut last_login_error = None;
    let mut login_failures = 0_u32;
    loop {
        lease.is_ready = progress.ready_ms() >= lease.sent_ms;
        lease.has_evaluated = lease.sent_ms.is_some() && progress.evaluated_ms() >= lease.sent_ms;
        let previous = lease
            .last_seen
            .as_ref()
            .map(|(record, _)| (record.partition, record.offset));
        let outcome = tokio::select! {
            outcome = lease.acquire_or_renew() => outcome,
            _ = &mut stop => break,
        };
        progress.set_error(
            FailureSource::Lease,
            outcome.as_ref().err().map(ToString::to_string),
        );
        if outcome.is_ok() {
            failing = false;
            last_login_error = None;
            login_failures = 0;
        }

        let wait = match outcome {
            Ok(LeaseOutcome::Acquired { .. }) => {
                let until_ms = lease.valid_until_ms();
                let takeovers = lease.takeovers;
                status_tx.send_replace(LeaseStatus::Active {
                    until_ms,
                    takeovers,
                });
                RENEW_INTERVAL
            }
            Ok(LeaseOutcome::HeldByOther) => {
                // The first record that is read may be of any age, so only a later one shows progress.
                if let (Some(before), Some((record, _))) = (previous, &lease.last_seen)
                    && (record.partition, record.offset) != before
                    && record.evaluating
                {
                    progress.mark_evaluated();
                }
                status_tx.send_replace(LeaseStatus::Standby);
                POLL_INTERVAL
            }
            Ok(LeaseOutcome::NotReady) => POLL_INTERVAL,
            Err(LeaseError::Client(ClientError::Login { broker, error })) => {
                if last_login_error.as_ref() != Some(&error) {
                    warn!("cannot acquire the lease: {broker}: {error}; retrying");
                    last_login_error = Some(error);
                }
                login_failures = login_failures.saturating_add(1);
                POLL_INTERVAL.max(Backoff::default().delay(login_failures))
            }
            // This is normal after the topic has moved to the stream `state`.
            Err(error @ LeaseError::SequenceTaken) => {
                info!("{error}");
                POLL_INTERVAL
            }
            Err(error) => {
                // The error is logged once, because the check is repeated every second and the reason seldom changes.
                if !std::mem::replace(&mut failing, true) {
                    warn!(%error, "cannot acquire or renew the lease: retrying");
                }
                POLL_INTERVAL
            }
        };

        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            // If the consumer's status changes, the lease is renewed at once, so that the web UI soon shows the change.
            Ok(()) = lease.status.changed(), if wait == RENEW_INTERVAL => {}
            _ = &mut stop => break,
        }
    }

    if let Err(error) = lease.release().await {
        debug!(%error, "cannot release the lease: standby consumers wait until it expires");
    }
}
