//! The one rule by which accounts, and the sources of alerts, share a limited resource.
//!
//! An account may hold twice as much as is still free. So it can take two thirds of what the others leave, the account
//! that holds most is refused first, and some capacity always remains for one that holds little. No setting is needed.

/// How much of a resource is in use. All three have the same unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuotaUsage {
    /// What the account holds.
    pub own: u64,
    /// What all accounts hold together.
    pub used: u64,
    /// The limit for all accounts together.
    pub limit: u64,
}

impl QuotaUsage {
    /// Returns how much more the account may take.
    #[must_use]
    pub fn remaining(self) -> u64 {
        let free = u128::from(self.limit.saturating_sub(self.used));
        // The largest x with own + x <= 2 * (free - x + 1). The 1 lets an account that holds nothing take the last
        // unit.
        let share = (2 * (free + 1)).saturating_sub(self.own.into()) / 3;
        u64::try_from(share.min(free)).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_account_gets_two_thirds_of_what_the_others_leave() {
        let mut used = 0;
        let taken = [(); 5].map(|()| {
            let own = QuotaUsage {
                own: 0,
                used,
                limit: 90,
            }
            .remaining();
            used += own;
            assert_eq!(
                QuotaUsage {
                    own,
                    used,
                    limit: 90
                }
                .remaining(),
                0
            );
            own
        });

        assert_eq!(taken, [60, 20, 7, 2, 1]);
        assert!(
            QuotaUsage {
                own: 1,
                used: 1,
                limit: u64::MAX
            }
            .remaining()
                > u64::MAX / 2
        );
    }
}
