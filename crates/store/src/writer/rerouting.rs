//! Stores messages of MQTT again if their partition has refused them because the table of streams has changed.
//!
//! Other protocols report that error, and the client repeats the record. MQTT can report it only by closing the
//! connection, which loses the messages with QoS 0 and publishes the client's will.

use std::time::Duration;

use aklight_common::record::RecordBatch;
use aklight_common::{PartitionId, boxed};
use aklight_partition::StoreError;
use aklight_partition::partition::PRODUCE_TIMEOUT;
use aklight_partition::read::barrier::SHORT_READ_TIMEOUT;
use tokio::time::{Instant, sleep};

use super::BatchWriter;

/// The backoff while the fences of a new stream are not known.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

impl BatchWriter {
    /// Stores the messages of [`Self::add_by_topic`], and waits until they are durable. Returns the partitions, as
    /// that method has named them, whose messages may not all be stored, each with the reason.
    #[boxed]
    pub async fn flush_by_topic(&mut self) -> Vec<(PartitionId, StoreError)> {
        let mut bodies = Vec::new();
        let mut failed = Vec::new();
        let appends = self.submit_with(|body| bodies.push(body.clone())).await;
        for (append, body) in appends.into_iter().zip(bodies) {
            let partition = append.partition;
            let error = match append.wait().await {
                Err(error @ StoreError::Unavailable(_)) => {
                    Box::pin(self.reroute(&body, error)).await.err()
                }
                result => result.err(),
            };
            failed.extend(error.map(|error| (partition, error)));
        }
        failed
    }

    /// Stores a batch of which no record was stored. Returns `refusal` if the table of streams has not changed.
    async fn reroute(&mut self, body: &RecordBatch, refusal: StoreError) -> Result<(), StoreError> {
        let store = self.store.clone();
        // The partition's leader may know a newer table than this broker.
        if store.metadata.barrier(SHORT_READ_TIMEOUT).await.is_err()
            || store.partitions.streams().version() == self.router.streams.version()
        {
            return Err(refusal);
        }

        let deadline = Instant::now() + PRODUCE_TIMEOUT;
        loop {
            let mut writer = Self::new(store.clone(), self.principal.clone());
            // The records were audited when they were first added.
            writer.has_account = false;
            let added = body
                .records()
                .try_for_each(|record| -> Result<(), StoreError> {
                    writer.add_by_topic(&record?).map(drop)
                });
            match added {
                Ok(()) => return writer.flush().await,
                Err(StoreError::Unavailable(_)) if Instant::now() < deadline => {}
                Err(error) => return Err(error),
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}
