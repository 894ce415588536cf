//! Lists the consumers of all protocols, with their lag in their own messages.
//!
//! A principal sees the consumers that it may use, or all of them if it may read all topics. Only topics that both the
//! principal and the consumer's account may read are shown and counted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{Acl, Permission};
use aklight_cluster::metadata::ClientState;
use aklight_common::mqtt_topic::{FilterKind, parse_filter};
use aklight_common::{Offset, PartitionId, PartitionOffsets, Pattern, boxed};
use aklight_partition::StoreError;
use aklight_partition::blocking::run_blocking;
use aklight_partition::partition::PartitionProxy;
use aklight_partition::partition::lag_cache::TopicSelection;
use aklight_partition::read::barrier::ReadScope;
use aklight_partition::read::lag::LagCounter;
use aklight_protocol::api::{
    ConsumerKind, ConsumerSelector, ConsumerView, PositionView, SubscriptionView,
};
use tokio::time::Instant;

use super::ConsumersHandle;
use crate::client_formats::{
    KAFKA_MEMBERS, KAFKA_OFFSETS, KafkaOffsets, MQTT_SESSION, MQTT_SHARED, MqttSession,
    MqttSharedGroup, has_kafka_members, kafka_positions, parse,
};

/// How long a request may count. Finished counts are cached, so the next request gets further.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// A consumer in the metadata.
pub(super) struct StoredConsumer {
    pub kind: ConsumerKind,
    pub id: String,
    pub account: String,
    /// The key and the saved state that hold the positions. A native consumer has none, and neither has a Kafka group
    /// before its first commit.
    pub state: Option<(String, Arc<ClientState>)>,
}

/// The positions of a consumer of any kind.
#[derive(Default)]
pub(super) struct ConsumerPositions {
    pub subscriptions: Vec<SubscriptionPositions>,
    /// A subscription continues at the higher of this offset and its own.
    next: PartitionOffsets,
    in_flight: u64,
}

pub(super) struct SubscriptionPositions {
    name: String,
    pub pattern: Pattern,
    start: PartitionOffsets,
    /// A record is delivered once for all subscriptions that have the same value here.
    delivery: usize,
}

impl ConsumerPositions {
    fn push(&mut self, name: String, pattern: Pattern, start: PartitionOffsets, delivery: usize) {
        self.subscriptions.push(SubscriptionPositions {
            name,
            pattern,
            start,
            delivery,
        });
    }

    pub(super) fn patterns(&self) -> Vec<Pattern> {
        self.subscriptions
            .iter()
            .map(|subscription| subscription.pattern.clone())
            .collect()
    }
}

/// How far the view of a consumer breaks down its lag.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LagDetail {
    PerSubscription,
    PerPartition,
}

/// Whether a consumer is connected.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ConnectionStatus {
    Connected,
    Disconnected,
}

/// A subscription that has records to get from a partition.
struct PartitionLag {
    from: Offset,
    selection: Arc<TopicSelection>,
    records: u64,
}

impl ConsumersHandle<'_> {
    /// Returns the consumers that the principal may see, ordered by kind, account and id. The result comes from this
    /// broker's replicas. It waits for no leader, because that would wake all quiescent partitions.
    ///
    /// # Errors
    /// When the principal's credential was revoked.
    #[boxed]
    pub async fn list(&self) -> Result<Vec<ConsumerView>, StoreError> {
        let acl = self.handle.principal.acl()?;
        let deadline = Instant::now() + COUNT_TIMEOUT;
        let mut cache = self.handle.store.lag_cache.lock().await;
        Ok(run_blocking(|| {
            let mut counter = LagCounter::new(&mut cache, deadline);
            let view = |consumer: StoredConsumer| {
                // One expensive consumer must leave time for those after it.
                counter.deadline = deadline - deadline.duration_since(Instant::now()) / 2;
                self.consumer_view(consumer, &acl, &mut counter, LagDetail::PerSubscription)
            };
            self.stored_consumers(&acl).into_iter().map(view).collect()
        }))
    }

    /// Returns one consumer, with its position in each partition.
    ///
    /// # Errors
    /// `NoConsumer` if it does not exist or the principal may not see it, and `Invalid` if several consumers match.
    #[boxed]
    pub async fn get(&self, selector: &ConsumerSelector) -> Result<ConsumerView, StoreError> {
        // The errors are ignored: if no majority of brokers responds, the result comes from this broker's own data.
        let is_current = self.handle.client_states().refresh().await.is_ok();
        let consumer = self.find_consumer(selector).await?;
        if is_current {
            let positions = self
                .handle
                .store
                .blocking_executor
                .run(|| self.load_positions(&consumer));
            let patterns = positions.await.unwrap_or_default().patterns();
            drop(self.handle.catch_up(ReadScope::Patterns(&patterns)).await);
        }

        let acl = self.handle.principal.acl()?;
        let mut cache = self.handle.store.lag_cache.lock().await;
        Ok(run_blocking(|| {
            let mut counter = LagCounter::new(&mut cache, Instant::now() + COUNT_TIMEOUT);
            self.consumer_view(consumer, &acl, &mut counter, LagDetail::PerPartition)
        }))
    }

    pub(super) async fn find_consumer(
        &self,
        ConsumerSelector { id, kind, account }: &ConsumerSelector,
    ) -> Result<StoredConsumer, StoreError> {
        let acl = self.handle.principal.acl()?;
        let mut candidates = self
            .handle
            .store
            .blocking_executor
            .run(|| self.stored_consumers(&acl))
            .await;
        candidates.retain(|consumer| {
            consumer.id == *id
                && kind.is_none_or(|kind| kind == consumer.kind)
                && account
                    .as_ref()
                    .is_none_or(|account| *account == consumer.account)
        });

        let id = id.escape_debug();
        if candidates.len() > 1 {
            return Err(StoreError::Invalid(format!(
                "{} consumers are called '{id}': give the kind, and for MQTT the account",
                candidates.len()
            )));
        }

        candidates.pop().ok_or_else(|| {
            let text = format!("there is no consumer '{id}': `aklight consumers list` shows all");
            StoreError::NoConsumer(text)
        })
    }

    fn stored_consumers(&self, acl: &Acl) -> Vec<StoredConsumer> {
        let metadata = self.handle.store.metadata.state();
        let now_ms = self.handle.now_ms();
        let mut all = Vec::new();
        for id in metadata.consumer_ids() {
            let account = metadata.patterns(&id).unwrap_or_default().account;
            all.push(StoredConsumer {
                kind: ConsumerKind::Native,
                id,
                account,
                state: None,
            });
        }

        for (kind, name) in [
            (ConsumerKind::Kafka, KAFKA_OFFSETS),
            (ConsumerKind::Kafka, KAFKA_MEMBERS),
            (ConsumerKind::Mqtt, MQTT_SESSION),
            (ConsumerKind::MqttShared, MQTT_SHARED),
        ] {
            for (key, state) in self.handle.client_states().states_of_kind(name) {
                let id = key.splitn(3, '/').nth(2).unwrap_or_default().to_owned();
                let is_listed = match name {
                    KAFKA_MEMBERS => self
                        .handle
                        .client_states()
                        .saved_state(KAFKA_OFFSETS, "", &id)
                        .is_none(),
                    MQTT_SESSION => state.keep_ms > 0 && !state.has_expired(now_ms),
                    _ => true,
                };
                if !is_listed {
                    continue;
                }

                let account = state.account.clone();
                let state = (name != KAFKA_MEMBERS).then_some((key, state));
                all.push(StoredConsumer {
                    kind,
                    id,
                    account,
                    state,
                });
            }
        }

        let can_read_all = acl.has(Permission::Read, &Pattern::all());
        all.retain(|consumer| can_read_all || self.can_change(acl, consumer));
        all.sort_by(|a, b| (a.kind, &a.account, &a.id).cmp(&(b.kind, &b.account, &b.id)));
        all
    }

    /// Whether the principal may reset or delete a consumer.
    pub(super) fn can_change(&self, acl: &Acl, consumer: &StoredConsumer) -> bool {
        if acl.has(Permission::Admin, &Pattern::all()) {
            true
        } else if consumer.kind.is_per_account() {
            self.handle.principal.account_name() == Some(consumer.account.as_str())
        } else {
            acl.can_consume_as(&consumer.id)
        }
    }

    /// Returns the saved sessions of a shared subscription's members, unless they have ended.
    fn member_sessions(&self, account: &str, group: &MqttSharedGroup) -> Vec<Arc<ClientState>> {
        let sessions = group.members.iter().filter_map(|member| {
            let state = self.handle.client_states().saved_state(
                MQTT_SESSION,
                account,
                &member.client_id,
            )?;
            (state.id == member.session).then_some(state)
        });
        sessions
            .filter(|state| !state.has_expired(self.handle.now_ms()))
            .collect()
    }

    /// Returns whether a consumer is connected, or `None` if that is not known without asking other brokers.
    pub(super) fn connection_status(&self, consumer: &StoredConsumer) -> Option<ConnectionStatus> {
        let state = consumer.state.as_ref().map(|(_, state)| state);
        let is_connected = match consumer.kind {
            ConsumerKind::Native => {
                let is_local = self.handle.store.metadata.is_connected(&consumer.id);
                if !is_local && !self.handle.store.peers.others().is_empty() {
                    return None;
                }
                is_local
            }
            ConsumerKind::Kafka => {
                let members =
                    self.handle
                        .client_states()
                        .saved_state(KAFKA_MEMBERS, "", &consumer.id);
                match members {
                    None => false,
                    Some(members) => has_kafka_members(&members, self.handle.now_ms()).ok()?,
                }
            }
            ConsumerKind::Mqtt => state?.owner.is_some(),
            ConsumerKind::MqttShared => {
                let group: MqttSharedGroup = parse(state?).ok()?;
                let sessions = self.member_sessions(&consumer.account, &group);
                sessions.iter().any(|session| session.owner.is_some())
            }
        };

        if is_connected {
            Some(ConnectionStatus::Connected)
        } else {
            Some(ConnectionStatus::Disconnected)
        }
    }

    /// Returns the subscriptions of a consumer with their positions. Fails if they are not known.
    pub(super) fn load_positions(
        &self,
        consumer: &StoredConsumer,
    ) -> Result<ConsumerPositions, StoreError> {
        let unknown = |text: &str| StoreError::Refused(text.to_owned());
        let mut loaded = ConsumerPositions::default();
        match (consumer.kind, &consumer.state) {
            (ConsumerKind::Native, _) => {
                let metadata = &self.handle.store.metadata;
                let stored = metadata.state().patterns(&consumer.id).ok_or_else(|| {
                    unknown("the consumer's patterns are not known until it subscribes")
                })?;
                if stored.patterns.is_empty() {
                    return Err(unknown("the consumer has too many patterns: use wildcards"));
                }
                loaded.next = metadata.state().positions(&consumer.id).unwrap_or_default();
                for pattern in stored.patterns {
                    loaded.push(pattern.to_string(), pattern, PartitionOffsets::default(), 0);
                }
            }
            (_, None) => return Err(unknown("the group has not committed an offset yet")),
            (ConsumerKind::Kafka, Some((_, state))) => {
                for (pattern, offsets) in parse::<KafkaOffsets>(state)? {
                    let start = kafka_positions(&offsets);
                    let index = loaded.subscriptions.len();
                    // The offsets of a deleted topic are not those of a new topic with the same name.
                    let ids = self.handle.topics().layout(&pattern).partitions;
                    if ids.iter().any(|id| start.contains(*id)) {
                        loaded.push(pattern.to_string(), pattern, start, index);
                    }
                }
            }
            (ConsumerKind::Mqtt, Some((_, state))) => {
                let session: MqttSession = parse(state)?;
                loaded.in_flight = session.in_flight();
                loaded.next = session.next;
                for (filter, subscription) in session.subscriptions {
                    let (kind, pattern) = parse_filter(&filter).map_err(StoreError::Internal)?;
                    let mut start = subscription.start;
                    if kind == FilterKind::Plain {
                        for record in &session.half_sent {
                            start.raise(record.partition, record.offset.next());
                        }
                    }

                    if kind != FilterKind::Shared {
                        let delivery = if kind == FilterKind::Last { 1 } else { 0 };
                        loaded.push(filter, pattern, start, delivery);
                    }
                }
            }
            (ConsumerKind::MqttShared, Some((_, state))) => {
                let group: MqttSharedGroup = parse(state)?;
                // A group whose sessions have all ended begins at the end of the log when it gets a new member.
                if !self.member_sessions(&consumer.account, &group).is_empty() {
                    let (_, pattern) = parse_filter(&consumer.id).map_err(StoreError::Internal)?;
                    let assigned: usize = group
                        .members
                        .iter()
                        .map(|member| member.assigned.len())
                        .sum();
                    loaded.in_flight = (assigned + group.returned.len()) as u64;
                    loaded.push(pattern.to_string(), pattern, group.next, 0);
                }
            }
        }
        Ok(loaded)
    }

    fn consumer_view(
        &self,
        consumer: StoredConsumer,
        acl: &Acl,
        counter: &mut LagCounter<'_>,
        detail: LagDetail,
    ) -> ConsumerView {
        let stored = match consumer.kind {
            ConsumerKind::Native => self.handle.store.metadata.state().positions(&consumer.id),
            _ => None,
        };
        let offsets = |stored: PartitionOffsets| -> Vec<u64> {
            self.handle
                .store
                .partitions
                .default
                .iter()
                .map(|partition| stored.get(partition.id).0)
                .collect()
        };
        let mut view = ConsumerView {
            kind: consumer.kind,
            id: consumer.id.clone(),
            account: consumer.account.clone(),
            connected: self
                .connection_status(&consumer)
                .map(|status| status == ConnectionStatus::Connected),
            lag: None,
            lag_unknown_reason: None,
            in_flight: 0,
            offsets: stored.map(offsets).unwrap_or_default(),
            subscriptions: Vec::new(),
        };

        if let Err(error) = self.count_lag(&consumer, acl, counter, detail, &mut view) {
            view.lag_unknown_reason = Some(error.to_string());
            view.subscriptions = Vec::new();
        }
        view
    }

    /// Returns the ACL of a consumer's account. If the account is unknown or deleted, another one with any permissions
    /// may continue the consumer.
    fn consumer_acl(&self, consumer: &StoredConsumer) -> Acl {
        let acl = self.handle.store.authenticator.acl_of(&consumer.account);
        acl.ok().flatten().unwrap_or_default()
    }

    /// Fills in the subscriptions and the lag of `view`.
    fn count_lag(
        &self,
        consumer: &StoredConsumer,
        acl: &Acl,
        counter: &mut LagCounter<'_>,
        detail: LagDetail,
        view: &mut ConsumerView,
    ) -> Result<(), StoreError> {
        counter.check_deadline()?;
        let positions = self.load_positions(consumer)?;
        let own_acl = self.consumer_acl(consumer);

        let partitions = &self.handle.store.partitions;
        let streams = partitions.streams();
        let is_kafka = consumer.kind == ConsumerKind::Kafka;
        let mut lags: BTreeMap<(PartitionId, usize), Vec<PartitionLag>> = BTreeMap::new();
        let mut is_narrowed = false;
        for SubscriptionPositions {
            name,
            pattern,
            start,
            delivery,
        } in positions.subscriptions
        {
            counter.check_deadline()?;
            let own = own_acl.readable(&pattern);
            if !own.iter().all(|topics| acl.has(Permission::Read, topics)) {
                is_narrowed = true;
            }
            if acl.readable(&pattern).is_empty() {
                continue;
            }

            let included = own.iter().flat_map(|topics| acl.readable(topics)).collect();
            let selection = Arc::new(TopicSelection {
                included,
                excluded: Vec::new(),
            });

            // A Kafka client reads a topic only from its current stream, and without the records of a deleted topic.
            let kafka_topic = if is_kafka { pattern.as_literal() } else { None };
            let ids = match kafka_topic {
                Some(_) => streams.numbered_partitions(&pattern),
                None => streams.covering(&selection.included),
            };

            let mut shown = SubscriptionView {
                pattern: name,
                lag: 0,
                partitions: Vec::new(),
            };
            for partition in partitions.select(ids) {
                let id = partition.id;
                let offset = positions.next.get(id).max(start.get(id));
                let from = match kafka_topic {
                    Some(topic) => offset.max(self.handle.topics().deleted_before(topic, id)),
                    None => offset,
                };
                let topic = streams
                    .for_partition(id)
                    .and_then(|stream| stream.single_topic());
                let has_all = topic.is_some_and(|topic| selection.matches(topic));
                let records = counter.count(&partition, &selection, from, has_all)?;
                shown.lag += records;
                if detail == LagDetail::PerPartition {
                    shown.partitions.push(PositionView {
                        id: id.0,
                        offset: offset.0,
                        lag: records,
                    });
                }

                if records > 0 {
                    let lag = PartitionLag {
                        from,
                        selection: selection.clone(),
                        records,
                    };
                    lags.entry((id, delivery)).or_default().push(lag);
                }
            }
            view.subscriptions.push(shown);
        }

        // The topics of the messages in flight are not known, so they may be hidden ones.
        view.in_flight = if is_narrowed { 0 } else { positions.in_flight };
        let mut total = view.in_flight;
        for ((id, _), lags) in lags {
            if let Some(partition) = partitions.get(id) {
                total += count_union(counter, &partition, lags)?;
            }
        }
        view.lag = Some(total);
        Ok(())
    }
}

/// Counts the records that at least one of the subscriptions gets. Each topic counts for the matching subscription
/// with the lowest position.
fn count_union(
    counter: &mut LagCounter<'_>,
    partition: &Arc<PartitionProxy>,
    mut lags: Vec<PartitionLag>,
) -> Result<u64, StoreError> {
    lags.sort_by_key(|lag| lag.from);
    let mut total = lags.first().map_or(0, |first| first.records);
    for (index, lag) in lags.iter().enumerate().skip(1) {
        let PartitionLag {
            from,
            selection,
            records,
        } = lag;
        counter.check_deadline()?;
        let overlaps = |other: &&Pattern| {
            selection
                .included
                .iter()
                .any(|pattern| pattern.intersection(other).is_some())
        };
        let earlier = lags[..index].iter().flat_map(|lag| &lag.selection.included);
        let excluded: Vec<_> = earlier.filter(overlaps).cloned().collect();
        total += if excluded.is_empty() {
            *records
        } else {
            let rest = TopicSelection {
                included: selection.included.clone(),
                excluded,
            };
            let has_all = false;
            counter.count(partition, &Arc::new(rest), *from, has_all)?
        };
    }
    Ok(total)
}
