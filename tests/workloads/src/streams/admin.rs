//! The administrator of streams. It lists the streams at a random broker, and then makes a random request there. It
//! repeats no request, so any of them may be interrupted by a fault.

use aklight_common::{Offset, PartitionId};
use aklight_oracle::StreamEvent;
use aklight_protocol::api::StreamView;

use super::CLAIMS;
use crate::rng::SeededRng;
use crate::{ClientHarness, EventRecorder};

/// The maximum number of partitions of a stream. Each one slows a run down.
const PARTITIONS_MAX: u32 = 4;

/// Administers streams, for which the line protocol has no commands.
pub trait StreamAdmin: ClientHarness {
    /// A retention that is longer than any run, in microseconds.
    const RETENTION_US: u64;

    /// Returns the streams that a broker lists, or the reason why it does not.
    fn streams(&self, broker: u64) -> impl Future<Output = Result<Vec<StreamView>, String>> + Send;

    /// Makes a request at a broker, and logs it. Returns whether it is known to have succeeded.
    fn change_stream(
        &self,
        broker: u64,
        change: &StreamChange,
    ) -> impl Future<Output = bool> + Send;
}

/// A request with the stream that it concerns.
#[derive(Debug)]
pub struct StreamChange {
    /// The name of the stream.
    pub name: String,
    /// The only claim of the stream.
    pub claim: &'static str,
    /// The partitions that the stream has before the request.
    pub partitions: Vec<PartitionId>,
    /// What is to be done.
    pub request: StreamRequest,
}

/// A request of the administrator.
#[derive(Debug, Clone, Copy)]
pub enum StreamRequest {
    /// Creates the stream.
    Create {
        /// The number of partitions.
        partitions: u32,
    },
    /// Changes the settings.
    Alter {
        /// The new retention, or 0 for an unlimited one.
        retention_ms: u64,
    },
    /// Adds partitions.
    AddPartitions {
        /// The new number of partitions.
        total: u32,
    },
    /// Deletes the oldest records of a partition.
    DeleteRecords {
        /// The partition.
        partition: PartitionId,
        /// The first offset that is kept.
        before: Offset,
    },
    /// Deletes the stream.
    Delete,
}

impl StreamRequest {
    /// Chooses a request for an existing stream.
    fn for_stream(view: &StreamView, retention_us: u64, rng: &mut SeededRng) -> Self {
        let count = view.partitions.len() as u32;
        match (rng.below(7), rng.pick(&view.partitions)) {
            (0 | 1, _) if count < PARTITIONS_MAX => Self::AddPartitions { total: count + 1 },
            (2 | 3, Some(partition)) => Self::DeleteRecords {
                partition: PartitionId(partition.id),
                before: Offset(rng.between(partition.start, partition.end)),
            },
            // The retention is either unlimited, or longer than any run.
            (4, _) => Self::Alter {
                retention_ms: rng.below(3) * retention_us / 1000,
            },
            _ => Self::Delete,
        }
    }
}

/// Changes streams until the load ends.
pub async fn administer(mut ctx: impl StreamAdmin) {
    let mut number = 0;
    while !ctx.is_draining() {
        number += 1;
        change_random_stream(&mut ctx, format!("s{number}")).await;
        ctx.pause_ms(100, 2500).await;
    }
}

fn partition_ids(view: &StreamView) -> Vec<PartitionId> {
    view.partitions
        .iter()
        .map(|partition| PartitionId(partition.id))
        .collect()
}

/// Returns the streams that a broker lists, and reports them to the oracle.
pub async fn list_streams(ctx: &impl StreamAdmin, broker: u64) -> Result<Vec<StreamView>, String> {
    let views = ctx.streams(broker).await?;
    for view in &views {
        ctx.recorder().stream(&StreamEvent::Listed {
            stream: view.name.clone(),
            partitions: partition_ids(view),
        });
    }
    Ok(views)
}

/// Changes the stream that has a random claim. If there is none, creates it under the name `new_name`.
async fn change_random_stream<A: StreamAdmin>(ctx: &mut A, new_name: String) {
    let Some(broker) = ctx.random_broker() else {
        return;
    };
    let Ok(views) = list_streams(ctx, broker).await else {
        return;
    };

    let rng = ctx.rng();
    let claim = CLAIMS[rng.below(CLAIMS.len() as u64) as usize];
    let change = match views.iter().find(|view| view.topics == [claim]) {
        Some(view) => StreamChange {
            name: view.name.clone(),
            claim,
            partitions: partition_ids(view),
            request: StreamRequest::for_stream(view, A::RETENTION_US, rng),
        },
        None => StreamChange {
            name: new_name,
            claim,
            partitions: Vec::new(),
            request: StreamRequest::Create {
                partitions: rng.between(1, 2) as u32,
            },
        },
    };

    let recorder = ctx.recorder();
    match change.request {
        StreamRequest::DeleteRecords { partition, before } => {
            recorder.stream(&StreamEvent::DeletingRecords { partition, before });
        }
        StreamRequest::Delete => {
            let stream = change.name.clone();
            recorder.stream(&StreamEvent::Deleting { stream });
        }
        _ => {}
    }

    let has_succeeded = ctx.change_stream(broker, &change).await;
    if has_succeeded && matches!(change.request, StreamRequest::Delete) {
        let partitions = change.partitions;
        recorder.stream(&StreamEvent::Deleted { partitions });
    }
}
