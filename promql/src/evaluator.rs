//! Evaluates the tree of a query, and limits its memory and work. A *line* is a computed series ([`Line`]).
//!
//! Invariant: in every vector that [`Evaluator::vector`] returns, each line has a value, and no two lines have the same
//! labels.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use crate::aggregate;
use crate::data::{Error, Line, Need, QueryResult, Sample, Selection, Series, Source, Steps};
use crate::expr::{Aggregation, Binary, Expr, Grouping};
use crate::functions::{self, Function, map, values_at};
use crate::labels::{Labels, NAME, set};
use crate::matcher::Matcher;
use crate::statistics;
use crate::types::Type;
use crate::windows::{LOOKBACK_MS, OverTime, Window, seconds, valid_at};

/// The maximum size in bytes of all series that a query computes. It is enough for 1,000 series of 8,000 time steps.
const BYTES_MAX: usize = 128 << 20;

/// The approximate memory of a label, besides its name and its value.
const LABEL_BYTES: usize = 96;

/// The maximum number of samples that functions such as `rate` may read in one query, summed over all time steps.
/// Reading that many takes a few seconds.
const READS_MAX: usize = 1_000_000_000;

struct Evaluator<'a> {
    source: &'a mut dyn Source,
    bytes: usize,
    reads: usize,
}

/// An evaluated range vector, such as `x[5m]`. `ends` holds the time at which the range ends for each step of the
/// query.
struct Ranges {
    series: Vec<Series>,
    ends: Steps,
    range_ms: i64,
}

pub fn answer(expr: &Expr, steps: Steps, source: &mut dyn Source) -> Result<QueryResult, Error> {
    let mut evaluator = Evaluator { source, bytes: 0, reads: 0 };
    Ok(match expr.kind() {
        Type::Text => QueryResult::Text(expr.text().to_owned()),
        Type::Scalar => QueryResult::Scalar(unlabelled(evaluator.scalar(expr, steps)?)),
        Type::Vector => QueryResult::Vector(evaluator.vector(expr, steps)?),
        Type::Range => {
            let Ranges { mut series, ends, range_ms } = evaluator.ranges(expr, steps, Need::All)?;
            let span = ends.first_ms() - range_ms..=ends.first_ms();
            series.iter_mut().for_each(|it| it.samples.retain(|sample| span.contains(&sample.ms)));
            series.retain(|it| !it.samples.is_empty());
            QueryResult::Range(series)
        }
    })
}

fn unlabelled(values: Vec<f64>) -> Line {
    Line { labels: Labels::new(), values: values.into_iter().map(Some).collect() }
}

/// Removes the series that have no value, and merges series with the same labels. Fails if two such series have a value
/// at the same time step.
fn distinct(lines: Vec<Line>) -> Result<Vec<Line>, Error> {
    let mut by_labels = BTreeMap::new();
    for (place, line) in lines.into_iter().enumerate() {
        if line.values.iter().all(Option::is_none) {
            continue;
        }
        let mut known = match by_labels.entry(line.labels) {
            Entry::Occupied(known) => known,
            Entry::Vacant(new) => {
                new.insert((place, line.values));
                continue;
            }
        };
        let mut pairs = known.get_mut().1.iter_mut().zip(line.values);
        if pairs.any(|(known, value)| value.is_some_and(|value| known.replace(value).is_some())) {
            return Err(Error::Failed(format!(
                "several series of the result have the labels {:?}: aggregate them, or use group_left or group_right",
                known.key()
            )));
        }
    }
    let mut lines: Vec<_> = by_labels.into_iter().collect();
    lines.sort_unstable_by_key(|(_, (place, _))| *place);
    Ok(lines.into_iter().map(|(labels, (_, values))| Line { labels, values }).collect())
}

impl Evaluator<'_> {
    /// Adds the size of a new series to the query's memory use. Fails if the query has used up its memory or its time.
    fn admit(&mut self, labels: &Labels, steps: Steps) -> Result<(), Error> {
        let labels = labels.iter().map(|(name, value)| LABEL_BYTES + name.len() + value.len());
        self.bytes += labels.sum::<usize>() + steps.count() * size_of::<Option<f64>>();
        if self.bytes > BYTES_MAX {
            let text = "the query needs too much memory: select fewer series, or use a longer step";
            return Err(Error::Failed(text.to_owned()));
        }
        self.source.check_time()
    }

    fn scalar(&mut self, expr: &Expr, steps: Steps) -> Result<Vec<f64>, Error> {
        self.admit(&Labels::new(), steps)?;
        Ok(match expr {
            Expr::Number(number) => vec![*number; steps.count()],
            Expr::Call(Function::Pi, _) => vec![std::f64::consts::PI; steps.count()],
            Expr::Call(Function::Scalar, args) => {
                let lines = self.vector(&args[0], steps)?;
                let only = |step| {
                    let mut values = values_at(&lines, step);
                    values.next().filter(|_| values.next().is_none()).unwrap_or(f64::NAN)
                };
                (0..steps.count()).map(only).collect()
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

    fn vector(&mut self, expr: &Expr, steps: Steps) -> Result<Vec<Line>, Error> {
        // Each node counts as one series, because functions such as `absent` create one.
        self.admit(&Labels::new(), steps)?;
        let lines = distinct(match expr {
            Expr::Selector { matchers, offset_ms } => {
                self.instants(matchers, steps.earlier_by(*offset_ms), |sample| sample.value)?
            }
            Expr::Call(function, args) => self.call(*function, args, steps)?,
            Expr::Aggregate(aggregation, grouping, args) => {
                self.aggregate(*aggregation, grouping, args, steps)?
            }
            Expr::Binary(binary) => self.binary(binary, steps)?,
            // The parser allows no other node where a vector is needed.
            _ => Vec::new(),
        })?;
        self.source.check_time()?;
        Ok(lines)
    }

    /// Returns the series of a selector, sorted by their labels. Their samples are sorted by time.
    fn select(&mut self, selection: &Selection<'_>) -> Result<Vec<Series>, Error> {
        let mut joined = BTreeMap::<_, Vec<_>>::new();
        for Series { labels, mut samples } in self.source.select(selection)? {
            joined.entry(labels).or_default().append(&mut samples);
        }
        let sorted = |(labels, mut samples): (Labels, Vec<Sample>)| {
            samples.sort_by_key(|sample| sample.ms);
            samples.dedup_by_key(|sample| sample.ms);
            Series { labels, samples }
        };
        Ok(joined.into_iter().map(sorted).collect())
    }

    fn instants(
        &mut self,
        matchers: &[Matcher],
        steps: Steps,
        value: fn(&Sample) -> f64,
    ) -> Result<Vec<Line>, Error> {
        let from_ms = steps.first_ms() - LOOKBACK_MS;
        let series = self.select(&Selection { matchers, steps, from_ms, need: Need::Last })?;
        let line = |Series { labels, samples }| {
            self.admit(&labels, steps)?;
            let values = steps.times().map(|ms| valid_at(&samples, ms).map(value)).collect();
            Ok(Line { labels, values })
        };
        series.into_iter().map(line).collect()
    }

    fn ranges(&mut self, expr: &Expr, steps: Steps, need: Need) -> Result<Ranges, Error> {
        let (Expr::Range { range_ms, offset_ms, .. } | Expr::Subquery { range_ms, offset_ms, .. }) =
            *expr
        else {
            return Ok(Ranges { series: Vec::new(), ends: steps, range_ms: 1 });
        };
        let ends = steps.earlier_by(offset_ms);
        let from_ms = ends.first_ms() - range_ms;
        let mut series = match expr {
            Expr::Range { matchers, .. } => {
                self.select(&Selection { matchers, steps: ends, from_ms, need })?
            }
            Expr::Subquery { inner, every_ms, .. } => {
                self.subquery(inner, from_ms, ends.last_ms(), *every_ms)?
            }
            _ => Vec::new(),
        };
        series.iter_mut().for_each(|it| it.samples.retain(|sample| !sample.is_end));
        Ok(Ranges { series, ends, range_ms })
    }

    /// Evaluates the subquery `inner` at each multiple of `every_ms` from `from_ms` to `to_ms`. Returns the results as
    /// samples.
    fn subquery(
        &mut self,
        inner: &Expr,
        from_ms: i64,
        to_ms: i64,
        every_ms: i64,
    ) -> Result<Vec<Series>, Error> {
        let first_ms = from_ms + (-from_ms).rem_euclid(every_ms);
        if first_ms > to_ms {
            return Ok(Vec::new());
        }
        let steps = Steps::of_subquery(first_ms, to_ms, every_ms)?;
        let series = |Line { labels, values }| {
            let samples =
                steps.times().zip(values).filter_map(|(ms, it)| Some(Sample::new(ms, it?)));
            Series { labels, samples: samples.collect() }
        };
        Ok(self.vector(inner, steps)?.into_iter().map(series).collect())
    }

    fn over_time(
        &mut self,
        function: OverTime,
        args: &[Expr],
        steps: Steps,
    ) -> Result<Vec<Line>, Error> {
        let range = usize::from(args[0].kind() != Type::Range);
        let parameters = self.scalar(args.get(1 - range).unwrap_or(&Expr::Number(0.0)), steps)?;
        let Ranges { series, ends, range_ms } =
            self.ranges(&args[range], steps, function.need())?;
        let mut lines = Vec::new();
        for Series { mut labels, samples } in series {
            self.admit(&labels, steps)?;
            if !matches!(function, OverTime::Last) {
                labels.remove(NAME);
            }
            let mut values = Vec::with_capacity(steps.count());
            for ((now_ms, end_ms), parameter) in steps.times().zip(ends.times()).zip(&parameters) {
                let window = Window::new(&samples, end_ms, range_ms);
                self.reads += function.cost(&window);
                if self.reads > READS_MAX {
                    let text = "the query takes too long: use a shorter range, or a longer step";
                    return Err(Error::Failed(text.to_owned()));
                }
                values.push(function.of(&window, *parameter, now_ms));
            }
            lines.push(Line { labels, values });
        }
        Ok(lines)
    }

    fn call(
        &mut self,
        function: Function,
        args: &[Expr],
        steps: Steps,
    ) -> Result<Vec<Line>, Error> {
        let times = || steps.times().map(seconds).collect::<Vec<_>>();
        let mut lines = match (function, args) {
            (Function::OverTime(function), _) => return self.over_time(function, args, steps),
            (Function::Vector, [scalar]) => {
                return Ok(vec![unlabelled(self.scalar(scalar, steps)?)]);
            }
            (Function::Timestamp, [Expr::Selector { matchers, offset_ms }]) => {
                let lines =
                    self.instants(matchers, steps.earlier_by(*offset_ms), |it| seconds(it.ms))?;
                return Ok(map(lines, |_, time| Some(time)));
            }
            (Function::AbsentOverTime, _) => self.over_time(OverTime::Present, args, steps)?,
            (Function::HistogramQuantile, [_, vector]) | (_, [vector, ..]) => {
                self.vector(vector, steps)?
            }
            (_, []) => vec![unlabelled(times())],
        };
        let scalars = args.iter().filter(|arg| arg.kind() == Type::Scalar);
        let scalars: Vec<_> =
            scalars.map(|arg| self.scalar(arg, steps)).collect::<Result<_, _>>()?;
        let scalar = |nth: usize, step: usize| scalars.get(nth).map_or(1.0, |values| values[step]);
        let texts: Vec<_> = args.iter().skip(1).map(Expr::text).collect();
        match function {
            Function::Math { of, .. } => {
                lines = map(lines, |step, value| of(value, &[scalar(0, step), scalar(1, step)]));
            }
            Function::Round => {
                lines = map(lines, |step, it| Some(functions::round(it, scalar(0, step))))
            }
            Function::Date(part) => lines = map(lines, |_, time| Some(functions::date(part, time))),
            Function::Timestamp => {
                let times = times();
                lines = map(lines, |step, _| Some(times[step]));
            }
            Function::Absent | Function::AbsentOverTime => {
                lines = vec![absent(&args[0], &lines, steps)]
            }
            Function::HistogramQuantile => {
                lines = functions::histogram_quantile(&scalars[0], lines)
            }
            Function::LabelJoin => {
                functions::label_join(&mut lines, &texts, |it| self.admit(it, steps))?
            }
            Function::LabelReplace => {
                functions::label_replace(&mut lines, &texts, |it| self.admit(it, steps))?
            }
            Function::Sort { is_descending } => aggregate::sort(&mut lines, is_descending),
            _ => {}
        }
        Ok(lines)
    }

    fn aggregate(
        &mut self,
        aggregation: Aggregation,
        grouping: &Grouping,
        args: &[Expr],
        steps: Steps,
    ) -> Result<Vec<Line>, Error> {
        let lines = self.vector(&args[args.len() - 1], steps)?;
        Ok(match aggregation {
            Aggregation::Reduce(function) => {
                aggregate::reduce(lines, grouping, |_, it| function(it))
            }
            Aggregation::Quantile => {
                let shares = self.scalar(&args[0], steps)?;
                aggregate::reduce(lines, grouping, |step, it| {
                    statistics::quantile(shares[step], it)
                })
            }
            Aggregation::Best { is_top } => {
                aggregate::best(lines, grouping, &self.scalar(&args[0], steps)?, is_top)
            }
            Aggregation::CountValues => {
                aggregate::count_values(lines, grouping, args[0].text(), |it| {
                    self.admit(it, steps)
                })?
            }
        })
    }

    fn binary(&mut self, binary: &Binary, steps: Steps) -> Result<Vec<Line>, Error> {
        let Binary { left, right, .. } = binary;
        if left.kind() == Type::Scalar {
            return Ok(binary.with_scalar(
                self.vector(right, steps)?,
                &self.scalar(left, steps)?,
                true,
            ));
        }
        let lines = self.vector(left, steps)?;
        if right.kind() == Type::Scalar {
            return Ok(binary.with_scalar(lines, &self.scalar(right, steps)?, false));
        }
        binary.of_vectors(lines, self.vector(right, steps)?, |labels| self.admit(labels, steps))
    }
}

/// Evaluates PromQL's `absent`: returns a series that is 1 at each time step at which none of `lines` has a value. The
/// series gets the labels that the selector `expr` tests with `=`.
fn absent(expr: &Expr, lines: &[Line], steps: Steps) -> Line {
    let mut labels = Labels::new();
    if let Expr::Selector { matchers, .. } | Expr::Range { matchers, .. } = expr {
        for matcher in matchers.iter().filter(|it| it.name != NAME) {
            if matchers.iter().filter(|other| other.name == matcher.name).count() == 1 {
                set(&mut labels, &matcher.name, matcher.written_value().unwrap_or_default());
            }
        }
    }
    let values =
        (0..steps.count()).map(|step| values_at(lines, step).next().is_none().then_some(1.0));
    Line { labels, values: values.collect() }
}
