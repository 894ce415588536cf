//! The parts of the saved states of Kafka and MQTT clients that hold positions.
//!
//! The Kafka and MQTT servers define these states. The store reads the fields that are named here, in order to list and
//! reset consumers, and keeps all other fields as they are. `broker/tests/it/consumers.rs` fails if a server and this
//! module disagree.

use std::collections::BTreeMap;

use aklight_cluster::metadata::ClientState;
use aklight_cluster::metadata::transactions::CommittedOffset;
use aklight_common::{Offset, PartitionId, PartitionOffsets, Pattern};
use aklight_partition::StoreError;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The kind of the state that holds the committed offsets of a Kafka group.
pub const KAFKA_OFFSETS: &str = "kafka-offsets";

/// The kind of the state that holds the members of a Kafka group.
pub const KAFKA_MEMBERS: &str = "kafka-members";

/// The kind of the state that holds an MQTT session.
pub const MQTT_SESSION: &str = "mqtt";

/// The kind of the state that holds a shared subscription of MQTT.
pub const MQTT_SHARED: &str = "mqtt-share";

/// Returns the age at which a heartbeat saves the members of a Kafka group again, given their longest session timeout.
/// Members that crash stay in the saved state, so a state of twice this age counts as having none.
#[must_use]
pub fn kafka_members_renewal_ms(session_ms: u64) -> u64 {
    /// Limits the rate of writes, and leaves room for differences between the brokers' clocks.
    const RENEWAL_MS_MIN: u64 = 5000;
    session_ms.max(RENEWAL_MS_MIN)
}

/// Parses the value of a state. An MQTT session has an empty value until it is first saved.
pub(crate) fn parse<T: DeserializeOwned>(state: &ClientState) -> Result<T, StoreError> {
    let json: &str = if state.value.is_empty() {
        "{}"
    } else {
        &state.value
    };
    serde_json::from_str(json).map_err(invalid)
}

/// Returns `state` with another value.
pub(crate) fn with_value(
    state: &ClientState,
    value: &impl Serialize,
) -> Result<ClientState, StoreError> {
    Ok(ClientState {
        value: serde_json::to_string(value).map_err(invalid)?,
        ..state.clone()
    })
}

fn invalid(error: serde_json::Error) -> StoreError {
    StoreError::Internal(format!(
        "the saved state of a consumer is not valid: {error}"
    ))
}

/// Maps a topic or pattern, and then a partition id, to the committed offset and its metadata.
pub(crate) type KafkaOffsets = BTreeMap<Pattern, BTreeMap<u32, CommittedOffset>>;

/// Returns the committed offsets of one topic or pattern. A negative offset stands for none.
pub(crate) fn kafka_positions(offsets: &BTreeMap<u32, CommittedOffset>) -> PartitionOffsets {
    offsets
        .iter()
        .filter(|(_, committed)| committed.offset >= 0)
        .map(|(id, committed)| (PartitionId(*id), Offset(committed.offset.cast_unsigned())))
        .collect()
}

/// Whether the saved members of a Kafka group may still be alive.
pub(crate) fn has_kafka_members(state: &ClientState, now_ms: u64) -> Result<bool, StoreError> {
    #[derive(Deserialize)]
    struct KafkaGroup {
        members: Vec<KafkaMember>,
    }
    #[derive(Deserialize)]
    struct KafkaMember {
        session_ms: u64,
    }

    let session_ms = parse::<KafkaGroup>(state)?
        .members
        .iter()
        .map(|member| member.session_ms)
        .max();
    let age_ms = now_ms.saturating_sub(state.since_ms);
    Ok(session_ms.is_some_and(|session_ms| age_ms / 2 < kafka_members_renewal_ms(session_ms)))
}

type OtherFields = Map<String, Value>;

/// Identifies a record. It is stored as the pair `[partition, offset]`.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(from = "(u32, u64)", into = "(u32, u64)")]
pub(crate) struct RecordPosition {
    pub partition: PartitionId,
    pub offset: Offset,
}

impl From<(u32, u64)> for RecordPosition {
    fn from((partition, offset): (u32, u64)) -> Self {
        Self {
            partition: PartitionId(partition),
            offset: Offset(offset),
        }
    }
}

impl From<RecordPosition> for (u32, u64) {
    fn from(position: RecordPosition) -> Self {
        (position.partition.0, position.offset.0)
    }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MqttSession {
    /// The subscriptions, by their filters.
    pub subscriptions: BTreeMap<String, MqttSubscription>,
    /// The first offset that was not sent.
    pub next: PartitionOffsets,
    /// The records at `next` that remain to be sent only for a `$last/` subscription.
    pub half_sent: Vec<RecordPosition>,
    #[serde(flatten)]
    other: OtherFields,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct MqttSubscription {
    /// The subscription gets no record before these offsets.
    pub start: PartitionOffsets,
    #[serde(flatten)]
    other: OtherFields,
}

impl MqttSession {
    /// Returns the number of messages that the client gets again when it reconnects. Those of a shared subscription
    /// return to their group instead.
    pub fn in_flight(&self) -> u64 {
        let sent = self
            .other
            .get("sent")
            .and_then(Value::as_array)
            .into_iter()
            .flatten();
        // The source is an object for a shared subscription, and is missing once the client has the message.
        sent.filter(|message| message["delivery"]["source"].is_string())
            .count() as u64
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct MqttSharedGroup {
    /// The first offset that was never assigned to a member.
    pub next: PartitionOffsets,
    /// The records that must be assigned again.
    pub returned: Vec<RecordPosition>,
    pub members: Vec<MqttSharedMember>,
    #[serde(flatten)]
    other: OtherFields,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct MqttSharedMember {
    pub client_id: String,
    /// The `ClientState::id` of the member's session.
    pub session: u32,
    pub assigned: Vec<RecordPosition>,
    #[serde(flatten)]
    other: OtherFields,
}
