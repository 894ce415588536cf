//! Checks that no query makes the parser or the evaluator of PromQL panic, and that a result has no duplicate series.
//!
//! Random bytes are rarely a query. So each input is also used as the choices with which a valid query is built.
//! `FUZZ_SECONDS` sets the duration.
#![allow(clippy::disallowed_methods, reason = "tests use real files and time")]

use std::collections::BTreeSet;
use std::time::Duration;

use aklight_promql::{Error, EvalSteps, Querier, Query, Sample, SelectRequest, Series};

const VALUES: [f64; 8] =
    [0.0, 1.0, -2.5, 7.0, f64::NAN, f64::INFINITY, f64::MAX, f64::MIN_POSITIVE];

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
           label_replace(V,\"L\",\"$1$9\",\"L\",\"(.*)\");label_join(V,\"L\",\"-\",\"L\",\"L\")",
    ),
    ('S', "1;0;0.5;-1;1e308;nan;inf;time();scalar(V);(S + S);(S ^ S);(S < bool S)"),
    ('R', "a[D];b[D] offset D;(V)[D:D];(V)[D:] offset -D"),
    ('D', "1m;1ms;20s;1h;31000y"),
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

/// A querier with series built from the fuzzer's input. Samples may be unordered, repeated, downsampled or staleness
/// markers.
struct FuzzQuerier<'a>(&'a [u8]);

impl Querier for FuzzQuerier<'_> {
    fn select(&mut self, selection: &SelectRequest<'_>) -> Result<Vec<Series>, Error> {
        let sample = |&[time, kind]: &[u8; 2]| Sample {
            ms: i64::from(time) * 2_000,
            value: VALUES[usize::from(kind) % VALUES.len()],
            spacing_ms: if kind > 240 { u32::MAX } else { 0 },
            is_stale: kind % 16 == 9,
        };
        let names = [("a", "1"), ("a", "+Inf"), ("a", "NaN"), ("b", "1"), ("b", "x"), ("b", "1")];
        let series = names.into_iter().enumerate().map(|(nth, (name, le))| Series {
            labels: [("__name__", name), ("le", le)]
                .map(|(name, it)| (name.to_owned(), it.to_owned()))
                .into(),
            samples: self.0.array_windows().skip(nth).step_by(3).take(20).map(sample).collect(),
        });
        Ok(series
            .filter(|it| selection.matchers.iter().all(|matcher| matcher.matches(&it.labels)))
            .collect())
    }
}

#[test]
fn queries() {
    let seconds = std::env::var("FUZZ_SECONDS").map_or(5, |text| text.parse().expect("seconds"));
    let steps = EvalSteps::new(0, 600_000, 100_000).expect("valid");
    bolero::check!().with_test_time(Duration::from_secs(seconds)).for_each(|input: &[u8]| {
        let built = expand_query("V", &mut input.iter().copied(), 0);
        // Replacing one character of a valid query exercises the parser's error handling.
        let [position, replacement] =
            [1, 2].map(|back| input.iter().rev().nth(back).copied().unwrap_or_default());
        let mutated = built.chars().enumerate().map(|(nth, c)| {
            if nth == usize::from(position) % built.len() { replacement.into() } else { c }
        });
        for text in [&String::from_utf8_lossy(input).into_owned(), &mutated.collect(), &built] {
            let Ok(query) = Query::parse(text) else { continue };
            drop(query.instant_query(300_000, &mut FuzzQuerier(input)));
            if let Ok(results) = query.range_query(steps, &mut FuzzQuerier(input)) {
                let distinct: BTreeSet<_> = results.iter().map(|it| &it.labels).collect();
                assert_eq!(distinct.len(), results.len(), "{text}");
                let count = steps.times().count();
                assert!(results.iter().all(|it| it.values.len() == count), "{text}");
            }
        }
    });
}
