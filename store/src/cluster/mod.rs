//! The brokers as one cluster: how they find each other, exchange messages and repair each other's logs.
//!
//! ```text
//! messages of other brokers ─▶ door ─┬▶ Raft groups, and partitions (records that other brokers pass on)
//!                                    ├▶ hello     tells a broker that wants to join what it may know of the cluster
//!                                    ├▶ pulse     the status of this broker; also requests that of the others
//!                                    └▶ faults    faults that are set on purpose
//! start of a broker ─▶ forming   forms a new cluster from `--peers`, or joins an existing one
//! damaged log       ─▶ mend      fetches lost entries from other brokers
//! ```
//!
//! The metadata holds the list of brokers. [`crate::control`] changes that list, and then changes the members of the
//! Raft groups to match it.
//!
//! This module does not authenticate brokers. It accepts a message that contains the cluster's id and names a member as
//! its sender. Brokers that have a secret authenticate each other with mutual TLS (`broker/src/doors/peer/`). Without a
//! secret, anyone who can read the messages can forge them, so the port must be on a private network.

mod door;
mod faults;
mod forming;
mod hello;
mod mend;
mod messages;
mod pulse;

pub use door::{Door, Opened, not_allowed};
pub use faults::{Fault, Faults, FaultyTransport, SLOW_MS_MAX};
pub use forming::{JoinError, draw, join};
pub use hello::{founders, was_let_go};
pub use mend::Mender;

pub use messages::short_name;
pub(crate) use messages::{MoveLeader, from_json, to_json};
pub(crate) use pulse::newest_leader;
pub use pulse::{BrokerStatus, GroupStatus, Pulse};
