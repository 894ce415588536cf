//! Reads the available and the used resources of this host, or of the container in which this process runs.
//!
//! Everything is read from the kernel's own files. A file that is missing or has unexpected content is ignored,
//! because a container may hide any of them.
#![expect(
    clippy::disallowed_methods,
    reason = "the limits of a container are files"
)]

use std::num::NonZero;
use std::path::Path;
use std::{fs, thread};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;

pub(crate) const MIB: u64 = 1 << 20;

/// The memory, in bytes, that the load leaves free for the rest of the host and for this process itself. With a smaller
/// reserve, the OOM killer would be invoked.
const RESERVE_BYTES: u64 = 32 * MIB;

/// Returns the number of CPUs that this process may use. Its affinity and its container's quota are taken into account.
pub(crate) fn cores() -> usize {
    thread::available_parallelism().map_or(1, NonZero::get)
}

/// Returns the CPU seconds that this process has used.
pub(crate) fn cpu_seconds() -> f64 {
    getrusage(UsageWho::RUSAGE_SELF).map_or(0.0, |usage| {
        (usage.user_time().num_microseconds() + usage.system_time().num_microseconds()) as f64 / 1e6
    })
}

/// Returns the peak RSS of this process, in bytes. `getrusage` is not used, because its value can come from the program
/// that started this process.
pub(crate) fn peak_rss() -> u64 {
    field_kib(&read(Path::new("/proc/self/status")), "VmHWM:").unwrap_or(0)
}

/// Returns the number of bytes that this process may allocate. The function compares the memory that is left
/// on the host and in each cgroup of this process. It returns the smallest amount, minus a reserve.
pub(crate) fn memory_available() -> u64 {
    let host = field_kib(&read(Path::new("/proc/meminfo")), "MemAvailable:");
    let groups = cgroup_available(
        Path::new("/sys/fs/cgroup"),
        &read(Path::new("/proc/self/cgroup")),
    );
    let min = host.into_iter().chain(groups).min().unwrap_or(u64::MAX);
    min.saturating_sub(RESERVE_BYTES)
}

/// Returns how much memory the cgroups of this process have left, or `None` without a limit. Supports versions 1 and 2.
///
/// Inside a container, /proc/self/cgroup may name a path of the host. That path does not exist in the container, where
/// the container's own cgroup is mounted as the root. So every directory from the path up to the root is read, if it
/// exists.
fn cgroup_available(root: &Path, proc_cgroup: &str) -> Option<u64> {
    proc_cgroup
        .lines()
        .filter_map(|line| {
            let (_hierarchy, rest) = line.split_once(':')?;
            let (controllers, path) = rest.split_once(':')?;
            let is_v1 = controllers.split(',').any(|name| name == "memory");
            if !is_v1 && !controllers.is_empty() {
                return None;
            }

            let mount = if is_v1 {
                root.join("memory")
            } else {
                root.to_owned()
            };
            let files = if is_v1 { V1 } else { V2 };
            Path::new(path.trim_start_matches('/'))
                .ancestors()
                .filter_map(|dir| dir_available(&mount.join(dir), &files))
                .min()
        })
        .min()
}

/// The names of a memory controller's files.
struct CgroupFiles {
    limit: &'static str,
    used: &'static str,
    /// The name of the field in memory.stat that shows how much file cache the kernel would reclaim first.
    cache: &'static str,
}

const V2: CgroupFiles = CgroupFiles {
    limit: "memory.max",
    used: "memory.current",
    cache: "inactive_file ",
};
const V1: CgroupFiles = CgroupFiles {
    limit: "memory.limit_in_bytes",
    used: "memory.usage_in_bytes",
    cache: "total_inactive_file ",
};

/// Returns how much memory one cgroup has left, or `None` if it has no limit ("max").
fn dir_available(dir: &Path, files: &CgroupFiles) -> Option<u64> {
    let number = |name: &str| read(&dir.join(name)).trim().parse::<u64>().ok();
    let limit = number(files.limit)?;
    let used = number(files.used)?;
    let cache = read(&dir.join("memory.stat"))
        .lines()
        .find_map(|line| line.strip_prefix(files.cache)?.trim().parse().ok())
        .unwrap_or(0);
    Some(limit.saturating_sub(used.saturating_sub(cache)))
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// Returns a field of a file such as /proc/meminfo, in bytes.
fn field_kib(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.trim()
        .strip_suffix("kB")?
        .trim()
        .parse::<u64>()
        .ok()
        .map(|kib| kib * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(proc_cgroup: &str, files: &[(&str, &str)], expect: Option<u64>) {
        let root = tempfile::tempdir().expect("a directory");
        for (name, content) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().expect("a parent")).expect("made");
            fs::write(path, content).expect("written");
        }
        assert_eq!(
            cgroup_available(root.path(), proc_cgroup),
            expect,
            "{proc_cgroup}"
        );
    }

    #[test]
    fn the_cgroup_with_the_least_available_memory_applies() {
        check(
            "0::/a/b\n",
            &[
                ("a/memory.max", "1000\n"),
                ("a/memory.current", "900\n"),
                ("a/memory.stat", "anon 1\ninactive_file 50\n"),
                ("a/b/memory.max", "max\n"),
                ("a/b/memory.current", "10\n"),
            ],
            Some(150),
        );
    }

    #[test]
    fn cgroup_v1_with_a_host_path_is_supported() {
        check(
            "5:cpu,cpuacct:/docker/x\n4:memory:/docker/x\n",
            &[
                ("memory/memory.limit_in_bytes", "1000\n"),
                ("memory/memory.usage_in_bytes", "400\n"),
                (
                    "memory/memory.stat",
                    "inactive_file 7\ntotal_inactive_file 100\n",
                ),
            ],
            Some(700),
        );
    }

    #[test]
    fn without_limits_only_the_host_counts() {
        check("0::/\n", &[("memory.current", "5\n")], None);
        check("", &[], None);
        assert!(memory_available() > 0 && peak_rss() > 0 && cores() > 0);
    }
}
