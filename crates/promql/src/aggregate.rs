//! Aggregations over series: `sum by (job) (…)`, `quantile`, `topk` and `count_values`.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use aklight_common::labels::Labels;
use aklight_common::sample::{Value, format_float};

use crate::ast::Grouping;
use crate::data::{Annotations, Error, ResultSeries};
use crate::functions::{SeriesAccountingFn, check_label_name, check_length, values_at};
use crate::histogram_functions::describe;
use crate::statistics::{IGNORED_HISTOGRAMS, Statistic, rank_order};

fn group_series(
    vector: Vec<ResultSeries>,
    grouping: &Grouping,
) -> BTreeMap<Labels, Vec<ResultSeries>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for series in vector {
        groups
            .entry(grouping.key(&series.labels))
            .or_default()
            .push(series);
    }
    groups
}

/// Groups the series, and combines each group into one series, as `sum by (job)` does. `parameters` holds the
/// statistic's parameter for each time step.
pub fn reduce(
    vector: Vec<ResultSeries>,
    grouping: &Grouping,
    statistic: Statistic,
    parameters: &[f64],
    annotations: &mut Annotations,
) -> Vec<ResultSeries> {
    let mut floats = Vec::new();
    let mut results = Vec::new();
    for (labels, group) in group_series(vector, grouping) {
        let mut combined = Vec::with_capacity(parameters.len());
        for (step, &parameter) in parameters.iter().enumerate() {
            let values = values_at(&group, step);
            if !statistic.accepts_histograms()
                && values.clone().any(|value| value.float().is_none())
            {
                annotations.info(IGNORED_HISTOGRAMS);
            }
            combined.push(statistic.evaluate(values, parameter, &mut floats, annotations));
        }
        results.push(ResultSeries {
            labels,
            values: combined,
        });
    }
    results
}

/// Evaluates PromQL's `topk` and `bottomk`, which keep the highest or lowest values of each group of series. `counts`
/// holds `k` for each time step.
pub fn top_k(
    mut vector: Vec<ResultSeries>,
    grouping: &Grouping,
    counts: &[f64],
    is_top: bool,
    annotations: &mut Annotations,
) -> Result<Vec<ResultSeries>, Error> {
    if !counts.iter().all(|count| *count < i64::MAX as f64) {
        return Err(Error::Failed(
            "the first argument of topk and bottomk must be a number of series".to_owned(),
        ));
    }

    if remove_histograms(&mut vector) {
        annotations.info(IGNORED_HISTOGRAMS);
    }

    let mut selected = Vec::new();
    for mut vector in group_series(vector, grouping).into_values() {
        for (step, count) in counts.iter().enumerate() {
            let values = vector.iter_mut().map(|series| &mut series.values[step]);
            let mut present: Vec<_> = values
                .filter_map(|slot| Some((slot.as_ref()?.float()?, slot)))
                .collect();
            present.sort_by(|(a, _), (b, _)| rank_order(*a, *b, is_top));
            for (_, slot) in present.into_iter().skip(*count as usize) {
                *slot = None;
            }
        }
        sort(&mut vector, is_top);
        selected.append(&mut vector);
    }
    Ok(selected)
}

/// Removes the values that are histograms. Returns whether there were any.
fn remove_histograms(vector: &mut [ResultSeries]) -> bool {
    let mut has_removed = false;
    for slot in vector.iter_mut().flat_map(|series| &mut series.values) {
        if slot.take_if(|value| value.float().is_none()).is_some() {
            has_removed = true;
        }
    }
    has_removed
}

/// Sorts series by their value at the first time step, and removes histograms. The order matters only for an instant
/// query, because the result of a range query is sorted by labels afterwards.
pub fn sort(vector: &mut [ResultSeries], is_descending: bool) {
    remove_histograms(vector);
    let first = |series: &ResultSeries| {
        series.values[0]
            .as_ref()
            .and_then(Value::float)
            .unwrap_or(f64::NAN)
    };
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
    let mut groups = BTreeMap::<Labels, BTreeMap<String, ResultSeries>>::new();
    for series in vector {
        let labels = grouping.key(&series.labels).with(label, "");
        let by_value = groups.entry(labels.clone()).or_default();
        for (step, value) in series.values.iter().enumerate() {
            let text = match value {
                Some(Value::Float(value)) => format_float(*value),
                Some(Value::Histogram(histogram)) => describe(histogram),
                None => continue,
            };
            let counts = match by_value.entry(text) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(new) => {
                    check_length(new.key().len())?;
                    let labels = labels.with(label, new.key());
                    charge(&labels)?;
                    new.insert(ResultSeries {
                        labels,
                        values: vec![None; series.values.len()],
                    })
                }
            };
            let slot = &mut counts.values[step];
            let count = slot.as_ref().and_then(Value::float).unwrap_or_default();
            *slot = Some(Value::Float(count + 1.0));
        }
    }

    Ok(groups
        .into_values()
        .flat_map(BTreeMap::into_values)
        .collect())
}
