//! Evaluates binary operators, such as `+`, `>` and `unless`, and vector matching.
//!
//! Series are matched once, not at each time step. Several series on one side may have the same matching labels,
//! because one may replace another over time. This is an error only if they have values at the same step.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use aklight_common::histogram::{Histogram, ResetHint};
use aklight_common::labels::{AMBIGUOUS_MATCH_PHRASE, Labels, NAME};
use aklight_common::sample::Value;
use foldhash::HashMap;

use crate::ast::Grouping::{Only, Without};
use crate::ast::{BinaryExpr, Operator};
use crate::data::{Annotations, Error, ResultSeries};
use crate::functions::SeriesAccountingFn;
use crate::histogram_arithmetic::add;
use crate::histogram_functions::trim;

/// One of the two operands of an operator.
#[derive(Clone, Copy, PartialEq)]
pub enum OperandSide {
    Left,
    Right,
}

/// Which values of an operand a set operator keeps.
#[derive(Clone, Copy, PartialEq)]
enum KeptValues {
    Matched,
    Unmatched,
}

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
    /// Applies the operator to two values. A comparison without the modifier `bool` is a filter: it returns `value` if
    /// it is true, and `None` otherwise.
    pub fn apply(
        &self,
        left: &Value,
        right: &Value,
        value: &Value,
        annotations: &mut Annotations,
    ) -> Option<Value> {
        use Value::{Float, Histogram};

        let filter = |is_true: bool| {
            if self.is_bool {
                Some(Float(is_true.into()))
            } else {
                is_true.then(|| value.clone())
            }
        };
        match (self.operator, left, right) {
            (Operator::Arithmetic(function), Float(a), Float(b)) => {
                return Some(Float(function(*a, *b)));
            }
            (Operator::Comparison(compare), Float(a), Float(b)) => return filter(compare(a, b)),
            (Operator::Trim { keeps_lower }, Histogram(a), Float(b)) => {
                return Some(trim(a, *b, keeps_lower).into());
            }
            _ => {}
        }

        match (self.symbol.as_str(), left, right) {
            ("*", Histogram(a), Float(b)) | ("*", Float(b), Histogram(a)) => {
                Some(scale(a, *b, |amount| amount * b).into())
            }
            ("/", Histogram(a), Float(b)) => {
                let mut quotient = scale(a, *b, |amount| amount / b);
                if *b == 0.0 {
                    quotient.positive = Default::default();
                    quotient.negative = Default::default();
                }
                Some(quotient.into())
            }
            ("+", Histogram(a), Histogram(b)) => add(a, b, 1.0, annotations).map(Value::from),
            ("-", Histogram(a), Histogram(b)) => add(a, b, -1.0, annotations).map(Value::from),
            ("==", Histogram(a), Histogram(b)) => filter(a.is_equal(b)),
            ("!=", Histogram(a), Histogram(b)) => filter(!a.is_equal(b)),
            (symbol, ..) => {
                annotations.info(&format!(
                    "samples were left out, because {symbol} is not defined for their types"
                ));
                None
            }
        }
    }

    /// Removes the metric's name, unless the operator only filters.
    fn drop_name(&self, labels: &Labels) -> Labels {
        if self.is_bool || matches!(self.operator, Operator::Arithmetic(_)) {
            labels.with(NAME, "")
        } else {
            labels.clone()
        }
    }

    /// Applies the operator to a vector and a scalar, as in `x * 2`. `scalar` holds one value for each time step.
    pub fn with_scalar(
        &self,
        mut vector: Vec<ResultSeries>,
        scalar: &[f64],
        scalar_side: OperandSide,
        annotations: &mut Annotations,
    ) -> Vec<ResultSeries> {
        for series in &mut vector {
            series.labels = self.drop_name(&series.labels);
            for (slot, &scalar) in series.values.iter_mut().zip(scalar) {
                let Some(value) = slot.as_ref() else {
                    continue;
                };
                *slot = if scalar_side == OperandSide::Left {
                    self.apply(&scalar.into(), value, value, annotations)
                } else {
                    self.apply(value, &scalar.into(), value, annotations)
                };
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
        annotations: &mut Annotations,
    ) -> Result<Vec<ResultSeries>, Error> {
        match (self.operator, &self.group_modifier) {
            (Operator::And, _) => Ok(self.filter(left, &right, KeptValues::Matched)),
            (Operator::Unless, _) => Ok(self.filter(left, &right, KeptValues::Unmatched)),
            (Operator::Or, _) => {
                let right_only = self.filter(right, &left, KeptValues::Unmatched);
                Ok(left.into_iter().chain(right_only).collect())
            }
            (_, Some(modifier)) if !modifier.is_left => {
                self.join(&right, &left, OperandSide::Left, charge, annotations)
            }
            _ => self.join(&left, &right, OperandSide::Right, charge, annotations),
        }
    }

    fn match_groups<'a>(&self, vector: &'a [ResultSeries]) -> HashMap<Labels, MatchGroup<'a>> {
        let mut groups = HashMap::default();
        for series in vector {
            let key = self.matching.key(&series.labels);
            let match_group = groups.entry(key).or_insert_with(|| MatchGroup {
                vector: Vec::new(),
                by_step: vec![StepMatch::NoMatch; series.values.len()],
            });
            let unique = StepMatch::One(match_group.vector.len() as u32);
            match_group.vector.push(series);

            for (step_match, value) in match_group.by_step.iter_mut().zip(&series.values) {
                if value.is_none() {
                    continue;
                }
                *step_match = if *step_match == StepMatch::NoMatch {
                    unique
                } else {
                    StepMatch::Several
                };
            }
        }
        groups
    }

    /// Filters the values of `vector`. A value is matched if a matching series in `others` has a value at the same time
    /// step.
    fn filter(
        &self,
        mut vector: Vec<ResultSeries>,
        others: &[ResultSeries],
        kept: KeptValues,
    ) -> Vec<ResultSeries> {
        let keep_matched = kept == KeptValues::Matched;
        let others = self.match_groups(others);
        for series in &mut vector {
            let match_group = others.get(&self.matching.key(&series.labels));
            for (step, value) in series.values.iter_mut().enumerate() {
                let is_matched =
                    match_group.is_some_and(|group| group.by_step[step] != StepMatch::NoMatch);
                if is_matched != keep_matched {
                    *value = None;
                }
            }
        }
        vector
    }

    /// Combines each series of `vector` with its match in `one_side`. `side` says which operand `one_side` is.
    fn join(
        &self,
        vector: &[ResultSeries],
        one_side: &[ResultSeries],
        side: OperandSide,
        mut charge: impl SeriesAccountingFn,
        annotations: &mut Annotations,
    ) -> Result<Vec<ResultSeries>, Error> {
        let one_side = self.match_groups(one_side);
        if self.group_modifier.is_none() {
            for (matching, group) in self.match_groups(vector) {
                let Some(other_group) = one_side.get(&matching) else {
                    continue;
                };
                let mut steps = other_group.by_step.iter().zip(&group.by_step);
                let is_ambiguous = steps
                    .any(|(other, own)| *other != StepMatch::NoMatch && *own == StepMatch::Several);
                if is_ambiguous {
                    return Err(duplicate_series_error(&matching, OperandSide::Left));
                }
            }
        }

        let mut joined = Vec::new();
        for series in vector {
            let matching = self.matching.key(&series.labels);
            let Some(match_group) = one_side.get(&matching) else {
                continue;
            };

            let mut results = BTreeMap::new();
            for (step, (value, step_match)) in
                series.values.iter().zip(&match_group.by_step).enumerate()
            {
                let (value, index) = match (value, step_match) {
                    (None, _) | (_, StepMatch::NoMatch) => continue,
                    (Some(value), StepMatch::One(index)) => (value, *index as usize),
                    (Some(_), StepMatch::Several) => {
                        return Err(duplicate_series_error(&matching, side));
                    }
                };
                let matched = match_group.vector[index];
                let Some(other) = &matched.values[step] else {
                    continue;
                };

                let result = match results.entry(index) {
                    Entry::Occupied(entry) => entry.into_mut(),
                    Entry::Vacant(new) => {
                        let labels = self.result_labels(&series.labels, &matched.labels);
                        charge(&labels)?;
                        new.insert(ResultSeries {
                            labels,
                            values: vec![None; series.values.len()],
                        })
                    }
                };
                result.values[step] = if side == OperandSide::Left {
                    self.apply(other, value, other, annotations)
                } else {
                    self.apply(value, other, value, annotations)
                };
            }
            joined.extend(results.into_values());
        }
        Ok(joined)
    }

    /// Returns the labels of the series that results from combining two matching series.
    fn result_labels(&self, many_side: &Labels, matched: &Labels) -> Labels {
        let labels = self.drop_name(many_side);
        match (&self.group_modifier, &self.matching) {
            (Some(modifier), _) => modifier
                .include
                .iter()
                .fold(labels, |labels, name| labels.with(name, matched.get(name))),
            (None, Only(names)) => labels.filter(|name| names.iter().any(|listed| listed == name)),
            (None, Without(names)) => {
                labels.filter(|name| names.iter().all(|listed| listed != name))
            }
        }
    }
}

/// Applies a multiplication or division by `factor` to a histogram. A negative factor makes it a gauge.
pub fn scale(histogram: &Histogram, factor: f64, function: impl Fn(f64) -> f64) -> Histogram {
    let reset_hint = if factor < 0.0 {
        ResetHint::Gauge
    } else {
        histogram.reset_hint
    };
    Histogram {
        reset_hint,
        ..histogram.clone().map(function)
    }
}

fn duplicate_series_error(labels: &Labels, side: OperandSide) -> Error {
    let side = match side {
        OperandSide::Left => "left",
        OperandSide::Right => "right",
    };
    Error::Failed(format!(
        "several series on the {side} side{AMBIGUOUS_MATCH_PHRASE}{labels:?}: aggregate that side, match on more labels, or use group_left or group_right"
    ))
}
