//! The state that all Kafka connections share, and the state of one client.

use std::io;
use std::sync::Arc;

use aklight_common::BrokerId;
use aklight_store::{Access, Store};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::coordinator::Coordinator;
use super::firsts::Firsts;
use crate::config::{Limits, host_of};
use crate::doors::framed::Common;
use crate::doors::permits::AccountSemaphore;

/// The memory that all connections may use for large answers to Fetch, in bytes.
const ANSWERS_BYTES: usize = 128 << 20;

/// The memory that all connections may use for large requests and responses that hold no records, in bytes.
const OTHERS_BYTES: usize = 128 << 20;

/// A request or a response counts as large above this size, in bytes.
pub(super) const LARGE_BYTES: usize = 64 << 10;

/// The number of Produce requests that may be decoded at once. Even a small request can expand to 48 MiB of memory
/// until its records are stored.
const UNPACKING_MAX: usize = 8;

/// How many of these requests may be compressed, in total and for one account. Each takes a thread. Both limits are
/// below `UNPACKING_MAX`, so that requests without compression never wait for a decompression.
const DECOMPRESSIONS_MAX: usize = 6;
const ACCOUNT_DECOMPRESSIONS_MAX: usize = 2;

/// The number of requests that may process the offsets of a large group at once. One account gets one of them.
const LARGE_GROUPS_MAX: usize = 2;

/// The state that all Kafka connections share.
pub struct KafkaDoor {
    pub(super) common: Common,
    pub(super) coordinator: Coordinator,
    pub(super) answers: Arc<Semaphore>,
    others: Arc<Semaphore>,
    pub(super) unpacking: Semaphore,
    pub(super) decompressions: AccountSemaphore,
    pub(super) large_groups: AccountSemaphore,
    /// For each listener of this broker, the `host:port` that clients are told to connect to.
    advertised: Vec<String>,
}

impl KafkaDoor {
    /// Creates the door. `advertised` holds a `host:port` for each listener.
    #[must_use]
    pub fn new(store: Arc<Store>, limits: Limits, advertised: Vec<String>) -> Arc<Self> {
        let (common, answers) =
            (Common::new(store, limits), Arc::new(Semaphore::new(ANSWERS_BYTES)));
        Arc::new(Self {
            common,
            coordinator: Coordinator::new(),
            answers,
            others: Arc::new(Semaphore::new(OTHERS_BYTES)),
            unpacking: Semaphore::new(UNPACKING_MAX),
            decompressions: AccountSemaphore::new(DECOMPRESSIONS_MAX, ACCOUNT_DECOMPRESSIONS_MAX),
            large_groups: AccountSemaphore::new(LARGE_GROUPS_MAX, 1),
            advertised,
        })
    }

    /// Reserves memory for a request or a response without records, if it is large. The bytes are already in memory,
    /// so waiting would not help. An error closes the connection instead, and the client tries again.
    pub(super) fn reserve(&self, bytes: usize) -> io::Result<Option<OwnedSemaphorePermit>> {
        let take = || self.others.clone().try_acquire_many_owned(bytes as u32);
        (bytes > LARGE_BYTES).then(take).transpose().map_err(|_| {
            let text = "other clients use all memory for large requests and responses";
            io::Error::new(io::ErrorKind::InvalidData, text)
        })
    }
}

/// A client that was admitted.
pub(super) struct Client {
    pub(super) door: Arc<KafkaDoor>,
    pub(super) access: Access,
    /// The index of the listener that the client has connected to.
    pub(super) listener: usize,
    /// The client's IP address.
    pub(super) host: String,
    pub(super) firsts: Mutex<Firsts>,
}

/// A broker's id, and the address at which a client reaches it.
pub(super) struct Node {
    pub(super) id: i32,
    pub(super) host: String,
    pub(super) port: i32,
}

pub(super) fn node_id(broker: BrokerId) -> i32 {
    i32::try_from(broker.0).unwrap_or(i32::MAX)
}

impl Client {
    /// Returns the live brokers that serve Kafka clients, ordered by id. Each address is that of the listener with the
    /// same index as the client's listener. So a client outside a container network is told the outside addresses.
    pub(super) fn nodes(&self) -> Vec<Node> {
        let me = self.access.broker_and_leader().0;
        let mut brokers = self.access.kafka_addresses();
        // The metadata may not have this broker's present addresses yet.
        brokers.retain(|(id, _)| *id != me);
        brokers.push((me, self.door.advertised.clone()));
        brokers.sort_by_key(|(id, _)| *id);
        let node = |(id, addresses): (BrokerId, Vec<String>)| {
            let address = addresses.get(self.listener).or(addresses.first())?;
            let port = address.rsplit_once(':')?.1.parse().ok()?;
            Some(Node { id: node_id(id), host: host_of(address).to_owned(), port })
        };
        brokers.into_iter().filter_map(node).collect()
    }

    /// Returns the coordinator of all groups: the leader of the metadata, or the first broker that serves Kafka clients
    /// if the leader does not.
    pub(super) fn coordinator(&self) -> Option<Node> {
        let (leader, mut nodes) = (node_id(self.access.broker_and_leader().1?), self.nodes());
        let nth = nodes.iter().position(|node| node.id == leader).unwrap_or_default();
        (nth < nodes.len()).then(|| nodes.swap_remove(nth))
    }

    /// Returns this broker's id.
    pub(super) fn me(&self) -> i32 {
        node_id(self.access.broker_and_leader().0)
    }

    /// Returns the time in Unix milliseconds.
    pub(super) fn now_ms(&self) -> i64 {
        (self.access.now_us() / 1000).cast_signed()
    }
}
