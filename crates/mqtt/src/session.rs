//! The state that the cluster keeps for a client between its connections. It holds positions in the log, no messages.
//!
//! A step of QoS 2 is saved before the client learns of it (`must_save`), so a broker may die at any time. The progress
//! of QoS 0 and 1 is saved within a second (`has_changed`), so a crash repeats the messages of that second.
//! The store reads and resets the positions in the saved form (`aklight_store::client_formats`).
//!
//! Positions name only the partitions that a filter overlaps, and omit those at offset 0. The partitions of the stream
//! `default` are always named.

use std::collections::{BTreeMap, VecDeque};

use aklight_common::{Offset, PartitionId, PartitionOffsets};
use serde::{Deserialize, Serialize};

/// The position of a record in the log. It is saved as the array `[partition, offset]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(from = "(u32, u64)", into = "(u32, u64)")]
pub(super) struct RecordPosition {
    pub(super) partition: PartitionId,
    pub(super) offset: Offset,
}

impl RecordPosition {
    /// No position is ordered before this one.
    pub(super) const MIN: Self = Self::new(PartitionId(0), Offset(0));

    pub(super) const fn new(partition: PartitionId, offset: Offset) -> Self {
        Self { partition, offset }
    }
}

impl From<(u32, u64)> for RecordPosition {
    fn from((partition, offset): (u32, u64)) -> Self {
        Self::new(PartitionId(partition), Offset(offset))
    }
}

impl From<RecordPosition> for (u32, u64) {
    fn from(position: RecordPosition) -> Self {
        (position.partition.0, position.offset.0)
    }
}

/// Returns a position in the form that the store takes.
pub(super) const fn to_log_position(position: RecordPosition) -> (PartitionId, Offset) {
    (position.partition, position.offset)
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Session {
    /// The subscriptions, by their topic filters. They are boxed, because a `BTreeMap` node always allocates space for
    /// eleven values.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) subscriptions: BTreeMap<String, Box<Subscription>>,
    /// For each partition, the first offset that was not sent or skipped.
    #[serde(skip_serializing_if = "PartitionOffsets::is_empty")]
    pub(super) next: PartitionOffsets,
    /// A record that matches both a plain and a `$last/` subscription is sent twice. These are the records at the
    /// offsets in `next` for which only the `$last/` copy remains to be sent.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) half_sent: Vec<RecordPosition>,
    /// The messages that are in flight to the client, oldest first.
    #[serde(skip_serializing_if = "VecDeque::is_empty")]
    pub(super) sent: VecDeque<InFlightMessage>,
    /// The QoS 2 messages for which the client has not sent PUBREL yet. Maps each packet identifier to the message's
    /// sequence number.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) received: BTreeMap<u16, u64>,
    /// The highest sequence number that was given to a message of the client.
    pub(super) sequence: u64,
    /// A random id of the session. It is part of the producer id under which QoS 2 messages are deduplicated, and it
    /// marks the client's own messages for the option No Local.
    pub(super) name: u64,
    #[serde(skip)]
    pub(super) must_save: bool,
    #[serde(skip)]
    pub(super) has_changed: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Subscription {
    /// The subscription options of MQTT 5 (section 3.8.3.1), with the QoS that was granted.
    pub(super) options: u8,
    /// The subscription identifier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) id: Option<u32>,
    /// The end of each partition when the subscription was made.
    pub(super) start: PartitionOffsets,
    /// The retained or newest records that must still be sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) pending_retained: Option<PendingRetained>,
}

/// The range of the log whose retained or newest records must still be sent to a subscription.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PendingRetained {
    /// The first position. Positions are ordered by partition, and then by offset.
    pub(super) from: RecordPosition,
    /// The end of each partition. Later records are delivered as new ones.
    pub(super) ends: PartitionOffsets,
}

impl Subscription {
    /// The options of a bridge: No Local and Retain As Published.
    pub(super) const BRIDGE_OPTIONS: u8 = 4 | 8;

    pub(super) const fn qos(&self) -> u8 {
        self.options & 3
    }

    pub(super) const fn is_no_local(&self) -> bool {
        self.options & 4 != 0
    }

    pub(super) const fn keeps_retain_flag(&self) -> bool {
        self.options & 8 != 0
    }

    /// Whether retained messages are sent when the subscription is made.
    pub(super) const fn wants_retained(&self, is_new: bool) -> bool {
        self.options >> 4 == 0 || self.options >> 4 == 1 && is_new
    }
}

/// Why a record is sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum DeliverySource {
    Plain,
    /// A filter that begins with `$last/`. The topic is sent with the same prefix.
    Last,
    /// The shared subscription with this filter.
    Shared(String),
}

/// When a message gets the flag RETAIN.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum RetainMode {
    Never,
    AsPublished,
    Always,
}

/// A record for a client, and how it is sent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Delivery {
    pub(super) at: RecordPosition,
    pub(super) source: DeliverySource,
    /// The maximum QoS. A message that was published with a lower QoS is sent with the lower QoS.
    pub(super) qos: u8,
    pub(super) retain: RetainMode,
    /// The identifiers of the subscriptions that match.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) ids: Vec<u32>,
}

impl Delivery {
    /// Returns a delivery that belongs to no subscription yet.
    pub(super) const fn new(at: RecordPosition, source: DeliverySource) -> Self {
        Self {
            at,
            source,
            qos: 0,
            retain: RetainMode::Never,
            ids: Vec::new(),
        }
    }

    /// Adds a matching subscription: applies its QoS, its identifier and its option Retain As Published.
    pub(super) fn with_subscription(mut self, subscription: &Subscription) -> Self {
        self.qos = self.qos.max(subscription.qos());
        self.ids.extend(subscription.id);
        if subscription.keeps_retain_flag() {
            self.retain = RetainMode::AsPublished;
        }
        self
    }
}

/// A message that is in flight to the client.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct InFlightMessage {
    /// The packet identifier.
    pub(super) id: u16,
    /// The message, or `None` once the client has sent PUBREC.
    pub(super) delivery: Option<Delivery>,
    /// Whether it was sent on this connection.
    #[serde(skip)]
    pub(super) is_current: bool,
}
