//! Evaluates the syntax tree of a query.
//!
//! Invariant: in every vector that [`Evaluator::vector`] returns, each series has a value, and no two series have the
//! same labels.

use std::collections::hash_map::Entry;

use aklight_common::histogram::{Histogram, ResetHint};
use aklight_common::labels::{DUPLICATE_SERIES_PHRASE, Labels, NAME};
use aklight_common::sample::Value;
use foldhash::HashMap;

use crate::aggregate;
use crate::ast::{Aggregation, AtTime, BinaryExpr, DurationExpr, Expr, Grouping, TimeModifiers};
use crate::binary::{OperandSide, scale};
use crate::cursor::{CursorBuffers, SeriesCursor};
use crate::data::{
    Annotations, DecodedChunk, Error, EvalSteps, LOOKBACK_MS, MS_MAX, Querier, QueryResult,
    ResultSeries, Sample, SelectRequest, Series, SeriesVisitor,
};
use crate::functions::{self, Function, map, map_floats, values_at};
use crate::histogram_functions::{self, HistogramEstimate};
use crate::matcher::Matcher;
use crate::range_functions::{RangeFunction, RangeWindow, seconds};
use crate::running_aggregate::RunningAggregate;
use crate::statistics::{Statistic, out_of_range};
use crate::value_type::ValueType;

/// The memory that a series takes besides its labels and its values, in bytes.
const SERIES_BYTES: usize = 96;

/// The querier may end the query each time that a function has read this many samples.
const READS_PER_CHECK: usize = 100_000;

/// The names of counters end in one of these, by the conventions of Prometheus.
const COUNTER_SUFFIXES: [&str; 4] = ["_total", "_sum", "_count", "_bucket"];

/// Receives a computed series: its labels, the index of a step, and its values from that step on. It has none at the
/// other steps.
type ResultVisitor<'a> = &'a mut dyn FnMut(Labels, usize, &[Option<Value>]) -> Result<(), Error>;

pub struct Evaluator<'a> {
    pub querier: &'a dyn Querier,
    /// The steps of the whole query. A subquery has others.
    pub query_steps: EvalSteps,
    pub annotations: &'a mut Annotations,
}

fn unlabelled(values: Vec<f64>) -> ResultSeries {
    ResultSeries {
        labels: Labels::default(),
        values: values
            .into_iter()
            .map(|number| Some(number.into()))
            .collect(),
    }
}

/// Removes the series that have no value, and merges series with the same labels. Fails if two such series have a value
/// at the same time step.
fn merge_duplicates(results: Vec<ResultSeries>) -> Result<Vec<ResultSeries>, Error> {
    let mut merged = Vec::<ResultSeries>::with_capacity(results.len());
    let mut indexes = HashMap::default();
    for result in results {
        if result.values.iter().all(Option::is_none) {
            continue;
        }

        let existing = match indexes.entry(result.labels.clone()) {
            Entry::Occupied(index) => &mut merged[*index.get()],
            Entry::Vacant(new) => {
                new.insert(merged.len());
                merged.push(result);
                continue;
            }
        };
        for (slot, value) in existing.values.iter_mut().zip(result.values) {
            let Some(value) = value else {
                continue;
            };
            if slot.is_some() {
                return Err(Error::Failed(format!(
                    "several series of the result{DUPLICATE_SERIES_PHRASE}{}: aggregate them, or use group_left or group_right",
                    result.labels
                )));
            }
            *slot = Some(value);
        }
    }
    Ok(merged)
}

/// Adds the size of a new series to the query's memory use. Fails if the query has used up its memory or its time.
fn charge(querier: &dyn Querier, labels: &Labels, steps: EvalSteps) -> Result<(), Error> {
    let values_bytes = steps.count() * size_of::<Option<Value>>();
    querier.charge(SERIES_BYTES + labels.encoded().len() + values_bytes)
}

/// A subquery may repeat or skip samples, so their hints about the previous sample do not hold in its result.
fn without_reset_hint(value: Value) -> Value {
    if let Some(histogram) = value.histogram()
        && matches!(histogram.reset_hint, ResetHint::Reset | ResetHint::NotReset)
    {
        return Value::from(Histogram {
            reset_hint: ResetHint::Unknown,
            ..histogram.clone()
        });
    }
    value
}

/// Whether a series has numbers, but a name that is not usual for a counter.
fn may_not_be_counter(name: &str, values: &[Option<Value>]) -> bool {
    !name.is_empty()
        && !COUNTER_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
        && values.iter().flatten().any(|value| value.float().is_some())
}

/// Returns the series that `compute` passes to its visitor.
fn collect_results(
    querier: &dyn Querier,
    steps: EvalSteps,
    compute: impl FnOnce(ResultVisitor<'_>) -> Result<(), Error>,
) -> Result<Vec<ResultSeries>, Error> {
    let mut results = Vec::new();
    compute(&mut |labels, first_step, present| {
        if present.iter().all(Option::is_none) {
            return Ok(());
        }
        charge(querier, &labels, steps)?;
        let mut values = vec![None; steps.count()];
        values[first_step..][..present.len()].clone_from_slice(present);
        results.push(ResultSeries { labels, values });
        Ok(())
    })?;
    Ok(results)
}

/// Adds a value to those of a series. A histogram counts against the query's memory at once, because it may be large.
#[inline]
fn push_value(
    values: &mut Vec<Option<Value>>,
    value: Option<Value>,
    querier: &dyn Querier,
) -> Result<(), Error> {
    if let Some(Value::Histogram(histogram)) = &value {
        querier.charge(histogram.memory_bytes())?;
    }
    values.push(value);
    Ok(())
}

/// Whether a function of a range vector gives each of its series other labels. That is certain if they all have the
/// same name, which is the only label that it removes.
fn has_distinct_results(args: &[Expr]) -> bool {
    args.iter().any(|arg| match arg {
        Expr::Range(matchers, ..) => matchers
            .iter()
            .any(|matcher| matcher.name == NAME && matcher.only_value().is_some()),
        _ => false,
    })
}

impl Evaluator<'_> {
    /// Evaluates a query that has one step.
    pub fn instant(&mut self, expr: &Expr) -> Result<QueryResult, Error> {
        let querier = self.querier;
        let steps = self.query_steps;
        Ok(match expr.kind() {
            ValueType::Text => QueryResult::Text(expr.text().to_owned()),
            ValueType::Scalar => QueryResult::Scalar(self.scalar(expr, steps)?[0]),
            ValueType::Vector => {
                let vector = self.vector(expr, steps)?;
                let samples = vector.into_iter().filter_map(|mut series| {
                    let value = series.values.pop().flatten()?;
                    Some((series.labels, value))
                });
                QueryResult::Vector(samples.collect())
            }
            ValueType::Range => {
                let (ends, range_ms) = self.windows(expr, steps)?;
                let mut series = Vec::new();
                self.visit_range(expr, ends, range_ms, &mut |labels, chunks| {
                    // New buffers make each series count against the memory limit.
                    let mut buffers = CursorBuffers::default();
                    let mut cursor = SeriesCursor::new(chunks, querier, &mut buffers);
                    let samples = cursor
                        .window(ends.first_ms() - range_ms, ends.first_ms())?
                        .to_vec();
                    if !samples.is_empty() {
                        series.push(Series { labels, samples });
                    }
                    Ok(())
                })?;
                series.sort_by(|left, right| left.labels.cmp(&right.labels));
                QueryResult::Range(series)
            }
        })
    }

    /// Evaluates a scalar or a vector at all steps of the query.
    pub fn range(&mut self, expr: &Expr) -> Result<Vec<ResultSeries>, Error> {
        match expr.kind() {
            ValueType::Scalar => Ok(vec![unlabelled(self.scalar(expr, self.query_steps)?)]),
            ValueType::Vector => self.vector(expr, self.query_steps),
            kind => Err(Error::Invalid(format!(
                "{kind} has no values over time: use an instant query"
            ))),
        }
    }

    fn scalar(&mut self, expr: &Expr, steps: EvalSteps) -> Result<Vec<f64>, Error> {
        charge(self.querier, &Labels::default(), steps)?;
        Ok(match expr {
            Expr::Number(number) => vec![*number; steps.count()],
            Expr::Negation(inner) => self
                .scalar(inner, steps)?
                .into_iter()
                .map(|number| -number)
                .collect(),
            Expr::Call(Function::Pi, _) => vec![std::f64::consts::PI; steps.count()],
            Expr::Call(Function::Scalar, args) => {
                let results = self.vector(&args[0], steps)?;
                let single_value = |step| {
                    let mut values = values_at(&results, step).filter_map(Value::float);
                    match (values.next(), values.next()) {
                        (Some(value), None) => value,
                        _ => f64::NAN,
                    }
                };
                (0..steps.count()).map(single_value).collect()
            }
            Expr::Binary(binary) => {
                let pairs = self
                    .scalar(&binary.left, steps)?
                    .into_iter()
                    .zip(self.scalar(&binary.right, steps)?);
                let apply = |(left, right)| {
                    let left = Value::Float(left);
                    let right = Value::Float(right);
                    binary
                        .apply(&left, &right, &left, self.annotations)
                        .and_then(|result| result.float())
                        .unwrap_or(f64::NAN)
                };
                pairs.map(apply).collect()
            }
            // The only other scalar is `time()`.
            _ => steps.times().map(seconds).collect(),
        })
    }

    fn vector(&mut self, expr: &Expr, steps: EvalSteps) -> Result<Vec<ResultSeries>, Error> {
        // Each node counts as one series, because functions such as `absent` create one.
        charge(self.querier, &Labels::default(), steps)?;
        let results = merge_duplicates(match expr {
            Expr::Selector(matchers, modifiers) => {
                self.select(matchers, modifiers, steps, |sample| sample.value)?
            }
            Expr::Negation(inner) => map(self.vector(inner, steps)?, |_, value| match value {
                Value::Float(value) => Some(Value::Float(-value)),
                Value::Histogram(histogram) => {
                    Some(scale(&histogram, -1.0, |amount| -amount).into())
                }
            }),
            Expr::Call(function, args) => self.call(*function, args, steps)?,
            Expr::Aggregate(aggregation, grouping, args) => {
                self.aggregate(*aggregation, grouping, args, steps)?
            }
            Expr::Binary(binary) => self.binary(binary, steps)?,
            // The parser allows no other node where a vector is needed.
            _ => Vec::new(),
        })?;
        self.querier.charge(0)?;
        Ok(results)
    }

    fn duration_ms(&self, duration: &DurationExpr, min_ms: i64) -> Result<i64, Error> {
        fn evaluate(duration: &DurationExpr, steps: EvalSteps) -> f64 {
            match duration {
                DurationExpr::Seconds(seconds) => *seconds,
                DurationExpr::Step => seconds(steps.step_ms()),
                DurationExpr::Range => seconds(steps.last_ms() - steps.first_ms()),
                DurationExpr::Binary(function, args) => {
                    function(evaluate(&args[0], steps), evaluate(&args[1], steps))
                }
            }
        }

        let ms = (evaluate(duration, self.query_steps) * 1000.0).round();
        if !(min_ms as f64..=MS_MAX as f64).contains(&ms) {
            return Err(Error::Invalid(format!(
                "a duration of {} seconds is out of range",
                ms / 1000.0
            )));
        }
        Ok(ms as i64)
    }

    /// Returns the times at which a selector with these modifiers is evaluated.
    fn modified_steps(
        &self,
        modifiers: &TimeModifiers,
        steps: EvalSteps,
    ) -> Result<EvalSteps, Error> {
        let steps = match modifiers.at {
            Some(AtTime::Ms(ms)) => steps.pinned_to(ms),
            Some(AtTime::Start) => steps.pinned_to(self.query_steps.first_ms()),
            Some(AtTime::End) => steps.pinned_to(self.query_steps.last_ms()),
            None => steps,
        };
        let offset_ms = match &modifiers.offset {
            Some(offset) => self.duration_ms(offset, -MS_MAX)?,
            None => 0,
        };
        Ok(steps.earlier_by(offset_ms))
    }

    /// Evaluates an instant selector. `value` selects what is returned of each sample.
    fn select(
        &mut self,
        matchers: &[Matcher],
        modifiers: &TimeModifiers,
        steps: EvalSteps,
        value: fn(Sample) -> Value,
    ) -> Result<Vec<ResultSeries>, Error> {
        collect_results(self.querier, steps, |visit| {
            self.visit_selected(matchers, modifiers, steps, value, visit)
        })
    }

    /// Like [`Self::select`], but passes each series to `visit`.
    fn visit_selected(
        &self,
        matchers: &[Matcher],
        modifiers: &TimeModifiers,
        steps: EvalSteps,
        value: fn(Sample) -> Value,
        visit: ResultVisitor<'_>,
    ) -> Result<(), Error> {
        let querier = self.querier;
        let steps = self.modified_steps(modifiers, steps)?;
        let request = SelectRequest {
            matchers,
            range: steps.first_ms() - LOOKBACK_MS + 1..=steps.last_ms(),
            is_last_only: steps.first_ms() == steps.last_ms(),
        };

        let mut values = Vec::new();
        let mut buffers = CursorBuffers::default();
        querier.select(&request, &mut |labels, chunks| {
            querier.charge(0)?;
            let mut cursor = SeriesCursor::new(chunks, querier, &mut buffers);
            let indexes = steps.indexes_within(cursor.lifetime(LOOKBACK_MS));
            values.clear();
            for index in indexes.clone() {
                let latest = cursor.latest(steps.time(index))?;
                push_value(&mut values, latest.map(value), querier)?;
            }
            visit(labels, indexes.start, &values)
        })
    }

    /// Returns the end of a range vector's window at each step, and the length of the windows.
    fn windows(&self, expr: &Expr, steps: EvalSteps) -> Result<(EvalSteps, i64), Error> {
        match expr {
            Expr::Range(_, range, modifiers) | Expr::Subquery(_, [range, _], modifiers) => Ok((
                self.modified_steps(modifiers, steps)?,
                self.duration_ms(range, 1)?,
            )),
            // The parser allows no other node where a range vector is needed.
            _ => Ok((steps, 1)),
        }
    }

    /// Passes each series of a range vector to `visit`, with the samples of all its windows.
    fn visit_range(
        &mut self,
        expr: &Expr,
        ends: EvalSteps,
        range_ms: i64,
        visit: SeriesVisitor<'_>,
    ) -> Result<(), Error> {
        let range = ends.first_ms() - range_ms + 1..=ends.last_ms();
        match expr {
            Expr::Range(matchers, ..) => {
                let request = SelectRequest {
                    matchers,
                    range,
                    is_last_only: false,
                };
                self.querier.select(&request, visit)
            }
            Expr::Subquery(inner, [_, step], _) => {
                let step_ms = self.duration_ms(step, 1)?;
                let first_ms = range.start() + (-range.start()).rem_euclid(step_ms);
                if first_ms > *range.end() {
                    return Ok(());
                }

                let steps = EvalSteps::for_subquery(first_ms, *range.end(), step_ms)?;
                let results = self.vector(inner, steps)?;
                visit_subquery_results(results, steps, visit)
            }
            _ => Ok(()),
        }
    }

    fn call_over_time(
        &mut self,
        function: RangeFunction,
        args: &[Expr],
        steps: EvalSteps,
    ) -> Result<Vec<ResultSeries>, Error> {
        collect_results(self.querier, steps, |visit| {
            self.visit_over_time(function, args, steps, visit)
        })
    }

    /// Evaluates a function of a range vector, and passes each series to `visit`.
    fn visit_over_time(
        &mut self,
        function: RangeFunction,
        args: &[Expr],
        steps: EvalSteps,
        visit: ResultVisitor<'_>,
    ) -> Result<(), Error> {
        // The scalar argument, if there is one, is on either side of the range vector.
        let range_arg = if args[0].kind() == ValueType::Range {
            0
        } else {
            1
        };
        let parameters =
            self.scalar(args.get(1 - range_arg).unwrap_or(&Expr::Number(0.0)), steps)?;
        if matches!(function, RangeFunction::Statistic(Statistic::Quantile)) {
            self.check_quantiles(&parameters);
        }

        let querier = self.querier;
        let (ends, range_ms) = self.windows(&args[range_arg], steps)?;
        let mut values = Vec::new();
        let mut buffers = CursorBuffers::default();
        let mut floats = Vec::new();
        let mut annotations = Annotations::default();
        let mut reads = 0;
        self.visit_range(&args[range_arg], ends, range_ms, &mut |labels, chunks| {
            querier.charge(0)?;
            let mut cursor = SeriesCursor::new(chunks, querier, &mut buffers);
            let indexes = ends.indexes_within(cursor.lifetime(range_ms));
            let uses_summaries = function.accepts_summary() && cursor.has_summaries(range_ms);
            let uses_floats = function.accepts_floats() && chunks.has_floats();
            values.clear();
            for index in indexes.clone() {
                let end_ms = ends.time(index);
                let window = RangeWindow {
                    start_ms: end_ms - range_ms,
                    end_ms,
                    now_ms: steps.time(index),
                };
                let summary = if uses_summaries {
                    cursor.summary(window.start_ms, end_ms)?
                } else {
                    None
                };

                if let Some(summary) = summary {
                    reads += summary.count as usize;
                    values.push(function.of_summary(&summary, window).map(Value::Float));
                } else if uses_floats {
                    let samples = cursor.float_window(window.start_ms, end_ms)?;
                    reads += samples.times.len();
                    values.push(function.of_floats(&samples, window).map(Value::Float));
                } else {
                    let samples = cursor.window(window.start_ms, end_ms)?;
                    reads += samples.len();
                    let parameter = parameters[index];
                    let value = function.evaluate(
                        samples,
                        window,
                        parameter,
                        &mut floats,
                        &mut annotations,
                    );
                    push_value(&mut values, value, querier)?;
                }

                if reads >= READS_PER_CHECK {
                    reads = 0;
                    querier.charge(0)?;
                }
            }

            let name = labels.get(NAME);
            let expects_counter = matches!(
                function,
                RangeFunction::Delta {
                    is_counter: true,
                    ..
                }
            );
            if expects_counter && may_not_be_counter(name, &values) {
                annotations.info(&format!(
                    "{name} may not be a counter: \
                     its name does not end in _total, _sum, _count or _bucket"
                ));
            }

            let keeps_name = matches!(function, RangeFunction::First | RangeFunction::Last);
            let labels = if keeps_name {
                labels
            } else {
                labels.with(NAME, "")
            };
            visit(labels, indexes.start, &values)
        })?;

        self.annotations.merge(&annotations);
        Ok(())
    }

    fn check_quantiles(&mut self, quantiles: &[f64]) {
        if let Some(phi) = quantiles.iter().find(|phi| out_of_range(**phi).is_some()) {
            self.annotations
                .warn(&format!("a quantile must be from 0 to 1, but it is {phi}"));
        }
    }

    fn call(
        &mut self,
        function: Function,
        args: &[Expr],
        steps: EvalSteps,
    ) -> Result<Vec<ResultSeries>, Error> {
        let querier = self.querier;
        let times = || steps.times().map(seconds).collect::<Vec<_>>();
        let mut results = match (function, args) {
            (Function::OverTime(function), _) => return self.call_over_time(function, args, steps),
            (Function::Vector, [scalar]) => {
                return Ok(vec![unlabelled(self.scalar(scalar, steps)?)]);
            }
            (Function::Timestamp, [Expr::Selector(matchers, modifiers)]) => {
                let results = self.select(matchers, modifiers, steps, |sample| {
                    seconds(sample.ms).into()
                })?;
                return Ok(map(results, |_, time| Some(time)));
            }
            (Function::AbsentOverTime, _) => {
                self.call_over_time(RangeFunction::Statistic(Statistic::Present), args, steps)?
            }
            (Function::HistogramQuantile | Function::HistogramFraction, [.., vector])
            | (_, [vector, ..]) => self.vector(vector, steps)?,
            (_, []) => vec![unlabelled(times())],
        };

        let scalars = args.iter().filter(|arg| arg.kind() == ValueType::Scalar);
        let scalars: Vec<_> = scalars
            .map(|arg| self.scalar(arg, steps))
            .collect::<Result<_, _>>()?;
        let scalar =
            |index: usize, step: usize| scalars.get(index).map_or(1.0, |values| values[step]);
        let string_args: Vec<_> = args.iter().skip(1).map(Expr::text).collect();

        Ok(match function {
            Function::Math { apply, .. } => map_floats(results, |step, value| {
                apply(value, &[scalar(0, step), scalar(1, step)])
            }),
            Function::Round => map_floats(results, |step, number| {
                Some(functions::round(number, scalar(0, step)))
            }),
            Function::Date(part) => {
                map_floats(results, |_, time| Some(functions::date(part, time)))
            }
            Function::OfHistogram(apply) => {
                map(results, |_, value| Some(apply(value.histogram()?).into()))
            }
            Function::Timestamp => {
                let times = times();
                map(results, |step, _| Some(times[step].into()))
            }
            Function::Absent | Function::AbsentOverTime => vec![absent(&args[0], &results, steps)],
            Function::HistogramQuantile => {
                self.check_quantiles(&scalars[0]);
                let estimates: Vec<_> = scalars[0]
                    .iter()
                    .copied()
                    .map(HistogramEstimate::Quantile)
                    .collect();
                histogram_functions::estimate(&estimates, results, self.annotations)
            }
            Function::HistogramFraction => {
                let estimates = (0..steps.count())
                    .map(|step| HistogramEstimate::Fraction(scalar(0, step), scalar(1, step)));
                histogram_functions::estimate(
                    &estimates.collect::<Vec<_>>(),
                    results,
                    self.annotations,
                )
            }
            Function::LabelJoin => {
                functions::label_join(&mut results, &string_args, |labels| {
                    charge(querier, labels, steps)
                })?;
                results
            }
            Function::LabelReplace => {
                functions::label_replace(&mut results, &string_args, querier.budget(), |labels| {
                    charge(querier, labels, steps)
                })?;
                results
            }
            Function::Sort { is_descending } => {
                if self.query_steps.count() > 1 {
                    self.annotations.warn(
                        "sorting has no effect in a range query, whose result is ordered by labels",
                    );
                }
                aggregate::sort(&mut results, is_descending);
                results
            }
            _ => results,
        })
    }

    fn aggregate(
        &mut self,
        aggregation: Aggregation,
        grouping: &Grouping,
        args: &[Expr],
        steps: EvalSteps,
    ) -> Result<Vec<ResultSeries>, Error> {
        let querier = self.querier;
        let operand = &args[args.len() - 1];
        if let Aggregation::Reduce(statistic) = aggregation
            && let Some(running) = RunningAggregate::new(statistic, grouping, steps)
            && let Some(results) = self.aggregate_while_reading(running, operand, steps)?
        {
            return Ok(results);
        }

        let results = self.vector(operand, steps)?;
        let parameter = args.first().filter(|arg| arg.kind() == ValueType::Scalar);
        let parameters = self.scalar(parameter.unwrap_or(&Expr::Number(0.0)), steps)?;
        match aggregation {
            Aggregation::Reduce(statistic) => {
                self.check_quantiles(&parameters);
                Ok(aggregate::reduce(
                    results,
                    grouping,
                    statistic,
                    &parameters,
                    self.annotations,
                ))
            }
            Aggregation::TopK { is_top } => {
                aggregate::top_k(results, grouping, &parameters, is_top, self.annotations)
            }
            Aggregation::CountValues => {
                aggregate::count_values(results, grouping, args[0].text(), |labels| {
                    charge(querier, labels, steps)
                })
            }
        }
    }

    /// Adds each series of `operand` to an aggregate as it is read. Returns `None` if all series are needed at once.
    fn aggregate_while_reading(
        &mut self,
        mut running: RunningAggregate<'_>,
        operand: &Expr,
        steps: EvalSteps,
    ) -> Result<Option<Vec<ResultSeries>>, Error> {
        let querier = self.querier;
        let visit: ResultVisitor<'_> =
            &mut |labels, first_step, values| running.add(&labels, first_step, values, querier);
        match operand {
            Expr::Selector(matchers, modifiers) => {
                self.visit_selected(matchers, modifiers, steps, |sample| sample.value, visit)?;
            }
            Expr::Call(Function::OverTime(function), args) if has_distinct_results(args) => {
                self.visit_over_time(*function, args, steps, visit)?;
            }
            _ => return Ok(None),
        }
        Ok(running.finish())
    }

    fn binary(
        &mut self,
        binary: &BinaryExpr,
        steps: EvalSteps,
    ) -> Result<Vec<ResultSeries>, Error> {
        let BinaryExpr { left, right, .. } = binary;
        let querier = self.querier;
        if left.kind() == ValueType::Scalar {
            let results = self.vector(right, steps)?;
            let scalar = self.scalar(left, steps)?;
            return Ok(binary.with_scalar(results, &scalar, OperandSide::Left, self.annotations));
        }

        let results = self.vector(left, steps)?;
        if right.kind() == ValueType::Scalar {
            let scalar = self.scalar(right, steps)?;
            return Ok(binary.with_scalar(results, &scalar, OperandSide::Right, self.annotations));
        }

        let right_results = self.vector(right, steps)?;
        binary.with_vectors(
            results,
            right_results,
            |labels| charge(querier, labels, steps),
            self.annotations,
        )
    }
}

/// Passes each series that a subquery has computed at `steps` to `visit`.
fn visit_subquery_results(
    results: Vec<ResultSeries>,
    steps: EvalSteps,
    visit: SeriesVisitor<'_>,
) -> Result<(), Error> {
    for ResultSeries { labels, values } in results {
        let samples = steps.times().zip(values).filter_map(|(ms, value)| {
            Some(Sample {
                ms,
                value: without_reset_hint(value?),
            })
        });
        visit(labels, &DecodedChunk::new(samples.collect()))?;
    }
    Ok(())
}

/// Evaluates PromQL's `absent`: returns a series that is 1 at each time step at which none of `results` has a value.
/// The series gets the labels that the selector `expr` tests with `=`.
fn absent(expr: &Expr, results: &[ResultSeries], steps: EvalSteps) -> ResultSeries {
    let mut labels = Labels::default();
    if let Expr::Selector(matchers, _) | Expr::Range(matchers, ..) = expr {
        for matcher in matchers.iter().filter(|matcher| matcher.name != NAME) {
            let with_same_name = matchers.iter().filter(|other| other.name == matcher.name);
            if with_same_name.count() == 1 {
                labels = labels.with(&matcher.name, matcher.written_value().unwrap_or_default());
            }
        }
    }

    let values = (0..steps.count()).map(|step| {
        let is_absent = values_at(results, step).next().is_none();
        is_absent.then_some(Value::Float(1.0))
    });
    ResultSeries {
        labels,
        values: values.collect(),
    }
}
