//! Reads the samples of a selector from the log.
//!
//! The log is indexed by the time at which records were received, and a query selects by the time at which they were
//! measured. So a read begins earlier if the sender's clock is ahead, and goes on until each series has a sample after
//! the query's end. Samples that waited in a sender for hours are found too.
//!
//! A day of 50 containers has four million samples of one metric. If a selector has many samples and the query does not
//! need all of them, the log is read only at some probe times, for one sampling interval each. The result is the same
//! as if Prometheus had scraped at these times. Rollups cannot be used for this, because they hold no counters. The
//! hourly values of the 30-day rollups are used only for the period that retention has deleted.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;

use aklight_common::record::Record;
use aklight_promql::{Error, EvalSteps, Querier, RequiredSamples, Sample, SelectRequest, Series};
use aklight_store::TimeRangeReader;
use foldhash::fast::RandomState;

use super::catalog::{MatchedSeries, SKEW_MS_MAX, SampleSource, SeriesCatalog, SeriesFilter};
use super::{Deadline, store_error};

/// All samples of a selector are read if they are within these two limits: per series, and in total. The first limit is
/// a day of samples at 15-second intervals. The second is half an hour of 50 containers. Reading either takes about a
/// tenth of a second.
const EXACT_PER_SERIES_MAX: i64 = 6_000;
const EXACT_MAX: i64 = 100_000;

/// The maximum number of points in time at which the log is sampled if a selector exceeds the limits above. For a query
/// over a day, that is one every five minutes.
const PROBES_MAX: i64 = 300;

/// The maximum number of samples that a query reads. They take 48 MB.
const SAMPLES_MAX: usize = 2_000_000;

/// The maximum number of bytes that one read takes from a partition. That is about a second of work.
const BYTES_MAX: usize = 2 << 30;

/// The number of bytes that the first search for late samples reads. Each further search reads four times as many.
const LATE_BYTES_FIRST: usize = 64 << 10;

/// The usual limit of the time between measuring a sample and receiving it. Prometheus sends every five seconds.
const DELAY_MS: i64 = 10_000;

/// A container's series has ended when it has had no sample for this long, and for three intervals. Otherwise a removed
/// container would be shown for five more minutes.
const STALENESS_MS_MIN: i64 = 10_000;

const HOUR_MS: u32 = 3_600_000;

/// The topics that must be read further, because no sample after the query's last step was found in them yet.
type PendingTopics<'a> = HashSet<&'a str, RandomState>;

/// Supplies the PromQL evaluator with samples from the log, for one query.
pub(super) struct LogQuerier<'a> {
    deadline: Deadline<'a>,
    /// The number of samples that may still be read.
    budget_left: usize,
    /// Whether samples were left out, or retention has deleted some.
    pub(super) is_downsampled: bool,
}

/// Series that are read together, because they have similar intervals and clocks.
struct SeriesGroup<'a, 'log> {
    querier: &'a mut LogQuerier<'log>,
    selection: &'a SelectRequest<'a>,
    found: &'a [MatchedSeries],
    /// For each topic, the indexes of its series in `found`.
    indexes: HashMap<&'a str, Vec<usize>, RandomState>,
    samples: Vec<Vec<Sample>>,
    /// Thins out the samples: only the last one in each interval of this length is kept. 0 keeps all samples.
    spacing_ms: i64,
}

impl<'a> LogQuerier<'a> {
    pub(super) const fn new(deadline: Deadline<'a>) -> Self {
        Self { deadline, budget_left: SAMPLES_MAX, is_downsampled: false }
    }
}

impl Querier for LogQuerier<'_> {
    fn select(&mut self, selection: &SelectRequest<'_>) -> Result<Vec<Series>, Error> {
        let (SelectRequest { matchers, from_ms, .. }, deadline) = (*selection, self.deadline);
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for found in SeriesCatalog::find(
            deadline.store,
            SeriesFilter { matchers, from_ms, is_one_per_name: false, deadline },
        )? {
            let is_alert = matches!(found.sample_source, SampleSource::Alert(_));
            let group_key = (found.interval_ms.ilog2(), skew_ms(&found).signum(), is_alert);
            groups.entry(group_key).or_default().push(found);
        }
        let mut all = Vec::new();
        for found in groups.into_values() {
            let samples = SeriesGroup::new(self, selection, &found).read()?;
            all.extend(
                found
                    .into_iter()
                    .zip(samples)
                    .map(|(it, samples)| Series { labels: it.labels, samples }),
            );
        }
        Ok(all)
    }

    fn check_time(&self) -> Result<(), Error> {
        self.deadline.check()
    }
}

/// Returns how far the sender's clock is ahead of the broker's. Returns 0 if the difference is within `DELAY_MS`,
/// because a normal delivery delay can explain that.
fn skew_ms(found: &MatchedSeries) -> i64 {
    let skew_ms = found.newest.map_or(0, |newest| newest.ms - found.received_ms);
    if skew_ms.abs() > DELAY_MS { skew_ms.clamp(-SKEW_MS_MAX, SKEW_MS_MAX) } else { 0 }
}

fn in_us(ms: Range<i64>) -> Range<u64> {
    let us = |ms: i64| ms.max(0).cast_unsigned().saturating_mul(1000);
    us(ms.start)..us(ms.end)
}

fn too_many_samples() -> Error {
    Error::Failed(
        "the query reads too many samples: select fewer series, or a shorter time".to_owned(),
    )
}

impl<'a, 'log> SeriesGroup<'a, 'log> {
    fn new(
        querier: &'a mut LogQuerier<'log>,
        selection: &'a SelectRequest<'a>,
        found: &'a [MatchedSeries],
    ) -> Self {
        let mut indexes = HashMap::<_, Vec<_>, _>::default();
        for (index, found) in found.iter().enumerate() {
            indexes.entry(found.topic.as_str()).or_default().push(index);
        }
        Self {
            querier,
            selection,
            found,
            indexes,
            samples: vec![Vec::new(); found.len()],
            spacing_ms: 0,
        }
    }

    /// Returns the samples of each series.
    fn read(mut self) -> Result<Vec<Vec<Sample>>, Error> {
        let SelectRequest { steps, from_ms, hints, .. } = *self.selection;
        if matches!(self.found[0].sample_source, SampleSource::Alert(_)) {
            return self.read_alerts();
        }
        if hints == RequiredSamples::Last && steps.step_ms().is_none() {
            self.take_newest();
        }
        let interval_ms = self.found.iter().map(|it| it.interval_ms).max().unwrap_or(1);
        let span_ms = steps.last_ms() - from_ms;
        let count = span_ms / interval_ms;
        let is_over_limit = count > EXACT_PER_SERIES_MAX
            || count.saturating_mul(self.indexes.len() as i64) > EXACT_MAX;
        let spacing_ms = spacing_ms(steps, span_ms).max(2 * interval_ms);
        if is_over_limit && hints != RequiredSamples::All && spacing_ms < span_ms {
            (self.spacing_ms, self.querier.is_downsampled) = (spacing_ms, true);
            self.read_probes(interval_ms + interval_ms / 2)?;
        } else {
            // An earlier record may hold a later sample than the newest record does.
            let lead_ms = |it: &MatchedSeries| {
                let lead_ms = it.backfill.map_or(0, |marker| marker.max_ms - it.received_ms);
                lead_ms.min(SKEW_MS_MAX).max(skew_ms(it))
            };
            let ahead_ms = self.found.iter().map(lead_ms).max().unwrap_or_default().max(0);
            self.read_to_end(&self.topics(), from_ms - ahead_ms - DELAY_MS)?;
        }
        self.read_hourly_rollups()?;
        self.found
            .iter()
            .zip(&mut self.samples)
            .for_each(|(found, samples)| add_staleness_markers(found, samples));
        Ok(self.samples)
    }

    fn topics(&self) -> Vec<&'a str> {
        self.indexes.keys().copied().collect()
    }

    /// Takes the sample in each topic's newest record, unless it is later than the query's time. Such a topic need not
    /// be read from the log. A record that arrived late is not used, because it may not hold the newest sample.
    fn take_newest(&mut self) {
        let at_ms = self.selection.steps.last_ms();
        self.indexes.retain(|_, indexes| {
            let newest = |index: &usize| {
                let found = &self.found[*index];
                let is_newest =
                    |it: &Sample| found.backfill.is_none_or(|marker| marker.max_ms <= it.ms);
                found.newest.filter(|it| it.ms <= at_ms && skew_ms(found) == 0 && is_newest(it))
            };
            let is_resolved = indexes.iter().all(|index| newest(index).is_some());
            indexes.iter().for_each(|index| self.samples[*index].extend(newest(index)));
            !is_resolved
        });
    }

    /// Adds the samples of a record, if they were measured between `from_ms` and the query's last step. Returns whether
    /// they were measured after the last step.
    fn add_record(&mut self, record: &Record<'_>, from_ms: i64) -> bool {
        let (last_ms, mut is_later) = (self.selection.steps.last_ms(), false);
        let bucket = |sample: &Sample| (last_ms - sample.ms).checked_div(self.spacing_ms);
        for index in self.indexes.get(record.topic).into_iter().flatten() {
            let Some(mut sample) = self.found[*index].sample_source.sample(record) else {
                continue;
            };
            sample.spacing_ms = self.spacing_ms.try_into().unwrap_or(u32::MAX);
            is_later = sample.ms > last_ms;
            match &mut self.samples[*index][..] {
                _ if is_later || sample.ms < from_ms || self.querier.budget_left == 0 => {}
                // The earliest sample is never replaced. Otherwise a new series could have one sample, and so no rate.
                [.., before, last]
                    if self.spacing_ms > 0
                        && (before.ms + 1..=sample.ms).contains(&last.ms)
                        && bucket(last) == bucket(&sample) =>
                {
                    *last = sample
                }
                _ => {
                    self.samples[*index].push(sample);
                    self.querier.budget_left -= 1;
                }
            }
        }
        is_later
    }

    /// Reads the records that were received in `span`. A topic is removed from `pending` once it has a sample after the
    /// query's last step. Returns false if the byte budget of `spans` ran out before the end of `span`.
    fn read_span(
        &mut self,
        spans: &mut TimeRangeReader,
        span: Range<i64>,
        pending: &mut PendingTopics<'_>,
    ) -> Result<bool, Error> {
        // Samples from shortly before the selector's range are kept too, so that the first step has an earlier sample
        // to compare with.
        let from_ms = self.selection.from_ms - 2 * self.spacing_ms;
        let mut visit = |_, _, record: &Record<'_>| {
            _ = self.add_record(record, from_ms) && pending.remove(record.topic)
        };
        let is_complete = spans.read(&in_us(span), &mut visit).map_err(store_error)?;
        self.querier.deadline.check()?;
        if self.querier.budget_left == 0 { Err(too_many_samples()) } else { Ok(is_complete) }
    }

    fn spans(&self, topics: &[&str], budget: usize) -> Result<TimeRangeReader, Error> {
        self.querier
            .deadline
            .store
            .time_range_reader_for_topics(topics, budget)
            .map_err(store_error)
    }

    fn read_complete(
        &mut self,
        spans: &mut TimeRangeReader,
        span: Range<i64>,
        pending: &mut PendingTopics<'_>,
    ) -> Result<(), Error> {
        if self.read_span(spans, span, pending)? { Ok(()) } else { Err(too_many_samples()) }
    }

    /// Reads these topics from `from_ms` on, until each has a sample after the last step or has no further record.
    fn read_to_end(&mut self, topics: &[&'a str], from_ms: i64) -> Result<(), Error> {
        let last_ms = self.selection.steps.last_ms();
        // Backfilled samples follow newer ones in the log, so a sample after the last step does not end their search.
        let backfills =
            topics.iter().filter_map(|topic| self.found[self.indexes[topic][0]].backfill);
        let end_ms = backfills
            .filter(|marker| marker.from_ms <= last_ms && marker.received_ms >= from_ms)
            .fold(last_ms, |end_ms, marker| end_ms.max(marker.received_ms))
            + DELAY_MS;
        let continues = |topic: &&str| self.found[self.indexes[topic][0]].received_ms >= end_ms;
        let mut pending: PendingTopics<'_> = topics.iter().copied().filter(continues).collect();
        self.read_complete(&mut self.spans(topics, BYTES_MAX)?, from_ms..end_ms, &mut pending)?;
        let mut budget = LATE_BYTES_FIRST;
        while !pending.is_empty() {
            let mut spans = self.spans(&Vec::from_iter(pending.iter().copied()), budget)?;
            if self.read_span(&mut spans, end_ms.max(from_ms)..i64::MAX, &mut pending)? {
                break;
            }
            budget = Some(budget * 4)
                .filter(|budget| *budget <= BYTES_MAX)
                .ok_or_else(too_many_samples)?;
        }
        Ok(())
    }

    /// Samples the log at probe times that are `spacing_ms` apart, counted back from the last step. For each probe,
    /// reads one sample of each topic from the preceding `window_ms`. If a topic has no sample at several probes in a
    /// row, that whole period is read, because its samples may be rare or may have arrived late.
    fn read_probes(&mut self, window_ms: i64) -> Result<(), Error> {
        let (SelectRequest { steps, from_ms, .. }, spacing_ms) = (*self.selection, self.spacing_ms);
        let skew_ms = self.found.iter().map(skew_ms).sum::<i64>() / self.found.len() as i64;
        let (topics, none) = (self.topics(), &mut PendingTopics::default());
        let firsts: Vec<_> = topics.iter().map(|topic| self.indexes[topic][0]).collect();
        let mut spans = self.spans(&topics, BYTES_MAX)?;
        // `missing` holds, for each topic, the start of its current run of probes without a sample. `gaps` lists the
        // topics for each such period.
        let (mut missing, mut gaps) = (vec![None; topics.len()], BTreeMap::<_, Vec<_>>::new());
        for back in (0..=(steps.last_ms() - from_ms) / spacing_ms + 1).rev() {
            let probe_ms = steps.last_ms() - back * spacing_ms;
            let end_ms = probe_ms - skew_ms;
            // The span is extended by `DELAY_MS`, because samples may have reached the broker late.
            let span = in_us(end_ms - window_ms..end_ms + DELAY_MS);
            let mut visit =
                |_, _, record: &Record<'_>| _ = self.add_record(record, from_ms - 2 * spacing_ms);
            if !spans
                .read_first_samples(&span, window_ms.cast_unsigned() * 1000, &mut visit)
                .map_err(store_error)?
            {
                return Err(too_many_samples());
            }
            for ((topic, index), missing) in topics.iter().zip(&firsts).zip(&mut missing) {
                if self.samples[*index].last().is_none_or(|last| last.ms <= probe_ms - spacing_ms) {
                    missing.get_or_insert(end_ms - spacing_ms);
                } else if let Some(since_ms) =
                    missing.take().filter(|since_ms| end_ms - since_ms > 2 * spacing_ms)
                {
                    gaps.entry((since_ms, Some(end_ms))).or_default().push(*topic);
                }
            }
        }
        for (topic, since_ms) in
            topics.iter().zip(missing).filter_map(|(topic, it)| Some((topic, it?)))
        {
            gaps.entry((since_ms, None)).or_default().push(*topic);
        }
        gaps.into_iter().try_for_each(|((since_ms, until_ms), topics)| match until_ms {
            Some(until_ms) => {
                self.read_complete(&mut self.spans(&topics, BYTES_MAX)?, since_ms..until_ms, none)
            }
            None => self.read_to_end(&topics, since_ms),
        })
    }

    /// Adds values from the hourly rollups for the period that retention has deleted. Adds none if the query needs
    /// every sample.
    fn read_hourly_rollups(&mut self) -> Result<(), Error> {
        let (SelectRequest { steps, from_ms, hints, .. }, store) =
            (*self.selection, self.querier.deadline.store);
        let before_ms = if hints == RequiredSamples::All { 0 } else { 2 * i64::from(HOUR_MS) };
        let read = store.hourly_rollups(
            &self.topics(),
            (from_ms - before_ms).max(0).cast_unsigned(),
            &mut |topic, hour| {
                for index in self.indexes.get(topic).into_iter().flatten() {
                    let (found, ms) = (&self.found[*index], hour.end_ms.cast_signed());
                    self.querier.is_downsampled |= ms >= from_ms;
                    if let Some(divisor) = found.sample_source.divisor()
                        && (hints != RequiredSamples::All
                            && ms <= steps.last_ms()
                            && self.querier.budget_left > 0)
                    {
                        let value = if found.is_counter() { hour.max } else { hour.mean } / divisor;
                        self.samples[*index]
                            .push(Sample { spacing_ms: HOUR_MS, ..Sample::new(ms, value) });
                        self.querier.budget_left -= 1;
                    }
                }
            },
        );
        read.map_err(store_error)?;
        if self.querier.budget_left == 0 { Err(too_many_samples()) } else { Ok(()) }
    }

    /// Returns the samples of alerts. An alert has a record only when its state changes, so each state is repeated at
    /// every step of the query until the next change.
    fn read_alerts(mut self) -> Result<Vec<Vec<Sample>>, Error> {
        let SelectRequest { steps, from_ms, .. } = *self.selection;
        let mut spans = self.spans(&self.topics(), BYTES_MAX)?;
        spans
            .read(&(0..u64::MAX), &mut |_, _, record| _ = self.add_record(record, i64::MIN))
            .map_err(store_error)?;
        for (found, changes) in self.found.iter().zip(&mut self.samples) {
            // The newest record of an alert outlives retention, but then a read by time does not find it.
            changes.extend(found.newest.filter(|newest| newest.ms <= steps.last_ms()));
            changes.sort_by_key(|change| change.ms);
            let repeat = |ms| {
                let state = changes[..changes.partition_point(|it| it.ms <= ms)].last()?;
                (!state.is_stale).then_some(Sample { ms, ..*state })
            };
            let repeats: Vec<_> =
                [from_ms].into_iter().chain(steps.times()).filter_map(repeat).collect();
            self.querier.budget_left =
                self.querier.budget_left.checked_sub(repeats.len()).ok_or_else(too_many_samples)?;
            // The order is reversed, so that the last change within a millisecond wins. The evaluator keeps only the
            // first sample for each timestamp.
            changes.reverse();
            changes.extend(repeats);
        }
        Ok(self.samples)
    }
}

/// Returns the time between two probes of the log. It divides the query's step, or is a multiple of it, so that probes
/// and steps coincide.
fn spacing_ms(steps: EvalSteps, span_ms: i64) -> i64 {
    let least_ms = span_ms / PROBES_MAX + 1;
    match steps.step_ms() {
        Some(step_ms) if step_ms >= least_ms => step_ms / (step_ms / least_ms),
        Some(step_ms) => (least_ms + step_ms - 1) / step_ms * step_ms,
        None => least_ms,
    }
}

/// Marks the end of a container's series wherever its samples stop. Its producer writes no such marks.
fn add_staleness_markers(found: &MatchedSeries, samples: &mut Vec<Sample>) {
    if !matches!(found.sample_source, SampleSource::Container(..)) {
        return;
    }
    samples.sort_by_key(|sample| sample.ms);
    let staleness_ms = STALENESS_MS_MIN.max(3 * found.interval_ms);
    let next_times = samples.iter().skip(1).map(|next| next.ms).chain([i64::MAX]);
    let before_gaps = samples
        .iter()
        .zip(next_times)
        .filter(|(it, next_ms)| it.spacing_ms == 0 && it.ms + staleness_ms < *next_ms);
    let ends: Vec<_> = before_gaps.map(|(last, _)| Sample::stale(last.ms + staleness_ms)).collect();
    samples.extend(ends);
}
