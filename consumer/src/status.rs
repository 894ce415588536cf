//! The status that a consumer reports in its records under `consumers/{id}`: the numbers of hosts, containers and
//! rules, the channels that it notifies, and the mutes. The web UI, `aklight top` and `aklight alerts list` use this
//! status to show whether a consumer is active. A consumer that takes over restores the mutes from it, because
//! retention deletes the actions that created them.

use aklight_common::Pattern;
use aklight_common::text::shorten;
use aklight_protocol::monitoring::{MuteStatus, NotificationIds};
use serde::Deserialize;

use crate::alerts::actions::Mute;

/// The maximum number of mutes that a consumer reports. If there are more, those that expire last are reported.
const MUTES_MAX: usize = 100;

/// The maximum length of each text of a reported mute, in characters. An edited state file may hold longer ones.
const TEXT_CHARS_MAX: usize = 300;

/// The maximum number of rule names that a consumer reports.
pub(crate) const NAMES_MAX: usize = 100;

/// The fields of a status record that [`InheritedStatus`] reads.
pub(crate) const INHERITED_FIELDS: [&str; 2] = ["mutes", "notifications"];

/// The part of a consumer's status that its successor restores.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct InheritedStatus {
    pub mutes: Vec<MuteStatus>,
    pub notifications: NotificationIds,
}

/// Converts a mute from the status of a predecessor. Returns `None` if it is not valid.
pub(crate) fn inherited_mute(status: MuteStatus) -> Option<Mute> {
    Some(Mute {
        rule: status.rule,
        pattern: Pattern::new(&status.r#match).ok()?,
        by: status.by,
        until_ms: status.until?,
        reason: status.reason,
    })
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
        until: Some(mute.until_ms),
        reason: short(&mute.reason),
    });
    statuses.collect()
}
