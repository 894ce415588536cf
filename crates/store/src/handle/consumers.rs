//! Registers the consumers of the line protocol, and processes their acknowledgements.

use std::sync::Arc;
use std::time::Duration;

use aklight_auth::AuthError;
use aklight_cluster::metadata::{CONSUMER_PATTERNS_MAX, ConnectedConsumer, ConsumerPatterns};
use aklight_common::{Offset, PartitionId, PartitionOffsets, boxed};
use aklight_partition::StoreError;
use aklight_partition::read::barrier::{self, ReadScope};
use aklight_partition::read::subscription::SubscriptionSet;
use tokio::time::{Instant, timeout};

use super::StoreHandle;
use crate::store::Store;
use crate::writer::APPEND_TIMEOUT;

/// An account without the permission `consumer` may have at most this many persistent consumers. Otherwise any account
/// could register so many that the cluster accepts no more.
const OWN_CONSUMERS_MAX: usize = 16;

/// Each wait of a registration ends this much before the whole request does, so that the error names its cause.
const WAIT_MARGIN: Duration = Duration::from_millis(500);

/// A consumer that is registered on a connection.
pub struct RegisteredConsumer {
    handle: StoreHandle,
    id: Arc<str>,
    /// Set if the consumer is persistent, which means that the cluster remembers how far it has read each partition.
    persistent: Option<ConnectedConsumer>,
}

/// The operations of a [`StoreHandle`] on the consumers of all protocols.
#[derive(Clone, Copy)]
pub struct ConsumersHandle<'a> {
    pub(super) handle: &'a StoreHandle,
}

impl StoreHandle {
    /// Returns the operations on the consumers of all protocols.
    #[must_use]
    pub const fn consumers(&self) -> ConsumersHandle<'_> {
        ConsumersHandle { handle: self }
    }
}

impl ConsumersHandle<'_> {
    /// Registers a consumer, and returns it with its position in each partition. A persistent consumer that was
    /// registered before continues at its stored position. Any other consumer starts at the end of the log.
    ///
    /// # Errors
    /// When the principal may not use the id of a persistent consumer, there are too many consumers, or its position
    /// cannot be determined or stored.
    #[boxed]
    pub async fn register(
        &self,
        id: &str,
        persistent: bool,
    ) -> Result<(RegisteredConsumer, PartitionOffsets), StoreError> {
        if persistent {
            self.handle.authorize_consumer(id)?;
            self.check_consumer_quota(id)?;
        }

        // The consumer is marked as connected first, so that its stored positions are not deleted while it registers.
        let id: Arc<str> = id.into();
        let connected = persistent.then(|| self.handle.store.metadata.connect(id.clone()));
        let positions = timeout(APPEND_TIMEOUT, self.initial_positions(&id, persistent))
            .await
            .map_err(|_| timed_out())??;

        let consumer = RegisteredConsumer {
            handle: self.handle.clone(),
            id,
            persistent: connected,
        };
        Ok((consumer, positions))
    }

    /// Returns the positions at which a consumer begins. Those of a new persistent consumer are also stored.
    async fn initial_positions(
        &self,
        id: &str,
        persistent: bool,
    ) -> Result<PartitionOffsets, StoreError> {
        let Store {
            metadata,
            partitions,
            ..
        } = &*self.handle.store;
        if persistent && let Some(positions) = metadata.resume_positions(id).await? {
            return Ok(positions);
        }

        let wait = APPEND_TIMEOUT - WAIT_MARGIN;
        metadata.barrier(wait).await.map_err(unknown_end)?;

        // In a partition that is offline, the consumer begins at the last known end, so it misses nothing.
        // Only a persistent consumer keeps its positions, so the others need not ask other brokers for them.
        let streams = partitions.streams();
        let mut ids = Vec::from_iter(streams.default_stream().partitions());
        if persistent || self.handle.partitions().is_local(ReadScope::All) {
            let is_online = |id: &PartitionId| {
                partitions
                    .get(*id)
                    .is_none_or(|proxy| self.handle.cluster().has_live_majority(&proxy))
            };
            ids.extend(streams.partitions().skip(ids.len()).filter(is_online));
        }
        barrier::catch_up(partitions, ReadScope::Partitions(&ids), wait)
            .await
            .map_err(unknown_end)?;

        let ends = partitions.ends(&partitions.proxies());
        if persistent {
            Ok(metadata.register(id, ends).await?)
        } else {
            Ok(ends)
        }
    }

    fn check_consumer_quota(&self, id: &str) -> Result<(), StoreError> {
        let acl = self.handle.principal.acl()?;
        let state = self.handle.store.metadata.state();
        if let Some(prefix) = acl.own_consumer_prefix(id)
            && !state.has_consumer(id)
            && state.count_consumers_with_prefix(prefix) >= OWN_CONSUMERS_MAX
        {
            let error = AuthError::Forbidden(format!(
                "an account may have at most {OWN_CONSUMERS_MAX} persistent consumers of its own: delete one, or ask an administrator for the permission 'consumer {prefix}*'"
            ));
            let action = format!("register the consumer {id}");
            return Err(self.handle.principal.deny(&action, error).into());
        }
        Ok(())
    }

    /// Waits until a consumer's acknowledgement and all earlier ones are durable. `number` is the serial number of that
    /// acknowledgement.
    ///
    /// # Errors
    /// When they do not become durable in time.
    #[boxed]
    pub async fn wait_for_ack(&self, number: u64) -> Result<(), StoreError> {
        let durable = timeout(
            APPEND_TIMEOUT,
            self.handle.store.metadata.wait_durable(number),
        )
        .await;
        Ok(durable.map_err(|_| timed_out())??)
    }
}

impl RegisteredConsumer {
    /// Returns the next offset for the consumer in each partition, or `None` if the cluster stores no offsets for this
    /// consumer.
    #[must_use]
    pub fn positions(&self) -> Option<PartitionOffsets> {
        if self.persistent.is_some() {
            self.handle.store.metadata.positions(&self.id)
        } else {
            None
        }
    }

    /// Stores the patterns of a persistent consumer in the background, so that its lag can be counted. Call it whenever
    /// the `subscriptions` of its connection have changed.
    pub fn save_patterns(&self, subscriptions: &mut SubscriptionSet) {
        if self.persistent.is_none() || subscriptions.is_empty() {
            return;
        }

        let fits = subscriptions.len() <= CONSUMER_PATTERNS_MAX;
        let patterns = if fits {
            subscriptions.patterns()
        } else {
            Vec::new()
        };
        let account = self.handle.principal.account_name().unwrap_or_default();
        self.handle
            .store
            .metadata
            .set_patterns(&self.id, ConsumerPatterns::new(account, patterns));
    }

    /// Processes an acknowledgement. `subscriptions` are those of the consumer on this connection. Returns its serial
    /// number. Pass it to [`ConsumersHandle::wait_for_ack`] to wait until the new position is stored. Returns `None` if
    /// this consumer is not persistent, or the partition was deleted with its stream.
    ///
    /// # Errors
    /// When the offset is not written yet, or the consumer's registration was deleted.
    pub async fn acknowledge(
        &self,
        subscriptions: &mut SubscriptionSet,
        partition: PartitionId,
        offset: Offset,
    ) -> Result<Option<u64>, StoreError> {
        let Store {
            metadata,
            partitions,
            ..
        } = &*self.handle.store;
        if partitions.get(partition).is_none() {
            // The client may have read the record from a broker that already knows a new stream.
            let scope = ReadScope::Partitions(&[partition]);
            let catching_up = barrier::catch_up(partitions, scope, barrier::SHORT_READ_TIMEOUT);
            drop(Box::pin(catching_up).await);
            if partitions.streams().is_deleted(partition) {
                return Ok(None);
            }
        }

        let replica = partitions.find(partition)?;
        if offset >= replica.end() {
            // Wait for this broker's log to catch up before refusing the offset. The client may have read the
            // record from another broker, whose log is further ahead.
            let deadline = Instant::now() + barrier::SHORT_READ_TIMEOUT;
            let mut confirmed =
                Box::pin(barrier::confirm(std::slice::from_ref(&replica), deadline)).await;
            if let Some(Err(error)) = confirmed.pop()
                && offset >= replica.end()
            {
                return Err(StoreError::Unavailable(format!(
                    "this broker does not currently know whether partition {partition} has offset {offset} ({error}): acknowledge it again, here or at another broker"
                )));
            }
        }

        let end = replica.end();
        if offset >= end {
            return Err(StoreError::OutOfRange(format!(
                "partition {partition} has no offset {offset} yet: the first one kept is {}, the next to be written {end}",
                replica.start_offset()
            )));
        }
        if self.persistent.is_none() {
            return Ok(None);
        }

        self.handle.authorize_consumer(&self.id)?;
        if !metadata.state().has_consumer(&self.id) {
            return Err(StoreError::NoConsumer(
                "this consumer was forgotten while it was connected, and its positions are deleted: register it again"
                    .to_owned(),
            ));
        }

        let next = subscriptions.acknowledge(partition, offset);
        Ok(Some(metadata.acknowledge(&self.id, partition, next)))
    }
}

fn timed_out() -> StoreError {
    StoreError::Unavailable(
        "the change is not durable within the time limit: whether it is stored is not known; try again"
            .to_owned(),
    )
}

fn unknown_end(error: impl std::fmt::Display) -> StoreError {
    StoreError::Unavailable(format!("the end of the log is not known: {error}"))
}
