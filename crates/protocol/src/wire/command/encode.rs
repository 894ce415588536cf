//! Writes commands as lines. Each command has one canonical line, which names all its fields.

use aklight_common::queue::Receipt;

use super::{Command, ProduceOptions, ProducerMode};
use crate::wire::field::{put_escaped, put_fields, put_nullable};
use crate::wire::headers;

impl Command<'_> {
    /// Appends the command as a line, newline included.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Auth { token } => put_fields(out, &[b"AUTH", token]),
            Self::RegisterProducer { id, mode } => {
                put_fields(out, &[b"REGISTER_PRODUCER", id.as_bytes()]);
                if *mode == ProducerMode::Cumulative {
                    out.extend_from_slice(b"|cumulative");
                }
            }
            Self::RegisterConsumer { id, persistent } => {
                let persistent: &[u8] = if *persistent { b"1" } else { b"0" };
                put_fields(out, &[b"REGISTER_CONSUMER", id.as_bytes(), persistent]);
            }
            Self::ForgetConsumer { id } => put_fields(out, &[b"FORGET_CONSUMER", id.as_bytes()]),
            Self::Produce { topic, key, payload } => {
                put_fields(out, &[b"PRODUCE", topic.as_bytes()]);
                put_escaped(out, key);
                put_escaped(out, payload);
            }
            Self::ProduceOnce { sequence, topic, key, payload } => {
                put_fields(
                    out,
                    &[b"PRODUCE_ONCE", sequence.to_string().as_bytes(), topic.as_bytes()],
                );
                put_escaped(out, key);
                put_escaped(out, payload);
            }
            Self::ProduceWith { options, topic, key, payload } => {
                put_produce_with(out, options, topic, key, payload);
            }
            Self::Headers => out.extend_from_slice(b"HEADERS"),
            Self::Subscribe { pattern } => put_fields(out, &[b"SUBSCRIBE", pattern.as_bytes()]),
            Self::Unsubscribe { pattern } => put_fields(out, &[b"UNSUBSCRIBE", pattern.as_bytes()]),
            Self::Fetch { pattern, offset, partition, max, wait_ms } => {
                let partition = partition.map_or_else(|| "*".to_owned(), |p| p.to_string());
                let rest = format!("FETCH|{pattern}|{offset}|{partition}|{max}|{wait_ms}");
                out.extend_from_slice(rest.as_bytes());
            }
            Self::Ack { topic, offset, partition } => {
                out.extend_from_slice(format!("ACK|{topic}|{offset}|{partition}").as_bytes());
            }
            Self::Last { pattern } => put_fields(out, &[b"LAST", pattern.as_bytes()]),
            Self::Topics { pattern } => put_fields(out, &[b"TOPICS", pattern.as_bytes()]),
            Self::Receive { queue, max, wait_ms, visibility_timeout_ms } => {
                let visibility_timeout_ms =
                    visibility_timeout_ms.map(|ms| ms.to_string()).unwrap_or_default();
                out.extend(
                    format!("RECEIVE|{queue}|{max}|{wait_ms}|{visibility_timeout_ms}").as_bytes(),
                );
            }
            Self::Done { queue, receipts } => put_done(out, queue, receipts),
            Self::Return { queue, receipt, delay_ms, reason } => {
                out.extend_from_slice(format!("RETURN|{queue}|{receipt}|{delay_ms}").as_bytes());
                put_escaped(out, reason);
            }
            Self::Hold { queue, receipt, visibility_timeout_ms } => {
                out.extend_from_slice(
                    format!("HOLD|{queue}|{receipt}|{visibility_timeout_ms}").as_bytes(),
                );
            }
            Self::Cluster => out.extend_from_slice(b"CLUSTER"),
            Self::Ping { token } => put_fields(out, &[b"PING", token]),
            Self::Time => out.extend_from_slice(b"TIME"),
            Self::Since { ms } => out.extend_from_slice(format!("SINCE|{ms}").as_bytes()),
            Self::Quit => out.extend_from_slice(b"QUIT"),
        }
        out.push(b'\n');
    }
}

fn put_produce_with(
    out: &mut Vec<u8>,
    options: &ProduceOptions,
    topic: &str,
    key: &[u8],
    payload: &[u8],
) {
    let attributes = options.attributes.get();
    match options.sequence {
        None => out.extend_from_slice(b"PRODUCE_WITH|"),
        Some(sequence) => {
            out.extend_from_slice(format!("PRODUCE_ONCE_WITH|{sequence}|").as_bytes());
        }
    }
    headers::put(out, attributes);
    out.push(b'|');
    out.extend_from_slice(topic.as_bytes());
    put_nullable(out, key, attributes.has_null_key());
    put_nullable(out, payload, attributes.has_null_payload());
}

fn put_done(out: &mut Vec<u8>, queue: &str, receipts: &[Receipt]) {
    let receipts: Vec<_> = receipts.iter().map(Receipt::to_string).collect();
    out.extend_from_slice(format!("DONE|{queue}|{}", receipts.join(",")).as_bytes());
}
