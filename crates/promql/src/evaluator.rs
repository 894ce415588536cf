//! Evaluates the syntax tree of a query, and limits its memory and work.
//!
//! Invariant: in every vector that [`Evaluator::vector`] returns, each series has a value, and no two series have the
//! same labels.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use crate::ast::{Aggregation, BinaryExpr, Expr, Grouping, ValueType};
use crate::data::{
    Error, EvalSteps, Labels, NAME, Querier, QueryResult, RequiredSamples, ResultSeries, Sample,
    SelectRequest, Series, set_label,
};
use crate::functions::{self, Function, map, values_at};
use crate::matcher::Matcher;
use crate::range_functions::{LOOKBACK_MS, RangeFunction, SampleWindow, latest_sample_at, seconds};
use crate::{aggregate, statistics};

/// The maximum size in bytes of all series that a query computes. It is enough for 1,000 series of 8,000 time steps.
const BYTES_MAX: usize = 128 << 20;

/// The approximate memory of a label, besides its name and its value.
const LABEL_BYTES: usize = 96;

/// The maximum number of samples that functions such as `rate` may read in one query, summed over all time steps.
/// Reading that many takes a few seconds.
const SAMPLE_READS_MAX: usize = 1_000_000_000;

struct Evaluator<'a> {
    querier: &'a mut dyn Querier,
    bytes: usize,
    reads: usize,
}

/// An evaluated range vector, such as `x[5m]`. `ends` holds the time at which the range ends for each step of the
/// query.
struct RangeVector {
    series: Vec<Series>,
    ends: EvalSteps,
    range_ms: i64,
}

pub fn evaluate(
    expr: &Expr,
    steps: EvalSteps,
    querier: &mut dyn Querier,
) -> Result<QueryResult, Error> {
    let mut evaluator = Evaluator { querier, bytes: 0, reads: 0 };
    Ok(match expr.kind() {
        ValueType::Text => QueryResult::Text(expr.text().to_owned()),
        ValueType::Scalar => QueryResult::Scalar(unlabelled(evaluator.scalar(expr, steps)?)),
        ValueType::Vector => QueryResult::Vector(evaluator.vector(expr, steps)?),
        ValueType::Range => {
            let RangeVector { mut series, ends, range_ms } =
                evaluator.range_vector(expr, steps, RequiredSamples::All)?;
            let span = ends.first_ms() - range_ms..=ends.first_ms();
            series.iter_mut().for_each(|it| it.samples.retain(|sample| span.contains(&sample.ms)));
            series.retain(|it| !it.samples.is_empty());
            QueryResult::Range(series)
        }
    })
}

fn unlabelled(values: Vec<f64>) -> ResultSeries {
    ResultSeries { labels: Labels::new(), values: values.into_iter().map(Some).collect() }
}

/// Removes the series that have no value, and merges series with the same labels. Fails if two such series have a value
/// at the same time step.
fn merge_duplicates(results: Vec<ResultSeries>) -> Result<Vec<ResultSeries>, Error> {
    let mut by_labels = BTreeMap::new();
    for (index, result) in results.into_iter().enumerate() {
        if result.values.iter().all(Option::is_none) {
            continue;
        }
        let mut existing = match by_labels.entry(result.labels) {
            Entry::Occupied(existing) => existing,
            Entry::Vacant(new) => {
                new.insert((index, result.values));
                continue;
            }
        };
        let mut pairs = existing.get_mut().1.iter_mut().zip(result.values);
        if pairs
            .any(|(existing, value)| value.is_some_and(|value| existing.replace(value).is_some()))
        {
            return Err(Error::Failed(format!(
                "several series of the result have the labels {:?}: aggregate them, or use group_left or group_right",
                existing.key()
            )));
        }
    }
    let mut results: Vec<_> = by_labels.into_iter().collect();
    results.sort_unstable_by_key(|(_, (index, _))| *index);
    Ok(results.into_iter().map(|(labels, (_, values))| ResultSeries { labels, values }).collect())
}

impl Evaluator<'_> {
    /// Adds the size of a new series to the query's memory use. Fails if the query has used up its memory or its time.
    fn charge(&mut self, labels: &Labels, steps: EvalSteps) -> Result<(), Error> {
        let labels = labels.iter().map(|(name, value)| LABEL_BYTES + name.len() + value.len());
        self.bytes += labels.sum::<usize>() + steps.count() * size_of::<Option<f64>>();
        if self.bytes > BYTES_MAX {
            let text = "the query needs too much memory: select fewer series, or use a longer step";
            return Err(Error::Failed(text.to_owned()));
        }
        self.querier.check_time()
    }

    fn scalar(&mut self, expr: &Expr, steps: EvalSteps) -> Result<Vec<f64>, Error> {
        self.charge(&Labels::new(), steps)?;
        Ok(match expr {
            Expr::Number(number) => vec![*number; steps.count()],
            Expr::Call(Function::Pi, _) => vec![std::f64::consts::PI; steps.count()],
            Expr::Call(Function::Scalar, args) => {
                let results = self.vector(&args[0], steps)?;
                let single_value = |step| {
                    let mut values = values_at(&results, step);
                    values.next().filter(|_| values.next().is_none()).unwrap_or(f64::NAN)
                };
                (0..steps.count()).map(single_value).collect()
            }
            Expr::Binary(it) => {
                let pairs =
                    self.scalar(&it.left, steps)?.into_iter().zip(self.scalar(&it.right, steps)?);
                pairs.map(|(left, right)| it.apply(left, right, left).unwrap_or(f64::NAN)).collect()
            }
            // The only other scalar is `time()`.
            _ => steps.times().map(seconds).collect(),
        })
    }

    fn vector(&mut self, expr: &Expr, steps: EvalSteps) -> Result<Vec<ResultSeries>, Error> {
        // Each node counts as one series, because functions such as `absent` create one.
        self.charge(&Labels::new(), steps)?;
        let results = merge_duplicates(match expr {
            Expr::Selector { matchers, offset_ms } => {
                self.select_instant(matchers, steps.earlier_by(*offset_ms), |sample| sample.value)?
            }
            Expr::Call(function, args) => self.call(*function, args, steps)?,
            Expr::Aggregate(aggregation, grouping, args) => {
                self.aggregate(*aggregation, grouping, args, steps)?
            }
            Expr::Binary(binary) => self.binary(binary, steps)?,
            // The parser allows no other node where a vector is needed.
            _ => Vec::new(),
        })?;
        self.querier.check_time()?;
        Ok(results)
    }

    /// Returns the series of a selector, sorted by their labels. Their samples are sorted by time.
    fn select(&mut self, request: &SelectRequest<'_>) -> Result<Vec<Series>, Error> {
        let mut joined = BTreeMap::<_, Vec<_>>::new();
        for Series { labels, mut samples } in self.querier.select(request)? {
            joined.entry(labels).or_default().append(&mut samples);
        }
        let sorted = |(labels, mut samples): (Labels, Vec<Sample>)| {
            samples.sort_by_key(|sample| sample.ms);
            samples.dedup_by_key(|sample| sample.ms);
            Series { labels, samples }
        };
        Ok(joined.into_iter().map(sorted).collect())
    }

    fn select_instant(
        &mut self,
        matchers: &[Matcher],
        steps: EvalSteps,
        value: fn(&Sample) -> f64,
    ) -> Result<Vec<ResultSeries>, Error> {
        let from_ms = steps.first_ms() - LOOKBACK_MS;
        let series =
            self.select(&SelectRequest { matchers, steps, from_ms, hints: RequiredSamples::Last })?;
        let result = |Series { labels, samples }| {
            self.charge(&labels, steps)?;
            let values =
                steps.times().map(|ms| latest_sample_at(&samples, ms).map(value)).collect();
            Ok(ResultSeries { labels, values })
        };
        series.into_iter().map(result).collect()
    }

    fn range_vector(
        &mut self,
        expr: &Expr,
        steps: EvalSteps,
        hints: RequiredSamples,
    ) -> Result<RangeVector, Error> {
        let (Expr::Range { range_ms, offset_ms, .. } | Expr::Subquery { range_ms, offset_ms, .. }) =
            *expr
        else {
            return Ok(RangeVector { series: Vec::new(), ends: steps, range_ms: 1 });
        };
        let ends = steps.earlier_by(offset_ms);
        let from_ms = ends.first_ms() - range_ms;
        let mut series = match expr {
            Expr::Range { matchers, .. } => {
                self.select(&SelectRequest { matchers, steps: ends, from_ms, hints })?
            }
            Expr::Subquery { inner, step_ms, .. } => {
                self.subquery(inner, from_ms, ends.last_ms(), *step_ms)?
            }
            _ => Vec::new(),
        };
        series.iter_mut().for_each(|it| it.samples.retain(|sample| !sample.is_stale));
        Ok(RangeVector { series, ends, range_ms })
    }

    /// Evaluates the subquery `inner` at each multiple of `step_ms` from `from_ms` to `to_ms`. Returns the results as
    /// samples.
    fn subquery(
        &mut self,
        inner: &Expr,
        from_ms: i64,
        to_ms: i64,
        step_ms: i64,
    ) -> Result<Vec<Series>, Error> {
        let first_ms = from_ms + (-from_ms).rem_euclid(step_ms);
        if first_ms > to_ms {
            return Ok(Vec::new());
        }
        let steps = EvalSteps::for_subquery(first_ms, to_ms, step_ms)?;
        let series = |ResultSeries { labels, values }| {
            let samples =
                steps.times().zip(values).filter_map(|(ms, it)| Some(Sample::new(ms, it?)));
            Series { labels, samples: samples.collect() }
        };
        Ok(self.vector(inner, steps)?.into_iter().map(series).collect())
    }

    fn call_over_time(
        &mut self,
        function: RangeFunction,
        args: &[Expr],
        steps: EvalSteps,
    ) -> Result<Vec<ResultSeries>, Error> {
        let range_arg = usize::from(args[0].kind() != ValueType::Range);
        let parameters =
            self.scalar(args.get(1 - range_arg).unwrap_or(&Expr::Number(0.0)), steps)?;
        let RangeVector { series, ends, range_ms } =
            self.range_vector(&args[range_arg], steps, function.hints())?;
        let mut results = Vec::new();
        for Series { mut labels, samples } in series {
            self.charge(&labels, steps)?;
            if !matches!(function, RangeFunction::Last) {
                labels.remove(NAME);
            }
            let mut values = Vec::with_capacity(steps.count());
            for ((now_ms, end_ms), parameter) in steps.times().zip(ends.times()).zip(&parameters) {
                let window = SampleWindow::new(&samples, end_ms, range_ms);
                self.reads += function.cost(&window);
                if self.reads > SAMPLE_READS_MAX {
                    let text = "the query takes too long: use a shorter range, or a longer step";
                    return Err(Error::Failed(text.to_owned()));
                }
                values.push(function.evaluate(&window, *parameter, now_ms));
            }
            results.push(ResultSeries { labels, values });
        }
        Ok(results)
    }

    fn call(
        &mut self,
        function: Function,
        args: &[Expr],
        steps: EvalSteps,
    ) -> Result<Vec<ResultSeries>, Error> {
        let times = || steps.times().map(seconds).collect::<Vec<_>>();
        let mut results = match (function, args) {
            (Function::OverTime(function), _) => {
                return self.call_over_time(function, args, steps);
            }
            (Function::Vector, [scalar]) => {
                return Ok(vec![unlabelled(self.scalar(scalar, steps)?)]);
            }
            (Function::Timestamp, [Expr::Selector { matchers, offset_ms }]) => {
                let results =
                    self.select_instant(matchers, steps.earlier_by(*offset_ms), |it| {
                        seconds(it.ms)
                    })?;
                return Ok(map(results, |_, time| Some(time)));
            }
            (Function::AbsentOverTime, _) => {
                self.call_over_time(RangeFunction::Present, args, steps)?
            }
            (Function::HistogramQuantile, [_, vector]) | (_, [vector, ..]) => {
                self.vector(vector, steps)?
            }
            (_, []) => vec![unlabelled(times())],
        };
        let scalars = args.iter().filter(|arg| arg.kind() == ValueType::Scalar);
        let scalars: Vec<_> =
            scalars.map(|arg| self.scalar(arg, steps)).collect::<Result<_, _>>()?;
        let scalar =
            |index: usize, step: usize| scalars.get(index).map_or(1.0, |values| values[step]);
        let string_args: Vec<_> = args.iter().skip(1).map(Expr::text).collect();
        Ok(match function {
            Function::Math { apply, .. } => {
                map(results, |step, value| apply(value, &[scalar(0, step), scalar(1, step)]))
            }
            Function::Round => map(results, |step, it| Some(functions::round(it, scalar(0, step)))),
            Function::Date(part) => map(results, |_, time| Some(functions::date(part, time))),
            Function::Timestamp => {
                let times = times();
                map(results, |step, _| Some(times[step]))
            }
            Function::Absent | Function::AbsentOverTime => vec![absent(&args[0], &results, steps)],
            Function::HistogramQuantile => functions::histogram_quantile(&scalars[0], results),
            Function::LabelJoin => {
                functions::label_join(&mut results, &string_args, |it| self.charge(it, steps))?;
                results
            }
            Function::LabelReplace => {
                functions::label_replace(&mut results, &string_args, |it| self.charge(it, steps))?;
                results
            }
            Function::Sort { is_descending } => {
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
        let results = self.vector(&args[args.len() - 1], steps)?;
        Ok(match aggregation {
            Aggregation::Reduce(function) => {
                aggregate::reduce(results, grouping, |_, it| function(it))
            }
            Aggregation::Quantile => {
                let quantiles = self.scalar(&args[0], steps)?;
                aggregate::reduce(results, grouping, |step, it| {
                    statistics::quantile(quantiles[step], it)
                })
            }
            Aggregation::TopK { is_top } => {
                aggregate::top_k(results, grouping, &self.scalar(&args[0], steps)?, is_top)
            }
            Aggregation::CountValues => {
                aggregate::count_values(results, grouping, args[0].text(), |it| {
                    self.charge(it, steps)
                })?
            }
        })
    }

    fn binary(
        &mut self,
        binary: &BinaryExpr,
        steps: EvalSteps,
    ) -> Result<Vec<ResultSeries>, Error> {
        let BinaryExpr { left, right, .. } = binary;
        if left.kind() == ValueType::Scalar {
            let results = self.vector(right, steps)?;
            return Ok(binary.with_scalar(results, &self.scalar(left, steps)?, true));
        }
        let results = self.vector(left, steps)?;
        if right.kind() == ValueType::Scalar {
            return Ok(binary.with_scalar(results, &self.scalar(right, steps)?, false));
        }
        binary
            .with_vectors(results, self.vector(right, steps)?, |labels| self.charge(labels, steps))
    }
}

/// Evaluates PromQL's `absent`: returns a series that is 1 at each time step at which none of `results` has a value.
/// The series gets the labels that the selector `expr` tests with `=`.
fn absent(expr: &Expr, results: &[ResultSeries], steps: EvalSteps) -> ResultSeries {
    let mut labels = Labels::new();
    if let Expr::Selector { matchers, .. } | Expr::Range { matchers, .. } = expr {
        for matcher in matchers.iter().filter(|it| it.name != NAME) {
            if matchers.iter().filter(|other| other.name == matcher.name).count() == 1 {
                set_label(&mut labels, &matcher.name, matcher.written_value().unwrap_or_default());
            }
        }
    }
    let values =
        (0..steps.count()).map(|step| values_at(results, step).next().is_none().then_some(1.0));
    ResultSeries { labels, values: values.collect() }
}
