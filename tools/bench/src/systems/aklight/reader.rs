//! Reads records from AKLight: new ones with `SUBSCRIBE`, stored ones with `FETCH`.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use memchr::{memchr, memrchr};

use super::{authenticate, first_line, parse_number, unexpected};
use crate::connection::Connection;
use crate::systems::{ConsumeCodec, ReceivedRecord, RecordPosition, RecordSink, parse_frames};

/// The number of records that one FETCH requests. The same request size was used when Iggy was measured for comparison.
const FETCH_RECORDS: u64 = 10_000;

/// The beginning of a line that holds a record.
const MESSAGE: &[u8] = b"MESSAGE|";

/// Parses the record of a `MESSAGE` line. The broker escapes every `|` in a payload, so the payload begins after the
/// last `|` of the line.
#[inline]
fn parse_record(line: &[u8]) -> Option<ReceivedRecord<'_>> {
    if !line.starts_with(MESSAGE) {
        return None;
    }
    memrchr(b'|', line).map(|index| ReceivedRecord {
        payload: &line[index + 1..],
        header: &line[..index],
    })
}

/// Parses the part before the payload: `MESSAGE|topic|offset|partition|key`.
pub fn parse_position(header: &[u8]) -> Option<(RecordPosition, &[u8])> {
    let rest = header.strip_prefix(MESSAGE)?;
    let (topic, rest) = rest.split_at(memchr(b'|', rest)?);
    let (offset, rest) = parse_number(&rest[1..]).ok()?;
    let (partition, _key) = parse_number(rest).ok()?;
    Some((RecordPosition { partition, offset }, topic))
}

/// Receives new records of all topics.
#[derive(Default)]
pub struct AklightSubscriber {
    ok_count: usize,
    /// The key with which the connection authenticates.
    pub(super) key: Option<&'static str>,
}

impl ConsumeCodec for AklightSubscriber {
    fn authenticate(&self, conn: &mut Connection) -> Result<()> {
        authenticate(conn, self.key)
    }

    fn start(&mut self, out: &mut Vec<u8>) {
        // The consumer registers as not persistent, so the broker stores no position for it.
        out.extend_from_slice(b"REGISTER_CONSUMER|bench|0\nSUBSCRIBE|metrics/#\n");
    }

    fn is_ready(&self) -> bool {
        self.ok_count >= 2
    }

    fn parse(&mut self, bytes: &[u8], _out: &mut Vec<u8>, sink: RecordSink<'_>) -> Result<usize> {
        parse_frames(bytes, first_line, |line| {
            match parse_record(line) {
                Some(record) => sink(record),
                None if line.starts_with(b"OK") => self.ok_count += 1,
                None => bail!(unexpected(line)),
            }
            Ok(())
        })
    }
}

/// Fetches stored records. The first FETCH covers all partitions, and its response shows which partitions
/// exist. After that, each partition is read with one FETCH at a time until it has no more records.
pub struct AklightFetcher {
    pattern: Vec<u8>,
    // For each partition, the offset at which its last FETCH started.
    fetch_offsets: BTreeMap<u64, u64>,
    // The number of outstanding FETCHes.
    in_flight: usize,
    /// The key with which the connection authenticates.
    pub(super) key: Option<&'static str>,
}

impl AklightFetcher {
    /// Creates a reader of all stored records whose topic matches the pattern.
    pub fn new(pattern: Vec<u8>) -> Self {
        Self {
            pattern,
            fetch_offsets: BTreeMap::new(),
            in_flight: 0,
            key: None,
        }
    }

    fn fetch(&mut self, from: u64, partition: &str, out: &mut Vec<u8>) {
        out.extend_from_slice(b"FETCH|");
        out.extend_from_slice(&self.pattern);
        out.extend_from_slice(format!("|{from}|{partition}|{FETCH_RECORDS}|0\n").as_bytes());
        self.in_flight += 1;
    }

    // Handles the last line of the response to a FETCH: `END|count|partition:next_offset,…`.
    fn on_end(&mut self, end: &[u8], out: &mut Vec<u8>) -> Result<()> {
        let (_count, mut rest) = parse_number(end).context("an END without a count")?;
        self.in_flight = self.in_flight.saturating_sub(1);
        while !rest.is_empty() {
            let (position, remainder) = parse_next_offset(rest).context("not a position")?;
            let RecordPosition {
                partition,
                offset: next,
            } = position;
            // `fetch_offsets` holds the offset of each partition's previous FETCH. If `next` is still that offset, the
            // partition has no more records.
            if self.fetch_offsets.insert(partition, next) != Some(next) {
                self.fetch(next, &partition.to_string(), out);
            }
            rest = remainder;
        }
        Ok(())
    }
}

/// Parses the first position of a list: `partition:offset`. Returns it with the rest of the list.
fn parse_next_offset(list: &[u8]) -> Option<(RecordPosition, &[u8])> {
    let end = memchr(b',', list).unwrap_or(list.len());
    let (first, rest) = list.split_at(end);
    let colon = memchr(b':', first)?;
    let (partition, _) = parse_number(&first[..colon]).ok()?;
    let (offset, _) = parse_number(&first[colon + 1..]).ok()?;
    Some((
        RecordPosition { partition, offset },
        rest.strip_prefix(b",").unwrap_or(rest),
    ))
}

impl ConsumeCodec for AklightFetcher {
    fn authenticate(&self, conn: &mut Connection) -> Result<()> {
        authenticate(conn, self.key)
    }

    fn start(&mut self, out: &mut Vec<u8>) {
        self.fetch(0, "*", out);
    }

    fn is_finished(&self) -> bool {
        self.in_flight == 0
    }

    fn parse(&mut self, bytes: &[u8], out: &mut Vec<u8>, sink: RecordSink<'_>) -> Result<usize> {
        parse_frames(bytes, first_line, |line| {
            if let Some(record) = parse_record(line) {
                sink(record);
            } else if let Some(end) = line.strip_prefix(b"END|") {
                self.on_end(end, out)?;
            } else {
                bail!(unexpected(line));
            }
            Ok(())
        })
    }
}
