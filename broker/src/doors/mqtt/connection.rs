//! Serves one MQTT connection, in turns.
//!
//! ```text
//! wait ─▶ take the packets that have arrived ─▶ store messages ─▶ shared subscriptions ─▶ deliver ─▶ save ─▶ wait
//! ```
//!
//! Output is written only while the connection waits. So the client never sees a packet before the state that the
//! packet depends on is saved.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::CountedConnection;
use aklight_store::reading::SUBSCRIPTIONS_MAX;
use aklight_store::{Access, StoreError, run_blocking};
use futures_util::FutureExt as _;
use futures_util::future::select_all;
use tokio::task::{consume_budget, unconstrained, yield_now};
use tokio::time::{Instant, sleep_until, timeout};

use super::delivery::Deliverer;
use super::door::MqttDoor;
use super::end::{End, end_of_input};
use super::held::Held;
use super::inbox::{Inbox, Publisher};
use super::names::{Kind, filter_of};
use super::opening::{self, Opened, PACKET_BYTES_MAX};
use super::packet::{self, Filters, PINGRESP, PUBREL, Packet, SUBACK, UNSUBACK};
use super::reason::{
    KEEP_ALIVE_TIMEOUT, NO_SUBSCRIPTION_EXISTED, QUOTA_EXCEEDED, Reason, SERVER_BUSY,
    SERVER_SHUTTING_DOWN, SUCCESS,
};
use super::reply::Peer;
use super::session::{Delivery, Owed, Session, Source, Subscription};
use super::sharing::{Member, Membership, Presence};
use crate::doors::framed::{Frame, Input, Link, Output};

/// No packet is read while the output buffer holds at least this many bytes. A single message of the largest size stays
/// below this limit.
const OUTPUT_BYTES_MAX: usize = 2 * PACKET_BYTES_MAX;

/// How often a connection saves its changed session, and checks the other members of its shared subscriptions.
const TICK: Duration = Duration::from_secs(1);

/// How long one turn of the connection's loop keeps reading packets if the account has a rate limit. The time is short,
/// because the packets are acknowledged only when the turn ends.
const PACED_TURN: Duration = Duration::from_millis(20);

/// Before a connection ends, the socket is read at most this many times, in case the client has sent DISCONNECT.
const LAST_READS: usize = 16;

/// How long a client gets to read its last packets. A refused client gets longer, because it may have to read thousands
/// of packets before the one that gives the reason.
const FAREWELL: Duration = Duration::from_secs(1);
const FAREWELL_REFUSED: Duration = Duration::from_secs(10);

/// The maximum number of shared subscriptions of a client.
const SHARED_MAX: usize = 64;

struct Connection {
    door: Arc<MqttDoor>,
    access: Access,
    _counted: CountedConnection,
    input: Input,
    output: Output,
    peer: Peer,
    held: Held,
    session: Session,
    inbox: Inbox,
    deliverer: Deliverer,
    me: Member,
    groups: Vec<Membership>,
    /// How long the client may be silent, or `None` if there is no limit.
    silence_max: Option<Duration>,
    /// The number of bytes at the start of `output` that may be sent even if saving the session fails.
    safe_bytes: usize,
    /// Whether a save has failed. The session in memory then has changes that the client was never told about.
    is_unsaved: bool,
}

/// Serves one client.
///
/// # Errors
/// When the client has left without DISCONNECT, was refused, or has broken the protocol.
pub async fn converse(link: Link, door: Arc<MqttDoor>) -> io::Result<()> {
    let store = door.common.store.clone();
    // The futures that open and close the connection are boxed, so that they take no memory while it is idle.
    let opening = Box::pin(store.stopping().run_until_cancelled(Connection::open(link, door)));
    let Some(mut connection) = opening.await.transpose()? else { return Ok(()) };
    let end = connection.run().await;
    Box::pin(connection.end(end)).await
}

impl Connection {
    async fn open(link: Link, door: Arc<MqttDoor>) -> io::Result<Box<Self>> {
        let place = link.place.clone();
        let (mut input, mut output) = door.common.open(link, packet::length);
        let (peer, opened) = opening::open(&door, place.from(), &mut input, &mut output).await?;
        let Opened { access, counted, client_id, held, mut session, silence_max } = opened;
        place.serve(true);
        let state = held.state().map_err(io::Error::other)?;
        let (token, window) = (state.holder.map(|holder| holder.token), peer.window);
        let me = Member { client_id, session: state.id, token, window, assigned: Vec::new() };
        let deliverer = Deliverer::resume(&access, &mut session, &peer, &mut output.bytes);
        let group = |filter: &String| match filter_of(filter) {
            Ok((Kind::Shared, pattern)) => Some(Membership::new(&access, filter, pattern)),
            _ => None,
        };
        let groups = session.subscriptions.keys().filter_map(group).collect();
        Ok(Box::new(Self {
            door,
            access,
            _counted: counted,
            input,
            output,
            peer,
            held,
            session,
            inbox: Inbox::default(),
            deliverer,
            me,
            groups,
            silence_max,
            safe_bytes: 0,
            is_unsaved: false,
        }))
    }

    async fn run(&mut self) -> End {
        let (access, replaced) = (self.access.clone(), self.held.seat.replaced());
        let mut interrupted = pin!(async {
            let stopping = access.stopping();
            tokio::select! {
                () = replaced.cancelled() => Reason::taken_over(),
                () = stopping.cancelled() => Reason::new(SERVER_SHUTTING_DOWN, "the broker is shutting down"),
                denial = access.caller().revoked() => StoreError::from(denial).into(),
            }
        });
        let (mut heard, mut ticked) = (Instant::now(), Instant::now());
        loop {
            let silent_at = self.silence_max.map(|silence| heard + silence);
            let ticks =
                self.session.has_changed && self.held.keep_ms > 0 || !self.groups.is_empty();
            let wake_at = silent_at.into_iter().chain(ticks.then(|| ticked + TICK)).min();
            let waiting = self.output.bytes.len();
            let is_due = self.groups.iter().any(|group| group.is_due)
                || self.deliverer.can_deliver(&self.session, &self.peer, &self.output.bytes);
            let has_groups = !self.groups.is_empty();
            let groups = async {
                select_all(self.groups.iter_mut().map(|group| Box::pin(group.changed()))).await.1
            };
            let mut frame = None;
            tokio::select! {
                read = self.input.next(), if waiting < OUTPUT_BYTES_MAX => match read {
                    Ok(read) => frame = Some(read),
                    Err(error) => return end_of_input(error),
                },
                sent = self.output.send(), if waiting > 0 => if let Err(error) = sent {
                    return End::Broken(error);
                },
                () = yield_now(), if is_due => {}
                () = self.deliverer.subscriptions.changed() => {}
                _ = groups, if has_groups => {}
                () = self.held.watch.changed() => if let Err(reason) = self.held.state() {
                    return End::Ended(reason);
                },
                reason = &mut interrupted => return End::Ended(reason),
                () = sleep_until(wake_at.unwrap_or(heard)), if wake_at.is_some() => if wake_at == silent_at {
                    return End::Ended(Reason::new(KEEP_ALIVE_TIMEOUT, "the client was silent for too long"));
                },
            }
            let now = Instant::now();
            if ticks && now >= ticked + TICK {
                ticked = now;
                self.session.must_save |= self.session.has_changed;
                self.groups.iter_mut().for_each(|group| group.is_due = true);
            }
            let has_read = frame.is_some();
            // The future of a turn is boxed, so that it takes no memory while the connection is idle.
            if let Err(end) = Box::pin(self.turn(frame)).await {
                return end;
            }
            // The time that the broker has spent on this turn does not count towards the client's keep-alive timeout.
            heard = if has_read { Instant::now() } else { heard + now.elapsed() };
        }
    }

    async fn turn(&mut self, frame: Option<Frame>) -> Result<(), End> {
        self.safe_bytes = self.output.bytes.len();
        if let Some(frame) = frame {
            self.take(frame).await?;
        }
        self.step_all().await?;
        let Self { access, session, peer, output, deliverer, .. } = self;
        if deliverer.can_deliver(session, peer, &output.bytes) {
            let count = if deliverer.may_search() {
                let _permit = self.door.searches.acquire(access.caller().name()).await;
                run_blocking(|| deliverer.deliver(access, session, peer, &mut output.bytes))?
            } else {
                deliverer.deliver(access, session, peer, &mut output.bytes)?
            };
            self.door.common.store.stats().records_pushed.inc_by(count);
            self.note_finished();
        }
        Ok(self.save().await?)
    }

    /// Processes a packet and the packets that arrived with it, and stores their messages.
    async fn take(&mut self, first: Frame) -> Result<(), End> {
        let (mut next, mut taken, mut has_ends) = (Some(first), Ok(()), false);
        let until = self.access.caller().is_paced().then(|| Instant::now() + PACED_TURN);
        let mut bytes = 0;
        while let Some(frame) = next {
            bytes += frame.bytes.len() as u64;
            if until.is_some() {
                self.access.caller().pace(1, frame.bytes.len() as u64).await;
            }
            taken = self.take_one(&frame.bytes, &mut has_ends).await;
            let goes_on = taken.is_ok() && until.is_none_or(|until| Instant::now() < until);
            next = goes_on.then(|| self.input.buffered()).flatten();
        }
        self.door.common.store.stats().bytes_received.inc_by(bytes);
        self.note_finished();
        let stored = self.store().await;
        taken.and(stored.map_err(End::from))
    }

    /// Processes one packet. `has_ends` says whether this broker has caught up with the log since the packet arrived.
    /// It lets SUBSCRIBE packets that arrive together share one wait.
    async fn take_one(&mut self, frame: &[u8], has_ends: &mut bool) -> Result<(), End> {
        let Self { access, session, peer, output, deliverer, inbox, held, .. } = self;
        match packet::decode(frame, peer.is_v5)? {
            Packet::Publish { id, message } => {
                let (subscriptions, is_lasting) =
                    (&deliverer.subscriptions, held.keep_ms > 0 || held.is_resumed);
                inbox.publish(
                    Publisher { access, session, subscriptions, is_v5: peer.is_v5, is_lasting },
                    id,
                    &message,
                )?;
            }
            Packet::Ack { kind: PUBREL, id, .. } => inbox.release(session, id),
            Packet::Ack { kind, id, reason } => {
                deliverer.acknowledge(session, (peer, &mut output.bytes), (kind, id, reason))
            }
            Packet::Subscribe { id, subscription_id, filters } => {
                // The broker first stores this client's pending messages and catches up with the log. The subscription
                // must begin after those messages, and after every message that was acknowledged.
                if !std::mem::replace(has_ends, true) || !inbox.is_empty() {
                    self.store().await?;
                    self.access.before_comparing().await?;
                }
                let mut results = Vec::new();
                for (filter, options) in filters {
                    results.push(self.subscribe(filter, options, subscription_id)?);
                    consume_budget().await;
                }
                // The groups of shared subscriptions are updated now. A new group begins at the end of the log, so it
                // would miss the client's next message if it were created later.
                self.step_all().await?;
                self.peer.ack_filters(&mut self.output.bytes, SUBACK, id, &results);
            }
            Packet::Unsubscribe { id, filters } => self.unsubscribe(id, filters).await?,
            Packet::Ping if !access.hears_majority() => {
                return Err(
                    Reason::new(SERVER_BUSY, "this broker is cut off from its cluster").into()
                );
            }
            Packet::Ping => output.bytes.extend_from_slice(&[PINGRESP, 0]),
            Packet::Disconnect { expiry: Some(1..), .. } if held.keep_ms == 0 => {
                return Err(Reason::protocol(
                    "a session without an expiry interval cannot get one",
                )
                .into());
            }
            Packet::Disconnect { reason, expiry } => {
                // The pending messages are stored first, while the session still has its old expiry interval.
                let stored = self.store().await;
                self.held.keep_ms =
                    expiry.map_or(self.held.keep_ms, |it| opening::keep_ms(&self.access, it));
                stored.unwrap_or_else(
                    |error| tracing::debug!(%error, "a client's last messages may be lost"),
                );
                return Err(End::Left(reason));
            }
        }
        Ok(())
    }

    /// Returns the granted QoS, or why the filter is refused. The outer error ends the connection.
    fn subscribe(
        &mut self,
        filter: &str,
        options: u8,
        id: Option<u32>,
    ) -> Result<Result<u8, Reason>, Reason> {
        let known = self.session.subscriptions.get(filter);
        let checked = filter_of(filter).and_then(|(kind, pattern)| {
            self.access.check_reading(std::slice::from_ref(&pattern))?;
            let is_full = self.session.subscriptions.len() >= SUBSCRIPTIONS_MAX || kind == Kind::Shared && self.groups.len() >= SHARED_MAX;
            if is_full && known.is_none() {
                let text = format!("a client has at most {SUBSCRIPTIONS_MAX} subscriptions, and {SHARED_MAX} shared ones");
                return Err(Reason::new(QUOTA_EXCEEDED, text));
            }
            Ok((kind, pattern))
        });
        let (kind, pattern) = match checked {
            Ok(checked) => checked,
            Err(reason) => return Ok(Err(reason)),
        };
        let ends: Vec<_> = self.access.ends().iter().map(|end| end.0).collect();
        let start = known.map_or_else(|| ends.clone(), |known| known.start.clone());
        let (is_new, owed) = (known.is_none(), known.and_then(|known| known.owed.clone()));
        let mut subscription = Subscription { options, id, start, owed };
        if kind == Kind::Shared {
            if subscription.is_no_local() {
                return Err(Reason::protocol("a shared subscription cannot have No Local"));
            }
            // QoS 2 is lowered to 1, because a shared subscription may deliver a message again to another member.
            subscription.options -= subscription.qos() / 2;
            self.groups.extend(is_new.then(|| Membership::new(&self.access, filter, pattern)));
        } else {
            if self.peer.is_bridge {
                subscription.options |= Subscription::OF_BRIDGE;
            }
            if subscription.wants_retained(is_new) {
                subscription.owed = Some(Owed { from: (0, 0), ends });
                self.deliverer.owe(filter);
            }
            self.deliverer.subscriptions.add(&self.access, (kind, &pattern), &subscription, &[]);
        }
        let qos = subscription.qos();
        self.session.subscriptions.insert(filter.to_owned(), Box::new(subscription));
        self.session.must_save = true;
        Ok(Ok(qos))
    }

    async fn unsubscribe(&mut self, id: u16, filters: Filters<'_>) -> Result<(), Reason> {
        let mut results = Vec::new();
        for (filter, _) in filters {
            let existed = self.session.subscriptions.remove(filter).is_some();
            self.session.must_save |= existed;
            self.deliverer.forget(filter);
            consume_budget().await;
            if let Some(nth) = self.groups.iter().position(|group| group.filter == filter) {
                self.note_finished();
                self.step(nth, Presence::Left).await?;
                self.groups.swap_remove(nth);
            } else if existed && let Ok((kind, pattern)) = filter_of(filter) {
                self.deliverer.subscriptions.remove((kind, &pattern));
            }
            results.push(Ok(if existed { SUCCESS } else { NO_SUBSCRIPTION_EXISTED }));
        }
        self.peer.ack_filters(&mut self.output.bytes, UNSUBACK, id, &results);
        Ok(())
    }

    fn note_finished(&mut self) {
        for (filter, position) in self.deliverer.finished.drain(..) {
            if let Some(group) = self.groups.iter_mut().find(|group| group.filter == filter) {
                group.finished.push(position);
                group.is_due = true;
            }
        }
    }

    async fn step_all(&mut self) -> Result<(), Reason> {
        for nth in 0..self.groups.len() {
            self.step(nth, Presence::Connected).await?;
        }
        Ok(())
    }

    /// Updates the group of the client's `nth` shared subscription. Records that the group assigns to this client are
    /// queued for delivery.
    async fn step(&mut self, nth: usize, presence: Presence) -> Result<(), Reason> {
        let group = &mut self.groups[nth];
        if group.is_due || presence != Presence::Connected {
            let assigned = group
                .step((&self.door.common, &self.access), &self.me, presence, self.held.keep_ms)
                .await?;
            if let Some(subscription) = self.session.subscriptions.get(&group.filter) {
                let delivery = |at| {
                    Delivery::new(at, Source::Shared(group.filter.clone())).serve(subscription)
                };
                assigned.into_iter().for_each(|at| self.deliverer.assign(delivery(at)));
            }
        }
        Ok(())
    }

    async fn store(&mut self) -> Result<(), Reason> {
        if !self.inbox.is_empty() {
            self.save().await?;
            let records = self.inbox.store(&self.peer, &mut self.output.bytes).await?;
            self.door.common.store.stats().records_stored.inc_by(records);
        }
        Ok(())
    }

    /// Saves the session if unsent packets depend on its changes. If saving fails, those packets are dropped.
    async fn save(&mut self) -> Result<(), Reason> {
        if self.is_unsaved {
            return Err(Reason::taken_over());
        }
        if self.session.must_save {
            self.note_positions();
            self.held.save(&mut self.session).await.inspect_err(|_| {
                self.output.bytes.truncate(self.safe_bytes);
                self.is_unsaved = true;
            })?;
        }
        self.safe_bytes = self.output.bytes.len();
        Ok(())
    }

    fn note_positions(&mut self) {
        let partitions = self.door.common.store.partitions();
        self.deliverer.subscriptions.note_positions(&mut self.session, partitions);
    }

    async fn end(mut self: Box<Self>, mut end: End) -> io::Result<()> {
        if !self.session.must_save {
            self.safe_bytes = self.output.bytes.len();
        }
        // Packets that have already arrived are processed before the connection ends. One of them may be the client's
        // DISCONNECT.
        let mut reads = 0..LAST_READS;
        while matches!(end, End::Broken(_) | End::Ended(_)) {
            let frame = self.input.buffered().or_else(|| {
                reads.next()?;
                unconstrained(self.input.next()).now_or_never()?.ok()
            });
            let Some(frame) = frame else { break };
            end = self.take(frame).await.err().unwrap_or(end);
        }
        let presence = if self.held.keep_ms > 0 { Presence::Away } else { Presence::Left };
        for nth in 0..self.groups.len() {
            // A failure is ignored, because the other members notice by themselves that this connection has ended.
            let _ = self.step(nth, presence).await;
        }
        self.note_positions();
        let Self {
            access, mut input, mut output, peer, held, session, safe_bytes, is_unsaved, ..
        } = *self;
        let keeps_will = !matches!(end, End::Left(SUCCESS));
        let released =
            held.release(&access, Some(&session).filter(|_| !is_unsaved), keeps_will).await;
        if session.must_save && !matches!(released, Ok(true)) {
            output.bytes.truncate(safe_bytes);
        }
        if let End::Ended(reason) | End::Refused(reason) = &end {
            peer.disconnect(&mut output.bytes, reason);
        }
        let wait = if matches!(end, End::Refused(_)) { FAREWELL_REFUSED } else { FAREWELL };
        // Errors are ignored, because the last packets cannot reach a client that has left or does not read.
        let _ = timeout(wait, async { output.close().await.and(input.discard().await) }).await;
        match end {
            End::Left(_) | End::Ended(_) => Ok(()),
            End::Broken(error) => Err(error),
            End::Refused(reason) => Err(io::Error::new(io::ErrorKind::InvalidData, reason)),
        }
    }
}
