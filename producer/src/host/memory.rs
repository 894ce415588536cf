//! Memory: percent of the limit, as `docker stats` computes it.
//!
//! In a container, the value is the memory use of the container's cgroup, in percent of the group's limit. The inactive
//! file cache (`inactive_file` in cgroup v2, `total_inactive_file` in version 1) is subtracted from the use, because
//! the kernel reclaims this cache whenever it needs to. The cache is subtracted only if it is smaller than the use.
//! Without a limit, or with a limit above the host's memory, the value is in percent of the host's memory. Outside a
//! container, the value is the host's total memory minus its available memory, in percent of the total. The part of
//! the ZFS cache that can be reclaimed counts as available.
//!
//! `rss_bytes` is the anonymous memory: `anon`, `total_rss`, or `AnonPages`.

use std::path::PathBuf;

use aklight_protocol::monitoring::MemorySample;

use super::cgroup::{Cgroup, ProcessCgroups};
use super::{FsRoot, ReadError, parse_value, percent, zfs};
use crate::sample::Sample;

const MEMINFO: &str = "/proc/meminfo";

/// The number of bytes in a unit of `/proc/meminfo`. The file counts in KiB, although it writes the unit as `kB`
/// (proc(5)).
const MEMINFO_UNIT_BYTES: u64 = 1024;

/// Measures the memory use of a container or a host.
#[derive(Debug)]
pub struct MemoryReader {
    root: FsRoot,
    group: Option<Cgroup>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryUsage {
    /// The working set: the bytes in use, without reclaimable memory.
    pub bytes: u64,
    /// The memory limit, or the host's memory if there is no limit.
    pub limit_bytes: u64,
    /// The anonymous memory, in bytes.
    pub rss_bytes: Option<u64>,
}

impl MemoryUsage {
    /// Computes the memory use of a cgroup from its `usage` in bytes and the text of its `memory.stat`.
    pub fn from_cgroup(group: &Cgroup, usage: u64, stat: &str, limit_bytes: u64) -> Self {
        let (inactive_name, rss_name) = match group {
            Cgroup::V1(_) => ("total_inactive_file", "total_rss"),
            Cgroup::V2(_) => ("inactive_file", "anon"),
        };
        Self {
            bytes: working_set(usage, parse_value(stat, inactive_name)),
            limit_bytes,
            rss_bytes: parse_value(stat, rss_name),
        }
    }

    pub fn sample(self, wall_ms: u64) -> Sample {
        Sample::from_payload(&MemorySample {
            ts: wall_ms,
            value: percent(self.bytes, self.limit_bytes),
            unit: "percent",
            bytes: self.bytes,
            limit_bytes: self.limit_bytes,
            rss_bytes: self.rss_bytes,
        })
    }
}

/// Subtracts the inactive file cache from the memory `usage`, as `docker stats` does. If the size of the cache is
/// unknown or at least `usage`, nothing is subtracted.
pub fn working_set(usage: u64, inactive: Option<u64>) -> u64 {
    usage - inactive.filter(|inactive| *inactive < usage).unwrap_or(0)
}

/// Returns the path of the file that contains the number of bytes that a cgroup uses.
pub fn usage_file(group: &Cgroup) -> PathBuf {
    group.dir().join(match group {
        Cgroup::V1(_) => "memory.usage_in_bytes",
        Cgroup::V2(_) => "memory.current",
    })
}

/// Reads the memory use of the host.
///
/// # Errors
/// When the file cannot be read or has unexpected content.
pub fn read_host(root: &FsRoot) -> Result<MemoryUsage, ReadError> {
    let text = root.read(MEMINFO)?;
    let bytes = |name| parse_value(&text, name).map(|units| units * MEMINFO_UNIT_BYTES);
    let total = bytes("MemTotal:").ok_or_else(|| root.invalid_content(MEMINFO, "MemTotal"))?;
    let available =
        bytes("MemAvailable:").ok_or_else(|| root.invalid_content(MEMINFO, "MemAvailable"))?;
    Ok(MemoryUsage {
        bytes: total
            .saturating_sub(available)
            .saturating_sub(zfs::reclaimable_arc_bytes(root)),
        limit_bytes: total,
        rss_bytes: bytes("AnonPages:"),
    })
}

pub fn has_swap(root: &FsRoot) -> bool {
    // The file contains a heading and one line for each swap file or partition (proc(5)).
    root.read("/proc/swaps")
        .is_ok_and(|text| text.lines().count() > 1)
}

/// Returns the memory limit of a cgroup, in bytes: the lowest of its own limit, the limits of the groups above it, and
/// the host's memory. In cgroup v2, the limit file of an unlimited group contains "max", which does not parse as a
/// number. In version 1, it contains a number that exceeds any host's memory. The root group of a hierarchy has no
/// limit file.
pub fn limit_bytes(root: &FsRoot, group: &Cgroup, host_bytes: u64) -> u64 {
    let file = match group {
        Cgroup::V1(_) => "memory.limit_in_bytes",
        Cgroup::V2(_) => "memory.max",
    };
    group
        .dir()
        .ancestors()
        .map_while(|dir| root.read(dir.join(file)).ok())
        .filter_map(|text| text.trim().parse().ok())
        .fold(host_bytes, u64::min)
}

impl MemoryReader {
    /// Creates a reader. It measures the container if the cgroups in `groups` belong to a container. Otherwise it
    /// measures the host.
    pub fn new(root: FsRoot, groups: &ProcessCgroups) -> Self {
        Self {
            root,
            group: groups.if_container(groups.memory.as_ref()),
        }
    }

    /// Returns a sample of the current memory use.
    ///
    /// # Errors
    /// When a file cannot be read or has unexpected content.
    pub fn read(&self, wall_ms: u64) -> Result<Sample, ReadError> {
        let host = read_host(&self.root)?;
        let used = match &self.group {
            None => host,
            Some(group) => self.cgroup_usage(group, host.limit_bytes)?,
        };
        Ok(used.sample(wall_ms))
    }

    fn cgroup_usage(&self, group: &Cgroup, host_bytes: u64) -> Result<MemoryUsage, ReadError> {
        let path = usage_file(group);
        let usage = self.root.read(&path)?.trim().parse();
        let usage = usage.map_err(|_| self.root.invalid_content(path, "number of bytes"))?;
        let stat = self.root.read(group.dir().join("memory.stat"))?;
        let limit = limit_bytes(&self.root, group, host_bytes);
        Ok(MemoryUsage::from_cgroup(group, usage, &stat, limit))
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{FakeFs, NO_CGROUPS};
    use super::*;

    const MIB: u64 = 1 << 20;
    const HOST_MEMINFO: &str =
        "MemTotal:  1048576 kB\nMemFree: 1 kB\nMemAvailable:  786432 kB\nAnonPages:  131072 kB\n";

    fn groups(memory: Option<Cgroup>) -> ProcessCgroups {
        ProcessCgroups {
            is_container: memory.is_some(),
            memory,
            ..NO_CGROUPS
        }
    }

    /// `mib` holds the used memory, the limit and the resident size.
    fn check(tree: &FakeFs, group: Option<Cgroup>, percent: f64, mib: [u32; 3]) {
        let sample = MemoryReader::new(tree.root(), &groups(group))
            .read(5)
            .expect("a sample");
        assert_eq!(sample.value(), percent);
        let field_mib = |name: &str| sample.field(name).expect(name) / 1_048_576.0;
        assert_eq!(
            ["bytes", "limit_bytes", "rss_bytes"].map(field_mib),
            mib.map(f64::from)
        );
    }

    #[test]
    fn host_usage_is_total_minus_available() {
        let tree = FakeFs::new(&[("/proc/meminfo", HOST_MEMINFO)]);
        check(&tree, None, 25.0, [256, 1024, 128]);
    }

    #[test]
    fn the_zfs_cache_above_its_minimum_is_available() {
        let arcstats = format!(
            "name type data\nc_min 4 {}\nsize 4 {}\n",
            64 * MIB,
            192 * MIB
        );
        let tree = FakeFs::new(&[
            ("/proc/meminfo", HOST_MEMINFO),
            ("/proc/spl/kstat/zfs/arcstats", &arcstats),
        ]);
        check(&tree, None, 12.5, [128, 1024, 128]);
    }

    #[test]
    fn v2_usage_excludes_the_inactive_file_cache() {
        let stat = format!("anon {}\nfile 5\ninactive_file {}\n", 80 * MIB, 100 * MIB);
        let tree = FakeFs::new(&[
            ("/proc/meminfo", HOST_MEMINFO),
            ("/g/memory.current", &format!("{}\n", 228 * MIB)),
            ("/g/memory.max", &format!("{}\n", 512 * MIB)),
            ("/g/memory.stat", &stat),
        ]);
        check(
            &tree,
            Some(Cgroup::V2(PathBuf::from("/g"))),
            25.0,
            [128, 512, 80],
        );
    }

    #[test]
    fn without_a_limit_the_hosts_memory_is_the_limit() {
        let tree = FakeFs::new(&[
            ("/proc/meminfo", HOST_MEMINFO),
            ("/v2/memory.current", &format!("{}\n", 256 * MIB)),
            ("/v2/memory.max", "max\n"),
            ("/v2/memory.stat", "anon 0\ninactive_file 0\n"),
            ("/v1/memory.usage_in_bytes", &format!("{}\n", 256 * MIB)),
            ("/v1/memory.limit_in_bytes", "9223372036854771712\n"),
            ("/v1/memory.stat", "total_rss 0\ntotal_inactive_file 0\n"),
        ]);
        check(
            &tree,
            Some(Cgroup::V2(PathBuf::from("/v2"))),
            25.0,
            [256, 1024, 0],
        );
        check(
            &tree,
            Some(Cgroup::V1(PathBuf::from("/v1"))),
            25.0,
            [256, 1024, 0],
        );
    }

    #[test]
    fn a_v1_group_counts_its_descendants_and_never_goes_below_zero() {
        let stat = format!(
            "inactive_file 1\nrss 1\ntotal_inactive_file {}\ntotal_rss {}\n",
            64 * MIB,
            32 * MIB
        );
        let tree = FakeFs::new(&[
            ("/proc/meminfo", HOST_MEMINFO),
            ("/g/memory.usage_in_bytes", &format!("{}\n", 128 * MIB)),
            ("/g/memory.limit_in_bytes", &format!("{}\n", 256 * MIB)),
            ("/g/memory.stat", &stat),
        ]);
        let group = Some(Cgroup::V1(PathBuf::from("/g")));
        check(&tree, group.clone(), 25.0, [64, 256, 32]);
        tree.put("/g/memory.usage_in_bytes", &format!("{}\n", 64 * MIB));
        check(&tree, group, 25.0, [64, 256, 32]);
    }

    #[test]
    fn a_missing_file_is_an_error_that_names_it() {
        let tree = FakeFs::new(&[("/proc/meminfo", HOST_MEMINFO)]);
        let reader = MemoryReader::new(tree.root(), &groups(Some(Cgroup::V2(PathBuf::from("/g")))));
        let error = reader.read(1).expect_err("no file");
        assert!(error.to_string().contains("g/memory.current"), "{error}");
    }
}
