//! AKLight's protocol: lines over TCP, as described in docs/reference/protocol.md.

mod login;
mod publisher;
mod queue;
mod reader;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{bail, ensure};
use memchr::{memchr, memmem};
pub use publisher::AklightPublisher;
pub use queue::QueueSender;
pub use reader::{Fetcher, Subscription};

use super::{
    Durability, LoadShard, PublishCodec, QueueDriver, ReadCodec, ReadSelection, RecordPosition,
    ServerConfig, SystemDriver,
};
use crate::connection::Connection;
use crate::load::Load;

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
    /// How records are acknowledged, and whether there is only one partition.
    pub kind: AklightMode,
    /// The path of the `aklight` program.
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

    fn connect(&self, server: SocketAddr) -> anyhow::Result<Connection> {
        let mut conn = Connection::connect(server)?;
        login::authenticate(&mut conn, self.key(login::PRODUCER)).map(|()| conn)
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

    fn command(&self, program: &Path, config: &ServerConfig<'_>) -> anyhow::Result<Command> {
        let mut command = Command::new(program);
        clear_aklight_env(&mut command);
        command.arg("broker").arg("--data-dir").arg(config.dir);
        command.arg("--listen").arg(config.own.clients.to_string());
        command.arg("--listen-http").arg(config.own.service.to_string());
        command.args(["--log-level", "warn", "--fsync"]);
        command.arg(match config.durability {
            Durability::Synced => "always",
            Durability::Cached => "interval",
        });
        command.args(&self.flags);
        if self.require_auth {
            login::write_secret(config.dir)?;
            // The bench uses the former names of flags, so that it can measure the previous release too.
            command.arg("--closed");
        }
        if self.kind == AklightMode::OnePartition {
            command.args(["--partitions", "1"]);
        }
        if let Some(own) = config.members.get(config.number) {
            let peers = (1..).zip(config.members).map(|(id, m)| format!("{id}@{}", m.peers));
            command.arg("--node-id").arg((config.number + 1).to_string());
            command.arg("--listen-peer").arg(own.peers.to_string());
            command.arg("--peers").arg(peers.collect::<Vec<_>>().join(","));
        }
        Ok(command)
    }

    fn handshake(&self, conn: &mut Connection) -> anyhow::Result<()> {
        login::authenticate(conn, self.key(login::PRODUCER))?;
        conn.round_trip(b"PING|bench\n", |bytes| {
            let Some(end) = memchr(b'\n', bytes) else { return Ok(None) };
            ensure!(
                bytes.starts_with(b"PONG|bench\n"),
                "unexpected response: {}",
                excerpt(&bytes[..end])
            );
            Ok(Some(end + 1))
        })
    }

    /// Waits until every partition has a leader that accepts records. To check this, it sends two records
    /// without a key. They reach every partition, because the broker distributes such records round-robin
    /// and there are at most two partitions. No subscriber reads the topic of these records.
    fn prepare(&self, server: SocketAddr, _replicas: usize) -> anyhow::Result<()> {
        let mut conn = self.connect(server)?;
        for _ in 0..ATTEMPTS_MAX {
            let mut all = false;
            conn.round_trip(b"PRODUCE|info/bench||\nPRODUCE|info/bench||\n", |bytes| {
                let Some(first) = memchr(b'\n', bytes) else { return Ok(None) };
                let Some(second) = memchr(b'\n', &bytes[first + 1..]) else { return Ok(None) };
                all = [&bytes[..first], &bytes[first + 1..]].iter().all(|a| a.starts_with(b"ACK|"));
                Ok(Some(first + second + 2))
            })?;
            if all {
                return Ok(());
            }
            sleep(RETRY_INTERVAL);
        }
        bail!("a partition has no leader")
    }

    fn leader(&self, server: SocketAddr) -> anyhow::Result<Option<usize>> {
        let mut leader = None;
        self.connect(server)?.round_trip(b"CLUSTER\n", |bytes| {
            let Some(end) = memmem::find(bytes, b"\nEND|") else { return Ok(None) };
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

    fn publisher(&self, load: &Arc<Load>, shard: LoadShard) -> Box<dyn PublishCodec> {
        let acks = if self.kind == AklightMode::Cumulative {
            AckMode::Cumulative
        } else {
            AckMode::PerRecord
        };
        let mut publisher = AklightPublisher::new(load, shard, acks);
        publisher.key = self.key(login::PRODUCER);
        Box::new(publisher)
    }

    fn parse_position<'a>(&self, head: &'a [u8]) -> Option<(RecordPosition, &'a [u8])> {
        reader::parse_position(head)
    }

    fn queue(&self) -> Option<&dyn QueueDriver> {
        Some(self)
    }

    fn read_codec(&self, load: &Arc<Load>, selection: ReadSelection) -> Option<Box<dyn ReadCodec>> {
        let key = self.key(login::CONSUMER);
        let pattern = match selection {
            ReadSelection::All => b"metrics/#".to_vec(),
            ReadSelection::Quarter => b"metrics/docker/+/cpu".to_vec(),
            ReadSelection::Topic(topic) => load.topic(topic).to_vec(),
            ReadSelection::Live => {
                let mut live = Subscription::default();
                live.key = key;
                return Some(Box::new(live));
            }
        };
        let mut fetcher = Fetcher::new(pattern);
        fetcher.key = key;
        Some(Box::new(fetcher))
    }
}

/// Parses the number at the beginning of a slice, which must be followed by `|`. Returns the number and the
/// bytes after the `|`.
#[inline]
fn parse_number(bytes: &[u8]) -> anyhow::Result<(u64, &[u8])> {
    let mut value = 0_u64;
    for (at, byte) in bytes.iter().enumerate() {
        match byte {
            b'0'..=b'9' => value = value.wrapping_mul(10) + u64::from(byte - b'0'),
            b'|' if at > 0 => return Ok((value, &bytes[at + 1..])),
            _ => bail!("not a number"),
        }
    }
    ensure!(!bytes.is_empty(), "a number is missing");
    Ok((value, &[]))
}

fn excerpt(line: &[u8]) -> String {
    line[..line.len().min(160)].escape_ascii().to_string()
}
