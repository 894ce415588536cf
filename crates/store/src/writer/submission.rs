//! Passes the batches of a writer to their partitions, and waits for the results.

use std::sync::Arc;

use aklight_auth::Principal;
use aklight_common::PartitionId;
use aklight_common::record::RecordBatch;
use aklight_partition::StoreError;
use aklight_partition::blocking::run_blocking;
use aklight_partition::partition::{
    AppendResult, FirstFailure, PartitionProxy, PendingBatch, ProduceError,
};
use aklight_partition::streams::StreamTable;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::{Instant, timeout_at};

use super::{APPEND_TIMEOUT, BatchWriter, OpenBatch, TIMEOUT_MARGIN};
use crate::quotas;
use crate::store::{Store, permits};

/// A smaller batch of logs is stored uncompressed. It shrinks much more together with its neighbors, when the segment
/// is sealed.
const LOG_COMPRESSION_BYTES_MIN: usize = 64 << 10;

/// A batch above this size in bytes is compressed outside the runtime's threads. This much takes about a millisecond.
const INLINE_COMPRESSION_BYTES_MAX: usize = 512 << 10;

/// A batch that was passed to a partition and may not be stored yet.
pub struct AppendHandle {
    /// The partition.
    pub partition: PartitionId,
    receiver: oneshot::Receiver<Result<AppendResult, ProduceError>>,
    /// The deadline for the result.
    deadline: Instant,
}

impl AppendHandle {
    /// Returns the handle of a batch that was not stored.
    fn refused(partition: PartitionId, reason: &str, order: Option<&FirstFailure>) -> Self {
        let error = ProduceError::NotStored(reason.to_owned());
        if let Some(order) = order {
            order.set(&error);
        }

        let (sender, receiver) = oneshot::channel();
        let _ = sender.send(Err(error));
        Self {
            partition,
            receiver,
            deadline: Instant::now() + APPEND_TIMEOUT,
        }
    }

    /// Returns where the records are stored, in the order in which they were added, or `None` while that is not known.
    pub fn try_result(&mut self) -> Option<Result<AppendResult, StoreError>> {
        // `try_recv` would also consume a channel that was closed without a result, and `wait` would then panic.
        if self.receiver.is_empty() {
            return None;
        }
        let result = self.receiver.try_recv().ok()?;
        Some(result.map_err(StoreError::from))
    }

    /// Waits until it is known where the records are stored.
    ///
    /// # Errors
    /// When the records are not stored, or it is not known whether they are.
    pub async fn wait(self) -> Result<AppendResult, StoreError> {
        match timeout_at(self.deadline, self.receiver).await {
            Ok(Ok(result)) => Ok(result?),
            Ok(Err(_)) | Err(_) => Err(StoreError::Unknown(
                "the record is not durable within the time limit, or the broker is shutting down"
                    .to_owned(),
            )),
        }
    }
}

impl BatchWriter {
    /// Passes each batch to its partition, and waits until all are stored.
    pub(crate) async fn flush(&mut self) -> Result<(), StoreError> {
        for append in self.submit().await {
            append.wait().await?;
        }
        Ok(())
    }

    /// Submits each batch to its partition, and returns a handle for the result of each, in the order of the
    /// partitions' ids. Waits up to a few seconds for memory and for capacity in the partition's queue. If that wait
    /// times out, the batch is rejected, and its handle reports the error.
    pub fn submit(&mut self) -> impl Future<Output = Vec<AppendHandle>> {
        self.submit_with(|_| {})
    }

    /// Like [`Self::submit`], and passes each batch to `inspect`, in the order of the handles.
    pub(super) async fn submit_with(
        &mut self,
        mut inspect: impl FnMut(&RecordBatch),
    ) -> Vec<AppendHandle> {
        let store = &self.store;
        if let Some(last_us) = self.last_us.take() {
            store.timestamps.observe(last_us);
        }
        let compresses = std::mem::take(&mut self.compresses);
        self.queue = None;
        self.retained_bytes_left = None;
        self.batches
            .retain(|batch| !batch.body.is_empty() || store.partitions.is_default(batch.partition));

        let deadline = Instant::now() + self.timeout;
        let unroutable = if self.router.has_new_routings() {
            self.router.commit_routings(store).await
        } else {
            Vec::new()
        };

        let mut appends = Vec::new();
        for batch in self
            .batches
            .iter_mut()
            .filter(|batch| !batch.body.is_empty())
        {
            let batch = batch.take();
            let id = batch.partition;
            let mut body = batch.body.finish();
            if let Some(section) = &batch.kafka_section {
                section.apply(&mut body);
            }
            let is_log = self
                .router
                .streams
                .for_partition(id)
                .is_some_and(|stream| stream.holds_logs());
            let is_worth_compressing = !is_log || body.bytes.len() >= LOG_COMPRESSION_BYTES_MIN;
            if compresses && is_worth_compressing && body.compressed.is_none() {
                compress(&mut body);
            }
            inspect(&body);
            let order = match &mut self.order {
                Some(order) if batch.sequenced > 0 => {
                    Some(order.next_batch(id, batch.first_sequence, batch.last_sequence))
                }
                _ => None,
            };
            let refused = |reason: &str| AppendHandle::refused(id, reason, order.as_ref());
            if unroutable.contains(&id) {
                appends.push(refused("the partitioner of the stream cannot be recorded"));
                continue;
            }

            let mut partition = fenced_partition(store, &self.router.streams, id);
            if partition.is_none() {
                partition = Box::pin(timeout_at(
                    deadline,
                    store.partitions.wait_until_writable(id),
                ))
                .await
                .ok()
                .flatten();
            }
            let Some(partition) = partition else {
                appends.push(refused("the stream is being created, or was deleted"));
                continue;
            };

            if let Some(account) = self.principal.as_ref().and_then(Principal::quota_account)
                && quotas::limits_bytes(&self.router.streams, id)
                && let Some(local) = partition.local()
            {
                // If the batch has a duplicate, the others are compressed again. A Kafka producer may have used a much
                // higher level than that.
                let bytes = if batch.kafka_section.is_some() && batch.sequenced > 0 {
                    body.bytes.len()
                } else {
                    body.stored_bytes().len()
                };
                store
                    .write_quotas
                    .add_batch(account, &local, bytes, batch.dedup_ids);
            }

            if batch.has_samples
                && let Some(local) = partition.local()
                && local.series().is_lagging()
                && Box::pin(timeout_at(deadline, local.series().wait_for_capacity()))
                    .await
                    .is_err()
            {
                appends.push(refused("the series store lags behind the log"));
                continue;
            }

            let Ok(permit) = timeout_at(deadline, acquire_memory(store, body.bytes.len())).await
            else {
                appends.push(refused(
                    "earlier records use all memory that is reserved for records",
                ));
                continue;
            };

            let (pending, receiver) = PendingBatch::new(body, batch.sequenced, permit);
            let pending = pending
                .with_messages(batch.has_messages)
                .with_timeout(self.timeout)
                .with_order(order.clone())
                .with_streams_version(self.router.streams.version());
            let handle = match partition.submit(pending).await {
                Ok(()) => AppendHandle {
                    partition: id,
                    receiver,
                    deadline: Instant::now() + self.timeout + TIMEOUT_MARGIN,
                },
                Err(_) => refused("the broker is shutting down, or the stream was deleted"),
            };
            appends.push(handle);
        }
        appends
    }
}

impl OpenBatch {
    /// Returns the batch, and leaves an empty one for the same partition.
    fn take(&mut self) -> Self {
        let next = Self {
            partition: self.partition,
            size_hint: self.body.len(),
            ..Self::default()
        };
        std::mem::replace(self, next)
    }
}

fn compress(body: &mut RecordBatch) {
    if body.bytes.len() > INLINE_COMPRESSION_BYTES_MAX {
        run_blocking(|| aklight_compression::compress(body));
    } else {
        aklight_compression::compress(body);
    }
}

/// Returns a partition if it accepts records without a wait: its range is fenced, and this broker has opened it.
fn fenced_partition(
    store: &Store,
    streams: &StreamTable,
    id: PartitionId,
) -> Option<Arc<PartitionProxy>> {
    if streams.range_of(id).is_some_and(|range| range.is_fenced()) {
        store.partitions.get(id)
    } else {
        None
    }
}

async fn acquire_memory(store: &Store, bytes: usize) -> OwnedSemaphorePermit {
    // A request for more than the whole memory budget would wait forever, so it is capped. A batch can be that large
    // only if the budget is small.
    let total_permits = permits(store.inflight_bytes_max);
    let permit = store
        .inflight
        .clone()
        .acquire_many_owned(permits(bytes).min(total_permits))
        .await;
    permit.expect("the budget is never closed")
}
