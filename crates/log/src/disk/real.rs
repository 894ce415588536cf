//! The host's file system. No other file of this crate uses `std::fs`.
#![expect(
    clippy::disallowed_methods,
    reason = "the Disk that is passed to all other code"
)]

use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, Flock, FlockArg, PosixFadviseAdvice, posix_fadvise};
use nix::unistd::{Whence, lseek};

use super::{Disk, DiskFile, DiskLock};

/// The host's file system.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDisk;

impl RealDisk {
    /// Returns the disk as the shared trait object that a log takes.
    #[must_use]
    pub fn shared() -> Arc<dyn Disk> {
        Arc::new(Self)
    }
}

/// Returns the size in bytes of the disk that holds a path. The path need not exist yet.
///
/// # Errors
/// Returns the file system's error.
pub fn disk_bytes(path: &Path) -> io::Result<u64> {
    let mut ancestors = path.ancestors().map(|path| {
        if path == Path::new("") {
            Path::new(".")
        } else {
            path
        }
    });
    let existing = ancestors
        .find(|path| path.exists())
        .unwrap_or(Path::new("/"));
    let stat = nix::sys::statvfs::statvfs(existing)?;
    #[expect(
        clippy::useless_conversion,
        reason = "the types differ between platforms"
    )]
    Ok(u64::from(stat.blocks()).saturating_mul(u64::from(stat.fragment_size())))
}

impl Disk for RealDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        fs::create_dir_all(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            // Names that are not UTF-8 are skipped, because the log creates no such files.
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        Ok(Arc::new(RealFile(file)))
    }

    fn open_read(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(RealFile(File::open(path)?)))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(path)?;
        Ok(Arc::new(RealFile(file)))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        fs::remove_dir(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        let stat = nix::sys::statvfs::statvfs(dir)?;
        // `c_ulong` is 32 bits wide on some targets.
        #[expect(
            clippy::useless_conversion,
            reason = "the types differ between platforms"
        )]
        Ok(u64::from(stat.blocks_available()).saturating_mul(u64::from(stat.fragment_size())))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)?;
        let lock =
            Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| errno)?;
        Ok(Box::new(lock))
    }
}

// `Flock` unlocks when it is dropped. Closing is not enough: a child that another thread is starting has a copy of the
// descriptor (flock(2)).
impl DiskLock for Flock<File> {}

struct RealFile(File);

impl DiskFile for RealFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.0.read_at(buffer, position)
    }

    fn seek_data(&self, position: u64) -> io::Result<Option<u64>> {
        let from = i64::try_from(position).map_err(|_| io::ErrorKind::FileTooLarge)?;
        match lseek(&self.0, from, Whence::SeekData) {
            Ok(data) => Ok(Some(u64::try_from(data).unwrap_or(position))),
            Err(Errno::ENXIO) => Ok(None),
            // The file system cannot report where data begins, so the caller must read from `position`.
            Err(_) => Ok(Some(position)),
        }
    }

    fn evict_cache(&self) {
        // This is only a hint to the system. If it fails, the next read may be served from memory.
        let _ = posix_fadvise(&self.0, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
    }

    fn write_at(&self, parts: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        let position = i64::try_from(position).map_err(|_| io::ErrorKind::FileTooLarge)?;
        Ok(nix::sys::uio::pwritev(&self.0, parts, position)?)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn set_size(&self, bytes: u64) -> io::Result<()> {
        self.0.set_len(bytes)
    }

    fn preallocate(&self, from: u64, bytes: u64) -> io::Result<()> {
        let too_large = |_| io::ErrorKind::FileTooLarge;
        let from = i64::try_from(from).map_err(too_large)?;
        let bytes = i64::try_from(bytes).map_err(too_large)?;
        nix::fcntl::fallocate(&self.0, FallocateFlags::empty(), from, bytes)?;
        Ok(())
    }

    fn initialize(&self, from: u64, bytes: usize) -> io::Result<()> {
        self.0.write_all_at(&vec![0; bytes], from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_is_released_although_its_descriptor_has_a_copy() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let copy = file.as_file().try_clone().expect("a copy");
        let lock = Flock::lock(copy, FlockArg::LockExclusive).expect("locked");
        let error = RealDisk.lock(file.path()).err().expect("it is locked");
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        drop(lock);
        assert!(RealDisk.lock(file.path()).is_ok());
    }

    #[test]
    fn seek_data_skips_preallocated_space_but_not_written_data() {
        const MIB: u64 = 1 << 20;

        let dir = tempfile::tempdir().expect("a directory");
        let file = RealDisk.create(&dir.path().join("file")).expect("created");
        file.write_at(&[IoSlice::new(b"begin")], 0)
            .expect("written");
        if file.preallocate(5, 4 * MIB).is_err() {
            file.set_size(4 * MIB + 5).expect("longer");
        }

        let page = |position: Option<u64>| position.map(|position| position / 4096);
        assert_eq!(page(file.seek_data(0).expect("seek")), Some(0));
        // On a file system without sparse files, `seek_data` returns the position that was passed in.
        let next_data = file.seek_data(MIB).expect("seek");
        assert!(
            next_data.is_none_or(|position| position == MIB),
            "{next_data:?}"
        );

        file.write_at(&[IoSlice::new(b"x")], 3 * MIB)
            .expect("written");
        let found = file
            .seek_data(MIB)
            .expect("seek")
            .expect("there is something");
        assert!((MIB..=3 * MIB).contains(&found), "{found}");
        assert_eq!(file.seek_data(5 * MIB).expect("seek"), None);
    }
}
