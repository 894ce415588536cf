//! The outbox: keeps every sample until a broker has stored it or refused it permanently.
//!
//! If a broker is connected and no older sample waits, a new sample is passed to the link (the connection to the
//! broker) at once. Otherwise, the sample is marked as late and waits in the [`crate::backlog`]. Samples get their
//! sequence numbers in the order of their arrival and are sent in that order. The broker therefore receives the samples
//! of a metric in the order in which they were measured.
//!
//! The outbox also keeps the samples that it has passed to the link, until the broker replies. When the connection is
//! lost, the outbox writes these samples to the spool, a folder on disk. The link sends them again after it has
//! reconnected. If this process dies before that, the next process sends them.
//!
//! Each process sends under a producer id of its own, its sender name ([`crate::sender`]). Samples that an earlier
//! process left on disk are sent under that process's name. The link uses one name at a time, and changes to the next
//! when all records under the current name are answered. If a broker refuses a record because its sequence number is
//! too old, another process must be using the same sender name. The outbox then sends that sender's records again under
//! a new name, so that none is lost.
//!
//! Invariant: [`SEQUENCE_WINDOW`] ≥ [`SEGMENT_SPAN_MAX`] + [`IN_FLIGHT_SPAN_MAX`]. So if a sample is
//! sent again after a restart, its sequence number is still recent enough for the broker to detect a
//! duplicate.

use std::collections::BTreeMap;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use aklight_common::client::blocking::{LinkEvent, ProducerLink};
use aklight_common::limits::SEQUENCE_WINDOW;
use aklight_common::wire::{ErrorCode, WireError};
use tracing::{info, warn};

use crate::backlog::{Backlog, Taken};
use crate::outgoing::Outgoing;
use crate::record::Record;
use crate::sample::mark_late;
use crate::sender;
use crate::spool::SEGMENT_SPAN_MAX;

/// A sample is sent only if its sequence number is less than this far ahead of the oldest unanswered sample. Other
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
    /// The unique name under which this process sends its own records. `next_sequence` is the sequence number of the
    /// next record.
    sender: Arc<str>,
    next_sequence: u64,
    /// The producer id under which the connection is currently registered with the broker. It differs from `sender`
    /// while this process sends records that an earlier process left on disk.
    registered: Arc<str>,
    backlog: Backlog,
    in_flight: BTreeMap<u64, InFlight>,
    /// The number of samples that brokers refused permanently.
    refused: u64,
    /// The number of samples that were refused because the producer lacks the permission to write to their topic.
    forbidden: u64,
    is_up: bool,
    /// Whether the number of waiting samples has been logged since a broker last replied.
    late_told: bool,
}

#[derive(Debug)]
struct InFlight {
    record: Outgoing,
    spooled: bool,
}

impl Outbox {
    /// Creates an outbox for the producer `name`, with no samples in flight. `sender` is the producer id with which
    /// `link` was created.
    #[must_use]
    pub fn new(link: ProducerLink, name: &str, sender: Arc<str>, backlog: Backlog) -> Self {
        Self {
            link,
            name: name.to_owned(),
            registered: sender.clone(),
            sender,
            // The sequence numbers continue after the highest one in `backlog`, so that they always increase. This
            // applies even if the records in `backlog` come from earlier runs with other producer ids.
            next_sequence: backlog.last_sequence() + 1,
            backlog,
            in_flight: BTreeMap::new(),
            refused: 0,
            forbidden: 0,
            is_up: false,
            late_told: false,
        }
    }

    /// Sends a sample, or adds it to the waiting samples if it cannot be sent now.
    pub fn submit(&mut self, record: Record) {
        let (sender, sequence) = (self.sender.clone(), self.next_sequence);
        self.next_sequence += 1;
        let key = record.key().to_owned();
        let Record { topic, payload } = record;
        let mut record = Outgoing { sender, sequence, topic, key, payload };
        if self.link.is_connected() && self.backlog.is_empty() && self.has_room(sequence) {
            let Some(refused) = self.hand_over(Taken { record, spooled: false }) else { return };
            record = refused.record;
        }
        mark_late(&mut record.payload);
        self.backlog.push(record);
    }

    /// Handles the events of the connection to the broker, and sends as many records as possible without waiting.
    pub fn drive(&mut self) {
        for event in self.link.drive() {
            match event {
                LinkEvent::Connected { .. } => self.connected(),
                LinkEvent::Disconnected { reason, .. } => {
                    self.disconnected();
                    if reason.contains(ErrorCode::Forbidden.as_str()) {
                        self.replace_foreign_sender();
                    }
                }
                LinkEvent::Stored { sequence, .. } => self.answered(sequence),
                LinkEvent::Refused { error, .. } if error.code == ErrorCode::BadSequence => {
                    self.leave_name();
                }
                LinkEvent::Refused { sequence, error } => {
                    self.refused += 1;
                    self.report(sequence, &error);
                    self.answered(sequence);
                }
            }
        }
        self.send_again();
        self.send_backlog();
    }

    /// Returns the sender name: the unique producer id, `NAME.RANDOM`, under which this process sends its records.
    #[must_use]
    pub fn sender(&self) -> &str {
        &self.sender
    }

    /// Returns the number of samples that brokers refused permanently.
    #[must_use]
    pub fn refused(&self) -> u64 {
        self.refused
    }

    /// Returns the file descriptor of the connection to the broker, and whether to poll it for writing too.
    #[must_use]
    pub fn fd(&self) -> Option<(BorrowedFd<'_>, bool)> {
        self.link.fd().map(|fd| (fd, self.link.wants_write()))
    }

    /// Returns when [`Self::drive`] must be called even if no data arrives, in monotonic milliseconds.
    #[must_use]
    pub fn next_wake_ms(&self) -> Option<u64> {
        self.link.next_wake_ms()
    }

    /// Whether there is nothing to send now, either because all records are answered or because no broker is
    /// connected.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        !self.link.is_connected() || (self.in_flight.is_empty() && self.backlog.is_empty())
    }

    /// Writes the unanswered records to disk, for the next process.
    pub fn close(&mut self) {
        let lost = self.keep_in_flight() + self.backlog.in_memory();
        let lost = lost + self.backlog.take_lost();
        if lost > 0 {
            warn!("{lost} samples are lost: no broker accepted them, and no spool had room");
        }
    }

    /// Logs the numbers of lost and waiting samples after a broker has been connected. The connection itself is logged
    /// by [`ProducerLink`].
    fn connected(&mut self) {
        // Samples may have been dropped while there was no connection. Their count is final now, so it is logged.
        let lost = self.backlog.take_lost();
        if lost > 0 {
            warn!("{lost} samples were lost while no broker accepted them: there was no more room");
        }
        let late = self.backlog.len();
        if late > 0 && !self.late_told {
            info!("late samples to send: {late}");
            self.late_told = true;
        }
        self.is_up = true;
    }

    /// Logs a sample that a broker has refused permanently. If the producer may not write to a topic, every sample of
    /// that topic is refused. Such refusals are therefore logged only each time their count has doubled.
    fn report(&mut self, sequence: u64, error: &WireError) {
        if error.code != ErrorCode::Forbidden {
            return warn!("the broker refused sample {sequence} for good: {error}");
        }
        self.forbidden += 1;
        let count = self.forbidden;
        if count.is_power_of_two() {
            warn!("the broker refused sample {sequence} for good ({count} so far): {error}");
        }
    }

    fn disconnected(&mut self) {
        if self.is_up {
            self.keep_in_flight();
        }
        self.is_up = false;
    }

    fn answered(&mut self, sequence: u64) {
        self.late_told = false;
        if let Some(InFlight { spooled: true, .. }) = self.in_flight.remove(&sequence) {
            self.backlog.done(sequence);
        }
    }

    /// Switches to a new producer id, because another process uses the current id too. All pending records get the new
    /// id. Records that were already sent are sent again, after the outstanding replies have arrived.
    fn leave_name(&mut self) {
        let left = self.registered.clone();
        if !self.in_flight.values().any(|sent| sent.record.sender == left) {
            return;
        }
        let new = sender::draw(&self.name);
        warn!("another producer sends as '{left}' too: this one resends its samples as '{new}'");
        for sent in self.in_flight.values_mut() {
            sent.record.sender = new.clone();
        }
        self.backlog.hand_over(&left, &new);
        if self.sender == left {
            self.sender = new;
        }
    }

    /// Gives this process's id to spooled records that a producer of another name has left, after a broker has refused
    /// their id. The key may be valid for the present name only, and these records would then block all later ones.
    fn replace_foreign_sender(&mut self) {
        let (foreign, own) = (self.registered.clone(), self.sender.clone());
        let has_own_name = foreign.rsplit_once('.').is_some_and(|(name, _)| name == self.name);
        if foreign == own
            || has_own_name
            || self.link.is_connected()
            || self.link.rename(&own).is_err()
        {
            return;
        }
        warn!(
            "the key does not allow '{foreign}', the id of spooled samples: they are sent as '{own}'"
        );
        self.in_flight.values_mut().for_each(|sent| sent.record.sender = own.clone());
        self.backlog.hand_over(&foreign, &own);
        self.registered = own;
    }

    fn send_again(&mut self) {
        let Some((_, first)) = self.in_flight.first_key_value() else { return };
        let sender = first.record.sender.clone();
        if sender == self.registered || self.link.unanswered() > 0 || !self.register(&sender) {
            return;
        }
        for sent in self.in_flight.values() {
            let Outgoing { sequence, topic, key, payload, .. } = &sent.record;
            let sent = self.link.send_with(*sequence, topic, key.as_bytes(), payload);
            debug_assert!(sent.is_ok(), "the link had room for all of them before");
        }
    }

    /// Changes the sender name that the connection to the broker uses. Returns false if that is not possible now.
    fn register(&mut self, sender: &Arc<str>) -> bool {
        if !self.link.is_connected() || self.link.rename(sender).is_err() {
            return false;
        }
        self.registered = sender.clone();
        true
    }

    fn send_backlog(&mut self) {
        while self.link.is_connected()
            && let Some(taken) = self.backlog.take_oldest()
        {
            let refused = if self.has_room(taken.record.sequence) {
                self.hand_over(taken)
            } else {
                Some(taken)
            };
            if let Some(refused) = refused {
                self.backlog.put_back(refused);
                return;
            }
        }
    }

    fn has_room(&self, sequence: u64) -> bool {
        let oldest = self.in_flight.first_key_value();
        oldest.is_none_or(|(oldest, _)| sequence - oldest < IN_FLIGHT_SPAN_MAX)
    }

    /// Passes a sample to the connection to the broker. Returns the sample if the connection cannot accept it now.
    fn hand_over(&mut self, taken: Taken) -> Option<Taken> {
        let Outgoing { sender, sequence, topic, key, payload } = &taken.record;
        if *sender != self.registered && (!self.in_flight.is_empty() || !self.register(sender)) {
            return Some(taken);
        }
        if self.link.send_with(*sequence, topic, key.as_bytes(), payload).is_err() {
            return Some(taken);
        }
        let Taken { record, spooled } = taken;
        self.in_flight.insert(record.sequence, InFlight { record, spooled });
        None
    }

    /// Saves the sent but unanswered samples in the spool (a folder on disk), unless they are already there.
    /// Returns the number of samples that could not be written.
    fn keep_in_flight(&mut self) -> u64 {
        let unkept: Vec<Outgoing> = self
            .in_flight
            .values()
            .filter(|sent| !sent.spooled)
            .map(|sent| sent.record.clone())
            .collect();
        if unkept.is_empty() {
            return 0;
        }
        if !self.backlog.keep_sent(&unkept) {
            return unkept.len() as u64;
        }
        self.in_flight.values_mut().for_each(|sent| sent.spooled = true);
        0
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::TcpListener;

    use aklight_common::client::ClientConfig;
    use aklight_common::clock::SystemClock;
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

    use super::*;
    use crate::sample::Sample;

    #[test]
    fn a_large_tick_is_not_late_while_a_broker_is_there() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let broker = listener.local_addr().expect("an address").to_string();
        let config = ClientConfig::new(vec![broker], "p1.1");
        let link = ProducerLink::new(config, 1, SystemClock::shared());
        let mut outbox = Outbox::new(link, "p1", "p1.1".into(), Backlog::new(None));
        outbox.drive();
        let (mut broker, _) = listener.accept().expect("a producer");
        broker.write_all(b"OK\n").expect("written");
        while !outbox.link.is_connected() {
            let (socket, _) = outbox.fd().expect("a connection");
            let ready =
                poll(&mut [PollFd::new(socket, PollFlags::POLLIN)], PollTimeout::from(200_u8));
            ready.expect("waited");
            outbox.drive();
        }
        // One measurement of 400 running containers produces 3,600 samples. All of them must be sent at once and not
        // marked as late, even though the broker has acknowledged none yet.
        for n in 0..3600_u64 {
            let payload = Sample::new(n, n, "percent").to_json().into_bytes();
            outbox.submit(Record { topic: "metrics/docker/p1/web/cpu".to_owned(), payload });
        }
        assert_eq!((outbox.in_flight.len(), outbox.backlog.len()), (3600, 0));
        let late = |sent: &&InFlight| sent.record.payload.ends_with(b"\"late\":true}");
        assert_eq!(outbox.in_flight.values().filter(late).count(), 0);
    }
}
