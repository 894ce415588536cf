//! The delay before a failed message is redelivered: base × 2^n, with ±20 % jitter.
//!
//! n is the number of earlier attempts, so the first delay is the base. The jitter separates messages that failed
//! together. This module does no I/O. The caller passes the random number.

/// The longest delay before the jitter: one hour. In a queue without a limit of attempts, a message would otherwise
/// wait for weeks after the cause of its failures is gone.
pub const DELAY_MS_MAX: u32 = 3_600_000;

/// A delay is randomly shortened or lengthened by at most this fraction.
const JITTER: f64 = 0.2;

/// Returns the delay after the failure of `attempt`, which counts from 1. `random` is a random number from 0 to 1.
pub fn delay_ms(base_ms: u32, attempt: u32, random: f64) -> u32 {
    let factor = 1_u32.checked_shl(attempt.saturating_sub(1)).unwrap_or(u32::MAX);
    let unjittered_ms = base_ms.saturating_mul(factor).min(DELAY_MS_MAX);
    (f64::from(unjittered_ms) * (1.0 + JITTER * (2.0 * random - 1.0))).round() as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_an_hour() {
        let delays = [1, 2, 3, 4, 12, 13, 33, u32::MAX].map(|attempt| delay_ms(1000, attempt, 0.5));
        assert_eq!(delays, [1000, 2000, 4000, 8000, 2_048_000, 3_600_000, 3_600_000, 3_600_000]);
        assert_eq!(delay_ms(0, 40, 1.0), 0);
    }

    #[test]
    fn the_jitter_is_a_fifth_in_each_direction() {
        assert_eq!([0.0, 0.25, 1.0].map(|random| delay_ms(1000, 3, random)), [3200, 3600, 4800]);
    }
}
