//! The messages that a worker has received.

use aklight_common::queue::Receipt;
use aklight_common::record::{RecordAttributes, RecordBatch};
use serde::{Deserialize, Serialize};

/// The response to a worker: messages in the order of their ids.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct DeliveredMessages {
    /// The receipts (message ids and attempt number), in the order of the records in `body`. Each is paired with the
    /// time at which its messages were first received, in Unix milliseconds.
    pub(super) receipts: Vec<(Receipt, u64)>,
    #[serde(rename = "hold_ms")]
    pub(super) visibility_timeout_ms: u32,
    #[serde(skip)]
    pub(super) body: RecordBatch,
}

/// A message that was delivered to a worker.
#[derive(Debug, Clone, Copy)]
pub struct DeliveredMessage<'a> {
    /// The id of the message, and the number of this attempt.
    pub receipt: Receipt,
    /// When the message was sent, in Unix milliseconds.
    pub sent_ms: u64,
    /// When the message was first received, in Unix milliseconds.
    pub first_received_ms: u64,
    /// The visibility timeout of this attempt.
    pub visibility_timeout_ms: u32,
    /// The name of the message group that the message belongs to, or empty if it belongs to none.
    pub group: &'a [u8],
    /// The payload.
    pub payload: &'a [u8],
    /// The headers.
    pub attributes: RecordAttributes<'a>,
}

impl DeliveredMessages {
    /// Returns the number of messages.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.body.records as usize
    }

    /// Whether there is no message.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.body.records == 0
    }

    /// Returns the messages, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = DeliveredMessage<'_>> {
        let receipts = self.receipts.iter().flat_map(|(all, first_received_ms)| {
            all.ids().map(|id| (Receipt::new(id, all.attempt), *first_received_ms))
        });
        let records = self.body.records().map_while(Result::ok);
        receipts.zip(records).map(|((receipt, first_received_ms), record)| DeliveredMessage {
            receipt,
            sent_ms: record.time_us / 1000,
            first_received_ms,
            visibility_timeout_ms: self.visibility_timeout_ms,
            group: record.key,
            payload: record.payload,
            attributes: record.attributes,
        })
    }
}
