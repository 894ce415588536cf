//! The tasks of a node that only the daemon runs. A simulation leaves them out, because its checks expect only the
//! records and accounts that its clients have written.

use std::path::PathBuf;
use std::sync::Arc;

use aklight_log::Disk;

use super::Node;
use crate::control;

impl Node {
    /// Reports a disk error that preceded this start, in the background. Also keeps the key files in `client_keys_dir`
    /// on `disk` valid, if a directory is given.
    pub fn start_maintenance(&self, disk: Arc<dyn Disk>, client_keys_dir: Option<PathBuf>) {
        tokio::spawn(control::report_disk_error(self.store.clone(), self.data_dir.clone()));
        if let Some(dir) = client_keys_dir {
            tokio::spawn(control::maintain_built_in_keys(self.store.clone(), disk, dir));
        }
    }

    /// Saves the error of a failed log, so that the next start reports it. Call this before [`Self::shutdown`].
    pub async fn save_disk_error(&self) {
        control::save_disk_error(&self.store, self.data_dir.clone()).await;
    }
}
