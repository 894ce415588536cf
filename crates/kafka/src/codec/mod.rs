//! Converts between bytes and Kafka's requests, responses and record batches. This module does no I/O.
//!
//! It is public because the simulator and the broker's tests use it to act as Kafka clients.

pub mod api;
pub mod batch;
pub mod request;
pub mod wire;
