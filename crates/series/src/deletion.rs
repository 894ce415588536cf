//! Applies the deletions of series, which are a part of the cluster's metadata.
//!
//! A deletion takes effect at once, because every read leaves out its samples. Each replica later removes them from its
//! blocks. The deletion itself is kept, because a new replica derives the samples from the log again. So new samples
//! for its series and times are refused: no query would return them.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;

use aklight_common::PartitionId;
use aklight_common::budget::Budget;
use aklight_common::labels::{NAME, value};
use aklight_common::series::RESERVED_PREFIX;
use aklight_partition::StoreError;
use aklight_partition::partition::{Partition, Partitions};
use aklight_promql::{Matcher, Query};
use aklight_protocol::api::SeriesDeletion;
use aklight_raft::blocking::spawn_blocking_io;
use aklight_tsdb::TsdbError;

use crate::maintenance::rewrite_block;

/// Deletions whose selectors are parsed.
#[derive(Default)]
pub struct DeletedSeries(Vec<ParsedDeletion>);

pub(crate) struct ParsedDeletion {
    pub matchers: Vec<Matcher>,
    pub times: RangeInclusive<i64>,
}

impl DeletedSeries {
    /// Parses the deletions that overlap a range. Their matchers use `budget`, so the caller must check it afterwards.
    ///
    /// # Errors
    /// `Invalid` if a selector is not valid, or the budget is exhausted.
    pub fn parse(
        deletions: &[SeriesDeletion],
        times: &RangeInclusive<i64>,
        budget: &Budget,
    ) -> Result<Self, StoreError> {
        let mut parsed = Vec::new();
        for deletion in deletions {
            if deletion.start_ms > *times.end() || deletion.end_ms < *times.start() {
                continue;
            }
            let query = Query::parse(&deletion.selector, budget)
                .map_err(|error| StoreError::Invalid(error.to_string()))?;
            let matchers = query.into_matchers().ok_or_else(|| {
                StoreError::Invalid(
                    "series are deleted by a selector, as in orders_total{user=\"ann\"}".to_owned(),
                )
            })?;
            parsed.push(ParsedDeletion {
                matchers,
                times: deletion.start_ms..=deletion.end_ms,
            });
        }
        Ok(Self(parsed))
    }

    pub(crate) fn iter(&self) -> std::slice::Iter<'_, ParsedDeletion> {
        self.0.iter()
    }

    /// Returns the times at which the stored series with these encoded labels is deleted.
    #[must_use]
    pub fn times_of(&self, encoded: &str) -> Vec<RangeInclusive<i64>> {
        // The fields of hosts, containers and custom metrics have no name.
        if self.0.is_empty() || value(encoded, NAME).is_empty() {
            return Vec::new();
        }
        let accepts = |matcher: &Matcher| {
            let is_hidden = matcher.name.starts_with(RESERVED_PREFIX);
            matcher.accepts(if is_hidden {
                ""
            } else {
                value(encoded, &matcher.name)
            })
        };
        self.0
            .iter()
            .filter(|deletion| deletion.matchers.iter().all(accepts))
            .map(|deletion| deletion.times.clone())
            .collect()
    }
}

/// Finds the samples that no query would return, because their series is deleted at their time.
pub struct DeletionCheck {
    deletions: Arc<[SeriesDeletion]>,
    /// Most samples are newer than all deletions, so these are parsed only when one is not.
    until_ms: i64,
    parsed: OnceCell<DeletedSeries>,
}

impl DeletionCheck {
    /// Why such a sample is refused.
    pub const REASON: &'static str = "the series was deleted for this time, and stays so";

    /// Uses the deletions that this broker knows now.
    pub fn new(partitions: &Partitions) -> Self {
        let deletions = partitions.series_deletions();
        Self {
            until_ms: deletions
                .iter()
                .map(|deletion| deletion.end_ms)
                .fold(i64::MIN, i64::max),
            deletions,
            parsed: OnceCell::new(),
        }
    }

    /// Whether the series with these encoded labels is deleted at a time in Unix milliseconds.
    #[inline]
    pub fn is_deleted(&self, series: &str, ms: i64) -> bool {
        // A deletion was checked before it was committed, so it can be parsed, and is fast enough for any series.
        let parse = || {
            DeletedSeries::parse(
                &self.deletions,
                &(i64::MIN..=i64::MAX),
                &Budget::unlimited(),
            )
            .unwrap_or_default()
        };
        ms <= self.until_ms
            && self
                .parsed
                .get_or_init(parse)
                .times_of(series)
                .iter()
                .any(|times| times.contains(&ms))
    }
}

/// The blocks that have none of the samples of some deletions.
#[derive(Default)]
pub(crate) struct CleanBlocks {
    deletions: Arc<[SeriesDeletion]>,
    file_names: BTreeSet<(PartitionId, String)>,
}

impl CleanBlocks {
    /// Rewrites the blocks of a partition that have deleted samples.
    pub async fn purge(
        &mut self,
        partition: &Arc<Partition>,
        deletions: &Arc<[SeriesDeletion]>,
    ) -> Result<(), TsdbError> {
        if deletions.is_empty() {
            return Ok(());
        }
        if self.deletions != *deletions {
            self.deletions = deletions.clone();
            self.file_names.clear();
        }

        let _guard = partition.series().compaction_lock.lock().await;
        for mut block in partition.series().tsdb.rewrites() {
            let meta = block.first_input();
            let key = (partition.id, meta.file_name());
            if self.file_names.contains(&key) || partition.stop.is_cancelled() {
                continue;
            }

            let deletions = deletions.clone();
            let (counts, block) = spawn_blocking_io(move || {
                let budget = Budget::unlimited();
                let deleted =
                    DeletedSeries::parse(&deletions, &(meta.min_ms..=meta.max_ms), &budget)
                        .map_err(io::Error::other)?;
                if deleted.0.is_empty() {
                    return Ok((None, block));
                }
                let counts = block
                    .delete(|encoded| deleted.times_of(encoded))
                    .map_err(io::Error::other)?;
                budget.check().map_err(io::Error::other)?;
                Ok((Some(counts), block))
            })
            .await?;

            match counts {
                Some(counts) if counts.changed > 0 => {
                    let needed_bytes = if counts.kept > 0 { block.bytes() } else { 0 };
                    rewrite_block(partition, block, needed_bytes).await?;
                }
                _ => {
                    self.file_names.insert(key);
                }
            }
        }
        Ok(())
    }
}
