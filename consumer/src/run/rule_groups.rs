//! Evaluates the groups of PromQL rules at a broker, while this consumer is the active one.
//!
//! A group is evaluated for each multiple of its interval on the broker's clock. So a consumer that takes over computes
//! the same recorded samples again, and the broker stores them once.
//!
//! Invariant: an alerting rule has a result only if its query has succeeded, and so have the recording rules that it
//! reads. Otherwise its alerts keep their state.

mod outages;
mod probe_replay;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use aklight_client::{ClientError, ConnectionPool, QuerySample};
use aklight_common::budget::Budget;
use aklight_common::clock::SharedClock;
use aklight_common::labels::{AMBIGUOUS_MATCH_PHRASE, DUPLICATE_SERIES_PHRASE};
use aklight_common::sample::{STALE, Value};
use aklight_common::series::{self, RecordHeader, RecordWriter};
use aklight_protocol::monitoring::{MonitoringTopic, RuleWarning};
use aklight_protocol::rule_groups::{EvaluationProgress, GroupStatus, rule_name};
use aklight_rules::Rule;
use aklight_rules::evaluator::outage_replay::OutageReplay;
use aklight_rules::query::{
    QueryRule, RULE_BYTES_MAX, RuleEvaluation, RuleGroup, RulePosition, limit_alerts,
    recording_dependencies,
};
use aklight_rules::template::QueryFunction;
use parking_lot::Mutex;
use serde_json::json;
use tokio::runtime::Handle;
use tokio::sync::{OnceCell, Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{debug, info, warn};

use super::MainLoop;

/// How far evaluations are behind the clock, in milliseconds, so that the scrape of their time has usually arrived.
const DELAY_MS: u64 = 2_000;

/// The number of groups that are evaluated at a time. It leaves a broker's query slots to other users.
const CONCURRENT_GROUPS_MAX: usize = 3;

/// Of the groups whose last evaluation took longer than this, in milliseconds, only one runs at a time. So expensive
/// rules delay only each other.
const SLOW_GROUP_MS: u64 = 5_000;

/// The time for the templates of one evaluation of a rule.
const TEMPLATES_TIMEOUT: Duration = Duration::from_secs(10);

/// The part of that time in which templates may run queries. Later ones fail, and the alerts are sent all the same.
const TEMPLATE_QUERIES_TIMEOUT: Duration = Duration::from_secs(5);

/// A request is tried at each broker of a usual cluster, and then fails. Waiting for a repair or an election would
/// delay the other rules, and the next evaluation tries again anyway.
const RETRIES_MAX: u32 = 2;

/// The delay before the broker's time is requested again after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The definition of a group is stored again after this many milliseconds, because retention deletes its record.
const REPUBLISH_MS: u64 = 600_000;

/// A rule that fails this often in a row is reported as an error. Single failures are normal during an election.
const ERROR_AFTER_FAILURES: u32 = 3;

/// How often it is checked that the metrics of a rule without alerts still exist, in milliseconds.
const DATA_CHECK_INTERVAL_MS: u64 = 300_000;

/// The last result of each recording rule. It outlives a [`GroupRunner`], so that the next one can end the series of the
/// rules that were edited or removed.
pub(super) type RecordedResults = Arc<Mutex<HashMap<RecordingRuleKey, RecordedResult>>>;

#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct RecordingRuleKey {
    group: String,
    name: String,
    labels: String,
    expr: String,
}

impl RecordingRuleKey {
    fn new(group: &RuleGroup, rule: &QueryRule) -> Self {
        Self {
            group: group.name.clone(),
            name: rule.definition.name.clone(),
            labels: rule.definition.labels.to_string(),
            expr: rule.definition.expr.clone(),
        }
    }
}

#[derive(Clone)]
pub(super) struct RecordedResult {
    /// The time of the evaluation, in Unix milliseconds.
    at_ms: u64,
    interval_ms: u64,
    /// The series, by the names of their fields.
    fields: BTreeSet<String>,
}

/// What the evaluation of an alerting rule has found.
pub(super) enum QueryResult {
    Current(RuleEvaluation),
    Outage(Box<OutageReplay>),
}

/// The tasks that evaluate the groups. They end when this is dropped.
pub(super) struct GroupRunner {
    shared: Arc<RunnerState>,
    results: mpsc::Receiver<QueryResult>,
    _tasks: JoinSet<()>,
}

struct RunnerState {
    groups: Arc<[RuleGroup]>,
    /// The rules that are evaluated for the results of probes during an outage.
    probe_rules: Vec<Arc<Rule>>,
    version: u32,
    consumer: String,
    /// Whether the definitions and the results of the groups are stored for the HTTP API.
    publishes: bool,
    pool: ConnectionPool,
    clock: SharedClock,
    permits: Semaphore,
    slow_permits: Semaphore,
    results: mpsc::Sender<QueryResult>,
    progress: watch::Sender<EvaluationProgress>,
    /// Set when `progress` continues that of the earlier runs.
    progress_loaded: OnceCell<()>,
    /// For each rule of each group.
    health: Mutex<Vec<Vec<RuleHealth>>>,
    /// The time of the last evaluation of each alerting rule that has found data, or `None` if the last check has
    /// found none. The key is the id of the rule.
    data_seen_ms: Mutex<HashMap<String, Option<u64>>>,
    recorded: RecordedResults,
}

#[derive(Clone, Default)]
struct RuleHealth {
    /// The number of consecutive evaluations that have succeeded, or that have failed if there is an error.
    count: u32,
    error: Option<String>,
}

impl MainLoop {
    /// Starts or stops the evaluation of the groups, depending on whether this consumer may evaluate rules.
    pub(super) fn update_group_runner(&mut self) {
        if self.subscription.is_none() || !self.holds_lease() {
            self.group_runner = None;
            return;
        }

        let probe_rules = self.probe_rules();
        self.group_runner
            .take_if(|runner| runner.shared.probe_rules != probe_rules);
        self.group_runner.get_or_insert_with(|| {
            // Consumers that share the work by patterns must not all report the same dead letters.
            let is_selected =
                |group: &&RuleGroup| !self.args.has_custom_patterns() || !group.is_built_in();
            let groups: Arc<[RuleGroup]> =
                self.groups.iter().filter(is_selected).cloned().collect();
            let (sender, results) = mpsc::channel(CONCURRENT_GROUPS_MAX);
            let shared = Arc::new(RunnerState {
                health: Mutex::new(
                    groups
                        .iter()
                        .map(|group| vec![RuleHealth::default(); group.rules.len()])
                        .collect(),
                ),
                data_seen_ms: Mutex::default(),
                recorded: Arc::clone(&self.recorded_results),
                version: crc32c::crc32c(format!("{groups:?}").as_bytes()),
                groups,
                probe_rules,
                consumer: self.args.id.clone(),
                publishes: self.args.persistent,
                pool: ConnectionPool::with_retries(self.config.clone(), RETRIES_MAX),
                clock: Arc::clone(&self.clock),
                permits: Semaphore::new(CONCURRENT_GROUPS_MAX),
                slow_permits: Semaphore::new(1),
                results: sender,
                progress: watch::Sender::default(),
                progress_loaded: OnceCell::new(),
            });

            let removed = shared.removed_results();
            let mut tasks = JoinSet::new();
            for (index, group) in shared.groups.iter().enumerate() {
                // An edited rule must not add to the result that its earlier form has for the same time.
                let own = removed.iter().filter(|(key, _)| key.group == group.name);
                let last_ms = own.map(|(_, result)| result.at_ms).max();
                tasks.spawn(Arc::clone(&shared).run_group(index, last_ms.unwrap_or_default()));
            }
            tasks.spawn(Arc::clone(&shared).end_series(removed));
            tasks.spawn(Arc::clone(&shared).replay_outages());
            GroupRunner {
                shared,
                results,
                _tasks: tasks,
            }
        });
    }

    pub(super) fn on_query_result(&mut self, result: QueryResult) {
        // A process that was suspended may have lost its lease since it began to wait.
        if !self.holds_lease() {
            self.group_runner = None;
            return;
        }

        let now_ms = self.now_ms();
        match result {
            QueryResult::Current(evaluation) => self.engine.on_evaluation(&evaluation, now_ms),
            QueryResult::Outage(replay) => self.engine.on_replay(*replay, now_ms),
        }
    }
}

impl GroupRunner {
    /// Returns a checksum of the groups, which tells their records from those of earlier rules.
    pub(super) fn version(&self) -> u32 {
        self.shared.version
    }

    /// Returns a warning for each rule whose last evaluation has failed, or that has no data.
    pub(super) fn warnings(&self) -> Vec<RuleWarning> {
        let data_seen_ms = self.shared.data_seen_ms.lock();
        let data_warning = |rule: &QueryRule| {
            let lacks_data = data_seen_ms
                .get(rule.definition.alert_id.as_ref()?)?
                .is_none();
            lacks_data.then(|| no_data_warning(rule))
        };
        let health = self.shared.health.lock();
        let rules = self
            .shared
            .groups
            .iter()
            .flat_map(|group| &group.rules)
            .zip(health.iter().flatten());
        rules
            .filter_map(|(rule, health)| {
                failure_warning(rule, health).or_else(|| data_warning(rule))
            })
            .collect()
    }
}

/// Returns the newest time for which a group is evaluated at `now_ms`.
fn evaluation_time_ms(group: &RuleGroup, now_ms: u64) -> u64 {
    let due_ms = now_ms.saturating_sub(DELAY_MS + group.query_offset_ms);
    due_ms - due_ms % group.interval_ms
}

/// Returns a query that has a result if any metric of a rule has. `apply` makes an expression of a metric's selector.
fn count_query(rule: &QueryRule, apply: impl Fn(String) -> String) -> String {
    let counts = rule.metric_names.iter().map(|name| {
        let selector = format!("{{__name__={}}}", json!(name));
        format!("count({})", apply(selector))
    });
    Vec::from_iter(counts).join(" or ")
}

fn no_data_warning(rule: &QueryRule) -> RuleWarning {
    let names = Vec::from_iter(rule.metric_names.iter().map(String::as_str)).join(" or ");
    RuleWarning::note(&format!(
        "rule {} has no data: no current series is called {names}",
        rule_name(&rule.definition.name)
    ))
}

/// Returns a warning if the last evaluation of a rule has failed.
fn failure_warning(rule: &QueryRule, health: &RuleHealth) -> Option<RuleWarning> {
    let text = format!(
        "rule {} cannot be evaluated: {}",
        rule.definition.name,
        without_labels(health.error.as_ref()?)
    );
    if health.count >= ERROR_AFTER_FAILURES {
        Some(RuleWarning::error(&text))
    } else {
        Some(RuleWarning::note(&text))
    }
}

/// Returns the next result of an alerting rule. Waits forever if no groups are evaluated.
pub(super) async fn next_query_result(runner: &mut Option<GroupRunner>) -> Option<QueryResult> {
    match runner {
        Some(runner) => runner.results.recv().await,
        None => std::future::pending().await,
    }
}

impl RunnerState {
    /// Returns the last results of the recording rules that no longer exist.
    fn removed_results(&self) -> HashMap<RecordingRuleKey, RecordedResult> {
        let mut removed = self.recorded.lock().clone();
        for group in self.groups.iter() {
            for rule in &group.rules {
                removed.remove(&RecordingRuleKey::new(group, rule));
            }
        }
        removed
    }

    /// Stores a staleness marker for each series of these results.
    async fn end_series(self: Arc<Self>, results: HashMap<RecordingRuleKey, RecordedResult>) {
        for (key, result) in results {
            let markers = result
                .fields
                .into_iter()
                .map(|field| (field, STALE.into()))
                .collect();
            loop {
                if let Ok(now_ms) = self.pool.time_ms().await {
                    // The marker precedes the next evaluation, in which another rule may continue the series.
                    let at_ms =
                        now_ms.clamp(result.at_ms + 1, result.at_ms + result.interval_ms - 1);
                    let header = record_header(at_ms, result.interval_ms);
                    match self.store_samples(&key.group, header, &markers).await {
                        Ok(()) => break,
                        Err(error @ ClientError::Rejected(_)) => {
                            warn!(%error, rule = key.name, "the series of an edited rule cannot be ended: queries show them for five more minutes");
                            break;
                        }
                        Err(error) => {
                            debug!(%error, rule = key.name, "cannot end the series of a rule yet")
                        }
                    }
                }
                sleep(RETRY_DELAY).await;
            }
            self.recorded.lock().remove(&key);
        }
    }

    /// Evaluates a group for the times after `last_ms`.
    async fn run_group(self: Arc<Self>, index: usize, mut last_ms: u64) {
        let group = &self.groups[index];
        let level = index.to_string();
        let topic = MonitoringTopic::RuleGroup {
            consumer: &self.consumer,
            group: &level,
        }
        .to_string();
        let status_topic = MonitoringTopic::RuleGroupStatus {
            consumer: &self.consumer,
            group: &level,
        }
        .to_string();
        let dependencies: Vec<_> = group
            .rules
            .iter()
            .map(|rule| recording_dependencies(&self.groups, rule))
            .collect();

        let mut published_ms = 0_u64;
        let mut is_slow = false;
        loop {
            let slow_permit = if is_slow {
                Some(self.slow_permits.acquire().await)
            } else {
                None
            };
            let permits = (slow_permit, self.permits.acquire().await);
            let start_ms = self.clock.monotonic_ms();
            let now_ms = match self.pool.time_ms().await {
                Ok(now_ms) => now_ms,
                Err(error) => {
                    debug!(%error, "no time for the rules");
                    drop(permits);
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            };

            let at_ms = evaluation_time_ms(group, now_ms);
            // Another broker's clock may be a little behind. A larger step back is a correction of the clock.
            if at_ms > last_ms || at_ms + group.interval_ms < last_ms {
                let mut status = self.evaluate_group(index, &dependencies, at_ms).await;

                let is_due = published_ms.abs_diff(at_ms) >= REPUBLISH_MS;
                if is_due && self.publish(&topic, &group.definition(self.version)).await {
                    published_ms = at_ms;
                }
                // A status must not replace the stored progress before that is read.
                if self.load_progress(now_ms).await.is_ok() {
                    if status.errors.len() < group.rules.len() {
                        self.note_evaluation(now_ms);
                    }
                    status.progress = self.progress.borrow().clone();
                    self.publish(&status_topic, &status).await;
                }
                last_ms = at_ms;
                is_slow = self.clock.monotonic_ms() - start_ms > SLOW_GROUP_MS;
            }

            drop(permits);
            let elapsed_ms = self.clock.monotonic_ms() - start_ms;
            let next_ms =
                (at_ms + group.interval_ms).saturating_add(DELAY_MS + group.query_offset_ms);
            let wait_ms = next_ms.saturating_sub(now_ms + elapsed_ms) + 1;
            sleep(Duration::from_millis(wait_ms)).await;
        }
    }

    /// Evaluates the rules of a group in order. `dependencies` has an element for each rule.
    async fn evaluate_group(
        self: &Arc<Self>,
        index: usize,
        dependencies: &[BTreeSet<RulePosition>],
        at_ms: u64,
    ) -> GroupStatus {
        let group = &self.groups[index];
        let mut status = GroupStatus {
            version: self.version,
            ts: at_ms,
            ..GroupStatus::default()
        };
        for (position, rule) in group.rules.iter().enumerate() {
            let start_us = self.clock.monotonic_us();
            let result = match &rule.definition.alert_id {
                Some(_) => {
                    self.evaluate_alerts(index, rule, &dependencies[position], at_ms)
                        .await
                }
                None => self.record(group, rule, at_ms).await,
            };

            status
                .seconds
                .push((self.clock.monotonic_us() - start_us) as f64 / 1e6);
            if let Err(error) = &result {
                status.errors.extend([(position, without_labels(error))]);
            }
            self.set_health(index, position, result.err());
        }
        status
    }

    async fn evaluate_alerts(
        self: &Arc<Self>,
        group_index: usize,
        rule: &QueryRule,
        dependencies: &BTreeSet<RulePosition>,
        at_ms: u64,
    ) -> Result<(), String> {
        for position in dependencies {
            let RuleHealth { count, error } =
                self.health.lock()[position.group][position.rule].clone();
            if let Some(error) = error {
                let name = &self.groups[position.group].rules[position.rule]
                    .definition
                    .name;
                return Err(format!(
                    "it reads {name}, whose recording rule has failed: {error}"
                ));
            }
            // Groups are not ordered, so the first evaluation of another group may have lacked its own input.
            let count_min = if position.group == group_index { 1 } else { 2 };
            if count < count_min {
                return Ok(());
            }
        }

        let mut result = self
            .pool
            .query(&rule.definition.expr, at_ms..=at_ms, 1)
            .await
            .map_err(describe)?;
        let completeness = limit_alerts(&mut result);

        let has_alerts = !result.is_empty();
        let evaluation = self.to_evaluation(group_index, rule, at_ms, result).await?;

        // The receiver is closed only together with this task.
        let _ = self.results.send(QueryResult::Current(evaluation)).await;
        if !self.groups[group_index].is_built_in() {
            self.check_data(rule, has_alerts, at_ms).await;
        }
        completeness
    }

    /// Expands the templates of an alerting rule for the result of its query.
    async fn to_evaluation(
        self: &Arc<Self>,
        group_index: usize,
        rule: &QueryRule,
        at_ms: u64,
        result: Vec<QuerySample>,
    ) -> Result<RuleEvaluation, String> {
        let budget = Budget::new(self.clock.clone(), TEMPLATES_TIMEOUT, RULE_BYTES_MAX);
        let _cancel = budget.cancel_on_drop();
        let has_alerts = !result.is_empty();
        let groups = self.groups.clone();
        let own_rule = rule.clone();
        let query = self.query_function(at_ms);
        let evaluate =
            move || own_rule.evaluate(&groups[group_index], at_ms, &result, &budget, &query);

        // An idle consumer needs no further thread.
        if has_alerts {
            tokio::task::spawn_blocking(evaluate)
                .await
                .map_err(|error| error.to_string())?
        } else {
            evaluate()
        }
    }

    /// Returns the function `query` of templates. It blocks, so it must be called in a thread of its own.
    fn query_function(self: &Arc<Self>, at_ms: u64) -> QueryFunction {
        let state = Arc::clone(self);
        let runtime = Handle::current();
        let deadline = Instant::now() + TEMPLATE_QUERIES_TIMEOUT;
        Arc::new(move |expr| {
            let too_slow = || {
                format!(
                    "the queries of the rule's templates take over {TEMPLATE_QUERIES_TIMEOUT:?}"
                )
            };
            if Instant::now() >= deadline {
                return Err(too_slow());
            }
            let query =
                async { timeout_at(deadline, state.pool.query(expr, at_ms..=at_ms, 1)).await };
            runtime
                .block_on(query)
                .map_err(|_| too_slow())?
                .map_err(describe)
        })
    }

    /// Finds out whether any metric of an alerting rule has a series. An empty result may also mean a misspelled name.
    async fn check_data(&self, rule: &QueryRule, has_alerts: bool, at_ms: u64) {
        let id = rule.definition.alert_id.clone().unwrap_or_default();
        let seen_ms = self.data_seen_ms.lock().get(&id).copied().flatten();
        let is_recent = seen_ms.is_some_and(|ms| ms.abs_diff(at_ms) < DATA_CHECK_INTERVAL_MS);
        if is_recent || rule.metric_names.is_empty() {
            return;
        }

        let query = count_query(rule, |selector| selector);
        let has_data = has_alerts || {
            let result = self.pool.query(&query, at_ms..=at_ms, 1).await;
            !result.is_ok_and(|samples| samples.is_empty())
        };
        self.data_seen_ms
            .lock()
            .insert(id, has_data.then_some(at_ms));
    }

    /// Evaluates a recording rule, and stores its samples before the next rule runs. The series that have left its result
    /// get a staleness marker.
    async fn record(&self, group: &RuleGroup, rule: &QueryRule, at_ms: u64) -> Result<(), String> {
        let result = self
            .pool
            .query(&rule.definition.expr, at_ms..=at_ms, 1)
            .await
            .map_err(describe)?;
        let mut samples = rule.record(group, result)?;
        let fields = samples.keys().cloned().collect();

        let key = RecordingRuleKey::new(group, rule);
        if let Some(previous) = self.recorded.lock().get(&key) {
            for field in previous.fields.difference(&fields) {
                samples.insert(field.clone(), STALE.into());
            }
        }

        let interval_ms = group.interval_ms;
        self.store_samples(&group.name, record_header(at_ms, interval_ms), &samples)
            .await
            .map_err(describe)?;
        self.recorded.lock().insert(
            key,
            RecordedResult {
                at_ms,
                interval_ms,
                fields,
            },
        );
        Ok(())
    }

    /// Stores samples of a group, by the names of their fields.
    async fn store_samples(
        &self,
        group: &str,
        header: RecordHeader,
        samples: &BTreeMap<String, Value>,
    ) -> Result<(), ClientError> {
        let mut writer = RecordWriter::new(header);
        for (field, value) in samples {
            writer.push(field, value);
        }

        let topic = series::rules_topic(group);
        for payload in writer.finish().1 {
            self.pool
                .produce(&topic, topic.as_bytes(), &payload)
                .await?;
        }
        Ok(())
    }

    fn set_health(&self, group: usize, position: usize, error: Option<String>) {
        let rule = &self.groups[group].rules[position].definition.name;
        let health = &mut self.health.lock()[group][position];
        match (&health.error, &error) {
            (None, Some(error)) => {
                warn!(
                    rule,
                    error, "a rule cannot be evaluated: its alerts keep their state"
                )
            }
            (Some(_), None) => info!(rule, "the rule is evaluated again"),
            _ => {}
        }

        let count = if health.error.is_some() == error.is_some() {
            health.count.saturating_add(1)
        } else {
            1
        };
        *health = RuleHealth { count, error };
    }

    /// Stores a record for the HTTP API. Returns whether that has succeeded.
    async fn publish(&self, topic: &str, payload: &(impl serde::Serialize + Sync)) -> bool {
        if !self.publishes {
            return false;
        }
        let Ok(payload) = serde_json::to_vec(payload) else {
            return false;
        };
        let stored = self
            .pool
            .produce(topic, self.consumer.as_bytes(), &payload)
            .await;
        stored
            .inspect_err(|error| debug!(%error, topic, "cannot store the status of a group"))
            .is_ok()
    }
}

/// Returns the header of the recorded samples of one evaluation.
fn record_header(at_ms: u64, interval_ms: u64) -> RecordHeader {
    RecordHeader {
        ts: Some(at_ms.cast_signed()),
        interval_ms: Some(interval_ms),
        ..RecordHeader::default()
    }
}

pub(super) fn describe(error: ClientError) -> String {
    match error {
        ClientError::Rejected(error) => error.text,
        other => other.to_string(),
    }
}

/// Cuts an error before the first labels that it quotes. Whoever may read the status of consumers need not have the
/// permission to read those series.
fn without_labels(error: &str) -> String {
    // A series may be only a name, so the text that introduces it is searched too.
    let starts = ["{", DUPLICATE_SERIES_PHRASE, AMBIGUOUS_MATCH_PHRASE]
        .map(|text| Some(error.find(text)? + text.len()));
    match starts.into_iter().flatten().min() {
        Some(start) => format!("{}… (the consumer's log has the rest)", &error[..start]),
        None => error.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_published_error_has_no_labels() {
        for series in ["secret", r#"secret{a="b"}"#, r#"{customer="secret"}"#] {
            let error = without_labels(&format!(
                "several series of the result have the labels {series}: aggregate"
            ));
            assert!(
                error.starts_with("several series") && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
