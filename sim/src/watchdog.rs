//! Ends this process if the simulation of its seed hangs. The watchdog assumes a hang in two cases: the process
//! has used more processor time than any seed needs, or it has stopped using processor time.
//!
//! The watchdog measures processor time instead of elapsed time, because a healthy seed can take long on a busy
//! machine.

use std::time::Duration;

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;

/// The maximum processor time of a process that simulates one seed. Most seeds take seconds.
const USED_MAX: Duration = Duration::from_secs(300);

/// The minimum processor time that a working process uses between two checks. A process that uses less is idle.
const WORK_MIN: Duration = Duration::from_millis(1);

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// A process is considered to hang when this many checks in a row find it idle.
const IDLE_LOOKS_MAX: u32 = 120;

/// The exit code of a process that the watchdog ended.
const HANGS: i32 = 3;

#[derive(Default)]
struct Watch {
    used: Duration,
    idle_looks: u32,
}

impl Watch {
    /// Checks the processor time that was used so far. Returns a description of the problem, if there is one.
    fn look(&mut self, used: Duration) -> Option<String> {
        let works = used.saturating_sub(self.used) >= WORK_MIN;
        self.idle_looks = if works { 0 } else { self.idle_looks + 1 };
        self.used = used;
        if used > USED_MAX {
            return Some(format!("it took more than {} s of processor time", USED_MAX.as_secs()));
        }
        let idle = u64::from(self.idle_looks) * LOOK_EVERY.as_secs();
        (self.idle_looks >= IDLE_LOOKS_MAX).then(|| format!("it did nothing for {idle} s"))
    }
}

/// Starts to watch this process, and ends it if it hangs.
pub fn start() {
    std::thread::spawn(|| {
        let mut watch = Watch::default();
        loop {
            std::thread::sleep(LOOK_EVERY);
            if let Some(why) = watch.look(used()) {
                eprintln!("hangs: {why}");
                std::process::exit(HANGS);
            }
        }
    });
}

/// Returns the processor time of this process, or 0 if the system does not report it.
fn used() -> Duration {
    let Ok(usage) = getrusage(UsageWho::RUSAGE_SELF) else { return Duration::ZERO };
    let us = usage.user_time().num_microseconds() + usage.system_time().num_microseconds();
    Duration::from_micros(u64::try_from(us).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_works_slowly_does_not_hang() {
        let mut watch = Watch::default();
        let looks = (1..=30_000).map(|n| watch.look(Duration::from_millis(10 * n)));
        assert!(looks.into_iter().all(|said| said.is_none()));
        assert!(watch.look(Duration::from_secs(301)).expect("hangs").contains("300 s"));
    }

    #[test]
    fn who_does_nothing_hangs() {
        let mut watch = Watch::default();
        let used = Duration::from_secs(2);
        // Each check adds 5 µs, which stands for the watchdog's own processor time. The watchdog must
        // still consider the process idle.
        let said: Vec<_> =
            (0..121).map(|n| watch.look(used + Duration::from_micros(5 * n))).collect();
        assert!(said[..120].iter().all(Option::is_none));
        assert!(said[120].is_some());
    }

    #[test]
    fn the_system_says_what_was_used() {
        let before = used();
        while used() < before + WORK_MIN {
            std::hint::spin_loop();
        }
    }
}
