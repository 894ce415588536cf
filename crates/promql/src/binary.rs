//! Evaluates binary operators, such as `+`, `>` and `unless`, and vector matching.
//!
//! Series are matched once, not at each time step. Several series on one side may have the same matching labels,
//! because one may replace another over time. This is an error only if they have values at the same step.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use crate::ast::Grouping::{Only, Without};
use crate::ast::{BinaryExpr, Operator};
use crate::data::{Error, Labels, NAME, ResultSeries, label_value, set_label};
use crate::functions::SeriesAccountingFn;

/// The series of one operand that agree in the labels by which the operands are matched. `by_step` records for each
/// time step which of these series has a value.
struct MatchGroup<'a> {
    vector: Vec<&'a ResultSeries>,
    by_step: Vec<StepMatch>,
}

#[derive(Clone, Copy, PartialEq)]
enum StepMatch {
    NoMatch,
    One(u32),
    Several,
}

impl BinaryExpr {
    /// Applies the operator to two numbers. A comparison without the modifier `bool` is a filter: it returns `value` if
    /// it is true, and `None` otherwise.
    pub fn apply(&self, left: f64, right: f64, value: f64) -> Option<f64> {
        match self.operator {
            Operator::Arithmetic(function) => Some(function(left, right)),
            Operator::Comparison(compare) if self.is_bool => Some(compare(&left, &right).into()),
            Operator::Comparison(compare) => compare(&left, &right).then_some(value),
            Operator::And | Operator::Or | Operator::Unless => None,
        }
    }

    /// Removes the metric's name, unless the operator only filters.
    fn drop_name(&self, labels: &mut Labels) {
        if self.is_bool || matches!(self.operator, Operator::Arithmetic(_)) {
            labels.remove(NAME);
        }
    }

    /// Applies the operator to a vector and a scalar, as in `x * 2`. `scalar` holds one value for each time step.
    pub fn with_scalar(
        &self,
        mut vector: Vec<ResultSeries>,
        scalar: &[f64],
        is_scalar_left: bool,
    ) -> Vec<ResultSeries> {
        for series in &mut vector {
            self.drop_name(&mut series.labels);
            for (slot, &scalar) in series.values.iter_mut().zip(scalar) {
                *slot = slot.and_then(|value| match is_scalar_left {
                    true => self.apply(scalar, value, value),
                    false => self.apply(value, scalar, value),
                });
            }
        }
        vector
    }

    /// Applies the operator to two vectors, as in `x / y`.
    pub fn with_vectors(
        &self,
        left: Vec<ResultSeries>,
        right: Vec<ResultSeries>,
        charge: impl SeriesAccountingFn,
    ) -> Result<Vec<ResultSeries>, Error> {
        match (self.operator, &self.group_modifier) {
            (Operator::And, _) => Ok(self.filter(left, &right, true)),
            (Operator::Unless, _) => Ok(self.filter(left, &right, false)),
            (Operator::Or, _) => {
                let right_only = self.filter(right, &left, false);
                Ok(left.into_iter().chain(right_only).collect())
            }
            (_, Some(modifier)) if !modifier.is_left => self.join(&right, &left, true, charge),
            _ => self.join(&left, &right, false, charge),
        }
    }

    fn match_groups<'a>(&self, vector: &'a [ResultSeries]) -> BTreeMap<Labels, MatchGroup<'a>> {
        let mut groups = BTreeMap::new();
        for series in vector {
            let new = || MatchGroup {
                vector: Vec::new(),
                by_step: vec![StepMatch::NoMatch; series.values.len()],
            };
            let match_group = groups.entry(self.matching.key(&series.labels)).or_insert_with(new);
            let unique = StepMatch::One(match_group.vector.len() as u32);
            match_group.vector.push(series);
            for (step_match, _) in
                match_group.by_step.iter_mut().zip(&series.values).filter(|it| it.1.is_some())
            {
                *step_match =
                    if *step_match == StepMatch::NoMatch { unique } else { StepMatch::Several };
            }
        }
        groups
    }

    /// Filters the values of `vector`. A value is matched if a matching series in `others` has a value at the same time
    /// step. Keeps the matched values if `keep_matched` is true, and otherwise the unmatched ones.
    fn filter(
        &self,
        mut vector: Vec<ResultSeries>,
        others: &[ResultSeries],
        keep_matched: bool,
    ) -> Vec<ResultSeries> {
        let others = self.match_groups(others);
        for series in &mut vector {
            let match_group = others.get(&self.matching.key(&series.labels));
            for (step, value) in series.values.iter_mut().enumerate() {
                let is_matched =
                    match_group.is_some_and(|it| it.by_step[step] != StepMatch::NoMatch);
                value.take_if(|_| is_matched != keep_matched);
            }
        }
        vector
    }

    /// Combines each series of `vector` with its match in `one_side`. `is_swapped` is true if `one_side` is the left
    /// operand.
    fn join(
        &self,
        vector: &[ResultSeries],
        one_side: &[ResultSeries],
        is_swapped: bool,
        mut charge: impl SeriesAccountingFn,
    ) -> Result<Vec<ResultSeries>, Error> {
        let (one_side, mut joined) = (self.match_groups(one_side), Vec::new());
        for series in vector {
            let matching = self.matching.key(&series.labels);
            let Some(match_group) = one_side.get(&matching) else { continue };
            let mut results = BTreeMap::new();
            for (step, (value, step_match)) in
                series.values.iter().zip(&match_group.by_step).enumerate()
            {
                let (value, index) = match (value, step_match) {
                    (None, _) | (_, StepMatch::NoMatch) => continue,
                    (Some(value), StepMatch::One(index)) => (*value, *index as usize),
                    (Some(_), StepMatch::Several) => {
                        return Err(duplicate_series_error(&matching, is_swapped));
                    }
                };
                let matched = match_group.vector[index];
                let other = matched.values[step].unwrap_or(f64::NAN);
                let (left, right) = if is_swapped { (other, value) } else { (value, other) };
                let result = match results.entry(index) {
                    Entry::Occupied(entry) => entry.into_mut(),
                    Entry::Vacant(new) => {
                        let labels = self.result_labels(&series.labels, &matched.labels);
                        charge(&labels)?;
                        new.insert(ResultSeries { labels, values: vec![None; series.values.len()] })
                    }
                };
                result.values[step] = self.apply(left, right, left);
            }
            joined.extend(results.into_values());
        }
        Ok(joined)
    }

    /// Returns the labels of the series that results from combining two matching series.
    fn result_labels(&self, many_side: &Labels, matched: &Labels) -> Labels {
        let mut labels = many_side.clone();
        self.drop_name(&mut labels);
        match (&self.group_modifier, &self.matching) {
            (Some(modifier), _) => {
                modifier
                    .include
                    .iter()
                    .for_each(|name| set_label(&mut labels, name, label_value(matched, name)));
            }
            (None, Only(names)) => labels.retain(|name, _| names.contains(name)),
            (None, Without(names)) => labels.retain(|name, _| !names.contains(name)),
        }
        labels
    }
}

fn duplicate_series_error(labels: &Labels, is_left: bool) -> Error {
    let side = if is_left { "left" } else { "right" };
    Error::Failed(format!(
        "several series on the {side} side of an operator match {labels:?}: aggregate that side, or match on more labels"
    ))
}
