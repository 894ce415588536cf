//! Processes a run, which consists of the PRODUCE commands that arrive in one read of a socket.
//!
//! Each partition receives its records from a run as one batch. Each command has a reply slot, and the slots
//! are kept in the order of the commands. A slot either waits for the result of its batch, or already has
//! its reply.

use aklight_common::PartitionId;
use aklight_common::record::{Once, Record};
use aklight_common::wire::{Command, ErrorCode, WireError};
use aklight_store::{Ticket, Writer};
use bytes::Bytes;

use super::refusal;

/// Says where the reply to one PRODUCE comes from. This type is kept small, because one read can contain
/// thousands of these commands.
#[derive(Debug, Clone, Copy)]
pub(super) enum Slot {
    /// The reply is the result of the next record in the batch that was sent to this partition.
    Batch { partition: PartitionId, topic: Span },
    /// The command was refused. The reply is the next error in `refusals`.
    Refused,
}

/// The received bytes that contain the PRODUCE lines of one socket read. Replies take their topic names from these
/// bytes.
#[derive(Clone, Default)]
pub(super) struct RunText(Bytes);

/// The position of a topic's name in the received bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Span {
    start: u32,
    len: u8,
}

impl RunText {
    /// Returns the position of `topic` in the received bytes. `topic` must be a slice of them.
    #[inline]
    fn span(&self, topic: &str) -> Span {
        let start = topic.as_ptr().addr().wrapping_sub(self.0.as_ptr().addr());
        debug_assert!(start + topic.len() <= self.0.len(), "it was cut from there");
        // `start` fits into a `u32`, because one socket read is much shorter than 4 GiB. The topic's length fits into a
        // `u8`, because it was checked earlier.
        let (start, len) = (u32::try_from(start), u8::try_from(topic.len()));
        Span { start: start.unwrap_or(u32::MAX), len: len.unwrap_or(u8::MAX) }
    }

    pub(super) fn topic(&self, at: Span) -> &[u8] {
        let start = at.start as usize;
        self.0.get(start..start + usize::from(at.len)).unwrap_or_default()
    }
}

/// The PRODUCE commands of one socket read (a run), after their records were sent to the partitions. It
/// holds the data that is needed to write the replies.
pub(super) struct ProducedRun {
    pub(super) text: RunText,
    pub(super) slots: Vec<Slot>,
    pub(super) refusals: Vec<WireError>,
    pub(super) tickets: Vec<Ticket>,
}

/// Collects a run: the PRODUCE commands that arrive in one read of the socket.
pub(super) struct RunBuilder {
    text: RunText,
    slots: Vec<Slot>,
    // The number of PRODUCE commands in the previous run (the commands of one socket read).
    slots_before: usize,
    refusals: Vec<WireError>,
    writer: Writer,
    bytes: usize,
}

/// The approximate memory, in bytes, that a refused command uses until its error is sent. It counts against the
/// connection's memory limit.
const REFUSAL_BYTES: usize = 256;

impl RunBuilder {
    pub(super) fn new(writer: Writer) -> Self {
        Self {
            text: RunText::default(),
            slots: Vec::new(),
            slots_before: 0,
            refusals: Vec::new(),
            writer,
            bytes: 0,
        }
    }

    /// Sets the received bytes from which the next commands are parsed.
    pub(super) fn read_from(&mut self, text: &Bytes) {
        self.writer.expect(text.len());
        self.text = RunText(text.clone());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Returns how many bytes of the connection's memory budget the collected commands need.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a refusal as the reply to the next command.
    pub(super) fn refuse(&mut self, error: WireError) {
        // The error uses memory until it is sent, so it counts towards the connection's memory budget. A fixed amount
        // is charged, because the size of the error does not depend on the length of the refused line.
        self.bytes += REFUSAL_BYTES;
        self.slots.push(Slot::Refused);
        self.refusals.push(error);
    }

    /// Adds a PRODUCE or PRODUCE_ONCE line. `producer` is the name of the producer that registered on this connection.
    #[inline]
    pub(super) fn add(&mut self, line: &[u8], command: &Command<'_>, producer: Option<&str>) {
        self.bytes += line.len();
        match command {
            Command::Produce { topic, key, payload } => {
                self.append(&Record::new(topic, key, payload));
            }
            Command::ProduceOnce { sequence, topic, key, payload } => {
                let Some(producer) = producer else { return self.refuse(not_registered()) };
                let once = Some(Once { producer, sequence: *sequence });
                self.append(&Record { once, ..Record::new(topic, key, payload) });
            }
            Command::ProduceWith { with, topic, key, payload } => {
                let once = match (with.sequence, producer) {
                    (None, _) => None,
                    (Some(sequence), Some(producer)) => Some(Once { producer, sequence }),
                    (Some(_), None) => return self.refuse(not_registered()),
                };
                let extras = with.extras.get();
                self.append(&Record { once, extras, ..Record::new(topic, key, payload) });
            }
            _ => self.refuse(ErrorCode::Internal.with("this command does not send a record")),
        }
    }

    #[inline]
    fn append(&mut self, record: &Record<'_>) {
        let partition = match self.writer.add(record) {
            Ok(partition) => partition,
            Err(error) => return self.refuse(refusal::of_store(&error)),
        };
        if self.slots.is_empty() {
            // `slots` has one element per PRODUCE command. Reserve as many as the previous socket read needed
            // (`slots_before`), because a client that has sent many records will probably send as many again.
            self.slots.reserve(self.slots_before);
        }
        self.slots.push(Slot::Batch { partition, topic: self.text.span(record.topic) });
    }

    /// Sends each partition its batch. Waits up to a few seconds for memory and for room in the partition's queue, and
    /// refuses the batch if either is still unavailable. The result of each batch, including a refusal, arrives through
    /// its [`Ticket`].
    pub(super) async fn dispatch(&mut self) -> ProducedRun {
        let tickets = self.writer.hand_in().await;
        self.bytes = 0;
        let slots = std::mem::take(&mut self.slots);
        self.slots_before = slots.len();
        let refusals = std::mem::take(&mut self.refusals);
        ProducedRun { text: self.text.clone(), slots, refusals, tickets }
    }
}

fn not_registered() -> WireError {
    ErrorCode::NotRegistered
        .with("a sequence needs REGISTER_PRODUCER|id before it on this connection")
}

/// Returns the error for a sequence number that is too old.
pub(super) fn too_old(upto: u64) -> WireError {
    ErrorCode::BadSequence.with(&format!(
        "the cluster no longer knows this producer's sequences up to {upto}, so this record may be a repeat: send new records with higher sequences, or register with an id that no other producer uses"
    ))
}

/// Returns the error for a record that would leave a gap in the sequence numbers of its producer.
pub(super) fn early(next: u64) -> WireError {
    ErrorCode::BadSequence
        .with(&format!("this producer may not skip a sequence: send {next} first"))
}
