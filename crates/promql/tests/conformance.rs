//! Compares the evaluator with recorded results of Prometheus, and tests its limits.

use aklight_promql::{
    Error, EvalSteps, Labels, Querier, Query, QueryResult, ResultSeries, Sample, SelectRequest,
    Series,
};

const SCRIPT: &str = include_str!("expected_results.txt");
const FIRST_MS: i64 = 1_700_000_000_000;
const NOW_MS: i64 = FIRST_MS + 300_000;

struct MemoryQuerier(Vec<Series>);

impl Querier for MemoryQuerier {
    fn select(&mut self, request: &SelectRequest<'_>) -> Result<Vec<Series>, Error> {
        let mut selected = self.0.clone();
        selected.retain(|it| request.matchers.iter().all(|matcher| matcher.matches(&it.labels)));
        let range = request.from_ms..=request.steps.last_ms();
        selected.iter_mut().for_each(|it| it.samples.retain(|sample| range.contains(&sample.ms)));
        Ok(selected)
    }
}

fn labels(text: &str) -> Labels {
    let pairs = text.split(',').filter_map(|pair| pair.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

fn querier() -> MemoryQuerier {
    let sample = |(index, text): (i64, &str)| match text {
        "stale" => Some(Sample::stale(FIRST_MS + index * 15_000)),
        number => Some(Sample::new(FIRST_MS + index * 15_000, number.parse().ok()?)),
    };
    let series = |line: &str| {
        let (label_text, values) = line.strip_prefix("series ")?.split_once(' ')?;
        Some(Series {
            labels: labels(label_text),
            samples: (0..).zip(values.split(' ')).filter_map(sample).collect(),
        })
    };
    MemoryQuerier(SCRIPT.lines().filter_map(series).collect())
}

fn query_now(query: &str, source: &mut MemoryQuerier) -> Result<Vec<ResultSeries>, Error> {
    Ok(match Query::parse(query)?.instant_query(NOW_MS, source)? {
        QueryResult::Scalar(series) => vec![series],
        QueryResult::Vector(results) => results,
        other => panic!("{other:?}"),
    })
}

#[test]
fn results_match_prometheus() {
    let cases: Vec<_> = SCRIPT.split("\nquery ").skip(1).collect();
    assert!(cases.len() > 90);
    for case in cases {
        let (query, expected) = case.split_once('\n').unwrap_or((case, ""));
        let mut results = match (query_now(query, &mut querier()), expected.trim()) {
            (Err(Error::Invalid(_)), "bad_data") | (Err(Error::Failed(_)), "execution") => continue,
            (result, _) => result.unwrap_or_else(|error| panic!("{query}: {error}")),
        };
        if !query.starts_with("sort") {
            results.sort_by(|one, other| one.labels.cmp(&other.labels));
        }
        assert_eq!(results.len(), expected.lines().count(), "{query}: {results:?}");
        for (series, expected) in results.iter().zip(expected.lines()) {
            let (label_text, number) = expected.rsplit_once(' ').expect("labels and a value");
            let (actual, number) =
                (series.values[0].expect("a value"), number.parse::<f64>().expect("a number"));
            let is_near = (actual - number).abs() <= 1e-12 * number.abs() && number.is_finite();
            assert!(
                is_near || actual.to_string() == number.to_string(),
                "{query}: {actual} for {expected}"
            );
            assert_eq!(series.labels, labels(label_text.trim()), "{query}");
        }
    }
}

#[test]
fn each_step_of_a_range_query_equals_the_instant_query() {
    let steps = EvalSteps::new(FIRST_MS - 20_000, NOW_MS + 400_000, 20_000).expect("valid");
    for query in SCRIPT.lines().filter_map(|line| Query::parse(line.strip_prefix("query ")?).ok()) {
        let Ok(results) = query.range_query(steps, &mut querier()) else { continue };
        for (step, ms) in steps.times().enumerate() {
            let single_step = query
                .range_query(EvalSteps::new(ms, ms, 1).expect("valid"), &mut querier())
                .expect("a result");
            let describe = |results: &[ResultSeries], step: usize| {
                let present = results.iter().filter_map(|it| Some((&it.labels, it.values[step]?)));
                format!("{:?}", present.collect::<Vec<_>>())
            };
            assert_eq!(describe(&results, step), describe(&single_step, 0), "{query:?} at {ms}");
        }
    }
}

#[test]
fn rate_looks_further_back_in_downsampled_data() {
    let sample = |age_seconds: i64, value| Sample {
        spacing_ms: 600_000,
        ..Sample::new(NOW_MS - age_seconds * 1000, value)
    };
    let samples = vec![sample(1000, 100.0), sample(400, 1300.0)];
    let source = &mut MemoryQuerier(vec![Series { labels: labels("__name__=a"), samples }]);
    let steps = EvalSteps::new(NOW_MS - 1_000_000, NOW_MS + 2_000_000, 1_000_000).expect("valid");
    let mut values = |query| {
        Query::parse(query)
            .and_then(|it| it.range_query(steps, source))
            .expect("a result")
            .remove(0)
            .values
    };
    assert_eq!(values("a"), [Some(100.0), Some(1300.0), None, None]);
    assert_eq!(values("rate(a[1m])"), [None, Some(2.0), Some(2.0), None]);
    assert_eq!(values("increase(a[1m])")[1], Some(120.0));
    assert!(values("increase(a[1d])")[1] < Some(2500.0), "a young series has not grown all day");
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
        (format!("a{{b=~'{}{}'}}", "(?:".repeat(9000), ")".repeat(9000)), "regular expression"),
        (nested("label_replace(", doubling, 30), "too long"),
        (format!("sum by ({}) (temperature)", "a,".repeat(201)), "at most 200 labels"),
        (
            format!(
                "label_replace(label_replace(vector(1), 'a', '{}', '', ''), 'b', '', 'a', '{}')",
                "a".repeat(16_000),
                "b".repeat(4000)
            ),
            "too long for such a long label",
        ),
        (format!("({})[1d:1s]", nested("absent(a) or (", ")", 60)), "too much memory"),
        ("temperature[1000y:1ms]".to_owned(), "over 100000 steps"),
        ("temperature[9999999999999999999y]".to_owned(), "is not a number, or a duration"),
        (r#"a{b=~"(((a{999}){999}){999})"}"#.to_owned(), "regular expression"),
        (format!("a{{b=~'{}'}}", "()".repeat(1200)), "at most 16 groups"),
        (
            r#"count_over_time(count_values("v", vector(time()))[3h:1s])"#.to_owned(),
            "too much memory",
        ),
        ("sum(\n  a @ 5)".to_owned(), "2:5: parse error"),
    ] {
        let error = Query::parse(&query)
            .and_then(|it| it.instant_query(NOW_MS, &mut querier()))
            .expect_err(fragment);
        assert!(error.to_string().contains(fragment), "{query:.60}: {error}");
    }
    // The deepest tree that is allowed fits on the stack of a test's thread, which is as large as a broker's.
    for (open, close) in
        [("abs(", ")"), ("(", ")"), ("-", ""), ("1^", ""), ("", "+1"), ("max without () (", ")")]
    {
        assert_eq!(query_now(&nested(open, close, 199), &mut querier()).expect(open).len(), 3);
    }
    let subqueries = nested("last_over_time(", "[1ms:1s])", 199);
    assert_eq!(query_now(&subqueries, &mut querier()).expect("a result").len(), 3);
}
