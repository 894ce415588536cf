//! One direction of the connection between two brokers.

use crate::rng::SeededRng;

/// The properties of a link. The default values describe a quiet local network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    /// Whether the link is cut, so that no message passes.
    pub is_cut: bool,
    pub delay_us_min: u64,
    /// The longest normal delay of a message. A few messages are delayed further (see `late_one_in`).
    pub delay_us_max: u64,
    /// Each message is late with a probability of 1 in `late_one_in`; 0 means never. A late message is delayed by up
    /// to [`Self::late_us_max`], so that later messages can overtake it.
    pub late_one_in: u64,
    /// The longest delay of a message that is chosen to arrive late, in microseconds.
    pub late_us_max: u64,
    /// Each call or response is lost with a probability of 1 in `lost_one_in`; 0 means never.
    pub lost_one_in: u64,
    /// Each call arrives twice with a probability of 1 in `duplicated_one_in`; 0 means never.
    pub duplicated_one_in: u64,
}

impl Default for Link {
    fn default() -> Self {
        Self {
            is_cut: false,
            delay_us_min: 1000,
            delay_us_max: 3000,
            late_one_in: 0,
            late_us_max: 0,
            lost_one_in: 0,
            duplicated_one_in: 0,
        }
    }
}

impl Link {
    pub fn delay_us(&self, rng: &mut SeededRng) -> u64 {
        if chance(self.late_one_in, rng) {
            return rng.between(self.delay_us_min, self.late_us_max);
        }
        rng.between(self.delay_us_min, self.delay_us_max)
    }

    /// Whether the next call is lost.
    pub fn drops(&self, rng: &mut SeededRng) -> bool {
        chance(self.lost_one_in, rng)
    }

    /// Decides at random whether the next request is delivered twice.
    pub fn duplicates(&self, rng: &mut SeededRng) -> bool {
        chance(self.duplicated_one_in, rng)
    }
}

fn chance(one_in: u64, rng: &mut SeededRng) -> bool {
    one_in > 0 && rng.one_in(one_in)
}
