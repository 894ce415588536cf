//! Dead letters: notifications that could not be delivered to users. Each is a JSON line in the file `DIR/alerts.dead`.
//!
//! A running consumer only appends to this file. `aklight alerts retry` first renames the file to
//! `alerts.dead.retrying`, so that a running consumer appends to a new file. Notifications that still cannot be
//! delivered are appended to the new file. Only then is the renamed file removed. If a retry is killed, the renamed
//! file stays, and the next retry begins with it.
//!
//! The file contains complete phone numbers, because a retry needs them. So only the owner of the file can read it.
#![expect(
    clippy::disallowed_methods,
    reason = "appends to the file of undelivered alerts"
)]

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use aklight_notify::PendingNotification;
use serde::{Deserialize, Serialize};

use super::encoding::{has_other_version, to_versioned_json};

/// The maximum size of `alerts.dead`, in bytes. This is enough for about ten thousand notifications.
const BYTES_MAX: u64 = 16 << 20;

/// A notification that could not be delivered.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DeadLetter {
    /// The time at which delivery was abandoned, in RFC 3339 format.
    pub at: String,
    /// The id of the consumer that abandoned the delivery.
    pub consumer: String,
    /// Why delivery was abandoned.
    pub reason: String,
    /// The notification that was not delivered.
    pub notification: PendingNotification,
}

/// The file of dead letters in a consumer's directory.
#[derive(Debug, Clone)]
pub struct DeadLetterFile {
    path: PathBuf,
}

/// Why dead letters cannot be stored or read.
#[derive(Debug, thiserror::Error)]
pub enum DeadLetterError {
    #[error("cannot {operation} {}: {source}", path.display())]
    Io {
        operation: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("{} is full: resend its notifications with `aklight alerts retry`, or move it away", path.display())]
    Full { path: PathBuf },
    #[error("{} holds notifications of another version of AKLight: resend them with that version, or move the file away", path.display())]
    OtherVersion { path: PathBuf },
    /// `line` counts from 1.
    #[error("line {line} of {} is not valid ({source}): remove it and retry", path.display())]
    Line {
        path: PathBuf,
        line: usize,
        source: serde_json::Error,
    },
}

fn io_error(operation: &'static str, path: &Path, source: io::Error) -> DeadLetterError {
    DeadLetterError::Io {
        operation,
        path: path.to_owned(),
        source,
    }
}

/// Refuses a file with a line of another format version. A file that cannot be read is left to the caller.
fn check_version(path: &Path) -> Result<(), DeadLetterError> {
    let content = std::fs::read(path).unwrap_or_default();
    if content.split(|byte| *byte == b'\n').any(has_other_version) {
        return Err(DeadLetterError::OtherVersion {
            path: path.to_owned(),
        });
    }
    Ok(())
}

impl DeadLetterFile {
    /// Returns the dead letter file in `dir`. The file need not exist yet.
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        Self {
            path: dir.join("alerts.dead"),
        }
    }

    /// Returns the path of the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Checks that dead letters of this format version can be appended.
    ///
    /// # Errors
    /// `OtherVersion` if there are some of another one.
    pub fn check_version(&self) -> Result<(), DeadLetterError> {
        check_version(&self.path)?;
        check_version(&self.retry_path())
    }

    /// Appends a dead letter to the file, durably.
    ///
    /// # Errors
    /// If the file is full or cannot be written.
    pub fn append(&self, dead_letter: &DeadLetter) -> Result<(), DeadLetterError> {
        let mut line = to_versioned_json(dead_letter);
        line.push(b'\n');
        let error = |source| io_error("write", &self.path, source);
        if let Some(dir) = self.path.parent() {
            std::fs::create_dir_all(dir).map_err(error)?;
        }

        let mut file = OpenOptions::new()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(&self.path)
            .map_err(error)?;
        if file.metadata().map_err(error)?.len() + line.len() as u64 > BYTES_MAX {
            return Err(DeadLetterError::Full {
                path: self.path.clone(),
            });
        }
        file.write_all(&line)
            .and_then(|()| file.sync_all())
            .map_err(error)
    }

    /// Moves the dead letters to the file `alerts.dead.retrying` and returns them, so that they can be resent. If that
    /// file still exists because an earlier retry was killed, nothing is moved, and only the dead letters in that file
    /// are returned. The file stays until [`DeadLetterFile::remove_taken`] is called.
    ///
    /// # Errors
    /// If the file cannot be moved or read, or has a line that is invalid or of another format version. No dead letter
    /// is lost then.
    pub fn take(&self) -> Result<Vec<DeadLetter>, DeadLetterError> {
        let path = self.retry_path();
        self.check_version()?;

        if !path.exists() {
            match std::fs::rename(&self.path, &path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
                moved => moved.map_err(|source| io_error("move", &self.path, source))?,
            }
        }

        let text =
            std::fs::read_to_string(&path).map_err(|source| io_error("read", &path, source))?;
        text.lines()
            .enumerate()
            .filter(|(_, line)| !line.trim().is_empty())
            .map(|(index, line)| {
                serde_json::from_str(line).map_err(|source| DeadLetterError::Line {
                    path: path.clone(),
                    line: index + 1,
                    source,
                })
            })
            .collect()
    }

    /// Removes the dead letters that [`DeadLetterFile::take`] returned. Each must have been delivered or appended
    /// again.
    ///
    /// # Errors
    /// If their file cannot be removed.
    pub fn remove_taken(&self) -> Result<(), DeadLetterError> {
        let path = self.retry_path();
        std::fs::remove_file(&path).map_err(|source| io_error("remove", &path, source))
    }

    fn retry_path(&self) -> PathBuf {
        self.path.with_extension("dead.retrying")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alerts::encoding::tests::example_state;

    fn dead_letter(reason: &str) -> DeadLetter {
        DeadLetter {
            at: "2026-11-21T02:52:07Z".to_owned(),
            consumer: "c".to_owned(),
            reason: reason.to_owned(),
            notification: example_state().notifications.remove(1),
        }
    }

    #[test]
    fn dead_letters_are_appended_taken_and_removed() {
        use std::os::unix::fs::PermissionsExt;

        let dir = tempfile::tempdir().expect("a directory");
        let file = DeadLetterFile::new(dir.path());
        assert_eq!(file.take().expect("none yet"), []);
        file.append(&dead_letter("one")).expect("appended");
        file.append(&dead_letter("two")).expect("appended");

        let mode = std::fs::metadata(file.path())
            .expect("metadata")
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(
            file.take().expect("taken"),
            [dead_letter("one"), dead_letter("two")]
        );

        // Simulate an `alerts retry` that is killed after taking two dead letters. Its next run
        // must get the same two, although the consumer has appended a third.
        file.append(&dead_letter("three")).expect("appended");
        assert_eq!(
            file.take().expect("taken again"),
            [dead_letter("one"), dead_letter("two")]
        );
        file.remove_taken().expect("removed");
        assert_eq!(file.take().expect("the rest"), [dead_letter("three")]);
    }

    #[test]
    fn an_invalid_line_is_reported_with_its_number() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = DeadLetterFile::new(dir.path());
        file.append(&dead_letter("one")).expect("appended");
        let mut text = std::fs::read_to_string(file.path()).expect("read");
        text.push_str("invalid\n");
        std::fs::write(file.path(), text).expect("written");
        let error = file.take().expect_err("invalid");
        assert!(error.to_string().contains("line 2"), "{error}");
    }

    #[test]
    fn a_file_of_another_version_is_refused_and_left_unchanged() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = DeadLetterFile::new(dir.path());
        let without_version = serde_json::to_vec(&dead_letter("one")).expect("JSON");
        std::fs::write(file.path(), &without_version).expect("written");

        let error = file.take().expect_err("refused");

        assert!(
            matches!(error, DeadLetterError::OtherVersion { .. }),
            "{error}"
        );
        assert_eq!(std::fs::read(file.path()).expect("read"), without_version);
    }
}
