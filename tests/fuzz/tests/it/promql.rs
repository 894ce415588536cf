//! Checks that no query makes the parser or the evaluator of PromQL panic, and that a result has no duplicate series.
//!
//! Random bytes are rarely a query. So each input is also used as the choices with which a valid query is built.
//! `FUZZ_SECONDS` sets the duration.
#![allow(clippy::disallowed_methods, reason = "tests use real files and time")]

use std::collections::BTreeSet;

use aklight_common::histogram::Histogram;
use aklight_common::labels::Labels;
use aklight_common::sample::STALE;
use aklight_promql::{
    Annotations, DecodedChunk, Error, EvalSteps, Querier, Query, Sample, SelectRequest,
    SeriesVisitor,
};

const VALUES: [f64; 9] =
    [STALE, 0.0, 1.0, -2.5, 7.0, f64::NAN, f64::INFINITY, f64::MAX, f64::MIN_POSITIVE];

/// In these productions, `V` stands for a vector, `S` for a scalar, `R` for a range, `D` for a duration, `L` for a
/// label, `O` for an operator and `M` for its matching. The first production of each symbol ends the recursion.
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
    ('S', "1;0;0.5;-1;1e308;nan;inf;time();scalar(V);(S + S);(S ^ S);(S < bool S)"),
    ('R', "a[D];b[D] offset D;(V)[D:D];(V)[D:] offset -D"),
    ('D', "1m;1ms;(1m*2);90;20s;1h;31000y"),
    ('L', "le;x;__name__"),
    ('O', "+;/;%;^;==;>"),
    ('M', "on(L);ignoring(L);on();on(L) group_left(L);ignoring(L) group_right()"),
];

/// Expands a production into a query.
fn expand_query(production: &str, choices: &mut impl Iterator<Item = u8>, depth: u32) -> String {
    let expand = |c| match GRAMMAR.iter().find(|(kind, _)| *kind == c) {
        None => c.to_string(),
        Some((_, productions)) => {
            let choice = choices.next().filter(|_| depth < 6).unwrap_or(0);
            let production = productions.split(';').cycle().nth(choice.into()).unwrap_or_default();
            expand_query(production, choices, depth + 1)
        }
    };
    production.chars().map(expand).collect()
}

/// A querier with series built from the fuzzer's input. Samples may be unordered, repeated, histograms or staleness
/// markers.
struct FuzzQuerier<'a>(&'a [u8]);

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
        let names = [("a", "1"), ("a", "+Inf"), ("a", "NaN"), ("b", "1"), ("b", "x")];
        for (nth, (name, le)) in names.into_iter().enumerate() {
            let labels = Labels::new([("__name__", name), ("le", le)]);
            if selection.matchers.iter().all(|matcher| matcher.matches(&labels)) {
                visit(
                    labels,
                    &DecodedChunk::new(
                        self.0.array_windows().skip(nth).step_by(3).take(20).map(sample).collect(),
                    ),
                )?;
            }
        }
        Ok(())
    }

    fn charge(&self, _: usize) -> Result<(), Error> {
        Ok(())
    }
}

#[test]
fn queries() {
    let steps = EvalSteps::new(0, 600_000, 100_000).expect("valid");
    bolero::check!().with_test_time(crate::duration()).for_each(|input: &[u8]| {
        let built = expand_query("V", &mut input.iter().copied(), 0);
        // Replacing one character of a valid query exercises the parser's error handling.
        let [position, replacement] =
            [1, 2].map(|back| input.iter().rev().nth(back).copied().unwrap_or_default());
        let mutated = built.chars().enumerate().map(|(nth, c)| {
            if nth == usize::from(position) % built.len() { replacement.into() } else { c }
        });
        for text in [&String::from_utf8_lossy(input).into_owned(), &mutated.collect(), &built] {
            let Ok(query) = Query::parse(text) else { continue };
            drop(query.instant_query(300_000, &FuzzQuerier(input), &mut Annotations::default()));
            if let Ok(results) =
                query.range_query(steps, &FuzzQuerier(input), &mut Annotations::default())
            {
                let distinct: BTreeSet<_> = results.iter().map(|it| &it.labels).collect();
                assert_eq!(distinct.len(), results.len(), "{text}");
                let count = steps.times().count();
                assert!(results.iter().all(|it| it.values.len() == count), "{text}");
            }
        }
    });
}
