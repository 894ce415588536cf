//! The state that the loops of a worker share: the circuit breaker, the counts, and whether the worker is stopping.
//!
//! All loops run on one thread. Changes that an operator should know of are logged here, once for all loops.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use aklight_app::circuit_breaker::{AttemptOutcome, BreakerPermit, BreakerPolicy, CircuitBreaker};
use aklight_client::ClientError;
use aklight_common::clock::SharedClock;
use aklight_protocol::worker_report::{BreakerState, WorkerReport};
use tokio::sync::{Notify, watch};

use super::WorkArgs;

/// The number of consecutive successes that close a half-open breaker.
const SUCCESSES_TO_CLOSE: u32 = 3;

/// The stages of a worker's life, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WorkerPhase {
    /// The loops receive messages.
    Working,
    /// The running commands may finish.
    Finishing,
    /// The running commands are killed.
    Killing,
    /// All loops have ended.
    Ended,
}

pub struct WorkerState {
    clock: SharedClock,
    breaker: RefCell<CircuitBreaker>,
    report: RefCell<WorkerReport>,
    phase: watch::Sender<WorkerPhase>,
    is_disconnected: Cell<bool>,
    /// Signalled when the worker's report has changed. It wakes the task that sends the reports to the broker.
    pub changed: Notify,
}

impl WorkerState {
    /// Returns the state of a worker that has done nothing yet.
    pub fn new(clock: SharedClock, args: &WorkArgs) -> Self {
        let pause = Duration::from_millis(args.breaker_pause_ms.into());
        let breaker = CircuitBreaker::new(BreakerPolicy {
            failures_to_open: args.breaker_failures,
            successes_to_close: SUCCESSES_TO_CLOSE,
            pause,
            pause_max: pause,
        });
        let report = WorkerReport {
            ts: 0,
            breaker: breaker.state(),
            jobs: args.jobs,
            running: 0,
            done: 0,
            failed: 0,
            reason: None,
            ended: false,
        };

        Self {
            clock,
            breaker: RefCell::new(breaker),
            report: RefCell::new(report),
            phase: watch::Sender::new(WorkerPhase::Working),
            is_disconnected: Cell::new(false),
            changed: Notify::new(),
        }
    }

    pub fn report(&self) -> WorkerReport {
        let ended = self.phase() == WorkerPhase::Ended;
        WorkerReport {
            ts: self.clock.wall_ms(),
            ended,
            ..self.report.borrow().clone()
        }
    }

    pub fn phase(&self) -> WorkerPhase {
        *self.phase.borrow()
    }

    /// Advances to a phase. Does nothing if the worker is already in a later phase.
    pub fn enter(&self, phase: WorkerPhase) {
        self.phase
            .send_modify(|current| *current = phase.max(*current));
    }

    /// Waits until this phase or a later one is reached.
    pub async fn wait_for_phase(&self, phase: WorkerPhase) {
        // This cannot fail, because `self` holds the sender.
        let _ = self
            .phase
            .subscribe()
            .wait_for(|current| *current >= phase)
            .await;
    }

    /// Returns a permit if the breaker allows receiving a message.
    pub fn try_acquire(&self) -> Option<BreakerPermit> {
        let permit = self
            .breaker
            .borrow_mut()
            .try_acquire(self.clock.monotonic_ms());
        self.report_breaker_change();
        permit
    }

    /// Returns a permit to the circuit breaker, with the outcome of the command.
    pub fn record(&self, permit: BreakerPermit, outcome: AttemptOutcome) {
        self.breaker
            .borrow_mut()
            .record(permit, outcome, self.clock.monotonic_ms());
        self.report_breaker_change();
    }

    /// Applies `change` to the worker's report, and wakes the task that sends the reports.
    pub fn update_report(&self, change: impl FnOnce(&mut WorkerReport)) {
        change(&mut self.report.borrow_mut());
        self.changed.notify_one();
    }

    /// Logs when requests to the brokers begin to fail, and when they succeed again. `transient_error` is the transient
    /// error of the latest request, if it had one.
    pub fn log_connection_change(&self, transient_error: Option<&ClientError>) {
        let was_disconnected = self.is_disconnected.replace(transient_error.is_some());
        match (was_disconnected, transient_error) {
            (false, Some(error)) => {
                tracing::warn!(%error, "a request failed, and is retried until a broker responds");
            }
            (true, None) => tracing::info!("a broker responds again"),
            _ => {}
        }
    }

    fn report_breaker_change(&self) {
        let state = self.breaker.borrow().state();
        if state == self.report.borrow().breaker {
            return;
        }

        self.update_report(|report| report.breaker = state);
        match state {
            BreakerState::Open => tracing::warn!(
                "the breaker is open: the command keeps failing, so no message is received during --breaker-pause"
            ),
            BreakerState::HalfOpen => tracing::info!(
                "the breaker is half-open: one message is received at a time, until {SUCCESSES_TO_CLOSE} have succeeded"
            ),
            BreakerState::Closed => tracing::info!("the breaker is closed: receiving has resumed"),
        }
    }
}
