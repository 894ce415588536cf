//! The simulated network between brokers.
//!
//! A message waits in a queue until its arrival time. Then the simulation dispatches it to the receiver, in a task on
//! the receiver's own runtime. Messages move only when the simulation calls [`SimNetwork::step`].
//!
//! ```text
//! sender ── SimTransport ──▶ NetworkState: in transit ──── step ──▶ receiver's PeerHandler
//!    ▲                            │        ▲                                │
//!    └─────────── step ───────────┘        └──────────── response ──────────┘
//! ```
//!
//! A *call* is one message and one response. Either may be lost, duplicated, delayed, or overtaken by another message;
//! a call that is lost ends when its sender's timeout expires. A *stream* behaves as a TCP connection over the same
//! links: its messages arrive complete and in order, or the stream breaks. A late message delays the messages after it.
//! A cut link stalls the stream, and after a while each end times out independently.
//!
//! A broker that is paused (SIGSTOP) receives nothing: messages wait in the kernel's buffers until the broker
//! continues. A dead broker refuses connections. Each link has one direction, so a network partition may also affect
//! one direction only.
//!
//! Left out: bandwidth, and the connections of clients (`crate::client`).

mod call;
mod link;
mod pipe;
mod stream;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use aklight_store::transport::{
    Envelope, Peer, PeerError, PeerHandler, PeerTransport, ResponseStream, RpcKind,
};
use bytes::Bytes;
use call::InFlightCalls;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
pub use link::Link;
use parking_lot::Mutex;
use stream::PeerStream;
use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::injected_bugs::InjectedBug;
use crate::rng::SeededRng;
use crate::trace::Trace;

/// The minimum delay of a message, in microseconds. It is one tick of the simulation, so that the order in which
/// brokers run within a tick does not matter.
const DELAY_US_MIN: u64 = 1000;

/// The network. Clones share it.
#[derive(Clone)]
pub struct SimNetwork {
    inner: Arc<Mutex<NetworkState>>,
    trace: Trace,
}

/// A running broker that the network can reach.
pub(crate) struct Endpoint {
    incarnation: u32,
    is_paused: bool,
    runtime: Handle,
    handler: Arc<dyn PeerHandler>,
}

/// The counters of the network.
#[derive(Debug, Clone, Copy, Default)]
pub struct NetworkStats {
    /// The number of calls or responses that were lost.
    pub lost: u64,
    /// The number of calls that arrived twice.
    pub duplicated: u64,
    /// The number of streams that were opened to send a snapshot.
    pub snapshots: u64,
}

pub(crate) struct NetworkState {
    rng: SeededRng,
    links: BTreeMap<(u64, u64), Link>,
    endpoints: BTreeMap<u64, Endpoint>,
    incarnations: BTreeMap<u64, u32>,
    calls: InFlightCalls,
    streams: BTreeMap<u64, PeerStream>,
    stats: NetworkStats,
    bug: Option<InjectedBug>,
    next_id: u64,
}

/// A call or stream that has arrived. The simulation delivers it after it has released all locks, because the delivery
/// may run code of brokers.
pub(crate) enum InboundRpc {
    Call { id: u64, to: u64, message: Envelope },
    Stream(stream::OpenedStream),
}

impl SimNetwork {
    /// Returns a network that delivers every message.
    pub fn new(seed: u64, trace: Trace, bug: Option<InjectedBug>) -> Self {
        let inner = NetworkState {
            rng: SeededRng::for_component(seed, "network"),
            links: BTreeMap::new(),
            endpoints: BTreeMap::new(),
            incarnations: BTreeMap::new(),
            calls: InFlightCalls::default(),
            streams: BTreeMap::new(),
            stats: NetworkStats::default(),
            bug,
            next_id: 0,
        };
        Self {
            inner: Arc::new(Mutex::new(inner)),
            trace,
        }
    }

    /// Adds a broker that is up and accepts messages. Returns the broker's incarnation.
    pub fn join(&self, broker: u64, runtime: Handle, handler: Arc<dyn PeerHandler>) -> u32 {
        let mut inner = self.inner.lock();
        let incarnation = inner.incarnations.entry(broker).or_default();
        *incarnation += 1;
        let incarnation = *incarnation;
        inner.endpoints.insert(
            broker,
            Endpoint {
                incarnation,
                is_paused: false,
                runtime,
                handler,
            },
        );
        incarnation
    }

    /// Removes a broker that has died. Its connections break, and the other brokers notice the break a little
    /// later.
    pub fn leave(&self, broker: u64) {
        let removed = {
            let mut inner = self.inner.lock();
            let removed = inner.endpoints.remove(&broker);
            let now_us = self.trace.now_us();
            inner.break_streams_of(broker, now_us);
            removed
        };
        // `removed`, the broker's entry in `endpoints`, is dropped only after the lock is released. It may hold
        // streams, and dropping a stream takes the same lock.
        drop(removed);
    }

    /// Marks a broker as paused (as by SIGSTOP) or as running again. A paused broker receives no messages.
    pub fn set_paused(&self, broker: u64, is_paused: bool) {
        if let Some(endpoint) = self.inner.lock().endpoints.get_mut(&broker) {
            endpoint.is_paused = is_paused;
        }
    }

    pub fn set_link(&self, from: u64, to: u64, link: Link) {
        self.inner.lock().links.insert((from, to), link);
    }

    /// Sets the properties of all links.
    pub fn set_links(&self, link: &Link) {
        let mut inner = self.inner.lock();
        for existing in inner.links.values_mut() {
            *existing = link.clone();
        }
    }

    pub fn link(&self, from: u64, to: u64) -> Link {
        self.inner.lock().link(from, to)
    }

    pub fn stats(&self) -> NetworkStats {
        self.inner.lock().stats
    }

    pub fn transport(&self, from: u64) -> Arc<SimTransport> {
        Arc::new(SimTransport {
            net: self.clone(),
            from,
        })
    }

    /// Delivers the messages that have arrived.
    pub fn step(&self) {
        let now_us = self.trace.now_us();
        let arrived = {
            let mut inner = self.inner.lock();
            let mut arrived = inner.step_calls(now_us, &self.trace);
            arrived.extend(inner.step_streams(now_us, &self.trace));
            arrived
        };
        for delivery in arrived {
            match delivery {
                InboundRpc::Call { id, to, message } => self.dispatch_call(id, to, message),
                InboundRpc::Stream(opened) => self.serve(opened),
            }
        }
    }

    fn endpoint(&self, broker: u64) -> Option<(Handle, Arc<dyn PeerHandler>)> {
        let inner = self.inner.lock();
        let endpoint = inner.endpoints.get(&broker)?;
        Some((endpoint.runtime.clone(), endpoint.handler.clone()))
    }
}

impl NetworkState {
    fn link(&self, from: u64, to: u64) -> Link {
        self.links.get(&(from, to)).cloned().unwrap_or_default()
    }

    fn delay_us(&mut self, from: u64, to: u64) -> u64 {
        let link = self.link(from, to);
        link.delay_us(&mut self.rng).max(DELAY_US_MIN)
    }

    fn is_paused(&self, broker: u64) -> bool {
        self.endpoints
            .get(&broker)
            .is_some_and(|endpoint| endpoint.is_paused)
    }

    fn incarnation(&self, broker: u64) -> Option<u32> {
        self.endpoints
            .get(&broker)
            .map(|endpoint| endpoint.incarnation)
    }

    fn new_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }
}

/// Records a message between brokers in the simulation's trace of events.
fn trace_message(trace: &Trace, event: &str, message: &Envelope) {
    let digest = u64::from(crc32c::crc32c(&message.body));
    let numbers = [
        message.from,
        message.to,
        u64::from(message.group),
        u64::from(message.kind),
        message.body.len() as u64,
        digest,
    ];
    trace.record(event, &numbers);
}

/// The transport that one broker uses to reach the others.
pub struct SimTransport {
    net: SimNetwork,
    from: u64,
}

impl PeerTransport for SimTransport {
    fn call(
        &self,
        to: &Peer,
        message: Envelope,
        time_limit: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let net = self.net.clone();
        debug_assert_eq!(
            (message.from, message.to),
            (self.from, to.id.0),
            "as addressed"
        );
        async move {
            let waiting = net.inner.lock().send_call(message, net.trace.now_us());
            match timeout(time_limit, waiting).await {
                Ok(Ok(response)) => response,
                Ok(Err(_)) => Err(PeerError::Unreachable("the connection broke".to_owned())),
                Err(_) => Err(PeerError::Unreachable("no response in time".to_owned())),
            }
        }
        .boxed()
    }

    fn stream(
        &self,
        to: &Peer,
        kind: RpcKind,
        messages: BoxStream<'static, Envelope>,
        time_limit: Duration,
    ) -> BoxFuture<'static, Result<ResponseStream, PeerError>> {
        let net = self.net.clone();
        let from = self.from;
        let to = to.id.0;
        async move { net.open_stream(from, to, kind, messages, time_limit).await }.boxed()
    }
}

#[cfg(test)]
mod tests;
