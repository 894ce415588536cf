//! Dead letters: messages that could not be delivered to people. Each is a JSON line in the file
//! `DIR/alerts.dead`.
//!
//! A running consumer only appends to this file. `aklight alerts retry` first renames the file to
//! `alerts.dead.retrying`, so that a running consumer appends to a new file. Messages that still cannot be delivered
//! are appended to the new file. Only then is the renamed file removed. If a retry is killed, the renamed file stays,
//! and the next retry begins with it.
//!
//! The file contains complete telephone numbers, because a retry needs them. So only the owner of the file can read it.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{Destination, Notice};

/// The maximum size of `alerts.dead`, in bytes. This is enough for about ten thousand messages. The file
/// fills up only if nobody reads it for weeks, and further messages would then only waste disk space.
const BYTES_MAX: u64 = 16 << 20;

/// An alert message that could not be delivered.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DeadLetter {
    /// The time at which delivery was given up, in the format of RFC 3339.
    pub at: String,
    /// The id of the consumer that gave up the delivery.
    pub consumer: String,
    /// Why delivery was given up.
    pub reason: String,
    /// The message that was not delivered.
    pub notice: Notice,
}

impl DeadLetter {
    /// Splits an e-mail that is addressed to all recipients together into one dead letter for each of
    /// `recipients`. Only earlier versions wrote such e-mails. Any other dead letter is returned unchanged.
    #[must_use]
    pub fn spread(self, recipients: &[Destination]) -> Vec<Self> {
        let notices = self.notice.clone().spread(recipients).into_iter();
        notices.map(|notice| Self { notice, ..self.clone() }).collect()
    }
}

/// The file in a consumer's folder that holds the messages that could not be delivered (dead letters).
#[derive(Debug, Clone)]
pub struct DeadLetters {
    path: PathBuf,
}

/// Why undelivered messages (dead letters) cannot be stored or read.
#[derive(Debug, thiserror::Error)]
pub enum DeadError {
    /// An error of the file system.
    #[error("cannot {what} {}: {source}", path.display())]
    Io {
        /// The operation that failed.
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The file has reached its maximum size.
    #[error("{} is full: send its letters with `aklight alerts retry`, or move it away", path.display())]
    Full {
        /// The file.
        path: PathBuf,
    },
    /// A line that is not a valid dead letter.
    #[error("line {line} of {} is not valid ({source}): remove it and retry", path.display())]
    Line {
        /// The file.
        path: PathBuf,
        /// The number of the line, from 1.
        line: usize,
        /// The error of the JSON parser.
        source: serde_json::Error,
    },
}

impl DeadLetters {
    /// Returns the file in `folder` that holds undeliverable messages (dead letters). The file need not exist yet.
    #[must_use]
    pub fn of(folder: &Path) -> Self {
        Self { path: folder.join("alerts.dead") }
    }

    /// Returns the path of the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Appends a dead letter to the file, durably.
    ///
    /// # Errors
    /// [`DeadError`].
    pub fn append(&self, letter: &DeadLetter) -> Result<(), DeadError> {
        let mut line = serde_json::to_vec(letter)
            .unwrap_or_else(|error| unreachable!("plain structs are always JSON: {error}"));
        line.push(b'\n');
        let error = |source| DeadError::Io { what: "write", path: self.path.clone(), source };
        if let Some(folder) = self.path.parent() {
            std::fs::create_dir_all(folder).map_err(error)?;
        }
        let mut file = OpenOptions::new()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(&self.path)
            .map_err(error)?;
        if file.metadata().map_err(error)?.len() + line.len() as u64 > BYTES_MAX {
            return Err(DeadError::Full { path: self.path.clone() });
        }
        file.write_all(&line).and_then(|()| file.sync_all()).map_err(error)
    }

    /// Moves the dead letters to the file `alerts.dead.retrying` and returns them, so that they can be sent again. If
    /// that file still exists because an earlier retry was killed, nothing is moved, and only the letters in that file
    /// are returned. The file stays until [`DeadLetters::forget_taken`] is called.
    ///
    /// # Errors
    /// [`DeadError`]; no letter is lost then.
    pub fn take(&self) -> Result<Vec<DeadLetter>, DeadError> {
        let taken = self.taken_path();
        if !taken.exists() {
            match std::fs::rename(&self.path, &taken) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
                Err(source) => {
                    return Err(DeadError::Io { what: "move", path: self.path.clone(), source });
                }
                Ok(()) => {}
            }
        }
        let text = std::fs::read_to_string(&taken).map_err(|source| DeadError::Io {
            what: "read",
            path: taken.clone(),
            source,
        })?;
        let lines = text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty());
        lines
            .map(|(n, line)| {
                serde_json::from_str(line).map_err(|source| DeadError::Line {
                    path: taken.clone(),
                    line: n + 1,
                    source,
                })
            })
            .collect()
    }

    /// Removes the dead letters that [`DeadLetters::take`] returned. Each must have been delivered or appended again.
    ///
    /// # Errors
    /// [`DeadError`].
    pub fn forget_taken(&self) -> Result<(), DeadError> {
        let path = self.taken_path();
        std::fs::remove_file(&path).map_err(|source| DeadError::Io { what: "remove", path, source })
    }

    fn taken_path(&self) -> PathBuf {
        self.path.with_extension("dead.retrying")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alerts::encoding::tests::full;

    fn letter(reason: &str) -> DeadLetter {
        DeadLetter {
            at: "2026-11-21T02:52:07Z".to_owned(),
            consumer: "c".to_owned(),
            reason: reason.to_owned(),
            notice: full().notices.remove(1),
        }
    }

    #[test]
    fn letters_are_appended_taken_and_forgotten() {
        use std::os::unix::fs::PermissionsExt;
        let folder = tempfile::tempdir().expect("a folder");
        let dead = DeadLetters::of(folder.path());
        assert_eq!(dead.take().expect("none yet"), []);
        dead.append(&letter("one")).expect("appended");
        dead.append(&letter("two")).expect("appended");
        let mode = std::fs::metadata(dead.path()).expect("there").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(dead.take().expect("taken"), [letter("one"), letter("two")]);
        // Simulate an `alerts retry` that is killed after taking two dead letters (undelivered messages). Its next run
        // must get the same two, although the consumer has appended a third.
        dead.append(&letter("three")).expect("appended");
        assert_eq!(dead.take().expect("taken again"), [letter("one"), letter("two")]);
        dead.forget_taken().expect("forgotten");
        assert_eq!(dead.take().expect("the rest"), [letter("three")]);
    }

    #[test]
    fn a_line_that_is_no_letter_is_named() {
        let folder = tempfile::tempdir().expect("a folder");
        let dead = DeadLetters::of(folder.path());
        dead.append(&letter("one")).expect("appended");
        let mut text = std::fs::read_to_string(dead.path()).expect("read");
        text.push_str("nonsense\n");
        std::fs::write(dead.path(), text).expect("written");
        let error = dead.take().expect_err("nonsense");
        assert!(error.to_string().contains("line 2"), "{error}");
    }

    #[test]
    fn a_mail_of_before_is_a_letter_to_each_recipient() {
        let email = |to: &str| Destination::Email { to: to.to_owned() };
        let to_all = DeadLetter {
            notice: Notice { destination: email(""), ..letter("one").notice },
            ..letter("one")
        };
        let spread = to_all.clone().spread(&[email("anna@example.org"), email("ben@example.org")]);
        let to: Vec<_> = spread.iter().map(|letter| letter.notice.destination.shown()).collect();
        assert_eq!(to, ["anna@example.org", "ben@example.org"]);
        assert_eq!(to_all.clone().spread(&[]), [to_all], "kept if there are no recipients");
        assert_eq!(letter("one").spread(&[email("anna@example.org")]), [letter("one")]);
    }
}
