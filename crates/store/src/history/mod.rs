//! The one read path for samples: PromQL (`promql`), charts (`chart`), and rows for SQL and backtests (`rows`).
//!
//! A [`HistoryReader`] selects series in the stores of all partitions, and merges them. It returns only series whose
//! topics its principal may read.
//!
//! Invariant: a result is exact, or it is an error. A query that lacks a partition, a block, memory or time fails.

mod chart;
pub mod container_metrics;
mod containers;
mod ingest;
mod promql;
pub(crate) mod remote_series;
mod rows;
mod topics;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::ops::RangeInclusive;
use std::sync::Arc;

use aklight_auth::{Acl, Permission};
use aklight_common::{PartitionId, Pattern};
use aklight_tsdb::{LabelMatcher, SelectRange, SelectedSeries, SeriesSet, TsdbError};
pub use chart::{Chart, ChartLine, ChartRequest};
pub use ingest::{Point, RejectedPoints, SampleBatch};
pub use rows::{RowReader, RowSink};
use tokio_util::sync::CancellationToken;

use crate::blocking::block_on;
use crate::error::StoreError;
use crate::partition::query::{PartitionQuery, query_all};
use crate::partition::{Partition, PartitionProxy};
use crate::series::queries::{DaysQuery, LabelTextsQuery, SelectQuery};
use crate::series::{self, TOPIC};
use crate::store::Store;

/// The query timeout. It equals Grafana's default timeout.
const TIMEOUT_SECONDS: u64 = 30;

/// Reads the series stores for one query. Its methods block.
pub struct HistoryReader {
    store: Arc<Store>,
    acl: Acl,
    /// The partitions in the order of their ids, each with its local replica if there was one when the query began.
    partitions: Vec<(Arc<PartitionProxy>, Option<Arc<Partition>>)>,
    cancelled: CancellationToken,
    deadline_us: u64,
    /// The memory that the query has taken, in bytes.
    bytes: Cell<usize>,
}

impl HistoryReader {
    /// Returns a reader that sees all records which this broker has committed. The query ends when `cancelled` is.
    pub(crate) fn open(
        store: Arc<Store>,
        acl: Acl,
        cancelled: CancellationToken,
    ) -> Result<Self, StoreError> {
        let covering = store.partitions.covering(&series::sample_patterns());
        let partitions = covering.into_iter().map(|proxy| (proxy.clone(), proxy.local())).collect();
        let deadline_us = store.timestamps.now_us() + TIMEOUT_SECONDS * 1_000_000;
        let reader = Self { store, acl, partitions, cancelled, deadline_us, bytes: Cell::new(0) };
        for partition in reader.replicas() {
            if !series::catch_up(partition, &|| reader.charge(0).is_err())? {
                let text = format!(
                    "the series store of partition {} is still being built from its log: try again",
                    partition.id
                );
                return Err(StoreError::Unavailable(text));
            }
        }
        Ok(reader)
    }

    fn replicas(&self) -> impl Iterator<Item = &Arc<Partition>> {
        self.partitions.iter().filter_map(|(_, local)| local.as_ref())
    }

    /// Runs a query on those of the partitions that satisfy `is_needed` and are on other brokers.
    fn query_remote<Q: PartitionQuery>(
        &self,
        is_needed: impl Fn(PartitionId) -> bool,
        query: &Q,
    ) -> Result<BTreeMap<PartitionId, Q::Output>, StoreError> {
        let remote =
            self.partitions.iter().filter(|(proxy, local)| local.is_none() && is_needed(proxy.id));
        let proxies: Vec<_> = remote.map(|(proxy, _)| proxy.clone()).collect();
        if proxies.is_empty() {
            return Ok(BTreeMap::new());
        }
        let results = block_on(self.cancelled.run_until_cancelled(query_all(proxies, query)));
        self.charge(0)?;
        Ok(results
            .transpose()?
            .into_iter()
            .flatten()
            .map(|(proxy, output)| (proxy.id, output))
            .collect())
    }

    /// Returns how much more memory the query may take, in bytes.
    fn bytes_left(&self) -> usize {
        self.store.series_limiter.config.query_bytes_max.saturating_sub(self.bytes.get())
    }

    /// Returns the query for the series on other brokers that satisfy all matchers, or `None` if there can be none.
    fn remote_selection(
        &self,
        is_needed: impl Fn(PartitionId) -> bool,
        matchers: &[LabelMatcher<'_>],
        range: &SelectRange,
    ) -> Result<Option<SelectQuery>, StoreError> {
        let labels = matchers.iter().filter(|it| it.predicate.is_some());
        let labels = labels.map(|it| (Some(it.name.to_owned()), it.prefix.to_owned())).collect();
        let query = LabelTextsQuery { labels, times: range.times.clone() };
        let mut found = match query.labels.is_empty() {
            true => Vec::new(),
            false => {
                self.query_remote(is_needed, &query)?.into_values().map(Vec::into_iter).collect()
            }
        };
        let resolve = |matcher: &LabelMatcher<'_>| {
            let values: BTreeSet<_> = match matcher.predicate {
                None => [matcher.prefix.to_owned()].into(),
                Some(_) => {
                    let values = found
                        .iter_mut()
                        .filter_map(Iterator::next)
                        .flatten()
                        .chain([String::new()]);
                    values.filter(|value| matcher.accepts(value)).collect()
                }
            };
            (!values.is_empty()).then(|| (matcher.name.to_owned(), values))
        };
        Ok(matchers.iter().map(resolve).collect::<Option<_>>().map(|matchers| SelectQuery {
            matchers,
            times: range.times.clone(),
            is_last_only: range.is_last_only,
            bytes_max: self.bytes_left(),
            after: String::new(),
        }))
    }

    /// Returns the broker's time in Unix milliseconds.
    #[must_use]
    pub fn now_ms(&self) -> i64 {
        (self.store.timestamps.now_us() / 1000).cast_signed()
    }

    /// Adds to the memory of the query, in bytes. Fails if it has used up its memory or its time.
    fn charge(&self, bytes: usize) -> Result<(), StoreError> {
        let bytes_max = self.store.series_limiter.config.query_bytes_max;
        self.bytes.update(|taken| taken.saturating_add(bytes));
        Err(StoreError::Refused(if self.bytes.get() > bytes_max {
            format!(
                "the query needs over {} MiB of memory: select fewer series, or use a longer step",
                bytes_max >> 20
            )
        } else if self.cancelled.is_cancelled() {
            "the client has closed the connection".to_owned()
        } else if self.store.timestamps.now_us() > self.deadline_us {
            format!(
                "the query takes over {TIMEOUT_SECONDS} s: select fewer series, or a shorter time"
            )
        } else {
            return Ok(());
        }))
    }

    /// Returns the days that may have samples, counted from the Unix epoch.
    ///
    /// # Errors
    /// Those of every query.
    pub fn days(&self) -> Result<BTreeSet<i64>, StoreError> {
        let remote = self.query_remote(|_| true, &DaysQuery)?.into_values();
        Ok(self
            .replicas()
            .map(|partition| partition.series().tsdb.days())
            .chain(remote)
            .flatten()
            .collect())
    }

    /// Returns the number of readable samples in a range, and a checksum of them and their labels. It does not depend on
    /// how the samples are divided into blocks, so it is the same on all brokers.
    ///
    /// # Errors
    /// Those of every query.
    pub fn digest(&self, times: RangeInclusive<i64>) -> Result<(u64, u64), StoreError> {
        let (mut count, mut digest, mut bytes) = (0, 0_u64, Vec::new());
        for series in self.select(
            &[LabelMatcher::satisfies(TOPIC, "", &|topic| !topic.is_empty())],
            times.clone().into(),
        )? {
            self.charge(0)?;
            let samples = series.samples(&times)?;
            let objects: Vec<_> =
                samples.objects.iter().map(|object| u64::from(crc32c::crc32c(object))).collect();
            bytes.clear();
            for (ms, value) in samples.iter() {
                bytes.extend(ms.to_le_bytes());
                bytes.extend(objects.get(value as usize).unwrap_or(&value.to_bits()).to_le_bytes());
            }
            if !bytes.is_empty() {
                count += samples.times.len() as u64;
                digest = digest.wrapping_add(
                    crc32c::crc32c_append(
                        crc32c::crc32c(series.labels.encoded().as_bytes()),
                        &bytes,
                    )
                    .into(),
                );
            }
        }
        Ok((count, digest))
    }

    fn reads_all(&self) -> bool {
        self.acl.has(Permission::Read, &Pattern::all())
    }

    /// Returns the readable series that satisfy all matchers, in no particular order.
    fn select(
        &self,
        matchers: &[LabelMatcher<'_>],
        range: SelectRange,
    ) -> Result<Vec<SelectedSeries>, StoreError> {
        let is_readable = |topic: &str| self.acl.can_read(topic.as_bytes());
        let permission =
            (!self.reads_all()).then(|| LabelMatcher::satisfies(TOPIC, "", &is_readable));
        let matchers: Vec<_> = matchers.iter().copied().chain(permission).collect();
        let mut set = SeriesSet::new(range.clone(), self.bytes_left());
        // Skipping the other partitions also keeps their corrupt blocks from failing the query.
        let subtree = matchers.iter().find(|it| it.name == TOPIC && it.prefix.ends_with('/'));
        let covering = subtree
            .and_then(|it| Pattern::new(&format!("{}#", it.prefix)).ok())
            .map(|pattern| self.store.partitions.streams().covering(&[pattern]));
        let is_needed = |id| covering.as_ref().is_none_or(|ids| ids.contains(&id));
        let has_remote =
            self.partitions.iter().any(|(proxy, local)| local.is_none() && is_needed(proxy.id));
        let query =
            if has_remote { self.remote_selection(is_needed, &matchers, &range)? } else { None };
        let mut pages = query
            .as_ref()
            .map(|query| self.query_remote(is_needed, query))
            .transpose()?
            .unwrap_or_default();
        for (proxy, local) in self.partitions.iter().filter(|(proxy, _)| is_needed(proxy.id)) {
            while let Some((page, after)) = pages.remove(&proxy.id) {
                set.import(&page.0)?;
                if let Some((query, after)) = query.clone().zip(after) {
                    pages.append(
                        &mut self
                            .query_remote(|id| id == proxy.id, &SelectQuery { after, ..query })?,
                    );
                }
            }
            let Some(partition) = local else { continue };
            match partition.series().tsdb.select(&matchers, &mut set, &|| self.charge(0).is_err()) {
                Err(TsdbError::Io(error)) if error.kind() == ErrorKind::Interrupted => {
                    self.charge(0).and(Err(TsdbError::Io(error).into()))?
                }
                selected => selected?,
            }
        }
        self.charge(set.bytes()).map(|()| set.into_series())
    }
}
