//! Sends messages to a client, and tracks the messages that are in flight.
//!
//! ```text
//! in flight on the last connection ─┐
//! retained and newest records ──────┼─ `listed` ───┬─ read by position ─┬─▶ PUBLISH ─▶ `Session::sent`
//! shared subscriptions ─────────────── `assigned` ─┘                    │
//! new records (`subscriptions`), when nothing is listed ────────────────┘
//! ```

use std::collections::{BTreeSet, HashMap, VecDeque};

use aklight_common::{Offset, PartitionId};
use aklight_store::{RETAIN_HEADER, StoreError, StoreHandle};

use super::codec::packet::{PUBREC, PUBREL};
use super::codec::properties::{PropertyValue, SUBSCRIPTION_ID, as_valid_str, put_property};
use super::codec::reply::{OutgoingPublish, PacketEncoder};
use super::headers;
use super::reason::{PACKET_IDENTIFIER_NOT_FOUND, Reason, UNSPECIFIED_ERROR};
use super::session::{
    Delivery, DeliverySource, InFlightMessage, PendingRetained, RecordPosition, RetainMode,
    Session, Subscription, to_log_position,
};
use super::subscriptions::{LoadedRecord, READ_AHEAD_BYTES, Subscriptions};
use super::topic_names::{FilterKind, LAST_PREFIX, parse_filter, to_mqtt_name};

/// No message is added to a client's output once it has this many bytes.
const OUTPUT_BYTES: usize = 64 << 10;

/// The maximum number of records that one call of `MessageSender::load` reads from the log.
const READ_RECORDS: usize = 128;

/// The maximum number of retained or newest records whose positions are queued in `MessageSender::listed` at once. They
/// take less than 1 MB.
const LISTED_MAX: usize = 8192;

/// The reason for sending a record that has to be looked up by its position in the log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SendReason {
    /// The record was in flight on the last connection, with this packet identifier.
    Resend(u16),
    /// It is a retained or newest record for the subscription in `MessageSender::listing`.
    Retained,
    New,
}

#[derive(Default)]
pub(super) struct MessageSender {
    pub(super) subscriptions: Subscriptions,
    /// The filters of the subscriptions that must still get their retained or newest records.
    pending_retained: BTreeSet<String>,
    /// The filter whose records are in `listed`.
    listing: Option<String>,
    listed: VecDeque<(SendReason, Delivery)>,
    /// `listed` was full before all records that match the filter in `listing` were added. Listing continues at this
    /// record.
    unlisted: Option<RecordPosition>,
    assigned: VecDeque<(SendReason, Delivery)>,
    loaded: VecDeque<(SendReason, LoadedRecord)>,
    /// The messages of shared subscriptions that need no further delivery to the client, each with its filter.
    pub(super) finished: Vec<(String, RecordPosition)>,
    last_id: u16,
    /// Whether a new record is sent before a record of a shared subscription. The two kinds alternate.
    prefers_new: bool,
}

impl MessageSender {
    /// Continues a session. Sends PUBREL again for the messages that the client has received.
    ///
    /// # Errors
    /// When the account has used its quota of subscriptions.
    pub(super) fn resume(
        handle: &StoreHandle,
        session: &mut Session,
        encoder: &PacketEncoder,
        out: &mut Vec<u8>,
    ) -> Result<Self, StoreError> {
        let mut this = Self::default();
        // The in-flight messages of shared subscriptions are not sent again, because their group reassigns them.
        session.sent.retain(|sent| {
            !matches!(
                sent.delivery,
                Some(Delivery {
                    source: DeliverySource::Shared(_),
                    ..
                })
            )
        });

        for sent in &mut session.sent {
            this.last_id = sent.id;
            sent.is_current = sent.delivery.is_none();
            match &sent.delivery {
                Some(delivery) => this
                    .listed
                    .push_back((SendReason::Resend(sent.id), delivery.clone())),
                None => encoder.ack(out, PUBREL, sent.id, None),
            }
        }

        for (filter, subscription) in &session.subscriptions {
            if let Ok((kind @ (FilterKind::Plain | FilterKind::Last), pattern)) =
                parse_filter(filter)
            {
                this.subscriptions
                    .add(handle, kind, &pattern, subscription, &session.next)?;
                if subscription.pending_retained.is_some() {
                    this.pending_retained.insert(filter.clone());
                }
            }
        }
        Ok(this)
    }

    /// Records that a subscription must still get its retained or newest records.
    pub(super) fn queue_retained(&mut self, filter: &str) {
        self.stop_listing(filter);
        self.pending_retained.insert(filter.to_owned());
    }

    fn stop_listing(&mut self, filter: &str) {
        if self.listing.take_if(|listed| listed == filter).is_some() {
            self.listed
                .retain(|(reason, _)| *reason != SendReason::Retained);
            self.loaded
                .retain(|(reason, _)| *reason != SendReason::Retained);
        }
    }

    /// Whether new records must wait, because resent, retained or `$last/` records have to be sent first.
    fn is_catching_up(&self) -> bool {
        !self.listed.is_empty() || !self.pending_retained.is_empty() || self.listing.is_some()
    }

    /// Adds a message of a shared subscription.
    pub(super) fn assign(&mut self, delivery: Delivery) {
        self.assigned.push_back((SendReason::New, delivery));
    }

    /// Drops the pending messages of a subscription that has ended.
    pub(super) fn remove_subscription(&mut self, filter: &str) {
        self.stop_listing(filter);
        self.pending_retained.remove(filter);
        let source = DeliverySource::Shared(filter.to_owned());
        self.assigned
            .retain(|(_, delivery)| delivery.source != source);
        self.loaded
            .retain(|(_, loaded)| loaded.delivery.source != source);
    }

    /// Whether the next call of [`Self::deliver`] may search for a filter with a wildcard, which can visit every topic.
    pub(super) fn may_search(&self) -> bool {
        if !self.loaded.is_empty() || !self.listed.is_empty() {
            return false;
        }

        let has_wildcard = |filter: &String| filter.contains(['+', '#']);
        self.pending_retained.iter().any(has_wildcard)
            || self.unlisted.is_some() && self.listing.as_ref().is_some_and(has_wildcard)
    }

    /// Whether [`Self::deliver`] may have something to do.
    pub(super) fn can_deliver(
        &self,
        session: &Session,
        encoder: &PacketEncoder,
        out: &[u8],
    ) -> bool {
        let is_idle = !self.is_catching_up() && self.assigned.is_empty() && self.loaded.is_empty();
        (!is_idle || self.subscriptions.has_more())
            && out.len() < OUTPUT_BYTES
            && in_flight(session) < encoder.window
    }

    /// Appends PUBLISH packets to `out` until it is full or the client's limit of messages in flight is reached. Reads
    /// from the log first if necessary. Returns the number of messages.
    pub(super) async fn deliver(
        &mut self,
        handle: &StoreHandle,
        session: &mut Session,
        encoder: &mut PacketEncoder,
        out: &mut Vec<u8>,
    ) -> Result<u64, StoreError> {
        if self.loaded.is_empty()
            && (self.is_catching_up() || self.listing.is_some() || !self.assigned.is_empty())
        {
            Box::pin(self.list(handle, session)).await?;
            let mut listed = std::mem::take(&mut self.listed);
            Box::pin(self.load(handle, session, &mut listed)).await?;
            let mut assigned = std::mem::take(&mut self.assigned);
            Box::pin(self.load(handle, session, &mut assigned)).await?;
            self.listed = listed;
            self.assigned = assigned;
        }

        let is_catching_up = self.is_catching_up()
            || self
                .loaded
                .front()
                .is_some_and(|(reason, _)| *reason != SendReason::New);
        if !is_catching_up {
            self.subscriptions.read(handle, session)?;
        }

        let mut in_flight_count = in_flight(session);
        let mut count = 0;
        let now_us = handle.now_us();
        while out.len() < OUTPUT_BYTES && in_flight_count < encoder.window {
            self.prefers_new = !self.prefers_new;
            let takes_new = !is_catching_up && (self.prefers_new || self.loaded.is_empty());
            let next = if takes_new && let Some(loaded) = self.subscriptions.pop(handle) {
                Some((SendReason::New, loaded))
            } else {
                self.loaded.pop_front()
            };
            let Some((reason, loaded)) = next else { break };

            if self.send(session, encoder, out, reason, loaded, now_us) {
                in_flight_count += 1;
            }
            count += 1;
            session.has_changed = true;
        }

        if self.loaded.is_empty() {
            self.loaded = VecDeque::new();
        }
        Ok(count)
    }

    /// Once `listed` is empty, fills it with the retained or newest records of the next subscription in
    /// `pending_retained`.
    async fn list(
        &mut self,
        handle: &StoreHandle,
        session: &mut Session,
    ) -> Result<(), StoreError> {
        if !self.listed.is_empty() {
            return Ok(());
        }
        if let Some(listed_filter) = self.listing.take() {
            if self.unlisted.is_some() {
                self.pending_retained.insert(listed_filter.clone());
            }
            if let Some(subscription) = session.subscriptions.get_mut(&listed_filter)
                && let Some(rest) = subscription.pending_retained.take()
                && let Some(from) = self.unlisted
            {
                subscription.pending_retained = Some(PendingRetained { from, ..rest });
            }
            self.listed = VecDeque::new();
        }

        // Each call handles only one filter, because a search may visit every topic.
        let Some(filter) = self.pending_retained.pop_first() else {
            return Ok(());
        };
        let subscription = session.subscriptions.get(&filter);
        let pending_retained =
            subscription.and_then(|subscription| subscription.pending_retained.as_ref());
        let (Some(pending_retained), Some(subscription), Ok((kind, pattern))) =
            (pending_retained, subscription, parse_filter(&filter))
        else {
            return Ok(());
        };

        self.listing = Some(filter);
        let ends = &pending_retained.ends;
        let (mut positions, source) = if kind == FilterKind::Last {
            let latest = match handle.latest(&[pattern]).await {
                Err(StoreError::Denied(_)) => Default::default(),
                latest => latest?,
            };
            let earlier = latest
                .into_iter()
                .filter(|latest| latest.offset < ends.get(latest.partition));
            let positions = earlier.map(|latest| (latest.partition, latest.offset));
            (positions.collect(), DeliverySource::Last)
        } else {
            (
                handle.retained(&pattern, ends).await?,
                DeliverySource::Plain,
            )
        };

        // A record of the backlog is skipped, because sending it now would let it overtake older records of its topic.
        positions.retain(|&(partition, offset)| {
            (partition, offset) >= to_log_position(pending_retained.from)
                && !self.is_in_backlog(handle, subscription, partition, offset)
        });
        positions.sort_unstable();
        self.unlisted = positions
            .get(LISTED_MAX)
            .map(|&(partition, offset)| RecordPosition::new(partition, offset));
        positions.truncate(LISTED_MAX);

        self.listed = VecDeque::with_capacity(positions.len());
        for (partition, offset) in positions {
            let position = RecordPosition::new(partition, offset);
            let mut delivery =
                Delivery::new(position, source.clone()).with_subscription(subscription);
            delivery.retain = RetainMode::Always;
            self.listed.push_back((SendReason::Retained, delivery));
        }
        Ok(())
    }

    /// Whether a subscription will still get a record as a new one. Its backlog has no records before the log start
    /// offset.
    fn is_in_backlog(
        &self,
        handle: &StoreHandle,
        subscription: &Subscription,
        id: PartitionId,
        offset: Offset,
    ) -> bool {
        let backlog_start = subscription
            .start
            .get(id)
            .max(self.subscriptions.unsent(id));
        offset >= backlog_start
            && handle
                .partitions()
                .get(id)
                .is_some_and(|partition| offset >= partition.start)
    }

    /// Reads the first records of a list into `loaded`. A record that no longer exists counts as delivered.
    async fn load(
        &mut self,
        handle: &StoreHandle,
        session: &mut Session,
        list: &mut VecDeque<(SendReason, Delivery)>,
    ) -> Result<(), StoreError> {
        let positions: Vec<_> = list
            .iter()
            .take(READ_RECORDS)
            .map(|(_, delivery)| to_log_position(delivery.at))
            .collect();
        let Some(first) = positions.first() else {
            return Ok(());
        };

        // `found` maps each position to its record, or to `None` if the record exists but exceeds the memory budget.
        let mut read_by_position = HashMap::new();
        let mut bytes = 0;
        let reading = handle.read_at(&positions, |partition, offset, record| {
            let fits = bytes < READ_AHEAD_BYTES || (partition, offset) == *first;
            let read = fits.then(|| {
                LoadedRecord::new(
                    Delivery::new(RecordPosition::MIN, DeliverySource::Plain),
                    record,
                )
            });
            read_by_position.insert((partition, offset), read);
            bytes += LoadedRecord::bytes(record);
        });
        reading.await?;

        for position in &positions {
            let read = read_by_position.get_mut(position).map(Option::take);
            let Some((reason, delivery)) = list.pop_front_if(|_| !matches!(read, Some(None)))
            else {
                break;
            };
            match read.flatten() {
                Some(loaded) => self
                    .loaded
                    .push_back((reason, LoadedRecord { delivery, ..loaded })),
                None => self.drop_message(session, reason, delivery),
            }
        }
        Ok(())
    }

    /// Appends one message. Returns whether it is in flight afterwards.
    fn send(
        &mut self,
        session: &mut Session,
        encoder: &mut PacketEncoder,
        out: &mut Vec<u8>,
        reason: SendReason,
        loaded: LoadedRecord,
        now_us: u64,
    ) -> bool {
        let LoadedRecord {
            delivery,
            time_us,
            topic,
            payload,
            attributes,
        } = loaded;
        let attributes = attributes.get();
        let age_us = now_us.saturating_sub(time_us);
        let qos = delivery.qos.min(headers::qos(attributes));
        let resent = match reason {
            SendReason::Resend(id) => {
                let index = session
                    .sent
                    .iter()
                    .position(|sent| sent.id == id && !sent.is_current);
                if index.is_none() {
                    return false;
                }
                index
            }
            _ => None,
        };

        if reason == SendReason::Retained
            && let Some(filter) = &self.listing
            && let Some(subscription) = session.subscriptions.get_mut(filter)
            && let Some(pending_retained) = &mut subscription.pending_retained
        {
            pending_retained.from =
                RecordPosition::new(delivery.at.partition, Offset(delivery.at.offset.0 + 1));
        }

        let id = match resent {
            Some(index) => Some(session.sent[index].id),
            None if qos > 0 => Some(self.new_id(session)),
            None => None,
        };
        let retain = delivery.retain == RetainMode::Always
            || delivery.retain == RetainMode::AsPublished
                && attributes.header(RETAIN_HEADER).is_some();
        let mut name = to_mqtt_name(&topic);
        if delivery.source == DeliverySource::Last {
            name = format!("{LAST_PREFIX}{name}").into();
        }

        let mut properties = if encoder.is_v5 {
            headers::properties(attributes, age_us)
        } else {
            Vec::new()
        };
        for id in &delivery.ids {
            put_property(&mut properties, SUBSCRIPTION_ID, PropertyValue::Number(*id));
        }

        let flags = u8::from(resent.is_some()) << 3 | qos << 1 | u8::from(retain);
        let packet = OutgoingPublish {
            flags,
            id,
            topic: &name,
            properties,
            payload: &payload,
        };
        let is_sent = (resent.is_some() || !headers::has_expired(attributes, age_us))
            && as_valid_str(name.as_bytes()).is_some_and(|name| !name.is_empty())
            && encoder.publish(out, packet);

        if is_sent && let Some(id) = id {
            if let Some(index) = resent {
                session.sent[index].is_current = true;
            } else {
                session.sent.push_back(InFlightMessage {
                    id,
                    delivery: Some(delivery),
                    is_current: true,
                });
                session.must_save |= qos == 2;
            }
            return true;
        }
        self.drop_message(session, reason, delivery);
        false
    }

    /// Drops a message that needs no acknowledgement, or cannot be sent.
    fn drop_message(&mut self, session: &mut Session, reason: SendReason, delivery: Delivery) {
        session
            .sent
            .retain(|sent| reason != SendReason::Resend(sent.id) || sent.is_current);
        self.finish(delivery);
    }

    fn finish(&mut self, delivery: Delivery) {
        if let DeliverySource::Shared(filter) = delivery.source {
            self.finished.push((filter, delivery.at));
        }
    }

    fn new_id(&mut self, session: &Session) -> u16 {
        loop {
            self.last_id = self.last_id.checked_add(1).unwrap_or(1);
            if session.sent.iter().all(|sent| sent.id != self.last_id) {
                return self.last_id;
            }
        }
    }

    /// Handles a PUBACK, PUBREC or PUBCOMP packet.
    pub(super) fn acknowledge(
        &mut self,
        session: &mut Session,
        encoder: &PacketEncoder,
        out: &mut Vec<u8>,
        kind: u8,
        id: u16,
        reason: u8,
    ) {
        session.has_changed = true;
        let needs_release = kind == PUBREC && reason < UNSPECIFIED_ERROR;
        let Some(index) = session.sent.iter().position(|sent| sent.id == id) else {
            if needs_release {
                let unknown =
                    Reason::new(PACKET_IDENTIFIER_NOT_FOUND, "no such message is in flight");
                encoder.ack(out, PUBREL, id, Some(&unknown));
            }
            return;
        };

        let delivery = if needs_release {
            encoder.ack(out, PUBREL, id, None);
            session.must_save = true;
            session.sent[index].is_current = true;
            session.sent[index].delivery.take()
        } else {
            session.sent.remove(index).and_then(|sent| sent.delivery)
        };
        if let Some(delivery) = delivery {
            self.finish(delivery);
        }
    }
}

fn in_flight(session: &Session) -> usize {
    session.sent.iter().filter(|sent| sent.is_current).count()
}
