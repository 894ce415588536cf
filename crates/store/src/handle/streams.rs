//! Creates, lists, changes and deletes streams.
//!
//! | to | needs, for all topics of the stream |
//! |---|---|
//! | create it with the default retention and replicas | `write` |
//! | create it with other settings, change it, delete it or its records | `read` and `write`; `admin` if it has samples |
//! | take over topics that have records | `admin` |
//! | give samples fewer replicas, which the queries of all accounts may need | `admin #` |

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use aklight_auth::{Acl, Permission, SharedResource};
use aklight_cluster::retention::release_older;
use aklight_common::quota::QuotaUsage;
use aklight_common::{Offset, PartitionId, Pattern, boxed};
use aklight_log::Fsync;
use aklight_partition::StoreError;
use aklight_partition::partition::query::query_all;
use aklight_partition::read::barrier::{self, READ_TIMEOUT, ReadScope};
use aklight_partition::streams::{
    ACCOUNT_PARTITIONS_MAX, REPLICAS_DEFAULT, Stream, StreamChange, StreamTable,
};
use aklight_protocol::api::{NewStream, StreamPartitionView, StreamSettings, StreamView};
use aklight_series::queries::DaysQuery;
use aklight_series::sample_patterns;
use tokio::time::Instant;

use super::StoreHandle;
use crate::control;

fn has_all(acl: &Acl, permission: Permission, stream: &Stream) -> bool {
    stream.topics.iter().all(|claim| acl.has(permission, claim))
}

/// Whether `acl` allows changing the stream, and deleting it or its records.
fn may_change(acl: &Acl, stream: &Stream) -> bool {
    if acl.has(Permission::Admin, &Pattern::all()) {
        return true;
    }
    if stream.is_built_in() {
        return false;
    }
    let reads_and_writes =
        has_all(acl, Permission::Write, stream) && has_all(acl, Permission::Read, stream);
    has_all(acl, Permission::Admin, stream) || (reads_and_writes && !has_sample_topics(stream))
}

/// Whether the history may have samples from the stream.
fn has_sample_topics(stream: &Stream) -> bool {
    sample_patterns()
        .iter()
        .any(|pattern| stream.overlaps(pattern))
}

/// Whether the principal may read, write or administer a topic of the stream.
pub(super) fn can_view(acl: &Acl, stream: &Stream) -> bool {
    stream.is_default()
        || acl.has(Permission::Admin, &Pattern::all())
        || stream.topics.iter().any(|claim| {
            !acl.readable(claim).is_empty()
                || acl.has(Permission::Write, claim)
                || acl.has(Permission::Admin, claim)
        })
}

/// Whether a change of a stream is made, or only checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeMode {
    /// The change is checked and made.
    Apply,
    /// The change is checked, and nothing changes.
    ValidateOnly,
}

/// What happens when a stream that has samples is to be deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoryPolicy {
    /// The request is refused.
    Protect,
    /// The samples are deleted with the stream.
    Delete,
}

/// The operations of a [`StoreHandle`] on streams.
#[derive(Clone, Copy)]
pub struct StreamsHandle<'a> {
    handle: &'a StoreHandle,
}

impl StoreHandle {
    /// Returns the operations on streams.
    #[must_use]
    pub const fn streams(&self) -> StreamsHandle<'_> {
        StreamsHandle { handle: self }
    }

    /// Returns the accounts that this broker has recently refused for a quota, each with the resource. The caller
    /// checks the permissions.
    #[must_use]
    pub fn exceeded_quotas(&self) -> Vec<(String, SharedResource)> {
        self.store.authenticator.exceeded_quotas()
    }
}

impl StreamsHandle<'_> {
    /// Returns a number that rises whenever a stream is created, changed or deleted.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.handle.store.partitions.streams().version()
    }

    /// Returns the streams of which the principal may read, write or administer a topic, in the order of creation.
    ///
    /// # Errors
    /// When the principal's credential was revoked.
    #[boxed]
    pub async fn list(&self) -> Result<Vec<StreamView>, StoreError> {
        let acl = self.handle.principal.acl()?;
        // The error is ignored: if no majority of brokers responds, the list comes from this broker's own metadata.
        let wait = self.handle.store.partitions.read_timeout();
        drop(self.handle.store.metadata.barrier(wait).await);

        let streams = self.handle.store.partitions.streams();
        let brokers = self.broker_count();
        Ok(streams
            .iter()
            .filter(|stream| can_view(&acl, stream))
            .map(|stream| self.stream_view(stream, brokers))
            .collect())
    }

    /// Returns one stream, with the current offsets of its partitions.
    ///
    /// # Errors
    /// `NoStream` if it does not exist, or the principal may not see it.
    #[boxed]
    pub async fn get(&self, name: &str) -> Result<StreamView, StoreError> {
        let stream = self.find_stream(name).await?;
        let ids: Vec<_> = stream.partitions().collect();
        // A partition that cannot be reached is shown without a leader.
        drop(self.handle.read_barrier(ReadScope::Partitions(&ids)).await);
        Ok(self.stream_view(&stream, self.broker_count()))
    }

    /// Returns the name of a partition's stream, by this broker's metadata. The caller checks the permissions.
    #[must_use]
    pub fn name_of(&self, partition: PartitionId) -> Option<String> {
        self.handle
            .store
            .partitions
            .streams()
            .for_partition(partition)
            .map(|stream| stream.name.clone())
    }

    /// Returns the number of partitions of the stream `default`.
    #[must_use]
    pub fn default_partition_count(&self) -> u32 {
        self.handle.store.partitions.default.len() as u32
    }

    /// Returns the number of brokers that can have replicas, which is the highest possible replication factor.
    #[must_use]
    pub fn broker_count(&self) -> u32 {
        control::available_brokers(&self.handle.store).max(1) as u32
    }

    /// Returns the replication factor of a stream that has none of its own.
    #[must_use]
    pub fn default_replication_factor(&self) -> u32 {
        self.broker_count().min(REPLICAS_DEFAULT as u32)
    }

    /// Whether this broker has tiered storage.
    #[must_use]
    pub fn has_object_store(&self) -> bool {
        self.handle.store.partitions.has_object_store()
    }

    /// Whether this broker syncs each record before it acknowledges it.
    #[must_use]
    pub fn syncs_each_write(&self) -> bool {
        let partitions = &self.handle.store.partitions.default;
        partitions
            .iter()
            .all(|partition| partition.log.fsync() == Fsync::Always)
    }

    /// Returns the topics that have a stream of their own, and that the principal may see.
    #[must_use]
    pub fn single_topics(&self) -> Vec<Pattern> {
        let Ok(acl) = self.handle.principal.acl() else {
            return Vec::new();
        };
        let table = self.handle.store.partitions.streams();
        let visible = table.iter().filter(|stream| can_view(&acl, stream));
        visible
            .filter_map(|stream| Pattern::new(stream.single_topic()?).ok())
            .collect()
    }

    /// Checks that a local retention size can be honored.
    fn check_local_retention(&self, settings: &StreamSettings) -> Result<(), StoreError> {
        if !matches!(settings.local_retention_bytes, Some(1..)) {
            return Ok(());
        }

        if !self.has_object_store() {
            let text = "a local retention size needs tiered storage: start the brokers with --object-store";
            return Err(StoreError::Refused(text.to_owned()));
        }
        let remote_storage = settings.kafka_configs.get("remote.storage.enable");
        if remote_storage.is_some_and(|enabled| enabled == "false") {
            let text = "a local retention size needs tiered storage: remove the Kafka setting remote.storage.enable=false";
            return Err(StoreError::Refused(text.to_owned()));
        }
        Ok(())
    }

    /// Checks the replication factor in the settings of a stream.
    fn check_replication_factor(&self, settings: &StreamSettings) -> Result<(), StoreError> {
        let Some(replicas) = settings.replicas else {
            return Ok(());
        };
        let brokers = self.broker_count();
        if !(1..=brokers).contains(&replicas) {
            return Err(StoreError::Invalid(format!(
                "the number of replicas must be from 1 to the number of brokers, which is {brokers}"
            )));
        }
        Ok(())
    }

    pub(super) fn stream_view(&self, stream: &Stream, brokers: u32) -> StreamView {
        let streams = self.handle.store.partitions.streams();
        let members = self.handle.store.metadata.state().members();
        let is_placed = stream
            .partitions()
            .all(|id| streams.assignment(id).is_some());
        let replicas = if is_placed {
            stream.replication_factor(brokers as usize) as u32
        } else {
            members.len().max(1) as u32
        };

        StreamView {
            name: stream.name.clone(),
            topics: stream.topics.iter().map(ToString::to_string).collect(),
            owner: stream.owner.clone(),
            built_in: stream.is_built_in(),
            replicas,
            mqtt_partition_levels: stream.mqtt_partition_levels,
            settings: stream.settings.clone(),
            effective: StreamSettings {
                replicas: Some(replicas),
                ..stream
                    .policy(&self.handle.store.partitions.stream_defaults())
                    .to_settings()
            },
            partitions: stream
                .partitions()
                .map(|id| self.stream_partition_view(id, &streams, &members))
                .collect(),
        }
    }

    /// Describes a partition. One without an assignment is on all `members`.
    fn stream_partition_view(
        &self,
        id: PartitionId,
        streams: &StreamTable,
        members: &[u64],
    ) -> StreamPartitionView {
        let Some(view) = self.handle.partitions().get(id) else {
            return StreamPartitionView {
                id: id.0,
                ..StreamPartitionView::default()
            };
        };

        let replicas = match streams.assignment(id) {
            Some(assignment) => assignment.replicas.clone(),
            None => members.to_vec(),
        };
        StreamPartitionView {
            id: id.0,
            leader: view
                .leader
                .filter(|id| self.handle.store.failure_detector.is_alive(*id))
                .map(|id| id.0),
            start: view.start.0,
            end: view.end.0,
            bytes: view.bytes,
            remote_bytes: view.remote_bytes,
            replicas,
        }
    }

    async fn find_stream(&self, name: &str) -> Result<Arc<Stream>, StoreError> {
        let acl = self.handle.principal.acl()?;
        self.handle.store.metadata.barrier(READ_TIMEOUT).await?;
        let stream = self
            .handle
            .store
            .partitions
            .streams()
            .get(name)
            .filter(|stream| can_view(&acl, stream))
            .cloned();
        stream.ok_or_else(|| {
            StoreError::NoStream(format!("there is no stream {}", name.escape_debug()))
        })
    }

    /// Returns a stream that the principal may change.
    async fn find_own_stream(&self, name: &str, action: &str) -> Result<Arc<Stream>, StoreError> {
        let stream = self.find_stream(name).await?;
        self.authorize_change(&stream, action)?;
        Ok(stream)
    }

    /// Checks that the principal may give a stream settings with which it keeps less than by default.
    fn authorize_settings(
        &self,
        stream: &Stream,
        settings: &StreamSettings,
    ) -> Result<(), StoreError> {
        let has_fewer_replicas = settings
            .replicas
            .is_some_and(|replicas| replicas < self.default_replication_factor());
        if has_fewer_replicas && has_sample_topics(stream) {
            self.handle
                .principal
                .authorize("give metrics fewer replicas", "admin #", |acl| {
                    acl.has(Permission::Admin, &Pattern::all())
                })?;
        }

        let has_limit = settings.retention_ms > Some(0) || settings.retention_bytes > Some(0);
        if has_fewer_replicas || has_limit || settings.cleanup.compacts() {
            self.authorize_change(
                stream,
                "set the retention, the compaction or the replicas of",
            )?;
        }
        Ok(())
    }

    fn authorize_change(&self, stream: &Stream, action: &str) -> Result<(), StoreError> {
        let acl = self.handle.principal.acl()?;
        let unreadable = stream
            .topics
            .iter()
            .find(|claim| !acl.has(Permission::Read, claim));
        let required = match unreadable {
            _ if stream.is_built_in() => "admin #".to_owned(),
            Some(claim)
                if has_all(&acl, Permission::Write, stream) && !has_sample_topics(stream) =>
            {
                format!("read {claim}")
            }
            _ => format!("admin {}", stream.topics[0]),
        };

        let name = &stream.name;
        self.handle.principal.authorize(
            format_args!("{action} the stream {name}"),
            required,
            |acl| may_change(acl, stream),
        )?;
        Ok(())
    }

    /// Creates a stream, and waits until it accepts records. `ChangeMode::ValidateOnly` only checks that it could.
    ///
    /// # Errors
    /// `Invalid` for invalid settings. `Refused` if the name exists, a claim conflicts with another stream, or a quota
    /// is exceeded. `Denied` if a permission is missing. In these cases nothing has changed.
    #[boxed]
    pub async fn create(&self, new: NewStream, mode: ChangeMode) -> Result<(), StoreError> {
        let parse = |text: &String| {
            Pattern::new(text)
                .map_err(|error| StoreError::Invalid(format!("'{}': {error}", text.escape_debug())))
        };
        let topics: Vec<_> = new.topics.iter().map(parse).collect::<Result<_, _>>()?;
        let action = format!("create the stream {}", new.name.escape_debug());

        let mut acl = self.handle.principal.acl()?;
        for claim in &topics {
            let allows =
                |acl: &Acl| acl.has(Permission::Write, claim) || acl.has(Permission::Admin, claim);
            acl =
                self.handle
                    .principal
                    .authorize(&action, format_args!("write {claim}"), allows)?;
        }

        control::enable_streams(&self.handle.store).await?;
        self.handle.catch_up(ReadScope::Patterns(&topics)).await?;
        let settings = StreamSettings {
            replicas: new.replicas.or(new.settings.replicas),
            ..new.settings
        };
        self.check_replication_factor(&settings)?;
        self.check_local_retention(&settings)?;

        let owner = if acl.has(Permission::Admin, &Pattern::all()) {
            ""
        } else {
            self.handle.principal.account_name().unwrap_or_default()
        };
        let stream = Stream {
            id: rand::random::<u64>().max(1),
            name: new.name,
            topics,
            owner: owner.to_owned(),
            mqtt_partition_levels: new.mqtt_partition_levels,
            key_routing: Default::default(),
            settings,
            ranges: Vec::new(),
        };

        self.authorize_settings(&stream, &stream.settings)?;
        let id = stream.id;
        let claims = stream.topics.clone();
        let change = control::creation(&self.handle.store, stream, new.partitions.unwrap_or(1));
        let changed = self.check_change(&change)?;
        for claim in &claims {
            if !acl.has(Permission::Admin, claim) {
                self.authorize_takeover(&acl, claim, &changed, id).await?;
            }
        }
        self.handle
            .consumers()
            .check_no_kafka_offsets(&changed, id)
            .await?;
        if mode == ChangeMode::ValidateOnly {
            return Ok(());
        }

        control::change_streams(&self.handle.store, change).await?;
        self.handle.audit(&action);
        control::wait_until_writable(&self.handle.store, id).await
    }

    /// Checks that a new stream may take the topics of `claim` from the streams that have them now. `changed` is the
    /// table with the new stream, whose id is `id`.
    async fn authorize_takeover(
        &self,
        acl: &Acl,
        claim: &Pattern,
        changed: &StreamTable,
        id: u64,
    ) -> Result<(), StoreError> {
        // A nested stream overrides the retention that the enclosing one promises.
        for outer in changed.iter() {
            if outer.id != id
                && !outer.is_built_in()
                && outer.topics.iter().any(|topics| topics.covers(claim))
            {
                self.authorize_change(outer, &format!("take {claim} from"))?;
            }
        }

        let is_taken = |topic: &str| changed.for_topic(topic).id == id;
        let taken = self
            .handle
            .topics()
            .first_topic_with_records(claim, is_taken)
            .await?;
        let Some(topic) = taken else {
            return Ok(());
        };

        let topic = if acl.can_read(topic.as_bytes()) {
            topic
        } else {
            claim.to_string()
        };
        let action = format_args!("take over {topic}, which has records, for a new stream");
        self.handle
            .principal
            .authorize(action, format_args!("admin {claim}"), |acl| {
                acl.has(Permission::Admin, claim)
            })?;
        Ok(())
    }

    /// Changes the settings of a stream. `update` gets the current settings.
    ///
    /// # Errors
    /// The error of `update`, and those of [`Self::create`]. `NoStream` if the stream does not exist.
    pub async fn alter<E: From<StoreError>>(
        &self,
        name: &str,
        update: impl FnOnce(&mut StreamSettings) -> Result<(), E>,
        mode: ChangeMode,
    ) -> Result<(), E> {
        let stream = self.find_own_stream(name, "change").await?;
        let old = Box::new(stream.settings.clone());
        let mut new = Box::new(stream.settings.clone());
        update(&mut new)?;

        let is_remote = |id| {
            self.handle
                .partitions()
                .get(id)
                .is_some_and(|partition| partition.remote_bytes > 0)
        };
        if new.cleanup.compacts() && !old.cleanup.compacts() && stream.partitions().any(is_remote) {
            let text = format!(
                "the stream {name} has records in the object store, which cannot be compacted: delete them first, or create another stream"
            );
            return Err(StoreError::Refused(text).into());
        }

        if new.local_retention_bytes != old.local_retention_bytes {
            self.check_local_retention(&new)?;
        }
        if new.replicas != old.replicas && !stream.is_on_all_brokers() {
            let replicas = new
                .replicas
                .unwrap_or_else(|| self.default_replication_factor());
            let majority = replicas / 2 + 1;
            let required = new
                .kafka_configs
                .get("min.insync.replicas")
                .and_then(|text| text.parse().ok());
            if required > Some(majority) {
                let text = format!(
                    "only {majority} of these replicas would acknowledge a record: lower the Kafka setting min.insync.replicas first"
                );
                return Err(StoreError::Refused(text).into());
            }
            self.check_replication_factor(&new)?;
            self.authorize_settings(&stream, &new)?;
        }

        let action = format!(
            "set the stream {name} to {}",
            serde_json::to_string(&new).unwrap_or_default()
        );
        let change = StreamChange::Alter {
            stream: stream.id,
            old,
            new,
        };
        Ok(self.change_stream(change, &action, mode).await?)
    }

    /// Raises the number of a stream's partitions to `total`, and waits until the new ones accept records.
    ///
    /// # Errors
    /// `Invalid` if the stream already has that many. Otherwise as for [`Self::alter`].
    #[boxed]
    pub async fn add_partitions(
        &self,
        name: &str,
        total: u32,
        mode: ChangeMode,
    ) -> Result<(), StoreError> {
        let stream = self.find_own_stream(name, "change").await?;
        let added = total.saturating_sub(stream.partition_count());
        let control::PartitionPlacement { members, replicas } =
            control::place_partitions(&self.handle.store, &stream, added);
        let change = StreamChange::AddPartitions {
            stream: stream.id,
            total,
            members,
            replicas,
        };

        let action = format!("give the stream {name} {total} partitions");
        self.change_stream(change, &action, mode).await?;
        if mode == ChangeMode::ValidateOnly {
            Ok(())
        } else {
            control::wait_until_writable(&self.handle.store, stream.id).await
        }
    }

    /// Deletes the records of a stream before an offset, or all of them, in one partition or in each.
    ///
    /// # Errors
    /// `OutOfRange` if the offset is beyond the end. `Refused` if the stream is built in or only compacted, or an open
    /// transaction may have one of the records. `NoPartition` if the partition is not one of the stream. Nothing is
    /// deleted in these cases. Otherwise as for [`Self::alter`].
    #[boxed]
    pub async fn delete_records(
        &self,
        name: &str,
        partition: Option<PartitionId>,
        before: Option<Offset>,
    ) -> Result<(), StoreError> {
        let stream = self.find_own_stream(name, "delete records of").await?;
        let ids = match partition {
            None => stream.partitions().collect(),
            Some(id) if stream.range_of(id).is_some() => vec![id],
            Some(id) => {
                let text = format!("the stream {name} has no partition {id}");
                return Err(StoreError::NoPartition(text));
            }
        };
        self.handle.catch_up(ReadScope::Partitions(&ids)).await?;

        let offsets = ids
            .iter()
            .map(|id| self.new_start_offset(*id, before))
            .collect::<Result<Vec<_>, _>>()?;
        for (id, before) in ids.iter().zip(offsets) {
            let change = StreamChange::DeleteRecords {
                partition: id.0,
                before: before.0,
            };
            let action = format!("delete the records of partition {id} before offset {before}");
            let is_already_deleted =
                before <= self.handle.store.partitions.streams().deleted_before(*id);
            let mode = if is_already_deleted {
                ChangeMode::ValidateOnly
            } else {
                ChangeMode::Apply
            };
            self.change_stream(change, &action, mode).await?;
        }
        Ok(())
    }

    /// Checks that the records of a partition before an offset, or all of them, can be deleted. Returns the offset.
    fn new_start_offset(
        &self,
        id: PartitionId,
        before: Option<Offset>,
    ) -> Result<Offset, StoreError> {
        let end = self.handle.store.partitions.find(id)?.end();
        if before.is_none_or(|before| before > end)
            && self.handle.transactions().has_open_transaction(id)
        {
            return Err(StoreError::Refused(format!(
                "partition {id} has an open transaction, so only its records before offset {end} can be deleted: wait for it, or use `aklight transactions abort`"
            )));
        }

        let before = before.unwrap_or(end);
        if before > end {
            return Err(StoreError::OutOfRange(format!(
                "partition {id} has no offset {before}: the next to be written is {end}"
            )));
        }
        Ok(before)
    }

    /// Deletes a stream with its records. Its topics then belong to the stream with the next most specific claim.
    ///
    /// # Errors
    /// `Refused` if the stream is built in, or has samples that `history` protects. Otherwise as for [`Self::alter`].
    #[boxed]
    pub async fn delete(&self, name: &str, history: HistoryPolicy) -> Result<(), StoreError> {
        let stream = self.find_own_stream(name, "delete").await?;
        let change = StreamChange::Delete { stream: stream.id };
        let partitions = &self.handle.store.partitions;
        partitions.streams().apply(&change)?;
        if has_sample_topics(&stream) && history == HistoryPolicy::Protect {
            self.check_no_history(&stream).await?;
        }

        // Otherwise a retained record that was replaced in this stream would come back from an older partition.
        let mut related = partitions.select(stream.related_partitions());
        // A stream must be deletable when the brokers of its own replicas are lost.
        let confirmed = barrier::confirm(&related, Instant::now() + READ_TIMEOUT).await;
        let mut confirmed = confirmed.into_iter();
        related.retain(|partition| {
            let is_confirmed = confirmed.next().is_some_and(|result| result.is_ok());
            is_confirmed || stream.range_of(partition.id).is_none()
        });
        release_older(related, stream.topics.clone()).await?;

        let before = partitions.streams();
        self.change_stream(
            change,
            &format!("delete the stream {name}"),
            ChangeMode::Apply,
        )
        .await?;
        control::wait_until_closed(&self.handle.store, &before, &stream).await
    }

    /// Fails unless a stream is known to have no samples. They outlive its records, but not its partitions.
    async fn check_no_history(&self, stream: &Stream) -> Result<(), StoreError> {
        let ids: Vec<_> = stream.partitions().collect();
        let days = async {
            self.handle
                .strict_read_barrier(ReadScope::Partitions(&ids))
                .await?;
            let partitions = self.handle.store.partitions.select(stream.partitions());
            let days_by_partition = query_all(partitions, &DaysQuery).await?;
            let days: BTreeSet<_> = days_by_partition
                .into_iter()
                .flat_map(|(_, days)| days)
                .collect();
            Ok::<_, StoreError>(days.len())
        };

        let history = match days.await {
            Ok(0) => return Ok(()),
            Ok(1) => "holds 1 day of history".to_owned(),
            Ok(days) => format!("holds {days} days of history"),
            Err(_) => "cannot be reached, and may hold history".to_owned(),
        };
        let name = &stream.name;
        Err(StoreError::Refused(format!(
            "the stream {name} {history} for charts and queries, which would be deleted with it: to do that, run `aklight stream remove {name} --delete-history`, or add ?delete_history=true to DELETE /streams/{name}"
        )))
    }

    /// Returns the table of streams as it would be after a change.
    fn check_change(&self, change: &StreamChange) -> Result<StreamTable, StoreError> {
        let old = self.handle.store.partitions.streams();
        let partitions_max = self.handle.store.partitions_max.load(Ordering::Relaxed);
        let account = self.handle.principal.name();
        // The table enforces the limit of one owner, but cannot audit the refusal or raise its alert.
        let new = old.apply(change).map_err(|error| match error {
            StoreError::Refused(_) if old.exceeds_account_limit(change, account) => {
                let limit = ACCOUNT_PARTITIONS_MAX.into();
                let text = self
                    .handle
                    .principal
                    .refuse_over_quota(SharedResource::Partitions, limit);
                StoreError::Refused(text)
            }
            error => error,
        })?;

        let brokers = self.broker_count() as usize;
        let needed = replicas_per_broker(&new, brokers);
        if needed > partitions_max.max(replicas_per_broker(&old, brokers)) {
            return Err(StoreError::Refused(format!(
                "each broker would have {needed} replicas, and broker {} has reserved open files for {partitions_max}: add brokers, delete a stream, or restart all brokers with a higher `ulimit -Hn` or --max-replicas",
                self.handle.store.broker
            )));
        }

        let capacity = partitions_max.saturating_mul(brokers) / brokers.min(REPLICAS_DEFAULT);
        let owned = |table: &StreamTable| u64::from(table.partitions_of(account));
        let own = owned(&old);
        let used = old.partitions().count() as u64;
        let usage = QuotaUsage {
            own,
            used,
            limit: (capacity as u64).min(aklight_partition::streams::PARTITIONS_MAX.into()),
        };
        let added = owned(&new).saturating_sub(own);
        self.handle
            .principal
            .check_quota(SharedResource::Partitions, usage, added)
            .map_err(StoreError::Refused)?;
        Ok(new)
    }

    async fn change_stream(
        &self,
        change: StreamChange,
        action: &str,
        mode: ChangeMode,
    ) -> Result<(), StoreError> {
        self.check_change(&change)?;
        if mode == ChangeMode::ValidateOnly {
            return Ok(());
        }
        control::change_streams(&self.handle.store, change).await?;
        self.handle.audit(action);
        Ok(())
    }
}

/// Returns how many replicas a broker has when they are spread evenly.
fn replicas_per_broker(streams: &StreamTable, brokers: usize) -> usize {
    let replicas: usize = streams
        .iter()
        .map(|stream| {
            stream.partition_count() as usize * stream.replication_factor(brokers).min(brokers)
        })
        .sum();
    replicas.div_ceil(brokers)
}
