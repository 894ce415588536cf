//! The oracle, which checks a history of events. It passes each event to every invariant and then adds the event to the
//! history.
//!
//! An invariant sees an event before the history contains it, so that it can compare the event with what was known
//! before.

use crate::history::RecordCounts;
use crate::invariants::{self, Invariant};
use crate::violation::Violations;
use crate::{Event, EventHistory, QueueCounts, Violation};

/// Time limits that the oracle checks in addition to the protocol's guarantees. Each test harness sets its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimeLimits {
    /// The maximum time from the end of all faults ([`Event::Healed`]) until the cluster is
    /// healthy ([`Event::Converged`]).
    pub converge_us_max: u64,
    /// The minimum time for which retention keeps a record.
    pub retention_us: u64,
}

/// Checks a history against the guarantees of AKLight.
pub struct Oracle {
    history: EventHistory,
    invariants: Vec<Box<dyn Invariant>>,
    violations: Violations,
}

impl Oracle {
    /// Creates an oracle with an empty history.
    #[must_use]
    pub fn new(limits: TimeLimits) -> Self {
        Self {
            history: EventHistory::default(),
            invariants: invariants::all(limits),
            violations: Violations::default(),
        }
    }

    /// Processes the next event.
    pub fn observe(&mut self, event: &Event) {
        for invariant in &mut self.invariants {
            invariant.observe(event, &self.history, &mut self.violations);
        }
        self.history.apply(event);
    }

    /// Returns the violations found so far. A test harness may stop at the first one.
    #[must_use]
    pub fn violations(&self) -> &[Violation] {
        &self.violations.list
    }

    /// Returns how many records were sent, acknowledged and read so far.
    #[must_use]
    pub const fn counts(&self) -> RecordCounts {
        self.history.counts
    }

    /// Returns how many messages of work queues were sent, received and finished so far.
    #[must_use]
    pub const fn queue_counts(&self) -> QueueCounts {
        self.history.messages.counts
    }

    /// Runs the final checks. Call this after the contents of all replicas have been reported. Returns the
    /// list of violations, and the number of further violations that did not fit into the list.
    #[must_use]
    pub fn finish(mut self) -> (Vec<Violation>, u64) {
        for invariant in &mut self.invariants {
            invariant.finish(&self.history, &mut self.violations);
        }
        (self.violations.list, self.violations.omitted)
    }
}

impl std::fmt::Debug for Oracle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Oracle")
            .field("counts", &self.history.counts)
            .field("violations", &self.violations)
            .finish_non_exhaustive()
    }
}
