//! The brokers as one cluster: how they find each other, exchange messages and repair each other's logs.
//!
//! ```text
//! peer messages ─▶ rpc_handler ─┬▶ Raft groups, and partitions (records that other brokers forward)
//!                               ├▶ handshake   cluster information for a broker that wants to join
//!                               ├▶ heartbeat   the status of this broker; also polls that of the others
//!                               └▶ faults      fault injection
//! broker startup ─▶ bootstrap   forms a new cluster from `--peers`, or joins an existing one
//! corrupt log    ─▶ repair      fetches lost entries from other brokers
//! ```
//!
//! The [`metadata`] holds the list of brokers. The module `control` of crate `aklight-store` changes that list, and
//! then changes the members of the Raft groups to match it. [`retention`] deletes, compacts and uploads old records.
//! [`data_dir`] is a broker's directory, which [`inspect`] reads from outside, and [`backup`] copies a running cluster.
//!
//! Nothing here checks the permissions of a client, so only crate `aklight-store` may use this crate.
//!
//! This crate does not authenticate brokers. It accepts a message that contains the cluster's id and names a member as
//! its sender. Brokers that have a secret authenticate each other with mutual TLS. Without a secret, anyone who can
//! read the messages can forge them, so the port must be on a private network.

pub mod backup;
mod bootstrap;
pub mod data_dir;
pub mod disk;
mod faults;
mod handshake;
mod heartbeat;
pub mod inspect;
mod messages;
pub mod metadata;
mod query_handler;
mod quiescence;
mod repair;
pub mod retention;
mod rpc_handler;

pub use bootstrap::{JoinError, join, random_id};
pub use faults::{FAULT_DELAY_MS_MAX, FaultInjector, FaultyTransport, InjectedFault};
pub use handshake::{fetch_initial_members, is_removal_confirmed};
pub use heartbeat::{
    BrokerStatus, FailureDetector, GroupStatus, current_status, request_status,
    request_streams_version,
};
pub use messages::{FaultResponse, TransferLeaderRequest, from_json, short_name, to_json};
pub use quiescence::QuiescenceMonitor;
pub use repair::ReplicaRepair;
pub use rpc_handler::{PeerRpcHandler, SharedPeerRpcHandler};
