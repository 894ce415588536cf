//! Looks up a producer's sequence number in a partition without waiting, for routing. A broker without a replica uses
//! a copy of the sequence numbers, which it requests in the background.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use aklight_common::boxed;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::query::PartitionQuery;
use super::remote_cache::{FAILURE_BACKOFF, SequencesCopy};
use super::sequences::{ProducerCheckpoint, ProducerSequences, SequenceStatus};
use super::{Partition, PartitionProxy};
use crate::error::StoreError;

/// Returns the high watermark, and the sequence numbers of at least the records before it.
#[derive(Serialize, Deserialize)]
pub struct SequencesQuery;

impl PartitionQuery for SequencesQuery {
    const NAME: &'static str = "sequences";
    const IS_LINEARIZABLE: bool = true;
    type Output = (u64, Vec<ProducerCheckpoint>);

    async fn run(&self, replica: &Arc<Partition>) -> Result<Self::Output, StoreError> {
        Ok((replica.high_watermark().0, replica.sequences()))
    }
}

impl PartitionProxy {
    /// Calls `read` with the partition's sequence numbers. They cover the records before the offset `end`, and those
    /// that were stored before the table of streams had `version`. Returns `None` if this broker does not know them
    /// yet.
    fn read_sequences<T>(
        self: &Arc<Self>,
        end: u64,
        version: u64,
        read: impl FnOnce(&ProducerSequences) -> T,
    ) -> Option<T> {
        if let Some(local) = &*self.local.read() {
            return (local.high_watermark().0 >= end).then(|| read(&local.applied_state.sequences));
        }
        if let Some(copy) = &*self.sequences.copy.read()
            && copy.end >= end
            && copy.version >= version
        {
            return Some(read(&copy.sequences));
        }

        if !self.sequences.is_requested.swap(true, Ordering::AcqRel) {
            tokio::spawn(self.clone().copy_sequences());
        }
        None
    }

    /// Whether [`Self::sequence_status`] has a result.
    #[inline]
    pub fn knows_sequences(self: &Arc<Self>, end: u64, version: u64) -> bool {
        self.read_sequences(end, version, |_| ()).is_some()
    }

    /// Returns whether the partition has a producer's record with this sequence number. See `Self::read_sequences`.
    #[inline]
    pub fn sequence_status(
        self: &Arc<Self>,
        end: u64,
        version: u64,
        producer: &str,
        sequence: u64,
    ) -> Option<SequenceStatus> {
        self.read_sequences(end, version, |sequences| {
            sequences.read(|table| table.lookup(producer, sequence))
        })
    }

    #[boxed]
    async fn copy_sequences(self: Arc<Self>) {
        let version = self.context.streams.borrow().version();
        match self.query(&SequencesQuery).await {
            Ok((end, producers)) => {
                let sequences = ProducerSequences::default();
                sequences.restore(producers);
                *self.sequences.copy.write() = Some(SequencesCopy {
                    end,
                    version,
                    sequences,
                });
            }
            Err(_) => sleep(FAILURE_BACKOFF).await,
        }
        self.sequences.is_requested.store(false, Ordering::Release);
        self.context.notify_readers();
    }
}
