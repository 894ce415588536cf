//! The store: a replicated, partitioned log of records, and everything else that a broker knows, independent of any
//! protocol.
//!
//! ```text
//! new records  access ─▶ writer ─▶ partition (order, high watermark) ─▶ replication (Raft, the log)
//! reading      access ─▶ read (records of the log, live or past), history (values over time, for charts)
//! queues       access ─▶ queues (the leader hands out messages, and writes what happens to them)
//! the cluster  sessions (the metadata: consumers, offsets, brokers), cluster (brokers find and repair each other),
//!              control (who belongs to the cluster, who leads)
//! ```
//!
//! The protocol servers of a broker (`broker/src/doors`) use the store through an [`Access`]. [`Node`] starts and ends
//! a store, on the disk, clock and network that it is given.
//!
//! Modules import each other in one direction only. In this list, a module may import those to its left: `replication →
//! partition → {read, sessions} → queues → {cluster, retention} → store → writer → {control, history} → {access,
//! node}`.

mod access;
mod cluster;
mod config;
mod control;
mod costly;
pub mod data_dir;
mod error;
pub mod events;
pub mod history;
mod message;
mod node;
mod partition;
mod queues;
mod read;
mod replication;
mod retention;
mod sessions;
mod stamp;
pub mod stats;
mod store;
mod telemetry;
mod writer;

pub use access::{
    Access, Consumer, ConsumerView, Extent, Holding, Message, Queue, Saved, Spans, Start,
    StateWatch,
};
pub use cluster::{BrokerStatus, Door, Fault, Faults, GroupStatus, Opened};
pub use config::StoreConfig;
pub use control::{
    AlertingCheck, BrokerState, BrokerView, Change, ClusterView, GroupView, PartitionView,
    ReadinessFailure, ReplicaView,
};
pub use costly::{Costly, run_blocking};
pub use error::{Gap, StoreError};
pub use node::{Addresses, Environment, Node, NodeError, OpenLog};
pub use partition::desk::Wanted;
pub use partition::retained::RETAIN;
pub use partition::sequences::GAPLESS;
pub use partition::{Outcome, Placed};
pub use queues::{Task, Tasks};
pub use sessions::{ClientState, Holder, Will, read_accounts};
pub use store::{Ending, PERMIT_BYTES, Store, permits};
pub use telemetry::Telemetry;
pub use writer::{Ticket, Writer};

/// The types for reading records.
pub mod reading {
    pub use aklight_log::Batch;

    pub use crate::read::barrier::READ_WAIT;
    pub use crate::read::live::{Due, Live, MET_MAX, Pushed, SUBSCRIPTIONS_MAX};
    pub use crate::read::newest::{AllNewest, Newest};
    pub use crate::read::scan::{Piece, Scan, TopicFilter};
    pub use crate::read::watch::Watch;
}

/// The messages between brokers, and their transport.
pub mod transport {
    pub use crate::replication::{
        Answers, Envelope, GroupId, Kind, Lane, MESSAGE_BYTES_MAX, NoPeers, Peer, PeerError,
        PeerHandler, PeerTransport, WIRE_VERSION, committed_index,
    };
}
