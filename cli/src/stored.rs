//! Reads stored records of all partitions in the order in which they arrived.
//!
//! Each partition is read one page at a time. The reader compares the next record of every partition and returns the
//! record that arrived first. Each partition is read up to the end that it had when reading began.
//!
//! The line protocol does not say when a record arrived. The reader therefore estimates the arrival time
//! as the highest measurement time (`ts`) seen in the partition so far. Using the highest time keeps a
//! source with a slow clock from disturbing the order. A `ts` in the future is ignored.

use std::collections::VecDeque;

use aklight_common::client::{Client, FetchRequest, Message, PartitionInfo};
use aklight_common::clock::{Clock as _, SystemClock};
use aklight_common::limits::FETCH_RECORDS_DEFAULT;
use aklight_common::{Offset, PartitionId, Pattern};
use anyhow::Context;
use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{Timestamp, Zoned};

/// When the user asks for the newest matching records, this many records at the end of a partition are searched first.
/// If too few of them match, the search is repeated with eight times as many records.
const NEWEST_WINDOW: u64 = 1024;

/// The position at which reading begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum From {
    /// Reading begins at this offset in each partition.
    Offset(u64),
    /// Reading begins at this time, in Unix milliseconds.
    Time(u64),
    /// Reading begins with the newest N records, where N is the value of this variant. The records of all
    /// partitions are counted together.
    Newest(u64),
}

/// Parses an offset or a time.
pub fn from(text: &str) -> Result<From, String> {
    text.parse().map_or_else(|_| moment(text).map(From::Time), |offset| Ok(From::Offset(offset)))
}

/// Parses a time and returns it in Unix milliseconds. The text is a time with a zone, a local time, or a duration
/// before now, such as `2h`.
pub fn moment(text: &str) -> Result<u64, String> {
    let now_ms = SystemClock::new().wall_ms();
    if let Ok(ago) = humantime::parse_duration(text) {
        let ago_ms = u64::try_from(ago.as_millis()).unwrap_or(u64::MAX);
        return Ok(now_ms.saturating_sub(ago_ms));
    }
    let time = match text.parse::<Timestamp>() {
        Ok(time) => Some(time),
        Err(_) => local(text, now_ms),
    };
    let time = time.ok_or(
        "write a time (2026-11-26T02:00, 22:00, 2026-11-26T02:00:00Z), or how long ago (2h)",
    )?;
    u64::try_from(time.as_millisecond()).map_err(|_| "the time is before 1970".to_owned())
}

/// The end of a span of time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct End {
    ms: u64,
    /// Whether the user gave a time of day without a date. The time span may then end on the day after it begins, as in
    /// 22:00 to 06:00.
    is_time: bool,
}

/// Parses the end of a span of time, in the same forms as [`moment`].
pub fn end(text: &str) -> Result<End, String> {
    Ok(End { ms: moment(text)?, is_time: text.parse::<Time>().is_ok() })
}

impl End {
    /// Returns the end of the span in Unix milliseconds, given that the span begins at `from_ms`. Returns
    /// `None` if the end is before the beginning.
    pub fn after(self, from_ms: u64) -> Option<u64> {
        const DAY_MS: u64 = 24 * 3_600_000;
        let ms = if self.ms < from_ms && self.is_time { self.ms + DAY_MS } else { self.ms };
        (ms >= from_ms).then_some(ms)
    }
}

/// Parses a local time. A time without a date means today, or yesterday if the time would otherwise be in the future.
fn local(text: &str, now_ms: u64) -> Option<Timestamp> {
    let now = zoned(now_ms)?;
    let time = match text.parse::<DateTime>() {
        Ok(time) => time,
        Err(_) => {
            let today = now.date().to_datetime(text.parse::<Time>().ok()?);
            if today > now.datetime() { today.yesterday().ok()? } else { today }
        }
    };
    Some(time.to_zoned(now.time_zone().clone()).ok()?.timestamp())
}

/// Returns a time in the time zone of this machine.
pub fn zoned(unix_ms: u64) -> Option<Zoned> {
    let time = Timestamp::from_millisecond(i64::try_from(unix_ms).ok()?).ok()?;
    Some(time.to_zoned(TimeZone::system()))
}

/// The stored records that match a pattern, in the order in which they arrived.
pub struct Stored {
    client: Client,
    pattern: Pattern,
    partitions: Vec<Part>,
    opened_ms: u64,
}

struct Part {
    id: PartitionId,
    next: Offset,
    end: Offset,
    waiting: VecDeque<(u64, Message)>,
    newest_ms: u64,
}

impl Stored {
    /// Begins to read at `from`. Each partition is read up to its offset in `ends`. A partition that is not
    /// listed in `ends` is read to the end of its log.
    pub async fn open(
        mut client: Client,
        pattern: &Pattern,
        from: From,
        ends: &[(PartitionId, Offset)],
    ) -> anyhow::Result<Self> {
        let cluster = client.cluster().await?;
        let mut partitions = Vec::new();
        let mut too_many = 0;
        for mut partition in cluster.partitions {
            if let Some((_, end)) = ends.iter().find(|(id, _)| *id == partition.id) {
                partition.end = *end;
            }
            let next = match from {
                From::Offset(offset) => Offset(offset.max(partition.start.0)),
                From::Time(ms) => client.first_since(pattern, &partition, ms, time_of).await?,
                From::Newest(wanted) => {
                    let newest = newest(&mut client, pattern, &partition, wanted).await?;
                    too_many += newest.len() as u64;
                    newest.first().copied().unwrap_or(partition.end)
                }
            };
            let (id, end) = (partition.id, partition.end);
            partitions.push(Part { id, next, end, waiting: VecDeque::new(), newest_ms: 0 });
        }
        let opened_ms = SystemClock::new().wall_ms();
        let mut stored = Self { client, pattern: pattern.clone(), partitions, opened_ms };
        if let From::Newest(wanted) = from {
            for _ in wanted..too_many {
                stored.next().await?;
            }
        }
        Ok(stored)
    }

    /// Returns the next record and the time at which it arrived, in Unix milliseconds. Returns `None` at the end.
    pub async fn next(&mut self) -> anyhow::Result<Option<(u64, Message)>> {
        for part in &mut self.partitions {
            while part.waiting.is_empty() && part.next < part.end {
                let found = page(&mut self.client, &self.pattern, part.id, part.next).await?;
                let (messages, next) = found;
                part.next = next;
                let believed =
                    |message: &Message| time_of(message).filter(|ms| *ms <= self.opened_ms);
                if part.newest_ms == 0 {
                    part.newest_ms = messages.iter().find_map(believed).unwrap_or_default();
                }
                for message in messages {
                    if message.offset < part.end {
                        part.newest_ms = part.newest_ms.max(believed(&message).unwrap_or_default());
                        part.waiting.push_back((part.newest_ms, message));
                    }
                }
            }
        }
        let waiting = self.partitions.iter_mut().filter(|part| !part.waiting.is_empty());
        let oldest = waiting.min_by_key(|part| part.waiting.front().map(|(ms, _)| *ms));
        Ok(oldest.and_then(|part| part.waiting.pop_front()))
    }
}

/// Reads one page of matching records from a partition, starting at the given offset. Also returns the
/// offset of the next page.
async fn page(
    client: &mut Client,
    pattern: &Pattern,
    partition: PartitionId,
    offset: Offset,
) -> anyhow::Result<(Vec<Message>, Offset)> {
    let (pattern, max) = (pattern.clone(), FETCH_RECORDS_DEFAULT);
    let request = FetchRequest { pattern, offset, partition: Some(partition), max, wait_ms: 0 };
    let fetched = client.fetch(&request).await?;
    let next = fetched.next.iter().find(|(id, _)| *id == partition).map(|(_, next)| *next);
    let next =
        next.filter(|next| *next > offset).context("the broker does not report the next offset")?;
    Ok((fetched.messages, next))
}

/// Returns the offsets of the newest matching records of a partition, at most `wanted` of them.
async fn newest(
    client: &mut Client,
    pattern: &Pattern,
    partition: &PartitionInfo,
    wanted: u64,
) -> anyhow::Result<Vec<Offset>> {
    let wanted = usize::try_from(wanted)?;
    let mut window = NEWEST_WINDOW;
    loop {
        let first = Offset(partition.end.0.saturating_sub(window).max(partition.start.0));
        let mut found = Vec::new();
        let mut at = first;
        while at < partition.end {
            let (messages, next) = page(client, pattern, partition.id, at).await?;
            found.extend(messages.iter().map(|message| message.offset));
            at = next;
        }
        found.retain(|offset| *offset < partition.end);
        if found.len() >= wanted || first == partition.start {
            return Ok(found.split_off(found.len().saturating_sub(wanted)));
        }
        window = window.saturating_mul(8);
    }
}

/// Returns the time of measurement from the field `ts` of a record's payload.
pub fn time_of(message: &Message) -> Option<u64> {
    let payload: serde_json::Value = serde_json::from_slice(&message.payload).ok()?;
    payload["ts"].as_u64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_may_begin_at_an_offset_at_a_time_or_some_time_ago() {
        assert_eq!(from("17"), Ok(From::Offset(17)));
        assert_eq!(from("1970-01-01T00:00:01Z"), Ok(From::Time(1000)));
        assert!(matches!(from("2h"), Ok(From::Time(ms)) if ms > 0));
        for bad in ["soon", "", "-1", "1969-01-01T00:00:00Z"] {
            assert!(from(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_night_may_end_tomorrow_and_nothing_else() {
        let hour_ms = 3_600_000;
        let at = |text: &str| end(text).expect(text);
        let six = at("06:00");
        assert_eq!(six.after(six.ms - hour_ms), Some(six.ms));
        assert_eq!(six.after(six.ms + 16 * hour_ms), Some(six.ms + 24 * hour_ms));
        let ago = at("3h");
        assert_eq!(ago.after(ago.ms + hour_ms), None);
    }

    #[test]
    fn a_time_without_a_zone_is_the_last_one_that_clocks_here_showed() {
        let shown = |ms| zoned(ms).expect("a moment").strftime("%F %T").to_string();
        let at = |text: &str| moment(text).map(shown).expect(text);
        assert_eq!(at("2026-12-17T22:00"), "2026-12-17 22:00:00");
        assert_eq!(at("2026-12-17"), "2026-12-17 00:00:00");
        let now_ms = SystemClock::new().wall_ms();
        for text in ["00:00", "23:59", "12:30"] {
            let ms = moment(text).expect(text);
            assert!(shown(ms).ends_with(&format!("{text}:00")), "{text}: {}", shown(ms));
            // The time must lie within the last day. The test allows 25 hours, the length of the day on which daylight
            // saving time ends.
            assert!(ms <= now_ms && now_ms - ms <= 25 * 3_600_000, "{text}: {ms}");
        }
    }
}
