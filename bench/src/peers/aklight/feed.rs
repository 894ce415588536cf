//! Reads records from AKLight: new ones with `SUBSCRIBE`, stored ones with `FETCH`.

use std::collections::BTreeMap;

use anyhow::{Context, bail};
use memchr::{memchr, memrchr};

use super::{login, number, shown};
use crate::peers::{Feed, Found, StoredAt};
use crate::wire::Wire;

/// The number of records that one FETCH asks for. The same request size was used when Iggy, another
/// message broker, was measured for comparison.
const FETCH_RECORDS: u64 = 10_000;

/// The beginning of a line that holds a record.
const MESSAGE: &[u8] = b"MESSAGE|";

/// Parses the record of a `MESSAGE` line. The broker escapes every `|` in a payload, so the payload begins after the
/// last `|` of the line.
#[inline]
fn record(line: &[u8]) -> Option<Found<'_>> {
    if !line.starts_with(MESSAGE) {
        return None;
    }
    memrchr(b'|', line).map(|at| Found { payload: &line[at + 1..], head: &line[..at] })
}

/// Parses the part before the payload: `MESSAGE|topic|offset|partition|key`.
pub fn place(head: &[u8]) -> Option<(StoredAt, &[u8])> {
    let rest = head.strip_prefix(MESSAGE)?;
    let (topic, rest) = rest.split_at(memchr(b'|', rest)?);
    let (offset, rest) = number(&rest[1..]).ok()?;
    let (partition, _key) = number(rest).ok()?;
    Some((StoredAt { partition, offset }, topic))
}

/// Receives new records of all topics.
#[derive(Default)]
pub struct Subscription {
    answers: usize,
    /// The key with which the connection logs in.
    pub(super) key: Option<&'static str>,
}

impl Feed for Subscription {
    fn log_in(&self, wire: &mut Wire) -> anyhow::Result<()> {
        login::log_in(wire, self.key)
    }

    fn begin(&mut self, out: &mut Vec<u8>) {
        // The consumer registers as not persistent, so the broker stores no position for it.
        out.extend_from_slice(b"REGISTER_CONSUMER|bench|0\nSUBSCRIBE|metrics/#\n");
    }

    fn is_ready(&self) -> bool {
        self.answers >= 2
    }

    fn take(
        &mut self,
        bytes: &[u8],
        _out: &mut Vec<u8>,
        sink: &mut dyn FnMut(Found<'_>),
    ) -> anyhow::Result<usize> {
        let mut consumed = 0;
        while let Some(length) = memchr(b'\n', &bytes[consumed..]) {
            let line = &bytes[consumed..consumed + length];
            match record(line) {
                Some(record) => sink(record),
                None if line.starts_with(b"OK") => self.answers += 1,
                None => bail!("the broker sent '{}'", shown(line)),
            }
            consumed += length + 1;
        }
        Ok(consumed)
    }
}

/// Fetches stored records. The first FETCH covers all partitions, and its answer shows which partitions
/// exist. After that, each partition is read with one FETCH at a time until it has no more records.
pub struct Fetching {
    pattern: Vec<u8>,
    // For each partition, the offset at which its last FETCH started.
    asked: BTreeMap<u64, u64>,
    // The number of unanswered FETCHes.
    open: usize,
    /// The key with which the connection logs in.
    pub(super) key: Option<&'static str>,
}

impl Fetching {
    /// Creates a reader of all stored records whose topic matches the pattern.
    pub fn new(pattern: Vec<u8>) -> Self {
        Self { pattern, asked: BTreeMap::new(), open: 0, key: None }
    }

    fn ask(&mut self, from: u64, partition: &str, out: &mut Vec<u8>) {
        out.extend_from_slice(b"FETCH|");
        out.extend_from_slice(&self.pattern);
        out.extend_from_slice(format!("|{from}|{partition}|{FETCH_RECORDS}|0\n").as_bytes());
        self.open += 1;
    }

    // Handles the last line of the answer to a FETCH: `END|count|partition:next_offset,…`.
    fn answered(&mut self, end: &[u8], out: &mut Vec<u8>) -> anyhow::Result<()> {
        let (_count, mut rest) = number(end).context("an END without a count")?;
        self.open = self.open.saturating_sub(1);
        while !rest.is_empty() {
            let (partition, next, behind) = position(rest).context("not a position")?;
            // `asked` holds the offset of each partition's previous FETCH. If `next` is still that offset, the
            // partition has no more records.
            if self.asked.insert(partition, next) != Some(next) {
                self.ask(next, &partition.to_string(), out);
            }
            rest = behind;
        }
        Ok(())
    }
}

/// Parses the first position of a list: `partition:offset`. Returns it with the rest of the list.
fn position(list: &[u8]) -> Option<(u64, u64, &[u8])> {
    let end = memchr(b',', list).unwrap_or(list.len());
    let (first, rest) = list.split_at(end);
    let colon = memchr(b':', first)?;
    let (partition, _) = number(&first[..colon]).ok()?;
    let (offset, _) = number(&first[colon + 1..]).ok()?;
    Some((partition, offset, rest.strip_prefix(b",").unwrap_or(rest)))
}

impl Feed for Fetching {
    fn log_in(&self, wire: &mut Wire) -> anyhow::Result<()> {
        login::log_in(wire, self.key)
    }

    fn begin(&mut self, out: &mut Vec<u8>) {
        self.ask(0, "*", out);
    }

    fn is_ready(&self) -> bool {
        true
    }

    fn is_over(&self) -> bool {
        self.open == 0
    }

    fn take(
        &mut self,
        bytes: &[u8],
        out: &mut Vec<u8>,
        sink: &mut dyn FnMut(Found<'_>),
    ) -> anyhow::Result<usize> {
        let mut consumed = 0;
        while let Some(length) = memchr(b'\n', &bytes[consumed..]) {
            let line = &bytes[consumed..consumed + length];
            if let Some(record) = record(line) {
                sink(record);
            } else if let Some(end) = line.strip_prefix(b"END|") {
                self.answered(end, out)?;
            } else {
                bail!("the broker sent '{}'", shown(line));
            }
            consumed += length + 1;
        }
        Ok(consumed)
    }
}
