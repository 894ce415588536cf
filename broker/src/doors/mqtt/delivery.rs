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
use aklight_store::{Access, RETAIN, StoreError};

use super::headers;
use super::names::{Kind, LAST, filter_of, name_of};
use super::packet::{PUBREC, PUBREL};
use super::properties::{SUBSCRIPTION_ID, Value, put_property, text_of};
use super::reason::{PACKET_IDENTIFIER_NOT_FOUND, Reason, UNSPECIFIED_ERROR};
use super::reply::{Outgoing, Peer};
use super::session::{Delivery, Owed, Position, Retain, Sent, Session, Source, in_log};
use super::subscriptions::{AHEAD_BYTES, Loaded, Subscriptions};

/// No message is added to a client's output once it has this many bytes.
const OUTPUT_BYTES: usize = 64 << 10;

/// The maximum number of records that one call of `Deliverer::load` reads from the log.
const READ_RECORDS: usize = 128;

/// The maximum number of retained or newest records whose positions are queued in `Deliverer::listed` at once. They
/// take less than 1 MB.
const LISTED_MAX: usize = 8192;

/// The reason for sending a record that has to be looked up by its position in the log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Turn {
    /// The record was in flight on the last connection, with this packet identifier.
    Again(u16),
    /// It is a retained or newest record for the subscription in `Deliverer::listing`. The offset is where the record
    /// was first stored, and does not change when retention moves the record.
    Owed(Offset),
    New,
}

#[derive(Default)]
pub(super) struct Deliverer {
    pub(super) subscriptions: Subscriptions,
    /// The filters of the subscriptions that must still get their retained or newest records.
    owed: BTreeSet<String>,
    /// The filter whose records are in `listed`, and the start offset of each partition when `listed` was filled. A
    /// changed start offset shows that retention may have moved these records.
    listing: Option<(String, Vec<Offset>)>,
    listed: VecDeque<(Turn, Delivery)>,
    /// `listed` was full before all records that match the filter in `listing` were added. Listing continues at this
    /// record.
    unlisted: Option<Position>,
    assigned: VecDeque<(Turn, Delivery)>,
    loaded: VecDeque<(Turn, Loaded)>,
    /// The messages of shared subscriptions that the client is done with, each with its filter.
    pub(super) finished: Vec<(String, Position)>,
    last_id: u16,
    /// Whether a new record is sent before a record of a shared subscription. The two kinds alternate.
    prefers_new: bool,
}

impl Deliverer {
    /// Continues a session. Sends PUBREL again for the messages that the client has received.
    pub(super) fn resume(
        access: &Access,
        session: &mut Session,
        peer: &Peer,
        out: &mut Vec<u8>,
    ) -> Self {
        let mut this = Self::default();
        // The in-flight messages of shared subscriptions are not sent again, because their group reassigns them.
        session.sent.retain(|sent| {
            !matches!(sent.delivery, Some(Delivery { source: Source::Shared(_), .. }))
        });
        for sent in &mut session.sent {
            this.last_id = sent.id;
            sent.is_current = sent.delivery.is_none();
            match &sent.delivery {
                Some(delivery) => this.listed.push_back((Turn::Again(sent.id), delivery.clone())),
                None => peer.ack(out, PUBREL, sent.id, None),
            }
        }
        for (filter, subscription) in &session.subscriptions {
            if let Ok((kind @ (Kind::Plain | Kind::Last), pattern)) = filter_of(filter) {
                this.subscriptions.add(access, (kind, &pattern), subscription, &session.next);
                this.owed.extend(subscription.owed.as_ref().map(|_| filter.clone()));
            }
        }
        this
    }

    /// Notes that a subscription must still get its retained or newest records.
    pub(super) fn owe(&mut self, filter: &str) {
        self.stop_listing(filter);
        self.owed.insert(filter.to_owned());
    }

    fn stop_listing(&mut self, filter: &str) {
        if self.listing.take_if(|(listed, _)| listed == filter).is_some() {
            self.listed.retain(|(turn, _)| !matches!(turn, Turn::Owed(_)));
            self.loaded.retain(|(turn, _)| !matches!(turn, Turn::Owed(_)));
        }
    }

    /// Whether new records must wait, because resent, retained or `$last/` records have to be sent first.
    fn is_behind(&self) -> bool {
        !self.listed.is_empty() || !self.owed.is_empty() || self.listing.is_some()
    }

    /// Adds a message of a shared subscription.
    pub(super) fn assign(&mut self, delivery: Delivery) {
        self.assigned.push_back((Turn::New, delivery));
    }

    /// Drops the pending messages of a subscription that has ended.
    pub(super) fn forget(&mut self, filter: &str) {
        self.stop_listing(filter);
        self.owed.remove(filter);
        let source = Source::Shared(filter.to_owned());
        self.assigned.retain(|(_, delivery)| delivery.source != source);
        self.loaded.retain(|(_, loaded)| loaded.delivery.source != source);
    }

    /// Whether the next call of [`Self::deliver`] may search for a filter with a wildcard, which can visit every topic.
    pub(super) fn may_search(&self) -> bool {
        let unfinished = self.listing.iter().filter(|_| self.unlisted.is_some());
        let mut filters = self.owed.iter().chain(unfinished.map(|(filter, _)| filter));
        self.loaded.is_empty()
            && self.listed.is_empty()
            && filters.any(|filter| filter.contains(['+', '#']))
    }

    /// Whether [`Self::deliver`] may have something to do.
    pub(super) fn can_deliver(&self, session: &Session, peer: &Peer, out: &[u8]) -> bool {
        let is_idle = !self.is_behind() && self.assigned.is_empty() && self.loaded.is_empty();
        (!is_idle || self.subscriptions.has_more())
            && out.len() < OUTPUT_BYTES
            && in_flight(session) < peer.window
    }

    /// Appends PUBLISH packets to `out` until it is full or the client's limit of messages in flight is reached. Reads
    /// from the log first if necessary. Returns the number of messages.
    pub(super) fn deliver(
        &mut self,
        access: &Access,
        session: &mut Session,
        peer: &mut Peer,
        out: &mut Vec<u8>,
    ) -> Result<u64, StoreError> {
        if self.loaded.is_empty() {
            self.list(access, session);
            let mut listed = std::mem::take(&mut self.listed);
            self.load(access, session, &mut listed)?;
            let mut assigned = std::mem::take(&mut self.assigned);
            self.load(access, session, &mut assigned)?;
            (self.listed, self.assigned) = (listed, assigned);
        }
        let is_behind =
            self.is_behind() || self.loaded.front().is_some_and(|(turn, _)| *turn != Turn::New);
        if !is_behind {
            self.subscriptions.read(access, session)?;
        }
        let (mut flying, mut count, now_us) = (in_flight(session), 0, access.now_us());
        while out.len() < OUTPUT_BYTES && flying < peer.window {
            self.prefers_new = !self.prefers_new;
            let takes_new = !is_behind && (self.prefers_new || self.loaded.is_empty());
            let new = takes_new.then(|| self.subscriptions.pop()).flatten();
            let next = new.map(|loaded| (Turn::New, loaded)).or_else(|| self.loaded.pop_front());
            let Some((turn, loaded)) = next else { break };
            flying += usize::from(self.send(session, (peer, out), turn, loaded, now_us));
            (count, session.has_changed) = (count + 1, true);
        }
        if self.loaded.is_empty() {
            self.loaded = VecDeque::new();
        }
        Ok(count)
    }

    /// Once `listed` is empty, fills it with the retained or newest records of the next subscription in `owed`.
    fn list(&mut self, access: &Access, session: &mut Session) {
        if !self.listed.is_empty() {
            return;
        }
        if let Some((done, _)) = self.listing.take().filter(|(done, _)| !self.owed.contains(done)) {
            self.owed.extend(self.unlisted.map(|_| done.clone()));
            session.subscriptions.entry(done).and_modify(|done| {
                done.owed =
                    done.owed.take().zip(self.unlisted).map(|(owed, from)| Owed { from, ..owed });
            });
            self.listed = VecDeque::new();
        }
        // Each call handles only one filter, because a search may visit every topic.
        let Some(filter) = self.owed.pop_first() else { return };
        let subscription = session.subscriptions.get(&filter);
        let owed = subscription.and_then(|it| it.owed.as_ref());
        let (Some(owed), Some(subscription), Ok((kind, pattern))) =
            (owed, subscription, filter_of(&filter))
        else {
            return;
        };
        self.listing = Some((filter, starts(access)));
        let ends: Vec<_> = owed.ends.iter().copied().map(Offset).collect();
        let (mut positions, source) = if kind == Kind::Last {
            let newest = access.newest(&[pattern]).unwrap_or_default().into_iter();
            let earlier = newest.filter(|newest| newest.offset < ends[newest.partition.0 as usize]);
            (
                earlier.map(|newest| (newest.partition, newest.offset, newest.offset)).collect(),
                Source::Last,
            )
        } else {
            (access.retained(&pattern, &ends), Source::Plain)
        };
        // A record is left out if the subscription will still get it as a new record (its backlog). Sending it now
        // would let it overtake older records of its topic.
        let is_in_backlog = |nth: usize, offset: u64| {
            offset >= subscription.start[nth].max(self.subscriptions.unsent(nth))
        };
        positions.retain(|&(partition, first, now)| {
            (partition, first) >= in_log(owed.from)
                && !(first == now && is_in_backlog(partition.0 as usize, first.0))
        });
        positions.sort_unstable();
        self.unlisted =
            positions.get(LISTED_MAX).map(|(partition, first, _)| (partition.0, first.0));
        positions.truncate(LISTED_MAX);
        let delivery = |(partition, first, offset): (PartitionId, Offset, Offset)| {
            let delivery =
                Delivery::new((partition.0, offset.0), source.clone()).serve(subscription);
            (Turn::Owed(first), Delivery { retain: Retain::Always, ..delivery })
        };
        self.listed = positions.into_iter().map(delivery).collect();
    }

    /// Reads the first records of a list into `loaded`. A record that no longer exists counts as delivered.
    fn load(
        &mut self,
        access: &Access,
        session: &mut Session,
        list: &mut VecDeque<(Turn, Delivery)>,
    ) -> Result<(), StoreError> {
        let positions: Vec<_> =
            list.iter().take(READ_RECORDS).map(|(_, it)| in_log(it.at)).collect();
        let Some(first) = positions.first() else { return Ok(()) };
        // `found` maps each position to its record, or to `None` if the record exists but exceeds the memory budget.
        let (mut found, mut bytes) = (HashMap::new(), 0);
        access.read_at(&positions, &mut |partition, offset, record| {
            let has_room = bytes < AHEAD_BYTES || (partition, offset) == *first;
            let read = has_room.then(|| Loaded::new(Delivery::new((0, 0), Source::Plain), record));
            found.insert((partition, offset), read);
            bytes += Loaded::bytes(record);
        })?;
        for position in &positions {
            let read = found.get_mut(position).map(Option::take);
            let Some((turn, delivery)) = list.pop_front_if(|_| !matches!(read, Some(None))) else {
                break;
            };
            match read.flatten() {
                Some(loaded) => self.loaded.push_back((turn, Loaded { delivery, ..loaded })),
                // Retention has moved retained records since they were listed, so they are listed again.
                None if matches!(turn, Turn::Owed(_))
                    && self.listing.as_ref().is_some_and(|it| it.1 != starts(access)) =>
                {
                    list.clear();
                    self.owed.extend(self.listing.as_ref().map(|(filter, _)| filter.clone()));
                    break;
                }
                None => self.drop_message(session, turn, delivery),
            }
        }
        Ok(())
    }

    /// Appends one message. Returns whether it is in flight afterwards.
    fn send(
        &mut self,
        session: &mut Session,
        (peer, out): (&mut Peer, &mut Vec<u8>),
        turn: Turn,
        loaded: Loaded,
        now_us: u64,
    ) -> bool {
        let Loaded { delivery, time_us, topic, payload, extras } = loaded;
        let (extras, age_us) = (extras.get(), now_us.saturating_sub(time_us));
        let qos = delivery.qos.min(headers::qos(extras));
        let again = match turn {
            Turn::Again(id) => {
                match session.sent.iter().position(|sent| sent.id == id && !sent.is_current) {
                    None => return false,
                    found => found,
                }
            }
            _ => None,
        };
        if let Turn::Owed(first) = turn
            && let Some(owed) = self
                .listing
                .as_ref()
                .and_then(|(filter, _)| session.subscriptions.get_mut(filter)?.owed.as_mut())
        {
            owed.from = (delivery.at.0, first.0 + 1);
        }
        let id = again
            .map(|nth| session.sent[nth].id)
            .or_else(|| (qos > 0).then(|| self.new_id(session)));
        let retain = delivery.retain == Retain::Always
            || delivery.retain == Retain::AsPublished && extras.header(RETAIN).is_some();
        let mut name = name_of(&topic);
        if delivery.source == Source::Last {
            name = format!("{LAST}{name}").into();
        }
        let mut properties =
            if peer.is_v5 { headers::properties(extras, age_us) } else { Vec::new() };
        delivery
            .ids
            .iter()
            .for_each(|id| put_property(&mut properties, SUBSCRIPTION_ID, Value::Number(*id)));
        let flags = u8::from(again.is_some()) << 3 | qos << 1 | u8::from(retain);
        let is_sent = (again.is_some() || !headers::has_expired(extras, age_us))
            && text_of(name.as_bytes()).is_some_and(|name| !name.is_empty())
            && peer
                .publish(out, Outgoing { flags, id, topic: &name, properties, payload: &payload });
        match (id.filter(|_| is_sent), again) {
            (None, _) => self.drop_message(session, turn, delivery),
            (Some(_), Some(nth)) => session.sent[nth].is_current = true,
            (Some(id), None) => {
                session.sent.push_back(Sent { id, delivery: Some(delivery), is_current: true });
                session.must_save |= qos == 2;
            }
        }
        is_sent && id.is_some()
    }

    /// Forgets a message that needs no acknowledgement, or cannot be sent.
    fn drop_message(&mut self, session: &mut Session, turn: Turn, delivery: Delivery) {
        session.sent.retain(|sent| turn != Turn::Again(sent.id) || sent.is_current);
        self.finish(delivery);
    }

    fn finish(&mut self, delivery: Delivery) {
        if let Source::Shared(filter) = delivery.source {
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
        (peer, out): (&Peer, &mut Vec<u8>),
        (kind, id, reason): (u8, u16, u8),
    ) {
        let nth = session.sent.iter().position(|sent| sent.id == id);
        session.has_changed = true;
        let delivery = if kind == PUBREC && reason < UNSPECIFIED_ERROR {
            let unknown = nth
                .is_none()
                .then(|| Reason::new(PACKET_IDENTIFIER_NOT_FOUND, "no such message is in flight"));
            peer.ack(out, PUBREL, id, unknown.as_ref());
            session.must_save |= nth.is_some();
            nth.and_then(|nth| {
                session.sent[nth].is_current = true;
                session.sent[nth].delivery.take()
            })
        } else {
            nth.and_then(|nth| session.sent.remove(nth)?.delivery)
        };
        delivery.into_iter().for_each(|delivery| self.finish(delivery));
    }
}

fn starts(access: &Access) -> Vec<Offset> {
    access.partitions().iter().map(|partition| partition.start).collect()
}

fn in_flight(session: &Session) -> usize {
    session.sent.iter().filter(|sent| sent.is_current).count()
}
