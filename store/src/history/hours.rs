//! Reads the hours of the 30-day rollups in place of samples that retention has deleted.

use aklight_common::metrics::VALUE;
use aklight_common::record::Record;

use super::month::Month;
use super::{HOUR_MS, MONTHS};
use crate::error::StoreError;
use crate::read::newest::show_named;
use crate::read::span;
use crate::store::Store;

/// The field `value` of a topic's samples in one hour.
#[derive(Debug, Clone, Copy)]
pub struct Hour {
    /// The end of the hour, in Unix milliseconds.
    pub end_ms: u64,
    /// The mean.
    pub mean: f64,
    /// The highest value.
    pub max: f64,
}

/// Passes to `sink` the hours of these topics that end between `from_ms` and the oldest record of their partition.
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
