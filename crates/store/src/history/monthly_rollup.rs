//! The payload of `rollup/30d/…`: the hourly values of one topic over 30 days.
//!
//! ```text
//! {"ts":1765360800000,"until":1765371600000,"unit":"percent","hours":{"value":[1.5,null,2.0],"min":[…],"max":[…],"count":[…]}}
//! ```
//!
//! `ts` is the start of the first hour, and `until` is the time up to which records are included, both in Unix
//! milliseconds. `hours` has the same fields as other rollups. Each field is a list with one number for each hour, or
//! null for an hour without samples.

use std::collections::BTreeMap;

use aklight_common::metrics::{VALUE, charted_fields};
use serde::{Deserialize, Serialize};

use super::HOUR_MS;
use super::series::{SeriesSet, min_max_names, rounded};

/// The number of hours that a 30-day rollup holds.
const HOURS: usize = 30 * 24;

const COUNT: &str = "count";

/// The hourly values of one topic over 30 days.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct MonthlyRollup {
    ts: u64,
    /// The end of the 30-day period, in Unix milliseconds. The hourly values cover the records up to this time.
    pub(super) until: u64,
    /// The unit of `value`.
    pub(super) unit: Option<String>,
    hours: BTreeMap<String, Vec<Option<f64>>>,
}

impl MonthlyRollup {
    /// Decodes a payload. Returns `None` if it is not a 30-day rollup.
    pub(super) fn decode(payload: &[u8]) -> Option<Self> {
        serde_json::from_slice(payload).ok()
    }

    /// Creates a 30-day rollup without values. Its 30 days end at `until`, which is a full hour.
    pub(super) fn new(until: u64) -> Self {
        let mut month = Self { ts: 0, until, unit: None, hours: BTreeMap::new() };
        month.ts = month.begin();
        month
    }

    /// Returns the start of the 30-day period. The stored values may start later, because leading hours without a value
    /// are left out.
    pub(super) const fn begin(&self) -> u64 {
        self.until.saturating_sub(HOURS as u64 * HOUR_MS)
    }

    /// Returns the index and the start time of each hour.
    pub(super) fn hours(&self) -> impl Iterator<Item = (usize, u64)> + use<> {
        let count = self.hours.values().map(Vec::len).max().unwrap_or_default();
        let ts = self.ts;
        (0..count).map(move |index| (index, ts.saturating_add(index as u64 * HOUR_MS)))
    }

    /// Returns the value of the field `name` in the hour with the index `place`.
    pub(super) fn value(&self, name: &str, index: usize) -> Option<f64> {
        *self.hours.get(name)?.get(index)?
    }

    /// Copies the hourly values of `older` into this rollup. Hours outside this rollup's 30 days are left out.
    pub(super) fn merge_previous(&mut self, older: &Self) {
        self.unit = self.unit.take().or_else(|| older.unit.clone());
        let names = charted_fields().flat_map(names_of).chain([COUNT.to_owned()]);
        for name in names.filter(|name| older.hours.contains_key(name)) {
            for (index, at) in older.hours() {
                if let Some(number) = older.value(&name, index) {
                    self.set(at, &name, number);
                }
            }
        }
    }

    /// Updates this rollup with the hourly values of `topic` in `series`, which was just computed from the log. An hour
    /// is not updated if its sample count would go down, because some of its records have then been deleted.
    pub(super) fn merge_series(&mut self, series: &SeriesSet, topic: &str) {
        let mut accepted = Vec::new();
        for (field, unit, steps) in series.lines_of(topic) {
            self.unit = unit.map(str::to_owned).or_else(|| self.unit.take());
            let [mean, min, max] = names_of(field);
            for (at, step) in steps {
                // An hour (`at`) is copied with all its fields, or not at all. The field `value` is processed first,
                // and its sample count decides. `accepted` lists the hours to copy, so that the other fields follow the
                // same decision.
                if field == VALUE {
                    let stored = self.index_of(at).and_then(|index| self.value(COUNT, index));
                    if stored.is_some_and(|stored| stored > step.count) {
                        continue;
                    }
                    accepted.push(at);
                    self.set(at, COUNT, step.count);
                } else if accepted.binary_search(&at).is_err() {
                    continue;
                }
                self.set(at, &mean, rounded(step.mean()));
                self.set(at, &min, rounded(step.min));
                self.set(at, &max, rounded(step.max));
            }
        }
    }

    /// Encodes this 30-day rollup as a record's payload. Hours without a value are left out at the beginning and at the
    /// end. Returns `None` if no hour has a value.
    pub(super) fn into_payload(mut self) -> Option<Vec<u8>> {
        let firsts = self.hours.values().filter_map(|line| line.iter().position(Option::is_some));
        let first = firsts.min()?;
        for line in self.hours.values_mut() {
            let end = line.iter().rposition(Option::is_some).map_or(first, |last| last + 1);
            line.truncate(end);
            line.drain(..first.min(end));
        }
        self.ts += first as u64 * HOUR_MS;
        serde_json::to_vec(&self).ok()
    }

    fn index_of(&self, at: u64) -> Option<usize> {
        let index = usize::try_from(at.checked_sub(self.ts)? / HOUR_MS).ok()?;
        (index < HOURS && at < self.until).then_some(index)
    }

    fn set(&mut self, at: u64, name: &str, number: f64) {
        let Some(index) = self.index_of(at) else { return };
        let line = self.hours.entry(name.to_owned()).or_default();
        if line.len() <= index {
            line.resize(index + 1, None);
        }
        line[index] = Some(number);
    }
}

/// Returns the names of the mean, minimum and maximum of a field.
fn names_of(field: &str) -> [String; 3] {
    let [min, max] = min_max_names(field);
    [field.to_owned(), min, max]
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::series::TimeGrid;
    use super::*;

    const DAY_MS: u64 = 24 * HOUR_MS;

    fn month(value: &Value) -> MonthlyRollup {
        MonthlyRollup::decode(value.to_string().as_bytes()).expect("a month")
    }

    fn to_json(month: MonthlyRollup) -> Value {
        serde_json::from_slice(&month.into_payload().expect("a value")).expect("JSON")
    }

    /// Returns a series with these samples, each given as its time and its value.
    fn series(samples: &[(u64, f64)]) -> SeriesSet {
        let grid = TimeGrid { from_ms: 0, to_ms: 100 * DAY_MS, step_ms: HOUR_MS };
        let mut series =
            SeriesSet::new(grid, charted_fields().map(str::to_owned).collect(), "samples");
        for (ts, value) in samples {
            series.add(
                "t",
                *ts,
                &json!({"value": value, "unit": "percent", "rx_bytes_s": 2.0 * value}),
            );
        }
        series
    }

    #[test]
    fn a_rollup_advances_and_drops_hours_older_than_30_days() {
        let hour = |n: u64| 40 * DAY_MS + n * HOUR_MS;
        let mut first = MonthlyRollup::new(hour(3));
        first.merge_series(&series(&[(hour(0), 1.0), (hour(0) + 1, 2.0), (hour(2), 4.0)]), "t");
        let first = to_json(first);
        let expect = json!({
            "ts": hour(0), "until": hour(3), "unit": "percent", "hours": {
                "value": [1.5, null, 4.0], "min": [1.0, null, 4.0], "max": [2.0, null, 4.0], "count": [2.0, null, 1.0],
                "rx_bytes_s": [3.0, null, 8.0], "rx_bytes_s_min": [2.0, null, 8.0], "rx_bytes_s_max": [4.0, null, 8.0],
            }
        });
        assert_eq!(first, expect);

        let mut second = MonthlyRollup::new(hour(3) + 30 * DAY_MS - 2 * HOUR_MS);
        second.merge_previous(&month(&first));
        second.merge_series(&series(&[(hour(5), 7.0)]), "t");
        let second = to_json(second);
        assert_eq!((&second["ts"], &second["unit"]), (&json!(hour(2)), &json!("percent")));
        assert_eq!(second["hours"]["value"], json!([4.0, null, null, 7.0]));

        let mut third = MonthlyRollup::new(hour(6) + 30 * DAY_MS);
        third.merge_previous(&month(&second));
        assert_eq!(third.into_payload(), None, "nothing of the last 30 days");
    }

    #[test]
    fn an_hour_is_replaced_only_by_one_with_at_least_as_many_samples() {
        let older = json!({"ts": 0, "until": 2 * HOUR_MS, "unit": null, "hours": {
            "value": [5.0, 6.0], "min": [5.0, 6.0], "max": [5.0, 6.0], "count": [2.0, 2.0],
            "rx_bytes_s": [1.0, 1.0], "made_up": [1.0, 1.0],
        }});
        let mut month = MonthlyRollup::new(2 * HOUR_MS);
        month.merge_previous(&self::month(&older));
        // The older rollup counted two samples in each hour. An hour's values are replaced only if at least that many
        // samples are read now. So the first hour (one sample) keeps its old values, and the second hour (two samples)
        // gets new ones.
        month.merge_series(&series(&[(1, 9.0), (HOUR_MS, 8.0), (HOUR_MS + 1, 8.0)]), "t");
        let json = to_json(month);
        assert_eq!(json["hours"]["value"], json!([5.0, 8.0]));
        assert_eq!(json["hours"]["rx_bytes_s"], json!([1.0, 16.0]));
        assert_eq!(json["hours"].get("made_up"), None);
    }
}
