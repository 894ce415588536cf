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

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::MAILBOX_BATCHES_MAX;
use super::following::Following;
use super::leading::{Leading, Sequencer, nobody_leads};
use super::machine::Learnt;
use super::mailbox::Inbox;
use super::parcel::{Parcel, Waiting};
use super::placed::ProduceError;
use super::streams::Streams;
use crate::replication::{GroupId, Peers, Role};

/// The maximum size in bytes of a batch that is made by joining small batches. It is large enough to make
/// the cost per batch negligible, and small enough that reading a whole batch for one record wastes little.
const JOINED_BYTES_MAX: usize = 256 << 10;

/// A batch of this many bytes or more is not joined with others, because joining would copy its bytes for no gain. The
/// value must not be much lower: with a value of 32 KiB, the throughput is halved when many clients send batches of
/// just over 32 KiB and wait for each sync.
const ALONE_BYTES: usize = 64 << 10;

/// The pause before batches are sent to the same leader again. A leader refuses batches immediately while it hands over
/// its role or has no contact with the majority. That state can last as long as an election, so without the pause this
/// broker would retry in a tight loop.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The task that decides the order of a partition's records.
pub struct Actor {
    pub(super) group: GroupId,
    pub(super) sequencer: Arc<dyn Sequencer>,
    pub(super) learnt: Arc<Learnt>,
    pub(super) streams: Arc<Streams>,
    pub(super) peers: Arc<Peers>,
    pub(super) roles: watch::Receiver<Role>,
    pub(super) inbox: Inbox,
    pub(super) stop: CancellationToken,
    pub(super) state: ActorState,
}

/// The state of a partition's actor (the task that handles its writes): the queued batches, and where they go.
pub(super) struct ActorState {
    queue: VecDeque<Parcel>,
    way: Way,
    /// This broker's role in the partition's Raft group (such as leader), as it was last read.
    role: Role,
    /// The actor's pause after it failed to send batches to the partition's leader. Holds this broker's Raft role at
    /// the time of the failure, and the time at which the pause ends. The pause ends early if the role changes.
    tired: Option<(Role, Instant)>,
    /// Whether the mailbox is closed and empty.
    is_closed: bool,
}

impl Default for ActorState {
    fn default() -> Self {
        Self {
            queue: VecDeque::new(),
            way: Way::Nowhere,
            role: Role::Nobody,
            tired: None,
            is_closed: false,
        }
    }
}

/// Where an actor sends batches: to its own Raft group, to the leader on another broker, or nowhere at the moment.
#[derive(Default)]
enum Way {
    #[default]
    Nowhere,
    Leading(Leading),
    Following(Following),
}

impl Actor {
    /// Accepts and stores records until it is told to stop and every caller has a reply.
    pub async fn run(mut self) {
        loop {
            self.tell_late();
            self.steer();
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
        let due = self.due();
        let is_lent = self.state.queue.is_empty() && !self.inbox.is_closed() && self.lend().await;
        let ActorState { queue, way, is_closed, .. } = &mut self.state;
        let has_room = !*is_closed && queue.len() < MAILBOX_BATCHES_MAX;
        tokio::select! {
            biased;
            () = way.next() => {}
            Ok(()) = self.roles.changed() => {}
            () = self.inbox.woken(), if is_lent => {}
            batch = self.inbox.next(), if has_room && !is_lent => match batch {
                Some(batch) => self.take_in(batch),
                None => *is_closed = true,
            },
            // The broker is shutting down, so `inbox` is closed. Batches that are already in it still get a reply.
            () = self.stop.cancelled(), if !self.inbox.is_closed() => self.inbox.close(),
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
        }
        if is_lent {
            self.take_back().await;
        }
    }

    /// Takes back the partition's writer (`Leading`), which an idle actor lends to callers. This can take long if a
    /// caller is writing to a disk that hangs. While it waits, the actor queues new batches and fails those that time
    /// out. No caller can write ahead of the queued batches, because the actor is next in line for the writer's lock.
    async fn take_back(&mut self) {
        let mut leading = std::pin::pin!(self.inbox.take_back());
        loop {
            let due = self.due();
            let has_room = self.state.queue.len() < MAILBOX_BATCHES_MAX;
            tokio::select! {
                biased;
                leading = &mut leading => {
                    self.state.way = leading.map_or(Way::Nowhere, Way::Leading);
                    return;
                }
                Some(batch) = self.inbox.next(), if has_room => self.take_in(batch),
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => self.tell_late(),
            }
        }
    }

    async fn lend(&mut self) -> bool {
        match std::mem::take(&mut self.state.way) {
            Way::Leading(leading) if leading.may_be_lent() => {
                self.inbox.lend(leading).await;
                true
            }
            way => {
                self.state.way = way;
                false
            }
        }
    }

    /// Returns when the partition's task must next wake up even if nothing arrives, for example because a queued batch
    /// reaches its deadline.
    fn due(&self) -> Option<Instant> {
        let way = match &self.state.way {
            Way::Nowhere => {
                self.state.tired.map(|(_, until)| until).filter(|until| *until > Instant::now())
            }
            Way::Leading(leading) => leading.deadline(),
            Way::Following(following) => following.deadline(),
        };
        // Only the first batch (`Parcel`) in the queue is checked. The others were accepted later, so their deadlines
        // are later.
        self.state.queue.front().and_then(Parcel::deadline).into_iter().chain(way).min()
    }

    /// Replies with an error to the callers whose deadline has passed.
    fn tell_late(&mut self) {
        let now = Instant::now();
        match &mut self.state.way {
            Way::Nowhere => {}
            Way::Leading(leading) => leading.tell_late(now),
            Way::Following(following) => following.tell_late(now),
        }
        while let Some(first) = self.state.queue.front()
            && first.deadline().is_none_or(|deadline| deadline <= now)
        {
            let Some(first) = self.state.queue.pop_front() else { break };
            let error = |_: &Waiting| nobody_leads(&*self.sequencer);
            if let Some(left) = first.keep(|waiting| waiting.deadline > now, error) {
                self.state.queue.push_front(left);
            }
        }
    }

    /// Handles a change of leader: stops sending batches to the old leader, and starts sending them to the
    /// new leader.
    fn steer(&mut self) {
        let (role, now) = (*self.roles.borrow_and_update(), Instant::now());
        let ended = match &mut self.state.way {
            Way::Nowhere => false,
            Way::Leading(leading) => {
                if role != Role::Leads(leading.term()) {
                    leading.leave();
                }
                leading.has_ended()
            }
            Way::Following(following) => {
                following.leads(role == Role::Follows(following.leader()), now);
                following.has_ended()
            }
        };
        if ended {
            self.leave(now);
        }
        if std::mem::replace(&mut self.state.role, role) != role {
            self.send_back();
        }
        let is_tired = self.state.tired.is_some_and(|(of, until)| of == role && now < until);
        if matches!(self.state.way, Way::Nowhere) && !is_tired {
            self.state.way = match role {
                Role::Leads(term) => {
                    Way::Leading(Leading::new(term, self.sequencer.clone(), self.learnt.clone()))
                }
                Role::Follows(leader) => {
                    Way::Following(Following::new(&self.peers, self.group, leader, now))
                }
                Role::Nobody => Way::Nowhere,
            };
        }
    }

    /// Stops sending batches to the partition's current leader, which may be this broker. Batches that the leader
    /// refused return to the front of the queue.
    fn leave(&mut self, now: Instant) {
        let (role, refused) = match std::mem::take(&mut self.state.way) {
            Way::Nowhere => return,
            Way::Leading(leading) => (Role::Leads(leading.term()), leading.into_refused()),
            Way::Following(following) => {
                (Role::Follows(following.leader()), following.into_refused())
            }
        };
        self.state.tired = Some((role, now + RETRY_PAUSE));
        for parcel in refused.into_iter().rev() {
            let own = parcel.keep(|waiting| waiting.from.is_none(), |other| self.turn_away(other));
            if let Some(own) = own {
                self.state.queue.push_front(own);
            }
        }
    }

    /// Adds a batch to the end of the queue. Other brokers forward records over streams, and each stream is valid for
    /// one Raft term. Forwarded records are refused unless their stream is still open and this broker still leads in
    /// that term.
    fn take_in(&mut self, parcel: Parcel) {
        let role = self.state.role;
        let kept = parcel.keep(|w| self.may_come_in(w, role), |other| self.turn_away(other));
        self.state.queue.extend(kept);
    }

    /// Rechecks the queued records from other brokers after this broker's role has changed. A record is refused if its
    /// stream has closed, or if this broker is no longer the leader of the term for which the stream was opened.
    fn send_back(&mut self) {
        for parcel in std::mem::take(&mut self.state.queue) {
            self.take_in(parcel);
        }
    }

    fn may_come_in(&self, waiting: &Waiting, role: Role) -> bool {
        waiting
            .from
            .is_none_or(|stream| role == Role::Leads(stream.term) && self.streams.is_open(stream))
    }

    /// Returns the error for refusing records that another broker has forwarded. Also ends that broker's
    /// stream, so that no later records are accepted from it.
    fn turn_away(&self, waiting: &Waiting) -> ProduceError {
        if let Some(stream) = waiting.from {
            self.streams.end(stream);
        }
        ProduceError::NotLeader
    }

    /// Sends waiting batches to the leader, until the limit of unanswered batches is reached.
    async fn send(&mut self) {
        while self.state.way.has_room() {
            let Some(parcel) = self.gather() else { return };
            match &mut self.state.way {
                Way::Nowhere => return,
                Way::Leading(leading) => leading.send(parcel).await,
                Way::Following(following) => following.send(parcel, Instant::now()),
            }
        }
    }

    /// Takes waiting batches from the queue, and joins them into one as long as they are small.
    fn gather(&mut self) -> Option<Parcel> {
        let (mut parcels, mut bytes) = (Vec::new(), 0);
        while let Some(next) = self.take() {
            let is_large = next.len() >= ALONE_BYTES;
            if !parcels.is_empty() && (is_large || bytes + next.len() > JOINED_BYTES_MAX) {
                self.state.queue.push_front(next);
                break;
            }
            bytes += next.len();
            parcels.push(next);
            if is_large {
                break;
            }
        }
        Parcel::join(parcels)
    }

    /// Returns the next batch to send. Batches in `queue` come before new ones from `inbox`. Records that another
    /// broker has forwarded are refused if they can no longer be accepted, for example because this broker no longer
    /// leads.
    fn take(&mut self) -> Option<Parcel> {
        let role = match &self.state.way {
            Way::Leading(leading) => Role::Leads(leading.term()),
            _ => Role::Nobody,
        };
        loop {
            let next = self.state.queue.pop_front();
            let next = next.or_else(|| self.inbox.look())?;
            let kept = next.keep(|w| self.may_come_in(w, role), |other| self.turn_away(other));
            if kept.is_some() {
                return kept;
            }
        }
    }

    /// Returns whether the actor was told to stop and every caller has a reply.
    fn is_done(&mut self) -> bool {
        if !self.state.is_closed {
            return false;
        }
        match &self.state.way {
            Way::Nowhere => {
                let ending = ProduceError::NotStored("the broker is shutting down".to_owned());
                self.state.queue.drain(..).for_each(|parcel| parcel.refuse(&ending));
                true
            }
            way => self.state.queue.is_empty() && way.owes_nothing(),
        }
    }
}

impl Way {
    /// Waits for the next result of a batch that was proposed here or forwarded to the leader.
    async fn next(&mut self) {
        match self {
            Self::Nowhere => std::future::pending().await,
            Self::Leading(leading) => leading.next().await,
            Self::Following(following) => following.next().await,
        }
    }

    fn has_room(&self) -> bool {
        match self {
            Self::Nowhere => false,
            Self::Leading(leading) => leading.has_room(),
            Self::Following(following) => following.has_room(),
        }
    }

    fn owes_nothing(&self) -> bool {
        match self {
            Self::Nowhere => true,
            Self::Leading(leading) => leading.is_settled() || leading.is_answered(),
            Self::Following(following) => following.is_settled() || following.is_answered(),
        }
    }
}
