//! Reads stored records of all partitions in the order in which they arrived.
//!
//! Each partition is read one page at a time. The reader compares the next record of every partition and returns the
//! record that arrived first. Each partition is read up to its end offset at the time of opening.
//!
//! The line protocol does not report when a record arrived. The reader therefore estimates the arrival time
//! as the highest measurement time (`ts`) seen in the partition so far. Using the highest time keeps a
//! source with a slow clock from disturbing the order. A `ts` in the future is ignored.

use std::collections::{BTreeMap, VecDeque};

use aklight_client::{Client, Message, PartitionInfo};
use aklight_common::clock::{Clock as _, SystemClock};
use aklight_common::limits::FETCH_RECORDS_DEFAULT;
use aklight_common::{Offset, PartitionId, PartitionOffsets, Pattern};
use anyhow::ensure;
use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

/// To find the newest matching records, this many records at the end of a partition are searched first.
/// If too few of them match, the search is repeated with eight times as many records.
const INITIAL_SEARCH_WINDOW: u64 = 1024;

/// The position at which reading begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartPosition {
    /// Reading begins at this offset in each partition.
    Offset(u64),
    /// Reading begins at this time, in Unix milliseconds.
    Time(u64),
    /// Reading begins with the newest N records, where N is the value of this variant. The records of all
    /// partitions are counted together.
    Newest(u64),
}

/// Parses an offset or a time.
pub fn parse_start(text: &str) -> Result<StartPosition, String> {
    match text.parse() {
        Ok(offset) => Ok(StartPosition::Offset(offset)),
        Err(_) => parse_time(text).map(StartPosition::Time),
    }
}

/// Parses a time and returns it in Unix milliseconds. The text is a time with a zone, a local time, or a duration
/// before now, such as `2h`.
pub fn parse_time(text: &str) -> Result<u64, String> {
    let now_ms = SystemClock::new().wall_ms();
    if let Ok(ago) = humantime::parse_duration(text) {
        let ago_ms = u64::try_from(ago.as_millis()).unwrap_or(u64::MAX);
        return Ok(now_ms.saturating_sub(ago_ms));
    }

    let time = text
        .parse::<Timestamp>()
        .ok()
        .or_else(|| parse_local(text, now_ms));
    let time = time.ok_or(
        "write a time (2026-11-26T02:00, 22:00, 2026-11-26T02:00:00Z), or how long ago (2h)",
    )?;
    u64::try_from(time.as_millisecond()).map_err(|_| "the time is before 1970".to_owned())
}

/// The end of a time range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EndTime {
    ms: u64,
    /// Whether the user gave a time of day without a date. The range may then end on the day after it begins, as in
    /// 22:00 to 06:00.
    is_time_of_day: bool,
}

/// Parses the end of a time range, in the same forms as [`parse_time`].
pub fn parse_end(text: &str) -> Result<EndTime, String> {
    Ok(EndTime {
        ms: parse_time(text)?,
        is_time_of_day: text.parse::<Time>().is_ok(),
    })
}

impl EndTime {
    /// Returns the end of the range in Unix milliseconds, given that the range begins at `from_ms`. Returns
    /// `None` if the end is before the beginning.
    pub fn after(self, from_ms: u64) -> Option<u64> {
        const DAY_MS: u64 = 24 * 3_600_000;
        let ms = if self.ms < from_ms && self.is_time_of_day {
            self.ms + DAY_MS
        } else {
            self.ms
        };
        (ms >= from_ms).then_some(ms)
    }
}

/// Parses a local time. A time without a date means today, or yesterday if the time would otherwise be in the future.
fn parse_local(text: &str, now_ms: u64) -> Option<Timestamp> {
    let now = to_local_time(now_ms)?;
    let time = match text.parse::<DateTime>() {
        Ok(time) => time,
        Err(_) => {
            let today = now.date().to_datetime(text.parse::<Time>().ok()?);
            if today > now.datetime() {
                today.yesterday().ok()?
            } else {
                today
            }
        }
    };
    Some(
        time.to_zoned_datetime(now.time_zone().clone())
            .ok()?
            .timestamp(),
    )
}

/// Returns a time in the time zone of this host.
pub(crate) fn to_local_time(unix_ms: u64) -> Option<ZonedDateTime> {
    let time = Timestamp::from_millisecond(i64::try_from(unix_ms).ok()?).ok()?;
    Some(time.to_zoned_datetime(TimeZone::system()))
}

/// The stored records that match a pattern, in the order in which they arrived.
pub struct MergeReader {
    client: Client,
    pattern: Pattern,
    /// The partitions that have a buffered record, by the arrival time of that record.
    ready: BTreeMap<(u64, PartitionId), PartitionCursor>,
    /// The partitions whose next record has yet to be determined.
    pending: Vec<PartitionCursor>,
    opened_ms: u64,
}

/// A record of a [`MergeReader`].
#[derive(Debug)]
pub struct MergedRecord {
    /// When it arrived, in Unix milliseconds.
    pub arrival_ms: u64,
    /// The record.
    pub message: Message,
}

struct PartitionCursor {
    id: PartitionId,
    next: Offset,
    end: Offset,
    buffered: VecDeque<MergedRecord>,
    max_timestamp_ms: u64,
}

impl MergeReader {
    /// Begins to read at `from`. Each partition is read up to its offset in `ends`, or else to the end of its log.
    pub async fn open(
        mut client: Client,
        pattern: &Pattern,
        from: StartPosition,
        ends: Option<&PartitionOffsets>,
    ) -> anyhow::Result<Self> {
        client.request_timestamps().await?;
        let mut pending = Vec::new();
        let mut candidates = 0;
        for mut partition in client.partitions_for(pattern).await? {
            partition.end = ends.map_or(partition.end, |ends| ends.get(partition.id));
            let next = match from {
                StartPosition::Offset(offset) => Offset(offset.max(partition.start.0)),
                StartPosition::Time(ms) => {
                    client
                        .offset_for_time(pattern, &partition, ms, timestamp_ms)
                        .await?
                }
                StartPosition::Newest(count) => {
                    let newest = newest_offsets(&mut client, pattern, &partition, count).await?;
                    candidates += newest.len() as u64;
                    newest.first().copied().unwrap_or(partition.end)
                }
            };

            pending.push(PartitionCursor {
                id: partition.id,
                next,
                end: partition.end,
                buffered: VecDeque::new(),
                max_timestamp_ms: 0,
            });
        }

        let mut reader = Self {
            client,
            pattern: pattern.clone(),
            ready: BTreeMap::new(),
            pending,
            opened_ms: SystemClock::new().wall_ms(),
        };
        if let StartPosition::Newest(count) = from {
            for _ in count..candidates {
                reader.next().await?;
            }
        }
        Ok(reader)
    }

    /// Returns the next record, or `None` at the end.
    pub async fn next(&mut self) -> anyhow::Result<Option<MergedRecord>> {
        while let Some(mut cursor) = self.pending.pop() {
            while cursor.buffered.is_empty() && cursor.next < cursor.end {
                let (messages, next) =
                    fetch_page(&mut self.client, &self.pattern, cursor.id, cursor.next).await?;
                cursor.next = next;
                let plausible_time =
                    |message: &Message| timestamp_ms(message).filter(|ms| *ms <= self.opened_ms);
                if cursor.max_timestamp_ms == 0 {
                    cursor.max_timestamp_ms =
                        messages.iter().find_map(plausible_time).unwrap_or_default();
                }

                for message in messages {
                    if message.offset < cursor.end {
                        let time_ms = plausible_time(&message).unwrap_or_default();
                        cursor.max_timestamp_ms = cursor.max_timestamp_ms.max(time_ms);
                        cursor.buffered.push_back(MergedRecord {
                            arrival_ms: cursor.max_timestamp_ms,
                            message,
                        });
                    }
                }
            }
            if let Some(&MergedRecord { arrival_ms, .. }) = cursor.buffered.front() {
                self.ready.insert((arrival_ms, cursor.id), cursor);
            }
        }

        let Some((_, mut oldest)) = self.ready.pop_first() else {
            return Ok(None);
        };
        let record = oldest.buffered.pop_front();
        self.pending.push(oldest);
        Ok(record)
    }
}

/// Reads one page of matching records from a partition, starting at the given offset. Also returns the
/// offset of the next page.
async fn fetch_page(
    client: &mut Client,
    pattern: &Pattern,
    partition: PartitionId,
    offset: Offset,
) -> anyhow::Result<(Vec<Message>, Offset)> {
    let (messages, next) = client
        .fetch_page(pattern, partition, offset, FETCH_RECORDS_DEFAULT)
        .await?;
    ensure!(
        next > offset,
        "this broker lacks the newest records of partition {partition}: try again"
    );
    Ok((messages, next))
}

/// Returns the offsets of the newest matching records of a partition, at most `count` of them.
async fn newest_offsets(
    client: &mut Client,
    pattern: &Pattern,
    partition: &PartitionInfo,
    count: u64,
) -> anyhow::Result<Vec<Offset>> {
    let count = usize::try_from(count)?;
    let mut window = INITIAL_SEARCH_WINDOW;
    loop {
        let window_start = Offset(partition.end.0.saturating_sub(window));
        let first = window_start.max(partition.start);
        let mut offsets = Vec::new();
        let mut offset = first;
        while offset < partition.end {
            let (messages, next) = fetch_page(client, pattern, partition.id, offset).await?;
            offsets.extend(messages.iter().map(|message| message.offset));
            offset = next;
        }

        offsets.retain(|offset| *offset < partition.end);
        if offsets.len() >= count || first == partition.start {
            return Ok(offsets.split_off(offsets.len().saturating_sub(count)));
        }
        window = window.saturating_mul(8);
    }
}

/// Returns the time of measurement from the field `ts` of a record's payload, or else the time of its arrival.
pub(crate) fn timestamp_ms(message: &Message) -> Option<u64> {
    let payload: serde_json::Value =
        aklight_common::json::from_slice(&message.payload).unwrap_or_default();
    payload["ts"].as_u64().or(message.time_ms)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn start_is_an_offset_a_time_or_a_duration() {
        assert_eq!(parse_start("17"), Ok(StartPosition::Offset(17)));
        assert_eq!(
            parse_start("1970-01-01T00:00:01Z"),
            Ok(StartPosition::Time(1000))
        );
        assert_matches!(parse_start("2h"), Ok(StartPosition::Time(ms)) if ms > 0);
        for invalid in ["soon", "", "-1", "1969-01-01T00:00:00Z"] {
            assert!(parse_start(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn only_a_time_of_day_rolls_over_to_the_next_day() {
        let hour_ms = 3_600_000;
        let parse = |text: &str| parse_end(text).expect(text);
        let six = parse("06:00");
        assert_eq!(six.after(six.ms - hour_ms), Some(six.ms));
        assert_eq!(
            six.after(six.ms + 16 * hour_ms),
            Some(six.ms + 24 * hour_ms)
        );
        let ago = parse("3h");
        assert_eq!(ago.after(ago.ms + hour_ms), None);
    }

    #[test]
    fn a_time_without_a_zone_is_the_most_recent_local_time() {
        let format_time = |ms| crate::output::format_local_time(ms).expect("a valid timestamp");
        let parse = |text: &str| parse_time(text).map(format_time).expect(text);
        assert_eq!(parse("2026-12-17T22:00"), "2026-12-17 22:00:00");
        assert_eq!(parse("2026-12-17"), "2026-12-17 00:00:00");

        let now_ms = SystemClock::new().wall_ms();
        for text in ["00:00", "23:59", "12:30"] {
            let ms = parse_time(text).expect(text);
            let formatted = format_time(ms);
            assert!(
                formatted.ends_with(&format!("{text}:00")),
                "{text}: {formatted}"
            );

            // The time must lie within the last day. The test allows 25 hours, the length of the day on which daylight
            // saving time ends.
            assert!(
                ms <= now_ms && now_ms - ms <= 25 * 3_600_000,
                "{text}: {ms}"
            );
        }
    }
}
