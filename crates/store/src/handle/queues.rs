//! The operations on queues that a client can request, and the permissions that each one needs.
//!
//! | to | a principal needs |
//! |---|---|
//! | send | `write $queue/NAME` |
//! | receive, ack, nack, extend, purge, redrive | `work NAME` |
//! | peek | `work NAME` or `read $queue/NAME` |
//! | create | one of the two |
//! | change the settings, delete | both |
//! | see settings and counts | one of the two, or `read $queue/NAME`, or `read #` |
//! | name a queue for dead letters or for a redrive | `write` on that queue too |

use std::sync::Arc;

use aklight_auth::{Acl, Permission};
use aklight_common::queue::{
    DELAY_MS_MAX, IN_FLIGHT_MAX, QueueName, QueueSettings, QueueView, REASON_BYTES_MAX,
    RECEIVE_MAX, Receipt, VISIBILITY_TIMEOUT_MS_MAX, WAIT_MS_MAX,
};
use aklight_common::record::{Record, RecordAttributes};
use aklight_common::{Offset, Pattern, boxed};
use aklight_partition::StoreError;
use aklight_partition::partition::queues::{QueueWriteResult, ReceiveRequest};
use aklight_partition::partition::{AppendOutcome, Partition};
use aklight_partition::queues::{self, DeliveredMessages, QueueRequest};
use aklight_partition::read::barrier::{self, READ_TIMEOUT, SHORT_READ_TIMEOUT};
use aklight_queue::{IdRange, QueueEvent, SendOptions};
use tokio::time::{Instant, sleep, timeout};

use super::StoreHandle;

/// The maximum number of attempts to change a queue's settings while other clients change them too.
const UPDATE_ATTEMPTS_MAX: usize = 16;

/// The verb that describes a request for messages in error messages and in the audit log.
const RECEIVE_VERB: &str = "receive from";

/// The approximate maximum size of a response to a worker, in bytes. `MessageSelector` enforces this limit.
const RESPONSE_BYTES_MAX: u64 = 4 << 20;

/// A message that a client sends.
#[derive(Debug, Clone, Copy)]
pub struct OutgoingMessage<'a> {
    /// The group. It is empty for a message without a group.
    pub group: &'a [u8],
    /// The payload.
    pub payload: &'a [u8],
    /// The headers: the message's attributes, and the headers defined in [`header`](aklight_common::queue::header).
    pub attributes: RecordAttributes<'a>,
}

/// The handle through which one client uses one queue. The queue need not exist.
#[derive(Clone)]
pub struct QueueHandle {
    handle: StoreHandle,
    name: QueueName,
}

impl StoreHandle {
    /// Returns the queues that the principal may see, in the order of their names. If a partition's leader does not
    /// respond within a second, the message counts of its queues may be out of date.
    ///
    /// # Errors
    /// When the principal's credential is no longer valid.
    #[boxed]
    pub async fn queues(&self) -> Result<Vec<QueueView>, StoreError> {
        let acl = self.principal.acl()?;
        barrier::confirm_replicas(
            self.store.partitions.default.iter().collect(),
            Instant::now() + SHORT_READ_TIMEOUT,
        )
        .await;

        let mut views = Vec::new();
        for partition in &self.store.partitions.default {
            let (table, _) = partition.queues.advanced_table();
            let visible = table.iter().filter(|queue| can_view(&acl, queue.name()));
            views.extend(visible.map(|queue| queue.view(partition.id)));
        }
        views.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(views)
    }

    /// Returns the handle of a queue.
    #[must_use]
    pub fn queue(&self, name: QueueName) -> QueueHandle {
        QueueHandle {
            handle: self.clone(),
            name,
        }
    }
}

fn can_use(acl: &Acl, name: &QueueName) -> bool {
    acl.can_consume_queue(name.as_str()) || acl.can_write(name.topic().as_bytes())
}

fn can_view(acl: &Acl, name: &QueueName) -> bool {
    can_use(acl, name)
        || acl.can_read(name.topic().as_bytes())
        || acl.has(Permission::Read, &Pattern::all())
}

impl QueueHandle {
    /// Returns the name.
    #[must_use]
    pub const fn name(&self) -> &QueueName {
        &self.name
    }

    fn partition(&self) -> &Partition {
        self.handle.store.partitions.for_queue(self.name.as_str())
    }

    fn authorize(
        &self,
        verb: &str,
        allows: fn(&Acl, &QueueName) -> bool,
    ) -> Result<(), StoreError> {
        let name = &self.name;
        let action = format_args!("{verb} queue {name}");
        let required = format_args!("work {name}");
        self.handle
            .principal
            .authorize(action, required, |acl| allows(acl, name))?;
        Ok(())
    }

    fn authorize_work(&self, verb: &str) -> Result<(), StoreError> {
        self.authorize(verb, |acl, name| acl.can_consume_queue(name.as_str()))
    }

    /// Calls `f` with the local replica of the queue. Returns `None` if the queue does not exist there.
    fn with_queue<T>(
        &self,
        f: impl FnOnce(&aklight_queue::Queue) -> T,
    ) -> Result<Option<T>, StoreError> {
        Ok(self
            .partition()
            .queues
            .table()
            .get(self.name.as_str())
            .map(f))
    }

    /// Waits until the local replica of the partition has every record that the leader has committed.
    async fn catch_up(&self) -> Result<(), StoreError> {
        let caught_up = self.partition().group().barrier(READ_TIMEOUT).await;
        caught_up.map_err(|error| StoreError::Unavailable(format!("{error}: try again")))
    }

    async fn exists(&self) -> Result<bool, StoreError> {
        if self.with_queue(|_| ())?.is_none() {
            self.catch_up().await?;
        }
        Ok(self.with_queue(|_| ())?.is_some())
    }

    fn not_found(&self) -> StoreError {
        StoreError::NoQueue(format!("there is no queue {}", self.name))
    }

    async fn write(&self, event: QueueEvent) -> Result<QueueWriteResult, StoreError> {
        let request = QueueRequest::Write {
            queue: self.name.clone(),
            event,
        };
        let response = queues::send_to_leader(self.partition(), request, None).await?;
        Ok(response.written)
    }

    /// Writes an event about the whole queue. The principal's next request to this broker sees the change.
    async fn write_and_catch_up(&self, event: QueueEvent) -> Result<QueueWriteResult, StoreError> {
        let written = self.write(event).await?;
        // A failure to catch up is ignored, because the change is already committed.
        let _ = self.catch_up().await;
        Ok(written)
    }

    fn audit(&self, verb: &str) {
        self.handle.audit(&format!("{verb} queue {}", self.name));
    }

    /// Returns the settings from the local replica, or `None` if there is no such queue. The leader is queried only if
    /// the replica lacks the queue, so a change made at another broker can appear some milliseconds late.
    ///
    /// # Errors
    /// When the principal may not see the queue, or it is not known whether the queue exists.
    #[boxed]
    pub async fn settings(&self) -> Result<Option<Arc<QueueSettings>>, StoreError> {
        self.authorize("see", can_view)?;
        self.exists().await?;
        self.with_queue(|queue| queue.settings().clone())
    }

    /// Returns the settings and the counts, or `None` if there is no such queue.
    ///
    /// # Errors
    /// When the principal may not see the queue, or no leader responds.
    #[boxed]
    pub async fn view(&self) -> Result<Option<QueueView>, StoreError> {
        self.authorize("see", can_view)?;
        self.catch_up().await?;
        let partition = self.partition();
        let (table, _) = partition.queues.advanced_table();
        Ok(table
            .get(self.name.as_str())
            .map(|queue| queue.view(partition.id)))
    }

    /// Creates the queue. Returns false if it exists already; it is then not changed.
    ///
    /// # Errors
    /// When the principal lacks a permission, the settings are not valid, or the cluster cannot store them.
    #[boxed]
    pub async fn create(&self, settings: QueueSettings) -> Result<bool, StoreError> {
        self.authorize("create", can_use)?;
        self.check_settings(&settings, None)?;
        self.catch_up().await?;
        if self.exists().await? {
            return Ok(false);
        }

        let StoreHandle {
            store, principal, ..
        } = &self.handle;
        let name = self.name.as_str();
        store
            .write_quotas
            .queue_bytes_left(principal, self.partition(), name, 0)?;
        self.partition().queues.remaining_bytes(name, 0)?;

        let event = QueueEvent::Settings {
            settings,
            expected_offset: None,
        };
        let written = self.write_and_catch_up(event).await?;
        self.audit("create");
        Ok(written.confirmed == [true])
    }

    fn check_settings(
        &self,
        new: &QueueSettings,
        old: Option<&QueueSettings>,
    ) -> Result<(), StoreError> {
        new.check(&self.name)
            .map_err(|error| StoreError::Invalid(error.0))?;

        let old_queue = old.and_then(|old| old.dead_letter_queue.as_ref());
        if let Some(queue) = &new.dead_letter_queue
            && Some(queue) != old_queue
        {
            self.handle.authorize_write(&queue.topic())?;
        }
        Ok(())
    }

    /// Changes the settings. `change` is called again if another client has changed them meanwhile.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::create`]; when there is no such queue; when `change` fails.
    pub async fn configure(
        &self,
        change: impl Fn(&mut QueueSettings) -> Result<(), StoreError> + Send,
    ) -> Result<(), StoreError> {
        self.authorize_work("change")?;
        self.handle.authorize_write(&self.name.topic())?;

        for _ in 0..UPDATE_ATTEMPTS_MAX {
            self.catch_up().await?;
            let current = self.with_queue(|queue| (queue.settings().clone(), queue.changed()))?;
            let (old, changed) = current.ok_or_else(|| self.not_found())?;
            let mut settings = QueueSettings::clone(&old);
            change(&mut settings)?;
            self.check_settings(&settings, Some(&old))?;

            let event = QueueEvent::Settings {
                settings,
                expected_offset: Some(changed),
            };
            if self.write_and_catch_up(event).await?.confirmed == [true] {
                self.audit("change");
                return Ok(());
            }
        }

        Err(StoreError::Busy(
            "other clients keep changing this queue: try again".to_owned(),
        ))
    }

    /// Deletes the queue and its messages. Its records stay in the log until retention deletes them.
    ///
    /// # Errors
    /// When the principal lacks a permission, there is no such queue, or it is not certain that the queue is deleted.
    #[boxed]
    pub async fn delete(&self) -> Result<(), StoreError> {
        self.handle.authorize_write(&self.name.topic())?;
        self.clear("delete", QueueEvent::Delete {}).await
    }

    /// Removes all messages, including those that workers are processing. Returns their number.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::delete`].
    #[boxed]
    pub async fn purge(&self) -> Result<u64, StoreError> {
        self.clear("purge", QueueEvent::Purge {}).await?;
        Ok(self
            .with_queue(aklight_queue::Queue::purged)?
            .unwrap_or_default())
    }

    /// Passes the first `count` unacknowledged messages whose id is at least `from` to `sink`, without receiving them.
    /// `sink` also gets whether a message is in flight. The attempt of its receipt is the number of deliveries so far.
    ///
    /// # Errors
    /// When the principal lacks the permission, there is no such queue, or the log cannot be read.
    pub async fn peek(
        &self,
        from: u64,
        count: usize,
        mut sink: impl FnMut(Receipt, bool, &Record<'_>) + Send,
    ) -> Result<(), StoreError> {
        self.authorize("peek at", |acl, name| {
            acl.can_consume_queue(name.as_str()) || acl.can_read(name.topic().as_bytes())
        })?;

        self.catch_up().await?;
        let messages = self.with_queue(|queue| queue.peek(from, count))?;
        let (slices, in_flight): (Vec<_>, Vec<_>) = messages
            .ok_or_else(|| self.not_found())?
            .into_iter()
            .map(|message| (message.slice, message.is_in_flight))
            .unzip();

        let reading = queues::read_available(
            self.partition(),
            &self.name,
            &slices,
            |slice, id, record| {
                let index = slices.partition_point(|other| other.receipt.id < id);
                sink(slice.receipt, in_flight[index], record);
            },
        );
        reading.await?;
        Ok(())
    }

    async fn clear(&self, verb: &str, event: QueueEvent) -> Result<(), StoreError> {
        self.authorize_work(verb)?;
        if !self.exists().await? {
            return Err(self.not_found());
        }
        self.write_and_catch_up(event).await?;
        self.audit(verb);
        Ok(())
    }

    /// Stores messages as one batch, and creates the queue if it is missing. Returns their ids. A duplicate gets the id
    /// of its original.
    ///
    /// # Errors
    /// When the principal lacks the permission, a header is not valid, the queue is full, or it is not certain that the
    /// messages are stored.
    #[boxed]
    pub async fn send(&self, messages: &[OutgoingMessage<'_>]) -> Result<Vec<u64>, StoreError> {
        let topic = self.name.topic();
        let mut writer = self.handle.writer();
        for message in messages {
            writer.add(&Record {
                attributes: message.attributes,
                ..Record::new(&topic, message.group, message.payload)
            })?;
        }

        let Some(append) = writer.submit().await.pop() else {
            return Ok(Vec::new());
        };
        let result = append.wait().await?;
        self.handle
            .store
            .stats
            .records_stored
            .inc_by(messages.len() as u64);

        let mut ids = Vec::with_capacity(messages.len());
        for (index, message) in (0..).zip(messages) {
            let Some(AppendOutcome::Stored(offset)) = result.get(index) else {
                return Err(StoreError::Unknown(
                    "the partition gave a message no id".to_owned(),
                ));
            };
            let id = match SendOptions::from_attributes(message.attributes).dedup {
                Some(dedup) => self.original_id(dedup, offset).await?,
                None => offset.0,
            };
            ids.push(id);
        }
        Ok(ids)
    }

    /// Returns the id of the first message that had the deduplication id `dedup`. `offset` is the position of the
    /// record that was just stored with this deduplication id.
    async fn original_id(&self, dedup: &[u8], offset: Offset) -> Result<u64, StoreError> {
        let partition = self.partition();
        // If the local replica does not catch up in time, the record's own offset may be returned as a fallback.
        let _ = timeout(
            SHORT_READ_TIMEOUT,
            partition.wait_for_offset(Offset(offset.0 + 1)),
        )
        .await;
        Ok(partition
            .queues
            .table()
            .dedup_original_id(&self.name, dedup)
            .unwrap_or(offset.0))
    }

    fn validate_receive(&self, params: &ReceiveRequest) -> Result<(), StoreError> {
        self.authorize_work(RECEIVE_VERB)?;
        if !(1..=RECEIVE_MAX).contains(&params.max) {
            return Err(StoreError::Invalid(format!(
                "the number of messages must be 1 to {RECEIVE_MAX}"
            )));
        }

        check_max_ms("the wait for a message", params.wait_ms, WAIT_MS_MAX)?;
        let timeout_ms = params.visibility_timeout_ms.unwrap_or(0);
        check_max_ms(
            "a visibility timeout",
            timeout_ms,
            VISIBILITY_TIMEOUT_MS_MAX,
        )
    }

    /// Estimates the bytes of the messages that [`Self::receive`] would return now, from the local replica.
    ///
    /// # Errors
    /// When the principal lacks the permission, or a value is out of its range.
    pub fn expected_bytes(&self, params: &ReceiveRequest) -> Result<usize, StoreError> {
        self.validate_receive(params)?;
        let partition = self.partition().id;
        let view = self.with_queue(|queue| queue.view(partition))?;
        let Some(QueueView { counts, bytes, .. }) = view else {
            return Ok(0);
        };
        let average = bytes / (counts.sent - counts.done).max(1);
        Ok((average * counts.ready.min(params.max.into())).min(RESPONSE_BYTES_MAX) as usize)
    }

    /// Assigns messages to a worker, once a majority has stored the `Assign` event. A queue that does not exist counts
    /// as empty. This method is cancel-safe.
    ///
    /// # Errors
    /// When the principal lacks the permission, a value is out of its range, or no leader responds.
    #[boxed]
    pub async fn receive(&self, params: ReceiveRequest) -> Result<DeliveredMessages, StoreError> {
        self.validate_receive(&params)?;

        let store = &self.handle.store;
        let request = QueueRequest::Receive {
            queue: self.name.clone(),
            params,
            worker: self.handle.principal.to_string(),
        };
        let forbidden = async {
            while self.handle.principal.account_name().is_some() {
                sleep(SHORT_READ_TIMEOUT).await;
                self.authorize_work(RECEIVE_VERB)?;
            }
            std::future::pending().await
        };

        let messages = tokio::select! {
            biased;
            response = queues::send_to_leader(self.partition(), request, Some(&store.remote_polls)) => response?.messages,
            error = forbidden => return error,
            () = store.stopping.cancelled() => {
                return Err(StoreError::Unavailable("the broker is shutting down".to_owned()));
            }
        };
        // The permission may have been revoked while the worker waited.
        self.authorize_work(RECEIVE_VERB)?;
        Ok(messages)
    }

    /// Acknowledges messages. Returns for each receipt whether all of its messages have left the queue. The result is
    /// false if a message has become a dead letter, or has not yet reached the attempt that the receipt names.
    ///
    /// # Errors
    /// When the principal lacks the permission, or it is not certain that the change is stored. The call may be
    /// retried.
    #[boxed]
    pub async fn ack(&self, receipts: &[Receipt]) -> Result<Vec<bool>, StoreError> {
        self.apply_to_receipts(receipts, QueueEvent::Ack).await
    }

    /// Returns messages to the queue, where they wait for `delay_ms`. Returns one flag per receipt, which is true if
    /// the receipt is from the latest delivery attempt.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::ack`], and when the delay is too long.
    #[boxed]
    pub async fn nack(
        &self,
        receipts: &[Receipt],
        delay_ms: u32,
        reason: &str,
    ) -> Result<Vec<bool>, StoreError> {
        check_max_ms("a delay", delay_ms, DELAY_MS_MAX)?;
        let reason = &reason[..reason.floor_char_boundary(REASON_BYTES_MAX)];
        let event = |messages| QueueEvent::Nack {
            messages,
            delay_ms,
            reason: reason.to_owned(),
        };
        self.apply_to_receipts(receipts, event).await
    }

    /// Sets the visibility timeout of messages to `visibility_timeout_ms` from now. Returns for each receipt whether
    /// its messages were still in flight.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::ack`], and when the timeout is too long.
    #[boxed]
    pub async fn set_visibility_timeout(
        &self,
        receipts: &[Receipt],
        visibility_timeout_ms: u32,
    ) -> Result<Vec<bool>, StoreError> {
        check_visibility_timeout(visibility_timeout_ms)?;
        let event = |messages| QueueEvent::ChangeVisibility {
            messages,
            visibility_timeout_ms,
            any_attempt: false,
        };
        self.apply_to_receipts(receipts, event).await
    }

    /// Like [`Self::set_visibility_timeout`], but also accepts the receipt of an earlier delivery attempt, unless that
    /// would shorten the timeout.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::set_visibility_timeout`].
    #[boxed]
    pub async fn set_visibility_timeout_any_attempt(
        &self,
        receipts: &[Receipt],
        visibility_timeout_ms: u32,
    ) -> Result<Vec<bool>, StoreError> {
        check_visibility_timeout(visibility_timeout_ms)?;
        let event = |messages| QueueEvent::ChangeVisibility {
            messages,
            visibility_timeout_ms,
            any_attempt: true,
        };
        self.apply_to_receipts(receipts, event).await
    }

    async fn apply_to_receipts(
        &self,
        receipts: &[Receipt],
        event: impl Fn(Vec<Receipt>) -> QueueEvent,
    ) -> Result<Vec<bool>, StoreError> {
        self.authorize_work("work on")?;
        if receipts.len() > RECEIVE_MAX as usize {
            return Err(StoreError::Invalid(format!(
                "a request must have at most {RECEIVE_MAX} receipts"
            )));
        }
        if receipts.is_empty() || !self.exists().await? {
            return Ok(vec![false; receipts.len()]);
        }

        let mut rest = receipts;
        let mut confirmed = Vec::new();
        while !rest.is_empty() {
            let (chunk, remaining) = rest.split_at(receipts_per_event(rest));
            confirmed.extend(self.write(event(chunk.to_vec())).await?.confirmed);
            rest = remaining;
        }
        Ok(confirmed)
    }

    /// Moves the messages that are not in flight to the queue `to`. Without `to`, each message goes to the queue that
    /// it came from. With `id`, moves only that message, even if it is in flight. Returns the number of messages whose
    /// move has started.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::delete`]. Some messages may have moved; the call may be retried. `NoQueue`
    /// if the queue has no message `id`.
    #[boxed]
    pub async fn redrive(&self, to: Option<QueueName>, id: Option<u64>) -> Result<u64, StoreError> {
        self.authorize_work("redrive")?;
        if let Some(to) = &to {
            self.handle.authorize_write(&to.topic())?;
        }

        self.catch_up().await?;
        if !self.exists().await? {
            return Err(self.not_found());
        }

        self.audit("redrive");
        if let Some(id) = id {
            let event = QueueEvent::Move {
                messages: vec![IdRange(id, 1)],
                to,
                is_dead_letter: false,
            };

            // No event is written for an unknown id.
            let exists = self.with_queue(|queue| queue.contains(id))? == Some(true);
            if !exists || self.write(event).await?.confirmed != [true] {
                return Err(StoreError::NoQueue(format!(
                    "queue {} has no message {id}",
                    self.name
                )));
            }
            return Ok(1);
        }

        // Only messages before the current end of the log are moved. So a message that fails again and returns to this
        // queue is not moved a second time.
        let partition = self.partition();
        let mut moved = 0;
        let request = QueueRequest::Redrive {
            queue: self.name.clone(),
            to,
            below: partition.end().0,
        };

        loop {
            let response = queues::send_to_leader(partition, request.clone(), None).await?;
            match response.written.messages {
                0 => return Ok(moved),
                count => moved += count,
            }
        }
    }
}

fn check_visibility_timeout(timeout_ms: u32) -> Result<(), StoreError> {
    check_max_ms(
        "a visibility timeout",
        timeout_ms,
        VISIBILITY_TIMEOUT_MS_MAX,
    )
}

/// Returns how many of the receipts fit into one [`QueueEvent`], at least one. The size is limited because every
/// replica visits each message that an event names, and applies no other record meanwhile.
fn receipts_per_event(receipts: &[Receipt]) -> usize {
    let mut messages = 0;
    let fits = |receipt: &&Receipt| {
        messages += u64::from(receipt.count);
        messages <= IN_FLIGHT_MAX
    };
    receipts.iter().take_while(fits).count().max(1)
}

fn check_max_ms(what: &str, ms: u32, max: u32) -> Result<(), StoreError> {
    if ms <= max {
        Ok(())
    } else {
        Err(StoreError::Invalid(format!(
            "{what} must be at most {max} ms"
        )))
    }
}
