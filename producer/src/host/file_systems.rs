//! File systems: measures how full each one is.
//!
//! The kernel lists the mounts in `/proc/PID/mountinfo` (proc_pid_mountinfo(5)). By default, every writable file system
//! on a disk of this host is measured, and only once if it is mounted several times. File systems in memory, network
//! file systems, images and overlays of containers are not measured. The file system at `/` is part of the producer's
//! `disk` sample ([`FileSystemReader::read_primary`]). Each of the other file systems has its own topic,
//! `metrics/docker/{producer}/disk/fs/{mount point}`.
//!
//! The datasets of ZFS that share a pool or a quota count as one file system (`zfs`). A file system that becomes
//! read-only is still measured, and has `fs_read_only` 1.
//!
//! Some systems (Fedora CoreOS, OpenShift, live systems) run from an image: their root is read-only and has no free
//! block. Such systems write their data to `/var`, so `/var` is then part of the `disk` sample. A container's root may
//! be read-only too, but it has free blocks and so is not mistaken for an image. In such a container, the `disk` sample
//! describes the disk that holds the container's root.
//!
//! `--host-root` names the directory where the host's files are mounted in the producer's container. The host's mounts
//! are then listed instead of the container's. A mount can be measured if it is visible below that directory, for
//! example because the host's `/` is mounted there.
//!
//! A request to a network file system whose server is down blocks until the server is back. Each request that may block
//! therefore runs in its own thread, with at most one thread per file system. Only a process that does not fork may
//! start threads, and the disk collector is such a process.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::str::FromStr;
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::thread;

use aklight_protocol::monitoring::{DiskSample, MonitoringTopic};
use nix::sys::statvfs::{FsFlags, statvfs};
use tracing::warn;

use super::cgroup::unescape;
use super::zfs::ZfsDataset;
use super::{FsRoot, ReadError, percent};
use crate::glob::glob_matches;
use crate::sample::Sample;
use crate::topic_level::encode_level;

/// How often file systems are measured. They fill up slowly, and there may be many.
pub const FILE_SYSTEMS_INTERVAL_US: u64 = 5_000_000;

/// The types of file systems that the kernel makes read-only after an error.
const TYPES_REMOUNTED_ON_ERROR: [&str; 7] =
    ["ext2", "ext3", "ext4", "btrfs", "f2fs", "vfat", "exfat"];

/// The maximum number of file systems that are measured. Mount points are easy to create, and each has its own topic.
const FILE_SYSTEMS_MAX: usize = 64;

/// The types of file systems that are stored on a disk, although their mount source is not a device file.
const TYPES_ON_DISKS: [&str; 3] = ["zfs", "ubifs", "jffs2"];

/// The files that a container engine mounts into a container. They are stored on the same disk as the container's root.
const ENGINE_BIND_MOUNTS: [&str; 3] = ["/etc/hosts", "/etc/hostname", "/etc/resolv.conf"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MountPattern {
    Mount(String),
    Type(String),
}

impl FromStr for MountPattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('=') {
            Some(("type", kind)) if !kind.is_empty() => Ok(Self::Type(kind.to_owned())),
            _ if text.starts_with(['/', '*']) => Ok(Self::Mount(text.to_owned())),
            _ => Err("write a mount point or a type, as in /data, /mnt/* or type=nfs4".to_owned()),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MountFilter {
    /// The patterns to include. If there are any, a file system must match one of them, and the default selection does
    /// not apply.
    pub include: Vec<MountPattern>,
    /// A file system that matches one of these patterns is not measured.
    pub exclude: Vec<MountPattern>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskConfig {
    pub producer: String,
    /// The root of the host's file tree.
    pub host: FsRoot,
    pub filter: MountFilter,
}

/// A mount, as a line of `/proc/PID/mountinfo` describes it.
#[derive(Debug, Clone)]
struct Mount {
    /// An identifier that all mounts of one file system share.
    fs_id: String,
    point: String,
    kind: String,
    source: String,
    /// The directory of the file system that this mount shows. It is `/` unless this is a bind mount or a subvolume.
    directory: String,
    is_writable: bool,
    /// Whether the file system is writable, through this mount or another.
    has_writers: bool,
    /// Whether the file system was writable, and no longer is.
    became_read_only: bool,
    /// For a dataset of ZFS, the usage of the pool or quota that limits it.
    shared_usage: Option<FsUsage>,
}

/// How full a file system is.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct FsUsage {
    /// Bytes in use.
    pub used: u64,
    /// The bytes in use plus the bytes that an ordinary user may still fill. `df` treats this sum as 100 %.
    pub total: u64,
    /// The free bytes that only root may fill.
    reserved: u64,
    /// The number of inodes, which is 0 if the file system does not report them, and that of the unused ones.
    inodes: u64,
    inodes_free: u64,
    is_image: bool,
    became_read_only: bool,
}

impl FsUsage {
    /// Measures the file system at a path. Returns `None` if the file system has no size of its own.
    pub fn from_path(path: &Path) -> Option<Self> {
        let fs = statvfs(path).ok()?;
        let used = fs.blocks().saturating_sub(fs.blocks_free());
        let total = used.saturating_add(fs.blocks_available());
        let reserved = fs.blocks_free().saturating_sub(fs.blocks_available());
        (total > 0).then(|| Self {
            used: used.saturating_mul(fs.fragment_size()),
            total: total.saturating_mul(fs.fragment_size()),
            reserved: reserved.saturating_mul(fs.fragment_size()),
            inodes: fs.files(),
            inodes_free: fs.files_free(),
            is_image: fs.flags().contains(FsFlags::ST_RDONLY) && fs.blocks_free() == 0,
            became_read_only: false,
        })
    }

    /// Adds the fields that the main file system and the others have in common.
    fn add_to(self, sample: &mut DiskSample) {
        let available = self.total.saturating_sub(self.used);
        sample.fs_used_percent = Some(percent(self.used, self.total));
        sample.fs_read_only = Some(self.became_read_only);
        sample.fs_size_bytes = Some(self.total.saturating_add(self.reserved));
        sample.fs_used_bytes = Some(self.used);
        sample.fs_free_bytes = Some(available.saturating_add(self.reserved));
        sample.fs_available_bytes = Some(available);
        if self.inodes > 0 {
            sample.fs_inodes_percent = Some(percent(
                self.inodes.saturating_sub(self.inodes_free),
                self.inodes,
            ));
            sample.fs_inodes = Some(self.inodes);
            sample.fs_inodes_free = Some(self.inodes_free);
        }
    }
}

/// The file system that the producer's `disk` sample describes.
#[derive(Debug)]
pub struct PrimaryFileSystem {
    pub usage: FsUsage,
    mount: Option<Mount>,
}

impl PrimaryFileSystem {
    pub fn add_to(&self, sample: &mut DiskSample) {
        self.usage.add_to(sample);
        sample.fs_bytes = Some(self.usage.used);
        sample.fs_limit_bytes = Some(self.usage.total);
        if let Some(mount) = &self.mount {
            sample.mount = (mount.point != "/").then(|| mount.point.clone());
            sample.file_system_type = Some(mount.kind.clone());
            sample.device = Some(mount.source.clone());
        }
    }
}

impl DiskConfig {
    /// Returns the mount point and the size of the file system that the producer's `disk` sample describes. That is the
    /// file system at `/`, or at `/var` if `/` is a read-only system image. Returns `None` if both are images.
    fn primary(&self, mounts: &[Mount]) -> Option<(&'static str, FsUsage)> {
        ["/", "/var"].into_iter().find_map(|point| {
            let usage = FsUsage::from_path(&self.host.path(Path::new(point)))?;
            // A full disk looks like an image if it is mounted read-only for this process.
            let mount = mounts.iter().rfind(|mount| mount.point == point);
            let has_writers = mount.is_some_and(|mount| mount.has_writers);
            (!usage.is_image || has_writers).then_some((point, usage))
        })
    }

    fn topic(&self, point: &str) -> String {
        let Self { producer, .. } = self;
        let topic = |mount: &str| {
            MonitoringTopic::FileSystemSample {
                host: producer,
                mount,
            }
            .to_string()
        };
        let id = format!("{:012x}", crc32c::crc32c(point.as_bytes()));
        topic(&encode_level(point, topic("").len(), &id))
    }

    fn mounts(&self) -> Result<Vec<Mount>, ReadError> {
        // In a container, `/proc/self` lists the container's mounts. So if the host's file tree is mounted at
        // `self.host`, the mounts of the host's process 1 are read instead.
        if self.host == FsRoot::system() {
            return native_mounts(&self.host);
        }
        read_mounts(&self.host, "1")
    }

    /// Gives the datasets that share a pool or a quota the same id and the same usage.
    fn group_datasets(&self, mounts: &mut [Mount]) {
        let mut usages = BTreeMap::new();
        for mount in mounts.iter().filter(|mount| mount.kind == "zfs") {
            // A snapshot, and a clone that holds a layer of Docker, report the data of their origin as used.
            if mount.source.contains('@') || mount.point.contains("/zfs/graph/") {
                continue;
            }
            if let Some(usage) = usage_if_mounted(&self.host.path(Path::new(&mount.point))) {
                usages.insert(mount.source.clone(), usage);
            }
        }
        let datasets: Vec<_> = usages
            .iter()
            .map(|(name, usage)| ZfsDataset {
                name,
                used: usage.used,
                available: usage.total - usage.used,
            })
            .collect();

        for mount in mounts.iter_mut().filter(|mount| mount.kind == "zfs") {
            let Some(dataset) = datasets.iter().find(|dataset| dataset.name == mount.source) else {
                mount.has_writers = false;
                continue;
            };
            let shared = dataset.shared_usage(&datasets);
            let total = shared.used.saturating_add(dataset.available);

            // ZFS allocates inodes from the free space.
            let usage = FsUsage {
                used: shared.used,
                total,
                reserved: 0,
                inodes: 0,
                ..usages[dataset.name]
            };
            mount.shared_usage = Some(usage);

            // A dataset becomes read-only by itself. In its group, another mount would hide that.
            if !mount.became_read_only {
                shared.limited_by.clone_into(&mut mount.fs_id);
            }
        }
    }
}

fn read_mounts(root: &FsRoot, process: &str) -> Result<Vec<Mount>, ReadError> {
    let text = root.read(format!("/proc/{process}/mountinfo"))?;
    Ok(text.lines().filter_map(Mount::parse).collect())
}

/// Returns the mounts of process 1 if it has the same root as this process, and otherwise those of this process.
///
/// The sandbox of a systemd service makes all mounts read-only, and adds a writable one for the service's directory.
/// That would rename the file system of this directory, and hide that a file system has failed.
fn native_mounts(root: &FsRoot) -> Result<Vec<Mount>, ReadError> {
    let root_of = |mounts: &[Mount]| {
        let mount = mounts.iter().rfind(|mount| mount.point == "/")?;
        Some(format!("{} {}", mount.fs_id, mount.directory))
    };
    let own = read_mounts(root, "self")?;
    match read_mounts(root, "1") {
        Ok(mounts) if root_of(&mounts) == root_of(&own) => Ok(mounts),
        _ => Ok(own),
    }
}

impl MountFilter {
    /// Whether the user's patterns allow a mount to be measured.
    fn allows(&self, mount: &Mount) -> bool {
        let is_included = self.include.is_empty() || mount.matches(&self.include);
        is_included && !mount.matches(&self.exclude)
    }
}

type UsageReceiver = Receiver<Option<FsUsage>>;

/// Measures individual file systems, each of which is reported under a topic of its own.
pub struct FileSystemReader {
    disks: DiskConfig,
    /// For each mount point whose file system may block, the pending request for its disk usage.
    pending: BTreeMap<String, UsageReceiver>,
    /// The mounted file systems that this process has seen writable.
    seen_writable: HashSet<MountKey>,
    /// The mount points that this process may not reach, and has warned about.
    denied: HashSet<String>,
}

/// Identifies a file system at a mount point.
#[derive(Debug, PartialEq, Eq, Hash)]
struct MountKey {
    fs_id: String,
    point: String,
}

impl FileSystemReader {
    pub fn new(disks: DiskConfig) -> Self {
        Self {
            disks,
            pending: BTreeMap::new(),
            seen_writable: HashSet::new(),
            denied: HashSet::new(),
        }
    }

    /// Measures the file system that the producer's `disk` sample describes. Returns `None` if there is none, or if the
    /// patterns exclude it.
    pub fn read_primary(&mut self) -> Option<PrimaryFileSystem> {
        let mounts = self.mounts().unwrap_or_default();
        let (point, usage) = self.disks.primary(&mounts)?;
        let Some(mount) = mounts.iter().rfind(|mount| mount.point == point) else {
            return Some(PrimaryFileSystem { usage, mount: None });
        };
        let usage = mount.shared_usage.unwrap_or(usage);
        let usage = FsUsage {
            became_read_only: mount.became_read_only,
            ..usage
        };
        self.disks.filter.allows(mount).then(|| PrimaryFileSystem {
            usage,
            mount: Some(mount.clone()),
        })
    }

    fn mounts(&mut self) -> Result<Vec<Mount>, ReadError> {
        let mut mounts = self.disks.mounts()?;
        let seen_writable = std::mem::take(&mut self.seen_writable);
        for mount in &mut mounts {
            let key = MountKey {
                fs_id: mount.fs_id.clone(),
                point: mount.point.clone(),
            };
            if mount.has_writers {
                self.seen_writable.insert(key);
            } else if seen_writable.contains(&key) {
                mount.became_read_only = true;
                self.seen_writable.insert(key);
            }
        }
        self.disks.group_datasets(&mut mounts);
        Ok(mounts)
    }

    /// Returns the topic and a sample for each file system. The file system at `/` (or `/var`) is omitted, because the
    /// producer's `disk` sample covers it.
    ///
    /// # Errors
    /// When the kernel does not list the mounts.
    pub fn read(&mut self, wall_ms: u64) -> Result<Vec<(String, Sample)>, ReadError> {
        let mounts = self.mounts()?;
        let primary = self.disks.primary(&mounts).map(|(point, _)| point);
        let selected = select_mounts(mounts, primary, &self.disks.filter);
        let is_selected = |point: &str| selected.iter().any(|mount| mount.point == point);
        self.pending.retain(|point, _| is_selected(point));
        self.denied.retain(|point| is_selected(point));

        let samples = selected.into_iter().filter_map(|mount| {
            let usage = mount
                .shared_usage
                .or_else(|| self.read_mount_usage(&mount))?;
            let usage = FsUsage {
                became_read_only: mount.became_read_only,
                ..usage
            };
            let mut sample = DiskSample {
                ts: wall_ms,
                value: percent(usage.used, usage.total),
                unit: "percent",
                bytes: Some(usage.used),
                limit_bytes: Some(usage.total),
                mount: Some(mount.point.clone()),
                file_system_type: Some(mount.kind.clone()),
                device: Some(mount.source.clone()),
                ..DiskSample::default()
            };
            usage.add_to(&mut sample);
            Some((
                self.disks.topic(&mount.point),
                Sample::from_payload(&sample),
            ))
        });
        Ok(samples.collect())
    }

    /// Measures a file system. A file system that is not on a local disk is measured in the background, because
    /// measuring it may block. For such a file system, the function returns the result of the previous measurement.
    fn read_mount_usage(&mut self, mount: &Mount) -> Option<FsUsage> {
        let path = self.disks.host.path(Path::new(&mount.point));
        if mount.is_on_disk() {
            let is_denied = path
                .metadata()
                .is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
            if is_denied && self.denied.insert(mount.point.clone()) {
                warn!(
                    "the file system at {} is not measured, because this user may not enter the directory above it: \
                     allow that, or give the service the capability CAP_DAC_READ_SEARCH",
                    mount.point
                );
            }
            return usage_if_mounted(&path);
        }

        let previous = match self.pending.get(&mount.point).map(Receiver::try_recv) {
            Some(Err(TryRecvError::Empty)) => return None,
            Some(Ok(usage)) => usage,
            Some(Err(TryRecvError::Disconnected)) | None => None,
        };

        let (sender, receiver) = channel();
        let task = move || {
            // Sending fails if the file system was unmounted in the meantime, because the receiver is then dropped.
            let _ = sender.send(usage_if_mounted(&path));
        };
        let spawned = thread::Builder::new()
            .name("file system".to_owned())
            .spawn(task);
        if spawned.is_ok() {
            self.pending.insert(mount.point.clone(), receiver);
        }
        previous
    }
}

/// Returns how full the file system at the mount point `path` is. Returns `None` if the mount is not visible to this
/// process, because measuring `path` would then wrongly give the values of its parent directory's file system.
fn usage_if_mounted(path: &Path) -> Option<FsUsage> {
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    if let Some(parent) = path.parent()
        && device(parent) == device(path)
    {
        return None;
    }
    FsUsage::from_path(path)
}

impl Mount {
    fn parse(line: &str) -> Option<Self> {
        let (mount, system) = line.split_once(" - ")?;
        let mut mount = mount.split(' ').skip(2);
        let device = mount.next()?;
        let root = mount.next()?;
        let point = mount.next()?;
        let can_write = |options: &str| options.split(',').any(|option| option == "rw");
        let is_writable = can_write(mount.next()?);
        let mut system = system.split(' ');
        let kind = system.next()?;
        let source = system.next()?;
        let options = system.next()?;
        let has_writers = can_write(options);

        // After an error, ext4 adds one of these options since Linux 6.15. Otherwise the kernel makes the file system
        // read-only, and leaves its mounts writable.
        let has_failed = options
            .split(',')
            .any(|option| matches!(option, "emergency_ro" | "shutdown"))
            || (is_writable && !has_writers && TYPES_REMOUNTED_ON_ERROR.contains(&kind));
        Some(Self {
            fs_id: device.to_owned(),
            point: unescape(point),
            kind: kind.to_owned(),
            source: unescape(source),
            directory: unescape(root),
            is_writable,
            has_writers,
            became_read_only: has_failed,
            shared_usage: None,
        })
    }

    /// Whether the file system is on a disk of this host. Unlike a network file system, such a file system does not
    /// make a request hang.
    fn is_on_disk(&self) -> bool {
        // FUSE also has a device file, but it is not a disk.
        (self.source.starts_with("/dev/") && self.source != "/dev/fuse")
            || TYPES_ON_DISKS.contains(&self.kind.as_str())
    }

    fn matches(&self, patterns: &[MountPattern]) -> bool {
        patterns.iter().any(|pattern| match pattern {
            MountPattern::Mount(glob) => glob_matches(glob, &self.point),
            MountPattern::Type(glob) => glob_matches(glob, &self.kind),
        })
    }
}

/// Returns the mounts to measure, sorted by mount point. The file system mounted at `primary` is omitted, because it is
/// already reported in the host's `disk` topic.
fn select_mounts(mounts: Vec<Mount>, primary: Option<&str>, filter: &MountFilter) -> Vec<Mount> {
    // A later mount hides an earlier one at the same point.
    let last: HashMap<String, usize> = mounts
        .iter()
        .enumerate()
        .map(|(index, mount)| (mount.point.clone(), index))
        .collect();
    let visible: Vec<Mount> = mounts
        .into_iter()
        .enumerate()
        .filter(|(index, mount)| last[&mount.point] == *index)
        .map(|(_, mount)| mount)
        .collect();

    let is_engine_file = |point: &str| ENGINE_BIND_MOUNTS.contains(&point);
    let mut covered: HashSet<String> = visible
        .iter()
        .filter(|mount| Some(mount.point.as_str()) == primary || is_engine_file(&mount.point))
        .map(|mount| mount.fs_id.clone())
        .collect();
    let mut selected: Vec<Mount> = visible
        .into_iter()
        .filter(|mount| {
            let is_or_was_writable = mount.has_writers || mount.became_read_only;
            let is_default = mount.is_on_disk() && is_or_was_writable;
            // Include patterns replace the default selection.
            (is_default || !filter.include.is_empty()) && filter.allows(mount)
        })
        .collect();

    // Only one mount of each file system is kept. Writable mounts are preferred, then mounts that show the whole file
    // system, then the earliest mount. A file system therefore keeps its topic when it is mounted a second time.
    selected.sort_by_key(|mount| {
        (
            !mount.is_writable && !mount.became_read_only,
            mount.directory != "/",
        )
    });
    selected.retain(|mount| covered.insert(mount.fs_id.clone()));
    selected.truncate(FILE_SYSTEMS_MAX);
    selected.sort_by(|one, other| one.point.cmp(&other.point));
    selected
}

#[cfg(test)]
mod tests {
    use super::super::fixture::FakeFs;
    use super::*;

    fn selected_points(
        mounts: &str,
        primary: Option<&str>,
        include: &[&str],
        exclude: &[&str],
    ) -> Vec<String> {
        let parse = |list: &[&str]| list.iter().map(|p| p.parse().expect("a pattern")).collect();
        let filter = MountFilter {
            include: parse(include),
            exclude: parse(exclude),
        };
        let mounts = mounts
            .lines()
            .map(|line| Mount::parse(line.trim()).expect(line))
            .collect();
        select_mounts(mounts, primary, &filter)
            .into_iter()
            .map(|mount| mount.point)
            .collect()
    }

    const HOST_MOUNTS: &str = "22 28 0:21 / /proc rw,relatime - proc proc rw
        28 1 254:0 / / rw,relatime - ext4 /dev/vda rw,discard
        30 28 0:25 / /run rw shared:1 - tmpfs tmpfs rw,size=1k
        31 28 8:1 / /boot/efi rw - vfat /dev/sda1 rw
        32 28 7:1 / /snap/core/1 ro,nodev - squashfs /dev/loop1 ro
        33 28 8:16 / /data rw shared:7 master:2 - xfs /dev/sdb rw
        43 28 8:16 / /d rw shared:7 master:2 - xfs /dev/sdb rw
        34 28 8:16 /projects /home/a\\040b/projects rw - xfs /dev/sdb rw
        35 28 254:0 /var/lib/docker /var/lib/docker rw - ext4 /dev/vda rw
        36 35 0:50 / /var/lib/docker/overlay2/x/merged rw - overlay overlay rw,lowerdir=a
        37 28 0:51 / /mnt/nas rw - nfs4 nas:/export rw,hard
        38 28 0:52 / /home/a/.cache/doc rw - fuse.portal portal rw
        39 28 0:53 / /tank rw - zfs tank rw,xattr
        41 28 8:32 / /srv ro,relatime - btrfs /dev/sdc rw,subvolid=5
        42 28 8:32 /@logs /var/log rw,relatime - btrfs /dev/sdc rw,subvol=/@logs";

    #[test]
    fn every_writable_disk_of_a_host_is_measured_once() {
        let disks = ["/boot/efi", "/data", "/tank", "/var/log"];
        assert_eq!(selected_points(HOST_MOUNTS, Some("/"), &[], &[]), disks);
    }

    #[test]
    fn the_sandbox_of_a_service_does_not_change_the_mounts() {
        let host = "1 0 8:1 / / rw - ext4 /dev/sda1 rw
2 1 8:2 / /var rw - ext4 /dev/sda2 rw
3 1 8:3 / /failed rw - ext4 /dev/sda3 ro";
        let sandbox = "4 0 8:1 / / ro - ext4 /dev/sda1 rw
5 4 8:2 / /var ro - ext4 /dev/sda2 rw
6 4 8:3 / /failed ro - ext4 /dev/sda3 ro
7 5 8:2 /lib/agent /var/lib/agent rw - ext4 /dev/sda2 rw";
        let container = "8 0 8:1 /containers/a / rw - ext4 /dev/sda1 rw";
        let points = |own: &str| -> Vec<String> {
            let files = FakeFs::new(&[("/proc/1/mountinfo", host), ("/proc/self/mountinfo", own)]);
            let mounts = native_mounts(&files.root()).expect("the mounts");
            let selected = select_mounts(mounts, Some("/"), &MountFilter::default());
            selected.into_iter().map(|mount| mount.point).collect()
        };

        assert_eq!(points(sandbox), ["/failed", "/var"]);
        assert!(points(container).is_empty());
    }

    #[test]
    fn file_systems_are_chosen_by_mount_point_and_type() {
        let all_but = selected_points(HOST_MOUNTS, Some("/"), &[], &["/boot*", "type=zfs"]);
        assert_eq!(all_but, ["/data", "/var/log"]);
        let named = selected_points(
            HOST_MOUNTS,
            Some("/"),
            &["type=nfs*", "/run", "/data"],
            &["/run"],
        );
        assert_eq!(named, ["/data", "/mnt/nas"]);
        assert_eq!(
            selected_points(HOST_MOUNTS, Some("/"), &["/home/a b/*"], &[]),
            ["/home/a b/projects"]
        );

        for invalid in ["", "type=", "data", "size=5"] {
            let error = invalid.parse::<MountPattern>().expect_err(invalid);
            assert!(error.contains("type=nfs4"), "{error}");
        }
    }

    #[test]
    fn in_a_container_only_volumes_on_other_disks_are_measured() {
        let mounts = "1 0 0:60 / / rw - overlay overlay rw,lowerdir=a
            2 1 254:0 /var/lib/docker/containers/x/hosts /etc/hosts rw - ext4 /dev/vda rw
            3 1 254:0 /var/lib/docker/volumes/v/_data /cache rw - ext4 /dev/vda rw
            4 1 8:16 /backup /backup rw - xfs /dev/sdb rw";
        assert_eq!(selected_points(mounts, Some("/"), &[], &[]), ["/backup"]);
    }

    #[test]
    fn var_is_primary_if_the_root_is_an_image() {
        let mounts = "1 0 0:60 / / ro - overlay composefs ro
            2 1 8:4 / /sysroot ro - xfs /dev/sda4 rw
            3 1 8:4 /ostree/deploy/fcos/var /var rw - xfs /dev/sda4 rw
            4 1 8:3 / /boot ro - ext4 /dev/sda3 ro";
        assert_eq!(selected_points(mounts, Some("/var"), &[], &[]), [""; 0]);
        assert_eq!(selected_points(mounts, None, &[], &[]), ["/var"]);
    }

    #[test]
    fn only_a_file_system_that_was_writable_counts_as_read_only() {
        let tree = FakeFs::new(&[]);
        let disks = DiskConfig {
            producer: "p".into(),
            host: tree.root(),
            filter: MountFilter::default(),
        };

        let mut reader = FileSystemReader::new(disks);
        for (line, expected) in [
            ("8:1 / /a ro - ext4 /dev/sda1 ro", None),
            ("8:1 / /a rw - ext4 /dev/sda1 rw", Some(false)),
            ("8:1 / /a ro - ext4 /dev/sda1 ro", Some(true)),
            ("8:1 / /a ro - ext4 /dev/sda1 ro", Some(true)),
            ("8:1 / /a rw - ext4 /dev/sda1 rw", Some(false)),
            ("8:2 / /a ro - ext4 /dev/sda2 ro", None),
            (
                "8:3 / /b rw - ext4 /dev/sda3 rw,errors=remount-ro,emergency_ro",
                Some(true),
            ),
            (
                "8:4 / /c rw - btrfs /dev/sda4 ro,space_cache=v2",
                Some(true),
            ),
            ("7:0 / /d rw - squashfs /dev/loop0 ro", None),
        ] {
            tree.put("/proc/1/mountinfo", &format!("1 0 {line}"));
            let mounts = select_mounts(
                reader.mounts().expect("read"),
                None,
                &MountFilter::default(),
            );
            assert_eq!(
                mounts.first().map(|mount| mount.became_read_only),
                expected,
                "{line}"
            );
        }
    }

    #[test]
    fn a_hung_file_system_is_queried_once_and_blocks_nothing() {
        let dir = tempfile::tempdir().expect("a directory");
        let tree = FakeFs::new(&[]);
        let disks = DiskConfig {
            producer: "p".into(),
            host: tree.root(),
            filter: MountFilter::default(),
        };
        let mut reader = FileSystemReader::new(disks);
        let mount = Mount::parse("1 0 0:9 / /nas rw - nfs4 nas:/ rw").expect("a mount");
        let (sender, receiver) = channel();
        reader.pending.insert("/nas".to_owned(), receiver);
        assert_eq!(reader.read_mount_usage(&mount), None);

        let usage = FsUsage::from_path(dir.path()).expect("a file system");
        sender.send(Some(usage)).expect("waited for");
        assert_eq!(reader.read_mount_usage(&mount), Some(usage));
    }

    #[test]
    fn a_plain_directory_is_not_treated_as_a_mount_point() {
        let dir = tempfile::tempdir().expect("a directory");
        assert_eq!(usage_if_mounted(dir.path()), None);
        assert!(usage_if_mounted(Path::new("/")).is_some());
        assert_eq!(
            FsUsage::from_path(Path::new("/proc")),
            None,
            "nothing there can be filled"
        );
    }

    #[test]
    fn a_mount_point_is_a_level_of_a_topic() {
        let host = FsRoot::system();
        let disks = DiskConfig {
            producer: "p".repeat(128),
            host,
            filter: MountFilter::default(),
        };
        assert!(disks.topic("/data").ends_with("p/disk/fs/%2Fdata"));
        let long = disks.topic(&"/long".repeat(100));
        aklight_common::topic::check_topic(long.as_bytes()).expect("a topic");
    }
}
