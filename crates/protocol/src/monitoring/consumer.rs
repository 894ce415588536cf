//! What a consumer reports about itself in `consumers/{id}`.
//!
//! One record holds the fields of both [`ConsumerLease`] and [`ConsumerStatus`]. They are separate types because the
//! lease has no lists, so a broker can read it without a budget.

use std::fmt;

use aklight_common::text::shorten;
use serde::{Deserialize, Serialize};

use super::{Payload, SilenceScope, or_default};

/// A consumer that has written no status record for this many milliseconds counts as inactive. The limit allows for one
/// or two failed writes.
pub const STATUS_STALE_AFTER_MS: u64 = 20_000;

/// The message that is shown if no consumer is active.
pub const NO_CONSUMER_MESSAGE: &str = "No consumer is running or making progress, so no alerts are sent. With Docker, \
    see `docker logs aklight`. Otherwise check the consumer's log, or start one with: aklight consumer";

/// The maximum number of characters in a warning. It is part of a record that is written every 4 s.
const WARNING_CHARS_MAX: usize = 500;

/// Whether a consumer runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LeaseState {
    /// It held the lease when it wrote the record.
    Working,
    /// It has released the lease.
    Ended,
    /// A user has removed it.
    Forgotten,
    /// The record has another state, or none.
    #[default]
    #[serde(other)]
    Unknown,
}

impl LeaseState {
    /// Returns the state as it is written in a record.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Working => "working",
            Self::Ended => "ended",
            Self::Forgotten => "forgotten",
            Self::Unknown => "unknown",
        }
    }
}

/// Which process evaluates the rules under a consumer's name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConsumerLease {
    /// When the record was written, in Unix milliseconds by the consumer's clock.
    #[serde(deserialize_with = "or_default")]
    pub ts: Option<u64>,
    /// 1 while the lease is held, and 0 afterwards. With `unit`, it makes the record a sample.
    #[serde(deserialize_with = "or_default")]
    pub value: u8,
    /// [`Self::UNIT`].
    #[serde(deserialize_with = "or_default")]
    pub unit: String,
    /// Whether the consumer runs.
    #[serde(deserialize_with = "or_default")]
    pub state: LeaseState,
    /// The id of the process.
    #[serde(deserialize_with = "or_default")]
    pub instance: String,
    /// Tells the attempts of one process to store a record apart.
    #[serde(deserialize_with = "or_default")]
    pub attempt: u64,
    /// The sequence number with which the record was stored.
    #[serde(deserialize_with = "or_default")]
    pub sequence: Option<u64>,
    /// The epoch of the producer id to which the sequence number belongs.
    #[serde(deserialize_with = "or_default")]
    pub epoch: u64,
    /// False until the consumer has evaluated a record after its start.
    #[serde(deserialize_with = "or_default")]
    pub evaluating: Option<bool>,
    /// Whether the consumer has yet to restore the state of its predecessor.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub restoring: bool,
    /// While it is restoring: the `ts` of the last record of a consumer that was not.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "Option::is_none"
    )]
    pub predecessor_ts: Option<u64>,
}

impl Payload for ConsumerLease {}

impl ConsumerLease {
    /// The unit of the records.
    pub const UNIT: &str = "consumer";

    /// Whether the consumer has just started, and has not evaluated a record yet.
    #[must_use]
    pub fn is_starting(&self) -> bool {
        self.evaluating == Some(false)
    }
}

/// What a consumer monitors, its rules and its channels.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConsumerStatus {
    /// The number of hosts whose samples are evaluated.
    #[serde(deserialize_with = "or_default")]
    pub hosts: usize,
    /// The number of containers whose samples are evaluated.
    #[serde(deserialize_with = "or_default")]
    pub containers: usize,
    /// The number of rules in effect.
    #[serde(deserialize_with = "or_default")]
    pub rules: usize,
    /// The names of the rules. A long list is cut short.
    #[serde(deserialize_with = "or_default")]
    pub rule_names: Vec<String>,
    /// Tells the records under `consumers/{id}/rules/` that describe the PromQL rules in effect from older ones.
    #[serde(deserialize_with = "or_default")]
    pub rules_version: u32,
    /// The rules that cannot fire, and why.
    #[serde(deserialize_with = "or_default")]
    pub rule_warnings: Vec<RuleWarning>,
    /// The names of the channels, beginning with `console`.
    #[serde(deserialize_with = "or_default")]
    pub channels: Vec<String>,
    /// The silences in effect.
    #[serde(deserialize_with = "or_default")]
    pub silences: Vec<SilenceStatus>,
    /// The channels that fail.
    #[serde(deserialize_with = "or_default")]
    pub channel_errors: Vec<ChannelError>,
    /// The number of the lease's takeovers that this status reflects. Only the consumer itself knows it.
    #[serde(skip)]
    pub takeovers: u32,
}

impl Payload for ConsumerStatus {}

impl ConsumerStatus {
    /// Whether `self` and `other` have the same numbers of hosts, containers and rules, and the same channels.
    #[must_use]
    pub fn has_same_summary(&self, other: &Self) -> bool {
        self.hosts == other.hosts
            && self.containers == other.containers
            && self.rules == other.rules
            && self.channels == other.channels
    }
}

impl fmt::Display for ConsumerStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |number: usize, noun: &str| {
            let suffix = if number == 1 { "" } else { "s" };
            format!("{number} {noun}{suffix}")
        };
        write!(
            f,
            "alerting active: {}, {}, {}; channels: {}",
            count(self.rules, "rule"),
            count(self.hosts, "host"),
            count(self.containers, "container"),
            self.channels.join(", ")
        )
    }
}

/// Why a channel does not deliver.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChannelError {
    /// The name of the channel.
    #[serde(deserialize_with = "or_default")]
    pub channel: String,
    /// The error of its last notification.
    #[serde(deserialize_with = "or_default")]
    pub reason: String,
    /// The number of alerts and resolutions that have not reached it.
    #[serde(deserialize_with = "or_default")]
    pub undelivered: usize,
}

impl fmt::Display for ChannelError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = &self.reason;
        match self.undelivered {
            0 => write!(f, "{reason}"),
            1 => write!(f, "{reason}; 1 alert has not arrived"),
            count => write!(f, "{reason}; {count} alerts have not arrived"),
        }
    }
}

/// A silence in effect. The fields are named as in [`ActionRecord`](super::ActionRecord).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SilenceStatus {
    /// The name of a rule, or [`ALL_RULES`](super::ALL_RULES).
    #[serde(deserialize_with = "or_default")]
    pub rule: String,
    /// The topic pattern of the samples.
    #[serde(deserialize_with = "or_default")]
    pub r#match: String,
    /// The user's name.
    #[serde(deserialize_with = "or_default")]
    pub by: String,
    /// The end, in Unix milliseconds. A silence with a schedule may have none.
    #[serde(deserialize_with = "or_default")]
    pub until: Option<u64>,
    /// The reason; may be empty.
    #[serde(deserialize_with = "or_default")]
    pub reason: String,
    /// The further limits.
    #[serde(flatten)]
    pub scope: SilenceScope,
}

impl SilenceStatus {
    /// Whether both are for the same alerts, and have the same start and schedule. One then replaces the other.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self.rule == other.rule && self.r#match == other.r#match && self.scope == other.scope
    }
}

/// The reason why a rule cannot fire, for some or all of its topics.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RuleWarning {
    /// A sentence that names the rule and says what to do.
    #[serde(deserialize_with = "or_default")]
    pub text: String,
    /// Whether the rule is certainly wrong. Otherwise its source may be idle, or only some topics lack the field.
    #[serde(deserialize_with = "or_default")]
    pub is_error: bool,
}

impl RuleWarning {
    /// Returns a warning about a rule that is certainly wrong. A long text is shortened.
    #[must_use]
    pub fn error(text: &str) -> Self {
        Self {
            is_error: true,
            ..Self::note(text)
        }
    }

    /// Returns a warning about a rule that may be right. A long text is shortened.
    #[must_use]
    pub fn note(text: &str) -> Self {
        Self {
            text: shorten(text, WARNING_CHARS_MAX, |_| 1).into_owned(),
            is_error: false,
        }
    }
}
