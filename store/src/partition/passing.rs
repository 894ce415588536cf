//! The messages with which brokers pass records on to a partition's leader, and their encoding.
//!
//! ```text
//! message = crc32c of the rest (u32), kind (u8), and what belongs to the kind:
//!   0 hello            nothing
//!   1 batch            number of records (u32), number of records with a sequence number (u32),
//!                      time of the first record (u64), time of the last record (u64),
//!                      length of the body (u32), body (see `aklight_common::record`)
//!
//! answer = kind (u8), and what belongs to the kind:
//!   0 welcome          nothing
//!   1 not the leader   nothing
//!   2 stored together  offset of the first record (u64); the other records follow it directly
//!   3 a result each    number of records (u32), and for each record either
//!                      0 (u8) and the offset at which it is stored (u64), or
//!                      1 (u8) if it is too old, and the highest forgotten sequence number (u64), or
//!                      2 (u8) if it would leave a gap, and the next sequence number (u64)
//!   4 no room          length (u32), text of the error
//!   5 not stored       length (u32), text of the error
//!   6 not known        length (u32), text of the error
//! ```
//!
//! `crate::message` describes the rules that all messages between brokers follow.

use std::io;

use aklight_common::Offset;
use aklight_common::record::Body;
use aklight_common::topic::check_topic;
use aklight_common::wire::command::check_client_id;
use aklight_log::BODY_BYTES_MAX;
use bytes::{BufMut, Bytes, BytesMut};

use super::placed::{Outcome, Placed, ProduceError};
use crate::message::{
    checked, damaged, get_bytes, get_rest_of_body, get_u8, get_u32, get_u64, open, put_bytes,
    put_rest_of_body, seal,
};

/// A message from another broker to the leader of a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Message {
    /// Asks whether the broker leads. This is always the first message.
    Hello,
    /// Asks the leader to store records. `once` is the number of records that have a sequence number
    /// (PRODUCE_ONCE).
    Batch { body: Body, once: u32 },
}

/// The answer of a partition's leader to another broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Said {
    /// The broker leads, and accepts batches.
    Welcome,
    /// The result of a batch.
    Batch(Result<Placed, ProduceError>),
}

/// The size of a batch message without its body, in bytes.
const HEAD_BYTES: usize = 33;

impl Message {
    pub(super) fn encode(&self) -> Bytes {
        let length = match self {
            Self::Hello => 0,
            Self::Batch { body, .. } => body.bytes.len(),
        };
        let mut out = checked(HEAD_BYTES + length);
        match self {
            Self::Hello => out.put_u8(0),
            Self::Batch { body, once } => {
                out.put_u8(1);
                out.put_u32_le(body.records);
                out.put_u32_le(*once);
                put_rest_of_body(&mut out, body);
            }
        }
        seal(out)
    }

    /// Decodes a message, and checks every record in it. The records are not checked again later.
    pub(super) fn decode(message: Bytes) -> io::Result<Self> {
        let mut message = open(message)?;
        match get_u8(&mut message)? {
            0 => Ok(Self::Hello),
            1 => {
                let (records, once) = (get_u32(&mut message)?, get_u32(&mut message)?);
                let body = get_rest_of_body(&mut message, records)?;
                check(&body, once)?;
                Ok(Self::Batch { body, once })
            }
            _ => Err(damaged("this release does not know its kind")),
        }
    }
}

fn check(body: &Body, once: u32) -> io::Result<()> {
    if body.bytes.len() > BODY_BYTES_MAX {
        return Err(damaged("it is too long"));
    }
    let (mut found, mut found_once, mut last_us) = (0_u32, 0_u32, body.first_time_us);
    for record in body.records() {
        let record = record.map_err(|_| damaged("a record cannot be decoded"))?;
        check_topic(record.topic.as_bytes())
            .map_err(|_| damaged("the name of a topic is invalid"))?;
        let in_order = record.time_us >= last_us && (found > 0 || record.time_us == last_us);
        if !in_order {
            return Err(damaged("the times of its records are not in order"));
        }
        last_us = record.time_us;
        found += 1;
        if let Some(once) = record.once {
            found_once += 1;
            if once.sequence == 0 || check_client_id(once.producer.as_bytes()).is_err() {
                return Err(damaged("a producer's name or a sequence is invalid"));
            }
        }
    }
    if found == 0 || (found, found_once, last_us) != (body.records, once, body.last_time_us) {
        return Err(damaged("its records do not match their number or their times"));
    }
    Ok(())
}

impl Said {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Self::Welcome => out.put_u8(0),
            Self::Batch(Err(ProduceError::NotLeader)) => out.put_u8(1),
            Self::Batch(Ok(Placed::From(base))) => {
                out.put_u8(2);
                out.put_u64_le(base.0);
            }
            Self::Batch(Ok(Placed::Each(outcomes))) => {
                out.put_u8(3);
                // There is one outcome for each record of the batch, and the number of records fits in a `u32`.
                out.put_u32_le(u32::try_from(outcomes.len()).unwrap_or(u32::MAX));
                for outcome in outcomes {
                    let (what, number) = match outcome {
                        Outcome::Stored(offset) => (0, offset.0),
                        Outcome::TooOld(highest) => (1, *highest),
                        Outcome::Early(next) => (2, *next),
                    };
                    out.put_u8(what);
                    out.put_u64_le(number);
                }
            }
            Self::Batch(Err(ProduceError::NoRoom(text))) => put_text(&mut out, 4, text),
            Self::Batch(Err(ProduceError::NotStored(text))) => put_text(&mut out, 5, text),
            Self::Batch(Err(ProduceError::Unknown(text))) => put_text(&mut out, 6, text),
        }
        out.freeze()
    }

    pub(super) fn decode(mut message: Bytes) -> io::Result<Self> {
        Ok(Self::Batch(match get_u8(&mut message)? {
            0 => return Ok(Self::Welcome),
            1 => Err(ProduceError::NotLeader),
            2 => Ok(Placed::From(Offset(get_u64(&mut message)?))),
            3 => {
                let count = get_u32(&mut message)?;
                let outcomes = (0..count).map(|_| get_outcome(&mut message));
                Ok(Placed::Each(outcomes.collect::<Result<_, _>>()?))
            }
            4 => Err(ProduceError::NoRoom(get_text(&mut message)?)),
            5 => Err(ProduceError::NotStored(get_text(&mut message)?)),
            6 => Err(ProduceError::Unknown(get_text(&mut message)?)),
            _ => return Err(damaged("this release does not know this kind of answer")),
        }))
    }
}

fn get_outcome(message: &mut Bytes) -> io::Result<Outcome> {
    let what = get_u8(message)?;
    let number = get_u64(message)?;
    match what {
        0 => Ok(Outcome::Stored(Offset(number))),
        1 => Ok(Outcome::TooOld(number)),
        2 => Ok(Outcome::Early(number)),
        _ => Err(damaged("this release does not know this kind of answer")),
    }
}

fn put_text(out: &mut BytesMut, what: u8, text: &str) {
    out.put_u8(what);
    put_bytes(out, text.as_bytes());
}

fn get_text(message: &mut Bytes) -> io::Result<String> {
    let text = get_bytes(message)?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

#[cfg(test)]
mod tests {
    use aklight_common::record::{BodyBuilder, Once, Record};
    use proptest::prelude::*;

    use super::*;

    fn batches() -> impl Strategy<Value = Message> {
        let record = (0_u64..1000, ".{0,8}", any::<Vec<u8>>(), proptest::option::of(1_u64..));
        proptest::collection::vec(record, 1..20).prop_map(|records| {
            let mut builder = BodyBuilder::new();
            let (mut time_us, mut found) = (1_000, 0);
            for (pause, key, payload, sequence) in &records {
                time_us += pause;
                let once = sequence.map(|sequence| Once { producer: "p", sequence });
                found += u32::from(once.is_some());
                let key = key.as_bytes();
                builder.push(&Record { time_us, once, ..Record::new("a/b", key, payload) });
            }
            Message::Batch { body: builder.finish(), once: found }
        })
    }

    fn answers() -> impl Strategy<Value = Said> {
        let outcome = prop_oneof![
            any::<u64>().prop_map(|at| Outcome::Stored(Offset(at))),
            any::<u64>().prop_map(Outcome::TooOld),
            any::<u64>().prop_map(Outcome::Early),
        ];
        prop_oneof![
            Just(Said::Welcome),
            Just(Said::Batch(Err(ProduceError::NotLeader))),
            any::<u64>().prop_map(|at| Said::Batch(Ok(Placed::From(Offset(at))))),
            proptest::collection::vec(outcome, 0..40)
                .prop_map(|outcomes| Said::Batch(Ok(Placed::Each(outcomes)))),
            ".*".prop_map(|text| Said::Batch(Err(ProduceError::NoRoom(text)))),
            ".*".prop_map(|text| Said::Batch(Err(ProduceError::NotStored(text)))),
            ".*".prop_map(|text| Said::Batch(Err(ProduceError::Unknown(text)))),
        ]
    }

    /// Clients receive a record as a line of text with `|` between the fields. So a `|` or a newline in a topic would
    /// change the meaning of the line. A batch from another broker must therefore be refused if it has an invalid
    /// topic.
    #[test]
    fn what_has_no_topic_does_not_come_in() {
        let mut builder = BodyBuilder::new();
        let (topic, key, payload) = ("a/b", &b""[..], &b"x"[..]);
        builder.push(&Record { time_us: 1_000, ..Record::new(topic, key, payload) });
        let body = builder.finish();
        for (byte, comes_in) in [(b'/', true), (b'|', false), (b'#', false), (b'\n', false)] {
            let mut bytes = body.bytes.to_vec();
            let slash = bytes.iter().position(|b| *b == b'/').expect("a slash in the topic");
            bytes[slash] = byte;
            let body = Body { bytes: bytes.into(), ..body.clone() };
            let message = Message::Batch { body, once: 0 }.encode();
            assert_eq!(Message::decode(message).is_ok(), comes_in, "{}", byte.escape_ascii());
        }
    }

    proptest! {
        #[test]
        fn what_is_passed_on_comes_in_whole_or_not_at_all(message in batches(), at in any::<prop::sample::Index>(), bit in 0_u8..8) {
            let bytes = message.encode();
            prop_assert_eq!(Message::decode(bytes.clone()).ok(), Some(message));
            let mut damaged = bytes.to_vec();
            let at = at.index(damaged.len());
            damaged[at] ^= 1_u8 << bit;
            prop_assert!(Message::decode(damaged.into()).is_err());
            prop_assert!(Message::decode(bytes.slice(..at)).is_err());
        }

        #[test]
        fn answers_come_back_and_may_grow_at_their_end(said in answers(), more in any::<Vec<u8>>()) {
            let mut bytes = said.encode().to_vec();
            bytes.extend_from_slice(&more);
            prop_assert_eq!(Said::decode(bytes.into()).ok(), Some(said));
        }

        #[test]
        fn nonsense_is_an_error_and_no_panic(bytes in any::<Vec<u8>>()) {
            let mut sealed = crc32c::crc32c(&bytes).to_le_bytes().to_vec();
            sealed.extend_from_slice(&bytes);
            let _ = Message::decode(sealed.into());
            let _ = Said::decode(bytes.into());
        }
    }

    #[test]
    fn a_head_that_tells_something_else_is_refused() {
        let mut builder = BodyBuilder::new();
        builder.push(&Record { time_us: 5, ..Record::new("a", b"", b"x") });
        let body = builder.finish();
        let decode =
            |body: Body, once| Message::decode(Message::Batch { body, once }.encode()).is_ok();
        assert!(decode(body.clone(), 0));
        assert!(!decode(body.clone(), 1));
        assert!(!decode(Body { records: 2, ..body.clone() }, 0));
        assert!(!decode(Body { last_time_us: 6, ..body.clone() }, 0));
        assert!(!decode(Body { bytes: Bytes::new(), records: 0, ..body }, 0));
    }
}
