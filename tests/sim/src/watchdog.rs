//! Ends this process if the simulation of its seed hangs. The watchdog assumes a hang in two cases: the process has
//! used more CPU time than any seed needs, or it has stopped using CPU time.
//!
//! The watchdog measures CPU time instead of elapsed time, because a healthy seed can take long on a busy host.

use std::time::Duration;

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;

/// The maximum CPU time of a process that simulates one seed. Most seeds take seconds.
const CPU_TIME_MAX: Duration = Duration::from_secs(300);

/// The minimum CPU time that a working process uses between two checks. A process that uses less is idle.
const CPU_TIME_MIN: Duration = Duration::from_millis(1);

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A process is considered to hang when this many checks in a row find it idle.
const IDLE_CHECKS_MAX: u32 = 120;

/// The exit code of a process that the watchdog ended.
const HANG_EXIT_CODE: i32 = 3;

#[derive(Default)]
struct Watchdog {
    used: Duration,
    idle_checks: u32,
}

impl Watchdog {
    /// Checks the CPU time that was used so far. Returns a description of the problem, if there is one.
    fn check(&mut self, used: Duration) -> Option<String> {
        let is_busy = used.saturating_sub(self.used) >= CPU_TIME_MIN;
        self.idle_checks = if is_busy { 0 } else { self.idle_checks + 1 };
        self.used = used;
        if used > CPU_TIME_MAX {
            return Some(format!(
                "it took more than {} s of CPU time",
                CPU_TIME_MAX.as_secs()
            ));
        }
        let idle = u64::from(self.idle_checks) * CHECK_INTERVAL.as_secs();
        (self.idle_checks >= IDLE_CHECKS_MAX).then(|| format!("it did nothing for {idle} s"))
    }
}

/// Starts to watch this process, and ends it if it hangs.
pub fn start() {
    std::thread::spawn(|| {
        let mut watchdog = Watchdog::default();
        loop {
            std::thread::sleep(CHECK_INTERVAL);
            if let Some(reason) = watchdog.check(cpu_time()) {
                eprintln!("hangs: {reason}");
                std::process::exit(HANG_EXIT_CODE);
            }
        }
    });
}

/// Returns the CPU time of this process, or 0 if the system does not report it.
fn cpu_time() -> Duration {
    let Ok(usage) = getrusage(UsageWho::RUSAGE_SELF) else {
        return Duration::ZERO;
    };
    let us = usage.user_time().num_microseconds() + usage.system_time().num_microseconds();
    Duration::from_micros(u64::try_from(us).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_process_is_not_hung() {
        let mut watchdog = Watchdog::default();
        let checks = (1..=30_000).map(|n| watchdog.check(Duration::from_millis(10 * n)));
        assert!(checks.into_iter().all(|results| results.is_none()));
        assert!(
            watchdog
                .check(Duration::from_secs(301))
                .expect("hangs")
                .contains("300 s")
        );
    }

    #[test]
    fn an_idle_process_is_hung() {
        let mut watchdog = Watchdog::default();
        let used = Duration::from_secs(2);
        // Each check adds 5 µs, which stands for the watchdog's own CPU time. The watchdog must still consider the
        // process idle.
        let results: Vec<_> = (0..121)
            .map(|n| watchdog.check(used + Duration::from_micros(5 * n)))
            .collect();
        assert!(results[..120].iter().all(Option::is_none));
        assert!(results[120].is_some());
    }

    #[test]
    fn the_system_reports_cpu_time() {
        let before = cpu_time();
        while cpu_time() < before + CPU_TIME_MIN {
            std::hint::spin_loop();
        }
    }
}
