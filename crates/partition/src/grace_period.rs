//! Keeps a wrong clock from deleting records and samples for their age.

use std::time::Duration;

use tokio::time::Instant;

/// The grace period is the age that it confirms divided by `GRACE_DIVISOR`, and at most `GRACE_MAX`.
const GRACE_DIVISOR: u32 = 10;
const GRACE_MAX: Duration = Duration::from_hours(48);

/// Confirms with the monotonic clock that data is as old as the wall clock says.
///
/// `T` is a position in the data that grows with time, such as an offset or a day. Its default value must be the
/// lowest one, and cover no data.
#[derive(Default)]
pub struct GracePeriod<T> {
    pending: Option<UnconfirmedAge<T>>,
    confirmed: T,
}

/// The data up to `end` has been old enough by the wall clock since the time `since`.
struct UnconfirmedAge<T> {
    end: T,
    since: Instant,
}

impl<T: Copy + Ord> GracePeriod<T> {
    /// Takes the position up to which the wall clock says that data is older than `age`. Returns the position up to
    /// which that has held throughout the grace period.
    pub fn confirm(&mut self, end: T, age: Duration, now: Instant) -> T {
        let grace = (age / GRACE_DIVISOR).min(GRACE_MAX);
        self.confirmed = self.confirmed.min(end);
        if let Some(pending) = &mut self.pending {
            pending.end = pending.end.min(end);
        }
        if let Some(pending) = self
            .pending
            .take_if(|pending| pending.end <= self.confirmed || now >= pending.since + grace)
        {
            self.confirmed = self.confirmed.max(pending.end);
        }

        if end > self.confirmed {
            self.pending
                .get_or_insert(UnconfirmedAge { end, since: now });
        }
        self.confirmed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_was_too_old_throughout_the_grace_period_is_confirmed() {
        let start = Instant::now();
        let mut grace = GracePeriod::default();
        let mut confirm = |end: u64, hours| {
            let now = start + Duration::from_hours(hours);
            grace.confirm(end, Duration::from_hours(100), now)
        };

        assert_eq!(confirm(9000, 0), 0);
        assert_eq!(confirm(5000, 1), 0, "the clock is set back");
        assert_eq!(confirm(7000, 9), 0);
        assert_eq!(confirm(7000, 10), 5000);
        assert_eq!(confirm(20, 11), 20, "the clock is corrected");
        assert_eq!(confirm(9000, 30), 20);
    }
}
