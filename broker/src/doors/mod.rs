//! The network interfaces of the broker, called doors. Each module serves one protocol, independently of the others.
//!
//! Each module has two entry points. `serve` accepts TCP connections. `converse` serves one connection over any reader
//! and writer, so that a test or the simulation can use it without a socket.
//!
//! Three modules are not protocols. `framed` holds the code that Kafka and MQTT share: their ports, and the input and
//! output of a connection. `shared` encodes new records once for all subscribers of a protocol. `unread` limits the
//! memory of the answers that workers have not read.

pub mod framed;
pub mod http;
pub mod kafka;
pub mod line;
pub mod mqtt;
pub mod peer;
mod shared;
mod unread;
