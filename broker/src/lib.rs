//! The AKLight broker: the daemon that serves a [`Store`](aklight_store::Store) to clients and to other brokers.
//!
//! ```text
//! doors/line   the line protocol over TCP    ┐
//! doors/http   HTTP and the web page         ├─▶ store
//! doors/peer   gRPC between brokers          ┘
//! broker       starts and stops everything, in order
//! ```

mod broker;
pub mod config;
pub mod doors;
mod memory;
pub mod places;
mod runtime;

pub use broker::{Broker, StartError, run};
pub use config::{BrokerArgs, BrokerConfig};
