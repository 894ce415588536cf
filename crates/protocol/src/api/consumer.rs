//! Consumers of all protocols whose positions the cluster stores.

use std::collections::BTreeMap;
use std::fmt;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};

/// The kind of a consumer. Each kind has its own ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum ConsumerKind {
    /// A persistent consumer of the line protocol.
    Native,
    /// A Kafka consumer group.
    Kafka,
    /// A persistent MQTT session. Its id is the client id.
    Mqtt,
    /// A shared subscription of MQTT. Its id is the filter, as in `$share/GROUP/FILTER`.
    MqttShared,
}

impl ConsumerKind {
    /// Returns the name that JSON has.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Native => "native",
            Self::Kafka => "kafka",
            Self::Mqtt => "mqtt",
            Self::MqttShared => "mqtt-shared",
        }
    }

    /// Whether each account has its own ids.
    #[must_use]
    pub const fn is_per_account(self) -> bool {
        matches!(self, Self::Mqtt | Self::MqttShared)
    }
}

impl fmt::Display for ConsumerKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl std::str::FromStr for ConsumerKind {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        [Self::Native, Self::Kafka, Self::Mqtt, Self::MqttShared]
            .into_iter()
            .find(|kind| kind.as_str() == text)
            .ok_or("write native, kafka, mqtt or mqtt-shared")
    }
}

/// A consumer, as one broker sees it. Only topics that the requesting account may read are shown and counted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ConsumerView {
    /// The kind.
    pub kind: ConsumerKind,
    /// The id.
    pub id: String,
    /// The account that used the consumer last; empty if it is not known, or the broker requires no login.
    pub account: String,
    /// Whether a client is connected, or the group has members. It is null for a native consumer that may be connected
    /// to another broker.
    pub connected: Option<bool>,
    /// The number of the consumer's own messages that it has not acknowledged. It is null if it is not known.
    pub lag: Option<u64>,
    /// Why `lag` is null.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_unknown_reason: Option<String>,
    /// The number of MQTT messages that were sent and not acknowledged. They count in `lag`, but in no subscription.
    pub in_flight: u64,
    /// Only for a native consumer: the first unacknowledged offset in each partition of the stream `default`.
    pub offsets: Vec<u64>,
    /// The topics and patterns that the consumer reads. The list is empty if `lag` is null.
    pub subscriptions: Vec<SubscriptionView>,
}

/// A topic or pattern that a consumer reads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SubscriptionView {
    /// The topic, pattern or MQTT filter.
    pub pattern: String,
    /// The number of matching records from the consumer's positions on.
    pub lag: u64,
    /// The position in each partition. A list of consumers leaves this out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub partitions: Vec<PositionView>,
}

/// The position of a subscription in a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PositionView {
    /// The id of the partition.
    pub id: u32,
    /// The offset at which the consumer continues.
    pub offset: u64,
    /// The number of matching records from that offset on.
    pub lag: u64,
}

/// Names one consumer. The kind and the account are needed only if several consumers have the id.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConsumerSelector {
    /// The id.
    pub id: String,
    /// The kind.
    pub kind: Option<ConsumerKind>,
    /// The account.
    pub account: Option<String>,
}

impl ConsumerSelector {
    /// Returns the path and the query of a request about the consumer. `action` is empty, or begins with `/`.
    #[must_use]
    pub fn path(&self, action: &str) -> String {
        let encode = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
        let mut parameters = Vec::new();
        if let Some(kind) = self.kind {
            parameters.push(format!("kind={kind}"));
        }
        if let Some(account) = &self.account {
            parameters.push(format!("account={}", encode(account)));
        }

        let query = parameters.join("&");
        let separator = if query.is_empty() { "" } else { "?" };
        format!(
            "/messages/consumers/{}{action}{separator}{query}",
            encode(&self.id)
        )
    }
}

/// The new positions of a consumer. Give either `to` or `offsets`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ConsumerReset {
    /// `earliest`, `latest`, a duration before now such as `2h`, a time such as `2026-12-24T18:00:00Z`, or Unix
    /// milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// The next offset by partition id. Other partitions keep their positions.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, u64>))]
    pub offsets: BTreeMap<u32, u64>,
    /// Only for a Kafka group: the topic or pattern whose offsets change. The default is all of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pattern: Option<String>,
}
