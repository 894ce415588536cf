//! Decides when a persistent consumer without a connection has expired.
//!
//! A consumer is *overdue* when, by the wall clock, more than the expiry time has passed since it was last
//! connected. That alone is no reason to delete its positions: the brokers may have been switched off for a
//! month, or their clock may be wrong. So a consumer has *expired* only when it stays overdue for a grace
//! period. The grace period does not depend on the wall clock. It passes only while the cluster has a
//! majority, and begins again when the broker restarts.

use std::collections::BTreeMap;
use std::time::Duration;

/// The longest grace period before an inactive consumer is deleted. It is long enough that a consumer that
/// connects once a day keeps its positions, even if the clock is wrong.
const GRACE_MAX: Duration = Duration::from_hours(48);

/// The longest time between two checks for overdue consumers.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// How long a persistent consumer may be without a connection. `None` if consumers never expire.
#[derive(Debug, Clone, Copy)]
pub struct ConsumerExpiry(pub Option<Duration>);

impl ConsumerExpiry {
    /// Returns how long a persistent consumer may be without a connection before it counts as overdue.
    pub fn timeout(self) -> Duration {
        self.0.unwrap_or(Duration::MAX)
    }

    /// Returns the grace period.
    pub fn grace(self) -> Duration {
        (self.timeout() / 2).min(GRACE_MAX)
    }

    /// Returns how often a broker writes to the metadata that an idle consumer is still connected. Between these
    /// writes, the consumer seems to have been disconnected for longer than it has. The error is at most this interval
    /// plus `check_interval`. That sum must be less than the grace period, so that no consumer is deleted too early.
    pub(crate) fn touch_interval(self) -> Duration {
        self.grace() / 2
    }

    /// Returns how often a broker checks which consumers are connected and which are overdue.
    pub fn check_interval(self) -> Duration {
        (self.grace() / 4).min(CHECK_INTERVAL_MAX)
    }
}

/// A consumer that has been disconnected for longer than the expiry time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct OverdueConsumer {
    /// The consumer's id.
    pub id: String,
    /// When it was last known to be connected, in microseconds since the Unix epoch.
    pub last_seen_us: u64,
}

/// How long each consumer has been overdue. A consumer expires once it has been overdue for the grace period. The key
/// includes the time of its last connection, so a new connection restarts the grace period.
#[derive(Debug, Default)]
pub struct OverdueConsumers(BTreeMap<OverdueConsumer, Duration>);

impl OverdueConsumers {
    /// Returns the consumers whose grace period is over. `elapsed` is the time since the previous check.
    pub fn expired(
        &mut self,
        overdue: Vec<OverdueConsumer>,
        elapsed: Duration,
        grace: Duration,
    ) -> Vec<OverdueConsumer> {
        let before = std::mem::take(&mut self.0);
        let mut expired = Vec::new();
        for consumer in overdue {
            let waited = before
                .get(&consumer)
                .map_or(Duration::ZERO, |waited| *waited + elapsed);
            if waited >= grace {
                expired.push(consumer.clone());
            }
            self.0.insert(consumer, waited);
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs expiry checks on one consumer, and returns the hour of the first check that finds the consumer expired.
    /// Each item of `checks` is a pair: the hour of the check, and the time of the consumer's last connection. That
    /// time is `None` if the consumer was connected too recently to expire.
    fn expires_at(checks: &[(u64, Option<u64>)]) -> Option<u64> {
        let grace = ConsumerExpiry(Some(Duration::from_hours(30 * 24))).grace();
        let mut overdue = OverdueConsumers::default();
        let mut previous = 0;
        let expired = checks.iter().find(|(hour, last_seen_us)| {
            let consumers = last_seen_us
                .iter()
                .map(|last_seen_us| OverdueConsumer {
                    id: "c".to_owned(),
                    last_seen_us: *last_seen_us,
                })
                .collect();
            let elapsed = Duration::from_hours(hour - std::mem::replace(&mut previous, *hour));
            !overdue.expired(consumers, elapsed, grace).is_empty()
        });
        expired.map(|(hour, _)| *hour)
    }

    #[test]
    fn the_grace_period_is_two_days_from_the_first_overdue_check() {
        assert_eq!(
            expires_at(&[(100, Some(1)), (147, Some(1)), (148, Some(1))]),
            Some(148)
        );
    }

    #[test]
    fn a_corrected_clock_or_a_new_connection_ends_the_grace_period() {
        assert_eq!(
            expires_at(&[(0, Some(1)), (1, None), (48, Some(1)), (96, Some(1))]),
            Some(96)
        );
        assert_eq!(
            expires_at(&[(0, Some(1)), (48, Some(2)), (96, Some(2))]),
            Some(96)
        );
    }
}
