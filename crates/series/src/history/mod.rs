//! The one read path for samples: PromQL (`promql`), charts (`chart`), and rows for SQL and backtests (`rows`).
//!
//! A [`HistoryReader`] selects series in the stores of all partitions, and merges them. It returns only series whose
//! topics its principal may read. It needs only the partitions that can hold the selected series.
//!
//! Invariant: a result is exact, or it is an error. A query that lacks a partition, a block, memory or time fails.

mod chart;
pub mod container_metrics;
mod host_metrics;
mod promql;
mod rows;
mod targets;
mod topics;
mod updates;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use aklight_auth::{Acl, Permission};
use aklight_common::budget::{Budget, BudgetError};
use aklight_common::labels::NAME;
use aklight_common::series::{OWN_JOB, OWN_PREFIX, PREFIX};
use aklight_common::{PartitionId, Pattern};
use aklight_partition::StoreError;
use aklight_partition::blocking::block_on;
use aklight_partition::partition::query::{PartitionQuery, query_all};
use aklight_partition::partition::{Partition, PartitionProxy, Partitions};
use aklight_partition::read::barrier::{self, ReadScope};
use aklight_partition::timestamp::TimestampGenerator;
use aklight_tsdb::{LabelMatcher, LabelValues, Samples, SelectRange, SelectedSeries, SeriesSet};
use tokio_util::sync::CancellationToken;

use crate::TOPIC;
use crate::deletion::DeletedSeries;
use crate::queries::{DaysQuery, LabelValuesQuery, SelectQuery, select_readable, with_permission};

pub use chart::{Chart, ChartLine, ChartRequest};
pub use rows::{RowReader, RowSink};
pub use targets::ScrapedTarget;

/// Reads the series stores for one query. Its methods block.
pub struct HistoryReader {
    partitions: Arc<Partitions>,
    timestamps: Arc<TimestampGenerator>,
    /// The topics that the principal may read, or `None` if it may read all.
    readable: Option<Vec<Pattern>>,
    /// The partitions that were brought up to date for this query, or `None` before the first.
    confirmed: RefCell<Option<BTreeMap<PartitionId, ConfirmedPartition>>>,
    cancelled: CancellationToken,
    budget: Budget,
}

/// The result of [`HistoryReader::digest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SampleDigest {
    /// The number of samples.
    pub samples: u64,
    /// The checksum of the samples and their labels.
    pub checksum: u64,
}

/// A partition, and its local replica if it had one when the query first needed it.
#[derive(Clone)]
struct ConfirmedPartition {
    proxy: Arc<PartitionProxy>,
    local: Option<Arc<Partition>>,
}

/// Returns the pattern of the topics that a matcher of [`TOPIC`] may accept.
fn subtree(matcher: &LabelMatcher<'_>) -> Option<Pattern> {
    let (parent, _) = matcher.prefix.rsplit_once('/')?;
    Pattern::new(&format!("{parent}/#")).ok()
}

fn intersections(one: &[Pattern], other: &[Pattern]) -> Vec<Pattern> {
    one.iter()
        .flat_map(|pattern| other.iter().filter_map(|other| pattern.intersection(other)))
        .collect()
}

impl HistoryReader {
    /// Returns a reader that sees all records which any broker has acknowledged. Its waits end when `cancelled` is.
    pub fn new(
        partitions: Arc<Partitions>,
        timestamps: Arc<TimestampGenerator>,
        acl: &Acl,
        budget: Budget,
        cancelled: CancellationToken,
    ) -> Self {
        let reads_all = acl.has(Permission::Read, &Pattern::all());
        let readable = (!reads_all).then(|| acl.readable(&Pattern::all()));
        Self {
            partitions,
            timestamps,
            readable,
            confirmed: RefCell::default(),
            cancelled,
            budget,
        }
    }

    /// Returns the budget of the query. A parser of the client's text must use it too.
    #[must_use]
    pub const fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Returns the partitions that can hold readable series of these topics, in the order of their ids, after they have
    /// caught up with their leaders.
    fn partitions(&self, topics: &[Pattern]) -> Result<Vec<ConfirmedPartition>, StoreError> {
        let mut topics = intersections(topics, &crate::sample_patterns());
        if let Some(readable) = &self.readable {
            topics = intersections(&topics, readable);
        }
        if topics.is_empty() {
            return Ok(Vec::new());
        }

        // The brokers' own series come from records of another topic.
        let own = Vec::from_iter(Pattern::new(&format!("{PREFIX}{OWN_JOB}/+")));
        if !intersections(&topics, &own).is_empty() {
            topics.extend(Pattern::new(&format!("{OWN_PREFIX}#")));
        }

        let partitions = &self.partitions;
        let wait_for = |scope: ReadScope<'_>| {
            block_on(barrier::catch_up(
                partitions,
                scope,
                partitions.read_timeout(),
            ))
            .map_err(|error| StoreError::Unavailable(error.to_string()))
        };
        let mut confirmed = self.confirmed.borrow_mut();
        let is_first = confirmed.is_none();
        if is_first {
            // This also confirms the table of streams.
            wait_for(ReadScope::Patterns(&topics))?;
        }

        let confirmed = confirmed.get_or_insert_default();
        let needed = partitions.streams().covering(&topics);
        let new: Vec<_> = needed
            .iter()
            .copied()
            .filter(|id| !confirmed.contains_key(id))
            .collect();
        if !is_first && !new.is_empty() {
            wait_for(ReadScope::Partitions(&new))?;
        }

        for proxy in partitions.select(new) {
            let local = proxy.local();
            if let Some(partition) = &local
                && !crate::catch_up(partition, &|| self.budget.check().is_err())?
            {
                return Err(StoreError::Unavailable(format!(
                    "the series store of partition {} is still being built from its log: try again",
                    partition.id
                )));
            }
            confirmed.insert(proxy.id, ConfirmedPartition { proxy, local });
        }

        Ok(needed
            .iter()
            .filter_map(|id| confirmed.get(id).cloned())
            .collect())
    }

    /// Runs a query on those of the partitions that are on other brokers.
    fn query_remote<Q: PartitionQuery>(
        &self,
        partitions: &[ConfirmedPartition],
        query: &Q,
    ) -> Result<BTreeMap<PartitionId, Q::Output>, StoreError> {
        let proxies: Vec<_> = partitions
            .iter()
            .filter(|partition| partition.local.is_none())
            .map(|partition| partition.proxy.clone())
            .collect();
        if proxies.is_empty() {
            return Ok(BTreeMap::new());
        }

        let querying = self
            .cancelled
            .run_until_cancelled(query_all(proxies, query));
        let results = block_on(querying).ok_or(BudgetError::Cancelled)?;
        self.budget.check()?;
        Ok(results?
            .into_iter()
            .map(|(proxy, output)| (proxy.id, output))
            .collect())
    }

    /// Returns the query for the series on other brokers that satisfy all matchers, or `None` if there can be none.
    fn remote_selection(
        &self,
        partitions: &[ConfirmedPartition],
        matchers: &[LabelMatcher<'_>],
        range: &SelectRange,
    ) -> Result<Option<SelectQuery>, StoreError> {
        // A test of whole series cannot be sent. `select_in` applies it to the result.
        let matchers = matchers.iter().filter(|matcher| !matcher.is_of_series());
        let labels = matchers
            .clone()
            .filter(|matcher| matcher.predicate.is_some())
            .map(|matcher| (matcher.name.to_owned(), matcher.prefix.to_owned()))
            .collect();
        let query = LabelValuesQuery {
            labels,
            readable: self.readable.clone(),
            times: range.times.clone(),
            bytes_max: self.budget.bytes_left(),
        };
        // Each partition returns one set of values for each matcher that has a predicate, in their order.
        let mut partition_results = Vec::new();
        if !query.labels.is_empty() {
            let results = self.query_remote(partitions, &query)?;
            partition_results.extend(results.into_values().map(Vec::into_iter));
        }

        let mut resolved = Vec::new();
        for matcher in matchers {
            let values: BTreeSet<_> = if matcher.predicate.is_some() {
                partition_results
                    .iter_mut()
                    .filter_map(Iterator::next)
                    .flatten()
                    .chain([String::new()])
                    .filter(|value| matcher.accepts(value))
                    .collect()
            } else {
                BTreeSet::from([matcher.prefix.to_owned()])
            };
            if values.is_empty() {
                return Ok(None);
            }
            resolved.push((matcher.name.to_owned(), values));
        }

        Ok(Some(SelectQuery {
            matchers: resolved,
            times: range.times.clone(),
            is_last_only: range.is_last_only,
            bytes_max: self.budget.bytes_left(),
            readable: self.readable.clone(),
            after: String::new(),
        }))
    }

    /// Returns the broker's time in Unix milliseconds.
    #[must_use]
    pub fn now_ms(&self) -> i64 {
        self.timestamps.now_ms().cast_signed()
    }

    /// Adds to the memory of the query, in bytes. Fails if it has used up its memory or its time.
    fn charge(&self, bytes: usize) -> Result<(), StoreError> {
        Ok(self.budget.charge(bytes)?)
    }

    /// Returns the days that may have samples, counted from the Unix epoch.
    ///
    /// # Errors
    /// Those of every query.
    pub fn days(&self) -> Result<BTreeSet<i64>, StoreError> {
        let partitions = self.partitions(&[Pattern::all()])?;
        let remote = self.query_remote(&partitions, &DaysQuery)?.into_values();
        Ok(partitions
            .iter()
            .filter_map(|partition| partition.local.as_ref())
            .map(|partition| partition.series().tsdb.days())
            .chain(remote)
            .flatten()
            .collect())
    }

    /// Returns the number of readable samples in a range, and a checksum of them and their labels. It does not depend
    /// on how the samples are divided into blocks, so it is the same on all brokers.
    ///
    /// # Errors
    /// Those of every query.
    pub fn digest(&self, times: RangeInclusive<i64>) -> Result<SampleDigest, StoreError> {
        let has_topic = |topic: &str| !topic.is_empty();
        let matchers = [LabelMatcher::satisfies(TOPIC, "", &has_topic)];

        let mut count = 0;
        let mut digest = 0_u64;
        let mut bytes = Vec::new();
        for series in self.select(&matchers, times.clone().into())? {
            let chunks = series.chunks(&times)?;
            let count_before = count;
            let mut crc = crc32c::crc32c(series.labels.encoded().as_bytes());
            let mut samples = Samples::default();
            for index in 0..chunks.infos.len() {
                self.charge(0)?;
                chunks.decode(index, &mut samples)?;
                samples.retain(&times);
                let objects: Vec<_> = samples
                    .objects
                    .iter()
                    .map(|object| u64::from(crc32c::crc32c(object)))
                    .collect();

                bytes.clear();
                for (ms, value) in samples.iter() {
                    let bits = objects
                        .get(value as usize)
                        .copied()
                        .unwrap_or(value.to_bits());
                    bytes.extend(ms.to_le_bytes());
                    bytes.extend(bits.to_le_bytes());
                }
                crc = crc32c::crc32c_append(crc, &bytes);
                count += samples.times.len() as u64;
            }

            if count > count_before {
                digest = digest.wrapping_add(crc.into());
            }
        }
        Ok(SampleDigest {
            samples: count,
            checksum: digest,
        })
    }

    /// Like [`Self::select_in`], for the topics that begin with the prefix of the matcher for [`TOPIC`].
    fn select(
        &self,
        matchers: &[LabelMatcher<'_>],
        range: SelectRange,
    ) -> Result<Vec<SelectedSeries>, StoreError> {
        let topics = matchers
            .iter()
            .find(|matcher| matcher.name == TOPIC)
            .and_then(subtree);
        self.select_in(&[topics.unwrap_or_else(Pattern::all)], matchers, range)
    }

    /// Returns the readable series that satisfy all matchers, in no particular order. All of them must belong to
    /// `topics`, because other partitions are not read.
    fn select_in(
        &self,
        topics: &[Pattern],
        matchers: &[LabelMatcher<'_>],
        range: SelectRange,
    ) -> Result<Vec<SelectedSeries>, StoreError> {
        let mut selected = self.select_stored(topics, matchers, range.clone())?;
        if selected
            .iter()
            .all(|series| series.labels.get(NAME).is_empty())
        {
            return Ok(selected);
        }

        let deleted = self.deleted_series(&range.times)?;
        let is_affected =
            |series: &SelectedSeries| !deleted.times_of(series.labels.encoded()).is_empty();
        if !selected.iter().any(is_affected) {
            self.charge(0)?;
            return Ok(selected);
        }
        // The last sample that remains may be in an earlier block.
        if range.is_last_only {
            selected = self.select_stored(topics, matchers, range.times.clone().into())?;
        }

        let mut remaining = Vec::with_capacity(selected.len());
        for mut series in selected {
            series.deleted = deleted.times_of(series.labels.encoded());
            if series.deleted.is_empty() || !series.chunks(&range.times)?.infos.is_empty() {
                remaining.push(series);
            }
            self.charge(0)?;
        }
        Ok(remaining)
    }

    /// Returns the deletions that overlap a range. The query must have selected something before, which confirms that
    /// the metadata is up to date.
    fn deleted_series(&self, times: &RangeInclusive<i64>) -> Result<DeletedSeries, StoreError> {
        let parsed = DeletedSeries::parse(
            &self.partitions.series_deletions(),
            times,
            &self.budget.child(usize::MAX),
        );
        self.budget.check()?;
        parsed
    }

    /// Like [`Self::select_in`], with the samples that are deleted and still stored.
    fn select_stored(
        &self,
        topics: &[Pattern],
        matchers: &[LabelMatcher<'_>],
        range: SelectRange,
    ) -> Result<Vec<SelectedSeries>, StoreError> {
        let partitions = self.partitions(topics)?;
        let has_remote = partitions.iter().any(|partition| partition.local.is_none());
        let query = if has_remote {
            self.remote_selection(&partitions, matchers, &range)?
        } else {
            None
        };
        let mut pages = match &query {
            Some(query) => self.query_remote(&partitions, query)?,
            None => BTreeMap::new(),
        };

        let mut set = SeriesSet::new(range, self.budget.clone());
        for partition in &partitions {
            while let Some((page, after)) = pages.remove(&partition.proxy.id) {
                set.import(&page.0)?;
                if let Some(query) = &query
                    && let Some(after) = after
                {
                    let next = SelectQuery {
                        after,
                        ..query.clone()
                    };
                    pages.append(&mut self.query_remote(std::slice::from_ref(partition), &next)?);
                }
            }
            if let Some(local) = &partition.local {
                select_readable(local, self.readable.as_deref(), matchers, &mut set)?;
            }
        }

        self.budget.check()?;
        let mut selected = set.into_series();
        if has_remote {
            for matcher in matchers.iter().filter(|matcher| matcher.is_of_series()) {
                selected.retain(|series| matcher.accepts(series.labels.encoded()));
            }
        }
        Ok(selected)
    }

    /// Returns the values that a label has in the series which [`Self::select_in`] would return.
    fn stored_label_values(
        &self,
        topics: &[Pattern],
        name: &str,
        matchers: &[LabelMatcher<'_>],
        times: &RangeInclusive<i64>,
    ) -> Result<BTreeSet<String>, StoreError> {
        let mut values = LabelValues::new(self.budget.clone());
        let replicas: Option<Vec<_>> = self
            .partitions(topics)?
            .into_iter()
            .map(|partition| partition.local)
            .collect();

        if let Some(replicas) = replicas {
            for replica in replicas {
                let tsdb = &replica.series().tsdb;
                with_permission(self.readable.as_deref(), matchers, |matchers| {
                    tsdb.label_values(name, matchers, times.clone(), &mut values)
                })?;
            }
        } else {
            let range = SelectRange {
                times: times.clone(),
                is_last_only: true,
            };
            for series in self.select_in(topics, matchers, range)? {
                values.insert(series.labels.get(name))?;
            }
        }
        Ok(values.into_set())
    }
}
