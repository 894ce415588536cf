//! Timestamps for new records, in microseconds since the Unix epoch. They always increase, even when the host's clock
//! is set back a little. They order a topic's records across partitions, where offsets cannot be compared.
//!
//! The clocks of several brokers differ. So a timestamp is also later than every record that is committed on this
//! broker, whichever broker accepted that record. If a client reads a record and then writes another, the written
//! record therefore has the later timestamp, whichever brokers the client uses (a hybrid logical clock: Kulkarni and
//! others, 2014).
//!
//! A clock can also be wrong by days. Three rules keep such an error from spreading:
//!
//! - Brokers send each other their time. If there are three or more, each uses the median of their clocks
//!   ([`TimestampGenerator::sync_with_peers`]), so that a single wrong clock has no effect.
//! - A time that is more than [`CLOCK_SKEW_US_MAX`] ahead of the broker's own time is not accepted, neither from a
//!   record nor from another broker.
//! - If the newest record is more than [`CLOCK_SKEW_US_MAX`] ahead, the next timestamps go back to the correct time.
//!   The log begins a new segment at this point. A search by time handles the records before this point separately from
//!   those after it (`read/ingest_time.rs`).

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use aklight_common::clock::SharedClock;
use parking_lot::Mutex;

/// The maximum number of microseconds that an accepted timestamp may be ahead of the broker's own time. Clocks that are
/// not synchronized differ by minutes; a larger difference means that a clock was set wrong.
pub const CLOCK_SKEW_US_MAX: u64 = 10 * 60 * 1_000_000;

/// A marker value for `TimestampGenerator::cluster_offset_us`. It means that this host's clock is not corrected by the
/// clocks of other brokers.
const NO_CORRECTION: i64 = i64::MIN;

/// After a start or a jump, the time must pass evenly for this long until [`TimestampGenerator::is_steady`] holds.
const STEADY_US_MIN: u64 = 3600 * 1_000_000;

/// The time and the monotonic time at one moment, in microseconds.
#[derive(Clone, Copy)]
struct ClockPair {
    time_us: u64,
    monotonic_us: u64,
}

/// Generates strictly increasing timestamps.
pub struct TimestampGenerator {
    clock: SharedClock,
    last_us: AtomicU64,
    /// The value to add to this host's monotonic clock to get the time that the brokers agree on, in microseconds. It
    /// is [`NO_CORRECTION`] if this host's own clock is used unchanged.
    cluster_offset_us: AtomicI64,
    /// The start, or the moment at which the last jump was noticed.
    steady_since: Mutex<ClockPair>,
}

/// A reading of a broker's clock, with the monotonic time of this host at that moment.
#[derive(Debug, Clone, Copy)]
pub struct ClockSample {
    /// The time since the Unix epoch.
    pub wall_us: u64,
    /// The monotonic time.
    pub monotonic_us: u64,
}

impl ClockSample {
    /// Returns how far the clock is ahead of the monotonic time.
    fn offset_us(self) -> i64 {
        i64::try_from(self.wall_us).unwrap_or(i64::MAX)
            - i64::try_from(self.monotonic_us).unwrap_or(i64::MAX)
    }
}

impl TimestampGenerator {
    /// Creates a generator that reads `clock`.
    pub fn new(clock: SharedClock) -> Self {
        let steady_since = Mutex::new(ClockPair {
            time_us: clock.wall_us(),
            monotonic_us: clock.monotonic_us(),
        });
        Self {
            clock,
            steady_since,
            last_us: AtomicU64::new(0),
            cluster_offset_us: AtomicI64::new(NO_CORRECTION),
        }
    }

    /// Returns the host's clock.
    pub fn clock(&self) -> SharedClock {
        self.clock.clone()
    }

    /// Takes the timestamp of a stored record, and ensures that new timestamps come after it. A timestamp that is too
    /// far in the future has no lasting effect (see [`Self::now_us`]).
    #[inline]
    pub fn observe(&self, stored_us: u64) {
        self.last_us.fetch_max(stored_us, Ordering::Relaxed);
    }

    /// Returns the current time in microseconds since the Unix epoch. If the last issued timestamp is far in the
    /// future, also resets it to the current time. Call this before [`Self::next_us`], which would otherwise continue
    /// from that future timestamp.
    pub fn now_us(&self) -> u64 {
        let cluster_offset_us = self.cluster_offset_us.load(Ordering::Relaxed);
        let now_us = match cluster_offset_us {
            NO_CORRECTION => self.clock.wall_us(),
            _ => self
                .clock
                .monotonic_us()
                .saturating_add_signed(cluster_offset_us),
        };

        let last_us = self.last_us.load(Ordering::Relaxed);
        if last_us > now_us.saturating_add(CLOCK_SKEW_US_MAX) {
            // The exchange fails if another thread has changed `last_us` in the meantime. That thread's value is newer,
            // so it is kept.
            let _ = self.last_us.compare_exchange(
                last_us,
                now_us,
                Ordering::Relaxed,
                Ordering::Relaxed,
            );
        }
        now_us
    }

    /// Returns [`Self::now_us`] in milliseconds.
    pub fn now_ms(&self) -> u64 {
        self.now_us() / 1000
    }

    /// Whether the time has not jumped for an hour. Until then, it is no reason to delete what seems to have expired.
    pub fn is_steady(&self) -> bool {
        self.check_for_jump() >= STEADY_US_MIN
    }

    /// Records a jump of the time, if there was one. Returns the microseconds since the last jump or the start.
    pub(crate) fn check_for_jump(&self) -> u64 {
        let mut since = self.steady_since.lock();
        let now = ClockPair {
            time_us: self.now_us(),
            monotonic_us: self.clock.monotonic_us(),
        };
        let elapsed_us = now.monotonic_us - since.monotonic_us;
        if now.time_us.abs_diff(since.time_us + elapsed_us) > CLOCK_SKEW_US_MAX {
            *since = now;
            return 0;
        }
        elapsed_us
    }

    /// Returns the next timestamp. It is `now_us`, unless a later time is needed to keep the timestamps increasing.
    pub fn next_us(&self, now_us: u64) -> u64 {
        let next = |last: u64| now_us.max(last.saturating_add(1));
        let last = self
            .last_us
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |last| {
                Some(next(last))
            });
        last.map_or(now_us, next)
    }

    /// Returns the first timestamp for the next batch of a partition. `received_us` is the time at which the batch
    /// was received, according to the broker that accepted it. `newest_us` is the timestamp of the partition's
    /// newest record.
    pub(crate) fn next_batch_us(&self, mut received_us: u64, mut newest_us: u64) -> u64 {
        // If `received_us` and `newest_us` are close together, both are trusted without a check against the clock.
        if received_us.abs_diff(newest_us) > CLOCK_SKEW_US_MAX {
            let now_us = self.now_us();
            if received_us.abs_diff(now_us) > CLOCK_SKEW_US_MAX {
                received_us = now_us;
            }
            if newest_us > now_us.saturating_add(CLOCK_SKEW_US_MAX) {
                newest_us = 0;
            }
        }
        received_us.max(newest_us.saturating_add(1))
    }

    /// Returns the time of the monotonic clock, in milliseconds.
    #[inline]
    pub fn monotonic_ms(&self) -> u64 {
        self.clock.monotonic_ms()
    }

    /// Returns the time of this host's clock and its monotonic time, for [`Self::sync_with_peers`].
    pub fn local_clocks(&self) -> ClockSample {
        ClockSample {
            wall_us: self.clock.wall_us(),
            monotonic_us: self.clock.monotonic_us(),
        }
    }

    /// Compares this host's clock with those of other brokers. Returns how far this host's clock is ahead of the median
    /// of all clocks, in microseconds.
    pub fn sync_with_peers(&self, peers: &[ClockSample]) -> i64 {
        let local = self.local_clocks().offset_us();
        let mut offsets: Vec<_> = peers
            .iter()
            .copied()
            .map(ClockSample::offset_us)
            .chain([local])
            .collect();
        offsets.sort_unstable();

        // An even number of clocks has two middle values, and any time between them counts as the median. Of these
        // times, the one closest to this broker's clock is used. So in a cluster of two brokers, each broker keeps its
        // own time.
        let median = local.clamp(offsets[(offsets.len() - 1) / 2], offsets[offsets.len() / 2]);
        let cluster_offset_us = if peers.is_empty() {
            NO_CORRECTION
        } else {
            median
        };
        self.cluster_offset_us
            .store(cluster_offset_us, Ordering::Relaxed);

        // A return to the host's own wrong clock would otherwise hide the correction before it.
        self.check_for_jump();
        local - median
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::clock::{Clock as _, ManualClock};

    use super::*;

    const DAY_US: u64 = 24 * 3600 * 1_000_000;

    #[test]
    fn timestamps_increase_when_the_clock_stalls_or_is_behind() {
        let timestamps = TimestampGenerator::new(ManualClock::at(500));
        assert_eq!(
            (timestamps.next_us(500), timestamps.next_us(500)),
            (500, 501)
        );
        timestamps.observe(900);
        timestamps.observe(700);
        assert_eq!(
            (timestamps.next_us(500), timestamps.next_us(903)),
            (901, 903)
        );
    }

    #[test]
    fn the_time_is_steady_an_hour_after_the_start_or_a_jump() {
        let clock = ManualClock::at(DAY_US);
        let timestamps = TimestampGenerator::new(clock.clone());
        for _ in 0..2 {
            assert!(!timestamps.is_steady());
            clock.advance_us(STEADY_US_MIN);
            assert!(timestamps.is_steady());
            timestamps.sync_with_peers(
                &[ClockSample {
                    wall_us: 500 * DAY_US,
                    monotonic_us: 0,
                }; 2],
            );
        }
    }

    #[test]
    fn a_return_to_the_own_clock_is_a_jump() {
        let clock = ManualClock::at(500 * DAY_US);
        let timestamps = TimestampGenerator::new(clock.clone());
        let peer = ClockSample {
            wall_us: DAY_US,
            monotonic_us: clock.monotonic_us(),
        };
        timestamps.sync_with_peers(&[peer, peer]);
        clock.advance_us(STEADY_US_MIN);

        timestamps.sync_with_peers(&[peer]);
        assert!(!timestamps.is_steady());
    }

    #[test]
    fn a_timestamp_a_day_ahead_is_ignored() {
        let now = 9 * DAY_US;
        let timestamps = TimestampGenerator::new(ManualClock::at(now));
        timestamps.observe(now + DAY_US);
        assert_eq!(timestamps.next_us(timestamps.now_us()), now + 1);

        // A time that is a day ahead is also rejected when it comes from another broker (the first argument) or from a
        // stored record (the second).
        assert_eq!(timestamps.next_batch_us(now + DAY_US, now), now + 1);
        assert_eq!(timestamps.next_batch_us(now, now + DAY_US), now);
        assert_eq!(timestamps.next_batch_us(now - DAY_US, now + DAY_US), now);

        // The second argument is the time of the partition's newest record. If it is only a minute ahead of the clock,
        // the next timestamp comes right after it. If it is days behind, the next timestamp is `now`.
        assert_eq!(
            timestamps.next_batch_us(now, now + 60_000_000),
            now + 60_000_001
        );
        assert_eq!(timestamps.next_batch_us(now, now - 3 * DAY_US), now);
    }

    #[test]
    fn one_wrong_clock_of_three_is_ignored() {
        for (offset, peers) in [
            (DAY_US, [9 * DAY_US, 9 * DAY_US + 5]),
            (0, [8 * DAY_US + 5, 10 * DAY_US]),
            (0, [9 * DAY_US + 5, 9 * DAY_US - 5]),
        ] {
            // `local` serves as both the wall clock time and the monotonic time, because a `ManualClock` returns the
            // same value for both.
            let local = 9 * DAY_US + offset;
            let timestamps = TimestampGenerator::new(ManualClock::at(local));
            let peers = peers.map(|wall_us| ClockSample {
                wall_us,
                monotonic_us: local,
            });
            let skew = timestamps.sync_with_peers(&peers);
            assert!(skew.abs_diff(offset as i64) <= 5, "{skew}");
            assert!(timestamps.now_us().abs_diff(9 * DAY_US) <= 5);
        }

        let timestamps = TimestampGenerator::new(ManualClock::at(DAY_US));
        assert_eq!(
            timestamps.sync_with_peers(&[ClockSample {
                wall_us: 5 * DAY_US,
                monotonic_us: DAY_US
            }]),
            0,
            "each keeps its time"
        );
        assert_eq!(
            (timestamps.now_us(), timestamps.sync_with_peers(&[])),
            (DAY_US, 0)
        );
    }
}
