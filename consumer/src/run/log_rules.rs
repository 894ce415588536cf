//! Asks a broker for the counts of log rules, while this consumer is the active one.
//!
//! The rules of labels have a task of their own, because any host can define many expensive ones.
//!
//! Invariant: each line is counted once. A failed request changes no alert, and the next one continues where it began.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use aklight_client::ConnectionPool;
use aklight_protocol::monitoring::RuleWarning;
use aklight_rules::log_rule::{INTERVAL_MS, LineWindow, LogCondition, LogEvaluation};
use aklight_rules::{LOG_RULE, Rule};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tracing::{info, warn};

use super::MainLoop;
use super::rule_groups::describe;

/// A request is tried at each broker of a usual cluster. The next evaluation tries again anyway.
const RETRIES_MAX: u32 = 2;

/// A rule that has many lines to read is evaluated after this many requests, so that the others get their turn.
const REQUESTS_PER_EVALUATION_MAX: usize = 3;

/// A rule that fails this often in a row is reported as an error. Single failures are normal during an election.
const ERROR_AFTER_FAILURES: u32 = 5;

/// How far back a consumer looks for the lines that have arrived while it did not run, in milliseconds.
const DOWNTIME_MS_MAX: u64 = 86_400_000;

/// The tasks that evaluate the log rules. They end when this is dropped.
pub(super) struct LogRuleRunner {
    rules: watch::Sender<Vec<Arc<Rule>>>,
    results: mpsc::Receiver<LogResult>,
    /// The warning about each rule that has one.
    warnings: Arc<Mutex<BTreeMap<RuleKey, RuleWarning>>>,
    _tasks: JoinSet<()>,
}

pub(super) struct LogResult {
    rule: Arc<Rule>,
    evaluation: LogEvaluation,
}

/// What decides which lines a rule counts. If anything else is edited, its counts stay valid.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct RuleKey {
    name: String,
    pattern: String,
    regex: String,
    window_ms: u64,
}

impl RuleKey {
    fn new(rule: &Rule, condition: &LogCondition) -> Self {
        Self {
            name: rule.name.clone(),
            pattern: rule.pattern.to_string(),
            regex: condition.regex.clone(),
            window_ms: condition.window_ms,
        }
    }
}

impl MainLoop {
    /// Starts or stops the evaluation of the log rules, and passes on their changes.
    pub(super) fn update_log_rules(&mut self, now_ms: u64) {
        // Consumers that share the work by patterns must not all report the same lines.
        let is_selected = |rule: &&Arc<Rule>| {
            let mut patterns = self.args.patterns.iter();
            !self.args.has_custom_patterns()
                || rule.name == LOG_RULE
                || patterns.any(|pattern| pattern.intersection(&rule.pattern).is_some())
        };
        let rules: Vec<_> = self
            .engine
            .log_rules()
            .filter(is_selected)
            .cloned()
            .collect();
        if rules.is_empty() {
            self.lines_counted_ms = None;
        }
        if rules.is_empty() || self.subscription.is_none() || !self.holds_lease() {
            self.log_rule_runner = None;
            return;
        }

        match &self.log_rule_runner {
            Some(runner) => drop(runner.rules.send_replace(rules)),
            None => {
                let downtime_ms = self
                    .lines_counted_ms
                    .map_or(0, |ms| now_ms.saturating_sub(ms));
                let pool = ConnectionPool::with_retries(self.config.clone(), RETRIES_MAX);
                let runner = LogRuleRunner::start(&pool, rules, downtime_ms.min(DOWNTIME_MS_MAX));
                self.log_rule_runner = Some(runner);
            }
        }
    }

    pub(super) fn on_log_result(&mut self, result: &LogResult) {
        let now_ms = self.now_ms();
        self.engine
            .on_line_counts(&result.rule, &result.evaluation, now_ms);
        if result.evaluation.is_complete {
            self.lines_counted_ms = Some(now_ms);
        }
    }
}

impl LogRuleRunner {
    /// `downtime_ms` is for how long the first rules have not been evaluated.
    fn start(pool: &ConnectionPool, rules: Vec<Arc<Rule>>, downtime_ms: u64) -> Self {
        let rules = watch::Sender::new(rules);
        let (sender, results) = mpsc::channel(1);
        let warnings = Arc::default();

        let mut tasks = JoinSet::new();
        for is_for_labels in [false, true] {
            let task = CountTask {
                is_for_labels,
                pool: pool.clone(),
                rules: rules.subscribe(),
                results: sender.clone(),
                warnings: Arc::clone(&warnings),
                states: HashMap::new(),
            };
            tasks.spawn(task.run(downtime_ms));
        }
        Self {
            rules,
            results,
            warnings,
            _tasks: tasks,
        }
    }

    pub(super) fn warnings(&self) -> Vec<RuleWarning> {
        let warnings = self.warnings.lock();
        let first = warnings
            .values()
            .take(aklight_rules::evaluator::warnings::WARNINGS_MAX);
        first.cloned().collect()
    }
}

/// Returns the next result of a log rule. Waits forever if none is evaluated.
pub(super) async fn next_log_result(runner: &mut Option<LogRuleRunner>) -> Option<LogResult> {
    match runner {
        Some(runner) => runner.results.recv().await,
        None => std::future::pending().await,
    }
}

struct CountTask {
    is_for_labels: bool,
    pool: ConnectionPool,
    rules: watch::Receiver<Vec<Arc<Rule>>>,
    results: mpsc::Sender<LogResult>,
    warnings: Arc<Mutex<BTreeMap<RuleKey, RuleWarning>>>,
    states: HashMap<RuleKey, RuleState>,
}

struct RuleState {
    /// When the first window ends. It is on the monotonic clock, because the broker's time may not be known yet.
    first_seen: tokio::time::Instant,
    downtime_ms: u64,
    window: Option<LineWindow>,
    failures: u32,
}

impl CountTask {
    async fn run(mut self, mut downtime_ms: u64) {
        let mut interval = tokio::time::interval(Duration::from_millis(INTERVAL_MS));
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            interval.tick().await;
            let rules = self.rules.borrow().clone();
            let mut previous = std::mem::take(&mut self.states);
            for rule in rules {
                let Some(condition) = rule.log_condition() else {
                    continue;
                };
                if (rule.name == LOG_RULE) != self.is_for_labels {
                    continue;
                }

                let key = RuleKey::new(&rule, condition);
                let mut state = previous.remove(&key).unwrap_or(RuleState {
                    first_seen: tokio::time::Instant::now(),
                    downtime_ms,
                    window: None,
                    failures: 0,
                });
                let result = self.evaluate(&rule, condition, &mut state).await;
                self.report(&key, &mut state, result);
                self.states.insert(key, state);
            }

            self.warnings
                .lock()
                .retain(|key, _| !previous.contains_key(key));
            downtime_ms = 0;
        }
    }

    async fn evaluate(
        &self,
        rule: &Arc<Rule>,
        condition: &LogCondition,
        state: &mut RuleState,
    ) -> Result<(), String> {
        let window = match &mut state.window {
            Some(window) => window,
            None => {
                let now_ms = self.pool.time_ms().await.map_err(describe)?;
                let age_ms = state.downtime_ms + state.first_seen.elapsed().as_millis() as u64;
                let window =
                    LineWindow::new(&rule.pattern, condition, now_ms.saturating_sub(age_ms));
                state.window.insert(window)
            }
        };

        let mut completeness = Ok(());
        for attempt in 1..=REQUESTS_PER_EVALUATION_MAX {
            let counts = self
                .pool
                .count_lines(&window.request)
                .await
                .map_err(describe)?;
            window.request.cursor = counts.cursor;
            // After a wrong clock is set back, new lines would otherwise be older than the start of the count.
            window.request.from_ms = window.request.from_ms.min(counts.now_ms);
            completeness = completeness.and(window.add(counts.steps));

            if counts.is_complete || attempt == REQUESTS_PER_EVALUATION_MAX {
                let result = LogResult {
                    rule: Arc::clone(rule),
                    evaluation: window.evaluate(counts.now_ms, counts.is_complete),
                };
                // The receiver is closed only together with this task.
                let _ = self.results.send(result).await;
                if !counts.is_complete {
                    return Err(
                        "it has not read all lines yet: narrow 'match', or simplify 'lines'"
                            .to_owned(),
                    );
                }
                break;
            }
        }
        completeness
    }

    /// Updates the warning about a rule after an evaluation.
    fn report(&self, key: &RuleKey, state: &mut RuleState, result: Result<(), String>) {
        let RuleKey { name, pattern, .. } = key;
        let warning = match result {
            Ok(()) => {
                if std::mem::take(&mut state.failures) >= ERROR_AFTER_FAILURES {
                    info!(rule = name, pattern, "the log rule is evaluated again");
                }
                let has_topics = state
                    .window
                    .as_ref()
                    .is_some_and(|window| !window.request.cursor.0.is_empty());
                let text = format!(
                    "rule {name} has seen no line since the consumer started. Check that `aklight logs '{pattern}'` shows some"
                );
                (!has_topics && !self.is_for_labels).then(|| RuleWarning::note(&text))
            }
            Err(error) => {
                state.failures = state.failures.saturating_add(1);
                if state.failures == ERROR_AFTER_FAILURES {
                    warn!(
                        rule = name,
                        pattern,
                        error,
                        "a log rule cannot be evaluated: its alerts keep their state"
                    );
                }
                let text = format!("rule {name} for {pattern} cannot be evaluated: {error}");
                (state.failures >= ERROR_AFTER_FAILURES).then(|| RuleWarning::error(&text))
            }
        };

        let mut warnings = self.warnings.lock();
        match warning {
            Some(warning) => warnings.insert(key.clone(), warning),
            None => warnings.remove(key),
        };
    }
}
