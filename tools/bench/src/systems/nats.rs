//! The driver for NATS, which is measured in two configurations: `JetStream` with a file store, and
//! core NATS, which stores nothing.
//!
//! One stream holds all topics, and each topic is a NATS subject. This is the usual way to use NATS.
//! JetStream acknowledges a record as soon as it is in the page cache, whether there is one server or three.
//! That is its default. Stored records are read by a push consumer without
//! acknowledgements, because that is the fastest method here.
//!
//! The work queue is a stream with the retention `workqueue`, and a pull consumer. Such a stream requires an
//! acknowledgement for each message. The worker requests a confirmation only for the last acknowledgement of a batch,
//! because the server handles acknowledgements in order.

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use memchr::{memchr, memmem};
use serde_json::json;

use super::{
    ConsumeCodec, LoadShard, PublishCodec, QUEUE_NAME, QueueDriver, ReadSelection, ReceivedRecord,
    RecordSink, ServerConfig, SystemDriver, WorkerCodec, parse_frames,
};
use crate::connection::Connection;
use crate::programs::find_in_path;
use crate::record_generator::{RecordEncoder, RecordGenerator};

/// The name of the JetStream stream that stores all records.
const STREAM: &str = "BENCH";

/// The first bytes that a client sends. They enable message headers, which the server needs to report a
/// missing stream.
const CONNECT: &[u8] =
    b"CONNECT {\"verbose\":false,\"pedantic\":false,\"headers\":true,\"no_responders\":true}\r\nPING\r\n";

/// The prefix of the acknowledgement that JetStream sends when it has stored a record.
const PUB_ACK_PREFIX: &[u8] = b"{\"stream\":";

/// A request is retried while the cluster has no leader. `RETRY_INTERVAL` is the pause between attempts, and
/// `ATTEMPTS_MAX` is the maximum number of attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const ATTEMPTS_MAX: usize = 300;

/// How long the client waits for a response before it retries, in milliseconds.
const TIMEOUT_MS: u16 = 500;

/// How long the client waits for a new stream, including the election of its leader, in milliseconds.
const CREATE_TIMEOUT_MS: u16 = 20_000;

/// The text that precedes the id of the leading server in JetStream's response to a `STREAM.INFO` request.
const LEADER: &[u8] = b"\"leader\":\"bench-";

/// The number of checks that a new replicated stream must pass before it is measured. In each check, the stream must
/// report a leader and store a record.
const READY_CHECKS: usize = 20;

/// How NATS is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Nats {
    /// Publish to a stream, with acknowledgements.
    JetStream,
    /// Core NATS: publish to the current subscribers, without storing the records.
    Core,
}

impl SystemDriver for Nats {
    fn name(&self) -> &'static str {
        match self {
            Self::JetStream => "nats jetstream",
            Self::Core => "nats core",
        }
    }

    fn is_persistent(&self) -> bool {
        *self == Self::JetStream
    }

    fn program(&self) -> Option<PathBuf> {
        find_in_path("nats-server")
    }

    fn command(&self, program: &Path, server: &ServerConfig<'_>) -> Result<Command> {
        let mut command = Command::new(program);
        command
            .arg("--addr")
            .arg(server.own.clients.ip().to_string());
        command
            .arg("--port")
            .arg(server.own.clients.port().to_string());
        command
            .arg("--jetstream")
            .arg("--store_dir")
            .arg(server.dir);

        if let Some(own) = server.members.get(server.number) {
            let routes = server
                .members
                .iter()
                .map(|member| format!("nats://{}", member.peers));
            command
                .arg("--server_name")
                .arg(format!("bench-{}", server.number));
            command.args(["--cluster_name", "bench", "--cluster"]);
            command.arg(format!("nats://{}", own.peers));
            command
                .arg("--routes")
                .arg(routes.collect::<Vec<_>>().join(","));
        }
        Ok(command)
    }

    fn handshake(&self, conn: &mut Connection) -> Result<()> {
        // The response begins with the server's INFO and ends with PONG.
        conn.round_trip(CONNECT, |bytes| {
            Ok(memmem::find(bytes, b"PONG\r\n").map(|index| index + 6))
        })
    }

    fn prepare(&self, server: SocketAddr, replicas: usize) -> Result<()> {
        if *self == Self::Core {
            return Ok(());
        }

        // Only JetStream's leader responds to this request, so a new cluster does not respond until it has elected
        // a leader.
        self.retry_until(server, "$JS.API.STREAM.NAMES", |response| {
            !is_error(response)
        })
        .context("JetStream has no leader")?;

        let config = format!(
            "{{\"name\":\"{STREAM}\",\"subjects\":[\"metrics.>\"],\"retention\":\"limits\",\
             \"storage\":\"file\",\"num_replicas\":{replicas},\"max_consumers\":-1,\"max_msgs\":-1,\
             \"max_bytes\":-1,\"max_age\":0,\"discard\":\"old\"}}"
        );

        // The request to create the stream is sent only once. When it was repeated every half second, some streams
        // later had no leader. It is not proven that the repetition was the cause.
        let mut conn = self.connect(server, CREATE_TIMEOUT_MS)?;
        let response = request(
            &mut conn,
            &format!("$JS.API.STREAM.CREATE.{STREAM}"),
            &config,
        )?;
        ensure!(
            !is_error(&response),
            "the stream was not created: {}",
            response.escape_ascii()
        );
        if replicas == 1 {
            return Ok(());
        }

        for _ in 0..READY_CHECKS {
            self.retry_until(
                server,
                &format!("$JS.API.STREAM.INFO.{STREAM}"),
                |response| memmem::find(response, LEADER).is_some(),
            )
            .context("its stream has no leader")?;
            self.retry_until(server, "metrics.ready", |response| {
                response.starts_with(PUB_ACK_PREFIX)
            })
            .context("its stream stores nothing")?;
        }
        Ok(())
    }

    fn leader(&self, server: SocketAddr) -> Result<Option<usize>> {
        let mut conn = self.connect(server, TIMEOUT_MS)?;
        let response = request(&mut conn, &format!("$JS.API.STREAM.INFO.{STREAM}"), "")?;
        let index = memmem::find(&response, LEADER).map(|index| index + LEADER.len());
        Ok(index
            .and_then(|index| response.get(index))
            .map(|digit| usize::from(digit.wrapping_sub(b'0'))))
    }

    fn publisher(&self, load: &Arc<RecordGenerator>, shard: LoadShard) -> Box<dyn PublishCodec> {
        let reply = match self {
            Self::JetStream => format!(" _INBOX.p{}", shard.first),
            Self::Core => String::new(),
        };
        let records = RecordEncoder::new(load, shard, |topic| {
            format!("PUB {}{reply} {}\r\n", subject(topic), load.payload_bytes()).into_bytes()
        });
        Box::new(NatsPublisher {
            records,
            mode: *self,
            ready: false,
        })
    }

    fn queue(&self) -> Option<&dyn QueueDriver> {
        (*self == Self::JetStream).then_some(self)
    }

    fn read_codec(
        &self,
        load: &Arc<RecordGenerator>,
        selection: ReadSelection,
    ) -> Option<Box<dyn ConsumeCodec>> {
        let filter = match selection {
            ReadSelection::All | ReadSelection::Live => "metrics.>".to_owned(),
            ReadSelection::Quarter => "metrics.docker.*.cpu".to_owned(),
            ReadSelection::Topic(topic) => subject(load.topic(topic)),
        };
        let is_live = selection == ReadSelection::Live;
        if !is_live && !self.is_persistent() {
            return None;
        }
        Some(Box::new(NatsSubscriber {
            mode: *self,
            filter,
            is_live,
            ready: false,
        }))
    }
}

impl Nats {
    fn connect(self, server: SocketAddr, timeout_ms: u16) -> Result<Connection> {
        let mut conn = Connection::connect(server)?;
        conn.timeout_ms = timeout_ms;
        self.handshake(&mut conn)?;
        Ok(conn)
    }

    /// Retries a request until `is_expected` accepts the response. Each request has a connection of its own, so that a
    /// late response is not mistaken for the response to the next request.
    fn retry_until(
        self,
        server: SocketAddr,
        subject: &str,
        is_expected: impl Fn(&[u8]) -> bool,
    ) -> Result<()> {
        let mut last = Ok(Vec::new());
        for _ in 0..ATTEMPTS_MAX {
            let mut conn = self.connect(server, TIMEOUT_MS)?;
            last = request(&mut conn, subject, "");
            if last.as_ref().is_ok_and(|response| is_expected(response)) {
                return Ok(());
            }
            sleep(RETRY_INTERVAL);
        }
        let last = last?;
        bail!("the response to {subject} is '{}'", last.escape_ascii())
    }
}

fn is_error(response: &[u8]) -> bool {
    memmem::find(response, b"\"error\"").is_some()
}

/// Converts a topic to a subject, which is the NATS equivalent of a topic.
fn subject(topic: &[u8]) -> String {
    String::from_utf8_lossy(topic).replace('/', ".")
}

/// Sends a request to JetStream and returns the response.
fn request(conn: &mut Connection, subject: &str, body: &str) -> Result<Vec<u8>> {
    let commands = format!(
        "SUB _INBOX.q 9\r\nPUB {subject} _INBOX.q {}\r\n{body}\r\n",
        body.len()
    );
    let mut response = Vec::new();
    conn.round_trip(commands.as_bytes(), |bytes| {
        let mut consumed = 0;
        while let Some((parsed, length)) = parse_message(&bytes[consumed..])? {
            consumed += length;
            if let ServerMessage::Message { body, .. } = parsed {
                response.extend_from_slice(body);
                return Ok(Some(consumed));
            }
        }
        Ok(None)
    })?;
    Ok(response)
}

/// A protocol message from the server.
#[derive(Debug, PartialEq, Eq)]
enum ServerMessage<'a> {
    /// A message for one of the client's subscriptions. `reply` is the subject for a reply, if it has one.
    Message {
        subscription: &'a [u8],
        reply: &'a [u8],
        body: &'a [u8],
    },
    /// The server checks that the client is alive.
    Ping,
    /// The server has processed everything before the client's PING.
    Pong,
    /// INFO or +OK, which need no reaction.
    Ignored,
}

/// Parses the first protocol message. Returns it with its length in bytes, or `None` if it is incomplete.
///
/// # Errors
/// When the server reports an error, or reports that a request has no receiver.
#[inline]
fn parse_message(bytes: &[u8]) -> Result<Option<(ServerMessage<'_>, usize)>> {
    let Some(end) = memchr(b'\n', bytes) else {
        return Ok(None);
    };
    let line = bytes[..end]
        .strip_suffix(b"\r")
        .context("a line without \\r\\n")?;
    let body_start = end + 1;
    if let Some(rest) = line.strip_prefix(b"MSG ") {
        return parse_msg(rest, 0, bytes, body_start);
    }

    if let Some(rest) = line.strip_prefix(b"HMSG ") {
        let (before, _) = last_word(rest)?;
        let (_, headers) = last_word(before)?;
        let parsed = parse_msg(rest, parse_number(headers)?, bytes, body_start)?;
        ensure!(
            parsed.is_none() || !bytes[body_start..].starts_with(b"NATS/1.0 503"),
            "the message has no receiver"
        );
        return Ok(parsed);
    }

    let parsed = match line {
        b"PING" => ServerMessage::Ping,
        b"PONG" => ServerMessage::Pong,
        _ if line.starts_with(b"-ERR") => bail!("the server reports: {}", line.escape_ascii()),
        _ => ServerMessage::Ignored,
    };
    Ok(Some((parsed, body_start)))
}

// Parses a NATS message. `line` holds its first line, `<subject> <sid> [reply] <length>`. The rest of the message
// begins at `bytes[body_start]`: first `headers_len` bytes of headers, then the body.
fn parse_msg<'a>(
    line: &'a [u8],
    headers_len: usize,
    bytes: &'a [u8],
    body_start: usize,
) -> Result<Option<(ServerMessage<'a>, usize)>> {
    let (_, total) = last_word(line)?;
    let total = parse_number(total)?;
    let Some(whole) = bytes.get(body_start..body_start + total + 2) else {
        return Ok(None);
    };

    let mut words = line.split(|byte| *byte == b' ');
    let subscription = words.nth(1).unwrap_or_default();
    // The line ends with one length, or with two if the message has headers.
    let lengths = if headers_len > 0 { 2 } else { 1 };
    let reply = words.nth_back(lengths).unwrap_or_default();
    let body = whole
        .get(headers_len..total)
        .context("headers longer than their message")?;
    Ok(Some((
        ServerMessage::Message {
            subscription,
            reply,
            body,
        },
        body_start + total + 2,
    )))
}

fn last_word(line: &[u8]) -> Result<(&[u8], &[u8])> {
    let index = memchr::memrchr(b' ', line).context("a message without a length")?;
    Ok((&line[..index], &line[index + 1..]))
}

fn parse_number(digits: &[u8]) -> Result<usize> {
    ensure!(!digits.is_empty() && digits.len() < 12, "not a length");
    digits.iter().try_fold(0, |value, digit| {
        ensure!(
            digit.is_ascii_digit(),
            "not a length: {}",
            digits.escape_ascii()
        );
        Ok(value * 10 + usize::from(digit - b'0'))
    })
}

struct NatsPublisher {
    records: RecordEncoder,
    mode: Nats,
    ready: bool,
}

impl PublishCodec for NatsPublisher {
    fn start(&mut self, out: &mut Vec<u8>) {
        if self.mode == Nats::JetStream {
            // Writing to a Vec cannot fail, here and below.
            let _ = write!(out, "SUB _INBOX.p{} 1\r\n", self.records.shard.first);
        }
        out.extend_from_slice(CONNECT);
    }

    fn is_ready(&self) -> bool {
        self.ready
    }

    fn publish(&mut self, out: &mut Vec<u8>) {
        self.records.put_next(out);
        out.extend_from_slice(b"\r\n");
    }

    fn parse(&mut self, bytes: &[u8], out: &mut Vec<u8>, acked: &mut u64) -> Result<usize> {
        parse_frames(bytes, parse_message, |parsed| {
            match parsed {
                ServerMessage::Message { body, .. } => {
                    let is_ack = body.starts_with(PUB_ACK_PREFIX);
                    ensure!(is_ack, "not stored: {}", body.escape_ascii());
                    *acked += 1;
                }
                ServerMessage::Ping => out.extend_from_slice(b"PONG\r\n"),
                ServerMessage::Pong => self.ready = true,
                ServerMessage::Ignored => {}
            }
            Ok(())
        })
    }
}

struct NatsSubscriber {
    mode: Nats,
    filter: String,
    is_live: bool,
    ready: bool,
}

impl ConsumeCodec for NatsSubscriber {
    fn start(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(CONNECT);
        if self.mode == Nats::Core {
            out.extend_from_slice(format!("SUB {} 1\r\nPING\r\n", self.filter).as_bytes());
            return;
        }

        // All clients of a server share one namespace for inboxes (the subjects on which they receive replies). The
        // memory address of `self` makes this connection's inbox names unique.
        let inbox_id = std::ptr::from_ref(self).addr();
        let policy = if self.is_live { "new" } else { "all" };
        let config = format!(
            "{{\"stream_name\":\"{STREAM}\",\"config\":{{\"deliver_subject\":\"_INBOX.f{inbox_id}\",\
             \"deliver_policy\":\"{policy}\",\"ack_policy\":\"none\",\
             \"replay_policy\":\"instant\",\"filter_subject\":\"{}\"}}}}",
            self.filter
        );
        let commands = format!(
            "SUB _INBOX.f{inbox_id} 1\r\nSUB _INBOX.r{inbox_id} 2\r\n\
             PUB $JS.API.CONSUMER.CREATE.{STREAM} _INBOX.r{inbox_id} {}\r\n{config}\r\n",
            config.len()
        );
        out.extend_from_slice(commands.as_bytes());
    }

    fn is_ready(&self) -> bool {
        self.ready
    }

    fn parse(&mut self, bytes: &[u8], out: &mut Vec<u8>, sink: RecordSink<'_>) -> Result<usize> {
        parse_frames(bytes, parse_message, |parsed| {
            match parsed {
                ServerMessage::Message {
                    subscription: b"1",
                    body,
                    ..
                } => sink(ReceivedRecord::from_payload(body)),
                ServerMessage::Message { body, .. } => {
                    ensure!(
                        !is_error(body),
                        "the consumer was not created: {}",
                        body.escape_ascii()
                    );
                    self.ready = true;
                }
                ServerMessage::Ping => out.extend_from_slice(b"PONG\r\n"),
                ServerMessage::Pong => {
                    if self.mode == Nats::Core {
                        self.ready = true;
                    }
                }
                ServerMessage::Ignored => {}
            }
            Ok(())
        })
    }
}

const CONSUMER: &str = "workers";

/// The subjects on which the worker receives messages (subscription 1) and confirmations (subscription 2).
const MESSAGES: &str = "_INBOX.m";
const CONFIRMATIONS: &str = "_INBOX.c";

impl QueueDriver for Nats {
    fn create(&self, server: SocketAddr) -> Result<()> {
        let stream = json!({ "name": QUEUE_NAME, "subjects": [QUEUE_NAME], "retention": "workqueue", "storage": "file" });
        let config =
            json!({ "durable_name": CONSUMER, "ack_policy": "explicit", "max_ack_pending": -1 });
        let consumer = json!({ "stream_name": QUEUE_NAME, "config": config });
        for (subject, body) in [
            (format!("$JS.API.STREAM.CREATE.{QUEUE_NAME}"), stream),
            (
                format!("$JS.API.CONSUMER.DURABLE.CREATE.{QUEUE_NAME}.{CONSUMER}"),
                consumer,
            ),
        ] {
            let mut conn = self.connect(server, CREATE_TIMEOUT_MS)?;
            let response = request(&mut conn, &subject, &body.to_string())?;
            ensure!(
                !is_error(&response),
                "the response to {subject} is {}",
                response.escape_ascii()
            );
        }
        Ok(())
    }

    fn worker(&self) -> Box<dyn WorkerCodec> {
        Box::<PullConsumer>::default()
    }
}

#[derive(Default)]
struct PullConsumer {
    // The encoded acknowledgement commands for the messages received so far. `ack` sends them.
    acks: Vec<u8>,
    // The number of messages and confirmations that have not arrived yet.
    outstanding: u64,
}

/// The end of a command that publishes an empty message.
const EMPTY: &[u8] = b" 0\r\n\r\n";

impl WorkerCodec for PullConsumer {
    fn open(&self, conn: &mut Connection) -> Result<()> {
        Nats::JetStream.handshake(conn)?;
        Ok(write!(
            conn.out,
            "SUB {MESSAGES} 1\r\nSUB {CONFIRMATIONS} 2\r\n"
        )?)
    }

    fn request(&mut self, count: u64, out: &mut Vec<u8>) {
        let body = count.to_string();
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{QUEUE_NAME}.{CONSUMER}");
        let _ = write!(out, "PUB {subject} {MESSAGES} {}\r\n{body}\r\n", body.len());
        self.outstanding += count;
    }

    fn ack(&mut self, out: &mut Vec<u8>) {
        let Some(acks) = self.acks.strip_suffix(EMPTY) else {
            return;
        };
        out.extend_from_slice(acks);
        let _ = write!(out, " {CONFIRMATIONS}");
        out.extend_from_slice(EMPTY);
        self.acks.clear();
        self.outstanding += 1;
    }

    fn is_idle(&self) -> bool {
        self.outstanding == 0
    }

    fn parse(&mut self, bytes: &[u8], out: &mut Vec<u8>, sink: RecordSink<'_>) -> Result<usize> {
        parse_frames(bytes, parse_message, |parsed| {
            match parsed {
                ServerMessage::Message {
                    subscription,
                    reply,
                    body,
                } => {
                    ensure!(self.outstanding > 0, "a message that was not requested");
                    self.outstanding -= 1;
                    if subscription == b"1" {
                        ensure!(
                            !reply.is_empty(),
                            "the server sent {}",
                            bytes.escape_ascii()
                        );
                        for part in [b"PUB ", reply, EMPTY] {
                            self.acks.extend_from_slice(part);
                        }
                        sink(ReceivedRecord::from_payload(body));
                    }
                }
                ServerMessage::Ping => out.extend_from_slice(b"PONG\r\n"),
                ServerMessage::Pong | ServerMessage::Ignored => {}
            }
            Ok(())
        })
    }
}
