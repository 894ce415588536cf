//! The records in which a consumer describes its groups of PromQL rules, for the API `/api/v1/rules`.
//!
//! A definition is long and rarely changes, so the result of an evaluation has a topic of its own.

use std::collections::BTreeMap;

use aklight_common::labels::Labels;
use serde::{Deserialize, Serialize};

/// The alerts of PromQL rules have topics that begin with this and the rule's id. No records are stored there.
pub const ALERT_TOPIC_PREFIX: &str = "promql/";

/// The payload of `consumers/{id}/rules/{n}`, where `n` counts the groups from 0.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GroupDefinition {
    /// The group is in effect while the consumer's status has the same number in its field `rules_version`.
    pub version: u32,
    /// The name of the group.
    pub name: String,
    /// The file that defines it.
    pub file: String,
    /// The time between two evaluations, in milliseconds.
    pub interval_ms: u64,
    /// The maximum number of alerts or series of one rule; 0 if the file sets none.
    pub limit: usize,
    /// The rules in the order of their evaluation.
    pub rules: Vec<RuleDefinition>,
}

/// A rule as its file defines it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RuleDefinition {
    /// The name of the alert, or of the recorded metric.
    pub name: String,
    /// The topic level of an alerting rule's alerts. A recording rule has none.
    pub alert_id: Option<String>,
    /// The PromQL expression.
    pub expr: String,
    /// How long a series must be in the result before its alert fires, in milliseconds.
    pub for_ms: u64,
    /// How long an alert keeps firing after that has ended, in milliseconds.
    pub keep_firing_for_ms: u64,
    /// The labels that the rule adds.
    pub labels: Labels,
    /// The templates of the annotations.
    pub annotations: Labels,
}

/// The payload of `consumers/{id}/rules/{n}/status`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GroupStatus {
    /// The version of the definition that was evaluated.
    pub version: u32,
    /// The time for which the group was evaluated, in Unix milliseconds.
    pub ts: u64,
    /// How long the evaluation of each rule took, in seconds.
    pub seconds: Vec<f64>,
    /// The errors, by the index of their rule.
    pub errors: BTreeMap<usize, String>,
    /// The progress of all groups of the consumer.
    pub progress: EvaluationProgress,
}

/// For which times a consumer has evaluated its PromQL rules.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct EvaluationProgress {
    /// When a rule was last evaluated, in Unix milliseconds of the broker's clock, or 0.
    pub evaluated_ms: u64,
    /// The earlier times for which the rules have yet to be evaluated, the oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub outages: Vec<Outage>,
}

/// A time in which no PromQL rule was evaluated, in Unix milliseconds of the broker's clock.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Outage {
    /// The last evaluation before it.
    pub start_ms: u64,
    /// The first evaluation after it.
    pub end_ms: u64,
}

/// The maximum length of a rule's name in bytes. It leaves space for the rest of the topic `alerts/{rule}/{topic}`.
pub const NAME_BYTES_MAX: usize = 64;

/// Returns the name under which the alerts of a PromQL rule are recorded and silenced. It is one topic level.
#[must_use]
pub fn rule_name(alert_name: &str) -> String {
    alert_name[..alert_name.floor_char_boundary(NAME_BYTES_MAX)]
        .replace(|c: char| c.is_control() || "/+#|".contains(c), "_")
}
