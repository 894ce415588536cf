//! Rules: they define which samples cause an alert. This crate uses no files, clocks or sockets.
//!
//! A rule selects topics by a pattern and has a condition: a field of a topic's samples meets a `condition`, or no more
//! samples arrive. [`file`](mod@file) parses a TOML text into rules and reports all errors at once. `labels` does the
//! same with a container's labels. The rules of `defaults` are built in. [`state_machine`] is the state machine of one
//! alert instance (a rule and a topic). `evaluator` keeps the state of every instance and passes samples to the state
//! machines.
//!
//! Every alert has [labels](alert_labels). A [`selector`] on them decides which channels get it ([`routing`]), and
//! whether a [`silence`] or another alert ([`inhibition`]) holds its notifications back.
//!
//! A PromQL rule ([`query`]) is evaluated by a broker, and its results go to the same state machines. Such rules may
//! also come from a [rule file of Prometheus](prometheus_file). For a [log rule](log_rule), a broker counts lines.
//!
//! Invariants: a name and a topic belong to one rule. Names contain no slash and no wildcard, because they are parts of
//! topics. No value meets both the `fire` condition and the `clear` condition of a rule.
//!
//! [`sample`] parses a payload, and [`series`] turns the record of a scrape into samples. [`alert`] describes a change
//! of state for users, with the help of [`subject`], `fields` and [`alert_context`]. [`backtest`] and [`preview`] run
//! rules on stored records.
//!
//! This crate does not send notifications (see `aklight-notify`) or store the state (see `aklight-consumer`).

pub mod alert;
pub mod alert_context;
pub mod alert_labels;
pub mod backtest;
mod condition;
pub mod container;
pub mod container_names;
mod duplicate_ids;
mod error;
pub mod evaluator;
mod fields;
pub mod file;
pub mod inhibition;
mod inline_rule;
mod labels;
pub mod log_rule;
pub mod preview;
pub mod prometheus_file;
pub mod query;
pub mod removed_hosts;
pub mod routing;
pub mod sample;
pub mod selector;
pub mod series;
pub mod silence;
pub mod state_machine;
pub mod stored;
pub mod subject;
pub mod template;
mod threshold;
mod values;

use std::collections::{BTreeMap, BTreeSet};

use aklight_common::Pattern;
use aklight_common::labels::Labels;
pub use aklight_protocol::api::Severity;
pub use condition::{Condition, CounterIncrease, WindowMean};
pub(crate) use condition::{Predicate, ValueCondition, WindowFunction};
pub use container::{Container, TopicSubject};
pub use duplicate_ids::DUPLICATES_FIELD;
pub use error::RuleErrors;
pub use evaluator::{AlertTransition, RuleEvaluator};
pub use file::{DEFAULTS, defaults};
pub use labels::{LOG_RULE, rule_title};
use serde::{Deserialize, Serialize};
pub use state_machine::{ChangeKind, StateChange};
pub(crate) use threshold::{Comparison, Threshold};

/// The contents of a rules file.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct RuleSet {
    /// The rules.
    pub list: Vec<Rule>,
    /// The groups of PromQL rules. Their alerting rules are also in `list`.
    pub groups: Vec<query::RuleGroup>,
    /// The file and the keys of each rule of a TOML file, by its name, to be shown to users.
    pub definitions: BTreeMap<String, (String, serde_json::Value)>,
    /// The names of rules that are disabled.
    pub disabled: BTreeSet<String>,
    /// The quiet hours: the time of day during which notifications about alerts are suppressed.
    pub quiet_hours: Option<silence::Silence>,
    /// The inhibition rules.
    pub inhibitions: Vec<inhibition::InhibitRule>,
}

/// The type of a channel through which users are notified.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Channel {
    /// The consumer's own output.
    Console,
    /// WhatsApp, through Twilio.
    WhatsApp,
    /// An HTTP POST.
    Webhook,
    /// E-mail, through SMTP.
    Email,
}

impl Channel {
    /// Returns the name of the type.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Console => "console",
            Self::WhatsApp => "whatsapp",
            Self::Webhook => "webhook",
            Self::Email => "email",
        }
    }
}

/// An alerting rule.
#[derive(Debug, Clone, PartialEq)]
pub struct Rule {
    /// The name of the rule. It contains no slash and no wildcard, because it is part of topics.
    pub name: String,
    /// The pattern of the topics that the rule applies to.
    pub pattern: Pattern,
    /// The condition under which the rule fires.
    pub condition: Condition,
    /// The interval between reminders while the rule is firing, in milliseconds.
    pub repeat_ms: Option<u64>,
    /// The severity of the rule's alerts.
    pub severity: Severity,
    /// Further labels of the rule's alerts. Those of a PromQL rule are in its definition.
    pub labels: Labels,
    /// The names or types of the channels that are notified. With `None`, the console is, and the channels' selectors
    /// decide.
    pub notify: Option<Vec<String>>,
    /// The names or types of the channels to use while a notified one fails, in the order in which they are tried.
    pub fallback: Vec<String>,
}

impl Rule {
    /// Returns a rule with the severity `warning`, and the defaults of all other keys.
    pub(crate) fn new(name: String, pattern: Pattern, condition: Condition) -> Self {
        Self {
            name,
            pattern,
            condition,
            repeat_ms: None,
            severity: Severity::Warning,
            labels: Labels::default(),
            notify: None,
            fallback: Vec::new(),
        }
    }

    /// Whether the rule fires when samples are missing.
    pub fn is_absence(&self) -> bool {
        matches!(self.condition, Condition::Absent { .. })
    }

    /// Whether this is a PromQL rule. Its pattern then matches the topics of its alerts, in which nothing is stored.
    pub fn is_query(&self) -> bool {
        matches!(self.condition, Condition::Query(_))
    }

    /// Whether the consumer evaluates the records of the rule's topics. For other rules it asks a broker.
    pub const fn reads_records(&self) -> bool {
        matches!(
            self.condition,
            Condition::Value(_) | Condition::Absent { .. }
        )
    }

    /// Returns the field that the rule compares, if it compares one.
    pub fn field(&self) -> Option<&str> {
        match &self.condition {
            Condition::Value(condition) => Some(&condition.field),
            Condition::Absent { .. } | Condition::Query(_) | Condition::Log(_) => None,
        }
    }

    /// Returns how long the condition that ends an alert must hold, in milliseconds.
    pub const fn clear_for_ms(&self) -> u64 {
        match &self.condition {
            Condition::Value(condition) | Condition::Query(condition) => condition.clear_for_ms,
            Condition::Log(condition) => condition.count.clear_for_ms,
            Condition::Absent { .. } => 0,
        }
    }

    /// Whether the console shows the rule's alerts.
    pub fn prints(&self) -> bool {
        let is_console = |name: &String| name == Channel::Console.as_str();
        self.notify
            .as_ref()
            .is_none_or(|names| names.iter().any(is_console))
    }
}
