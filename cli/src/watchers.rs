//! Finds out which consumers are working, from the records that they write to `consumers/{id}`.
//!
//! A consumer writes a record every four seconds. The time of its newest record shows whether the
//! consumer is still working. An old timestamp may also mean that the consumer's clock is slow, so in
//! that case the program waits a few seconds for a newer record.

use std::time::Duration;

use aklight_common::client::{Client, Message};
use aklight_common::clock::{Clock as _, SystemClock};
use aklight_common::{Offset, Pattern};
use aklight_consumer::notify::figures::moment;
use serde_json::Value;

use crate::output::printable;

/// A consumer that has written no status record for this long counts as not working. The limit allows for one or two
/// failed attempts to write.
pub const SILENT_MS: u64 = 20_000;

/// How long to wait for a new record from a consumer that seems silent. Its last record may look old only because its
/// clock is wrong.
const WAIT_MAX: Duration = Duration::from_secs(6);

/// A consumer, as described by its newest record.
#[derive(Debug, Clone)]
pub struct Watcher {
    /// The consumer's name.
    pub id: String,
    /// Whether the consumer is working now.
    pub works: bool,
    /// Whether a user has removed the consumer from monitoring ("forgotten" it).
    pub forgotten: bool,
    /// The consumer's newest record.
    pub record: Value,
    offset: Offset,
}

impl Watcher {
    /// Parses a status record that a consumer wrote to `consumers/{id}`. Returns `None` for any other record.
    pub fn read(message: &Message, now_ms: u64) -> Option<Self> {
        let id = message.topic.as_str().strip_prefix("consumers/")?.to_owned();
        let record: Value = serde_json::from_slice(&message.payload).ok()?;
        let is_recent = record["ts"].as_u64().is_some_and(|ts| ts.abs_diff(now_ms) <= SILENT_MS);
        let works = record["state"] == "working" && is_recent;
        let forgotten = record["state"] == "forgotten";
        Some(Self { id, works, forgotten, record, offset: message.offset })
    }

    /// Updates whether the consumer counts as working. `lately` says whether a status record from the consumer arrived
    /// recently, by the caller's clock. The record's own timestamp, which comes from the consumer's clock, is ignored.
    pub fn heard(self, lately: bool) -> Self {
        let works = lately && self.record["state"] == "working";
        Self { works, ..self }
    }

    /// Describes the consumer. For a working consumer, the text says what it watches and where its alerts
    /// go. For any other consumer, it says when the consumer stopped working.
    pub fn described(&self) -> String {
        let Self { id, record, .. } = self;
        let id = printable(id.as_bytes());
        if !self.works {
            let last = record["ts"].as_u64().map_or_else(|| "?".to_owned(), moment);
            let ended = if record["state"] == "ended" { "has not run" } else { "has been silent" };
            return format!("{id} {ended} since {last} and watches nothing");
        }
        let count = |field: &str, what: &str| match record[field].as_u64().unwrap_or_default() {
            1 => format!("1 {what}"),
            count => format!("{count} {what}s"),
        };
        let channels =
            record["channels"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let channels: Vec<_> = channels.map(|name| printable(name.as_bytes())).collect();
        format!(
            "{id} watches {} on {} by {}; alerts go to: {}",
            count("containers", "container"),
            count("machines", "machine"),
            count("rules", "rule"),
            channels.join(", ")
        )
    }

    /// Returns the mutes that the consumer reports. A mute stops the messages about some alerts for a time. Each has a
    /// rule, topics, an end time, a user and a reason.
    pub fn mutes(&self) -> impl Iterator<Item = &Value> {
        self.record["mutes"].as_array().into_iter().flatten()
    }
}

/// Formats a mute as one line: its end, the user, the rule, the topics and the reason.
pub fn muted(mute: &Value) -> String {
    let text = |field: &str| printable(mute[field].as_str().unwrap_or_default().as_bytes());
    let rule = match text("rule") {
        rule if rule == "+" => "every rule".to_owned(),
        rule => rule,
    };
    let reason = match text("reason") {
        reason if reason.is_empty() => reason,
        reason => format!(" ({reason})"),
    };
    let until = mute["until"].as_u64().map(moment).unwrap_or_default();
    format!("Muted until {until} by {}: {rule} for {}{reason}", text("by"), text("match"))
}

/// The message that is shown if no consumer is working.
pub const NOBODY: &str = "No consumer is running or making progress, so no alerts are sent. If one runs, check its log; otherwise start one with: aklight consumer";

/// Reads the state of all consumers. If a consumer seems silent, waits a few seconds for its next record.
pub async fn watchers(client: &mut Client) -> anyhow::Result<Vec<Watcher>> {
    let clock = SystemClock::new();
    let pattern = Pattern::new("consumers/+")?;
    let began_ms = clock.monotonic_ms();
    let mut first: Option<Vec<Watcher>> = None;
    loop {
        let now_ms = clock.wall_ms();
        let messages = client.last(&pattern).await?;
        let mut found: Vec<_> =
            messages.iter().filter_map(|message| Watcher::read(message, now_ms)).collect();
        for watcher in &mut found {
            let before = first.iter().flatten().find(|before| before.id == watcher.id);
            let writes = before.is_some_and(|before| before.offset < watcher.offset);
            watcher.works |= writes && watcher.record["state"] == "working";
        }
        let in_doubt = found.iter().any(|it| !it.works && it.record["state"] == "working");
        let waited_ms = clock.monotonic_ms().saturating_sub(began_ms);
        if !in_doubt || u128::from(waited_ms) >= WAIT_MAX.as_millis() {
            return Ok(found);
        }
        first.get_or_insert(found);
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}
