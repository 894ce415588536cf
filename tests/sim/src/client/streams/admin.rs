//! The administrator of streams. It lists the streams at a random broker, and then makes a random request there. It
//! repeats no request, so any of them may be interrupted by a fault.

use std::sync::atomic::Ordering;

use aklight_common::{Offset, PartitionId};
use aklight_oracle::StreamEvent;
use aklight_protocol::api::{NewStream, StreamSettings, StreamView};
use aklight_store::{StoreError, StoreHandle};

use super::{CLAIMS, random_broker, request};
use crate::client::ClientContext;
use crate::host::RETENTION_US;
use crate::rng::SimRng;

/// The maximum number of partitions of a stream. Each one slows the simulation down.
const PARTITIONS_MAX: u32 = 4;

#[derive(Debug, Clone, Copy)]
enum StreamRequest {
    Create {
        claim: &'static str,
        partitions: u32,
    },
    Alter {
        retention_ms: u64,
    },
    AddPartitions {
        total: u32,
    },
    DeleteRecords {
        partition: PartitionId,
        before: Offset,
    },
    Delete,
}

impl StreamRequest {
    /// Chooses a request for an existing stream.
    fn for_stream(view: &StreamView, rng: &mut SimRng) -> Self {
        let count = view.partitions.len() as u32;
        match (rng.below(7), rng.pick(&view.partitions)) {
            (0 | 1, _) if count < PARTITIONS_MAX => Self::AddPartitions { total: count + 1 },
            (2 | 3, Some(partition)) => Self::DeleteRecords {
                partition: PartitionId(partition.id),
                before: Offset(rng.between(partition.start, partition.end)),
            },
            // The retention is either unlimited, or longer than any run.
            (4, _) => Self::Alter {
                retention_ms: rng.below(3) * RETENTION_US / 1000,
            },
            _ => Self::Delete,
        }
    }

    async fn send(self, store: StoreHandle, name: String) -> Result<(), StoreError> {
        match self {
            Self::Create { claim, partitions } => {
                let topics = vec![claim.to_owned()];
                let partitions = Some(partitions);
                let new = NewStream {
                    name,
                    topics,
                    partitions,
                    ..NewStream::default()
                };
                store.create_stream(new, false).await
            }
            Self::Alter { retention_ms } => {
                let update = move |settings: &mut StreamSettings| {
                    settings.retention_ms = Some(retention_ms);
                    Ok::<(), StoreError>(())
                };
                store.alter_stream(&name, update, false).await
            }
            Self::AddPartitions { total } => store.add_partitions(&name, total, false).await,
            Self::DeleteRecords { partition, before } => {
                store
                    .delete_records(&name, Some(partition), Some(before))
                    .await
            }
            Self::Delete => store.delete_stream(&name, false).await,
        }
    }
}

/// Changes streams until the simulation stops the clients.
pub async fn administer(mut ctx: ClientContext) {
    let mut number = 0;
    while !ctx.is_draining() {
        number += 1;
        change_stream(&mut ctx, format!("s{number}")).await;
        ctx.pause_ms(100, 2500).await;
    }
    ctx.progress.producing.fetch_sub(1, Ordering::Relaxed);
}

fn partition_ids(view: &StreamView) -> Vec<PartitionId> {
    view.partitions
        .iter()
        .map(|partition| PartitionId(partition.id))
        .collect()
}

/// Changes the stream that has a random claim. If there is none, creates it under the name `new_name`.
async fn change_stream(ctx: &mut ClientContext, new_name: String) {
    let Some(broker) = random_broker(ctx) else {
        return;
    };
    let list = |store: StoreHandle| async move { store.streams().await };
    let Ok(views) = request(ctx, broker, list).await else {
        return;
    };
    for view in &views {
        let stream = view.name.clone();
        let partitions = partition_ids(view);
        ctx.recorder
            .stream(&StreamEvent::Listed { stream, partitions });
    }

    let claim = CLAIMS[ctx.rng.below(CLAIMS.len() as u64) as usize];
    let (name, partitions, change) = match views.iter().find(|view| view.topics == [claim]) {
        Some(view) => (
            view.name.clone(),
            partition_ids(view),
            StreamRequest::for_stream(view, &mut ctx.rng),
        ),
        None => {
            let partitions = ctx.rng.between(1, 2) as u32;
            (
                new_name,
                Vec::new(),
                StreamRequest::Create { claim, partitions },
            )
        }
    };

    match change {
        StreamRequest::DeleteRecords { partition, before } => {
            ctx.recorder
                .stream(&StreamEvent::DeletingRecords { partition, before });
        }
        StreamRequest::Delete => {
            ctx.recorder.stream(&StreamEvent::Deleting {
                stream: name.clone(),
            });
        }
        _ => {}
    }

    let ids: Vec<_> = partitions.iter().map(|id| id.0).collect();
    let text = format!("{change:?} of {name} ({claim}, partitions {ids:?}) at broker {broker}");
    let started_us = ctx.recorder.now_us();
    let result = request(ctx, broker, move |store| change.send(store, name)).await;
    if result.is_ok() {
        ctx.progress.stream_changes.fetch_add(1, Ordering::Relaxed);
        if matches!(change, StreamRequest::Delete) {
            ctx.recorder.stream(&StreamEvent::Deleted { partitions });
        }
    }
    ctx.recorder
        .log_request(started_us, &format!("{text}: {result:?}"));
}
