//! Writes the entries of the audit log to the topic `$SYS/audit`.
//!
//! Entries are written after the action, so a broker that is killed may lose the entries of its last moments. While no
//! partition accepts records, the entries are kept and tried again. An entry may then be stored twice.

use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{AUDIT_TOPIC, AuditEntry};
use aklight_common::record::Record;
use serde::Serialize;
use tokio::time::sleep;

use crate::error::StoreError;
use crate::store::Store;
use crate::writer::Writer;

/// The pause before entries that were not stored are tried again.
const RETRY: Duration = Duration::from_secs(1);

#[derive(Serialize)]
struct Payload<'a> {
    #[serde(flatten)]
    entry: &'a AuditEntry,
    broker: u64,
}

/// Writes this broker's audit entries to the audit topic, until the broker stops.
pub async fn keep_audit(store: Arc<Store>) {
    let rounds = async {
        loop {
            let entries = store.gate.audit_entries().await;
            let mut is_told = false;
            while let Err(error) = write(&store, &entries).await {
                if !std::mem::replace(&mut is_told, true) {
                    store.events.warn("audit", format!("the audit log is delayed: {error}"));
                }
                sleep(RETRY).await;
            }
        }
    };
    store.stopping.run_until_cancelled(rounds).await;
}

async fn write(store: &Arc<Store>, entries: &[AuditEntry]) -> Result<(), StoreError> {
    let mut writer = Writer::new(store.clone(), None);
    for entry in entries {
        let payload = serde_json::to_vec(&Payload { entry, broker: store.broker.0 });
        let payload = payload.map_err(|error| StoreError::Broken(error.to_string()))?;
        // All entries have one key, so that they are in one partition and in order.
        writer.add(&Record::new(AUDIT_TOPIC, b"audit", &payload))?;
    }
    for ticket in writer.hand_in().await {
        ticket.settled().await?;
    }
    Ok(())
}
