//! Groups the samples of one request by series, and records which samples were rejected.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::Range;
use std::{fmt, mem};

use aklight_common::metrics::{field, number};
use aklight_common::record::Record;
use aklight_common::series::{self, MetricFamily, MetricType, Series};
use aklight_store::StoreHandle;
use foldhash::fast::RandomState;

use super::{OutOfOrderRange, too_large};
use crate::problem::Problem;

/// The maximum size of all records of a request. A batch of 8,192 histograms, which is the default of OpenTelemetry's
/// collector, takes about 90 MB.
const RECORDS_BYTES_MAX: usize = 128 << 20;

/// The maximum size of the records of one series in a request. They must fit into one batch of the log.
const SERIES_BYTES_MAX: usize = 16 << 20;

/// How far a sample's time may be ahead of the broker's clock. A later time is usually in the wrong unit.
const CLOCK_SKEW_MS_MAX: u64 = 86_400_000;

/// How far the timestamp of a running total of deltas may be ahead of the broker's clock. Each total gets a later
/// timestamp than the previous one, so one timestamp far in the future would hide all following totals from queries.
const DELTA_CLOCK_SKEW_MS_MAX: u64 = 10_000;

/// How far a counter's initial 0 precedes its first delta. A window of one minute then contains both
/// samples, and `irate` shows no spike.
const INITIAL_ZERO_MS: u64 = 15_000;

/// The sampling interval that is assumed for a new series. It is the default of OpenTelemetry and of Prometheus.
const INITIAL_INTERVAL_MS: u64 = 60_000;

/// The longest sampling interval. A longer gap between two samples counts as a pause of the sender.
const INTERVAL_MS_MAX: u64 = 300_000;

/// The shortest sampling interval of a running total. Late deltas get timestamps a millisecond apart, and with such an
/// interval a query would expect so many samples that it reads only some of them.
const DELTA_INTERVAL_MS_MIN: u64 = 1_000;

/// The number of recent delta ids that are stored with a total, to detect duplicates. The OpenTelemetry collector
/// has up to ten requests in flight.
const DELTA_IDS_MAX: usize = 12;

/// How many bytes of each partition one request may search for its older samples, besides twice its own size. A sample
/// that is not found within this limit is stored again. PromQL counts it once.
const SEARCH_BYTES: usize = 32 << 20;

/// The length of the first search window. Each further window is four times as long.
const INITIAL_SEARCH_MS: u64 = 1_000;

/// The search goes back this much further than the time of the oldest sample, because a sender's clock may be ahead.
const SEARCH_MARGIN_MS: u64 = 10_000;

/// A response lists at most `LISTED_NAMES_MAX` rejected metrics per reason. Each name is truncated to `NAME_CHARS_MAX`
/// characters.
const LISTED_NAMES_MAX: usize = 10;
const NAME_CHARS_MAX: usize = 200;

/// The samples of one request.
pub(super) struct SampleBatch {
    pub(super) series: Vec<SeriesSamples>,
    pub(super) rejections: Rejections,
    now_ms: u64,
    bytes: usize,
}

/// The samples of one series.
pub(super) struct SeriesSamples {
    pub(super) series: Series,
    samples: Vec<Point>,
    /// Whether the log has no sample of the series.
    pub(super) is_new: bool,
    is_counter: bool,
    /// The newest record of the series.
    last: Option<StoredRecord>,
}

/// The stored samples of a series that a search of the log has found.
#[derive(Default)]
struct StoredSamples {
    /// The value at each time, in Unix milliseconds.
    values: BTreeMap<u64, Option<f64>>,
    deltas: BTreeSet<u32>,
}

/// A record of a series.
#[derive(Clone, Default)]
struct StoredRecord {
    ts_ms: u64,
    received_ms: u64,
    out_of_order: Option<OutOfOrderRange>,
    interval_ms: u64,
    value: Option<f64>,
    /// The ids of the last deltas that were added to the value, the newest last.
    deltas: Vec<u32>,
}

#[derive(Clone, Copy)]
pub(super) struct Point {
    pub(super) ts_ms: u64,
    /// The sample's value, or `None` for a staleness marker.
    pub(super) value: Option<f64>,
    /// The index of the data point in the request. The samples of one histogram share it.
    pub(super) ordinal: usize,
    /// Set if the value is a delta (a change since the previous point). This id detects a delta that is sent twice.
    pub(super) delta: Option<u32>,
}

/// The points of a request that were rejected, and the reasons.
#[derive(Default)]
pub(super) struct Rejections {
    points: HashSet<usize>,
    names_by_reason: BTreeMap<String, Vec<String>>,
}

impl SampleBatch {
    pub(super) fn new(now_ms: u64) -> Self {
        Self { series: Vec::new(), rejections: Rejections::default(), now_ms, bytes: 0 }
    }

    /// Adds samples of a series, or records why they are rejected. Fails if the batch is too large.
    pub(super) fn add(
        &mut self,
        family: MetricFamily<'_>,
        labels: Vec<(&str, &str)>,
        mut samples: Vec<Point>,
    ) -> Result<(), Problem> {
        let latest_ms = self.now_ms + CLOCK_SKEW_MS_MAX;
        for point in samples.extract_if(.., |point| !(1..=latest_ms).contains(&point.ts_ms)) {
            let reason = "their time is missing, or over a day ahead of the broker's clock";
            self.rejections.add(reason, family.name, [point.ordinal]);
        }
        // The labels count towards the size limit even if the series is rejected, because checking them still costs
        // time.
        self.bytes += labels.len();
        match Series::new(family, labels) {
            Ok(_) if samples.is_empty() => self.bytes += series::DESCRIPTION_BYTES_MAX,
            Ok(series) => {
                let is_counter = matches!(family.kind, MetricType::Counter | MetricType::Histogram);
                let points =
                    SeriesSamples { series, samples, is_new: true, is_counter, last: None };
                self.bytes += points.bytes();
                self.series.push(points);
            }
            Err(error) => {
                self.bytes += series::DESCRIPTION_BYTES_MAX;
                let ordinals = samples.iter().map(|it| it.ordinal);
                self.rejections.add(&error.to_string(), family.name, ordinals);
            }
        }
        if self.bytes > RECORDS_BYTES_MAX { Err(too_large()) } else { Ok(()) }
    }

    pub(super) fn has_deltas(&self) -> bool {
        self.series.iter().any(SeriesSamples::has_deltas)
    }

    /// Compares each series with its stored samples. Removes duplicates, and rejects conflicts.
    pub(super) fn deduplicate(&mut self, store: &StoreHandle) -> Result<(), Problem> {
        self.merge_duplicate_series();
        if self.series.iter().any(|points| points.bytes() > SERIES_BYTES_MAX) {
            return Err(too_large());
        }
        let topics: Vec<_> = self.series.iter().map(|points| points.series.topic()).collect();
        let mut stored = vec![None; topics.len()];
        store.latest_for_dedup(&topics, &mut |index, record| {
            stored[index] = Some(StoredRecord::from_record(record))
        })?;
        for (points, last) in self.series.iter_mut().zip(stored) {
            (points.is_new, points.last) = (last.is_none(), last);
            points.samples.sort_by_key(|point| point.ts_ms);
        }
        let mut found = self.search_log(store)?;
        for (index, points) in self.series.iter_mut().enumerate() {
            let found = found.remove(&index).unwrap_or_default();
            points.add_deltas(&found, self.now_ms, &mut self.rejections);
            points.reject_conflicts(&found, &mut self.rejections);
        }
        Ok(())
    }

    /// Searches the log backwards for the points that may be stored before the newest record of their series. Returns
    /// the stored samples by the index of their series. Reads nothing if all points are in order.
    fn search_log(&self, store: &StoreHandle) -> Result<BTreeMap<usize, StoredSamples>, Problem> {
        let (mut indexes, mut missing, mut bytes) = (HashMap::new(), 0, 0);
        let (mut from_ms, mut end_ms) = (u64::MAX, 0);
        for (index, points) in self.series.iter().enumerate() {
            let Some(last) = &points.last else { continue };
            let count = points.maybe_stored(last).len();
            if points.maybe_stored(last).iter().all(|point| last.covers(point)) {
                continue;
            }
            indexes.insert(points.series.topic(), index);
            (missing, bytes) = (missing + count, bytes + points.bytes());
            let skew_ms = last.max_ms().saturating_sub(last.received_ms);
            let oldest_ms = points.samples[0].ts_ms.min(last.received_ms);
            from_ms =
                from_ms.min(oldest_ms.saturating_sub(skew_ms.saturating_add(SEARCH_MARGIN_MS)));
            end_ms = end_ms.max(last.received_ms + 1);
        }
        let mut by_series = BTreeMap::<_, StoredSamples>::new();
        if indexes.is_empty() {
            return Ok(by_series);
        }
        let topics: Vec<_> = indexes.keys().copied().collect();
        let mut reader = store.time_range_reader_for_dedup(&topics, SEARCH_BYTES + 2 * bytes)?;
        let (mut window_ms, mut is_complete) = (INITIAL_SEARCH_MS, true);
        while is_complete && missing > 0 && end_ms > from_ms {
            let start_ms = end_ms.saturating_sub(window_ms).max(from_ms);
            is_complete = reader.read(&(start_ms * 1000..end_ms * 1000), &mut |_, _, record| {
                let Some(&index) = indexes.get(record.topic) else { return };
                let (stored, found) =
                    (StoredRecord::from_record(record), by_series.entry(index).or_default());
                let samples = &self.series[index].samples;
                let point = samples.binary_search_by_key(&stored.ts_ms, |point| point.ts_ms);
                let is_new = found.values.insert(stored.ts_ms, stored.value).is_none();
                found.deltas.extend(stored.deltas);
                // The total of a delta may have a different timestamp than the delta, so deltas never end the search
                // early.
                if is_new && point.is_ok_and(|position| samples[position].delta.is_none()) {
                    missing = missing.saturating_sub(1);
                }
            })?;
            (end_ms, window_ms) = (start_ms, window_ms.saturating_mul(4));
        }
        Ok(by_series)
    }

    /// Moves all samples of a series to its first entry, and removes its other entries.
    fn merge_duplicate_series(&mut self) {
        let mut first_indexes =
            HashMap::with_capacity_and_hasher(self.series.len(), RandomState::default());
        let topics = self.series.iter().map(|points| points.series.topic()).enumerate();
        let positions =
            topics.map(|(index, topic)| (index, *first_indexes.entry(topic).or_insert(index)));
        for (index, first) in positions.filter(|(index, first)| index != first).collect::<Vec<_>>()
        {
            let samples = mem::take(&mut self.series[index].samples);
            self.series[first].samples.extend(samples);
        }
        self.series.retain(|points| !points.samples.is_empty());
    }

    /// Calls `reason` with the topic of each new series. If it returns a text, the series is rejected and removed.
    pub(super) fn reject_new<'a>(&mut self, mut reason: impl FnMut(&str) -> Option<&'a String>) {
        self.series.retain(|points| {
            let topic = points.series.topic();
            let Some(reason) = points.is_new.then(|| reason(topic)).flatten() else { return true };
            let name = series::display_name(topic).unwrap_or_default();
            self.rejections.add(reason, &name, points.samples.iter().map(|point| point.ordinal));
            false
        });
    }
}

impl StoredRecord {
    fn from_record(record: &Record<'_>) -> Self {
        let payload = record.payload;
        let ms = |name| number(payload, name).unwrap_or_default() as u64;
        let deltas = payload.starts_with(b"{\"deltas\"").then(|| field(payload, "deltas"));
        let deltas = deltas.flatten().unwrap_or_default().trim_matches('"').split_terminator(' ');
        Self {
            ts_ms: ms("ts"),
            received_ms: record.time_us / 1000,
            out_of_order: OutOfOrderRange::from_payload(payload),
            interval_ms: ms("interval_ms"),
            value: series::value(payload).flatten(),
            deltas: deltas.filter_map(|id| u32::from_str_radix(id, 16).ok()).collect(),
        }
    }

    /// Returns the series' highest timestamp up to this record, in Unix milliseconds.
    fn max_ms(&self) -> u64 {
        self.out_of_order.map_or(self.ts_ms, |range| range.max_ms.cast_unsigned())
    }

    /// Whether this record alone shows that a point, or another one with its timestamp, is stored.
    fn covers(&self, point: &Point) -> bool {
        point.delta.map_or(point.ts_ms == self.ts_ms, |id| self.deltas.contains(&id))
    }
}

impl SeriesSamples {
    fn has_deltas(&self) -> bool {
        self.samples.iter().any(|point| point.delta.is_some())
    }

    /// Returns the points that may be stored already, given the newest record of the series. The points must be sorted.
    fn maybe_stored(&self, last: &StoredRecord) -> &[Point] {
        let is_old = |point: &Point| point.ts_ms <= last.max_ms() || last.covers(point);
        &self.samples[..self.samples.iter().rposition(is_old).map_or(0, |index| index + 1)]
    }

    /// Turns deltas into running totals, and removes those that were added before. A delta that is not finite is
    /// rejected, because it would corrupt the total.
    fn add_deltas(&mut self, found: &StoredSamples, now_ms: u64, rejections: &mut Rejections) {
        self.samples.retain(|point| {
            let Some(id) = point.delta else { return true };
            if point.value.is_some_and(|value| !value.is_finite()) {
                let name = series::display_name(self.series.topic()).unwrap_or_default();
                rejections.add("a delta must be a finite number", &name, [point.ordinal]);
                return false;
            }
            let is_added =
                found.deltas.contains(&id) || self.last.as_ref().is_some_and(|it| it.covers(point));
            point.value.is_some() && !is_added
        });
        let (last_ms, total) =
            self.last.as_ref().map_or((0, None), |last| (last.ts_ms, last.value));
        let (mut last_ms, mut total) =
            (last_ms, total.filter(|it| it.is_finite()).unwrap_or_default());
        for point in self.samples.iter_mut().filter(|point| point.delta.is_some()) {
            total += point.value.unwrap_or_default();
            // Each total gets a later timestamp than the previous one. Otherwise the counter would appear to have been
            // reset.
            last_ms =
                point.ts_ms.min(now_ms + DELTA_CLOCK_SKEW_MS_MAX).max(last_ms.saturating_add(1));
            (point.ts_ms, point.value) = (last_ms, Some(total));
        }
        // The total is known to begin at 0. Without this sample, rules and `increase` would miss the first delta.
        if let Some(&first) = self.samples.first()
            && self.is_new
            && self.is_counter
            && first.delta.is_some()
            && first.ts_ms > INITIAL_ZERO_MS
        {
            let ts_ms = first.ts_ms - INITIAL_ZERO_MS;
            self.samples.insert(0, Point { ts_ms, value: Some(0.0), delta: None, ..first });
        }
    }

    /// Keeps one sample for each timestamp. A further sample is dropped, and counts as rejected if its value differs.
    fn reject_conflicts(&mut self, found: &StoredSamples, rejections: &mut Rejections) {
        let (stored, mut previous) =
            (self.last.as_ref().map(|last| (last.ts_ms, last.value)), None);
        self.samples.retain(|point| {
            let older = found.values.get(&point.ts_ms).filter(|_| point.delta.is_none());
            let recent = stored.into_iter().chain(previous).find(|it| it.0 == point.ts_ms);
            let Some(value) = older.copied().or(recent.map(|it| it.1)) else {
                previous = Some((point.ts_ms, point.value));
                return true;
            };
            if !is_same_value(value, point.value) {
                let reason =
                    "another point has the same name, labels and time (set service.instance.id)";
                let name = series::display_name(self.series.topic()).unwrap_or_default();
                rejections.add(reason, &name, [point.ordinal]);
            }
            false
        });
    }

    pub(super) fn bytes(&self) -> usize {
        self.samples.len() * self.series.record_bytes()
    }

    /// Appends the payloads to `out`, and returns the byte range of each.
    ///
    /// Each payload has an interval, which tells readers how long to wait for the next sample. The interval grows at
    /// once after a longer gap between samples. It shrinks slowly after a shorter gap, because a sender that shuts down
    /// sends its last sample early.
    pub(super) fn put_payloads(
        &self,
        now_ms: u64,
        out: &mut Vec<u8>,
    ) -> impl Iterator<Item = Range<usize>> {
        let mut last = self.last.as_ref().map(|last| (last.ts_ms, last.interval_ms));
        let mut deltas = self.last.as_ref().map(|last| last.deltas.clone()).unwrap_or_default();
        let mut out_of_order = self.last.as_ref().and_then(|last| last.out_of_order);
        let mut max_ms = self.last.as_ref().map_or(0, StoredRecord::max_ms);
        self.samples.iter().map(move |point| {
            let interval_ms = last.map_or(INITIAL_INTERVAL_MS, |(last_ms, interval_ms)| {
                let gap_ms = point.ts_ms.saturating_sub(last_ms);
                gap_ms.max(interval_ms - interval_ms / 8).min(INTERVAL_MS_MAX)
            });
            let interval_ms = interval_ms.max(point.delta.map_or(0, |_| DELTA_INTERVAL_MS_MIN));
            last = Some((point.ts_ms, interval_ms));
            let start = out.len();
            self.series.put_payload(out, point.ts_ms, point.value, interval_ms);
            if self.is_new && interval_ms > INITIAL_INTERVAL_MS / 2 {
                series::set_flag(out, start, series::INTERVAL_ASSUMED);
            }
            if let Some(id) = point.delta {
                deltas.push(id);
                deltas.drain(..deltas.len().saturating_sub(DELTA_IDS_MAX));
                let ids: Vec<_> = deltas.iter().map(|id| format!("{id:x}")).collect();
                // `deltas` is inserted as the first field, so that it is not confused with a label of the same name.
                let field = format!("\"deltas\":\"{}\",", ids.join(" "));
                out.splice(start + 1..start + 1, field.into_bytes());
            } else if out_of_order.is_some() || point.ts_ms < max_ms {
                let [ts_ms, now_ms] = [point.ts_ms, now_ms].map(u64::cast_signed);
                let first = OutOfOrderRange { max_ms: ts_ms, from_ms: ts_ms, received_ms: now_ms };
                let range = out_of_order.get_or_insert(first);
                if point.ts_ms < max_ms {
                    (range.from_ms, range.received_ms) = (range.from_ms.min(ts_ms), now_ms);
                }
                max_ms = max_ms.max(point.ts_ms);
                range.max_ms = max_ms.cast_signed();
                out.splice(start + 1..start + 1, range.to_field().into_bytes());
            }
            start..out.len()
        })
    }
}

/// Whether two values are equal. All kinds of NaN count as equal, because a payload does not distinguish them.
fn is_same_value(one: Option<f64>, other: Option<f64>) -> bool {
    one == other || one.is_some_and(f64::is_nan) && other.is_some_and(f64::is_nan)
}

impl Rejections {
    pub(super) fn add(
        &mut self,
        reason: &str,
        name: &str,
        points: impl IntoIterator<Item = usize>,
    ) {
        self.points.extend(points);
        let names = self.names_by_reason.entry(reason.to_owned()).or_default();
        if names.len() <= LISTED_NAMES_MAX {
            let name = name.chars().take(NAME_CHARS_MAX).collect();
            names.extend(Some(name).filter(|name| !names.contains(name)));
        }
    }

    pub(super) fn count(&self) -> usize {
        self.points.len()
    }
}

impl fmt::Display for Rejections {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} points were refused, and the others are stored.", self.count())?;
        for (reason, names) in &self.names_by_reason {
            let suffix = if names.len() > LISTED_NAMES_MAX { " and others" } else { "" };
            let names = names[..names.len().min(LISTED_NAMES_MAX)].join(", ");
            write!(f, " Refused because {reason}: {names}{suffix}.")?;
        }
        Ok(())
    }
}
