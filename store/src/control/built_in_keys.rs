//! Keeps the keys of AKLight's own producer and consumer usable (`--client-keys-dir`).
//!
//! The files `DIR/{id}/{id}.key` are first written without a broker, from the cluster's secret alone. That gives only
//! the original value of a key. If the key has been renewed since, this task writes the current value into the file,
//! which clients read again at each login. The task also restores a built-in key that an older release let an
//! administrator delete or restrict.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::BUILT_IN_KEYS;
use aklight_log::Disk;
use tokio::time::sleep;

use super::level::allow_accounts;
use crate::data_dir;
use crate::error::StoreError;
use crate::read::barrier::READ_WAIT;
use crate::replication::off_the_runtime;
use crate::sessions::{MetaCommand, SessionError};
use crate::store::Store;

/// The pause between two checks. A client is refused for about this long after its key was renewed.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// Checks the built-in keys and their files in `dir`, until the broker stops.
pub async fn maintain_built_in_keys(store: Arc<Store>, disk: Arc<dyn Disk>, dir: PathBuf) {
    let checks = async {
        let mut last_errors = BUILT_IN_KEYS.map(|_| None);
        loop {
            for (id, last_error) in BUILT_IN_KEYS.into_iter().zip(&mut last_errors) {
                let file = dir.join(id).join(format!("{id}.key"));
                let error = check(&store, &disk, id, file).await.err().map(|it| it.to_string());
                if let Some(error) = error.as_ref().filter(|_| error != *last_error) {
                    store.events.warn("keys", format!("cannot update the key {id} yet: {error}"));
                }
                *last_error = error;
            }
            sleep(CHECK_EVERY).await;
        }
    };
    store.stopping.run_until_cancelled(checks).await;
}

async fn check(
    store: &Store,
    disk: &Arc<dyn Disk>,
    id: &str,
    file: PathBuf,
) -> Result<(), StoreError> {
    let Store { gate, sessions, events, .. } = store;
    let file_error = |error| StoreError::Broken(format!("{}: {error}", file.display()));
    let (from, path) = (disk.clone(), file.clone());
    let stored = match off_the_runtime(move || data_dir::read(&*from, &path)).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        read => String::from_utf8_lossy(&read.map_err(file_error)?).into_owned(),
    };
    if gate.built_in_repair(id).is_none() && gate.built_in_replacement(id, &stored).is_none() {
        return Ok(());
    }
    // Several brokers may share the file. One whose accounts are out of date must not write a revoked key into it.
    sessions.group().barrier(READ_WAIT).await.map_err(SessionError::from)?;
    if let Some(change) = gate.built_in_repair(id) {
        allow_accounts(store, &change).await?;
        sessions.write(&MetaCommand::Accounts(change)).await?;
        let text = format!(
            "the built-in key {id} had been deleted or restricted, and was restored with a new secret"
        );
        events.warn("keys", text);
    }
    if let Some(key) = gate.built_in_replacement(id, &stored) {
        let (disk, path) = (disk.clone(), file.clone());
        off_the_runtime(move || overwrite(&*disk, &path, &key)).await.map_err(file_error)?;
        events.info("keys", format!("wrote the current key {id} to {}", file.display()));
    }
    Ok(())
}

/// Overwrites a key file in place, so that it keeps its owner and its mode. A key that is only partly written is
/// refused, and is written again at the next check.
fn overwrite(disk: &dyn Disk, path: &Path, key: &str) -> io::Result<()> {
    let (file, line) = (disk.open(path)?, format!("{key}\n"));
    file.write_at(&[IoSlice::new(line.as_bytes())], 0)?;
    file.set_size(line.len() as u64)?;
    file.sync()
}
