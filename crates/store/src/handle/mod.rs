//! The interface to a store: all operations that a protocol server may request on behalf of a client.
//!
//! ```text
//! server ─▶ store.handle(principal) ─┬─ writer, write      records in
//!                                    ├─ read               records out: live, latest, scans, by time
//!                                    ├─ offsets            a topic as a log of its own; retained records
//!                                    ├─ client_state       sessions and groups of Kafka and MQTT clients
//!                                    ├─ transactions       transactions of Kafka producers
//!                                    ├─ series             queries of the series stores; samples with labels in
//!                                    ├─ consumers          registered consumers, and their positions
//!                                    ├─ consumer_lag       the consumers of all protocols, and their lag
//!                                    ├─ consumer_reset     new positions for these consumers
//!                                    ├─ queue, queues      work queues
//!                                    ├─ streams            partitions, retention and compaction of topics
//!                                    ├─ topics             created and deleted topics
//!                                    ├─ accounts           users, keys and sessions
//!                                    ├─ settings           channels, rules, scrape targets, retention
//!                                    └─ cluster            the brokers
//! ```
//!
//! Every request of a client passes through this module, so authorization happens here. A server gets a [`Principal`]
//! from [`Store::authenticate`]. Permissions are checked only at the broker that the client is connected to. Brokers
//! trust each other, because each of them has the secret from which every key is derived.

mod accounts;
mod backup;
mod client_state;
mod consumer_lag;
mod consumer_reset;
mod consumers;
mod offsets;
mod queues;
mod read;
mod series;
mod settings;
mod streams;
mod topics;
mod transactions;

use std::collections::BTreeMap;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use aklight_auth::{Acl, Permission, Principal};
use aklight_common::record::Record;
use aklight_common::{BrokerId, Offset, PartitionId, Pattern, boxed};
use aklight_partition::StoreError;
use aklight_partition::partition::{AppendOutcome, PartitionProxy, PartitionState};
use aklight_partition::read::scan::IsolationLevel;
use aklight_partition::read::{barrier, latest};
use aklight_partition::streams::Stream;
use aklight_protocol::api::ClusterView;
pub use client_state::{ClientStateHandle, ClientStateWatch, StateOwnerGuard};
pub use consumers::RegisteredConsumer;
pub use offsets::{CreateTimeRange, OffsetRange};
pub use queues::{OutgoingMessage, QueueHandle};
pub use read::TimeRangeReader;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
pub use topics::{StartPosition, TopicLayout};
pub use transactions::{TRANSACTION_TIMEOUT_MS_MAX, TransactionError, TransactionHandle};

use crate::control::{self, ClusterChange};
use crate::store::Store;
use crate::writer::{self, BatchWriter};

/// The handle through which one client's requests reach a store.
#[derive(Clone)]
pub struct StoreHandle {
    store: Arc<Store>,
    principal: Principal,
}

/// A partition, as this broker sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartitionView {
    /// The partition's id.
    pub id: PartitionId,
    /// The broker that leads the partition.
    pub leader: Option<BrokerId>,
    /// The log start offset.
    pub start: Offset,
    /// The last stable offset, at which the partition ends for readers of committed records.
    pub end: Offset,
    /// The high watermark. It lies beyond `end` while a transaction is open. Without a local replica, it equals `end`.
    pub high_watermark: Offset,
    /// The size of one replica of the partition, in bytes.
    pub bytes: u64,
    /// The size of the partition's records in the object store, in bytes.
    pub remote_bytes: u64,
    /// Whether this broker has a complete replica. Otherwise the other fields are those that another broker last reported.
    pub is_local: bool,
    /// Whether this broker's replica has had a transaction.
    pub has_transactions: bool,
}

impl PartitionView {
    /// Returns the offset at which the partition ends for the readers with an isolation level.
    #[must_use]
    pub const fn end_for(&self, isolation: IsolationLevel) -> Offset {
        match isolation {
            IsolationLevel::ReadCommitted => self.end,
            IsolationLevel::ReadUncommitted => self.high_watermark,
        }
    }

    fn of(partition: &PartitionProxy) -> Self {
        let PartitionState {
            start,
            end,
            bytes,
            remote_bytes,
            leader,
            ..
        } = partition.state();
        let local = partition.local();
        Self {
            id: partition.id,
            leader: leader.map(BrokerId),
            start: Offset(start),
            end: Offset(end),
            high_watermark: local.as_ref().map_or(Offset(end), |it| it.high_watermark()),
            bytes,
            remote_bytes,
            is_local: local.is_some(),
            has_transactions: local.is_some_and(|it| it.transactions().is_used()),
        }
    }
}

impl Store {
    /// Returns the handle through which a client's requests reach this store.
    #[must_use]
    pub fn handle(self: &Arc<Self>, principal: Principal) -> StoreHandle {
        StoreHandle {
            store: self.clone(),
            principal,
        }
    }
}

impl StoreHandle {
    /// Returns the client on whose behalf the requests are made.
    #[must_use]
    pub const fn principal(&self) -> &Principal {
        &self.principal
    }

    /// Checks that the principal may send records with sequence numbers under the producer id `id`. A [`BatchWriter`]
    /// checks this too. A protocol server calls this function to refuse a client before the client sends records.
    ///
    /// # Errors
    /// When the principal lacks the permission.
    pub fn register_producer(&self, id: &str) -> Result<(), StoreError> {
        writer::authorize_producer(&self.principal, id)
    }

    /// Returns the producer id `PRINCIPAL:name`. The principal needs no special permission to use an id with its own
    /// prefix. `name` must be a valid id of at most 60 bytes.
    #[must_use]
    pub fn scoped_producer_id(&self, name: std::fmt::Arguments<'_>) -> String {
        format!("{}:{name}", self.principal.name())
    }

    /// Returns the highest sequence number of a producer in the local replica of a partition, or 0 if it has none.
    /// Returns `None` if the partition may have evicted the producer, which may then begin with any number, or if it is on
    /// other brokers.
    #[must_use]
    pub fn highest_sequence(&self, producer: &str, partition: PartitionId) -> Option<u64> {
        let replica = self.store.partitions.get(partition);
        replica.map_or(Some(0), |proxy| proxy.local()?.highest_sequence(producer))
    }

    /// Checks that the principal may write to a topic. A [`BatchWriter`] checks this too. A protocol server calls this
    /// function to refuse a request before any part of the request is carried out.
    ///
    /// # Errors
    /// When the principal lacks the permission.
    pub fn authorize_write(&self, topic: &str) -> Result<(), StoreError> {
        writer::authorize_topic(&self.principal, topic)
    }

    fn authorize_consumer(&self, id: &str) -> Result<(), StoreError> {
        let action = format_args!("use the consumer id {id}");
        let required = format_args!("consumer {id}");
        self.principal
            .authorize(action, required, |acl| acl.can_consume_as(id))?;
        Ok(())
    }

    /// Records a change in the audit log. A broker that requires no login records nothing, because the author of the
    /// change is unknown.
    pub fn audit(&self, action: &str) {
        if self.principal.account_name().is_some() {
            self.principal.audit(action);
        }
    }

    /// Returns the current time for the timestamps of records, in microseconds since the Unix epoch.
    #[must_use]
    pub fn now_us(&self) -> u64 {
        self.store.timestamps.now_us()
    }

    /// Returns a writer, which collects records and stores them together.
    #[must_use]
    pub fn writer(&self) -> BatchWriter {
        BatchWriter::new(self.store.clone(), Some(self.principal.clone()))
    }

    /// Stores a record. Returns its offset once a majority has the record on disk.
    ///
    /// # Errors
    /// When it is not certain that the record is stored.
    pub async fn write(
        &self,
        topic: &str,
        key: &[u8],
        payload: &[u8],
    ) -> Result<Offset, StoreError> {
        self.write_to(None, Record::new(topic, key, payload)).await
    }

    /// Stores records, whose topics must be valid. Returns their positions once a majority has all of them on disk.
    ///
    /// # Errors
    /// When it is not certain that all are stored. The records of some partitions may be stored even then.
    pub async fn write_all(
        &self,
        records: &[Record<'_>],
    ) -> Result<Vec<(PartitionId, Offset)>, StoreError> {
        let mut writer = self.writer();
        writer.reserve(
            records
                .iter()
                .map(|it| it.topic.len() + it.key.len() + it.payload.len())
                .sum(),
        );

        let partitions: Vec<_> = records
            .iter()
            .map(|record| writer.add(record))
            .collect::<Result<_, _>>()?;
        let mut batches = HashMap::new();
        let appends = writer.submit().await;
        let is_split = appends.len() > 1;
        for append in appends {
            let partition = append.partition;
            // If the records go to several partitions, a failure in one is reported as `Unknown`, because the other
            // partitions may have stored their records.
            let result = append.wait().await.map_err(|error| {
                let message = format!("the request failed in partition {partition} ({error})");
                if is_split {
                    StoreError::Unknown(message)
                } else {
                    error
                }
            })?;
            batches.insert(partition, (result, 0..));
        }

        self.store.stats.records_stored.inc_by(records.len() as u64);
        let find = |partition| {
            let (result, indexes) = batches.get_mut(&partition)?;
            let AppendOutcome::Stored(offset) = result.get(indexes.next()?)? else {
                return None;
            };
            Some((partition, offset))
        };
        let unknown = || StoreError::Unknown("a partition gave a record no offset".to_owned());
        partitions
            .into_iter()
            .map(find)
            .collect::<Option<_>>()
            .ok_or_else(unknown)
    }

    /// Stores a record in the partition that holds the newest record whose topic matches `earlier`, if that belongs to the
    /// stream of `topic`. Readers then get the new record after that one.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::write`].
    pub async fn write_after(
        &self,
        earlier: &Pattern,
        topic: &str,
        key: &[u8],
        payload: &[u8],
    ) -> Result<Offset, StoreError> {
        let newest = latest::find_latest(&self.store.partitions, vec![earlier.clone()]).await?;
        let newest = newest.into_iter().max_by_key(|newest| newest.time_us);
        let partition = newest.map(|newest| newest.partition);
        self.write_to(partition, Record::new(topic, key, payload))
            .await
    }

    async fn write_to(
        &self,
        partition: Option<PartitionId>,
        record: Record<'_>,
    ) -> Result<Offset, StoreError> {
        let offset = self.writer().write(partition, record).await?;
        self.store.stats.records_stored.inc();
        Ok(offset)
    }

    /// Returns the cluster, as this broker sees it.
    #[must_use]
    pub fn cluster(&self) -> ClusterView {
        let mut cluster = control::status(&self.store);
        let streams = self.store.partitions.streams();
        // The name of a stream is often that of a topic, which the principal may not be allowed to know.
        let acl = self.principal.acl().ok();
        let visible = streams
            .iter()
            .filter(|it| acl.as_ref().is_some_and(|acl| streams::can_view(acl, it)));
        let visible: HashSet<_> = visible.map(|stream| &stream.name).collect();
        for group in &mut cluster.groups {
            group.stream.take_if(|name| !visible.contains(name));
        }
        cluster
    }

    /// Returns this broker's id, and the id of the broker that leads the metadata's Raft group, if it is known.
    #[must_use]
    pub fn broker_and_leader(&self) -> (BrokerId, Option<BrokerId>) {
        let me = self.store.broker;
        (me, self.store.metadata.group().role().leader(me))
    }

    /// Whether a majority of the voting brokers has responded to this broker within the last few seconds. If not, the
    /// local replicas of the logs may be outdated.
    #[must_use]
    pub fn has_quorum(&self) -> bool {
        let voters = self.store.metadata.group().voters();
        2 * voters
            .iter()
            .filter(|id| self.store.failure_detector.is_alive(**id))
            .count()
            > voters.len()
    }

    /// Returns the addresses of the live brokers that serve Kafka clients. `includes_dead` adds the dead ones, and the recent
    /// coordinators that have been removed or have lost their listener.
    #[must_use]
    pub fn kafka_addresses(&self, includes_dead: bool) -> BTreeMap<BrokerId, Vec<String>> {
        let mut recent = self.store.recent_coordinators.lock().clone();
        recent.retain(|_, _| includes_dead);
        let mut brokers = self.store.metadata.state().brokers();
        brokers.retain(|id, info| {
            !info.kafka.is_empty() && (includes_dead || self.store.failure_detector.is_alive(*id))
        });

        let recent = recent
            .into_iter()
            .map(|(id, (addresses, _))| (id, addresses));
        recent
            .chain(brokers.into_iter().map(|(id, info)| (id, info.kafka)))
            .collect()
    }

    /// Returns the partitions of which this broker has a complete replica.
    #[must_use]
    pub fn local_partitions(&self) -> Vec<PartitionView> {
        let proxies = self.store.partitions.proxies();
        proxies
            .iter()
            .filter(|it| it.is_local())
            .map(|it| PartitionView::of(it))
            .collect()
    }

    /// Returns the brokers that have a complete replica of a partition, or `None` if every broker has one.
    #[must_use]
    pub fn replicas_of(&self, id: PartitionId) -> Option<Vec<BrokerId>> {
        Some(
            self.store
                .partitions
                .streams()
                .assignment(id)?
                .replicas
                .iter()
                .copied()
                .map(BrokerId)
                .collect(),
        )
    }

    /// Whether a partition is open, and has no complete replica on this broker.
    #[must_use]
    pub fn is_remote(&self, id: PartitionId) -> bool {
        self.store
            .partitions
            .get(id)
            .is_some_and(|it| !it.is_local())
    }

    /// Whether this broker has a complete replica of every partition in `scope`, by its own metadata.
    #[must_use]
    pub fn is_local(&self, scope: barrier::ReadScope<'_>) -> bool {
        let partitions = &self.store.partitions;
        scope
            .resolve(&partitions.streams())
            .into_iter()
            .all(|id| partitions.get(id).is_some_and(|it| it.is_local()))
    }

    /// Returns one partition, or `None` if it does not exist or this broker has not opened it yet.
    #[must_use]
    pub fn partition(&self, id: PartitionId) -> Option<PartitionView> {
        self.store
            .partitions
            .get(id)
            .map(|partition| PartitionView::of(&partition))
    }

    /// Whether responses name a partition without being asked for it. That is so for the stream `default`, and for a
    /// partition that has had records which the principal may be allowed to read.
    #[must_use]
    pub fn is_visible(&self, id: PartitionId) -> bool {
        let partitions = &self.store.partitions;
        // Every broker writes its own metrics to the stream `series`. They alone do not make it visible.
        let has_records = |claim: &Pattern| {
            !claim.as_str().starts_with('$')
                && partitions
                    .get(id)
                    .is_some_and(|it| it.state().has_client_topics)
        };
        let is_readable = |stream: &Arc<Stream>| {
            stream.topics.iter().any(|claim| {
                self.may_read_any(claim) && (!stream.is_series() || has_records(claim))
            })
        };
        partitions.is_default(id)
            || partitions.get(id).is_some_and(|it| it.end().0 > 0)
                && partitions
                    .streams()
                    .for_partition(id)
                    .is_some_and(is_readable)
    }

    /// Returns the visible partitions ([`Self::is_visible`]), after checking that each one's leader still responds. If a
    /// leader does not respond, its partition is returned without a leader, and with the end offset that this broker
    /// knows, which may be too low.
    #[boxed]
    pub async fn partitions_with_live_leaders(&self) -> Vec<PartitionView> {
        // This also finds the streams that another broker has just created, whose records a reader would skip.
        let wait = barrier::SHORT_READ_TIMEOUT;
        let has_all = barrier::catch_up(&self.store.partitions, barrier::ReadScope::All, wait)
            .await
            .is_ok();
        let partitions = self.store.partitions.proxies();
        let caught_up = match has_all {
            true => vec![true; partitions.len()],
            // The elections have had their time, so this needs only one round trip.
            false => barrier::confirm(&partitions, Instant::now() + wait / 4)
                .await
                .iter()
                .map(Result::is_ok)
                .collect(),
        };

        let view = |(partition, is_caught_up): (&Arc<PartitionProxy>, bool)| {
            let view = PartitionView::of(partition);
            PartitionView {
                leader: view.leader.filter(|_| is_caught_up),
                ..view
            }
        };
        partitions
            .iter()
            .zip(caught_up)
            .filter(|(it, _)| self.is_visible(it.id))
            .map(view)
            .collect()
    }

    /// Returns a token that is cancelled when the broker shuts down.
    #[must_use]
    pub fn stopping(&self) -> CancellationToken {
        self.store.stopping.clone()
    }

    /// Changes the cluster. Returns a sentence that describes the change.
    ///
    /// # Errors
    /// When the principal may not make the change, or the change fails or is not complete in time.
    #[boxed]
    pub async fn change_cluster(&self, change: ClusterChange) -> Result<String, StoreError> {
        let allows = |acl: &Acl| {
            acl.has(Permission::Admin, &Pattern::all())
                || matches!(&change, ClusterChange::DeleteConsumer(id) if acl.can_consume_as(id))
        };
        let acl = self.principal.authorize(&change, "admin #", allows)?;
        self.audit(&change.to_string());

        // Only administrators cause an event. Other principals could otherwise flood the buffer of recent events.
        if acl.has(Permission::Admin, &Pattern::all()) {
            self.store
                .events
                .info("control", format!("{} requested: {change}", self.principal));
        }
        control::apply_change(&self.store, change).await
    }
}
