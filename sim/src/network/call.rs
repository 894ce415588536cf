//! Simulates calls between brokers. A call is one message and one answer, and either of them may be lost.

use std::collections::BTreeMap;

use aklight_store::transport::{Envelope, PeerError};
use bytes::Bytes;
use tokio::sync::oneshot;

use super::{Delivery, Inner, Net, note};
use crate::trace::Trace;

type CallResult = Result<Bytes, PeerError>;

/// The calls (requests from one broker to another) that are in progress.
#[derive(Default)]
pub(crate) struct Calls {
    /// The messages and answers in transit, ordered by the time when they are due, then by the time when they were
    /// sent.
    packets: BTreeMap<(u64, u64), Packet>,
    waiting: BTreeMap<u64, Waiting>,
    /// The last answer to each kind of message in each Raft group (a partition or the metadata). Some deliberate bugs
    /// send this old answer again instead of a new answer.
    last_answers: BTreeMap<(u32, u32), Bytes>,
}

struct Waiting {
    from: u64,
    from_life: u32,
    to: u64,
    kind: u32,
    group: u32,
    answer: oneshot::Sender<CallResult>,
}

enum Packet {
    Call { id: u64, message: Envelope },
    CallResult { id: u64, answer: CallResult },
}

impl Inner {
    /// Sends a call (a request to another broker), and returns a receiver for its answer.
    pub(super) fn send_call(
        &mut self,
        message: Envelope,
        now_us: u64,
    ) -> oneshot::Receiver<CallResult> {
        let (answer, waiting) = oneshot::channel();
        let (from, to, kind, group) = (message.from, message.to, message.kind, message.group);
        let id = self.new_id();
        let Some(from_life) = self.life(from) else { return waiting };
        self.calls.waiting.insert(id, Waiting { from, from_life, to, kind, group, answer });
        let link = self.link(from, to);
        if self.plants.replays(kind)
            && self.dice.once_in(4)
            && let Some(answer) = self.calls.last_answers.get(&(kind, group)).cloned()
        {
            let due_us = now_us + self.delay_us(from, to);
            self.put(due_us, Packet::CallResult { id, answer: Ok(answer) });
            return waiting;
        }
        if link.loses(&mut self.dice) {
            self.carried.lost += 1;
            return waiting;
        }
        if link.doubles(&mut self.dice) {
            self.carried.doubled += 1;
            let due_us = now_us + self.delay_us(from, to);
            self.put(due_us, Packet::Call { id, message: message.clone() });
        }
        let due_us = now_us + self.delay_us(from, to);
        self.put(due_us, Packet::Call { id, message });
        waiting
    }

    fn put(&mut self, due_us: u64, packet: Packet) {
        let order = self.new_id();
        self.calls.packets.insert((due_us, order), packet);
    }

    /// Delivers the answers that are due now, and returns the calls that are due.
    pub(super) fn step_calls(&mut self, now_us: u64, trace: &Trace) -> Vec<Delivery> {
        self.calls.waiting.retain(|_, waiting| !waiting.answer.is_closed());
        let later = self.calls.packets.split_off(&(now_us + 1, 0));
        let due = std::mem::replace(&mut self.calls.packets, later);
        let mut deliveries = Vec::new();
        for ((due_us, order), packet) in due {
            if self.is_stopped(self.receiver(&packet)) {
                // The receiving broker is stopped (SIGSTOP). The message keeps its position in the queue until the
                // broker continues, as it would in the kernel's buffer.
                self.calls.packets.insert((due_us, order), packet);
                continue;
            }
            match packet {
                Packet::Call { id, message } => {
                    deliveries.extend(self.arrive(id, message, now_us, trace));
                }
                Packet::CallResult { id, answer } => self.arrive_back(id, answer, trace),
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
    ) -> Option<Delivery> {
        let (from, to) = (message.from, message.to);
        if self.link(from, to).is_cut {
            self.carried.lost += 1;
            return None;
        }
        if !self.stations.contains_key(&to) {
            // The broker is down, so its port refuses the connection.
            let refused = PeerError::Unreachable("connection refused".to_owned());
            self.answer_call(id, Err(refused), now_us);
            return None;
        }
        note(trace, "call", &message);
        self.carried.arrived += 1;
        Some(Delivery::Call { id, to, message })
    }

    /// Sends the answer to call `id` back to the calling broker.
    fn answer_call(&mut self, id: u64, answer: CallResult, now_us: u64) {
        let Some(waiting) = self.calls.waiting.get(&id) else { return };
        let (from, to, key) = (waiting.from, waiting.to, (waiting.kind, waiting.group));
        if let Ok(bytes) = &answer
            && self.plants.replays(key.0)
        {
            self.calls.last_answers.insert(key, bytes.clone());
        }
        if self.link(to, from).loses(&mut self.dice) {
            self.carried.lost += 1;
            return;
        }
        let due_us = now_us + self.delay_us(to, from);
        self.put(due_us, Packet::CallResult { id, answer });
    }

    fn arrive_back(&mut self, id: u64, answer: CallResult, trace: &Trace) {
        let Some(waiting) = self.calls.waiting.get(&id) else { return };
        if self.link(waiting.to, waiting.from).is_cut {
            self.carried.lost += 1;
            return;
        }
        let Some(waiting) = self.calls.waiting.remove(&id) else { return };
        if self.life(waiting.from) != Some(waiting.from_life) {
            return;
        }
        let digest = match &answer {
            Ok(bytes) => u64::from(crc32c::crc32c(bytes)),
            Err(_) => 1,
        };
        trace.note("answer", &[waiting.from, waiting.to, u64::from(waiting.kind), digest]);
        // The send fails if the caller no longer waits for the answer.
        let _ = waiting.answer.send(answer);
    }
}

impl Net {
    /// Gives a call to the broker that receives it.
    pub(super) fn hand_over(&self, id: u64, to: u64, message: Envelope) {
        let Some((runtime, handler)) = self.station(to) else { return };
        let net = self.clone();
        let life = self.inner.lock().life(to);
        runtime.spawn(async move {
            let answer = handler.call(message).await;
            let mut inner = net.inner.lock();
            if inner.life(to) == life {
                let now_us = net.trace.now_us();
                inner.answer_call(id, answer, now_us);
            }
        });
    }
}
