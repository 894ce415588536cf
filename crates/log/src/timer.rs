//! One thread that calls functions after a delay, for all logs of a process. It sleeps while no call is due.
#![expect(
    clippy::disallowed_methods,
    reason = "real threads wait in real time; driven logs have no timer"
)]

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

struct TimerState {
    is_started: bool,
    /// The waiting calls by their deadline and a unique number. A log has at most one.
    calls: BTreeMap<(Instant, u64), Box<dyn FnOnce() + Send>>,
    next_id: u64,
}

static STATE: Mutex<TimerState> = Mutex::new(TimerState {
    is_started: false,
    calls: BTreeMap::new(),
    next_id: 0,
});
static FIRST_CALL_CHANGED: Condvar = Condvar::new();

/// Starts the timer's thread, unless it is running. Must succeed before [`call_after`] is used.
pub(crate) fn start() -> io::Result<()> {
    let mut state = STATE.lock();
    if !state.is_started {
        std::thread::Builder::new()
            .name("log timer".to_owned())
            .spawn(run)?;
        state.is_started = true;
    }
    Ok(())
}

/// Calls a function after `delay`. The function must not block, because all later calls would wait for it.
pub(crate) fn call_after(delay: Duration, call: impl FnOnce() + Send + 'static) {
    // A deadline that cannot be represented is never reached.
    let Some(deadline) = Instant::now().checked_add(delay) else {
        return;
    };

    let mut state = STATE.lock();
    let key = (deadline, state.next_id);
    state.next_id += 1;
    state.calls.insert(key, Box::new(call));
    if state.calls.keys().next() == Some(&key) {
        FIRST_CALL_CHANGED.notify_one();
    }
}

fn run() {
    let mut state = STATE.lock();
    loop {
        let Some(first) = state.calls.first_entry() else {
            FIRST_CALL_CHANGED.wait(&mut state);
            continue;
        };
        let (deadline, _) = *first.key();
        if deadline <= Instant::now() {
            let call = first.remove();
            MutexGuard::unlocked(&mut state, call);
        } else {
            FIRST_CALL_CHANGED.wait_until(&mut state, deadline);
        }
    }
}
