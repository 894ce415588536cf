//! The network interfaces of the broker, called doors. Each module serves one protocol, independently of the others.
//!
//! Each module has two entry points. `serve` accepts TCP connections. `converse` serves one connection over any reader
//! and writer, so that a test or the simulation can use it without a socket.
//!
//! Four modules are not protocols. `framed` holds the code that Kafka and MQTT share: their ports, and the input and
//! output of a connection. `shared` encodes new records once for all subscribers of a protocol. `unread` limits the
//! memory of the responses that clients have not read. `permits` keeps one account from taking all permits for
//! expensive work.

pub mod framed;
pub mod http;
pub mod kafka;
pub mod line;
pub mod mqtt;
pub mod peer;
mod permits;
mod shared;
mod unread;
