//! The simulated network between brokers.
//!
//! A message waits in a queue until it is due. Then the simulation gives it to the receiver, in a task on the
//! receiver's own runtime. Messages move only when the simulation calls [`Net::step`].
//!
//! ```text
//! sender ── SimTransport ──▶ Inner { calls, streams } ──── step ──▶ receiver's PeerHandler
//!    ▲                            │        ▲                                │
//!    └─────────── step ───────────┘        └───────────── answer ───────────┘
//! ```
//!
//! A *call* is one message and one answer. Either may be lost, duplicated, delayed, or overtaken by another message; a
//! call that is lost ends when its sender's timeout expires. A *stream* behaves as a TCP connection over the same
//! links: its messages arrive complete and in order, or the stream breaks. A late message delays the messages after it.
//! A cut link holds the stream up, and after a while each end decides, at its own time, that the other end is gone.
//!
//! A broker that is stopped (SIGSTOP) receives nothing: messages wait in the kernel's buffers until the broker
//! continues. A dead broker refuses connections. Each link has one direction, so a network partition may also affect
//! one direction only.
//!
//! Left out: bandwidth, and the connections of clients (`crate::client`).

mod call;
mod link;
mod pipe;
mod stream;
mod transport;

use std::collections::BTreeMap;
use std::sync::Arc;

use aklight_store::transport::{Envelope, PeerHandler};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::dice::Dice;
use crate::plants::Plants;
use crate::trace::Trace;
use call::Calls;
use stream::Streams;

pub use link::Link;
pub use transport::SimTransport;

/// The minimum delay of a message, in microseconds. It is one step (tick) of the simulation, so that the order in which
/// brokers run within a step does not matter.
const DELAY_US_MIN: u64 = 1000;

/// The network. Clones share it.
#[derive(Clone)]
pub struct Net {
    inner: Arc<Mutex<Inner>>,
    trace: Trace,
}

/// A running broker that the network can reach.
pub(crate) struct Station {
    life: u32,
    is_stopped: bool,
    runtime: Handle,
    handler: Arc<dyn PeerHandler>,
}

/// Statistics of the network: counts of successful and failed deliveries.
#[derive(Debug, Clone, Copy, Default)]
pub struct Carried {
    /// The number of messages that arrived.
    pub arrived: u64,
    /// The number of calls or answers that were lost.
    pub lost: u64,
    /// The number of calls that arrived twice.
    pub doubled: u64,
    /// The number of streams that broke.
    pub broken: u64,
    /// The number of streams that were opened to send a snapshot.
    pub snapshots: u64,
}

pub(crate) struct Inner {
    dice: Dice,
    links: BTreeMap<(u64, u64), Link>,
    stations: BTreeMap<u64, Station>,
    lives: BTreeMap<u64, u32>,
    calls: Calls,
    streams: Streams,
    carried: Carried,
    plants: Plants,
    next_id: u64,
}

/// A message or stream that is due. The simulation delivers it after it has released all locks, because the delivery
/// may run code of brokers.
pub(crate) enum Delivery {
    Call { id: u64, to: u64, message: Envelope },
    Stream(stream::Opened),
}

impl Net {
    /// Returns a network that delivers every message.
    #[must_use]
    pub fn new(seed: u64, trace: Trace, plants: Plants) -> Self {
        let inner = Inner {
            dice: Dice::named(seed, "network"),
            links: BTreeMap::new(),
            stations: BTreeMap::new(),
            lives: BTreeMap::new(),
            calls: Calls::default(),
            streams: Streams::default(),
            carried: Carried::default(),
            plants,
            next_id: 0,
        };
        Self { inner: Arc::new(Mutex::new(inner)), trace }
    }

    /// Adds a broker that is up and accepts messages. Returns how many times the broker has been started so far.
    pub fn join(&self, broker: u64, runtime: Handle, handler: Arc<dyn PeerHandler>) -> u32 {
        let mut inner = self.inner.lock();
        let life = inner.lives.entry(broker).or_default();
        *life += 1;
        let life = *life;
        inner.stations.insert(broker, Station { life, is_stopped: false, runtime, handler });
        life
    }

    /// Removes a broker that has died. Its connections break, and the other brokers notice the break a little
    /// later.
    pub fn leave(&self, broker: u64) {
        let gone = {
            let mut inner = self.inner.lock();
            let gone = inner.stations.remove(&broker);
            let now_us = self.trace.now_us();
            inner.break_streams_of(broker, now_us);
            gone
        };
        // `gone`, the broker's entry in `stations`, is dropped only after the lock is released. It may hold streams,
        // and dropping a stream takes the same lock.
        drop(gone);
    }

    /// Marks a broker as paused (as by SIGSTOP) or as running again. A paused broker receives no messages.
    pub fn stop(&self, broker: u64, is_stopped: bool) {
        if let Some(station) = self.inner.lock().stations.get_mut(&broker) {
            station.is_stopped = is_stopped;
        }
    }

    /// Sets the properties of the link from one broker to another.
    pub fn set_link(&self, from: u64, to: u64, link: Link) {
        self.inner.lock().links.insert((from, to), link);
    }

    /// Sets the properties of all links.
    pub fn set_links(&self, link: &Link) {
        let mut inner = self.inner.lock();
        inner.links.values_mut().for_each(|each| *each = link.clone());
    }

    /// Returns the properties of the link from one broker to another.
    #[must_use]
    pub fn link(&self, from: u64, to: u64) -> Link {
        self.inner.lock().link(from, to)
    }

    /// Returns how many messages have arrived, been lost or been duplicated so far, and how many streams broke.
    #[must_use]
    pub fn carried(&self) -> Carried {
        self.inner.lock().carried
    }

    /// Returns the transport for a broker's messages.
    #[must_use]
    pub fn transport(&self, from: u64) -> Arc<SimTransport> {
        Arc::new(SimTransport::new(self.clone(), from))
    }

    /// Delivers the messages that are due.
    pub fn step(&self) {
        let now_us = self.trace.now_us();
        let due = {
            let mut inner = self.inner.lock();
            let mut due = inner.step_calls(now_us, &self.trace);
            due.extend(inner.step_streams(now_us, &self.trace));
            due
        };
        for delivery in due {
            match delivery {
                Delivery::Call { id, to, message } => self.hand_over(id, to, message),
                Delivery::Stream(opened) => self.serve(opened),
            }
        }
    }

    fn station(&self, broker: u64) -> Option<(Handle, Arc<dyn PeerHandler>)> {
        let inner = self.inner.lock();
        let station = inner.stations.get(&broker)?;
        Some((station.runtime.clone(), station.handler.clone()))
    }
}

impl Inner {
    fn link(&self, from: u64, to: u64) -> Link {
        self.links.get(&(from, to)).cloned().unwrap_or_default()
    }

    fn delay_us(&mut self, from: u64, to: u64) -> u64 {
        let link = self.link(from, to);
        link.delay_us(&mut self.dice).max(DELAY_US_MIN)
    }

    fn is_stopped(&self, broker: u64) -> bool {
        self.stations.get(&broker).is_some_and(|station| station.is_stopped)
    }

    fn life(&self, broker: u64) -> Option<u32> {
        self.stations.get(&broker).map(|station| station.life)
    }

    fn new_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }
}

/// Records a message between brokers in the simulation's trace of events.
fn note(trace: &Trace, what: &str, message: &Envelope) {
    let digest = u64::from(crc32c::crc32c(&message.body));
    let numbers = [message.from, message.to, u64::from(message.group), u64::from(message.kind)];
    let [from, to, group, kind] = numbers;
    trace.note(what, &[from, to, group, kind, message.body.len() as u64, digest]);
}

#[cfg(test)]
mod tests;
