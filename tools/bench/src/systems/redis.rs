//! The driver for Redis 7.0, which is measured in three configurations: one stream for each topic, one
//! stream for all topics, and pub/sub, which stores nothing.
//!
//! Redis persists streams in its append-only file, which is synced either at every write or once a second.
//! Snapshots are disabled. With one stream for each topic, the write rate is highest and a topic can be
//! read directly. With one stream for all topics, a reader can wait for records of any topic
//! (`XREAD BLOCK`), and each entry has a field that holds its topic.
//!
//! The work queue is a stream with a consumer group. `XADD` sends and `XREADGROUP` receives. `XACK` acknowledges
//! messages, and `XDEL` removes them from the stream. One `XACK` and one `XDEL` name all messages of a batch, which is
//! the cheapest form for Redis.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Result, bail, ensure};

use super::resp::{Token, parse_token, put_bulk, put_command};
use super::{
    ConsumeCodec, Durability, LoadShard, PublishCodec, QUEUE_NAME, QueueDriver, ReadSelection,
    ReceivedRecord, RecordSink, ServerConfig, SystemDriver, WorkerCodec, parse_frames,
};
use crate::connection::Connection;
use crate::programs::find_in_path;
use crate::record_generator::{RecordEncoder, RecordGenerator};

/// The name of the stream that holds all topics.
const STREAM: &[u8] = b"metrics";

/// The maximum number of entries that one read requests.
const READ_ENTRIES: &[u8] = b"1000";

/// The number of streams that are read at the same time.
const CONCURRENT_READS: usize = 16;

/// How Redis is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Redis {
    /// `XADD` to one stream for each topic.
    Streams,
    /// `XADD` to one stream, with the topic as a field.
    Stream,
    /// `PUBLISH`.
    PubSub,
}

impl SystemDriver for Redis {
    fn name(&self) -> &'static str {
        match self {
            Self::Streams => "redis streams",
            Self::Stream => "redis stream",
            Self::PubSub => "redis pub/sub",
        }
    }

    fn is_persistent(&self) -> bool {
        *self != Self::PubSub
    }

    fn program(&self) -> Option<PathBuf> {
        find_in_path("redis-server")
    }

    fn command(&self, program: &Path, config: &ServerConfig<'_>) -> Result<Command> {
        let mut command = Command::new(program);
        command
            .arg("--bind")
            .arg(config.own.clients.ip().to_string());
        command
            .arg("--port")
            .arg(config.own.clients.port().to_string());
        command.arg("--dir").arg(config.dir);
        command.args([
            "--daemonize",
            "no",
            "--save",
            "",
            "--appendonly",
            "yes",
            "--appendfsync",
        ]);
        command.arg(match config.durability {
            Durability::Synced => "always",
            Durability::Cached => "everysec",
        });
        Ok(command)
    }

    fn handshake(&self, conn: &mut Connection) -> Result<()> {
        conn.round_trip(b"PING\r\n", |bytes| {
            Ok(parse_token(bytes)?.map(|(_, length)| length))
        })
    }

    fn publisher(&self, load: &Arc<RecordGenerator>, shard: LoadShard) -> Box<dyn PublishCodec> {
        let records = RecordEncoder::new(load, shard, |topic| {
            let words: &[&[u8]] = match self {
                Self::Streams => &[b"XADD", topic, b"*", b"p"],
                Self::Stream => &[b"XADD", STREAM, b"*", b"t", topic, b"p"],
                Self::PubSub => &[b"PUBLISH", topic],
            };
            let mut prefix = format!("*{}\r\n", words.len() + 1).into_bytes();
            for word in words {
                put_bulk(&mut prefix, word);
            }
            prefix.extend_from_slice(format!("${}\r\n", load.payload_bytes()).as_bytes());
            prefix
        });
        Box::new(RedisPublisher {
            records,
            mode: *self,
        })
    }

    fn queue(&self) -> Option<&dyn QueueDriver> {
        (*self == Self::Streams).then_some(self)
    }

    fn read_codec(
        &self,
        load: &Arc<RecordGenerator>,
        selection: ReadSelection,
    ) -> Option<Box<dyn ConsumeCodec>> {
        let topics = match selection {
            ReadSelection::All => (0..load.topics()).collect(),
            ReadSelection::Topic(topic) => VecDeque::from([topic]),
            ReadSelection::Quarter | ReadSelection::Live => VecDeque::new(),
        };
        Some(match (self, selection) {
            (Self::Streams, ReadSelection::All | ReadSelection::Topic(_)) => {
                Box::new(RangeReader {
                    load: Arc::clone(load),
                    in_flight: VecDeque::new(),
                    topics,
                    entries: EntryParser::new(1),
                })
            }
            (Self::Stream, ReadSelection::Live | ReadSelection::All) => Box::new(BlockingReader {
                entries: EntryParser::new(2),
                header_tokens: 0,
            }),
            (Self::PubSub, ReadSelection::Live) => Box::new(PubSubReader {
                token_index: 0,
                ready: false,
            }),
            // The remaining combinations are not supported. Redis cannot select streams by a pattern. And with one
            // stream per topic, a reader of new records would have to wait on a thousand streams at once.
            _ => return None,
        })
    }
}

struct RedisPublisher {
    records: RecordEncoder,
    mode: Redis,
}

impl PublishCodec for RedisPublisher {
    fn publish(&mut self, out: &mut Vec<u8>) {
        self.records.put_next(out);
        out.extend_from_slice(b"\r\n");
    }

    fn parse(&mut self, bytes: &[u8], _out: &mut Vec<u8>, acked: &mut u64) -> Result<usize> {
        parse_frames(bytes, parse_token, |response| {
            let is_expected = match response {
                Token::Bulk(_) => self.mode != Redis::PubSub,
                Token::Number(_) => self.mode == Redis::PubSub,
                _ => false,
            };
            ensure!(is_expected, "not a response to this command: {response:?}");
            *acked += 1;
            Ok(())
        })
    }
}

/// Parses the entries of a stream token by token. An entry is `*2 $id *n ($name $value)…`, where `n` is twice the
/// number of fields. The payload is the last value.
struct EntryParser {
    // The number of entries of the current response that are not parsed yet.
    remaining: u64,
    token_index: usize,
    tokens: usize,
    last_id: Vec<u8>,
}

impl EntryParser {
    fn new(fields: usize) -> Self {
        Self {
            remaining: 0,
            token_index: 0,
            tokens: 3 + 2 * fields,
            last_id: b"0-0".to_vec(),
        }
    }

    fn begin(&mut self, count: u64) {
        self.remaining = count;
        self.token_index = 0;
    }

    fn parse(&mut self, token: Token<'_>, sink: RecordSink<'_>) -> Result<()> {
        match (self.token_index, token) {
            (0 | 2, Token::Array(_)) => {}
            (1, Token::Bulk(id)) => {
                self.last_id.clear();
                self.last_id.extend_from_slice(id);
            }
            (token_index, Token::Bulk(value)) if token_index + 1 == self.tokens => {
                sink(ReceivedRecord::from_payload(value));
                self.remaining -= 1;
                self.token_index = 0;
                return Ok(());
            }
            (3.., Token::Bulk(_)) => {}
            _ => bail!("not an entry of a stream: {token:?}"),
        }
        self.token_index += 1;
        Ok(())
    }
}

/// Reads the stored records of some topics with `XRANGE`, several streams at the same time.
struct RangeReader {
    load: Arc<RecordGenerator>,
    // `in_flight` holds the topics with an outstanding request, in the order in which the responses will arrive.
    // `topics` holds the topics that are not read yet.
    in_flight: VecDeque<usize>,
    topics: VecDeque<usize>,
    entries: EntryParser,
}

impl RangeReader {
    fn request(&mut self, topic: usize, from: &[u8], out: &mut Vec<u8>) {
        put_command(
            out,
            &[
                b"XRANGE",
                self.load.topic(topic),
                from,
                b"+",
                b"COUNT",
                READ_ENTRIES,
            ],
        );
        self.in_flight.push_back(topic);
    }

    // Called when a response with entries is complete. Requests more entries of the same topic.
    fn continue_topic(&mut self, out: &mut Vec<u8>) {
        if let Some(topic) = self.in_flight.pop_front() {
            let from = [b"(", self.entries.last_id.as_slice()].concat();
            self.request(topic, &from, out);
        }
    }

    // Called for an empty response. Begins the next topic.
    fn finish_topic(&mut self, out: &mut Vec<u8>) {
        if self.in_flight.pop_front().is_some()
            && let Some(next) = self.topics.pop_front()
        {
            self.request(next, b"-", out);
        }
    }
}

impl ConsumeCodec for RangeReader {
    fn start(&mut self, out: &mut Vec<u8>) {
        for _ in 0..CONCURRENT_READS {
            let Some(topic) = self.topics.pop_front() else {
                return;
            };
            self.request(topic, b"-", out);
        }
    }

    fn is_finished(&self) -> bool {
        self.in_flight.is_empty()
    }

    fn parse(&mut self, bytes: &[u8], out: &mut Vec<u8>, sink: RecordSink<'_>) -> Result<usize> {
        parse_frames(bytes, parse_token, |token| {
            match token {
                Token::Array(count) if self.entries.remaining == 0 => {
                    self.entries.begin(count);
                    if count == 0 {
                        self.finish_topic(out);
                    }
                }
                _ => {
                    self.entries.parse(token, sink)?;
                    if self.entries.remaining == 0 {
                        self.continue_topic(out);
                    }
                }
            }
            Ok(())
        })
    }
}

/// Reads the one Redis stream that holds all topics, from its beginning, with `XREAD BLOCK`. It is ready at once,
/// because it cannot miss records that are stored before the server handles its request.
struct BlockingReader {
    entries: EntryParser,
    // The number of tokens parsed so far in the header of the current response, which is `*1 *2 $stream *n`.
    header_tokens: usize,
}

impl BlockingReader {
    fn request(&self, out: &mut Vec<u8>) {
        let id = &self.entries.last_id;
        let words: [&[u8]; 8] = [
            b"XREAD",
            b"BLOCK",
            b"0",
            b"COUNT",
            READ_ENTRIES,
            b"STREAMS",
            STREAM,
            id,
        ];
        put_command(out, &words);
    }
}

impl ConsumeCodec for BlockingReader {
    fn start(&mut self, out: &mut Vec<u8>) {
        self.request(out);
    }

    fn parse(&mut self, bytes: &[u8], out: &mut Vec<u8>, sink: RecordSink<'_>) -> Result<usize> {
        parse_frames(bytes, parse_token, |token| {
            match (self.header_tokens, token) {
                (0 | 1, Token::Array(_)) | (2, Token::Bulk(_)) => self.header_tokens += 1,
                (3, Token::Array(count)) => {
                    self.header_tokens += 1;
                    self.entries.begin(count);
                }
                (4, _) => {
                    self.entries.parse(token, sink)?;
                    if self.entries.remaining == 0 {
                        self.header_tokens = 0;
                        self.request(out);
                    }
                }
                _ => bail!("not a response to XREAD: {token:?}"),
            }
            Ok(())
        })
    }
}

/// Receives the messages of all Pub/Sub channels. Redis sends each as an array of four strings: `*4 $pmessage $pattern
/// $channel $payload`.
struct PubSubReader {
    token_index: usize,
    ready: bool,
}

impl ConsumeCodec for PubSubReader {
    fn start(&mut self, out: &mut Vec<u8>) {
        put_command(out, &[b"PSUBSCRIBE", b"*"]);
    }

    fn is_ready(&self) -> bool {
        self.ready
    }

    fn parse(&mut self, bytes: &[u8], _out: &mut Vec<u8>, sink: RecordSink<'_>) -> Result<usize> {
        parse_frames(bytes, parse_token, |token| {
            self.token_index = match (self.token_index, token) {
                // The response to PSUBSCRIBE: `*3 $psubscribe $* :1`.
                (_, Token::Number(_)) => {
                    self.ready = true;
                    0
                }
                (4, Token::Bulk(payload)) => {
                    sink(ReceivedRecord::from_payload(payload));
                    0
                }
                (token_index @ 0..=3, Token::Array(_) | Token::Bulk(_)) => token_index + 1,
                _ => bail!("not a message: {token:?}"),
            };
            Ok(())
        })
    }
}

const QUEUE: &[u8] = QUEUE_NAME.as_bytes();
const GROUP: &[u8] = b"workers";

impl QueueDriver for Redis {
    fn create(&self, server: SocketAddr) -> Result<()> {
        let mut request = Vec::new();
        put_command(
            &mut request,
            &[b"XGROUP", b"CREATE", QUEUE, GROUP, b"0", b"MKSTREAM"],
        );
        Connection::connect(server)?.round_trip(&request, |bytes| {
            Ok(parse_token(bytes)?.map(|(_, length)| length))
        })
    }

    fn worker(&self) -> Box<dyn WorkerCodec> {
        Box::new(GroupReader {
            entries: EntryParser::new(1),
            header_tokens: 0,
            is_reading: false,
            ids: Vec::new(),
            unacked: 0,
            counts: VecDeque::new(),
        })
    }
}

struct GroupReader {
    entries: EntryParser,
    // The number of tokens parsed so far in the header of the current response, which is `*1 *2 $stream *n`.
    header_tokens: usize,
    is_reading: bool,
    // The ids of the messages that are received but not acknowledged, encoded as command arguments. `unacked` counts
    // them.
    ids: Vec<u8>,
    unacked: usize,
    // For each outstanding `XACK` or `XDEL`, the message count that is expected in the reply.
    counts: VecDeque<usize>,
}

impl WorkerCodec for GroupReader {
    fn request(&mut self, count: u64, out: &mut Vec<u8>) {
        let count = count.to_string();
        let reader: [&[u8]; 4] = [b"XREADGROUP", b"GROUP", GROUP, b"bench"];
        let options: [&[u8]; 7] = [
            b"COUNT",
            count.as_bytes(),
            b"BLOCK",
            b"0",
            b"STREAMS",
            QUEUE,
            b">",
        ];
        put_command(out, &[&reader[..], &options].concat());
        self.is_reading = true;
    }

    fn ack(&mut self, out: &mut Vec<u8>) {
        let commands: [&[&[u8]]; 2] = [&[b"XACK", QUEUE, GROUP], &[b"XDEL", QUEUE]];
        for args in commands {
            out.extend_from_slice(format!("*{}\r\n", args.len() + self.unacked).as_bytes());
            for arg in args {
                put_bulk(out, arg);
            }
            out.extend_from_slice(&self.ids);
            self.counts.push_back(self.unacked);
        }
        self.ids.clear();
        self.unacked = 0;
    }

    fn is_idle(&self) -> bool {
        !self.is_reading && self.counts.is_empty()
    }

    fn parse(&mut self, bytes: &[u8], _out: &mut Vec<u8>, sink: RecordSink<'_>) -> Result<usize> {
        parse_frames(bytes, parse_token, |token| {
            match (self.header_tokens, token) {
                (0, Token::Number(count)) => {
                    let expected = self.counts.pop_front();
                    ensure!(
                        expected == Some(count.try_into()?),
                        "it acknowledged {count} of {expected:?} messages"
                    );
                }
                (0 | 1, Token::Array(_)) | (2, Token::Bulk(_)) => self.header_tokens += 1,
                (3, Token::Array(count @ 1..)) => {
                    self.header_tokens += 1;
                    self.entries.begin(count);
                }
                (4, _) => {
                    let remaining_before = self.entries.remaining;
                    self.entries.parse(token, sink)?;
                    if self.entries.remaining < remaining_before {
                        put_bulk(&mut self.ids, &self.entries.last_id);
                        self.unacked += 1;
                    }
                    if self.entries.remaining == 0 {
                        self.header_tokens = 0;
                        self.is_reading = false;
                    }
                }
                _ => bail!("not a response to XREADGROUP: {token:?}"),
            }
            Ok(())
        })
    }
}
