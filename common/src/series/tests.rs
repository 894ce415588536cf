//! Tests the topics and the records of series.

use proptest::prelude::*;

use super::*;
use crate::sample::{STALE, Value};
use crate::{Pattern, Topic};

fn write(labels: &Labels, values: &[f64]) -> (String, Vec<Vec<u8>>) {
    let [job, instance] = ["job", "instance"].map(|name| labels.get(name).to_owned());
    let mut writer = RecordWriter::new(RecordHeader {
        ts: Some(7),
        job,
        instance,
        ..Default::default()
    });
    let mut field = String::new();
    put_field(&mut field, labels.iter());
    values
        .iter()
        .for_each(|value| _ = writer.push(&field, &Value::Float(*value)));
    writer.finish()
}

/// Returns the labels and the bits of each valid sample.
fn read(topic: &str, payload: &[u8]) -> Option<Vec<(Labels, u64)>> {
    let record = SeriesRecord::parse(topic, payload)?;
    let sample = |(field, value): (&str, Option<&Value>)| {
        let mut labels = Vec::new();
        record.parse_labels(field, &mut labels).then_some(())?;
        Some((
            Labels::new(labels.iter().map(|(name, value)| (&**name, &**value))),
            value?.float()?.to_bits(),
        ))
    };
    Some(record.samples().filter_map(sample).collect())
}

#[test]
fn a_series_has_the_documented_topics_and_payloads() {
    let labels = Labels::new([
        (NAME, "orders_total"),
        ("job", "shop"),
        ("town", "Ipoh"),
        ("instance", "web1:8080"),
    ]);
    let (topic, payloads) = write(&labels, &[42.0]);
    assert_eq!(topic, "metrics/series/shop/web1:8080");
    assert_eq!(payloads, [br#"{"ts":7,"orders_total{town=\"Ipoh\"}":42}"#]);

    let single = series_topic(&labels);
    assert_eq!(
        single,
        "metrics/series/shop/web1:8080/orders_total/8e6b3b30929e8941"
    );
    assert_eq!(
        [source(&topic), source(&single)],
        [Some("shop/web1:8080"); 2]
    );
    assert_eq!(
        display_name(&single).as_deref(),
        Some("orders_total of shop on web1:8080")
    );

    let truncated = |job: &str| source_topic(job, "a b").replace(&"j".repeat(32), "…");
    assert_eq!(truncated(&"j".repeat(33)), "metrics/series/…j/a%20b");
    assert_eq!(truncated(&"j".repeat(34)), "metrics/series/…j~/a%20b");
    assert_eq!(sanitized("5xx..per-café"), "_5xx_per_caf_");
}

#[test]
fn a_payload_cannot_name_another_source_and_an_invalid_sample_hides_no_other() {
    let topic = "metrics/series/a/b";
    assert_eq!(read(topic, br#"{"job":"other","up":1}"#), None);
    assert_eq!(read(&format!("{topic}/up/0"), br#"{"up":1}"#), None);
    let payload = br#"{"up{job=\"other\"}":1,"x{__topic__=\"t\"}":1,"a b":1,"list":[1],"text":"no","h":{"schema":99},"good":2}"#;
    let labels = Labels::new([(NAME, "good"), ("job", "a"), ("instance", "b")]);
    assert_eq!(
        read(topic, payload),
        Some(vec![(labels, 2.0_f64.to_bits())])
    );
}

#[test]
fn a_number_out_of_range_and_a_fractional_time_hide_no_sample() {
    let record = SeriesRecord::parse("metrics/series/a/b", br#"{"ts":7.5,"bad":1e999,"good":1}"#)
        .expect("valid");
    let samples: Vec<_> = record
        .samples()
        .map(|(field, value)| (field, value.is_some()))
        .collect();
    assert_eq!(
        (record.header.ts, samples),
        (Some(7), vec![("bad", false), ("good", true)])
    );
}

#[test]
fn a_large_scrape_is_divided_into_records() {
    let (topic, payloads) = write(&Labels::new([(NAME, &*"n".repeat(1000))]), &[1.0; 600]);
    let counts: Vec<_> = payloads
        .iter()
        .map(|payload| read(&topic, payload).expect("valid").len())
        .collect();
    assert_eq!(counts, [261, 261, 78]);
}

proptest! {
    #[test]
    fn any_sample_round_trips(
        name in "ts|job|\\PC{1,90}", job in "-|(?s).{0,60}", instance in "[a-z/+#~%-]{0,60}", text in "(?s).{0,9}",
        value in prop_oneof![proptest::num::f64::ANY, Just(STALE), Just(-0.0)],
    ) {
        let labels = Labels::new([(NAME, &*name), ("job", &job), ("instance", &instance), ("a.b", &text)]);
        let alert_topic = format!("alerts/{}/{}", "r".repeat(64), series_topic(&labels));
        prop_assert!(Topic::new(&alert_topic).is_ok());
        let (sources, _) = split_pattern(&Pattern::new(&series_topic(&labels)).expect("a pattern")).expect("of series");
        prop_assert!(sources.matches(&source_topic(&job, &instance)));
        let bits = if value.is_nan() && !crate::sample::is_stale(value) { f64::NAN } else { value }.to_bits();
        let (topic, payloads) = write(&labels, &[value]);
        prop_assert_eq!(read(&topic, &payloads[0]), Some(vec![(labels, bits)]));
    }
}
