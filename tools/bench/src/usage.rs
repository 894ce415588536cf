//! Measures the CPU time, memory and disk space of processes.
//!
//! The CPU time of a server is read from two sources. `/proc/PID/task/*/schedstat` is exact to the nanosecond,
//! but does not include threads that have ended. `/proc/PID/stat` includes them, but counts in hundredths of a second.
//! The time that a server used between two points in time is computed from each source, and the larger result counts.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::{fs, io};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use nix::unistd::{SysconfVar, sysconf};

// The positions of fields in `/proc/PID/stat`, counted from the one after the process name.
const STAT_PARENT: usize = 1;
const STAT_OWN_TIME: usize = 11;
const STAT_CHILDREN_TIME: usize = 13;

/// CPU time that a process has used so far.
#[derive(Debug, Clone, Copy, Default)]
pub struct CpuTime {
    threads_ns: u64,
    process_ns: u64,
}

impl CpuTime {
    /// Returns the CPU time of the processes together. Processes that have ended count as zero.
    pub fn from_pids(pids: &[u32]) -> Self {
        let mut sum = Self::default();
        for &pid in pids {
            sum.threads_ns += threads_ns(pid).unwrap_or(0);
            sum.process_ns += process_ns(pid).unwrap_or(0);
        }
        sum
    }

    /// Returns the seconds of CPU time used since an earlier measurement.
    pub fn seconds_since(&self, before: &Self) -> f64 {
        let threads = self.threads_ns.saturating_sub(before.threads_ns);
        let process = self.process_ns.saturating_sub(before.process_ns);
        crate::clock::seconds(threads.max(process))
    }
}

/// Returns the seconds of CPU time that the bench itself has used.
pub fn own_cpu_seconds() -> f64 {
    let Ok(usage) = getrusage(UsageWho::RUSAGE_SELF) else {
        return 0.0;
    };
    let us = usage.user_time().num_microseconds() + usage.system_time().num_microseconds();
    u64::try_from(us).map_or(0.0, |us| crate::clock::seconds(us * 1_000))
}

fn threads_ns(pid: u32) -> io::Result<u64> {
    let mut sum = 0;
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        // A thread may end after it was listed and before its file is read.
        let Ok(text) = fs::read_to_string(thread?.path().join("schedstat")) else {
            continue;
        };
        sum += first_number(&text).unwrap_or(0);
    }
    Ok(sum)
}

fn process_ns(pid: u32) -> Option<u64> {
    stat_cpu_ns(pid, STAT_OWN_TIME)
}

/// Returns the seconds of CPU time of the children that these processes have waited for.
pub fn exited_children_cpu_seconds(pids: &[u32]) -> f64 {
    let times_ns = pids
        .iter()
        .filter_map(|pid| stat_cpu_ns(*pid, STAT_CHILDREN_TIME));
    crate::clock::seconds(times_ns.sum())
}

/// Returns the sum of the user time at `position` in `/proc/PID/stat`, and the system time that follows it.
fn stat_cpu_ns(pid: u32, position: usize) -> Option<u64> {
    let user = stat_field(pid, position)?;
    let system = stat_field(pid, position + 1)?;
    let ticks_per_second = u64::try_from(sysconf(SysconfVar::CLK_TCK).ok()??).ok()?;
    Some((user + system) * crate::clock::SECOND_NS / ticks_per_second)
}

fn stat_field(pid: u32, position: usize) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The process name, in parentheses, may contain spaces and parentheses. Fields are therefore counted from the last
    // closing parenthesis.
    let (_, fields) = text.rsplit_once(')')?;
    fields.split_whitespace().nth(position)?.parse().ok()
}

/// The current and the maximum memory of a process, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub struct MemoryUsage {
    pub resident: u64,
    /// The maximum resident memory since the start of the process.
    pub peak: u64,
    /// The part of the current resident memory that is not mapped from files: mainly the heap.
    pub anonymous: u64,
}

impl MemoryUsage {
    /// Returns the memory of the processes together. Processes that have ended count as zero.
    pub fn from_pids(pids: &[u32]) -> Self {
        let mut sum = Self::default();
        for pid in pids {
            let text = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            sum.resident += status_field_bytes(&text, "VmRSS:");
            sum.peak += status_field_bytes(&text, "VmHWM:");
            sum.anonymous += status_field_bytes(&text, "RssAnon:");
        }
        sum
    }
}

/// Returns the total memory of the processes in bytes, as the proportional set size (PSS). A shared page is
/// divided among the processes that use it. A sum of resident memory would count such a page several times,
/// and processes forked from the same parent share many pages.
pub fn proportional_bytes(pids: &[u32]) -> u64 {
    let pss_bytes = |pid: &u32| {
        let text = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
        status_field_bytes(&text, "Pss:")
    };
    pids.iter().map(pss_bytes).sum()
}

fn all_pids() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .filter_map(Result::ok);
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Returns the ids of the processes that have one of these names.
pub fn pids_named(names: &[&str]) -> Vec<u32> {
    let has_name = |pid: &u32| {
        let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        names.contains(&name.trim())
    };
    all_pids().filter(has_name).collect()
}

/// Returns the ids of a process and of all its descendants.
pub fn process_tree(root: u32) -> Vec<u32> {
    let parents: Vec<(u32, u32)> = all_pids()
        .filter_map(|pid| Some((pid, parent(pid)?)))
        .collect();
    let mut tree = vec![root];
    let mut index = 0;
    while let Some(current) = tree.get(index).copied() {
        tree.extend(
            parents
                .iter()
                .filter(|(_, parent)| *parent == current)
                .map(|(pid, _)| *pid),
        );
        index += 1;
    }
    tree
}

fn parent(pid: u32) -> Option<u32> {
    u32::try_from(stat_field(pid, STAT_PARENT)?).ok()
}

fn status_field_bytes(status: &str, name: &str) -> u64 {
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    line.and_then(first_number).unwrap_or(0) * 1_024
}

fn first_number(text: &str) -> Option<u64> {
    text.split_whitespace().next()?.parse().ok()
}

/// Returns the disk usage of the files in a directory, as `du` counts it, including preallocated space.
pub fn disk_bytes(dir: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(dir) else {
        return 0;
    };
    let sizes = entries
        .filter_map(Result::ok)
        .map(|entry| match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => disk_bytes(&entry.path()),
            Ok(metadata) => metadata.blocks() * 512,
            Err(_) => 0,
        });
    sizes.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_tree_contains_the_children() {
        let mut child = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .expect("a child");
        let found = process_tree(std::process::id());
        child.kill().and_then(|()| child.wait()).expect("it ends");
        assert_eq!(found[0], std::process::id());
        assert!(found.contains(&child.id()));
        let own = [std::process::id()];
        // The range is wide, because other tests use memory in this process at the same time.
        assert!((1..2 * MemoryUsage::from_pids(&own).resident).contains(&proportional_bytes(&own)));
    }

    #[test]
    fn own_cpu_time_and_memory_are_positive() {
        let own = [std::process::id()];
        let before = CpuTime::from_pids(&own);
        let begin = crate::clock::now_ns();
        while CpuTime::from_pids(&own).seconds_since(&before) <= 0.01 {
            assert!(
                crate::clock::seconds_since(begin) < 60.0,
                "the CPU time does not grow"
            );
        }
        assert!(MemoryUsage::from_pids(&own).peak >= MemoryUsage::from_pids(&own).resident / 2);
        assert!(own_cpu_seconds() > 0.0);
    }
}
