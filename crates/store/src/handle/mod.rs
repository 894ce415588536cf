//! The interface to a store: all operations that a protocol server may request on behalf of a client.
//!
//! ```text
//! server ─▶ store.handle(principal) ─┬─ writer, write       records in
//!                                    ├─ subscribe, scan, …  records out: live, latest, retained, by offset or time
//!                                    ├─ search, updates     records by their content; reports of updates
//!                                    ├─ queue, queues       work queues
//!                                    ├─ transaction         one transactional id
//!                                    ├─ checks              the states of checks and heartbeats
//!                                    ├─ accounts()          users, keys and sessions
//!                                    ├─ client_states()     sessions and groups of Kafka and MQTT clients
//!                                    ├─ cluster()           the brokers, and backups
//!                                    ├─ consumers()         the consumers of all protocols: positions and lag
//!                                    ├─ partitions()        leaders, replicas and offsets
//!                                    ├─ series()            queries of the series stores; samples with labels in
//!                                    ├─ settings()          channels, rules, scrape targets, checks, retention
//!                                    ├─ streams()           partitions, retention and compaction of topics
//!                                    ├─ topics()            created and deleted topics
//!                                    └─ transactions()      transactions of Kafka producers
//! ```
//!
//! Every request of a client passes through this module, so authorization happens here. A server gets a [`Principal`]
//! from [`Store::authenticate`]. Permissions are checked only at the broker that the client is connected to. Brokers
//! trust each other, because each of them has the secret from which every key is derived.

mod accounts;
mod backup;
mod checks;
mod client_state;
mod cluster;
mod consumer_lag;
mod consumer_reset;
mod consumers;
mod last_lines;
mod offsets;
mod partitions;
mod queues;
mod read;
mod search;
mod series;
mod settings;
mod streams;
mod topics;
mod transactions;
mod updates;

use std::collections::HashMap;
use std::sync::Arc;

use aklight_auth::Principal;
use aklight_common::record::Record;
use aklight_common::{Offset, PartitionId, Pattern};
use aklight_partition::StoreError;
use aklight_partition::partition::AppendOutcome;
use aklight_partition::read::latest;
use tokio_util::sync::CancellationToken;

use crate::store::Store;
use crate::writer::{self, BatchWriter};

pub use accounts::AccountsHandle;
pub use checks::HeartbeatHandle;
pub use client_state::{ClientStateHandle, ClientStateWatch, ClientStatesHandle, StateOwnerGuard};
pub use cluster::ClusterHandle;
pub use consumers::{ConsumersHandle, RegisteredConsumer};
pub use offsets::{CreateTimeRange, OffsetRange, RecordVisitor};
pub use partitions::{PartitionView, PartitionsHandle, Reassignment};
pub use queues::{OutgoingMessage, QueueHandle};
pub use read::TimeRangeReader;
pub use search::{FoundRecord, SEARCH_TIME, SearchRequest, Searcher};
pub use series::SeriesHandle;
pub use settings::SettingsHandle;
pub use streams::{ChangeMode, HistoryPolicy, StreamsHandle};
pub use topics::{KafkaLimits, StartPosition, TopicLayout, TopicsHandle};
pub use transactions::{
    TRANSACTION_TIMEOUT_MS_MAX, TransactionDescription, TransactionError, TransactionHandle,
    TransactionsHandle,
};

/// The handle through which one client's requests reach a store.
#[derive(Clone)]
pub struct StoreHandle {
    store: Arc<Store>,
    principal: Principal,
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
    /// Returns `None` if the partition may have evicted the producer, which may then begin with any number, or if it is
    /// on other brokers.
    #[must_use]
    pub fn highest_sequence(&self, producer: &str, partition: PartitionId) -> Option<u64> {
        match self.store.partitions.get(partition) {
            Some(proxy) => proxy.local()?.highest_sequence(producer),
            None => Some(0),
        }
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

    /// Returns [`Self::now_us`] in milliseconds.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.now_us() / 1000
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
        let bytes = records
            .iter()
            .map(|record| record.topic.len() + record.key.len() + record.payload.len())
            .sum();
        let mut writer = self.writer();
        writer.reserve(bytes);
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

    /// Stores a record in the partition that holds the newest record whose topic matches `earlier`, if that belongs to
    /// the stream of `topic`. Readers then get the new record after that one.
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
        let partition = latest::find_latest(&self.store.partitions, vec![earlier.clone()])
            .await?
            .into_iter()
            .max_by_key(|record| record.time_us)
            .map(|record| record.partition);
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

    /// Returns a token that is cancelled when the broker shuts down.
    #[must_use]
    pub fn stopping(&self) -> CancellationToken {
        self.store.stopping.clone()
    }
}
