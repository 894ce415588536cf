//! The messages that a worker has received.

use aklight_common::queue::Receipt;
use aklight_common::record::{Body, Extras};
use serde::{Deserialize, Serialize};

/// The answer to a worker: messages in the order of their ids.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Tasks {
    /// The receipts (message ids and attempt number), in the order of the records in `body`. Each is paired with the
    /// time at which its messages were first handed out, in Unix milliseconds.
    pub(super) receipts: Vec<(Receipt, u64)>,
    pub(super) hold_ms: u32,
    #[serde(skip)]
    pub(super) body: Body,
}

/// A message that was delivered to a worker.
#[derive(Debug, Clone, Copy)]
pub struct Task<'a> {
    /// The id of the message, and the number of this attempt.
    pub receipt: Receipt,
    /// When the message was sent, in Unix milliseconds.
    pub sent_ms: u64,
    /// When the message was first handed out, in Unix milliseconds.
    pub first_taken_ms: u64,
    /// How long the message stays hidden from other workers during this attempt (the visibility timeout).
    pub hold_ms: u32,
    /// The name of the message group that the message belongs to, or empty if it belongs to none.
    pub group: &'a [u8],
    /// The payload.
    pub payload: &'a [u8],
    /// The headers.
    pub extras: Extras<'a>,
}

impl Tasks {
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
    pub fn iter(&self) -> impl Iterator<Item = Task<'_>> {
        let receipts = self.receipts.iter().flat_map(|(all, first_taken_ms)| {
            all.ids().map(|id| (Receipt::new(id, all.attempt), *first_taken_ms))
        });
        let records = self.body.records().map_while(Result::ok);
        receipts.zip(records).map(|((receipt, first_taken_ms), record)| Task {
            receipt,
            sent_ms: record.time_us / 1000,
            first_taken_ms,
            hold_ms: self.hold_ms,
            group: record.key,
            payload: record.payload,
            extras: record.extras,
        })
    }
}
