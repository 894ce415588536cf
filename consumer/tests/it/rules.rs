//! Tests of rules, written as scripts. Each line of a script has a time, an event (such as a
//! sample), and the change of the alert that the event causes.

use std::path::Path;

use aklight_client::QuerySample;
use aklight_common::budget::Budget;
use aklight_common::labels::Labels;
use aklight_rules::backtest::Backtest;
use aklight_rules::sample::Sample;
use aklight_rules::state_machine::{AlertInstanceState, AlertPhase, RuleInput, on_sample, on_tick};
use aklight_rules::{
    ChangeKind, Condition, DEFAULTS, Rule, RuleSet, StateChange, defaults, file, prometheus_file,
};
use proptest::prelude::*;

/// The time at which each test begins, in Unix milliseconds. It is large enough that tests can
/// subtract years from it.
const START_MS: u64 = 1_795_229_527_000;

fn rule(conditions: &str) -> Rule {
    let text = format!("[[rule]]\nname = \"r\"\nmatch = \"m/#\"\n{conditions}\n");
    file::parse(Path::new("test"), &text)
        .expect("a valid rule")
        .list
        .remove(0)
}

/// Evaluates one sample by a rule. The sample has the given fields and was measured at `at_ms`. Changes nothing if the
/// rule ignores the sample.
fn evaluate(
    rule: &Rule,
    state: &mut AlertInstanceState,
    at_ms: u64,
    fields: &str,
    now_ms: u64,
) -> Option<StateChange> {
    let payload = format!("{{\"ts\":{at_ms},{fields}}}");
    let sample = Sample::parse(payload.as_bytes()).expect(&payload);
    let (after, change) = on_sample(rule, state, RuleInput::new(rule, &sample, now_ms)?, now_ms);
    *state = after;
    change
}

/// Evaluates a sample that was measured at `now_ms`.
fn evaluate_number(
    rule: &Rule,
    state: &mut AlertInstanceState,
    value: f64,
    now_ms: u64,
) -> Option<StateChange> {
    evaluate(rule, state, now_ms, &format!("\"value\":{value}"), now_ms)
}

/// Advances the clock to `now_ms`.
fn tick(rule: &Rule, state: &mut AlertInstanceState, now_ms: u64) -> Option<StateChange> {
    let (after, change) = on_tick(rule, state, now_ms, START_MS);
    *state = after;
    change
}

fn ms(text: &str) -> u64 {
    u64::try_from(humantime::parse_duration(text).expect(text).as_millis()).expect("short")
}

/// Runs a test script whose lines are `time | event | expected change of the alert`. An event is `tick` (only time has
/// passed), or a sample such as `81`, `81 @3m` (measured 3 minutes ago), `81 @-3m` (its time is 3 minutes ahead) or
/// `late 81 @3m` (the payload has `"late":true`). If the sample is a word, it is the value of the field `health`.
fn run_script(conditions: &str, script: &str) {
    run_script_with_interval(1_000, conditions, script);
}

/// Like `run_script`. Its samples state `interval_ms` as their sampling interval.
fn run_script_with_interval(interval_ms: u64, conditions: &str, script: &str) {
    let rule = rule(conditions);
    let mut state = AlertInstanceState::default();
    for line in script
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty())
    {
        let parts: Vec<_> = line.split('|').map(str::trim).collect();
        let [time, event, expect] = parts[..] else {
            panic!("three parts: {line}")
        };
        let now_ms = START_MS + ms(time);
        let change = if event == "tick" {
            tick(&rule, &mut state, now_ms)
        } else {
            let (value, age) = event.split_once('@').unwrap_or((event, "0s"));
            let late = value.starts_with("late ");
            let value = value.trim_start_matches("late ");
            let (age, ahead) = match age.strip_prefix('-') {
                Some(ahead) => (0, ms(ahead)),
                None => (ms(age), 0),
            };
            let fields = match value.trim().parse::<f64>() {
                Ok(number) => format!("\"value\":{number}"),
                Err(_) => format!("\"value\":1,\"health\":\"{}\"", value.trim()),
            };
            let fields = format!("{fields},\"late\":{late},\"interval_ms\":{interval_ms}");
            evaluate(&rule, &mut state, now_ms - age + ahead, &fields, now_ms)
        };
        assert_eq!(describe(change), expect, "{line}");
    }
}

fn describe(change: Option<StateChange>) -> String {
    let Some(change) = change else {
        return String::new();
    };
    let late = if change.late { ", late" } else { "" };
    format!("{:?}{late}", change.kind).to_lowercase()
}

const CPU: &str = "fire = \"> 80\"\nclear = \"< 70\"\nfor = \"5s\"";

#[test]
fn a_rule_fires_after_for_and_resolves_at_the_clear_threshold() {
    run_script(
        CPU,
        "0s | 50 |
         1s | 81 | pending
         3s | 85 |
         5s | 99 |
         6s | 82 | fired
         7s | 99 |
         8s | 75 |
         9s | 69 | resolved
        10s | 69 |",
    );
}

#[test]
fn a_short_peak_is_cancelled_and_the_next_one_restarts_for() {
    run_script(
        CPU,
        "0s | 81 | pending
         4s | 80 | cancelled
         5s | 81 | pending
         9s | 81 |
        10s | 81 | fired",
    );
}

#[test]
fn without_for_and_clear_a_rule_fires_and_resolves_at_once() {
    run_script("fire = \">= 80\"", "0s | 80 | fired\n1s | 79.9 | resolved");
}

#[test]
fn an_average_fires_despite_dips() {
    let mut script = String::new();
    for second in 0..=180_u64 {
        // For the first two minutes, the load dips to 0 in every fifth second. The alert must fire despite these dips,
        // because the rule checks the one-minute average. After that the load stays 0, so the alert must end.
        let value = if second >= 120 || second % 5 == 4 {
            0
        } else {
            100
        };
        let expected = match second {
            60 => "fired",
            130 => "resolved",
            _ => "",
        };
        script += &format!("{second}s | {value} | {expected}\n");
    }

    run_script(
        "fire = \"> 75\"\nclear = \"< 65\"\naverage = \"1m\"",
        &script,
    );
}

/// A failure happens every hour, and there is no problem in between. The first failure, its end and the second failure
/// are reported. The second alert then stays firing between the later failures, so they cause no more notifications.
#[test]
fn an_hourly_failure_does_not_notify_every_hour() {
    let mut changes = Vec::new();
    let rule = rule("fire = \"== 1\"\nclear_for = \"1m\"");
    let mut state = AlertInstanceState::default();
    for minute in 0..24 * 60_u64 {
        let value = if minute % 60 == 0 && minute <= 600 {
            1.0
        } else {
            0.0
        };
        let now_ms = START_MS + minute * 60_000;
        let change = evaluate_number(&rule, &mut state, value, now_ms);
        changes.extend(change.map(|change| (change.kind, minute)));
    }

    // An alert that fires again soon deliberately resolves later. The pause between the two failures is 59 minutes, so
    // the second alert ends only after twice that time (118 minutes) has passed without a failure. The last failure is
    // over at minute 601, so the alert ends at minute 719.
    let expect = [
        (ChangeKind::Fired, 0),
        (ChangeKind::Resolved, 2),
        (ChangeKind::Fired, 60),
        (ChangeKind::Resolved, 719),
    ];
    assert_eq!(changes, expect);
}

#[test]
fn a_gap_between_samples_restarts_for() {
    run_script(
        CPU,
        "0s     | 81 | pending
         1m 1s  | 81 |
         1m 5s  | 81 |
         1m 6s  | 81 | fired",
    );
}

#[test]
fn a_late_sample_changes_the_state_and_is_marked() {
    run_script(
        "fire = \"> 80\"",
        "0s    | late 81 @3m    | fired, late
         1s    | late 82 @5s    |
         2s    | late 10 @2s    | resolved, late",
    );
}

#[test]
fn an_out_of_order_sample_is_ignored() {
    run_script(
        "fire = \"> 80\"",
        "10s | 50          |
         11s | 90 @3s      |
         12s | late 90 @1h |
         13s | 90          | fired",
    );
}

/// An alert fires at the same time even if the source host's clock is wrong.
#[test]
fn source_clock_skew_does_not_delay_an_alert() {
    for skew in ["3m", "1day", "2years", "-3m", "-1day", "-2years"] {
        let script = format!(
            "0s  | 50 @{skew} |
             1s  | 90 @{skew} | pending
             5s  | 90 @{skew} |
             6s  | 90 @{skew} | fired
             7s  | 50 @{skew} | resolved"
        );
        run_script(CPU, &script);
    }
}

#[test]
fn a_frozen_source_clock_does_not_delay_an_alert() {
    let script = "1s | 90 @0s  | pending
                  5s | 90 @4s  |
                  6s | 90 @5s  | fired";
    run_script(CPU, script);
}

/// The source host's clock is changed twice: while the value is beyond the limit, and while the alert fires. Neither
/// change affects the durations that the rule measures.
#[test]
fn source_clock_jumps_do_not_affect_durations() {
    for (one, other) in [
        ("1h", "0s"),
        ("0s", "1h"),
        ("0s", "-1day"),
        ("-1year", "20years"),
    ] {
        let script = format!(
            "0s  | 50 @{one}   |
             1s  | 90 @{one}   | pending
             4s  | 90 @{one}   |
             5s  | 90 @{other} |
             6s  | 90 @{other} | fired
             7s  | 90 @{other} |
             8s  | 50 @{one}   | resolved"
        );
        run_script(CPU, &script);

        let script = format!(
            "0s     | 0 @{one}   |
             1m     | 3 @{one}   | fired
             2m     | 3 @{other} |
             10m59s | 3 @{other} |
             11m    | 3 @{other} | resolved"
        );
        run_script("fire = \"> 2\"\nincrease = \"10m\"", &script);
    }
}

/// Timers are not exact, so samples that are measured every minute may be slightly more than a
/// minute apart, or slightly less. If all samples meet a condition, the rule still treats the
/// condition as uninterrupted.
#[test]
fn jitter_of_infrequent_samples_is_not_a_gap() {
    run_script_with_interval(
        60_000,
        CPU,
        "0s        | 50 |
         1m        | 90 | pending
         2m 5ms    | 90 | fired
         3m 3ms    | 90 |
         4m 9ms    | 50 | resolved",
    );
    run_script_with_interval(
        300_000,
        "fire = \"> 80\"\nclear_for = \"1m\"",
        "0s     | 90 | fired
         5m 1ms | 50 |
         10m    | 50 | resolved",
    );
}

#[test]
fn absence_is_counted_in_intervals_of_the_source() {
    for (interval_ms, absent, fires_after) in [
        (1_000, "30s", "30s"),
        (20_000, "30s", "60s"),
        (60_000, "30s", "3m"),
        (60_000, "5m", "5m"),
    ] {
        let script = format!(
            "0s | 1 |
             {}ms | tick |
             {fires_after} | tick | fired",
            ms(fires_after) - 1
        );
        run_script_with_interval(interval_ms, &format!("absent = \"{absent}\""), &script);
    }
}

#[test]
fn a_text_rule_fires_and_resolves_only_after_clear_for() {
    run_script(
        "field = \"health\"\nfire = \"== unhealthy\"\nfor = \"10s\"\nclear_for = \"1m\"",
        "0s    | starting  |
         1s    | unhealthy | pending
         11s   | unhealthy | fired
         20s   | healthy   |
         40s   | unhealthy |
         60s   | healthy   |
         1m55s | healthy   |
         2m    | healthy   | resolved",
    );
}

#[test]
fn a_flag_is_a_boolean_or_a_number() {
    let rule = rule("field = \"oom_killed\"\nfire = \"== true\"");
    for (fields, fires) in [
        ("\"value\":0,\"oom_killed\":1", true),
        ("\"value\":0,\"oom_killed\":true", true),
        ("\"value\":0,\"oom_killed\":0", false),
        ("\"value\":0,\"oom_killed\":false", false),
        ("\"value\":0", false),
    ] {
        let change = evaluate(
            &rule,
            &mut AlertInstanceState::default(),
            START_MS,
            fields,
            START_MS,
        );
        assert_eq!(change.is_some(), fires, "{fields}");
    }
}

/// A container fails and starts again every 20 seconds for five minutes. The alert must fire only once and end only
/// once.
#[test]
fn a_flapping_container_fires_once() {
    let rule = rule("fire = \"== 1\"\nclear = \"== 0\"\nclear_for = \"1m\"");
    let mut state = AlertInstanceState::default();
    let mut changes = Vec::new();
    for second in 0..600 {
        let failed = if second < 300 {
            f64::from(second / 20 % 2)
        } else {
            0.0
        };
        let now_ms = START_MS + u64::try_from(second).expect("small") * 1000;
        let change = evaluate_number(&rule, &mut state, failed, now_ms);
        changes.extend(change.map(|change| (second, change.kind)));
    }

    // The last failure ended at 280 s. The alert ends a minute later.
    assert_eq!(
        changes,
        [(20, ChangeKind::Fired), (340, ChangeKind::Resolved)]
    );
}

#[test]
fn a_gap_between_samples_restarts_clear_for() {
    run_script(
        "fire = \"> 80\"\nclear_for = \"1m\"",
        "0s    | 81 | fired
         10s   | 10 |
         3m    | 10 |
         3m59s | 10 |
         4m    | 10 | resolved",
    );
}

#[test]
fn an_increase_fires_and_a_counter_reset_is_a_new_baseline() {
    run_script(
        "fire = \"> 2\"\nincrease = \"10m\"",
        "0s     | 7 |
         1m     | 8 |
         2m     | 9 |
         3m     | 0 |
         4m     | 1 | fired
         5m     | 1 |
         10m59s | 1 |
         11m    | 1 | resolved
         11m1s  | 2 | fired",
    );
}

#[test]
fn absence_fires_by_the_consumer_clock_and_the_next_sample_resolves_it() {
    run_script(
        "absent = \"30s\"",
        "0s     | 1    |
         29s    | tick |
         29s    | 1    |
         58s    | tick |
         59s    | tick | fired
         1m 30s | tick |
         1m 59s | tick | 
         2m     | 1    | resolved
         2m 29s | tick |
         2m 30s | tick | fired",
    );
}

#[test]
fn absence_counts_only_while_the_consumer_is_connected() {
    let rule = rule("absent = \"30s\"");
    let state = AlertInstanceState {
        last_seen_ms: START_MS,
        ..AlertInstanceState::default()
    };
    let connected_ms = START_MS + ms("1h");
    assert_eq!(
        on_tick(&rule, &state, connected_ms + ms("29s"), connected_ms).1,
        None
    );
    assert!(
        on_tick(&rule, &state, connected_ms + ms("30s"), connected_ms)
            .1
            .is_some()
    );
}

proptest! {
    /// If a value never falls below the rule's `clear` limit, it causes at most one alert, no
    /// matter how much it varies.
    #[test]
    fn a_value_that_hovers_around_the_threshold_never_flaps(
        values in prop::collection::vec(70.0..200.0_f64, 1..200),
    ) {
        let rule = rule(CPU);
        let mut state = AlertInstanceState::default();
        let mut changes = 0;
        for (n, value) in values.iter().enumerate() {
            let now_ms = START_MS + 1000 * n as u64;
            let change = evaluate_number(&rule, &mut state, *value, now_ms);
            changes += usize::from(change.is_some_and(|c| matches!(c.kind, ChangeKind::Fired | ChangeKind::Resolved)));
        }
        prop_assert!(changes <= 1, "{changes} changes");
    }

    /// A rule fires if and only if the value has been beyond the threshold in every sample for the
    /// duration in the rule's key `for`.
    #[test]
    fn a_rule_fires_exactly_when_the_threshold_has_held_long_enough(
        samples in prop::collection::vec((60.0..100.0_f64, 100..3000_u64), 1..200),
    ) {
        let rule = rule(CPU);
        let mut state = AlertInstanceState::default();
        let mut now_ms = START_MS;
        let mut run_from_ms: Option<u64> = None;
        for (value, step) in samples {
            now_ms += step;
            let was_firing = matches!(state.phase, AlertPhase::Firing { .. });
            let change = evaluate_number(&rule, &mut state, value, now_ms);
            run_from_ms = if value > 80.0 { run_from_ms.or(Some(now_ms)) } else { None };
            let held = run_from_ms.is_some_and(|from| now_ms - from >= 5000);
            let fired = change.as_ref().is_some_and(|c| c.kind == ChangeKind::Fired);
            prop_assert_eq!(fired, held && !was_firing);
            let resolved = change.is_some_and(|c| c.kind == ChangeKind::Resolved);
            prop_assert_eq!(resolved, was_firing && value < 70.0);
        }
    }

    /// An alert never fires twice in a row, or resolves twice in a row. This holds
    /// even if samples are late or if the source host's clock is changed repeatedly.
    #[test]
    fn firing_and_resolving_alternate(
        samples in prop::collection::vec(
            (0.0..160.0_f64, 0..2000_u64, 0..240_000_u64, any::<bool>()),
            1..200,
        ),
    ) {
        let rule = rule("fire = \"> 80\"");
        let mut state = AlertInstanceState::default();
        let mut now_ms = START_MS;
        let mut last_kind = ChangeKind::Resolved;
        for (value, step, age, late) in samples {
            now_ms += step;
            let fields = format!("\"value\":{value},\"late\":{late}");
            let change = evaluate(&rule, &mut state, now_ms - age, &fields, now_ms);
            if let Some(StateChange { kind, .. }) = change {
                prop_assert!(kind != last_kind);
                last_kind = kind;
            }
        }
    }
}

/// Parses a rules file with every kind of error, and compares the error messages with the expected ones.
#[test]
fn all_errors_are_reported_with_position_and_suggestion() {
    let text = include_str!("rules/errors.toml");
    let errors = file::parse(Path::new("errors.toml"), text).expect_err("errors");
    let expect = include_str!("rules/errors.expected");
    let actual = errors.to_string();
    assert_eq!(
        actual.trim_end(),
        expect.trim_end(),
        "\n--- found:\n{actual}\n---"
    );
}

#[test]
fn deep_nesting_with_errors_does_not_overflow_the_stack() {
    let text = format!("a = [{}", "{{}a".repeat(50_000));
    assert!(file::parse(Path::new("x.toml"), &text).is_err());
}

#[test]
fn invalid_toml_is_reported_with_its_position() {
    let text = "[[rule]]\nname = \"a\nmatch = \"m\"\n";
    let errors = file::parse(Path::new("x.toml"), text)
        .expect_err("no TOML")
        .to_string();
    assert!(errors.starts_with("x.toml:2:"), "{errors}");
    assert!(errors.contains("not valid TOML"), "{errors}");
}

/// The file of the built-in rules also serves as documentation, so it must show every key that a rule may have.
#[test]
fn the_built_in_rules_are_valid_and_show_every_key() {
    let rules = file::parse(Path::new("config/rules.toml"), DEFAULTS)
        .expect("valid rules")
        .list;
    assert!(
        rules
            .iter()
            .any(|rule| matches!(rule.condition, Condition::Absent { .. }))
    );

    for key in file::KEYS.iter().chain(&file::QUIET_KEYS) {
        let is_shown = |line: &str| {
            line.trim_start_matches('#')
                .starts_with(&format!("{key} = "))
        };
        assert!(DEFAULTS.lines().any(is_shown), "'{key}' is shown");
    }

    // The built-in rules name no fallback channels. Otherwise every consumer that lacks one of
    // these channels would log a warning.
    assert!(rules.iter().all(|rule| rule.fallback.is_empty()));
}

#[test]
fn file_rules_extend_or_override_the_built_in_ones() {
    let text = r#"
[[rule]]
name = "orders"
match = "metrics/shop/orders"
fire = "> 40"

[[rule]]
name = "disk-full"
match = "metrics/docker/+/disk"
field = "fs_used_percent"
fire = "> 99"

[[rule]]
name = "container-throttled"
enabled = false
"#;

    let rules = file::parse(Path::new("own.toml"), text)
        .expect("valid rules")
        .with_defaults()
        .list;
    let built_in = defaults().list;
    assert_eq!(rules.len(), built_in.len());

    let find = |name: &str| rules.iter().find(|rule| rule.name == name);
    assert!(find("orders").is_some() && find("container-failed").is_some());
    assert!(find("container-throttled").is_none());
    let disk = find("disk-full").expect("replaced");
    assert_eq!(disk.pattern.to_string(), "metrics/docker/+/disk");
}

/// Each rule in `config/demo.toml` has the name of a built-in rule and therefore replaces it. Otherwise both rules
/// would report the same problem.
#[test]
fn every_demo_rule_overrides_a_built_in_one() {
    let text = include_str!("../../../config/demo.toml");
    let demo = file::parse(Path::new("config/demo.toml"), text).expect("valid rules");
    let count = demo.list.len();
    assert!(count > 0);
    assert_eq!(demo.with_defaults().list.len(), defaults().list.len());
}

#[test]
fn quiet_hours_are_read_with_the_rules() {
    let text =
        "[quiet]\nfrom = \"22:00\"\nto = \"07:00\"\nzone = \"UTC\"\nexcept = [\"critical\"]\n";
    let rules = file::parse(Path::new("x"), text).expect("valid");
    assert!(rules.list.is_empty() && rules.quiet_hours.is_some());
}

#[test]
fn an_empty_file_has_no_rules() {
    assert_eq!(
        file::parse(Path::new("x"), "# none\n"),
        Ok(RuleSet::default())
    );
}

#[test]
fn all_errors_of_a_prometheus_rule_file_are_reported_with_their_position() {
    let text = "\
groups:
- name: g
  interval: 5 minutes
  rules:
  - alert: A
    expr: rate(x)
  - alert: B
    expr: x
    annotations:
      summary: '{{ tmpl \"up\" }}'
  - record: c
    expr: 1
    for: 1m
- name: g
";

    let errors = |text| {
        prometheus_file::parse(Path::new("r.yml"), text)
            .expect_err("errors")
            .to_string()
    };
    let found = errors(text);
    let expected = [
        "r.yml:3:13: '5 minutes' is not a duration",
        "r.yml:6:11: ",
        "r.yml:10:16: summary: the function 'tmpl' is not supported",
        "r.yml:12:11: a recording rule has no 'for'",
        "r.yml:14:9: each group of a file needs a name of its own",
    ];
    assert_eq!(found.lines().count(), expected.len(), "{found}");
    assert!(
        found
            .lines()
            .zip(expected)
            .all(|(line, start)| line.starts_with(start)),
        "{found}"
    );

    let found = errors("groups:\n- name: g\n  rule: []\n");
    assert!(
        found.starts_with("r.yml:3:3: ") && found.contains("unknown field `rule`"),
        "{found}"
    );
}

#[test]
fn a_promql_alert_waits_for_its_for_and_keep_firing_for() {
    let text = "groups: [{name: g, rules: [{alert: A, expr: x, for: 2m, keep_firing_for: 2m}]}]";
    let rules = prometheus_file::parse(Path::new("r.yml"), text).expect("valid");
    let group = rules.groups[0].clone();
    let mut backtest = Backtest::new(rules);
    // Each character is a minute, in which the series is in the result or not. The second alert ends as soon as the
    // first.
    let changes: String = (1..)
        .zip("xx.xxx.x...xxx...".chars())
        .map(|(minute, present)| {
            let ms = minute * 60_000;
            let sample = QuerySample {
                labels: Labels::new([("a", "b")]),
                ms,
                value: f64::NAN.into(),
            };
            let result = Vec::from_iter((present == 'x').then_some(sample));
            let alerts = backtest
                .process_results(
                    (&group, &group.rules[0]),
                    [ms].into_iter(),
                    result,
                    &Budget::unlimited(),
                )
                .expect("few");
            alerts
                .first()
                .map_or(".", |first| &first.alert.state().as_str()[..1])
        })
        .collect();
    assert_eq!(changes, ".....f....o..f..o");
}

#[test]
fn a_rule_file_may_have_what_promtool_accepts() {
    let text = "groups: [{name: g, limit: -1, rules: [{record: a, expr: x, for: 0s}]}]\n---\n";
    let rules = prometheus_file::parse(Path::new("r.yml"), text).expect("valid");
    assert_eq!((rules.groups[0].limit, rules.groups[0].rules.len()), (0, 1));
}

#[test]
fn a_log_rule_that_could_never_fire_or_end_is_refused() {
    let parse = |keys: &str| {
        file::parse(
            Path::new("rules.toml"),
            &format!("[[rule]]\nname = 'r'\n{keys}"),
        )
    };
    parse("lines = 'panic'").expect("the other keys have defaults");

    for (keys, reason) in [
        ("lines = '('", "parentheses"),
        (
            "lines = 'a'\nmatch = 'metrics/#'",
            "only to topics below $logs/",
        ),
        (
            "lines = 'a'\nmatch = '$logs/docker/+/web'",
            "write $logs/docker/+/web/#",
        ),
        ("lines = 'a'\nfire = '< 1'", "add a heartbeat"),
        (
            "lines = 'a'\nfire = '> 5'\nclear = '< 0'",
            "add a heartbeat",
        ),
        ("lines = 'a'\nwindow = '2d'", "from 1s to 24h"),
        ("lines = 'a'\nabsent = '1m'", "does not apply"),
        ("match = '$logs/#'\nfire = '> 0'", "needs 'lines'"),
        (
            "match = 'a'\nfire = '> 0'\nwindow = '1m'",
            "only to a rule with 'lines'",
        ),
    ] {
        let error = parse(keys).expect_err(keys).to_string();
        assert!(error.contains(reason), "{keys}: {error}");
    }
}
