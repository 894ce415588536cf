//! Finds the new records for the subscriptions of a client that are not shared.
//!
//! These subscriptions share one position in each partition. A record that matches several is delivered once, with the
//! highest QoS. Some records are read ahead, and the partitions are merged by time. So messages usually arrive in the
//! order in which they were published, although only the order within a partition, and across a fence, is promised.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use aklight_common::record::{Record, RecordAttributesBuf};
use aklight_common::tree::PatternTree;
use aklight_common::{Offset, PartitionId, PartitionOffsets, Pattern};
use aklight_store::reading::{Batch, PatternWatch, PendingRecords, SubscriptionSet};
use aklight_store::{StoreError, StoreHandle};
use futures_util::future::select_all;
use tokio::sync::watch;

use super::headers::SENDER;
use super::session::{Delivery, DeliverySource, RecordPosition, Session, Subscription};
use super::topic_names::FilterKind;

/// Up to this many patterns, a connection is woken only by records that match. With more, every commit wakes it.
const WATCHED_MAX: usize = 32;

/// The memory for the records that are read ahead in one partition, in bytes. The last record may exceed the limit.
pub(super) const READ_AHEAD_BYTES: usize = 256 << 10;

/// A record that was read for a client.
pub(super) struct LoadedRecord {
    pub(super) delivery: Delivery,
    pub(super) time_us: u64,
    pub(super) topic: String,
    pub(super) payload: Vec<u8>,
    pub(super) attributes: RecordAttributesBuf,
}

impl LoadedRecord {
    pub(super) fn new(delivery: Delivery, record: &Record<'_>) -> Self {
        let topic = record.topic.to_owned();
        let payload = record.payload.to_vec();
        let attributes = record.attributes.to_buf();
        Self {
            delivery,
            time_us: record.time_us,
            topic,
            payload,
            attributes,
        }
    }

    /// Returns the approximate memory that a record takes when it is loaded, in bytes.
    pub(super) fn bytes(record: &Record<'_>) -> usize {
        size_of::<Self>() + record.topic.len() + record.payload.len() + record.attributes.size()
    }
}

#[derive(Default)]
pub(super) struct Subscriptions {
    /// The plain subscriptions, and those with `$last/`. They are boxed, because each tree node reserves space for two.
    trees: [PatternTree<Box<Subscription>>; 2],
    subscription_set: SubscriptionSet,
    /// The subscribed patterns. `watches` has a watch for each, at the same index. Above `WATCHED_MAX` patterns, both
    /// lists are empty and `commits` is used instead.
    watched: Vec<Pattern>,
    watches: Vec<PatternWatch>,
    commits: Option<watch::Receiver<u64>>,
    /// The records that were read ahead: a queue for each partition that has some, ordered by partition.
    read_ahead: Vec<VecDeque<LoadedRecord>>,
    /// Whether the log may have more records for the subscriptions.
    has_more: bool,
}

impl Subscriptions {
    /// Adds or replaces a subscription. `next` holds the session's positions, and is empty if it has none.
    ///
    /// # Errors
    /// When the account has used its quota of subscriptions.
    pub(super) fn add(
        &mut self,
        handle: &StoreHandle,
        kind: FilterKind,
        pattern: &Pattern,
        subscription: &Subscription,
        next: &PartitionOffsets,
    ) -> Result<(), StoreError> {
        // The session's position may be 0 or outdated in a partition that only this filter overlaps.
        let start = handle
            .covering_partitions(std::slice::from_ref(pattern))
            .into_iter()
            .map(|id| (id, next.get(id).max(subscription.start.get(id))))
            .filter(|(_, offset)| offset.0 > 0)
            .collect();
        handle.subscribe(&mut self.subscription_set, pattern, start)?;
        self.trees[usize::from(kind == FilterKind::Last)]
            .insert(pattern, Box::new(subscription.clone()));
        if self.commits.is_none() && !self.watched.contains(pattern) {
            self.watched.push(pattern.clone());
            self.watches.push(handle.watch(pattern.clone()));
        }

        if self.watched.len() > WATCHED_MAX {
            self.watched = Vec::new();
            self.watches = Vec::new();
            self.commits = Some(handle.commits());
        }
        self.has_more = true;
        Ok(())
    }

    /// Removes a subscription. Records that were read ahead for it are still delivered, as the standard allows.
    pub(super) fn remove(&mut self, kind: FilterKind, pattern: &Pattern) {
        self.trees[usize::from(kind == FilterKind::Last)].remove(pattern);
        if self.trees.iter().all(|tree| tree.get(pattern).is_none()) {
            self.subscription_set.unsubscribe(pattern);
            if let Some(index) = self.watched.iter().position(|watched| watched == pattern) {
                self.watched.swap_remove(index);
                self.watches.swap_remove(index);
            }
        }
    }

    /// Whether a subscription with No Local matches a topic.
    pub(super) fn is_no_local(&self, topic: &str) -> bool {
        let mut is_found = false;
        for tree in &self.trees {
            tree.matches(topic, &mut 0, &mut |subscription| {
                is_found |= subscription.is_no_local();
                ControlFlow::Continue(())
            });
        }
        is_found
    }

    /// Writes to the session the position at which delivery continues in each partition.
    pub(super) fn update_positions(&self, session: &mut Session, default_partitions: usize) {
        let next: PartitionOffsets = if self.subscription_set.is_empty() {
            PartitionOffsets::default()
        } else {
            self.subscription_set
                .positions()
                .iter()
                .map(|(id, _)| (id, self.unsent(id)))
                .filter(|(id, offset)| offset.0 > 0 || (id.0 as usize) < default_partitions)
                .collect()
        };

        session
            .half_sent
            .retain(|position| next.get(position.partition) == position.offset);
        session.next = next;
        for LoadedRecord { delivery, .. } in self.read_ahead.iter().filter_map(VecDeque::front) {
            if delivery.source == DeliverySource::Last && !session.half_sent.contains(&delivery.at)
            {
                session.half_sent.push(delivery.at);
            }
        }
    }

    /// Returns the first offset of a partition that was neither sent nor skipped.
    pub(super) fn unsent(&self, partition: PartitionId) -> Offset {
        self.first_read_ahead(partition)
            .unwrap_or_else(|| self.subscription_set.next(partition))
    }

    fn first_read_ahead(&self, partition: PartitionId) -> Option<Offset> {
        let mut fronts = self.read_ahead.iter().map(|queue| queue[0].delivery.at);
        fronts
            .find(|position| position.partition == partition)
            .map(|position| position.offset)
    }

    /// Whether there may be a record to deliver.
    pub(super) const fn has_more(&self) -> bool {
        self.has_more || !self.read_ahead.is_empty()
    }

    /// Waits until the log may have new records for the subscriptions. Never returns if `has_more` is already set.
    pub(super) async fn changed(&mut self) {
        match &mut self.commits {
            _ if self.has_more || self.subscription_set.is_empty() => std::future::pending().await,
            // The sender lives as long as the store.
            Some(commits) => drop(commits.changed().await),
            None => {
                let changes = self
                    .watches
                    .iter_mut()
                    .map(|watch| Box::pin(watch.changed()));
                select_all(changes).await;
            }
        }
        self.has_more = true;
    }

    /// Returns the oldest record that was read ahead.
    pub(super) fn pop(&mut self, handle: &StoreHandle) -> Option<LoadedRecord> {
        let fronts = self.read_ahead.iter().map(|queue| &queue[0]).enumerate();
        let (oldest, record) = fronts.min_by_key(|(_, record)| record.time_us)?;
        // Times come from the clocks of different brokers, so they cannot keep the order across a fence. The first
        // queue never waits for a fence.
        let partition = record.delivery.at.partition;
        let is_ready =
            oldest == 0 || handle.has_passed_fences(partition, |id| self.first_read_ahead(id));
        let index = if is_ready { oldest } else { 0 };
        let record = self.read_ahead[index].pop_front();
        self.read_ahead.retain(|queue| !queue.is_empty());
        if self.read_ahead.is_empty() {
            self.read_ahead = Vec::new();
        }
        record
    }

    /// Reads ahead, unless records from the previous read are still waiting.
    pub(super) fn read(
        &mut self,
        handle: &StoreHandle,
        session: &Session,
    ) -> Result<(), StoreError> {
        if !self.read_ahead.is_empty()
            || !std::mem::take(&mut self.has_more)
            || self.subscription_set.is_empty()
        {
            return Ok(());
        }

        let mut reader = ReadAheadBuilder {
            trees: &self.trees,
            read_ahead: &mut self.read_ahead,
            name: session.name,
            half_sent: &session.half_sent,
            partition: PartitionId(0),
            bytes: 0,
        };
        let deliver =
            &mut |pending: &PendingRecords<'_>, batch: &Batch| reader.read_batch(pending, batch);
        let pushed = match &mut self.commits {
            Some(commits) => {
                commits.mark_unchanged();
                handle.push_batches(&mut self.subscription_set, deliver)?
            }
            None => handle.push_watched(&mut self.subscription_set, &mut self.watches, deliver)?,
        };
        self.has_more = pushed.has_more;
        Ok(())
    }
}

struct ReadAheadBuilder<'a> {
    trees: &'a [PatternTree<Box<Subscription>>; 2],
    read_ahead: &'a mut Vec<VecDeque<LoadedRecord>>,
    name: u64,
    half_sent: &'a [RecordPosition],
    /// The partition that is being read.
    partition: PartitionId,
    /// The memory that the records of that partition take.
    bytes: usize,
}

impl ReadAheadBuilder<'_> {
    fn read_batch(
        &mut self,
        pending: &PendingRecords<'_>,
        batch: &Batch,
    ) -> Result<(u64, Offset), StoreError> {
        if self.partition != pending.partition {
            self.partition = pending.partition;
            self.bytes = 0;
        }

        let records = (batch.header.base_offset.0..).zip(batch.records());
        for (offset, record) in records.skip_while(|(offset, _)| *offset < pending.from.0) {
            if offset > pending.from.0
                && (self.bytes >= READ_AHEAD_BYTES || pending.is_over_budget())
            {
                return Ok((0, Offset(offset)));
            }
            let record = record?;
            if pending.is_subscribed(record.topic) {
                self.buffer_record(pending.partition, offset, &record);
            }
        }
        Ok((0, batch.header.end_offset()))
    }

    fn buffer_record(&mut self, partition: PartitionId, offset: u64, record: &Record<'_>) {
        let position = RecordPosition::new(partition, Offset(offset));
        let sender = record.attributes.header(SENDER);
        let is_own = sender.is_some_and(|sender| sender == self.name.to_string().as_bytes());
        for (tree, source) in self
            .trees
            .iter()
            .zip([DeliverySource::Plain, DeliverySource::Last])
        {
            if source == DeliverySource::Plain && self.half_sent.contains(&position) {
                continue;
            }
            let mut delivery = None;
            tree.matches(record.topic, &mut 0, &mut |subscription| {
                if subscription.start.get(partition).0 <= offset
                    && !(is_own && subscription.is_no_local())
                {
                    let new = || Delivery::new(position, source.clone());
                    delivery = Some(
                        delivery
                            .take()
                            .unwrap_or_else(new)
                            .with_subscription(subscription),
                    );
                }
                ControlFlow::Continue(())
            });

            if let Some(delivery) = delivery {
                let loaded = LoadedRecord::new(delivery, record);
                match self.read_ahead.last_mut() {
                    Some(queue) if queue[0].delivery.at.partition == partition => {
                        queue.push_back(loaded)
                    }
                    _ => self.read_ahead.push(VecDeque::from([loaded])),
                }
                self.bytes += LoadedRecord::bytes(record);
            }
        }
    }
}
