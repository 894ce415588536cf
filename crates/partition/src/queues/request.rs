//! The requests that only the leader of a partition can serve, and their form between brokers.
//!
//! A request is JSON. A response is a checksum, JSON, and the records of the messages that a worker receives.

use std::io;
use std::time::Duration;

use aklight_common::queue::{QueueName, Receipt};
use aklight_common::record::{RecordAttributes, RecordBatch};
use aklight_queue::QueueEvent;
use aklight_raft::peer_message::{
    get_bytes, get_record_batch, put_bytes, put_record_batch, seal, verify_checksum, with_checksum,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::error::StoreError;
use crate::partition::queues::{QueueWriteResult, ReceiveRequest};

/// A request to the leader. Every request is idempotent.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QueueRequest {
    /// Assigns messages to a worker.
    Receive {
        /// The queue that the request concerns.
        queue: QueueName,
        /// What the worker requests.
        params: ReceiveRequest,
        /// The name of the worker.
        worker: String,
    },
    /// Writes a queue event.
    Write {
        /// The queue that the request concerns.
        queue: QueueName,
        /// The event to write.
        event: QueueEvent,
    },
    /// Moves messages to another queue, such as dead letters back to their origin. One request moves a limited number.
    /// Only messages with an id below `below` are moved, and only if they are not in flight.
    Redrive {
        /// The queue that the request concerns.
        queue: QueueName,
        /// The destination, or `None` for the origin of each message.
        to: Option<QueueName>,
        /// The id after the last message that may be moved.
        below: u64,
    },
}

/// The response of the leader. Only one of the two fields is filled, depending on the request.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct QueueResponse {
    /// The result of a write.
    pub written: QueueWriteResult,
    /// The messages for a worker.
    pub messages: DeliveredMessages,
}

/// The response to a worker: messages in the order of their ids.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct DeliveredMessages {
    /// The receipts (message ids and attempt number), in the order of the records in `body`. Each is paired with the
    /// time at which its messages were first received, in Unix milliseconds.
    pub(super) receipts: Vec<(Receipt, u64)>,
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
        let receipts = self.receipts.iter().flat_map(|(range, first_received_ms)| {
            range
                .ids()
                .map(|id| (Receipt::new(id, range.attempt), *first_received_ms))
        });
        let records = self.body.records().map_while(Result::ok);
        receipts
            .zip(records)
            .map(|((receipt, first_received_ms), record)| DeliveredMessage {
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

/// The form in which the leader sends a `StoreError` to another broker. Other errors become `Internal`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum RemoteError {
    Busy(String),
    Unavailable(String),
    Unknown(String),
    Internal(String),
}

impl QueueRequest {
    /// Returns how long the leader may wait for messages.
    pub(super) fn wait(&self) -> Duration {
        match self {
            Self::Receive { params, .. } => Duration::from_millis(params.wait_ms.into()),
            _ => Duration::ZERO,
        }
    }
}

pub(super) fn encode_response(response: Result<QueueResponse, StoreError>) -> Bytes {
    let response = response.map_err(|error| match error {
        StoreError::Busy(text) => RemoteError::Busy(text),
        StoreError::Unavailable(text) => RemoteError::Unavailable(text),
        StoreError::Unknown(text) => RemoteError::Unknown(text),
        other => RemoteError::Internal(other.to_string()),
    });

    // Encoding fails only for maps whose keys are not text, and a response has none.
    let header = serde_json::to_vec(&response).unwrap_or_default();
    let body = response
        .map(|response| response.messages.body)
        .unwrap_or_default();
    let mut out = with_checksum(64 + header.len() + body.bytes.len());
    put_bytes(&mut out, &header);
    put_record_batch(&mut out, &body);
    seal(out)
}

pub(super) fn decode_response(message: Bytes) -> Result<QueueResponse, StoreError> {
    let decode = || -> io::Result<Result<QueueResponse, RemoteError>> {
        let mut message = verify_checksum(message)?;
        let mut response: Result<QueueResponse, _> =
            serde_json::from_slice(&get_bytes(&mut message)?)?;
        if let Ok(response) = &mut response {
            response.messages.body = get_record_batch(&mut message)?;
        }
        Ok(response)
    };
    let response = decode().map_err(|error| StoreError::Unknown(error.to_string()))?;
    response.map_err(|error| match error {
        RemoteError::Busy(text) => StoreError::Busy(text),
        RemoteError::Unavailable(text) => StoreError::Unavailable(text),
        RemoteError::Unknown(text) => StoreError::Unknown(text),
        RemoteError::Internal(text) => StoreError::Internal(text),
    })
}
