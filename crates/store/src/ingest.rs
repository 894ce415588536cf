//! Turns the samples of one request into records, one for each source and time, and names those that are refused.
//!
//! A sample is compared with the series store only if it is not newer than its series. If the store has it, it is
//! skipped, so a request can be sent again. If the store has another value for that time, it is refused. Requests that
//! run at the same time see each other only as far as `aklight_series::limits` remembers their samples.

pub(crate) mod remote_series;

use std::collections::BTreeMap;
use std::collections::hash_map::Entry;
use std::fmt;
use std::hash::BuildHasher;
use std::ops::RangeInclusive;
use std::sync::Arc;

use aklight_auth::{Permission, Principal};
use aklight_common::budget::Budget;
use aklight_common::histogram::Histogram;
use aklight_common::labels::NAME;
use aklight_common::sample::{Value, is_stale};
use aklight_common::series::{
    self, LABELS_BYTES_MAX, MetricMetadata, MetricType, RecordHeader, RecordWriter,
};
use aklight_common::topic::unescape;
use aklight_common::{PartitionId, Pattern};
use aklight_partition::StoreError;
use aklight_partition::partition::Partition;
use aklight_series::decode::{TIME_WINDOW_MS, kind_of};
use aklight_series::deletion::DeletionCheck;
use aklight_series::limits::{
    NewSample, SampleOutcome, SeriesReservation, SeriesSource, StoredState,
};
use aklight_series::queries::StoredSeries;
use aklight_series::{KIND, METADATA_FIELD, TOPIC, kind, put_field_key, put_series_key};
use aklight_tsdb::{DAY_MS, SampleValue, Tsdb};
use foldhash::quality::RandomState;
use foldhash::{HashMap, HashMapExt, HashSet};

use self::remote_series::RemoteSeries;
use crate::store::Store;
use crate::writer::authorize_topic;

/// The maximum size of all records of a request.
const RECORDS_BYTES_MAX: usize = 64 << 20;

/// The memory for decoding a request, in bytes.
const DECODER_BYTES_MAX: usize = 64 << 20;

/// How far a sample's time may be ahead of the broker's clock. A later time is usually in the wrong unit.
const CLOCK_SKEW_MS_MAX: i64 = DAY_MS;

/// The default of `max_samples_per_send` in Prometheus.
const USUAL_SAMPLES: usize = 2000;

/// The longest unit and help text that are stored, in bytes.
const METADATA_BYTES_MAX: usize = 1000;

/// A response lists at most `LISTED_NAMES_MAX` rejected metrics per reason. Each name is truncated to `NAME_CHARS_MAX`
/// characters.
const LISTED_NAMES_MAX: usize = 10;
const NAME_CHARS_MAX: usize = 200;

const CONFLICT: &str = "another point has the same name, labels and time (set service.instance.id)";

/// A sample of a request.
#[derive(Debug, Clone)]
pub struct Point {
    /// The time in Unix milliseconds.
    pub ms: i64,
    /// The value.
    pub value: Value,
    /// The index of the data point in the request. The samples of one classic histogram share it.
    pub ordinal: usize,
    /// If the value is a change instead of a total: the start and the end of its period, in Unix nanoseconds.
    pub delta: Option<(u64, u64)>,
}

/// The points of a request that were rejected, and the reasons.
#[derive(Debug, Default)]
pub struct RejectedPoints {
    points: HashSet<usize>,
    names_by_reason: BTreeMap<String, Vec<String>>,
}

/// The [`SampleValue::stable_hash`] of stored values, by their time in Unix milliseconds.
type ValueHashes = HashMap<i64, u64>;

/// The records of one source.
struct SourceRecords {
    job: String,
    instance: String,
    topic: String,
    /// The partitions that may have its series, the current one first.
    partitions: Vec<Arc<Partition>>,
    /// Those of them whose head has any of its series.
    active_partitions: Vec<Arc<Partition>>,
    /// In the first of two passes: its partitions on other brokers.
    remote_partitions: Vec<PartitionId>,
    /// The highest [`Tsdb::untracked_until_ms`] of the partitions.
    untracked_until_ms: i64,
    /// Whether a head has histograms. If none has, a new number cannot conflict with one.
    has_histograms: bool,
    writers: BTreeMap<(i64, Option<(u64, u64)>), RecordWriter>,
    metadata: BTreeMap<String, MetricMetadata>,
}

impl SourceRecords {
    fn limited(&self, remote: &RemoteSeries) -> SeriesSource<'_> {
        SeriesSource {
            topic: &self.topic,
            partitions: &self.partitions,
            remote: remote.usage.get(&self.topic).copied(),
        }
    }

    /// Adds the values that a series has at the times of points to `stored`. Returns whether the series is active.
    fn find_stored(
        &self,
        key: &str,
        points: &[Point],
        remote: &RemoteSeries,
        budget: &Budget,
        stored: &mut ValueHashes,
    ) -> bool {
        let remote = remote.stored.get(key);
        if let Some(StoredSeries { samples, .. }) = remote {
            for point in points {
                if let Ok(index) = samples.binary_search_by_key(&point.ms, |sample| sample.ms) {
                    stored.entry(point.ms).or_insert(samples[index].value_hash);
                }
            }
        }

        let newest_ms = self
            .active_partitions
            .iter()
            .filter_map(|partition| partition.series().tsdb.newest_ms(key))
            .max();
        let until_ms = newest_ms.unwrap_or_default().max(self.untracked_until_ms);
        let mut times: Vec<_> = points
            .iter()
            .map(|point| point.ms)
            .filter(|ms| (1..=until_ms).contains(ms))
            .collect();
        times.sort_unstable();

        for partition in &self.partitions {
            // A sample that cannot be compared is stored again, which changes nothing.
            let samples = partition
                .series()
                .tsdb
                .hashed_samples_at(key, &times, budget);
            for sample in samples.unwrap_or_default() {
                stored.entry(sample.ms).or_insert(sample.value_hash);
            }
        }
        newest_ms.is_some() || remote.is_some_and(|series| series.is_active)
    }
}

/// The samples of one request. Its methods block.
pub struct SampleBatch {
    /// The points that were refused.
    pub rejections: RejectedPoints,
    /// The time and the memory for the decoder of the request.
    pub budget: Budget,
    /// Whether the samples are history from another system, to which no threshold rule applies.
    pub is_imported: bool,
    deletions: DeletionCheck,
    store: Arc<Store>,
    principal: Principal,
    /// The times that are accepted, in Unix milliseconds.
    times: RangeInclusive<i64>,
    now_ms: i64,
    sources: Vec<SourceRecords>,
    source_indexes: HashMap<(String, String), usize>,
    /// The index of the source of the previous series.
    current: usize,
    /// Series are identified by two hashes, which is much faster than by copies of their labels.
    hashers: [RandomState; 2],
    /// The hash of each value by its series and time.
    added: HashMap<([u64; 2], i64), u64>,
    pub(crate) reservation: SeriesReservation,
    pub(crate) remote: RemoteSeries,
    /// Whether this is the first of two passes, which only fills `remote`.
    is_lookup: bool,
    bytes: usize,
    key: String,
    field: String,
}

impl SampleBatch {
    /// Returns a batch that only collects the series which are stored on other brokers.
    pub(crate) fn for_lookup(store: Arc<Store>, principal: Principal, budget: &Budget) -> Self {
        Self {
            is_lookup: true,
            ..Self::new(store, principal, RemoteSeries::default(), budget)
        }
    }

    pub(crate) fn new(
        store: Arc<Store>,
        principal: Principal,
        remote: RemoteSeries,
        budget: &Budget,
    ) -> Self {
        let now_ms = store.timestamps.now_ms().cast_signed();
        let limiter = store.series_limiter.clone();
        let retention_ms = limiter.retention_ms(&store.partitions);
        // A day is left before the limit of all records, because the samples arrive in the log later.
        let times = now_ms - retention_ms.min(-TIME_WINDOW_MS.start() - DAY_MS)
            ..=now_ms + CLOCK_SKEW_MS_MAX;
        let reservation = SeriesReservation::new(limiter, principal.clone());
        Self {
            rejections: RejectedPoints::default(),
            is_imported: false,
            deletions: DeletionCheck::new(&store.partitions),
            store,
            principal,
            times,
            now_ms,
            sources: Vec::new(),
            source_indexes: HashMap::new(),
            current: 0,
            hashers: Default::default(),
            added: HashMap::with_capacity(USUAL_SAMPLES),
            budget: budget.child(DECODER_BYTES_MAX),
            reservation,
            remote,
            is_lookup: false,
            bytes: 0,
            key: String::new(),
            field: String::new(),
        }
    }

    /// Whether the request has become too large to be stored. The caller must then stop adding to it.
    #[must_use]
    pub fn is_too_large(&self) -> bool {
        self.bytes > RECORDS_BYTES_MAX || self.budget.check().is_err()
    }

    /// Makes a source the current one.
    fn select_source(&mut self, job: &str, instance: &str) -> Result<(), StoreError> {
        if self
            .sources
            .get(self.current)
            .is_some_and(|source| source.job == job && source.instance == instance)
        {
            return Ok(());
        }

        self.current = match self
            .source_indexes
            .entry((job.to_owned(), instance.to_owned()))
        {
            Entry::Occupied(index) => *index.get(),
            Entry::Vacant(new) => {
                let topic = series::source_topic(job, instance);
                authorize_topic(&self.principal, &topic)?;
                let mut partitions = self
                    .store
                    .partitions
                    .related(self.store.partitions.streams().for_topic(&topic));
                partitions.reverse();

                let remote_partitions = if self.is_lookup {
                    self.remote.add_source(&self.store.partitions, &topic)
                } else {
                    Vec::new()
                };
                let stores = || partitions.iter().map(|partition| &partition.series().tsdb);
                let untracked_until_ms = stores().map(Tsdb::untracked_until_ms).fold(0, i64::max);
                let has_histograms =
                    stores().any(|tsdb| tsdb.head_has_label(KIND, kind::HISTOGRAM));
                let mut active_partitions = partitions.clone();
                active_partitions
                    .retain(|partition| partition.series().tsdb.head_has_label(TOPIC, &topic));
                self.bytes += size_of::<SourceRecords>() + job.len() + instance.len();

                self.sources.push(SourceRecords {
                    job: job.to_owned(),
                    instance: instance.to_owned(),
                    topic,
                    partitions,
                    active_partitions,
                    remote_partitions,
                    untracked_until_ms,
                    has_histograms,
                    writers: BTreeMap::new(),
                    metadata: BTreeMap::new(),
                });
                *new.insert(self.sources.len() - 1)
            }
        };
        Ok(())
    }

    /// Adds samples of a series, or records why they are rejected. `labels` include the name, and may be in any order.
    ///
    /// # Errors
    /// When the principal may not write the series.
    pub fn add<'a>(
        &mut self,
        labels: &mut Vec<(&'a str, &'a str)>,
        points: &[Point],
    ) -> Result<(), StoreError> {
        let normalized = series::normalize(labels);
        let label_value = |wanted: &str| {
            labels
                .iter()
                .find(|(name, _)| *name == wanted)
                .map_or("", |(_, value)| *value)
        };
        let name = label_value(NAME);
        let job = label_value("job");
        let instance = label_value("instance");
        if let Err(error) = normalized {
            // Checking the labels has cost time, although they are not stored.
            self.bytes += labels
                .iter()
                .map(|(name, value)| 1 + name.len() + value.len())
                .sum::<usize>();
            self.rejections.add(
                &error.to_string(),
                name,
                points.iter().map(|point| point.ordinal),
            );
            return Ok(());
        }

        self.select_source(job, instance)?;
        self.field.clear();
        series::put_field(&mut self.field, labels.iter().copied());
        for points in points.chunk_by(|one, next| kind_of(&one.value) == kind_of(&next.value)) {
            let source = &self.sources[self.current];
            let own_kind = kind_of(&points[0].value);
            let other_kind = if own_kind == kind::NUMBER {
                kind::HISTOGRAM
            } else {
                kind::NUMBER
            };
            if self.is_lookup {
                if !source.remote_partitions.is_empty() {
                    let times: Vec<_> = points.iter().map(|point| point.ms).collect();
                    for kind in [other_kind, own_kind] {
                        put_series_key(&mut self.key, labels, &source.topic, kind);
                        self.remote
                            .add_series(&source.remote_partitions, &self.key, &times);
                        self.bytes += size_of_val(&times[..]);
                    }
                }
                self.bytes += self.field.len();
                continue;
            }

            let mut stored = ValueHashes::new();
            let mut find_stored = |kind| {
                put_series_key(&mut self.key, labels, &source.topic, kind);
                source.find_stored(&self.key, points, &self.remote, &self.budget, &mut stored)
            };
            let may_be_untracked = points
                .iter()
                .any(|point| point.ms <= source.untracked_until_ms);
            if own_kind == kind::HISTOGRAM
                || source.has_histograms
                || may_be_untracked
                || !self.remote.stored.is_empty()
            {
                find_stored(other_kind);
            }

            let is_active = find_stored(own_kind);
            let rejected = self.rejections.count();
            self.add_points(name, points, &stored, is_active);

            let is_accepted = self.rejections.count() - rejected < points.len();
            if is_accepted && !is_active && points.iter().any(|point| point.delta.is_some()) {
                let source = &self.sources[self.current];
                put_series_key(&mut self.key, labels, &source.topic, kind::DELTA_ID);
                self.reservation
                    .add_auxiliary(&self.key, &source.limited(&self.remote));
            }
        }
        Ok(())
    }

    fn add_points(&mut self, name: &str, points: &[Point], stored: &ValueHashes, is_active: bool) {
        let Self {
            field,
            hashers,
            times,
            current,
            ..
        } = self;
        let id = hashers
            .each_ref()
            .map(|hasher| hasher.hash_one((*current, &*field)));
        let source = &mut self.sources[*current];

        for Point {
            ms,
            value,
            ordinal,
            delta,
        } in points
        {
            let encoded = value.histogram().map(Histogram::encode);
            let sample_value = match &encoded {
                Some(histogram) => SampleValue::Object(histogram),
                None => SampleValue::Number(canonical_bits(value.float().unwrap_or_default())),
            };
            let hash = sample_value.stable_hash();
            let known_hash = stored
                .get(ms)
                .or_else(|| self.added.get(&(id, *ms)))
                .copied();
            let reason = match (value, known_hash) {
                _ if self.bytes > RECORDS_BYTES_MAX => return,
                _ if *ms > *times.end() || *ms <= 0 => {
                    Some("their time is missing, or over a day ahead of the broker's clock")
                }
                _ if *ms < *times.start() => Some(
                    "they are older than the retention (--series-retention, or `aklight retention`)",
                ),
                _ if self.deletions.is_deleted(&self.key, *ms) => Some(DeletionCheck::REASON),
                (Value::Float(value), _) if delta.is_some() && !value.is_finite() => {
                    Some("a delta must be a finite number")
                }
                (Value::Histogram(histogram), _) if let Err(reason) = histogram.validate() => {
                    Some(reason)
                }
                (_, Some(earlier)) if delta.is_none() && earlier == hash => continue,
                (_, Some(_)) if delta.is_none() => Some(CONFLICT),
                _ => None,
            };
            if let Some(reason) = reason {
                self.rejections.add(reason, name, [*ordinal]);
                continue;
            }

            let sample = NewSample {
                series: &self.key,
                ms: *ms,
                value: sample_value,
            };
            // The samples in the stores were compared above.
            let stored = || StoredState {
                is_active,
                newest_ms: i64::MAX,
                has_conflict: false,
            };
            let refusal =
                match self
                    .reservation
                    .add(&sample, || source.limited(&self.remote), stored)
                {
                    Ok(SampleOutcome::Conflict) if delta.is_none() => Some(CONFLICT.to_owned()),
                    Ok(_) => None,
                    Err(limit) => {
                        limit.count(&self.store.partitions, &source.topic);
                        Some(self.store.series_limiter.refuse(&self.principal, limit))
                    }
                };
            if let Some(reason) = refusal {
                self.rejections.add(&reason, name, [*ordinal]);
                continue;
            }

            self.added.insert((id, *ms), hash);
            let writer = source.writers.entry((*ms, *delta)).or_insert_with(|| {
                self.bytes +=
                    size_of::<RecordWriter>() + 2 * (source.job.len() + source.instance.len());
                RecordWriter::new(RecordHeader {
                    ts: Some(*ms),
                    job: source.job.clone(),
                    instance: source.instance.clone(),
                    delta: *delta,
                    imported: self.is_imported,
                    ..RecordHeader::default()
                })
            });
            self.bytes += writer.push(&self.field, value);
        }
    }

    /// Describes the metric `name` of the source to which samples were last added. The description is stored unless
    /// that was done within the hour.
    pub fn describe(&mut self, name: &str, r#type: MetricType, unit: &str, help: &str) {
        if self
            .sources
            .get(self.current)
            .is_some_and(|source| !source.writers.is_empty())
        {
            self.add_metadata(name, r#type, unit, help);
        }
    }

    /// Like [`Self::describe`], if the sender does not say which source has the metric. The description is stored with
    /// any source that the principal may write, because the API lists metadata by name alone.
    ///
    /// # Errors
    /// When the principal may write no series.
    pub fn describe_without_source(
        &mut self,
        name: &str,
        r#type: MetricType,
        unit: &str,
        help: &str,
    ) -> Result<(), StoreError> {
        if self.sources.is_empty() {
            let acl = self.principal.acl()?;
            let sources = Vec::from_iter(Pattern::new(&format!("{}+/+", series::PREFIX)));
            let writable = sources
                .iter()
                .flat_map(|sources| acl.granted(Permission::Write, sources))
                .next();
            let levels = writable
                .as_ref()
                .and_then(|pattern| series::source(pattern.as_str()));
            let (job, instance) = levels
                .and_then(|levels| levels.split_once('/'))
                .unwrap_or(("+", "+"));

            // Any longer text has the same truncated level.
            let value = |level: &str| match level {
                "+" => String::new(),
                _ => series::level_value(level)
                    .unwrap_or_else(|| String::from_utf8_lossy_owned(unescape(level))),
            };
            let instance = acl.host().map_or_else(|| value(instance), str::to_owned);
            self.select_source(&value(job), &instance)?;
        }
        if !self.is_lookup {
            self.add_metadata(name, r#type, unit, help);
        }
        Ok(())
    }

    fn add_metadata(&mut self, name: &str, r#type: MetricType, unit: &str, help: &str) {
        let unit = &unit[..unit.floor_char_boundary(METADATA_BYTES_MAX)];
        let help = &help[..help.floor_char_boundary(METADATA_BYTES_MAX)];
        let source = &mut self.sources[self.current];
        if name.len() <= LABELS_BYTES_MAX
            && self
                .store
                .recent_metadata
                .is_new(self.now_ms, &(&source.topic, name, r#type, unit, help))
        {
            self.bytes += name.len() + unit.len() + help.len();
            source.metadata.insert(
                name.to_owned(),
                MetricMetadata {
                    r#type,
                    unit: unit.to_owned(),
                    help: help.to_owned(),
                },
            );
        }
    }

    /// Returns the topic and the payload of each record.
    pub(crate) fn take_records(&mut self) -> Vec<(String, Vec<u8>)> {
        for source in self
            .sources
            .iter()
            .filter(|source| !source.metadata.is_empty())
        {
            put_field_key(&mut self.key, &source.topic, METADATA_FIELD, kind::JSON);
            self.reservation
                .add_auxiliary(&self.key, &source.limited(&self.remote));
        }

        let mut records = Vec::new();
        for SourceRecords {
            job,
            instance,
            topic,
            writers,
            metadata,
            ..
        } in self.sources.drain(..)
        {
            let ms = writers.keys().next().map_or(self.now_ms, |(ms, _)| *ms);
            let mut add_records = |writer: RecordWriter| {
                let (_, payloads) = writer.finish();
                records.extend(payloads.into_iter().map(|payload| (topic.clone(), payload)));
            };
            if !metadata.is_empty() {
                add_records(RecordWriter::new(RecordHeader {
                    ts: Some(ms),
                    job,
                    instance,
                    metadata,
                    ..RecordHeader::default()
                }));
            }
            for writer in writers.into_values() {
                add_records(writer);
            }
        }
        records
    }
}

/// Returns the bits of a value, which are the same for all NaNs other than the staleness marker.
fn canonical_bits(value: f64) -> u64 {
    if value.is_nan() && !is_stale(value) {
        f64::NAN.to_bits()
    } else {
        value.to_bits()
    }
}

impl RejectedPoints {
    /// Records that the points with these ordinals were refused. `name` is their metric.
    pub fn add(&mut self, reason: &str, name: &str, points: impl IntoIterator<Item = usize>) {
        self.points.extend(points);
        let names = self.names_by_reason.entry(reason.to_owned()).or_default();
        if names.len() <= LISTED_NAMES_MAX {
            let name: String = name.chars().take(NAME_CHARS_MAX).collect();
            if !names.contains(&name) {
                names.push(name);
            }
        }
    }

    /// Whether the point with this ordinal was refused.
    #[must_use]
    pub fn contains(&self, ordinal: usize) -> bool {
        self.points.contains(&ordinal)
    }

    /// Returns the number of points that were refused.
    #[must_use]
    pub fn count(&self) -> usize {
        self.points.len()
    }
}

impl fmt::Display for RejectedPoints {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} points were refused, and the others are stored.",
            self.count()
        )?;

        for (reason, names) in &self.names_by_reason {
            let suffix = if names.len() > LISTED_NAMES_MAX {
                " and others"
            } else {
                ""
            };
            let names = names[..names.len().min(LISTED_NAMES_MAX)].join(", ");
            write!(f, " Refused because {reason}: {names}{suffix}.")?;
        }
        Ok(())
    }
}
