//! The task that writes the facts (records of state changes) of a partition's queues while this broker is the leader.
//!
//! The dispatcher works in rounds. It collects the waiting requests, chooses messages for the workers, writes all facts
//! as one batch, and answers when the batch is applied. Requests that arrive meanwhile share the next round. So every
//! decision is made on the committed state, and there is no second state that could differ from it.
//!
//! A batch whose outcome is unknown may still be committed before the next one. That is safe: no client was told about
//! its facts, and the answers of a round are read from the queues' table after the round's batch is applied.

use std::collections::BTreeMap;
use std::time::Duration;

use aklight_common::queue::{QueueName, Receipt};
use aklight_common::record::{BodyBuilder, Extras, Record};
use aklight_common::{Offset, Term};
use aklight_queue::{Fact, Moment, Offers, Table, Topic};
use tokio::time::{Instant, sleep, timeout};

use crate::error::StoreError;
use crate::partition::Partition;
use crate::partition::desk::{Claim, Grant, Job, Requests, Work, Written};
use crate::replication::Role;

/// The dispatcher writes one batch in each round. At this size in bytes, further requests wait for the next round.
const ROUND_BYTES: usize = 1 << 20;

/// The longest time that the dispatcher sleeps while it waits for a deadline, such as the end of a message's delay. The
/// limit is needed because the clock for timestamps may change meanwhile, and because disconnected workers are removed
/// only during a round.
const REST_MAX: Duration = Duration::from_secs(1);

/// The pause after a round that failed. Without it, a full disk would keep the dispatcher busy.
const PAUSE: Duration = Duration::from_millis(100);

/// Serves the requests for a partition's queues whenever this broker leads the partition. Runs until the partition
/// stops.
pub async fn dispatch(partition: &Partition) {
    let (desk, mut roles) = (&partition.desk, partition.group().roles());
    loop {
        let role = *roles.borrow_and_update();
        // Visibility timeouts restart at each change of role. Only those of the leader have an effect. Followers
        // restart theirs too, so that they report the same message counts.
        desk.table().restart_timeouts(desk.now());
        let leading = async {
            match role {
                Role::Leads(term) => lead(partition, term).await,
                _ => std::future::pending().await,
            }
        };
        let goes_on = tokio::select! {
            biased;
            () = partition.stop.cancelled() => false,
            changed = roles.wait_for(|now| *now != role) => changed.is_ok(),
            () = leading => false,
        };
        // The role has changed or the partition stops, so all waiting requests are dropped. Their callers notice this,
        // and ask the next leader.
        *desk.requests.lock() = Requests::default();
        if !goes_on {
            return;
        }
    }
}

async fn lead(partition: &Partition, term: Term) {
    let desk = &partition.desk;
    loop {
        let (round, rest) = Round::plan(partition);
        if round.is_empty() {
            match rest {
                Some(rest) => drop(timeout(rest, desk.changed.notified()).await),
                None => desk.changed.notified().await,
            }
        } else if round.run(partition, term).await.is_err() {
            sleep(PAUSE).await;
        }
        // A broker that has the only copy commits without waiting, so this task would otherwise never yield.
        tokio::task::consume_budget().await;
    }
}

/// The records of one batch, and the requests that wait for it.
struct Round {
    body: BodyBuilder,
    time_us: u64,
    /// The write requests in this batch. Each has the number of messages that it moves, which is 0 except for a
    /// redrive.
    jobs: Vec<(Job, u64)>,
    claims: Vec<Claim>,
}

impl Round {
    /// Decides what to write next. Also returns how long the dispatcher may sleep if no request arrives.
    fn plan(partition: &Partition) -> (Self, Option<Duration>) {
        let desk = &partition.desk;
        let (table, now) = desk.table_now();
        let mut requests = desk.requests.lock();
        let time_us = partition.now_us();
        let mut round = Self { body: BodyBuilder::new(), time_us, jobs: vec![], claims: vec![] };
        round.add_jobs(&table, &mut requests);
        for queue in table.iter() {
            if round.has_room() {
                queue.chores(now).for_each(|fact| round.add(queue.name(), &fact));
            }
            if !queue.moving(1).is_empty() {
                partition.moving.notify_one();
            }
        }
        let waiter = round.add_takes(&table, &mut requests, now);
        let timer = table.iter().filter_map(|queue| queue.next_change_ms(now)).min();
        let rest = timer.map(Duration::from_millis).into_iter().chain(waiter).min();
        (round, rest.map(|rest| rest.min(REST_MAX)))
    }

    fn is_empty(&self) -> bool {
        self.body.is_empty() && self.jobs.is_empty()
    }

    fn has_room(&self) -> bool {
        self.body.len() < ROUND_BYTES
    }

    fn add(&mut self, queue: &QueueName, fact: &Fact) {
        self.push(&Topic::State.of(queue), b"", &fact.encode(), Extras::NONE);
    }

    fn push(&mut self, topic: &str, key: &[u8], payload: &[u8], extras: Extras<'_>) {
        let time_us = self.time_us + u64::from(self.body.records());
        self.body.push(&Record { time_us, extras, ..Record::new(topic, key, payload) });
    }

    fn add_jobs(&mut self, table: &Table, requests: &mut Requests) {
        let mut done: BTreeMap<QueueName, Vec<Receipt>> = BTreeMap::new();
        let mut done_bytes = 0;
        while self.body.len() + done_bytes < ROUND_BYTES
            && let Some(job) = requests.jobs.pop_front()
        {
            let mut messages = 0;
            match &job.work {
                Work::Fact(Fact::Done(receipts)) => {
                    done.entry(job.queue.clone()).or_default().extend(receipts);
                    done_bytes += size_of_val(&receipts[..]);
                }
                Work::Fact(fact) => self.add(&job.queue, fact),
                Work::Redrive { to, below } => {
                    if let Some(ids) = table.get(job.queue.as_str()).and_then(|q| q.free(*below)) {
                        messages = ids.iter().map(|ids| u64::from(ids.1)).sum();
                        let fact = Fact::Move { messages: ids, to: to.clone(), dead: false };
                        self.add(&job.queue, &fact);
                    }
                }
                Work::Carry(records) => {
                    let topic = Topic::Carried.of(&job.queue);
                    for (key, payload, extras) in records {
                        self.push(&topic, key, payload, extras.get());
                    }
                }
            }
            self.jobs.push((job, messages));
        }
        for (queue, mut receipts) in done {
            receipts.sort_unstable();
            let mut joined = Vec::new();
            receipts.into_iter().for_each(|receipt| receipt.add_to(&mut joined));
            self.add(&queue, &Fact::Done(joined));
        }
    }

    /// Serves the waiting workers in their order, and answers those whose time is up. Returns the time until the
    /// earliest deadline of the workers that still wait.
    fn add_takes(
        &mut self,
        table: &Table,
        requests: &mut Requests,
        now: Moment,
    ) -> Option<Duration> {
        let (instant, mut first) = (Instant::now(), None::<Instant>);
        requests.waiters.retain(|name, waiters| {
            let mut offers = table.get(name.as_str()).map(|queue| Offers::new(queue, now));
            for _ in 0..waiters.len() {
                let Some(waiter) = waiters.pop_front().filter(|w| !w.answer.is_closed()) else {
                    continue;
                };
                let (wanted, has_room) = (&waiter.wanted, self.has_room());
                let offers = offers.as_mut().filter(|_| has_room);
                let messages = offers.map(|offers| offers.pick(wanted.max, wanted.whole_groups));
                if let Some(messages) = messages.filter(|messages| !messages.is_empty()) {
                    let by = waiter.by.clone();
                    let claim = Claim::new(table, name.clone(), waiter, messages.clone());
                    self.add(name, &Fact::Take { messages, hold_ms: claim.hold_ms, by });
                    self.claims.push(claim);
                } else if has_room && waiter.until <= instant {
                    // A worker that has left needs no answer.
                    let _ = waiter.answer.send(Ok(Grant::default()));
                } else {
                    first = Some(first.map_or(waiter.until, |first| first.min(waiter.until)));
                    waiters.push_back(waiter);
                }
            }
            !waiters.is_empty()
        });
        first.map(|first| first.saturating_duration_since(instant))
    }

    async fn run(self, partition: &Partition, term: Term) -> Result<(), StoreError> {
        let Self { body, jobs, claims, .. } = self;
        let stored =
            if body.is_empty() { Ok(()) } else { partition.store_own(body.finish(), term).await };
        // A caller that has left needs no answer.
        for (Job { queue, work, answer }, messages) in jobs {
            let _ = answer.send(stored.clone().map(|()| match work {
                Work::Fact(fact) => {
                    Written { confirmed: partition.desk.table().confirms(&queue, &fact), messages }
                }
                _ => Written { confirmed: Vec::new(), messages },
            }));
        }
        for claim in claims {
            match &stored {
                Ok(()) => partition.desk.grant(claim, Offset(0)),
                Err(error) => drop(claim.waiter.answer.send(Err(error.clone()))),
            }
        }
        stored
    }
}
