//! The delivery of one notification, as a state machine.
//!
//! The code is pure: it receives a response and the time, and returns the next step.
//!
//! ```text
//! Send: pass the notification to the service
//!     accepted, with an id                ─▶ Poll
//!     accepted without an id, or arrived  ─▶ delivered
//!     transient failure                   ─▶ Send, after a backoff
//!     only a template is allowed          ─▶ Send, as a template; failed if none is set up
//!     refused permanently                 ─▶ failed
//!     unknown whether it was accepted     ─▶ Lookup
//! Lookup: does the service have the notification?
//!     yes                                 ─▶ as for the response to Send
//!     no                                  ─▶ Send
//!     no response for now                 ─▶ Lookup, after a backoff
//!     the request is refused              ─▶ failed
//! Poll: what is the status of the accepted notification?
//!     it arrived                          ─▶ delivered
//!     it failed                           ─▶ as for the response to Send
//!     not known yet                       ─▶ Poll, after a delay; delivered after the last poll
//!     the request is refused              ─▶ delivered
//! ```
//!
//! A new notification begins with Send. A notification that may have been sent before a crash begins with Lookup, or
//! with Poll if the service's id of it is known. In Send and Lookup, a notification fails when it reaches its maximum
//! age. In Poll, the number of requests is limited, and the job reports the notification as delivered unless the
//! service reports a failure.
//!
//! The number of attempts is unlimited, because an outage may last for any time. A transient failure is retried with
//! capped exponential backoff until the notification reaches its maximum age.
//!
//! Some delivery services support no lookup. For them, Send replaces Lookup: the notification is resent under the same
//! reference. A receiver that accepts notifications but responds slowly may get a duplicate with each attempt. To keep
//! duplicates few, the backoff before these attempts has no cap. There are about ten attempts in half an hour.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use tokio_util::sync::CancellationToken;

use crate::delivery::{DeliveryError, DeliveryReceipt};
use crate::notification::PendingNotification;
use crate::retry_policy::RetryPolicy;

/// The next request to the delivery service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeliveryStage {
    /// Pass the notification to the delivery service.
    Send,
    /// Look up whether the delivery service has the notification.
    Lookup,
    /// Poll the status of the notification.
    Poll {
        /// The delivery service's id of the notification.
        sid: String,
        /// The number of status requests so far.
        polls: usize,
    },
}

/// What happens to a notification after the delivery service has responded, or has failed to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeliveryOutcome {
    /// The delivery is not finished. The next request is made when it is due.
    Pending,
    /// The notification is delivered, as far as can be known.
    Delivered {
        /// Whether the notification is known to have arrived.
        confirmed: bool,
    },
    /// The notification is abandoned, and not retried automatically.
    Failed { reason: String },
}

/// A notification and the state of its delivery.
#[derive(Debug)]
pub struct NotificationDelivery {
    pub notification: PendingNotification,
    /// The next request to the delivery service.
    pub stage: DeliveryStage,
    /// Whether an earlier attempt with an unknown result may have passed the notification to the delivery service.
    pub maybe_sent: bool,
    /// Whether the notification is sent as an approved WhatsApp template instead of as free text.
    pub uses_whatsapp_template: bool,
    /// The earliest time of the next request, in milliseconds of a monotonic clock.
    pub due_ms: u64,
    /// The reason why the last attempt failed, if the failure may be temporary.
    pub last_error: Option<String>,
    /// The time at which the notification is reported as delayed if it is still undelivered; `None` if no such report
    /// is needed any more.
    pub fallback_at_ms: Option<u64>,
    /// See [`SendRequest::withdrawal`](super::SendRequest::withdrawal).
    pub withdrawal: CancellationToken,
    deadline_ms: u64,
    supports_lookup: bool,
    backoff: ExponentialBackoff,
    backoff_in_doubt: ExponentialBackoff,
}

impl NotificationDelivery {
    /// Creates the job that delivers `notification`. `maybe_sent` is true if the notification may have been sent
    /// before.
    pub fn new(
        notification: PendingNotification,
        maybe_sent: bool,
        supports_lookup: bool,
        now_ms: u64,
        policy: &RetryPolicy,
    ) -> Self {
        let stage = match &notification.sid {
            Some(sid) => DeliveryStage::Poll {
                sid: sid.clone(),
                polls: 0,
            },
            None if maybe_sent && supports_lookup => DeliveryStage::Lookup,
            None => DeliveryStage::Send,
        };

        let fallback_at_ms = now_ms + to_millis(policy.fallback_after);
        Self {
            stage,
            maybe_sent,
            uses_whatsapp_template: false,
            due_ms: now_ms,
            last_error: None,
            fallback_at_ms: Some(fallback_at_ms),
            withdrawal: CancellationToken::new(),
            deadline_ms: now_ms + to_millis(policy.age_max),
            supports_lookup,
            backoff: new_backoff(policy, policy.backoff_max),
            backoff_in_doubt: new_backoff(policy, policy.age_max),
            notification,
        }
    }

    /// Returns whether the delivery service has yet to confirm that it accepted the notification.
    pub fn is_unaccepted(&self) -> bool {
        !matches!(self.stage, DeliveryStage::Poll { .. })
    }

    /// Returns whether the delivery service certainly does not have the notification. Only then may it be withdrawn.
    pub fn is_unsent(&self) -> bool {
        self.stage == DeliveryStage::Send && !self.maybe_sent
    }

    /// Returns when this notification must next be handled. `allowed_ms` is the earliest time at which the delivery
    /// service accepts requests. If an unsent notification expires sooner, returns its expiry time, so that it is
    /// abandoned on time.
    pub fn next_due_ms(&self, allowed_ms: u64) -> u64 {
        let due_ms = self.due_ms.max(allowed_ms);
        if self.is_unaccepted() {
            due_ms.min(self.deadline_ms)
        } else {
            due_ms
        }
    }

    /// Returns the reason for abandoning the notification if it has reached its maximum age. The current error of the
    /// delivery service is used if the notification has no failure of its own.
    pub fn expiry_reason(
        &self,
        service_error: Option<&str>,
        now_ms: u64,
        policy: &RetryPolicy,
    ) -> Option<String> {
        if !self.is_unaccepted() || now_ms < self.deadline_ms {
            return None;
        }

        let age = humantime::format_duration(policy.age_max);
        let reason = self
            .last_error
            .as_deref()
            .or(service_error)
            .unwrap_or("it waited for other notifications");
        Some(match self.stage {
            DeliveryStage::Lookup => format!("it is not known whether it was sent: {reason}"),
            _ => format!("abandoned after {age}: {reason}"),
        })
    }

    pub fn on_send_result(
        &mut self,
        result: Result<DeliveryReceipt, DeliveryError>,
        has_template: bool,
        now_ms: u64,
        policy: &RetryPolicy,
    ) -> DeliveryOutcome {
        if matches!(result, Err(DeliveryError::Unknown { .. })) {
            self.maybe_sent = true;
        }

        match result {
            Ok(DeliveryReceipt {
                confirmed: true, ..
            }) => DeliveryOutcome::Delivered { confirmed: true },
            Ok(DeliveryReceipt { sid: None, .. }) => {
                DeliveryOutcome::Delivered { confirmed: false }
            }
            Ok(DeliveryReceipt { sid: Some(sid), .. }) => {
                self.last_error = None;
                self.stage = DeliveryStage::Poll { sid, polls: 0 };
                self.schedule_poll(now_ms, policy)
            }
            Err(DeliveryError::OutsideWindow { .. })
                if has_template && !self.uses_whatsapp_template =>
            {
                self.uses_whatsapp_template = true;
                self.stage = DeliveryStage::Send;
                self.due_ms = now_ms;
                DeliveryOutcome::Pending
            }
            Err(DeliveryError::OutsideWindow { reason }) => DeliveryOutcome::Failed {
                reason: format!(
                    "{reason} (the recipient has not written to this number for 24 hours: set TWILIO_CONTENT_SID to an approved template, or let the recipient write once)"
                ),
            },
            Err(DeliveryError::Permanent { reason }) => DeliveryOutcome::Failed { reason },
            Err(DeliveryError::Unknown { reason }) if self.supports_lookup => {
                self.stage = DeliveryStage::Lookup;
                self.retry(reason, None, now_ms)
            }
            Err(DeliveryError::Unknown { reason }) => {
                self.stage = DeliveryStage::Send;
                let wait = self.backoff_in_doubt.next();
                self.retry(reason, wait, now_ms)
            }
            Err(DeliveryError::Transient {
                reason,
                retry_after,
                ..
            }) => {
                self.stage = DeliveryStage::Send;
                self.retry(reason, retry_after, now_ms)
            }
        }
    }

    pub fn on_lookup_result(
        &mut self,
        result: Result<Option<Result<DeliveryReceipt, DeliveryError>>, DeliveryError>,
        has_template: bool,
        now_ms: u64,
        policy: &RetryPolicy,
    ) -> DeliveryOutcome {
        match result {
            Ok(Some(receipt)) => self.on_send_result(receipt, has_template, now_ms, policy),
            Ok(None) => {
                self.stage = DeliveryStage::Send;
                self.maybe_sent = false;
                self.due_ms = now_ms;
                DeliveryOutcome::Pending
            }
            Err(DeliveryError::Transient {
                reason,
                retry_after,
                ..
            }) => self.retry(reason, retry_after, now_ms),
            Err(DeliveryError::Unknown { reason }) => self.retry(reason, None, now_ms),
            Err(DeliveryError::OutsideWindow { reason } | DeliveryError::Permanent { reason }) => {
                DeliveryOutcome::Failed {
                    reason: format!("it is not known whether it was sent: {reason}"),
                }
            }
        }
    }

    pub fn on_poll_result(
        &mut self,
        result: Result<Result<DeliveryReceipt, DeliveryError>, DeliveryError>,
        has_template: bool,
        now_ms: u64,
        policy: &RetryPolicy,
    ) -> DeliveryOutcome {
        match result {
            Ok(Err(failure)) => self.on_send_result(Err(failure), has_template, now_ms, policy),
            Ok(Ok(DeliveryReceipt {
                confirmed: true, ..
            })) => DeliveryOutcome::Delivered { confirmed: true },
            // The notification has not arrived yet, or there was no response. The status is polled a limited number of
            // times.
            Ok(Ok(_)) | Err(DeliveryError::Transient { .. } | DeliveryError::Unknown { .. }) => {
                if let DeliveryStage::Poll { polls, .. } = &mut self.stage {
                    *polls += 1;
                }
                self.schedule_poll(now_ms, policy)
            }
            // The delivery service refuses the status request. It had already accepted the notification, so the
            // notification counts as delivered, although this is not confirmed.
            Err(DeliveryError::OutsideWindow { .. } | DeliveryError::Permanent { .. }) => {
                DeliveryOutcome::Delivered { confirmed: false }
            }
        }
    }

    fn schedule_poll(&mut self, now_ms: u64, policy: &RetryPolicy) -> DeliveryOutcome {
        let DeliveryStage::Poll { polls, .. } = &self.stage else {
            return DeliveryOutcome::Pending;
        };
        match policy.status_polls.get(*polls) {
            Some(wait) => {
                self.due_ms = now_ms + to_millis(*wait);
                DeliveryOutcome::Pending
            }
            None => DeliveryOutcome::Delivered { confirmed: false },
        }
    }

    /// Schedules the next attempt after a backoff that is not shorter than `min_delay`.
    fn retry(
        &mut self,
        reason: String,
        min_delay: Option<Duration>,
        now_ms: u64,
    ) -> DeliveryOutcome {
        let wait = self.backoff.next().max(min_delay).unwrap_or_default();
        self.due_ms = now_ms + to_millis(wait);
        self.last_error = Some(reason);
        DeliveryOutcome::Pending
    }
}

/// Returns an endless sequence of growing delays.
fn new_backoff(policy: &RetryPolicy, max_delay: Duration) -> ExponentialBackoff {
    ExponentialBuilder::new()
        .with_min_delay(policy.backoff_initial)
        .with_max_delay(max_delay)
        .without_max_times()
        .with_jitter()
        .build()
}

pub(super) fn to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use aklight_rules::alert::Alert;

    use super::*;
    use crate::notification::Destination;

    /// Returns how many times a notification is sent if every attempt fails with `failure`.
    fn count_attempts(failure: &DeliveryError) -> usize {
        let policy = RetryPolicy::default();
        let notification = PendingNotification::new(1, Destination::Console, Alert::example());
        let mut job = NotificationDelivery::new(notification, false, false, 0, &policy);
        let mut sent = 0;
        while job
            .expiry_reason(None, job.next_due_ms(0), &policy)
            .is_none()
        {
            sent += 1;
            job.on_send_result(Err(failure.clone()), false, job.due_ms, &policy);
        }
        sent
    }

    #[test]
    fn an_outage_is_retried_each_minute_and_an_unknown_result_rarely() {
        let reason = "why".to_owned();
        let outage = DeliveryError::Transient {
            reason: reason.clone(),
            retry_after: None,
            is_outage: true,
        };
        let tries = count_attempts(&outage);
        assert!((33..=65).contains(&tries), "{tries}");
        let duplicates = count_attempts(&DeliveryError::Unknown { reason });
        assert!((8..=12).contains(&duplicates), "{duplicates}");
    }
}
