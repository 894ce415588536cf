//! Answers a request about queues on the leader of the partition.
//!
//! A request runs in the task of its caller. It passes its facts to the dispatcher, and reads the records of messages
//! itself, so that a slow read delays no other request.

use aklight_common::queue::{QueueName, Receipt};
use aklight_common::record::{BodyBuilder, Record};
use aklight_queue::{carried_headers, size};
use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::reading::read;
use super::request::{QueueAnswer, Request, encode_answer};
use super::tasks::Tasks;
use crate::error::StoreError;
use crate::partition::desk::{Grant, Waiter, Wanted, Work, Written};
use crate::partition::{PRODUCE_WAIT, Partition};
use crate::replication::{PeerError, Role};

/// About this many bytes of messages are copied to the end of the log in one batch. Workers wait during the write.
const CARRIED_BYTES: u64 = 1 << 20;

/// The delay before a message that could not be read is offered again. The broker repairs its log meanwhile. Without
/// the delay, the message would use up its delivery attempts.
const UNREAD_DELAY_MS: u32 = 15_000;

/// Answers the request of another broker.
///
/// # Errors
/// When the request cannot be decoded.
pub async fn serve_peer(partition: &Partition, request: &[u8]) -> Result<Bytes, PeerError> {
    let request = serde_json::from_slice(request);
    let request = request.map_err(|error| PeerError::Refused(error.to_string()))?;
    Ok(encode_answer(serve(partition, request).await))
}

/// Answers a request about queues. Fails if this broker does not lead the partition, or stops leading it meanwhile.
pub(super) async fn serve(
    partition: &Partition,
    request: Request,
) -> Result<QueueAnswer, StoreError> {
    let mut roles = partition.group().roles();
    let role @ Role::Leads(_) = *roles.borrow_and_update() else {
        return Err(StoreError::Unavailable("the leader of the partition changed".to_owned()));
    };
    let written = |written| QueueAnswer { written, ..QueueAnswer::default() };
    let answer = async {
        match request {
            Request::Receive { queue, wanted, by } => {
                let tasks = receive(partition, queue, wanted, by).await?;
                Ok(QueueAnswer { tasks, ..QueueAnswer::default() })
            }
            Request::Write { queue, fact } => {
                write(partition, queue, Work::Fact(fact)).await.map(written)
            }
            Request::Redrive { queue, to, below } => {
                write(partition, queue, Work::Redrive { to, below }).await.map(written)
            }
            Request::Carry { below } => carry(partition, below).await.map(written),
        }
    };
    tokio::select! {
        biased;
        answer = answer => answer,
        _ = roles.wait_for(|now| *now != role) => Err(interrupted()),
        () = partition.stop.cancelled() => Err(interrupted()),
    }
}

fn interrupted() -> StoreError {
    StoreError::Unknown("the leader of the partition changed".to_owned())
}

/// Passes a job to this broker's dispatcher, and waits until its records are committed.
///
/// # Errors
/// When it is not certain that the records are committed.
pub async fn write(
    partition: &Partition,
    queue: QueueName,
    work: Work,
) -> Result<Written, StoreError> {
    partition.desk.submit(queue, work).await.map_err(|_| interrupted())?
}

async fn receive(
    partition: &Partition,
    queue: QueueName,
    wanted: Wanted,
    by: String,
) -> Result<Tasks, StoreError> {
    let wait = std::time::Duration::from_millis(wanted.wait_ms.into());
    let (desk, until) = (&partition.desk, Instant::now() + wait);
    loop {
        let (answer, granted) = oneshot::channel();
        let waiter = Waiter { wanted: wanted.clone(), by: by.clone(), until, answer };
        desk.requests.lock().waiters.entry(queue.clone()).or_default().push_back(waiter);
        desk.changed.notify_one();
        let grant = granted.await.map_err(|_| interrupted())??;
        let tasks = collect(partition, &queue, &grant).await.inspect_err(|_| {
            let receipts = grant.pieces.iter().map(|piece| piece.receipt).collect();
            let reason = "the broker could not read the message";
            desk.give_back(queue.clone(), receipts, UNREAD_DELAY_MS, reason);
        })?;
        if !tasks.is_empty() || Instant::now() >= until {
            return Ok(tasks);
        }
    }
}

async fn collect(
    partition: &Partition,
    queue: &QueueName,
    grant: &Grant,
) -> Result<Tasks, StoreError> {
    let (mut receipts, mut body) = (Vec::<(Receipt, u64)>::new(), BodyBuilder::new());
    let reading = read(partition, queue, &grant.pieces, |piece, id, record| {
        match receipts.last_mut() {
            Some((last, _)) if last.ids().end == id && id > piece.receipt.id => last.count += 1,
            _ => receipts.push((Receipt::new(id, piece.receipt.attempt), piece.first_taken_ms)),
        }
        // The worker does not need the topic, so a one-letter placeholder is used to save space.
        body.push(&Record { topic: "q", once: None, ..*record });
    });
    reading.await?;
    Ok(Tasks { receipts, hold_ms: grant.hold_ms, body: body.finish() })
}

/// Copies some of the unfinished messages before the offset `below` to the end of the log. A count of 0 in the result
/// means that no such message is left.
async fn carry(partition: &Partition, below: u64) -> Result<Written, StoreError> {
    // All brokers ask at about the same time. The lock keeps their requests from copying the same messages.
    let turn = tokio::time::timeout(PRODUCE_WAIT, partition.carrying.lock()).await;
    let _turn = turn.map_err(|_| StoreError::Unavailable("the disk is busy".to_owned()))?;
    let found = partition.desk.table().iter().find_map(|queue| {
        let pieces = queue.before(below, CARRIED_BYTES);
        (!pieces.is_empty()).then(|| (queue.name().clone(), pieces))
    });
    let Some((queue, pieces)) = found else { return Ok(Written::default()) };
    let (mut records, mut bytes) = (Vec::new(), 0);
    let reading = read(partition, &queue, &pieces, |_, id, record| {
        // `pieces` was chosen by estimated sizes, so the limit is checked again with the real sizes. Messages that do
        // not fit follow in the next batch.
        if bytes < CARRIED_BYTES {
            bytes += u64::from(size(record));
            records.push((
                record.key.to_vec(),
                record.payload.to_vec(),
                carried_headers(id, record),
            ));
        }
    });
    reading.await?;
    write(partition, queue, Work::Carry(records)).await?;
    let messages = pieces.iter().map(|piece| u64::from(piece.receipt.count)).sum();
    Ok(Written { messages, ..Written::default() })
}
