//! The store: a replicated, partitioned log of records, and everything else that a broker knows, independent of any
//! protocol.
//!
//! ```text
//! writes       handle ─▶ writer ─▶ aklight-partition (order, high watermark) ─▶ aklight-raft (Raft, the log)
//! reads        handle ─▶ aklight-partition (records of the log, live or past)
//! samples      handle ─▶ ingest (writes), aklight-series (PromQL, charts and rows)
//! queues       handle ─▶ aklight-partition (the leader assigns messages, and logs the queue events)
//! the cluster  control (membership, leader placement) ─▶ aklight-cluster (metadata, heartbeats, replica repair)
//! ```
//!
//! The protocol servers of a broker use the store through a [`StoreHandle`]. [`Node`] starts and stops a store, on the
//! disk, clock and network that it is given. The lower crates check no permissions, so servers do not depend on them.
//! This crate re-exports the types that they need.
//!
//! Modules import each other in one direction only. In this list, a module may import those to its left:
//! quotas → store → writer → {control, ingest} → {handle, node}.

pub mod account_semaphore;
pub mod client_formats;
mod config;
mod control;
mod handle;
mod ingest;
mod node;
mod quotas;
mod store;
mod telemetry;
mod writer;

pub use aklight_cluster::metadata::transactions::{CommittedOffset, GroupOffsets, ProducerEpoch};
pub use aklight_cluster::metadata::{ClientState, FormatError, StateOwner, Will, read_accounts};
pub use aklight_cluster::{
    BrokerStatus, FaultInjector, GroupStatus, InjectedFault, PeerRpcHandler, SharedPeerRpcHandler,
    inspect,
};
pub use aklight_partition::base::ObjectStorage;
pub use aklight_partition::blocking::{BlockingExecutor, block_on, run_blocking};
pub use aklight_partition::partition::lost::replaces_lost_partition;
pub use aklight_partition::partition::queues::ReceiveRequest;
pub use aklight_partition::partition::retained::RETAIN_HEADER;
pub use aklight_partition::partition::sequences::GAPLESS_SUFFIX;
pub use aklight_partition::partition::{AppendOutcome, AppendResult};
pub use aklight_partition::queues::{DeliveredMessage, DeliveredMessages};
pub use aklight_partition::streams::{PARTITIONS_MAX, SEGMENT_BYTES_MIN};
pub use aklight_partition::{LogGap, StoreError, events, stats};
pub use aklight_protocol::api::{BrokerState, ClusterView};
pub use aklight_raft::ElectionTimeout;
pub use aklight_raft::blocking::spawn_blocking;
pub use aklight_series::SeriesConfig;
pub use aklight_series::decode::TIME_WINDOW_MS;
pub use config::{PlacementConfig, StoreConfig, TieringConfig};
pub use control::{AlertingCheck, ClusterChange, CoordinatorEpoch, ReadinessFailure};
pub use handle::{
    AccountsHandle, ChangeMode, ClientStateHandle, ClientStateWatch, ClientStatesHandle,
    ClusterHandle, ConsumersHandle, CreateTimeRange, HeartbeatHandle, HistoryPolicy, KafkaLimits,
    OffsetRange, OutgoingMessage, PartitionView, PartitionsHandle, QueueHandle, Reassignment,
    RecordVisitor, RegisteredConsumer, SeriesHandle, SettingsHandle, StartPosition,
    StateOwnerGuard, StoreHandle, StreamsHandle, TRANSACTION_TIMEOUT_MS_MAX, TimeRangeReader,
    TopicLayout, TopicsHandle, TransactionDescription, TransactionError, TransactionHandle,
    TransactionsHandle,
};
pub use node::{AdvertisedAddresses, Node, NodeEnvironment, NodeError, OpenLogFn};
pub use store::{PERMIT_BYTES, ShutdownReason, Store, permits};
pub use telemetry::Telemetry;
pub use writer::{APPEND_TIMEOUT, AppendHandle, BatchWriter};

/// The backup of a running cluster, and its restoration.
pub mod backup {
    pub use aklight_cluster::backup::{
        BackupRequest, ClusterRestore, CopyReport, FIRST_PART, copy_cluster,
    };
}

/// The names and the formats of the files in a broker's data directory.
pub mod data_dir {
    pub use aklight_cluster::data_dir::{
        BACKUP_LOCK_FILE, BrokerIdentity, DataDirError, IDENTITY_FILE, METADATA_DIR, STREAMS_FILE,
        check_format, has_peers, is_data_entry, is_expected_entry, set_restored,
    };
}

/// The types for reading and writing samples.
pub mod history {
    pub use aklight_series::history::{
        Chart, ChartLine, ChartRequest, HistoryReader, RowReader, RowSink, SampleDigest,
        ScrapedTarget, container_metrics,
    };

    pub use crate::ingest::{Point, RejectedPoints, SampleBatch};
}

/// The types for reading records.
pub mod reading {
    pub use aklight_log::Batch;
    pub use aklight_partition::read::barrier::{READ_TIMEOUT, ReadScope};
    pub use aklight_partition::read::latest::{LatestRecord, LatestRecords};
    pub use aklight_partition::read::pattern_watch::PatternWatch;
    pub use aklight_partition::read::record_matcher::RecordMatcher;
    pub use aklight_partition::read::scan::{IsolationLevel, ScanChunk, TopicFilter, TopicScan};
    pub use aklight_partition::read::subscription::{
        MATCH_NODES_MAX, PendingRecords, PushResult, SUBSCRIPTIONS_MAX, SubscriptionSet,
    };

    pub use crate::handle::{FoundRecord, SEARCH_TIME, SearchRequest, Searcher};
}

/// The messages between brokers, and their transport.
pub mod transport {
    pub use aklight_raft::{
        Envelope, GroupId, MESSAGE_BYTES_MAX, NoPeers, Peer, PeerError, PeerHandler, PeerTransport,
        ResponseStream, RpcKind, RpcLane, WIRE_VERSION, committed_index,
    };
}
