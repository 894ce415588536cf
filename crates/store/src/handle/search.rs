//! Searches the records of all partitions by their content and their time, and counts them.
//!
//! Each partition returns the positions of its first matches. They are merged by their times of arrival, and only the
//! records of the resulting page are read. A request has a limited time, and returns a cursor if that did not suffice.
//!
//! Invariant: following the cursors returns each matching record once, and those of a partition in order.

use std::collections::HashMap;
use std::ops::Range;
use std::time::Duration;

use aklight_auth::Permission;
use aklight_common::record::Record;
use aklight_common::{Offset, PartitionId, Pattern, boxed};
use aklight_partition::StoreError;
use aklight_partition::blocking::{block_on, run_cancellable};
use aklight_partition::read::barrier::ReadScope;
use aklight_partition::read::record_matcher::RecordMatcher;
use aklight_partition::read::remote;
use aklight_partition::read::search::{
    PartitionPage, RecordMatch, SearchOutput, SearchQuery, regex_budget,
};
use aklight_protocol::api::{
    LineCountRequest, LineCounts, RecordFilter, SearchCursor, SearchOrder, SearchProgress,
    StepCount,
};
use aklight_protocol::monitoring::log::event_time_us;
use futures_util::future::join_all;

use super::StoreHandle;

/// How long one request searches, unless it asks for less. Users then see progress, and other searches get their turn.
pub const SEARCH_TIME: Duration = Duration::from_secs(1);

/// A page ends when its records have this many bytes. JSON may take eight times as many.
const PAGE_BYTES: usize = 2 << 20;

/// Which records are searched for.
#[derive(Debug, Clone)]
pub struct SearchRequest {
    /// Their topics.
    pub patterns: Vec<Pattern>,
    /// Their content.
    pub filter: RecordFilter,
    /// When they were received, or printed if they are lines of a log. In microseconds since the Unix epoch.
    pub times_us: Range<u64>,
    /// The cursor of the previous page.
    pub cursor: Option<SearchCursor>,
    /// After how long the search stops. At most [`SEARCH_TIME`] is used.
    pub time_limit: Duration,
}

/// The permission to run searches, of which a broker has only a few. Its methods may block.
pub struct Searcher {
    handle: StoreHandle,
    /// The partitions to which the searches are limited, if they are.
    partitions: Option<Vec<PartitionId>>,
}

/// A record of a page, as it is passed to the caller.
pub struct FoundRecord<'a> {
    /// Its place in the page, from 0.
    pub index: usize,
    /// Its partition.
    pub partition: PartitionId,
    /// Its offset.
    pub offset: Offset,
    /// The record. Its time is that by which it was selected.
    pub record: Record<'a>,
}

/// The result of one partition.
struct SearchedPartition {
    id: PartitionId,
    page: PartitionPage,
}

/// A match that belongs to the merged page.
struct SelectedMatch {
    partition: PartitionId,
    found: RecordMatch,
}

impl StoreHandle {
    /// Runs `work` on another thread, when one of the permits for searches is free. It sees all records of `patterns`
    /// that were acknowledged before.
    ///
    /// # Errors
    /// That of `work`, or `Unavailable` if a partition cannot be reached.
    pub async fn search<T: Send + 'static, E: From<StoreError> + Send + 'static>(
        &self,
        patterns: &[Pattern],
        work: impl FnOnce(&Searcher) -> Result<T, E> + Send + 'static,
    ) -> Result<T, E> {
        self.read_barrier(ReadScope::Patterns(patterns)).await?;
        let permit = self.store.searches.acquire(self.principal.name()).await;

        let searcher = Searcher {
            handle: self.clone(),
            partitions: None,
        };
        run_cancellable(move |_| {
            // The permit is held until the search has ended, even if the client no longer waits for the response.
            let _permit = permit;
            work(&searcher)
        })
        .await?
    }

    /// Returns the partitions that have the logs of a pattern. If logs have a stream, those of `default` are omitted,
    /// so that nothing waits for them.
    #[must_use]
    pub fn log_partitions(&self, pattern: &Pattern) -> Vec<PartitionId> {
        let mut ids = self.covering_partitions(std::slice::from_ref(pattern));
        let is_default = |id: &PartitionId| self.store.partitions.is_default(*id);
        if !ids.iter().all(is_default) {
            ids.retain(|id| !is_default(id));
        }
        ids
    }

    /// Counts the lines for a log rule, in the partitions of which this broker is certain to see the newest lines.
    /// Consumers have permits of their own, so that other clients never delay them.
    ///
    /// # Errors
    /// `Invalid` if the request is, or its cursor is from before a restore. `Denied` if the principal may read none of
    /// the topics, and `Unavailable` if no partition can be read.
    #[boxed]
    pub async fn count_lines(&self, request: LineCountRequest) -> Result<LineCounts, StoreError> {
        let pattern = Pattern::new(&request.pattern)
            .map_err(|error| StoreError::Invalid(error.to_string()))?;
        let acl = self.authorize_read(std::slice::from_ref(&pattern))?;

        let ids = self.log_partitions(&pattern);
        let barriers = ids
            .iter()
            .map(|id| self.strict_read_barrier(ReadScope::Partitions(std::slice::from_ref(id))));
        let mut available = Vec::new();
        let mut unavailable_partitions = Vec::new();
        for (id, barrier) in ids.iter().zip(join_all(barriers).await) {
            match barrier {
                Ok(()) => available.push(*id),
                Err(error) if unavailable_partitions.len() + 1 == ids.len() => return Err(error),
                Err(_) => unavailable_partitions.push(id.0),
            }
        }
        let mut kept_positions = request.cursor.0.clone();
        kept_positions.retain(|id, _| unavailable_partitions.contains(id));

        let output = SearchOutput::LineCounts {
            step_us: request.step_ms.saturating_mul(1000),
        };
        let request = SearchRequest {
            patterns: vec![pattern],
            filter: RecordFilter {
                regex: Some(request.regex),
                ..RecordFilter::default()
            },
            times_us: request.from_ms.saturating_mul(1000)..u64::MAX,
            cursor: Some(request.cursor),
            time_limit: SEARCH_TIME,
        };

        let is_consumer = Pattern::new("alerts/#")
            .is_ok_and(|alerts| !acl.granted(Permission::Write, &alerts).is_empty());
        let permits = if is_consumer {
            &self.store.line_counts
        } else {
            &self.store.searches
        };
        let permit = permits.acquire(self.principal.name()).await;

        let searcher = Searcher {
            handle: self.clone(),
            partitions: Some(available),
        };
        let counted = run_cancellable(move |_| {
            let _permit = permit;
            searcher.count_steps(&request, output)
        });
        let (steps, mut progress) = counted.await??;
        progress.tail.0.extend(kept_positions);
        Ok(LineCounts {
            now_ms: self.now_ms(),
            steps,
            is_complete: progress.next.is_none() && unavailable_partitions.is_empty(),
            cursor: progress.tail,
            unavailable_partitions,
            has_gaps: progress.gaps,
        })
    }
}

impl Searcher {
    /// Returns the handle of the client that searches.
    #[must_use]
    pub const fn store(&self) -> &StoreHandle {
        &self.handle
    }

    /// Compiles a filter, for a caller that reads records itself.
    ///
    /// # Errors
    /// `Invalid` if an expression is not valid or too large.
    pub fn matcher(&self, filter: &RecordFilter) -> Result<RecordMatcher, StoreError> {
        RecordMatcher::new(filter, &regex_budget(self.handle.store.timestamps.clock()))
    }

    /// Finds a page of at most `limit` records, and passes them to `visit` in no particular order.
    ///
    /// # Errors
    /// `Invalid` if the filter is, `Denied` if the principal may read none of the topics, and the errors of reads.
    pub fn find(
        &self,
        request: &SearchRequest,
        order: SearchOrder,
        limit: usize,
        visit: &mut dyn FnMut(FoundRecord<'_>),
    ) -> Result<SearchProgress, StoreError> {
        let output = SearchOutput::Matches {
            order,
            limit: limit.max(1),
        };
        let mut partitions = self.search_partitions(request, output, order)?;
        let selected = merge(&mut partitions, order, limit);

        let positions: Vec<_> = selected
            .iter()
            .map(|selected| (selected.partition, Offset(selected.found.offset)))
            .collect();
        let indexes: HashMap<_, _> = positions.iter().copied().zip(0..).collect();
        let pass_on = |partition, offset, record: &Record<'_>| {
            let index = indexes[&(partition, offset)];
            let mut record = *record;
            record.time_us = selected[index].found.ingest_time_us;
            record.time_us = event_time_us(&record);
            visit(FoundRecord {
                index,
                partition,
                offset,
                record,
            });
        };
        let all_partitions = &self.handle.store.partitions;
        block_on(remote::read_at_positions(
            all_partitions,
            positions,
            pass_on,
        ))?;

        let mut progress = self.progress(request, &partitions, order);
        progress.whole |= is_full(&selected, limit);
        Ok(progress)
    }

    /// Counts the records in steps of `step_us` microseconds, from the oldest on. A step may be listed several times.
    ///
    /// # Errors
    /// Those of [`Self::find`].
    pub fn count(
        &self,
        request: &SearchRequest,
        step_us: u64,
    ) -> Result<(Vec<StepCount>, SearchProgress), StoreError> {
        self.count_steps(request, SearchOutput::Counts { step_us })
    }

    fn count_steps(
        &self,
        request: &SearchRequest,
        output: SearchOutput,
    ) -> Result<(Vec<StepCount>, SearchProgress), StoreError> {
        let partitions = self.search_partitions(request, output, SearchOrder::Oldest)?;
        let progress = self.progress(request, &partitions, SearchOrder::Oldest);
        let steps = partitions
            .into_iter()
            .flat_map(|partition| partition.page.counts);
        Ok((steps.collect(), progress))
    }

    /// Returns the results of the partitions that have one of the topics. So a cursor reveals nothing about the others.
    fn search_partitions(
        &self,
        request: &SearchRequest,
        output: SearchOutput,
        order: SearchOrder,
    ) -> Result<Vec<SearchedPartition>, StoreError> {
        let store = &self.handle.store;
        let mut query = SearchQuery {
            patterns: self.handle.readable(&request.patterns)?,
            filter: request.filter.clone(),
            times_us: request.times_us.clone(),
            output,
            position: None,
            time_limit_us: 0,
        };
        // A wrong expression is reported even if there is nothing to search.
        self.matcher(&request.filter)?;

        let clock = store.timestamps.clock();
        let time_limit_us = request.time_limit.min(SEARCH_TIME).as_micros() as u64;
        let deadline_us = clock.monotonic_us() + time_limit_us;
        let mut proxies = store.partitions.covering(&query.patterns);
        if let Some(ids) = &self.partitions {
            proxies.retain(|proxy| ids.contains(&proxy.id));
        }
        let mut searched = Vec::new();
        for (index, proxy) in proxies.iter().enumerate() {
            let cursor = request.cursor.as_ref();
            query.position = cursor.and_then(|cursor| cursor.0.get(&proxy.id.0).copied());
            if order == SearchOrder::Newest && cursor.is_some() && query.position.is_none() {
                continue;
            }

            // The merge needs progress in all partitions, so none may take the time of the later ones.
            let time_left_us = deadline_us.saturating_sub(clock.monotonic_us());
            query.time_limit_us = time_left_us / (proxies.len() - index) as u64;
            match block_on(proxy.query(&query)) {
                Ok(Some(page)) => searched.push(SearchedPartition { id: proxy.id, page }),
                Ok(None) => {}
                Err(_) if store.partitions.streams().is_deleted(proxy.id) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(searched)
    }

    /// Describes where a search continues. The matches that are still in `partitions` are left to the next page.
    fn progress(
        &self,
        request: &SearchRequest,
        partitions: &[SearchedPartition],
        order: SearchOrder,
    ) -> SearchProgress {
        let mut next = SearchCursor::default();
        let mut tail = SearchCursor::default();
        for partition in partitions {
            let id = partition.id.0;
            let position = partition.position(order);
            match order {
                SearchOrder::Newest => {
                    tail.0.insert(id, partition.page.end);
                    if !partition.is_exhausted() {
                        next.0.insert(id, position);
                    }
                }
                SearchOrder::Oldest => {
                    tail.0.insert(id, position);
                    next.0.insert(id, position);
                }
            }
        }

        let first_open = next_partition(partitions, order);
        let reached_us = first_open.map(|index| {
            let range_end_us = request.times_us.end.min(self.handle.now_us());
            let time_us = partitions[index].next_time_us(order);
            time_us.min(range_end_us).max(request.times_us.start)
        });
        SearchProgress {
            whole: first_open.is_none(),
            next: first_open.is_some().then_some(next),
            reached: reached_us.map(|us| us / 1000),
            tail,
            gaps: partitions.iter().any(|partition| partition.page.has_gaps),
        }
    }
}

impl SearchedPartition {
    /// Whether the range has no matches but those that were taken.
    fn is_exhausted(&self) -> bool {
        self.page.is_finished && self.page.matches.is_empty()
    }

    fn position(&self, order: SearchOrder) -> u64 {
        match (self.page.matches.front(), order) {
            (Some(next), SearchOrder::Newest) => next.offset + 1,
            (Some(next), SearchOrder::Oldest) => next.offset,
            (None, _) => self.page.position,
        }
    }

    /// Returns when the next match was received. If it is not found yet, that is the time which the search has reached.
    fn next_time_us(&self, order: SearchOrder) -> u64 {
        let unknown_us = match order {
            SearchOrder::Newest => u64::MAX,
            SearchOrder::Oldest => 0,
        };
        match self.page.matches.front() {
            Some(next) => next.ingest_time_us,
            None => self.page.reached_us.unwrap_or(unknown_us),
        }
    }
}

/// Returns the index of the partition that may have the next match.
fn next_partition(partitions: &[SearchedPartition], order: SearchOrder) -> Option<usize> {
    let open = (0..partitions.len()).filter(|index| !partitions[*index].is_exhausted());
    let time_us = |index: &usize| partitions[*index].next_time_us(order);
    match order {
        SearchOrder::Newest => open.max_by_key(time_us),
        SearchOrder::Oldest => open.min_by_key(time_us),
    }
}

/// Takes the matches of a page. It ends where a partition has not been searched, which may have the next one.
fn merge(
    partitions: &mut [SearchedPartition],
    order: SearchOrder,
    limit: usize,
) -> Vec<SelectedMatch> {
    let mut selected = Vec::new();
    while !is_full(&selected, limit)
        && let Some(index) = next_partition(partitions, order)
        && let Some(found) = partitions[index].page.matches.pop_front()
    {
        let partition = partitions[index].id;
        selected.push(SelectedMatch { partition, found });
    }
    selected
}

fn is_full(selected: &[SelectedMatch], limit: usize) -> bool {
    let bytes: usize = selected.iter().map(|selected| selected.found.bytes).sum();
    selected.len() >= limit || bytes >= PAGE_BYTES
}
