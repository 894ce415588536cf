//! Answers the commands of a worker: RECEIVE, DONE, RETURN and HOLD.
//!
//! Consecutive DONEs for one queue are gathered while more commands are waiting, and are carried out with one request
//! to the store. So they share one write to the disk. A RECEIVE that follows them shares it too, which doubles the rate
//! of a worker that waits for the disk.
//!
//! TCP does not say whether a client has left or has only closed its sending side. In both cases it cannot finish a
//! message on this connection, and a message that is handed to it loses an attempt. A RECEIVE therefore waits only
//! while the client can still send.

use std::io;
use std::sync::Arc;

use aklight_common::queue::{QueueName, RECEIVE_MAX, Receipt};
use aklight_common::wire::{Command, ErrorCode, Reply, WireError};
use aklight_store::{Access, Queue, StoreError, Task, Tasks, Wanted};
use futures_util::future::join;
use tokio_util::sync::CancellationToken;

use super::held::Held;
use super::listing::ListingError;
use super::outbox::Outbox;
use super::refusal;
use crate::doors::unread::{Share, Unread};
use crate::places::Place;

/// The reason that is recorded when a message is returned to its queue because its worker has disconnected.
const LEFT: &str = "the worker closed its connection";

/// The state that a connection needs for the queue commands of a worker.
pub(super) struct Worker {
    store: Access,
    unread: Arc<Unread>,
    place: Arc<Place>,
    held: Held,
    gathered: Option<Gathered>,
    /// The result of a RECEIVE that was run early, together with the DONEs before it. It is kept here until that
    /// RECEIVE is answered.
    early: Option<Result<(Tasks, Share), WireError>>,
    // Cancelled when the connection has broken, or the broker ends it.
    ended: CancellationToken,
    // Cancelled when the broker reads no further command from the connection.
    unheard: CancellationToken,
}

/// DONEs that are not answered yet.
struct Gathered {
    queue: QueueName,
    receipts: Vec<Receipt>,
    /// For each DONE, in order, how many of the `receipts` belong to it.
    counts: Vec<usize>,
}

impl Worker {
    pub(super) fn new(
        store: Access,
        unread: Arc<Unread>,
        place: Arc<Place>,
        ended: CancellationToken,
        unheard: CancellationToken,
    ) -> Self {
        Self {
            store,
            unread,
            place,
            held: Held::default(),
            gathered: None,
            early: None,
            ended,
            unheard,
        }
    }

    /// Whether the client may hold messages that it received on this connection.
    pub(super) fn holds_messages(&self) -> bool {
        !self.held.is_empty()
    }

    /// Answers a RECEIVE, RETURN or HOLD.
    pub(super) async fn answer(
        &mut self,
        command: Command<'_>,
        out: &mut Outbox,
    ) -> Result<(), ListingError> {
        let (receipt, effects) = match command {
            Command::Receive { queue, max, wait_ms, hold_ms } => {
                let wanted = Wanted { max, wait_ms, hold_ms, whole_groups: false };
                let queue = self.queue(queue)?;
                let mut count = 0;
                if let Some((tasks, share)) = self.receive(&queue, wanted, out).await? {
                    self.hand_out(queue.name(), &tasks, &share, out).await?;
                    count = tasks.len() as u64;
                }
                out.push(&Reply::End { count, next: None });
                return Ok(());
            }
            Command::Return { queue, receipt, delay_ms, reason } => {
                let (queue, reason) = (self.queue(queue)?, String::from_utf8_lossy(&reason));
                let effects = queue.give_back(&[receipt], delay_ms, &reason).await;
                let effects = effects.map_err(|error| refused(&error))?;
                if effects == [true] {
                    self.held.remove(queue.name(), receipt);
                }
                (receipt, effects)
            }
            Command::Hold { queue, receipt, hold_ms } => {
                let effects = self.queue(queue)?.hold(&[receipt], hold_ms).await;
                (receipt, effects.map_err(|error| refused(&error))?)
            }
            _ => return Err(ErrorCode::Internal.with("this is no command of a worker").into()),
        };
        if effects != [true] {
            let text = format!(
                "{receipt} is no longer held: the message is gone, was returned, or was handed out again; stop working on it"
            );
            return Err(ErrorCode::StaleReceipt.with(&text).into());
        }
        out.push(&Reply::Ok);
        Ok(())
    }

    fn queue(&self, name: &str) -> Result<Queue, WireError> {
        let name = name.parse::<QueueName>().map_err(|error| ErrorCode::BadTopic.with(&error.0))?;
        Ok(self.store.queue(name))
    }

    /// Answers a RECEIVE. Returns `None` if the client has left.
    async fn receive(
        &mut self,
        queue: &Queue,
        wanted: Wanted,
        out: &mut Outbox,
    ) -> Result<Option<(Tasks, Share)>, ListingError> {
        if let Some(early) = self.early.take() {
            return Ok(Some(early?));
        }
        // The replies to earlier commands must not wait for this one.
        out.flush().await?;
        if self.ended.is_cancelled() {
            return Ok(None);
        }
        // The store is first asked without waiting, and this request cannot be cancelled. So a client that has closed
        // its sending side still gets the messages that are available now.
        let receive = |wanted| self.unread.receive(queue, wanted, &self.place);
        let first = receive(Wanted { wait_ms: 0, ..wanted.clone() }).await;
        let (tasks, share) = first.map_err(|error| refused(&error))?;
        if !tasks.is_empty() || wanted.wait_ms == 0 {
            return Ok(Some((tasks, share)));
        }
        drop(share);
        let later = self.unheard.run_until_cancelled(receive(wanted)).await;
        Ok(later.transpose().map_err(|error| refused(&error))?)
    }

    async fn hand_out(
        &mut self,
        queue: &QueueName,
        tasks: &Tasks,
        share: &Share,
        out: &mut Outbox,
    ) -> io::Result<()> {
        // All receipts are remembered before the first is written, because writing may fail.
        let (mut receipts, mut bytes) = (Vec::new(), 0);
        for task in tasks.iter() {
            task.receipt.add_to(&mut receipts);
            bytes += size(&task);
        }
        receipts.into_iter().for_each(|receipt| self.held.add(queue, receipt));
        share.resize(bytes);
        let writing = async {
            for task in tasks.iter() {
                out.push_task(queue.as_str(), &task);
                out.flush_when_large().await?;
            }
            Ok(())
        };
        // Writing stops as soon as the connection is evicted, because the budget already counts the answer's memory as
        // free.
        tokio::select! {
            biased;
            written = writing => written,
            () = self.place.lost().cancelled() => Err(io::ErrorKind::ConnectionAborted.into()),
        }
    }

    /// Whether DONEs were gathered. [`Self::finish`] must be called before any other reply is written.
    pub(super) const fn has_gathered(&self) -> bool {
        self.gathered.is_some()
    }

    /// Whether a DONE can be carried out together with those that were gathered.
    pub(super) fn can_gather(&self, queue: &QueueName, receipts: &[Receipt]) -> bool {
        self.gathered.as_ref().is_none_or(|gathered| {
            gathered.queue == *queue
                && gathered.receipts.len() + receipts.len() <= RECEIVE_MAX as usize
        })
    }

    /// Gathers a DONE for which [`Self::can_gather`] is true.
    pub(super) fn gather(&mut self, queue: QueueName, receipts: &[Receipt]) {
        let new = || Gathered { queue, receipts: Vec::new(), counts: Vec::new() };
        let gathered = self.gathered.get_or_insert_with(new);
        gathered.receipts.extend_from_slice(receipts);
        gathered.counts.push(receipts.len());
    }

    /// Receives without waiting, if the line is a RECEIVE. Returns `None` if there is no message. The RECEIVE then runs
    /// again after the DONEs, which may release the next message of a group.
    async fn receive_early(&self, line: &[u8]) -> Option<Result<(Tasks, Share), WireError>> {
        let command = Command::decode(line).ok().filter(|_| !self.ended.is_cancelled())?;
        let Command::Receive { queue, max, hold_ms, .. } = command else { return None };
        let wanted = Wanted { max, wait_ms: 0, hold_ms, whole_groups: false };
        match self.unread.receive(&self.queue(queue).ok()?, wanted, &self.place).await {
            Ok((tasks, _)) if tasks.is_empty() => None,
            received => Some(received.map_err(|error| refused(&error))),
        }
    }

    /// Carries out the DONEs that were gathered, and answers each. Returns how many were refused. `next` is the line of
    /// the command that the caller answers next, or empty.
    pub(super) async fn finish(&mut self, next: &[u8], out: &mut Outbox) -> u64 {
        let Some(Gathered { queue, receipts, counts }) = self.gathered.take() else { return 0 };
        let of_done = self.store.queue(queue.clone());
        let (effects, early) = join(of_done.done(&receipts), self.receive_early(next)).await;
        self.early = early;
        let effects = match effects {
            Ok(effects) => effects,
            Err(error) => {
                let refusal = Reply::Err(refused(&error));
                counts.iter().for_each(|_| out.push(&refusal));
                return counts.len() as u64;
            }
        };
        let (mut results, mut refusals) = (receipts.into_iter().zip(effects), 0);
        for count in counts {
            let mut stale = None;
            for (receipt, had_effect) in results.by_ref().take(count) {
                if had_effect {
                    self.held.remove(&queue, receipt);
                } else {
                    stale.get_or_insert(receipt);
                }
            }
            refusals += u64::from(stale.is_some());
            out.push(&stale.map_or(Reply::Ok, |receipt| {
                Reply::Err(ErrorCode::StaleReceipt.with(&format!(
                    "{receipt} cannot be finished: there is no such queue, the message is moving to another one, or it was not handed out with this receipt"
                )))
            }));
        }
        refusals
    }

    /// Gives the messages that the client still holds back to their queues.
    pub(super) async fn leave(&mut self) {
        for (queue, receipts) in std::mem::take(&mut self.held).into_queues() {
            let queue = self.store.queue(queue);
            for receipts in receipts.chunks(RECEIVE_MAX as usize) {
                if let Err(error) = queue.give_back(receipts, 0, LEFT).await {
                    // The first failure ends the loop, because further requests could take seconds each. The remaining
                    // messages come back after their visibility timeout.
                    tracing::debug!(%error, "the messages of a worker that has left are not returned");
                    return;
                }
            }
        }
    }
}

/// Returns the approximate memory that a message takes, in bytes.
fn size(task: &Task<'_>) -> usize {
    let headers = task.extras.headers().map(|(name, value)| name.len() + value.len());
    task.group.len() + task.payload.len() + headers.sum::<usize>()
}

/// Translates an error of the store for a worker. If the outcome is unknown, the worker is told to repeat the command.
/// That is safe for a worker's commands, unlike for a PRODUCE.
fn refused(error: &StoreError) -> WireError {
    match error {
        StoreError::Unknown(_) => ErrorCode::Unavailable.with(&format!("{error}; repeat it")),
        _ => refusal::of_store(error),
    }
}
