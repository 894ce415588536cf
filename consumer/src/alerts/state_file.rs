//! The state file `DIR/{id}.offsets`, in which a consumer keeps its state between runs. A write replaces a small
//! file, and appends what has changed to a large one.
//!
//! If the file is corrupt, the consumer renames it and reports an error that says what to do. A corrupt file is never
//! removed. At the next start, the consumer continues at the offsets that the broker has stored.
#![expect(clippy::disallowed_methods, reason = "the consumer's state file")]

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};

use super::ConsumerState;
use super::encoding::{DecodeError, StateUpdate, WrittenState, decode, encode};

/// A file below this size, in bytes, is always replaced. It has the state of about a thousand containers.
const UPDATED_BYTES_MIN: usize = 256 << 10;

/// Why the state file of a consumer cannot be opened or written.
#[derive(Debug, thiserror::Error)]
pub enum StateFileError {
    #[error("cannot create the directory {}: choose another with --offsets-dir, or let this user write there", path.display())]
    CreateDir { path: PathBuf, source: io::Error },
    #[error("cannot read {}: let this user read it, or choose another directory with --offsets-dir", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot write {}: is the disk full, or the directory not writable for this user?", path.display())]
    Write { path: PathBuf, source: io::Error },
    #[error(
        "{} is corrupt ({source}) and was moved to {}. Start again to continue at the \
         position that the broker knows, which may repeat alerts of the last seconds; or repair \
         the file, end it with the line 'end|edited', and move it back", path.display(), moved_to.display()
    )]
    Corrupt {
        path: PathBuf,
        moved_to: PathBuf,
        source: DecodeError,
    },
    #[error("{} was written by another version of AKLight: run that version, or choose another directory with --offsets-dir", path.display())]
    OtherVersion { path: PathBuf, source: DecodeError },
    /// Another process holds the lock file `path`.
    #[error("another consumer '{consumer}' already uses {}: give this one another --id", path.display())]
    InUse { consumer: String, path: PathBuf },
    #[error("{} belongs to the consumer '{owner}': use --id {owner}, or another --offsets-dir", path.display())]
    WrongOwner { path: PathBuf, owner: String },
}

/// Whether the file `name` in `dir` was created by a consumer. A consumer creates a state file (which is renamed if it
/// is found corrupt) and a lock file. Other programs have files named `*.lock` too, so a lock file
/// is accepted only if the matching state file is in the directory.
pub(crate) fn is_consumer_file(dir: &Path, name: &str) -> bool {
    let consumer = name.strip_suffix(".lock");
    name.split('.').skip(1).any(|part| part == "offsets")
        || consumer.is_some_and(|consumer| path(dir, consumer).exists())
}

fn path(dir: &Path, consumer: &str) -> PathBuf {
    dir.join(format!("{consumer}.offsets"))
}

/// Returns the file in which the watchdog saves an open incident.
pub(crate) fn watchdog_path(dir: &Path, consumer: &str) -> PathBuf {
    dir.join(format!("{consumer}.offsets.watchdog"))
}

pub(crate) fn read_companion(path: &Path) -> io::Result<Vec<u8>> {
    std::fs::read(path)
}

/// Replaces a file that is kept beside the state file, or removes it if there is no content.
pub(crate) fn write_companion(path: &Path, content: Option<&[u8]>) -> io::Result<()> {
    let Some(content) = content else {
        return if path.exists() {
            std::fs::remove_file(path)
        } else {
            Ok(())
        };
    };
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir)?;
    }
    aklight_app::atomic_file::write(path, content)
}

/// The state file of a consumer.
#[derive(Debug)]
pub struct StateFile {
    path: PathBuf,
    /// The lock, which is held until this value is dropped or the process ends. A separate file is locked, because each
    /// write replaces the state file with a new one.
    _lock: Flock<File>,
    /// Set while updates can be appended.
    written: Option<WrittenState>,
    /// How many more bytes may be appended. After as many as the state has, the file is replaced.
    update_bytes_left: usize,
}

impl StateFile {
    /// Opens the state file of `consumer` in `dir` and reads it. Creates the directory and an empty state file if they
    /// do not exist. As a result, an unwritable directory is noticed at startup instead of at the first alert.
    ///
    /// # Errors
    /// If the file cannot be read or created, is corrupt or in use, or is of another consumer or format version.
    pub fn open(
        dir: &Path,
        consumer: &str,
        now_ms: u64,
    ) -> Result<(Self, ConsumerState), StateFileError> {
        std::fs::create_dir_all(dir).map_err(|source| StateFileError::CreateDir {
            path: dir.to_owned(),
            source,
        })?;
        let path = path(dir, consumer);
        let mut store = Self {
            path,
            _lock: lock(dir, consumer)?,
            written: None,
            update_bytes_left: 0,
        };
        let content = match std::fs::read(&store.path) {
            Ok(content) => content,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let state = ConsumerState::new(consumer, now_ms);
                store.write(&state)?;
                return Ok((store, state));
            }
            Err(source) => {
                return Err(StateFileError::Read {
                    path: store.path,
                    source,
                });
            }
        };

        match decode(&content) {
            Ok(state) if state.consumer == consumer => Ok((store, state)),
            Ok(state) => Err(StateFileError::WrongOwner {
                path: store.path,
                owner: state.consumer,
            }),
            Err(source @ DecodeError::Version(_)) => Err(StateFileError::OtherVersion {
                path: store.path,
                source,
            }),
            Err(source) => Err(store.quarantine(source, now_ms)),
        }
    }

    /// Stores a state, durably.
    ///
    /// # Errors
    /// If the file cannot be written. It then still has the previous state, or this one.
    pub fn write(&mut self, state: &ConsumerState) -> Result<(), StateFileError> {
        // After a failure, the end of the file is unknown, so it is replaced.
        if let Some(mut written) = self.written.take() {
            let update = written.update(state);
            if update.lines.len() <= self.update_bytes_left && self.append(&update).is_ok() {
                self.update_bytes_left -= update.lines.len();
                self.written = Some(written);
                return Ok(());
            }
        }

        let content = encode(state);
        aklight_app::atomic_file::write(&self.path, &content).map_err(|source| {
            StateFileError::Write {
                path: self.path.clone(),
                source,
            }
        })?;
        if content.len() >= UPDATED_BYTES_MIN {
            self.written = Some(WrittenState::new(&content));
            self.update_bytes_left = content.len();
        }
        Ok(())
    }

    /// The last line is written after the others are durable, so a wrong checksum always means corruption.
    fn append(&self, update: &StateUpdate) -> io::Result<()> {
        let mut file = OpenOptions::new().append(true).open(&self.path)?;
        for text in [&update.lines, &update.end] {
            file.write_all(text.as_bytes())?;
            file.sync_data()?;
        }
        Ok(())
    }

    fn quarantine(self, cause: DecodeError, now_ms: u64) -> StateFileError {
        let mut moved_to = self.path.clone().into_os_string();
        moved_to.push(format!(".damaged-{now_ms}"));
        let moved_to = PathBuf::from(moved_to);
        match std::fs::rename(&self.path, &moved_to) {
            Ok(()) => StateFileError::Corrupt {
                path: self.path,
                moved_to,
                source: cause,
            },
            Err(source) => StateFileError::Write {
                path: moved_to,
                source,
            },
        }
    }
}

/// Locks the state of a consumer, because two consumers with the same id would overwrite each other's state file.
fn lock(dir: &Path, consumer: &str) -> Result<Flock<File>, StateFileError> {
    let path = dir.join(format!("{consumer}.lock"));
    let write_error = |source| StateFileError::Write {
        path: path.clone(),
        source,
    };
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(write_error)?;
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(lock) => Ok(lock),
        Err((_, Errno::EWOULDBLOCK)) => Err(StateFileError::InUse {
            consumer: consumer.to_owned(),
            path,
        }),
        Err((_, errno)) => Err(write_error(errno.into())),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use aklight_common::{Offset, PartitionId};

    use super::*;
    use crate::alerts::encoding::tests::example_state;
    use crate::alerts::state::AlertState;

    #[test]
    fn the_state_persists_and_belongs_to_one_consumer() {
        let dir = tempfile::tempdir().expect("a directory");
        let nested = dir.path().join("a/b");
        let (mut store, fresh) = StateFile::open(&nested, "consumer1", 5).expect("opened");
        assert_eq!(fresh, ConsumerState::new("consumer1", 5));

        store.write(&example_state()).expect("written");
        let error = StateFile::open(&nested, "consumer1", 6).expect_err("in use");
        assert!(error.to_string().contains("already uses"), "{error}");
        drop(store);
        let (_, read) = StateFile::open(&nested, "consumer1", 6).expect("opened again");
        assert_eq!(read, example_state());

        std::fs::rename(
            nested.join("consumer1.offsets"),
            nested.join("other.offsets"),
        )
        .expect("moved");
        let error = StateFile::open(&nested, "other", 6).expect_err("foreign");
        assert!(error.to_string().contains("--id consumer1"), "{error}");
    }

    #[test]
    fn a_large_file_gets_only_the_changes_and_survives_an_interrupted_update() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("consumer1.offsets");
        let read = || decode(&std::fs::read(&path).expect("it exists"));
        let size = || std::fs::metadata(&path).expect("it exists").len();
        let (mut store, _) = StateFile::open(dir.path(), "consumer1", 5).expect("opened");
        let mut state = example_state();
        let example = state.alert_states[0].clone();
        state
            .alert_states
            .extend((0..3000).map(|number| AlertState {
                topic: format!("metrics/{number}"),
                ..example.clone()
            }));
        store.write(&state).expect("written");
        let first_size = size();

        let removed = state.alert_states.remove(7);
        state.silences.clear();
        state.reset_partition(PartitionId(0), Offset(0));
        store.write(&state).expect("written");
        assert_eq!(read(), Ok(state.clone()));
        let second_size = size() as usize;
        assert!((first_size..first_size + 5000).contains(&size()));

        let before = state.clone();
        state.alert_states.push(removed);
        state.next_notification_id += 1;
        store.write(&state).expect("written");
        let has_same_states = |read: &ConsumerState| {
            read.alert_states.len() == state.alert_states.len()
                && read
                    .alert_states
                    .iter()
                    .any(|alert| Some(alert) == state.alert_states.last())
        };
        assert!(has_same_states(&read().expect("valid")));

        let mut content = std::fs::read(&path).expect("it exists");
        for length in [second_size + 1, content.len() - 13, content.len() - 1] {
            assert_eq!(decode(&content[..length]), Ok(before.clone()), "{length}");
        }
        content[second_size + 20] ^= 1;
        assert_eq!(decode(&content), Err(DecodeError::Checksum));

        // The file does not grow without a limit.
        store.update_bytes_left = 100;
        store.write(&state).expect("written");
        assert!(size() <= first_size);
    }

    /// A child that another thread is starting has a copy of every descriptor until it calls `exec`.
    #[test]
    fn the_lock_is_released_although_its_descriptor_has_a_copy() {
        let dir = tempfile::tempdir().expect("a directory");
        let held = lock(dir.path(), "c").expect("locked");
        let _inherited = held.try_clone().expect("a copy");

        drop(held);
        StateFile::open(dir.path(), "c", 1).expect("the lock is free");
    }

    #[test]
    fn a_corrupt_file_is_quarantined_and_the_next_start_succeeds() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("c.offsets");
        std::fs::write(&path, b"AKLIGHT-CONSUMER|1\nconsumer|c\nend|00000000\n").expect("written");
        let error = StateFile::open(dir.path(), "c", 77).expect_err("corrupt");
        let text = error.to_string();
        assert!(
            text.contains("c.offsets.damaged-77") && text.contains("Start again"),
            "{text}"
        );
        assert!(dir.path().join("c.offsets.damaged-77").exists());
        StateFile::open(dir.path(), "c", 78).expect("opened");
    }

    #[test]
    fn a_file_of_another_version_is_refused_and_left_unchanged() {
        for version in [3, 99] {
            let dir = tempfile::tempdir().expect("a directory");
            let path = dir.path().join("c.offsets");
            let content = format!("AKLIGHT-CONSUMER|{version}\nconsumer|c\nend|edited\n");
            std::fs::write(&path, &content).expect("written");

            let error = StateFile::open(dir.path(), "c", 1).expect_err("refused");

            assert_matches!(error, StateFileError::OtherVersion { .. }, "{error}");
            assert_eq!(std::fs::read_to_string(&path).expect("read"), content);
        }
    }

    #[test]
    fn a_directory_that_cannot_be_created_is_reported() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("file");
        std::fs::write(&file, b"").expect("written");
        let error = StateFile::open(&file.join("sub"), "c", 1).expect_err("not a directory");
        assert!(error.to_string().contains("--offsets-dir"), "{error}");
    }
}
