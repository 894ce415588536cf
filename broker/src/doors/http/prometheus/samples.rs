//! Reads the samples of a selector from the log.
//!
//! The log is indexed by the time at which records were received, and a query asks for the time at which they were
//! measured. So a read begins earlier if the sender's clock is ahead, and goes on until each series has a sample after
//! the query's end. Samples that waited in a sender for hours are found too.
//!
//! A day of 50 containers has four million samples of one metric. If a selector has many samples and the query does not
//! need all of them, the log is read only at some moments, for one sampling interval each. The result is the same as if
//! Prometheus had scraped at these moments. Rollups cannot be used for this, because they hold no counters. The hourly
//! values of the 30-day rollups are used only for the period that retention has deleted.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;

use aklight_common::record::Record;
use aklight_promql::{Error, Need, Sample, Selection, Series, Source, Steps};
use aklight_store::Spans;
use foldhash::fast::RandomState;

use super::catalog::{Catalog, Found, Origin, SKEW_MS_MAX, Wanted};
use super::{Deadline, of_store};

/// All samples of a selector are read if they are within these two limits: per series, and in total. The first limit is
/// a day of samples at 15-second intervals. The second is half an hour of 50 containers. Reading either takes about a
/// tenth of a second.
const EXACT_PER_SERIES_MAX: i64 = 6_000;
const EXACT_MAX: i64 = 100_000;

/// The maximum number of points in time at which the log is sampled if a selector exceeds the limits above. For a query
/// over a day, that is one every five minutes.
const MOMENTS_MAX: i64 = 300;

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
const SILENCE_MS_MIN: i64 = 10_000;

const HOUR_MS: u32 = 3_600_000;

/// The topics that must be read further, because no sample after the query's last step was found in them yet.
type Open<'a> = HashSet<&'a str, RandomState>;

/// Supplies the PromQL evaluator with samples from the log, for one query.
pub(super) struct Log<'a> {
    deadline: Deadline<'a>,
    /// The number of samples that may still be read.
    room: usize,
    /// Whether samples were left out, or retention has deleted some.
    pub(super) is_thinned: bool,
}

/// Series that are read together, because they have similar intervals and clocks.
struct Group<'a, 'log> {
    log: &'a mut Log<'log>,
    selection: &'a Selection<'a>,
    found: &'a [Found],
    /// For each topic, the indexes of its series in `found`.
    places: HashMap<&'a str, Vec<usize>, RandomState>,
    samples: Vec<Vec<Sample>>,
    /// Thins out the samples: only the last one in each interval of this length is kept. 0 keeps all samples.
    spacing_ms: i64,
}

impl<'a> Log<'a> {
    pub(super) const fn new(deadline: Deadline<'a>) -> Self {
        Self { deadline, room: SAMPLES_MAX, is_thinned: false }
    }
}

impl Source for Log<'_> {
    fn select(&mut self, selection: &Selection<'_>) -> Result<Vec<Series>, Error> {
        let (Selection { matchers, from_ms, .. }, deadline) = (*selection, self.deadline);
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for found in Catalog::find(
            deadline.store,
            Wanted { matchers, from_ms, is_one_per_name: false, deadline },
        )? {
            let is_alert = matches!(found.origin, Origin::Alert(_));
            let likeness = (found.interval_ms.ilog2(), skew_ms(&found).signum(), is_alert);
            groups.entry(likeness).or_default().push(found);
        }
        let mut all = Vec::new();
        for found in groups.into_values() {
            let samples = Group::new(self, selection, &found).read()?;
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
fn skew_ms(found: &Found) -> i64 {
    let skew_ms = found.newest.map_or(0, |newest| newest.ms - found.received_ms);
    if skew_ms.abs() > DELAY_MS { skew_ms.clamp(-SKEW_MS_MAX, SKEW_MS_MAX) } else { 0 }
}

fn in_us(ms: Range<i64>) -> Range<u64> {
    let us = |ms: i64| ms.max(0).cast_unsigned().saturating_mul(1000);
    us(ms.start)..us(ms.end)
}

fn too_much() -> Error {
    Error::Failed(
        "the query reads too many samples: select fewer series, or a shorter time".to_owned(),
    )
}

impl<'a, 'log> Group<'a, 'log> {
    fn new(log: &'a mut Log<'log>, selection: &'a Selection<'a>, found: &'a [Found]) -> Self {
        let mut places = HashMap::<_, Vec<_>, _>::default();
        for (place, found) in found.iter().enumerate() {
            places.entry(found.topic.as_str()).or_default().push(place);
        }
        Self {
            log,
            selection,
            found,
            places,
            samples: vec![Vec::new(); found.len()],
            spacing_ms: 0,
        }
    }

    /// Returns the samples of each series.
    fn read(mut self) -> Result<Vec<Vec<Sample>>, Error> {
        let Selection { steps, from_ms, need, .. } = *self.selection;
        if matches!(self.found[0].origin, Origin::Alert(_)) {
            return self.read_alerts();
        }
        if need == Need::Last && steps.every_ms().is_none() {
            self.take_newest();
        }
        let interval_ms = self.found.iter().map(|it| it.interval_ms).max().unwrap_or(1);
        let span_ms = steps.last_ms() - from_ms;
        let count = span_ms / interval_ms;
        let is_much = count > EXACT_PER_SERIES_MAX
            || count.saturating_mul(self.places.len() as i64) > EXACT_MAX;
        let spacing_ms = spacing_ms(steps, span_ms).max(2 * interval_ms);
        if is_much && need != Need::All && spacing_ms < span_ms {
            (self.spacing_ms, self.log.is_thinned) = (spacing_ms, true);
            self.read_moments(interval_ms + interval_ms / 2)?;
        } else {
            // An earlier record may hold a later sample than the newest record does.
            let lead_ms = |it: &Found| {
                let lead_ms = it.backfill.map_or(0, |fill| fill.max_ms - it.received_ms);
                lead_ms.min(SKEW_MS_MAX).max(skew_ms(it))
            };
            let ahead_ms = self.found.iter().map(lead_ms).max().unwrap_or_default().max(0);
            self.read_to_end(&self.topics(), from_ms - ahead_ms - DELAY_MS)?;
        }
        self.read_hours()?;
        self.found
            .iter()
            .zip(&mut self.samples)
            .for_each(|(found, samples)| end_silences(found, samples));
        Ok(self.samples)
    }

    fn topics(&self) -> Vec<&'a str> {
        self.places.keys().copied().collect()
    }

    /// Takes the sample in each topic's newest record, unless it is later than the query's time. Such a topic need not
    /// be read from the log. A record that arrived late is not used, because it may not hold the newest sample.
    fn take_newest(&mut self) {
        let at_ms = self.selection.steps.last_ms();
        self.places.retain(|_, places| {
            let newest = |place: &usize| {
                let found = &self.found[*place];
                let is_newest =
                    |it: &Sample| found.backfill.is_none_or(|fill| fill.max_ms <= it.ms);
                found.newest.filter(|it| it.ms <= at_ms && skew_ms(found) == 0 && is_newest(it))
            };
            let is_known = places.iter().all(|place| newest(place).is_some());
            places.iter().for_each(|place| self.samples[*place].extend(newest(place)));
            !is_known
        });
    }

    /// Adds the samples of a record, if they were measured between `from_ms` and the query's last step. Returns whether
    /// they were measured after the last step.
    fn take(&mut self, record: &Record<'_>, from_ms: i64) -> bool {
        let (last_ms, mut is_later) = (self.selection.steps.last_ms(), false);
        let stretch = |sample: &Sample| (last_ms - sample.ms).checked_div(self.spacing_ms);
        for place in self.places.get(record.topic).into_iter().flatten() {
            let Some(mut sample) = self.found[*place].origin.sample(record) else { continue };
            sample.spacing_ms = self.spacing_ms.try_into().unwrap_or(u32::MAX);
            is_later = sample.ms > last_ms;
            match &mut self.samples[*place][..] {
                _ if is_later || sample.ms < from_ms || self.log.room == 0 => {}
                // The earliest sample is never replaced. Otherwise a new series could have one sample, and so no rate.
                [.., before, last]
                    if self.spacing_ms > 0
                        && (before.ms + 1..=sample.ms).contains(&last.ms)
                        && stretch(last) == stretch(&sample) =>
                {
                    *last = sample
                }
                _ => {
                    self.samples[*place].push(sample);
                    self.log.room -= 1;
                }
            }
        }
        is_later
    }

    /// Reads the records that were received in `span`. A topic is removed from `open` once it has a sample after the
    /// query's last step. Returns false if the byte budget of `spans` ran out before the end of `span`.
    fn read_span(
        &mut self,
        spans: &mut Spans<'_>,
        span: Range<i64>,
        open: &mut Open<'_>,
    ) -> Result<bool, Error> {
        // Samples from shortly before the selector's range are kept too, so that the first step has an earlier sample
        // to compare with.
        let from_ms = self.selection.from_ms - 2 * self.spacing_ms;
        let mut look =
            |_, _, record: &Record<'_>| _ = self.take(record, from_ms) && open.remove(record.topic);
        let is_whole = spans.read(&in_us(span), &mut look).map_err(of_store)?;
        self.log.deadline.check()?;
        if self.log.room == 0 { Err(too_much()) } else { Ok(is_whole) }
    }

    fn spans(&self, topics: &[&str], budget: usize) -> Result<Spans<'log>, Error> {
        self.log.deadline.store.spans_of(topics, budget).map_err(of_store)
    }

    fn read_whole(
        &mut self,
        spans: &mut Spans<'_>,
        span: Range<i64>,
        open: &mut Open<'_>,
    ) -> Result<(), Error> {
        if self.read_span(spans, span, open)? { Ok(()) } else { Err(too_much()) }
    }

    /// Reads these topics from `from_ms` on, until each has a sample after the last step or has no further record.
    fn read_to_end(&mut self, topics: &[&'a str], from_ms: i64) -> Result<(), Error> {
        let last_ms = self.selection.steps.last_ms();
        // Backfilled samples follow newer ones in the log, so a sample after the last step does not end their search.
        let backfills =
            topics.iter().filter_map(|topic| self.found[self.places[topic][0]].backfill);
        let end_ms = backfills
            .filter(|fill| fill.from_ms <= last_ms && fill.received_ms >= from_ms)
            .fold(last_ms, |end_ms, fill| end_ms.max(fill.received_ms))
            + DELAY_MS;
        let goes_on = |topic: &&str| self.found[self.places[topic][0]].received_ms >= end_ms;
        let mut open: Open<'_> = topics.iter().copied().filter(goes_on).collect();
        self.read_whole(&mut self.spans(topics, BYTES_MAX)?, from_ms..end_ms, &mut open)?;
        let mut budget = LATE_BYTES_FIRST;
        while !open.is_empty() {
            let mut spans = self.spans(&Vec::from_iter(open.iter().copied()), budget)?;
            if self.read_span(&mut spans, end_ms.max(from_ms)..i64::MAX, &mut open)? {
                break;
            }
            budget = Some(budget * 4).filter(|budget| *budget <= BYTES_MAX).ok_or_else(too_much)?;
        }
        Ok(())
    }

    /// Samples the log at moments that are `spacing_ms` apart, counted back from the last step. For each moment, reads
    /// one sample of each topic from the preceding `window_ms`. If a topic has no sample at several moments in a row,
    /// that whole period is read, because its samples may be rare or may have arrived late.
    fn read_moments(&mut self, window_ms: i64) -> Result<(), Error> {
        let (Selection { steps, from_ms, .. }, spacing_ms) = (*self.selection, self.spacing_ms);
        let skew_ms = self.found.iter().map(skew_ms).sum::<i64>() / self.found.len() as i64;
        let (topics, none) = (self.topics(), &mut Open::default());
        let firsts: Vec<_> = topics.iter().map(|topic| self.places[topic][0]).collect();
        let mut spans = self.spans(&topics, BYTES_MAX)?;
        // `missing` holds, for each topic, the start of its current run of moments without a sample. `gaps` lists the
        // topics for each such period.
        let (mut missing, mut gaps) = (vec![None; topics.len()], BTreeMap::<_, Vec<_>>::new());
        for back in (0..=(steps.last_ms() - from_ms) / spacing_ms + 1).rev() {
            let moment_ms = steps.last_ms() - back * spacing_ms;
            let end_ms = moment_ms - skew_ms;
            // The span is extended by `DELAY_MS`, because samples may have reached the broker late.
            let span = in_us(end_ms - window_ms..end_ms + DELAY_MS);
            let mut look =
                |_, _, record: &Record<'_>| _ = self.take(record, from_ms - 2 * spacing_ms);
            if !spans
                .read_round(&span, window_ms.cast_unsigned() * 1000, &mut look)
                .map_err(of_store)?
            {
                return Err(too_much());
            }
            for ((topic, place), missing) in topics.iter().zip(&firsts).zip(&mut missing) {
                if self.samples[*place].last().is_none_or(|last| last.ms <= moment_ms - spacing_ms)
                {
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
                self.read_whole(&mut self.spans(&topics, BYTES_MAX)?, since_ms..until_ms, none)
            }
            None => self.read_to_end(&topics, since_ms),
        })
    }

    /// Adds values from the hourly rollups for the period that retention has deleted. Adds none if the query needs
    /// every sample.
    fn read_hours(&mut self) -> Result<(), Error> {
        let (Selection { steps, from_ms, need, .. }, store) =
            (*self.selection, self.log.deadline.store);
        let before_ms = if need == Need::All { 0 } else { 2 * i64::from(HOUR_MS) };
        let read = store.deleted_hours(
            &self.topics(),
            (from_ms - before_ms).max(0).cast_unsigned(),
            &mut |topic, hour| {
                for place in self.places.get(topic).into_iter().flatten() {
                    let (found, ms) = (&self.found[*place], hour.end_ms.cast_signed());
                    self.log.is_thinned |= ms >= from_ms;
                    if let Some(divisor) = found.origin.divisor()
                        && (need != Need::All && ms <= steps.last_ms() && self.log.room > 0)
                    {
                        let value = if found.is_counter() { hour.max } else { hour.mean } / divisor;
                        self.samples[*place]
                            .push(Sample { spacing_ms: HOUR_MS, ..Sample::new(ms, value) });
                        self.log.room -= 1;
                    }
                }
            },
        );
        read.map_err(of_store)?;
        if self.log.room == 0 { Err(too_much()) } else { Ok(()) }
    }

    /// Returns the samples of alerts. An alert has a record only when its state changes, so each state is repeated at
    /// every step of the query until the next change.
    fn read_alerts(mut self) -> Result<Vec<Vec<Sample>>, Error> {
        let Selection { steps, from_ms, .. } = *self.selection;
        let mut spans = self.spans(&self.topics(), BYTES_MAX)?;
        spans
            .read(&(0..u64::MAX), &mut |_, _, record| _ = self.take(record, i64::MIN))
            .map_err(of_store)?;
        for changes in &mut self.samples {
            changes.sort_by_key(|change| change.ms);
            let repeat = |ms| {
                let state = changes[..changes.partition_point(|it| it.ms <= ms)].last()?;
                (!state.is_end).then_some(Sample { ms, ..*state })
            };
            let repeats: Vec<_> =
                [from_ms].into_iter().chain(steps.times()).filter_map(repeat).collect();
            self.log.room = self.log.room.checked_sub(repeats.len()).ok_or_else(too_much)?;
            // The order is reversed, so that the last change within a millisecond wins. The evaluator keeps only the
            // first sample for each timestamp.
            changes.reverse();
            changes.extend(repeats);
        }
        Ok(self.samples)
    }
}

/// Returns the time between two moments at which the log is sampled. It is chosen to divide the query's step, or to be
/// a multiple of it, so that moments and steps coincide.
fn spacing_ms(steps: Steps, span_ms: i64) -> i64 {
    let least_ms = span_ms / MOMENTS_MAX + 1;
    match steps.every_ms() {
        Some(step_ms) if step_ms >= least_ms => step_ms / (step_ms / least_ms),
        Some(step_ms) => (least_ms + step_ms - 1) / step_ms * step_ms,
        None => least_ms,
    }
}

/// Marks the end of a container's series wherever its samples stop. Its producer writes no such marks.
fn end_silences(found: &Found, samples: &mut Vec<Sample>) {
    if !matches!(found.origin, Origin::Container(..)) {
        return;
    }
    samples.sort_by_key(|sample| sample.ms);
    let silence_ms = SILENCE_MS_MIN.max(3 * found.interval_ms);
    let next_times = samples.iter().skip(1).map(|next| next.ms).chain([i64::MAX]);
    let last_ones = samples
        .iter()
        .zip(next_times)
        .filter(|(it, next_ms)| it.spacing_ms == 0 && it.ms + silence_ms < *next_ms);
    let ends: Vec<_> = last_ones.map(|(last, _)| Sample::end(last.ms + silence_ms)).collect();
    samples.extend(ends);
}
