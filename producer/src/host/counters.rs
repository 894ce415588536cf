//! Computes rates from monotonic counters.
//!
//! The kernel counts the bytes of each device from the time when the device appeared. Two cases would produce a huge
//! false rate: a device that is new since the last reading, and a counter reset. Such devices and counters add nothing
//! to the rates. The other devices are still counted. [`DeviceCounters`] keeps the last reading of each device.

use std::collections::HashMap;

use super::ClockReading;

/// The last reading of each device, with N counters per device.
#[derive(Debug, Default)]
pub struct DeviceCounters<const N: usize> {
    last: Option<(ClockReading, HashMap<String, [u64; N]>)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CounterRates<const N: usize> {
    /// The increase of each counter per second, summed over the devices.
    pub per_second: [u64; N],
    /// The current value of each counter, summed over the devices.
    pub total: [u64; N],
}

impl<const N: usize> DeviceCounters<N> {
    /// Adds a reading. Returns the rates since the previous reading, or `None` at the first.
    pub fn update(
        &mut self,
        now: ClockReading,
        devices: HashMap<String, [u64; N]>,
    ) -> Option<CounterRates<N>> {
        let mut total = [0_u64; N];
        let mut increase = [0_u64; N];
        for (device, counters) in &devices {
            let before = self.last.as_ref().and_then(|(_, last)| last.get(device));
            for index in 0..N {
                total[index] = total[index].wrapping_add(counters[index]);
                let before = before.map_or(counters[index], |before| before[index]);
                increase[index] += counters[index].saturating_sub(before);
            }
        }

        let (previous, _) = self.last.replace((now, devices))?;
        let elapsed_us = now.monotonic_us.saturating_sub(previous.monotonic_us);
        (elapsed_us > 0).then(|| CounterRates {
            per_second: increase.map(|increase| per_second(increase, elapsed_us)),
            total,
        })
    }
}

fn per_second(increase: u64, elapsed_us: u64) -> u64 {
    let rate = u128::from(increase) * 1_000_000 / u128::from(elapsed_us);
    u64::try_from(rate).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::super::fixture::at;
    use super::*;

    fn devices(list: &[(&str, u64)]) -> HashMap<String, [u64; 1]> {
        list.iter()
            .map(|(name, n)| ((*name).to_owned(), [*n]))
            .collect()
    }

    #[test]
    fn a_rate_is_the_increase_divided_by_the_elapsed_time() {
        let mut counters = DeviceCounters::default();
        assert_eq!(
            counters.update(at(0), devices(&[("a", 100), ("b", 5)])),
            None
        );

        let rates = counters.update(at(2), devices(&[("a", 300), ("b", 5)]));
        assert_eq!(
            rates,
            Some(CounterRates {
                per_second: [100],
                total: [305]
            })
        );
    }

    #[test]
    fn a_counter_reset_affects_only_that_counter() {
        let mut counters = DeviceCounters::default();
        counters.update(at(0), devices(&[("a", 1000), ("b", 1000)]));
        let rates = counters.update(at(1), devices(&[("a", 10), ("b", 1500)]));
        assert_eq!(
            rates,
            Some(CounterRates {
                per_second: [500],
                total: [1510]
            })
        );
        let rates = counters.update(at(2), devices(&[("a", 20), ("b", 1500)]));
        assert_eq!(rates.map(|rates| rates.per_second), Some([10]));
    }

    #[test]
    fn an_added_or_removed_device_adds_nothing_to_the_rate() {
        let mut counters = DeviceCounters::default();
        counters.update(at(0), devices(&[("a", 0)]));
        let rates = counters.update(at(1), devices(&[("a", 1), ("new", 1 << 40)]));
        assert_eq!(rates.map(|rates| rates.per_second), Some([1]));
        let rates = counters.update(at(2), devices(&[("a", 3)]));
        assert_eq!(rates.map(|rates| rates.per_second), Some([2]));
    }
}
