//! Reads the values of topics over a period of time for charts, reduced to steps of equal length.
//!
//! A period of up to a quarter of an hour is read from the samples. A longer period is read from rollups. A rollup
//! is a record that summarizes the samples of an interval. It has the field `value`, and for disk and network also
//! a field for each direction. The period is divided into steps. The coarsest kind of rollup whose interval is not
//! longer than a step is read first:
//!
//! | records | one record holds | read if |
//! |---|---|---|
//! | `rollup/30d/…` (`monthly_rollup`) | the hours of 30 days | a step is an hour or longer, or the samples were deleted |
//! | `rollup/5m/…` | five minutes | a step is five minutes or longer |
//! | `rollup/1m/…` | a minute | the period is longer than a quarter of an hour |
//!
//! The length of a step is a multiple of that kind's interval (an hour, five minutes or a minute), and a step
//! begins where an interval begins. Values that are missing in these rollups are read from the next finer kind, and
//! finally from the samples. A topic without rollups is read from its samples.
//!
//! All records of a kind are read if they take no more than `Resolution::read_bytes_max`. Otherwise that limit is
//! divided among the steps, and only the first records of each step are read (`"source": "sampled"`). A short event may
//! then be missing.

mod downsampler;
mod hourly_reader;
mod monthly_rollup;
mod series;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

use aklight_common::Pattern;
use aklight_common::metrics::{charted_fields, is_unix_ms};
use aklight_common::record::Record;
pub use downsampler::run_downsampler;
pub use hourly_reader::HourlyRollup;
pub(crate) use hourly_reader::hourly_rollups;
use monthly_rollup::MonthlyRollup;
use serde_json::Value;
use series::SAMPLED;
pub use series::{SeriesSet, TimeGrid};

use crate::error::StoreError;
use crate::partition::Partition;
use crate::read::latest::{find_latest, read_latest};
use crate::read::time_range::{self, TopicSet};
use crate::store::Store;

/// The resolution that values are read at: the raw samples, or one of the rollups.
#[derive(Debug, Clone, Copy)]
struct Resolution {
    /// The topic prefix, such as `rollup/30d/`. The full topic name is this prefix plus the topic name of the samples.
    prefix: &'static str,
    /// The name by which replies to clients identify this kind of record, such as `rollup/30d`.
    source: &'static str,
    /// The time that one value of a rollup covers, in milliseconds; 0 for samples.
    ms: u64,
    /// The maximum number of bytes that one request may read from each partition to find records of this kind. The
    /// limit must be high even for rollups, because they are scattered among all other records in the log. For example,
    /// reading a day of one-minute rollups for fifty containers takes 190 MB.
    read_bytes_max: usize,
}

const MINUTE_MS: u64 = 60_000;

/// An hour in milliseconds.
const HOUR_MS: u64 = 60 * MINUTE_MS;

/// The 30-day rollups. One record holds the hourly values of 30 days, so only the newest record of each topic is
/// read.
const ROLLUP_30D: Resolution = Resolution {
    prefix: "rollup/30d/",
    source: "rollup/30d",
    ms: HOUR_MS,
    read_bytes_max: usize::MAX,
};
const ROLLUP_5M: Resolution = Resolution {
    prefix: "rollup/5m/",
    source: "rollup/5m",
    ms: 5 * MINUTE_MS,
    read_bytes_max: 256 << 20,
};
const ROLLUP_1M: Resolution = Resolution {
    prefix: "rollup/1m/",
    source: "rollup/1m",
    ms: MINUTE_MS,
    read_bytes_max: 256 << 20,
};
const SAMPLES: Resolution =
    Resolution { prefix: "", source: "samples", ms: 0, read_bytes_max: 64 << 20 };

/// The longest period that is read from raw samples alone, without rollups.
const SAMPLES_MS_MAX: u64 = 15 * MINUTE_MS;

/// How long after the end of its period a rollup may arrive, in milliseconds. This limit includes a margin for
/// differences between clocks. Until a rollup has arrived, the records that it summarizes are read instead.
const ROLLUP_DELAY_MS: u64 = 3 * MINUTE_MS;

/// Queries assume that a value reaches a broker at most this many milliseconds after it was measured. A query may miss
/// values that arrive later. Values can be late because a producer buffers them while no broker responds.
const LATE_ARRIVAL_MS: u64 = 10 * MINUTE_MS;

/// Divides a period of time into at most `points` steps, and chooses the kind of rollup to read. Each step covers a
/// whole number of that rollup's intervals.
#[must_use]
pub fn grid(store: &Store, patterns: &[Pattern], range: Range<u64>, points: u64) -> TimeGrid {
    let grid = |unit_ms| TimeGrid::new(range.clone(), points, unit_ms);
    let duration_ms = range.end - range.start;
    let deleted_ms = deleted_until_ms(store, patterns).min(range.end).saturating_sub(range.start);
    // Retention may have deleted the oldest records of `span`. The 30-day rollups (`ROLLUP_30D`) still cover that time,
    // but only with hourly values. They are used despite this loss of detail in two cases: more than half of `span` is
    // deleted, or `span` is at least a day long and any part of it is deleted.
    if deleted_ms > duration_ms / 2 || (deleted_ms > 0 && duration_ms >= 24 * HOUR_MS) {
        return grid(ROLLUP_30D.ms);
    }
    if duration_ms <= SAMPLES_MS_MAX {
        return grid(1);
    }
    let units = [ROLLUP_1M.ms, ROLLUP_5M.ms, ROLLUP_30D.ms];
    let is_longest = |[unit, longer]: &[u64; 2]| grid(*unit).step_ms < *longer;
    grid(
        units
            .array_windows()
            .find(|pair| is_longest(pair))
            .map_or(ROLLUP_30D.ms, |[unit, _]| *unit),
    )
}

/// Returns the time up to which retention has deleted records, in Unix milliseconds. Only partitions that
/// contain a matching topic are considered. Returns 0 if no records were deleted.
fn deleted_until_ms(store: &Store, patterns: &[Pattern]) -> u64 {
    let patterns = [patterns.to_vec(), ROLLUP_30D.patterns(patterns)].concat();
    let has_topics = |partition: &&Arc<Partition>| {
        patterns.iter().any(|pattern| !partition.topics.matching(pattern).is_empty())
    };
    let partitions = store.partitions.covering(&patterns);
    let truncated = partitions.iter().filter(|partition| partition.start().0 > 0);
    let first_us = truncated.filter(has_topics).filter_map(|it| time_range::first_us(it)).max();
    first_us.unwrap_or_default() / 1000
}

/// Returns how many lines a chart that begins at `from_ms` will have: one for each matching topic that has had a record
/// since then.
#[must_use]
pub fn series_count(store: &Store, patterns: &[Pattern], from_ms: u64) -> usize {
    let of_samples = find_latest(&store.partitions, patterns);
    // If retention has deleted samples newer than `from_ms`, topics are also found through their 30-day rollups
    // (`ROLLUP_30D`). Otherwise the rollups are not used. They are still written after a topic's samples have stopped,
    // so they can make such a topic look active.
    let is_past = from_ms < deleted_until_ms(store, patterns);
    let months = if is_past { ROLLUP_30D.patterns(patterns) } else { Vec::new() };
    let of_months = find_latest(&store.partitions, &months);
    let all = of_samples.into_iter().chain(of_months);
    let recent = all.filter(|newest| newest.time_us / 1000 >= from_ms);
    let names = recent.map(|newest| ROLLUP_30D.topic_of_samples(&newest.topic).to_owned());
    names.collect::<HashSet<_>>().len()
}

/// A request for the values of some topics over a period of time.
#[derive(Debug, Clone)]
pub struct HistoryQuery {
    /// The topics whose values are requested.
    pub patterns: Vec<Pattern>,
    /// The JSON fields to read from each sample. Each field is returned as one line of a chart.
    pub fields: Vec<String>,
    /// The time steps to which the values are reduced.
    pub grid: TimeGrid,
    /// How far the clock of the measuring host is behind the broker's clock, in milliseconds. This value is added to
    /// the timestamps of the samples.
    pub clock_offset_ms: i64,
}

/// Reads the requested values.
///
/// # Errors
/// When the disk cannot be read.
pub fn read(store: &Store, query: &HistoryQuery) -> Result<Vec<SeriesSet>, StoreError> {
    let ingest_cutoff_ms = query.grid.to_ms.saturating_add(LATE_ARRIVAL_MS);
    let execution = QueryExecution { store, query, ingest_cutoff_ms };
    execution.execute(execution.resolutions())
}

/// A [`HistoryQuery`] that is being executed.
struct QueryExecution<'a> {
    store: &'a Store,
    query: &'a HistoryQuery,
    /// Records that the broker received after this time are not read.
    ingest_cutoff_ms: u64,
}

/// The topics to read. A topic is read if it matches one of `patterns` and `predicate` returns true for it.
struct TopicSelector<'a> {
    patterns: &'a [Pattern],
    predicate: &'a dyn Fn(&str) -> bool,
}

/// A group of chart lines that have the same main source of data (`resolution`): the raw samples, or one type of
/// rollup. Gaps are filled from the other sources.
struct ResolutionSeries {
    resolution: Resolution,
    lines: SeriesSet,
    /// For each topic, the periods that are already covered by five-minute or 30-day rollups. The inner map goes
    /// from the start of a period to its end.
    covered: HashMap<String, BTreeMap<u64, u64>>,
    /// For each topic, the end of the period that the values read so far cover, in Unix milliseconds.
    ends: HashMap<String, u64>,
}

impl QueryExecution<'_> {
    /// Returns the kinds of records to read for this query: the coarsest rollups first, and the samples last.
    fn resolutions(&self) -> Vec<Resolution> {
        let TimeGrid { from_ms, to_ms, step_ms } = self.query.grid;
        let is_long = to_ms - from_ms > SAMPLES_MS_MAX;
        let is_charted = |field: &String| charted_fields().any(|charted| charted == field);
        let has_charted = self.query.fields.iter().any(is_charted);
        let months = (step_ms >= ROLLUP_30D.ms && has_charted).then_some(ROLLUP_30D);
        let fives = (is_long && step_ms >= ROLLUP_5M.ms).then_some(ROLLUP_5M);
        let minutes = is_long.then_some(ROLLUP_1M);
        months.into_iter().chain(fives).chain(minutes).chain([SAMPLES]).collect()
    }

    /// Reads the chart's lines. `resolutions` lists the sources (samples or rollups). Each topic is read from the first
    /// source that has values for it. Gaps in these values are filled from the sources that follow in the list.
    fn execute(&self, resolutions: Vec<Resolution>) -> Result<Vec<SeriesSet>, StoreError> {
        let mut parts: Vec<ResolutionSeries> = Vec::new();
        for resolution in resolutions {
            for part in &mut parts {
                match resolution.ms {
                    0 => self.read_recent_samples(part)?,
                    _ => self.read_gaps(resolution, part)?,
                }
            }
            let is_new = |topic: &str| parts.iter().all(|part| !part.ends.contains_key(topic));
            let mut part = ResolutionSeries::new(resolution, self.series(resolution.source));
            if resolution.ms == ROLLUP_30D.ms {
                self.read_30d_rollups(&mut part)?;
            } else {
                let range = self.query.grid.from_ms..self.ingest_cutoff_ms;
                self.read(resolution, &mut part, &is_new, &|_, _| true, range)?;
            }
            parts.push(part);
        }
        Ok(parts.into_iter().map(|part| part.lines).collect())
    }

    fn series(&self, source: &'static str) -> SeriesSet {
        SeriesSet::new(self.query.grid, self.query.fields.clone(), source)
    }

    /// Reads the hourly values from each topic's newest 30-day rollup.
    fn read_30d_rollups(&self, part: &mut ResolutionSeries) -> Result<(), StoreError> {
        let patterns = ROLLUP_30D.patterns(&self.query.patterns);
        let to_broker_time = |ts: u64| ts.saturating_add_signed(self.query.clock_offset_ms);
        let mut add = |_, _, record: &Record<'_>| {
            let topic = ROLLUP_30D.topic_of_samples(record.topic);
            let Some(month) = MonthlyRollup::decode(record.payload) else { return };
            let mut covered: BTreeMap<u64, u64> = BTreeMap::new();
            for (index, ts) in month.hours() {
                let ts = to_broker_time(ts);
                let field = |name: &str| month.value(name, index);
                let has_value = self.query.grid.contains(ts)
                    && part.lines.add_rollup(topic, ts, month.unit.as_deref(), &field);
                let end = ts.saturating_add(ROLLUP_30D.ms);
                match covered.last_entry() {
                    _ if !has_value => {}
                    // This is the first hour with a value, so the earlier hours of the 30-day rollup are empty.
                    // `covered` holds the time ranges that need no further reads. The empty hours are added to it too,
                    // so that no other rollups or samples are read for them.
                    None => drop(covered.insert(to_broker_time(month.begin()).min(ts), end)),
                    Some(mut last) if *last.get() == ts => *last.get_mut() = end,
                    Some(_) => drop(covered.insert(ts, end)),
                }
            }
            if !covered.is_empty() {
                part.covered.insert(topic.to_owned(), covered);
                part.ends.insert(topic.to_owned(), to_broker_time(month.until));
            }
        };
        let partitions = &self.store.partitions;
        read_latest(partitions, &find_latest(partitions, &patterns), &mut add).map(drop)
    }

    /// Calls `add` for each selected record that the broker received within `span` (in Unix milliseconds). Returns
    /// whether all of them were read.
    fn scan(
        &self,
        selector: &TopicSelector<'_>,
        range: Range<u64>,
        budget: usize,
        add: &mut dyn FnMut(&str, u64, &Value),
    ) -> Result<bool, StoreError> {
        let range = range.start.saturating_mul(1000)..range.end.saturating_mul(1000);
        let mut complete = true;
        for partition in &self.store.partitions.covering(selector.patterns) {
            let TopicSelector { patterns, predicate } = selector;
            let names = TopicSet::from_patterns(partition, patterns, range.start, predicate);
            let mut visit = |_, _, record: &Record<'_>| {
                if let Ok(payload) = serde_json::from_slice::<Value>(record.payload) {
                    let ts = payload.get("ts").and_then(Value::as_u64);
                    let ts = ts.filter(|ts| is_unix_ms(record.topic, *ts));
                    let ts = ts.map(|ts| ts.saturating_add_signed(self.query.clock_offset_ms));
                    add(record.topic, ts.unwrap_or(record.time_us / 1000), &payload);
                }
            };
            let mut budget = budget;
            complete &=
                time_range::read_range(partition, &names, range.clone(), &mut budget, &mut visit)?;
        }
        Ok(complete)
    }

    /// Reads the records in `span` and adds their values to `into`. A value is added only if `predicate` accepts its
    /// topic and `is_new` accepts its topic and time. For a rollup, the topic checked is that of the samples it
    /// summarizes. If there is too much to read, only the first records of each time step are read.
    fn read(
        &self,
        resolution: Resolution,
        into: &mut ResolutionSeries,
        predicate: &dyn Fn(&str) -> bool,
        is_new: &dyn Fn(&str, u64) -> bool,
        range: Range<u64>,
    ) -> Result<(), StoreError> {
        let grid = self.query.grid;
        let patterns = resolution.patterns(&self.query.patterns);
        let predicate = |topic: &str| predicate(resolution.topic_of_samples(topic));
        let selector = TopicSelector { patterns: &patterns, predicate: &predicate };
        let add = |part: &mut ResolutionSeries, topic: &str, ts: u64, payload: &Value| {
            let topic = resolution.topic_of_samples(topic);
            if is_new(topic, ts) && grid.contains(ts) {
                part.add(resolution, topic, ts, payload);
            }
        };
        let budget = resolution.read_bytes_max;
        let mut part = ResolutionSeries::new(resolution, self.series(resolution.source));
        let mut put = |topic: &str, ts: u64, payload: &Value| add(&mut part, topic, ts, payload);
        if self.scan(&selector, range.clone(), budget, &mut put)? {
            into.merge(part);
            return Ok(());
        }
        let mut part = ResolutionSeries::new(resolution, self.series(SAMPLED));
        let steps = grid.starts().map(|start| start..start + grid.step_ms);
        let pieces = steps.chain(std::iter::once(grid.to_ms..range.end));
        let pieces = pieces.map(|piece| piece.start.max(range.start)..piece.end.min(range.end));
        let pieces: Vec<_> = pieces.filter(|piece| !piece.is_empty()).collect();
        for piece in &pieces {
            let mut put =
                |topic: &str, ts: u64, payload: &Value| add(&mut part, topic, ts, payload);
            self.scan(&selector, piece.clone(), budget / pieces.len(), &mut put)?;
        }
        into.merge(part);
        Ok(())
    }

    /// Fills the gaps in `part`, a partial query result that was read from coarse rollups. The missing values come from
    /// the finer rollups of `resolution`. Gaps occur before the first coarse rollup, after the last one, and where the
    /// producer started or stopped.
    fn read_gaps(
        &self,
        resolution: Resolution,
        part: &mut ResolutionSeries,
    ) -> Result<(), StoreError> {
        let TimeGrid { from_ms, to_ms, .. } = self.query.grid;
        let latest = self.latest(resolution);
        let mut gaps: Vec<(Range<u64>, String)> = Vec::new();
        for (topic, covered) in &part.covered {
            // The search for gaps ends `ROLLUP_DELAY_MS` after the topic's latest record, because there are no values
            // to fill a later gap with.
            let latest = latest.get(topic).map_or(0, |ms| ms + ROLLUP_DELAY_MS);
            let end = to_ms.min(latest);
            let mut from = from_ms;
            for (begin, until) in
                covered.iter().map(|(begin, end)| (*begin, *end)).chain([(end, end)])
            {
                if from < begin {
                    gaps.push((from..begin, topic.clone()));
                }
                from = from.max(until);
            }
        }
        gaps.sort_unstable_by_key(|(gap, _)| gap.start);
        let covered = part.covered.clone();
        let is_new = |topic: &str, ts: u64| {
            let before = covered.get(topic).and_then(|covered| covered.range(..=ts).next_back());
            before.is_none_or(|(_, end)| ts >= *end)
        };
        // Gaps (times without values) that overlap or are at most `LATE_ARRIVAL_MS` apart are merged into one `span`,
        // and filled with a single read of the log.
        let mut gaps = gaps.into_iter().peekable();
        while let Some((mut range, topic)) = gaps.next() {
            let mut topics = HashSet::from([topic]);
            range.end += LATE_ARRIVAL_MS;
            while let Some((gap, topic)) = gaps.next_if(|(gap, _)| gap.start <= range.end) {
                range.end = range.end.max(gap.end + LATE_ARRIVAL_MS);
                topics.insert(topic);
            }
            self.read(resolution, part, &|topic| topics.contains(topic), &is_new, range)?;
        }
        Ok(())
    }

    /// Adds the samples that are too new to be in a rollup. For a topic with one-minute rollups, only the last few
    /// minutes are read. For a topic with only 30-day rollups, all samples since its newest rollup are read. The second
    /// case applies to topics that users publish themselves.
    fn read_recent_samples(&self, part: &mut ResolutionSeries) -> Result<(), StoreError> {
        let TimeGrid { from_ms, to_ms, .. } = self.query.grid;
        let recent_ms = to_ms.saturating_sub(SAMPLES_MS_MAX).max(from_ms);
        if part.resolution.ms != ROLLUP_30D.ms {
            return self.read_tail(part, recent_ms, &|_| true);
        }
        let rollups = self.latest(ROLLUP_1M);
        self.read_tail(part, recent_ms, &|topic| rollups.contains_key(topic))?;
        self.read_tail(part, from_ms, &|topic| !rollups.contains_key(topic))
    }

    /// For each selected topic, adds the samples that are newer than the topic's last rollup. Samples that arrived
    /// before `since_ms` are left out.
    fn read_tail(
        &self,
        part: &mut ResolutionSeries,
        since_ms: u64,
        selector: &dyn Fn(&str) -> bool,
    ) -> Result<(), StoreError> {
        let to_ms = self.query.grid.to_ms;
        let latest = self.latest(SAMPLES);
        // `has_newer` returns whether a topic may have samples that are newer than its last rollup, which ends at
        // `end`. `ROLLUP_DELAY_MS` is a margin for differences between clocks.
        let has_newer =
            |topic: &str, end: u64| latest.get(topic).is_some_and(|ms| ms + ROLLUP_DELAY_MS >= end);
        let mut pending = part.ends.clone();
        pending.retain(|topic, end| selector(topic) && has_newer(topic, *end));
        let Some(oldest) = pending.values().min().copied() else { return Ok(()) };
        let start = oldest.min(to_ms.saturating_sub(ROLLUP_DELAY_MS));
        let start = start.max(since_ms);
        let is_new = |topic: &str, ts: u64| pending.get(topic).is_some_and(|end| ts >= *end);
        let range = start..self.ingest_cutoff_ms;
        self.read(SAMPLES, part, &|topic| pending.contains_key(topic), &is_new, range)
    }

    /// Returns, for each topic, when its newest record of this kind was stored, in Unix milliseconds.
    fn latest(&self, resolution: Resolution) -> HashMap<String, u64> {
        let patterns = resolution.patterns(&self.query.patterns);
        let partitions = self.store.partitions.covering(&patterns);
        let topics = partitions
            .iter()
            .flat_map(|partition| patterns.iter().flat_map(|p| partition.topics.matching(p)));
        let mut latest: HashMap<String, u64> = HashMap::new();
        for (topic, stats) in topics {
            let ms = latest.entry(resolution.topic_of_samples(&topic).to_owned()).or_default();
            *ms = (*ms).max(stats.last_time_us / 1000);
        }
        latest
    }
}

impl ResolutionSeries {
    fn new(resolution: Resolution, lines: SeriesSet) -> Self {
        Self { resolution, lines, covered: HashMap::new(), ends: HashMap::new() }
    }

    fn add(&mut self, resolution: Resolution, topic: &str, ts: u64, payload: &Value) {
        let unit = payload.get("unit").and_then(Value::as_str);
        let field = |name: &str| payload.get(name).and_then(Value::as_f64);
        let has_value = match resolution.ms {
            0 => self.lines.add(topic, ts, payload),
            _ => self.lines.add_rollup(topic, ts, unit, &field),
        };
        // `covered` and `ends` track the periods for which values were found. If a record lacks the requested fields,
        // its period is not added, because finer rollups of that period may still have these fields.
        if !has_value {
            return;
        }
        if resolution.ms == ROLLUP_5M.ms {
            self.covered.entry(topic.to_owned()).or_default().insert(ts, ts + resolution.ms);
        }
        let end = self.ends.entry(topic.to_owned()).or_default();
        *end = (*end).max(ts + resolution.ms);
    }

    fn merge(&mut self, other: Self) {
        self.lines.merge(other.lines);
        for (topic, covered) in other.covered {
            self.covered.entry(topic).or_default().extend(covered);
        }
        for (topic, other) in other.ends {
            let end = self.ends.entry(topic).or_default();
            *end = (*end).max(other);
        }
    }
}

impl Resolution {
    /// Adds the topic prefix of this kind of rollup (such as `rollup/1m/`) to each pattern. A pattern that becomes too
    /// long is left out, because no topic can match it.
    fn patterns(self, of_samples: &[Pattern]) -> Vec<Pattern> {
        let complete = |pattern| Pattern::new(&format!("{}{pattern}", self.prefix)).ok();
        of_samples.iter().filter_map(complete).collect()
    }

    /// Converts the topic of a rollup to the topic of the samples that the rollup summarizes.
    fn topic_of_samples(self, topic: &str) -> &str {
        topic.strip_prefix(self.prefix).unwrap_or(topic)
    }
}
