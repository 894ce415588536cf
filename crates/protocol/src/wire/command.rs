//! The commands that a client sends, one per line.
//!
//! Each command has one canonical line, which names all its fields. RECEIVE and RETURN may omit their last fields. An
//! omitted or empty field gets its default value. Numbers are checked against the limits of [`aklight_common::queue`]
//! here, so that the error can name the field.

use std::borrow::Cow;
use std::ops::RangeInclusive;

use aklight_common::limits::{CLIENT_ID_BYTES_MAX, FETCH_RECORDS_DEFAULT};
use aklight_common::pattern::check_pattern;
use aklight_common::queue::{
    DELAY_MS_MAX, QueueError, QueueName, RECEIVE_MAX, Receipt, VISIBILITY_TIMEOUT_MS_MAX,
    WAIT_MS_MAX,
};
use aklight_common::record::RecordAttributesBuf;
use aklight_common::topic::check_topic;
use aklight_common::{Offset, PartitionId, PartitionOffsets};

use super::error::{ErrorCode, WireError};
use super::escape::unescape;
use super::field::{
    field_count_error, parse_number, printable, put_escaped, put_fields, put_nullable, split_exact,
    split_with_rest,
};
use super::headers::{self, NULL};

/// How the records of a producer are acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProducerMode {
    /// One `ACK` for each record, with its offset.
    PerRecord,
    /// The broker sends `ACKS|n` to acknowledge the next n records at once, for producers that do not need offsets.
    Cumulative,
}

/// The parts of a record other than its topic, key and payload.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ProduceOptions {
    /// The producer's sequence number for the record, as in PRODUCE_ONCE.
    pub sequence: Option<u64>,
    /// The headers, and whether the key or the payload is null.
    pub attributes: RecordAttributesBuf,
}

/// A page of HISTORY ends with the row at which its topics and payloads reach this many bytes. A shorter page is the
/// last.
pub const HISTORY_PAGE_BYTES: usize = 4 << 20;

/// Identifies the row after which a page of HISTORY begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryCursor<'a> {
    /// The topic of the row.
    pub topic: &'a str,
    /// Its time in Unix milliseconds.
    pub ms: u64,
}

/// Selects among the samples that HISTORY finds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HistoryScope {
    /// All samples, except those of the records from these offsets on.
    Before(PartitionOffsets),
    /// The last row of each topic.
    Last,
}

/// A command. [`Command::decode`] checks everything that does not depend on the broker's state, such as the form of
/// topics and patterns, and unescapes keys and payloads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command<'a> {
    /// Authenticates the client.
    Auth {
        /// A JWT or an API token.
        token: &'a [u8],
        /// An account. The connection gets only the permissions on topics that this account has too.
        restriction: Option<&'a str>,
    },
    /// Registers the producer of this connection.
    RegisterProducer {
        /// The producer's id.
        id: &'a str,
        /// How the broker acknowledges the records of this producer.
        mode: ProducerMode,
    },
    /// Registers the consumer of this connection.
    RegisterConsumer {
        /// The consumer's id.
        id: &'a str,
        /// Whether the broker stores the consumer's offsets.
        persistent: bool,
    },
    /// Deletes the stored offsets of a persistent consumer that will not connect again.
    ForgetConsumer {
        /// The consumer's id.
        id: &'a str,
    },
    /// Returns the stored settings that a consumer or a producer applies.
    Settings {
        /// `channels`, `rules`, `targets/HOST` or `checks/HOST`.
        scope: &'a str,
    },
    /// Returns the states of all checks.
    Checks,
    /// Exchanges a join token for the key of a host, instead of AUTH.
    Join {
        /// The signed part of the token.
        token: &'a [u8],
    },
    /// Appends a record.
    Produce {
        /// The topic of the record.
        topic: &'a str,
        /// The key, which decides the partition; may be empty.
        key: Cow<'a, [u8]>,
        /// The payload.
        payload: Cow<'a, [u8]>,
    },
    /// Appends a record, unless a record of this producer with the same sequence number was appended before.
    ProduceOnce {
        /// The producer's sequence number for the record, from 1.
        sequence: u64,
        /// The topic of the record.
        topic: &'a str,
        /// The key, which decides the partition; may be empty.
        key: Cow<'a, [u8]>,
        /// The payload.
        payload: Cow<'a, [u8]>,
    },
    /// Appends a record that has headers, a null key or a null payload.
    ProduceWith {
        /// The record's headers, its optional sequence number, and whether its key or its payload is null.
        options: Box<ProduceOptions>,
        /// The topic of the record.
        topic: &'a str,
        /// The key, which decides the partition; empty if the key is null.
        key: Cow<'a, [u8]>,
        /// The payload; empty if it is null.
        payload: Cow<'a, [u8]>,
    },
    /// Makes the broker include the headers when it sends records, and indicate whether a key or
    /// payload is null.
    Headers,
    /// Makes the broker send a TIME line before each MESSAGE line of a FETCH, with the time at which the record was
    /// accepted.
    Timestamps,
    /// Requests matching records as they arrive.
    Subscribe {
        /// The pattern of the topics.
        pattern: &'a str,
    },
    /// Ends a subscription.
    Unsubscribe {
        /// The pattern of the subscription.
        pattern: &'a str,
    },
    /// Requests stored records.
    Fetch {
        /// The pattern of the topics.
        pattern: &'a str,
        /// The first offset to return, in each partition that is read.
        offset: Offset,
        /// The partition to read; `None` for all.
        partition: Option<PartitionId>,
        /// The maximum number of records.
        max: u64,
        /// How long to wait for the first record, in milliseconds.
        wait_ms: u64,
    },
    /// Acknowledges that this consumer has processed a partition up to and including an offset.
    Ack {
        /// The topic of the record at `offset`.
        topic: &'a str,
        /// The offset of the last processed record.
        offset: Offset,
        /// The partition.
        partition: PartitionId,
    },
    /// Requests the newest record of each matching topic.
    Last {
        /// The pattern of the topics.
        pattern: &'a str,
    },
    /// Requests the list of topics.
    Topics {
        /// The pattern of the topics.
        pattern: &'a str,
    },
    /// Requests messages of a queue.
    Receive {
        /// The name of the queue.
        queue: &'a str,
        /// The maximum number of messages.
        max: u32,
        /// How long to wait for the first message, in milliseconds.
        wait_ms: u32,
        /// The visibility timeout in milliseconds; `None` for that of the queue.
        visibility_timeout_ms: Option<u32>,
    },
    /// Acknowledges messages, so that they leave their queue.
    Done {
        /// The name of the queue.
        queue: &'a str,
        /// The receipts, at least one.
        receipts: Vec<Receipt>,
    },
    /// Nacks a message, so that it is redelivered.
    Return {
        /// The name of the queue.
        queue: &'a str,
        /// The receipt of the attempt.
        receipt: Receipt,
        /// The milliseconds before the next attempt.
        delay_ms: u32,
        /// Why the attempt failed.
        reason: Cow<'a, [u8]>,
    },
    /// Sets the visibility timeout of an in-flight message.
    Hold {
        /// The name of the queue.
        queue: &'a str,
        /// The receipt of the attempt.
        receipt: Receipt,
        /// The new timeout, in milliseconds from now.
        visibility_timeout_ms: u32,
    },
    /// Requests brokers, partitions and leaders.
    Cluster,
    /// Requests a reply after all earlier commands are done.
    Ping {
        /// The text that the reply echoes.
        token: &'a [u8],
    },
    /// Requests the broker's time.
    Time,
    /// Requests, for each partition, the offset of the first record that was written at or after a given time.
    Since {
        /// The time in Unix milliseconds, by the broker's clock.
        ms: u64,
    },
    /// Evaluates a PromQL query. Times are Unix milliseconds.
    Query {
        /// The times of the first and the last evaluation.
        times: RangeInclusive<u64>,
        /// The time between two evaluations.
        step_ms: u64,
        /// The query.
        promql: Cow<'a, [u8]>,
    },
    /// Requests a page of rows from the series store, ordered by topic and time.
    History {
        /// The pattern of the topics.
        pattern: &'a str,
        /// The times of the samples, in Unix milliseconds.
        times: RangeInclusive<u64>,
        /// Which of these samples are returned.
        scope: HistoryScope,
        /// The last row of the previous page.
        after: Option<HistoryCursor<'a>>,
    },
    /// Requests the days for which the series store may have samples.
    Days,
    /// Requests a checksum of samples in the series store.
    Digest {
        /// Their times in Unix milliseconds.
        times: RangeInclusive<u64>,
    },
    /// Counts the lines for a log rule.
    Count {
        /// A [`LineCountRequest`](crate::api::LineCountRequest) as JSON.
        request: Cow<'a, [u8]>,
    },
    /// Requests the reports of a container's updates in the last hour.
    Updates {
        /// The host, as a topic level.
        host: &'a str,
        /// The container, as a topic level.
        container: &'a str,
    },
    /// Requests the last lines that a container has printed before it exited.
    LastLines {
        /// The host, as a topic level.
        host: &'a str,
        /// The container, as a topic level.
        container: &'a str,
        /// When it exited, in Unix milliseconds by the host's clock.
        exit_ms: u64,
    },
    /// Closes the connection.
    Quit,
}

impl<'a> Command<'a> {
    /// Decodes a line (without its newline).
    ///
    /// # Errors
    /// The code and the text of the error reply.
    #[inline]
    pub fn decode(line: &'a [u8]) -> Result<Self, WireError> {
        // Most lines are PRODUCE commands.
        if let Some(rest) = line.strip_prefix(b"PRODUCE|") {
            let [topic, key, payload] = split_with_rest(Some(rest), PRODUCE_SYNTAX)?;
            let RecordFields {
                topic,
                key,
                payload,
            } = record_fields(topic, key, payload)?;
            return Ok(Self::Produce {
                topic,
                key,
                payload,
            });
        }
        Self::decode_other(line)
    }

    fn decode_other(line: &'a [u8]) -> Result<Self, WireError> {
        let name_end = memchr::memchr(b'|', line).unwrap_or(line.len());
        let (name, rest) = line.split_at(name_end);
        let rest = rest.get(1..);
        let pattern = |syntax| split_exact(rest, syntax).and_then(|[field]| pattern_field(field));
        match name {
            b"PRODUCE" => Err(field_count_error(PRODUCE_SYNTAX)),
            b"PRODUCE_ONCE" => {
                let [sequence, topic, key, payload] =
                    split_with_rest(rest, "PRODUCE_ONCE|sequence|topic|key|payload")?;
                let sequence = sequence_field(sequence)?;
                let RecordFields {
                    topic,
                    key,
                    payload,
                } = record_fields(topic, key, payload)?;
                Ok(Self::ProduceOnce {
                    sequence,
                    topic,
                    key,
                    payload,
                })
            }
            b"PRODUCE_WITH" => {
                let fields = split_with_rest(rest, "PRODUCE_WITH|headers|topic|key|payload")?;
                decode_produce_with(None, fields)
            }
            b"PRODUCE_ONCE_WITH" => {
                const SYNTAX: &str = "PRODUCE_ONCE_WITH|sequence|headers|topic|key|payload";
                let [sequence, fields @ ..] = split_with_rest::<5>(rest, SYNTAX)?;
                decode_produce_with(Some(sequence_field(sequence)?), fields)
            }
            b"HEADERS" => split_exact(rest, "HEADERS").map(|[]| Self::Headers),
            b"TIMESTAMPS" => split_exact(rest, "TIMESTAMPS").map(|[]| Self::Timestamps),
            b"ACK" => {
                let [topic, offset, partition] = split_exact(rest, "ACK|topic|offset|partition")?;
                Ok(Self::Ack {
                    topic: topic_field(topic)?,
                    offset: Offset(parse_number(offset, "an offset")?),
                    partition: partition_field(partition)?,
                })
            }
            b"FETCH" => decode_fetch(rest),
            b"RECEIVE" => decode_receive(rest),
            b"DONE" => decode_done(rest),
            b"RETURN" => decode_return(rest),
            b"HOLD" => decode_hold(rest),
            b"SUBSCRIBE" => Ok(Self::Subscribe {
                pattern: pattern("SUBSCRIBE|pattern")?,
            }),
            b"UNSUBSCRIBE" => Ok(Self::Unsubscribe {
                pattern: pattern("UNSUBSCRIBE|pattern")?,
            }),
            b"LAST" => Ok(Self::Last {
                pattern: pattern("LAST|pattern")?,
            }),
            b"TOPICS" => Ok(Self::Topics {
                pattern: pattern("TOPICS|pattern")?,
            }),
            b"CLUSTER" => split_exact(rest, "CLUSTER").map(|[]| Self::Cluster),
            b"PING" => split_exact(rest, "PING|token").map(|[token]| Self::Ping { token }),
            b"TIME" => split_exact(rest, "TIME").map(|[]| Self::Time),
            b"SINCE" => {
                let [ms] = split_exact(rest, "SINCE|ms")?;
                Ok(Self::Since {
                    ms: parse_number(ms, "a time in Unix milliseconds")?,
                })
            }
            b"QUERY" => {
                let [from, to, step, promql] =
                    split_with_rest(rest, "QUERY|from_ms|to_ms|step_ms|promql")?;
                let step_ms = parse_number(step, "a step in milliseconds")?;
                let promql = unescape(promql).map_err(|_| bad_escape("query"))?;
                Ok(Self::Query {
                    times: times_field(from, to)?,
                    step_ms,
                    promql,
                })
            }
            b"HISTORY" => decode_history(rest),
            b"DAYS" => split_exact(rest, "DAYS").map(|[]| Self::Days),
            b"DIGEST" => {
                let [from, to] = split_exact(rest, "DIGEST|from_ms|to_ms")?;
                Ok(Self::Digest {
                    times: times_field(from, to)?,
                })
            }
            b"COUNT" => {
                let [request] = split_with_rest(rest, "COUNT|request")?;
                let request = unescape(request).map_err(|_| bad_escape("request"))?;
                Ok(Self::Count { request })
            }
            b"UPDATES" => {
                let [host, container] = split_exact(rest, "UPDATES|host|container")?;
                Ok(Self::Updates {
                    host: name_field(host)?,
                    container: name_field(container)?,
                })
            }
            b"LAST_LINES" => {
                let [host, container, exit_ms] =
                    split_exact(rest, "LAST_LINES|host|container|exit_ms")?;
                Ok(Self::LastLines {
                    host: name_field(host)?,
                    container: name_field(container)?,
                    exit_ms: parse_number(exit_ms, "a time in Unix milliseconds")?,
                })
            }
            b"QUIT" => split_exact(rest, "QUIT").map(|[]| Self::Quit),
            b"AUTH" => decode_auth(rest),
            b"REGISTER_PRODUCER" => decode_register_producer(rest),
            b"REGISTER_CONSUMER" => decode_register_consumer(rest),
            b"SETTINGS" => {
                let [scope] = split_exact(rest, "SETTINGS|scope")?;
                let scope = std::str::from_utf8(scope)
                    .map_err(|_| ErrorCode::BadCommand.with_message("the scope is not UTF-8"))?;
                Ok(Self::Settings { scope })
            }
            b"CHECKS" => split_exact(rest, "CHECKS").map(|[]| Self::Checks),
            b"JOIN" => split_exact(rest, "JOIN|token").map(|[token]| Self::Join { token }),
            b"FORGET_CONSUMER" => {
                let [id] = split_exact(rest, "FORGET_CONSUMER|id")?;
                Ok(Self::ForgetConsumer {
                    id: client_id_field(id)?,
                })
            }
            _ => Err(ErrorCode::BadCommand.with_message(&format!(
                "no command is called '{}': commands are upper case, as in PING|token",
                printable(name)
            ))),
        }
    }
}

fn sequence_field(field: &[u8]) -> Result<u64, WireError> {
    match parse_number(field, "a sequence")? {
        0 => Err(ErrorCode::BadSequence.with_message("sequences are counted from 1")),
        sequence => Ok(sequence),
    }
}

fn decode_produce_with<'a>(
    sequence: Option<u64>,
    [headers, topic, key, payload]: [&'a [u8]; 4],
) -> Result<Command<'a>, WireError> {
    let mut attributes = headers::read(headers)?;
    let null_key = key == NULL;
    let null_payload = payload == NULL;
    attributes.set_nulls(null_key, null_payload);
    let key = if null_key { b"" } else { key };
    let payload = if null_payload { b"" } else { payload };
    let RecordFields {
        topic,
        key,
        payload,
    } = record_fields(topic, key, payload)?;
    let options = Box::new(ProduceOptions {
        sequence,
        attributes,
    });
    Ok(Command::ProduceWith {
        options,
        topic,
        key,
        payload,
    })
}

fn decode_auth(rest: Option<&[u8]>) -> Result<Command<'_>, WireError> {
    const SYNTAX: &str = "AUTH|token or AUTH|token|account";

    if let Ok([token]) = split_exact(rest, SYNTAX) {
        return Ok(Command::Auth {
            token,
            restriction: None,
        });
    }

    let [token, account] = split_exact(rest, SYNTAX)?;
    Ok(Command::Auth {
        token,
        restriction: Some(client_id_field(account)?),
    })
}

fn decode_register_producer(rest: Option<&[u8]>) -> Result<Command<'_>, WireError> {
    const SYNTAX: &str = "REGISTER_PRODUCER|id or REGISTER_PRODUCER|id|cumulative";

    if let Ok([id]) = split_exact(rest, SYNTAX) {
        return Ok(Command::RegisterProducer {
            id: client_id_field(id)?,
            mode: ProducerMode::PerRecord,
        });
    }
    let [id, mode] = split_exact(rest, SYNTAX)?;
    if mode != b"cumulative" {
        return Err(ErrorCode::BadCommand.with_message(&format!("the command is {SYNTAX}")));
    }

    Ok(Command::RegisterProducer {
        id: client_id_field(id)?,
        mode: ProducerMode::Cumulative,
    })
}

fn decode_register_consumer(rest: Option<&[u8]>) -> Result<Command<'_>, WireError> {
    let [id, persistent] = split_exact(rest, "REGISTER_CONSUMER|id|persistent")?;
    let persistent = match persistent {
        b"1" | b"true" | b"persistent" => true,
        b"0" | b"false" => false,
        _ => {
            let text = "persistent must be 1, true or persistent, or else 0 or false";
            return Err(ErrorCode::BadCommand.with_message(text));
        }
    };
    Ok(Command::RegisterConsumer {
        id: client_id_field(id)?,
        persistent,
    })
}

fn decode_fetch(rest: Option<&[u8]>) -> Result<Command<'_>, WireError> {
    const SYNTAX: &str = "FETCH|pattern|offset or FETCH|pattern|offset|partition|max|wait_ms";

    if let Ok([pattern, offset]) = split_exact(rest, SYNTAX) {
        return Ok(Command::Fetch {
            pattern: pattern_field(pattern)?,
            offset: Offset(parse_number(offset, "an offset")?),
            partition: None,
            max: FETCH_RECORDS_DEFAULT,
            wait_ms: 0,
        });
    }

    let [pattern, offset, partition, max, wait_ms] = split_exact(rest, SYNTAX)?;
    Ok(Command::Fetch {
        pattern: pattern_field(pattern)?,
        offset: Offset(parse_number(offset, "an offset")?),
        partition: if partition == b"*" {
            None
        } else {
            Some(partition_field(partition)?)
        },
        max: parse_number(max, "a number of records")?,
        wait_ms: parse_number(wait_ms, "a wait in milliseconds")?,
    })
}

fn decode_history(rest: Option<&[u8]>) -> Result<Command<'_>, WireError> {
    let [pattern, from, to, scope, topic, ms] = split_at_least(
        3,
        rest,
        "HISTORY|pattern|from_ms|to_ms|scope|after_topic|after_ms",
    )?;
    let invalid = || {
        ErrorCode::BadNumber
            .with_message("the scope must be empty, last, or offsets as in 0:17,1:4")
    };
    let scope = match scope {
        b"last" => HistoryScope::Last,
        ends => {
            let positions = super::reply::parse_positions(ends).ok_or_else(invalid)?;
            HistoryScope::Before(positions.into_iter().collect())
        }
    };

    let after = match (topic, ms) {
        ([], []) => None,
        _ => Some(HistoryCursor {
            topic: topic_field(topic)?,
            ms: parse_number(ms, "a time in Unix milliseconds")?,
        }),
    };
    Ok(Command::History {
        pattern: pattern_field(pattern)?,
        times: times_field(from, to)?,
        scope,
        after,
    })
}

fn times_field(from: &[u8], to: &[u8]) -> Result<RangeInclusive<u64>, WireError> {
    let from_ms = parse_number(from, "a time in Unix milliseconds")?;
    let to_ms = parse_number(to, "a time in Unix milliseconds")?;
    Ok(from_ms..=to_ms)
}

const PRODUCE_SYNTAX: &str = "PRODUCE|topic|key|payload";

/// The checked and unescaped fields that all forms of PRODUCE have.
struct RecordFields<'a> {
    topic: &'a str,
    key: Cow<'a, [u8]>,
    payload: Cow<'a, [u8]>,
}

#[inline]
fn record_fields<'a>(
    topic: &'a [u8],
    key: &'a [u8],
    payload: &'a [u8],
) -> Result<RecordFields<'a>, WireError> {
    Ok(RecordFields {
        topic: topic_field(topic)?,
        key: unescape(key).map_err(|_| bad_escape("key"))?,
        payload: unescape(payload).map_err(|_| bad_escape("payload"))?,
    })
}

#[cold]
fn bad_escape(field: &str) -> WireError {
    ErrorCode::BadEscape.with_message(&format!("in the {field}: a backslash must be followed by \\, n, r or p; write \\\\ for a backslash itself"))
}

#[inline]
fn name_field(field: &[u8]) -> Result<&str, WireError> {
    std::str::from_utf8(field)
        .map_err(|_| ErrorCode::BadCommand.with_message("a name is not UTF-8"))
}

fn topic_field(field: &[u8]) -> Result<&str, WireError> {
    check_topic(field).map_err(|error| ErrorCode::BadTopic.with_message(&error.to_string()))
}

fn pattern_field(field: &[u8]) -> Result<&str, WireError> {
    check_pattern(field).map_err(|error| ErrorCode::BadPattern.with_message(&error.to_string()))
}

fn partition_field(field: &[u8]) -> Result<PartitionId, WireError> {
    let partition = parse_number(field, "a partition")?;
    u32::try_from(partition).map(PartitionId).map_err(|_| {
        ErrorCode::BadNumber.with_message(&format!("there is no partition {partition}"))
    })
}

fn client_id_field(field: &[u8]) -> Result<&str, WireError> {
    check_client_id(field).map_err(|reason| ErrorCode::BadCommand.with_message(&reason))
}

/// Checks the id of a producer or consumer: one level of a topic, of at most 128 bytes.
///
/// # Errors
/// The rule that an id must follow.
pub fn check_client_id(id: &[u8]) -> Result<&str, String> {
    let rule = || {
        format!(
            "an id must be one topic level of 1 to {CLIENT_ID_BYTES_MAX} bytes, without '/', '+', '#', '|' and control characters"
        )
    };
    if id.len() > CLIENT_ID_BYTES_MAX || id.contains(&b'/') {
        return Err(rule());
    }
    check_topic(id).map_err(|_| rule())
}

fn decode_receive(rest: Option<&[u8]>) -> Result<Command<'_>, WireError> {
    const SYNTAX: &str = "RECEIVE|queue|max|wait_ms|visibility_timeout_ms";

    let [queue, max, wait_ms, timeout_ms] = split_at_least(1, rest, SYNTAX)?;
    if timeout_ms.contains(&b'|') {
        return Err(field_count_error(SYNTAX));
    }

    Ok(Command::Receive {
        queue: queue_field(queue)?,
        max: optional_number(max, "a number of messages", 1..=RECEIVE_MAX)?.unwrap_or(1),
        wait_ms: optional_number(wait_ms, "a wait in milliseconds", 0..=WAIT_MS_MAX)?.unwrap_or(0),
        visibility_timeout_ms: if timeout_ms.is_empty() {
            None
        } else {
            Some(timeout_field(timeout_ms)?)
        },
    })
}

fn decode_done(rest: Option<&[u8]>) -> Result<Command<'_>, WireError> {
    let [queue, list] = split_exact(rest, "DONE|queue|receipt,receipt")?;
    let queue = queue_field(queue)?;
    if memchr::memchr_iter(b',', list).count() >= RECEIVE_MAX as usize {
        let text = format!("a DONE must have at most {RECEIVE_MAX} receipts: send several");
        return Err(ErrorCode::TooLarge.with_message(&text));
    }
    let receipts = list
        .split(|byte| *byte == b',')
        .map(receipt_field)
        .collect::<Result<_, _>>()?;
    Ok(Command::Done { queue, receipts })
}

fn decode_return(rest: Option<&[u8]>) -> Result<Command<'_>, WireError> {
    let [queue, receipt, delay_ms, reason] =
        split_at_least(2, rest, "RETURN|queue|receipt|delay_ms|reason")?;
    Ok(Command::Return {
        queue: queue_field(queue)?,
        receipt: receipt_field(receipt)?,
        delay_ms: optional_number(delay_ms, "a delay in milliseconds", 0..=DELAY_MS_MAX)?
            .unwrap_or(0),
        reason: unescape(reason).map_err(|_| bad_escape("reason"))?,
    })
}

fn decode_hold(rest: Option<&[u8]>) -> Result<Command<'_>, WireError> {
    let [queue, receipt, visibility_timeout_ms] = split_exact(rest, "HOLD|queue|receipt|ms")?;
    Ok(Command::Hold {
        queue: queue_field(queue)?,
        receipt: receipt_field(receipt)?,
        visibility_timeout_ms: timeout_field(visibility_timeout_ms)?,
    })
}

/// Splits a line into N fields, of which the first `required` are required. A missing optional field is returned as
/// empty. The last field may contain the separator `|`.
fn split_at_least<'a, const N: usize>(
    required: usize,
    rest: Option<&'a [u8]>,
    syntax: &str,
) -> Result<[&'a [u8]; N], WireError> {
    let mut input = rest
        .into_iter()
        .flat_map(|rest| rest.splitn(N, |byte| *byte == b'|'));
    let parts: [_; N] = std::array::from_fn(|_| input.next());
    if parts[..required].contains(&None) {
        return Err(field_count_error(syntax));
    }
    Ok(parts.map(Option::unwrap_or_default))
}

fn queue_field(field: &[u8]) -> Result<&str, WireError> {
    QueueName::check(field).map_err(|error| ErrorCode::BadTopic.with_message(&error.0))
}

fn receipt_field(field: &[u8]) -> Result<Receipt, WireError> {
    std::str::from_utf8(field)
        .unwrap_or_default()
        .parse()
        .map_err(|error: QueueError| {
            ErrorCode::BadNumber
                .with_message(&format!("'{}' is not valid: {error}", printable(field)))
        })
}

fn timeout_field(field: &[u8]) -> Result<u32, WireError> {
    number_in_range(
        field,
        "a timeout in milliseconds",
        0..=VISIBILITY_TIMEOUT_MS_MAX,
    )
}

fn number_in_range(
    field: &[u8],
    expected: &str,
    range: RangeInclusive<u32>,
) -> Result<u32, WireError> {
    if let Ok(number) = parse_number(field, expected)
        && let Ok(number) = u32::try_from(number)
        && range.contains(&number)
    {
        return Ok(number);
    }

    let field = printable(field);
    let min = range.start();
    let max = range.end();
    let text = format!("'{field}' is not {expected}: write a whole number from {min} to {max}");
    Err(ErrorCode::BadNumber.with_message(&text))
}

fn optional_number(
    field: &[u8],
    expected: &str,
    range: RangeInclusive<u32>,
) -> Result<Option<u32>, WireError> {
    if field.is_empty() {
        return Ok(None);
    }
    number_in_range(field, expected, range).map(Some)
}

impl Command<'_> {
    /// Appends the command as a line, newline included.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Auth {
                token,
                restriction: None,
            } => put_fields(out, &[b"AUTH", token]),
            Self::Auth {
                token,
                restriction: Some(account),
            } => put_fields(out, &[b"AUTH", token, account.as_bytes()]),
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
            Self::Checks => put_fields(out, &[b"CHECKS"]),
            Self::Count { request } => {
                out.extend_from_slice(b"COUNT");
                put_escaped(out, request);
            }
            Self::Updates { host, container } => {
                put_fields(out, &[b"UPDATES", host.as_bytes(), container.as_bytes()]);
            }
            Self::LastLines {
                host,
                container,
                exit_ms,
            } => {
                let line = format!("LAST_LINES|{host}|{container}|{exit_ms}");
                out.extend_from_slice(line.as_bytes());
            }
            Self::Settings { scope } => put_fields(out, &[b"SETTINGS", scope.as_bytes()]),
            Self::Join { token } => put_fields(out, &[b"JOIN", token]),
            Self::Produce {
                topic,
                key,
                payload,
            } => {
                put_fields(out, &[b"PRODUCE", topic.as_bytes()]);
                put_escaped(out, key);
                put_escaped(out, payload);
            }
            Self::ProduceOnce {
                sequence,
                topic,
                key,
                payload,
            } => {
                let sequence = sequence.to_string();
                put_fields(
                    out,
                    &[b"PRODUCE_ONCE", sequence.as_bytes(), topic.as_bytes()],
                );
                put_escaped(out, key);
                put_escaped(out, payload);
            }
            Self::ProduceWith {
                options,
                topic,
                key,
                payload,
            } => {
                let attributes = options.attributes.get();
                match options.sequence {
                    None => out.extend_from_slice(b"PRODUCE_WITH|"),
                    Some(sequence) => {
                        out.extend_from_slice(format!("PRODUCE_ONCE_WITH|{sequence}|").as_bytes())
                    }
                }
                headers::put(out, attributes);
                out.push(b'|');
                out.extend_from_slice(topic.as_bytes());
                put_nullable(out, key, attributes.has_null_key());
                put_nullable(out, payload, attributes.has_null_payload());
            }
            Self::Headers => out.extend_from_slice(b"HEADERS"),
            Self::Timestamps => out.extend_from_slice(b"TIMESTAMPS"),
            Self::Subscribe { pattern } => put_fields(out, &[b"SUBSCRIBE", pattern.as_bytes()]),
            Self::Unsubscribe { pattern } => put_fields(out, &[b"UNSUBSCRIBE", pattern.as_bytes()]),
            Self::Fetch {
                pattern,
                offset,
                partition,
                max,
                wait_ms,
            } => {
                let partition = partition.map_or_else(|| "*".to_owned(), |id| id.to_string());
                let rest = format!("FETCH|{pattern}|{offset}|{partition}|{max}|{wait_ms}");
                out.extend_from_slice(rest.as_bytes());
            }
            Self::Ack {
                topic,
                offset,
                partition,
            } => {
                out.extend_from_slice(format!("ACK|{topic}|{offset}|{partition}").as_bytes());
            }
            Self::Last { pattern } => put_fields(out, &[b"LAST", pattern.as_bytes()]),
            Self::Topics { pattern } => put_fields(out, &[b"TOPICS", pattern.as_bytes()]),
            Self::Receive {
                queue,
                max,
                wait_ms,
                visibility_timeout_ms,
            } => {
                let ms = visibility_timeout_ms
                    .map(|ms| ms.to_string())
                    .unwrap_or_default();
                out.extend_from_slice(format!("RECEIVE|{queue}|{max}|{wait_ms}|{ms}").as_bytes());
            }
            Self::Done { queue, receipts } => {
                let receipts: Vec<_> = receipts.iter().map(Receipt::to_string).collect();
                out.extend_from_slice(format!("DONE|{queue}|{}", receipts.join(",")).as_bytes());
            }
            Self::Return {
                queue,
                receipt,
                delay_ms,
                reason,
            } => {
                out.extend_from_slice(format!("RETURN|{queue}|{receipt}|{delay_ms}").as_bytes());
                put_escaped(out, reason);
            }
            Self::Hold {
                queue,
                receipt,
                visibility_timeout_ms: ms,
            } => {
                out.extend_from_slice(format!("HOLD|{queue}|{receipt}|{ms}").as_bytes());
            }
            Self::Cluster => out.extend_from_slice(b"CLUSTER"),
            Self::Ping { token } => put_fields(out, &[b"PING", token]),
            Self::Time => out.extend_from_slice(b"TIME"),
            Self::Since { ms } => out.extend_from_slice(format!("SINCE|{ms}").as_bytes()),
            Self::Query {
                times,
                step_ms,
                promql,
            } => {
                let head = format!("QUERY|{}|{}|{step_ms}", times.start(), times.end());
                out.extend_from_slice(head.as_bytes());
                put_escaped(out, promql);
            }
            Self::History {
                pattern,
                times,
                scope,
                after,
            } => {
                let scope = match scope {
                    HistoryScope::Before(ends) => ends.to_string(),
                    HistoryScope::Last => "last".to_owned(),
                };
                let after = after
                    .map(|HistoryCursor { topic, ms }| format!("|{topic}|{ms}"))
                    .unwrap_or_default();
                let line = format!(
                    "HISTORY|{pattern}|{}|{}|{scope}{after}",
                    times.start(),
                    times.end()
                );
                out.extend_from_slice(line.as_bytes());
            }
            Self::Days => out.extend_from_slice(b"DAYS"),
            Self::Digest { times } => {
                let line = format!("DIGEST|{}|{}", times.start(), times.end());
                out.extend_from_slice(line.as_bytes());
            }
            Self::Quit => out.extend_from_slice(b"QUIT"),
        }
        out.push(b'\n');
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_rejected(line: &str, code: ErrorCode) {
        match Command::decode(line.as_bytes()) {
            Err(error) => assert_eq!(error.code, code, "{line}: {error}"),
            Ok(command) => panic!("{line} was read as {command:?}"),
        }
    }

    #[test]
    fn wrong_syntax_is_bad_command() {
        for line in [
            "PRODUCE",
            "PRODUCE|t",
            "PRODUCE|t|k",
            "produce|t|k|p",
            "NOPE",
            "",
            "FETCH|#",
            "FETCH|#|0|0",
            "FETCH|#|0|0|1",
            "FETCH|#|0|0|1|0|x",
            "QUIT|x",
            "PING",
            "PING|a|b",
            "REGISTER_PRODUCER",
            "REGISTER_PRODUCER|p|other",
            "REGISTER_PRODUCER|a/b",
            "REGISTER_PRODUCER|",
            "REGISTER_CONSUMER|c",
            "FORGET_CONSUMER",
            "FORGET_CONSUMER|a/b",
            "REGISTER_CONSUMER|c|maybe",
            "CLUSTER|",
            "ACK|t|1",
            "PRODUCE_ONCE|1|t|k",
            "RECEIVE",
            "RECEIVE|q|1|0|0|0",
            "DONE|q",
            "RETURN|q",
            "HOLD|q|1.1",
        ] {
            assert_rejected(line, ErrorCode::BadCommand);
        }
    }

    #[test]
    fn each_field_has_its_own_error() {
        assert_rejected("PRODUCE|a//b|k|p", ErrorCode::BadTopic);
        assert_rejected("PRODUCE|a/+|k|p", ErrorCode::BadTopic);
        assert_rejected("PRODUCE|t|k\\x|p", ErrorCode::BadEscape);
        assert_rejected("PRODUCE|t|k|p\\", ErrorCode::BadEscape);
        assert_rejected("SUBSCRIBE|a/#/b", ErrorCode::BadPattern);
        assert_rejected("FETCH|#|x", ErrorCode::BadNumber);
        assert_rejected("FETCH|#|-1", ErrorCode::BadNumber);
        assert_rejected("FETCH|#|+1", ErrorCode::BadNumber);
        assert_rejected("FETCH|#|", ErrorCode::BadNumber);
        assert_rejected("FETCH|#|99999999999999999999", ErrorCode::BadNumber);
        assert_rejected("FETCH|#|0|99999999999|1|0", ErrorCode::BadNumber);
        assert_rejected("PRODUCE_ONCE|one|t|k|p", ErrorCode::BadNumber);
        assert_rejected("PRODUCE_ONCE|0|t|k|p", ErrorCode::BadSequence);
        assert_rejected("RECEIVE|a/b", ErrorCode::BadTopic);
        assert_rejected("RECEIVE|q|0", ErrorCode::BadNumber);
        assert_rejected("RECEIVE|q|1|300001", ErrorCode::BadNumber);
        assert_rejected("DONE|q|1.1,", ErrorCode::BadNumber);
        assert_rejected(
            &format!("DONE|q|{}1.1", "1.1,".repeat(10_000)),
            ErrorCode::TooLarge,
        );
        assert_rejected("RETURN|q|1.1|0|\\x", ErrorCode::BadEscape);
    }

    #[test]
    fn a_raw_pipe_in_the_payload_is_accepted_and_encoded_escaped() {
        let command = Command::decode(b"PRODUCE|t||a|b|c").expect("decodes");
        let Command::Produce { ref payload, .. } = command else {
            panic!("{command:?}")
        };
        assert_eq!(&**payload, b"a|b|c");
        let mut line = Vec::new();
        command.encode(&mut line);
        assert_eq!(line, b"PRODUCE|t||a\\pb\\pc\n");
    }
}
