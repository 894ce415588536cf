//! Processes a run, which consists of the PRODUCE commands that arrive in one read of a socket.
//!
//! Each partition receives its records from a run as one batch. Each command has a reply slot, and the slots
//! are kept in the order of the commands. A slot either waits for the result of its batch, or already has
//! its reply.

use aklight_common::PartitionId;
use aklight_common::record::{ProducerSequence, Record};
use aklight_protocol::wire::{Command, ErrorCode, WireError};
use aklight_store::{AppendHandle, BatchWriter};
use bytes::Bytes;

use super::errors;
use crate::reader::READ_BYTES_MAX;

/// Where the reply to one PRODUCE comes from. This type is kept small, because one read can contain
/// thousands of these commands.
#[derive(Debug, Clone, Copy)]
pub(super) enum ReplySlot {
    /// The reply is the result of the next record in the batch that was sent to this partition.
    Batch {
        partition: PartitionId,
        topic: TopicSpan,
    },
    /// The command was refused. The reply is the next error in `errors`.
    Refused,
    /// The command is a BATCH that was accepted. The slots of its commands follow.
    Accepted,
}

/// The received bytes that contain the PRODUCE lines of one socket read. Replies take their topic names from these
/// bytes.
#[derive(Clone, Default)]
pub(super) struct ReceivedBytes(Bytes);

/// The position of a topic's name in the received bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct TopicSpan {
    start: u32,
    len: u8,
}

impl ReceivedBytes {
    /// Returns the position of `topic` in the received bytes. `topic` must be a slice of them.
    #[inline]
    fn span(&self, topic: &str) -> TopicSpan {
        let start = topic.as_ptr().addr().wrapping_sub(self.0.as_ptr().addr());
        debug_assert!(
            start + topic.len() <= self.0.len(),
            "the topic is a slice of the received bytes"
        );

        // `start` fits into a `u32`, because one socket read is much shorter than 4 GiB. The topic's length fits into a
        // `u8`, because it was checked earlier.
        let start = u32::try_from(start);
        let len = u8::try_from(topic.len());
        TopicSpan {
            start: start.unwrap_or(u32::MAX),
            len: len.unwrap_or(u8::MAX),
        }
    }

    pub(super) fn topic(&self, position: TopicSpan) -> &[u8] {
        let start = position.start as usize;
        self.0
            .get(start..start + usize::from(position.len))
            .unwrap_or_default()
    }
}

/// A run whose records were sent to the partitions, with the data needed to write the replies.
pub(super) struct ProducePipeline {
    pub(super) text: ReceivedBytes,
    pub(super) slots: Vec<ReplySlot>,
    pub(super) errors: Vec<WireError>,
    pub(super) appends: Vec<AppendHandle>,
}

/// Collects the commands of a run.
pub(super) struct ProducePipelineBuilder {
    text: ReceivedBytes,
    slots: Vec<ReplySlot>,
    // The number of PRODUCE commands in the previous run.
    previous_len: usize,
    errors: Vec<WireError>,
    pub(super) writer: BatchWriter,
    bytes: usize,
}

/// The approximate memory, in bytes, that a refused command uses until its error is sent. It counts against the
/// connection's memory limit.
const ERROR_BYTES: usize = 256;

impl ProducePipelineBuilder {
    pub(super) fn new(writer: BatchWriter) -> Self {
        Self {
            text: ReceivedBytes::default(),
            slots: Vec::new(),
            previous_len: 0,
            errors: Vec::new(),
            writer,
            bytes: 0,
        }
    }

    /// Sets the received bytes from which the next commands are parsed.
    pub(super) fn read_from(&mut self, text: &Bytes) {
        self.writer.reserve(text.len().min(READ_BYTES_MAX));
        self.text = ReceivedBytes(text.clone());
    }

    /// Returns the size of the received bytes from which the commands are parsed.
    pub(super) fn text_len(&self) -> usize {
        self.text.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Returns how many bytes of the connection's memory budget the collected commands need.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds the reply to a BATCH. It is sent with those to its commands, which saves the client a wakeup.
    pub(super) fn accept_batch(&mut self) {
        self.slots.push(ReplySlot::Accepted);
    }

    /// Adds an error as the reply to the next command.
    pub(super) fn refuse(&mut self, error: WireError) {
        // The error uses memory until it is sent, so it counts towards the connection's memory budget. A fixed amount
        // is charged, because the size of the error does not depend on the length of the refused line.
        self.bytes += ERROR_BYTES;
        self.slots.push(ReplySlot::Refused);
        self.errors.push(error);
    }

    /// Adds a PRODUCE or PRODUCE_ONCE line. `producer` is the name of the producer that registered on this connection.
    #[inline]
    pub(super) fn add(&mut self, line: &[u8], command: &Command<'_>, producer: Option<&str>) {
        self.bytes += line.len();
        match command {
            Command::Produce {
                topic,
                key,
                payload,
            } => {
                self.append(&Record::new(topic, key, payload));
            }
            Command::ProduceOnce {
                sequence,
                topic,
                key,
                payload,
            } => {
                let Some(producer) = producer else {
                    return self.refuse(not_registered());
                };
                let sequence = Some(ProducerSequence {
                    producer,
                    sequence: *sequence,
                });
                self.append(&Record {
                    sequence,
                    ..Record::new(topic, key, payload)
                });
            }
            Command::ProduceWith {
                options,
                topic,
                key,
                payload,
            } => {
                let sequence = match (options.sequence, producer) {
                    (None, _) => None,
                    (Some(sequence), Some(producer)) => {
                        Some(ProducerSequence { producer, sequence })
                    }
                    (Some(_), None) => return self.refuse(not_registered()),
                };
                let attributes = options.attributes.get();
                self.append(&Record {
                    sequence,
                    attributes,
                    ..Record::new(topic, key, payload)
                });
            }
            _ => {
                self.refuse(ErrorCode::Internal.with_message("this command does not send a record"))
            }
        }
    }

    #[inline]
    fn append(&mut self, record: &Record<'_>) {
        let partition = match self.writer.add(record) {
            Ok(partition) => partition,
            Err(error) => return self.refuse(errors::from_store_error(&error)),
        };
        if self.slots.is_empty() {
            // `slots` has one element per PRODUCE command. Reserve as many as the previous socket read needed
            // (`previous_len`), because a client that has sent many records will probably send as many again.
            self.slots.reserve(self.previous_len);
        }

        self.slots.push(ReplySlot::Batch {
            partition,
            topic: self.text.span(record.topic),
        });
    }

    /// Sends each partition its batch. Waits up to a few seconds for memory and for space in the partition's queue, and
    /// refuses the batch if either is still unavailable. The result of each batch, including an error, arrives through
    /// its [`AppendHandle`].
    pub(super) async fn dispatch(&mut self) -> ProducePipeline {
        let appends = self.writer.submit().await;
        self.bytes = 0;
        let slots = std::mem::take(&mut self.slots);
        self.previous_len = slots.len();
        let errors = std::mem::take(&mut self.errors);
        ProducePipeline {
            text: self.text.clone(),
            slots,
            errors,
            appends,
        }
    }
}

fn not_registered() -> WireError {
    ErrorCode::NotRegistered
        .with_message("a sequence needs REGISTER_PRODUCER|id before it on this connection")
}

pub(super) fn sequence_too_old(up_to: u64) -> WireError {
    ErrorCode::BadSequence.with_message(&format!(
        "the cluster no longer knows this producer's sequences up to {up_to}, so this record may be a repeat: send new records with higher sequences, or register with an id that no other producer uses"
    ))
}

/// Returns the error for a record that would leave a gap in the sequence numbers of its producer.
pub(super) fn sequence_gap(next: u64) -> WireError {
    ErrorCode::BadSequence.with_message(&format!(
        "this producer may not skip a sequence: send {next} first"
    ))
}
