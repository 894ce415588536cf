//! Simulates streams between brokers, which behave as TCP connections. Messages arrive complete and in order. They are
//! held up while the network is cut, and the stream breaks when one of the two brokers dies or its timeout expires.
//!
//! Each of the two brokers learns of a break at its own time. So the receiver may continue to process records after the
//! sender was told that their result is unknown. A broker that handles this case incorrectly duplicates or reorders
//! records.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use aklight_store::transport::{Answers, Envelope, Kind, PeerError};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream as _, StreamExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use super::pipe::{Item, Pipe};
use super::{Delivery, Inner, Net, note};
use crate::plants::with_other_mover;
use crate::trace::Trace;

/// The maximum number of unread messages in each direction of a stream, including the messages in transit.
/// The limit simulates the flow-control window of HTTP/2 and the kernel's buffers.
const WINDOW: usize = 32;

/// The minimum and maximum time that a broker keeps a stream open while the network is cut, in microseconds.
/// The minimum simulates a lost connection that is detected at once. The maximum simulates a keepalive that
/// times out (10 s plus 5 s).
const PATIENCE_US: (u64, u64) = (500_000, 15_000_000);

/// The open streams.
#[derive(Default)]
pub(crate) struct Streams {
    open: BTreeMap<u64, Stream>,
}

/// The state of one end of a stream: of the sender or of the receiver.
struct End {
    is_here: bool,
    /// The time at which this end of the stream learns that the other end has closed or died.
    told_at_us: Option<u64>,
    patience_us: u64,
}

struct Stream {
    from: u64,
    to: u64,
    kind: Kind,
    opens_at_us: u64,
    /// Tells the waiting sender whether the connection was opened.
    connecting: Option<oneshot::Sender<Result<(), PeerError>>>,
    /// The channel from which the receiver reads the messages. The receiver takes it when the stream opens.
    messages: Option<mpsc::UnboundedReceiver<(Envelope, OwnedSemaphorePermit)>>,
    there: Pipe<Envelope>,
    back: Pipe<Result<Bytes, PeerError>>,
    sender: End,
    receiver: End,
    serving: Option<AbortHandle>,
    cut_since_us: Option<u64>,
}

/// A newly opened stream, ready to be passed to the receiving broker.
pub(crate) struct Opened {
    id: u64,
    to: u64,
    messages: BoxStream<'static, Envelope>,
}

impl End {
    fn new(patience_us: u64) -> Self {
        Self { is_here: true, told_at_us: None, patience_us }
    }

    fn tell(&mut self, at_us: u64) {
        self.told_at_us = Some(self.told_at_us.map_or(at_us, |told| told.min(at_us)));
    }
}

/// The sender's handle of a stream. Dropping it closes the stream.
struct Hold {
    net: Net,
    id: u64,
    pump: Option<AbortHandle>,
}

impl Drop for Hold {
    fn drop(&mut self) {
        if let Some(pump) = &self.pump {
            pump.abort();
        }
        let now_us = self.net.trace.now_us();
        self.net.inner.lock().let_go(self.id, now_us);
    }
}

impl Net {
    /// Opens a stream: see `PeerTransport::stream`.
    pub(super) async fn open_stream(
        &self,
        from: u64,
        to: u64,
        kind: Kind,
        messages: BoxStream<'static, Envelope>,
        ttl: Duration,
    ) -> Result<Answers, PeerError> {
        let (answered, answers) = mpsc::unbounded_channel();
        let (connecting, connected) = oneshot::channel();
        let id = {
            let now_us = self.trace.now_us();
            self.inner.lock().new_stream(from, to, kind, now_us, connecting, answered)
        };
        let mut hold = Hold { net: self.clone(), id, pump: None };
        match timeout(ttl, connected).await {
            Ok(Ok(connected)) => connected?,
            Ok(Err(_)) | Err(_) => {
                return Err(PeerError::Unreachable("no connection in time".to_owned()));
            }
        }
        let pump = tokio::spawn(pump(self.clone(), id, messages));
        hold.pump = Some(pump.abort_handle());
        let state = Some((answers, hold));
        let answers = stream::unfold(state, |state| async move {
            let (mut answers, hold): (mpsc::UnboundedReceiver<_>, Hold) = state?;
            let (answer, permit): (Result<Bytes, PeerError>, OwnedSemaphorePermit) =
                answers.recv().await?;
            drop(permit);
            let next = answer.is_ok().then_some((answers, hold));
            Some((answer, next))
        });
        Ok(answers.boxed())
    }

    /// Passes a newly opened stream to the receiving broker.
    pub(super) fn serve(&self, opened: Opened) {
        let Opened { id, to, messages } = opened;
        let Some((runtime, handler)) = self.station(to) else { return };
        let net = self.clone();
        let serving = runtime.spawn(async move {
            let mut answers = handler.stream(messages);
            let window = Arc::new(Semaphore::new(WINDOW));
            while let Ok(permit) = window.clone().acquire_owned().await {
                let Some(answer) = answers.next().await else { break };
                let is_last = answer.is_err();
                let now_us = net.trace.now_us();
                if !net.inner.lock().send_back(id, Item::Data(answer, permit), now_us) || is_last {
                    break;
                }
            }
            let now_us = net.trace.now_us();
            net.inner.lock().send_back(id, Item::End, now_us);
        });
        let mut inner = self.inner.lock();
        if let Some(stream) = inner.streams.open.get_mut(&id) {
            stream.serving = Some(serving.abort_handle());
        }
    }
}

/// Sends `messages` through the simulated stream `id`, with at most `WINDOW` of them in transit.
async fn pump(net: Net, id: u64, mut messages: BoxStream<'static, Envelope>) {
    let window = Arc::new(Semaphore::new(WINDOW));
    while let Ok(permit) = window.clone().acquire_owned().await {
        let Some(mut message) = messages.next().await else { break };
        net.inner.lock().rename_mover(&mut message);
        let now_us = net.trace.now_us();
        if !net.inner.lock().send_there(id, Item::Data(message, permit), now_us) {
            return;
        }
    }
    let now_us = net.trace.now_us();
    net.inner.lock().send_there(id, Item::End, now_us);
}

impl Inner {
    fn new_stream(
        &mut self,
        from: u64,
        to: u64,
        kind: Kind,
        now_us: u64,
        connecting: oneshot::Sender<Result<(), PeerError>>,
        answers: mpsc::UnboundedSender<(Result<Bytes, PeerError>, OwnedSemaphorePermit)>,
    ) -> u64 {
        let id = self.new_id();
        let opens_at_us = now_us + self.delay_us(from, to);
        let (into, messages) = mpsc::unbounded_channel();
        let patience =
            |inner: &mut Self| End::new(inner.dice.between(PATIENCE_US.0, PATIENCE_US.1));
        let (sender, receiver) = (patience(self), patience(self));
        let stream = Stream {
            from,
            to,
            kind,
            opens_at_us,
            connecting: Some(connecting),
            messages: Some(messages),
            there: Pipe::new(into),
            back: Pipe::new(answers),
            sender,
            receiver,
            serving: None,
            cut_since_us: None,
        };
        self.streams.open.insert(id, stream);
        id
    }

    /// Implements the deliberate bug `unnumbered_moves`: changes the producer id of messages that move between queues,
    /// so that the receiver cannot detect duplicates.
    fn rename_mover(&mut self, message: &mut Envelope) {
        if self.plants.unnumbered_moves && message.kind == Kind::Produce as u32 {
            let mark = b'a' + u8::try_from(self.dice.below(26)).unwrap_or(0);
            message.body = with_other_mover(&message.body, mark);
        }
    }

    fn send_there(&mut self, id: u64, item: Item<Envelope>, now_us: u64) -> bool {
        let Some((from, to)) = self.streams.open.get(&id).map(|s| (s.from, s.to)) else {
            return false;
        };
        let due_us = now_us + self.delay_us(from, to);
        let swaps = self.plants.swapped_messages && self.dice.once_in(8);
        let Some(stream) = self.streams.open.get_mut(&id) else { return false };
        stream.there.put(due_us, item);
        if swaps && stream.kind == Kind::Produce {
            stream.there.swap_last();
        }
        stream.sender.is_here
    }

    fn send_back(&mut self, id: u64, item: Item<Result<Bytes, PeerError>>, now_us: u64) -> bool {
        let Some((from, to)) = self.streams.open.get(&id).map(|s| (s.from, s.to)) else {
            return false;
        };
        let due_us = now_us + self.delay_us(to, from);
        let Some(stream) = self.streams.open.get_mut(&id) else { return false };
        stream.back.put(due_us, item);
        stream.receiver.is_here
    }

    /// Closes the sender's end of a stream. The receiver learns of this later.
    fn let_go(&mut self, id: u64, now_us: u64) {
        let Some((from, to)) = self.streams.open.get(&id).map(|s| (s.from, s.to)) else { return };
        let told_at_us = now_us + self.delay_us(from, to);
        let Some(stream) = self.streams.open.get_mut(&id) else { return };
        stream.sender.is_here = false;
        stream.receiver.tell(told_at_us);
    }

    /// Breaks the streams of a broker that has died. The brokers at the other ends learn of this later.
    pub(super) fn break_streams_of(&mut self, broker: u64, now_us: u64) {
        for mut stream in std::mem::take(&mut self.streams.open) {
            let (from, to) = (stream.1.from, stream.1.to);
            if from == broker {
                stream.1.sender.is_here = false;
                stream.1.receiver.tell(now_us + self.delay_us(from, to));
            }
            if to == broker {
                stream.1.receiver.is_here = false;
                stream.1.serving = None;
                stream.1.sender.tell(now_us + self.delay_us(to, from));
            }
            self.streams.open.insert(stream.0, stream.1);
        }
    }

    /// Delivers the messages and answers that are due now. Returns the streams that have just opened.
    pub(super) fn step_streams(&mut self, now_us: u64, trace: &Trace) -> Vec<Delivery> {
        let mut deliveries = Vec::new();
        for (id, mut stream) in std::mem::take(&mut self.streams.open) {
            deliveries.extend(self.step_stream(id, &mut stream, now_us, trace));
            if stream.sender.is_here || stream.receiver.is_here {
                self.streams.open.insert(id, stream);
            }
        }
        deliveries
    }

    fn step_stream(
        &mut self,
        id: u64,
        stream: &mut Stream,
        now_us: u64,
        trace: &Trace,
    ) -> Option<Delivery> {
        let (from, to) = (stream.from, stream.to);
        let (there_cut, back_cut) = (self.link(from, to).is_cut, self.link(to, from).is_cut);
        // A cut in either direction stops the stream, because TCP sends data in one direction and
        // acknowledgements in the other.
        let is_cut = there_cut || back_cut;
        stream.cut_since_us = is_cut.then(|| stream.cut_since_us.unwrap_or(now_us));
        let mut opened = None;
        if stream.connecting.is_some() {
            opened = self.connect(id, stream, is_cut, now_us, trace);
        }
        if stream.receiver.is_here && !there_cut && !self.is_stopped(to) {
            for message in stream.there.due(now_us) {
                note(trace, "stream", message);
                self.carried.arrived += 1;
            }
            stream.there.deliver(now_us);
        }
        if stream.sender.is_here && !back_cut && !self.is_stopped(from) {
            for answer in stream.back.due(now_us) {
                let digest = answer.as_ref().map_or(1, |bytes| u64::from(crc32c::crc32c(bytes)));
                trace.note("stream answer", &[from, to, stream.kind as u64, digest]);
            }
            if stream.back.deliver(now_us) {
                // The receiver has sent all its answers, so the stream ends for both brokers.
                stream.sender.is_here = false;
                stream.receiver.is_here = false;
            }
        }
        self.notice(stream, is_cut, now_us, trace);
        opened
    }

    fn connect(
        &mut self,
        id: u64,
        stream: &mut Stream,
        is_cut: bool,
        now_us: u64,
        trace: &Trace,
    ) -> Option<Delivery> {
        if stream.opens_at_us > now_us || is_cut || self.is_stopped(stream.to) {
            return None;
        }
        let connecting = stream.connecting.take()?;
        if !self.stations.contains_key(&stream.to) {
            let refused = PeerError::Unreachable("connection refused".to_owned());
            let _ = connecting.send(Err(refused));
            stream.receiver.is_here = false;
            return None;
        }
        trace.note("open", &[stream.from, stream.to, stream.kind as u64]);
        self.carried.snapshots += u64::from(stream.kind == Kind::Snapshot);
        let _ = connecting.send(Ok(()));
        let messages = stream.messages.take()?;
        Some(Delivery::Stream(Opened { id, to: stream.to, messages: received(messages) }))
    }

    /// Checks whether the sender or the receiver detects a failure of the stream now. If so, breaks the stream
    /// for that end. An end detects a failure when it learns that the other end has closed or died, or when the
    /// network has been cut for longer than the end's timeout.
    fn notice(&mut self, stream: &mut Stream, is_cut: bool, now_us: u64, trace: &Trace) {
        let cut_us = stream.cut_since_us.map_or(0, |since| now_us - since);
        let (from, to) = (stream.from, stream.to);
        let hears = |end: &End| {
            let is_told = end.told_at_us.is_some_and(|at| at <= now_us && !is_cut);
            end.is_here && (is_told || cut_us > end.patience_us)
        };
        if hears(&stream.sender) && !self.is_stopped(from) {
            stream.sender.is_here = false;
            trace.note("broken for its sender", &[from, to, stream.kind as u64]);
            self.carried.broken += 1;
            let gone = PeerError::Unreachable("the connection broke".to_owned());
            stream.back.fail(gone);
            stream.receiver.tell(now_us + self.delay_us(from, to));
            return;
        }
        if hears(&stream.receiver) && !self.is_stopped(to) {
            stream.receiver.is_here = false;
            trace.note("broken for its receiver", &[from, to, stream.kind as u64]);
            if let Some(serving) = stream.serving.take() {
                serving.abort();
            }
            stream.there.close();
            stream.sender.tell(now_us + self.delay_us(to, from));
        }
    }
}

/// Returns the messages as a stream for the receiver. Each message that the receiver takes makes room for another one.
fn received(
    messages: mpsc::UnboundedReceiver<(Envelope, OwnedSemaphorePermit)>,
) -> BoxStream<'static, Envelope> {
    let stream = stream::unfold(messages, |mut messages| async move {
        let (message, permit) = messages.recv().await?;
        drop(permit);
        Some((message, messages))
    });
    debug_assert_eq!(stream.size_hint().0, 0, "nothing has come yet");
    stream.boxed()
}
