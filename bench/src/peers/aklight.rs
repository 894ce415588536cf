//! AKLight's protocol: lines over TCP, as described in PROTOCOL.md.

mod feed;
mod login;
mod publisher;
mod queue;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{bail, ensure};
use memchr::{memchr, memmem};

pub use feed::{Fetching, Subscription};
pub use publisher::AklightPublisher;
pub use queue::QueueSender;

use super::{Feed, Publisher, Queue, Safety, Setup, Share, StoredAt, Wanted, Way};
use crate::load::Load;
use crate::wire::Wire;

/// How records are acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Acks {
    /// The broker sends `ACK|topic|offset|partition` for each record.
    Own,
    /// One line, `ACKS|n`, acknowledges the next n records.
    Cumulative,
}

/// The bench repeatedly checks whether all partitions of a new cluster have leaders. This is the pause between checks.
const ASK_AGAIN: Duration = Duration::from_millis(20);

/// How many times at most the bench checks whether all partitions of a new cluster have leaders. This is ample, because
/// a cluster starts within seconds.
const ASKS_MAX: usize = 1_500;

/// How records are acknowledged, and whether there is only one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Each record is answered with an ACK of its own.
    Own,
    /// One `ACKS` reply acknowledges many records.
    Cumulative,
    /// Each record gets its own ACK, and there is only one partition, so that a cluster has a single leader.
    OnePartition,
}

/// AKLight with one broker or several.
#[derive(Debug, Clone)]
pub struct Aklight {
    /// How records are acknowledged, and whether there is only one partition.
    pub kind: Kind,
    /// The path of the `aklight` program.
    pub program: PathBuf,
    /// Additional command-line flags for the brokers.
    pub flags: Vec<String>,
    /// Whether clients must log in, and brokers use TLS between each other.
    pub is_closed: bool,
}

impl Aklight {
    /// Creates a configuration that runs `program` and uses one acknowledgement for each record.
    pub fn new(program: &Path) -> Self {
        Self { kind: Kind::Own, program: program.to_owned(), flags: Vec::new(), is_closed: false }
    }

    fn key(&self, key: &'static str) -> Option<&'static str> {
        self.is_closed.then_some(key)
    }

    fn connect(&self, server: SocketAddr) -> anyhow::Result<Wire> {
        let mut wire = Wire::connect(server)?;
        login::log_in(&mut wire, self.key(login::PRODUCER)).map(|()| wire)
    }
}

/// Removes the environment variables that begin with `AKLIGHT_`, so that the user's settings do not apply to the
/// command.
pub fn without_own_settings(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"AKLIGHT_") {
            command.env_remove(name);
        }
    }
}

impl Way for Aklight {
    fn name(&self) -> &'static str {
        match self.kind {
            Kind::Own => "aklight",
            Kind::Cumulative => "aklight cumulative",
            Kind::OnePartition => "aklight one partition",
        }
    }

    fn is_stored(&self) -> bool {
        true
    }

    fn program(&self) -> Option<PathBuf> {
        Some(self.program.clone())
    }

    fn command(&self, program: &Path, setup: &Setup<'_>) -> anyhow::Result<Command> {
        let mut command = Command::new(program);
        without_own_settings(&mut command);
        command.arg("broker").arg("--data-dir").arg(setup.dir);
        command.arg("--listen").arg(setup.own.clients.to_string());
        command.arg("--listen-http").arg(setup.own.service.to_string());
        command.args(["--log-level", "warn", "--fsync"]);
        command.arg(match setup.safety {
            Safety::Synced => "always",
            Safety::Cached => "interval",
        });
        command.args(&self.flags);
        if self.is_closed {
            login::write_secret(setup.dir)?;
            command.arg("--closed");
        }
        if self.kind == Kind::OnePartition {
            command.args(["--partitions", "1"]);
        }
        if let Some(own) = setup.members.get(setup.number) {
            let peers = (1..).zip(setup.members).map(|(id, m)| format!("{id}@{}", m.peers));
            command.arg("--node-id").arg((setup.number + 1).to_string());
            command.arg("--listen-peer").arg(own.peers.to_string());
            command.arg("--peers").arg(peers.collect::<Vec<_>>().join(","));
        }
        Ok(command)
    }

    fn greet(&self, wire: &mut Wire) -> anyhow::Result<()> {
        login::log_in(wire, self.key(login::PRODUCER))?;
        wire.ask(b"PING|bench\n", |bytes| {
            let Some(end) = memchr(b'\n', bytes) else { return Ok(None) };
            ensure!(bytes.starts_with(b"PONG|bench\n"), "it answers {}", shown(&bytes[..end]));
            Ok(Some(end + 1))
        })
    }

    /// Waits until every partition has a leader that accepts records. To check this, it sends two records
    /// without a key. They reach every partition, because the broker distributes such records round-robin
    /// and there are at most two partitions. No subscriber reads the topic of these records.
    fn prepare(&self, server: SocketAddr, _replicas: usize) -> anyhow::Result<()> {
        let mut wire = self.connect(server)?;
        for _ in 0..ASKS_MAX {
            let mut all = false;
            wire.ask(b"PRODUCE|info/bench||\nPRODUCE|info/bench||\n", |bytes| {
                let Some(first) = memchr(b'\n', bytes) else { return Ok(None) };
                let Some(second) = memchr(b'\n', &bytes[first + 1..]) else { return Ok(None) };
                all = [&bytes[..first], &bytes[first + 1..]].iter().all(|a| a.starts_with(b"ACK|"));
                Ok(Some(first + second + 2))
            })?;
            if all {
                return Ok(());
            }
            sleep(ASK_AGAIN);
        }
        bail!("a partition has no leader")
    }

    fn leader(&self, server: SocketAddr) -> anyhow::Result<Option<usize>> {
        let mut leader = None;
        self.connect(server)?.ask(b"CLUSTER\n", |bytes| {
            let Some(end) = memmem::find(bytes, b"\nEND|") else { return Ok(None) };
            let mut lines = bytes[..end].split(|byte| *byte == b'\n');
            if let Some(line) = lines.find_map(|line| line.strip_prefix(b"PARTITION|0|")) {
                // `line` now begins with the leader's id. If the partition has no leader, it begins with `-`, so
                // `number` fails and `leader` is `None`.
                leader =
                    number(line).ok().and_then(|(id, _)| usize::try_from(id).ok()?.checked_sub(1));
            }
            Ok(memchr(b'\n', &bytes[end + 1..]).map(|length| end + length + 2))
        })?;
        Ok(leader)
    }

    fn publisher(&self, load: &Arc<Load>, share: Share) -> Box<dyn Publisher> {
        let acks = if self.kind == Kind::Cumulative { Acks::Cumulative } else { Acks::Own };
        let mut publisher = AklightPublisher::new(load, share, acks);
        publisher.key = self.key(login::PRODUCER);
        Box::new(publisher)
    }

    fn place<'a>(&self, head: &'a [u8]) -> Option<(StoredAt, &'a [u8])> {
        feed::place(head)
    }

    fn queue(&self) -> Option<&dyn Queue> {
        Some(self)
    }

    fn feed(&self, load: &Arc<Load>, wanted: Wanted) -> Option<Box<dyn Feed>> {
        let key = self.key(login::CONSUMER);
        let pattern = match wanted {
            Wanted::All => b"metrics/#".to_vec(),
            Wanted::Quarter => b"metrics/docker/+/cpu".to_vec(),
            Wanted::Topic(topic) => load.topic(topic).to_vec(),
            Wanted::Live => {
                let mut live = Subscription::default();
                live.key = key;
                return Some(Box::new(live));
            }
        };
        let mut fetching = Fetching::new(pattern);
        fetching.key = key;
        Some(Box::new(fetching))
    }
}

/// Parses the number at the beginning of a slice, which must be followed by `|`. Returns the number and the
/// bytes after the `|`.
#[inline]
fn number(bytes: &[u8]) -> anyhow::Result<(u64, &[u8])> {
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

fn shown(line: &[u8]) -> String {
    line[..line.len().min(160)].escape_ascii().to_string()
}
