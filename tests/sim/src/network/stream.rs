//! Simulates streams between brokers, which behave as TCP connections. Messages arrive complete and in order. They are
//! stalled while the network is cut, and the stream breaks when one of the two brokers dies or its timeout expires.
//!
//! Each of the two brokers learns of a break at its own time. So the receiver may continue to process records after the
//! sender has learned that their result is unknown. A broker that handles this case incorrectly duplicates or reorders
//! records.

use std::sync::Arc;
use std::time::Duration;

use aklight_store::transport::{Envelope, PeerError, ResponseStream, RpcKind};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream as _, StreamExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use super::pipe::{Pipe, PipeItem};
use super::{InboundRpc, NetworkState, SimNetwork, trace_message};
use crate::injected_bugs::{InjectedBug, ack_for_moved_topic, with_changed_producer};
use crate::trace::Trace;

/// The maximum number of unread messages in each direction of a stream, including the messages in transit.
/// The limit simulates the flow-control window of HTTP/2 and the kernel's buffers.
const WINDOW: usize = 32;

/// The minimum and maximum time that a broker keeps a stream open while the network is cut, in microseconds.
/// The minimum simulates a lost connection that is detected at once. The maximum simulates a keepalive that
/// times out (10 s plus 5 s).
const CUT_TIMEOUT_US: (u64, u64) = (500_000, 15_000_000);

/// The state of one end of a stream: of the sender or of the receiver.
struct StreamEnd {
    is_open: bool,
    /// The time at which this end of the stream learns that the other end has closed or died.
    notified_at_us: Option<u64>,
    timeout_us: u64,
}

pub(super) struct PeerStream {
    from: u64,
    to: u64,
    kind: RpcKind,
    opens_at_us: u64,
    /// Reports to the waiting sender whether the connection was opened.
    connecting: Option<oneshot::Sender<Result<(), PeerError>>>,
    /// The channel from which the receiver reads the messages. The receiver takes it when the stream opens.
    messages: Option<mpsc::UnboundedReceiver<(Envelope, OwnedSemaphorePermit)>>,
    forward: Pipe<Envelope>,
    backward: Pipe<Result<Bytes, PeerError>>,
    sender: StreamEnd,
    receiver: StreamEnd,
    serving: Option<AbortHandle>,
    cut_since_us: Option<u64>,
}

/// A newly opened stream, ready to be passed to the receiving broker.
pub(crate) struct OpenedStream {
    id: u64,
    to: u64,
    messages: BoxStream<'static, Envelope>,
}

impl StreamEnd {
    fn new(timeout_us: u64) -> Self {
        Self {
            is_open: true,
            notified_at_us: None,
            timeout_us,
        }
    }

    fn notify(&mut self, at_us: u64) {
        self.notified_at_us = Some(
            self.notified_at_us
                .map_or(at_us, |notified| notified.min(at_us)),
        );
    }
}

/// The sender's handle of a stream. Dropping it closes the stream.
struct StreamGuard {
    net: SimNetwork,
    id: u64,
    pump: Option<AbortHandle>,
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        if let Some(pump) = &self.pump {
            pump.abort();
        }
        let now_us = self.net.trace.now_us();
        self.net.inner.lock().close_sender(self.id, now_us);
    }
}

impl SimNetwork {
    /// Opens a stream: see `PeerTransport::stream`.
    pub(super) async fn open_stream(
        &self,
        from: u64,
        to: u64,
        kind: RpcKind,
        messages: BoxStream<'static, Envelope>,
        time_limit: Duration,
    ) -> Result<ResponseStream, PeerError> {
        let (responses_tx, responses) = mpsc::unbounded_channel();
        let (connecting, connected) = oneshot::channel();
        let now_us = self.trace.now_us();
        let id = self
            .inner
            .lock()
            .new_stream(from, to, kind, now_us, connecting, responses_tx);
        let mut guard = StreamGuard {
            net: self.clone(),
            id,
            pump: None,
        };
        match timeout(time_limit, connected).await {
            Ok(Ok(connected)) => connected?,
            Ok(Err(_)) | Err(_) => {
                return Err(PeerError::Unreachable("no connection in time".to_owned()));
            }
        }

        let pump = tokio::spawn(pump(self.clone(), id, messages));
        guard.pump = Some(pump.abort_handle());
        let state = Some((responses, guard));
        let responses = stream::unfold(state, |state| async move {
            let (mut responses, guard): (mpsc::UnboundedReceiver<_>, StreamGuard) = state?;
            let (response, permit): (Result<Bytes, PeerError>, OwnedSemaphorePermit) =
                responses.recv().await?;
            drop(permit);
            let next = response.is_ok().then_some((responses, guard));
            Some((response, next))
        });
        Ok(responses.boxed())
    }

    /// Passes a newly opened stream to the receiving broker.
    pub(super) fn serve(&self, opened: OpenedStream) {
        let OpenedStream { id, to, messages } = opened;
        let Some((runtime, handler)) = self.endpoint(to) else {
            return;
        };

        let net = self.clone();
        let serving = runtime.spawn(async move {
            let mut responses = handler.stream(messages);
            let window = Arc::new(Semaphore::new(WINDOW));
            while let Ok(permit) = window.clone().acquire_owned().await {
                let Some(response) = responses.next().await else {
                    break;
                };
                let is_last = response.is_err();
                let now_us = net.trace.now_us();
                if !net
                    .inner
                    .lock()
                    .send_backward(id, PipeItem::Data(response, permit), now_us)
                    || is_last
                {
                    break;
                }
            }
            let now_us = net.trace.now_us();
            net.inner.lock().send_backward(id, PipeItem::End, now_us);
        });
        let mut inner = self.inner.lock();
        if let Some(stream) = inner.streams.get_mut(&id) {
            stream.serving = Some(serving.abort_handle());
        }
    }
}

/// Sends `messages` through the simulated stream `id`, with at most `WINDOW` of them in transit.
async fn pump(net: SimNetwork, id: u64, mut messages: BoxStream<'static, Envelope>) {
    let window = Arc::new(Semaphore::new(WINDOW));
    while let Ok(permit) = window.clone().acquire_owned().await {
        let Some(mut message) = messages.next().await else {
            break;
        };
        net.inner.lock().change_move_producer(&mut message);
        let now_us = net.trace.now_us();
        if !net
            .inner
            .lock()
            .send_forward(id, PipeItem::Data(message, permit), now_us)
        {
            return;
        }
    }
    let now_us = net.trace.now_us();
    net.inner.lock().send_forward(id, PipeItem::End, now_us);
}

impl NetworkState {
    fn new_stream(
        &mut self,
        from: u64,
        to: u64,
        kind: RpcKind,
        now_us: u64,
        connecting: oneshot::Sender<Result<(), PeerError>>,
        responses: mpsc::UnboundedSender<(Result<Bytes, PeerError>, OwnedSemaphorePermit)>,
    ) -> u64 {
        let id = self.new_id();
        let opens_at_us = now_us + self.delay_us(from, to);
        let (messages_tx, messages) = mpsc::unbounded_channel();
        let new_end = |inner: &mut Self| {
            StreamEnd::new(inner.rng.between(CUT_TIMEOUT_US.0, CUT_TIMEOUT_US.1))
        };
        let sender = new_end(self);
        let receiver = new_end(self);
        let stream = PeerStream {
            from,
            to,
            kind,
            opens_at_us,
            connecting: Some(connecting),
            messages: Some(messages),
            forward: Pipe::new(messages_tx),
            backward: Pipe::new(responses),
            sender,
            receiver,
            serving: None,
            cut_since_us: None,
        };
        self.streams.insert(id, stream);
        id
    }

    /// Injects the bug `non-idempotent-moves`: changes the producer id of messages that move between queues,
    /// so that the receiver cannot detect duplicates.
    fn change_move_producer(&mut self, message: &mut Envelope) {
        if self.bug == Some(InjectedBug::NonIdempotentMoves)
            && message.kind == RpcKind::Produce as u32
        {
            let mark = b'a' + u8::try_from(self.rng.below(26)).unwrap_or(0);
            message.body = with_changed_producer(&message.body, mark);
        }
    }

    fn send_forward(&mut self, id: u64, item: PipeItem<Envelope>, now_us: u64) -> bool {
        let Some((from, to)) = self.streams.get(&id).map(|s| (s.from, s.to)) else {
            return false;
        };
        let arrival_us = now_us + self.delay_us(from, to);
        let swaps = self.bug == Some(InjectedBug::ReorderedMessages) && self.rng.one_in(8);
        let Some(stream) = self.streams.get_mut(&id) else {
            return false;
        };

        stream.forward.push(arrival_us, item);
        if swaps && stream.kind == RpcKind::Produce {
            stream.forward.swap_last();
        }
        stream.sender.is_open
    }

    fn send_backward(
        &mut self,
        id: u64,
        mut item: PipeItem<Result<Bytes, PeerError>>,
        now_us: u64,
    ) -> bool {
        // The time serves as an offset that no record has.
        if self.bug == Some(InjectedBug::AckAfterFence)
            && let PipeItem::Data(Ok(response), _) = &mut item
            && let Some(ack) = ack_for_moved_topic(&response[..], now_us)
        {
            *response = ack;
        }

        let Some((from, to)) = self.streams.get(&id).map(|s| (s.from, s.to)) else {
            return false;
        };
        let arrival_us = now_us + self.delay_us(to, from);
        let Some(stream) = self.streams.get_mut(&id) else {
            return false;
        };
        stream.backward.push(arrival_us, item);
        stream.receiver.is_open
    }

    /// Closes the sender's end of a stream. The receiver learns of this later.
    fn close_sender(&mut self, id: u64, now_us: u64) {
        let Some((from, to)) = self.streams.get(&id).map(|s| (s.from, s.to)) else {
            return;
        };
        let notified_at_us = now_us + self.delay_us(from, to);
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        stream.sender.is_open = false;
        stream.receiver.notify(notified_at_us);
    }

    /// Breaks the streams of a broker that has died. The brokers at the other ends learn of this later.
    pub(super) fn break_streams_of(&mut self, broker: u64, now_us: u64) {
        for (id, mut stream) in std::mem::take(&mut self.streams) {
            let from = stream.from;
            let to = stream.to;
            if from == broker {
                stream.sender.is_open = false;
                stream.receiver.notify(now_us + self.delay_us(from, to));
            }

            if to == broker {
                stream.receiver.is_open = false;
                stream.serving = None;
                stream.sender.notify(now_us + self.delay_us(to, from));
            }
            self.streams.insert(id, stream);
        }
    }

    /// Delivers the messages and responses that have arrived. Returns the streams that have just opened.
    pub(super) fn step_streams(&mut self, now_us: u64, trace: &Trace) -> Vec<InboundRpc> {
        let mut deliveries = Vec::new();
        for (id, mut stream) in std::mem::take(&mut self.streams) {
            deliveries.extend(self.step_stream(id, &mut stream, now_us, trace));
            if stream.sender.is_open || stream.receiver.is_open {
                self.streams.insert(id, stream);
            }
        }
        deliveries
    }

    fn step_stream(
        &mut self,
        id: u64,
        stream: &mut PeerStream,
        now_us: u64,
        trace: &Trace,
    ) -> Option<InboundRpc> {
        let from = stream.from;
        let to = stream.to;
        let forward_cut = self.link(from, to).is_cut;
        let backward_cut = self.link(to, from).is_cut;
        // A cut in either direction stops the stream, because TCP sends data in one direction and
        // acknowledgements in the other.
        let is_cut = forward_cut || backward_cut;
        stream.cut_since_us = is_cut.then(|| stream.cut_since_us.unwrap_or(now_us));

        let opened = self.connect(id, stream, is_cut, now_us, trace);
        if stream.receiver.is_open && !forward_cut && !self.is_paused(to) {
            for message in stream.forward.arrived(now_us) {
                trace_message(trace, "stream", message);
            }
            stream.forward.deliver(now_us);
        }

        if stream.sender.is_open && !backward_cut && !self.is_paused(from) {
            for response in stream.backward.arrived(now_us) {
                let digest = response
                    .as_ref()
                    .map_or(1, |bytes| u64::from(crc32c::crc32c(bytes)));
                trace.record("stream response", &[from, to, stream.kind as u64, digest]);
            }
            if stream.backward.deliver(now_us) {
                // The receiver has sent all its responses, so the stream ends for both brokers.
                stream.sender.is_open = false;
                stream.receiver.is_open = false;
            }
        }
        self.detect_failure(stream, is_cut, now_us, trace);
        opened
    }

    fn connect(
        &mut self,
        id: u64,
        stream: &mut PeerStream,
        is_cut: bool,
        now_us: u64,
        trace: &Trace,
    ) -> Option<InboundRpc> {
        if stream.opens_at_us > now_us || is_cut || self.is_paused(stream.to) {
            return None;
        }
        let connecting = stream.connecting.take()?;
        if !self.endpoints.contains_key(&stream.to) {
            let refused = PeerError::Unreachable("connection refused".to_owned());
            let _ = connecting.send(Err(refused));
            stream.receiver.is_open = false;
            return None;
        }

        trace.record("open", &[stream.from, stream.to, stream.kind as u64]);
        self.stats.snapshots += u64::from(stream.kind == RpcKind::Snapshot);
        let _ = connecting.send(Ok(()));
        let messages = stream.messages.take()?;
        Some(InboundRpc::Stream(OpenedStream {
            id,
            to: stream.to,
            messages: into_stream(messages),
        }))
    }

    /// Checks whether the sender or the receiver detects a failure of the stream now. If so, breaks the stream
    /// for that end. An end detects a failure when it learns that the other end has closed or died, or when the
    /// network has been cut for longer than the end's timeout.
    fn detect_failure(
        &mut self,
        stream: &mut PeerStream,
        is_cut: bool,
        now_us: u64,
        trace: &Trace,
    ) {
        let cut_us = stream.cut_since_us.map_or(0, |since| now_us - since);
        let from = stream.from;
        let to = stream.to;
        let detects = |end: &StreamEnd| {
            let is_notified = end.notified_at_us.is_some_and(|at| at <= now_us && !is_cut);
            end.is_open && (is_notified || cut_us > end.timeout_us)
        };
        if detects(&stream.sender) && !self.is_paused(from) {
            stream.sender.is_open = false;
            trace.record("broken for its sender", &[from, to, stream.kind as u64]);
            let error = PeerError::Unreachable("the connection broke".to_owned());
            stream.backward.fail(error);
            stream.receiver.notify(now_us + self.delay_us(from, to));
            return;
        }

        if detects(&stream.receiver) && !self.is_paused(to) {
            stream.receiver.is_open = false;
            trace.record("broken for its receiver", &[from, to, stream.kind as u64]);
            if let Some(serving) = stream.serving.take() {
                serving.abort();
            }
            stream.forward.close();
            stream.sender.notify(now_us + self.delay_us(to, from));
        }
    }
}

/// Returns the messages as a stream for the receiver. Each message that the receiver takes frees a permit for another
/// one.
fn into_stream(
    messages: mpsc::UnboundedReceiver<(Envelope, OwnedSemaphorePermit)>,
) -> BoxStream<'static, Envelope> {
    let stream = stream::unfold(messages, |mut messages| async move {
        let (message, permit) = messages.recv().await?;
        drop(permit);
        Some((message, messages))
    });
    debug_assert_eq!(stream.size_hint().0, 0, "nothing has arrived yet");
    stream.boxed()
}
