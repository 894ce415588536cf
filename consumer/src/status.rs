//! The status that a consumer reports in its records under `consumers/{id}`: the numbers of hosts, containers and
//! rules, the channels that it notifies, and the mutes. The web UI, `aklight top` and `aklight alerts list` use this
//! status to show whether a consumer is active. A consumer that takes over restores the added rules and the mutes from
//! it, because retention deletes the actions that created them.

use std::fmt;

use aklight_common::Pattern;
use aklight_common::text::shorten;
use aklight_rules::Channel;
use aklight_rules::evaluator::warnings::RuleWarning;
use aklight_rules::runtime_rules::RuntimeRule;
use serde::{Deserialize, Serialize};

use crate::alerts::actions::Mute;

/// The maximum number of mutes that a consumer reports. If there are more, those that expire last are reported.
const MUTES_MAX: usize = 100;

/// The maximum length of each text of a reported mute, in characters. An edited state file may hold longer ones.
const TEXT_CHARS_MAX: usize = 300;

/// The maximum number of rule names that a consumer reports.
pub(crate) const NAMES_MAX: usize = 100;

/// The fields of a status record that [`InheritedStatus`] reads.
pub(crate) const INHERITED_FIELDS: [&str; 3] = ["runtime_rules", "mutes", "notifications"];

/// The part of a consumer's status that its successor restores.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct InheritedStatus {
    /// `None` if the record is not a status, as after `aklight forget`.
    pub runtime_rules: Option<Vec<RuntimeRule>>,
    pub mutes: Vec<MuteStatus>,
    pub notifications: NotificationIds,
}

/// Says which notifications are finished, also after retention has deleted the records of their deliveries.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotificationIds {
    /// The id of the next notification.
    pub next: u64,
    /// The lower ids whose notifications are neither sent nor failed.
    pub pending: Vec<u64>,
}

/// The status that a consumer reports about itself: what it monitors, its rules and its channels.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct ConsumerStatus {
    /// The number of hosts whose samples are evaluated.
    pub hosts: usize,
    /// The number of containers whose samples are evaluated.
    pub containers: usize,
    /// The number of rules in effect.
    pub rules: usize,
    /// The names of the rules, at most `NAMES_MAX`.
    pub rule_names: Vec<String>,
    /// Tells the records under `consumers/{id}/rules/` that describe the PromQL rules in effect from older ones.
    pub rules_version: u32,
    /// The rules that cannot fire, and why.
    pub rule_warnings: Vec<RuleWarning>,
    /// The rules that users added on the web UI.
    pub runtime_rules: Vec<RuntimeRule>,
    /// The channels that are configured.
    pub channels: Vec<Channel>,
    /// The mutes in effect.
    pub mutes: Vec<MuteStatus>,
    /// The ids of the notifications.
    pub notifications: NotificationIds,
    /// The number of the lease's takeovers that this status reflects.
    #[serde(skip)]
    pub takeovers: u32,
}

impl ConsumerStatus {
    /// Whether `self` and `other` have the same numbers of hosts, containers and rules, and the same channels.
    pub(crate) fn has_same_summary(&self, other: &Self) -> bool {
        let summary = |it: &Self| (it.hosts, it.containers, it.rules, it.channels.clone());
        summary(self) == summary(other)
    }
}

impl fmt::Display for ConsumerStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |number: usize, noun: &str| {
            let suffix = if number == 1 { "" } else { "s" };
            format!("{number} {noun}{suffix}")
        };
        let channels: Vec<_> = self
            .channels
            .iter()
            .map(|channel| channel.as_str())
            .collect();
        write!(
            f,
            "alerting active: {}, {}, {}; channels: {}",
            count(self.rules, "rule"),
            count(self.hosts, "host"),
            count(self.containers, "container"),
            channels.join(", ")
        )
    }
}

/// A user's request to mute alerts. The field names are the same as in the records of the topic `actions/alerts`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MuteStatus {
    rule: String,
    r#match: String,
    by: String,
    until: u64,
    reason: String,
}

impl MuteStatus {
    pub(crate) fn into_mute(self) -> Option<Mute> {
        let Self {
            rule,
            r#match,
            by,
            until,
            reason,
        } = self;
        Some(Mute {
            rule,
            pattern: Pattern::new(&r#match).ok()?,
            by,
            until_ms: until,
            reason,
        })
    }
}

/// Converts mutes for the consumer's status report. If there are more than `MUTES_MAX`, those that expire last are
/// kept.
pub(crate) fn mute_statuses(mutes: &[Mute]) -> Vec<MuteStatus> {
    let mut mutes: Vec<_> = mutes.iter().collect();
    mutes.sort_by_key(|mute| std::cmp::Reverse(mute.until_ms));
    let short = |text: &str| shorten(text, TEXT_CHARS_MAX, |_| 1).into_owned();
    let statuses = mutes.into_iter().take(MUTES_MAX).map(|mute| MuteStatus {
        rule: short(&mute.rule),
        r#match: mute.pattern.to_string(),
        by: short(&mute.by),
        until: mute.until_ms,
        reason: short(&mute.reason),
    });
    statuses.collect()
}
