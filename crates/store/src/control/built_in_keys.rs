//! Keeps the keys of AKLight's own producer and consumer usable (`--client-keys-dir`).
//!
//! The files `DIR/{id}/{id}.key` are first written without a broker, from the cluster's secret alone. That gives only
//! the original value of a key. If the key has been renewed since, this task writes the current value into the file,
//! which clients read again at each login.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::BUILT_IN_KEYS;
use aklight_cluster::disk::read;
use aklight_log::Disk;
use aklight_partition::StoreError;
use aklight_partition::read::barrier::READ_TIMEOUT;
use aklight_raft::blocking::spawn_blocking_io;
use tokio::time::sleep;

use crate::store::Store;

/// The interval between checks. A client is refused for about this long after its key was renewed.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Checks the built-in keys and their files in `dir` at regular intervals.
pub async fn maintain_built_in_keys(store: Arc<Store>, disk: Arc<dyn Disk>, dir: PathBuf) {
    let mut last_errors = BUILT_IN_KEYS.map(|_| None);
    loop {
        for (id, last_error) in BUILT_IN_KEYS.into_iter().zip(&mut last_errors) {
            let file = dir.join(id).join(format!("{id}.key"));
            let error = refresh_key(&store, &disk, id, file)
                .await
                .err()
                .map(|error| error.to_string());
            if error != *last_error
                && let Some(error) = &error
            {
                store
                    .events
                    .warn("keys", format!("cannot update the key {id} yet: {error}"));
            }
            *last_error = error;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

async fn refresh_key(
    store: &Store,
    disk: &Arc<dyn Disk>,
    id: &str,
    file: PathBuf,
) -> Result<(), StoreError> {
    let Store {
        authenticator,
        metadata,
        events,
        ..
    } = store;
    let file_error = |error| StoreError::Internal(format!("{}: {error}", file.display()));
    let read_disk = disk.clone();
    let path = file.clone();
    let stored = match spawn_blocking_io(move || read(&*read_disk, &path)).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        read => String::from_utf8_lossy_owned(read.map_err(file_error)?),
    };
    if authenticator.built_in_replacement(id, &stored).is_none() {
        return Ok(());
    }

    // Several brokers may share the file. One whose accounts are out of date must not write a revoked key into it.
    metadata.barrier(READ_TIMEOUT).await?;
    if let Some(key) = authenticator.built_in_replacement(id, &stored) {
        let disk = disk.clone();
        let path = file.clone();
        spawn_blocking_io(move || overwrite(&*disk, &path, &key))
            .await
            .map_err(file_error)?;
        events.info(
            "keys",
            format!("wrote the current key {id} to {}", file.display()),
        );
    }
    Ok(())
}

/// Overwrites a key file in place, so that it keeps its owner and its mode. A key that is only partly written is
/// refused, and is written again at the next check.
fn overwrite(disk: &dyn Disk, path: &Path, key: &str) -> io::Result<()> {
    let file = disk.open(path)?;
    let line = format!("{key}\n");
    file.write_at(&[IoSlice::new(line.as_bytes())], 0)?;
    file.set_size(line.len() as u64)?;
    file.sync()
}
