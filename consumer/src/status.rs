//! The status that a consumer reports in its records under `consumers/{id}`: the numbers of hosts, containers and
//! rules, the channels that it notifies, and the mutes. The web UI, `aklight top` and `aklight alerts list` use this
//! status to show whether a consumer is active. A consumer that takes over restores the mutes from it, because
//! retention deletes the actions that created them.

use aklight_common::text::shorten;
use aklight_protocol::monitoring::MuteStatus;
use aklight_rules::silence::Silence;

/// The maximum number of mutes that a consumer reports. If there are more, those that expire last are reported.
const MUTES_MAX: usize = 100;

/// The maximum length of each text of a reported mute, in characters. An edited state file may hold longer ones.
const TEXT_CHARS_MAX: usize = 300;

/// The maximum number of rule names that a consumer reports.
pub(crate) const NAMES_MAX: usize = 100;

/// The field of a status record that a successor restores.
pub(crate) const INHERITED_FIELD: &str = "mutes";

/// Converts mutes for the consumer's status report. If there are more than `MUTES_MAX`, those that expire last are
/// kept.
pub(crate) fn mute_statuses(mutes: &[Silence]) -> Vec<MuteStatus> {
    let mut mutes: Vec<_> = mutes.iter().map(Silence::definition).collect();
    mutes.sort_by_key(|mute| std::cmp::Reverse(mute.until.unwrap_or(u64::MAX)));
    let short = |text: &str| shorten(text, TEXT_CHARS_MAX, |_| 1).into_owned();
    let statuses = mutes.into_iter().take(MUTES_MAX).map(|mute| MuteStatus {
        rule: short(&mute.rule),
        by: short(&mute.by),
        reason: short(&mute.reason),
        ..mute.clone()
    });
    statuses.collect()
}
