//! One direction of the connection between two brokers.

use crate::dice::Dice;

/// The properties of a link. The default values describe a quiet local network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    /// Whether the link is cut, so that no message passes.
    pub is_cut: bool,
    /// The shortest delay.
    pub delay_us_min: u64,
    /// The longest normal delay of a message. A few messages are delayed further (see `late_once_in`).
    pub delay_us_max: u64,
    /// Each message is late with a probability of 1 in `late_once_in`; 0 means never. A late message is delayed by up
    /// to [`Self::late_us_max`], so that later messages can overtake it.
    pub late_once_in: u64,
    /// The longest delay of a message that is chosen to arrive late, in microseconds.
    pub late_us_max: u64,
    /// Each call or answer is lost with a probability of 1 in `lost_once_in`; 0 means never.
    pub lost_once_in: u64,
    /// Each call arrives twice with a probability of 1 in `doubled_once_in`; 0 means never.
    pub doubled_once_in: u64,
}

impl Default for Link {
    fn default() -> Self {
        Self {
            is_cut: false,
            delay_us_min: 1000,
            delay_us_max: 3000,
            late_once_in: 0,
            late_us_max: 0,
            lost_once_in: 0,
            doubled_once_in: 0,
        }
    }
}

impl Link {
    /// Returns the delay of the next message.
    pub fn delay_us(&self, dice: &mut Dice) -> u64 {
        if happens(self.late_once_in, dice) {
            return dice.between(self.delay_us_min, self.late_us_max);
        }
        dice.between(self.delay_us_min, self.delay_us_max)
    }

    /// Whether the next call is lost.
    pub fn loses(&self, dice: &mut Dice) -> bool {
        happens(self.lost_once_in, dice)
    }

    /// Decides at random whether the next request is delivered twice.
    pub fn doubles(&self, dice: &mut Dice) -> bool {
        happens(self.doubled_once_in, dice)
    }
}

fn happens(once_in: u64, dice: &mut Dice) -> bool {
    once_in > 0 && dice.once_in(once_in)
}
