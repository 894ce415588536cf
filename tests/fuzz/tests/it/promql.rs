//! Checks that no query makes the parser or the evaluator of PromQL panic, and that a result has no duplicate series.

use std::collections::BTreeSet;

use aklight_common::budget::Budget;
use aklight_common::histogram::Histogram;
use aklight_common::labels::Labels;
use aklight_common::sample::STALE;
use aklight_promql::{
    Annotations, DecodedChunk, Error, EvalSteps, Querier, Query, Sample, SelectRequest,
    SeriesVisitor,
};

use crate::grammar::check_texts;

const VALUES: [f64; 9] = [
    STALE,
    0.0,
    1.0,
    -2.5,
    7.0,
    f64::NAN,
    f64::INFINITY,
    f64::MAX,
    f64::MIN_POSITIVE,
];

/// In these productions, `V` stands for a vector, `S` for a scalar, `R` for a range, `D` for a duration, `L` for a
/// label, `O` for an operator and `M` for its matching.
const GRAMMAR: [(char, &str); 7] = [
    (
        'V',
        "a;b;a{L=\"1\"};{L=~\".+\"};b offset D;a offset -D;(V);-V;V O V;V O M V;V O S;S O V;V > bool V;V or M V;V and V;\
           V unless M V;rate(R);irate(R);delta(R);increase(R);changes(R);deriv(R);predict_linear(R,S);avg_over_time(R);\
           stddev_over_time(R);last_over_time(R);quantile_over_time(S,R);absent_over_time(R);sum by(L)(V);\
           max without(L)(V);quantile(S,V);topk(S,V);bottomk by(L)(S,V);count_values(\"L\",V);histogram_quantile(S,V);\
           clamp(V,S,S);round(V,S);round(V);hour(V);year();timestamp(V);absent(V);sort(V);vector(S);\
           a @ 60;b @ end();histogram_fraction(S,S,V);histogram_stddev(V);histogram_avg(V);resets(R);sum_over_time(R);\
           label_replace(V,\"L\",\"$1$9\",\"L\",\"(.*)\");label_join(V,\"L\",\"-\",\"L\",\"L\")",
    ),
    (
        'S',
        "1;0;0.5;-1;1e308;nan;inf;time();scalar(V);(S + S);(S ^ S);(S < bool S)",
    ),
    ('R', "a[D];b[D] offset D;(V)[D:D];(V)[D:] offset -D"),
    ('D', "1m;1ms;(1m*2);90;20s;1h;31000y"),
    ('L', "le;x;__name__"),
    ('O', "+;/;%;^;==;>"),
    (
        'M',
        "on(L);ignoring(L);on();on(L) group_left(L);ignoring(L) group_right()",
    ),
];

/// `M` stands for matchers, `L` for a label, `O` for an operator and `E` for a regular expression.
const SELECTORS: [(char, &str); 5] = [
    ('S', r#"a;a{M};{M};{"é.b",M}"#),
    ('M', r#"LO"E";LO'E';LO`E`;M,M"#),
    ('L', r#"le;__name__;"a b""#),
    ('O', "=~;!~;=;!="),
    (
        'E',
        r"a;.;é;;EE;EEE;E|E;(E);(E)*;(E)+?;(E){20};(E){0,1000};[^a];[[:alpha:]];(?i)E;^E$;\b;\w;\\pl;\x00",
    ),
];

/// A querier with series built from the fuzzer's input. Samples may be unordered, repeated, histograms or staleness
/// markers.
struct FuzzQuerier<'a>(&'a [u8], &'a Budget);

impl Querier for FuzzQuerier<'_> {
    fn select(&self, selection: &SelectRequest<'_>, visit: SeriesVisitor<'_>) -> Result<(), Error> {
        let sample = |&[time, kind]: &[u8; 2]| {
            let value = VALUES[usize::from(kind) % VALUES.len()];
            let histogram = format!(
                r#"{{"schema":{},"count":3,"sum":{time},"positive":[[{},1],[9,2]]}}"#,
                kind % 3,
                time % 5
            );
            let histogram = (kind > 200)
                .then(|| serde_json::from_str::<Histogram>(&histogram).expect("a histogram"));
            Sample {
                ms: i64::from(time) * 2_000,
                value: histogram.map_or(value.into(), Into::into),
            }
        };

        let names = [
            ("a", "1"),
            ("a", "+Inf"),
            ("a", "NaN"),
            ("b", "1"),
            ("b", "x"),
        ];
        for (nth, (name, le)) in names.into_iter().enumerate() {
            let labels = Labels::new([("__name__", name), ("le", le)]);
            if selection
                .matchers
                .iter()
                .all(|matcher| matcher.matches(&labels))
            {
                visit(
                    labels,
                    &DecodedChunk::new(
                        self.0
                            .array_windows()
                            .skip(nth)
                            .step_by(3)
                            .take(20)
                            .map(sample)
                            .collect(),
                    ),
                )?;
            }
        }
        Ok(())
    }

    fn budget(&self) -> &Budget {
        self.1
    }
}

#[test]
fn queries() {
    let steps = EvalSteps::new(0, 600_000, 100_000).expect("valid");
    bolero::check!()
        .with_test_time(crate::duration())
        .for_each(|input: &[u8]| {
            check_texts(&GRAMMAR, input, |text, budget| {
                let Ok(query) = Query::parse(text, budget) else {
                    return;
                };
                drop(query.instant_query(
                    300_000,
                    &FuzzQuerier(input, budget),
                    &mut Annotations::default(),
                ));

                if let Ok(results) = query.range_query(
                    steps,
                    &FuzzQuerier(input, budget),
                    &mut Annotations::default(),
                ) {
                    let distinct: BTreeSet<_> =
                        results.iter().map(|series| &series.labels).collect();
                    assert_eq!(distinct.len(), results.len(), "{text}");
                    let count = steps.times().count();
                    assert!(
                        results.iter().all(|series| series.values.len() == count),
                        "{text}"
                    );
                }
            });
        });
}

#[test]
fn selectors() {
    bolero::check!()
        .with_test_time(crate::duration())
        .for_each(|input: &[u8]| {
            let value = String::from_utf8_lossy(input).repeat(16);
            check_texts(&SELECTORS, input, |text, budget| {
                let matchers = Query::parse(text, budget)
                    .ok()
                    .and_then(Query::into_matchers);
                for matcher in matchers.into_iter().flatten() {
                    let is_accepted = matcher.accepts(&value);
                    if let Some(only_value) = matcher.only_value() {
                        assert_eq!(is_accepted, value == only_value, "{text}");
                    }
                }
            });
        });
}
