//! Rules: they define which samples cause an alert. This crate uses no files, clocks or sockets.
//!
//! A rule selects topics by a pattern and has a condition: a field of a topic's samples meets a `condition`, or no more
//! samples arrive. [`file`](mod@file) parses a TOML text into rules and reports all errors at once. `labels` does the
//! same with a container's labels. The rules of `defaults` are built in. [`state_machine`] is the state machine of one
//! alert instance (a rule and a topic). `evaluator` keeps the state of every instance and passes samples to the state
//! machines. `quiet_hours` defines the quiet hours.
//!
//! A PromQL rule ([`query`]) is evaluated by a broker, and its results go to the same state machines. Such rules may
//! also come from a [rule file of Prometheus](prometheus_file).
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
pub mod backtest;
mod condition;
pub mod container;
pub mod container_names;
mod duplicate_ids;
mod error;
pub mod evaluator;
mod fields;
pub mod file;
mod inline_rule;
mod labels;
pub mod preview;
pub mod prometheus_file;
pub mod query;
mod quiet_hours;
pub mod removed_hosts;
pub mod sample;
pub mod series;
mod sparkline;
pub mod state_machine;
pub mod stored;
pub mod subject;
pub mod template;
mod threshold;
mod values;

use std::collections::{BTreeMap, BTreeSet};

use aklight_common::Pattern;
pub use aklight_protocol::api::Severity;
pub use condition::{Condition, CounterIncrease, WindowMean};
pub(crate) use condition::{Predicate, ValueCondition, WindowFunction};
pub use container::{Container, TopicSubject};
pub use duplicate_ids::DUPLICATES_FIELD;
pub use error::RuleErrors;
pub use evaluator::{AlertTransition, RuleEvaluator};
pub use file::{DEFAULTS, defaults};
pub use quiet_hours::QuietHours;
use serde::{Deserialize, Serialize};
pub use state_machine::{ChangeKind, NotifyScope, StateChange};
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
    pub quiet_hours: Option<QuietHours>,
}

/// A channel through which users are notified.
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
    /// All channels, with their names.
    pub const BY_NAME: [(&'static str, Self); 4] = [
        ("console", Self::Console),
        ("whatsapp", Self::WhatsApp),
        ("webhook", Self::Webhook),
        ("email", Self::Email),
    ];

    /// Returns the name of the channel.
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
    /// The channels that are notified. `None` means the default: the console and all channels that are configured.
    pub notify: Option<Vec<Channel>>,
    /// The channels to use when a regular channel (`notify`) fails to deliver a notification, temporarily or
    /// permanently. The consumer uses the first configured channel of this list that is not in `notify`. Without such a
    /// channel, it uses the console.
    pub fallback: Vec<Channel>,
}

impl Rule {
    /// Whether the rule fires when samples are missing.
    pub fn is_absence(&self) -> bool {
        matches!(self.condition, Condition::Absent { .. })
    }

    /// Whether this is a PromQL rule. Its pattern then matches the topics of its alerts, in which nothing is stored.
    pub fn is_query(&self) -> bool {
        matches!(self.condition, Condition::Query(_))
    }

    /// Returns the field that the rule compares, if it compares one.
    pub fn field(&self) -> Option<&str> {
        match &self.condition {
            Condition::Value(condition) => Some(&condition.field),
            Condition::Absent { .. } | Condition::Query(_) => None,
        }
    }

    /// Whether the rule's alerts are sent to `channel`.
    pub fn notifies(&self, channel: Channel) -> bool {
        self.notify
            .as_ref()
            .is_none_or(|channels| channels.contains(&channel))
    }
}
