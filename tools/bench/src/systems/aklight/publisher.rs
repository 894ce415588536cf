//! Sends records to AKLight and checks the acknowledgements.
//!
//! Each `ACK` must name the topic of the oldest unacknowledged record. The offset in the `ACK` must be one above the
//! last acknowledged offset in the same partition. If other connections send records too, the offset may be higher. A
//! cumulative acknowledgement (`ACKS`) contains only a number of records, so the publisher checks only that the broker
//! does not acknowledge more records than were sent. A wrong acknowledgement ends the measurement with an error.

use std::sync::Arc;

use anyhow::{Context, ensure};
use memchr::memchr;

use super::{AckMode, excerpt, login, parse_number};
use crate::connection::Connection;
use crate::load::Load;
use crate::systems::{AckProgress, LoadShard, PublishCodec, RecordPosition};

/// A connection that sends `PRODUCE` lines.
pub struct AklightPublisher {
    load: Arc<Load>,
    shard: LoadShard,
    acks: AckMode,
    // `prefixes` holds the line prefixes `PRODUCE|topic||` of all topics, one after another. `ends` holds the position
    // at which each prefix ends.
    prefixes: Vec<u8>,
    ends: Vec<usize>,
    sent: u64,
    acked: u64,
    registered: bool,
    // The next expected offset of each partition; `None` before its first acknowledgement.
    next: Vec<Option<u64>>,
    // Where each record is stored, if `track_positions` was called.
    positions: Option<Vec<RecordPosition>>,
    /// The key with which the connection authenticates.
    pub(super) key: Option<&'static str>,
}

impl AklightPublisher {
    /// Creates the encoder and parser for one connection. `shard` is the part of the load that it sends.
    pub fn new(load: &Arc<Load>, shard: LoadShard, acks: AckMode) -> Self {
        let (mut prefixes, mut ends) = (Vec::new(), Vec::with_capacity(load.topics()));
        for topic in 0..load.topics() {
            prefixes.extend_from_slice(b"PRODUCE|");
            prefixes.extend_from_slice(load.topic(topic));
            prefixes.extend_from_slice(b"||");
            ends.push(prefixes.len());
        }
        let registered = acks == AckMode::PerRecord;
        let load = Arc::clone(load);
        let (next, positions) = (Vec::new(), None);
        Self {
            load,
            shard,
            acks,
            prefixes,
            ends,
            sent: 0,
            acked: 0,
            registered,
            next,
            positions,
            key: None,
        }
    }

    fn topic_index(&self, index: u64) -> usize {
        self.load.topic_index(self.shard.first + index * self.shard.step)
    }

    // Checks an acknowledgement. `rest` is the part after `ACK|`.
    fn check(&mut self, rest: &[u8]) -> anyhow::Result<()> {
        ensure!(self.acked < self.sent, "an ACK for a record that was never sent");
        let topic = self.load.topic(self.topic_index(self.acked));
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
            let is_sole_writer = self.shard.step == 1 && self.key.is_none();
            let is_valid = if is_sole_writer { offset == expected } else { offset >= expected };
            ensure!(
                is_valid,
                "offset {offset} of partition {partition}, but {expected} was expected"
            );
        }
        self.next[partition] = Some(offset + 1);
        self.acked += 1;
        Ok(())
    }

    fn parse_response(&mut self, line: &[u8]) -> anyhow::Result<u64> {
        if let Some(rest) = line.strip_prefix(b"ACK|") {
            ensure!(self.acks == AckMode::PerRecord, "an ACK, but ACKS was requested");
            self.check(rest)?;
            return Ok(1);
        }
        if let Some(rest) = line.strip_prefix(b"ACKS|") {
            ensure!(self.acks == AckMode::Cumulative, "an ACKS, but ACK was requested");
            let (count, rest) = parse_number(rest).context("an ACKS without a number")?;
            ensure!(rest.is_empty() && count > 0, "an ACKS with a wrong number");
            self.acked += count;
            ensure!(
                self.acked <= self.sent,
                "{} records were acknowledged, but only {} were sent",
                self.acked,
                self.sent
            );
            return Ok(count);
        }
        ensure!(line == b"OK" && !self.registered, "not a response to PRODUCE");
        self.registered = true;
        Ok(0)
    }
}

impl PublishCodec for AklightPublisher {
    fn authenticate(&self, conn: &mut Connection) -> anyhow::Result<()> {
        login::authenticate(conn, self.key)
    }

    fn start(&mut self, out: &mut Vec<u8>) {
        if self.acks == AckMode::Cumulative {
            let id = format!("REGISTER_PRODUCER|bench-{}|cumulative\n", self.shard.first);
            out.extend_from_slice(id.as_bytes());
        }
    }

    fn is_ready(&self) -> bool {
        self.registered
    }

    fn publish(&mut self, out: &mut Vec<u8>) {
        let topic = self.topic_index(self.sent);
        let begin = if topic == 0 { 0 } else { self.ends[topic - 1] };
        out.extend_from_slice(&self.prefixes[begin..self.ends[topic]]);
        self.load.payload(self.shard.first + self.sent * self.shard.step, out);
        out.push(b'\n');
        self.sent += 1;
    }

    fn parse(&mut self, bytes: &[u8], _out: &mut Vec<u8>) -> anyhow::Result<AckProgress> {
        let mut progress = AckProgress::default();
        while let Some(length) = memchr(b'\n', &bytes[progress.consumed..]) {
            let line = &bytes[progress.consumed..progress.consumed + length];
            let acknowledged = self
                .parse_response(line)
                .with_context(|| format!("the broker sent '{}'", excerpt(line)))?;
            progress.acknowledged += acknowledged;
            progress.consumed += length + 1;
        }
        Ok(progress)
    }

    fn track_positions(&mut self) {
        self.positions = Some(Vec::new());
    }

    fn positions(&self) -> &[RecordPosition] {
        self.positions.as_deref().unwrap_or_default()
    }
}
