//! Limits that more than one crate must agree on, each with its reason.

/// The maximum size of a record of `actions/alerts`, in bytes. A consumer repeats silences in its lease
/// record, which must stay below the limit of a record. The HTTP API accepts 4 KiB, and adds the time and the account.
pub const ACTION_BYTES_MAX: usize = 4_400;

/// The maximum length of a line of the protocol, in bytes, not counting the newline. A broker uses this
/// limit unless `--max-line` sets another one. Source: docs/reference/protocol.md.
pub const LINE_BYTES_MAX: usize = 1 << 20;

/// The maximum size of a stored record, in bytes. Protocols such as MQTT accept records that are longer than a line,
/// and every client must be able to read them.
pub const RECORD_BYTES_MAX: usize = 28 << 20;

/// The maximum length of a topic or pattern, in bytes. The limit is 255 because a stored record holds
/// the length in one byte.
pub const TOPIC_BYTES_MAX: usize = 255;

/// The maximum number of levels of a topic or pattern. It bounds the depth of every traversal of the topic tree.
pub const TOPIC_LEVELS_MAX: usize = 32;

/// The maximum length of the id of a producer or consumer, in bytes. An id is one level of a topic, and
/// `metrics/docker/{id}/{container}/{metric}` must still fit into a topic.
pub const CLIENT_ID_BYTES_MAX: usize = 128;

/// The maximum number of sequence numbers that a partition retains for each producer (the deduplication window). The
/// lowest numbers are evicted first. Records with an evicted number are rejected, because they may be duplicates. So a
/// client must not have more unacknowledged records than this, because it may have to resend all of them. Source:
/// docs/reference/protocol.md.
pub const SEQUENCE_WINDOW: u64 = 8192;

/// The maximum number of headers of a record. The limit is low because every reader has to process all
/// headers. Programs normally write only a few.
pub const HEADERS_MAX: usize = 100;

/// The maximum length of a header's name, in bytes.
pub const HEADER_NAME_BYTES_MAX: usize = 255;

/// The maximum number of records that a FETCH returns if the request does not give a maximum.
pub const FETCH_RECORDS_DEFAULT: u64 = 1000;

/// The maximum number of records that one FETCH may request. With this limit, one reply blocks its
/// connection for at most about a second, even on a slow network.
pub const FETCH_RECORDS_MAX: u64 = 100_000;

/// The maximum time that a FETCH may wait for its first record, in milliseconds. It is long enough that idle clients
/// rarely have to poll again, and short enough that a dead client is noticed within minutes.
pub const FETCH_WAIT_MS_MAX: u64 = 300_000;
