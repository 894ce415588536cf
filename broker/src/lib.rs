//! The AKLight broker: the daemon that serves a [`Store`](aklight_store::Store) to clients and to other brokers.
//!
//! ```text
//! line       the line protocol over TCP    ┐
//! http       HTTP and the web UI           │
//! kafka      Kafka's protocol              ├─▶ store
//! mqtt       MQTT                          │
//! peer       gRPC between brokers          ┘
//! tls        encrypts all of them
//! auth_mode  decides whether authentication is required
//! broker     starts and stops everything, in order
//! ```

mod auth_mode;
mod broker;
pub mod config;
pub mod connection_limit;
pub mod doors;
mod malloc_trim;
mod runtime;
mod socket_writer;
pub mod tls;

pub use auth_mode::AuthConfigError;
pub use broker::{Broker, StartError, run};
pub use config::{BrokerArgs, BrokerConfig};
