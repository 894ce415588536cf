//! Every form of rule against the payloads that every source stores, with an injected clock. `protocols` sends the
//! same payloads through a real broker.

use std::assert_matches;

use aklight_common::labels::{Labels, NAME};
use aklight_common::series::{
    MetricMetadata, MetricType as SeriesKind, sample_payload, series_topic,
};
use aklight_producer::sample::{Sample, mark_interval};
use aklight_rules::ChangeKind;
use serde_json::{Value, json};

use super::test_consumer::{MINUTE, SECOND, START_MS, TestConsumer};

/// The gaps between samples in seconds. Each list is repeated.
type Gaps = &'static [u64];
const REGULAR_GAPS: &[Gaps] = &[&[5], &[75], &[1200]];
const ANY_GAPS: &[Gaps] = &[&[5], &[75], &[1200], &[3, 200, 40, 1500, 7]];

/// What a source measures: the time, the previous gap, a number, and a word.
struct Measurement {
    ts: u64,
    gap_ms: u64,
    number: f64,
    word: &'static str,
}

struct SampleSource {
    name: &'static str,
    gaps: &'static [Gaps],
    /// The field with the number, and the field with the word, if the payloads have them.
    fields: (Option<&'static str>, Option<&'static str>),
    record: fn(&Measurement) -> (String, Vec<u8>),
}

fn text(topic: &str, payload: impl ToString) -> (String, Vec<u8>) {
    (topic.to_owned(), payload.to_string().into_bytes())
}

fn series(point: &Measurement, kind: SeriesKind, interval_ms: u64) -> (String, Vec<u8>) {
    let labels = Labels::new([(NAME, "errors"), ("job", "shop")]);
    let metadata = MetricMetadata {
        r#type: kind,
        ..MetricMetadata::default()
    };
    let payload = sample_payload(
        &labels,
        point.ts.cast_signed(),
        &point.number.into(),
        &metadata,
    );
    let mut payload: Value = serde_json::from_slice(&payload).expect("JSON");
    payload["interval_ms"] = interval_ms.into();
    (series_topic(&labels), payload.to_string().into_bytes())
}

const VALUE: (Option<&str>, Option<&str>) = (Some("value"), None);

const SOURCES: [SampleSource; 11] = [
    SampleSource {
        name: "the producer",
        gaps: REGULAR_GAPS,
        fields: (Some("value"), Some("health")),
        record: |point| {
            let sample = Sample::new(point.ts, point.number, "state").with("health", point.word);
            let mut payload = sample.to_json().into_bytes();
            mark_interval(&mut payload, point.gap_ms * 1000);
            ("metrics/docker/vm/web/state".to_owned(), payload)
        },
    },
    SampleSource {
        name: "MQTT JSON",
        gaps: ANY_GAPS,
        fields: (Some("temperature"), Some("door")),
        record: |point| {
            text(
                "home/fridge",
                json!({"temperature": point.number, "door": point.word}),
            )
        },
    },
    SampleSource {
        name: "MQTT JSON, nested, with a quoted number",
        gaps: ANY_GAPS,
        fields: (Some("AM2301.Temperature"), Some("Switch.0")),
        record: |point| {
            let sensor = json!({"Temperature": point.number.to_string()});
            text(
                "tele/fridge/SENSOR",
                json!({"AM2301": sensor, "Switch": [point.word]}),
            )
        },
    },
    SampleSource {
        name: "a plain number",
        gaps: ANY_GAPS,
        fields: VALUE,
        record: |point| text("home/fridge", point.number),
    },
    SampleSource {
        name: "a plain word",
        gaps: ANY_GAPS,
        fields: (None, Some("value")),
        record: |point| text("home/door", point.word),
    },
    SampleSource {
        name: "HTTP",
        gaps: ANY_GAPS,
        fields: VALUE,
        record: |point| {
            text(
                "metrics/shop/orders",
                json!({"ts": point.ts, "value": point.number}),
            )
        },
    },
    SampleSource {
        name: "Kafka JSON, with a time in seconds",
        gaps: ANY_GAPS,
        fields: (Some("amount"), Some("status")),
        record: |point| {
            text(
                "shop/orders",
                json!({"ts": point.ts / 1000, "amount": point.number, "status": point.word}),
            )
        },
    },
    SampleSource {
        name: "StatsD",
        gaps: &[&[1], &[15], &[1, 15, 4, 11]],
        fields: VALUE,
        record: |point| series(point, SeriesKind::Gauge, 15_000),
    },
    SampleSource {
        name: "OTLP and remote write",
        gaps: ANY_GAPS,
        fields: VALUE,
        // The broker estimates the interval from the gap, up to five minutes.
        record: |point| series(point, SeriesKind::Gauge, point.gap_ms.min(5 * MINUTE)),
    },
    SampleSource {
        name: "a scraped gauge",
        gaps: REGULAR_GAPS,
        fields: VALUE,
        record: |point| series(point, SeriesKind::Gauge, point.gap_ms),
    },
    SampleSource {
        name: "a scraped counter",
        gaps: REGULAR_GAPS,
        fields: VALUE,
        record: |point| series(point, SeriesKind::Counter, point.gap_ms),
    },
];

const RULE_FORMS: [&str; 11] = [
    "fire = '> 8'",
    "fire = '> 8'\nfor = '1m'",
    "fire = '> 8'\nclear = '< 6'\nclear_for = '1m'",
    "fire = '> 8'\nrepeat = '1m'",
    "fire = '> 8'\naverage = '1m'",
    "fire = '> 0'\nincrease = '1m'",
    "fire = '== 21'",
    "fire = '!= 4'\nfor = '1m'",
    "fire = '== open'",
    "fire = '!= closed'\nfor = '1m'\nclear_for = '1m'",
    "absent = '30m'",
];

fn rule(pattern: &str, keys: &str) -> String {
    format!("[[rule]]\nname = 'r'\nmatch = '{pattern}'\n{keys}\n")
}

fn kinds(consumer: &TestConsumer) -> Vec<ChangeKind> {
    consumer
        .sent
        .iter()
        .flat_map(|(_, sent)| sent.alerts())
        .map(|alert| alert.kind)
        .collect()
}

/// Runs a normal phase, a phase with the problem, and another normal phase. Returns what is wrong.
fn check(source: &SampleSource, gaps: Gaps, form: &str) -> Result<(), String> {
    let is_absent = form.contains("absent");
    let is_increase = form.contains("increase");
    let is_word = form.contains("open") || form.contains("closed");
    let keys = match if is_word {
        source.fields.1
    } else {
        source.fields.0
    } {
        _ if is_absent => form.to_owned(),
        Some(field) => format!("field = '{field}'\n{form}"),
        None => return Ok(()),
    };
    let mut consumer = TestConsumer::new(&rule("#", &keys), 0);
    let mut gaps = gaps.iter().cycle();
    let mut at_ms = 0;

    // A phase has three samples, and more if that is needed to outlast the rule's minute.
    let mut phase = |consumer: &mut TestConsumer, number: f64, word, is_paused: bool| {
        let mut first_ms = None;
        let mut count = 0;
        while count < 3 || at_ms < first_ms.unwrap_or(at_ms) + 2 * MINUTE {
            let gap_ms = if is_paused {
                30 * MINUTE
            } else {
                gaps.next().expect("endless") * SECOND
            };
            for _ in 0..4 {
                at_ms += gap_ms / 4;
                consumer.tick(at_ms);
            }

            if !is_paused {
                let point = Measurement {
                    ts: START_MS + at_ms,
                    gap_ms,
                    number,
                    word,
                };
                let (topic, payload) = (source.record)(&point);
                consumer.record(at_ms, &topic, &payload);
                consumer.tick(at_ms);
            }
            first_ms = first_ms.or(Some(at_ms));
            count += 1;
        }
        kinds(consumer)
    };

    let before = phase(&mut consumer, 4.0, "closed", false);
    let during = phase(&mut consumer, 21.0, "open", is_absent);
    let after = phase(
        &mut consumer,
        if is_increase { 21.0 } else { 4.0 },
        "closed",
        false,
    );
    let is_correct = before.is_empty()
        && during.first() == Some(&ChangeKind::Fired)
        && after.last() == Some(&ChangeKind::Resolved)
        && after.contains(&ChangeKind::Reminder) == form.contains("repeat");
    is_correct
        .then_some(())
        .ok_or_else(|| format!("{before:?} {during:?} {after:?}"))
}

#[test]
fn every_form_of_rule_fires_and_resolves_for_every_source() {
    let mut failures = Vec::new();
    for source in &SOURCES {
        for (gaps, form) in source
            .gaps
            .iter()
            .flat_map(|gaps| RULE_FORMS.map(|form| (gaps, form)))
        {
            if let Err(kinds) = check(source, gaps, form) {
                failures.push(format!("{}, gaps {gaps:?}, {form:?}: {kinds}", source.name));
            }
        }
    }

    assert!(
        failures.is_empty(),
        "{} cases:\n{}",
        failures.len(),
        failures.join("\n")
    );
}

/// Delivers each payload at its second, while the clock runs for ten minutes. Returns the notifications.
fn timeline(keys: &str, topic: &str, payloads: &[(u64, &str)]) -> Vec<(u64, ChangeKind)> {
    let mut consumer = TestConsumer::new(&rule("#", keys), 0);
    for second in 0..600 {
        for (_, payload) in payloads.iter().filter(|(time_s, _)| *time_s == second) {
            consumer.record(second * SECOND, topic, payload.as_bytes());
        }
        consumer.tick(second * SECOND);
    }

    consumer
        .sent
        .iter()
        .map(|(at_ms, sent)| (at_ms / SECOND, sent.alert.kind))
        .collect()
}

#[test]
fn a_sample_interval_above_the_for_duration_fires_on_the_second_sample() {
    let sent = timeline(
        "fire = '> 8'\nfor = '1m'",
        "home/fridge",
        &[(0, "21"), (75, "21")],
    );
    assert_eq!(sent, [(75, ChangeKind::Fired)]);
}

#[test]
fn a_state_that_is_sent_only_when_it_changes_holds_until_the_next_change() {
    let keys = "fire = '== ON'\nfor = '1m'\nclear_for = '1m'";
    let sent = timeline(
        keys,
        "home/door",
        &[(0, "ON"), (30, "OFF"), (100, "ON"), (300, "OFF")],
    );
    assert_eq!(
        sent,
        [(160, ChangeKind::Fired), (360, ChangeKind::Resolved)]
    );
}

#[test]
fn a_counter_that_is_sent_only_on_change_fires_for_each_increase() {
    let sent = timeline(
        "fire = '> 0'\nincrease = '1m'",
        "a/b",
        &[(0, "7"), (10, "8"), (200, "9")],
    );
    let fired = ChangeKind::Fired;
    let resolved = ChangeKind::Resolved;
    assert_eq!(
        sent,
        [(10, fired), (70, resolved), (200, fired), (260, resolved)]
    );
}

#[test]
fn an_initial_counter_value_does_not_fire_and_a_reset_counts_from_zero() {
    let total = |value: u64| json!({"value": value, "type": "counter"}).to_string();
    let payloads = [(0, &*total(900)), (15, &*total(900)), (30, &*total(2))];
    let sent = timeline("fire = '> 0'\nincrease = '20m'", "a/b", &payloads);
    assert_eq!(sent, [(30, ChangeKind::Fired)]);
}

#[test]
fn the_consumer_reports_rules_that_it_cannot_evaluate() {
    let warnings = |pattern: &str, records: &[(&str, &str)]| -> Value {
        let rules = rule(pattern, "field = 'temperature'\nfire = '> 8'");
        let mut consumer = TestConsumer::new(&(rules + aklight_rules::DEFAULTS), 0);
        for (topic, payload) in records {
            consumer.record(0, topic, payload.as_bytes());
        }
        serde_json::to_value(consumer.engine.status()).expect("JSON")["rule_warnings"].take()
    };
    let good = ("home/a", r#"{"temperature":1}"#);
    let bad = ("home/a", r#"{"temp":1}"#);

    // The built-in rules about file systems do not apply to this sample, which is no reason for a warning.
    let disk = ("metrics/docker/vm/disk", r#"{"value":1}"#);
    assert_eq!(warnings("home/+", &[bad, good, bad, disk]), json!([]));
    for (pattern, records, is_error, text) in [
        (
            "home/+",
            &[bad][..],
            true,
            "home/a has no number in the field \"temperature\"",
        ),
        (
            "home/+",
            &[("home/a", r#"{"temperature":"warm"}"#)],
            true,
            "home/a has no number",
        ),
        (
            "home/+",
            &[[good].as_slice(), &[bad; 10]].concat(),
            true,
            "home/a has no number",
        ),
        (
            "home/+",
            &[good, ("home/b", "\u{1}")],
            false,
            "1 of 2 topics",
        ),
        ("home.a", &[good], false, "has received no sample"),
        (
            "events/docker/+/+",
            &[],
            true,
            "rules do not apply to events/docker/#",
        ),
    ] {
        let found = warnings(pattern, records);
        assert_eq!(found.as_array().map(Vec::len), Some(1), "{found}");
        assert_eq!(found[0]["is_error"], is_error, "{found}");
        assert!(
            found[0]["text"]
                .as_str()
                .is_some_and(|line| line.contains(text)),
            "{found}"
        );
    }
}

#[test]
fn increase_covers_only_the_window() {
    let totals: Vec<_> = (0..600)
        .map(|second| (second, second.min(500).to_string()))
        .collect();
    let payloads: Vec<_> = totals
        .iter()
        .map(|(second, total)| (*second, &**total))
        .collect();
    assert_eq!(
        timeline("fire = '> 130'\nincrease = '2m'", "a/b", &payloads),
        []
    );

    let sent = timeline("fire = '< 60'\nincrease = '2m'", "a/b", &payloads);
    assert_matches!(sent[..], [(560..=563, ChangeKind::Fired)], "{sent:?}");
}

#[test]
fn a_counter_without_new_samples_has_no_increase() {
    let payloads = [(0, "1"), (10, "2"), (50, "3"), (300, "4")];
    let sent = timeline("fire = '< 1'\nincrease = '1m'", "a/b", &payloads);
    assert_eq!(
        sent,
        [
            (110, ChangeKind::Fired),
            (300, ChangeKind::Resolved),
            (360, ChangeKind::Fired)
        ]
    );
}

#[test]
fn an_outage_pauses_a_rule_timer_without_resetting_it() {
    for keys in ["absent = '90s'", "fire = '== OPEN'\nfor = '90s'"] {
        let mut consumer = TestConsumer::new(&rule("#", keys), 0);
        consumer.record(0, "home/door", b"OPEN");
        for second in 1..300 {
            match second % 50 {
                0 => consumer
                    .engine
                    .set_receiving_since(Some(START_MS + second * SECOND)),
                41 => consumer.engine.set_receiving_since(None),
                _ => {}
            }
            consumer.tick(second * SECOND);
        }

        let times: Vec<_> = consumer
            .sent
            .iter()
            .map(|(at_ms, _)| at_ms / SECOND)
            .collect();
        assert_eq!(times, [110], "{keys}");
    }
}

#[test]
fn the_consumer_reports_a_rule_that_it_does_not_add() {
    let mut consumer = TestConsumer::new("", 0);
    let action = json!({"action": "add_rule", "rule": "r", "match": "a", "fire": "= 1"});
    consumer.record(0, "actions/alerts", action.to_string().as_bytes());
    let warnings = consumer.engine.status().rule_warnings;
    assert_matches!(&warnings[..], [warning] if warning.is_error && warning.text.contains("aklight rules add"));

    let consumer = TestConsumer::new(&rule("a", "fire = '> 1'\nnotify = ['webhook']"), 0);
    assert!(
        consumer.engine.status().rule_warnings[0]
            .text
            .contains("cannot notify webhook")
    );
}

#[test]
fn oversized_actions_and_labels_are_ignored() {
    let mut consumer = TestConsumer::new("", 0);
    let long = "x".repeat(100_000);
    let silence =
        json!({"action": "silence", "rule": "+", "match": "#", "until": u64::MAX, "reason": long});
    consumer.record(0, "actions/alerts", silence.to_string().as_bytes());
    assert_eq!(consumer.engine.status().silences.len(), 0);
    let info = json!({"value": 1, "aklight.alert.cpu": "> 1", "aklight.alert.memory": long});
    consumer.record(0, "info/docker/vm/web", info.to_string().as_bytes());
    consumer.record(0, "metrics/docker/vm/web/cpu", b"50");
    consumer.tick(SECOND);
    assert_eq!(kinds(&consumer), []);
}

#[test]
fn an_unresponsive_container_engine_is_one_incident() {
    let mut consumer = TestConsumer::new(aklight_rules::DEFAULTS, 0);
    for second in (0..600).step_by(10) {
        let usage = match second {
            100..400 => json!({"value": 1, "engine_lost": 1, "engine_error": "connection refused"}),
            _ => json!({"value": 1, "engine_lost": 0}),
        };
        consumer.record(
            second * SECOND,
            "metrics/docker/vm/cost",
            usage.to_string().as_bytes(),
        );
        consumer.tick(second * SECOND);
    }

    assert_eq!(kinds(&consumer), [ChangeKind::Fired, ChangeKind::Resolved]);
    assert!(
        consumer.transcript().contains("connection refused"),
        "{}",
        consumer.transcript()
    );
}

#[test]
fn repeated_values_count_as_absent_and_an_assumed_interval_does_not_expire() {
    const TOPIC: &str = "metrics/series/job/web1";

    let repeat = r#"{"repeated":true,"beat":1,"interval_ms":15000}"#;
    let mut payloads = vec![(0, r#"{"beat":1,"interval_ms":15000}"#)];
    payloads.extend((15..600).step_by(15).map(|second| (second, repeat)));
    assert_eq!(
        timeline("absent = '1m'", TOPIC, &payloads),
        [(60, ChangeKind::Fired)]
    );

    let first = r#"{"beat":1}"#;
    assert_eq!(
        timeline("fire = '== 1'", TOPIC, &[(0, first)]),
        [(0, ChangeKind::Fired)]
    );
}
