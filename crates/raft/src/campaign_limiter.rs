//! Limits the number of a broker's replicas that campaign at the same time.
//!
//! Each vote is synced to the disk. If thousands of groups campaign at once, every election times out and is repeated,
//! and the overload never ends.

/// The number of permits for each [`QuorumStatus`]. With this many, six brokers with 10,000 partitions recover from a
/// failure on two cores (`tools/bench/scripts/partitions.py`). Other values were not measured.
const PERMITS_MAX: usize = 32;

/// Whether the brokers of a majority of a group's voters respond. Each kind has its own permits, so that groups that
/// probably cannot elect a leader do not delay the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QuorumStatus {
    Reachable,
    Unreachable,
}

/// The permits to campaign. They are counted anew in each round, in which the broker updates all its replicas. So a
/// replica that is closed need not return its permit.
#[derive(Default)]
pub struct CampaignLimiter {
    /// The permits that are in use, by [`QuorumStatus`].
    held: [usize; 2],
    /// Those of them that were acquired or kept in this round.
    confirmed: [usize; 2],
    has_waiters: bool,
}

impl CampaignLimiter {
    pub(crate) fn try_acquire(&mut self, quorum: QuorumStatus) -> bool {
        let is_free = self.held[quorum as usize] < PERMITS_MAX;
        if is_free {
            self.held[quorum as usize] += 1;
            self.keep(quorum);
        }
        self.has_waiters |= !is_free && quorum == QuorumStatus::Reachable;
        is_free
    }

    pub(crate) const fn keep(&mut self, quorum: QuorumStatus) {
        self.confirmed[quorum as usize] += 1;
    }

    pub(crate) const fn release(&mut self, quorum: QuorumStatus) {
        self.held[quorum as usize] = self.held[quorum as usize].saturating_sub(1);
    }

    /// Returns whether a replica that could win an election is waiting for a permit.
    pub fn end_round(&mut self) -> bool {
        std::mem::replace(
            self,
            Self {
                held: self.confirmed,
                ..Self::default()
            },
        )
        .has_waiters
    }
}

#[cfg(test)]
mod tests {
    use super::QuorumStatus::{Reachable, Unreachable};
    use super::*;

    #[test]
    fn a_permit_is_free_once_it_is_released_or_not_kept_for_a_round() {
        let acquire_all = |limiter: &mut CampaignLimiter, quorum| {
            (0..1000).filter(|_| limiter.try_acquire(quorum)).count()
        };
        let limiter = &mut CampaignLimiter::default();
        assert_eq!(acquire_all(limiter, Unreachable), PERMITS_MAX);
        assert!(!limiter.end_round());
        assert_eq!(acquire_all(limiter, Reachable), PERMITS_MAX);
        assert!(limiter.end_round());

        limiter.release(Reachable);
        limiter.keep(Reachable);
        assert_eq!(acquire_all(limiter, Reachable), 1);
        limiter.end_round();
        assert_eq!(acquire_all(limiter, Reachable), PERMITS_MAX - 2);
    }
}
