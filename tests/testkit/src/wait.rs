//! Waits for a condition by polling it, and fails the test if it does not hold in time.

use std::time::{Duration, Instant};

/// The maximum time that a test waits for an event. It is far longer than a busy host needs.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum time that a test waits for an event that needs several programs.
pub const LONG_TIMEOUT: Duration = Duration::from_secs(90);

const POLL_PAUSE_MIN: Duration = Duration::from_millis(10);
const POLL_PAUSE_MAX: Duration = Duration::from_millis(300);

/// Returns the pause after a poll. Some polls run a program or read a whole log. With a short pause, they would take
/// the CPU time that the awaited event needs.
fn pause_after(poll_time: Duration) -> Duration {
    (4 * poll_time).clamp(POLL_PAUSE_MIN, POLL_PAUSE_MAX)
}

/// The result of checking a condition: a `bool`, or an `Option` with the value that was waited for.
pub trait PollResult {
    /// What the wait returns.
    type Value;

    /// Returns `None` if the wait must continue.
    fn into_value(self) -> Option<Self::Value>;
}

impl PollResult for bool {
    type Value = ();

    fn into_value(self) -> Option<()> {
        self.then_some(())
    }
}

impl<T> PollResult for Option<T> {
    type Value = T;

    fn into_value(self) -> Self {
        self
    }
}

/// Calls `poll` until it returns `true` or a value, for at most `timeout`. `description` describes the event.
#[track_caller]
pub fn wait_within<P: PollResult>(
    timeout: Duration,
    description: &str,
    mut poll: impl FnMut() -> P,
) -> P::Value {
    let started = Instant::now();
    loop {
        let poll_started = Instant::now();
        if let Some(value) = poll().into_value() {
            return value;
        }
        assert!(
            started.elapsed() < timeout,
            "not within {timeout:?}: {description}"
        );
        std::thread::sleep(pause_after(poll_started.elapsed()));
    }
}

/// Calls [`wait_within`] with [`TIMEOUT`].
#[track_caller]
pub fn wait_until<P: PollResult>(description: &str, poll: impl FnMut() -> P) -> P::Value {
    wait_within(TIMEOUT, description, poll)
}

/// Like [`wait_until`], but lets the other tasks of an async test run meanwhile.
pub async fn until(description: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    loop {
        let poll_started = Instant::now();
        if condition() {
            return;
        }
        assert!(
            started.elapsed() < TIMEOUT,
            "not within {TIMEOUT:?}: {description}"
        );
        tokio::time::sleep(pause_after(poll_started.elapsed())).await;
    }
}
