//! The state file `DIR/{id}.offsets`, in which a consumer keeps its state between runs. Every write
//! replaces the whole file.
//!
//! If the file is damaged, the consumer renames it and reports an error that says what to do.
//! A damaged file is never removed. At the next start, the consumer continues at the offsets that the
//! broker has stored.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use super::Memory;
use super::encoding::{DecodeError, decode, encode};

/// Why the state file of a consumer cannot be opened or written.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The folder cannot be created.
    #[error("cannot create the folder {}: choose another with --offsets-dir, or let this user write there", path.display())]
    Folder {
        /// The folder.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The file exists but cannot be read.
    #[error("cannot read {}: let this user read it, or choose another folder with --offsets-dir", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The file cannot be written.
    #[error("cannot write {}: is the disk full, or the folder not writable for this user?", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The file is damaged.
    #[error(
        "{} is damaged ({source}) and was set aside as {}. Start again to continue at the \
         position that the broker knows, which may repeat alerts of the last seconds; or repair \
         the file, end it with the line 'end|edited', and move it back", path.display(), aside.display()
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The new path of the damaged file.
        aside: PathBuf,
        /// The damage that was found in the file.
        source: DecodeError,
    },
    /// Another process uses the file.
    #[error("another consumer '{consumer}' already uses {}: give this one another --id", path.display())]
    InUse {
        /// The id of the consumer.
        consumer: String,
        /// The path of the lock file.
        path: PathBuf,
    },
    /// The file belongs to another consumer.
    #[error("{} belongs to the consumer '{owner}': use --id {owner}, or another --offsets-dir", path.display())]
    Foreign {
        /// The file.
        path: PathBuf,
        /// The id of the consumer that the file belongs to.
        owner: String,
    },
}

/// Whether the file `name` in `folder` was created by a consumer. A consumer creates a state file (which is renamed if
/// it is found damaged), a lock file, and a file of undelivered messages. Other programs have files named `*.lock` too,
/// so a lock file is accepted only if the matching state file is in the folder.
#[must_use]
pub fn is_ours(folder: &Path, name: &str) -> bool {
    let consumer = name.strip_suffix(".lock");
    name.starts_with("alerts.dead")
        || name.split('.').skip(1).any(|part| part == "offsets")
        || consumer.is_some_and(|consumer| path(folder, consumer).exists())
}

/// Reads the stored state of a consumer without locking its file; `None` if the file cannot be read.
#[must_use]
pub fn look(folder: &Path, consumer: &str) -> Option<Memory> {
    decode(&std::fs::read(path(folder, consumer)).ok()?).ok()
}

fn path(folder: &Path, consumer: &str) -> PathBuf {
    folder.join(format!("{consumer}.offsets"))
}

/// Returns the file in which the watchdog saves an open incident.
pub(crate) fn watchdog_path(folder: &Path, consumer: &str) -> PathBuf {
    folder.join(format!("{consumer}.offsets.watchdog"))
}

/// Reads the watchdog's file.
pub(crate) fn read_watchdog(path: &Path) -> io::Result<Vec<u8>> {
    std::fs::read(path)
}

/// Replaces the watchdog's file, or removes it if there is no content.
pub(crate) fn write_watchdog(path: &Path, content: Option<&[u8]>) -> io::Result<()> {
    let Some(content) = content else {
        return if path.exists() { std::fs::remove_file(path) } else { Ok(()) };
    };
    path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    aklight_common::atomic_file::write(path, content)
}

/// The state file of a consumer.
#[derive(Debug)]
pub struct Store {
    path: PathBuf,
    /// The lock, which is held until the process exits or is killed. A separate file is locked, because each
    /// write replaces the state file with a new one.
    _lock: File,
}

impl Store {
    /// Opens the state file of `consumer` in `folder` and reads it. Creates the folder and an empty state
    /// file if they do not exist. As a result, an unwritable folder is noticed at startup instead of at the
    /// first alert.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn open(folder: &Path, consumer: &str, now_ms: u64) -> Result<(Self, Memory), StoreError> {
        std::fs::create_dir_all(folder)
            .map_err(|source| StoreError::Folder { path: folder.to_owned(), source })?;
        let path = path(folder, consumer);
        let store = Self { path, _lock: lock(folder, consumer)? };
        let content = match std::fs::read(&store.path) {
            Ok(content) => content,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let memory = Memory::new(consumer, now_ms);
                store.write(&memory)?;
                return Ok((store, memory));
            }
            Err(source) => return Err(StoreError::Read { path: store.path, source }),
        };
        match decode(&content) {
            Ok(memory) if memory.consumer == consumer => Ok((store, memory)),
            Ok(memory) => Err(StoreError::Foreign { path: store.path, owner: memory.consumer }),
            Err(source) => Err(store.set_aside(source, now_ms)),
        }
    }

    /// Replaces the state file, durably.
    ///
    /// # Errors
    /// [`StoreError::Write`]; the old file is then still there.
    pub fn write(&self, memory: &Memory) -> Result<(), StoreError> {
        aklight_common::atomic_file::write(&self.path, &encode(memory))
            .map_err(|source| StoreError::Write { path: self.path.clone(), source })
    }

    fn set_aside(self, damage: DecodeError, now_ms: u64) -> StoreError {
        let mut aside = self.path.clone().into_os_string();
        aside.push(format!(".damaged-{now_ms}"));
        let aside = PathBuf::from(aside);
        match std::fs::rename(&self.path, &aside) {
            Ok(()) => StoreError::Damaged { path: self.path, aside, source: damage },
            Err(source) => StoreError::Write { path: aside, source },
        }
    }
}

/// Locks the state of a consumer, because two consumers with the same id would overwrite each other's state file.
fn lock(folder: &Path, consumer: &str) -> Result<File, StoreError> {
    let path = folder.join(format!("{consumer}.lock"));
    let unwritable = |source| StoreError::Write { path: path.clone(), source };
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(unwritable)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            Err(StoreError::InUse { consumer: consumer.to_owned(), path })
        }
        Err(TryLockError::Error(source)) => Err(unwritable(source)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alerts::encoding::tests::full;

    #[test]
    fn a_memory_survives_and_belongs_to_its_consumer() {
        let folder = tempfile::tempdir().expect("a folder");
        let deep = folder.path().join("a/b");
        let (store, fresh) = Store::open(&deep, "consumer1", 5).expect("opened");
        assert_eq!(fresh, Memory::new("consumer1", 5));
        store.write(&full()).expect("written");
        let error = Store::open(&deep, "consumer1", 6).expect_err("in use");
        assert!(error.to_string().contains("already uses"), "{error}");
        drop(store);
        let (_, read) = Store::open(&deep, "consumer1", 6).expect("opened again");
        assert_eq!(read, full());
        std::fs::rename(deep.join("consumer1.offsets"), deep.join("other.offsets")).expect("moved");
        let error = Store::open(&deep, "other", 6).expect_err("foreign");
        assert!(error.to_string().contains("--id consumer1"), "{error}");
    }

    #[test]
    fn a_damaged_file_is_set_aside_with_what_to_do_and_the_next_start_goes_on() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("c.offsets");
        std::fs::write(&path, b"AKLIGHT-CONSUMER|1\nconsumer|c\nend|00000000\n").expect("written");
        let error = Store::open(folder.path(), "c", 77).expect_err("damaged");
        let text = error.to_string();
        assert!(text.contains("c.offsets.damaged-77") && text.contains("Start again"), "{text}");
        assert!(folder.path().join("c.offsets.damaged-77").exists());
        Store::open(folder.path(), "c", 78).expect("goes on");
    }

    #[test]
    fn a_folder_that_cannot_be_made_is_named() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("file");
        std::fs::write(&file, b"").expect("written");
        let error = Store::open(&file.join("sub"), "c", 1).expect_err("no folder");
        assert!(error.to_string().contains("--offsets-dir"), "{error}");
    }
}
