//! The operations on queues that a client can request, and the rights that each one needs.
//!
//! | to | a caller needs |
//! |---|---|
//! | send | `write $queue/NAME` |
//! | receive, finish, return, extend, purge, redrive | `work NAME` |
//! | create | one of the two |
//! | change the settings, delete | both |
//! | see settings and counts | one of the two, or `read $queue/NAME`, or `read #` |
//! | name a queue for dead letters or for a redrive | `write` on that queue too |

use std::sync::Arc;

use aklight_auth::{Permission, Rights};
use aklight_common::queue::{
    DELAY_MS_MAX, HOLD_MS_MAX, IN_HAND_MAX, QueueName, QueueView, REASON_BYTES_MAX, RECEIVE_MAX,
    Receipt, Settings, WAIT_MS_MAX,
};
use aklight_common::record::{Extras, Record};
use aklight_common::{Offset, Pattern};
use aklight_queue::{Fact, Options};
use tokio::time::{sleep, timeout};

use super::Access;
use crate::control;
use crate::error::StoreError;
use crate::partition::desk::{Wanted, Written};
use crate::partition::{Outcome, Partition};
use crate::queues::{self, Request, Tasks};
use crate::read::barrier::{self, GLANCE_WAIT, READ_WAIT};
use crate::sessions::LEVEL_QUEUES;
use crate::writer;

/// The maximum number of attempts to change a queue's settings while other clients change them too.
const CHANGES_MAX: usize = 16;

/// The verb that describes a request for messages in error messages and in the audit log.
const RECEIVE_VERB: &str = "receive from";

/// The approximate maximum size of an answer to a worker, in bytes. `Offers` enforces this limit.
const ANSWER_BYTES: u64 = 4 << 20;

/// A message that a client sends.
#[derive(Debug, Clone, Copy)]
pub struct Message<'a> {
    /// The group. It is empty for a message without a group.
    pub group: &'a [u8],
    /// The payload.
    pub payload: &'a [u8],
    /// The headers: the message's attributes, and the headers defined in [`header`](aklight_common::queue::header).
    pub extras: Extras<'a>,
}

/// The handle through which one client uses one queue. The queue need not exist.
#[derive(Clone)]
pub struct Queue {
    access: Access,
    name: QueueName,
}

impl Access {
    /// Whether every broker of the cluster is known to support queues.
    #[must_use]
    pub fn allows_queues(&self) -> bool {
        self.store.sessions.metadata().level() >= LEVEL_QUEUES
    }

    /// Makes sure that every broker supports queues. Call it before a message is added to a [`Writer`](crate::Writer).
    ///
    /// # Errors
    /// When a broker runs an older release, or the caller may not write to the message's `topic`.
    pub async fn allow_queues(&self, topic: &str) -> Result<(), StoreError> {
        writer::check_topic_of(&self.caller, topic)?;
        control::allow_queues(&self.store).await
    }

    /// Returns the queues that the caller may see, in the order of their names. If a partition's leader does not answer
    /// within a second, the message counts of its queues may be out of date.
    ///
    /// # Errors
    /// When the caller's credential is no longer valid.
    pub async fn queues(&self) -> Result<Vec<QueueView>, StoreError> {
        let rights = self.caller.rights()?;
        if self.allows_queues() {
            barrier::caught_up(&self.store.partitions, GLANCE_WAIT).await;
        }
        let mut views = Vec::new();
        for partition in self.store.partitions.iter() {
            let (table, _) = partition.desk.table_now();
            let seen = table.iter().filter(|queue| may_see(&rights, queue.name()));
            views.extend(seen.map(|queue| queue.view(partition.id)));
        }
        views.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(views)
    }

    /// Returns the handle of a queue.
    #[must_use]
    pub fn queue(&self, name: QueueName) -> Queue {
        Queue { access: self.clone(), name }
    }
}

fn may_use(rights: &Rights, name: &QueueName) -> bool {
    rights.may_work(name.as_str()) || rights.may_write(name.topic().as_bytes())
}

fn may_see(rights: &Rights, name: &QueueName) -> bool {
    may_use(rights, name)
        || rights.may_read(name.topic().as_bytes())
        || rights.has(Permission::Read, &Pattern::all())
}

impl Queue {
    /// Returns the name.
    #[must_use]
    pub const fn name(&self) -> &QueueName {
        &self.name
    }

    fn partition(&self) -> Result<&Partition, StoreError> {
        self.access.store.partitions.of_queue(self.name.as_str())
    }

    fn check(&self, verb: &str, allows: fn(&Rights, &QueueName) -> bool) -> Result<(), StoreError> {
        let name = &self.name;
        let (action, needs) = (format_args!("{verb} queue {name}"), format_args!("work {name}"));
        self.access.caller.check(action, needs, |rights| allows(rights, name))?;
        Ok(())
    }

    fn check_work(&self, verb: &str) -> Result<(), StoreError> {
        self.check(verb, |rights, name| rights.may_work(name.as_str()))
    }

    /// Calls `look` with this broker's copy of the queue. Returns `None` if the queue does not exist there.
    fn look<T>(
        &self,
        look: impl FnOnce(&aklight_queue::Queue) -> T,
    ) -> Result<Option<T>, StoreError> {
        Ok(self.partition()?.desk.table().get(self.name.as_str()).map(look))
    }

    /// Waits until this broker's copy of the partition has every record that the leader has committed.
    async fn catch_up(&self) -> Result<(), StoreError> {
        let caught_up = self.partition()?.group().barrier(READ_WAIT).await;
        caught_up.map_err(|error| StoreError::Unavailable(format!("{error}: try again")))
    }

    async fn exists(&self) -> Result<bool, StoreError> {
        if self.look(|_| ())?.is_none() {
            self.catch_up().await?;
        }
        Ok(self.look(|_| ())?.is_some())
    }

    fn missing(&self) -> StoreError {
        StoreError::NoQueue(format!("there is no queue {}", self.name))
    }

    async fn write(&self, fact: Fact) -> Result<Written, StoreError> {
        let request = Request::Write { queue: self.name.clone(), fact };
        Ok(queues::ask(self.partition()?, request, None).await?.written)
    }

    /// Writes a fact (a state change) about the whole queue. The caller's next request to this broker sees the change.
    async fn manage(&self, fact: Fact) -> Result<Written, StoreError> {
        let written = self.write(fact).await?;
        // A failure to catch up is ignored, because the change is already committed.
        let _ = self.catch_up().await;
        Ok(written)
    }

    fn record(&self, verb: &str) {
        // Nothing is recorded for an anonymous caller, which exists only on a broker that requires no login.
        if self.access.caller.account_name().is_some() {
            self.access.caller.record(&format!("{verb} queue {}", self.name));
        }
    }

    /// Returns the settings from this broker's copy, or `None` if there is no such queue. The leader is asked only if
    /// the copy lacks the queue, so a change made at another broker can appear some milliseconds late.
    ///
    /// # Errors
    /// When the caller may not see the queue, or it is not known whether the queue exists.
    pub async fn settings(&self) -> Result<Option<Arc<Settings>>, StoreError> {
        self.check("see", may_see)?;
        self.exists().await?;
        self.look(|queue| queue.settings().clone())
    }

    /// Returns the settings and the counts, or `None` if there is no such queue.
    ///
    /// # Errors
    /// When the caller may not see the queue, or no leader answers.
    pub async fn view(&self) -> Result<Option<QueueView>, StoreError> {
        self.check("see", may_see)?;
        self.catch_up().await?;
        let partition = self.partition()?;
        let (table, _) = partition.desk.table_now();
        Ok(table.get(self.name.as_str()).map(|queue| queue.view(partition.id)))
    }

    /// Creates the queue. Returns false if it exists already; it is then not changed.
    ///
    /// # Errors
    /// When the caller lacks a right, the settings are not valid, or the cluster cannot store them.
    pub async fn create(&self, settings: Settings) -> Result<bool, StoreError> {
        self.check("create", may_use)?;
        self.check_settings(&settings, None)?;
        control::allow_queues(&self.access.store).await?;
        self.catch_up().await?;
        if self.exists().await? {
            return Ok(false);
        }
        self.partition()?.desk.room(self.name.as_str())?;
        let written = self.manage(Fact::Settings { settings, after: None }).await?;
        self.record("create");
        Ok(written.confirmed == [true])
    }

    fn check_settings(&self, new: &Settings, old: Option<&Settings>) -> Result<(), StoreError> {
        new.check(&self.name).map_err(|error| StoreError::Invalid(error.0))?;
        let is_new = |dead: &&QueueName| old.and_then(|old| old.dead.as_ref()) != Some(dead);
        let dead = new.dead.as_ref().filter(is_new);
        dead.map_or(Ok(()), |dead| self.access.check_writing(&dead.topic()))
    }

    /// Changes the settings. `change` is called again if another client has changed them meanwhile.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::create`]; when there is no such queue; when `change` fails.
    pub async fn configure(
        &self,
        change: impl Fn(&mut Settings) -> Result<(), StoreError> + Send,
    ) -> Result<(), StoreError> {
        self.check_work("change")?;
        self.access.check_writing(&self.name.topic())?;
        for _ in 0..CHANGES_MAX {
            self.catch_up().await?;
            let present = self.look(|queue| (queue.settings().clone(), queue.changed()))?;
            let (old, changed) = present.ok_or_else(|| self.missing())?;
            let mut settings = Settings::clone(&old);
            change(&mut settings)?;
            self.check_settings(&settings, Some(&old))?;
            let written = self.manage(Fact::Settings { settings, after: Some(changed) }).await?;
            if written.confirmed == [true] {
                self.record("change");
                return Ok(());
            }
        }
        Err(StoreError::Busy("other clients keep changing this queue: try again".to_owned()))
    }

    /// Deletes the queue and its messages. Its records stay in the log until retention deletes them.
    ///
    /// # Errors
    /// When the caller lacks a right, there is no such queue, or it is not certain that the queue is deleted.
    pub async fn delete(&self) -> Result<(), StoreError> {
        self.access.check_writing(&self.name.topic())?;
        self.clear("delete", Fact::Delete {}).await
    }

    /// Removes all messages, including those that workers are processing.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::delete`].
    pub async fn purge(&self) -> Result<(), StoreError> {
        self.clear("purge", Fact::Purge {}).await
    }

    async fn clear(&self, verb: &str, fact: Fact) -> Result<(), StoreError> {
        self.check_work(verb)?;
        if !self.exists().await? {
            return Err(self.missing());
        }
        self.manage(fact).await?;
        self.record(verb);
        Ok(())
    }

    /// Stores messages as one batch, and creates the queue if it is missing. Returns their ids. A duplicate gets the id
    /// of its original.
    ///
    /// # Errors
    /// When the caller lacks the right, a header is not valid, the queue is full, or it is not certain that the
    /// messages are stored.
    pub async fn send(&self, messages: &[Message<'_>]) -> Result<Vec<u64>, StoreError> {
        let (topic, mut writer) = (self.name.topic(), self.access.writer());
        if !self.access.allows_queues() {
            self.access.allow_queues(&topic).await?;
        }
        for Message { group, payload, extras } in messages {
            writer.add(&Record { extras: *extras, ..Record::new(&topic, group, payload) })?;
        }
        let Some(ticket) = writer.hand_in().await.pop() else { return Ok(Vec::new()) };
        let placed = ticket.settled().await?;
        self.access.store.stats.records_stored.inc_by(messages.len() as u64);
        let mut ids = Vec::with_capacity(messages.len());
        for (nth, message) in (0..).zip(messages) {
            let Some(Outcome::Stored(offset)) = placed.of(nth) else {
                return Err(StoreError::Unknown("the partition gave a message no id".to_owned()));
            };
            ids.push(match Options::of(message.extras).dedup {
                Some(dedup) => self.first_with(dedup, offset).await?,
                None => offset.0,
            });
        }
        Ok(ids)
    }

    /// Returns the id of the first message that had the deduplication id `dedup`. `offset` is the position of the
    /// record that was just stored with this deduplication id.
    async fn first_with(&self, dedup: &[u8], offset: Offset) -> Result<u64, StoreError> {
        let partition = self.partition()?;
        // If this broker's copy does not catch up in time, the record's own offset may be returned as a fallback.
        let _ = timeout(GLANCE_WAIT, partition.reach(Offset(offset.0 + 1))).await;
        Ok(partition.desk.table().first_with(&self.name, dedup).unwrap_or(offset.0))
    }

    fn check_wanted(&self, wanted: &Wanted) -> Result<(), StoreError> {
        self.check_work(RECEIVE_VERB)?;
        if !(1..=RECEIVE_MAX).contains(&wanted.max) {
            return Err(StoreError::Invalid(format!("ask for 1 to {RECEIVE_MAX} messages")));
        }
        at_most("the wait for a message", wanted.wait_ms, WAIT_MS_MAX)?;
        at_most("a visibility timeout", wanted.hold_ms.unwrap_or(0), HOLD_MS_MAX)
    }

    /// Estimates the bytes of the messages that [`Self::receive`] would hand out now, from this broker's copy.
    ///
    /// # Errors
    /// When the caller lacks the right, or a value is out of its range.
    pub fn expected_bytes(&self, wanted: &Wanted) -> Result<usize, StoreError> {
        self.check_wanted(wanted)?;
        let partition = self.partition()?.id;
        let Some(QueueView { counts, bytes, .. }) = self.look(|queue| queue.view(partition))?
        else {
            return Ok(0);
        };
        let average = bytes / (counts.sent - counts.done).max(1);
        Ok((average * counts.waiting.min(wanted.max.into())).min(ANSWER_BYTES) as usize)
    }

    /// Hands out messages to a worker, once a majority has stored the record of this delivery (`take`). A queue that
    /// does not exist counts as empty. The future may be dropped.
    ///
    /// # Errors
    /// When the caller lacks the right, a value is out of its range, or no leader answers.
    pub async fn receive(&self, wanted: Wanted) -> Result<Tasks, StoreError> {
        self.check_wanted(&wanted)?;
        let store = &self.access.store;
        control::allow_queues(store).await?;
        let (queue, by) = (self.name.clone(), self.access.caller.to_string());
        let request = Request::Receive { queue, wanted, by };
        let forbidden = async {
            while self.access.caller.account_name().is_some() {
                sleep(GLANCE_WAIT).await;
                self.check_work(RECEIVE_VERB)?;
            }
            std::future::pending().await
        };
        let tasks = tokio::select! {
            biased;
            answer = queues::ask(self.partition()?, request, Some(&store.far_waits)) => answer?.tasks,
            error = forbidden => return error,
            () = store.stopping.cancelled() => {
                return Err(StoreError::Unavailable("the broker is shutting down".to_owned()));
            }
        };
        // The right may have been revoked while the worker waited.
        self.check_work(RECEIVE_VERB).map(|()| tasks)
    }

    /// Marks messages as done. Returns for each receipt whether all of its messages have left the queue. The result is
    /// false if a message has become a dead letter, or has not yet reached the attempt that the receipt names.
    ///
    /// # Errors
    /// When the caller lacks the right, or it is not certain that the change is stored. The call may be repeated.
    pub async fn done(&self, receipts: &[Receipt]) -> Result<Vec<bool>, StoreError> {
        self.settle(receipts, Fact::Done).await
    }

    /// Puts messages back into the queue, where they wait for `delay_ms`. Returns one flag per receipt, which is true
    /// if the receipt is from the latest delivery attempt.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::done`], and when the delay is too long.
    pub async fn give_back(
        &self,
        receipts: &[Receipt],
        delay_ms: u32,
        reason: &str,
    ) -> Result<Vec<bool>, StoreError> {
        at_most("a delay", delay_ms, DELAY_MS_MAX)?;
        let reason = &reason[..reason.floor_char_boundary(REASON_BYTES_MAX)];
        self.settle(receipts, |messages| Fact::Back {
            messages,
            delay_ms,
            reason: reason.to_owned(),
        })
        .await
    }

    /// Sets the visibility timeout of messages to `hold_ms` from now. Returns for each receipt whether its messages
    /// were still held by the worker.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::done`], and when the timeout is too long.
    pub async fn hold(&self, receipts: &[Receipt], hold_ms: u32) -> Result<Vec<bool>, StoreError> {
        at_most("a visibility timeout", hold_ms, HOLD_MS_MAX)?;
        self.settle(receipts, |messages| Fact::Hold { messages, hold_ms, any_attempt: false }).await
    }

    /// Like [`Self::hold`], but also accepts the receipt of an earlier delivery attempt, unless that would shorten the
    /// timeout.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::hold`].
    pub async fn hold_any_attempt(
        &self,
        receipts: &[Receipt],
        hold_ms: u32,
    ) -> Result<Vec<bool>, StoreError> {
        at_most("a visibility timeout", hold_ms, HOLD_MS_MAX)?;
        self.settle(receipts, |messages| Fact::Hold { messages, hold_ms, any_attempt: true }).await
    }

    async fn settle(
        &self,
        receipts: &[Receipt],
        fact: impl Fn(Vec<Receipt>) -> Fact,
    ) -> Result<Vec<bool>, StoreError> {
        self.check_work("work on")?;
        if receipts.len() > RECEIVE_MAX as usize {
            return Err(StoreError::Invalid(format!("name at most {RECEIVE_MAX} receipts")));
        }
        if receipts.is_empty() || !self.exists().await? {
            return Ok(vec![false; receipts.len()]);
        }
        let (mut rest, mut confirmed) = (receipts, Vec::new());
        while !rest.is_empty() {
            let (some, later) = rest.split_at(in_one_fact(rest));
            confirmed.extend(self.write(fact(some.to_vec())).await?.confirmed);
            rest = later;
        }
        Ok(confirmed)
    }

    /// Moves the messages that no worker holds to the queue `to`. Without `to`, each message goes to the queue that it
    /// came from. Returns the number of messages whose move has started.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::delete`]. Some messages may have moved; the call may be repeated.
    pub async fn redrive(&self, to: Option<QueueName>) -> Result<u64, StoreError> {
        self.check_work("redrive")?;
        to.as_ref().map_or(Ok(()), |to| self.access.check_writing(&to.topic()))?;
        self.catch_up().await?;
        if !self.exists().await? {
            return Err(self.missing());
        }
        self.record("redrive");
        // Only messages before the present end of the log are moved. So a message that fails again and returns to this
        // queue is not moved a second time.
        let (partition, mut moved) = (self.partition()?, 0);
        let request = Request::Redrive { queue: self.name.clone(), to, below: partition.end().0 };
        loop {
            match queues::ask(partition, request.clone(), None).await?.written.messages {
                0 => return Ok(moved),
                more => moved += more,
            }
        }
    }
}

/// Returns how many of the receipts fit into one [`Fact`], at least one. The size is limited because every replica
/// visits each message that a fact names, and applies no other record meanwhile.
fn in_one_fact(receipts: &[Receipt]) -> usize {
    let mut messages = 0;
    let fits = |receipt: &&Receipt| {
        messages += u64::from(receipt.count);
        messages <= IN_HAND_MAX
    };
    receipts.iter().take_while(fits).count().max(1)
}

fn at_most(what: &str, ms: u32, max: u32) -> Result<(), StoreError> {
    if ms <= max { Ok(()) } else { Err(StoreError::Invalid(format!("{what} is at most {max} ms"))) }
}
