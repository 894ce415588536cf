//! Finds the cgroups of this process, and determines whether they belong to a container.
//!
//! `/proc/self/cgroup` names the group of this process in each hierarchy. `/proc/self/mountinfo` shows
//! where the hierarchies are mounted and which group is the root of each mount. There are three layouts:
//! version 1 (one mount per controller), version 2 (one mount for all), and hybrid (version 1, with an
//! additional empty version 2 for systemd). A controller is looked up in version 1 first, because a
//! controller that is mounted in version 1 is not available in version 2.
//!
//! The group's directory is the mount point plus the group's path relative to the root of the mount. Inside a
//! container, the path often names directories that only the host can see. The mount point itself is then the
//! container's group.
//!
//! The process is in a container if the topmost group that it can see is not the host's root group, or if the path
//! of its group contains the name of a container engine. The host's root group is recognized by its files: some
//! files exist only in the root group, and other files exist in every group except the root group. `/.dockerenv` is not
//! checked, because that file also exists on hosts whose image was made from a container image. If no groups are
//! visible, the process is treated as if it were not in a container, because it can only read the host's files
//! anyway.

use std::path::{Path, PathBuf};

use super::FsRoot;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CgroupLayout {
    /// One mount per controller.
    V1,
    /// One mount for all controllers.
    V2,
    /// The controllers are mounted as in version 1. A version 2 hierarchy without controllers is mounted too.
    Hybrid,
    Absent,
}

impl CgroupLayout {
    pub fn name(self) -> &'static str {
        match self {
            Self::V1 => "v1",
            Self::V2 => "v2",
            Self::Hybrid => "hybrid",
            Self::Absent => "none",
        }
    }
}

/// The cgroup directory with the files of a controller, such as `memory`. The names of the files depend on the version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Cgroup {
    V1(PathBuf),
    V2(PathBuf),
}

impl Cgroup {
    pub fn dir(&self) -> &Path {
        match self {
            Self::V1(dir) | Self::V2(dir) => dir,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessCgroups {
    pub layout: CgroupLayout,
    pub is_container: bool,
    /// The group that counts the used CPU time.
    pub cpuacct: Option<Cgroup>,
    pub cpu: Option<Cgroup>,
    pub cpuset: Option<Cgroup>,
    pub memory: Option<Cgroup>,
    /// The group that counts disk traffic (`io` in version 2).
    pub blkio: Option<Cgroup>,
}

/// The names, or name prefixes, of the cgroups that container engines create.
const ENGINES: [&str; 7] = [
    "docker",
    "libpod",
    "kubepods",
    "cri-containerd",
    "crio",
    "lxc",
    "garden",
];

impl ProcessCgroups {
    /// Finds the cgroups of this process in the file tree below `root`. If one of the kernel's files is missing, the
    /// groups that depend on that file are treated as absent.
    pub fn find(root: &FsRoot) -> Self {
        let mounts = root.read("/proc/self/mountinfo").unwrap_or_default();
        let mounts: Vec<CgroupMount<'_>> = mounts.lines().filter_map(CgroupMount::parse).collect();
        let proc_cgroup = root.read("/proc/self/cgroup").unwrap_or_default();
        let resolver = CgroupResolver {
            root,
            mounts: &mounts,
            proc_cgroup: &proc_cgroup,
        };

        let memory = resolver.find("memory");
        let cpuacct = resolver.find("cpuacct");
        let is_container = [&memory, &cpuacct]
            .into_iter()
            .flatten()
            .any(|resolved| resolved.is_container);
        let group = |resolved: Option<ResolvedCgroup>| resolved.map(|resolved| resolved.group);
        Self {
            layout: layout(&mounts),
            is_container,
            cpu: group(resolver.find("cpu")),
            cpuset: group(resolver.find("cpuset")),
            blkio: group(resolver.find("blkio")),
            memory: group(memory),
            cpuacct: group(cpuacct),
        }
    }

    /// Returns the group to measure: `group` in a container, and `None` on a host, which is measured as a whole.
    pub fn if_container(&self, group: Option<&Cgroup>) -> Option<Cgroup> {
        if self.is_container {
            group.cloned()
        } else {
            None
        }
    }
}

fn layout(mounts: &[CgroupMount<'_>]) -> CgroupLayout {
    // A version 1 mount with a name (`name=systemd`) has no controller.
    let v1 = mounts
        .iter()
        .any(|mount| mount.v1 && !mount.options.contains("name="));
    let v2 = mounts.iter().any(|mount| !mount.v1);
    match (v1, v2) {
        (true, true) => CgroupLayout::Hybrid,
        (true, false) => CgroupLayout::V1,
        (false, true) => CgroupLayout::V2,
        (false, false) => CgroupLayout::Absent,
    }
}

/// A line of mountinfo that mounts cgroups.
struct CgroupMount<'a> {
    v1: bool,
    /// The path of the cgroup that appears at the mount point.
    root: String,
    mount_point: PathBuf,
    options: &'a str,
}

impl<'a> CgroupMount<'a> {
    /// Parses a line such as `31 23 0:28 / /sys/fs/cgroup rw,relatime shared:9 - cgroup2 cgroup2 rw` (proc(5)).
    fn parse(line: &'a str) -> Option<Self> {
        let (left, right) = line.split_once(" - ")?;
        let mut left = left.split(' ').skip(3);
        let root = left.next()?;
        let mount_point = left.next()?;
        let mut right = right.splitn(3, ' ');
        let v1 = match right.next()? {
            "cgroup" => true,
            "cgroup2" => false,
            _ => return None,
        };
        let options = right.nth(1).unwrap_or_default();
        Some(Self {
            v1,
            root: unescape(root),
            mount_point: unescape(mount_point).into(),
            options,
        })
    }

    fn has_controller(&self, controller: &str) -> bool {
        self.v1 && self.options.split(',').any(|option| option == controller)
    }
}

/// Decodes spaces, tabs, newlines and backslashes, which `mountinfo` writes as three octal digits.
pub(super) fn unescape(path: &str) -> String {
    path.replace("\\040", " ")
        .replace("\\011", "\t")
        .replace("\\012", "\n")
        .replace("\\134", "\\")
}

/// Returns the path of a process's cgroup for `controller`, from the text of `/proc/PID/cgroup`. For cgroup v2,
/// `controller` is empty.
pub fn cgroup_path<'a>(proc_cgroup: &'a str, controller: &str) -> Option<&'a str> {
    proc_cgroup.lines().find_map(|line| {
        let (_hierarchy_id, rest) = line.split_once(':')?;
        let (names, path) = rest.split_once(':')?;
        names
            .split(',')
            .any(|name| name == controller)
            .then_some(path)
    })
}

/// Removes the group of a systemd service from the end of a path. In a container with its own systemd, as those of
/// LXC have, the rest is the group of the whole container.
fn without_service(path: &str) -> &str {
    match path.rsplit_once("/system.slice/") {
        Some((container, unit)) if unit.ends_with(".service") && !unit.contains('/') => container,
        _ => path,
    }
}

struct ResolvedCgroup {
    group: Cgroup,
    is_container: bool,
}

struct CgroupResolver<'a> {
    root: &'a FsRoot,
    mounts: &'a [CgroupMount<'a>],
    proc_cgroup: &'a str,
}

impl CgroupResolver<'_> {
    fn find(&self, controller: &str) -> Option<ResolvedCgroup> {
        let mut v1 = self
            .mounts
            .iter()
            .filter(|mount| mount.has_controller(controller));
        let mut v2 = self.mounts.iter().filter(|mount| !mount.v1);
        let mount = v1.next().or_else(|| v2.next())?;

        let path =
            cgroup_path(self.proc_cgroup, if mount.v1 { controller } else { "" }).unwrap_or("/");
        let dir = self.dir(mount, without_service(path));
        let is_container = self.is_container(mount, path);
        let group = if mount.v1 {
            Cgroup::V1(dir)
        } else {
            Cgroup::V2(dir)
        };
        Some(ResolvedCgroup {
            group,
            is_container,
        })
    }

    fn dir(&self, mount: &CgroupMount<'_>, path: &str) -> PathBuf {
        let relative = Path::new(path)
            .strip_prefix(&mount.root)
            .unwrap_or(Path::new(""));
        let dir = mount.mount_point.join(relative);

        // The path contains `..` if the group lies outside this process's cgroup namespace. Its directory is then not
        // visible, so the mount point is used.
        let outside = path.split('/').any(|level| level == "..");
        if outside || !self.root.exists(&dir) {
            mount.mount_point.clone()
        } else {
            dir
        }
    }

    fn is_container(&self, mount: &CgroupMount<'_>, path: &str) -> bool {
        let is_host_root = if mount.v1 {
            // The kernel creates this file only in the root of a hierarchy (CFTYPE_ONLY_ON_ROOT).
            self.root.exists(&mount.mount_point.join("release_agent"))
        } else {
            // The kernel creates this file in every group except the root (CFTYPE_NOT_ON_ROOT).
            !self.root.exists(&mount.mount_point.join("cgroup.events"))
        };
        mount.root != "/" || !is_host_root || path.split('/').any(is_engine_cgroup)
    }
}

/// Returns whether a component of a cgroup's path was created by a container engine for its containers. Examples are
/// `docker`, `docker-1a2b.scope` and `kubepods.slice`. `docker.service` does not count, because it is the group of the
/// engine itself.
fn is_engine_cgroup(level: &str) -> bool {
    let is_service = Path::new(level)
        .extension()
        .is_some_and(|end| end == "service");
    !is_service
        && ENGINES.iter().any(|engine| {
            level
                .strip_prefix(engine)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with(['-', '.', '_']))
        })
}

#[cfg(test)]
mod tests {
    use super::super::fixture::FakeFs;
    use super::*;

    fn v1(dir: &str) -> Option<Cgroup> {
        Some(Cgroup::V1(PathBuf::from(dir)))
    }

    fn v2(dir: &str) -> Option<Cgroup> {
        Some(Cgroup::V2(PathBuf::from(dir)))
    }

    #[test]
    fn v2_in_a_container_with_its_own_namespace_is_the_mount_point() {
        let tree = FakeFs::new(&[
            ("/proc/self/cgroup", "0::/\n"),
            (
                "/proc/self/mountinfo",
                "1 0 0:50 / / rw - overlay overlay rw\n\
                 9 1 0:27 / /sys/fs/cgroup ro,nosuid master:11 - cgroup2 cgroup rw,nsdelegate\n",
            ),
            ("/sys/fs/cgroup/cgroup.events", "populated 1\n"),
        ]);
        let groups = ProcessCgroups::find(&tree.root());
        assert!(groups.is_container);
        assert_eq!(groups.layout, CgroupLayout::V2);

        for group in [groups.cpu, groups.cpuacct, groups.memory, groups.blkio] {
            assert_eq!(group, v2("/sys/fs/cgroup"));
        }
    }

    #[test]
    fn a_service_in_a_container_measures_the_whole_container() {
        let tree = FakeFs::new(&[
            ("/proc/self/cgroup", "0::/system.slice/agent.service\n"),
            (
                "/proc/self/mountinfo",
                "9 1 0:27 / /sys/fs/cgroup ro - cgroup2 cgroup rw\n",
            ),
            ("/sys/fs/cgroup/cgroup.events", "populated 1\n"),
            ("/sys/fs/cgroup/system.slice/agent.service/cpu.stat", ""),
        ]);
        let groups = ProcessCgroups::find(&tree.root());
        assert!(groups.is_container);
        assert_eq!(groups.memory, v2("/sys/fs/cgroup"));
    }

    #[test]
    fn v2_on_a_bare_host_is_no_container_even_with_a_dockerenv() {
        let tree = FakeFs::new(&[
            ("/.dockerenv", ""),
            (
                "/proc/self/cgroup",
                "0::/user.slice/user-1000.slice/session-2.scope\n",
            ),
            (
                "/proc/self/mountinfo",
                "9 1 0:27 / /sys/fs/cgroup rw shared:4 - cgroup2 cgroup2 rw\n",
            ),
            ("/sys/fs/cgroup/cgroup.controllers", "cpu io memory\n"),
            (
                "/sys/fs/cgroup/user.slice/user-1000.slice/session-2.scope/cgroup.events",
                "",
            ),
        ]);

        let groups = ProcessCgroups::find(&tree.root());
        assert!(!groups.is_container);
        assert_eq!(
            groups.memory,
            v2("/sys/fs/cgroup/user.slice/user-1000.slice/session-2.scope")
        );
    }

    #[test]
    fn v2_in_the_host_namespace_is_detected_by_the_engine_name() {
        let tree = FakeFs::new(&[
            ("/proc/self/cgroup", "0::/system.slice/docker-1a2b.scope\n"),
            (
                "/proc/self/mountinfo",
                "9 1 0:27 / /sys/fs/cgroup ro - cgroup2 cgroup rw\n",
            ),
            (
                "/sys/fs/cgroup/system.slice/docker-1a2b.scope/memory.max",
                "max\n",
            ),
        ]);
        let groups = ProcessCgroups::find(&tree.root());
        assert!(groups.is_container);
        assert_eq!(
            groups.memory,
            v2("/sys/fs/cgroup/system.slice/docker-1a2b.scope")
        );
    }

    #[test]
    fn v1_in_a_container_is_the_root_of_the_mount() {
        let tree = FakeFs::new(&[
            (
                "/proc/self/cgroup",
                "4:memory:/docker/1a2b\n3:cpu,cpuacct:/docker/1a2b\n2:blkio:/docker/1a2b\n",
            ),
            (
                "/proc/self/mountinfo",
                "7 1 0:30 /docker/1a2b /sys/fs/cgroup/cpu,cpuacct ro - cgroup cgroup rw,cpu,cpuacct\n\
                 8 1 0:31 /docker/1a2b /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n\
                 9 1 0:32 /docker/1a2b /sys/fs/cgroup/blkio ro - cgroup cgroup rw,blkio\n",
            ),
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "1\n"),
            ("/sys/fs/cgroup/cpu,cpuacct/cpuacct.usage", "1\n"),
            ("/sys/fs/cgroup/blkio/blkio.throttle.io_service_bytes", ""),
        ]);
        let groups = ProcessCgroups::find(&tree.root());
        assert!(groups.is_container);
        assert_eq!(groups.layout, CgroupLayout::V1);
        assert_eq!(groups.memory, v1("/sys/fs/cgroup/memory"));
        assert_eq!(groups.cpu, v1("/sys/fs/cgroup/cpu,cpuacct"));
        assert_eq!(groups.cpuacct, v1("/sys/fs/cgroup/cpu,cpuacct"));
        assert_eq!(groups.blkio, v1("/sys/fs/cgroup/blkio"));
    }

    #[test]
    fn v1_in_its_own_namespace_is_detected_by_root_only_files() {
        let files = [
            ("/proc/self/cgroup", "4:memory:/\n"),
            (
                "/proc/self/mountinfo",
                "8 1 0:31 / /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n",
            ),
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "1\n"),
        ];
        let tree = FakeFs::new(&files);
        assert!(ProcessCgroups::find(&tree.root()).is_container);
        tree.put("/sys/fs/cgroup/memory/release_agent", "");
        assert!(!ProcessCgroups::find(&tree.root()).is_container);
    }

    #[test]
    fn hybrid_reads_controllers_from_v1() {
        let tree = FakeFs::new(&[
            (
                "/proc/self/cgroup",
                "4:memory:/user.slice\n1:name=systemd:/\n0::/user.slice\n",
            ),
            (
                "/proc/self/mountinfo",
                "6 1 0:29 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n\
                 7 1 0:30 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,name=systemd\n\
                 8 1 0:31 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n",
            ),
            ("/sys/fs/cgroup/memory/release_agent", ""),
            (
                "/sys/fs/cgroup/memory/user.slice/memory.limit_in_bytes",
                "1\n",
            ),
        ]);
        let groups = ProcessCgroups::find(&tree.root());
        assert_eq!(groups.layout, CgroupLayout::Hybrid);
        assert!(!groups.is_container);
        assert_eq!(groups.memory, v1("/sys/fs/cgroup/memory/user.slice"));
    }

    #[test]
    fn without_cgroups_the_host_is_measured() {
        let tree = FakeFs::new(&[]);
        let groups = ProcessCgroups::find(&tree.root());
        assert_eq!(groups.layout, CgroupLayout::Absent);
        assert!(!groups.is_container);
        assert_eq!(groups.memory, None);
    }

    #[test]
    fn engine_cgroups_are_detected_by_name_except_their_services() {
        for level in [
            "docker",
            "docker-1a2b.scope",
            "libpod-9f.scope",
            "kubepods.slice",
            "lxc",
        ] {
            assert!(is_engine_cgroup(level), "{level}");
        }
        for level in ["docker.service", "dockers", "user.slice", "", "containers"] {
            assert!(!is_engine_cgroup(level), "{level}");
        }
    }

    #[test]
    fn spaces_in_a_mount_point_are_unescaped() {
        let line = "8 1 0:31 / /sys/fs/my\\040groups rw - cgroup2 none rw";
        let mount = CgroupMount::parse(line).expect("a mount");
        assert_eq!(mount.mount_point, Path::new("/sys/fs/my groups"));
    }
}
