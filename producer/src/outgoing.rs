//! A record on its way to a broker.

use std::sync::Arc;

/// A record to send, with the name of its sender and its sequence number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outgoing {
    /// The unique name of the producer process that assigned the record's sequence number: see [`crate::sender`].
    pub sender: Arc<str>,
    /// The sequence number of the record. The sender never uses it for another record.
    pub sequence: u64,
    /// The topic of the record.
    pub topic: String,
    /// The partition key.
    pub key: String,
    /// The content of the record.
    pub payload: Vec<u8>,
}
