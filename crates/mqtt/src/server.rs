//! The state that all MQTT connections share.

use std::collections::HashMap;
use std::sync::Arc;

use aklight_net::ClientLimits;
use aklight_net::framed::FramedServerState;
use aklight_store::Store;
use aklight_store::account_semaphore::AccountSemaphore;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The number of searches for the retained or newest records of a wildcard that run at once. One account gets one.
const SEARCHES_MAX: usize = 2;

/// The settings of the server.
#[derive(Debug, Clone, Default)]
pub struct MqttConfig {
    /// The longest keep-alive that a client of MQTT 5 may use, in seconds, or 0 if there is no limit.
    pub keep_alive_max: u16,
    /// The maximum length of a packet after CONNECT, in bytes.
    pub packet_bytes_max: usize,
    /// The origins of pages on other hosts that may open a WebSocket, or `*`.
    pub origins: Vec<String>,
}

/// The state that all MQTT connections share.
pub struct MqttServer {
    pub(super) shared: FramedServerState,
    pub(super) config: MqttConfig,
    pub(super) started: Instant,
    pub(super) searches: AccountSemaphore,
    /// The newest connection of each session on this broker.
    connections: Mutex<HashMap<Arc<str>, Arc<TakeoverSignals>>>,
}

#[derive(Default)]
struct TakeoverSignals {
    replaced: CancellationToken,
    ended: CancellationToken,
}

/// A connection's exclusive lock on a session on this broker. It is released when this value is dropped.
pub(super) struct SessionLock {
    server: Arc<MqttServer>,
    key: Arc<str>,
    signals: Arc<TakeoverSignals>,
}

impl MqttServer {
    /// Creates the server.
    #[must_use]
    pub fn new(store: Arc<Store>, limits: ClientLimits, config: MqttConfig) -> Arc<Self> {
        let shared = FramedServerState::new(store, "mqtt", limits);
        let searches = AccountSemaphore::new(SEARCHES_MAX, 1);
        Arc::new(Self {
            shared,
            config,
            started: Instant::now(),
            searches,
            connections: Mutex::default(),
        })
    }

    pub(super) fn connection_count(&self) -> usize {
        self.connections.lock().len()
    }

    /// Ends the previous connection of a session on this broker, and waits until it has saved the session.
    pub(super) async fn lock_session(self: &Arc<Self>, key: &Arc<str>) -> SessionLock {
        let lock = SessionLock {
            server: self.clone(),
            key: key.clone(),
            signals: Arc::default(),
        };
        let previous = self
            .connections
            .lock()
            .insert(key.clone(), lock.signals.clone());
        if let Some(previous) = previous {
            previous.replaced.cancel();
            previous.ended.cancelled().await;
        }
        lock
    }
}

impl SessionLock {
    /// Returns a token that is cancelled when a newer connection wants the session.
    pub(super) fn replaced(&self) -> CancellationToken {
        self.signals.replaced.clone()
    }
}

impl Drop for SessionLock {
    fn drop(&mut self) {
        let mut connections = self.server.connections.lock();
        if connections
            .get(&self.key)
            .is_some_and(|newest| Arc::ptr_eq(newest, &self.signals))
        {
            connections.remove(&self.key);
        }
        self.signals.ended.cancel();
    }
}
