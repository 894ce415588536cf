//! Measures the CPU time and memory that all processes of the producer use together.
//!
//! CPU time includes the parent, its running children, and its reaped children (`/proc/PID/stat` counts them with the
//! parent). The total therefore does not drop when a collector dies and is forked again. Memory is measured as
//! proportional set size (PSS), because the processes are forks and share most of their pages. A page that three
//! processes share counts once. If the kernel does not report PSS, memory is the sum of the resident sizes, which
//! counts such a page three times.

use aklight_protocol::monitoring::UsageSample;

use super::{ClockReading, FsRoot, ReadError, parse_value};

/// The number of ticks per second in `/proc/PID/stat` (`USER_HZ`, proc(5)).
const TICKS_PER_SECOND: u64 = 100;

/// The unit of the memory sizes in `/proc/PID/smaps_rollup` and `/proc/PID/status`.
const KIB: u64 = 1024;

/// The number of fields between the process name and utime in `/proc/PID/stat`. utime, stime, cutime and cstime are
/// fields 14 to 17, and the first field after the name is field 3.
const TIMES_AFTER_NAME: usize = 14 - 3;

/// Measures the CPU time and memory of the producer's processes.
#[derive(Debug)]
pub struct SelfUsageReader {
    root: FsRoot,
    last: Option<CpuReading>,
}

#[derive(Debug)]
struct CpuReading {
    monotonic_us: u64,
    ticks: u64,
}

/// The CPU time that processes have used so far, and their current memory.
struct ProcessUsage {
    ticks: u64,
    bytes: u64,
}

impl SelfUsageReader {
    pub fn new(root: FsRoot) -> Self {
        Self { root, last: None }
    }

    /// Returns the CPU time that this process and its `children` have used since the last reading, and their current
    /// memory. Returns `None` at the first reading.
    ///
    /// # Errors
    /// When this process's own files cannot be read or have unexpected content.
    pub fn read(
        &mut self,
        now: ClockReading,
        children: impl IntoIterator<Item = i32>,
    ) -> Result<Option<UsageSample>, ReadError> {
        let mut total = self.read_process("self")?;
        for pid in children {
            // A child whose files cannot be read has died, and is skipped. Its CPU time is not lost: the kernel adds it
            // to the parent's once the parent has reaped the child.
            if let Ok(child) = self.read_process(&pid.to_string()) {
                total.ticks += child.ticks;
                total.bytes += child.bytes;
            }
        }

        let reading = CpuReading {
            monotonic_us: now.monotonic_us,
            ticks: total.ticks,
        };
        let Some(last) = self.last.replace(reading) else {
            return Ok(None);
        };

        let elapsed_us = now.monotonic_us.saturating_sub(last.monotonic_us);
        let used_us = total.ticks.saturating_sub(last.ticks) * (1_000_000 / TICKS_PER_SECOND);
        let value = super::percent(used_us, elapsed_us);
        Ok(Some(UsageSample {
            ts: Some(now.wall_ms),
            value,
            unit: "percent",
            bytes: total.bytes,
            ..UsageSample::default()
        }))
    }

    fn read_process(&self, pid: &str) -> Result<ProcessUsage, ReadError> {
        let path = format!("/proc/{pid}/stat");
        let stat = self.root.read(&path)?;
        let ticks =
            parse_ticks(&stat).ok_or_else(|| self.root.invalid_content(path, "CPU time"))?;

        let pss = self
            .root
            .read(format!("/proc/{pid}/smaps_rollup"))
            .ok()
            .and_then(|text| parse_value(&text, "Pss:"));
        let kib = match pss {
            Some(kib) => kib,
            None => {
                let path = format!("/proc/{pid}/status");
                let resident = parse_value(&self.root.read(&path)?, "VmRSS:");
                resident.ok_or_else(|| self.root.invalid_content(path, "VmRSS"))?
            }
        };
        Ok(ProcessUsage {
            ticks,
            bytes: kib * KIB,
        })
    }
}

fn parse_ticks(stat: &str) -> Option<u64> {
    let (_, after_name) = stat.rsplit_once(')')?;
    let times = after_name
        .split_ascii_whitespace()
        .skip(TIMES_AFTER_NAME)
        .take(4);
    times.map(|ticks| ticks.parse::<u64>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{FakeFs, at};
    use super::*;

    fn stat(times: [u64; 4]) -> String {
        let [user, system, waited_user, waited_system] = times;
        format!(
            "7 (a (b) c) S 1 7 7 0 -1 4194304 9 8 7 6 {user} {system} {waited_user} {waited_system} 20 0 1"
        )
    }

    #[test]
    fn running_and_reaped_children_are_counted_together() {
        let tree = FakeFs::new(&[
            ("/proc/self/stat", &stat([10, 10, 0, 0])),
            (
                "/proc/self/smaps_rollup",
                "55-7f Rollup\nRss: 9 kB\nPss:   3000 kB\n",
            ),
            ("/proc/8/stat", &stat([50, 50, 0, 0])),
            ("/proc/8/smaps_rollup", "Pss: 1000 kB\n"),
        ]);
        let mut reader = SelfUsageReader::new(tree.root());
        assert_eq!(reader.read(at(0), [8, 9]).expect("read"), None);

        // Process 8 has ended after 110 ticks of CPU time, which now appear in its parent's `stat` (60 + 50). Process 9
        // was started.
        tree.remove("/proc/8/stat");
        tree.put("/proc/self/stat", &stat([20, 10, 60, 50]));
        tree.put("/proc/9/stat", &stat([4, 1, 0, 0]));
        tree.put("/proc/9/status", "Name:\tx\nVmRSS:\t 500 kB\n");

        let sample = reader.read(at(10), [9]).expect("read").expect("a sample");
        // The total grew from 120 to 145 ticks in 10 s. A tick is 10 ms, so the CPU use is 2.5 percent.
        assert_eq!(sample.value, 2.5);
        assert_eq!(sample.bytes, 3500 * 1024);
    }

    #[test]
    fn this_process_uses_memory() {
        let mut reader = SelfUsageReader::new(FsRoot::system());
        assert_eq!(reader.read(at(0), []).expect("read"), None);
        let sample = reader.read(at(1), []).expect("read").expect("a sample");
        assert!(sample.bytes > 100_000, "{sample:?}");
    }
}
