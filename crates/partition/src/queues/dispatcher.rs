//! The task that writes the events of a partition's queues while this broker is the leader.
//!
//! The dispatcher works in rounds. It collects the waiting requests, chooses messages for the workers, writes all
//! events as one batch, and responds when the batch is applied. Requests that arrive meanwhile share the next round. So
//! every decision is made on the committed state, and there is no second state that could differ from it.
//!
//! A batch whose outcome is unknown may still be committed before the next one. That is safe: no client was notified of
//! its events, and the responses of a round are read from the queues' table after the round's batch is applied.

use std::collections::BTreeMap;
use std::time::Duration;

use aklight_common::queue::{IN_FLIGHT_MAX, QueueName, Receipt};
use aklight_common::record::{Record, RecordAttributes, RecordBatchBuilder};
use aklight_common::{Offset, Term, boxed};
use aklight_queue::{
    ClockReading, GroupDelivery, MessageSelector, QueueEvent, QueueTable, QueueTopic,
};
use aklight_raft::Role;
use tokio::time::{Instant, sleep, timeout};

use crate::error::StoreError;
use crate::partition::Partition;
use crate::partition::queues::{
    MessageAssignment, PendingAssignment, PendingRequests, QueueOp, QueueWrite, QueueWriteResult,
};

/// The dispatcher writes one batch in each round. At this size in bytes, further requests wait for the next round.
const ROUND_BYTES: usize = 1 << 20;

/// The longest time that the dispatcher sleeps while it waits for a deadline, such as the end of a message's delay. The
/// limit is needed because the clock for timestamps may change meanwhile, and because disconnected workers are removed
/// only during a round.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// The backoff after a round that failed. Without it, a full disk would keep the dispatcher busy.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Serves the requests for a partition's queues whenever this broker leads the partition. Runs until the partition
/// stops.
#[boxed]
pub async fn dispatch(partition: &Partition) {
    let queues = &partition.queues;
    let mut roles = partition.group().roles();
    loop {
        let role = *roles.borrow_and_update();
        // Visibility timeouts restart at each change of role. Only those of the leader have an effect. Followers
        // restart theirs too, so that they report the same message counts.
        queues.table().restart_timeouts(queues.now());
        let leading = async {
            match role {
                Role::Leader(term) => lead(partition, term).await,
                _ => std::future::pending().await,
            }
        };
        let should_continue = tokio::select! {
            biased;
            () = partition.stop.cancelled() => false,
            changed = roles.wait_for(|current| *current != role) => changed.is_ok(),
            () = leading => false,
        };

        // The role has changed or the partition stops, so all waiting requests are dropped. Their callers notice this,
        // and retry at the next leader.
        *queues.requests.lock() = PendingRequests::default();
        if !should_continue {
            return;
        }
    }
}

async fn lead(partition: &Partition, term: Term) {
    let queues = &partition.queues;
    loop {
        let (round, sleep_for) = DispatchRound::prepare_next(partition);
        if round.is_empty() {
            match sleep_for {
                Some(sleep_for) => drop(timeout(sleep_for, queues.changed.notified()).await),
                None => queues.changed.notified().await,
            }
        } else if round.run(partition, term).await.is_err() {
            sleep(RETRY_INTERVAL).await;
        }
        // A broker that has the only replica commits without waiting, so this task would otherwise never yield.
        tokio::task::consume_budget().await;
    }
}

/// The records of one batch, and the requests that wait for it.
struct DispatchRound {
    body: RecordBatchBuilder,
    time_us: u64,
    /// The write requests in this batch. Each has the number of messages that it moves, which is 0 except for a
    /// redrive.
    writes: Vec<(QueueWrite, u64)>,
    assignments: Vec<PendingAssignment>,
}

impl DispatchRound {
    /// Decides what to write next. Also returns how long the dispatcher may sleep if no request arrives.
    fn prepare_next(partition: &Partition) -> (Self, Option<Duration>) {
        let queues = &partition.queues;
        let (table, now) = queues.advanced_table();
        // This comes after `now`, so that it covers any jump that `now` includes.
        let steady_ms = partition.clock_steady_ms();
        let mut requests = queues.requests.lock();
        let time_us = partition.now_us();
        let mut round = Self {
            body: RecordBatchBuilder::new(),
            time_us,
            writes: vec![],
            assignments: vec![],
        };
        round.add_writes(&table, &mut requests);

        for queue in table.iter() {
            if round.has_capacity() {
                for event in queue.maintenance_events(now, steady_ms) {
                    round.add(queue.name(), &event);
                }
            }
            if !queue.moving(1).is_empty() {
                partition.move_ready.notify_one();
            }
        }

        let until_waiter = round.add_assignments(&table, &mut requests, now);
        let until_timer = table
            .iter()
            .filter_map(|queue| queue.next_deadline_ms(now, steady_ms))
            .min()
            .map(Duration::from_millis);
        let sleep_for = [until_timer, until_waiter].into_iter().flatten().min();
        (round, sleep_for.map(|sleep_for| sleep_for.min(SLEEP_MAX)))
    }

    fn is_empty(&self) -> bool {
        self.body.is_empty() && self.writes.is_empty()
    }

    fn has_capacity(&self) -> bool {
        self.body.len() < ROUND_BYTES
    }

    fn add(&mut self, queue: &QueueName, event: &QueueEvent) {
        self.push(
            &QueueTopic::State.name_for(queue),
            b"",
            &event.encode(),
            RecordAttributes::NONE,
        );
    }

    fn push(&mut self, topic: &str, key: &[u8], payload: &[u8], attributes: RecordAttributes<'_>) {
        let time_us = self.time_us + u64::from(self.body.records());
        self.body.push(&Record {
            time_us,
            attributes,
            ..Record::new(topic, key, payload)
        });
    }

    fn add_writes(&mut self, table: &QueueTable, requests: &mut PendingRequests) {
        let mut acks: BTreeMap<QueueName, Vec<Receipt>> = BTreeMap::new();
        let mut ack_bytes = 0;
        // A replica visits each message that a receipt names, and a receipt of a few bytes can name many.
        let mut named_messages = 0;
        while self.body.len() + ack_bytes < ROUND_BYTES
            && named_messages < IN_FLIGHT_MAX
            && let Some(write) = requests.writes.pop_front()
        {
            if let QueueOp::Event(
                QueueEvent::Ack(receipts)
                | QueueEvent::Nack {
                    messages: receipts, ..
                }
                | QueueEvent::ChangeVisibility {
                    messages: receipts, ..
                },
            ) = &write.op
            {
                named_messages += receipts
                    .iter()
                    .map(|receipt| u64::from(receipt.count))
                    .sum::<u64>();
            }

            let mut messages = 0;
            match &write.op {
                QueueOp::Event(QueueEvent::Ack(receipts)) => {
                    acks.entry(write.queue.clone())
                        .or_default()
                        .extend(receipts);
                    ack_bytes += size_of_val(&receipts[..]);
                }
                QueueOp::Event(event) => self.add(&write.queue, event),
                QueueOp::Redrive { to, below } => {
                    let queue = table.get(write.queue.as_str());
                    if let Some(ids) = queue.and_then(|queue| queue.redrivable(*below)) {
                        messages = ids.iter().map(|ids| u64::from(ids.1)).sum();
                        let to = to.clone();
                        let event = QueueEvent::Move {
                            messages: ids,
                            to,
                            is_dead_letter: false,
                        };
                        self.add(&write.queue, &event);
                    }
                }
            }
            self.writes.push((write, messages));
        }

        for (queue, mut receipts) in acks {
            receipts.sort_unstable();
            let mut merged = Vec::new();
            for receipt in receipts {
                receipt.add_to(&mut merged);
            }
            self.add(&queue, &QueueEvent::Ack(merged));
        }
    }

    /// Serves the waiting workers in their order, and responds to those whose deadline has passed. Returns the time
    /// until the earliest deadline of the workers that still wait.
    fn add_assignments(
        &mut self,
        table: &QueueTable,
        requests: &mut PendingRequests,
        now: ClockReading,
    ) -> Option<Duration> {
        let instant = Instant::now();
        let mut earliest = None::<Instant>;
        requests.waiters.retain(|name, waiters| {
            let mut selector = table
                .get(name.as_str())
                .map(|queue| MessageSelector::new(queue, now));
            for _ in 0..waiters.len() {
                let Some(waiter) = waiters.pop_front() else {
                    break;
                };
                if waiter.reply.is_closed() {
                    continue;
                }

                let has_capacity = self.has_capacity();
                let messages = if has_capacity && let Some(selector) = &mut selector {
                    let delivery = if waiter.request.whole_groups {
                        GroupDelivery::WholeGroup
                    } else {
                        GroupDelivery::OneMessage
                    };
                    selector.pick(waiter.request.max, delivery)
                } else {
                    Vec::new()
                };
                if !messages.is_empty() {
                    let worker = waiter.worker.clone();
                    let assignment =
                        PendingAssignment::new(table, name.clone(), waiter, messages.clone());
                    let event = QueueEvent::Assign {
                        messages,
                        visibility_timeout_ms: assignment.visibility_timeout_ms,
                        worker,
                    };
                    self.add(name, &event);
                    self.assignments.push(assignment);
                } else if has_capacity && waiter.deadline <= instant {
                    // A worker that has disconnected needs no response.
                    let _ = waiter.reply.send(Ok(MessageAssignment::default()));
                } else {
                    earliest = Some(
                        earliest.map_or(waiter.deadline, |earliest| earliest.min(waiter.deadline)),
                    );
                    waiters.push_back(waiter);
                }
            }
            !waiters.is_empty()
        });
        earliest.map(|earliest| earliest.saturating_duration_since(instant))
    }

    async fn run(self, partition: &Partition, term: Term) -> Result<(), StoreError> {
        let Self {
            body,
            writes,
            assignments,
            ..
        } = self;
        let stored = if body.is_empty() {
            Ok(())
        } else {
            partition.append_as_leader(body.finish(), term).await
        };

        // A caller that has disconnected needs no response.
        for (QueueWrite { queue, op, reply }, messages) in writes {
            if let Err(error) = &stored {
                let _ = reply.send(Err(error.clone()));
                continue;
            }
            let confirmed = match op {
                QueueOp::Event(event) => partition.queues.table().confirms(&queue, &event),
                QueueOp::Redrive { .. } => Vec::new(),
            };
            let _ = reply.send(Ok(QueueWriteResult {
                confirmed,
                messages,
            }));
        }

        for assignment in assignments {
            match &stored {
                Ok(()) => partition.queues.complete_assignment(assignment, Offset(0)),
                Err(error) => drop(assignment.waiter.reply.send(Err(error.clone()))),
            }
        }
        stored
    }
}
