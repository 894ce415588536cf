//! Values over time, reduced to steps of one length. Each step keeps the mean, the minimum, the maximum, and
//! the number of samples.
//!
//! Adding a rollup has the same effect as adding its samples, so a step may combine rollups and samples. A value
//! belongs to the step in which it was measured (`ts`), no matter when it arrived.

use std::collections::BTreeMap;
use std::ops::Range;

use serde_json::{Value, json};

/// The text in the `source` field of a reply when a chart's line is based on only some of the records.
pub(super) const SAMPLED: &str = "sampled";

/// The steps of equal length into which a period of time is divided.
#[derive(Debug, Clone, Copy)]
pub struct TimeGrid {
    /// Where the first step begins, in Unix milliseconds.
    pub from_ms: u64,
    /// The end of the last time step, in Unix milliseconds. That step may be shorter than `step_ms`.
    pub to_ms: u64,
    /// The length of a step.
    pub step_ms: u64,
}

/// The values of one time step.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct StepAggregate {
    sum: f64,
    pub(super) min: f64,
    pub(super) max: f64,
    /// The number of samples that this time step summarizes.
    pub(super) count: f64,
}

/// The values of one field of one topic.
#[derive(Debug, Default)]
struct FieldSeries {
    unit: Option<String>,
    steps: BTreeMap<u64, StepAggregate>,
}

/// The lines of a chart, by topic and field.
pub struct SeriesSet {
    grid: TimeGrid,
    fields: Vec<String>,
    source: &'static str,
    lines: BTreeMap<(String, usize), FieldSeries>,
}

impl TimeGrid {
    /// Divides `range` into at most `points` steps. The length and the start time of each step are multiples of
    /// `unit_ms`.
    pub(super) fn new(range: Range<u64>, points: u64, unit_ms: u64) -> Self {
        let from_ms = range.start - range.start % unit_ms;
        let step_ms = (range.end - from_ms).div_ceil(points).next_multiple_of(unit_ms);
        Self { from_ms, to_ms: range.end, step_ms }
    }

    /// Returns whether the time `ts` lies within one of the grid's time steps.
    pub(super) fn contains(&self, ts: u64) -> bool {
        self.step_of(ts).is_some()
    }

    fn step_of(&self, ts: u64) -> Option<u64> {
        (ts < self.to_ms).then_some(ts.checked_sub(self.from_ms)? / self.step_ms)
    }

    fn start_of(&self, step: u64) -> u64 {
        self.from_ms + step * self.step_ms
    }

    /// Returns where each step begins.
    pub(super) fn starts(&self) -> impl Iterator<Item = u64> + use<> {
        (self.from_ms..self.to_ms).step_by(usize::try_from(self.step_ms).unwrap_or(usize::MAX))
    }
}

impl StepAggregate {
    pub(super) fn mean(&self) -> f64 {
        // The sum may overflow. The maximum is then returned in place of the mean.
        Some(self.sum / self.count).filter(|mean| mean.is_finite()).unwrap_or(self.max)
    }
}

impl FieldSeries {
    fn add(&mut self, at: u64, more: StepAggregate) {
        let step = self.steps.entry(at).or_insert(StepAggregate { sum: 0.0, count: 0.0, ..more });
        step.sum += more.sum;
        step.count += more.count;
        step.min = step.min.min(more.min);
        step.max = step.max.max(more.max);
    }
}

impl SeriesSet {
    /// Creates a series without values. `source` names the records that the values will be read from.
    pub(super) fn new(grid: TimeGrid, fields: Vec<String>, source: &'static str) -> Self {
        Self { grid, fields, source, lines: BTreeMap::new() }
    }

    /// Returns whether the series is based on only some of the records.
    pub(super) fn is_sampled(&self) -> bool {
        self.source == SAMPLED
    }

    /// Adds the values of a sample. Returns whether the sample has any of the requested fields.
    pub(super) fn add(&mut self, topic: &str, ts: u64, sample: &Value) -> bool {
        let mut has_value = false;
        for index in 0..self.fields.len() {
            let field = &self.fields[index];
            // A payload may be a plain number instead of an object.
            let scalar = sample.as_f64().filter(|_| field == "value");
            if let Some(value) = sample.get(field).and_then(Value::as_f64).or(scalar) {
                let step = StepAggregate { sum: value, min: value, max: value, count: 1.0 };
                self.put(topic, index, ts, step, sample.get("unit").and_then(Value::as_str));
                has_value = true;
            }
        }
        has_value
    }

    /// Adds a rollup to the series: the mean, minimum and maximum of each requested field. `number` looks up a field of
    /// the rollup by name. Returns whether the rollup has any of the requested fields.
    pub(super) fn add_rollup(
        &mut self,
        topic: &str,
        ts: u64,
        unit: Option<&str>,
        number: &dyn Fn(&str) -> Option<f64>,
    ) -> bool {
        let count = number("count").unwrap_or(1.0).max(1.0);
        let mut has_value = false;
        for index in 0..self.fields.len() {
            let field = &self.fields[index];
            let Some(mean) = number(field) else { continue };
            let [min, max] = min_max_names(field).map(|name| number(&name).unwrap_or(mean));
            let step = StepAggregate { sum: mean * count, min, max, count };
            self.put(topic, index, ts, step, unit);
            has_value = true;
        }
        has_value
    }

    fn put(&mut self, topic: &str, index: usize, ts: u64, more: StepAggregate, unit: Option<&str>) {
        let Some(at) = self.grid.step_of(ts) else { return };
        let line = self.lines.entry((topic.to_owned(), index)).or_default();
        // A sample's unit applies only to its field `value`. Other fields have their units in their names.
        if line.unit.is_none() && self.fields[index] == "value" {
            line.unit = unit.map(str::to_owned);
        }
        line.add(at, more);
    }

    /// Returns a topic's chart lines, one for each field. Each consists of the field's name, its unit, and its time
    /// steps with their start times.
    pub(super) fn lines_of(
        &self,
        topic: &str,
    ) -> impl Iterator<Item = (&str, Option<&str>, impl Iterator<Item = (u64, &StepAggregate)>)>
    {
        let all = (topic.to_owned(), 0)..=(topic.to_owned(), self.fields.len());
        self.lines.range(all).map(|((_, index), line)| {
            let steps = line.steps.iter().map(|(at, step)| (self.grid.start_of(*at), step));
            (self.fields[*index].as_str(), line.unit.as_deref(), steps)
        })
    }

    /// Merges the values of `other` into this series. If `other` is based on only some of the records (`SAMPLED`),
    /// the merged series is marked that way too.
    pub(super) fn merge(&mut self, other: Self) {
        if other.source == SAMPLED {
            self.source = SAMPLED;
        }
        for (name, line) in other.lines {
            let existing = self.lines.entry(name).or_default();
            existing.unit = existing.unit.take().or(line.unit);
            line.steps.into_iter().for_each(|(at, step)| existing.add(at, step));
        }
    }

    /// Appends the chart's lines, one for each topic and field, to a JSON array. They are written one by one, because
    /// there may be many. Each point of a line is `[start time, mean, minimum, maximum]`.
    pub fn put_json(&self, out: &mut Vec<u8>) {
        for ((topic, index), line) in &self.lines {
            if !out.ends_with(b"[") {
                out.push(b',');
            }
            let head = json!({
                "topic": topic,
                "field": self.fields[*index],
                "unit": line.unit,
                "source": self.source,
            });
            out.extend_from_slice(head.to_string().as_bytes());
            out.pop();
            out.extend_from_slice(b",\"points\":[");
            for (at, step) in &line.steps {
                if !out.ends_with(b"[") {
                    out.push(b',');
                }
                let [mean, min, max] = [step.mean(), step.min, step.max].map(rounded);
                // Writing numbers into memory does not fail.
                let _ =
                    serde_json::to_writer(&mut *out, &(self.grid.start_of(*at), mean, min, max));
            }
            out.extend_from_slice(b"]}");
        }
    }
}

/// Returns the names of the minimum and the maximum of a field in a rollup.
pub(super) fn min_max_names(field: &str) -> [String; 2] {
    match field {
        "value" => ["min", "max"].map(str::to_owned),
        field => ["min", "max"].map(|end| format!("{field}_{end}")),
    }
}

/// Rounds to three decimals, because a chart shows no more, and rounding shortens the reply. A number below 0.1 keeps
/// three digits, so that a latency in seconds does not become 0. A number that would overflow is returned unchanged.
pub(super) fn rounded(value: f64) -> f64 {
    let scale = 10_f64.powf((2.0 - value.abs().log10().floor()).max(3.0));
    let scaled = (value * scale).round();
    if scaled.is_finite() { scaled / scale } else { value }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn to_json(series: &SeriesSet) -> Value {
        let mut out = b"[".to_vec();
        series.put_json(&mut out);
        out.push(b']');
        serde_json::from_slice(&out).expect("JSON")
    }

    fn add(series: &mut SeriesSet, topic: &str, ts: u64, rollup: &Value) {
        series.add_rollup(topic, ts, None, &|name| rollup.get(name).and_then(Value::as_f64));
    }

    fn points(series: &SeriesSet) -> Value {
        to_json(series)[0]["points"].clone()
    }

    #[test]
    fn a_step_has_mean_min_and_max() {
        let grid = TimeGrid::new(1000..3000, 2, 1);
        let mut series = SeriesSet::new(grid, vec!["value".into()], "samples");
        for (ts, value) in [(999, 50.0), (1000, 1.0), (1500, 3.0), (2999, 8.0), (3000, 50.0)] {
            series.add("t", ts, &json!({"value": value, "unit": "percent"}));
        }
        assert_eq!(points(&series), json!([[1000, 2.0, 1.0, 3.0], [2000, 8.0, 8.0, 8.0]]));
        assert_eq!(to_json(&series)[0]["unit"], "percent");
    }

    #[test]
    fn a_rollup_is_weighted_by_its_sample_count() {
        let mut series =
            SeriesSet::new(TimeGrid::new(0..120_000, 1, 1), vec!["value".into()], "rollup/1m");
        add(&mut series, "t", 0, &json!({"value": 10.0, "min": 1.0, "max": 90.0, "count": 30}));
        let second = json!({"value": 40.0, "min": 20.0, "max": 50.0, "count": 10});
        add(&mut series, "t", 60_000, &second);
        assert_eq!(points(&series), json!([[0, 17.5, 1.0, 90.0]]));
    }

    #[test]
    fn a_rollup_yields_a_series_for_each_of_its_fields() {
        let fields = ["value", "rx_bytes_s", "tx_bytes_s"].map(str::to_owned).to_vec();
        let mut series = SeriesSet::new(TimeGrid::new(0..120_000, 1, 1), fields, "rollup/1m");
        let mut minute = json!({"value": 3.0, "count": 1});
        add(&mut series, "before", 0, &minute);
        minute["rx_bytes_s"] = json!(2.0);
        minute["rx_bytes_s_min"] = json!(0.0);
        minute["rx_bytes_s_max"] = json!(9.0);
        add(&mut series, "t", 0, &minute);
        minute["rx_bytes_s"] = json!(6.0);
        minute["count"] = json!(3);
        add(&mut series, "t", 60_000, &minute);
        let json = to_json(&series);
        let lines: Vec<_> = json.as_array().expect("a list").iter().collect();
        let names: Vec<_> = lines.iter().map(|line| (&line["topic"], &line["field"])).collect();
        assert_eq!(json!(names), json!([["before", "value"], ["t", "value"], ["t", "rx_bytes_s"]]));
        assert_eq!(lines[2]["points"], json!([[0, 5.0, 0.0, 9.0]]));
    }

    #[test]
    fn steps_cover_the_range_and_never_exceed_the_requested_points() {
        let starts =
            |range, points, unit| TimeGrid::new(range, points, unit).starts().collect::<Vec<_>>();
        assert_eq!(starts(0..10, 3, 1), [0, 4, 8]);
        assert_eq!(starts(5..7, 100, 1), [5, 6]);
        // The last argument makes each step (the time span of one point of a chart) begin at a whole minute. The first
        // step therefore begins before the requested period, as intended.
        assert_eq!(starts(59_000..179_000, 2, 60_000), [0, 120_000]);
        assert_eq!(starts(59_000..179_000, 3, 60_000), [0, 60_000, 120_000]);
    }

    #[test]
    fn extreme_values_are_encoded_as_numbers() {
        let mut series = SeriesSet::new(TimeGrid::new(0..2, 2, 1), vec!["value".into()], "samples");
        for (ts, value) in [(0, f64::MAX), (0, f64::MAX), (1, f64::MAX), (1, f64::MIN)] {
            series.add("t", ts, &json!({"value": value}));
        }
        add(&mut series, "u", 0, &json!({"value": 9e307, "count": 1e300}));
        assert_eq!(points(&series)[0], json!([0, f64::MAX, f64::MAX, f64::MAX]));
        for line in to_json(&series).as_array().expect("lines") {
            let numbers = line["points"].as_array().expect("steps").iter();
            assert!(numbers.flat_map(|step| step.as_array()).flatten().all(Value::is_number));
        }
    }
}
