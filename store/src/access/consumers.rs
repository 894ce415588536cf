//! Registers consumers, processes their acknowledgements, lists them, and rewinds their positions.

use std::sync::Arc;

use aklight_auth::{Denial, Permission};
use aklight_common::{Offset, PartitionId, Pattern};
use tokio::time::timeout;

use super::Access;
use crate::control;
use crate::error::StoreError;
use crate::read::live::Live;
use crate::read::{barrier, span};
use crate::sessions::Connected;
use crate::store::Store;
use crate::writer::SETTLED_WAIT;

/// An account without the right `consumer` may have at most this many persistent consumers. Otherwise any account could
/// register so many that the cluster accepts no more.
const OWN_CONSUMERS_MAX: usize = 16;

/// A consumer that is registered on a connection.
pub struct Consumer {
    access: Access,
    id: Arc<str>,
    /// Set if the consumer is persistent, which means that the cluster remembers how far it has read each partition.
    persistent: Option<Connected>,
}

/// A persistent consumer, as users see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsumerView {
    /// The id.
    pub id: String,
    /// For each partition, the first offset that is not acknowledged.
    pub positions: Vec<Offset>,
    /// The number of records in the log from these positions on, including topics that the consumer does not read.
    pub lag: u64,
}

impl Access {
    /// Returns the persistent consumers whose ids the caller may use. A caller that may read all topics gets all
    /// persistent consumers.
    ///
    /// # Errors
    /// When the caller's credential was revoked.
    pub async fn consumers(&self) -> Result<Vec<ConsumerView>, StoreError> {
        let rights = self.caller.rights()?;
        // The error is ignored: if no majority of brokers answers, the list comes from this broker's own metadata.
        drop(self.catch_up().await);
        let sees_all = rights.has(Permission::Read, &Pattern::all());
        let all = self.store.sessions.metadata().all_positions().into_iter();
        let seen = all.filter(|(id, _)| sees_all || rights.may_consume_as(id));
        Ok(seen.map(|(id, positions)| self.consumer_view(id, positions)).collect())
    }

    fn consumer_view(&self, id: String, positions: Vec<Offset>) -> ConsumerView {
        let each = self.store.partitions.iter().zip(&positions);
        let lag = each.map(|(of, next)| of.end().0.saturating_sub(next.0.max(of.start().0))).sum();
        ConsumerView { id, positions, lag }
    }

    /// Rewinds a persistent consumer to the first records that were received at or after `time_us` (microseconds since
    /// the Unix epoch). A position that is already earlier is not changed.
    ///
    /// # Errors
    /// When the caller may not use the id, the consumer is unknown or connected, or the change cannot be stored.
    pub async fn rewind(&self, id: &str, time_us: u64) -> Result<ConsumerView, StoreError> {
        self.check_consumer(id)?;
        self.catch_up().await?;
        let Store { sessions, partitions, .. } = &*self.store;
        let since: Vec<_> = partitions.iter().map(|of| span::first_since(of, time_us)).collect();
        control::rewind_consumer(&self.store, id, &since).await?;
        self.record(&format!("set the consumer {id} back"));
        Ok(self.consumer_view(id.to_owned(), sessions.metadata().positions(id).unwrap_or(since)))
    }

    /// Registers a consumer, and returns it with its position in each partition. A persistent consumer that was
    /// registered before continues at its stored position. Any other consumer starts at the end of the log.
    ///
    /// # Errors
    /// When the caller may not use the id of a persistent consumer, there are too many consumers, or
    /// its position cannot be determined or stored.
    pub async fn register(
        &self,
        id: &str,
        persistent: bool,
    ) -> Result<(Consumer, Vec<Offset>), StoreError> {
        if persistent {
            self.check_consumer(id)?;
            self.check_share(id)?;
        }
        let Store { sessions, partitions, .. } = &*self.store;
        let registered = async {
            if persistent && let Some(positions) = sessions.known(id).await? {
                return Ok::<_, StoreError>(positions);
            }
            let caught_up = barrier::catch_up(partitions, SETTLED_WAIT).await;
            caught_up.map_err(|error| {
                StoreError::Unavailable(format!("the end of the log is not known: {error}"))
            })?;
            let ends = partitions.ends();
            if persistent { Ok(sessions.register(id, ends).await?) } else { Ok(ends) }
        };
        let id: Arc<str> = id.into();
        // The consumer is marked as connected first, so that its stored positions are not deleted while it registers.
        let connected = persistent.then(|| sessions.connect(id.clone()));
        let positions = timeout(SETTLED_WAIT, registered).await.map_err(|_| late())??;
        Ok((Consumer { access: self.clone(), id, persistent: connected }, positions))
    }

    fn check_share(&self, id: &str) -> Result<(), StoreError> {
        let (rights, metadata) = (self.caller.rights()?, self.store.sessions.metadata());
        match rights.own_consumer_prefix(id) {
            Some(prefix)
                if !metadata.knows(id) && metadata.consumers_with(prefix) >= OWN_CONSUMERS_MAX =>
            {
                let denial = Denial::Forbidden(format!(
                    "an account has at most {OWN_CONSUMERS_MAX} persistent consumers of its own: forget one, or ask an administrator for the right 'consumer {prefix}*'"
                ));
                Err(self.caller.refuse(&format!("register the consumer {id}"), denial).into())
            }
            _ => Ok(()),
        }
    }

    /// Waits until a consumer's acknowledgement and all earlier ones are durable. `number` is the serial number of that
    /// acknowledgement.
    ///
    /// # Errors
    /// When they do not become durable in time.
    pub async fn acknowledged(&self, number: u64) -> Result<(), StoreError> {
        let durable = timeout(SETTLED_WAIT, self.store.sessions.durable(number)).await;
        Ok(durable.map_err(|_| late())??)
    }
}

impl Consumer {
    /// Returns the next offset for the consumer in each partition, or `None` if the cluster stores no offsets for this
    /// consumer.
    #[must_use]
    pub fn positions(&self) -> Option<Vec<Offset>> {
        self.persistent.as_ref().and_then(|_| self.access.store.sessions.positions(&self.id))
    }

    /// Processes an acknowledgement. `live` holds the subscriptions of the consumer on this connection. Returns a
    /// ticket. Pass it to [`Access::acknowledged`] to wait until the new position is stored. Returns `None` if this
    /// consumer is not persistent.
    ///
    /// # Errors
    /// When the offset is not written yet, or the consumer's registration was deleted.
    pub async fn acknowledge(
        &self,
        live: &mut Live,
        partition: PartitionId,
        offset: Offset,
    ) -> Result<Option<u64>, StoreError> {
        let Store { sessions, partitions, .. } = &*self.access.store;
        let known = partitions.find(partition)?;
        if offset >= known.end()
            // Wait for this broker's log to catch up before refusing the offset. The client may have read the
            // record from another broker, whose log is further ahead.
            && let Err(error) = known.group().barrier(barrier::GLANCE_WAIT).await
            && offset >= known.end()
        {
            return Err(StoreError::Unavailable(format!(
                "this broker does not know at the moment whether partition {partition} has offset {offset} ({error}): acknowledge it again, here or at another broker"
            )));
        }
        let end = known.end();
        if offset >= end {
            return Err(StoreError::OutOfRange(format!(
                "partition {partition} has no offset {offset} yet: the first one kept is {}, the next to be written {end}",
                known.start()
            )));
        }
        if self.persistent.is_none() {
            return Ok(None);
        }
        self.access.check_consumer(&self.id)?;
        if !sessions.metadata().knows(&self.id) {
            return Err(StoreError::NoConsumer(
                "this consumer was forgotten while it was connected, and its positions are deleted: register it again"
                    .to_owned(),
            ));
        }
        let next = live.acknowledge(partition, offset);
        Ok(Some(sessions.acknowledge(&self.id, partition, next)))
    }
}

fn late() -> StoreError {
    StoreError::Unavailable(
        "the change is not durable within the time limit: whether it is stored is not known; try again"
            .to_owned(),
    )
}
