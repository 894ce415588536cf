//! The outbox: keeps every sample until a broker has stored it or rejected it permanently.
//!
//! If a broker is connected and no older sample waits, a new sample is passed to the link (the connection to the
//! broker) at once. Otherwise, the sample is marked as late and waits in the [`crate::backlog`]. Samples get their
//! sequence numbers in the order of their arrival and are sent in that order. The broker therefore receives the samples
//! of a metric in the order in which they were measured.
//!
//! The outbox also keeps the samples that it has passed to the link, until the broker replies. When the connection is
//! lost, the outbox writes these samples to the spool. The link sends them again after it has
//! reconnected. If this process dies before that, the next process sends them.
//!
//! Each process sends under its own producer id ([`crate::producer_id`]). Samples that an earlier process left on disk
//! are sent under that process's id. The link uses one id at a time, and changes to the next when all records under the
//! current id are acknowledged. If a broker rejects a record because its sequence number is too old, another process
//! must be using the same id. The outbox then resends that id's records under a new id, so that none is lost.
//!
//! Invariant: [`SEQUENCE_WINDOW`] ≥ [`SEGMENT_SPAN_MAX`] + [`IN_FLIGHT_SPAN_MAX`]. So if a sample is
//! sent again after a restart, its sequence number is still recent enough for the broker to detect a
//! duplicate.

use std::collections::BTreeMap;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use aklight_client::blocking::{ProducerEvent, ProducerLink};
use aklight_common::limits::SEQUENCE_WINDOW;
use aklight_protocol::wire::{ErrorCode, WireError};
use tracing::{info, warn};

use crate::backlog::{Backlog, BacklogEntry};
use crate::producer_id;
use crate::record::{OutgoingRecord, Record};
use crate::sample::mark_late;
use crate::spool::SEGMENT_SPAN_MAX;

/// A sample is sent only if its sequence number is less than this far ahead of the oldest unacknowledged sample. Other
/// samples are marked as late and wait. The limit is needed because a broker detects duplicates only among the last
/// `SEQUENCE_WINDOW` numbers. This limit takes about half of that window. The other half ([`SEGMENT_SPAN_MAX`]) is for
/// samples that are resent from disk after a restart. The limit is high enough to send one measurement of 400
/// containers at once (about a megabyte).
pub const IN_FLIGHT_SPAN_MAX: u64 = 4000;

const _: () = assert!(SEGMENT_SPAN_MAX + IN_FLIGHT_SPAN_MAX <= SEQUENCE_WINDOW);

/// Sends samples to a broker and keeps them until the broker has replied.
#[derive(Debug)]
pub struct Outbox {
    link: ProducerLink,
    /// The producer's name, as the user configured it.
    name: String,
    /// The unique id under which this process sends its own records. `next_sequence` is the sequence number of the
    /// next record.
    producer_id: Arc<str>,
    next_sequence: u64,
    /// The producer id under which the connection is currently registered with the broker. It differs from
    /// `producer_id` while this process sends records that an earlier process left on disk.
    registered: Arc<str>,
    backlog: Backlog,
    in_flight: BTreeMap<u64, BacklogEntry>,
    /// The number of samples that brokers rejected permanently.
    rejected: u64,
    /// The number of samples that were rejected because the producer lacks the permission to write to their topic.
    forbidden: u64,
    is_connected: bool,
    /// Whether the number of waiting samples has been logged since a broker last replied.
    backlog_logged: bool,
}

impl Outbox {
    /// Creates an outbox for the producer `name`, with no samples in flight. `producer_id` is the producer id with
    /// which `link` was created.
    pub fn new(link: ProducerLink, name: &str, producer_id: Arc<str>, backlog: Backlog) -> Self {
        Self {
            link,
            name: name.to_owned(),
            registered: producer_id.clone(),
            producer_id,
            // The sequence numbers continue after the highest one in `backlog`, so that they always increase. This
            // applies even if the records in `backlog` come from earlier runs with other producer ids.
            next_sequence: backlog.last_sequence() + 1,
            backlog,
            in_flight: BTreeMap::new(),
            rejected: 0,
            forbidden: 0,
            is_connected: false,
            backlog_logged: false,
        }
    }

    /// Sends a sample, or adds it to the waiting samples if it cannot be sent now.
    pub fn submit(&mut self, record: Record) {
        let producer_id = self.producer_id.clone();
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        let key = record.key().to_owned();
        let Record { topic, payload } = record;
        let mut record = OutgoingRecord {
            producer_id,
            sequence,
            topic,
            key,
            payload,
        };

        if self.link.is_connected() && self.backlog.is_empty() && self.is_in_window(sequence) {
            let entry = BacklogEntry {
                record,
                spooled: false,
            };
            let Some(unsent) = self.try_send(entry) else {
                return;
            };
            record = unsent.record;
        }
        mark_late(&mut record.payload);
        self.backlog.push(record);
    }

    /// Handles the events of the connection to the broker, and sends as many records as possible without waiting.
    pub fn drive(&mut self) {
        for event in self.link.drive() {
            match event {
                ProducerEvent::Connected { .. } => self.on_connected(),
                ProducerEvent::Disconnected { reason, .. } => {
                    self.on_disconnected();
                    if reason.code() == Some(ErrorCode::Forbidden) {
                        self.replace_foreign_producer_id();
                    }
                }
                ProducerEvent::Stored { sequence, .. }
                | ProducerEvent::Acknowledged { sequence } => self.on_response(sequence),
                ProducerEvent::Rejected { error, .. } if error.code == ErrorCode::BadSequence => {
                    self.rotate_producer_id();
                }
                ProducerEvent::Rejected { sequence, error } => {
                    self.rejected += 1;
                    self.log_rejection(sequence, &error);
                    self.on_response(sequence);
                }
            }
        }
        self.resend_in_flight();
        self.send_backlog();
        self.backlog.sync();
    }

    /// Returns the unique producer id, `NAME.RANDOM`, under which this process sends its records.
    pub fn producer_id(&self) -> &str {
        &self.producer_id
    }

    pub fn rejected(&self) -> u64 {
        self.rejected
    }

    /// Returns the file descriptor of the connection to the broker.
    pub fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.link.fd()
    }

    /// Whether [`Self::fd`] must be polled for writing too.
    pub fn wants_write(&self) -> bool {
        self.link.wants_write()
    }

    /// Returns when [`Self::drive`] must be called even if no data arrives, in monotonic milliseconds.
    pub fn next_wake_ms(&self) -> Option<u64> {
        self.link.next_wake_ms()
    }

    /// Whether there is nothing to send now, either because all records are acknowledged or because no broker is
    /// connected.
    pub fn is_drained(&self) -> bool {
        !self.link.is_connected() || (self.in_flight.is_empty() && self.backlog.is_empty())
    }

    /// Writes the unacknowledged records to disk, for the next process.
    pub fn close(&mut self) {
        let unspooled = self.spool_in_flight();
        let lost = unspooled + self.backlog.in_memory() + self.backlog.take_lost();
        if lost > 0 {
            warn!(
                "{lost} samples are lost: no broker accepted them, and they could not be spooled"
            );
        }
    }

    /// Logs the numbers of lost and waiting samples after a broker has been connected. The connection itself is logged
    /// by [`ProducerLink`].
    fn on_connected(&mut self) {
        // Samples may have been dropped while there was no connection. Their count is final now, so it is logged.
        let lost = self.backlog.take_lost();
        if lost > 0 {
            warn!("{lost} samples were lost while no broker accepted them: the backlog was full");
        }
        let late = self.backlog.len();
        if late > 0 && !self.backlog_logged {
            info!("late samples to send: {late}");
            self.backlog_logged = true;
        }
        self.is_connected = true;
    }

    /// Logs a sample that a broker has rejected permanently. If the producer may not write to a topic, every sample of
    /// that topic is rejected. Such rejections are therefore logged only each time their count has doubled.
    fn log_rejection(&mut self, sequence: u64, error: &WireError) {
        if error.code != ErrorCode::Forbidden {
            warn!("the broker permanently rejected sample {sequence}: {error}");
            return;
        }

        self.forbidden += 1;
        let count = self.forbidden;
        if count.is_power_of_two() {
            warn!("the broker permanently rejected sample {sequence} ({count} so far): {error}");
        }
    }

    fn on_disconnected(&mut self) {
        if self.is_connected {
            self.spool_in_flight();
        }
        self.is_connected = false;
    }

    fn on_response(&mut self, sequence: u64) {
        self.backlog_logged = false;
        if let Some(BacklogEntry { spooled: true, .. }) = self.in_flight.remove(&sequence) {
            self.backlog.ack(sequence);
        }
    }

    /// Switches to a new producer id, because another process uses the current id too. All pending records get the new
    /// id. Records that were already sent are sent again, after the outstanding replies have arrived.
    fn rotate_producer_id(&mut self) {
        let old = self.registered.clone();
        let is_in_flight = self
            .in_flight
            .values()
            .any(|sent| sent.record.producer_id == old);
        if !is_in_flight {
            return;
        }

        let new = producer_id::generate(&self.name);
        warn!("producer id '{old}' is used by another producer: resending samples as '{new}'");
        for sent in self.in_flight.values_mut() {
            sent.record.producer_id = new.clone();
        }

        self.backlog.reassign_producer_id(&old, &new);
        if self.producer_id == old {
            self.producer_id = new;
        }
    }

    /// Gives this process's id to spooled records that a producer of another name has left, after a broker has rejected
    /// their id. The key may be valid for the present name only, and these records would then block all later ones.
    fn replace_foreign_producer_id(&mut self) {
        let foreign = self.registered.clone();
        let own = self.producer_id.clone();
        let has_own_name = foreign
            .rsplit_once('.')
            .is_some_and(|(name, _)| name == self.name);
        if foreign == own
            || has_own_name
            || self.link.is_connected()
            || self.link.set_id(&own).is_err()
        {
            return;
        }

        warn!(
            "the key does not allow '{foreign}', the id of spooled samples: they are sent as '{own}'"
        );
        for sent in self.in_flight.values_mut() {
            sent.record.producer_id = own.clone();
        }
        self.backlog.reassign_producer_id(&foreign, &own);
        self.registered = own;
    }

    fn resend_in_flight(&mut self) {
        let Some((_, first)) = self.in_flight.first_key_value() else {
            return;
        };
        let producer_id = first.record.producer_id.clone();
        if producer_id == self.registered || self.link.unacked() > 0 || !self.register(&producer_id)
        {
            return;
        }

        for sent in self.in_flight.values() {
            let OutgoingRecord {
                sequence,
                topic,
                key,
                payload,
                ..
            } = &sent.record;
            let sent = self
                .link
                .send_with_sequence(*sequence, topic, key.as_bytes(), payload);
            debug_assert!(sent.is_ok(), "the link had capacity for all of them before");
        }
    }

    /// Changes the producer id that the connection to the broker uses. Returns false if that is not possible now.
    fn register(&mut self, producer_id: &Arc<str>) -> bool {
        if !self.link.is_connected() || self.link.set_id(producer_id).is_err() {
            return false;
        }
        self.registered = producer_id.clone();
        true
    }

    fn send_backlog(&mut self) {
        while self.link.is_connected()
            && let Some(entry) = self.backlog.pop_oldest()
        {
            let unsent = if self.is_in_window(entry.record.sequence) {
                self.try_send(entry)
            } else {
                Some(entry)
            };
            if let Some(unsent) = unsent {
                self.backlog.push_front(unsent);
                return;
            }
        }
    }

    fn is_in_window(&self, sequence: u64) -> bool {
        let oldest = self.in_flight.first_key_value();
        oldest.is_none_or(|(oldest, _)| sequence - oldest < IN_FLIGHT_SPAN_MAX)
    }

    /// Passes a sample to the connection to the broker. Returns the sample if the connection cannot accept it now.
    fn try_send(&mut self, entry: BacklogEntry) -> Option<BacklogEntry> {
        let OutgoingRecord {
            producer_id,
            sequence,
            topic,
            key,
            payload,
        } = &entry.record;
        if *producer_id != self.registered
            && (!self.in_flight.is_empty() || !self.register(producer_id))
        {
            return Some(entry);
        }

        let sent = self
            .link
            .send_with_sequence(*sequence, topic, key.as_bytes(), payload);
        if sent.is_err() {
            return Some(entry);
        }
        self.in_flight.insert(entry.record.sequence, entry);
        None
    }

    /// Writes the in-flight samples to the spool, unless they are already there.
    /// Returns the number of samples that could not be written.
    fn spool_in_flight(&mut self) -> u64 {
        let unspooled: Vec<_> = self
            .in_flight
            .values()
            .filter(|sent| !sent.spooled)
            .map(|sent| sent.record.clone())
            .collect();
        if unspooled.is_empty() {
            return 0;
        }
        if !self.backlog.spool_in_flight(&unspooled) {
            return unspooled.len() as u64;
        }

        for sent in self.in_flight.values_mut() {
            sent.spooled = true;
        }
        0
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::TcpListener;

    use aklight_client::ClientConfig;
    use aklight_common::clock::SystemClock;
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

    use super::*;
    use crate::sample::Sample;

    #[test]
    fn a_large_tick_is_not_late_while_connected() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let broker = listener.local_addr().expect("an address").to_string();
        let config = ClientConfig::new(vec![broker], "p1.1");
        let link = ProducerLink::new(config, 1, SystemClock::shared());
        let mut outbox = Outbox::new(link, "p1", "p1.1".into(), Backlog::new(None));
        outbox.drive();

        let (mut broker, _) = listener.accept().expect("a producer");
        broker.write_all(b"OK\n").expect("written");
        while !outbox.link.is_connected() {
            let socket = outbox.fd().expect("a connection");
            let ready = poll(
                &mut [PollFd::new(socket, PollFlags::POLLIN)],
                PollTimeout::from(200_u8),
            );
            ready.expect("waited");
            outbox.drive();
        }

        // One measurement of 400 running containers produces 3,600 samples. All of them must be sent at once and not
        // marked as late, even though the broker has acknowledged none yet.
        for n in 0..3600_u64 {
            let payload = Sample::new(n, n, "percent").to_json().into_bytes();
            outbox.submit(Record {
                topic: "metrics/docker/p1/web/cpu".to_owned(),
                payload,
            });
        }

        assert_eq!((outbox.in_flight.len(), outbox.backlog.len()), (3600, 0));
        let late = |sent: &&BacklogEntry| sent.record.payload.ends_with(b"\"late\":true}");
        assert_eq!(outbox.in_flight.values().filter(late).count(), 0);
    }
}
