//! Makes an event stream wait until it has something to do: read records, send a keepalive, or end.
//!
//! A stream ends when its credential expires or is revoked, and when the broker stops.

use std::pin::Pin;
use std::time::Duration;

use aklight_common::{PartitionOffsets, Pattern};
use aklight_store::StoreHandle;
use aklight_store::reading::SubscriptionSet;
use tokio::time::{Sleep, sleep};
use tokio_util::sync::CancellationToken;

/// The subscriptions of one event stream, and the events that can wake the stream.
pub(super) struct SseWaiter {
    pub(super) store: StoreHandle,
    pub(super) subscriptions: SubscriptionSet,
    shutdown: CancellationToken,
    idle_timer: Pin<Box<Sleep>>,
    keepalive_interval: Duration,
}

/// The reason why a stream was woken.
pub(super) enum WakeReason {
    /// The log has records that the stream has not read yet.
    Records,
    /// The stream has sent nothing for too long.
    Idle,
    /// The stream must end, for this reason.
    End(String),
}

impl SseWaiter {
    /// Subscribes to patterns from the offsets `start` on. The stream must read once before it waits for a commit.
    ///
    /// # Errors
    /// When the account has used its quota of subscriptions.
    pub(super) fn new(
        store: StoreHandle,
        patterns: &[Pattern],
        start: &PartitionOffsets,
        keepalive_interval: Duration,
    ) -> Result<Self, aklight_store::StoreError> {
        let mut subscriptions = SubscriptionSet::default();
        for pattern in patterns {
            store.subscribe(&mut subscriptions, pattern, start.clone())?;
        }
        let shutdown = store.stopping();
        let idle_timer = Box::pin(sleep(keepalive_interval));
        Ok(Self {
            store,
            subscriptions,
            shutdown,
            idle_timer,
            keepalive_interval,
        })
    }

    /// Must be called after the stream has sent an event.
    pub(super) fn reset_idle_timer(&mut self) {
        self.idle_timer.set(sleep(self.keepalive_interval));
    }

    /// Waits until the stream has work. `records` completes when there are records to read.
    pub(super) async fn wait(&mut self, records: impl Future) -> WakeReason {
        tokio::select! {
            biased;
            auth_error = self.store.principal().revoked() => WakeReason::End(auth_error.to_string()),
            () = self.shutdown.cancelled() => WakeReason::End("the broker is stopping".to_owned()),
            () = &mut self.idle_timer => WakeReason::Idle,
            _ = records => WakeReason::Records,
        }
    }
}
