//! The task that decides the order of a partition's new records. It takes batches from a mailbox. If this broker
//! leads the partition, it proposes them to the Raft group. Otherwise it forwards them to the leader.
//!
//! ```text
//!                      ┌─ this broker leads ─────▶ proposals to the Raft group
//! mailbox ──▶ queue ───┤
//!                      └─ another broker leads ──▶ stream to that broker
//! ```
//!
//! The order is kept through every change of leader. Only one of the two routes is used at a time. The actor
//! switches to a new route only when all batches that were sent on the old one have a result. Batches that were
//! refused, and so are not stored, go back to the front of the queue, in their old order. While there is no leader,
//! batches wait in the queue until their deadline.
//!
//! Batches that another broker has forwarded are not forwarded again. This broker proposes them only while it leads in
//! the same term in which it accepted that broker's stream. Otherwise it sends them back.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use aklight_raft::{GroupId, Peers, Role};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::MAILBOX_BATCHES_MAX;
use super::append_result::ProduceError;
use super::follower::FollowerState;
use super::forward_session::ForwardSessions;
use super::leader::{LeaderState, no_leader_error};
use super::leader_tracker::LeaderTracker;
use super::mailbox::MailboxReceiver;
use super::pending_batch::{BatchWaiter, PendingBatch};

/// The maximum size in bytes of a batch that is made by merging small batches. It is large enough to make the cost per
/// batch negligible, and small enough that reading a whole batch for one record wastes little.
const MERGED_BYTES_MAX: usize = 256 << 10;

/// A batch of this many bytes or more is not merged with others, because merging would copy its bytes for no gain. The
/// value must not be much lower: with a value of 32 KiB, the throughput is halved when many clients send batches of
/// just over 32 KiB and wait for each sync.
const LARGE_BATCH_BYTES: usize = 64 << 10;

/// The backoff before batches are sent to the same leader again. A leader refuses batches immediately while it
/// transfers its leadership or has no contact with the majority. That state can last as long as an election, so without
/// the backoff this broker would retry in a tight loop.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// The task that decides the order of a partition's records.
pub(crate) struct PartitionActor {
    pub(super) group: GroupId,

    pub(super) forward_sessions: Arc<ForwardSessions>,
    pub(super) peers: Arc<Peers>,
    pub(super) leader: LeaderTracker,
    pub(super) mailbox: MailboxReceiver,
    pub(super) stop: CancellationToken,
    pub(super) state: ActorState,
}

/// The state of a partition's actor: the queued batches, and where they go.
#[derive(Default)]
pub(super) struct ActorState {
    queue: VecDeque<PendingBatch>,
    route: AppendRoute,
    /// This broker's role in the partition's Raft group, as it was last read.
    role: Role,
    /// The backoff after a failure to send batches to the partition's leader. Holds this broker's Raft role at the time
    /// of the failure, and the time at which the backoff ends. It ends early if the role changes.
    backoff: Option<(Role, Instant)>,
    /// Whether the mailbox is closed and empty.
    is_closed: bool,
}

/// Where an actor sends batches: to its own Raft group, to the leader on another broker, or nowhere.
#[derive(Default)]
enum AppendRoute {
    #[default]
    Unavailable,
    Leader(LeaderState),
    Follower(FollowerState),
}

impl PartitionActor {
    /// Accepts and stores records until it is stopped and every caller has a reply.
    pub async fn run(mut self) {
        loop {
            self.expire_waiters();
            self.update_route();
            self.send().await;
            if self.is_done() {
                return;
            }
            self.wait().await;
        }
    }

    /// Waits until there is something to do. While the actor waits, callers may store records directly in their own
    /// threads, but only if no earlier batch is still waiting for its result.
    async fn wait(&mut self) {
        let deadline = self.next_deadline();
        let is_inline = self.state.queue.is_empty()
            && !self.mailbox.is_closed()
            && self.share_leader_state().await;
        let ActorState {
            queue,
            route,
            is_closed,
            ..
        } = &mut self.state;
        let has_capacity = !*is_closed && queue.len() < MAILBOX_BATCHES_MAX;
        tokio::select! {
            biased;
            () = route.next() => {}
            () = self.leader.changed() => {}
            () = self.mailbox.notified(), if is_inline => {}
            batch = self.mailbox.recv(), if has_capacity && !is_inline => match batch {
                Some(batch) => self.enqueue(batch),
                None => *is_closed = true,
            },
            // The broker is shutting down, so `mailbox` is closed. Batches that are already in it still get a reply.
            () = self.stop.cancelled(), if !self.mailbox.is_closed() => self.mailbox.close(),
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {}
        }

        if is_inline {
            self.reclaim_leader_state().await;
        }
    }

    /// Reclaims the `LeaderState`, which an idle actor shares with callers. This can block if a caller is writing to a
    /// disk that hangs. While it waits, the actor queues new batches and fails those that time out. No caller can write
    /// ahead of the queued batches, because the actor is next in line for its lock.
    async fn reclaim_leader_state(&mut self) {
        let mut leader = std::pin::pin!(self.mailbox.reclaim());
        loop {
            let deadline = self.next_deadline();
            let has_capacity = self.state.queue.len() < MAILBOX_BATCHES_MAX;
            tokio::select! {
                biased;
                leader = &mut leader => {
                    self.state.route = leader.map_or(AppendRoute::Unavailable, AppendRoute::Leader);
                    return;
                }
                Some(batch) = self.mailbox.recv(), if has_capacity => self.enqueue(batch),
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => self.expire_waiters(),
            }
        }
    }

    async fn share_leader_state(&mut self) -> bool {
        match std::mem::take(&mut self.state.route) {
            AppendRoute::Leader(leader) if leader.allows_inline_append() => {
                self.mailbox.share(leader).await;
                true
            }
            route => {
                self.state.route = route;
                false
            }
        }
    }

    /// Returns when the actor must next wake up even if nothing arrives, for example because a queued batch reaches its
    /// deadline.
    fn next_deadline(&self) -> Option<Instant> {
        let route = match &self.state.route {
            AppendRoute::Unavailable => self
                .state
                .backoff
                .map(|(_, until)| until)
                .filter(|until| *until > Instant::now()),
            AppendRoute::Leader(leader) => leader.deadline(),
            AppendRoute::Follower(follower) => follower.deadline(),
        };
        self.state
            .queue
            .iter()
            .filter_map(PendingBatch::deadline)
            .chain(route)
            .min()
    }

    /// Replies with an error to the callers whose deadline has passed.
    fn expire_waiters(&mut self) {
        let now = Instant::now();
        match &mut self.state.route {
            AppendRoute::Unavailable => {}
            AppendRoute::Leader(leader) => leader.expire_waiters(now),
            AppendRoute::Follower(follower) => follower.expire_waiters(now),
        }

        if self
            .state
            .queue
            .iter()
            .any(|batch| batch.deadline().is_none_or(|deadline| deadline <= now))
        {
            let error = |_: &BatchWaiter| {
                no_leader_error(self.leader.replica().map(|replica| &*replica.proposer))
            };
            let queue = std::mem::take(&mut self.state.queue).into_iter();
            self.state.queue = queue
                .filter_map(|batch| batch.retain(|waiter| waiter.deadline > now, error))
                .collect();
        }
    }

    /// Handles a change of leader: stops sending batches to the old leader, and starts sending them to the
    /// new leader.
    fn update_route(&mut self) {
        let role = self.leader.role();
        let now = Instant::now();
        let ended = match &mut self.state.route {
            AppendRoute::Unavailable => false,
            AppendRoute::Leader(leader) => {
                if role != Role::Leader(leader.term()) {
                    leader.stop();
                }
                leader.has_ended()
            }
            AppendRoute::Follower(follower) => {
                follower.set_peer_is_leader(role == Role::Follower(follower.leader()), now);
                follower.has_ended()
            }
        };
        if ended {
            self.close_route(now);
        }
        if std::mem::replace(&mut self.state.role, role) != role {
            self.revalidate_queue();
        }

        let backoff = self.state.backoff;
        // A guessed leader changes with every failure, so that change does not end the backoff.
        let is_backing_off = backoff.is_some_and(|(failed_role, until)| {
            (failed_role == role || self.leader.uses_hint()) && now < until
        });
        if matches!(self.state.route, AppendRoute::Unavailable) && !is_backing_off {
            self.state.route = match role {
                Role::Leader(term) => {
                    self.leader
                        .replica()
                        .map_or(AppendRoute::Unavailable, |it| {
                            AppendRoute::Leader(LeaderState::new(
                                term,
                                it.proposer.clone(),
                                it.applied_state.clone(),
                            ))
                        })
                }
                // Most partitions get no records at this broker, and so need no stream to their leader.
                Role::Follower(_) if self.state.queue.is_empty() => AppendRoute::Unavailable,
                Role::Follower(leader) => {
                    AppendRoute::Follower(FollowerState::new(&self.peers, self.group, leader, now))
                }
                Role::NoLeader => AppendRoute::Unavailable,
            };
        }
    }

    /// Stops sending batches to the partition's current leader, which may be this broker. Batches that the leader
    /// refused return to the front of the queue.
    fn close_route(&mut self, now: Instant) {
        let (role, refused) = match std::mem::take(&mut self.state.route) {
            AppendRoute::Unavailable => return,
            AppendRoute::Leader(leader) => (Role::Leader(leader.term()), leader.into_rejected()),
            AppendRoute::Follower(follower) => {
                self.leader.report_failure(follower.leader());
                (Role::Follower(follower.leader()), follower.into_rejected())
            }
        };
        self.state.backoff = Some((role, now + RETRY_BACKOFF));
        for batch in refused.into_iter().rev() {
            let local = batch.retain(|waiter| waiter.from.is_none(), |other| self.reject(other));
            if let Some(local) = local {
                self.state.queue.push_front(local);
            }
        }
    }

    /// Adds a batch to the end of the queue. Other brokers forward records over streams, and each stream is valid for
    /// one Raft term. Forwarded records are refused unless their stream is still open and this broker still leads in
    /// that term.
    fn enqueue(&mut self, batch: PendingBatch) {
        let role = self.state.role;
        let retained = batch.retain(|w| self.is_acceptable(w, role), |other| self.reject(other));
        self.state.queue.extend(retained);
    }

    /// Rechecks the queued records from other brokers after this broker's role has changed. A record is refused if its
    /// stream has closed, or if this broker is no longer the leader of the term for which the stream was opened.
    fn revalidate_queue(&mut self) {
        for batch in std::mem::take(&mut self.state.queue) {
            self.enqueue(batch);
        }
    }

    fn is_acceptable(&self, waiter: &BatchWaiter, role: Role) -> bool {
        waiter.from.is_none_or(|session| {
            role == Role::Leader(session.term) && self.forward_sessions.is_open(session)
        })
    }

    /// Returns the error for refusing records that another broker has forwarded. Also ends that broker's
    /// stream, so that no later records are accepted from it.
    fn reject(&self, waiter: &BatchWaiter) -> ProduceError {
        if let Some(session) = waiter.from {
            self.forward_sessions.close(session);
        }
        ProduceError::NotLeader
    }

    /// Sends waiting batches to the leader, until the limit of in-flight batches is reached.
    async fn send(&mut self) {
        while self.state.route.has_capacity() {
            let Some(batch) = self.next_merged_batch() else {
                return;
            };
            match &mut self.state.route {
                AppendRoute::Unavailable => return,
                AppendRoute::Leader(leader) => leader.send(batch).await,
                AppendRoute::Follower(_) if batch.is_command => {
                    batch.fail(&ProduceError::NotLeader)
                }
                AppendRoute::Follower(follower) => follower.send(batch, Instant::now()),
            }
        }
    }

    /// Takes waiting batches from the queue, and merges them into one as long as they are small.
    fn next_merged_batch(&mut self) -> Option<PendingBatch> {
        let mut batches = Vec::new();
        let mut bytes = 0;
        while let Some(next) = self.next_batch() {
            let is_separate = next.len() >= LARGE_BATCH_BYTES || next.is_command;
            if !batches.is_empty() && (is_separate || bytes + next.len() > MERGED_BYTES_MAX) {
                self.state.queue.push_front(next);
                break;
            }
            bytes += next.len();
            batches.push(next);
            if is_separate {
                break;
            }
        }
        PendingBatch::merge(batches)
    }

    /// Returns the next batch to send. Batches in `queue` come before new ones from `mailbox`. Records that another
    /// broker has forwarded are refused if they can no longer be accepted, for example because this broker no longer
    /// leads.
    fn next_batch(&mut self) -> Option<PendingBatch> {
        let role = match &self.state.route {
            AppendRoute::Leader(leader) => Role::Leader(leader.term()),
            _ => Role::NoLeader,
        };
        loop {
            let next = self.state.queue.pop_front();
            let next = next.or_else(|| self.mailbox.try_recv())?;
            let retained = next.retain(|w| self.is_acceptable(w, role), |other| self.reject(other));
            if retained.is_some() {
                return retained;
            }
        }
    }

    /// Returns whether the actor was stopped and every caller has a reply.
    fn is_done(&mut self) -> bool {
        if !self.state.is_closed {
            return false;
        }
        match &self.state.route {
            AppendRoute::Unavailable => {
                let error = ProduceError::NotStored("the broker is shutting down".to_owned());
                self.state
                    .queue
                    .drain(..)
                    .for_each(|batch| batch.fail(&error));
                true
            }
            route => self.state.queue.is_empty() && route.is_drained(),
        }
    }
}

impl AppendRoute {
    /// Waits for the next result of a batch that was proposed here or forwarded to the leader.
    async fn next(&mut self) {
        match self {
            Self::Unavailable => std::future::pending().await,
            Self::Leader(leader) => leader.next().await,
            Self::Follower(follower) => follower.next().await,
        }
    }

    fn has_capacity(&self) -> bool {
        match self {
            Self::Unavailable => false,
            Self::Leader(leader) => leader.has_capacity(),
            Self::Follower(follower) => follower.has_capacity(),
        }
    }

    fn is_drained(&self) -> bool {
        match self {
            Self::Unavailable => true,
            Self::Leader(leader) => leader.is_drained() || leader.all_waiters_notified(),
            Self::Follower(follower) => follower.is_drained() || follower.all_waiters_notified(),
        }
    }
}
