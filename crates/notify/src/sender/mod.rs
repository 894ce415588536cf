//! The sender task, which passes the notifications of one channel to its delivery service.
//!
//! ```text
//! engine ──requests──▶ bounded queue ──▶ NotificationSender ──(rate limit, circuit breaker)──▶ service
//!    ▲                                                    │
//!    └── Accepted, Delayed, Withdrawn, Delivered, Failed ─┘
//! ```
//!
//! Each notification is a job: a small state machine that decides what to do after each response. The task works on one
//! job at a time, and of those that are due, a critical one comes first.
//! The processing of records never waits for this task.
//!
//! Notifications may overtake each other, so the caller passes only one at a time about one alert to one recipient. It
//! withdraws a notification that says something that no longer holds.
//!
//! A notification that is still undelivered after `fallback_after` is reported as delayed, so that a fallback channel
//! sends its alerts. Retries continue until it reaches its maximum age.
//!
//! Limits: there are at most 256 jobs at once, and further notifications wait in the queue. Before a notification is
//! sent, its age, the circuit breaker and the rate limit are checked. Each request has a timeout.

mod state_machine;

use std::collections::HashSet;
use std::num::NonZeroU32;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use aklight_app::circuit_breaker::{
    AttemptOutcome, BreakerPermit, BreakerPolicy, BreakerState, CircuitBreaker,
};
use aklight_common::boxed;
use aklight_common::clock::SharedClock;
use aklight_rules::alert::Alert;
use aklight_rules::{ChangeKind, Severity};
use governor::clock::{Clock as _, DefaultClock};
use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use tokio::sync::mpsc::error::{SendError, TryRecvError};
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use self::state_machine::{DeliveryOutcome, DeliveryStage, NotificationDelivery, to_millis};
use crate::delivery::{DeliveryError, OutgoingMessage};
use crate::notification::{GROUP_MAX, NOTIFICATIONS_MAX, PendingNotification};
use crate::notifier::Notifier;
use crate::render::build_link;
use crate::retry_policy::RetryPolicy;

/// The maximum number of jobs. It equals the limit on the pending notifications of one channel.
const JOBS_MAX: usize = NOTIFICATIONS_MAX;

/// The burst size of the rate limiter.
const BURST: u32 = 5;

/// A notification to be sent.
#[derive(Debug)]
pub struct SendRequest {
    /// The notification.
    pub notification: PendingNotification,
    /// Whether an earlier run of the consumer may have sent the notification already.
    pub maybe_sent: bool,
    /// Once it is cancelled, the notification is not sent, unless the delivery service may have it already.
    pub withdrawal: CancellationToken,
}

impl SendRequest {
    /// Creates a request that is never withdrawn.
    #[must_use]
    pub fn new(notification: PendingNotification, maybe_sent: bool) -> Self {
        Self {
            notification,
            maybe_sent,
            withdrawal: CancellationToken::new(),
        }
    }
}

/// A change in the delivery status of a notification.
#[derive(Debug, Clone, PartialEq)]
pub enum DeliveryEvent {
    /// The delivery service has accepted the notification, and its status can now be polled.
    Accepted {
        /// The notification's id.
        id: u64,
        /// The delivery service's id of the notification.
        sid: String,
    },
    /// The notification cannot be delivered for now. The sender task keeps trying.
    Delayed {
        /// The notification's id.
        id: u64,
        /// Why the notification cannot be delivered for now.
        reason: String,
    },
    /// The notification was withdrawn, and is not sent.
    Withdrawn {
        /// The notification's id.
        id: u64,
    },
    /// The notification is delivered, as far as can be known.
    Delivered {
        /// The notification's id.
        id: u64,
        /// Whether the notification is known to have arrived, and not only to have been accepted.
        confirmed: bool,
    },
    /// The notification was not delivered, and no further attempt is made.
    Failed {
        /// The notification's id.
        id: u64,
        /// Why the notification was abandoned.
        reason: String,
        /// Whether an earlier attempt may have delivered it.
        maybe_sent: bool,
    },
}

impl NotificationDelivery {
    const fn failure(&self, reason: String) -> DeliveryEvent {
        DeliveryEvent::Failed {
            id: self.notification.id,
            reason,
            maybe_sent: self.maybe_sent,
        }
    }
}

/// The position of a job in the order in which jobs are processed. The fields are compared from first to last, and the
/// least value comes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct JobOrder {
    /// The due time, or the current time if the job is overdue.
    start_ms: u64,
    is_not_urgent: bool,
    /// A full notification is a part of a flood, and must not delay a single critical alert.
    is_urgent_flood: bool,
    due_ms: u64,
    id: u64,
    /// The job's index in the list of jobs.
    index: usize,
}

/// Sends the notifications of one channel, such as e-mail.
pub struct NotificationSender {
    consumer: String,
    /// The address of the web UI, for links in notifications.
    ui_url: Option<String>,
    notifier: Notifier,
    policy: RetryPolicy,
    clock: SharedClock,
    limiter: DefaultDirectRateLimiter,
    breaker: CircuitBreaker,
    jobs: Vec<NotificationDelivery>,
    /// From the first to the last of the transient failures since the last other result, by the monotonic clock.
    outage_ms: Option<RangeInclusive<u64>>,
    /// The time before which nothing is sent, because of the rate limit or because the delivery service requested a
    /// delay.
    paused_until_ms: u64,
    /// Why the delivery service accepts nothing at present.
    last_error: Option<String>,
    /// The WhatsApp recipients who can be sent only pre-approved templates, not free text. Their phone numbers are
    /// masked, as in the logs. The set holds each recipient at most once, so it stays small.
    outside_window: HashSet<String>,
    retry_signal: Arc<Notify>,
}

impl NotificationSender {
    /// Sets the web UI to which notifications link.
    #[must_use]
    pub fn with_ui_url(self, ui_url: Option<String>) -> Self {
        Self { ui_url, ..self }
    }

    /// Creates the task that sends the notifications of a consumer. `consumer` is the consumer's id, which becomes part
    /// of each notification's reference.
    #[must_use]
    pub fn new(
        consumer: &str,
        notifier: Notifier,
        policy: RetryPolicy,
        clock: SharedClock,
    ) -> Self {
        let per_minute = NonZeroU32::new(notifier.per_minute()).unwrap_or(NonZeroU32::MIN);
        let burst = NonZeroU32::new(BURST).unwrap_or(NonZeroU32::MIN);
        Self {
            consumer: consumer.to_owned(),
            ui_url: None,
            limiter: RateLimiter::direct(Quota::per_minute(per_minute).allow_burst(burst)),
            breaker: CircuitBreaker::new(BreakerPolicy {
                failures_to_open: policy.breaker_failures,
                successes_to_close: 1,
                pause: policy.breaker_open,
                pause_max: policy.breaker_open_max,
            }),
            notifier,
            policy,
            clock,
            jobs: Vec::new(),
            outage_ms: None,
            paused_until_ms: 0,
            last_error: None,
            outside_window: HashSet::new(),
            retry_signal: Arc::default(),
        }
    }

    /// Returns the signal that ends the backoff of all waiting notifications, with `notify_one`. The rate limit and a
    /// delay that the delivery service has requested still apply.
    #[must_use]
    pub fn retry_signal(&self) -> Arc<Notify> {
        Arc::clone(&self.retry_signal)
    }

    /// Sends notifications until `requests` is closed and every notification is finished, or until the receiver of
    /// `events` is dropped.
    #[boxed]
    pub async fn run(
        mut self,
        mut requests: mpsc::Receiver<SendRequest>,
        events: mpsc::Sender<DeliveryEvent>,
    ) {
        let mut is_closed = false;
        loop {
            while !is_closed && self.jobs.len() < JOBS_MAX {
                match requests.try_recv() {
                    Ok(request) => self.enqueue(request),
                    Err(TryRecvError::Empty) => break,
                    Err(TryRecvError::Disconnected) => is_closed = true,
                }
            }

            let is_withdrawn =
                |job: &mut NotificationDelivery| job.is_unsent() && job.withdrawal.is_cancelled();
            let withdrawn: Vec<_> = self.jobs.extract_if(.., is_withdrawn).collect();
            for job in withdrawn {
                let id = job.notification.id;
                if events.send(DeliveryEvent::Withdrawn { id }).await.is_err() {
                    return;
                }
            }

            if is_closed && self.jobs.is_empty() {
                return;
            }
            let now_ms = self.clock.monotonic_ms();
            if self.report_delayed(now_ms, &events).await.is_err() {
                return;
            }

            let next = self.next_due(now_ms);
            if let Some(next) = &next
                && next.start_ms <= now_ms
            {
                let job = self.jobs.remove(next.index);
                if self.process(job, &events).await.is_err() {
                    return;
                }
                continue;
            }

            let wait = self
                .jobs
                .iter()
                .filter_map(|job| job.fallback_at_ms)
                .filter(|at_ms| *at_ms > now_ms)
                .chain(next.map(|next| next.start_ms))
                .min()
                .map(|at_ms| Duration::from_millis(at_ms - now_ms));
            let has_capacity = !is_closed && self.jobs.len() < JOBS_MAX;
            tokio::select! {
                request = requests.recv(), if has_capacity => match request {
                    Some(request) => self.enqueue(request),
                    None => is_closed = true,
                },
                () = tokio::time::sleep(wait.unwrap_or_default()), if wait.is_some() => {}
                () = self.retry_signal.notified() => self.end_backoff(),
                () = events.closed() => return,
            }
        }
    }

    fn end_backoff(&mut self) {
        let now_ms = self.clock.monotonic_ms();
        self.breaker.end_pause();
        for job in &mut self.jobs {
            if job.stage == DeliveryStage::Send {
                job.due_ms = job.due_ms.min(now_ms);
            }
        }
    }

    fn enqueue(&mut self, request: SendRequest) {
        // A user waits for the result of a test, perhaps after a repair.
        if request.notification.alert.is_test() {
            self.breaker.end_pause();
        }

        let now_ms = self.clock.monotonic_ms();
        let mut job = NotificationDelivery::new(
            request.notification,
            request.maybe_sent,
            self.notifier.supports_lookup(),
            now_ms,
            &self.policy,
        );
        job.withdrawal = request.withdrawal;

        // Otherwise an alert that keeps changing would replace its notification before that counts as delayed.
        if let Some(since_ms) = self.failing_since_ms(now_ms) {
            job.fallback_at_ms = Some(since_ms + to_millis(self.policy.fallback_after));
        }
        self.jobs.push(job);
    }

    /// Returns when the current outage began. One that was not seen for longer than a retry takes may have ended.
    fn failing_since_ms(&self, now_ms: u64) -> Option<u64> {
        let outage_ms = self.outage_ms.as_ref()?;
        let retry_ms = to_millis(self.policy.breaker_open_max + 2 * self.policy.backoff_max);
        (now_ms <= outage_ms.end() + retry_ms).then_some(*outage_ms.start())
    }

    /// Sends a `Delayed` event for each notification whose delivery has been failing for some time. Each notification
    /// is reported only once.
    async fn report_delayed(
        &mut self,
        now_ms: u64,
        events: &mpsc::Sender<DeliveryEvent>,
    ) -> Result<(), SendError<DeliveryEvent>> {
        for index in 0..self.jobs.len() {
            let job = &self.jobs[index];
            let is_overdue =
                job.is_unaccepted() && job.fallback_at_ms.is_some_and(|at_ms| at_ms <= now_ms);
            if is_overdue
                && let Some(reason) = job.last_error.clone().or_else(|| self.last_error.clone())
            {
                let id = job.notification.id;
                self.jobs[index].fallback_at_ms = None;
                events.send(DeliveryEvent::Delayed { id, reason }).await?;
            }
        }
        Ok(())
    }

    /// Returns the job that is processed next, and when.
    fn next_due(&self, now_ms: u64) -> Option<JobOrder> {
        let allowed_ms = self.breaker.allowed_from(now_ms);
        let is_critical = |alert: &Alert| {
            alert.severity == Severity::Critical && alert.kind != ChangeKind::Resolved
        };

        self.jobs
            .iter()
            .enumerate()
            .map(|(index, job)| {
                let paused_ms = if job.stage == DeliveryStage::Send {
                    self.paused_until_ms
                } else {
                    0
                };
                let due_ms = job.next_due_ms(allowed_ms.max(paused_ms));
                let is_urgent = job.is_unaccepted() && job.notification.alerts().any(is_critical);
                let is_full = job.notification.alerts().count() >= GROUP_MAX;
                JobOrder {
                    start_ms: due_ms.max(now_ms),
                    is_not_urgent: !is_urgent,
                    is_urgent_flood: is_urgent && is_full,
                    due_ms,
                    id: job.notification.id,
                    index,
                }
            })
            .min()
    }

    /// Makes one request to the delivery service about one notification. Returns an error if the receiver of `events`
    /// was dropped.
    async fn process(
        &mut self,
        mut job: NotificationDelivery,
        events: &mpsc::Sender<DeliveryEvent>,
    ) -> Result<(), SendError<DeliveryEvent>> {
        let now_ms = self.clock.monotonic_ms();
        let id = job.notification.id;
        if let Some(reason) = job.expiry_reason(self.last_error.as_deref(), now_ms, &self.policy) {
            return events.send(job.failure(reason)).await;
        }
        if job.stage == DeliveryStage::Send
            && let Err(not_until) = self.limiter.check()
        {
            let wait = not_until.wait_time_from(DefaultClock::default().now());
            self.paused_until_ms = now_ms + to_millis(wait) + 1;
            self.jobs.push(job);
            return Ok(());
        }
        let Some(permit) = self.breaker.try_acquire(now_ms) else {
            self.jobs.push(job);
            return Ok(());
        };

        let mut job_outcome = self.request(&mut job, permit).await;
        // A user waits for the result of a test, and wants to see the cause.
        if job_outcome == DeliveryOutcome::Pending
            && job.notification.alert.is_test()
            && job.is_unaccepted()
            && let Some(reason) = &self.last_error
        {
            job_outcome = DeliveryOutcome::Failed {
                reason: reason.clone(),
            };
        }

        match job_outcome {
            DeliveryOutcome::Pending => {
                if let DeliveryStage::Poll { sid, .. } = &job.stage
                    && job.notification.sid.as_ref() != Some(sid)
                {
                    let sid = sid.clone();
                    job.notification.sid = Some(sid.clone());
                    events.send(DeliveryEvent::Accepted { id, sid }).await?;
                }
                self.jobs.push(job);
                Ok(())
            }
            DeliveryOutcome::Delivered { confirmed } => {
                events
                    .send(DeliveryEvent::Delivered { id, confirmed })
                    .await
            }
            DeliveryOutcome::Failed { reason } => events.send(job.failure(reason)).await,
        }
    }

    async fn request(
        &mut self,
        job: &mut NotificationDelivery,
        permit: BreakerPermit,
    ) -> DeliveryOutcome {
        let notification = job.notification.clone();
        let to = notification.destination.display_name();
        let reference = notification.reference(&self.consumer);
        let link = self
            .ui_url
            .as_deref()
            .map(|ui_url| build_link(&notification, ui_url));
        let outgoing = OutgoingMessage {
            notification: &notification,
            consumer: &self.consumer,
            reference: &reference,
            link: link.as_deref(),
        };

        let has_template = self.notifier.has_template();
        if has_template && self.outside_window.contains(&to) {
            job.uses_whatsapp_template = true;
        }

        let policy = &self.policy;
        let now_ms = || self.clock.monotonic_ms();
        let (job_outcome, failure) = match job.stage.clone() {
            DeliveryStage::Send => {
                let result = self
                    .notifier
                    .send(outgoing, job.uses_whatsapp_template)
                    .await;
                let failure = result.as_ref().err().cloned();
                let outcome = job.on_send_result(result, has_template, now_ms(), policy);
                (outcome, failure)
            }
            DeliveryStage::Lookup => {
                let result = self.notifier.lookup(outgoing).await;
                let failure = result.as_ref().err().cloned();
                let outcome = job.on_lookup_result(result, has_template, now_ms(), policy);
                (outcome, failure)
            }
            DeliveryStage::Poll { sid, .. } => {
                let result = self.notifier.poll_status(&sid).await;
                let failure = match &result {
                    Ok(status) => status.as_ref().err().cloned(),
                    Err(failure) => Some(failure.clone()),
                };
                let outcome = job.on_poll_result(result, has_template, now_ms(), policy);
                (outcome, failure)
            }
        };

        if job.uses_whatsapp_template {
            self.outside_window.insert(to.clone());
        }
        self.record_outcome(permit, &to, failure.as_ref(), &job_outcome);
        job_outcome
    }

    /// Processes the outcome of a request: updates the circuit breaker, and logs a failure. A transient failure is also
    /// kept in `last_error`, to explain why other notifications wait.
    fn record_outcome(
        &mut self,
        permit: BreakerPermit,
        to: &str,
        failure: Option<&DeliveryError>,
        job_outcome: &DeliveryOutcome,
    ) {
        let now_ms = self.clock.monotonic_ms();
        let is_outage = matches!(
            failure,
            Some(
                DeliveryError::Unknown { .. }
                    | DeliveryError::Transient {
                        is_outage: true,
                        ..
                    }
            )
        );
        let is_transient = matches!(
            failure,
            Some(DeliveryError::Unknown { .. } | DeliveryError::Transient { .. })
        );

        self.outage_ms =
            is_transient.then(|| self.failing_since_ms(now_ms).unwrap_or(now_ms)..=now_ms);
        self.last_error = if is_transient {
            failure.map(ToString::to_string)
        } else {
            None
        };
        if let Some(failure) = failure {
            let will_retry = *job_outcome == DeliveryOutcome::Pending;
            let channel = self.notifier.channel().as_str();
            warn!(channel, to, reason = %failure, will_retry, "sending a notification failed");
        }

        if let Some(DeliveryError::Transient {
            retry_after: Some(after),
            ..
        }) = failure
        {
            self.paused_until_ms = now_ms + to_millis(*after);
        }

        let was_closed = self.breaker.state() == BreakerState::Closed;
        let outcome = if is_outage {
            AttemptOutcome::Failure
        } else {
            AttemptOutcome::Success
        };
        self.breaker.record(permit, outcome, now_ms);

        let name = self.notifier.name();
        if self.breaker.state() == BreakerState::Open {
            let seconds = (self.breaker.allowed_from(now_ms) - now_ms) as f64 / 1000.0;
            warn!(
                seconds,
                "{name} fails repeatedly: the circuit breaker is open"
            );
        } else if !was_closed {
            info!("{name} responds again");
        }
    }
}
