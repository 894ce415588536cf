//! AKLight's protocol: lines over TCP, as described in docs/reference/protocol.md.

mod queue;
mod reader;

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use memchr::{memchr, memmem};

pub use self::queue::{MessageGrouping, QueueSender};
pub use self::reader::{AklightFetcher, AklightSubscriber};
use super::{
    ConsumeCodec, Durability, LoadShard, PublishCodec, QueueDriver, ReadSelection, RecordPosition,
    ServerConfig, SystemDriver, parse_frames,
};
use crate::connection::Connection;
use crate::record_generator::{RecordEncoder, RecordGenerator};

/// How records are acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AckMode {
    /// The broker sends `ACK|topic|offset|partition` for each record.
    PerRecord,
    /// One line, `ACKS|n`, acknowledges the next n records.
    Cumulative,
}

/// The bench repeatedly checks whether all partitions of a new cluster have leaders. This is the pause between checks.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// How many times at most the bench checks whether all partitions of a new cluster have leaders. This is ample, because
/// a cluster starts within seconds.
const ATTEMPTS_MAX: usize = 1_500;

/// How records are acknowledged, and whether there is only one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AklightMode {
    /// Each record gets its own ACK.
    PerRecord,
    /// One `ACKS` reply acknowledges many records.
    Cumulative,
    /// Each record gets its own ACK, and there is only one partition, so that a cluster has a single leader.
    OnePartition,
}

/// AKLight with one broker or several.
#[derive(Debug, Clone)]
pub struct Aklight {
    pub kind: AklightMode,
    pub program: PathBuf,
    /// Additional command-line flags for the brokers.
    pub flags: Vec<String>,
    /// Whether clients must authenticate, and brokers use TLS between each other.
    pub require_auth: bool,
}

impl Aklight {
    /// Creates a configuration that runs `program` and uses one acknowledgement for each record.
    pub fn new(program: &Path) -> Self {
        Self {
            kind: AklightMode::PerRecord,
            program: program.to_owned(),
            flags: Vec::new(),
            require_auth: false,
        }
    }

    fn key(&self, key: &'static str) -> Option<&'static str> {
        self.require_auth.then_some(key)
    }

    fn connect(&self, server: SocketAddr) -> Result<Connection> {
        let mut conn = Connection::connect(server)?;
        authenticate(&mut conn, self.key(PRODUCER_KEY))?;
        Ok(conn)
    }
}

/// Removes the environment variables that begin with `AKLIGHT_`, so that the user's settings do not apply to the
/// command.
pub fn clear_aklight_env(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"AKLIGHT_") {
            command.env_remove(name);
        }
    }
}

impl SystemDriver for Aklight {
    fn name(&self) -> &'static str {
        match self.kind {
            AklightMode::PerRecord => "aklight",
            AklightMode::Cumulative => "aklight cumulative",
            AklightMode::OnePartition => "aklight one partition",
        }
    }

    fn is_persistent(&self) -> bool {
        true
    }

    fn program(&self) -> Option<PathBuf> {
        Some(self.program.clone())
    }

    fn command(&self, program: &Path, config: &ServerConfig<'_>) -> Result<Command> {
        let mut command = Command::new(program);
        clear_aklight_env(&mut command);
        command.arg("broker").arg("--data-dir").arg(config.dir);
        command.arg("--listen").arg(config.own.clients.to_string());
        command
            .arg("--listen-http")
            .arg(config.own.service.to_string());
        // The workloads choose the number of partitions, which is that of the stream `default`.
        command.env("AKLIGHT_CONTAINER_STREAM", "false");
        // By default, a third of the open files would be reserved for replicas. The clients of `sse` need them.
        command.args(["--max-replicas", "100"]);
        command.args(["--log-level", "warn", "--fsync"]);
        command.arg(match config.durability {
            Durability::Synced => "always",
            Durability::Cached => "interval",
        });
        command.args(&self.flags);
        if self.require_auth {
            write_secret(config.dir)?;
            command.arg("--require-auth");
        }
        if self.kind == AklightMode::OnePartition {
            command.args(["--partitions", "1"]);
        }

        if let Some(own) = config.members.get(config.number) {
            let peers = (1..)
                .zip(config.members)
                .map(|(id, member)| format!("{id}@{}", member.peers));
            command
                .arg("--node-id")
                .arg((config.number + 1).to_string());
            command.arg("--listen-peer").arg(own.peers.to_string());
            command
                .arg("--peers")
                .arg(peers.collect::<Vec<_>>().join(","));
        }

        Ok(command)
    }

    fn handshake(&self, conn: &mut Connection) -> Result<()> {
        authenticate(conn, self.key(PRODUCER_KEY))?;
        expect_reply(conn, b"PING|bench\n", b"PONG|bench")
    }

    /// Waits until every partition has a leader that accepts records. To check this, it sends two records
    /// without a key. They reach every partition, because the broker distributes such records round-robin
    /// and there are at most two partitions. No subscriber reads the topic of these records.
    fn prepare(&self, server: SocketAddr, _replicas: usize) -> Result<()> {
        let mut conn = self.connect(server)?;
        for _ in 0..ATTEMPTS_MAX {
            let mut all_acked = false;
            conn.round_trip(b"PRODUCE|info/bench||\nPRODUCE|info/bench||\n", |bytes| {
                let Some(first) = memchr(b'\n', bytes) else {
                    return Ok(None);
                };
                let Some(second) = memchr(b'\n', &bytes[first + 1..]) else {
                    return Ok(None);
                };
                all_acked =
                    bytes[..first].starts_with(b"ACK|") && bytes[first + 1..].starts_with(b"ACK|");
                Ok(Some(first + second + 2))
            })?;
            if all_acked {
                return Ok(());
            }
            sleep(RETRY_INTERVAL);
        }
        bail!("a partition has no leader")
    }

    fn leader(&self, server: SocketAddr) -> Result<Option<usize>> {
        let mut leader = None;
        self.connect(server)?.round_trip(b"CLUSTER\n", |bytes| {
            let Some(end) = memmem::find(bytes, b"\nEND|") else {
                return Ok(None);
            };
            let mut lines = bytes[..end].split(|byte| *byte == b'\n');
            if let Some(line) = lines.find_map(|line| line.strip_prefix(b"PARTITION|0|")) {
                // `line` now begins with the leader's id. If the partition has no leader, it begins with `-`, so
                // `parse_number` fails and `leader` is `None`.
                leader = parse_number(line)
                    .ok()
                    .and_then(|(id, _)| usize::try_from(id).ok()?.checked_sub(1));
            }
            Ok(memchr(b'\n', &bytes[end + 1..]).map(|length| end + length + 2))
        })?;
        Ok(leader)
    }

    fn publisher(&self, load: &Arc<RecordGenerator>, shard: LoadShard) -> Box<dyn PublishCodec> {
        let acks = if self.kind == AklightMode::Cumulative {
            AckMode::Cumulative
        } else {
            AckMode::PerRecord
        };
        let mut publisher = AklightPublisher::new(load, shard, acks);
        publisher.key = self.key(PRODUCER_KEY);
        Box::new(publisher)
    }

    fn parse_position<'a>(&self, header: &'a [u8]) -> Option<(RecordPosition, &'a [u8])> {
        reader::parse_position(header)
    }

    fn queue(&self) -> Option<&dyn QueueDriver> {
        Some(self)
    }

    fn read_codec(
        &self,
        load: &Arc<RecordGenerator>,
        selection: ReadSelection,
    ) -> Option<Box<dyn ConsumeCodec>> {
        let key = self.key(CONSUMER_KEY);
        let pattern = match selection {
            ReadSelection::All => b"metrics/#".to_vec(),
            ReadSelection::Quarter => b"metrics/docker/+/cpu".to_vec(),
            ReadSelection::Topic(topic) => load.topic(topic).to_vec(),
            ReadSelection::Live => {
                let mut live = AklightSubscriber::default();
                live.key = key;
                return Some(Box::new(live));
            }
        };
        let mut fetcher = AklightFetcher::new(pattern);
        fetcher.key = key;
        Some(Box::new(fetcher))
    }
}

/// Parses the number at the beginning of a slice, which must be followed by `|`. Returns the number and the
/// bytes after the `|`.
#[inline]
fn parse_number(bytes: &[u8]) -> Result<(u64, &[u8])> {
    let mut value = 0_u64;
    for (index, byte) in bytes.iter().enumerate() {
        match byte {
            b'0'..=b'9' => value = value.wrapping_mul(10) + u64::from(byte - b'0'),
            b'|' if index > 0 => return Ok((value, &bytes[index + 1..])),
            _ => bail!("not a number"),
        }
    }
    ensure!(!bytes.is_empty(), "a number is missing");
    Ok((value, &[]))
}

/// Returns the first line and its length with the newline, or `None` if it is incomplete.
#[inline]
fn first_line(bytes: &[u8]) -> Result<Option<(&[u8], usize)>> {
    Ok(memchr(b'\n', bytes).map(|end| (&bytes[..end], end + 1)))
}

fn unexpected(line: &[u8]) -> String {
    format!("the broker sent '{}'", excerpt(line))
}

fn excerpt(line: &[u8]) -> String {
    line[..line.len().min(160)].escape_ascii().to_string()
}

/// The brokers' secret under `--require-auth`: the bytes 0 to 31 in Base64. The bench does not derive access keys
/// itself. A test in `crates/auth/src/secret.rs` checks that this secret gives the two keys below. They have the roles
/// `producer` and `consumer`, so the brokers check permissions as they do for real clients.
const SECRET: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

const PRODUCER_KEY: &str = "producer.cSV0CV0pMW0Dlb_niL8aLt6_agRUj8UeZGv5De0b";
const CONSUMER_KEY: &str = "consumer.4nDVIf6T4dwKzkA7BZEpPYXiu5zZSRiV_H_rfu-b";

/// Writes the secret into a broker's data directory.
fn write_secret(dir: &Path) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).mode(0o600);
    writeln!(options.open(dir.join("cluster.secret"))?, "{SECRET}")
}

/// Authenticates a new connection with `key`. Does nothing if `key` is `None`.
fn authenticate(conn: &mut Connection, key: Option<&str>) -> Result<()> {
    let Some(key) = key else { return Ok(()) };
    expect_reply(conn, format!("AUTH|{key}\n").as_bytes(), b"OK")
}

fn expect_reply(conn: &mut Connection, request: &[u8], expected: &[u8]) -> Result<()> {
    conn.round_trip(request, |bytes| {
        let Some((line, length)) = first_line(bytes)? else {
            return Ok(None);
        };
        ensure!(line == expected, unexpected(line));
        Ok(Some(length))
    })
}

/// A connection that sends `PRODUCE` lines, and checks the acknowledgements.
///
/// Each `ACK` must name the topic of the oldest unacknowledged record. The offset in the `ACK` must be one above the
/// last acknowledged offset in the same partition. If other connections send records too, the offset may be higher. A
/// cumulative acknowledgement (`ACKS`) contains only a number of records, so the publisher checks only that the broker
/// does not acknowledge more records than were sent. A wrong acknowledgement ends the measurement with an error.
pub struct AklightPublisher {
    records: RecordEncoder,
    acks: AckMode,
    acked: u64,
    registered: bool,
    // The next expected offset of each partition; `None` before its first acknowledgement.
    next: Vec<Option<u64>>,
    // Where each record is stored, if `track_positions` was called.
    positions: Option<Vec<RecordPosition>>,
    key: Option<&'static str>,
}

impl AklightPublisher {
    pub fn new(load: &Arc<RecordGenerator>, shard: LoadShard, acks: AckMode) -> Self {
        Self {
            records: RecordEncoder::new(load, shard, |topic| [b"PRODUCE|", topic, b"||"].concat()),
            acks,
            acked: 0,
            registered: acks == AckMode::PerRecord,
            next: Vec::new(),
            positions: None,
            key: None,
        }
    }

    // Checks an acknowledgement. `rest` is the part after `ACK|`.
    fn check_ack(&mut self, rest: &[u8]) -> Result<()> {
        let RecordEncoder {
            load, shard, sent, ..
        } = &self.records;
        ensure!(
            self.acked < *sent,
            "an ACK for a record that was never sent"
        );

        let topic = load.topic(load.topic_index(shard.record_number(self.acked)));
        let numbers = rest
            .strip_prefix(topic)
            .and_then(|rest| rest.strip_prefix(b"|"))
            .with_context(|| format!("the next ACK is for topic {}", topic.escape_ascii()))?;
        let (offset, numbers) = parse_number(numbers).context("an ACK without an offset")?;
        let (partition, rest) = parse_number(numbers).context("an ACK without a partition")?;
        ensure!(rest.is_empty(), "an ACK with more than three fields");
        if let Some(positions) = &mut self.positions {
            positions.push(RecordPosition { partition, offset });
        }

        let partition = usize::try_from(partition)?;
        if self.next.len() <= partition {
            ensure!(partition < 1 << 16, "there is no partition {partition}");
            self.next.resize(partition + 1, None);
        }

        if let Some(expected) = self.next[partition] {
            // Offsets may have gaps if the client authenticates, because the broker then also writes audit records.
            let is_sole_writer = shard.step == 1 && self.key.is_none();
            let is_valid = if is_sole_writer {
                offset == expected
            } else {
                offset >= expected
            };
            ensure!(
                is_valid,
                "offset {offset} of partition {partition}, but {expected} was expected"
            );
        }

        self.next[partition] = Some(offset + 1);
        self.acked += 1;
        Ok(())
    }

    fn parse_response(&mut self, line: &[u8]) -> Result<u64> {
        if let Some(rest) = line.strip_prefix(b"ACK|") {
            ensure!(
                self.acks == AckMode::PerRecord,
                "an ACK, but ACKS was requested"
            );
            self.check_ack(rest)?;
            return Ok(1);
        }

        if let Some(rest) = line.strip_prefix(b"ACKS|") {
            ensure!(
                self.acks == AckMode::Cumulative,
                "an ACKS, but ACK was requested"
            );
            let (count, rest) = parse_number(rest).context("an ACKS without a number")?;
            ensure!(rest.is_empty() && count > 0, "an ACKS with a wrong number");
            self.acked += count;

            let acked = self.acked;
            let sent = self.records.sent;
            ensure!(
                acked <= sent,
                "{acked} records were acknowledged, but only {sent} were sent"
            );
            return Ok(count);
        }

        ensure!(
            line == b"OK" && !self.registered,
            "not a response to PRODUCE"
        );
        self.registered = true;
        Ok(0)
    }
}

impl PublishCodec for AklightPublisher {
    fn authenticate(&self, conn: &mut Connection) -> Result<()> {
        authenticate(conn, self.key)
    }

    fn start(&mut self, out: &mut Vec<u8>) {
        if self.acks == AckMode::Cumulative {
            let id = format!(
                "REGISTER_PRODUCER|bench-{}|cumulative\n",
                self.records.shard.first
            );
            out.extend_from_slice(id.as_bytes());
        }
    }

    fn is_ready(&self) -> bool {
        self.registered
    }

    fn publish(&mut self, out: &mut Vec<u8>) {
        self.records.put_next(out);
        out.push(b'\n');
    }

    fn parse(&mut self, bytes: &[u8], _out: &mut Vec<u8>, acked: &mut u64) -> Result<usize> {
        parse_frames(bytes, first_line, |line| {
            *acked += self
                .parse_response(line)
                .with_context(|| unexpected(line))?;
            Ok(())
        })
    }

    fn track_positions(&mut self) {
        self.positions = Some(Vec::new());
    }

    fn positions(&self) -> &[RecordPosition] {
        self.positions.as_deref().unwrap_or_default()
    }
}
