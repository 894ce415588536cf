//! The AKLight broker: the daemon that serves a [`Store`](aklight_store::Store) to clients and to other brokers.
//!
//! ```text
//! doors/line   the line protocol over TCP    ┐
//! doors/http   HTTP and the web page         │
//! doors/kafka  Kafka's protocol              ├─▶ store
//! doors/mqtt   MQTT                          │
//! doors/peer   gRPC between brokers          ┘
//! tls          encrypts all of them
//! opening      decides whether clients must log in
//! broker       starts and stops everything, in order
//! ```

mod broker;
pub mod config;
pub mod doors;
mod memory;
mod opening;
pub mod places;
mod runtime;
mod sending;
pub mod tls;

pub use broker::{Broker, StartError, run};
pub use config::{BrokerArgs, BrokerConfig};
pub use opening::OpeningError;
