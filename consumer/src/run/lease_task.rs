//! Decides when this consumer may evaluate rules: it must hold the lease, and its alert event queue must not be full.

use std::time::Duration;

use aklight_client::{Client, ClientError, Consumer, ConsumerMode, FetchRequest};
use aklight_common::{Offset, Pattern, series};
use aklight_protocol::monitoring::topics::SAMPLES_PREFIX;
use aklight_protocol::monitoring::{ConsumerStatus, MonitoringTopic};
use aklight_protocol::wire::ErrorCode;
use aklight_rules::container::is_own_state;
use aklight_rules::evaluator::warnings::WARNINGS_MAX;
use aklight_rules::series::source_patterns;
use anyhow::bail;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tracing::{error, info, warn};

use super::MainLoop;
use super::subscription::sample_patterns;
use crate::lease::{LeaseStatus, TAKEOVER_TIMEOUT};
use crate::takeover::read_predecessor_state;

/// The delay between a consumer's start and its first status log line. By then, the consumer has received samples from
/// every host that sends once a second.
const FIRST_STATUS_LOG_AFTER: Duration = Duration::from_secs(5);

/// The minimum time between two status log lines. Containers start and stop often, and the log should not get a line
/// for each of these changes.
const STATUS_LOG_INTERVAL: Duration = Duration::from_secs(600);

/// Computing the status reads the state of every topic. It is done one tick later for each so many topics, up to a
/// limit.
const STATUS_TOPICS_PER_TICK: usize = 2_000;
const STATUS_TICKS_MAX: usize = 20;

/// The end of the lease of a consumer that keeps no state, and is therefore always active.
const NEVER_EXPIRES_MS: u64 = u64::MAX;

/// An offset beyond the end of every log.
const BEYOND_END: Offset = Offset(u64::MAX);

/// The task that acquires and renews the lease.
pub(super) struct LeaseTask {
    pub(super) lease_status: watch::Receiver<LeaseStatus>,
    pub(super) stop: oneshot::Sender<()>,
    pub(super) handle: JoinHandle<()>,
    /// Passes the consumer's status to the task, which writes it into each lease record.
    pub(super) status_tx: watch::Sender<ConsumerStatus>,
}

impl MainLoop {
    fn lease_status(&self) -> LeaseStatus {
        match &self.lease_task {
            Some(task) => *task.lease_status.borrow(),
            None => LeaseStatus::Active {
                until_ms: NEVER_EXPIRES_MS,
                takeovers: 0,
            },
        }
    }

    /// Whether this consumer may evaluate rules now.
    pub(super) fn can_evaluate(&self) -> bool {
        self.holds_lease() && !self.engine.is_full()
    }

    pub(super) fn holds_lease(&self) -> bool {
        match self.lease_status() {
            LeaseStatus::Active { until_ms, .. } => self.clock.monotonic_ms() < until_ms,
            LeaseStatus::Unknown | LeaseStatus::Standby => false,
        }
    }

    /// Updates the consumer's status, and logs a summary. The status is sent to the topic `consumers/{id}` at regular
    /// intervals, and at once if the silences or the errors of channels have changed.
    pub(super) fn report_status(&mut self) {
        let period = (1 + self.engine.topic_count() / STATUS_TOPICS_PER_TICK).min(STATUS_TICKS_MAX);
        let has_changed = self.lease_task.as_ref().is_some_and(|task| {
            let before = task.status_tx.borrow();
            before.takeovers != self.takeovers || self.engine.has_changed_since(&before)
        });
        if !has_changed && !(self.ticks as usize).is_multiple_of(period) {
            return;
        }

        let mut status = ConsumerStatus {
            takeovers: self.takeovers,
            ..self.engine.status()
        };
        if let Some(runner) = &self.group_runner {
            status.rules_version = runner.version();
            status.rule_warnings.extend(runner.warnings());
            if let Some(log_runner) = &self.log_rule_runner {
                status.rule_warnings.extend(log_runner.warnings());
            }
            status.rule_warnings.extend(self.settings.warnings());
            status
                .rule_warnings
                .sort_by_key(|warning| !warning.is_error);
            status.rule_warnings.truncate(WARNINGS_MAX);
        }

        let uptime = self.uptime();
        let is_due = self
            .logged_status
            .as_ref()
            .is_none_or(|(logged, logged_at)| {
                !logged.has_same_summary(&status)
                    && uptime.saturating_sub(*logged_at) >= STATUS_LOG_INTERVAL
            });
        if self.is_evaluating && uptime >= FIRST_STATUS_LOG_AFTER && is_due {
            info!("{status}");
            self.logged_status = Some((status.clone(), uptime));
        }

        let Some(task) = &self.lease_task else { return };
        task.status_tx.send_if_modified(|before| {
            *before = status;
            has_changed
        });
    }

    pub(super) fn uptime(&self) -> Duration {
        Duration::from_millis(self.clock.monotonic_ms().saturating_sub(self.started_ms))
    }

    /// Returns the patterns of the topics to subscribe to. Of the samples of containers, these are only the ones that
    /// are needed, unless `reads_all_samples` is set.
    pub(super) fn subscription_patterns(&self) -> Vec<Pattern> {
        let mut patterns = self.args.patterns.clone();
        if !self.reads_all_samples {
            let rule_patterns: Vec<_> = self.engine.readable_patterns().collect();
            if let Some(samples) = sample_patterns(&rule_patterns, self.engine.label_metrics()) {
                patterns.retain(|pattern| !pattern.as_str().starts_with(SAMPLES_PREFIX));
                patterns.extend(samples);
            }
        }
        self.with_needed_patterns(patterns)
    }

    /// Adds the topics that the rules refer to, unless the user has chosen the topics. The consumer's own lease records
    /// are always added, because they show that the subscription works.
    fn with_needed_patterns(&self, mut patterns: Vec<Pattern>) -> Vec<Pattern> {
        let rule_patterns = self.engine.readable_patterns();
        // The samples that the consumer makes itself are not stored, and a key need not have permission to read their
        // topics.
        let rule_patterns = rule_patterns
            .filter(|pattern| !self.args.has_custom_patterns() && !is_own_state(pattern.as_str()));
        let lease = if self.args.persistent {
            MonitoringTopic::ConsumerStatus {
                consumer: &self.args.id,
            }
            .pattern()
            .ok()
        } else {
            None
        };
        let named_series = self
            .args
            .patterns
            .iter()
            .filter(|pattern| series::parts(pattern.as_str()).is_some());
        let sources =
            named_series.filter_map(|pattern| source_patterns(pattern).into_iter().next());

        for needed in rule_patterns.chain(sources).chain(lease) {
            if !patterns.iter().any(|pattern| pattern.covers(&needed)) {
                patterns.push(needed);
            }
        }
        patterns
    }

    /// Finds the patterns of rules that the consumer's key may not read, and subscribes without them. The broker ends
    /// a subscription if one of its patterns is denied, so a single rule would otherwise stop all others.
    pub(super) async fn drop_forbidden_patterns(&mut self) {
        let Ok(mut client) = Client::connect(self.config.clone()).await else {
            return;
        };
        for pattern in &self.subscribed {
            if self.args.patterns.contains(pattern) {
                continue;
            }

            // A request beyond the end of the log reads nothing.
            let request = FetchRequest {
                pattern: pattern.clone(),
                offset: BEYOND_END,
                partition: None,
                max: 1,
                wait_ms: 0,
            };
            if let Err(ClientError::Rejected(error)) = client.fetch(&request).await
                && error.code == ErrorCode::Forbidden
            {
                // A key for some containers may subscribe to all samples, and then gets those that it may read.
                if self.args.patterns.iter().any(|given| given.covers(pattern)) {
                    self.reads_all_samples = true;
                } else {
                    self.engine.mark_forbidden(request.pattern);
                }
            }
        }
        self.resubscribe().await;
    }

    fn subscribe(&mut self) {
        let patterns = self.subscription_patterns();
        let list = patterns
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(",");
        info!("subscribing to {list}");
        let mode = if self.args.persistent {
            ConsumerMode::Persistent
        } else {
            ConsumerMode::Ephemeral
        };
        let subscription = Consumer::open(self.config.clone(), mode, patterns.clone());
        self.subscription = Some(subscription);
        self.subscribed = patterns;
    }

    /// Subscribes again if the new rules need a different set of topics.
    pub(super) async fn resubscribe(&mut self) {
        if self.subscription.is_some() && self.subscription_patterns() != self.subscribed {
            self.commit();
            if let Some(subscription) = self.subscription.take() {
                subscription.close().await;
            }
            self.engine.await_backlog();
            self.subscribe();
        }
    }

    /// Updates whether records may be processed now. Opens the subscription when this consumer acquires the lease.
    pub(super) async fn check_lease(&mut self) -> anyhow::Result<()> {
        let lease_status = self.lease_status();
        let is_subscribed = self.subscription.is_some();
        let taken_over = match lease_status {
            LeaseStatus::Unknown => false,
            LeaseStatus::Standby => true,
            LeaseStatus::Active { takeovers, .. } => takeovers > self.takeovers,
        };
        if taken_over && is_subscribed {
            bail!(
                "another consumer '{}' took over while this one was paused or had no connection: start this one again, and it becomes the standby; to run both at the same time, give each its own --id",
                self.args.id
            );
        }

        match lease_status {
            // It is not known yet which consumer holds the lease. Pending notifications are sent anyway, because they
            // may be urgent. If the brokers are down, any other consumer's lease has expired by now, so they are not
            // sent twice.
            LeaseStatus::Unknown if self.uptime() > TAKEOVER_TIMEOUT => {
                let now_ms = self.now_ms();
                self.engine.activate(now_ms);
            }
            LeaseStatus::Standby => {
                self.engine.deactivate();
                if !std::mem::replace(&mut self.logged_standby, true) {
                    let id = &self.args.id;
                    info!(
                        id,
                        "another consumer with this id is active: waiting as standby"
                    );
                }
            }
            LeaseStatus::Active { takeovers, .. } if !is_subscribed => {
                // The alerts of a rule can be restored only if the rule is known.
                if takeovers > 0 && !(self.has_settings && self.take_over().await) {
                    return Ok(());
                }
                self.takeovers = takeovers;
                let now_ms = self.now_ms();
                self.engine.await_backlog();
                self.engine.activate(now_ms);
                self.subscribe();
            }
            _ => {}
        }

        self.update_group_runner();
        let is_active = self.group_runner.is_some();
        self.settings
            .is_active
            .send_if_modified(|current| std::mem::replace(current, is_active) != is_active);

        let can_evaluate = self.can_evaluate();
        let was_evaluating = std::mem::replace(&mut self.is_evaluating, can_evaluate);
        if can_evaluate != was_evaluating && is_subscribed {
            // A pause in processing must not look like missing samples, so absence is counted only from when it
            // resumes.
            let receiving_since_ms = (can_evaluate && self.connected).then(|| self.now_ms());
            self.engine.set_receiving_since(receiving_since_ms);
            if can_evaluate {
                info!("alerting resumed");
            } else if !self.holds_lease() {
                error!(
                    "alerting paused: cannot renew the lease (a record under consumers/{}): does a broker run, may this consumer write, is the disk of the brokers full, does the subscription deliver records?",
                    self.args.id
                );
            }
        }
        Ok(())
    }

    /// Loads the alert states that another consumer with the same id has stored at the broker. Returns false
    /// if they cannot be read yet.
    async fn take_over(&mut self) -> bool {
        let absence_patterns = self.engine.absence_patterns();
        let id = &self.args.id;
        let subscribed = self.with_needed_patterns(self.args.patterns.clone());
        let read = read_predecessor_state(&self.config, id, absence_patterns, &subscribed).await;
        match read {
            Ok(predecessor) => {
                let now_ms = self.now_ms();
                self.engine.take_over(&predecessor, now_ms);
                self.lines_counted_ms = predecessor.last_active_ms();
                true
            }
            Err(error) => {
                warn!(%error, "cannot read the state of the alerts: retrying");
                false
            }
        }
    }
}

pub(super) async fn lease_changed(task: &mut Option<LeaseTask>) {
    let changed = match task {
        Some(task) => task.lease_status.changed().await.is_ok(),
        None => false,
    };
    if !changed {
        std::future::pending().await
    }
}
