//! A file with the containers that may have lines which are not stored yet.
//!
//! If such a container is removed while no collector runs, its engine knows nothing of it. From this file, the next
//! collector learns that it must mark the end of the container's lines. The file is not synced.
#![expect(
    clippy::disallowed_methods,
    reason = "saves containers for the next process"
)]

use std::cell::RefCell;
use std::collections::{BTreeSet, HashSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};
use std::time::Duration;

use aklight_app::atomic_file;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::task::spawn_local;
use tokio::time::sleep;
use tracing::debug;

/// The name of the file in the spool directory.
pub(crate) const FILE_NAME: &str = "log-containers";

/// How long a change waits for further ones.
const SAVE_DELAY: Duration = Duration::from_millis(200);

/// An entry of the file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct UnfinishedContainer {
    pub id: String,
    /// The name of its log.
    pub name: String,
    /// The address of its engine.
    pub engine: String,
}

/// Keeps a container in the file. Its follower holds it while it reads, and so does each line that waits for a broker.
#[derive(Debug)]
pub(super) struct UnfinishedGuard {
    pub container: UnfinishedContainer,
    changed: Rc<Notify>,
}

impl Drop for UnfinishedGuard {
    fn drop(&mut self) {
        self.changed.notify_one();
    }
}

/// The content of the file.
#[derive(Debug)]
pub(super) struct UnfinishedContainers {
    path: PathBuf,
    /// The entries of an earlier collector whose engine has not been listed yet.
    previous: RefCell<BTreeSet<UnfinishedContainer>>,
    guards: RefCell<Vec<Weak<UnfinishedGuard>>>,
    changed: Rc<Notify>,
}

impl UnfinishedContainers {
    /// Reads the file in `dir`, and starts the task that writes it. A crash of the host can leave an invalid file,
    /// which counts as none.
    pub(super) fn open(dir: &Path) -> Rc<Self> {
        let path = dir.join(FILE_NAME);
        let json = fs::read(&path).unwrap_or_default();
        let previous: BTreeSet<_> = serde_json::from_slice(&json).unwrap_or_default();

        let containers = Rc::new(Self {
            path,
            previous: RefCell::new(previous.clone()),
            guards: RefCell::default(),
            changed: Rc::default(),
        });
        spawn_local(containers.clone().save_changes(previous));
        containers
    }

    pub(super) fn add(&self, container: UnfinishedContainer) -> Rc<UnfinishedGuard> {
        let guard = Rc::new(UnfinishedGuard {
            container,
            changed: self.changed.clone(),
        });
        self.guards.borrow_mut().push(Rc::downgrade(&guard));
        self.changed.notify_one();
        guard
    }

    /// Notes that `engine` has exactly the containers `ids`. Returns the others that an earlier collector has left.
    pub(super) fn take_removed(
        &self,
        engine: &str,
        ids: &HashSet<&String>,
    ) -> Vec<UnfinishedContainer> {
        self.changed.notify_one();

        let mut previous = self.previous.borrow_mut();
        previous.retain(|container| !ids.contains(&container.id));
        previous
            .extract_if(.., |container| container.engine == engine)
            .collect()
    }

    async fn save_changes(self: Rc<Self>, mut written: BTreeSet<UnfinishedContainer>) {
        loop {
            self.changed.notified().await;
            sleep(SAVE_DELAY).await;

            let content = self.content();
            if content == written {
                continue;
            }
            let write = |temp_path: &Path| fs::write(temp_path, serde_json::to_vec(&content)?);
            match atomic_file::replace(&self.path, &self.path.with_extension("new"), write) {
                Ok(()) => written = content,
                Err(error) => debug!("{} cannot be written: {error}", self.path.display()),
            }
        }
    }

    fn content(&self) -> BTreeSet<UnfinishedContainer> {
        let mut guards = self.guards.borrow_mut();
        guards.retain(|guard| guard.strong_count() > 0);

        let mut content = self.previous.borrow().clone();
        let held = guards.iter().filter_map(Weak::upgrade);
        content.extend(held.map(|guard| guard.container.clone()));
        content
    }
}
