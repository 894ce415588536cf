//! The store: a replicated, partitioned log of records, and everything else that a broker knows, independent of any
//! protocol.
//!
//! ```text
//! writes       handle ─▶ writer ─▶ partition (order, high watermark) ─▶ replication (Raft, the log)
//! reads        handle ─▶ read (records of the log, live or past), history (PromQL, charts and rows of samples)
//! samples      series (each replica derives a series store from its log)
//! queues       handle ─▶ queues (the leader assigns messages, and logs the queue events)
//! the cluster  metadata (consumers, offsets, brokers), cluster (bootstrap, heartbeats, replica repair),
//!              control (membership, leader placement)
//! ```
//!
//! The protocol servers of a broker use the store through a [`StoreHandle`]. [`Node`] starts and stops a store, on the
//! disk, clock and network that it is given.
//!
//! Modules import each other in one direction only. In this list, a module may import those to its left:
//! {replication, streams} → base → partition → {read, metadata} → {queues, quotas, series} → {cluster, retention} → store → writer →
//! {control, history} → {handle, node}.

pub mod account_semaphore;
pub mod backup;
mod base;
mod blocking;
pub mod client_formats;
mod cluster;
mod config;
mod control;
pub mod data_dir;
mod error;
pub mod events;
mod handle;
pub mod history;
pub mod inspect;
mod metadata;
mod node;
mod partition;
mod peer_message;
mod queues;
mod quotas;
mod read;
mod replication;
mod retention;
mod series;
pub mod stats;
mod store;
mod streams;
mod telemetry;
mod timestamp;
mod writer;

pub use aklight_protocol::api::{BrokerState, ClusterView};
pub use base::ObjectStorage;
pub use blocking::{BlockingExecutor, block_on, run_blocking, spawn_blocking};
pub use cluster::{
    BrokerStatus, FaultInjector, GroupStatus, InjectedFault, PeerRpcHandler, SharedPeerRpcHandler,
};
pub use config::{PlacementConfig, StoreConfig, TieringConfig};
pub use control::{AlertingCheck, ClusterChange, CoordinatorEpoch, ReadinessFailure};
pub use error::{LogGap, StoreError};
pub use handle::{
    ClientStateHandle, ClientStateWatch, CreateTimeRange, OffsetRange, OutgoingMessage,
    PartitionView, QueueHandle, RegisteredConsumer, StartPosition, StateOwnerGuard, StoreHandle,
    TRANSACTION_TIMEOUT_MS_MAX, TimeRangeReader, TopicLayout, TransactionError, TransactionHandle,
};
pub use metadata::transactions::{GroupOffsets, ProducerEpoch};
pub use metadata::{ClientState, FormatError, StateOwner, Will, read_accounts};
pub use node::{AdvertisedAddresses, Node, NodeEnvironment, NodeError, OpenLogFn};
pub use partition::lost::replaces_lost_partition;
pub use partition::queues::ReceiveRequest;
pub use partition::retained::RETAIN_HEADER;
pub use partition::sequences::GAPLESS_SUFFIX;
pub use partition::{AppendOutcome, AppendResult};
pub use queues::{DeliveredMessage, DeliveredMessages};
pub use replication::ElectionTimeout;
pub use series::SeriesConfig;
pub use series::decode::TIME_WINDOW_MS;
pub use store::{PERMIT_BYTES, ShutdownReason, Store, permits};
pub use streams::{PARTITIONS_MAX, SEGMENT_BYTES_MIN};
pub use telemetry::Telemetry;
pub use writer::{APPEND_TIMEOUT, AppendHandle, BatchWriter};

/// The types for reading records.
pub mod reading {
    pub use aklight_log::Batch;

    pub use crate::read::barrier::{READ_TIMEOUT, ReadScope};
    pub use crate::read::latest::{LatestRecord, LatestRecords};
    pub use crate::read::pattern_watch::PatternWatch;
    pub use crate::read::scan::{IsolationLevel, ScanChunk, TopicFilter, TopicScan};
    pub use crate::read::subscription::{
        MATCH_NODES_MAX, PendingRecords, PushResult, SUBSCRIPTIONS_MAX, SubscriptionSet,
    };
}

/// The messages between brokers, and their transport.
pub mod transport {
    pub use crate::replication::{
        Envelope, GroupId, MESSAGE_BYTES_MAX, NoPeers, Peer, PeerError, PeerHandler, PeerTransport,
        ResponseStream, RpcKind, RpcLane, WIRE_VERSION, committed_index,
    };
}
