//! The kernel's files of one container. They are found once, kept open, and read for every measurement.
//!
//! The cgroups of the host are below `/sys/fs/cgroup` of the host's root. Version 2 has one directory. Version 1 has
//! one directory for each controller, and often also the directory `unified`, which contains the pressure files.
//! `mountinfo` is not used, because inside a container it shows that container's mounts and hides the host's paths.
//!
//! The path of a container's group is in the file `/proc/PID/cgroup` of its main process. If the producer runs in its
//! own cgroup namespace, the path may begin with `..`. The producer cannot use such a path, and searches the tree of
//! groups for the container's id instead. Docker and Podman always put the id into the directory's name, whichever
//! driver (cgroupfs or systemd) and parent group they use. The producer truncates the path after the directory that
//! contains the id, because groups below that level are managed inside the container.
//!
//! Invariant: a group is used only if its path contains the container's id. Otherwise, the files of an unrelated
//! process could be read: if the engine runs on another host, its process ids belong to different processes on this
//! host.

use std::path::{Path, PathBuf};

use aklight_protocol::monitoring::AccountingSample;

use super::reading::{ContainerLimits, ContainerReading, ThrottlingCounters};
use crate::host::cgroup::{Cgroup, cgroup_path};
use crate::host::cpu::{self, HostCpuTimes};
use crate::host::devices::{DeviceFilter, block_device_rank};
use crate::host::kernel_file::KernelFile;
use crate::host::memory::{self, MemoryUsage};
use crate::host::{ClockReading, FsRoot, ReadError, disk, network, parse_value};

const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// The maximum depth of the search for a container's cgroup below `/sys/fs/cgroup`.
/// `user.slice/user-1000.slice/user@1000.service/user.slice/pod-….slice/libpod-….scope` has a depth of six.
const SEARCH_DEPTH_MAX: usize = 8;

/// The maximum number of cgroups that are examined in the search for one container's group.
const SEARCH_GROUPS_MAX: usize = 20_000;

/// The cgroup hierarchies of the host.
#[derive(Debug)]
pub struct CgroupHierarchies {
    root: FsRoot,
    /// The cgroup v1 hierarchies. Each entry holds the hierarchy's controllers, as listed in the name of its
    /// directory, and the path of that directory.
    v1: Vec<(String, PathBuf)>,
    v2: Option<PathBuf>,
    host_bytes: u64,
    host_cpus: u32,
    /// The inode that identifies the host's network namespace.
    host_network: Option<u64>,
}

/// The limits of a container as its description has them. Each is 0 if there is no limit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReportedLimits {
    pub(crate) cpus: f64,
    pub(crate) bytes: u64,
}

impl CgroupHierarchies {
    /// Finds the cgroup hierarchies in the host's file tree.
    #[must_use]
    pub fn find(root: FsRoot) -> Self {
        let cgroup_root = Path::new(CGROUP_ROOT);
        let host_bytes = memory::read_host(&root).map_or(u64::MAX, |usage| usage.limit_bytes);
        let host_cpus = HostCpuTimes::read(&root).map_or(0, |times| times.cpus);
        let host_network = root.inode("/proc/1/net/dev");

        let mut v1 = Vec::new();
        let mut v2 = None;
        if root.exists(&cgroup_root.join("cgroup.controllers")) {
            v2 = Some(cgroup_root.to_owned());
        } else {
            for name in root.subdirs(cgroup_root) {
                let dir = cgroup_root.join(&name);
                if root.exists(&dir.join("cgroup.controllers")) {
                    v2 = Some(dir);
                } else {
                    v1.push((name, dir));
                }
            }
        }

        Self {
            root,
            v1,
            v2,
            host_bytes,
            host_cpus,
            host_network,
        }
    }

    pub(crate) fn root(&self) -> &FsRoot {
        &self.root
    }

    /// Returns where the measurements of containers come from: `cgroup v1`, `cgroup v2` or `engine`.
    pub(crate) fn name(&self) -> &'static str {
        match (self.v1.is_empty(), &self.v2) {
            (false, _) => "cgroup v1",
            (true, Some(_)) => "cgroup v2",
            (true, None) => "engine",
        }
    }

    /// Opens the kernel's files of a container. Returns `None` if the container's cgroup is not visible to this
    /// process.
    pub(crate) fn open(&self, id: &str, pid: i32) -> Option<ContainerFiles> {
        let proc_cgroup = match self.root.read(format!("/proc/{pid}/cgroup")) {
            Ok(text) if text.contains(id) => text,
            _ => String::new(),
        };
        let find = |controller| self.find_cgroup(controller, id, &proc_cgroup);
        let memory = find("memory")?;
        let usage = find("cpuacct")?;
        let v2 = matches!(memory, Cgroup::V2(_));
        let open = |path: PathBuf| KernelFile::open(&self.root, path);
        let in_group = |group: &Cgroup, file: &str| open(group.dir().join(file));

        // With cgroup v1, the CPU throttling counters are read from the `cpu` cgroup. With v2, they are in the same
        // file as the CPU time.
        let quota = find("cpu");
        let throttling = match &quota {
            Some(group) if !v2 => in_group(group, "cpu.stat"),
            _ => None,
        };
        let (swap, oom_file) = if v2 {
            (in_group(&memory, "memory.swap.current"), "memory.events")
        } else {
            (None, "memory.oom_control")
        };
        let blkio = find("blkio").and_then(|group| {
            let file = open(disk::group_file(&self.root, &group)?)?;
            Some((group, file))
        });
        let pids = find("pids");

        // Pressure files exist only in cgroup v2. So a cgroup v1 host has them only if it also mounts a v2
        // hierarchy, which then has no controllers.
        let unified = self
            .v2
            .as_ref()
            .and_then(|mount_point| self.container_dir(mount_point, "", id, &proc_cgroup));
        let pressure =
            |resource: &str| open(unified.as_ref()?.join(format!("{resource}.pressure")));

        let network = PathBuf::from(format!("/proc/{pid}/net/dev"));
        let network_inodes = match (self.root.inode(&network), self.host_network) {
            (Some(container), Some(host)) => Some(NetworkInodes { container, host }),
            _ => None,
        };
        let is_process_visible = !proc_cgroup.is_empty();

        Some(ContainerFiles {
            cpu: open(cpu::usage_file(&usage))?,
            throttling,
            cpu_modes: if v2 {
                None
            } else {
                in_group(&usage, "cpuacct.stat")
            },
            memory_peak: in_group(
                &memory,
                if v2 {
                    "memory.peak"
                } else {
                    "memory.max_usage_in_bytes"
                },
            ),
            memory_usage: open(memory::usage_file(&memory))?,
            memory_stat: in_group(&memory, "memory.stat")?,
            swap,
            oom: in_group(&memory, oom_file),
            disk: blkio,
            pids: pids
                .as_ref()
                .and_then(|group| in_group(group, "pids.current")),
            pressure: ["cpu", "memory", "io"].map(pressure),
            network_inodes,
            network: is_process_visible.then_some(network),
            has_own_network: true,
            limits: ContainerLimits::default(),
            usage,
            quota,
            cpuset: find("cpuset"),
            disk_filter: DeviceFilter::default(),
            memory,
            pids_group: pids,
        })
    }

    /// Reads a container's limits, which may change while it runs.
    pub(crate) fn read_limits(&self, files: &mut ContainerFiles) -> ReportedLimits {
        let pids_max = files
            .pids_group
            .as_ref()
            .and_then(|group| self.root.read(group.dir().join("pids.max")).ok());
        files.limits = ContainerLimits {
            cpus: cpu::limit_cpus(
                &self.root,
                files.quota.as_ref(),
                files.cpuset.as_ref(),
                self.host_cpus,
            ),
            bytes: memory::limit_bytes(&self.root, &files.memory, self.host_bytes),
            // If there is no limit, `pids.max` contains "max" (in cgroup v1 and v2). Parsing then fails, which gives
            // `None`.
            pids: pids_max.and_then(|text| text.trim().parse().ok()),
        };

        let ContainerLimits { cpus, bytes, .. } = files.limits;
        let limit_bytes = if bytes < self.host_bytes { bytes } else { 0 };
        ReportedLimits {
            cpus: cpus.unwrap_or(0.0),
            bytes: limit_bytes,
        }
    }

    fn find_cgroup(&self, controller: &str, id: &str, proc_cgroup: &str) -> Option<Cgroup> {
        let has_controller = |names: &str| names.split(',').any(|name| name == controller);
        if let Some((_, mount_point)) = self.v1.iter().find(|(names, _)| has_controller(names)) {
            return self
                .container_dir(mount_point, controller, id, proc_cgroup)
                .map(Cgroup::V1);
        }
        self.container_dir(self.v2.as_ref()?, "", id, proc_cgroup)
            .map(Cgroup::V2)
    }

    /// Returns a container's directory below the mount point of a cgroup hierarchy.
    fn container_dir(
        &self,
        mount_point: &Path,
        controller: &str,
        id: &str,
        proc_cgroup: &str,
    ) -> Option<PathBuf> {
        let dir = cgroup_path(proc_cgroup, controller)
            .filter(|path| !path.contains("/.."))
            .and_then(|path| truncate_after_id(path, id))
            .map(|path| mount_point.join(path));
        match dir {
            Some(dir) if self.root.exists(&dir) => Some(dir),
            _ => self.search(mount_point, id),
        }
    }

    fn search(&self, mount_point: &Path, id: &str) -> Option<PathBuf> {
        let mut level = vec![mount_point.to_owned()];
        let mut remaining = SEARCH_GROUPS_MAX;
        for _ in 0..SEARCH_DEPTH_MAX {
            let mut next_level = Vec::new();
            for dir in level {
                for name in self.root.subdirs(&dir) {
                    // The group of Podman's monitor process also has the container's id in its name:
                    // `libpod-conmon-ID.scope`.
                    if name.contains(id) && !name.contains("conmon") {
                        return Some(dir.join(name));
                    }
                    remaining = remaining.checked_sub(1)?;
                    next_level.push(dir.join(name));
                }
            }
            level = next_level;
        }
        None
    }
}

/// Returns `path` up to and including the directory whose name contains the container's id, without the leading slash.
fn truncate_after_id<'a>(path: &'a str, id: &str) -> Option<&'a str> {
    let path = path.trim_start_matches('/');
    let end = path.find(id)? + id.len();
    let rest = path[end..].find('/').unwrap_or(path.len() - end);
    Some(&path[..end + rest])
}

/// The inodes that identify the network namespaces of a container and of the host.
#[derive(Debug, Clone, Copy)]
pub(super) struct NetworkInodes {
    pub(super) container: u64,
    pub(super) host: u64,
}

/// Which metrics of a container are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadScope {
    All,
    /// Omits the metrics that the producer reports only every few seconds.
    Frequent,
}

/// The kernel's files of one container, which are kept open.
#[derive(Debug)]
pub(crate) struct ContainerFiles {
    usage: Cgroup,
    quota: Option<Cgroup>,
    cpuset: Option<Cgroup>,
    memory: Cgroup,
    pids_group: Option<Cgroup>,
    cpu: KernelFile,
    throttling: Option<KernelFile>,
    /// The file with the CPU time by mode in cgroup v1. Version 2 has the values in `cpu`.
    cpu_modes: Option<KernelFile>,
    memory_peak: Option<KernelFile>,
    memory_usage: KernelFile,
    memory_stat: KernelFile,
    /// The file with the swap use in cgroup v2. Version 1 has the value in `memory_stat`.
    swap: Option<KernelFile>,
    oom: Option<KernelFile>,
    disk: Option<(Cgroup, KernelFile)>,
    disk_filter: DeviceFilter,
    pids: Option<KernelFile>,
    pressure: [Option<KernelFile>; 3],
    network: Option<PathBuf>,
    pub(super) network_inodes: Option<NetworkInodes>,
    /// Whether the container uses its own network, so that the network's counters belong to this container.
    pub(super) has_own_network: bool,
    limits: ContainerLimits,
}

impl ContainerFiles {
    /// Returns the name of the cgroup version from which the measurements are read.
    pub(crate) fn source(&self) -> &'static str {
        match self.memory {
            Cgroup::V1(_) => "cgroup v1",
            Cgroup::V2(_) => "cgroup v2",
        }
    }

    /// Reads the current values of the container.
    ///
    /// # Errors
    /// When the cgroup no longer exists, because the container has exited.
    pub(crate) fn read(
        &mut self,
        root: &FsRoot,
        buffer: &mut Vec<u8>,
        now: ClockReading,
        host_cpu: &HostCpuTimes,
        scope: ReadScope,
    ) -> Result<ContainerReading, ReadError> {
        let include_slow = scope == ReadScope::All;
        let text = self.cpu.read(buffer)?;
        let used =
            cpu::usage_ns(&self.usage, text).ok_or_else(|| self.cpu.invalid_content("CPU time"))?;
        let mut accounting = include_slow.then(|| AccountingSample {
            user_us: parse_value(text, "user_usec"),
            system_us: parse_value(text, "system_usec"),
            ..AccountingSample::default()
        });
        let throttled = match &self.throttling {
            _ if !include_slow => None,
            Some(file) => ThrottlingCounters::parse(file.read(buffer)?),
            None => ThrottlingCounters::parse(text),
        };

        let usage = self
            .memory_usage
            .read(buffer)?
            .trim()
            .parse()
            .map_err(|_| self.memory_usage.invalid_content("number of bytes"))?;
        let stat = self.memory_stat.read(buffer)?;
        let memory = MemoryUsage::from_cgroup(&self.memory, usage, stat, self.limits.bytes);
        if let Some(accounting) = &mut accounting {
            accounting.value = usage;
            accounting.cache_bytes =
                parse_value(stat, "total_cache").or_else(|| parse_value(stat, "file"));
            accounting.mapped_bytes =
                parse_value(stat, "total_mapped_file").or_else(|| parse_value(stat, "file_mapped"));
        }
        let swap = match &self.swap {
            _ if !include_slow => None,
            Some(file) => read_number(file, buffer),
            None => parse_value(stat, "total_swap"),
        };
        let oom_kills = self
            .oom
            .as_ref()
            .and_then(|file| parse_value(file.read(buffer).ok()?, "oom_kill"));

        if let Some(accounting) = &mut accounting {
            accounting.max_bytes = self
                .memory_peak
                .as_ref()
                .and_then(|file| read_number(file, buffer));
            if let Some(Ok(ticks)) = self.cpu_modes.as_ref().map(|file| file.read(buffer)) {
                let us = |mode| Some(parse_value(ticks, mode)?.wrapping_mul(cpu::TICK_NS / 1000));
                accounting.user_us = us("user");
                accounting.system_us = us("system");
            }
        }

        let pids = match &self.pids {
            Some(file) if include_slow => read_number(file, buffer),
            _ => None,
        };
        let disk = self.disk.as_ref().and_then(|(group, file)| {
            let mut devices = disk::parse(group, file.read(buffer).ok()?);
            self.disk_filter
                .retain(&mut devices, |device| block_device_rank(root, device));
            Some(devices)
        });
        let pressure = self.pressure.each_ref().map(|file| match file {
            Some(file) if include_slow => parse_some_avg10(file.read(buffer).ok()?),
            _ => None,
        });
        let network = if self.has_own_network
            && let Some(path) = &self.network
            && let Some(file) = KernelFile::open(root, path)
        {
            file.read(buffer).ok().map(network::parse)
        } else {
            None
        };

        Ok(ContainerReading {
            time: now,
            cpu: Some(host_cpu.times(used)),
            limits: self.limits,
            memory: Some(memory),
            disk,
            network,
            pids,
            throttled,
            pressure,
            swap,
            oom_kills,
            accounting,
        })
    }
}

/// Reads a file that holds one number.
fn read_number(file: &KernelFile, buffer: &mut Vec<u8>) -> Option<u64> {
    file.read(buffer).ok()?.trim().parse().ok()
}

/// Parses `some avg10=7.97 avg60=1.43 …`. Returns the percentage of the last ten seconds in which a task waited.
fn parse_some_avg10(text: &str) -> Option<f64> {
    let some = text
        .lines()
        .find_map(|line| line.strip_prefix("some avg10="))?;
    some.split(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests;
