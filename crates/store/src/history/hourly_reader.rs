//! Reads hourly values from the 30-day rollups, as a substitute for samples that retention has deleted.

use aklight_common::metrics::VALUE;
use aklight_common::record::Record;

use super::monthly_rollup::MonthlyRollup;
use super::{HOUR_MS, ROLLUP_30D};
use crate::error::StoreError;
use crate::read::latest::read_latest_by_name;
use crate::read::time_range;
use crate::store::Store;

/// A summary of the field `value` over one hour of a topic's samples.
#[derive(Debug, Clone, Copy)]
pub struct HourlyRollup {
    /// The end of the hour, in Unix milliseconds.
    pub end_ms: u64,
    /// The mean.
    pub mean: f64,
    /// The highest value.
    pub max: f64,
}

/// Passes to `sink` the hourly summaries of these topics. An hour is included only if it ends at or after `from_ms`,
/// and before the oldest record that the partition still has.
pub(crate) fn hourly_rollups(
    store: &Store,
    topics: &[&str],
    from_ms: u64,
    sink: &mut dyn FnMut(&str, HourlyRollup),
) -> Result<(), StoreError> {
    for partition in store.partitions.all().iter().filter(|partition| partition.start().0 > 0) {
        let deleted = from_ms..time_range::first_us(partition).unwrap_or_default() / 1000;
        if deleted.is_empty() {
            continue;
        }
        let present = partition.topics.lookup_many(topics);
        let months: Vec<_> = present
            .iter()
            .map(|(index, _)| format!("{}{}", ROLLUP_30D.prefix, topics[*index]))
            .collect();
        let months: Vec<_> = months.iter().map(String::as_str).collect();
        let mut add = |_, record: &Record<'_>| {
            let Some(month) = MonthlyRollup::decode(record.payload) else { return };
            for (index, begin_ms) in month.hours() {
                let end_ms = begin_ms.saturating_add(HOUR_MS);
                if let (Some(mean), Some(max)) =
                    (month.value(VALUE, index), month.value("max", index))
                    && deleted.contains(&end_ms)
                {
                    sink(
                        ROLLUP_30D.topic_of_samples(record.topic),
                        HourlyRollup { end_ms, mean, max },
                    );
                }
            }
        };
        read_latest_by_name(&store.partitions, &months, &mut add)?;
    }
    Ok(())
}
