//! Describes a change of an alert, such as its start or its end, for messages to people and for records at the broker.

use aklight_common::text::{one_line, shorten};
use aklight_common::{Topic, TopicError};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::actions;
use crate::notify::about::{self, subject};
use crate::notify::fields::{condition as condition_in_words, equality, meaning};
use crate::notify::figures::number;
use crate::rules::machine::TopicState;
use crate::rules::{
    Channel, Comparison, Condition, Kind, Measured, Severity, Test, Threshold, Verdict, Window,
    duration,
};
use crate::sample::VALUE;

/// The meaning of an alert's `value`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Sense {
    /// The measured value, which crossed a limit.
    #[default]
    Value,
    /// A value that the rule tests for equality, as in `health == unhealthy`. Messages show only the text
    /// (`unhealthy`), and not the alert's numeric `value`, which would add nothing.
    Equality,
    /// The amount by which a counter grew.
    Growth,
    /// The mean over a time window.
    Mean,
}

/// A change that may cause a notification: a rule begins to fire for a topic, still fires, or no longer fires.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Alert {
    /// The kind of the change.
    pub kind: Kind,
    /// The rule's name.
    pub rule: String,
    /// The topic of the sample that caused the change.
    pub topic: String,
    /// The severity.
    pub severity: Severity,
    /// The value that caused the alert to change its state.
    pub value: f64,
    /// The unit of `value`; may be empty.
    pub unit: String,
    /// The name of what was measured (`used disk space`), or the state that was found (`is unhealthy`).
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub measure: String,
    /// The limit in readable form: `> 80`, `> 1.5 MB/s`, `unhealthy`, `> 2 in 10m`, or `30s` for a rule about missing
    /// samples.
    pub limit: String,
    /// Whether the rule fires when no samples arrive.
    pub absence: bool,
    /// The time at which the problem began, in Unix milliseconds.
    pub since_ms: Option<u64>,
    /// The time of this change, in Unix milliseconds.
    pub at_ms: u64,
    /// Whether the sample was late: it could not be sent when it was measured.
    pub late: bool,
    /// What `value` holds, for example the measured value, the growth of a counter, or a mean.
    #[serde(default)]
    pub sense: Sense,
    /// The reason for the change, if the measured value does not explain it. Example: the container was removed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Further facts about the container: how it ended, and its samples of the last minute.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub context: String,
    /// The complete text of the alert. It is set only for test messages and for alerts that were read from
    /// the record of another consumer. For all other alerts, the text is built from the other fields.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub said: String,
}

impl Alert {
    /// Creates an alert from a `Verdict`, which says how the state of a rule has changed for one topic. `unit` is the
    /// unit of the sample.
    #[must_use]
    pub fn new(verdict: &Verdict, unit: &str) -> Self {
        let Verdict { rule, topic, change } = verdict;
        let Reading { sense, measure, unit, limit } =
            Reading::of(topic.as_str(), &rule.condition, change.kind, unit);
        Self {
            kind: change.kind,
            rule: rule.name.clone(),
            topic: topic.to_string(),
            severity: rule.severity,
            value: change.value,
            unit,
            measure,
            limit,
            absence: matches!(rule.condition, Condition::Absent { .. }),
            since_ms: change.since_ms,
            at_ms: change.at_ms,
            late: change.late,
            sense,
            reason: change.reason.unwrap_or_default().to_owned(),
            context: String::new(),
            said: String::new(),
        }
    }

    /// Creates a test message, with which a person checks whether alerts arrive.
    #[must_use]
    pub fn test(consumer: &str, by: &str, now_ms: u64) -> Self {
        let said = format!("this is a test by {by}: alerts of {consumer} arrive here");
        let (rule, topic) = ("test".to_owned(), actions::TOPIC.to_owned());
        let (severity, at_ms) = (Severity::Info, now_ms);
        Self { rule, topic, severity, at_ms, since_ms: None, said, ..Self::example() }
    }

    /// Whether this is a test message. A test message is recognized by its special topic, to which no rule
    /// applies.
    #[must_use]
    pub fn is_test(&self) -> bool {
        self.topic == actions::TOPIC
    }

    /// Whether both alerts have the same rule and the same topic.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        (&self.rule, &self.topic) == (&other.rule, &other.topic)
    }

    /// Combines this change with a later change of the same alert. Call it only if people were not notified
    /// of either change. Returns the change to notify people of, or `None` if the later change cancels this
    /// one.
    #[must_use]
    pub fn followed_by(&self, later: &Self) -> Option<Self> {
        match (self.kind, later.kind) {
            (Kind::Fired, Kind::Resolved) | (Kind::Resolved, Kind::Fired) => None,
            (Kind::Fired, Kind::Reminder) => Some(Self { kind: Kind::Fired, ..later.clone() }),
            _ => Some(later.clone()),
        }
    }

    /// Returns the topic under which this change is recorded: `alerts/{rule}/{topic of the sample}`.
    ///
    /// # Errors
    /// If this topic would be too long or have too many levels.
    pub fn record_topic(&self) -> Result<Topic, TopicError> {
        Topic::new(&format!("alerts/{}/{}", self.rule, self.topic))
    }

    /// Returns the state of the alert after this change, as it is written in records.
    #[must_use]
    pub const fn state(&self) -> &'static str {
        match self.kind {
            Kind::Pending => "pending",
            Kind::Fired | Kind::Reminder => "firing",
            Kind::Lapsed | Kind::Resolved => "ok",
        }
    }

    /// Returns the payload of the record that reports this change of the alert. It is a flat JSON object, like every
    /// payload that AKLight itself writes. `state` is the state that the rule keeps for the topic. `messages` holds the
    /// unique names of the unsent notifications about the alert.
    #[must_use]
    pub fn record_payload(
        &self,
        consumer: &str,
        people: &People,
        state: Option<&TopicState>,
        messages: &[String],
    ) -> String {
        let mut record = json!({
            "ts": self.at_ms,
            "state": self.state(),
            "rule": self.rule,
            "topic": self.topic,
            "severity": self.severity,
            "value": self.value,
            "unit": self.unit,
            "limit": self.limit,
            "since": self.since_ms,
            "late": self.late,
            "told": state.is_some_and(|state| state.told),
            "consumer": consumer,
            "text": what(self),
        });
        if let Some(sample_ms) = state.map(|state| state.sample_ms).filter(|ms| *ms > 0) {
            record["sample_ts"] = json!(sample_ms);
        }
        if let Some(by) = &people.acknowledged_by {
            record["acknowledged_by"] = json!(by);
        }
        if let Some(until_ms) = people.muted_until_ms {
            record["muted_until"] = json!(until_ms);
        }
        if !people.told_by.is_empty() {
            record["told_by"] = json!(people.told_by);
        }
        if !messages.is_empty() {
            record["messages"] = json!(messages);
        }
        record.to_string()
    }

    /// Returns a made-up alert, with which a template can be tried.
    #[must_use]
    pub fn example() -> Self {
        Self {
            kind: Kind::Fired,
            rule: "container-memory".to_owned(),
            topic: "metrics/docker/producer1/web/memory".to_owned(),
            severity: Severity::Critical,
            value: 93.1,
            unit: "percent".to_owned(),
            measure: "memory use".to_owned(),
            limit: "> 90".to_owned(),
            absence: false,
            since_ms: Some(0),
            at_ms: 0,
            late: false,
            sense: Sense::Value,
            reason: String::new(),
            context: String::new(),
            said: String::new(),
        }
    }
}

/// A rule's comparison as a message describes it: the name of the measured value, its unit and the limit.
struct Reading {
    sense: Sense,
    measure: String,
    unit: String,
    limit: String,
}

impl Reading {
    /// Returns the description of what a condition compares. `unit` is the unit of the sample's `value`.
    fn of(topic: &str, condition: &Condition, kind: Kind, unit: &str) -> Self {
        let Measured { field, fire, window, .. } = match condition {
            Condition::Measured(measured) => measured,
            Condition::Absent { after_ms } => {
                let unit = if kind == Kind::Resolved { unit } else { "s" }.to_owned();
                let (sense, measure) = (Sense::Value, String::new());
                return Self { sense, measure, unit, limit: duration(*after_ms) };
            }
        };
        let (mut measure, unit) = match (field.as_str(), window) {
            // The increase of a value within a time window is shown as a plain count, without a unit.
            (VALUE, Some(Window::Increase(_))) => (about::value(topic).to_owned(), ""),
            (VALUE, _) => (about::value(topic).to_owned(), unit),
            (field, _) => meaning(field),
        };
        let (sense, limit) = match (fire, window) {
            (Test::Number(threshold), Some(Window::Increase(ms))) => {
                (Sense::Growth, format!("{} in {}", beyond(threshold, unit), duration(*ms)))
            }
            (Test::Number(threshold), Some(Window::Average(ms))) => {
                (Sense::Mean, format!("{} over {}", beyond(threshold, unit), duration(*ms)))
            }
            (Test::Number(threshold), None) if !fire.is_equality() => {
                (Sense::Value, beyond(threshold, unit))
            }
            (Test::Number(Threshold { comparison, limit }), None) => {
                let same = *comparison == Comparison::Equal;
                (Sense::Equality, equality(field, same, &limit.to_string()))
            }
            (Test::Word { same, word }, _) => (Sense::Equality, equality(field, *same, word)),
        };
        if sense == Sense::Equality {
            measure = condition_in_words(field, &limit, kind == Kind::Resolved).unwrap_or_default();
        }
        Self { sense, measure, unit: unit.to_owned(), limit }
    }
}

/// Formats the limit of a rule. The text includes a unit only if the limit is converted for display, for example from
/// bytes to MB.
fn beyond(threshold: &Threshold, unit: &str) -> String {
    match unit {
        "bytes" | "bytes/s" | "us" => {
            format!("{} {}", threshold.comparison.sign(), number(threshold.limit, unit))
        }
        _ => threshold.to_string(),
    }
}

/// What people did about an alert.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct People {
    /// The person who acknowledged the alert.
    pub acknowledged_by: Option<String>,
    /// The time until which the alert is muted, in Unix milliseconds.
    pub muted_until_ms: Option<u64>,
    /// The fallback channels that have told people about this alert, but not yet about its end.
    pub told_by: Vec<Channel>,
}

/// Describes what happened, as in `web on nas: memory use is 93.1 %, limit > 80, for 5s`, followed by what is known
/// about the container. The text has no prefix and does not name the rule.
#[must_use]
pub fn what(alert: &Alert) -> String {
    if !alert.said.is_empty() {
        return bounded(&alert.said);
    }
    let lasted =
        alert.since_ms.map(|since| duration(whole_seconds(alert.at_ms.saturating_sub(since))));
    let late = if alert.late { " (late sample)" } else { "" };
    let lasted = match (alert.kind, lasted) {
        (Kind::Resolved, Some(lasted)) => format!(", after {lasted}"),
        (Kind::Reminder, Some(lasted)) if !alert.absence => format!(", for {lasted} now"),
        (Kind::Fired, Some(lasted)) if !alert.absence && lasted != "0s" => {
            format!(", for {lasted}")
        }
        _ => String::new(),
    };
    let context =
        if alert.context.is_empty() { String::new() } else { format!("; {}", alert.context) };
    bounded(&format!("{}{lasted}{late}{context}", happened(alert)))
}

/// Describes what happened in a few words, without the duration and without the container's details in `alert.context`.
pub(crate) fn happened(alert: &Alert) -> String {
    let Alert { topic, limit, measure, reason, said, .. } = alert;
    let who = subject(topic);
    let value = number(alert.value, &alert.unit);
    let over = alert.kind == Kind::Resolved;
    let measured = if measure.is_empty() { who.clone() } else { format!("{who}: {measure}") };
    match (alert.absence, alert.sense) {
        _ if !said.is_empty() => said.clone(),
        _ if !reason.is_empty() => format!("{who}: {reason}"),
        (true, _) if over => format!("{who} sends again"),
        (true, _) => format!("{who} has sent nothing for {value}, limit {limit}"),
        (false, Sense::Value) if over => format!("{measured} is back at {value}, limit {limit}"),
        (false, Sense::Value) => format!("{measured} is {value}, limit {limit}"),
        (false, Sense::Mean) => format!("{measured} was {value} on average, limit {limit}"),
        (false, Sense::Growth) => format!("{measured} grew by {value}, limit {limit}"),
        (false, Sense::Equality) if !measure.is_empty() => format!("{who} {measure}"),
        (false, Sense::Equality) if over => format!("{who}: no longer {limit}"),
        (false, Sense::Equality) => format!("{who}: {limit}"),
    }
}

/// The maximum number of characters that one alert takes in a message. This is enough for the longest
/// topic together with all facts about a container. Every delivery service accepts a text of this
/// length.
pub(crate) const WHAT_CHARS_MAX: usize = 800;

/// Returns a text as one line that is short enough for any message.
fn bounded(text: &str) -> String {
    shorten(&one_line(text), WHAT_CHARS_MAX, char::len_utf16).into_owned()
}

const fn whole_seconds(ms: u64) -> u64 {
    ms - ms % 1000
}
