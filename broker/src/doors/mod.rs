//! The network interfaces of the broker. Each module serves one protocol and is independent of the others.
//!
//! Each module has two entry points. `serve` accepts TCP connections. `converse` serves one connection over any reader
//! and writer, so that a test or the simulation can use it without a socket.
//!
//! Two modules are not protocols. `shared` encodes new records once for all subscribers of a protocol. `unread` limits
//! the memory of the answers that workers have not read.

pub mod http;
pub mod line;
pub mod peer;
mod shared;
mod unread;
