//! Searches one partition for the records that meet conditions, without an index of their content.
//!
//! The indexes of times and topics narrow the search to a range of offsets, and skip blocks within it. The log can only
//! be read forwards, so a search for the newest records reads spans of growing size, from the end backwards. A search
//! returns only positions or counts. It stops when its time is used up, and says where it continues.
//!
//! A line of a log is selected by the time at which it was printed, and may have arrived much later. The lines of one
//! topic arrive in order, so the range ends where each topic has passed the requested time.
//!
//! Invariant: every search moves its position, however little time it has.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::budget::{Budget, BudgetError};
use aklight_common::record::Record;
use aklight_common::text::quote_line;
use aklight_common::{Offset, Pattern};
use aklight_log::{Batch, TopicSearch};
use aklight_protocol::api::{LinePosition, QuotedLine, RecordFilter, SearchOrder, StepCount};
use aklight_protocol::monitoring::log::{LOGS_PREFIX, OWN_HEADER, SKIPPED_HEADER, event_time_us};
use serde::{Deserialize, Serialize};

use super::ingest_time::IngestTimes;
use super::reader::{self, ReadAheadSize};
use super::record_matcher::RecordMatcher;
use super::time_range::{TopicSet, offset_for_time, offsets_at_time, spans_lost_partition};
use crate::blocking::run_blocking;
use crate::error::StoreError;
use crate::partition::Partition;
use crate::partition::query::PartitionQuery;

/// A search fails after this time, or skips the record that has taken it. It usually stops long before.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A search for the oldest records looks at the clock whenever it has tested this many bytes.
const UNCHECKED_BYTES_MAX: usize = 16 << 10;

/// The memory for the regular expressions of a search, in bytes.
const REGEX_BYTES_MAX: usize = 64 << 20;

/// The number of offsets in the first span of a search for the newest records.
const FIRST_SPAN_OFFSETS: u64 = 256;

/// A span that has more bytes is abandoned for a smaller one, because nothing can be returned until its end is read.
const SPAN_BYTES_MAX: usize = 16 << 20;

/// The next span is this many times as long, unless it would then be expected to exceed half of that limit.
const SPAN_GROWTH: u64 = 4;

/// How far the lines of one topic may be out of order, in microseconds. It allows for the batches of several threads or
/// processes of an application.
const DISORDER_US_MAX: u64 = 60_000_000;

/// The part of a search's time in which it looks for the end of late lines. After that, it reads up to the log's end.
const LATE_LINES_TIME_DIVISOR: u64 = 4;

/// Counting stops when it has this many results, which then take about a megabyte.
const STEP_COUNTS_MAX: usize = 2000;

/// What a search returns.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum SearchOutput {
    /// The positions of the first records.
    Matches {
        /// Which records are the first.
        order: SearchOrder,
        /// Their maximum number.
        limit: usize,
    },
    /// The number of records in each step, from the oldest on.
    Counts {
        /// The length of a step in microseconds. The first one begins with the range.
        step_us: u64,
    },
    /// The counts for a log rule: for each topic and by the time of arrival, without AKLight's own lines.
    LineCounts {
        /// As in [`Self::Counts`].
        step_us: u64,
    },
}

/// A search in one partition.
#[derive(Serialize, Deserialize)]
pub struct SearchQuery {
    /// Selects the topics.
    pub patterns: Vec<Pattern>,
    /// Selects the records by their content.
    pub filter: RecordFilter,
    /// Selects them by their times, in microseconds since the Unix epoch.
    pub times_us: Range<u64>,
    /// What is returned.
    pub output: SearchOutput,
    /// The position of the previous page, if there was one.
    pub position: Option<u64>,
    /// After how many microseconds the search stops.
    pub time_limit_us: u64,
}

/// A record that a search has found.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct RecordMatch {
    /// Its offset.
    pub offset: u64,
    /// When it was received, in microseconds since the Unix epoch.
    pub ingest_time_us: u64,
    /// The size of its key, payload and headers.
    pub bytes: usize,
}

/// The result of a [`SearchQuery`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct PartitionPage {
    /// In the order of the search.
    pub matches: VecDeque<RecordMatch>,
    /// The steps that have records.
    pub counts: Vec<StepCount>,
    /// Where the search continues: at this offset, or before it if it looks for the newest records.
    pub position: u64,
    /// Whether the range has no further records.
    pub is_finished: bool,
    /// When the records at `position` were received, if any were read.
    pub reached_us: Option<u64>,
    /// The end of the partition when the search began.
    pub end: u64,
    /// Whether records were skipped because they are corrupt or deleted, or an expression has taken too long for them.
    pub has_gaps: bool,
}

impl PartitionQuery for SearchQuery {
    const NAME: &'static str = "search";
    /// `None` if the partition has none of the topics, and cannot have lost them.
    type Output = Option<PartitionPage>;

    fn timeout(&self) -> Duration {
        TIMEOUT + Duration::from_secs(5)
    }

    async fn run(&self, replica: &Arc<Partition>) -> Result<Self::Output, StoreError> {
        run_blocking(|| self.search(replica))
    }
}

/// Returns the budget of a search's regular expressions.
#[must_use]
pub fn regex_budget(clock: aklight_common::clock::SharedClock) -> Budget {
    Budget::new(clock, TIMEOUT, REGEX_BYTES_MAX)
}

impl SearchQuery {
    fn search(&self, partition: &Partition) -> Result<Option<PartitionPage>, StoreError> {
        let started_us = partition.clock().monotonic_us();
        // The end is read first, so that the topics of all records before it are known.
        let end = partition.end();
        let times = IngestTimes::new(partition);
        let last_offsets = self.last_offsets(partition, &times);
        let Some(last) = last_offsets.values().max() else {
            let from = Offset(self.position.unwrap_or(0));
            if !spans_lost_partition(partition, from, self.times_us.start)? {
                return Ok(None);
            }
            return Ok(Some(PartitionPage {
                position: end.0,
                is_finished: true,
                end: end.0,
                has_gaps: true,
                ..PartitionPage::default()
            }));
        };

        let topics = TopicSet::new(last_offsets.keys().cloned());
        let is_selected = |topic: &str| topics.contains(topic.as_bytes());
        let mut search = PartitionSearch {
            query: self,
            partition,
            topics: &topics,
            matcher: RecordMatcher::new(&self.filter, &regex_budget(partition.clock()))?,
            times,
            reader: BatchReader::new(partition, &is_selected),
            started_us,
        };

        let topics_end = end.min(last.next());
        let mut page = match self.output {
            SearchOutput::Matches {
                order: SearchOrder::Newest,
                limit,
            } => {
                let before = match self.position {
                    Some(position) => Offset(position).min(topics_end),
                    None => search.range_end(last_offsets, topics_end)?,
                };
                let start = offset_for_time(partition, partition.start(), self.times_us.start)?;
                search.newest(start..before, limit)?
            }
            _ => {
                let start = match self.position {
                    // Only rules are certain to read a current replica, and they must not wait for the log to catch up.
                    Some(position)
                        if position > end.0
                            && matches!(self.output, SearchOutput::LineCounts { .. }) =>
                    {
                        let text = "the cursor is beyond the end of the log, as after a restore: count again without it";
                        return Err(StoreError::Invalid(text.to_owned()));
                    }
                    Some(position) => Offset(position),
                    None => offset_for_time(partition, partition.start(), self.times_us.start)?,
                };
                let range_end = search.range_end(last_offsets, topics_end)?;
                let mut page = search.oldest(start..range_end)?;
                // Otherwise retention would overtake the position of a topic that gets no records.
                if page.is_finished && range_end == topics_end {
                    page.position = page.position.max(end.0);
                }
                page
            }
        };
        if !page.is_finished && page.reached_us.is_none() {
            page.reached_us = search.time_at(Offset(page.position));
        }
        page.end = end.0;
        page.has_gaps = search.reader.has_gaps;
        Ok(Some(page))
    }

    /// Returns the topics that may have records in the range, each with the offset of its newest record.
    fn last_offsets(
        &self,
        partition: &Partition,
        times: &IngestTimes<'_>,
    ) -> HashMap<String, Offset> {
        let last_time_us_min = times.last_time_us_min(self.times_us.start);
        self.patterns
            .iter()
            .flat_map(|pattern| partition.topics.matching(pattern))
            .filter(|(_, stats)| stats.last_time_us >= last_time_us_min)
            .map(|(topic, stats)| (topic, Offset(stats.last)))
            .collect()
    }
}

/// Reads batches forwards, and skips the blocks that have none of some topics.
struct BatchReader<'a> {
    partition: &'a Partition,
    index: TopicSearch<'a>,
    read_ahead: ReadAheadSize,
    has_gaps: bool,
}

/// Consecutive batches. The first may begin before `from`, and the last may end after the requested range.
struct BatchRun {
    from: Offset,
    batches: Vec<Batch>,
}

impl<'a> BatchReader<'a> {
    fn new(partition: &'a Partition, is_selected: &'a (dyn Fn(&str) -> bool + Sync)) -> Self {
        Self {
            partition,
            index: partition.log.topic_search(is_selected),
            read_ahead: ReadAheadSize::default(),
            has_gaps: false,
        }
    }

    /// Reads the next batches of a range, and moves its start past them.
    fn read(&mut self, offsets: &mut Range<Offset>) -> Result<BatchRun, StoreError> {
        let next = offsets.start;
        let candidate = self.index.next(next, offsets.end);
        let from = if self.partition.is_indexed(next) {
            candidate
        } else {
            next
        };

        if from >= offsets.end {
            offsets.start = offsets.end;
            let batches = Vec::new();
            return Ok(BatchRun { from, batches });
        }

        // The log returns only batches that end within the range of a read, but that of a search may end in a batch.
        let bytes_max = self.read_ahead.next(next, from);
        let read =
            reader::read_with_byte_limit(self.partition, from, self.partition.end(), bytes_max);
        let (batches, resume) = match read {
            Ok(mut batches) => {
                batches.retain(|batch| batch.header.base_offset < offsets.end);
                let end = batches.last().map(|last| last.header.end_offset());
                (batches, end.unwrap_or(offsets.end))
            }
            Err(StoreError::Gap(gap)) => {
                self.has_gaps = true;
                (Vec::new(), gap.resume)
            }
            Err(error) => return Err(error),
        };
        offsets.start = resume.max(from.next()).min(offsets.end);
        Ok(BatchRun { from, batches })
    }
}

struct PartitionSearch<'a> {
    query: &'a SearchQuery,
    partition: &'a Partition,
    topics: &'a TopicSet,
    matcher: RecordMatcher,
    times: IngestTimes<'a>,
    reader: BatchReader<'a>,
    /// By the monotonic clock.
    started_us: u64,
}

/// What one read has passed.
struct ReadSummary {
    bytes: usize,
    /// When its first and its last batch were received, if it had any.
    first_time_us: Option<u64>,
    last_time_us: Option<u64>,
}

impl PartitionSearch<'_> {
    fn elapsed_us(&self) -> u64 {
        self.partition.clock().monotonic_us() - self.started_us
    }

    fn is_out_of_time(&self) -> bool {
        self.elapsed_us() >= self.query.time_limit_us
    }

    /// Returns the offset from which no record is within the requested times.
    fn range_end(
        &self,
        mut last_offsets: HashMap<String, Offset>,
        end: Offset,
    ) -> Result<Offset, StoreError> {
        let to_us = self.query.times_us.end;
        let mut received_end = self.partition.start();
        for range in self.times.ranges() {
            let offset = if range.ingest_max_us < to_us {
                range.end
            } else {
                // Lost records are included, so that the search reports them.
                let offsets = offsets_at_time(self.partition, range.from, to_us)?;
                offsets.end.min(range.end)
            };
            if offset > range.from {
                received_end = offset;
            }
        }

        last_offsets.retain(|topic, last| topic.starts_with(LOGS_PREFIX) && *last >= received_end);
        self.late_lines_end(last_offsets, received_end.min(end)..end)
    }

    /// Returns the end of the lines in `offsets` that were printed before the requested times end. `pending` has the
    /// topics that may have such lines.
    fn late_lines_end(
        &self,
        mut pending: HashMap<String, Offset>,
        mut offsets: Range<Offset>,
    ) -> Result<Offset, StoreError> {
        let to_us = self.query.times_us.end;
        let mut late_end = offsets.start;
        while !pending.is_empty() && !offsets.is_empty() {
            if self.elapsed_us() >= self.query.time_limit_us / LATE_LINES_TIME_DIVISOR {
                return Ok(offsets.end);
            }

            let is_pending = |topic: &str| pending.contains_key(topic);
            let run = BatchReader::new(self.partition, &is_pending).read(&mut offsets)?;
            for batch in &run.batches {
                for record in reader::records(batch, run.from) {
                    let (offset, record) = record?;
                    let Some(last) = pending.get(record.topic) else {
                        continue;
                    };
                    let time_us = event_time_us(&self.with_ingest_time(offset, record));
                    if time_us < to_us {
                        late_end = offset.next().min(offsets.end);
                    }
                    if offset >= *last || time_us >= to_us.saturating_add(DISORDER_US_MAX) {
                        pending.remove(record.topic);
                    }
                }
            }
        }
        Ok(late_end)
    }

    /// Returns when the batch at an offset was received, if it can be read.
    fn time_at(&self, offset: Offset) -> Option<u64> {
        let batches =
            reader::read_with_byte_limit(self.partition, offset, self.partition.end(), 1).ok()?;
        batches.first().map(|batch| self.batch_time_us(batch))
    }

    fn batch_time_us(&self, batch: &Batch) -> u64 {
        let header = &batch.header;
        self.times
            .ingest_time_us(header.base_offset, header.first_time_us)
    }

    fn with_ingest_time<'r>(&self, offset: Offset, record: Record<'r>) -> Record<'r> {
        Record {
            time_us: self.times.ingest_time_us(offset, record.time_us),
            ..record
        }
    }

    /// Returns the time by which a record is selected, or `None` if it is not.
    fn selected_time_us(&self, record: &Record<'_>) -> Option<u64> {
        let time_us = if matches!(self.query.output, SearchOutput::LineCounts { .. }) {
            let is_own = [OWN_HEADER, SKIPPED_HEADER]
                .iter()
                .any(|name| record.attributes.header(name).is_some());
            (!is_own).then_some(record.time_us)?
        } else {
            event_time_us(record)
        };
        self.query.times_us.contains(&time_us).then_some(time_us)
    }

    /// Reads the next batches of a range, and moves its start past them. Passes each matching record to `visit`, with
    /// the time by which it was selected.
    fn read_matches(
        &mut self,
        offsets: &mut Range<Offset>,
        visit: &mut dyn FnMut(Offset, &Record<'_>, u64),
    ) -> Result<ReadSummary, StoreError> {
        let BatchRun { from, mut batches } = self.reader.read(offsets)?;
        if let Some(stop) = self.visit_matches(&batches, from..offsets.end, visit)? {
            offsets.start = stop;
            batches.retain(|batch| batch.header.base_offset < stop);
        }

        let time_of = |batch| self.batch_time_us(batch);
        let mut with_records = batches.iter().filter(|batch| batch.header.records > 0);
        let first_time_us = with_records.next().map(time_of);
        Ok(ReadSummary {
            bytes: batches.iter().map(Batch::uncompressed_len).sum(),
            first_time_us,
            last_time_us: with_records.next_back().map(time_of).or(first_time_us),
        })
    }

    /// Returns the offset at which it has stopped, if the time is used up. An expression can take seconds for one
    /// record. A search for the newest records cannot stop here, because it reads its spans forwards.
    fn visit_matches(
        &mut self,
        batches: &[Batch],
        offsets: Range<Offset>,
        visit: &mut dyn FnMut(Offset, &Record<'_>, u64),
    ) -> Result<Option<Offset>, StoreError> {
        let can_stop = !matches!(
            self.query.output,
            SearchOutput::Matches {
                order: SearchOrder::Newest,
                ..
            }
        );
        let topics = self.topics;
        let mut unchecked_bytes = 0;
        for batch in batches {
            if !topics.may_match_batch(batch) || !self.matcher.may_match_batch(batch) {
                continue;
            }
            for record in
                reader::filtered_records(batch, offsets.start, |topic| topics.contains(topic))
            {
                let (offset, record) = record?;
                if offset >= offsets.end {
                    break;
                }
                unchecked_bytes += record.payload.len();

                match self.matcher.matches(&record) {
                    Ok(true) => {
                        let record = self.with_ingest_time(offset, record);
                        if let Some(time_us) = self.selected_time_us(&record) {
                            visit(offset, &record, time_us);
                        }
                    }
                    Ok(false) => {}
                    Err(BudgetError::Time(_)) if can_stop => {
                        self.reader.has_gaps = true;
                        return Ok(Some(offset.next()));
                    }
                    Err(error) => return Err(error.into()),
                }

                if can_stop && unchecked_bytes >= UNCHECKED_BYTES_MAX {
                    unchecked_bytes = 0;
                    if self.is_out_of_time() {
                        return Ok(Some(offset.next()));
                    }
                }
            }
        }
        Ok(None)
    }

    fn newest(
        &mut self,
        mut offsets: Range<Offset>,
        limit: usize,
    ) -> Result<PartitionPage, StoreError> {
        let mut page = PartitionPage::default();
        let mut span_offsets = FIRST_SPAN_OFFSETS;
        while !offsets.is_empty() {
            let span_start = Offset(offsets.end.0.saturating_sub(span_offsets)).max(offsets.start);
            let mut unread = span_start..offsets.end;
            let missing = limit - page.matches.len();

            let mut found = VecDeque::new();
            let mut bytes = 0;
            let mut first_time_us = None;
            while !unread.is_empty() && bytes <= SPAN_BYTES_MAX {
                let read = self.read_matches(&mut unread, &mut |offset, record, _| {
                    found.push_front(RecordMatch::new(offset, record));
                    found.truncate(missing);
                })?;
                bytes += read.bytes;
                first_time_us = first_time_us.or(read.first_time_us);
            }
            if !unread.is_empty() {
                span_offsets = ((unread.start.0 - span_start.0) / SPAN_GROWTH).max(1);
                continue;
            }

            page.matches.append(&mut found);
            if let Some(oldest) = page.matches.get(limit - 1) {
                offsets.end = Offset(oldest.offset);
                page.reached_us = Some(oldest.ingest_time_us);
                break;
            }
            offsets.end = span_start;
            page.reached_us = first_time_us.or(page.reached_us);
            if self.is_out_of_time() {
                break;
            }
            if bytes as u64 * SPAN_GROWTH <= SPAN_BYTES_MAX as u64 / 2 {
                span_offsets = span_offsets.saturating_mul(SPAN_GROWTH);
            }
        }

        page.position = offsets.end.0;
        page.is_finished = offsets.is_empty();
        Ok(page)
    }

    fn oldest(&mut self, mut offsets: Range<Offset>) -> Result<PartitionPage, StoreError> {
        let mut page = PartitionPage::default();
        let mut counter = StepCounter {
            query: self.query,
            partition: self.partition.id.0,
            counts: BTreeMap::new(),
        };
        let limit = match self.query.output {
            SearchOutput::Matches { limit, .. } => limit,
            _ => 0,
        };

        while !offsets.is_empty() {
            let read = self.read_matches(&mut offsets, &mut |offset, record, time_us| {
                counter.add(offset, record, time_us);
                if page.matches.len() < limit {
                    page.matches.push_back(RecordMatch::new(offset, record));
                }
            })?;
            page.reached_us = read.last_time_us.or(page.reached_us);

            if let Some(newest) = page.matches.back()
                && page.matches.len() == limit
            {
                offsets.start = Offset(newest.offset).next();
                page.reached_us = Some(newest.ingest_time_us);
                break;
            }
            if self.is_out_of_time() || counter.counts.len() >= STEP_COUNTS_MAX {
                break;
            }
        }

        page.counts = counter.counts.into_values().map(Step::into_count).collect();
        page.position = offsets.start.0;
        page.is_finished = offsets.is_empty();
        Ok(page)
    }
}

impl RecordMatch {
    fn new(offset: Offset, record: &Record<'_>) -> Self {
        Self {
            offset: offset.0,
            ingest_time_us: record.time_us,
            bytes: record.key.len() + record.payload.len() + record.attributes.size(),
        }
    }
}

/// Counts matching records, if the search is for counts.
struct StepCounter<'a> {
    query: &'a SearchQuery,
    partition: u32,
    counts: BTreeMap<StepKey, Step>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct StepKey {
    start_us: u64,
    /// Empty unless each topic is counted separately.
    topic: String,
}

struct Step {
    count: StepCount,
    /// The beginning of the newest line. It is quoted only at the end, because most lines are replaced by later ones.
    newest_payload: Vec<u8>,
}

impl StepCounter<'_> {
    fn add(&mut self, offset: Offset, record: &Record<'_>, time_us: u64) {
        /// A quote has fewer characters.
        const QUOTED_BYTES_MAX: usize = 2 << 10;

        let (step_us, topic) = match self.query.output {
            SearchOutput::Matches { .. } => return,
            SearchOutput::Counts { step_us } => (step_us, ""),
            SearchOutput::LineCounts { step_us } => (step_us, record.topic),
        };
        let start_us = time_us - (time_us - self.query.times_us.start) % step_us.max(1);
        let position = LinePosition {
            partition: self.partition,
            offset: offset.0,
        };

        let key = StepKey {
            start_us,
            topic: topic.to_owned(),
        };
        let step = self.counts.entry(key).or_insert_with(|| Step {
            count: StepCount {
                start_ms: start_us / 1000,
                count: 0,
                newest: (!topic.is_empty()).then(|| QuotedLine {
                    topic: topic.to_owned(),
                    position,
                    text: String::new(),
                }),
            },
            newest_payload: Vec::new(),
        });
        step.count.count += 1;
        if let Some(newest) = &mut step.count.newest {
            newest.position = position;
            let quoted_bytes = record.payload.len().min(QUOTED_BYTES_MAX);
            record.payload[..quoted_bytes].clone_into(&mut step.newest_payload);
        }
    }
}

impl Step {
    fn into_count(mut self) -> StepCount {
        if let Some(newest) = &mut self.count.newest {
            newest.text = quote_line(&self.newest_payload);
        }
        self.count
    }
}
