//! Simulates calls between brokers. A call is one message and one response, and either of them may be lost.

use std::collections::BTreeMap;

use aklight_store::transport::{Envelope, PeerError};
use bytes::Bytes;
use tokio::sync::oneshot;

use super::{InboundRpc, NetworkState, SimNetwork, trace_message};
use crate::injected_bugs::{InjectedBug, without_last_commit};
use crate::trace::Trace;

type CallResult = Result<Bytes, PeerError>;

/// The calls that are in progress.
#[derive(Default)]
pub(crate) struct InFlightCalls {
    /// The messages and responses in transit, ordered by arrival time, then by send order.
    packets: BTreeMap<(u64, u64), Packet>,
    waiting: BTreeMap<u64, PendingCall>,
    /// The last response to each kind of message in each Raft group. Some injected bugs replay it.
    last_responses: BTreeMap<(u32, u32), Bytes>,
}

struct PendingCall {
    from: u64,
    from_incarnation: u32,
    to: u64,
    kind: u32,
    group: u32,
    /// Whether an injected bug replays the responses to such calls.
    is_replayed: bool,
    response: oneshot::Sender<CallResult>,
}

enum Packet {
    Call { id: u64, message: Envelope },
    CallResult { id: u64, response: CallResult },
}

impl NetworkState {
    /// Sends a call, and returns a receiver for its response.
    pub(super) fn send_call(
        &mut self,
        mut message: Envelope,
        now_us: u64,
    ) -> oneshot::Receiver<CallResult> {
        if self.bug == Some(InjectedBug::CommitAsAbort) {
            message.body = without_last_commit(&message.body).unwrap_or(message.body);
        }
        let is_replayed = self.bug.is_some_and(|bug| bug.replays(&message));
        let (response, receiver) = oneshot::channel();
        let from = message.from;
        let to = message.to;
        let kind = message.kind;
        let group = message.group;
        let id = self.new_id();
        let Some(from_incarnation) = self.incarnation(from) else {
            return receiver;
        };

        self.calls.waiting.insert(
            id,
            PendingCall {
                from,
                from_incarnation,
                to,
                kind,
                group,
                is_replayed,
                response,
            },
        );

        let link = self.link(from, to);
        if is_replayed
            && self.rng.one_in(4)
            && let Some(response) = self.calls.last_responses.get(&(kind, group)).cloned()
        {
            let arrival_us = now_us + self.delay_us(from, to);
            self.enqueue(
                arrival_us,
                Packet::CallResult {
                    id,
                    response: Ok(response),
                },
            );
            return receiver;
        }

        if link.drops(&mut self.rng) {
            self.stats.lost += 1;
            return receiver;
        }

        if link.duplicates(&mut self.rng) {
            self.stats.duplicated += 1;
            let arrival_us = now_us + self.delay_us(from, to);
            self.enqueue(
                arrival_us,
                Packet::Call {
                    id,
                    message: message.clone(),
                },
            );
        }

        let arrival_us = now_us + self.delay_us(from, to);
        self.enqueue(arrival_us, Packet::Call { id, message });
        receiver
    }

    fn enqueue(&mut self, arrival_us: u64, packet: Packet) {
        let order = self.new_id();
        self.calls.packets.insert((arrival_us, order), packet);
    }

    /// Delivers the responses that have arrived, and returns the calls that have arrived.
    pub(super) fn step_calls(&mut self, now_us: u64, trace: &Trace) -> Vec<InboundRpc> {
        self.calls
            .waiting
            .retain(|_, waiting| !waiting.response.is_closed());
        let later = self.calls.packets.split_off(&(now_us + 1, 0));
        let arrived = std::mem::replace(&mut self.calls.packets, later);
        let mut deliveries = Vec::new();
        for ((arrival_us, order), packet) in arrived {
            if self.is_paused(self.receiver(&packet)) {
                // The receiving broker is paused (SIGSTOP). The message keeps its position in the queue until the
                // broker continues, as it would in the kernel's buffer.
                self.calls.packets.insert((arrival_us, order), packet);
                continue;
            }
            match packet {
                Packet::Call { id, message } => {
                    deliveries.extend(self.arrive(id, message, now_us, trace));
                }
                Packet::CallResult { id, response } => self.deliver_response(id, response, trace),
            }
        }
        deliveries
    }

    fn receiver(&self, packet: &Packet) -> u64 {
        match packet {
            Packet::Call { message, .. } => message.to,
            Packet::CallResult { id, .. } => self.calls.waiting.get(id).map_or(0, |w| w.from),
        }
    }

    fn arrive(
        &mut self,
        id: u64,
        message: Envelope,
        now_us: u64,
        trace: &Trace,
    ) -> Option<InboundRpc> {
        let from = message.from;
        let to = message.to;
        if self.link(from, to).is_cut {
            self.stats.lost += 1;
            return None;
        }
        if !self.endpoints.contains_key(&to) {
            // The broker is down, so its port refuses the connection.
            let refused = PeerError::Unreachable("connection refused".to_owned());
            self.send_response(id, Err(refused), now_us);
            return None;
        }
        trace_message(trace, "call", &message);
        Some(InboundRpc::Call { id, to, message })
    }

    /// Sends the response to call `id` back to the calling broker.
    fn send_response(&mut self, id: u64, response: CallResult, now_us: u64) {
        let Some(waiting) = self.calls.waiting.get(&id) else {
            return;
        };
        let from = waiting.from;
        let to = waiting.to;
        let key = (waiting.kind, waiting.group);
        if let Ok(bytes) = &response
            && waiting.is_replayed
        {
            self.calls.last_responses.insert(key, bytes.clone());
        }

        if self.link(to, from).drops(&mut self.rng) {
            self.stats.lost += 1;
            return;
        }
        let arrival_us = now_us + self.delay_us(to, from);
        self.enqueue(arrival_us, Packet::CallResult { id, response });
    }

    fn deliver_response(&mut self, id: u64, response: CallResult, trace: &Trace) {
        let Some(waiting) = self.calls.waiting.get(&id) else {
            return;
        };
        if self.link(waiting.to, waiting.from).is_cut {
            self.stats.lost += 1;
            return;
        }
        let Some(waiting) = self.calls.waiting.remove(&id) else {
            return;
        };
        if self.incarnation(waiting.from) != Some(waiting.from_incarnation) {
            return;
        }

        let digest = response
            .as_ref()
            .map_or(1, |bytes| u64::from(crc32c::crc32c(bytes)));
        trace.record(
            "response",
            &[waiting.from, waiting.to, u64::from(waiting.kind), digest],
        );
        // The send fails if the caller no longer waits for the response.
        let _ = waiting.response.send(response);
    }
}

impl SimNetwork {
    /// Dispatches a call to the receiving broker.
    pub(super) fn dispatch_call(&self, id: u64, to: u64, message: Envelope) {
        let Some((runtime, handler)) = self.endpoint(to) else {
            return;
        };
        let net = self.clone();
        let incarnation = self.inner.lock().incarnation(to);
        runtime.spawn(async move {
            let response = handler.call(message).await;
            let mut inner = net.inner.lock();
            if inner.incarnation(to) == incarnation {
                let now_us = net.trace.now_us();
                inner.send_response(id, response, now_us);
            }
        });
    }
}
