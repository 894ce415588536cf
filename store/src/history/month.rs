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
use super::series::{Series, extremes, rounded};

/// The number of hours that a 30-day rollup holds.
const HOURS: usize = 30 * 24;

const COUNT: &str = "count";

/// The hourly values of one topic over 30 days.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Month {
    ts: u64,
    /// The end of the 30-day period, in Unix milliseconds. The hourly values cover the records up to this time.
    pub(super) until: u64,
    /// The unit of `value`.
    pub(super) unit: Option<String>,
    hours: BTreeMap<String, Vec<Option<f64>>>,
}

impl Month {
    /// Decodes a payload. Returns `None` if it is not a 30-day rollup.
    pub(super) fn read(payload: &[u8]) -> Option<Self> {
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
        (0..count).map(move |place| (place, ts.saturating_add(place as u64 * HOUR_MS)))
    }

    /// Returns the value of the field `name` in the hour with the index `place`.
    pub(super) fn number(&self, name: &str, place: usize) -> Option<f64> {
        *self.hours.get(name)?.get(place)?
    }

    /// Copies the hourly values of `older` into this rollup. Hours outside this rollup's 30 days are left out.
    pub(super) fn add_older(&mut self, older: &Self) {
        self.unit = self.unit.take().or_else(|| older.unit.clone());
        let names = charted_fields().flat_map(names_of).chain([COUNT.to_owned()]);
        for name in names.filter(|name| older.hours.contains_key(name)) {
            for (place, at) in older.hours() {
                if let Some(number) = older.number(&name, place) {
                    self.set(at, &name, number);
                }
            }
        }
    }

    /// Updates this rollup with the hourly values of `topic` in `series`, which was just computed from the log. An hour
    /// is not updated if its sample count would go down, because some of its records have then been deleted.
    pub(super) fn add_read(&mut self, series: &Series, topic: &str) {
        let mut taken = Vec::new();
        for (field, unit, steps) in series.lines_of(topic) {
            self.unit = unit.map(str::to_owned).or_else(|| self.unit.take());
            let [mean, min, max] = names_of(field);
            for (at, step) in steps {
                // An hour (`at`) is copied with all its fields, or not at all. The field `value` is processed first,
                // and its sample count decides. `taken` lists the hours to copy, so that the other fields follow the
                // same decision.
                if field == VALUE {
                    let known = self.place(at).and_then(|place| self.number(COUNT, place));
                    if known.is_some_and(|known| known > step.count) {
                        continue;
                    }
                    taken.push(at);
                    self.set(at, COUNT, step.count);
                } else if taken.binary_search(&at).is_err() {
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

    fn place(&self, at: u64) -> Option<usize> {
        let place = usize::try_from(at.checked_sub(self.ts)? / HOUR_MS).ok()?;
        (place < HOURS && at < self.until).then_some(place)
    }

    fn set(&mut self, at: u64, name: &str, number: f64) {
        let Some(place) = self.place(at) else { return };
        let line = self.hours.entry(name.to_owned()).or_default();
        if line.len() <= place {
            line.resize(place + 1, None);
        }
        line[place] = Some(number);
    }
}

/// Returns the names of the mean, minimum and maximum of a field.
fn names_of(field: &str) -> [String; 3] {
    let [min, max] = extremes(field);
    [field.to_owned(), min, max]
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::series::Grid;
    use super::*;

    const DAY_MS: u64 = 24 * HOUR_MS;

    fn month(value: &Value) -> Month {
        Month::read(value.to_string().as_bytes()).expect("a month")
    }

    fn shown(month: Month) -> Value {
        serde_json::from_slice(&month.into_payload().expect("a value")).expect("JSON")
    }

    /// Returns a series with these samples, each given as its time and its value.
    fn series(samples: &[(u64, f64)]) -> Series {
        let grid = Grid { from_ms: 0, to_ms: 100 * DAY_MS, step_ms: HOUR_MS };
        let mut series =
            Series::new(grid, charted_fields().map(str::to_owned).collect(), "samples");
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
    fn a_month_goes_on_and_forgets_what_is_older() {
        let hour = |n: u64| 40 * DAY_MS + n * HOUR_MS;
        let mut first = Month::new(hour(3));
        first.add_read(&series(&[(hour(0), 1.0), (hour(0) + 1, 2.0), (hour(2), 4.0)]), "t");
        let first = shown(first);
        let expect = json!({
            "ts": hour(0), "until": hour(3), "unit": "percent", "hours": {
                "value": [1.5, null, 4.0], "min": [1.0, null, 4.0], "max": [2.0, null, 4.0], "count": [2.0, null, 1.0],
                "rx_bytes_s": [3.0, null, 8.0], "rx_bytes_s_min": [2.0, null, 8.0], "rx_bytes_s_max": [4.0, null, 8.0],
            }
        });
        assert_eq!(first, expect);

        let mut second = Month::new(hour(3) + 30 * DAY_MS - 2 * HOUR_MS);
        second.add_older(&month(&first));
        second.add_read(&series(&[(hour(5), 7.0)]), "t");
        let second = shown(second);
        assert_eq!((&second["ts"], &second["unit"]), (&json!(hour(2)), &json!("percent")));
        assert_eq!(second["hours"]["value"], json!([4.0, null, null, 7.0]));

        let mut third = Month::new(hour(6) + 30 * DAY_MS);
        third.add_older(&month(&second));
        assert_eq!(third.into_payload(), None, "nothing of the last 30 days");
    }

    #[test]
    fn an_hour_is_replaced_by_one_of_as_many_samples_only() {
        let older = json!({"ts": 0, "until": 2 * HOUR_MS, "unit": null, "hours": {
            "value": [5.0, 6.0], "min": [5.0, 6.0], "max": [5.0, 6.0], "count": [2.0, 2.0],
            "rx_bytes_s": [1.0, 1.0], "made_up": [1.0, 1.0],
        }});
        let mut month = Month::new(2 * HOUR_MS);
        month.add_older(&self::month(&older));
        // The older rollup counted two samples in each hour. An hour's values are replaced only if at least that many
        // samples are read now. So the first hour (one sample) keeps its old values, and the second hour (two samples)
        // gets new ones.
        month.add_read(&series(&[(1, 9.0), (HOUR_MS, 8.0), (HOUR_MS + 1, 8.0)]), "t");
        let shown = shown(month);
        assert_eq!(shown["hours"]["value"], json!([5.0, 8.0]));
        assert_eq!(shown["hours"]["rx_bytes_s"], json!([1.0, 16.0]));
        assert_eq!(shown["hours"].get("made_up"), None);
    }
}
