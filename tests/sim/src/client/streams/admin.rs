//! Carries out the requests of the administrator of streams at a broker's store.

use std::sync::atomic::Ordering;

use aklight_protocol::api::{NewStream, StreamSettings, StreamView};
use aklight_store::{ChangeMode, HistoryPolicy, StoreError, StoreHandle};
use aklight_workloads::EventRecorder;
use aklight_workloads::streams::{StreamAdmin, StreamChange, StreamRequest};

use super::request;
use crate::client::ClientContext;
use crate::host::RETENTION_US;

impl StreamAdmin for ClientContext {
    const RETENTION_US: u64 = RETENTION_US;

    async fn streams(&self, broker: u64) -> Result<Vec<StreamView>, String> {
        request(
            self,
            broker,
            |store| async move { store.streams().list().await },
        )
        .await
    }

    async fn change_stream(&self, broker: u64, change: &StreamChange) -> bool {
        let StreamChange {
            name,
            claim,
            partitions,
            request: operation,
        } = change;
        let ids: Vec<_> = partitions.iter().map(|id| id.0).collect();
        let text =
            format!("{operation:?} of {name} ({claim}, partitions {ids:?}) at broker {broker}");

        let started_us = self.recorder.now_us();
        let result = request(self, broker, |store| {
            send(*operation, store, name.clone(), change.claim)
        })
        .await;
        if result.is_ok() {
            self.progress.stream_changes.fetch_add(1, Ordering::Relaxed);
        }
        self.recorder
            .log_request(started_us, &format!("{text}: {result:?}"));
        result.is_ok()
    }
}

async fn send(
    change: StreamRequest,
    store: StoreHandle,
    name: String,
    claim: &str,
) -> Result<(), StoreError> {
    match change {
        StreamRequest::Create { partitions } => {
            let topics = vec![claim.to_owned()];
            let partitions = Some(partitions);
            let new = NewStream {
                name,
                topics,
                partitions,
                ..NewStream::default()
            };
            store.streams().create(new, ChangeMode::Apply).await
        }
        StreamRequest::Alter { retention_ms } => {
            let update = move |settings: &mut StreamSettings| {
                settings.retention_ms = Some(retention_ms);
                Ok::<(), StoreError>(())
            };
            store
                .streams()
                .alter(&name, update, ChangeMode::Apply)
                .await
        }
        StreamRequest::AddPartitions { total } => {
            store
                .streams()
                .add_partitions(&name, total, ChangeMode::Apply)
                .await
        }
        StreamRequest::DeleteRecords { partition, before } => {
            store
                .streams()
                .delete_records(&name, Some(partition), Some(before))
                .await
        }
        StreamRequest::Delete => store.streams().delete(&name, HistoryPolicy::Protect).await,
    }
}
