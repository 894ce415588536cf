//! The server for the protocol of Apache Kafka (<https://kafka.apache.org/protocol>).
//!
//! ```text
//! socket ─▶ codec ─▶ connection ─┬─ login         ApiVersions and SASL/PLAIN
//!                                ├─ produce       record batches into the store (`first_sequence`, `produce_cache`)
//!                                ├─ fetch         records of a topic or a pattern, and their offsets (`time_search`)
//!                                ├─ topics        which topics exist, and their partitions
//!                                ├─ admin         creates, changes and deletes topics (`configs`)
//!                                ├─ groups        the group coordinator (`coordinator`, `consumer_group`)
//!                                ├─ offsets       committed offsets
//!                                └─ transactions  the coordinator of transactions
//! ```
//!
//! [`serve`] accepts clients on TCP ports, and [`serve_connection`] serves one client over any byte stream. Responses
//! keep the order of the requests. [`codec::api::SUPPORTED_APIS`] lists the requests and their versions.
//!
//! A Kafka topic is an AKLight topic or pattern (`topic_names`). A topic that is created through this server gets a
//! stream of its own. Every broker accepts writes and reads for every partition. `docs/reference/kafka.md` lists what
//! differs from Kafka.
// The futures of the store are nested more deeply than the default limit allows.
#![recursion_limit = "256"]

mod admin;
pub mod codec;
mod configs;
mod connection;
mod connection_order;
mod consumer_group;
mod coordinator;
mod error;
mod fetch;
mod first_sequence;
mod groups;
mod inspection;
mod login;
mod offsets;
mod oversized;
mod produce;
mod produce_cache;
mod server;
mod time_search;
mod topic_names;
mod topics;
mod transactions;

use std::sync::Arc;

use aklight_common::boxed;
use aklight_net::client_listener::ClientListener;
use aklight_net::framed;
pub use connection::serve_connection;
pub use server::KafkaServer;

/// Accepts Kafka clients until the broker shuts down.
#[boxed]
pub async fn serve(listener: ClientListener, server: Arc<KafkaServer>) {
    let store = server.shared.store.clone();
    let serve = move |connection, index| serve_connection(connection, server.clone(), index);
    framed::serve(listener, store, "kafka", Box::new(serve)).await;
}
