//! Reads records: live, the newest of each topic, in the order of the log, and by time.
//!
//! A read returns the records of those requested topics that the caller may read. It is refused only if the caller's
//! rights cover no topic that the request could match.

use std::collections::BTreeMap;
use std::ops::Range;

use aklight_auth::Rights;
use aklight_common::{Offset, PartitionId, Pattern};
use tokio::sync::watch;

use super::Access;
use crate::error::StoreError;
use crate::history::{self, Grid, HistoryQuestion, Series};
use crate::partition::Partition;
use crate::read::live::{Live, Pushed, Take};
use crate::read::newest::{self, AllNewest, Newest};
use crate::read::scan::{Scan, TopicFilter};
use crate::read::span::{self, Names};
use crate::read::watch::Watch;
use crate::read::{Sink, barrier};

impl Access {
    /// Checks that the caller may read at least one topic that one of the patterns could match. Returns the caller's
    /// rights.
    ///
    /// # Errors
    /// When the caller may read none of them.
    pub fn check_reading(&self, patterns: &[Pattern]) -> Result<Rights, StoreError> {
        let first = patterns.first().map_or("#", Pattern::as_str);
        let allows = |rights: &Rights| {
            rights.is_unlimited() || patterns.iter().any(|one| !rights.readable(one).is_empty())
        };
        Ok(self.caller.check(format_args!("read {first}"), format_args!("read {first}"), allows)?)
    }

    /// Whether the caller may read a topic that matches the pattern. A refusal is not written to the audit log.
    #[must_use]
    pub fn may_read_any(&self, pattern: &Pattern) -> bool {
        self.caller.rights().is_ok_and(|rights| !rights.readable(pattern).is_empty())
    }

    /// Returns patterns for the topics that match one of `patterns` and that the caller may read.
    fn readable(&self, patterns: &[Pattern]) -> Result<Vec<Pattern>, StoreError> {
        let rights = self.check_reading(patterns)?;
        Ok(patterns.iter().flat_map(|pattern| rights.readable(pattern)).collect())
    }

    /// Returns the filter for a scan of the topics that match a pattern. It holds the caller's present rights.
    ///
    /// # Errors
    /// When the caller may read none of these topics.
    pub fn filter(&self, pattern: &Pattern) -> Result<TopicFilter, StoreError> {
        Ok(TopicFilter::new(pattern, self.check_reading(std::slice::from_ref(pattern))?))
    }

    /// Waits until this broker has caught up, so that it can return every record that any broker has already
    /// acknowledged or delivered to a client. If that cannot be confirmed within two seconds, the wait ends, and
    /// reads return the records that this broker has.
    pub async fn before_reading(&self, partition: Option<PartitionId>) {
        let partitions = self.store.partitions.iter();
        let wanted = |of: &&Partition| partition.is_none_or(|wanted| of.id == wanted);
        barrier::before_reading(partitions.filter(wanted)).await;
    }

    /// Returns a channel that changes whenever there are new records.
    #[must_use]
    pub fn commits(&self) -> watch::Receiver<u64> {
        self.store.partitions.commits.clone()
    }

    /// Returns the end of each partition: the offset after its last record.
    #[must_use]
    pub fn ends(&self) -> Vec<Offset> {
        self.store.partitions.ends()
    }

    /// Passes the next new records for the subscriptions of a connection to `sink`. Makes at most one read in each
    /// partition.
    ///
    /// # Errors
    /// When the log cannot be read at all, or the caller's credential was revoked.
    pub fn push(&self, live: &mut Live, sink: Sink<'_>) -> Result<Pushed, StoreError> {
        live.restrict(self.caller.rights()?);
        live.push(&self.store.partitions, sink)
    }

    /// Like [`Self::push`], but passes whole batches to `take`, which processes their records itself.
    ///
    /// # Errors
    /// When the log cannot be read at all, the caller's credential was revoked, or `take` fails.
    pub fn push_batches(&self, live: &mut Live, take: Take<'_>) -> Result<Pushed, StoreError> {
        live.restrict(self.caller.rights()?);
        live.push_batches(&self.store.partitions, take)
    }

    /// Starts to track which new batches hold records that match `pattern`. Pass the result to [`Self::push_watched`].
    #[must_use]
    pub fn watch(&self, pattern: Pattern) -> Watch {
        self.store.watches.watch(pattern)
    }

    /// Like [`Self::push_batches`], but skips most batches that have no matching record. `watches` must hold the result
    /// of `watch` for each subscription of the connection.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::push_batches`].
    pub fn push_watched(
        &self,
        live: &mut Live,
        watches: &mut [Watch],
        take: Take<'_>,
    ) -> Result<Pushed, StoreError> {
        live.restrict(self.caller.rights()?);
        crate::read::watch::push(watches, live, take)
    }

    /// Returns the number of records that the subscriptions of a connection have not reached yet.
    #[must_use]
    pub fn behind(&self, live: &Live) -> u64 {
        live.behind(&self.store.partitions)
    }

    /// Returns the topics that match one of the patterns, sorted by name. Each topic comes with the position of
    /// its newest record.
    ///
    /// # Errors
    /// When the caller may read none of these topics.
    pub fn newest(&self, patterns: &[Pattern]) -> Result<Vec<Newest>, StoreError> {
        Ok(newest::newest(&self.store.partitions, &self.readable(patterns)?))
    }

    /// Like [`Self::newest`], but for async tasks: it works in short steps, and other tasks can run between two steps.
    ///
    /// # Errors
    /// When the caller may read none of these topics.
    pub async fn newest_in_turns(&self, pattern: &Pattern) -> Result<AllNewest, StoreError> {
        let rights = self.check_reading(std::slice::from_ref(pattern))?;
        let mut all = AllNewest::default();
        for partition in self.store.partitions.iter() {
            for mut topics in partition.topics.search(pattern) {
                topics.retain(|(topic, _)| rights.may_read(topic.as_bytes()));
                all.add(partition, topics);
                tokio::task::yield_now().await;
            }
        }
        Ok(all)
    }

    /// Passes the records in `newest` to `sink`, in the order of the log. Returns the number of records passed.
    /// A record is left out if it was damaged or if retention has deleted it in the meantime.
    ///
    /// # Errors
    /// When the disk does not answer, or a stored record cannot be decoded.
    pub fn show(&self, newest: &[Newest], sink: Sink<'_>) -> Result<u64, StoreError> {
        // The rights are checked again, because they may be revoked during a long listing.
        let (rights, mut hidden) = (self.caller.rights()?, 0);
        let found =
            newest::show(&self.store.partitions, newest, &mut |partition, offset, record| {
                if rights.may_read(record.topic.as_bytes()) {
                    sink(partition, offset, record);
                } else {
                    hidden += 1;
                }
            })?;
        Ok(found - hidden)
    }

    /// Returns the topics that match a pattern, each with its number of records.
    ///
    /// # Errors
    /// When the caller may read none of these topics.
    pub async fn topics(&self, pattern: &Pattern) -> Result<BTreeMap<String, u64>, StoreError> {
        let rights = self.check_reading(std::slice::from_ref(pattern))?;
        let mut counts = BTreeMap::new();
        for partition in self.store.partitions.iter() {
            for topics in partition.topics.search(pattern) {
                for (topic, stats) in topics {
                    if rights.may_read(topic.as_bytes()) {
                        *counts.entry(topic).or_default() += stats.records;
                    }
                }
                tokio::task::yield_now().await;
            }
        }
        Ok(counts)
    }

    /// Returns the start positions for a scan that begins at a given offset. The scan covers either one
    /// partition or all partitions.
    ///
    /// # Errors
    /// When there is no such partition, or the offset was deleted.
    pub fn begin(
        &self,
        partition: Option<PartitionId>,
        offset: Offset,
    ) -> Result<Vec<(PartitionId, Offset)>, StoreError> {
        let partitions = &self.store.partitions;
        let asked: Vec<_> = match partition {
            None => partitions.iter().collect(),
            Some(id) => vec![partitions.find(id)?],
        };
        let deleted = asked.iter().filter(|partition| offset < partition.start());
        let deleted: Vec<_> = deleted
            .map(|partition| {
                let (id, start) = (partition.id, partition.start());
                format!("the first offset kept in partition {id} is {start}")
            })
            .collect();
        if !deleted.is_empty() {
            return Err(StoreError::OutOfRange(deleted.join("; ")));
        }
        Ok(asked.into_iter().map(|partition| (partition.id, offset)).collect())
    }

    /// Returns a scan of a partition, from an offset to the current end.
    ///
    /// # Errors
    /// When there is no such partition.
    pub fn scan<'a>(
        &'a self,
        partition: PartitionId,
        from: Offset,
        filter: &'a TopicFilter,
    ) -> Result<Scan<'a>, StoreError> {
        let partition = self.store.partitions.find(partition)?;
        Ok(Scan::new(partition, from, filter, &self.store.costly))
    }

    /// Prepares to read records by time. Selects the topics that match one of the patterns and had a record since
    /// `since_us` (microseconds since the Unix epoch). At most `budget` bytes are read from each partition.
    ///
    /// # Errors
    /// When the caller may read none of these topics.
    pub fn spans(
        &self,
        patterns: &[Pattern],
        since_us: u64,
        budget: usize,
    ) -> Result<Spans<'_>, StoreError> {
        let patterns = &self.readable(patterns)?;
        let prepare =
            |partition| (partition, Names::of(partition, patterns, since_us, &|_| true), budget);
        Ok(Spans(self.store.partitions.iter().map(prepare).collect()))
    }

    /// Returns the number of matching topics that had a record since `from_ms`. Only these topics get a line in
    /// the chart that [`Self::history`] returns.
    ///
    /// # Errors
    /// When the caller may read none of these topics.
    pub fn history_lines(&self, patterns: &[Pattern], from_ms: u64) -> Result<usize, StoreError> {
        Ok(history::lines(&self.store, &self.readable(patterns)?, from_ms))
    }

    /// Divides the period `span` (in Unix milliseconds) into at most `points` time steps for a chart.
    ///
    /// # Errors
    /// When the caller may read none of these topics.
    pub fn history_grid(
        &self,
        patterns: &[Pattern],
        span: Range<u64>,
        points: u64,
    ) -> Result<Grid, StoreError> {
        Ok(history::grid(&self.store, &self.readable(patterns)?, span, points))
    }

    /// Returns the values of the requested topics in a period. The values may come from a topic's rollups (summaries of
    /// its samples). The right to read the topic itself is enough for that.
    ///
    /// # Errors
    /// When the caller may read none of these topics, or the disk does not answer.
    pub fn history(&self, question: &HistoryQuestion) -> Result<Vec<Series>, StoreError> {
        let patterns = self.readable(&question.patterns)?;
        history::read(&self.store, &HistoryQuestion { patterns, ..question.clone() })
    }
}

/// A reader that selects records by time period. For each partition, the reader holds the topics to read and the number
/// of bytes that may still be read.
pub struct Spans<'a>(pub(super) Vec<(&'a Partition, Names, usize)>);

impl Spans<'_> {
    /// Passes the records that arrived within a period (microseconds since the Unix epoch) to `sink`, ordered by
    /// partition and offset. Returns whether all records of the period were read.
    ///
    /// # Errors
    /// When the disk does not answer.
    pub fn read(&mut self, span: &Range<u64>, sink: Sink<'_>) -> Result<bool, StoreError> {
        let mut whole = true;
        for (partition, names, budget) in &mut self.0 {
            whole &= span::walk(partition, names, span.clone(), budget, sink)?;
        }
        Ok(whole)
    }

    /// Like [`Self::read`], but stops in each partition once a record of every wanted topic was read, or at `round_us`
    /// microseconds after the first record that was read.
    ///
    /// # Errors
    /// When the disk does not answer.
    pub fn read_round(
        &mut self,
        span: &Range<u64>,
        round_us: u64,
        sink: Sink<'_>,
    ) -> Result<bool, StoreError> {
        let mut whole = true;
        for (partition, names, budget) in &mut self.0 {
            whole &=
                span::walk_one_round(partition, names, (span.clone(), round_us), budget, sink)?;
        }
        Ok(whole)
    }
}
