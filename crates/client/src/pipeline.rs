//! The producer's side of the protocol without sockets: the records that were sent, their results, and the records to
//! send again.
//!
//! The input is bytes and the current time, the output is bytes and events. [`super::blocking`] and [`super::Producer`]
//! add the sockets. Every record is sent as PRODUCE_ONCE under its own sequence number until a broker has acknowledged
//! or rejected it:
//!
//! ```text
//!  send ──► unsent ──fill──► in_flight ─┬─ACK──────────────► Stored
//!             ▲                   │     └─permanent error──► Rejected
//!             └───────────────────┘
//! ```
//!
//! Records go back to `unsent` when the connection is lost, and after a temporary error (`busy` or `unavailable`).
//! After a temporary error, no record is sent for a while, and until all records in flight have a reply. These may be
//! rejected too, for example because their topic has moved to a new stream, and no later record must overtake them. A
//! record that no broker would accept is rejected by `send` itself. The error `unauthorized` is about the connection
//! and not about a record, so it ends the connection.
//!
//! Invariants: `records` holds the unacknowledged records by sequence number. Each of these numbers is in either
//! `unsent` or `in_flight`, and these two hold nothing else. The highest and the lowest number differ by less than
//! [`SEQUENCE_WINDOW`]. Replies arrive in the order of `in_flight`. Removing a record always creates an event, so every
//! record gets exactly one result.
//!
//! A producer that needs no offsets can compress. It then sends its waiting records as one BATCH, and gets cumulative
//! acknowledgements. If a broker refuses a batch, the connection is closed, and the next one has plain commands.
//!
//! If the reply for a record is `unavailable` for [`STUCK_MS_MAX`], the connection is closed, because
//! the broker may be partitioned from a leader that the next broker can reach.
//!
//! Records are sent in the order of their sequence numbers, even after a reconnection. After a temporary error, the
//! broker also refuses the records of that partition that are in flight behind the rejected one, so they are stored in
//! that order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use aklight_common::limits::{LINE_BYTES_MAX, SEQUENCE_WINDOW};
use aklight_common::record::RecordAttributes;
use aklight_common::topic::check_topic;
use aklight_protocol::wire::command::check_client_id;
use aklight_protocol::wire::{
    Command, ErrorCode, Line, LineDecoder, ProduceOptions, ProducerMode, Reply, WireError, batch,
};
use bytes::{Bytes, BytesMut};

use super::config::{ClientConfig, Handshake, prefixed, timeout_to_ms};
use super::disconnect::DisconnectReason;
use super::types::RecordMetadata;

/// The maximum total size of the unacknowledged records, in bytes. Their number is limited too
/// ([`SEQUENCE_WINDOW`]), but that limit alone would allow 8 GiB if all lines had the maximum length. A
/// single record is always accepted, whatever its size.
const UNACKED_BYTES_MAX: usize = 64 << 20;

/// The size of the output buffer, in bytes, at which no more records are added to it. It is large enough to fill the
/// socket's buffer with one write, and small enough that a pause after a temporary error takes effect soon.
const OUT_BYTES_MAX: usize = 256 << 10;

/// Commands below this total size in bytes are not compressed, because they would hardly shrink.
const BATCH_BYTES_MIN: usize = 256;

/// How long a broker may keep rejecting a record with `unavailable` before the client tries another broker. The time
/// counts from the first such reply. It is longer than an election (a second or two), because during an election no
/// other broker could store the record either. A broker may wait up to five seconds before it replies `unavailable`. If
/// it waits that long each time, the client switches at the second reply.
const STUCK_MS_MAX: u64 = 3_000;

/// The error when no record can be added, because the unacknowledged records have reached their maximum number or total
/// size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too many records are unacknowledged: send this one again later")]
pub struct WindowFull;

/// The sequence number of a record, and its final result: it is stored durably, or rejected permanently.
pub(crate) type DeliveryResult = (u64, Result<RecordMetadata, WireError>);

/// A rejected record, and the time of its first rejection.
#[derive(Debug, Clone, Copy)]
struct StuckRecord {
    sequence: u64,
    since_ms: u64,
}

#[derive(Debug)]
struct UnackedRecord {
    line: Bytes,
    /// The byte range of the topic's name within `line`.
    topic: Range<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConnectionPhase {
    Offline,
    /// AUTH and REGISTER_PRODUCER were sent, and neither has a reply yet.
    LoggingIn,
    /// REGISTER_PRODUCER was sent and has no reply yet.
    Registering,
    /// REGISTER_PRODUCER was sent again on an existing connection, to change the id. Records wait for the reply.
    ChangingId,
    Ready,
}

/// The state of one producer. This type has no `Debug`, because the buffer `out` may hold the login key.
pub(crate) struct ProducerPipeline {
    config: ClientConfig,
    /// The text that is put before the producer id on this connection: `KEY_ID:`, or nothing.
    id_prefix: String,
    next_sequence: u64,
    records: BTreeMap<u64, UnackedRecord>,
    unsent: BTreeSet<u64>,
    in_flight: VecDeque<u64>,
    bytes: usize,
    phase: ConnectionPhase,
    decoder: LineDecoder,
    out: BytesMut,
    results: Vec<DeliveryResult>,
    /// The time at which the client began to wait for the next reply. `None` if no reply is expected.
    waiting_since_ms: Option<u64>,
    /// The time until which no record is sent, after a temporary error.
    paused_until_ms: Option<u64>,
    retryable_errors: u32,
    /// The sequence number of a record that the broker rejected because it knew no leader, and the time of the first
    /// such rejection.
    stuck: Option<StuckRecord>,
    /// Whether the broker has acknowledged or permanently rejected a record on this connection, which proves that it
    /// can serve requests.
    made_progress: bool,
    mode: ProducerMode,
    compresses: bool,
    /// The first sequence number of each BATCH that has no reply yet.
    batches: VecDeque<u64>,
    /// The records that a broker has acknowledged cumulatively, and that the caller has not taken yet.
    acknowledged: Vec<u64>,
}

impl ProducerPipeline {
    pub(crate) fn new(config: ClientConfig, next_sequence: u64) -> Self {
        let decoder = LineDecoder::new(LINE_BYTES_MAX);
        Self {
            config,
            id_prefix: String::new(),
            // Sequences are counted from 1.
            next_sequence: next_sequence.max(1),
            records: BTreeMap::new(),
            unsent: BTreeSet::new(),
            in_flight: VecDeque::new(),
            bytes: 0,
            phase: ConnectionPhase::Offline,
            decoder,
            out: BytesMut::new(),
            results: Vec::new(),
            waiting_since_ms: None,
            paused_until_ms: None,
            retryable_errors: 0,
            stuck: None,
            made_progress: false,
            mode: ProducerMode::PerRecord,
            compresses: false,
            batches: VecDeque::new(),
            acknowledged: Vec::new(),
        }
    }

    /// Makes the producer compress. Its stored records are then reported by [`Self::take_acknowledged`]. Call it before
    /// the first connection.
    pub(crate) fn enable_compression(&mut self) {
        self.mode = ProducerMode::Cumulative;
        self.compresses = true;
    }

    pub(crate) fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    pub(crate) fn unacked(&self) -> usize {
        self.records.len()
    }

    /// Adds a record under the next sequence number.
    pub(crate) fn send(
        &mut self,
        topic: &str,
        key: &[u8],
        payload: &[u8],
    ) -> Result<u64, WindowFull> {
        let sequence = self.next_sequence;
        self.add(sequence, topic, key, payload, RecordAttributes::NONE)?;
        Ok(sequence)
    }

    /// Adds a record that may have headers, under a sequence number that the caller chooses.
    pub(crate) fn add(
        &mut self,
        sequence: u64,
        topic: &str,
        key: &[u8],
        payload: &[u8],
        attributes: RecordAttributes<'_>,
    ) -> Result<(), WindowFull> {
        if self.records.contains_key(&sequence) {
            // A record with this sequence number is already pending. It is not added again, so the caller gets only one
            // result.
            return Ok(());
        }
        if let Err(error) = check_record(sequence, topic) {
            self.reject_unsent(sequence, error);
            return Ok(());
        }

        let mut line = Vec::with_capacity(topic.len() + key.len() + payload.len() + 48);
        let key = key.into();
        let payload = payload.into();
        let (command, pipes_before_topic) = if attributes.is_none() {
            (
                Command::ProduceOnce {
                    sequence,
                    topic,
                    key,
                    payload,
                },
                2,
            )
        } else {
            let attributes = attributes.to_buf();
            let options = Box::new(ProduceOptions {
                sequence: Some(sequence),
                attributes,
            });
            (
                Command::ProduceWith {
                    options,
                    topic,
                    key,
                    payload,
                },
                3,
            )
        };

        command.encode(&mut line);
        if line.len() - 1 > self.config.line_bytes_max {
            let text = format!(
                "a line must have at most {} bytes, but this record needs {}: send a smaller record",
                self.config.line_bytes_max,
                line.len() - 1
            );
            self.reject_unsent(sequence, ErrorCode::TooLarge.with_message(&text));
            return Ok(());
        }

        if !self.has_capacity(sequence, line.len()) {
            return Err(WindowFull);
        }

        let topic_start = memchr::memchr_iter(b'|', &line)
            .nth(pipes_before_topic - 1)
            .map_or(0, |index| index + 1);
        let topic = topic_start..topic_start + topic.len();
        self.bytes += line.len();
        self.records.insert(
            sequence,
            UnackedRecord {
                line: line.into(),
                topic,
            },
        );
        self.unsent.insert(sequence);
        self.next_sequence = self.next_sequence.max(sequence.saturating_add(1));
        Ok(())
    }

    fn has_capacity(&self, sequence: u64, line_bytes: usize) -> bool {
        let (Some((lowest, _)), Some((highest, _))) = (
            self.records.first_key_value(),
            self.records.last_key_value(),
        ) else {
            return true;
        };
        let span = sequence.max(*highest) - sequence.min(*lowest);
        span < SEQUENCE_WINDOW && self.bytes + line_bytes <= UNACKED_BYTES_MAX
    }

    fn reject_unsent(&mut self, sequence: u64, error: WireError) {
        self.next_sequence = self.next_sequence.max(sequence.saturating_add(1));
        self.results.push((sequence, Err(error)));
    }

    /// Changes the producer id. While there is a connection, all records must have been acknowledged before this call.
    /// Otherwise the unacknowledged records are sent under the new id.
    pub(crate) fn set_id(&mut self, id: &str, now_ms: u64) -> Result<(), DisconnectReason> {
        if !matches!(
            self.phase,
            ConnectionPhase::Offline | ConnectionPhase::Ready
        ) {
            return Err(DisconnectReason::other(
                "the broker has not yet confirmed the last registration",
            ));
        }

        id.clone_into(&mut self.config.id);
        if self.phase == ConnectionPhase::Ready {
            debug_assert!(
                self.records.is_empty(),
                "a reply would be for the previous id"
            );
            self.register(now_ms)?;
            self.phase = ConnectionPhase::ChangingId;
        }
        Ok(())
    }

    /// Starts to log in and to register with the broker on a new connection.
    pub(super) fn on_connected(
        &mut self,
        handshake: Handshake,
        now_ms: u64,
    ) -> Result<(), DisconnectReason> {
        debug_assert_eq!(
            self.phase,
            ConnectionPhase::Offline,
            "one connection at a time"
        );
        self.out.extend_from_slice(&handshake.auth);
        self.id_prefix = handshake.id_prefix;
        self.register(now_ms)?;
        self.phase = if handshake.auth.is_empty() {
            ConnectionPhase::Registering
        } else {
            ConnectionPhase::LoggingIn
        };
        Ok(())
    }

    fn register(&mut self, now_ms: u64) -> Result<(), DisconnectReason> {
        let id = prefixed(&self.id_prefix, &self.config.id);
        let id = check_client_id(id.as_bytes()).map_err(DisconnectReason::Other)?;
        let mut line = Vec::new();
        Command::RegisterProducer {
            id,
            mode: self.mode,
        }
        .encode(&mut line);
        self.out.extend_from_slice(&line);
        self.waiting_since_ms = Some(now_ms);
        Ok(())
    }

    /// Resets the state after the connection was lost. Every unacknowledged record will be sent again.
    pub(crate) fn on_disconnected(&mut self) {
        self.phase = ConnectionPhase::Offline;
        self.decoder = LineDecoder::new(LINE_BYTES_MAX);
        self.out.clear();
        self.unsent.extend(self.in_flight.drain(..));
        self.batches.clear();
        self.waiting_since_ms = None;
        self.paused_until_ms = None;
        self.retryable_errors = 0;
        self.stuck = None;
        self.made_progress = false;
        debug_assert_eq!(self.unsent.len(), self.records.len());
    }

    /// Processes bytes from the broker. An error ends the connection; its text is the reason.
    pub(crate) fn on_input(&mut self, bytes: &[u8], now_ms: u64) -> Result<(), DisconnectReason> {
        self.decoder.buffer().extend_from_slice(bytes);
        while let Some(line) = self.decoder.next_line() {
            let Line::Complete(line) = line else {
                return Err(DisconnectReason::other(
                    "the broker sent a line that is too long to be a reply",
                ));
            };
            let reply = Reply::decode(&line).map_err(DisconnectReason::other)?;
            self.handle_reply(reply, now_ms)?;
        }
        Ok(())
    }

    fn handle_reply(&mut self, reply: Reply<'_>, now_ms: u64) -> Result<(), DisconnectReason> {
        let is_reply_to_batch =
            !self.batches.is_empty() && self.batches.front() == self.in_flight.front();
        match (self.phase, reply) {
            (ConnectionPhase::Registering | ConnectionPhase::ChangingId, Reply::Ok) => {
                self.phase = ConnectionPhase::Ready
            }
            (ConnectionPhase::LoggingIn, Reply::Ok) => {
                self.phase = ConnectionPhase::Registering;
                return Ok(());
            }
            (_, Reply::Err(error)) if error.code == ErrorCode::Unauthorized => {
                return Err(DisconnectReason::Denied(error));
            }
            (
                ConnectionPhase::LoggingIn
                | ConnectionPhase::Registering
                | ConnectionPhase::ChangingId,
                Reply::Err(error),
            ) => {
                if error.code.is_auth_error() {
                    return Err(DisconnectReason::Denied(error));
                }
                return Err(DisconnectReason::Other(format!(
                    "the broker rejected the registration: {error}"
                )));
            }
            (ConnectionPhase::Ready, Reply::Ok) if is_reply_to_batch => {
                self.batches.pop_front();
            }
            (ConnectionPhase::Ready, Reply::Err(error)) if is_reply_to_batch => {
                // A temporary error is the last line of a connection that the broker closes.
                self.compresses = error.code.is_retryable();
                return Err(DisconnectReason::Ended(error));
            }
            (ConnectionPhase::Ready, Reply::Acks(count))
                if self.mode == ProducerMode::Cumulative =>
            {
                for _ in 0..count {
                    let sequence = self.in_flight.pop_front().ok_or_else(|| {
                        DisconnectReason::other("the broker sent too many replies")
                    })?;
                    self.take(sequence);
                    self.acknowledged.push(sequence);
                }
                self.made_progress = true;
                self.retryable_errors = 0;
            }
            (
                ConnectionPhase::Ready,
                Reply::Ack {
                    topic,
                    offset,
                    partition,
                },
            ) => {
                let sequence = self
                    .in_flight
                    .pop_front()
                    .ok_or_else(|| DisconnectReason::other("the broker sent too many replies"))?;
                let record = self.take(sequence);
                if record.line.get(record.topic.clone()) != Some(topic.as_bytes()) {
                    // The ACK names a different topic, so it belongs to another record. This record stays
                    // unacknowledged.
                    self.restore(sequence, record);
                    return Err(DisconnectReason::Other(format!(
                        "the broker acknowledged '{topic}' in the wrong order"
                    )));
                }

                self.made_progress = true;
                self.retryable_errors = 0;
                self.results
                    .push((sequence, Ok(RecordMetadata { offset, partition })));
            }
            (ConnectionPhase::Ready, Reply::Err(error)) => {
                let Some(sequence) = self.in_flight.pop_front() else {
                    return Err(DisconnectReason::Ended(error));
                };
                if error.code.is_retryable() {
                    self.unsent.insert(sequence);
                    self.pause(now_ms);
                    self.check_stuck(sequence, &error, now_ms)?;
                } else {
                    self.take(sequence);
                    self.made_progress = true;
                    self.results.push((sequence, Err(error)));
                }
            }
            (_, reply) => {
                return Err(DisconnectReason::Other(format!(
                    "the broker sent an unexpected line: {reply:?}"
                )));
            }
        }
        self.waiting_since_ms = (!self.in_flight.is_empty()).then_some(now_ms);
        Ok(())
    }

    fn take(&mut self, sequence: u64) -> UnackedRecord {
        let record = self
            .records
            .remove(&sequence)
            .expect("an in-flight record is in `records`");
        self.stuck = self.stuck.filter(|stuck| stuck.sequence != sequence);
        self.bytes -= record.line.len();
        record
    }

    fn restore(&mut self, sequence: u64, record: UnackedRecord) {
        self.bytes += record.line.len();
        self.records.insert(sequence, record);
        self.in_flight.push_front(sequence);
    }

    /// Returns an error if the broker has kept rejecting a record with `unavailable` for too long. The error ends the
    /// connection, so that the client tries another broker.
    fn check_stuck(
        &mut self,
        sequence: u64,
        error: &WireError,
        now_ms: u64,
    ) -> Result<(), DisconnectReason> {
        if error.code != ErrorCode::Unavailable {
            return Ok(());
        }

        // `self.stuck` holds the sequence number of the first rejected record, and the time of its first rejection.
        // Timing this one record is enough, because the broker rejects the others too.
        let stuck = *self.stuck.get_or_insert(StuckRecord {
            sequence,
            since_ms: now_ms,
        });
        if stuck.sequence == sequence && now_ms >= stuck.since_ms + STUCK_MS_MAX {
            let waited_ms = now_ms - stuck.since_ms;
            return Err(DisconnectReason::Other(format!(
                "the broker could not store a record for {waited_ms} ms: {error}"
            )));
        }
        Ok(())
    }

    fn pause(&mut self, now_ms: u64) {
        // If sending is already paused, the pause is not extended. When many records are in flight, the broker rejects
        // many in a row, and these rejections should cause only one pause.
        if self.paused_until_ms.is_none() {
            let wait_ms = self.config.backoff.delay(self.retryable_errors).as_millis() as u64;
            self.retryable_errors = self.retryable_errors.saturating_add(1);
            self.paused_until_ms = Some(now_ms + wait_ms);
        }
    }

    /// Returns the time at which a pause ends. Returns `None` while a record in flight may still be rejected.
    fn resume_ms(&self) -> Option<u64> {
        if self.in_flight.is_empty() {
            self.paused_until_ms
        } else {
            None
        }
    }

    /// Moves records to the output buffer until it is full. Call it before writing.
    pub(crate) fn fill(&mut self, now_ms: u64) {
        if self.resume_ms().is_some_and(|until| now_ms >= until) {
            self.paused_until_ms = None;
        }
        if self.phase != ConnectionPhase::Ready || self.paused_until_ms.is_some() {
            return;
        }

        let start = self.out.len();
        let first = self.unsent.first().copied();
        while self.out.len() < OUT_BYTES_MAX {
            let Some(sequence) = self.unsent.pop_first() else {
                break;
            };
            let record = &self.records[&sequence];
            self.out.extend_from_slice(&record.line);
            self.in_flight.push_back(sequence);
            self.waiting_since_ms.get_or_insert(now_ms);
        }

        let commands = &self.out[start..];
        if self.compresses
            && (BATCH_BYTES_MIN..=batch::COMMANDS_BYTES_MAX).contains(&commands.len())
            && let Some(line) = batch::encode(commands)
            && line.len() <= self.config.line_bytes_max
        {
            self.out.truncate(start);
            self.out.extend_from_slice(&line);
            self.batches.extend(first);
        }
    }

    /// Returns the output buffer. After a write to the socket, the caller removes the written bytes from the
    /// front of the buffer.
    pub(crate) fn out(&mut self) -> &mut BytesMut {
        &mut self.out
    }

    /// Whether there is something to write, now or after a call of `fill`.
    pub(crate) fn wants_write(&self) -> bool {
        let may_send = self.phase == ConnectionPhase::Ready && self.paused_until_ms.is_none();
        !self.out.is_empty() || may_send && !self.unsent.is_empty()
    }

    pub(crate) fn is_ready(&self) -> bool {
        matches!(
            self.phase,
            ConnectionPhase::Ready | ConnectionPhase::ChangingId
        )
    }

    pub(crate) fn has_made_progress(&self) -> bool {
        self.made_progress
    }

    /// Returns the time at which `fill` or `check_timeout` must be called even if nothing arrives.
    pub(crate) fn wake_ms(&self) -> Option<u64> {
        let timeout_ms = self
            .waiting_since_ms
            .map(|since| since + self.reply_timeout_ms());
        [timeout_ms, self.resume_ms()].into_iter().flatten().min()
    }

    /// Returns an error, which ends the connection, if the broker has not replied in time.
    pub(crate) fn check_timeout(&self, now_ms: u64) -> Result<(), DisconnectReason> {
        let limit_ms = self.reply_timeout_ms();
        match self.waiting_since_ms {
            Some(since) if now_ms >= since + limit_ms => Err(DisconnectReason::Other(format!(
                "the broker did not respond within {limit_ms} ms"
            ))),
            _ => Ok(()),
        }
    }

    fn reply_timeout_ms(&self) -> u64 {
        let limit = match self.phase {
            ConnectionPhase::LoggingIn
            | ConnectionPhase::Registering
            | ConnectionPhase::ChangingId => self.config.handshake_timeout,
            ConnectionPhase::Offline | ConnectionPhase::Ready => self.config.request_timeout,
        };
        timeout_to_ms(limit)
    }

    /// Returns the sequence numbers that were acknowledged cumulatively since the last call.
    pub(crate) fn take_acknowledged(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.acknowledged)
    }

    /// Returns the result of each other record that was completed since the last call.
    pub(crate) fn take_results(&mut self) -> Vec<DeliveryResult> {
        std::mem::take(&mut self.results)
    }
}

/// Checks a record before it is sent to a broker. The client checks the topic itself, because an invalid one could
/// break the framing of the protocol.
fn check_record(sequence: u64, topic: &str) -> Result<(), WireError> {
    if sequence == 0 {
        return Err(ErrorCode::BadSequence.with_message("sequences are counted from 1"));
    }
    check_topic(topic.as_bytes())
        .map_err(|error| ErrorCode::BadTopic.with_message(&error.to_string()))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a pipeline that is registered and has sent `count` records at time 0.
    fn pipeline_with_in_flight(count: usize) -> ProducerPipeline {
        let mut pipeline = ProducerPipeline::new(ClientConfig::new(Vec::new(), "p"), 1);
        pipeline
            .on_connected(Handshake::default(), 0)
            .expect("a valid id");
        pipeline.on_input(b"OK\n", 0).expect("registered");
        for n in 0..count {
            pipeline
                .send(&format!("t/{n}"), b"", b"x")
                .expect("capacity");
        }

        pipeline.fill(0);
        pipeline.out().clear();
        assert_eq!(pipeline.in_flight.len(), count);
        pipeline
    }

    /// Returns the length of the pause that the pipeline makes after `errors` consecutive temporary
    /// errors.
    fn pause_ms(errors: usize) -> u64 {
        let mut pipeline = pipeline_with_in_flight(1);
        let mut now_ms = 0;
        for n in 1..=errors {
            pipeline
                .on_input(b"ERR|busy|later\n", now_ms)
                .expect("taken");
            let until_ms = pipeline.wake_ms().expect("a pause has an end");
            if until_ms > now_ms {
                pipeline.fill(until_ms - 1);
                assert!(
                    pipeline.out().is_empty() && !pipeline.wants_write(),
                    "within the pause"
                );
            }

            pipeline.fill(until_ms);
            assert!(
                pipeline.out().starts_with(b"PRODUCE_ONCE|1|t/0|"),
                "the same sequence"
            );

            pipeline.out().clear();
            if n == errors {
                return until_ms - now_ms;
            }
            now_ms = until_ms;
        }
        0
    }

    #[test]
    fn backoff_grows_while_a_broker_is_busy() {
        let longest = |errors| (0..100).map(|_| pause_ms(errors)).max().unwrap_or(0);
        let first = longest(1);
        let fifth = longest(5);
        assert!(first > 0 && first <= 100, "{first}");
        assert!(fifth > 200 && fifth <= 1600, "{fifth}");
    }

    #[test]
    fn no_new_record_overtakes_one_that_may_still_be_rejected() {
        let mut pipeline = pipeline_with_in_flight(2);
        pipeline
            .on_input(b"ERR|unavailable|moved\n", 0)
            .expect("taken");
        pipeline.send("t/2", b"", b"x").expect("capacity");
        pipeline.fill(1_000);
        assert!(!pipeline.wants_write() && pipeline.wake_ms() > Some(1_000));

        pipeline
            .on_input(b"ERR|unavailable|moved\n", 1_000)
            .expect("taken");
        pipeline.fill(1_000);
        assert_eq!(pipeline.in_flight, [1, 2, 3]);
    }

    #[test]
    fn a_revoked_key_ends_the_connection_and_rejects_no_record() {
        let mut pipeline = pipeline_with_in_flight(2);
        let reason = pipeline
            .on_input(b"ERR|unauthorized|revoked\n", 0)
            .expect_err("the end");
        assert!(reason.is_login_failure(), "{reason}");
        pipeline.on_disconnected();
        assert_eq!((pipeline.unacked(), pipeline.take_results().len()), (2, 0));
    }

    #[test]
    fn the_id_is_not_changed_while_a_registration_is_pending() {
        let mut pipeline = pipeline_with_in_flight(0);
        pipeline.set_id("second", 0).expect("a valid id");
        assert!(pipeline.set_id("third", 0).is_err());
        pipeline.on_input(b"OK\n", 0).expect("registered");
        pipeline.out().clear();
        pipeline.set_id("third", 0).expect("a valid id");
        assert!(pipeline.out().starts_with(b"REGISTER_PRODUCER|third"));
    }

    #[test]
    fn an_out_of_order_reply_ends_the_connection_and_is_ignored() {
        for unexpected in ["ACK|t/1|0|0\n", "OK\n", "PONG|x\n", "ACKS|1\n", "END|0\n"] {
            let mut pipeline = pipeline_with_in_flight(2);
            assert!(
                pipeline.on_input(unexpected.as_bytes(), 0).is_err(),
                "{unexpected}"
            );
            pipeline.on_disconnected();
            assert_eq!(
                (pipeline.unacked(), pipeline.take_results().len()),
                (2, 0),
                "{unexpected}"
            );
        }

        let mut pipeline = pipeline_with_in_flight(1);
        let twice = pipeline.on_input(b"ACK|t/0|0|0\nACK|t/0|1|0\n", 0);
        assert!(twice.is_err() && pipeline.take_results().len() == 1);
    }
}
