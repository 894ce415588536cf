//! The state that all Kafka connections share, and the state of one client.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use aklight_common::BrokerId;
use aklight_net::framed::FramedServerState;
use aklight_net::{ClientLimits, host_of};
use aklight_store::account_semaphore::AccountSemaphore;
use aklight_store::{CoordinatorEpoch, Store, StoreHandle};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::connection_order::{ConnectionOrder, ConnectionPosition};
use super::coordinator::GroupCoordinator;
use super::first_sequence::FirstSequences;
use super::time_search::TimeIndexes;

/// The memory that all connections may use for large Fetch responses, in bytes.
const FETCH_BUDGET_BYTES: usize = 128 << 20;

/// The memory that all connections may use for large requests and responses that hold no records, in bytes.
const OTHER_BUDGET_BYTES: usize = 128 << 20;

/// A request or a response counts as large above this size, in bytes.
pub(super) const LARGE_BYTES: usize = 64 << 10;

/// The number of large or compressed Produce requests that may be decoded at once. Each can expand to 48 MiB of memory
/// until its records are stored.
const DECODES_MAX: usize = 8;

/// How many of these requests may be compressed, in total and for one account. Each takes a thread. Both limits are
/// below `DECODES_MAX`, so that uncompressed requests never wait for a decompression.
const DECOMPRESSIONS_MAX: usize = 6;
const ACCOUNT_DECOMPRESSIONS_MAX: usize = 2;

/// The number of requests that may process the offsets of a large group at once. One account gets one of them.
const LARGE_GROUPS_MAX: usize = 2;

/// The state that all Kafka connections share.
pub struct KafkaServer {
    pub(super) shared: FramedServerState,
    pub(super) coordinator: GroupCoordinator,
    pub(super) fetch_budget: Arc<Semaphore>,
    other_budget: Arc<Semaphore>,
    pub(super) decodes: Semaphore,
    pub(super) decompressions: AccountSemaphore,
    pub(super) large_groups: AccountSemaphore,
    pub(super) time_indexes: TimeIndexes,
    pub(super) connection_order: ConnectionOrder,
    /// For each listener of this broker, the `host:port` advertised to clients.
    advertised: Vec<String>,
}

impl KafkaServer {
    /// Creates the server. `advertised` holds a `host:port` for each listener.
    #[must_use]
    pub fn new(store: Arc<Store>, limits: ClientLimits, advertised: Vec<String>) -> Arc<Self> {
        Arc::new(Self {
            shared: FramedServerState::new(store, "kafka", limits),
            coordinator: GroupCoordinator::new(),
            fetch_budget: Arc::new(Semaphore::new(FETCH_BUDGET_BYTES)),
            other_budget: Arc::new(Semaphore::new(OTHER_BUDGET_BYTES)),
            decodes: Semaphore::new(DECODES_MAX),
            decompressions: AccountSemaphore::new(DECOMPRESSIONS_MAX, ACCOUNT_DECOMPRESSIONS_MAX),
            large_groups: AccountSemaphore::new(LARGE_GROUPS_MAX, 1),
            time_indexes: TimeIndexes::default(),
            connection_order: ConnectionOrder::default(),
            advertised,
        })
    }

    /// Reserves memory for a request or a response without records, if it is large. The bytes are already in memory,
    /// so waiting would not help. An error closes the connection instead, and the client retries.
    pub(super) fn reserve(&self, bytes: usize) -> io::Result<Option<OwnedSemaphorePermit>> {
        if bytes <= LARGE_BYTES {
            return Ok(None);
        }

        let budget = self.other_budget.clone();
        let Ok(permit) = budget.try_acquire_many_owned(bytes as u32) else {
            let text = "other clients use all memory for large requests and responses";
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        };
        Ok(Some(permit))
    }
}

/// An authenticated client.
pub(super) struct KafkaClient {
    pub(super) server: Arc<KafkaServer>,
    pub(super) handle: StoreHandle,
    /// The index of the listener that the client has connected to.
    pub(super) listener: usize,
    /// The client's IP address.
    pub(super) host: String,
    pub(super) first_sequences: Mutex<FirstSequences>,
    pub(super) position: ConnectionPosition,
    /// The epoch of the coordinator in which the current request began. The request must end in the same one.
    pub(super) request_epoch: Mutex<Option<CoordinatorEpoch>>,
}

/// A broker's id, and the address at which a client reaches it.
pub(super) struct KafkaNode {
    pub(super) id: i32,
    pub(super) host: String,
    pub(super) port: i32,
}

pub(super) fn node_id(broker: BrokerId) -> i32 {
    i32::try_from(broker.0).unwrap_or(i32::MAX)
}

impl KafkaClient {
    /// Returns the live brokers that serve Kafka clients, ordered by id. Each address is that of the listener with the
    /// same index as the client's listener. So a client outside a container network gets the outside addresses.
    pub(super) fn nodes(&self) -> Vec<KafkaNode> {
        self.to_nodes(self.handle.cluster().live_kafka_addresses())
    }

    /// Returns the brokers for a Metadata response. An account with transactional ids also gets dead and removed ones:
    /// from 2.10 on, librdkafka waits forever for the coordinator of a transaction's offsets if that is no longer
    /// listed (its issue 5511). Other accounts do not, because tools that ask all brokers, as for a list of groups,
    /// wait for the dead ones.
    pub(super) fn listed_nodes(&self) -> Vec<KafkaNode> {
        if self.handle.transactions().has_transactional_ids() {
            self.to_nodes(self.handle.cluster().all_kafka_addresses())
        } else {
            self.nodes()
        }
    }

    fn to_nodes(&self, mut brokers: BTreeMap<BrokerId, Vec<String>>) -> Vec<KafkaNode> {
        // The metadata may not have this broker's current addresses yet.
        brokers.insert(
            self.handle.cluster().own_id(),
            self.server.advertised.clone(),
        );

        let node = |(id, addresses): (BrokerId, Vec<String>)| {
            let address = addresses.get(self.listener).or(addresses.first())?;
            let port = address.rsplit_once(':')?.1.parse().ok()?;
            Some(KafkaNode {
                id: node_id(id),
                host: host_of(address).to_owned(),
                port,
            })
        };
        brokers.into_iter().filter_map(node).collect()
    }

    /// Returns the coordinator of all groups and transactions.
    pub(super) fn coordinator(&self) -> Option<KafkaNode> {
        let id = node_id(self.server.shared.store.coordinator()?);
        self.to_nodes(self.handle.cluster().all_kafka_addresses())
            .into_iter()
            .find(|node| node.id == id)
    }

    pub(super) fn own_node_id(&self) -> i32 {
        node_id(self.handle.cluster().own_id())
    }

    /// Returns the time in Unix milliseconds.
    pub(super) fn now_ms(&self) -> i64 {
        self.handle.now_ms().cast_signed()
    }
}
