//! Decides which brokers are members of the cluster, which hold replicas of its data, and which are leaders. Also
//! carries out these decisions.
//!
//! - membership: what users request: add, remove or replace a broker, or transfer leadership
//! - quorum: whether the cluster can continue without a broker, which is checked before a broker is removed
//! - placement: assigns the replicas of partitions to brokers, and removes brokers that are decommissioned
//! - reconciler, replica_changes: move replicas and leaders to the brokers that should have them
//! - first_start: waits until a new cluster is stable
//! - streams: changes the table of streams, and writes fences
//! - consumers: rewinds the positions of a consumer, or deletes them on request or when the consumer has expired
//! - client_state_expiry: releases the states of disconnected clients, stores their wills, and deletes expired states
//! - coordinator: decides which broker coordinates Kafka's groups and transactions
//! - transactions: writes markers, and aborts the transactions that have timed out
//! - audit: writes the audit log
//! - format_version: decides when the cluster may write a newer version of the data format
//! - cluster_view: the current state of the cluster, for users
//! - readiness: whether this broker accepts writes, and alerting works
//! - disk_errors: reports a failed write or fsync after the restart that follows it
//! - built_in_keys: keeps the keys of AKLight's own producer and consumer usable
//!
//! Every decision is a command in the metadata's log. The leaders of the Raft groups carry it out step by step, even if
//! leaders change in the meantime.

mod audit;
mod built_in_keys;
mod client_state_expiry;
mod cluster_view;
mod consumer_positions;
mod coordinator;
mod dead_letter;
mod disk_errors;
mod first_start;
mod format_version;
mod membership;
mod placement;
mod quorum;
mod readiness;
mod reconciler;
mod reencryption;
mod replica_changes;
mod streams;
mod transactions;

pub use audit::run_audit_writer;
pub use built_in_keys::maintain_built_in_keys;
pub use client_state_expiry::{expire_client_states, store_wills};
pub use cluster_view::status;
pub use consumer_positions::{expire_consumers, reset_consumer, rewind_consumer};
pub use coordinator::CoordinatorEpoch;
pub use dead_letter::spawn_queue_tasks;
pub use disk_errors::{report_disk_error, save_disk_error};
pub use first_start::wait_until_stable;
pub use membership::{ClusterChange, apply_change};
pub use placement::{
    PartitionPlacement, available_brokers, creation, place_partitions, run_placement,
};
pub use readiness::{AlertingCheck, ReadinessFailure};
pub use reconciler::run_reconciler;
pub use streams::{
    change_streams, create_built_in_streams, enable_streams, enable_streams_now, wait_until_closed,
    wait_until_writable, write_fences,
};
pub use transactions::{
    change_transactions, finish_transactions, is_marked, replace_producer, write_markers,
};
