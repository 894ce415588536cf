//! Handles a queue request on the leader of the partition.
//!
//! A request runs in the task of its caller. It passes its events to the dispatcher, and reads the records of messages
//! itself, so that a slow read delays no other request.

use aklight_common::queue::{QueueName, Receipt};
use aklight_common::record::{Record, RecordBatchBuilder};
use aklight_raft::{PeerError, Role};

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::read::read;
use super::request::{DeliveredMessages, QueueRequest, QueueResponse, encode_response};
use crate::error::StoreError;
use crate::partition::Partition;
use crate::partition::queues::{
    MessageAssignment, QueueOp, QueueWriteResult, ReceiveRequest, ReceiveWaiter,
};

/// The delay before a message that could not be read is offered again. The broker repairs its log meanwhile. Without
/// the delay, the message would use up its delivery attempts.
const READ_FAILURE_DELAY_MS: u32 = 15_000;

/// Handles the request of another broker.
///
/// # Errors
/// When the request cannot be decoded.
pub async fn serve_peer(partition: &Partition, request: &[u8]) -> Result<Bytes, PeerError> {
    let request = serde_json::from_slice(request).map_err(PeerError::refused)?;
    Ok(encode_response(serve(partition, request).await))
}

/// Handles a queue request. Fails if this broker does not lead the partition, or stops leading it meanwhile.
pub(super) async fn serve(
    partition: &Partition,
    request: QueueRequest,
) -> Result<QueueResponse, StoreError> {
    let mut roles = partition.group().roles();
    let role @ Role::Leader(_) = *roles.borrow_and_update() else {
        return Err(StoreError::Unavailable(
            "the leader of the partition changed".to_owned(),
        ));
    };

    let written = |written| QueueResponse {
        written,
        ..QueueResponse::default()
    };
    let response = async {
        match request {
            QueueRequest::Receive {
                queue,
                params,
                worker,
            } => {
                let messages = receive(partition, queue, params, worker).await?;
                Ok(QueueResponse {
                    messages,
                    ..QueueResponse::default()
                })
            }
            QueueRequest::Write { queue, event } => write(partition, queue, QueueOp::Event(event))
                .await
                .map(written),
            QueueRequest::Redrive { queue, to, below } => {
                write(partition, queue, QueueOp::Redrive { to, below })
                    .await
                    .map(written)
            }
        }
    };

    tokio::select! {
        biased;
        response = response => response,
        _ = roles.wait_for(|current| *current != role) => Err(interrupted()),
        () = partition.stop.cancelled() => Err(interrupted()),
    }
}

fn interrupted() -> StoreError {
    StoreError::Unknown("the leader of the partition changed".to_owned())
}

/// Passes a write to this broker's dispatcher, and waits until its records are committed.
///
/// # Errors
/// When it is not certain that the records are committed.
pub async fn write(
    partition: &Partition,
    queue: QueueName,
    op: QueueOp,
) -> Result<QueueWriteResult, StoreError> {
    partition
        .queues
        .submit(queue, op)
        .await
        .map_err(|_| interrupted())?
}

async fn receive(
    partition: &Partition,
    queue: QueueName,
    params: ReceiveRequest,
    worker: String,
) -> Result<DeliveredMessages, StoreError> {
    let wait = std::time::Duration::from_millis(params.wait_ms.into());
    let queues = &partition.queues;
    let deadline = Instant::now() + wait;
    loop {
        let (reply, receiver) = oneshot::channel();
        let waiter = ReceiveWaiter {
            request: params.clone(),
            worker: worker.clone(),
            deadline,
            reply,
        };
        queues
            .requests
            .lock()
            .waiters
            .entry(queue.clone())
            .or_default()
            .push_back(waiter);
        queues.changed.notify_one();

        let assignment = receiver.await.map_err(|_| interrupted())??;
        let messages = read_messages(partition, &queue, &assignment)
            .await
            .inspect_err(|_| {
                let receipts = assignment
                    .slices
                    .iter()
                    .map(|slice| slice.receipt)
                    .collect();
                let reason = "the broker could not read the message";
                queues.nack(queue.clone(), receipts, READ_FAILURE_DELAY_MS, reason);
            })?;
        if !messages.is_empty() || Instant::now() >= deadline {
            return Ok(messages);
        }
    }
}

async fn read_messages(
    partition: &Partition,
    queue: &QueueName,
    assignment: &MessageAssignment,
) -> Result<DeliveredMessages, StoreError> {
    let mut receipts = Vec::<(Receipt, u64)>::new();
    let mut body = RecordBatchBuilder::new();
    let reading = read(partition, queue, &assignment.slices, |slice, id, record| {
        match receipts.last_mut() {
            Some((last, _)) if last.ids().end == id && id > slice.receipt.id => last.count += 1,
            _ => receipts.push((
                Receipt::new(id, slice.receipt.attempt),
                slice.first_delivered_ms,
            )),
        }
        // The worker does not need the topic, so a one-letter placeholder is used to save space.
        body.push(&Record {
            topic: "q",
            sequence: None,
            ..*record
        });
    });

    reading.await?;
    let visibility_timeout_ms = assignment.visibility_timeout_ms;
    Ok(DeliveredMessages {
        receipts,
        visibility_timeout_ms,
        body: body.finish(),
    })
}
