//! Creates samples from the kernel's files.
//!
//! `cgroup` decides once which files are read: those of the container that this process runs in, or those of the whole
//! host. One reader per metric (`cpu`, `memory`, `disk`, `network`) then reads its few files for every measurement and
//! computes the values that `docker stats` would show.
//!
//! Every path goes through a [`FsRoot`], so that tests can use their own file tree. A reader does not read the clock.
//! The caller passes the time for the sample and the monotonic time for computing rates.
//!
//! The producer can also measure the containers of a container engine, such as Docker. It uses the same rules for them,
//! and reads files that are kept open (`kernel_file`, [`crate::docker`]). `self_usage` measures the producer itself.
//!
//! `file_systems` measures how full disks are. It is used by the disk collector, which is a separate process.
//!
//! Values are not smoothed. Each one describes the time since the last measurement.
#![expect(clippy::disallowed_methods, reason = "/proc and cgroups are files")]

pub(crate) mod cgroup;
pub(crate) mod counters;
pub(crate) mod cpu;
pub(crate) mod devices;
pub(crate) mod disk;
pub(crate) mod file_systems;
pub(crate) mod kernel_file;
pub(crate) mod memory;
pub(crate) mod network;
pub(crate) mod self_usage;
pub(crate) mod system;
mod zfs;

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use aklight_common::clock::SharedClock;

/// The initial size of the read buffer. Most of the kernel's files fit into it and are read at once.
const READ_BUFFER_BYTES: usize = 4096;

/// The time of a measurement, on the wall clock and on the monotonic clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockReading {
    /// The Unix time in milliseconds, for the sample.
    pub wall_ms: u64,
    /// The monotonic time in microseconds, for computing rates.
    pub monotonic_us: u64,
}

impl ClockReading {
    pub(crate) fn now(clock: &SharedClock) -> Self {
        Self {
            wall_ms: clock.wall_ms(),
            monotonic_us: clock.monotonic_us(),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("{path} cannot be read")]
    Unreadable {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{path} contains no {expected}")]
    InvalidContent {
        path: PathBuf,
        expected: &'static str,
    },
}

/// The root of the file tree to read. This is normally `/`. In a container it can be the directory where the host's
/// files are mounted, and in a test it is the test's directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FsRoot(PathBuf);

impl FsRoot {
    /// The host's own file system.
    pub(crate) fn system() -> Self {
        Self(PathBuf::from("/"))
    }

    /// Returns a root that treats `dir` as `/`.
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        Self(dir.to_owned())
    }

    /// Converts an absolute path into the corresponding path below this root.
    pub(crate) fn path(&self, absolute: &Path) -> PathBuf {
        self.0.join(absolute.strip_prefix("/").unwrap_or(absolute))
    }

    /// Returns the host name from `/etc/hostname` below this root. Returns `None` if this root is `/`, which means that
    /// the host's files are not mounted in a separate directory.
    pub(crate) fn host_name(&self) -> Option<String> {
        if self.0 == Path::new("/") {
            return None;
        }
        let name = std::fs::read_to_string(self.path(Path::new("/etc/hostname"))).ok()?;
        Some(name.trim().to_owned()).filter(|name| !name.is_empty())
    }

    pub(crate) fn exists(&self, absolute: &Path) -> bool {
        self.path(absolute).exists()
    }

    /// Returns the inode number of a file. It identifies the file within its file system, whatever path leads to it.
    pub(crate) fn inode(&self, absolute: impl AsRef<Path>) -> Option<u64> {
        std::fs::metadata(self.path(absolute.as_ref()))
            .ok()
            .map(|file| file.ino())
    }

    /// The names of the directories in a directory.
    pub(crate) fn subdirs(&self, absolute: &Path) -> Vec<String> {
        let Ok(entries) = std::fs::read_dir(self.path(absolute)) else {
            return Vec::new();
        };
        let dir_name = |entry: std::fs::DirEntry| {
            // Symbolic links are followed, because `cpuacct` is often a link to `cpu,cpuacct`.
            let kind = entry.file_type().ok()?;
            let is_dir = kind.is_dir() || (kind.is_symlink() && entry.path().is_dir());
            if !is_dir {
                return None;
            }
            entry.file_name().into_string().ok()
        };
        entries.filter_map(|entry| dir_name(entry.ok()?)).collect()
    }

    /// Reads the text of a file.
    ///
    /// # Errors
    /// When the file does not exist, may not be read, or is not text.
    pub(crate) fn read(&self, absolute: impl AsRef<Path>) -> Result<String, ReadError> {
        let path = self.path(absolute.as_ref());
        // The buffer is allocated in advance, because the kernel's files report no size. `read_to_string` would
        // otherwise start with reads of only 32 bytes.
        let mut text = String::with_capacity(READ_BUFFER_BYTES);
        File::open(&path)
            .and_then(|mut file| file.read_to_string(&mut text))
            .map_err(|source| ReadError::Unreadable { path, source })?;
        Ok(text)
    }

    fn invalid_content(&self, absolute: impl AsRef<Path>, expected: &'static str) -> ReadError {
        ReadError::InvalidContent {
            path: self.path(absolute.as_ref()),
            expected,
        }
    }
}

/// Returns the number after `name` in a file of `name value` lines, such as `memory.stat`, `cpu.stat` or
/// `meminfo`. For `meminfo`, `name` must include the colon.
pub(crate) fn parse_value(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut fields = line.split_ascii_whitespace();
        if fields.next()? != name {
            return None;
        }
        fields.next()?.parse().ok()
    })
}

/// Returns `part` in percent of `whole`, or 0 if `whole` is 0.
#[expect(
    clippy::cast_precision_loss,
    reason = "2^53 bytes are 8 PiB; a percentage needs no more"
)]
pub(crate) fn percent(part: u64, whole: u64) -> f64 {
    if whole == 0 {
        0.0
    } else {
        part as f64 / whole as f64 * 100.0
    }
}

#[cfg(test)]
pub(crate) mod fixture {
    use std::fs;
    use std::path::Path;

    use super::cgroup::{CgroupLayout, ProcessCgroups};
    use super::{ClockReading, FsRoot};

    pub(crate) const NO_CGROUPS: ProcessCgroups = ProcessCgroups {
        layout: CgroupLayout::Absent,
        is_container: false,
        cpu: None,
        cpuacct: None,
        cpuset: None,
        memory: None,
        blkio: None,
    };

    pub(crate) fn at(seconds: u64) -> ClockReading {
        ClockReading {
            wall_ms: seconds * 1000,
            monotonic_us: seconds * 1_000_000,
        }
    }

    /// A directory of files that represents a host.
    pub(crate) struct FakeFs {
        dir: tempfile::TempDir,
    }

    impl FakeFs {
        pub(crate) fn new(files: &[(&str, &str)]) -> Self {
            let tree = Self {
                dir: tempfile::tempdir().expect("a directory"),
            };
            for (path, text) in files {
                tree.put(path, text);
            }
            tree
        }

        pub(crate) fn put(&self, path: &str, text: &str) {
            let path = self.root().path(Path::new(path));
            fs::create_dir_all(path.parent().expect("a directory")).expect("made");
            fs::write(path, text).expect("written");
        }

        pub(crate) fn remove(&self, path: &str) {
            fs::remove_file(self.root().path(Path::new(path))).expect("removed");
        }

        pub(crate) fn root(&self) -> FsRoot {
            FsRoot::new(self.dir.path())
        }
    }
}
