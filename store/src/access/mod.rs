//! The interface to a store: all operations that a protocol server (a door) may request on behalf of a client.
//!
//! ```text
//! door ─▶ store.access(caller) ─┬─ writer, write      records in
//!                               ├─ reading            records out: live, newest, scans, by time
//!                               ├─ offsets            a topic as a log of its own; retained records
//!                               ├─ states             sessions and groups of Kafka and MQTT clients
//!                               ├─ series             topics by name, for metrics with labels
//!                               ├─ consumers          registered consumers, and their positions
//!                               ├─ queue, queues      work queues
//!                               ├─ topics             created and deleted topics
//!                               ├─ accounts           users, keys and sessions
//!                               └─ cluster, change    the brokers
//! ```
//!
//! Every request of a client passes through this module, so this is the place where rights are checked. A door gets a
//! [`Caller`] from [`Store::admit`]. Rights are checked only at the broker that the client is connected to. Brokers
//! trust each other, because each of them has the secret from which every key is derived.

mod accounts;
mod consumers;
mod offsets;
mod queues;
mod reading;
mod series;
mod states;
mod topics;

use std::collections::HashMap;
use std::sync::Arc;

use aklight_auth::{Caller, Permission, Rights};
use aklight_common::record::Record;
use aklight_common::{BrokerId, Offset, PartitionId, Pattern};
use tokio_util::sync::CancellationToken;

use crate::control::{self, AlertingCheck, Change, ClusterView, PartitionView, ReadinessFailure};
use crate::error::StoreError;
use crate::partition::Outcome;
use crate::read::newest;
use crate::store::Store;
use crate::writer::{self, Writer};

pub use consumers::{Consumer, ConsumerView};
pub use offsets::Extent;
pub use queues::{Message, Queue};
pub use reading::Spans;
pub use states::{Holding, Saved, StateWatch};
pub use topics::Start;

/// The handle through which one client's requests reach a store.
#[derive(Clone)]
pub struct Access {
    store: Arc<Store>,
    caller: Caller,
}

impl Store {
    /// Returns the reasons why this broker is not ready. The list is empty if it is.
    pub async fn readiness_failures(
        self: &Arc<Self>,
        alerting: AlertingCheck,
    ) -> Vec<ReadinessFailure> {
        control::readiness_failures(self, alerting).await
    }

    /// Returns the handle through which a client's requests reach this store.
    #[must_use]
    pub fn access(self: &Arc<Self>, caller: Caller) -> Access {
        Access { store: self.clone(), caller }
    }
}

impl Access {
    /// Returns the client on whose behalf the requests are made.
    #[must_use]
    pub const fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Checks that the caller may send numbered records under the producer id `id`. A [`Writer`] checks this too. A
    /// protocol server calls this function to refuse a client before the client sends records.
    ///
    /// # Errors
    /// When the caller lacks the right.
    pub fn register_producer(&self, id: &str) -> Result<(), StoreError> {
        writer::check_producer(&self.caller, id)
    }

    /// Returns the producer id `CALLER:name`. The caller needs no special right to use an id with its own prefix.
    /// `name` must be a valid id of at most 60 bytes.
    #[must_use]
    pub fn own_producer(&self, name: std::fmt::Arguments<'_>) -> String {
        format!("{}:{name}", self.caller.name())
    }

    /// Returns the highest sequence number of a producer in this broker's copy of a partition, or 0 if it has none.
    /// Returns `None` if the partition may have forgotten the producer. The producer may then begin with any number.
    #[must_use]
    pub fn highest_sequence(&self, producer: &str, partition: PartitionId) -> Option<u64> {
        self.store.partitions.get(partition).map_or(Some(0), |of| of.highest_sequence(producer))
    }

    /// Checks that the caller may write to a topic. A [`Writer`] checks this too. A protocol server calls this function
    /// to refuse a request before any part of the request is carried out.
    ///
    /// # Errors
    /// When the caller lacks the right.
    pub fn check_writing(&self, topic: &str) -> Result<(), StoreError> {
        writer::check_topic_of(&self.caller, topic)
    }

    fn check_consumer(&self, id: &str) -> Result<(), StoreError> {
        let (action, needs) =
            (format_args!("use the consumer id {id}"), format_args!("consumer {id}"));
        self.caller.check(action, needs, |rights| rights.may_consume_as(id))?;
        Ok(())
    }

    /// Records a change in the audit log. A broker that requires no login records nothing, because the author of the
    /// change is unknown.
    pub fn record(&self, action: &str) {
        if self.caller.account_name().is_some() {
            self.caller.record(action);
        }
    }

    /// Returns the current time for the timestamps of records, in microseconds since the Unix epoch.
    #[must_use]
    pub fn now_us(&self) -> u64 {
        self.store.stamp.now_us()
    }

    /// Returns a writer, which collects records and stores them together.
    #[must_use]
    pub fn writer(&self) -> Writer {
        Writer::new(self.store.clone(), Some(self.caller.clone()))
    }

    /// Makes sure that every broker of the cluster can read records with headers. Call it before such a record is added
    /// to a [`Writer`].
    ///
    /// # Errors
    /// When a broker runs an older release, or the caller may not write to the record's `topic`.
    pub async fn allow_headers(&self, topic: &str) -> Result<(), StoreError> {
        writer::check_topic_of(&self.caller, topic)?;
        control::allow_headers(&self.store).await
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
        if let Some(record) = records.iter().find(|record| !record.extras.is_none()) {
            self.allow_headers(record.topic).await?;
        }
        let mut writer = self.writer();
        writer.expect(
            records.iter().map(|it| it.topic.len() + it.key.len() + it.payload.len()).sum(),
        );
        let partitions: Vec<_> =
            records.iter().map(|one| writer.add(one)).collect::<Result<_, _>>()?;
        let mut batches = HashMap::new();
        let tickets = writer.hand_in().await;
        let is_split = tickets.len() > 1;
        for ticket in tickets {
            let partition = ticket.partition;
            // If the records go to several partitions, a failure in one is reported as `Unknown`, because the other
            // partitions may have stored their records.
            let placed = ticket.settled().await.map_err(|error| {
                let part = format!("the request failed in partition {partition} ({error})");
                if is_split { StoreError::Unknown(part) } else { error }
            })?;
            batches.insert(partition, (placed, 0..));
        }
        self.store.stats.records_stored.inc_by(records.len() as u64);
        let find = |partition| {
            let (placed, nth) = batches.get_mut(&partition)?;
            let Outcome::Stored(offset) = placed.of(nth.next()?)? else { return None };
            Some((partition, offset))
        };
        let unknown = || StoreError::Unknown("a partition gave a record no offset".to_owned());
        partitions.into_iter().map(find).collect::<Option<_>>().ok_or_else(unknown)
    }

    /// Stores a record in the partition that holds the newest record whose topic matches `earlier`. Readers therefore
    /// get the new record after that one.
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
        let newest = newest::newest(&self.store.partitions, std::slice::from_ref(earlier));
        let newest = newest.into_iter().max_by_key(|newest| newest.time_us);
        let partition = newest.map(|newest| newest.partition);
        self.write_to(partition, Record::new(topic, key, payload)).await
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
        control::status(&self.store)
    }

    /// Returns this broker's id, and the id of the broker that leads the metadata's Raft group, if it is known.
    #[must_use]
    pub fn broker_and_leader(&self) -> (BrokerId, Option<BrokerId>) {
        let me = self.store.broker;
        (me, self.store.sessions.group().role().leader(me))
    }

    /// Returns the Raft term of the metadata's last entry. It rises whenever the metadata gets a new leader.
    #[must_use]
    pub fn metadata_term(&self) -> u64 {
        self.store.sessions.group().log().bounds().last.map_or(0, |(term, _)| term.0)
    }

    /// Whether a majority of the voting brokers has answered this broker within the last few seconds. If not, this
    /// broker's copies of the logs may be outdated.
    #[must_use]
    pub fn hears_majority(&self) -> bool {
        let voters = self.store.sessions.group().voters();
        2 * voters.iter().filter(|id| self.store.pulse.is_alive(**id)).count() > voters.len()
    }

    /// Returns the brokers that are alive, each with its addresses for Kafka clients.
    #[must_use]
    pub fn kafka_addresses(&self) -> Vec<(BrokerId, Vec<String>)> {
        let brokers = self.store.sessions.metadata().brokers().into_iter();
        let alive = brokers.filter(|(id, _)| self.store.pulse.is_alive(*id));
        alive.map(|(id, info)| (id, info.kafka)).collect()
    }

    /// Returns the partitions, as this broker sees them.
    #[must_use]
    pub fn partitions(&self) -> Vec<PartitionView> {
        control::partitions(&self.store)
    }

    /// Returns the partitions, after checking that each one's leader still answers. If a leader does not answer, its
    /// partition is returned without a leader.
    pub async fn partitions_led(&self) -> Vec<PartitionView> {
        control::partitions_led(&self.store).await
    }

    /// Returns a token that is cancelled when the broker shuts down.
    #[must_use]
    pub fn stopping(&self) -> CancellationToken {
        self.store.stopping.clone()
    }

    /// Changes the cluster. Returns a sentence that describes the change.
    ///
    /// # Errors
    /// When the caller may not make the change, or the change fails or is not complete in time.
    pub async fn change(&self, change: Change) -> Result<String, StoreError> {
        let allows = |rights: &Rights| {
            rights.has(Permission::Admin, &Pattern::all())
                || matches!(&change, Change::ForgetConsumer(id) if rights.may_consume_as(id))
        };
        let rights = self.caller.check(&change, "admin #", allows)?;
        self.record(&change.to_string());
        // Only administrators cause an event. Other callers could otherwise flood the buffer of recent events.
        if rights.has(Permission::Admin, &Pattern::all()) {
            self.store.events.info("control", format!("{} asks to {change}", self.caller));
        }
        control::change(&self.store, change).await
    }
}
