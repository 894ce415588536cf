//! The task that hands the messages of one channel to the service that delivers them, such as a mail server.
//!
//! ```text
//! engine ──messages──▶ bounded queue ──────────────▶ Sender ──(rate limit, circuit breaker)──▶ service
//!    ▲                                                 │
//!    └── Accepted, HeldUp, Changed, Delivered, Dead ───┘
//! ```
//!
//! Each message is a [`job`]: a small state machine that decides what to do after each answer. The task works on one
//! job at a time, and the job that is due first comes first. The processing of records never waits for this task.
//! Messages about one alert to one recipient are sent in their order.
//!
//! While the delivery service accepts nothing, messages wait. A message must describe the current state at the time
//! when it is sent. So if the alerts of a waiting message change, the message is updated. If the message is no longer
//! needed, it is removed.
//!
//! If a delivery service has a problem and does not accept a message for a while, the message is
//! reported as delayed (held up), so that another channel sends its alerts. The sender keeps trying
//! until the message reaches its maximum age.
//!
//! Limits: there are at most 256 jobs at once, and further messages wait in the queue. The number of messages a minute
//! is limited. Nothing is sent while the circuit breaker is open. Before a message is sent, its age, the circuit
//! breaker and the rate limit are checked. Each request has a timeout.

pub mod breaker;
pub mod job;
pub mod patience;

use std::collections::HashSet;
use std::num::NonZeroU32;
use std::time::Duration;

use aklight_common::clock::SharedClock;
use governor::clock::{Clock as _, DefaultClock};
use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use tokio::sync::mpsc;
use tracing::{info, warn};

use self::breaker::Breaker;
use self::job::{Job, Stage, Step, milliseconds};
use super::carrier::Carrier;
use super::letter::{Failure, Letter};
use super::message::link;
use crate::alerts::memory::NOTICES_MAX;
use crate::alerts::{Alert, Notice};

pub use self::patience::Patience;

/// The maximum number of unfinished messages in the sending task. The consumer's state has the same limit on the unsent
/// messages of one channel, such as e-mail.
const JOBS_MAX: usize = NOTICES_MAX;

/// The number of messages that may be sent in a burst before the rate limit delays further messages.
const BURST: u32 = 5;

/// A message to be sent.
#[derive(Debug)]
pub struct Order {
    /// The message.
    pub notice: Notice,
    /// Whether an earlier run of the consumer may have sent the message already.
    pub maybe_sent: bool,
}

/// A report of the sending task about a message.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// The delivery service has accepted the message, and can now be asked whether it was delivered.
    Accepted {
        /// The id of the message in the consumer's state.
        id: u64,
        /// The delivery service's id of the message.
        sid: String,
    },
    /// The message cannot be delivered for now. The sending task keeps trying.
    HeldUp {
        /// The id of the message in the consumer's state.
        id: u64,
        /// Why the message cannot be delivered for now.
        reason: String,
    },
    /// The alerts in a message changed while the message was waiting to be sent.
    Changed {
        /// The id of the message in the consumer's state.
        id: u64,
        /// The alerts that the message contains now; empty if the message is no longer needed.
        alerts: Vec<Alert>,
    },
    /// The message is delivered, as far as can be known.
    Delivered {
        /// The id of the message in the consumer's state.
        id: u64,
        /// Whether the message is known to have arrived, and not only to have been accepted.
        arrived: bool,
    },
    /// The message was not delivered, and no further attempt is made.
    Dead {
        /// The id of the message in the consumer's state.
        id: u64,
        /// Why the message was given up.
        reason: String,
    },
}

/// Sends the messages of one channel, such as e-mail.
pub struct Sender {
    consumer: String,
    /// The address of the web page, for links in messages.
    page: Option<String>,
    carrier: Carrier,
    patience: Patience,
    clock: SharedClock,
    limiter: DefaultDirectRateLimiter,
    breaker: Breaker,
    jobs: Vec<Job>,
    /// The events that wait to be sent to the rule engine. Each is an [`Event::Changed`], which says that the alerts of
    /// a message changed before the message was sent.
    changed: Vec<Event>,
    /// The time before which nothing is sent, because of the rate limit or because the delivery service asked to wait.
    paused_until_ms: u64,
    /// Why the delivery service accepts nothing at present.
    trouble: Option<String>,
    /// The WhatsApp recipients who can be sent only pre-approved templates, not free text. Their phone numbers are
    /// masked, as in the logs. The set holds each recipient at most once, so it stays small.
    outside_window: HashSet<String>,
}

impl Sender {
    /// Sets the web page to which messages link.
    #[must_use]
    pub fn with_page(self, page: Option<String>) -> Self {
        Self { page, ..self }
    }

    /// Creates the task that sends the messages of a consumer. `consumer` is the consumer's id, which becomes part of
    /// each message's unique name.
    #[must_use]
    pub fn new(consumer: &str, carrier: Carrier, patience: Patience, clock: SharedClock) -> Self {
        let per_minute = NonZeroU32::new(carrier.per_minute()).unwrap_or(NonZeroU32::MIN);
        let burst = NonZeroU32::new(BURST).unwrap_or(NonZeroU32::MIN);
        Self {
            consumer: consumer.to_owned(),
            page: None,
            limiter: RateLimiter::direct(Quota::per_minute(per_minute).allow_burst(burst)),
            breaker: Breaker::new(
                patience.breaker_failures,
                patience.breaker_open,
                patience.breaker_open_max,
            ),
            carrier,
            patience,
            clock,
            jobs: Vec::new(),
            changed: Vec::new(),
            paused_until_ms: 0,
            trouble: None,
            outside_window: HashSet::new(),
        }
    }

    /// Sends messages until `orders` is closed and every message is finished, or until the receiver of `events` is
    /// dropped.
    pub async fn run(mut self, mut orders: mpsc::Receiver<Order>, events: mpsc::Sender<Event>) {
        let mut ended = false;
        loop {
            while !ended && self.jobs.len() < JOBS_MAX {
                match orders.try_recv() {
                    Ok(order) => self.take(order),
                    Err(mpsc::error::TryRecvError::Empty) => break,
                    Err(mpsc::error::TryRecvError::Disconnected) => ended = true,
                }
            }
            for event in std::mem::take(&mut self.changed) {
                if tell(&events, event).await.is_err() {
                    return;
                }
            }
            if ended && self.jobs.is_empty() {
                return;
            }
            let now_ms = self.clock.monotonic_ms();
            if self.report_held_up(now_ms, &events).await.is_err() {
                return;
            }
            let next = self.next_due(now_ms);
            if let Some((at, due_ms)) = next
                && due_ms <= now_ms
            {
                let job = self.jobs.remove(at);
                if self.work(job, &events).await.is_err() {
                    return;
                }
                continue;
            }
            let held_up = self.jobs.iter().filter_map(|job| job.held_up_ms);
            let wakes =
                held_up.filter(|at_ms| *at_ms > now_ms).chain(next.map(|(_, due_ms)| due_ms));
            let wait = wakes.min().map(|at_ms| Duration::from_millis(at_ms - now_ms));
            let has_room = !ended && self.jobs.len() < JOBS_MAX;
            tokio::select! {
                order = orders.recv(), if has_room => match order {
                    Some(order) => self.take(order),
                    None => ended = true,
                },
                () = tokio::time::sleep(wait.unwrap_or_default()), if wait.is_some() => {}
                () = events.closed() => return,
            }
        }
    }

    fn take(&mut self, Order { notice, maybe_sent }: Order) {
        let Some(notice) = (if maybe_sent { Some(notice) } else { self.update_jobs(notice) })
        else {
            return;
        };
        let now_ms = self.clock.monotonic_ms();
        let looks_up = self.carrier.looks_up();
        let mut job = Job::new(notice, maybe_sent, looks_up, now_ms, &self.patience);
        let before = self.jobs.iter().filter(|other| other.is_untold() && job.follows(other));
        job.behind = before.map(|other| other.notice.id).collect();
        self.jobs.push(job);
    }

    /// For each alert of a new message, looks for an older message that contains the same alert and is not sent yet. If
    /// there is one, the older message gets the alert's new state, and the alert is removed from the new message.
    /// Returns the new message with the remaining alerts, or `None` if no alerts remain.
    fn update_jobs(&mut self, notice: Notice) -> Option<Notice> {
        let mut left = Vec::new();
        for alert in notice.alerts() {
            let mut jobs = self.jobs.iter_mut().enumerate();
            let updated = jobs.find_map(|(at, job)| {
                let may_change = job.is_unsent() && job.notice.destination == notice.destination;
                let alerts = may_change.then(|| job.notice.alerts_after(alert)).flatten()?;
                Some((at, job.notice.id, alerts))
            });
            let Some((at, id, alerts)) = updated else {
                left.push(alert.clone());
                continue;
            };
            match self.jobs[at].notice.telling(alerts.clone(), &self.consumer) {
                Some(notice) => self.jobs[at].notice = notice,
                None => drop(self.jobs.remove(at)),
            }
            self.changed.push(Event::Changed { id, alerts });
        }
        if left.len() == notice.alerts().count() {
            return Some(notice);
        }
        self.changed.push(Event::Changed { id: notice.id, alerts: left.clone() });
        notice.telling(left, &self.consumer)
    }

    /// Returns the jobs for which `job` has to wait. These are the jobs whose messages must be sent first
    /// and are not yet known to be accepted by the delivery service.
    fn before<'a>(&'a self, job: &'a Job) -> impl Iterator<Item = &'a Job> {
        let untold = self.jobs.iter().filter(|other| other.is_untold());
        untold.filter(|other| job.behind.contains(&other.notice.id))
    }

    /// Sends a `HeldUp` event for each message whose delivery has been failing for some time. Each message is reported
    /// only once.
    async fn report_held_up(
        &mut self,
        now_ms: u64,
        events: &mpsc::Sender<Event>,
    ) -> Result<(), Gone> {
        for at in 0..self.jobs.len() {
            let job = &self.jobs[at];
            let waits = job.is_untold() && job.held_up_ms.is_some_and(|at_ms| at_ms <= now_ms);
            let trouble = || {
                let mut of_jobs = std::iter::once(job).chain(self.before(job));
                of_jobs.find_map(|job| job.trouble.as_ref()).or(self.trouble.as_ref()).cloned()
            };
            if let Some(reason) = waits.then(trouble).flatten() {
                self.jobs[at].held_up_ms = None;
                tell(events, Event::HeldUp { id: self.jobs[at].notice.id, reason }).await?;
            }
        }
        Ok(())
    }

    /// Returns the index of the job whose next request is due first, and when it is due.
    fn next_due(&self, now_ms: u64) -> Option<(usize, u64)> {
        let allowed_ms = self.breaker.allowed_from(now_ms);
        let dues =
            self.jobs.iter().enumerate().filter(|(_, job)| self.before(job).next().is_none());
        let dues = dues.map(|(at, job)| {
            let paused_ms = if job.stage == Stage::Send { self.paused_until_ms } else { 0 };
            (job.due_from(allowed_ms.max(paused_ms)), job.notice.id, at)
        });
        dues.min().map(|(due_ms, _, at)| (at, due_ms))
    }

    /// Makes one request to the delivery service about one message. Returns an error if the receiver of `events` was
    /// dropped.
    async fn work(&mut self, mut job: Job, events: &mpsc::Sender<Event>) -> Result<(), Gone> {
        let now_ms = self.clock.monotonic_ms();
        let id = job.notice.id;
        if let Some(reason) = job.given_up(self.trouble.as_deref(), now_ms, &self.patience) {
            return tell(events, Event::Dead { id, reason }).await;
        }
        if job.stage == Stage::Send
            && let Err(not_yet) = self.limiter.check()
        {
            let wait = not_yet.wait_time_from(DefaultClock::default().now());
            self.paused_until_ms = now_ms + milliseconds(wait) + 1;
            self.jobs.push(job);
            return Ok(());
        }
        let step = self.request(&mut job).await;
        let sid = match &job.stage {
            Stage::Follow { sid, .. } if job.notice.sid.as_ref() != Some(sid) => Some(sid.clone()),
            _ => None,
        };
        match step {
            Step::Again => {
                if let Some(sid) = sid {
                    job.notice.sid = Some(sid.clone());
                    tell(events, Event::Accepted { id, sid }).await?;
                }
                self.jobs.push(job);
                Ok(())
            }
            Step::Delivered { arrived } => tell(events, Event::Delivered { id, arrived }).await,
            Step::Dead { reason } => tell(events, Event::Dead { id, reason }).await,
        }
    }

    async fn request(&mut self, job: &mut Job) -> Step {
        let notice = job.notice.clone();
        let to = notice.destination.shown();
        let reference = notice.reference(&self.consumer);
        let link = self.page.as_deref().map(|page| link(&notice, page));
        let (consumer, link) = (self.consumer.as_str(), link.as_deref());
        let letter = Letter { notice: &notice, consumer, reference: &reference, link };
        let has_template = self.carrier.has_template();
        job.template |= has_template && self.outside_window.contains(&to);
        let patience = &self.patience;
        let (step, failure) = match job.stage.clone() {
            Stage::Send => {
                let answer = self.carrier.send(letter, job.template).await;
                let failure = answer.as_ref().err().cloned();
                (job.sent(answer, has_template, self.clock.monotonic_ms(), patience), failure)
            }
            Stage::Ask => {
                let answer = self.carrier.find(letter).await;
                let failure = answer.as_ref().err().cloned();
                (job.looked_up(answer, has_template, self.clock.monotonic_ms(), patience), failure)
            }
            Stage::Follow { sid, .. } => {
                let answer = self.carrier.status(&sid).await;
                let failure = match &answer {
                    Ok(fate) => fate.as_ref().err().cloned(),
                    Err(failure) => Some(failure.clone()),
                };
                (job.followed(answer, has_template, self.clock.monotonic_ms(), patience), failure)
            }
        };
        if job.template {
            self.outside_window.insert(to.clone());
        }
        self.note(&to, failure.as_ref(), &step);
        step
    }

    /// Processes the outcome of a request: updates the circuit breaker, and logs a failure. A temporary failure is also
    /// kept in `trouble`, to explain why other messages wait.
    fn note(&mut self, to: &str, failure: Option<&Failure>, step: &Step) {
        let now_ms = self.clock.monotonic_ms();
        let outage = matches!(
            failure,
            Some(Failure::Unknown { .. } | Failure::Passing { outage: true, .. })
        );
        let passes = matches!(failure, Some(Failure::Unknown { .. } | Failure::Passing { .. }));
        self.trouble = failure.filter(|_| passes).map(ToString::to_string);
        if let Some(failure) = failure {
            let again = *step == Step::Again;
            let channel = self.carrier.channel().as_str();
            warn!(channel, to, reason = %failure, again, "sending a message failed");
        }
        if let Some(Failure::Passing { after: Some(after), .. }) = failure {
            self.paused_until_ms = now_ms + milliseconds(*after);
        }
        if !outage {
            if self.breaker.success() {
                info!("{} answers again", self.carrier.name());
            }
        } else if let Some(open) = self.breaker.failure(now_ms) {
            warn!(
                seconds = open.as_secs_f64(),
                "{} fails repeatedly: nothing is sent to it for a while",
                self.carrier.name()
            );
        }
    }
}

/// The error returned when the receiver of the event channel was dropped.
struct Gone;

async fn tell(events: &mpsc::Sender<Event>, event: Event) -> Result<(), Gone> {
    events.send(event).await.map_err(|_| Gone)
}
