//! Limits the work that one request or one rule can cause: its time, its memory and its depth of recursion.
//!
//! Code that parses, decodes, matches or evaluates a client's input takes a [`Budget`]. It charges memory before it
//! allocates, and checks the budget in every loop whose length the client controls.
//!
//! Invariant: an exhausted budget stays exhausted. So code that cannot return an error, such as a predicate, may give
//! up early, if the budget's owner calls [`Budget::check`] before it uses the result.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::clock::SharedClock;

/// The deepest nesting of any input. It is also the limit of prost and of gotmpl, and fits into the 2 MiB stack of a
/// thread in an unoptimized build.
pub const DEPTH_MAX: usize = 100;

/// The limit that has ended some work. Repeating the work unchanged does not help, unless it was cancelled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BudgetError {
    /// The work has taken longer than this.
    #[error("it takes over {} s", .0.as_secs())]
    Time(Duration),
    /// The work needs more memory than this, in bytes.
    #[error("it needs over {} MiB of memory", .0 >> 20)]
    Memory(usize),
    /// The input is nested more deeply than [`DEPTH_MAX`].
    #[error("it has over {DEPTH_MAX} levels of nesting")]
    Depth,
    /// One match, which cannot be interrupted, could take too long.
    #[error("its regular expression is too long for such a long text")]
    MatchCost,
    /// Nobody waits for the result any more.
    #[error("it was cancelled")]
    Cancelled,
}

#[derive(Clone)]
struct Deadline {
    clock: SharedClock,
    timeout: Duration,
    /// A time of the monotonic clock, so that setting the host's clock has no effect.
    monotonic_us: u64,
}

#[derive(Default)]
struct BudgetState {
    deadline: Option<Deadline>,
    is_cancelled: Arc<AtomicBool>,
    bytes_max: usize,
    bytes: AtomicUsize,
    error: OnceLock<BudgetError>,
}

/// The time and the memory that are left for some work. Clones share them.
#[derive(Clone)]
pub struct Budget(Arc<BudgetState>);

/// Cancels a [`Budget`] when it is dropped.
#[must_use]
pub struct CancelGuard(Arc<AtomicBool>);

impl Budget {
    /// Creates a budget of `bytes_max` bytes that ends `timeout` from now.
    #[must_use]
    pub fn new(clock: SharedClock, timeout: Duration, bytes_max: usize) -> Self {
        let timeout_us = timeout.as_micros().try_into().unwrap_or(u64::MAX);
        let monotonic_us = clock.monotonic_us().saturating_add(timeout_us);
        let deadline = Some(Deadline {
            clock,
            timeout,
            monotonic_us,
        });
        Self(Arc::new(BudgetState {
            deadline,
            bytes_max,
            ..BudgetState::default()
        }))
    }

    /// Creates a budget without a deadline, for work whose time is proportional to the memory that it charges.
    #[must_use]
    pub fn from_bytes(bytes_max: usize) -> Self {
        Self(Arc::new(BudgetState {
            bytes_max,
            ..BudgetState::default()
        }))
    }

    /// Creates a budget without limits, for the program's own work.
    #[must_use]
    pub fn unlimited() -> Self {
        Self::from_bytes(usize::MAX)
    }

    /// Returns a budget for a step that frees its memory when it ends. The step has at most `bytes_max` bytes, and
    /// shares the deadline and the cancellation. The caller must check the child, whose failure does not exhaust this
    /// budget.
    #[must_use]
    pub fn child(&self, bytes_max: usize) -> Self {
        Self(Arc::new(BudgetState {
            deadline: self.0.deadline.clone(),
            is_cancelled: self.0.is_cancelled.clone(),
            bytes_max: bytes_max.min(self.bytes_left()),
            ..BudgetState::default()
        }))
    }

    /// Returns a guard for the future that waits for the work.
    pub fn cancel_on_drop(&self) -> CancelGuard {
        CancelGuard(self.0.is_cancelled.clone())
    }

    /// Returns how much more memory can be charged, in bytes.
    #[must_use]
    pub fn bytes_left(&self) -> usize {
        self.0
            .bytes_max
            .saturating_sub(self.0.bytes.load(Ordering::Relaxed))
    }

    /// Adds to the memory that the work has taken, in bytes.
    ///
    /// # Errors
    /// If the budget is exhausted now.
    pub fn charge(&self, bytes: usize) -> Result<(), BudgetError> {
        if bytes > self.bytes_left() {
            return Err(self.fail(BudgetError::Memory(self.0.bytes_max)));
        }
        self.0.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.check()
    }

    /// Checks that the work may continue. It reads the clock, which takes about 25 ns.
    ///
    /// # Errors
    /// If the budget is exhausted.
    pub fn check(&self) -> Result<(), BudgetError> {
        if let Some(error) = self.0.error.get() {
            return Err(*error);
        }
        if self.0.is_cancelled.load(Ordering::Relaxed) {
            return Err(BudgetError::Cancelled);
        }
        if let Some(deadline) = &self.0.deadline
            && deadline.clock.monotonic_us() > deadline.monotonic_us
        {
            return Err(BudgetError::Time(deadline.timeout));
        }
        Ok(())
    }

    /// Exhausts the budget. Returns the error of the first call.
    pub fn fail(&self, error: BudgetError) -> BudgetError {
        *self.0.error.get_or_init(|| error)
    }
}

impl Drop for CancelGuard {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl fmt::Debug for Budget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Budget")
            .field("bytes_left", &self.bytes_left())
            .finish_non_exhaustive()
    }
}

/// Checks the depth of a recursion.
///
/// # Errors
/// [`BudgetError::Depth`] beyond [`DEPTH_MAX`].
pub const fn check_depth(depth: usize) -> Result<(), BudgetError> {
    if depth > DEPTH_MAX {
        Err(BudgetError::Depth)
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::ManualClock;

    #[test]
    fn an_exhausted_budget_stays_exhausted() {
        let budget = Budget::from_bytes(10);
        assert_eq!(budget.charge(10), Ok(()));
        assert_eq!(budget.clone().charge(1), Err(BudgetError::Memory(10)));
        assert_eq!(budget.check(), Err(BudgetError::Memory(10)));
    }

    #[test]
    fn a_child_has_its_own_memory_and_shares_the_deadline_and_the_cancellation() {
        let clock = ManualClock::at(0);
        let timeout = Duration::from_secs(1);
        let budget = Budget::new(clock.clone(), timeout, 10);
        assert_eq!(budget.child(100).charge(11), Err(BudgetError::Memory(10)));
        assert_eq!(budget.charge(10), Ok(()));

        let child = budget.child(0);
        clock.advance_us(1_000_001);
        assert_eq!(child.check(), Err(BudgetError::Time(timeout)));
        drop(budget.cancel_on_drop());
        assert_eq!(child.check(), Err(BudgetError::Cancelled));
    }
}
