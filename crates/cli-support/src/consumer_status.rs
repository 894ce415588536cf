//! Determines which consumers are active, from their status records in `consumers/{id}`.
//!
//! A consumer writes a status record as a heartbeat every four seconds. An old timestamp may also mean that the
//! consumer's clock is slow, so in that case the program waits a few seconds for a newer record.

use std::time::Duration;

use aklight_app::format::format_time;
use aklight_client::{Client, Message};
use aklight_common::clock::{Clock as _, SystemClock};
use aklight_common::{Offset, PartitionId, Pattern, boxed};
use aklight_protocol::api::RecordView;
use aklight_protocol::monitoring::{
    ALL_RULES, ConsumerLease, ConsumerStatus, LeaseState, MonitoringTopic, Payload as _,
    STATUS_STALE_AFTER_MS, SilenceStatus, topics,
};
use serde::de::IgnoredAny;

use crate::output::printable;

/// How long to wait for a new record from a consumer that seems inactive. Its last record may look old only because its
/// clock is wrong.
const HEARTBEAT_WAIT: Duration = Duration::from_secs(6);

/// How often to look for that record. It is short beside the four seconds between two heartbeats.
const HEARTBEAT_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A consumer, as described by its newest record.
#[derive(Debug, Clone)]
pub struct ConsumerInfo {
    /// The consumer's name.
    pub id: String,
    /// Whether it evaluates the rules. Otherwise it is a standby.
    pub is_active: bool,
    /// Whether a user has removed the consumer with `aklight forget`.
    pub forgotten: bool,
    /// The lease in the consumer's newest record.
    pub lease: ConsumerLease,
    /// The status in that record.
    pub status: ConsumerStatus,
    /// Where the record is stored, if that is known.
    position: Option<(PartitionId, Offset)>,
}

impl ConsumerInfo {
    /// Parses a status record that a consumer wrote to `consumers/{id}`. Returns `None` for any other record.
    pub fn from_message(message: &Message, now_ms: u64) -> Option<Self> {
        let MonitoringTopic::ConsumerStatus { consumer } =
            MonitoringTopic::parse(message.topic.as_str())?
        else {
            return None;
        };
        // Any JSON counts as the record of a consumer, so that a user can see and remove it.
        serde_json::from_slice::<IgnoredAny>(&message.payload).ok()?;
        let lease = ConsumerLease::from_json(&message.payload).unwrap_or_default();
        let is_recent = lease
            .ts
            .is_some_and(|ts| ts.abs_diff(now_ms) <= STATUS_STALE_AFTER_MS);
        Some(Self {
            id: consumer.to_owned(),
            is_active: lease.state == LeaseState::Working && is_recent,
            forgotten: lease.state == LeaseState::Forgotten,
            lease,
            status: ConsumerStatus::from_json(&message.payload).unwrap_or_default(),
            position: Some((message.partition, message.offset)),
        })
    }

    /// Like [`Self::from_message`], for a record of the HTTP API. Its time of arrival is known, so the consumer's clock
    /// does not matter. `now_ms` is the broker's time.
    pub fn from_record(record: &RecordView, now_ms: u64) -> Option<Self> {
        let MonitoringTopic::ConsumerStatus { consumer } = MonitoringTopic::parse(&record.topic)?
        else {
            return None;
        };
        let lease = ConsumerLease::from_value(&record.payload).unwrap_or_default();
        let is_recent = now_ms.saturating_sub(record.time) <= STATUS_STALE_AFTER_MS;
        Some(Self {
            id: consumer.to_owned(),
            is_active: lease.state == LeaseState::Working && is_recent,
            forgotten: lease.state == LeaseState::Forgotten,
            lease,
            status: ConsumerStatus::from_value(&record.payload).unwrap_or_default(),
            position: None,
        })
    }

    /// Describes what an active consumer monitors and its notification channels, or since when it has been inactive.
    pub fn describe(&self) -> String {
        let id = printable(self.id.as_bytes());
        if !self.is_active {
            let last = self.lease.ts.map_or_else(|| "?".to_owned(), format_time);
            let status = if self.lease.state == LeaseState::Ended {
                "has not run"
            } else {
                "has not reported"
            };
            return format!("Alerting inactive: {id} {status} since {last}");
        }

        let count = |number: usize, noun: &str| match number {
            1 => format!("1 {noun}"),
            count => format!("{count} {noun}s"),
        };
        let channels: Vec<_> = self
            .channels()
            .map(|name| printable(name.as_bytes()))
            .collect();
        format!(
            "Alerting active: {id}, {} on {}, {}; channels: {}",
            count(self.status.containers, "container"),
            count(self.status.hosts, "host"),
            count(self.status.rules, "rule"),
            channels.join(", ")
        )
    }

    /// Returns the names of the consumer's notification channels.
    pub fn channels(&self) -> impl Iterator<Item = &str> {
        self.status.channels.iter().map(String::as_str)
    }

    /// Returns a line for each channel that fails, if the consumer is active.
    pub fn channel_errors(&self) -> impl Iterator<Item = String> {
        let errors: &[_] = if self.is_active {
            &self.status.channel_errors
        } else {
            &[]
        };
        errors
            .iter()
            .map(|error| printable(format!("The channel {} fails: {error}", error.channel)))
    }

    /// Returns the consumer's silences. Each has a rule, topics, an end time, a user and a
    /// reason.
    pub fn silences(&self) -> impl Iterator<Item = &SilenceStatus> {
        self.status.silences.iter()
    }
}

/// Says when a silence is in effect, as in `until 2027-01-01T00:00:00.000Z`.
pub fn format_silence_times(silence: &SilenceStatus) -> String {
    let schedule = silence.scope.schedule.as_ref().map(|schedule| {
        let zone = schedule.zone.as_deref().unwrap_or("UTC");
        format!("for {} at '{}' ({zone})", schedule.duration, schedule.cron)
    });
    let from = silence
        .scope
        .from
        .map(|ms| format!("from {}", format_time(ms)));
    let until = silence.until.map(|ms| format!("until {}", format_time(ms)));
    Vec::from_iter([schedule, from, until].into_iter().flatten()).join(" ")
}

/// Formats a silence as one line: its times, the user, the rule, the topics and the reason.
pub fn format_silence(silence: &SilenceStatus) -> String {
    let rule = if silence.rule == ALL_RULES {
        "every rule"
    } else {
        &silence.rule
    };
    let times = format_silence_times(silence);
    let mut text = format!(
        "Silenced {times} by {}: {rule} for {}",
        silence.by, silence.r#match
    );
    text.extend(
        silence
            .scope
            .selector
            .iter()
            .map(|selector| format!(" with {selector}")),
    );
    if !silence.reason.is_empty() {
        text += &format!(" ({})", silence.reason);
    }
    printable(text.as_bytes())
}

/// Reads the state of all consumers. If a consumer seems inactive, waits a few seconds for its next record.
#[boxed]
pub async fn fetch_consumers(client: &mut Client) -> anyhow::Result<Vec<ConsumerInfo>> {
    let clock = SystemClock::new();
    let pattern = Pattern::new(topics::CONSUMER_STATUSES)?;
    let start_ms = clock.monotonic_ms();
    let mut first_poll: Option<Vec<ConsumerInfo>> = None;
    loop {
        let now_ms = clock.wall_ms();
        let messages = client.last(&pattern).await?;
        let mut consumers: Vec<_> = messages
            .iter()
            .filter_map(|message| ConsumerInfo::from_message(message, now_ms))
            .collect();
        for consumer in &mut consumers {
            let before = first_poll
                .iter()
                .flatten()
                .find(|before| before.id == consumer.id);
            let has_advanced = before.is_some_and(|before| before.position < consumer.position);
            if has_advanced && consumer.lease.state == LeaseState::Working {
                consumer.is_active = true;
            }
        }

        let may_be_active = consumers
            .iter()
            .any(|consumer| !consumer.is_active && consumer.lease.state == LeaseState::Working);
        let waited_ms = clock.monotonic_ms().saturating_sub(start_ms);
        if !may_be_active || u128::from(waited_ms) >= HEARTBEAT_WAIT.as_millis() {
            return Ok(consumers);
        }
        first_poll.get_or_insert(consumers);
        tokio::time::sleep(HEARTBEAT_POLL_INTERVAL).await;
    }
}
