//! Turns the record of a scrape into samples of series topics, which threshold rules match like any other topic.
//! `aklight_common::series` describes both forms.

use std::collections::{HashMap, VecDeque};
use std::num::NonZeroU64;
use std::sync::Arc;

use aklight_common::labels::{Labels, NAME};
use aklight_common::sample::Value;
use aklight_common::series::{
    self, MetricMetadata, MetricType, OWN_JOB, OWN_PREFIX, RULES_PREFIX, SeriesRecord,
};
use aklight_common::{Pattern, Topic};

use crate::Rule;
use crate::evaluator::TOPICS_MAX;
use crate::sample::{
    NAME_BYTES_MAX, SERIES_INTERVAL_MS_DEFAULT, Sample, SampleError, UNIT_CHARS_MAX,
};

/// The longest estimate of a sampling interval, in milliseconds. A longer gap counts as a pause of the sender.
const INTERVAL_MS_MAX: u64 = 300_000;

/// The number of recent periods of a delta series that are kept to detect duplicates. The OpenTelemetry collector has
/// up to ten requests in flight.
const DELTA_PERIODS_MAX: usize = 12;

/// The part of a scrape's error that rules see, in bytes. A notification shows less.
const ERROR_BYTES_MAX: usize = 1024;

/// Returns the patterns of the topics in which the records for the series topics of a pattern are stored.
pub fn source_patterns(pattern: &Pattern) -> Vec<Pattern> {
    let Some((sources, name)) = series::split_pattern(pattern) else {
        return Vec::new();
    };
    let is_own = name.is_some_and(|name| name.starts_with(&format!("{OWN_JOB}_")))
        || series::source(sources.as_str())
            .is_some_and(|source| source.starts_with(&format!("{OWN_JOB}/")));

    let mut patterns = vec![sources];
    patterns.extend(Pattern::new(&format!("{RULES_PREFIX}+")).ok());
    if is_own {
        patterns.extend(Pattern::new(&format!("{OWN_PREFIX}+")).ok());
    }
    patterns
}

/// Selects the samples that rules need from records.
#[derive(Debug, Default)]
pub struct SeriesExpander {
    /// The patterns of the rules that match series topics.
    selectors: Vec<Selector>,
    /// The patterns of the other rules.
    other_patterns: Vec<Pattern>,
    /// If not empty, only series whose own topic or whose source's topic matches one of these are selected.
    pub scope: Vec<Pattern>,
    /// The metadata of the metrics that a rule may match, by the topic of their source and their name. The type decides
    /// what a decrease means, so one source must not set it for another.
    metadata: HashMap<String, HashMap<String, MetricMetadata>>,
    metadata_count: usize,
    states: HashMap<Topic, SeriesState>,
}

/// The pattern of a rule that matches series topics.
#[derive(Debug)]
struct Selector {
    pattern: Pattern,
    /// The name of the metric, if the pattern matches only one.
    fixed_name: Option<String>,
}

/// The period that a delta covers, in Unix nanoseconds.
#[derive(Debug, PartialEq, Eq)]
struct DeltaPeriod {
    start_ns: u64,
    end_ns: u64,
}

#[derive(Debug)]
struct SeriesState {
    /// The time of the last sample, if it is known.
    last_ms: Option<NonZeroU64>,
    interval_ms: u64,
    /// For a series of deltas: their sum since this consumer started, and the periods of the last ones.
    total: f64,
    periods: VecDeque<DeltaPeriod>,
}

impl SeriesExpander {
    /// Replaces the rules that decide which series are expanded.
    pub fn set_rules(&mut self, rules: &[Arc<Rule>]) {
        let selector = |rule: &Arc<Rule>| {
            series::split_pattern(&rule.pattern).map(|(_, fixed_name)| Selector {
                pattern: rule.pattern.clone(),
                fixed_name,
            })
        };
        self.selectors = rules.iter().filter_map(selector).collect();
        self.other_patterns = rules
            .iter()
            .filter(|rule| selector(rule).is_none())
            .map(|rule| rule.pattern.clone())
            .collect();
    }

    /// Whether a rule is meant for the records of this source's topic, and not for its series.
    pub fn has_source_rule(&self, topic: &Topic) -> bool {
        self.other_patterns
            .iter()
            .any(|pattern| pattern.matches(topic.as_str()))
    }

    /// Parses a record, and keeps its metadata. Returns `None` if the record is not that of a source.
    pub fn parse_record(&mut self, topic: &Topic, payload: &[u8]) -> Option<SeriesRecord> {
        let is_source =
            series::source(topic.as_str()).is_some() && series::parts(topic.as_str()).is_none();
        if !is_source && !topic.as_str().starts_with(OWN_PREFIX) {
            return None;
        }

        let mut record = SeriesRecord::parse(topic.as_str(), payload)?;

        // The error and the unit are copied into each sample.
        let error = &mut record.header.error;
        error.truncate(error.floor_char_boundary(ERROR_BYTES_MAX));
        for (name, metadata) in &record.header.metadata {
            let may_match = self.selectors.iter().any(|selector| {
                selector
                    .fixed_name
                    .as_ref()
                    .is_none_or(|fixed| series::family_names(fixed).any(|family| family == name))
            });
            if may_match
                && name.len() <= NAME_BYTES_MAX
                && self.has_room_for_metadata(&record.source_topic, name)
            {
                let unit = metadata.unit.chars().take(UNIT_CHARS_MAX).collect();
                let kept = MetricMetadata {
                    r#type: metadata.r#type,
                    unit,
                    help: String::new(),
                };
                let of_source = self
                    .metadata
                    .entry(record.source_topic.clone())
                    .or_default();
                if of_source.insert(name.clone(), kept).is_none() {
                    self.metadata_count += 1;
                }
            }
        }
        Some(record)
    }

    /// Returns the topic and the samples for one field of a record, if a rule matches it. All samples of a record
    /// together can take a thousand times its size, because each has the labels of the source.
    pub fn expand(
        &mut self,
        topic: &Topic,
        record: &SeriesRecord,
        field: &str,
        value: &Value,
    ) -> Option<(Topic, Vec<Result<Sample, SampleError>>)> {
        // A name in quotes is inside the braces.
        let name = field.split('{').next().unwrap_or_default();
        let may_match = self.selectors.iter().any(|selector| {
            name.is_empty()
                || selector
                    .fixed_name
                    .as_ref()
                    .is_none_or(|fixed| fixed == name)
        });
        if !may_match {
            return None;
        }

        let labels = record.labels(field)?;
        let series_topic = series::series_topic(&labels);
        let in_scope = self.scope.is_empty()
            || self
                .scope
                .iter()
                .any(|scope| scope.matches(&series_topic) || scope.matches(topic.as_str()));
        if !in_scope
            || !self
                .selectors
                .iter()
                .any(|selector| selector.pattern.matches(&series_topic))
        {
            return None;
        }

        let series_topic = Topic::new(&series_topic).ok()?;
        let samples = self.ingest_value(&series_topic, record, &labels, value);
        Some((series_topic, samples))
    }

    fn ingest_value(
        &mut self,
        topic: &Topic,
        record: &SeriesRecord,
        labels: &Labels,
        value: &Value,
    ) -> Vec<Result<Sample, SampleError>> {
        let header = &record.header;
        let name = labels.get(NAME);
        let metadata = self.find_metadata(&record.source_topic, name);

        let mut values = vec![value.clone()];
        if let Some((start_ns, end_ns)) = header.delta
            && let Some(delta) = value.float()
            && delta.is_finite()
        {
            let period = DeltaPeriod { start_ns, end_ns };
            let state = self.state_mut(topic);
            if state.periods.contains(&period) {
                return Vec::new();
            }

            // Without an initial 0, the first delta would not count as an increase.
            values.clear();
            if state.periods.is_empty() {
                values.push(Value::Float(0.0));
            }
            state.total += delta;
            values.push(Value::Float(state.total));
            state.periods.truncate(DELTA_PERIODS_MAX - 1);
            state.periods.push_front(period);

            // Eviction needs the time of the last sample. If the interval is estimated, `estimate_interval_ms` records
            // it, after it has read the previous one.
            if header.interval_ms.is_some() || header.ts.is_none() {
                let at_ms = header.ts.map_or(end_ns / 1_000_000, i64::cast_unsigned);
                state.last_ms = NonZeroU64::new(at_ms);
            }
        }

        let parse = |value: &Value| {
            let payload = series::sample_payload(labels, header.ts.unwrap_or(-1), value, &metadata);
            Sample::from_record(topic, &payload)
        };
        let mut samples: Vec<_> = values.iter().map(parse).collect();
        let estimate = match (header.interval_ms, header.ts) {
            (None, Some(ts)) => self.estimate_interval_ms(topic, ts.cast_unsigned()),
            (interval_ms, _) => interval_ms,
        };
        for sample in samples.iter_mut().flatten() {
            if let Some(interval_ms) = estimate {
                sample.set_series_interval(interval_ms);
            }
            sample.late = header.late;
            sample.delayed = header.late;
            sample.repeated = header.repeated;
            if name == "up" && !header.error.is_empty() {
                sample.set_text("error", &header.error);
            }
        }
        samples
    }

    /// Whether the metadata of a metric can be stored. Replacing an entry needs no room.
    fn has_room_for_metadata(&self, source_topic: &str, name: &str) -> bool {
        self.metadata_count < TOPICS_MAX
            || self
                .metadata
                .get(source_topic)
                .is_some_and(|of_source| of_source.contains_key(name))
    }

    /// Returns the metadata of a metric. If its source has sent none, the type is inferred from the name.
    fn find_metadata(&self, source_topic: &str, name: &str) -> MetricMetadata {
        series::family_names(name)
            .find_map(|name| self.metadata.get(source_topic)?.get(name))
            .cloned()
            .unwrap_or_else(|| {
                // The metadata is repeated only once an hour, and remote write 1.0 has none.
                let is_counter = series::family_names(name).nth(1).is_some();
                MetricMetadata {
                    r#type: if is_counter {
                        MetricType::Counter
                    } else {
                        MetricType::Unknown
                    },
                    ..MetricMetadata::default()
                }
            })
    }

    /// Estimates the interval of a series whose sender states none. There is no estimate at the first sample. It rises
    /// at once and falls by an eighth with each early sample, because too short an interval causes false alerts.
    pub(crate) fn estimate_interval_ms(&mut self, topic: &Topic, at_ms: u64) -> Option<u64> {
        let state = self.state_mut(topic);
        let last_ms = std::mem::replace(&mut state.last_ms, NonZeroU64::new(at_ms))?;

        state.interval_ms = at_ms
            .saturating_sub(last_ms.get())
            .max(state.interval_ms - state.interval_ms / 8)
            .min(INTERVAL_MS_MAX);
        Some(state.interval_ms)
    }

    fn state_mut(&mut self, topic: &Topic) -> &mut SeriesState {
        if self.states.len() >= TOPICS_MAX && !self.states.contains_key(topic) {
            let mut times: Vec<_> = self.states.values().map(|state| state.last_ms).collect();
            let (_, &mut median_ms, _) = times.select_nth_unstable(TOPICS_MAX / 2);
            self.states.retain(|_, state| state.last_ms > median_ms);
        }

        self.states
            .entry(topic.clone())
            .or_insert_with(|| SeriesState {
                last_ms: None,
                interval_ms: SERIES_INTERVAL_MS_DEFAULT,
                total: 0.0,
                periods: VecDeque::new(),
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str = "metrics/series/shop/web1";

    fn parse(expander: &mut SeriesExpander, payload: &str) -> SeriesRecord {
        let topic = Topic::new(SOURCE).expect("a topic");
        expander
            .parse_record(&topic, payload.as_bytes())
            .expect("a record")
    }

    #[test]
    fn a_delta_series_records_the_time_of_its_last_sample() {
        let mut expander = SeriesExpander::default();
        for (payload, last_ms, interval_ms) in [
            (
                r#"{"ts":5000,"interval_ms":1000,"delta":[1,2]}"#,
                5000,
                SERIES_INTERVAL_MS_DEFAULT,
            ),
            (
                r#"{"delta":[2,6000000000]}"#,
                6000,
                SERIES_INTERVAL_MS_DEFAULT,
            ),
            // The estimate still sees the time of the previous sample.
            (r#"{"ts":900000,"delta":[3,4]}"#, 900_000, INTERVAL_MS_MAX),
        ] {
            let record = parse(&mut expander, payload);
            let labels = record.labels("orders").expect("labels");
            let topic = Topic::new(&series::series_topic(&labels)).expect("a topic");
            expander.ingest_value(&topic, &record, &labels, &Value::Float(1.0));

            let state = &expander.states[&topic];
            assert_eq!(state.last_ms, NonZeroU64::new(last_ms), "{payload}");
            assert_eq!(state.interval_ms, interval_ms, "{payload}");
        }
    }

    #[test]
    fn existing_metadata_is_updated_when_the_table_is_full() {
        let mut expander = SeriesExpander::default();
        expander.selectors.push(Selector {
            pattern: Pattern::new("metrics/series/+/+/+/+").expect("a pattern"),
            fixed_name: None,
        });
        parse(&mut expander, r#"{"metadata":{"orders":{"type":"gauge"}}}"#);
        expander.metadata_count = TOPICS_MAX;

        let payload = r#"{"metadata":{"orders":{"type":"counter"},"visits":{"type":"gauge"}}}"#;
        parse(&mut expander, payload);

        let of_source = &expander.metadata[SOURCE];
        assert_eq!(of_source["orders"].r#type, MetricType::Counter);
        assert!(!of_source.contains_key("visits"));
        assert_eq!(expander.metadata_count, TOPICS_MAX);
    }
}
