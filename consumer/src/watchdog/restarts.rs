//! Counts the restarts of supervised processes. The supervisor does that, because it outlives all of them.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

/// The time in which restarts are counted, in milliseconds. It is that of the built-in rule for containers.
const WINDOW_MS: u64 = 600_000;

/// The recent restarts of one process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessRestarts {
    /// The name of the process, such as `broker1`.
    pub name: String,
    /// The number of its restarts in the last ten minutes. It is at least 1.
    pub count: usize,
    /// How it has last ended, as in `was killed by SIGKILL`.
    pub reason: String,
}

#[derive(Default)]
pub(super) struct RestartHistory(BTreeMap<String, ProcessExits>);

#[derive(Default)]
struct ProcessExits {
    /// By the monotonic clock, the oldest first.
    times_ms: VecDeque<u64>,
    last_reason: String,
}

impl RestartHistory {
    pub(super) fn record(&mut self, name: &str, reason: String, now_ms: u64) {
        self.expire(now_ms);
        let exits = self.0.entry(name.to_owned()).or_default();
        exits.times_ms.push_back(now_ms);
        exits.last_reason = reason;
    }

    pub(super) fn recent(&mut self, now_ms: u64) -> Vec<ProcessRestarts> {
        self.expire(now_ms);
        let restarts = self.0.iter().map(|(name, exits)| ProcessRestarts {
            name: name.clone(),
            count: exits.times_ms.len(),
            reason: exits.last_reason.clone(),
        });
        restarts.collect()
    }

    fn expire(&mut self, now_ms: u64) {
        self.0.retain(|_, exits| {
            exits
                .times_ms
                .retain(|ms| now_ms.saturating_sub(*ms) < WINDOW_MS);
            !exits.times_ms.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_counts_for_ten_minutes() {
        let mut history = RestartHistory::default();
        history.record("broker1", "first".to_owned(), 0);
        history.record("broker1", "second".to_owned(), 1_000);

        let mut counts =
            |now_ms| Vec::from_iter(history.recent(now_ms).iter().map(|process| process.count));
        assert_eq!(counts(599_999), [2]);
        assert_eq!(counts(600_000), [1]);
        assert_eq!(counts(601_000), [0; 0]);
    }
}
