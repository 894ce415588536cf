//! Changes and deletes the positions of the consumers of all protocols. A connected consumer is never changed.
//!
//! A saved state is replaced only if it is still the one that was checked, so a client that saves it in between makes
//! the request fail.

use std::sync::Arc;

use aklight_auth::Acl;
use aklight_cluster::metadata::ClientState;
use aklight_cluster::metadata::transactions::CommittedOffset;
use aklight_common::{Offset, PartitionOffsets, Pattern, boxed};
use aklight_partition::StoreError;
use aklight_partition::blocking::block_on;
use aklight_partition::partition::PartitionProxy;
use aklight_partition::partition::query::query_all;
use aklight_partition::read::barrier::ReadScope;
use aklight_partition::read::queries::{OffsetForTimeQuery, TopicEntry, TopicsQuery};
use aklight_partition::streams::StreamTable;
use aklight_protocol::api::{ConsumerKind, ConsumerSelector, ConsumerView};

use super::client_state::can_view;
use super::consumer_lag::{ConnectionStatus, StoredConsumer};
use super::{ConsumersHandle, OffsetRange, StartPosition};
use crate::client_formats::{
    KAFKA_MEMBERS, KAFKA_OFFSETS, KafkaOffsets, MqttSession, MqttSharedGroup, RecordPosition,
    kafka_positions, parse, with_value,
};
use crate::control::{self, ClusterChange};

impl StoredConsumer {
    fn selector(&self) -> ConsumerSelector {
        let account = self.kind.is_per_account().then(|| self.account.clone());
        ConsumerSelector {
            id: self.id.clone(),
            kind: Some(self.kind),
            account,
        }
    }

    fn name(&self) -> String {
        let name = format!("the {} consumer '{}'", self.kind, self.id.escape_debug());
        if self.kind.is_per_account() && !self.account.is_empty() {
            format!("{name} of {}", self.account)
        } else {
            name
        }
    }
}

/// Returns the new position in a partition, or `None` if it does not change. `range` holds the valid positions.
async fn resolve(
    target: &StartPosition,
    partition: &Arc<PartitionProxy>,
    OffsetRange { start, end, .. }: OffsetRange,
) -> Result<Option<Offset>, StoreError> {
    let offset = match target {
        StartPosition::End => end,
        StartPosition::Time(us) => Offset(partition.query(&OffsetForTimeQuery(*us)).await?),
        StartPosition::Offset(offset) => *offset,
        StartPosition::Positions(explicit) => {
            let Some((id, offset)) = explicit.iter().find(|(id, _)| *id == partition.id) else {
                return Ok(None);
            };
            if !(start..=end).contains(offset) {
                return Err(StoreError::OutOfRange(format!(
                    "the offset in partition {id} must be from {start} to {end}"
                )));
            }
            *offset
        }
    };
    Ok(Some(offset.max(start).min(end)))
}

/// Checks that every partition that `target` names has got a new position.
fn check_all_resolved(target: &StartPosition, new: &PartitionOffsets) -> Result<(), StoreError> {
    let StartPosition::Positions(explicit) = target else {
        return Ok(());
    };
    if let Some((id, _)) = explicit.iter().find(|(id, _)| !new.contains(*id)) {
        return Err(StoreError::NoPartition(format!(
            "the consumer does not read partition {id}: `aklight consumers show` lists its partitions"
        )));
    }
    Ok(())
}

fn set_all(positions: &mut PartitionOffsets, new: &PartitionOffsets) {
    for (id, offset) in new.iter() {
        positions.set(id, offset);
    }
}

impl ConsumersHandle<'_> {
    /// Rewinds a native consumer to the first records that were received at or after `time_us` (microseconds since the
    /// Unix epoch). A position that is already earlier is not changed.
    ///
    /// # Errors
    /// When the principal may not use the id, the consumer is unknown or connected, or the change cannot be stored.
    #[boxed]
    pub async fn rewind(&self, id: &str, time_us: u64) -> Result<ConsumerView, StoreError> {
        self.handle.authorize_consumer(id)?;
        self.handle.catch_up(ReadScope::All).await?;
        let offsets = self
            .handle
            .offsets_for_time(self.handle.store.partitions.proxies().to_vec(), time_us)
            .await?;
        control::rewind_consumer(&self.handle.store, id, &offsets).await?;
        self.handle.audit(&format!("set the consumer {id} back"));

        let selector = ConsumerSelector {
            id: id.to_owned(),
            kind: Some(ConsumerKind::Native),
            account: None,
        };
        self.get(&selector).await
    }

    /// Moves the positions of a consumer backwards or forwards. With explicit positions, all other partitions keep
    /// theirs. `only` selects one topic or pattern of a Kafka group.
    ///
    /// # Errors
    /// `Refused` if the consumer is connected. `Denied` if the principal may not
    /// change it. `OutOfRange`, `NoPartition` or `Invalid` if the target is not valid. Those of [`Self::get`].
    #[boxed]
    pub async fn reset(
        &self,
        selector: &ConsumerSelector,
        target: &StartPosition,
        only: Option<&Pattern>,
    ) -> Result<ConsumerView, StoreError> {
        let consumer = self.find_idle_consumer(selector, "reset").await?;
        if only.is_some() && consumer.kind != ConsumerKind::Kafka {
            let text = "only a Kafka group has positions for each topic: leave out the pattern";
            return Err(StoreError::Invalid(text.to_owned()));
        }

        if consumer.kind == ConsumerKind::Native {
            // All partitions are set, because the consumer may subscribe to other patterns next time.
            self.handle.catch_up(ReadScope::All).await?;
            let new = self
                .resolve_all(target, self.handle.store.partitions.proxies().to_vec())
                .await?;
            control::reset_consumer(&self.handle.store, &consumer.id, new).await?;
        } else {
            let mut patterns = self.load_positions(&consumer)?.patterns();
            patterns.retain(|pattern| only.is_none_or(|only| only == pattern));
            let (key, old) = match &consumer.state {
                Some(state) if !patterns.is_empty() => state,
                _ => {
                    return Err(StoreError::Invalid(format!(
                        "{} does not read {}: `aklight consumers show` lists its patterns",
                        consumer.name(),
                        only.map_or("any topic", Pattern::as_str)
                    )));
                }
            };

            self.handle.catch_up(ReadScope::Patterns(&patterns)).await?;
            let new = match consumer.kind {
                ConsumerKind::Kafka => self.reset_kafka(old, &patterns, target).await?,
                kind => self.reset_mqtt(kind, old, &patterns, target).await?,
            };
            self.handle
                .client_states()
                .update_state(key, old, Some(new))
                .await?;
        }

        let to = match target {
            StartPosition::End => "the latest offsets".to_owned(),
            StartPosition::Time(us) => format!("Unix time {} ms", us / 1000),
            StartPosition::Offset(Offset(0)) => "the earliest offsets".to_owned(),
            StartPosition::Offset(offset) => format!("offset {offset}"),
            StartPosition::Positions(all) => all
                .iter()
                .copied()
                .collect::<PartitionOffsets>()
                .to_string(),
        };
        let scope = only
            .map(|pattern| format!(" in {pattern}"))
            .unwrap_or_default();
        self.handle
            .audit(&format!("reset {}{scope} to {to}", consumer.name()));
        self.get(&consumer.selector()).await
    }

    async fn resolve_all(
        &self,
        target: &StartPosition,
        partitions: Vec<Arc<PartitionProxy>>,
    ) -> Result<PartitionOffsets, StoreError> {
        let mut new = PartitionOffsets::default();
        for partition in partitions {
            let range = OffsetRange {
                start: partition.start_offset(),
                end: partition.end(),
                ..OffsetRange::default()
            };
            if let Some(offset) = resolve(target, &partition, range).await? {
                new.set(partition.id, offset);
            }
        }
        check_all_resolved(target, &new)?;
        Ok(new)
    }

    async fn reset_kafka(
        &self,
        old: &ClientState,
        patterns: &[Pattern],
        target: &StartPosition,
    ) -> Result<ClientState, StoreError> {
        if patterns.len() > 1 && matches!(target, StartPosition::Positions(_)) {
            let text = "the group reads several topics: give the pattern that the offsets are for";
            return Err(StoreError::Invalid(text.to_owned()));
        }

        let mut offsets: KafkaOffsets = parse(old)?;
        for pattern in patterns {
            let committed = offsets.entry(pattern.clone()).or_default();
            let mut new = PartitionOffsets::default();
            let ids = self.handle.topics().layout(pattern).partitions;
            for partition in self.handle.store.partitions.select(ids) {
                // A Kafka client accepts only offsets within the topic's own range.
                let range = self.handle.offset_range(pattern, partition.id).await?;
                if let Some(offset) = resolve(target, &partition, range).await? {
                    new.set(partition.id, offset);
                    committed.insert(
                        partition.id.0,
                        CommittedOffset {
                            offset: offset.0.cast_signed(),
                            metadata: String::new(),
                        },
                    );
                }
            }
            check_all_resolved(target, &new)?;
        }
        with_value(old, &offsets)
    }

    async fn reset_mqtt(
        &self,
        kind: ConsumerKind,
        old: &ClientState,
        patterns: &[Pattern],
        target: &StartPosition,
    ) -> Result<ClientState, StoreError> {
        let new = self
            .resolve_all(target, self.handle.store.partitions.covering(patterns))
            .await?;
        let is_unchanged = |record: &RecordPosition| !new.contains(record.partition);
        if kind == ConsumerKind::MqttShared {
            let mut group: MqttSharedGroup = parse(old)?;
            set_all(&mut group.next, &new);
            group.returned.retain(is_unchanged);
            for member in &mut group.members {
                member.assigned.retain(is_unchanged);
            }
            return with_value(old, &group);
        }

        // The messages in flight stay, because the client may remember their packet identifiers.
        let mut session: MqttSession = parse(old)?;
        set_all(&mut session.next, &new);
        for subscription in session.subscriptions.values_mut() {
            set_all(&mut subscription.start, &new);
        }
        session.half_sent.retain(is_unchanged);
        with_value(old, &session)
    }

    /// Deletes a consumer with its positions. Returns a sentence that describes the change.
    ///
    /// # Errors
    /// `Refused` if the consumer is connected, and `Denied` if the principal may not change it. Those of
    /// [`Self::get`].
    #[boxed]
    pub async fn delete(&self, selector: &ConsumerSelector) -> Result<String, StoreError> {
        let consumer = self.find_idle_consumer(selector, "delete").await?;
        if consumer.kind == ConsumerKind::Native {
            return self
                .handle
                .cluster()
                .change(ClusterChange::DeleteConsumer(consumer.id))
                .await;
        }

        if let Some((key, old)) = &consumer.state {
            // A session expires instead, so that its delayed will is published.
            let expired = old.will.as_ref().map(|_| ClientState {
                keep_ms: 0,
                ..(**old).clone()
            });
            self.handle
                .client_states()
                .update_state(key, old, expired)
                .await?;
        }

        if consumer.kind == ConsumerKind::Kafka
            && let Some(members) =
                self.handle
                    .client_states()
                    .saved_state(KAFKA_MEMBERS, "", &consumer.id)
        {
            self.handle
                .client_states()
                .update_state(&format!("{KAFKA_MEMBERS}//{}", consumer.id), &members, None)
                .await?;
        }

        self.handle.audit(&format!("delete {}", consumer.name()));
        Ok(format!("the positions of {} are deleted", consumer.name()))
    }

    /// Returns a consumer that the principal may change, and that is not connected. For a native consumer, `control`
    /// also asks the other brokers.
    async fn find_idle_consumer(
        &self,
        selector: &ConsumerSelector,
        action: &str,
    ) -> Result<StoredConsumer, StoreError> {
        self.handle.client_states().refresh().await?;
        let consumer = self.find_consumer(selector).await?;

        let name = consumer.name();
        let required = if consumer.kind.is_per_account() {
            "admin #".to_owned()
        } else {
            format!("consumer {}", consumer.id)
        };
        let allows = |acl: &Acl| self.can_change(acl, &consumer);
        self.handle
            .principal
            .authorize(format!("{action} {name}"), required, allows)?;

        let text = match (consumer.kind, self.connection_status(&consumer)) {
            (ConsumerKind::Kafka, Some(ConnectionStatus::Disconnected))
                if self.handle.transactions().has_pending_offsets(&consumer.id) =>
            {
                format!(
                    "an open transaction has offsets of {name}: wait for it, or use `aklight transactions abort`"
                )
            }
            (_, Some(ConnectionStatus::Disconnected)) | (ConsumerKind::Native, None) => {
                return Ok(consumer);
            }
            (ConsumerKind::Kafka, _) => format!(
                "{name} has members: stop them first. A member that has crashed counts for up to twice its session timeout"
            ),
            _ => format!("{name} is connected: stop it first"),
        };
        Err(StoreError::Refused(text))
    }

    /// Whether a group's `committed` offsets of `pattern` are lost if the stream `stream` of `changed` is created.
    fn loses_offsets(
        &self,
        changed: &StreamTable,
        stream: u64,
        pattern: &Pattern,
        committed: PartitionOffsets,
    ) -> bool {
        let Some(topic) = pattern.as_literal() else {
            return false;
        };
        if changed.for_topic(topic).id != stream {
            return false;
        }

        // Offsets in a topic that was deleted, or never had a record, mean nothing.
        let ids = self.handle.topics().layout(pattern).partitions;
        let partitions = self.handle.store.partitions.select(ids);
        if !partitions
            .iter()
            .any(|partition| committed.contains(partition.id))
        {
            return false;
        }

        let query = TopicsQuery::including_emptied(pattern);
        let Ok(topics_by_partition) = block_on(query_all(partitions, &query)) else {
            // The offsets count as being in use if a partition cannot be reached.
            return true;
        };
        let has_had_records = |(partition, entries): &(Arc<PartitionProxy>, Vec<TopicEntry>)| {
            entries.iter().any(|entry| {
                entry.last >= self.handle.topics().deleted_before(topic, partition.id).0
            })
        };
        topics_by_partition.iter().any(has_had_records)
    }

    /// Refuses a new stream that takes over a topic for which a Kafka group has committed offsets. The topic gets other
    /// partitions, so the group would lose its positions, and the records that it has not read. `changed` is the table
    /// with the new stream, whose id is `stream`.
    pub(super) async fn check_no_kafka_offsets(
        &self,
        changed: &StreamTable,
        stream: u64,
    ) -> Result<(), StoreError> {
        let search = || {
            self.handle
                .client_states()
                .states_of_kind(KAFKA_OFFSETS)
                .into_iter()
                .find_map(|(key, state)| {
                    let (topic, _) = parse::<KafkaOffsets>(&state).ok()?.into_iter().find(
                        |(pattern, offsets)| {
                            self.loses_offsets(changed, stream, pattern, kafka_positions(offsets))
                        },
                    )?;
                    let (_, group) = key.split_once("//")?;
                    Some((group.to_owned(), topic))
                })
        };
        let Some((group, topic)) = self.handle.store.blocking_executor.run(search).await else {
            return Ok(());
        };

        let group = if can_view(&self.handle.principal.acl()?, &group) {
            format!("the Kafka group '{}'", group.escape_debug())
        } else {
            "a Kafka group of another account".to_owned()
        };
        Err(StoreError::Refused(format!(
            "{group} has committed offsets for {topic}, which a new stream would make invalid: let it read all records, stop it, and delete it with `aklight consumers remove`"
        )))
    }
}
