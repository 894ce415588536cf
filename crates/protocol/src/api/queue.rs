//! The responses about queues and their messages. The description of a queue is [`QueueView`].

use std::collections::BTreeMap;

use aklight_common::queue::QueueView;
use serde::{Deserialize, Serialize};

/// How the data of a message, its key or group, and the values of its headers or attributes are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub enum Encoding {
    #[default]
    Text,
    Base64,
}

impl Encoding {
    /// Whether the bytes are written as they are.
    #[must_use]
    pub fn is_text(&self) -> bool {
        *self == Self::Text
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub struct Queues {
    pub queues: Vec<QueueView>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub struct RedriveResponse {
    /// The number of messages that have begun to move.
    pub moved: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub struct PurgeResponse {
    /// A human-readable description of the change.
    pub done: String,
    /// The number of messages that were deleted.
    pub deleted: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub struct PeekedMessage {
    pub id: u64,
    /// How often this queue has delivered the message.
    pub attempts: u32,
    pub in_flight: bool,
    /// When the message was sent, in Unix milliseconds.
    pub sent_ms: u64,
    /// Empty if the message has no group.
    pub group: String,
    pub data: String,
    /// Names that begin with `$` are the queue's, such as `$reason` on a dead letter.
    pub attributes: BTreeMap<String, String>,
    pub encoding: Encoding,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub struct PeekedMessages {
    pub messages: Vec<PeekedMessage>,
    /// The value of `from` for the next page, if there is one.
    pub next: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub struct ReceiveResponse {
    pub messages: Vec<ReceivedMessage>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub struct ReceivedMessage {
    pub id: u64,
    /// Needed to acknowledge or nack the message, or to extend its visibility timeout.
    pub receipt: String,
    /// The delivery count, including this delivery.
    pub attempt: u32,
    /// Empty if the message has no group.
    pub group: String,
    pub data: String,
    /// Names that begin with `$` are the queue's, such as `$reason` on a dead letter.
    pub attributes: BTreeMap<String, String>,
    /// When the message was sent, in Unix milliseconds.
    pub sent_ms: u64,
    /// Omitted for `text`.
    #[serde(default, skip_serializing_if = "Encoding::is_text")]
    pub encoding: Encoding,
}
