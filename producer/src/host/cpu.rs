//! CPU: percent of one CPU, as `docker stats` computes it.
//!
//! In a container, the value is `group time / total time × number of processors`, in percent. The group time is the CPU
//! time of the container's cgroup. The total time is the busy and idle time of all CPUs of the host in the same period.
//! Outside a container, the busy time of the host's CPUs replaces the group time. Four busy CPUs are 400 percent.
//!
//! The limit is the lowest of the group's quota (`cpu.max`, or `cpu.cfs_quota_us`), the size of its cpuset, and the
//! number of CPUs of the host. `limit_percent` is the CPU use as a percentage of the limit. The sample's field
//! `usage_us` is the total CPU time so far, for clients that compute their own rates.

use std::path::{Path, PathBuf};

use aklight_protocol::monitoring::CpuSample;

use super::cgroup::{Cgroup, ProcessCgroups};
use super::{FsRoot, ReadError, parse_value};
use crate::sample::Sample;

const STAT: &str = "/proc/stat";

/// The length of a tick in `/proc/stat`. It is 1/100 s on every architecture that Linux runs on today (`USER_HZ`,
/// proc(5)).
pub const TICK_NS: u64 = 10_000_000;

/// Measures the CPU use of a container or a host.
#[derive(Debug)]
pub struct CpuReader {
    root: FsRoot,
    /// The cgroup that is measured, or `None` for the whole host.
    usage: Option<Cgroup>,
    quota: Option<Cgroup>,
    cpuset: Option<Cgroup>,
    counter: CpuCounter,
}

/// One reading of the CPU time counters, in nanoseconds. The CPU use is computed from two such readings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CpuTimes {
    /// The CPU time that the cgroup or the host used.
    pub used: u64,
    /// The time of all CPUs of the host, busy and idle.
    pub total: u64,
    /// The number of CPUs of the host.
    pub cpus: u32,
}

/// Computes the CPU use between two readings.
#[derive(Debug, Default)]
pub struct CpuCounter {
    last: Option<CpuTimes>,
}

impl CpuCounter {
    /// Returns a sample of the CPU use since the last reading. Returns `None` at the first reading and after a counter
    /// reset.
    pub fn update(
        &mut self,
        wall_ms: u64,
        times: CpuTimes,
        limit_cpus: Option<f64>,
    ) -> Option<Sample> {
        let last = self.last.replace(times)?;
        let used = times.used.checked_sub(last.used)?;
        let total = times
            .total
            .checked_sub(last.total)
            .filter(|total| *total > 0)?;

        let cpus = f64::from(times.cpus);
        let value = super::percent(used, total) * cpus;
        let limit_cpus = limit_cpus.map_or(cpus, |limit| limit.min(cpus));
        Some(Sample::from_payload(&CpuSample {
            ts: wall_ms,
            value,
            unit: "percent",
            cpus: u64::from(times.cpus),
            limit_cpus,
            limit_percent: value / limit_cpus,
            usage_us: times.used / 1000,
        }))
    }
}

impl CpuReader {
    /// Creates a reader. It measures the container if `groups` belong to a container, and otherwise the
    /// host.
    pub fn new(root: FsRoot, groups: &ProcessCgroups) -> Self {
        Self {
            root,
            usage: groups.if_container(groups.cpuacct.as_ref()),
            quota: groups.if_container(groups.cpu.as_ref()),
            cpuset: groups.if_container(groups.cpuset.as_ref()),
            counter: CpuCounter::default(),
        }
    }

    /// Returns a sample of the CPU use since the last reading. Returns `None` at the first reading and after a counter
    /// reset.
    ///
    /// # Errors
    /// When a file cannot be read or has unexpected content.
    pub fn read(&mut self, wall_ms: u64) -> Result<Option<Sample>, ReadError> {
        let host = HostCpuTimes::read(&self.root)?;
        let used = match &self.usage {
            None => host.busy,
            Some(group) => {
                let path = usage_file(group);
                let used = usage_ns(group, &self.root.read(&path)?);
                used.ok_or_else(|| self.root.invalid_content(path, "CPU time"))?
            }
        };
        let limit = limit_cpus(
            &self.root,
            self.quota.as_ref(),
            self.cpuset.as_ref(),
            host.cpus,
        );
        Ok(self.counter.update(wall_ms, host.times(used), limit))
    }
}

/// Returns how many CPUs a container may use, or `None` if it has no quota and may run on all `host_cpus`.
pub fn limit_cpus(
    root: &FsRoot,
    quota: Option<&Cgroup>,
    cpuset: Option<&Cgroup>,
    host_cpus: u32,
) -> Option<f64> {
    let pinned = cpuset
        .and_then(|group| cpuset_cpus(root, group))
        .filter(|count| *count < host_cpus)
        .map(f64::from);
    let quota = quota.and_then(|group| quota_cpus(root, group));
    [quota, pinned].into_iter().flatten().reduce(f64::min)
}

/// Returns the number of CPUs on which the group may run.
fn cpuset_cpus(root: &FsRoot, group: &Cgroup) -> Option<u32> {
    let file = match group {
        Cgroup::V1(_) => "cpuset.effective_cpus",
        Cgroup::V2(_) => "cpuset.cpus.effective",
    };
    // In version 2, a group without this controller has the CPUs of its nearest ancestor that has it.
    let list = group
        .dir()
        .ancestors()
        .find_map(|dir| root.read(dir.join(file)).ok())?;
    count_cpus(&list)
}

/// Counts the CPUs of a list such as `0-3,8` (cpuset(7)). Returns `None` if it is empty or invalid.
pub fn count_cpus(list: &str) -> Option<u32> {
    let mut count = 0_u32;
    for range in list.trim().split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let length = last.parse::<u32>().ok()?.checked_sub(first.parse().ok()?)?;
        count = count.checked_add(length)?.checked_add(1)?;
    }
    Some(count)
}

/// Returns the lowest quota of the group and the groups above it, in CPUs.
fn quota_cpus(root: &FsRoot, group: &Cgroup) -> Option<f64> {
    // A directory without a quota file, such as the root group of cgroup v2, ends the walk up through the parent
    // directories.
    group
        .dir()
        .ancestors()
        .map_while(|dir| read_quota(root, group, dir))
        .filter_map(|text| parse_quota(&text))
        .reduce(f64::min)
}

/// Reads the quota and the period in `dir`, which is the directory of `group` or one above it. The result has the
/// format of `cpu.max`.
fn read_quota(root: &FsRoot, group: &Cgroup, dir: &Path) -> Option<String> {
    match group {
        Cgroup::V1(_) => {
            let quota = root.read(dir.join("cpu.cfs_quota_us")).ok()?;
            let period = root.read(dir.join("cpu.cfs_period_us")).ok()?;
            Some(format!("{quota} {period}"))
        }
        Cgroup::V2(_) => root.read(dir.join("cpu.max")).ok(),
    }
}

/// Converts a quota and a period to CPUs. Returns `None` if there is no quota, for which cgroup v2 writes "max" and
/// cgroup v1 writes -1.
fn parse_quota(text: &str) -> Option<f64> {
    let mut fields = text.split_ascii_whitespace();
    let quota: f64 = fields.next()?.parse().ok()?;
    let period: f64 = fields.next()?.parse().ok()?;
    (quota > 0.0 && period > 0.0).then(|| quota / period)
}

/// Returns the path of the file that counts a cgroup's CPU time.
pub fn usage_file(group: &Cgroup) -> PathBuf {
    group.dir().join(match group {
        Cgroup::V1(_) => "cpuacct.usage",
        Cgroup::V2(_) => "cpu.stat",
    })
}

/// Parses the total CPU time of a group from the text of its [`usage_file`].
pub fn usage_ns(group: &Cgroup, text: &str) -> Option<u64> {
    match group {
        Cgroup::V1(_) => text.trim().parse().ok(),
        Cgroup::V2(_) => parse_value(text, "usage_usec").map(|us| us.wrapping_mul(1000)),
    }
}

/// The CPU times in the first lines of `/proc/stat`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostCpuTimes {
    busy: u64,
    total: u64,
    /// The number of CPUs that are online.
    pub cpus: u32,
}

impl HostCpuTimes {
    /// Reads the total CPU times of the host.
    ///
    /// # Errors
    /// When the file cannot be read or has unexpected content.
    pub fn read(root: &FsRoot) -> Result<Self, ReadError> {
        let stat = root.read(STAT)?;
        Self::parse(&stat).ok_or_else(|| root.invalid_content(STAT, "line of CPU times"))
    }

    /// Combines the CPU time that a cgroup used with the times of the host.
    pub fn times(&self, used: u64) -> CpuTimes {
        CpuTimes {
            used,
            total: self.total,
            cpus: self.cpus,
        }
    }

    fn parse(stat: &str) -> Option<Self> {
        // The fields that are summed, as in `docker stats`: user, nice, system, idle, iowait, irq and softirq. Steal
        // time is omitted because this host did not get that time. Guest time is omitted because it is already part of
        // user time.
        const FIELDS: usize = 7;
        const IDLE: usize = 3;
        const IO_WAIT: usize = 4;

        let sum = stat.lines().find_map(|line| line.strip_prefix("cpu "))?;
        let ticks: Vec<u64> = sum
            .split_ascii_whitespace()
            .take(FIELDS)
            .map_while(|field| field.parse().ok())
            .collect();
        if ticks.len() < FIELDS {
            return None;
        }

        // The sums are allowed to wrap around. On a host with 256 CPUs, the total time in nanoseconds overflows
        // after two years. Only differences between readings are used, so an overflow loses only one sample.
        let total = ticks.iter().copied().fold(0, u64::wrapping_add);
        let idle = ticks[IDLE].wrapping_add(ticks[IO_WAIT]);

        let is_per_cpu_line = |line: &str| {
            line.strip_prefix("cpu")
                .is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
        };
        let cpus = u32::try_from(stat.lines().filter(|line| is_per_cpu_line(line)).count()).ok()?;
        Some(Self {
            busy: total.wrapping_sub(idle).wrapping_mul(TICK_NS),
            total: total.wrapping_mul(TICK_NS),
            cpus: cpus.max(1),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::super::fixture::{FakeFs, NO_CGROUPS};
    use super::*;

    /// Returns `/proc/stat` of a host with two CPUs. `busy` and `idle` are in ticks.
    fn stat(busy: u64, idle: u64) -> String {
        format!("cpu  {busy} 0 0 {idle} 0 0 0 999 0 0\ncpu0 1 0 0 1\ncpu1 1 0 0 1\nintr 1 2 3\n")
    }

    #[test]
    fn the_limit_is_the_lower_of_the_quota_and_the_cpuset() {
        let tree = FakeFs::new(&[
            ("/v1/cpuset.effective_cpus", "0\n"),
            ("/v2/cpuset.cpus.effective", "0-1,4\n"),
            ("/v2/child/cpu.max", "max 100000\n"),
            ("/v2/quota/cpu.max", "150000 100000\n"),
        ]);
        let limit = |group, cpus| limit_cpus(&tree.root(), Some(&group), Some(&group), cpus);
        assert_eq!(limit(Cgroup::V1("/v1".into()), 2), Some(1.0));
        assert_eq!(limit(Cgroup::V2("/v2/child".into()), 8), Some(3.0));
        assert_eq!(limit(Cgroup::V2("/v2/child".into()), 3), None);
        assert_eq!(limit(Cgroup::V2("/v2/quota".into()), 8), Some(1.5));
        assert_eq!(["", "3-1", "a"].map(count_cpus), [None; 3]);
    }

    fn in_group(group: Cgroup) -> ProcessCgroups {
        let cpu = Some(group);
        ProcessCgroups {
            is_container: true,
            cpuacct: cpu.clone(),
            cpu,
            ..NO_CGROUPS
        }
    }

    #[test]
    fn host_usage_is_in_percent_of_one_cpu() {
        let tree = FakeFs::new(&[("/proc/stat", &stat(1000, 1000))]);
        let mut reader = CpuReader::new(tree.root(), &NO_CGROUPS);
        assert_eq!(reader.read(1).expect("read"), None);
        // 150 of 200 ticks of the two CPUs were busy.
        tree.put("/proc/stat", &stat(1150, 1050));
        let sample = reader.read(2).expect("read").expect("a sample");
        assert_eq!(sample.value(), 150.0);
        assert_eq!(sample.field("cpus"), Some(2.0));
        assert_eq!(sample.field("limit_cpus"), Some(2.0));
        assert_eq!(sample.field("limit_percent"), Some(75.0));
    }

    /// With 256 CPUs, the total CPU time in nanoseconds overflows a 64-bit number after two and a
    /// quarter years.
    #[test]
    fn a_large_host_is_measured_across_an_overflow() {
        const OVERFLOW_TICKS: u64 = 1_844_674_407_370;
        let tree = FakeFs::new(&[("/proc/stat", &stat(1000, OVERFLOW_TICKS - 1100))]);
        let mut reader = CpuReader::new(tree.root(), &NO_CGROUPS);
        assert_eq!(reader.read(1).expect("read"), None);
        tree.put("/proc/stat", &stat(1150, OVERFLOW_TICKS - 1050));
        assert_eq!(reader.read(2).expect("read"), None, "a new baseline");
        tree.put("/proc/stat", &stat(1300, OVERFLOW_TICKS - 1000));
        assert_eq!(
            reader.read(3).expect("read").expect("a sample").value(),
            150.0
        );
    }

    #[test]
    fn a_v2_cgroup_is_measured_against_the_host_and_its_quota() {
        let tree = FakeFs::new(&[
            ("/proc/stat", &stat(0, 1000)),
            (
                "/sys/fs/cgroup/cpu.stat",
                "usage_usec 500000\nuser_usec 1\n",
            ),
            ("/sys/fs/cgroup/cpu.max", "50000 100000\n"),
        ]);
        let group = Cgroup::V2(PathBuf::from("/sys/fs/cgroup"));
        let mut reader = CpuReader::new(tree.root(), &in_group(group));
        assert_eq!(reader.read(1).expect("read"), None);

        // One second has passed (200 ticks of two CPUs), and the group has used 0.25 s.
        tree.put("/proc/stat", &stat(100, 1100));
        tree.put("/sys/fs/cgroup/cpu.stat", "usage_usec 750000\n");
        let sample = reader.read(2).expect("read").expect("a sample");
        assert_eq!(sample.value(), 25.0);
        assert_eq!(sample.field("usage_us"), Some(750_000.0));
        assert_eq!(sample.field("limit_cpus"), Some(0.5));
        assert_eq!(sample.field("limit_percent"), Some(50.0));
    }

    #[test]
    fn without_a_quota_the_limit_is_all_cpus() {
        let tree = FakeFs::new(&[
            ("/proc/stat", &stat(0, 1000)),
            ("/v2/cpu.stat", "usage_usec 0\n"),
            ("/v2/cpu.max", "max 100000\n"),
            ("/v1/cpuacct.usage", "0\n"),
            ("/v1/cpu.cfs_quota_us", "-1\n"),
            ("/v1/cpu.cfs_period_us", "100000\n"),
        ]);
        for group in [
            Cgroup::V1(PathBuf::from("/v1")),
            Cgroup::V2(PathBuf::from("/v2")),
        ] {
            tree.put("/proc/stat", &stat(0, 1000));
            let mut reader = CpuReader::new(tree.root(), &in_group(group));
            reader.read(1).expect("read");
            tree.put("/proc/stat", &stat(0, 1200));
            let sample = reader.read(2).expect("read").expect("a sample");
            assert_eq!(sample.field("limit_cpus"), Some(2.0));
        }
    }

    #[test]
    fn a_v1_group_counts_in_nanoseconds() {
        let tree = FakeFs::new(&[
            ("/proc/stat", &stat(0, 1000)),
            ("/v1/cpuacct.usage", "1000000000\n"),
            ("/v1/cpu.cfs_quota_us", "150000\n"),
            ("/v1/cpu.cfs_period_us", "100000\n"),
        ]);
        let mut reader = CpuReader::new(tree.root(), &in_group(Cgroup::V1(PathBuf::from("/v1"))));
        reader.read(1).expect("read");
        tree.put("/proc/stat", &stat(200, 1000));
        tree.put("/v1/cpuacct.usage", "2500000000\n");

        let sample = reader.read(2).expect("read").expect("a sample");
        assert_eq!(sample.field("usage_us"), Some(2_500_000.0));
        assert_eq!(sample.value(), 150.0);
        assert_eq!(sample.field("limit_percent"), Some(100.0));
    }

    #[test]
    fn a_counter_reset_is_a_new_baseline() {
        let tree = FakeFs::new(&[
            ("/proc/stat", &stat(0, 1000)),
            ("/v1/cpuacct.usage", "5000\n"),
        ]);
        let mut reader = CpuReader::new(tree.root(), &in_group(Cgroup::V1(PathBuf::from("/v1"))));
        reader.read(1).expect("read");
        tree.put("/proc/stat", &stat(0, 1200));
        tree.put("/v1/cpuacct.usage", "10\n");
        assert_eq!(reader.read(2).expect("read"), None);

        tree.put("/proc/stat", &stat(0, 1400));
        tree.put("/v1/cpuacct.usage", "1000000010\n");
        let sample = reader.read(3).expect("read").expect("a sample");
        assert_eq!(sample.value(), 100.0);
    }

    #[test]
    fn a_missing_or_invalid_file_is_an_error() {
        let tree = FakeFs::new(&[]);
        let error = CpuReader::new(tree.root(), &NO_CGROUPS)
            .read(1)
            .expect_err("no file");
        assert!(error.to_string().contains("/proc/stat"), "{error}");
        tree.put("/proc/stat", "cpu what\n");
        let error = CpuReader::new(tree.root(), &NO_CGROUPS)
            .read(1)
            .expect_err("invalid file");
        assert_matches!(error, ReadError::InvalidContent { .. }, "{error}");
    }
}
