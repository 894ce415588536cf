//! Determines which consumers are active, from their status records in `consumers/{id}`.
//!
//! A consumer writes a status record as a heartbeat every four seconds. An old timestamp may also mean that the
//! consumer's clock is slow, so in that case the program waits a few seconds for a newer record.

use std::time::Duration;

use aklight_app::format::format_time;
use aklight_client::{Client, Message};
use aklight_common::clock::{Clock as _, SystemClock};
use aklight_common::{Offset, PartitionId, Pattern, boxed};
pub use aklight_rules::monitoring::{NO_CONSUMER_MESSAGE, STALE_AFTER_MS};
use serde_json::Value;

use crate::output::{elements, printable, printable_str};

/// How long to wait for a new record from a consumer that seems inactive. Its last record may look old only because its
/// clock is wrong.
const HEARTBEAT_WAIT: Duration = Duration::from_secs(6);

/// A consumer, as described by its newest record.
#[derive(Debug, Clone)]
pub struct ConsumerStatus {
    /// The consumer's name.
    pub id: String,
    /// Whether it evaluates the rules. Otherwise it is a standby.
    pub is_active: bool,
    /// Whether a user has removed the consumer with `aklight forget`.
    pub forgotten: bool,
    /// The consumer's newest record.
    pub record: Value,
    position: (PartitionId, Offset),
}

impl ConsumerStatus {
    /// Parses a status record that a consumer wrote to `consumers/{id}`. Returns `None` for any other record.
    pub fn from_message(message: &Message, now_ms: u64) -> Option<Self> {
        let id = message
            .topic
            .as_str()
            .strip_prefix("consumers/")?
            .to_owned();
        let record: Value = serde_json::from_slice(&message.payload).ok()?;
        let is_recent = record["ts"]
            .as_u64()
            .is_some_and(|ts| ts.abs_diff(now_ms) <= STALE_AFTER_MS);
        let is_active = record["state"] == "working" && is_recent;
        let forgotten = record["state"] == "forgotten";
        Some(Self {
            id,
            is_active,
            forgotten,
            record,
            position: (message.partition, message.offset),
        })
    }

    /// Recomputes `is_active`. `has_heartbeat` is whether a status record arrived recently, by the caller's clock. The
    /// record's own timestamp is ignored.
    pub fn with_liveness(self, has_heartbeat: bool) -> Self {
        let is_active = has_heartbeat && self.record["state"] == "working";
        Self { is_active, ..self }
    }

    /// Describes what an active consumer monitors and its notification channels, or since when it has been inactive.
    pub fn describe(&self) -> String {
        let Self { id, record, .. } = self;
        let id = printable(id.as_bytes());
        if !self.is_active {
            let last = record["ts"]
                .as_u64()
                .map_or_else(|| "?".to_owned(), format_time);
            let status = if record["state"] == "ended" {
                "has not run"
            } else {
                "has not reported"
            };
            return format!("Alerting inactive: {id} {status} since {last}");
        }

        let count = |field: &str, noun: &str| match record[field].as_u64().unwrap_or_default() {
            1 => format!("1 {noun}"),
            count => format!("{count} {noun}s"),
        };
        let channels: Vec<_> = self
            .channels()
            .map(|name| printable(name.as_bytes()))
            .collect();
        format!(
            "Alerting active: {id}, {} on {}, {}; channels: {}",
            count("containers", "container"),
            count("hosts", "host"),
            count("rules", "rule"),
            channels.join(", ")
        )
    }

    /// Returns the names of the consumer's notification channels.
    pub fn channels(&self) -> impl Iterator<Item = &str> {
        elements(&self.record["channels"])
            .iter()
            .filter_map(Value::as_str)
    }

    /// Returns the consumer's mutes (silences, in Alertmanager). Each has a rule, topics, an end time, a user and a
    /// reason.
    pub fn mutes(&self) -> impl Iterator<Item = &Value> {
        self.record["mutes"].as_array().into_iter().flatten()
    }
}

/// Formats a mute as one line: its end, the user, the rule, the topics and the reason.
pub fn format_mute(mute: &Value) -> String {
    let text = |field: &str| printable_str(&mute[field]);
    let rule = match text("rule") {
        rule if rule == "+" => "every rule".to_owned(),
        rule => rule,
    };
    let reason = match text("reason") {
        reason if reason.is_empty() => reason,
        reason => format!(" ({reason})"),
    };
    let until = mute["until"].as_u64().map(format_time).unwrap_or_default();
    format!(
        "Muted until {until} by {}: {rule} for {}{reason}",
        text("by"),
        text("match")
    )
}

/// Reads the state of all consumers. If a consumer seems inactive, waits a few seconds for its next record.
#[boxed]
pub async fn fetch_consumers(client: &mut Client) -> anyhow::Result<Vec<ConsumerStatus>> {
    let clock = SystemClock::new();
    let pattern = Pattern::new("consumers/+")?;
    let start_ms = clock.monotonic_ms();
    let mut first_poll: Option<Vec<ConsumerStatus>> = None;
    loop {
        let now_ms = clock.wall_ms();
        let messages = client.last(&pattern).await?;
        let mut consumers: Vec<_> = messages
            .iter()
            .filter_map(|message| ConsumerStatus::from_message(message, now_ms))
            .collect();
        for consumer in &mut consumers {
            let before = first_poll
                .iter()
                .flatten()
                .find(|before| before.id == consumer.id);
            let has_advanced = before.is_some_and(|before| before.position < consumer.position);
            consumer.is_active |= has_advanced && consumer.record["state"] == "working";
        }

        let may_be_active = consumers
            .iter()
            .any(|it| !it.is_active && it.record["state"] == "working");
        let waited_ms = clock.monotonic_ms().saturating_sub(start_ms);
        if !may_be_active || u128::from(waited_ms) >= HEARTBEAT_WAIT.as_millis() {
            return Ok(consumers);
        }
        first_poll.get_or_insert(consumers);
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}
