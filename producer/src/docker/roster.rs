//! A file that stores what the next producer process must know about containers.
//!
//! Containers may be removed or renamed while no producer runs. Without this file, the next producer process could not
//! report them as gone, and their alerts would never be resolved. The next process compares the file with the container
//! engine's first list of containers. The file also stores whether a container's end was requested, because the engine
//! forgets this, and when the container last exited, so that the next process can report an exit that it missed.
//!
//! The file is a JSON object with container ids as keys. It is in the spool folder, which also holds the records that
//! are not sent yet. It is not synced, because a measurement must not wait for a disk. If the folder is not writable,
//! there is no file, and the next process knows nothing about earlier containers.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use tracing::debug;

use super::details::Details;

/// The name of the file that stores the known containers. It is in the spool folder, next to the unsent records.
pub const FILE: &str = "containers";

/// What the producer stores on disk about a container, for use after a restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {
    /// The container's name.
    pub name: String,
    started_ms: Option<u64>,
    on_purpose: Option<bool>,
    /// When the container last exited, in Unix milliseconds, or 0 if it never did. `None` in files of earlier versions.
    #[serde(default)]
    finished_ms: Option<u64>,
}

impl Kept {
    fn new(details: &Details) -> Self {
        let Details { name, started_ms, on_purpose, .. } = details;
        let finished_ms = Some(details.finished_ms.unwrap_or(0));
        Self { name: name.clone(), started_ms: *started_ms, on_purpose: *on_purpose, finished_ms }
    }

    /// Copies the stored flag `on_purpose` into `details`. The flag says whether the container was stopped on request.
    /// Does nothing if the container has been started again since it stopped.
    pub fn add_to(&self, details: &mut Details) {
        if details.started_ms == self.started_ms {
            details.on_purpose = details.on_purpose.max(self.on_purpose);
        }
    }
}

/// The saved data of each container, by container id.
type Containers = BTreeMap<String, Kept>;

/// The file in which a producer stores the containers that it knows, for the next producer process.
#[derive(Debug)]
pub struct Roster {
    path: PathBuf,
    /// The containers that an earlier producer process stored in the file. A container is removed from this map when
    /// the current process has found it again or has noticed that it is gone.
    before: Containers,
    written: Containers,
    /// When the earlier process last wrote the file, in Unix milliseconds; `None` if there was no valid file.
    saved_ms: Option<u128>,
}

impl Roster {
    /// Reads the file in `folder`.
    #[must_use]
    pub fn open(folder: &Path) -> Self {
        let path = folder.join(FILE);
        let text = fs::read(&path).unwrap_or_default();
        let before = serde_json::from_slice::<Containers>(&text).ok();
        let modified = before.as_ref().and_then(|_| fs::metadata(&path).ok()?.modified().ok());
        let saved_ms =
            modified.and_then(|it| Some(it.duration_since(UNIX_EPOCH).ok()?.as_millis()));
        let before = before.unwrap_or_default();
        Self { path, written: before.clone(), before, saved_ms }
    }

    /// Whether a container has exited since the earlier producer process ended. Call it before [`Self::take`]. Without
    /// an earlier process the result is false, so that a new installation does not report old exits.
    #[must_use]
    pub fn has_missed_exit(&self, details: &Details) -> bool {
        let Some(finished_ms) = details.finished_ms else { return false };
        match self.before.get(&details.id) {
            Some(Kept { finished_ms: Some(known_ms), .. }) => *known_ms != finished_ms,
            Some(kept) => kept.started_ms != details.started_ms,
            None => self.saved_ms.is_some_and(|ms| ms < u128::from(details.created_ms)),
        }
    }

    /// Removes and returns the data that an earlier run of the producer saved about a container.
    pub fn take(&mut self, id: &str) -> Option<Kept> {
        self.before.remove(id)
    }

    /// Goes through the containers saved by an earlier run of the producer. Removes and returns those that are not in
    /// `ids`.
    pub fn take_missing(
        &mut self,
        ids: &HashSet<String>,
    ) -> impl Iterator<Item = (String, Kept)> + use<> {
        let before = std::mem::take(&mut self.before).into_iter();
        let (there, missing): (Containers, Containers) =
            before.partition(|(id, _)| ids.contains(id));
        self.before = there;
        missing.into_iter()
    }

    /// Saves the known containers in a file for the next producer process, if anything has changed since the last
    /// write.
    pub fn write<'a>(&mut self, known: impl Iterator<Item = &'a Details>) {
        let mut all = self.before.clone();
        all.extend(known.map(|details| (details.id.clone(), Kept::new(details))));
        if all == self.written {
            return;
        }
        if let Err(error) = self.replace(&all) {
            debug!("{} cannot be written: {error}", self.path.display());
        }
        self.written = all;
    }

    fn replace(&self, all: &Containers) -> io::Result<()> {
        let beside = self.path.with_extension("new");
        fs::write(&beside, serde_json::to_vec(all)?)?;
        fs::rename(&beside, &self.path)
    }
}
