//! Sends records to AKLight and checks the acknowledgements.
//!
//! Each `ACK` must name the topic of the oldest unacknowledged record. The offset in the `ACK` must be one above the
//! last acknowledged offset in the same partition. If other connections send records too, the offset may be higher. A
//! cumulative acknowledgement (`ACKS`) contains only a number of records, so the publisher checks only that the broker
//! does not acknowledge more records than were sent. A wrong acknowledgement ends the measurement with an error.

use std::sync::Arc;

use anyhow::{Context, ensure};
use memchr::memchr;

use super::{Acks, login, number, shown};
use crate::load::Load;
use crate::peers::{Publisher, Share, StoredAt, Taken};
use crate::wire::Wire;

/// A connection that sends `PRODUCE` lines.
pub struct AklightPublisher {
    load: Arc<Load>,
    share: Share,
    acks: Acks,
    // `heads` holds the line prefixes `PRODUCE|topic||` of all topics, one after another. `ends` holds the position at
    // which each prefix ends.
    heads: Vec<u8>,
    ends: Vec<usize>,
    sent: u64,
    answered: u64,
    registered: bool,
    // The next expected offset of each partition; `None` before its first acknowledgement.
    next: Vec<Option<u64>>,
    // Where each record is stored, if `keep_places` was called.
    places: Option<Vec<StoredAt>>,
    /// The key with which the connection logs in.
    pub(super) key: Option<&'static str>,
}

impl AklightPublisher {
    /// Creates the encoder and parser for one connection. `share` is the part of the load that it sends.
    pub fn new(load: &Arc<Load>, share: Share, acks: Acks) -> Self {
        let (mut heads, mut ends) = (Vec::new(), Vec::with_capacity(load.topics()));
        for topic in 0..load.topics() {
            heads.extend_from_slice(b"PRODUCE|");
            heads.extend_from_slice(load.topic(topic));
            heads.extend_from_slice(b"||");
            ends.push(heads.len());
        }
        let registered = acks == Acks::Own;
        let load = Arc::clone(load);
        let (next, places) = (Vec::new(), None);
        Self {
            load,
            share,
            acks,
            heads,
            ends,
            sent: 0,
            answered: 0,
            registered,
            next,
            places,
            key: None,
        }
    }

    fn topic_of(&self, turn: u64) -> usize {
        self.load.topic_of(self.share.first + turn * self.share.step)
    }

    // Checks an acknowledgement. `rest` is the part after `ACK|`.
    fn check(&mut self, rest: &[u8]) -> anyhow::Result<()> {
        ensure!(self.answered < self.sent, "an ACK for a record that was never sent");
        let topic = self.load.topic(self.topic_of(self.answered));
        let numbers = rest
            .strip_prefix(topic)
            .and_then(|rest| rest.strip_prefix(b"|"))
            .with_context(|| format!("the next ACK is for topic {}", topic.escape_ascii()))?;
        let (offset, numbers) = number(numbers).context("an ACK without an offset")?;
        let (partition, rest) = number(numbers).context("an ACK without a partition")?;
        ensure!(rest.is_empty(), "an ACK with more than three fields");
        if let Some(places) = &mut self.places {
            places.push(StoredAt { partition, offset });
        }
        let partition = usize::try_from(partition)?;
        if self.next.len() <= partition {
            ensure!(partition < 1 << 16, "there is no partition {partition}");
            self.next.resize(partition + 1, None);
        }
        if let Some(due) = self.next[partition] {
            // Offsets may have gaps if the client logs in, because the broker then also writes audit records.
            let alone = self.share.step == 1 && self.key.is_none();
            let right = if alone { offset == due } else { offset >= due };
            ensure!(right, "offset {offset} of partition {partition}, but {due} was due");
        }
        self.next[partition] = Some(offset + 1);
        self.answered += 1;
        Ok(())
    }

    fn answer(&mut self, line: &[u8]) -> anyhow::Result<u64> {
        if let Some(rest) = line.strip_prefix(b"ACK|") {
            ensure!(self.acks == Acks::Own, "an ACK, but ACKS was requested");
            self.check(rest)?;
            return Ok(1);
        }
        if let Some(rest) = line.strip_prefix(b"ACKS|") {
            ensure!(self.acks == Acks::Cumulative, "an ACKS, but ACK was requested");
            let (count, rest) = number(rest).context("an ACKS without a number")?;
            ensure!(rest.is_empty() && count > 0, "an ACKS with a wrong number");
            self.answered += count;
            ensure!(
                self.answered <= self.sent,
                "{} records were acknowledged, but only {} were sent",
                self.answered,
                self.sent
            );
            return Ok(count);
        }
        ensure!(line == b"OK" && !self.registered, "not an answer to PRODUCE");
        self.registered = true;
        Ok(0)
    }
}

impl Publisher for AklightPublisher {
    fn log_in(&self, wire: &mut Wire) -> anyhow::Result<()> {
        login::log_in(wire, self.key)
    }

    fn begin(&mut self, out: &mut Vec<u8>) {
        if self.acks == Acks::Cumulative {
            let id = format!("REGISTER_PRODUCER|bench-{}|cumulative\n", self.share.first);
            out.extend_from_slice(id.as_bytes());
        }
    }

    fn is_ready(&self) -> bool {
        self.registered
    }

    fn publish(&mut self, out: &mut Vec<u8>) {
        let topic = self.topic_of(self.sent);
        let begin = if topic == 0 { 0 } else { self.ends[topic - 1] };
        out.extend_from_slice(&self.heads[begin..self.ends[topic]]);
        self.load.payload(self.share.first + self.sent * self.share.step, out);
        out.push(b'\n');
        self.sent += 1;
    }

    fn take(&mut self, bytes: &[u8], _out: &mut Vec<u8>) -> anyhow::Result<Taken> {
        let mut taken = Taken::default();
        while let Some(length) = memchr(b'\n', &bytes[taken.consumed..]) {
            let line = &bytes[taken.consumed..taken.consumed + length];
            let acknowledged =
                self.answer(line).with_context(|| format!("the broker sent '{}'", shown(line)))?;
            taken.acknowledged += acknowledged;
            taken.consumed += length + 1;
        }
        Ok(taken)
    }

    fn keep_places(&mut self) {
        self.places = Some(Vec::new());
    }

    fn places(&self) -> &[StoredAt] {
        self.places.as_deref().unwrap_or_default()
    }
}
