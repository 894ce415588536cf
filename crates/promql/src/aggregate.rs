//! Aggregations over series: `sum by (job) (…)`, `quantile`, `topk` and `count_values`.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use crate::ast::Grouping;
use crate::data::{Error, Labels, ResultSeries};
use crate::functions::{SeriesAccountingFn, check_label_name, values_at};
use crate::statistics::rank_order;

fn group_series(
    vector: Vec<ResultSeries>,
    grouping: &Grouping,
) -> BTreeMap<Labels, Vec<ResultSeries>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for series in vector {
        groups.entry(grouping.key(&series.labels)).or_default().push(series);
    }
    groups
}

/// Groups the series, and combines each group into one series, as `sum by (job)` does. `function` computes one value of
/// the result from the index of a time step and the group's values at that step.
pub fn reduce(
    vector: Vec<ResultSeries>,
    grouping: &Grouping,
    function: impl Fn(usize, &mut [f64]) -> f64,
) -> Vec<ResultSeries> {
    let mut present = Vec::new();
    let series = |(labels, vector): (Labels, Vec<ResultSeries>)| {
        let value = |step| {
            present.clear();
            present.extend(values_at(&vector, step));
            (!present.is_empty()).then(|| function(step, &mut present))
        };
        ResultSeries { labels, values: (0..vector[0].values.len()).map(value).collect() }
    };
    group_series(vector, grouping).into_iter().map(series).collect()
}

/// Evaluates PromQL's `topk` and `bottomk`, which keep the highest or lowest values of each group of series. `counts`
/// holds `k` for each time step.
pub fn top_k(
    vector: Vec<ResultSeries>,
    grouping: &Grouping,
    counts: &[f64],
    is_top: bool,
) -> Vec<ResultSeries> {
    let mut selected = Vec::new();
    for mut vector in group_series(vector, grouping).into_values() {
        for (step, count) in counts.iter().enumerate() {
            let values = vector.iter_mut().map(|series| &mut series.values[step]);
            let mut present: Vec<_> = values.filter_map(|slot| Some(((*slot)?, slot))).collect();
            present.sort_by(|a, b| rank_order(a.0, b.0, is_top));
            present.into_iter().skip(*count as usize).for_each(|(_, slot)| *slot = None);
        }
        sort(&mut vector, is_top);
        selected.append(&mut vector);
    }
    selected
}

/// Sorts series by their value at the first time step. The order matters only for an instant query, because the result
/// of a range query is sorted by labels afterwards.
pub fn sort(vector: &mut [ResultSeries], is_descending: bool) {
    let first = |series: &ResultSeries| series.values[0].unwrap_or(f64::NAN);
    vector.sort_by(|a, b| rank_order(first(a), first(b), is_descending));
}

/// Evaluates PromQL's `count_values`, which counts the series that have each value. In the result, the label `label`
/// holds the value that was counted.
pub fn count_values(
    vector: Vec<ResultSeries>,
    grouping: &Grouping,
    label: &str,
    mut charge: impl SeriesAccountingFn,
) -> Result<Vec<ResultSeries>, Error> {
    check_label_name(label)?;
    // The counts are found by group and then by value, so that long labels are not compared for each sample.
    let mut groups = BTreeMap::<Labels, BTreeMap<String, Vec<Option<f64>>>>::new();
    for series in vector {
        let mut labels = grouping.key(&series.labels);
        labels.remove(label);
        let by_value = groups.entry(labels.clone()).or_default();
        for (step, value) in series.values.iter().enumerate() {
            let Some(value) = value else { continue };
            let text = value.to_string().replace("-inf", "-Inf").replace("inf", "+Inf");
            let counts = match by_value.entry(text) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(new) => {
                    labels.insert(label.to_owned(), new.key().clone());
                    charge(&labels)?;
                    new.insert(vec![None; series.values.len()])
                }
            };
            *counts[step].get_or_insert(0.0) += 1.0;
        }
    }
    let mut vector = Vec::new();
    for (labels, by_value) in groups {
        for (text, values) in by_value {
            let mut labels = labels.clone();
            labels.insert(label.to_owned(), text);
            vector.push(ResultSeries { labels, values });
        }
    }
    Ok(vector)
}
