//! The shared state that controls all load threads: whether they are busy or idle, or why the run has ended.
//!
//! A mutex guards the state, and a condition variable wakes the threads that wait for a change. The end of the run is
//! final: the first reason is kept, and later phase changes have no effect.

use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use nix::sys::signal::{SigSet, Signal};
use parking_lot::{Condvar, Mutex};

/// The phase of the CPU load threads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CpuPhase {
    Busy,
    Idle,
}

/// The reason why a run ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// The run reached its planned duration.
    Completed,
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
    stop_reason: Option<StopReason>,
}

#[derive(Debug)]
pub(crate) struct RunControl {
    state: Mutex<RunState>,
    changed: Condvar,
}

impl RunControl {
    pub(crate) fn shared() -> Arc<Self> {
        let state = Mutex::new(RunState {
            phase: CpuPhase::Busy,
            stop_reason: None,
        });
        Arc::new(Self {
            state,
            changed: Condvar::new(),
        })
    }

    pub(crate) fn set_phase(&self, phase: CpuPhase) {
        let mut state = self.state.lock();
        if state.phase != phase {
            state.phase = phase;
            self.changed.notify_all();
        }
    }

    /// Ends the run, unless it has already ended.
    pub(crate) fn stop(&self, reason: StopReason) {
        let mut state = self.state.lock();
        if state.stop_reason.is_none() {
            state.stop_reason = Some(reason);
            self.changed.notify_all();
        }
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.state.lock().stop_reason.is_some()
    }

    /// Blocks during the idle phase. Returns false if the run has ended.
    pub(crate) fn wait_while_idle(&self) -> bool {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |state| {
            state.stop_reason.is_none() && state.phase == CpuPhase::Idle
        });
        state.stop_reason.is_none()
    }

    /// Waits for the end of the run, but no longer than `timeout`.
    pub(crate) fn wait_for_stop(&self, timeout: Duration) -> Option<StopReason> {
        let mut state = self.state.lock();
        self.changed
            .wait_while_for(&mut state, |state| state.stop_reason.is_none(), timeout);
        state.stop_reason
    }
}

/// Makes SIGINT and SIGTERM end the run. Call this before other threads are started, because they must inherit the
/// signal mask. The mask blocks both signals, so that only the thread that waits for them receives them.
pub(crate) fn stop_on_signals(control: &Arc<RunControl>) -> io::Result<()> {
    let signals = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM]);
    signals.thread_block()?;
    let control = Arc::clone(control);
    // This thread is never joined. It ends with the process, shortly after the run.
    thread::Builder::new()
        .name("signals".to_owned())
        .spawn(move || {
            let reason = match signals.wait() {
                Ok(Signal::SIGINT) => StopReason::Interrupted,
                Ok(_) => StopReason::Terminated,
                Err(_) => StopReason::Failed,
            };
            control.stop(reason);
        })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_stop_reason_wins() {
        let control = RunControl::shared();
        assert!(control.wait_while_idle());
        control.stop(StopReason::Interrupted);
        control.stop(StopReason::Completed);
        control.set_phase(CpuPhase::Idle);
        assert!(!control.wait_while_idle() && control.is_stopped());
        assert_eq!(
            control.wait_for_stop(Duration::ZERO),
            Some(StopReason::Interrupted)
        );
    }

    #[test]
    fn an_idle_thread_wakes_on_a_phase_change_and_on_stop() {
        let control = RunControl::shared();
        for wake in [
            |s: &RunControl| s.set_phase(CpuPhase::Busy),
            |s: &RunControl| s.stop(StopReason::Completed),
        ] {
            control.set_phase(CpuPhase::Idle);
            let woken = thread::scope(|scope| {
                let sleeper = scope.spawn(|| control.wait_while_idle());
                wake(&control);
                sleeper.join().expect("no panic")
            });
            assert_eq!(woken, !control.is_stopped());
        }
    }
}
