//! Aggregations over series: `sum by (job) (…)`, `quantile`, `topk` and `count_values`.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use crate::data::{Error, Line};
use crate::expr::Grouping;
use crate::functions::{Admit, check_label, values_at};
use crate::labels::Labels;
use crate::statistics::ranking;

fn groups(lines: Vec<Line>, grouping: &Grouping) -> BTreeMap<Labels, Vec<Line>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for line in lines {
        groups.entry(grouping.of(&line.labels)).or_default().push(line);
    }
    groups
}

/// Groups the series, and combines each group into one series, as `sum by (job)` does. `function` computes one value of
/// the result from the index of a time step and the group's values at that step.
pub fn reduce(
    lines: Vec<Line>,
    grouping: &Grouping,
    function: impl Fn(usize, &mut [f64]) -> f64,
) -> Vec<Line> {
    let mut present = Vec::new();
    let line = |(labels, lines): (Labels, Vec<Line>)| {
        let value = |step| {
            present.clear();
            present.extend(values_at(&lines, step));
            (!present.is_empty()).then(|| function(step, &mut present))
        };
        Line { labels, values: (0..lines[0].values.len()).map(value).collect() }
    };
    groups(lines, grouping).into_iter().map(line).collect()
}

/// Evaluates PromQL's `topk` and `bottomk`, which keep the highest or lowest values of each group of series. `counts`
/// says for each time step how many values are kept.
pub fn best(lines: Vec<Line>, grouping: &Grouping, counts: &[f64], is_top: bool) -> Vec<Line> {
    let mut all = Vec::new();
    for mut lines in groups(lines, grouping).into_values() {
        for (step, count) in counts.iter().enumerate() {
            let values = lines.iter_mut().map(|line| &mut line.values[step]);
            let mut present: Vec<_> = values.filter_map(|place| Some(((*place)?, place))).collect();
            present.sort_by(|a, b| ranking(a.0, b.0, is_top));
            present.into_iter().skip(*count as usize).for_each(|(_, place)| *place = None);
        }
        sort(&mut lines, is_top);
        all.append(&mut lines);
    }
    all
}

/// Sorts series by their value at the first time step. The order matters only for an instant query (a query at one
/// time), because the result of a query over a range of times is sorted by labels afterwards.
pub fn sort(lines: &mut [Line], is_descending: bool) {
    let first = |line: &Line| line.values[0].unwrap_or(f64::NAN);
    lines.sort_by(|a, b| ranking(first(a), first(b), is_descending));
}

/// Evaluates PromQL's `count_values`, which counts the series that have each value. In the result, the label `label`
/// holds the value that was counted.
pub fn count_values(
    lines: Vec<Line>,
    grouping: &Grouping,
    label: &str,
    mut admit: impl Admit,
) -> Result<Vec<Line>, Error> {
    check_label(label)?;
    // The counts are found by group and then by value, so that long labels are not compared for each sample.
    let mut groups = BTreeMap::<Labels, BTreeMap<String, Vec<Option<f64>>>>::new();
    for line in lines {
        let mut labels = grouping.of(&line.labels);
        labels.remove(label);
        let by_value = groups.entry(labels.clone()).or_default();
        for (step, value) in line.values.iter().enumerate() {
            let Some(value) = value else { continue };
            let text = value.to_string().replace("-inf", "-Inf").replace("inf", "+Inf");
            let counts = match by_value.entry(text) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => {
                    labels.insert(label.to_owned(), new.key().clone());
                    admit(&labels)?;
                    new.insert(vec![None; line.values.len()])
                }
            };
            *counts[step].get_or_insert(0.0) += 1.0;
        }
    }
    let mut lines = Vec::new();
    for (labels, by_value) in groups {
        for (text, values) in by_value {
            let mut labels = labels.clone();
            labels.insert(label.to_owned(), text);
            lines.push(Line { labels, values });
        }
    }
    Ok(lines)
}
