//! The reads of a series store for a broker that has no replica of its partition (see [`PartitionQuery`]).
//!
//! A matcher can be any function, so a selection takes two queries: the first returns the values of the labels, and the
//! second names those that match.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use aklight_common::budget::Budget;
use aklight_common::{Offset, Pattern};
use aklight_partition::StoreError;
use aklight_partition::blocking::run_cancellable;
use aklight_partition::partition::Partition;
use aklight_partition::partition::query::{ByteString, PAGE_BYTES, PartitionQuery};
use aklight_partition::partition::series::is_sample_topic;
use aklight_partition::read::reader;
use aklight_tsdb::{
    HashedSample, LabelMatcher, SampleValue, SelectRange, SeriesExporter, SeriesSet, SeriesSize,
    TOPIC, TsdbError,
};
use foldhash::HashSet;
use serde::{Deserialize, Serialize};

use crate::decode::{SampleDecoder, SampleVisitor};
use crate::{catch_up, read_records};

/// How long a query may take. It equals Grafana's default timeout.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// A query of a series store that has appended all committed records.
pub trait SeriesQuery: Clone + Serialize + for<'a> Deserialize<'a> + Send + Sync + 'static {
    /// Identifies the query between brokers.
    const NAME: &'static str;

    /// The result of the query.
    type Output: Serialize + for<'a> Deserialize<'a> + Send + 'static;

    /// Runs the query. It blocks.
    fn read(&self, replica: &Partition, budget: &Budget) -> Result<Self::Output, StoreError>;
}

/// Implements [`PartitionQuery`] for each [`SeriesQuery`]. The trait is foreign, so a blanket implementation is not
/// allowed.
macro_rules! impl_partition_query {
    ($($query:ty),*) => {
        $(impl PartitionQuery for $query {
            const NAME: &'static str = <Self as SeriesQuery>::NAME;
            type Output = <Self as SeriesQuery>::Output;

            fn timeout(&self) -> Duration {
                TIMEOUT
            }

            async fn run(&self, replica: &Arc<Partition>) -> Result<Self::Output, StoreError> {
                run_query(self.clone(), replica).await
            }
        })*
    };
}

impl_partition_query!(
    DaysQuery,
    LabelTextsQuery,
    LabelValuesQuery,
    SelectQuery,
    RecentSamplesQuery,
    SampleAtQuery,
    StoredSeriesQuery
);

/// Runs a query on another thread, after the series store has caught up with the log.
async fn run_query<Q: SeriesQuery>(
    query: Q,
    replica: &Arc<Partition>,
) -> Result<Q::Output, StoreError> {
    let replica = replica.clone();
    let permit = replica
        .series()
        .shared
        .remote_queries
        .clone()
        .acquire_owned()
        .await;
    let budget = Budget::new(replica.clock(), TIMEOUT, usize::MAX);
    let _cancel = budget.cancel_on_drop();
    run_cancellable(move |_| {
        let _permit = permit;
        if !catch_up(&replica, &|| budget.check().is_err())? {
            return Err(StoreError::Unavailable(
                "the query was cancelled".to_owned(),
            ));
        }
        query.read(&replica, &budget)
    })
    .await?
}

/// Adds the series of a replica that satisfy all matchers to `set`. If there are `readable` patterns, the matchers see
/// only the series of those topics.
pub(crate) fn select_readable(
    replica: &Partition,
    readable: Option<&[Pattern]>,
    matchers: &[LabelMatcher<'_>],
    set: &mut SeriesSet,
) -> Result<(), TsdbError> {
    with_permission(readable, matchers, |matchers| {
        replica.series().tsdb.select(matchers, set)
    })
}

/// Calls `search` with the matchers, and with one for the `readable` patterns if there are such.
pub(crate) fn with_permission<T>(
    readable: Option<&[Pattern]>,
    matchers: &[LabelMatcher<'_>],
    search: impl FnOnce(&[LabelMatcher<'_>]) -> T,
) -> T {
    let Some(readable) = readable else {
        return search(matchers);
    };

    let prefix = match readable {
        [only] => only
            .as_str()
            .split(['+', '#'])
            .next()
            .unwrap_or_default()
            .trim_end_matches('/'),
        _ => "",
    };
    let is_readable = |topic: &str| readable.iter().any(|pattern| pattern.matches(topic));
    let permission = LabelMatcher {
        is_permission: true,
        ..LabelMatcher::satisfies(TOPIC, prefix, &is_readable)
    };
    search(&[matchers, &[permission]].concat())
}

pub(crate) fn insert_text(texts: &mut HashSet<String>, text: &str, budget: &Budget) {
    if !texts.contains(text) && budget.charge(2 * size_of::<String>() + text.len()).is_ok() {
        texts.insert(text.to_owned());
    }
}

/// Returns the days that may have samples.
#[derive(Clone, Serialize, Deserialize)]
pub struct DaysQuery;

impl SeriesQuery for DaysQuery {
    const NAME: &'static str = "days";
    type Output = BTreeSet<i64>;

    fn read(&self, replica: &Partition, _: &Budget) -> Result<Self::Output, StoreError> {
        Ok(replica.series().tsdb.days())
    }
}

/// Returns the values of a label. Without a name, returns the names of all labels.
#[derive(Clone, Serialize, Deserialize)]
pub struct LabelTextsQuery {
    pub(crate) name: Option<String>,
    pub(crate) times: RangeInclusive<i64>,
    pub(crate) bytes_max: usize,
}

impl SeriesQuery for LabelTextsQuery {
    const NAME: &'static str = "label_texts";
    type Output = HashSet<String>;

    fn read(&self, replica: &Partition, budget: &Budget) -> Result<Self::Output, StoreError> {
        let budget = budget.child(self.bytes_max);
        let mut texts = HashSet::default();
        let mut insert = |text: &str| insert_text(&mut texts, text, &budget);
        replica.series().tsdb.label_texts(
            self.name.as_deref(),
            self.times.clone(),
            &budget,
            &mut insert,
        )?;
        Ok(texts)
    }
}

/// Returns for each label the values with which its matcher must be tested.
#[derive(Clone, Serialize, Deserialize)]
pub struct LabelValuesQuery {
    /// The name of each label, and the prefix of its values.
    pub(crate) labels: Vec<(String, String)>,
    pub(crate) readable: Option<Vec<Pattern>>,
    pub(crate) times: RangeInclusive<i64>,
    pub(crate) bytes_max: usize,
}

impl SeriesQuery for LabelValuesQuery {
    const NAME: &'static str = "label_values";
    type Output = Vec<BTreeSet<String>>;

    fn read(&self, replica: &Partition, budget: &Budget) -> Result<Self::Output, StoreError> {
        let budget = budget.child(self.bytes_max);
        let mut set = SeriesSet::new(self.times.clone().into(), budget.clone());
        let mut values_by_label = Vec::new();
        for (name, prefix) in &self.labels {
            let values = RefCell::new(HashSet::default());
            let collect = |value: &str| {
                insert_text(&mut values.borrow_mut(), value, &budget);
                false
            };
            let matcher = LabelMatcher::satisfies(name, prefix, &collect);
            select_readable(replica, self.readable.as_deref(), &[matcher], &mut set)?;
            values_by_label.push(BTreeSet::from_iter(values.into_inner()));
        }
        Ok(values_by_label)
    }
}

/// Returns a page of the matching series in the order of their labels, and the labels after which the next page begins.
#[derive(Clone, Serialize, Deserialize)]
pub struct SelectQuery {
    /// The name of each label, and its accepted values. An empty value stands for a missing label.
    pub(crate) matchers: Vec<(String, BTreeSet<String>)>,
    pub(crate) readable: Option<Vec<Pattern>>,
    pub(crate) times: RangeInclusive<i64>,
    pub(crate) is_last_only: bool,
    pub(crate) bytes_max: usize,
    pub(crate) after: String,
}

impl SeriesQuery for SelectQuery {
    const NAME: &'static str = "select";
    type Output = (ByteString, Option<String>);

    fn read(&self, replica: &Partition, budget: &Budget) -> Result<Self::Output, StoreError> {
        let predicates: Vec<_> = self
            .matchers
            .iter()
            .map(|(_, values)| |value: &str| values.contains(value))
            .collect();
        let matchers: Vec<_> = self
            .matchers
            .iter()
            .zip(&predicates)
            .map(|((name, values), predicate)| match values.first() {
                Some(value) if values.len() == 1 => LabelMatcher::equals(name, value),
                _ => LabelMatcher::satisfies(name, "", predicate),
            })
            .collect();

        let range = SelectRange {
            times: self.times.clone(),
            is_last_only: self.is_last_only,
        };
        let mut set = SeriesSet::new(range.clone(), budget.child(self.bytes_max));
        select_readable(replica, self.readable.as_deref(), &matchers, &mut set)?;

        let mut selected = set.into_series();
        selected.retain(|series| *series.labels.encoded() > *self.after);
        selected.sort_unstable_by(|one, other| one.labels.encoded().cmp(other.labels.encoded()));

        let mut exporter = SeriesExporter::default();
        for series in &selected {
            exporter.add(series, &range)?;
            if exporter.bytes() >= PAGE_BYTES || budget.check().is_err() {
                return Ok((
                    ByteString(exporter.finish().into()),
                    Some(series.labels.encoded().to_owned()),
                ));
            }
        }
        Ok((ByteString(exporter.finish().into()), None))
    }
}

/// Returns the series and the time of each sample in a range that the records from an offset on have added to the
/// store.
#[derive(Clone, Serialize, Deserialize)]
pub struct RecentSamplesQuery {
    pub(crate) from: u64,
    pub(crate) pattern: Pattern,
    pub(crate) times: RangeInclusive<i64>,
    pub(crate) bytes_max: usize,
}

impl SeriesQuery for RecentSamplesQuery {
    const NAME: &'static str = "recent_samples";
    type Output = foldhash::HashMap<String, Vec<i64>>;

    fn read(&self, replica: &Partition, budget: &Budget) -> Result<Self::Output, StoreError> {
        let mut times_by_key = Self::Output::default();
        let bytes = Cell::new(0);
        let mut sink = SampleVisitor(|key: &str, ms, _: SampleValue<'_>| {
            if self.times.contains(&ms) {
                if !times_by_key.contains_key(key) {
                    bytes.update(|bytes| bytes + size_of::<(String, Vec<i64>)>() + key.len());
                    times_by_key.insert(key.to_owned(), Vec::new());
                }
                bytes.update(|bytes| bytes + 2 * size_of::<i64>());
                if let Some(times) = times_by_key.get_mut(key) {
                    times.push(ms);
                }
            }
        });
        let mut decoder = SampleDecoder::new(&mut sink);

        let has_series = Pattern::new("metrics/series/#")
            .is_ok_and(|series_topics| series_topics.intersection(&self.pattern).is_some());
        let offsets =
            Offset(self.from)..Offset(replica.series().tsdb.next_offset()).min(replica.end());
        let read = read_records(replica, offsets, |offsets, batches| {
            let records = batches
                .iter()
                .flat_map(|batch| reader::filtered_records(batch, offsets.start, is_sample_topic));
            for record in records {
                let (_, record) = record?;
                if has_series || self.pattern.matches(record.topic) {
                    decoder.decode(&record);
                }
            }

            if bytes.get() > self.bytes_max || budget.check().is_err() {
                return Err(StoreError::Refused(
                    "too many samples have arrived since the query began: run it again".to_owned(),
                ));
            }
            Ok(true)
        });

        read.map_err(|error| match error {
            StoreError::Gap(gap) => StoreError::OutOfRange(format!(
                "retention has deleted records since the query began ({gap})"
            )),
            error => error,
        })?;
        Ok(times_by_key)
    }
}

/// Returns the value of the series with these encoded labels at a time, if it has one.
#[derive(Clone, Serialize, Deserialize)]
pub struct SampleAtQuery(pub String, pub i64);

impl SeriesQuery for SampleAtQuery {
    const NAME: &'static str = "sample_at";
    type Output = Option<f64>;

    fn read(&self, replica: &Partition, _: &Budget) -> Result<Option<f64>, StoreError> {
        let Self(labels, ms) = self;
        let mut samples = replica.series().tsdb.samples(labels, *ms..=*ms)?;
        Ok(samples.values.pop())
    }
}

/// Returns what is needed to compare new samples with the stored ones, and to admit them. The result is at most about
/// as large as the query.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct StoredSeriesQuery {
    /// The times of the new samples in ascending order, by the encoded labels of their series.
    pub times_by_series: BTreeMap<String, Vec<i64>>,
    /// The topics whose active series are counted.
    pub topics: Vec<String>,
}

/// The result of a [`StoredSeriesQuery`], in the order of the query.
#[derive(Serialize, Deserialize)]
pub struct StoredSeriesResult {
    /// What the store has of each series.
    pub series: Vec<StoredSeries>,
    /// The active series of each topic.
    pub active_by_topic: Vec<SeriesSize>,
    /// The memory of the broker's active series, in bytes.
    pub broker_bytes: usize,
}

/// What a store has of one series.
#[derive(Default, Serialize, Deserialize)]
pub struct StoredSeries {
    /// Whether the series already counts as active.
    pub is_active: bool,
    /// Its samples at the requested times, in ascending order.
    pub samples: Vec<HashedSample>,
}

impl SeriesQuery for StoredSeriesQuery {
    const NAME: &'static str = "stored_series_hashes";
    type Output = StoredSeriesResult;

    fn read(&self, replica: &Partition, budget: &Budget) -> Result<Self::Output, StoreError> {
        let tsdb = &replica.series().tsdb;
        let untracked_until_ms = tsdb.untracked_until_ms();

        let mut series = Vec::new();
        for (labels, times) in &self.times_by_series {
            let newest_ms = tsdb.newest_ms(labels);
            let until_ms = newest_ms.unwrap_or_default().max(untracked_until_ms);
            let times = &times[..times.partition_point(|ms| *ms <= until_ms)];
            // A sample that cannot be compared is stored again, which changes nothing.
            let samples = tsdb
                .hashed_samples_at(labels, times, budget)
                .unwrap_or_default();
            budget.check()?;
            series.push(StoredSeries {
                is_active: newest_ms.is_some(),
                samples,
            });
        }

        Ok(StoredSeriesResult {
            series,
            active_by_topic: self
                .topics
                .iter()
                .map(|topic| tsdb.active_series(topic))
                .collect(),
            broker_bytes: replica.series().shared.active_bytes.load(Ordering::Relaxed),
        })
    }
}
