//! Simulated ports, through which clients connect to the brokers in memory instead of over TCP.

use std::collections::BTreeMap;
use std::sync::Arc;

use aklight_kafka as kafka;
use aklight_kafka::KafkaServer;
use aklight_line as line;
use aklight_line::LineServer;
use aklight_mqtt as mqtt;
use aklight_mqtt::MqttServer;
use aklight_net::connection_limit::ConnectionPermit;
use aklight_net::framed::ClientConnection;
use aklight_store::StoreHandle;
use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use crate::breakable_stream::{BreakableStream, ConnectionBreaker};

/// The number of bytes that a connection buffers in each direction. It is about the size of the kernel's buffers for a
/// socket. A simulated client never sends more than this amount without reading.
const SOCKET_BYTES: usize = 256 << 10;

/// The ports that clients connect to. Clones share them.
#[derive(Clone, Default)]
pub struct SimListeners {
    inner: Arc<Mutex<BTreeMap<u64, Listener>>>,
}

/// The protocol servers of a broker, one for each client protocol.
#[derive(Clone)]
pub struct ProtocolServers {
    pub line: Arc<LineServer>,
    pub kafka: Arc<KafkaServer>,
    pub mqtt: Arc<MqttServer>,
    /// Stands in for the HTTP server, which is not simulated.
    pub store: StoreHandle,
}

/// The protocol that a client speaks.
#[derive(Debug, Clone, Copy)]
pub enum Protocol {
    Line,
    Kafka,
    Mqtt,
}

struct Listener {
    incarnation: u32,
    runtime: Handle,
    servers: ProtocolServers,
    connections: Vec<ConnectionBreaker>,
}

impl SimListeners {
    /// Lets clients connect to a broker.
    pub fn open(&self, broker: u64, incarnation: u32, runtime: Handle, servers: ProtocolServers) {
        let listener = Listener {
            incarnation,
            runtime,
            servers,
            connections: Vec::new(),
        };
        self.inner.lock().insert(broker, listener);
    }

    /// Stops accepting clients for a broker.
    pub fn close(&self, broker: u64) {
        let removed = self.inner.lock().remove(&broker);
        drop(removed);
    }

    /// Returns the brokers that accept clients.
    pub fn brokers(&self) -> Vec<u64> {
        self.inner.lock().keys().copied().collect()
    }

    /// Connects to a broker. Returns the connection, and the broker's incarnation.
    pub fn connect(&self, broker: u64, protocol: Protocol) -> Option<(DuplexStream, u32)> {
        let mut inner = self.inner.lock();
        let listener = inner.get_mut(&broker)?;
        let (client_end, server_end) = tokio::io::duplex(SOCKET_BYTES);
        let (breakable, breaker) = BreakableStream::new(server_end);
        let (reading, writing) = tokio::io::split(breakable);
        let servers = listener.servers.clone();
        listener.runtime.spawn(async move {
            // The result of serving the connection is ignored, because a client may disconnect at any time.
            let permit = Arc::new(ConnectionPermit::unlimited());
            let connection = ClientConnection {
                reader: Box::new(reading),
                writer: Box::new(writing),
                permit,
                pre_auth_permit: None,
            };
            let _ = match protocol {
                Protocol::Line => {
                    line::serve_connection(
                        connection.reader,
                        connection.writer,
                        servers.line,
                        connection.permit,
                    )
                    .await
                }
                Protocol::Kafka => {
                    Box::pin(kafka::serve_connection(connection, servers.kafka, 0)).await
                }
                Protocol::Mqtt => Box::pin(mqtt::serve_connection(connection, servers.mqtt)).await,
            };
        });
        listener.connections.retain(ConnectionBreaker::is_used);
        listener.connections.push(breaker);
        Some((client_end, listener.incarnation))
    }

    /// Runs a task on a broker. Returns `None` if the broker accepts no clients.
    pub fn spawn<T, F>(
        &self,
        broker: u64,
        work: impl FnOnce(StoreHandle) -> F,
    ) -> Option<JoinHandle<T>>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let inner = self.inner.lock();
        let listener = inner.get(&broker)?;
        Some(listener.runtime.spawn(work(listener.servers.store.clone())))
    }

    /// Breaks all client connections of a broker.
    pub fn reset(&self, broker: u64) {
        let connections = match self.inner.lock().get_mut(&broker) {
            Some(listener) => std::mem::take(&mut listener.connections),
            None => Vec::new(),
        };
        for connection in &connections {
            connection.disconnect();
        }
    }
}
