//! Ensures that only one consumer with a given id is active at a time, even if the consumers run on
//! different machines.
//!
//! Two consumers with the same id would judge the same records (check them against the alert rules) and send every
//! alert twice. So they take turns, and the broker's log decides whose turn it is. A *turn* is a lease record in the
//! topic `consumers/{id}`. Each turn is stored with PRODUCE_ONCE. A turn's sequence number is that of the previous turn
//! plus one, and is also written into the record. If several consumers try to store the same next turn, the broker
//! stores only the first record and returns its offset to all of them. Each consumer reads the record at that offset to
//! see whose turn it is. The newest record of the topic is therefore always the valid turn.
//!
//! ```text
//! no turn exists, or the last turn was released ─▶ take the turn ─▶ active: store a new turn every RENEW_EVERY
//! another consumer has the turn ─▶ wait until it has not renewed the turn for TAKEN_OVER_AFTER ─▶ take the turn
//! active, but another consumer stores the next turn ─▶ no longer active
//! ```
//!
//! Invariant: the active consumer judges records for at most [`VALID_FOR`] after it *sent* its newest turn. Before
//! another consumer takes over, it waits [`TAKEN_OVER_AFTER`] from the moment when it *saw* that turn. So the first
//! consumer stops before the second one begins, because `VALID_FOR < TAKEN_OVER_AFTER` and a process's clock keeps
//! running while the process is suspended. The consumer checks the clock before it judges a record. The guarantee does
//! not hold if the process is suspended in the few microseconds between that check and the write of its state file.
//!
//! Invariant: sequence numbers only grow, and the sequence number of a turn is at most one higher than the offset of
//! its record. So a consumer that finds no turn in the log uses the start offset of the partition plus one as the
//! sequence number of its own turn. This number is above the sequence numbers of all deleted turns.
//!
//! A turn is also the proof that rules are evaluated, on which health checks and standby consumers rely. So it is not
//! renewed until the consumer has been ready to evaluate since the previous turn (see [`Progress`]).
//!
//! A sequence number may be taken by a record that is not the next turn, because another client has used the producer
//! id. The turns then continue under a new producer id, with the next *epoch* in its name. Every consumer finds the same
//! number taken and chooses the same epoch, so the broker still stores only one of their turns.
//!
//! Consumers with the same id are told apart by their state files, not by their processes. So a process that is
//! restarted with the same file continues its turn at once. Consumers that keep no state take no turns.
//!
//! The producer id of the turns begins with the id of the consumer's access key. So consumers with the same id must use
//! the same key. With different keys, two of them may both be active until the next renewal.

use std::sync::Arc;
use std::time::Duration;

use aklight_common::client::{
    Backoff, Client, ClientConfig, ClientError, FetchRequest, Message, Producer,
};
use aklight_common::clock::SharedClock;
use aklight_common::partitioner::Partitioner;
use aklight_common::wire::{ErrorCode, WireError};
use aklight_common::{Offset, PartitionId, Pattern};
use serde_json::{Value, json};
use tokio::sync::{oneshot, watch};
use tracing::{debug, warn};

use crate::watchdog::{Component, Progress};
use crate::watching::Watching;

/// How often the active consumer renews its lease. The lease is a record at the broker that says which of several
/// consumers with the same id is active.
pub const RENEW_EVERY: Duration = Duration::from_secs(4);

/// How long a consumer stays active after it last sent a record to renew its lease. Two renewals may fail in that
/// time.
pub const VALID_FOR: Duration = Duration::from_secs(12);

/// How long the active consumer's lease must go without renewal before another consumer with the same id takes over.
pub const TAKEN_OVER_AFTER: Duration = Duration::from_secs(18);

/// How often a standby consumer checks whether another consumer with the same id is still active.
pub const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The maximum duration of one attempt to become or remain the active consumer.
const ATTEMPT_MAX: Duration = Duration::from_secs(8);

/// A consumer writes its lease records under a producer id. That id begins with at most this many characters of the
/// consumer's id.
const ID_CHARS_MAX: usize = 24;

/// Why an attempt to become or remain the active consumer failed. The attempt is repeated.
#[derive(Debug, thiserror::Error)]
pub enum LeaseError {
    /// A request failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The broker refused the record.
    #[error("the broker refused the record of the turn: {0}")]
    Refused(WireError),
    /// The lease record was stored at this offset, but cannot be read back.
    #[error("the turn at offset {0} cannot be read")]
    Unreadable(Offset),
    /// The broker answered with the lease record of an earlier attempt, so it is unknown which consumer is active.
    #[error("the broker does not know the newest turn yet")]
    Behind,
    /// The sequence number belongs to a record that is not the next lease record.
    #[error("another client has used the sequence number of the lease: changing the producer id")]
    SequenceTaken,
    /// The broker answers requests, but has not stored the lease record in time.
    #[error("the broker answers but stores no records: is its disk full or failing?")]
    NotStored,
    /// No answer came in time.
    #[error("no answer from a broker within {} s", ATTEMPT_MAX.as_secs())]
    Late,
}

/// A parsed lease record. For a few seconds, it makes the consumer `instance` the only active one among the consumers
/// with the same id.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Turn {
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
    ended: bool,
}

/// The result of an attempt to become or remain the active consumer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// This consumer is the active one.
    Ours {
        /// Whether another consumer with the same id was active before. If so, this consumer's own state is out of
        /// date.
        after_another: bool,
    },
    /// Another consumer of the same name is active.
    Others,
    /// No other consumer is active, but this one is not ready to evaluate rules, so the lease was not renewed.
    NotReady,
}

/// A lease that lets only one of several consumers with the same id be active at a time.
pub struct Lease {
    config: ClientConfig,
    clock: SharedClock,
    topic: String,
    pattern: Pattern,
    instance: String,
    /// The newest lease record, which names the active consumer, and the monotonic time at which it was first read.
    seen: Option<(Turn, u64)>,
    /// When this consumer last sent a record to become or remain active, by the monotonic clock.
    sent_ms: Option<u64>,
    /// The client that sent this consumer's newest lease record, with its epoch. It is reused, because it knows the
    /// next sequence number, and so that all lease records are sent over one connection.
    producer: Option<(u64, Producer)>,
    /// The last sequence number that was found taken, and the epoch in which it is.
    taken: Option<(u64, u64)>,
    /// Whether the current attempt waits for the broker to store a record.
    is_storing: bool,
    /// Whether this consumer has been ready to evaluate rules since its last lease record.
    is_ready: bool,
    /// Whether this consumer has evaluated rules since its last lease record.
    has_evaluated: bool,
    /// This consumer's status, such as its rules and mutes. Each of its lease records includes the status.
    watching: watch::Receiver<Watching>,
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
        watching: watch::Receiver<Watching>,
    ) -> Result<Self, aklight_common::PatternError> {
        let topic = format!("consumers/{consumer}");
        let head: String = consumer.chars().take(ID_CHARS_MAX).collect();
        // Lease records are sent under a producer id that holds only the beginning (`head`) of the consumer's id. A
        // hash of the whole id is added, so that two consumers whose ids begin alike get different producer ids.
        let hash = crc32c::crc32c(consumer.as_bytes());
        let config = ClientConfig {
            id: format!("{head}.turns.{hash:08x}"),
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
            seen: None,
            sent_ms: None,
            producer: None,
            taken: None,
            is_storing: false,
            is_ready: true,
            has_evaluated: false,
            watching,
        })
    }

    /// Returns the time at which this consumer's lease expires, by the monotonic clock. After that time, the
    /// consumer must not judge samples.
    fn valid_until_ms(&self) -> u64 {
        let valid_ms = u64::try_from(VALID_FOR.as_millis()).unwrap_or(0);
        self.sent_ms.map_or(0, |sent_ms| sent_ms + valid_ms)
    }

    /// Makes this consumer the active one or keeps it active, unless another consumer of the same name is active.
    ///
    /// # Errors
    /// Returns a [`LeaseError`] if the attempt fails. As far as this consumer knows, the lease is then unchanged.
    pub async fn step(&mut self) -> Result<Step, LeaseError> {
        self.timed(false).await
    }

    /// Releases the lease, so that another consumer with the same id can take over at once.
    ///
    /// # Errors
    /// [`LeaseError`]: if the lease could not be released, another consumer takes over only after [`TAKEN_OVER_AFTER`].
    pub async fn end(&mut self) -> Result<(), LeaseError> {
        if self.sent_ms.take().is_some() {
            self.timed(true).await?;
        }
        Ok(())
    }

    async fn timed(&mut self, ending: bool) -> Result<Step, LeaseError> {
        self.is_storing = false;
        let attempt = tokio::time::timeout(ATTEMPT_MAX, self.attempt(ending)).await;
        let late = if self.is_storing { LeaseError::NotStored } else { LeaseError::Late };
        let step = attempt.unwrap_or(Err(late));
        if step.is_err() && !self.config.brokers.is_empty() {
            // A broker that hangs or is cut off from the others would otherwise fail every attempt.
            self.config.brokers.rotate_left(1);
        }
        step
    }

    async fn attempt(&mut self, ending: bool) -> Result<Step, LeaseError> {
        let mut client = Client::connect(self.config.clone()).await?;
        // The next attempt begins with the broker that has answered, and does not wait for the others again.
        let answered = self.config.brokers.iter().position(|broker| broker == client.broker());
        self.config.brokers.rotate_left(answered.unwrap_or(0));
        let newest = client.last(&self.pattern).await?.pop();
        let newest = newest.as_ref().map(turn);
        let now_ms = self.clock.monotonic_ms();
        if self.seen.as_ref().map(|(turn, _)| turn) != newest.as_ref() {
            self.seen = newest.clone().map(|turn| (turn, now_ms));
        }
        let ours = newest.as_ref().is_none_or(|turn| turn.instance == self.instance);
        if ending && !ours {
            return Ok(Step::Others);
        }
        if let Some((turn, since_ms)) = &self.seen
            && !ours
            && !turn.ended
        {
            let seen_for = Duration::from_millis(now_ms.saturating_sub(*since_ms));
            if self.sent_ms.take().is_some() || seen_for < TAKEN_OVER_AFTER {
                return Ok(Step::Others);
            }
        }
        if !self.is_ready && !ending {
            return Ok(Step::NotReady);
        }
        let sequence = match &newest {
            Some(turn) => turn.sequence.saturating_add(1),
            None => self.first_sequence(&mut client).await?,
        };
        let attempt = self.clock.wall_us();
        let epoch = match self.taken {
            Some((taken, epoch)) if taken == sequence => epoch.wrapping_add(1),
            _ => newest.as_ref().map_or(0, |turn| turn.epoch),
        };
        let stored = self.store(&mut client, (sequence, epoch), attempt, ending).await?;
        // A competitor's record would be newer than the one that both have read.
        let is_older = |stored: &Turn| {
            let is_before =
                |it: &Turn| it.partition == stored.partition && stored.offset <= it.offset;
            newest.as_ref().is_some_and(is_before)
        };
        let Some(stored) = stored.filter(|stored| !is_older(stored)) else {
            self.taken = Some((sequence, epoch));
            return Err(LeaseError::SequenceTaken);
        };
        if stored.instance != self.instance {
            debug!(instance = stored.instance, "another consumer of this name took the turn first");
            self.seen = Some((stored, self.clock.monotonic_ms()));
            return Ok(Step::Others);
        }
        // The broker may return the lease record of an earlier attempt that used the same sequence number. That old
        // record does not renew the lease, because another consumer may have taken over since.
        if stored.attempt != attempt {
            return Err(LeaseError::Behind);
        }
        self.seen = Some((stored, now_ms));
        if !ending {
            self.sent_ms = Some(now_ms);
        }
        Ok(Step::Ours { after_another: !ours })
    }

    /// Returns the sequence number to start with when the log contains no lease record. The number is above the
    /// sequence numbers of all lease records that were deleted from the log.
    async fn first_sequence(&self, client: &mut Client) -> Result<u64, LeaseError> {
        let partitions = client.cluster().await?.partitions;
        let count = u32::try_from(partitions.len()).unwrap_or(u32::MAX).max(1);
        // Use the start offset of the partition that holds the lease records (`own`). Another partition's start offset
        // could be far higher. After a sequence number that high, the broker would refuse records with lower numbers as
        // too old.
        let own = Partitioner::new(count).route(self.topic.as_bytes());
        let own = partitions.iter().find(|partition| partition.id == own);
        Ok(own.map_or(0, |partition| partition.start.0) + 1)
    }

    /// Tries to store a lease record that makes this consumer the active one. Returns the record that the broker has
    /// stored under `sequence`. If another consumer used this sequence number first, the result is that consumer's
    /// record. Returns `None` if the sequence number is used up and there is no lease record under it.
    async fn store(
        &mut self,
        client: &mut Client,
        (sequence, epoch): (u64, u64),
        attempt: u64,
        ending: bool,
    ) -> Result<Option<Turn>, LeaseError> {
        let mut payload = json!({
            "ts": self.clock.wall_ms(),
            "value": u8::from(!ending),
            "unit": "consumer",
            "instance": self.instance,
            "attempt": attempt,
            "sequence": sequence,
            "epoch": epoch,
            "evaluating": self.has_evaluated,
            "state": if ending { "ended" } else { "working" },
        });
        if let (Some(payload), Ok(Value::Object(watching))) =
            (payload.as_object_mut(), serde_json::to_value(&*self.watching.borrow_and_update()))
        {
            payload.extend(watching);
        }
        let payload = payload.to_string();
        let mut config = self.config.clone();
        if epoch > 0 {
            config.id = format!("{}.{epoch}", config.id);
        }
        let producer = match self.producer.take() {
            Some((of, kept)) if of == epoch && kept.next_sequence() == sequence => kept,
            _ => Producer::open(config, sequence, Arc::clone(&self.clock)),
        };
        self.is_storing = true;
        let sent = producer.send(&self.topic, self.topic.as_bytes(), payload.as_bytes()).await;
        self.is_storing = false;
        let stored = match sent {
            Err(error) if error.code == ErrorCode::BadSequence => return Ok(None),
            sent => sent.map_err(LeaseError::Refused)?,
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
    ) -> Result<Option<Turn>, LeaseError> {
        let (pattern, partition) = (self.pattern.clone(), Some(partition));
        // The FETCH waits for the lease record, because the connected broker may be a follower that has not received it
        // yet.
        let wait_ms = 2_000;
        let request = FetchRequest { pattern, offset, partition, max: 1, wait_ms };
        let fetched = match client.fetch(&request).await {
            Err(ClientError::Refused(error)) if error.code == ErrorCode::OffsetOutOfRange => {
                return Ok(None);
            }
            fetched => fetched?,
        };
        let message = fetched.messages.iter().find(|message| message.offset == offset);
        // A broker that has not read past the offset may simply lack the record, which may be a competitor's.
        if message.is_none() && fetched.next.iter().all(|(_, next)| *next <= offset) {
            return Err(LeaseError::Unreadable(offset));
        }
        Ok(message.map(turn))
    }
}

/// Parses a lease record, which is stored under `consumers/{id}`. A record that names no consumer process (`instance`)
/// is treated as a released lease, so any consumer may take over.
fn turn(message: &Message) -> Turn {
    let Message { partition, offset, .. } = *message;
    let record: Value = serde_json::from_slice(&message.payload).unwrap_or_default();
    let instance = record["instance"].as_str().unwrap_or_default().to_owned();
    let ended = instance.is_empty() || record["state"] == "ended";
    let attempt = record["attempt"].as_u64().unwrap_or_default();
    let sequence = record["sequence"].as_u64().unwrap_or(u64::MAX).min(offset.0 + 1);
    let epoch = record["epoch"].as_u64().unwrap_or_default();
    // Earlier releases do not write this field.
    let evaluating = !ended && record["evaluating"] != false;
    Turn { partition, offset, sequence, epoch, evaluating, instance, attempt, ended }
}

/// Which of several consumers of the same name is active.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Turns {
    /// It is not known yet which consumer is active.
    Unknown,
    /// Another consumer is active.
    Others,
    /// This consumer is active.
    Ours {
        /// When this consumer must stop judging samples unless it has renewed its lease, in milliseconds of the
        /// monotonic clock.
        until_ms: u64,
        /// How many times this consumer has taken over from another consumer since this process was started.
        others: u32,
    },
}

/// Makes this consumer the active one as soon as no other is, and keeps it active until `stop` is signalled.
pub async fn keep(
    mut lease: Lease,
    turns: watch::Sender<Turns>,
    progress: Progress,
    mut stop: oneshot::Receiver<()>,
) {
    let mut others = 0;
    let mut failing = false;
    // The last failed login that was logged, and the number of failed logins in a row.
    let (mut denied, mut denials) = (None, 0_u32);
    loop {
        lease.is_ready = progress.ready_ms() >= lease.sent_ms;
        lease.has_evaluated = lease.sent_ms.is_some() && progress.evaluated_ms() >= lease.sent_ms;
        let seen_before = lease.seen.as_ref().map(|(turn, _)| turn.offset);
        let step = tokio::select! {
            step = lease.step() => step,
            _ = &mut stop => break,
        };
        progress.set_error(Component::Lease, step.as_ref().err().map(ToString::to_string));
        if step.is_ok() {
            (failing, denied, denials) = (false, None, 0);
        }
        let wait = match step {
            Ok(Step::Ours { after_another }) => {
                others += u32::from(after_another);
                let until_ms = lease.valid_until_ms();
                turns.send_replace(Turns::Ours { until_ms, others });
                RENEW_EVERY
            }
            Ok(Step::Others) => {
                // The first record that is read may be of any age, so only a later one shows progress.
                if let (Some(before), Some((turn, _))) = (seen_before, &lease.seen)
                    && turn.offset != before
                    && turn.evaluating
                {
                    progress.mark_evaluated();
                }
                turns.send_replace(Turns::Others);
                LOOK_EVERY
            }
            Ok(Step::NotReady) => LOOK_EVERY,
            Err(LeaseError::Client(ClientError::Login { broker, error })) => {
                if denied.as_ref() != Some(&error) {
                    warn!("waiting for this consumer's turn: {broker}: {error}; trying again");
                    denied = Some(error);
                }
                denials = denials.saturating_add(1);
                LOOK_EVERY.max(Backoff::default().ceiling(denials))
            }
            Err(error) => {
                // The error is logged once, because the check is repeated every second and the reason seldom changes.
                if !std::mem::replace(&mut failing, true) {
                    warn!(%error, "cannot check whether it is this consumer's turn: trying again");
                }
                LOOK_EVERY
            }
        };
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            // Each lease record includes `watching`, which lists this consumer's rules and mutes, among other things.
            // If `watching` changes, the lease is renewed at once, so that the web page soon shows the change.
            Ok(()) = lease.watching.changed(), if wait == RENEW_EVERY => {}
            _ = &mut stop => break,
        }
    }
    if let Err(error) = lease.end().await {
        debug!(%error, "the end of this turn is not stored: others wait until it expires");
    }
}
