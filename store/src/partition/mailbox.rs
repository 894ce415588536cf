//! Passes parcels to a partition's actor, the task that stores them. A parcel is a batch of records, together with the
//! callers that wait for an answer.
//!
//! Waking the actor and waiting for its answer takes several times as long as writing a small record. So where a broker
//! has the only copy of a log, a caller stores a small parcel in its own thread if the actor is idle:
//!
//! ```text
//! small parcel, and the actor is idle ──▶ stored in the caller's thread
//! every other parcel ──▶ mailbox ──▶ actor
//! ```
//!
//! In the prototype of this shortcut, the median time until one record was acknowledged without a sync fell from 84 to
//! 60 µs. The model in `tests.rs` checks both paths.
//!
//! The actor writes records through its [`Leading`]. While the actor waits for work, it lends this object to the
//! callers by putting it into the `Seat`, a shared slot. One caller at a time can then use the `Leading`. When the
//! actor is woken, it takes the `Leading` back. All parcels go through this one object, whichever thread writes them.
//! So repeated records are recognized, and later records get later timestamps.
//!
//! The actor takes no parcel out of the mailbox while callers can use the `Leading`. So a caller that gets the
//! `Leading` and finds the mailbox empty knows that none of its earlier parcels is still waiting. Its new parcel
//! therefore cannot overtake them.

use std::sync::Arc;

use futures_util::FutureExt as _;
use tokio::sync::{Mutex, Notify, mpsc};
use tokio::time::{Instant, timeout_at};

use super::MAILBOX_BATCHES_MAX;
use super::leading::Leading;
use super::parcel::Parcel;
use super::placed::ProduceError;

/// The maximum number of bytes that a caller writes to the log itself, instead of passing them to the partition's
/// actor. The size is limited because the caller cannot read from its client during the write.
const HERE_BYTES_MAX: usize = 16 << 10;

/// The sending side of the mailbox of a partition's actor. Clones send to the same actor.
#[derive(Clone)]
pub(super) struct Mailbox {
    parcels: mpsc::Sender<Parcel>,
    seat: Arc<Seat>,
}

/// The receiving side of the mailbox, which belongs to the partition's actor.
pub(super) struct Inbox {
    parcels: mpsc::Receiver<Parcel>,
    seat: Arc<Seat>,
}

/// Holds the partition's [`Leading`] (the object that stores records) while the partition's actor is idle. Tasks that
/// submit records can then store small batches themselves, bypassing the actor.
#[derive(Default)]
struct Seat {
    /// The leader's state, which is needed to store records. The partition's actor puts it here while idle, so that
    /// callers can lock it and store records themselves. `None` at other times.
    free: Mutex<Option<Leading>>,
    /// Notified when there is something for the actor to do.
    woken: Notify,
}

impl Mailbox {
    /// Creates the sending side and the receiving side (`Inbox`) of a partition's queue of batches.
    pub(super) fn new() -> (Self, Inbox) {
        let (sender, parcels) = mpsc::channel(MAILBOX_BATCHES_MAX);
        let seat = Arc::<Seat>::default();
        (Self { parcels: sender, seat: seat.clone() }, Inbox { parcels, seat })
    }

    /// Puts a batch into the mailbox (the queue of the partition's task). If the mailbox is full, waits for room. The
    /// batch is refused if there is still no room when the deadline of one of its callers expires. If the broker is
    /// shutting down, the batch is handed back in `Err`.
    pub(super) async fn send(&self, parcel: Parcel) -> Result<(), Box<Parcel>> {
        let until = parcel.deadline().unwrap_or_else(Instant::now);
        match timeout_at(until, self.parcels.reserve()).await {
            Ok(Ok(room)) => room.send(parcel),
            Ok(Err(_)) => return Err(Box::new(parcel)),
            Err(_) => {
                let why = "too many records wait for this partition";
                parcel.refuse(&ProduceError::NotStored(why.to_owned()));
            }
        }
        self.seat.woken.notify_one();
        Ok(())
    }

    /// If a batch is small and the partition's actor has nothing to do, stores the batch in the caller's thread.
    /// Otherwise puts the batch into the actor's mailbox.
    pub(super) async fn take(&self, parcel: Parcel) -> Result<(), Box<Parcel>> {
        let is_first = self.parcels.capacity() == self.parcels.max_capacity();
        if is_first && parcel.len() <= HERE_BYTES_MAX {
            let mut free = self.seat.free.try_lock();
            let leading = free.as_mut().ok().and_then(|free| free.as_mut());
            if let Some(leading) = leading.filter(|leading| leading.is_idle()) {
                leading.send(parcel).await;
                // The batch is usually stored by now. If so, one poll of `leading.next()` sends the result to the
                // caller.
                let _ = leading.next().now_or_never();
                if !leading.is_idle() {
                    self.seat.woken.notify_one();
                }
                return Ok(());
            }
        }
        self.send(parcel).await
    }
}

impl Inbox {
    /// Waits for the next batch. Returns `None` when the mailbox is closed and empty.
    pub(super) async fn next(&mut self) -> Option<Parcel> {
        self.parcels.recv().await
    }

    /// Returns the next batch, if there is one.
    pub(super) fn look(&mut self) -> Option<Parcel> {
        self.parcels.try_recv().ok()
    }

    /// Closes the mailbox for new batches.
    pub(super) fn close(&mut self) {
        self.parcels.close();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.parcels.is_closed()
    }

    /// Lends the leader's state to the tasks that submit records. Those tasks can then store records in their own
    /// threads, bypassing the partition's actor. When the actor has work again, it takes the state back.
    pub(super) async fn lend(&self, leading: Leading) {
        *self.seat.free.lock().await = Some(leading);
    }

    /// Waits until there is something for the actor to do.
    pub(super) fn woken(&self) -> impl Future<Output = ()> + Send + use<> {
        let seat = self.seat.clone();
        async move { seat.woken.notified().await }
    }

    /// Takes the leader's state (`Leading`) back for the partition's actor. An idle actor lends this state to the tasks
    /// that submit records, so that they can write to the log directly. After this call, they must go through the actor
    /// again.
    pub(super) fn take_back(&self) -> impl Future<Output = Option<Leading>> + Send + use<> {
        let seat = self.seat.clone();
        async move { seat.free.lock().await.take() }
    }
}
