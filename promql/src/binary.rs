//! Evaluates binary operators, such as `+`, `>` and `unless`, and pairs the series of two vectors by their labels.
//!
//! Series are paired once, not at each time step. Several series on one side may have the same matching labels, because
//! one may replace another over time. This is an error only if they have values at the same step.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use crate::data::{Error, Line};
use crate::expr::Grouping::{Only, Without};
use crate::expr::{Binary, Operator};
use crate::functions::Admit;
use crate::labels::{Labels, NAME, get, set};

/// The series of one operand that agree in the labels by which the operands are matched. `chosen` says for each time
/// step which of these series has a value.
struct Partners<'a> {
    lines: Vec<&'a Line>,
    chosen: Vec<Choice>,
}

#[derive(Clone, Copy, PartialEq)]
enum Choice {
    Nobody,
    One(u32),
    Several,
}

impl Binary {
    /// Applies the operator to two numbers. A comparison without the modifier `bool` is a filter: it returns `kept` if
    /// it is true, and `None` otherwise.
    pub fn apply(&self, left: f64, right: f64, kept: f64) -> Option<f64> {
        match self.operator {
            Operator::Arithmetic(function) => Some(function(left, right)),
            Operator::Comparison(holds) if self.is_bool => Some(holds(&left, &right).into()),
            Operator::Comparison(holds) => holds(&left, &right).then_some(kept),
            Operator::And | Operator::Or | Operator::Unless => None,
        }
    }

    /// Removes the metric's name, unless the operator only filters.
    fn rename(&self, labels: &mut Labels) {
        if self.is_bool || matches!(self.operator, Operator::Arithmetic(_)) {
            labels.remove(NAME);
        }
    }

    /// Applies the operator to a vector and a scalar, as in `x * 2`. `scalar` holds one value for each time step.
    pub fn with_scalar(
        &self,
        mut lines: Vec<Line>,
        scalar: &[f64],
        is_scalar_left: bool,
    ) -> Vec<Line> {
        for line in &mut lines {
            self.rename(&mut line.labels);
            for (place, &scalar) in line.values.iter_mut().zip(scalar) {
                *place = place.and_then(|value| match is_scalar_left {
                    true => self.apply(scalar, value, value),
                    false => self.apply(value, scalar, value),
                });
            }
        }
        lines
    }

    /// Applies the operator to two vectors, as in `x / y`.
    pub fn of_vectors(
        &self,
        left: Vec<Line>,
        right: Vec<Line>,
        admit: impl Admit,
    ) -> Result<Vec<Line>, Error> {
        match (self.operator, &self.many) {
            (Operator::And, _) => Ok(self.filter(left, &right, true)),
            (Operator::Unless, _) => Ok(self.filter(left, &right, false)),
            (Operator::Or, _) => {
                let further = self.filter(right, &left, false);
                Ok(left.into_iter().chain(further).collect())
            }
            (_, Some(many)) if !many.is_left => self.join(&right, &left, true, admit),
            _ => self.join(&left, &right, false, admit),
        }
    }

    fn partners<'a>(&self, lines: &'a [Line]) -> BTreeMap<Labels, Partners<'a>> {
        let mut all = BTreeMap::new();
        for line in lines {
            let new =
                || Partners { lines: Vec::new(), chosen: vec![Choice::Nobody; line.values.len()] };
            let partners = all.entry(self.matching.of(&line.labels)).or_insert_with(new);
            let own = Choice::One(partners.lines.len() as u32);
            partners.lines.push(line);
            for (choice, _) in
                partners.chosen.iter_mut().zip(&line.values).filter(|it| it.1.is_some())
            {
                *choice = if *choice == Choice::Nobody { own } else { Choice::Several };
            }
        }
        all
    }

    /// Filters the values of `lines`. A value has a partner if a matching series in `others` has a value at the same
    /// time step. Keeps the values with a partner if `wants_partner` is true, and otherwise those without one.
    fn filter(&self, mut lines: Vec<Line>, others: &[Line], wants_partner: bool) -> Vec<Line> {
        let others = self.partners(others);
        for line in &mut lines {
            let partners = others.get(&self.matching.of(&line.labels));
            for (step, value) in line.values.iter_mut().enumerate() {
                let has_partner = partners.is_some_and(|it| it.chosen[step] != Choice::Nobody);
                value.take_if(|_| has_partner != wants_partner);
            }
        }
        lines
    }

    /// Combines each series of `lines` with its match in `ones`. `is_swapped` is true if `ones` is the left operand.
    fn join(
        &self,
        lines: &[Line],
        ones: &[Line],
        is_swapped: bool,
        mut admit: impl Admit,
    ) -> Result<Vec<Line>, Error> {
        let (ones, mut joined) = (self.partners(ones), Vec::new());
        for line in lines {
            let matching = self.matching.of(&line.labels);
            let Some(partners) = ones.get(&matching) else { continue };
            let mut results = BTreeMap::new();
            for (step, (value, choice)) in line.values.iter().zip(&partners.chosen).enumerate() {
                let (value, at) = match (value, choice) {
                    (None, _) | (_, Choice::Nobody) => continue,
                    (Some(value), Choice::One(at)) => (*value, *at as usize),
                    (Some(_), Choice::Several) => return Err(ambiguous(&matching, is_swapped)),
                };
                let partner = partners.lines[at];
                let other = partner.values[step].unwrap_or(f64::NAN);
                let (left, right) = if is_swapped { (other, value) } else { (value, other) };
                let result = match results.entry(at) {
                    Entry::Occupied(known) => known.into_mut(),
                    Entry::Vacant(new) => {
                        let labels = self.labels(&line.labels, &partner.labels);
                        admit(&labels)?;
                        new.insert(Line { labels, values: vec![None; line.values.len()] })
                    }
                };
                result.values[step] = self.apply(left, right, left);
            }
            joined.extend(results.into_values());
        }
        Ok(joined)
    }

    /// Returns the labels of the series that results from combining two matching series.
    fn labels(&self, own: &Labels, partner: &Labels) -> Labels {
        let mut labels = own.clone();
        self.rename(&mut labels);
        match (&self.many, &self.matching) {
            (Some(many), _) => {
                many.copied.iter().for_each(|name| set(&mut labels, name, get(partner, name)));
            }
            (None, Only(names)) => labels.retain(|name, _| names.contains(name)),
            (None, Without(names)) => labels.retain(|name, _| !names.contains(name)),
        }
        labels
    }
}

fn ambiguous(labels: &Labels, is_left: bool) -> Error {
    let side = if is_left { "left" } else { "right" };
    Error::Failed(format!(
        "several series on the {side} side of an operator match {labels:?}: aggregate that side, or match on more labels"
    ))
}
