//! Runs the test scripts of Prometheus (`promql/promqltest/testdata` in its repository), whose directory is in the
//! variable `PROMQL_TESTS`.
//!
//! Values, labels, order and failures are compared. Of warnings and infos only the presence is, because AKLight has its
//! own wording. Each query runs with several sizes of chunks, so that it also uses summaries.
#![expect(
    clippy::disallowed_methods,
    reason = "the scripts are files that a variable names"
)]

use std::collections::BTreeMap;

use aklight_common::budget::Budget;
use aklight_common::histogram::{BucketCount, CUSTOM_SCHEMA, Histogram, ResetHint};
use aklight_common::labels::{Labels, NAME, parse_text};
use aklight_common::sample::{STALE, Value};
use aklight_promql::{
    Annotations, Error, EvalSteps, Query, QueryResult, Sample, Series, duration_ms,
};

use crate::MemoryQuerier;

/// The scripts about features that Prometheus enables only with a flag, and the functions that need one.
const FLAGGED_SCRIPTS: &str =
    "extended_vectors fill-modifier info limit name_label_dropping start_timestamps type_and_unit";
const FLAGGED_FUNCTIONS: &str = "double_exponential_smoothing end histogram_quantiles limitk limit_ratio mad_over_time \
                                 max_of min_of range sort_by_label start step ts_of_";

/// The number of cases with native histograms that fail. One trims a bucket that begins at -Inf. The others expect the
/// reset hints that the storage of Prometheus adds to samples, or a warning that follows from them.
const HISTOGRAM_FAILURES: usize = 17;

/// The tolerance of Prometheus's own runner.
const TOLERANCE: f64 = 1e-6;

fn parse_ms(text: &str) -> i64 {
    match text.strip_prefix('-') {
        Some(text) => -parse_ms(text),
        None => {
            duration_ms(text).unwrap_or_else(|| (text.parse::<f64>().expect(text) * 1000.0) as i64)
        }
    }
}

/// Splits text at the spaces that are not in a histogram or a list.
fn split_words(text: &str) -> impl Iterator<Item = &str> {
    let mut depth = 0;
    let is_separator = move |c: char| {
        depth += i32::from("{[".contains(c)) - i32::from("}]".contains(c));
        depth == 0 && c.is_whitespace()
    };
    text.split(is_separator).filter(|word| !word.is_empty())
}

fn parse_value(text: &str) -> Value {
    let Some(fields) = text
        .strip_prefix("{{")
        .and_then(|text| text.strip_suffix("}}"))
    else {
        return Value::Float(if text == "stale" {
            STALE
        } else {
            text.parse().expect(text)
        });
    };

    let fields = fields.replace(": ", ":");
    let fields: BTreeMap<_, _> = split_words(&fields)
        .map(|field| field.split_once(':').expect(field))
        .collect();
    let list = |name| {
        fields
            .get(name)
            .into_iter()
            .flat_map(|field| field.trim_matches(['[', ']']).split_whitespace())
    };
    let list = |name| {
        list(name)
            .map(|number| number.parse::<f64>().expect(number))
            .collect::<Vec<_>>()
    };
    let number = |name| list(name).first().copied().unwrap_or_default();
    Value::from(Histogram {
        schema: number("schema") as i32,
        count: number("count"),
        sum: number("sum"),
        zero_threshold: number("z_bucket_w"),
        zero_count: number("z_bucket"),
        positive: (number("offset") as i32..)
            .zip(list("buckets"))
            .map(BucketCount::from)
            .collect(),
        negative: (number("n_offset") as i32..)
            .zip(list("n_buckets"))
            .map(BucketCount::from)
            .collect(),
        bounds: list("custom_values"),
        reset_hint: match fields.get("counter_reset_hint").copied() {
            Some("gauge") => ResetHint::Gauge,
            Some("reset") => ResetHint::Reset,
            Some("not_reset") => ResetHint::NotReset,
            _ => ResetHint::Unknown,
        },
    })
}

/// Expands a word such as `1+2x3`, `_x4` or `5`.
fn parse_values(word: &str) -> Vec<Option<Value>> {
    let repeated = word
        .rsplit_once('x')
        .and_then(|(start, count)| Some((start, count.parse().ok()?)));
    let (text, count) = repeated.unwrap_or((word, 0));
    if text == "_" {
        return vec![None; count.max(1)];
    }

    let is_sign = |(index, _): &(usize, &str)| match text.starts_with('{') {
        true => text[..*index].ends_with("}}"),
        false => *index > 0 && !text[..*index].ends_with(['e', 'E']),
    };
    let (start, step) = match text.match_indices(['+', '-']).find(is_sign) {
        Some((index, sign)) => (
            &text[..index],
            Some((
                parse_value(&text[index + 1..]),
                if sign == "+" { 1.0 } else { -1.0 },
            )),
        ),
        None => (text, None),
    };
    let next = |value: &Value| {
        Some(match (value, &step) {
            (Value::Float(value), Some((Value::Float(step), sign))) => {
                Value::Float(value + sign * step)
            }
            (Value::Histogram(value), Some((Value::Histogram(step), sign))) => Histogram {
                reset_hint: value.reset_hint,
                ..value.add(step, *sign).expect(word)
            }
            .into(),
            _ => value.clone(),
        })
    };
    std::iter::successors(Some(parse_value(start)), next)
        .take(count + 1)
        .map(Some)
        .collect()
}

fn parse_series(line: &str, first_ms: i64, step_ms: i64) -> Series {
    let mut labels = Vec::new();
    let is_scalar = ["Inf", "NaN"].contains(&line)
        || line.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c));

    // A histogram that follows a name is not a list of labels.
    let (name, rest) = line.split_at(line.find("{{").unwrap_or(line.len()));
    let values = format!(
        "{} {rest}",
        if is_scalar {
            name
        } else {
            parse_text(name, &mut labels).expect(line)
        }
    );
    let values = (0..).zip(split_words(&values).flat_map(parse_values));
    Series {
        labels: Labels::new(labels.iter().map(|(name, value)| (&**name, &**value))),
        samples: values
            .filter_map(|(step, value)| {
                Some(Sample {
                    ms: first_ms + step * step_ms,
                    value: value?,
                })
            })
            .collect(),
    }
}

/// Converts classic histograms to native ones with custom buckets, for `load_with_nhcb`.
fn to_native(classic: &[Series]) -> Vec<Series> {
    let mut histograms = BTreeMap::<_, (Vec<(f64, f64)>, f64)>::new();
    for Series { labels, samples } in classic {
        let Some((name, suffix)) = labels.get(NAME).rsplit_once('_') else {
            continue;
        };
        for Sample { ms, value } in samples {
            let (buckets, sum) = histograms
                .entry((labels.with(NAME, name).with("le", ""), *ms))
                .or_default();
            match (suffix, labels.get("le").parse(), value.float()) {
                ("bucket", Ok(bound), Some(count)) => buckets.push((bound, count)),
                ("sum", _, Some(value)) => *sum = value,
                _ => {}
            }
        }
    }

    let series = histograms
        .into_iter()
        .filter_map(|((labels, ms), (mut buckets, sum))| {
            buckets.sort_by(|one, other| one.0.total_cmp(&other.0));
            buckets.dedup_by_key(|bucket| bucket.0);
            let mut below = 0.0;
            let count = buckets.last()?.1;
            let positive = (0..)
                .zip(
                    buckets
                        .iter()
                        .map(|bucket| bucket.1 - std::mem::replace(&mut below, bucket.1)),
                )
                .map(BucketCount::from)
                .collect();

            let bounds = buckets
                .iter()
                .map(|bucket| bucket.0)
                .filter(|bound| bound.is_finite())
                .collect();
            let value = Histogram {
                schema: CUSTOM_SCHEMA,
                count,
                sum,
                positive,
                bounds,
                ..Histogram::default()
            }
            .into();
            Some(Series {
                labels,
                samples: vec![Sample { ms, value }],
            })
        });
    series.collect()
}

fn is_near(a: f64, b: f64) -> bool {
    a == b
        || a.is_nan() && b.is_nan()
        || (a - b).abs() / (a.abs() + b.abs()).min(f64::MAX) < TOLERANCE
}

fn is_expected(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        (Value::Float(a), Value::Float(b)) => is_near(*a, *b),
        (Value::Histogram(a), Value::Histogram(b)) => {
            let flatten = |histogram: &Histogram| {
                let mut compacted = histogram.clone();
                compacted.compact();
                let indexes = compacted
                    .positive
                    .iter()
                    .chain(&compacted.negative)
                    .map(|bucket| f64::from(bucket.index));
                let mut numbers = [
                    vec![compacted.schema.into(), compacted.zero_threshold],
                    indexes.collect(),
                    compacted.bounds.clone(),
                ]
                .concat();
                numbers.extend(compacted.amounts_mut().map(|amount| *amount));
                numbers
            };

            let one = flatten(a);
            let other = flatten(b);
            one.len() == other.len()
                && one.into_iter().zip(other).all(|(a, b)| is_near(a, b))
                && [ResetHint::Unknown, a.reset_hint].contains(&b.reset_hint)
        }
        _ => false,
    }
}

/// Runs an `eval` command. `lines` are the lines that follow it.
fn check(command: &str, lines: &[&str], querier: &MemoryQuerier<'_>) -> Result<(), String> {
    let expects = |kind: &str| {
        lines
            .iter()
            .find_map(|line| line.strip_prefix("expect ")?.strip_prefix(kind))
    };
    let is_range = command.contains(" range from ");
    let words: Vec<_> = command
        .split_whitespace()
        .take(if is_range { 8 } else { 4 })
        .collect();
    let text = words.iter().fold(command, |rest, word| {
        rest.trim_start().strip_prefix(word).expect(word)
    });
    let mut first_ms = parse_ms(words[3]);
    let mut step_ms = if is_range { parse_ms(words[7]) } else { 0 };
    let annotations = &mut Annotations::default();
    let mut expected_text = None;
    let series = |labels, value| Series {
        labels,
        samples: vec![Sample {
            ms: first_ms,
            value,
        }],
    };

    let mut run = || -> Result<Vec<Series>, Error> {
        let query = Query::parse(text, &Budget::unlimited())?;
        if is_range {
            let steps = EvalSteps::new(first_ms, parse_ms(words[5]), step_ms)?;
            let samples = |values| {
                steps
                    .times()
                    .zip(values)
                    .filter_map(|(ms, value): (_, Option<_>)| Some(Sample { ms, value: value? }))
            };
            let result = query.range_query(steps, querier, annotations)?.into_iter();
            return Ok(result
                .map(|series| Series {
                    labels: series.labels,
                    samples: samples(series.values).collect(),
                })
                .collect());
        }

        Ok(match query.instant_query(first_ms, querier, annotations)? {
            QueryResult::Scalar(value) => vec![series(Labels::default(), value.into())],
            QueryResult::Vector(vector) => vector
                .into_iter()
                .map(|(labels, value)| series(labels, value))
                .collect(),
            QueryResult::Range(series) => series,
            QueryResult::Text(text) => {
                expected_text = Some(text);
                Vec::new()
            }
        })
    };

    let mut actual = match (run(), words[0] == "eval_fail" || expects("fail").is_some()) {
        (Err(_), true) => return Ok(()),
        (Ok(actual), false) => actual,
        (result, _) => return Err(format!("{result:?}")),
    };
    if expected_text.as_deref() != expects("string ").map(|text| &text[1..text.len() - 1]) {
        return Err(format!("{expected_text:?}"));
    }

    for (kind, texts) in [
        ("warn", &annotations.warnings),
        ("info", &annotations.infos),
    ] {
        if expects(&if texts.is_empty() {
            kind.to_owned()
        } else {
            format!("no_{kind}")
        })
        .is_some()
        {
            return Err(format!("{kind}: {texts:?}"));
        }
    }

    if let Some(range) = expects("range vector ") {
        let words: Vec<_> = range.split_whitespace().collect();
        first_ms = parse_ms(words[1]);
        step_ms = parse_ms(words[5]);
    }

    let results = lines.iter().filter(|line| !line.starts_with("expect"));
    let mut expected: Vec<_> = results
        .map(|line| parse_series(line, first_ms, step_ms))
        .collect();
    if expects("ordered").is_none() {
        for series in [&mut actual, &mut expected] {
            series.sort_by(|one, other| one.labels.cmp(&other.labels));
        }
    }

    let is_equal = |(a, b): (&Series, &Series)| {
        let mut pairs = a.samples.iter().zip(&b.samples);
        (&a.labels, a.samples.len()) == (&b.labels, b.samples.len())
            && pairs.all(|(a, b)| a.ms == b.ms && is_expected(&a.value, &b.value))
    };
    let is_same = actual.len() == expected.len() && actual.iter().zip(&expected).all(is_equal);
    if is_same {
        Ok(())
    } else {
        Err(format!("{actual:?}"))
    }
}

#[test]
#[ignore = "needs the scripts of Prometheus: set PROMQL_TESTS, as .ci/run does"]
fn the_scripts_of_prometheus_pass() {
    let dir =
        std::env::var("PROMQL_TESTS").expect("PROMQL_TESTS names the directory of the scripts");
    let mut counts = BTreeMap::<_, usize>::new();
    let mut failures = Vec::new();
    for path in std::fs::read_dir(&dir)
        .expect(&dir)
        .map(|entry| entry.expect("an entry").path())
    {
        let Some(name) = path
            .file_name()
            .and_then(|name| name.to_str()?.strip_suffix(".test"))
        else {
            continue;
        };

        let script = std::fs::read_to_string(&path).expect("a script");
        let mut loaded = Vec::<Series>::new();
        let lines: Vec<_> = script
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
            .collect();
        let is_command = |line: &str| {
            ["eval", "eval_fail", "load", "load_with_nhcb", "clear"]
                .contains(&line.split(' ').next().unwrap_or(""))
        };
        for section in lines.chunk_by(|_, next| !is_command(next)) {
            let command = section[0];
            let lines = &section[1..];
            if FLAGGED_SCRIPTS.split(' ').any(|flagged| flagged == name) {
                *counts.entry("behind a flag, not run").or_default() +=
                    usize::from(command.starts_with("eval"));
            } else if command == "clear" {
                loaded.clear();
            } else if command.starts_with("load") {
                let step_ms = parse_ms(command.split_whitespace().nth(1).expect("a step"));
                let mut new: Vec<_> = lines
                    .iter()
                    .map(|line| parse_series(line, 0, step_ms))
                    .collect();
                new.extend(if command.contains("nhcb") {
                    to_native(&new)
                } else {
                    Vec::new()
                });

                for mut series in new {
                    series.samples.extend(
                        loaded
                            .extract_if(.., |earlier| earlier.labels == series.labels)
                            .flat_map(|earlier| earlier.samples),
                    );
                    series.samples.sort_by_key(|sample| sample.ms);
                    series.samples.dedup_by_key(|sample| sample.ms);
                    loaded.push(series);
                }
                loaded.sort_by(|one, other| one.labels.cmp(&other.labels));
            } else {
                let queriers = [usize::MAX, 1, 3]
                    .map(|chunk_samples| MemoryQuerier::new(&loaded, chunk_samples));
                let result = queriers
                    .iter()
                    .try_for_each(|querier| check(command, lines, querier));
                let is_flagged = |error: &String| {
                    FLAGGED_FUNCTIONS
                        .split(' ')
                        .any(|function| error.contains(&format!("the function {function}")))
                };
                let result = result.map_err(|error| {
                    format!("{name}: {command}\n  {}\n  got {error}", lines.join("\n  "))
                });
                let kind = match (&result, queriers[0].has_read_histogram.get()) {
                    (Err(error), _) if is_flagged(error) => "behind a flag, not run",
                    (Ok(()), false) => "floats, passed",
                    (Err(_), false) => "floats, failed",
                    (Ok(()), true) => "native histograms, passed",
                    (Err(_), true) => "native histograms, failed",
                };
                *counts.entry(kind).or_default() += 1;
                failures.extend(result.err().filter(|error| !is_flagged(error)));
            }
        }
    }

    println!("{counts:?}");
    let failed = ["floats, failed", "native histograms, failed"]
        .map(|kind| counts.get(kind).copied().unwrap_or_default());
    assert_eq!(failed, [0, HISTOGRAM_FAILURES], "{}", failures.join("\n"));
}
