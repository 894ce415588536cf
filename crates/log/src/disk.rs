//! The file system abstraction of the log: traits for directories and files.
//!
//! [`RealDisk`] is the only place where this crate uses the file system. [`MemoryDisk`] keeps files in memory and
//! supports fault injection. It knows which bytes and directory entries were synced, so a simulated crash loses exactly
//! what a real crash may lose.
//!
//! A disk guarantees little. A write may be short. Written bytes may be lost until [`DiskFile::sync`] has returned, and
//! directory entries may be lost until [`Disk::sync_dir`] has returned. The log handles everything else.

mod memory;
mod real;

use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::Arc;

pub use memory::{DiskOp, MemoryDisk};
pub use real::{RealDisk, disk_bytes};

/// The maximum number of parts that one call of `pwritev` can write: Linux's `IOV_MAX`.
const PARTS_MAX: usize = 1024;

/// The operations on directories and files.
pub trait Disk: Send + Sync + 'static {
    /// Creates a directory and its missing parents. An existing directory is not an error.
    ///
    /// # Errors
    /// Returns the file system's error.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Returns the names of the files and subdirectories in a directory, in no particular order.
    ///
    /// # Errors
    /// Returns the file system's error.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Opens an existing file for reading and writing.
    ///
    /// # Errors
    /// Returns the file system's error; `NotFound` if the file does not exist.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Opens an existing file for reading only. The process need not have permission to write it.
    ///
    /// # Errors
    /// Returns the file system's error; `NotFound` if the file does not exist.
    fn open_read(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.open(path)
    }

    /// Creates an empty file. An existing file is replaced.
    ///
    /// # Errors
    /// Returns the file system's error.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Removes a file.
    ///
    /// # Errors
    /// Returns the file system's error.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Removes an empty directory.
    ///
    /// # Errors
    /// Returns the file system's error; `DirectoryNotEmpty` if the directory holds a file.
    fn remove_dir(&self, dir: &Path) -> io::Result<()>;

    /// Renames a file. An existing file with the new name is replaced.
    ///
    /// # Errors
    /// Returns the file system's error.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Makes creations, removals and renames in a directory durable.
    ///
    /// # Errors
    /// Returns the file system's error.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Returns how many bytes this process could still write below a directory.
    ///
    /// # Errors
    /// Returns the file system's error.
    fn free_bytes(&self, dir: &Path) -> io::Result<u64>;

    /// Locks a lock file until the returned guard is dropped.
    ///
    /// # Errors
    /// `WouldBlock` if the file is already locked.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>>;
}

/// A lock that is held until it is dropped, or its process dies.
pub trait DiskLock: Send + Sync {}

/// An open file. Positions are explicit, so many threads can use one file.
pub trait DiskFile: Send + Sync {
    /// Returns the size of the file in bytes, including preallocated space.
    ///
    /// # Errors
    /// Returns the file system's error.
    fn size(&self) -> io::Result<u64>;

    /// Reads up to `buffer.len()` bytes at a position; fewer at the end of the file.
    ///
    /// # Errors
    /// Returns the file system's error.
    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize>;

    /// Returns the first position at or after `position` where non-zero bytes may begin; `None` if only zeros follow.
    /// If the disk cannot determine this, it returns `position`.
    ///
    /// # Errors
    /// Returns the file system's error.
    fn seek_data(&self, position: u64) -> io::Result<Option<u64>> {
        Ok(Some(position))
    }

    /// Drops the file from the page cache, so that the next read goes to the disk.
    fn evict_cache(&self) {}

    /// Does a vectored write, and returns how many bytes were written. The write may be short.
    ///
    /// # Errors
    /// Returns the file system's error.
    fn write_at(&self, parts: &[IoSlice<'_>], position: u64) -> io::Result<usize>;

    /// Makes the written bytes and the file's length durable.
    ///
    /// # Errors
    /// Returns the file system's error. Bytes written before may then be lost, even if a later sync succeeds.
    fn sync(&self) -> io::Result<()>;

    /// Truncates the file, or extends it with zeros.
    ///
    /// # Errors
    /// Returns the file system's error.
    fn set_size(&self, bytes: u64) -> io::Result<()>;

    /// Extends the file with zeros and allocates the disk space for them.
    ///
    /// # Errors
    /// Returns the file system's error. Some file systems do not support this.
    fn preallocate(&self, from: u64, bytes: u64) -> io::Result<()>;

    /// Writes zeros over preallocated space that has no data. This changes nothing that a reader sees, so a file that
    /// is not on a real disk ignores it.
    ///
    /// # Errors
    /// Returns the file system's error.
    fn initialize(&self, _from: u64, _bytes: usize) -> io::Result<()> {
        Ok(())
    }
}

/// Reads until `bytes` is full or the file ends. Returns the number of bytes read.
pub(crate) fn read_up_to(
    file: &dyn DiskFile,
    bytes: &mut [u8],
    position: u64,
) -> io::Result<usize> {
    let mut filled = 0;
    while filled < bytes.len() {
        match file.read_at(&mut bytes[filled..], position + filled as u64) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

/// Fills `buffer` from a position.
///
/// # Errors
/// Returns the file system's error; `UnexpectedEof` if the file is too short.
pub fn read_exact_at(file: &dyn DiskFile, buffer: &mut [u8], position: u64) -> io::Result<()> {
    if read_up_to(file, buffer, position)? < buffer.len() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(())
}

/// Reads all of a file that was just opened. Returns `None` if the file does not exist.
pub(crate) fn read_if_exists(opened: io::Result<Arc<dyn DiskFile>>) -> io::Result<Option<Vec<u8>>> {
    let file = match opened {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other?,
    };
    let mut bytes = vec![0; usize::try_from(file.size()?).map_err(io::Error::other)?];
    read_exact_at(&*file, &mut bytes, 0)?;
    Ok(Some(bytes))
}

/// Removes a file if it exists. The caller syncs the directory.
///
/// # Errors
/// Returns the file system's error.
pub fn remove_if_exists(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    ignore_not_found(disk.remove(path))
}

/// Durably removes a directory and its files, if it exists. It must have no subdirectories.
///
/// # Errors
/// Returns the file system's error. After an error or a crash, any of the files may remain: repeat the call.
pub fn remove_dir_all(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    ignore_not_found(remove_files_and_dir(disk, dir))?;

    // The parent is synced even if the directory is gone, because an earlier call may have failed at this step.
    let parent = dir.parent().filter(|parent| *parent != Path::new(""));
    ignore_not_found(disk.sync_dir(parent.unwrap_or(Path::new("."))))
}

fn remove_files_and_dir(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    for name in disk.list(dir)? {
        remove_if_exists(disk, &dir.join(name))?;
    }
    disk.sync_dir(dir)?;
    disk.remove_dir(dir)
}

fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Writes all parts, with as few vectored writes as possible.
///
/// # Errors
/// Returns the file system's error. Any part of the data may then be written.
pub fn write_all_at(
    file: &dyn DiskFile,
    mut parts: &mut [IoSlice<'_>],
    mut position: u64,
) -> io::Result<()> {
    IoSlice::advance_slices(&mut parts, 0);
    while !parts.is_empty() {
        let chunk = &parts[..parts.len().min(PARTS_MAX)];
        match file.write_at(chunk, position) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => {
                position += written as u64;
                IoSlice::advance_slices(&mut parts, written);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Atomically and durably replaces the file `name` in `dir` with the concatenation of `parts`.
///
/// # Errors
/// Returns the file system's error.
pub fn replace_file(disk: &dyn Disk, dir: &Path, name: &str, parts: &[&[u8]]) -> io::Result<()> {
    let temp_path = dir.join(format!("{name}.new"));
    let file = disk.create(&temp_path)?;
    let mut parts: Vec<_> = parts.iter().map(|part| IoSlice::new(part)).collect();
    write_all_at(&*file, &mut parts, 0)?;
    file.sync()?;
    disk.rename(&temp_path, &dir.join(name))?;
    disk.sync_dir(dir)
}
