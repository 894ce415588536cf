//! A state change of an alert, and its text in notifications and alert events.

use std::sync::Arc;

use aklight_app::format::{
    format_duration, format_duration_in_words, format_elapsed, format_value,
};
use aklight_common::labels::Labels;
use aklight_common::metrics::Metric;
use aklight_common::text::{one_line, shorten};
use aklight_common::{Topic, TopicError};
use aklight_protocol::api::LinePosition;
use aklight_protocol::monitoring::{
    AlertRecord, AlertState, MonitoringTopic, Payload as _, topics,
};
use serde::{Deserialize, Serialize};

use crate::alert_labels::labels_of;
use crate::fields::{describe_condition, describe_equality, describe_field};
use crate::query::AlertDetails;
use crate::sample::VALUE;
use crate::state_machine::AlertInstanceState;
use crate::subject::{self, describe_subject};
use crate::{
    AlertTransition, ChangeKind, Comparison, Condition, Predicate, Severity, Threshold,
    ValueCondition, WindowFunction,
};

/// The meaning of an alert's `value`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ValueKind {
    /// The measured value, which crossed a limit.
    #[default]
    Value,
    /// A value that the rule tests for equality, as in `health == unhealthy`. Notifications show only the text
    /// (`unhealthy`), and not the alert's numeric `value`, which would add nothing.
    Equality,
    /// The increase of a counter.
    Increase,
    /// The mean over a time window.
    Mean,
    /// The number of lines in a time window that match the regular expression in `measure`.
    Lines,
}

/// A change that may cause a notification: an alert fires, is still firing, or resolves.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Alert {
    /// The kind of the change.
    pub kind: ChangeKind,
    /// The rule's name.
    pub rule: String,
    /// The topic of the sample that caused the change.
    pub topic: String,
    /// The severity.
    pub severity: Severity,
    /// The [labels](crate::alert_labels).
    pub labels: Labels,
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
    pub is_absence_rule: bool,
    /// The time at which the problem began, in Unix milliseconds.
    pub since_ms: Option<u64>,
    /// The time of this change, in Unix milliseconds.
    pub at_ms: u64,
    /// Whether the sample was late: it could not be sent when it was measured.
    pub late: bool,
    /// What `value` holds, for example the measured value, the increase of a counter, or a mean.
    pub value_kind: ValueKind,
    /// The reason for the change, if the measured value does not explain it. Example: the container was removed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Further details, which a title omits: how a container ended and its samples of the last minute, or the cause of
    /// an outage.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub context: String,
    /// In a resolution, the text of the firing alert if the recipient has not received that. Otherwise empty.
    #[serde(skip)]
    pub unreported_text: String,
    /// The text of an alert that comes from no rule, or was read from the record of another consumer. For all other
    /// alerts, the text is built from the other fields.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub custom_text: String,
    /// The labels and annotations, if the rule is a PromQL rule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub details: Option<Arc<AlertDetails>>,
    /// Where the newest matching line is, if the rule is a log rule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub line: Option<LinePosition>,
    /// When the container has exited with an error, in Unix milliseconds by its host's clock. The notification quotes
    /// the lines before that time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_ms: Option<u64>,
    /// Further details that quote logs. Only notifications have them, because users who may not read logs can read the
    /// records of alerts.
    #[serde(skip)]
    pub log_context: String,
}

impl Alert {
    /// Creates an alert from a transition. `unit` is the unit of the sample.
    pub fn new(transition: &AlertTransition, unit: &str) -> Self {
        let AlertTransition {
            rule,
            topic,
            change,
        } = transition;
        let ConditionText {
            value_kind,
            measure,
            unit,
            limit,
        } = ConditionText::new(topic.as_str(), &rule.condition, change.kind, unit);
        Self {
            kind: change.kind,
            rule: rule.name.clone(),
            topic: topic.to_string(),
            severity: change
                .details
                .as_ref()
                .map_or(rule.severity, |details| details.severity()),
            labels: labels_of(rule, topic.as_str(), change.details.as_deref()),
            value: change.value,
            unit,
            measure,
            limit,
            is_absence_rule: rule.is_absence(),
            since_ms: change.since_ms,
            at_ms: change.at_ms,
            late: change.late,
            value_kind,
            reason: change.reason.unwrap_or_default().to_owned(),
            context: String::new(),
            unreported_text: String::new(),
            custom_text: String::new(),
            details: change.details.clone(),
            line: None,
            exit_ms: None,
            log_context: String::new(),
        }
    }

    /// Names what the alert is about, as in `web on nas`.
    pub fn subject(&self) -> String {
        let Some(details) = &self.details else {
            return describe_subject(&self.topic);
        };
        match details.labels.get("instance") {
            "" => self.rule.clone(),
            instance => format!("{} on {instance}", self.rule),
        }
    }

    /// Creates a test notification, with which a user checks whether alerts arrive.
    pub fn test(consumer: &str, by: &str, now_ms: u64) -> Self {
        let custom_text =
            format!("Test notification from AKLight (consumer {consumer}, requested by {by})");
        Self::custom("test", topics::ACTIONS, Severity::Info, custom_text, now_ms)
    }

    /// Creates a firing alert that comes from no rule, and has only a text.
    pub fn custom(name: &str, topic: &str, severity: Severity, text: String, now_ms: u64) -> Self {
        Self {
            rule: name.to_owned(),
            topic: topic.to_owned(),
            severity,
            labels: Labels::new([("alertname", name), ("severity", severity.as_str())]),
            value: 0.0,
            unit: String::new(),
            measure: String::new(),
            limit: String::new(),
            since_ms: None,
            at_ms: now_ms,
            custom_text: text,
            ..Self::example()
        }
    }

    /// Whether this is a test notification. A test notification is recognized by its special topic, to which no rule
    /// applies.
    pub fn is_test(&self) -> bool {
        self.topic == topics::ACTIONS
    }

    /// Returns the topic under which this change is recorded: `alerts/{rule}/{topic of the sample}`.
    ///
    /// # Errors
    /// If this topic would be too long or have too many levels.
    pub fn record_topic(&self) -> Result<Topic, TopicError> {
        let topic = MonitoringTopic::Alert {
            rule: &self.rule,
            topic: &self.topic,
        };
        Topic::new(&topic.to_string())
    }

    /// Returns the state of the alert after this change, as it is written in records.
    #[must_use]
    pub const fn state(&self) -> AlertState {
        match self.kind {
            ChangeKind::Pending => AlertState::Pending,
            ChangeKind::Fired | ChangeKind::Reminder => AlertState::Firing,
            ChangeKind::Cancelled | ChangeKind::Resolved => AlertState::Ok,
        }
    }

    /// Returns the payload of the record that reports this change of the alert. It is a flat JSON object. `state` is
    /// the state that the rule keeps for the topic.
    pub fn record_payload(
        &self,
        consumer: &str,
        handling: &AlertHandlingState,
        state: Option<&AlertInstanceState>,
    ) -> String {
        let details = self.details.as_ref();
        // A duration in the text of a firing alert would soon be wrong.
        let since_ms = if self.state() == AlertState::Firing {
            None
        } else {
            self.since_ms
        };
        let record = AlertRecord {
            ts: Some(self.at_ms),
            state: Some(self.state()),
            rule: self.rule.clone(),
            topic: self.topic.clone(),
            severity: Some(self.severity),
            value: Some(self.value),
            unit: self.unit.clone(),
            limit: self.limit.clone(),
            since: self.since_ms,
            late: self.late,
            has_fired: self.kind.is_notifiable(),
            consumer: consumer.to_owned(),
            text: describe(&Self {
                since_ms,
                exit_ms: None,
                log_context: String::new(),
                ..self.clone()
            }),
            sample_ts: state.map(|state| state.sample_ms).filter(|ms| *ms > 0),
            labels: Some(
                details
                    .map_or(&self.labels, |details| &details.labels)
                    .clone(),
            ),
            annotations: details.map(|details| details.annotations.clone()),
            non_finite_value: details.and_then(|details| details.non_finite_value.clone()),
            line: self.line,
            acknowledged_by: handling.acknowledged_by.clone(),
            silenced_until: handling.silenced_until_ms,
            inhibited_by: handling.inhibited_by.clone(),
            no_data: handling.has_no_data,
            recovering: handling.is_recovering,
        };
        record.to_json()
    }

    /// Returns an example alert, for validating templates.
    #[must_use]
    pub fn example() -> Self {
        Self {
            kind: ChangeKind::Fired,
            rule: "container-memory".to_owned(),
            topic: "metrics/docker/producer1/web/memory".to_owned(),
            severity: Severity::Critical,
            labels: Labels::new([("alertname", "container-memory"), ("severity", "critical")]),
            value: 93.1,
            unit: "percent".to_owned(),
            measure: "memory use".to_owned(),
            limit: "> 90".to_owned(),
            is_absence_rule: false,
            since_ms: Some(0),
            at_ms: 0,
            late: false,
            value_kind: ValueKind::Value,
            reason: String::new(),
            context: String::new(),
            unreported_text: String::new(),
            custom_text: String::new(),
            details: None,
            line: None,
            exit_ms: None,
            log_context: String::new(),
        }
    }
}

/// A rule's comparison as a notification describes it: the name of the measured value, its unit and the limit.
struct ConditionText {
    value_kind: ValueKind,
    measure: String,
    unit: String,
    limit: String,
}

impl ConditionText {
    /// Returns the description of what a condition compares. `unit` is the unit of the sample's `value`.
    fn new(topic: &str, condition: &Condition, kind: ChangeKind, unit: &str) -> Self {
        let ValueCondition {
            field,
            fire,
            window,
            ..
        } = match condition {
            Condition::Value(condition) => condition,
            Condition::Query(_) => {
                return Self {
                    value_kind: ValueKind::Value,
                    measure: String::new(),
                    unit: String::new(),
                    limit: String::new(),
                };
            }
            Condition::Log(log) => {
                return Self {
                    value_kind: ValueKind::Lines,
                    measure: log.regex.clone(),
                    unit: String::new(),
                    limit: format!("{} in {}", log.count.fire, format_duration(log.window_ms)),
                };
            }
            Condition::Absent { after_ms } => {
                let unit = if kind == ChangeKind::Resolved {
                    unit
                } else {
                    "s"
                };
                return Self {
                    value_kind: ValueKind::Value,
                    measure: String::new(),
                    unit: unit.to_owned(),
                    limit: format_duration(*after_ms),
                };
            }
        };

        let description = || subject::value_description(topic).to_owned();
        let (mut measure, unit) = match (field.as_str(), window) {
            // The increase of a value within a time window is shown as a plain count, without a unit.
            (VALUE, Some(WindowFunction::Increase(_))) => (description(), ""),
            (VALUE, _) => (description(), unit),
            (field, _) => describe_field(field),
        };
        let (value_kind, limit) = match (fire, window) {
            (Predicate::Number(threshold), Some(WindowFunction::Increase(ms))) => (
                ValueKind::Increase,
                format!(
                    "{} in {}",
                    format_threshold(threshold, unit),
                    format_duration(*ms)
                ),
            ),
            (Predicate::Number(threshold), Some(WindowFunction::Average(ms))) => (
                ValueKind::Mean,
                format!(
                    "{} over {}",
                    format_threshold(threshold, unit),
                    format_duration(*ms)
                ),
            ),
            (Predicate::Number(threshold), None) if !fire.is_equality() => {
                (ValueKind::Value, format_threshold(threshold, unit))
            }
            (Predicate::Number(Threshold { comparison, limit }), None) => {
                let is_equal = *comparison == Comparison::Equal;
                (
                    ValueKind::Equality,
                    describe_equality(field, is_equal, &limit.to_string()),
                )
            }
            (Predicate::Text { is_equal, word }, _) => (
                ValueKind::Equality,
                describe_equality(field, *is_equal, word),
            ),
        };

        if value_kind == ValueKind::Equality {
            measure =
                describe_condition(field, &limit, kind == ChangeKind::Resolved).unwrap_or_default();
        }
        Self {
            value_kind,
            measure,
            unit: unit.to_owned(),
            limit,
        }
    }
}

/// Formats the limit of a rule. The text includes a unit only if the limit is converted for display, for example from
/// bytes to MB.
fn format_threshold(threshold: &Threshold, unit: &str) -> String {
    match unit {
        "bytes" | "bytes/s" | "us" => {
            format!(
                "{} {}",
                threshold.comparison.symbol(),
                format_value(threshold.limit, unit)
            )
        }
        _ => threshold.to_string(),
    }
}

/// What holds the notifications of a firing alert back, and whether it has data.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AlertHandlingState {
    /// The user who acknowledged the alert.
    pub acknowledged_by: Option<String>,
    /// The time until which the alert is silenced, in Unix milliseconds.
    pub silenced_until_ms: Option<u64>,
    /// The rule of the alert that inhibits it.
    pub inhibited_by: Option<String>,
    /// Whether its samples have stopped.
    pub has_no_data: bool,
    /// Whether the condition that ends it holds, but not yet for long enough.
    pub is_recovering: bool,
}

/// Describes what happened, as in `web on nas: memory use is 93.1 %, limit > 80, for 5s`, followed by what is known
/// about the container. The text has no prefix and does not name the rule.
#[must_use]
pub fn describe(alert: &Alert) -> String {
    let unreported = match alert.unreported_text.as_str() {
        "" => String::new(),
        text => format!("; the alert was: {text}"),
    };
    if !alert.custom_text.is_empty() {
        let context = context_suffix(&alert.context);
        return truncate_line(&format!("{}{context}{unreported}", alert.custom_text));
    }

    let elapsed = alert
        .since_ms
        .map(|since| format_duration(whole_seconds(alert.at_ms.saturating_sub(since))));
    let late = if alert.late { " (late sample)" } else { "" };
    let elapsed = match (alert.kind, elapsed) {
        (ChangeKind::Resolved, Some(elapsed)) => format!(", after {elapsed}"),
        (ChangeKind::Reminder, Some(elapsed)) if !alert.is_absence_rule => {
            format!(", for {elapsed} now")
        }
        (ChangeKind::Fired, Some(elapsed)) if !alert.is_absence_rule && elapsed != "0s" => {
            format!(", for {elapsed}")
        }
        _ => String::new(),
    };

    // The description has the value of the last result in which the condition held, so it is omitted at the end.
    let context = match &alert.details {
        Some(details) if alert.kind != ChangeKind::Resolved => annotation_texts(details).nth(1),
        _ => None,
    };
    let context = context_suffix(context.as_ref().unwrap_or(&alert.context));
    let log_context = context_suffix(&alert.log_context);
    let summary = summarize(alert);
    truncate_line(&format!(
        "{summary}{elapsed}{late}{context}{log_context}{unreported}"
    ))
}

fn context_suffix(context: &str) -> String {
    if context.is_empty() {
        return String::new();
    }
    format!("; {context}")
}

/// Describes what happened in a few words, without the duration and without the container's details in `alert.context`.
pub fn summarize(alert: &Alert) -> String {
    let Alert {
        limit,
        measure,
        reason,
        custom_text,
        ..
    } = alert;
    let name = alert.subject();
    let value = format_value(alert.value, &alert.unit);
    let is_resolved = alert.kind == ChangeKind::Resolved;

    if let Some(details) = &alert.details
        && custom_text.is_empty()
        && reason.is_empty()
    {
        return match annotation_texts(details).next() {
            Some(summary) => with_missing_labels(summary, details),
            None if is_resolved => {
                format!(
                    "{}{} is no longer in the result",
                    alert.rule,
                    details.identity()
                )
            }
            None => format!(
                "{}{} is {}",
                alert.rule,
                details.identity(),
                details.non_finite_value.as_ref().unwrap_or(&value)
            ),
        };
    }

    let measured = if measure.is_empty() {
        name.clone()
    } else {
        format!("{name}: {measure}")
    };
    match (alert.is_absence_rule, alert.value_kind) {
        _ if !custom_text.is_empty() => custom_text.clone(),
        _ if !reason.is_empty() => format!("{name}: {reason}"),
        (true, _) => describe_absence(alert, &name),
        (false, ValueKind::Value) if is_resolved => {
            format!("{measured} is back at {value}, limit {limit}")
        }
        (false, ValueKind::Value) => format!("{measured} is {value}, limit {limit}"),
        (false, ValueKind::Lines) => summarize_lines(alert, &name),
        (false, ValueKind::Mean) => format!("{measured} was {value} on average, limit {limit}"),
        (false, ValueKind::Increase) => match restart_window(alert) {
            Some(window) if alert.value == 0.0 => format!("{name} has not restarted in {window}"),
            Some(window) if alert.value == 1.0 => format!("{name} restarted once in {window}"),
            Some(window) => format!("{name} restarted {value} times in {window}"),
            None => format!("{measured} increased by {value}, limit {limit}"),
        },
        (false, ValueKind::Equality) if !measure.is_empty() => format!("{name} {measure}"),
        (false, ValueKind::Equality) if is_resolved => format!("{name}: no longer {limit}"),
        (false, ValueKind::Equality) => format!("{name}: {limit}"),
    }
}

fn summarize_lines(alert: &Alert, name: &str) -> String {
    /// A longer expression would leave no space for the line.
    const REGEX_CHARS_MAX: usize = 60;

    let regex = shorten(&alert.measure, REGEX_CHARS_MAX, |_| 1);
    let lines = match alert.value as u64 {
        0 => "no line that matches".to_owned(),
        1 => "1 line that matches".to_owned(),
        count => format!("{count} lines that match"),
    };
    let (_, window) = alert.limit.rsplit_once(" in ").unwrap_or_default();
    format!("{name} printed {lines} \"{regex}\" in {window}")
}

/// Says that the samples of the subject `name` have stopped, or arrive again.
fn describe_absence(alert: &Alert, name: &str) -> String {
    // Every agent measures the CPU. Other samples of a host can be missing while it is up.
    let is_host = matches!(
        MonitoringTopic::parse(&alert.topic),
        Some(MonitoringTopic::HostSample { metric, .. }) if metric == Metric::Cpu.name()
    );
    let is_resolved = alert.kind == ChangeKind::Resolved;
    let duration = format_elapsed(alert.value as u64);

    match (is_host, is_resolved) {
        (true, true) => format!("Host {name} is back"),
        (true, false) => format!("Host {name} is down: no data for {duration}"),
        (false, true) => format!("{name} is reporting again"),
        (false, false) => format!("{name}: no data for {duration}"),
    }
}

/// Adds the labels whose values a summary does not mention, because many summaries are the same for all series.
fn with_missing_labels(summary: String, details: &AlertDetails) -> String {
    let missing = details.labels.filter(|name| {
        !["alertname", "severity", "job"].contains(&name)
            && !summary.contains(details.labels.get(name))
    });
    if missing.iter().next().is_none() {
        return summary;
    }
    format!("{summary} {missing}")
}

/// Returns the texts of the annotations that rule files customarily use for notifications, the shortest kind first.
/// Each becomes one line.
fn annotation_texts(details: &AlertDetails) -> impl Iterator<Item = String> {
    ["summary", "description", "message"]
        .into_iter()
        .map(|name| Vec::from_iter(details.annotations.get(name).split_whitespace()).join(" "))
        .filter(|text| !text.is_empty())
}

/// Returns the rule's time window in words if the alert counts the restarts of a container. The window is read from the
/// limit (`> 2 in 10m`), because the state file has no other field for it.
fn restart_window(alert: &Alert) -> Option<String> {
    let (_, window) = alert.limit.rsplit_once(" in ")?;
    let window = humantime::parse_duration(window).ok()?;
    (alert.measure == Metric::Restarts.descriptor().phrase)
        .then(|| format_duration_in_words(window))
}

/// The maximum number of characters that one alert takes in a notification. This is enough for the longest topic
/// together with all details about a container. Every delivery service accepts a text of this length.
pub const DESCRIPTION_CHARS_MAX: usize = 800;

/// Returns a text as one line that is short enough for any notification.
fn truncate_line(text: &str) -> String {
    shorten(&one_line(text), DESCRIPTION_CHARS_MAX, char::len_utf16).into_owned()
}

const fn whole_seconds(ms: u64) -> u64 {
    ms - ms % 1000
}
