//! The delivery of one message, as a state machine.
//!
//! The code is pure: it receives an answer and the time, and returns the next step.
//!
//! ```text
//! Send: hand the message to the service
//!     accepted, with an id                ─▶ Follow
//!     accepted without an id, or arrived  ─▶ delivered
//!     temporary failure                   ─▶ Send, after a pause
//!     only a template is allowed          ─▶ Send, as a template; dead if none is set up
//!     refused permanently                 ─▶ dead
//!     unknown whether it was accepted     ─▶ Ask
//! Ask: does the service have the message?
//!     yes                                 ─▶ as for the answer to Send
//!     no                                  ─▶ Send
//!     no answer for now                   ─▶ Ask, after a pause
//!     the question is refused             ─▶ dead
//! Follow: what became of the accepted message?
//!     it arrived                          ─▶ delivered
//!     it failed                           ─▶ as for the answer to Send
//!     not known yet                       ─▶ Follow, after a pause; delivered after the last question
//!     the question is refused             ─▶ delivered
//! ```
//!
//! A new message begins with Send. A message that may have been sent before a crash begins with Ask, or
//! with Follow if the service's id of it is known. In Send and Ask, a message is given up (dead) when it
//! reaches its maximum age. In Follow, the number of questions is limited, and the job reports the
//! message as delivered unless the service says that it failed.
//!
//! Attempts to send are not counted, because an outage may last for any time. After a temporary failure,
//! the message is tried again until it reaches its maximum age. The pauses between attempts double up to
//! a limit.
//!
//! Some delivery services cannot be asked whether they have a message. For them, Send takes the place of Ask: the
//! message is sent again under the same unique name (its reference). A receiver that accepts messages but answers
//! slowly may get another copy with each attempt. To keep the copies few, the pauses before these attempts double
//! without a limit. There are about ten attempts in half an hour.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};

use super::Patience;
use crate::alerts::Notice;
use crate::notify::letter::{Failure, Found};

/// The next request to the delivery service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stage {
    /// Hand the message to the delivery service.
    Send,
    /// Ask the delivery service whether it has the message.
    Ask,
    /// Ask the delivery service for the status of the message.
    Follow {
        /// The delivery service's id of the message.
        sid: String,
        /// The number of times that the delivery service was asked for the message's status.
        asked: usize,
    },
}

/// What happens to a message after the delivery service has answered, or has failed to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// The delivery is not finished. The next request is made when it is due.
    Again,
    /// The message is delivered, as far as can be known.
    Delivered {
        /// Whether the message is known to have arrived.
        arrived: bool,
    },
    /// The message is given up, and not tried again automatically.
    Dead {
        /// The reason.
        reason: String,
    },
}

/// A message and the state of its delivery.
#[derive(Debug)]
pub struct Job {
    /// The message.
    pub notice: Notice,
    /// The next request to the delivery service.
    pub stage: Stage,
    /// Whether an earlier attempt with an unknown result may have handed the message to the delivery service.
    pub maybe_sent: bool,
    /// Whether the message is sent as an approved WhatsApp template instead of as free text.
    pub template: bool,
    /// The earliest time of the next request, in milliseconds of a monotonic clock.
    pub due_ms: u64,
    /// The reason why the last attempt failed, if the failure may be temporary.
    pub trouble: Option<String>,
    /// The time at which the message is reported as delayed if it is still undelivered; `None` if no such report is
    /// needed any more.
    pub held_up_ms: Option<u64>,
    /// The ids of the messages that must be sent before this one: earlier messages to the same recipient about the same
    /// alerts. Otherwise the end of an alert could be reported before its beginning.
    pub behind: Vec<u64>,
    ends_ms: u64,
    looks_up: bool,
    backoff: ExponentialBackoff,
    backoff_in_doubt: ExponentialBackoff,
}

impl Job {
    /// Creates the job that delivers `notice`. `maybe_sent` says whether the message may have been sent
    /// before. `looks_up` says whether the delivery service can be asked if it already has a message.
    #[must_use]
    pub fn new(
        notice: Notice,
        maybe_sent: bool,
        looks_up: bool,
        now_ms: u64,
        patience: &Patience,
    ) -> Self {
        let stage = match &notice.sid {
            Some(sid) => Stage::Follow { sid: sid.clone(), asked: 0 },
            None if maybe_sent && looks_up => Stage::Ask,
            None => Stage::Send,
        };
        let backoff = |longest| {
            let builder = ExponentialBuilder::new().with_min_delay(patience.backoff_first);
            builder.with_max_delay(longest).without_max_times().with_jitter().build()
        };
        let held_up_ms = now_ms + milliseconds(patience.fallback_after);
        Self {
            stage,
            maybe_sent,
            template: false,
            due_ms: now_ms,
            trouble: None,
            held_up_ms: (!notice.fell_back).then_some(held_up_ms),
            behind: Vec::new(),
            ends_ms: now_ms + milliseconds(patience.age_max),
            looks_up,
            backoff: backoff(patience.backoff_max),
            backoff_in_doubt: backoff(patience.age_max),
            notice,
        }
    }

    /// Returns whether the delivery service has yet to confirm that it accepted the message.
    #[must_use]
    pub fn is_untold(&self) -> bool {
        !matches!(self.stage, Stage::Follow { .. })
    }

    /// Returns whether the delivery service certainly has no copy of the message. Only then may the alerts in the
    /// message be changed.
    #[must_use]
    pub fn is_unsent(&self) -> bool {
        self.stage == Stage::Send && !self.maybe_sent
    }

    /// Returns when this message must next be handled. `allowed_ms` is the earliest time at which the delivery service
    /// accepts requests. If an unsent message expires sooner, returns its expiry time, so that it is given up on time.
    #[must_use]
    pub fn due_from(&self, allowed_ms: u64) -> u64 {
        let due_ms = self.due_ms.max(allowed_ms);
        if self.is_untold() { due_ms.min(self.ends_ms) } else { due_ms }
    }

    /// Returns the reason for giving up the message if it has reached its maximum age. `trouble` says why the delivery
    /// service accepts nothing at present. It is used if the message has no failure of its own.
    #[must_use]
    pub fn given_up(
        &self,
        trouble: Option<&str>,
        now_ms: u64,
        patience: &Patience,
    ) -> Option<String> {
        if !self.is_untold() || now_ms < self.ends_ms {
            return None;
        }
        let age = humantime::format_duration(patience.age_max);
        let why = self.trouble.as_deref().or(trouble).unwrap_or("it waited for other messages");
        Some(match self.stage {
            Stage::Ask => format!("it is not known whether it was sent: {why}"),
            _ => format!("given up after {age}: {why}"),
        })
    }

    /// Returns whether this job's message and `other`'s message share an alert and go to the same recipient.
    #[must_use]
    pub fn follows(&self, other: &Self) -> bool {
        let about = |alert: &crate::alerts::Alert| {
            let speaks = |a: &crate::alerts::Alert| a.rule == alert.rule && a.topic == alert.topic;
            other.notice.alerts().any(speaks)
        };
        self.notice.destination == other.notice.destination && self.notice.alerts().any(about)
    }

    /// Processes the result of an attempt to send the message.
    pub fn sent(
        &mut self,
        answer: Result<Found, Failure>,
        has_template: bool,
        now_ms: u64,
        patience: &Patience,
    ) -> Step {
        self.maybe_sent |= matches!(answer, Err(Failure::Unknown { .. }));
        match answer {
            Ok(Found { arrived: true, .. }) => Step::Delivered { arrived: true },
            Ok(Found { sid: None, .. }) => Step::Delivered { arrived: false },
            Ok(Found { sid: Some(sid), .. }) => {
                self.trouble = None;
                self.stage = Stage::Follow { sid, asked: 0 };
                self.follow_later(now_ms, patience)
            }
            Err(Failure::OutsideWindow { .. }) if has_template && !self.template => {
                self.template = true;
                self.stage = Stage::Send;
                self.due_ms = now_ms;
                Step::Again
            }
            Err(Failure::OutsideWindow { reason }) => Step::Dead {
                reason: format!(
                    "{reason} (the recipient has not written to this number for 24 hours: set TWILIO_CONTENT_SID to an approved template, or let the recipient write once)"
                ),
            },
            Err(Failure::Permanent { reason }) => Step::Dead { reason },
            Err(Failure::Unknown { reason }) if self.looks_up => {
                self.stage = Stage::Ask;
                self.retry(reason, None, now_ms)
            }
            Err(Failure::Unknown { reason }) => {
                self.stage = Stage::Send;
                let wait = self.backoff_in_doubt.next();
                self.retry(reason, wait, now_ms)
            }
            Err(Failure::Passing { reason, after, .. }) => {
                self.stage = Stage::Send;
                self.retry(reason, after, now_ms)
            }
        }
    }

    /// Processes the result of asking the delivery service whether it has the message.
    pub fn looked_up(
        &mut self,
        answer: Result<Option<Result<Found, Failure>>, Failure>,
        has_template: bool,
        now_ms: u64,
        patience: &Patience,
    ) -> Step {
        match answer {
            Ok(Some(found)) => self.sent(found, has_template, now_ms, patience),
            Ok(None) => {
                self.stage = Stage::Send;
                self.maybe_sent = false;
                self.due_ms = now_ms;
                Step::Again
            }
            Err(Failure::Passing { reason, after, .. }) => self.retry(reason, after, now_ms),
            Err(Failure::Unknown { reason }) => self.retry(reason, None, now_ms),
            Err(Failure::OutsideWindow { reason } | Failure::Permanent { reason }) => {
                Step::Dead { reason: format!("it is not known whether it was sent: {reason}") }
            }
        }
    }

    /// Processes the result of asking the delivery service for the status of the message.
    pub fn followed(
        &mut self,
        answer: Result<Result<Found, Failure>, Failure>,
        has_template: bool,
        now_ms: u64,
        patience: &Patience,
    ) -> Step {
        match answer {
            Ok(Err(failure)) => self.sent(Err(failure), has_template, now_ms, patience),
            Ok(Ok(Found { arrived: true, .. })) => Step::Delivered { arrived: true },
            // The message has not arrived yet, or there was no answer. The delivery service is asked again, but only a
            // limited number of times.
            Ok(Ok(_)) | Err(Failure::Passing { .. } | Failure::Unknown { .. }) => {
                if let Stage::Follow { asked, .. } = &mut self.stage {
                    *asked += 1;
                }
                self.follow_later(now_ms, patience)
            }
            // The delivery service refuses to give the message's status. It had already accepted the message, so the
            // message counts as delivered, although it is not known to have `arrived`.
            Err(Failure::OutsideWindow { .. } | Failure::Permanent { .. }) => {
                Step::Delivered { arrived: false }
            }
        }
    }

    fn follow_later(&mut self, now_ms: u64, patience: &Patience) -> Step {
        let Stage::Follow { asked, .. } = &self.stage else { return Step::Again };
        match patience.follow_up.get(*asked) {
            Some(wait) => {
                self.due_ms = now_ms + milliseconds(*wait);
                Step::Again
            }
            None => Step::Delivered { arrived: false },
        }
    }

    /// Schedules the next attempt after a pause that is not shorter than `at_least`.
    fn retry(&mut self, reason: String, at_least: Option<Duration>, now_ms: u64) -> Step {
        let wait = self.backoff.next().max(at_least).unwrap_or_default();
        self.due_ms = now_ms + milliseconds(wait);
        self.trouble = Some(reason);
        Step::Again
    }
}

pub(super) fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alerts::{Alert, Destination};

    /// Returns how many times a message is sent if every attempt fails with `failure`.
    fn attempts(failure: &Failure) -> usize {
        let patience = Patience::default();
        let notice = Notice::new(1, Destination::Console, Alert::example());
        let mut job = Job::new(notice, false, false, 0, &patience);
        let mut sent = 0;
        while job.given_up(None, job.due_from(0), &patience).is_none() {
            sent += 1;
            job.sent(Err(failure.clone()), false, job.due_ms, &patience);
        }
        sent
    }

    #[test]
    fn an_outage_is_asked_about_each_minute_and_a_doubt_copied_seldom() {
        let reason = "why".to_owned();
        let outage = Failure::Passing { reason: reason.clone(), after: None, outage: true };
        let tries = attempts(&outage);
        assert!((33..=65).contains(&tries), "{tries}");
        let copies = attempts(&Failure::Unknown { reason });
        assert!((8..=12).contains(&copies), "{copies}");
    }
}
