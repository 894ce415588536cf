//! Aggregates series while they are read, so that the memory depends on the number of groups and not on that of series.

use std::collections::BTreeMap;

use aklight_common::labels::Labels;
use aklight_common::sample::{CompensatedSum, Value};

use crate::ast::Grouping;
use crate::data::{Error, EvalSteps, Querier, ResultSeries};
use crate::statistics::Statistic;

/// What is known of a group's values at one step.
#[derive(Clone, Copy)]
struct Accumulator {
    count: u64,
    sum: CompensatedSum,
    extreme: f64,
}

/// The state of an aggregation such as `sum by (job)`.
pub struct RunningAggregate<'a> {
    statistic: Statistic,
    grouping: &'a Grouping,
    steps: EvalSteps,
    groups: BTreeMap<Labels, Vec<Accumulator>>,
    has_histograms: bool,
}

impl<'a> RunningAggregate<'a> {
    /// Returns `None` if the statistic needs all values at once.
    pub fn new(statistic: Statistic, grouping: &'a Grouping, steps: EvalSteps) -> Option<Self> {
        let needs_all = matches!(
            statistic,
            Statistic::Variance | Statistic::Deviation | Statistic::Quantile
        );
        (!needs_all).then_some(Self {
            statistic,
            grouping,
            steps,
            groups: BTreeMap::new(),
            has_histograms: false,
        })
    }

    /// Adds a series that has `values` from the step `first_step` on.
    pub fn add(
        &mut self,
        labels: &Labels,
        first_step: usize,
        values: &[Option<Value>],
        querier: &dyn Querier,
    ) -> Result<(), Error> {
        let key = self.grouping.key(labels);
        if !self.groups.contains_key(&key) {
            let step_bytes = size_of::<Accumulator>() + size_of::<Option<Value>>();
            querier.charge(key.encoded().len() + self.steps.count() * step_bytes)?;
        }
        let empty = Accumulator {
            count: 0,
            sum: CompensatedSum::default(),
            extreme: f64::NAN,
        };
        let group = self
            .groups
            .entry(key)
            .or_insert_with(|| vec![empty; self.steps.count()]);

        for (accumulator, value) in group[first_step..].iter_mut().zip(values) {
            let Some(value) = value else { continue };
            accumulator.count += 1;
            // `f64::min` and `f64::max` return NaN only if all values are NaN, as PromQL requires.
            match (self.statistic, value) {
                (Statistic::Count | Statistic::Present, _) => {}
                (_, Value::Histogram(_)) => self.has_histograms = true,
                (Statistic::Min, Value::Float(value)) => {
                    accumulator.extreme = accumulator.extreme.min(*value);
                }
                (Statistic::Max, Value::Float(value)) => {
                    accumulator.extreme = accumulator.extreme.max(*value);
                }
                (_, Value::Float(value)) => accumulator.sum.add(*value),
            }
        }
        Ok(())
    }

    /// Returns a series for each group. Returns `None` if the result needs all values at once after all, because some
    /// are histograms, or a mean may have overflowed.
    pub fn finish(self) -> Option<Vec<ResultSeries>> {
        let may_overflow = |accumulator: &Accumulator| !accumulator.sum.value().is_finite();
        if self.has_histograms
            || self.statistic == Statistic::Mean && self.groups.values().flatten().any(may_overflow)
        {
            return None;
        }

        let result = |accumulator: Accumulator| {
            let value = match self.statistic {
                Statistic::Sum => accumulator.sum.value(),
                Statistic::Mean => accumulator.sum.value() / accumulator.count as f64,
                Statistic::Count => accumulator.count as f64,
                Statistic::Min | Statistic::Max => accumulator.extreme,
                _ => 1.0,
            };
            (accumulator.count > 0).then_some(Value::Float(value))
        };
        let series = self.groups.into_iter().map(|(labels, group)| ResultSeries {
            labels,
            values: group.into_iter().map(result).collect(),
        });
        Some(series.collect())
    }
}
