//! What the parts of a consumer report about the evaluation of rules. The watchdog, the heartbeat and the lease read
//! it.
//!
//! *Progress* means that the engine has processed a record from the subscription. The active consumer subscribes to its
//! own lease records, so there is progress every few seconds even if no samples arrive, and only if a broker stores
//! and delivers records. For a standby consumer, progress is a renewal by an active consumer that has progress itself.
//! A consumer without state has no lease. For it, a cluster that has a leader and a connected subscription suffice.
//!
//! There is no progress while a partition refuses records or cannot be read, or while the producer or the broker of
//! `aklight serve` does not stay up, because rules then get no samples. Other errors only explain a lack of progress.
//! They never cause a notification by themselves.
//!
//! Invariant: the lock is held only to copy a value, so a thread that hangs cannot block the watchdog.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use aklight_common::clock::SharedClock;
use serde::{Deserialize, Serialize};

use super::ProcessRestarts;

/// The main loop counts as blocked if it has not run for this long. It normally runs twice a second.
const BLOCKED_AFTER_MS: u64 = 5_000;

/// A part of the consumer that can fail. If several have failed, the first in this order is the likely cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FailureSource {
    /// The consumer's process, as its supervisor sees it.
    Process,
    /// Another process of the same supervisor, without which no samples arrive.
    Dependency,
    /// The settings and the state file.
    Startup,
    /// The majority of the brokers.
    Cluster,
    Lease,
    /// One of the partitions.
    Partition,
    /// The reads of one partition for the subscription.
    Delivery,
    /// The main loop and the engine.
    Engine,
    Subscription,
}

/// A shared handle to the progress of one consumer. All times are milliseconds of the monotonic clock.
#[derive(Clone)]
pub struct EvalProgress {
    clock: SharedClock,
    state: Arc<Mutex<ProgressState>>,
}

#[derive(Default)]
struct ProgressState {
    evaluated_ms: Option<u64>,
    ready_ms: Option<u64>,
    tick_ms: u64,
    is_undeliverable: bool,
    /// What the supervisor has last reported, until the main loop takes it.
    restarts: Option<Vec<ProcessRestarts>>,
    /// When the main loop last continued after it was blocked.
    unblocked_ms: Option<u64>,
    errors: BTreeMap<FailureSource, String>,
}

impl EvalProgress {
    /// Creates the progress of a consumer that has evaluated nothing yet.
    pub fn new(clock: SharedClock) -> Self {
        Self {
            clock,
            state: Arc::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, ProgressState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that rules were evaluated, by this consumer or by the active one with the same id.
    pub(crate) fn mark_evaluated(&self) {
        let mut state = self.state();
        let lacks_samples = |source: &FailureSource| {
            matches!(
                source,
                FailureSource::Dependency | FailureSource::Partition | FailureSource::Delivery
            )
        };
        if !state.errors.keys().any(lacks_samples) {
            state.evaluated_ms = Some(self.clock.monotonic_ms());
        }
    }

    /// Records that this consumer can evaluate rules if it has the lease.
    pub(crate) fn mark_ready(&self) {
        self.state().ready_ms = Some(self.clock.monotonic_ms());
    }

    /// Records that the main loop runs.
    pub(crate) fn mark_tick(&self) {
        let mut state = self.state();
        let now_ms = self.clock.monotonic_ms();
        if now_ms.saturating_sub(state.tick_ms) >= BLOCKED_AFTER_MS {
            state.unblocked_ms = Some(now_ms);
        }
        state.tick_ms = now_ms;
    }

    /// Sets or clears the error of a component. The text is sent to every channel, so it must not contain a secret.
    pub(crate) fn set_error(&self, source: FailureSource, error: Option<String>) {
        match error {
            Some(error) => self.state().errors.insert(source, error),
            None => self.state().errors.remove(&source),
        };
    }

    /// Replaces the errors of the components within the consumer's process by one.
    pub(super) fn replace_errors(&self, source: FailureSource, error: String) {
        let errors = &mut self.state().errors;
        errors.retain(|source, _| *source <= FailureSource::Dependency);
        errors.insert(source, error);
    }

    pub(super) fn set_restarts(&self, restarts: Vec<ProcessRestarts>) {
        self.state().restarts = Some(restarts);
    }

    /// Returns the supervisor's newest report of restarts, if there is one since the last call.
    pub(crate) fn take_restarts(&self) -> Option<Vec<ProcessRestarts>> {
        self.state().restarts.take()
    }

    /// Records whether every channel fails.
    pub(crate) fn set_undeliverable(&self, is_undeliverable: bool) {
        self.state().is_undeliverable = is_undeliverable;
    }

    pub(crate) fn is_undeliverable(&self) -> bool {
        self.state().is_undeliverable
    }

    pub(crate) fn evaluated_ms(&self) -> Option<u64> {
        self.state().evaluated_ms
    }

    pub(crate) fn ready_ms(&self) -> Option<u64> {
        self.state().ready_ms
    }

    /// Returns the most likely reason why there is no progress.
    pub(super) fn cause(&self) -> (FailureSource, String) {
        let state = self.state();
        let now_ms = self.clock.monotonic_ms();
        let is_recent = |at_ms: u64| now_ms.saturating_sub(at_ms) < BLOCKED_AFTER_MS;
        // A main loop that has only just continued has had no time to report progress.
        let is_blocked = !is_recent(state.tick_ms) || state.unblocked_ms.is_some_and(is_recent);
        let (source, cause) = match state.errors.first_key_value() {
            Some((source, error)) if *source < FailureSource::Engine || !is_blocked => {
                (*source, error.as_str())
            }
            _ if is_blocked => (
                FailureSource::Engine,
                "the consumer is blocked, for example by its disk or its output, or was suspended",
            ),
            _ => (
                FailureSource::Subscription,
                "the broker responds but delivers no messages: see the logs of the brokers, and of other consumers \
                 with this id",
            ),
        };
        (source, cause.to_owned())
    }
}
