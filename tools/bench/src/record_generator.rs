//! The topics and payloads that the bench sends. They are the same for every system that it measures.
//!
//! Topics are `metrics/docker/web{0..}/{cpu,mem,net,disk}`. They are used round-robin, so record `n` belongs to
//! topic `n mod topics`. A payload begins with the record's number in sixteen hexadecimal digits. This
//! number identifies the record, and with it the time at which it was scheduled to be sent. The
//! rest is text that looks like metrics. Its digits vary, so that it compresses only as well as real data.
//!
//! All data is generated before a measurement begins, so sending a record copies bytes and allocates
//! nothing.

use std::sync::Arc;

use anyhow::{Result, ensure};

use crate::systems::LoadShard;

/// Each payload begins with the record's number, written with this many hexadecimal digits.
pub const NUMBER_BYTES: usize = 16;

/// The kinds of metrics of a container: the last level of a topic.
const KINDS: [&str; 4] = ["cpu", "mem", "net", "disk"];

/// The size of the text that payloads are cut from. It is larger than the window of lz4 (64 KiB), so that a server that
/// compresses does not find the same text again. It is smaller than a CPU's cache, because otherwise the bench
/// would measure its own memory accesses.
const TEXT_BYTES: usize = 256 << 10;

/// The maximum number of different payload tails. A payload consists of the record's serial number and a tail of text.
const TAILS_MAX: usize = 1_024;

/// Byte strings in one allocation, so that using them round-robin reads memory in order.
#[derive(Default)]
struct PackedStrings {
    bytes: Vec<u8>,
    // The position in `bytes` at which each string ends.
    ends: Vec<usize>,
}

impl PackedStrings {
    fn new(strings: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Self {
        let mut packed = Self::default();
        for string in strings {
            packed.bytes.extend_from_slice(string.as_ref());
            packed.ends.push(packed.bytes.len());
        }
        packed
    }

    #[inline]
    fn get(&self, index: usize) -> &[u8] {
        let begin = if index == 0 { 0 } else { self.ends[index - 1] };
        &self.bytes[begin..self.ends[index]]
    }
}

/// The topics and the payloads of a run.
pub struct RecordGenerator {
    names: PackedStrings,
    tails: Vec<u8>,
    tail_bytes: usize,
    tails_count: u64,
}

impl RecordGenerator {
    /// Creates a load of `topics` topics and payloads of `payload_bytes` bytes.
    ///
    /// # Errors
    /// When there is no topic, or `payload_bytes` is too small to hold the record's serial number.
    pub fn new(topics: usize, payload_bytes: usize) -> Result<Self> {
        ensure!(topics > 0, "use at least one topic");
        ensure!(
            payload_bytes >= NUMBER_BYTES,
            "a payload contains its record's number: use at least {NUMBER_BYTES} bytes"
        );

        let names = PackedStrings::new((0..topics).map(|topic| {
            format!(
                "metrics/docker/web{}/{}",
                topic / KINDS.len(),
                KINDS[topic % KINDS.len()]
            )
        }));
        let tail_bytes = payload_bytes - NUMBER_BYTES;
        let tails_count = (TEXT_BYTES / tail_bytes.max(1)).clamp(1, TAILS_MAX);
        let tails = generate_text(tail_bytes * tails_count);
        Ok(Self {
            names,
            tails,
            tail_bytes,
            tails_count: tails_count as u64,
        })
    }

    /// Creates a load whose records all go to one topic or queue.
    ///
    /// # Errors
    /// When `payload_bytes` is too small to hold the record's serial number.
    pub fn with_topic(name: &str, payload_bytes: usize) -> Result<Self> {
        Ok(Self {
            names: PackedStrings::new([name]),
            ..Self::new(1, payload_bytes)?
        })
    }

    pub fn topics(&self) -> usize {
        self.names.ends.len()
    }

    /// Returns the name of topic `number`, with `/` between its levels.
    pub fn topic(&self, number: usize) -> &[u8] {
        self.names.get(number)
    }

    /// Returns the index of the topic that record `n` belongs to.
    #[inline]
    pub fn topic_index(&self, n: u64) -> usize {
        usize::try_from(n % self.topics() as u64).unwrap_or(0)
    }

    pub fn payload_bytes(&self) -> usize {
        NUMBER_BYTES + self.tail_bytes
    }

    /// Appends the payload of record `n`.
    #[inline]
    pub fn payload(&self, n: u64, out: &mut Vec<u8>) {
        put_number(n, out);
        let begin = usize::try_from(n % self.tails_count).unwrap_or(0) * self.tail_bytes;
        out.extend_from_slice(&self.tails[begin..begin + self.tail_bytes]);
    }
}

/// Encodes the records of one connection, for protocols in which a request begins with a prefix that depends only on
/// the topic, and continues with the payload.
pub struct RecordEncoder {
    pub load: Arc<RecordGenerator>,
    pub shard: LoadShard,
    pub sent: u64,
    prefixes: PackedStrings,
}

impl RecordEncoder {
    /// Calls `prefix` once with the name of each topic.
    pub fn new(
        load: &Arc<RecordGenerator>,
        shard: LoadShard,
        prefix: impl Fn(&[u8]) -> Vec<u8>,
    ) -> Self {
        let prefixes =
            PackedStrings::new((0..load.topics()).map(|index| prefix(load.topic(index))));
        Self {
            load: Arc::clone(load),
            shard,
            sent: 0,
            prefixes,
        }
    }

    /// Appends the prefix and the payload of the next record.
    #[inline]
    pub fn put_next(&mut self, out: &mut Vec<u8>) {
        let n = self.shard.record_number(self.sent);
        out.extend_from_slice(self.prefixes.get(self.load.topic_index(n)));
        self.load.payload(n, out);
        self.sent += 1;
    }
}

/// Returns the record number in a payload, or `None` if the payload does not begin with one.
#[inline]
pub fn record_number(payload: &[u8]) -> Option<u64> {
    let digits = payload.get(..NUMBER_BYTES)?;
    let mut number = 0;
    for digit in digits {
        let value = match digit {
            b'0'..=b'9' => digit - b'0',
            b'a'..=b'f' => digit - b'a' + 10,
            _ => return None,
        };
        number = number << 4 | u64::from(value);
    }
    Some(number)
}

fn put_number(n: u64, out: &mut Vec<u8>) {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut digits = [0; NUMBER_BYTES];
    for (index, byte) in n.to_be_bytes().into_iter().enumerate() {
        digits[2 * index] = DIGITS[usize::from(byte >> 4)];
        digits[2 * index + 1] = DIGITS[usize::from(byte & 15)];
    }
    out.extend_from_slice(&digits);
}

/// Generates text that looks like metrics, without bytes that any of the protocols would have to escape.
fn generate_text(bytes: usize) -> Vec<u8> {
    const NAMES: [&str; 6] = ["usage", "limit", "throttled", "rss_bytes", "rx", "tx"];

    let mut out = Vec::with_capacity(bytes + 32);
    // The generator is xorshift64. Its seed is fixed, so that every run has the same text. The seed must not
    // be 0.
    let mut rng = 0x9e37_79b9_7f4a_7c15_u64;
    while out.len() < bytes {
        rng ^= rng << 13;
        rng ^= rng >> 7;
        rng ^= rng << 17;
        let name = NAMES[usize::try_from(rng >> 32).unwrap_or(0) % NAMES.len()];
        out.extend_from_slice(format!("{name}={} ", rng % 100_000).as_bytes());
    }
    out.truncate(bytes);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payload_contains_its_record_number() {
        let load = RecordGenerator::new(1_000, 100).expect("a load");
        for n in [0, 1, 999, 1_000_000, u64::MAX] {
            let mut payload = Vec::new();
            load.payload(n, &mut payload);
            assert_eq!(payload.len(), 100);
            assert_eq!(record_number(&payload), Some(n));
            assert!(payload.iter().all(|byte| (b' '..=b'~').contains(byte)));
            assert!(!payload.iter().any(|byte| b"|\\\r\n".contains(byte)));
        }
    }

    #[test]
    fn topics_are_named_like_container_metrics() {
        let load = RecordGenerator::new(1_000, 16).expect("a load");
        assert_eq!(load.topics(), 1_000);
        assert_eq!(load.topic(0), b"metrics/docker/web0/cpu");
        assert_eq!(load.topic(999), b"metrics/docker/web249/disk");
    }

    #[test]
    fn an_invalid_payload_has_no_record_number() {
        assert_eq!(record_number(b"short"), None);
        assert_eq!(record_number(b"0123456789abcdeg"), None);
    }
}
