//! Writes commands as lines. Each command has one canonical line, which names all its fields.

use super::{Command, ProducerMode, With};
use crate::queue::Receipt;
use crate::wire::field::{escaped, fields, nullable};
use crate::wire::headers;

impl Command<'_> {
    /// Appends the command as a line, newline included.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Auth { token } => fields(out, &[b"AUTH", token]),
            Self::RegisterProducer { id, mode } => {
                fields(out, &[b"REGISTER_PRODUCER", id.as_bytes()]);
                if *mode == ProducerMode::Cumulative {
                    out.extend_from_slice(b"|cumulative");
                }
            }
            Self::RegisterConsumer { id, persistent } => {
                let persistent: &[u8] = if *persistent { b"1" } else { b"0" };
                fields(out, &[b"REGISTER_CONSUMER", id.as_bytes(), persistent]);
            }
            Self::ForgetConsumer { id } => fields(out, &[b"FORGET_CONSUMER", id.as_bytes()]),
            Self::Produce { topic, key, payload } => {
                fields(out, &[b"PRODUCE", topic.as_bytes()]);
                escaped(out, key);
                escaped(out, payload);
            }
            Self::ProduceOnce { sequence, topic, key, payload } => {
                fields(out, &[b"PRODUCE_ONCE", sequence.to_string().as_bytes(), topic.as_bytes()]);
                escaped(out, key);
                escaped(out, payload);
            }
            Self::ProduceWith { with, topic, key, payload } => {
                put_produce_with(out, with, topic, key, payload);
            }
            Self::Headers => out.extend_from_slice(b"HEADERS"),
            Self::Subscribe { pattern } => fields(out, &[b"SUBSCRIBE", pattern.as_bytes()]),
            Self::Unsubscribe { pattern } => fields(out, &[b"UNSUBSCRIBE", pattern.as_bytes()]),
            Self::Fetch { pattern, offset, partition, max, wait_ms } => {
                let partition = partition.map_or_else(|| "*".to_owned(), |p| p.to_string());
                let rest = format!("FETCH|{pattern}|{offset}|{partition}|{max}|{wait_ms}");
                out.extend_from_slice(rest.as_bytes());
            }
            Self::Ack { topic, offset, partition } => {
                out.extend_from_slice(format!("ACK|{topic}|{offset}|{partition}").as_bytes());
            }
            Self::Last { pattern } => fields(out, &[b"LAST", pattern.as_bytes()]),
            Self::Topics { pattern } => fields(out, &[b"TOPICS", pattern.as_bytes()]),
            Self::Receive { queue, max, wait_ms, hold_ms } => {
                let hold_ms = hold_ms.map(|ms| ms.to_string()).unwrap_or_default();
                out.extend(format!("RECEIVE|{queue}|{max}|{wait_ms}|{hold_ms}").as_bytes());
            }
            Self::Done { queue, receipts } => put_done(out, queue, receipts),
            Self::Return { queue, receipt, delay_ms, reason } => {
                out.extend_from_slice(format!("RETURN|{queue}|{receipt}|{delay_ms}").as_bytes());
                escaped(out, reason);
            }
            Self::Hold { queue, receipt, hold_ms } => {
                out.extend_from_slice(format!("HOLD|{queue}|{receipt}|{hold_ms}").as_bytes());
            }
            Self::Cluster => out.extend_from_slice(b"CLUSTER"),
            Self::Ping { token } => fields(out, &[b"PING", token]),
            Self::Time => out.extend_from_slice(b"TIME"),
            Self::Since { ms } => out.extend_from_slice(format!("SINCE|{ms}").as_bytes()),
            Self::Quit => out.extend_from_slice(b"QUIT"),
        }
        out.push(b'\n');
    }
}

fn put_produce_with(out: &mut Vec<u8>, with: &With, topic: &str, key: &[u8], payload: &[u8]) {
    let extras = with.extras.get();
    match with.sequence {
        None => out.extend_from_slice(b"PRODUCE_WITH|"),
        Some(sequence) => {
            out.extend_from_slice(format!("PRODUCE_ONCE_WITH|{sequence}|").as_bytes());
        }
    }
    headers::put(out, extras);
    out.push(b'|');
    out.extend_from_slice(topic.as_bytes());
    nullable(out, key, extras.has_null_key());
    nullable(out, payload, extras.has_null_payload());
}

fn put_done(out: &mut Vec<u8>, queue: &str, receipts: &[Receipt]) {
    let receipts: Vec<_> = receipts.iter().map(Receipt::to_string).collect();
    out.extend_from_slice(format!("DONE|{queue}|{}", receipts.join(",")).as_bytes());
}
