//! The background task of a subscription: connects, registers, catches up, and passes pushed records on.
//!
//! Each round of the loop is one connection. It begins with `dial`, AUTH and REGISTER_CONSUMER. What follows depends on
//! the subscription. A subscription that is not persistent is called *live*.
//!
//! ```text
//!  persistent              acknowledgements that are not durable yet ─► SUBSCRIBE ─┐
//!  live, first connection  SUBSCRIBE ──────────────────────────────────────────────┼─► Connected ─► stream
//!  live, reconnection      fetch ─► SUBSCRIBE ─► fetch ────────────────────────────┘
//! ```
//!
//! The first fetch reads the records that were stored while the subscription was disconnected. The second fetch reads
//! those that were stored between the first fetch and the SUBSCRIBE. The module `catch_up` explains why two fetches are
//! needed.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::{Offset, PartitionId, Pattern};
use aklight_protocol::wire::WireError;
use aklight_protocol::wire::command::check_client_id;
use tokio::sync::{mpsc, watch};

use super::connection::{ConsumerConnection, Reading, ServerMessage};
use super::progress::{DeliveredOffsets, DeliveryProgress, LivePositions};
use super::{ConsumerEvent, SharedAcks};
use crate::config::{ClientConfig, prefixed};
use crate::dialer::Dialer;
use crate::disconnect::DisconnectReason;
use crate::stream::dial;
use crate::types::Message;

pub(super) struct ConsumerTask {
    pub(super) config: ClientConfig,
    persistent: bool,
    pub(super) patterns: Vec<Pattern>,
    shared: Arc<SharedAcks>,
    events: mpsc::Sender<ConsumerEvent>,
    closing: watch::Receiver<bool>,
    dialer: Dialer,
    pub(super) progress: DeliveryProgress,
    pub(super) connected_before: bool,
    /// The number of SUBSCRIBEs that the broker has not confirmed yet. Used only for persistent consumers.
    pending_subscribes: usize,
    /// The events that wait for capacity in the caller's queue.
    pub(super) pending: VecDeque<ConsumerEvent>,
}

impl ConsumerTask {
    pub(super) fn new(
        config: ClientConfig,
        persistent: bool,
        patterns: Vec<Pattern>,
        shared: Arc<SharedAcks>,
        events: mpsc::Sender<ConsumerEvent>,
        closing: watch::Receiver<bool>,
    ) -> Self {
        let progress = if persistent {
            DeliveryProgress::Persistent(DeliveredOffsets::default())
        } else {
            DeliveryProgress::Live(LivePositions::new(&patterns))
        };
        Self {
            dialer: Dialer::new(config.brokers.clone(), config.backoff),
            config,
            persistent,
            patterns,
            shared,
            events,
            closing,
            progress,
            connected_before: false,
            pending_subscribes: 0,
            pending: VecDeque::new(),
        }
    }

    /// Runs until the caller closes the subscription. Returns whether every acknowledgement is durable.
    pub(super) async fn run(mut self) -> bool {
        loop {
            let reason = match self.run_connection().await {
                Ok(is_drained) => return is_drained,
                Err(reason) => reason,
            };
            self.shared.acks.lock().requeue();

            let retry_in = Duration::from_millis(self.dialer.on_failure(&reason));
            self.pending
                .push_back(ConsumerEvent::Disconnected { reason, retry_in });
            let mut closing = self.closing.clone();
            let backoff = async {
                self.deliver_pending().await;
                tokio::time::sleep(retry_in).await;
            };
            tokio::select! {
                () = backoff => {}
                _ = closing.wait_for(|closing| *closing) => {
                    return self.shared.acks.lock().is_drained();
                }
            }
        }
    }

    /// Returns whether every acknowledgement is durable if the caller closes the subscription, and the reason as an
    /// error if the connection is lost.
    async fn run_connection(&mut self) -> Result<bool, DisconnectReason> {
        let mut closing = self.closing.clone();
        let mut connection = tokio::select! {
            opened = self.open() => opened?,
            _ = closing.wait_for(|closing| *closing) => {
                return Ok(self.shared.acks.lock().is_drained());
            }
        };
        self.stream(&mut connection).await
    }

    /// Connects to a broker, registers and subscribes.
    async fn open(&mut self) -> Result<ConsumerConnection, DisconnectReason> {
        let broker = self
            .dialer
            .broker()
            .ok_or_else(|| DisconnectReason::other("no broker was given"))?
            .to_owned();
        let (stream, handshake) = dial(&self.config, &broker).await?;
        let id = prefixed(&handshake.id_prefix, &self.config.id);
        check_client_id(id.as_bytes()).map_err(DisconnectReason::Other)?;

        let mut connection = ConsumerConnection::new(stream, self.config.handshake_timeout);
        connection.log_in(&handshake.auth);
        if self.config.include_headers {
            connection.request_headers();
        }

        connection.register(&id, self.persistent);
        let positions = self.await_registration(&mut connection).await?;
        connection.set_reply_timeout(self.config.request_timeout);
        self.dialer.on_connected();
        let connected = ConsumerEvent::Connected {
            broker: broker.clone(),
            positions,
        };
        if self.persistent {
            self.begin_persistent(&mut connection).await?;
            self.pending.push_back(connected);
        } else {
            self.begin_live(&mut connection, &broker, connected).await?;
            self.dialer.on_serving();
        }
        self.connected_before = true;
        Ok(connection)
    }

    async fn await_registration(
        &mut self,
        connection: &mut ConsumerConnection,
    ) -> Result<Vec<(PartitionId, Offset)>, DisconnectReason> {
        match next_message(connection).await? {
            ServerMessage::Registered(positions) => {
                if let DeliveryProgress::Live(live) = &mut self.progress {
                    live.on_registered(&positions, !self.connected_before);
                }
                Ok(positions)
            }
            ServerMessage::RegistrationRejected(error) if error.is_broker_starting() => {
                self.report_rejection(error.clone());
                Err(DisconnectReason::Ended(error))
            }
            ServerMessage::RegistrationRejected(error) => {
                let reason = format!("the broker rejected the registration: {error}");
                self.report_rejection(error);
                Err(DisconnectReason::Other(reason))
            }
            ServerMessage::Denied(error) => Err(self.report_denial(error)),
            other => Err(DisconnectReason::Other(format!(
                "the broker replied to the registration with {other:?}"
            ))),
        }
    }

    async fn begin_persistent(
        &mut self,
        connection: &mut ConsumerConnection,
    ) -> Result<(), DisconnectReason> {
        // The previous connection may have lost acknowledgements. They are sent again before the SUBSCRIBE, so
        // that the broker does not resend the acknowledged records.
        let batch = self.next_batch();
        if !batch.is_empty() {
            connection.acknowledge(&batch);
            while connection.awaits_barrier() {
                let server_message = next_message(connection).await?;
                self.handle_server_message(server_message)?;
            }
        }

        // All SUBSCRIBEs are sent in one packet, so that the broker usually knows every pattern before it pushes a
        // record.
        for pattern in &self.patterns {
            connection.subscribe(pattern.as_str());
        }
        self.pending_subscribes = self.patterns.len();
        Ok(())
    }

    /// Receives records from the broker and passes them to the caller, until the connection breaks or the caller closes
    /// the subscription.
    async fn stream(
        &mut self,
        connection: &mut ConsumerConnection,
    ) -> Result<bool, DisconnectReason> {
        let mut closing = self.closing.clone();
        let mut is_closing = false;
        loop {
            while let Some(server_message) = connection.next_message()? {
                if matches!(server_message, ServerMessage::Bye) {
                    return Ok(self.shared.acks.lock().is_drained());
                }
                self.handle_server_message(server_message)?;
            }

            if !connection.awaits_barrier() {
                let batch = self.next_batch();
                if !batch.is_empty() {
                    connection.acknowledge(&batch);
                } else if is_closing && !connection.is_quitting() {
                    connection.quit();
                }
            }

            let may_acknowledge = !connection.awaits_barrier() && !is_closing;
            if is_closing {
                // The caller reads no more events. The task now only waits for the replies to its last requests.
                self.pending.clear();
            }

            self.try_deliver_pending();
            let reading = if self.pending.is_empty() {
                Reading::Active
            } else {
                Reading::Paused
            };
            tokio::select! {
                permit = self.events.reserve(), if reading == Reading::Paused => match permit {
                    Ok(permit) => send_next(&mut self.pending, permit),
                    // The caller is closing the subscription or has dropped it.
                    Err(_) => self.pending.clear(),
                },
                transferred = connection.transfer(reading) => transferred?,
                () = self.shared.acked.notified(), if may_acknowledge => {}
                _ = closing.wait_for(|closing| *closing), if !is_closing => is_closing = true,
            }
        }
    }

    /// Returns the acknowledgements to send next, and forgets the delivered records that they cover.
    fn next_batch(&mut self) -> super::acks::AckBatch {
        let batch = self.shared.acks.lock().take();
        if let DeliveryProgress::Persistent(delivered) = &mut self.progress {
            for (partition, (_, offset)) in &batch {
                delivered.on_acknowledged(*partition, *offset);
            }
        }
        batch
    }

    fn handle_server_message(
        &mut self,
        server_message: ServerMessage,
    ) -> Result<(), DisconnectReason> {
        match server_message {
            ServerMessage::Message(message) => {
                if self.pending_subscribes > 0 {
                    self.shared
                        .acks
                        .lock()
                        .mark_early(message.offset, message.partition);
                } else {
                    self.dialer.on_progress();
                }
                self.accept_record(message);
            }
            ServerMessage::Barrier => {
                self.dialer.on_progress();
                self.shared.acks.lock().confirm();
            }
            ServerMessage::Denied(error) => return Err(self.report_denial(error)),
            ServerMessage::Stalled(reason) => {
                self.pending.push_back(ConsumerEvent::Stalled(reason))
            }
            ServerMessage::Alive => self.dialer.on_progress(),
            // The rejection is temporary, so the connection is ended. The task reconnects after a backoff and sends the
            // acknowledgements again.
            ServerMessage::AckRejected(error) if error.code.is_retryable() => {
                return Err(DisconnectReason::Other(format!(
                    "the broker could not store an acknowledgement: {error}"
                )));
            }
            ServerMessage::AckRejected(error) => {
                self.shared.acks.lock().discard();
                self.report_rejection(error);
            }
            ServerMessage::SubscriptionRejected(error) if error.code.is_retryable() => {
                return Err(DisconnectReason::Other(format!(
                    "the broker rejected the subscription: {error}"
                )));
            }
            ServerMessage::SubscriptionRejected(error) => {
                self.pending_subscribes -= 1;
                self.report_rejection(error);
            }
            ServerMessage::Subscribed => {
                self.pending_subscribes -= 1;
                if self.pending_subscribes == 0 {
                    self.dialer.on_serving();
                }
            }
            ServerMessage::Bye => {}
            ServerMessage::Registered(_) | ServerMessage::RegistrationRejected(_) => {
                return Err(DisconnectReason::other(
                    "the broker replied to a registration twice",
                ));
            }
        }
        Ok(())
    }

    pub(super) fn accept_record(&mut self, message: Message) {
        let is_new = match &mut self.progress {
            DeliveryProgress::Persistent(delivered) => delivered.mark_delivered(&message),
            DeliveryProgress::Live(live) => live.mark_pushed(&message),
        };
        if is_new {
            self.pending.push_back(ConsumerEvent::Message(message));
        }
    }

    /// Reports to the caller that the broker rejected the key, or that the account lacks a permission. Returns the
    /// disconnect reason.
    pub(super) fn report_denial(&mut self, error: WireError) -> DisconnectReason {
        self.report_rejection(error.clone());
        DisconnectReason::Denied(error)
    }

    pub(super) fn report_rejection(&mut self, error: WireError) {
        if !error.code.is_retryable() {
            self.pending.push_back(ConsumerEvent::Rejected(error));
        }
    }

    /// Moves events to the caller's queue until it is full.
    fn try_deliver_pending(&mut self) {
        while !self.pending.is_empty() {
            let Ok(permit) = self.events.try_reserve() else {
                return;
            };
            send_next(&mut self.pending, permit);
        }
    }

    /// Moves all events to the caller's queue, and waits for capacity however long the caller takes.
    pub(super) async fn deliver_pending(&mut self) {
        while !self.pending.is_empty() {
            match self.events.reserve().await {
                Ok(permit) => send_next(&mut self.pending, permit),
                Err(_) => self.pending.clear(),
            }
        }
    }
}

fn send_next(pending: &mut VecDeque<ConsumerEvent>, permit: mpsc::Permit<'_, ConsumerEvent>) {
    if let Some(event) = pending.pop_front() {
        permit.send(event);
    }
}

/// Waits for the broker's next line, and returns it in decoded form.
pub(super) async fn next_message(
    connection: &mut ConsumerConnection,
) -> Result<ServerMessage, DisconnectReason> {
    loop {
        if let Some(server_message) = connection.next_message()? {
            return Ok(server_message);
        }
        connection.transfer(Reading::Active).await?;
    }
}
