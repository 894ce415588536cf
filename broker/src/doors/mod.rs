//! The network interfaces of the broker. Each module serves one protocol, independently of the others.
//!
//! Each module has two entry points. `serve` accepts TCP connections. `serve_connection` serves one connection over any
//! reader and writer, so that a test or the simulation can use it without a socket.
//!
//! Four modules are not protocols. `framed` holds the code that Kafka and MQTT share: their listeners, and the input
//! and output of a connection. `fanout_cache` encodes new records once for all subscribers of a protocol.
//! `response_budget` limits the memory of the responses that clients have not read. `account_semaphore` keeps one
//! account from taking all permits for expensive work.

mod account_semaphore;
mod fanout_cache;
pub mod framed;
pub mod http;
pub mod kafka;
pub mod line;
pub mod mqtt;
pub mod peer;
mod response_budget;
