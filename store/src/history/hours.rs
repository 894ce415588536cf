//! Reads hourly values from the 30-day rollups, as a substitute for samples that retention has deleted.

use aklight_common::metrics::VALUE;
use aklight_common::record::Record;

use super::month::Month;
use super::{HOUR_MS, MONTHS};
use crate::error::StoreError;
use crate::read::newest::show_named;
use crate::read::span;
use crate::store::Store;

/// A summary of the field `value` over one hour of a topic's samples.
#[derive(Debug, Clone, Copy)]
pub struct Hour {
    /// The end of the hour, in Unix milliseconds.
    pub end_ms: u64,
    /// The mean.
    pub mean: f64,
    /// The highest value.
    pub max: f64,
}

/// Passes to `sink` the hourly summaries of these topics. An hour is included only if it ends at or after `from_ms`,
/// and before the oldest record that the partition still has.
pub(crate) fn deleted_hours(
    store: &Store,
    topics: &[&str],
    from_ms: u64,
    sink: &mut dyn FnMut(&str, Hour),
) -> Result<(), StoreError> {
    for partition in store.partitions.iter().filter(|partition| partition.start().0 > 0) {
        let deleted = from_ms..span::first_us(partition).unwrap_or_default() / 1000;
        if deleted.is_empty() {
            continue;
        }
        let here = partition.topics.among(topics);
        let months: Vec<_> =
            here.iter().map(|(place, _)| format!("{}{}", MONTHS.prefix, topics[*place])).collect();
        let months: Vec<_> = months.iter().map(String::as_str).collect();
        let mut add = |_, record: &Record<'_>| {
            let Some(month) = Month::read(record.payload) else { return };
            for (place, begin_ms) in month.hours() {
                let end_ms = begin_ms.saturating_add(HOUR_MS);
                if let (Some(mean), Some(max)) =
                    (month.number(VALUE, place), month.number("max", place))
                    && deleted.contains(&end_ms)
                {
                    sink(MONTHS.topic_of_samples(record.topic), Hour { end_ms, mean, max });
                }
            }
        };
        show_named(&store.partitions, &months, &mut add)?;
    }
    Ok(())
}
