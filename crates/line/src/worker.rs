//! Handles the commands of a worker: RECEIVE, DONE, RETURN and HOLD.
//!
//! Consecutive DONEs for one queue are batched while more commands are waiting, and are executed with one request
//! to the store. So they share one write to the disk. A RECEIVE that follows them shares it too, which doubles the rate
//! of a worker that waits for the disk.
//!
//! TCP does not show whether a client has disconnected or has only half-closed the connection. In both cases it cannot
//! finish a message on this connection, and a message that is delivered to it loses an attempt. A RECEIVE therefore
//! waits only while the client can still send.

use std::io;
use std::sync::Arc;

use aklight_common::queue::{QueueName, RECEIVE_MAX, Receipt};
use aklight_net::connection_limit::ConnectionPermit;
use aklight_net::response_budget::{BudgetPermit, ResponseBudget};
use aklight_protocol::wire::{Command, ErrorCode, Reply, WireError};
use aklight_store::{
    DeliveredMessage, DeliveredMessages, QueueHandle, ReceiveRequest, StoreError, StoreHandle,
};
use futures_util::future::join;
use tokio_util::sync::CancellationToken;

use super::errors;
use super::fetch::CommandError;
use super::in_flight::InFlightReceipts;
use super::write_buffer::WriteBuffer;

/// The reason that is recorded when a message is returned to its queue because its worker has disconnected.
const DISCONNECT_REASON: &str = "the worker closed its connection";

/// The state that a connection needs for the queue commands of a worker.
pub(super) struct QueueWorker {
    store: StoreHandle,
    response_budget: Arc<ResponseBudget>,
    permit: Arc<ConnectionPermit>,
    in_flight: InFlightReceipts,
    pending_done: Option<PendingDone>,
    /// The result of a RECEIVE that was run early, together with the DONEs before it. It is kept here until that
    /// RECEIVE is handled.
    prefetched: Option<Result<(DeliveredMessages, BudgetPermit), WireError>>,
    // Cancelled when the connection has broken, or the broker ends it.
    closed: CancellationToken,
    // Cancelled when the broker reads no further command from the connection.
    pub(super) input_closed: CancellationToken,
}

/// DONEs that have no reply yet.
struct PendingDone {
    queue: QueueName,
    receipts: Vec<Receipt>,
    /// For each DONE, in order, how many of the `receipts` belong to it.
    counts: Vec<usize>,
}

impl QueueWorker {
    pub(super) fn new(
        store: StoreHandle,
        response_budget: Arc<ResponseBudget>,
        permit: Arc<ConnectionPermit>,
        closed: CancellationToken,
        input_closed: CancellationToken,
    ) -> Self {
        Self {
            store,
            response_budget,
            permit,
            in_flight: InFlightReceipts::default(),
            pending_done: None,
            prefetched: None,
            closed,
            input_closed,
        }
    }

    /// Whether messages that were received on this connection may be in flight.
    pub(super) fn has_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Handles a RECEIVE, RETURN or HOLD.
    pub(super) async fn handle(
        &mut self,
        command: Command<'_>,
        out: &mut WriteBuffer,
    ) -> Result<(), CommandError> {
        let (receipt, effects) = match command {
            Command::Receive {
                queue,
                max,
                wait_ms,
                visibility_timeout_ms,
            } => {
                let request = ReceiveRequest {
                    max,
                    wait_ms,
                    visibility_timeout_ms,
                    whole_groups: false,
                };
                let queue = self.queue(queue)?;
                let mut count = 0;
                if let Some((messages, budget_permit)) = self.receive(&queue, request, out).await? {
                    self.write_messages(queue.name(), &messages, &budget_permit, out)
                        .await?;
                    count = messages.len() as u64;
                }
                out.push(&Reply::End { count, next: None });
                return Ok(());
            }
            Command::Return {
                queue,
                receipt,
                delay_ms,
                reason,
            } => {
                let queue = self.queue(queue)?;
                let reason = String::from_utf8_lossy(&reason);
                let effects = queue
                    .nack(&[receipt], delay_ms, &reason)
                    .await
                    .map_err(to_wire_error)?;
                if effects == [true] {
                    self.in_flight.remove(queue.name(), receipt);
                }
                (receipt, effects)
            }
            Command::Hold {
                queue,
                receipt,
                visibility_timeout_ms,
            } => {
                let queue = self.queue(queue)?;
                let effects = queue
                    .set_visibility_timeout(&[receipt], visibility_timeout_ms)
                    .await;
                (receipt, effects.map_err(to_wire_error)?)
            }
            _ => {
                let text = "this is not a queue command";
                return Err(ErrorCode::Internal.with_message(text).into());
            }
        };

        if effects != [true] {
            let text = format!(
                "{receipt} is no longer in flight: the message is gone, was returned, or was redelivered; stop working on it"
            );
            return Err(ErrorCode::StaleReceipt.with_message(&text).into());
        }
        out.push(&Reply::Ok);
        Ok(())
    }

    fn queue(&self, name: &str) -> Result<QueueHandle, WireError> {
        let name = name
            .parse::<QueueName>()
            .map_err(|error| ErrorCode::BadTopic.with_message(&error.0))?;
        Ok(self.store.queue(name))
    }

    /// Handles a RECEIVE. Returns `None` if the client has disconnected.
    async fn receive(
        &mut self,
        queue: &QueueHandle,
        request: ReceiveRequest,
        out: &mut WriteBuffer,
    ) -> Result<Option<(DeliveredMessages, BudgetPermit)>, CommandError> {
        if let Some(prefetched) = self.prefetched.take() {
            return Ok(Some(prefetched?));
        }

        // The replies to earlier commands must not wait for this one.
        out.flush().await?;
        if self.closed.is_cancelled() {
            return Ok(None);
        }

        // The store is first queried without waiting, and this request cannot be cancelled. So a client that has
        // half-closed the connection still gets the messages that are available now.
        let receive = |request| self.response_budget.receive(queue, request, &self.permit);
        let first = receive(ReceiveRequest {
            wait_ms: 0,
            ..request.clone()
        })
        .await;
        let (messages, budget_permit) = first.map_err(to_wire_error)?;
        if !messages.is_empty() || request.wait_ms == 0 {
            return Ok(Some((messages, budget_permit)));
        }

        drop(budget_permit);
        let received = self
            .input_closed
            .run_until_cancelled(receive(request))
            .await;
        Ok(received.transpose().map_err(to_wire_error)?)
    }

    async fn write_messages(
        &mut self,
        queue: &QueueName,
        messages: &DeliveredMessages,
        budget_permit: &BudgetPermit,
        out: &mut WriteBuffer,
    ) -> io::Result<()> {
        // All receipts are remembered before the first is written, because writing may fail.
        let mut receipts = Vec::new();
        let mut bytes = 0;
        for message in messages.iter() {
            message.receipt.add_to(&mut receipts);
            bytes += message_bytes(&message);
        }
        for receipt in receipts {
            self.in_flight.add(queue, receipt);
        }
        budget_permit.resize(bytes);

        let writing = async {
            for message in messages.iter() {
                out.push_task(queue.as_str(), &message);
                out.flush_when_large().await?;
            }
            Ok(())
        };

        // Writing stops as soon as the connection is evicted, because the budget already counts the response's memory
        // as free.
        tokio::select! {
            biased;
            written = writing => written,
            () = self.permit.evicted().cancelled() => Err(io::ErrorKind::ConnectionAborted.into()),
        }
    }

    /// Whether DONEs are pending. [`Self::flush_done`] must be called before any other reply is written.
    pub(super) const fn has_pending_done(&self) -> bool {
        self.pending_done.is_some()
    }

    /// Whether a DONE can be batched with the pending ones.
    pub(super) fn can_batch_done(&self, queue: &QueueName, receipts: &[Receipt]) -> bool {
        self.pending_done.as_ref().is_none_or(|pending_done| {
            pending_done.queue == *queue
                && pending_done.receipts.len() + receipts.len() <= RECEIVE_MAX as usize
        })
    }

    /// Batches a DONE for which [`Self::can_batch_done`] is true.
    pub(super) fn batch_done(&mut self, queue: QueueName, receipts: &[Receipt]) {
        let new = || PendingDone {
            queue,
            receipts: Vec::new(),
            counts: Vec::new(),
        };
        let pending_done = self.pending_done.get_or_insert_with(new);
        pending_done.receipts.extend_from_slice(receipts);
        pending_done.counts.push(receipts.len());
    }

    /// Receives without waiting, if the line is a RECEIVE. Returns `None` if there is no message. The RECEIVE then runs
    /// again after the DONEs, which may release the next message of a group.
    async fn prefetch(
        &self,
        line: &[u8],
    ) -> Option<Result<(DeliveredMessages, BudgetPermit), WireError>> {
        if self.closed.is_cancelled() {
            return None;
        }
        let command = Command::decode(line).ok()?;
        let Command::Receive {
            queue,
            max,
            visibility_timeout_ms,
            ..
        } = command
        else {
            return None;
        };

        let request = ReceiveRequest {
            max,
            wait_ms: 0,
            visibility_timeout_ms,
            whole_groups: false,
        };
        match self
            .response_budget
            .receive(&self.queue(queue).ok()?, request, &self.permit)
            .await
        {
            Ok((messages, _)) if messages.is_empty() => None,
            received => Some(received.map_err(to_wire_error)),
        }
    }

    /// Executes the pending DONEs, and replies to each. Returns how many were refused. `next` is the line of the
    /// command that the caller handles next, or empty.
    pub(super) async fn flush_done(&mut self, next: &[u8], out: &mut WriteBuffer) -> u64 {
        let Some(PendingDone {
            queue,
            receipts,
            counts,
        }) = self.pending_done.take()
        else {
            return 0;
        };

        let done_queue = self.store.queue(queue.clone());
        let (effects, prefetched) = join(done_queue.ack(&receipts), self.prefetch(next)).await;
        self.prefetched = prefetched;
        let effects = match effects {
            Ok(effects) => effects,
            Err(error) => {
                let reply = Reply::Err(to_wire_error(error));
                for _ in &counts {
                    out.push(&reply);
                }
                return counts.len() as u64;
            }
        };

        let mut results = receipts.into_iter().zip(effects);
        let mut error_count = 0;
        for count in counts {
            let mut stale = None;
            for (receipt, had_effect) in results.by_ref().take(count) {
                if had_effect {
                    self.in_flight.remove(&queue, receipt);
                } else {
                    stale.get_or_insert(receipt);
                }
            }

            if let Some(receipt) = stale {
                error_count += 1;
                let text = format!(
                    "{receipt} cannot be finished: there is no such queue, the message is moving to another one, or it was not delivered with this receipt"
                );
                out.push(&Reply::Err(ErrorCode::StaleReceipt.with_message(&text)));
            } else {
                out.push(&Reply::Ok);
            }
        }
        error_count
    }

    /// Returns the messages that are still in flight to their queues.
    pub(super) async fn nack_in_flight(&mut self) {
        for (queue, receipts) in std::mem::take(&mut self.in_flight).into_queues() {
            let queue = self.store.queue(queue);
            for receipts in receipts.chunks(RECEIVE_MAX as usize) {
                if let Err(error) = queue.nack(receipts, 0, DISCONNECT_REASON).await {
                    // The first failure ends the loop, because further requests could take seconds each. The remaining
                    // messages are redelivered after their visibility timeout.
                    tracing::debug!(%error, "failed to return the messages of a disconnected worker");
                    return;
                }
            }
        }
    }
}

/// Returns the approximate memory that a message takes, in bytes.
fn message_bytes(message: &DeliveredMessage<'_>) -> usize {
    let headers = message
        .attributes
        .headers()
        .map(|(name, value)| name.len() + value.len());
    message.group.len() + message.payload.len() + headers.sum::<usize>()
}

/// Translates an error of the store for a worker. If the outcome is unknown, the worker should repeat the command.
/// That is safe for a worker's commands, unlike for a PRODUCE.
fn to_wire_error(error: StoreError) -> WireError {
    match error {
        StoreError::Unknown(_) => {
            ErrorCode::Unavailable.with_message(&format!("{error}; repeat it"))
        }
        _ => errors::from_store_error(&error),
    }
}
