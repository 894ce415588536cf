//! The records of a queue: their topics, and the headers that the broker reads and writes.

use aklight_common::queue::{
    DEDUP_BYTES_MAX, DELAY_MS_MAX, QueueError, QueueName, TOPIC_PREFIX, header,
};
use aklight_common::record::{Extras, ExtrasBuf, Record};

/// A message's size is counted as its key, payload and headers plus this many bytes. These bytes cover the framing of
/// the record, including the two headers that a carried copy gets (see [`Topic::Carried`]).
const OVERHEAD_BYTES: usize = 64;

/// The first header of a record in [`Topic::Carried`]: the id of the message.
const ID: &str = "$id";

/// The second header of a record in [`Topic::Carried`]: when the message was sent, in Unix microseconds.
const SENT: &str = "$sent";

/// The kinds of topics that a queue has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topic {
    /// `$queue/NAME`: messages. Clients may write only to this topic.
    Messages,
    /// `$queue/NAME/state`: the changes to the queue's state (facts).
    State,
    /// `$queue/NAME/carried`: unfinished messages that were written again before retention deleted their records.
    Carried,
}

impl Topic {
    const fn ending(self) -> &'static str {
        match self {
            Self::Messages => "",
            Self::State => "/state",
            Self::Carried => "/carried",
        }
    }

    /// Returns the name of this topic for a queue.
    #[must_use]
    pub fn of(self, queue: &QueueName) -> String {
        queue.topic() + self.ending()
    }

    /// Returns the queue and the kind of a topic, or `None` if it is not the topic of a queue. The queue's name is not
    /// checked.
    #[must_use]
    pub fn read(topic: &str) -> Option<(&str, Self)> {
        let rest = topic.strip_prefix(TOPIC_PREFIX)?;
        let (queue, ending) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let mut kinds = [Self::Messages, Self::State, Self::Carried].into_iter();
        Some((queue, kinds.find(|kind| kind.ending() == ending)?))
    }
}

/// The options that the sender of a message has set in the message's headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Options<'a> {
    pub(crate) delay_ms: Option<u32>,
    pub(crate) ttl_ms: Option<u64>,
    /// The deduplication id.
    pub dedup: Option<&'a [u8]>,
}

impl<'a> Options<'a> {
    /// Checks the headers of a message that a client sends.
    ///
    /// # Errors
    /// When a value is not valid, or a header is reserved for the broker.
    pub fn check(extras: Extras<'a>) -> Result<(), QueueError> {
        let mut options = Self::default();
        extras.headers().try_for_each(|(name, value)| options.set(name, value))
    }

    /// Reads the headers of a stored message.
    #[must_use]
    pub fn of(extras: Extras<'a>) -> Self {
        let mut options = Self::default();
        for (name, value) in extras.headers() {
            // Errors are ignored, because a stored message may have headers that are reserved for the broker.
            let _ = options.set(name, value);
        }
        options
    }

    fn set(&mut self, name: &str, value: &'a [u8]) -> Result<(), QueueError> {
        let wrong = |rule: String| Err(QueueError(format!("the header {name} {rule}")));
        match name {
            header::DELAY => match number(value).and_then(|ms| u32::try_from(ms).ok()) {
                Some(ms @ ..=DELAY_MS_MAX) => self.delay_ms = Some(ms),
                _ => return wrong(format!("is a number of milliseconds up to {DELAY_MS_MAX}")),
            },
            header::TTL => match number(value) {
                Some(ms @ 1..) => self.ttl_ms = Some(ms),
                _ => return wrong("is a number of milliseconds, at least 1".to_owned()),
            },
            header::DEDUP => match value.len() {
                1..=DEDUP_BYTES_MAX => self.dedup = Some(value),
                _ => return wrong(format!("has 1 to {DEDUP_BYTES_MAX} bytes")),
            },
            _ if name.starts_with('$') => {
                return wrong("is reserved: senders set only $delay, $ttl and $dedup".to_owned());
            }
            _ => {}
        }
        Ok(())
    }
}

/// Returns the size of a message in bytes, as it is counted against the limits of its queue.
#[must_use]
pub fn size(record: &Record<'_>) -> u32 {
    let headers = record.extras.headers().map(|(name, value)| name.len() + value.len());
    let bytes = OVERHEAD_BYTES + record.key.len() + record.payload.len() + headers.sum::<usize>();
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

/// Returns the headers with which a message is written to [`Topic::Carried`].
#[must_use]
pub fn carried_headers(id: u64, message: &Record<'_>) -> ExtrasBuf {
    let (id, sent) = (id.to_string(), message.time_us.to_string());
    let own = [(ID, id.as_bytes()), (SENT, sent.as_bytes())];
    rebuild(message.extras, own.into_iter().chain(message.extras.headers()))
}

/// Returns the id of the message in a record of [`Topic::Carried`].
pub(crate) fn carried_id(record: &Record<'_>) -> Option<u64> {
    number(record.extras.headers().next().filter(|(name, _)| *name == ID)?.1)
}

/// Returns the original time and headers of a message in [`Topic::Carried`]. Returns `None` for other records.
#[must_use]
pub fn original(record: &Record<'_>) -> Option<(u64, ExtrasBuf)> {
    carried_id(record)?;
    let mut headers = record.extras.headers().skip(1);
    let sent_us = number(headers.next()?.1)?;
    Some((sent_us, rebuild(record.extras, headers)))
}

/// Returns the headers for a message that moves to another queue. Headers whose names begin with `$` are dropped, and
/// the headers in `added` are appended.
#[must_use]
pub fn moved_headers(extras: Extras<'_>, added: &[(&str, String)]) -> ExtrasBuf {
    let attributes = extras.headers().filter(|(name, _)| !name.starts_with('$'));
    let added = added.iter().map(|(name, value)| (*name, value.as_bytes()));
    rebuild(extras, attributes.chain(added))
}

fn rebuild<'a>(nulls: Extras<'_>, headers: impl Iterator<Item = (&'a str, &'a [u8])>) -> ExtrasBuf {
    let mut extras = ExtrasBuf::default();
    extras.set_nulls(nulls.has_null_key(), nulls.has_null_payload());
    headers.for_each(|(name, value)| extras.push(name, value));
    extras
}

fn number(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Returns the 128-bit FNV-1a hash of the bytes (draft-eastlake-fnv). Checkpoints hold these hashes, so the function
/// must be the same in every release.
pub(crate) fn hash(bytes: &[u8]) -> u128 {
    const BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = (1 << 88) + 0x13b;
    bytes.iter().fold(BASIS, |hash, byte| (hash ^ u128::from(*byte)).wrapping_mul(PRIME))
}

/// Returns the number of the message group with this key, or 0 for no group. The number is a hash. A collision is
/// harmless: the two groups are then delivered in order as one group.
pub(crate) fn group_of(key: &[u8]) -> u64 {
    if key.is_empty() {
        return 0;
    }
    let hash = hash(key);
    ((hash >> 64) as u64 ^ hash as u64).max(1)
}
