//! The shared state that controls all threads that load the machine. It says whether the threads work or rest, or that
//! the run has ended and why.
//!
//! A mutex guards the state, and a condition variable wakes the threads that wait for a change. The end of the run is
//! final: the first reason is kept, and the threads cannot be made to work or rest again.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal};
use parking_lot::{Condvar, Mutex};

/// The phase of the threads that load the CPU: they are either working or resting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Work,
    Rest,
}

/// The reason why a run ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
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
struct SwitchState {
    phase: Phase,
    end: Option<End>,
}

#[derive(Debug)]
pub(crate) struct Switch {
    state: Mutex<SwitchState>,
    changed: Condvar,
}

impl Switch {
    pub(crate) fn shared() -> Arc<Self> {
        let state = Mutex::new(SwitchState { phase: Phase::Work, end: None });
        Arc::new(Self { state, changed: Condvar::new() })
    }

    /// Makes the threads that load the CPU work or rest.
    pub(crate) fn turn(&self, phase: Phase) {
        let mut state = self.state.lock();
        if state.phase != phase {
            state.phase = phase;
            self.changed.notify_all();
        }
    }

    /// Ends the run, unless it has already ended.
    pub(crate) fn end(&self, why: End) {
        let mut state = self.state.lock();
        if state.end.is_none() {
            state.end = Some(why);
            self.changed.notify_all();
        }
    }

    pub(crate) fn ended(&self) -> bool {
        self.state.lock().end.is_some()
    }

    /// Waits while the threads that load the CPU must rest. Returns false if the run has ended.
    pub(crate) fn may_work(&self) -> bool {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |s| s.end.is_none() && s.phase == Phase::Rest);
        state.end.is_none()
    }

    /// Waits for the end of the run, but no longer than `longest`.
    pub(crate) fn wait_for_end(&self, longest: Duration) -> Option<End> {
        let mut state = self.state.lock();
        self.changed.wait_while_for(&mut state, |s| s.end.is_none(), longest);
        state.end
    }
}

/// Makes SIGINT and SIGTERM end the run. Call this before other threads are started, because they must inherit the
/// signal mask. The mask blocks both signals, so that only the thread that waits for them receives them.
pub(crate) fn end_on_signals(switch: &Arc<Switch>) -> io::Result<()> {
    let mut signals = SigSet::empty();
    signals.add(Signal::SIGINT);
    signals.add(Signal::SIGTERM);
    signals.thread_block()?;
    let switch = Arc::clone(switch);
    // This thread is never joined. It ends with the process, shortly after the run.
    thread::Builder::new().name("signals".to_owned()).spawn(move || {
        let why = match signals.wait() {
            Ok(Signal::SIGINT) => End::Interrupted,
            Ok(_) => End::Terminated,
            Err(_) => End::Failed,
        };
        switch.end(why);
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_end_stands() {
        let switch = Switch::shared();
        assert!(switch.may_work());
        switch.end(End::Interrupted);
        switch.end(End::Time);
        switch.turn(Phase::Rest);
        assert!(!switch.may_work() && switch.ended());
        assert_eq!(switch.wait_for_end(Duration::ZERO), Some(End::Interrupted));
    }

    #[test]
    fn a_resting_thread_wakes_for_work_and_for_the_end() {
        let switch = Switch::shared();
        for wake in [|s: &Switch| s.turn(Phase::Work), |s: &Switch| s.end(End::Time)] {
            switch.turn(Phase::Rest);
            let woken = thread::scope(|scope| {
                let sleeper = scope.spawn(|| switch.may_work());
                wake(&switch);
                sleeper.join().expect("no panic")
            });
            assert_eq!(woken, !switch.ended());
        }
    }
}
