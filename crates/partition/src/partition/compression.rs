//! Compresses sealed segments in the background, a little at a time.
//!
//! The task uses at most a tenth of one core. If segments are closed faster than it can compress them, some stay
//! uncompressed until there is time for them or until retention deletes them. When the disk is nearly full, the task
//! does not pause, because the space that it saves is needed for the next records.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::boxed;
use aklight_common::clock::SharedClock;
use aklight_log::CompressionReport;
use aklight_raft::blocking::spawn_blocking_io;
use tokio_util::sync::CancellationToken;

use super::{Partition, Partitions};
use crate::events::EventLog;

/// How long the task waits when there was nothing to compress. A check costs some microseconds.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// The length of the pause after a compression, as a multiple of the time that the compression took.
const PAUSE_FACTOR: u32 = 9;

/// Compresses the sealed segments of all partitions until `stop` is cancelled.
#[boxed]
pub async fn run(
    partitions: Arc<Partitions>,
    clock: SharedClock,
    events: Arc<EventLog>,
    stop: CancellationToken,
) {
    loop {
        let mut pause = IDLE_INTERVAL;
        for id in partitions
            .all()
            .iter()
            .filter(|it| has_sealed_segment(it))
            .map(|it| it.id)
            .collect::<Vec<_>>()
        {
            let Some(partition) = partitions.replica(id) else {
                continue;
            };
            let started_us = clock.monotonic_us();
            match compress_next(&partition).await {
                Ok(None) => continue,
                Ok(Some(CompressionReport {
                    bytes,
                    compressed_bytes,
                })) => {
                    tracing::debug!(%partition.id, bytes, compressed_bytes, "a segment is compressed");
                }
                Err(_) if stop.is_cancelled() => return,
                Err(_) if partition.stop.is_cancelled() => continue,
                // A segment that cannot be compressed is reported only once, because its compression is not tried
                // again. The partition's other segments are compressed later.
                Err(error) => {
                    let text = format!(
                        "cannot compress a segment of partition {}: {error}",
                        partition.id
                    );
                    events.warn("compression", text);
                    continue;
                }
            }

            let elapsed = Duration::from_micros(clock.monotonic_us().saturating_sub(started_us));
            // There may be more segments to compress, so the next round over the partitions starts without the usual
            // pause.
            pause = Duration::ZERO;
            let factor = if partition.log.is_low_on_space() {
                0
            } else {
                PAUSE_FACTOR
            };
            if stop
                .run_until_cancelled(tokio::time::sleep(elapsed * factor))
                .await
                .is_none()
            {
                return;
            }
        }

        if stop
            .run_until_cancelled(tokio::time::sleep(pause))
            .await
            .is_none()
        {
            return;
        }
    }
}

fn has_sealed_segment(partition: &Partition) -> bool {
    partition.log.open_segment_start() > partition.log.bounds().first
}

/// Compresses one segment, if there is one in which every entry is committed.
async fn compress_next(partition: &Partition) -> io::Result<Option<CompressionReport>> {
    let Some(applied) = partition.group.applied() else {
        return Ok(None);
    };
    let log = partition.log.clone();
    spawn_blocking_io(move || log.compress_next(applied)).await
}
