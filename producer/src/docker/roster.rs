//! A file that stores what the next producer process must know about containers.
//!
//! Containers may be removed or renamed while no producer runs. Without this file, the next producer process could not
//! report them as gone, and their alerts would never be resolved. The next process compares the file with the container
//! engine's first list of containers. The file also stores whether a container's end was requested, because the engine
//! forgets this.
//!
//! The file is a JSON object with container ids as keys. It is in the spool folder, which also holds the records that
//! are not sent yet. It is not synced, because a measurement must not wait for a disk. If the folder is not writable,
//! there is no file, and the next process knows nothing about earlier containers.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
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
}

impl Kept {
    fn new(details: &Details) -> Self {
        let Details { name, started_ms, on_purpose, .. } = details;
        Self { name: name.clone(), started_ms: *started_ms, on_purpose: *on_purpose }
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
}

impl Roster {
    /// Reads the file in `folder`.
    #[must_use]
    pub fn open(folder: &Path) -> Self {
        let path = folder.join(FILE);
        let text = fs::read(&path).unwrap_or_default();
        let before: Containers = serde_json::from_slice(&text).unwrap_or_default();
        Self { path, written: before.clone(), before }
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
