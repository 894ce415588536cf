//! Finds the control groups of this process, and determines whether they belong to a container.
//!
//! `/proc/self/cgroup` names the group of this process in each hierarchy. `/proc/self/mountinfo` shows
//! where the hierarchies are mounted and which group is the root of each mount. There are three layouts:
//! version 1 (one mount per controller), version 2 (one mount for all), and hybrid (version 1, with an
//! additional empty version 2 for systemd). A controller is looked up in version 1 first, because a
//! controller that is mounted in version 1 is not available in version 2.
//!
//! The group's folder is the mount point plus the group's path relative to the root of the mount. Inside a container,
//! the path often names folders that only the host can see. The mount point itself is then the container's group.
//!
//! The process is in a container if the topmost group that it can see is not the machine's root group, or if the path
//! of its group contains the name of a container engine. The machine's root group is recognized by its files: some
//! files exist only in the root group, and other files exist in every group except the root group. `/.dockerenv` is not
//! checked, because that file also exists on machines whose image was made from a container image. If no groups are
//! visible, the process is treated as if it were not in a container, because it can only read the machine's files
//! anyway.

use std::path::{Path, PathBuf};

use super::Root;

/// The layout of the machine's control groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    /// One mount per controller.
    V1,
    /// One mount for all controllers.
    V2,
    /// The controllers are mounted as in version 1. A version 2 hierarchy without controllers is mounted too.
    Hybrid,
    /// No visible control groups.
    Absent,
}

impl Layout {
    /// Returns the name of the layout, for log messages.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::V1 => "v1",
            Self::V2 => "v2",
            Self::Hybrid => "hybrid",
            Self::Absent => "none",
        }
    }
}

/// The control group folder with the files of a controller, such as `memory`. The names of the files depend on the
/// version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Group {
    /// A folder of version 1 of control groups.
    V1(PathBuf),
    /// A folder of version 2 of control groups.
    V2(PathBuf),
}

impl Group {
    /// Returns the folder of the group.
    #[must_use]
    pub fn folder(&self) -> &Path {
        match self {
            Self::V1(folder) | Self::V2(folder) => folder,
        }
    }
}

/// The control groups of this process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Groups {
    /// How the machine's control groups are mounted.
    pub layout: Layout,
    /// Whether the groups belong to a container.
    pub container: bool,
    /// The group that counts the used CPU time.
    pub cpuacct: Option<Group>,
    /// The control group that holds the CPU limits.
    pub cpu: Option<Group>,
    /// The control group that holds the memory use and the memory limit.
    pub memory: Option<Group>,
    /// The group that counts disk traffic (`io` in version 2).
    pub blkio: Option<Group>,
}

/// The names, or name prefixes, of the control groups that container engines create.
const ENGINES: [&str; 7] =
    ["docker", "libpod", "kubepods", "cri-containerd", "crio", "lxc", "garden"];

impl Groups {
    /// Finds the control groups of this process in the file tree below `root`. If one of the kernel's files
    /// is missing, the groups that depend on that file are treated as absent.
    #[must_use]
    pub fn find(root: &Root) -> Self {
        let mounts = root.read("/proc/self/mountinfo").unwrap_or_default();
        let mounts: Vec<Mount<'_>> = mounts.lines().filter_map(Mount::parse).collect();
        let own = root.read("/proc/self/cgroup").unwrap_or_default();
        let places = Places { root, mounts: &mounts, own: &own };
        let memory = places.find("memory");
        let cpuacct = places.find("cpuacct");
        let container = [&memory, &cpuacct].into_iter().flatten().any(|place| place.container);
        let group = |place: Option<OwnGroup>| place.map(|place| place.group);
        Self {
            layout: layout(&mounts),
            container,
            cpu: group(places.find("cpu")),
            blkio: group(places.find("blkio")),
            memory: group(memory),
            cpuacct: group(cpuacct),
        }
    }
}

fn layout(mounts: &[Mount<'_>]) -> Layout {
    // A version 1 mount with a name (`name=systemd`) has no controller.
    let v1 = mounts.iter().any(|mount| mount.v1 && !mount.options.contains("name="));
    let v2 = mounts.iter().any(|mount| !mount.v1);
    match (v1, v2) {
        (true, true) => Layout::Hybrid,
        (true, false) => Layout::V1,
        (false, true) => Layout::V2,
        (false, false) => Layout::Absent,
    }
}

/// A line of mountinfo that mounts control groups.
struct Mount<'a> {
    v1: bool,
    /// The path of the control group that appears at the mount point.
    top: String,
    point: PathBuf,
    options: &'a str,
}

impl<'a> Mount<'a> {
    /// Parses a line such as `31 23 0:28 / /sys/fs/cgroup rw,relatime shared:9 - cgroup2 cgroup2 rw` (proc(5)).
    fn parse(line: &'a str) -> Option<Self> {
        let (left, right) = line.split_once(" - ")?;
        let mut left = left.split(' ').skip(3);
        let (top, point) = (left.next()?, left.next()?);
        let mut right = right.splitn(3, ' ');
        let v1 = match right.next()? {
            "cgroup" => true,
            "cgroup2" => false,
            _ => return None,
        };
        let options = right.nth(1).unwrap_or_default();
        Some(Self { v1, top: unescaped(top), point: PathBuf::from(unescaped(point)), options })
    }

    fn has_controller(&self, controller: &str) -> bool {
        self.v1 && self.options.split(',').any(|option| option == controller)
    }
}

/// Decodes blanks, tabs and backslashes, which the kernel writes as octal numbers in paths.
fn unescaped(path: &str) -> String {
    path.replace("\\040", " ").replace("\\011", "\t").replace("\\134", "\\")
}

struct OwnGroup {
    group: Group,
    container: bool,
}

struct Places<'a> {
    root: &'a Root,
    mounts: &'a [Mount<'a>],
    own: &'a str,
}

impl Places<'_> {
    fn find(&self, controller: &str) -> Option<OwnGroup> {
        let mut v1 = self.mounts.iter().filter(|mount| mount.has_controller(controller));
        let mut v2 = self.mounts.iter().filter(|mount| !mount.v1);
        let mount = v1.next().or_else(|| v2.next())?;
        let own = self.own_path(if mount.v1 { controller } else { "" });
        let folder = self.folder(mount, own);
        let container = self.is_container(mount, own);
        let group = if mount.v1 { Group::V1(folder) } else { Group::V2(folder) };
        Some(OwnGroup { group, container })
    }

    /// Returns the path of this process's group in a controller's hierarchy. For version 2 of control groups,
    /// `controller` is empty.
    fn own_path(&self, controller: &str) -> &str {
        self.own
            .lines()
            .filter_map(|line| {
                let mut fields = line.splitn(3, ':').skip(1);
                Some((fields.next()?, fields.next()?))
            })
            .find(|(names, _)| names.split(',').any(|name| name == controller))
            .map_or("/", |(_, path)| path)
    }

    fn folder(&self, mount: &Mount<'_>, own: &str) -> PathBuf {
        let below = Path::new(own).strip_prefix(&mount.top).unwrap_or(Path::new(""));
        let folder = mount.point.join(below);
        // The path contains `..` if the group lies outside this process's cgroup namespace. Its folder is then not
        // visible, so the mount point is used.
        let outside = own.split('/').any(|level| level == "..");
        if outside || !self.root.has(&folder) { mount.point.clone() } else { folder }
    }

    fn is_container(&self, mount: &Mount<'_>, own: &str) -> bool {
        let machine_root = if mount.v1 {
            // The kernel creates this file only in the root of a hierarchy (CFTYPE_ONLY_ON_ROOT).
            self.root.has(&mount.point.join("release_agent"))
        } else {
            // The kernel creates this file in every group except the root (CFTYPE_NOT_ON_ROOT).
            !self.root.has(&mount.point.join("cgroup.events"))
        };
        mount.top != "/" || !machine_root || own.split('/').any(is_engines)
    }
}

/// Returns whether a component of a control group's path was created by a container engine for its
/// containers. Examples are `docker`, `docker-1a2b.scope` and `kubepods.slice`. `docker.service` does
/// not count, because it is the group of the engine itself.
fn is_engines(level: &str) -> bool {
    let unit = Path::new(level).extension().is_some_and(|end| end == "service");
    !unit
        && ENGINES.iter().any(|engine| {
            level
                .strip_prefix(engine)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with(['-', '.', '_']))
        })
}

#[cfg(test)]
mod tests {
    use super::super::fixture::Tree;
    use super::*;

    fn v1(folder: &str) -> Option<Group> {
        Some(Group::V1(PathBuf::from(folder)))
    }

    fn v2(folder: &str) -> Option<Group> {
        Some(Group::V2(PathBuf::from(folder)))
    }

    #[test]
    fn v2_in_a_container_with_its_own_name_space_is_the_mount_point() {
        let tree = Tree::new(&[
            ("/proc/self/cgroup", "0::/\n"),
            (
                "/proc/self/mountinfo",
                "1 0 0:50 / / rw - overlay overlay rw\n\
                 9 1 0:27 / /sys/fs/cgroup ro,nosuid master:11 - cgroup2 cgroup rw,nsdelegate\n",
            ),
            ("/sys/fs/cgroup/cgroup.events", "populated 1\n"),
        ]);
        let groups = Groups::find(&tree.root());
        assert!(groups.container);
        assert_eq!(groups.layout, Layout::V2);
        for group in [groups.cpu, groups.cpuacct, groups.memory, groups.blkio] {
            assert_eq!(group, v2("/sys/fs/cgroup"));
        }
    }

    #[test]
    fn v2_on_a_bare_machine_is_no_container_even_with_a_dockerenv() {
        let tree = Tree::new(&[
            ("/.dockerenv", ""),
            ("/proc/self/cgroup", "0::/user.slice/user-1000.slice/session-2.scope\n"),
            (
                "/proc/self/mountinfo",
                "9 1 0:27 / /sys/fs/cgroup rw shared:4 - cgroup2 cgroup2 rw\n",
            ),
            ("/sys/fs/cgroup/cgroup.controllers", "cpu io memory\n"),
            ("/sys/fs/cgroup/user.slice/user-1000.slice/session-2.scope/cgroup.events", ""),
        ]);
        let groups = Groups::find(&tree.root());
        assert!(!groups.container);
        assert_eq!(groups.memory, v2("/sys/fs/cgroup/user.slice/user-1000.slice/session-2.scope"));
    }

    #[test]
    fn v2_with_the_hosts_name_space_is_known_by_the_engines_name() {
        let tree = Tree::new(&[
            ("/proc/self/cgroup", "0::/system.slice/docker-1a2b.scope\n"),
            ("/proc/self/mountinfo", "9 1 0:27 / /sys/fs/cgroup ro - cgroup2 cgroup rw\n"),
            ("/sys/fs/cgroup/system.slice/docker-1a2b.scope/memory.max", "max\n"),
        ]);
        let groups = Groups::find(&tree.root());
        assert!(groups.container);
        assert_eq!(groups.memory, v2("/sys/fs/cgroup/system.slice/docker-1a2b.scope"));
    }

    #[test]
    fn v1_in_a_container_is_the_group_that_the_mount_shows_as_its_top() {
        let tree = Tree::new(&[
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
        let groups = Groups::find(&tree.root());
        assert!(groups.container);
        assert_eq!(groups.layout, Layout::V1);
        assert_eq!(groups.memory, v1("/sys/fs/cgroup/memory"));
        assert_eq!(groups.cpu, v1("/sys/fs/cgroup/cpu,cpuacct"));
        assert_eq!(groups.cpuacct, v1("/sys/fs/cgroup/cpu,cpuacct"));
        assert_eq!(groups.blkio, v1("/sys/fs/cgroup/blkio"));
    }

    #[test]
    fn v1_with_its_own_name_space_is_known_by_what_only_the_root_has() {
        let files = [
            ("/proc/self/cgroup", "4:memory:/\n"),
            (
                "/proc/self/mountinfo",
                "8 1 0:31 / /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n",
            ),
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "1\n"),
        ];
        let tree = Tree::new(&files);
        assert!(Groups::find(&tree.root()).container);
        tree.put("/sys/fs/cgroup/memory/release_agent", "");
        assert!(!Groups::find(&tree.root()).container);
    }

    #[test]
    fn hybrid_reads_controllers_from_v1() {
        let tree = Tree::new(&[
            ("/proc/self/cgroup", "4:memory:/user.slice\n1:name=systemd:/\n0::/user.slice\n"),
            (
                "/proc/self/mountinfo",
                "6 1 0:29 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n\
                 7 1 0:30 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,name=systemd\n\
                 8 1 0:31 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n",
            ),
            ("/sys/fs/cgroup/memory/release_agent", ""),
            ("/sys/fs/cgroup/memory/user.slice/memory.limit_in_bytes", "1\n"),
        ]);
        let groups = Groups::find(&tree.root());
        assert_eq!(groups.layout, Layout::Hybrid);
        assert!(!groups.container);
        assert_eq!(groups.memory, v1("/sys/fs/cgroup/memory/user.slice"));
    }

    #[test]
    fn without_control_groups_there_is_a_machine_and_no_group() {
        let tree = Tree::new(&[]);
        let groups = Groups::find(&tree.root());
        assert_eq!(groups.layout, Layout::Absent);
        assert!(!groups.container);
        assert_eq!(groups.memory, None);
    }

    #[test]
    fn engines_are_known_by_name_and_their_own_services_are_none() {
        for level in ["docker", "docker-1a2b.scope", "libpod-9f.scope", "kubepods.slice", "lxc"] {
            assert!(is_engines(level), "{level}");
        }
        for level in ["docker.service", "dockers", "user.slice", "", "containers"] {
            assert!(!is_engines(level), "{level}");
        }
    }

    #[test]
    fn blanks_in_a_mount_point_are_understood() {
        let line = "8 1 0:31 / /sys/fs/my\\040groups rw - cgroup2 none rw";
        let mount = Mount::parse(line).expect("a mount");
        assert_eq!(mount.point, Path::new("/sys/fs/my groups"));
    }
}
