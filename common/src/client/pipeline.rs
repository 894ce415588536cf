//! The producer's side of the protocol without sockets: the records that were sent, their answers, and the records to
//! send again.
//!
//! The input is bytes and the current time, the output is bytes and events. [`super::blocking`] and [`super::Producer`]
//! add the sockets. Every record is sent as PRODUCE_ONCE under its own sequence number until a broker has answered it:
//!
//! ```text
//!  send ──► unsent ──fill──► in_flight ─┬─ACK──────────────► Stored
//!             ▲                   │     └─permanent error──► Refused
//!             └───────────────────┘
//! ```
//!
//! Records go back to `unsent` when the connection is lost, and after a temporary error (`busy` or `unavailable`).
//! After a temporary error, no record is sent for a while. A record that no broker would accept is refused by `send`
//! itself. The error `unauthorized` is about the connection and not about a record, so it ends the connection.
//!
//! Invariants: `records` holds the unanswered records by sequence number. Each of these numbers is in either `unsent`
//! or `in_flight`, and these two hold nothing else. The highest and the lowest number differ by less than
//! [`SEQUENCE_WINDOW`]. Answers arrive in the order of `in_flight`. Removing a record always creates an event, so every
//! record is answered once.
//!
//! If the answer for a record is `unavailable` again and again for [`STUCK_MS_MAX`], the connection is closed, because
//! the broker may be cut off from a leader that the next broker can reach.
//!
//! Records are sent in the order of their sequence numbers, even after a reconnection. Only a temporary error (`busy`,
//! `unavailable`) can change the order in which they are stored: a record that was sent after the refused one may be
//! stored before it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use bytes::{Bytes, BytesMut};

use super::config::{ClientConfig, Greeting, prefixed};
use super::login::LoginError;
use crate::limits::SEQUENCE_WINDOW;
use crate::record::Extras;
use crate::topic::check_topic;
use crate::wire::command::check_client_id;
use crate::wire::{Command, ErrorCode, Line, LineCutter, ProducerMode, Reply, WireError, With};
use crate::{Offset, PartitionId};

/// The maximum total size of the unanswered records, in bytes. Their number is limited too
/// ([`SEQUENCE_WINDOW`]), but that limit alone would allow 8 GiB if all lines had the maximum length. A
/// single record is always accepted, whatever its size.
pub(crate) const UNANSWERED_BYTES_MAX: usize = 64 << 20;

/// The size of the output buffer, in bytes, at which no more records are added to it. It is large enough to fill the
/// socket's buffer with one write, and small enough that a pause after a temporary error takes effect soon.
const OUT_BYTES_MAX: usize = 256 << 10;

/// How long a broker may keep answering a record with `unavailable` before the client tries another broker. The time
/// counts from the first such answer. It is longer than an election (a second or two), because during an election no
/// other broker could store the record either. A broker may wait up to five seconds before it answers `unavailable`. If
/// it waits that long each time, the client switches at the second answer.
const STUCK_MS_MAX: u64 = 3_000;

/// The error when no record can be added, because the unanswered records have reached their maximum number or total
/// size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too many records wait for an answer: send this one again when some of them are answered")]
pub struct WindowFull;

/// The final result for a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Settled {
    /// The record is stored durably.
    Stored { sequence: u64, offset: Offset, partition: PartitionId },
    /// The record is refused permanently.
    Refused { sequence: u64, error: WireError },
}

#[derive(Debug)]
struct Unanswered {
    line: Bytes,
    /// The byte range of the topic's name within `line`.
    topic: Range<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Offline,
    /// AUTH and REGISTER_PRODUCER were sent, and neither is answered yet.
    LoggingIn,
    /// REGISTER_PRODUCER was sent and is not answered yet.
    Registering,
    /// REGISTER_PRODUCER was sent again on an existing connection, to change the id. Records wait for the reply.
    Renaming,
    Ready,
}

/// The state of one producer. This type has no `Debug`, because the buffer `out` may hold the login key.
pub(crate) struct Pipeline {
    config: ClientConfig,
    /// The text that is put before the producer id on this connection: `KEY_ID:`, or nothing.
    id_prefix: String,
    next_sequence: u64,
    records: BTreeMap<u64, Unanswered>,
    unsent: BTreeSet<u64>,
    in_flight: VecDeque<u64>,
    bytes: usize,
    phase: Phase,
    cutter: LineCutter,
    out: BytesMut,
    answers: Vec<Settled>,
    /// The time at which the client began to wait for the next reply. `None` if no reply is expected.
    waiting_since_ms: Option<u64>,
    /// The time until which no record is sent, after a temporary error.
    paused_until_ms: Option<u64>,
    passing_errors: u32,
    /// The sequence number of a record that the broker refused because it knew no leader, and the time of the first
    /// such refusal.
    stuck: Option<(u64, u64)>,
    /// Whether the broker has answered a record on this connection, which proves that it can serve requests.
    proved: bool,
}

impl Pipeline {
    pub(crate) fn new(config: ClientConfig, next_sequence: u64) -> Self {
        let cutter = LineCutter::new(config.reply_bytes_max());
        Self {
            config,
            id_prefix: String::new(),
            // Sequences are counted from 1.
            next_sequence: next_sequence.max(1),
            records: BTreeMap::new(),
            unsent: BTreeSet::new(),
            in_flight: VecDeque::new(),
            bytes: 0,
            phase: Phase::Offline,
            cutter,
            out: BytesMut::new(),
            answers: Vec::new(),
            waiting_since_ms: None,
            paused_until_ms: None,
            passing_errors: 0,
            stuck: None,
            proved: false,
        }
    }

    pub(crate) fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    pub(crate) fn unanswered(&self) -> usize {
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
        self.send_with(sequence, topic, key, payload)?;
        Ok(sequence)
    }

    /// Adds a record under a sequence number that the caller chooses.
    pub(crate) fn send_with(
        &mut self,
        sequence: u64,
        topic: &str,
        key: &[u8],
        payload: &[u8],
    ) -> Result<(), WindowFull> {
        self.add(sequence, topic, (key, payload), Extras::NONE)
    }

    /// Adds a record that may have headers, under a sequence number that the caller chooses.
    pub(crate) fn add(
        &mut self,
        sequence: u64,
        topic: &str,
        (key, payload): (&[u8], &[u8]),
        extras: Extras<'_>,
    ) -> Result<(), WindowFull> {
        if self.records.contains_key(&sequence) {
            // A record with this sequence number is already waiting for its answer. It is not added again, so the
            // caller gets only one answer.
            return Ok(());
        }
        if let Err(error) = check(sequence, topic) {
            self.refuse_unsent(sequence, error);
            return Ok(());
        }
        let mut line = Vec::with_capacity(topic.len() + key.len() + payload.len() + 48);
        let (key, payload) = (key.into(), payload.into());
        let (command, pipes_before_topic) = if extras.is_none() {
            (Command::ProduceOnce { sequence, topic, key, payload }, 2)
        } else {
            let with = Box::new(With { sequence: Some(sequence), extras: extras.to_buf() });
            (Command::ProduceWith { with, topic, key, payload }, 3)
        };
        command.encode(&mut line);
        if line.len() - 1 > self.config.line_bytes_max {
            let text = format!(
                "a line has at most {} bytes and this record would need {}: send less at once",
                self.config.line_bytes_max,
                line.len() - 1
            );
            self.refuse_unsent(sequence, ErrorCode::TooLarge.with(&text));
            return Ok(());
        }
        if !self.has_room(sequence, line.len()) {
            return Err(WindowFull);
        }
        let topic_start =
            memchr::memchr_iter(b'|', &line).nth(pipes_before_topic - 1).map_or(0, |at| at + 1);
        let topic = topic_start..topic_start + topic.len();
        self.bytes += line.len();
        self.records.insert(sequence, Unanswered { line: line.into(), topic });
        self.unsent.insert(sequence);
        self.next_sequence = self.next_sequence.max(sequence.saturating_add(1));
        Ok(())
    }

    fn has_room(&self, sequence: u64, line_bytes: usize) -> bool {
        let (Some((lowest, _)), Some((highest, _))) =
            (self.records.first_key_value(), self.records.last_key_value())
        else {
            return true;
        };
        let span = sequence.max(*highest) - sequence.min(*lowest);
        span < SEQUENCE_WINDOW && self.bytes + line_bytes <= UNANSWERED_BYTES_MAX
    }

    fn refuse_unsent(&mut self, sequence: u64, error: WireError) {
        self.next_sequence = self.next_sequence.max(sequence.saturating_add(1));
        self.answers.push(Settled::Refused { sequence, error });
    }

    /// Changes the producer id. While there is a connection, all records must have been answered before this call.
    /// Otherwise the unanswered records are sent under the new id.
    pub(crate) fn rename(&mut self, id: &str, now_ms: u64) -> Result<(), String> {
        if !matches!(self.phase, Phase::Offline | Phase::Ready) {
            return Err("the broker has not yet answered the last registration".to_owned());
        }
        id.clone_into(&mut self.config.id);
        if self.phase == Phase::Ready {
            debug_assert!(self.records.is_empty(), "an answer would be for the id before");
            self.register(now_ms)?;
            self.phase = Phase::Renaming;
        }
        Ok(())
    }

    /// Starts to log in and to register with the broker on a new connection.
    pub(super) fn connected(&mut self, greeting: Greeting, now_ms: u64) -> Result<(), String> {
        debug_assert_eq!(self.phase, Phase::Offline, "one connection at a time");
        self.out.extend_from_slice(&greeting.auth);
        self.id_prefix = greeting.id_prefix;
        self.register(now_ms)?;
        self.phase = if greeting.auth.is_empty() { Phase::Registering } else { Phase::LoggingIn };
        Ok(())
    }

    fn register(&mut self, now_ms: u64) -> Result<(), String> {
        let id = prefixed(&self.id_prefix, &self.config.id);
        let id = check_client_id(id.as_bytes())?;
        let mut line = Vec::new();
        Command::RegisterProducer { id, mode: ProducerMode::Each }.encode(&mut line);
        self.out.extend_from_slice(&line);
        self.waiting_since_ms = Some(now_ms);
        Ok(())
    }

    /// Resets the state after the connection was lost. Every unanswered record will be sent again.
    pub(crate) fn disconnected(&mut self) {
        self.phase = Phase::Offline;
        self.cutter = LineCutter::new(self.config.reply_bytes_max());
        self.out.clear();
        self.unsent.extend(self.in_flight.drain(..));
        self.waiting_since_ms = None;
        self.paused_until_ms = None;
        self.passing_errors = 0;
        self.stuck = None;
        self.proved = false;
        debug_assert_eq!(self.unsent.len(), self.records.len());
    }

    /// Processes bytes from the broker. An error ends the connection; its text is the reason.
    pub(crate) fn received(&mut self, bytes: &[u8], now_ms: u64) -> Result<(), String> {
        self.cutter.buffer().extend_from_slice(bytes);
        while let Some(line) = self.cutter.next_line() {
            let Line::Whole(line) = line else {
                return Err("the broker sent a line that is too long to be an answer".to_owned());
            };
            let reply = Reply::decode(&line).map_err(|error| error.to_string())?;
            self.answered(reply, now_ms)?;
        }
        Ok(())
    }

    fn answered(&mut self, reply: Reply<'_>, now_ms: u64) -> Result<(), String> {
        match (self.phase, reply) {
            (Phase::Registering | Phase::Renaming, Reply::Ok) => self.phase = Phase::Ready,
            (Phase::LoggingIn, Reply::Ok) => {
                self.phase = Phase::Registering;
                return Ok(());
            }
            (_, Reply::Err(error)) if error.code == ErrorCode::Unauthorized => {
                return Err(LoginError::refused(&error).into());
            }
            (Phase::LoggingIn | Phase::Registering | Phase::Renaming, Reply::Err(error)) => {
                if error.code.is_denial() {
                    return Err(LoginError::refused(&error).into());
                }
                return Err(format!("the broker refused the registration: {error}"));
            }
            (Phase::Ready, Reply::Ack { topic, offset, partition }) => {
                let sequence = self.oldest_in_flight()?;
                let record = self.take(sequence);
                if record.line.get(record.topic.clone()) != Some(topic.as_bytes()) {
                    // The ACK names a different topic, so it belongs to another record. This record stays unanswered.
                    self.put_back(sequence, record);
                    return Err(format!("the broker acknowledged '{topic}' in the wrong order"));
                }
                self.proved = true;
                self.passing_errors = 0;
                self.answers.push(Settled::Stored { sequence, offset, partition });
            }
            (Phase::Ready, Reply::Err(error)) => {
                let Some(sequence) = self.in_flight.pop_front() else {
                    return Err(format!("the broker ended the connection: {error}"));
                };
                if error.code.is_passing() {
                    self.unsent.insert(sequence);
                    self.pause(now_ms);
                    self.check_stuck(sequence, &error, now_ms)?;
                } else {
                    self.forget(sequence);
                    self.proved = true;
                    self.answers.push(Settled::Refused { sequence, error });
                }
            }
            (_, reply) => return Err(format!("the broker sent an unexpected line: {reply:?}")),
        }
        self.waiting_since_ms = (!self.in_flight.is_empty()).then_some(now_ms);
        Ok(())
    }

    fn oldest_in_flight(&mut self) -> Result<u64, String> {
        self.in_flight.pop_front().ok_or_else(|| "the broker sent too many answers".to_owned())
    }

    fn take(&mut self, sequence: u64) -> Unanswered {
        let record = self.records.remove(&sequence).expect("what is in flight is in `records`");
        self.stuck = self.stuck.filter(|(stuck, _)| *stuck != sequence);
        self.bytes -= record.line.len();
        record
    }

    fn forget(&mut self, sequence: u64) {
        drop(self.take(sequence));
    }

    fn put_back(&mut self, sequence: u64, record: Unanswered) {
        self.bytes += record.line.len();
        self.records.insert(sequence, record);
        self.in_flight.push_front(sequence);
    }

    /// Returns an error if the broker has kept refusing a record with `unavailable` for too long. The error ends the
    /// connection, so that the client tries another broker.
    fn check_stuck(&mut self, sequence: u64, error: &WireError, now_ms: u64) -> Result<(), String> {
        if error.code != ErrorCode::Unavailable {
            return Ok(());
        }
        // `self.stuck` holds the sequence number of the first refused record, and the time of its first refusal. Timing
        // this one record is enough, because the broker refuses the others too.
        let (stuck, since_ms) = *self.stuck.get_or_insert((sequence, now_ms));
        if stuck == sequence && now_ms >= since_ms + STUCK_MS_MAX {
            let waited_ms = now_ms - since_ms;
            return Err(format!("the broker could not store a record for {waited_ms} ms: {error}"));
        }
        Ok(())
    }

    fn pause(&mut self, now_ms: u64) {
        // If sending is already paused, the pause is not extended. When many records are in flight, the broker refuses
        // many in a row, and these refusals should cause only one pause.
        if self.paused_until_ms.is_none() {
            let wait_ms = self.config.backoff.wait_ms(self.passing_errors, rand::random());
            self.passing_errors = self.passing_errors.saturating_add(1);
            self.paused_until_ms = Some(now_ms + wait_ms);
        }
    }

    /// Moves records to the output buffer as long as it has room. Call it before writing.
    pub(crate) fn fill(&mut self, now_ms: u64) {
        if self.paused_until_ms.is_some_and(|until| now_ms >= until) {
            self.paused_until_ms = None;
        }
        if self.phase != Phase::Ready || self.paused_until_ms.is_some() {
            return;
        }
        while self.out.len() < OUT_BYTES_MAX {
            let Some(sequence) = self.unsent.pop_first() else { break };
            let record = &self.records[&sequence];
            self.out.extend_from_slice(&record.line);
            self.in_flight.push_back(sequence);
            self.waiting_since_ms.get_or_insert(now_ms);
        }
    }

    /// Returns the output buffer. After a write to the socket, the caller removes the written bytes from the
    /// front of the buffer.
    pub(crate) fn out(&mut self) -> &mut BytesMut {
        &mut self.out
    }

    /// Whether there is something to write, now or after a call of `fill`.
    pub(crate) fn wants_write(&self) -> bool {
        let may_send = self.phase == Phase::Ready && self.paused_until_ms.is_none();
        !self.out.is_empty() || may_send && !self.unsent.is_empty()
    }

    pub(crate) fn is_ready(&self) -> bool {
        matches!(self.phase, Phase::Ready | Phase::Renaming)
    }

    pub(crate) fn is_proved(&self) -> bool {
        self.proved
    }

    /// Returns the time at which `fill` or `check_time` must be called even if nothing arrives.
    pub(crate) fn wake_ms(&self) -> Option<u64> {
        let timeout_ms = self.waiting_since_ms.map(|since| since + self.answer_ms_max());
        [timeout_ms, self.paused_until_ms].into_iter().flatten().min()
    }

    /// Returns an error, which ends the connection, if the broker has been silent for too long.
    pub(crate) fn check_time(&self, now_ms: u64) -> Result<(), String> {
        let limit_ms = self.answer_ms_max();
        match self.waiting_since_ms {
            Some(since) if now_ms >= since + limit_ms => {
                Err(format!("the broker did not answer within {limit_ms} ms"))
            }
            _ => Ok(()),
        }
    }

    fn answer_ms_max(&self) -> u64 {
        let limit = match self.phase {
            Phase::LoggingIn | Phase::Registering | Phase::Renaming => self.config.greeting_timeout,
            Phase::Offline | Phase::Ready => self.config.request_timeout,
        };
        u64::try_from(limit.as_millis()).unwrap_or(u64::MAX / 2)
    }

    /// Returns the result of each record that was answered since the last call.
    pub(crate) fn take_answers(&mut self) -> Vec<Settled> {
        std::mem::take(&mut self.answers)
    }
}

/// Checks a record before it is sent to a broker. The client checks the topic itself, because an invalid one could
/// break the framing of the protocol.
fn check(sequence: u64, topic: &str) -> Result<(), WireError> {
    if sequence == 0 {
        return Err(ErrorCode::BadSequence.with("sequences are counted from 1"));
    }
    check_topic(topic.as_bytes())
        .map(|_| ())
        .map_err(|error| ErrorCode::BadTopic.with(&error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a pipeline that is registered and has sent `count` records at time 0.
    fn sent(count: usize) -> Pipeline {
        let mut pipeline = Pipeline::new(ClientConfig::new(Vec::new(), "p"), 1);
        pipeline.connected(Greeting::default(), 0).expect("a good id");
        pipeline.received(b"OK\n", 0).expect("registered");
        for n in 0..count {
            pipeline.send(&format!("t/{n}"), b"", b"x").expect("room");
        }
        pipeline.fill(0);
        pipeline.out().clear();
        assert_eq!(pipeline.in_flight.len(), count);
        pipeline
    }

    /// Returns the length of the pause that the pipeline makes after `errors` consecutive temporary
    /// errors.
    fn pause_ms(errors: usize) -> u64 {
        let mut pipeline = sent(1);
        let mut now_ms = 0;
        for n in 1..=errors {
            pipeline.received(b"ERR|busy|later\n", now_ms).expect("taken");
            let until_ms = pipeline.wake_ms().expect("a pause has an end");
            if until_ms > now_ms {
                pipeline.fill(until_ms - 1);
                assert!(pipeline.out().is_empty() && !pipeline.wants_write(), "within the pause");
            }
            pipeline.fill(until_ms);
            assert!(pipeline.out().starts_with(b"PRODUCE_ONCE|1|t/0|"), "the same sequence");
            pipeline.out().clear();
            if n == errors {
                return until_ms - now_ms;
            }
            now_ms = until_ms;
        }
        0
    }

    #[test]
    fn a_busy_broker_is_left_alone_for_longer_and_longer() {
        let longest = |errors| (0..100).map(|_| pause_ms(errors)).max().unwrap_or(0);
        let (first, fifth) = (longest(1), longest(5));
        assert!(first > 0 && first <= 100, "{first}");
        assert!(fifth > 200 && fifth <= 1600, "{fifth}");
    }

    #[test]
    fn a_revoked_key_ends_the_connection_and_refuses_no_record() {
        let mut pipeline = sent(2);
        let reason = pipeline.received(b"ERR|unauthorized|revoked\n", 0).expect_err("the end");
        assert!(LoginError::is_reason(&reason), "{reason}");
        pipeline.disconnected();
        assert_eq!((pipeline.unanswered(), pipeline.take_answers().len()), (2, 0));
    }

    #[test]
    fn the_id_is_not_changed_while_a_registration_is_unanswered() {
        let mut pipeline = sent(0);
        pipeline.rename("second", 0).expect("a good id");
        assert!(pipeline.rename("third", 0).is_err());
        pipeline.received(b"OK\n", 0).expect("registered");
        pipeline.out().clear();
        pipeline.rename("third", 0).expect("a good id");
        assert!(pipeline.out().starts_with(b"REGISTER_PRODUCER|third"));
    }

    #[test]
    fn an_answer_out_of_its_turn_ends_the_connection_and_is_not_believed() {
        for wrong in ["ACK|t/1|0|0\n", "OK\n", "PONG|x\n", "ACKS|1\n", "END|0\n"] {
            let mut pipeline = sent(2);
            assert!(pipeline.received(wrong.as_bytes(), 0).is_err(), "{wrong}");
            pipeline.disconnected();
            assert_eq!((pipeline.unanswered(), pipeline.take_answers().len()), (2, 0), "{wrong}");
        }
        let mut pipeline = sent(1);
        let twice = pipeline.received(b"ACK|t/0|0|0\nACK|t/0|1|0\n", 0);
        assert!(twice.is_err() && pipeline.take_answers().len() == 1);
    }
}
