//! `POST /api/alerts/preview`: shows when a rule would have fired, before it is saved.
//!
//! A threshold rule gets the samples of the series store, or the records of the log for topics that have no history.
//! Only those topics are replayed whose extremes show that the rule may fire.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use aklight_common::budget::Budget;
use aklight_common::record::Record;
use aklight_common::{PartitionOffsets, Pattern, Topic};
use aklight_promql::{Annotations, EvalSteps, Query};
use aklight_protocol::api::FieldError;
use aklight_rules::log_rule::LineWindow;
use aklight_rules::preview::{FiringPeriod, QuerySample, RulePreview};
use aklight_rules::{RuleSet, stored};
use aklight_store::history::{ChartRequest, HistoryReader};
use aklight_store::{StoreHandle, block_on};
use axum::Json;
use axum::body::Bytes;
use axum::http::{HeaderMap, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::time::Instant;

use crate::AuthenticatedStore;
use crate::body::read_secret_json;
use crate::problem::Problem;

const WEEK_MS: u64 = 7 * 86_400_000;

/// No further topic or query is begun after this time. The response then says what was left out.
const TIME_BUDGET: Duration = Duration::from_secs(12);

/// The number of steps whose extremes are compared with the threshold: one for each hour.
const STEPS: usize = 169;

/// The number of evaluations in one range query.
const STEPS_PER_QUERY: u64 = 2000;

/// How much of each partition's log is read, in bytes.
const READ_BYTES_MAX: usize = 64 << 20;

const PERIODS_MAX: usize = 200;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct PreviewRequest {
    /// The rule, as for `PUT /settings/rules/{name}`.
    #[cfg_attr(test, schema(value_type = Object, example = json!({"match": "metrics/docker/+/cpu", "fire": "> 80", "for": "5m"})))]
    rule: Map<String, Value>,
}

#[derive(Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct PreviewResponse {
    /// The week that was examined, in Unix milliseconds.
    from: u64,
    to: u64,
    /// The newest periods in which an alert would have been firing. Each has `topic`, `text`, `start_ms` and `end_ms`.
    #[cfg_attr(test, schema(value_type = Vec<Object>))]
    periods: Vec<FiringPeriod>,
    /// The number of all periods.
    total: usize,
    /// For a threshold rule: the number of topics that have samples of its field.
    topics: Option<usize>,
    /// What was left out, if the rule needs too much time or data.
    incomplete: Option<String>,
}

/// Returns when a rule would have fired in the last week. Nothing is saved, and nobody is notified.
///
/// The labels of containers, silences and quiet hours are not considered.
#[cfg_attr(test, utoipa::path(post, path = "/api/alerts/preview", request_body = PreviewRequest,
    responses((status = 200, description = "The periods", body = PreviewResponse),
        (status = 409, description = "The rule needs too much memory or time"))))]
pub(crate) async fn handler(
    AuthenticatedStore(store): AuthenticatedStore,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<PreviewResponse>, Problem> {
    let to = store.now_ms();
    let handle = store.clone();
    let preview = store
        .series()
        .query("http", move |reader| {
            let PreviewRequest { mut rule } = read_secret_json(&headers, &body, "the field rule")?;
            rule.retain(|key, value| !value.is_null() && *value != "" && key != "enabled");
            let rules = stored::parse("preview", &rule.into())?;

            let response = PreviewResponse {
                from: to.saturating_sub(WEEK_MS),
                to,
                ..PreviewResponse::default()
            };
            let mut run = PreviewRun {
                preview: RulePreview::new(rules.clone(), reader.budget().clone()),
                response,
                deadline: Instant::now() + TIME_BUDGET,
            };
            run.replay(&handle, reader, &rules)?;

            let mut periods = run.preview.periods;
            periods.sort_by_key(|period| Reverse(period.start_ms));
            let total = periods.len();
            periods.truncate(PERIODS_MAX);
            Ok::<_, Problem>(PreviewResponse {
                periods,
                total,
                ..run.response
            })
        })
        .await?;
    Ok(Json(preview))
}

struct PreviewRun {
    preview: RulePreview,
    response: PreviewResponse,
    deadline: Instant,
}

impl PreviewRun {
    fn replay(
        &mut self,
        store: &StoreHandle,
        reader: &HistoryReader,
        rules: &RuleSet,
    ) -> Result<(), Problem> {
        if let Some(group) = rules.groups.first()
            && let Some(rule) = group.rules.first()
        {
            return self.replay_query(reader, &rule.definition.expr, group.interval_ms);
        }
        let Some(rule) = rules.list.first() else {
            return Ok(());
        };
        let pattern = &rule.pattern;
        if let Some(condition) = rule.log_condition() {
            let window = LineWindow::new(pattern, condition, self.response.from);
            return self.replay_lines(store, window, reader.budget());
        }

        // The series store has only the top-level fields of the topics below metrics/.
        let has_history = pattern.as_str().starts_with("metrics/")
            && !self
                .preview
                .field()
                .is_some_and(|field| field.contains('.'));
        if has_history {
            self.replay_samples(reader, pattern)
        } else {
            self.replay_records(store, pattern, reader.budget())
        }
    }

    fn replay_lines(
        &mut self,
        store: &StoreHandle,
        mut window: LineWindow,
        budget: &Budget,
    ) -> Result<(), Problem> {
        /// The memory of a step with its topic and its line, in bytes.
        const STEP_BYTES: usize = 1 << 10;

        let mut steps = Vec::new();
        loop {
            let counts = block_on(store.count_lines(window.request.clone()))?;
            budget
                .charge(counts.steps.len() * STEP_BYTES)
                .map_err(aklight_promql::Error::from)?;
            steps.extend(counts.steps);
            window.request.cursor = counts.cursor;
            if counts.is_complete {
                break;
            }
            if let Some(id) = counts.unavailable_partitions.first() {
                self.response.incomplete = Some(format!(
                    "partition {id} is unavailable, so its lines were not examined"
                ));
                break;
            }
            if Instant::now() >= self.deadline {
                self.response.incomplete = Some(
                    "the logs are large, so only their oldest lines of the week were examined"
                        .to_owned(),
                );
                break;
            }
        }

        self.preview
            .process_line_counts(window, steps, store.now_ms())
            .map_err(|error| Problem::new(StatusCode::CONFLICT, error).with_field("lines"))
    }

    fn replay_query(
        &mut self,
        reader: &HistoryReader,
        expr: &str,
        step_ms: u64,
    ) -> Result<(), Problem> {
        let query = Query::parse(expr, reader.budget())?;
        let to = self.response.to;
        let first_day_ms = reader
            .days()?
            .first()
            .map_or(to, |day| day.max(&0).cast_unsigned() * 86_400_000);

        let mut start_ms = self
            .response
            .from
            .max(first_day_ms)
            .next_multiple_of(step_ms);
        while start_ms <= to {
            if Instant::now() >= self.deadline {
                let end = aklight_app::format::format_time(start_ms);
                self.response.incomplete = Some(format!(
                    "the query is slow, so the time after {end} was not examined"
                ));
                break;
            }

            let end_ms =
                to.min(start_ms.saturating_add(step_ms.saturating_mul(STEPS_PER_QUERY - 1)));
            let steps = EvalSteps::new(
                start_ms.cast_signed(),
                end_ms.cast_signed(),
                step_ms.cast_signed(),
            )?;

            let mut samples = Vec::new();
            let step_budget = reader.budget().child(usize::MAX);
            for series in query.range_query(steps, reader, &mut Annotations::default())? {
                let bytes = series.values.iter().flatten().count() * 2 * size_of::<QuerySample>();
                step_budget
                    .charge(bytes)
                    .map_err(aklight_promql::Error::from)?;
                let values = steps
                    .times()
                    .zip(series.values)
                    .filter_map(|(ms, value)| Some((ms.cast_unsigned(), value?)));
                samples.extend(values.map(|(ms, value)| QuerySample {
                    labels: series.labels.clone(),
                    ms,
                    value,
                }));
            }

            self.preview
                .process_results(steps.times().map(i64::cast_unsigned), samples)
                .map_err(|error| Problem::new(StatusCode::CONFLICT, error).with_field("expr"))?;
            start_ms = start_ms.saturating_add(step_ms.saturating_mul(STEPS_PER_QUERY));
        }
        Ok(())
    }

    fn replay_samples(&mut self, reader: &HistoryReader, pattern: &Pattern) -> Result<(), Problem> {
        let from = self.response.from.cast_signed();
        let to = self.response.to.cast_signed();
        let field = self.preview.field().map(str::to_owned);
        let mut topics = Vec::new();
        reader
            .last_rows(pattern, from..=to, &|_, _| true)?
            .read(&mut |topic, _, payload| {
                let has_field = field
                    .as_ref()
                    .is_none_or(|field| aklight_common::metrics::field(payload, field).is_some());
                topics.push((topic.to_owned(), has_field));
                true
            })?;

        let request = ChartRequest {
            patterns: vec![pattern.clone()],
            fields: Vec::from_iter(field),
            range: from..to,
            points: STEPS,
            clock_offset_ms: 0,
        };

        // Without a chart, as for a text or too many lines, every topic is replayed.
        let lines = reader
            .chart(&request)
            .map(|chart| chart.series)
            .unwrap_or_default();
        let starts: HashMap<_, _> = lines
            .iter()
            .map(|line| (&line.topic, self.preview.first_relevant_ms(&line.points)))
            .collect();
        let topics_with_field = topics
            .iter()
            .filter(|(topic, has_field)| *has_field || starts.contains_key(topic))
            .count();
        self.response.topics = Some(topics_with_field);

        let mut skipped = 0;
        for (name, _) in &topics {
            let Some(start_ms) = starts.get(name).copied().unwrap_or(Some(from)) else {
                continue;
            };
            if Instant::now() >= self.deadline {
                skipped += 1;
                continue;
            }
            let (Ok(topic), Ok(pattern)) = (Topic::new(name), Pattern::new(name)) else {
                skipped += 1;
                continue;
            };

            reader
                .rows(
                    &pattern,
                    start_ms.max(from)..=to,
                    &PartitionOffsets::default(),
                )?
                .read(&mut |_, ms, payload| {
                    self.preview
                        .process_sample(&topic, ms.cast_unsigned(), payload);
                    reader.budget().check().is_ok()
                })?;
            self.preview.end_topic(self.response.to);
        }

        if skipped > 0 {
            self.response.incomplete = Some(format!(
                "{skipped} topics were not examined, because that takes too long: narrow the pattern"
            ));
        }
        Ok(())
    }

    fn replay_records(
        &mut self,
        store: &StoreHandle,
        pattern: &Pattern,
        budget: &Budget,
    ) -> Result<(), Problem> {
        let period = self.response.from * 1000..u64::MAX;
        let mut by_topic = BTreeMap::<String, Vec<_>>::new();
        let mut bytes = 0;
        let mut reader =
            store.time_range_reader(std::slice::from_ref(pattern), period.start, READ_BYTES_MAX)?;
        let is_complete = reader.read(&period, &mut |_, _, record: &Record<'_>| {
            bytes += record.payload.len() + size_of::<(u64, Vec<u8>)>();
            if bytes <= READ_BYTES_MAX {
                by_topic
                    .entry(record.topic.to_owned())
                    .or_default()
                    .push((record.time_us / 1000, record.payload.to_vec()));
            }
        })?;
        if !is_complete || bytes > READ_BYTES_MAX {
            self.response.incomplete = Some(
                "not all records of the week were examined, because they are too many or some are lost"
                    .to_owned(),
            );
        }

        self.response.topics = Some(by_topic.len());
        for (name, mut records) in by_topic {
            let topic = Topic::new(&name).map_err(|error| FieldError::new("match", error))?;
            records.sort_by_key(|(ms, _)| *ms);
            for (ms, payload) in &records {
                budget.check().map_err(aklight_promql::Error::from)?;
                self.preview.process_sample(&topic, *ms, payload);
            }
            self.preview.end_topic(self.response.to);
        }
        Ok(())
    }
}
