//! Describes and changes the brokers of the cluster.

use std::collections::{BTreeMap, HashSet};

use aklight_auth::{Acl, Permission};
use aklight_common::{BrokerId, Pattern, boxed};
use aklight_partition::StoreError;
use aklight_protocol::api::ClusterView;

use super::{StoreHandle, streams};
use crate::control::{self, ClusterChange};

/// The operations of a [`StoreHandle`] on the brokers of the cluster.
#[derive(Clone, Copy)]
pub struct ClusterHandle<'a> {
    pub(super) handle: &'a StoreHandle,
}

impl StoreHandle {
    /// Returns the operations on the brokers of the cluster.
    #[must_use]
    pub const fn cluster(&self) -> ClusterHandle<'_> {
        ClusterHandle { handle: self }
    }
}

impl ClusterHandle<'_> {
    /// Returns the cluster, as this broker sees it.
    #[must_use]
    pub fn view(&self) -> ClusterView {
        let mut cluster = control::status(&self.handle.store);
        let streams = self.handle.store.partitions.streams();
        // The name of a stream is often that of a topic, which the principal may not be allowed to know.
        let acl = self.handle.principal.acl().ok();
        let visible: HashSet<_> = streams
            .iter()
            .filter(|stream| {
                acl.as_ref()
                    .is_some_and(|acl| streams::can_view(acl, stream))
            })
            .map(|stream| &stream.name)
            .collect();
        for group in &mut cluster.groups {
            group.stream.take_if(|name| !visible.contains(name));
        }
        cluster
    }

    /// Returns this broker's id.
    #[must_use]
    pub fn own_id(&self) -> BrokerId {
        self.handle.store.broker
    }

    /// Returns the id of the broker that leads the metadata's Raft group, if it is known.
    #[must_use]
    pub fn metadata_leader(&self) -> Option<BrokerId> {
        let store = &self.handle.store;
        store.metadata.group().role().leader(store.broker)
    }

    /// Whether a majority of the voting brokers has responded to this broker within the last few seconds. If not, the
    /// local replicas of the logs may be outdated.
    #[must_use]
    pub fn has_quorum(&self) -> bool {
        let voters = self.handle.store.metadata.group().voters();
        let alive = voters
            .iter()
            .filter(|id| self.handle.store.failure_detector.is_alive(**id))
            .count();
        2 * alive > voters.len()
    }

    /// Returns the addresses of the live brokers that serve Kafka clients.
    #[must_use]
    pub fn live_kafka_addresses(&self) -> BTreeMap<BrokerId, Vec<String>> {
        let store = &self.handle.store;
        let mut brokers = store.metadata.state().brokers();
        brokers
            .retain(|id, broker| !broker.kafka.is_empty() && store.failure_detector.is_alive(*id));
        brokers
            .into_iter()
            .map(|(id, broker)| (id, broker.kafka))
            .collect()
    }

    /// Like [`Self::live_kafka_addresses`], but adds the dead brokers, and the recent coordinators that have been
    /// removed or have lost their listener.
    #[must_use]
    pub fn all_kafka_addresses(&self) -> BTreeMap<BrokerId, Vec<String>> {
        let recent = self.handle.store.recent_coordinators.lock().clone();
        let mut brokers = self.handle.store.metadata.state().brokers();
        brokers.retain(|_, broker| !broker.kafka.is_empty());

        recent
            .into_iter()
            .map(|(id, (addresses, _))| (id, addresses))
            .chain(brokers.into_iter().map(|(id, broker)| (id, broker.kafka)))
            .collect()
    }

    /// Changes the cluster. Returns a sentence that describes the change.
    ///
    /// # Errors
    /// When the principal may not make the change, or the change fails or is not complete in time.
    #[boxed]
    pub async fn change(&self, change: ClusterChange) -> Result<String, StoreError> {
        let allows = |acl: &Acl| {
            acl.has(Permission::Admin, &Pattern::all())
                || matches!(&change, ClusterChange::DeleteConsumer(id) if acl.can_consume_as(id))
        };
        let acl = self
            .handle
            .principal
            .authorize(&change, "admin #", allows)?;
        self.handle.audit(&change.to_string());

        // Only administrators cause an event. Other principals could otherwise flood the buffer of recent events.
        if acl.has(Permission::Admin, &Pattern::all()) {
            self.handle.store.events.info(
                "control",
                format!("{} requested: {change}", self.handle.principal),
            );
        }
        control::apply_change(&self.handle.store, change).await
    }
}
