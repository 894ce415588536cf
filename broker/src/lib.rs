//! The AKLight broker: the daemon that serves a [`Store`](aklight_store::Store) to clients and to other brokers.
//!
//! ```text
//! aklight-line, -http, -kafka, -mqtt  the servers for clients  ┐
//! peer                                gRPC between brokers     ┴─▶ store
//!
//! auth_mode  decides whether authentication is required
//! broker     starts and stops everything, in order
//! ```
// The futures of the store are nested more deeply than the default limit allows.
#![recursion_limit = "256"]

mod auth_mode;
mod broker;
pub mod config;
mod object_storage;
pub mod peer;
mod runtime;

pub use auth_mode::AuthConfigError;
pub use broker::{Broker, StartError, run};
pub use config::{BrokerArgs, BrokerConfig};
