//! The records of a queue: their topics, and the headers that the broker reads and writes.

use aklight_common::queue::{
    DEDUP_BYTES_MAX, DELAY_MS_MAX, QueueError, QueueName, TOPIC_PREFIX, header,
};
use aklight_common::record::{Record, RecordAttributes, RecordAttributesBuf};

/// A message's size is counted as its key, payload and headers plus this many bytes. These bytes cover the framing of
/// the record. Checkpoints hold sizes, so the value must be the same in every release.
const OVERHEAD_BYTES: usize = 64;

/// The kinds of topics that a queue has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueTopic {
    /// `$queue/NAME`: messages. Clients may write only to this topic.
    Messages,
    /// `$queue/NAME/state`: the changes to the queue's state (events).
    State,
}

impl QueueTopic {
    const fn suffix(self) -> &'static str {
        match self {
            Self::Messages => "",
            Self::State => "/state",
        }
    }

    /// Returns the name of this topic for a queue.
    #[must_use]
    pub fn name_for(self, queue: &QueueName) -> String {
        queue.topic() + self.suffix()
    }

    /// Returns the queue and the kind of a topic, or `None` if it is not the topic of a queue. The queue's name is not
    /// checked.
    #[must_use]
    pub fn parse(topic: &str) -> Option<(&str, Self)> {
        let rest = topic.strip_prefix(TOPIC_PREFIX)?;
        let (queue, suffix) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let kind = [Self::Messages, Self::State]
            .into_iter()
            .find(|kind| kind.suffix() == suffix)?;
        Some((queue, kind))
    }
}

/// The options that the sender of a message has set in the message's headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SendOptions<'a> {
    pub(crate) delay_ms: Option<u32>,
    pub(crate) ttl_ms: Option<u64>,
    /// The deduplication id.
    pub dedup: Option<&'a [u8]>,
}

impl<'a> SendOptions<'a> {
    /// Checks the headers of a message that a client sends.
    ///
    /// # Errors
    /// When a value is not valid, or a header is reserved for the broker.
    pub fn check(record_attributes: RecordAttributes<'a>) -> Result<(), QueueError> {
        let mut options = Self::default();
        for (name, value) in record_attributes.headers() {
            options.set(name, value)?;
        }
        Ok(())
    }

    /// Reads the headers of a stored message.
    #[must_use]
    pub fn from_attributes(record_attributes: RecordAttributes<'a>) -> Self {
        let mut options = Self::default();
        for (name, value) in record_attributes.headers() {
            // Errors are ignored, because a stored message may have headers that are reserved for the broker.
            let _ = options.set(name, value);
        }
        options
    }

    fn set(&mut self, name: &str, value: &'a [u8]) -> Result<(), QueueError> {
        let invalid = |rule: String| Err(QueueError(format!("the header {name} {rule}")));
        match name {
            header::DELAY => match parse_number(value).and_then(|ms| u32::try_from(ms).ok()) {
                Some(ms @ ..=DELAY_MS_MAX) => self.delay_ms = Some(ms),
                _ => {
                    return invalid(format!(
                        "must be a number of milliseconds up to {DELAY_MS_MAX}"
                    ));
                }
            },
            header::TTL => match parse_number(value) {
                Some(ms @ 1..) => self.ttl_ms = Some(ms),
                _ => return invalid("must be a number of milliseconds, at least 1".to_owned()),
            },
            header::DEDUP => match value.len() {
                1..=DEDUP_BYTES_MAX => self.dedup = Some(value),
                _ => return invalid(format!("must have 1 to {DEDUP_BYTES_MAX} bytes")),
            },
            _ if name.starts_with('$') => {
                return invalid("is reserved: senders set only $delay, $ttl and $dedup".to_owned());
            }
            _ => {}
        }
        Ok(())
    }
}

/// Returns the size of a message in bytes, as it is counted against the limits of its queue.
#[must_use]
pub fn size(record: &Record<'_>) -> u32 {
    let headers = record
        .attributes
        .headers()
        .map(|(name, value)| name.len() + value.len());
    let bytes = OVERHEAD_BYTES + record.key.len() + record.payload.len() + headers.sum::<usize>();
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

/// Returns the headers for a message that moves to another queue. Headers whose names begin with `$` are dropped, and
/// the headers in `added` are appended.
#[must_use]
pub fn moved_headers(
    record_attributes: RecordAttributes<'_>,
    added: &[(&str, String)],
) -> RecordAttributesBuf {
    let mut moved = RecordAttributesBuf::default();
    moved.set_nulls(
        record_attributes.has_null_key(),
        record_attributes.has_null_payload(),
    );
    for (name, value) in record_attributes.headers() {
        if !name.starts_with('$') {
            moved.push(name, value);
        }
    }
    for (name, value) in added {
        moved.push(name, value.as_bytes());
    }
    moved
}

fn parse_number(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Returns the 128-bit FNV-1a hash of the bytes (draft-eastlake-fnv). Checkpoints hold these hashes, so the function
/// must be the same in every release.
pub(crate) fn hash(bytes: &[u8]) -> u128 {
    const BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = (1 << 88) + 0x13b;
    bytes.iter().fold(BASIS, |hash, byte| {
        (hash ^ u128::from(*byte)).wrapping_mul(PRIME)
    })
}

/// Hashes a key to its message group id, or returns 0 for no group. A collision is harmless: the two groups are then
/// delivered in order as one group.
pub(crate) fn group_of(key: &[u8]) -> u64 {
    if key.is_empty() {
        return 0;
    }
    let hash = hash(key);
    ((hash >> 64) as u64 ^ hash as u64).max(1)
}
