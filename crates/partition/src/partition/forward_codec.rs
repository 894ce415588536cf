//! The messages with which brokers forward records to a partition's leader, and their encoding.
//!
//! ```text
//! request = crc32c of the rest (u32), kind (u8), and what belongs to the kind:
//!   0 handshake        nothing
//!   1 batch            number of records (u32), number of records with a sequence number (u32),
//!                      time of the first record (u64), time of the last record (u64),
//!                      length of the body (u32), body (see `aklight_common::record`),
//!                      version of the table of streams (u64), timeout in milliseconds (u32)
//!
//! response = kind (u8), and what belongs to the kind:
//!   0 accepted         nothing
//!   1 not the leader   nothing
//!   2 contiguous       offset of the first record (u64); the other records follow it directly
//!   3 per record       number of records (u32), and for each record either
//!                      0 (u8) and the offset at which it is stored (u64), or
//!                      1 (u8) if it is too old, and the highest evicted sequence number (u64), or
//!                      2 (u8) if it would leave a gap, and the next sequence number (u64)
//!   4 disk full        length (u32), text of the error
//!   5 not stored       length (u32), text of the error
//!   6 not known        length (u32), text of the error
//! ```
//!
//! `aklight_raft::peer_message` describes the rules that all messages between brokers follow.

use std::io;
use std::time::Duration;

use aklight_common::Offset;
use aklight_common::record::RecordBatch;
use aklight_common::topic::check_topic;
use aklight_log::BODY_BYTES_MAX;
use aklight_protocol::wire::command::check_client_id;
use aklight_raft::peer_message::{
    decode_error, get_bytes, get_record_batch_tail, get_u8, get_u32, get_u64, put_bytes,
    put_record_batch_tail, seal, verify_checksum, with_checksum,
};
use bytes::{BufMut, Bytes, BytesMut};

use super::append_result::{AppendOutcome, AppendResult, ProduceError};

/// A message from another broker to the leader of a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ForwardRequest {
    /// Checks that the broker leads. This is always the first message.
    Handshake,
    /// Records for the leader to store. `sequenced` of them have a sequence number (PRODUCE_ONCE).
    Batch {
        body: RecordBatch,
        sequenced: u32,
        streams_version: u64,
        timeout: Duration,
    },
}

/// The response of a partition's leader to another broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ForwardResponse {
    /// The broker leads, and accepts batches.
    Accepted,
    /// The result of a batch.
    Batch(Result<AppendResult, ProduceError>),
}

/// The size of a batch message without its body, in bytes.
const HEADER_BYTES: usize = 41 + 4;

impl ForwardRequest {
    pub(super) fn encode(&self) -> Bytes {
        let length = match self {
            Self::Handshake => 0,
            Self::Batch { body, .. } => body.stored_bytes().len(),
        };
        let mut out = with_checksum(HEADER_BYTES + length);
        match self {
            Self::Handshake => out.put_u8(0),
            Self::Batch {
                body,
                sequenced,
                streams_version,
                timeout,
            } => {
                out.put_u8(1);
                out.put_u32_le(body.records);
                out.put_u32_le(*sequenced);
                put_record_batch_tail(&mut out, body);
                out.put_u64_le(*streams_version);
                out.put_u32_le(timeout.as_millis().try_into().unwrap_or(u32::MAX));
            }
        }
        seal(out)
    }

    /// Decodes a message, and checks every record in it. The records are not checked again later.
    pub(super) fn decode(message: Bytes) -> io::Result<Self> {
        let mut message = verify_checksum(message)?;
        match get_u8(&mut message)? {
            0 => Ok(Self::Handshake),
            1 => {
                let records = get_u32(&mut message)?;
                let sequenced = get_u32(&mut message)?;
                let body = get_record_batch_tail(&mut message, records)?;
                validate_batch(&body, sequenced)?;
                let streams_version = get_u64(&mut message)?;
                let timeout = Duration::from_millis(get_u32(&mut message)?.into());
                Ok(Self::Batch {
                    body,
                    sequenced,
                    streams_version,
                    timeout,
                })
            }
            _ => Err(decode_error("this release does not know its kind")),
        }
    }
}

fn validate_batch(body: &RecordBatch, sequenced: u32) -> io::Result<()> {
    if body.bytes.len() > BODY_BYTES_MAX {
        return Err(decode_error("it is too long"));
    }

    let mut record_count = 0_u32;
    let mut found_sequenced = 0_u32;
    let mut last_us = body.first_time_us;
    for record in body.records() {
        let record = record.map_err(|_| decode_error("a record cannot be decoded"))?;
        check_topic(record.topic.as_bytes())
            .map_err(|_| decode_error("the name of a topic is invalid"))?;
        let in_order = record.time_us >= last_us && (record_count > 0 || record.time_us == last_us);
        if !in_order {
            return Err(decode_error("the times of its records are not in order"));
        }

        last_us = record.time_us;
        record_count += 1;
        if let Some(sequence) = record.sequence {
            found_sequenced += 1;
            if sequence.sequence == 0 || check_client_id(sequence.producer.as_bytes()).is_err() {
                return Err(decode_error("a producer's name or a sequence is invalid"));
            }
        }
    }

    if record_count == 0
        || record_count != body.records
        || found_sequenced != sequenced
        || last_us != body.last_time_us
    {
        return Err(decode_error(
            "its records do not match their number or their times",
        ));
    }
    Ok(())
}

impl ForwardResponse {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Self::Accepted => out.put_u8(0),
            Self::Batch(Err(ProduceError::NotLeader)) => out.put_u8(1),
            Self::Batch(Ok(AppendResult::Contiguous(base))) => {
                out.put_u8(2);
                out.put_u64_le(base.0);
            }
            Self::Batch(Ok(AppendResult::PerRecord(outcomes))) => {
                out.put_u8(3);
                // There is one outcome for each record of the batch, and the number of records fits in a `u32`.
                out.put_u32_le(u32::try_from(outcomes.len()).unwrap_or(u32::MAX));
                for outcome in outcomes {
                    let (tag, number) = match outcome {
                        AppendOutcome::Stored(offset) => (0, offset.0),
                        AppendOutcome::TooOld(highest) => (1, *highest),
                        AppendOutcome::OutOfOrder(next) => (2, *next),
                    };
                    out.put_u8(tag);
                    out.put_u64_le(number);
                }
            }
            Self::Batch(Err(ProduceError::DiskFull(text))) => put_text(&mut out, 4, text),
            Self::Batch(Err(ProduceError::NotStored(text))) => put_text(&mut out, 5, text),
            Self::Batch(Err(ProduceError::Unknown(text))) => put_text(&mut out, 6, text),
        }
        out.freeze()
    }

    pub(super) fn decode(mut message: Bytes) -> io::Result<Self> {
        let result = match get_u8(&mut message)? {
            0 => return Ok(Self::Accepted),
            1 => Err(ProduceError::NotLeader),
            2 => Ok(AppendResult::Contiguous(Offset(get_u64(&mut message)?))),
            3 => {
                let count = get_u32(&mut message)?;
                let outcomes = (0..count).map(|_| get_outcome(&mut message));
                Ok(AppendResult::PerRecord(outcomes.collect::<Result<_, _>>()?))
            }
            4 => Err(ProduceError::DiskFull(get_text(&mut message)?)),
            5 => Err(ProduceError::NotStored(get_text(&mut message)?)),
            6 => Err(ProduceError::Unknown(get_text(&mut message)?)),
            _ => {
                return Err(decode_error(
                    "this release does not know this kind of response",
                ));
            }
        };
        Ok(Self::Batch(result))
    }
}

fn get_outcome(message: &mut Bytes) -> io::Result<AppendOutcome> {
    let tag = get_u8(message)?;
    let number = get_u64(message)?;
    match tag {
        0 => Ok(AppendOutcome::Stored(Offset(number))),
        1 => Ok(AppendOutcome::TooOld(number)),
        2 => Ok(AppendOutcome::OutOfOrder(number)),
        _ => Err(decode_error(
            "this release does not know this kind of response",
        )),
    }
}

fn put_text(out: &mut BytesMut, tag: u8, text: &str) {
    out.put_u8(tag);
    put_bytes(out, text.as_bytes());
}

fn get_text(message: &mut Bytes) -> io::Result<String> {
    let text = get_bytes(message)?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

#[cfg(test)]
mod tests {
    use aklight_common::record::{ProducerSequence, Record, RecordBatchBuilder};
    use proptest::prelude::*;

    use super::*;

    fn batches() -> impl Strategy<Value = ForwardRequest> {
        let record = (
            0_u64..1000,
            ".{0,8}",
            any::<Vec<u8>>(),
            proptest::option::of(1_u64..),
        );
        proptest::collection::vec(record, 1..20).prop_map(|records| {
            let mut builder = RecordBatchBuilder::new();
            let mut time_us = 1_000;
            let mut sequenced_count = 0;
            for (pause, key, payload, sequence) in &records {
                time_us += pause;
                let sequence = sequence.map(|sequence| ProducerSequence {
                    producer: "p",
                    sequence,
                });
                sequenced_count += u32::from(sequence.is_some());

                let record = Record::new("a/b", key.as_bytes(), payload);
                builder.push(&Record {
                    time_us,
                    sequence,
                    ..record
                });
            }

            ForwardRequest::Batch {
                body: builder.finish(),
                sequenced: sequenced_count,
                streams_version: 0,
                timeout: Duration::ZERO,
            }
        })
    }

    fn responses() -> impl Strategy<Value = ForwardResponse> {
        let outcome = prop_oneof![
            any::<u64>().prop_map(|n| AppendOutcome::Stored(Offset(n))),
            any::<u64>().prop_map(AppendOutcome::TooOld),
            any::<u64>().prop_map(AppendOutcome::OutOfOrder),
        ];
        prop_oneof![
            Just(ForwardResponse::Accepted),
            Just(ForwardResponse::Batch(Err(ProduceError::NotLeader))),
            any::<u64>()
                .prop_map(|n| ForwardResponse::Batch(Ok(AppendResult::Contiguous(Offset(n))))),
            proptest::collection::vec(outcome, 0..40)
                .prop_map(|outcomes| ForwardResponse::Batch(Ok(AppendResult::PerRecord(outcomes)))),
            ".*".prop_map(|text| ForwardResponse::Batch(Err(ProduceError::DiskFull(text)))),
            ".*".prop_map(|text| ForwardResponse::Batch(Err(ProduceError::NotStored(text)))),
            ".*".prop_map(|text| ForwardResponse::Batch(Err(ProduceError::Unknown(text)))),
        ]
    }

    /// Clients receive a record as a line of text with `|` between the fields. So a `|` or a newline in a topic would
    /// change the meaning of the line. A batch from another broker must therefore be refused if it has an invalid
    /// topic.
    #[test]
    fn a_batch_with_an_invalid_topic_is_rejected() {
        let mut builder = RecordBatchBuilder::new();
        let topic = "a/b";
        let key = &b""[..];
        let payload = &b"x"[..];
        builder.push(&Record {
            time_us: 1_000,
            ..Record::new(topic, key, payload)
        });

        let body = builder.finish();
        for (byte, is_accepted) in [(b'/', true), (b'|', false), (b'#', false), (b'\n', false)] {
            let mut bytes = body.bytes.to_vec();
            let slash = bytes
                .iter()
                .position(|b| *b == b'/')
                .expect("a slash in the topic");
            bytes[slash] = byte;

            let body = RecordBatch {
                bytes: bytes.into(),
                ..body.clone()
            };
            let message = ForwardRequest::Batch {
                body,
                sequenced: 0,
                streams_version: 0,
                timeout: Duration::ZERO,
            }
            .encode();
            let decoded = ForwardRequest::decode(message);
            assert_eq!(decoded.is_ok(), is_accepted, "{}", byte.escape_ascii());
        }
    }

    proptest! {
        #[test]
        fn a_forwarded_batch_decodes_intact_or_not_at_all(message in batches(), position in any::<prop::sample::Index>(), bit in 0_u8..8) {
            let bytes = message.encode();
            prop_assert_eq!(ForwardRequest::decode(bytes.clone()).ok(), Some(message));
            let mut corrupted = bytes.to_vec();
            let position = position.index(corrupted.len());
            corrupted[position] ^= 1_u8 << bit;
            prop_assert!(ForwardRequest::decode(corrupted.into()).is_err());
            prop_assert!(ForwardRequest::decode(bytes.slice(..position)).is_err());
        }

        #[test]
        fn responses_round_trip_and_ignore_trailing_bytes(response in responses(), trailing in any::<Vec<u8>>()) {
            let mut bytes = response.encode().to_vec();
            bytes.extend_from_slice(&trailing);
            prop_assert_eq!(ForwardResponse::decode(bytes.into()).ok(), Some(response));
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in any::<Vec<u8>>()) {
            let mut sealed = crc32c::crc32c(&bytes).to_le_bytes().to_vec();
            sealed.extend_from_slice(&bytes);
            let _ = ForwardRequest::decode(sealed.into());
            let _ = ForwardResponse::decode(bytes.into());
        }
    }

    #[test]
    fn a_header_that_contradicts_the_records_is_rejected() {
        let mut builder = RecordBatchBuilder::new();
        builder.push(&Record {
            time_us: 5,
            ..Record::new("a", b"", b"x")
        });

        let body = builder.finish();
        let decode = |body: RecordBatch, sequenced| {
            ForwardRequest::decode(
                ForwardRequest::Batch {
                    body,
                    sequenced,
                    streams_version: 0,
                    timeout: Duration::ZERO,
                }
                .encode(),
            )
            .is_ok()
        };
        assert!(decode(body.clone(), 0));
        assert!(!decode(body.clone(), 1));
        assert!(!decode(
            RecordBatch {
                records: 2,
                ..body.clone()
            },
            0
        ));
        assert!(!decode(
            RecordBatch {
                last_time_us: 6,
                ..body.clone()
            },
            0
        ));
        assert!(!decode(
            RecordBatch {
                bytes: Bytes::new(),
                records: 0,
                ..body
            },
            0
        ));
    }
}
