//! Tests three properties of the protocol with proptest. Decoding an encoded value returns the
//! original value. Every line that can be decoded has one canonical form. No input makes a decoder
//! panic.

use aklight_common::limits::{CLIENT_ID_BYTES_MAX, TOPIC_BYTES_MAX};
use aklight_common::queue::{
    DELAY_MS_MAX, RECEIVE_MAX, Receipt, VISIBILITY_TIMEOUT_MS_MAX, WAIT_MS_MAX,
};
use aklight_common::record::{
    ProducerSequence, RawRecord, RawRecords, Record, RecordAttributesBuf, RecordBatchBuilder,
    Records,
};
use aklight_common::{BrokerId, Offset, PartitionId};
use aklight_protocol::wire::escape::{escape_into, unescape};
use aklight_protocol::wire::{
    Command, ErrorCode, HistoryCursor, HistoryScope, Line, LineDecoder, MessageLineEncoder,
    ProduceOptions, ProducerMode, Reply, WireError,
};
use proptest::collection::vec;
use proptest::prelude::*;

/// The values that commands and replies are made of.
#[derive(Debug, Clone)]
struct ProtocolValues {
    variant: usize,
    topic: String,
    pattern: String,
    id: String,
    key: Vec<u8>,
    payload: Vec<u8>,
    token: Vec<u8>,
    text: String,
    a: u64,
    b: u64,
    partition: u32,
    flag: bool,
    positions: Vec<(u32, u64)>,
    attributes: RecordAttributesBuf,
}

const COMMANDS: usize = 27;
const REPLIES: usize = 14;

fn level() -> impl Strategy<Value = String> {
    "[a-zA-Z0-9$ ._é中-]{1,12}"
}

fn topic() -> impl Strategy<Value = String> {
    vec(level(), 1..8)
        .prop_map(|levels| levels.join("/"))
        .prop_filter("fits", |t| t.len() <= TOPIC_BYTES_MAX)
}

fn pattern() -> impl Strategy<Value = String> {
    let level = prop_oneof![level(), Just("+".to_owned())];
    (vec(level, 1..8), any::<bool>())
        .prop_map(|(mut levels, hash)| {
            if hash {
                levels.push("#".to_owned());
            }
            levels.join("/")
        })
        .prop_filter("fits", |t| t.len() <= TOPIC_BYTES_MAX)
}

fn number() -> impl Strategy<Value = u64> {
    prop_oneof![0..100_u64, any::<u64>(), Just(u64::MAX)]
}

/// Random bytes, of which many need an escape.
fn field() -> impl Strategy<Value = Vec<u8>> {
    vec(
        prop_oneof![any::<u8>(), prop::sample::select(b"\\\n\r|pnr".to_vec())],
        0..40,
    )
}

/// A random field that is sent without escaping, and therefore contains no pipe, newline or
/// carriage return.
fn token() -> impl Strategy<Value = Vec<u8>> {
    vec(
        any::<u8>().prop_filter("no delimiter", |b| !b"|\n\r".contains(b)),
        0..20,
    )
}

/// Random headers, and random flags for whether the key or the payload is null. The names and
/// values of the headers contain bytes that must be escaped.
fn attributes() -> impl Strategy<Value = RecordAttributesBuf> {
    (
        vec(("[a-zé&=|% +]{1,9}", field()), 0..4),
        any::<[bool; 2]>(),
    )
        .prop_map(|(headers, nulls)| {
            let mut attributes = RecordAttributesBuf::default();
            headers
                .iter()
                .for_each(|(name, value)| attributes.push(name, value));
            attributes.set_nulls(nulls[0], nulls[1]);
            attributes
        })
}

fn values(variants: usize) -> impl Strategy<Value = ProtocolValues> {
    let names = (topic(), pattern(), level());
    let bytes = (field(), field(), token(), "[^\n\r]{0,30}");
    let numbers = (number(), number(), any::<u32>(), any::<bool>());
    let rest = (vec((any::<u32>(), number()), 0..4), attributes());
    (0..variants, names, bytes, numbers, rest).prop_map(
        |(variant, (topic, pattern, id), (key, payload, token, text), numbers, rest)| {
            let (positions, attributes) = rest;
            assert!(id.len() <= CLIENT_ID_BYTES_MAX);
            let (a, b, partition, flag) = numbers;
            ProtocolValues {
                variant,
                topic,
                pattern,
                id,
                key,
                payload,
                token,
                text,
                a,
                b,
                partition,
                flag,
                positions,
                attributes,
            }
        },
    )
}

/// Returns the key and the payload. If one of them is null, it has no bytes.
fn content(values: &ProtocolValues) -> (&[u8], &[u8]) {
    let attributes = values.attributes.get();
    let len_of = |bytes: &'_ Vec<u8>, is_null| if is_null { 0 } else { bytes.len() };
    let key = &values.key[..len_of(&values.key, attributes.has_null_key())];
    (
        key,
        &values.payload[..len_of(&values.payload, attributes.has_null_payload())],
    )
}

/// Returns a valid receipt for `count` messages.
fn receipt(id: u64, count: u32, attempt: u32) -> Receipt {
    Receipt {
        id: id / 2,
        count: count.max(1),
        attempt: attempt.max(1),
    }
}

fn command(values: &ProtocolValues) -> Command<'_> {
    let queue = "jobs.1";
    let any_u32 = values.partition;
    let main_receipt = receipt(values.a, values.b as u32, any_u32);
    let topic = &*values.topic;
    let pattern = &*values.pattern;
    let id = &*values.id;
    let offset = Offset(values.a);
    let partition = PartitionId(values.partition);
    let key = (&*values.key).into();
    let payload = (&*values.payload).into();
    let token = &*values.token;
    match values.variant {
        0 => Command::Auth {
            token,
            restriction: None,
        },
        1 => {
            let mode = if values.flag {
                ProducerMode::Cumulative
            } else {
                ProducerMode::PerRecord
            };
            Command::RegisterProducer { id, mode }
        }
        2 => Command::RegisterConsumer {
            id,
            persistent: values.flag,
        },
        3 => Command::Produce {
            topic,
            key,
            payload,
        },
        4 => Command::ProduceOnce {
            sequence: values.a.max(1),
            topic,
            key,
            payload,
        },
        5 => Command::Subscribe { pattern },
        6 => Command::Unsubscribe { pattern },
        7 => {
            let partition = values.flag.then_some(partition);
            Command::Fetch {
                pattern,
                offset,
                partition,
                max: values.b,
                wait_ms: values.a,
            }
        }
        8 => Command::Ack {
            topic,
            offset,
            partition,
        },
        9 => Command::Last { pattern },
        10 => Command::Topics { pattern },
        11 => Command::Cluster,
        12 => Command::Ping { token },
        13 => Command::Time,
        14 => Command::ForgetConsumer { id },
        15 if values.flag => Command::Timestamps,
        15 => Command::Headers,
        16 => {
            let sequence = values.flag.then_some(values.a.max(1));
            let (key, payload) = content(values);
            let options = Box::new(ProduceOptions {
                sequence,
                attributes: values.attributes.clone(),
            });
            Command::ProduceWith {
                options,
                topic,
                key: key.into(),
                payload: payload.into(),
            }
        }
        17 => {
            let visibility_timeout_ms = values.flag.then_some(any_u32 % VISIBILITY_TIMEOUT_MS_MAX);
            let max = 1 + any_u32 % RECEIVE_MAX;
            let wait_ms = any_u32 % WAIT_MS_MAX;
            Command::Receive {
                queue,
                max,
                wait_ms,
                visibility_timeout_ms,
            }
        }
        18 => {
            let others = values
                .positions
                .iter()
                .map(|(attempt, id)| receipt(*id, 1, *attempt));
            Command::Done {
                queue,
                receipts: others.chain([main_receipt]).collect(),
            }
        }
        19 => Command::Return {
            queue,
            receipt: main_receipt,
            delay_ms: any_u32 % DELAY_MS_MAX,
            reason: key,
        },
        20 => Command::Hold {
            queue,
            receipt: main_receipt,
            visibility_timeout_ms: any_u32 % VISIBILITY_TIMEOUT_MS_MAX,
        },
        21 => Command::Since { ms: values.a },
        22 => Command::Query {
            times: values.a.min(values.b)..=values.a.max(values.b),
            step_ms: values.b.max(1),
            promql: key,
        },
        23 => {
            let ends = values
                .positions
                .iter()
                .map(|(p, o)| (PartitionId(*p), Offset(*o)))
                .collect();
            let scope = if values.flag {
                HistoryScope::Last
            } else {
                HistoryScope::Before(ends)
            };
            Command::History {
                pattern,
                times: 0..=values.a,
                scope,
                after: values.flag.then_some(HistoryCursor {
                    topic,
                    ms: values.b,
                }),
            }
        }
        24 => Command::Days,
        25 => Command::Digest {
            times: 0..=values.a,
        },
        _ => Command::Quit,
    }
}

fn reply(values: &ProtocolValues) -> Reply<'_> {
    let topic = &*values.topic;
    let offset = Offset(values.a);
    let partition = PartitionId(values.partition);
    let positions: Vec<_> = values
        .positions
        .iter()
        .map(|(p, o)| (PartitionId(*p), Offset(*o)))
        .collect();
    match values.variant {
        0 => Reply::Ok,
        1 => Reply::OkPositions(positions),
        2 => Reply::Ack {
            topic,
            offset,
            partition,
        },
        3 => Reply::Acks(values.a),
        4 => {
            let (key, payload) = content(values);
            let key = key.into();
            let payload = payload.into();
            Reply::Message {
                topic,
                offset,
                partition,
                key,
                payload,
                attributes: values.attributes.clone(),
            }
        }
        5 => Reply::End {
            count: values.a,
            next: values.flag.then_some(positions),
        },
        6 => Reply::Topic {
            name: topic,
            records: values.a,
        },
        7 => Reply::Broker {
            id: BrokerId(values.a),
            address: &values.id,
            state: "alive",
        },
        8 => {
            let leader = values.flag.then_some(BrokerId(values.b));
            Reply::Partition {
                id: partition,
                leader,
                start: offset,
                end: Offset(values.b),
            }
        }
        9 => Reply::Pong(&values.token),
        10 => Reply::Bye,
        11 => Reply::Time(values.a),
        12 => {
            let (group, payload) = content(values);
            let group = group.into();
            let payload = payload.into();
            let receipt = receipt(values.a, 1, values.partition);
            Reply::Task {
                queue: "jobs.1",
                receipt,
                group,
                payload,
                attributes: values.attributes.clone(),
            }
        }
        _ => {
            let code = ErrorCode::ALL[values.partition as usize % ErrorCode::ALL.len()];
            Reply::Err(WireError::new(code, &values.text))
        }
    }
}

fn encoded(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut line = Vec::new();
    encode(&mut line);
    line
}

/// A line of the protocol with a few changed bytes, or random bytes.
fn mutated_line() -> impl Strategy<Value = Vec<u8>> {
    let mutate = |line: Vec<u8>, mutations: Vec<(prop::sample::Index, u8)>| {
        let mut line = line;
        for (index, byte) in mutations {
            let index = index.index(line.len());
            line[index] = byte;
        }
        line
    };
    let byte = prop_oneof![any::<u8>(), prop::sample::select(b"|\\/+#*0,:1".to_vec())];
    let mutations = vec((any::<prop::sample::Index>(), byte), 0..4);
    prop_oneof![
        3 => (values(COMMANDS), mutations.clone())
            .prop_map(move |(p, mutations)| mutate(encoded(|out| command(&p).encode(out)), mutations)),
        3 => (values(REPLIES), mutations)
            .prop_map(move |(p, mutations)| mutate(encoded(|out| reply(&p).encode(out)), mutations)),
        1 => vec(any::<u8>(), 0..80),
    ]
    // A decoder gets one line at a time, without its newline.
    .prop_map(|bytes| bytes.split(|b| *b == b'\n').next().unwrap_or_default().to_vec())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn a_command_round_trips(values in values(COMMANDS)) {
        let command = command(&values);
        let line = encoded(|out| command.encode(out));
        let (end, body) = line.split_last().expect("a newline");
        prop_assert_eq!(*end, b'\n');
        prop_assert!(!body.contains(&b'\n') && !body.contains(&b'\r'));
        prop_assert_eq!(Command::decode(body), Ok(command));
    }

    #[test]
    fn a_reply_round_trips(values in values(REPLIES)) {
        let reply = reply(&values);
        let line = encoded(|out| reply.encode(out));
        let (end, body) = line.split_last().expect("a newline");
        prop_assert_eq!(*end, b'\n');
        prop_assert!(!body.contains(&b'\n') && !body.contains(&b'\r'));
        prop_assert_eq!(Reply::decode(body), Ok(reply));
    }

    #[test]
    fn the_message_line_encoder_matches_reply_encode(
        partition in any::<u32>().prop_map(PartitionId),
        first in number(),
        records in vec((0..12_u64, topic(), field(), vec(field(), 0..6), attributes()), 1..12),
        include_headers: bool,
    ) {
        let mut messages = MessageLineEncoder::new(partition, include_headers);
        let mut offset = Offset(first);
        for (step, topic, key, payload, attributes) in &records {
            offset = Offset(offset.0.saturating_add(*step));
            let (mut key, payload) = (&key[..], payload.concat());
            let mut payload = &payload[..];
            if attributes.get().has_null_key() {
                key = &[];
            }
            if attributes.get().has_null_payload() {
                payload = &[];
            }
            let name = topic.as_bytes();
            let line = encoded(|out| messages.put(out, name, offset, key, payload, attributes.get()));
            let (key, payload) = (key.into(), payload.into());
            let attributes = if include_headers { attributes.clone() } else { RecordAttributesBuf::default() };
            let reply = Reply::Message { topic, offset, partition, key, payload, attributes };
            prop_assert_eq!(&line, &encoded(|out| reply.encode(out)));
            prop_assert_eq!(Reply::decode(&line[..line.len() - 1]), Ok(reply));
        }
    }

    #[test]
    fn every_decodable_line_has_one_canonical_form(line in mutated_line()) {
        if let Ok(command) = Command::decode(&line) {
            let canonical = encoded(|out| command.encode(out));
            let decoded = Command::decode(&canonical[..canonical.len() - 1]);
            prop_assert_eq!(decoded.as_ref(), Ok(&command));
            let reencoded = encoded(|out| decoded.expect("just compared").encode(out));
            prop_assert_eq!(reencoded, canonical);
        }
        if let Ok(reply) = Reply::decode(&line) {
            let canonical = encoded(|out| reply.encode(out));
            let decoded = Reply::decode(&canonical[..canonical.len() - 1]);
            prop_assert_eq!(decoded.as_ref(), Ok(&reply));
            let reencoded = encoded(|out| decoded.expect("just compared").encode(out));
            prop_assert_eq!(reencoded, canonical);
        }
    }

    #[test]
    fn escaping_round_trips(raw in vec(field(), 0..6)) {
        let raw = raw.concat();
        let escaped = encoded(|out| escape_into(&raw, out));
        prop_assert!(!escaped.iter().any(|b| b"|\n\r".contains(b)));
        let unescaped = unescape(&escaped).expect("what was escaped");
        prop_assert_eq!(unescaped.as_ref(), &raw[..]);
    }

    #[test]
    fn the_decoder_agrees_with_a_plain_split(
        input in vec(prop_oneof![Just(b'\n'), Just(b'\r'), Just(b'x'), any::<u8>()], 0..200),
        chunk_sizes in vec(1..20_usize, 1..20),
        line_bytes_max in 1..12_usize,
    ) {
        let mut expected = Vec::new();
        let mut lines: Vec<&[u8]> = input.split(|b| *b == b'\n').collect();
        lines.pop();
        for line in lines {
            let line = line.strip_suffix(b"\r").unwrap_or(line);
            if line.len() > line_bytes_max {
                expected.push(Line::TooLong);
            } else if !line.is_empty() {
                expected.push(Line::Complete(line.to_vec().into()));
            }
        }
        let (mut line_decoder, mut batch_decoder) =
            (LineDecoder::new(line_bytes_max), LineDecoder::new(line_bytes_max));
        let (mut by_line, mut by_batch) = (Vec::new(), Vec::new());
        let mut rest = &input[..];
        for size in chunk_sizes.iter().cycle() {
            let (part, after) = rest.split_at((*size).min(rest.len()));
            line_decoder.buffer().extend_from_slice(part);
            by_line.extend(std::iter::from_fn(|| line_decoder.next_line()));
            batch_decoder.buffer().extend_from_slice(part);
            by_batch.extend(batch_decoder.lines().iter().map(|line| match line {
                Line::Complete(line) => Line::Complete(line.to_vec().into()),
                Line::TooLong => Line::TooLong,
            }));
            rest = after;
            if rest.is_empty() {
                break;
            }
        }
        prop_assert_eq!(&by_line, &expected);
        prop_assert_eq!(&by_batch, &expected);
    }

    #[test]
    fn a_batch_round_trips(
        records in vec((topic(), (field(), field(), attributes()), prop::option::of((level(), number())), 0..1000_u64), 0..30),
        start in 0..u64::MAX / 2,
    ) {
        let mut builder = RecordBatchBuilder::new();
        let mut time_us = start;
        let mut expected = Vec::new();
        for (topic, (key, payload, attributes), producer_sequence, delta_us) in &records {
            time_us += delta_us;
            let producer_sequence = producer_sequence.as_ref().map(|(id, sequence)| ProducerSequence { producer: id, sequence: *sequence });
            let attributes = attributes.get();
            expected.push(Record { time_us, topic, key, payload, sequence: producer_sequence, attributes });
        }
        expected.iter().for_each(|record| builder.push(record));
        let body = builder.finish();
        prop_assert_eq!(body.records as usize, records.len());
        let actual: Result<Vec<_>, _> = body.records().collect();
        prop_assert_eq!(actual.as_ref(), Ok(&expected));
        let mut stored = RawRecords::new(&body.bytes, body.first_time_us);
        for record in expected {
            let Record { time_us, topic, key, payload, sequence: producer_sequence, attributes } = record;
            let topic = topic.as_bytes();
            let expected = RawRecord { time_us, topic, key, payload, sequence: producer_sequence, attributes };
            prop_assert_eq!(stored.next(Some), Some(Ok(expected)));
        }
        prop_assert_eq!(stored.next(Some), None);
    }

    #[test]
    fn no_input_makes_the_batch_reader_panic(bytes in vec(any::<u8>(), 0..120), start in any::<u64>()) {
        // The reader must end: each record takes at least one byte, and nothing is read after an
        // error.
        prop_assert!(Records::new(&bytes, start).count() <= bytes.len());
    }
}
