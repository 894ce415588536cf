//! Serves one MQTT connection, in a loop.
//!
//! ```text
//! wait ─▶ take the packets that have arrived ─▶ store messages ─▶ shared subscriptions ─▶ deliver ─▶ save ─▶ wait
//! ```
//!
//! Output is written only while the connection waits. So the client never sees a packet before the state that the
//! packet depends on is saved.

use std::collections::BTreeSet;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::ConnectionGuard;
use aklight_common::{PartitionId, PartitionOffsets, boxed};
use aklight_net::framed::{ClientConnection, Frame, FrameReader, FrameWriter};
use aklight_store::reading::{ReadScope, SUBSCRIPTIONS_MAX};
use aklight_store::{APPEND_TIMEOUT, StoreError, StoreHandle};
use futures_util::FutureExt as _;
use futures_util::future::select_all;
use tokio::task::{consume_budget, unconstrained, yield_now};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::codec::packet::{
    self, Message, PINGRESP, PUBREL, Packet, RequestedFilter, SUBACK, TopicFilters, UNSUBACK,
};
use super::codec::reply::PacketEncoder;
use super::connect::{self, AcceptedClient};
use super::delivery::MessageSender;
use super::publish::{PendingPublishes, Publisher};
use super::reason::{
    KEEP_ALIVE_TIMEOUT, MALFORMED_PACKET, NO_SUBSCRIPTION_EXISTED, PACKET_TOO_LARGE,
    QUOTA_EXCEEDED, Reason, SERVER_BUSY, SERVER_SHUTTING_DOWN, SUCCESS,
};
use super::server::MqttServer;
use super::session::{
    Delivery, DeliverySource, PendingRetained, RecordPosition, Session, Subscription,
};
use super::session_owner::OwnedSession;
use super::shared_subscription::{GroupMembership, MemberStatus, SharedMember};
use super::statistics;
use super::topic_names::{FilterKind, parse_filter};

/// The backoff while the fences of a new stream are not known. Writing them takes a few round trips.
const PUBLISH_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// How often a connection saves its changed session, and checks the other members of its shared subscriptions.
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// How long one iteration of the connection's loop keeps reading packets if the account has a rate limit. The time is
/// short, because the packets are acknowledged only when the iteration ends.
const THROTTLED_READ_TIME: Duration = Duration::from_millis(20);

/// Before a connection ends, the socket is read at most this many times, in case the client has sent DISCONNECT.
const FINAL_READS_MAX: usize = 16;

/// How long a client gets to read its last packets. A refused client gets longer, because it may have to read thousands
/// of packets before the one that gives the reason.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const CLOSE_TIMEOUT_REFUSED: Duration = Duration::from_secs(10);

/// The maximum number of shared subscriptions of a client.
const SHARED_MAX: usize = 64;

/// Why a connection ends. This decides whether the will is published, and what the client receives.
enum DisconnectReason {
    /// The client has sent DISCONNECT with this reason code.
    ByClient(u8),
    /// The network has failed, or the client has closed the connection without DISCONNECT.
    Network(io::Error),
    /// The broker ends the connection, and the client has done nothing wrong.
    ByServer(Reason),
    /// The broker has refused a packet.
    Refused(Reason),
}

impl From<Reason> for DisconnectReason {
    fn from(reason: Reason) -> Self {
        Self::Refused(reason)
    }
}

impl From<StoreError> for DisconnectReason {
    fn from(error: StoreError) -> Self {
        Self::Refused(error.into())
    }
}

/// Translates an error of reading a packet.
fn from_read_error(error: io::Error) -> DisconnectReason {
    let code = match error.kind() {
        io::ErrorKind::FileTooLarge => PACKET_TOO_LARGE,
        io::ErrorKind::InvalidData => MALFORMED_PACKET,
        _ => return DisconnectReason::Network(error),
    };
    DisconnectReason::Refused(Reason::new(code, error.to_string()))
}

struct MqttConnection {
    server: Arc<MqttServer>,
    handle: StoreHandle,
    _connection_guard: ConnectionGuard,
    input: FrameReader,
    output: FrameWriter,
    encoder: PacketEncoder,
    owner: OwnedSession,
    session: Session,
    publishes: PendingPublishes,
    sender: MessageSender,
    member: SharedMember,
    groups: Vec<GroupMembership>,
    /// The longest time without a packet from the client, or `None` if there is no limit.
    keep_alive_timeout: Option<Duration>,
    /// The number of bytes at the start of `output` that may be sent even if saving the session fails.
    safe_bytes: usize,
    /// Whether a save has failed. The session in memory then has changes that the client has not seen.
    is_unsaved: bool,
    /// When the topics below `$SYS/broker/` are published next, if the client may have subscribed to one.
    statistics_at: Option<Instant>,
}

/// Serves one client.
///
/// # Errors
/// When the client has closed the connection without DISCONNECT, was refused, or has violated the protocol.
#[boxed]
pub async fn serve_connection(client: ClientConnection, server: Arc<MqttServer>) -> io::Result<()> {
    let store = server.shared.store.clone();
    // The futures that open and close the connection are boxed, so that they take no memory while it is idle.
    let opening = Box::pin(
        store
            .stopping()
            .run_until_cancelled(MqttConnection::open(client, server)),
    );
    let Some(mut connection) = opening.await.transpose()? else {
        return Ok(());
    };
    let end = connection.run().await;
    Box::pin(connection.disconnect(end)).await
}

impl MqttConnection {
    async fn open(client: ClientConnection, server: Arc<MqttServer>) -> io::Result<Box<Self>> {
        let permit = client.permit.clone();
        let (mut input, mut output) = server.shared.split(client, packet::frame_length);
        let (encoder, accepted) =
            connect::open(&server, permit.peer_ip(), &mut input, &mut output).await?;
        let AcceptedClient {
            handle,
            connection_guard,
            client_id,
            owner,
            session,
            sender,
            keep_alive_timeout,
        } = accepted;

        permit.set_busy(true);
        let state = owner.state().map_err(io::Error::other)?;
        let token = state.owner.map(|holder| holder.token);
        let window = encoder.window;
        let member = SharedMember {
            client_id,
            session: state.id,
            token,
            window,
            assigned: Vec::new(),
        };

        let group = |filter: &String| match parse_filter(filter) {
            Ok((FilterKind::Shared, pattern)) => {
                Some(GroupMembership::new(&handle, filter, pattern))
            }
            _ => None,
        };
        let groups = session.subscriptions.keys().filter_map(group).collect();
        let has_statistics = session
            .subscriptions
            .keys()
            .any(|filter| filter.starts_with("$SYS/"));
        Ok(Box::new(Self {
            server,
            handle,
            _connection_guard: connection_guard,
            input,
            output,
            encoder,
            owner,
            session,
            publishes: PendingPublishes::default(),
            sender,
            member,
            groups,
            keep_alive_timeout,
            safe_bytes: 0,
            is_unsaved: false,
            statistics_at: has_statistics.then(Instant::now),
        }))
    }

    async fn run(&mut self) -> DisconnectReason {
        let handle = self.handle.clone();
        let replaced = self.owner.lock.replaced();
        let mut interrupted = pin!(async {
            let stopping = handle.stopping();
            tokio::select! {
                () = replaced.cancelled() => Reason::taken_over(),
                () = stopping.cancelled() => Reason::new(SERVER_SHUTTING_DOWN, "the broker is shutting down"),
                auth_error = handle.principal().revoked() => StoreError::from(auth_error).into(),
            }
        });

        let mut last_packet_at = Instant::now();
        let mut last_tick = Instant::now();
        loop {
            let keep_alive_deadline = self
                .keep_alive_timeout
                .map(|interval| last_packet_at + interval);
            let ticks =
                self.session.has_changed && self.owner.ttl_ms > 0 || !self.groups.is_empty();
            let statistics_at = if self.output.bytes.is_empty() {
                self.statistics_at
            } else {
                None
            };
            let tick_at = ticks.then(|| last_tick + TICK_INTERVAL);
            let wake_at = [keep_alive_deadline, statistics_at, tick_at]
                .into_iter()
                .flatten()
                .min();
            let unsent_bytes = self.output.bytes.len();

            // A client that does not read gets no more responses. One message of the largest size stays below this.
            let can_read = unsent_bytes < 2 * self.server.config.packet_bytes_max;
            let has_work = self.groups.iter().any(|group| group.needs_update)
                || self
                    .sender
                    .can_deliver(&self.session, &self.encoder, &self.output.bytes);
            let has_groups = !self.groups.is_empty();
            let groups = async {
                let changes = self
                    .groups
                    .iter_mut()
                    .map(|group| Box::pin(group.changed()));
                select_all(changes).await;
            };

            let mut frame = None;
            tokio::select! {
                read = self.input.next(), if can_read => match read {
                    Ok(read) => frame = Some(read),
                    Err(error) => return from_read_error(error),
                },
                sent = self.output.send(), if unsent_bytes > 0 => if let Err(error) = sent {
                    return DisconnectReason::Network(error);
                },
                () = yield_now(), if has_work => {}
                () = self.sender.subscriptions.changed() => {}
                () = groups, if has_groups => {}
                () = self.owner.watch.changed() => if let Err(reason) = self.owner.state() {
                    return DisconnectReason::ByServer(reason);
                },
                reason = &mut interrupted => return DisconnectReason::ByServer(reason),
                () = sleep_until(wake_at.unwrap_or(last_packet_at)), if wake_at.is_some() => if wake_at == keep_alive_deadline {
                    return DisconnectReason::ByServer(Reason::new(KEEP_ALIVE_TIMEOUT, "no packet arrived within the keep-alive interval"));
                },
            }

            let now = Instant::now();
            if ticks && now >= last_tick + TICK_INTERVAL {
                last_tick = now;
                self.session.must_save |= self.session.has_changed;
                for group in &mut self.groups {
                    group.needs_update = true;
                }
            }

            let has_read = frame.is_some();
            // The future of an iteration is boxed, so that it takes no memory while the connection is idle.
            if let Err(end) = Box::pin(self.run_once(frame)).await {
                return end;
            }

            // The time that the broker has spent on this iteration does not count towards the client's keep-alive
            // timeout.
            last_packet_at = if has_read {
                Instant::now()
            } else {
                last_packet_at + now.elapsed()
            };
        }
    }

    async fn run_once(&mut self, frame: Option<Frame>) -> Result<(), DisconnectReason> {
        self.safe_bytes = self.output.bytes.len();
        if let Some(frame) = frame {
            self.process_packets(frame).await?;
        }
        self.update_groups().await?;

        let Self {
            handle,
            session,
            encoder,
            output,
            sender,
            ..
        } = self;
        if sender.can_deliver(session, encoder, &output.bytes) {
            let _permit = if sender.may_search() {
                let account = handle.principal().name();
                Some(self.server.searches.acquire(account).await)
            } else {
                None
            };
            let count = sender
                .deliver(handle, session, encoder, &mut output.bytes)
                .await?;
            self.server
                .shared
                .store
                .stats()
                .records_pushed
                .inc_by(count);
            self.collect_finished();
        }

        self.save().await?;
        if self.statistics_at.is_some_and(|at| at <= Instant::now()) {
            let is_subscribed = statistics::publish(
                &self.server,
                &self.handle,
                &self.session,
                &mut self.encoder,
                &mut self.output.bytes,
            );
            self.statistics_at = is_subscribed.then(|| Instant::now() + statistics::INTERVAL);
        }
        Ok(())
    }

    /// Processes a packet and the packets that arrived with it, and stores their messages.
    async fn process_packets(&mut self, first: Frame) -> Result<(), DisconnectReason> {
        let mut next = Some(first);
        let mut result = Ok(());
        let mut caught_up = BTreeSet::new();
        let deadline = self
            .handle
            .principal()
            .is_rate_limited()
            .then(|| Instant::now() + THROTTLED_READ_TIME);

        let mut bytes = 0;
        while let Some(frame) = next {
            bytes += frame.bytes.len() as u64;
            if deadline.is_some() {
                self.handle
                    .principal()
                    .throttle(1, frame.bytes.len() as u64)
                    .await;
            }
            result = self.process_packet(&frame.bytes, &mut caught_up).await;
            let continues =
                result.is_ok() && deadline.is_none_or(|deadline| Instant::now() < deadline);
            next = if continues {
                self.input.buffered()
            } else {
                None
            };
        }

        self.server
            .shared
            .store
            .stats()
            .bytes_received
            .inc_by(bytes);
        self.collect_finished();
        let stored = self.store().await;
        result.and(stored.map_err(DisconnectReason::from))
    }

    /// Processes one packet. `caught_up` holds the partitions in which this broker has caught up since the packet
    /// arrived. It lets SUBSCRIBE packets that arrive together share one wait.
    async fn process_packet(
        &mut self,
        frame: &[u8],
        caught_up: &mut BTreeSet<PartitionId>,
    ) -> Result<(), DisconnectReason> {
        let Self {
            handle,
            session,
            encoder,
            output,
            sender,
            publishes,
            owner,
            ..
        } = self;
        match packet::decode(frame, encoder.is_v5)? {
            Packet::Publish { id, message } => match self.publish(id, &message) {
                Err(reason) if reason.is_temporary() && message.qos == 2 => {
                    Box::pin(self.retry_publish(id, &message)).await?;
                }
                result => result?,
            },
            Packet::Ack {
                kind: PUBREL, id, ..
            } => publishes.release(session, id),
            Packet::Ack { kind, id, reason } => {
                sender.acknowledge(session, encoder, &mut output.bytes, kind, id, reason)
            }
            Packet::Subscribe {
                id,
                subscription_id,
                filters,
            } => {
                // The broker first stores this client's pending messages and catches up with the log. The subscription
                // must begin after those messages, and after every message that was acknowledged.
                if !publishes.is_empty() {
                    self.store().await?;
                    caught_up.clear();
                }

                let mut results = Vec::new();
                for RequestedFilter { filter, options } in filters {
                    results.push(
                        self.subscribe(filter, options, subscription_id, caught_up)
                            .await?,
                    );
                    consume_budget().await;
                }

                // The groups of shared subscriptions are updated now. A new group begins at the end of the log, so it
                // would miss the client's next message if it were created later.
                self.update_groups().await?;
                self.encoder
                    .ack_filters(&mut self.output.bytes, SUBACK, id, &results);
            }
            Packet::Unsubscribe { id, filters } => self.unsubscribe(id, filters).await?,
            Packet::Ping if !handle.cluster().has_quorum() => {
                let text = "this broker cannot reach a quorum";
                return Err(Reason::new(SERVER_BUSY, text).into());
            }
            Packet::Ping => output.bytes.extend_from_slice(&[PINGRESP, 0]),
            Packet::Disconnect {
                expiry: Some(1..), ..
            } if owner.ttl_ms == 0 => {
                let text = "a session without an expiry interval cannot get one";
                return Err(Reason::protocol(text).into());
            }
            Packet::Disconnect { reason, expiry } => {
                // The pending messages are stored first, while the session still has its old expiry interval.
                let stored = self.store().await;
                if let Some(expiry) = expiry {
                    self.owner.ttl_ms = connect::session_ttl_ms(&self.handle, expiry);
                }
                if let Err(error) = stored {
                    tracing::debug!(%error, "a client's last messages may be lost");
                }
                return Err(DisconnectReason::ByClient(reason));
            }
        }
        Ok(())
    }

    /// Returns the granted QoS, or why the filter is refused. The outer error ends the connection.
    async fn subscribe(
        &mut self,
        filter: &str,
        options: u8,
        id: Option<u32>,
        caught_up: &mut BTreeSet<PartitionId>,
    ) -> Result<Result<u8, Reason>, Reason> {
        let existing = self.session.subscriptions.get(filter);
        let checked = parse_filter(filter).and_then(|(kind, pattern)| {
            self.handle.authorize_read(std::slice::from_ref(&pattern))?;
let is_full = self.session.subscriptions.len() >= SUBSCRIPTIONS_MAX
                || kind == FilterKind::Shared && self.groups.len() >= SHARED_MAX;
            if is_full && existing.is_none() {
                let text = format!("a client must have at most {SUBSCRIPTIONS_MAX} subscriptions, and {SHARED_MAX} shared ones");
                return Err(Reason::new(QUOTA_EXCEEDED, text));
            }
            Ok((kind, pattern))
        });
        let (kind, pattern) = match checked {
            Ok(checked) => checked,
            Err(reason) => return Ok(Err(reason)),
        };

        let patterns = std::slice::from_ref(&pattern);
        let covering = self.handle.covering_partitions(patterns);
        if !covering
            .iter()
            .all(|partition| caught_up.contains(partition))
        {
            self.handle
                .strict_read_barrier(ReadScope::Patterns(patterns))
                .await?;
            caught_up.extend(covering);
        }

        let ends = self.handle.ends(patterns);
        let start = existing.map_or_else(|| ends.clone(), |existing| existing.start.clone());
        let is_new = existing.is_none();
        let pending_retained = existing.and_then(|existing| existing.pending_retained.clone());
        let mut subscription = Subscription {
            options,
            id,
            start,
            pending_retained,
        };
        if kind == FilterKind::Shared {
            if subscription.is_no_local() {
                return Err(Reason::protocol(
                    "a shared subscription cannot have No Local",
                ));
            }
            // QoS 2 is lowered to 1, because a shared subscription may deliver a message again to another member.
            subscription.options -= subscription.qos() / 2;
            if is_new {
                self.groups
                    .push(GroupMembership::new(&self.handle, filter, pattern));
            }
        } else {
            if self.encoder.is_bridge {
                subscription.options |= Subscription::BRIDGE_OPTIONS;
            }
            let wants_retained = subscription.wants_retained(is_new);
            if wants_retained {
                subscription.pending_retained = Some(PendingRetained {
                    from: RecordPosition::MIN,
                    ends,
                });
            }

            let next = PartitionOffsets::default();
            let added =
                self.sender
                    .subscriptions
                    .add(&self.handle, kind, &pattern, &subscription, &next);
            if let Err(error) = added {
                return Ok(Err(error.into()));
            }
            if wants_retained {
                self.sender.queue_retained(filter);
            }
        }

        if filter.starts_with("$SYS/") {
            self.statistics_at = Some(Instant::now());
        }
        let qos = subscription.qos();
        self.session
            .subscriptions
            .insert(filter.to_owned(), Box::new(subscription));
        self.session.must_save = true;
        Ok(Ok(qos))
    }

    async fn unsubscribe(&mut self, id: u16, filters: TopicFilters<'_>) -> Result<(), Reason> {
        let mut results = Vec::new();
        for RequestedFilter { filter, .. } in filters {
            let existed = self.session.subscriptions.remove(filter).is_some();
            self.session.must_save |= existed;
            self.sender.remove_subscription(filter);
            consume_budget().await;
            if let Some(index) = self.groups.iter().position(|group| group.filter == filter) {
                self.collect_finished();
                self.update_group(index, MemberStatus::Left).await?;
                self.groups.swap_remove(index);
            } else if existed && let Ok((kind, pattern)) = parse_filter(filter) {
                self.sender.subscriptions.remove(kind, &pattern);
            }

            let code = if existed {
                SUCCESS
            } else {
                NO_SUBSCRIPTION_EXISTED
            };
            results.push(Ok(code));
        }

        self.encoder
            .ack_filters(&mut self.output.bytes, UNSUBACK, id, &results);
        Ok(())
    }

    fn collect_finished(&mut self) {
        for (filter, position) in self.sender.finished.drain(..) {
            if let Some(group) = self.groups.iter_mut().find(|group| group.filter == filter) {
                group.finished.push(position);
                group.needs_update = true;
            }
        }
    }

    async fn update_groups(&mut self) -> Result<(), Reason> {
        for index in 0..self.groups.len() {
            self.update_group(index, MemberStatus::Connected).await?;
        }
        Ok(())
    }

    /// Updates the shared subscription group at `index`. Records that the group assigns to this client are
    /// queued for delivery.
    async fn update_group(&mut self, index: usize, status: MemberStatus) -> Result<(), Reason> {
        let group = &mut self.groups[index];
        if group.needs_update || status != MemberStatus::Connected {
            let assigned = group
                .update(
                    &self.server.shared,
                    &self.handle,
                    &self.member,
                    status,
                    self.owner.ttl_ms,
                )
                .await?;
            if let Some(subscription) = self.session.subscriptions.get(&group.filter) {
                for position in assigned {
                    let delivery =
                        Delivery::new(position, DeliverySource::Shared(group.filter.clone()));
                    self.sender.assign(delivery.with_subscription(subscription));
                }
            }
        }
        Ok(())
    }

    async fn store(&mut self) -> Result<(), Reason> {
        if !self.publishes.is_empty() {
            self.save().await?;
            let records = self
                .publishes
                .store(&self.encoder, &mut self.output.bytes)
                .await?;
            self.server
                .shared
                .store
                .stats()
                .records_stored
                .inc_by(records);
        }
        Ok(())
    }

    #[inline]
    fn publish(&mut self, id: u16, message: &Message<'_>) -> Result<(), Reason> {
        let Self {
            handle,
            session,
            encoder,
            sender,
            publishes,
            owner,
            ..
        } = self;
        let subscriptions = &sender.subscriptions;
        let is_v5 = encoder.is_v5;
        let is_persistent = owner.ttl_ms > 0 || owner.is_resumed;
        let publisher = Publisher {
            handle,
            session,
            subscriptions,
            is_v5,
            is_persistent,
        };
        publishes.publish(publisher, id, message)
    }

    /// Repeats a message with QoS 2, which cannot be checked for a duplicate while its stream is created or changed.
    /// Refusing it would close the connection, and publish the client's will.
    async fn retry_publish(&mut self, id: u16, message: &Message<'_>) -> Result<(), Reason> {
        let deadline = Instant::now() + APPEND_TIMEOUT;
        loop {
            self.store().await?;
            sleep(PUBLISH_RETRY_INTERVAL).await;
            match self.publish(id, message) {
                Err(reason) if reason.is_temporary() && Instant::now() < deadline => {}
                result => return result,
            }
        }
    }

    /// Saves the session if unsent packets depend on its changes. If saving fails, those packets are dropped.
    async fn save(&mut self) -> Result<(), Reason> {
        if self.is_unsaved {
            return Err(Reason::taken_over());
        }
        if self.session.must_save {
            self.update_positions();
            if let Err(reason) = self.owner.save(&mut self.session).await {
                self.output.bytes.truncate(self.safe_bytes);
                self.is_unsaved = true;
                return Err(reason);
            }
        }
        self.safe_bytes = self.output.bytes.len();
        Ok(())
    }

    fn update_positions(&mut self) {
        let partitions = self.server.shared.store.default_partitions();
        self.sender
            .subscriptions
            .update_positions(&mut self.session, partitions);
    }

    async fn disconnect(mut self: Box<Self>, mut disconnect: DisconnectReason) -> io::Result<()> {
        if !self.session.must_save {
            self.safe_bytes = self.output.bytes.len();
        }

        // Packets that have already arrived are processed before the connection ends. One of them may be the client's
        // DISCONNECT.
        let mut reads = 0..FINAL_READS_MAX;
        while matches!(
            disconnect,
            DisconnectReason::Network(_) | DisconnectReason::ByServer(_)
        ) {
            let frame = self.input.buffered().or_else(|| {
                reads.next()?;
                unconstrained(self.input.next()).now_or_never()?.ok()
            });
            let Some(frame) = frame else { break };
            if let Err(reason) = self.process_packets(frame).await {
                disconnect = reason;
            }
        }

        let status = if self.owner.ttl_ms > 0 {
            MemberStatus::Disconnected
        } else {
            MemberStatus::Left
        };
        for index in 0..self.groups.len() {
            // A failure is ignored, because the other members notice by themselves that this connection has ended.
            let _ = self.update_group(index, status).await;
        }

        self.update_positions();
        let safe_bytes = self.safe_bytes;
        let is_unsaved = self.is_unsaved;
        let Self {
            handle,
            mut input,
            mut output,
            encoder,
            owner,
            session,
            ..
        } = *self;

        let keeps_will = !matches!(disconnect, DisconnectReason::ByClient(SUCCESS));
        let session_to_save = if is_unsaved { None } else { Some(&session) };
        let released = owner.release(&handle, session_to_save, keeps_will).await;
        if session.must_save && !matches!(released, Ok(true)) {
            output.bytes.truncate(safe_bytes);
        }
        if let DisconnectReason::ByServer(reason) | DisconnectReason::Refused(reason) = &disconnect
        {
            encoder.disconnect(&mut output.bytes, reason);
        }

        let is_refused = matches!(disconnect, DisconnectReason::Refused(_));
        let wait = if is_refused {
            CLOSE_TIMEOUT_REFUSED
        } else {
            CLOSE_TIMEOUT
        };

        // Errors are ignored, because the last packets cannot reach a client that has disconnected or does not read.
        let _ = timeout(wait, async {
            output.close().await.and(input.discard().await)
        })
        .await;
        match disconnect {
            DisconnectReason::ByClient(_) | DisconnectReason::ByServer(_) => Ok(()),
            DisconnectReason::Network(error) => Err(error),
            DisconnectReason::Refused(reason) => {
                Err(io::Error::new(io::ErrorKind::InvalidData, reason))
            }
        }
    }
}
