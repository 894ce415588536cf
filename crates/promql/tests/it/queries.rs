//! Compares the evaluator with recorded results of Prometheus, and tests its limits.

use std::sync::LazyLock;

use aklight_common::budget::Budget;
use aklight_common::labels::Labels;
use aklight_common::sample::{STALE, Value};
use aklight_promql::{
    Annotations, Error, EvalSteps, Query, QueryResult, ResultSeries, Sample, Series,
};

use crate::MemoryQuerier;

const SCRIPT: &str = include_str!("expected_results.txt");
const FIRST_MS: i64 = 1_700_000_000_000;
const NOW_MS: i64 = FIRST_MS + 300_001;

fn labels(text: &str) -> Labels {
    Labels::new(text.split(',').filter_map(|pair| pair.split_once('=')))
}

static SERIES: LazyLock<Vec<Series>> = LazyLock::new(|| {
    let sample = |(index, text): (i64, &str)| {
        let value = if text == "stale" {
            STALE
        } else {
            text.parse().ok()?
        };
        Some(Sample {
            ms: FIRST_MS + index * 15_000,
            value: value.into(),
        })
    };
    let series = |line: &str| {
        let (label_text, values) = line.strip_prefix("series ")?.split_once(' ')?;
        Some(Series {
            labels: labels(label_text),
            samples: (0..).zip(values.split(' ')).filter_map(sample).collect(),
        })
    };
    SCRIPT.lines().filter_map(series).collect()
});

fn query_now(query: &str) -> Result<Vec<(Labels, Value)>, Error> {
    let querier = MemoryQuerier::new(&SERIES, 4);
    Ok(
        match Query::parse(query, &querier.budget)?.instant_query(
            NOW_MS,
            &querier,
            &mut Annotations::default(),
        )? {
            QueryResult::Scalar(value) => vec![(Labels::default(), value.into())],
            QueryResult::Vector(results) => results,
            other => panic!("{other:?}"),
        },
    )
}

#[test]
fn results_match_prometheus() {
    let cases: Vec<_> = SCRIPT.split("\nquery ").skip(1).collect();
    assert!(cases.len() > 90);
    for case in cases {
        let (query, expected) = case.split_once('\n').unwrap_or((case, ""));
        let mut results = match (query_now(query), expected.trim()) {
            (Err(Error::Invalid(_)), "bad_data") | (Err(Error::Failed(_)), "execution") => continue,
            (result, _) => result.unwrap_or_else(|error| panic!("{query}: {error}")),
        };
        if !query.starts_with("sort") {
            results.sort_by(|one, other| one.0.cmp(&other.0));
        }

        assert_eq!(
            results.len(),
            expected.lines().count(),
            "{query}: {results:?}"
        );

        for (series, expected) in results.iter().zip(expected.lines()) {
            let (label_text, number) = expected.rsplit_once(' ').expect("labels and a value");
            let actual = series.1.float().expect("a number");
            let number = number.parse::<f64>().expect("a number");
            let is_near = (actual - number).abs() <= 1e-12 * number.abs() && number.is_finite();
            assert!(
                is_near || actual.to_string() == number.to_string(),
                "{query}: {actual} for {expected}"
            );
            assert_eq!(series.0, labels(label_text.trim()), "{query}");
        }
    }
}

#[test]
fn each_step_of_a_range_query_over_summaries_equals_the_instant_query_over_samples() {
    let steps = EvalSteps::new(FIRST_MS - 20_000, NOW_MS + 400_000, 20_000).expect("valid");
    for query in SCRIPT
        .lines()
        .filter_map(|line| Query::parse(line.strip_prefix("query ")?, &Budget::unlimited()).ok())
    {
        let run = |steps, chunk_samples| {
            query.range_query(
                steps,
                &MemoryQuerier::new(&SERIES, chunk_samples),
                &mut Annotations::default(),
            )
        };
        let Ok(results) = run(steps, 3) else { continue };

        for (step, ms) in steps.times().enumerate() {
            let single_step =
                run(EvalSteps::new(ms, ms, 1).expect("valid"), usize::MAX).expect("a result");
            let describe = |results: &[ResultSeries], step: usize| {
                let present = results.iter().filter_map(|series| {
                    Some((&series.labels, series.values[step].as_ref()?.float()))
                });
                format!("{:.10?}", present.collect::<Vec<_>>())
            };
            assert_eq!(
                describe(&results, step),
                describe(&single_step, 0),
                "{query:?} at {ms}"
            );
        }
    }
}

#[test]
fn a_hostile_query_gets_an_error() {
    let nested = |open: &str, close: &str, count| {
        format!("{}temperature{}", open.repeat(count), close.repeat(count))
    };
    let doubling = r#", "job", "$1$1$1$1", "job", "(.*)")"#;
    for (query, fragment) in [
        (nested("(", ")", 100_000), "at most 200 operands"),
        (nested("-", "", 100_000), "at most 200 operands"),
        (nested("", "+1", 100_000), "at most 200 operands"),
        (nested("", "^1", 100_000), "at most 200 operands"),
        (nested("sum(", ")", 100_000), "at most 200 operands"),
        (
            format!("a{{b=~'{}{}'}}", "(?:".repeat(9000), ")".repeat(9000)),
            "regular expression",
        ),
        (nested("label_replace(", doubling, 30), "too long"),
        (
            format!("sum by ({}) (temperature)", "a,".repeat(201)),
            "at most 200 labels",
        ),
        (
            format!(
                "label_replace(label_replace(vector(1), 'a', '{}', '', ''), 'b', '', 'a', '{}')",
                "a".repeat(16_000),
                "b?".repeat(4000)
            ),
            "too long for such a long text",
        ),
        (format!("a{{b=~'(?i){}'}}", "[ab]".repeat(101)), "too large"),
        (
            format!("({})[1d:1s]", nested("absent(a) or (", ")", 60)),
            "MiB of memory",
        ),
        ("temperature[1000y:1ms]".to_owned(), "over 100000 steps"),
        (
            "temperature[9999999999999999999y]".to_owned(),
            "is not a number, or a duration",
        ),
        (
            r#"a{b=~"(((a{999}){999}){999})"}"#.to_owned(),
            "regular expression",
        ),
        (
            format!("label_replace(a, 'b', '', 'c', '{}')", "()".repeat(1200)),
            "groups",
        ),
        (
            r#"count_over_time(count_values("v", vector(time()))[3h:1s])"#.to_owned(),
            "MiB of memory",
        ),
        (
            format!("a[{}1]", "(".repeat(100_000)),
            "at most 200 operands",
        ),
        (
            format!("a offset {}1", "-".repeat(100_000)),
            "at most 200 operands",
        ),
        ("a[1/0]".to_owned(), "out of range"),
        ("a @ 1e300".to_owned(), "expected Unix seconds"),
        ("sum(\n  a ? 5)".to_owned(), "2:5: parse error"),
    ] {
        let error = query_now(&query).expect_err(fragment);
        assert!(error.to_string().contains(fragment), "{query:.60}: {error}");
    }

    // The deepest tree that is allowed fits on the stack of a test's thread, which is as large as a broker's.
    for (open, close) in [
        ("abs(", ")"),
        ("(", ")"),
        ("-", ""),
        ("1^", ""),
        ("", "+1"),
        ("max without () (", ")"),
    ] {
        assert_eq!(query_now(&nested(open, close, 199)).expect(open).len(), 3);
    }
    let subqueries = nested("last_over_time(", "[1s:1s])", 199);
    assert_eq!(query_now(&subqueries).expect("a result").len(), 3);
}
