//! The shared state that controls all load threads: whether they work or rest, or why the run has ended.
//!
//! A mutex guards the state, and a condition variable wakes the threads that wait for a change. The end of the run is
//! final: the first reason is kept, and the threads cannot be made to work or rest again.

use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use nix::sys::signal::{SigSet, Signal};
use parking_lot::{Condvar, Mutex};

/// The phase of the threads that load the CPU: they are either working or resting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CpuPhase {
    Work,
    Rest,
}

/// The reason why a run ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// The run reached its planned duration.
    Time,
    /// SIGINT, which is Ctrl-C.
    Interrupted,
    /// SIGTERM.
    Terminated,
    /// A part of the run failed.
    Failed,
}

#[derive(Debug)]
struct RunState {
    phase: CpuPhase,
    end: Option<StopReason>,
}

#[derive(Debug)]
pub(crate) struct RunControl {
    state: Mutex<RunState>,
    changed: Condvar,
}

impl RunControl {
    pub(crate) fn shared() -> Arc<Self> {
        let state = Mutex::new(RunState { phase: CpuPhase::Work, end: None });
        Arc::new(Self { state, changed: Condvar::new() })
    }

    /// Makes the threads that load the CPU work or rest.
    pub(crate) fn set_phase(&self, phase: CpuPhase) {
        let mut state = self.state.lock();
        if state.phase != phase {
            state.phase = phase;
            self.changed.notify_all();
        }
    }

    /// Ends the run, unless it has already ended.
    pub(crate) fn end(&self, reason: StopReason) {
        let mut state = self.state.lock();
        if state.end.is_none() {
            state.end = Some(reason);
            self.changed.notify_all();
        }
    }

    pub(crate) fn is_ended(&self) -> bool {
        self.state.lock().end.is_some()
    }

    /// Waits while the threads that load the CPU must rest. Returns false if the run has ended.
    pub(crate) fn may_work(&self) -> bool {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |s| s.end.is_none() && s.phase == CpuPhase::Rest);
        state.end.is_none()
    }

    /// Waits for the end of the run, but no longer than `timeout`.
    pub(crate) fn wait_for_end(&self, timeout: Duration) -> Option<StopReason> {
        let mut state = self.state.lock();
        self.changed.wait_while_for(&mut state, |s| s.end.is_none(), timeout);
        state.end
    }
}

/// Makes SIGINT and SIGTERM end the run. Call this before other threads are started, because they must inherit the
/// signal mask. The mask blocks both signals, so that only the thread that waits for them receives them.
pub(crate) fn end_on_signals(control: &Arc<RunControl>) -> io::Result<()> {
    let signals = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM]);
    signals.thread_block()?;
    let control = Arc::clone(control);
    // This thread is never joined. It ends with the process, shortly after the run.
    thread::Builder::new().name("signals".to_owned()).spawn(move || {
        let reason = match signals.wait() {
            Ok(Signal::SIGINT) => StopReason::Interrupted,
            Ok(_) => StopReason::Terminated,
            Err(_) => StopReason::Failed,
        };
        control.end(reason);
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_stop_reason_wins() {
        let control = RunControl::shared();
        assert!(control.may_work());
        control.end(StopReason::Interrupted);
        control.end(StopReason::Time);
        control.set_phase(CpuPhase::Rest);
        assert!(!control.may_work() && control.is_ended());
        assert_eq!(control.wait_for_end(Duration::ZERO), Some(StopReason::Interrupted));
    }

    #[test]
    fn a_resting_thread_wakes_for_work_and_for_the_end() {
        let control = RunControl::shared();
        for wake in
            [|s: &RunControl| s.set_phase(CpuPhase::Work), |s: &RunControl| s.end(StopReason::Time)]
        {
            control.set_phase(CpuPhase::Rest);
            let woken = thread::scope(|scope| {
                let sleeper = scope.spawn(|| control.may_work());
                wake(&control);
                sleeper.join().expect("no panic")
            });
            assert_eq!(woken, !control.is_ended());
        }
    }
}
