//! Moves messages to other queues: dead letters, and messages that a user redrives.
//!
//! A move has three steps. First, the event `move` gives each message a sequence number, and workers no longer get the
//! message. Second, the message is written to its new queue with that sequence number, as with PRODUCE_ONCE. Third, the
//! event `remove` deletes the message from its old queue. A new leader repeats the second step, and the sequence number
//! keeps the message from being stored twice.
//!
//! A backup that has one step must have the earlier ones, although they are in different logs. So moves wait for it.

use std::sync::Arc;
use std::time::Duration;

use aklight_common::queue::{QueueName, header};
use aklight_common::record::{ProducerSequence, Record};
use aklight_partition::partition::queues::QueueOp;
use aklight_partition::partition::{MOVE_PRODUCER_PREFIX, Partition};
use aklight_partition::{StoreError, queues};
use aklight_queue::{IdRange, MessageMove, MessageSlice, QueueEvent, RemovalReason, moved_headers};
use aklight_raft::Role;
use tokio::time::sleep;

use super::transactions::wait_for_backup;
use crate::store::Store;
use crate::writer::BatchWriter;

/// About this many bytes are moved at a time, which is at most 4,096 messages. A partition remembers the last 8,192
/// sequence numbers of each producer, so it recognizes every message of a repeated move.
const BATCH_BYTES: u64 = 256 << 10;

/// The backoff after a move has failed, for example because the new queue is full.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Starts one task for each partition. The task runs the dispatcher of the partition's queues, and moves messages to
/// other queues, until the broker stops.
pub fn spawn_queue_tasks(store: &Arc<Store>) {
    for partition in store.partitions.default.clone() {
        let store = store.clone();
        tokio::spawn(async move {
            let partition = &*partition;
            tokio::select! {
                biased;
                () = queues::dispatch(partition) => {}
                () = run_mover(&store, partition) => {}
            }
        });
    }
}

async fn run_mover(store: &Arc<Store>, partition: &Partition) {
    loop {
        partition.move_ready.notified().await;
        if !matches!(partition.group().role(), Role::Leader(_)) {
            continue;
        }

        let moving: Vec<_> = (partition.queues.table().iter())
            .map(|queue| {
                (
                    queue.name().clone(),
                    queue.created(),
                    queue.moving(BATCH_BYTES),
                )
            })
            .filter(|(_, _, slices)| !slices.is_empty())
            .collect();

        let mut has_failed = false;
        for (queue, created, slices) in moving {
            if let Err(error) = move_batch(store, partition, &queue, created, &slices).await {
                tracing::debug!(%queue, %error, "messages cannot move yet");
                has_failed = true;
            }
        }

        if has_failed {
            sleep(RETRY_INTERVAL).await;
            partition.move_ready.notify_one();
        }
    }
}

async fn move_batch(
    store: &Arc<Store>,
    partition: &Partition,
    queue: &QueueName,
    created: u64,
    slices: &[MessageSlice],
) -> Result<(), StoreError> {
    while partition.are_moves_paused() {
        sleep(RETRY_INTERVAL).await;
    }
    wait_for_backup(store).await?;

    let producer = format!("{MOVE_PRODUCER_PREFIX}{}.{created}", partition.id);
    let mut writer = BatchWriter::without_principal(store.clone());
    let mut messages = Vec::new();
    let mut added = Ok(());
    let reading = queues::read(partition, queue, slices, |slice, id, record| {
        // Sequence numbers must be written in order, so no message is added after one was refused.
        let (Some(moving), Ok(())) = (&slice.moving, &added) else {
            return;
        };
        let headers = if moving.is_dead_letter {
            dead_letter_headers(partition, queue, slice, id, record)
        } else {
            Vec::new()
        };
        let attributes = moved_headers(record.attributes, &headers);
        let to = destination_queue(queue, moving, record);
        let topic = to.topic();
        let sequence = Some(ProducerSequence {
            producer: &producer,
            sequence: moving.sequence(id),
        });
        let record = Record {
            topic: &topic,
            sequence,
            attributes: attributes.get(),
            ..*record
        };
        added = if moving.is_dead_letter {
            writer.add(&record).map(drop)
        } else {
            writer.add_ignoring_limit(&to, &record)
        };
        if added.is_ok() {
            IdRange(id, 1).add_to(&mut messages);
        }
    });
    reading.await?;

    // A message may be refused because its sequence number is too old to check. That counts as success: later messages
    // are stored, so an earlier attempt has stored this one too.
    writer.flush().await?;
    if !messages.is_empty() {
        wait_for_backup(store).await?;
        let event = QueueEvent::Remove {
            messages,
            reason: RemovalReason::Moved,
        };
        queues::write(partition, queue.clone(), QueueOp::Event(event)).await?;
    }
    added
}

/// Returns the headers that are added to a dead letter: its queue, the reason, and the count and history of attempts.
fn dead_letter_headers(
    partition: &Partition,
    queue: &QueueName,
    slice: &MessageSlice,
    id: u64,
    record: &Record<'_>,
) -> Vec<(&'static str, String)> {
    let table = partition.queues.table();
    let history = table
        .get(queue.as_str())
        .and_then(|queue| queue.history(id));
    let (lines, reason) = history.unwrap_or(("", "not recorded"));
    let origin = record
        .attributes
        .header(header::ORIGIN)
        .map(|origin| String::from_utf8_lossy(origin).into_owned());
    vec![
        (header::FROM, queue.to_string()),
        (header::REASON, reason.to_owned()),
        (header::ATTEMPTS, slice.receipt.attempt.to_string()),
        (header::HISTORY, lines.to_owned()),
        (
            header::ORIGIN,
            origin.unwrap_or_else(|| format!("{queue}/{id}")),
        ),
    ]
}

/// Returns the queue to which a message moves: the requested queue, or else the queue that the message came from. If
/// neither is known, the message goes to the end of its current queue.
fn destination_queue(queue: &QueueName, moving: &MessageMove, record: &Record<'_>) -> QueueName {
    let origin = || {
        let (_, from) = record
            .attributes
            .headers()
            .find(|(name, _)| *name == header::FROM)?;
        std::str::from_utf8(from).ok()?.parse().ok()
    };
    moving
        .to
        .clone()
        .or_else(origin)
        .unwrap_or_else(|| queue.clone())
}
