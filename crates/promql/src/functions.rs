//! Looks up PromQL's functions by name, and implements those that take an instant vector.

use aklight_common::budget::Budget;
use aklight_common::histogram::Histogram;
use aklight_common::labels::{Labels, NAME};
use aklight_common::re2::GroupMode;
use aklight_common::sample::Value;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use crate::bounded_regex::BoundedRegex;
use crate::data::{Error, ResultSeries};
use crate::histogram_functions::variance;
use crate::range_functions::RangeFunction;
use crate::statistics::Statistic;
use crate::value_type::ValueType;

/// The maximum length of a label that a function builds. Nested calls could otherwise grow it exponentially.
const LABEL_BYTES_MAX: usize = 16 << 10;

/// A callback that gets the labels of each new series. It fails if the query has used up its memory or time.
pub trait SeriesAccountingFn: FnMut(&Labels) -> Result<(), Error> {}

impl<T: FnMut(&Labels) -> Result<(), Error>> SeriesAccountingFn for T {}

#[derive(Debug, Clone, Copy)]
pub enum Function {
    OverTime(RangeFunction),
    /// A function that is applied to each value separately, such as `abs` or `clamp`. `scalars` is the number of its
    /// further arguments. If `apply` returns `None`, the value is removed.
    Math {
        apply: fn(f64, &[f64]) -> Option<f64>,
        scalars: usize,
    },
    Round,
    /// A function that treats each value as a Unix time and returns a part of its date in UTC, such as `hour`.
    Date(fn(DateTime) -> i16),
    Absent,
    AbsentOverTime,
    /// A number that is computed from each native histogram, such as `histogram_count`.
    OfHistogram(fn(&Histogram) -> f64),
    HistogramFraction,
    HistogramQuantile,
    LabelJoin,
    LabelReplace,
    Pi,
    Scalar,
    Sort {
        is_descending: bool,
    },
    Time,
    Timestamp,
    Vector,
}

impl Function {
    pub fn from_name(name: &str) -> Option<Self> {
        let math = |scalars, apply| Self::Math { apply, scalars };
        Some(match name {
            "abs" => math(0, |x, _| Some(x.abs())),
            "ceil" => math(0, |x, _| Some(x.ceil())),
            "floor" => math(0, |x, _| Some(x.floor())),
            "exp" => math(0, |x, _| Some(x.exp())),
            "ln" => math(0, |x, _| Some(x.ln())),
            "log2" => math(0, |x, _| Some(x.log2())),
            "log10" => math(0, |x, _| Some(x.log10())),
            "sqrt" => math(0, |x, _| Some(x.sqrt())),
            "sin" => math(0, |x, _| Some(x.sin())),
            "cos" => math(0, |x, _| Some(x.cos())),
            "tan" => math(0, |x, _| Some(x.tan())),
            "asin" => math(0, |x, _| Some(x.asin())),
            "acos" => math(0, |x, _| Some(x.acos())),
            "atan" => math(0, |x, _| Some(x.atan())),
            "sinh" => math(0, |x, _| Some(x.sinh())),
            "cosh" => math(0, |x, _| Some(x.cosh())),
            "tanh" => math(0, |x, _| Some(x.tanh())),
            "asinh" => math(0, |x, _| Some(x.asinh())),
            "acosh" => math(0, |x, _| Some(x.acosh())),
            "atanh" => math(0, |x, _| Some(x.atanh())),
            "deg" => math(0, |x, _| Some(x.to_degrees())),
            "rad" => math(0, |x, _| Some(x.to_radians())),
            "sgn" => math(0, |x, _| Some(if x == 0.0 { x } else { x.signum() })),
            "clamp_min" => math(1, |x, bounds| Some(clamp(x, bounds[0], f64::INFINITY))),
            "clamp_max" => math(1, |x, bounds| Some(clamp(x, f64::NEG_INFINITY, bounds[0]))),
            "clamp" => math(2, |x, bounds| {
                if bounds[1] < bounds[0] {
                    None
                } else {
                    Some(clamp(x, bounds[0], bounds[1]))
                }
            }),
            "round" => Self::Round,
            "minute" => Self::Date(|date| date.minute().into()),
            "hour" => Self::Date(|date| date.hour().into()),
            "day_of_week" => Self::Date(|date| date.weekday().to_sunday_zero_offset().into()),
            "day_of_month" => Self::Date(|date| date.day().into()),
            "day_of_year" => Self::Date(DateTime::day_of_year),
            "days_in_month" => Self::Date(|date| date.days_in_month().into()),
            "month" => Self::Date(|date| date.month().into()),
            "year" => Self::Date(DateTime::year),
            "absent" => Self::Absent,
            "absent_over_time" => Self::AbsentOverTime,
            "histogram_count" => Self::OfHistogram(|histogram| histogram.count),
            "histogram_sum" => Self::OfHistogram(|histogram| histogram.sum),
            "histogram_avg" => Self::OfHistogram(|histogram| histogram.sum / histogram.count),
            "histogram_stdvar" => Self::OfHistogram(variance),
            "histogram_stddev" => Self::OfHistogram(|histogram| variance(histogram).sqrt()),
            "histogram_fraction" => Self::HistogramFraction,
            "histogram_quantile" => Self::HistogramQuantile,
            "label_join" => Self::LabelJoin,
            "label_replace" => Self::LabelReplace,
            "pi" => Self::Pi,
            "scalar" => Self::Scalar,
            "sort" => Self::Sort {
                is_descending: false,
            },
            "sort_desc" => Self::Sort {
                is_descending: true,
            },
            "time" => Self::Time,
            "timestamp" => Self::Timestamp,
            "vector" => Self::Vector,
            _ => Self::OverTime(RangeFunction::from_name(name)?),
        })
    }

    /// Returns the types of the function's parameters, and how many of them are required. `arg_count` is the number of
    /// arguments in the call. It matters only for `label_join`, which takes any number of labels.
    pub fn arguments(self, arg_count: usize) -> (Vec<ValueType>, usize) {
        use ValueType::{Range, Scalar, Text, Vector};

        let types = match self {
            Self::Round => return (vec![Vector, Scalar], 1),
            Self::Date(_) => return (vec![Vector], 0),
            Self::OverTime(RangeFunction::Statistic(Statistic::Quantile)) => vec![Scalar, Range],
            Self::OverTime(RangeFunction::PredictLinear) => vec![Range, Scalar],
            Self::OverTime(_) | Self::AbsentOverTime => vec![Range],
            Self::Math { scalars, .. } => [vec![Vector], vec![Scalar; scalars]].concat(),
            Self::HistogramQuantile => vec![Scalar, Vector],
            Self::HistogramFraction => vec![Scalar, Scalar, Vector],
            Self::LabelJoin => [vec![Vector], vec![Text; arg_count.max(3) - 1]].concat(),
            Self::LabelReplace => vec![Vector, Text, Text, Text, Text],
            Self::Pi | Self::Time => vec![],
            Self::Vector => vec![Scalar],
            Self::Absent
            | Self::OfHistogram(_)
            | Self::Scalar
            | Self::Sort { .. }
            | Self::Timestamp => vec![Vector],
        };
        let required = types.len();
        (types, required)
    }
}

fn clamp(value: f64, low: f64, high: f64) -> f64 {
    if value.is_nan() || low.is_nan() || high.is_nan() {
        f64::NAN
    } else {
        value.min(high).max(low)
    }
}

/// Rounds to a multiple of `unit`. A half is rounded up.
pub fn round(value: f64, unit: f64) -> f64 {
    // Dividing by 10 is exact more often than multiplying by 0.1.
    let inverse = 1.0 / unit;
    (value * inverse + 0.5).floor() / inverse
}

/// Converts a Unix time in seconds to a date in UTC, and returns the field that `part` selects, such as the hour.
pub fn date(part: fn(DateTime) -> i16, seconds: f64) -> f64 {
    if seconds.is_finite()
        && let Ok(time) = Timestamp::from_second(seconds as i64)
    {
        part(TimeZone::UTC.to_datetime(time)).into()
    } else {
        f64::NAN
    }
}

/// Replaces each value by the result of `function`, which also gets the step index. Drops the metric name.
pub fn map(
    mut vector: Vec<ResultSeries>,
    mut function: impl FnMut(usize, Value) -> Option<Value>,
) -> Vec<ResultSeries> {
    for series in &mut vector {
        series.labels = series.labels.with(NAME, "");
        for (step, value) in series.values.iter_mut().enumerate() {
            *value = value.take().and_then(|value| function(step, value));
        }
    }
    vector
}

/// Like [`map`], for a function of numbers. Histograms are removed.
pub fn map_floats(
    vector: Vec<ResultSeries>,
    function: impl Fn(usize, f64) -> Option<f64>,
) -> Vec<ResultSeries> {
    map(vector, |step, value| {
        function(step, value.float()?).map(Value::Float)
    })
}

/// Returns the values that the series have at a step.
pub fn values_at(vector: &[ResultSeries], step: usize) -> impl Iterator<Item = &Value> + Clone {
    vector
        .iter()
        .filter_map(move |series| series.values[step].as_ref())
}

/// Evaluates PromQL's `label_replace`, which sets a label if another label matches a regular expression. `args` holds
/// the label to set, its new value, the label to read, and the regular expression.
pub fn label_replace(
    vector: &mut [ResultSeries],
    args: &[&str],
    budget: &Budget,
    charge: impl SeriesAccountingFn,
) -> Result<(), Error> {
    let [target, replacement, source, regex] = args[..] else {
        return Ok(());
    };
    let regex = BoundedRegex::anchored(regex, GroupMode::Capturing, budget)
        .map_err(|error| Error::Failed(error.to_string()))?;
    let groups = replacement.matches('$').count();

    relabel(vector, target, charge, |labels| {
        let Some(captures) = regex.captures(labels.get(source))? else {
            return Ok(None);
        };
        check_length(groups * captures[0].len())?;
        let mut value = String::new();
        captures.expand(replacement, &mut value);
        Ok(Some(value))
    })
}

/// Evaluates PromQL's `label_join`, which joins the values of several labels into one label. `args` holds the label to
/// set, the separator, and the labels to read.
pub fn label_join(
    vector: &mut [ResultSeries],
    args: &[&str],
    charge: impl SeriesAccountingFn,
) -> Result<(), Error> {
    let [target, separator, sources @ ..] = args else {
        return Ok(());
    };
    relabel(vector, target, charge, |labels| {
        let parts: Vec<_> = sources.iter().map(|name| labels.get(name)).collect();
        check_length(parts.iter().map(|part| part.len() + separator.len()).sum())?;
        Ok(Some(parts.join(separator)))
    })
}

fn relabel(
    vector: &mut [ResultSeries],
    target: &str,
    mut charge: impl SeriesAccountingFn,
    value: impl Fn(&Labels) -> Result<Option<String>, Error>,
) -> Result<(), Error> {
    check_label_name(target)?;
    for series in vector {
        if let Some(value) = value(&series.labels)? {
            series.labels = series.labels.with(target, &value);
        }
        charge(&series.labels)?;
    }
    Ok(())
}

pub fn check_length(bytes: usize) -> Result<(), Error> {
    if bytes > LABEL_BYTES_MAX {
        return Err(Error::Failed("the new labels are too long".to_owned()));
    }
    Ok(())
}

/// Checks the name of a label that a query creates. As in Prometheus 3, it may have any characters.
pub fn check_label_name(name: &str) -> Result<(), Error> {
    if name.is_empty() {
        return Err(Error::Failed(
            "the name of a label must not be empty".to_owned(),
        ));
    }
    Ok(())
}
