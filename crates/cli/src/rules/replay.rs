//! Reads what a backtest needs from the brokers.
//!
//! Threshold rules get the samples of the series store as rows, and all other records from the log. PromQL rules get
//! the results of range queries, at the times for which a consumer would have evaluated them.
//!
//! The preview of the HTTP API reads differently. It has one rule, so it can take one topic after the other and skip
//! those that cannot fire. A backtest must merge all topics by time, because the labels of containers change its rules.

use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;

use aklight_cli_support::merge_reader::{MergeReader, MergedRecord, StartPosition};
use aklight_client::{Client, ConnectionPool, HistoryRequest};
use aklight_common::budget::Budget;
use aklight_common::{PartitionOffsets, Pattern, Topic, series};
use aklight_protocol::monitoring::topics;
use aklight_protocol::wire::HistoryScope;
use aklight_rules::RuleSet;
use aklight_rules::backtest::{Backtest, BacktestAlert};
use aklight_rules::query::{QueryRule, RuleGroup, recording_dependencies};
use anyhow::{anyhow, bail};

/// The rows of this many milliseconds are in memory at a time, to be sorted by time.
const WINDOW_MS: u64 = 600_000;

/// The number of evaluations in one range query.
const STEPS_PER_QUERY: u64 = 500;

/// The topics whose records the series store represents completely.
const STORED_PREFIXES: [&str; 2] = [topics::SAMPLES_PREFIX, series::PREFIX];

/// The result of a backtest.
#[derive(Default)]
pub struct ReplayReport {
    /// The number of records and rows that threshold rules were given.
    pub records: u64,
    /// Ordered by time.
    pub alerts: Vec<BacktestAlert>,
    pub label_errors: Vec<String>,
    /// Why rules could not be tested.
    pub rule_errors: Vec<String>,
}

/// Replays the time since `from`. Threshold rules read only topics that match `scope`.
pub async fn replay(
    client: Client,
    pool: &ConnectionPool,
    rules: RuleSet,
    from: StartPosition,
    scope: &Pattern,
) -> anyhow::Result<ReplayReport> {
    let mut log = MergeReader::open(client, scope, from, None).await?;
    let mut next = log.next().await?;
    let now_ms = pool.time_ms().await?;
    let from_ms = match from {
        StartPosition::Time(ms) => ms,
        StartPosition::Offset(0) => 0,
        _ => next.as_ref().map_or(now_ms, |record| record.arrival_ms),
    };
    let days = pool
        .days()
        .await?
        .into_iter()
        .map(|day| from_ms.max(*day.start())..=now_ms.min(*day.end()));
    let days: Vec<_> = days.filter(|day| !day.is_empty()).collect();

    let mut report = ReplayReport::default();
    let mut backtest = Backtest::new(rules.clone());
    let patterns = row_patterns(&rules, scope)?;

    // Users' topics may have texts and nested fields that only the log keeps, so rows are used only before its records.
    let mut first_in_log = HashMap::<Topic, u64>::new();
    let windows: Vec<_> = days
        .iter()
        .flat_map(|day| split(day, WINDOW_MS))
        .map(Some)
        .collect();
    let query_rules: usize = rules.groups.iter().map(|group| group.rules.len()).sum();
    let length = windows.len() + 1 + query_rules;
    let progress =
        crate::progress::start("{spinner} {bar:30} {percent}%  {elapsed}", length as u64)?;

    for window in windows.into_iter().chain([None]) {
        progress.inc(1);
        let mut records = Vec::new();
        while let Some(MergedRecord {
            arrival_ms,
            message,
        }) = next.take_if(|record| {
            window
                .as_ref()
                .is_none_or(|window| record.arrival_ms <= *window.end())
        }) {
            let is_stored = STORED_PREFIXES
                .iter()
                .any(|prefix| message.topic.as_str().starts_with(prefix));
            if !is_stored {
                first_in_log
                    .entry(message.topic.clone())
                    .or_insert(arrival_ms);
                records.push((arrival_ms, message.topic, message.payload.to_vec()));
            }
            next = log.next().await?;
        }

        let mut rows = match &window {
            Some(window) => fetch_rows(pool, &patterns, window).await?,
            None => BTreeMap::new(),
        };
        rows.retain(|(ms, topic), _| first_in_log.get(topic).is_none_or(|first_ms| ms < first_ms));
        records.extend(
            rows.into_iter()
                .map(|((ms, topic), payload)| (ms, topic, payload)),
        );
        records.sort_by_key(|(ms, _, _)| *ms);
        report.records += records.len() as u64;
        for (ms, topic, payload) in &records {
            report
                .alerts
                .extend(backtest.process_record(topic, payload, *ms));
        }
    }

    report.label_errors = backtest.label_errors().to_vec();

    let times = days.first().map_or(now_ms, |day| *day.start())..=now_ms;
    for group in &rules.groups {
        for rule in &group.rules {
            progress.inc(1);
            match replay_query(pool, &rules, group, rule, &times).await {
                Ok(alerts) => report.alerts.extend(alerts),
                Err(error) => report.rule_errors.push(format!(
                    "rule {} was not tested: {error}",
                    rule.definition.name
                )),
            }
        }
    }

    report.alerts.sort_by_key(|event| event.alert.at_ms);
    Ok(report)
}

/// Returns the payloads of the rows in a window, by their time and topic. A row that matches two patterns appears once.
async fn fetch_rows(
    pool: &ConnectionPool,
    patterns: &[Pattern],
    window: &RangeInclusive<u64>,
) -> anyhow::Result<BTreeMap<(u64, Topic), Vec<u8>>> {
    let mut rows = BTreeMap::new();
    for pattern in patterns {
        let request = HistoryRequest::new(
            pattern.clone(),
            window.clone(),
            HistoryScope::Before(PartitionOffsets::default()),
        );
        for row in pool.history(&request).await? {
            rows.insert((row.ms, row.topic), row.payload);
        }
    }
    Ok(rows)
}

/// Returns the patterns of the rows that the threshold rules and the labels of containers may need.
fn row_patterns(rules: &RuleSet, scope: &Pattern) -> anyhow::Result<Vec<Pattern>> {
    let metrics = Pattern::new("metrics/#")?;
    let mut patterns = Vec::<Pattern>::new();
    let samples = Pattern::new(topics::ALL_SAMPLES)?;
    let rule_patterns = rules.list.iter().map(|rule| &rule.pattern);
    for pattern in std::iter::once(&samples).chain(rule_patterns) {
        if let Some(in_metrics) = pattern.intersection(&metrics)
            && let Some(needed) = in_metrics.intersection(scope)
            && !patterns.iter().any(|listed| listed.covers(&needed))
        {
            patterns.push(needed);
        }
    }
    Ok(patterns)
}

fn split(
    times: &RangeInclusive<u64>,
    length_ms: u64,
) -> impl Iterator<Item = RangeInclusive<u64>> + use<> {
    let end_ms = *times.end();
    times
        .clone()
        .step_by(usize::try_from(length_ms).unwrap_or(usize::MAX))
        .map(move |ms| ms..=ms.saturating_add(length_ms - 1).min(end_ms))
}

async fn replay_query(
    pool: &ConnectionPool,
    rules: &RuleSet,
    group: &RuleGroup,
    rule: &QueryRule,
    times: &RangeInclusive<u64>,
) -> anyhow::Result<Vec<BacktestAlert>> {
    let Some(own) = rules
        .list
        .iter()
        .find(|listed| rule.is_evaluated_for(listed))
    else {
        return Ok(Vec::new());
    };
    for position in recording_dependencies(&rules.groups, rule) {
        let other = &rules.groups[position.group].rules[position.rule].definition;
        let length_ms = times.end() - times.start() + 1;
        let stored = format!(
            "count_over_time({{__name__={:?}}}[{length_ms}ms])",
            other.name
        );
        let samples = pool.query(&stored, *times.end()..=*times.end(), 1).await?;
        if samples.is_empty() {
            bail!(
                "it reads {}, for which its recording rule has stored nothing in this time",
                other.name
            );
        }
    }

    let mut backtest = Backtest::new(RuleSet {
        list: vec![own.clone()],
        quiet_hours: rules.quiet_hours.clone(),
        ..RuleSet::default()
    });
    let step_ms = group.interval_ms;

    let mut alerts = Vec::new();
    let aligned = times.start().next_multiple_of(step_ms)..=*times.end();
    for part in split(&aligned, step_ms.saturating_mul(STEPS_PER_QUERY)) {
        let samples = pool
            .query(&rule.definition.expr, part.clone(), step_ms)
            .await?;
        let times = split(&part, step_ms).map(|step| *step.start());
        alerts.extend(
            backtest
                .process_results((group, rule), times, samples, &Budget::unlimited())
                .map_err(|error| anyhow!(error))?,
        );
    }
    Ok(alerts)
}
