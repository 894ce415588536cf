//! Asks a broker for the counts of log rules, while this consumer is the active one.
//!
//! The rules of labels have a task of their own, because any host can define many expensive ones. In that task, a host
//! whose rules take too long must pause, so that those of other hosts stay on time.
//!
//! Invariant: each line is counted once. A failed request changes no alert, and the count continues where it was.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use aklight_client::ConnectionPool;
use aklight_protocol::monitoring::RuleWarning;
use aklight_protocol::monitoring::log::LogTopic;
use aklight_rules::log_rule::{INTERVAL_MS, LineWindow, LogCondition, LogEvaluation};
use aklight_rules::{LOG_RULE, Rule};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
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

/// How long the rules of one host's labels may take in a round.
const HOST_TIME: Duration = Duration::from_millis(INTERVAL_MS);

/// A host whose rules have taken longer pauses for this many times the excess.
const HOST_PAUSE_FACTOR: u32 = 10;

/// The longest pause. The cause may also have been a broker that hung, and not the host's rules.
const HOST_PAUSE_MAX: Duration = Duration::from_secs(60);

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
                // The alert of a line must last until its notification is sent.
                let hold_ms = self.args.group_wait.as_millis() as u64 + 2 * INTERVAL_MS;
                let runner =
                    LogRuleRunner::start(&pool, rules, downtime_ms.min(DOWNTIME_MS_MAX), hold_ms);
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
    fn start(pool: &ConnectionPool, rules: Vec<Arc<Rule>>, downtime_ms: u64, hold_ms: u64) -> Self {
        let rules = watch::Sender::new(rules);
        let (sender, results) = mpsc::channel(1);
        let warnings = Arc::default();

        let mut tasks = JoinSet::new();
        for is_for_labels in [false, true] {
            let task = CountTask {
                is_for_labels,
                hold_ms,
                pool: pool.clone(),
                rules: rules.subscribe(),
                results: sender.clone(),
                warnings: Arc::clone(&warnings),
                states: HashMap::new(),
                paused_hosts: HashMap::new(),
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
    /// As in [`LineWindow`].
    hold_ms: u64,
    pool: ConnectionPool,
    rules: watch::Receiver<Vec<Arc<Rule>>>,
    results: mpsc::Sender<LogResult>,
    warnings: Arc<Mutex<BTreeMap<RuleKey, RuleWarning>>>,
    states: HashMap<RuleKey, RuleState>,
    /// When the rules of each host's labels may be evaluated again.
    paused_hosts: HashMap<String, Instant>,
}

struct RuleState {
    /// A new window begins with the lines that were in it `downtime_ms` before this time. It is on the monotonic clock,
    /// because the broker's time may not be known.
    counted_at: Instant,
    downtime_ms: u64,
    window: Option<LineWindow>,
    /// Whether the window had all lines at its last evaluation.
    is_current: bool,
    last_attempt: Option<Instant>,
    failures: u32,
}

struct DueRule<'a> {
    rule: &'a Arc<Rule>,
    condition: &'a LogCondition,
    key: RuleKey,
    state: RuleState,
}

impl CountTask {
    async fn run(mut self, mut downtime_ms: u64) {
        let mut interval = tokio::time::interval(Duration::from_millis(INTERVAL_MS));
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            interval.tick().await;
            self.run_round(downtime_ms).await;
            downtime_ms = 0;
        }
    }

    /// Evaluates each rule once, except for those of paused hosts. `downtime_ms` applies to new rules.
    async fn run_round(&mut self, downtime_ms: u64) {
        let rules = self.rules.borrow().clone();
        let mut previous = std::mem::take(&mut self.states);
        let mut due = Vec::new();
        for rule in &rules {
            if let Some(condition) = rule.log_condition()
                && (rule.name == LOG_RULE) == self.is_for_labels
            {
                let key = RuleKey::new(rule, condition);
                let state = previous.remove(&key).unwrap_or(RuleState {
                    counted_at: Instant::now(),
                    downtime_ms,
                    window: None,
                    is_current: false,
                    last_attempt: None,
                    failures: 0,
                });
                due.push(DueRule {
                    rule,
                    condition,
                    key,
                    state,
                });
            }
        }
        self.warnings
            .lock()
            .retain(|key, _| !previous.contains_key(key));

        // The rules that a pause has left out come first.
        due.sort_by_key(|due| due.state.last_attempt);
        self.paused_hosts.retain(|_, until| *until > Instant::now());
        let mut host_times = HashMap::<&str, Duration>::new();
        for DueRule {
            rule,
            condition,
            key,
            mut state,
        } in due
        {
            let host = match LogTopic::parse(rule.pattern.as_str()) {
                Some(LogTopic::Container { host, .. }) if self.is_for_labels => Some(host),
                _ => None,
            };
            if host.is_none_or(|host| !self.paused_hosts.contains_key(host)) {
                let started = Instant::now();
                state.last_attempt = Some(started);
                let result = self.evaluate(rule, condition, &mut state).await;
                self.report(&key, &mut state, result);

                if let Some(host) = host {
                    let time = host_times.entry(host).or_default();
                    *time += started.elapsed();
                    if let Some(excess) = time.checked_sub(HOST_TIME) {
                        let pause = (excess * HOST_PAUSE_FACTOR).min(HOST_PAUSE_MAX);
                        self.paused_hosts
                            .insert(host.to_owned(), Instant::now() + pause);
                    }
                }
            }
            self.states.insert(key, state);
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
                let age_ms = state.downtime_ms + state.counted_at.elapsed().as_millis() as u64;
                let mut window =
                    LineWindow::new(&rule.pattern, condition, now_ms.saturating_sub(age_ms));
                window.hold_ms = self.hold_ms;
                state.window.insert(window)
            }
        };

        let mut completeness = Ok(());
        for attempt in 1..=REQUESTS_PER_EVALUATION_MAX {
            let requested = Instant::now();
            let counts = match self.pool.count_lines(&window.request).await {
                Ok(counts) => counts,
                Err(error) => {
                    // The broker may return with a restored log, in which the cursor means nothing. Times still do.
                    if std::mem::take(&mut state.is_current) || !error.is_retryable() {
                        state.window = None;
                    }
                    return Err(describe(error));
                }
            };
            window.request.cursor = counts.cursor;
            // After a wrong clock is set back, new lines would otherwise be older than the start of the count.
            window.request.from_ms = window.request.from_ms.min(counts.now_ms);
            completeness = completeness.and(window.add(counts.steps));
            if counts.has_gaps {
                warn!(
                    rule = rule.name,
                    pattern = %rule.pattern,
                    "a log rule has passed lines that are deleted or corrupt, or too long for its expression"
                );
            }

            state.is_current = counts.is_complete;
            let problem = if counts.is_complete {
                state.counted_at = requested;
                state.downtime_ms = 0;
                None
            } else if let Some(id) = counts.unavailable_partitions.first() {
                Some(format!(
                    "partition {id} is unavailable, so only the lines of the others count"
                ))
            } else if attempt == REQUESTS_PER_EVALUATION_MAX || requested.elapsed() > HOST_TIME {
                Some(
                    "it has not read all lines yet: narrow 'match', or simplify 'lines'".to_owned(),
                )
            } else {
                continue;
            };

            let result = LogResult {
                rule: Arc::clone(rule),
                evaluation: window.evaluate(counts.now_ms, counts.is_complete),
            };
            // The receiver is closed only together with this task.
            let _ = self.results.send(result).await;
            return problem.map_or(completeness, Err);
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
