//! The replies of a broker: one line, or several lines and an END.

use std::borrow::Cow;

use aklight_common::queue::{QueueName, Receipt};
use aklight_common::record::{RecordAttributes, RecordAttributesBuf};
use aklight_common::topic::check_topic;
use aklight_common::{BrokerId, Offset, PartitionId};

use super::error::{ErrorCode, WireError};
use super::escape::unescape;
use super::field::{format_digits, parse_number, put_escaped, put_fields, put_nullable};
use super::headers::{self, NULL};

/// A line that a broker sends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply<'a> {
    /// The command is done.
    Ok,
    /// An offset for each partition. After `REGISTER_CONSUMER`, it is the offset at which the consumer starts. After
    /// SINCE, it is the first offset that was written at or after the given time.
    OkPositions(Vec<(PartitionId, Offset)>),
    /// A record is stored.
    Ack {
        /// The topic of the record.
        topic: &'a str,
        /// The offset of the record.
        offset: Offset,
        /// The partition of the record.
        partition: PartitionId,
    },
    /// Acknowledges the producer's oldest N unacknowledged records as stored, where N is the value of this variant.
    Acks(u64),
    /// A record.
    Message {
        /// The topic of the record.
        topic: &'a str,
        /// The offset of the record.
        offset: Offset,
        /// The partition of the record.
        partition: PartitionId,
        /// The key of the record, unescaped.
        key: Cow<'a, [u8]>,
        /// The payload of the record, unescaped.
        payload: Cow<'a, [u8]>,
        /// The headers, and whether the key or the payload is null. Sent only to clients that requested them.
        attributes: RecordAttributesBuf,
    },
    /// A line of the reply to RECEIVE: a message of a queue.
    Task {
        /// The name of the queue.
        queue: &'a str,
        /// The receipt, which holds the id of this one message and the number of the attempt.
        receipt: Receipt,
        /// The group of the message, unescaped; empty if it has none.
        group: Cow<'a, [u8]>,
        /// The payload, unescaped.
        payload: Cow<'a, [u8]>,
        /// The headers, and whether the group or the payload is null. Sent only to clients that requested them.
        attributes: RecordAttributesBuf,
    },
    /// The end of a listing.
    End {
        /// The number of lines in the listing, not counting this END line.
        count: u64,
        /// For FETCH: the offset at which the next FETCH continues, for each partition that was read.
        next: Option<Vec<(PartitionId, Offset)>>,
    },
    /// A line of the reply to TOPICS.
    Topic {
        /// The topic.
        name: &'a str,
        /// The number of stored records of the topic.
        records: u64,
    },
    /// A line of the reply to CLUSTER, about a broker.
    Broker {
        /// The broker.
        id: BrokerId,
        /// The address for clients.
        address: &'a str,
        /// `alive` or `dead`.
        state: &'a str,
    },
    /// A line of the reply to CLUSTER, about a partition.
    Partition {
        /// The partition.
        id: PartitionId,
        /// The leader of the partition; `None` if no leader is known.
        leader: Option<BrokerId>,
        /// The log start offset.
        start: Offset,
        /// The next offset to be written.
        end: Offset,
    },
    /// The reply to a PING. It confirms that all earlier commands of the connection are done.
    Pong(&'a [u8]),
    /// `STALLED|reason`: not a reply, but sent to a subscriber when a partition's records cannot be read. The reason
    /// has no `|` and no control character. It is empty when the records are delivered again.
    Stalled(&'a [u8]),
    /// A line of the reply to QUERY, HISTORY, DAYS or DIGEST.
    Row {
        /// The series or the topic.
        name: Cow<'a, [u8]>,
        /// The time in Unix milliseconds.
        ms: u64,
        /// JSON.
        payload: Cow<'a, [u8]>,
    },
    /// The broker's time, in Unix milliseconds.
    Time(u64),
    /// The broker closes the connection.
    Bye,
    /// A command was rejected.
    Err(WireError),
}

impl<'a> Reply<'a> {
    /// Appends the reply as a line, newline included.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Ok => out.extend_from_slice(b"OK"),
            Self::OkPositions(positions) => {
                out.extend_from_slice(b"OK|");
                put_positions(out, positions);
            }
            Self::Ack {
                topic,
                offset,
                partition,
            } => {
                put_fields(out, &[b"ACK", topic.as_bytes()]);
                put_number(out, offset.0);
                put_number(out, u64::from(partition.0));
            }
            Self::Acks(count) => {
                out.extend_from_slice(b"ACKS");
                put_number(out, *count);
            }
            Self::Message {
                topic,
                offset,
                partition,
                key,
                payload,
                attributes,
            } => {
                put_fields(out, &[b"MESSAGE", topic.as_bytes()]);
                put_number(out, offset.0);
                put_number(out, u64::from(partition.0));
                put_content(out, key, payload, attributes.get());
            }
            Self::Task {
                queue,
                receipt,
                group,
                payload,
                attributes,
            } => {
                return put_task(out, queue, *receipt, group, payload, attributes.get());
            }
            Self::End { count, next } => {
                out.extend_from_slice(b"END");
                put_number(out, *count);
                if let Some(next) = next {
                    out.push(b'|');
                    put_positions(out, next);
                }
            }
            Self::Topic { name, records } => {
                put_fields(out, &[b"TOPIC", name.as_bytes()]);
                put_number(out, *records);
            }
            Self::Broker { id, address, state } => {
                out.extend_from_slice(format!("BROKER|{id}|{address}|{state}").as_bytes());
            }
            Self::Partition {
                id,
                leader,
                start,
                end,
            } => {
                let leader = leader.map_or_else(|| "-".to_owned(), |id| id.to_string());
                out.extend_from_slice(format!("PARTITION|{id}|{leader}|{start}|{end}").as_bytes());
            }
            Self::Row { name, ms, payload } => {
                out.extend_from_slice(b"ROW");
                put_escaped(out, name);
                put_number(out, *ms);
                put_escaped(out, payload);
            }
            Self::Pong(token) => put_fields(out, &[b"PONG", token]),
            Self::Stalled(reason) => put_fields(out, &[b"STALLED", reason]),
            Self::Time(ms) => {
                out.extend_from_slice(b"TIME");
                put_number(out, *ms);
            }
            Self::Bye => out.extend_from_slice(b"BYE"),
            Self::Err(WireError { code, text }) => {
                put_fields(out, &[b"ERR", code.as_str().as_bytes(), text.as_bytes()]);
            }
        }
        out.push(b'\n');
    }

    /// Decodes a line (without its newline).
    ///
    /// # Errors
    /// When the line is not a reply of this version of the protocol.
    pub fn decode(line: &'a [u8]) -> Result<Self, InvalidReply> {
        decode(line)
            .ok_or_else(|| InvalidReply(line[..line.len().min(80)].escape_ascii().to_string()))
    }
}

/// A line that is not a reply of this version of the protocol.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not a line of the AKLight protocol, version 1: '{0}'")]
pub struct InvalidReply(String);

fn decode(line: &[u8]) -> Option<Reply<'_>> {
    let mut parts = line.splitn(7, |byte| *byte == b'|');
    let name = parts.next()?;
    let reply = match name {
        b"ACK" => Reply::Ack {
            topic: check_topic(parts.next()?).ok()?,
            offset: Offset(parse_u64(parts.next()?)?),
            partition: parse_partition(parts.next()?)?,
        },
        b"ACKS" => Reply::Acks(parse_u64(parts.next()?)?),
        b"MESSAGE" => decode_message(&mut parts)?,
        b"TASK" => decode_task(&mut parts)?,
        b"OK" => match parts.next() {
            None => Reply::Ok,
            Some(positions) => Reply::OkPositions(parse_positions(positions)?),
        },
        b"END" => Reply::End {
            count: parse_u64(parts.next()?)?,
            next: match parts.next() {
                None => None,
                Some(positions) => Some(parse_positions(positions)?),
            },
        },
        b"TOPIC" => Reply::Topic {
            name: check_topic(parts.next()?).ok()?,
            records: parse_u64(parts.next()?)?,
        },
        b"BROKER" => Reply::Broker {
            id: BrokerId(parse_u64(parts.next()?)?),
            address: std::str::from_utf8(parts.next()?).ok()?,
            state: std::str::from_utf8(parts.next()?).ok()?,
        },
        b"PARTITION" => Reply::Partition {
            id: parse_partition(parts.next()?)?,
            leader: match parts.next()? {
                b"-" => None,
                id => Some(BrokerId(parse_u64(id)?)),
            },
            start: Offset(parse_u64(parts.next()?)?),
            end: Offset(parse_u64(parts.next()?)?),
        },
        b"ROW" => Reply::Row {
            name: unescape(parts.next()?).ok()?,
            ms: parse_u64(parts.next()?)?,
            payload: unescape(parts.next()?).ok()?,
        },
        b"PONG" => Reply::Pong(parts.next()?),
        b"STALLED" => Reply::Stalled(parts.next()?),
        b"TIME" => Reply::Time(parse_u64(parts.next()?)?),
        b"BYE" => Reply::Bye,
        b"ERR" => {
            // The text is the last field and may hold pipes.
            let mut parts = line.splitn(3, |byte| *byte == b'|').skip(1);
            let code = parts.next()?;
            let code = ErrorCode::ALL
                .into_iter()
                .find(|candidate| candidate.as_str().as_bytes() == code)?;
            let text = std::str::from_utf8(parts.next()?).ok()?;
            return Some(Reply::Err(WireError::new(code, text)));
        }
        _ => return None,
    };
    parts.next().is_none().then_some(reply)
}

#[inline]
fn decode_message<'a>(parts: &mut impl Iterator<Item = &'a [u8]>) -> Option<Reply<'a>> {
    let topic = check_topic(parts.next()?).ok()?;
    let offset = Offset(parse_u64(parts.next()?)?);
    let partition = parse_partition(parts.next()?)?;

    let key = parts.next()?;
    let payload = parts.next()?;
    let mut attributes = match parts.next() {
        Some(field) => headers::read(field).ok()?,
        None => RecordAttributesBuf::default(),
    };
    attributes.set_nulls(key == NULL, payload == NULL);
    Some(Reply::Message {
        topic,
        offset,
        partition,
        key: parse_nullable(key)?,
        payload: parse_nullable(payload)?,
        attributes,
    })
}

fn decode_task<'a>(parts: &mut impl Iterator<Item = &'a [u8]>) -> Option<Reply<'a>> {
    let queue = QueueName::check(parts.next()?).ok()?;
    let receipt: Receipt = std::str::from_utf8(parts.next()?).ok()?.parse().ok()?;
    if receipt.count != 1 || parse_u64(parts.next()?)? != u64::from(receipt.attempt) {
        return None;
    }

    let group = parts.next()?;
    let payload = parts.next()?;
    let mut attributes = headers::read(parts.next().unwrap_or_default()).ok()?;
    attributes.set_nulls(group == NULL, payload == NULL);
    Some(Reply::Task {
        queue,
        receipt,
        group: parse_nullable(group)?,
        payload: parse_nullable(payload)?,
        attributes,
    })
}

/// Appends the TASK line of one message, newline included. Unlike [`Reply::Task`], it needs no copy of the headers.
pub fn put_task(
    out: &mut Vec<u8>,
    queue: &str,
    receipt: Receipt,
    group: &[u8],
    payload: &[u8],
    attributes: RecordAttributes<'_>,
) {
    out.extend_from_slice(b"TASK|");
    out.extend_from_slice(queue.as_bytes());
    put_number(out, receipt.id);
    let (attempt, first) = format_digits(receipt.attempt.into());
    for separator in *b".|" {
        out.push(separator);
        out.extend_from_slice(&attempt[first..]);
    }
    put_content(out, group, payload, attributes);
    out.push(b'\n');
}

/// Appends a record's key, payload and headers.
pub(super) fn put_content(
    out: &mut Vec<u8>,
    key: &[u8],
    payload: &[u8],
    attributes: RecordAttributes<'_>,
) {
    put_nullable(out, key, attributes.has_null_key());
    put_nullable(out, payload, attributes.has_null_payload());
    if attributes.headers().next().is_some() {
        out.push(b'|');
        headers::put(out, attributes);
    }
}

/// Unescapes a key or a payload. A null becomes empty, because the record's attributes say that it is null.
#[inline]
fn parse_nullable(field: &[u8]) -> Option<Cow<'_, [u8]>> {
    if field == NULL {
        Some(Cow::default())
    } else {
        unescape(field).ok()
    }
}

fn parse_u64(field: &[u8]) -> Option<u64> {
    parse_number(field, "a number").ok()
}

fn parse_partition(field: &[u8]) -> Option<PartitionId> {
    u32::try_from(parse_u64(field)?).ok().map(PartitionId)
}

pub(super) fn parse_positions(field: &[u8]) -> Option<Vec<(PartitionId, Offset)>> {
    if field.is_empty() {
        return Some(Vec::new());
    }
    field
        .split(|byte| *byte == b',')
        .map(|pair| {
            let colon = memchr::memchr(b':', pair)?;
            Some((
                parse_partition(&pair[..colon])?,
                Offset(parse_u64(&pair[colon + 1..])?),
            ))
        })
        .collect()
}

fn put_positions(out: &mut Vec<u8>, positions: &[(PartitionId, Offset)]) {
    for (index, (partition, offset)) in positions.iter().enumerate() {
        let comma = if index > 0 { "," } else { "" };
        out.extend_from_slice(format!("{comma}{partition}:{offset}").as_bytes());
    }
}

/// Appends a pipe and a number. Code that writes thousands of lines uses the faster [`super::AckLineEncoder`] and
/// [`super::MessageLineEncoder`] instead.
fn put_number(out: &mut Vec<u8>, value: u64) {
    let (digits, first) = format_digits(value);
    out.push(b'|');
    out.extend_from_slice(&digits[first..]);
}
