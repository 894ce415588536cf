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
//! 60 µs. The model in `tests.rs` checks both ways.
//!
//! The actor writes records through its [`Leading`]. While it waits for work, it lends this object to the callers: it
//! puts the `Leading` into the `Seat`, a place that all of them share. One caller at a time can use it there. When the
//! actor is woken, it takes the `Leading` back. All parcels go through this one object, whichever thread writes them.
//! So repeated records are recognized, and later records get later timestamps.
//!
//! The actor takes no parcel out of the mailbox while callers can use the `Leading`. So if a caller can use it and the
//! mailbox is empty, none of the caller's earlier parcels is still waiting, and the new one overtakes none of them.

use std::sync::Arc;

use futures_util::FutureExt as _;
use tokio::sync::{Mutex, Notify, mpsc};
use tokio::time::{Instant, timeout_at};

use super::MAILBOX_BATCHES_MAX;
use super::leading::Leading;
use super::parcel::Parcel;
use super::placed::ProduceError;

/// The maximum number of bytes that a caller stores in its own thread, without the partition's actor. The
/// size is limited because the caller cannot read from its client during the write.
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

/// The place where the actor leaves its [`Leading`], the object that stores records, so that callers can use it.
#[derive(Default)]
struct Seat {
    /// The object that stores records, while the actor lends it to callers. Locked while a caller uses it.
    free: Mutex<Option<Leading>>,
    /// Notified when there is something for the actor to do.
    woken: Notify,
}

impl Mailbox {
    /// Creates both sides of a mailbox.
    pub(super) fn new() -> (Self, Inbox) {
        let (sender, parcels) = mpsc::channel(MAILBOX_BATCHES_MAX);
        let seat = Arc::<Seat>::default();
        (Self { parcels: sender, seat: seat.clone() }, Inbox { parcels, seat })
    }

    /// Puts a batch into the mailbox. Waits while the mailbox is full, and refuses the batch if the mailbox is still
    /// full at the callers' deadline. Returns the batch as the error when the broker is shutting down.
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

    /// Stores a batch in the caller's thread if it is small and the actor has nothing to do. Otherwise puts it into the
    /// mailbox.
    pub(super) async fn take(&self, parcel: Parcel) -> Result<(), Box<Parcel>> {
        let is_first = self.parcels.capacity() == self.parcels.max_capacity();
        if is_first && parcel.len() <= HERE_BYTES_MAX {
            let mut free = self.seat.free.try_lock();
            let leading = free.as_mut().ok().and_then(|free| free.as_mut());
            if let Some(leading) = leading.filter(|leading| leading.is_idle()) {
                leading.send(parcel).await;
                // The batch is usually stored by now. This call then answers the caller.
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

    /// Lets callers store records in their own threads until there is something for the actor to do.
    pub(super) async fn lend(&self, leading: Leading) {
        *self.seat.free.lock().await = Some(leading);
    }

    /// Waits until there is something for the actor to do.
    pub(super) fn woken(&self) -> impl Future<Output = ()> + Send + use<> {
        let seat = self.seat.clone();
        async move { seat.woken.notified().await }
    }

    /// Stops callers from storing records in their own threads. Returns the `Leading`, the object that the actor had
    /// lent to them for storing records.
    pub(super) fn take_back(&self) -> impl Future<Output = Option<Leading>> + Send + use<> {
        let seat = self.seat.clone();
        async move { seat.free.lock().await.take() }
    }
}
