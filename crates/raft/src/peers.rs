//! The other brokers of the cluster: their addresses, and a way to send them messages.
//!
//! [`Peers`] puts each message into an [`Envelope`] and passes it to the transport. It also holds the brokers'
//! addresses and the cluster's id. The addresses are kept up to date from the metadata. The id is set once,
//! when this broker forms or joins the cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use aklight_common::BrokerId;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use parking_lot::RwLock;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

use crate::election_timeout::ElectionTimeout;
use crate::transport::{
    Envelope, GroupId, Peer, PeerError, PeerTransport, ResponseStream, RpcKind, WIRE_VERSION,
};

/// The transfer rate until one is set, in bytes per second.
const UNLIMITED_RATE: u64 = u64::MAX;

/// How far transfers may be ahead of their rate.
const THROTTLE_BURST: Duration = Duration::from_millis(10);

/// Sends messages to other brokers. All senders share one instance.
pub struct Peers {
    me: BrokerId,
    transport: Arc<dyn PeerTransport>,
    election_timeout: ElectionTimeout,
    directory: RwLock<PeerDirectory>,
    /// The rate at which this broker receives existing data for all its replicas together, in bytes per second.
    transfer_rate: AtomicU64,
    /// The time until which that rate is used up. Transfers wait for the lock in turn.
    transfers_until: Mutex<Instant>,
}

#[derive(Default)]
struct PeerDirectory {
    cluster: String,
    addresses: BTreeMap<BrokerId, String>,
}

impl Peers {
    /// Creates the directory of broker `me`, which knows no other broker yet.
    pub fn new(me: BrokerId, transport: Arc<dyn PeerTransport>) -> Self {
        Self {
            me,
            transport,
            election_timeout: ElectionTimeout::default(),
            directory: RwLock::default(),
            transfer_rate: UNLIMITED_RATE.into(),
            transfers_until: Mutex::new(Instant::now()),
        }
    }

    /// Replaces the election timeout of all groups.
    pub fn with_election_timeout(self, election_timeout: ElectionTimeout) -> Self {
        Self {
            election_timeout,
            ..self
        }
    }

    /// Returns the election timeout of all groups.
    pub const fn election_timeout(&self) -> ElectionTimeout {
        self.election_timeout
    }

    /// Limits the rate at which existing data is transferred for new or repaired replicas.
    pub fn set_transfer_rate(&self, bytes_per_second: u64) {
        self.transfer_rate
            .store(bytes_per_second.max(1), Ordering::Relaxed);
    }

    /// Waits until `bytes` of existing data may be received. A cancelled call uses nothing of the rate.
    pub(crate) async fn throttle_transfer(&self, bytes: u64) {
        let mut until = self.transfers_until.lock().await;
        // A timer has a resolution of a millisecond, which would limit the rate of small messages.
        if *until > Instant::now() + THROTTLE_BURST {
            sleep_until(*until).await;
        }
        let seconds = bytes as f64 / self.transfer_rate.load(Ordering::Relaxed) as f64;
        *until = Instant::now().max(*until) + Duration::from_secs_f64(seconds);
    }

    /// Returns the id of this broker.
    pub const fn me(&self) -> BrokerId {
        self.me
    }

    /// Returns the cluster's id. It is empty while this broker belongs to no cluster.
    pub fn cluster(&self) -> String {
        self.directory.read().cluster.clone()
    }

    /// Sets the id of the cluster, which every message carries.
    pub fn set_cluster(&self, cluster: &str) {
        cluster.clone_into(&mut self.directory.write().cluster);
    }

    /// Sets the address at which other brokers reach a broker.
    pub fn set_address(&self, id: BrokerId, address: &str) {
        self.directory
            .write()
            .addresses
            .insert(id, address.to_owned());
    }

    /// Whether a broker's address is known.
    pub fn contains(&self, id: BrokerId) -> bool {
        self.directory.read().addresses.contains_key(&id)
    }

    /// Returns all brokers whose address is known. This can include this broker.
    pub fn all(&self) -> Vec<Peer> {
        let directory = self.directory.read();
        directory
            .addresses
            .iter()
            .map(|(id, address)| Peer {
                id: *id,
                address: address.clone(),
            })
            .collect()
    }

    /// Returns all known brokers except this one.
    pub fn others(&self) -> Vec<Peer> {
        self.all()
            .into_iter()
            .filter(|peer| peer.id != self.me)
            .collect()
    }

    /// Sends a request to a broker and waits for the reply, no longer than `timeout`.
    ///
    /// # Errors
    /// When the broker cannot be reached, or refuses the request.
    pub async fn call(
        &self,
        to: BrokerId,
        group: GroupId,
        kind: RpcKind,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, PeerError> {
        let (peer, header) = self.header(to, group, kind)?;
        self.transport
            .call(&peer, Envelope { body, ..header }, timeout)
            .await
    }

    /// Sends a stream of messages to a broker. Each message gets one response, in the same order.
    ///
    /// # Errors
    /// When the broker cannot be reached.
    pub async fn stream(
        &self,
        to: BrokerId,
        group: GroupId,
        kind: RpcKind,
        bodies: BoxStream<'static, Bytes>,
        timeout: Duration,
    ) -> Result<ResponseStream, PeerError> {
        let (peer, header) = self.header(to, group, kind)?;
        let messages = bodies
            .map(move |body| Envelope {
                body,
                ..header.clone()
            })
            .boxed();
        self.transport.stream(&peer, kind, messages, timeout).await
    }

    fn header(
        &self,
        to: BrokerId,
        group: GroupId,
        kind: RpcKind,
    ) -> Result<(Peer, Envelope), PeerError> {
        let directory = self.directory.read();
        let address =
            directory.addresses.get(&to).cloned().ok_or_else(|| {
                PeerError::Unreachable(format!("no address of broker {to} is known"))
            })?;
        let header = Envelope {
            version: WIRE_VERSION,
            cluster: directory.cluster.clone(),
            from: self.me.0,
            to: to.0,
            group: group.number(),
            kind: kind as u32,
            body: Bytes::new(),
        };
        Ok((Peer { id: to, address }, header))
    }
}
