//! Turns stored samples back into records, for SQL, backtests and lists of series.
//!
//! A *row* is a JSON object with `ts` and the fields that a topic has at that time. A row of a sender's series is its
//! [`sample_payload`].

use std::collections::{BTreeMap, btree_map};
use std::io::Write;
use std::ops::RangeInclusive;

use aklight_common::budget::Budget;
use aklight_common::histogram::Histogram;
use aklight_common::labels::Labels;
use aklight_common::sample::Value;
use aklight_common::series::{MetricMetadata, sample_payload};
use aklight_common::{PartitionOffsets, Pattern};
use aklight_partition::StoreError;
use aklight_tsdb::{DAY_MS, DECODED_BYTES_MAX, Samples, SelectRange, SelectedSeries};
use foldhash::HashMap;

use super::topics::{MetadataReader, TopicSeries, field_of};
use super::{ConfirmedPartition, HistoryReader};
use crate::queries::{RecentSamplesQuery, SeriesQuery};

/// A topic is decoded a day at a time, or in pieces that take about this much memory, in bytes.
const WINDOW_BYTES: usize = DECODED_BYTES_MAX / 2;

/// The function that receives the topic, the time and the payload of each row.
pub type RowSink<'a> = &'a mut dyn FnMut(&str, i64, &[u8]) -> bool;

/// Reads rows, ordered by topic and time. It holds the series that were selected when it was created.
pub struct RowReader<'a> {
    reader: &'a HistoryReader,
    topics: btree_map::IntoIter<String, TopicSeries>,
    range: SelectRange,
    metadata: MetadataReader,
    /// The times of the samples that are left out, by series.
    excluded: HashMap<Labels, Vec<i64>>,
    /// A topic whose earlier rows are skipped.
    resumed_topic: String,
    /// The time of that topic's first row.
    resumed_ms: i64,
    current: Option<TopicRows>,
}

/// The rows of one topic.
struct TopicRows {
    topic: String,
    stored: TopicSeries,
    metadata: MetricMetadata,
    /// The times that are not decoded yet.
    remaining: RangeInclusive<i64>,
    /// For each series, its decoded samples and the index of the next one.
    columns: Vec<(Samples, usize)>,
}

impl TopicRows {
    /// Decodes the next window that may have samples. Returns false if there is none.
    fn load(&mut self, is_last_only: bool) -> Result<bool, StoreError> {
        let series = &self.stored.series;
        let times = self.remaining.clone();
        let mut first_ms = None;
        if is_last_only {
            for series in series {
                first_ms = first_ms.max(series.last(&times)?.times.pop());
            }
        } else {
            first_ms = series
                .iter()
                .filter_map(|series| series.first_ms(&times))
                .min();
        }

        let Some(first_ms) = first_ms.filter(|ms| times.contains(ms)) else {
            return Ok(false);
        };

        let mut end_ms = first_ms;
        if !is_last_only {
            end_ms = (first_ms - first_ms.rem_euclid(DAY_MS) + DAY_MS - 1).min(*times.end());
            for field in series {
                end_ms = field.window_end(&(first_ms..=end_ms), WINDOW_BYTES / series.len())?;
            }
        }

        let window = first_ms..=end_ms;
        let budget = Budget::from_bytes(DECODED_BYTES_MAX);
        self.columns.clear();
        self.columns = series
            .iter()
            .map(|series| Ok((series.samples_within(&window, &budget)?, 0)))
            .collect::<Result<_, StoreError>>()?;
        self.remaining = window.end() + 1..=*times.end();
        Ok(true)
    }

    /// Replaces `out` by the next decoded row, which is empty if all its samples are left out. Returns its time.
    fn next_row(&mut self, excluded: &HashMap<Labels, Vec<i64>>, out: &mut Vec<u8>) -> Option<i64> {
        let ms = self
            .columns
            .iter()
            .filter_map(|(samples, next)| samples.times.get(*next))
            .min()
            .copied()?;
        out.clear();

        for (series, (samples, next)) in self.stored.series.iter().zip(&mut self.columns) {
            if samples.times.get(*next) != Some(&ms) {
                continue;
            }
            let value = samples.values[*next];
            *next += 1;

            if !excluded.is_empty()
                && excluded
                    .get(&series.labels)
                    .is_some_and(|times| times.binary_search(&ms).is_ok())
            {
                continue;
            }

            if let Some(labels) = &self.stored.labels {
                let value = Histogram::decode(samples.object(value))
                    .map_or(Value::Float(value), Value::from);
                *out = sample_payload(labels, ms, &value, &self.metadata);
                continue;
            }

            // Writing to memory cannot fail.
            let _ = if out.pop().is_none() {
                write!(out, "{{\"ts\":{ms},")
            } else {
                write!(out, ",")
            };
            let _ = serde_json::to_writer(&mut *out, field_of(series));
            let _ = if samples.objects.is_empty() {
                write!(out, ":{value}")
            } else {
                write!(out, ":")
            };
            out.extend_from_slice(samples.object(value));
            out.push(b'}');
        }
        Some(ms)
    }
}

impl RowReader<'_> {
    /// Returns the number of topics that are not begun yet.
    #[must_use]
    pub fn topics_left(&self) -> usize {
        self.topics.len()
    }

    /// Skips the rows up to and including that of `topic` at the time `ms`.
    pub fn skip_to(&mut self, topic: &str, ms: i64) {
        self.topics = self
            .topics
            .by_ref()
            .filter(|(other, _)| other.as_str() >= topic)
            .collect::<BTreeMap<_, _>>()
            .into_iter();
        self.resumed_topic = topic.to_owned();
        self.resumed_ms = ms.saturating_add(1);
    }

    /// Passes the next rows to `sink`, until it returns false or there are no further rows.
    ///
    /// # Errors
    /// Those of every query.
    pub fn read(&mut self, sink: RowSink<'_>) -> Result<(), StoreError> {
        let mut row = Vec::new();
        loop {
            let Some(rows) = &mut self.current else {
                let Some((topic, stored)) = self.topics.next() else {
                    return Ok(());
                };
                self.current = Some(self.begin_topic(topic, stored)?);
                continue;
            };

            match rows.next_row(&self.excluded, &mut row) {
                Some(ms) if !row.is_empty() && !sink(&rows.topic, ms, &row) => return Ok(()),
                Some(_) => {}
                None if rows.load(self.range.is_last_only)? => {}
                None => self.current = None,
            }
        }
    }

    fn begin_topic(&mut self, topic: String, stored: TopicSeries) -> Result<TopicRows, StoreError> {
        self.reader.charge(0)?;
        let metadata = match &stored.labels {
            Some(labels) => self.metadata.of_series(labels)?,
            None => MetricMetadata::default(),
        };

        let (mut from_ms, to_ms) = self.range.times.clone().into_inner();
        if topic == self.resumed_topic {
            from_ms = from_ms.max(self.resumed_ms);
        }
        Ok(TopicRows {
            topic,
            stored,
            metadata,
            remaining: from_ms..=to_ms,
            columns: Vec::new(),
        })
    }
}

impl HistoryReader {
    /// Selects the rows of the matching topics in a range of Unix milliseconds. The samples of the records from the
    /// offsets `ends` on are left out, in the partitions that have one. So a query that is repeated sees the same rows.
    ///
    /// # Errors
    /// `OutOfRange` if the records at `ends` are purged, and the errors of every query.
    pub fn rows(
        &self,
        pattern: &Pattern,
        times: RangeInclusive<i64>,
        ends: &PartitionOffsets,
    ) -> Result<RowReader<'_>, StoreError> {
        let mut rows = self.row_reader(pattern, times.into(), &|_, _| true)?;
        rows.excluded = self.samples_since(ends, pattern, &rows.range.times)?;
        Ok(rows)
    }

    /// Selects the last row in a range of each matching topic that satisfies `filter`. For a sender's series, the
    /// filter also gets its labels.
    ///
    /// # Errors
    /// Those of every query.
    pub fn last_rows(
        &self,
        pattern: &Pattern,
        times: RangeInclusive<i64>,
        filter: &dyn Fn(&str, Option<&Labels>) -> bool,
    ) -> Result<RowReader<'_>, StoreError> {
        let range = SelectRange {
            times,
            is_last_only: true,
        };
        self.row_reader(pattern, range, filter)
    }

    fn row_reader(
        &self,
        pattern: &Pattern,
        range: SelectRange,
        filter: &dyn Fn(&str, Option<&Labels>) -> bool,
    ) -> Result<RowReader<'_>, StoreError> {
        let mut topics: BTreeMap<_, _> =
            self.topics(std::slice::from_ref(pattern), &|_| true, &range)?;
        topics.retain(|topic, stored| {
            stored
                .series
                .sort_by(|one, other| one.labels.cmp(&other.labels));
            filter(topic, stored.labels.as_ref())
        });

        let metadata = self.metadata_of(&topics, *range.times.start())?;
        Ok(RowReader {
            reader: self,
            topics: topics.into_iter(),
            range,
            metadata,
            excluded: HashMap::default(),
            resumed_topic: String::new(),
            resumed_ms: 0,
            current: None,
        })
    }

    /// Returns the times of the samples that the records from `ends` on have in a range, by series.
    fn samples_since(
        &self,
        ends: &PartitionOffsets,
        pattern: &Pattern,
        times: &RangeInclusive<i64>,
    ) -> Result<HashMap<Labels, Vec<i64>>, StoreError> {
        let mut times_by_key = HashMap::<_, Vec<_>>::default();
        // Only the partitions that the selection has read can have added samples to it.
        let confirmed = self.confirmed.borrow().clone().unwrap_or_default();
        for partition in confirmed
            .values()
            .filter(|partition| ends.contains(partition.proxy.id))
        {
            let ConfirmedPartition { proxy, local } = partition;
            let query = RecentSamplesQuery {
                from: ends.get(proxy.id).0,
                pattern: pattern.clone(),
                times: times.clone(),
                bytes_max: self.budget.bytes_left(),
            };
            let samples = match local {
                Some(local) => query.read(local, &self.budget.child(usize::MAX)),
                None => self
                    .query_remote(std::slice::from_ref(partition), &query)
                    .map(|results| results.into_values().next().unwrap_or_default()),
            };
            self.charge(0)?;

            for (key, mut times) in samples? {
                self.charge(size_of::<SelectedSeries>() + key.len() + 2 * size_of_val(&times[..]))?;
                times_by_key
                    .entry(Labels::from_encoded(&key))
                    .or_default()
                    .append(&mut times);
            }
        }

        for times in times_by_key.values_mut() {
            times.sort_unstable();
        }
        Ok(times_by_key)
    }
}
