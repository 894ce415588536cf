//! Writes the records `rollup/30d/…`, so that charts can show the past even after its samples have been deleted.
//!
//! Each of these records is called a month record, and belongs to one topic below `metrics/`. It holds that topic's
//! hourly values for the last 30 days. Every few hours, a new month record is computed from the previous one and from
//! the records that came in since. So the log always holds a recent month record, although retention deletes the older
//! ones. Only the leader of the metadata's Raft group writes month records. A new leader continues from those that it
//! finds in the log.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::Pattern;
use aklight_common::metrics::charted_fields;
use aklight_common::record::Record;
use aklight_common::series;
use aklight_common::topic::check_topic;
use tokio::time::sleep;

use super::definitions;
use super::month::Month;
use super::series::{Grid, Series};
use super::{FIVES, HOUR_MS, HistoryQuestion, MINUTES, MONTHS, Reading, SAMPLES, deleted_until_ms};
use crate::error::StoreError;
use crate::read::barrier::{self, READ_WAIT};
use crate::read::newest::{newest, show};
use crate::replication::Role;
use crate::store::Store;
use crate::writer::Writer;

/// The topics for which 30-day rollups are written.
const TOPICS: &str = "metrics/#";

/// Pause between two checks for 30-day rollups that are due.
const LOOK: Duration = Duration::from_secs(60);

/// The longest time between two 30-day rollups of the same topic.
const EVERY_MS: u64 = 6 * HOUR_MS;

/// When a 30-day rollup is updated, reading starts this many milliseconds before the previous update. The overlap picks
/// up samples that arrived late. Samples are late if their producer could not reach a broker for a while.
const LATE_MS: u64 = 24 * HOUR_MS;

/// The maximum number of topics that are read at once. The new 30-day rollups of this many topics take about 3 MB of
/// memory.
const TOGETHER: usize = 128;

/// The values of `LATE_MS` and `TOGETHER` for time series (metrics with labels). Time series have no one-minute or
/// five-minute rollups, so each read goes through all their samples.
const SERIES_LATE_MS: u64 = HOUR_MS;
const SERIES_TOGETHER: usize = 1024;

/// The 30-day rollups are stored in batches of about this many bytes. This matches the size of the largest chunk of
/// records that the broker reads from a client at once.
const STORED_BYTES: usize = 256 << 10;

/// Every few hours, writes a rollup of the last 30 days for each topic below `metrics/`. Runs until the broker stops.
pub async fn keep(store: Arc<Store>) {
    let mut roles = store.sessions.group().roles();
    let rounds = async {
        let mut read = BTreeMap::new();
        while roles.wait_for(|role| matches!(role, Role::Leads(_))).await.is_ok() {
            if let Err(error) = write_due(&store, &mut read).await {
                tracing::warn!(%error, "cannot write the history of 30 days: trying again in a minute");
            }
            if let Err(error) = definitions::renew(&store).await {
                tracing::warn!(%error, "cannot renew the definitions of tables: trying again in a minute");
            }
            sleep(LOOK).await;
        }
    };
    store.stopping.run_until_cancelled(rounds).await;
}

/// Writes the 30-day rollups that are due. After an error, the unwritten rollups stay due.
///
/// `read` remembers when this function last processed each topic. Without it, a topic that yields no rollup would
/// always be due. Such a topic has no numeric values, or no samples in the last 30 days.
async fn write_due(store: &Arc<Store>, read: &mut BTreeMap<String, u64>) -> Result<(), StoreError> {
    // Wait until this broker's copy of the log has caught up. Otherwise the 30-day rollups would lack the
    // records that only other brokers have.
    let behind = barrier::catch_up(&store.partitions, READ_WAIT).await;
    behind.map_err(|error| StoreError::Unavailable(error.to_string()))?;
    let now_ms = store.stamp.now_us() / 1000;
    let of_samples = Pattern::new(TOPICS).into_iter().collect::<Vec<_>>();
    // Samples must get into a rollup before retention deletes them. So if the log holds less than a day of samples
    // (`held_ms`), rollups are written more often.
    let held_ms = now_ms.saturating_sub(deleted_until_ms(store, &of_samples));
    let every_ms = (held_ms / 4).clamp(HOUR_MS, EVERY_MS);

    let samples = newest(&store.partitions, &of_samples);
    let mut last_ms: BTreeMap<_, _> =
        samples.into_iter().map(|newest| (newest.topic, None)).collect();
    for month in newest(&store.partitions, &MONTHS.patterns(&of_samples)) {
        let topic = MONTHS.topic_of_samples(&month.topic).to_owned();
        // A time series with no samples left is skipped. Its labels are only in its samples, and a rollup is useless
        // without labels.
        if !topic.starts_with(series::PREFIX) || last_ms.contains_key(&topic) {
            last_ms.insert(topic, Some(month.time_us / 1000));
        }
    }
    read.retain(|topic, _| last_ms.contains_key(topic));
    let due = last_ms.into_iter().filter_map(|(topic, month_ms)| {
        let Some(last_ms) = month_ms.max(read.get(&topic).copied()) else {
            return Some((0, topic));
        };
        let late_ms = if topic.starts_with(series::PREFIX) { SERIES_LATE_MS } else { LATE_MS };
        let from = (last_ms - last_ms % HOUR_MS).saturating_sub(late_ms);
        (now_ms >= last_ms.saturating_add(every_ms)).then_some((from, topic))
    });
    let mut due: Vec<_> = due.collect();
    let kind = |(from, topic): &(u64, String)| (*from == 0, topic.starts_with(series::PREFIX));
    due.sort_unstable_by(|one, other| (kind(one), one).cmp(&(kind(other), other)));
    // A topic without a 30-day rollup has the start time 0, so it needs the whole log. These topics are read
    // separately, because the others need only the recent part.
    for alike in due.chunk_by(|one, next| kind(one) == kind(next)) {
        let (_, are_series) = kind(&alike[0]);
        for some in alike.chunks(if are_series { SERIES_TOGETHER } else { TOGETHER }) {
            let from = some.first().map_or(0, |(from, _)| *from);
            let topics: Vec<_> = some.iter().map(|(_, topic)| topic.clone()).collect();
            write(store, topics.clone(), from..now_ms - now_ms % HOUR_MS).await?;
            read.extend(topics.into_iter().map(|topic| (topic, now_ms)));
        }
    }
    Ok(())
}

/// Writes the 30-day rollups of `topics`. The new values come from the records within the period `span`.
async fn write(
    store: &Arc<Store>,
    topics: Vec<String>,
    span: Range<u64>,
) -> Result<(), StoreError> {
    let span = span.start.max(Month::new(span.end).begin())..span.end;
    let read = {
        let store = store.clone();
        move || read(&store, topics, &span)
    };
    let records = tokio::task::spawn_blocking(read).await;
    let records = records.map_err(|error| StoreError::Broken(error.to_string()))??;
    let mut writer = Writer::new(store.clone(), None);
    let mut bytes = 0;
    for (topic, payload) in records {
        let record = Record::new(&topic, topic.as_bytes(), &payload);
        // If the partition has reached its limit of topics, a rollup with a new topic is skipped.
        if writer.add(&record).is_ok() {
            bytes += payload.len();
        }
        if bytes >= STORED_BYTES {
            bytes = 0;
            writer.store().await?;
        }
    }
    writer.store().await
}

/// Computes the updated 30-day rollups of `topics`. Returns the topic name and the payload of each rollup.
fn read(
    store: &Store,
    topics: Vec<String>,
    span: &Range<u64>,
) -> Result<Vec<(String, Vec<u8>)>, StoreError> {
    let parts = read_hours(store, &topics, span)?;
    let renewed = |topic: &str, older: Option<Month>| {
        let name = format!("{}{topic}", MONTHS.prefix);
        // If the topic name becomes too long with the rollup prefix, the topic gets no 30-day rollup.
        check_topic(name.as_bytes()).ok()?;
        let mut month = Month::new(span.end);
        older.iter().for_each(|older| month.add_older(older));
        parts.iter().for_each(|part| month.add_read(part, topic));
        Some((name, month.into_payload()?))
    };
    let patterns: Vec<_> = topics.iter().filter_map(|topic| Pattern::new(topic).ok()).collect();
    let months = newest(&store.partitions, &MONTHS.patterns(&patterns));
    let mut left: BTreeSet<_> = topics.into_iter().collect();
    let mut records = Vec::new();
    let mut add = |_, _, record: &Record<'_>| {
        let topic = MONTHS.topic_of_samples(record.topic);
        left.remove(topic);
        records.extend(renewed(topic, Month::read(record.payload)));
    };
    show(&store.partitions, &months, &mut add)?;
    records.extend(left.iter().filter_map(|topic| renewed(topic, None)));
    Ok(records)
}

/// Reads the values of `topics` in the time span `span`, reduced to steps of one hour.
fn read_hours(
    store: &Store,
    topics: &[String],
    span: &Range<u64>,
) -> Result<Vec<Series>, StoreError> {
    let has_rollups = |topic: &&String| {
        let names = [FIVES, MINUTES].map(|kind| format!("{}{topic}", kind.prefix));
        let mut partitions = store.partitions.iter();
        partitions.any(|partition| names.iter().any(|name| partition.topics.has(name)))
    };
    let (measured, own): (Vec<_>, Vec<_>) = topics.iter().partition(has_rollups);
    let read = |topics: &[&String], span: Range<u64>, came_in_ms, kinds| {
        let patterns = topics.iter().filter_map(|topic| Pattern::new(topic).ok()).collect();
        let grid = Grid { from_ms: span.start, to_ms: span.end, step_ms: HOUR_MS };
        let fields = charted_fields().map(str::to_owned).collect();
        let question = HistoryQuestion { patterns, fields, grid, behind_ms: 0 };
        Reading { store, question: &question, came_in_ms }.lines(kinds)
    };
    let now_ms = store.stamp.now_us() / 1000;
    let mut parts = read(&measured, span.clone(), now_ms, vec![FIVES, MINUTES, SAMPLES])?;
    let samples = read(&own, span.clone(), now_ms, vec![SAMPLES])?;
    if !samples.iter().any(Series::is_sampled) {
        parts.extend(samples);
        return Ok(parts);
    }
    // The topics in `own` have no rollups, so they are read from raw samples. The read of the whole time span skipped
    // some samples, because a read is limited in bytes. So read these topics again, one hour in each read.
    let hours = (span.end - span.start) / HOUR_MS;
    for begin in (0..hours).map(|hour| span.start + hour * HOUR_MS) {
        let end = begin + HOUR_MS;
        parts.extend(read(&own, begin..end, end + super::LATE_MS, vec![SAMPLES])?);
    }
    Ok(parts)
}
