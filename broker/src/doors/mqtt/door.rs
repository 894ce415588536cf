//! The state that all MQTT connections share.

use std::collections::HashMap;
use std::sync::Arc;

use aklight_store::Store;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::config::Limits;
use crate::doors::framed::Common;
use crate::doors::permits::AccountSemaphore;

/// The number of searches for the retained or newest records of a wildcard that run at once. One account gets one.
const SEARCHES_MAX: usize = 2;

/// The state that all MQTT connections share.
pub struct MqttDoor {
    pub(super) common: Common,
    /// The longest keep-alive that a client of MQTT 5 may use, in seconds, or 0 if there is no limit.
    pub(super) keep_alive_max: u16,
    pub(super) searches: AccountSemaphore,
    /// The newest connection of each session on this broker.
    connections: Mutex<HashMap<Arc<str>, Arc<Signals>>>,
}

#[derive(Default)]
struct Signals {
    replaced: CancellationToken,
    ended: CancellationToken,
}

/// The right of a connection to use a session on this broker. It ends when this value is dropped.
pub(super) struct Seat {
    door: Arc<MqttDoor>,
    key: Arc<str>,
    signals: Arc<Signals>,
}

impl MqttDoor {
    /// Creates the door. `keep_alive_max` is `--mqtt-max-keepalive`.
    #[must_use]
    pub fn new(store: Arc<Store>, limits: Limits, keep_alive_max: u16) -> Arc<Self> {
        let common = Common::new(store, limits);
        let searches = AccountSemaphore::new(SEARCHES_MAX, 1);
        Arc::new(Self { common, keep_alive_max, searches, connections: Mutex::default() })
    }

    /// Ends the previous connection of a session on this broker, and waits until it has saved the session.
    pub(super) async fn seat(self: &Arc<Self>, key: &Arc<str>) -> Seat {
        let seat = Seat { door: self.clone(), key: key.clone(), signals: Arc::default() };
        let previous = self.connections.lock().insert(key.clone(), seat.signals.clone());
        if let Some(previous) = previous {
            previous.replaced.cancel();
            previous.ended.cancelled().await;
        }
        seat
    }
}

impl Seat {
    /// Returns a token that is cancelled when a newer connection wants the session.
    pub(super) fn replaced(&self) -> CancellationToken {
        self.signals.replaced.clone()
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let mut connections = self.door.connections.lock();
        if connections.get(&self.key).is_some_and(|newest| Arc::ptr_eq(newest, &self.signals)) {
            connections.remove(&self.key);
        }
        self.signals.ended.cancel();
    }
}
