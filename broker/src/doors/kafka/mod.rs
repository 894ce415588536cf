//! The protocol of Apache Kafka (<https://kafka.apache.org/protocol>), in the versions without tagged fields.
//!
//! ```text
//! socket ─▶ request ─▶ connection ─┬─ produce    record batches into the store (`batch`, `unpack`, `firsts`)
//!                                  ├─ fetch      records of a topic or a pattern, and their offsets
//!                                  ├─ topics     metadata, created and deleted topics
//!                                  ├─ groups     the coordinator (`coordinator`, `group`)
//!                                  └─ offsets    committed offsets
//! ```
//!
//! A Kafka topic is an AKLight topic or pattern (`names`). Every valid name exists, and has all partitions of the
//! cluster. Every broker accepts writes and reads for every partition. `docs/kafka.md` lists what differs from Kafka.

pub mod batch;
mod code;
mod connection;
mod coordinator;
mod door;
mod fetch;
mod firsts;
mod group;
mod groups;
mod login;
mod names;
mod offsets;
mod produce;
pub mod request;
mod topics;
mod unpack;
pub mod wire;

use std::sync::Arc;

use crate::doors::framed::Port;

pub use connection::converse;
pub use door::KafkaDoor;

/// Accepts Kafka clients until the broker shuts down.
pub async fn serve(port: Port, door: Arc<KafkaDoor>) {
    let store = door.common.store.clone();
    port.serve(store, "kafka", move |link, listener| converse(link, door.clone(), listener)).await;
}
