//! A small disk for one broker: a tmpfs that is used to cause disk-full errors. A large file (the
//! ballast file) fills the disk completely, and deleting the file frees the space again.
//!
//! The disk is mounted in a mount namespace that only this process and the brokers share. The kernel
//! unmounts it when the last of these processes ends, for whatever reason. Mounting the disk needs root
//! (CAP_SYS_ADMIN). Without root, the run reports this and continues without disk-full faults.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};

/// The number of bytes in each write to the file that fills the disk. The writes get smaller when the
/// disk is almost full.
const CHUNK_BYTES: usize = 1 << 20;

/// A disk that is small enough to be filled, mounted on the directory of a broker.
pub struct SmallDisk {
    dir: PathBuf,
    ballast: PathBuf,
}

impl SmallDisk {
    /// Mounts a disk of `bytes` on a directory. Must be called while this process has only one thread, and before the
    /// brokers are started.
    ///
    /// # Errors
    /// The reason why the disk cannot be mounted.
    pub fn mount(dir: &Path, bytes: u64) -> Result<Self, String> {
        let failed = |what: &str| {
            let what = what.to_owned();
            move |error: Errno| format!("{what}: {}", error.desc())
        };
        unshare(CloneFlags::CLONE_NEWNS).map_err(failed(
            "a mount namespace cannot be created (only root may do this)",
        ))?;

        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)
            .map_err(failed("mounts cannot be made private"))?;
        let options = format!("size={bytes},mode=0700");
        let tmpfs = Some("tmpfs");
        mount(
            tmpfs,
            dir,
            tmpfs,
            MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
            Some(options.as_str()),
        )
        .map_err(failed("tmpfs cannot be mounted"))?;
        Ok(Self {
            dir: dir.to_owned(),
            ballast: dir.join("ballast"),
        })
    }

    /// Fills the disk completely. Returns the number of bytes that were written.
    ///
    /// # Errors
    /// When the ballast file cannot be created.
    pub fn fill(&self) -> Result<u64, String> {
        let opened = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&self.ballast);
        let mut file = opened.map_err(|error| format!("the disk cannot be filled: {error}"))?;
        let mut chunk = vec![0_u8; CHUNK_BYTES];
        let mut filled = 0;
        while !chunk.is_empty() {
            match file.write(&chunk) {
                Ok(written) => filled += written as u64,
                // A chunk of this size does not fit, but half of it may.
                Err(_) => chunk.truncate(chunk.len() / 2),
            }
        }
        Ok(filled)
    }

    /// Deletes the file that fills the disk. Does nothing if the disk is not filled.
    pub fn free(&self) {
        // An error is ignored, because the file does not exist if the disk was never filled.
        let _ = fs::remove_file(&self.ballast);
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // If a file on the disk is still open, the disk is removed when that file is closed.
        let _ = umount2(&self.dir, MntFlags::MNT_DETACH);
    }
}

/// Copies a directory recursively.
///
/// # Errors
/// When a file cannot be read or written.
pub fn copy_dir(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
