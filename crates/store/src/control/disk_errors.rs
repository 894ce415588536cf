//! Reports a failed write or fsync as a sample in `brokers/{id}/disk`, for the built-in rule `broker-disk-error`.
//!
//! A broker whose log has failed may be unable to store the sample. So it saves the error in its data directory when it
//! shuts down, and stores the sample after the restart. The saved error is removed only when the alert has been
//! resolved, so further errors and restarts in the meantime belong to the same alert.

use std::sync::Arc;
use std::time::Duration;

use aklight_cluster::data_dir::DataDir;
use aklight_common::record::Record;
use aklight_log::LogHealth;
use aklight_partition::StoreError;
use aklight_raft::blocking::spawn_blocking_io;
use serde_json::json;
use tokio::time::sleep;

use crate::store::Store;
use crate::writer::BatchWriter;

/// How long a broker must run without another error before the alert is resolved. A disk that fails every few minutes
/// then causes one alert, and not one for each error.
const RESOLVE_AFTER: Duration = Duration::from_secs(15 * 60);

/// The backoff before a sample that was not stored is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the error after which one of the broker's logs refuses writes, if there is one.
fn log_error(store: &Store) -> Option<String> {
    store
        .groups()
        .iter()
        .find_map(|group| match group.log().health() {
            LogHealth::Failed(error) => Some(error),
            LogHealth::Writable => None,
        })
}

/// Saves the error of a failed log for the next start. Does nothing if no log has failed.
pub async fn save_disk_error(store: &Store, data_dir: Arc<DataDir>) {
    let Some(error) = log_error(store) else {
        return;
    };
    if let Err(error) = spawn_blocking_io(move || data_dir.set_disk_error(Some(&error))).await {
        tracing::warn!(%error, "cannot save the disk error, so no alert will report it");
    }
}

/// Reports the error that was saved before this start, and later resolves the alert.
pub async fn report_disk_error(store: Arc<Store>, data_dir: Arc<DataDir>) {
    let Some(error) = data_dir.disk_error() else {
        return;
    };
    let text = format!("the logs were reopened after a disk error; check the disk: {error}");
    store.events.warn("disk", text);
    store_sample(&store, Some(&error)).await;
    sleep(RESOLVE_AFTER).await;
    if log_error(&store).is_some() {
        return;
    }

    store_sample(&store, None).await;
    if let Err(error) = spawn_blocking_io(move || data_dir.set_disk_error(None)).await {
        tracing::warn!(%error, "cannot remove the saved disk error: the next start reports it again");
    }
}

async fn store_sample(store: &Arc<Store>, error: Option<&str>) {
    while let Err(error) = try_store_sample(store, error).await {
        tracing::debug!(%error, "the sample about a disk error is not stored yet");
        sleep(RETRY_INTERVAL).await;
    }
}

async fn try_store_sample(store: &Arc<Store>, error: Option<&str>) -> Result<(), StoreError> {
    let topic = format!("brokers/{}/disk", store.broker);
    let ts = store.timestamps.now_ms();
    let value = u8::from(error.is_some());
    let payload = json!({ "ts": ts, "value": value, "error": error }).to_string();
    let mut writer = BatchWriter::without_principal(store.clone());
    writer.add(&Record::new(&topic, topic.as_bytes(), payload.as_bytes()))?;
    writer.flush().await
}
