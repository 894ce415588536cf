//! Tracks the time range of a series' out-of-order samples.
//!
//! Readers assume that a series' records are ordered by timestamp. After an out-of-order sample, each further
//! record of the series begins with `"backfill":"MAX FROM RECEIVED"`, so that the newest record shows where to look.

use aklight_common::metrics::field;

/// The highest timestamp that is accepted in the field, in Unix milliseconds. Sums of such times do not overflow.
const MS_MAX: i64 = 1_000_000_000_000_000;

/// The out-of-order samples of a series. All times are Unix milliseconds.
#[derive(Clone, Copy)]
pub(crate) struct OutOfOrderRange {
    /// The highest timestamp in the series.
    pub(crate) max_ms: i64,
    /// The time of the oldest out-of-order sample.
    pub(crate) from_ms: i64,
    /// When the latest out-of-order sample was received.
    pub(crate) received_ms: i64,
}

impl OutOfOrderRange {
    /// Reads the field from a payload. Returns `None` if it is missing or not valid.
    pub(crate) fn from_payload(payload: &[u8]) -> Option<Self> {
        let text = payload.starts_with(b"{\"backfill\"").then(|| field(payload, "backfill"))??;
        let mut times = text.trim_matches('"').split(' ');
        let mut next = || times.next()?.parse::<i64>().ok().filter(|ms| (0..=MS_MAX).contains(ms));
        Some(Self { max_ms: next()?, from_ms: next()?, received_ms: next()? })
    }

    /// Returns the field as JSON, with a comma after it.
    pub(super) fn to_field(self) -> String {
        format!("\"backfill\":\"{} {} {}\",", self.max_ms, self.from_ms, self.received_ms)
    }
}
