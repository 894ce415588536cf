//! The kernel's files of one container. They are found once, kept open, and read for every measurement.
//!
//! The control groups of the machine are below `/sys/fs/cgroup` of the host's root. Version 2 has one folder. Version 1
//! has one folder for each controller, and often also the folder `unified`, which contains the pressure files.
//! `mountinfo` is not used, because inside a container it shows that container's mounts and hides the host's paths.
//!
//! The path of a container's group is in the file `/proc/PID/cgroup` of its first process. If the
//! producer runs in its own cgroup namespace, the path may begin with `..`. The producer cannot use such
//! a path, and searches the tree of groups for the container's id instead. Docker and Podman always put
//! the id into the folder's name, whichever driver (cgroupfs or systemd) and parent group they use. The
//! producer cuts the path after the folder that contains the id, because groups below that level are
//! managed inside the container.
//!
//! Invariant: a group is used only if its path contains the container's id. Otherwise, the files of an unrelated
//! process could be read: if the engine runs on another machine, its process ids belong to different processes on this
//! machine.

use std::path::{Path, PathBuf};

use super::reading::{Limits, Reading, Throttled};
use crate::readings::cgroup::Group;
use crate::readings::cpu::{self, Machine};
use crate::readings::file::KernelFile;
use crate::readings::memory::{self, Use};
use crate::readings::{Moment, ReadError, Root, disk, network, value_of};

const CGROUPS: &str = "/sys/fs/cgroup";

/// The maximum depth of the search for a container's control group below `/sys/fs/cgroup`.
/// `user.slice/user-1000.slice/user@1000.service/user.slice/pod-….slice/libpod-….scope` has a depth of six.
const SEARCH_DEPTH_MAX: usize = 8;

/// The maximum number of control groups that are examined in the search for one container's group.
const SEARCH_GROUPS_MAX: usize = 20_000;

/// The control group hierarchies of the machine.
#[derive(Debug)]
pub struct Hierarchies {
    root: Root,
    /// The cgroup v1 hierarchies. Each entry holds the hierarchy's controllers, as listed in the name of its
    /// folder, and the path of that folder.
    v1: Vec<(String, PathBuf)>,
    v2: Option<PathBuf>,
    machine_bytes: u64,
    /// The inode that identifies the machine's network name space.
    machine_network: Option<u64>,
}

impl Hierarchies {
    /// Finds the control group hierarchies in the host's file tree.
    #[must_use]
    pub fn find(root: Root) -> Self {
        let top = Path::new(CGROUPS);
        let machine_bytes = memory::machine(&root).map_or(u64::MAX, |whole| whole.limit_bytes);
        let machine_network = root.inode("/proc/1/net/dev");
        let mut v1 = Vec::new();
        let mut v2 = None;
        if root.has(&top.join("cgroup.controllers")) {
            v2 = Some(top.to_owned());
            return Self { root, v1, v2, machine_bytes, machine_network };
        }
        for name in root.folders(top) {
            let folder = top.join(&name);
            if root.has(&folder.join("cgroup.controllers")) {
                v2 = Some(folder);
            } else {
                v1.push((name, folder));
            }
        }
        Self { root, v1, v2, machine_bytes, machine_network }
    }

    /// The root of the host's file tree.
    #[must_use]
    pub fn root(&self) -> &Root {
        &self.root
    }

    /// Returns where the measurements of containers come from: `cgroup v1`, `cgroup v2` or `engine`.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match (self.v1.is_empty(), &self.v2) {
            (false, _) => "cgroup v1",
            (true, Some(_)) => "cgroup v2",
            (true, None) => "engine",
        }
    }

    /// Opens the kernel's files of a container. Returns `None` if the container's control group is not visible to this
    /// process.
    #[must_use]
    pub fn open(&self, id: &str, pid: i32) -> Option<ContainerFiles> {
        let told = self.root.read(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        let told = if told.contains(id) { told } else { String::new() };
        let find = |controller| self.group(controller, id, &told);
        let memory = find("memory")?;
        let usage = find("cpuacct")?;
        let v2 = matches!(memory, Group::V2(_));
        let open = |path: PathBuf| KernelFile::open(&self.root, path);
        let in_group = |group: &Group, file: &str| open(group.folder().join(file));
        // With cgroup v1, the CPU throttling counters are read from the `cpu` control group. With v2, they are in the
        // same file as the CPU time.
        let quota = find("cpu");
        let blkio = find("blkio").and_then(|group| {
            let file = open(disk::group_file(&self.root, &group)?)?;
            Some((group, file))
        });
        let pids = find("pids");
        // Pressure files exist only in cgroup v2. So a cgroup v1 machine has them only if it also mounts a v2
        // hierarchy, which then has no controllers.
        let unified = self.v2.as_ref().and_then(|point| self.folder(point, "", id, &told));
        let pressure = |what: &str| open(unified.as_ref()?.join(format!("{what}.pressure")));
        let network = PathBuf::from(format!("/proc/{pid}/net/dev"));
        let files = ContainerFiles {
            cpu: open(cpu::usage_file(&usage))?,
            throttling: quota
                .as_ref()
                .filter(|_| !v2)
                .and_then(|group| in_group(group, "cpu.stat")),
            memory_usage: open(memory::usage_file(&memory))?,
            memory_stat: in_group(&memory, "memory.stat")?,
            swap: in_group(&memory, "memory.swap.current").filter(|_| v2),
            oom: in_group(&memory, if v2 { "memory.events" } else { "memory.oom_control" }),
            disk: blkio,
            pids: pids.as_ref().and_then(|group| in_group(group, "pids.current")),
            pressure: ["cpu", "memory", "io"].map(pressure),
            network_inodes: self.root.inode(&network).zip(self.machine_network),
            network: Some(network).filter(|_| !told.is_empty()),
            has_own_network: true,
            limits: Limits::default(),
            usage,
            quota,
            memory,
            pids_group: pids,
        };
        Some(files)
    }

    /// Reads a container's limits, which may change while it runs. Returns the CPU limit in processors and the memory
    /// limit in bytes. Each is 0 if there is no limit.
    pub fn read_limits(&self, files: &mut ContainerFiles) -> (f64, u64) {
        let pids = files.pids_group.as_ref();
        let pids = pids.and_then(|group| self.root.read(group.folder().join("pids.max")).ok());
        files.limits = Limits {
            cpus: files.quota.as_ref().and_then(|group| cpu::quota_cpus(&self.root, group)),
            bytes: memory::limit_bytes(&self.root, &files.memory, self.machine_bytes),
            // If there is no limit, `pids.max` contains "max" (in cgroup v1 and v2). Parsing then fails, which gives
            // `None`.
            pids: pids.and_then(|text| text.trim().parse().ok()),
        };
        let Limits { cpus, bytes, .. } = files.limits;
        (cpus.unwrap_or(0.0), if bytes < self.machine_bytes { bytes } else { 0 })
    }

    fn group(&self, controller: &str, id: &str, told: &str) -> Option<Group> {
        let named = |names: &str| names.split(',').any(|name| name == controller);
        if let Some((_, point)) = self.v1.iter().find(|(names, _)| named(names)) {
            return self.folder(point, controller, id, told).map(Group::V1);
        }
        self.folder(self.v2.as_ref()?, "", id, told).map(Group::V2)
    }

    /// Returns a container's folder below the mount point of a control group hierarchy.
    fn folder(&self, point: &Path, controller: &str, id: &str, told: &str) -> Option<PathBuf> {
        let told = told_path(told, controller).filter(|path| !path.contains("/.."));
        let folder = told.and_then(|path| up_to_level_with(path, id)).map(|path| point.join(path));
        match folder {
            Some(folder) if self.root.has(&folder) => Some(folder),
            _ => self.search(point, id),
        }
    }

    fn search(&self, point: &Path, id: &str) -> Option<PathBuf> {
        let mut level = vec![point.to_owned()];
        let mut left = SEARCH_GROUPS_MAX;
        for _ in 0..SEARCH_DEPTH_MAX {
            let mut below = Vec::new();
            for folder in level {
                for name in self.root.folders(&folder) {
                    // The group of Podman's monitor process also has the container's id in its name:
                    // `libpod-conmon-ID.scope`.
                    if name.contains(id) && !name.contains("conmon") {
                        return Some(folder.join(name));
                    }
                    left = left.checked_sub(1)?;
                    below.push(folder.join(name));
                }
            }
            level = below;
        }
        None
    }
}

/// Returns the path of the process's control group for `controller`, from the text of
/// `/proc/PID/cgroup`. For cgroup v2, `controller` is empty.
fn told_path<'a>(told: &'a str, controller: &str) -> Option<&'a str> {
    told.lines().find_map(|line| {
        let (names, path) = line.split_once(':')?.1.split_once(':')?;
        names.split(',').any(|name| name == controller).then_some(path)
    })
}

/// Returns `path` up to and including the folder whose name contains the container's id, without the leading slash.
fn up_to_level_with<'a>(path: &'a str, id: &str) -> Option<&'a str> {
    let path = path.trim_start_matches('/');
    let end = path.find(id)? + id.len();
    let rest = path[end..].find('/').unwrap_or(path.len() - end);
    Some(&path[..end + rest])
}

/// The kernel's files of one container, which are kept open.
#[derive(Debug)]
pub struct ContainerFiles {
    usage: Group,
    quota: Option<Group>,
    memory: Group,
    pids_group: Option<Group>,
    cpu: KernelFile,
    throttling: Option<KernelFile>,
    memory_usage: KernelFile,
    memory_stat: KernelFile,
    /// The file with the swap use in version 2 of control groups. Version 1 has the value in `memory_stat`.
    swap: Option<KernelFile>,
    oom: Option<KernelFile>,
    disk: Option<(Group, KernelFile)>,
    pids: Option<KernelFile>,
    pressure: [Option<KernelFile>; 3],
    network: Option<PathBuf>,
    /// The inodes that identify the network name spaces of the container and of the machine.
    pub(super) network_inodes: Option<(u64, u64)>,
    /// Whether the container uses its own network, so that the network's counters belong to this container.
    pub(super) has_own_network: bool,
    limits: Limits,
}

impl ContainerFiles {
    /// Returns the name of the cgroup version from which the measurements are read.
    #[must_use]
    pub fn source(&self) -> &'static str {
        match self.memory {
            Group::V1(_) => "cgroup v1",
            Group::V2(_) => "cgroup v2",
        }
    }

    /// Reads the current values of the container. If `all` is `false`, leaves out the metrics that the producer reports
    /// only every few seconds.
    ///
    /// # Errors
    /// When the control group no longer exists, because the container has ended.
    pub fn read(
        &self,
        root: &Root,
        buffer: &mut Vec<u8>,
        now: Moment,
        machine: &Machine,
        all: bool,
    ) -> Result<Reading, ReadError> {
        let text = self.cpu.read(buffer)?;
        let used = cpu::usage_ns(&self.usage, text);
        let used = used.ok_or_else(|| self.cpu.nonsense("CPU time"))?;
        let mut throttled = Throttled::parse(text).filter(|_| all);
        if let Some(file) = self.throttling.as_ref().filter(|_| all) {
            throttled = Throttled::parse(file.read(buffer)?);
        }
        let usage = self.memory_usage.read(buffer)?.trim().parse();
        let usage = usage.map_err(|_| self.memory_usage.nonsense("number of bytes"))?;
        let stat = self.memory_stat.read(buffer)?;
        let memory = Use::of_group(&self.memory, usage, stat, self.limits.bytes);
        let mut swap = value_of(stat, "total_swap").filter(|_| all);
        if let Some(file) = self.swap.as_ref().filter(|_| all) {
            swap = file.read(buffer).ok().and_then(|text| text.trim().parse().ok());
        }
        let oom_kills = self.oom.as_ref();
        let oom_kills = oom_kills.and_then(|file| value_of(file.read(buffer).ok()?, "oom_kill"));
        let pids = self.pids.as_ref().filter(|_| all);
        let pids = pids.and_then(|file| file.read(buffer).ok()?.trim().parse().ok());
        let disk = self
            .disk
            .as_ref()
            .and_then(|(group, file)| Some(disk::parse(group, file.read(buffer).ok()?)));
        let mut pressure = |file: &Option<KernelFile>| {
            let file = file.as_ref().filter(|_| all)?;
            some_avg10(file.read(buffer).ok()?)
        };
        let [cpu, memory_pressure, io] = &self.pressure;
        let pressure = [pressure(cpu), pressure(memory_pressure), pressure(io)];
        let network = self.network.as_ref().filter(|_| self.has_own_network);
        let network = network.and_then(|path| KernelFile::open(root, path));
        let network = network.and_then(|file| file.read(buffer).ok().map(network::parse));
        Ok(Reading {
            moment: now,
            cpu: Some(machine.times(used)),
            limits: self.limits,
            memory: Some(memory),
            disk,
            network,
            pids,
            throttled,
            pressure,
            swap,
            oom_kills,
        })
    }
}

/// Parses `some avg10=7.97 avg60=1.43 …`. Returns the percentage of the last ten seconds in which a task waited.
fn some_avg10(text: &str) -> Option<f64> {
    let some = text.lines().find_map(|line| line.strip_prefix("some avg10="))?;
    some.split(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests;
