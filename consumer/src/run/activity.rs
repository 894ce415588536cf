//! Reports the progress of the main loop (see [`EvalProgress`]), and sends the heartbeat while there is progress.
//!
//! The lease is renewed only if the consumer has been *ready* since the last renewal. It is ready when it processes a
//! record. That alone would be a deadlock after the lease has expired, because no record is processed without it. So
//! the consumer is also ready when a record waits for the lease, and once for each new connection, which may have no
//! record to deliver until the next renewal.

use std::time::Duration;

use aklight_client::ConsumerEvent;
use aklight_common::clock::SharedClock;
use aklight_notify::heartbeat::HeartbeatClient;
use tracing::{info, warn};

use super::{MainLoop, TICK};
use crate::watchdog::{EvalProgress, FailureSource};

/// No progress is reported until the main loop has run for this long. Otherwise a loop that fails on a certain record
/// and is restarted would report the records before that one each time.
const WARM_UP: Duration = Duration::from_secs(2);

/// A connection counts as established after this number of ticks. A broker that refuses a pattern ends it sooner.
const ESTABLISHED_TICKS: u32 = 2;

/// What the main loop has done since it last reported its progress.
#[derive(Debug, Default)]
pub(super) struct LoopActivity {
    pub(super) has_evaluated: bool,
    /// The number of ticks since the subscription connected, or `None` while it is disconnected.
    connected_ticks: Option<u32>,
}

impl LoopActivity {
    pub(super) fn is_established(&self) -> bool {
        self.connected_ticks >= Some(ESTABLISHED_TICKS)
    }
}

impl MainLoop {
    /// Processes an event that has just arrived, or buffers it until this consumer may process records. The caller's
    /// earlier check is not enough: the process may since have been suspended for so long that another consumer took
    /// over.
    pub(super) async fn on_subscription_event(
        &mut self,
        event: ConsumerEvent,
    ) -> anyhow::Result<()> {
        let needs_lease = match &event {
            ConsumerEvent::Message(_) => true,
            ConsumerEvent::Connected { .. } => {
                self.activity.connected_ticks = Some(0);
                self.progress.set_error(FailureSource::Delivery, None);
                true
            }
            ConsumerEvent::Disconnected { reason, .. } => {
                let error = format!("the subscription has no connection: {reason}");
                self.progress
                    .set_error(FailureSource::Subscription, Some(error));
                self.activity.connected_ticks = None;
                // No record is lost, because no event is received while a record is buffered.
                self.buffered.clear();
                false
            }
            ConsumerEvent::Stalled(reason) => {
                let error = reason
                    .as_ref()
                    .map(|reason| format!("stored samples cannot be read: {reason}"));
                self.progress.set_error(FailureSource::Delivery, error);
                false
            }
            ConsumerEvent::Rejected(_) => false,
        };

        if needs_lease && !(self.can_evaluate() && self.buffered.is_empty()) {
            self.buffered.push_back(event);
            return Ok(());
        }
        self.process_event(event).await
    }

    /// Processes the events that were buffered, as long as this consumer may process records.
    pub(super) async fn process_buffered(&mut self) -> anyhow::Result<()> {
        while self.can_evaluate()
            && let Some(event) = self.buffered.pop_front()
        {
            self.process_event(event).await?;
        }
        Ok(())
    }

    /// Whether a record waits until this consumer may process it.
    pub(super) fn has_buffered_record(&self) -> bool {
        matches!(self.buffered.back(), Some(ConsumerEvent::Message(_)))
    }

    /// Reports what has happened since the last tick.
    pub(super) fn report_progress(&mut self) {
        self.progress.mark_tick();
        self.progress
            .set_undeliverable(self.engine.is_undeliverable());
        if self.uptime() < WARM_UP {
            return;
        }

        self.progress.set_error(FailureSource::Startup, None);
        let is_full = self.engine.is_full();
        let full = "the brokers do not store alerts: is a disk full or failing?";
        self.progress
            .set_error(FailureSource::Engine, is_full.then(|| full.to_owned()));

        let ticks = &mut self.activity.connected_ticks;
        *ticks = ticks.map(|ticks| ticks.saturating_add(1));
        let is_new_connection = *ticks == Some(ESTABLISHED_TICKS);
        if is_new_connection {
            self.progress.set_error(FailureSource::Subscription, None);
        }

        let has_evaluated = std::mem::take(&mut self.activity.has_evaluated);
        if has_evaluated {
            self.progress.mark_evaluated();
        }
        if has_evaluated || is_new_connection || (self.has_buffered_record() && !is_full) {
            self.progress.mark_ready();
        }
    }
}

/// Requests the heartbeat URL at its interval. Each request waits for progress that is newer than the time at which the
/// request became due, and for a channel that works.
pub(super) async fn send_heartbeats(
    heartbeat: HeartbeatClient,
    progress: EvalProgress,
    clock: SharedClock,
) {
    let mut is_failing = false;
    loop {
        let due_ms = clock.monotonic_ms();
        while progress.evaluated_ms() < Some(due_ms) || progress.is_undeliverable() {
            tokio::time::sleep(TICK).await;
        }
        let sent = heartbeat.send().await;
        let was_failing = std::mem::replace(&mut is_failing, sent.is_err());
        match (&sent, was_failing) {
            (Err(reason), false) => warn!(reason, "the request to the heartbeat URL failed"),
            (Ok(()), true) => info!("the heartbeat URL responds again"),
            _ => {}
        }
        tokio::time::sleep(HeartbeatClient::INTERVAL).await;
    }
}
