//! Evaluates the PromQL rules and those of probes for the times at which no consumer could, once the agents have sent
//! the samples that they have kept.
//!
//! The status of each group has the progress of all groups, so an outage is known after a restart and a takeover.
//!
//! Invariant: an outage stays in the progress until the engine has received its alerts, or it is a day old.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use aklight_app::format::format_time;
use aklight_client::{ClientError, QuerySample};
use aklight_common::sample::STALE;
use aklight_common::series::RecordHeader;
use aklight_protocol::monitoring::MonitoringTopic;
use aklight_protocol::rule_groups::{EvaluationProgress, GroupStatus, Outage};
use aklight_protocol::wire::ErrorCode;
use aklight_rules::evaluator::outage_replay::OutageReplay;
use aklight_rules::query::{
    QueryRule, RuleGroup, RulePosition, limit_alerts, recording_dependencies,
};
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use super::probe_replay::BUILT_IN_RULE;
use super::{QueryResult, RunnerState, count_query, describe, evaluation_time_ms, record_header};

/// How much longer than the shortest interval the time between two evaluations may be, in milliseconds.
const LATENESS_MS_MAX: u64 = 5_000;

/// Only this much of an outage is evaluated, as for log rules.
pub(super) const OUTAGE_MS_MAX: u64 = 86_400_000;

/// Further outages extend the last one, which limits the size of a status.
const OUTAGES_MAX: usize = 16;

/// An evaluation that is this much older than the last one shows that the clock was set back, in milliseconds. A slow
/// group or another broker's clock explain less.
const CLOCK_STEP_MS_MIN: u64 = 300_000;

/// Agents send their spooled samples at least this many times as fast as they have measured them.
const SPOOL_SPEEDUP_MIN: u64 = 20;

/// The limits of the wait for these samples, in milliseconds. Agents try to connect every five seconds, and the engine
/// remembers for ten minutes which alerts it has reported since the outage.
const SPOOL_WAIT_MS_MIN: u64 = 20_000;
const SPOOL_WAIT_MS_MAX: u64 = 300_000;

/// The number of evaluations in one range query, until one fails.
const STEPS_PER_QUERY: u64 = 128;

/// A time is evaluated only if a metric of the rule has a sample that is at most this old, in milliseconds, or as old as
/// the group's interval. If nothing was measured, PromQL would repeat the last values for five minutes, and `time()`
/// would advance without them.
const SAMPLE_AGE_MS_MAX: u64 = 60_000;

/// A rule is given up when its query is rejected for this many times, so that the other rules get their turn.
const FAILURES_MAX: u32 = 64;

/// The limits of the delay before the pending rules are evaluated again. It grows, because each attempt reads the outage
/// from its beginning.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(15);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(240);

/// From this age of an outage on, the alerts of its readable times do not wait for the others. A cluster repairs a
/// corrupt block within minutes, and a single broker never does.
const REPAIR_WAIT: Duration = Duration::from_hours(1);

/// What has not been evaluated for all of an outage.
struct PendingReplay {
    outage: Outage,
    planned: Instant,
    /// A rule comes after the recording rules that it reads.
    rules: Vec<PendingRule>,
}

struct PendingRule {
    /// `None` stands for all rules of probes, which share their queries.
    position: Option<RulePosition>,
    /// Whether its readable times are evaluated. Only the last phase does that again, because it repeats their alerts.
    is_partly_evaluated: bool,
}

/// What a replay does about the times that cannot be read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReplayPhase {
    /// It waits for them.
    Waiting,
    /// It evaluates the other times once, and goes on waiting.
    Overdue,
    /// It evaluates what can be read now, and gives up the rest.
    Last,
}

impl PendingReplay {
    /// `age_ms` is the time since the end of the outage.
    fn phase(&self, age_ms: u64) -> ReplayPhase {
        // The outage may have grown old while no consumer ran.
        if age_ms >= OUTAGE_MS_MAX && self.planned.elapsed() >= REPAIR_WAIT {
            ReplayPhase::Last
        } else if Duration::from_millis(age_ms) >= REPAIR_WAIT {
            ReplayPhase::Overdue
        } else {
            ReplayPhase::Waiting
        }
    }
}

/// One evaluation of a rule for an outage.
#[derive(Clone, Copy)]
pub(super) struct ReplayAttempt {
    pub outage: Outage,
    /// Whether the times that cannot be read are left out. Otherwise the attempt fails.
    may_skip: bool,
}

/// For which times an attempt has evaluated a rule.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EvaluatedTimes {
    All,
    Readable,
}

/// Returns how long agents may need to send the samples of an outage, in milliseconds.
fn spool_wait_ms(outage: Outage) -> u64 {
    let duration_ms = outage.end_ms.saturating_sub(outage.start_ms);
    (duration_ms / SPOOL_SPEEDUP_MIN).clamp(SPOOL_WAIT_MS_MIN, SPOOL_WAIT_MS_MAX)
}

/// Returns until when the current evaluations may have lacked the spooled samples of an outage.
pub(super) fn complete_ms(outage: Outage) -> u64 {
    outage.end_ms + spool_wait_ms(outage)
}

/// Notes that a rule was evaluated. A longer pause than `pause_ms_max` is an outage.
fn advance(progress: &mut EvaluationProgress, now_ms: u64, pause_ms_max: u64) {
    let last_ms = progress.evaluated_ms;
    if now_ms < last_ms && last_ms - now_ms < CLOCK_STEP_MS_MIN {
        return;
    }
    progress.evaluated_ms = now_ms;
    if last_ms == 0 || now_ms.saturating_sub(last_ms) <= pause_ms_max {
        return;
    }

    let mut start_ms = last_ms;
    if progress.outages.len() >= OUTAGES_MAX
        && let Some(last) = progress.outages.pop()
    {
        start_ms = last.start_ms;
    }
    progress.outages.push(Outage {
        start_ms: start_ms.max(now_ms.saturating_sub(OUTAGE_MS_MAX)),
        end_ms: now_ms,
    });
}

/// Returns a query for the series of a selector that have a sample that is at most `age_ms` old, or are slow.
///
/// A slow series has not had two samples within a minute. The gaps between its samples are normal, so its values count
/// for the five minutes in which PromQL repeats them.
fn measured_series(selector: &str, age_ms: u64) -> String {
    let samples_per_minute = format!("max_over_time(count_over_time({selector}[1m])[6m:30s])");
    let slow = format!("{selector} and {samples_per_minute} == 1");
    format!("last_over_time({selector}[{age_ms}ms]) or ({slow})")
}

/// The results of a query for the multiples of an interval, which are read a part at a time.
pub(super) struct RangeQuery<'a> {
    state: &'a RunnerState,
    attempt: ReplayAttempt,
    /// The rule that a warning names.
    rule_name: &'a str,
    expr: &'a str,
    /// A query that has a result for the times at which `expr` is evaluated.
    condition: String,
    /// Later times are evaluated without `condition`, as the current evaluations are.
    condition_until_ms: u64,
    interval_ms: u64,
    /// The times that have not been requested.
    times_ms: RangeInclusive<u64>,
    steps: u64,
    failures: u32,
    /// See [`Self::with_catch_up`]. It happens once, because a rule may be slower than its interval.
    catch_up_since_ms: Option<u64>,
    /// The times that were left out since the last readable one.
    skipped_ms: Option<RangeInclusive<u64>>,
    pub evaluated_times: EvaluatedTimes,
    results: BTreeMap<u64, Vec<QuerySample>>,
}

impl<'a> RangeQuery<'a> {
    pub(super) fn new(
        state: &'a RunnerState,
        attempt: ReplayAttempt,
        rule_name: &'a str,
        expr: &'a str,
        times_ms: RangeInclusive<u64>,
        interval_ms: u64,
    ) -> Self {
        Self {
            state,
            attempt,
            rule_name,
            expr,
            condition: "vector(1)".to_owned(),
            condition_until_ms: u64::MAX,
            interval_ms,
            times_ms,
            steps: STEPS_PER_QUERY,
            failures: 0,
            catch_up_since_ms: None,
            skipped_ms: None,
            evaluated_times: EvaluatedTimes::All,
            results: BTreeMap::new(),
        }
    }

    /// Evaluates a rule for the times at which its metrics were measured. `times_ms` begins at a multiple of the group's
    /// interval.
    fn from_rule(
        state: &'a RunnerState,
        attempt: ReplayAttempt,
        group: &RuleGroup,
        rule: &'a QueryRule,
        times_ms: RangeInclusive<u64>,
    ) -> Self {
        let name = &rule.definition.name;
        let expr = &rule.definition.expr;
        let mut query = Self::new(state, attempt, name, expr, times_ms, group.interval_ms);
        if !rule.metric_names.is_empty() {
            let age_ms = SAMPLE_AGE_MS_MAX.max(group.interval_ms);
            query.condition = count_query(rule, |selector| measured_series(&selector, age_ms));
        }
        query
    }

    /// Adds the times that pass while the others are read. Otherwise an alert that has ended meanwhile would be reported
    /// as firing.
    pub(super) fn with_catch_up(mut self) -> Self {
        self.catch_up_since_ms = Some(self.state.replay_end_ms(self.attempt.outage));
        self
    }

    /// Returns the next time and its result. A time for which the query is rejected is left out, as in a current
    /// evaluation.
    ///
    /// # Errors
    /// When no broker can answer now.
    pub(super) async fn next(&mut self) -> Result<Option<(u64, Vec<QuerySample>)>, ClientError> {
        while self.results.is_empty() && self.failures < FAILURES_MAX {
            if let Some(since_ms) = self.catch_up_since_ms.take_if(|_| self.times_ms.is_empty()) {
                let elapsed_ms = self
                    .state
                    .replay_end_ms(self.attempt.outage)
                    .saturating_sub(since_ms);
                self.times_ms = *self.times_ms.start()..=self.times_ms.end() + elapsed_ms;
            }
            if self.times_ms.is_empty() {
                break;
            }
            self.read().await?;
        }
        self.end_skipping();
        Ok(self.results.pop_first())
    }

    async fn read(&mut self) -> Result<(), ClientError> {
        let first_ms = *self.times_ms.start();
        let end_ms = *self.times_ms.end();
        let further_steps = (self.steps - 1).min((end_ms - first_ms) / self.interval_ms);
        let last_ms = first_ms + further_steps * self.interval_ms;

        match self.query(first_ms..=last_ms).await {
            Ok(results) => {
                self.results = results;
                self.end_skipping();
            }
            Err(error) if is_unavailable(&error) && !self.attempt.may_skip => {
                return Err(error);
            }
            // The limits of a query apply to all its steps together, and one step that cannot be read fails all.
            Err(_) if self.steps > 1 => {
                self.steps /= 2;
                return Ok(());
            }
            Err(error) if is_unavailable(&error) => self.skip(first_ms, error).await?,
            Err(error) if error.is_retryable() => return Err(error),
            Err(error) => {
                self.failures += 1;
                if self.failures == 1 {
                    warn_of_failure(self.rule_name, &describe(error));
                }
            }
        }
        self.times_ms = last_ms.saturating_add(self.interval_ms)..=end_ms;
        Ok(())
    }

    /// Leaves out a time that is unavailable, if the present is not. With an offline partition, all times would be left
    /// out, and each would take seconds.
    async fn skip(&mut self, at_ms: u64, error: ClientError) -> Result<(), ClientError> {
        let now_ms = self.state.progress.borrow().evaluated_ms;
        let current = self.query(now_ms..=now_ms).await;
        if current.is_err_and(|error| error.is_retryable()) {
            return Err(error);
        }

        let start_ms = self
            .skipped_ms
            .take()
            .map_or(at_ms, |earlier| *earlier.start());
        self.skipped_ms = Some(start_ms..=at_ms);
        self.evaluated_times = EvaluatedTimes::Readable;
        Ok(())
    }

    /// Reports the times that were left out, if there are any, and goes back to long queries.
    fn end_skipping(&mut self) {
        if let Some(skipped_ms) = self.skipped_ms.take() {
            let from = format_time(*skipped_ms.start());
            let to = format_time(*skipped_ms.end());
            let error = format!("its samples cannot be read for the times from {from} to {to}");
            warn_of_delay(self.rule_name, &error);
            self.steps = STEPS_PER_QUERY;
        }
    }

    /// Returns the result for each time that is evaluated.
    async fn query(
        &self,
        times_ms: RangeInclusive<u64>,
    ) -> Result<BTreeMap<u64, Vec<QuerySample>>, ClientError> {
        let counts = self
            .state
            .pool
            .query(&self.condition, times_ms.clone(), self.interval_ms)
            .await?;
        let mut results: BTreeMap<_, _> =
            counts.iter().map(|count| (count.ms, Vec::new())).collect();
        let steps_ms = times_ms.clone().step_by(self.interval_ms as usize);
        let later_ms = steps_ms.filter(|ms| *ms > self.condition_until_ms);
        results.extend(later_ms.map(|ms| (ms, Vec::new())));
        if results.is_empty() {
            return Ok(results);
        }

        for sample in self
            .state
            .pool
            .query(self.expr, times_ms, self.interval_ms)
            .await?
        {
            if let Some(result) = results.get_mut(&sample.ms) {
                result.push(sample);
            }
        }
        Ok(results)
    }
}

pub(super) fn warn_of_failure(rule: &str, error: &str) {
    warn!(
        rule,
        error, "a rule cannot be evaluated for all of an outage"
    );
}

fn is_unavailable(error: &ClientError) -> bool {
    error.code() == Some(ErrorCode::Unavailable)
}

fn warn_of_delay(rule: &str, error: &str) {
    warn!(rule, error, "a rule cannot be evaluated for an outage yet");
}

impl RunnerState {
    /// Reads the progress of the earlier runs, if that has not been done.
    ///
    /// # Errors
    /// When no broker can answer now.
    pub(super) async fn load_progress(&self, now_ms: u64) -> Result<(), ClientError> {
        let load = async || {
            match self.stored_progress(now_ms).await {
                Ok(stored) => self.progress.send_modify(|progress| *progress = stored),
                Err(error) if error.is_retryable() => return Err(error),
                Err(error) => {
                    warn!(%error, "PromQL rules are not evaluated for the time before this start")
                }
            }
            Ok(())
        };
        self.progress_loaded.get_or_try_init(load).await.copied()
    }

    async fn stored_progress(&self, now_ms: u64) -> Result<EvaluationProgress, ClientError> {
        if !self.publishes {
            return Ok(EvaluationProgress::default());
        }
        let topics = MonitoringTopic::RuleGroupStatus {
            consumer: &self.consumer,
            group: "+",
        };
        let records = self.pool.last(&topics.pattern()?).await?;

        // The statuses of removed groups remain, also if they were stored while the clock was ahead.
        let newest = records
            .iter()
            .filter_map(|record| serde_json::from_slice::<GroupStatus>(&record.payload).ok())
            .map(|status| status.progress)
            .filter(|progress| progress.evaluated_ms < now_ms + CLOCK_STEP_MS_MIN)
            .max_by_key(|progress| progress.evaluated_ms);

        // Any key with the role of a consumer may have written the record.
        let mut progress = newest.unwrap_or_default();
        progress.outages.retain(|outage| {
            outage.end_ms < now_ms + CLOCK_STEP_MS_MIN
                && outage.end_ms.abs_diff(outage.start_ms) <= OUTAGE_MS_MAX
        });
        progress.outages.truncate(OUTAGES_MAX);
        Ok(progress)
    }

    /// Notes that a rule was evaluated at `now_ms`, by the broker's clock.
    pub(super) fn note_evaluation(&self, now_ms: u64) {
        let intervals_ms = self.groups.iter().map(|group| group.interval_ms);
        let pause_ms_max = intervals_ms.min().unwrap_or_default() + LATENESS_MS_MAX;
        self.progress
            .send_modify(|progress| advance(progress, now_ms, pause_ms_max));
    }

    /// Evaluates the rules for one outage after the other, forever.
    pub(super) async fn replay_outages(self: Arc<Self>) {
        // Agents may have lost their connections together with this consumer, also long after a stored outage.
        sleep(Duration::from_millis(SPOOL_WAIT_MS_MIN)).await;

        let mut changes = self.progress.subscribe();
        let mut unfinished: Vec<PendingReplay> = Vec::new();
        loop {
            // `self` has the sender.
            let _ = changes
                .wait_for(|progress| !progress.outages.is_empty())
                .await;
            let outages = changes.borrow().outages.clone();

            let mut earlier = std::mem::take(&mut unfinished);
            for outage in outages {
                let begun = earlier.extract_if(.., |old| old.outage == outage).next();
                let mut pending = begun.unwrap_or_else(|| self.plan_replay(outage));
                let age_ms = changes.borrow().evaluated_ms.saturating_sub(outage.end_ms);
                let wait_ms = spool_wait_ms(outage).saturating_sub(age_ms);
                sleep(Duration::from_millis(wait_ms)).await;

                let phase = pending.phase(age_ms);
                self.replay(&mut pending, phase).await;

                let from = format_time(outage.start_ms);
                let to = format_time(outage.end_ms);
                if pending.rules.is_empty() {
                    info!(from, to, "finished evaluating the rules for an outage");
                } else if phase == ReplayPhase::Last {
                    warn!(from, to, "gave up evaluating some rules for an outage");
                } else {
                    unfinished.push(pending);
                    continue;
                }

                // All places are free only when the engine has taken the results.
                let _ = self.results.reserve_many(self.results.max_capacity()).await;
                self.progress
                    .send_modify(|progress| progress.outages.retain(|other| *other != outage));
            }

            if let Some(newest) = unfinished.last() {
                let delay = newest.planned.elapsed() / 10;
                sleep(delay.clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX)).await;
            }
        }
    }

    fn rule_at(&self, position: RulePosition) -> &QueryRule {
        &self.groups[position.group].rules[position.rule]
    }

    /// Selects the alerting rules, the recording rules that they read, and the rules of probes.
    fn plan_replay(&self, outage: Outage) -> PendingReplay {
        let mut alerting = Vec::new();
        let mut recording = BTreeSet::new();
        for (group_index, group) in self.groups.iter().enumerate() {
            for (rule_index, rule) in group.rules.iter().enumerate() {
                let dependencies = recording_dependencies(&self.groups, rule);
                // The outage itself explains missing samples, as it does for a rule with `absent`.
                let calls_absent = rule.calls_absent
                    || dependencies
                        .iter()
                        .any(|position| self.rule_at(*position).calls_absent);
                if rule.definition.alert_id.is_some() && !calls_absent {
                    alerting.push(RulePosition {
                        group: group_index,
                        rule: rule_index,
                    });
                    recording.extend(dependencies);
                }
            }
        }

        // A rule has more dependencies than each of its dependencies has.
        let mut rules = Vec::from_iter(recording);
        rules.sort_by_cached_key(|position| {
            recording_dependencies(&self.groups, self.rule_at(*position)).len()
        });
        rules.extend(alerting);

        let positions = rules.into_iter().map(Some).chain([None]);
        let rules = positions.map(|position| PendingRule {
            position,
            is_partly_evaluated: false,
        });
        PendingReplay {
            outage,
            planned: Instant::now(),
            rules: rules.collect(),
        }
    }

    /// Evaluates the pending rules. A rule stays pending until it and its recording rules could be read for all times.
    async fn replay(self: &Arc<Self>, pending: &mut PendingReplay, phase: ReplayPhase) {
        for mut rule in std::mem::take(&mut pending.rules) {
            let inputs = self.pending_inputs(&rule, &pending.rules);
            let has_all_inputs = inputs.is_empty();
            let has_readable_inputs = inputs.iter().all(|input| input.is_partly_evaluated);
            // Samples that were recorded from a part of their input could not be corrected.
            let needs_all_inputs = rule
                .position
                .is_some_and(|position| self.rule_at(position).definition.alert_id.is_none());

            let may_skip = match phase {
                ReplayPhase::Waiting => false,
                ReplayPhase::Overdue => {
                    !rule.is_partly_evaluated && (has_all_inputs || !needs_all_inputs)
                }
                ReplayPhase::Last => true,
            };
            if has_all_inputs || (may_skip && has_readable_inputs) {
                let attempt = ReplayAttempt {
                    outage: pending.outage,
                    may_skip,
                };
                match self.replay_rule(rule.position, attempt).await {
                    Some(EvaluatedTimes::All) if has_all_inputs => continue,
                    Some(_) => rule.is_partly_evaluated = true,
                    None => {}
                }
            }
            pending.rules.push(rule);
        }
    }

    /// Returns those of `pending` whose samples a rule reads.
    fn pending_inputs<'a>(
        &self,
        rule: &PendingRule,
        pending: &'a [PendingRule],
    ) -> Vec<&'a PendingRule> {
        let Some(position) = rule.position else {
            return Vec::new();
        };
        let dependencies = recording_dependencies(&self.groups, self.rule_at(position));
        pending
            .iter()
            .filter(|other| {
                other
                    .position
                    .is_some_and(|other| dependencies.contains(&other))
            })
            .collect()
    }

    /// Returns `None`, with a warning, if no broker can answer now.
    async fn replay_rule(
        self: &Arc<Self>,
        position: Option<RulePosition>,
        attempt: ReplayAttempt,
    ) -> Option<EvaluatedTimes> {
        let Some(position) = position else {
            let replayed = self.replay_probes(attempt).await;
            return replayed
                .map_err(|error| warn_of_delay(BUILT_IN_RULE, &error))
                .ok();
        };

        let rule = self.rule_at(position);
        let replayed = if rule.definition.alert_id.is_some() {
            self.replay_alerts(position.group, rule, attempt).await
        } else {
            self.replay_recording(&self.groups[position.group], rule, attempt)
                .await
        };
        replayed
            .map_err(|error| warn_of_delay(&rule.definition.name, &describe(error)))
            .ok()
    }

    /// Returns the time until which a replay evaluates the rules. A late one must find out which alerts have ended
    /// since the outage, or it would report them as firing.
    pub(super) fn replay_end_ms(&self, outage: Outage) -> u64 {
        let evaluated_ms = self.progress.borrow().evaluated_ms;
        evaluated_ms.clamp(complete_ms(outage), outage.end_ms + 2 * OUTAGE_MS_MAX)
    }

    /// Stores the samples that a recording rule has missed. Fails only if no broker can answer now.
    async fn replay_recording(
        &self,
        group: &RuleGroup,
        rule: &QueryRule,
        attempt: ReplayAttempt,
    ) -> Result<EvaluatedTimes, ClientError> {
        let outage = attempt.outage;
        // The evaluations for the first and the last of these times have run.
        let first_ms = evaluation_time_ms(group, outage.start_ms);
        let last_ms = evaluation_time_ms(group, outage.end_ms);
        let mut query = RangeQuery::from_rule(self, attempt, group, rule, first_ms..=last_ms);

        let mut previous = BTreeSet::new();
        while let Some((at_ms, result)) = query.next().await? {
            let mut samples = match rule.record(group, result) {
                Ok(samples) => samples,
                Err(error) => {
                    warn_of_failure(&rule.definition.name, &error);
                    break;
                }
            };
            let fields = samples.keys().cloned().collect();
            if at_ms == first_ms || at_ms == last_ms {
                samples.clear();
            }
            samples.extend(
                previous
                    .difference(&fields)
                    .map(|field| (String::clone(field), STALE.into())),
            );
            previous = fields;

            // Threshold rules have already seen newer samples.
            let header = RecordHeader {
                imported: true,
                ..record_header(at_ms, group.interval_ms)
            };
            match self.store_samples(&group.name, header, &samples).await {
                Ok(()) => {}
                Err(error) if error.is_retryable() => return Err(error),
                // An earlier replay may have stored other values for this time.
                Err(error) => debug!(%error, at_ms, "recorded samples of an outage are refused"),
            }
        }
        Ok(query.evaluated_times)
    }

    /// Sends the alerts of a rule to the engine. Fails only if no broker can answer now.
    async fn replay_alerts(
        self: &Arc<Self>,
        group_index: usize,
        rule: &QueryRule,
        attempt: ReplayAttempt,
    ) -> Result<EvaluatedTimes, ClientError> {
        let Some(alerting_rule) = rule.alerting_rule() else {
            return Ok(EvaluatedTimes::All);
        };
        let outage = attempt.outage;
        let group = &self.groups[group_index];
        let start_ms = evaluation_time_ms(group, outage.start_ms);
        let lookback_ms =
            (rule.definition.for_ms.min(OUTAGE_MS_MAX) + 1).next_multiple_of(group.interval_ms);
        let times_ms = start_ms.saturating_sub(lookback_ms)
            ..=evaluation_time_ms(group, self.replay_end_ms(outage));
        let mut query = RangeQuery::from_rule(self, attempt, group, rule, times_ms).with_catch_up();
        // The outage does not explain why a series is missing afterwards.
        query.condition_until_ms = complete_ms(outage);

        let mut replay = OutageReplay::new(alerting_rule, start_ms..=complete_ms(outage));
        let mut first_error = None;
        while let Some((at_ms, mut result)) = query.next().await? {
            let completeness = limit_alerts(&mut result);
            let evaluation = self.to_evaluation(group_index, rule, at_ms, result).await;
            let applied = evaluation.and_then(|evaluation| replay.apply(&evaluation));
            first_error = first_error.or(applied.and(completeness).err());
        }
        if let Some(error) = first_error {
            warn_of_failure(&rule.definition.name, &error);
        }

        // The receiver is closed only together with this task.
        let _ = self.results.send(QueryResult::Outage(replay.into())).await;
        Ok(query.evaluated_times)
    }
}

#[cfg(test)]
#[expect(clippy::single_range_in_vec_init, reason = "an outage is a range")]
mod tests {
    use super::*;

    const START_MS: u64 = 10 * OUTAGE_MS_MAX;

    /// Returns the outages, in seconds since `START_MS`, after evaluations at these seconds.
    fn outages(seconds: impl IntoIterator<Item = u64>) -> Vec<RangeInclusive<u64>> {
        let mut progress = EvaluationProgress::default();
        for second in seconds {
            advance(&mut progress, START_MS + second * 1000, 20_000);
        }
        let to_seconds = |ms: u64| (ms - START_MS) / 1000;
        progress
            .outages
            .iter()
            .map(|outage| to_seconds(outage.start_ms)..=to_seconds(outage.end_ms))
            .collect()
    }

    #[test]
    fn a_long_pause_is_an_outage() {
        assert_eq!(outages([0, 15, 35, 100, 115]), [35..=100]);
        assert_eq!(outages([0, 100_000]), [13_600..=100_000]);
    }

    #[test]
    fn neither_a_slow_group_nor_a_clock_that_is_set_back_hides_or_causes_an_outage() {
        assert_eq!(outages([15, 30, 0, 45]), []);
        assert_eq!(outages([9000, 0, 15, 100]), [15..=100]);
    }

    #[test]
    fn the_last_outage_includes_those_beyond_the_limit() {
        let found = outages((0..=20).map(|minute| minute * 60));
        assert_eq!(found.len(), OUTAGES_MAX);
        assert_eq!(found.last(), Some(&(900..=1200)));
    }
}
