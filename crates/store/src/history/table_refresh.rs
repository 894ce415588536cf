//! Writes the definitions of SQL tables (topics `jobs/tables/NAME`) again before retention deletes them.
//!
//! A definition is written once and must last until its table is dropped. Retention makes no exceptions, so the leader
//! of the metadata's Raft group keeps a recent copy in the log, as it does with the rollups of 30 days.

use std::sync::Arc;

use aklight_common::Pattern;
use aklight_common::record::Record;
use aklight_protocol::jobs::TABLES;

use super::HOUR_MS;
use crate::error::StoreError;
use crate::read::barrier::{self, READ_TIMEOUT};
use crate::read::latest::{LatestRecord, find_latest, read_latest};
use crate::store::Store;
use crate::writer::BatchWriter;

/// Writes a table's definition to the log again if it is over an hour old, or lies in the older half of its partition.
pub(super) async fn refresh_definitions(store: &Arc<Store>) -> Result<(), StoreError> {
    let patterns: Vec<_> = Pattern::new(&format!("{TABLES}/+")).into_iter().collect();
    let now_ms = store.timestamps.now_us() / 1000;
    let due = || {
        let is_due = |record: &LatestRecord| {
            let middle = store
                .partitions
                .find(record.partition)
                .map(|partition| partition.start().0.midpoint(partition.end().0));
            record.time_us / 1000 + HOUR_MS < now_ms || middle.is_ok_and(|it| record.offset.0 < it)
        };
        find_latest(&store.partitions, &patterns).into_iter().filter(is_due).collect::<Vec<_>>()
    };
    if due().is_empty() {
        return Ok(());
    }
    // This broker first catches up with the partitions' leaders. Otherwise it could write an old definition again, and
    // so undo a newer one.
    let caught_up = barrier::catch_up(&store.partitions, READ_TIMEOUT).await;
    caught_up.map_err(|error| StoreError::Unavailable(error.to_string()))?;
    let mut writer = BatchWriter::new(store.clone(), None);
    read_latest(&store.partitions, &due(), &mut |_, _, record: &Record<'_>| {
        // An empty payload marks a dropped table. It is not renewed, so retention deletes it.
        if !record.payload.is_empty() {
            let _ = writer.add(&Record::new(record.topic, record.key, record.payload));
        }
    })?;
    writer.flush().await
}
