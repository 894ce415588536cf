//! A file that stores what the next producer process must know about containers.
//!
//! Containers may be removed or renamed while no producer runs. Without this file, the next producer process could not
//! report them as removed, and their alerts would never be resolved. The next process compares the file with the
//! container engine's first list of containers. The file also stores whether a container's exit was requested, because
//! the engine forgets this, and when the container last exited, so that the next process can report an exit that it
//! missed.
//!
//! The file is JSON, with a version and the containers. It is in the spool directory, next to the records that
//! are not sent yet. It is not synced, because a measurement must not wait for a disk. If the directory is not
//! writable, there is no file, and the next process knows nothing about earlier containers.
#![expect(
    clippy::disallowed_methods,
    reason = "saves the known containers for the next process"
)]

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use std::{fs, io};

use aklight_app::atomic_file;
use serde::{Deserialize, Serialize};
use tracing::debug;

use super::container::Container;
use super::details::ContainerDetails;

/// The name of the file that stores the known containers. It is in the spool directory, next to the unsent records.
pub(crate) const FILE_NAME: &str = "containers";

/// The format version of the file. A producer refuses to start with a file of any other version.
const VERSION: u32 = 2;

/// What the producer stores on disk about a container, for use after a restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedContainer {
    pub(crate) name: String,
    started_ms: Option<u64>,
    stop_requested: Option<bool>,
    /// When the container last exited, in Unix milliseconds, or 0 if it never did.
    finished_ms: u64,
    /// The address of the container's engine.
    pub(super) engine: String,
}

impl SavedContainer {
    fn new(container: &Container) -> Self {
        let details = &container.details;
        Self {
            name: details.name.clone(),
            started_ms: details.started_ms,
            stop_requested: details.stop_requested,
            finished_ms: details.finished_ms.unwrap_or(0),
            engine: container.engine.to_string(),
        }
    }

    /// Copies `stop_requested` into `details`, unless the container has been started again since.
    pub(crate) fn apply_to(&self, details: &mut ContainerDetails) {
        if details.started_ms == self.started_ms {
            details.stop_requested = details.stop_requested.max(self.stop_requested);
        }
    }
}

/// The saved data of each container, by container id.
type SavedContainers = BTreeMap<String, SavedContainer>;

#[derive(Serialize, Deserialize)]
struct FileContent {
    version: u32,
    containers: SavedContainers,
}

/// Whether the file is valid JSON of another format version. Invalid JSON counts as no file, because a crash of the
/// host can leave it.
pub(crate) fn has_other_version(path: &Path) -> bool {
    let text = fs::read(path).unwrap_or_default();
    serde_json::from_slice::<serde_json::Value>(&text).is_ok_and(|file| file["version"] != VERSION)
}

/// Returns when a file was last written, in Unix milliseconds.
fn modified_ms(path: &Path) -> Option<u128> {
    let modified = fs::metadata(path).ok()?.modified().ok()?;
    Some(modified.duration_since(UNIX_EPOCH).ok()?.as_millis())
}

/// The file in which a producer stores the containers that it knows, for the next producer process.
#[derive(Debug)]
pub struct StateFile {
    path: PathBuf,
    /// The containers that an earlier producer process stored in the file. A container is removed from this map when
    /// the current process has found it again or has noticed that it was removed.
    previous: SavedContainers,
    written: SavedContainers,
    /// When the earlier process last wrote the file, in Unix milliseconds; `None` if there was no valid file.
    saved_ms: Option<u128>,
}

impl StateFile {
    /// Reads the file in `dir`.
    #[must_use]
    pub fn open(dir: &Path) -> Self {
        let path = dir.join(FILE_NAME);
        let text = fs::read(&path).unwrap_or_default();
        let (previous, saved_ms) = match serde_json::from_slice::<FileContent>(&text) {
            Ok(file) => (file.containers, modified_ms(&path)),
            Err(_) => (SavedContainers::new(), None),
        };
        Self {
            path,
            written: previous.clone(),
            previous,
            saved_ms,
        }
    }

    /// Whether a container has exited since the earlier producer process stopped. Call it before [`Self::take`].
    /// Without an earlier process the result is false, so that a new installation does not report old exits.
    pub(crate) fn has_missed_exit(&self, details: &ContainerDetails) -> bool {
        let Some(finished_ms) = details.finished_ms else {
            return false;
        };
        match self.previous.get(&details.id) {
            Some(saved) => saved.finished_ms != finished_ms,
            None => self
                .saved_ms
                .is_some_and(|ms| ms < u128::from(details.created_ms)),
        }
    }

    /// Removes and returns the data that an earlier run of the producer saved about a container.
    pub fn take(&mut self, id: &str) -> Option<SavedContainer> {
        self.previous.remove(id)
    }

    /// Returns the containers that an earlier run of the producer saved, and that were not taken yet.
    pub(crate) fn previous(&self) -> &SavedContainers {
        &self.previous
    }

    /// Notes that `engine` has exactly the containers `ids`. Removes and returns the other saved containers, of those
    /// engines for which `is_complete` holds.
    pub(crate) fn take_missing(
        &mut self,
        engine: &str,
        ids: &HashSet<String>,
        is_complete: impl Fn(&str) -> bool,
    ) -> SavedContainers {
        for (_, saved) in self.previous.iter_mut().filter(|(id, _)| ids.contains(*id)) {
            engine.clone_into(&mut saved.engine);
        }
        self.previous
            .extract_if(.., |id, saved| {
                !ids.contains(id) && is_complete(&saved.engine)
            })
            .collect()
    }

    /// Saves the known containers in a file for the next producer process, if anything has changed since the last
    /// write.
    pub(super) fn write<'a>(&mut self, containers: impl Iterator<Item = &'a Container>) {
        let mut saved = self.previous.clone();
        saved.extend(
            containers
                .map(|container| (container.details.id.clone(), SavedContainer::new(container))),
        );
        if saved == self.written {
            return;
        }
        if let Err(error) = self.replace(&saved) {
            debug!("{} cannot be written: {error}", self.path.display());
        }
        self.written = saved;
    }

    fn replace(&self, saved: &SavedContainers) -> io::Result<()> {
        let content = FileContent {
            version: VERSION,
            containers: saved.clone(),
        };
        atomic_file::replace(&self.path, &self.path.with_extension("new"), |temp_path| {
            fs::write(temp_path, serde_json::to_vec(&content)?)
        })
    }
}
