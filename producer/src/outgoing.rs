//! A record on its way to a broker.

use std::sync::Arc;

/// A record to send, with its producer id and its sequence number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutgoingRecord {
    /// The id of the producer process that assigned the record's sequence number: see [`crate::producer_id`].
    pub producer_id: Arc<str>,
    /// The sequence number of the record. The producer never reuses it for another record.
    pub sequence: u64,
    /// The topic of the record.
    pub topic: String,
    /// The partition key.
    pub key: String,
    /// The content of the record.
    pub payload: Vec<u8>,
}
