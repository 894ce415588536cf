//! Writes the entries of the audit log to the topic `$SYS/audit`.
//!
//! Entries are written after the action, so a broker that is killed may lose its last entries. While no partition
//! accepts records, the entries are kept and tried again. An entry may then be stored twice.

use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{AUDIT_TOPIC, AuditEntry};
use aklight_common::record::Record;
use aklight_partition::StoreError;
use serde::Serialize;
use tokio::time::sleep;

use crate::store::Store;
use crate::writer::BatchWriter;

/// The backoff before entries that were not stored are tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Serialize)]
struct AuditPayload<'a> {
    #[serde(flatten)]
    entry: &'a AuditEntry,
    broker: u64,
}

/// Writes this broker's audit entries to the audit topic.
pub async fn run_audit_writer(store: Arc<Store>) {
    loop {
        let entries = store.authenticator.audit_entries().await;
        let mut warned = false;
        while let Err(error) = write(&store, &entries).await {
            if !warned {
                warned = true;
                store
                    .events
                    .warn("audit", format!("the audit log is delayed: {error}"));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

async fn write(store: &Arc<Store>, entries: &[AuditEntry]) -> Result<(), StoreError> {
    let mut writer = BatchWriter::without_principal(store.clone());
    for entry in entries {
        let payload = serde_json::to_vec(&AuditPayload {
            entry,
            broker: store.broker.0,
        });
        let payload = payload.map_err(|error| StoreError::Internal(error.to_string()))?;
        // All entries have one key, so that they are in one partition and in order.
        writer.add(&Record::new(AUDIT_TOPIC, b"audit", &payload))?;
    }
    writer.flush().await
}
