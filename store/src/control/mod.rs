//! Decides which brokers are members of the cluster, which hold copies of its data, and which are leaders. Also carries
//! out these decisions.
//!
//! - `change`: what users request: add, remove or replace a broker, or move a leader
//! - `quorum`: whether the cluster can continue without a broker, which is checked before a broker is removed
//! - `keeper`: moves copies and leaders to the brokers that should have them
//! - `consumers`: sets the positions of a consumer back, or deletes them on request or when the consumer has expired
//! - `topics`: stores in the metadata that a topic was created or deleted
//! - `states`: releases the saved states of clients that are gone, stores their wills, and deletes expired states
//! - `audit`: writes the audit log
//! - `level`: decides when the cluster may write a newer version of the data format
//! - `view`: the present state of the cluster, for users
//! - `ready`: whether this broker accepts writes, and alerting works
//! - `disk_errors`: reports a failed write or fsync after the restart that follows it
//! - `built_in_keys`: keeps the keys of AKLight's own producer and consumer usable
//!
//! Every decision is a command in the metadata's log. The leaders of the Raft groups carry it out step by step, even if
//! leaders change in the meantime.

mod audit;
mod built_in_keys;
mod change;
mod consumers;
mod disk_errors;
mod keeper;
mod level;
mod moves;
mod quorum;
mod ready;
mod states;
mod topics;
mod view;

pub use audit::keep_audit;
pub use built_in_keys::maintain_built_in_keys;
pub use change::{Change, change};
pub use consumers::{expire_consumers, rewind_consumer};
pub use disk_errors::{report_disk_error, save_disk_error};
pub use keeper::keep;
pub use level::{allow_accounts, allow_headers, allow_queues, allow_states};
pub use moves::keep_queues;
pub use ready::{AlertingCheck, ReadinessFailure, readiness_failures};
pub use states::{keep_states, store_wills};
pub use topics::change_topic;
pub use view::{
    BrokerState, BrokerView, ClusterView, GroupView, PartitionView, ReplicaView, partitions,
    partitions_led, status,
};
