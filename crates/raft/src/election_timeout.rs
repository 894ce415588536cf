//! The election timeout, and the other intervals of leader election, which are derived from it.
//!
//! They affect only how soon a failed leader is replaced. Raft's safety does not depend on them.

use std::ops::RangeInclusive;
use std::time::Duration;

/// The longest interval between heartbeats. It is shorter than the shortest lease, so that brokers with different
/// timeouts keep their leaders while the setting is changed one broker at a time.
const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_millis(300);

/// The longest wait of a read for a leader. The response from the local replica must reach AKLight's own HTTP client
/// within its five seconds.
const READ_TIMEOUT_MAX: Duration = Duration::from_millis(4500);

/// The shortest time for which a follower waits, after its leader's lease has expired, before it campaigns.
///
/// A leader that dies is replaced after 2.8 to 3.6 times this timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ElectionTimeout(Duration);

impl Default for ElectionTimeout {
    fn default() -> Self {
        Self(*Self::RANGE.start())
    }
}

impl ElectionTimeout {
    /// The valid timeouts. With the longest, a failover still ends within the five seconds for which a write waits
    /// for a leader, and so well within the lease of a consumer.
    pub const RANGE: RangeInclusive<Duration> =
        Duration::from_millis(250)..=Duration::from_millis(1250);

    /// Returns `None` if `timeout` is not in [`Self::RANGE`].
    #[must_use]
    pub fn new(timeout: Duration) -> Option<Self> {
        Self::RANGE.contains(&timeout).then_some(Self(timeout))
    }

    pub(crate) const fn shortest(self) -> Duration {
        self.0
    }

    /// The upper bound of the random timeout. openraft also uses it as the length of the leader's lease.
    pub(crate) fn lease(self) -> Duration {
        self.0 * 9 / 5
    }

    /// At least four heartbeats in a row must be lost or late before a lease expires.
    pub fn heartbeat_interval(self) -> Duration {
        (self.0 * 2 / 5).min(HEARTBEAT_INTERVAL_MAX)
    }

    /// The shortest time without a message of the leader after which a follower campaigns.
    pub fn leader_timeout(self) -> Duration {
        self.lease() + self.0
    }

    /// How long a call waits for the response to one message. openraft's own limit is one heartbeat interval. That is
    /// too short on a host under load, where a response may come later and still be useful.
    pub(crate) fn call_timeout(self) -> Duration {
        self.0 * 2
    }

    /// When the leader of a quiescent group fails, one follower campaigns at once and the others after this time. Their
    /// election timers have all expired, so they would otherwise split the vote.
    pub(crate) fn campaign_delay(self) -> Duration {
        self.0 * 12 / 5
    }

    /// How long a read waits for the leader to confirm that the local replica is up to date. This is enough for two
    /// elections with the default timeout, and for one with the longest.
    pub fn read_timeout(self) -> Duration {
        (self.0 * 8).min(READ_TIMEOUT_MAX)
    }

    /// How long a replica keeps its permit to campaign. That allows for several attempts.
    pub(crate) fn campaign_timeout(self) -> Duration {
        self.0 * 8
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_waits_for_a_failover_but_not_as_long_as_its_client() {
        let client_timeout = Duration::from_secs(5);
        for bound in [ElectionTimeout::RANGE.start(), ElectionTimeout::RANGE.end()] {
            let timeout = ElectionTimeout(*bound);
            let longest_failover = timeout.lease() * 2;
            assert!(timeout.read_timeout() >= longest_failover, "{timeout:?}");
            assert!(timeout.read_timeout() < client_timeout, "{timeout:?}");
        }
    }
}
