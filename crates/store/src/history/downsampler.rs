//! Writes the records `rollup/30d/…`, so that charts can show the past even after its samples have been deleted.
//!
//! Each of these rollups belongs to one topic below `metrics/`. It holds that topic's hourly values for the last 30
//! days. Every few hours, a new one is computed from the previous one and from the records that arrived since. So the
//! log always holds a recent one, although retention deletes the older ones. Only the leader of the metadata's Raft
//! group writes them. A new leader continues from those that it finds in the log.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::metrics::charted_fields;
use aklight_common::record::Record;
use aklight_common::topic::check_topic;
use aklight_common::{Pattern, series};
use tokio::time::sleep;

use super::monthly_rollup::MonthlyRollup;
use super::series::{SeriesSet, TimeGrid};
use super::{
    HOUR_MS, HistoryQuery, QueryExecution, ROLLUP_1M, ROLLUP_5M, ROLLUP_30D, SAMPLES,
    deleted_until_ms,
};
use crate::error::StoreError;
use crate::read::barrier::{self, READ_TIMEOUT, ReadScope};
use crate::read::latest::{find_latest, read_latest};
use crate::replication::Role;
use crate::store::Store;
use crate::writer::BatchWriter;

/// The topics for which 30-day rollups are written.
const TOPICS: &str = "metrics/#";

/// Pause between two checks for 30-day rollups that are due.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The longest time between two 30-day rollups of the same topic.
const ROLLUP_INTERVAL_MS: u64 = 6 * HOUR_MS;

/// When a 30-day rollup is updated, reading starts this many milliseconds before the previous update. The overlap picks
/// up samples that arrived late. Samples are late if their producer could not reach a broker for a while.
const LOOKBACK_MS: u64 = 24 * HOUR_MS;

/// The maximum number of topics that are read at once. The new 30-day rollups of this many topics take about 3 MB of
/// memory.
const TOPICS_PER_READ: usize = 128;

/// The values of `LOOKBACK_MS` and `TOPICS_PER_READ` for time series (metrics with labels). Time series have no
/// one-minute or five-minute rollups, so each read goes through all their samples.
const SERIES_LOOKBACK_MS: u64 = HOUR_MS;
const SERIES_PER_READ: usize = 1024;

/// The 30-day rollups are stored in batches of about this many bytes. This matches the size of the largest chunk of
/// records that the broker reads from a client at once.
const BATCH_BYTES: usize = 256 << 10;

/// Every few hours, writes a rollup of the last 30 days for each topic below `metrics/`. Runs until the broker stops.
pub async fn run_downsampler(store: Arc<Store>) {
    let mut roles = store.metadata.group().roles();
    let rounds = async {
        let mut read = BTreeMap::new();
        while roles.wait_for(|role| matches!(role, Role::Leader(_))).await.is_ok() {
            if let Err(error) = write_due(&store, &mut read).await {
                tracing::warn!(%error, "cannot write the history of 30 days: trying again in a minute");
            }

            sleep(CHECK_INTERVAL).await;
        }
    };
    store.stopping.run_until_cancelled(rounds).await;
}

/// Writes the 30-day rollups that are due. After an error, the unwritten rollups stay due.
///
/// `read` remembers when this function last processed each topic. Without it, a topic that yields no rollup would
/// always be due. Such a topic has no numeric values, or no samples in the last 30 days.
async fn write_due(store: &Arc<Store>, read: &mut BTreeMap<String, u64>) -> Result<(), StoreError> {
    // Wait until the local replica has caught up. Otherwise the 30-day rollups would lack the records that only other
    // brokers have.
    let patterns: Vec<_> = [TOPICS, "rollup/#"].into_iter().flat_map(Pattern::new).collect();
    let caught_up =
        barrier::catch_up(&store.partitions, ReadScope::Patterns(&patterns), READ_TIMEOUT).await;
    caught_up.map_err(|error| StoreError::Unavailable(error.to_string()))?;
    let now_ms = store.timestamps.now_us() / 1000;
    let of_samples = Pattern::new(TOPICS).into_iter().collect::<Vec<_>>();
    // Samples must get into a rollup before retention deletes them. So if the log holds less than a day of samples
    // (`retained_ms`), rollups are written more often.
    let retained_ms = now_ms.saturating_sub(deleted_until_ms(store, &of_samples));
    let interval_ms = (retained_ms / 4).clamp(HOUR_MS, ROLLUP_INTERVAL_MS);

    let samples = find_latest(&store.partitions, &of_samples);
    let mut last_ms: BTreeMap<_, _> =
        samples.into_iter().map(|newest| (newest.topic, None)).collect();
    for month in find_latest(&store.partitions, &ROLLUP_30D.patterns(&of_samples)) {
        let topic = ROLLUP_30D.topic_of_samples(&month.topic).to_owned();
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
        let lookback_ms =
            if topic.starts_with(series::PREFIX) { SERIES_LOOKBACK_MS } else { LOOKBACK_MS };
        let from = (last_ms - last_ms % HOUR_MS).saturating_sub(lookback_ms);
        (now_ms >= last_ms.saturating_add(interval_ms)).then_some((from, topic))
    });
    let mut due: Vec<_> = due.collect();
    let kind = |(from, topic): &(u64, String)| (*from == 0, topic.starts_with(series::PREFIX));
    due.sort_unstable_by(|one, other| (kind(one), one).cmp(&(kind(other), other)));
    // A topic without a 30-day rollup has the start time 0, so it needs the whole log. These topics are read
    // separately, because the others need only the recent part.
    for group in due.chunk_by(|one, next| kind(one) == kind(next)) {
        let (_, are_series) = kind(&group[0]);
        for chunk in group.chunks(if are_series { SERIES_PER_READ } else { TOPICS_PER_READ }) {
            let from = chunk.first().map_or(0, |(from, _)| *from);
            let topics: Vec<_> = chunk.iter().map(|(_, topic)| topic.clone()).collect();
            write(store, topics.clone(), from..now_ms - now_ms % HOUR_MS).await?;
            read.extend(topics.into_iter().map(|topic| (topic, now_ms)));
        }
    }
    Ok(())
}

/// Writes the 30-day rollups of `topics`. The new values come from the records within the period `range`.
async fn write(
    store: &Arc<Store>,
    topics: Vec<String>,
    range: Range<u64>,
) -> Result<(), StoreError> {
    let range = range.start.max(MonthlyRollup::new(range.end).begin())..range.end;
    let read = {
        let store = store.clone();
        move || read(&store, topics, &range)
    };
    let records = tokio::task::spawn_blocking(read).await;
    let records = records.map_err(|error| StoreError::Internal(error.to_string()))??;
    let mut writer = BatchWriter::new(store.clone(), None);
    let mut bytes = 0;
    for (topic, payload) in records {
        let record = Record::new(&topic, topic.as_bytes(), &payload);
        // If the partition has reached its limit of topics, a rollup with a new topic is skipped.
        if writer.add(&record).is_ok() {
            bytes += payload.len();
        }
        if bytes >= BATCH_BYTES {
            bytes = 0;
            writer.flush().await?;
        }
    }
    writer.flush().await
}

/// Computes the updated 30-day rollups of `topics`. Returns the topic name and the payload of each rollup.
fn read(
    store: &Store,
    topics: Vec<String>,
    range: &Range<u64>,
) -> Result<Vec<(String, Vec<u8>)>, StoreError> {
    let parts = read_hours(store, &topics, range)?;
    let updated = |topic: &str, older: Option<MonthlyRollup>| {
        let name = format!("{}{topic}", ROLLUP_30D.prefix);
        // If the topic name becomes too long with the rollup prefix, the topic gets no 30-day rollup.
        check_topic(name.as_bytes()).ok()?;
        let mut month = MonthlyRollup::new(range.end);
        older.iter().for_each(|older| month.merge_previous(older));
        parts.iter().for_each(|part| month.merge_series(part, topic));
        Some((name, month.into_payload()?))
    };
    let patterns: Vec<_> = topics.iter().filter_map(|topic| Pattern::new(topic).ok()).collect();
    let months = find_latest(&store.partitions, &ROLLUP_30D.patterns(&patterns));
    let mut remaining: BTreeSet<_> = topics.into_iter().collect();
    let mut records = Vec::new();
    let mut add = |_, _, record: &Record<'_>| {
        let topic = ROLLUP_30D.topic_of_samples(record.topic);
        remaining.remove(topic);
        records.extend(updated(topic, MonthlyRollup::decode(record.payload)));
    };
    read_latest(&store.partitions, &months, &mut add)?;
    records.extend(remaining.iter().filter_map(|topic| updated(topic, None)));
    Ok(records)
}

/// Reads the values of `topics` in the time span `range`, reduced to steps of one hour.
fn read_hours(
    store: &Store,
    topics: &[String],
    range: &Range<u64>,
) -> Result<Vec<SeriesSet>, StoreError> {
    let has_rollups = |topic: &&String| {
        let names = [ROLLUP_5M, ROLLUP_1M].map(|kind| format!("{}{topic}", kind.prefix));
        store
            .partitions
            .all()
            .iter()
            .any(|partition| names.iter().any(|name| partition.topics.contains(name)))
    };
    let (with_rollups, without_rollups): (Vec<_>, Vec<_>) = topics.iter().partition(has_rollups);
    let read = |topics: &[&String], range: Range<u64>, ingest_cutoff_ms, resolutions| {
        let patterns = topics.iter().filter_map(|topic| Pattern::new(topic).ok()).collect();
        let grid = TimeGrid { from_ms: range.start, to_ms: range.end, step_ms: HOUR_MS };
        let fields = charted_fields().map(str::to_owned).collect();
        let query = HistoryQuery { patterns, fields, grid, clock_offset_ms: 0 };
        QueryExecution { store, query: &query, ingest_cutoff_ms }.execute(resolutions)
    };
    let now_ms = store.timestamps.now_us() / 1000;
    let mut parts =
        read(&with_rollups, range.clone(), now_ms, vec![ROLLUP_5M, ROLLUP_1M, SAMPLES])?;
    let samples = read(&without_rollups, range.clone(), now_ms, vec![SAMPLES])?;
    if !samples.iter().any(SeriesSet::is_sampled) {
        parts.extend(samples);
        return Ok(parts);
    }
    // The topics in `without_rollups` have no rollups, so they are read from raw samples. The read of the whole time
    // span skipped some samples, because a read is limited in bytes. So read these topics again, one hour in each read.
    let hours = (range.end - range.start) / HOUR_MS;
    for begin in (0..hours).map(|hour| range.start + hour * HOUR_MS) {
        let end = begin + HOUR_MS;
        parts.extend(read(
            &without_rollups,
            begin..end,
            end + super::LATE_ARRIVAL_MS,
            vec![SAMPLES],
        )?);
    }
    Ok(parts)
}
