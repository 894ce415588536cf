//! One direction of a stream: a queue of the items in transit.

use std::collections::VecDeque;

use aklight_store::transport::PeerError;
use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

/// An item in transit.
pub(super) enum PipeItem<T> {
    /// A message, and a permit that is released when the receiver takes the message. The permits limit how many
    /// messages are in transit.
    Data(T, OwnedSemaphorePermit),
    /// The end of the stream. No messages follow.
    End,
}

/// The items in transit to one end of a stream.
pub(super) struct Pipe<T> {
    in_flight: VecDeque<(u64, PipeItem<T>)>,
    last_arrival_us: u64,
    receiver: Option<mpsc::UnboundedSender<(T, OwnedSemaphorePermit)>>,
}

impl<T> Pipe<T> {
    pub(super) fn new(receiver: mpsc::UnboundedSender<(T, OwnedSemaphorePermit)>) -> Self {
        Self {
            in_flight: VecDeque::new(),
            last_arrival_us: 0,
            receiver: Some(receiver),
        }
    }

    /// Sends an item. It does not overtake earlier ones.
    pub(super) fn push(&mut self, arrival_us: u64, item: PipeItem<T>) {
        self.last_arrival_us = self.last_arrival_us.max(arrival_us);
        self.in_flight.push_back((self.last_arrival_us, item));
    }

    /// Swaps the last two items that were sent. TCP never does this; it is an injected bug that the simulation must
    /// find.
    pub(super) fn swap_last(&mut self) {
        let count = self.in_flight.len();
        if count >= 2
            && let Some((_, PipeItem::Data(..))) = self.in_flight.back()
            && let Some(arrival_us) = self
                .in_flight
                .get(count - 2)
                .map(|(arrival_us, _)| *arrival_us)
        {
            self.in_flight.swap(count - 2, count - 1);
            for (time, _) in self.in_flight.iter_mut().skip(count - 2) {
                *time = arrival_us;
            }
            if let Some((time, _)) = self.in_flight.back_mut() {
                *time = self.last_arrival_us;
            }
        }
    }

    /// Returns the messages that [`Self::deliver`] would deliver now.
    pub(super) fn arrived(&self, now_us: u64) -> impl Iterator<Item = &T> {
        self.in_flight
            .iter()
            .take_while(move |(arrival_us, _)| *arrival_us <= now_us)
            .filter_map(|(_, item)| match item {
                PipeItem::Data(data, _) => Some(data),
                PipeItem::End => None,
            })
    }

    /// Delivers the items that have arrived. Returns `true` if the end of the stream was among them.
    pub(super) fn deliver(&mut self, now_us: u64) -> bool {
        while let Some((_, item)) = self
            .in_flight
            .pop_front_if(|(arrival_us, _)| *arrival_us <= now_us)
        {
            let PipeItem::Data(data, permit) = item else {
                self.close();
                return true;
            };
            if let Some(receiver) = &self.receiver {
                // The send fails if the receiver no longer exists. Other code detects that case.
                let _ = receiver.send((data, permit));
            }
        }
        false
    }

    /// Delivers nothing more, and drops the items in transit.
    pub(super) fn close(&mut self) {
        self.receiver = None;
        self.in_flight.clear();
    }
}

impl Pipe<Result<Bytes, PeerError>> {
    /// Delivers this error as the last item. The items in transit are lost.
    pub(super) fn fail(&mut self, error: PeerError) {
        if let Some(receiver) = self.receiver.take()
            && let Ok(permit) = std::sync::Arc::new(Semaphore::new(1)).try_acquire_owned()
        {
            let _ = receiver.send((Err(error), permit));
        }
        self.in_flight.clear();
    }
}
