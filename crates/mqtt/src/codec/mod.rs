//! Converts between bytes and MQTT packets. This module does no I/O.
//!
//! The decoder is public because the simulator and the broker's tests use it to act as MQTT clients.

pub mod packet;
pub(crate) mod properties;
pub(crate) mod reply;
